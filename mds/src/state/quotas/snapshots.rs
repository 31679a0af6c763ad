//! What tenants' snapshots count towards a quota: each chunk that one of them has, and no live file any more.
//!
//! Invariant: such a chunk is charged once, to the oldest of the frozen files that have it.

use crate::state::chunks::Chunks;
use crate::state::namespace::Namespace;
use crate::state::queries::footprint;
use crate::state::snapshots::Snapshots;
use crate::state::verify::Report;
use shards::numbers::ByNumber;
use std::collections::BTreeMap;
use wire::{BLOCK_BYTES, ChunkId, FileId};

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Holder {
    file: FileId,
    bytes: u64,
}

#[derive(Clone, Default)]
pub(super) struct SnapshotUsage {
    holders: ByNumber<ChunkId, Holder>,
    /// The sums of `holders`.
    files: ByNumber<FileId, u64>,
}

impl SnapshotUsage {
    pub fn held_by(&self, file: FileId) -> u64 {
        self.files.get(&file).copied().unwrap_or(0)
    }

    /// What some snapshot is charged for these chunks.
    pub fn charged_for(&self, chunks: impl Iterator<Item = ChunkId>) -> u64 {
        let chunks = chunks.take_while(|_| !self.holders.is_empty());
        chunks.filter_map(|chunk| self.holders.get(&chunk)).map(|holder| holder.bytes).sum()
    }

    /// `holders`: who is to be charged for each chunk, in the order of these.
    pub fn verify(&self, holders: impl Iterator<Item = (ChunkId, Holder)>, report: &mut Report) {
        let kept: BTreeMap<ChunkId, Holder> =
            self.holders.iter().map(|(chunk, holder)| (*chunk, *holder)).collect();
        let mut sums = BTreeMap::<FileId, u64>::new();
        for Holder { file, bytes } in kept.values().filter(|holder| holder.bytes > 0) {
            *sums.entry(*file).or_default() += bytes;
        }
        let files: BTreeMap<_, _> = self.files.iter().filter(|(_, bytes)| **bytes > 0).collect();
        report.compare("a snapshot is charged the sum of its chunks", files, &sums);
        report.compare("a chunk that only snapshots keep is charged to the oldest", kept, holders);
    }

    /// Returns the files whose sums have changed.
    pub fn assign(&mut self, chunk: ChunkId, new: Option<Holder>) -> impl Iterator<Item = FileId> + use<> {
        let old = match new {
            Some(new) => self.holders.insert(chunk, new),
            None => self.holders.remove(&chunk),
        };
        if let Some(Holder { file, bytes }) = new {
            *self.files.entry(file).or_default() += bytes;
        }
        if let Some(Holder { file, bytes }) = old {
            match self.held_by(file).strict_sub(bytes) {
                0 => self.files.remove(&file),
                rest => self.files.insert(file, rest),
            };
        }
        [old, new].into_iter().flatten().filter(move |_| old != new).map(|holder| holder.file)
    }
}

/// Who is to be charged for a chunk, and how many files had to be looked at.
pub(super) fn holder_of(
    namespace: &Namespace,
    chunks: &Chunks,
    snapshots: &Snapshots,
    chunk: ChunkId,
) -> (Option<Holder>, usize) {
    let Some(record) = chunks.get(chunk) else { return (None, 1) };
    let (mut holder, mut work) = (None::<Holder>, 0);
    for file in std::iter::once(record.file).chain(chunks.sharers(chunk)) {
        work += 1;
        if !snapshots.is_frozen(file) {
            return (None, work);
        }
        if let Some(inode) = namespace.get(file).filter(|_| snapshots.is_tenants_snapshot(file)) {
            let chunk_bytes = u64::from(inode.chunk_bytes);
            let rest =
                footprint(namespace, file).size_bytes.saturating_sub(u64::from(record.index) * chunk_bytes);
            let bytes = rest.min(chunk_bytes).next_multiple_of(BLOCK_BYTES as u64);
            let other = holder.unwrap_or(Holder { file, bytes });
            holder = Some(Holder { file: file.min(other.file), bytes: bytes.max(other.bytes) });
        }
    }
    (holder, work)
}
