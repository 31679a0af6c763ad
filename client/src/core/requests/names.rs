//! Looks up, lists, makes and removes names.

use super::attributes::{AttrCall, done_with_attr, overlay};
use super::{Answer, delegate, metadata, open, release, sync};
use super::{Ended, Kind, Step, Task, done, done_as, spawn};
use crate::call::OpenFile;
use crate::core::context::Context;
use crate::core::file::Name;
use crate::core::file::is_encrypted;
use crate::core::namespace::{Listing, LookupPlan, NewFile, Scope, is_linked};
use crate::error::{ClientError, Result};
use strum::IntoStaticStr;
use wire::ask::{self, Request as _};
use wire::mds_api::{FileAttr, FileKind, LeaseMode, MdsRequest, PosixChange};
use wire::{FileId, Status};

/// Entries of a directory that are requested at once. With a quarter of it, 1,000 files are listed an eighth slower on two
/// busy cores.
const ENTRIES_AT_ONCE: u32 = 1024;

pub struct Lookup {
    pub parent: FileId,
    name: String,
    /// Names that were fetched ahead don't answer it.
    is_exact: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub enum LookupWait {
    /// The name, together with those behind it.
    Page,
    Name,
}

impl Lookup {
    pub fn new(parent: FileId, name: String) -> Lookup {
        Lookup { parent, name, is_exact: false }
    }

    pub fn exact(parent: FileId, name: String) -> Lookup {
        Lookup { parent, name, is_exact: true }
    }

    fn request(&self) -> MdsRequest {
        MdsRequest::Lookup { parent: self.parent, name: self.name.clone() }
    }
}

impl Kind for Lookup {
    type Wait = LookupWait;

    fn start(&mut self, cx: &mut Context, task: &mut Task) -> Step<Self::Wait> {
        let (directory, request, now) = (self.parent, self.request(), cx.io.now());
        if self.is_exact {
            cx.names.invalidate(Scope::Name(directory, &self.name)); // Or the next lookup could go back to an older answer.
        }
        let is_known = || {
            metadata::local_answer(cx, &request).is_some()
                || cx.names.recent().answer(&request, now).is_some()
        };
        if self.is_exact || self.name == ".." || is_known() {
            return task.ask(cx, request, LookupWait::Name);
        }
        match cx.names.plan_lookup(directory, &self.name, now) {
            // A symbolic link is followed without a further request that could find it outdated, and the removal of one
            // hard link changes the attributes of the others.
            LookupPlan::Known(attr)
                if cx.files.get(attr.file).is_none()
                    && attr.kind != FileKind::Symlink
                    && !is_linked(&attr) =>
            {
                done(cx.names.recent().newest(*attr))
            }
            LookupPlan::After(after, limit) => {
                task.ask(cx, MdsRequest::ReadDir { directory, after, limit }, LookupWait::Page)
            }
            LookupPlan::Known(_) | LookupPlan::Alone => task.ask(cx, request, LookupWait::Name),
        }
    }

    fn resume(
        &mut self,
        cx: &mut Context,
        task: &mut Task,
        wait: Self::Wait,
        ended: Ended,
    ) -> Step<Self::Wait> {
        if wait == LookupWait::Name {
            return done_with_attr::<ask::Lookup, _>(cx, ended);
        }
        let (entries, _) = ended.reply::<ask::ReadDir>().unwrap_or_default();
        let found = entries.iter().find(|entry| entry.name == self.name).map(|entry| entry.attr.clone());
        cx.names.fetched_ahead(self.parent, &self.name, entries, task.began());
        match found {
            Some(attr) => done(overlay(cx, attr)),
            None => task.ask(cx, self.request(), LookupWait::Name),
        }
    }
}

pub struct ReadDir {
    pub directory: FileId,
    pub after: String,
    pub limit: u32,
}

impl ReadDir {
    fn list(&self, cx: &mut Context, all: Listing) -> Step<Answer> {
        let (mut entries, more) = cx.names.list(all, self.limit as usize);
        entries.iter_mut().for_each(|entry| entry.attr = overlay(cx, std::mem::take(&mut entry.attr)));
        done((entries, more))
    }
}

impl Kind for ReadDir {
    type Wait = Answer;

    fn start(&mut self, cx: &mut Context, task: &mut Task) -> Step<Self::Wait> {
        let directory = self.directory;
        let is_shared_read = |file| cx.files.is(file, |f| f.lease().is_shared_read());
        let kept = cx.names.take_unlisted(
            (directory, &self.after, self.limit as usize),
            cx.io.now(),
            is_shared_read,
        );
        let request =
            MdsRequest::ReadDir { directory, after: std::mem::take(&mut self.after), limit: ENTRIES_AT_ONCE };
        match kept.filter(|_| cx.delegations.prerequisite(cx.names, cx.files, &request).is_none()) {
            Some(kept) => self.list(cx, kept),
            None => task.ask(cx, request, Answer),
        }
    }

    fn resume(&mut self, cx: &mut Context, task: &mut Task, _: Self::Wait, ended: Ended) -> Step<Self::Wait> {
        let (entries, more) = ended.reply::<ask::ReadDir>()?;
        self.list(cx, Listing { directory: self.directory, asked: task.began(), entries, more })
    }
}

fn create_request(
    parent: FileId,
    new: &NewFile,
    kind: FileKind,
    symlink_target: String,
    open: bool,
) -> ask::Create {
    let NewFile { mode, uid, gid, exclusive, .. } = *new;
    let (client, name) = (Default::default(), new.name.clone());
    ask::Create { client, parent, name, kind, mode, uid, gid, symlink_target, exclusive, open }
}

/// The request that makes a directory, a symbolic link, or a file that is not opened.
pub fn make(parent: FileId, new: &NewFile, kind: FileKind, target: String) -> Result<AttrCall> {
    if new.name.is_empty() {
        return Err(ClientError::Invalid("empty name"));
    }
    Ok(AttrCall::create(create_request(parent, new, kind, target, false)))
}

/// Creates a file, or finds that it exists, and opens it for writing.
pub struct Create {
    pub parent: FileId,
    pub new: NewFile,
    /// While a new file is removed that can't be opened.
    pub refusal: Option<Box<crate::error::ClientError>>,
}

#[derive(Clone, Copy, PartialEq, Eq, IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub enum CreateWait {
    Delegation,
    Answer,
    /// The file exists, and another client has it open.
    Lookup,
    Open,
    /// It is new, and encrypted: its lease is taken with its key.
    OpenNew,
    Remove,
}

impl Create {
    fn create(&self, cx: &mut Context, task: &Task) -> Step<CreateWait> {
        if let Some(opened) = self.create_locally(cx) {
            return done(opened);
        }
        task.ask(
            cx,
            create_request(self.parent, &self.new, FileKind::File, String::new(), true).into_message(),
            CreateWait::Answer,
        )
    }

    fn create_locally(&self, cx: &mut Context) -> Option<OpenFile> {
        let (parent, time) = (self.parent, (cx.io.now(), cx.wall_ns()));
        let may = self.new.may_wait && cx.is_sure();
        let spare = may.then(|| cx.delegations.create(cx.names, (parent, &self.new), time))??;
        let opened = open::created(cx, spare.attr, spare.lease, Some(Box::new(spare.first)), true);
        cx.files[opened.handle.file].name = Name::local(parent);
        cx.files.update_record(opened.handle.file);
        spawn(cx, delegate::Delegate { directory: parent });
        delegate::enter_soon(cx, parent);
        Some(opened)
    }

    fn answered(&self, cx: &mut Context, task: &Task, reply: Result<ask::Created>) -> Step<CreateWait> {
        match reply {
            Ok(ask::Created { attr, lease, first, directory }) => {
                if is_encrypted(&attr) {
                    let wait = if directory.is_some() { CreateWait::OpenNew } else { CreateWait::Open };
                    return task.call(cx, open::Open::new(attr.file, LeaseMode::Write), wait);
                }
                // A lease that is lost or being changed here has to be asked for like any other.
                let is_in_flux = cx.files.is(attr.file, |f| f.lease().is_lost() || f.lease().is_changing());
                let Some(lease) = lease.filter(|_| !is_in_flux) else {
                    return task.call(cx, open::Open::new(attr.file, LeaseMode::Write), CreateWait::Open);
                };
                if self.new.may_wait && directory.is_some() {
                    delegate::changed_in(cx, self.parent);
                }
                done(open::created(cx, attr, lease, first, directory.is_some()))
            }
            Err(why) if matches!(why.status(), Some(Status::FileBusy | Status::HolderAway)) => {
                task.call(cx, Lookup::new(self.parent, self.new.name.clone()), CreateWait::Lookup)
            }
            Err(why) => {
                if why.status() == Some(Status::Exists) {
                    cx.names.invalidate(Scope::Directory(self.parent)); // Another host has made it.
                }
                Err(why)
            }
        }
    }
}

impl Kind for Create {
    type Wait = CreateWait;

    fn start(&mut self, cx: &mut Context, task: &mut Task) -> Step<Self::Wait> {
        if self.new.may_wait && cx.delegations.row_goes_on_in(cx.names, self.parent, cx.io.now()) {
            return task.call(cx, delegate::Delegate { directory: self.parent }, CreateWait::Delegation);
        }
        self.create(cx, task)
    }

    fn resume(
        &mut self,
        cx: &mut Context,
        task: &mut Task,
        wait: Self::Wait,
        ended: Ended,
    ) -> Step<Self::Wait> {
        match wait {
            CreateWait::Delegation => {
                ended.status().and(cx.check_running()).and_then(|()| self.create(cx, task))
            }
            CreateWait::Answer => self.answered(cx, task, ended.reply::<ask::Create>()),
            CreateWait::Lookup => match ended.result::<FileAttr>() {
                Err(why) if why.status() == Some(Status::NotFound) => self.start(cx, task),
                found => task.call(cx, open::Open::new(found?.file, LeaseMode::Write), CreateWait::Open),
            },
            CreateWait::Open => done_as(ended),
            CreateWait::OpenNew => match ended.result::<OpenFile>() {
                Err(why) if why.status() == Some(Status::NoKey) => {
                    self.refusal = Some(Box::new(why));
                    task.call(
                        cx,
                        Unlink { parent: self.parent, name: self.new.name.clone(), file: None },
                        CreateWait::Remove,
                    )
                }
                opened => done(opened?),
            },
            CreateWait::Remove => Err(*self.refusal.take().expect("it was stored before the wait")),
        }
    }
}

pub struct CreateUnnamed {
    pub parent: FileId,
    pub mode: u32,
    pub uid: u32,
    pub gid: u32,
}

impl Kind for CreateUnnamed {
    type Wait = CreateWait;

    fn start(&mut self, cx: &mut Context, task: &mut Task) -> Step<Self::Wait> {
        let CreateUnnamed { parent, mode, uid, gid } = *self;
        task.ask(cx, PosixChange::CreateUnnamed { parent, mode, uid, gid }.request(), CreateWait::Answer)
    }

    fn resume(
        &mut self,
        cx: &mut Context,
        task: &mut Task,
        wait: Self::Wait,
        ended: Ended,
    ) -> Step<Self::Wait> {
        if wait == CreateWait::Open {
            return done_as(ended);
        }
        let ask::Created { attr, lease, first, .. } = ended.reply::<ask::CreateUnnamed>()?;
        match lease.filter(|_| cx.files.get(attr.file).is_none()) {
            _ if is_encrypted(&attr) => {
                task.call(cx, open::Open::new(attr.file, LeaseMode::Write), CreateWait::Open)
            }
            Some(lease) => done(open::created(cx, attr, lease, first, true)),
            None => {
                Err(ClientError::Io { detail: "a new unnamed file has no lease, or is open already".into() })
            }
        }
    }
}

pub struct Link {
    pub file: FileId,
    pub parent: FileId,
    pub name: String,
}

#[derive(Clone, Copy, PartialEq, Eq, IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub enum ChangeWait {
    /// The MDS must hear of earlier writes first.
    EarlierWrites,
    Answer,
}

impl Kind for Link {
    type Wait = ChangeWait;

    fn start(&mut self, cx: &mut Context, task: &mut Task) -> Step<Self::Wait> {
        // Other hosts must find an unnamed file with all that was written to it.
        task.call(cx, sync::TellWritten { file: self.file }, ChangeWait::EarlierWrites)
    }

    fn resume(
        &mut self,
        cx: &mut Context,
        task: &mut Task,
        wait: Self::Wait,
        ended: Ended,
    ) -> Step<Self::Wait> {
        if wait == ChangeWait::Answer {
            let attr = ended.reply::<ask::Link>()?.attr;
            if cx.delegations.has_row(self.parent) && !cx.delegations.holds(self.parent) {
                delegate::changed_in(cx, self.parent);
            }
            return done(overlay(cx, attr));
        }
        ended.status()?;
        let (file, parent, name) = (self.file, self.parent, std::mem::take(&mut self.name));
        task.ask(cx, PosixChange::Link { file, parent, name }.request(), ChangeWait::Answer)
    }
}

/// Removes a name that is not a directory's. This need not be durable until the directory is synced.
pub struct Unlink {
    pub parent: FileId,
    pub name: String,
    pub file: Option<FileId>,
}

impl Kind for Unlink {
    type Wait = Answer;

    fn start(&mut self, cx: &mut Context, task: &mut Task) -> Step<Self::Wait> {
        let (parent, name, time) = (self.parent, std::mem::take(&mut self.name), (cx.io.now(), cx.wall_ns()));
        // Only the MDS knows whether a file that is being written is a volume, whose removal it refuses.
        let is_written = self.file.is_some_and(|file| cx.files.is(file, |f| f.users.has_write_handles()));
        if cx.is_sure() && !is_written && cx.delegations.unlink(cx.names, parent, &name, time) {
            delegate::enter_soon(cx, parent);
            return done(());
        }
        task.ask(
            cx,
            MdsRequest::Unlink { client: Default::default(), parent, name, directory: false },
            Answer,
        )
    }

    fn resume(&mut self, cx: &mut Context, _: &mut Task, _: Self::Wait, ended: Ended) -> Step<Self::Wait> {
        ended.status()?;
        done(delegate::changed_in(cx, self.parent))
    }
}

/// A request that a program has made for the MDS itself.
pub struct RawCall(Option<Box<MdsRequest>>);

impl RawCall {
    pub fn new(request: MdsRequest) -> RawCall {
        RawCall(Some(Box::new(request)))
    }

    fn ask(&mut self, cx: &mut Context, task: &Task) -> Step<ChangeWait> {
        task.ask(cx, *self.0.take().expect("it is sent once"), ChangeWait::Answer)
    }
}

impl Kind for RawCall {
    type Wait = ChangeWait;

    fn start(&mut self, cx: &mut Context, task: &mut Task) -> Step<Self::Wait> {
        match self.0.as_deref().expect("it starts once") {
            // Writes take capabilities away.
            MdsRequest::SetXattr { file, .. } => {
                return task.call(cx, sync::TellWritten { file: *file }, ChangeWait::EarlierWrites);
            }
            // A new file replaces one that other hosts read. Without a lease they could not keep it from being replaced
            // in turn.
            MdsRequest::Rename { to_parent, to_name, .. }
                if !cx.names.recent().lacks_name(*to_parent, to_name) =>
            {
                release::lingering(cx);
            }
            _ => {}
        }
        self.ask(cx, task)
    }

    fn resume(
        &mut self,
        cx: &mut Context,
        task: &mut Task,
        wait: Self::Wait,
        ended: Ended,
    ) -> Step<Self::Wait> {
        if wait == ChangeWait::Answer { done_as(ended) } else { self.ask(cx, task) }
    }
}
