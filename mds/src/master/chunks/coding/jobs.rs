//! The jobs that chunk servers have from this master and its proposals in flight, which are entries of the [`WorkTable`],
//! and the pauses after failures.

use super::chunks::ConvertTask;
use super::fragments::RebuildTask;
use crate::master::chunks::placement::{Claim, CsView};
use crate::master::chunks::scheduler::{Priority, Scheduler};
use crate::master::chunks::work::{Job, Reason, WorkTable};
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

pub enum Task {
    Convert(ConvertTask),
    Rebuild(RebuildTask),
}

impl Task {
    pub fn only_measures(&self) -> bool {
        matches!(self, Task::Convert(task) if task.only_measures())
    }
}

/// Failures in a row, the end of the pause, and the last cause.
pub(super) type Pauses = BTreeMap<ChunkId, (u32, Timestamp, String)>;

pub(super) struct Jobs<'a> {
    work: &'a mut WorkTable,
    failed: &'a mut Pauses,
}

impl<'a> Jobs<'a> {
    pub fn new(work: &'a mut WorkTable, failed: &'a mut Pauses) -> Jobs<'a> {
        Jobs { work, failed }
    }

    /// Whether a job or a proposal for it has to wait.
    pub fn is_busy(&self, subject: ChunkId) -> bool {
        !self.work.admits(subject, Reason::Coding)
    }

    /// Whether it has a job or a proposal, or is about to get the job of its seal.
    pub fn has_begun(&self, subject: ChunkId) -> bool {
        self.work.job(subject).is_some()
    }

    pub fn is_running(&self, subject: ChunkId) -> bool {
        matches!(self.work.job(subject), Some(Job::Running { .. }))
    }

    /// The present job or proposal of a chunk or fragment needs so many bytes on a server.
    pub fn reserve(&mut self, subject: ChunkId, cs: CsId, bytes: u64) {
        self.work.reserve(subject, cs, bytes, Reason::Coding);
    }

    /// The bytes that copies and jobs take on a server, and that its reports may lack.
    pub fn reserved(&self, cs: CsId) -> u64 {
        self.work.reserved(cs)
    }

    /// See [`WorkTable::leaves_room`].
    pub fn leave_room(&self, server: &CsView, claim: Claim, bytes: u64) -> bool {
        self.work.leaves_room(server, claim, || bytes)
    }

    /// Whether work that may soon give it back has space on a server. A copy that stands still keeps its space.
    pub fn may_release(&self, cs: CsId, now: Timestamp) -> bool {
        self.reserved(cs) > 0
            && !self.work.fills().any(|(_, fill)| fill.stands_still(now) && fill.learners.contains(&cs))
    }

    pub fn copy_stands_still(&self, chunk: ChunkId, now: Timestamp) -> bool {
        self.work.fill(chunk).is_some_and(|fill| fill.stands_still(now))
    }

    pub fn is_paused(&self, subject: ChunkId, now: Timestamp) -> bool {
        self.failed.get(&subject).is_some_and(|(_, until, _)| now < *until)
    }

    /// How many jobs have failed in a row.
    pub fn failures(&self, subject: ChunkId) -> u32 {
        self.failed.get(&subject).map_or(0, |(times, ..)| *times)
    }

    /// The last cause, if at least so many jobs have failed in a row.
    pub fn cause_after(&self, subject: ChunkId, failures: u32) -> Option<&str> {
        self.failed.get(&subject).filter(|(times, ..)| *times >= failures).map(|(.., why)| why.as_str())
    }

    /// Fragments that are being made on new servers.
    pub fn moving_fragments(&self) -> usize {
        let moves = |job: &Job| matches!(job, Job::Running { task: Task::Rebuild(task), .. } if task.moves());
        self.work.jobs().filter(|(_, job)| moves(job)).count()
    }

    /// The jobs of one shard.
    pub fn at(&self, conn: ConnId) -> impl Iterator<Item = &Task> {
        self.work.jobs_at(conn).filter_map(|(_, job)| match job {
            Job::Running { task, .. } => Some(task),
            _ => None,
        })
    }

    pub fn occupy(&self, scheduler: &mut Scheduler, registry: &CsRegistry) {
        for (_, job) in self.work.jobs() {
            match job {
                Job::Proposed { sealer: None, .. } => {}
                Job::Running { task, .. } if task.only_measures() => {}
                Job::Running { task: Task::Rebuild(task), cs, .. } => {
                    scheduler.take(task.priority(), None, &[*cs])
                }
                Job::Proposed { sealer: Some(conn), .. } | Job::SealDue(conn) | Job::Running { conn, .. } => {
                    scheduler.take(Priority::Coding, registry.shard_at(*conn), &[])
                }
            }
        }
    }

    /// Forgets applied proposals, and the jobs of shards that have lost their session: they have dropped them.
    pub fn review(&mut self, registry: &CsRegistry, cx: &Context<'_>) {
        let servers = registry.servers(cx);
        let has_ended = |subject: ChunkId, job: &Job| match *job {
            Job::Proposed { index, .. } => index <= cx.state.applied(),
            Job::SealDue(_) => false,
            Job::Running { cs, conn, .. } => {
                // A job on a stalled server never ends, and would keep another server from taking its place.
                let leads = || cx.state.chunk(subject).is_some_and(|view| view.primary() == Some(cs));
                registry.conn_for(cs, subject) != Some(conn)
                    || servers.fitness(cs).must_leave_sets() && !leads()
            }
        };
        let ended = self.work.jobs().filter_map(|(subject, job)| has_ended(subject, job).then_some(subject));
        for subject in ended.collect::<Vec<_>>() {
            if let Some(Job::Proposed { sealer: Some(conn), .. }) = self.work.end_job(subject) {
                self.work.begin_job(subject, Job::SealDue(conn));
            }
        }
        self.failed.retain(|_, (_, until, _)| cx.now() < until.after(KEEP_FAILURES));
    }

    /// Returns whether raft has taken it.
    pub fn propose(&mut self, subject: ChunkId, op: CodingOp, cx: &mut Context<'_>) -> bool {
        self.propose_for(subject, op, None, cx)
    }

    /// The same for an entry that may begin a seal, which the shard at `sealer` is to write.
    pub fn propose_for(
        &mut self,
        subject: ChunkId,
        op: CodingOp,
        sealer: Option<ConnId>,
        cx: &mut Context<'_>,
    ) -> bool {
        let command = Command::internal(cx.wall_ms(), Internal::Coding(Box::new(op)));
        let is_taken = cx.propose(&command, Waiter::Nobody).is_ok();
        if is_taken {
            self.work.begin_job(subject, Job::Proposed { index: cx.consensus.last_index(), sealer });
        }
        is_taken
    }

    /// The shard that is to write the base which this master has proposed. It is named only once.
    pub fn take_sealer(&mut self, chunk: ChunkId) -> Option<ConnId> {
        let &Job::SealDue(conn) = self.work.job(chunk)? else { return None };
        self.work.end_job(chunk);
        Some(conn)
    }

    pub fn start(
        &mut self,
        subject: ChunkId,
        (cs, conn): (CsId, ConnId),
        task: Task,
        command: impl FnOnce(u64) -> CodingCommand,
        cx: &mut Context<'_>,
    ) {
        assert!(!self.is_busy(subject), "a job for {subject} meets other work");
        let number = cx.io.random();
        cx.command_cs(conn, &CsCommand::Coding(Box::new(command(number))));
        self.work.begin_job(subject, Job::Running { number, cs, conn, task });
    }

    pub fn end(&mut self, number: u64, conn: ConnId) -> Option<(ChunkId, Task)> {
        let is_meant = |job: &Job| matches!(job, Job::Running { number: known, .. } if *known == number);
        let (subject, _) = self.work.jobs_at(conn).find(|(_, job)| is_meant(job))?;
        let Job::Running { task, .. } = self.work.end_job(subject)? else { return None };
        Some((subject, task))
    }

    /// Returns how many jobs have failed in a row.
    pub fn has_failed(&mut self, subject: ChunkId, why: &str, now: Timestamp) -> u32 {
        let (times, until, cause) = self.failed.entry(subject).or_default();
        *cause = format!("{why:.200}");
        *until = now.after(FIRST_PAUSE * (1 << (*times).min(MAX_DOUBLINGS)));
        *times += 1;
        *times
    }

    pub fn forget_failures(&mut self, subject: ChunkId) {
        self.failed.remove(&subject);
    }
}
