//! Compresses a chunk into the data fragments of a base, in the format of `packing.rs`.
//!
//! Fragments fill at different speeds, so the packer says which blocks it needs next. It then never holds much more than
//! one piece of each fragment.

use super::packing::{GROUP_BYTES, GROUP_HEAD_BYTES, Group};
use super::{Compression, GROUP_BLOCKS, Geometry, Packing};
use crate::{BLOCK_BYTES, BlockCrc};
use std::ops::Range;

/// The most blocks that are compressed at once, which takes about half a millisecond.
const SLICE_BLOCKS: u32 = 64;

struct Compressor {
    /// The last group that was compressed, and rubbish behind it.
    stored: Vec<u8>,
}

impl Compressor {
    fn new(compression: Compression) -> Compressor {
        let Compression::Lz4 = compression;
        let most_bytes = lz4::block::compress_bound(GROUP_BYTES).expect("a group is small");
        Compressor { stored: vec![0; GROUP_HEAD_BYTES + most_bytes] }
    }

    /// The group and its bytes without padding, unless it gains too little. `data`: its blocks without the holes.
    fn compress(&mut self, raw: Group, data: &[u8]) -> Option<(Group, &[u8])> {
        let (head, rest) = self.stored.split_at_mut(GROUP_HEAD_BYTES);
        let length =
            lz4::block::compress_to_buffer(data, None, false, rest).expect("it has room for the worst");
        let group = raw.compressed_to(GROUP_HEAD_BYTES + length)?;
        head[..4].copy_from_slice(&crate::crc(data).to_le_bytes());
        head[4..].copy_from_slice(&(length as u16).to_le_bytes());
        Some((group, &self.stored[..GROUP_HEAD_BYTES + length]))
    }
}

impl Compression {
    /// What these whole blocks would take in the data fragments of a base, for an estimate.
    pub fn stored_bytes(self, data: &[u8]) -> usize {
        let mut compressor = Compressor::new(self);
        data.chunks(GROUP_BYTES).fold(0, |after, data| {
            let raw = Group::raw((1 << data.len().div_ceil(BLOCK_BYTES)) - 1);
            compressor.compress(raw, data).map_or(raw, |(group, _)| group).place(after).end
        })
    }
}

/// One data fragment.
#[derive(Clone, Default)]
struct Fragment {
    /// So many blocks it would have by now without compression.
    blocks: u32,
    /// From the beginning of its next piece on.
    bytes: Vec<u8>,
}

pub struct Packer {
    geometry: Geometry,
    compressor: Compressor,
    groups: Box<[Group]>,
    fragments: Vec<Fragment>,
}

impl Packer {
    /// `None` unless the base is to be compressed.
    pub fn new(geometry: Geometry) -> Option<Packer> {
        Some(Packer {
            geometry,
            compressor: Compressor::new(geometry.compression()?),
            groups: vec![Group::default(); geometry.packing_bytes() / 2].into(),
            fragments: vec![Fragment::default(); geometry.encoding.data.into()],
        })
    }

    fn piece_bytes(&self) -> usize {
        self.geometry.cell() as usize * BLOCK_BYTES
    }

    /// The blocks of the chunk that [`Packer::push`] must get next, all of one cell. `None`: the next piece is complete.
    pub fn wanted(&self) -> Option<Range<u32>> {
        self.fragments.iter().enumerate().find_map(|(nth, fragment)| {
            let first = self.geometry.block_at(nth, fragment.blocks);
            let end = self.geometry.piece(first).end.min(first + SLICE_BLOCKS).min(self.geometry.blocks);
            (first < end && fragment.bytes.len() < self.piece_bytes()).then_some(first..end)
        })
    }

    /// Takes the wanted blocks, of which `crcs` tells the holes. With empty slices they are all holes.
    pub fn push(&mut self, data: &[u8], crcs: &[BlockCrc]) {
        let blocks = self.wanted().expect("blocks are wanted");
        assert!(data.len() == crcs.len() * BLOCK_BYTES && [0, blocks.len()].contains(&crcs.len()));
        let piece_bytes = self.piece_bytes();
        let fragment = &mut self.fragments[self.geometry.locate(&blocks).fragment];
        let given = data.chunks(GROUP_BYTES).zip(crcs.chunks(GROUP_BLOCKS as usize));
        for ((data, crcs), group) in given.zip(&mut self.groups[(blocks.start / GROUP_BLOCKS) as usize..]) {
            let held = (0..crcs.len()).filter(|nth| crcs[*nth] != BlockCrc::HOLE);
            let raw = Group::raw(held.clone().map(|nth| 1 << nth).sum());
            let without_holes: Vec<u8>;
            let data = if crcs.contains(&BlockCrc::HOLE) {
                without_holes =
                    Vec::from_iter(held.map(|nth| &data[nth * BLOCK_BYTES..][..BLOCK_BYTES])).concat();
                &without_holes
            } else {
                data
            };
            // Two pieces need not be neighbours on the disk, so a group across their border would take two requests.
            let after = fragment.bytes.len();
            let is_in_one_piece =
                |group: Group| after / piece_bytes == (group.place(after).end - 1) / piece_bytes;
            let compressed = self.compressor.compress(raw, data).filter(|(group, _)| is_in_one_piece(*group));
            let (chosen, bytes) = compressed.unwrap_or((raw, data));
            let place = chosen.place(after);
            fragment.bytes.resize(place.start, 0);
            fragment.bytes.extend_from_slice(bytes);
            fragment.bytes.resize(place.end, 0);
            *group = chosen;
        }
        fragment.blocks += blocks.len() as u32;
        if blocks.end == self.geometry.piece(blocks.start).end.min(self.geometry.blocks) {
            fragment.bytes.resize(fragment.bytes.len().next_multiple_of(BLOCK_BYTES), 0);
        }
    }

    /// The next piece of each data fragment. Holes follow one that is short.
    pub fn take_piece(&mut self) -> Vec<Vec<u8>> {
        assert_eq!(self.wanted(), None, "the piece is not complete");
        let piece_bytes = self.piece_bytes();
        let take = |fragment: &mut Fragment| {
            let rest = fragment.bytes.split_off(piece_bytes.min(fragment.bytes.len()));
            std::mem::replace(&mut fragment.bytes, rest)
        };
        self.fragments.iter_mut().map(take).collect()
    }

    /// After the last piece.
    pub fn finish(self) -> Packing {
        assert!(self.fragments.iter().all(|fragment| fragment.bytes.is_empty()), "a fragment has grown");
        Packing::new(self.geometry, self.groups)
    }
}
