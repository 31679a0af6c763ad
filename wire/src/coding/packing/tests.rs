use super::*;
use crate::BlockCrc;
use crate::coding::{Encoding, Packer};
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

/// A chunk, and its base.
struct Packed {
    data: Vec<u8>,
    crcs: Vec<BlockCrc>,
    fragments: Vec<Vec<u8>>,
    packing: Packing,
}

/// Each block is a hole, or begins with so many bytes of noise.
fn pack(encoding: Encoding, blocks: &[Option<usize>]) -> Packed {
    let mut data = vec![0; blocks.len() * BLOCK_BYTES];
    let mut state = 1u64;
    let mut crcs = Vec::new();
    for (block, noise) in data.chunks_mut(BLOCK_BYTES).zip(blocks) {
        for word in block[..noise.unwrap_or(0)].as_chunks_mut().0 {
            state = (state ^ state >> 29).wrapping_mul(0x9e37_79b9_7f4a_7c15).wrapping_add(1);
            *word = state.to_le_bytes();
        }
        crcs.push(noise.map_or(BlockCrc::HOLE, |_| BlockCrc::of(block)));
    }
    let geometry = Geometry::new(encoding, blocks.len() as u32).with_compression(Some(Compression::Lz4));
    assert!(geometry.is_valid(), "{geometry:?}");
    let mut packer = Packer::new(geometry).unwrap();
    let mut fragments = vec![Vec::new(); encoding.data.into()];
    for _ in 0..geometry.coded_blocks() / geometry.cell() {
        while let Some(blocks) = packer.wanted() {
            packer.push(&data[bytes_of(&blocks)], &crcs[blocks.start as usize..blocks.end as usize]);
        }
        fragments.iter_mut().zip(packer.take_piece()).for_each(|(fragment, piece)| fragment.extend(piece));
    }
    Packed { data, crcs, fragments, packing: packer.finish() }
}

fn bytes_of(blocks: &Range<u32>) -> Range<usize> {
    blocks.start as usize * BLOCK_BYTES..blocks.end as usize * BLOCK_BYTES
}

impl Packed {
    fn stored(&self, span: &Span) -> &[u8] {
        &self.fragments[span.fragment][bytes_of(&span.blocks)]
    }

    fn stored_blocks(&self) -> usize {
        self.fragments.iter().map(|fragment| fragment.len() / BLOCK_BYTES).sum()
    }

    /// Checks a read, and returns the blocks that it has lost.
    fn read(&self, blocks: &Range<u32>, is_intact: impl Fn(usize) -> bool) -> Vec<u32> {
        let Stored { span, is_raw } = self.packing.locate(blocks);
        assert!(span.blocks.len() <= self.packing.geometry.cell() as usize);
        let mut found = vec![0xaa; bytes_of(blocks).len()];
        let lost = self.packing.unpack(blocks, self.stored(&span), is_intact, &mut found);
        for (block, found) in blocks.clone().zip(found.chunks(BLOCK_BYTES)) {
            let wanted = &self.data[bytes_of(&(block..block + 1))];
            assert!(
                if lost.contains(&block) { base::is_zero(found) } else { found == wanted },
                "block {block}"
            );
            assert_eq!(self.packing.has(block), self.crcs[block as usize] != BlockCrc::HOLE);
        }
        assert!(!is_raw || self.stored(&span) == &self.data[bytes_of(blocks)]);
        lost
    }

    /// Blocks of one cell.
    fn range(&self, first: prop::sample::Index, count: u32) -> Range<u32> {
        let geometry = self.packing.geometry;
        let first = first.index(geometry.blocks as usize) as u32;
        first..(first + count).min(geometry.piece(first).end).min(geometry.blocks)
    }
}

const TWO: Encoding = Encoding { data: 2, parity: 1 };
const NOISE: Option<usize> = Some(BLOCK_BYTES);

#[test]
fn the_format_is_pinned() {
    // A compressed group of two blocks with the byte 7, a raw group of one block, and a group of holes.
    let geometry = Geometry::new(TWO, 24).with_compression(Some(Compression::Lz4));
    let packing = Packing::parse(geometry, &[0xd5, 0, 2, 0, 0, 0, 0, 0, 0, 0, 0, 0]).unwrap();
    let lz4 = [&[0x1f, 7, 1, 0][..], &[0xff; 32], &[6, 0x60, 7, 7, 7, 7, 7, 7]].concat();
    let mut stored = [&crate::crc(&[7; 2 * BLOCK_BYTES]).to_le_bytes()[..], &[44, 0], &lz4].concat();
    stored.resize(BLOCK_BYTES, 0);
    stored.resize(2 * BLOCK_BYTES, 9);
    assert_eq!(packing.locate(&(0..12)), Stored { span: Span { fragment: 0, blocks: 0..2 }, is_raw: false });
    assert_eq!(packing.locate(&(5..6)), Stored { span: Span { fragment: 0, blocks: 1..2 }, is_raw: true });
    let mut found = vec![1; 12 * BLOCK_BYTES];
    assert!(packing.unpack(&(0..12), &stored, |_| true, &mut found).is_empty());
    assert!(found == [7, 0, 7, 0, 0, 9, 0, 0, 0, 0, 0, 0].map(|byte| [byte; BLOCK_BYTES]).concat());
}

#[test]
fn data_that_gains_less_than_an_eighth_is_stored_as_it_is() {
    for (noise, is_raw) in [(BLOCK_BYTES, true), (3700, true), (3400, false)] {
        let packed = pack(TWO, &[Some(noise); 128]);
        assert_eq!(packed.stored_blocks() == 128, is_raw, "{noise} bytes of noise");
        assert_eq!(packed.packing.locate(&(64..128)).is_raw, is_raw);
        let estimate = Compression::Lz4.stored_bytes(&packed.data).div_ceil(BLOCK_BYTES);
        assert!(estimate.abs_diff(packed.stored_blocks()) <= 1, "{estimate} blocks were estimated");
    }
}

#[test]
fn cells_follow_each_other_and_one_block_is_read_from_one_piece() {
    let packed = pack(TWO, &[Some(2200); 2048]);
    assert!((1100..1140).contains(&packed.stored_blocks()), "{}", packed.stored_blocks());
    for block in 0..2048 {
        let stored = packed.packing.locate(&(block..block + 1)).span.blocks;
        assert!(
            stored.len() <= 4 && stored.start / 256 == (stored.end - 1) / 256,
            "{block} is at {stored:?}"
        );
    }
}

#[test]
fn a_lost_block_costs_only_the_groups_that_it_has_a_part_of() {
    let packed = pack(TWO, &[[Some(1200); 4], [Some(1200); 4], [NOISE; 4], [None; 4]].concat().repeat(2));
    let lost_with = |stored| packed.read(&(0..16), |nth| nth != stored);
    assert_eq!([0, 2, 4].map(lost_with), [vec![0, 1, 2, 3], vec![4, 5, 6, 7], vec![9]]);
}

fn any_chunk() -> impl Strategy<Value = Packed> {
    let block = prop_oneof![Just(None), Just(NOISE), Just(Some(0)), (0..BLOCK_BYTES).prop_map(Some)];
    let runs = prop::collection::vec((block, prop_oneof![6 => 1..7usize, 1 => 1..400usize]), 1..24);
    (prop::sample::select(&Encoding::ALL[..]), runs).prop_map(|(encoding, runs)| {
        pack(encoding, &Vec::from_iter(runs.into_iter().flat_map(|(block, count)| vec![block; count])))
    })
}

impl std::fmt::Debug for Packed {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.packing.fmt(f)
    }
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), cases: 64, ..ProptestConfig::default() })]

    #[test]
    fn what_is_packed_reads_as_before(
        packed in any_chunk(), reads in prop::collection::vec((any::<prop::sample::Index>(), 1..12u32), 40)
    ) {
        let geometry = packed.packing.geometry;
        let cells = (0..geometry.blocks).step_by(geometry.cell() as usize);
        let cells = cells.map(|first| first..geometry.piece(first).end.min(geometry.blocks));
        for blocks in cells.chain(reads.into_iter().map(|(first, count)| packed.range(first, count))) {
            prop_assert!(packed.read(&blocks, |_| true).is_empty());
        }
        prop_assert_eq!(Packing::parse(geometry, &Vec::from_iter(packed.packing.bytes())), Some(packed.packing));
    }

    #[test]
    fn a_damaged_group_is_lost_and_never_wrong(
        noise in 0..3000usize, changes in prop::collection::vec((any::<prop::sample::Index>(), 1..=255u8), 1..4)
    ) {
        let mut packed = pack(TWO, &[Some(noise), None, Some(8), Some(noise)]);
        let length = packed.packing.groups[0].place(0).end;
        changes.into_iter().for_each(|(at, bits)| packed.fragments[0][at.index(length)] ^= bits);
        let lost = packed.read(&(0..4), |_| true);
        prop_assert!(lost.is_empty() || lost == [0, 2, 3]);
    }

    #[test]
    fn whatever_is_read_as_a_packing_stays_within_its_fragments(
        words in prop::collection::vec(prop_oneof![40 => 0..16u16, 40 => (2..0x380u16).prop_map(|units| units << 4 | 9), 1 => any::<u16>()], 1..150),
        rubbish in any::<u8>(),
    ) {
        let geometry = Geometry::new(TWO, 4 * words.len() as u32).with_compression(Some(Compression::Lz4));
        let bytes = Vec::from_iter(words.into_iter().flat_map(u16::to_le_bytes));
        prop_assert_eq!(Packing::parse(geometry, &bytes[1..]), None);
        if let Some(packing) = Packing::parse(geometry, &bytes) {
            for blocks in (0..geometry.blocks).step_by(geometry.cell() as usize).map(|first| geometry.piece(first)) {
                let stored = packing.locate(&blocks).span.blocks;
                prop_assert!(stored.len() <= blocks.len() && stored.end <= geometry.coded_blocks());
                let mut found = vec![0; bytes_of(&blocks).len()];
                let _ = packing.unpack(&blocks, &vec![rubbish; bytes_of(&stored).len()], |_| true, &mut found);
            }
        }
    }
}
