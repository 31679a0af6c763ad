//! Clones: a new chunk starts as a copy of another one by naming the same extents. Later writes to either chunk go to
//! extents of its own. Both also share their map pages (sharing.rs).
//!
//! A clone gets its map pages in a checkpoint that has written all data of the original. Meanwhile, writes to the
//! original wait. The checkpoint must trim or void every record of the original, because a replay could otherwise free extents
//! that the clone uses by then. The clone is created in that checkpoint, unless it is pending (pending.rs).
//!
//! Shared extents are never overwritten: a small write goes to a new extent (writeback/moves.rs).

use super::chunks::Chunks;
use super::request::Ended;

use super::writeback::Scope;
use super::{Done, Parts, StoreError, Ticket, WriteVersion, related_clones, sharing};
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
    /// The chunk takes extents of its related clones (related_clones.rs).
    Share(WriteVersion, Box<Listing>),
    Failed(StoreError),
}

impl Cloning {
    /// The chunks whose records must not be replayed over its result.
    pub fn chunks(&self) -> Vec<ChunkId> {
        match &self.work {
            Work::Clone(to, _) => vec![self.chunk, *to],
            Work::Share(_, offer) => {
                offer.related_clones.iter().map(|of| of.chunk).chain([self.chunk]).collect()
            }
            Work::Failed(_) => Vec::new(),
        }
    }

    /// The chunk's blocks are in `data` and the map pages that its request has loaded are in memory.
    /// Its pages are saved.
    pub fn take_effect(&mut self, parts: &mut Parts, scope: &Scope) -> Result<(), StoreError> {
        match &mut self.work {
            Work::Clone(to, epoch) => {
                if let Err(error) = create(parts, self.chunk, *to, *epoch) {
                    self.work = Work::Failed(error);
                }
                Ok(())
            }
            Work::Share(version, offer) => related_clones::take(parts, self.chunk, version, offer, scope),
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

    let (info, merged_entries) = (parts.chunks[from].info.clone(), parts.chunks[from].merged_entries);
    let clone = parts.chunks.create(to);
    (clone.info, clone.born, clone.merged_entries) = (info, true, merged_entries);
    clone.info.epoch = clone.info.epoch.max(epoch);
    give_pages(parts, from, to);
    Ok(())
}

/// Gives a pending clone the map pages of its original, which are saved, and whose blocks are all in `data`.
pub(super) fn map_pending(parts: &mut Parts, to: ChunkId) {
    let from = parts.chunks.pending.mapped(to);
    give_pages(parts, from, to);
}

fn give_pages(parts: &mut Parts, from: ChunkId, to: ChunkId) {
    assert!(parts.chunks[from].overlay.is_empty(), "chunk {from} was written while it was locked");
    sharing::share_all(parts.chunks, parts.pages, from, to);
}
