//! What recent answers of the MDS say besides what was asked. The kernel looks up the name of a file that a program is
//! about to make, asks for the attributes of the directory again after it, and for the file's capabilities before its
//! first write: a program that makes many files needs three requests less for each. `ls -l` asks which extended
//! attributes each file has: mostly none, as the listing of the directory has told.
//!
//! Invariants:
//! - what is kept is valid for [`LIFE`] after the MDS confirmed it: changes of other hosts are seen that much later.
//!   That a file has no extended attributes is valid for a second, as the kernel does not remember it. Only that there
//!   is no `security.capability` it does remember, until it next reads the file's attributes: [`LIFE`] is for that too;
//!   That a name is absent is only used in a delegated directory, or after the directory's `ctime` was requested anew;
//! - any other change by this client invalidates it, so that a program sees what it has done;
//! - all names of a directory that this client made are known, as long as each change of its names followed the one
//!   before (`ctime` grows with each). After [`LIFE`] its `ctime` is requested, to see whether others changed it;
//! - while a directory is delegated to this client ([`super::delegations`]) nobody else changes it.

use super::held::MAX_CHANGES;
use crate::error::{ClientError, Result};
use shards::Timestamp;
use shards::numbers::ByNumber;
use std::collections::BTreeMap;
use std::time::Duration;
use wire::mds_api::{
    ChangedDirectory, FileAttr, FileKind, MdsReply, MdsRequest, NO_XATTRS, PosixChange, is_acl, mode_bits,
};
use wire::{FileId, Status};

/// The kernel keeps attributes for this much less than a second ([`crate::fuse`]), so that the sum is one second.
pub const LIFE: Duration = Duration::from_millis(50);
const BARE_LIFE: Duration = Duration::from_secs(1);
/// The attribute that the kernel asks for before the first write to a file.
const CAPABILITIES: &str = "security.capability";
const MOST: usize = 1024;
const MOST_BARE: usize = 1 << 16;
/// Of all directories together: some ten megabytes.
const MOST_NAMES: usize = 1 << 18;

#[derive(Default)]
pub struct Recent {
    directories: BTreeMap<FileId, Directory>,
    /// The number of names in all directories.
    names: usize,
    /// Files without extended attributes, when the request was sent that told this, and whether it made the file.
    bare: ByNumber<FileId, (Timestamp, bool)>,
    /// When this client may last have given a file some: answers to earlier requests do not count.
    dressed: Timestamp,
    /// When it may last have changed attributes of any file.
    pub touched: Timestamp,
}

/// A directory in which this client has made, removed or changed a name.
struct Directory {
    attr: FileAttr,
    /// When the request was sent that last confirmed this.
    told: Timestamp,
    /// When this client last changed something else: answers to earlier requests do not count.
    doubted: Timestamp,
    /// All of them, if known.
    names: Option<Names>,
    is_delegated: bool,
    /// A change of its attributes has hidden from its ctime whether another host has renamed it.
    may_have_moved: bool,
    /// mtime and ctime after the last change, until the MDS has been told everything.
    changed_ns: Option<(i64, i64)>,
}

/// Names, and whether each is known to be a file's.
type Names = BTreeMap<Box<str>, bool>;

/// Whether a directory lacks this name if its entries do. `.snapshots` comes with any file that has snapshots.
fn is_listed(name: &str) -> bool {
    !matches!(name, ".." | wire::mds_api::SNAPSHOTS_DIRECTORY)
}

impl Directory {
    fn new(attr: FileAttr, told: Timestamp, names: Option<Names>) -> Directory {
        Directory {
            attr,
            told,
            doubted: Timestamp(0),
            names,
            is_delegated: false,
            may_have_moved: false,
            changed_ns: None,
        }
    }

    fn is_fresh(&self, now: Timestamp) -> bool {
        self.told >= self.doubted && (self.is_delegated || now.since(self.told) < LIFE)
    }

    /// Attributes with the changes that the MDS has not been told yet.
    fn current_attr(&self) -> FileAttr {
        let mut attr = self.attr.clone();
        if let (Some(changed_ns), Some(names)) = (self.changed_ns, &self.names) {
            (attr.mtime_ns, attr.ctime_ns) = changed_ns;
            attr.size_bytes = names.len() as u64;
        }
        attr
    }
}

/// What is known of the answer to a request.
pub enum Known {
    Answer(Result<MdsReply>),
    /// The answer follows if this directory has not changed.
    IfUnchanged(FileId),
}

impl Recent {
    pub fn answer(&self, request: &MdsRequest, now: Timestamp) -> Option<Known> {
        match request {
            MdsRequest::GetAttr { file } => {
                let directory = self.directories.get(file).filter(|d| d.is_fresh(now))?;
                Some(Known::Answer(Ok(MdsReply::Attr(directory.current_attr()))))
            }
            MdsRequest::Lookup { parent, name } if is_listed(name) => {
                let directory = self.directories.get(parent)?;
                let is_absent = !directory.names.as_ref()?.contains_key(name.as_str());
                let absent = || ClientError::refused(Status::NotFound, name.as_str());
                is_absent.then(|| match directory.is_fresh(now) {
                    true => Known::Answer(Err(absent())),
                    false => Known::IfUnchanged(*parent),
                })
            }
            // The kernel enforces an ACL together with the mode that it has just read, so this must be as new.
            MdsRequest::GetXattr { name, .. } if is_acl(name) => None,
            // The master gives a new file this one by itself.
            MdsRequest::GetXattr { name, .. } if name == wire::encryption::KEY_XATTR => None,
            MdsRequest::GetXattr { file, name }
                if self.is_new(*file, now) || name != CAPABILITIES && self.is_bare(*file, now) =>
            {
                Some(Known::Answer(Err(ClientError::refused(Status::NoAttribute, name.as_str()))))
            }
            MdsRequest::ListXattr { file } if self.is_bare(*file, now) => {
                Some(Known::Answer(Ok(MdsReply::XattrNames { names: Vec::new() })))
            }
            _ => None,
        }
    }

    /// The attributes, or those of the same directory after later changes by this client. The MDS may not know of these
    /// yet, and the times would move when it learns of them.
    pub fn newest(&self, attr: FileAttr) -> FileAttr {
        let known = self.directories.get(&attr.file).map(Directory::current_attr);
        known.filter(|known| known.ctime_ns > attr.ctime_ns).unwrap_or(attr)
    }

    fn is_bare(&self, file: FileId, now: Timestamp) -> bool {
        self.bare.get(&file).is_some_and(|(since, _)| now.since(*since) < BARE_LIFE)
    }

    /// Whether this client has made the file a moment ago, and given it no extended attributes.
    fn is_new(&self, file: FileId, now: Timestamp) -> bool {
        self.bare.get(&file).is_some_and(|(since, is_made)| *is_made && now.since(*since) < LIFE)
    }

    /// Notes that a directory is delegated to this client. False if not all its names are known.
    pub fn delegate(&mut self, directory: &FileAttr, now: Timestamp) -> bool {
        let known = self.directories.get_mut(&directory.file);
        let Some(known) = known.filter(|d| d.names.is_some() && d.attr.ctime_ns == directory.ctime_ns) else {
            return false;
        };
        // Its replicas and chunk size may be new: they change without the ctime.
        (known.attr, known.is_delegated, known.told) = (directory.clone(), true, now);
        true
    }

    /// The directory is not delegated any more.
    pub fn give_back(&mut self, directory: FileId, now: Timestamp) {
        if let Some(known) = self.directories.get_mut(&directory) {
            (known.is_delegated, known.told) = (false, now);
        }
    }

    /// A directory delegated to this client, if all its names are known.
    pub fn delegated(&self, directory: FileId) -> Option<&FileAttr> {
        let known = self.directories.get(&directory)?;
        (known.is_delegated && known.names.is_some() && known.told >= known.doubted).then_some(&known.attr)
    }

    /// Whether the directory is delegated, and its ctime shows that it was never renamed.
    pub fn is_unmoved(&self, directory: FileId) -> bool {
        self.delegated(directory).is_some() && !self.directories[&directory].may_have_moved
    }

    pub fn knows_all_names(&self, directory: FileId) -> bool {
        self.directories.get(&directory).is_some_and(|d| d.names.is_some())
    }

    /// Whether a name was absent when the directory was last heard of.
    pub fn lacks_name(&self, directory: FileId, name: &str) -> bool {
        is_listed(name) && self.knows_all_names(directory) && self.name(directory, name).is_none()
    }

    /// The same, given the attributes of the directory from the answer to a request that was sent at `asked`.
    pub fn still_lacks(&mut self, directory: FileAttr, name: &str, asked: Timestamp) -> bool {
        let file = directory.file;
        self.told(file, &Ok(MdsReply::Attr(directory)), asked);
        self.lacks_name(file, name)
    }

    /// Nothing is used any more before the MDS has confirmed it, except in delegated directories.
    pub fn doubt_all(&mut self, now: Timestamp) {
        self.directories.values_mut().filter(|d| !d.is_delegated).for_each(|d| d.doubted = now);
        self.bare.clear();
        (self.dressed, self.touched) = (now, now);
    }

    /// Whether a name is certainly a file's. `None` if there is no such name, or the names are not known.
    pub fn name(&self, directory: FileId, name: &str) -> Option<bool> {
        self.directories.get(&directory)?.names.as_ref()?.get(name).copied()
    }

    /// Whether a request is a rename within a delegated directory that certainly moves or replaces no directory.
    pub fn renames_only_files(&self, request: &MdsRequest) -> bool {
        let MdsRequest::Rename { from_parent, from_name, to_parent, to_name, .. } = request else {
            return false;
        };
        from_parent == to_parent
            && self.delegated(*from_parent).is_some()
            && self.name(*from_parent, from_name) == Some(true)
            && self.name(*to_parent, to_name) != Some(false)
    }

    /// A name in a delegated directory was given to a new file, or removed.
    pub fn change_here(&mut self, directory: FileId, name: &str, is_there: bool, now_ns: i64) {
        let Some(known) = self.directories.get_mut(&directory) else { return };
        let (mtime_ns, ctime_ns) = known.changed_ns.unwrap_or((known.attr.mtime_ns, known.attr.ctime_ns));
        // The MDS has another clock: a little difference must not turn the time back.
        let is_near = mtime_ns.saturating_sub(now_ns) < 1_000_000_000;
        let mtime_ns = if is_near { now_ns.max(mtime_ns) } else { now_ns };
        known.changed_ns = Some((mtime_ns, now_ns.max(ctime_ns + 1)));
        self.set_names(directory, &[(name, is_there.then_some(true))]);
    }

    /// The times to tell the MDS with changes of a directory, when it will still lack this many. Each has moved the
    /// ctime by a nanosecond at least: so it can grow with the others too, and ends as programs have seen it.
    pub fn times_without(&self, directory: FileId, lacking: usize) -> Option<(i64, i64)> {
        let (mtime_ns, ctime_ns) = self.directories.get(&directory)?.changed_ns?;
        Some((mtime_ns, ctime_ns - lacking as i64))
    }

    /// The MDS knows everything that was done in the directory.
    pub fn entered(&mut self, directory: FileId) {
        if let Some(known) = self.directories.get_mut(&directory) {
            known.changed_ns = None;
        }
    }

    /// Learns from the answer to a request that was sent at `asked`.
    pub fn learn(
        &mut self,
        request: &MdsRequest,
        answer: &Result<MdsReply>,
        asked: Timestamp,
        now: Timestamp,
    ) {
        if matches!(
            request,
            MdsRequest::Unlink { .. }
                | MdsRequest::Rename { .. }
                | MdsRequest::Enter { .. }
                | MdsRequest::SetAttr { .. }
                | MdsRequest::SetXattr { .. }
                | MdsRequest::RemoveXattr { .. }
                | MdsRequest::SetPolicy { .. }
                | MdsRequest::Extend { .. }
                | MdsRequest::Posix(_)
        ) {
            self.touched = now;
        }
        match (request, answer) {
            (
                MdsRequest::Create { name, .. },
                Ok(MdsReply::Created { attr, directory: Some(directory), .. }),
            ) => {
                self.changed(directory, &[(name, Some(attr.kind != FileKind::Directory))], asked);
                match attr.kind {
                    FileKind::Directory => self.made(attr, asked),
                    _ if attr.mode & mode_bits::ACCESS_ACL != 0 => {}
                    _ => drop(self.bare.insert(attr.file, (asked, true))),
                }
            }
            (MdsRequest::Unlink { name, .. }, Ok(MdsReply::Removed(directory))) => {
                self.changed(directory, &[(name, None)], asked);
            }
            (MdsRequest::Rename { from_name, to_name, exchange, .. }, Ok(MdsReply::Renamed { from, to })) => {
                // Other directories may have been moved or replaced.
                if !self.renames_only_files(request) {
                    let named = [Some(from), to.as_ref()].map(|d| d.map(|d| d.attr.file));
                    let others =
                        self.directories.iter_mut().filter(|(file, _)| !named.contains(&Some(**file)));
                    others.for_each(|(_, d)| d.doubted = now);
                }
                let was =
                    |directory: &ChangedDirectory, name| self.name(directory.attr.file, name) == Some(true);
                let (moved, other) = (was(from, from_name), was(to.as_ref().unwrap_or(from), to_name));
                let old = (from_name.as_str(), exchange.then_some(other));
                let new = (to_name.as_str(), Some(moved));
                match to {
                    None => self.changed(from, &[old, new], asked),
                    Some(to) => {
                        self.changed(from, &[old], asked);
                        self.changed(to, &[new], asked);
                    }
                }
            }
            (MdsRequest::Enter { .. }, Ok(MdsReply::Entered { directory, refused }))
                if refused.is_empty() =>
            {
                self.changed(directory, &[], asked);
            }
            (MdsRequest::Posix(posix), answer) => match (&posix.change, answer) {
                // Not as a file's name: the MDS removes it, since that changes the count of the other names.
                (
                    PosixChange::Link { name, .. },
                    Ok(MdsReply::Created { directory: Some(directory), .. }),
                ) => {
                    self.changed(directory, &[(name, Some(false))], asked);
                }
                (change, _) if change.is_about_names() => {
                    self.directories.values_mut().for_each(|d| d.doubted = now)
                }
                _ => {}
            },
            (MdsRequest::Enter { directory, .. }, _) => self.forget(*directory),
            (MdsRequest::GetAttr { file }, answer) => self.told(*file, answer, asked),
            (MdsRequest::ReadDir { .. }, Ok(MdsReply::Entries { entries, .. })) if asked > self.dressed => {
                let bare = entries.iter().filter(|entry| entry.attr.mode & NO_XATTRS != 0);
                self.bare.extend(bare.map(|entry| (entry.attr.file, (asked, false))));
            }
            (MdsRequest::SetXattr { file, .. }, _) => {
                self.dressed = now;
                self.doubt(*file, now);
            }
            (MdsRequest::SetAttr { .. }, Ok(MdsReply::Attr(attr))) => self.attributes_set(attr, asked, now),
            (
                MdsRequest::Create { parent: file, .. }
                | MdsRequest::Unlink { parent: file, .. }
                | MdsRequest::SetAttr { file, .. }
                | MdsRequest::RemoveXattr { file, .. },
                _,
            ) => self.doubt(*file, now),
            (MdsRequest::Snapshot(_), _) => self.doubt_all(now),
            (MdsRequest::Rename { .. } | MdsRequest::Clone { .. } | MdsRequest::SetPolicy { .. }, _) => {
                self.directories.values_mut().for_each(|d| d.doubted = now);
            }
            _ => {}
        }
        if self.bare.len() > MOST_BARE {
            self.bare.clear();
        }
        if self.directories.len() > MOST {
            let old = self.directories.values().filter(|d| !d.is_fresh(now));
            self.names -= old.filter_map(|d| d.names.as_ref()).map(|names| names.len()).sum::<usize>();
            self.directories.retain(|_, d| d.is_fresh(now));
        }
    }

    /// A new, empty directory.
    fn made(&mut self, attr: &FileAttr, asked: Timestamp) {
        self.forget(attr.file);
        self.directories.insert(attr.file, Directory::new(attr.clone(), asked, Some(Names::new())));
    }

    /// That gives a file no extended attributes. It hides from the ctime of a directory whether others have changed it, but
    /// the names of an empty one are known anyway: `rsync` and `cp -a` set the mode of each before they fill it.
    fn attributes_set(&mut self, attr: &FileAttr, asked: Timestamp, now: Timestamp) {
        let Some(known) = self.directories.get_mut(&attr.file) else { return };
        let was_empty = known.names.as_ref().is_some_and(Names::is_empty) && !known.is_delegated;
        if was_empty && attr.size_bytes == 0 && attr.ctime_ns > known.attr.ctime_ns {
            (known.attr, known.told, known.may_have_moved) = (attr.clone(), asked, true);
        } else {
            known.doubted = now;
        }
    }

    /// `about`: the names that changed, and what they are now: nothing, or whether they are certainly a file's.
    fn changed(&mut self, change: &ChangedDirectory, about: &[(&str, Option<bool>)], asked: Timestamp) {
        let attr = change.attr.clone();
        match self.directories.get_mut(&attr.file) {
            Some(known) if known.attr.ctime_ns == change.ctime_was_ns => {
                if let Some((mtime_ns, ctime_ns)) = known.changed_ns.as_mut().filter(|_| !about.is_empty()) {
                    // The MDS has made this change itself. Its ctime must have room to grow with those it lacks.
                    *mtime_ns = attr.mtime_ns.max(*mtime_ns);
                    *ctime_ns = (*ctime_ns + 1).max(attr.ctime_ns + MAX_CHANGES as i64);
                }
                (known.attr, known.told) = (attr, asked);
                self.set_names(change.attr.file, about);
            }
            // An answer repeated after a change of the master may be older than what is known.
            Some(known) if known.attr.ctime_ns > attr.ctime_ns => self.forget(attr.file),
            _ => {
                self.forget(attr.file);
                self.directories.insert(attr.file, Directory::new(attr, asked, None));
            }
        }
    }

    fn set_names(&mut self, directory: FileId, about: &[(&str, Option<bool>)]) {
        let Some(known) = self.directories.get_mut(&directory) else { return };
        let Some(names) = &mut known.names else { return };
        self.names -= names.len();
        for (name, is_file) in about {
            match is_file {
                Some(is_file) => names.insert((*name).into(), *is_file),
                None => names.remove(*name),
            };
        }
        self.names += names.len();
        if self.names > MOST_NAMES {
            self.names -= names.len();
            known.names = None;
        }
    }

    fn told(&mut self, file: FileId, answer: &Result<MdsReply>, asked: Timestamp) {
        match (self.directories.get_mut(&file), answer) {
            (Some(known), Ok(MdsReply::Attr(attr))) if known.attr.ctime_ns == attr.ctime_ns => {
                (known.attr, known.told) = (attr.clone(), known.told.max(asked));
            }
            _ => self.forget(file),
        }
    }

    /// Something about the file may have changed.
    fn doubt(&mut self, file: FileId, now: Timestamp) {
        self.bare.remove(&file);
        if let Some(directory) = self.directories.get_mut(&file) {
            directory.doubted = now;
        }
    }

    pub fn forget(&mut self, directory: FileId) {
        let names = self.directories.remove(&directory).and_then(|d| d.names);
        self.names -= names.map_or(0, |names| names.len());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use wire::ClientId;
    use wire::mds_api::{DirEntry, LeaseMode};

    const DIRECTORY: FileId = FileId(1);

    fn at(ms: u64) -> Timestamp {
        Timestamp(0).after(Duration::from_millis(ms))
    }

    fn attr(file: FileId, ctime_ns: i64) -> FileAttr {
        FileAttr { ctime_ns, ..FileAttr::unknown(file, FileKind::Directory) }
    }

    fn to(ctime_ns: i64) -> Box<ChangedDirectory> {
        Box::new(ChangedDirectory { attr: attr(DIRECTORY, ctime_ns), ctime_was_ns: ctime_ns - 1 })
    }

    #[test]
    fn a_directory_whose_mode_was_set_may_have_been_renamed() {
        for is_set in [false, true] {
            let (mut recent, mut now) = (Recent::default(), attr(DIRECTORY, 5));
            recent.directories.insert(DIRECTORY, Directory::new(now.clone(), at(0), Some(Names::new())));
            if is_set {
                now.ctime_ns += 2;
                recent.attributes_set(&now, at(1), at(2));
            }
            recent.directories.get_mut(&DIRECTORY).unwrap().is_delegated = true;
            assert_eq!((recent.delegated(DIRECTORY), recent.is_unmoved(DIRECTORY)), (Some(&now), !is_set));
        }
    }

    fn unlink(name: &str) -> MdsRequest {
        MdsRequest::Unlink { client: ClientId(0), parent: DIRECTORY, name: name.into(), directory: false }
    }

    fn create(parent: FileId, name: &str, kind: FileKind) -> MdsRequest {
        MdsRequest::Create {
            client: ClientId(0),
            parent,
            name: name.into(),
            kind,
            mode: 0,
            uid: 0,
            gid: 0,
            symlink_target: String::new(),
            exclusive: false,
            open: kind == FileKind::File,
        }
    }

    fn created(file: FileId, kind: FileKind, directory: Option<Box<ChangedDirectory>>) -> Result<MdsReply> {
        let attr = FileAttr { ctime_ns: 5, ..FileAttr::unknown(file, kind) };
        Ok(MdsReply::Created { attr, lease: None, first: None, directory })
    }

    impl Recent {
        fn makes(&mut self, name: &str, file: u64, ctime_ns: i64, now: Timestamp) {
            let answer = created(FileId(file), FileKind::File, Some(to(ctime_ns)));
            self.learn(&create(DIRECTORY, name, FileKind::File), &answer, now, now);
        }

        fn removes(&mut self, name: &str, ctime_ns: i64, now: Timestamp) {
            self.learn(&unlink(name), &Ok(MdsReply::Removed(to(ctime_ns))), now, now);
        }

        fn hears(&mut self, ctime_ns: i64, now: Timestamp) {
            let answer = Ok(MdsReply::Attr(attr(DIRECTORY, ctime_ns)));
            self.learn(&MdsRequest::GetAttr { file: DIRECTORY }, &answer, now, now);
        }

        /// The directory's ctime, if that is known.
        fn ctime(&self, now: Timestamp) -> Option<i64> {
            match self.answer(&MdsRequest::GetAttr { file: DIRECTORY }, now)? {
                Known::Answer(Ok(MdsReply::Attr(attr))) => Some(attr.ctime_ns),
                _ => panic!("a directory has attributes"),
            }
        }

        /// How it is known that a name is not there.
        fn lacks(&self, name: &str, now: Timestamp) -> Option<&'static str> {
            match self.answer(&MdsRequest::Lookup { parent: DIRECTORY, name: name.into() }, now)? {
                Known::Answer(Err(e)) if e.status() == Some(Status::NotFound) => Some("for sure"),
                Known::IfUnchanged(DIRECTORY) => Some("if unchanged"),
                _ => panic!("nothing else is known of names"),
            }
        }
    }

    /// With a directory that this client made at 0 ms.
    fn with_directory() -> Recent {
        let mut recent = Recent::default();
        let mkdir = create(FileId(7), "d", FileKind::Directory);
        let above = ChangedDirectory { attr: attr(FileId(7), 5), ctime_was_ns: 4 };
        recent.learn(&mkdir, &created(DIRECTORY, FileKind::Directory, Some(Box::new(above))), at(0), at(0));
        recent
    }

    #[test]
    fn what_was_told_is_known_for_a_moment_and_until_something_else_changes() {
        let mut recent = Recent::default();
        recent.makes("a", 2, 5, at(0));
        assert!(recent.is_bare(FileId(2), at(999)) && recent.ctime(at(49)) == Some(5));
        assert!(!recent.is_bare(FileId(2), at(1000)) && recent.ctime(at(50)).is_none());
        assert!(!recent.is_bare(DIRECTORY, at(1)));
        let knows = |name: &str, now| {
            recent.answer(&MdsRequest::GetXattr { file: FileId(2), name: name.into() }, now).is_some()
        };
        assert!(knows("user.a", at(999)) && knows(CAPABILITIES, at(49)) && !knows(CAPABILITIES, at(50)));

        recent.removes("a", 6, at(60));
        assert_eq!(recent.ctime(at(61)), Some(6));
        recent.removes("a", 5, at(62));
        assert_eq!(recent.ctime(at(62)), None, "not what was before");

        recent.removes("b", 7, at(70));
        recent.hears(7, at(71));
        assert_eq!(recent.ctime(at(72)), Some(7), "a question changes nothing");
        recent.learn(&unlink("c"), &Err(ClientError::Invalid("")), at(73), at(73));
        assert_eq!(recent.ctime(at(73)), None, "who knows what happened");
    }

    #[test]
    fn a_listing_tells_which_files_have_no_extended_attributes() {
        let list = MdsRequest::ReadDir { directory: DIRECTORY, after: String::new(), limit: 2 };
        let entry = |file, mode| {
            let attr = FileAttr { mode, ..FileAttr::unknown(FileId(file), FileKind::File) };
            DirEntry { name: file.to_string(), attr }
        };
        let listed = Ok(MdsReply::Entries { entries: vec![entry(2, NO_XATTRS), entry(3, 0)], more: false });
        let mut recent = Recent::default();
        let chmod = MdsRequest::SetAttr { client: ClientId(0), file: FileId(2), change: Default::default() };
        recent.learn(&chmod, &Ok(MdsReply::Done), at(0), at(2));
        recent.learn(&list, &listed, at(1), at(2));
        assert!(recent.is_bare(FileId(2), at(1000)) && !recent.is_bare(FileId(3), at(2)));
        assert!(!recent.is_new(FileId(2), at(2)), "another host may give it capabilities");

        let set = MdsRequest::SetXattr {
            client: ClientId(0),
            file: FileId(2),
            name: "user.a".into(),
            value: Vec::new(),
            create_only: false,
            replace_only: false,
        };
        recent.learn(&set, &Ok(MdsReply::Done), at(3), at(5));
        recent.learn(&list, &listed, at(4), at(6));
        assert!(!recent.is_bare(FileId(2), at(6)), "it was asked before the change");
    }

    #[test]
    fn all_names_of_a_directory_that_was_made_here_are_known() {
        let mut recent = with_directory();
        assert_eq!(recent.lacks("a", at(0)), Some("for sure"));
        recent.makes("a", 2, 6, at(10));
        assert_eq!((recent.lacks("a", at(10)), recent.lacks("b", at(10))), (None, Some("for sure")));
        recent.makes("b", 3, 7, at(20));
        recent.removes("a", 8, at(30));
        assert_eq!((recent.lacks("a", at(79)), recent.lacks("b", at(79))), (Some("for sure"), None));

        assert_eq!((recent.lacks("a", at(80)), recent.lacks("b", at(80))), (Some("if unchanged"), None));
        recent.hears(8, at(90));
        assert_eq!(recent.lacks("a", at(90)), Some("for sure"));
        let chmod = MdsRequest::SetAttr { client: ClientId(0), file: DIRECTORY, change: Default::default() };
        recent.learn(&chmod, &Ok(MdsReply::Attr(attr(DIRECTORY, 9))), at(91), at(92));
        assert_eq!(recent.lacks("a", at(92)), Some("if unchanged"));
        recent.hears(8, at(91));
        assert_eq!(recent.lacks("a", at(93)), Some("if unchanged"), "it was asked before the change");
    }

    #[test]
    fn a_directory_that_is_filled_here_has_the_time_of_its_last_change() {
        let mut recent = with_directory();
        recent.change_here(DIRECTORY, "a", true, 3);
        let attr = recent.directories[&DIRECTORY].current_attr();
        assert_eq!((attr.mtime_ns, attr.ctime_ns), (3, 6), "the clock was ahead before");

        // Nor does it change when the MDS hears of the changes one after the other.
        recent.change_here(DIRECTORY, "b", true, 3);
        for lacking in [1, 0] {
            let times_ns = recent.times_without(DIRECTORY, lacking);
            let (mtime_ns, ctime_ns) = times_ns.unwrap();
            let enter = MdsRequest::Enter {
                client: ClientId(0),
                directory: DIRECTORY,
                changes: Vec::new(),
                times_ns,
            };
            let mut directory = to(ctime_ns);
            directory.attr.mtime_ns = mtime_ns;
            recent.learn(&enter, &Ok(MdsReply::Entered { directory, refused: Vec::new() }), at(1), at(1));
            let attr = recent.directories[&DIRECTORY].current_attr();
            assert_eq!((attr.mtime_ns, attr.ctime_ns), (3, 7));
        }
        recent.entered(DIRECTORY);
        assert_eq!(recent.directories[&DIRECTORY].current_attr().ctime_ns, 7);
    }

    #[test]
    fn a_directory_that_is_filled_here_has_the_time_of_names_that_the_metadata_service_makes_too() {
        // The clock here is behind or ahead.
        for now_ns in [3, 5000] {
            let mut recent = with_directory();
            recent.change_here(DIRECTORY, "a", true, now_ns);
            let before = recent.directories[&DIRECTORY].current_attr();
            let mut above = to(6);
            above.attr.mtime_ns = 30;
            let mkdir = create(DIRECTORY, "d", FileKind::Directory);
            recent.learn(&mkdir, &created(FileId(2), FileKind::Directory, Some(above)), at(1), at(1));
            let attr = recent.directories[&DIRECTORY].current_attr();
            assert!(attr.mtime_ns == now_ns.max(30) && attr.ctime_ns > before.ctime_ns);
            let (_, told_first_ns) = recent.times_without(DIRECTORY, MAX_CHANGES - 1).unwrap();
            assert!(told_first_ns > 6, "it grows with each change that the MDS hears of");
        }
    }

    #[test]
    fn a_rename_tells_of_both_directories() {
        let rename = |to_parent, exchange| MdsRequest::Rename {
            client: ClientId(0),
            from_parent: DIRECTORY,
            from_name: "a".into(),
            to_parent,
            to_name: "b".into(),
            no_replace: false,
            exchange,
        };
        let mut recent = with_directory();
        recent.makes("a", 2, 6, at(10));
        let within = Ok(MdsReply::Renamed { from: to(7), to: None });
        recent.learn(&rename(DIRECTORY, false), &within, at(11), at(12));
        assert_eq!((recent.lacks("a", at(12)), recent.lacks("b", at(12))), (Some("for sure"), None));
        assert_eq!((recent.ctime(at(12)), recent.is_bare(FileId(2), at(12))), (Some(7), true));

        let other = FileId(3);
        let mkdir = create(DIRECTORY, "d", FileKind::Directory);
        recent.learn(&mkdir, &created(other, FileKind::Directory, Some(to(8))), at(13), at(13));
        recent.makes("a", 4, 9, at(14));
        let moved = |from_ns, ctime_ns| {
            let into = ChangedDirectory { attr: attr(other, ctime_ns), ctime_was_ns: ctime_ns - 1 };
            Ok(MdsReply::Renamed { from: to(from_ns), to: Some(Box::new(into)) })
        };
        let lacks = |recent: &Recent, directory, name: &str| {
            let lookup = MdsRequest::Lookup { parent: directory, name: name.into() };
            recent.answer(&lookup, at(20)).is_some()
        };
        recent.learn(&rename(other, false), &moved(10, 6), at(15), at(16));
        assert!(lacks(&recent, DIRECTORY, "a") && !lacks(&recent, DIRECTORY, "b"));
        assert!(lacks(&recent, other, "a") && !lacks(&recent, other, "b"));
        recent.makes("a", 5, 11, at(17));
        recent.learn(&rename(other, true), &moved(12, 7), at(18), at(18));
        assert!(!lacks(&recent, DIRECTORY, "a") && !lacks(&recent, other, "b"), "both are there");
        recent.learn(&rename(other, false), &moved(13, 9), at(19), at(19));
        assert!(!lacks(&recent, other, "x"), "a change of it was missed");

        let unchanged = Ok(MdsReply::Done);
        recent.learn(&rename(DIRECTORY, false), &unchanged, at(20), at(20));
        assert_eq!(recent.lacks("x", at(20)), Some("if unchanged"));
    }

    #[test]
    fn names_are_forgotten_when_others_may_have_changed_them() {
        let others: [(&str, fn(&mut Recent)); 4] = [
            ("another ctime", |recent| recent.hears(8, at(60))),
            ("it is gone", |recent| {
                let gone = Err(ClientError::refused(Status::NotFound, ""));
                recent.learn(&MdsRequest::GetAttr { file: DIRECTORY }, &gone, at(60), at(60));
            }),
            ("a change between", |recent| recent.makes("b", 3, 8, at(60))),
            ("an older answer", |recent| recent.makes("b", 3, 5, at(60))),
        ];
        for (what, happens) in others {
            let mut recent = with_directory();
            recent.makes("a", 2, 6, at(10));
            assert_eq!(recent.lacks("b", at(11)), Some("for sure"));
            happens(&mut recent);
            assert_eq!((recent.lacks("c", at(61)), recent.names), (None, 0), "{what}");
        }
        // Opening an existing file by `create` says nothing about the directory.
        let mut recent = with_directory();
        let there = created(FileId(2), FileKind::File, None);
        recent.learn(&create(DIRECTORY, "a", FileKind::File), &there, at(10), at(10));
        assert_eq!(recent.lacks("a", at(10)), Some("if unchanged"));
        let other = MdsRequest::Open {
            client: ClientId(0),
            file: FileId(2),
            mode: LeaseMode::Read,
            reclaim: wire::LeaseId(0),
        };
        recent.hears(5, at(20));
        recent.learn(&other, &Err(ClientError::Invalid("")), at(21), at(21));
        assert_eq!(recent.lacks("a", at(21)), Some("for sure"));
    }

    #[test]
    fn it_does_not_grow_without_end() {
        let mut recent = Recent::default();
        for n in 0..10_000 {
            let directory = ChangedDirectory { attr: attr(FileId(n), 0), ctime_was_ns: -1 };
            let mkdir = create(FileId(n), "d", FileKind::Directory);
            let answer = created(FileId(20_000 + n), FileKind::Directory, Some(Box::new(directory)));
            recent.learn(&mkdir, &answer, at(n), at(n));
            let names: usize = recent.directories.values().flat_map(|d| &d.names).map(Names::len).sum();
            assert_eq!(recent.names, names);
        }
        assert!(recent.directories.len() <= MOST);

        let mut recent = with_directory();
        for n in 0..2 * MOST_NAMES {
            recent.makes(&n.to_string(), 10 + n as u64, 6 + n as i64, at(n as u64 / 16));
            assert!(recent.names <= MOST_NAMES && recent.bare.len() <= MOST_BARE);
        }
        assert_eq!((recent.lacks("a", at(2 * MOST_NAMES as u64 / 16)), recent.names), (None, 0));
    }
}
