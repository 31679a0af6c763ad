//! How full the servers are, and what a move would change. The *level* of a server is the used share of its space.
//!
//! Reports of space are late: until they include a move for certain, its target may hold the replica already and its source
//! may have deleted it. So a target is judged by the most it may hold, and a source by the least. The mean is uncertain too,
//! because the two servers of a move report it at different times.
//!
//! The *imbalance* of a tier is the sum of its servers' squared levels, each weighted by the server's space. It is least when
//! the levels are equal, and it rises when data takes more space. Balancing only makes moves that lower it, so it ends.

use super::moves::{Hop, Launcher, Moves};
use crate::master::chunks::placement::{Claim, CsView, UNDERFULL};
use crate::master::chunks::scheduler::Flow;
use crate::master::chunks::sizes::Cost;
use std::collections::BTreeMap;
use wire::CsId;

/// A move has to lower the imbalance even if it is this many times as large as its count says.
const SLACK: f64 = 1.25;
/// In margins above the mean. Only a server beyond this gives up a copyset, and convergence fills none that far.
pub const FAR_ABOVE: f64 = 2.0;

/// Whether a move lowers the imbalance, however far the moves in progress are.
pub fn lowers_imbalance(from: &Level, to: &Level, cost: Cost) -> bool {
    let gain = cost.freed * (from.least - SLACK * cost.freed / 2.0) / from.total;
    let loss = cost.taken * (to.most + SLACK * cost.taken / 2.0) / to.total;
    gain > loss
}

/// In bytes.
#[derive(Clone, Copy, Debug)]
pub struct Level {
    pub tier: u8,
    pub least: f64,
    pub most: f64,
    pub total: f64,
    pub margin: f64,
    /// What rebalancing leaves free.
    pub floor: f64,
    /// What repairs and the jobs of coding have reserved.
    reserved: f64,
}

impl Level {
    pub fn of(view: &CsView, flow: Flow) -> Level {
        let used = view.total_bytes.saturating_sub(view.free_bytes);
        Level {
            tier: view.tier,
            least: used.saturating_sub(flow.freed_bytes) as f64,
            most: (used + flow.taken_bytes) as f64,
            total: view.total_bytes.max(1) as f64,
            margin: view.margin_bytes as f64,
            floor: view.floor_bytes(Claim::Rebalance) as f64,
            reserved: 0.0,
        }
    }

    pub fn least_share(&self) -> f64 {
        self.least / self.total
    }

    pub fn most_share(&self) -> f64 {
        self.most / self.total
    }

    /// Whether its reports include all its moves.
    pub fn is_certain(&self) -> bool {
        self.least >= self.most
    }

    /// Whether less than this part of its margin is free.
    pub fn is_short(&self, part: f64) -> bool {
        self.least + self.margin * part > self.total
    }

    pub fn fits_rebalancing(&self, bytes: f64) -> bool {
        self.most + self.reserved + bytes + self.floor <= self.total
    }

    /// Whether this part of its margin stays free if it takes so much.
    pub fn fits(&self, bytes: f64, part: f64) -> bool {
        self.most + self.reserved + bytes + self.margin * part <= self.total
    }
}

/// Of the servers of a tier, in bytes.
#[derive(Default)]
struct Sums {
    used: f64,
    total: f64,
    /// By [`Moves::begun`].
    freed: f64,
    taken: f64,
}

/// Of the servers that are up.
pub struct Levels {
    servers: BTreeMap<CsId, Level>,
    tiers: BTreeMap<u8, Sums>,
    /// Of each tier.
    occupancies: BTreeMap<u8, f64>,
}

impl Levels {
    pub fn new(moves: &Moves, launcher: &Launcher<'_>) -> Levels {
        let (world, flows) = (launcher.world, moves.flows());
        let mut tiers = BTreeMap::<u8, Sums>::new();
        let there =
            world.servers.values().filter(|view| !view.leaving && world.fitness(view.cs).serves_repair());
        let servers = there.map(|view| {
            let flow = flows.on(view.cs, &launcher.scheduler.fragment_moves);
            // The moves in progress have reservations too.
            let reserved = launcher.work.reserved(view.cs).saturating_sub(flow.taken_bytes) as f64;
            let (level, sums) =
                (Level { reserved, ..Level::of(view, flow) }, tiers.entry(view.tier).or_default());
            sums.used += view.total_bytes.saturating_sub(view.free_bytes) as f64;
            sums.total += level.total;
            (view.cs, level)
        });
        let servers: BTreeMap<CsId, Level> = servers.collect();
        for hop in moves.begun() {
            if let Some(from) = servers.get(&hop.from) {
                tiers.entry(from.tier).or_default().freed += hop.flow.freed_bytes as f64;
            }
            if let Some(to) = servers.get(&hop.to) {
                tiers.entry(to.tier).or_default().taken += hop.flow.taken_bytes as f64;
            }
        }
        let occupancies = tiers.keys().map(|tier| (*tier, world.pool.occupancy(*tier))).collect();
        Levels { servers, tiers, occupancies }
    }

    pub fn get(&self, cs: CsId) -> Option<Level> {
        self.servers.get(&cs).copied()
    }

    pub fn all(&self) -> impl Iterator<Item = (CsId, Level)> + '_ {
        self.servers.iter().map(|(cs, level)| (*cs, *level))
    }

    pub fn of_tier(&self, tier: u8) -> impl Iterator<Item = (CsId, Level)> + '_ {
        self.all().filter(move |(_, level)| level.tier == tier)
    }

    pub fn mean(&self, tier: u8) -> f64 {
        self.tiers.get(&tier).map_or(0.0, |sums| sums.used / sums.total)
    }

    /// How far the true mean can be from that of the reports, until they include all moves.
    pub fn mean_error(&self, tier: u8) -> f64 {
        let error = |sums: &Sums| sums.freed.max(sums.taken) / sums.total;
        self.tiers.get(&tier).map_or(0.0, error)
    }

    /// The mean as it will be when the vacant ring positions are taken.
    pub fn fair_share(&self, tier: u8) -> f64 {
        self.mean(tier) * self.occupancies.get(&tier).copied().unwrap_or(1.0)
    }

    pub fn underfull_below(&self, tier: u8, margin: f64) -> f64 {
        self.fair_share(tier) - UNDERFULL * margin
    }

    /// Counts a hop that has been planned.
    pub fn shift(&mut self, hop: &Hop) {
        if let Some(from) = self.servers.get_mut(&hop.from) {
            from.least = (from.least - hop.flow.freed_bytes as f64).max(0.0);
        }
        if let Some(to) = self.servers.get_mut(&hop.to) {
            to.most += hop.flow.taken_bytes as f64;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use shards::sim::Rng;

    fn level(used: f64, total: f64) -> Level {
        Level { tier: 0, least: used, most: used, total, margin: 0.0, floor: 0.0, reserved: 0.0 }
    }

    #[test]
    fn a_move_that_is_allowed_lowers_the_imbalance() {
        let (mut rng, mut allowed) = (Rng::new(1), 0);
        for _ in 0..100_000 {
            let totals = [(); 2].map(|()| 1 << (10 + rng.below(8)));
            let [from, to] = totals.map(|total| level(rng.below(total) as f64, total as f64));
            let freed = (rng.below(from.least as u64 + 1) >> rng.below(10)) as f64;
            let cost = Cost { freed, taken: freed * (1 << rng.below(3)) as f64 };
            let imbalance = |freed: f64, taken: f64| {
                (from.least - freed).powi(2) / from.total + (to.most + taken).powi(2) / to.total
            };
            if lowers_imbalance(&from, &to, cost) {
                assert!(imbalance(cost.freed, cost.taken) < imbalance(0.0, 0.0), "{from:?} {to:?} {cost:?}");
                allowed += 1;
            }
        }
        assert!(allowed > 10_000);
    }

    #[test]
    fn a_chunk_moves_only_if_it_is_smaller_than_the_difference_and_grows_only_onto_a_far_emptier_server() {
        let moves = |to, freed, taken| {
            lowers_imbalance(&level(80.0, 100.0), &level(to, 100.0), Cost { freed, taken })
        };
        assert!(moves(70.0, 7.0, 7.0) && !moves(70.0, 10.0, 10.0) && !moves(0.0, 0.0, 0.0));
        assert!(moves(15.0, 1.0, 4.0) && !moves(20.0, 1.0, 4.0));
    }
}
