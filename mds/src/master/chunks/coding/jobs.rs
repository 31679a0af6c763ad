//! The jobs that chunk servers have from this master, its proposals in flight, and the pauses after failures.
//!
//! Invariant: a chunk or fragment has at most one job or one proposal at a time.

use super::chunks::ConvertTask;
use super::fragments::RebuildTask;
use crate::master::chunks::scheduler::{Priority, Scheduler};
use crate::master::servers::registry::CsRegistry;
use crate::server::{Context, Waiter};
use crate::state::{CodingOp, Command, Internal};
use shards::{ConnId, Timestamp};
use std::collections::BTreeMap;
use std::time::Duration;
use wire::coding::CodingCommand;
use wire::cs_api::CsCommand;
use wire::{ChunkId, CsId};

/// The pause after a failed job. It doubles with each further one in a row.
const FIRST_PAUSE: Duration = Duration::from_millis(250);
const MAX_DOUBLINGS: u32 = 10;
/// Failures are forgotten this long after their pause.
const KEEP_FAILURES: Duration = Duration::from_secs(600);

pub(super) enum Task {
    Convert(ConvertTask),
    Rebuild(RebuildTask),
}

struct Job {
    number: u64,
    cs: CsId,
    conn: ConnId,
    task: Task,
}

#[derive(Default)]
pub(super) struct Jobs {
    running: BTreeMap<ChunkId, Job>,
    /// With the index of the entry.
    proposed: BTreeMap<ChunkId, u64>,
    /// Failures in a row, and the end of the pause.
    failed: BTreeMap<ChunkId, (u32, Timestamp)>,
}

impl Jobs {
    pub fn is_busy(&self, subject: ChunkId) -> bool {
        self.running.contains_key(&subject) || self.proposed.contains_key(&subject)
    }

    pub fn is_running(&self, subject: ChunkId) -> bool {
        self.running.contains_key(&subject)
    }

    pub fn is_paused(&self, subject: ChunkId, now: Timestamp) -> bool {
        self.failed.get(&subject).is_some_and(|(_, until)| now < *until)
    }

    /// How many jobs have failed in a row.
    pub fn failures(&self, subject: ChunkId) -> u32 {
        self.failed.get(&subject).map_or(0, |(times, _)| *times)
    }

    /// Fragments that are being made on new servers.
    pub fn moving_fragments(&self) -> usize {
        self.running.values().filter(|job| matches!(&job.task, Task::Rebuild(task) if task.moves())).count()
    }

    /// The jobs of one shard.
    pub fn at(&self, conn: ConnId) -> impl Iterator<Item = &Task> {
        self.running.values().filter(move |job| job.conn == conn).map(|job| &job.task)
    }

    pub fn occupy(&self, scheduler: &mut Scheduler, registry: &CsRegistry) {
        for job in self.running.values() {
            match &job.task {
                Task::Convert(task) if task.only_measures() => {}
                Task::Convert(_) => scheduler.take(Priority::Coding, registry.shard_at(job.conn), &[]),
                Task::Rebuild(task) => scheduler.take(task.priority(), None, &[job.cs]),
            }
        }
    }

    /// Forgets applied proposals, and the jobs of shards that have lost their session: they have dropped them.
    pub fn review(&mut self, registry: &CsRegistry, cx: &Context<'_>) {
        self.proposed.retain(|_, index| *index > cx.state.applied());
        let servers = registry.servers(cx);
        self.running.retain(|subject, job| {
            // A job on a stalled server never ends, and would keep another server from taking its place.
            let leads = || cx.state.chunk(*subject).is_some_and(|view| view.primary() == Some(job.cs));
            registry.conn_for(job.cs, *subject) == Some(job.conn)
                && (!servers.fitness(job.cs).must_leave_sets() || leads())
        });
        self.failed.retain(|_, (_, until)| cx.now() < until.after(KEEP_FAILURES));
    }

    /// Returns whether raft has taken it.
    pub fn propose(&mut self, subject: ChunkId, op: CodingOp, cx: &mut Context<'_>) -> bool {
        assert!(!self.is_busy(subject), "{op:?} meets other work");
        let command = Command::internal(cx.wall_ms(), Internal::Coding(Box::new(op)));
        let is_taken = cx.propose(&command, Waiter::Nobody).is_ok();
        if is_taken {
            self.proposed.insert(subject, cx.consensus.last_index());
        }
        is_taken
    }

    pub fn start(
        &mut self,
        subject: ChunkId,
        (cs, conn): (CsId, ConnId),
        task: Task,
        command: impl FnOnce(u64) -> CodingCommand,
        cx: &mut Context<'_>,
    ) {
        assert!(!self.is_busy(subject), "chunk {subject} gets a second job");
        let number = cx.io.random();
        cx.command_cs(conn, &CsCommand::Coding(Box::new(command(number))));
        self.running.insert(subject, Job { number, cs, conn, task });
    }

    pub fn end(&mut self, number: u64, conn: ConnId) -> Option<(ChunkId, Task)> {
        let subject = *self.running.iter().find(|(_, job)| (job.number, job.conn) == (number, conn))?.0;
        self.running.remove(&subject).map(|job| (subject, job.task))
    }

    /// Returns how many jobs have failed in a row.
    pub fn has_failed(&mut self, subject: ChunkId, now: Timestamp) -> u32 {
        let (times, until) = self.failed.entry(subject).or_default();
        *until = now.after(FIRST_PAUSE * (1 << (*times).min(MAX_DOUBLINGS)));
        *times += 1;
        *times
    }

    pub fn forget_failures(&mut self, subject: ChunkId) {
        self.failed.remove(&subject);
    }
}
