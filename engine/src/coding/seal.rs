//! Writes the fragments of a new base from what a chunk that is led here reads as, and proves them. Clients may write
//! meanwhile: the base is then of no single moment, which does no harm, as the overlay gives up only blocks that are
//! equal (`convert.rs`).
//!
//! Invariant: a base is reported only after every fragment was read back, and the last K have given the others.

use super::calls::{Answer, Blocks, bytes_of, runs};
use super::jobs::{Next, Step, within};
use super::reads::{held, listing_of};
use super::table::Table;
use erasure::Code;
use shards::{BLOCK_BYTES, Buf, BufMut};
use std::ops::Range;
use wire::coding::{Base, BlockSet, Encoding, Geometry, HEADER_BLOCK, JobEnd, Packer, Place, SealOrder};
use wire::{BlockCrc, ChunkId, Status};

enum Stage {
    Begin,
    Listing,
    /// The stages of each piece.
    Read,
    /// With compression, the piece is filled from slices of the chunk, one at a time.
    Pack(Range<u32>),
    Encode,
    Written,
    /// The table was sent to all. The stages of each piece follow, and last those of the table.
    TableWritten(Table),
    Fetch(Table),
    Verify(Table),
}

pub(super) struct Seal {
    base: ChunkId,
    places: Vec<Place>,
    min_blocks: u32,
    must_beat_replicas: Option<u8>,
    followers: u16,
    uses_reserve: bool,
    code: Code,
    /// Of one block until the chunk is listed.
    geometry: Geometry,
    /// The blocks that held data at the beginning. The base has no others in pieces without any.
    held: BlockSet,
    /// Of a compressed base, from the listing until the table is made.
    packer: Option<Box<Packer>>,
    crcs: Vec<Vec<BlockCrc>>,
    /// The first block of the current piece.
    at: u32,
    stage: Stage,
}

impl Seal {
    pub fn new(order: SealOrder) -> Option<Seal> {
        let SealOrder {
            base,
            encoding,
            places,
            min_blocks,
            compression,
            must_beat_replicas,
            uses_reserve,
            followers,
        } = order;
        let is_valid = Encoding::ALL.contains(&encoding) && places.len() == encoding.fragments();
        (is_valid && (1..u64::MAX / 2).contains(&base.0)).then(|| Seal {
            base,
            crcs: vec![Vec::new(); places.len()],
            places,
            min_blocks,
            must_beat_replicas,
            followers,
            uses_reserve,
            code: Code::new(encoding.data.into(), encoding.parity.into()),
            geometry: Geometry::new(encoding, 1).with_compression(compression),
            held: BlockSet::default(),
            packer: None,
            at: 0,
            stage: Stage::Begin,
        })
    }

    /// What the calls of the last step do.
    pub fn awaited(&self) -> &'static str {
        match self.stage {
            Stage::Begin | Stage::Listing => "list",
            Stage::Read | Stage::Pack(_) | Stage::Encode => "read",
            Stage::Written => "write",
            Stage::TableWritten(_) => "table",
            Stage::Fetch(_) | Stage::Verify(_) => "verify",
        }
    }

    fn piece(&self) -> Range<u32> {
        let table = self.geometry.table();
        if self.at < table.start { self.geometry.piece(self.at) } else { table }
    }

    fn fragments(&self) -> impl Iterator<Item = (ChunkId, &Place)> {
        (self.base.0..).map(ChunkId).zip(&self.places)
    }

    /// The blocks of the chunk that each data fragment has in this piece, unless they are all holes.
    fn sources(&self) -> Vec<Option<Range<u32>>> {
        let source = |fragment| {
            let first = self.geometry.block_at(fragment, self.at);
            let blocks = first..self.geometry.blocks.min(first + self.piece().len() as u32);
            self.held.intersects(&blocks).then_some(blocks)
        };
        (0..self.geometry.encoding.data.into()).map(source).collect()
    }

    pub fn step(&mut self, step: &mut Step, mut answers: Vec<Answer>) -> Result<Next, Status> {
        if let Some(status) = answers.iter().find_map(|answer| answer.as_ref().err()) {
            return Err(*status);
        }
        let mut next = Next::Wait;
        self.stage = match std::mem::replace(&mut self.stage, Stage::Begin) {
            Stage::Begin => {
                step.list_contents();
                Stage::Listing
            }
            Stage::Listing => {
                self.held = held(&listing_of(&answers.remove(0)?)?);
                let last = (0..HEADER_BLOCK).rfind(|block| self.held.contains(*block));
                let Some(last) = last.filter(|_| self.held.count() >= self.min_blocks) else {
                    return Ok(Next::End(JobEnd::TooSmall));
                };
                let geometry = Geometry::new(self.geometry.encoding, last + 1);
                if self
                    .must_beat_replicas
                    .is_some_and(|replicas| !saves_space(geometry, &self.held, replicas, self.followers))
                {
                    return Ok(Next::End(JobEnd::TooSmall));
                }
                self.geometry = geometry.with_compression(self.geometry.compression());
                self.packer = Packer::new(self.geometry).map(Box::new);
                Stage::Read
            }
            Stage::Read if self.at == self.geometry.coded_blocks() => {
                let packing = self.packer.take().map(|packer| packer.finish());
                let table = Table::new(self.geometry, std::mem::take(&mut self.crcs), packing);
                for (fragment, place) in self.fragments() {
                    step.put_sealed(
                        place.addr,
                        fragment,
                        &self.piece(),
                        table.to_blocks(),
                        self.uses_reserve,
                    );
                }
                Stage::TableWritten(table)
            }
            Stage::Read if self.packer.is_some() => self.read_slice(step),
            Stage::Pack(slice) => {
                let blocks = Blocks::of_answer(answers.remove(0), slice.len())?;
                self.packer.as_mut().expect("it has wanted the slice").push(&blocks.data, &blocks.crcs);
                if slice.end == self.geometry.piece(slice.start).end {
                    next = Next::Rest;
                }
                Stage::Read
            }
            Stage::Read => {
                self.sources().iter().flatten().for_each(|blocks| step.read(blocks));
                Stage::Encode
            }
            Stage::Encode => {
                let data = self.data_of_piece(answers)?;
                self.write_piece(step, data);
                Stage::Written
            }
            Stage::Written => {
                (self.at, next) = (self.piece().end, Next::Rest);
                Stage::Read
            }
            Stage::TableWritten(table) => {
                (self.at, next) = (0, Next::Rest);
                Stage::Fetch(table)
            }
            Stage::Fetch(table) if self.at == self.geometry.table().end => {
                return Ok(Next::End(JobEnd::Sealed(self.describe(&table))));
            }
            Stage::Fetch(table) => {
                let piece = self.piece();
                let is_hole = |nth| table.of(nth, &piece).iter().all(|crc| *crc == BlockCrc::HOLE);
                if (0..self.places.len()).all(is_hole) {
                    self.at = piece.end;
                    Stage::Fetch(table)
                } else {
                    self.fragments()
                        .for_each(|(fragment, place)| step.fetch(Some(place.addr), fragment, &piece));
                    Stage::Verify(table)
                }
            }
            Stage::Verify(table) => {
                self.verify_piece(&table, answers)?;
                (self.at, next) = (self.piece().end, Next::Rest);
                Stage::Fetch(table)
            }
        };
        Ok(next)
    }

    /// Reads the next blocks with data that the packer wants, unless it has its piece.
    fn read_slice(&mut self, step: &mut Step) -> Stage {
        let packer = self.packer.as_mut().expect("the base is compressed");
        while let Some(slice) = packer.wanted() {
            if self.held.intersects(&slice) {
                step.read(&slice);
                return Stage::Pack(slice);
            }
            packer.push(&[], &[]);
        }
        Stage::Encode
    }

    /// The piece of each data fragment, or nothing if they are all holes.
    fn data_of_piece(&mut self, answers: Vec<Answer>) -> Result<Vec<Blocks>, Status> {
        let count = self.piece().len();
        if let Some(packer) = &mut self.packer {
            let pieces = packer.take_piece();
            let blocks = |piece: &Vec<u8>| padded(Blocks::of_data(Buf::from_slice(piece)), count);
            return Ok(if pieces.iter().all(Vec::is_empty) {
                Vec::new()
            } else {
                pieces.iter().map(blocks).collect()
            });
        }
        if answers.is_empty() {
            return Ok(Vec::new());
        }
        let mut answers = answers.into_iter();
        let blocks = |source: Option<Range<u32>>| match source {
            Some(blocks) => {
                Ok(padded(Blocks::of_answer(answers.next().expect("it was read"), blocks.len())?, count))
            }
            None => Ok(Blocks::holes(count)),
        };
        self.sources().into_iter().map(blocks).collect()
    }

    fn write_piece(&mut self, step: &mut Step, mut fragments: Vec<Blocks>) {
        let piece = self.piece();
        let count = piece.len();
        if fragments.is_empty() {
            return self.crcs.iter_mut().for_each(|crcs| crcs.resize(piece.end as usize, BlockCrc::HOLE));
        }
        let mut parity = self.parity_buffers(count);
        let data: Vec<&[u8]> = fragments.iter().map(|blocks| &blocks.data[..]).collect();
        self.code.encode(&data, &mut parity.iter_mut().map(|buffer| &mut buffer[..]).collect::<Vec<_>>());
        let is_hole: Vec<bool> =
            (0..count).map(|nth| fragments.iter().all(|f| f.crcs[nth] == BlockCrc::HOLE)).collect();
        for data in parity {
            let crc = |(block, is_hole): (&[u8], &bool)| {
                if *is_hole { BlockCrc::HOLE } else { BlockCrc::of(block) }
            };
            fragments.push(Blocks {
                crcs: data.chunks(BLOCK_BYTES).zip(&is_hole).map(crc).collect(),
                data: data.freeze(),
            });
        }
        for ((fragment, place), blocks) in self.fragments().zip(&fragments) {
            for run in runs(count, &|nth| blocks.crcs[nth] != BlockCrc::HOLE) {
                step.put_sealed(
                    place.addr,
                    fragment,
                    &within(&piece, &run),
                    blocks.slice(&run),
                    self.uses_reserve,
                );
            }
        }
        self.crcs.iter_mut().zip(&fragments).for_each(|(crcs, blocks)| crcs.extend_from_slice(&blocks.crcs));
    }

    fn parity_buffers(&self, blocks: usize) -> Vec<BufMut> {
        (0..self.geometry.encoding.parity).map(|_| BufMut::zeroed(blocks * BLOCK_BYTES)).collect()
    }

    fn verify_piece(&self, table: &Table, answers: Vec<Answer>) -> Result<(), Status> {
        let piece = self.piece();
        let found = answers.into_iter().map(|answer| Blocks::of_answer(answer, piece.len()));
        let found = found.collect::<Result<Vec<Blocks>, Status>>()?;
        if found.iter().enumerate().any(|(nth, blocks)| table.matches(nth, &piece, blocks).contains(&false)) {
            return Err(Status::Checksum);
        }
        if piece == self.geometry.table() {
            return Ok(());
        }
        let mut left_out = self.parity_buffers(piece.len());
        let sources: Vec<_> =
            found.iter().map(|blocks| &blocks.data[..]).enumerate().skip(left_out.len()).collect();
        self.code.decode(
            &sources,
            &mut left_out.iter_mut().map(|buffer| &mut buffer[..]).enumerate().collect::<Vec<_>>(),
        );
        let is_equal = left_out.iter().zip(&found).all(|(decoded, blocks)| decoded[..] == blocks.data[..]);
        if is_equal { Ok(()) } else { Err(Status::Checksum) }
    }

    fn describe(&self, table: &Table) -> Base {
        let data = table.data_blocks();
        Base {
            id: self.base,
            geometry: self.geometry,
            data_blocks: data.count(),
            data_extents: data.extents().filter(|blocks| *blocks != 0).count() as u32,
            stored_extents: table.stored_extents(),
            digests: table.digests(),
        }
    }
}

/// Whether a base, with a header in each replica of the chunk and of its followers, saves a sixteenth of the replicas' space. The
/// master thaws only a chunk that costs more than replicas, so small changes of its data can't send it to and fro.
fn saves_space(geometry: Geometry, held: &BlockSet, replicas: u8, followers: u16) -> bool {
    let (replicas, data) = (u32::from(replicas), held.extents().filter(|blocks| *blocks != 0).count() as u32);
    let headers = replicas * (1 + u32::from(followers));
    16 * (geometry.stored_extents(held) + headers) <= 15 * replicas * data
}

/// With holes up to `count` blocks.
fn padded(mut blocks: Blocks, count: usize) -> Blocks {
    if blocks.crcs.len() < count {
        let mut data = BufMut::zeroed(count * BLOCK_BYTES);
        data[bytes_of(&(0..blocks.crcs.len()))].copy_from_slice(&blocks.data);
        blocks.crcs.resize(count, BlockCrc::HOLE);
        blocks.data = data.freeze();
    }
    blocks
}
