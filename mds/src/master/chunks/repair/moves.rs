//! The moves that the rebalancer has decided on, from their plan until the servers' reports include them.
//!
//! Chunks that share extents move as a *batch*: each after its original, from which it takes its extents. A
//! batch that changes several servers does so in *hops*, one server at a time.
//!
//! Invariants:
//! - a chunk is in one batch at most, and makes one move at a time;
//! - a fork that is made of a chunk in a batch joins that batch;
//! - a batch goes on while other work is pending, and skips a chunk that can't move. So whoever waits for it does not wait
//!   for long;
//! - a chunk is never farther from its policy after a move than before, except for the tier if that is full.

use super::{World, source_of};
use crate::master::chunks::placement::{CsView, Deviation};
use crate::master::chunks::scheduler::{Flow, Flows, Priority, Scheduler};
use crate::master::chunks::work::{Reason, WorkTable};
use crate::state::{ChunkView, State};
use shards::Timestamp;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;
use wire::data::MAX_REPLICAS;
use wire::{ChunkId, CsId, Role};

/// A finished move still counts for this long, until the reports of both servers include it.
const SETTLE: Duration = Duration::from_secs(5);
/// A batch is given up if none of its moves begins for this long. Some replicas are on both servers meanwhile.
const BATCH_TIMEOUT: Duration = Duration::from_secs(600);
/// Of each priority.
const MAX_BATCHES: usize = 256;

/// A move from one server to another, with what it is expected to do to both.
#[derive(Clone, Copy)]
pub struct Hop {
    pub from: CsId,
    pub to: CsId,
    pub flow: Flow,
}

/// A hop of a whole batch.
pub struct BatchHop {
    /// Without the chunks that have begun it.
    pub rest: Hop,
    /// What each chunk adds to the target.
    pub taken_bytes: Vec<u64>,
}

impl BatchHop {
    /// Takes the part of a chunk off the rest. Shared extents are freed only with the last chunk, so that has all that is freed.
    fn split_off(&mut self, nth: usize) -> Hop {
        let (rest, taken_bytes) = (&mut self.rest.flow, self.taken_bytes[nth]);
        let freed_bytes = if nth + 1 == self.taken_bytes.len() { rest.freed_bytes } else { 0 };
        (rest.freed_bytes, rest.taken_bytes) =
            (rest.freed_bytes - freed_bytes, rest.taken_bytes - taken_bytes);
        Hop { flow: Flow { freed_bytes, taken_bytes }, ..self.rest }
    }
}

struct Batch {
    /// In the order of their family.
    chunks: Vec<ChunkId>,
    /// The first one is under way.
    hops: VecDeque<BatchHop>,
    /// How many chunks have begun it.
    begun: usize,
    priority: Priority,
    progressed_at: Timestamp,
}

/// What repair has to do for the rebalancer.
#[derive(Default)]
pub struct Orders {
    /// Chunks that get a learner. Their slots are taken.
    pub copies: Vec<(ChunkId, CsId)>,
    /// Chunks with the replica that is to lead.
    pub yields: Vec<(ChunkId, CsId)>,
    /// Chunks that will not move after all: their neighbours need not keep a replica for them.
    pub skipped: Vec<ChunkId>,
}

/// What beginning a move needs, for one step.
pub struct Launcher<'a> {
    pub world: &'a World<'a>,
    pub scheduler: &'a mut Scheduler,
    pub work: &'a WorkTable,
    pub orders: Orders,
}

impl Launcher<'_> {
    pub fn has_slots(&self, view: &ChunkView, to: CsId, priority: Priority) -> bool {
        source_of(view, self.world.registry).is_some_and(|source| self.scheduler.may_send(source, priority))
            && self.scheduler.may_receive(to, priority)
    }
}

#[derive(Default)]
pub struct Moves {
    batches: BTreeMap<u64, Batch>,
    next_batch: u64,
    /// The batch of each chunk, and its position there.
    planned: BTreeMap<ChunkId, (u64, usize)>,
    running: BTreeMap<ChunkId, (Hop, Priority)>,
    /// With the time of their end, oldest first.
    settling: VecDeque<(Timestamp, Hop)>,
}

impl Moves {
    /// That of the move which a chunk is making.
    pub fn priority(&self, chunk: ChunkId) -> Option<Priority> {
        self.running.get(&chunk).map(|(_, priority)| *priority)
    }

    /// The replica that leaves when the new one has everything.
    pub fn leaver(&self, chunk: ChunkId) -> Option<CsId> {
        self.running.get(&chunk).map(|(hop, _)| hop.from)
    }

    pub fn contains(&self, chunk: ChunkId) -> bool {
        self.running.contains_key(&chunk) || self.planned.contains_key(&chunk)
    }

    /// Whether a chunk has yet to begin the hop that its batch is making.
    pub fn is_next(&self, chunk: ChunkId) -> bool {
        self.planned.get(&chunk).is_some_and(|(batch, at)| *at >= self.batches[batch].begun)
    }

    /// Whether a chunk is moving, or is yet to in this hop.
    pub fn has_turn(&self, chunk: ChunkId) -> bool {
        self.running.contains_key(&chunk) || self.is_next(chunk)
    }

    pub fn is_idle(&self) -> bool {
        self.batches.is_empty() && self.running.is_empty() && self.settling.is_empty()
    }

    pub fn takes_more(&self, priority: Priority) -> bool {
        self.batches.values().filter(|batch| batch.priority == priority).count() < MAX_BATCHES
    }

    /// Where the replicas of a chunk will be when its moves are over.
    pub fn destination(&self, view: &ChunkView) -> Vec<CsId> {
        let mut set: Vec<CsId> = view.in_sync().collect();
        let planned =
            self.planned.get(&view.chunk).into_iter().flat_map(|(batch, _)| &self.batches[batch].hops);
        for hop in
            self.running.get(&view.chunk).map(|(hop, _)| hop).into_iter().chain(planned.map(|hop| &hop.rest))
        {
            if set.contains(&hop.from) {
                set.retain(|cs| *cs != hop.from && *cs != hop.to);
                set.push(hop.to);
            }
        }
        set
    }

    /// Those that are planned, in progress, or have just been made.
    fn hops(&self) -> impl Iterator<Item = &Hop> {
        self.batches.values().flat_map(|batch| &batch.hops).map(|hop| &hop.rest).chain(self.begun())
    }

    /// The moves that the reports of one server may include, and those of the other not.
    pub fn begun(&self) -> impl Iterator<Item = &Hop> {
        self.running.values().map(|(hop, _)| hop).chain(self.settling.iter().map(|(_, hop)| hop))
    }

    pub fn flows(&self) -> Flows {
        let mut flows = Flows::default();
        self.hops().for_each(|hop| flows.add(hop.from, hop.to, hop.flow));
        flows
    }

    pub fn frees(&self, cs: CsId) -> bool {
        self.hops().any(|hop| hop.from == cs)
    }

    /// Something happened to a chunk: its move may have been completed or given up.
    pub fn review(&mut self, chunk: ChunkId, view: Option<&ChunkView>, now: Timestamp) {
        let Some(&(hop, _)) = self.running.get(&chunk) else { return };
        // The new replica may also have replaced another one than was meant.
        let goes_on = view.is_some_and(|view| {
            view.role_of(hop.to).is_some()
                && view.role_of(hop.from).is_some()
                && view.replicas.len() > usize::from(view.policy.normal)
        });
        if !goes_on {
            self.running.remove(&chunk);
            self.settling.push_back((now, hop));
        }
    }

    /// The chunk does not exist any more. Its batch skips it.
    pub fn forget(&mut self, chunk: ChunkId) {
        self.running.remove(&chunk);
    }

    /// Plans a batch, and begins it if it has a slot.
    pub fn add(
        &mut self,
        chunks: Vec<ChunkId>,
        hops: Vec<BatchHop>,
        priority: Priority,
        launcher: &mut Launcher<'_>,
    ) {
        assert!(!chunks.is_empty() && !hops.is_empty(), "a batch moves something");
        self.next_batch += 1;
        for (at, chunk) in chunks.iter().enumerate() {
            assert!(!self.contains(*chunk), "chunk {chunk} is planned twice");
            self.planned.insert(*chunk, (self.next_batch, at));
        }
        let batch =
            Batch { chunks, hops: hops.into(), begun: 0, priority, progressed_at: launcher.world.now };
        self.advance_batch(self.next_batch, batch, launcher);
    }

    /// Lets a new fork make the moves that its original has ahead. It would otherwise keep all that they share on the old server.
    pub fn follow(&mut self, fork: ChunkId, state: &State, now: Timestamp) {
        let Some(original) = state.chunks().ancestry().original_of(fork).filter(|_| !self.contains(fork))
        else {
            return;
        };
        if let Some(&(hop, priority)) = self.running.get(&original) {
            let hop = Hop { flow: Flow::default(), ..hop };
            // Made on both servers, the fork only has to give up the same replica as its original.
            if state.chunks().is_on(hop.from, fork) && state.chunks().is_on(hop.to, fork) {
                self.running.insert(fork, (hop, priority));
            }
            // A batch is forgotten when its last move has begun.
            if !self.planned.contains_key(&original) {
                let hops = [BatchHop { rest: hop, taken_bytes: vec![0] }].into();
                self.next_batch += 1;
                self.planned.insert(original, (self.next_batch, 0));
                let batch = Batch { chunks: vec![original], hops, begun: 1, priority, progressed_at: now };
                self.batches.insert(self.next_batch, batch);
            }
        }
        let Some(&(number, _)) = self.planned.get(&original) else { return };
        let batch = self.batches.get_mut(&number).expect("a planned chunk has a batch");
        self.planned.insert(fork, (number, batch.chunks.len()));
        batch.chunks.push(fork);
        batch.hops.iter_mut().for_each(|hop| hop.taken_bytes.push(0));
    }

    /// Gives the batch of a chunk this priority, if its own is lower.
    pub fn promote(&mut self, chunk: ChunkId, priority: Priority) {
        let batch = self.planned.get(&chunk).and_then(|(batch, _)| self.batches.get_mut(batch));
        batch.into_iter().for_each(|batch| batch.priority = batch.priority.min(priority));
    }

    /// Begins the next move of each batch, or gives it up.
    pub fn advance(&mut self, launcher: &mut Launcher<'_>) {
        let now = launcher.world.now;
        while self.settling.front().is_some_and(|(ended, _)| now.since(*ended) >= SETTLE) {
            self.settling.pop_front();
        }
        // No event tells of a deletion.
        self.running.retain(|chunk, _| launcher.world.state.chunks().contains(*chunk));
        let mut batches: Vec<(u64, Batch)> = std::mem::take(&mut self.batches).into_iter().collect();
        batches.sort_by_key(|(_, batch)| batch.priority);
        for (number, batch) in batches {
            self.advance_batch(number, batch, launcher);
        }
    }

    fn advance_batch(&mut self, number: u64, mut batch: Batch, launcher: &mut Launcher<'_>) {
        let world = launcher.world;
        let is_off = world.balance_margin <= 0.0 || !world.may_place;
        if !is_off
            && world.now.since(batch.progressed_at) <= BATCH_TIMEOUT
            && self.go_on(&mut batch, launcher)
        {
            self.batches.insert(number, batch);
            return;
        }
        launcher.orders.skipped.extend(&batch.chunks[batch.begun..]);
        batch.chunks.iter().for_each(|chunk| _ = self.planned.remove(chunk));
    }

    /// Returns whether the batch has more to do.
    fn go_on(&mut self, batch: &mut Batch, launcher: &mut Launcher<'_>) -> bool {
        let world = launcher.world;
        loop {
            if batch.begun == batch.chunks.len() {
                if batch.hops.len() == 1 || batch.chunks.iter().any(|chunk| self.running.contains_key(chunk))
                {
                    return batch.hops.len() > 1;
                }
                batch.hops.pop_front();
                batch.begun = 0;
            }
            let (hop, chunk) = (batch.hops[0].rest, batch.chunks[batch.begun]);
            let bytes = batch.hops[0].taken_bytes[batch.begun];
            let Some(to) = world.servers.get(&hop.to).filter(|to| can_take(to, bytes, batch.priority, world))
            else {
                return false;
            };
            let is_copied = |chunk: &ChunkId| {
                let has_joined = |view: ChunkView| view.role_of(hop.to) == Some(Role::InSync);
                self.running.contains_key(chunk) && !world.state.chunk(*chunk).is_some_and(has_joined)
            };
            let waits_for_related_clone = batch.chunks[..batch.begun].iter().any(is_copied)
                && !super::families::may_go_beside(chunk, hop.to, &is_copied, world.state);
            if waits_for_related_clone || !launcher.work.admits(chunk, Reason::Move(batch.priority)) {
                return true;
            }
            match world.state.chunk(chunk).filter(|view| may_move(view, hop.from, to, world)) {
                Some(view) if !launcher.has_slots(&view, hop.to, batch.priority) => return true,
                Some(view) => {
                    launcher.scheduler.take(batch.priority, source_of(&view, world.registry), &[hop.to]);
                    launcher.orders.copies.push((chunk, hop.to));
                    self.running.insert(chunk, (batch.hops[0].split_off(batch.begun), batch.priority));
                    batch.progressed_at = world.now;
                }
                None => launcher.orders.skipped.push(chunk),
            }
            batch.begun += 1;
        }
    }
}

/// What leaves a full server may use half of the margin of another one.
fn can_take(to: &CsView, bytes: u64, priority: Priority, world: &World<'_>) -> bool {
    let is_shed = priority == Priority::Drain && to.free_bytes >= to.margin_bytes / 2 + bytes.max(1);
    world.pool.is_well(to) && (is_shed || to.room_bytes() >= bytes.max(1))
}

/// Whether a chunk has all its replicas on servers that are up and stay, and room for one more or can spare one.
pub fn is_movable(view: &ChunkView, world: &World<'_>) -> bool {
    view.replicas.len() == usize::from(view.policy.normal)
        && usize::from(view.policy.minimum) < MAX_REPLICAS
        && view.replicas.iter().all(|&(cs, role)| role == Role::InSync && world.fitness(cs).stays())
}

/// Whether a chunk can move, and the move takes it no farther from its policy.
pub fn may_move(view: &ChunkView, from: CsId, to: &CsView, world: &World<'_>) -> bool {
    is_movable(view, world) && keeps_policy(view, from, to, world)
}

pub fn keeps_policy(view: &ChunkView, from: CsId, to: &CsView, world: &World<'_>) -> bool {
    let now = world.views(view.in_sync());
    let moved: Vec<&CsView> = now.iter().copied().filter(|v| v.cs != from).chain([to]).collect();
    view.role_of(to.cs).is_none()
        && view.role_of(from) == Some(Role::InSync)
        && Deviation::of(&moved, &view.policy).on_any_tier()
            <= Deviation::of(&now, &view.policy).on_any_tier()
}
