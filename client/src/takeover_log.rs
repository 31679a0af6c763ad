//! What a mount's serving process leaves to its successor: records in a file in memory, which the supervisor keeps
//! (docs/formats.md, "Mount takeover"). A process records what it is about to promise before it does.
//!
//! The file is a log. A record replaces the one of the same kind and key before it, and counts once the word that
//! holds the log's bounds includes it. So the process may be killed at any instruction.

use shards::numbers::ByNumber;
use shards::shared_memory::{Mapping, anonymous_file};
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Mutex, MutexGuard};
use wire::FileId;
use wire::mds_api::LeaseMode;

const MAGIC: [u8; 8] = *b"PSLEDGER";
const VERSION: u64 = 1;
/// Where the header has the log's start (upper half) and end, in words.
const BOUNDS_AT: usize = 16;
const HEADER_BYTES: usize = 64;
const RECORD_HEAD_BYTES: usize = 16;
/// In place of a record's length.
const REMOVED: u32 = u32::MAX;
/// The log is compacted when it has grown to twice its size after the last time, and by this much.
const SLACK_BYTES: usize = 64 << 10;
const FIRST_BYTES: usize = 4 * SLACK_BYTES;

/// What a record is about. docs/formats.md lists keys and contents.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Kind {
    Process = 1,
    Session = 2,
    Mount = 3,
    File = 4,
    Handle = 5,
    Request = 6,
    Append = 7,
    UnsyncedDirectory = 8,
    Listing = 9,
    InfoText = 10,
    HandedOver = 11,
    Parked = 12,
    Dentries = 13,
    RangeLocks = 14,
    Handover = 15,
    DataKey = 16,
}

pub(crate) struct Record {
    pub key: u64,
    bytes: Vec<u8>,
}

impl Record {
    /// A word beyond the end is 0.
    pub fn word(&self, n: usize) -> u64 {
        word_at(&self.bytes, 8 * n)
    }

    /// What follows so many words.
    pub(crate) fn bytes_after(&self, words: usize) -> &[u8] {
        self.bytes.get(8 * words..).unwrap_or_default()
    }
}

pub(crate) fn word_at(bytes: &[u8], at: usize) -> u64 {
    bytes.get(at..).and_then(|rest| rest.first_chunk()).map_or(0, |word| u64::from_le_bytes(*word))
}

pub(crate) fn mode_word(mode: Option<LeaseMode>) -> u64 {
    match mode {
        None => 0,
        Some(LeaseMode::Read) => 1,
        Some(LeaseMode::Write) => 2,
        Some(LeaseMode::Look) => 3,
    }
}

pub(crate) fn mode_in(word: u64) -> Option<LeaseMode> {
    [LeaseMode::Read, LeaseMode::Write, LeaseMode::Look].get((word as usize).checked_sub(1)?).copied()
}

pub struct TakeoverLog(Mutex<Log>);

struct Log {
    file: File,
    map: Mapping,
    start: usize,
    end: usize,
    /// The length at which the log is compacted.
    limit: usize,
}

impl TakeoverLog {
    pub fn new() -> io::Result<TakeoverLog> {
        let file = anonymous_file("pstorage-ledger", FIRST_BYTES as u64)?;
        let words = HEADER_BYTES as u64 / 8;
        file.write_all_at(
            [MAGIC, VERSION.to_le_bytes(), (words << 32 | words).to_le_bytes()].as_flattened(),
            0,
        )?;
        TakeoverLog::open(file)
    }

    /// Fails if this program can't read the takeover log. Its writer may still be running.
    pub fn check(file: &File) -> io::Result<()> {
        let mut head = [0; 16];
        file.read_exact_at(&mut head, 0)?;
        match word_at(&head, 8) {
            _ if head[..8] != MAGIC => Err(io::Error::other("the state of the mount is damaged")),
            VERSION => Ok(()),
            other => Err(io::Error::other(format!(
                "the state of the mount has format {other}, and this program reads format {VERSION}"
            ))),
        }
    }

    /// Continues the takeover log of a process that has exited.
    pub fn open(file: File) -> io::Result<TakeoverLog> {
        TakeoverLog::check(&file)?;
        let map = Mapping::new(&file, 0, file.metadata()?.len().max(HEADER_BYTES as u64))?;
        let bounds = u64::from_le(map.u64(BOUNDS_AT).load(SeqCst));
        let (start, end) = (8 * (bounds >> 32) as usize, 8 * (bounds as u32) as usize);
        if start < HEADER_BYTES || end < start || map.bytes() < end {
            return Err(io::Error::other("the state of the mount is damaged"));
        }
        Ok(TakeoverLog(Mutex::new(Log { file, map, start, end, limit: SLACK_BYTES })))
    }

    pub fn file(&self) -> io::Result<File> {
        self.log().file.try_clone()
    }

    /// A program has `file` open under this handle. `request`: the number of the request that the handle answers.
    pub fn opened(&self, handle: u64, file: FileId, mode: LeaseMode, request: u64) {
        self.put(Kind::Handle, handle, &[file.0, mode_word(Some(mode)), request], &[]);
    }

    fn log(&self) -> MutexGuard<'_, Log> {
        self.0.lock().expect("no panic under this lock")
    }

    pub(crate) fn put(&self, kind: Kind, key: u64, words: &[u64], bytes: &[u8]) {
        let len = u32::try_from(8 * words.len() + bytes.len()).expect("a record has less than 4 GiB");
        self.log().append(kind, key, len, words, bytes);
    }

    pub(crate) fn remove(&self, kind: Kind, key: u64) {
        self.log().append(kind, key, REMOVED, &[], &[]);
    }

    /// All records of a kind, in the order in which they were last put.
    pub(crate) fn records(&self, kind: Kind) -> Vec<Record> {
        let log = self.log().read();
        let record = |at: usize| {
            let head = word_at(&log, at);
            let bytes = || log[at + RECORD_HEAD_BYTES..][..head as u32 as usize].to_vec();
            (head >> 32 == kind as u64).then(|| Record { key: word_at(&log, at + 8), bytes: bytes() })
        };
        live(&log).into_iter().filter_map(|at| record(at as usize)).collect()
    }

    /// The record of a kind that has only one.
    pub(crate) fn only(&self, kind: Kind) -> Option<Record> {
        self.records(kind).pop()
    }
}

/// The length of the record with this first word.
fn record_bytes(head: u64) -> usize {
    RECORD_HEAD_BYTES + if head as u32 == REMOVED { 0 } else { (head as u32 as usize).next_multiple_of(8) }
}

/// Where the records of a log begin that were neither replaced nor removed, in order.
fn live(log: &[u8]) -> Vec<u64> {
    let (mut newest, mut at) = (ByNumber::<(u64, u64), u64>::default(), 0);
    while at + record_bytes(word_at(log, at)) <= log.len() {
        let head = word_at(log, at);
        let key = (head >> 32, word_at(log, at + 8));
        match head as u32 {
            REMOVED => newest.remove(&key),
            _ => newest.insert(key, at as u64),
        };
        at += record_bytes(head);
    }
    let mut live: Vec<u64> = newest.into_values().collect();
    live.sort_unstable();
    live
}

impl Log {
    fn read(&self) -> Vec<u8> {
        let mut log = vec![0; self.end - self.start];
        self.map.read(self.start, &mut log);
        log
    }

    fn append(&mut self, kind: Kind, key: u64, len: u32, words: &[u64], bytes: &[u8]) {
        if self.end - self.start > self.limit {
            self.compact();
        }
        let head = (kind as u64) << 32 | u64::from(len);
        let (mut at, end) = (self.end, self.end + record_bytes(head));
        self.reach(end);
        for word in [head, key].iter().chain(words) {
            self.map.write(at, &word.to_le_bytes());
            at += 8;
        }
        self.map.write(at, bytes);
        self.commit(self.start, end);
    }

    /// Copies the live records to a place that the log does not use, and makes them the log.
    #[cold]
    fn compact(&mut self) {
        let (log, mut kept) = (self.read(), Vec::new());
        for at in live(&log) {
            kept.extend_from_slice(&log[at as usize..][..record_bytes(word_at(&log, at as usize))]);
        }
        let start = if HEADER_BYTES + kept.len() <= self.start { HEADER_BYTES } else { self.end };
        self.reach(start + kept.len());
        self.map.write(start, &kept);
        self.commit(start, start + kept.len());
        self.limit = 2 * kept.len() + SLACK_BYTES;
        if start == HEADER_BYTES && self.map.bytes() > 16 * self.limit {
            self.resize(4 * self.limit);
        }
    }

    fn commit(&mut self, start: usize, end: usize) {
        (self.start, self.end) = (start, end);
        let [start, end] =
            [start, end].map(|at| u32::try_from(at / 8).expect("a takeover log has less than 32 GiB"));
        self.map.u64(BOUNDS_AT).store((u64::from(start) << 32 | u64::from(end)).to_le(), SeqCst);
    }

    fn reach(&mut self, end: usize) {
        if end > self.map.bytes() {
            self.resize(end + end / 2);
        }
    }

    /// A process that can't record what it promises must not go on: its successor finds the last commit.
    #[cold]
    fn resize(&mut self, bytes: usize) {
        let resized =
            self.file.set_len(bytes as u64).and_then(|()| Mapping::new(&self.file, 0, bytes as u64));
        self.map = resized.expect("there is memory for the takeover log");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use shards::sim::Rng;
    use std::collections::BTreeMap;

    fn reopened(takeover_log: &TakeoverLog) -> TakeoverLog {
        TakeoverLog::open(takeover_log.file().unwrap()).unwrap()
    }

    #[test]
    fn a_successor_finds_the_newest_records_and_the_file_stays_small() {
        for seed in 0..3 {
            let (mut rng, mut takeover_log, mut model) =
                (Rng::new(seed), TakeoverLog::new().unwrap(), BTreeMap::new());
            for step in 0..4000 {
                let key = rng.below(40);
                if rng.one_in(3) {
                    takeover_log.remove(Kind::File, key);
                    model.remove(&key);
                } else {
                    let bytes = vec![step as u8; if step == 9 { 3 << 20 } else { rng.below(900) as usize }];
                    takeover_log.put(Kind::File, key, &[step], &bytes);
                    takeover_log.put(Kind::Handle, key, &[], &[]);
                    model.insert(key, (step, bytes));
                }
                if rng.one_in(100) {
                    takeover_log = reopened(&takeover_log);
                    let found = takeover_log.records(Kind::File).into_iter();
                    let found = found.map(|r| (r.key, (r.word(0), r.bytes_after(1).to_vec())));
                    assert!(found.collect::<BTreeMap<_, _>>() == model, "seed {seed}, step {step}");
                }
            }
            assert!(takeover_log.file().unwrap().metadata().unwrap().len() < 1 << 20);
        }
    }

    #[test]
    fn format_1_has_these_bytes() {
        let takeover_log = TakeoverLog::new().unwrap();
        takeover_log.opened(5, FileId(7), LeaseMode::Write, 9);
        takeover_log.put(Kind::InfoText, 1, &[], b"abc");
        takeover_log.remove(Kind::Handle, 5);
        let mut bytes = [0; 144];
        takeover_log.file().unwrap().read_exact_at(&mut bytes, 0).unwrap();
        let words: Vec<u64> = (0..18).map(|n| word_at(&bytes, 8 * n)).collect();
        assert_eq!((&bytes[..8], &words[1..8]), (&b"PSLEDGER"[..], &[1, 8 << 32 | 18, 0, 0, 0, 0, 0][..]));
        assert_eq!(
            words[8..],
            [5 << 32 | 24, 5, 7, 2, 9, 10 << 32 | 3, 1, 0x63_62_61, 5 << 32 | 0xffff_ffff, 5]
        );
    }

    #[test]
    fn other_formats_are_refused_and_no_damage_panics() {
        for seed in 0..300 {
            let (mut rng, takeover_log) = (Rng::new(seed), TakeoverLog::new().unwrap());
            (0..8).for_each(|n| takeover_log.put(Kind::File, n, &[n], b"text"));
            let (file, at) = (takeover_log.file().unwrap(), rng.below(320));
            file.write_all_at(&[0x80 | rng.below(128) as u8], at).unwrap();
            match TakeoverLog::open(file) {
                Ok(takeover_log) => assert!(at >= 16 && takeover_log.records(Kind::File).len() <= 8),
                Err(why) => assert_eq!((8..16).contains(&at), why.to_string().contains("reads format 1")),
            }
        }
    }
}
