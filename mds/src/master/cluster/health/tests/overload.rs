//! A master with much to scan, or with little time on its core.

use super::{CLIENT, Cluster, CrashKind, Order, Peer, Script};
use std::time::Duration;
use wire::mds_api::{FileKind, HostRequest, LeaseMode, MdsReply, MdsRequest};
use wire::{CsId, LeaseId};

fn with_many_chunks() -> Cluster {
    let mut c = Cluster::new(1, 6);
    let file = c.create("large", FileKind::File, "");
    let open = MdsRequest::Open { client: CLIENT, file, mode: LeaseMode::Write, reclaim: LeaseId(0) };
    let MdsReply::Opened { lease, .. } = c.ask(open) else { panic!("no lease") };
    for first in (0..24_000).step_by(1000) {
        c.ask(MdsRequest::Allocate { client: CLIENT, file, lease, first, count: 1000 });
    }
    c
}

/// The check has three parts at full pace.
fn begin_scan(c: &mut Cluster) {
    let scan = HostRequest::MayStop { host: "all".into(), cs: (1..=6).map(CsId).collect(), mds: Vec::new() };
    c.world.message::<Script>(c.tool, Order::Ask(scan.into()));
    c.world.run_for(Duration::from_millis(10));
}

fn reply(c: &Cluster) -> Option<MdsReply> {
    c.world.node::<Script>(c.tool).unwrap().reply.clone()
}

fn begin_forced_removal(c: &mut Cluster) {
    c.world.message::<Script>(c.tool, Order::Ask(MdsRequest::RemoveCs { cs: CsId(3), force: true }));
}

fn refusal_of_forced_removal(c: &mut Cluster) -> String {
    begin_forced_removal(c);
    c.run(1);
    let Some(MdsReply::Failed { detail, .. }) = reply(c) else { panic!("not refused") };
    detail
}

fn slow_iteration(c: &mut Cluster, mds: usize) {
    c.world.pause(c.mds[mds], Duration::from_millis(430));
    c.world.run_for(Duration::from_millis(435));
}

#[test]
fn shards_that_leave_at_once_do_not_run_a_long_scan_in_one_turn() {
    let mut c = with_many_chunks();
    begin_scan(&mut c);
    (1..=6).for_each(|cs| c.stop_cs(CsId(cs)));
    c.world.run_for(Duration::from_millis(20));
    assert!(reply(&c).is_none(), "72,000 replicas were scanned within one tick");
    c.run(1);
    assert!(matches!(reply(&c), Some(MdsReply::Hosts(_))));
}

#[test]
fn a_slow_master_scans_in_smaller_parts_and_comes_to_an_end() {
    let mut c = with_many_chunks();
    slow_iteration(&mut c, 0);
    begin_scan(&mut c);
    (0..3).for_each(|_| slow_iteration(&mut c, 0));
    assert!(reply(&c).is_none(), "the scan went on at full pace");
    (0..50).for_each(|_| slow_iteration(&mut c, 0));
    assert!(matches!(reply(&c), Some(MdsReply::Hosts(_))));
}

#[test]
fn a_master_keeps_the_lead_while_each_turn_is_shorter_than_the_election_timeout() {
    let mut c = Cluster::new(5, 3);
    let master = c.master();
    for _ in 0..50 {
        slow_iteration(&mut c, master);
        assert_eq!(c.master(), master);
    }
}

#[test]
fn a_forced_removal_tells_replicas_that_are_down_from_missing_ones() {
    let mut c = Cluster::new(1, 3);
    (1..=3).for_each(|cs| c.stop_cs(CsId(cs)));
    c.run(1);
    let detail = refusal_of_forced_removal(&mut c);
    assert!(detail.contains("servers that are down") && !detail.contains("would be lost"), "{detail}");
    assert!(detail.ends_with("Nothing was changed"), "{detail}");
}

#[test]
fn a_forced_removal_that_the_next_master_refuses_says_that_the_server_is_draining() {
    let mut c = with_many_chunks();
    c.set("mds.archive.copies", 0); // The next master serves without chunk servers.
    begin_forced_removal(&mut c);
    c.world.run_for(Duration::from_millis(300));
    c.world.crash(c.mds[0], CrashKind::Process);
    c.world.crash(c.tool, CrashKind::Process);
    (1..=6).for_each(|cs| c.stop_cs(CsId(cs)));
    c.start_mds(0);
    c.run(60);
    c.start_script(c.tool, Peer::Tool, None);

    let MdsReply::Removal(stat) = c.ask(MdsRequest::RemovalStat { cs: CsId(3) }) else { panic!("no state") };
    assert!(stat.draining && !stat.dropped, "the removal was not interrupted halfway: {stat:?}");
    let detail = refusal_of_forced_removal(&mut c);
    assert!(detail.contains("rm-cs --cancel 3") && !detail.contains("Nothing was changed"), "{detail}");
}
