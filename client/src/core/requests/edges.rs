//! Reads the blocks in front of a writer that appends in small pieces (`file/edges.rs`).
//!
//! The read runs beside a write, and takes no lock. So nobody waits for it, also if a block is damaged: a write that comes
//! too soon reads its edge itself, and voids the answer for its blocks.

use super::{Answer, Ended, Kind, Step, Task, done, spawn, waits};
use crate::core::context::Context;
use crate::core::file::Blocks;
use crate::core::transfers::{self, BLOCK};
use shards::{BLOCK_BYTES, Buf};
use std::ops::Range;
use wire::FileId;

/// Blocks that are read at once.
const WINDOW: u64 = 8;

/// A write of these bytes has begun in a kept block. Gets the block in which a further one of its length would end.
pub fn read_ahead(cx: &mut Context, file: FileId, written: Range<u64>) {
    let f = &cx.files[file];
    let next = written.end.div_ceil(BLOCK);
    let last = next.max(written.end.saturating_add(written.end - written.start) / BLOCK);
    // A writer of large pieces overwrites the blocks between its edges.
    let (from, count) = if last - next < WINDOW { (next, WINDOW) } else { (last, 1) };
    let Some(first) = (from..=last).find(|block| !f.changes.edges().contains(*block)) else { return };
    // Nothing is read behind the size, nor in another chunk, whose map a write may be about to need.
    let chunk_end = written.end.next_multiple_of(f.chunk_bytes());
    let end = (first + count).min(f.size.bytes().min(chunk_end).div_ceil(BLOCK));
    let missing = (first..end).take_while(|block| !f.changes.edges().contains(*block)).count() as u64;
    if missing > 0 && !f.changes.delegation().is_doubtful(f.chunk_at(first * BLOCK)) {
        spawn(cx, ReadEdges { file, blocks: first..first + missing });
    }
}

pub struct ReadEdges {
    pub file: FileId,
    blocks: Blocks,
}

impl Kind for ReadEdges {
    type Wait = Answer;

    fn start(&mut self, cx: &mut Context, task: &mut Task) -> Step<Self::Wait> {
        let Range { start, end } = self.blocks;
        if !cx.files[self.file].changes.await_edges(start..end, task.id()) {
            return done(());
        }
        cx.files.charge_edges(self.file);
        cx.counters.stats.edge_reads += end - start;
        transfers::try_read(cx, task.id(), self.file, start * BLOCK..end * BLOCK);
        waits(Answer)
    }

    /// After a failure the blocks stay awaited, so they are not read ahead again.
    fn resume(&mut self, cx: &mut Context, task: &mut Task, _: Self::Wait, ended: Ended) -> Step<Self::Wait> {
        if let (Ok(data), Some(f)) = (ended.result::<Buf>(), cx.files.get_mut(self.file)) {
            for (block, data) in self.blocks.clone().zip(data.chunks_exact(BLOCK_BYTES)) {
                f.changes.fill_edge(block, task.id(), data);
            }
        }
        done(())
    }
}
