//! Gives a file or a tree the contents of a frozen one, in one entry.
//!
//! Whatever has the same name and kind in both keeps its inode, and with that its own snapshots, its placement and the
//! nodes that are confined to it. What does not differ keeps its ctime.

use crate::state::State;
use crate::state::answer::{Effect, Refusal, refuse};
use crate::state::data::{Body, Inode};
use crate::state::runs::Runs;
use base::cow::CowMap;
use shards::sabotage::{Sabotage, on};
use smol_str::SmolStr;
use wire::mds_api::FileKind;
use wire::{ChunkId, ClientId, FileId, LeaseId, Status};

impl State {
    /// Refuses a rollback for which it is of no use to wait.
    pub fn check_rollback(&self, file: FileId, to: FileId) -> Result<(), Refusal> {
        self.inode(to)?;
        if !self.is_frozen(to) || self.snapshot_around(to).is_none() {
            return refuse(Status::InvalidArgument, "the source is not in a snapshot");
        }
        self.check_none_immutable(file)?;
        self.check_alike(file, to)
    }

    pub(super) fn roll_back(
        &mut self,
        top: FileId,
        to: FileId,
        now: i64,
        effects: &mut Vec<Effect>,
    ) -> Result<(), Refusal> {
        self.check_rollback(top, to)?;
        if self.being_created().is_some() {
            return refuse(Status::FileBusy, "a snapshot is being created: try again");
        }
        let leases = self.leases_within(top);
        let writer = leases.iter().find(|(_, lease)| lease.mode == wire::mds_api::LeaseMode::Write);
        if let Some((file, client)) = self.locked_within(top).filter(|_| writer.is_none()) {
            let (path, host) = (self.path_below(file, top), self.host_of(client).unwrap_or("a host"));
            let why = format!("{path} is locked on {host} (client {client}): stop the program that uses it");
            return refuse(Status::FileBusy, why);
        }
        if let Some((file, lease)) = writer.or(leases.first()) {
            let why = format!("{}: stop the program that uses it", self.describe_lease(*file, lease, top));
            return refuse(Status::FileBusy, why);
        }
        if let Some((file, client)) = self.reserved_within(top) {
            let why = format!("{} is {}", self.path_below(file, top), self.describe_reservation(client));
            return refuse(Status::FileBusy, why);
        }
        let (kept, mut restored) = self.kept_by_rollback(top, to);
        let is_lost = |owner: &&FileId| !kept.contains_key(*owner) && self.is_live_within(**owner, top);
        if let Some(owner) = self.data.frozen.taken.keys().find(is_lost) {
            let why = format!(
                "the rollback would remove {}, which has snapshots of its own: delete these, or move it away",
                self.path_below(*owner, top)
            );
            return refuse(Status::Denied, why);
        }
        // As after a writer: caches are dropped, and one that was cut off can't continue.
        let version = LeaseId(self.data.counters.next_lease);
        self.data.counters.next_lease += 1;
        let mut pairs = vec![(top, to)];
        while let Some((live, frozen)) = pairs.pop() {
            for (name, child) in self.all_entries(live) {
                if kept.get(&child).is_none_or(|like| self.entry(frozen, &name) != Ok(Some(*like))) {
                    self.remove_tree(live, name, child, now, effects);
                }
            }
            for (name, child) in self.all_entries(frozen) {
                let file = restored.get(&child).copied().unwrap_or_else(|| self.create_like(child, now));
                restored.insert(child, file);
                if self.entry(live, &name)?.is_none() {
                    self.give_name(file, live, &name, now);
                }
                pairs.push((file, child));
            }
            self.restore(live, frozen, version, now, effects);
        }
        Ok(())
    }

    fn all_entries(&self, directory: FileId) -> Vec<(SmolStr, FileId)> {
        self.entries(directory, "").map(|(name, file)| (name.clone(), file)).collect()
    }

    /// A file at or below `top` in which a host has locked a range, as qemu does in a backing file.
    pub fn locked_within(&self, top: FileId) -> Option<(FileId, ClientId)> {
        let mut within = self.data.holders.iter().filter(|(file, _)| self.is_live_within(**file, top));
        within.find_map(|(file, holders)| {
            holders
                .iter()
                .find(|holder| holder.holding.strongest().is_some())
                .map(|holder| (*file, holder.client))
        })
    }

    /// The inodes that stay, each with the frozen one whose contents it gets; and the same pairs the other way round.
    fn kept_by_rollback(&self, top: FileId, to: FileId) -> (CowMap<FileId, FileId>, CowMap<FileId, FileId>) {
        let (mut kept, mut restored, mut pairs) =
            (CowMap::unit(top, to), CowMap::unit(to, top), vec![(top, to)]);
        while let Some((live, frozen)) = pairs.pop() {
            for (name, child) in self.entries(live, "") {
                let Ok(Some(like)) = self.entry(frozen, name) else { continue };
                let (Ok(ours), Ok(theirs)) = (self.inode(child), self.inode(like)) else { continue };
                // Kernels cache the target of a symbolic link for as long as its inode lives.
                let is_other_link = ours.kind() == FileKind::Symlink && ours.body != theirs.body;
                // Its other names may lie outside the tree, and must not get the contents of another file.
                let is_other_file =
                    self.is_linked(child) && self.data.frozen.origins.get(&like) != Some(&child);
                let is_paired = kept.contains_key(&child) || restored.contains_key(&like);
                if ours.kind() == theirs.kind() && !is_other_link && !is_other_file && !is_paired {
                    kept.insert(child, like);
                    restored.insert(like, child);
                    pairs.push((child, like));
                }
            }
        }
        (kept, restored)
    }

    pub(super) fn remove_tree(
        &mut self,
        parent: FileId,
        name: SmolStr,
        file: FileId,
        now: i64,
        effects: &mut Vec<Effect>,
    ) {
        let mut doomed = vec![(parent, name, file)];
        while let Some((parent, name, file)) = doomed.pop() {
            let below = self.all_entries(file);
            if below.is_empty() {
                self.keep_in_trash(file, parent, &name, now);
                self.enter(parent, &name, None, self.is_directory(file), now);
                self.unlinked(file, now, effects);
            } else {
                doomed.push((parent, name, file));
                doomed.extend(below.into_iter().map(|(name, child)| (file, name, child)));
            }
        }
    }

    /// Creates an empty inode of the kind of a frozen one, without a name.
    fn create_like(&mut self, frozen: FileId, now: i64) -> FileId {
        let like = self.data.inodes.get(frozen).expect("it has a name");
        let body = match &like.body {
            Body::File { .. } => Body::File { size_bytes: 0, chunks: Runs::default() },
            Body::Directory { .. } => Body::Directory { entries: 0, subdirectories: 0 },
            other => other.clone(),
        };
        let inode = Inode { ctime_ns: now, ..Inode::new(body, like.policy, like.chunk_bytes, FileId(0)) };
        let file = FileId(self.data.counters.next_file);
        self.data.counters.next_file += 1;
        self.data.inodes.insert(file, inode);
        file
    }

    /// Gives one inode the data and the attributes of a frozen one.
    fn restore(
        &mut self,
        live: FileId,
        frozen: FileId,
        version: LeaseId,
        now: i64,
        effects: &mut Vec<Effect>,
    ) {
        let like = self.data.inodes.get(frozen).expect("it has a name").clone();
        let before = self.data.inodes.get(live).expect("it has a name").clone();
        let mut inode = Inode {
            mode: like.mode,
            uid: like.uid,
            gid: like.gid,
            atime_ns: like.atime_ns,
            mtime_ns: like.mtime_ns,
            ..before.clone()
        };
        inode.change_extras(|extras| extras.xattrs = like.extras.map(|like| like.xattrs).unwrap_or_default());
        let mut left = Vec::new();
        if let (Body::File { chunks: old, .. }, Body::File { chunks: new, .. }) = (&before.body, &like.body)
            && (before.body != like.body || before.chunk_bytes != like.chunk_bytes)
        {
            self.data.sharers.extend(only_in(new, old).into_iter().map(|chunk| (chunk, live)));
            left = only_in(old, new);
            (inode.body, inode.chunk_bytes) = (like.body.clone(), like.chunk_bytes);
        }
        if inode != before {
            inode.changed(now);
        }
        // Also if nothing differs: a writer that was cut off must not repeat writes that have not arrived yet.
        if inode.kind() == FileKind::File && !on(Sabotage::RollbackKeepsVersion) {
            inode.last_writer = version;
            inode.change_extras(|extras| extras.reclaimed = LeaseId(0));
        }
        if !on(Sabotage::RollbackKeepsGeneration) {
            self.end_generation(live);
        }
        self.data.inodes.insert(live, inode);
        self.give_up_chunks(live, &left, effects);
    }
}

/// A chunk has the same index in all files that share it.
fn only_in(these: &Runs, others: &Runs) -> Vec<ChunkId> {
    let is_missing =
        |(index, chunk): &(u32, ChunkId)| others.range(*index, 1).all(|(_, other)| other != *chunk);
    these.range(0, u32::MAX).filter(is_missing).map(|(_, chunk)| chunk).collect()
}
