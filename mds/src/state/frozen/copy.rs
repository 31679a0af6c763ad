//! Creates and deletes snapshots in steps, so that neither a writer nor the master stands still for a large tree.
//!
//! The first entry is the snapshot's moment. It copies the files that are open for writing, and their writers resume.
//! Later entries walk the tree and copy the rest, which the master keeps from changing meanwhile.

use super::{NewSnapshot, Taken};
use crate::state::State;
use crate::state::answer::{Effect, Refusal, refuse};
use crate::state::data::{Body, Extras, Inode};
use rkyv::{Archive, Deserialize, Serialize};
use shards::sabotage::{Sabotage, on};
use wire::mds_api::{ClientNote, FileKind, LeaseMode};
use wire::{FileId, LeaseId, Status};

/// Files and chunks that one entry copies or deletes: a few ms of work. Never change it: it decides what an entry does.
const STEP: usize = 2048;
/// The most that [`super::FrozenOp::Begin`] copies besides the files that are open for writing. Never change it either.
const SHORT_STEP: usize = 128;

/// How far an entry walks the tree.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Stride {
    /// Until [`STEP`] is used up. The last file may exceed it by any number of chunks.
    Full,
    /// Within [`SHORT_STEP`], because writers wait for the entry.
    Short,
}

#[derive(Clone, Default, PartialEq, Debug, Archive, Serialize, Deserialize)]
pub(in crate::state) struct Work {
    copying: Option<Copying>,
    /// Snapshots and staging directories that are to be deleted with all that lies below them, the last one first.
    doomed: Vec<FileId>,
}

#[derive(Clone, PartialEq, Debug, Archive, Serialize, Deserialize)]
struct Copying {
    new: NewSnapshot,
    taken: Taken,
    /// The directories whose entries are still to be copied, each with its copy. The last one is done up to `after`.
    directories: Vec<(FileId, FileId)>,
    after: String,
}

impl Work {
    pub(super) fn root_for(&self, owner: FileId) -> Option<FileId> {
        self.copying.as_ref().filter(|copying| copying.new.owner == owner).map(|copying| copying.taken.root)
    }
}

#[cfg(test)]
impl super::Frozen {
    /// Has rows of each kind, and each field has another value.
    pub fn sample() -> super::Frozen {
        let (name, root, last) = ("a long name".to_string(), FileId(21), FileId(22));
        let taken = Taken {
            name: name.clone(),
            id: [1; 16],
            created_ms: 2,
            every_s: 3,
            root,
            last,
            files: 4,
            size_bytes: 5,
        };
        let new = NewSnapshot {
            owner: FileId(6),
            source: FileId(7),
            name,
            id: [8; 16],
            created_ms: Some(9),
            every_s: 10,
        };
        let copying =
            Copying { new, taken: taken.clone(), directories: vec![(root, last); 2], after: "a".into() };
        let mut frozen = super::Frozen::default();
        frozen.origins.extend([(root, FileId(11)), (last, FileId(12))]);
        frozen.copies.extend([(FileId(13), root), (FileId(14), last)]);
        frozen.taken.extend([(FileId(15), vec![taken.clone(); 2]), (FileId(16), vec![taken])]);
        frozen.work = Work { copying: Some(copying), doomed: vec![FileId(17)] };
        frozen
    }
}

impl State {
    /// The snapshot whose moment has passed, and which is not whole yet.
    pub fn being_created(&self) -> Option<&NewSnapshot> {
        self.data.frozen.work.copying.as_ref().map(|copying| &copying.new)
    }

    pub(super) fn is_deleting_snapshots(&self) -> bool {
        !self.data.frozen.work.doomed.is_empty()
    }

    /// Whether a snapshot or a rollback is in progress.
    pub fn is_walking_tree(&self) -> bool {
        self.being_created().is_some() || self.being_rolled_back().is_some()
    }

    /// Whether a [`super::FrozenOp::Step`] has anything to do.
    pub fn snapshots_need_step(&self) -> bool {
        self.is_walking_tree() || self.is_deleting_snapshots() || self.has_files_to_reclaim()
    }

    pub(super) fn begin_snapshot(
        &mut self,
        new: &NewSnapshot,
        stride: Stride,
        is_by_tenant: bool,
        now_ms: u64,
        effects: &mut Vec<Effect>,
    ) -> Result<(), Refusal> {
        self.check_snapshot_now(new)?;
        let now = (now_ms as i64).saturating_mul(1_000_000);
        let mut writers = self.leases_within(new.source);
        writers.retain(|(_, lease)| lease.mode == LeaseMode::Write);
        let mut taken = Taken {
            name: new.name.clone(),
            id: new.id,
            created_ms: new.created_ms.unwrap_or(now_ms),
            every_s: new.every_s,
            root: FileId(0),
            last: FileId(0),
            files: 0,
            size_bytes: 0,
        };
        taken.root = self.freeze(new.source, new.owner, &mut taken);
        if is_by_tenant {
            self.data.frozen.of_tenants.insert(taken.root);
        }
        for (file, lease) in writers {
            if file != new.source {
                let copy = self.freeze(file, FileId(0), &mut taken);
                self.data.frozen.copies.insert(file, copy);
            }
            effects.push(Effect::TellClient { client: lease.client, note: ClientNote::GoOn { file } });
        }
        let directories = vec![(new.source, taken.root)];
        self.data.frozen.work.copying =
            Some(Copying { new: new.clone(), taken, directories, after: String::new() });
        self.step_snapshots(stride, now, effects);
        Ok(())
    }

    /// Makes a frozen copy of one inode, without a name. That of a directory is empty.
    fn freeze(&mut self, file: FileId, parent: FileId, taken: &mut Taken) -> FileId {
        let original = self.data.inodes.get(file).expect("it has a name or a lease");
        let xattrs = original.extras.as_ref().map(|extras| extras.xattrs.clone()).unwrap_or_default();
        let extras = (!xattrs.is_empty()).then(|| Box::new(Extras { xattrs, ..Extras::default() }));
        let mut inode = Inode { parent, last_writer: LeaseId(0), extras, ..original.clone() };
        let copy = FileId(self.data.counters.next_file);
        self.data.counters.next_file += 1;
        match &mut inode.body {
            Body::File { size_bytes, chunks } => {
                // What a writer has allocated ahead stays its own.
                if let Ok(unused) = u32::try_from(size_bytes.div_ceil(u64::from(inode.chunk_bytes))) {
                    chunks.split_off(unused);
                }
                if !on(Sabotage::SnapshotSharesNothing) {
                    self.share_with_copy(file, copy, chunks);
                }
                taken.files += 1;
                taken.size_bytes = taken.size_bytes.saturating_add(*size_bytes);
            }
            Body::Directory { entries, subdirectories } => (*entries, *subdirectories) = (0, 0),
            Body::Symlink { .. } | Body::Special(_) => {}
        }
        self.data.inodes.insert(copy, inode);
        self.index_mark(copy);
        self.data.frozen.origins.insert(copy, file);
        if self.is_tenants_snapshot(taken.root) {
            self.data.frozen.of_tenants.insert(copy);
        }
        taken.last = copy;
        copy
    }

    /// Gives a frozen inode a name in a frozen directory, whose times stay.
    fn name_frozen(&mut self, directory: FileId, name: &str, copy: FileId) {
        let &Inode { mtime_ns, ctime_ns, .. } = self.data.inodes.get(directory).expect("it was copied");
        self.give_name(copy, directory, name, 0);
        let inode = self.data.inodes.get_mut(directory).expect("it was copied");
        (inode.mtime_ns, inode.ctime_ns) = (mtime_ns, ctime_ns);
    }

    /// Enters a new inode of any kind, or a further name of a file.
    pub(in crate::state) fn give_name(&mut self, file: FileId, directory: FileId, name: &str, now: i64) {
        match self.data.inodes.get_mut(file).filter(|inode| inode.kind() == FileKind::Directory) {
            Some(inode) => {
                inode.parent = directory;
                self.enter(directory, name, Some(file), true, now)
            }
            None => self.link_into(file, directory, name, now),
        };
    }

    pub(super) fn step_snapshots(&mut self, stride: Stride, now: i64, effects: &mut Vec<Effect>) {
        let Some(mut copying) = self.data.frozen.work.copying.take() else { return self.sweep(now, effects) };
        let mut budget = if stride == Stride::Short { SHORT_STEP } else { STEP };
        while let Some((directory, copy)) = copying.directories.last().copied() {
            if budget == 0 {
                self.data.frozen.work.copying = Some(copying);
                return;
            }
            budget -= 1;
            let next =
                self.entries(directory, &copying.after).next().map(|(name, file)| (name.clone(), file));
            let Some((name, file)) = next else {
                copying.directories.pop();
                copying.after.clear();
                continue;
            };
            let copied = self.data.frozen.copies.get(&file).copied();
            if stride == Stride::Short && copied.is_none() && self.chunk_count_of(file) > budget as u64 {
                budget = 0;
                continue;
            }
            copying.after = name.to_string();
            let child = match copied {
                Some(child) => child,
                None => {
                    budget = budget.saturating_sub(self.chunk_count_of(file) as usize);
                    let child = self.freeze(file, FileId(0), &mut copying.taken);
                    if self.is_linked(file) {
                        self.data.frozen.copies.insert(file, child);
                    }
                    child
                }
            };
            self.name_frozen(copy, &name, child);
            if self.is_directory(child) {
                copying.directories.insert(copying.directories.len() - 1, (file, child));
            }
        }
        for (_, copy) in std::mem::take(&mut self.data.frozen.copies) {
            self.drop_if_unused(copy, effects);
        }
        // A client that knows all names of the directory learns from its ctime that there is one more.
        if let Ok(directory) = self.inode_mut(self.shown_in(copying.new.owner)) {
            directory.changed(now);
        }
        self.data.frozen.taken.entry(copying.new.owner).or_default().push(copying.taken);
    }

    /// The files of a snapshot that are open stay until they are closed, like all removed files.
    pub(super) fn delete_snapshot(
        &mut self,
        owner: FileId,
        id: [u8; 16],
        now: i64,
        effects: &mut Vec<Effect>,
    ) -> Result<(), Refusal> {
        let Some(at) = self.snapshots_of(owner).iter().position(|taken| taken.id == id) else {
            return refuse(Status::NotFound, "it has no such snapshot");
        };
        let source = self.being_rolled_back().and_then(|rollback| self.snapshot_root_of(rollback.to));
        if source == Some(self.snapshots_of(owner)[at].root) {
            return self.check_no_rollback();
        }
        let all = self.data.frozen.taken.get_mut(&owner).expect("looked at above");
        let root = all.remove(at).root;
        if all.is_empty() {
            self.data.frozen.taken.remove(&owner);
        }
        self.inode_mut(root)?.parent = FileId(0);
        self.data.frozen.work.doomed.push(root);
        self.sweep(now, effects);
        Ok(())
    }

    /// Removes a name, and deletes its tree in steps: with the snapshots in it, and without the trash.
    pub(super) fn delete_tree(
        &mut self,
        parent: FileId,
        name: &str,
        top: FileId,
        now: i64,
        effects: &mut Vec<Effect>,
    ) {
        let is_directory = self.is_directory(top);
        if is_directory {
            self.data.frozen.work.doomed.push(top);
        } else if !self.is_linked(top) {
            self.doom_snapshots_of(top);
        }
        self.enter(parent, name, None, is_directory, now);
        if !is_directory {
            self.unlinked(top, now, effects);
        }
        self.sweep(now, effects);
    }

    fn doom_snapshots_of(&mut self, owner: FileId) -> bool {
        let Some(all) = self.data.frozen.taken.remove(&owner) else { return false };
        for Taken { root, .. } in all {
            self.data.inodes.get_mut(root).expect("it was listed").parent = FileId(0);
            self.data.frozen.work.doomed.push(root);
        }
        true
    }

    fn sweep(&mut self, now: i64, effects: &mut Vec<Effect>) {
        let mut budget = STEP;
        while budget > 0
            && let Some(file) = self.data.frozen.work.doomed.last().copied()
        {
            // The walk may have yet to come to this tree, or read a snapshot of it.
            let is_read = self.being_rolled_back().is_some_and(|rollback| rollback.to == file);
            if is_read || !self.is_frozen(file) && self.is_walking_tree() {
                return;
            }
            budget -= 1;
            if self.doom_snapshots_of(file) {
                continue;
            }
            let first = self.entries(file, "").next().map(|(name, child)| (name.clone(), child));
            if let Some((name, child)) = first {
                if !self.is_linked(child) && self.doom_snapshots_of(child) {
                    continue;
                }
                let is_directory = self.is_directory(child);
                self.enter(file, &name, None, is_directory, now);
                if is_directory {
                    self.data.frozen.work.doomed.push(child);
                } else {
                    budget = budget.saturating_sub(self.chunk_count_of(child) as usize);
                    self.unlinked(child, now, effects);
                }
                continue;
            }
            self.data.frozen.work.doomed.pop();
            budget = budget.saturating_sub(self.chunk_count_of(file) as usize);
            if let Some(inode) = self.data.inodes.get_mut(file) {
                inode.parent = FileId(0);
                self.drop_if_unused(file, effects);
            }
        }
    }

    /// Completes the snapshot or rollback in progress, before a recovery changes the files that it has yet to visit.
    pub(in crate::state) fn complete_snapshot(&mut self, now_ms: u64) {
        self.step_rollback(usize::MAX, &mut Vec::new());
        while self.being_created().is_some() {
            self.step_snapshots(Stride::Full, (now_ms as i64).saturating_mul(1_000_000), &mut Vec::new());
        }
        self.enter_sharers(u64::MAX);
    }
}
