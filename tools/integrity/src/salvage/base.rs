//! Reads the blocks of a base from the fragments that are left. With too few to decode, the data fragments among them
//! still give their own blocks.
//!
//! Invariant: no block is used or returned before it has matched the base's table.

use super::read::Piece;
use super::{Error, PIECE_BLOCKS, Result};
use admin::mds_link::MdsLink;
use engine::BaseTable;
use shards::BLOCK_BYTES;
use std::ops::Range;
use wire::coding::{GROUP_BLOCKS, PlacedBase, Stored};
use wire::{BlockCrc, ChunkId, Epoch};

static ZEROS: [u8; BLOCK_BYTES] = [0; BLOCK_BYTES];

pub struct BaseReader<'a> {
    placed: &'a PlacedBase,
    table: BaseTable,
    code: erasure::Code,
    /// Of each fragment, the blocks that were fetched last.
    pieces: Vec<(Range<u32>, Option<Piece>)>,
}

fn fetch(
    link: &mut MdsLink,
    placed: &PlacedBase,
    fragment: usize,
    blocks: Range<u32>,
) -> Result<Option<Piece>> {
    match placed.places[fragment].addr {
        down if down.port() == 0 => Ok(None),
        addr => Piece::fetch(link, addr, (placed.base.fragment(fragment), Epoch::OF_FRAGMENTS), blocks),
    }
}

impl<'a> BaseReader<'a> {
    /// `None` if no fragment has an intact table.
    pub fn new(link: &mut MdsLink, placed: &'a PlacedBase) -> Result<Option<BaseReader<'a>>> {
        if !placed.is_valid() {
            return Err(Error::MalformedBase);
        }
        let geometry = placed.base.geometry;
        for fragment in 0..placed.places.len() {
            let piece = fetch(link, placed, fragment, geometry.table())?;
            if let Some(table) = piece.and_then(|piece| BaseTable::parse(&placed.base, piece.data())) {
                let code = erasure::Code::new(geometry.encoding.data.into(), geometry.encoding.parity.into());
                let pieces = placed.places.iter().map(|_| (0..0, None)).collect();
                return Ok(Some(BaseReader { placed, table, code, pieces }));
            }
        }
        Ok(None)
    }

    pub fn id(&self) -> ChunkId {
        self.placed.base.id
    }

    /// Puts a block of the chunk into `to`. Returns false, and leaves that as it is, if the block is lost.
    pub fn read(&mut self, link: &mut MdsLink, block: u32, to: &mut [u8]) -> Result<bool> {
        let geometry = self.placed.base.geometry;
        if block >= geometry.blocks {
            return Ok(false);
        }
        let blocks = block..block + 1;
        let Some(Stored { span, .. }) = self.table.packing().map(|packing| packing.locate(&blocks)) else {
            let span = geometry.locate(&blocks);
            return self.read_stored(link, span.fragment, span.blocks.start, to);
        };
        let mut stored = vec![0; span.blocks.len() * BLOCK_BYTES];
        for (row, to) in span.blocks.zip(stored.chunks_mut(BLOCK_BYTES)) {
            if !self.read_stored(link, span.fragment, row, to)? {
                return Ok(false);
            }
        }
        let mut unpacked = ZEROS;
        let packing = self.table.packing().expect("it has located the block");
        let is_right = packing.unpack(&blocks, &stored, |_| true, &mut unpacked).is_empty();
        if is_right {
            to.copy_from_slice(&unpacked);
        }
        Ok(is_right)
    }

    /// Like [`BaseReader::read`], for a block as a fragment stores it.
    fn read_stored(&mut self, link: &mut MdsLink, wanted: usize, row: u32, to: &mut [u8]) -> Result<bool> {
        self.load(link, wanted, row)?;
        if let Some(bytes) = self.intact(wanted, row) {
            to.copy_from_slice(bytes);
            return Ok(true);
        }
        (0..self.pieces.len()).try_for_each(|fragment| self.load(link, fragment, row))?;
        let needed = usize::from(self.placed.base.geometry.encoding.data);
        let mut decoded = ZEROS;
        let intact =
            (0..self.pieces.len()).filter_map(|fragment| Some((fragment, self.intact(fragment, row)?)));
        let sources: Vec<(usize, &[u8])> = intact.take(needed).collect();
        if sources.len() < needed {
            return Ok(false);
        }
        self.code.decode(&sources, &mut [(wanted, &mut decoded[..])]);
        let is_right = self.expected(wanted, row).matches(&decoded);
        if is_right {
            to.copy_from_slice(&decoded);
        }
        Ok(is_right)
    }

    fn expected(&self, fragment: usize, row: u32) -> BlockCrc {
        self.table.of(fragment, &(row..row + 1))[0]
    }

    fn load(&mut self, link: &mut MdsLink, fragment: usize, row: u32) -> Result {
        if self.expected(fragment, row) != BlockCrc::HOLE && !self.pieces[fragment].0.contains(&row) {
            // The next block of the chunk may be of the same group, which begins in an earlier row.
            let first = row.saturating_sub(self.table.packing().map_or(0, |_| GROUP_BLOCKS));
            let blocks = first..self.placed.base.geometry.coded_blocks().min(first + PIECE_BLOCKS);
            self.pieces[fragment] = (blocks.clone(), fetch(link, self.placed, fragment, blocks)?);
        }
        Ok(())
    }

    /// After [`BaseReader::load`]. The table alone tells a hole, also of a fragment that is lost.
    fn intact(&self, fragment: usize, row: u32) -> Option<&[u8]> {
        match self.expected(fragment, row) {
            BlockCrc::HOLE => Some(&ZEROS),
            expected => self.pieces[fragment]
                .1
                .as_ref()
                .map(|piece| piece.block(row))
                .filter(|b| b.0 == expected)
                .map(|b| b.1),
        }
    }
}
