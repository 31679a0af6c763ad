//! Snapshots of files and directories (docs/internals/snapshots.md). Raft's snapshots of the whole state are in
//! [`super::snapshot`].
//!
//! A snapshot is a tree of *frozen* inodes that share their chunks with the files that they were taken of. Its root has
//! no entry in any directory. The root's parent is the *owner*, whose snapshot it is, so rights cover both alike.
//!
//! Invariants:
//! - an inode is frozen from its creation to its deletion, so the master can refuse changes before they reach the log;
//! - an owner keeps a name until its last snapshot is deleted;
//! - a snapshot is listed only while it is whole.
//!
//! | file | subject |
//! |---|---|
//! | `copy` | creation and deletion, in steps |
//! | `rollback`, `merge` | giving files the contents of frozen ones |
//! | `holds` | snapshots that are being sent |
//! | `mirrors` | directories that receive the snapshots of another cluster |
//! | `view` | `PATH@SNAPSHOT` and `.snapshots` |

mod copy;
mod holds;
mod merge;
mod mirrors;
mod rollback;
mod view;

pub(super) use merge::{Merge, MergePhase, MergeRows};
pub use mirrors::MirrorOp;
pub use rollback::NewRollback;
pub(super) use view::behind_view;

use super::State;
use super::answer::{ChunkView, Effect, Refusal, refuse};
use super::data::{Body, LeaseRecord};
use base::cow::{CowMap, CowSet};
use copy::Stride;
use rkyv::{Archive, Deserialize, Serialize};
use rollback::ROLLBACK_STEP;
use shards::sabotage::{Sabotage, on};
use wire::mds_api::{
    FileKind, LeaseMode, MAX_SNAPSHOTS, MdsReply, MdsRequest, SnapshotId, SnapshotInfo, SnapshotReply,
    SnapshotRequest, check_snapshot_name,
};
use wire::{FileId, Status};

/// Files and chunks that one request for unshared chunks looks at.
const UNSHARED_AT_ONCE: usize = 2048;

/// A log entry about snapshots.
#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub enum FrozenOp {
    /// Refused unless all writers have settled. Until the snapshot is whole, the master lets no other file of the source
    /// change.
    Create(NewSnapshot),
    /// Goes on with the rollback or the snapshot that is in progress, or else with the trees and files that are being deleted.
    Step,
    /// In one entry, however large the tree is.
    Rollback {
        file: FileId,
        to: FileId,
    },
    Delete {
        file: FileId,
        id: [u8; 16],
    },
    /// Like `Create`, but leaves all except a small tree to the steps. Level 5.
    Begin(NewSnapshot),

    // Level 7.
    /// Like `Begin`, for a snapshot that counts towards the quotas over its owner.
    BeginForTenant(Box<NewSnapshot>),
    /// Like `Rollback`, but leaves all except a small tree to the steps.
    BeginRollback(Box<NewRollback>),
}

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

#[derive(Clone, PartialEq, Debug, Archive, Serialize, Deserialize)]
pub struct Taken {
    pub name: String,
    pub id: [u8; 16],
    pub created_ms: u64,
    pub every_s: u64,
    /// The snapshot consists of all frozen inodes from `root` to `last`.
    pub root: FileId,
    last: FileId,
    files: u64,
    size_bytes: u64,
}

#[derive(Clone, Default)]
pub(super) struct Frozen {
    /// Every frozen inode, and the one that it is a copy of.
    pub origins: CowMap<FileId, FileId>,
    /// The snapshots of each owner, the oldest first.
    pub taken: CowMap<FileId, Vec<Taken>>,
    /// While a snapshot is being created: the copies of files that its walk may yet come to, by their originals.
    pub copies: CowMap<FileId, FileId>,
    pub work: copy::Work,
    /// The frozen inodes of the snapshots that tenants have taken.
    pub of_tenants: CowSet<FileId>,
    /// The rollback that is in progress.
    pub merge: Option<Merge>,
}

/// [`Frozen`] in a snapshot of the state.
#[derive(Archive, Serialize, Deserialize)]
pub(super) enum FrozenRows {
    Origins(Vec<(FileId, FileId)>),
    Taken(Vec<(FileId, Vec<Taken>)>),
    Copies(Vec<(FileId, FileId)>),
    Work(copy::Work),
}

impl Frozen {
    /// The roots of an owner's snapshots, also of the one that is being created.
    pub fn roots_of(&self, owner: FileId) -> impl Iterator<Item = FileId> {
        self.taken.get(&owner).into_iter().flatten().map(|taken| taken.root).chain(self.work.root_for(owner))
    }

    pub fn take(&mut self, rows: FrozenRows) {
        match rows {
            FrozenRows::Origins(rows) => self.origins.extend(rows),
            FrozenRows::Taken(rows) => self.taken.extend(rows),
            FrozenRows::Copies(rows) => self.copies.extend(rows),
            FrozenRows::Work(work) => self.work = work,
        }
    }
}

impl NewSnapshot {
    pub fn of_request(request: &SnapshotRequest) -> Option<NewSnapshot> {
        let &SnapshotRequest::Create { file, source, ref name, id, created_ms } = request else {
            return None;
        };
        Some(NewSnapshot { owner: file, source, name: name.clone(), id: id.0, created_ms, every_s: 0 })
    }
}

/// The files and directories that a request may change.
pub fn changed_by(request: &mut MdsRequest) -> Vec<FileId> {
    match request {
        MdsRequest::Clone { parent, .. } => return vec![*parent],
        MdsRequest::Mirror(request) => {
            use wire::mds_api::MirrorRequest as M;
            if let M::Set { directory: file, .. } | M::Stage { parent: file, .. } = **request {
                return vec![file];
            }
        }
        MdsRequest::Snapshot(request) => {
            if let SnapshotRequest::Rollback { file, .. } | SnapshotRequest::Create { file, .. } = **request {
                return vec![file];
            }
        }
        MdsRequest::Posix(posix) => {
            if let wire::mds_api::PosixChange::ShareChunks { to, .. } = posix.change {
                return vec![to];
            }
        }
        // Neither a mark nor the wrapping of a key is part of the contents.
        MdsRequest::Marks(_) | MdsRequest::Keys(_) => return Vec::new(),
        // These only end leases.
        MdsRequest::Revoke { .. } | MdsRequest::EndAway { .. } => return Vec::new(),
        _ => {}
    }
    let demand = request.demand();
    demand.files.iter().filter(|_| demand.writes).map(|file| **file).collect()
}

impl State {
    pub(super) fn frozen_op(
        &mut self,
        now_ms: u64,
        op: &FrozenOp,
        effects: &mut Vec<Effect>,
    ) -> Result<MdsReply, Refusal> {
        let now = (now_ms as i64).saturating_mul(1_000_000);
        match op {
            FrozenOp::Create(new) => self.begin_snapshot(new, Stride::Full, false, now_ms, effects)?,
            FrozenOp::Begin(new) => self.begin_snapshot(new, Stride::Short, false, now_ms, effects)?,
            FrozenOp::BeginForTenant(new) => {
                self.begin_snapshot(new, Stride::Short, true, now_ms, effects)?
            }
            FrozenOp::Step if self.being_rolled_back().is_some() => {
                self.step_rollback(ROLLBACK_STEP, effects)
            }
            FrozenOp::Step if !self.is_walking_tree() && !self.is_deleting_snapshots() => {
                self.reclaim_step(effects)
            }
            FrozenOp::Step => self.step_snapshots(Stride::Full, now, effects),
            FrozenOp::Rollback { file, to } => {
                self.begin_rollback(&NewRollback::plain(*file, *to), usize::MAX, now, effects)?
            }
            FrozenOp::BeginRollback(new) => self.begin_rollback(new, ROLLBACK_STEP, now, effects)?,
            FrozenOp::Delete { file, id } => self.delete_snapshot(*file, *id, now, effects)?,
        }
        Ok(MdsReply::Done)
    }

    pub fn is_frozen(&self, file: FileId) -> bool {
        self.data.frozen.origins.contains_key(&file)
    }

    /// Every frozen inode, and the one that it is a copy of.
    pub fn frozen_files(&self) -> impl Iterator<Item = (FileId, FileId)> {
        self.data.frozen.origins.iter().map(|(copy, file)| (*copy, *file))
    }

    pub fn origin_of(&self, frozen: FileId) -> Option<FileId> {
        self.data.frozen.origins.get(&frozen).copied()
    }

    /// Whether a frozen inode is of a snapshot that a tenant has taken, or that its schedule has.
    pub fn is_tenants_snapshot(&self, file: FileId) -> bool {
        self.data.frozen.of_tenants.contains(&file)
    }

    /// The file whose placement attributes apply: a frozen file follows its original as long as that exists.
    pub(super) fn placed_like(&self, file: FileId) -> FileId {
        let origin = self.data.frozen.origins.get(&file).copied();
        origin.filter(|origin| self.data.inodes.contains(*origin)).unwrap_or(file)
    }

    /// The oldest first.
    pub fn snapshots_of(&self, owner: FileId) -> &[Taken] {
        self.data.frozen.taken.get(&owner).map_or(&[], Vec::as_slice)
    }

    /// The root of the listed snapshot that a file belongs to.
    pub fn snapshot_root_of(&self, file: FileId) -> Option<FileId> {
        self.snapshot_around(file).map(|taken| taken.root)
    }

    /// The listed snapshot that a frozen file belongs to.
    fn snapshot_around(&self, mut file: FileId) -> Option<&Taken> {
        loop {
            let parent = self.data.inodes.get(file)?.parent;
            if !self.is_frozen(parent) {
                return self.snapshots_of(parent).iter().find(|taken| taken.root == file);
            }
            file = parent;
        }
    }

    /// Refuses a request that would change a snapshot. Every request with a rule in [`wire::rights::rules`] is covered.
    pub fn check_frozen(&self, request: &mut MdsRequest) -> Result<(), Refusal> {
        if self.data.frozen.origins.is_empty() {
            return Ok(());
        }
        if let MdsRequest::Release { leases, .. } = request {
            let frozen = leases.iter_mut().filter(|lease| self.is_frozen(lease.file));
            frozen.for_each(|lease| (lease.size_bytes, lease.mtime_ns) = (None, None));
        }
        match changed_by(request).into_iter().any(|file| self.is_frozen(file) || behind_view(file) != file) {
            true => refuse(Status::ReadOnly, "snapshots are read-only"),
            false => Ok(()),
        }
    }

    /// Refuses to take the last name of a file or directory that has snapshots.
    pub(super) fn check_removable(&self, file: FileId, name: &str) -> Result<(), Refusal> {
        if self.being_rolled_back().is_some_and(|rollback| rollback.file == file) {
            return self.check_no_rollback();
        }
        if self.snapshots_of(file).is_empty() && self.being_created().is_none_or(|new| new.owner != file) {
            return Ok(());
        }
        let why = format!("'{name}' has snapshots: delete them first ('pstorage snapshot list' shows them)");
        match self.attr(file)? {
            attr if attr.kind == FileKind::Directory => refuse(Status::NotEmptyDirectory, why),
            attr if attr.links > 1 => Ok(()),
            _ => refuse(Status::Denied, why),
        }
    }

    /// Whether a file or directory that is in no snapshot is `top`, or lies below it.
    pub fn is_live_within(&self, file: FileId, top: FileId) -> bool {
        self.lies_in(file, top) && !self.is_frozen(file)
    }

    /// Whether a request names a file at or below `top`, by its id or in a path.
    pub fn reaches_into(&self, request: &mut MdsRequest, top: FileId) -> bool {
        let (from, path) = match &*request {
            MdsRequest::Resolve { path } => (wire::ROOT, path.as_str()),
            MdsRequest::ResolveFrom { directory, path } => (*directory, path.as_str()),
            _ => return request.demand().files.iter().any(|file| self.is_live_within(**file, top)),
        };
        let mut names = path.split('/').filter(|name| !name.is_empty() && *name != ".");
        let mut passed =
            std::iter::successors(Some(from), |at| Some(self.lookup(*at, names.next()?).ok()?.file));
        passed.any(|at| self.is_live_within(at, top))
    }

    /// The leases on `top` and on what lies below it, delegations included.
    pub fn leases_within(&self, top: FileId) -> Vec<(FileId, LeaseRecord)> {
        if !self.is_directory(top) {
            return self.leases_of_file(top).iter().map(|lease| (top, *lease)).collect();
        }
        let mut found = Vec::new();
        for (client, session) in &self.data.sessions {
            for &file in session.files.iter().filter(|file| self.is_live_within(**file, top)) {
                let own = self.leases_of_file(file).iter().filter(|lease| lease.client == *client);
                found.extend(own.map(|lease| (file, *lease)));
            }
        }
        found
    }

    /// The leases that keep a snapshot from being taken now: of writers that have not settled, and delegations.
    pub fn against_snapshot(&self, new: &NewSnapshot) -> Vec<(FileId, LeaseRecord)> {
        let mut leases = self.leases_within(new.source);
        // Its holder would acknowledge the removal of the owner, and deny that `.snapshots` exists.
        let shown_in = self.shown_in(new.owner);
        if shown_in != new.source {
            leases.extend(self.leases_of_file(shown_in).iter().map(|lease| (shown_in, *lease)));
        }
        leases.retain(|(_, lease)| lease.mode == LeaseMode::Write);
        if on(Sabotage::SnapshotAwaitsOneWriter) {
            leases.truncate(1);
        }
        leases.retain(|(_, lease)| !lease.settled);
        leases
    }

    /// Refuses a snapshot for which it is of no use to wait.
    pub fn check_new_snapshot(&self, new: &NewSnapshot) -> Result<(), Refusal> {
        check_snapshot_name(&new.name).or_else(|why| refuse(Status::InvalidArgument, why))?;
        if self.is_frozen(new.source) {
            return refuse(Status::InvalidArgument, "there are no snapshots of snapshots");
        }
        self.check_alike(new.owner, new.source)?;
        let all = self.snapshots_of(new.owner);
        if let Some(same) = all.iter().find(|taken| taken.name == new.name || taken.id == new.id) {
            return refuse(Status::Exists, format!("it already has a snapshot '{}'", same.name));
        }
        if all.len() >= MAX_SNAPSHOTS {
            return refuse(Status::NoSpace, format!("it has {MAX_SNAPSHOTS} snapshots: delete some"));
        }
        Ok(())
    }

    /// Refuses unless `live` can have snapshots, and both are regular files or both directories.
    fn check_alike(&self, live: FileId, other: FileId) -> Result<(), Refusal> {
        let (inode, other_inode) = (self.inode(live)?, self.inode(other)?);
        match (inode.kind(), other_inode.kind()) {
            _ if self.is_frozen(live) => refuse(Status::ReadOnly, "snapshots are read-only"),
            _ if !inode.is_named(live) || !other_inode.is_named(other) => {
                refuse(Status::NotFound, "it was removed")
            }
            (FileKind::File, FileKind::File) | (FileKind::Directory, FileKind::Directory) => Ok(()),
            (FileKind::Directory, _) => refuse(Status::IsDirectory, "only one of the two is a directory"),
            (_, FileKind::Directory) => refuse(Status::NotDirectory, "only one of the two is a directory"),
            _ => refuse(Status::InvalidArgument, "only regular files and directories have snapshots"),
        }
    }

    /// Why a snapshot can't be taken at this moment, if anything is in its way.
    pub fn check_snapshot_now(&self, new: &NewSnapshot) -> Result<(), Refusal> {
        self.check_new_snapshot(new)?;
        if self.being_created().is_some() {
            return refuse(Status::FileBusy, "another snapshot is being created: try again");
        }
        self.check_no_rollback()?;
        let Some((file, lease)) = self.against_snapshot(new).into_iter().next() else { return Ok(()) };
        let why = format!(
            "{}, which did not pause for the snapshot: check that host, or stop the program that uses the file there",
            self.describe_lease(file, &lease, new.source)
        );
        refuse(Status::FileBusy, why)
    }

    /// Names the file by its path below `top`: a node that is confined to a subtree must not learn the rest.
    fn describe_lease(&self, file: FileId, lease: &LeaseRecord, top: FileId) -> String {
        let how = if lease.mode == LeaseMode::Write { "writing" } else { "reading" };
        let host = self.host_of(lease.client).unwrap_or("a host");
        format!("{} is open for {how} on {host} (client {})", self.path_below(file, top), lease.client)
    }

    pub(super) fn path_below(&self, file: FileId, top: FileId) -> String {
        let (path, above) = (self.path_of(file), self.path_of(top));
        match path.strip_prefix(&above).map(|rest| rest.trim_start_matches('/')) {
            Some("") => "it".into(),
            Some(rest) => format!("'{rest}'"),
            None => "a file".into(),
        }
    }

    fn describe_snapshot(&self, taken: &Taken) -> SnapshotInfo {
        let &Taken { ref name, id, created_ms, every_s, root, files, size_bytes, .. } = taken;
        let (name, id, is_directory) = (name.clone(), SnapshotId(id), self.is_directory(root));
        SnapshotInfo { name, id, created_ms, root, is_directory, files, size_bytes, every_s }
    }

    /// Answers what only reads. A Create comes here when the master has finished with it, in success or not.
    pub fn query_snapshots(&self, request: &SnapshotRequest) -> Result<MdsReply, Refusal> {
        let reply = match request {
            SnapshotRequest::List { file } => {
                self.inode(*file)?;
                SnapshotReply::List(
                    self.snapshots_of(*file).iter().map(|t| self.describe_snapshot(t)).collect(),
                )
            }
            &SnapshotRequest::Lineage { file, first } => self.lineage(file, first)?,
            SnapshotRequest::Origins { files } => SnapshotReply::Origins(
                files.iter().map(|file| self.data.frozen.origins.get(file).copied()).collect(),
            ),
            _ => {
                let Some(new) = NewSnapshot::of_request(request) else {
                    return refuse(Status::BadRequest, "this request is not a query");
                };
                let is_it = |taken: &&Taken| taken.id == new.id && taken.name == new.name;
                let Some(taken) = self.snapshots_of(new.owner).iter().find(is_it) else {
                    self.check_snapshot_now(&new)?;
                    return refuse(Status::FileBusy, "its writers did not all pause at one time: try again");
                };
                SnapshotReply::List(vec![self.describe_snapshot(taken)])
            }
        };
        Ok(MdsReply::Snapshot(Box::new(reply)))
    }

    /// Some of the chunks that only this snapshot has, and where to go on.
    #[allow(clippy::type_complexity)]
    pub fn unshared_chunks(
        &self,
        root: FileId,
        from: (FileId, u32),
    ) -> Result<(Vec<ChunkView>, Option<(FileId, u32)>), Refusal> {
        let Some(taken) = self.snapshot_around(root).filter(|taken| taken.root == root) else {
            return refuse(Status::NotFound, "the snapshot was deleted");
        };
        let is_inside = |file: &FileId| (root..=taken.last).contains(file) && self.is_frozen(*file);
        let (mut found, mut budget) = (Vec::new(), UNSHARED_AT_ONCE);
        let files = self.data.frozen.origins.range(from.0.max(root)..).map(|(file, _)| *file);
        for file in files.take_while(|file| *file <= taken.last) {
            if budget == 0 {
                return Ok((found, Some((file, 0))));
            }
            budget -= 1;
            let Body::File { chunks, .. } = &self.inode(file)?.body else { continue };
            for (index, chunk) in chunks.range(if file == from.0 { from.1 } else { 0 }, u32::MAX) {
                if budget == 0 {
                    return Ok((found, Some((file, index))));
                }
                budget -= 1;
                // Clones within the snapshot share a chunk that counts once, for its first file.
                let is_first = self.data.chunks.get(chunk).is_some_and(|record| record.file == file);
                if is_first && self.files_of(chunk).iter().all(is_inside) {
                    found.extend(self.chunk(chunk));
                }
            }
        }
        Ok((found, None))
    }
}
