//! Directories delegated to this client: what programs do there is acknowledged at once, and the MDS is told in batches
//! (docs/decisions/011-delegated-directories.md).
//!
//! After a few files in a row in a directory of which it knows all names, the client asks for the directory; for the next
//! one of a tree, before its first file. From then on nobody else looks into it until the client has given it back. New
//! files are made from *spare* ones, which the MDS has prepared: without names, each with a lease and a first chunk.
//!
//! Invariants:
//! - requests that depend on changes not entered yet wait until they are ([`Delegations::prerequisite`]);
//! - so does `fsync`, and so does a recall, after which the directory is given back;
//! - the takeover log marks a directory before a change of it is acknowledged that is not durable.

use super::held::{Batch, Held};
use super::{NameCache, NewFile, Scope};
use crate::call::Dentry;
use crate::core::file::{Files, lost_in_crash};
use crate::core::requests::RequestId;
use crate::error::{ClientError, Result};
use crate::takeover_log::{Kind, TakeoverLog};
use shards::Timestamp;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;
use wire::mds_api::{
    ChunkMap, Delegated, FileAttr, FileKind, MdsRequest, PosixChange, ReleasedLease, mode_bits,
};
use wire::{FileId, LeaseId};

/// A directory is requested after this many names were made or removed in a row, with shorter pauses than this.
const ROW: u32 = 4;
const ROW_PAUSE: Duration = Duration::from_millis(200);
/// Spare files to request: twice as many each time when half of the last ones are used.
const FIRST_SPARE: u32 = 16;
const MAX_SPARE: u32 = 128;
/// A directory in which nothing happens is given back.
const IDLE: Duration = Duration::from_millis(500);
/// Pause before a directory that others wanted, or in which names were moved, is requested again.
const NOT_AGAIN: Duration = Duration::from_secs(1);
/// After data of a closed file could not be written, the MDS makes new files for this long: then `close` reports such
/// errors to programs. And for this long each sync of the directory fails, as several programs may have lost files there.
const CAREFUL: Duration = Duration::from_secs(30);
/// Pause in requesting directories after a request needed one back, such as a rename to another one.
const GIVE_WAY: Duration = Duration::from_millis(200);
// Or a program that moves each new file would get the directory again for the next one.
const _: () = assert!(GIVE_WAY.as_millis() >= ROW_PAUSE.as_millis());
const MAX_ROWS: usize = 256;
/// While this many directories are held, each further one needs a row of its own: some requests give them all back first.
/// Stores that name files by their hash, as `git` does, fill 256 at once.
const MAX_HELD: usize = 512;

#[derive(Default)]
pub struct Delegations {
    held: BTreeMap<FileId, Held>,
    /// Those with the oldest chunks are used first: a chunk server takes a client's word that a chunk is new only if it
    /// has deleted no newer one.
    spare: VecDeque<Spare>,
    /// How many spare files were last requested.
    wanted: u32,
    /// While a `Delegate` is in flight: the leases that have ended since, which its answer may still grant.
    asking: Option<Vec<LeaseId>>,
    /// When a spare file was last used.
    used: Option<Timestamp>,
    rows: BTreeMap<FileId, Row>,
    /// Until then no directory is requested, and the MDS makes new files even in those held.
    not_before: Timestamp,
    /// Directories with names that could not be entered: why, and when.
    failed: BTreeMap<FileId, (ClientError, Timestamp)>,
    takeover_log: Option<Arc<TakeoverLog>>,
    /// Directories that the takeover log marks.
    marked: BTreeSet<FileId>,
}

/// A file without a name.
pub struct Spare {
    pub attr: FileAttr,
    pub lease: LeaseId,
    pub first: ChunkMap,
}

/// Names changed one after the other in a directory.
#[derive(Default)]
struct Row {
    count: u32,
    last: Timestamp,
    not_before: Timestamp,
}

/// What has to happen before a request is sent.
pub enum Prerequisite {
    Enter(FileId),
    /// Only this directory: `tar` and `cp -a` change each one when they have filled it.
    GiveBack(FileId),
    /// All directories, and this one next.
    GiveBackAll(FileId),
}

impl Spare {
    fn fits(&self, directory: &FileAttr) -> bool {
        (self.attr.replicas, self.attr.chunk_bytes) == (directory.replicas, directory.chunk_bytes)
    }
}

impl Delegations {
    pub fn get(&self, directory: FileId) -> Option<&Held> {
        self.held.get(&directory)
    }

    pub fn get_mut(&mut self, directory: FileId) -> Option<&mut Held> {
        self.held.get_mut(&directory)
    }

    pub fn holds(&self, directory: FileId) -> bool {
        self.held.contains_key(&directory)
    }

    pub fn directories(&self) -> Vec<FileId> {
        self.held.keys().copied().collect()
    }

    /// The directories with names that are not durable yet, or have failed.
    pub fn unsynced_directories(&self) -> Vec<FileId> {
        let pending = self.held.iter().filter(|(_, held)| !held.is_entered()).map(|(directory, _)| directory);
        pending.chain(self.failed.keys()).copied().collect()
    }

    pub fn idle_directories(&self, now: Timestamp) -> Vec<FileId> {
        self.held
            .iter()
            .filter(|(_, held)| now.since(held.used()) >= IDLE)
            .map(|(directory, _)| *directory)
            .collect()
    }

    /// Whether the MDS knows of all names.
    pub fn are_all_entered(&self) -> bool {
        self.held.values().all(Held::is_entered)
    }

    fn was_used_within(&self, time: Duration, now: Timestamp) -> bool {
        self.used.is_some_and(|at| now.since(at) < time)
    }

    pub fn may_ask_for(&self, directory: FileId, now: Timestamp) -> bool {
        now >= self.not_before && self.rows.get(&directory).is_none_or(|row| now >= row.not_before)
    }

    /// The MDS has changed a name in a directory. True: that is one of a row, so the directory is to be requested.
    pub fn note_change(&mut self, names: &NameCache, directory: FileId, now: Timestamp) -> bool {
        if self.rows.len() >= MAX_ROWS && !self.rows.contains_key(&directory) {
            self.rows.retain(|_, row| now.since(row.last) < ROW_PAUSE || now < row.not_before);
        }
        let row = self.rows.entry(directory).or_default();
        row.count = if now.since(row.last) < ROW_PAUSE { row.count + 1 } else { 1 };
        row.last = now;
        row.count >= ROW && self.may_ask_for(directory, now) && names.recent.knows_all_names(directory)
    }

    /// Whether changes of this directory are being counted, which only those that may wait begin.
    pub fn has_row(&self, directory: FileId) -> bool {
        self.rows.contains_key(&directory)
    }

    /// Whether files are being made in a row, and go on in this directory, which is not held yet. Most directories of a
    /// tree have few files: if each needed a row of its own, most files would be made by the MDS.
    pub fn row_goes_on_in(&self, names: &NameCache, directory: FileId, now: Timestamp) -> bool {
        self.was_used_within(ROW_PAUSE, now)
            && self.held.len() < MAX_HELD
            && !self.holds(directory)
            && self.may_ask_for(directory, now)
            && names.recent.knows_all_names(directory)
    }

    /// The directory is not requested for a while.
    pub fn back_off(&mut self, directory: FileId, now: Timestamp) {
        let row = self.rows.entry(directory).or_default();
        (row.count, row.not_before) = (0, now.after(NOT_AGAIN));
    }

    /// A request needs all directories back, so no new ones are taken meanwhile.
    pub fn give_way(&mut self, request: &MdsRequest, now: Timestamp) {
        self.not_before = self.not_before.max(now.after(GIVE_WAY));
        // Some programs move each file that they have made elsewhere: the directory would be given back each time.
        if let MdsRequest::Rename { from_parent, to_parent, .. } = request {
            self.back_off(*from_parent, now);
            self.back_off(*to_parent, now);
        }
    }

    /// How many spare files to ask for with the directory. `None`: no request is needed, or one is in flight.
    pub fn begin_asking(&mut self, names: &NameCache, directory: FileId) -> Option<u32> {
        let above = names.recent.delegated(directory);
        let spare = self.spare.iter().filter(|spare| above.is_none_or(|above| spare.fits(above))).count();
        let has_few = spare < self.wanted as usize / 2 || spare == 0;
        if self.asking.is_some() || !has_few && self.holds(directory) {
            return None;
        }
        self.asking = Some(Vec::new());
        if has_few {
            self.wanted = (self.wanted * 2).clamp(FIRST_SPARE, MAX_SPARE);
        }
        Some(if has_few { self.wanted } else { 0 })
    }

    pub fn refused(&mut self, directory: FileId, now: Timestamp) {
        assert!(self.asking.take().is_some(), "no directory was asked for");
        self.back_off(directory, now);
    }

    /// Takes the answer to a `Delegate`. Returns the leases in it that are of no use.
    pub fn granted(
        &mut self,
        names: &mut NameCache,
        delegated: Delegated,
        now: Timestamp,
    ) -> Vec<ReleasedLease> {
        let ended = self.asking.take().expect("a directory was asked for");
        let spare = delegated.spare();
        let Delegated { directory, lease, chunks, .. } = delegated;
        let mut chunks: BTreeMap<FileId, ChunkMap> = chunks.into_iter().map(|map| (map.file, map)).collect();
        let mut useless = Vec::new();
        for (file, lease) in spare {
            let FileAttr { chunk_bytes, replicas, .. } = directory;
            let attr = FileAttr { chunk_bytes, replicas, ..FileAttr::unknown(file, FileKind::File) };
            match chunks.remove(&file) {
                Some(first) => self.spare.push_back(Spare { attr, lease, first }),
                None => useless.push(ReleasedLease::unchanged(file, lease)),
            }
        }
        if ended.contains(&lease) || self.holds(directory.file) {
            return useless;
        }
        if names.recent.delegate(&directory, now) {
            self.held.insert(directory.file, Held::new(lease, now));
        } else {
            // Another client has changed it.
            self.back_off(directory.file, now);
            useless.push(ReleasedLease::unchanged(directory.file, lease));
        }
        useless
    }

    /// A directory's lease is being given back.
    pub fn lease_ends(&mut self, lease: LeaseId) {
        if let Some(ended) = self.asking.as_mut().filter(|ended| !ended.contains(&lease)) {
            ended.push(lease);
        }
    }

    /// Gives a spare file a name in a held directory, if that needs no request. The session must be sure.
    pub fn create(
        &mut self,
        names: &mut NameCache,
        (parent, new): (FileId, &NewFile),
        (now, wall_ns): (Timestamp, i64),
    ) -> Option<Spare> {
        let held =
            self.held.get_mut(&parent).filter(|held| held.takes_more(now) && now >= self.not_before)?;
        let above = names.recent.delegated(parent)?;
        // The MDS refuses other names, and passes ACLs on.
        if !wire::name::is_valid(&new.name)
            || above.mode & mode_bits::DEFAULT_ACL != 0
            || names.recent.name(parent, &new.name).is_some()
        {
            return None;
        }
        let spare = self.spare.remove(self.spare.iter().position(|spare| spare.fits(above))?)?;
        // As the MDS does in a directory that passes its group on.
        let gid = if above.mode & 0o2000 == 0 { new.gid } else { above.gid };
        let (mode, atime_ns, mtime_ns, ctime_ns) =
            (mode_bits::apply_umask(new.mode), wall_ns, wall_ns, wall_ns);
        let attr = FileAttr { mode, uid: new.uid, gid, atime_ns, mtime_ns, ctime_ns, links: 1, ..spare.attr };
        self.used = Some(now);
        held.add_change(&new.name, Some(attr.file), now);
        names.recent.change_here(parent, &new.name, true, wall_ns);
        self.update_record(parent);
        Some(Spare { attr, ..spare })
    }

    /// Removes a file's name from a held directory, if that needs no request. The session must be sure.
    pub fn unlink(
        &mut self,
        names: &mut NameCache,
        parent: FileId,
        name: &str,
        (now, wall_ns): (Timestamp, i64),
    ) -> bool {
        let Some(held) = self.held.get_mut(&parent).filter(|held| held.takes_more(now)) else { return false };
        let is_file =
            names.recent.delegated(parent).is_some() && names.recent.name(parent, name) == Some(true);
        if !is_file || held.has_change_of(name) {
            return false;
        }
        held.add_change(name, None, now);
        names.recent.change_here(parent, name, false, wall_ns);
        self.update_record(parent);
        true
    }

    /// The next batch of a directory, and the directory's times to go with it.
    pub fn begin_batch(
        &mut self,
        names: &NameCache,
        files: &mut Files,
        directory: FileId,
        must_hurry: bool,
        now: Timestamp,
    ) -> Option<(Batch, Option<(i64, i64)>)> {
        let (batch, left) = self.held.get_mut(&directory)?.begin_batch(files, must_hurry, now)?;
        self.failed.extend(batch.failure.clone().map(|why| (directory, (why, now))));
        if !batch.unwritten.is_empty() {
            self.not_before = now.after(CAREFUL);
        }
        Some((batch, names.recent.times_without(directory, left)))
    }

    /// False: the delegation has ended with its session.
    pub fn end_batch(&mut self, names: &mut NameCache, directory: FileId, batch: &Batch) -> bool {
        let Some(held) = self.held.get_mut(&directory) else { return false };
        held.end_batch(batch);
        if held.is_entered() {
            names.recent.entered(directory);
        }
        true
    }

    /// Acknowledged changes of the directory are lost: what is known of it is forgotten, and syncs of it fail.
    pub fn names_lost(&mut self, names: &mut NameCache, directory: FileId, why: ClientError, now: Timestamp) {
        names.invalidate(Scope::Directory(directory));
        self.failed.insert(directory, (why, now));
        self.recall(directory);
    }

    /// Fails if acknowledged changes of the directory were lost recently.
    pub fn check_not_failed(&mut self, directory: FileId, now: Timestamp) -> Result<()> {
        let Some((why, at)) = self.failed.get(&directory).cloned() else { return Ok(()) };
        if now.since(at) >= CAREFUL {
            self.failed.remove(&directory);
        }
        Err(why)
    }

    /// The directory takes no more changes, and is given back when all are entered.
    pub fn recall(&mut self, directory: FileId) {
        self.held.get_mut(&directory).into_iter().for_each(Held::recall);
    }

    /// Returns the requests whose changes are entered by now, and the directory's lease if that is given back.
    pub fn settle(
        &mut self,
        names: &mut NameCache,
        directory: FileId,
        now: Timestamp,
    ) -> (Vec<RequestId>, Option<LeaseId>) {
        let Some(held) = self.held.get_mut(&directory) else { return (Vec::new(), None) };
        let (satisfied, lease) =
            (held.take_satisfied(), (held.is_recalled() && held.is_entered()).then(|| held.lease()));
        if let Some(lease) = lease {
            self.held.remove(&directory);
            self.lease_ends(lease);
            names.recent.give_back(directory, now);
        }
        self.update_record(directory);
        (satisfied, lease)
    }

    /// The leases of the spare files, if these have not been needed for a while.
    pub fn take_idle_spare(&mut self, now: Timestamp) -> Vec<ReleasedLease> {
        if !self.held.is_empty()
            || self.asking.is_some()
            || self.was_used_within(IDLE, now)
            || self.spare.is_empty()
        {
            return Vec::new();
        }
        self.wanted = 0;
        self.spare.drain(..).map(|spare| ReleasedLease::unchanged(spare.attr.file, spare.lease)).collect()
    }

    /// The session is gone, and with it all directories, which are returned.
    pub fn session_lost(
        &mut self,
        names: &mut NameCache,
        why: &ClientError,
        now: Timestamp,
    ) -> BTreeMap<FileId, Held> {
        self.spare.clear();
        let lost = std::mem::take(&mut self.held);
        for (directory, held) in &lost {
            if !held.is_entered() {
                self.names_lost(names, *directory, why.clone(), now);
            }
            names.recent.give_back(*directory, Timestamp(0));
        }
        lost
    }

    /// What must be entered, or which directory must be given back, before the MDS can answer a request.
    pub fn prerequisite(
        &self,
        names: &NameCache,
        files: &Files,
        request: &MdsRequest,
    ) -> Option<Prerequisite> {
        use MdsRequest as R;
        let all = Prerequisite::GiveBackAll(*self.held.keys().next()?);
        let name_of = |file: &FileId| files.get(*file)?.name.pending_in().map(Prerequisite::Enter);
        let changes_in = |directory: &FileId, matter: &dyn Fn(&Held) -> bool| {
            self.get(*directory).is_some_and(matter).then_some(Prerequisite::Enter(*directory))
        };
        match request {
            R::ReadDir { directory, .. } => changes_in(directory, &|held| !held.is_entered()),
            R::Lookup { parent, name }
            | R::Create { parent, name, .. }
            | R::Unlink { parent, name, directory: false, .. } => {
                changes_in(parent, &|held| held.has_change_of(name))
            }
            // `rsync` renames each file that it has made.
            R::Rename { from_parent, from_name, to_name, .. } if names.recent.renames_only_files(request) => {
                changes_in(from_parent, &|held| held.has_change_of(from_name) || held.has_change_of(to_name))
            }
            // Directories that are removed, replaced or changed may be held themselves.
            R::Unlink { .. } | R::Rename { .. } | R::SetPolicy { .. } | R::Resolve { .. } => Some(all),
            R::Posix(posix) => match &posix.change {
                // `git` links each file that it has made. A removal that waits may be of the file's only name.
                PosixChange::Link { file, parent, name } if !self.held.values().any(Held::has_removals) => {
                    let is_taken = self.get(*parent).is_some_and(|held| held.has_change_of(name));
                    if is_taken { Some(all) } else { name_of(file) }
                }
                change => change.is_about_names().then_some(all),
            },
            R::SetAttr { file, .. } | R::SetXattr { file, .. } | R::RemoveXattr { file, .. } => {
                if self.holds(*file) { Some(Prerequisite::GiveBack(*file)) } else { name_of(file) }
            }
            R::Clone { file, parent, .. } => {
                name_of(file).or_else(|| changes_in(parent, &|held| !held.is_entered()))
            }
            _ => None,
        }
    }

    /// The leases of the directories on a path.
    pub fn leases_on(&self, path: &[Dentry]) -> Vec<LeaseId> {
        path.iter().filter_map(|dentry| self.get(dentry.file)).map(Held::lease).collect()
    }

    /// A path was found valid while this client held these leases.
    pub fn path_checked(&mut self, leases: &[LeaseId], path: &[Dentry]) {
        for (at, dentry) in path.iter().enumerate() {
            if let Some(held) = self.get_mut(dentry.file).filter(|held| leases.contains(&held.lease())) {
                let is_above = |(below, above): &(&Dentry, &Dentry)| below.parent == above.file;
                let above = path[at..].iter().zip(&path[at + 1..]).take_while(is_above).count();
                held.set_path(path[at..=at + above].to_vec());
            }
        }
    }

    /// Whether the name leads to a directory that is held here, so that the MDS recalls this before the name changes.
    pub fn keeps(&self, dentry: &Dentry) -> bool {
        self.held.values().any(|held| held.is_below(dentry))
    }

    pub fn keep_in(&mut self, takeover_log: Arc<TakeoverLog>) {
        self.marked =
            takeover_log.records(Kind::UnsyncedDirectory).iter().map(|record| FileId(record.key)).collect();
        self.takeover_log = Some(takeover_log);
    }

    /// What a predecessor had not entered is lost.
    pub fn start(&mut self, now: Timestamp) {
        for directory in &self.marked {
            tracing::error!(%directory, "names_lost_in_crash");
            self.failed.insert(*directory, (lost_in_crash("changes of names"), now));
        }
    }

    fn update_record(&mut self, directory: FileId) {
        let Some(takeover_log) = &self.takeover_log else { return };
        if self.get(directory).is_some_and(|held| !held.is_entered()) || self.failed.contains_key(&directory)
        {
            if self.marked.insert(directory) {
                takeover_log.put(Kind::UnsyncedDirectory, directory.0, &[], &[]);
            }
        } else if self.marked.remove(&directory) {
            takeover_log.remove(Kind::UnsyncedDirectory, directory.0);
        }
    }

    /// Takes back the marks of what has become durable.
    pub fn update_all_records(&mut self) {
        self.marked.clone().into_iter().for_each(|directory| self.update_record(directory));
    }
}
