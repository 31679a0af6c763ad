//! Directories delegated to this client: what programs do there is acknowledged at once, and the MDS is told in batches
//! (docs/decisions/011-delegated-directories.md).
//!
//! After a few files in a row in a directory of which it knows all names, the client asks for the directory; for the next
//! one of a tree, before its first file. From then on nobody else looks into it until the client has given it back. New
//! files are made from *spare* ones, which the MDS has prepared: without names, each with a lease and a first chunk.
//!
//! Invariants:
//! - a closed file is entered when it is complete: name, size and data appear together, to others and after a crash;
//! - a file that is still open after [`ENTER_AFTER`] is entered as it is, and is an ordinary file from then on;
//! - requests that depend on changes not entered yet wait until they are ([`ClientCore::first_enter`]);
//! - so does `fsync`, and so does a recall, after which the directory is given back.

use super::recent::LIFE;
use super::{NewFile, PRIVILEGES};
use crate::call::{Dentry, OpenFile};
use crate::core::mds::unexpected;
use crate::core::{ClientCore, Then, wall_ns};
use crate::error::{ClientError, Result};
use shards::sabotage::{Sabotage, on};
use shards::sorted::SortedMap;
use shards::{Io, Timestamp};
use std::collections::VecDeque;
use std::time::Duration;
use wire::mds_api::{
    AttrChange, ChunkMap, Delegated, FileAttr, FileKind, MdsReply, MdsRequest, NameChange, NewName,
    ReleasedLease, mode_bits,
};
use wire::{FeatureLevel, FileId, LeaseId, Status};

/// A directory is requested after this many names were made or removed in a row, with shorter pauses than this.
const ROW: u32 = 4;
const ROW_PAUSE: Duration = Duration::from_millis(200);
/// Longest wait of a change that nobody waits for.
const ENTER_AFTER: Duration = Duration::from_millis(20);
/// While somebody waits: the pause before looking again whether writes have ended.
const ENTER_AGAIN: Duration = Duration::from_millis(2);
/// This many changes are entered without waiting any longer; and the most in one request.
const ENTER_AT: usize = 64;
const MOST_IN_ONE: usize = 256;
/// Changes that may wait. Beyond that, or when the MDS does not answer within this time, programs wait too.
pub(in crate::core) const MOST_CHANGES: usize = 1024;
const ANSWER_WITHIN: Duration = Duration::from_millis(200);
/// Spare files to request: twice as many each time when half of the last ones are used.
const FIRST_SPARE: u32 = 16;
const MOST_SPARE: u32 = 128;
/// A directory in which nothing happens is given back.
const IDLE: Duration = Duration::from_millis(500);
/// Pause before a directory that others wanted, or in which names were moved, is requested again.
const NOT_AGAIN: Duration = Duration::from_secs(1);
/// After data of a closed file could not be written, the MDS makes new files for this long: then `close` reports such
/// errors to programs. And for this long each sync of the directory fails, as several programs may have lost files there.
const CAREFUL: Duration = Duration::from_secs(30);
/// Pause in requesting directories after a request needed one back, such as a rename.
const GIVE_WAY: Duration = Duration::from_millis(200);
// Or a program that renames each new file would get the directory again for the next one.
const _: () = assert!(GIVE_WAY.as_millis() >= ROW_PAUSE.as_millis());
const MOST_ROWS: usize = 256;
/// While this many directories are held, each further one needs a row of its own: a rename gives them all back first.
const MOST_HELD: usize = 64;

#[derive(Default)]
pub(in crate::core) struct Delegations {
    held: SortedMap<FileId, Held>,
    /// Those with the oldest chunks are used first: a chunk server takes a client's word that a chunk is new only if it
    /// has deleted no newer one.
    spare: VecDeque<Spare>,
    /// How many spare files were last requested.
    wanted: u32,
    asking: bool,
    /// When a spare file was last used.
    used: Option<Timestamp>,
    /// Directory leases that have ended while an answer that may still grant them is on its way.
    ended: Vec<LeaseId>,
    rows: SortedMap<FileId, Row>,
    /// Until then no directory is requested, and the MDS makes new files even in those held.
    not_before: Timestamp,
    /// Directories with names that could not be entered: why, and when.
    failed: SortedMap<FileId, (ClientError, Timestamp)>,
    last_change: u64,
}

/// A directory delegated to this client.
#[derive(Default)]
struct Held {
    lease: LeaseId,
    /// Changes that are not entered yet, in order.
    changes: SortedMap<u64, Change>,
    /// Since when a request with some of them is in flight.
    entering: Option<Timestamp>,
    /// Callers that wait until everything up to a change is entered.
    waiting: Vec<(u64, Then<()>)>,
    /// An alarm is set to enter its changes.
    is_watched: bool,
    used: Timestamp,
    is_recalled: bool,
    /// The names that lead to the directory, and when the request was sent that checked them under this lease.
    path: (Vec<Dentry>, Timestamp),
}

struct Change {
    since: Timestamp,
    name: String,
    /// `None`: the name was removed.
    file: Option<FileId>,
}

/// A file without a name.
struct Spare {
    attr: FileAttr,
    lease: LeaseId,
    first: ChunkMap,
}

/// Names changed one after the other in a directory.
#[derive(Default)]
struct Row {
    count: u32,
    last: Timestamp,
    not_before: Timestamp,
}

/// What the MDS was told of a file.
struct Told {
    file: FileId,
    lease: LeaseId,
    size_bytes: Option<u64>,
    closed: bool,
}

impl Delegations {
    /// Whether changes in this directory must not wait any longer.
    pub fn is_due(&self, directory: FileId, now: Timestamp) -> bool {
        let is_old = |change: &Change| now.since(change.since) >= ANSWER_WITHIN;
        let held = self.held.get(&directory);
        held.is_some_and(|held| held.is_urgent() || held.changes.values().next().is_some_and(is_old))
    }

    fn was_used_within(&self, time: Duration, now: Timestamp) -> bool {
        self.used.is_some_and(|at| now.since(at) < time)
    }

    fn may_ask_for(&self, directory: FileId, now: Timestamp) -> bool {
        now >= self.not_before && self.rows.get(&directory).is_none_or(|row| now >= row.not_before)
    }

    /// Whether acknowledged changes of the directory are not durable, or were lost.
    pub fn is_unsynced(&self, directory: FileId) -> bool {
        self.held.get(&directory).is_some_and(|held| !held.changes.is_empty())
            || self.failed.contains_key(&directory)
    }

    /// Acknowledged changes of the directory are lost: syncs of it fail.
    pub fn note_failed(&mut self, directory: FileId, why: ClientError, now: Timestamp) {
        self.failed.insert(directory, (why, now));
    }

    pub fn holds(&self, directory: FileId) -> bool {
        self.held.contains_key(&directory)
    }

    /// The leases of the directories on a path.
    pub fn leases_on(&self, path: &[Dentry]) -> Vec<LeaseId> {
        path.iter().filter_map(|dentry| self.held.get(&dentry.file)).map(|held| held.lease).collect()
    }

    /// A path was found valid by requests that were sent at `asked`, while this client held these leases.
    pub fn path_checked(&mut self, leases: &[LeaseId], path: &[Dentry], asked: Timestamp) {
        for (at, dentry) in path.iter().enumerate() {
            if let Some(held) = self.held.get_mut(&dentry.file).filter(|held| leases.contains(&held.lease)) {
                let is_above = |(below, above): &(&Dentry, &Dentry)| below.parent == above.file;
                let above = path[at..].iter().zip(&path[at + 1..]).take_while(is_above).count();
                held.path = (path[at..=at + above].to_vec(), asked);
            }
        }
    }

    /// Whether the name leads to a directory that is held here, so that the MDS recalls this before the name changes.
    /// Servers of feature level 1 may not.
    pub fn keeps(&self, dentry: &Dentry, level: FeatureLevel, now: Timestamp) -> bool {
        let holds = |checked: Timestamp| level >= FeatureLevel::L2 || now.since(checked) < LIFE;
        self.held.values().any(|held| holds(held.path.1) && held.path.0.contains(dentry))
    }

    pub fn directories(&self) -> impl Iterator<Item = &FileId> {
        self.held.keys()
    }

    /// Removes the callers that wait until all changes in a directory are entered.
    pub fn take_waiting(&mut self, directory: FileId) -> Vec<Then<()>> {
        let waiting = self.held.get_mut(&directory).map(|held| std::mem::take(&mut held.waiting));
        waiting.into_iter().flatten().map(|(_, then)| then).collect()
    }
}

impl Spare {
    fn fits(&self, directory: &FileAttr) -> bool {
        (self.attr.replicas, self.attr.chunk_bytes) == (directory.replicas, directory.chunk_bytes)
    }
}

impl Held {
    fn takes_more(&self, now: Timestamp) -> bool {
        let answers = self.entering.is_none_or(|since| now.since(since) < ANSWER_WITHIN);
        !self.is_recalled && answers && self.changes.len() < MOST_CHANGES
    }

    fn is_urgent(&self) -> bool {
        self.is_recalled || !self.waiting.is_empty()
    }
}

impl ClientCore {
    /// Makes a file in a directory delegated to this client, without asking the MDS.
    pub(in crate::core) fn create_here(&mut self, io: &mut dyn Io, new: &NewFile) -> Option<OpenFile> {
        let now = io.now();
        let held = self.delegations.held.get_mut(&new.parent).filter(|held| held.takes_more(now))?;
        let above = self.recent.delegated(new.parent)?;
        let is_free = self.recent.name(new.parent, &new.name).is_none();
        let may = now >= self.delegations.not_before && self.mds.session_is_sure(now);
        // The MDS refuses other names, and passes ACLs on.
        let is_plain = is_name(&new.name, self.level) && above.mode & mode_bits::DEFAULT_ACL == 0;
        if !is_free || !is_plain || !may {
            return None;
        }
        let at = self.delegations.spare.iter().position(|spare| spare.fits(above))?;
        let Spare { attr, lease, first } = self.delegations.spare.remove(at)?;
        let made_ns = wall_ns(io);
        // As the MDS does in a directory that passes its group on.
        let gid = if above.mode & 0o2000 == 0 { new.gid } else { above.gid };
        let (atime_ns, mtime_ns, ctime_ns) = (made_ns, made_ns, made_ns);
        let mode = mode_bits::apply_umask(new.mode);
        let attr = FileAttr { mode, uid: new.uid, gid, atime_ns, mtime_ns, ctime_ns, links: 1, ..attr };
        let file = attr.file;
        (held.used, self.delegations.used) = (now, Some(now));
        self.delegations.last_change += 1;
        let change = Change { since: now, name: new.name.clone(), file: Some(file) };
        held.changes.insert(self.delegations.last_change, change);
        self.recent.change_here(new.parent, &new.name, true, made_ns);
        let opened = self.created_open(io, attr, lease, Some(Box::new(first)), true);
        if let Some(f) = self.files.get_mut(&file) {
            f.enters = Some(new.parent);
        }
        self.keep_file(file);
        self.ask_for(io, new.parent, Box::new(|_, _, _| ()));
        self.enter_soon(io, new.parent);
        Some(opened)
    }

    /// Removes a file's name from a directory delegated to this client.
    pub(in crate::core) fn unlink_here(&mut self, io: &mut dyn Io, parent: FileId, name: &str) -> bool {
        let now = io.now();
        let Some(held) = self.delegations.held.get_mut(&parent).filter(|held| held.takes_more(now)) else {
            return false;
        };
        let is_file = self.recent.delegated(parent).is_some() && self.recent.name(parent, name) == Some(true);
        let waits = held.changes.values().any(|change| change.name == name);
        if !is_file || waits || !self.mds.session_is_sure(now) {
            return false;
        }
        held.used = now;
        self.delegations.last_change += 1;
        let change = Change { since: now, name: name.to_string(), file: None };
        held.changes.insert(self.delegations.last_change, change);
        let now_ns = wall_ns(io);
        self.recent.change_here(parent, name, false, now_ns);
        self.enter_soon(io, parent);
        true
    }

    /// The MDS has changed a name in a directory: after a few in a row the directory is requested.
    pub(in crate::core) fn changed_in(&mut self, io: &mut dyn Io, directory: FileId) {
        let now = io.now();
        let rows = &mut self.delegations.rows;
        if rows.len() >= MOST_ROWS && !rows.contains_key(&directory) {
            rows.retain(|_, row| now.since(row.last) < ROW_PAUSE || now < row.not_before);
        }
        let row = rows.entry(directory).or_default();
        row.count = if now.since(row.last) < ROW_PAUSE { row.count + 1 } else { 1 };
        row.last = now;
        if row.count >= ROW
            && self.delegations.may_ask_for(directory, now)
            && self.recent.knows_all_names(directory)
        {
            self.ask_for(io, directory, Box::new(|_, _, _| ()));
        }
    }

    /// Whether files are being made in a row, and go on in this directory, which is not held yet. Most directories of a
    /// tree have few files: if each needed a row of its own, most files would be made by the MDS.
    pub(in crate::core) fn row_goes_on_in(&self, directory: FileId, now: Timestamp) -> bool {
        let this = &self.delegations;
        this.was_used_within(ROW_PAUSE, now)
            && this.held.len() < MOST_HELD
            && !this.held.contains_key(&directory)
            && this.may_ask_for(directory, now)
            && self.recent.knows_all_names(directory)
    }

    /// Requests a directory that this client does not hold, and spare files if there are few. A refusal is no error.
    pub(in crate::core) fn ask_for(&mut self, io: &mut dyn Io, directory: FileId, then: Then<()>) {
        let this = &mut self.delegations;
        let above = self.recent.delegated(directory);
        let spare = this.spare.iter().filter(|spare| above.is_none_or(|above| spare.fits(above))).count();
        let has_few = spare < this.wanted as usize / 2 || spare == 0;
        if this.asking || !has_few && this.held.contains_key(&directory) {
            return then(self, io, Ok(()));
        }
        this.asking = true;
        if has_few {
            this.wanted = (this.wanted * 2).clamp(FIRST_SPARE, MOST_SPARE);
        }
        let files = if has_few { this.wanted } else { 0 };
        let client = self.mds.client().unwrap_or_default();
        self.mds_call(
            io,
            MdsRequest::Delegate { client, directory, files },
            Box::new(move |core, io, reply| {
                core.delegations.asking = false;
                let unanswered = match &reply {
                    Err(why @ ClientError::MdsUnreachable { .. }) => Err(why.clone()),
                    _ => Ok(()),
                };
                match reply {
                    Ok(MdsReply::Delegated(delegated)) => core.delegated(io, *delegated),
                    _ => {
                        core.delegations.ended.clear();
                        core.not_again(io, directory);
                    }
                }
                then(core, io, unanswered);
            }),
        );
    }

    fn not_again(&mut self, io: &mut dyn Io, directory: FileId) {
        let row = self.delegations.rows.entry(directory).or_default();
        (row.count, row.not_before) = (0, io.now().after(NOT_AGAIN));
    }

    fn delegated(&mut self, io: &mut dyn Io, delegated: Delegated) {
        let spare = delegated.spare();
        let Delegated { directory, lease, chunks, .. } = delegated;
        let mut chunks: SortedMap<FileId, ChunkMap> = chunks.into_iter().map(|map| (map.file, map)).collect();
        let mut useless = Vec::new();
        for (file, lease) in spare {
            let attr = FileAttr {
                chunk_bytes: directory.chunk_bytes,
                replicas: directory.replicas,
                ..FileAttr::unknown(file, FileKind::File)
            };
            match chunks.remove(&file) {
                Some(first) => self.delegations.spare.push_back(Spare { attr, lease, first }),
                None => useless.push(ReleasedLease::unchanged(file, lease)),
            }
        }
        if !useless.is_empty() {
            self.end_leases(io, useless);
        }
        let now = io.now();
        let has_ended = std::mem::take(&mut self.delegations.ended).contains(&lease);
        if has_ended || self.delegations.held.contains_key(&directory.file) {
        } else if self.recent.delegate(&directory, now) {
            let held = Held { lease, used: now, ..Held::default() };
            self.delegations.held.insert(directory.file, held);
        } else {
            // Another client has changed it.
            self.not_again(io, directory.file);
            self.end_leases(io, vec![ReleasedLease::unchanged(directory.file, lease)]);
        }
    }

    pub(in crate::core) fn end_leases(&mut self, io: &mut dyn Io, leases: Vec<ReleasedLease>) {
        let client = self.mds.client().unwrap_or_default();
        self.mds_call(io, MdsRequest::Release { client, leases }, Box::new(|_, _, _| ()));
    }

    fn enter_soon(&mut self, io: &mut dyn Io, directory: FileId) {
        self.keep_directory(directory);
        let Some(held) = self.delegations.held.get_mut(&directory) else { return };
        if held.is_watched || held.changes.is_empty() {
            return;
        }
        held.is_watched = true;
        let wait = if held.is_urgent() { ENTER_AGAIN } else { ENTER_AFTER };
        self.after(
            io,
            wait,
            Box::new(move |core, io| {
                if let Some(held) = core.delegations.held.get_mut(&directory) {
                    held.is_watched = false;
                    core.enter(io, directory);
                    core.enter_soon(io, directory);
                }
            }),
        );
    }

    /// A file of the directory is complete: it is entered if somebody waits, or with many others.
    pub(in crate::core) fn enter_if_due(&mut self, io: &mut dyn Io, directory: FileId) {
        let Some(held) = self.delegations.held.get(&directory) else { return };
        if held.is_urgent() || held.changes.len() >= ENTER_AT || self.stopping.is_some() {
            self.enter(io, directory);
        }
    }

    /// Tells the MDS what has been done in the directory.
    fn enter(&mut self, io: &mut dyn Io, directory: FileId) {
        let now = io.now();
        let is_stopping = self.stopping.is_some();
        if is_stopping || self.delegations.held.get(&directory).is_some_and(Held::is_urgent) {
            self.write_closed(io);
        }
        let Some(held) = self.delegations.held.get_mut(&directory).filter(|h| h.entering.is_none()) else {
            return;
        };
        let (mut changes, mut told, mut unwritten) = (Vec::new(), SortedMap::new(), Vec::new());
        let is_urgent = held.is_urgent() || is_stopping;
        for (number, change) in &held.changes {
            let name = change.name.clone();
            let Some(file) = change.file else {
                changes.push(NameChange::Remove { name });
                told.insert(*number, None);
                continue;
            };
            // A lost file is not entered, and its change is over.
            let Some(f) = self.files.get_mut(&file).filter(|f| f.lost.is_none()) else {
                told.insert(*number, None);
                if let Some(f) = self.files.get_mut(&file) {
                    f.enters = None;
                }
                continue;
            };
            // Nor is a file that could not be written, once its writers have closed it: it must appear complete or not
            // at all, even if others read it by now.
            if let Some(error) = f.write_failed.clone().filter(|_| f.writers == 0) {
                told.insert(*number, None);
                unwritten.push((file, name, error));
                continue;
            }
            let may_be_open = is_urgent || now.since(change.since) >= ENTER_AFTER;
            let Some((lease, closed)) = f.begin_entering(file, may_be_open) else { continue };
            // Others still have it open for writing. Who was told that it is closed hears of the error from the directory.
            if let Some(error) = f.write_failed.clone().filter(|_| f.flushed.is_some()) {
                self.delegations.failed.insert(directory, (error, now));
            }
            let attr = f.current_attr();
            told.insert(
                *number,
                Some(Told { file, lease: lease.lease, size_bytes: lease.size_bytes, closed }),
            );
            changes.push(NameChange::Add(Box::new(NewName {
                name,
                mode: attr.mode,
                uid: attr.uid,
                gid: attr.gid,
                atime_ns: attr.atime_ns,
                ctime_ns: attr.ctime_ns,
                lease,
                closed,
            })));
            if changes.len() >= MOST_IN_ONE {
                break;
            }
        }
        if told.is_empty() {
            return;
        }
        held.entering = Some(now);
        let times_ns = self.recent.times_without(directory, held.changes.len() - told.len());
        for (file, name, error) in unwritten {
            self.file_unwritten(io, directory, file, &name, error);
        }
        for told in told.values().flatten().filter(|told| told.closed) {
            self.cache_closed(told.file);
        }
        let client = self.mds.client().unwrap_or_default();
        self.mds_call(
            io,
            MdsRequest::Enter { client, directory, changes, times_ns },
            Box::new(move |core, io, reply| core.entered(io, directory, told, reply)),
        );
    }

    /// The data of a new file that was closed could not be written.
    fn file_unwritten(
        &mut self,
        io: &mut dyn Io,
        directory: FileId,
        file: FileId,
        name: &str,
        error: ClientError,
    ) {
        tracing::error!(%directory, name, %file, %error, "new_file_lost");
        self.delegations.not_before = io.now().after(CAREFUL);
        self.names_lost(io, directory, error.clone());
        let Some(f) = self.files.get_mut(&file) else { return };
        f.enters = None;
        let lease = f.lease;
        self.file_lost(io, file, &error.to_string());
        if let Some((lease, _)) = lease {
            self.end_leases(io, vec![ReleasedLease::unchanged(file, lease)]);
        }
    }

    /// Acknowledged changes of the directory are lost: what is known of it is forgotten, and the next sync of it fails.
    fn names_lost(&mut self, io: &dyn Io, directory: FileId, why: ClientError) {
        self.recent.forget(directory);
        self.delegations.failed.insert(directory, (why, io.now()));
        if let Some(held) = self.delegations.held.get_mut(&directory) {
            held.is_recalled = true;
        }
    }

    fn entered(
        &mut self,
        io: &mut dyn Io,
        directory: FileId,
        told: SortedMap<u64, Option<Told>>,
        reply: Result<MdsReply>,
    ) {
        let Some(held) = self.delegations.held.get_mut(&directory) else { return };
        held.entering = None;
        let mut names = SortedMap::new();
        for (number, told) in told {
            let change = held.changes.remove(&number);
            names.extend(change.zip(told).map(|(change, told)| (change.name, told)));
        }
        if held.changes.is_empty() {
            self.recent.entered(directory);
        }
        let refused = match reply {
            Ok(MdsReply::Entered { refused, .. }) => Ok(refused),
            Ok(other) => Err(unexpected(&other)),
            Err(e) => Err(e),
        };
        for (name, told) in names {
            let why = match &refused {
                Ok(refused) => refused.iter().find(|r| r.name == name).map(|r| r.status.text().to_string()),
                Err(e) => Some(e.to_string()),
            };
            self.file_entered(io, &name, told, why);
        }
        match refused {
            Ok(refused) if refused.is_empty() => {}
            Ok(refused) => {
                let first = ClientError::refused(refused[0].status, refused[0].name.as_str());
                self.names_lost(io, directory, first);
            }
            Err(why) => {
                tracing::error!(%directory, %why, "names_not_entered");
                self.names_lost(io, directory, why);
            }
        }
        self.end_waiting(io, directory);
        self.enter_if_due(io, directory);
        self.enter_soon(io, directory);
    }

    fn file_entered(&mut self, io: &mut dyn Io, name: &str, told: Told, why_not: Option<String>) {
        let Told { file, lease, size_bytes, closed } = told;
        let Some(f) = self.files.get_mut(&file) else { return };
        (f.enters, f.is_entering) = (None, false);
        if let Some(why) = why_not {
            tracing::error!(%file, name, why, "new_file_lost");
            f.end_releasing();
            self.file_lost(io, file, &format!("its name could not be committed: {why}"));
            self.serve_opening(io, file);
            return self.end_leases(io, vec![ReleasedLease::unchanged(file, lease)]);
        }
        if closed {
            return self.released(io, file, lease, Ok(()));
        }
        self.keep_file(file);
        match size_bytes {
            Some(size) => self.recorded(io, file, size, Ok(())),
            None => self.maybe_release(io, file),
        }
    }

    /// Answers callers whose changes are entered by now; gives the directory back if it was recalled.
    fn end_waiting(&mut self, io: &mut dyn Io, directory: FileId) {
        let Some(held) = self.delegations.held.get_mut(&directory) else { return };
        let first = held.changes.keys().next().copied().unwrap_or(u64::MAX);
        let (done, waiting): (Vec<_>, Vec<_>) =
            std::mem::take(&mut held.waiting).into_iter().partition(|(change, _)| *change < first);
        held.waiting = waiting;
        if held.is_recalled && held.changes.is_empty() {
            let lease = held.lease;
            self.delegations.held.remove(&directory);
            if self.delegations.asking {
                self.delegations.ended.push(lease);
            }
            self.recent.give_back(directory, io.now());
            self.end_leases(io, vec![ReleasedLease::unchanged(directory, lease)]);
        }
        self.keep_directory(directory);
        for (_, then) in done {
            then(self, io, Ok(()));
        }
    }

    /// Runs `then` when all that was done in the directory until now is entered.
    pub(in crate::core) fn when_entered(&mut self, io: &mut dyn Io, directory: FileId, then: Then<()>) {
        let held = self.delegations.held.get_mut(&directory);
        let last = held.as_ref().and_then(|held| held.changes.keys().next_back().copied());
        match (held, last) {
            (Some(held), Some(last)) => {
                held.waiting.push((last, then));
                self.enter(io, directory);
                self.enter_soon(io, directory);
            }
            _ => then(self, io, Ok(())),
        }
    }

    /// Like `when_entered`, but also reports names that could not be entered.
    pub(in crate::core) fn sync_names(&mut self, io: &mut dyn Io, directory: FileId, then: Then<()>) {
        if on(Sabotage::SyncNamesAtOnce) {
            return then(self, io, Ok(()));
        }
        let entered: Then<()> = Box::new(move |core, io, entered| {
            let failed = core.delegations.failed.get(&directory).cloned();
            if failed.as_ref().is_some_and(|(_, at)| io.now().since(*at) >= CAREFUL) {
                core.delegations.failed.remove(&directory);
            }
            then(core, io, failed.map_or(entered, |(why, _)| Err(why)));
        });
        self.when_entered(io, directory, entered);
    }

    /// Gives the directory back as soon as everything is entered: somebody else looks into it, a request needs that, or
    /// nothing happens there.
    pub(in crate::core) fn recall(&mut self, io: &mut dyn Io, directory: FileId, then: Then<()>) {
        if let Some(held) = self.delegations.held.get_mut(&directory) {
            held.is_recalled = true;
        }
        self.end_waiting(io, directory);
        self.when_entered(io, directory, then);
    }

    /// The MDS wants a directory back.
    pub(in crate::core) fn recalled(&mut self, io: &mut dyn Io, directory: FileId, lease: LeaseId) {
        self.not_again(io, directory);
        if let Some(held) = self.delegations.held.get(&directory) {
            // The MDS repeats this until the directory is back.
            if !held.is_recalled {
                self.recall(io, directory, Box::new(|_, _, _| ()));
            }
        } else {
            if self.delegations.asking && !self.delegations.ended.contains(&lease) {
                self.delegations.ended.push(lease);
            }
            self.end_leases(io, vec![ReleasedLease::unchanged(directory, lease)]);
        }
    }

    /// Answers requests about files that the MDS does not know yet.
    pub(in crate::core) fn answer_here(&self, request: &MdsRequest) -> Option<Result<MdsReply>> {
        let entering =
            |file: &FileId| self.files.get(file).filter(|f| f.enters.is_some() && f.lost.is_none());
        let attr = |file: &FileId| entering(file).map(|f| Ok(MdsReply::Attr(f.attr_here())));
        match request {
            MdsRequest::GetAttr { file } => attr(file),
            MdsRequest::Lookup { parent, name } => {
                let changes = &self.delegations.held.get(parent)?.changes;
                if self.recent.knows_all_names(*parent) {
                    self.recent.name(*parent, name)?; // Nobody has made it.
                }
                attr(changes.values().rev().find(|change| change.name == *name)?.file.as_ref()?)
            }
            MdsRequest::GetXattr { file, name } => {
                entering(file).map(|_| Err(ClientError::refused(Status::NoAttribute, name.as_str())))
            }
            MdsRequest::ListXattr { file } => {
                entering(file).map(|_| Ok(MdsReply::XattrNames { names: Vec::new() }))
            }
            _ => None,
        }
    }

    /// Changes attributes of a file that the MDS does not know yet.
    pub(in crate::core) fn set_attr_here(
        &mut self,
        io: &mut dyn Io,
        file: FileId,
        change: &AttrChange,
    ) -> Option<FileAttr> {
        let now_ns = wall_ns(io);
        let f = self.files.get_mut(&file).filter(|f| f.enters.is_some() && !f.is_entering)?;
        // The MDS decides what becomes of set-uid and set-gid bits.
        if change.size_bytes.is_some() || (f.attr.mode | change.mode.unwrap_or(0)) & PRIVILEGES != 0 {
            return None;
        }
        f.attr.mode = change.mode.unwrap_or(f.attr.mode) & mode_bits::STORED;
        f.attr.uid = change.uid.unwrap_or(f.attr.uid);
        f.attr.gid = change.gid.unwrap_or(f.attr.gid);
        f.attr.atime_ns = change.atime_ns.unwrap_or(f.attr.atime_ns);
        f.attr.ctime_ns = now_ns.max(f.attr.ctime_ns + 1);
        if let Some(mtime_ns) = change.mtime_ns {
            f.mtime_given(mtime_ns);
        }
        Some(f.attr_here())
    }

    /// What must be entered, or which directory must be given back, before the MDS can answer a request.
    pub(in crate::core) fn first_enter(&self, request: &MdsRequest) -> Option<First> {
        use MdsRequest as R;
        let held = &self.delegations.held;
        if held.is_empty() {
            return None;
        }
        let file = |file: &FileId| self.files.get(file).and_then(|f| f.enters).map(First::Enter);
        let waits = |d: &FileId, is_meant: &dyn Fn(&Change) -> bool| {
            held.get(d)?.changes.values().any(is_meant).then_some(First::Enter(*d))
        };
        match request {
            R::ReadDir { directory, .. } => waits(directory, &|_| true),
            R::Lookup { parent, name }
            | R::Create { parent, name, .. }
            | R::Unlink { parent, name, directory: false, .. } => {
                waits(parent, &|change| change.name == *name)
            }
            // Directories that are removed, replaced or changed may be held themselves.
            R::Unlink { .. } | R::Rename { .. } | R::SetPolicy { .. } | R::Resolve { .. } => {
                held.keys().next().copied().map(First::GiveBackAll)
            }
            R::SetAttr { file: of, .. } | R::SetXattr { file: of, .. } | R::RemoveXattr { file: of, .. }
                if held.contains_key(of) =>
            {
                Some(First::GiveBack(*of))
            }
            R::Posix(posix) if posix.change.is_about_names() => {
                held.keys().next().copied().map(First::GiveBackAll)
            }
            R::Clone { file: of, parent, .. } => file(of).or_else(|| waits(parent, &|_| true)),
            R::SetAttr { file: of, .. } | R::SetXattr { file: of, .. } | R::RemoveXattr { file: of, .. } => {
                file(of)
            }
            _ => None,
        }
    }

    /// A request needs all directories back: no new ones are taken meanwhile.
    pub(in crate::core) fn give_way(&mut self, io: &mut dyn Io, request: &MdsRequest) {
        self.delegations.not_before = self.delegations.not_before.max(io.now().after(GIVE_WAY));
        // Some programs rename each file that they have made: the directory would be given back each time.
        if let MdsRequest::Rename { from_parent, to_parent, .. } = request {
            self.not_again(io, *from_parent);
            self.not_again(io, *to_parent);
        }
    }

    /// The client stops: everything is entered.
    pub(in crate::core) fn delegations_stop(&mut self, io: &mut dyn Io) {
        let held: Vec<FileId> = self.delegations.held.keys().copied().collect();
        for directory in held {
            self.recall(io, directory, Box::new(|_, _, _| ()));
        }
    }

    /// Whether the MDS knows of all names.
    pub(in crate::core) fn all_entered(&self) -> bool {
        self.delegations.held.values().all(|held| held.changes.is_empty())
    }

    /// Gives back directories and spare files that are not used any more.
    pub(in crate::core) fn delegations_tick(&mut self, io: &mut dyn Io) {
        let now = io.now();
        let idle = self.delegations.held.iter().filter(|(_, held)| now.since(held.used) >= IDLE);
        let idle: Vec<FileId> = idle.map(|(directory, _)| *directory).collect();
        for directory in idle {
            self.recall(io, directory, Box::new(|_, _, _| ()));
        }
        let this = &self.delegations;
        if this.held.is_empty() && !this.asking && !this.was_used_within(IDLE, now) && !this.spare.is_empty()
        {
            self.delegations.wanted = 0;
            let spare = std::mem::take(&mut self.delegations.spare).into_iter();
            let leases = spare.map(|spare| ReleasedLease::unchanged(spare.attr.file, spare.lease)).collect();
            self.end_leases(io, leases);
        }
    }

    /// The session is gone, and with it all delegated directories.
    pub(in crate::core) fn delegations_lost(&mut self, io: &mut dyn Io) {
        self.delegations.spare.clear();
        for (directory, held) in std::mem::take(&mut self.delegations.held) {
            let why = ClientError::refused(Status::LeaseLost, "the session has ended");
            if !held.changes.is_empty() {
                self.names_lost(io, directory, why.clone());
            }
            self.recent.give_back(directory, Timestamp(0));
            for change in held.changes.into_values() {
                let Some(file) = change.file else {
                    tracing::error!(%directory, name = change.name, "name_not_removed");
                    continue;
                };
                tracing::error!(%directory, name = change.name, %file, "new_file_lost");
                if let Some(f) = self.files.get_mut(&file) {
                    (f.enters, f.is_entering, f.asking) = (None, false, false);
                    f.end_releasing();
                }
                self.file_lost(io, file, "the session ended before its name was committed");
                self.serve_opening(io, file);
                self.maybe_release(io, file); // It may have been lost before.
            }
            for (_, then) in held.waiting {
                then(self, io, Err(why.clone()));
            }
        }
    }
}

/// What has to happen before a request is sent.
pub(in crate::core) enum First {
    Enter(FileId),
    /// Only this directory: `tar` and `cp -a` change each one when they have filled it.
    GiveBack(FileId),
    /// All directories, and this one next.
    GiveBackAll(FileId),
}

/// Whether the MDS accepts the name.
fn is_name(name: &str, level: FeatureLevel) -> bool {
    wire::name::is_valid(name) && (level >= FeatureLevel::L4 || !name.contains('\0'))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::ClientConfig;
    use shards::sim::TestIo;
    use wire::auth::Credentials;

    #[test]
    fn a_request_that_needs_all_directories_back_stops_delegation_for_a_moment_only() {
        let directory = FileId(5);
        let stops_for_long = |happens: fn(&mut ClientCore, &mut TestIo, FileId)| {
            let mut io = TestIo::new(1);
            let mut core = ClientCore::new(ClientConfig::new("c", Credentials::Open, Vec::new()));
            core.delegations.held.insert(directory, Held::default());
            happens(&mut core, &mut io, directory);
            assert!(core.delegations.held.is_empty());
            let row = core.delegations.rows.get(&directory);
            row.is_some_and(|row| row.not_before > io.now().after(GIVE_WAY))
        };
        assert!(!stops_for_long(|core, io, _| {
            core.mds_call(io, MdsRequest::Resolve { path: String::new() }, Box::new(|_, _, _| ()));
        }));
        assert!(stops_for_long(|core, io, directory| core.recalled(io, directory, LeaseId(0))));
    }
}
