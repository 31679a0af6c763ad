//! Ranges of blocks.

use crate::store::EXTENT_BLOCKS;
use std::ops::Range;
use wire::BlockCrc;

/// Blocks to copy at once, unless a backfill reads a hard disk.
pub(super) const COPY_BLOCKS: u32 = 64;

pub(super) fn overlaps(a: &Range<u32>, b: &Range<u32>) -> bool {
    a.start < b.end && b.start < a.end
}

/// Sorts ranges and merges those that touch.
pub(super) fn merged(mut ranges: Vec<Range<u32>>) -> Vec<Range<u32>> {
    ranges.sort_by_key(|r| r.start);
    let mut merged: Vec<Range<u32>> = Vec::new();
    for range in ranges {
        match merged.last_mut() {
            Some(last) if last.end >= range.start => last.end = last.end.max(range.end),
            _ => merged.push(range),
        }
    }
    merged
}

/// Splits `ranges` into the parts inside and outside `held`. All lists are sorted and disjoint.
pub(super) fn split_held(ranges: &[Range<u32>], held: &[Range<u32>]) -> (Vec<Range<u32>>, Vec<Range<u32>>) {
    let (mut inside, mut outside) = (Vec::new(), Vec::new());
    for range in ranges {
        let mut at = range.start;
        for part in held.iter().filter(|h| overlaps(h, range)) {
            let (start, end) = (part.start.max(range.start), part.end.min(range.end));
            outside.extend((at < start).then_some(at..start));
            inside.push(start..end);
            at = end;
        }
        outside.extend((at < range.end).then_some(at..range.end));
    }
    (inside, outside)
}

/// Number of blocks in disjoint ranges.
pub(super) fn count(ranges: &[Range<u32>]) -> u32 {
    ranges.iter().map(|r| r.end - r.start).sum()
}

/// Splits sorted disjoint ranges into pieces of at most `blocks`.
pub(super) fn pieces(ranges: Vec<Range<u32>>, blocks: u32) -> Vec<Range<u32>> {
    let cut = |r: Range<u32>| {
        let end = r.end;
        r.step_by(blocks as usize).map(move |start| start..(start + blocks).min(end))
    };
    ranges.into_iter().flat_map(cut).collect()
}

/// Splits blocks that were read into runs of whole extents that are holes (`true`) or contain data.
pub(super) fn runs_of_extents(blocks: &Range<u32>, crcs: &[BlockCrc]) -> Vec<(Range<u32>, bool)> {
    let mut runs: Vec<(Range<u32>, bool)> = Vec::new();
    let mut at = blocks.start;
    while at < blocks.end {
        let end = ((at / EXTENT_BLOCKS + 1) * EXTENT_BLOCKS).min(blocks.end);
        let of_extent = &crcs[(at - blocks.start) as usize..(end - blocks.start) as usize];
        let is_hole = of_extent.iter().all(|crc| *crc == BlockCrc::HOLE);
        match runs.last_mut() {
            Some((run, was_hole)) if *was_hole == is_hole => run.end = end,
            _ => runs.push((at..end, is_hole)),
        }
        at = end;
    }
    runs
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[allow(clippy::single_range_in_vec_init)] // These are really lists of ranges.
    fn units_are_holes_if_all_of_their_blocks_are() {
        let some = BlockCrc::of(&[1; wire::BLOCK_BYTES]);
        let mut crcs = vec![BlockCrc::HOLE; 64];
        assert_eq!(runs_of_extents(&(128..192), &crcs), [(128..192, true)]);
        crcs[15] = some;
        crcs[40] = some;
        let runs = runs_of_extents(&(128..192), &crcs);
        assert_eq!(runs, [(128..144, false), (144..160, true), (160..176, false), (176..192, true)]);
        assert_eq!(runs_of_extents(&(10..20), &crcs[..10]), [(10..20, true)]);
    }

    #[test]
    fn what_a_replica_holds_is_copied_and_its_holes_are_cleared() {
        let ranges = merged(vec![40..200, 0..4, 2..10, 300..310]);
        assert_eq!(ranges, [0..10, 40..200, 300..310]);
        let (held, holes) = split_held(&ranges, &[0..16, 48..64, 128..1000]);
        assert_eq!(held, [0..10, 48..64, 128..200, 300..310]);
        assert_eq!(holes, [40..48, 64..128]);
        assert_eq!(pieces(held, COPY_BLOCKS), [0..10, 48..64, 128..192, 192..200, 300..310]);
    }
}
