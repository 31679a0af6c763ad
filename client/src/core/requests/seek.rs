//! Finds data and holes, and lists the extents of a chunk and the checksums of blocks.

use super::{Answer, maps, sync};
use super::{Ended, Kind, Step, Task, done};
use crate::call::SeekFor;
use crate::checksums::MAX_CHECKSUM_BLOCKS;
use crate::core::context::Context;
use crate::core::transfers::{BLOCK, Job, MAX_FIND_BYTES};
use crate::error::ClientError;
use shards::Buf;
use std::ops::Range;
use strum::IntoStaticStr;
use wire::extents::{EXTENT_BYTES, Listing};
use wire::{BlockCrc, ChunkId, FileId};

/// Chunks whose maps are looked at in one step.
const CHUNKS_AT_ONCE: u32 = 256;

/// `within` shrinks to what is still to be searched.
pub struct Seek {
    pub file: FileId,
    pub within: Range<u64>,
    pub what: SeekFor,
}

#[derive(Clone, Copy, IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub enum Wait {
    Sync,
    Maps {
        first: u32,
        last: u32,
    },
    /// Which of the blocks up to `end` hold data. The search ends at `size`.
    Blocks {
        end: u64,
        size: u64,
    },
}

impl Seek {
    fn seek_in_chunk(&mut self, cx: &mut Context, task: &mut Task) -> Step<Wait> {
        let f = cx.files.usable(self.file)?;
        let (offset, size) = (self.within.start, f.size.bytes().min(self.within.end));
        let (from, chunk_end) = (offset / BLOCK * BLOCK, (offset / f.chunk_bytes() + 1) * f.chunk_bytes());
        let end = chunk_end.min(size.next_multiple_of(BLOCK)).min(from + MAX_FIND_BYTES);
        if from >= end {
            return self.start(cx, task); // It was truncated meanwhile.
        }
        task.transfer(cx, self.file, from..end, Job::Find, Wait::Blocks { end, size })
    }
}

impl Kind for Seek {
    type Wait = Wait;

    fn start(&mut self, cx: &mut Context, task: &mut Task) -> Step<Self::Wait> {
        let file = self.file;
        let f = cx.files.usable(file)?;
        // A chunk that is not there yet would look like a hole.
        if !f.writeback.is_empty() {
            return task.call(cx, sync::Sync::new(file), Wait::Sync);
        }
        let size = f.size.bytes().min(self.within.end);
        if self.within.start >= size {
            return done(None::<u64>);
        }
        let first = f.chunk_at(self.within.start);
        let last = f.chunk_at(size - 1).min(first.saturating_add(CHUNKS_AT_ONCE - 1));
        task.call(cx, maps::KnowMaps::new(file, first..=last), Wait::Maps { first, last })
    }

    fn resume(
        &mut self,
        cx: &mut Context,
        task: &mut Task,
        wait: Self::Wait,
        ended: Ended,
    ) -> Step<Self::Wait> {
        let offset = self.within.start;
        match wait {
            Wait::Sync => ended.status()?,
            Wait::Maps { first, last } => {
                let f = ended.status().and_then(|()| cx.files.usable(self.file))?;
                let first_chunk = (first..=last).find(|index| f.maps.get(*index).is_some());
                if self.what == SeekFor::Hole && first_chunk != Some(first) {
                    return done(Some(offset));
                }
                // A hole may begin within a chunk; data is within one in any case.
                if let Some(index) = first_chunk {
                    self.within.start = offset.max(u64::from(index) * f.chunk_bytes());
                    return self.seek_in_chunk(cx, task);
                }
                f.maps.forget_holes(first..=last);
                self.within.start = (u64::from(last) + 1) * f.chunk_bytes();
            }
            Wait::Blocks { end, size } => {
                let is_wanted = |has_data: &u8| (*has_data != 0) == (self.what == SeekFor::Data);
                match ended.result::<Buf>()?.iter().position(is_wanted) {
                    Some(n) => return done(Some(offset.max((offset / BLOCK + n as u64) * BLOCK).min(size))),
                    None if end >= size => return done((self.what == SeekFor::Hole).then_some(size)),
                    None => self.within.start = end,
                }
            }
        }
        self.start(cx, task)
    }
}

pub struct Checksums {
    pub file: FileId,
    pub bytes: Range<u64>,
}

impl Kind for Checksums {
    type Wait = Answer;

    fn start(&mut self, cx: &mut Context, task: &mut Task) -> Step<Self::Wait> {
        let Range { start, end } = self.bytes;
        let is_aligned = start.is_multiple_of(BLOCK) && end.is_multiple_of(BLOCK);
        if !is_aligned || end.checked_sub(start).is_none_or(|bytes| bytes / BLOCK > MAX_CHECKSUM_BLOCKS) {
            return Err(ClientError::Invalid("checksums are told for a limited number of whole blocks"));
        }
        task.hold(cx, self.file)?;
        task.transfer(cx, self.file, start..end, Job::Checksums, Answer)
    }

    fn resume(&mut self, _: &mut Context, _: &mut Task, _: Self::Wait, ended: Ended) -> Step<Self::Wait> {
        done(ended.result::<Buf>()?)
    }
}

pub struct Extents {
    pub file: FileId,
    pub index: u32,
    pub relative: Option<ChunkId>,
}

impl Kind for Extents {
    type Wait = Answer;

    fn start(&mut self, cx: &mut Context, task: &mut Task) -> Step<Self::Wait> {
        task.hold(cx, self.file)?;
        // The answer covers the whole chunk. The length is what the request costs in a shard's fair queue.
        let offset = u64::from(self.index) * cx.files[self.file].chunk_bytes();
        task.transfer(cx, self.file, offset..offset + EXTENT_BYTES, Job::Extents(self.relative), Answer)
    }

    fn resume(&mut self, _: &mut Context, _: &mut Task, _: Self::Wait, ended: Ended) -> Step<Self::Wait> {
        done(decode(&ended.result::<Buf>()?).map_err(|detail| ClientError::Io { detail })?)
    }
}

/// The answer is empty if the file has no chunk there.
fn decode(meta: &[u8]) -> std::result::Result<Listing, String> {
    if meta.is_empty() {
        return Ok(Listing::default());
    }
    Listing::decode(&wire::data::crcs_in(meta)?.collect::<Vec<BlockCrc>>())
}
