//! Several fragments in a failure domain, `encoding=auto` and `parity-tier`. Racks stand for hosts.

use crate::common::{Cluster, pattern, read, wait_until, write_synced};
use serde_json::Value;
use std::time::Duration;

const LONG: Duration = Duration::from_secs(90);

/// Three racks with three disks each. Server `n` is in rack `rack_of(n)`, and the last three are on this tier.
fn three_racks(name: &str, last_tier: &str) -> Cluster {
    let c = Cluster::new(name);
    c.up_with(&["--mds", "1", "--cs", "9", "--shards", "1", "--capacity", "256M", "--journal-size", "8M"]);
    c.down();
    for cs in 1..=9 {
        let location = format!("hall.1.r{}", rack_of(cs));
        let tier = if cs > 6 { last_tier } else { "0" };
        c.ok(&["configure-cs", "-r", &c.dir.path(&format!("cs{cs}")), "--location", &location, "-t", tier]);
    }
    c.up();
    c.tolerate_silence();
    c.admin(&["set-attr", "/", "chunk-size=4M", "failure-domain=rack"]);
    c.admin(&["set-config", "cs.scrub.period=0", "mds.balance.margin=0"]);
    c
}

fn rack_of(cs: u64) -> u64 {
    cs % 3
}

/// The server of each fragment of `/image`.
fn holders(c: &Cluster) -> Vec<u64> {
    let story = c.json(&["explain", "/image"]);
    let fragments = story["chunks"][0]["coding"]["fragments"].as_array().expect("the chunk is coded");
    fragments.iter().filter_map(|fragment| fragment["cs"].as_u64()).collect()
}

fn assert_two_in_each_rack(c: &Cluster) {
    let mut racks: Vec<u64> = holders(c).into_iter().map(rack_of).collect();
    racks.sort_unstable();
    assert_eq!(racks, [0, 0, 1, 1, 2, 2]);
}

fn encode(c: &Cluster) {
    assert_eq!(c.json(&["encode", "--wait", "/image"])["coded"], 1);
    c.wait_healthy();
}

fn kill(c: &Cluster, servers: &[u64]) {
    servers.iter().for_each(|cs| c.kill(&format!("cs{cs}")));
}

#[test]
fn three_racks_hold_4_2_rebuild_a_disk_and_survive_a_rack() {
    let c = three_racks("stacked", "0");
    let image = pattern(1, 1024);
    write_synced(&c.mnt("image"), &image);
    c.try_admin(&["set-attr", "/", "encoding=4+2"])
        .refused(&["needs 6 failure domains (rack)", "per-domain"]);
    c.try_admin(&["set-attr", "-R", "/", "encoding=5+3", "per-domain=2"])
        .refused(&["needs 8 chunk servers, at most 2 in a failure domain (rack)", "Nothing was changed"]);
    let per_domain = || {
        let mut value = [0; 8];
        let length = rustix::fs::getxattr(c.mnt("image"), "user.pstorage.per-domain", &mut value).unwrap();
        String::from_utf8_lossy(&value[..length]).to_string()
    };
    assert_eq!(per_domain(), "none");
    assert_eq!(c.json(&["stat"]).get("per_domain"), None);
    c.admin(&["set-attr", "-R", "/", "encoding=4+2", "per-domain=2"]);
    assert_eq!(per_domain(), "2");
    assert_eq!(c.json(&["stat"])["per_domain"], 2);
    assert!(c.admin(&["stat"]).contains("Replication: 3 norm, 2 limit, at most 2 in a rack\n"));
    encode(&c);
    assert_two_in_each_rack(&c);
    let health = c.try_admin(&["health"]).text;
    assert!(!["ENCODING", "SHARED", "UNDERPROTECTED"].iter().any(|code| health.contains(code)), "{health}");

    let disk = holders(&c)[0];
    let rack = Vec::from_iter((1..=9).filter(|cs| rack_of(*cs) == (rack_of(disk) + 1) % 3));
    let may_stop = |servers: &[u64]| {
        let dirs = Vec::from_iter(servers.iter().map(|cs| c.dir.path(&format!("cs{cs}"))));
        c.try_admin(&Vec::from_iter(["may-stop"].into_iter().chain(dirs.iter().map(String::as_str))))
    };
    assert!(!may_stop(&rack).text.contains("fragments"));
    may_stop(&[&rack[..], &[disk]].concat()).refused(&["too few fragments to be read"]);
    let what_if = |lost: &str| c.json(&["what-if", "--lose", lost]);
    let name = format!("r{}", rack_of(rack[0]));
    let forecast = what_if(&name);
    assert!(forecast["chunks"]["lost"] == 0 && forecast["without_server_bytes"] != 0, "{forecast:#}");
    assert_eq!(what_if(&format!("{name},{disk}"))["chunks"]["lost"], 1);
    assert_eq!(what_if(&disk.to_string())["fits"], true);

    c.admin(&["set-config", "mds.wd.offline_tout=2000"]);
    kill(&c, &[disk]);
    wait_until("the fragment to be rebuilt", LONG, || !holders(&c).contains(&disk));
    assert_two_in_each_rack(&c);
    c.try_admin(&["rm-cs", &holders(&c)[0].to_string()]).refused(&["at most 2 in a failure domain"]);
    wait_until("the overlay to be rebuilt", LONG, || c.json(&["stat"])["chunks"]["healthy"] == 1);

    kill(&c, &rack);
    wait_until("the base to have no place", LONG, || {
        c.admin(&["explain", &c.json(&["explain", "/image"])["chunks"][0]["chunk"].to_string()])
            .contains("has its 2 fragments of this base already")
    });
    assert!(read(&c.mnt("image")) == image);
    assert_two_in_each_rack(&c);
}

#[test]
fn auto_takes_3_3_which_survives_a_rack_and_a_disk() {
    let c = three_racks("auto", "0");
    let image = pattern(2, 1024);
    write_synced(&c.mnt("image"), &image);
    c.try_admin(&["set-attr", "/", "encoding=auto", "per-domain=1"]).refused(&["no encoding survives"]);
    assert!(c.admin(&["set-attr", "-n", "/", "encoding=auto"]).contains("per-domain=none -> per-domain=2"));
    let told = c.admin(&["set-attr", "-R", "/", "encoding=auto"]);
    assert!(
        told.contains("encoding=auto is 3+3 with per-domain=2") && !told.contains("protects both"),
        "{told}"
    );
    let attributes = c.json(&["get-attr", "/image"]);
    assert_eq!((&attributes["encoding"], &attributes["per-domain"]), (&Value::from("3+3"), &Value::from(2)));
    encode(&c);
    assert_two_in_each_rack(&c);
    wait_until("the overlay's fourth replica", LONG, || {
        c.json(&["explain", "/image"])["chunks"][0]["replicas"].as_array().is_some_and(|all| all.len() == 4)
    });
    c.wait_healthy();
    c.check();

    let disk = holders(&c)[0];
    let rack = (1..=9).filter(|cs| rack_of(*cs) == (rack_of(disk) + 1) % 3);
    kill(&c, &Vec::from_iter(rack.chain([disk])));
    assert!(read(&c.mnt("image")) == image);
}

#[test]
fn parity_goes_to_its_tier_and_back() {
    let c = three_racks("parity-tier", "1");
    let image = pattern(3, 1024);
    write_synced(&c.mnt("image"), &image);
    c.try_admin(&["set-attr", "/", "parity-tier=4"]).refused(&["a tier from 0 to 3"]);
    assert!(c.admin(&["set-attr", "/", "parity-tier=2"]).contains("parity-tier=2 has no chunk server"));
    c.try_admin(&["health"]).refused(&["ENCODING_UNSATISFIABLE", "/: parity-tier=2"]);
    c.admin(&["set-attr", "-R", "/", "encoding=4+2", "per-domain=2", "parity-tier=1"]);
    encode(&c);
    let tiers = || Vec::from_iter(holders(&c).into_iter().map(|cs| u8::from(cs > 6)));
    assert_eq!(tiers(), [0, 0, 0, 0, 1, 1]);
    assert_eq!(c.json(&["stat"])["chunks"]["misplaced"], 0);
    for (tier, expected) in [("none", [0; 6]), ("1", [0, 0, 0, 0, 1, 1])] {
        c.admin(&["set-attr", "/", &format!("parity-tier={tier}")]);
        wait_until("the parity to move", LONG, || tiers() == expected);
        assert_two_in_each_rack(&c);
    }
    kill(&c, &holders(&c)[..2]);
    assert!(read(&c.mnt("image")) == image);
}
