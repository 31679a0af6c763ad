//! The copy of the map pages on the journal's SSD, so that a read whose page is not in memory costs the data disk one
//! request.
//!
//! The file is a cache without a table: each page has one place, which it may share with others. A page from here is
//! verified like one from `maps`, against the CRC that the index vouches for. So the file needs no sync and no
//! invalidation, and any error only costs a read of `maps`.

use crate::store::MAX_PAGES;
use shards::{BLOCK_BYTES, FileHandle, Io, OpenHow};

/// Neighbouring pages of a chunk that have neighbouring places. A chunk of the default size has so many.
const ROW_PAGES: u64 = 32;
const ROWS: u64 = MAX_PAGES as u64 / ROW_PAGES;
/// While so many writes are in flight, further ones are skipped.
const MAX_WRITES: u32 = 256;

pub struct MapCopy {
    pub file: FileHandle,
    places: u64,
    writes: u32,
}

impl MapCopy {
    /// `None` if the file is missing or empty. Its length decides how many pages it holds.
    pub fn open(io: &mut dyn Io, path: &str) -> Option<MapCopy> {
        let file = io.open(path, OpenHow { create: false, direct: true, read_only: false }).ok()?;
        let places = io.file_len(file).ok()? / BLOCK_BYTES as u64;
        (places > 0).then_some(MapCopy { file, places, writes: 0 })
    }

    /// The place of the page that has this pair of `maps`. Slots and the pairs of the pool are given out densely, so pages
    /// collide only when the file is full.
    pub fn offset(&self, number: u64) -> u64 {
        let (slot, page) = super::slot_and_page(number);
        let (slot, page) = (u64::from(slot), u64::from(page));
        let place = page / ROW_PAGES * (self.places / ROWS) + slot * ROW_PAGES + page % ROW_PAGES;
        place % self.places * BLOCK_BYTES as u64
    }

    /// Whether a write may start. If so, [`MapCopy::write_done`] must follow.
    pub fn begin_write(&mut self) -> bool {
        let has_room = self.writes < MAX_WRITES;
        self.writes += u32::from(has_room);
        has_room
    }

    pub fn write_done(&mut self) {
        self.writes -= 1;
    }
}
