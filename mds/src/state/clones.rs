//! Clones of files: they share the chunks of the original until one of them writes (docs/internals/clones.md).
//!
//! No file writes to a chunk that several files share. A file that is to be written gets a chunk of its own first: a
//! *fork*, which every chunk server with the original in sync makes from its own copy, without moving data. It replaces
//! the original in the file when all of them have reported it, at the same sequence. Its id belongs to the same shard
//! as the original's on each of these servers.

use super::State;
use super::answer::{Effect, Refusal, refuse, refuse_name};
use super::data::{Body, ChunkRecord, Extras, Fork, Inode, Replicas};
use super::runs::Runs;
use shards::sorted::SortedSet;
use wire::mds_api::{ClientNote, LeaseMode, MdsReply, ReleasedLease};
use wire::{ChunkId, ClientId, CsId, Epoch, Feature, FileId, ROOT, Role, Sequence, Status, shard_of};

/// Ids tried to find one that belongs to the right shards.
const MOST_IDS: u64 = 1_000_000;
const SHARERS_PER_LOOK: usize = 8;

impl State {
    /// Files that share the chunk, besides its own.
    pub(super) fn sharers(&self, chunk: ChunkId) -> impl Iterator<Item = FileId> + '_ {
        self.data.sharers.of(chunk, &self.data.chunks)
    }

    /// Whether several files share the chunk.
    pub fn is_shared(&self, chunk: ChunkId) -> bool {
        self.data.sharers.has_any(chunk, &self.data.chunks)
    }

    /// How often files share a chunk that is another file's own.
    pub fn sharer_count(&self) -> u64 {
        self.data.sharers.len()
    }

    /// A look at this chunk costs as much as one at so many that are not shared: its policy is made of those of all its files.
    pub fn weight_of(&self, chunk: ChunkId) -> usize {
        1 + self.sharers(chunk).count() / SHARERS_PER_LOOK
    }

    /// The first of these chunks, until their weights reach the budget.
    pub fn within_budget(&self, chunks: impl Iterator<Item = ChunkId>, mut budget: usize) -> Vec<ChunkId> {
        let fits = |chunk: &ChunkId| {
            let left = budget;
            budget = budget.saturating_sub(self.weight_of(*chunk));
            left > 0
        };
        chunks.take_while(fits).collect()
    }

    /// All files that share a chunk, its own first.
    pub fn files_of(&self, chunk: ChunkId) -> Vec<FileId> {
        let own = self.data.chunks.get(chunk).map(|record| record.file);
        own.into_iter().chain(self.sharers(chunk)).collect()
    }

    /// Whether a file that is no snapshot has the chunk, and so may write to it or fork it.
    pub fn is_writable(&self, chunk: ChunkId) -> bool {
        let own = self.data.chunks.get(chunk).map(|record| record.file);
        own.into_iter().chain(self.sharers(chunk)).any(|file| !self.is_frozen(file))
    }

    /// Whether a client has the file open for writing.
    pub fn is_written(&self, file: FileId) -> bool {
        self.inode(file).is_ok_and(|inode| inode.leases().iter().any(|lease| lease.mode == LeaseMode::Write))
    }

    /// Makes a file with the current contents of another one.
    pub(super) fn clone_file(
        &mut self,
        file: FileId,
        parent: FileId,
        name: &str,
        now: i64,
        effects: &mut Vec<Effect>,
    ) -> Result<MdsReply, Refusal> {
        self.check_new_name(name)?;
        if self.entry(parent, name)?.is_some() {
            return refuse_name(Status::Exists, name);
        }
        if self.inode(parent)?.parent == FileId(0) && parent != ROOT {
            return refuse(Status::NotFound, "the directory was removed");
        }
        let original = self.inode(file)?;
        let Body::File { chunks, .. } = &original.body else {
            return refuse(Status::InvalidArgument, "the original is not a regular file");
        };
        if let Some(lease) = original.leases().iter().find(|l| l.mode == LeaseMode::Write && !l.settled) {
            let holder = self.data.sessions.get(&lease.client).map_or("a host", |s| &s.host);
            effects.push(Effect::TellClient { client: lease.client, note: ClientNote::Settle { file } });
            // Without its path: finding that takes long in large directories, and the request is repeated.
            let detail = format!(
                "the original is open for writing on {holder} (client {}), which did not pause its writes for the \
                 clone: check that host, or stop the program that uses the file there",
                lease.client
            );
            return refuse(Status::FileBusy, detail);
        }
        let settled = original.leases().iter().filter(|l| l.settled);
        effects.extend(
            settled.map(|l| Effect::TellClient { client: l.client, note: ClientNote::GoOn { file } }),
        );
        let chunks = chunks.clone();
        let xattrs = original.extras.as_ref().map(|extras| extras.xattrs.clone()).unwrap_or_default();
        let extras = (!xattrs.is_empty()).then(|| Box::new(Extras { xattrs, ..Extras::default() }));
        let clone = Inode {
            parent,
            atime_ns: now,
            mtime_ns: now,
            ctime_ns: now,
            last_writer: Default::default(),
            extras,
            ..original.clone()
        };
        let id = FileId(self.data.counters.next_file);
        self.data.counters.next_file += 1;
        self.data.inodes.insert(id, clone);
        self.index_mark(id);
        self.enter(parent, name, Some(id), false, now);
        self.share_with_copy(file, id, &chunks);
        Ok(MdsReply::Attr(self.attr(id)?))
    }

    /// A file has gained chunks of other files.
    pub(super) fn share_with(&mut self, file: FileId, chunks: impl IntoIterator<Item = ChunkId>) {
        self.add_sharers(chunks.into_iter().map(|chunk| (chunk, file)));
    }

    fn add_sharers(&mut self, rows: impl IntoIterator<Item = (ChunkId, FileId)>) {
        for (chunk, file) in rows {
            self.data.sharers.extend([(chunk, file)]);
            self.data.chunks.touch(chunk); // A snapshot may have been charged for it.
        }
    }

    /// A new file has these chunks of another one.
    pub(super) fn share_with_copy(&mut self, source: FileId, copy: FileId, chunks: &Runs) {
        // A recovery gives chunks other files and places, by which deferred rows are found.
        if self.recovery().is_some() || !self.data.sharers.defer(source, copy, chunks) {
            self.share_with(copy, chunks.chunks());
        }
    }

    pub(super) fn enter_sharers(&mut self, most: u64) {
        if let Some(rows) = self.data.sharers.take_deferred(most) {
            self.add_sharers(rows);
        }
    }

    /// The holder of a write lease has stopped writing, so that a clone can be made.
    pub(super) fn settle(&mut self, client: ClientId, settled: &ReleasedLease) -> Result<MdsReply, Refusal> {
        let ReleasedLease { file, lease, size_bytes, mtime_ns } = *settled;
        if !self.holds(client, file, lease) {
            return refuse(Status::LeaseLost, format!("lease {lease} of file {file}"));
        }
        if size_bytes.is_some() || mtime_ns.is_some() {
            self.written(file, size_bytes.unwrap_or(0), mtime_ns)?;
        }
        self.inode_mut(file)?.change_extras(|extras| {
            let held = extras.leases.iter_mut().find(|l| l.id == lease);
            held.into_iter().for_each(|l| l.settled = true);
        });
        Ok(MdsReply::Done)
    }

    /// Removes chunks from a file. Those that no other file shares are deleted.
    pub(super) fn give_up_chunks(&mut self, file: FileId, chunks: &[ChunkId], effects: &mut Vec<Effect>) {
        let forks = self.forks_where(|fork| fork.file == file && chunks.contains(&fork.from));
        forks.into_iter().for_each(|to| self.cancel_fork(to, effects));
        if self.data.sharers.is_empty() {
            return self.delete_chunks(chunks, effects);
        }
        let unshared: Vec<ChunkId> =
            chunks.iter().copied().filter(|chunk| !self.leave_chunk(file, *chunk, effects)).collect();
        self.delete_chunks(&unshared, effects);
    }

    /// Returns false if the file is the only one that has the chunk. If one other file remains, it may write to the
    /// chunk from now on. A fork would lack that: forks are cancelled. And nobody else may read it by a map from before:
    /// the epoch grows. The primary hears of that from the first writer, as most chunks are never written to again.
    pub(super) fn leave_chunk(&mut self, file: FileId, chunk: ChunkId, effects: &mut Vec<Effect>) -> bool {
        let Some(heir) = self.sharers(chunk).next() else { return false };
        let Some(own) = self.data.chunks.get(chunk).map(|record| record.file) else { return false };
        let (stays, leaves) = if own == file { (heir, heir) } else { (own, file) };
        self.data.sharers.remove((chunk, leaves), &self.data.chunks);
        self.data.chunks.get_mut(chunk).expect("seen above").file = stays;
        if !self.is_shared(chunk) {
            self.cancel_forks_of(chunk, effects);
            if let Some(record) = self.data.chunks.get_mut(chunk).filter(|r| !r.replicas.is_waiting()) {
                record.epoch = Epoch(record.epoch.0 + 1);
            }
        }
        if self.data.had_in_sync.contains_key(&chunk) {
            self.policy_changed(chunk, effects); // The file that left may have been the one that needs more replicas.
        }
        true
    }

    /// The chunk that has to be forked before the file can be written there, unless its fork has begun.
    pub fn chunk_to_fork(&self, file: FileId, index: u32) -> Option<ChunkId> {
        let Body::File { chunks, .. } = &self.data.inodes.get(file)?.body else { return None };
        let (_, chunk) = chunks.range(index, 1).next()?;
        let has_begun = || self.data.forks.values().any(|fork| fork.file == file && fork.index == index);
        (self.is_shared(chunk)
            && !has_begun()
            && !self.awaits_whole_replica(file, chunk)
            && !self.is_waiting(chunk))
        .then_some(chunk)
    }

    /// Whether the file's writes have to wait for more replicas, and one that has missed nothing is not back yet. A fork
    /// would not know of that one, and give up blocks that only it can read.
    fn awaits_whole_replica(&self, file: FileId, chunk: ChunkId) -> bool {
        let (Some(view), Ok(inode)) = (self.chunk(chunk), self.inode(file)) else { return false };
        let is_whole = |(cs, role): &(CsId, Role)| *role != Role::InSync && self.missed_nothing(chunk, *cs);
        view.in_sync().count() < usize::from(inode.policy.minimum) && view.replicas.iter().any(is_whole)
    }

    pub(super) fn begin_fork(&mut self, file: FileId, index: u32, effects: &mut Vec<Effect>) {
        let Some(from) = self.chunk_to_fork(file, index) else { return };
        let Some(view) = self.chunk(from) else { return };
        let asked: Vec<CsId> = view.in_sync().collect();
        let Some(to) = self.id_beside(from, &asked) else { return };
        self.data.counters.next_chunk = to.0 + 1;
        self.data.forks.insert(to, Fork { file, index, from, asked, done: Vec::new() });
        effects.push(Effect::ForkBegun { to });
    }

    /// A new id that belongs to the same shard as `chunk` on each of the servers.
    fn id_beside(&self, chunk: ChunkId, servers: &[CsId]) -> Option<ChunkId> {
        let shards: SortedSet<u16> = match self.common_shards(servers) {
            Some(common) if self.level().has(Feature::ChunkFamilies) => [common].into(),
            _ => servers.iter().filter_map(|cs| self.cs(*cs)).map(|cs| cs.shards).collect(),
        };
        let first = self.data.counters.next_chunk;
        let mut ids = (first..first + MOST_IDS).map(ChunkId);
        ids.find(|id| shards.iter().all(|shards| shard_of(*id, *shards) == shard_of(chunk, *shards)))
    }

    /// A chunk server has made its part of a fork, or can't (`None`).
    pub(super) fn forked(
        &mut self,
        cs: CsId,
        to: ChunkId,
        sequence: Option<Sequence>,
        effects: &mut Vec<Effect>,
    ) {
        let Some(fork) = self.data.forks.get_mut(&to) else {
            // The fork was completed or cancelled, perhaps without this server.
            if self.is_stray(cs, to) {
                self.must_delete(cs, vec![to], effects);
            }
            return;
        };
        let Some(sequence) = sequence else { return self.cancel_fork(to, effects) };
        fork.done.retain(|(known, _)| *known != cs);
        fork.done.push((cs, sequence));
        self.end_fork(to, effects);
    }

    /// The set of a chunk has changed: its forks may not have to wait any more.
    pub(super) fn look_at_forks_of(&mut self, chunk: ChunkId, effects: &mut Vec<Effect>) {
        let forks = self.forks_where(|fork| fork.from == chunk);
        forks.into_iter().for_each(|to| self.end_fork(to, effects));
    }

    fn forks_where(&self, is_meant: impl Fn(&Fork) -> bool) -> Vec<ChunkId> {
        self.data.forks.iter().filter(|(_, fork)| is_meant(fork)).map(|(to, _)| *to).collect()
    }

    /// Puts a fork into its file if all servers that have the original in sync have made it.
    fn end_fork(&mut self, to: ChunkId, effects: &mut Vec<Effect>) {
        let Some(fork) = self.data.forks.get(&to).cloned() else { return };
        let Some(view) = self.chunk(fork.from).filter(|_| !self.awaits_whole_replica(fork.file, fork.from))
        else {
            return self.cancel_fork(to, effects);
        };
        let servers: Vec<CsId> = view.in_sync().filter(|cs| fork.asked.contains(cs)).collect();
        // Who has left does not count again: it may have deleted the original, and then takes it for never written.
        self.data.forks.insert(to, Fork { asked: servers.clone(), ..fork.clone() });
        for cs in fork.asked.iter().filter(|cs| !servers.contains(cs)) {
            self.must_delete(*cs, vec![to], effects);
        }
        let of = |cs: &CsId| fork.done.iter().find(|(known, _)| known == cs).map(|(_, sequence)| *sequence);
        let sequences: SortedSet<Option<Sequence>> = servers.iter().map(of).collect();
        if servers.is_empty() || sequences.len() > 1 && !sequences.contains(&None) {
            // A late write has reached one of them in between, or no server is left: the fork begins anew.
            return self.cancel_fork(to, effects);
        }
        if sequences.contains(&None) {
            return;
        }
        let replicas: Vec<(CsId, Role)> = servers.iter().map(|cs| (*cs, Role::InSync)).collect();
        let (file, index, epoch) = (fork.file, fork.index, Epoch(view.epoch.0 + 1));
        for cs in &servers {
            self.on_cs.entry(*cs).or_default().insert(to.0);
        }
        self.data.chunks.insert(to, ChunkRecord { file, index, epoch, replicas: Replicas::new(&replicas) });
        if replicas.len() < usize::from(view.policy.minimum) {
            // The original has lost replicas: writes wait here too.
            self.data.below_minimum_since.insert(to, epoch);
            self.data.had_in_sync.insert(to, view.policy.minimum);
        }
        let gone: Vec<(u32, u32)> = self.gone_blocks(fork.from).collect();
        self.data.gone.extend(gone.into_iter().map(|(first, blocks)| ((to, first), blocks)));
        if let Ok(Inode { body: Body::File { chunks, .. }, .. }) = self.inode_mut(file) {
            chunks.replace(index, to);
        }
        self.data.forks.remove(&to);
        self.inherit_base(fork.from, to);
        if self.level().has(Feature::ChunkFamilies) {
            self.data.families.add(fork.from, to);
        }
        self.leave_chunk(file, fork.from, effects);
        effects.push(Effect::ChunkBound { chunk: to });
        effects.extend(self.chunk(to).map(|view| Effect::SetChanged { view }));
    }

    pub(super) fn cancel_forks_of(&mut self, chunk: ChunkId, effects: &mut Vec<Effect>) {
        let forks = self.forks_where(|fork| fork.from == chunk);
        forks.into_iter().for_each(|to| self.cancel_fork(to, effects));
    }

    fn cancel_fork(&mut self, to: ChunkId, effects: &mut Vec<Effect>) {
        for cs in self.data.forks.remove(&to).into_iter().flat_map(|fork| fork.asked) {
            self.must_delete(cs, vec![to], effects);
        }
    }

    /// Forks that are not complete yet.
    pub fn forks(&self) -> impl Iterator<Item = ChunkId> + '_ {
        self.data.forks.keys().copied()
    }

    /// The original of a fork, and the servers that have not made it yet.
    pub fn fork(&self, to: ChunkId) -> Option<(ChunkId, Vec<CsId>)> {
        let fork = self.data.forks.get(&to)?;
        let is_missing = |cs: &&CsId| fork.done.iter().all(|(known, _)| known != *cs);
        Some((fork.from, fork.asked.iter().filter(is_missing).copied().collect()))
    }

    pub(super) fn is_fork_of(&self, cs: CsId, chunk: ChunkId) -> bool {
        self.data.forks.get(&chunk).is_some_and(|fork| fork.asked.contains(&cs))
    }
}
