//! Where the chunks of a file are: a cache that is exact while the file's lease is held, as only the holder of a write
//! lease can add chunks, and chunk servers refuse replica sets of an old epoch.
//!
//! Invariants:
//! - one request per chunk is in flight at a time, and the parts that need its answer wait in the chunk's slot;
//! - an answer is dropped if maps were forgotten since its request was made;
//! - nothing was ever sent for a spare chunk, and no lane has its map. For all but a write it is a hole.

use super::spares::Spares;
use crate::core::transfers::Job;
use crate::data::bases::{Written, WrittenChunks};
use shards::mutant::{Mutant, on};
use std::collections::BTreeMap;
use std::ops::{Range, RangeInclusive};
use std::sync::Arc;
use wire::mds_api::ChunkMap;
use wire::{ChunkId, CsId, Epoch, FileId};

/// What a part needs of its chunk.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Access {
    Read,
    Write,
    Discard,
    Fork,
}

impl From<&Job> for Access {
    fn from(job: &Job) -> Access {
        match job {
            Job::Read | Job::Find | Job::Checksums | Job::Extents(_) => Access::Read,
            Job::Write(_) => Access::Write,
            Job::Zero => Access::Discard,
            Job::Fork => Access::Fork,
        }
    }
}

/// What a part does next. With the last three, it waits in the slot.
pub enum Route {
    Send(Arc<ChunkMap>, Option<Arc<Written>>),
    Hole,
    Wait,
    Fetch,
    Allocate,
}

/// The chunks that a request to the MDS is about.
#[derive(Clone, Copy, Default)]
pub struct Claim {
    pub first: u32,
    pub count: u32,
    version: u64,
    returns: u64,
}

impl Claim {
    pub fn indexes(&self) -> Range<u32> {
        self.first..self.first + self.count
    }
}

#[derive(Default)]
enum Known {
    #[default]
    Nothing,
    Hole,
    Chunk(Arc<ChunkMap>),
}

#[derive(Clone, Copy, PartialEq, Eq, Default)]
enum InFlight {
    #[default]
    Nothing,
    Request,
    /// The MDS answers when the fork is complete.
    Fork,
}

#[derive(Default)]
struct Slot {
    known: Known,
    in_flight: InFlight,
    waiting: Vec<(u64, Access)>,
    /// Requests in a row that did not help.
    failures: u32,
}

impl Slot {
    fn map(&self) -> Option<&Arc<ChunkMap>> {
        if let Known::Chunk(map) = &self.known { Some(map) } else { None }
    }

    fn is_known(&self) -> bool {
        !matches!(self.known, Known::Nothing)
    }

    fn is_busy(&self) -> bool {
        self.in_flight != InFlight::Nothing
    }

    fn is_needed(&self) -> bool {
        self.is_busy() || !self.waiting.is_empty()
    }

    /// Whether the access may need a new chunk. A discard does if the chunk is shared with a clone.
    fn allocates_for(&self, access: Access) -> bool {
        access == Access::Write || access != Access::Read && self.map().is_some()
    }

    /// A shared chunk can be read until the file has its fork.
    fn holds_up(&self, access: Access) -> bool {
        self.is_busy()
            && !(self.in_flight == InFlight::Fork && self.map().is_some() && access == Access::Read)
    }
}

#[derive(Default)]
pub struct Maps {
    slots: BTreeMap<u32, Slot>,
    version: u64,
    /// How often chunks were given back.
    returns: u64,
    written: WrittenChunks,
    /// The spare chunks. Their slots say that they are holes.
    spare_maps: BTreeMap<u32, ChunkMap>,
    pub spares: Spares,
    /// The holes that were last claimed for a writer, one after the other.
    run: Range<u32>,
    /// Parts that wait until the file has a lease again.
    awaiting_lease: Vec<u64>,
}

impl Maps {
    pub fn version(&self) -> u64 {
        self.version
    }

    pub fn get(&self, index: u32) -> Option<&Arc<ChunkMap>> {
        self.slots.get(&index)?.map()
    }

    pub fn is_hole(&self, index: u32) -> bool {
        self.slots.get(&index).is_some_and(|slot| matches!(slot.known, Known::Hole))
    }

    pub fn first_unknown(&self, mut indexes: RangeInclusive<u32>) -> Option<u32> {
        indexes.find(|index| !self.slots.get(index).is_some_and(Slot::is_known))
    }

    /// Whether the chunk is neither known to exist nor being asked for.
    pub fn lacks(&self, index: u32) -> bool {
        self.slots.get(&index).is_none_or(|slot| !slot.is_busy() && slot.map().is_none())
    }

    /// The chunks of which something is known or asked.
    pub fn indexes(&self) -> impl ExactSizeIterator<Item = u32> {
        self.slots.keys().copied()
    }

    pub fn names_server(&self, cs: CsId) -> bool {
        self.slots
            .values()
            .filter_map(Slot::map)
            .any(|map| map.grant.in_sync().any(|replica| replica.cs == cs))
    }

    /// The map for a lane, unless a request may be about to change it.
    pub(super) fn for_lane(&mut self, index: u32) -> Option<(ChunkMap, Option<Arc<Written>>)> {
        let map = self.slots.get(&index).filter(|slot| !slot.is_busy())?.map()?;
        Some((ChunkMap::clone(map), self.written.of(map)))
    }

    /// `may_fork`: the file has a write lease.
    pub fn route(&mut self, file: FileId, index: u32, part: u64, access: Access, may_fork: bool) -> Route {
        let slot = self.slots.entry(index).or_default();
        if access == Access::Write
            && !slot.is_busy()
            && let Some(map) = self.spare_maps.remove(&index)
        {
            slot.known = Known::Chunk(Arc::new(map));
        }
        let may_be_shared =
            access == Access::Read || access == Access::Fork && !may_fork || on(Mutant::WriteToShared);
        let route = match &slot.known {
            _ if slot.holds_up(access) => Route::Wait,
            Known::Chunk(map) if may_be_shared || map.belongs_to(file) => {
                return Route::Send(map.clone(), self.written.of(map));
            }
            _ if slot.allocates_for(access) => Route::Allocate,
            Known::Hole => return Route::Hole,
            Known::Nothing | Known::Chunk(_) => Route::Fetch,
        };
        slot.waiting.push((part, access));
        route
    }

    pub fn await_lease(&mut self, part: u64) {
        self.awaiting_lease.push(part);
    }

    pub fn take_awaiting_lease(&mut self) -> Vec<u64> {
        std::mem::take(&mut self.awaiting_lease)
    }

    /// All parts that wait, for the lease or for a map.
    pub fn take_all_waiting(&mut self) -> Vec<u64> {
        let mut parts = self.take_awaiting_lease();
        parts.extend(self.slots.values_mut().flat_map(|slot| slot.waiting.drain(..)).map(|(part, _)| part));
        parts
    }

    pub fn writes_wait(&self) -> bool {
        let is_write = |(_, access): &(u64, Access)| matches!(access, Access::Write | Access::Discard);
        self.slots.values().flat_map(|slot| &slot.waiting).any(is_write)
    }

    /// Marks up to `count` chunks as asked for, up to the first one that needs no request. For a `writer` holes need one
    /// too, and so does `first` if its chunk is shared.
    pub fn claim(&mut self, first: u32, count: u32, writer: Option<FileId>) -> Option<Claim> {
        let mut claim = self.peek(first, 0);
        for index in first..first.saturating_add(count) {
            let slot = self.slots.entry(index).or_default();
            let lacks = |file| slot.map().is_none_or(|map| !map.belongs_to(file) && index == first);
            if slot.is_busy()
                || self.spare_maps.contains_key(&index)
                || slot.is_known() && !writer.is_some_and(lacks)
            {
                break;
            }
            slot.in_flight =
                if writer.and(slot.map()).is_some() { InFlight::Fork } else { InFlight::Request };
            claim.count += 1;
        }
        if writer.is_some() && claim.count > 0 && self.get(first).is_none() {
            self.run = first - self.run_before(first)..first + claim.count;
        }
        (claim.count > 0).then_some(claim)
    }

    pub fn spare_count(&self) -> usize {
        self.spare_maps.len()
    }

    /// Marks the first run of holes in the window as asked for, as far as there are fewer spares than it has chunks.
    pub fn claim_spares(&mut self, window: Range<u32>) -> Option<Claim> {
        let is_wanted =
            |index: &u32| self.is_hole(*index) && self.lacks(*index) && !self.spare_maps.contains_key(index);
        let first = window.clone().find(is_wanted)?;
        let most = window.len().saturating_sub(self.spare_count());
        let claim = self.peek(first, (first..window.end).take_while(is_wanted).take(most).count() as u32);
        self.slots.range_mut(claim.indexes()).for_each(|(_, slot)| slot.in_flight = InFlight::Request);
        (claim.count > 0).then_some(claim)
    }

    pub fn learn_spares(&mut self, claim: Claim, maps: Vec<ChunkMap>) {
        self.spares.note_answer(claim.count, maps.len());
        if self.is_current(claim) {
            let claimed = maps.into_iter().filter(|map| claim.indexes().contains(&map.index));
            self.spare_maps.extend(claimed.map(|map| (map.index, map)));
        }
    }

    /// Takes all spares, to give them back. Parts wait in their slots until [`Maps::free`].
    pub fn take_spares(&mut self) -> Vec<(u32, ChunkId)> {
        let mut spares = std::mem::take(&mut self.spare_maps);
        // A late answer from before the file was last opened may have filled the slot, and a lane may have its map.
        spares.retain(|index, _| self.is_hole(*index) && self.lacks(*index));
        for (index, map) in &spares {
            let slot = self.slots.get_mut(index).expect("a spare keeps its slot");
            match on(Mutant::WriteToReturnedChunk) {
                true => slot.known = Known::Chunk(Arc::new(map.clone())),
                false => slot.in_flight = InFlight::Request,
            }
        }
        spares.into_iter().map(|(index, map)| (index, map.chunk)).collect()
    }

    /// Takes the chunks among these for which no request is in flight, to give them back. Parts wait in their slots until
    /// [`Maps::free`].
    pub fn take_chunks(&mut self, indexes: Range<u32>) -> Vec<(u32, ChunkId)> {
        let take = |(index, slot): (&u32, &mut Slot)| {
            let chunk = slot.map().filter(|_| !slot.is_busy())?.chunk;
            slot.known = Known::Nothing;
            slot.in_flight = InFlight::Request;
            Some((*index, chunk))
        };
        self.slots.range_mut(indexes).filter_map(take).collect()
    }

    pub fn forget_returned(&mut self, chunks: &[(u32, ChunkId)]) {
        self.returns += 1;
        chunks.iter().for_each(|(index, _)| self.refreshed(*index, None));
    }

    /// How many new chunks a writer has asked for in a row that ends before `index`.
    pub fn run_before(&self, index: u32) -> u32 {
        if self.run.end == index { self.run.len() as u32 } else { 0 }
    }

    /// For a request that no part waits for. [`Maps::learn_unknown`] takes its answer.
    pub fn peek(&self, first: u32, count: u32) -> Claim {
        Claim { first, count, version: self.version, returns: self.returns }
    }

    pub fn is_current(&self, claim: Claim) -> bool {
        claim.version == self.version
    }

    /// Takes over the answer for a claim. `are_all`: the chunks that it leaves out are holes. Returns the chunks whose
    /// known maps were replaced.
    pub fn learn(&mut self, claim: Claim, maps: Vec<ChunkMap>, are_all: bool) -> Vec<u32> {
        let mut replaced = Vec::new();
        if !self.is_current(claim) {
            return replaced;
        }
        for (index, slot) in self.slots.range_mut(claim.indexes()) {
            replaced.extend(slot.map().map(|_| *index));
            slot.known = if are_all { Known::Hole } else { Known::Nothing };
        }
        for map in maps.into_iter().filter(|map| claim.indexes().contains(&map.index)) {
            if let Some(slot) = self.slots.get_mut(&map.index) {
                slot.known = Known::Chunk(Arc::new(map));
            }
        }
        replaced
    }

    pub fn learn_unknown(&mut self, claim: Claim, maps: &[ChunkMap]) {
        // Its slots were not busy, so their chunks may have been given back since.
        if !self.is_current(claim) || claim.returns != self.returns {
            return;
        }
        for index in claim.indexes() {
            let slot = self.slots.entry(index).or_default();
            if !slot.is_known() {
                let map = maps.iter().find(|map| map.index == index);
                slot.known = map.map_or(Known::Hole, |map| Known::Chunk(Arc::new(map.clone())));
            }
        }
    }

    /// Takes over maps that nobody has asked for. They may be older than a truncation or a clone, so they only replace
    /// earlier epochs of the file's own chunks. Returns those chunks.
    pub fn learn_newer(&mut self, file: FileId, maps: Vec<ChunkMap>) -> Vec<u32> {
        let mut replaced = Vec::new();
        for map in maps.into_iter().filter(|map| map.belongs_to(file)) {
            let is_older =
                |old: &Arc<ChunkMap>| old.chunk == map.chunk && old.epoch < map.epoch && old.belongs_to(file);
            if let Some(slot) = self.slots.get_mut(&map.index)
                && !slot.is_busy()
                && slot.map().is_some_and(is_older)
            {
                replaced.push(map.index);
                slot.known = Known::Chunk(Arc::new(map));
            }
        }
        replaced
    }

    /// Takes over the map of the first chunk, which came with the lease.
    pub fn learn_first(&mut self, map: Option<Box<ChunkMap>>) {
        let Some(map) = map else { return };
        let slot = self.slots.entry(0).or_default();
        if !slot.is_busy() && !slot.is_known() {
            slot.known = Known::Chunk(Arc::from(map));
        }
    }

    /// Ends the request for a chunk. Returns the parts that need no new chunk, and those that may.
    pub fn free(&mut self, index: u32) -> (Vec<u64>, Vec<u64>) {
        let Some(slot) = self.slots.get_mut(&index) else { return Default::default() };
        slot.in_flight = InFlight::Nothing;
        let (mut reads, mut writes) = (Vec::new(), Vec::new());
        for (part, access) in std::mem::take(&mut slot.waiting) {
            if slot.allocates_for(access) { writes.push(part) } else { reads.push(part) }
        }
        (reads, writes)
    }

    /// A part has failed with the map of this epoch. True: there is no better one, and it waits in the slot.
    pub fn await_refresh(&mut self, index: u32, epoch: Epoch, part: u64, access: Access) -> bool {
        let is_no_better =
            |slot: &&mut Slot| slot.is_busy() || slot.map().is_some_and(|map| map.epoch <= epoch);
        self.slots
            .get_mut(&index)
            .filter(is_no_better)
            .map(|slot| slot.waiting.push((part, access)))
            .is_some()
    }

    /// Marks a known chunk as asked for, unless it is. Returns its map.
    pub fn claim_refresh(&mut self, index: u32) -> Option<(Claim, Arc<ChunkMap>)> {
        let slot = self.slots.get_mut(&index).filter(|slot| !slot.is_busy())?;
        let map = slot.map()?.clone();
        slot.in_flight = InFlight::Request;
        Some((self.peek(index, 1), map))
    }

    /// `None`: the chunk has to be asked for from the beginning.
    pub fn refreshed(&mut self, index: u32, map: Option<ChunkMap>) {
        if let Some(slot) = self.slots.get_mut(&index) {
            slot.known = map.map_or(Known::Nothing, |map| Known::Chunk(Arc::new(map)));
        }
    }

    /// Returns the number of failures in a row.
    pub fn note_failure(&mut self, index: u32) -> u32 {
        self.slots.get_mut(&index).map_or(1, |slot| {
            slot.failures += 1;
            slot.failures
        })
    }

    pub fn note_success(&mut self, index: u32) {
        self.slots.get_mut(&index).into_iter().for_each(|slot| slot.failures = 0);
    }

    /// Forgets which of these chunks are holes, to save memory.
    pub fn forget_holes(&mut self, indexes: RangeInclusive<u32>) {
        self.slots
            .extract_if(indexes, |index, slot| {
                slot.map().is_none() && !slot.is_needed() && !self.spare_maps.contains_key(index)
            })
            .for_each(drop);
    }

    /// Only [`super::File::forget_maps`] calls this, because lanes have copies.
    pub(super) fn forget_from(&mut self, first: u32) {
        self.version += 1;
        self.spare_maps.retain(|index, _| *index < first);
        self.slots.range_mut(first..).for_each(|(_, slot)| slot.known = Known::Nothing);
        self.slots.retain(|index, slot| *index < first || slot.is_needed());
    }
}
