//! Clones: a new chunk starts as a copy of another one by naming the same extents. Later writes to either chunk go to
//! extents of its own, 64 KiB at a time.
//!
//! A clone is created in a checkpoint that has written all data of the original, and becomes durable with it; it has no
//! record in the journal. Meanwhile, writes to the original wait. The checkpoint must trim every record of the
//! original, because a replay could otherwise free extents that the clone uses by then.
//!
//! Shared extents are never overwritten: a small write copies its extent (writeback/plan.rs).

use super::chunks::Chunks;
use super::request::Ended;
use super::space::Space;
use super::{Done, Parts, Stamp, StoreError, Ticket, relatives};
use shards::journal::Position;
use wire::extents::Listing;
use wire::{ChunkId, Epoch};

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
    /// The chunk's blocks are in `data` and its map pages in memory. The checkpoint trims the journal up to `cut`.
    pub fn take_effect(&mut self, parts: &mut Parts, cut: Position) -> Result<(), StoreError> {
        match &mut self.work {
            Work::Clone(to, epoch) => {
                if let Err(error) = create(parts.chunks, parts.space, self.chunk, *to, *epoch) {
                    self.work = Work::Failed(error);
                }
                Ok(())
            }
            Work::Share(stamp, offer) => relatives::take(parts, self.chunk, stamp, offer, cut),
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
        Ended { ticket: self.ticket, chunk: self.chunk, id: self.id, result }
    }
}

pub(super) fn check_target(chunks: &Chunks, to: ChunkId) -> Result<(), StoreError> {
    match chunks.get(to) {
        Some(_) => Err(StoreError::BadRequest(format!("chunk {to} is here already"))),
        None => Ok(()),
    }
}

fn create(
    chunks: &mut Chunks,
    space: &mut Space,
    from: ChunkId,
    to: ChunkId,
    epoch: Epoch,
) -> Result<(), StoreError> {
    check_target(chunks, to)?;
    let original = &chunks[from];
    assert!(original.overlay.is_empty(), "chunk {from} was written while it was locked");
    assert_eq!(original.pages.mask(), original.exists, "chunk {from} is not loaded");
    if let Some(extent) = original.extents().find(|&extent| !space.shares.can_add(extent)) {
        return Err(StoreError::BadRequest(format!("extent {extent} has too many clones")));
    }
    original.extents().for_each(|extent| space.shares.add(extent));
    let (info, exists) = (original.info.clone(), original.exists);
    let merged_entries = original.merged_entries;
    let pages = original.pages.for_clone();
    chunks.create(to);
    let (clone, _) = chunks.change(to);
    (clone.info, clone.born, clone.index_dirty) = (info, true, true);
    clone.info.epoch = clone.info.epoch.max(epoch);
    clone.merged_entries = merged_entries;
    (clone.exists, clone.dirty, clone.pages) = (exists, exists, pages);
    Ok(())
}
