//! What a request waits for goes first, and the pause holds up no chunk below its minimum.

use super::*;

/// Chunks with one replica of 3:2, whose copies have taken all slots and never end. Later copies take two iterations.
fn behind_a_rebuild() -> Bench {
    let mut b = Bench::new();
    let cs: Vec<CsId> = (1..=3).map(|host| b.server(host, "")).collect();
    b.set(ROOT, "replicas", "3:2");
    b.file("disk", &vec![vec![cs[0], cs[2]]; 100]);
    b.disconnect(cs[2]);
    let action = SetAction::Drop { cs: vec![cs[2]], force: true };
    let lose = |view: ChunkView| SetChange { chunk: view.chunk, epoch: view.epoch, action: action.clone() };
    b.change(b.views().into_iter().map(lose).collect());
    b.limits = Limits { from_shard: 2, to_server: 2, moves: 1 };
    b.fill_iterations = u32::MAX;
    b.iterations(10);
    assert_eq!(b.copies(), 2);
    b
}

#[test]
fn a_chunk_that_a_request_waits_for_needs_no_slot_of_the_rebuild() {
    let mut b = behind_a_rebuild();
    b.fill_iterations = 2;
    let last = b.views().remove(99);
    b.repair.request_waits(&last, b.now);
    b.iterations(10);
    assert_eq!((b.views()[99].in_sync().count(), b.copies()), (2, 3));
}

#[test]
fn the_slots_of_awaited_chunks_are_limited_too() {
    let mut b = behind_a_rebuild();
    b.views()[50..].iter().for_each(|view| b.repair.request_waits(view, b.now));
    b.iterations(10);
    assert_eq!(b.copies(), 4);
}

#[test]
fn a_request_gives_precedence_only_below_the_minimum_and_while_it_is_repeated() {
    let mut b = behind_a_rebuild();
    let view = b.views().remove(99);
    b.repair.request_waits(&view, b.now);
    assert!(b.repair.priority_chunks.includes(&view));
    b.repair.priority_chunks.expire(b.now.after(Duration::from_secs(60)));
    assert!(!b.repair.priority_chunks.includes(&view));
    b.set(ROOT, "replicas", "3:1");
    let view = b.views().remove(99);
    b.repair.request_waits(&view, b.now);
    b.iterations(10);
    assert_eq!(b.copies(), 2);
}

#[test]
fn during_the_pause_chunks_get_their_minimum_and_no_more() {
    let mut b = Bench::new();
    let cs: Vec<CsId> = (1..=6).map(|host| b.server(host, "")).collect();
    b.set(ROOT, "replicas", "3:2");
    b.file("disk", &[cs[..3].to_vec(), cs[1..4].to_vec(), cs[2..5].to_vec()]);
    b.may_place = false;
    cs[..2].iter().for_each(|cs| b.disconnect(*cs));
    b.iterations(1500);
    let in_sync: Vec<usize> = b.views().iter().map(|view| view.in_sync().count()).collect();
    assert_eq!((in_sync, b.copies()), (vec![2, 2, 3], 1));
}

#[test]
fn a_host_counts_for_the_pause_with_more_than_half_of_its_servers() {
    let mut b = Bench::new();
    let cs: Vec<CsId> = (0..16).map(|n| b.server(n / 4, "")).collect();
    b.file("disk", &in_turn(&cs, 1, 16));
    let mut may_place_without = |servers: &[usize]| {
        servers.iter().for_each(|n| b.disconnect(cs[*n]));
        for _ in 0..2 * OFFLINE_AFTER.as_secs() {
            b.now = b.now.after(Duration::from_secs(1));
            b.heartbeats();
        }
        b.at_present().may_place()
    };
    assert!(may_place_without(&[0, 4, 8, 12]), "a disk of each host");
    assert!(may_place_without(&[1, 2, 3, 5, 6, 7, 9]), "two hosts, and half of a third");
    assert!(!may_place_without(&[10]));
}
