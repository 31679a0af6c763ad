//! How snapshots are reached by name: `PATH@SNAPSHOT` in a whole path, and the *view* `.snapshots` of a directory. Real
//! entries win over both.
//!
//! A view is not stored. Its id is that of its directory with [`VIEW`] set, and it exists while it has an entry: `SNAPSHOT`
//! for each of the directory, and `FILE@SNAPSHOT` for each of a file in it.

use crate::state::State;
use crate::state::answer::{Refusal, refuse, refuse_name};
use wire::mds_api::{ACCESS_ACL_XATTR, DirEntry, FileAttr, MdsReply, MdsRequest, SNAPSHOTS_DIRECTORY};
use wire::{FileId, Status};

/// Ids of inodes stay below 2^53, and a mount's own files begin at 2^63.
const VIEW: u64 = 1 << 62;

/// The directory of a view; any other id as it is.
pub(in crate::state) fn behind_view(file: FileId) -> FileId {
    FileId(file.0 & !VIEW)
}

fn is_view(file: FileId) -> bool {
    file.0 & VIEW != 0
}

impl State {
    /// The directory whose view shows the snapshots of this owner.
    pub(super) fn shown_in(&self, owner: FileId) -> FileId {
        match self.data.inodes.get(owner) {
            Some(inode) if !self.is_directory(owner) => inode.parent,
            _ => owner,
        }
    }

    /// Whether a directory, or a file in it, has snapshots.
    pub fn has_view(&self, directory: FileId) -> bool {
        self.owners_shown_in(directory).next().is_some()
    }

    fn owners_shown_in(&self, directory: FileId) -> impl Iterator<Item = FileId> {
        self.data.frozen.taken.keys().copied().filter(move |&owner| match self.is_linked(owner) {
            true => self.directories_of(owner).any(|above| above == directory),
            false => self.shown_in(owner) == directory,
        })
    }

    /// The attributes of an inode or a view.
    pub(in crate::state) fn shown_attr(&self, file: FileId) -> Result<FileAttr, Refusal> {
        if !is_view(file) {
            return self.attr(file);
        }
        self.directory(behind_view(file))?;
        let directory = self.attr(behind_view(file))?;
        let mode = directory.mode & (0o555 | wire::mds_api::mode_bits::ACCESS_ACL);
        // NFS clients keep a listing until these times change, and the deletion of a snapshot leaves the directory's alone.
        let entries: usize =
            self.owners_shown_in(directory.file).map(|owner| self.snapshots_of(owner).len()).sum();
        let ctime_ns = directory.ctime_ns.saturating_sub(entries as i64);
        // One link tells `find` that the number of subdirectories is not known.
        Ok(FileAttr { file, mode, size_bytes: 0, links: 1, ctime_ns, mtime_ns: ctime_ns, ..directory })
    }

    fn snapshot_named(&self, owner: FileId, name: &str) -> Option<FileAttr> {
        self.attr(self.snapshots_of(owner).iter().find(|taken| taken.name == name)?.root).ok()
    }

    /// What `ENTRY@SNAPSHOT` means in a directory. `@SNAPSHOT` is one of the directory itself.
    pub(in crate::state) fn at_snapshot(&self, directory: FileId, name: &str) -> Option<FileAttr> {
        let owner = match name.rsplit_once('@')?.0 {
            "" | "." => directory,
            entry => self.entry(directory, entry).ok()??,
        };
        self.snapshot_named(owner, name.rsplit_once('@')?.1)
    }

    /// `@SNAPSHOT` for the root of a snapshot, which has no entry.
    pub(in crate::state) fn label_of_root(&self, file: FileId, owner: FileId) -> Option<String> {
        let taken = self.snapshots_of(owner).iter().find(|taken| taken.root == file)?;
        Some(format!("@{}", taken.name))
    }

    /// A lookup that leads into a view, or out of one. `None` for all others.
    pub(in crate::state) fn lookup_by_view(
        &self,
        parent: FileId,
        name: &str,
    ) -> Option<Result<FileAttr, Refusal>> {
        let view_of = |directory: FileId| Some(self.shown_attr(FileId(directory.0 | VIEW)));
        if is_view(parent) {
            let directory = behind_view(parent);
            let found = match name.rsplit_once('@') {
                _ if name == ".." => return Some(self.attr(directory)),
                None => self.snapshot_named(directory, name),
                Some(_) => self.at_snapshot(directory, name).filter(|attr| !self.is_directory(attr.file)),
            };
            return Some(found.map_or_else(|| refuse_name(Status::NotFound, name), Ok));
        }
        match name {
            SNAPSHOTS_DIRECTORY if self.entry(parent, name) == Ok(None) && self.has_view(parent) => {
                view_of(parent)
            }
            ".." if self.is_frozen(parent) => {
                let owner = self.data.inodes.get(parent)?.parent;
                self.label_of_root(parent, owner).and_then(|_| view_of(self.shown_in(owner)))
            }
            _ => None,
        }
    }

    /// Answers the other requests about a view, and refuses to list a snapshot that is partly deleted.
    pub(in crate::state) fn query_view(&self, request: &MdsRequest) -> Option<Result<MdsReply, Refusal>> {
        Some(match request {
            MdsRequest::GetAttr { file } if is_view(*file) => self.shown_attr(*file).map(MdsReply::Attr),
            MdsRequest::GetXattr { file, name } if is_view(*file) => {
                // Whoever may read a directory may read its view.
                let directory = self.data.inodes.get(behind_view(*file));
                match directory.and_then(|d| d.xattr(name)).filter(|_| name == ACCESS_ACL_XATTR) {
                    Some(acl) => Ok(MdsReply::Xattr { value: acl.clone() }),
                    None => refuse(Status::NoAttribute, name.clone()),
                }
            }
            MdsRequest::ListXattr { file } if is_view(*file) => {
                Ok(MdsReply::XattrNames { names: Vec::new() })
            }
            MdsRequest::ReadDir { directory, after, limit } if is_view(*directory) => {
                self.read_view(behind_view(*directory), after, *limit)
            }
            MdsRequest::ReadDir { directory, .. }
                if self.is_deleting_snapshots()
                    && self.is_frozen(*directory)
                    && self.snapshot_around(*directory).is_none() =>
            {
                refuse(Status::NotFound, "the snapshot was deleted")
            }
            _ => return None,
        })
    }

    fn read_view(&self, directory: FileId, after: &str, limit: u32) -> Result<MdsReply, Refusal> {
        self.directory(directory)?;
        let own = self.snapshots_of(directory).iter().map(|taken| (taken.name.clone(), taken.root));
        let mut all: Vec<(String, FileId)> = own.collect();
        for (name, file) in self.entries(directory, "") {
            let of_file = self.snapshots_of(file).iter().filter(|_| !self.is_directory(file));
            all.extend(of_file.map(|taken| (format!("{name}@{}", taken.name), taken.root)));
        }
        all.retain(|(name, _)| name.as_str() > after && name.len() <= 255);
        all.sort_unstable();
        let limit = limit.max(1) as usize;
        let (more, mut entries) = (all.len() > limit, Vec::new());
        for (name, root) in all.into_iter().take(limit) {
            entries.push(DirEntry { name, attr: self.attr(root)? });
        }
        Ok(MdsReply::Entries { entries, more })
    }
}
