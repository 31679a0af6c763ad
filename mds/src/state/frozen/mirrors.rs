//! Mirrored directories and staging directories (docs/internals/transfer.md). Both are rows in the table of properties.
//!
//! Invariants:
//! - no write lease exists below a mirror that is not the primary;
//! - a copy gets its contents and its state in one rollback, and only if its state is what the sender has seen: so nothing
//!   that was on its way replaces a promoted directory;
//! - a staging directory that belongs to a session does not outlive it.

use super::NewRollback;
use super::merge::Removal;
use crate::state::State;
use crate::state::answer::{Effect, Refusal, refuse};
use rkyv::{Archive, Deserialize, Serialize};
use smol_str::SmolStr;
use wire::mds_api::{
    FileKind, LeaseMode, MAX_PEER_BYTES, MdsReply, MdsRequest, Mirror, MirrorInfo, MirrorRequest, MirrorRole,
    PosixChange, Severity, SnapshotRequest,
};
use wire::{ClientId, Feature, FileId, Status};

/// Its value is [`Mirror::to_text`].
const MIRROR: &str = "mirror";
/// Its value is the number of the session, or 0 if the directory is kept.
const STAGING: &str = "staging";

/// The log entries for [`MirrorRequest`].
#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub enum MirrorOp {
    Set { directory: FileId, expected: Option<String>, new: Option<String>, contents: Option<FileId> },
    Stage { parent: FileId, name: String, like: FileId, is_kept: bool },
    Discard { parent: FileId, name: String },

    // Level 7.
    Hold { root: FileId, is_held: bool },
}

impl MirrorOp {
    pub(in crate::state) fn of_request(request: MirrorRequest) -> Option<(ClientId, MirrorOp)> {
        let text = |mirror: Option<Mirror>| mirror.as_ref().map(Mirror::to_text);
        Some(match request {
            MirrorRequest::List { .. } => return None,
            MirrorRequest::Set { client, directory, expected, new, contents } => {
                (client, MirrorOp::Set { directory, expected: text(expected), new: text(new), contents })
            }
            MirrorRequest::Stage { client, parent, name, like, is_kept } => {
                (client, MirrorOp::Stage { parent, name, like, is_kept })
            }
            MirrorRequest::Discard { client, parent, name } => (client, MirrorOp::Discard { parent, name }),
            MirrorRequest::Hold { client, root, is_held } => (client, MirrorOp::Hold { root, is_held }),
        })
    }
}

fn role_in(text: &str) -> Option<MirrorRole> {
    MirrorRole::ALL.into_iter().find(|role| text.starts_with(role.name()))
}

fn is_read_only(text: &str) -> bool {
    role_in(text) != Some(MirrorRole::Primary)
}

impl State {
    pub fn mirrors(&self) -> Vec<(FileId, Mirror)> {
        self.files_with_property(MIRROR)
            .filter_map(|(file, text)| Some((file, Mirror::from_text(text)?)))
            .collect()
    }

    /// The mirror of the nearest directory at or above a file that has one.
    pub fn mirror_over(&self, file: FileId) -> Option<Mirror> {
        Mirror::from_text(self.property(file, MIRROR)?.1)
    }

    pub(in crate::state) fn is_staging(&self, directory: FileId) -> bool {
        self.own_property(directory, STAGING).is_some()
    }

    pub fn query_mirrors(&self, request: &MirrorRequest, now_ms: u64) -> MdsReply {
        let &MirrorRequest::List { directory: top } = request else {
            return Refusal { status: Status::BadRequest, detail: "this request is not a query".into() }
                .into();
        };
        let (above, mut found) = (self.unmasked_path_of(top), Vec::new());
        for (directory, mirror) in self.mirrors() {
            if self.lies_in(directory, top) {
                // Only a path that is too long to be shown whole lacks the prefix.
                let path = self.unmasked_path_of(directory);
                let path = path.strip_prefix(&above).filter(|rest| !rest.is_empty()).unwrap_or("…");
                let path = if directory == top { "" } else { path.trim_start_matches('/') }.into();
                found.push(MirrorInfo { path, lag_s: mirror.lag_s(now_ms), mirror });
            }
        }
        MdsReply::Mirrors(found)
    }

    pub(in crate::state) fn check_not_mirror_copy(&self, file: FileId) -> Result<(), Refusal> {
        let is_copy = |at: FileId| self.own_property(at, MIRROR).is_some_and(is_read_only);
        let is_below_copy = |at: FileId| self.upwards(at).any(is_copy);
        let has_name_there = || self.is_linked(file) && self.directories_of(file).any(is_below_copy);
        match !self.data.properties.is_empty() && (is_below_copy(file) || has_name_there()) {
            true => {
                refuse(Status::ReadOnly, "this side of a mirror is read-only until 'pstorage mirror promote'")
            }
            false => Ok(()),
        }
    }

    /// Refuses a request that would change the contents of a mirror's read-only side.
    pub fn check_mirrors(&self, request: &mut MdsRequest) -> Result<(), Refusal> {
        let keeps_contents = match &*request {
            MdsRequest::SetPolicy { .. } | MdsRequest::SetPolicyBelow { .. } | MdsRequest::Properties(_) => {
                true
            }
            MdsRequest::Coding(_) => true,
            MdsRequest::Snapshot(request) => !matches!(**request, SnapshotRequest::Rollback { .. }),
            MdsRequest::Mirror(request) => matches!(**request, MirrorRequest::Set { .. }),
            // The flag is not mirrored, and keeps a demoted side from being replaced.
            MdsRequest::Posix(request) => {
                matches!(request.change, PosixChange::SetImmutable { is_immutable: false, .. })
            }
            _ => false,
        };
        if keeps_contents || self.data.properties.is_empty() {
            return Ok(());
        }
        super::changed_by(request).into_iter().try_for_each(|file| self.check_not_mirror_copy(file))
    }

    pub(in crate::state) fn mirror_op(
        &mut self,
        client: ClientId,
        now_ms: u64,
        op: &MirrorOp,
        effects: &mut Vec<Effect>,
    ) -> Result<MdsReply, Refusal> {
        let now = (now_ms as i64).saturating_mul(1_000_000);
        match op {
            MirrorOp::Set { directory, expected, new, contents } => {
                if let Some(to) = *contents {
                    let mirror = Some((expected.clone(), new.clone()));
                    let rollback = NewRollback { mirror, ..NewRollback::plain(*directory, to) };
                    self.begin_rollback(&rollback, usize::MAX, now, effects)?;
                } else {
                    self.check_mirror_change(*directory, expected.as_deref(), new.as_deref())?;
                    self.set_mirror(*directory, expected.as_deref(), new.as_deref(), now_ms, effects);
                }
            }
            MirrorOp::Stage { parent, name, like, is_kept } => {
                if !is_kept && !self.data.sessions.contains_key(&client) {
                    return refuse(Status::StaleHandle, format!("session {client} has ended"));
                }
                // Any other directory of this name may be a user's, who could change what is received.
                if let Some(there) = self.entry(*parent, name)?
                    && *is_kept
                    && self.own_property(there, STAGING) == Some("0")
                {
                    return self.attr(there).map(MdsReply::Attr);
                }
                let (policy, chunk_bytes) = self.inode(*like).map(|like| (like.policy, like.chunk_bytes))?;
                let create = crate::state::Op::Create {
                    parent: *parent,
                    name: name.clone(),
                    kind: FileKind::Directory,
                    mode: 0o700,
                    uid: 0,
                    gid: 0,
                    symlink_target: String::new(),
                    exclusive: true,
                    open: false,
                    first: Vec::new(),
                };
                let created = self.file_op(client, now_ms, &create, effects)?;
                let staging = self.lookup(*parent, name)?.file;
                let inode = self.inode_mut(staging)?;
                (inode.policy, inode.chunk_bytes) = (policy, chunk_bytes);
                self.put_property(staging, STAGING, Some(&if *is_kept { 0 } else { client.0 }.to_string()));
                return Ok(created);
            }
            MirrorOp::Hold { root, is_held } => self.set_hold(client, *root, *is_held)?,
            MirrorOp::Discard { parent, name } => {
                let Some(file) = self.entry(*parent, name)? else { return Ok(MdsReply::Done) };
                if self.own_property(file, STAGING).is_none() && self.property(*parent, STAGING).is_none() {
                    return refuse(Status::Denied, format!("'{name}' is not in a staging directory"));
                }
                self.discard(*parent, name.into(), file, now, effects);
            }
        }
        Ok(MdsReply::Done)
    }

    pub(super) fn set_mirror(
        &mut self,
        directory: FileId,
        old: Option<&str>,
        new: Option<&str>,
        now_ms: u64,
        effects: &mut Vec<Effect>,
    ) {
        self.put_property(directory, MIRROR, new);
        let role = new.and_then(role_in);
        if role != old.and_then(role_in) {
            let (path, role) = (self.path_of(directory), role.map_or("none", MirrorRole::name));
            self.log(
                now_ms,
                "MDS",
                Severity::Info,
                format!("The mirror role of {path} is now: {role}"),
                effects,
            );
        }
    }

    pub(super) fn check_mirror_change(
        &self,
        directory: FileId,
        expected: Option<&str>,
        new: Option<&str>,
    ) -> Result<(), Refusal> {
        self.directory(directory)?;
        if !self.inode(directory)?.is_named(directory) {
            return refuse(Status::NotFound, "it was removed");
        }
        if self.own_property(directory, MIRROR) != expected {
            return refuse(Status::Exists, "its mirror's state has just been changed by another command");
        }
        let Some(new) = new else { return Ok(()) };
        if Mirror::from_text(new).is_none_or(|new| new.peer.len() > MAX_PEER_BYTES) {
            return refuse(Status::NameTooLong, "the path of the other side is too long");
        }
        let overlaps =
            |(other, _): (FileId, &str)| self.lies_in(other, directory) || self.lies_in(directory, other);
        if expected.is_none() && self.files_with_property(MIRROR).any(overlaps) {
            return refuse(Status::InvalidArgument, "a directory above or below it is mirrored already");
        }
        if is_read_only(new) && !expected.is_some_and(is_read_only) {
            let leases = self.leases_within(directory);
            if let Some((file, lease)) = leases.iter().find(|(_, lease)| lease.mode == LeaseMode::Write) {
                let why = format!(
                    "{}: stop the program that uses it",
                    self.describe_lease(*file, lease, directory)
                );
                return refuse(Status::FileBusy, why);
            }
        }
        Ok(())
    }

    fn discard(&mut self, parent: FileId, name: SmolStr, file: FileId, now: i64, effects: &mut Vec<Effect>) {
        if !self.level().has(Feature::SteppedRollbacks) {
            return self.discard_at_once(parent, name, file, now, effects);
        }
        // A rollback of a tree around it may count on this name.
        let is_in_use = |rollback: &NewRollback| self.lies_in(parent, rollback.file);
        if self.being_rolled_back().is_some_and(is_in_use) {
            self.step_rollback(usize::MAX, effects);
            if self.entry(parent, &name) != Ok(Some(file)) {
                return;
            }
        }
        self.delete_tree(parent, &name, file, now, effects);
    }

    fn discard_at_once(
        &mut self,
        parent: FileId,
        name: SmolStr,
        file: FileId,
        now: i64,
        effects: &mut Vec<Effect>,
    ) {
        // A snapshot that is being created may have yet to copy these files.
        while self.being_created().is_some() {
            self.step_snapshots(super::Stride::Full, now, effects);
        }
        let mut doomed = Vec::new();
        for (owner, all) in &self.data.frozen.taken {
            if self.is_live_within(*owner, file) {
                doomed.extend(all.iter().map(|taken| (*owner, taken.id)));
            }
        }
        for (owner, id) in doomed {
            let delete = super::FrozenOp::Delete { file: owner, id };
            self.frozen_op((now / 1_000_000) as u64, &delete, effects).expect("it is listed");
        }
        let mut removal = Removal::of(parent, name, file);
        while removal.step(self, now, effects).is_some() {}
    }

    /// Removes the staging directories whose sessions have ended.
    pub(in crate::state) fn discard_abandoned(&mut self, effects: &mut Vec<Effect>) {
        let has_ended = |session: u64| session != 0 && !self.data.sessions.contains_key(&ClientId(session));
        let abandoned =
            self.files_with_property(STAGING).filter(|(_, session)| session.parse().is_ok_and(has_ended));
        for staging in abandoned.map(|(staging, _)| staging).collect::<Vec<FileId>>() {
            let Ok((parent, ctime_ns)) = self.inode(staging).map(|inode| (inode.parent, inode.ctime_ns))
            else {
                continue;
            };
            let name =
                self.entries(parent, "").find(|(_, file)| *file == staging).map(|(name, _)| name.clone());
            if let Some(name) = name {
                // The end of a session has no time of its own.
                let now = self.inode(parent).map_or(ctime_ns, |parent| parent.mtime_ns.max(ctime_ns));
                self.discard(parent, name, staging, now, effects);
            }
        }
    }
}
