//! Directories delegated to clients: others that look into one wait until it was given back.
//!
//! Invariants:
//! - from the proposal of a Delegate until its lease has ended, no other client's change of a name there is proposed;
//! - nor is its rename of that directory or of one above it, so the holder need not check the path for each file;
//! - a request that only reads waits at most [`LOOK_WITHIN`] for a client that is not connected, and then sees what has
//!   been entered. Later requests don't wait at all until that client is heard from again.

use crate::master::Patience;
use crate::server::Server;
use crate::state::{Command, Op};
use shards::{ConnId, Io};
use std::time::Duration;
use wire::mds_api::{ClientNote, FileKind, MdsReply, MdsRequest};
use wire::{ClientId, FileId, Head, LeaseId, ROOT, Status};

const LOOK_WITHIN: Duration = Duration::from_secs(1);
/// By then the session of a holder that does not answer has ended.
const CHANGE_WITHIN: Duration = Duration::from_secs(60);
/// Most new files in one answer.
const MOST_FILES: u32 = 128;

impl Server {
    /// Whether the request is about names in a directory that another client holds. If so, that client is asked to give
    /// it back, and the request waits.
    pub(crate) fn waits_for_delegate(
        &mut self,
        conn: ConnId,
        head: Head,
        request: &MdsRequest,
        patience: Patience,
        io: &mut dyn Io,
    ) -> bool {
        let (directories, changes) = self.looks_into(request);
        let Some((directory, holder, lease)) = directories.iter().find_map(|d| self.delegate_but(*d, conn))
        else {
            return false;
        };
        let is_over = patience.is_over(io.now());
        let Some(master) = &mut self.master else { return false };
        if !changes && (is_over || master.sessions.is_silent(holder)) {
            master.sessions.waited_in_vain(holder);
            return false;
        }
        if is_over {
            let detail = format!("its directory is in use by client {holder}, which does not answer");
            self.refuse(conn, head, Status::HolderAway, detail, io);
            return true;
        }
        let is_connected = !master.sessions.is_away(holder);
        if let Some(lease) = lease.filter(|lease| is_connected && master.may_recall(*lease, io.now())) {
            self.tell_client(holder, &ClientNote::Recall { directory, lease }, io);
        }
        let wait = if changes || is_connected { CHANGE_WITHIN } else { LOOK_WITHIN };
        self.park(conn, head, request.clone(), patience, wait, Some(directory), io);
        true
    }

    /// The directories whose names a request is about, and whether it may change them.
    fn looks_into(&self, request: &MdsRequest) -> (Vec<FileId>, bool) {
        use MdsRequest as R;
        match request {
            R::Lookup { parent, .. } => (vec![*parent], false),
            R::ReadDir { directory, .. } => (vec![*directory], false),
            R::Resolve { path } => {
                let names = path.split('/').filter(|name| !name.is_empty() && *name != ".");
                let below = names.scan(ROOT, |at, name| {
                    *at = self.state.lookup(*at, name).ok()?.file;
                    Some(*at)
                });
                (std::iter::once(ROOT).chain(below).collect(), false)
            }
            R::Create { parent, .. } | R::Clone { parent, .. } => (vec![*parent], true),
            R::SetAttr { file, .. } | R::Delegate { directory: file, .. } => (vec![*file], true),
            // What is removed or replaced may be a directory itself.
            R::Unlink { parent, name, directory, .. } => {
                let removed = directory.then(|| self.state.lookup(*parent, name).ok()).flatten();
                (std::iter::once(*parent).chain(removed.map(|attr| attr.file)).collect(), true)
            }
            R::Rename { from_parent, to_parent, to_name, .. } => {
                let replaced = self.state.lookup(*to_parent, to_name).ok().map(|attr| attr.file);
                let below = self.delegated_below(&self.moved_by(request));
                ([*from_parent, *to_parent].into_iter().chain(replaced).chain(below).collect(), true)
            }
            _ => (Vec::new(), false),
        }
    }

    /// The directories that a request gives another path.
    fn moved_by(&self, request: &MdsRequest) -> Vec<FileId> {
        let MdsRequest::Rename { from_parent, from_name, to_parent, to_name, exchange, .. } = request else {
            return Vec::new();
        };
        let names = [Some((from_parent, from_name)), exchange.then_some((to_parent, to_name))];
        let moved =
            names.into_iter().flatten().filter_map(|(parent, name)| self.state.lookup(*parent, name).ok());
        moved.filter(|attr| attr.kind == FileKind::Directory).map(|attr| attr.file).collect()
    }

    /// The directories at or below these that are delegated, or about to be.
    fn delegated_below(&self, moved: &[FileId]) -> Vec<FileId> {
        let Some(master) = self.master.as_ref().filter(|_| !moved.is_empty()) else { return Vec::new() };
        let begun = master.delegating.values().map(|(directory, _)| *directory);
        begun
            .filter(|begun| self.state.is_within(*begun, moved))
            .chain(self.state.delegated_within(moved))
            .collect()
    }

    /// Whether a rename waits to move the directory. A client that fills a tree must not keep it waiting for ever.
    fn is_about_to_move(&self, directory: FileId) -> bool {
        let mut parked = self.master.iter().flat_map(|master| &master.parked);
        parked.any(|parked| self.state.is_within(directory, &self.moved_by(&parked.request)))
    }

    /// The client other than the asker that holds a directory, or is about to get it; with the lease once there is one.
    fn delegate_but(&self, directory: FileId, asks: ConnId) -> Option<(FileId, ClientId, Option<LeaseId>)> {
        let master = self.master.as_ref()?;
        let stands = self.state.delegate_of(directory).map(|(client, lease)| (client, Some(lease)));
        let begun =
            || master.delegating.values().find(|(of, _)| *of == directory).map(|(_, client)| (*client, None));
        let (client, lease) = stands.or_else(begun)?;
        (master.sessions.conn_of(client) != Some(asks)).then_some((directory, client, lease))
    }

    /// Delegates a directory to a client, with places for the first chunks of the files that it will make.
    pub(crate) fn delegate(
        &mut self,
        conn: ConnId,
        head: Head,
        (client, directory, files): (ClientId, FileId, u32),
        io: &mut dyn Io,
    ) {
        self.heard(client, conn, io);
        if self.is_about_to_move(directory) && !self.state.was_answered(client, head.request) {
            return self.refuse(conn, head, Status::Busy, "another client is moving it".into(), io);
        }
        let files = files.min(MOST_FILES);
        let may_grow = self.master.as_ref().is_some_and(|m| m.license.lets_grow()) && !self.disks_are_full();
        // Without places no files are made, and the client gets only the directory, in which it can remove many files with
        // one request. That is proposed all the same: a repeated request must find its first answer.
        let places = may_grow.then(|| self.place(directory, &vec![0; files as usize], io)).flatten();
        let places = places.unwrap_or_default();
        let replicas = places.into_iter().map(|p| p.replicas).collect();
        let op = Op::Delegate { directory, replicas };
        let command = Command::Client { client, request: head.request, time_ms: io.wall_ms(), op };
        self.mutate(conn, head, &command, io);
        let index = self.consensus.last_index();
        if let Some(master) = &mut self.master
            && master.proposals.contains_key(&index)
        {
            master.delegating.insert(index, (directory, client));
        }
    }

    /// Adds to the answer where the first chunks of the files lie.
    pub(crate) fn add_chunks_of_delegated(&self, reply: &mut MdsReply) {
        let (MdsReply::Delegated(delegated), Some(master)) = (reply, &self.master) else { return };
        let files = (delegated.first_file.0..).take(delegated.files as usize).map(FileId);
        let views = files.flat_map(|file| self.state.map(file, 0, 1).unwrap_or_default());
        let is_known = |view: &crate::state::ChunkView| {
            view.in_sync().all(|cs| master.registry.addr_for(cs, view.chunk).is_some())
        };
        delegated.chunks =
            views.filter(is_known).map(|view| view.to_map(&|cs, chunk| master.addr_of(cs, chunk))).collect();
    }
}
