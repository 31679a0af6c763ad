//! A lane's warrants, and the one decision whether it serves a request by itself.

use super::bases::Written;
use super::chunks::ChunkSlot;
use super::request::{Op, Request};
use super::table::Table;
use super::warrant::{Claim, LentMap, Terms, Warrant, Writer};
use crate::call::Handle;
use shards::numbers::ByNumber;
use shards::{BLOCK_BYTES, Timestamp};
use std::sync::Arc;
use wire::mds_api::ChunkMap;
use wire::{FileId, MAX_IO_BYTES};

const BLOCK: u64 = BLOCK_BYTES as u64;
/// Warrants that a tick looks at. It only frees memory: each request checks its own warrant.
const REVIEWED_AT_ONCE: usize = 64;

/// The lane's copy of a file's warrant. Only this lane touches the reference counts.
struct Lent {
    terms: Arc<Terms>,
    size: u64,
    is_recorded: bool,
    chunks: ByNumber<u32, LentChunk>,
    /// The count of the file's replaced maps up to which `chunks` lacks them.
    replaced_seen: u64,
    /// Its part of [`Warrants::map_count`].
    map_count: usize,
}

impl Lent {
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

pub(super) struct LentChunk {
    pub map: Arc<ChunkMap>,
    pub written: Option<Arc<Written>>,
    pub slot: ChunkSlot,
    may_write: bool,
}

/// A read or write that the lane may send.
pub(super) struct Admitted<'a> {
    pub terms: &'a Arc<Terms>,
    pub chunk: &'a mut LentChunk,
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
    /// A warrant, or a better one, would help.
    NoWarrant,
    /// The write has withdrawn its claim, and the control node waits to hear that.
    Released,
    Otherwise,
}

pub(super) struct Warrants {
    writer: Writer,
    by_file: Table<FileId, Lent>,
    /// The maps that the warrants had when each was last added or reviewed.
    map_count: usize,
    /// The place in `by_file` below which the next review goes on.
    reviewed_to: usize,
}

impl Warrants {
    pub fn new(lane: usize) -> Warrants {
        Warrants { writer: Writer::lane(lane), by_file: Table::default(), map_count: 0, reviewed_to: 0 }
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
        let lent = self.by_file.get_mut(&op.handle.file).filter(|lent| lent.is_valid_for(op.handle));
        let lent = lent.ok_or(Unfit::NoWarrant)?;
        lent.follow_replaced();
        let Lent { terms, size, is_recorded, chunks, replaced_seen, .. } = lent;
        let index = offset / terms.chunk_bytes;
        let offset_in_chunk = offset % terms.chunk_bytes;
        if offset_in_chunk + len > terms.chunk_bytes || op.how.drops_privileges && terms.has_privileges {
            return Err(Unfit::Otherwise);
        }
        if end > *size || op.how.sync && !*is_recorded {
            return Err(Unfit::NoWarrant);
        }
        let chunk = chunks.get_mut(&(index as u32)).ok_or(Unfit::NoWarrant)?;
        let is_within_limits = || terms.meter.as_ref().is_none_or(|meter| meter.take_if_first(now, len));
        let claim = if is_write {
            let claims = terms.claims.as_ref().filter(|_| chunk.may_write);
            let claims = claims.ok_or(Unfit::NoWarrant)?;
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

    /// The committed size that a valid warrant shows.
    pub fn size(&self, handle: Handle) -> Option<u64> {
        self.by_file.get(&handle.file).filter(|lent| lent.is_valid_for(handle)).map(|lent| lent.size)
    }

    pub fn add(&mut self, Warrant { terms, size, is_recorded, maps, replaced_seen }: Warrant) {
        let file = terms.handle.file;
        let mut known = self.remove(file).filter(|lent| lent.terms.are(&terms));
        // First, because the warrant may bring the successors of replaced maps.
        known.iter_mut().for_each(Lent::follow_replaced);
        let mut chunks = known.map(|lent| lent.chunks).unwrap_or_default();
        for LentMap { index, map, written, may_write } in maps {
            chunks.insert(
                index,
                LentChunk { map: Arc::new(map), written, slot: ChunkSlot::default(), may_write },
            );
        }
        let map_count = chunks.len();
        self.map_count += map_count;
        let terms = Arc::new(terms);
        self.by_file.insert(file, Lent { terms, size, is_recorded, chunks, replaced_seen, map_count });
    }

    fn remove(&mut self, file: FileId) -> Option<Lent> {
        self.by_file.remove(&file).inspect(|lent| self.map_count -= lent.map_count)
    }

    /// Drops recalled warrants and replaced maps, among the next few warrants. Returns how many maps are left.
    pub fn drop_outdated(&mut self) -> usize {
        let count = self.by_file.count();
        let end = if self.reviewed_to == 0 { count } else { self.reviewed_to.min(count) };
        self.reviewed_to = end.saturating_sub(REVIEWED_AT_ONCE);
        // Downwards, because a removal moves the last warrant into its place.
        for place in (self.reviewed_to..end).rev() {
            let (file, lent) = self.by_file.at_mut(place);
            if lent.terms.hold() {
                lent.follow_replaced();
                self.map_count = self.map_count - lent.map_count + lent.chunks.len();
                lent.map_count = lent.chunks.len();
            } else {
                self.remove(file);
            }
        }
        self.map_count
    }
}
