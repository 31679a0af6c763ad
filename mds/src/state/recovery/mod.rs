//! What the state knows of its backups, and of recoveries from them (docs/internals/recovery.md).
//!
//! A recovery is *open* until the administrator finishes it. A chunk is *waiting* while none of its replicas is known to be
//! current. It has no in-sync replica then, so nobody reads, writes, repairs or forks it.
//!
//! Invariant: every id that is given after a recovery is above all that the lost servers can have given.

mod rows;
mod verify;

pub(super) use rows::{RecoveriesRow, load, write};
pub(super) use verify::verify;

use crate::state::answer::{Refusal, refuse};
use crate::state::namespace::Namespace;
use base::cow::CowMap;
use rkyv::{Archive, Deserialize, Serialize};
use shards::mutant::{Mutant, on};
use std::net::SocketAddr;
use wire::{ChunkId, CsId, FileId, LeaseId, MdsId, Status};

/// Ids of files, chunks, sessions and leases continue at the time of the recovery in ms, times this. No cluster gives a
/// million of them a second, so they are above those of any earlier recovery too. They stay below 2^53, for JSON.
const IDS_PER_MS: u64 = 1 << 10;

/// An open recovery.
#[derive(Clone, Default, PartialEq, Debug, Archive, Serialize, Deserialize)]
pub struct Recovery {
    /// The time of the metadata that the cluster was recovered from.
    pub copy_time_ms: u64,
    /// Clients get sessions.
    pub is_serving: bool,
    pub waiting_chunks: u64,
    /// How many [`RecoveryStep`]s were applied.
    pub steps: u64,
    /// The first ids that the copy does not know for certain.
    pub first_lost_file: FileId,
    pub first_lost_chunk: ChunkId,
    pub first_lost_lease: LeaseId,
    /// Chunks from this one on stem from log entries that may not have been committed.
    pub first_uncommitted_chunk: ChunkId,
    /// Chunk servers from this number on were created after the recovery.
    pub first_new_cs: CsId,
    /// Chunk servers that joined after the copy was made.
    pub added: Vec<CsId>,
    /// Chunk servers that were removed before the disaster, and so hold nothing that is needed.
    pub retired: Vec<CsId>,
    /// Chunk servers that the administrator has removed while chunks were waiting.
    pub lost: Vec<CsId>,
}

#[derive(Clone, Default)]
pub struct Recoveries {
    last_backup_ms: Option<u64>,
    /// The time of the last recovery, or 0. It only grows, and the cluster's identity with it.
    generation_ms: u64,
    lost_mds: Vec<(MdsId, SocketAddr, u64)>,
    open: Option<Recovery>,
    /// Files that an open recovery lists, with bits of [`wire::recovery::change`].
    changed_files: CowMap<FileId, u8>,
}

impl Recoveries {
    /// The recovery that the administrator has not finished yet.
    pub fn open(&self) -> Option<&Recovery> {
        self.open.as_ref()
    }

    /// The time of the newest backup of the metadata. Recorded from feature level 3 on.
    pub fn last_backup_ms(&self) -> Option<u64> {
        self.last_backup_ms
    }

    /// The first id of a file, chunk, session or lease that was given after the last recovery; 0 without one.
    pub fn first_new_id(&self) -> u64 {
        self.generation_ms * IDS_PER_MS
    }

    pub(in crate::state) fn predates(&self, id: u64) -> bool {
        id < self.first_new_id()
    }

    /// The version of a file's data, for the caches of clients. A recovery changes that of every file, as the copy may
    /// not know the last writer.
    pub(in crate::state) fn data_version(&self, last_writer: LeaseId) -> LeaseId {
        last_writer.max(LeaseId(self.first_new_id().saturating_sub(1)))
    }

    /// The metadata servers that recoveries have left behind: their raft addresses, and when.
    pub fn lost_mds(&self) -> &[(MdsId, SocketAddr, u64)] {
        &self.lost_mds
    }

    /// The files above `after` that may have changed, with bits of [`change`].
    pub fn changed_files(&self, namespace: &Namespace, after: FileId) -> impl Iterator<Item = (FileId, u8)> {
        let behind = self.changed_files.range(FileId(after.0.saturating_add(1))..);
        behind.filter(|(file, _)| namespace.contains(**file)).map(|(file, changes)| (*file, *changes))
    }

    pub fn changes_of(&self, file: FileId) -> u8 {
        self.changed_files.get(&file).copied().unwrap_or(0)
    }

    /// While a recovery is open: the first chunk that was made after it.
    pub(in crate::state) fn first_new_chunk(&self) -> Option<ChunkId> {
        self.open.is_some().then(|| ChunkId(self.first_new_id()))
    }

    pub(in crate::state) fn note_backup(&mut self, time_ms: u64) {
        self.last_backup_ms = self.last_backup_ms.max(Some(time_ms));
    }

    /// A recovery begins. Returns by how much it is later than the last one, in ms.
    pub(in crate::state) fn advance_generation(&mut self, now_ms: u64) -> u64 {
        let elapsed_ms = now_ms.saturating_sub(self.generation_ms).max(1);
        self.generation_ms += elapsed_ms;
        elapsed_ms
    }

    /// Opens a recovery, in place of one that is open. It has left these metadata servers behind.
    pub(in crate::state) fn begin(
        &mut self,
        open: Recovery,
        lost_mds: impl Iterator<Item = (MdsId, SocketAddr, u64)>,
    ) {
        self.lost_mds.extend(lost_mds);
        self.open = Some(open);
    }

    /// Counts a step of the open recovery, and lends its record for that.
    pub(in crate::state) fn count_step(&mut self) -> Result<&mut Recovery, Refusal> {
        let Some(open) = &mut self.open else {
            return refuse(Status::NotFound, "no recovery is in progress");
        };
        open.steps += 1;
        Ok(open)
    }

    pub(in crate::state) fn set_waiting_chunks(&mut self, count: u64) {
        if let Some(open) = &mut self.open {
            open.waiting_chunks = count;
        }
    }

    pub(in crate::state) fn note_change(&mut self, file: FileId, changes: u8) {
        if changes != 0 {
            *self.changed_files.entry(file).or_default() |= changes;
        }
    }

    /// A chunk server was removed.
    pub(in crate::state) fn note_lost(&mut self, cs: CsId) {
        let open = self.open.as_mut();
        if let Some(open) = open.filter(|open| open.waiting_chunks > 0 && !open.retired.contains(&cs)) {
            open.lost.push(cs);
        }
    }

    pub(in crate::state) fn finish(&mut self) {
        self.open = None;
        if !on(Mutant::FinishedRecoveryListsFiles) {
            self.changed_files.clear();
        }
    }
}
