//! Decides which copies of data may run at the same time: those of replicas and fragments, and conversions between the two.
//! It is filled with the running ones at each tick, and then asked for each new one.
//!
//! Invariants:
//! - a copy competes only with those of its own and higher priorities, so none waits for a lower one;
//! - it begins only while these are fewer than its limit, at the shard that sends and at the server that receives.

use crate::state::{State, config};
use std::collections::BTreeMap;
use wire::{CsId, ShardIndex};

/// Chunks that one shard seals, attaches or thaws at a time.
pub(super) const MAX_CONVERSIONS: usize = 2;

/// The shard that leads a chunk, and therefore copies it.
pub type Source = (CsId, ShardIndex);

/// The first is the highest.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Priority {
    /// A request waits for the copy.
    Awaited,
    /// Replicas or fragments are missing.
    Repair,
    /// Data has to leave a server: that is being removed, is full, or does not suit the file's attributes.
    Drain,
    /// Data would be better elsewhere.
    Rebalance,
    /// A chunk is sealed or thawed.
    Coding,
}

/// Copies at a time.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// From one primary shard.
    pub from_shard: usize,
    /// To one chunk server.
    pub to_server: usize,
    /// Of chunks that are in no danger, from one shard and to one server.
    pub moves: usize,
}

impl Limits {
    pub fn of(state: &State) -> Limits {
        Limits {
            from_shard: state.cluster().config_number(config::COPIES_FROM_SHARD) as usize,
            to_server: state.cluster().config_number(config::COPIES_TO_SERVER) as usize,
            moves: state.cluster().config_number(config::MOVES) as usize,
        }
    }
}

/// Running copies, by priority.
#[derive(Clone, Copy, Default)]
struct Counts([usize; 5]);

impl Counts {
    fn add(&mut self, priority: Priority) {
        self.0[priority as usize] += 1;
    }

    fn down_to(self, priority: Priority) -> usize {
        self.0[..=priority as usize].iter().sum()
    }
}

/// What the moves that its reports may not show yet do to one server.
#[derive(Clone, Copy, Default, Debug)]
pub struct Flow {
    pub freed_bytes: u64,
    pub taken_bytes: u64,
}

#[derive(Clone, Default)]
pub struct Flows(BTreeMap<CsId, Flow>);

impl Flows {
    pub fn add(&mut self, from: CsId, to: CsId, flow: Flow) {
        self.0.entry(from).or_default().freed_bytes += flow.freed_bytes;
        self.0.entry(to).or_default().taken_bytes += flow.taken_bytes;
    }

    /// With the moves of the other kind.
    pub fn on(&self, cs: CsId, others: &Flows) -> Flow {
        let [one, other] = [self, others].map(|flows| flows.0.get(&cs).copied().unwrap_or_default());
        Flow {
            freed_bytes: one.freed_bytes + other.freed_bytes,
            taken_bytes: one.taken_bytes + other.taken_bytes,
        }
    }
}

pub struct Scheduler {
    /// Replicas and fragments even out the same servers, so the moves of each kind count those of the other.
    pub replica_moves: Flows,
    pub fragment_moves: Flows,
    limits: Limits,
    from: BTreeMap<Source, Counts>,
    to: BTreeMap<CsId, Counts>,
    all: Counts,
}

impl Scheduler {
    pub fn new(limits: Limits) -> Scheduler {
        let (replica_moves, fragment_moves, from, to, all) = Default::default();
        Scheduler { replica_moves, fragment_moves, limits, from, to, all }
    }

    /// Counts a copy that runs or begins. A fragment is computed from many servers, and has no source.
    pub fn take(&mut self, priority: Priority, source: Option<Source>, targets: &[CsId]) {
        self.all.add(priority);
        source.into_iter().for_each(|source| self.from.entry(source).or_default().add(priority));
        targets.iter().for_each(|target| self.to.entry(*target).or_default().add(priority));
    }

    fn limit(&self, priority: Priority, of_repair: usize) -> usize {
        match priority {
            Priority::Awaited | Priority::Repair => of_repair,
            Priority::Drain | Priority::Rebalance => self.limits.moves.min(of_repair),
            Priority::Coding => self.limits.moves.max(MAX_CONVERSIONS),
        }
    }

    pub fn may_send(&self, source: Source, priority: Priority) -> bool {
        let counts = self.from.get(&source).copied().unwrap_or_default();
        counts.down_to(priority) < self.limit(priority, self.limits.from_shard)
            && (priority != Priority::Coding || counts.0[priority as usize] < MAX_CONVERSIONS)
    }

    pub fn may_receive(&self, target: CsId, priority: Priority) -> bool {
        let counts = self.to.get(&target).copied().unwrap_or_default();
        counts.down_to(priority) < self.limit(priority, self.limits.to_server)
    }

    /// Whether something is being repaired anywhere. Rebalancing would judge by levels that are about to change.
    pub fn is_repairing(&self) -> bool {
        self.all.down_to(Priority::Repair) > 0
    }
}

#[cfg(test)]
mod tests {
    use super::Priority::*;
    use super::*;

    #[test]
    fn a_copy_waits_for_its_equals_and_higher_ones_and_never_for_lower_ones() {
        let source = (CsId(1), ShardIndex(0));
        let target = CsId(2);
        let all = [Awaited, Repair, Drain, Rebalance, Coding];
        for running in all {
            let mut scheduler = Scheduler::new(Limits { from_shard: 8, to_server: 8, moves: 4 });
            while scheduler.may_send(source, running) {
                scheduler.take(running, Some(source), &[target]);
            }
            assert_eq!(scheduler.all.down_to(Coding), [8, 8, 4, 4, 2][running as usize]);
            for next in all {
                assert_eq!(scheduler.may_send(source, next), next < running, "{next:?} beside {running:?}");
                assert_eq!(scheduler.may_receive(target, next), next < running || running == Coding);
            }
        }
    }
}
