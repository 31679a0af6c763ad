//! Directories delegated to one client (docs/decisions/011-delegated-directories.md).
//!
//! A client that makes many files in a directory may acknowledge them to its programs before they are entered here. It
//! holds a lease on the directory, as on a file that it writes to, and the master lets no other client look into the
//! directory until it is given back (`node/delegations.rs`). With the lease the client gets files without names, each
//! with a lease and a first chunk. If the client vanishes, they are deleted with its session, like files that were
//! removed while they were open.

use super::answer::{Effect, Refusal, refuse, refuse_name};
use super::data::{Body, Inode};
use super::runs::Runs;
use super::{Placement, State};
use wire::mds_api::{Delegated, FileKind, LeaseMode, MdsReply, NameChange, NewName, RefusedName};
use wire::{ClientId, CsId, FileId, LeaseId, ROOT, Status};

impl State {
    /// The client that holds a directory, and its lease.
    pub fn delegate_of(&self, directory: FileId) -> Option<(ClientId, LeaseId)> {
        let inode = self.data.inodes.get(directory)?;
        let lease = inode.leases().first().filter(|_| inode.kind() == FileKind::Directory)?;
        Some((lease.client, lease.id))
    }

    /// The delegated directories that are one of these directories, or lie below one.
    pub fn delegated_within(&self, directories: &[FileId]) -> Vec<FileId> {
        let leased = self.data.sessions.values().flat_map(|session| session.files.iter().copied());
        leased
            .filter(|file| self.delegate_of(*file).is_some() && self.is_within(*file, directories))
            .collect()
    }

    pub fn is_within(&self, directory: FileId, ancestors: &[FileId]) -> bool {
        ancestors.iter().any(|ancestor| self.lies_in(directory, *ancestor))
    }

    pub(super) fn delegate(
        &mut self,
        client: ClientId,
        directory: FileId,
        replicas: &[Vec<CsId>],
        effects: &mut Vec<Effect>,
    ) -> Result<MdsReply, Refusal> {
        self.check_directory(directory)?;
        let lease = self.open(client, directory, LeaseMode::Write)?;
        let above = self.inode(directory)?;
        let (policy, chunk_bytes) = (above.policy, above.chunk_bytes);
        let first_file = FileId(self.data.counters.next_file);
        let first_lease = LeaseId(self.data.counters.next_lease);
        for replicas in replicas {
            let file = FileId(self.data.counters.next_file);
            self.data.counters.next_file += 1;
            let body = Body::File { size_bytes: 0, chunks: Runs::default() };
            self.data.inodes.insert(file, Inode::new(body, policy, chunk_bytes, FileId(0)));
            let lease = self.open(client, file, LeaseMode::Write)?;
            if !replicas.is_empty() {
                let placement = Placement { index: 0, replicas: replicas.clone() };
                // Fails if its servers have gone since they were chosen: the client gives such a file back.
                let _ = self.allocate(client, file, lease, 0, 1, &[placement], effects);
            }
        }
        let directory = self.attr(directory)?;
        let files = replicas.len() as u32;
        let delegated = Delegated { directory, lease, first_file, first_lease, files, chunks: Vec::new() };
        Ok(MdsReply::Delegated(Box::new(delegated)))
    }

    /// Enters what a client has done in a directory. Changes that fail are returned by name; all others are made.
    pub(super) fn enter_changes(
        &mut self,
        client: ClientId,
        directory: FileId,
        changes: &[NameChange],
        times_ns: Option<(i64, i64)>,
        now: i64,
        effects: &mut Vec<Effect>,
    ) -> Result<MdsReply, Refusal> {
        self.check_directory(directory)?;
        // A client that repeats this after its session has ended does not hold the directory any more.
        if self.delegate_of(directory).is_none_or(|(holder, _)| holder != client) {
            return refuse(Status::LeaseLost, "the directory is not delegated to the client");
        }
        let &Inode { mtime_ns: mtime_was_ns, ctime_ns: ctime_was_ns, .. } = self.inode(directory)?;
        let mut refused = Vec::new();
        for change in changes {
            let (name, result) = match change {
                NameChange::Add(new) => (&new.name, self.add_name(client, directory, new, now, effects)),
                NameChange::Remove { name } => {
                    (name, self.unlink(directory, name, false, now, effects).map(drop))
                }
            };
            if let Err(refusal) = result
                && !(matches!(change, NameChange::Remove { .. }) && refusal.status == Status::NotFound)
            {
                refused.push(RefusedName { name: name.clone(), status: refusal.status });
            }
        }
        // Other times would look as if somebody had changed the directory since.
        if let Some((mtime_ns, ctime_ns)) = times_ns {
            let inode = self.inode_mut(directory)?;
            // The client may have made a directory here meanwhile.
            inode.mtime_ns = if ctime_ns > ctime_was_ns { mtime_ns } else { mtime_was_ns };
            inode.ctime_ns = ctime_ns.max(ctime_was_ns.saturating_add(1));
        }
        let directory = self.changed_directory(directory, ctime_was_ns)?;
        Ok(MdsReply::Entered { directory, refused })
    }

    pub(super) fn check_directory(&self, directory: FileId) -> Result<(), Refusal> {
        self.directory(directory)?;
        if directory != ROOT && self.inode(directory)?.parent == FileId(0) {
            return refuse(Status::NotFound, "the directory was removed");
        }
        Ok(())
    }

    fn add_name(
        &mut self,
        client: ClientId,
        directory: FileId,
        new: &NewName,
        now: i64,
        effects: &mut Vec<Effect>,
    ) -> Result<(), Refusal> {
        self.check_new_name(&new.name)?;
        let (file, lease) = (new.lease.file, new.lease.lease);
        if !self.holds(client, file, lease) || self.inode(file)?.parent != FileId(0) {
            return refuse(Status::LeaseLost, format!("lease {lease} of file {file}"));
        }
        if self.inode(file)?.kind() != FileKind::File {
            return refuse(Status::InvalidArgument, format!("{file} is not a file"));
        }
        if self.entry(directory, &new.name)?.is_some() {
            return refuse_name(Status::Exists, &new.name);
        }
        let policy = self.inode(directory)?.policy;
        let inode = self.inode_mut(file)?;
        (inode.mode, inode.uid, inode.gid) = (new.mode, new.uid, new.gid);
        inode.atime_ns = new.atime_ns;
        inode.mtime_ns = new.lease.mtime_ns.unwrap_or(new.ctime_ns);
        inode.ctime_ns = new.ctime_ns;
        inode.parent = directory;
        if let (Body::File { size_bytes, .. }, Some(size)) = (&mut inode.body, new.lease.size_bytes) {
            *size_bytes = (*size_bytes).max(size);
        }
        // An attribute that was set since the file was made applies to it as to all new files.
        if std::mem::replace(&mut inode.policy, policy) != policy {
            effects.push(Effect::PolicyChanged);
        }
        self.enter(directory, &new.name, Some(file), false, now);
        if new.closed {
            self.release(client, file, lease, effects);
            self.drop_unwritten(file, effects);
        }
        Ok(())
    }
}
