//! Repair, removal and rebalancing of chunks that were forked from one another.

use super::*;
use crate::state::queries;
use wire::Sequence;
use wire::mds_api::ReleasedLease;

const CHUNKS: usize = 6;
const SNAPSHOTS: usize = 8;
const LONG_FAMILY: usize = 21;

impl Bench {
    /// A file on the first three servers, of which each chunk was written after each of its clones.
    fn with_families(servers: u8, down_for_the_last: bool) -> (Bench, Vec<CsId>) {
        Bench::with_snapshots(SNAPSHOTS, servers, down_for_the_last)
    }

    fn with_snapshots(snapshots: usize, servers: u8, down_for_the_last: bool) -> (Bench, Vec<CsId>) {
        let mut b = Bench::new();
        b.balance_margin = 0.0;
        let cs: Vec<CsId> = (1..=servers).map(|host| b.server(host, "")).collect();
        b.set(ROOT, "replicas", "3:2");
        let (file, lease) = created(b.ask(create(ROOT, "image", FileKind::File)));
        let placements =
            (0..CHUNKS as u32).map(|index| Placement { index, replicas: cs[..3].to_vec() }).collect();
        b.ask(Op::Allocate { file, lease, first: 0, count: CHUNKS as u32, placements });
        let op = Op::Settle { lease: ReleasedLease::unchanged(file, lease) };
        b.apply(Command::Client { client: ClientId(1), request: b.request + 1, time_ms: 1, op });
        for snapshot in 1..=snapshots {
            b.ask(Op::Clone { file, parent: ROOT, name: snapshot.to_string() });
            if down_for_the_last && snapshot == snapshots {
                b.disconnect(cs[2]);
                let action = SetAction::Drop { cs: vec![cs[2]], force: false };
                let drop =
                    |v: ChunkView| SetChange { chunk: v.chunk, epoch: v.epoch, action: action.clone() };
                b.change(b.state.chunks_of(file, 0).map(drop).collect());
            }
            for first in 0..CHUNKS as u32 {
                b.ask(Op::Allocate { file, lease, first, count: 1, placements: Vec::new() });
                let to = b.state.chunks().forks().ids().next().expect("a fork has begun");
                for cs in b.state.chunks().forks().progress(to).unwrap().1 {
                    b.apply(Command::internal(1, Internal::Forked { cs, to, sequence: Some(Sequence(1)) }));
                }
            }
        }
        assert_eq!(b.views().len(), CHUNKS * (snapshots + 1));
        (b, cs)
    }

    /// Iterates until `done`. Returns how many copies have begun without the neighbour that they share most with.
    fn copy_until(&mut self, done: impl Fn(&Bench) -> bool) -> usize {
        let (mut seen, mut alone) = (BTreeSet::new(), 0);
        for _ in 0..5000 {
            self.iterate();
            for view in self.views() {
                let Some(learner) = view.with_role(Role::Learner).next() else { continue };
                let extent_sources =
                    queries::extent_sources(&self.state, view.chunk, view.primary().unwrap(), learner);
                let [mut before, _] = self.state.chunks().families().related_clones(view.chunk);
                let has_extent_source =
                    before.next().is_some_and(|original| extent_sources.contains(&original));
                alone += usize::from(seen.insert((view.chunk, learner)) && !has_extent_source);
            }
            if done(self) {
                return alone;
            }
        }
        panic!("it does not end: {:?}", self.views());
    }

    /// Makes the replicas of each family take turns as its primary, each for `run` related clones in a row.
    fn mix_primaries(&mut self, run: usize) {
        let lead = |view: ChunkView| {
            let [before, _] = self.state.chunks().families().related_clones(view.chunk);
            let cs = view.replicas[(before.count() / run + view.index as usize) % 3].0;
            SetChange { chunk: view.chunk, epoch: view.epoch, action: SetAction::Lead { cs } }
        };
        self.change(self.views().into_iter().map(lead).collect());
    }

    /// Iterates until all replicas are in their places. Returns how many copies have begun without any extent source, and how many
    /// without one of the two nearest related clones that the learner had.
    fn copy_all(&mut self) -> [usize; 2] {
        let mut copies = BTreeMap::new();
        self.repair.scan_anew(&self.state);
        for _ in 0..5000 {
            self.iterate();
            for view in self.views() {
                let Some(learner) = view.with_role(Role::Learner).next() else { continue };
                let extent_sources =
                    queries::extent_sources(&self.state, view.chunk, view.primary().unwrap(), learner);
                let chunks = self.state.chunks();
                let sides = chunks.families().related_clones(view.chunk);
                let nearest =
                    sides.map(|mut side| side.find(|related_clone| chunks.is_on(learner, *related_clone)));
                let misses =
                    nearest.iter().flatten().any(|related_clone| !extent_sources.contains(related_clone));
                copies.entry((view.chunk, learner)).or_insert([extent_sources.is_empty(), misses]);
            }
            if !copies.is_empty() && self.repair.is_idle() && self.is_whole() && self.misplaced() == 0 {
                return [0, 1].map(|n| copies.values().filter(|copy| copy[n]).count());
            }
        }
        panic!("it does not end: {:?}", self.views());
    }

    fn families_are_together(&self) -> bool {
        let homes =
            |view: &ChunkView| (view.index, view.in_sync().collect::<BTreeSet<_>>().into_iter().collect());
        self.views().iter().map(homes).collect::<BTreeSet<(u32, Vec<CsId>)>>().len() == CHUNKS
    }
}

#[test]
fn a_family_is_repaired_on_one_server_from_its_oldest_chunk_on() {
    let (mut b, cs) = Bench::with_families(8, false);
    b.disconnect(cs[0]);
    assert_eq!(b.copy_until(Bench::is_whole), CHUNKS);
    assert!(b.families_are_together());
    let shard = |view: &ChunkView| (view.index, [6, 16].map(|shards| wire::shard_of(view.chunk, shards)));
    assert_eq!(b.views().iter().map(shard).collect::<BTreeSet<_>>().len(), CHUNKS, "on future servers too");
}

#[test]
fn a_primary_that_is_removed_keeps_each_chunk_until_the_next_one_is_copied() {
    let (mut b, cs) = Bench::with_families(8, false);
    b.drain(cs[0], true);
    b.repair.scan_anew(&b.state);
    assert_eq!(b.copy_until(|b| b.state.chunks().replica_count(cs[0]) == 0), CHUNKS);
    assert!(b.is_whole() && b.families_are_together());
}

#[test]
fn rebalancing_moves_whole_families() {
    let (mut b, cs) = Bench::with_families(6, false);
    (b.balance_margin, b.replica_bytes) = (0.05, Some(GB));
    let alone = b.copy_until(|b| cs.iter().all(|cs| b.state.chunks().replica_count(*cs) >= 18));
    let alone = alone + b.copy_until(|b| b.now.since(Timestamp(0)) > Duration::from_secs(30));
    assert!(b.is_whole() && b.families_are_together());
    assert_eq!(b.copies(), (alone * (SNAPSHOTS + 1)) as u64);
}

#[test]
fn no_surplus_replica_stays_when_rebalancing_is_turned_off_amid_a_family() {
    let (mut b, _) = Bench::with_families(6, false);
    (b.balance_margin, b.replica_bytes) = (0.05, Some(GB));
    b.copy_until(|b| b.views().iter().any(|view| view.in_sync().count() > 3));
    b.balance_margin = 0.0;
    let until = b.now.after(3 * SCAN_PAUSE);
    b.copy_until(|b| b.now > until);
    assert!(b.views().iter().all(|view| view.replicas.len() == 3), "{:?}", b.views());
}

#[test]
fn a_removal_that_begins_amid_the_move_of_a_family_ends() {
    let (mut b, cs) = Bench::with_families(6, false);
    (b.balance_margin, b.replica_bytes) = (0.05, Some(GB));
    b.copy_until(|b| b.views().iter().any(|view| view.in_sync().count() > 3));
    b.drain(cs[0], true);
    b.run_until(500, |b| b.state.chunks().replica_count(cs[0]) == 0);
}

#[test]
fn a_fork_waits_for_the_server_that_its_original_waits_for() {
    let (mut b, cs) = Bench::with_families(8, true);
    b.repair.scan_anew(&b.state);
    b.iterations(50);
    assert_eq!(b.copies(), 0);
    b.connect(cs[2]);
    b.copy_until(Bench::is_whole);
    assert!(b.families_are_together() && b.copies() == b.copies_to[&cs[2]]);
}

/// Begins an `event` that takes `moved` replicas of each chunk to other servers, for several patterns of primaries.
fn assert_stays_shared(moved: usize, event: impl Fn(&mut Bench, &[CsId])) {
    for run in [1, 2, 4, 7, LONG_FAMILY] {
        let (mut b, cs) = Bench::with_snapshots(LONG_FAMILY - 1, 8, false);
        b.mix_primaries(run);
        event(&mut b, &cs);
        assert_eq!(b.copy_all(), [moved * CHUNKS, 0], "with {run} leads in a row");
        assert_eq!(b.copies(), (moved * CHUNKS * LONG_FAMILY) as u64);
        assert!(b.families_are_together());
    }
}

#[test]
fn related_clones_with_different_primaries_stay_shared_when_servers_are_removed() {
    for removed in 1..=3 {
        assert_stays_shared(removed, |b, cs| cs[..removed].iter().for_each(|cs| b.drain(*cs, true)));
    }
}

#[test]
fn related_clones_with_different_primaries_stay_shared_when_a_server_is_lost_during_a_removal() {
    assert_stays_shared(2, |b, cs| {
        b.drain(cs[1], true);
        b.disconnect(cs[0]);
    });
}

#[test]
fn related_clones_with_different_primaries_stay_shared_on_another_tier() {
    assert_stays_shared(3, |b, cs| {
        (4..).zip(&cs[3..]).for_each(|(host, cs)| b.register(*cs, host, "", 1));
        b.set(ROOT, "tier", "1");
    });
}

#[test]
fn no_extent_source_stays_for_copies_that_have_no_place() {
    let (mut b, cs) = Bench::with_snapshots(LONG_FAMILY - 1, 4, false);
    b.mix_primaries(2);
    cs[..3].iter().for_each(|cs| b.drain(*cs, true));
    b.repair.scan_anew(&b.state);
    let has_moved = |b: &Bench| b.state.chunks().replica_count(cs[3]) == (CHUNKS * LONG_FAMILY) as u64;
    b.run_until(2000, |b| has_moved(b) && b.is_whole());
}

/// Families on tier 0 of three hosts that are to go to tier 1 of `hosts`, stopped when an extent source is on six servers.
fn amid_a_change_of_tier(hosts: [u8; 3]) -> (Bench, Vec<CsId>, ChunkView) {
    let (mut b, cs) = Bench::with_snapshots(LONG_FAMILY - 1, 6, false);
    b.mix_primaries(1);
    hosts.into_iter().zip(&cs[3..]).for_each(|(host, cs)| b.register(*cs, host, "", 1));
    b.set(ROOT, "tier", "1");
    let on_all = |b: &Bench| b.views().into_iter().find(|view| view.in_sync().count() == 6);
    b.run_until(500, |b| on_all(b).is_some());
    b.fill_iterations = u32::MAX;
    b.iterations(20);
    let extent_source = on_all(&b).expect("it stays while its related clones wait");
    (b, cs, extent_source)
}

#[test]
fn an_extent_source_leaves_its_old_servers_when_a_write_finds_no_space() {
    let (mut b, cs, extent_source) = amid_a_change_of_tier([1, 2, 3]);
    assert!(b.with_world(|repair, world, random| repair.make_room(&extent_source, world, random)));
    b.iterations(10);
    let servers: BTreeSet<CsId> = b.state.chunk(extent_source.chunk).unwrap().in_sync().collect();
    assert!(servers.iter().eq(&cs[3..]), "{servers:?}");
}

#[test]
fn a_removal_does_not_wait_for_a_change_of_tier() {
    let (mut b, cs, extent_source) = amid_a_change_of_tier([1, 2, 4]);
    let lead = |view: ChunkView| SetChange {
        chunk: view.chunk,
        epoch: view.epoch,
        action: SetAction::Yield { cs: cs[2] },
    };
    b.change(b.views().into_iter().filter(|view| view.primary() == Some(cs[2])).map(lead).collect());
    b.drain(cs[2], true);
    b.repair.scan_anew(&b.state);
    b.iterations(10);
    let view = b.state.chunk(extent_source.chunk).unwrap();
    assert!(view.role_of(cs[2]).is_none() && has_surplus(&view), "{view:?}");
}

#[test]
fn the_new_replica_of_an_extent_source_is_not_dropped_as_a_duplicate() {
    let (mut b, cs) = Bench::with_families(4, false);
    b.register(cs[3], 1, "", 1);
    // All replicas fill the new server so far that it drops duplicates.
    b.replica_bytes = Some(GB / 20);
    let ballast = b.file("ballast", &vec![vec![cs[3]]; 1790]);
    b.set(ballast, "replicas", "1");
    b.set(ROOT, "tier", "1");
    b.fill_iterations = 20;
    let replicas = (CHUNKS * (SNAPSHOTS + 1)) as u64;
    b.run_until(2000, |b| b.state.chunks().replica_count(cs[0]) == 0 || b.copies() > replicas);
    assert_eq!(b.copies(), replicas);
}

#[test]
fn the_leads_of_a_large_family_are_not_spread_while_it_waits_to_move() {
    let (mut b, cs) = Bench::with_snapshots(LONG_FAMILY - 1, 6, false);
    (4..).zip(&cs[3..]).for_each(|(host, cs)| b.register(*cs, host, "", 1));
    b.set(ROOT, "tier", "1");
    b.max_forks = 16;
    b.balance_margin = 0.05;
    b.fill_iterations = 40;
    assert_eq!(b.copy_all(), [3 * CHUNKS, 0]);
    assert!(b.most_from.keys().eq(&cs[..1]), "{:?}", b.most_from);
}
