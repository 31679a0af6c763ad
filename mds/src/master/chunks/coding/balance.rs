//! Moves fragments onto copysets, and from full servers to empty ones of the same tier while their used shares differ by more
//! than `mds.balance.margin`.
//!
//! Invariants:
//! - a move for space lowers the imbalance, as one of a replica does ([`lowers_imbalance`]). So moves come to an end;
//! - the fragments of a thin base differ in size, so no such move returns to a server that the base has just left;
//! - it leaves copysets only if its server is full or [`FAR_ABOVE`] the mean, and a move onto them fills no server that far;
//! - while [`UNDERFULL`] servers are being filled, and from a stand-in for a vacant ring position, it goes only to
//!   underfull servers.

use super::World;
use crate::master::chunks::placement::{BasePolicy, Claim, CsView, Deviation, UNDERFULL};
use crate::master::chunks::repair::{Departures, FAR_ABOVE, Level, lowers_imbalance};
use crate::master::chunks::scheduler::{Flow, Flows, Priority, Scheduler};
use crate::master::chunks::sizes::Cost;
use crate::state::config;
use shards::Timestamp;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use wire::{ChunkId, CsId};

/// A finished move still counts for this long, until the reports of both servers include it.
const SETTLE: Duration = Duration::from_secs(5);
/// One that is not heard of again counts for this long.
const MOVE_TIMEOUT: Duration = Duration::from_secs(120);

/// Moves onto copysets change the levels, so those for space wait until there has been none for so long: two scans.
const AFTER_CONVERGENCE: Duration = Duration::from_secs(5);

/// The emptiest servers of a tier that are tried.
const MAX_TARGETS: usize = 32;
/// In a large cluster, levels are measured once in this time for each server.
const PAUSE_PER_SERVER: Duration = Duration::from_micros(200);

struct Move {
    from: CsId,
    to: CsId,
    flow: Flow,
    has_ended: bool,
    counts_until: Timestamp,
}

#[derive(Default)]
pub(super) struct Balance {
    /// 0 while nothing may move.
    margin: f64,
    means: BTreeMap<u8, f64>,
    /// The means as they will be when the vacant ring positions are taken.
    fair_shares: BTreeMap<u8, f64>,
    /// Until then only full servers give fragments away for space.
    converges_until: Timestamp,
    /// Of each tier, the emptiest first.
    emptiest: BTreeMap<u8, Vec<CsId>>,
    measure_at: Timestamp,
    /// The servers that are fuller than another by more than the margin.
    too_full: Vec<CsId>,
    moves: Vec<Move>,
    /// Their sums.
    flows: Flows,
    /// By base.
    pub departures: Departures,
}

impl Balance {
    /// The used share of a server's space, after its moves.
    fn level(&self, view: &CsView) -> f64 {
        let flow = self.flows.on(view.cs, &Flows::default());
        let used = view.total_bytes.saturating_sub(view.free_bytes) + flow.taken_bytes;
        used.saturating_sub(flow.freed_bytes) as f64 / view.total_bytes.max(1) as f64
    }

    /// Forgets the moves that the reports include, and tells the scheduler of the others.
    pub fn occupy(&mut self, scheduler: &mut Scheduler, now: Timestamp) {
        self.moves.retain(|m| now < m.counts_until);
        self.departures.expire(now);
        self.flows = Flows::default();
        self.moves.iter().for_each(|m| self.flows.add(m.from, m.to, m.flow));
        scheduler.fragment_moves = self.flows.clone();
    }

    /// `is_calm`: nothing is being repaired.
    pub fn measure(&mut self, world: &World<'_>, is_calm: bool) {
        let (now, views) = (world.servers.now, world.pool.servers());
        if now < self.measure_at && is_calm {
            return;
        }
        self.measure_at = now.after(PAUSE_PER_SERVER * views.len() as u32);
        self.too_full.clear();
        let is_calm = is_calm && views.values().all(|view| !view.leaving);
        let percent = if is_calm {
            world.servers.state.cluster().config_number(config::BALANCE_MARGIN_PERCENT)
        } else {
            0
        };
        self.margin = percent as f64 / 100.0;
        if !self.is_on() {
            return;
        }
        let mut tiers = BTreeMap::<u8, Vec<(f64, &CsView)>>::new();
        for view in views.values().filter(|view| world.fitness(view.cs).serves()) {
            tiers.entry(view.tier).or_default().push((self.level(view), view));
        }
        for (tier, mut levels) in tiers {
            levels.sort_by(|a, b| a.0.total_cmp(&b.0));
            let total: f64 = levels.iter().map(|(_, view)| view.total_bytes as f64).sum();
            let used: f64 = levels.iter().map(|(level, view)| level * view.total_bytes as f64).sum();
            self.means.insert(tier, used / total.max(1.0));
            self.fair_shares.insert(tier, self.means[&tier] * world.pool.occupancy(tier));
            let open = || levels.iter().filter(|(_, view)| world.pool.is_open(view));
            self.emptiest.insert(tier, open().take(MAX_TARGETS).map(|(_, view)| view.cs).collect());
            let lowest = open().next().map_or(f64::INFINITY, |(level, _)| *level);
            let too_full = levels.iter().filter(|(level, _)| level - lowest > self.margin);
            self.too_full.extend(too_full.map(|(_, view)| view.cs));
        }
        self.too_full.sort_unstable();
    }

    pub fn is_on(&self) -> bool {
        self.margin > 0.0
    }

    /// In margins.
    fn above_mean(&self, view: &CsView) -> f64 {
        (self.level(view) - self.means.get(&view.tier).copied().unwrap_or(0.0)) / self.margin
    }

    /// In margins.
    fn excess(&self, view: &CsView) -> f64 {
        (self.level(view) - self.fair_shares.get(&view.tier).copied().unwrap_or(0.0)) / self.margin
    }

    pub fn is_too_full(&self, cs: CsId) -> bool {
        self.too_full.binary_search(&cs).is_ok()
    }

    /// The best move of a fragment of this size, as (from, to). Its target has a slot, unless no useful one has.
    pub fn next_move(
        &mut self,
        id: ChunkId,
        set: &[CsId],
        base: &BasePolicy,
        bytes: u64,
        world: &World<'_>,
        scheduler: &Scheduler,
    ) -> Option<(CsId, CsId)> {
        let pool = world.pool;
        let policy = &base.data;
        if !self.is_on() {
            return None;
        }
        if base.uses_copysets() && pool.is_outside_copysets(policy, set) {
            let has_room = |to: &CsView| {
                let rise = bytes as f64 / to.total_bytes.max(1) as f64 / self.margin;
                to.room_for(Claim::Rebalance) > bytes && self.above_mean(to) <= (FAR_ABOVE - rise).min(1.0)
            };
            if let Some(target) = pool.nearest_copyset(policy, set, &has_room, &|view| self.excess(view)) {
                self.converges_until = world.servers.now.after(AFTER_CONVERGENCE);
                return pool.steps(policy, set, &target).first().copied();
            }
        }
        let (views, copysets) = (pool.views(set), pool.copysets(policy, base.copyset_width()));
        let mut moves = Vec::new();
        let is_underfull = |view: &CsView| self.excess(view) < -UNDERFULL;
        let receivers = BTreeSet::from_iter(self.moves.iter().map(|m| m.to));
        let feeds = || receivers.iter().filter_map(|cs| world.view(*cs)).any(is_underfull);
        for from in views.iter().filter(|view| self.is_too_full(view.cs)) {
            let has_time = from.room_for(Claim::Rebalance) > 0;
            if has_time && world.servers.now < self.converges_until {
                continue;
            }
            let only_feeds =
                has_time && copysets.as_ref().is_some_and(|sets| sets.stands_in(from.cs) || feeds());
            let rest: Vec<CsId> = set.iter().copied().filter(|cs| *cs != from.cs).collect();
            let mut targets: Vec<CsId> = copysets.iter().flat_map(|sets| sets.completions(&rest)).collect();
            if copysets.is_none() || from.room_bytes() == 0 || self.above_mean(from) > FAR_ABOVE {
                targets.extend(self.emptiest.get(&from.tier).into_iter().flatten());
            }
            targets.retain(|to| !self.departures.has_left(id, *to));
            // What leaves a full server makes room for new data.
            let claim = if from.room_bytes() == 0 { Claim::NewData } else { Claim::Rebalance };
            for to in pool
                .views(&targets)
                .into_iter()
                .filter(|to| pool.is_well(to) && to.room_for(claim) > bytes && !set.contains(&to.cs))
            {
                let difference = self.level(from) - self.level(to);
                let [source, target] =
                    [*from, to].map(|view| Level::of(view, self.flows.on(view.cs, &scheduler.replica_moves)));
                let moved = || [&pool.views(&rest)[..], &[to]].concat();
                if difference > self.margin
                    && lowers_imbalance(&source, &target, Cost::unshared(bytes as f64))
                    && (!only_feeds || is_underfull(to))
                    && Deviation::of(&moved(), policy) <= Deviation::of(&views, policy)
                {
                    moves.push((
                        scheduler.may_receive(to.cs, Priority::Rebalance),
                        difference,
                        from.cs,
                        to.cs,
                    ));
                }
            }
        }
        let best = moves.into_iter().max_by(|a, b| a.0.cmp(&b.0).then(a.1.total_cmp(&b.1)));
        best.map(|(.., from, to)| (from, to))
    }

    pub fn move_begins(&mut self, from: CsId, to: CsId, bytes: u64, now: Timestamp) {
        let flow = Flow { freed_bytes: bytes, taken_bytes: bytes };
        self.flows.add(from, to, flow);
        self.moves.push(Move { from, to, flow, has_ended: false, counts_until: now.after(MOVE_TIMEOUT) });
    }

    pub fn move_ended(&mut self, to: CsId, now: Timestamp) {
        if let Some(ended) = self.moves.iter_mut().find(|m| m.to == to && !m.has_ended) {
            (ended.has_ended, ended.counts_until) = (true, now.after(SETTLE));
        }
    }
}

#[cfg(test)]
mod tests;
