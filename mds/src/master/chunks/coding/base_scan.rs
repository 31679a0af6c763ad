//! Chooses the bases that the repair of fragments reads at each tick.
//!
//! One scan goes through all bases. In a large cluster that takes many minutes, so a second one goes through the fragments
//! of the servers that are down or leave.

use super::fragments::MAX_USERS;
use crate::master::chunks::scan_budget::ScanBudget;
use crate::state::State;
use shards::Timestamp;
use std::collections::VecDeque;
use std::time::Duration;
use wire::{ChunkId, CsId};

/// Between two rounds of either scan.
const PAUSE: Duration = Duration::from_secs(2);
/// A base weighs as much as one chunk, and one more for so many of the chunks that use it.
const USERS_PER_WEIGHT: usize = 4;

#[derive(Default)]
pub(super) struct BaseScan {
    /// The last base that was read. `None` between two rounds.
    after: Option<ChunkId>,
    all_at: Timestamp,
    /// The servers that have yet to be read in this round, each with the last of its fragments that was.
    servers: VecDeque<(CsId, ChunkId)>,
    servers_at: Timestamp,
    /// A server may have failed since this round began.
    has_pending_changes: bool,
}

impl BaseScan {
    pub fn end_pause(&mut self) {
        self.all_at = Timestamp(0);
        self.has_pending_changes = true;
    }

    /// `down_or_leaving` lists those servers.
    pub fn next(
        &mut self,
        down_or_leaving: impl FnOnce() -> Vec<CsId>,
        budget: &mut ScanBudget,
        state: &State,
        now: Timestamp,
    ) -> Vec<ChunkId> {
        let mut bases = Vec::new();
        if now >= self.all_at {
            budget.spend(|budget| self.read_all(budget, state, now, &mut bases));
        }
        let is_due = std::mem::take(&mut self.has_pending_changes)
            || self.servers.is_empty() && now >= self.servers_at;
        // A round of all bases that ends within a tick needs no help.
        if is_due && self.after.is_some() {
            for cs in down_or_leaving() {
                if self.servers.iter().all(|(known, _)| *known != cs) {
                    self.servers.push_front((cs, ChunkId(0)));
                }
            }
            self.servers_at = now.after(PAUSE);
        }
        budget.spend(|budget| self.read_servers(budget, state, now, &mut bases));
        bases
    }

    fn read_all(&mut self, budget: &mut usize, state: &State, now: Timestamp, bases: &mut Vec<ChunkId>) {
        for (base, _) in state.chunks().coded().bases(self.after.take().unwrap_or_default()) {
            bases.push(base);
            *budget = budget.saturating_sub(weight_of(base, state));
            if *budget == 0 {
                self.after = Some(base);
                return;
            }
        }
        self.all_at = now.after(PAUSE);
    }

    /// The servers take turns, so that one with many fragments delays no other.
    fn read_servers(&mut self, budget: &mut usize, state: &State, now: Timestamp, bases: &mut Vec<ChunkId>) {
        let coded = state.chunks().coded();
        while let Some((cs, after)) = self.servers.pop_front() {
            self.servers_at = now.after(PAUSE);
            for fragment in coded.fragments_behind(cs, after) {
                let (base, ..) = coded.base_with(fragment).expect("a fragment belongs to a base");
                bases.push(base);
                *budget = budget.saturating_sub(weight_of(base, state));
                if *budget == 0 {
                    return self.servers.push_back((cs, fragment));
                }
            }
        }
    }
}

fn weight_of(base: ChunkId, state: &State) -> usize {
    1 + state.chunks().coded().users_of(base).take(MAX_USERS).count().div_ceil(USERS_PER_WEIGHT)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::tests::state_with_bases;
    use std::collections::BTreeSet;

    #[test]
    fn the_bases_of_a_lost_server_are_read_long_before_the_round_of_all_comes_to_them() {
        const BASES: usize = 30_000;
        let (first, second) = (CsId(1), CsId(4));
        let holders = |nth| [first, CsId(2), if nth % 100 == 0 { second } else { CsId(3) }];
        let state = state_with_bases((0..BASES).map(holders));
        let mut scan = BaseScan::default();
        let mut budget = ScanBudget::default();
        let mut read = BTreeSet::new();
        let mut read_after = |ticks, down: &[CsId]| {
            scan.end_pause();
            for _ in 0..ticks {
                budget.begin_tick(2500);
                read.extend(scan.next(|| down.to_vec(), &mut budget, &state, Timestamp(1)));
            }
            let holders = |base: &ChunkId| state.chunks().coded().base(*base).unwrap().holders();
            (read.iter().filter(|base| holders(base).contains(&second)).count(), read.len() == BASES)
        };
        assert!(read_after(3, &[first]).0 < 100);
        assert_eq!(read_after(1, &[first, second]), (300, false));
        assert_eq!(read_after(30, &[first, second]), (300, true));
    }
}
