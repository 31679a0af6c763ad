//! Repair that goes round in circles: it copies the same chunk to the same server again and again, because the copy
//! fails, or the replica is dropped soon after.

use crate::state::{SetOutcome, State};
use shards::Timestamp;
use std::collections::BTreeMap;
use std::time::Duration;
use wire::{ChunkId, CsId, Role};

/// So many copies make a loop. After three failures repair chooses another server, if there is one.
const LOOP_FROM: u32 = 4;
/// Only a sample of a large rebuild is watched. A loop outlasts the other copies, and so gets into the sample.
const MAX_WATCHED: usize = 1024;
/// A chunk is forgotten this long after its last copy began, if it has all its replicas by then.
const WHOLE_FOR: Duration = Duration::from_secs(60);
/// Otherwise after this time, which is longer than the longest pause between two tries.
const FORGET_AFTER: Duration = Duration::from_secs(600);

/// How many copies have begun, and when the last one did; and the targets of those that are only proposed.
#[derive(Default)]
pub struct Loops(BTreeMap<(ChunkId, CsId), (u32, Timestamp)>, BTreeMap<ChunkId, CsId>);

impl Loops {
    pub fn copy_proposed(&mut self, chunk: ChunkId, to: CsId) {
        self.1.insert(chunk, to);
    }

    /// A refused change is no copy: repair repeats it many times a second while the target has yet to delete an old replica.
    pub fn change_done(&mut self, chunk: ChunkId, outcome: SetOutcome, now: Timestamp) {
        let Some(to) = self.1.remove(&chunk).filter(|_| outcome == SetOutcome::Changed) else { return };
        let has_space = self.0.len() < MAX_WATCHED;
        match self.0.get_mut(&(chunk, to)) {
            Some(copies) => *copies = (copies.0 + 1, now),
            None if has_space => drop(self.0.insert((chunk, to), (1, now))),
            None => {}
        }
    }

    pub fn forget_server(&mut self, cs: CsId) {
        self.0.retain(|(_, to), _| *to != cs);
    }

    pub(super) fn expire(&mut self, state: &State, now: Timestamp) {
        self.0.retain(|(chunk, _), (_, last)| {
            let Some(view) = state.chunk(*chunk) else { return false };
            let is_whole = view.in_sync().count() >= usize::from(view.policy.normal)
                && view.with_role(Role::Learner).next().is_none();
            now.since(*last) < if is_whole { WHOLE_FOR } else { FORGET_AFTER }
        });
    }

    pub fn found(&self) -> Vec<(ChunkId, CsId, u32)> {
        let loops = self.0.iter().filter(|(_, (copies, _))| *copies >= LOOP_FROM);
        loops.map(|((chunk, to), (copies, _))| (*chunk, *to, *copies)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_copies_that_have_begun_make_a_loop() {
        let mut loops = Loops::default();
        for (outcome, found) in [(SetOutcome::DeletePending, 0), (SetOutcome::Changed, 1)] {
            for _ in 0..LOOP_FROM {
                loops.copy_proposed(ChunkId(1), CsId(2));
                loops.change_done(ChunkId(1), outcome, Timestamp(0));
            }
            assert_eq!(loops.found().len(), found, "{outcome:?}");
        }
    }
}
