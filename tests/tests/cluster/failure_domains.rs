//! Chunk servers in made-up racks, with real processes: replicas are kept apart, and move when policy or racks change.

use crate::common::{self, Bare, Cluster, Running, pattern, read, wait_until, write_synced};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

const LONG: Duration = Duration::from_secs(60);

/// The servers of each chunk of a file.
fn places(c: &Cluster, path: &str) -> Vec<Vec<u64>> {
    let explained = c.json(&["explain", path]);
    let of = |chunk: &serde_json::Value| {
        let replicas = chunk["replicas"].as_array().expect("a list");
        replicas.iter().map(|r| r["cs"].as_u64().expect("a number")).collect()
    };
    explained["chunks"].as_array().expect("a list").iter().map(of).collect()
}

fn misplaced(c: &Cluster) -> u64 {
    c.json(&["stat"])["chunks"]["misplaced"].as_u64().expect("a number")
}

#[test]
fn replicas_stand_in_different_racks() {
    let c = Cluster::new("racks");
    c.up_with(&["--mds", "1", "--cs", "4", "--shards", "1", "--capacity", "512M"]);
    c.admin(&["set-attr", "/", "chunk-size=1M", "keep-together=off"]);
    let image = pattern(3, 20 << 8);
    write_synced(&c.mnt("image"), &image);
    c.wait_healthy();
    assert_eq!(misplaced(&c), 0, "disks are distinct");

    // Two servers in the first rack, and one in each of two others.
    c.down();
    let racks: BTreeMap<u64, &str> =
        BTreeMap::from([(1, "cellar.1.a"), (2, "cellar.1.a"), (3, "cellar.1.b"), (4, "cellar.2.a")]);
    for (cs, rack) in &racks {
        c.ok(&["configure-cs", "-r", &c.dir.path(&format!("cs{cs}")), "--location", rack]);
    }
    c.up();
    let located =
        c.json(&["stat"])["cs"].as_array().unwrap().iter().all(|cs| {
            Some(cs["location"].as_str().unwrap()) == racks.get(&cs["cs"].as_u64().unwrap()).copied()
        });
    assert!(located, "{}", c.admin(&["stat"]));

    // Change the policy of existing files: chunks with two replicas in rack a move one away.
    let racks_of = |chunk: &Vec<u64>| chunk.iter().map(|cs| racks[cs]).collect::<BTreeSet<_>>().len();
    let apart = |c: &Cluster, path: &str| places(c, path).iter().all(|chunk| racks_of(chunk) == 3);
    assert!(!apart(&c, "/image"), "by chance every chunk of {} was spread well", places(&c, "/image").len());
    c.admin(&["set-attr", "-R", "/", "failure-domain=rack"]);
    let is_spread = |chunk: &Vec<u64>| chunk.len() == 3 && racks_of(chunk) == 3;
    wait_until("all chunks spread over racks", LONG, || places(&c, "/image").iter().all(is_spread));
    assert_eq!(misplaced(&c), 0);
    c.wait_healthy();
    assert!(read(&c.mnt("image")) == image);
    c.check();

    // New chunks too.
    write_synced(&c.mnt("second"), &pattern(4, 20 << 8));
    assert!(apart(&c, "/second"), "{:?}", places(&c, "/second"));

    // A rack is lost for good. Its replicas move to the other racks, two in one of them, and this is reported.
    c.admin(&["set-config", "mds.wd.offline_tout=2000"]);
    c.kill("cs4");
    wait_until("replicas beside others, and seen so", LONG, || {
        let stat = c.json(&["stat"]);
        let chunks = &stat["chunks"];
        chunks["misplaced"] == chunks["total"] && chunks["degraded"] == chunks["total"]
    });
    assert!(c.admin(&["stat"]).contains("misplaced (wrong failure domain or tier)"));
    // It comes back, and they spread again.
    c.up();
    wait_until("all chunks spread over racks again", LONG, || misplaced(&c) == 0);
    c.wait_healthy();
    assert!(apart(&c, "/image") && apart(&c, "/second"));
    assert!(read(&c.mnt("image")) == image);
    c.check();
}

#[test]
fn a_cluster_that_is_made_by_hand_gains_replicas_as_hosts_join() {
    let b = Bare::new("follows-hosts").start();
    let mut servers = vec![b.start_cs()];
    let (image, etc) = (b.dir.path("image"), b.dir.path("etc"));
    std::fs::write(&image, pattern(6, 64)).unwrap();
    b.admin(&["volume", "import", &image, "/image"]).ok();
    let has_one_replica = || b.admin(&["health"]).text.contains("ONE_REPLICA");
    wait_until("health warns of one replica", LONG, has_one_replica);
    for (host, replicas) in [(2, "replicas=2:1"), (3, "replicas=3:2")] {
        std::fs::write(b.dir.path("etc/host_id"), format!("{host:032x}\n")).unwrap();
        let cs = b.dir.path(&format!("cs{host}"));
        b.admin(&["make-cs", "-r", &cs, "--shards", "1", "--capacity", "256M", "--journal-size", "4M"]).ok();
        servers.push(Running::start("pstorage-csd", &["-r", &cs, "--etc", &etc]));
        wait_until("the existing file has a replica on each host", LONG, || {
            let story = b.admin(&["--json", "explain", "/image"]);
            let story: serde_json::Value = serde_json::from_str(story.ok()).unwrap();
            let chunk = &story["chunks"][0];
            chunk["state"] == "healthy" && chunk["replicas"].as_array().unwrap().len() == host
        });
        assert!(b.admin(&["get-attr", "/"]).ok().contains(replicas));
        assert!(!has_one_replica());
    }
}

#[test]
fn the_last_room_spreads_its_replicas_again_after_a_restart() {
    let b = Bare::new("last-room").start();
    // Two disks on the first host of east, one on its second, and one on each host of west.
    let hosts = [1, 1, 2, 3, 4];
    let dir = |cs: u64| b.dir.path(&format!("cs{cs}"));
    let start = |cs: u64| {
        let etc = b.dir.path("etc");
        std::fs::write(b.dir.path("etc/host_id"), format!("{:032x}\n", hosts[cs as usize - 1])).unwrap();
        if !std::path::Path::new(&dir(cs)).exists() {
            let sizes = ["--shards", "1", "--capacity", "256M", "--journal-size", "4M"];
            let location = if cs <= 3 { "east.1.1" } else { "west.1.1" };
            b.admin(&[&["make-cs", "-r", &dir(cs), "--location", location][..], &sizes].concat()).ok();
        }
        let server = Running::start("pstorage-csd", &["-r", &dir(cs), "--etc", &etc]);
        wait_until("the server to be active", LONG, || {
            let stat: serde_json::Value = serde_json::from_str(b.admin(&["--json", "stat"]).ok()).unwrap();
            stat["cs"].as_array().unwrap().iter().any(|info| info["cs"] == cs && info["status"] == "active")
        });
        (cs, server)
    };
    // Waits until each chunk is in sync on exactly these hosts.
    let wait_for_hosts = |wanted: &[u64]| {
        wait_until(&format!("replicas on the hosts {wanted:?}"), LONG, || {
            let story = b.admin(&["--json", "explain", "/image"]);
            let story: serde_json::Value = serde_json::from_str(story.ok()).unwrap();
            story["chunks"].as_array().unwrap().iter().all(|chunk| {
                let in_sync = chunk["replicas"].as_array().unwrap().iter().filter(|r| r["role"] == "insync");
                let mut found: Vec<u64> =
                    in_sync.map(|r| hosts[r["cs"].as_u64().unwrap() as usize - 1]).collect();
                found.sort_unstable();
                found == wanted
            })
        })
    };
    let mut servers: BTreeMap<u64, Running> = (1..=5).map(start).collect();
    b.admin(&["set-attr", "/", "replicas=4:2", "failure-domain=room", "per-domain=2", "chunk-size=1M"]).ok();
    b.admin(&["set-config", "mds.wd.offline_tout=2000"]).ok();
    let (image, copy, data) = (b.dir.path("image"), b.dir.path("copy"), pattern(7, 4 << 8));
    std::fs::write(&image, &data).unwrap();
    b.admin(&["volume", "import", &image, "/image"]).ok();
    wait_for_hosts(&[1, 2, 3, 4]);

    servers.retain(|cs, _| *cs <= 3);
    wait_for_hosts(&[1, 2]);
    servers.remove(&3);
    wait_for_hosts(&[1, 1]);
    servers.extend([start(3)]);
    wait_for_hosts(&[1, 2]);
    servers.extend([4, 5].map(start));
    wait_for_hosts(&[1, 2, 3, 4]);
    b.admin(&["volume", "export", "/image", &copy]).ok();
    assert!(std::fs::read(&copy).unwrap() == data);
}

#[test]
fn tiers_and_bad_locations_are_checked() {
    let c = Cluster::new("tiers");
    c.up_with(&["--mds", "1", "--cs", "3", "--shards", "1", "--capacity", "512M", "--replicas", "1:1"]);
    c.admin(&["set-attr", "/", "chunk-size=1M"]);
    c.down();
    let dir = c.dir.path("cs3");
    common::run("pstorage", &["configure-cs", "-r", &dir, "--location", "a.b"]).refused(&["ROOM.ROW.RACK"]);
    c.ok(&["configure-cs", "-r", &dir, "-t", "2"]);
    // The location of the host, for servers that have none of their own.
    std::fs::write(c.dir.0.join("etc/location"), "hall.3.r7\n").unwrap();
    c.up();
    let stat = c.json(&["stat"]);
    for cs in stat["cs"].as_array().unwrap() {
        assert_eq!(
            (&cs["location"], &cs["tier"]),
            (&"hall.3.r7".into(), &(u64::from(cs["cs"] == 3) * 2).into())
        );
    }
    write_synced(&c.mnt("fast"), &pattern(5, 12 << 8));
    assert!(places(&c, "/fast").iter().all(|chunk| chunk[0] != 3), "{:?}", places(&c, "/fast"));
    c.admin(&["set-attr", "/fast", "tier=2"]);
    wait_until("the file on its tier", LONG, || places(&c, "/fast").iter().all(|chunk| chunk == &[3]));
    assert_eq!(misplaced(&c), 0);
    assert!(read(&c.mnt("fast")) == pattern(5, 12 << 8));
    c.check();
}
