//! The servers that hold each acknowledged write, for the simulator's check of failure domains. A release records nothing.

use super::set::ReplicaSet;
use std::cell::RefCell;
use wire::{ChunkId, CsId};

thread_local! {
    static WRITES: RefCell<Option<Vec<(ChunkId, Vec<CsId>)>>> = const { RefCell::new(None) };
}

/// Begins or ends the record for this thread, on which a simulated world runs.
pub fn record(is_on: bool) {
    WRITES.set(is_on.then(Vec::new));
}

/// The writes since the last call.
pub fn take() -> Vec<(ChunkId, Vec<CsId>)> {
    WRITES.with_borrow_mut(|writes| writes.as_mut().map(std::mem::take).unwrap_or_default())
}

#[inline]
pub(super) fn note(set: &ReplicaSet) {
    if cfg!(debug_assertions) {
        WRITES.with_borrow_mut(|writes| {
            if let Some(writes) = writes {
                writes.push((set.chunk, set.grant.in_sync().map(|replica| replica.cs).collect()));
            }
        });
    }
}
