//! A host that is switched off and on again in maintenance, under load.

use crate::alone;
use pstorage_tests::processes::{pattern, read, wait_until, write_synced};
use pstorage_tests::real::{Cluster, Load, Shape};
use std::fs::OpenOptions;
use std::os::unix::fs::FileExt;
use std::time::Duration;

const SOON: Duration = Duration::from_secs(60);

fn sum_over_servers(c: &Cluster, counter: &str) -> u64 {
    let stat = c.stat();
    stat["cs"].as_array().expect("servers").iter().map(|cs| cs[counter].as_u64().expect("a counter")).sum()
}

#[test]
fn a_host_is_rebooted_in_maintenance_without_an_error_or_a_full_copy() {
    let _alone = alone();
    let c = Cluster::new("maintenance", Shape { clients: 1, ..Shape::default() });
    c.admin(&["set-config", "mds.lease.timeout=30000", "mds.wd.offline_tout=4000", "mds.balance.margin=0"])
        .ok();
    let idle = pattern(1, 8 << 8);
    write_synced(&c.mnt(1).join("idle"), &idle);
    let load = Load::start(vec![c.mnt(1)], 7);
    // A catch-up of all that a chunk holds counts as a full copy, so each gets data that the load leaves alone.
    for (file, chunk) in (0..3).flat_map(|file| (0..3).map(move |chunk| (file, chunk))) {
        let file = OpenOptions::new()
            .write(true)
            .open(c.mnt(1).join(format!("f{file}")))
            .expect("a file of the load");
        file.write_all_at(&idle[..4096], (chunk << 20) + (512 << 10))
            .and_then(|()| file.sync_all())
            .expect("written");
    }
    assert!(load.progresses(600, SOON), "the load does not begin{}", c.logs());
    let (host, other) = (c.addr("cs2").to_string(), c.addr("cs3").to_string());
    // Each server has a network of its own. These two stand for one host.
    let (master, mds) = (c.master(), format!("mds{}", c.master()));
    c.admin(&["maintenance", "start", "10.9.9.9"]).refused(&["no server runs on"]);
    c.admin(&["maintenance", "stop", &host]).refused(&["is not in maintenance"]);
    c.admin(&["maintenance", "start", &host, "--mds", "1", "--mds", "2"])
        .refused(&["no quorum (1 of 3 remain)"]);
    assert!(c.admin(&["maintenance", "start", "-n", &host]).ok().starts_with("It is safe"));
    assert_eq!(c.admin(&["maintenance", "list"]).ok().trim(), "No host is in maintenance.");

    load.reset_longest();
    let started = c.admin(&["maintenance", "start", &host, "--mds", &master.to_string()]);
    assert!(started.ok().contains("may be shut down"), "{}", started.ok());
    assert_ne!(c.master(), master);
    c.admin(&["maintenance", "start", &other]).refused(&["not safe", "too few replicas in sync for writes"]);
    for server in ["cs2", &mds] {
        c.isolate(server); // Like a host without power, it closes no connection.
        c.kill(server);
    }
    assert!(read(&c.mnt(1).join("idle")) == idle);
    wait_until("cs2 to be missed", SOON, || c.stat()["cs"][1]["status"] == "inactive");
    c.admin(&["maintenance", "stop", &host]).refused(&["CS#2", "still down"]);
    std::thread::sleep(Duration::from_millis(4500)); // Longer than the offline timeout.
    assert_eq!(c.stat()["cs"][1]["status"], "inactive");
    c.switch.heal();
    c.start("cs2");
    c.start(&mds);
    wait_until("cs2 to be back", SOON, || c.stat()["cs"][1]["status"] == "active");
    assert_eq!(c.json(&["maintenance", "list"])["hosts"][0]["is_ready"], true);
    c.admin(&["maintenance", "stop", &host]).ok();
    c.wait_healthy(SOON);
    wait_until("the catch-ups to be reported", SOON, || sum_over_servers(&c, "catch_ups") > 0);
    let report = load.finish().unwrap_or_else(|why| panic!("{why}\nlogs are in {}", c.keep_logs().display()));
    println!("the longest request during the maintenance took {:?}", report.longest);
    assert_eq!((report.errors, sum_over_servers(&c, "full_copies")), (0, 0), "{report:?}{}", c.logs());
    c.check();

    c.admin(&["maintenance", "start", &c.addr(&mds).to_string(), "--for", "2s", "--force"]).ok();
    wait_until("the maintenance to expire", SOON, || c.admin(&["get-event"]).ok().contains("has expired"));
    assert_eq!(c.json(&["maintenance", "list"])["hosts"], serde_json::json!([]));
}
