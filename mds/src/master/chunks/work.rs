//! The table of the work on each chunk and fragment: what is being done with it, why, and what space that needs. It is
//! volatile, and a new master fills it from the state.
//!
//! An entry has at most one [`Step`], which concerns the replicas, and one [`Job`] of erasure coding. They are apart
//! because a repair waits for no job, and a job whose set has changed still has to end at its server.
//!
//! Invariants:
//! - every change begins through [`WorkTable::admits`], so at most one change of a set is in flight;
//! - a chunk that waits for a slot is neither being checked, nor changed, nor copied;
//! - an entry exists only while it says something, and all indexes follow from the entries ([`WorkTable::update`]).

mod queue;
mod reservations;

pub use queue::{Queue, Urgency};
pub use reservations::{REPORTED_WITHIN, Reservations};

use super::coding::Task;
use super::placement::{Claim, CsView};
use super::scheduler::{Priority, Source};
use crate::state::SetChange;
use roaring::RoaringTreemap;
use shards::mutant::{Mutant, on};
use shards::{ConnId, Timestamp};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use wire::{ChunkId, ClientId, CsId, Epoch, FileId};

/// Why a chunk is to change.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Reason {
    /// The set is not as its policy wants it, or a server has to leave it.
    Repair,
    /// Another replica is to send the copy that the chunk waits for.
    Sender,
    /// A server that is short of space drops a duplicate.
    Duplicate,
    /// The rebalancer moves a replica.
    Move(Priority),
    /// The primary role passes on, so that related clones have different primaries.
    Spread,
    /// The primary role follows this writer.
    Writer(ClientId, FileId),
    /// A job of erasure coding, or its entry in the log.
    Coding,
}

/// How far the repair of a chunk is, for reports.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Stage {
    /// Nothing to do, nothing possible now, or it is looked at next.
    Idle,
    /// It waits for its turn to be copied.
    Waiting,
    /// A copy is being made or begun.
    Copying,
    /// No server can take the missing replica, or none is a better place.
    WithoutPlace,
}

/// What a change that adds a learner takes in the scheduler.
#[derive(Clone, Copy)]
pub struct Slots {
    pub source: Source,
    pub target: CsId,
    pub priority: Priority,
}

/// A chunk whose learners are being filled.
pub struct Fill {
    pub source: Source,
    pub learners: Vec<CsId>,
    pub priority: Priority,
    pub epoch: Epoch,
    pub conn: ConnId,
    pub began: Timestamp,
    pub told_at: Timestamp,
    /// The primary waits for a replica that has blocks which it can't read.
    pub is_held_up: bool,
    /// When the primary last complained that a replica which the set needs has no space.
    pub lacked_space_at: Option<Timestamp>,
    /// A learner was in sync before, and gets only what it has missed.
    pub catches_up: bool,
}

impl Fill {
    /// A primary that waits for space complains every second, and does not say when it goes on.
    const COMPLAINT_HOLDS: Duration = Duration::from_secs(3);

    /// While it does, others use its slots.
    pub fn stands_still(&self, now: Timestamp) -> bool {
        self.is_held_up || self.lacked_space_at.is_some_and(|at| now.since(at) < Fill::COMPLAINT_HOLDS)
    }
}

/// What is being done with the replicas of a chunk.
enum Step {
    /// For a slot of the shard that leads it.
    Waiting(Source, Urgency),
    /// A change of its set is in flight.
    Proposed(Reason, Option<Slots>),
    Copying(Box<Fill>),
}

/// What erasure coding does with a chunk or fragment.
pub enum Job {
    /// The log entry with this index is in flight. If it begins a seal, the shard at `sealer` is to write the base.
    Proposed {
        index: u64,
        sealer: Option<ConnId>,
    },
    /// That entry was applied, and the shard has not got its order yet.
    SealDue(ConnId),
    Running {
        number: u64,
        cs: CsId,
        conn: ConnId,
        task: Task,
    },
}

impl Job {
    fn conn(&self) -> Option<ConnId> {
        if let Job::Running { conn, .. } = self { Some(*conn) } else { None }
    }

    /// Whether a new epoch would throw work away.
    fn converts(&self) -> bool {
        !matches!(self, Job::Running { task, .. } if task.only_measures())
    }
}

#[derive(Default)]
struct Entry {
    /// It is to be looked at.
    check: Option<Urgency>,
    step: Option<Step>,
    job: Option<Box<Job>>,
    /// Its last in-sync replica has damaged blocks that it may not give up yet.
    is_held_up: bool,
    /// The move, as (from, to), of a set that has no place for a learner. The old replica leaves first.
    exchange: Option<(CsId, CsId)>,
}

impl Entry {
    fn place_in_queue(&self) -> Option<(Option<Source>, Urgency)> {
        match self.step {
            Some(Step::Waiting(source, urgency)) => Some((Some(source), urgency)),
            _ => self.check.map(|urgency| (None, urgency)),
        }
    }

    fn is_changing(&self) -> bool {
        matches!(self.step, Some(Step::Proposed(..) | Step::Copying(_)))
    }

    fn is_empty(&self) -> bool {
        self.check.is_none()
            && self.step.is_none()
            && self.job.is_none()
            && !self.is_held_up
            && self.exchange.is_none()
    }
}

#[derive(Default)]
pub struct WorkTable {
    entries: BTreeMap<ChunkId, Entry>,
    /// Chunks for which the last look found no (better) place. A bitmap, as these are all chunks if more replicas are wanted
    /// than there are servers.
    unplaceable: RoaringTreemap,
    queue: Queue,
    /// The entries that are proposed or being copied.
    changing: BTreeSet<ChunkId>,
    /// The entries with a job, by the shard that runs it.
    jobs: BTreeSet<(Option<ConnId>, ChunkId)>,
    reservations: Reservations,
    /// Changes that were admitted, until they are handed to the log.
    unsent: Vec<SetChange>,
}

impl WorkTable {
    /// Whether a chunk may begin to change for this reason now.
    pub fn admits(&self, chunk: ChunkId, reason: Reason) -> bool {
        let Some(Entry { step, job, .. }) = self.entries.get(&chunk) else { return true };
        let by_step = match step {
            None => true,
            // Only the present primary still has the related clones whose extents the copy can share.
            Some(Step::Waiting(..)) => !matches!(reason, Reason::Spread | Reason::Writer(..)),
            Some(Step::Proposed(..)) => false,
            // A new epoch makes the copy begin again. A job changes none, and may free the space that the copy needs.
            Some(Step::Copying(_)) => matches!(reason, Reason::Repair | Reason::Coding),
        };
        let by_job = job.as_deref().is_none_or(|job| match reason {
            Reason::Coding => matches!(job, Job::SealDue(_)),
            // Data is in danger, or a guest may wait for the space.
            Reason::Repair | Reason::Sender | Reason::Duplicate => true,
            Reason::Move(priority) if priority <= Priority::Drain => true,
            Reason::Move(_) | Reason::Spread | Reason::Writer(..) => !job.converts(),
        });
        by_step && by_job
    }

    /// Every change of an entry goes through here.
    fn update<T>(&mut self, chunk: ChunkId, change: impl FnOnce(&mut Entry) -> T) -> T {
        let entry = self.entries.entry(chunk).or_default();
        if let Some(place) = entry.place_in_queue() {
            self.queue.remove(chunk, place);
        }
        if let Some(job) = &entry.job {
            self.jobs.remove(&(job.conn(), chunk));
        }
        let result = change(entry);
        let is_waiting = matches!(entry.step, Some(Step::Waiting(..)));
        assert!(!is_waiting || entry.check.is_none(), "chunk {chunk} is queued twice");
        if let Some(place) = entry.place_in_queue() {
            self.queue.insert(chunk, place);
        }
        if let Some(job) = &entry.job {
            self.jobs.insert((job.conn(), chunk));
        }
        match entry.is_changing() {
            true => self.changing.insert(chunk),
            false => self.changing.remove(&chunk),
        };
        if entry.is_empty() {
            self.entries.remove(&chunk);
        }
        result
    }

    fn step(&self, chunk: ChunkId) -> Option<&Step> {
        self.entries.get(&chunk)?.step.as_ref()
    }

    /// Queues a chunk to be looked at. It no longer waits for a slot, as it may need something else.
    pub fn look(&mut self, chunk: ChunkId, urgency: Urgency) {
        self.update(chunk, |entry| {
            entry.step.take_if(|step| matches!(step, Step::Waiting(..)));
            entry.check = Some(urgency);
        });
    }

    /// Takes the most urgent chunk that is to be looked at.
    pub fn next_check(&mut self) -> Option<ChunkId> {
        let chunk = self.queue.first_check()?;
        self.update(chunk, |entry| entry.check = None);
        Some(chunk)
    }

    /// Lets a chunk wait for a slot.
    pub fn wait(&mut self, chunk: ChunkId, source: Source, urgency: Urgency) {
        self.update(chunk, |entry| {
            assert!(!entry.is_changing(), "chunk {chunk} waits for a second copy");
            (entry.check, entry.step) = (None, Some(Step::Waiting(source, urgency)));
        });
    }

    /// Begins a change of a set. The chunk leaves the queue, as it is looked at when the change is done.
    pub fn propose(&mut self, change: SetChange, reason: Reason, slots: Option<Slots>) {
        assert!(self.admits(change.chunk, reason), "{change:?} for {reason:?} meets other work");
        self.update(change.chunk, |entry| {
            (entry.check, entry.step) = (None, Some(Step::Proposed(reason, slots)));
        });
        self.unsent.push(change);
    }

    /// The changes that were proposed since the last call.
    pub fn take_unsent(&mut self) -> Vec<SetChange> {
        std::mem::take(&mut self.unsent)
    }

    /// The change in flight was applied, refused or lost.
    pub fn end_proposal(&mut self, chunk: ChunkId) {
        self.update(chunk, |entry| _ = entry.step.take_if(|step| matches!(step, Step::Proposed(..))));
    }

    /// The primary has been told to fill the learners. While a change is in flight, the look after it notes that again.
    pub fn begin_fill(&mut self, chunk: ChunkId, fill: Fill) {
        self.update(chunk, |entry| {
            if !matches!(entry.step, Some(Step::Proposed(..))) {
                entry.step = Some(Step::Copying(Box::new(fill)));
            }
        });
    }

    pub fn end_fill(&mut self, chunk: ChunkId) -> Option<Box<Fill>> {
        self.fill(chunk)?;
        let step = self.update(chunk, |entry| entry.step.take());
        if let Some(Step::Copying(fill)) = step { Some(fill) } else { None }
    }

    /// Notes whether the primary waits for another replica that has the blocks which it can't read.
    pub fn set_held_up(&mut self, chunk: ChunkId, is_held_up: bool) {
        self.update(chunk, |entry| {
            entry.is_held_up = is_held_up;
            if let Some(Step::Copying(fill)) = &mut entry.step {
                fill.is_held_up = is_held_up;
            }
        });
    }

    pub fn note_lack_of_space(&mut self, chunk: ChunkId, now: Timestamp) {
        self.update(chunk, |entry| {
            if let Some(Step::Copying(fill)) = &mut entry.step {
                fill.lacked_space_at = Some(now);
            }
        });
    }

    pub fn set_exchange(&mut self, chunk: ChunkId, exchange: Option<(CsId, CsId)>) {
        self.update(chunk, |entry| entry.exchange = exchange);
    }

    pub fn exchange(&self, chunk: ChunkId) -> Option<(CsId, CsId)> {
        self.entries.get(&chunk)?.exchange
    }

    pub fn set_unplaceable(&mut self, chunk: ChunkId, is_unplaceable: bool) {
        match is_unplaceable {
            true => self.unplaceable.insert(chunk.0),
            false => self.unplaceable.remove(chunk.0),
        };
    }

    /// The chunk does not exist any more. A change in flight and a job end by their answers.
    pub fn forget(&mut self, chunk: ChunkId) {
        self.unplaceable.remove(chunk.0);
        self.update(chunk, |entry| {
            entry.step.take_if(|step| !matches!(step, Step::Proposed(..)));
            (entry.check, entry.is_held_up, entry.exchange) = (None, false, None);
        });
    }

    /// The result of a job may be proposed at any time, so only a second job is refused here.
    pub fn begin_job(&mut self, subject: ChunkId, job: Job) {
        let before = self.update(subject, |entry| entry.job.replace(Box::new(job)));
        assert!(matches!(before.as_deref(), None | Some(Job::SealDue(_))), "{subject} gets a second job");
    }

    pub fn end_job(&mut self, subject: ChunkId) -> Option<Job> {
        self.update(subject, |entry| entry.job.take()).map(|job| *job)
    }

    /// The present copy or job of a chunk needs so many bytes on a server. A second call replaces the first.
    pub fn reserve(&mut self, chunk: ChunkId, cs: CsId, bytes: u64, reason: Reason) {
        self.reservations.add(cs, chunk, reason == Reason::Coding, bytes);
    }

    /// Releases the space of work that has ended so long ago that the reports of its servers show it.
    pub fn release_reported(&mut self, now: Timestamp) {
        let lasts = |_, chunk, is_job| {
            let lasts = |entry: &Entry| if is_job { entry.job.is_some() } else { entry.is_changing() };
            self.entries.get(&chunk).is_some_and(lasts)
        };
        self.reservations.expire(now, lasts);
    }

    /// The bytes that copies and jobs take on a server, and that its reports may lack.
    pub fn reserved(&self, cs: CsId) -> u64 {
        self.reservations.bytes_on(cs)
    }

    /// Whether the recent copies and jobs on a server leave room for another copy. It has to fit beside them, or together
    /// they would take the space that guests need.
    pub fn leaves_room(&self, server: &CsView, claim: Claim, bytes: impl FnOnce() -> u64) -> bool {
        let reserved = self.reserved(server.cs);
        let needed = if reserved > 0 { reserved + bytes() } else { reserved };
        server.room_for(claim) > needed || on(Mutant::RepairFillsCluster)
    }

    /// The copies of replicas that go to a server.
    pub fn copies_to(&self, cs: CsId) -> usize {
        self.reservations.copies_to(cs)
    }

    pub fn stage(&self, chunk: ChunkId) -> Stage {
        match self.step(chunk) {
            Some(Step::Waiting(..)) => Stage::Waiting,
            Some(Step::Proposed(..) | Step::Copying(_)) => Stage::Copying,
            None if self.unplaceable.contains(chunk.0) => Stage::WithoutPlace,
            None => Stage::Idle,
        }
    }

    /// The shard whose slot a chunk waits for, and how urgently.
    pub fn waits_for(&self, chunk: ChunkId) -> Option<(Source, Urgency)> {
        if let Step::Waiting(source, urgency) = self.step(chunk)? { Some((*source, *urgency)) } else { None }
    }

    /// Whether a chunk is to be looked at, or waits for a slot.
    pub fn is_queued(&self, chunk: ChunkId) -> bool {
        self.entries.get(&chunk).is_some_and(|entry| entry.place_in_queue().is_some())
    }

    /// Whether a chunk is about to be looked at: it is queued for that, or a change is in flight.
    pub fn is_undecided(&self, chunk: ChunkId) -> bool {
        self.entries.get(&chunk).is_some_and(|entry| entry.check.is_some()) || self.proposal(chunk).is_some()
    }

    /// Whether a chunk is being copied, or a change of its set is in flight.
    pub fn is_changing(&self, chunk: ChunkId) -> bool {
        self.changing.contains(&chunk)
    }

    /// Whether a learner is being filled or added.
    pub fn is_copied(&self, chunk: ChunkId) -> bool {
        matches!(self.step(chunk), Some(Step::Copying(_) | Step::Proposed(_, Some(_))))
    }

    pub fn is_held_up(&self, chunk: ChunkId) -> bool {
        self.entries.get(&chunk).is_some_and(|entry| entry.is_held_up)
    }

    /// Whether no chunk is queued or changing.
    pub fn is_idle(&self) -> bool {
        self.queue.is_empty() && self.changing.is_empty()
    }

    /// The reason of the change in flight.
    pub fn proposal(&self, chunk: ChunkId) -> Option<Reason> {
        if let Step::Proposed(reason, _) = self.step(chunk)? { Some(*reason) } else { None }
    }

    pub fn proposals(&self) -> impl Iterator<Item = (ChunkId, Reason, Option<Slots>)> {
        self.changing.iter().filter_map(|chunk| match self.step(*chunk)? {
            Step::Proposed(reason, slots) => Some((*chunk, *reason, *slots)),
            _ => None,
        })
    }

    pub fn fill(&self, chunk: ChunkId) -> Option<&Fill> {
        if let Step::Copying(fill) = self.step(chunk)? { Some(fill) } else { None }
    }

    pub fn fills(&self) -> impl Iterator<Item = (ChunkId, &Fill)> {
        self.changing.iter().filter_map(|chunk| Some((*chunk, self.fill(*chunk)?)))
    }

    pub fn job(&self, subject: ChunkId) -> Option<&Job> {
        self.entries.get(&subject)?.job.as_deref()
    }

    pub fn jobs(&self) -> impl Iterator<Item = (ChunkId, &Job)> {
        self.jobs.iter().filter_map(|(_, subject)| Some((*subject, self.job(*subject)?)))
    }

    /// The jobs that one shard runs.
    pub fn jobs_at(&self, conn: ConnId) -> impl Iterator<Item = (ChunkId, &Job)> {
        let at = self.jobs.range((Some(conn), ChunkId(0))..=(Some(conn), ChunkId(u64::MAX)));
        at.filter_map(|(_, subject)| Some((*subject, self.job(*subject)?)))
    }

    pub fn unplaceable(&self) -> &RoaringTreemap {
        &self.unplaceable
    }

    pub fn queue(&self) -> &Queue {
        &self.queue
    }

    /// Whose turn it is. Only the table adds and removes chunks.
    pub fn queue_mut(&mut self) -> &mut Queue {
        &mut self.queue
    }
}

#[cfg(test)]
mod tests;
