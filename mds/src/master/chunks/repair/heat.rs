//! Which servers take far more writes than the others of their tier, and have for a while.

use super::World;
use shards::Timestamp;
use std::collections::BTreeMap;
use std::time::Duration;
use wire::CsId;

/// Loads are averaged over about this time, so a burst moves no data.
const SMOOTHING: Duration = Duration::from_secs(30);
/// A server is hot above this many times the mean.
const HOT: f64 = 1.5;
/// A hard disk copes with fewer writes a second.
const MIN_HOT_LOAD: f64 = 100.0;

#[derive(Default)]
pub struct Heat {
    loads: BTreeMap<CsId, (u8, f64)>,
    means: BTreeMap<u8, f64>,
    measured_at: Option<Timestamp>,
}

impl Heat {
    pub fn measure(&mut self, world: &World<'_>) {
        let passed = self.measured_at.replace(world.now).map_or(Duration::ZERO, |at| world.now.since(at));
        let share = passed.div_duration_f64(SMOOTHING).min(1.0);
        let mut sums = BTreeMap::<u8, (f64, f64)>::new();
        let loads = world.servers.values().map(|view| {
            let old = self.load(view.cs);
            let load = old + (world.registry.write_load(view.cs) as f64 - old) * share;
            let sum = sums.entry(view.tier).or_default();
            *sum = (sum.0 + load, sum.1 + 1.0);
            (view.cs, (view.tier, load))
        });
        self.loads = loads.collect();
        self.means = sums.into_iter().map(|(tier, (load, servers))| (tier, load / servers)).collect();
    }

    pub fn load(&self, cs: CsId) -> f64 {
        self.loads.get(&cs).map_or(0.0, |(_, load)| *load)
    }

    pub fn is_hot(&self, cs: CsId) -> bool {
        self.loads.get(&cs).is_some_and(|(tier, load)| *load > MIN_HOT_LOAD.max(HOT * self.means[tier]))
    }

    pub fn hot(&self) -> impl Iterator<Item = CsId> + '_ {
        self.loads.keys().copied().filter(|cs| self.is_hot(*cs))
    }

    /// Expects a planned move to take this load along.
    pub fn shift(&mut self, from: CsId, to: CsId, load: f64) {
        for (cs, change) in [(from, -load), (to, load)] {
            self.loads.entry(cs).and_modify(|(_, load)| *load = (*load + change).max(0.0));
        }
    }
}
