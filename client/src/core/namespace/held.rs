//! One directory that is delegated to this client: its changes that the MDS does not know yet, and who waits for them.
//!
//! Invariants:
//! - a closed file is entered when it is complete: name, size and data appear together, to others and after a crash;
//! - a file that is still open after [`ENTER_AFTER`] is entered as it is, and is an ordinary file from then on;
//! - one batch is in flight at a time.

use crate::call::Dentry;
use crate::core::file::Files;
use crate::core::requests::RequestId;
use crate::error::ClientError;
use shards::Timestamp;
use std::collections::BTreeMap;
use std::time::Duration;
use wire::mds_api::{NameChange, NewName};
use wire::{FileId, LeaseId};

/// Longest wait of a change that nobody waits for.
const ENTER_AFTER: Duration = Duration::from_millis(20);
/// While somebody waits: the pause before looking again whether writes have ended.
const ENTER_AGAIN: Duration = Duration::from_millis(2);
/// This many changes are entered without waiting any longer.
const ENTER_AT: usize = 64;
const MAX_IN_BATCH: usize = 256;
/// Changes that may wait. Beyond that, or when the MDS does not answer within this time, programs wait too.
pub(super) const MAX_CHANGES: usize = 1024;
const ANSWER_WITHIN: Duration = Duration::from_millis(200);

#[derive(Default)]
pub struct Held {
    lease: LeaseId,
    /// Changes that are not entered yet, by numbers that grow with time.
    changes: BTreeMap<u64, Change>,
    last_change: u64,
    /// Since when a batch is in flight.
    entering: Option<Timestamp>,
    /// Requests that wait until everything up to a change is entered.
    waiting: Vec<(u64, RequestId)>,
    /// A timer is set to enter its changes.
    is_watched: bool,
    used: Timestamp,
    is_recalled: bool,
    /// The names that lead to the directory, as checked under this lease.
    path: Vec<Dentry>,
}

pub struct Change {
    since: Timestamp,
    pub name: String,
    /// `None`: the name was removed.
    pub file: Option<FileId>,
}

/// What the MDS is told of a file.
pub struct EnteredFile {
    pub name: String,
    pub file: FileId,
    pub lease: LeaseId,
    pub size_bytes: Option<u64>,
    pub is_closed: bool,
}

/// Changes that are entered by one request.
#[derive(Default)]
pub struct Batch {
    /// Also of the changes that are over without being entered.
    numbers: Vec<u64>,
    pub changes: Vec<NameChange>,
    pub files: Vec<EnteredFile>,
    /// Closed files whose data could not be written. They must appear complete or not at all.
    pub unwritten: Vec<(FileId, String, ClientError)>,
    /// The error of a file that is entered because others still write to it. Whoever was told that the file is closed
    /// hears of the error from the directory.
    pub failure: Option<ClientError>,
}

impl Held {
    pub(super) fn new(lease: LeaseId, now: Timestamp) -> Held {
        Held { lease, used: now, ..Held::default() }
    }

    pub fn lease(&self) -> LeaseId {
        self.lease
    }

    pub fn is_recalled(&self) -> bool {
        self.is_recalled
    }

    pub(super) fn recall(&mut self) {
        self.is_recalled = true;
    }

    pub(super) fn used(&self) -> Timestamp {
        self.used
    }

    pub fn changes(&self) -> impl DoubleEndedIterator<Item = &Change> {
        self.changes.values()
    }

    pub fn is_entered(&self) -> bool {
        self.changes.is_empty()
    }

    pub fn has_change_of(&self, name: &str) -> bool {
        self.changes().any(|change| change.name == name)
    }

    pub(super) fn has_removals(&self) -> bool {
        self.changes().any(|change| change.file.is_none())
    }

    pub(super) fn takes_more(&self, now: Timestamp) -> bool {
        let answers = self.entering.is_none_or(|since| now.since(since) < ANSWER_WITHIN);
        !self.is_recalled && answers && self.changes.len() < MAX_CHANGES
    }

    pub fn is_urgent(&self) -> bool {
        self.is_recalled || !self.waiting.is_empty()
    }

    /// Whether its changes are entered without waiting for further ones.
    pub fn is_batch_due(&self) -> bool {
        self.is_urgent() || self.changes.len() >= ENTER_AT
    }

    /// Whether its changes must not be put off any longer.
    pub fn is_overdue(&self, now: Timestamp) -> bool {
        self.is_urgent()
            || self.changes().next().is_some_and(|change| now.since(change.since) >= ANSWER_WITHIN)
    }

    pub(super) fn add_change(&mut self, name: &str, file: Option<FileId>, now: Timestamp) {
        (self.last_change, self.used) = (self.last_change + 1, now);
        self.changes.insert(self.last_change, Change { since: now, name: name.to_string(), file });
    }

    /// After which time its changes are to be entered, if that needs a new timer.
    pub fn watch(&mut self) -> Option<Duration> {
        let needs_timer = !self.is_entered() && !std::mem::replace(&mut self.is_watched, true);
        needs_timer.then(|| if self.is_urgent() { ENTER_AGAIN } else { ENTER_AFTER })
    }

    pub fn timer_fired(&mut self) {
        self.is_watched = false;
    }

    /// True: there are changes, and `waiter` is returned when they are entered.
    pub fn await_entered(&mut self, waiter: RequestId) -> bool {
        let last = self.changes.keys().next_back();
        self.waiting.extend(last.map(|last| (*last, waiter)));
        last.is_some()
    }

    pub(super) fn take_satisfied(&mut self) -> Vec<RequestId> {
        let first = self.changes.keys().next().copied().unwrap_or(u64::MAX);
        self.waiting.extract_if(.., |(change, _)| *change < first).map(|(_, waiter)| waiter).collect()
    }

    pub fn take_waiting(&mut self) -> Vec<RequestId> {
        self.waiting.drain(..).map(|(_, waiter)| waiter).collect()
    }

    pub(super) fn set_path(&mut self, path: Vec<Dentry>) {
        self.path = path;
    }

    /// Whether this name was found on the way to the directory.
    pub(super) fn is_below(&self, dentry: &Dentry) -> bool {
        self.path.contains(dentry)
    }

    /// The changes that can be entered now, and how many others there are.
    pub(super) fn begin_batch(
        &mut self,
        files: &mut Files,
        must_hurry: bool,
        now: Timestamp,
    ) -> Option<(Batch, usize)> {
        if self.entering.is_some() {
            return None;
        }
        let mut batch = Batch::default();
        for (number, change) in &self.changes {
            let may_be_open = must_hurry || self.is_urgent() || now.since(change.since) >= ENTER_AFTER;
            if batch.add(change, files, may_be_open) {
                batch.numbers.push(*number);
            }
            if batch.changes.len() >= MAX_IN_BATCH {
                break;
            }
        }
        self.entering = (!batch.numbers.is_empty()).then_some(now);
        let left = self.changes.len() - batch.numbers.len();
        self.entering.map(|_| (batch, left))
    }

    pub(super) fn end_batch(&mut self, batch: &Batch) {
        assert!(self.entering.take().is_some(), "no batch is in flight");
        batch.numbers.iter().for_each(|number| drop(self.changes.remove(number)));
    }
}

impl Batch {
    /// False: the change has to wait for a later batch.
    fn add(&mut self, change: &Change, files: &mut Files, may_be_open: bool) -> bool {
        let name = change.name.clone();
        let Some(file) = change.file else {
            self.changes.push(NameChange::Remove { name });
            return true;
        };
        // A lost file is not entered, and its change is over.
        let Some(f) = files.get_mut(file) else { return true };
        if f.lease().is_lost() {
            f.name.settle();
            return true;
        }
        let failure = f.writeback.failure().cloned();
        if let Some(error) = failure.clone().filter(|_| !f.users.has_writers()) {
            self.unwritten.push((file, name, error));
            return true;
        }
        let Some((lease, closed)) = f.begin_entering(may_be_open) else { return false };
        self.failure = failure.filter(|_| f.name.was_flushed()).or(self.failure.take());
        let size_bytes = lease.size_bytes;
        self.files.push(EnteredFile {
            name: name.clone(),
            file,
            lease: lease.lease,
            size_bytes,
            is_closed: closed,
        });
        let wire::mds_api::FileAttr { mode, uid, gid, atime_ns, ctime_ns, .. } = f.current_attr();
        self.changes.push(NameChange::Add(Box::new(NewName {
            name,
            mode,
            uid,
            gid,
            atime_ns,
            ctime_ns,
            lease,
            closed,
        })));
        true
    }
}
