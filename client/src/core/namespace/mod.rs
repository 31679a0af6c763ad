//! Directories and attributes: requests to the MDS, and what only this client knows (sizes of files it writes).
//!
//! | file | subject |
//! |---|---|
//! | [`delegations`] | directories delegated to this client: names that are told to the MDS later |
//! | [`recent`] | what recent answers of the MDS say besides what was asked |
//! | [`ahead`] | names that are looked up in order: the next ones are fetched ahead |
//! | [`posix`] | hard links, unnamed files, the immutable flag |
//! | [`revalidate`] | exact lookups, and checks of cached paths |

pub(super) mod ahead;
pub(super) mod delegations;
mod posix;
pub(super) mod recent;
pub(super) mod revalidate;

use self::ahead::Look;
use self::recent::LIFE;
use super::file::File;
use super::mds::unexpected;
use super::{ClientCore, Then};
use crate::call::OpenFile;
use crate::error::ClientError;
use shards::{Io, Timestamp};
use wire::mds_api::{AttrChange, DirEntry, FileAttr, FileKind, LeaseMode, MdsReply, MdsRequest};
use wire::{FileId, Status};

/// Set-uid and set-gid.
pub(super) const PRIVILEGES: u32 = 0o6000;
/// Entries of a directory that are requested at once. With a quarter of it, 1,000 files are listed an eighth slower on
/// two busy cores.
const ENTRIES_AT_ONCE: u32 = 1024;

/// Entries of a directory that a program will ask for in a moment: kernels often have no room for all that have come.
pub(super) struct Unlisted {
    directory: FileId,
    asked: Timestamp,
    entries: Vec<DirEntry>,
    /// Others follow them.
    more: bool,
}

impl Unlisted {
    /// Those that follow `after`, if there are any.
    fn behind(mut self, after: &str) -> Option<Unlisted> {
        let last = self.entries.iter().position(|entry| entry.name == after)?;
        self.entries.drain(..=last);
        (!self.entries.is_empty()).then_some(self)
    }
}

#[derive(Clone)]
pub(super) struct NewFile {
    pub parent: FileId,
    pub name: String,
    pub mode: u32,
    pub uid: u32,
    pub gid: u32,
    pub exclusive: bool,
    /// It need not be durable until it is synced.
    pub may_wait: bool,
}

pub(super) struct NewName {
    pub parent: FileId,
    pub name: String,
    pub kind: FileKind,
    pub mode: u32,
    pub uid: u32,
    pub gid: u32,
    pub target: String,
}

/// Whether a file has several names.
pub(crate) fn is_linked(attr: &FileAttr) -> bool {
    attr.links > 1 && attr.kind != FileKind::Directory
}

impl ClientCore {
    /// Attributes of the MDS, updated with what this client knows of an open file, or of a directory that it changes.
    fn overlay(&mut self, attr: FileAttr) -> FileAttr {
        match self.files.get_mut(&attr.file) {
            Some(f) => {
                f.refresh_attr(attr);
                f.current_attr()
            }
            None => self.recent.newest(attr),
        }
    }

    pub(super) fn attr_call(&mut self, io: &mut dyn Io, request: MdsRequest, then: Then<FileAttr>) {
        self.mds_call(
            io,
            request,
            Box::new(move |core, io, reply| {
                let result = match reply {
                    Ok(MdsReply::Attr(attr) | MdsReply::Created { attr, .. }) => Ok(core.overlay(attr)),
                    Ok(other) => Err(unexpected(&other)),
                    Err(e) => Err(e),
                };
                then(core, io, result);
            }),
        );
    }

    pub(super) fn lookup(&mut self, io: &mut dyn Io, parent: FileId, name: String, then: Then<FileAttr>) {
        let now = io.now();
        let request = MdsRequest::Lookup { parent, name: name.clone() };
        if name == ".." || self.answer_here(&request).is_some() || self.recent.answer(&request, now).is_some()
        {
            return self.attr_call(io, request, then);
        }
        match self.ahead.look(parent, &name, now) {
            // A symbolic link is followed without a further request that could find it outdated, and the removal of one
            // hard link changes the attributes of the others.
            Look::Known(attr)
                if !self.files.contains_key(&attr.file)
                    && attr.kind != FileKind::Symlink
                    && !is_linked(&attr) =>
            {
                let attr = self.recent.newest(*attr);
                then(self, io, Ok(attr))
            }
            Look::After(before, limit) => self.look_ahead(io, parent, name, before, limit, then),
            Look::Known(_) | Look::Alone => self.attr_call(io, request, then),
        }
    }

    /// A lookup that stat-ahead does not answer.
    pub(super) fn lookup_exact(
        &mut self,
        io: &mut dyn Io,
        parent: FileId,
        name: String,
        then: Then<FileAttr>,
    ) {
        self.ahead.forget_name(parent, &name); // Or the next lookup could go back to an older answer.
        self.attr_call(io, MdsRequest::Lookup { parent, name }, then);
    }

    /// Looks up a name that follows `before`, together with the names behind it.
    fn look_ahead(
        &mut self,
        io: &mut dyn Io,
        parent: FileId,
        name: String,
        before: String,
        limit: u32,
        then: Then<FileAttr>,
    ) {
        let asked = io.now();
        self.mds_call(
            io,
            MdsRequest::ReadDir { directory: parent, after: before, limit },
            Box::new(move |core, io, reply| {
                let entries = match reply {
                    Ok(MdsReply::Entries { entries, .. }) => entries,
                    _ => Vec::new(),
                };
                let found = entries.iter().find(|entry| entry.name == name).map(|entry| entry.attr.clone());
                core.ahead.came(parent, &name, entries, asked);
                match found {
                    Some(attr) => {
                        let attr = core.overlay(attr);
                        then(core, io, Ok(attr));
                    }
                    None => core.attr_call(io, MdsRequest::Lookup { parent, name }, then),
                }
            }),
        );
    }

    pub(super) fn get_attr(&mut self, io: &mut dyn Io, file: FileId, then: Then<FileAttr>) {
        let now = io.now();
        // The kernel asks right after most `open`s.
        let fresh = self.files.get(&file).and_then(|f| f.fresh_attr(self.recent.touched, now));
        match fresh.filter(|_| self.mds.session_is_sure(now)) {
            Some(attr) => then(self, io, Ok(attr)),
            None => self.attr_call(io, MdsRequest::GetAttr { file }, then),
        }
    }

    pub(super) fn set_attr(
        &mut self,
        io: &mut dyn Io,
        file: FileId,
        change: AttrChange,
        then: Then<FileAttr>,
    ) {
        if change.size_bytes.is_some() {
            return self.truncate(io, file, change, then);
        }
        if let Some(attr) = self.set_attr_here(io, file, &change) {
            return then(self, io, Ok(attr));
        }
        if let (Some(mtime_ns), Some(f)) = (change.mtime_ns, self.files.get_mut(&file)) {
            f.mtime_given(mtime_ns);
        }
        let client = self.mds.client().unwrap_or_default();
        self.attr_call(io, MdsRequest::SetAttr { client, file, change }, then);
    }

    /// Clears the set-uid and set-gid bits of an open file, if it has any.
    pub(super) fn drop_privileges(&mut self, io: &mut dyn Io, file: FileId, then: Then<()>) {
        if self.files.get(&file).is_none_or(|f| f.attr.mode & PRIVILEGES == 0) {
            return then(self, io, Ok(()));
        }
        let change = AttrChange { drops_privileges: true, ..AttrChange::default() };
        self.set_attr(io, file, change, Box::new(move |core, io, result| then(core, io, result.map(|_| ()))));
    }

    pub(super) fn read_dir(
        &mut self,
        io: &mut dyn Io,
        directory: FileId,
        after: String,
        limit: u32,
        then: Then<(Vec<DirEntry>, bool)>,
    ) {
        let (asked, limit) = (io.now(), limit as usize);
        let is_fresh = |kept: &Unlisted| kept.directory == directory && asked.since(kept.asked) < LIFE;
        let kept = self.unlisted.take().filter(is_fresh).and_then(|kept| kept.behind(&after));
        let request = MdsRequest::ReadDir { directory, after, limit: ENTRIES_AT_ONCE };
        let kept = kept.filter(|kept| self.first_enter(&request).is_none() && !self.is_outdated(kept, limit));
        if let Some(kept) = kept {
            let listed = self.listed(kept, limit);
            return then(self, io, Ok(listed));
        }
        let answered: Then<MdsReply> = Box::new(move |core, io, reply| {
            let listed = match reply {
                Ok(MdsReply::Entries { entries, more }) => {
                    Ok(core.listed(Unlisted { directory, asked, entries, more }, limit))
                }
                Ok(other) => Err(unexpected(&other)),
                Err(e) => Err(e),
            };
            then(core, io, listed);
        });
        self.mds_call(io, request, answered);
    }

    /// The first `limit` entries, and whether others follow. If not all fit, all are kept: the kernel may have no room
    /// for the last of these either.
    fn listed(&mut self, all: Unlisted, limit: usize) -> (Vec<DirEntry>, bool) {
        let (mut entries, more) = if all.entries.len() > limit {
            let first = all.entries[..limit].to_vec();
            self.unlisted = Some(all);
            (first, true)
        } else {
            (all.entries, all.more)
        };
        for entry in &mut entries {
            entry.attr = self.overlay(std::mem::take(&mut entry.attr));
        }
        (entries, more)
    }

    /// Whether the kernel may know newer attributes than those of the first `limit` entries: it would truncate files to
    /// their old sizes. Other hosts write to files that are only looked at here.
    fn is_outdated(&self, kept: &Unlisted, limit: usize) -> bool {
        let has_changed = |file: FileId| self.ahead.may_have_changed(file, kept.asked);
        let is_old = |entry: &DirEntry| {
            let file = entry.attr.file;
            let may_have_lost_name = is_linked(&entry.attr) && self.recent.touched >= kept.asked;
            has_changed(file) || may_have_lost_name || self.files.get(&file).is_some_and(File::is_looking)
        };
        has_changed(kept.directory) || kept.entries.iter().take(limit).any(is_old)
    }

    pub(super) fn create(&mut self, io: &mut dyn Io, new: NewFile, then: Then<OpenFile>) {
        if !new.may_wait || !self.row_goes_on_in(new.parent, io.now()) {
            return self.create_now(io, new, then);
        }
        let parent = new.parent;
        let create: Then<()> = Box::new(move |core, io, asked| match asked {
            Err(why) => then(core, io, Err(why)),
            Ok(()) if core.stopping.is_some() => {
                then(core, io, Err(ClientError::Closed("the client is stopping")))
            }
            Ok(()) => core.create_now(io, new, then),
        });
        self.ask_for(io, parent, create);
    }

    fn create_now(&mut self, io: &mut dyn Io, new: NewFile, then: Then<OpenFile>) {
        if new.may_wait
            && let Some(opened) = self.create_here(io, &new)
        {
            return then(self, io, Ok(opened));
        }
        let NewFile { parent, name, mode, uid, gid, exclusive, may_wait } = new.clone();
        let client = self.mds.client().unwrap_or_default();
        let request = MdsRequest::Create {
            client,
            parent,
            name,
            kind: FileKind::File,
            mode: self.mode_to_send(mode),
            uid,
            gid,
            symlink_target: String::new(),
            exclusive,
            open: true,
        };
        self.mds_call(
            io,
            request,
            Box::new(move |core, io, reply| match reply {
                // If the file was lost here, `open` waits for a new lease.
                Ok(MdsReply::Created { attr, lease, .. })
                    if lease.is_none() || core.files.get(&attr.file).is_some_and(|f| f.lost.is_some()) =>
                {
                    core.open(io, attr.file, LeaseMode::Write, then);
                }
                Ok(MdsReply::Created { attr, lease: Some(lease), first, directory }) => {
                    if may_wait && directory.is_some() {
                        core.changed_in(io, parent);
                    }
                    let opened = core.created_open(io, attr, lease, first, directory.is_some());
                    then(core, io, Ok(opened));
                }
                Ok(other) => then(core, io, Err(unexpected(&other))),
                Err(e) if matches!(e.status(), Some(Status::FileBusy | Status::HolderAway)) => {
                    core.open_there(io, new, then);
                }
                Err(e) => {
                    if e.status() == Some(Status::Exists) {
                        core.recent.forget(parent); // Another host has made it.
                    }
                    then(core, io, Err(e));
                }
            }),
        );
    }

    /// The file to be created exists, and another client has it open: waits for it like every `open`.
    fn open_there(&mut self, io: &mut dyn Io, new: NewFile, then: Then<OpenFile>) {
        self.lookup(
            io,
            new.parent,
            new.name.clone(),
            Box::new(move |core, io, found| match found {
                Ok(attr) => core.open(io, attr.file, LeaseMode::Write, then),
                Err(e) if e.status() == Some(Status::NotFound) => core.create(io, new, then),
                Err(e) => then(core, io, Err(e)),
            }),
        );
    }

    /// Removes a name that is not a directory's; this need not be durable until the directory is synced.
    pub(super) fn unlink(&mut self, io: &mut dyn Io, parent: FileId, name: String, then: Then<()>) {
        if self.unlink_here(io, parent, &name) {
            return then(self, io, Ok(()));
        }
        let client = self.mds.client().unwrap_or_default();
        self.mds_call(
            io,
            MdsRequest::Unlink { client, parent, name, directory: false },
            Box::new(move |core, io, reply| {
                if reply.is_ok() {
                    core.changed_in(io, parent);
                }
                then(core, io, reply.map(|_| ()));
            }),
        );
    }

    pub(super) fn make(&mut self, io: &mut dyn Io, new: NewName, then: Then<FileAttr>) {
        let NewName { parent, name, kind, mode, uid, gid, target } = new;
        if name.is_empty() {
            return then(self, io, Err(ClientError::Invalid("empty name")));
        }
        // An older MDS would store the escapes, and older mounts would show them.
        if self.level < wire::FeatureLevel::L4 && wire::name::is_escaped(&target) {
            return then(
                self,
                io,
                Err(ClientError::Invalid("link targets must be UTF-8 below feature level 4")),
            );
        }
        let client = self.mds.client().unwrap_or_default();
        let request = MdsRequest::Create {
            client,
            parent,
            name,
            kind,
            mode: self.mode_to_send(mode),
            uid,
            gid,
            symlink_target: target,
            exclusive: true,
            open: false,
        };
        self.attr_call(io, request, then);
    }
}
