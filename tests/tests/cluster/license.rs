//! Licences: made by a maker, loaded, renewed, shown; and what stops when one has expired, and what does not.

use super::iscsi::Gateway;
use crate::common::{self, Cluster, free_ports, pattern, run, wait_until};
use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::FileExt;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(20);

/// An update must have been issued in a later second than the installed license.
fn await_next_second() {
    let second = || shards::host::unix_ms() / 1000;
    let before = second();
    wait_until("the next second", TIMEOUT, || second() > before);
}

#[test]
fn an_ended_licence_stops_new_data_and_nothing_else() {
    let c = Cluster::new("license");
    let dir = common::Dir::new("license-maker");
    let (key, other_key) = (dir.path("maker.key"), dir.path("other.key"));
    let public = run("pstorage-license", &["new-key", &key]).ok().lines().next().unwrap().to_string();
    run("pstorage-license", &["new-key", &key]).refused(&["maker.key exists"]);
    run("pstorage-license", &["new-key", &other_key]).ok();
    c.up_with(&["--mds", "1", "--cs", "3", "--capacity", "1G"]);
    fs::write(c.dir.path("etc/license-makers"), format!("# ours\n{public} # since 2026\n")).unwrap();
    c.down();
    c.up();
    c.wait_healthy();

    // Without one there are no limits.
    assert!(c.admin(&["view-license"]).contains("needs none"));
    assert!(c.admin(&["stat-license"]).contains("ACTIVE: the software is free"));
    assert!(c.admin(&["stat"]).contains("License: ACTIVE (free, without limits)"));
    let stored = pattern(7, 256);
    fs::write(c.mnt("stored"), &stored).unwrap();
    // A file and its clone, with holes behind the first chunk.
    fs::create_dir(c.mnt("vm")).unwrap();
    c.admin(&["set-attr", "/vm", "chunk-size=1M"]);
    fs::write(c.mnt("vm/one"), &stored).unwrap();
    fs::File::options().write(true).open(c.mnt("vm/one")).unwrap().set_len(8 << 20).unwrap();
    c.admin(&["clone", "/vm/one", "/vm/two"]);

    let sign = |key: &str, name: &str, terms: &[&str]| {
        let file = dir.path(name);
        let all = [&["sign", "--key", key, "--owner", "Example Hosting", "-o", &file], terms].concat();
        (file.clone(), run("pstorage-license", &all).ok().trim().to_string())
    };

    // What is refused changes nothing.
    let (_, stranger) = sign(&other_key, "stranger", &["--number", "X.1"]);
    c.try_admin(&["load-license", "-p", &stranger]).refused(&["an unknown issuer", "license-makers"]);
    let (_, elsewhere) = sign(&key, "elsewhere", &["--number", "X.2", "--cluster", "pcs1"]);
    c.try_admin(&["load-license", "-p", &elsewhere]).refused(&["for cluster 'pcs1'"]);
    let (good, word) = sign(
        &key,
        "good",
        &["--number", "PS.1", "--cluster", "local", "--capacity", "10T", "--expires", "2099-12-31"],
    );
    let forged = dir.path("forged");
    fs::write(&forged, fs::read_to_string(&good).unwrap().replace("Example", "Exempel")).unwrap();
    c.try_admin(&["load-license", "-f", &forged]).refused(&["not a valid license", "changed"]);
    c.try_admin(&["load-license", "-p", "nonsense"]).refused(&["not a valid license"]);
    c.try_admin(&["load-license"]).refused(&["--key", "--file"]);
    c.try_admin(&["update-license", "-f", &good]).refused(&["no license to update"]);
    assert!(c.admin(&["view-license"]).contains("needs none"));

    // A good one, as a word and as a file.
    assert!(c.admin(&["load-license", "-p", &word]).contains("License PS.1 was loaded"));
    let seen = c.admin(&["view-license"]);
    for part in ["PS.1", "Example Hosting", "2099-12-31", "10TB", "14 days"] {
        assert!(seen.contains(part), "{seen}");
    }
    wait_until("it is in stat", TIMEOUT, || {
        c.admin(&["stat"]).contains("License: ACTIVE (expiration: 2099-12-31, capacity: 10TB, used: ")
    });
    assert_eq!(c.json(&["view-license"])["status"], "Active");
    c.try_admin(&["update-license", "-f", &good]).refused(&["not newer than"]);
    let (older, _) = sign(&key, "other", &["--number", "PS.2"]);
    c.try_admin(&["update-license", "-f", &older]).refused(&["not a newer one of PS.1"]);

    let gateway = Gateway::start(&c, "a");
    gateway.admin(&["create", "-n", "vm1", "-s", "16M", "-a", &format!("127.0.0.1:{}", free_ports())]);
    gateway.admin(&["start", "--open", "-t", "vm1"]);

    // An expired one: reads, overwrites and removals still work.
    await_next_second();
    let (ended, _) = sign(&key, "ended", &["--number", "PS.1", "--expires", "2020-01-01"]);
    assert!(c.admin(&["update-license", "-f", &ended]).contains("nothing new can be stored"));
    wait_until("it has ended", TIMEOUT, || c.admin(&["stat"]).contains("License: EXPIRED"));
    let is_raised = |code: &str| crate::health::codes(&c).1.iter().any(|raised| raised == code);
    assert!(is_raised("LICENSE_INVALID"));
    assert!(c.admin(&["stat-license"]).contains("nothing new can be stored"));
    wait_until("it is told", TIMEOUT, || c.admin(&["get-event"]).contains("The license is EXPIRED"));
    assert_eq!(fs::read(c.mnt("stored")).unwrap(), stored);
    let file = fs::File::options().read(true).write(true).open(c.mnt("stored")).unwrap();
    file.write_all_at(&pattern(8, 1), 4096).unwrap();
    file.sync_all().unwrap();
    let clone = fs::File::options().write(true).open(c.mnt("vm/two")).unwrap();
    clone.write_all_at(&pattern(8, 1), 0).and_then(|()| clone.sync_all()).unwrap();
    let new = fs::File::create(c.mnt("new")).unwrap();
    let error = new.write_all_at(&stored, 0).and_then(|()| new.sync_all()).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::StorageFull, "{error}");
    drop(new);
    fs::remove_file(c.mnt("new")).unwrap();
    // Gateways take targets, give them up and delete them.
    for command in ["stop", "start", "stop", "delete"] {
        gateway.admin(&[command, "-t", "vm1"]);
    }
    drop(gateway);
    // A lost server can still be replaced.
    c.kill("cs3");
    c.admin(&["rm-cs", "-f", "3"]);
    c.down();
    c.up();
    assert!(c.admin(&["stat-license"]).contains("EXPIRED"), "it survives a restart");
    assert_eq!(fs::read(c.mnt("stored")).unwrap()[..4096], stored[..4096]);

    // In the grace period, and above the capacity.
    await_next_second();
    let (graced, _) =
        sign(&key, "graced", &["--number", "PS.1", "--expires", "2020-01-01", "--grace-days", "99999"]);
    c.admin(&["update-license", "-f", &graced]);
    wait_until("grace", TIMEOUT, || c.admin(&["stat"]).contains("License: GRACED"));
    assert!(is_raised("LICENSE_GRACE") && !is_raised("LICENSE_INVALID"));
    fs::write(c.mnt("new"), &stored).unwrap();
    await_next_second();
    let (small, _) = sign(&key, "small", &["--number", "PS.1", "--capacity", "1K"]);
    c.admin(&["update-license", "-f", &small]);
    wait_until("too much", TIMEOUT, || c.admin(&["stat"]).contains("License: EXCEEDED"));
    assert!(is_raised("LICENSE_INVALID") && !is_raised("LICENSE_GRACE"));

    // After renewal everything works again.
    await_next_second();
    let (renewed, _) = sign(&key, "renewed", &["--number", "PS.1", "--expires", "2099-12-31"]);
    c.admin(&["update-license", "-f", &renewed]);
    wait_until("it is well again", TIMEOUT, || c.admin(&["stat"]).contains("License: ACTIVE (expiration"));
    fs::write(c.mnt("more"), &stored).unwrap();
    assert_eq!(fs::read(c.mnt("more")).unwrap(), stored);
}
