//! Names for callers that cache them, as the kernel does: lookups that are exact, and checks that a cached path still
//! leads where it did. With these an `open` finds what other hosts have finished before it.
//!
//! Invariants:
//! - that a name is absent, and which symbolic link it is, is true at some moment during the call, for the whole path:
//!   no `open` follows that could check it;
//! - only a delegation replaces a request: nobody else changes names in a delegated directory, or moves a directory
//!   above it;
//! - a pinned file is open, so it stays if its name is replaced. The pin ends by [`PIN_TIMEOUT`] at the latest.

use super::{Answer, PathCheck, delegate, metadata, names, open};
use super::{Ended, Kind, Step, Task, done, spawn, waits};
use crate::call::{Dentry, Freshness, OpenFile, Permissions, Walked};
use crate::core::actions::Action;
use crate::core::context::Context;
use crate::core::file::Pages;
use crate::core::namespace::Scope;
use shards::Timestamp;
use shards::mutant::{Mutant, on};
use std::collections::VecDeque;
use std::time::Duration;
use strum::IntoStaticStr;
use wire::ROOT;
use wire::ask;
use wire::mds_api::{FileAttr, FileKind, LeaseMode, MdsRequest};
use wire::{FileId, LeaseId, Status};

const PIN_TIMEOUT: Duration = Duration::from_secs(2);
/// How often a name is looked up again because its file was gone before it could be opened.
pub const MAX_OPEN_RACES: u32 = 200;

/// The dentry and those above it, up to a directory that has no name in `path`, or several.
fn chain_from<'a>(deepest: &'a Dentry, path: &'a [Dentry]) -> Vec<&'a Dentry> {
    let above = |below: &&Dentry| {
        let mut names = path.iter().filter(|dentry| dentry.file == below.parent);
        names.next().filter(|_| names.next().is_none())
    };
    // Renames by other hosts can leave a cycle.
    std::iter::successors(Some(deepest), above).take(path.len()).collect()
}

/// The request that walks down a chain. That of a program with a working directory seldom begins at the root.
fn resolve(chain: &[&Dentry]) -> MdsRequest {
    let path = chain.iter().rev().flat_map(|dentry| ["/", &*dentry.name]).collect();
    match chain.last().expect("a chain has a dentry").parent {
        ROOT => MdsRequest::Resolve { path },
        directory => MdsRequest::ResolveFrom { directory, path },
    }
}

/// The requests that check a path: one for each chain in it.
fn checks_for(cx: &Context, path: &[Dentry]) -> Vec<CheckName> {
    let is_sure = cx.is_sure();
    let is_ours = |dentry: &Dentry| {
        let is_delegated = |directory: FileId| cx.names.recent().delegated(directory).is_some();
        is_delegated(dentry.parent)
            || cx.names.recent().is_unmoved(dentry.file)
            || cx.delegations.keeps(dentry)
    };
    let mut unsure: VecDeque<&Dentry> = path.iter().filter(|dentry| !(is_sure && is_ours(dentry))).collect();
    let mut checks = Vec::new();
    while let Some(deepest @ Dentry { parent, name, file }) = unsure.pop_front() {
        // A name in a held directory may not be entered yet.
        let chain = if cx.delegations.holds(*parent) { Vec::new() } else { chain_from(deepest, path) };
        let others = unsure.len();
        unsure.retain(|dentry| !chain.contains(dentry));
        let request = match unsure.len() == others {
            true => MdsRequest::Lookup { parent: *parent, name: name.to_string() },
            false => resolve(&chain),
        };
        checks.push(CheckName { request: Some(Box::new(request)), file: *file });
    }
    checks
}

/// Checks that a request still finds this file.
pub struct CheckName {
    request: Option<Box<MdsRequest>>,
    file: FileId,
}

impl Kind for CheckName {
    type Wait = Answer;

    fn start(&mut self, cx: &mut Context, task: &mut Task) -> Step<Self::Wait> {
        match *self.request.take().expect("it starts once") {
            // It needs no name that is still to be entered, so delegations stay.
            request @ (MdsRequest::Resolve { .. } | MdsRequest::ResolveFrom { .. }) => {
                metadata::send(cx, task, request, Answer)
            }
            request => task.ask(cx, request, Answer),
        }
    }

    fn resume(&mut self, _: &mut Context, _: &mut Task, _: Self::Wait, ended: Ended) -> Step<Self::Wait> {
        // `Resolve` has the same answer.
        let end = match ended.reply::<ask::Lookup>() {
            Ok(attr) => Some(attr).filter(|attr| attr.file == self.file),
            Err(why) if matches!(why.status(), Some(Status::NotFound | Status::NotDirectory)) => None,
            Err(why) => return Err(why),
        };
        done(PathCheck { is_valid: end.is_some(), end })
    }
}

/// Checks that each of the dentries, the deepest first, still names its file.
#[derive(Default)]
pub struct CheckPath {
    path: Vec<Dentry>,
    /// The delegations on the path when the check began.
    leases: Vec<LeaseId>,
    unanswered: usize,
    is_stale: bool,
    end: Option<Box<FileAttr>>,
}

fn check_path<W>(cx: &mut Context, task: &Task, path: Vec<Dentry>, wait: W) -> Step<W> {
    task.call(cx, CheckPath { path, ..CheckPath::default() }, wait)
}

impl Kind for CheckPath {
    type Wait = Answer;

    fn start(&mut self, cx: &mut Context, task: &mut Task) -> Step<Self::Wait> {
        let checks = checks_for(cx, &self.path);
        if checks.is_empty() || on(Mutant::TrustCachedPaths) {
            return done(PathCheck { is_valid: true, end: None });
        }
        (self.leases, self.unanswered) = (cx.delegations.leases_on(&self.path), checks.len());
        checks.into_iter().for_each(|check| task.call_beside(cx, check));
        waits(Answer)
    }

    fn resume(&mut self, cx: &mut Context, _: &mut Task, _: Self::Wait, ended: Ended) -> Step<Self::Wait> {
        let PathCheck { is_valid, end } = ended.result()?;
        self.end = end.filter(|end| end.file == self.path[0].file).map(Box::new).or(self.end.take());
        (self.is_stale, self.unanswered) = (self.is_stale || !is_valid, self.unanswered - 1);
        if self.unanswered > 0 {
            return waits(Answer);
        }
        if !self.is_stale {
            cx.delegations.path_checked(&self.leases, &self.path);
        }
        done(PathCheck { is_valid: !self.is_stale, end: self.end.take().map(|end| *end) })
    }
}

pub struct Revalidate {
    pub path: Vec<Dentry>,
    pub permissions: Option<Permissions>,
}

impl Kind for Revalidate {
    type Wait = Answer;

    fn start(&mut self, cx: &mut Context, task: &mut Task) -> Step<Self::Wait> {
        check_path(cx, task, std::mem::take(&mut self.path), Answer)
    }

    fn resume(&mut self, _: &mut Context, _: &mut Task, _: Self::Wait, ended: Ended) -> Step<Self::Wait> {
        let PathCheck { is_valid, end } = ended.result()?;
        let both = self.permissions.zip(end.as_ref().map(Permissions::of));
        done(is_valid && both.is_none_or(|(known, now)| known.file != now.file || known == now))
    }
}

/// Looks up a name in `parent`, which the caller has reached by the cached `path`.
pub struct Walk {
    pub parent: FileId,
    name: String,
    /// Until it is checked.
    path: Vec<Dentry>,
    freshness: Freshness,
    /// The symbolic link that was found, while the path is checked.
    link: Option<Box<FileAttr>>,
}

#[derive(Clone, Copy, IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub enum Wait {
    Delegation,
    /// The name is absent unless its directory has changed, and the check of the path tells that too.
    Directory {
        asked: Timestamp,
    },
    Name,
    Path,
}

impl Walk {
    pub fn new(parent: FileId, name: String, path: Vec<Dentry>, freshness: Freshness) -> Walk {
        Walk { parent, name, path, freshness, link: None }
    }

    fn check_directory(&mut self, cx: &mut Context, task: &Task) -> Step<Wait> {
        let asked = cx.io.now();
        check_path(cx, task, std::mem::take(&mut self.path), Wait::Directory { asked })
    }

    fn look_up(&mut self, cx: &mut Context, task: &Task) -> Step<Wait> {
        let (parent, name) = (self.parent, std::mem::take(&mut self.name));
        match self.freshness {
            Freshness::Cached => task.call(cx, names::Lookup::new(parent, name), Wait::Name),
            Freshness::Exact => task.call(cx, names::Lookup::exact(parent, name), Wait::Name),
            Freshness::Pinned { owner } => {
                task.call(cx, LookupAndPin { parent, name, owner, races: 0, found: None }, Wait::Name)
            }
        }
    }
}

impl Kind for Walk {
    type Wait = Wait;

    fn start(&mut self, cx: &mut Context, task: &mut Task) -> Step<Self::Wait> {
        if !cx.names.recent().lacks_name(self.parent, &self.name) {
            return self.look_up(cx, task);
        }
        // The name is probably about to be created. If the directory is delegated first, one check of the path serves all
        // its files.
        if cx.delegations.row_goes_on_in(cx.names, self.parent, cx.io.now()) {
            return task.call(cx, delegate::Delegate { directory: self.parent }, Wait::Delegation);
        }
        self.check_directory(cx, task)
    }

    fn resume(
        &mut self,
        cx: &mut Context,
        task: &mut Task,
        wait: Self::Wait,
        ended: Ended,
    ) -> Step<Self::Wait> {
        match wait {
            Wait::Delegation => ended.status().and_then(|()| self.check_directory(cx, task)),
            Wait::Directory { asked } => {
                let PathCheck { is_valid: true, end } = ended.result()? else { return done(Walked::Stale) };
                let directory =
                    end.filter(|end| end.file == self.parent && !cx.delegations.holds(self.parent));
                match directory.is_some_and(|directory| cx.names.still_lacks(directory, &self.name, asked)) {
                    true => done(Walked::Absent),
                    false => self.look_up(cx, task),
                }
            }
            Wait::Name => {
                self.link = match ended.result::<FileAttr>() {
                    Ok(attr) if attr.kind != FileKind::Symlink => return done(Walked::Found(attr)),
                    Err(why) if why.status() == Some(Status::NotFound) => None,
                    link => Some(Box::new(link?)),
                };
                check_path(cx, task, std::mem::take(&mut self.path), Wait::Path)
            }
            Wait::Path => done(match ended.result::<PathCheck>()?.is_valid {
                true => self.link.take().map_or(Walked::Absent, |link| Walked::Found(*link)),
                false => Walked::Stale,
            }),
        }
    }
}

/// Looks a name up, and keeps its file open in place of the owner's last one.
pub struct LookupAndPin {
    pub parent: FileId,
    name: String,
    owner: u64,
    races: u32,
    /// While the file is opened.
    found: Option<Box<FileAttr>>,
}

#[derive(Clone, Copy, PartialEq, Eq, IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub enum PinWait {
    Name,
    Open,
}

impl Kind for LookupAndPin {
    type Wait = PinWait;

    fn start(&mut self, cx: &mut Context, task: &mut Task) -> Step<Self::Wait> {
        task.call(cx, names::Lookup::exact(self.parent, self.name.clone()), PinWait::Name)
    }

    fn resume(&mut self, cx: &mut Context, task: &mut Task, _: Self::Wait, ended: Ended) -> Step<Self::Wait> {
        let Some(found) = self.found.take() else {
            let attr: FileAttr = ended.result()?;
            if attr.kind != FileKind::File || cx.is_stopping {
                return done(attr);
            }
            let open = open::Open::new(attr.file, LeaseMode::Look);
            self.found = Some(Box::new(attr));
            return task.call(cx, open, PinWait::Open);
        };
        match ended.result::<OpenFile>() {
            Ok(opened) => {
                let (owner, pin) = (self.owner, task.id());
                if let Some(f) = cx.files.get_mut(found.file).filter(|_| opened.may_have_changed) {
                    f.coherence.note_may_have_changed(); // The next program that opens it must hear of that.
                }
                unpin(cx, owner);
                cx.pins.add(owner, found.file, pin);
                cx.after(PIN_TIMEOUT, Action::Unpin { owner, pin });
                done(FileAttr { links: found.links, ..opened.attr })
            }
            Err(why) if why.status() == Some(Status::NotFound) && self.races < MAX_OPEN_RACES => {
                self.races += 1;
                self.start(cx, task)
            }
            // The caller's own `open` reports the reason.
            Err(_) => done(*found),
        }
    }
}

pub fn unpin(cx: &mut Context, owner: u64) {
    let Some((file, pages)) =
        cx.pins.remove(owner).and_then(|file| Some((file, cx.files.get(file)?.coherence.pages())))
    else {
        return;
    };
    spawn(cx, open::Close::new(file, LeaseMode::Look));
    // Unlike the `open` of a program, a pin has not made the kernel drop its pages.
    let coherence = &mut cx.files[file].coherence;
    if (pages, coherence.pages()) == (Pages::Unknown, Pages::Good) {
        coherence.set_pages(Pages::Unknown);
    }
}

/// Drops what is cached of names and attributes. Returns the open files that other hosts may have written to.
pub fn drop_caches(cx: &mut Context) -> Vec<FileId> {
    cx.names.invalidate(Scope::All(cx.io.now()));
    cx.files.active_ids(|f| f.lease().is_shared_read())
}
