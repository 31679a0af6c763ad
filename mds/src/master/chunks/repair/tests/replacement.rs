//! What it costs to replace and to add disks.

use super::*;
use crate::master::servers::position_keeper::KEPT_VACANT_MS;

const CHUNKS: usize = 1800;

/// Five hosts with six disks each, which are 35 % full. `first_host` varies the rings.
fn cluster(first_host: u8) -> (Bench, Vec<CsId>) {
    let mut b = Bench::new();
    let cs = (0..30).map(|n| b.server(first_host + n / 6, "")).collect();
    b.set(ROOT, "replicas", "3:2");
    b.pool.set_max_partners(12);
    (b.replica_bytes, b.fill_iterations) = (Some(200 << 20), 1);
    b.placed_file("disks", CHUNKS);
    b.settle();
    (b, cs)
}

impl Bench {
    fn held(&self, servers: &[CsId]) -> u64 {
        servers.iter().map(|cs| self.state.chunks().replica_count(*cs)).sum()
    }

    fn add_beside(&mut self, old: &[CsId]) -> Vec<CsId> {
        old.iter().map(|cs| self.server(self.state.cluster().cs(*cs).unwrap().host_id[0], "")).collect()
    }

    fn remove(&mut self, old: &[CsId]) {
        old.iter().for_each(|cs| assert_eq!(self.drop_cs(*cs, true), Reply::Wire(MdsReply::Done)));
    }

    fn change_master(&mut self) {
        self.repair = Repair::default();
        self.pool = Pool::new([], 12);
    }

    fn number_of(&self, cs: CsId) -> Option<CsId> {
        self.state.cluster().ring_positions().of(cs).map(|ring_position| ring_position.number)
    }
}

/// `steps` replaces the disks, which are of one host, and returns the new ones.
fn check_replacement(steps: impl Fn(&mut Bench, &[CsId]) -> Vec<CsId>) {
    let mut failures = Vec::new();
    for (first_host, disks) in [(0, 14..15), (10, 3..4), (20, 6..9), (30, 24..30)] {
        let (mut b, cs) = cluster(first_host);
        let old = &cs[disks];
        let lost = b.held(old);
        let before = b.copies();
        let new = steps(&mut b, old);
        b.settle();
        let copies = b.copies() - before;
        let least = new.iter().map(|cs| b.held(&[*cs])).min().unwrap();
        let said =
            format!("{} disks had {lost}: {copies} copies, {} on the new ones", old.len(), b.held(&new));
        println!("{said}");
        assert!(b.most_partners() <= 12 && b.repair.outside_copysets() == 0, "{said}");
        failures.extend((copies > 2 * lost || 4 * least * (old.len() as u64) < 3 * lost).then_some(said));
    }
    assert_eq!(failures, Vec::<String>::new());
}

fn kill(b: &mut Bench, old: &[CsId]) {
    old.iter().for_each(|cs| b.disconnect(*cs));
}

#[test]
fn a_replacement_is_added_and_then_the_dead_disk_removed() {
    check_replacement(|b, old| {
        kill(b, old);
        let new = b.add_beside(old);
        b.iterations(100);
        b.remove(old);
        new
    });
}

#[test]
fn a_replacement_comes_during_the_rebuild_and_the_master_changes() {
    check_replacement(|b, old| {
        let half = b.copies() + b.held(old) / 2;
        kill(b, old);
        b.remove(old);
        b.run_until(1000, |b| b.copies() >= half);
        b.change_master();
        b.add_beside(old)
    });
}

#[test]
fn a_replacement_comes_long_after_the_rebuild_and_the_removal() {
    check_replacement(|b, old| {
        kill(b, old);
        b.remove(old);
        b.settle();
        b.change_master();
        b.add_beside(old)
    });
}

#[test]
fn a_replacement_is_filled_while_the_dead_disk_is_only_offline() {
    check_replacement(|b, old| {
        kill(b, old);
        b.settle();
        let new = b.add_beside(old);
        b.run_until(3000, |b| b.held(&new) > 60);
        b.change_master();
        b.settle();
        b.remove(old);
        new
    });
}

#[test]
fn a_replacement_takes_over_from_a_disk_that_works() {
    check_replacement(|b, old| {
        let new = b.add_beside(old);
        b.iterations(3);
        old.iter().for_each(|cs| b.drain(*cs, true));
        b.run_until(10_000, |b| b.held(old) == 0);
        b.remove(old);
        new
    });
}

#[test]
fn an_addition_copies_little_more_than_the_new_disks_get() {
    let mut failures = Vec::new();
    for (host, disks) in [(2, 1), (5, 6)] {
        let (mut copies, mut filled) = (0, 0);
        for first_host in [0, 10, 20, 30] {
            let (mut b, _) = cluster(first_host);
            let before = b.copies();
            let new: Vec<CsId> = (0..disks).map(|_| b.server(first_host + host, "")).collect();
            b.settle();
            let (least, most) = b.levels();
            println!(
                "{} copies, {} on {disks} disks, {least:.3} to {most:.3}",
                b.copies() - before,
                b.held(&new)
            );
            assert!(most - least <= 0.055 && b.most_partners() <= 12);
            copies += b.copies() - before;
            filled += b.held(&new);
        }
        failures
            .extend((2 * copies > 3 * filled).then(|| format!("{copies} copies, {filled} on the new disks")));
    }
    assert_eq!(failures, Vec::<String>::new());
}

#[test]
fn a_ring_position_passes_on_within_its_host_and_is_given_up_after_a_week() {
    let (mut b, cs) = cluster(0);
    kill(&mut b, &cs[..2]);
    b.settle();
    b.connect(cs[1]);
    let elsewhere = b.server(3, "");
    b.iterate();
    assert_eq!(b.number_of(cs[1]), Some(cs[1]), "it is empty, but not new");
    assert!(b.number_of(elsewhere).is_some_and(|number| !cs.contains(&number)));

    let successor = b.add_beside(&cs[..1])[0];
    b.iterate();
    assert_eq!([successor, cs[0]].map(|cs| b.number_of(cs)), [Some(cs[0]), None]);
    b.connect(cs[0]);
    b.iterate();
    assert_eq!(b.number_of(successor), Some(cs[0]));
    assert!(b.number_of(cs[0]).is_some_and(|number| !cs.contains(&number)), "it returns as an addition");

    kill(&mut b, &cs[9..10]);
    b.remove(&cs[9..10]);
    b.settle();
    assert_eq!(b.number_of(cs[9]), Some(cs[9]));
    b.now = b.now.after(Duration::from_millis(KEPT_VACANT_MS));
    b.settle();
    assert!(b.number_of(cs[9]).is_none() && b.most_partners() <= 12 && b.repair.outside_copysets() == 0);
}
