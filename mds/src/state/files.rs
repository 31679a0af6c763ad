//! The namespace: names, attributes, sizes. Errors are those of POSIX.

use super::answer::{Effect, Refusal, name_refusal, refuse, refuse_name};
use super::data::{Body, Inode, LeaseRecord};
use super::posix::FILL_XATTR;
use super::runs::Runs;
use super::{Op, Placement, State, acl};
use smol_str::SmolStr;
use std::ops::Bound::{Excluded, Unbounded};
use wire::mds_api::{AttrChange, ChangedDirectory, FileAttr, FileKind, LeaseMode, MdsReply, ReleasedLease};
use wire::{ChunkId, ClientId, CsId, FileId, LeaseId, ROOT, Status};

type Answered = Result<MdsReply, Refusal>;
const MOST_XATTR_BYTES: usize = 64 << 10;
/// Limit for all attributes of a file together, with their names.
const MOST_XATTRS_BYTES: usize = 1 << 20;
const NS_PER_MS: i64 = 1_000_000;

pub(super) fn check_name(name: &str) -> Result<(), Refusal> {
    match name {
        "" | "." | ".." => refuse(Status::InvalidArgument, format!("'{name}' is not a file name")),
        _ if name.len() > 255 => refuse(Status::NameTooLong, "names have at most 255 bytes"),
        _ if name.contains(['/', '\0']) => refuse(Status::InvalidArgument, "a name can't contain '/'"),
        _ => Ok(()),
    }
}

fn gone(file: FileId) -> String {
    format!("file {file} no longer exists")
}

impl State {
    pub(super) fn inode(&self, file: FileId) -> Result<&Inode, Refusal> {
        let inode =
            self.data.inodes.get(file).filter(|i| i.parent != FileId(0) || !self.is_being_reclaimed(file));
        inode.ok_or_else(|| Refusal { status: Status::NotFound, detail: gone(file) })
    }

    pub(super) fn inode_mut(&mut self, file: FileId) -> Result<&mut Inode, Refusal> {
        let is_reclaimed = self.is_being_reclaimed(file);
        let inode = self.data.inodes.get_mut(file).filter(|_| !is_reclaimed);
        inode.ok_or_else(|| Refusal { status: Status::NotFound, detail: gone(file) })
    }

    pub fn is_directory(&self, file: FileId) -> bool {
        self.data.inodes.get(file).is_some_and(|inode| inode.kind() == FileKind::Directory)
    }

    /// The number of names in a directory. The refusal searches for the path, which takes long in a large directory:
    /// [`State::is_directory`] only asks.
    pub(super) fn directory(&self, file: FileId) -> Result<u32, Refusal> {
        match self.inode(file)?.body {
            Body::Directory { entries, .. } => Ok(entries),
            _ => refuse(Status::NotDirectory, format!("{} is not a directory", self.path_of(file))),
        }
    }

    /// The entries of a directory in order of names, from behind `after`.
    pub(super) fn entries(&self, directory: FileId, after: &str) -> impl Iterator<Item = (&SmolStr, FileId)> {
        let from = Excluded((directory, SmolStr::new(after)));
        let rest = self.data.names.range((from, Unbounded));
        rest.take_while(move |((parent, _), _)| *parent == directory).map(|((_, name), file)| (name, *file))
    }

    pub(super) fn last_entry(&self, directory: FileId) -> Option<(SmolStr, FileId)> {
        // No name is empty, so nothing of the next directory is at or before this key.
        let ((parent, name), file) =
            self.data.names.get_prev(&(FileId(directory.0 + 1), SmolStr::default()))?;
        (*parent == directory).then(|| (name.clone(), *file))
    }

    /// The file with this name in a directory.
    pub(super) fn entry(&self, directory: FileId, name: &str) -> Result<Option<FileId>, Refusal> {
        self.directory(directory)?;
        Ok(self.data.names.get(&(directory, SmolStr::new(name))).copied())
    }

    fn child(&self, parent: FileId, name: &str) -> Result<FileId, Refusal> {
        self.entry(parent, name)?.ok_or_else(|| name_refusal(Status::NotFound, name))
    }

    /// Adds a name to a directory, or removes it, and updates counts and times. Returns the ctime before.
    pub(super) fn enter(
        &mut self,
        parent: FileId,
        name: &str,
        child: Option<FileId>,
        is_directory: bool,
        now: i64,
    ) -> i64 {
        let inode = self.data.inodes.get_mut(parent).expect("looked at before");
        let ctime_was_ns = inode.ctime_ns;
        inode.changed(now);
        inode.mtime_ns = now;
        let Body::Directory { entries, subdirectories } = &mut inode.body else {
            unreachable!("looked at before")
        };
        match child {
            Some(child) => {
                self.data.names.insert((parent, SmolStr::new(name)), child);
                *entries += 1;
                *subdirectories += u32::from(is_directory);
                self.count_name(child, parent, true);
            }
            None => {
                let child = self.data.names.remove(&(parent, SmolStr::new(name))).expect("looked at before");
                *entries -= 1;
                *subdirectories -= u32::from(is_directory);
                self.count_name(child, parent, false);
            }
        }
        ctime_was_ns
    }

    pub(super) fn changed_directory(
        &self,
        file: FileId,
        ctime_was_ns: i64,
    ) -> Result<Box<ChangedDirectory>, Refusal> {
        Ok(Box::new(ChangedDirectory { attr: self.attr(file)?, ctime_was_ns }))
    }

    pub(super) fn file_op(
        &mut self,
        client: ClientId,
        now_ms: u64,
        op: &Op,
        effects: &mut Vec<Effect>,
    ) -> Answered {
        let now = (now_ms as i64).saturating_mul(NS_PER_MS);
        match op {
            Op::SetAttr { file, change } => {
                let cuts = change.size_bytes.is_some() && self.inode(*file)?.kind() == FileKind::File;
                // A client may repeat this after its session has ended: it must not cut off what others wrote since.
                if cuts && !self.writes(client, *file) {
                    return refuse(Status::LeaseLost, format!("file {file} is not open for writing"));
                }
                self.set_attr(*file, change, now, effects)
            }
            Op::Create { parent, name, kind, mode, uid, gid, symlink_target, exclusive, open, first } => {
                let (owner, target) = ((*mode, *uid, *gid), symlink_target);
                self.create_file(
                    client, *parent, name, *kind, owner, target, *exclusive, *open, first, now, effects,
                )
            }
            Op::Clone { file, parent, name } => self.clone_file(*file, *parent, name, now, effects),
            Op::Settle { lease } => self.settle(client, lease),
            Op::Unlink { parent, name, directory } => self.unlink(*parent, name, *directory, now, effects),
            Op::Delegate { directory, replicas } => self.delegate(client, *directory, replicas, effects),
            Op::Enter { directory, changes, times_ns } => {
                self.enter_changes(client, *directory, changes, *times_ns, now, effects)
            }
            Op::Rename { from_parent, from_name, to_parent, to_name, no_replace, exchange } => {
                let (from, to) = ((*from_parent, from_name.as_str()), (*to_parent, to_name.as_str()));
                self.rename(from, to, *no_replace, *exchange, now, effects)
            }
            Op::SetXattr { file, name, value, create_only, replace_only } => {
                self.set_xattr(*file, name, value, *create_only, *replace_only, now)
            }
            Op::RemoveXattr { file, name } => self.remove_xattr(*file, name, now),
            Op::Open { file, mode, reclaim } => self.open_file(client, *file, *mode, *reclaim),
            Op::Release { leases } => self.release_leases(client, leases, effects),
            Op::Extend { file, lease, size_bytes, mtime_ns } => {
                if !self.holds(client, *file, *lease) {
                    return refuse(Status::LeaseLost, format!("lease {lease} of file {file}"));
                }
                self.written(*file, *size_bytes, Some(*mtime_ns))?;
                Ok(MdsReply::Done)
            }
            other => refuse(Status::BadRequest, format!("{other:?} is not a file operation")),
        }
    }

    fn create_file(
        &mut self,
        client: ClientId,
        parent: FileId,
        name: &str,
        kind: FileKind,
        (mode, uid, gid): (u32, u32, u32),
        symlink_target: &str,
        exclusive: bool,
        open: bool,
        first: &[CsId],
        now: i64,
        effects: &mut Vec<Effect>,
    ) -> Answered {
        self.check_new_name(name)?;
        if let Some(existing) = self.entry(parent, name)? {
            let is_file = self.inode(existing)?.kind() == FileKind::File && kind == FileKind::File;
            if exclusive || !is_file {
                return refuse_name(Status::Exists, name);
            }
            let lease = if open { Some(self.open(client, existing, LeaseMode::Write)?) } else { None };
            let attr = self.attr(existing)?;
            return Ok(MdsReply::Created { attr, lease, first: None, directory: None });
        }
        let above = self.inode(parent)?;
        let (policy, chunk_bytes) = (above.policy, above.chunk_bytes);
        if above.parent == FileId(0) && parent != ROOT {
            return refuse(Status::NotFound, "the directory was removed");
        }
        let body = match kind {
            FileKind::File => Body::File { size_bytes: 0, chunks: Runs::default() },
            FileKind::Directory => Body::Directory { entries: 0, subdirectories: 0 },
            FileKind::Symlink => Body::Symlink { target: symlink_target.into() },
            FileKind::Special(special) => Body::Special(special),
        };
        let mut inode = Inode {
            mode,
            uid,
            gid,
            atime_ns: now,
            mtime_ns: now,
            ctime_ns: now,
            ..Inode::new(body, policy, chunk_bytes, parent)
        };
        if self.has_posix() {
            acl::inherit(above, &mut inode);
        }
        let file = FileId(self.data.counters.next_file);
        self.data.counters.next_file += 1;
        self.inherit_key(parent, file, &mut inode, now);
        self.data.inodes.insert(file, inode);
        let ctime_was_ns = self.enter(parent, name, Some(file), kind == FileKind::Directory, now);
        let lease = if open && kind == FileKind::File {
            let lease = self.open(client, file, LeaseMode::Write)?;
            if !first.is_empty() {
                let placement = Placement { index: 0, replicas: first.to_vec() };
                // Fails if its servers have gone since they were chosen: the first write asks again.
                let _ = self.allocate(client, file, lease, 0, 1, &[placement], effects);
            }
            Some(lease)
        } else {
            None
        };
        let directory = Some(self.changed_directory(parent, ctime_was_ns)?);
        Ok(MdsReply::Created { attr: self.attr(file)?, lease, first: None, directory })
    }

    fn set_xattr(
        &mut self,
        file: FileId,
        name: &str,
        value: &[u8],
        create_only: bool,
        replace_only: bool,
        now: i64,
    ) -> Answered {
        if value.len() > MOST_XATTR_BYTES || name.len() > 255 {
            return refuse(Status::InvalidArgument, "attributes have at most 64 KiB, names 255 bytes");
        }
        let is_acl = self.has_posix() && wire::mds_api::is_acl(name);
        let inode = self.inode_mut(file)?;
        let old = inode.xattr(name);
        match (old.is_some(), create_only, replace_only) {
            (true, true, _) => return refuse(Status::Exists, name),
            (false, _, true) => return refuse(Status::NoAttribute, name),
            _ => {}
        }
        let old_bytes = old.map_or(0, |old| name.len() + old.len());
        let all_bytes = inode.xattr_bytes() - old_bytes + name.len() + value.len();
        if all_bytes > MOST_XATTRS_BYTES {
            return refuse(Status::NoSpace, "all attributes of a file together have at most 1 MiB");
        }
        match is_acl {
            true => acl::set(inode, name, value)?,
            false => _ = inode.change_extras(|extras| extras.xattrs.insert(name.into(), value.into())),
        }
        inode.changed(now);
        self.index_mark(file);
        Ok(MdsReply::Done)
    }

    fn remove_xattr(&mut self, file: FileId, name: &str, now: i64) -> Answered {
        let inode = self.inode_mut(file)?;
        if inode.change_extras(|extras| extras.xattrs.remove(name)).is_none() {
            return refuse(Status::NoAttribute, name);
        }
        inode.changed(now);
        self.index_mark(file);
        Ok(MdsReply::Done)
    }

    fn open_file(&mut self, client: ClientId, file: FileId, mode: LeaseMode, reclaim: LeaseId) -> Answered {
        self.check_reclaim(file, reclaim)?;
        match self.inode(file)?.kind() {
            FileKind::File => {}
            FileKind::Directory => return refuse(Status::IsDirectory, format!("file {file}")),
            FileKind::Symlink => return refuse(Status::InvalidArgument, "a symbolic link can't be opened"),
            FileKind::Special(_) => {
                return refuse(Status::InvalidArgument, "only the kernel of a host opens this");
            }
        }
        let written_by = self.inode(file)?.last_writer;
        let lease = self.open_or_reclaim(client, file, mode, reclaim != LeaseId(0))?;
        let inode = self.inode_mut(file)?;
        if inode.last_writer != written_by {
            inode.change_extras(|extras| extras.reclaimed = reclaim);
        }
        let written_by = self.data_version(written_by);
        Ok(MdsReply::Opened { attr: self.attr(file)?, lease, written_by, first: None })
    }

    fn release_leases(
        &mut self,
        client: ClientId,
        leases: &[ReleasedLease],
        effects: &mut Vec<Effect>,
    ) -> Answered {
        for ReleasedLease { file, lease, size_bytes, mtime_ns } in leases {
            let changed = size_bytes.is_some() || mtime_ns.is_some();
            let is_valid = self.holds(client, *file, *lease);
            if changed && is_valid {
                self.written(*file, size_bytes.unwrap_or(0), *mtime_ns)?;
            }
            let is_his = |held: &LeaseRecord| (held.id, held.client) == (*lease, client);
            let was_writer =
                self.inode(*file).is_ok_and(|i| i.last_writer == *lease && i.leases().iter().any(is_his));
            self.release(client, *file, *lease, effects);
            // Not when a reader closes the file, or the lease has ended before: a writer that was cut off may come back,
            // and may have written more than it has reported.
            if was_writer && let Some(inode) = self.data.inodes.get_mut(*file) {
                inode.change_extras(|extras| extras.reclaimed = LeaseId(0));
                // A recovered file may have data behind the size that its copy knew.
                if self.changes_of(*file) != 0 {
                    continue;
                }
                self.drop_unwritten(*file, effects);
                // The size that comes with a revoked lease is ignored. A server of 0.1 would keep the chunks.
                if is_valid && self.level() >= wire::FeatureLevel::L2 {
                    self.drop_allocated_ahead(*file, effects);
                }
            }
        }
        Ok(MdsReply::Done)
    }

    /// The writer of a file reports its size and when it was written.
    pub(super) fn written(&mut self, file: FileId, size: u64, mtime_ns: Option<i64>) -> Result<(), Refusal> {
        let inode = self.inode_mut(file)?;
        // Programs have seen this ctime since they wrote: it must not change again. An mtime that is known already may
        // have been set by a program, which changed the ctime then.
        if let Some(mtime_ns) = mtime_ns.filter(|mtime_ns| *mtime_ns != inode.mtime_ns) {
            (inode.mtime_ns, inode.ctime_ns) = (mtime_ns, inode.ctime_ns.max(mtime_ns));
        }
        inode.drop_privileges(true);
        if let Body::File { size_bytes, .. } = &mut inode.body {
            *size_bytes = (*size_bytes).max(size);
        }
        Ok(())
    }

    /// Deletes the chunk that a file was created with if the file is empty and nobody has it open.
    pub(super) fn drop_unwritten(&mut self, file: FileId, effects: &mut Vec<Effect>) {
        let Some(inode) = self.data.inodes.get_mut(file).filter(|i| i.leases().is_empty()) else { return };
        if let Body::File { size_bytes: 0, chunks } = &mut inode.body
            && !chunks.is_empty()
        {
            let unwritten = chunks.split_off(0);
            self.give_up_chunks(file, &unwritten, effects);
        }
    }

    /// Deletes the chunks beyond the end of a closed file, which a sequential writer allocated ahead and never reached.
    fn drop_allocated_ahead(&mut self, file: FileId, effects: &mut Vec<Effect>) {
        let Some(inode) = self.data.inodes.get_mut(file).filter(|i| i.leases().is_empty()) else { return };
        if let Body::File { size_bytes, chunks } = &mut inode.body
            && let Ok(first_unused) = u32::try_from(size_bytes.div_ceil(u64::from(inode.chunk_bytes)))
        {
            let unused = chunks.split_off(first_unused);
            if !unused.is_empty() {
                self.give_up_chunks(file, &unused, effects);
            }
        }
    }

    fn set_attr(
        &mut self,
        file: FileId,
        change: &AttrChange,
        now: i64,
        effects: &mut Vec<Effect>,
    ) -> Answered {
        let has_posix = self.has_posix();
        let inode = self.inode_mut(file)?;
        if change.size_bytes.is_some() && inode.kind() != FileKind::File {
            let status = if inode.kind() == FileKind::Directory {
                Status::IsDirectory
            } else {
                Status::InvalidArgument
            };
            return refuse(status, format!("file {file} has no size to set"));
        }
        // After a truncation programs see the time of the host that did it, as after a write.
        let written_ns = change.size_bytes.and(change.mtime_ns).unwrap_or(now);
        inode.changed(now.max(written_ns));
        inode.mode = change.mode.unwrap_or(inode.mode);
        if has_posix && change.mode.is_some() {
            acl::follow_mode(inode);
        }
        if has_posix && change.size_bytes == Some(0) {
            inode.change_extras(|extras| extras.xattrs.remove(FILL_XATTR));
        }
        if change.drops_privileges && inode.kind() != FileKind::Directory {
            inode.drop_privileges(change.mode.is_some());
        }
        inode.uid = change.uid.unwrap_or(inode.uid);
        inode.gid = change.gid.unwrap_or(inode.gid);
        let mut dropped: Vec<ChunkId> = Vec::new();
        if let (Some(size), Body::File { size_bytes, chunks }) = (change.size_bytes, &mut inode.body) {
            let first_gone = size.div_ceil(u64::from(inode.chunk_bytes)).min(u64::from(u32::MAX)) as u32;
            dropped = chunks.split_off(first_gone);
            *size_bytes = size;
            inode.mtime_ns = now;
        }
        inode.mtime_ns = change.mtime_ns.unwrap_or(inode.mtime_ns);
        inode.atime_ns = change.atime_ns.unwrap_or(inode.atime_ns);
        self.give_up_chunks(file, &dropped, effects);
        Ok(MdsReply::Attr(self.attr(file)?))
    }

    pub(super) fn unlink(
        &mut self,
        parent: FileId,
        name: &str,
        directory: bool,
        now: i64,
        effects: &mut Vec<Effect>,
    ) -> Answered {
        let file = self.child(parent, name)?;
        self.check_not_immutable(file)?; // For names that are removed in a delegated directory.
        let kind = self.inode(file)?.kind();
        match (kind, directory) {
            (FileKind::Directory, false) => return refuse_name(Status::IsDirectory, name),
            (FileKind::File | FileKind::Symlink | FileKind::Special(_), true) => {
                return refuse_name(Status::NotDirectory, name);
            }
            (FileKind::Directory, true) if self.directory(file)? > 0 => {
                return refuse_name(Status::NotEmptyDirectory, name);
            }
            _ => {}
        }
        self.check_removable(file, name)?;
        self.keep_in_trash(file, parent, name, now);
        let ctime_was_ns = self.enter(parent, name, None, kind == FileKind::Directory, now);
        self.unlinked(file, now, effects);
        Ok(MdsReply::Removed(self.changed_directory(parent, ctime_was_ns)?))
    }

    /// A name is gone. With the last one goes the inode, unless somebody has it open.
    pub(super) fn unlinked(&mut self, file: FileId, now: i64, effects: &mut Vec<Effect>) {
        let remaining = self.remaining_directory(file);
        let Some(inode) = self.data.inodes.get_mut(file) else { return };
        inode.parent = remaining.unwrap_or(FileId(0));
        inode.changed(now);
        match remaining {
            Some(_) => self.confine_leases_of(file, effects),
            None => self.drop_if_unused(file, effects),
        }
    }

    pub(super) fn drop_if_unused(&mut self, file: FileId, effects: &mut Vec<Effect>) {
        let unused =
            self.data.inodes.get(file).is_some_and(|i| i.parent == FileId(0) && i.leases().is_empty());
        if !unused || file == ROOT || self.data.holders.contains_key(&file) || self.is_in_trash(file) {
            return;
        }
        self.end_generation(file);
        if self.reclaims_later(file) {
            return;
        }
        self.forget_properties(file);
        self.data.frozen.origins.remove(&file);
        self.data.frozen.of_tenants.remove(&file);
        self.data.flags.remove(&file);
        self.data.marks.update(file, None);
        if let Some(Inode { body: Body::File { chunks, .. }, .. }) = self.data.inodes.remove(file) {
            let all: Vec<ChunkId> = chunks.chunks().collect();
            self.give_up_chunks(file, &all, effects);
        }
    }

    fn rename(
        &mut self,
        from: (FileId, &str),
        to: (FileId, &str),
        no_replace: bool,
        exchange: bool,
        now: i64,
        effects: &mut Vec<Effect>,
    ) -> Answered {
        self.check_new_name(to.1)?;
        let file = self.child(from.0, from.1)?;
        let is_dir = self.inode(file)?.kind() == FileKind::Directory;
        let over = self.entry(to.0, to.1)?;
        if self.inode(to.0)?.parent == FileId(0) && to.0 != ROOT {
            return refuse(Status::NotFound, "the target directory was removed");
        }
        if is_dir && self.lies_in(to.0, file) {
            return refuse(Status::InvalidArgument, "a directory can't be moved into itself");
        }
        let ctime_was_ns = (self.inode(from.0)?.ctime_ns, self.inode(to.0)?.ctime_ns);
        if exchange && over != Some(file) {
            let other = self.child(to.0, to.1)?;
            let other_is_dir = self.inode(other)?.kind() == FileKind::Directory;
            if other_is_dir && self.lies_in(from.0, other) {
                return refuse(Status::InvalidArgument, "a directory can't be moved into itself");
            }
            self.enter(from.0, from.1, None, is_dir, now);
            self.enter(to.0, to.1, None, other_is_dir, now);
            self.enter(from.0, from.1, Some(other), other_is_dir, now);
            self.enter(to.0, to.1, Some(file), is_dir, now);
            for (moved, parent) in [(other, from.0), (file, to.0)] {
                let inode = self.inode_mut(moved)?;
                inode.parent = parent;
                inode.changed(now);
            }
            return self.renamed(from.0, to.0, ctime_was_ns);
        }
        if let Some(over) = over {
            if over == file {
                return Ok(MdsReply::Done);
            }
            let over_is_dir = self.inode(over)?.kind() == FileKind::Directory;
            match (is_dir, over_is_dir) {
                _ if no_replace => return refuse_name(Status::Exists, to.1),
                (true, false) => return refuse_name(Status::NotDirectory, to.1),
                (false, true) => return refuse_name(Status::IsDirectory, to.1),
                (true, true) if self.directory(over)? > 0 => {
                    return refuse_name(Status::NotEmptyDirectory, to.1);
                }
                _ => {}
            }
            self.check_removable(over, to.1)?;
            self.keep_in_trash(over, to.0, to.1, now);
            self.enter(to.0, to.1, None, over_is_dir, now);
            self.unlinked(over, now, effects);
        }
        self.enter(from.0, from.1, None, is_dir, now);
        self.enter(to.0, to.1, Some(file), is_dir, now);
        let inode = self.inode_mut(file)?;
        inode.parent = to.0;
        inode.changed(now);
        self.renamed(from.0, to.0, ctime_was_ns)
    }

    fn renamed(&self, from: FileId, to: FileId, ctime_was_ns: (i64, i64)) -> Answered {
        let to = if from == to { None } else { Some(self.changed_directory(to, ctime_was_ns.1)?) };
        Ok(MdsReply::Renamed { from: self.changed_directory(from, ctime_was_ns.0)?, to })
    }

    /// Whether `directory` is `ancestor` or lies below it. For a file: by any of its names.
    pub(super) fn lies_in(&self, mut directory: FileId, ancestor: FileId) -> bool {
        if directory != ancestor && self.is_linked(directory) {
            return self.directories_of(directory).any(|above| self.lies_in(above, ancestor));
        }
        loop {
            if directory == ancestor {
                return true;
            }
            match self.data.inodes.get(directory) {
                Some(inode) if directory != ROOT && inode.parent != FileId(0) => directory = inode.parent,
                _ => return false,
            }
        }
    }

    pub(super) fn holds(&self, client: ClientId, file: FileId, lease: LeaseId) -> bool {
        let is_his = |i: &Inode| i.leases().iter().any(|l| l.id == lease && l.client == client);
        !self.data.revoking.contains_key(&lease) && self.data.inodes.get(file).is_some_and(is_his)
    }

    /// Whether a client holds the write lease of a file.
    pub(super) fn writes(&self, client: ClientId, file: FileId) -> bool {
        self.leases_of_file(file).iter().any(|l| l.mode == LeaseMode::Write && self.holds(client, file, l.id))
    }

    pub fn attr(&self, file: FileId) -> Result<FileAttr, Refusal> {
        Ok(self.attr_of(file, self.inode(file)?))
    }
}
