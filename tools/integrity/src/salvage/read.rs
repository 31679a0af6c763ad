//! Chooses each block of a chunk: from the first replica that can read it, then from those of its ancestors, then from
//! a base of its own, or else it is lost.
//!
//! Invariant: a hole is judged by a header that was the same before and after the hole was read. Jobs change the header
//! and then make holes, without a new epoch.

use super::base::BaseReader;
use super::{Error, MAX_REPEATS, Result};
use admin::mds_link::MdsLink;
use shards::{BLOCK_BYTES, Buf};
use std::net::SocketAddr;
use std::ops::Range;
use wire::coding::{Base, BlockSet, HEADER_BLOCK, PlacedBase, VISIBLE_BLOCK};
use wire::compare::Version;
use wire::data::first_mismatch;
use wire::mds_api::{Ancestor, Freshness, NextBase, UnreadableChunk};
use wire::{BlockCrc, BlockCrcs, ChunkId, DataMeta, Epoch, Frame, Head, Kind, Status};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Quality {
    Current,
    Old,
    Lost,
}

/// Blocks as a server has them, verified. Those that it can't read have [`BlockCrc::GONE`].
pub struct Piece {
    first: u32,
    data: Buf,
    crcs: BlockCrcs,
    version: Version,
}

impl Piece {
    /// `None` if the server does not have the chunk. A server that does not answer is an error: its data is not lost.
    pub fn fetch(
        link: &mut MdsLink,
        addr: SocketAddr,
        (chunk, epoch): (ChunkId, Epoch),
        blocks: Range<u32>,
    ) -> Result<Option<Piece>> {
        let offset_bytes = blocks.start * BLOCK_BYTES as u32;
        let length_bytes = (blocks.len() * BLOCK_BYTES) as u32;
        let request =
            Frame::bare(Head { chunk, epoch, offset_bytes, length_bytes, ..Head::new(Kind::Fetch, 1) });
        let Frame { head, meta, payload: data } = link.ask_shard(addr, &request)?;
        match head.status {
            Status::Ok => {}
            Status::UnknownChunk => return Ok(None),
            status => return Err(Error::ReadRefused { addr, status }),
        }
        let meta = DataMeta::decode(&meta).map_err(Error::MalformedReply)?;
        let version = Version::told_by(&meta);
        let crcs = meta.crcs;
        if crcs.len() != blocks.len() || first_mismatch(&data, &crcs).is_some() {
            return Err(Error::DamagedInTransit { addr });
        }
        Ok(Some(Piece { first: blocks.start, data, crcs, version }))
    }

    pub fn block(&self, block: u32) -> (BlockCrc, &[u8]) {
        let nth = (block - self.first) as usize;
        (self.crcs[nth], &self.data[nth * BLOCK_BYTES..][..BLOCK_BYTES])
    }

    pub fn data(&self) -> &Buf {
        &self.data
    }
}

/// What the holes of a replica read as.
#[derive(PartialEq)]
enum Holes {
    Zeros,
    /// These blocks are those of this base, and the others zeros.
    Overlay(ChunkId, BlockSet),
    Unknown,
}

/// A replica of the chunk or of one of its ancestors.
struct Source<'a> {
    addr: SocketAddr,
    id: (ChunkId, Epoch),
    ancestor: Option<&'a Ancestor>,
    quality: Quality,
    /// `None` if it may never have been complete.
    holes: Option<Holes>,
}

impl Source<'_> {
    /// Also makes `holes` fit the piece.
    fn fetch(&mut self, link: &mut MdsLink, blocks: &Range<u32>) -> Result<Option<Piece>> {
        for _ in 0..MAX_REPEATS {
            let piece = Piece::fetch(link, self.addr, self.id, blocks.clone())?;
            let Some(before) = &mut self.holes else { return Ok(piece) };
            let after = holes_of(link, self.addr, self.id)?;
            if after == *before {
                return Ok(piece);
            }
            *before = after;
        }
        Err(Error::HeaderChanges)
    }

    /// The base that its header names, if it has all acknowledged writes.
    fn current_base(&self) -> Option<ChunkId> {
        match self.holes {
            Some(Holes::Overlay(base, _)) if self.quality == Quality::Current => Some(base),
            _ => None,
        }
    }
}

pub struct Reader<'a> {
    /// The best first.
    sources: Vec<Source<'a>>,
    bases: Vec<BaseReader<'a>>,
    /// All that the master has named, also those without an intact table.
    placed: Vec<&'a PlacedBase>,
    /// Those that may stand in for an overlay that is lost, the newer one first.
    own_bases: Vec<ChunkId>,
}

fn holes_of(link: &mut MdsLink, addr: SocketAddr, (chunk, epoch): (ChunkId, Epoch)) -> Result<Holes> {
    if !epoch.may_have_base() {
        return Ok(Holes::Zeros);
    }
    let Some(piece) = Piece::fetch(link, addr, (chunk, epoch), HEADER_BLOCK..VISIBLE_BLOCK + 1)? else {
        return Ok(Holes::Unknown);
    };
    Ok(match (piece.block(HEADER_BLOCK), piece.block(VISIBLE_BLOCK)) {
        ((BlockCrc::HOLE, _), _) => Holes::Zeros,
        ((BlockCrc::GONE, _), _) | (_, (BlockCrc::GONE, _)) => Holes::Unknown,
        ((_, header), (_, visible)) => Base::from_header(header)
            .map_or(Holes::Unknown, |base| Holes::Overlay(base.id, BlockSet::from_block(visible))),
    })
}

impl<'a> Reader<'a> {
    pub fn new(
        link: &mut MdsLink,
        chunk: &'a UnreadableChunk,
        ancestors: &'a [(Ancestor, Option<PlacedBase>)],
        next_bases: &'a [NextBase],
    ) -> Result<Reader<'a>> {
        let mut sources = Vec::new();
        for source in &chunk.sources {
            let id = (chunk.chunk, chunk.epoch);
            let quality =
                if source.freshness == Freshness::Current { Quality::Current } else { Quality::Old };
            let holes = match source.freshness {
                Freshness::Partial => None,
                Freshness::Current | Freshness::Stale => Some(holes_of(link, source.addr, id)?),
            };
            sources.push(Source { addr: source.addr, id, ancestor: None, quality, holes });
        }
        for (ancestor, _) in ancestors {
            for &(_, addr) in &ancestor.replicas {
                let id = (ancestor.chunk, ancestor.epoch);
                let holes = Some(holes_of(link, addr, id)?);
                sources.push(Source { addr, id, ancestor: Some(ancestor), quality: Quality::Old, holes });
            }
        }
        let present = chunk.base.iter().chain(ancestors.iter().flat_map(|(_, base)| base));
        let placed = Vec::from_iter(present.chain(next_bases.iter().map(|next| &next.base)));
        let mut bases: Vec<BaseReader> = Vec::new();
        for placed in &placed {
            if bases.iter().all(|reader| reader.id() != placed.base.id) {
                bases.extend(BaseReader::new(link, placed)?);
            }
        }
        let next = next_bases.iter().filter(|next| next.is_own).map(|next| &next.base);
        let own = next.chain(chunk.base.iter().filter(|_| chunk.is_base_own));
        Ok(Reader { sources, bases, placed, own_bases: own.map(|placed| placed.base.id).collect() })
    }

    /// Whether too few fragments are up of the base that a current header names.
    pub fn lacks_fragments(&self) -> Result<bool> {
        let Some(named) = self.sources.iter().find_map(Source::current_base) else { return Ok(false) };
        let placed = self.placed.iter().find(|placed| placed.base.id == named).ok_or(Error::UnknownBase)?;
        let up = placed.places.iter().filter(|place| place.addr.port() != 0);
        Ok(up.count() < placed.base.geometry.encoding.data.into())
    }

    /// The data, with zeros for what is lost, and the quality of each block.
    pub fn read(&mut self, link: &mut MdsLink, blocks: Range<u32>) -> Result<(Vec<u8>, Vec<Quality>)> {
        let mut data = vec![0; blocks.len() * BLOCK_BYTES];
        let mut qualities = vec![Quality::Lost; blocks.len()];
        for source in &mut self.sources {
            if !qualities.contains(&Quality::Lost) {
                break;
            }
            let Some(piece) = source.fetch(link, &blocks)? else { continue };
            if source.ancestor.is_some_and(|ancestor| !ancestor.predates_fork(piece.version)) {
                continue;
            }
            // A backfill that has stopped may have copied a discard, and not yet the bit that hides the base's block.
            // Such a replica tells no version.
            let is_whole = source.quality == Quality::Current || piece.version != Version::default();
            for (block, to, quality) in missing(&blocks, &mut data, &mut qualities) {
                let is_found = match (piece.block(block), source.holes.as_ref().unwrap_or(&Holes::Unknown)) {
                    ((BlockCrc::GONE, _), _) | ((BlockCrc::HOLE, _), Holes::Unknown) => false,
                    ((BlockCrc::HOLE, _), Holes::Overlay(base, visible)) if visible.contains(block) => {
                        let may_show = is_whole || self.own_bases.contains(base);
                        let reader = self.bases.iter_mut().find(|reader| may_show && reader.id() == *base);
                        reader.map_or(Ok(false), |reader| reader.read(link, block, to))?
                    }
                    ((_, bytes), _) => {
                        to.copy_from_slice(bytes);
                        true
                    }
                };
                *quality = if is_found { source.quality } else { Quality::Lost };
            }
        }
        for own in &self.own_bases {
            let Some(base) = self.bases.iter_mut().find(|reader| reader.id() == *own) else { continue };
            for (block, to, quality) in missing(&blocks, &mut data, &mut qualities) {
                *quality = if base.read(link, block, to)? { Quality::Old } else { Quality::Lost };
            }
        }
        Ok((data, qualities))
    }
}

/// The blocks that were not found so far.
fn missing<'a>(
    blocks: &Range<u32>,
    data: &'a mut [u8],
    qualities: &'a mut [Quality],
) -> impl Iterator<Item = (u32, &'a mut [u8], &'a mut Quality)> + use<'a> {
    let all = blocks.clone().zip(data.chunks_mut(BLOCK_BYTES)).zip(qualities);
    all.filter(|(_, quality)| **quality == Quality::Lost).map(|((block, to), quality)| (block, to, quality))
}
