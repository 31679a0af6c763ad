//! Requests that have not started yet, and the table of those that wait for map pages, free extents, pending clones or
//! the throttle.

use super::chunks::Chunks;
use super::pages::cache::{Need, PageId, Waiter};
use super::read::Want;
use super::{
    DiscardOp, Done, MAX_BLOCKS, PAGE_BLOCKS, Parts, StoreError, Ticket, WriteOp, WriteVersion, bits,
};
use crate::handle::ChunkHandle;
use shards::numbers::ByNumber;
use std::collections::VecDeque;
use std::ops::Range;
use wire::extents::{Listing, Version};
use wire::{BLOCK_BYTES, ChunkId, Epoch};

/// While so many map pages are being read for deletes, no further delete reads any. The metadata service deletes
/// thousands of chunks at once, whose pages would hold up the reads of clients.
const MAX_DELETE_READS: u32 = 64;

pub(super) enum Request {
    Write(Ticket, WriteOp),
    Discard(Ticket, DiscardOp),
    Read(Ticket, ChunkId, Range<u32>, Want),
    /// The checksums as they are recorded, without reading the blocks. With `true` they are read if one may be lost.
    Sums(Ticket, ChunkId, Range<u32>, bool),
    NoOp(Ticket, ChunkId, WriteVersion),
    Delete(Ticket, ChunkId),
    /// `is_last`: the original is damaged and the last copy.
    Clone {
        ticket: Ticket,
        from: ChunkId,
        to: ChunkId,
        epoch: Epoch,
        is_last: bool,
    },
    /// The extents, compared with those of these related clones.
    List(Ticket, ChunkId, Vec<Version>),
    Share(Ticket, ChunkId, WriteVersion, Box<Listing>),
}

/// A lock on blocks of a chunk.
#[derive(Clone)]
pub(super) struct Lock {
    pub blocks: Range<u32>,
    pub writes: bool,
}

impl Lock {
    pub const ALL_BLOCKS: Range<u32> = 0..u32::MAX;

    /// Whether this is the lock of a delete. Nothing else locks all blocks for writing.
    pub fn deletes(&self) -> bool {
        self.writes && self.blocks == Lock::ALL_BLOCKS
    }

    /// Whether its request replaces all blocks of a map page.
    pub fn replaces_page(&self, number: u32) -> bool {
        self.writes
            && self.blocks.start <= number * PAGE_BLOCKS
            && self.blocks.end >= (number + 1) * PAGE_BLOCKS
    }
}

/// The result of a request that had started, and the lock that it still holds.
pub(super) struct Ended {
    pub ticket: Ticket,
    pub chunk: ChunkHandle,
    /// A pending clone that was read through `chunk`, and is locked too.
    pub clone: Option<ChunkId>,
    pub id: u64,
    pub result: Result<Done, StoreError>,
}

impl Request {
    /// The chunk, and the lock that the request needs there.
    #[inline]
    pub fn lock(&self) -> (ChunkId, Lock) {
        let blocks = |offset_bytes: u32, count: u32| {
            let first = offset_bytes / BLOCK_BYTES as u32;
            first..first + count
        };
        let (chunk, blocks, writes) = match self {
            Request::Write(_, op) => (op.chunk.id, blocks(op.offset_bytes, op.crcs.len() as u32), true),
            Request::Discard(_, op) => {
                (op.chunk, blocks(op.offset_bytes, op.length_bytes / BLOCK_BYTES as u32), true)
            }
            Request::Read(_, chunk, blocks, _) | Request::Sums(_, chunk, blocks, _) => {
                (*chunk, blocks.clone(), false)
            }
            Request::NoOp(_, chunk, _) => (*chunk, 0..1, true),
            Request::Delete(_, chunk) => (*chunk, Lock::ALL_BLOCKS, true),
            Request::Clone { from: chunk, .. } | Request::List(_, chunk, _) => {
                (*chunk, Lock::ALL_BLOCKS, false)
            }
            Request::Share(_, chunk, ..) => (*chunk, 0..MAX_BLOCKS, true),
        };
        (chunk, Lock { blocks, writes })
    }

    pub fn ticket(&self) -> Ticket {
        match self {
            Request::Write(ticket, _)
            | Request::Discard(ticket, _)
            | Request::Read(ticket, ..)
            | Request::Sums(ticket, ..)
            | Request::NoOp(ticket, ..)
            | Request::Delete(ticket, _)
            | Request::List(ticket, ..)
            | Request::Share(ticket, ..)
            | Request::Clone { ticket, .. } => *ticket,
        }
    }

    /// The other chunks whose map pages the request looks at. Such a request does without a page that is unreadable.
    pub fn related_clones(&self) -> Option<&[Version]> {
        match self {
            Request::List(_, _, related_clones) => Some(related_clones),
            Request::Share(.., offer) => Some(&offer.related_clones),
            _ => None,
        }
    }

    fn need(&self) -> Need {
        match self {
            Request::Write(_, WriteOp { is_last: true, .. })
            | Request::Read(.., Want::Rescue)
            | Request::Clone { is_last: true, .. } => Need::LastResort,
            Request::Read(.., Want::Sums(_)) => Need::Scrub,
            _ => Need::Usual,
        }
    }

    /// Whether the request drops everything that a map page describes, so that it can do without the page.
    fn drops_page(&self, number: u32) -> bool {
        matches!(self, Request::Discard(..) | Request::Delete(..)) && self.lock().1.replaces_page(number)
    }
}

struct Entry {
    request: Request,
    pages_left: u32,
    failed: Option<StoreError>,
    /// The pages that it waits for are of the original of its chunk.
    is_for_original: bool,
}

/// Requests that hold their locks, but can't start yet.
#[derive(Default)]
pub(super) struct Suspended {
    entries: ByNumber<u64, Entry>,
    /// Deletes that wait until they may read their map pages, with a bit mask of these.
    deletes: VecDeque<(u64, ChunkId, u128)>,
    /// Number of map pages being read for deletes.
    delete_reads: u32,
    /// Writes that wait until more extents are free.
    short_of_space: Vec<u64>,
    /// Requests that wait for the checkpoint of a pending clone.
    held_up: Vec<u64>,
}

/// What follows from the end of the read of a map page.
pub(super) struct PageDone {
    /// The page is unreadable for this reason, and the request goes on without it.
    pub give_up: Option<StoreError>,
    pub can_resume: bool,
    /// The request has waited for pages of its original, and may now need others.
    pub is_for_original: bool,
    /// [`Suspended::delete_read_done`] must follow.
    pub is_delete: bool,
}

impl Suspended {
    fn add(&mut self, parts: &mut Parts, request: Request, pages_left: u32) -> u64 {
        let id = parts.disk.fresh_id();
        let (chunk, lock) = request.lock();
        parts.chunks.held(chunk).locks.hold(id, lock);
        self.entries.insert(id, Entry { request, pages_left, failed: None, is_for_original: false });
        id
    }

    /// Suspends a request until the map pages in the bit mask `missing` are in memory.
    pub fn wait_for_pages(&mut self, parts: &mut Parts, request: Request, missing: u128) {
        let (chunk, lock) = request.lock();
        let need = request.need();
        let id = self.add(parts, request, missing.count_ones());
        if lock.deletes() {
            self.deletes.push_back((id, chunk, missing));
            return self.read_for_deletes(parts);
        }
        bits(missing).for_each(|number| parts.read_page(chunk, number, Waiter::Request { id, need }));
    }

    /// Like [`Suspended::wait_for_pages`], for pages of several chunks.
    pub fn wait_for_related_clones(
        &mut self,
        parts: &mut Parts,
        request: Request,
        missing: &[PageId],
    ) -> u64 {
        let id = self.add(parts, request, missing.len() as u32);
        let related_clones = self.entries[&id].request.related_clones().into_iter().flatten();
        parts.chunks.watches.begin_loading(id, related_clones.map(|related| related.chunk));
        for &(chunk, number) in missing {
            parts.read_page(chunk, number, Waiter::Request { id, need: Need::Usual });
        }
        id
    }

    /// Like [`Suspended::wait_for_pages`], for a request of a pending clone and pages of its original.
    pub fn wait_for_original(&mut self, parts: &mut Parts, request: Request, missing: &[PageId]) {
        let id = self.wait_for_related_clones(parts, request, missing);
        self.entries.get_mut(&id).expect("just added").is_for_original = true;
    }

    fn read_for_deletes(&mut self, parts: &mut Parts) {
        while self.delete_reads < MAX_DELETE_READS
            && let Some((id, chunk, missing)) = self.deletes.pop_front()
        {
            self.delete_reads += missing.count_ones();
            for number in bits(missing) {
                parts.read_page(chunk, number, Waiter::Request { id, need: Need::Usual });
            }
        }
    }

    pub fn page_done(&mut self, id: u64, number: u32, failed: Option<StoreError>) -> PageDone {
        let entry = self.entries.get_mut(&id).expect("a request waits for all its pages");
        entry.pages_left -= 1;
        let mut give_up = None;
        match failed {
            Some(_) if entry.request.related_clones().is_some() => {}
            Some(error) if !entry.is_for_original && entry.request.drops_page(number) => {
                give_up = Some(error)
            }
            Some(error) => entry.failed = Some(error),
            None => {}
        }
        let is_delete = matches!(entry.request, Request::Delete(..));
        PageDone {
            give_up,
            can_resume: entry.pages_left == 0,
            is_for_original: entry.is_for_original,
            is_delete,
        }
    }

    pub fn delete_read_done(&mut self, parts: &mut Parts) {
        self.delete_reads -= 1;
        self.read_for_deletes(parts);
    }

    pub fn wait_for_space(&mut self, parts: &mut Parts, request: Request) {
        let id = self.add(parts, request, 0);
        self.short_of_space.push(id);
    }

    pub fn wait_for_clones(&mut self, parts: &mut Parts, request: Request) {
        let id = self.add(parts, request, 0);
        self.held_up.push(id);
    }

    /// Returns the id under which the throttle releases the write.
    pub fn wait_for_throttle(&mut self, parts: &mut Parts, request: Request) -> u64 {
        self.add(parts, request, 0)
    }

    pub fn take_held_up(&mut self) -> Vec<u64> {
        std::mem::take(&mut self.held_up)
    }

    pub fn any_wait_for_checkpoint(&self) -> bool {
        !self.short_of_space.is_empty() || !self.held_up.is_empty()
    }

    pub fn take_short_of_space(&mut self) -> Vec<u64> {
        std::mem::take(&mut self.short_of_space)
    }

    /// Takes a request out and drops its lock. The caller starts it at once, or ends it with the error.
    pub fn resume(&mut self, chunks: &mut Chunks, id: u64) -> (Request, Option<StoreError>) {
        let entry = self.entries.remove(&id).expect("a request resumes once");
        assert_eq!(entry.pages_left, 0, "a request resumes while its map pages are being read");
        chunks.held(entry.request.lock().0).locks.release(id);
        if entry.request.related_clones().is_some() {
            chunks.watches.end_loading(id);
        }
        (entry.request, entry.failed)
    }
}
