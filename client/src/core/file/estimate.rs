//! How much data a file has, as far as its writer can tell. Until chunk servers have counted a new chunk, the MDS takes it
//! for full, and `du` and `cp` would take a thin file for a dense one (docs/internals/posix.md#used-space).

use shards::Timestamp;
use std::ops::Range;
use std::time::Duration;
use wire::extents::EXTENT_BYTES;
use wire::space::MIN_COUNTED_BYTES;
use wire::usage::FileCounts;

/// Chunk servers have counted a chunk by then. Their counts are exact, and the estimate takes overwrites for new data.
const LIFE: Duration = Duration::from_secs(10);

#[derive(Default)]
pub struct Estimate {
    /// What the MDS showed before the file grew, and the extents that were written since.
    data_bytes: Option<u64>,
    /// The extent in which the last write has ended.
    last_extent: Option<u64>,
    /// Until then the MDS may show too much.
    until: Option<Timestamp>,
    is_told: bool,
    /// The MDS may have an earlier estimate, which is too low once the holes are filled.
    was_told: bool,
}

impl Estimate {
    /// Takes over what the MDS shows, unless that may be too much.
    pub fn learn(&mut self, allocated_bytes: u64) {
        if self.until.is_none() {
            *self = Estimate { data_bytes: Some(allocated_bytes), ..Estimate::default() };
        }
    }

    /// The file is about to get a larger size, or a new chunk.
    pub fn note_growth(&mut self, now: Timestamp) {
        (self.until, self.is_told) = (Some(now.after(LIFE)), false);
    }

    pub fn note_write(&mut self, bytes: Range<u64>) {
        if bytes.is_empty() {
            return;
        }
        let (first, last) = (bytes.start / EXTENT_BYTES, (bytes.end - 1) / EXTENT_BYTES);
        let continues = self.last_extent.replace(last) == Some(first);
        self.add((last - first + u64::from(!continues)).saturating_mul(EXTENT_BYTES));
    }

    /// Lanes don't tell where they have written.
    pub fn note_writes_of_lane(&mut self, counts: &FileCounts) {
        self.add(counts.write_bytes.max(counts.writes * EXTENT_BYTES));
    }

    pub fn cut_to(&mut self, size: u64) {
        self.data_bytes = self.data_bytes.map(|bytes| bytes.min(size.next_multiple_of(EXTENT_BYTES)));
        self.last_extent = None;
    }

    fn add(&mut self, bytes: u64) {
        self.data_bytes = self.data_bytes.map(|before| before.saturating_add(bytes));
        self.is_told &= bytes == 0;
    }

    /// The data of a file of this size, if it has holes of which the MDS may not know.
    pub fn data_bytes(&self, size: u64) -> Option<u64> {
        self.data_bytes.filter(|bytes| self.is_in_use() && size >= MIN_COUNTED_BYTES && *bytes < size)
    }

    /// The same, or the size if the holes that the MDS was told of are filled. `None` if the MDS knows.
    pub fn untold_bytes(&self, size: u64) -> Option<u64> {
        let filled = (self.was_told && self.is_in_use() && size >= MIN_COUNTED_BYTES).then_some(size);
        self.data_bytes(size).or(filled).filter(|_| !self.is_told)
    }

    pub fn note_told(&mut self) {
        (self.is_told, self.was_told) = (true, true);
    }

    pub fn is_in_use(&self) -> bool {
        self.until.is_some()
    }

    pub fn expire(&mut self, now: Timestamp) {
        self.until.take_if(|until| *until <= now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_counts_extents_from_a_growth_on_and_then_gives_way_to_the_counts() {
        let (mut estimate, size) = (Estimate::default(), 64 << 20);
        estimate.learn(EXTENT_BYTES);
        assert_eq!(estimate.data_bytes(size), None);
        estimate.note_growth(Timestamp(0));
        (0..17).for_each(|block| estimate.note_write(block * 4096..(block + 1) * 4096));
        estimate.learn(size);
        assert_eq!(estimate.untold_bytes(size), Some(3 * EXTENT_BYTES));
        estimate.note_told();
        assert_eq!(estimate.untold_bytes(size), None);
        estimate.note_writes_of_lane(&FileCounts { writes: 2, write_bytes: 8192, ..FileCounts::default() });
        assert_eq!(estimate.untold_bytes(size), Some(5 * EXTENT_BYTES));
        estimate.note_write(0..size);
        assert_eq!((estimate.data_bytes(size), estimate.untold_bytes(size)), (None, Some(size)));
        estimate.expire(Timestamp(0).after(LIFE));
        assert_eq!(estimate.data_bytes(size), None);
    }
}
