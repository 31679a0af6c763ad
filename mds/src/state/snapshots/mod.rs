//! Snapshots of files and directories (docs/internals/snapshots.md). Raft's snapshots of the whole state are in
//! [`super::format`].
//!
//! A snapshot is a tree of *frozen* inodes that share their chunks with the files that they were taken of. Its root has
//! no entry in any directory. The root's parent is the *owner*, whose snapshot it is, so rights cover both alike.
//!
//! ```text
//! Creating ◀──▶ Idle ◀──▶ RollingBack
//! ```
//! A log entry takes the [`Job`] out, does a step of it, and puts it back unless it is done.
//!
//! Invariants:
//! - an inode is frozen from its creation to its deletion, so the master can refuse changes before they reach the log;
//! - an owner keeps a name until its last snapshot is deleted;
//! - a snapshot is listed only while it is whole.

mod merge;
mod rows;
mod successors;
mod verify;

pub(super) use merge::{Merge, MergePhase, MergeRows, Pair, Removal, RemovalStep};
#[cfg(test)]
pub(super) use rows::Work;
pub(super) use rows::{FrozenRows, load, write};
pub(super) use verify::verify;

use crate::state::answer::{Refusal, refuse};
use crate::state::namespace::Namespace;
use base::cow::{CowMap, CowSet};
use rkyv::{Archive, Deserialize, Serialize};
use shards::mutant::{Mutant, on};
use successors::Successors;
use wire::attribute::Policy;
use wire::mds_api::SnapshotRequest;
use wire::{ClientId, FileId, Status};

#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct NewSnapshot {
    pub owner: FileId,
    pub source: FileId,
    pub name: String,
    pub id: [u8; 16],
    /// `None`: the time of the entry.
    pub created_ms: Option<u64>,
    /// The period of the schedule's rule that takes it, or 0.
    pub every_s: u64,
}

impl NewSnapshot {
    pub fn of_request(request: &SnapshotRequest) -> Option<NewSnapshot> {
        let &SnapshotRequest::Create { file, source, ref name, id, created_ms } = request else {
            return None;
        };
        Some(NewSnapshot { owner: file, source, name: name.clone(), id: id.0, created_ms, every_s: 0 })
    }
}

#[derive(Clone, PartialEq, Debug, Archive, Serialize, Deserialize)]
pub struct Taken {
    pub name: String,
    pub id: [u8; 16],
    pub created_ms: u64,
    pub every_s: u64,
    /// The snapshot consists of all frozen inodes from `root` to `last`.
    pub root: FileId,
    pub last: FileId,
    pub files: u64,
    pub size_bytes: u64,
}

#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct NewRollback {
    pub file: FileId,
    pub to: FileId,
    /// For a mirror's copy: the state that it must have, and the one that it gets with its new contents.
    pub mirror: Option<(Option<String>, Option<String>)>,
    /// What comes back gets the attributes that the administrator has set since ([`crate::state::tenants`]).
    pub is_by_tenant: bool,
}

impl NewRollback {
    pub fn plain(file: FileId, to: FileId) -> NewRollback {
        NewRollback { file, to, mirror: None, is_by_tenant: false }
    }
}

/// A snapshot whose moment has passed, and how far the walk over its tree has come.
#[derive(Clone, PartialEq, Debug, Archive, Serialize, Deserialize)]
pub(in crate::state) struct Copying {
    pub new: NewSnapshot,
    pub taken: Taken,
    /// The directories whose entries are still to be copied, each with its copy. The last one is done up to `after`.
    pub directories: Vec<(FileId, FileId)>,
    pub after: String,
}

/// The walk over a tree that is in progress.
#[derive(Clone, Default)]
pub(in crate::state) enum Job {
    #[default]
    Idle,
    Creating(Copying),
    RollingBack(Merge),
}

#[derive(Clone, Default)]
pub struct Snapshots {
    /// Every frozen inode, and the one that it is a copy of.
    origins: CowMap<FileId, FileId>,
    successors: Successors,
    /// The frozen inodes of the snapshots that tenants have taken.
    of_tenants: CowSet<FileId>,
    /// The snapshots of each owner, the oldest first.
    taken: CowMap<FileId, Vec<Taken>>,
    job: Job,
    /// While a snapshot is being created: the copies of files that its walk may yet come to, by their originals.
    copies: CowMap<FileId, FileId>,
    /// Snapshots and staging directories that are to be deleted with all that lies below them, the last one first.
    doomed: Vec<FileId>,
    /// The owners whose lists have changed since the last [`Snapshots::take_changed`].
    changed: Vec<FileId>,
}

impl Snapshots {
    pub fn is_frozen(&self, file: FileId) -> bool {
        self.origins.contains_key(&file)
    }

    /// Every frozen inode, and the one that it is a copy of.
    pub fn frozen_files(&self) -> impl Iterator<Item = (FileId, FileId)> {
        self.origins.iter().map(|(copy, file)| (*copy, *file))
    }

    pub fn origin_of(&self, frozen: FileId) -> Option<FileId> {
        self.origins.get(&frozen).copied()
    }

    /// The disk whose contents, present or former, a file has.
    pub(in crate::state) fn disk_behind(&self, namespace: &Namespace, file: FileId) -> FileId {
        namespace.version_of(file).or_else(|| self.origin_of(file)).unwrap_or(file)
    }

    /// The file that a frozen inode stands for: its successor, or else its original. It may have been deleted.
    pub(in crate::state) fn counterpart_of(&self, frozen: FileId) -> Option<FileId> {
        self.successors.of(frozen).or_else(|| self.origin_of(frozen))
    }

    /// The frozen inodes whose original or successor a file is.
    pub fn frozen_of(&self, file: FileId) -> impl Iterator<Item = FileId> {
        self.successors.frozen_of(file)
    }

    /// Whether a snapshot has this live file.
    pub fn has_file(&self, taken: &Taken, file: FileId) -> bool {
        self.frozen_of(file).any(|frozen| (taken.root..=taken.last).contains(&frozen))
    }

    pub(in crate::state) fn set_counterpart(&mut self, frozen: FileId, file: FileId) {
        let is_original = self.origin_of(frozen) == Some(file);
        self.successors.set(frozen, (!is_original).then_some(file));
    }

    /// Whether a frozen inode is of a snapshot that a tenant has taken, or that its schedule has.
    pub fn is_tenants_snapshot(&self, file: FileId) -> bool {
        self.of_tenants.contains(&file)
    }

    /// The oldest first.
    pub fn of(&self, owner: FileId) -> &[Taken] {
        self.taken.get(&owner).map_or(&[], Vec::as_slice)
    }

    /// The file whose placement attributes apply: a frozen file follows its original as long as that exists.
    pub(in crate::state) fn placed_like(&self, namespace: &Namespace, file: FileId) -> FileId {
        let origin = self.origins.get(&file).copied();
        origin.filter(|origin| namespace.contains(*origin)).unwrap_or(file)
    }

    /// The replicas, failure domain and tier for the data of a file, as its inode stores them.
    pub(in crate::state) fn policy_of(&self, namespace: &Namespace, file: FileId) -> Option<Policy> {
        namespace
            .get(self.placed_like(namespace, file))
            .filter(|_| namespace.contains(file))
            .map(|inode| inode.policy)
    }

    /// The file whose limits pass to a tenant's copy of this one. A frozen file has those of a deleted counterpart itself.
    pub(in crate::state) fn limited_like(&self, namespace: &Namespace, file: FileId) -> FileId {
        self.counterpart_of(file).filter(|counterpart| namespace.contains(*counterpart)).unwrap_or(file)
    }

    /// The listed snapshot that a frozen file belongs to.
    pub(in crate::state) fn around(&self, namespace: &Namespace, mut file: FileId) -> Option<&Taken> {
        loop {
            let parent = namespace.get(file)?.parent;
            if !self.is_frozen(parent) {
                return self.of(parent).iter().find(|taken| taken.root == file);
            }
            file = parent;
        }
    }

    /// The root of the listed snapshot that a file belongs to.
    pub fn root_of(&self, namespace: &Namespace, file: FileId) -> Option<FileId> {
        self.around(namespace, file).map(|taken| taken.root)
    }

    pub(in crate::state) fn frozen_from(&self, first: FileId) -> impl Iterator<Item = FileId> {
        self.origins.range(first..).map(|(file, _)| *file)
    }

    pub(in crate::state) fn has_frozen_files(&self) -> bool {
        !self.origins.is_empty()
    }

    pub(in crate::state) fn frozen_for_tenants(&self) -> impl ExactSizeIterator<Item = FileId> {
        self.of_tenants.iter().copied()
    }

    /// The files and directories that have snapshots.
    pub(in crate::state) fn owners(&self) -> impl Iterator<Item = FileId> {
        self.taken.keys().copied()
    }

    /// Those of them that may lie at or below `top`, in the same order. It takes no longer than a walk of that tree.
    pub(in crate::state) fn owners_near(&self, namespace: &Namespace, top: FileId) -> Vec<FileId> {
        match namespace.files_within(top, self.taken.len()) {
            Some(files) => files.into_iter().filter(|file| self.taken.contains_key(file)).collect(),
            None => self.owners().collect(),
        }
    }

    pub(in crate::state) fn owner_count(&self) -> usize {
        self.taken.len()
    }

    /// The roots of an owner's snapshots, also of the one that is being created.
    pub(in crate::state) fn roots_of(&self, owner: FileId) -> impl Iterator<Item = FileId> {
        let unfinished = self.creation().filter(|copying| copying.new.owner == owner);
        self.of(owner).iter().chain(unfinished.map(|copying| &copying.taken)).map(|taken| taken.root)
    }

    fn creation(&self) -> Option<&Copying> {
        let Job::Creating(copying) = &self.job else { return None };
        Some(copying)
    }

    fn rollback_walk(&self) -> Option<&Merge> {
        let Job::RollingBack(merge) = &self.job else { return None };
        Some(merge)
    }

    /// The snapshot whose moment has passed, and which is not whole yet.
    pub fn being_created(&self) -> Option<&NewSnapshot> {
        self.creation().map(|copying| &copying.new)
    }

    /// The rollback that has begun, and needs more steps.
    pub fn being_rolled_back(&self) -> Option<&NewRollback> {
        self.rollback_walk().map(Merge::rollback)
    }

    /// The session and the request that have begun the rollback in progress.
    pub fn request_of_rollback(&self) -> Option<(ClientId, u64)> {
        self.rollback_walk().map(Merge::request)
    }

    /// Whether a snapshot or a rollback is in progress.
    pub fn is_walking_tree(&self) -> bool {
        self.being_created().is_some() || self.being_rolled_back().is_some()
    }

    pub(in crate::state) fn check_no_rollback(&self) -> Result<(), Refusal> {
        match self.being_rolled_back() {
            Some(_) => refuse(Status::FileBusy, "a rollback is in progress: try again"),
            None => Ok(()),
        }
    }

    /// The number of trees that are being deleted.
    pub fn doomed_count(&self) -> usize {
        self.doomed.len()
    }

    pub(in crate::state) fn is_deleting(&self) -> bool {
        !self.doomed.is_empty()
    }

    /// The copy that a file has got ahead of the walk.
    pub(in crate::state) fn copy_of(&self, file: FileId) -> Option<FileId> {
        self.copies.get(&file).copied()
    }

    pub(in crate::state) fn next_doomed(&self) -> Option<FileId> {
        self.doomed.last().copied()
    }

    /// The inodes that have no name because a tree is being copied or deleted.
    pub(in crate::state) fn unnamed_in_progress(&self) -> impl Iterator<Item = FileId> {
        let root = self.creation().map(|copying| copying.taken.root);
        self.copies.values().chain(&self.doomed).copied().chain(root)
    }

    /// Begins a job, or puts back one that needs more steps.
    pub(in crate::state) fn put_job(&mut self, job: Job) {
        assert!(matches!(self.job, Job::Idle), "a snapshot or rollback begins while another is in progress");
        self.job = job;
    }

    pub(in crate::state) fn take_creation(&mut self) -> Option<Copying> {
        self.creation()?;
        let Job::Creating(copying) = std::mem::take(&mut self.job) else { unreachable!("seen above") };
        Some(copying)
    }

    pub(in crate::state) fn take_rollback(&mut self) -> Option<Merge> {
        self.rollback_walk()?;
        let Job::RollingBack(merge) = std::mem::take(&mut self.job) else { unreachable!("seen above") };
        Some(merge)
    }

    /// The rollback that has just begun is this request's. Its session remembers success until a step refuses it.
    pub(in crate::state) fn note_rollback_request(&mut self, client: ClientId, request: u64) {
        let Job::RollingBack(merge) = &mut self.job else { panic!("no rollback has begun") };
        merge.set_request(client, request);
    }

    pub(in crate::state) fn note_frozen(&mut self, copy: FileId, origin: FileId, is_tenants: bool) {
        self.origins.insert(copy, origin);
        self.successors.note_frozen(copy, origin);
        if is_tenants {
            self.of_tenants.insert(copy);
        }
    }

    /// An inode is gone, which may have been frozen.
    pub(in crate::state) fn forget_inode(&mut self, file: FileId) {
        if !on(Mutant::DeletedInodeStaysFrozen)
            && let Some(origin) = self.origins.remove(&file)
        {
            self.successors.forget(file, origin);
        }
        self.of_tenants.remove(&file);
    }

    pub(in crate::state) fn note_copy(&mut self, file: FileId, copy: FileId) {
        self.copies.insert(file, copy);
    }

    /// The walk has ended. Returns the copies that were made ahead of it.
    pub(in crate::state) fn take_copies(&mut self) -> Vec<FileId> {
        std::mem::take(&mut self.copies).values().copied().collect()
    }

    /// Lists a snapshot that is whole.
    pub(in crate::state) fn publish(
        &mut self,
        namespace: &mut Namespace,
        Copying { new, taken, .. }: Copying,
    ) {
        namespace.set_label(taken.root, &taken.name);
        self.taken.entry(new.owner).or_default().push(taken);
        self.changed.push(new.owner);
    }

    /// No schedule counts the snapshot afterwards.
    pub(in crate::state) fn rename(
        &mut self,
        namespace: &mut Namespace,
        owner: FileId,
        root: FileId,
        name: &str,
    ) {
        let listed =
            self.taken.get_mut(&owner).and_then(|all| all.iter_mut().find(|taken| taken.root == root));
        let taken = listed.expect("it is listed");
        (taken.name, taken.every_s) = (name.into(), 0);
        namespace.set_label(root, name);
        self.changed.push(owner);
    }

    pub(in crate::state) fn take_changed(&mut self) -> Vec<FileId> {
        std::mem::take(&mut self.changed)
    }

    /// Takes snapshots off an owner's list, to be deleted. Returns whether there were any.
    pub(in crate::state) fn unlist(
        &mut self,
        namespace: &mut Namespace,
        owner: FileId,
        is_meant: impl Fn(&Taken) -> bool,
    ) -> bool {
        let Some(mut all) = self.taken.remove(&owner) else { return false };
        let doomed = self.doomed.len();
        self.changed.push(owner);
        for Taken { root, .. } in all.extract_if(.., |taken| is_meant(taken)) {
            namespace.detach(root);
            self.doomed.push(root);
        }
        if !all.is_empty() {
            self.taken.insert(owner, all);
        }
        self.doomed.len() > doomed
    }

    /// A directory has lost its name, and is to be deleted before the others.
    pub(in crate::state) fn doom(&mut self, directory: FileId) {
        self.doomed.push(directory);
    }

    pub(in crate::state) fn pop_doomed(&mut self) {
        self.doomed.pop();
    }
}
