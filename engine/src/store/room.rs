//! Checks whether there is room for a write, in the capacity and in the file system.

use super::clone::is_shared;
use super::page::PAIR_BYTES;
use super::write::{pieces, whole_units};
use super::{Chunk, Store, UNIT_BLOCKS, UNIT_BYTES};
use shards::Io;
use std::ops::Range;
use std::time::Duration;
use wire::{BLOCK_BYTES, ChunkId};

/// New data is refused if less than this would stay free on the file system. Acknowledged writes must always find room
/// in the files, even if other programs fill the file system meanwhile.
pub(crate) const DISK_RESERVE_BYTES: u64 = 64 << 20;
/// Part of the reserve for overwrites, and for writes that other replicas have already. The same amount of the capacity
/// is reserved. Without it, a chunk on a full server could not be reconciled, and therefore not be read.
const OWED_BYTES: u64 = 32 << 20;
/// How often to check the free space of the file system.
pub(crate) const LOOK_AT_DISK_EVERY: Duration = Duration::from_millis(100);

/// The space that a write needs, as far as is known without reading map pages.
pub(super) struct Needs {
    /// It fills holes or writes to shared units, which takes space for good. Otherwise new units replace old ones.
    pub is_new: bool,
    whole_units: u64,
    /// Units that its small blocks may need when they are written back.
    pub small_units: u64,
    /// Space in the file system.
    pub bytes: u64,
}

/// Whether there is room for a write.
pub(super) enum Room {
    Enough,
    /// Other writes, holes being punched or a round occupy the rest. Try again when one of them ends.
    Soon,
    TooLittle,
}

impl Store {
    /// Bytes in use.
    pub fn used_bytes(&self) -> u64 {
        u64::from(self.units.in_use()) * UNIT_BYTES
    }

    /// Bytes that clones save by sharing units.
    pub fn shared_bytes(&self) -> u64 {
        self.shares.total() * UNIT_BYTES
    }

    /// Bytes of all chunks. Units shared by clones count once for each of them.
    pub fn bytes_of_all_chunks(&self) -> u64 {
        self.used_bytes() + self.shared_bytes()
    }

    /// Total and free bytes for new data: those of the capacity, limited to this shard's part of the file system's free
    /// space.
    pub fn space(&mut self, io: &mut dyn Io) -> (u64, u64) {
        self.look_at_disk(io);
        let total = u64::from(self.units.total()) - self.owed_units();
        let used = u64::from(self.units.in_use()) + self.overlay_totals.units as u64;
        let free = total.saturating_sub(used) * UNIT_BYTES;
        let on_disk = self.disk_free_bytes.saturating_sub(DISK_RESERVE_BYTES);
        (total * UNIT_BYTES, free.min(on_disk))
    }

    pub(super) fn look_at_disk(&mut self, io: &mut dyn Io) {
        let now = io.now();
        if self.disk_looked_at.is_some_and(|at| now.since(at) < LOOK_AT_DISK_EVERY) {
            return;
        }
        self.disk_looked_at = Some(now);
        match io.disk_space() {
            Ok((_, free)) => {
                // The shards have one reserve together.
                let reserve = free.min(DISK_RESERVE_BYTES);
                self.disk_free_bytes = reserve + (free - reserve) / u64::from(self.config.sharers);
            }
            Err(error) => tracing::warn!(%error, "disk_space_unknown"),
        }
    }

    /// Units of the capacity that are reserved for the purposes of [`OWED_BYTES`].
    fn owed_units(&self) -> u64 {
        (u64::from(self.units.total()) / 64).min(OWED_BYTES / UNIT_BYTES)
    }

    /// Whether new data may soon be refused.
    pub(super) fn is_tight(&self) -> bool {
        u64::from(self.units.free()) < self.overlay_totals.units as u64 + 4 * self.owed_units()
            || self.disk_free_bytes < self.waiting_bytes() + 4 * DISK_RESERVE_BYTES
    }

    /// Space in the file system that waiting small writes may need when they are written back.
    fn waiting_bytes(&self) -> u64 {
        // A write to a shared unit moves it, which needs space for a whole unit.
        let moved = if self.shares.any() { self.overlay_totals.units as u64 * UNIT_BYTES } else { 0 };
        let map_pages = u64::from(self.awaited_pages) * PAIR_BYTES as u64;
        self.overlay_totals.blocks as u64 * BLOCK_BYTES as u64 + map_pages + moved
    }

    /// Whether a write there needs additional space, as far as is known.
    pub fn needs_room(&self, chunk: ChunkId, blocks: &Range<u32>) -> bool {
        self.chunks.get(&chunk).is_none_or(|chunk| self.needs(chunk, blocks).is_new)
    }

    /// Whether a write there would be new data for which there is no space now, as far as is known.
    pub fn is_full_for(&mut self, io: &mut dyn Io, chunk: ChunkId, blocks: &Range<u32>) -> bool {
        self.look_at_disk(io);
        if !self.is_tight() {
            return false;
        }
        let unwritten = Chunk::new(0);
        let needs = self.needs(self.chunks.get(&chunk).unwrap_or(&unwritten), blocks);
        needs.is_new && matches!(self.room_for(&needs, true), Room::TooLittle)
    }

    pub(super) fn room_for(&self, needs: &Needs, is_new: bool) -> Room {
        let (kept, reserve) = match is_new {
            true => (self.owed_units(), DISK_RESERVE_BYTES),
            false => (0, DISK_RESERVE_BYTES - OWED_BYTES),
        };
        let wanted = needs.whole_units + needs.small_units + kept;
        // An overwrite frees as much as it takes, so it need not leave space for waiting writes.
        let waiting = if needs.is_new { self.waiting_bytes() } else { 0 };
        let fits_on_disk = needs.bytes == 0 || self.disk_free_bytes >= needs.bytes + waiting + reserve;
        if self.spare_units() < wanted {
            // On a full file system, a round would not end.
            let comes = u64::from(self.units.unnamed()) >= wanted && (fits_on_disk || !is_new);
            return if comes { Room::Soon } else { Room::TooLittle };
        }
        if fits_on_disk { Room::Enough } else { Room::TooLittle }
    }

    pub(super) fn needs(&self, chunk: &Chunk, blocks: &Range<u32>) -> Needs {
        let whole = whole_units(blocks);
        let holes = pieces(blocks, &whole).flatten().filter(|block| chunk.is_hole(*block)).count();
        let is_cloned = |unit: &u32| chunk.unit(*unit).is_some_and(|place| self.shares.of(place) > 0);
        let touched = blocks.start / UNIT_BLOCKS..blocks.end.div_ceil(UNIT_BLOCKS);
        let cloned = if self.shares.any() { touched.filter(is_cloned).count() } else { 0 };
        // If the write fills holes, a discard may free the unit before write-back. If it replaces blocks, none can.
        let stays = |block: u32| {
            let place = chunk.unit(block / UNIT_BLOCKS);
            place.is_some_and(|unit| !is_shared(unit, &self.shares, &self.vacated))
                && (holes == 0 || !chunk.is_hole(block))
        };
        Needs {
            is_new: holes > 0 || cloned > 0 || chunk.has_fresh_units(&whole),
            whole_units: whole.len() as u64 / u64::from(UNIT_BLOCKS),
            small_units: pieces(blocks, &whole).flatten().filter(|block| !stays(*block)).count() as u64,
            bytes: ((whole.len() + holes) * BLOCK_BYTES) as u64 + cloned as u64 * UNIT_BYTES,
        }
    }

    /// Free units, minus those that waiting small writes may need when they are written back.
    pub(super) fn spare_units(&self) -> u64 {
        let promised = self.overlay_totals.units as u64 + self.small_units_under_way;
        u64::from(self.units.free()).saturating_sub(promised)
    }
}

impl Chunk {
    /// Whether a part of these units was never written. Single blocks are checked only if a unit has no place.
    fn has_fresh_units(&self, whole: &Range<u32>) -> bool {
        whole.clone().step_by(UNIT_BLOCKS as usize).any(|first| {
            self.unit(first / UNIT_BLOCKS).is_none()
                && (first..first + UNIT_BLOCKS).any(|block| self.is_hole(block))
        })
    }
}
