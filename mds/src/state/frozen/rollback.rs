//! Gives a file or a tree the contents of a frozen one: what refuses that, and what it does to each inode.
//! [`super::merge`] walks the two trees.
//!
//! Whatever has the same name and kind in both keeps its inode, and with that its own snapshots, its placement and the
//! nodes that are confined to it. What does not differ keeps its ctime.
//!
//! Invariants:
//! - one rollback is in progress at most, and no snapshot is being created meanwhile;
//! - a rollback that has changed anything is completed, by whichever master;
//! - until then its snapshot and the top of its tree stay, and the master lets no request into the tree.

use super::merge::{Merge, Progress};
use crate::state::State;
use crate::state::answer::{Effect, Refusal, refuse};
use crate::state::data::{Answer, Body, Inode};
use crate::state::runs::Runs;
use rkyv::{Archive, Deserialize, Serialize};
use shards::sabotage::{Sabotage, on};
use wire::encryption::KEY_XATTR;
use wire::mds_api::{FileKind, LeaseMode};
use wire::{ChunkId, ClientId, FileId, LeaseId, Status};

/// Names and chunks that one entry of a rollback visits: a few ms of work. Never change it: it decides what an entry does.
pub(super) const ROLLBACK_STEP: usize = 4096;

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

impl State {
    /// The rollback that has begun, and needs more steps.
    pub fn being_rolled_back(&self) -> Option<&NewRollback> {
        self.data.frozen.merge.as_ref().map(Merge::rollback)
    }

    /// Refuses a rollback for which it is of no use to wait.
    pub fn check_rollback(&self, file: FileId, to: FileId) -> Result<(), Refusal> {
        self.inode(to)?;
        if !self.is_frozen(to) || self.snapshot_around(to).is_none() {
            return refuse(Status::InvalidArgument, "the source is not in a snapshot");
        }
        self.check_none_immutable(file)?;
        self.check_alike(file, to)
    }

    fn check_rollback_now(
        &self,
        &NewRollback { file: top, to, ref mirror, .. }: &NewRollback,
    ) -> Result<(), Refusal> {
        if let Some((expected, new)) = mirror {
            self.check_mirror_change(top, expected.as_deref(), new.as_deref())?;
        }
        self.check_rollback(top, to)?;
        if self.being_created().is_some() {
            return refuse(Status::FileBusy, "a snapshot is being created: try again");
        }
        self.check_no_rollback()?;
        let leases = self.leases_within(top);
        let writer = leases.iter().find(|(_, lease)| lease.mode == LeaseMode::Write);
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
        Ok(())
    }

    pub(super) fn check_no_rollback(&self) -> Result<(), Refusal> {
        match self.being_rolled_back() {
            Some(_) => refuse(Status::FileBusy, "a rollback is in progress: try again"),
            None => Ok(()),
        }
    }

    /// Does as much as the budget allows, and leaves the rest to [`State::step_rollback`].
    pub(in crate::state) fn begin_rollback(
        &mut self,
        new: &NewRollback,
        budget: usize,
        now: i64,
        effects: &mut Vec<Effect>,
    ) -> Result<(), Refusal> {
        self.check_rollback_now(new)?;
        if self.advance_rollback(Merge::new(new.clone(), now), budget, effects)? == Progress::Unfinished {
            effects.push(Effect::RollbackBegun);
        }
        Ok(())
    }

    /// A refusal is that of the whole rollback, which has changed nothing then.
    pub(in crate::state) fn step_rollback(&mut self, budget: usize, effects: &mut Vec<Effect>) {
        let Some(merge) = self.data.frozen.merge.take() else { return };
        let (client, request) = merge.request();
        let refusal = match self.advance_rollback(merge, budget, effects) {
            Ok(Progress::Unfinished) => return,
            Ok(Progress::Done) => None,
            Err(refusal) => Some(refusal),
        };
        if let Some(refusal) = &refusal
            && let Some(answer) =
                self.data.sessions.get_mut(&client).and_then(|s| s.answers.get_mut(&request))
        {
            *answer = Answer::of(&refusal.clone().into());
        }
        if refusal.is_some() && client == ClientId(0) {
            self.data.tool_answers.forget(request);
        }
        effects.push(Effect::RollbackEnded { refusal });
    }

    fn advance_rollback(
        &mut self,
        mut merge: Merge,
        budget: usize,
        effects: &mut Vec<Effect>,
    ) -> Result<Progress, Refusal> {
        let progress = merge.advance(self, budget, effects)?;
        match (progress, merge.rollback()) {
            (Progress::Unfinished, _) => self.data.frozen.merge = Some(merge),
            (Progress::Done, NewRollback { file, mirror: Some((expected, new)), .. }) => {
                self.set_mirror(*file, expected.as_deref(), new.as_deref(), merge.time_ms(), effects)
            }
            (Progress::Done, _) => {}
        }
        Ok(progress)
    }

    /// The rollback that has just begun is this request's. Its session remembers success until a step refuses it.
    pub(in crate::state) fn note_rollback_request(&mut self, client: ClientId, request: u64) {
        self.data.frozen.merge.as_mut().expect("it has just begun").set_request(client, request);
    }

    /// The session and the request that have begun the rollback in progress.
    pub fn request_of_rollback(&self) -> Option<(ClientId, u64)> {
        self.data.frozen.merge.as_ref().map(Merge::request)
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

    /// Creates an empty inode of the kind of a frozen one, without a name.
    pub(in crate::state) fn create_like(&mut self, frozen: FileId, now: i64) -> FileId {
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

    /// Restores so many chunks of a file if more differ, and returns whether it did. [`State::restore`] does the rest.
    pub(super) fn restore_chunks(
        &mut self,
        (live, frozen): (FileId, FileId),
        most: usize,
        effects: &mut Vec<Effect>,
    ) -> bool {
        let (Some(old), Some(new)) = (self.runs_of(live), self.runs_of(frozen)) else { return false };
        let (mut first, mut work) = (Vec::new(), 0);
        let end = old.differences(new).find_map(|(index, chunks)| {
            if work >= most {
                return Some(index);
            }
            work += chunks[0].map_or(1, |chunk| self.deletion_weight(chunk));
            first.push((index, chunks));
            None
        });
        let Some(end) = end else { return false };
        let new = new.clone();
        if let Some(Inode { body: Body::File { chunks, .. }, .. }) = self.data.inodes.get_mut(live) {
            chunks.take_before(end, &new);
        }
        let left = self.share_gained(live, first.into_iter());
        self.give_up_chunks(live, &left, effects);
        true
    }

    /// Shares the second chunk of each difference with the file. Returns the first ones.
    fn share_gained(
        &mut self,
        file: FileId,
        differences: impl Iterator<Item = (u32, [Option<ChunkId>; 2])>,
    ) -> Vec<ChunkId> {
        let mut left = Vec::new();
        for (_, [old, new]) in differences {
            self.share_with(file, new);
            left.extend(old);
        }
        left
    }

    /// Gives one inode the data and the attributes of a frozen one.
    pub(in crate::state) fn restore(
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
        // A directory stays encrypted, also if its snapshot is older than that.
        if let Some(key) = before.xattr(KEY_XATTR).filter(|_| inode.kind() == FileKind::Directory) {
            inode.change_extras(|extras| {
                _ = extras.xattrs.entry(KEY_XATTR.into()).or_insert_with(|| key.clone())
            });
        }
        let mut left = Vec::new();
        if let (Body::File { chunks: old, .. }, Body::File { chunks: new, .. }) = (&before.body, &like.body)
            && (before.body != like.body || before.chunk_bytes != like.chunk_bytes)
        {
            left = self.share_gained(live, old.differences(new));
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
        self.index_mark(live);
        self.give_up_chunks(live, &left, effects);
    }
}
