//! Directories delegated to clients: others that look into one wait until it was given back.
//!
//! Invariants:
//! - from the proposal of a Delegate until its lease has ended, no other client's change of a name there is proposed;
//! - nor is its rename of that directory or of one above it, so the holder need not check the path for each file;
//! - a request that only reads waits at most [`LOOK_WITHIN`] for a client that is not connected, and then sees what has
//!   been entered. Later requests don't wait at all until that client is heard from again.

use super::sessions::Sessions;
use crate::master::admission::{Verdict, Wait, refuse, wait};
use crate::master::servers::registry::CsRegistry;
use crate::master::waiting::{Deadline, Waiting};
use crate::server::{Context, Requester};
use crate::state::{ChunkView, State, queries};
use shards::{ConnId, Timestamp};
use std::collections::BTreeMap;
use std::time::Duration;
use wire::mds_api::{
    ClientNote, DEFAULT_ACL_XATTR, FileKind, MdsReply, MdsRequest, MirrorRequest, PosixChange, TrashRequest,
};
use wire::{ClientId, FileId, LeaseId, ROOT, Status};

const LOOK_WITHIN: Duration = Duration::from_secs(1);
/// By then the session of a holder that does not answer has ended.
const CHANGE_WITHIN: Duration = Duration::from_secs(60);
/// A client that does not give a directory back is asked again after this time.
const RECALL_AGAIN: Duration = Duration::from_secs(1);

#[derive(Default)]
pub struct Delegations {
    /// Those that are proposed but not applied yet, by log index.
    delegating: BTreeMap<u64, (FileId, ClientId)>,
    /// When clients were last asked to give directories back, by lease.
    recalled: BTreeMap<LeaseId, Timestamp>,
}

impl Delegations {
    pub fn proposed(&mut self, index: u64, directory: FileId, client: ClientId) {
        self.delegating.insert(index, (directory, client));
    }

    pub fn applied(&mut self, index: u64) {
        self.delegating.remove(&index);
    }

    /// A request about names in a directory that another client holds waits, and that client is asked to give it back.
    pub fn check(
        &mut self,
        requester: Requester,
        request: &MdsRequest,
        deadline: Deadline,
        sessions: &mut Sessions,
        cx: &mut Context<'_>,
    ) -> Verdict {
        let (directories, changes) = self.looks_into(request, cx.state);
        let Some((directory, holder, lease)) =
            directories.iter().find_map(|d| self.delegate_but(*d, requester.conn, sessions, cx.state))
        else {
            return Ok(());
        };
        let is_over = deadline.is_over(cx.now());
        if !changes && (is_over || sessions.is_silent(holder)) {
            sessions.waited_in_vain(holder);
            return Ok(());
        }
        if is_over {
            let detail = format!("its directory is in use by client {holder}, which does not answer");
            return refuse(Status::HolderAway, detail);
        }
        let is_connected = !sessions.is_away(holder);
        if let Some(lease) = lease.filter(|lease| is_connected && self.may_recall(*lease, cx.now())) {
            let subtree = sessions.conn_of(holder).and_then(|conn| cx.net.sender(conn).subtree());
            let directory = subtree.map_or(directory, |subtree| subtree.shown(directory));
            sessions.tell(holder, &ClientNote::Recall { directory, lease }, cx);
        }
        let within = if changes || is_connected { CHANGE_WITHIN } else { LOOK_WITHIN };
        wait(Wait::File { file: directory, within })
    }

    /// Whether to recall this lease on a directory now. One recall serves all requests that wait.
    fn may_recall(&mut self, lease: LeaseId, now: Timestamp) -> bool {
        let is_late = |at: &Timestamp| now.since(*at) >= RECALL_AGAIN;
        let may = self.recalled.get(&lease).is_none_or(is_late);
        if may {
            self.recalled.retain(|_, at| !is_late(at));
            self.recalled.insert(lease, now);
        }
        may
    }

    /// The directories whose names a request is about, and whether it may change them.
    fn looks_into(&self, request: &MdsRequest, state: &State) -> (Vec<FileId>, bool) {
        use MdsRequest as R;
        match request {
            R::Lookup { parent, .. } => (vec![*parent], false),
            R::ReadDir { directory, .. } => (vec![*directory], false),
            R::Resolve { path } => (on_path(ROOT, path, state), false),
            R::ResolveFrom { directory, path } => (on_path(*directory, path, state), false),
            R::Create { parent, .. } | R::Clone { parent, .. } => (vec![*parent], true),
            R::Mirror(request) => match **request {
                MirrorRequest::Stage { parent, .. } | MirrorRequest::Discard { parent, .. } => {
                    (vec![parent], true)
                }
                MirrorRequest::Set { directory, contents: None, .. }
                | MirrorRequest::SetConflict { directory, conflict: Some(_), .. } => {
                    (self.delegated_below(&[directory], state), true)
                }
                _ => (Vec::new(), false),
            },
            R::SetAttr { file, .. } | R::Delegate { directory: file, .. } => (vec![*file], true),
            R::Trash(request) => match &**request {
                TrashRequest::Restore(entries) => {
                    (entries.iter().map(|entry| entry.directory).collect(), true)
                }
                _ => (Vec::new(), false),
            },
            // What is removed or replaced may be a directory itself.
            R::Unlink { parent, name, directory, .. } => {
                let removed = directory.then(|| state.lookup(*parent, name).ok()).flatten();
                (std::iter::once(*parent).chain(removed.map(|attr| attr.file)).collect(), true)
            }
            R::Rename { from_parent, to_parent, to_name, .. } => {
                let replaced = state.lookup(*to_parent, to_name).ok().map(|attr| attr.file);
                let below = self.delegated_below(&moved_by(request, state), state);
                ([*from_parent, *to_parent].into_iter().chain(replaced).chain(below).collect(), true)
            }
            // The holder would make files without the ACL.
            R::SetXattr { file, name, .. } if name == DEFAULT_ACL_XATTR => (vec![*file], true),
            R::SetXattr { file, name, .. } if name == wire::encryption::KEY_XATTR => {
                (self.delegated_below(&[*file], state), true)
            }
            R::Posix(posix) => match posix.change {
                PosixChange::Link { parent, .. } => (vec![parent], true),
                PosixChange::SetImmutable { file, .. } => {
                    (state.namespace().directories_of(file).chain([file]).collect(), true)
                }
                ref change => change
                    .as_rename(posix.client)
                    .map_or_else(Default::default, |r| self.looks_into(&r, state)),
            },
            _ => (Vec::new(), false),
        }
    }

    /// The directories at or below these that are delegated, or about to be.
    fn delegated_below(&self, moved: &[FileId], state: &State) -> Vec<FileId> {
        if moved.is_empty() {
            return Vec::new();
        }
        let begun = self.delegating.values().map(|(directory, _)| *directory);
        begun
            .filter(|begun| queries::is_within(state, *begun, moved))
            .chain(queries::delegated_within(state, moved))
            .collect()
    }

    /// The client other than the requester that holds a directory, or is about to get it; with the lease once there is one.
    fn delegate_but(
        &self,
        directory: FileId,
        asks: ConnId,
        sessions: &Sessions,
        state: &State,
    ) -> Option<(FileId, ClientId, Option<LeaseId>)> {
        let stands =
            queries::delegate_of(state.namespace(), directory).map(|(client, lease)| (client, Some(lease)));
        let begun =
            || self.delegating.values().find(|(of, _)| *of == directory).map(|(_, client)| (*client, None));
        let (client, lease) = stands.or_else(begun)?;
        (sessions.conn_of(client) != Some(asks)).then_some((directory, client, lease))
    }
}

/// The files along a path, as far as it exists.
fn on_path(root: FileId, path: &str, state: &State) -> Vec<FileId> {
    let names = path.split('/').filter(|name| !name.is_empty() && *name != ".");
    let below = names.scan(root, |at, name| {
        if (*at, name) != (root, "..") {
            *at = state.lookup(*at, name).ok()?.file;
        }
        Some(*at)
    });
    std::iter::once(root).chain(below).collect()
}

/// The directories that a request gives another path.
fn moved_by(request: &MdsRequest, state: &State) -> Vec<FileId> {
    if let MdsRequest::Posix(posix) = request {
        return posix.change.as_rename(posix.client).map_or_else(Vec::new, |rename| moved_by(&rename, state));
    }
    let MdsRequest::Rename { from_parent, from_name, to_parent, to_name, exchange, .. } = request else {
        return Vec::new();
    };
    let names = [Some((from_parent, from_name)), exchange.then_some((to_parent, to_name))];
    let moved = names.into_iter().flatten().filter_map(|(parent, name)| state.lookup(*parent, name).ok());
    moved.filter(|attr| attr.kind == FileKind::Directory).map(|attr| attr.file).collect()
}

/// Whether a rename waits to move the directory. A client that fills a tree must not keep it waiting for ever.
pub fn is_about_to_move(directory: FileId, waiting: &Waiting, state: &State) -> bool {
    waiting
        .parked()
        .iter()
        .any(|parked| queries::is_within(state, directory, &moved_by(&parked.request, state)))
}

/// Adds to the answer where the first chunks of the files lie.
pub fn add_chunks_of_delegated(reply: &mut MdsReply, registry: &CsRegistry, state: &State) {
    let MdsReply::Delegated(delegated) = reply else { return };
    let files = (delegated.first_file.0..).take(delegated.files as usize).map(FileId);
    let views = files.flat_map(|file| state.map(file, 0, 1).unwrap_or_default());
    let is_known = |view: &ChunkView| view.in_sync().all(|cs| registry.addr_for(cs, view.chunk).is_some());
    delegated.chunks =
        views.filter(is_known).map(|view| view.to_map(&|cs, chunk| registry.addr_of(cs, chunk))).collect();
}
