//! Appends in progress, in the [`TakeoverLog`]: after a takeover the kernel sends them again, and each must go to the offset
//! that it had (docs/internals/takeover.md).

use crate::takeover_log::{Kind, Record, TakeoverLog};
use std::sync::Arc;
use wire::FileId;

#[derive(Default)]
pub struct Appends {
    takeover_log: Option<Arc<TakeoverLog>>,
    last_key: u64,
    /// The appends that the predecessor had begun.
    inherited: Vec<Record>,
}

impl Appends {
    /// All keys of earlier processes are at most `last_key`.
    pub fn with_takeover_log(takeover_log: Arc<TakeoverLog>, last_key: u64) -> Appends {
        Appends { inherited: takeover_log.records(Kind::Append), takeover_log: Some(takeover_log), last_key }
    }

    /// Where an append goes, and the key for [`Appends::forget`]. It goes to `end`, unless the predecessor has begun the
    /// same append, which may have moved the end already.
    pub fn begin(&mut self, file: FileId, believed: u64, len: u64, end: u64) -> (u64, u64) {
        let is_same = |append: &Record| [0, 1, 2].map(|n| append.word(n)) == [file.0, believed, len];
        if let Some(at) = self.inherited.iter().position(is_same) {
            let append = self.inherited.swap_remove(at);
            return (append.word(3), append.key);
        }
        self.last_key += 1;
        if let Some(takeover_log) = &self.takeover_log {
            takeover_log.put(Kind::Append, self.last_key, &[file.0, believed, len, end], &[]);
        }
        (end, self.last_key)
    }

    pub fn forget(&self, key: u64) {
        self.takeover_log.iter().for_each(|takeover_log| takeover_log.remove(Kind::Append, key));
    }

    /// The kernel has sent again all that it will.
    pub fn forget_inherited(&mut self) {
        std::mem::take(&mut self.inherited).into_iter().for_each(|append| self.forget(append.key));
    }
}
