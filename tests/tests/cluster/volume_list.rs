//! `volume create`, `list`, `resize` and `delete` on a real cluster.

use crate::common::{Cluster, pattern, read, wait_until, write_synced};
use serde_json::{Value, json};
use std::fs::{self, File};
use std::os::unix::fs::{FileExt, symlink};
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(30);
const GIB: u64 = 1 << 30;

fn paths(listing: &Value) -> Vec<&str> {
    listing["volumes"].as_array().unwrap().iter().map(|volume| volume["path"].as_str().unwrap()).collect()
}

#[test]
fn commands_wait_for_a_lease_that_is_returned_late() {
    let c = Cluster::new("volume-late-lease");
    c.up_with(&["--mds", "1", "--cs", "1", "--shards", "1", "--capacity", "512M"]);
    c.admin(&["volume", "create", "/disk", "1M"]);
    let holder = crate::small_files::other(&c);
    for command in [["volume", "resize", "/disk", "2M"], ["volume", "delete", "-y", "/disk"]] {
        let open = holder.open("/disk", wire::mds_api::LeaseMode::Write).unwrap();
        std::thread::scope(|scope| {
            scope.spawn(|| c.admin(&command));
            std::thread::sleep(Duration::from_millis(1500));
            open.close().unwrap();
        });
    }
}

#[test]
fn a_volume_is_created_once_only_grows_and_is_not_deleted_in_use() {
    let c = Cluster::new("volume-commands");
    c.up_with(&["--mds", "1", "--cs", "1", "--shards", "1", "--capacity", "512M"]);
    let size = |name: &str| c.json(&["volume", "list", name])["volumes"][0]["size_bytes"].clone();
    c.try_admin(&["volume", "create", "/vms/a/disk", "1G"]).refused(&["/vms/a", "--parents"]);
    assert_eq!(c.json(&["volume", "create", "/vms/a/disk", "1G", "--parents"])["created"], true);
    let data = pattern(1, 2);
    File::options().write(true).open(c.mnt("vms/a/disk")).unwrap().write_all_at(&data, 0).unwrap();
    assert_eq!(c.json(&["volume", "create", "/vms/a/disk", "1G"])["created"], false);
    symlink("disk", c.mnt("vms/a/link")).unwrap();
    write_synced(&c.mnt("notes"), b"text");
    for (line, why) in [
        ("create /vms/a/disk 2G", "exists"),
        ("create /vms 1G", "exists"),
        ("create /notes 1G", "exists"),
        ("create /notes/x 1G", "not a directory"),
        ("create /new 20", "at least 1M"),
        ("create /new 1048577", "multiple of 512"),
        ("create /new 2P", "at most"),
        ("create /vms/ 1G", "not a file name"),
        ("resize /vms/a/disk 512M", "only grow"),
        ("resize /vms/a/disk +1G", "whole size"),
        ("resize /vms/a/link 2G", "symbolic link"),
        ("resize /new 2G", "no such file"),
        ("delete /notes", "not a volume"),
        ("delete /vms", "directory"),
        ("list --sort colour", "no column"),
    ] {
        c.try_admin(&[&["volume"], &line.split(' ').collect::<Vec<_>>()[..]].concat()).refused(&[why]);
    }
    assert!(!c.mnt("new").exists() && read(&c.mnt("notes")) == b"text");

    // What an interrupted creation leaves.
    File::create(c.mnt("empty")).unwrap();
    c.admin(&["volume", "create", "/empty", "1M"]);
    assert_eq!(size("/empty"), 1 << 20);

    // The mount returns the lease only after the close.
    for n in 0..20 {
        std::fs::write(c.mnt(&format!("closed{n}")), pattern(n, 256)).unwrap();
        c.admin(&["volume", "delete", "-y", &format!("/closed{n}")]);
    }

    let open = File::options().write(true).open(c.mnt("vms/a/disk")).unwrap();
    c.try_admin(&["volume", "resize", "/vms/a/disk", "2G"]).refused(&["open for writing"]);
    c.try_admin(&["volume", "delete", "/vms/a/disk"]).refused(&["in use on"]);
    drop(open);
    c.admin(&["volume", "resize", "/vms/a/disk", "2G"]);
    assert_eq!(
        c.json(&["volume", "resize", c.mnt("vms/a/disk").to_str().unwrap(), "2G"])["path"],
        "/vms/a/disk"
    );
    assert_eq!(size("/vms/a/disk"), 2 * GIB);
    c.admin(&["snapshot", "create", "/vms/a/disk", "one"]);
    c.try_admin(&["volume", "resize", "/vms/a/disk@one", "3G"]).refused(&["read-only"]);
    c.try_admin(&["volume", "delete", "/vms/a/disk"]).refused(&["snapshots"]);
    let mut start = vec![0; data.len()];
    File::open(c.mnt("vms/a/disk")).unwrap().read_exact_at(&mut start, 0).unwrap();
    assert!(start == data);
    c.admin(&["volume", "delete", "/empty"]);
    for no_disk in ["vms/Debian.ISO", "vms/reservations0"] {
        std::fs::File::create(c.mnt(no_disk)).unwrap().set_len(1 << 20).unwrap();
    }
    assert_eq!(paths(&c.json(&["volume", "list"])), ["/vms/a/disk"]);
}

#[test]
fn the_list_has_each_volumes_state_and_the_overcommit() {
    let c = Cluster::new("volume-list");
    c.up_with(&["--mds", "1", "--cs", "2", "--shards", "1", "--replicas", "2:1", "--capacity", "512M"]);
    for (path, size) in [("/vms/busy", "4G"), ("/vms/idle", "1G"), ("/mirrored/disk", "1M")] {
        c.admin(&["volume", "create", path, size, "--parents"]);
    }
    c.admin(&["set-attr", "/vms", "quota=1G", "iops-limit=500"]);
    c.admin(&["snapshot", "create", "/vms/busy", "own"]);
    c.admin(&["snapshot", "create", "/vms", "above"]);
    c.admin(&["clone", "/vms/idle", "/vms/later"]);
    c.admin(&["mirror", "run", "/mirrored", "--to", "local", "--to-path", "/copy", "--once"]);
    fs::hard_link(c.mnt("vms/idle"), c.mnt("vms/link")).unwrap();
    let busy = File::options().write(true).open(c.mnt("vms/busy")).unwrap();
    let one = |path| c.json(&["volume", "list", path])["volumes"][0].clone();
    wait_until("its load shows", TIMEOUT, || {
        (0..50).for_each(|block| busy.write_all_at(&pattern(block, 1), block * 4096).unwrap());
        busy.sync_data().unwrap();
        one("/vms/busy")["write_iops"].as_u64() > Some(0)
    });
    let volume = one("/vms/busy");
    assert_eq!(volume["host"], c.json(&["stat"])["clients"][0]["host"]);
    assert!((1..GIB).contains(&volume["used_bytes"].as_u64().unwrap()), "{volume}");
    let keys = ["health", "snapshots", "directory_snapshots", "iops_limit", "mirror_role"];
    assert_eq!(json!(keys.map(|key| &volume[key])), json!(["healthy", 1, 1, 500, null]));
    assert_eq!(one("/vms/later")["directory_snapshots"], 0);
    assert!(one("/copy/disk")["mirror_role"] == "copy" && one("/mirrored/disk")["mirror_lag_s"].is_u64());

    let tenant = c.json(&["volume", "list", "/vms", "--sort", "size=inv,path=inv"]);
    assert_eq!(paths(&tenant), ["/vms/busy", "/vms/link", "/vms/later", "/vms/idle"]);
    assert_eq!((&tenant["totals"]["volumes"], &tenant["totals"]["overcommit"]), (&json!(3), &json!(6.0)));
    assert_eq!(c.json(&["volume", "list", "/mirrored"])["totals"]["overcommit"], Value::Null);
    wait_until("the capacity of stat", TIMEOUT, || {
        let (totals, fs) = (c.json(&["volume", "list"])["totals"].take(), c.json(&["stat"])["fs"].take());
        let capacity = fs["used_bytes"].as_f64().unwrap() + fs["available_bytes"].as_f64().unwrap();
        assert_eq!(totals["provisioned_bytes"], 6 * GIB + (2 << 20));
        (totals["overcommit"].as_f64().unwrap() * capacity / (6 * GIB + (2 << 20)) as f64 - 1.0).abs() < 1e-6
    });
    let host = volume["host"].as_str().unwrap();
    assert_eq!(paths(&c.json(&["volume", "list", "/vms", "--host", host])), ["/vms/busy"]);

    let unhealthy = || c.json(&["volume", "list", "--unhealthy"]);
    assert!(paths(&unhealthy()).is_empty());
    c.kill("cs1");
    wait_until("only the one with data suffers", TIMEOUT, || paths(&unhealthy()) == ["/vms/busy"]);
    assert!(c.admin(&["volume", "list"]).contains("1 not healthy"));
}

#[test]
fn thousands_of_volumes_among_other_files_are_listed_once_each() {
    let c = Cluster::new("volume-many");
    c.up_with(&["--mds", "1", "--cs", "1", "--shards", "1", "--capacity", "512M"]);
    for number in 0..20 {
        c.admin(&["volume", "create", &format!("/seed/{number:02}"), "1G", "--parents"]);
    }
    (0..80).for_each(|number| symlink("x", c.mnt(&format!("seed/{number:02}.link"))).unwrap());
    // Clones of a directory make 5,000 volumes and 20,000 other names with few requests.
    c.admin(&["snapshot", "create", "/seed", "s"]);
    for (from, to, copies) in [("/seed@s", "/middle", 25), ("/middle@s", "/all", 10)] {
        fs::create_dir(c.mnt(&to[1..])).unwrap();
        (0..copies).for_each(|number| drop(c.admin(&["clone", from, &format!("{to}/{number:02}")])));
        c.admin(&["snapshot", "create", to, "s"]);
    }
    let expected: Vec<String> =
        (0..5000).map(|n| format!("/all/{:02}/{:02}/{:02}", n / 500, n / 20 % 25, n % 20)).collect();
    assert_eq!(paths(&c.json(&["volume", "list", "/all"])), expected);
    assert!(c.admin(&["volume", "list"]).contains("\n5520 volumes, 0 in use: 5.4TB provisioned"));
}
