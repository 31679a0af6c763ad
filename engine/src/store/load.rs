//! Loads map pages on demand: those that a request needs are read before it starts, and unused ones are dropped.
//!
//! A page that is damaged (after a second read, as the first may have failed on the way) is replaced with one whose
//! blocks are all lost. Reading them is an error until they are written again or copied from another replica. The rest
//! of the chunk, the journal's records for the page, and other chunks are not affected. The same applies to a page that
//! can't be read at all, if the start, a round or a write needs it, but only if the disk can read something else: a
//! disk that is absent for a while must not cause any loss.

use super::checksums::PageCrc;
use super::page::{self, MapPage, PageKind};
use super::read::Want;
use super::write::whole_units;
use super::{Chunk, PAGE_BLOCKS, Request, Store, StoreError, Waiting, WriteOp, bits, pages_of};
use shards::journal::Attempt;
use shards::numbers::ByNumber;
use shards::sabotage::{Sabotage, on};
use shards::{Buf, Io};
use std::collections::{HashMap, VecDeque};
use std::io;
use std::ops::Range;
use wire::{BLOCK_BYTES, ChunkId};

/// Map pages that are loaded and dropped on demand.
#[derive(Default)]
pub(super) struct Paging {
    /// Pages in memory that may be dropped, oldest first.
    pub clock: VecDeque<(ChunkId, u32)>,
    /// Requests that wait for map pages or for units.
    loads: ByNumber<u64, Load>,
    /// For each page being read, the operations that wait for it.
    waiters: HashMap<(ChunkId, u32), Vec<Waiter>>,
    /// Deletes that wait until they may read their map pages, with a bit mask of these.
    deletes: VecDeque<(u64, ChunkId, u128)>,
    /// Number of map pages being read for deletes.
    delete_reads: u32,
}

/// A request that waits for map pages, or for units (write.rs). It keeps its blocks locked meanwhile.
struct Load {
    request: Request,
    chunk: ChunkId,
    left: u32,
    failed: Option<StoreError>,
}

/// What waits for a page.
pub(super) enum Waiter {
    Request(u64),
    Round,
    Opening,
    Census,
    Adoption,
}

/// While so many map pages are being read for deletes, no further delete reads any. The metadata service deletes
/// thousands of chunks at once, whose pages would hold up the reads of clients.
const MOST_DELETE_READS: u32 = 64;

/// Maximum number of pages to examine when shrinking the cache.
const SWEEP: usize = 64;

impl Store {
    /// A bit mask of the map pages that a request needs and that are not in memory.
    pub(super) fn missing_pages(&mut self, request: &Request) -> u128 {
        let (id, blocks, _) = request.shape();
        let is_tight = self.is_tight();
        let Some(chunk) = self.chunks.get_mut(&id) else { return 0 };
        let needed = match request {
            // When space is short, the map pages tell whether the write is new data.
            Request::Write(..) if is_tight => pages_of(&blocks),
            // Small writes only go to memory.
            Request::Write(..) => pages_of(&whole_units(&blocks)),
            Request::SetEpoch(..) => 0,
            _ => pages_of(&blocks),
        };
        let mut missing = 0;
        for number in bits(chunk.exists & needed) {
            match chunk.pages.get_mut(&number) {
                Some(page) => page.used = true,
                None => missing |= 1 << number,
            }
        }
        missing
    }

    pub(super) fn load_then(&mut self, io: &mut dyn Io, request: Request, missing: u128) {
        let (chunk, ..) = request.shape();
        let deletes = matches!(request, Request::Delete(..));
        let id = self.put_aside(request, missing.count_ones());
        if deletes {
            self.paging.deletes.push_back((id, chunk, missing));
            return self.read_for_deletes(io);
        }
        for number in bits(missing) {
            self.read_page(io, chunk, number, Waiter::Request(id));
        }
    }

    fn read_for_deletes(&mut self, io: &mut dyn Io) {
        while self.paging.delete_reads < MOST_DELETE_READS
            && let Some((id, chunk, missing)) = self.paging.deletes.pop_front()
        {
            self.paging.delete_reads += missing.count_ones();
            for number in bits(missing) {
                self.read_page(io, chunk, number, Waiter::Request(id));
            }
        }
    }

    /// Stores a request, which keeps its blocks locked, until [`Store::go_on`].
    pub(super) fn put_aside(&mut self, request: Request, left: u32) -> u64 {
        let id = self.fresh_id();
        let (chunk, blocks, writes) = request.shape();
        self.chunks.get_mut(&chunk).expect("submit saw it").active.push((id, blocks, writes));
        self.paging.loads.insert(id, Load { request, chunk, left, failed: None });
        id
    }

    pub(super) fn read_page(&mut self, io: &mut dyn Io, chunk: ChunkId, number: u32, waiter: Waiter) {
        let waiters = self.paging.waiters.entry((chunk, number)).or_default();
        waiters.push(waiter);
        if waiters.len() == 1 {
            self.fetch_page(io, chunk, number, Attempt::First);
        }
    }

    fn fetch_page(&mut self, io: &mut dyn Io, chunk: ChunkId, number: u32, attempt: Attempt) {
        let (file, at) = match attempt {
            Attempt::Elsewhere => (self.units_file, 0),
            _ => (self.maps, self.chunks[&chunk].page_offset(number)),
        };
        let wait = self.expect(Waiting::MapPage { chunk, page: number, attempt });
        io.read(file, at, BLOCK_BYTES, wait);
    }

    pub(super) fn page_read(
        &mut self,
        io: &mut dyn Io,
        id: ChunkId,
        number: u32,
        attempt: Attempt,
        result: io::Result<Buf>,
    ) {
        if attempt == Attempt::Elsewhere && result.is_ok() && self.chunks.contains_key(&id) {
            return self.fetch_page(io, id, number, Attempt::Last);
        }
        let read = match self.take_page(io, id, number, result) {
            Err(error) if attempt == Attempt::First => {
                let is_read = matches!(error, StoreError::Corrupt { .. });
                let next = if is_read { Attempt::Last } else { Attempt::Elsewhere };
                return self.fetch_page(io, id, number, next);
            }
            Err(error @ StoreError::Corrupt { .. }) => Ok(self.lose_page(io, id, number, &error)),
            Err(error) if attempt == Attempt::Last && self.must_go_on(id, number) => {
                Ok(self.lose_page(io, id, number, &error))
            }
            // The disk reads nothing: an error would count as damage of each chunk that is used.
            Err(error) if attempt == Attempt::Elsewhere => return self.break_down(error),
            read => read,
        };
        for waiter in self.paging.waiters.remove(&(id, number)).unwrap_or_default() {
            let failed = read.as_ref().err().map(copy_of);
            match waiter {
                Waiter::Request(load) => self.request_page_done(io, load, number, failed),
                Waiter::Round => match failed {
                    None => self.round_page_done(io),
                    Some(error) => self.break_down(error),
                },
                Waiter::Opening => self.opening_page_done(io, failed),
                Waiter::Census => self.census_page_done(io, failed),
                // A page that is unreadable now gets its CRC when it is next read.
                Waiter::Adoption => self.adopting -= 1,
            }
        }
    }

    /// Whether the start or a round waits for the page, so that an error would stop the store, or a copy of the last
    /// replica, which may lose it, or a write to it, or its clone.
    fn must_go_on(&self, id: ChunkId, number: u32) -> bool {
        let waiters = self.paging.waiters.get(&(id, number));
        waiters.into_iter().flatten().any(|waiter| match waiter {
            Waiter::Round | Waiter::Opening => true,
            Waiter::Request(load) => matches!(
                self.paging.loads.get(load).map(|load| &load.request),
                Some(
                    Request::Write(_, WriteOp { is_last: true, .. })
                        | Request::Read(.., Want::Rescue)
                        | Request::Clone(.., true)
                )
            ),
            Waiter::Census | Waiter::Adoption => false,
        })
    }

    fn take_page(
        &mut self,
        io: &mut dyn Io,
        id: ChunkId,
        number: u32,
        result: io::Result<Buf>,
    ) -> Result<(), StoreError> {
        let file = || format!("{}/{}", self.config.dir, PageKind::Map.file());
        let Some(chunk) = self.chunks.get_mut(&id) else { return Ok(()) };
        if chunk.exists >> number & 1 == 0 || chunk.pages.contains_key(&number) {
            return Ok(()); // The chunk was deleted meanwhile, and perhaps created again.
        }
        let bytes = result.map_err(|source| StoreError::Io { file: file(), source })?;
        let in_file = page::map_number(chunk.slot, number);
        let corrupt = |found: &str| StoreError::Corrupt {
            file: file(),
            offset: chunk.page_offset(number),
            expected: format!("map page {number} of chunk {id}"),
            found: found.into(),
        };
        page::check(&bytes, PageKind::Map, in_file, id, self.committed_round)
            .map_err(|bad| corrupt(bad.text()))?;
        let (expected, crc) = (chunk.map_crcs.get(number), PageCrc::of(&bytes));
        if expected != PageCrc::UNKNOWN && crc != expected && !on(Sabotage::TrustOldMapPages) {
            return Err(corrupt("an older version of it: the disk has lost a write"));
        }
        let page = MapPage::decode(&bytes);
        if !page.units().all(|unit| self.units.is_referenced(unit)) {
            return Err(corrupt("a version of it that names free extents"));
        }
        chunk.pages.insert(number, page);
        self.paging.clock.push_back((id, number));
        if expected == PageCrc::UNKNOWN {
            chunk.map_crcs.set(number, crc);
            chunk.index_dirty = true;
            self.dirty_chunks.insert(id);
            self.mark_dirty(io);
        }
        Ok(())
    }

    /// The page is unreadable. The data it described is lost here, and the units it named must be found (census.rs).
    fn lose_page(&mut self, io: &mut dyn Io, id: ChunkId, number: u32, error: &StoreError) {
        tracing::error!(%error, chunk = id.0, page = number, "map_page_lost: 2 MiB of the chunk are lost on this server");
        let chunk = self.chunks.get_mut(&id).expect("somebody waits for its page");
        chunk.pages.insert(number, MapPage::lost());
        chunk.dirty |= 1 << number;
        // A request that drops all of it anyway may be what needs the page.
        let is_dropped = chunk.active.iter().any(|(_, blocks, writes)| *writes && covers(blocks, number));
        self.dirty_chunks.insert(id);
        if !is_dropped {
            self.found_damage(id, number * PAGE_BLOCKS);
        }
        if self.is_ready() {
            self.start_census(io);
            self.mark_dirty(io);
        } else {
            self.lost_at_start.insert((id, number));
        }
    }

    fn request_page_done(&mut self, io: &mut dyn Io, id: u64, number: u32, failed: Option<StoreError>) {
        let Some(load) = self.paging.loads.get_mut(&id) else { return };
        load.left -= 1;
        let (left, chunk) = (load.left, load.chunk);
        let deletes = matches!(load.request, Request::Delete(..));
        match failed {
            // The request drops everything in the page, so it can go on without it.
            Some(error) if forgets(&load.request, number) => self.lose_page(io, chunk, number, &error),
            Some(error) => load.failed = Some(error),
            None => {}
        }
        if left == 0 {
            self.go_on(io, id);
        }
        if deletes {
            self.paging.delete_reads -= 1;
            self.read_for_deletes(io);
        }
    }

    /// Continues a request that was put aside, or ends it if a map page could not be read.
    pub(super) fn go_on(&mut self, io: &mut dyn Io, id: u64) {
        let load = self.paging.loads.remove(&id).expect("it was put aside");
        let chunk = self.chunks.get_mut(&load.chunk).expect("a request holds it");
        chunk.active.retain(|(active, ..)| *active != id);
        match load.failed {
            None => self.dispatch(io, load.request),
            Some(error) => self.finish(load.request.ticket(), Err(error)),
        }
        // The request may have ended at once, through the error or because everything it needed was in memory.
        self.release(io, load.chunk, id);
    }

    /// Drops clean pages that were not used since the last sweep, while the cache exceeds its budget.
    pub(super) fn shrink_page_cache(&mut self) {
        if self.opening.is_some() {
            return; // Replaying needs every page it touches.
        }
        let most = (self.config.map_cache_bytes / super::MAP_PAGE_MEMORY) as usize;
        for _ in 0..SWEEP {
            if self.paging.clock.len() <= most {
                return;
            }
            let Some((id, number)) = self.paging.clock.pop_front() else { return };
            let Some(chunk) = self.chunks.get_mut(&id) else { continue };
            let free = !chunk.needs_page(number);
            let Some(page) = chunk.pages.get_mut(&number) else { continue };
            // Until its round is valid, only the old version of the page can be read from disk.
            if free && !page.used && page.round <= self.committed_round {
                chunk.drop_page(number);
            } else {
                page.used = false;
                self.paging.clock.push_back((id, number));
            }
        }
    }
}

impl Chunk {
    /// Offset of the valid version of a map page in `maps`.
    pub(super) fn page_offset(&self, number: u32) -> u64 {
        page::offset(page::map_number(self.slot, number), (self.places >> number & 1) as u8)
    }

    /// Whether an operation needs the page in memory, or its latest version is not on disk yet.
    fn needs_page(&self, number: u32) -> bool {
        let blocks: Range<u32> = number * PAGE_BLOCKS..(number + 1) * PAGE_BLOCKS;
        self.dirty >> number & 1 == 1
            || !self.active.is_empty()
            || !self.queued.is_empty()
            || self.overlay.range(blocks).next().is_some()
    }
}

/// Whether a request drops everything that a page describes.
fn forgets(request: &Request, number: u32) -> bool {
    let (_, blocks, _) = request.shape();
    covers(&blocks, number) && matches!(request, Request::Discard(..) | Request::Delete(..))
}

/// Whether a range contains all blocks of a map page.
fn covers(blocks: &Range<u32>, number: u32) -> bool {
    blocks.start <= number * PAGE_BLOCKS && blocks.end >= (number + 1) * PAGE_BLOCKS
}

fn copy_of(error: &StoreError) -> StoreError {
    match error {
        StoreError::Corrupt { file, offset, expected, found } => StoreError::Corrupt {
            file: file.clone(),
            offset: *offset,
            expected: expected.clone(),
            found: found.clone(),
        },
        StoreError::Io { file, source } => {
            StoreError::Io { file: file.clone(), source: io::Error::new(source.kind(), source.to_string()) }
        }
        other => StoreError::BadRequest(other.to_string()),
    }
}
