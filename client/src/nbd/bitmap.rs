//! Dirty bitmaps: the metadata contexts `qemu:dirty-bitmap:NAME`, from which backup programs learn what has changed.

use std::ops::Range;

/// The start of the context's name.
pub(super) const PREFIX: &str = "qemu:dirty-bitmap:";
/// The most bitmaps of an export: [`Selected`] has a bit for each.
pub const MAX_BITMAPS: usize = 32;
/// The most extents in one reply. The client asks again for the rest.
const MAX_EXTENTS: usize = 4096;
const DIRTY: u32 = 1;

/// The bitmaps that a client has selected: bit `n` stands for the export's bitmap `n`.
pub(super) type Selected = u32;

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Bitmap {
    /// With [`PREFIX`].
    pub context: String,
    /// In order, not empty, and with gaps between them.
    dirty: Vec<Range<u64>>,
}

impl Bitmap {
    /// `None` unless the ranges are in order and do not overlap.
    pub fn new(name: &str, ranges: &[Range<u64>]) -> Option<Bitmap> {
        let mut dirty: Vec<Range<u64>> = Vec::new();
        for range in ranges.iter().filter(|range| !range.is_empty()) {
            match dirty.last_mut() {
                Some(last) if last.end > range.start => return None,
                Some(last) if last.end == range.start => last.end = range.end,
                _ => dirty.push(range.clone()),
            }
        }
        Some(Bitmap { context: format!("{PREFIX}{name}"), dirty })
    }

    /// The lengths and flags of consecutive extents from `offset` on. They may cover less than `length`, never more.
    pub fn extents(&self, offset: u64, length: u32, wants_one: bool) -> Vec<[u32; 2]> {
        let (end, most) = (offset + u64::from(length), if wants_one { 1 } else { MAX_EXTENTS });
        let mut next = self.dirty.partition_point(|range| range.end <= offset);
        let (mut at, mut extents) = (offset, Vec::new());
        while at < end && extents.len() < most {
            let (until, flags) = match self.dirty.get(next) {
                Some(range) if range.start <= at => (range.end, DIRTY),
                Some(range) => (range.start, 0),
                None => (end, 0),
            };
            extents.push([(until.min(end) - at) as u32, flags]);
            (at, next) = (until, next + usize::from(flags == DIRTY));
        }
        extents
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn extents_alternate_and_stay_within_the_request() {
        let bitmap = Bitmap::new("a", &[10..20, 20..30, 35..35, 40..50]).unwrap();
        assert_eq!(bitmap.extents(0, 60, false), [[10, 0], [20, 1], [10, 0], [10, 1], [10, 0]]);
        assert_eq!(bitmap.extents(15, 30, false), [[15, 1], [10, 0], [5, 1]]);
        assert_eq!(bitmap.extents(30, 5, false), [[5, 0]]);
        assert_eq!(bitmap.extents(10, 50, true), [[20, 1]]);
        assert_eq!(bitmap.extents(1 << 40, u32::MAX, false), [[u32::MAX, 0]]);
        assert_eq!(Bitmap::new("a", &[10..20, 19..30]), None);
    }
}
