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
use super::version::{Standing, proven_watermark, version_of};
use crate::store::Store;
use shards::sorted::SortedMap;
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
    pub standing: Standing,
    pub vouching: Vouching,
}

impl Chunk {
    pub fn set(&self) -> &ReplicaSet {
        match self {
            Chunk::Primary(primary) => &primary.set,
            Chunk::Secondary(secondary) => &secondary.set,
        }
    }

    /// The record of a new epoch, and the requests of the old primary that it does not take over.
    fn succeed(old: Option<Chunk>, set: ReplicaSet, cx: &mut Context) -> (Chunk, Vec<ClientRequest>) {
        assert!(
            old.as_ref().is_none_or(|old| old.set().epoch < set.epoch),
            "the epoch of a chunk does not rise"
        );
        let (standing, carried) = match old {
            None => Default::default(),
            Some(Chunk::Secondary(secondary)) => (secondary.standing, Vec::new()),
            Some(Chunk::Primary(primary)) => {
                (primary.standing, near::refuse_marked(primary.resign(), cx.out))
            }
        };
        // A replica that has left the set is compared anew, or backfilled.
        let standing = if set.has_in_sync(cx.rules.me) { standing } else { Standing::Unchecked };
        match set.grant.primary().is_some_and(|primary| primary.cs == cx.rules.me) {
            true => (Chunk::Primary(Box::new(Primary::new(set, standing, carried))), Vec::new()),
            false => (Chunk::Secondary(Secondary { set, standing, vouching: Vouching::Unchecked }), carried),
        }
    }
}

#[derive(Default)]
pub(super) struct Chunks {
    by_id: SortedMap<ChunkId, Chunk>,
}

impl Chunks {
    pub fn get(&self, chunk: ChunkId) -> Option<&Chunk> {
        self.by_id.get(&chunk)
    }

    pub fn get_mut(&mut self, chunk: ChunkId) -> Option<&mut Chunk> {
        self.by_id.get_mut(&chunk)
    }

    pub fn set(&self, chunk: ChunkId) -> Option<&ReplicaSet> {
        self.get(chunk).map(Chunk::set)
    }

    pub fn primary(&self, chunk: ChunkId) -> Option<&Primary> {
        if let Chunk::Primary(primary) = self.get(chunk)? { Some(primary) } else { None }
    }

    pub fn primary_mut(&mut self, chunk: ChunkId) -> Option<&mut Primary> {
        if let Chunk::Primary(primary) = self.get_mut(chunk)? { Some(primary) } else { None }
    }

    pub fn secondary_mut(&mut self, chunk: ChunkId) -> Option<&mut Secondary> {
        if let Chunk::Secondary(secondary) = self.get_mut(chunk)? { Some(secondary) } else { None }
    }

    /// The primary that an event of this activation belongs to. `None`: the event is late.
    pub fn activation(&mut self, chunk: ChunkId, activation: u64) -> Option<&mut Primary> {
        self.primary_mut(chunk).filter(|primary| primary.activation() == activation)
    }

    pub fn primaries(&self) -> impl Iterator<Item = &Primary> {
        self.by_id.values().filter_map(|chunk| if let Chunk::Primary(p) = chunk { Some(&**p) } else { None })
    }

    pub fn primaries_mut(&mut self) -> impl Iterator<Item = &mut Primary> {
        self.by_id
            .values_mut()
            .filter_map(|chunk| if let Chunk::Primary(p) = chunk { Some(&mut **p) } else { None })
    }

    /// The primaries that have work, and some whose work has just ended.
    pub fn busy<'a>(&'a self, agenda: &'a Agenda) -> impl Iterator<Item = &'a Primary> {
        agenda.busy.iter().filter_map(|chunk| self.primary(*chunk))
    }

    pub fn for_each_busy(&mut self, cx: &mut Context, visit: &mut dyn FnMut(&mut Primary, &mut Context)) {
        let mut next = cx.agenda.busy.first().copied();
        while let Some(chunk) = next {
            if let Some(primary) = self.primary_mut(chunk) {
                visit(primary, cx);
            }
            next = cx.agenda.busy.range(chunk..).copied().find(|later| *later > chunk);
        }
    }

    /// Takes the primaries without work off the agenda.
    pub fn forget_idle(&mut self, agenda: &mut Agenda) {
        let is_listed = |primary: &Primary| !primary.is_busy() || agenda.busy.contains(&primary.set.chunk);
        shards::slow_assert!(self.primaries().all(is_listed), "a chunk with work is not listed as busy");
        agenda.busy.retain(|chunk| self.primary_mut(*chunk).is_some_and(Primary::stays_busy));
    }

    /// The highest known epoch of a chunk.
    pub fn epoch(&self, chunk: ChunkId, store: &Store) -> Epoch {
        known_epoch(chunk, self.set(chunk), store)
    }

    /// Whether the local replica may have been deleted and the metadata service has not told the set since. Clients and
    /// primaries may know only older sets: on their word this server neither leads the chunk nor creates a replica. So a
    /// new replica has a higher epoch than any set that relied on the deleted one.
    pub fn must_ask(&self, chunk: ChunkId, store: &Store) -> bool {
        store.may_have_been_deleted(chunk) && !self.set(chunk).is_some_and(|set| set.is_from_mds)
    }

    /// Like [`Chunks::must_ask`]. A set without this server does not count: another Delete may follow it. The answer to
    /// the next question comes after that.
    pub fn must_ask_to_follow(&self, chunk: ChunkId, me: CsId, store: &Store) -> bool {
        let is_named = |set: &ReplicaSet| set.is_from_mds && set.grant.replicas.iter().any(|r| r.cs == me);
        store.may_have_been_deleted(chunk) && !self.set(chunk).is_some_and(is_named)
    }

    pub fn advance_standing(&mut self, chunk: ChunkId, next: Standing) {
        match self.get_mut(chunk) {
            Some(Chunk::Primary(primary)) => primary.standing.advance(next),
            Some(Chunk::Secondary(secondary)) => secondary.standing.advance(next),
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
        let (set, old) = (ReplicaSet::new(chunk, epoch, grant.clone()), self.by_id.remove(&chunk));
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
        self.by_id.insert(chunk, record);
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
        if let Chunk::Primary(primary) = record
            && begins_anew
        {
            primary.activate(cx);
        }
    }

    /// Forgets a chunk that is being deleted.
    pub fn remove(&mut self, cx: &mut Context, chunk: ChunkId) {
        if let Some(Chunk::Primary(primary)) = self.by_id.remove(&chunk) {
            primary.resign().iter().for_each(|request| request.answer(cx.out, Status::OldEpoch));
        }
    }
}

fn learn_addresses(record: &mut Chunk, cx: &mut Context, grant: &Grant, is_from_mds: bool) {
    match record {
        Chunk::Primary(primary) => {
            if primary.set.learn_addresses(cx.rules.me, grant, is_from_mds) {
                primary.activate(cx);
            }
        }
        Chunk::Secondary(secondary) => _ = secondary.set.learn_addresses(cx.rules.me, grant, is_from_mds),
    }
}

/// The higher of the stored epoch and that of the set.
pub(super) fn known_epoch(chunk: ChunkId, set: Option<&ReplicaSet>, store: &Store) -> Epoch {
    let stored = store.chunk(chunk).map_or(Epoch(0), |info| info.epoch);
    set.map_or(stored, |set| set.epoch.max(stored))
}
