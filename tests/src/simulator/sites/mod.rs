//! Two rooms and a witness (docs/internals/sites.md). The third metadata server is the witness, and all other places take
//! turns between the rooms.

mod guests;
pub mod scenarios;

use super::cluster::Cluster;
use super::plan::{Fault, Place, Plan, What};
use mds::MdsConfig;
use shards::sim::Rng;
use std::net::IpAddr;
use std::time::Duration;

/// Each way.
const BETWEEN_ROOMS: Duration = Duration::from_millis(5);
const TO_WITNESS: Duration = Duration::from_millis(50);
const WITNESS: usize = 2;
/// One in so many seeds has two sites, unless it has a bad disk or an encoding.
const SEEDS_WITH_SITES: u64 = 5;

/// Both rooms still reach the witness.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Split {
    /// The metadata servers have a network of their own, on which all reach them.
    spares_mds: bool,
    /// Only the packets from this room are lost.
    from: Option<usize>,
}

fn room_of(place: Place) -> Option<usize> {
    match place {
        Place::Mds(WITNESS) => None,
        Place::Mds(n) | Place::Cs(n) | Place::Client(n) => Some(n % 2),
    }
}

/// Gives some plans two sites, and up to two splits among their faults.
pub(super) fn choose(plan: &mut Plan, chaos: Duration) {
    let shape = &mut plan.shape;
    // A split leaves replicas alone in sync, so their disks must be good, and their servers must return.
    let is_sound = shape.bad_disk.is_none()
        && shape.bad_mds.is_none()
        && shape.encoding.is_none()
        && plan.faults.iter().all(|fault| !matches!(fault.what, What::LossForGood(_)));
    if plan.seed % SEEDS_WITH_SITES != 3 || !is_sound {
        return;
    }
    shape.has_sites = true;
    let mut rng = Rng::new(plan.seed ^ 0x7369_7465);
    for _ in 0..rng.between(1, 2) {
        let split = Split { spares_mds: rng.one_in(2), from: rng.one_in(3).then(|| rng.below(2) as usize) };
        let at = Duration::from_millis(rng.below(chaos.as_millis() as u64 * 2 / 3));
        plan.faults.push(Fault {
            at,
            lasts: Duration::from_millis(rng.between(500, 6000)),
            what: What::Split(split),
        });
    }
    plan.faults.sort_by_key(|fault| fault.at);
}

impl Cluster {
    pub(super) fn put_into_room(&mut self, place: Place) {
        if self.shape.has_sites {
            let (site, distance) = room_of(place).map_or((WITNESS, TO_WITNESS), |room| (room, BETWEEN_ROOMS));
            self.world.set_site(self.ip(place), site, distance);
        }
    }

    pub(super) fn place_mds(&self, n: usize, config: &mut MdsConfig) {
        if self.shape.has_sites {
            config.host = Place::Mds(n).to_string();
            config.location =
                room_of(Place::Mds(n)).map_or_else(String::new, |room| format!("room{room}.row.0"));
            config.control.witness = n == WITNESS;
        }
    }

    fn in_room(&self, room: usize) -> Vec<Place> {
        self.places().into_iter().filter(|place| room_of(*place) == Some(room)).collect()
    }

    /// Returns the links that it has cut.
    pub(super) fn split_rooms(&mut self, split: Split) -> Vec<(IpAddr, IpAddr)> {
        let from = split.from.unwrap_or(0);
        let [these, those] = [from, 1 - from].map(|room| {
            let places = self
                .in_room(room)
                .into_iter()
                .filter(|place| !split.spares_mds || !matches!(place, Place::Mds(_)));
            Vec::from_iter(places.map(|place| self.ip(place)))
        });
        let links = Vec::from_iter(these.iter().flat_map(|a| those.iter().map(|b| (*a, *b))));
        for &(a, b) in &links {
            match split.from {
                Some(_) => self.world.cut_one_way(a, b),
                None => self.world.cut(a, b),
            }
        }
        links
    }
}
