//! Counts the moves of fragments in a model: a list of sets, on ten hosts with three disks each.

use super::*;
use crate::master::chunks::placement::{Availability, Pool, RingPosition};
use crate::master::chunks::repair::tests::Bench;
use crate::master::chunks::scheduler::Limits;
use wire::attribute::Policy;
use wire::coding::Encoding;
use wire::mds_api::FailureDomain;

const POLICY: Policy = Policy { normal: 3, minimum: 2, tier: 0, domain: FailureDomain::Host, per_domain: 0 };
const WIDTH: usize = 6;
/// The disks are 35 % full.
const FRAGMENT_BYTES: u64 = 200 << 20;

struct Model {
    bench: Bench,
    pool: Pool,
    ring_positions: BTreeMap<CsId, RingPosition>,
    sets: Vec<Vec<CsId>>,
    copies: u64,
    seed: u64,
}

fn next(seed: &mut u64) -> u64 {
    *seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
    *seed >> 9
}

impl Model {
    fn new(first_host: u8) -> Model {
        let pool = Pool::new([], 12);
        let mut m = Model {
            bench: Bench::new(),
            pool,
            ring_positions: BTreeMap::new(),
            sets: Vec::new(),
            copies: 0,
            seed: 1,
        };
        (0..30).for_each(|n| _ = m.add(first_host + n / 3, None));
        for _ in 0..900 {
            let set =
                m.pool.place(&POLICY, (WIDTH, WIDTH), &[], &|_| true, &mut || next(&mut m.seed)).unwrap();
            set.iter().for_each(|cs| m.pool.charge(*cs, FRAGMENT_BYTES));
            m.sets.push(set);
        }
        m.settle();
        m.copies = 0;
        m
    }

    fn add(&mut self, host: u8, in_place_of: Option<CsId>) -> CsId {
        let cs = self.bench.server(host, "");
        let bytes = 100 << 30;
        let holder =
            CsView { cs, host_id: [host; 16], free_bytes: bytes, total_bytes: bytes, ..CsView::default() };
        self.pool.update(holder.clone(), Availability::Open);
        let number = in_place_of.map_or(cs, |old| self.ring_positions.remove(&old).unwrap().number);
        self.ring_positions.insert(cs, RingPosition { number, holder });
        self.pool.set_ring_positions(self.ring_positions.clone());
        cs
    }

    fn held(&self, cs: CsId) -> u64 {
        self.sets.iter().filter(|set| set.contains(&cs)).count() as u64
    }

    fn copy(&mut self, base: usize, from: CsId, to: CsId) {
        *self.sets[base].iter_mut().find(|cs| **cs == from).unwrap() = to;
        self.copies += 1;
    }

    fn report(&mut self) {
        for (view, availability) in self.pool.entries().collect::<Vec<_>>() {
            let free_bytes = view.total_bytes - self.held(view.cs) * FRAGMENT_BYTES;
            self.pool.update(CsView { free_bytes, ..view }, availability);
        }
    }

    fn rebuild(&mut self, lost: CsId) {
        for base in (0..self.sets.len()).filter(|&base| self.sets[base].contains(&lost)).collect::<Vec<_>>() {
            let beside = self.pool.views(&self.sets[base]);
            let to = self.pool.replacement(&POLICY, WIDTH, &beside, &|_| true, &mut || next(&mut self.seed));
            self.copy(base, lost, to.unwrap());
        }
    }

    /// Scans as a new master does, until three scans have moved nothing. Each scan has 16 slots.
    fn settle(&mut self) {
        let mut balance = Balance::default();
        let mut scheduler = Scheduler::new(Limits { from_shard: 8, to_server: 16, moves: 4 });
        let policy = BasePolicy::new(&POLICY, Encoding { data: 4, parity: 2 }, None, &self.pool.tiers());
        let mut quiet = 0;
        for _ in 0..1000 {
            self.report();
            self.bench.now = self.bench.now.after(Duration::from_secs(3));
            let world = World { servers: self.bench.at_present(), pool: &self.pool, may_place: true };
            balance.moves.clear();
            balance.occupy(&mut scheduler, world.servers.now);
            balance.measure(&world, true);
            let plan = |(base, set): (usize, &Vec<CsId>)| {
                let (from, to) =
                    balance.next_move(wire::ChunkId(1), set, &policy, FRAGMENT_BYTES, &world, &scheduler)?;
                balance.move_begins(from, to, FRAGMENT_BYTES, world.servers.now);
                Some((base, from, to))
            };
            let moves: Vec<_> = self.sets.iter().enumerate().filter_map(plan).take(16).collect();
            quiet = if moves.is_empty() { quiet + 1 } else { 0 };
            if quiet == 3 {
                return;
            }
            moves.into_iter().for_each(|(base, from, to)| self.copy(base, from, to));
        }
        panic!("it does not come to rest");
    }
}

#[test]
fn a_replacement_copies_each_lost_fragment_at_most_twice() {
    let mut failures = Vec::new();
    for (first_host, old, comes_late) in [(0, 5, false), (0, 5, true), (10, 17, true), (20, 30, true)] {
        let mut m = Model::new(first_host);
        let old = CsId(old);
        let host = m.pool.servers()[&old].host_id[0];
        let lost = m.held(old);
        m.pool.remove(old);
        if comes_late {
            m.rebuild(old);
            m.settle();
        }
        let new = m.add(host, Some(old));
        m.rebuild(old);
        m.settle();
        let said =
            format!("{lost} fragments were lost: {} copies, {} on the new disk", m.copies, m.held(new));
        println!("{said}");
        failures.extend((m.copies > 2 * lost || 4 * m.held(new) < 3 * lost).then_some(said));
    }
    assert_eq!(failures, Vec::<String>::new());
}

#[test]
fn an_addition_copies_few_more_fragments_than_the_new_disks_get() {
    for (host, disks) in [(2, 1), (10, 3)] {
        let (mut copies, mut filled) = (0, 0);
        for first_host in [0, 20, 40] {
            let mut m = Model::new(first_host);
            let new: Vec<CsId> = (0..disks).map(|_| m.add(first_host + host, None)).collect();
            m.settle();
            let held: u64 = new.iter().map(|cs| m.held(*cs)).sum();
            println!("{} copies, {held} fragments on {disks} disks", m.copies);
            assert!(held >= disks * 180 / 2);
            copies += m.copies;
            filled += held;
        }
        assert!(2 * copies <= 3 * filled, "{copies} copies, {filled} on the new disks");
    }
}
