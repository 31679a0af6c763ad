//! `pstorage salvage`: stale replicas, holes, damaged blocks and coded chunks; and servers that return afterwards.

use crate::common::{Cluster, Running, pattern, read, run_command, wait_until, write_synced};
use pstorage_tests::processes::compressible;
use serde_json::{Value, json};
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::process::Command;
use std::time::Duration;

const LONG: Duration = Duration::from_secs(90);
const MIB: usize = 1 << 20;

fn cluster(name: &str, servers: u32) -> Cluster {
    let (c, servers) = (Cluster::new(name), servers.to_string());
    c.up_with(&[
        "--mds",
        "1",
        "--cs",
        &servers,
        "--shards",
        "1",
        "--capacity",
        "512M",
        "--journal-size",
        "4M",
    ]);
    c.admin(&["set-attr", "/", "chunk-size=1M"]);
    c
}

fn start(c: &Cluster, name: &str) -> Running {
    let running = Running::start("pstorage-csd", &["-r", &c.dir.path(name), "--etc", &c.dir.path("etc")]);
    wait_for_status(c, name, "active");
    running
}

fn wait_for_status(c: &Cluster, name: &str, status: &str) {
    let is_it = |cs: &Value| format!("cs{}", cs["cs"]) == name && cs["status"] == status;
    wait_until(&format!("{name} to be {status}"), LONG, || {
        c.json(&["stat"])["cs"].as_array().unwrap().iter().any(is_it)
    });
}

fn write_at(c: &Cluster, name: &str, offset: usize, data: &[u8]) {
    let file = File::options().write(true).open(c.mnt(name)).unwrap();
    file.write_all_at(data, offset as u64).and_then(|()| file.sync_all()).unwrap();
}

/// Flips a bit in a stopped server's copy of this block, which must have left the journal.
fn damage(c: &Cluster, cs: &str, block: &[u8]) {
    let path = c.dir.path(&format!("{cs}/shard-000/data"));
    let at = fs::read(&path).unwrap().chunks(4096).position(|stored| stored == block).expect("it is stored");
    File::options().write(true).open(path).unwrap().write_all_at(&[!block[0]], at as u64 * 4096).unwrap();
}

fn stop(c: &Cluster, cs: &str) {
    c.signal(cs, "-TERM");
    wait_until("a clean stop", LONG, || !pstorage_tests::real::is_running(c.pid(cs) as i32));
}

fn ranges(all: &[(usize, usize)]) -> Value {
    all.iter().map(|(start, end)| json!({ "start": start, "end": end })).collect()
}

#[test]
fn a_guest_that_waits_goes_on_with_the_stale_replica_and_the_lost_servers_can_be_removed() {
    let (c, mut image) = (cluster("salvage", 3), pattern(1, 700));
    c.admin(&["set-config", "mds.lease.timeout=4000"]);
    fs::create_dir(c.mnt("vms")).unwrap();
    write_synced(&c.mnt("vms/disk"), &image);
    c.kill("cs3");
    write_at(&c, "vms/disk", MIB, &pattern(2, 1));
    c.admin(&["clone", "/vms/disk", "/clone"]);
    c.admin(&["snapshot", "create", "/vms", "nightly"]);
    write_synced(&c.mnt("vms/never"), &pattern(3, 2)[..5000]);
    write_synced(&c.mnt("elsewhere"), &pattern(4, 1));
    assert!(c.admin(&["salvage", "/"]).contains("nothing to salvage"));
    c.kill_all(&["cs1", "cs2"]);
    let mut running = vec![start(&c, "cs3")];
    for name in ["cs4", "cs5"] {
        c.admin(&[
            "make-cs",
            "-r",
            &c.dir.path(name),
            "-a",
            "127.0.0.1",
            "--shards",
            "1",
            "--capacity",
            "512M",
            "-s",
            "4M",
        ]);
        running.push(start(&c, name));
    }
    c.try_admin(&["rm-cs", "-f", "1"]).refused(&["only good replica", "salvage"]);
    assert!(
        c.try_admin(&["health"]).text.contains("salvage")
            && c.admin(&["explain", "/vms/disk"]).contains("salvage")
    );

    let (old, none) = (ranges(&[(MIB, 2 * MIB)]), json!([]));
    let files = json!([
        { "path": "/clone", "old": old, "lost": none },
        { "path": "/vms/disk", "old": old, "lost": none },
        { "path": "/vms/never", "old": none, "lost": ranges(&[(0, 5000)]) },
        { "path": "/vms@nightly/disk", "old": old, "lost": none },
    ]);
    let report = c.json(&["salvage", "/vms"]);
    assert_eq!((&report["files"], &report["salvaged"]), (&files, &json!(0)));
    assert!(c.admin(&["salvage", "/vms"]).contains("/vms/disk: bytes 1048576 to 2097152 may be old"));

    // Another process: a command that inherited the file would wait when it closes it.
    fs::write(c.dir.path("block"), pattern(5, 1)).unwrap();
    let words = [format!("if={}", c.dir.path("block")), format!("of={}", c.mnt("vms/disk").display())];
    let guest = std::thread::spawn(move || {
        run_command(Command::new("dd").args(words).args([
            "bs=4096",
            "seek=300",
            "conv=notrunc,fsync",
            "oflag=direct",
        ]))
    });
    wait_until("the guest to wait", LONG, || c.try_admin(&["health"]).text.contains("IO_WAITING"));
    assert_eq!(c.json(&["salvage", "/vms", "--yes"])["files"], files);
    guest.join().unwrap().ok();
    assert!(read(&c.mnt("clone")) == image && read(&c.mnt("vms/.snapshots/nightly/disk")) == image);
    image[300 * 4096..][..4096].copy_from_slice(&pattern(5, 1));
    assert!(read(&c.mnt("vms/disk")) == image && read(&c.mnt("vms/never")) == [0; 5000]);
    c.try_admin(&["snapshot", "rollback", "-y", "/vms", "nightly"])
        .refused(&["marked as doubtful (salvaged)"]);

    assert_eq!(c.json(&["salvage", "/", "--yes"])["files"][0]["path"], "/elsewhere");
    ["1", "2"].iter().for_each(|cs| _ = c.admin(&["rm-cs", "-f", cs]));
    c.admin(&["accept", "/", "--snapshots"]);
    wait_until("health", LONG, || c.try_admin(&["health"]).code == 0);
    assert!(!c.mnt("lost+found").exists());
    c.check();
}

#[test]
fn a_fork_gets_the_data_of_its_ancestors_on_a_server_that_has_missed_it() {
    let c = cluster("salvage-forks", 3);
    let image = pattern(1, 256);
    let disks = ["hourly", "backed-up", "salvaged-last", "source"];
    c.admin(&["set-config", "mds.lease.timeout=4000"]);
    c.admin(&["set-attr", "/", "replicas=3:1"]);
    disks.iter().chain(&["template"]).for_each(|name| write_synced(&c.mnt(name), &image));
    stop(&c, "cs3");
    for (name, snapshot) in
        [("hourly", "1"), ("hourly", "2"), ("hourly", "3"), ("backed-up", "1"), ("salvaged-last", "1")]
    {
        c.admin(&["snapshot", "create", &format!("/{name}"), snapshot]);
        write_at(&c, name, 4096, &pattern(2, 1));
    }
    c.admin(&["snapshot", "delete", "/hourly", "2"]);
    c.admin(&["snapshot", "delete", "/backed-up", "1"]);
    c.admin(&["clone", "/template", "/guest"]);
    c.admin(&["clone", "/source", "/sibling"]);
    ["guest", "source", "sibling"].iter().for_each(|name| write_at(&c, name, 4096, &pattern(3, 1)));
    c.kill_all(&["cs1", "cs2"]);
    let _running = start(&c, "cs3");

    c.admin(&["salvage", "/salvaged-last@1", "--yes"]);
    for file in c.json(&["salvage", "/", "--yes"])["files"].as_array().unwrap() {
        assert_eq!((&file["old"], &file["lost"]), (&ranges(&[(0, MIB)]), &json!([])), "{file}");
    }
    for name in disks.iter().chain(&["guest", ".snapshots/hourly@3"]) {
        assert!(read(&c.mnt(name)) == image, "{name}");
    }
    ["1", "2"].iter().for_each(|cs| _ = c.admin(&["rm-cs", "-f", cs]));
    wait_until("the ancestors to be deleted", LONG, || c.json(&["stat"])["chunks"]["deleting"] == 0);
}

#[test]
fn blocks_come_from_several_stale_replicas_and_newer_data_that_returns_is_kept() {
    let (c, mut image) = (cluster("salvage-return", 3), pattern(1, 256));
    c.admin(&["set-attr", "/", "replicas=3:1"]);
    c.admin(&["set-config", "cs.scrub.period=0"]);
    write_synced(&c.mnt("disk"), &image);
    stop(&c, "cs3");
    write_at(&c, "disk", 0, &pattern(2, 1));
    image[..4096].copy_from_slice(&pattern(2, 1));
    stop(&c, "cs2");
    write_at(&c, "disk", 4096, &pattern(3, 1));
    let newest = read(&c.mnt("disk"));
    c.kill("cs1");
    let block = |n: usize| image[n * 4096..][..4096].to_vec();
    [("cs2", 7), ("cs2", 9), ("cs3", 9)].iter().for_each(|(cs, n)| damage(&c, cs, &block(*n)));
    let _stale = ["cs2", "cs3"].map(|name| start(&c, name));

    let done = c.json(&["salvage", "/disk", "--yes"]);
    let (old, lost) = (ranges(&[(0, 9 * 4096), (10 * 4096, MIB)]), ranges(&[(9 * 4096, 10 * 4096)]));
    assert_eq!(done["files"], json!([{ "path": "/disk", "old": old, "lost": lost }]));
    image[9 * 4096..][..4096].fill(0);
    write_at(&c, "disk", 20 * 4096, &pattern(4, 1));
    image[20 * 4096..][..4096].copy_from_slice(&pattern(4, 1));

    c.kill("mds1");
    let _mds = Running::start("pstorage-mdsd", &["-r", &c.dir.path("mds1"), "--etc", &c.dir.path("etc")]);
    let _back = start(&c, "cs1");
    wait_until("the newer data", LONG, || c.admin(&["get-event"]).contains("it is in /lost+found/file-"));
    let kept = fs::read_dir(c.mnt("lost+found")).unwrap().next().unwrap().unwrap().path();
    assert!(read(&kept) == newest && read(&c.mnt("disk")) == image);
    c.wait_healthy();
    c.check();
}

#[test]
fn a_coded_chunk_keeps_its_overlay_and_what_its_fragments_still_have() {
    salvage_coded_chunk("none");
}

#[test]
fn a_compressed_chunk_does_so_too() {
    salvage_coded_chunk("lz4");
}

fn salvage_coded_chunk(compression: &str) {
    let c = cluster(&format!("salvage-coded-{compression}"), 4);
    let mut image = compressible(1, 2048);
    c.admin(&["set-attr", "/", "chunk-size=8M", "replicas=4:1", &format!("compression={compression}")]);
    c.admin(&["set-config", "mds.wd.offline_tout=3000", "mds.wd.max_offline_cs_hosts=10"]);
    write_synced(&c.mnt("disk"), &image);
    c.admin(&["set-attr", "/disk", "encoding=2+1"]);
    c.admin(&["encode", "--wait", "/disk"]);
    write_at(&c, "disk", MIB, &pattern(2, 1));
    image[MIB..][..4096].copy_from_slice(&pattern(2, 1));
    // The second data fragment has the odd megabytes.
    let fragments = c.json(&["explain", "/disk"])["chunks"][0]["coding"]["fragments"].take();
    let lost = [1, 2].map(|nth| fragments[nth]["cs"].as_u64().expect("a server").to_string());
    c.kill_all(&lost.each_ref().map(|cs| format!("cs{cs}")));
    lost.iter().for_each(|cs| wait_for_status(&c, &format!("cs{cs}"), "offline"));

    let gone = [(MIB + 4096, 2 * MIB), (3 * MIB, 4 * MIB), (5 * MIB, 6 * MIB), (7 * MIB, 8 * MIB)];
    let done = c.json(&["salvage", "/disk", "--yes"]);
    assert_eq!(done["files"], json!([{ "path": "/disk", "old": [], "lost": ranges(&gone) }]));
    gone.iter().for_each(|(start, end)| image[*start..*end].fill(0));
    assert!(read(&c.mnt("disk")) == image);
    lost.iter().for_each(|cs| _ = c.admin(&["rm-cs", "-f", cs]));
}

#[test]
fn a_base_is_decoded_in_place_of_an_overlay_that_is_lost() {
    let (c, image) = (cluster("salvage-overlay", 6), pattern(1, 1024));
    c.admin(&["set-attr", "/", "chunk-size=8M", "replicas=1"]);
    c.admin(&["set-config", "mds.wd.offline_tout=3000", "mds.wd.max_offline_cs_hosts=0"]);
    write_synced(&c.mnt("disk"), &image);
    c.admin(&["set-attr", "/disk", "encoding=2+1"]);
    c.admin(&["encode", "--wait", "/disk"]);
    c.wait_healthy();
    let chunk = c.json(&["explain", "/disk"])["chunks"][0].take();
    let servers = |list: &Value| -> Vec<String> {
        list.as_array().unwrap().iter().map(|one| format!("cs{}", one["cs"])).collect()
    };
    let (mut lost, fragments) = (servers(&chunk["replicas"]), servers(&chunk["coding"]["fragments"]));
    if fragments.iter().all(|cs| !lost.contains(cs)) {
        lost.push(fragments[0].clone());
    }
    c.kill_all(&lost);
    lost.iter().for_each(|cs| wait_for_status(&c, cs, "offline"));

    let file = c.json(&["salvage", "/disk", "--yes"])["files"][0].take();
    let (mut expected, is_decodable) =
        (image.clone(), fragments.iter().filter(|cs| lost.contains(cs)).count() == 1);
    assert!(!is_decodable || file["old"] == ranges(&[(0, 4 * MIB)]), "{file}");
    for range in file["lost"].as_array().unwrap() {
        expected[range["start"].as_u64().unwrap() as usize..range["end"].as_u64().unwrap() as usize].fill(0);
    }
    assert!(read(&c.mnt("disk")) == expected);
}

#[test]
fn blocks_that_all_replicas_have_lost_become_holes() {
    let (c, mut image) = (cluster("salvage-gone", 2), pattern(1, 256));
    c.admin(&["set-attr", "/", "replicas=1"]);
    write_synced(&c.mnt("disk"), &image);
    let holder = format!("cs{}", c.json(&["explain", "/disk"])["chunks"][0]["primary"]);
    stop(&c, &holder);
    damage(&c, &holder, &image[5 * 4096..][..4096]);
    let _holder = start(&c, &holder);
    c.admin(&["set-attr", "/disk", "replicas=2:1"]);
    wait_until("the block to be given up", LONG, || c.try_admin(&["health"]).text.contains("CHUNKS_LOSSY"));
    wait_until("the second replica", LONG, || {
        c.json(&["explain", "/disk"])["chunks"][0]["replicas"][1]["role"] == "insync"
    });

    let done = c.json(&["salvage", "/disk", "--yes"]);
    assert_eq!(
        done["files"],
        json!([{ "path": "/disk", "old": [], "lost": ranges(&[(5 * 4096, 6 * 4096)]) }])
    );
    image[5 * 4096..][..4096].fill(0);
    assert!(read(&c.mnt("disk")) == image);
    c.wait_healthy();
    c.check();
}

#[test]
fn encode_ends_at_a_damaged_block_and_goes_on_once_it_is_written_again() {
    let c = cluster("encode-damage", 3);
    let image = pattern(1, 2048);
    c.admin(&["set-attr", "/", "chunk-size=4M", "replicas=1"]);
    write_synced(&c.mnt("disk"), &image);
    let cs = format!("cs{}", c.json(&["explain", "/disk"])["chunks"][0]["replicas"][0]["cs"]);
    stop(&c, &cs);
    damage(&c, &cs, &image[..4096]);
    let _back = start(&c, &cs);
    wait_for_status(&c, &cs, "active");
    c.admin(&["set-attr", "/disk", "encoding=2+1"]);
    c.try_admin(&["encode", "--wait", "/disk"]).refused(&["1 chunk can't be converted", "/disk"]);
    write_at(&c, "disk", 0, &image[..4096]);
    assert_eq!(c.json(&["encode", "--wait", "/disk"])["coded"], 2);
    assert!(read(&c.mnt("disk")) == image);
}
