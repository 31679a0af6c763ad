//! Chunks: their replica sets, the files that have them, and the replicas that servers still have to delete.
//!
//! Invariants:
//! - a record and its indexes change together: allocation, fork, salvage and recovery all use [`Chunks::insert`],
//!   [`Chunks::set_replicas`] and [`Chunks::remove`];
//! - a chunk keeps at least one in-sync replica as long as it exists, unless it waits after a recovery;
//! - a chunk's epoch grows by one with every change of its set, when a lower minimum lets its writes go on, and when only
//!   one of several files that shared it is left. It also grows with each stage of erasure coding.

mod ancestry;
mod bases;
mod coded;
mod counts;
mod coverage;
mod deletions;
mod families;
mod forks;
mod history;
mod index;
mod losses;
mod record;
mod rows;
mod sharers;
mod verify;

pub(super) use ancestry::{AncestryRows, Descent, IdleFile, Retired};
#[cfg(test)]
pub use bases::Outgrown;
pub use bases::{BaseRecord, Fragment, Link, NO_SERVER, Rebase, Sealed, Stage, Usage};
pub(super) use coded::CodedRows;
pub use coded::Totals;
pub use counts::StoredCount;
pub(super) use families::Member;
pub(super) use forks::Fork;
pub(super) use record::{ChunkRecord, MOST_CS, Replicas};
pub(super) use rows::{from_head, load, write};
pub(super) use sharers::first_in_both;
pub(super) use verify::verify;

use crate::state::legacy::EntryRules;
use crate::state::namespace::Runs;
use crate::state::table::Table;
use ancestry::Ancestry;
use base::cow::CowMap;
use coded::Coded;
use deletions::Deletions;
use families::Families;
use forks::Forks;
use history::SyncHistory;
use index::ReplicaIndex;
use losses::Losses;
use rkyv::{Archive, Deserialize, Serialize};
use roaring::RoaringTreemap;
use shards::mutant::{Mutant, on};
use sharers::Sharers;
use std::cmp::Reverse;
use wire::attribute::Policy;
use wire::cs_api::ChunkReport;
use wire::{ChunkId, CsId, Epoch, FileId, Role, Sequence};

const SHARERS_PER_CHECK: usize = 8;
/// In place of an index: all chunks of a file.
pub const ALL_INDEXES: u32 = u32::MAX;

/// A new file. It is stored in log entries.
#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct LostFile {
    /// It gets a number at its end if it is taken.
    pub name: String,
    pub size_bytes: u64,
    pub chunk_bytes: u32,
    /// As its chunks have them, so that no replica is deleted or moved for the root's attributes.
    pub replicas: u8,
    pub tier: u8,
    /// By ascending index.
    pub chunks: Vec<(u32, ChunkId)>,
}

#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct AbandonedChunk {
    /// Above the last one at which it was in a file.
    pub epoch: Epoch,
    pub servers: Vec<CsId>,
    pub file: LostFile,
}

#[derive(Clone, Default)]
pub struct Chunks {
    records: Table<ChunkId, ChunkRecord>,
    next_chunk: u64,
    index: ReplicaIndex,
    history: SyncHistory,
    losses: Losses,
    deletions: Deletions,
    abandoned: CowMap<ChunkId, AbandonedChunk>,
    sharers: Sharers,
    families: Families,
    ancestry: Ancestry,
    forks: Forks,
    coded: Coded,
    counts: Table<ChunkId, StoredCount>,
    /// The chunks, each as a file and an index in it, that have come, gone, or changed their files or their count.
    changed: Vec<(FileId, u32)>,
    /// Derived. While a recovery is open: the first id that was given after it.
    kept_below: Option<ChunkId>,
}

/// What a chunk leaves to be deleted.
pub(in crate::state) struct RemovedChunk {
    pub replicas: Replicas,
    /// The bases whose last user it was.
    pub unused_bases: [Option<ChunkId>; 2],
}

impl Chunks {
    pub fn history(&self) -> &SyncHistory {
        &self.history
    }

    pub(in crate::state) fn history_mut(&mut self) -> &mut SyncHistory {
        &mut self.history
    }

    pub fn losses(&self) -> &Losses {
        &self.losses
    }

    pub(in crate::state) fn losses_mut(&mut self) -> &mut Losses {
        &mut self.losses
    }

    pub fn deletions(&self) -> &Deletions {
        &self.deletions
    }

    pub(in crate::state) fn deletions_mut(&mut self) -> &mut Deletions {
        &mut self.deletions
    }

    pub fn families(&self) -> &Families {
        &self.families
    }

    pub fn ancestry(&self) -> &Ancestry {
        &self.ancestry
    }

    pub fn forks(&self) -> &Forks {
        &self.forks
    }

    pub(in crate::state) fn forks_mut(&mut self) -> &mut Forks {
        &mut self.forks
    }

    pub fn coded(&self) -> &Coded {
        &self.coded
    }

    pub(in crate::state) fn coded_mut(&mut self) -> &mut Coded {
        &mut self.coded
    }

    pub(in crate::state) fn get(&self, chunk: ChunkId) -> Option<&ChunkRecord> {
        self.records.get(chunk)
    }

    pub(in crate::state) fn records_after(
        &self,
        chunk: ChunkId,
    ) -> impl Iterator<Item = (ChunkId, &ChunkRecord)> {
        self.records.range(ChunkId(chunk.0.saturating_add(1)))
    }

    /// The lowest id that is free.
    pub(in crate::state) fn next_id(&self) -> ChunkId {
        ChunkId(self.next_chunk)
    }

    pub fn contains(&self, chunk: ChunkId) -> bool {
        self.records.contains(chunk)
    }

    pub fn count(&self) -> u64 {
        self.records.len()
    }

    /// The largest chunk id that was ever given, 0 if there was none.
    pub fn newest(&self) -> ChunkId {
        ChunkId(self.next_chunk - 1)
    }

    /// The chunks above `after`, in order.
    pub fn ids_after(&self, after: ChunkId) -> impl Iterator<Item = ChunkId> + '_ {
        self.records.range(ChunkId(after.0.saturating_add(1))).map(|(chunk, _)| chunk)
    }

    /// Chunks with a replica (of any role) on the CS, in order of id, above `after`.
    pub fn on_server(&self, cs: CsId, after: ChunkId) -> impl Iterator<Item = ChunkId> {
        self.index.of_server(cs).into_iter().flat_map(move |ids| chunks_behind(ids, after))
    }

    /// The chunks that may need repair, whatever their policies: first those with a replica that is not in sync, then those
    /// that have another number of replicas than most, the fewest first.
    pub fn unusual_sets(&self) -> impl Iterator<Item = &RoaringTreemap> {
        self.index.unusual_sets()
    }

    /// Whether a server has a replica of the chunk, of any role.
    pub fn is_on(&self, cs: CsId, chunk: ChunkId) -> bool {
        self.index.of_server(cs).is_some_and(|chunks| chunks.contains(chunk.0))
    }

    /// How many of these chunks have a replica on the server.
    pub fn count_on(&self, cs: CsId, chunks: &RoaringTreemap) -> u64 {
        self.index.of_server(cs).map_or(0, |there| there.intersection_len(chunks))
    }

    /// With the fragments of coded chunks.
    pub fn replica_count(&self, cs: CsId) -> u64 {
        self.index.of_server(cs).map_or(0, RoaringTreemap::len) + self.coded.fragment_count(cs)
    }

    /// Files that share the chunk, besides its own.
    pub(in crate::state) fn sharers(&self, chunk: ChunkId) -> impl Iterator<Item = FileId> + '_ {
        self.sharers.of(chunk, &self.records)
    }

    /// The sharers of a chunk that has many: those in its bitmap, and those whose rows are deferred.
    pub(in crate::state) fn wide_sharers_of(&self, chunk: ChunkId) -> Option<(&RoaringTreemap, Vec<FileId>)> {
        self.sharers.wide_sharers_of(chunk, &self.records)
    }

    /// The files that are in the bitmap of a chunk with many sharers, or have been.
    pub(in crate::state) fn wide_sharers_of_all(&self) -> RoaringTreemap {
        self.sharers.members()
    }

    /// Those of [`Chunks::wide_sharers_of_all`] that are new, gone, or may have another policy since the last call.
    pub(in crate::state) fn take_changed_members(&mut self) -> RoaringTreemap {
        self.sharers.take_changed()
    }

    /// Whether several files share the chunk.
    pub fn is_shared(&self, chunk: ChunkId) -> bool {
        self.sharers.has_any(chunk, &self.records)
    }

    /// How often files share a chunk that is another file's own.
    pub fn sharer_count(&self) -> u64 {
        self.sharers.len()
    }

    /// A check of this chunk costs as much as one of so many that are not shared: its policy is made of those of all its files.
    /// A single snapshot already doubles the cost.
    pub fn weight_of(&self, chunk: ChunkId) -> usize {
        1 + (self.file_count(chunk) - 1).div_ceil(SHARERS_PER_CHECK)
    }

    /// The number of [`Chunks::files_of`], for a chunk that exists.
    pub fn file_count(&self, chunk: ChunkId) -> usize {
        1 + self.sharers.count_of(chunk, &self.records)
    }

    /// The chunk's own file, and in order the first of the others with each policy. There may be more, but not thousands.
    pub fn sample_of_files(&self, chunk: ChunkId) -> impl Iterator<Item = FileId> {
        let own = self.records.get(chunk).map(|record| record.file);
        own.into_iter().chain(self.sharers.sample_of(chunk, &self.records))
    }

    /// Like [`Chunks::files_of`], for a caller that needs only the first few.
    pub fn each_file_of(&self, chunk: ChunkId) -> impl Iterator<Item = FileId> {
        self.records.get(chunk).map(|record| record.file).into_iter().chain(self.sharers(chunk))
    }

    /// The policy for the data of these files may change, or they are gone.
    pub(in crate::state) fn forget_policies(&mut self, files: impl IntoIterator<Item = FileId>) {
        files.into_iter().for_each(|file| self.sharers.forget_policy(file));
    }

    /// After each command.
    pub(in crate::state) fn sort_sharers(&mut self, policy_of: impl Fn(FileId) -> Option<Policy>) {
        self.sharers.sort(policy_of);
    }

    pub(in crate::state) fn has_long_backlog(&self) -> bool {
        self.sharers.is_backlog_long()
    }

    pub fn count_of(&self, chunk: ChunkId) -> Option<StoredCount> {
        self.counts.get(chunk).copied()
    }

    pub(in crate::state) fn set_count(&mut self, chunk: ChunkId, count: StoredCount) {
        if self.contains(chunk) {
            self.counts.insert(chunk, count);
        }
    }

    /// Notes a change of the space that a chunk counts for.
    pub(in crate::state) fn note_changed(&mut self, chunk: ChunkId) {
        self.changed.extend(self.records.get(chunk).map(|record| (record.file, record.index)));
    }

    /// A file may have lost a snapshot.
    pub(in crate::state) fn note_disk_changed(&mut self, file: Option<FileId>) {
        self.changed.extend(file.map(|file| (file, ALL_INDEXES)));
    }

    pub(in crate::state) fn take_changed(&mut self) -> Vec<(FileId, u32)> {
        std::mem::take(&mut self.changed)
    }

    /// The index that a chunk has in all its files.
    pub fn index_of(&self, chunk: ChunkId) -> Option<u32> {
        self.records.get(chunk).map(|record| record.index)
    }

    /// The servers whose replicas are in sync, the primary first.
    pub fn in_sync(&self, chunk: ChunkId) -> impl Iterator<Item = CsId> {
        let replicas = self.records.get(chunk).into_iter().flat_map(|record| record.replicas.iter());
        replicas.filter(|(_, role)| *role == Role::InSync).map(|(cs, _)| cs)
    }

    /// The first of these chunks, until their weights reach the budget.
    pub fn within_budget(&self, chunks: impl Iterator<Item = ChunkId>, mut budget: usize) -> Vec<ChunkId> {
        self.spend_on(chunks, &mut budget, |_| 0)
    }

    /// As [`Chunks::within_budget`], with a further weight for each chunk. It subtracts what it takes from the budget.
    pub fn spend_on(
        &self,
        chunks: impl Iterator<Item = ChunkId>,
        budget: &mut usize,
        further_weight: impl Fn(ChunkId) -> usize,
    ) -> Vec<ChunkId> {
        let fits = |chunk: &ChunkId| {
            let left = *budget;
            *budget = left.saturating_sub(self.weight_of(*chunk) + further_weight(*chunk));
            left > 0
        };
        chunks.take_while(fits).collect()
    }

    /// All files that share a chunk, its own first.
    pub fn files_of(&self, chunk: ChunkId) -> Vec<FileId> {
        let own = self.records.get(chunk).map(|record| record.file);
        own.into_iter().chain(self.sharers(chunk)).collect()
    }

    /// An overlay survives as many failures as its base. It gets its further replicas when it is nearly empty.
    pub fn overlay_replicas(&self, chunk: ChunkId) -> u8 {
        let Some(link) = self.coded.base_link(chunk) else { return 0 };
        match link.stage {
            Stage::Sealing | Stage::Attaching => 0,
            Stage::Coded | Stage::Thawing => self.coded.base(link.base).map_or(0, |record| record.parity + 1),
            Stage::Unconfirmed => {
                let record = self.records.get(chunk);
                record.map_or(0, |record| {
                    record.replicas.iter().filter(|r| r.1 == wire::Role::InSync).count() as u8
                })
            }
        }
    }

    pub fn abandoned_chunks(&self) -> impl Iterator<Item = (ChunkId, &AbandonedChunk)> {
        self.abandoned.iter().map(|(chunk, abandoned)| (*chunk, abandoned))
    }

    pub fn is_abandoned(&self, chunk: ChunkId) -> bool {
        self.abandoned.contains_key(&chunk)
    }

    pub(in crate::state) fn abandoned_chunk(&self, chunk: ChunkId) -> Option<&AbandonedChunk> {
        self.abandoned.get(&chunk)
    }

    pub(in crate::state) fn deferred_sharers(&self) -> u64 {
        self.sharers.deferred()
    }

    /// The number of chunks of which no replica is known to be in sync.
    pub(in crate::state) fn missing_in_sites(
        &self,
        sites: &super::cluster::SiteOfServers,
    ) -> Option<[u64; 2]> {
        self.index.missing_in_sites(sites)
    }

    pub(in crate::state) fn count_by_site(&mut self, sites: Option<&super::cluster::SiteOfServers>) {
        self.index.count_by_site(sites, &self.records);
    }

    pub(in crate::state) fn waiting_count(&self) -> u64 {
        self.index.waiting()
    }

    pub(in crate::state) fn kept_below(&self) -> Option<ChunkId> {
        self.kept_below
    }

    pub fn is_waiting(&self, chunk: ChunkId) -> bool {
        self.kept_below.is_some() && self.records.get(chunk).is_some_and(|r| r.replicas.is_waiting())
    }

    /// The set of a waiting chunk as it was in the copy; empty if the copy did not have the chunk.
    pub fn unconfirmed_set(&self, chunk: ChunkId) -> Vec<(CsId, Role)> {
        self.records.get(chunk).map_or_else(Vec::new, |record| record.replicas.as_copied().collect())
    }

    /// Whether replicas of this chunk stay, also where the state has none.
    pub fn is_kept(&self, chunk: ChunkId) -> bool {
        self.kept_below.is_some_and(|first| chunk < first) || self.is_abandoned(chunk)
    }

    pub(in crate::state) fn is_stray(&self, cs: CsId, chunk: ChunkId) -> bool {
        let record = self.records.get(chunk);
        record.is_none_or(|r| r.replicas.iter().all(|(on, _)| on != cs))
            && !self.forks.is_asked_of(cs, chunk)
            && !self.coded.has_fragment(cs, chunk)
            && !self.is_kept(chunk)
    }

    /// Reported chunks that the CS must not hold; propose `Internal::DeleteStrays` for them.
    pub fn strays(&self, cs: CsId, report: &[ChunkReport]) -> Vec<ChunkId> {
        report.iter().filter(|r| self.is_stray(cs, r.chunk)).map(|r| r.chunk).collect()
    }

    /// Whether a reported chunk is newer than this state: the state is an old copy then, e.g. from a backup.
    pub fn is_behind(&self, report: &ChunkReport) -> bool {
        let known = self.records.get(report.chunk).filter(|known| !known.replicas.is_waiting());
        report.chunk > self.newest() || known.is_some_and(|known| report.epoch > known.epoch)
    }

    /// The file of a chunk that is not shared.
    pub(in crate::state) fn sole_file(&self, chunk: ChunkId) -> Option<FileId> {
        self.records.get(chunk).filter(|_| !self.is_shared(chunk)).map(|record| record.file)
    }

    /// The servers whose replicas are in sync, and then those whose replicas were, the last to leave first.
    pub(in crate::state) fn whole_replicas(&self, chunk: ChunkId) -> Vec<CsId> {
        let replicas = self.records.get(chunk).into_iter().flat_map(|record| record.replicas.iter());
        let in_sync = replicas.filter(|(_, role)| *role == Role::InSync).map(|(cs, _)| cs);
        let mut left = self.history.in_sync_until(chunk);
        left.sort_by_key(|(_, until)| Reverse(*until));
        in_sync.chain(left.into_iter().map(|(cs, _)| cs)).collect()
    }

    /// Gives out so many ids in a row, and returns the first.
    pub(in crate::state) fn take_ids(&mut self, count: u64) -> ChunkId {
        self.next_chunk += count;
        ChunkId(self.next_chunk - count)
    }

    pub(in crate::state) fn skip_ids_below(&mut self, first: u64) {
        self.next_chunk = self.next_chunk.max(first);
    }

    pub(in crate::state) fn insert(&mut self, chunk: ChunkId, record: ChunkRecord) {
        self.index.update(chunk, self.records.get(chunk).map(|old| &old.replicas), Some(&record.replicas));
        self.records.insert(chunk, record);
        self.note_changed(chunk);
    }

    pub(in crate::state) fn set_replicas(&mut self, chunk: ChunkId, epoch: Epoch, replicas: Replicas) {
        let record = self.records.get_mut(chunk).expect("the caller has looked at the chunk");
        self.index.update(chunk, Some(&record.replicas), Some(&replicas));
        record.epoch = epoch;
        record.replicas = replicas;
    }

    /// Raises the epoch by one, and at least to `lowest`. That of a waiting chunk stays: it is evidence.
    pub(in crate::state) fn raise_epoch(&mut self, chunk: ChunkId, lowest: Epoch) {
        if let Some(record) = self.records.get_mut(chunk).filter(|record| !record.replicas.is_waiting()) {
            record.epoch = Epoch(record.epoch.0 + 1).max(lowest);
        }
    }

    /// Removes a chunk with all its rows. No file has it any more.
    pub(in crate::state) fn remove(&mut self, chunk: ChunkId) -> Option<RemovedChunk> {
        for file in self.sharers(chunk).collect::<Vec<FileId>>() {
            self.sharers.remove((chunk, file), &self.records);
        }
        self.note_changed(chunk);
        // The forks of a template's chunk share less from now on.
        for fork in self.ancestry.forks_of(chunk).collect::<Vec<ChunkId>>() {
            self.note_changed(fork);
        }
        // The oldest chunk that stays on the base may now free it by a rebase.
        let base = self.coded.base_link(chunk).map(|link| link.base);
        if let Some(oldest) = base.and_then(|base| self.coded.users_of(base).find(|user| *user != chunk)) {
            self.note_changed(oldest);
        }
        self.counts.remove(chunk);
        self.end_ancestor(chunk);
        let ChunkRecord { replicas, .. } = self.records.remove(chunk)?;
        if !on(Mutant::DeletedChunkStaysIndexed) {
            self.index.update(chunk, Some(&replicas), None);
        }
        self.history.remove(chunk);
        self.losses.replace(chunk, &[]);
        self.families.remove(chunk);
        Some(RemovedChunk { replicas, unused_bases: self.coded.remove_user(chunk) })
    }

    /// A chunk is about to be removed. It stays an ancestor while servers have it that lack one of its forks.
    fn end_ancestor(&mut self, chunk: ChunkId) {
        // A recovery also removes chunks that no server is told to delete.
        let may_retire = self.ancestry.is_original(chunk) && self.kept_below.is_none();
        let Some(record) = self.records.get(chunk).filter(|_| may_retire) else {
            return self.ancestry.remove(chunk);
        };
        let mut servers = self.whole_replicas(chunk);
        servers
            .retain(|cs| self.ancestry.forks_of(chunk).any(|fork| !self.whole_replicas(fork).contains(cs)));
        self.ancestry.retire(chunk, Retired { epoch: record.epoch, servers });
    }

    /// A server has deleted these replicas or fragments, or no longer has to.
    pub(in crate::state) fn end_deletions(&mut self, cs: CsId, ids: &[ChunkId]) {
        self.deletions.remove(cs, ids);
        ids.iter().for_each(|id| self.ancestry.end_deletion(cs, *id));
    }

    /// The chunk has a single file from now on, which is no snapshot.
    pub(in crate::state) fn note_writable(&mut self, chunk: ChunkId, idle: Option<IdleFile>) {
        self.ancestry.note_writable(chunk, idle);
    }

    /// Makes a chunk of a fork that its servers have made. It has the lost blocks and the base of its original.
    pub(in crate::state) fn complete_fork(
        &mut self,
        to: ChunkId,
        epoch: Epoch,
        sequence: Sequence,
        rules: EntryRules,
    ) {
        let Fork { file, index, from, asked, .. } =
            self.forks.remove(to).expect("the caller has looked at the fork");
        self.insert(to, ChunkRecord { file, index, epoch, replicas: Replicas::in_sync(&asked) });
        let lost: Vec<(u32, u32)> = self.losses.of(from).collect();
        self.losses.replace(to, &lost);
        self.coded.inherit_base(from, to);
        if let Some(count) = self.count_of(from) {
            self.counts.insert(to, count.of_fork(from));
        }
        if rules.lists_families() {
            self.families.add(from, to);
        }
        if rules.records_ancestry() {
            self.ancestry.add(to, Descent { original: from, sequence });
        }
    }

    /// A file has gained chunks of other files.
    pub(in crate::state) fn share_with(&mut self, file: FileId, chunks: impl IntoIterator<Item = ChunkId>) {
        for chunk in chunks {
            self.note_changed(chunk);
            self.changed.extend(self.index_of(chunk).map(|index| (file, index)));
            self.add_sharers([(chunk, file)]);
        }
    }

    fn add_sharers(&mut self, rows: impl IntoIterator<Item = (ChunkId, FileId)>) {
        for (chunk, file) in rows {
            self.sharers.extend([(chunk, file)]);
            self.records.touch(chunk); // A snapshot may have been charged for it.
        }
    }

    /// A new file has these chunks of another one.
    pub(in crate::state) fn share_with_copy(&mut self, source: FileId, copy: FileId, chunks: &Runs) {
        self.changed.extend([(source, ALL_INDEXES), (copy, ALL_INDEXES)]);
        // A recovery gives chunks other files and places, by which deferred rows are found.
        if self.kept_below.is_some() || !self.sharers.defer(source, copy, chunks) {
            self.add_sharers(chunks.chunks().map(|chunk| (chunk, copy)));
        }
    }

    pub(in crate::state) fn enter_sharers(&mut self, most: u64) {
        if let Some(rows) = self.sharers.take_deferred(most) {
            self.add_sharers(rows);
        }
    }

    /// One of a chunk's files no longer has it. Returns false, and changes nothing, if that is the only one.
    pub(in crate::state) fn unshare(&mut self, chunk: ChunkId, file: FileId) -> bool {
        let Some(successor) = self.sharers(chunk).next() else { return false };
        let Some(own) = self.records.get(chunk).map(|record| record.file) else { return false };
        self.sharers.remove((chunk, if own == file { successor } else { file }), &self.records);
        self.records.get_mut(chunk).expect("seen above").file = if own == file { successor } else { own };
        self.changed.extend(self.index_of(chunk).map(|index| (file, index)));
        self.note_changed(chunk);
        true
    }

    /// Moves a chunk that is not shared to this index of other files.
    pub(in crate::state) fn rebind(&mut self, chunk: ChunkId, files: &[FileId], index: u32) {
        let record = self.records.get_mut(chunk).expect("the caller has looked at the chunk");
        record.file = files[0];
        record.index = index;
        self.sharers.extend(files[1..].iter().map(|file| (chunk, *file)));
        self.changed.extend(files.iter().map(|file| (*file, index)));
    }

    pub(in crate::state) fn abandon(&mut self, chunk: ChunkId, record: AbandonedChunk) {
        self.abandoned.insert(chunk, record);
    }

    pub(in crate::state) fn forget_abandoned(&mut self, chunk: ChunkId) {
        self.abandoned.remove(&chunk);
    }

    /// Families are listed from now on.
    pub(in crate::state) fn begin_families(&mut self) {
        if self.next_chunk > 1 {
            self.families.set_listed_from(self.next_id());
        }
    }

    /// While a recovery is open, no replica with a lower id is deleted for being unknown.
    pub(in crate::state) fn keep_below(&mut self, first: Option<ChunkId>) {
        self.kept_below = first;
    }

    /// Makes every chunk wait, and forgets all that a copy of the metadata can't know. `committed`: the chunks before the log
    /// entries that are not known to be committed.
    pub(in crate::state) fn unconfirm_all(&mut self, committed: &Chunks, counts_space: bool) {
        for (chunk, record) in self.records.clone().iter() {
            // Another master may have given the epoch of an uncommitted change to another set.
            let certain =
                committed.records.get(chunk).filter(|before| before.epoch != record.epoch).unwrap_or(record);
            self.set_replicas(chunk, certain.epoch, certain.replicas.unconfirmed());
        }
        // Repair may have put a replica or a fragment back on a server that was to delete it.
        self.deletions.retain(|id| !self.records.contains(id) && self.coded.base_with(id).is_none());
        self.coded = Coded::default();
        self.forks = Forks::default();
        self.counts = Table::default(); // The copy may lack counts that the chunk servers take for stored.
        match counts_space {
            true => self.ancestry.distrust_all(),
            false => self.ancestry = Ancestry::default(),
        }
        self.history.forget_epochs();
        self.abandoned.clear(); // The survey finds them, and knows their epochs.
    }

    /// Whether to note the chunks that may have changed, for [`Chunks::take_touched`].
    pub(in crate::state) fn note_touches(&mut self, notes: bool) {
        self.records.note_touches(notes);
    }

    pub(in crate::state) fn take_touched(&mut self) -> impl Iterator<Item = ChunkId> {
        self.records.take_touched()
    }
}

/// The chunks of a set whose ids are above `after`, in their order.
pub fn chunks_behind(chunks: &RoaringTreemap, after: ChunkId) -> impl Iterator<Item = ChunkId> + '_ {
    let mut chunks = chunks.iter();
    chunks.advance_to(after.0.saturating_add(1));
    chunks.map(ChunkId)
}
