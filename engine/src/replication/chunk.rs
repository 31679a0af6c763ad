//! One record for each chunk whose replica set is known here, and the adoption of new sets.
//!
//! Invariants:
//! - a record changes its variant only with a higher epoch, and its epoch never falls;
//! - a record is `Primary` exactly if its set names this server first;
//! - every request that a primary has taken is answered, or passed to the primary of the next epoch.

use super::context::{Agenda, Context};
use super::near::{self, Vouching};
use super::primary::Primary;
use super::request::ClientRequest;
use super::set::ReplicaSet;
use super::version::{SyncState, proven_watermark, version_of};
use crate::handle::ChunkHandle;
use crate::store::Store;
use shards::numbers::ByNumber;
use slab::Slab;
use wire::cs_api::ChunkSet;
use wire::{ChunkId, CsId, Epoch, Grant, Status};

pub(super) enum Chunk {
    /// Boxed, because most records are of the smaller kind.
    Primary(Box<Primary>),
    /// Another server leads. The local replica may also be a learner or stale, or not exist.
    Secondary(Secondary),
}

pub(super) struct Secondary {
    pub set: ReplicaSet,
    pub sync_state: SyncState,
    pub vouching: Vouching,
}

impl Chunk {
    pub fn set(&self) -> &ReplicaSet {
        match self {
            Chunk::Primary(primary) => &primary.set,
            Chunk::Secondary(secondary) => &secondary.set,
        }
    }

    fn set_mut(&mut self) -> &mut ReplicaSet {
        match self {
            Chunk::Primary(primary) => &mut primary.set,
            Chunk::Secondary(secondary) => &mut secondary.set,
        }
    }

    fn as_primary(&self) -> Option<&Primary> {
        if let Chunk::Primary(primary) = self { Some(primary) } else { None }
    }

    fn as_primary_mut(&mut self) -> Option<&mut Primary> {
        if let Chunk::Primary(primary) = self { Some(primary) } else { None }
    }

    /// The record of a new epoch, and the requests of the old primary that it does not take over.
    fn succeed(old: Option<Chunk>, set: ReplicaSet, cx: &mut Context) -> (Chunk, Vec<ClientRequest>) {
        assert!(
            old.as_ref().is_none_or(|old| old.set().epoch < set.epoch),
            "the epoch of a chunk does not rise"
        );
        // The refused client asks for room, which often changes the set before its write is undone.
        let follows_refusal = old.as_ref().and_then(Chunk::as_primary).is_some_and(|old| {
            let before = &old.set.grant.replicas;
            old.follows_refusal()
                && set
                    .grant
                    .replicas
                    .iter()
                    .all(|now| before.iter().all(|was| was.cs != now.cs || was.addr == now.addr))
        });
        let (sync_state, carried) = match old {
            None => Default::default(),
            Some(Chunk::Secondary(secondary)) => (secondary.sync_state, Vec::new()),
            Some(Chunk::Primary(primary)) => {
                (primary.sync_state, near::refuse_marked(primary.resign(), cx.out))
            }
        };
        // A replica that has left the set is compared anew, or backfilled.
        let sync_state = if set.has_in_sync(cx.rules.me) { sync_state } else { SyncState::Unchecked };
        match set.grant.primary().is_some_and(|primary| primary.cs == cx.rules.me) {
            true => (
                Chunk::Primary(Box::new(Primary::new(set, sync_state, carried, follows_refusal))),
                Vec::new(),
            ),
            false => {
                (Chunk::Secondary(Secondary { set, sync_state, vouching: Vouching::Unchecked }), carried)
            }
        }
    }
}

#[derive(Default)]
pub(super) struct Chunks {
    rows: Slab<Chunk>,
    row_of: ByNumber<ChunkId, u32>,
    /// Empty; kept to reuse its memory.
    visiting: Vec<u32>,
}

impl Chunks {
    /// The one search of a message for its chunk, here and in the store.
    #[inline]
    pub fn find(&mut self, chunk: ChunkId, store: &Store) -> ChunkHandle {
        let mut unlisted = chunk.into();
        let handle = match self.row_of.get(&chunk) {
            Some(row) => &mut self.rows[*row as usize].set_mut().handle,
            None => &mut unlisted,
        };
        store.locate(handle);
        *handle
    }

    #[inline(always)]
    fn hinted(&self, handle: ChunkHandle) -> Option<&Chunk> {
        self.rows.get(handle.row as usize).filter(|record| record.set().chunk == handle.id)
    }

    #[cold]
    fn search(&self, chunk: ChunkId) -> Option<&Chunk> {
        self.rows.get(*self.row_of.get(&chunk)? as usize)
    }

    #[cold]
    fn search_mut(&mut self, chunk: ChunkId) -> Option<&mut Chunk> {
        self.rows.get_mut(*self.row_of.get(&chunk)? as usize)
    }

    fn take(&mut self, chunk: ChunkId) -> Option<Chunk> {
        self.row_of.remove(&chunk).map(|row| self.rows.remove(row as usize))
    }

    #[inline]
    pub fn get(&self, chunk: impl Into<ChunkHandle>) -> Option<&Chunk> {
        let handle = chunk.into();
        self.hinted(handle).or_else(|| self.search(handle.id))
    }

    #[inline]
    pub fn get_mut(&mut self, chunk: impl Into<ChunkHandle>) -> Option<&mut Chunk> {
        let handle = chunk.into();
        match self.hinted(handle) {
            Some(_) => self.rows.get_mut(handle.row as usize),
            None => self.search_mut(handle.id),
        }
    }

    #[inline]
    pub fn set(&self, chunk: impl Into<ChunkHandle>) -> Option<&ReplicaSet> {
        self.get(chunk).map(Chunk::set)
    }

    pub fn primary(&self, chunk: impl Into<ChunkHandle>) -> Option<&Primary> {
        self.get(chunk)?.as_primary()
    }

    #[inline]
    pub fn primary_mut(&mut self, chunk: impl Into<ChunkHandle>) -> Option<&mut Primary> {
        self.get_mut(chunk)?.as_primary_mut()
    }

    #[inline]
    pub fn secondary_mut(&mut self, chunk: impl Into<ChunkHandle>) -> Option<&mut Secondary> {
        if let Chunk::Secondary(secondary) = self.get_mut(chunk)? { Some(secondary) } else { None }
    }

    /// The primary that an event of this activation belongs to. `None`: the event is late.
    pub fn activation(&mut self, chunk: impl Into<ChunkHandle>, activation: u64) -> Option<&mut Primary> {
        self.primary_mut(chunk).filter(|primary| primary.activation() == activation)
    }

    pub fn primaries(&self) -> impl Iterator<Item = &Primary> {
        self.rows.iter().filter_map(|(_, record)| record.as_primary())
    }

    pub fn primaries_mut(&mut self) -> impl Iterator<Item = &mut Primary> {
        self.rows.iter_mut().filter_map(|(_, record)| record.as_primary_mut())
    }

    /// The primary in a row of [`Agenda::busy`]. Its chunk may have been deleted, or be led elsewhere by now.
    pub fn primary_in(&mut self, row: u32) -> Option<&mut Primary> {
        self.rows.get_mut(row as usize)?.as_primary_mut()
    }

    /// The primaries that have work, and some whose work has just ended.
    pub fn busy<'a>(&'a self, agenda: &'a Agenda) -> impl Iterator<Item = &'a Primary> {
        agenda.busy.members().iter().filter_map(|row| self.rows.get(*row as usize)?.as_primary())
    }

    pub fn for_each_busy(&mut self, cx: &mut Context, visit: &mut dyn FnMut(&mut Primary, &mut Context)) {
        // A visit may change the agenda.
        let mut rows = std::mem::take(&mut self.visiting);
        rows.extend_from_slice(cx.agenda.busy.members());
        for row in rows.drain(..) {
            if let Some(primary) = self.primary_in(row) {
                visit(primary, cx);
            }
        }
        self.visiting = rows;
    }

    /// Takes the primaries without work off the agenda. Those whose last work was a write have left it by themselves.
    pub fn forget_idle(&mut self, agenda: &mut Agenda) {
        let is_listed =
            |primary: &Primary| !primary.is_busy() || agenda.busy.contains(primary.set.handle.row);
        shards::slow_assert!(self.primaries().all(is_listed), "a chunk with work is not listed as busy");
        for at in (0..agenda.busy.members().len()).rev() {
            let row = agenda.busy.members()[at];
            if !self.primary_in(row).is_some_and(Primary::stays_busy) {
                agenda.busy.remove(row);
            }
        }
    }

    /// The highest known epoch of a chunk.
    #[inline]
    pub fn epoch(&self, chunk: impl Into<ChunkHandle>, store: &Store) -> Epoch {
        let handle = chunk.into();
        known_epoch(handle, self.set(handle), store)
    }

    /// Whether the local replica may have been deleted and the metadata service has not told the set since. Clients and
    /// primaries may know only older sets: on their word this server neither leads the chunk nor creates a replica. So a
    /// new replica has a higher epoch than any set that relied on the deleted one.
    #[inline]
    pub fn must_ask(&self, chunk: ChunkHandle, store: &Store) -> bool {
        store.may_have_been_deleted(chunk) && !self.set(chunk).is_some_and(|set| set.is_from_mds)
    }

    /// Like [`Chunks::must_ask`]. A set without this server does not count: another Delete may follow it. The answer to
    /// the next question comes after that.
    #[inline]
    pub fn must_ask_to_follow(&self, chunk: ChunkHandle, me: CsId, store: &Store) -> bool {
        let is_named = |set: &ReplicaSet| set.is_from_mds && set.grant.replicas.iter().any(|r| r.cs == me);
        store.may_have_been_deleted(chunk) && !self.set(chunk).is_some_and(is_named)
    }

    pub fn advance_sync_state(&mut self, chunk: ChunkId, next: SyncState) {
        match self.get_mut(chunk) {
            Some(Chunk::Primary(primary)) => primary.sync_state.advance(next),
            Some(Chunk::Secondary(secondary)) => secondary.sync_state.advance(next),
            None => {} // The first record of the chunk begins as `Unchecked`.
        }
    }

    /// Adopts a replica set unless a newer one is known.
    pub fn adopt(&mut self, cx: &mut Context, chunk: ChunkId, epoch: Epoch, grant: &Grant) {
        let (me, known) = (cx.rules.me, self.epoch(chunk, cx.store));
        match self.get_mut(chunk) {
            _ if epoch < known => return,
            Some(record) if record.set().epoch == epoch => return learn_addresses(record, cx, grant, false),
            _ => {}
        }
        let old = self.take(chunk);
        let row = self.rows.vacant_key() as u32;
        let set = ReplicaSet::new(ChunkHandle { row, ..chunk.into() }, epoch, grant.clone());
        // The set of before a restart says nothing new of damage that the start has found.
        if epoch > known && set.has_in_sync(me) {
            let was_in_sync = old.as_ref().is_none_or(|old| old.set().has_in_sync(me));
            cx.verify.is_in_sync_at(cx.out, &set, was_in_sync);
        }
        cx.verify.set_changed(chunk);
        cx.written.set_adopted(chunk, known, grant, me);
        cx.written.note_floors(chunk, grant, proven_watermark(version_of(chunk, cx.store)));
        let (mut record, refused) = Chunk::succeed(old, set, cx);
        refused.iter().for_each(|request| request.answer(cx.out, Status::OldEpoch));
        if let Chunk::Primary(primary) = &mut record {
            primary.activate(cx);
        }
        assert_eq!(self.rows.insert(record), row as usize);
        self.row_of.insert(chunk, row);
    }

    /// Adopts a set from the metadata service.
    pub fn adopt_from_mds(&mut self, cx: &mut Context, told: &ChunkSet) {
        self.adopt(cx, told.chunk, told.epoch, &told.grant);
        let Some(record) = self.get_mut(told.chunk).filter(|record| record.set().epoch == told.epoch) else {
            return; // A newer set is known.
        };
        let begins_anew = match record {
            Chunk::Primary(primary) => {
                let learners_waited = !primary.set.is_from_mds && primary.has_unplanned_learners();
                primary.set.confirm(told) || learners_waited
            }
            Chunk::Secondary(secondary) => secondary.set.confirm(told),
        };
        learn_addresses(record, cx, &told.grant, true);
        match record {
            Chunk::Primary(primary) if begins_anew => primary.activate(cx),
            Chunk::Primary(primary) => primary.mark_if_prepared(cx),
            Chunk::Secondary(_) => {}
        }
    }

    /// Forgets a chunk that is being deleted.
    pub fn remove(&mut self, cx: &mut Context, chunk: ChunkId) {
        if let Some(Chunk::Primary(primary)) = self.take(chunk) {
            primary.resign().iter().for_each(|request| request.answer(cx.out, Status::OldEpoch));
        }
    }
}

fn learn_addresses(record: &mut Chunk, cx: &mut Context, grant: &Grant, is_from_mds: bool) {
    match record {
        Chunk::Primary(primary) => {
            if primary.set.learn_addresses(cx.rules.me, grant, is_from_mds) {
                primary.reconnect(cx);
            }
        }
        Chunk::Secondary(secondary) => _ = secondary.set.learn_addresses(cx.rules.me, grant, is_from_mds),
    }
}

/// The higher of the stored epoch and that of the set.
#[inline]
pub(super) fn known_epoch(chunk: impl Into<ChunkHandle>, set: Option<&ReplicaSet>, store: &Store) -> Epoch {
    let stored = store.chunk(chunk).map_or(Epoch(0), |info| info.epoch);
    set.map_or(stored, |set| set.epoch.max(stored))
}
