//! A file's locks in the [`TakeoverLog`], so that a successor of this process has also those that were granted under a
//! delegation, of which the MDS knows nothing.
//!
//! Invariant: the takeover log has a record of each file of which the MDS may have a holding.

use super::table::Table;
use super::{Claim, FileLocks, Told};
use crate::takeover_log::{Kind, TakeoverLog, word_at};
use std::collections::BTreeMap;
use wire::FileId;
use wire::mds_api::{LockKind, RangeLock};

const IS_KEPT: u64 = 1;
/// The locks are of a session that has ended.
const IS_DOUBTED: u64 = 2;
const LOCK_BYTES: usize = 48;

/// Call this before a program or the MDS hears of a change.
pub(super) fn update(takeover_log: Option<&TakeoverLog>, file: FileId, locks: &mut FileLocks) {
    let Some(takeover_log) = takeover_log else { return };
    let flags = u64::from(locks.is_kept) * IS_KEPT + u64::from(locks.claim != Claim::Valid) * IS_DOUBTED;
    let words_of = |lock: &RangeLock| {
        let is_exclusive = lock.kind == LockKind::Exclusive;
        [lock.first, lock.last, is_exclusive.into(), lock.owner, lock.handle, lock.pid.into()]
    };
    let words = || std::iter::once(flags).chain(locks.held.0.iter().flat_map(words_of));
    if !words().eq(locks.words.iter().copied()) {
        locks.words.clear();
        locks.words.extend(words());
        takeover_log.put(Kind::RangeLocks, file.0, &locks.words, &[]);
    }
}

/// The locks of a predecessor. The MDS is told of them, whatever it has recorded.
pub(super) fn restore(takeover_log: &TakeoverLog) -> BTreeMap<FileId, FileLocks> {
    let mut files = BTreeMap::new();
    let lock = |bytes: &[u8]| {
        let [first, last, is_exclusive, owner, handle, pid] =
            [0, 8, 16, 24, 32, 40].map(|at| word_at(bytes, at));
        let kind = if is_exclusive == 0 { LockKind::Shared } else { LockKind::Exclusive };
        RangeLock { first, last, kind, owner, handle, pid: pid as u32 }
    };
    for record in takeover_log.records(Kind::RangeLocks) {
        let held = Table(record.bytes_after(1).chunks(LOCK_BYTES).map(lock).collect());
        let is_void = record.word(0) & IS_DOUBTED != 0 && !held.is_empty();
        let locks = FileLocks {
            held,
            told: Told::Locks,
            is_stale: true,
            is_kept: record.word(0) & IS_KEPT != 0,
            claim: if is_void { Claim::Void } else { Claim::Valid },
            ..FileLocks::default()
        };
        files.insert(FileId(record.key), locks);
    }
    files
}
