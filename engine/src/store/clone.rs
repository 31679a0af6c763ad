//! Clones: a new chunk starts as a copy of another one by naming the same extents. Later writes to either chunk go to
//! extents of its own. From feature level 9 on, both also share their map pages (sharing.rs).
//!
//! A clone gets its map pages in a checkpoint that has written all data of the original. Meanwhile, writes to the
//! original wait. The checkpoint must trim or void every record of the original, because a replay could otherwise free extents
//! that the clone uses by then. The clone is created in that checkpoint, unless it is pending (pending.rs).
//!
//! Shared extents are never overwritten: a small write goes to a new extent (writeback/moves.rs).

use super::chunks::Chunks;
use super::request::Ended;
use super::space::Space;
use super::writeback::Scope;
use super::{Done, Parts, Stamp, StoreError, Ticket, relatives, sharing};
use shards::journal::Position;
use wire::extents::Listing;
use wire::{ChunkId, Epoch};

const ODD_PAGES: u128 = u128::from_le_bytes([0b1010_1010; 16]);

/// A request that waits for its checkpoint, or for the end of it.
pub(super) struct Cloning {
    pub ticket: Ticket,
    pub chunk: ChunkId,
    /// Id of the lock that holds back writes to the chunk.
    pub id: u64,
    /// All records of the chunk are before this position.
    pub behind: Position,
    pub work: Work,
}

pub(super) enum Work {
    /// The chunk is the original of this one, which begins at this epoch or at the original's, whichever is higher.
    Clone(ChunkId, Epoch),
    /// The chunk takes extents of its relatives (relatives.rs).
    Share(Stamp, Box<Listing>),
    Failed(StoreError),
}

impl Cloning {
    /// The chunks whose records must not be replayed over its result.
    pub fn chunks(&self) -> Vec<ChunkId> {
        match &self.work {
            Work::Clone(to, _) => vec![self.chunk, *to],
            Work::Share(_, offer) => offer.relatives.iter().map(|of| of.chunk).chain([self.chunk]).collect(),
            Work::Failed(_) => Vec::new(),
        }
    }

    /// The chunk's blocks are in `data` and the map pages that its request has loaded are in memory.
    /// If the pool is on, its pages are saved.
    pub fn take_effect(&mut self, parts: &mut Parts, scope: &Scope) -> Result<(), StoreError> {
        match &mut self.work {
            Work::Clone(to, epoch) => {
                if let Err(error) = create(parts, self.chunk, *to, *epoch) {
                    self.work = Work::Failed(error);
                }
                Ok(())
            }
            Work::Share(stamp, offer) => relatives::take(parts, self.chunk, stamp, offer, scope),
            Work::Failed(_) => unreachable!("a clone takes effect twice"),
        }
    }

    /// The checkpoint is committed.
    pub fn end(self) -> Ended {
        let result = match self.work {
            Work::Clone(..) => Ok(Done::Stored),
            Work::Share(_, taken) => Ok(Done::Extents(taken)),
            Work::Failed(error) => Err(error),
        };
        Ended { ticket: self.ticket, chunk: self.chunk.into(), clone: None, id: self.id, result }
    }
}

pub(super) fn check_target(chunks: &Chunks, to: ChunkId) -> Result<(), StoreError> {
    match chunks.get(to) {
        Some(_) => Err(StoreError::BadRequest(format!("chunk {to} is here already"))),
        None => Ok(()),
    }
}

fn create(parts: &mut Parts, from: ChunkId, to: ChunkId, epoch: Epoch) -> Result<(), StoreError> {
    check_target(parts.chunks, to)?;
    share_extents(parts.chunks, parts.space, from)?;
    let (info, merged_entries) = (parts.chunks[from].info.clone(), parts.chunks[from].merged_entries);
    let clone = parts.chunks.create(to);
    (clone.info, clone.born, clone.merged_entries) = (info, true, merged_entries);
    clone.info.epoch = clone.info.epoch.max(epoch);
    give_pages(parts, from, to);
    Ok(())
}

/// Gives a pending clone the map pages of its original, whose blocks are all in `data`. If the pool is on, these pages
/// are saved.
pub(super) fn map_pending(parts: &mut Parts, to: ChunkId) -> Result<(), StoreError> {
    let from = parts.chunks.pending.mapped(to);
    share_extents(parts.chunks, parts.space, from)?;
    give_pages(parts, from, to);
    Ok(())
}

fn give_pages(parts: &mut Parts, from: ChunkId, to: ChunkId) {
    match parts.chunks.pool.is_on() {
        true => sharing::share_all(parts.chunks, parts.pages, from, to),
        false => copy_pages(parts.chunks, from, to),
    }
}

/// Counts the references of the pages that a clone will copy.
fn share_extents(chunks: &Chunks, space: &mut Space, from: ChunkId) -> Result<(), StoreError> {
    let original = &chunks[from];
    assert!(original.overlay.is_empty(), "chunk {from} was written while it was locked");
    if chunks.pool.is_on() {
        return Ok(());
    }
    assert_eq!(original.pages.mask(), original.exists, "chunk {from} is not loaded");
    if let Some(extent) = original.extents().find(|&extent| !space.shares.can_add(extent)) {
        return Err(StoreError::BadRequest(format!("extent {extent} has too many clones")));
    }
    original.named_places().for_each(|place| space.share(place));
    Ok(())
}

fn copy_pages(chunks: &mut Chunks, from: ChunkId, to: ChunkId) {
    let (exists, pages) = (chunks[from].exists, chunks[from].pages.for_clone());
    let (clone, _) = chunks.change(to);
    assert_eq!(clone.exists, 0, "clone {to} has map pages of its own");
    (clone.exists, clone.dirty, clone.pages, clone.index_dirty) = (exists, exists, pages, true);
    // Each page goes to its other place. The second place of an even page and the first one of the next are neighbours, so
    // one request writes both.
    clone.places = exists & ODD_PAGES;
}
