//! Clones: a new chunk starts as a copy of another one by naming the same units. Later writes to either chunk go to
//! units of its own, 64 KiB at a time.
//!
//! A clone is created in a write-back round (apply.rs) that has written all data of the original, and becomes valid
//! with that round; it has no record in the journal. Meanwhile, writes to the original wait. The round must trim every
//! record of the original, because a replay could otherwise free units that the clone uses by then.
//!
//! Shared units are never overwritten: a small write moves its unit. The round copies the unit's other blocks to a new
//! unit together with the waiting ones, and the map page then names the new unit. Earlier reads may still be on their
//! way to the old unit, so it counts as shared until they have ended.

use super::shares::Shares;
use super::{Chunk, Done, PAGE_BLOCKS, PAGE_UNITS, Store, StoreError, Ticket, UNIT_BLOCKS};
use shards::Io;
use shards::journal::Position;
use std::collections::BTreeMap;
use wire::{BlockCrc, ChunkId};

/// A clone that waits for its round, or for the end of that round.
pub(super) struct Cloning {
    ticket: Ticket,
    from: ChunkId,
    to: ChunkId,
    /// Id of the operation that holds back writes to the original.
    hold: u64,
    /// All records of the original are before this position.
    behind: Position,
    failed: Option<StoreError>,
}

/// Units whose chunk has moved to another unit.
#[derive(Default)]
pub(super) struct Vacated {
    /// For each unit: the id before which reads may still use it, and whether no chunk names it any more.
    units: BTreeMap<u32, (u64, bool)>,
}

/// Whether a small write must move the unit, because others share it or because reads may still use it after a move.
pub(super) fn is_shared(unit: u32, shares: &Shares, vacated: &Vacated) -> bool {
    shares.of(unit) > 0 || vacated.units.contains_key(&unit)
}

impl Vacated {
    pub fn is_empty(&self) -> bool {
        self.units.is_empty()
    }

    /// Removes units that no read uses any more, and returns those that are free.
    fn settle(&mut self, oldest_read: u64) -> Vec<u32> {
        let quiet = self.units.extract_if(.., |_, (until, _)| *until <= oldest_read);
        quiet.filter(|(_, (_, is_free))| *is_free).map(|(unit, _)| unit).collect()
    }
}

impl Store {
    pub(super) fn start_clone(&mut self, io: &mut dyn Io, ticket: Ticket, from: ChunkId, to: ChunkId) {
        if self.chunks.contains_key(&to) {
            return self.finish(ticket, Err(StoreError::BadRequest(format!("chunk {to} is here already"))));
        }
        let hold = self.fresh_id();
        let chunk = self.chunks.get_mut(&from).expect("submit saw it");
        if !chunk.born {
            return self.fail_early(io, ticket, from, StoreError::UnknownChunk(from));
        }
        chunk.active.push((hold, 0..u32::MAX, false));
        let behind = self.behind_durable;
        self.clones.push(Cloning { ticket, from, to, hold, behind, failed: None });
        self.mark_dirty(io);
        self.start_apply(io);
    }

    /// The clones that can be created by a round that trims the journal up to `cut`.
    pub(super) fn clones_for_round(&mut self, cut: Position) -> Vec<Cloning> {
        self.clones.extract_if(.., |clone| clone.behind <= cut).collect()
    }

    /// The originals' blocks are in `data` and their map pages in memory: creates the clones with the same units.
    pub(super) fn make_clones(&mut self, clones: &mut [Cloning]) {
        for clone in clones {
            clone.failed = self.make_clone(clone.from, clone.to).err();
        }
    }

    fn make_clone(&mut self, from: ChunkId, to: ChunkId) -> Result<(), StoreError> {
        if self.chunks.contains_key(&to) {
            return Err(StoreError::BadRequest(format!("chunk {to} is here already")));
        }
        let original = &self.chunks[&from];
        assert!(original.overlay.is_empty(), "chunk {from} was written while it was held");
        let units: Vec<u32> = original.pages.values().flat_map(|page| page.units()).collect();
        if let Some(unit) = units.iter().find(|&&unit| !self.shares.has_room(unit)) {
            return Err(StoreError::BadRequest(format!("unit {unit} has too many clones")));
        }
        let (info, exists) = (original.info.clone(), original.exists);
        let pages = original.pages.iter().map(|(number, page)| (*number, page.for_clone())).collect();
        self.add_chunk(to);
        let clone = self.chunks.get_mut(&to).expect("just added");
        (clone.info, clone.born, clone.index_dirty) = (info, true, true);
        (clone.exists, clone.dirty, clone.pages) = (exists, exists, pages);
        self.dirty_chunks.insert(to);
        units.into_iter().for_each(|unit| self.shares.add(unit));
        Ok(())
    }

    /// The round of these clones has become valid.
    pub(super) fn end_clones(&mut self, io: &mut dyn Io, clones: Vec<Cloning>) {
        for clone in clones {
            self.finish(clone.ticket, clone.failed.map_or(Ok(Done::Stored), Err));
            self.release(io, clone.from, clone.hold);
        }
    }

    /// A map page no longer names a unit, according to a durable record.
    pub(super) fn drop_unit(&mut self, unit: u32) {
        // Possible if a map page without a CRC (checksums.rs) was stale, and named a unit of another chunk.
        if !self.units.is_referenced(unit) {
            return self.break_down(StoreError::Corrupt {
                file: format!("{}/maps", self.config.dir),
                offset: 0,
                expected: "extents that are used only by chunks that share them".into(),
                found: format!("extent {unit} in the map pages of two chunks"),
            });
        }
        if !self.leave_unit(unit) {
            return;
        }
        match self.vacated.units.get_mut(&unit) {
            Some((_, is_free)) => *is_free = true,
            None => self.free_unit(unit),
        }
    }

    /// A map page no longer names a unit. Returns whether it was the last one that did.
    fn leave_unit(&mut self, unit: u32) -> bool {
        if self.shares.remove(unit) {
            self.units.clear(unit);
            return false;
        }
        if let Some(cache) = &mut self.cache {
            cache.forget_unit(unit);
        }
        self.units.unrefer(unit);
        true
    }

    /// A unit of a chunk was copied to another place. Its map page now names the new place, unless the unit has changed
    /// meanwhile.
    pub(super) fn move_unit(&mut self, id: ChunkId, number: u32, from: u32, to: u32) {
        let stayed = |chunk: &&mut Chunk| chunk.unit(number) == Some(from);
        let Some(chunk) = self.chunks.get_mut(&id).filter(stayed) else { return self.units.release(to) };
        chunk.page(number).set_unit(number % PAGE_UNITS, Some(to));
        self.units.refer(to);
        let is_free = self.units.is_referenced(from) && self.leave_unit(from);
        let until = self.fresh_id();
        self.vacated.units.insert(from, (until, is_free));
    }

    /// Frees old places of moved units, once their rounds are valid and no read uses them any more.
    pub(super) fn free_vacated(&mut self, io: &mut dyn Io) {
        if self.vacated.is_empty() {
            return;
        }
        let oldest_read = self.reads.keys().min().copied().unwrap_or(u64::MAX);
        for unit in self.vacated.settle(oldest_read) {
            self.units.release(unit);
        }
        if !self.vacated.is_empty() {
            self.mark_dirty(io);
        }
    }
}

impl Chunk {
    /// Blocks of a unit that contain data and are not replaced by a waiting write.
    pub(super) fn blocks_to_move(&self, unit: u32) -> impl Iterator<Item = u32> + '_ {
        let blocks = unit * UNIT_BLOCKS..(unit + 1) * UNIT_BLOCKS;
        let page = &self.pages[&(unit / PAGE_UNITS)];
        blocks.filter(move |block| {
            page.crc(block % PAGE_BLOCKS) != BlockCrc::HOLE && !self.overlay.contains_key(block)
        })
    }
}
