//! How full the servers are, and what a move would change. The *level* of a server is the used share of its space.
//!
//! Reports of space are late: until they include a move for certain, its target may hold the replica already and its source
//! may have deleted it. So a target is judged by the most it may hold, and a source by the least. The mean is uncertain too,
//! because the two servers of a move report it at different times.

use super::World;
use super::moves::{Hop, Moves};
use crate::master::chunks::placement::{Claim, UNDERFULL};
use std::collections::BTreeMap;
use wire::CsId;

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
}

impl Level {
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
        self.most + bytes + self.floor <= self.total
    }

    /// Whether this part of its margin stays free if it takes so much.
    pub fn fits(&self, bytes: f64, part: f64) -> bool {
        self.most + bytes + self.margin * part <= self.total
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
    pub fn new(world: &World<'_>, moves: &Moves) -> Levels {
        let flows = moves.flows();
        let mut tiers = BTreeMap::<u8, Sums>::new();
        let there =
            world.servers.values().filter(|view| !view.leaving && world.fitness(view.cs).serves_repair());
        let servers = there.map(|view| {
            let flow = flows.get(&view.cs).copied().unwrap_or_default();
            let (used, total) =
                (view.total_bytes.saturating_sub(view.free_bytes), view.total_bytes.max(1) as f64);
            let sums = tiers.entry(view.tier).or_default();
            sums.used += used as f64;
            sums.total += total;
            let (least, most) =
                (used.saturating_sub(flow.freed_bytes) as f64, (used + flow.taken_bytes) as f64);
            let floor = view.floor_bytes(Claim::Rebalance) as f64;
            (view.cs, Level { floor, tier: view.tier, least, most, total, margin: view.margin_bytes as f64 })
        });
        let servers: BTreeMap<CsId, Level> = servers.collect();
        for hop in moves.begun() {
            if let Some(from) = servers.get(&hop.from) {
                tiers.entry(from.tier).or_default().freed += hop.freed_bytes as f64;
            }
            if let Some(to) = servers.get(&hop.to) {
                tiers.entry(to.tier).or_default().taken += hop.taken_bytes as f64;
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

    /// Counts a hop that so many chunks will make.
    pub fn shift(&mut self, hop: &Hop, chunks: usize) {
        if let Some(from) = self.servers.get_mut(&hop.from) {
            from.least = (from.least - hop.freed_bytes as f64 * chunks as f64).max(0.0);
        }
        if let Some(to) = self.servers.get_mut(&hop.to) {
            to.most += hop.taken_bytes as f64 * chunks as f64;
        }
    }
}

/// What some chunks free on the server that they leave, and take on another one. Bytes.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Cost {
    pub freed: f64,
    pub taken: f64,
}

/// The average replica of a server, from its reports: they don't tell the size of each.
#[derive(Clone, Copy)]
pub struct ReplicaSize {
    /// Its share of the used space, bytes.
    stored: f64,
    /// With all that it shares with others.
    whole: f64,
}

impl ReplicaSize {
    pub fn on(cs: CsId, world: &World<'_>) -> ReplicaSize {
        let (space, count) = (world.registry.space(cs), world.state.chunks().replica_count(cs).max(1) as f64);
        let used = space.used_bytes() as f64;
        ReplicaSize { stored: used / count, whole: (used + space.shared_bytes as f64) / count }
    }

    /// How many times as much it takes alone on another server.
    pub fn growth(&self) -> f64 {
        (self.whole / self.stored.max(1.0)).max(1.0)
    }

    pub fn stored(&self) -> f64 {
        self.stored
    }

    /// Of `moved` chunks of a family that has `family` on the server. While some stay, the others free only their own
    /// bytes, and take those and one more copy of what all share.
    pub fn cost(&self, moved: usize, family: usize) -> Cost {
        let (moved, family) = (moved as f64, family as f64);
        if moved >= family {
            let bytes = self.whole.max(self.stored * moved);
            return Cost { freed: bytes, taken: bytes };
        }
        let common = ((self.whole - self.stored) * family / (family - 1.0)).min(self.whole);
        // Other families may make the average say that these have nothing of their own.
        let own = (self.whole - common).max(self.stored / 8.0);
        Cost { freed: moved * own, taken: common + moved * own }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_part_of_a_family_frees_its_own_bytes_and_takes_the_common_ones_too() {
        // Ten forks with 8 bytes of their own, and 40 in common.
        let size = ReplicaSize { stored: 12.0, whole: 48.0 };
        assert_eq!(size.cost(5, 10), Cost { freed: 40.0, taken: 80.0 });
        assert_eq!(size.cost(10, 10), Cost { freed: 120.0, taken: 120.0 });
    }
}
