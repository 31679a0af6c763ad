//! Loads map pages on demand, and drops unused ones.
//!
//! A page that is damaged or stale (after a second read, as the first may have failed on the way) is replaced with one
//! whose blocks are all lost. Reading them is an error until they are written again or copied from another replica. The
//! rest of the chunk, the journal's records for the page, and other chunks are not affected. The same applies to a page
//! that can't be read at all, if recovery, a checkpoint or the last replica needs it, but only if the disk can read
//! something else: a disk that is absent for a while must not cause any loss.

use super::checksums::PageCrc;
use super::{CheckpointId, MapPage, PageKind, check, map_number};
use crate::store::chunks::Chunks;
use crate::store::disk::{Disk, Op};
use crate::store::space::Space;
use crate::store::{MAP_PAGE_MEMORY, StoreConfig, StoreError};
use shards::journal::Attempt;
use shards::sabotage::{Sabotage, on};
use shards::{Buf, Io};
use std::collections::{HashMap, VecDeque};
use std::io;
use wire::{BLOCK_BYTES, ChunkId};

/// Maximum number of pages to examine when shrinking the cache.
const SWEEP: usize = 64;

/// A chunk, and the number of one of its map pages.
pub type PageId = (ChunkId, u32);

/// What waits for a page.
pub enum Waiter {
    Request { id: u64, is_last_resort: bool },
    Checkpoint,
    Recovery,
    LeakScan,
    Migration,
}

impl Waiter {
    /// Whether an unreadable page must be given up, because an error would stop the store or nothing else can help.
    fn cannot_fail(&self) -> bool {
        matches!(self, Waiter::Checkpoint | Waiter::Recovery | Waiter::Request { is_last_resort: true, .. })
    }
}

/// A read of a map page in flight.
pub struct PageRead {
    pub page: PageId,
    attempt: Attempt,
}

/// How the loading of a page has ended.
pub enum Loaded {
    /// It is in memory, or it does not exist any more.
    Done,
    /// It is in memory, and has got its first CRC, which a checkpoint must write.
    Adopted,
    /// It must be replaced ([`PageCache::give_up`]).
    Lost(StoreError),
    /// Its waiters fail, and later ones try again.
    Unreadable(io::Error),
}

#[derive(Default)]
pub struct PageCache {
    /// Pages in memory that may be dropped, oldest first.
    clock: VecDeque<PageId>,
    /// For each page being read, what waits for it.
    waiters: HashMap<PageId, Vec<Waiter>>,
}

impl PageCache {
    pub fn read(&mut self, io: &mut dyn Io, disk: &mut Disk, chunks: &Chunks, page: PageId, waiter: Waiter) {
        let waiters = self.waiters.entry(page).or_default();
        waiters.push(waiter);
        if waiters.len() == 1 {
            fetch(io, disk, chunks, page, Attempt::First);
        }
    }

    /// Returns `None` if the page is read once more; otherwise [`PageCache::take_waiters`] must follow. Fails if the
    /// disk reads nothing: an error for each request would count as damage of each chunk that is used.
    pub fn on_read(
        &mut self,
        io: &mut dyn Io,
        disk: &mut Disk,
        chunks: &mut Chunks,
        space: &Space,
        committed: CheckpointId,
        PageRead { page, attempt }: PageRead,
        result: io::Result<Buf>,
    ) -> Result<Option<Loaded>, StoreError> {
        if !chunks.get(page.0).is_some_and(|chunk| chunk.is_on_disk_only(page.1)) {
            return Ok(Some(Loaded::Done)); // The chunk was deleted meanwhile, and perhaps created again.
        }
        let again = match (result, attempt) {
            (Err(_), Attempt::First) => Attempt::Elsewhere,
            (Err(source), Attempt::Elsewhere) => return Err(disk.io_error(PageKind::Map, source)),
            (Ok(_), Attempt::Elsewhere) => Attempt::Last,
            (Err(source), Attempt::Last) if self.waiters[&page].iter().any(Waiter::cannot_fail) => {
                return Ok(Some(Loaded::Lost(disk.io_error(PageKind::Map, source))));
            }
            (Err(source), Attempt::Last) => return Ok(Some(Loaded::Unreadable(source))),
            (Ok(bytes), _) => match self.accept(chunks, space, committed, page, &bytes) {
                Ok(loaded) => return Ok(Some(loaded)),
                Err(_) if attempt == Attempt::First => Attempt::Last,
                Err(found) => {
                    let (offset, (id, number)) = (chunks[page.0].page_offset(page.1), page);
                    let expected = format!("map page {number} of chunk {id}");
                    return Ok(Some(Loaded::Lost(disk.corrupt(PageKind::Map, offset, expected, found))));
                }
            },
        };
        fetch(io, disk, chunks, page, again);
        Ok(None)
    }

    /// Verifies a page from disk and puts it into memory, or says what was found instead.
    fn accept(
        &mut self,
        chunks: &mut Chunks,
        space: &Space,
        committed: CheckpointId,
        (id, number): PageId,
        bytes: &[u8],
    ) -> Result<Loaded, &'static str> {
        let chunk = chunks.held(id);
        check(bytes, PageKind::Map, map_number(chunk.slot, number), id, committed)
            .map_err(|bad| bad.text())?;
        let (expected, crc) = (chunk.map_crcs.get(number), PageCrc::of(bytes));
        if expected != PageCrc::UNKNOWN && crc != expected && !on(Sabotage::TrustOldMapPages) {
            return Err("an older version of it: the disk has lost a write");
        }
        let page = MapPage::decode(bytes);
        if !page.extents().all(|extent| space.extents.is_referenced(extent)) {
            return Err("a version of it that names free extents");
        }
        chunk.pages.insert(number, page);
        self.clock.push_back((id, number));
        if expected != PageCrc::UNKNOWN {
            return Ok(Loaded::Done);
        }
        let (chunk, _) = chunks.change(id);
        chunk.map_crcs.set(number, crc);
        chunk.index_dirty = true;
        Ok(Loaded::Adopted)
    }

    pub fn take_waiters(&mut self, page: PageId) -> Vec<Waiter> {
        self.waiters.remove(&page).expect("a page is read for somebody")
    }

    /// Replaces a page with one whose blocks are lost. A leak scan must find the extents that it named. Returns false
    /// if a request is about to replace all of these blocks, so that there is no damage to report.
    pub fn give_up(chunks: &mut Chunks, (id, number): PageId, error: &StoreError) -> bool {
        tracing::error!(%error, chunk = id.0, page = number, "map_page_lost: 2 MiB of the chunk are lost on this server");
        let (chunk, _) = chunks.change(id);
        chunk.pages.insert(number, MapPage::lost());
        chunk.dirty |= 1 << number;
        !chunk.locks.held().any(|lock| lock.replaces_page(number))
    }

    /// A checkpoint writes a page that was created in memory, so that it may be dropped later.
    pub fn list(&mut self, page: PageId) {
        self.clock.push_back(page);
    }

    /// Drops clean pages that were not used since the last sweep, while the cache exceeds its budget.
    pub fn shrink(&mut self, config: &StoreConfig, chunks: &mut Chunks, committed: CheckpointId) {
        let max = (config.map_cache_bytes / MAP_PAGE_MEMORY) as usize;
        for _ in 0..SWEEP {
            if self.clock.len() <= max {
                return;
            }
            let (id, number) = self.clock.pop_front().expect("more than the maximum");
            let is_original = chunks.pending.is_original(id);
            // The list still has pages that were emptied, and those of deleted chunks.
            let Some(chunk) = chunks.get_mut(id) else { continue };
            let is_needed = is_original || chunk.needs_page(number);
            let Some(page) = chunk.pages.get_mut(number) else { continue };
            // Until its checkpoint is committed, only the old version of the page can be read from disk.
            if !is_needed && !page.used && page.checkpoint <= committed {
                chunk.drop_page(number);
            } else {
                page.used = false;
                self.clock.push_back((id, number));
            }
        }
    }
}

fn fetch(io: &mut dyn Io, disk: &mut Disk, chunks: &Chunks, page: PageId, attempt: Attempt) {
    let op = Op::MapPage(PageRead { page, attempt });
    match attempt {
        Attempt::Elsewhere => disk.probe(io, PageKind::Map, op),
        _ => disk.read(io, PageKind::Map, chunks[page.0].page_offset(page.1), BLOCK_BYTES, op),
    }
}
