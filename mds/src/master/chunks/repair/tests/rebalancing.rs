//! Copysets, the clones of a template, full servers, and what goes first.

use super::*;
use crate::state::Maintenance;
use wire::mds_api::ReleasedLease;
use wire::{LeaseId, Sequence};

const MB: u64 = 1 << 20;

impl Bench {
    /// With the default limits, and a host for each `disks` servers.
    pub(super) fn of_today(servers: u8, disks: u8) -> (Bench, Vec<CsId>) {
        let mut b = Bench::new();
        let cs = (0..servers).map(|n| b.server(n / disks, "")).collect();
        b.set(ROOT, "replicas", "3:2");
        b.pool.set_max_partners(12);
        (b.max_forks, b.replica_bytes, b.fill_iterations) = (16, Some(50 * MB), 1);
        (b, cs)
    }

    pub(super) fn placed_file(&mut self, name: &str, chunks: usize) -> FileId {
        let policy = self.state.namespace().root_policy();
        let counts = if policy.is_capped() { (policy.normal.into(), policy.minimum.into()) } else { (3, 3) };
        let places: Vec<Vec<CsId>> = self.with_world(|_, world, random| {
            (0..chunks).map(|_| world.pool.place(&policy, counts, &[], &|_| true, random).unwrap()).collect()
        });
        self.file(name, &places)
    }

    fn as_client(&mut self, op: Op) -> Reply {
        self.apply(Command::Client { client: ClientId(1), request: self.request + 1, time_ms: 1, op }).reply
    }

    pub(super) fn close(&mut self, file: FileId) {
        let lease = self.state.namespace().leases_of_file(file)[0].id;
        let lease = ReleasedLease { size_bytes: Some(GB), ..ReleasedLease::unchanged(file, lease) };
        self.as_client(Op::Release { leases: vec![lease] });
    }

    pub(super) fn template(&mut self, chunks: usize) -> FileId {
        let file = self.placed_file("template", chunks);
        self.close(file);
        assert_eq!(self.state.namespace().chunk_count_of(file), chunks as u64);
        file
    }

    /// A clone that is open, and has written to all its chunks.
    pub(super) fn guest(&mut self, template: FileId) -> FileId {
        let clone = Op::Clone { file: template, parent: ROOT, name: self.request.to_string() };
        let Reply::Wire(MdsReply::Attr(attr)) = self.ask(clone) else { panic!("no clone") };
        let file = attr.file;
        self.as_client(Op::Open { file, mode: wire::mds_api::LeaseMode::Write, reclaim: LeaseId(0) });
        let lease = self.state.namespace().leases_of_file(file)[0].id;
        for first in 0..self.state.namespace().chunk_count_of(file) as u32 {
            self.ask(Op::Allocate { file, lease, first, count: 1, placements: Vec::new() });
            let to = self.state.chunks().forks().ids().next().expect("a fork has begun");
            for cs in self.state.chunks().forks().progress(to).unwrap().1 {
                self.apply(Command::internal(1, Internal::Forked { cs, to, sequence: Some(Sequence(1)) }));
            }
        }
        file
    }

    /// Iterates until nothing has happened for a minute and a half.
    pub(super) fn settle(&mut self) {
        let mut quiet = 0;
        for _ in 0..60_000 {
            quiet = if self.iterate() > 0 { 0 } else { quiet + 1 };
            if quiet == 900 {
                return assert!(self.is_whole() && self.misplaced() == 0);
            }
            if quiet > 0 {
                // Heartbeats come at whole seconds.
                self.now = Timestamp(self.now.0.next_multiple_of(100_000_000) + 80_000_000);
            }
        }
        panic!("it does not come to rest: {} copies", self.copies());
    }

    fn sets(&self) -> BTreeSet<BTreeSet<CsId>> {
        self.views().iter().map(|view| view.in_sync().collect()).collect()
    }

    pub(super) fn most_partners(&self) -> usize {
        let sets = self.sets();
        let partners =
            |cs| sets.iter().filter(|set| set.contains(&cs)).flatten().collect::<BTreeSet<_>>().len();
        self.state.cluster().cs_list().map(|(cs, _)| partners(cs).saturating_sub(1)).max().unwrap()
    }

    fn most_replicas(&self) -> u64 {
        self.state.cluster().cs_list().map(|(cs, _)| self.state.chunks().replica_count(cs)).max().unwrap()
    }

    fn most_led(&self) -> usize {
        let views = self.views();
        let led = |cs| views.iter().filter(|view| view.primary() == Some(cs)).count();
        self.state.cluster().cs_list().map(|(cs, _)| led(cs)).max().unwrap()
    }
}

#[test]
fn old_data_converges_on_copysets_and_is_rebuilt_from_many() {
    let (mut b, cs) = Bench::of_today(40, 4);
    b.pool.set_max_partners(0);
    b.placed_file("old", 2000);
    assert!(b.sets().len() > 1500);
    b.pool.set_max_partners(12);
    b.settle();
    println!("{} sets after {} copies", b.sets().len(), b.copies());
    assert!(b.sets().len() <= 9880 / 20 && b.most_partners() <= 12 && b.repair.outside_copysets() == 0);
    assert!(b.copies() <= 2 * 2000, "{} copies: one replica of each can stay", b.copies());
    assert!(b.most_to.values().all(|most| *most <= b.limits.moves), "at the rebalancer's pace");

    let (held, before) = (b.state.chunks().replica_count(cs[7]), b.copies());
    b.most_from.clear();
    b.disconnect(cs[7]);
    b.run_until(3000, |b| b.state.chunks().replica_count(cs[7]) == 0);
    assert!(b.most_from.len() >= 8, "{:?}", b.most_from);
    b.settle();
    println!("{} copies for {held} lost replicas", b.copies() - before);
    assert!(b.most_partners() <= 12 && b.copies() - before <= 2 * held);
}

#[test]
fn new_servers_are_filled_within_copysets() {
    let (mut b, _) = Bench::of_today(36, 4);
    b.replica_bytes = Some(200 * MB);
    b.placed_file("disks", 3600);
    b.settle();
    let before = b.copies();
    (0..4).for_each(|_| _ = b.server(99, ""));
    b.settle();
    let ((least, most), needed) = (b.levels(), 3600 * 3 / 10);
    println!(
        "{before} copies at first; levels {least:.3} to {most:.3} after {}, {needed} are needed",
        b.copies() - before
    );
    assert!(most - least <= 0.05 && b.most_partners() <= 12 && b.copies() - before <= 2 * needed);
}

#[test]
fn only_new_servers_get_replicas_whenever_the_servers_report() {
    for seed in 0..60 {
        let mut rng = shards::sim::Rng::new(seed);
        // The means are whole replicas, so that no server has to pass them.
        let (old, added) = [(3, 1), (5, 1), (6, 4)][seed as usize % 3];
        let (mut b, mut cs) = Bench::of_today(old, 1);
        b.replica_bytes = Some(400 * MB);
        b.fill_iterations = 1 + rng.below(12) as u32;
        b.file("disk", &in_turn(&cs, 3, 100 * cs.len() / 3));
        b.iterations(100);
        let new: Vec<CsId> = (0..added).map(|nth| b.server(100 + nth, "")).collect();
        cs.extend(&new);
        b.report_iterations = cs.iter().map(|cs| (*cs, rng.below(50))).collect();
        b.run_until(2000, |b| b.levels().1 - b.levels().0 < 0.03);
        b.iterations(1500);
        let gained = new.iter().map(|cs| (*cs, b.state.chunks().replica_count(*cs)));
        assert_eq!(b.copies_to, gained.collect(), "seed {seed}");
    }
}

#[test]
fn the_clones_of_a_template_spread_whether_they_come_at_once_or_one_by_one() {
    for (pause, max_partners) in [(0, 12), (40, 12), (0, 0)] {
        let (mut b, _) = Bench::of_today(24, 1);
        b.pool.set_max_partners(max_partners);
        b.common_bytes = 40 * MB;
        let template = b.template(1);
        for _ in 0..200 {
            b.guest(template);
            b.iterations(pause);
        }
        b.settle();
        println!("{} replicas, {} led, {} copies", b.most_replicas(), b.most_led(), b.copies());
        assert!(b.most_replicas() <= 2 * 25 && b.most_led() <= 2 * 200 / 24);
        let most_copies = if pause == 0 { 3 * 200 } else { 3 * 200 / 4 };
        assert!(b.copies() <= most_copies, "forks that are made where the original has moved copy nothing");
    }
}

#[test]
fn a_new_master_spreads_the_clones_that_it_finds() {
    let (mut b, _) = Bench::of_today(24, 1);
    let template = b.template(3);
    (0..100).for_each(|_| _ = b.guest(template));
    b.run_until(1000, |b| b.copies() > 50);
    b.repair = Repair::default();
    b.settle();
    assert!(b.most_replicas() <= 2 * 303 * 3 / 24, "{}", b.most_replicas());
}

#[test]
fn a_few_clones_stay_together_until_their_servers_are_hot() {
    let (mut b, _) = Bench::of_today(12, 1);
    let template = b.template(1);
    (0..12).for_each(|_| _ = b.guest(template));
    b.settle();
    assert_eq!(b.copies(), 0);
    b.writes_per_s = 100;
    b.iterations(100);
    assert_eq!(b.copies(), 0, "a burst moves nothing");
    b.settle();
    assert!(b.most_replicas() <= 4, "{}", b.most_replicas());
}

#[test]
fn clones_fill_the_cluster_before_any_server_is_full() {
    let (mut b, cs) = Bench::of_today(24, 1);
    let template = b.template(1);
    (b.common_bytes, b.replica_bytes, b.max_forks) = (GB, Some(GB + MB), 0);
    (0..200).for_each(|_| _ = b.guest(template));
    // All write at the same rate, and wait while a server is nearly full.
    let used = |b: &Bench| cs.iter().map(|cs| b.space(*cs).used_bytes()).sum::<u64>();
    for _ in 0..30_000 {
        b.iterate();
        if cs.iter().all(|cs| b.space(*cs).free_bytes > GB) {
            b.replica_bytes = b.replica_bytes.map(|bytes| bytes + MB);
        }
        if used(&b) > 24 * 90 * GB {
            return println!("{} copies", b.copies());
        }
    }
    panic!("writes stop at {} %: {:?}", used(&b) / 24 / GB, b.levels());
}

#[test]
fn a_full_server_sheds_data_while_another_one_is_down() {
    let (mut b, cs) = Bench::of_today(6, 1);
    b.replica_bytes = Some(GB);
    b.file("disk", &vec![cs[..3].to_vec(); 98]);
    b.file("other", &[cs[3..].to_vec()]);
    b.disconnect(cs[5]);
    b.run_until(400, |b| b.most_replicas() <= 95);
    assert!(b.copies() <= 12, "{}: balancing still waits", b.copies());
}

#[test]
fn a_writer_is_told_to_wait_only_if_its_chunk_can_move() {
    for (others, will_move) in [(40, true), (99, false)] {
        let (mut b, cs) = Bench::of_today(6, 1);
        b.replica_bytes = Some(GB);
        b.file("disk", &vec![cs[..3].to_vec(); 100]);
        b.file("other", &vec![cs[3..].to_vec(); others]);
        cs.iter().for_each(|cs| b.connect(*cs));
        let view = b.views().remove(50);
        assert_eq!(b.with_world(|repair, world, random| repair.make_room(&view, world, random)), will_move);
        b.iterate();
        assert_eq!(b.state.chunk(view.chunk).unwrap().replicas.len(), 3 + usize::from(will_move));
    }
}

#[test]
fn a_writer_waits_for_the_only_server_with_room_until_that_is_offline() {
    let (mut b, cs) = Bench::of_today(4, 1);
    b.replica_bytes = Some(GB);
    b.file("disk", &vec![cs[..3].to_vec(); 100]);
    b.file("other", &[vec![cs[3]]]);
    cs.iter().for_each(|cs| b.connect(*cs));
    b.disconnect(cs[3]);
    let view = b.views().remove(50);
    for (after, waits) in [(Duration::ZERO, true), (OFFLINE_AFTER, false)] {
        b.now = b.now.after(after);
        assert_eq!(b.with_world(|repair, world, random| repair.make_room(&view, world, random)), waits);
    }
}

#[test]
fn clones_spread_while_another_host_is_in_maintenance_and_a_server_is_drained() {
    let (mut b, cs) = Bench::of_today(24, 1);
    let template = b.template(1);
    let others: Vec<CsId> = cs.into_iter().filter(|cs| b.state.chunks().replica_count(*cs) == 0).collect();
    let host = Maintenance { host: "h".into(), cs: vec![others[0]], mds: Vec::new(), until_ms: 9 };
    b.apply(Command::internal(1, Internal::StartMaintenance(Box::new(host))));
    b.drain(others[1], true);
    (0..200).for_each(|_| _ = b.guest(template));
    b.settle();
    assert!(b.most_replicas() <= 2 * 25, "{}", b.most_replicas());
    assert_eq!(b.state.chunks().replica_count(others[0]) + b.state.chunks().replica_count(others[1]), 0);
}

#[test]
fn a_move_ends_when_its_chunk_is_deleted() {
    let (mut b, cs) = Bench::of_today(4, 1);
    b.replica_bytes = Some(GB);
    let file = b.file("disk", &vec![cs[..3].to_vec(); 40]);
    b.fill_iterations = 10_000;
    b.run_until(200, |b| b.repair.stat(b.now).copying > 0);
    b.close(file);
    b.as_client(Op::Unlink { parent: ROOT, name: "disk".into(), directory: false });
    b.fills.clear();
    b.iterate();
    assert!((1..=40).all(|chunk| !b.repair.is_move(ChunkId(chunk))));
}

#[test]
fn a_step_reads_fewer_chunks_the_more_files_share_them() {
    let (mut b, _) = Bench::of_today(4, 1);
    let template = b.template(16);
    (0..4000).for_each(|n| _ = b.ask(Op::Clone { file: template, parent: ROOT, name: n.to_string() }));
    b.repair = Repair::default();
    b.iterations(3);
    assert!(!b.repair.scanned);
    b.iterations(3);
    assert!(b.repair.scanned);
}

#[test]
fn a_removal_does_not_wait_for_slow_moves_of_the_rebalancer() {
    let (mut b, cs) = Bench::of_today(4, 1);
    b.replica_bytes = Some(GB);
    b.file("disk", &vec![cs[..3].to_vec(); 40]);
    b.file("small", &[vec![cs[0], cs[1], cs[3]]]);
    let leaver = b.server(9, "");
    b.file("last", &[vec![cs[0], cs[1], leaver]]);
    b.fill_iterations = 10_000;
    b.run_until(200, |b| b.repair.stat(b.now).copying == b.limits.moves as u64);
    b.iterate();
    b.fill_iterations = 2;
    b.drain(leaver, true);
    b.run_until(100, |b| b.state.chunks().replica_count(leaver) == 0);
}

#[test]
fn chunks_with_the_most_replicas_are_balanced_too() {
    let (mut b, cs) = Bench::of_today(16, 1);
    b.set(ROOT, "replicas", "15:8");
    b.replica_bytes = Some(1000 * MB);
    b.file("disk", &vec![cs[..15].to_vec(); 32]);
    let on_new = |b: &Bench| b.state.chunks().replica_count(cs[15]);
    b.run_until(20_000, |b| {
        assert!(b.views().iter().all(|view| view.in_sync().count() >= 14));
        on_new(b) >= 25 && b.is_whole()
    });
    b.iterations(2000);
    assert_eq!((b.iterations(600), b.is_whole(), b.copies()), (0, true, on_new(&b)));
}

#[test]
fn two_servers_that_are_each_others_next_replica_pass_the_primary_role_to_the_third() {
    let (mut b, cs) = Bench::of_today(3, 1);
    let template = b.template(1);
    (0..30).for_each(|_| _ = b.guest(template));
    for (nth, chunk) in b.views().into_iter().map(|view| view.chunk).enumerate() {
        let wanted = [cs[nth % 2], cs[1 - nth % 2], cs[2]];
        // A lead swaps its server with the primary, so two of them put a server into any place.
        for place in [2, 1] {
            let other = b.state.chunk(chunk).unwrap().replicas[place].0;
            for cs in [wanted[place], other].into_iter().filter(|_| other != wanted[place]) {
                let epoch = b.state.chunk(chunk).unwrap().epoch;
                b.change(vec![SetChange { chunk, epoch, action: SetAction::Lead { cs } }]);
            }
        }
        assert!(b.state.chunk(chunk).unwrap().in_sync().eq(wanted));
    }
    b.settle();
    assert!(b.most_led() <= 12, "{}", b.most_led());
}
