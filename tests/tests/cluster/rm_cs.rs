//! Removal of chunk servers with real processes, under writes: drained, cancelled, refused, forced.

use crate::common::{Cluster, Load, pattern, read, run, wait_until, write_synced};
use std::fs::OpenOptions;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

const LONG: Duration = Duration::from_secs(60);

fn replicas_on(c: &Cluster, cs: u64) -> u64 {
    let stat = c.json(&["stat"]);
    let found = stat["cs"].as_array().unwrap().iter().find(|s| s["cs"] == cs).cloned();
    found.and_then(|s| s["replicas"].as_u64()).expect("a chunk server")
}

fn status_of(c: &Cluster, cs: u64) -> String {
    let stat = c.json(&["stat"]);
    let found = stat["cs"].as_array().unwrap().iter().find(|s| s["cs"] == cs).cloned();
    found.expect("a chunk server")["status"].as_str().unwrap().to_string()
}

#[test]
fn a_chunk_server_is_drained_under_writes() {
    let c = Cluster::new("drain");
    c.up_with(&["--cs", "4", "--shards", "1", "--capacity", "512M"]);
    c.admin(&["set-attr", "/", "chunk-size=1M", "keep-together=off"]);
    let image = pattern(1, 20 << 8);
    write_synced(&c.mnt("image"), &image);
    assert!(replicas_on(&c, 2) > 0);

    let stop = AtomicBool::new(false);
    let mut load = Load::new(&c.mnt("load"));
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !stop.load(Ordering::Relaxed) {
                load.run_for(Duration::from_millis(100));
            }
        });
        let said = c.admin(&["--json", "rm-cs", "--wait", "2"]);
        stop.store(true, Ordering::Relaxed);
        let last: serde_json::Value = serde_json::from_str(said.lines().last().unwrap()).unwrap();
        assert_eq!((&last["dropped"], &last["replicas_left"]), (&true.into(), &0.into()), "{said}");
    });
    println!("longest synced write while a chunk server was drained: {:?}", load.longest);
    assert_eq!(status_of(&c, 2), "dropped");
    for file in ["/image", "/load"] {
        let explained = c.json(&["explain", file]);
        for chunk in explained["chunks"].as_array().unwrap() {
            let replicas = chunk["replicas"].as_array().unwrap();
            assert!(replicas.iter().all(|r| r["cs"] != 2) && replicas.len() == 3, "{chunk}");
        }
    }
    c.wait_healthy();
    load.close();
    load.verify(&c.mnt("load"));
    assert!(read(&c.mnt("image")) == image);
    c.check();
    // Its process has ended, and it does not come back.
    wait_until("the removed server to end", LONG, || {
        let status = run("pstorage", &["--json", "local", "status", c.root()]);
        let status: serde_json::Value = serde_json::from_str(status.ok()).unwrap();
        status["services"].as_array().unwrap().iter().any(|s| s["name"] == "cs2" && s["pid"].is_null())
    });
    run("pstorage-csd", &["-r", &c.dir.path("cs2"), "--etc", &c.dir.path("etc")])
        .refused(&["removed from the cluster"]);
    c.try_admin(&["rm-cs", "2"]).refused(&["CS#2 has been removed already"]);
    c.try_admin(&["rm-cs", "9"]).refused(&["no CS#9"]);
    // Three servers are left, and three replicas need them.
    c.try_admin(&["rm-cs", "1"]).refused(&[
        "replicas=3",
        "2 other chunk servers",
        "add a chunk server",
        "Nothing was changed",
    ]);
    assert_eq!(status_of(&c, 1), "active");
    // After a restart the cluster works without it.
    c.down();
    c.up();
    c.wait_healthy();
    assert!(read(&c.mnt("image")) == image);
}

#[test]
fn removals_are_cancelled_forced_and_refused() {
    let c = Cluster::new("rm-cs");
    c.up_with(&["--mds", "1", "--cs", "5", "--shards", "1", "--capacity", "512M"]);
    c.admin(&["set-attr", "/", "chunk-size=1M", "keep-together=off"]);
    let image = pattern(2, 60 << 8);
    write_synced(&c.mnt("image"), &image);

    // Slow enough to cancel it on the way.
    c.admin(&["set-config", "mds.repl.max_rate=1"]);
    // Nothing shows when a running chunk server has got a setting, but one that starts gets it first.
    c.down();
    c.up();
    c.wait_healthy();
    let before = replicas_on(&c, 1);
    let began = Instant::now();
    assert!(c.admin(&["rm-cs", "1"]).contains("is being removed"));
    assert!(c.admin(&["stat"]).contains("draining"));
    wait_until("some of it to move", LONG, || replicas_on(&c, 1) + 6 <= before);
    let (moved, seconds) = (before - replicas_on(&c, 1), began.elapsed().as_secs_f64());
    // Each of the five servers copies one chunk of 1 MB a second.
    assert!(moved as f64 <= 5.0 * (seconds + 1.0), "{moved} chunks in {seconds} s at 1 MB/s each");
    let said = c.admin(&["stat"]);
    assert!(said.contains(" queued, ") && said.contains(" s left"), "{said}");
    assert!(c.admin(&["rm-cs", "--cancel", "1"]).contains("CS#1 stays"));
    c.try_admin(&["rm-cs", "--cancel", "1"]).refused(&["CS#1 is not being removed"]);
    c.admin(&["set-config", "mds.repl.max_rate=0"]);
    wait_until("rest", LONG, || {
        let stat = c.json(&["stat"]);
        stat["chunks"]["overcommitted"] == 0 && stat["repair"]["copying"] == 0
    });
    c.wait_healthy();
    let left = replicas_on(&c, 1);
    assert!(left > 0, "it was drained before it could be cancelled");
    std::thread::sleep(Duration::from_secs(2));
    // It may get more replicas, as balancing fills it again.
    assert!(replicas_on(&c, 1) >= left, "it goes on being drained");
    assert_eq!(status_of(&c, 1), "active");

    // With only one replica of some data, a forced removal would lose it.
    c.admin(&["set-attr", "/image", "replicas=1:1"]);
    c.wait_healthy();
    wait_until("one replica of each chunk", LONG, || {
        let explained = c.json(&["explain", "/image"]);
        explained["chunks"]
            .as_array()
            .unwrap()
            .iter()
            .all(|chunk| chunk["replicas"].as_array().unwrap().len() == 1)
    });
    let holder = c.json(&["explain", "/image"])["chunks"][0]["primary"].as_u64().unwrap();
    let id = holder.to_string();
    c.try_admin(&["rm-cs", "-f", &id]).refused(&[
        "only good replica",
        "/image",
        "would be lost",
        "Nothing was changed",
    ]);
    c.kill(&format!("cs{holder}"));
    wait_until("it to be seen as gone", LONG, || status_of(&c, holder) != "active");
    c.try_admin(&["rm-cs", &id]).refused(&["is down", "/image", "start it first"]);
    c.up();
    c.admin(&["set-attr", "/image", "replicas=3:2"]);
    c.wait_healthy();

    // A dead server: its data is copied from the others at once.
    c.kill("cs4");
    wait_until("cs4 to be seen as gone", LONG, || status_of(&c, 4) != "active");
    c.admin(&["rm-cs", "--wait", "4"]);
    assert_eq!((status_of(&c, 4).as_str(), replicas_on(&c, 4)), ("dropped", 0));
    c.wait_healthy();
    // A forced removal of a live server: its chunks are copied afterwards.
    assert!(c.admin(&["rm-cs", "--force", "5"]).contains("has been removed"));
    assert_eq!(status_of(&c, 5), "dropped");
    c.wait_healthy();
    assert!(read(&c.mnt("image")) == image);
    c.check();
}

#[test]
fn a_drain_is_refused_if_only_servers_that_have_the_chunks_have_room() {
    let c = Cluster::new("rm-cs-room");
    c.up_with(&["--mds", "1", "--cs", "3", "--shards", "1", "--capacity", "1G"]);
    c.admin(&["set-config", "mds.balance.margin=0"]);
    c.admin(&["set-attr", "/", "chunk-size=4M"]);
    let image = pattern(4, 240 << 8);
    write_synced(&c.mnt("image"), &image);
    c.up_with(&["--cs", "4", "--capacity", "256M"]);
    c.wait_healthy();
    wait_until("the data is counted", LONG, || {
        c.try_admin(&["rm-cs", "--dry-run", "1"]).text.contains("move 240 MB")
    });
    let before = replicas_on(&c, 1);
    c.try_admin(&["rm-cs", "1"]).refused(&[
        "would move 240 MB",
        "MB of free space",
        "failure-domain",
        "Nothing was changed",
    ]);
    assert!(!c.admin(&["stat"]).contains("draining"));
    assert_eq!((replicas_on(&c, 1), replicas_on(&c, 4)), (before, 0));

    c.up_with(&["--cs", "5", "--capacity", "256M"]);
    c.admin(&["rm-cs", "--wait", "1"]);
    c.try_admin(&["rm-cs", "5"]).refused(&["MB of free space"]);
    c.admin(&["rm-cs", "-f", "5"]);
    assert!(read(&c.mnt("image")) == image);
}

#[test]
fn clones_that_fit_only_together_are_moved_together() {
    let c = Cluster::new("rm-cs-clones");
    c.up_with(&["--mds", "1", "--cs", "1", "--shards", "1", "--replicas", "1", "--capacity", "256M"]);
    write_synced(&c.mnt("template"), &pattern(3, 32 << 8));
    for number in 0..10 {
        c.admin(&["clone", "/template", &format!("/vm{number}")]);
        let disk = OpenOptions::new().write(true).open(c.mnt(&format!("vm{number}"))).unwrap();
        disk.write_all_at(b"its own", 0).and_then(|()| disk.sync_all()).unwrap();
    }
    c.up_with(&["--cs", "2", "--capacity", "256M"]);
    c.admin(&["rm-cs", "--wait", "1"]);
    let mut expected = pattern(3, 32 << 8);
    assert!(read(&c.mnt("template")) == expected);
    expected[..7].copy_from_slice(b"its own");
    assert!((0..10).all(|number| read(&c.mnt(&format!("vm{number}"))) == expected));
}
