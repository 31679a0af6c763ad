//! Repair, removal and rebalancing of chunks that were forked from one another.

use super::*;
use crate::state::queries;
use wire::mds_api::ReleasedLease;
use wire::{FeatureLevel, Sequence};

const CHUNKS: usize = 6;
const SNAPSHOTS: usize = 8;

impl Bench {
    /// A file on the first three servers, of which each chunk was written after each of its clones.
    fn with_families(servers: u8, down_for_the_last: bool) -> (Bench, Vec<CsId>) {
        let mut b = Bench::new();
        b.balance_margin = 0.0;
        b.apply(Command::internal(1, Internal::RaiseLevel { level: FeatureLevel::L4.0, id: [2; 16] }));
        let cs: Vec<CsId> = (1..=servers).map(|host| b.server(host, "")).collect();
        b.set(ROOT, "replicas", "3:2");
        let (file, lease) = created(b.ask(create(ROOT, "image", FileKind::File)));
        let placements =
            (0..CHUNKS as u32).map(|index| Placement { index, replicas: cs[..3].to_vec() }).collect();
        b.ask(Op::Allocate { file, lease, first: 0, count: CHUNKS as u32, placements });
        let op = Op::Settle { lease: ReleasedLease::unchanged(file, lease) };
        b.apply(Command::Client { client: ClientId(1), request: b.request + 1, time_ms: 1, op });
        for snapshot in 1..=SNAPSHOTS {
            b.ask(Op::Clone { file, parent: ROOT, name: snapshot.to_string() });
            if down_for_the_last && snapshot == SNAPSHOTS {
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
        assert_eq!(b.views().len(), CHUNKS * (SNAPSHOTS + 1));
        (b, cs)
    }

    /// Turns until `done`. Returns how many copies have begun without the neighbour that they share most with.
    fn copy_until(&mut self, done: impl Fn(&Bench) -> bool) -> usize {
        let (mut seen, mut alone) = (SortedSet::new(), 0);
        for _ in 0..5000 {
            self.turn();
            for view in self.views() {
                let Some(learner) = view.with_role(Role::Learner).next() else { continue };
                let lenders = queries::lenders(&self.state, view.chunk, view.primary().unwrap(), learner);
                let [mut before, _] = self.state.chunks().families().relatives(view.chunk);
                let has_lender = before.next().is_some_and(|original| lenders.contains(&original));
                alone += usize::from(seen.insert((view.chunk, learner)) && !has_lender);
            }
            if done(self) {
                return alone;
            }
        }
        panic!("it does not end: {:?}", self.views());
    }

    fn families_are_together(&self) -> bool {
        let homes =
            |view: &ChunkView| (view.index, view.in_sync().collect::<SortedSet<_>>().into_iter().collect());
        self.views().iter().map(homes).collect::<SortedSet<(u32, Vec<CsId>)>>().len() == CHUNKS
    }
}

#[test]
fn a_family_is_repaired_on_one_server_from_its_oldest_chunk_on() {
    let (mut b, cs) = Bench::with_families(8, false);
    b.disconnect(cs[0]);
    assert_eq!(b.copy_until(Bench::is_whole), CHUNKS);
    assert!(b.families_are_together());
    let shard = |view: &ChunkView| (view.index, [6, 16].map(|shards| wire::shard_of(view.chunk, shards)));
    assert_eq!(b.views().iter().map(shard).collect::<SortedSet<_>>().len(), CHUNKS, "on future servers too");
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
    b.turns(50);
    assert_eq!(b.copies(), 0);
    b.connect(cs[2]);
    b.copy_until(Bench::is_whole);
    assert!(b.families_are_together() && b.copies() == b.copies_to[&cs[2]]);
}
