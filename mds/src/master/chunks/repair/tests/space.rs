//! The claims of repair on free space. A server holds 400 replicas, and its margin is 20 of them.

use super::*;

fn bench(hosts: &[u8], replicas: &str) -> (Bench, Vec<CsId>) {
    let mut b = Bench::new();
    b.replica_bytes = Some(GB / 4);
    b.balance_margin = 0.0;
    let servers = hosts.iter().map(|host| b.server(*host, "")).collect();
    b.set(ROOT, "replicas", replicas);
    (b, servers)
}

fn count(b: &Bench, cs: CsId) -> u64 {
    b.state.chunks().replica_count(cs)
}

#[test]
fn repair_leaves_room_for_new_data_unless_writes_wait_for_it() {
    for (replicas, filled_to) in [("2:1", 370), ("2:2", 390)] {
        let (mut b, cs) = bench(&[1, 2, 3], replicas);
        b.file("kept", &vec![vec![cs[0], cs[1]]; 300]);
        b.file("hit", &vec![vec![cs[0], cs[2]]; 90]);
        b.disconnect(cs[2]);
        b.iterations(1200);
        assert_eq!(count(&b, cs[1]), filled_to, "{replicas}");
    }
}

#[test]
fn a_full_server_drops_duplicates_but_no_replica_that_a_chunk_needs() {
    for (hosts, replicas, width, drops) in [
        ([1, 1, 2], "3:2", 3, true),
        ([1, 1, 2], "3:1", 3, true),
        ([1, 1, 2], "3:3", 3, false),
        ([1, 1, 1], "3:2", 3, false),
        ([1, 1, 2], "2:1", 2, false),
    ] {
        let (mut b, cs) = bench(&hosts, replicas);
        b.file("f", &vec![cs[..width].to_vec(); 390]);
        cs[width..].iter().for_each(|unused| b.disconnect(*unused));
        b.iterations(700);
        let left = if drops { 359 } else { 390 };
        assert_eq!([count(&b, cs[0]), count(&b, cs[1])], [left; 2], "{hosts:?} {replicas}");
        assert_eq!((count(&b, cs[width - 1]), b.copies()), (390, 0));
        assert!(b.views().iter().all(|view| view.in_sync().count() >= 2));
    }
}

#[test]
fn a_copy_that_was_refused_for_space_is_tried_again_only_when_there_is_more() {
    let (mut b, cs) = bench(&[1, 2, 3], "2:2");
    let file = b.file("hit", &[vec![cs[0], cs[1]]]);
    b.file("kept", &vec![vec![cs[1], cs[2]]; 400]);
    b.iterations(100); // The servers report that they are full.
    let leave_out = |b: &mut Bench| {
        let ChunkView { chunk, epoch, .. } = b.state.chunks_of(file, 0).next().unwrap();
        b.change(vec![SetChange { chunk, epoch, action: SetAction::Drop { cs: vec![cs[1]], force: true } }]);
        chunk
    };
    leave_out(&mut b);
    b.run_until(100, |b| b.copies() == 1);
    let chunk = leave_out(&mut b);
    b.repair.lacks_space(&b.state.chunk(chunk).unwrap(), cs[1], b.now);
    b.iterations(1500);
    assert_eq!((b.copies(), b.repair.stage(chunk)), (1, Stage::WithoutPlace));
    b.replica_bytes = Some(GB / 4 - GB / 400);
    b.run_until(100, Bench::is_whole);
    assert_eq!(b.copies_to[&cs[1]], 2);
}
