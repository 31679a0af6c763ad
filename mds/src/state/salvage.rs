//! Puts a copy, or a hole, in the place of a chunk that can't be read (docs/internals/damage.md, "Salvage").
//!
//! The copy has another id, so no replica of the old chunk is ever compared with it. The old chunk is *abandoned* while
//! servers that have its newest data are down: it goes to `/lost+found` if one of them returns.
//!
//! Invariant: an abandoned chunk is in no file, and no replica of it is deleted for being unknown.

use super::answer::{Effect, Refusal, refuse};
use super::data::{Body, ChunkRecord, Replicas};
use super::{LostFile, State};
use rkyv::{Archive, Deserialize, Serialize};
use shards::plural;
use wire::mds_api::{ClientNote, Severity, doubt};
use wire::{ChunkId, CsId, Epoch, FileId, LeaseId, Role, Status};

/// A log entry.
#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub enum SalvageOp {
    Replace(Replacement),
    /// Abandoned chunks, each with a server that has returned with it. `None`: all its servers were removed.
    Reclaim(Vec<(ChunkId, Option<CsId>)>),
}

/// As [`wire::mds_api::Salvaged`].
#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct Replacement {
    pub chunk: ChunkId,
    pub epoch: Epoch,
    /// If the chunk can still be written: the newest write lease that its files may have had.
    pub last_writer: Option<LeaseId>,
    pub copy: Option<FileId>,
    pub old_blocks: u32,
    pub lost_blocks: u32,
    /// The servers that are down, and keep their replicas.
    pub keepers: Vec<CsId>,
}

#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct AbandonedChunk {
    /// Above the last one at which it was in a file.
    pub epoch: Epoch,
    pub servers: Vec<CsId>,
    pub file: LostFile,
}

impl State {
    pub fn abandoned_chunks(&self) -> impl Iterator<Item = (ChunkId, &AbandonedChunk)> {
        self.data.abandoned.iter().map(|(chunk, abandoned)| (*chunk, abandoned))
    }

    pub fn is_abandoned(&self, chunk: ChunkId) -> bool {
        self.data.abandoned.contains_key(&chunk)
    }

    /// Whether one of a chunk's files is at or below `top`, in a snapshot there, or was removed from there.
    pub fn is_used_below(&self, chunk: ChunkId, top: FileId) -> bool {
        let is_below = |file: FileId| self.lies_in(self.trash_anchor(file).unwrap_or(file), top);
        top == wire::ROOT || self.files_of(chunk).into_iter().any(is_below)
    }

    /// Whether all chunks that use this chunk's base are of one file and its snapshots.
    pub fn is_base_own(&self, chunk: ChunkId) -> bool {
        let disk = |file: FileId| self.origin_of(file).unwrap_or(file);
        let own: Vec<FileId> = self.files_of(chunk).into_iter().map(disk).collect();
        let is_own = |user: ChunkId| self.files_of(user).into_iter().any(|file| own.contains(&disk(file)));
        self.base_of(chunk).is_some_and(|(base, _)| self.users_of(base).all(is_own))
    }

    pub(super) fn salvage_op(
        &mut self,
        now: u64,
        op: &SalvageOp,
        effects: &mut Vec<Effect>,
    ) -> Result<(), Refusal> {
        match op {
            SalvageOp::Replace(replacement) => self.replace_chunk(now, replacement, effects)?,
            SalvageOp::Reclaim(chunks) => {
                chunks.iter().for_each(|(chunk, cs)| self.reclaim_abandoned(now, *chunk, *cs, effects))
            }
        }
        Ok(())
    }

    /// Returns the chunk that takes the place.
    fn check_replacement(&self, replacement: &Replacement) -> Result<Option<ChunkId>, Refusal> {
        let &Replacement { chunk, epoch, last_writer, copy, .. } = replacement;
        let is_used_since = |file: &FileId| {
            last_writer.is_some_and(|last| self.last_writer(*file) > last || self.is_written(*file))
        };
        if self.data.chunks.get(chunk).is_none_or(|record| record.epoch != epoch)
            || self.files_of(chunk).iter().any(is_used_since)
        {
            return refuse(Status::Busy, "it has changed meanwhile: repeat the command");
        }
        let Some(file) = copy else { return Ok(None) };
        match &self.map(file, 0, 1)?[..] {
            [new] if self.named_policy(file).is_none() && !new.is_shared && new.chunk != chunk => {
                Ok(Some(new.chunk))
            }
            _ => refuse(Status::InvalidArgument, "the copy must be the first chunk of a file without a name"),
        }
    }

    fn replace_chunk(
        &mut self,
        now: u64,
        replacement: &Replacement,
        effects: &mut Vec<Effect>,
    ) -> Result<(), Refusal> {
        let new = self.check_replacement(replacement)?;
        let &Replacement { chunk, copy, old_blocks, lost_blocks, ref keepers, .. } = replacement;
        let (old, files) = (self.chunk(chunk).expect("it was checked"), self.files_of(chunk));
        let kept = self.as_lost_file(&old);
        self.cancel_forks_of(chunk, effects);
        copy.into_iter().for_each(|file| self.put_chunk(file, 0, None));
        let version = LeaseId(self.data.counters.next_lease);
        self.data.counters.next_lease += 1;
        for &file in &files {
            self.put_chunk(file, old.index, new);
            self.data.sharers.remove((chunk, file), &self.data.chunks);
            if old_blocks > 0 || lost_blocks > 0 {
                self.mark(file, doubt::SALVAGED, None);
            }
            // Clients must not go on with the old chunk, or with what they have cached of it.
            for lease in self.leases_of_file(file) {
                let notes = old.replicas.iter().map(|(cs, _)| ClientNote::Evacuated { cs: *cs });
                effects.extend(notes.map(|note| Effect::TellClient { client: lease.client, note }));
            }
            if let Some(inode) = self.data.inodes.get_mut(file).filter(|inode| inode.leases().is_empty()) {
                inode.last_writer = version;
            }
        }
        if let Some(new) = new {
            self.share_with_all(new, &files, old.index, effects);
        }
        let mut deletions = Vec::new();
        self.delete_chunks(&[chunk], &mut deletions);
        keepers.iter().for_each(|cs| _ = self.data.pending_deletes.remove(&(*cs, chunk)));
        deletions.retain(|effect| !matches!(effect, Effect::DeleteChunks { cs, chunks } if keepers.contains(cs) && chunks[..] == [chunk]));
        effects.extend(deletions);
        // The epoch of a waiting chunk is not known. Its replicas stay until the recovery ends, and that finds them.
        if !keepers.is_empty() && old.primary().is_some() {
            let abandoned = AbandonedChunk {
                epoch: Epoch(old.epoch.0 + 1),
                servers: keepers.clone(),
                file: kept.clone(),
            };
            self.data.abandoned.insert(chunk, abandoned);
        }
        let start = u64::from(old.index) * u64::from(kept.chunk_bytes);
        let message = format!(
            "Chunk {chunk} of {} (bytes {start} to {}, in {}) was salvaged: {} may be old, and {lost_blocks} became zeros",
            self.path_of(old.file),
            start + kept.size_bytes,
            plural(files.len(), "file"),
            plural(old_blocks, "block"),
        );
        self.log(now, "MDS", Severity::Warn, message, effects);
        Ok(())
    }

    fn as_lost_file(&self, view: &super::ChunkView) -> LostFile {
        let chunk_bytes = self.data.inodes.get(view.file).expect("a chunk keeps its file").chunk_bytes;
        let start = u64::from(view.index) * u64::from(chunk_bytes);
        let sizes =
            self.files_of(view.chunk).into_iter().filter_map(|file| Some(self.attr(file).ok()?.size_bytes));
        LostFile {
            name: format!("file-{}.offset-{start}", view.file),
            size_bytes: sizes.max().unwrap_or(0).saturating_sub(start).min(chunk_bytes.into()),
            chunk_bytes,
            replicas: view.policy.normal,
            tier: view.policy.tier,
            chunks: vec![(0, view.chunk)],
        }
    }

    fn put_chunk(&mut self, file: FileId, index: u32, chunk: Option<ChunkId>) {
        if let Some(Body::File { chunks, .. }) = self.data.inodes.get_mut(file).map(|inode| &mut inode.body) {
            match chunk {
                Some(chunk) => chunks.replace(index, chunk),
                None => chunks.remove(index),
            }
        }
    }

    fn share_with_all(&mut self, chunk: ChunkId, files: &[FileId], index: u32, effects: &mut Vec<Effect>) {
        let record = self.data.chunks.get_mut(chunk).expect("it was checked");
        (record.file, record.index) = (files[0], index);
        self.data.sharers.extend(files[1..].iter().map(|file| (chunk, *file)));
        self.require_minimum(chunk);
        effects.push(Effect::ChunkBound { chunk });
        effects.extend(self.chunk(chunk).map(|view| Effect::SetChanged { view }));
    }

    /// A chunk has come with fewer replicas than its files ask for: that is no minimum that was raised, so writes wait.
    fn require_minimum(&mut self, chunk: ChunkId) {
        let view = self.chunk(chunk).expect("it has just come");
        let minimum = self.chunk_policy(chunk, view.file).minimum;
        if view.in_sync().count() < usize::from(minimum) {
            self.data.had_in_sync.insert(chunk, minimum);
        }
    }

    fn reclaim_abandoned(
        &mut self,
        now: u64,
        chunk: ChunkId,
        first: Option<CsId>,
        effects: &mut Vec<Effect>,
    ) {
        let Some(AbandonedChunk { epoch, mut servers, file }) = self.data.abandoned.get(&chunk).cloned()
        else {
            return;
        };
        servers.retain(|cs| self.cs(*cs).is_some_and(|record| !record.dropped));
        if servers.is_empty() {
            self.data.abandoned.remove(&chunk);
        }
        let Some(first) = first.filter(|first| servers.contains(first) && self.may_add_lost_files()) else {
            return;
        };
        self.data.abandoned.remove(&chunk);
        servers.sort_by_key(|cs| *cs != first);
        servers.iter().for_each(|cs| _ = self.on_cs.entry(*cs).or_default().insert(chunk.0));
        let replicas = Replicas::new(&servers.iter().map(|cs| (*cs, Role::InSync)).collect::<Vec<_>>());
        let file = self.add_lost_file(&file, now);
        self.data.chunks.insert(chunk, ChunkRecord { file, index: 0, epoch: Epoch(epoch.0 + 1), replicas });
        effects.extend(self.chunk(chunk).map(|view| Effect::SetChanged { view }));
        let message = format!(
            "CS#{first} has returned with the data that chunk {chunk} had before it was salvaged: it is in {}",
            self.path_of(file)
        );
        self.log(now, "MDS", Severity::Warn, message, effects);
    }
}
