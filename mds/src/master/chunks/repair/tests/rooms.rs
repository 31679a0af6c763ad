//! Two rooms with two replicas in each.

use super::*;
use crate::state::StateReader;

/// Three hosts with three disks in each room. Returns the servers of room `a` and of room `b`.
fn two_rooms() -> (Bench, Vec<CsId>, Vec<CsId>) {
    let (mut b, _) = Bench::of_today(0, 1);
    let [near, far]: [Vec<CsId>; 2] = [(0, "a.1.1"), (3, "b.1.1")]
        .map(|(first, room)| (0..9).map(|n| b.server(first + n / 3, room)).collect());
    b.balance_margin = 0.0;
    for (name, value) in [("replicas", "4:2"), ("failure-domain", "room"), ("per-domain", "2")] {
        b.set(ROOT, name, value);
    }
    b.iterate();
    (b, near, far)
}

fn room(b: &Bench, cs: CsId) -> &str {
    &b.state.cluster().cs(cs).unwrap().location[..1]
}

fn in_room(b: &Bench, view: &ChunkView, name: &str) -> usize {
    view.in_sync().filter(|cs| room(b, *cs) == name).count()
}

fn missing_in(b: &Bench, name: &str) -> usize {
    b.views().iter().filter(|view| in_room(b, view, name) == 0).count()
}

/// Runs until `done`, and returns how many copies have crossed between the rooms and how many have not.
fn copies_until(b: &mut Bench, done: impl Fn(&Bench) -> bool) -> (usize, usize) {
    let mut copies = BTreeSet::new();
    for _ in 0..5000 {
        b.iterate();
        for view in b.views() {
            let is_missing = view.in_sync().count() < 4;
            assert!(!is_missing || in_room(b, &view, "a").max(in_room(b, &view, "b")) <= 2, "{view:?}");
            for cs in view.with_role(Role::Learner).filter(|_| is_missing) {
                copies.insert((view.chunk, cs, room(b, cs) != room(b, view.primary().unwrap())));
            }
        }
        if done(b) {
            let crossed = copies.iter().filter(|copy| copy.2).count();
            return (crossed, copies.len() - crossed);
        }
    }
    panic!("no end: {:?}", b.views());
}

#[test]
fn a_lost_disk_is_rebuilt_in_its_room_and_from_there() {
    let (mut b, _, far) = two_rooms();
    b.fill_iterations = 3;
    b.placed_file("disk", 200);
    assert_eq!((b.misplaced(), b.is_whole()), (0, true));
    let held = b.state.chunks().replica_count(far[0]) as usize;
    b.disconnect(far[0]);
    let copies = copies_until(&mut b, |b| b.is_whole() && b.state.chunks().replica_count(far[0]) == 0);
    assert!(held > 10);
    assert_eq!((copies, b.misplaced()), ((0, held), 0));
}

#[test]
fn a_room_that_is_alone_keeps_two_replicas_and_new_chunks_cross_once() {
    let (mut b, near, far) = two_rooms();
    b.fill_iterations = 3;
    b.placed_file("old", 60);
    far.iter().for_each(|cs| b.disconnect(*cs));
    b.run_until(2000, |b| missing_in(b, "b") == 60);
    b.placed_file("new", 40);
    b.iterations(200);
    assert_eq!((b.copies(), missing_in(&b, "a"), missing_in(&b, "b")), (0, 0, 100));

    // A disk of the surviving room is replaced, and finds its place taken when it returns.
    b.disconnect(near[0]);
    copies_until(&mut b, |b| {
        b.views().iter().all(|view| view.in_sync().filter(|cs| *cs != near[0]).count() == 2)
    });
    let rebuilt = b.copies();
    b.connect(near[0]);
    b.iterations(200);
    assert!(rebuilt > 0 && b.copies() == rebuilt);

    far.iter().for_each(|cs| b.connect(*cs));
    let (crossed, within) = copies_until(&mut b, Bench::is_whole);
    // Only the primary knows what a stale replica has missed, so just the second copies of new chunks can stay in the room.
    assert_eq!(crossed + within, 2 * 100);
    assert!((32..=40).contains(&within), "{within}");
    assert_eq!((b.misplaced(), missing_in(&b, "b")), (0, 0));
}

#[test]
fn two_replicas_on_one_host_part_when_the_room_has_another() {
    let (mut b, near, far) = two_rooms();
    b.file("disk", &vec![vec![near[0], near[1], far[0], far[3]]; 10]);
    assert_eq!(b.misplaced(), 10);
    b.run_until(2000, |b| b.misplaced() == 0 && b.is_whole());
}

fn on_one_host(b: &Bench) -> usize {
    let hosts = |view: &ChunkView| {
        BTreeSet::from_iter(view.in_sync().map(|cs| b.state.cluster().cs(cs).unwrap().host_id)).len()
    };
    b.views().iter().filter(|view| hosts(view) == 1).count()
}

/// Runs for longer than a scan pauses, and asserts that nothing is proposed.
fn assert_at_rest(b: &mut Bench) {
    b.iterations(100);
    assert_eq!(b.iterations(600), 0, "{:?}", b.views());
}

/// Twenty chunks of which the last room has only `near[0]` and `near[3]`, on two hosts. Its other servers are down.
fn last_room() -> (Bench, Vec<CsId>, Vec<CsId>) {
    let (mut b, near, far) = two_rooms();
    b.file("disk", &vec![vec![near[0], near[3], far[0], far[3]]; 20]);
    far.iter().chain(&near[4..]).for_each(|cs| b.disconnect(*cs));
    b.run_until(2000, |b| missing_in(b, "b") == 20);
    (b, near, far)
}

#[test]
fn replicas_of_the_last_room_part_again_after_a_restart() {
    for (may_place, is_replaced) in [(true, false), (false, false), (true, true)] {
        let (mut b, near, far) = last_room();
        b.may_place = may_place;
        b.disconnect(near[3]);
        b.run_until(2000, |b| {
            on_one_host(b) == 20 && b.views().iter().all(|view| in_room(b, view, "a") == 2)
        });
        assert_at_rest(&mut b);
        let (back, before) = (near[if is_replaced { 6 } else { 3 }], b.copies());
        b.connect(back);
        b.run_until(2000, |b| on_one_host(b) == 0);
        assert_at_rest(&mut b);
        assert_eq!((b.copies() - before, b.copies_to[&back]), (20, 20));
        assert!(b.views().iter().all(|view| view.in_sync().count() == 2));

        b.may_place = true;
        far.iter().for_each(|cs| b.connect(*cs));
        b.run_until(2000, |b| b.is_whole() && b.misplaced() == 0);
        assert_eq!([far[0], far[3]].map(|cs| b.copies_to[&cs]), [20, 20], "the stale replicas catch up");
        assert_eq!(b.copies() - before, 3 * 20);
    }
}

#[test]
fn a_server_of_the_last_room_can_be_removed_whether_it_runs_or_not() {
    for (leaver, runs) in [(0, true), (3, true), (3, false)] {
        let (mut b, near, _) = last_room();
        b.connect(near[6]);
        if !runs {
            b.disconnect(near[leaver]);
        }
        b.drain(near[leaver], true);
        b.repair.scan_anew(&b.state);
        b.run_until(2000, |b| b.state.chunks().replica_count(near[leaver]) == 0);
        assert_at_rest(&mut b);
        assert_eq!((b.copies(), on_one_host(&b)), (20, 0));
        assert!(b.views().iter().all(|view| view.in_sync().count() == 2 && view.replicas.len() == 4));
    }
}

#[test]
fn replicas_that_have_to_share_a_room_do_not_stay_on_one_host() {
    let (mut b, _) = Bench::of_today(0, 1);
    let cs = [0, 0, 1].map(|host| b.server(host, "a.1.1"));
    b.balance_margin = 0.0;
    b.set(ROOT, "replicas", "2:1");
    b.set(ROOT, "failure-domain", "room");
    b.file("disk", &vec![vec![cs[0], cs[1]]; 10]);
    b.run_until(2000, |b| on_one_host(b) == 0 && b.is_whole());
    assert_at_rest(&mut b);
    assert_eq!(b.copies(), 10);
}

#[test]
fn a_set_with_a_shared_host_waits_for_a_server_that_restarts() {
    let (mut b, cs) = Bench::of_today(6, 2);
    b.balance_margin = 0.0;
    b.set(ROOT, "replicas", "4:2");
    b.file("disk", &[vec![cs[0], cs[1], cs[2], cs[4]]]);
    b.iterations(10);
    b.disconnect(cs[4]);
    let ChunkView { chunk, epoch, .. } = b.views()[0];
    b.change(vec![SetChange { chunk, epoch, action: SetAction::Drop { cs: vec![cs[4]], force: false } }]);
    b.iterations(200);
    assert_eq!(b.copies(), 0);
}

#[test]
fn a_chunk_that_is_in_too_few_domains_is_copied_like_one_that_lacks_a_replica() {
    let (mut b, cs) = Bench::of_today(4, 3);
    (b.balance_margin, b.fill_iterations) = (0.0, 10);
    b.file("disk", &vec![cs[..3].to_vec(); 40]);
    b.run_until(2000, |b| on_one_host(b) == 0);
    assert_eq!(b.most_from[&cs[0]], b.limits.from_shard);
}

#[test]
fn the_maximum_is_inherited_and_stored_and_needs_its_level() {
    let (mut b, ..) = two_rooms();
    b.set(ROOT, "tier", "3");
    let file = b.file("disk", &[]);
    let mut reader = StateReader::default();
    b.state.snapshot().for_each(|block| reader.take(&block).unwrap());
    let policy = reader.finish().unwrap().namespace().policy(file).unwrap();
    assert_eq!((policy.per_domain, policy.tier), (2, 3));
    let set = Op::SetPolicy { file: ROOT, name: "per-domain".into(), value: "2".into(), recursive: false };
    assert!(matches!(Bench::at_first_level().ask(set), Reply::Wire(MdsReply::Failed { .. })));
}

#[test]
fn searches_for_a_better_place_count_against_the_budget_of_a_step() {
    const CHUNKS: usize = 1000;
    let (mut b, _) = Bench::of_today(0, 1);
    // All disks of the room that stays are in one host, so each search visits them all in vain.
    let near: Vec<CsId> = (0..200).map(|_| b.server(1, "a.1.1")).collect();
    let far = [2, 3].map(|host| b.server(host, "b.1.1"));
    b.balance_margin = 0.0;
    for (name, value) in [("replicas", "4:2"), ("failure-domain", "room"), ("per-domain", "2")] {
        b.set(ROOT, name, value);
    }
    b.file("disk", &vec![[&near[..2], &far].concat(); CHUNKS]);
    far.iter().for_each(|cs| b.disconnect(*cs));
    let action = SetAction::Drop { cs: far.to_vec(), force: true };
    let drop = |view: ChunkView| SetChange { chunk: view.chunk, epoch: view.epoch, action: action.clone() };
    b.change(b.views().into_iter().map(drop).collect());
    let mut most = 0;
    for _ in 0..100 {
        let before = b.pool.visits().all();
        b.iterate();
        most = most.max(b.pool.visits().all() - before);
    }
    assert!(b.pool.visits().all() >= CHUNKS * near.len(), "only {} visits", b.pool.visits().all());
    assert!(most <= 80_000, "one step has visited {most} servers");
}
