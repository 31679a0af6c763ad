//! Where the blocks of a compressed base lie, and how they are read.
//!
//! Cells are dealt to the data fragments as in any base, but each takes only the blocks that it needs, and the next cell of
//! the fragment follows at once. Holes fill the rest up to the table. Parity, checksums and repair see only these *stored*
//! blocks.
//!
//! A cell is a row of *groups* of four blocks, without their holes. The [`Packing`] has a little-endian word for each:
//!
//! | bits | field |
//! |---|---|
//! | 0..4 | the blocks that hold data |
//! | 4..16 | the stored length in units of 4 bytes, or 0 for a *raw* group, whose blocks lie as they are from the next block on |
//!
//! | bytes | little-endian field of a compressed group |
//! |---|---|
//! | 0..4 | the CRC-32 of its data before compression |
//! | 4..6 | the length of the next field |
//! | 6.. | an LZ4 block; then zeros up to the stored length |
//!
//! Invariant: no group ends later in its cell than it would without compression. So a fragment never grows, and a read
//! within a cell needs at most a cell of consecutive stored blocks.

use super::{Geometry, Span};
use crate::BLOCK_BYTES;
use base::fields::u32_at;
use rkyv::{Archive, Deserialize, Serialize};
use std::ops::Range;

pub const GROUP_BLOCKS: u32 = 4;
pub(super) const GROUP_BYTES: usize = GROUP_BLOCKS as usize * BLOCK_BYTES;
pub(super) const GROUP_HEAD_BYTES: usize = 6;
pub(super) const UNIT_BYTES: usize = 4;

/// How the groups of a base are compressed.
#[derive(
    Clone, Copy, PartialEq, Eq, Debug, Archive, Serialize, Deserialize, strum::Display, strum::EnumString,
)]
#[strum(serialize_all = "lowercase")]
#[non_exhaustive]
pub enum Compression {
    Lz4,
}

impl Compression {
    /// As in [`Geometry::cell_blocks`].
    pub(super) fn number(self) -> u32 {
        match self {
            Compression::Lz4 => 1,
        }
    }

    pub(super) fn of_number(number: u32) -> Option<Compression> {
        (number == 1).then_some(Compression::Lz4)
    }
}

/// The word of one group.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub(super) struct Group(u16);

impl Group {
    pub fn raw(blocks: u16) -> Group {
        assert!(blocks < 1 << GROUP_BLOCKS, "blocks {blocks:b} of a group");
        Group(blocks)
    }

    /// `None` unless that length saves an eighth.
    pub fn compressed_to(self, bytes: usize) -> Option<Group> {
        let units = bytes.div_ceil(UNIT_BYTES);
        let is_worth_it = bytes > GROUP_HEAD_BYTES && 8 * units * UNIT_BYTES <= 7 * self.data_bytes();
        is_worth_it.then(|| Group(self.blocks() | (units as u16) << GROUP_BLOCKS))
    }

    fn blocks(self) -> u16 {
        self.0 % (1 << GROUP_BLOCKS)
    }

    fn is_raw(self) -> bool {
        self.0 == self.blocks()
    }

    fn has(self, nth: u32) -> bool {
        self.blocks() >> nth & 1 == 1
    }

    /// The bytes of data in front of its block `nth`.
    fn bytes_before(self, nth: u32) -> usize {
        (self.blocks() % (1 << nth)).count_ones() as usize * BLOCK_BYTES
    }

    fn data_bytes(self) -> usize {
        self.bytes_before(GROUP_BLOCKS)
    }

    /// Its bytes in a fragment, if the group before it ends at `after`.
    pub fn place(self, after: usize) -> Range<usize> {
        if self.0 == 0 {
            after..after
        } else if self.is_raw() {
            let start = after.next_multiple_of(BLOCK_BYTES);
            start..start + self.data_bytes()
        } else {
            after..after + usize::from(self.0 >> GROUP_BLOCKS) * UNIT_BYTES
        }
    }

    fn is_valid(self) -> bool {
        self.is_raw() || self.compressed_to(self.place(0).len()) == Some(self)
    }
}

/// What a read needs of one group.
struct Part {
    group: Group,
    /// The wanted blocks of the chunk. At least one holds data.
    blocks: Range<u32>,
    /// In the fragment: the whole group, or of a raw one only the wanted blocks.
    bytes: Range<usize>,
}

impl Part {
    /// The wanted blocks that hold data.
    fn data_blocks(&self) -> impl Iterator<Item = u32> {
        self.blocks.clone().filter(|block| self.group.has(block % GROUP_BLOCKS))
    }

    fn stored_blocks(&self) -> Range<usize> {
        self.bytes.start / BLOCK_BYTES..self.bytes.end.div_ceil(BLOCK_BYTES)
    }
}

/// Where a read finds its blocks.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Stored {
    /// It is empty if they are all holes.
    pub span: Span,
    /// The span is the wanted blocks as they are, so nothing has to be unpacked.
    pub is_raw: bool,
}

/// The groups of a compressed base.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Packing {
    geometry: Geometry,
    groups: Box<[Group]>,
    /// For each cell of the chunk, its first block in its fragment.
    cells: Box<[u16]>,
}

impl Packing {
    pub(super) fn new(geometry: Geometry, groups: Box<[Group]>) -> Packing {
        assert_eq!(2 * groups.len(), geometry.packing_bytes(), "{geometry:?}");
        let mut ends = vec![0; geometry.encoding.data.into()];
        let of_cells = groups.chunks((geometry.cell() / GROUP_BLOCKS) as usize).enumerate();
        let cells = of_cells.map(|(cell, groups)| {
            let bytes = groups.iter().fold(0, |after, group| group.place(after).end);
            let end = &mut ends[cell % usize::from(geometry.encoding.data)];
            std::mem::replace(end, *end + bytes.div_ceil(BLOCK_BYTES) as u16)
        });
        Packing { geometry, cells: cells.collect(), groups }
    }

    /// Reads the beginning of `bytes`. `None` unless that is a packing of a compressed base with this geometry.
    pub fn parse(geometry: Geometry, bytes: &[u8]) -> Option<Packing> {
        geometry.compression().filter(|_| geometry.is_valid())?;
        let words = bytes.get(..geometry.packing_bytes())?.as_chunks().0;
        let groups: Box<[Group]> = words.iter().map(|word| Group(u16::from_le_bytes(*word))).collect();
        let in_last = (geometry.blocks - 1) % GROUP_BLOCKS + 1;
        let is_valid = groups.iter().all(|group| group.is_valid()) && groups.last()?.blocks() >> in_last == 0;
        is_valid.then(|| Packing::new(geometry, groups))
    }

    pub fn bytes(&self) -> impl Iterator<Item = u8> {
        self.groups.iter().flat_map(|group| group.0.to_le_bytes())
    }

    pub fn memory_bytes(&self) -> usize {
        size_of::<Packing>() + size_of_val(&*self.groups) + size_of_val(&*self.cells)
    }

    /// Whether the base has data for this block of the chunk.
    pub fn has(&self, block: u32) -> bool {
        self.groups.get((block / GROUP_BLOCKS) as usize).is_some_and(|group| group.has(block % GROUP_BLOCKS))
    }

    fn parts(&self, blocks: &Range<u32>) -> impl Iterator<Item = Part> {
        assert!(blocks.end <= self.geometry.piece(blocks.start).end, "{blocks:?} are not of one cell");
        let cell = blocks.start / self.geometry.cell();
        let mut after = self.cells.get(cell as usize).map_or(0, |first| usize::from(*first) * BLOCK_BYTES);
        let groups = |numbers: Range<u32>| {
            let [start, end] = [numbers.start, numbers.end].map(|n| self.groups.len().min(n as usize));
            &self.groups[start..end]
        };
        let first = blocks.start / GROUP_BLOCKS;
        for earlier in groups(cell * self.geometry.cell() / GROUP_BLOCKS..first) {
            after = earlier.place(after).end;
        }
        let firsts = (first * GROUP_BLOCKS..).step_by(GROUP_BLOCKS as usize);
        groups(first..blocks.end.div_ceil(GROUP_BLOCKS)).iter().zip(firsts).filter_map(
            move |(&group, first)| {
                let place = group.place(after);
                after = place.end;
                let blocks = blocks.start.max(first)..blocks.end.min(first + GROUP_BLOCKS);
                let [from, to] = [blocks.start, blocks.end].map(|block| group.bytes_before(block - first));
                let bytes = if group.is_raw() { place.start + from..place.start + to } else { place };
                (from < to).then_some(Part { group, blocks, bytes })
            },
        )
    }

    /// Where these blocks of the chunk are. They must be of one cell.
    pub fn locate(&self, blocks: &Range<u32>) -> Stored {
        let mut stored: Option<Range<usize>> = None;
        let mut is_raw = true;
        for part in self.parts(blocks) {
            stored.get_or_insert(part.stored_blocks()).end = part.stored_blocks().end;
            is_raw &= part.group.is_raw();
        }
        let stored = stored.unwrap_or_default();
        let fragment = self.geometry.locate(blocks).fragment;
        Stored {
            is_raw: is_raw && stored.len() == blocks.len() && blocks.clone().all(|block| self.has(block)),
            span: Span { fragment, blocks: stored.start as u32..stored.end as u32 },
        }
    }

    /// Fills `to` with these blocks of the chunk, from the `stored` blocks that [`Packing::locate`] has named. `is_intact`
    /// tells which of those can be used. Returns the blocks of the chunk that are lost; like holes, they become zeros.
    #[must_use]
    pub fn unpack(
        &self,
        blocks: &Range<u32>,
        stored: &[u8],
        is_intact: impl Fn(usize) -> bool,
        to: &mut [u8],
    ) -> Vec<u32> {
        assert_eq!(to.len(), blocks.len() * BLOCK_BYTES);
        let in_to = |block: u32| (block - blocks.start) as usize * BLOCK_BYTES;
        let mut lost = Vec::new();
        let mut first_stored = None;
        let mut whole = None;
        for part in self.parts(blocks) {
            let first_stored = *first_stored.get_or_insert(part.stored_blocks().start);
            let bytes = &stored[part.bytes.start - first_stored * BLOCK_BYTES..][..part.bytes.len()];
            let mut intact = part.stored_blocks().map(|block| is_intact(block - first_stored));
            if part.group.is_raw() {
                for ((block, data), is_intact) in
                    part.data_blocks().zip(bytes.chunks(BLOCK_BYTES)).zip(intact)
                {
                    match is_intact {
                        true => to[in_to(block)..][..BLOCK_BYTES].copy_from_slice(data),
                        false => lost.push(block),
                    }
                }
            } else if !intact.all(|is_intact| is_intact) {
                lost.extend(part.data_blocks());
            } else if part.data_blocks().count() == GROUP_BLOCKS as usize {
                if !decompress(bytes, &mut to[in_to(part.blocks.start)..][..GROUP_BYTES]) {
                    lost.extend(part.data_blocks());
                }
            } else {
                let whole = &mut whole.get_or_insert([0; GROUP_BYTES])[..part.group.data_bytes()];
                if !decompress(bytes, whole) {
                    lost.extend(part.data_blocks());
                }
                for block in part.data_blocks() {
                    let data = &whole[part.group.bytes_before(block % GROUP_BLOCKS)..][..BLOCK_BYTES];
                    to[in_to(block)..][..BLOCK_BYTES].copy_from_slice(data);
                }
            }
        }
        let holes = blocks.clone().filter(|block| !self.has(*block));
        holes.chain(lost.iter().copied()).for_each(|block| to[in_to(block)..][..BLOCK_BYTES].fill(0));
        lost
    }
}

/// Returns whether the group has filled `to` with the data that its CRC is of.
fn decompress(group: &[u8], to: &mut [u8]) -> bool {
    let length = usize::from(u16::from_le_bytes([group[4], group[5]]));
    let Some(compressed) = group[GROUP_HEAD_BYTES..].get(..length) else { return false };
    lz4::block::decompress_to_buffer(compressed, Some(to.len() as i32), to)
        .is_ok_and(|bytes| bytes == to.len())
        && crate::crc(to) == u32_at(group, 0)
}

#[cfg(test)]
mod tests;
