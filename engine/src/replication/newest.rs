//! Which blocks a restarted primary must fetch before it reconciles (docs/internals/replication.md, "Newer blocks").
//!
//! Writes are acknowledged in any order, and a crash tears different ones on each replica. So no single replica need have
//! all that was acknowledged above the watermark, if one disk has also lost a write. The newest contents of a block are
//! always safe: they were acknowledged last, or belong to a write that was still in progress.

use super::repair::PIECE_BLOCKS;
use std::net::SocketAddr;
use std::ops::Range;
use wire::data::Holdings;
use wire::{Sequence, TailEntry};

/// Blocks of which another replica has a later version.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Newer {
    pub blocks: Range<u32>,
    pub from: SocketAddr,
    /// The blocks there have all writes up to this one.
    pub sequence: Sequence,
}

/// The sequence up to which a replica is known to have all writes to a block.
fn version_of_block(holdings: &Holdings, block: u32) -> Sequence {
    let covers = |write: &&TailEntry| write.blocks().contains(&block);
    let torn = holdings.torn.iter().filter(covers).map(|write| write.sequence).min();
    let early = holdings.early.iter().filter(covers).map(|write| write.sequence);
    let intact = early.filter(|sequence| torn.is_none_or(|torn| *sequence < torn));
    let newest = intact.fold(holdings.complete, Sequence::max);
    torn.map_or(newest, |torn| newest.min(Sequence(torn.0.saturating_sub(1))))
}

/// What to fetch of `tails`, which are sorted and disjoint. The last piece comes first. A block is fetched from every
/// replica that is ahead, the newest last, so that damage on one of them loses nothing.
pub(super) fn newer_elsewhere(
    own: &Holdings,
    others: &[(SocketAddr, &Holdings)],
    tails: &[Range<u32>],
) -> Vec<Newer> {
    let all = others.iter().map(|(_, holdings)| *holdings).chain([own]);
    let writes: Vec<Range<u32>> =
        all.flat_map(|holdings| holdings.early.iter().chain(&holdings.torn)).map(TailEntry::blocks).collect();
    let mut newer: Vec<Newer> = Vec::new();
    for tail in tails {
        let mut first = tail.start;
        while first < tail.end {
            // No version changes within these blocks.
            let edges = writes.iter().flat_map(|write| [write.start, write.end]).filter(|edge| *edge > first);
            let end = edges.fold(tail.end.min(first + PIECE_BLOCKS), u32::min);
            let here = version_of_block(own, first);
            for &(from, holdings) in others {
                let sequence = version_of_block(holdings, first);
                if sequence > here {
                    let at = newer.partition_point(|piece| piece.sequence > sequence);
                    newer.insert(at, Newer { blocks: first..end, from, sequence });
                }
            }
            first = end;
        }
    }
    newer
}

#[cfg(test)]
#[allow(clippy::single_range_in_vec_init)] // These are really lists of ranges.
mod tests {
    use super::*;

    fn holdings(complete: u64, early: &[(u64, Range<u32>)], torn: &[(u64, Range<u32>)]) -> Holdings {
        let entry = |(sequence, blocks): &(u64, Range<u32>)| TailEntry::new(Sequence(*sequence), blocks);
        let (early, torn) = (early.iter().map(entry).collect(), torn.iter().map(entry).collect());
        Holdings { complete: Sequence(complete), early, torn }
    }

    /// Blocks, replica and sequence, in the order of fetching.
    fn fetched(own: Holdings, others: &[Holdings]) -> Vec<(Range<u32>, u16, u64)> {
        let others: Vec<_> = (1..).zip(others).map(|(n, of)| (([127, 0, 0, 1], n).into(), of)).collect();
        let newer = newer_elsewhere(&own, &others, &[0..600]).into_iter().rev();
        newer.map(|piece| (piece.blocks, piece.from.port(), piece.sequence.0)).collect()
    }

    #[test]
    fn a_primary_that_has_everything_fetches_nothing() {
        let others = [holdings(5, &[(7, 0..4)], &[]), holdings(8, &[], &[(8, 16..32)])];
        assert_eq!(fetched(holdings(8, &[], &[]), &others), []);
    }

    #[test]
    fn writes_that_overtook_others_are_fetched_unless_a_later_one_is_here() {
        let others = [holdings(4, &[(9, 2..3)], &[]), holdings(4, &[(7, 0..8)], &[])];
        let pieces = fetched(holdings(5, &[(8, 3..8)], &[]), &others);
        assert_eq!(pieces, [(0..2, 2, 7), (2..3, 2, 7), (2..3, 1, 9)]);
    }

    #[test]
    fn a_torn_write_is_fetched_from_those_that_have_it_whole() {
        let torn = [(6, 16..320)];
        let others = [holdings(7, &[], &[(7, 400..416)]), holdings(7, &[], &torn), holdings(5, &[], &[])];
        assert_eq!(fetched(holdings(7, &[], &torn), &others), [(16..272, 1, 7), (272..320, 1, 7)]);
    }
}
