//! Chooses the map pages whose extents a checkpoint merges or relocates (writeback/moves.rs), and how many.
//!
//! A page is looked at when a request loads it, which the scrub does with all, and when a checkpoint has changed its
//! places. A base can also become an orphan, and nothing names the pages that use it. A *scan* then visits all pages
//! that may have partial extents.
//!
//! Merges free space, so they also run beside requests, slowly. Relocations save seeks: they wait until the store is
//! idle, and flash gets none. There, a page is sorted (writeback/sort.rs) after a large read or the scrub has met displaced
//! blocks in it.

use super::chunks::Chunks;
use super::pages::cache::PageId;
use super::pages::{MapPage, Place};
use super::space::Space;
use super::writeback::sort::{self, Homing};
use super::{DEFRAG_TIMER, EXTENT_BLOCKS, PAGE_BLOCKS, PAGE_EXTENTS, Parts, bits};
use shards::Timestamp;
use smallvec::SmallVec;
use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;
use wire::ChunkId;

const TICK: Duration = Duration::from_secs(1);
/// The store is idle after so many ticks with at most so many requests each: a seventh of what a hard disk can do.
const IDLE_TICKS: u32 = 2;
const IDLE_REQUESTS: u32 = 20;
/// The parts of a checkpoint's budget that a job gets when the store is idle or short of space, and otherwise.
const FAST_SHARE: u64 = 2;
const SLOW_SHARE: u64 = 8;
/// A merge may need 64 KiB in the file system for two requests, and frees its base only later.
const MAX_REQUESTS: u64 = 4096;
const MAX_REQUESTS_IF_TIGHT: u64 = 512;
/// A page is relocated if reading it in order takes so many seeks more than needed.
const MIN_BREAKS: usize = 6;
/// Requests for relocating a page, and the most pages in one job.
const PAGE_REQUESTS: u64 = 64;
const MAX_RELOCATED_PAGES: u64 = 16;
/// Relocations must not keep a disk busy for ever. They may write so many blocks for each that a request has written, and
/// in each idle tick.
const CREDIT_PER_BLOCK: u64 = 2;
const CREDIT_PER_TICK: u64 = 160;
/// A checkpoint sorts so many blocks when the store is idle, and otherwise.
const IDLE_HOMINGS: usize = 8192;
const BUSY_HOMINGS: usize = 512;
/// Pages beyond these are found again later.
const MAX_QUEUED: usize = 1 << 16;
/// A step of the scan visits so many chunks and pages.
const SCAN_STEP: usize = 1024;
/// With many snapshots, bases become orphans all the time. So each page of a scan delays the next scan: by this much
/// if it is in memory, and if it is not.
const REST_PER_PAGE: Duration = Duration::from_millis(2);
const REST_PER_READ: Duration = Duration::from_millis(20);

/// The optional work of one checkpoint.
#[derive(Default)]
pub(super) struct Job {
    pub pages: Vec<PageId>,
    /// No further page is begun after so many disk requests.
    pub requests: u64,
    pub relocates: bool,
}

/// What a job may take.
#[derive(Clone, Copy)]
pub(super) struct Room {
    /// The requests of a checkpoint.
    pub budget: u64,
    pub is_space_tight: bool,
    /// [`Room::EXTENTS`] can be spared, and no fork waits.
    pub may_relocate: bool,
    /// Free blocks that sorting may take.
    pub spare_blocks: usize,
}

impl Room {
    /// The extents that the relocations of one job may take.
    pub const EXTENTS: u64 = MAX_RELOCATED_PAGES * PAGE_EXTENTS as u64;
}

#[derive(Default)]
pub(super) struct Defrag {
    to_merge: BTreeSet<PageId>,
    to_relocate: BTreeSet<PageId>,
    to_sort: BTreeSet<PageId>,
    /// The chunk at which the scan goes on.
    scan: Option<ChunkId>,
    /// The next one begins no sooner.
    rests_until: Timestamp,
    /// The running checkpoint has pages from `to_merge`.
    is_merging: bool,
    /// Since the last tick.
    requests: u32,
    idle_ticks: u32,
    /// Blocks that relocations may write.
    credit: u64,
    is_timer_set: bool,
    is_flash: bool,
}

impl Defrag {
    /// Counts a request of a client or of another replica, which writes so many blocks.
    #[inline]
    pub fn note_request(&mut self, written_blocks: usize) {
        self.requests = self.requests.saturating_add(1);
        self.credit += written_blocks as u64 * CREDIT_PER_BLOCK;
    }

    pub fn set_flash(&mut self, is_flash: bool) {
        self.is_flash = is_flash;
        if is_flash {
            self.to_relocate.clear();
        }
    }

    /// Whether a start must scan, if the store stops now.
    pub fn may_merge(&self, space: &Space) -> bool {
        self.is_merging || self.scan.is_some() || !self.to_merge.is_empty() || space.bases.has_orphans()
    }

    pub fn start_scan(&mut self, parts: &mut Parts) {
        self.scan = Some(ChunkId(0));
        self.continue_scan(parts);
    }

    /// Queues a page if it is in memory and has work.
    pub fn check_page(&mut self, parts: &mut Parts, id: PageId) {
        let Some(page) = page_of(parts.chunks, id) else { return };
        if has_merge(page, parts.space) {
            self.to_merge.insert(id);
        }
        if !self.is_flash && self.to_relocate.len() < MAX_QUEUED {
            let own: SmallVec<[_; PAGE_EXTENTS as usize]> = own_places(page, parts.space).collect();
            self.to_relocate.extend(is_scattered(page, &own).then_some(id));
        }
        self.set_timer(parts);
    }

    /// A large read or the scrub has loaded the map pages of these blocks.
    #[inline(never)]
    pub fn note_large_read(&mut self, parts: &mut Parts, id: ChunkId, blocks: &Range<u32>) {
        let extents = blocks.start / EXTENT_BLOCKS..blocks.end.div_ceil(EXTENT_BLOCKS);
        let chunk = &parts.chunks[id];
        let mut found = extents.filter(|nth| sort::has_free_home(parts, chunk, *nth));
        if let Some(first) = found.next().filter(|_| self.to_sort.len() < MAX_QUEUED) {
            let last = found.next_back().unwrap_or(first);
            self.to_sort.extend((first / PAGE_EXTENTS..=last / PAGE_EXTENTS).map(|number| (id, number)));
            self.set_timer(parts);
        }
    }

    /// The blocks that the checkpoint which begins sorts. It may take `spare` free blocks for them.
    pub fn take_homings(&mut self, parts: &mut Parts, spare: usize) -> Vec<Homing> {
        // They are found again when there is space.
        if spare == 0 {
            self.to_sort.clear();
        }
        let (most, mut homings) =
            (spare.min(if self.is_idle() { IDLE_HOMINGS } else { BUSY_HOMINGS }), Vec::new());
        for _ in 0..SCAN_STEP {
            // The first page always leaves the queue, or blocks that can't be sorted would be tried for ever.
            let is_first = homings.is_empty();
            match self.to_sort.first() {
                Some(page) if sort::reserve(parts, *page, &mut homings, most) || is_first => {
                    self.to_sort.pop_first()
                }
                _ => break,
            };
        }
        homings
    }

    /// `pages`: those of the job that have not failed, and those whose places have changed.
    pub fn checkpoint_committed(&mut self, parts: &mut Parts, pages: Vec<PageId>) {
        self.is_merging = false;
        pages.into_iter().for_each(|page| self.check_page(parts, page));
        self.continue_scan(parts);
    }

    pub fn on_timer(&mut self, parts: &mut Parts) {
        self.idle_ticks = if self.requests <= IDLE_REQUESTS { self.idle_ticks.saturating_add(1) } else { 0 };
        let capacity = u64::from(parts.space.extents.total()) * u64::from(EXTENT_BLOCKS);
        self.credit = capacity.min(self.credit + if self.is_idle() { CREDIT_PER_TICK } else { 0 });
        (self.requests, self.is_timer_set) = (0, false);
        self.continue_scan(parts);
        if !self.is_timer_set {
            self.idle_ticks = 0; // Nothing counts the requests from now on.
        }
    }

    /// Whether a checkpoint would get a job.
    pub fn has_job(&self, room: Room) -> bool {
        !self.to_merge.is_empty() || !self.to_sort.is_empty() || self.relocatable_pages(room) > 0
    }

    fn is_idle(&self) -> bool {
        self.idle_ticks >= IDLE_TICKS && self.requests <= IDLE_REQUESTS
    }

    fn relocatable_pages(&self, room: Room) -> u64 {
        let wanted = (room.budget / FAST_SHARE / PAGE_REQUESTS).clamp(1, MAX_RELOCATED_PAGES);
        let allowed =
            if self.is_idle() && room.may_relocate { self.credit / u64::from(PAGE_BLOCKS) } else { 0 };
        wanted.min(allowed).min(self.to_relocate.len() as u64)
    }

    /// The job of the checkpoint that begins. Merges come first.
    pub fn take_job(&mut self, chunks: &Chunks, room: Room) -> Job {
        let share = if self.is_idle() || room.is_space_tight { FAST_SHARE } else { SLOW_SHARE };
        let most = if room.is_space_tight { MAX_REQUESTS_IF_TIGHT } else { MAX_REQUESTS };
        let mut job =
            Job { pages: Vec::new(), requests: room.budget.div_ceil(share).min(most), relocates: false };
        let mut requests = 0;
        while requests < job.requests
            && let Some(id) = self.to_merge.pop_first()
        {
            let partial = |page: &MapPage| page.places().filter(|(_, place)| place.base.is_some()).count();
            requests += 2 * page_of(chunks, id).map_or(1, partial) as u64;
            job.pages.push(id);
        }
        self.is_merging = !job.pages.is_empty();
        if !self.is_merging {
            let count = self.relocatable_pages(room);
            job.pages.extend((0..count).filter_map(|_| self.to_relocate.pop_first()));
            job.relocates = true;
            self.credit -= count * u64::from(PAGE_BLOCKS);
        }
        job
    }

    fn continue_scan(&mut self, parts: &mut Parts) {
        let now = parts.io.now();
        if self.scan.is_none() && now >= self.rests_until && parts.space.bases.take_orphans() {
            (self.scan, self.rests_until) = (Some(ChunkId(0)), now);
        }
        if let Some(from) = self.scan.take_if(|_| self.to_merge.len() < SCAN_STEP) {
            let mut visited = 0;
            for (id, chunk) in parts.chunks.starting_at(from) {
                if visited >= SCAN_STEP {
                    self.scan = Some(id);
                    break;
                }
                visited += 1 + chunk.partial.count_ones() as usize;
                for number in bits(chunk.partial) {
                    let page = chunk.pages.get(number);
                    self.rests_until = self.rests_until.after(page.map_or(REST_PER_READ, |_| REST_PER_PAGE));
                    self.to_merge
                        .extend(page.is_none_or(|page| has_merge(page, parts.space)).then_some((id, number)));
                }
            }
        }
        self.set_timer(parts);
    }

    fn set_timer(&mut self, parts: &mut Parts) {
        let has_work =
            self.may_merge(parts.space) || !self.to_relocate.is_empty() || !self.to_sort.is_empty();
        if has_work && !std::mem::replace(&mut self.is_timer_set, true) {
            self.requests = 0;
            parts.io.set_timer(parts.io.now().after(TICK), DEFRAG_TIMER);
        }
    }
}

fn page_of(chunks: &Chunks, (id, number): PageId) -> Option<&MapPage> {
    chunks.get(id)?.pages.get(number)
}

/// The places of a page of which no other chunk names a part. Moving any other would undo sharing.
fn own_places(page: &MapPage, space: &Space) -> impl Iterator<Item = (u32, Place)> {
    page.places()
        .filter(|(_, place)| !page.is_shared && place.extents().all(|extent| space.shares.of(extent) == 0))
}

pub(super) fn has_merge(page: &MapPage, space: &Space) -> bool {
    page.has_partial_extents() && page.places().any(|(_, place)| space.has_orphan_base(place))
}

/// Whether putting these places of a page into one run saves enough seeks. A hole ends a request anyway.
pub(super) fn is_scattered(page: &MapPage, places: &[(u32, Place)]) -> bool {
    let is_break = |((first, before), (second, behind)): &(&(u32, Place), &(u32, Place))| {
        let is_joined =
            || page.filled_blocks(*first) >> (EXTENT_BLOCKS - 1) & page.filled_blocks(*second) == 1;
        first + 1 == *second && before.extent + 1 != behind.extent && is_joined()
    };
    places.iter().zip(places.iter().skip(1)).filter(is_break).count() >= MIN_BREAKS
}
