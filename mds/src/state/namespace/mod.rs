//! Inodes and their names, with the rows that belong to an inode. Errors are those of POSIX.
//!
//! Invariants:
//! - [`Namespace::create`] makes every inode, and [`Namespace::remove`] removes it with all its rows;
//! - `Inode::parent` is a directory that has a name of the file, or 0 if the file has none. The exceptions are the root of a
//!   snapshot, whose parent is its owner, and the directories of a tree that is being deleted;
//! - a directory has one name, and counts its entries.
//!
//! What there may be millions of is packed: 104 bytes for a file, and 40 for a name of up to 23 bytes.

pub(super) mod acl;
mod default_replicas;
mod former_disks;
mod inode;
mod links;
mod marks;
mod name_index;
mod properties;
mod rows;
mod runs;
mod trash;
mod verify;

use inode::Estimate;
pub(super) use inode::{Body, FILL_XATTR, Inode};
pub use inode::{Footprint, LeaseRecord, StoredSpace};
pub(super) use links::Links;
pub use marks::MARK_XATTR;
pub(super) use properties::{Properties, Saved};
pub(super) use rows::{from_head, load, write};
pub(super) use runs::Runs;
pub(super) use trash::{OutsideQuota, Trash, Trashed};
pub(super) use verify::verify;

use crate::state::answer::{Refusal, name_refusal, refuse};
use crate::state::legacy::EntryRules;
use crate::state::table::Table;
use base::cow::{CowMap, CowSet};
use inode::used_bytes;
use marks::Marks;
use shards::mutant::{Mutant, on};
use smol_str::SmolStr;
use std::ops::Bound::{Excluded, Unbounded};
use wire::attribute::Policy;
use wire::mds_api::{FailureDomain, FileAttr, FileKind, mode_bits};
use wire::space::FileSpace;
use wire::{FileId, LeaseId, ROOT, Status};

/// Replication of a cluster without chunk servers.
pub const DEFAULT_POLICY: Policy =
    Policy { normal: 1, minimum: 1, tier: 0, domain: FailureDomain::Host, per_domain: 0 };
/// Messages show only the end of longer paths.
const LONGEST_PATH_BYTES: usize = 4096;
/// In `Namespace::flags`.
const IMMUTABLE: u8 = 1;
/// A row of the properties, from when the trash takes a file until that is restored or gone.
const OUTSIDE_QUOTA: &str = "outside-quota";

#[derive(Clone, Default)]
pub struct Namespace {
    inodes: Table<FileId, Inode>,
    next_file: u64,
    /// The entries of directories.
    names: CowMap<(FileId, SmolStr), FileId>,
    name_index: name_index::NameIndex,
    /// What the chunk servers have counted, summed by the master.
    spaces: CowMap<FileId, StoredSpace>,
    links: Links,
    /// Flags of `chattr`. They are in a table of their own, so clones don't inherit them.
    flags: CowMap<FileId, u8>,
    properties: Properties,
    marks: Marks,
    trash: Trash,
    /// Deleted files that still have chunks.
    reclaiming: CowSet<FileId>,
    /// The normal number for files whose replicas nobody has set. 0 in an upgraded cluster until `/` is given replicas.
    default_replicas: u8,
    /// Derived from the list of snapshots: the name that the root of each has in a path.
    labels: CowMap<FileId, SmolStr>,
    /// Derived from the cluster's feature level.
    rules: EntryRules,
}

impl Namespace {
    pub fn properties(&self) -> &Properties {
        &self.properties
    }

    pub(in crate::state) fn properties_mut(&mut self) -> &mut Properties {
        &mut self.properties
    }

    pub fn marks(&self) -> &Marks {
        &self.marks
    }

    pub fn trash(&self) -> &Trash {
        &self.trash
    }

    pub(in crate::state) fn put_in_trash(&mut self, file: FileId, record: Trashed) {
        self.properties.note_policy_change(file);
        self.trash.insert(file, record);
    }

    pub(in crate::state) fn take_from_trash(&mut self, file: FileId) -> Option<Trashed> {
        self.properties.note_policy_change(file);
        self.touch(file);
        self.trash.remove(file)
    }

    /// Whether the trash has kept the file in such a way that it must not use up a quota.
    pub fn is_outside_quota(&self, file: FileId) -> bool {
        self.outside_quota(file).is_some()
    }

    pub(in crate::state) fn outside_quota(&self, file: FileId) -> Option<OutsideQuota> {
        self.properties.own(file, OUTSIDE_QUOTA).map(OutsideQuota::from_row)
    }

    pub(in crate::state) fn set_outside_quota(&mut self, file: FileId, terms: Option<OutsideQuota>) {
        self.properties.set(file, OUTSIDE_QUOTA, terms.map(OutsideQuota::row));
        self.touch(file);
    }

    /// Whether the trash has the file although nobody has set a time for it.
    pub fn is_kept_by_default(&self, file: FileId) -> bool {
        self.trash.contains(file) && self.outside_quota(file).is_some_and(|terms| !terms.has_set_time)
    }

    /// False if [`Namespace::is_kept_by_default`] holds for no file.
    pub fn may_keep_by_default(&self) -> bool {
        self.properties.files_with(OUTSIDE_QUOTA).next().is_some()
    }

    /// Has the quotas charge a file anew, although its inode stays as it is.
    fn touch(&mut self, file: FileId) {
        self.inodes.get_mut(file);
    }

    /// Also a file that is being reclaimed, which [`Namespace::inode`] takes for gone.
    pub(in crate::state) fn get(&self, file: FileId) -> Option<&Inode> {
        self.inodes.get(file)
    }

    pub(in crate::state) fn contains(&self, file: FileId) -> bool {
        self.inodes.contains(file)
    }

    pub(in crate::state) fn inodes_from(&self, first: FileId) -> impl Iterator<Item = (FileId, &Inode)> {
        self.inodes.range(first)
    }

    /// The id that the next inode gets.
    pub(in crate::state) fn next_id(&self) -> FileId {
        FileId(self.next_file)
    }

    pub(in crate::state) fn rules(&self) -> EntryRules {
        self.rules
    }

    pub(in crate::state) fn inode(&self, file: FileId) -> Result<&Inode, Refusal> {
        let inode = self.inodes.get(file).filter(|i| i.parent != FileId(0) || !self.is_being_reclaimed(file));
        inode.ok_or_else(|| Refusal { status: Status::NotFound, detail: gone(file) })
    }

    pub fn attr(&self, file: FileId) -> Result<FileAttr, Refusal> {
        Ok(self.attr_of(file, self.inode(file)?))
    }

    pub(in crate::state) fn attr_of(&self, file: FileId, inode: &Inode) -> FileAttr {
        let mut attr = FileAttr { replicas: self.with_default(inode.policy).replicas(), ..inode.attr(file) };
        if !self.rules().has_posix() {
            return attr;
        }
        let immutable = if self.is_immutable(file) { mode_bits::IMMUTABLE } else { 0 };
        attr.mode = attr.mode & mode_bits::STORED | acl::bits_of(inode) | immutable;
        if self.is_linked(file) {
            attr.links = self.link_count(file);
        }
        match &inode.body {
            Body::Symlink { target } => attr.size_bytes = wire::name::to_bytes(target).len() as u64,
            Body::File { chunks, .. } => {
                if inode.xattr(wire::encryption::KEY_XATTR).is_some() {
                    attr.mode |= mode_bits::ENCRYPTED;
                }
                let space = self.stored_space(file);
                if let Some(estimate) = self.estimate_of(inode) {
                    let sums = space.unwrap_or_default();
                    attr.allocated_bytes = estimate.allocated_bytes(&attr, chunks.len(), sums);
                } else if let Some(space) = space {
                    attr.allocated_bytes = space.allocated_bytes(&attr, chunks.len());
                } else if let Some(&fill) = inode.xattr(FILL_XATTR).and_then(|bytes| bytes.first_chunk()) {
                    attr.allocated_bytes = used_bytes(&attr, chunks, u32::from_le_bytes(fill));
                }
            }
            Body::Directory { .. } | Body::Special(_) => {}
        }
        attr
    }

    pub fn file_count(&self) -> u64 {
        self.inodes.len()
    }

    /// Whether there was such a file once. Its id is never given again.
    pub fn was_deleted(&self, file: FileId) -> bool {
        file.0 < self.next_file && (!self.inodes.contains(file) || self.is_being_reclaimed(file))
    }

    pub fn is_directory(&self, file: FileId) -> bool {
        self.inodes.get(file).is_some_and(|inode| inode.kind() == FileKind::Directory)
    }

    /// Policy of a file or directory (for placement of its chunks).
    pub fn policy(&self, file: FileId) -> Result<Policy, Refusal> {
        Ok(self.with_default(self.inode(file)?.policy))
    }

    /// The policy of a file or directory that has a name.
    pub fn named_policy(&self, file: FileId) -> Option<Policy> {
        self.inodes
            .get(file)
            .filter(|inode| inode.is_named(file))
            .map(|inode| self.with_default(inode.policy))
    }

    pub fn root_policy(&self) -> Policy {
        self.policy(ROOT).unwrap_or(DEFAULT_POLICY)
    }

    pub(in crate::state) fn runs_of(&self, file: FileId) -> Option<&Runs> {
        match &self.inodes.get(file)?.body {
            Body::File { chunks, .. } => Some(chunks),
            _ => None,
        }
    }

    pub fn has_xattr(&self, file: FileId, name: &str) -> bool {
        self.get(file).is_some_and(|inode| inode.xattr(name).is_some())
    }

    pub fn chunk_ids_of(&self, file: FileId) -> impl Iterator<Item = wire::ChunkId> {
        self.runs_of(file).into_iter().flat_map(Runs::chunks)
    }

    pub fn chunk_count_of(&self, file: FileId) -> u64 {
        self.runs_of(file).map_or(0, Runs::len)
    }

    pub fn leases_of_file(&self, file: FileId) -> &[LeaseRecord] {
        self.inodes.get(file).map_or(&[], |inode| inode.leases())
    }

    /// The newest write lease of a file.
    pub fn last_writer(&self, file: FileId) -> LeaseId {
        self.inode(file).map_or(LeaseId(0), |inode| inode.last_writer)
    }

    /// The number of names in a directory. The refusal searches for the path, which takes long in a large directory:
    /// [`Namespace::is_directory`] only asks.
    pub(in crate::state) fn directory(&self, file: FileId) -> Result<u32, Refusal> {
        match self.inode(file)?.body {
            Body::Directory { entries, .. } => Ok(entries),
            _ => refuse(Status::NotDirectory, format!("{} is not a directory", self.path_of(file))),
        }
    }

    pub(in crate::state) fn check_directory(&self, directory: FileId) -> Result<(), Refusal> {
        self.directory(directory)?;
        if directory != ROOT && self.inode(directory)?.parent == FileId(0) {
            return refuse(Status::NotFound, "the directory was removed");
        }
        Ok(())
    }

    /// The entries of a directory in order of names, from behind `after`.
    pub(in crate::state) fn entries(
        &self,
        directory: FileId,
        after: &str,
    ) -> impl Iterator<Item = (&SmolStr, FileId)> {
        let from = Excluded((directory, SmolStr::new(after)));
        let rest = self.names.range((from, Unbounded));
        rest.take_while(move |((parent, _), _)| *parent == directory).map(|((_, name), file)| (name, *file))
    }

    pub(in crate::state) fn last_entry(&self, directory: FileId) -> Option<(SmolStr, FileId)> {
        // No name is empty, so nothing of the next directory is at or before this key.
        let ((parent, name), file) = self.names.get_prev(&(FileId(directory.0 + 1), SmolStr::default()))?;
        (*parent == directory).then(|| (name.clone(), *file))
    }

    /// The file with this name in a directory.
    pub(in crate::state) fn entry(&self, directory: FileId, name: &str) -> Result<Option<FileId>, Refusal> {
        self.directory(directory)?;
        Ok(self.names.get(&(directory, SmolStr::new(name))).copied())
    }

    pub(in crate::state) fn child(&self, parent: FileId, name: &str) -> Result<FileId, Refusal> {
        self.entry(parent, name)?.ok_or_else(|| name_refusal(Status::NotFound, name))
    }

    /// Checks a name for a directory entry, which may stand for bytes that are not UTF-8 ([`wire::name`]).
    pub(in crate::state) fn check_new_name(&self, name: &str) -> Result<(), Refusal> {
        match self.rules().has_posix() && wire::name::is_valid(name) {
            true => Ok(()),
            false => check_name(name),
        }
    }

    /// Whether a file has several names.
    pub fn is_linked(&self, file: FileId) -> bool {
        self.links.names_of(file).is_some()
    }

    /// The number of names of a file.
    pub fn link_count(&self, file: FileId) -> u32 {
        let is_named = || self.inodes.get(file).is_some_and(|inode| inode.is_named(file));
        self.links.names_of(file).unwrap_or_else(|| u32::from(is_named()))
    }

    /// The directories that have a name of the file.
    pub fn directories_of(&self, file: FileId) -> impl Iterator<Item = FileId> {
        let parent = self.inodes.get(file).map(|inode| inode.parent);
        let only = parent.filter(|parent| *parent != FileId(0) && !self.is_linked(file));
        self.links.directories_of(file).chain(only)
    }

    /// Whether `directory` is `ancestor` or lies below it. For a file: by any of its names.
    pub(in crate::state) fn lies_in(&self, mut directory: FileId, ancestor: FileId) -> bool {
        if directory != ancestor && self.is_linked(directory) {
            return self.directories_of(directory).any(|above| self.lies_in(above, ancestor));
        }
        loop {
            if directory == ancestor {
                return true;
            }
            match self.inodes.get(directory) {
                Some(inode) if directory != ROOT && inode.parent != FileId(0) => directory = inode.parent,
                _ => return false,
            }
        }
    }

    /// The file and the directories above it.
    pub fn upwards(&self, file: FileId) -> impl Iterator<Item = FileId> {
        let above = |at: &FileId| self.inodes.get(*at).map(|i| i.parent).filter(|up| *up != FileId(0));
        std::iter::successors(Some(file), above)
    }

    /// The directory of a file; for an entry of the trash, the one that it was removed from.
    pub(in crate::state) fn directory_of(&self, file: FileId) -> Option<FileId> {
        let parent = Some(self.inodes.get(file)?.parent).filter(|parent| *parent != FileId(0));
        parent.or_else(|| Some(self.trash.get(file)?.directory))
    }

    /// As [`Namespace::upwards`], and on from an entry of the trash.
    pub(in crate::state) fn counted_upwards(&self, file: FileId) -> impl Iterator<Item = FileId> {
        // Only a cycle reaches the limit. The accounts of quotas walk a state that was just read, before any check.
        std::iter::successors(Some(file), |at| self.directory_of(*at)).take(self.inodes.len() as usize + 1)
    }

    /// `@SNAPSHOT` for the root of a snapshot, which has no entry.
    pub(in crate::state) fn label_of_root(&self, file: FileId) -> Option<String> {
        self.labels.get(&file).map(|name| format!("@{name}"))
    }

    pub(in crate::state) fn label_count(&self) -> usize {
        self.labels.len()
    }

    /// Absolute path for messages. Control characters could forge lines of the event log, or command a terminal.
    pub fn path_of(&self, file: FileId) -> String {
        self.unmasked_path_of(file).replace(char::is_control, "?")
    }

    /// The same with its control characters, for a field that programs read.
    pub fn unmasked_path_of(&self, file: FileId) -> String {
        let mut names = Vec::new();
        let mut bytes = 0;
        let mut at = file;
        while at != ROOT {
            if bytes > LONGEST_PATH_BYTES {
                names.push("…".to_string());
                break;
            }
            let Some(parent) = self.inodes.get(at).map(|i| i.parent) else {
                return format!("file {file}");
            };
            if !self.inodes.contains(parent) {
                return format!("file {file} (unlinked)");
            }
            let entry = || self.name_in(parent, at).map(String::from);
            let name = self.label_of_root(at).or_else(entry).unwrap_or("?".into());
            bytes += name.len() + 1;
            let shown = if wire::name::is_escaped(&name) { name.replace('\0', "\\x") } else { name };
            names.push(shown);
            at = parent;
        }
        names.reverse();
        format!("/{}", names.join("/"))
    }

    /// One of a file's names, or none.
    pub fn name_of(&self, file: FileId) -> String {
        self.inodes.get(file).and_then(|inode| self.name_in(inode.parent, file)).unwrap_or_default().into()
    }

    /// The first name that a file has in a directory.
    pub(in crate::state) fn name_in(&self, directory: FileId, file: FileId) -> Option<SmolStr> {
        let is_indexed =
            self.directory(directory).is_ok_and(|count| name_index::INDEXED_ENTRIES.contains(&count));
        let hint = (is_indexed && !self.is_linked(file))
            .then(|| self.name_index.name_of(directory, file, || self.entries(directory, "")))
            .flatten()
            .filter(|name| self.names.get(&(directory, name.clone())) == Some(&file));
        hint.or_else(|| {
            self.entries(directory, "").find(|(_, child)| *child == file).map(|(name, _)| name.clone())
        })
    }

    /// `top` and all that has a name below it, in the order of ids. `None` if those are more than `most`: a caller that
    /// can also go through a list of so many then does that.
    pub fn files_within(&self, top: FileId, most: usize) -> Option<Vec<FileId>> {
        let mut found = vec![top];
        let mut next = 0;
        while let Some(&at) = found.get(next) {
            if let Some(&Inode { body: Body::Directory { entries, .. }, .. }) = self.inodes.get(at) {
                if found.len() + entries as usize > most {
                    return None;
                }
                found.extend(self.entries(at, "").map(|(_, file)| file));
            }
            next += 1;
        }
        found.sort_unstable();
        found.dedup();
        Some(found)
    }

    /// `None` until the file's chunks are counted. Small files never are.
    pub fn stored_space(&self, file: FileId) -> Option<StoredSpace> {
        self.spaces.get(&file).copied()
    }

    /// Whether the file has a fill that a client has measured, before chunk servers counted space.
    pub fn was_measured(&self, file: FileId) -> bool {
        self.inode(file)
            .is_ok_and(|inode| inode.xattr(FILL_XATTR).is_some() && self.estimate_of(inode).is_none())
    }

    /// The inodes from this one on, each with its size if it is a regular file, and else with 0.
    pub fn sizes_from(&self, first: FileId) -> impl Iterator<Item = (FileId, u64)> {
        self.inodes.range(first).map(|(file, inode)| (file, Footprint::of(inode).size_bytes))
    }

    pub(in crate::state) fn set_space(&mut self, file: FileId, space: Option<StoredSpace>) {
        match space.filter(|_| self.runs_of(file).is_some()) {
            Some(space) => self.spaces.insert(file, space),
            None => self.spaces.remove(&file),
        };
    }

    fn estimate_of(&self, inode: &Inode) -> Option<Estimate> {
        Estimate::of(inode).filter(|_| self.rules().takes_estimates())
    }

    fn has_uncounted_chunks(&self, file: FileId) -> bool {
        self.chunk_count_of(file) > self.stored_space(file).map_or(0, |space| space.chunks)
    }

    /// Keeps what a writer believes its file to hold, if the sums can't tell yet.
    pub(in crate::state) fn set_estimate(&mut self, file: FileId, data_bytes: u64) {
        let estimate = Estimate { data_bytes, chunks: self.chunk_count_of(file) }.encode();
        if self.has_uncounted_chunks(file)
            && let Ok(inode) = self.inode_mut(file)
        {
            inode.change_extras(|extras| extras.xattrs.insert(FILL_XATTR.into(), estimate));
        }
    }

    pub(in crate::state) fn drop_estimate_if_counted(&mut self, file: FileId) {
        if self.inode(file).is_ok_and(|inode| self.estimate_of(inode).is_some())
            && !self.has_uncounted_chunks(file)
            && let Ok(inode) = self.inode_mut(file)
        {
            inode.change_extras(|extras| extras.xattrs.remove(FILL_XATTR));
        }
    }

    /// A new file has the chunks of another one, and shares all of them.
    pub(in crate::state) fn copy_space(&mut self, from: FileId, to: FileId) {
        let shared = |space| StoredSpace { own_bytes: 0, snapshots_bytes: 0, ..space };
        self.set_space(to, self.stored_space(from).map(shared));
    }

    /// What `du` shows of a file, and how that is divided.
    pub fn space_of(&self, file: FileId) -> FileSpace {
        let used_bytes = self.attr(file).map_or(0, |attr| attr.allocated_bytes);
        let Some(stored) = self.stored_space(file) else {
            return FileSpace { used_bytes, own_bytes: used_bytes, snapshots_bytes: 0 };
        };
        let own_bytes = used_bytes.saturating_sub(stored.used_bytes.saturating_sub(stored.own_bytes));
        FileSpace { used_bytes, own_bytes, snapshots_bytes: stored.snapshots_bytes }
    }

    /// The value of the file, or else of the nearest directory above it that has one; and whose it is.
    pub fn property(&self, file: FileId, name: &str) -> Option<(FileId, &str)> {
        if self.properties.is_empty() {
            return None;
        }
        self.upwards(file).find_map(|at| Some((at, self.properties.own(at, name)?)))
    }

    pub fn property_number(&self, file: FileId, name: &str) -> Option<u64> {
        self.property(file, name)?.1.parse().ok()
    }

    /// As [`Namespace::property`], but an entry of the trash has that of the directory that it was removed from.
    pub(in crate::state) fn inherited(&self, file: FileId, name: &str) -> Option<&str> {
        self.counted_upwards(file).find_map(|at| self.properties.own(at, name))
    }

    pub fn is_immutable(&self, file: FileId) -> bool {
        self.flags.get(&file).is_some_and(|flags| flags & IMMUTABLE != 0)
    }

    pub(in crate::state) fn immutable_files(&self) -> impl Iterator<Item = FileId> {
        self.flags.keys().copied()
    }

    pub(in crate::state) fn is_being_reclaimed(&self, file: FileId) -> bool {
        self.reclaiming.contains(&file)
    }

    pub(in crate::state) fn next_to_reclaim(&self) -> Option<FileId> {
        self.reclaiming.get_min().copied()
    }

    /// Adds an inode, which has no name yet.
    pub(in crate::state) fn create(&mut self, inode: Inode) -> FileId {
        let file = FileId(self.next_file);
        self.next_file += 1;
        self.put(file, inode);
        file
    }

    /// Removes an inode that has no name. Returns the chunks that it has had.
    pub(in crate::state) fn remove(&mut self, file: FileId) -> Option<Runs> {
        self.properties.remove_all(file);
        self.flags.remove(&file);
        self.spaces.remove(&file);
        self.reclaiming.remove(&file);
        self.marks.update(file, None);
        match self.inodes.remove(file)?.body {
            Body::File { chunks, .. } => Some(chunks),
            _ => None,
        }
    }

    fn put(&mut self, file: FileId, inode: Inode) {
        self.marks.update(file, Some(&inode));
        self.inodes.insert(file, inode);
    }

    /// Makes a change that may set or remove the file's mark, which is an extended attribute.
    pub(in crate::state) fn update_inode<T>(
        &mut self,
        file: FileId,
        change: impl FnOnce(&mut Inode) -> T,
    ) -> Result<T, Refusal> {
        let result = change(self.inode_mut(file)?);
        self.marks.update(file, self.inodes.get(file));
        Ok(result)
    }

    /// Lends an inode for a change of anything but its parent, its leases and its mark.
    pub(in crate::state) fn inode_mut(&mut self, file: FileId) -> Result<&mut Inode, Refusal> {
        let is_reclaimed = self.is_being_reclaimed(file);
        let inode = self.inodes.get_mut(file).filter(|_| !is_reclaimed);
        inode.ok_or_else(|| Refusal { status: Status::NotFound, detail: gone(file) })
    }

    /// As [`Namespace::inode_mut`], also for a file that is being reclaimed.
    pub(in crate::state) fn get_mut(&mut self, file: FileId) -> Option<&mut Inode> {
        self.inodes.get_mut(file)
    }

    pub(in crate::state) fn runs_mut(&mut self, file: FileId) -> Option<&mut Runs> {
        match &mut self.inodes.get_mut(file)?.body {
            Body::File { chunks, .. } => Some(chunks),
            _ => None,
        }
    }

    /// Enters a free name for an inode that is new, or in place of the name that it has just lost. Returns the directory's
    /// former ctime.
    pub(in crate::state) fn insert_name(
        &mut self,
        directory: FileId,
        name: &str,
        file: FileId,
        now: i64,
    ) -> i64 {
        self.set_parent(file, directory);
        self.names.insert((directory, SmolStr::new(name)), file);
        self.name_index.update(directory, file, Some(name));
        self.count_name(directory, file, 1, now)
    }

    /// Enters a free name for an inode that has none, or a further one for a file. Returns the directory's former ctime.
    pub(in crate::state) fn link_into(
        &mut self,
        file: FileId,
        directory: FileId,
        name: &str,
        now: i64,
    ) -> i64 {
        let first = self.inodes.get(file).expect("the caller has looked at the file").parent;
        if first == FileId(0) || self.is_directory(file) {
            return self.insert_name(directory, name, file, now);
        }
        self.links.start_counting(file, first);
        self.names.insert((directory, SmolStr::new(name)), file);
        self.name_index.update(directory, file, Some(name));
        self.count_name(directory, file, 1, now)
    }

    /// Returns the directory's former ctime. The file gets another name next, or [`Namespace::note_unlinked`] follows.
    pub(in crate::state) fn remove_name(&mut self, directory: FileId, name: &str, now: i64) -> i64 {
        let file = self.names.remove(&(directory, SmolStr::new(name))).expect("the caller has looked it up");
        self.name_index.update(directory, file, None);
        self.count_name(directory, file, if on(Mutant::RemovedNameStaysCounted) { 0 } else { -1 }, now)
    }

    fn count_name(&mut self, directory: FileId, file: FileId, change: i32, now: i64) -> i64 {
        let is_subdirectory = self.is_directory(file);
        let inode = self.inodes.get_mut(directory).expect("the caller has looked at the directory");
        let ctime_was_ns = inode.ctime_ns;
        inode.changed(now);
        inode.mtime_ns = now;
        let Body::Directory { entries, subdirectories } = &mut inode.body else {
            unreachable!("file {directory} has entries")
        };
        *entries = entries.saturating_add_signed(change);
        if is_subdirectory {
            *subdirectories = subdirectories.saturating_add_signed(change);
        }
        self.links.count(file, directory, change);
        ctime_was_ns
    }

    /// A name of the file was removed for good. Returns whether it has another one.
    pub(in crate::state) fn note_unlinked(&mut self, file: FileId, now: i64) -> bool {
        let remaining = self.links.remaining_directory(file);
        self.set_parent(file, remaining.unwrap_or(FileId(0)));
        if let Some(inode) = self.inodes.get_mut(file) {
            inode.changed(now);
        }
        remaining.is_some()
    }

    pub(in crate::state) fn set_label(&mut self, root: FileId, snapshot: &str) {
        self.labels.insert(root, snapshot.into());
    }

    /// Takes its parent from an inode that has no entry there: the root of a snapshot, or a directory that is being deleted.
    pub(in crate::state) fn detach(&mut self, file: FileId) {
        self.labels.remove(&file);
        self.set_parent(file, FileId(0));
    }

    fn set_parent(&mut self, file: FileId, parent: FileId) {
        if let Some(inode) = self.inodes.get_mut(file)
            && std::mem::replace(&mut inode.parent, parent) != parent
        {
            self.properties.note_policy_change(file);
        }
    }

    pub(in crate::state) fn set_immutable_flag(&mut self, file: FileId, is_immutable: bool) {
        match is_immutable {
            true => self.flags.insert(file, IMMUTABLE),
            false => self.flags.remove(&file),
        };
    }

    pub(in crate::state) fn set_reclaiming(&mut self, file: FileId, is_reclaimed: bool) {
        self.touch(file);
        match is_reclaimed {
            true => self.reclaiming.insert(file),
            false => self.reclaiming.remove(&file),
        };
    }

    pub(in crate::state) fn set_rules(&mut self, rules: EntryRules) {
        self.rules = rules;
    }

    pub(in crate::state) fn skip_ids_below(&mut self, first: u64) {
        self.next_file = self.next_file.max(first);
    }

    /// Whether to note the inodes that may have changed, for [`Namespace::take_touched`].
    pub(in crate::state) fn note_touches(&mut self, notes: bool) {
        self.inodes.note_touches(notes);
    }

    pub(in crate::state) fn take_touched(&mut self) -> impl Iterator<Item = FileId> {
        self.inodes.take_touched()
    }
}

fn check_name(name: &str) -> Result<(), Refusal> {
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
