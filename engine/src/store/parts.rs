//! What recovery, checkpoints and scans work on: the parts of the store that describe its contents, lent for one event.

use super::chunks::Chunks;
use super::disk::Disk;
use super::pages::cache::{PageCache, Waiter};
use super::pages::{PageKind, PageSet};
use super::space::Space;
use shards::Io;
use wire::ChunkId;

pub(super) struct Parts<'a> {
    pub io: &'a mut dyn Io,
    pub disk: &'a mut Disk,
    pub chunks: &'a mut Chunks,
    pub space: &'a mut Space,
    pub pages: &'a mut PageCache,
}

impl Parts<'_> {
    /// Loads a map page for `waiter`.
    pub fn read_page(&mut self, chunk: ChunkId, number: u32, waiter: Waiter) {
        self.pages.read(self.io, self.disk, self.chunks, (chunk, number), waiter);
    }

    pub fn page_set(&mut self, kind: PageKind) -> &mut PageSet {
        match kind {
            PageKind::Index => &mut self.chunks.index.pages,
            PageKind::Units => &mut self.space.extents.pages,
            PageKind::Shares => &mut self.space.shares.pages,
            PageKind::Bases => &mut self.space.bases.counts.pages,
            PageKind::Links => &mut self.chunks.pool.links.pages,
            PageKind::Pairs => &mut self.chunks.pool.pairs.pages,
            PageKind::Remap => &mut self.disk.remap.pages,
            PageKind::Map | PageKind::Checksums | PageKind::Deltas => unreachable!("these are no page sets"),
        }
    }

    /// False for the pages of `units` that are behind the capacity, if that was reduced.
    pub fn has_page(&self, kind: PageKind, number: u64) -> bool {
        kind != PageKind::Units || number < self.space.extents.pages.written.len() as u64
    }

    /// Makes the next checkpoint write this page, even if it has not changed.
    pub fn rewrite(&mut self, kind: PageKind, number: u64) {
        if self.has_page(kind, number) {
            self.page_set(kind).touch(number as u32);
        }
    }
}
