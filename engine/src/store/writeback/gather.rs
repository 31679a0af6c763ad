//! Writes the runs of a plan, after reading those of their blocks that are not in memory.
//!
//! The blocks are not verified here, except those of optional moves (moves.rs): if one is damaged, the next read of its new place detects it. If a block can't be
//! read twice although its disk can read something else, it is lost: zeros are written, which don't match its checksum.
//! If the disk reads nothing at all, the store stops without losing anything, because the journal still has everything
//! at the next start.

use super::plan::Source;
use super::{CheckpointOp, FileWrite};
use crate::store::chunks::overlay::Held;
use crate::store::disk::{File, Op};
use crate::store::{Parts, StoreError};
use shards::journal::Attempt;
use shards::{Buf, BufMut};
use smallvec::SmallVec;
use std::collections::BTreeMap;
use std::io;
use wire::BLOCK_BYTES;

/// Contiguous blocks that are being read for a run, and from where.
#[derive(Clone, Copy)]
pub struct Gather {
    /// Offset of the run in `data`.
    run: u64,
    /// The first block within the run, and their number.
    first: usize,
    count: usize,
    file: File,
    offset: u64,
    attempt: Attempt,
}

impl Gather {
    /// The new offset in `data` of its first block, if it reads blocks there.
    pub fn copies_to(&self) -> Option<u64> {
        let copies = self.file == File::Data && self.attempt != Attempt::Elsewhere;
        copies.then_some(self.run + (self.first * BLOCK_BYTES) as u64)
    }

    /// One of the blocks, by itself.
    fn block(&self, number: usize) -> Gather {
        let offset = self.offset + (number * BLOCK_BYTES) as u64;
        Gather { first: self.first + number, count: 1, offset, ..*self }
    }

    fn continues_with(&self, block: usize, file: File, offset: u64) -> bool {
        let next = self.block(self.count);
        (next.first, next.file, next.offset) == (block, file, offset)
    }

    fn start(self, parts: &mut Parts) {
        let op = Op::Checkpoint(CheckpointOp::Gather(self));
        match self.attempt {
            Attempt::Elsewhere => parts.disk.probe(parts.io, self.file, op),
            _ => parts.disk.read(parts.io, self.file, self.offset, self.count * BLOCK_BYTES, op),
        }
    }
}

#[derive(Default)]
pub struct Gatherer {
    /// By offset: writes that lack blocks, and their reads in flight.
    incomplete: BTreeMap<u64, (FileWrite, usize)>,
    /// Empty lists of completed writes, kept to reuse their memory.
    spare: Vec<Vec<Buf>>,
}

impl Gatherer {
    pub fn recycle(&mut self, mut completed: FileWrite) {
        completed.buffers.clear();
        self.spare.push(completed.buffers);
    }

    /// Starts the run that goes to this offset in `data`.
    pub fn start(&mut self, parts: &mut Parts, run: u64, blocks: impl Iterator<Item = Source>) {
        let mut reads: SmallVec<[Gather; 1]> = SmallVec::new();
        let mut write =
            FileWrite { file: File::Data, offset: run, buffers: self.spare.pop().unwrap_or_default() };
        for (first, block) in blocks.enumerate() {
            let (file, offset) = match block {
                Source::Overlay(Held::Memory(bytes)) => {
                    write.buffers.push(bytes);
                    continue;
                }
                Source::Overlay(Held::Journal(offset)) => (File::Journal, offset),
                Source::Overlay(Held::Direct { .. }) => {
                    unreachable!("a direct block is adopted, not written")
                }
                Source::Copied(offset) | Source::Filled(offset) => (File::Data, offset),
            };
            write.buffers.push(Buf::empty());
            match reads.last_mut() {
                Some(last) if last.continues_with(first, file, offset) => last.count += 1,
                _ => reads.push(Gather { run, first, count: 1, file, offset, attempt: Attempt::First }),
            }
        }
        if reads.is_empty() {
            return write.start(parts);
        }
        self.incomplete.insert(run, (write, reads.len()));
        reads.into_iter().for_each(|read| read.start(parts));
    }

    /// Returns the offset in `data` of a block that is lost. [`Gatherer::take_complete`] must follow.
    pub fn on_read(
        &mut self,
        parts: &mut Parts,
        read: Gather,
        result: io::Result<Buf>,
    ) -> Result<Option<u64>, StoreError> {
        let (write, in_flight) = self.incomplete.get_mut(&read.run).expect("a run waits for all its reads");
        let mut again = |attempt| {
            Gather { attempt, ..read }.start(parts);
            Ok(None)
        };
        let (bytes, lost) = match (result, read.attempt) {
            // At least one of the blocks is unreadable: read each separately.
            (Err(_), _) if read.count > 1 => {
                *in_flight += read.count - 1;
                (0..read.count).for_each(|number| read.block(number).start(parts));
                return Ok(None);
            }
            (Ok(_), Attempt::Elsewhere) => return again(Attempt::Last),
            (Ok(bytes), _) => (bytes, None),
            (Err(_), Attempt::First) => return again(Attempt::Elsewhere),
            (Err(source), Attempt::Elsewhere) => return Err(parts.disk.io_error(read.file, source)),
            (Err(error), Attempt::Last) => {
                tracing::error!(dir = parts.disk.config.dir, %error, "block_lost: it could not be read for write-back");
                (BufMut::zeroed(BLOCK_BYTES).freeze(), Some(read.run + (read.first * BLOCK_BYTES) as u64))
            }
        };
        for n in 0..read.count {
            write.buffers[read.first + n] = bytes.slice(n * BLOCK_BYTES..(n + 1) * BLOCK_BYTES);
        }
        *in_flight -= 1;
        Ok(lost)
    }

    /// The write that this read was for, if it has all its blocks.
    pub fn take_complete(&mut self, read: Gather) -> Option<FileWrite> {
        (self.incomplete[&read.run].1 == 0).then(|| self.incomplete.remove(&read.run).expect("just seen").0)
    }
}
