//! Mirrored directories and staging directories (docs/internals/transfer.md). Both are rows in the table of properties.
//!
//! Invariants:
//! - no write lease exists below a mirror that is not the primary;
//! - a copy gets its contents and its state in one rollback, and only if its state is what the sender has seen: so nothing
//!   that was on its way replaces a promoted directory;
//! - a staging directory that belongs to a session does not outlive it.

use super::files::{NewFile, create_file};
use super::merge::step_removal;
use super::rollback::{begin_rollback, step_rollback};
use super::snapshots::{FrozenOp, Stride, frozen_op, step_snapshots};
use super::sweep::delete_tree;
use super::{Tables, nanoseconds};
use crate::state::answer::{Effect, Refusal, refuse};
use crate::state::cluster::Cluster;
use crate::state::leases::Leases;
use crate::state::namespace::Namespace;
use crate::state::queries::{
    CONFLICT, HOLDS, MIRROR, NEWER, OLDER, STAGING, describe_lease, holders_of_snapshot, is_kept,
    is_live_within, is_read_only, kept_row, leases_within, role_in, shown_in,
};
use crate::state::snapshots::{NewRollback, Removal, Snapshots};
use rkyv::{Archive, Deserialize, Serialize};
use smol_str::SmolStr;
use wire::mds_api::{
    FileKind, LeaseMode, MAX_PEER_BYTES, MdsReply, Mirror, MirrorConflict, MirrorRequest, MirrorRole,
    Severity, check_snapshot_name,
};
use wire::{ClientId, FileId, Status};

/// The log entries for [`MirrorRequest`].
#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub enum MirrorOp {
    Set { directory: FileId, expected: Option<String>, new: Option<String>, contents: Option<FileId> },
    Stage { parent: FileId, name: String, like: FileId, is_kept: bool },
    Discard { parent: FileId, name: String },

    // Level 7.
    Hold { root: FileId, is_held: bool },

    // Level 10.
    // The box keeps the size of this enum, which is part of the bytes of the released variants.
    Keep { file: FileId, id: Box<[u8; 16]>, name: String, keep_s: u64 },
    SetConflict { directory: FileId, is_older: Option<bool> },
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
            MirrorRequest::Keep { client, file, id, name, keep_s } => {
                (client, MirrorOp::Keep { file, id: Box::new(id.0), name, keep_s })
            }
            MirrorRequest::SetConflict { client, directory, conflict } => {
                let is_older = conflict.map(|side| side == MirrorConflict::Older);
                (client, MirrorOp::SetConflict { directory, is_older })
            }
        })
    }
}

pub(in crate::state) fn mirror_op(
    tables: &mut Tables,
    client: ClientId,
    now_ms: u64,
    op: &MirrorOp,
) -> Result<MdsReply, Refusal> {
    let now = nanoseconds(now_ms);
    match op {
        MirrorOp::Set { directory, expected, new, contents } => {
            if let Some(to) = *contents {
                let mirror = Some((expected.clone(), new.clone()));
                let rollback = NewRollback { mirror, ..NewRollback::plain(*directory, to) };
                begin_rollback(tables, &rollback, usize::MAX, now)?;
            } else {
                check_mirror_change(
                    tables.namespace,
                    tables.leases,
                    tables.snapshots,
                    *directory,
                    expected.as_deref(),
                    new.as_deref(),
                )?;
                set_mirror(
                    tables.namespace,
                    tables.cluster,
                    *directory,
                    expected.as_deref(),
                    new.as_deref(),
                    now_ms,
                    tables.effects,
                );
            }
        }
        MirrorOp::Stage { parent, name, like, is_kept } => {
            if !is_kept {
                tables.leases.check_session(client)?;
            }
            // Any other directory of this name may be a user's, who could change what is received.
            if let Some(there) = tables.namespace.entry(*parent, name)?
                && *is_kept
                && tables.namespace.properties().own(there, STAGING) == Some("0")
            {
                return tables.namespace.attr(there).map(MdsReply::Attr);
            }
            let (policy, chunk_bytes) =
                tables.namespace.inode(*like).map(|like| (like.policy, like.chunk_bytes))?;
            let new = NewFile {
                parent: *parent,
                name,
                kind: FileKind::Directory,
                mode: 0o700,
                uid: 0,
                gid: 0,
                symlink_target: "",
                exclusive: true,
                open: false,
                first: &[],
            };
            let created = create_file(tables, client, new, now)?;
            let staging = tables.namespace.child(*parent, name)?;
            let inode = tables.namespace.inode_mut(staging)?;
            (inode.policy, inode.chunk_bytes) = (policy, chunk_bytes);
            tables.namespace.properties_mut().set(
                staging,
                STAGING,
                Some(&if *is_kept { 0 } else { client.0 }.to_string()),
            );
            return Ok(created);
        }
        MirrorOp::Hold { root, is_held } => {
            set_hold(tables.namespace, tables.leases, tables.snapshots, client, *root, *is_held)?
        }
        MirrorOp::Keep { file, id, name, keep_s } => keep(tables, *file, **id, name, now_ms, *keep_s)?,
        MirrorOp::SetConflict { directory, is_older } => {
            let properties = tables.namespace.properties_mut();
            // The side may have been demoted since the round has looked.
            if properties.own(*directory, MIRROR).is_some_and(|text| !is_read_only(text)) {
                properties.set(
                    *directory,
                    CONFLICT,
                    is_older.map(|is_older| if is_older { OLDER } else { NEWER }),
                );
            }
        }
        MirrorOp::Discard { parent, name } => {
            let Some(file) = tables.namespace.entry(*parent, name)? else { return Ok(MdsReply::Done) };
            if tables.namespace.properties().own(file, STAGING).is_none()
                && tables.namespace.property(*parent, STAGING).is_none()
            {
                return refuse(Status::Denied, format!("'{name}' is not in a staging directory"));
            }
            discard(tables, *parent, name.into(), file, now);
        }
    }
    Ok(MdsReply::Done)
}

pub(super) fn set_mirror(
    namespace: &mut Namespace,
    cluster: &mut Cluster,
    directory: FileId,
    old: Option<&str>,
    new: Option<&str>,
    now_ms: u64,
    effects: &mut Vec<Effect>,
) {
    namespace.properties_mut().set(directory, MIRROR, new);
    let role = new.and_then(role_in);
    if role != old.and_then(role_in) {
        namespace.properties_mut().set(directory, CONFLICT, None);
        let path = namespace.path_of(directory);
        let role = role.map_or("none", MirrorRole::name);
        cluster.log(
            now_ms,
            "MDS",
            Severity::Info,
            format!("The mirror role of {path} is now: {role}"),
            effects,
        );
    }
}

pub(super) fn check_mirror_change(
    namespace: &Namespace,
    leases: &Leases,
    snapshots: &Snapshots,
    directory: FileId,
    expected: Option<&str>,
    new: Option<&str>,
) -> Result<(), Refusal> {
    namespace.directory(directory)?;
    if !namespace.inode(directory)?.is_named(directory) {
        return refuse(Status::NotFound, "it was removed");
    }
    if namespace.properties().own(directory, MIRROR) != expected {
        return refuse(Status::Exists, "its mirror's state has just been changed by another command");
    }
    let Some(new) = new else { return Ok(()) };
    if Mirror::from_text(new).is_none_or(|new| new.peer.len() > MAX_PEER_BYTES) {
        return refuse(Status::NameTooLong, "the path of the other side is too long");
    }
    let overlaps = |(other, _): (FileId, &str)| {
        namespace.lies_in(other, directory) || namespace.lies_in(directory, other)
    };
    if expected.is_none() && namespace.properties().files_with(MIRROR).any(overlaps) {
        return refuse(Status::InvalidArgument, "a directory above or below it is mirrored already");
    }
    if is_read_only(new) && !expected.is_some_and(is_read_only) {
        let held = leases_within(namespace, leases, snapshots, directory);
        if let Some((file, lease)) = held.iter().find(|(_, lease)| lease.mode == LeaseMode::Write) {
            let why = format!(
                "{}: stop the program that uses it",
                describe_lease(namespace, leases, *file, lease, directory)
            );
            return refuse(Status::FileBusy, why);
        }
    }
    Ok(())
}

fn keep(
    tables: &mut Tables,
    owner: FileId,
    id: [u8; 16],
    name: &str,
    now_ms: u64,
    keep_s: u64,
) -> Result<(), Refusal> {
    check_snapshot_name(name).or_else(|why| refuse(Status::InvalidArgument, why))?;
    let Some(root) = tables.snapshots.of(owner).iter().find(|taken| taken.id == id).map(|taken| taken.root)
    else {
        return refuse(Status::NotFound, "it has no such snapshot");
    };
    if is_kept(tables.namespace, root) {
        return Ok(());
    }
    let unfinished = tables.snapshots.being_created().filter(|new| new.owner == owner).map(|new| &new.name);
    if tables.snapshots.of(owner).iter().map(|taken| &taken.name).chain(unfinished).any(|used| used == name) {
        return refuse(Status::Exists, format!("it already has a snapshot '{name}'"));
    }
    tables.snapshots.rename(tables.namespace, owner, root, name);
    let row = kept_row(now_ms.saturating_add(keep_s.saturating_mul(1000)));
    tables.namespace.properties_mut().set(root, &row, Some(&now_ms.to_string()));
    // A client that knows all names of the directory learns of the new one from its ctime.
    if let Ok(directory) = tables.namespace.inode_mut(shown_in(tables.namespace, owner)) {
        directory.changed(nanoseconds(now_ms));
    }
    Ok(())
}

fn set_hold(
    namespace: &mut Namespace,
    leases: &Leases,
    snapshots: &Snapshots,
    client: ClientId,
    root: FileId,
    is_held: bool,
) -> Result<(), Refusal> {
    if snapshots.root_of(namespace, root) != Some(root) {
        return refuse(Status::NotFound, "the snapshot was deleted");
    }
    leases.check_session(client)?;
    let others = holders_of_snapshot(namespace, leases, root).filter(|holder| *holder != client);
    let all: Vec<String> = others.chain(is_held.then_some(client)).map(|c| c.0.to_string()).collect();
    namespace.properties_mut().set(root, HOLDS, Some(&*all.join(" ")).filter(|text| !text.is_empty()));
    Ok(())
}

fn discard(tables: &mut Tables, parent: FileId, name: SmolStr, file: FileId, now: i64) {
    if !tables.cluster.rules().discards_in_steps() {
        return discard_at_once(tables, parent, name, file, now);
    }
    // A rollback of a tree around it may count on this name.
    let is_in_use = |rollback: &NewRollback| tables.namespace.lies_in(parent, rollback.file);
    if tables.snapshots.being_rolled_back().is_some_and(is_in_use) {
        step_rollback(tables, usize::MAX);
        if tables.namespace.entry(parent, &name) != Ok(Some(file)) {
            return;
        }
    }
    delete_tree(tables, parent, &name, file, now);
}

fn discard_at_once(tables: &mut Tables, parent: FileId, name: SmolStr, file: FileId, now: i64) {
    // A snapshot that is being created may have yet to copy these files.
    while tables.snapshots.being_created().is_some() {
        step_snapshots(tables, Stride::Full, now);
    }
    let mut doomed = Vec::new();
    for owner in tables
        .snapshots
        .owners_near(tables.namespace, file)
        .into_iter()
        .filter(|owner| is_live_within(tables.namespace, tables.snapshots, *owner, file))
    {
        doomed.extend(tables.snapshots.of(owner).iter().map(|taken| (owner, taken.id)));
    }
    for (owner, id) in doomed {
        let delete = FrozenOp::Delete { file: owner, id };
        frozen_op(tables, (now / 1_000_000) as u64, &delete).expect("it is listed");
    }
    let mut removal = Removal::of(parent, name, file);
    while step_removal(tables, &mut removal, now).is_some() {}
}

/// Removes the staging directories whose sessions have ended.
pub(super) fn discard_abandoned(tables: &mut Tables) {
    let has_ended = |session: u64| session != 0 && !tables.leases.session_exists(ClientId(session));
    let abandoned = tables
        .namespace
        .properties()
        .files_with(STAGING)
        .filter(|(_, session)| session.parse().is_ok_and(has_ended));
    for staging in abandoned.map(|(staging, _)| staging).collect::<Vec<FileId>>() {
        let Ok((parent, ctime_ns)) =
            tables.namespace.inode(staging).map(|inode| (inode.parent, inode.ctime_ns))
        else {
            continue;
        };
        let name = tables
            .namespace
            .entries(parent, "")
            .find(|(_, file)| *file == staging)
            .map(|(name, _)| name.clone());
        if let Some(name) = name {
            // The end of a session has no time of its own.
            let now = tables.namespace.inode(parent).map_or(ctime_ns, |parent| parent.mtime_ns.max(ctime_ns));
            discard(tables, parent, name, staging, now);
        }
    }
}
