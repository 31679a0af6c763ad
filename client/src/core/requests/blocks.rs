//! Writes and zeroes bytes at any offset, on top of transfers of whole blocks. The caller holds the file, and has locked
//! the blocks.

use super::{Ended, Kind, Step, Task, done, done_as};
use super::{cache, discards, edges};
use crate::core::context::Context;
use crate::core::file::File;
use crate::core::transfers::{BLOCK, Job};
use shards::Buf;
use shards::BufMut;
use std::ops::Range;
use strum::IntoStaticStr;
use wire::FileId;

/// Chunks that are zeroed at once. A range may have billions, and each takes memory.
const ZEROED_AT_ONCE: u64 = 256;

fn block_start(offset: u64) -> u64 {
    offset / BLOCK * BLOCK
}

fn block_end(offset: u64) -> u64 {
    offset.next_multiple_of(BLOCK)
}

/// Writes bytes, and completes the edges with what is stored.
pub fn write<W>(cx: &mut Context, task: &Task, file: FileId, offset: u64, data: Buf, wait: W) -> Step<W> {
    let (f, end) = (&cx.files[file], offset + data.len() as u64);
    let (from, to) = (block_start(offset), block_end(end));
    if (from, to) == (offset, end) {
        return task.transfer(cx, file, from..to, Job::Write(data), wait);
    }
    f.key().check_partial_block()?;
    let head = (from < offset && from < f.size.bytes()).then_some(from);
    let tail = (end < to && end < f.size.bytes()).then_some(to - BLOCK).filter(|tail| Some(*tail) != head);
    let continues = head.is_some() && f.changes.edges().get(from / BLOCK).is_some();
    let mut wanted: Vec<Range<u64>> = Vec::new();
    let mut edges = Vec::new();
    for at in head.into_iter().chain(tail) {
        match (f.changes.edges().get(at / BLOCK), wanted.last_mut()) {
            (Some(kept), _) => edges.push((at, kept.clone())),
            (None, Some(neighbour)) if neighbour.end == at => neighbour.end += BLOCK,
            (None, _) => wanted.push(at..at + BLOCK),
        }
    }
    if continues {
        edges::read_ahead(cx, file, offset..end);
    }
    task.call(cx, WritePartial { file, offset, data, wanted, edges, tail: None }, wait)
}

pub struct WritePartial {
    pub file: FileId,
    offset: u64,
    data: Buf,
    /// The bytes of the edge blocks that are still to be read.
    wanted: Vec<Range<u64>>,
    /// The edge blocks that are known, by their offsets.
    edges: Vec<(u64, Buf)>,
    /// Number and new contents of the last block, if the write ends within it.
    tail: Option<(u64, Buf)>,
}

#[derive(Clone, Copy, PartialEq, Eq, IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub enum EdgeWait {
    Read,
    Write,
}

fn read_edge(cx: &mut Context, task: &Task, file: FileId, bytes: Range<u64>) -> Step<EdgeWait> {
    cx.counters.stats.edge_reads += (bytes.end - bytes.start) / BLOCK;
    cache::read_blocks(cx, task, file, bytes, EdgeWait::Read)
}

impl Kind for WritePartial {
    type Wait = EdgeWait;

    fn start(&mut self, cx: &mut Context, task: &mut Task) -> Step<Self::Wait> {
        if let Some(bytes) = self.wanted.last() {
            return read_edge(cx, task, self.file, bytes.clone());
        }
        let end = self.offset + self.data.len() as u64;
        let (from, to) = (block_start(self.offset), block_end(end));
        let whole =
            complete(from, to, self.offset, std::mem::take(&mut self.data), std::mem::take(&mut self.edges));
        // A copy, because a view would keep all the memory of the write.
        self.tail =
            (end < to).then(|| (to / BLOCK - 1, Buf::from_slice(&whole[(to - BLOCK - from) as usize..])));
        task.transfer(cx, self.file, from..to, Job::Write(whole), EdgeWait::Write)
    }

    fn resume(
        &mut self,
        cx: &mut Context,
        task: &mut Task,
        wait: Self::Wait,
        ended: Ended,
    ) -> Step<Self::Wait> {
        let data: Buf = ended.result()?;
        if wait == EdgeWait::Read {
            self.edges.push((self.wanted.pop().expect("it was read").start, data));
            return self.start(cx, task);
        }
        // The next write of a sequential writer begins in this block.
        if let Some((block, data)) = self.tail.take() {
            cx.files[self.file].changes.keep_edge(block, data);
            cx.files.charge_edges(self.file);
        }
        done(())
    }
}

/// Zeroes bytes within one block.
pub struct ZeroEdge {
    pub file: FileId,
    bytes: Range<u64>,
}

impl Kind for ZeroEdge {
    type Wait = EdgeWait;

    fn start(&mut self, cx: &mut Context, task: &mut Task) -> Step<Self::Wait> {
        if self.bytes.is_empty() {
            done(())
        } else {
            cx.files[self.file].key().check_partial_block()?;
            read_edge(cx, task, self.file, block_start(self.bytes.start)..block_end(self.bytes.end))
        }
    }

    fn resume(
        &mut self,
        cx: &mut Context,
        task: &mut Task,
        wait: Self::Wait,
        ended: Ended,
    ) -> Step<Self::Wait> {
        let (old, start) = (ended.result::<Buf>()?, block_start(self.bytes.start));
        let range = (self.bytes.start - start) as usize..(self.bytes.end - start) as usize;
        if wait == EdgeWait::Write || shards::is_zero(&old[range.clone()]) {
            return done(());
        }
        let mut block = BufMut::from_slice(&old);
        block[range].fill(0);
        task.transfer(cx, self.file, start..start + BLOCK, Job::Write(block.freeze()), EdgeWait::Write)
    }
}

/// Rewrites the edges, and frees the space of whole blocks. `bytes` shrinks to what is left.
pub struct ZeroRange {
    pub file: FileId,
    bytes: Range<u64>,
    /// Of a discard: the chunks whose data it covers, and whose blocks are all locked.
    whole: Option<Range<u32>>,
}

#[derive(Clone, Copy, PartialEq, Eq, IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub enum ZeroWait {
    Edge,
    Drop,
    Blocks,
}

impl ZeroRange {
    /// All chunks stay.
    pub fn new(file: FileId, bytes: Range<u64>) -> ZeroRange {
        ZeroRange { file, bytes, whole: None }
    }

    /// Drops the `whole` chunks, and later the others if they are empty.
    pub fn discard(file: FileId, bytes: Range<u64>, whole: Range<u32>) -> ZeroRange {
        ZeroRange { file, bytes, whole: Some(whole) }
    }

    /// The bytes of the next step, and their chunks.
    fn batch(&self, f: &File) -> (Range<u64>, Range<u32>) {
        let first = f.chunk_at(self.bytes.start);
        let end = self.bytes.end.min((u64::from(first) + ZEROED_AT_ONCE) * f.chunk_bytes());
        (self.bytes.start..end, first..f.chunk_at(end - 1).saturating_add(1))
    }

    fn zero_batch(&self, cx: &mut Context, task: &Task) -> Step<ZeroWait> {
        let (bytes, _) = self.batch(&cx.files[self.file]);
        task.transfer(cx, self.file, bytes, Job::Zero, ZeroWait::Blocks)
    }
}

impl Kind for ZeroRange {
    type Wait = ZeroWait;

    fn start(&mut self, cx: &mut Context, task: &mut Task) -> Step<Self::Wait> {
        let (file, Range { start, end }) = (self.file, self.bytes.clone());
        let f = &cx.files[file];
        if start >= end {
            done(())
        } else if !start.is_multiple_of(BLOCK) {
            self.bytes.start = block_end(start).min(end);
            task.call(cx, ZeroEdge { file, bytes: start..self.bytes.start }, ZeroWait::Edge)
        } else if !end.is_multiple_of(BLOCK) {
            self.bytes.end = block_start(end);
            task.call(cx, ZeroEdge { file, bytes: self.bytes.end..end }, ZeroWait::Edge)
        } else if let Some(whole) = &self.whole {
            let (_, indexes) = self.batch(f);
            let indexes = indexes.start.max(whole.start)..indexes.end.min(whole.end);
            task.call(cx, discards::DropChunks::new(file, indexes), ZeroWait::Drop)
        } else {
            self.zero_batch(cx, task)
        }
    }

    fn resume(
        &mut self,
        cx: &mut Context,
        task: &mut Task,
        wait: Self::Wait,
        ended: Ended,
    ) -> Step<Self::Wait> {
        ended.status()?;
        // What was dropped is a hole now, and takes no request to a chunk server.
        if wait == ZeroWait::Drop {
            return self.zero_batch(cx, task);
        }
        if wait == ZeroWait::Blocks {
            let (bytes, indexes) = self.batch(&cx.files[self.file]);
            if self.whole.is_some() {
                discards::note(cx, self.file, indexes.clone());
            }
            if bytes.end < self.bytes.end {
                cx.files[self.file].maps.forget_holes(indexes.start..=indexes.end - 1);
            }
            self.bytes.start = bytes.end;
        }
        self.start(cx, task)
    }
}

/// Zeroes a range within one chunk. A shared chunk that has a hole there stays shared.
pub struct EnsureZero {
    pub file: FileId,
    pub bytes: Range<u64>,
}

#[derive(Clone, Copy, PartialEq, Eq, IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub enum EnsureWait {
    Holes,
    FirstEdge,
    Zeroing,
}

impl Kind for EnsureZero {
    type Wait = EnsureWait;

    fn start(&mut self, cx: &mut Context, task: &mut Task) -> Step<Self::Wait> {
        let (file, inner) = (self.file, block_end(self.bytes.start)..block_start(self.bytes.end));
        match inner.is_empty() {
            true => task.call(cx, ZeroRange::new(file, self.bytes.clone()), EnsureWait::Zeroing),
            false => task.transfer(cx, file, inner, Job::Find, EnsureWait::Holes),
        }
    }

    fn resume(
        &mut self,
        cx: &mut Context,
        task: &mut Task,
        wait: Self::Wait,
        ended: Ended,
    ) -> Step<Self::Wait> {
        let Range { start, end } = self.bytes;
        let (bytes, next) = match wait {
            EnsureWait::Holes => match shards::is_zero(&ended.result::<Buf>()?) {
                true => (start..block_end(start), EnsureWait::FirstEdge),
                false => (start..end, EnsureWait::Zeroing),
            },
            EnsureWait::FirstEdge => ended.status().map(|()| (block_start(end)..end, EnsureWait::Zeroing))?,
            EnsureWait::Zeroing => return done_as(ended),
        };
        task.call(cx, ZeroRange::new(self.file, bytes), next)
    }
}

/// Builds the whole blocks `from..to` from `data` at `offset` and the old contents of the edge blocks.
fn complete(from: u64, to: u64, offset: u64, data: Buf, edges: Vec<(u64, Buf)>) -> Buf {
    let len = (to - from) as usize;
    let data = match data.try_into_mut() {
        // Only zeros are missing at the end, and the buffer has the room for them.
        Ok(own) if offset == from && edges.is_empty() && own.capacity() >= len => return padded(own, len),
        Ok(own) => own.freeze(),
        Err(data) => data,
    };
    let mut whole = BufMut::zeroed(len);
    for (at, bytes) in &edges {
        let at = (at - from) as usize;
        whole[at..at + bytes.len()].copy_from_slice(bytes);
    }
    let at = (offset - from) as usize;
    whole[at..at + data.len()].copy_from_slice(&data);
    whole.freeze()
}

fn padded(mut data: BufMut, len: usize) -> Buf {
    let used = data.len();
    data.set_len(len);
    data[used..].fill(0);
    data.freeze()
}
