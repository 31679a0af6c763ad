//! Loads map pages on demand, and drops unused ones.
//!
//! A page that is damaged or stale (after a second read, as the first may have failed on the way) is replaced with one
//! whose blocks are all lost. Reading them is an error until they are written again or copied from another replica. The
//! rest of the chunk, the journal's records for the page, and other chunks are not affected. The same applies to a page
//! that can't be read at all, if recovery, a checkpoint or the last replica needs it, but only if the disk can read
//! something else: a disk that is absent for a while must not cause any loss.
//!
//! The copy on the SSD (copy.rs) is asked first. The scrub must verify `maps`, so it asks the copy last. A shared
//! page that both have lost is taken from a sharer that has it in memory.

use super::checksums::PageCrc;
use super::{CheckpointId, MapPage, PAIR_BYTES, PageKind, check, map_number, owner_of};
use crate::store::chunks::Chunks;
use crate::store::disk::{Disk, Op};
use crate::store::space::Space;
use crate::store::{MAP_PAGE_MEMORY, MapStat, StoreError, sharing};
use shards::journal::Attempt;
use shards::mutant::{Mutant, on};
use shards::{Buf, Io};
use std::collections::{BTreeSet, HashMap, VecDeque};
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
    CountScan,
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

/// Where a map page is in `maps`.
#[derive(Clone, Copy, PartialEq)]
pub struct Stored {
    /// The number of its pair, by which the delta log knows it.
    pub pair: u64,
    /// The offset of the block to which its deltas apply. `None`: they apply to an empty page.
    pub offset: Option<u64>,
    pub crc: PageCrc,
    /// The version that its deltas name, if the page is pooled.
    version: Option<u32>,
}

impl Stored {
    pub fn of(chunks: &Chunks, (id, number): PageId) -> Stored {
        let chunk = &chunks[id];
        let in_slot = map_number(chunk.slot, number);
        let Some((pair, entry)) = chunks.pool.find(in_slot) else {
            let offset = Some(chunk.offset_in_slot(number));
            return Stored { pair: in_slot, offset, crc: chunk.map_crcs.get(number), version: None };
        };
        let offset = entry.source.map(|block| u64::from(block.0) * BLOCK_BYTES as u64);
        Stored { pair: pair.0.into(), offset, crc: entry.crc, version: Some(entry.version) }
    }

    /// The offset to read. For a page without a block, that read only ends the wait. Its pair is then rarely more than
    /// preallocated space, for which no disk is asked.
    fn offset_to_read(self) -> u64 {
        self.offset.unwrap_or(self.pair * PAIR_BYTES as u64)
    }

    /// The pair that has its block.
    fn source_pair(self) -> u64 {
        self.offset_to_read() / PAIR_BYTES as u64
    }
}

/// A read of a map page in flight.
pub struct PageRead {
    pub page: PageId,
    /// As it was when the read began.
    stored: Stored,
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
    /// It is in memory, and a checkpoint must write it, because `maps` has lost it.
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
    /// About how many of them have gone to a fork, and are listed again there.
    dropped: usize,
    /// The pairs of lost pages whose other sharers were reported.
    reported: BTreeSet<u64>,
    /// For each page being read, what waits for it.
    waiters: HashMap<PageId, Vec<Waiter>>,
    misses: u64,
    copy_hits: u64,
}

impl PageCache {
    pub fn read(&mut self, io: &mut dyn Io, disk: &mut Disk, chunks: &Chunks, page: PageId, waiter: Waiter) {
        let is_scrub = matches!(waiter, Waiter::Request { need: Need::Scrub, .. });
        let is_background = matches!(waiter, Waiter::CountScan | Waiter::Migration);
        let waiters = self.waiters.entry(page).or_default();
        waiters.push(waiter);
        if waiters.len() == 1 {
            let stored = Stored::of(chunks, page);
            self.misses += u64::from(!is_scrub && !is_background && stored.offset.is_some());
            begin(io, disk, page, stored, is_scrub);
        }
    }

    fn in_memory(&self) -> usize {
        self.clock.len().saturating_sub(self.dropped)
    }

    pub fn stat(&self, disk: &Disk) -> MapStat {
        let used_bytes = self.in_memory() as u64 * MAP_PAGE_MEMORY + disk.remap.memory_bytes();
        let size_bytes = disk.config.map_cache_bytes;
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
        PageRead { page, stored, source }: PageRead,
        result: io::Result<Buf>,
    ) -> Result<Option<Loaded>, StoreError> {
        if !chunks.get(page.0).is_some_and(|chunk| chunk.is_on_disk_only(page.1)) {
            return Ok(Some(Loaded::Done)); // The chunk was deleted meanwhile, and perhaps created again.
        }
        let present = Stored::of(chunks, page);
        if stored != present {
            // A checkpoint has written the page for another sharer.
            begin(io, disk, page, present, false);
            return Ok(None);
        }
        let unread = match stored.offset {
            None => Some(MapPage::default()),
            Some(offset) => chunks.pool.being_written(offset).map(|bytes| MapPage::decode(bytes)),
        };
        if let Some(source) = unread {
            let loaded = self.insert(chunks, space, page, stored, source).map(|()| Loaded::Done);
            return Ok(Some(loaded.unwrap_or_else(|found| lost(disk, page, stored, found))));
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
                    (None, Some(failed)) => {
                        return Ok(Some(self.restore_from_sharer(chunks, page).unwrap_or(failed)));
                    }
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
                            false => {
                                return Ok(Some(self.restore_from_sharer(chunks, page).unwrap_or(failed)));
                            }
                        }
                    }
                    ControlFlow::Break(loaded) => {
                        disk.copy_map_page(io, stored.source_pair(), read.expect("it was accepted"));
                        return Ok(Some(loaded));
                    }
                }
            }
        };
        fetch(io, disk, PageRead { page, stored, source: next });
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
                Err(found) => Break(lost(disk, page, Stored::of(chunks, page), found)),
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
        let stored = Stored::of(chunks, (id, number));
        // A pooled page names the chunk that has written it. Its CRC proves that it is the right one.
        let owner = if stored.version.is_some() { owner_of(bytes) } else { id };
        check(bytes, PageKind::Map, stored.source_pair(), owner, committed).map_err(|bad| bad.text())?;
        let crc = PageCrc::of(bytes);
        let has_crc = stored.crc != PageCrc::UNKNOWN || stored.version.is_some();
        if has_crc && crc != stored.crc && !on(Mutant::TrustOldMapPages) {
            return Err("an older version of it: the disk has lost a write");
        }
        self.insert(chunks, space, (id, number), stored, MapPage::decode(bytes))?;
        if !has_crc {
            chunks.held(id).map_crcs.set(number, crc);
        }
        Ok(Loaded::Done)
    }

    /// Applies the deltas of a page to its verified source, and puts the result into memory.
    fn insert(
        &mut self,
        chunks: &mut Chunks,
        space: &Space,
        (id, number): PageId,
        stored: Stored,
        mut page: MapPage,
    ) -> Result<(), &'static str> {
        page.written = stored.version.map_or(page.written, |version| CheckpointId(version.into()));
        chunks.deltas.apply(stored.pair, &mut page);
        if !page.extents().all(|extent| space.extents.is_referenced(extent)) {
            return Err("a version of it that names free extents");
        }
        page.is_shared = chunks.pool.is_shared(map_number(chunks[id].slot, number));
        self.keep(chunks, (id, number), page);
        Ok(())
    }

    fn keep(&mut self, chunks: &mut Chunks, (id, number): PageId, mut page: MapPage) {
        page.listed = true;
        let chunk = chunks.held(id);
        chunk.pages.insert(number, Box::new(page));
        chunk.note_partial_extents(number);
        self.list((id, number));
    }

    fn restore_from_sharer(&mut self, chunks: &mut Chunks, (id, number): PageId) -> Option<Loaded> {
        let page =
            sharing::other_sharers(chunks, (id, number)).find_map(|other| chunks[other].pages.get(number))?;
        let page = page.clone();
        tracing::warn!(chunk = id.0, page = number, "map_page_restored: from a chunk that shares it");
        self.keep(chunks, (id, number), page);
        chunks.change(id).0.rewrite_page(number);
        Some(Loaded::Changed)
    }

    pub fn take_waiters(&mut self, page: PageId) -> Vec<Waiter> {
        self.waiters.remove(&page).expect("a page is read for somebody")
    }

    /// Replaces a page with one whose blocks are lost. A leak scan must find the extents that it named. Returns the chunks
    /// whose damage is to be reported: its own, unless a request is about to replace all of these blocks, and all that
    /// share the page. These give it up when they read it.
    pub fn give_up(&mut self, chunks: &mut Chunks, (id, number): PageId, error: &StoreError) -> Vec<ChunkId> {
        tracing::error!(%error, chunk = id.0, page = number, "map_page_lost: 2 MiB of the chunk are lost on this server");
        let handle = chunks[id].handle();
        let is_replaced = chunks[id].locks.held().any(|lock| lock.replaces_page(number));
        let mut damaged: Vec<_> = (!is_replaced).then_some(id).into_iter().collect();
        damaged
            .extend(chunks.pending.clones_of(id).filter(|clone| chunks.pending.source_of(*clone).is_some()));
        let in_slot = map_number(handle.slot, number);
        if let Some((pair, _)) = chunks.pool.find(in_slot) {
            if !chunks.pool.is_shared(in_slot) {
                self.reported.remove(&pair.0.into());
            } else if self.reported.insert(pair.0.into()) {
                damaged.extend(sharing::other_sharers(chunks, (id, number)));
            }
            sharing::forget_page(chunks, handle, number);
        }
        let (chunk, _) = chunks.change(handle);
        chunk.pages.insert(number, Box::new(MapPage::lost()));
        chunk.dirty |= 1 << number;
        damaged
    }

    /// A listed page has left its chunk's memory.
    pub fn note_dropped(&mut self) {
        self.dropped += 1;
    }

    /// Lets a page be dropped later. One that was created in memory is listed when a checkpoint saves it.
    pub fn list(&mut self, page: PageId) {
        self.clock.push_back(page);
    }

    /// Drops clean pages that were not used since the last sweep, while the cache exceeds what the remap table leaves of
    /// its budget.
    #[inline]
    pub fn shrink(&mut self, disk: &Disk, chunks: &mut Chunks, committed: CheckpointId) {
        let all = disk.config.map_cache_bytes;
        let budget = all - disk.remap.memory_bytes().min(all / 2);
        if self.clock.len() as u64 * MAP_PAGE_MEMORY > budget {
            self.sweep((budget / MAP_PAGE_MEMORY) as usize, chunks, committed);
        }
    }

    #[inline(never)]
    fn sweep(&mut self, max: usize, chunks: &mut Chunks, committed: CheckpointId) {
        for _ in 0..SWEEP {
            if self.clock.len() <= max {
                return;
            }
            let is_full = self.in_memory() > max;
            let (id, number) = self.clock.pop_front().expect("more than the maximum");
            let is_source = chunks.pending.is_original(id) || chunks.watches.needs_pages_of(id);
            // The list still has pages that were emptied or have gone to a fork, and those of deleted chunks.
            let Some(chunk) = chunks.get_mut(id).filter(|chunk| chunk.pages.contains(number)) else {
                self.dropped = self.dropped.saturating_sub(1);
                continue;
            };
            let is_needed = !is_full || is_source || chunk.needs_page(number);
            let page = chunk.pages.get_mut(number).expect("just seen");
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

fn lost(disk: &Disk, (id, number): PageId, stored: Stored, found: &str) -> Loaded {
    let expected = format!("map page {number} of chunk {id}");
    Loaded::Lost(disk.corrupt(PageKind::Map, stored.offset_to_read(), expected, found))
}

fn begin(io: &mut dyn Io, disk: &mut Disk, page: PageId, stored: Stored, is_scrub: bool) {
    // Without a CRC, nothing would tell an old version in the copy.
    let has_copy = disk.map_copy.is_some() && (stored.crc != PageCrc::UNKNOWN || stored.offset.is_none());
    let source =
        if has_copy && !is_scrub { Source::Copy(None) } else { Source::Maps(Attempt::First, has_copy) };
    fetch(io, disk, PageRead { page, stored, source });
}

fn fetch(io: &mut dyn Io, disk: &mut Disk, read: PageRead) {
    match read.source {
        Source::Copy(_) => {
            let copy = disk.map_copy.as_ref().expect("a store keeps its copy");
            let (file, offset) = (copy.file, copy.offset(read.stored.source_pair()));
            io.read(file, offset, BLOCK_BYTES, disk.expect(Op::MapPage(read)));
        }
        Source::Maps(Attempt::Elsewhere, _) => disk.probe(io, PageKind::Map, Op::MapPage(read)),
        Source::Maps(..) => {
            disk.read(io, PageKind::Map, read.stored.offset_to_read(), BLOCK_BYTES, Op::MapPage(read))
        }
    }
}
