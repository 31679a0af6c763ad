//! The hashes that the state has had, so that the log can be compared with a head that ends before it does.

use crate::state::State;
use shards::mutant::{Mutant, on};
use std::collections::VecDeque;
use wire::archive::GenerationHead;

/// [`State::log_hash`] behind each entry with commands, by its index. Never empty.
#[derive(Clone)]
pub struct LogHashes(VecDeque<(u64, u64)>);

impl LogHashes {
    /// Begins with a state that was read from a snapshot.
    pub fn new(state: &State) -> LogHashes {
        LogHashes([(state.applied(), state.log_hash().value())].into())
    }

    /// The state has applied the commands of this entry.
    pub fn applied(&mut self, entry: &[u8], state: &mut State) {
        state.hash_entry(entry);
        self.0.push_back((state.applied(), state.log_hash().value()));
    }

    pub fn forget_before(&mut self, index: u64) {
        self.0.drain(..self.position(index).unwrap_or(0));
    }

    fn position(&self, index: u64) -> Option<usize> {
        self.0.partition_point(|(at, _)| *at <= index).checked_sub(1)
    }

    /// The hash of the log up to this entry, unless it is forgotten.
    pub fn at(&self, index: u64) -> Option<u64> {
        Some(self.0[self.position(index)?].1)
    }

    /// Whether the log of this state has the same entries as a generation of its history, up to the end of that. `None` if
    /// that can't be told.
    pub fn agree(&self, head: &GenerationHead, state: &State) -> Option<bool> {
        let theirs = head.log_hash.filter(|_| !on(Mutant::IgnoreLogHash))?.hash;
        match self.at(head.last_index) {
            Some(ours) => Some(ours == theirs),
            None => state.log_hash().shares_era(head.last_index, theirs),
        }
    }
}
