//! Keeps in the [`Ledger`] what a successor of this process needs, and continues the session of a predecessor
//! (docs/internals/takeover.md).
//!
//! A successor repeats the requests that were in flight, under their own ids, and keeps the answers for the calls that
//! the kernel sends again. Then it adopts the session, and asks for the lease of each open file.
//!
//! Invariants:
//! - the ledger shows a lease or a lock before a program is told of it, and stops showing it before the MDS is told;
//! - the ledger marks a file or directory before a change of it is acknowledged that is not durable;
//! - request ids and generations of connections are larger than all of the predecessor's, so servers drop what still
//!   lies in its sockets.

use super::file::{File, Pages};
use super::mds::set_client;
use super::{Alarm, ClientCore, Then};
use crate::call::{Done, Takeover};
use crate::error::{ClientError, Result};
use crate::ledger::{Kind, Ledger, Record, mode_in, mode_word, word_at};
use shards::sabotage::{Sabotage, on};
use shards::{Io, Timestamp};
use smallvec::SmallVec;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use wire::level::needs_level;
use wire::mds_api::{FileAttr, FileKind, LeaseMode, MdsReply, MdsRequest};
use wire::{ClientId, ClusterId, ClusterStamp, FeatureLevel, FileId, LeaseId, Status};

/// Pause before a step of a takeover looks again whether it has ended.
const LOOK_AGAIN: Duration = Duration::from_millis(2);
/// Each process has 2^40 request ids, and 2^32 generations.
const ID_BITS: u32 = 40;
const GENERATION_BITS: u32 = 32;

// The record of a file: its first words, which the owners and modes of its locks follow, and its flags.
const FILE_WORDS: usize = 5;
const IS_LOST: u64 = 1;
const IS_UNSYNCED: u64 = 2;
const IS_NAMELESS: u64 = 4;
const SESSION_WORDS: usize = 6;

#[derive(Default)]
pub(super) struct Adoption {
    ledger: Option<Arc<Ledger>>,
    /// The first id of this process.
    first_id: u64,
    /// Requests of the predecessor that are being repeated.
    repeating: usize,
    /// The answers to them, by their ids.
    answers: Vec<(u64, MdsRequest, Result<MdsReply>)>,
    /// The appends that the predecessor had begun.
    appends: Vec<Record>,
    /// The times of its last writes, where the MDS may lack them.
    times: Vec<(FileId, i64)>,
    /// Directories that the ledger marks.
    unsynced: Vec<FileId>,
}

/// What the ledger has of an open file.
#[derive(Default)]
pub(super) struct Kept {
    /// The last lease: it stays while the next one is requested.
    lease: Option<(LeaseId, LeaseMode)>,
    /// A write may have been acknowledged that a crash would lose.
    is_unsynced: bool,
    words: SmallVec<[u64; FILE_WORDS]>,
}

/// Whether a request that is carried out twice fails or does something else the second time.
fn is_once_only(request: &MdsRequest) -> bool {
    use MdsRequest as R;
    match request {
        R::Create { .. } | R::Unlink { .. } | R::Rename { .. } => true,
        R::SetXattr { .. } | R::RemoveXattr { .. } => true,
        R::Posix(posix) => posix.change.is_about_names(),
        _ => false,
    }
}

fn lost_in_crash(what: &str) -> ClientError {
    ClientError::Io { detail: format!("{what} were lost when the process of the mount died") }
}

/// The metadata servers that the predecessor knew, the master first.
pub(crate) fn known_servers(ledger: &Ledger) -> Vec<SocketAddr> {
    let Some(session) = ledger.only(Kind::Session) else { return Vec::new() };
    let text = String::from_utf8_lossy(session.bytes_after(SESSION_WORDS));
    text.split(' ').filter_map(|addr| addr.parse().ok()).collect()
}

/// Fails if the cluster's metadata servers can't let a process adopt the session.
pub(crate) fn check_level(ledger: &Ledger) -> std::result::Result<(), String> {
    match FeatureLevel(ledger.only(Kind::Session).map_or(1, |session| session.word(1) as u16)) {
        level if level < FeatureLevel::L4 => {
            Err(needs_level("replacing a mount's process", FeatureLevel::L4, level))
        }
        _ => Ok(()),
    }
}

impl ClientCore {
    /// Keeps this ledger. If it is that of a predecessor, the client goes on in its session, and must be told
    /// [`Takeover::Adopt`] before any call on a file.
    pub fn with_ledger(mut self, ledger: Arc<Ledger>) -> ClientCore {
        let process = ledger.only(Kind::Process).map_or(0, |last| last.word(0) + 1);
        ledger.put(Kind::Process, 0, &[process], &[]);
        self.adoption.first_id = process << ID_BITS;
        if let Some(session) = ledger.only(Kind::Session) {
            let id = u128::from(session.word(3)) << 64 | u128::from(session.word(4));
            let id = (session.word(2) != 0).then_some(ClusterId(id.to_be_bytes()));
            let stamp = ClusterStamp { level: FeatureLevel(session.word(1) as u16), id };
            self.level = stamp.level;
            self.mds.resume(ClientId(session.word(0)), stamp, process << ID_BITS, process << GENERATION_BITS);
            self.mds.set_lease_timeout(Duration::from_millis(session.word(5)));
            self.lanes.begin_generations_at(process << GENERATION_BITS);
            self.restore_files(&ledger);
            self.locks.restore(&ledger);
        }
        self.adoption.ledger = Some(ledger);
        self
    }

    fn restore_files(&mut self, ledger: &Ledger) {
        for handle in ledger.records(Kind::Handle) {
            let file = FileId(handle.word(0));
            let lost = Some("it was being closed when the process of the mount ended".into());
            let unknown = || {
                let mut f = File::new(FileAttr::unknown(file, FileKind::File));
                (f.lost, f.pages) = (lost, Pages::PassedBy);
                f
            };
            self.files
                .entry(file)
                .or_insert_with(unknown)
                .add(mode_in(handle.word(1)).unwrap_or(LeaseMode::Look));
        }
        for record in ledger.records(Kind::File) {
            let (file, flags) = (FileId(record.key), record.word(1));
            if flags & (IS_UNSYNCED | IS_NAMELESS) != 0 {
                tracing::error!(%file, "writes_lost_in_crash");
            }
            let Some(f) = self.files.get_mut(&file) else {
                ledger.remove(Kind::File, record.key);
                continue;
            };
            f.losses = record.word(0) as u32;
            f.kept.words = record.bytes_after(0).chunks(8).map(|word| word_at(word, 0)).collect();
            if flags & (IS_LOST | IS_NAMELESS) != 0 {
                f.losses += u32::from(flags & IS_LOST == 0);
                f.lost = Some("it was lost before the process of the mount was replaced".into());
                continue;
            }
            f.lost = None;
            f.kept.lease = mode_in(record.word(3)).map(|mode| (LeaseId(record.word(2)), mode));
            f.set_lease(f.kept.lease);
            f.kept.is_unsynced = flags & IS_UNSYNCED != 0;
            f.write_failed = f.kept.is_unsynced.then(|| lost_in_crash("buffered writes"));
            for lock in record.bytes_after(FILE_WORDS).chunks(16) {
                f.flocks.restore(word_at(lock, 0), mode_in(word_at(lock, 8)).unwrap_or(LeaseMode::Read));
            }
            self.adoption.times.push((file, record.word(4) as i64));
        }
        self.adoption.appends = ledger.records(Kind::Append);
    }

    /// Repeats the requests that the predecessor had sent: if they were carried out, the MDS gives the first answers.
    pub(super) fn adoption_start(&mut self, io: &mut dyn Io) {
        let Some(ledger) = self.adoption.ledger.clone() else { return };
        for record in ledger.records(Kind::UnsyncedDirectory) {
            tracing::error!(directory = record.key, "names_lost_in_crash");
            self.delegations.note_failed(FileId(record.key), lost_in_crash("changes of names"), io.now());
            self.adoption.unsynced.push(FileId(record.key));
        }
        for record in ledger.records(Kind::Request).into_iter().filter(|_| !on(Sabotage::ForgetFirstAnswers))
        {
            let Ok(mut request) = MdsRequest::decode(record.bytes_after(0)) else { continue };
            set_client(&mut request, ClientId(0));
            let (id, asked) = (record.key, request.clone());
            let answered: Then<MdsReply> = Box::new(move |core, _, mut answer| {
                if let Ok(MdsReply::Created { lease, .. }) = &mut answer {
                    *lease = None; // It ends with the adoption, so the caller opens the file.
                }
                core.adoption.repeating -= 1;
                core.adoption.answers.push((id, asked, answer));
            });
            self.adoption.repeating += 1;
            self.mds.repeat(id, request, io.now(), answered);
        }
    }

    pub(super) fn on_takeover(&mut self, io: &mut dyn Io, step: Takeover) {
        match step {
            Takeover::Adopt { done } => self.adopt_session(io, done),
            Takeover::EndResends => {
                let Adoption { ledger, answers, appends, .. } = &mut self.adoption;
                let Some(ledger) = ledger else { return };
                answers.drain(..).for_each(|(id, ..)| ledger.remove(Kind::Request, id));
                appends.drain(..).for_each(|append| ledger.remove(Kind::Append, append.key));
            }
            Takeover::Save { within, done } => {
                let until = io.now().after(within);
                self.save_all(io, until, done);
            }
            Takeover::SaveCache { done } => match self.cache_is_saved(io) {
                true => done(Ok(())),
                false => {
                    self.later(io, Box::new(|core, io| core.on_takeover(io, Takeover::SaveCache { done })))
                }
            },
        }
    }

    fn later(&mut self, io: &mut dyn Io, alarm: Alarm) {
        self.after(io, LOOK_AGAIN, alarm);
    }

    // Taking over.

    fn adopt_session(&mut self, io: &mut dyn Io, done: Done<()>) {
        if self.adoption.repeating > 0 {
            return self.later(io, Box::new(|core, io| core.adopt_session(io, done)));
        }
        let keep = self.files.iter().filter(|(_, f)| f.lost.is_none()).map(|(file, _)| *file).collect();
        let adopted: Then<MdsReply> = Box::new(|core, io, reply| match reply {
            Ok(_) => {
                core.reopen_files(io);
                core.end_adoption(io, done);
            }
            Err(ClientError::MdsUnreachable { .. }) => core.adopt_session(io, done),
            Err(why) => done(Err(why)),
        });
        self.mds_ask(io, MdsRequest::Adopt { client: ClientId(0), keep }, adopted);
    }

    /// If the session has expired meanwhile, its files are being requested already.
    fn reopen_files(&mut self, io: &mut dyn Io) {
        let files: Vec<FileId> = self.files.keys().copied().collect();
        for file in files {
            let Some(f) = self.files.get_mut(&file).filter(|f| !f.asking) else { continue };
            let Some((lease, held)) = f.lease else { continue };
            let waits = io.now().after(self.config.busy_wait);
            let (mode, reclaim, until) = match held {
                LeaseMode::Write => (held, lease, waits),
                LeaseMode::Read if f.readers > 0 || f.flocks.is_held() => (held, LeaseId(0), waits),
                _ => (LeaseMode::Look, LeaseId(0), io.now()),
            };
            if held != LeaseMode::Look {
                f.set_lease(None);
            }
            self.ask_lease(io, file, mode, reclaim, until);
        }
    }

    fn end_adoption(&mut self, io: &mut dyn Io, done: Done<()>) {
        if self.files.values().any(|f| f.asking && f.looked == Timestamp(0)) {
            return self.later(io, Box::new(|core, io| core.end_adoption(io, done)));
        }
        for (file, written_ns) in std::mem::take(&mut self.adoption.times) {
            let Some(f) = self.files.get_mut(&file) else { continue };
            // A later change, such as a time that a program has set, stays.
            if written_ns > f.attr.ctime_ns && matches!(f.lease, Some((_, LeaseMode::Write))) {
                (f.mtime_ns, f.mtime_unrecorded) = (written_ns, true);
            }
            // The predecessor may have been telling the MDS of another lock, or of a weaker lease.
            f.flocks.doubt();
            self.flocks_settle(io, file);
            self.share_soon(io, file);
        }
        tracing::info!(client = ?self.mds.client(), files = self.files.len(), "session_adopted");
        done(Ok(()));
    }

    /// The answer that the predecessor's request got, if this is the same request. [`Self::request_ended`] must follow.
    pub(super) fn first_answer(&mut self, request: &MdsRequest) -> Option<(u64, Result<MdsReply>)> {
        if self.adoption.answers.is_empty() {
            return None;
        }
        let mut request = request.clone();
        set_client(&mut request, ClientId(0));
        let at = self.adoption.answers.iter().position(|(_, asked, _)| *asked == request)?;
        let (id, _, answer) = self.adoption.answers.remove(at);
        Some((id, answer))
    }

    // Handing over.

    /// Answers when a crash would lose nothing.
    fn save_all(&mut self, io: &mut dyn Io, until: Timestamp, done: Done<()>) {
        self.write_closed(io);
        let files: Vec<FileId> = self.files.keys().copied().collect();
        let mut busy = None;
        for &file in &files {
            self.write_gathered(io, file);
            let Some(f) = self.files.get(&file).filter(|f| f.lost.is_none()) else { continue };
            let is_written = f.changes.is_empty() && !f.recording && !f.releasing && f.enters.is_none();
            if !is_written || f.unrecorded() || f.mtime_unrecorded {
                busy = Some(file);
                if is_written {
                    self.tell_written(io, file, Box::new(|_, _, _| ()));
                }
            }
        }
        if !self.all_entered() {
            busy = busy.or(self.delegations.directories().next().copied());
            self.delegations_stop(io);
        }
        match busy {
            None => {
                self.keep_all();
                done(Ok(()));
            }
            Some(file) if io.now() >= until => {
                done(Err(ClientError::refused(
                    Status::Busy,
                    format!("changes of file {file} wait for the cluster"),
                )));
            }
            Some(_) => self.later(io, Box::new(move |core, io| core.save_all(io, until, done))),
        }
    }

    // Keeping the ledger.

    pub(super) fn keep_session(&self) {
        let (Some(ledger), Some(client)) = (&self.adoption.ledger, self.mds.client()) else { return };
        let ClusterStamp { level, id } = self.stamp();
        let number = id.map_or(0, |id| u128::from_be_bytes(id.0));
        let timeout_ms = self.mds.lease_timeout().as_millis() as u64;
        let words =
            [client.0, level.0.into(), id.is_some().into(), (number >> 64) as u64, number as u64, timeout_ms];
        let servers: Vec<String> = self.mds.servers().iter().map(SocketAddr::to_string).collect();
        ledger.put(Kind::Session, 0, &words, servers.join(" ").as_bytes());
    }

    /// Brings the file's record up to date.
    pub(super) fn keep_file(&mut self, file: FileId) {
        if let Some(ledger) = &self.adoption.ledger
            && let Some(f) = self.files.get_mut(&file)
        {
            keep(ledger, file, f);
        }
    }

    /// A write is about to be acknowledged before it is durable.
    pub(super) fn keep_unsynced(&mut self, file: FileId) {
        if let Some(ledger) = &self.adoption.ledger
            && let Some(f) = self.files.get_mut(&file).filter(|f| !f.kept.is_unsynced)
        {
            f.kept.is_unsynced = true;
            put(ledger, file, f);
        }
    }

    pub(super) fn keep_directory(&mut self, directory: FileId) {
        let Adoption { ledger: Some(ledger), unsynced, .. } = &mut self.adoption else { return };
        match (
            unsynced.iter().position(|marked| *marked == directory),
            self.delegations.is_unsynced(directory),
        ) {
            (None, true) => {
                ledger.put(Kind::UnsyncedDirectory, directory.0, &[], &[]);
                unsynced.push(directory);
            }
            (Some(at), false) => ledger.remove(Kind::UnsyncedDirectory, unsynced.swap_remove(at).0),
            _ => {}
        }
    }

    /// At each tick: takes back the marks of what has become durable, and records the times of writes.
    pub(super) fn keep_all(&mut self) {
        let Some(ledger) = &self.adoption.ledger else { return };
        self.files.iter_mut().for_each(|(file, f)| keep(ledger, *file, f));
        for directory in self.adoption.unsynced.clone() {
            self.keep_directory(directory);
        }
    }

    /// The client has no more to do with a file.
    pub(super) fn forget_file(&mut self, file: FileId) {
        if let Some((f, ledger)) = self.files.remove(&file).zip(self.adoption.ledger.as_ref())
            && !f.kept.words.is_empty()
        {
            ledger.remove(Kind::File, file.0);
        }
    }

    /// Where an append goes, and the key for [`Self::append_ended`]. That is `end`, unless the predecessor has begun the
    /// same append: it may have moved the end already.
    pub(super) fn begin_append(&mut self, file: FileId, believed: u64, len: u64, end: u64) -> (u64, u64) {
        let key = self.adoption.first_id | self.next_id();
        let Adoption { ledger: Some(ledger), appends, .. } = &mut self.adoption else { return (end, key) };
        let is_same = |append: &Record| [0, 1, 2].map(|n| append.word(n)) == [file.0, believed, len];
        if let Some(at) = appends.iter().position(is_same) {
            let append = appends.swap_remove(at);
            return (append.word(3), append.key);
        }
        ledger.put(Kind::Append, key, &[file.0, believed, len, end], &[]);
        (end, key)
    }

    pub(super) fn append_ended(&self, key: u64) {
        self.adoption.ledger.iter().for_each(|ledger| ledger.remove(Kind::Append, key));
    }

    /// The caller of a once-only request has its answer.
    pub(super) fn request_ended(&self, id: u64) {
        let Adoption { ledger: Some(ledger), answers, .. } = &self.adoption else { return };
        if answers.iter().all(|(kept, ..)| *kept != id) {
            ledger.remove(Kind::Request, id);
        }
    }
}

impl Adoption {
    pub fn ledger(&self) -> Option<&Ledger> {
        self.ledger.as_deref()
    }

    /// Records a request before it is sent. True: [`ClientCore::request_ended`] must follow.
    pub fn keep_request(&self, id: u64, request: &MdsRequest) -> bool {
        let ledger = self.ledger.as_ref().filter(|_| is_once_only(request));
        ledger.inspect(|ledger| ledger.put(Kind::Request, id, &[], &wire::encode!(request))).is_some()
    }
}

fn keep(ledger: &Ledger, file: FileId, f: &mut File) {
    let is_written = f.gathered.is_none() && f.behind == 0 && !f.unrecorded() && f.changes.is_empty();
    f.kept.is_unsynced &= !is_written || f.write_failed.is_some();
    put(ledger, file, f);
}

fn put(ledger: &Ledger, file: FileId, f: &mut File) {
    f.kept.lease = f.lease.or(f.kept.lease);
    let flags = match f.lost {
        Some(_) => IS_LOST,
        None => u64::from(f.kept.is_unsynced) * IS_UNSYNCED + u64::from(f.enters.is_some()) * IS_NAMELESS,
    };
    let (lease, mode) = f.kept.lease.unzip();
    let written_ns = if f.mtime_unrecorded { f.mtime_ns as u64 } else { 0 };
    let mut words = SmallVec::from_buf([
        f.losses.into(),
        flags,
        lease.map_or(0, |lease| lease.0),
        mode_word(mode),
        written_ns,
    ]);
    for (owner, lock) in f.flocks.held() {
        words.extend_from_slice(&[owner, mode_word(Some(lock))]);
    }
    if words != f.kept.words {
        ledger.put(Kind::File, file.0, &words, &[]);
        f.kept.words = words;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_process_is_replaced_below_level_4() {
        let ledger = Ledger::new().unwrap();
        ledger.put(Kind::Session, 0, &[7, 3, 0, 0, 0, 0], b"127.0.0.1:9 [::1]:8");
        assert!(check_level(&ledger).unwrap_err().contains("needs feature level 4, and the cluster is at 3"));
        assert_eq!(known_servers(&ledger).iter().map(SocketAddr::port).collect::<Vec<_>>(), [9, 8]);
        ledger.put(Kind::Session, 0, &[7, 4], &[]);
        assert_eq!(check_level(&ledger), Ok(()));
    }
}
