//! Open files in the [`TakeoverLog`], for a successor of this process (docs/internals/takeover.md).
//!
//! Invariants:
//! - the takeover log shows a lease or a lock before a program is told of it, and stops showing it before the MDS is told;
//! - the takeover log marks a file before a change of it is acknowledged that is not durable.

use super::handover::Handover;
use super::{File, FileKey, Grant, Lease, Pages};
use crate::call::Handle;
use crate::error::ClientError;
use crate::keys::{Cipher, DataKey};
use crate::takeover_log::{Kind, Record, TakeoverLog, mode_in, mode_word, word_at};
use smallvec::SmallVec;
use std::collections::BTreeMap;
use wire::mds_api::{FileAttr, FileKind, LeaseMode};
use wire::{FileId, LeaseId};

// The record of a file: its first words, which the owners and modes of its locks follow, and its flags.
const FILE_WORDS: usize = 5;
const IS_LOST: u64 = 1;
const IS_UNSYNCED: u64 = 2;
const IS_NAMELESS: u64 = 4;

/// What the takeover log has of an open file.
#[derive(Default)]
pub struct FileRecord {
    /// The last lease: it stays while the next one is requested.
    grant: Option<Grant>,
    /// A write may have been acknowledged that a crash would lose.
    is_unsynced: bool,
    words: SmallVec<[u64; FILE_WORDS]>,
    handover_words: [u64; 3],
    /// The time of the predecessor's last write, which the MDS may lack.
    inherited_mtime_ns: Option<i64>,
}

impl FileRecord {
    /// Whether the file is the predecessor's, and the takeover has not ended.
    pub fn is_inherited(&self) -> bool {
        self.inherited_mtime_ns.is_some()
    }

    pub fn take_inherited_mtime(&mut self) -> Option<i64> {
        self.inherited_mtime_ns.take()
    }
}

pub fn lost_in_crash(what: &str) -> ClientError {
    ClientError::Io { detail: format!("{what} were lost when the process of the mount died") }
}

/// Brings the record up to date, and takes back the mark if all has become durable.
pub(super) fn update(takeover_log: &TakeoverLog, file: FileId, f: &mut File) {
    let is_durable = f.is_written() && !f.size.is_dirty() && f.writeback.failure().is_none();
    f.record.is_unsynced &= !is_durable;
    put(takeover_log, file, f);
}

pub(super) fn mark_unsynced(takeover_log: &TakeoverLog, file: FileId, f: &mut File) {
    if !std::mem::replace(&mut f.record.is_unsynced, true) {
        put(takeover_log, file, f);
    }
}

/// A successor takes the data key from here, so it does not depend on the key's source.
pub(super) fn replace_key(takeover_log: &TakeoverLog, file: FileId, old: &FileKey, new: &FileKey) {
    match new {
        FileKey::Known(salt, cipher) => {
            takeover_log.put(
                Kind::DataKey,
                file.0,
                &[],
                &zeroize::Zeroizing::new([salt, cipher.key().bytes()].concat()),
            );
        }
        _ if old.salt().is_some() => takeover_log.remove(Kind::DataKey, file.0),
        _ => {}
    }
}

pub(super) fn remove(takeover_log: &TakeoverLog, file: FileId, f: &File) {
    replace_key(takeover_log, file, &f.key, &FileKey::None);
    if !f.record.words.is_empty() {
        takeover_log.remove(Kind::File, file.0);
    }
    if f.record.handover_words != [0; 3] {
        takeover_log.remove(Kind::Handover, file.0);
    }
}

fn put(takeover_log: &TakeoverLog, file: FileId, f: &mut File) {
    // First, so that a successor never takes a standby for an owner. It ignores this record of a file that is lost.
    let handover_words = f.handover.words();
    if handover_words != f.record.handover_words && !f.lease.is_lost() {
        takeover_log.put(Kind::Handover, file.0, &handover_words, &[]);
        f.record.handover_words = handover_words;
    }
    let grant = f.lease.grant().or(f.record.grant);
    let flags = match f.lease.is_lost() {
        true => IS_LOST,
        false => {
            u64::from(f.record.is_unsynced) * IS_UNSYNCED + u64::from(!f.name.is_entered()) * IS_NAMELESS
        }
    };
    let mut words = SmallVec::from_buf([
        f.lease.losses().into(),
        flags,
        grant.map_or(0, |grant| grant.id.0),
        mode_word(grant.map(|grant| grant.mode)),
        f.size.dirty_mtime().unwrap_or(0) as u64,
    ]);
    for (owner, lock) in f.flocks.held() {
        words.extend_from_slice(&[owner, mode_word(Some(lock))]);
    }
    f.record.grant = grant;
    if words != f.record.words {
        takeover_log.put(Kind::File, file.0, &words, &[]);
        f.record.words = words;
    }
}

/// The files of which the predecessor had a lease, or for which it stood by, each with the mode of its handle.
pub(crate) fn leased_files(takeover_log: &TakeoverLog) -> Vec<(Handle, LeaseMode)> {
    let records = takeover_log.records(Kind::File).into_iter().filter(|record| record.word(1) & IS_LOST == 0);
    let stands_by =
        |record: &Record| Handover::from_words([0, 1, 2].map(|n| record.word(n))).claim().is_some();
    let standbys: Vec<u64> =
        takeover_log.records(Kind::Handover).into_iter().filter(stands_by).map(|record| record.key).collect();
    let leased = |record: Record| {
        let mode = if standbys.contains(&record.key) { LeaseMode::Write } else { mode_in(record.word(3))? };
        Some((Handle { file: FileId(record.key), losses: record.word(0) as u32 }, mode))
    };
    records.filter_map(leased).collect()
}

/// The files that the predecessor had open.
pub(super) fn restore(takeover_log: &TakeoverLog) -> BTreeMap<FileId, File> {
    let mut files = BTreeMap::new();
    for handle in takeover_log.records(Kind::Handle) {
        let file = FileId(handle.word(0));
        let f = files.entry(file).or_insert_with(|| File::new(FileAttr::unknown(file, FileKind::File)));
        f.lease = Lease::restored(Err("it was being closed when the process of the mount ended"), 0);
        f.coherence.set_pages(Pages::PassedBy);
        f.users.add(mode_in(handle.word(1)).unwrap_or(LeaseMode::Look));
    }
    for record in takeover_log.records(Kind::File) {
        let (file, losses, flags) = (FileId(record.key), record.word(0) as u32, record.word(1));
        if flags & (IS_UNSYNCED | IS_NAMELESS) != 0 {
            tracing::error!(%file, "writes_lost_in_crash");
        }
        let Some(f) = files.get_mut(&file) else {
            takeover_log.remove(Kind::File, record.key);
            continue;
        };
        f.record.words = record.bytes_after(0).chunks(8).map(|word| word_at(word, 0)).collect();
        if flags & (IS_LOST | IS_NAMELESS) != 0 {
            let why = "it was lost before the process of the mount was replaced";
            f.lease = Lease::restored(Err(why), losses + u32::from(flags & IS_LOST == 0));
            continue;
        }
        f.record.grant = mode_in(record.word(3)).map(|mode| Grant { id: LeaseId(record.word(2)), mode });
        f.lease = Lease::restored(Ok(f.record.grant), losses);
        f.record.is_unsynced = flags & IS_UNSYNCED != 0;
        if f.record.is_unsynced {
            f.writeback.fail(lost_in_crash("buffered writes"));
        }
        for lock in record.bytes_after(FILE_WORDS).chunks(16) {
            f.flocks.restore(word_at(lock, 0), mode_in(word_at(lock, 8)).unwrap_or(LeaseMode::Read));
        }
        f.record.inherited_mtime_ns = Some(record.word(4) as i64);
    }
    for record in takeover_log.records(Kind::DataKey) {
        let parts = record.bytes_after(0).split_first_chunk();
        let key = parts.and_then(|(salt, key)| Some((*salt, DataKey::from_bytes(key)?)));
        match files.get_mut(&FileId(record.key)).zip(key) {
            Some((f, (salt, key))) => f.key = FileKey::Known(salt, std::sync::Arc::new(Cipher::new(key))),
            None => takeover_log.remove(Kind::DataKey, record.key),
        }
    }
    for record in takeover_log.records(Kind::Handover) {
        let Some(f) = files.get_mut(&FileId(record.key)).filter(|f| !f.lease.is_lost()) else {
            takeover_log.remove(Kind::Handover, record.key);
            continue;
        };
        f.record.handover_words = [0, 1, 2].map(|n| record.word(n));
        f.handover = Handover::from_words(f.record.handover_words);
        f.follow_owner_state();
    }
    files
}
