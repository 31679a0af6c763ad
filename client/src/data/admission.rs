//! A lane's cached leases, and the one decision whether it serves a request by itself.

use super::bases::Written;
use super::cached_lease::{CachedLease, Claim, DelegatedMap, Terms, Writer};
use super::chunks::ChunkSlot;
use super::request::{Op, Request};
use super::table::Table;
use crate::call::Handle;
use shards::numbers::ByNumber;
use shards::{BLOCK_BYTES, Timestamp};
use std::sync::Arc;
use wire::mds_api::ChunkMap;
use wire::{FileId, MAX_IO_BYTES};

const BLOCK: u64 = BLOCK_BYTES as u64;
/// Cached leases that a tick looks at. It only frees memory: each request checks its own cached lease.
const REVIEWED_AT_ONCE: usize = 64;

/// The lane's copy of a file's cached lease. Only this lane touches the reference counts.
struct DelegatedFile {
    terms: Arc<Terms>,
    size: u64,
    is_recorded: bool,
    chunks: ByNumber<u32, DelegatedChunk>,
    /// The count of the file's replaced maps up to which `chunks` lacks them.
    replaced_seen: u64,
    /// Its part of [`CachedLeases::map_count`].
    map_count: usize,
}

impl DelegatedFile {
    #[inline(always)]
    fn follow_replaced(&mut self) {
        if self.terms.gate.replaced.count() != self.replaced_seen {
            self.drop_replaced();
        }
    }

    #[cold]
    fn drop_replaced(&mut self) {
        let replaced = &self.terms.gate.replaced;
        let seen = replaced.visit_since(self.replaced_seen, |index| drop(self.chunks.remove(&index)));
        self.replaced_seen = seen.unwrap_or_else(|| {
            self.chunks.clear();
            replaced.count()
        });
    }

    fn is_valid_for(&self, handle: Handle) -> bool {
        self.terms.handle == handle && self.terms.hold()
    }
}

pub(super) struct DelegatedChunk {
    pub map: Arc<ChunkMap>,
    pub written: Option<Arc<Written>>,
    pub slot: ChunkSlot,
    may_write: bool,
}

/// A read or write that the lane may send.
pub(super) struct Admitted<'a> {
    pub terms: &'a Arc<Terms>,
    pub chunk: &'a mut DelegatedChunk,
    pub offset: u64,
    pub index: u32,
    pub offset_in_chunk: u32,
    pub len: u32,
    /// Of a write.
    pub claim: Option<Claim>,
    pub replaced_seen: u64,
}

/// Why a lane does not send a request.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Unfit {
    /// A cached lease, or a better one, would help.
    NoCachedLease,
    /// The write has withdrawn its claim, and the control node waits to hear that.
    Released,
    Otherwise,
}

pub(super) struct CachedLeases {
    writer: Writer,
    by_file: Table<FileId, DelegatedFile>,
    /// The maps that the cached leases had when each was last added or reviewed.
    map_count: usize,
    /// The place in `by_file` below which the next review goes on.
    reviewed_to: usize,
}

impl CachedLeases {
    pub fn new(lane: usize) -> CachedLeases {
        CachedLeases { writer: Writer::lane(lane), by_file: Table::default(), map_count: 0, reviewed_to: 0 }
    }

    /// Finds the chunk of a request, claims the blocks of a write, and charges the file's limits.
    #[inline(always)]
    pub fn admit(&mut self, op: &Op, now: Timestamp) -> Result<Admitted<'_>, Unfit> {
        let (offset, len, is_write) = match &op.request {
            Request::Read { offset, len } => (*offset, *len as u64, false),
            Request::Write { offset, data } if !op.how.may_wait => (*offset, data.len() as u64, true),
            _ => return Err(Unfit::Otherwise),
        };
        let end = offset.checked_add(len).ok_or(Unfit::Otherwise)?;
        if len == 0 || len > MAX_IO_BYTES as u64 || !(offset | len).is_multiple_of(BLOCK) {
            return Err(Unfit::Otherwise);
        }
        let delegated =
            self.by_file.get_mut(&op.handle.file).filter(|delegated| delegated.is_valid_for(op.handle));
        let delegated = delegated.ok_or(Unfit::NoCachedLease)?;
        delegated.follow_replaced();
        let DelegatedFile { terms, size, is_recorded, chunks, replaced_seen, .. } = delegated;
        let index = offset / terms.chunk_bytes;
        let offset_in_chunk = offset % terms.chunk_bytes;
        if offset_in_chunk + len > terms.chunk_bytes || op.how.drops_privileges && terms.has_privileges {
            return Err(Unfit::Otherwise);
        }
        if end > *size || op.how.sync && !*is_recorded {
            return Err(Unfit::NoCachedLease);
        }
        let chunk = chunks.get_mut(&(index as u32)).ok_or(Unfit::NoCachedLease)?;
        let is_within_limits = || terms.meter.as_ref().is_none_or(|meter| meter.take_if_first(now, len));
        let claim = if is_write {
            let claims = terms.claims.as_ref().filter(|_| chunk.may_write);
            let claims = claims.ok_or(Unfit::NoCachedLease)?;
            let blocks = offset / BLOCK..end / BLOCK;
            let claim = claims.publish(self.writer, &blocks).ok_or(Unfit::Otherwise)?;
            // The gate comes after the claims: the control node withdraws its own after it has closed the gate.
            if claims.is_contested(claim, &blocks) || !terms.hold() || !is_within_limits() {
                return Err(if claims.release(claim) { Unfit::Released } else { Unfit::Otherwise });
            }
            Some(claim)
        } else if is_within_limits() {
            None
        } else {
            return Err(Unfit::Otherwise);
        };
        Ok(Admitted {
            terms,
            chunk,
            offset,
            index: index as u32,
            offset_in_chunk: offset_in_chunk as u32,
            len: len as u32,
            claim,
            replaced_seen: *replaced_seen,
        })
    }

    /// The committed size that a valid cached lease shows.
    pub fn size(&self, handle: Handle) -> Option<u64> {
        self.by_file
            .get(&handle.file)
            .filter(|delegated| delegated.is_valid_for(handle))
            .map(|delegated| delegated.size)
    }

    pub fn add(&mut self, CachedLease { terms, size, is_recorded, maps, replaced_seen }: CachedLease) {
        let file = terms.handle.file;
        let mut known = self.remove(file).filter(|delegated| delegated.terms.are(&terms));
        // First, because the cached lease may bring the successors of replaced maps.
        known.iter_mut().for_each(DelegatedFile::follow_replaced);
        let mut chunks = known.map(|delegated| delegated.chunks).unwrap_or_default();
        for DelegatedMap { index, map, written, may_write } in maps {
            chunks.insert(
                index,
                DelegatedChunk { map: Arc::new(map), written, slot: ChunkSlot::default(), may_write },
            );
        }
        let map_count = chunks.len();
        self.map_count += map_count;
        let terms = Arc::new(terms);
        self.by_file
            .insert(file, DelegatedFile { terms, size, is_recorded, chunks, replaced_seen, map_count });
    }

    fn remove(&mut self, file: FileId) -> Option<DelegatedFile> {
        self.by_file.remove(&file).inspect(|delegated| self.map_count -= delegated.map_count)
    }

    /// Drops recalled cached leases and replaced maps, among the next few cached leases. Returns how many maps are left.
    pub fn drop_outdated(&mut self) -> usize {
        let count = self.by_file.count();
        let end = if self.reviewed_to == 0 { count } else { self.reviewed_to.min(count) };
        self.reviewed_to = end.saturating_sub(REVIEWED_AT_ONCE);
        // Downwards, because a removal moves the last cached lease into its place.
        for place in (self.reviewed_to..end).rev() {
            let (file, delegated) = self.by_file.at_mut(place);
            if delegated.terms.hold() {
                delegated.follow_replaced();
                self.map_count = self.map_count - delegated.map_count + delegated.chunks.len();
                delegated.map_count = delegated.chunks.len();
            } else {
                self.remove(file);
            }
        }
        self.map_count
    }
}
