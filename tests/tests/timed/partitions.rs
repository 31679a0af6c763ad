//! Network failures under real servers and mounts, each on its own host: requests go on, and nothing is lost.

use crate::alone;
use nix::sys::signal::Signal;
use pstorage_tests::processes::{at_most, wait_until};
use pstorage_tests::real::{Cluster, Line, Load, Shape, chaos};
use serde_json::Value;
use std::time::{Duration, Instant};

/// Far longer than it takes on an idle machine.
const SOON: Duration = Duration::from_secs(60);

fn begin(name: &str, shape: Shape) -> (Cluster, Load) {
    let c = Cluster::new(name, shape);
    // Sessions must survive short network failures, however slow the machine is.
    c.admin(&["set-config", "mds.lease.timeout=30000"]);
    let load = Load::start((1..=shape.clients).map(|n| c.mnt(n)).collect(), 7);
    assert!(load.progresses(300, SOON), "the load does not begin{}", c.logs());
    (c, load)
}

fn heal_and_check(c: &Cluster, load: Load) {
    c.switch.heal();
    assert!(load.progresses(300, SOON), "requests don't go on{}", c.logs());
    c.wait_healthy(SOON);
    c.assert_all_running();
    let report = load.finish().unwrap_or_else(|why| panic!("{why}\nlogs are in {}", c.keep_logs().display()));
    println!("{report:?}");
    assert_eq!(report.errors, 0, "{report:?}{}", c.logs());
    c.check();
}

#[test]
fn a_chunk_server_that_is_cut_off_and_one_that_is_stopped_stall_requests_for_a_moment() {
    let _alone = alone();
    let (c, load) = begin("cut", Shape::default());
    load.reset_longest();
    c.isolate("cs2");
    assert!(load.progresses(1500, SOON), "nothing goes on without cs2{}", c.logs());
    // This is long after the last request that waited for cs2 has ended.
    wait_until("cs2 to be missed", SOON, || c.stat()["cs"][1]["status"] == "inactive");
    let longest = load.report().longest;
    println!("a chunk server's machine vanished: the longest request took {longest:?}");
    assert!(longest < at_most(Duration::from_secs(4)), "a request took {longest:?}{}", c.logs());
    c.switch.heal();
    wait_until("cs2 to be back", SOON, || c.stat()["cs"][1]["status"] == "active");
    c.wait_healthy(SOON);
    // Now a silent server whose connections stay open; another one.
    load.reset_longest();
    c.signal("cs3", Signal::SIGSTOP);
    assert!(load.progresses(1500, SOON), "nothing goes on without cs3{}", c.logs());
    c.signal("cs3", Signal::SIGCONT);
    let longest = load.report().longest;
    println!("another one was stopped: the longest request took {longest:?}");
    assert!(longest < at_most(Duration::from_secs(5)), "a request took {longest:?}{}", c.logs());
    heal_and_check(&c, load);
}

#[test]
fn a_master_that_hears_and_is_not_heard_is_replaced() {
    let _alone = alone();
    let (c, load) = begin("deaf", Shape::default());
    let old = c.master();
    let name = format!("mds{old}");
    let cut = Line { cut: true, ..Line::default() };
    load.reset_longest();
    c.others(&name).iter().for_each(|other| c.line(&name, other, cut));
    // For clients this looks like a vanished machine.
    let began = Instant::now();
    std::fs::create_dir(c.mnt(1).join("d")).expect("another master makes it");
    let stall = began.elapsed();
    assert!(stall < at_most(Duration::from_secs(3)), "it took {stall:?}{}", c.logs());
    wait_until("another master", SOON, || c.master() != old);
    assert!(load.progresses(500, SOON), "requests don't go on under the new master{}", c.logs());
    let longest = load.report().longest;
    println!("the master vanished: a new directory took {stall:?}, the longest request {longest:?}");
    heal_and_check(&c, load);
}

/// The new master misses a chunk server that it has never seen.
#[test]
fn a_master_and_a_chunk_server_that_vanish_together_stall_requests_for_a_moment() {
    let _alone = alone();
    let (c, load) = begin("both", Shape::default());
    let master = format!("mds{}", c.master());
    load.reset_longest();
    c.isolate(&master);
    c.isolate("cs2");
    assert!(load.progresses(1500, SOON), "nothing goes on without them{}", c.logs());
    wait_until("cs2 to be missed", SOON, || c.stat()["cs"][1]["status"] == "inactive");
    let longest = load.report().longest;
    println!("the master and a chunk server vanished: the longest request took {longest:?}");
    assert!(longest < at_most(Duration::from_secs(5)), "a request took {longest:?}{}", c.logs());
    heal_and_check(&c, load);
}

/// Every host is reached by some others. The client does not reach one chunk server, two chunk servers don't reach each
/// other, and the metadata servers reach all.
#[test]
fn lines_cut_between_some_hosts_only_stop_nobody() {
    let _alone = alone();
    let (c, load) = begin("partial", Shape::default());
    let cut = Line { cut: true, ..Line::default() };
    for (a, b) in [("client1", "cs1"), ("cs2", "cs3"), ("cs3", "cs2")] {
        c.line(a, b, cut);
    }
    assert!(load.progresses(1000, SOON), "requests don't go on{}", c.logs());
    // Also a client that is cut off for less than its session lasts (10 s): it keeps its files and goes on with them.
    // The simulator tests longer cuts, with hand-overs (stranded client).
    c.isolate("client2");
    std::thread::sleep(Duration::from_secs(3));
    heal_and_check(&c, load);
}

#[test]
fn a_client_that_is_cut_from_one_chunk_server_goes_on_and_is_reported() {
    let _alone = alone();
    let (c, load) = begin("relay", Shape { mds: 1, cs: 3, clients: 1, ..Shape::default() });
    let chunks = || c.json(&["explain", "/f0"])["chunks"].clone();
    let before = chunks();
    let primary = format!("cs{}", before[0]["primary"]);
    c.line("client1", &primary, Line { cut: true, ..Line::default() });
    wait_until("the path to be reported", SOON, || c.admin(&["health"]).text.contains("CLIENT_PATH_BROKEN"));
    assert!(load.progresses(600, SOON), "requests don't go on{}", c.logs());
    assert_eq!(chunks()[0]["epoch"], before[0]["epoch"], "the replica set stays as it is");
    heal_and_check(&c, load);
}

#[test]
fn hosts_that_are_cut_from_the_master_go_through_a_follower_until_the_links_work() {
    let _alone = alone();
    let (c, load) = begin("follower", Shape { cs: 3, clients: 1, ..Shape::default() });
    let master = c.master();
    let cut = Line { cut: true, ..Line::default() };
    c.line(&format!("mds{master}"), "client1", cut);
    c.line("cs1", &format!("mds{master}"), cut);
    c.line("admin", &format!("mds{master}"), cut);
    std::fs::create_dir(c.mnt(1).join("d")).expect("the master makes it");
    let is_named = |text: &str, host| text.contains(&format!("({})", c.addr(host)));
    wait_until("both links to be named", SOON, || {
        let health = c.admin(&["health"]).text;
        health.contains("MASTER_PATH_BROKEN") && is_named(&health, "cs1") && is_named(&health, "client1")
    });
    assert!(load.progresses(300, SOON), "requests don't go on{}", c.logs());
    let stat = c.stat();
    assert_eq!(stat["cs"][0]["status"], "active");
    assert_eq!(stat["mds"][master - 1]["master"], true);
    c.switch.heal();
    wait_until("the direct paths", SOON, || !c.admin(&["health"]).text.contains("MASTER_PATH_BROKEN"));
    heal_and_check(&c, load);
}

/// Its session ends after 30 s, but nobody else opens its files for writing, so it may go on with them.
#[test]
#[ignore = "takes eleven minutes"]
fn a_client_that_is_cut_off_for_ten_minutes_goes_on() {
    let _alone = alone();
    let (c, load) = begin("long", Shape { clients: 1, timeout_s: 900, ..Shape::default() });
    c.isolate("client1");
    std::thread::sleep(Duration::from_secs(600));
    heal_and_check(&c, load);
}

/// Its answers are late, but its disk is fine. Only servers that lead chunks with a replica on it notice the delay.
#[test]
fn a_chunk_server_with_a_slow_line_is_left_out_and_leads_nothing() {
    let _alone = alone();
    let (c, load) = begin("slow", Shape::default());
    c.admin(&["set-config", "mds.wd.slow_tout=20000"]).ok();
    let chunks = || -> Vec<Value> {
        let chunks_of = |file| c.json(&["explain", file])["chunks"].as_array().cloned().unwrap_or_default();
        ["/f0", "/f1", "/f2"].into_iter().flat_map(chunks_of).collect()
    };
    let primary_of = |chunk: &Value| chunk["primary"].as_u64().expect("a number");
    // The load uses three chunks of each file; later ones were allocated ahead, and get no writes.
    let mut written = Vec::new();
    wait_until("the load to use all its chunks", SOON, || {
        written = chunks();
        written.retain(|chunk| chunk["index"].as_u64().expect("a number") < 3);
        written.len() == 9
    });
    // Placement is random, and the load must feel the slow server.
    let is_secondary = |chunk: &Value, cs: u64| {
        chunk["primary"] != cs && chunk["replicas"].as_array().expect("a list").iter().any(|r| r["cs"] == cs)
    };
    let as_secondary = |cs: &u64| written.iter().filter(|chunk| is_secondary(chunk, *cs)).count();
    let slow = written.iter().map(primary_of).max_by_key(as_secondary).expect("a primary");
    println!("CS#{slow} becomes slow; it is a secondary of {} chunks", as_secondary(&slow));
    // Servers have the numbers of their hosts, as they were made in order.
    let host = format!("cs{slow}");
    let late = Line { delay: Duration::from_millis(150), ..Line::default() };
    for other in c.others(&host) {
        c.line(&host, &other, late);
        c.line(&other, &host, late);
    }
    let is_told = || c.admin(&["get-event"]).text.contains(&format!("CS#{slow} is slow"));
    wait_until("it to be found slow", SOON, is_told);
    wait_until("it to lead nothing", SOON, || chunks().iter().all(|chunk| primary_of(chunk) != slow));
    // Each primary finds it slow by itself, in chunks that it leads.
    wait_until("each chunk of the load to have left it out", SOON, || {
        let is_awaited = |replica: &Value| replica["cs"] == slow && replica["role"] == "insync";
        for chunk in chunks() {
            if !chunk["replicas"].as_array().expect("a list").iter().any(is_awaited) {
                written.retain(|other| other["chunk"] != chunk["chunk"]);
            }
        }
        written.is_empty()
    });
    assert!(load.progresses(300, SOON), "nothing goes on without {host}{}", c.logs());
    heal_and_check(&c, load);
}

#[test]
fn random_faults_of_one_seed() {
    let _alone = alone();
    let mut said = Vec::new();
    // This seed has six kinds of faults in eight seconds. `real-faults` runs for longer.
    let ended = chaos::run(11274, Duration::from_secs(8), &mut |text| said.push(text));
    match ended {
        Ok(report) => println!("{report:?}"),
        Err(why) => panic!("{why}\n{}", said.join("\n")),
    }
}
