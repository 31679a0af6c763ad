//! Loads map pages on demand, and drops unused ones.
//!
//! A page that is damaged or stale (after a second read, as the first may have failed on the way) is replaced with one
//! whose blocks are all lost. Reading them is an error until they are written again or copied from another replica. The
//! rest of the chunk, the journal's records for the page, and other chunks are not affected. The same applies to a page
//! that can't be read at all, if recovery, a checkpoint or the last replica needs it, but only if the disk can read
//! something else: a disk that is absent for a while must not cause any loss.
//!
//! The copy on the SSD (copy.rs) is asked first. The scrub must verify `maps`, so it asks the copy last.

use super::checksums::PageCrc;
use super::{CheckpointId, INDEX_ENTRIES, MapPage, PageKind, check, map_number};
use crate::store::chunks::Chunks;
use crate::store::disk::{Disk, Op};
use crate::store::space::Space;
use crate::store::{MAP_PAGE_MEMORY, MapStat, StoreConfig, StoreError};
use shards::journal::Attempt;
use shards::sabotage::{Sabotage, on};
use shards::{Buf, Io};
use std::collections::{HashMap, VecDeque};
use std::io;
use std::ops::ControlFlow;
use wire::{BLOCK_BYTES, ChunkId};

/// Maximum number of pages to examine when shrinking the cache.
const SWEEP: usize = 64;

/// A chunk, and the number of one of its map pages.
pub type PageId = (ChunkId, u32);

/// What waits for a page.
pub enum Waiter {
    Request { id: u64, need: Need },
    Checkpoint,
    Recovery,
    LeakScan,
    Migration,
}

/// What a request needs a page for.
#[derive(Clone, Copy, PartialEq)]
pub enum Need {
    Usual,
    /// No other replica can help.
    LastResort,
    /// To verify the disk.
    Scrub,
}

impl Waiter {
    /// Whether an unreadable page must be given up, because an error would stop the store or nothing else can help.
    fn cannot_fail(&self) -> bool {
        matches!(self, Waiter::Checkpoint | Waiter::Recovery | Waiter::Request { need: Need::LastResort, .. })
    }
}

/// A read of a map page in flight.
pub struct PageRead {
    pub page: PageId,
    source: Source,
}

enum Source {
    /// The copy on the SSD. With an error if `maps` has failed already.
    Copy(Option<Loaded>),
    /// `maps`, and whether the copy is still to be asked.
    Maps(Attempt, bool),
}

/// How the loading of a page has ended.
pub enum Loaded {
    /// It is in memory, or it does not exist any more.
    Done,
    /// It is in memory, and a checkpoint must write its first CRC, or the page itself because only the copy had it.
    Changed,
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
    misses: u64,
    copy_hits: u64,
}

impl PageCache {
    pub fn read(&mut self, io: &mut dyn Io, disk: &mut Disk, chunks: &Chunks, page: PageId, waiter: Waiter) {
        let is_scrub = matches!(waiter, Waiter::Request { need: Need::Scrub, .. });
        let waiters = self.waiters.entry(page).or_default();
        waiters.push(waiter);
        if waiters.len() == 1 {
            self.misses += u64::from(!is_scrub);
            // Without a CRC, nothing would tell an old version in the copy.
            let has_copy = disk.map_copy.is_some() && chunks[page.0].map_crcs.get(page.1) != PageCrc::UNKNOWN;
            let source = if has_copy && !is_scrub {
                Source::Copy(None)
            } else {
                Source::Maps(Attempt::First, has_copy)
            };
            fetch(io, disk, chunks, PageRead { page, source });
        }
    }

    pub fn stat(&self, config: &StoreConfig) -> MapStat {
        let (used_bytes, size_bytes) = (self.clock.len() as u64 * MAP_PAGE_MEMORY, config.map_cache_bytes);
        MapStat { misses: self.misses, copy_hits: self.copy_hits, used_bytes, size_bytes }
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
        PageRead { page, source }: PageRead,
        result: io::Result<Buf>,
    ) -> Result<Option<Loaded>, StoreError> {
        if !chunks.get(page.0).is_some_and(|chunk| chunk.is_on_disk_only(page.1)) {
            return Ok(Some(Loaded::Done)); // The chunk was deleted meanwhile, and perhaps created again.
        }
        let next = match source {
            Source::Copy(failed) => {
                let accepted =
                    result.ok().and_then(|bytes| self.accept(chunks, space, committed, page, &bytes).ok());
                match (accepted, failed) {
                    (Some(loaded), None) => {
                        self.copy_hits += 1;
                        return Ok(Some(loaded));
                    }
                    (Some(_), Some(_)) => {
                        tracing::warn!(
                            chunk = page.0.0,
                            page = page.1,
                            "map_page_restored: from its copy on the SSD"
                        );
                        chunks.change(page.0).0.rewrite_page(page.1);
                        return Ok(Some(Loaded::Changed));
                    }
                    (None, Some(failed)) => return Ok(Some(failed)),
                    (None, None) => Source::Maps(Attempt::First, false),
                }
            }
            Source::Maps(attempt, has_copy) => {
                let read = result.as_ref().ok().cloned();
                match self.on_read_of_maps(disk, chunks, space, committed, page, attempt, result)? {
                    ControlFlow::Continue(attempt) => Source::Maps(attempt, has_copy),
                    ControlFlow::Break(failed @ (Loaded::Lost(_) | Loaded::Unreadable(_))) => {
                        match has_copy {
                            true => Source::Copy(Some(failed)),
                            false => return Ok(Some(failed)),
                        }
                    }
                    ControlFlow::Break(loaded) => {
                        let number = map_number(chunks[page.0].slot, page.1);
                        disk.copy_map_page(io, number, read.expect("it was accepted"));
                        return Ok(Some(loaded));
                    }
                }
            }
        };
        fetch(io, disk, chunks, PageRead { page, source: next });
        Ok(None)
    }

    /// Returns how the loading has ended, or the next attempt.
    fn on_read_of_maps(
        &mut self,
        disk: &Disk,
        chunks: &mut Chunks,
        space: &Space,
        committed: CheckpointId,
        page: PageId,
        attempt: Attempt,
        result: io::Result<Buf>,
    ) -> Result<ControlFlow<Loaded, Attempt>, StoreError> {
        use ControlFlow::{Break, Continue};
        Ok(match (result, attempt) {
            (Err(_), Attempt::First) => Continue(Attempt::Elsewhere),
            (Err(source), Attempt::Elsewhere) => return Err(disk.io_error(PageKind::Map, source)),
            (Ok(_), Attempt::Elsewhere) => Continue(Attempt::Last),
            (Err(source), Attempt::Last) if self.waiters[&page].iter().any(Waiter::cannot_fail) => {
                Break(Loaded::Lost(disk.io_error(PageKind::Map, source)))
            }
            (Err(source), Attempt::Last) => Break(Loaded::Unreadable(source)),
            (Ok(bytes), _) => match self.accept(chunks, space, committed, page, &bytes) {
                Ok(loaded) => Break(loaded),
                Err(_) if attempt == Attempt::First => Continue(Attempt::Last),
                Err(found) => {
                    let (offset, (id, number)) = (chunks[page.0].page_offset(page.1), page);
                    let expected = format!("map page {number} of chunk {id}");
                    Break(Loaded::Lost(disk.corrupt(PageKind::Map, offset, expected, found)))
                }
            },
        })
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
        let slot = chunks[id].slot;
        check(bytes, PageKind::Map, map_number(slot, number), id, committed).map_err(|bad| bad.text())?;
        let (expected, crc) = (chunks[id].map_crcs.get(number), PageCrc::of(bytes));
        if expected != PageCrc::UNKNOWN && crc != expected && !on(Sabotage::TrustOldMapPages) {
            return Err("an older version of it: the disk has lost a write");
        }
        let mut page = MapPage::decode(bytes);
        chunks.deltas.apply(map_number(slot, number), &mut page);
        if !page.extents().all(|extent| space.extents.is_referenced(extent)) {
            return Err("a version of it that names free extents");
        }
        let chunk = chunks.held(id);
        chunk.pages.insert(number, page);
        chunk.note_partial_extents(number);
        self.clock.push_back((id, number));
        if expected != PageCrc::UNKNOWN {
            return Ok(Loaded::Done);
        }
        chunk.map_crcs.set(number, crc);
        chunks.index.pages.touch(slot / INDEX_ENTRIES);
        Ok(Loaded::Changed)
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
    #[inline]
    pub fn shrink(&mut self, config: &StoreConfig, chunks: &mut Chunks, committed: CheckpointId) {
        if self.clock.len() as u64 * MAP_PAGE_MEMORY > config.map_cache_bytes {
            self.sweep((config.map_cache_bytes / MAP_PAGE_MEMORY) as usize, chunks, committed);
        }
    }

    #[inline(never)]
    fn sweep(&mut self, max: usize, chunks: &mut Chunks, committed: CheckpointId) {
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

fn fetch(io: &mut dyn Io, disk: &mut Disk, chunks: &Chunks, read: PageRead) {
    let (chunk, number) = (&chunks[read.page.0], read.page.1);
    match read.source {
        Source::Copy(_) => {
            let copy = disk.map_copy.as_ref().expect("a store keeps its copy");
            let (file, offset) = (copy.file, copy.offset(map_number(chunk.slot, number)));
            io.read(file, offset, BLOCK_BYTES, disk.expect(Op::MapPage(read)));
        }
        Source::Maps(Attempt::Elsewhere, _) => disk.probe(io, PageKind::Map, Op::MapPage(read)),
        Source::Maps(..) => {
            disk.read(io, PageKind::Map, chunk.page_offset(number), BLOCK_BYTES, Op::MapPage(read))
        }
    }
}
