//! Names for callers that cache them, as the kernel does: lookups that are exact, and checks that a cached path still
//! leads where it did. With these an `open` finds what other hosts have finished before it.
//!
//! Invariants:
//! - that a name is absent, and which symbolic link it is, is true at some moment during the call, for the whole path:
//!   no `open` follows that could check it;
//! - only a delegation replaces a request: nobody else changes names in a delegated directory, or (from feature level 2
//!   on) moves a directory above it;
//! - a pinned file is open, so it stays if its name is replaced. The pin ends by [`PIN_TIMEOUT`] at the latest.

use crate::call::{Dentry, Freshness, OpenFile, Walked};
use crate::core::file::Pages;
use crate::core::mds::unexpected;
use crate::core::{ClientCore, Then};
use crate::error::{ClientError, Result};
use shards::Io;
use shards::sabotage::{Sabotage, on};
use shards::sorted::SortedMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use wire::mds_api::{FileAttr, FileKind, LeaseMode, MdsReply, MdsRequest};
use wire::{FeatureLevel, FileId, ROOT, Status};

const PIN_TIMEOUT: Duration = Duration::from_secs(2);
/// How often a name is looked up again because its file was gone before it could be opened.
pub(crate) const MAX_OPEN_RACES: u32 = 200;

/// The pinned file of each owner, and the number of the pin.
pub(in crate::core) type Pins = SortedMap<u64, (FileId, u64)>;

/// The result of checking a path.
pub(in crate::core) struct Checked {
    pub is_valid: bool,
    /// The attributes of the file at its end, if the MDS has just sent them.
    end: Option<FileAttr>,
}

/// A check whose requests are in flight.
struct Check {
    unanswered: usize,
    result: Result<Checked>,
    then: Option<Then<Checked>>,
}

/// The path from the root, if `dentries` lead there without a gap.
fn absolute(dentries: &[Dentry]) -> Option<String> {
    let is_chain = dentries.windows(2).all(|pair| pair[0].parent == pair[1].file);
    let names = dentries.iter().rev().flat_map(|dentry| ["/", &*dentry.name]);
    (is_chain && dentries.last()?.parent == ROOT).then(|| names.collect())
}

fn is_missing(error: &ClientError) -> bool {
    matches!(error.status(), Some(Status::NotFound | Status::NotDirectory))
}

impl ClientCore {
    /// Checks that each of the dentries, the deepest first, still names its file.
    pub(in crate::core) fn revalidate(&mut self, io: &mut dyn Io, path: Vec<Dentry>, then: Then<Checked>) {
        let requests = self.checks_for(io, &path);
        let valid = Ok(Checked { is_valid: true, end: None });
        if requests.is_empty() || on(Sabotage::TrustCachedPaths) {
            return then(self, io, valid);
        }
        let (end, asked) = (path[0].file, io.now());
        let held = self.delegations.leases_on(&path);
        let then: Then<Checked> = Box::new(move |core, io, checked| {
            if checked.as_ref().is_ok_and(|checked| checked.is_valid) {
                core.delegations.path_checked(&held, &path, asked);
            }
            then(core, io, checked);
        });
        let check =
            Arc::new(Mutex::new(Check { unanswered: requests.len(), result: valid, then: Some(then) }));
        for (request, file) in requests {
            let check = check.clone();
            let answered: Then<MdsReply> = Box::new(move |core, io, reply| {
                let mut check = check.lock().expect("no panic under this lock");
                match (reply, &mut check.result) {
                    (_, Err(_)) => {}
                    (Ok(MdsReply::Attr(attr)), Ok(checked)) if attr.file != file => checked.is_valid = false,
                    (Ok(MdsReply::Attr(attr)), Ok(checked)) if file == end => checked.end = Some(attr),
                    (Ok(MdsReply::Attr(_)), _) => {}
                    (Ok(other), result) => *result = Err(unexpected(&other)),
                    (Err(error), Ok(checked)) if is_missing(&error) => checked.is_valid = false,
                    (Err(error), result) => *result = Err(error),
                }
                check.unanswered -= 1;
                if check.unanswered == 0 {
                    let then = check.then.take().expect("each request is answered once");
                    let result = std::mem::replace(&mut check.result, Err(ClientError::Closed("taken")));
                    drop(check);
                    then(core, io, result);
                }
            });
            match request {
                // It needs no name that is still to be entered, so delegations stay.
                MdsRequest::Resolve { .. } => self.mds_ask(io, request, answered),
                _ => self.mds_call(io, request, answered),
            }
        }
    }

    /// The requests that check a path, each with the file that it must find: one if the path starts at the root.
    fn checks_for(&self, io: &dyn Io, path: &[Dentry]) -> Vec<(MdsRequest, FileId)> {
        let now = io.now();
        let is_sure = self.mds.session_is_sure(now);
        let is_ours = |dentry: &Dentry| {
            let is_delegated = |directory: FileId| self.recent.delegated(directory).is_some();
            // A directory is delegated only if its ctime shows that it was never renamed.
            is_delegated(dentry.parent)
                || self.level >= FeatureLevel::L2 && is_delegated(dentry.file)
                || self.delegations.keeps(dentry, self.level, now)
        };
        let unsure: Vec<usize> = (0..path.len()).filter(|at| !(is_sure && is_ours(&path[*at]))).collect();
        if let [deepest, _, ..] = unsure[..]
            && !self.delegations.holds(path[deepest].parent)
            && (self.mds.subtree.is_none() || self.level >= FeatureLevel::L3)
            && let Some(absolute) = absolute(&path[deepest..])
        {
            return vec![(MdsRequest::Resolve { path: absolute }, path[deepest].file)];
        }
        let lookup = |Dentry { parent, name, file }: &Dentry| {
            (MdsRequest::Lookup { parent: *parent, name: name.to_string() }, *file)
        };
        unsure.into_iter().map(|at| lookup(&path[at])).collect()
    }

    /// Looks up a name in `parent`, which the caller has reached by the cached `path`.
    pub(in crate::core) fn walk(
        &mut self,
        io: &mut dyn Io,
        parent: FileId,
        name: String,
        path: Vec<Dentry>,
        freshness: Freshness,
        then: Then<Walked>,
    ) {
        if !self.recent.lacks_name(parent, &name) {
            return self.walk_unknown(io, parent, name, path, freshness, then);
        }
        // The name is probably about to be created. If the directory is delegated first, one check of the path serves
        // all its files.
        if self.row_goes_on_in(parent, io.now()) {
            let go_on: Then<()> = Box::new(move |core, io, asked| match asked {
                Ok(()) => core.walk_absent(io, parent, name, path, freshness, then),
                Err(why) => then(core, io, Err(why)),
            });
            return self.ask_for(io, parent, go_on);
        }
        self.walk_absent(io, parent, name, path, freshness, then);
    }

    /// The name is absent unless its directory has changed, and the check of the path tells that too.
    fn walk_absent(
        &mut self,
        io: &mut dyn Io,
        parent: FileId,
        name: String,
        path: Vec<Dentry>,
        freshness: Freshness,
        then: Then<Walked>,
    ) {
        let asked = io.now();
        let checked: Then<Checked> = Box::new(move |core, io, checked| match checked {
            Err(why) => then(core, io, Err(why)),
            Ok(Checked { is_valid: false, .. }) => then(core, io, Ok(Walked::Stale)),
            Ok(Checked { end, .. }) => {
                let directory = end.filter(|end| end.file == parent && !core.delegations.holds(parent));
                if directory.is_some_and(|directory| core.recent.still_lacks(directory, &name, asked)) {
                    return then(core, io, Ok(Walked::Absent));
                }
                core.walk_unknown(io, parent, name, Vec::new(), freshness, then);
            }
        });
        self.revalidate(io, path, checked);
    }

    fn walk_unknown(
        &mut self,
        io: &mut dyn Io,
        parent: FileId,
        name: String,
        path: Vec<Dentry>,
        freshness: Freshness,
        then: Then<Walked>,
    ) {
        let found: Then<FileAttr> = Box::new(move |core, io, found| {
            let walked = match found {
                Ok(attr) if attr.kind != FileKind::Symlink => return then(core, io, Ok(Walked::Found(attr))),
                Ok(link) => Walked::Found(link),
                Err(error) if error.status() == Some(Status::NotFound) => Walked::Absent,
                Err(error) => return then(core, io, Err(error)),
            };
            let checked: Then<Checked> = Box::new(move |core, io, checked| {
                then(core, io, checked.map(|checked| if checked.is_valid { walked } else { Walked::Stale }));
            });
            core.revalidate(io, path, checked);
        });
        match freshness {
            Freshness::Cached => self.lookup(io, parent, name, found),
            Freshness::Exact => self.lookup_exact(io, parent, name, found),
            Freshness::Pinned { owner } => {
                self.lookup_and_pin(io, parent, name, owner, MAX_OPEN_RACES, found)
            }
        }
    }

    fn lookup_and_pin(
        &mut self,
        io: &mut dyn Io,
        parent: FileId,
        name: String,
        owner: u64,
        tries: u32,
        then: Then<FileAttr>,
    ) {
        let again = name.clone();
        let pin: Then<FileAttr> = Box::new(move |core, io, found| {
            let attr = match found {
                Ok(attr) if attr.kind == FileKind::File && core.stopping.is_none() => attr,
                other => return then(core, io, other),
            };
            let file = attr.file;
            let opened: Then<OpenFile> = Box::new(move |core, io, opened| match opened {
                Ok(opened) => {
                    core.pin(io, owner, &opened);
                    then(core, io, Ok(FileAttr { links: attr.links, ..opened.attr }));
                }
                Err(error) if error.status() == Some(Status::NotFound) && tries > 0 => {
                    core.lookup_and_pin(io, parent, again, owner, tries - 1, then);
                }
                // The caller's own `open` reports the reason.
                Err(_) => then(core, io, Ok(attr)),
            });
            core.open(io, file, LeaseMode::Look, opened);
        });
        self.lookup_exact(io, parent, name, pin);
    }

    /// Keeps a file that was opened for this purpose, in place of the owner's last one.
    fn pin(&mut self, io: &mut dyn Io, owner: u64, opened: &OpenFile) {
        let file = opened.handle.file;
        if let Some(f) = self.files.get_mut(&file) {
            f.may_have_changed |= opened.may_have_changed; // The next program that opens it must hear of that.
        }
        self.unpin(io, owner);
        let number = self.next_id();
        self.pins.insert(owner, (file, number));
        self.after(
            io,
            PIN_TIMEOUT,
            Box::new(move |core, io| {
                if core.pins.get(&owner) == Some(&(file, number)) {
                    core.unpin(io, owner);
                }
            }),
        );
    }

    pub(in crate::core) fn unpin(&mut self, io: &mut dyn Io, owner: u64) {
        let Some((file, _)) = self.pins.remove(&owner) else { return };
        let were_unknown = self.files.get(&file).is_some_and(|f| f.pages == Pages::Unknown);
        self.close(io, file, LeaseMode::Look, Box::new(|_, _, _| ()));
        // Unlike the `open` of a program, a pin has not made the kernel drop its pages.
        if let Some(f) = self.files.get_mut(&file).filter(|f| were_unknown && f.pages == Pages::Good) {
            f.pages = Pages::Unknown;
        }
    }

    /// Drops what is cached of names and attributes. Returns the open files that other hosts may have written to.
    pub(in crate::core) fn drop_caches(&mut self, io: &dyn Io) -> Vec<FileId> {
        let now = io.now();
        self.caches_dropped = now;
        self.recent.doubt_all(now);
        self.ahead.forget_all(now);
        self.files.iter().filter(|(_, f)| f.is_looking()).map(|(file, _)| *file).collect()
    }
}
