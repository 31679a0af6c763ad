//! Repair that goes round in circles: it copies the same chunk to the same server again and again, because the copy
//! fails, or the replica is dropped soon after. A replica that the master moves on, and later brings back, is no such loop.

use crate::state::{ChunkView, SetOutcome, State};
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

fn has_all_replicas(view: &ChunkView) -> bool {
    view.in_sync().count() >= usize::from(view.policy.normal)
}

impl Loops {
    pub fn copy_proposed(&mut self, chunk: ChunkId, to: CsId) {
        self.1.insert(chunk, to);
    }

    /// A refused change is no copy: repair repeats it many times a second while the target has yet to delete an old replica.
    pub fn change_done(&mut self, chunk: ChunkId, outcome: SetOutcome, state: &State, now: Timestamp) {
        let Some(to) = self.1.remove(&chunk).filter(|_| outcome == SetOutcome::Changed) else { return };
        // This copy is a move, so the earlier ones to the present servers have succeeded.
        if let Some(view) = state.chunk(chunk).filter(has_all_replicas) {
            view.in_sync().for_each(|cs| _ = self.0.remove(&(chunk, cs)));
        }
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
            let is_whole = has_all_replicas(&view) && view.with_role(Role::Learner).next().is_none();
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
    use crate::master::chunks::repair::tests::Bench;
    use crate::state::{SetAction, SetChange};

    #[test]
    fn a_replica_that_is_moved_to_and_fro_makes_no_loop() {
        let (mut b, mut loops) = (Bench::new(), Loops::default());
        let cs: Vec<CsId> = (1..=3).map(|host| b.server(host, "")).collect();
        b.set(wire::ROOT, "replicas", "2:1");
        b.file("disk", &[cs[..2].to_vec()]);
        let chunk = b.views()[0].chunk;
        let change = |b: &mut Bench, action| {
            let epoch = b.views()[0].epoch;
            b.change(vec![SetChange { chunk, epoch, action }]);
        };
        for (from, to) in [(cs[1], cs[2]), (cs[2], cs[1])].repeat(LOOP_FROM as usize) {
            loops.copy_proposed(chunk, to);
            change(&mut b, SetAction::AddLearner { cs: to });
            loops.change_done(chunk, SetOutcome::Changed, &b.state, b.now);
            change(&mut b, SetAction::Joined { cs: to });
            change(&mut b, SetAction::Remove { cs: from, force: false });
            assert!(b.views()[0].in_sync().eq([cs[0], to]));
        }
        assert_eq!(loops.found(), []);
    }

    #[test]
    fn only_copies_that_have_begun_make_a_loop() {
        let mut loops = Loops::default();
        for (outcome, found) in [(SetOutcome::DeletePending, 0), (SetOutcome::Changed, 1)] {
            for _ in 0..LOOP_FROM {
                loops.copy_proposed(ChunkId(1), CsId(2));
                loops.change_done(ChunkId(1), outcome, &State::new(), Timestamp(0));
            }
            assert_eq!(loops.found().len(), found, "{outcome:?}");
        }
    }
}
