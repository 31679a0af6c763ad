//! `pstorage salvage`: stale replicas, holes, damaged blocks and coded chunks; and servers that return afterwards.

use crate::common::{Cluster, Running, pattern, read, run_command, wait_until, write_synced};
use admin::mds_link::MdsLink;
use pstorage_tests::processes::compressible;
use serde_json::{Value, json};
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::process::Command;
use std::time::Duration;
use wire::coding::{Base, HEADER_BLOCK};
use wire::{ChunkId, Frame, Head, Kind};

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
    let chunk = first_chunk(&c, "/disk");
    let (mut lost, fragments) = (servers_of(&chunk["replicas"]), servers_of(&chunk["coding"]["fragments"]));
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

fn first_chunk(c: &Cluster, path: &str) -> Value {
    c.json(&["explain", path])["chunks"][0].take()
}

fn servers_of(parts: &Value) -> Vec<String> {
    parts.as_array().unwrap().iter().map(|part| format!("cs{}", part["cs"])).collect()
}

#[test]
fn a_disk_gets_nothing_of_a_deleted_clone_whose_base_it_shares() {
    let (c, secret) = (cluster("salvage-tenants", 6), pattern(2, 16));
    c.admin(&["set-attr", "/", "chunk-size=2M", "replicas=1"]);
    c.admin(&["set-config", "mds.wd.offline_tout=3000", "mds.wd.max_offline_cs_hosts=0"]);
    write_synced(&c.mnt("template"), &pattern(1, 512));
    ["/first", "/second"].iter().for_each(|path| _ = c.admin(&["clone", "/template", path]));
    // One in each data fragment.
    [0, MIB].iter().for_each(|at| write_at(&c, "first", *at, &secret));
    write_at(&c, "second", MIB / 2, &pattern(3, 1));
    for path in ["/first", "/second"] {
        c.admin(&["set-attr", path, "encoding=2+1"]);
        c.admin(&["encode", "--wait", path]);
    }
    let users = || first_chunk(&c, "/second")["coding"]["users"].take();
    assert_eq!(users(), 2);
    c.admin(&["volume", "delete", "/first", "--erase"]);
    wait_until("the first disk to be gone", LONG, || users() == 1);
    c.wait_healthy();
    let lost = servers_of(&first_chunk(&c, "/second")["replicas"]);
    c.kill_all(&lost);
    lost.iter().for_each(|cs| wait_for_status(&c, cs, "offline"));

    let done = c.json(&["salvage", "/second", "--yes"]);
    assert_eq!(done["files"], json!([{ "path": "/second", "old": [], "lost": ranges(&[(0, 2 * MIB)]) }]));
    assert!(read(&c.mnt("second")) == vec![0; 2 * MIB]);
}

/// The base that the header of a chunk names on its primary.
fn named_base(link: &mut MdsLink, chunk: ChunkId) -> ChunkId {
    let map = link.chunk_map(chunk).unwrap().expect("it exists");
    let (offset_bytes, length_bytes) = (HEADER_BLOCK * 4096, 4096);
    let head = Head { chunk, epoch: map.epoch, offset_bytes, length_bytes, ..Head::new(Kind::Fetch, 1) };
    let header = link.ask_shard(map.grant.primary().unwrap().addr, &Frame::bare(head)).unwrap().payload;
    Base::from_header(&header).unwrap().id
}

/// Interrupts a rebase of `/disk`, before or after its header has changed: the old base loses two fragments, and the new one
/// loses one. Returns the disk's contents, the lost servers, and a server that it has added.
fn lose_old_base(c: &Cluster, names_new_base: bool) -> (Vec<u8>, Vec<String>, Running) {
    let config = client::setup::load(c.dir.path("etc").as_ref(), "local").unwrap();
    let mut link = MdsLink::new(&config.cluster, config.credentials, &config.mds);
    let mut image = pattern(1, 2048);
    c.admin(&["set-attr", "/", "chunk-size=8M", "replicas=3:1"]);
    c.admin(&[
        "set-config",
        "mds.wd.offline_tout=3000",
        "mds.wd.max_offline_cs_hosts=0",
        "mds.balance.margin=0",
    ]);
    write_synced(&c.mnt("disk"), &image);
    c.admin(&["set-attr", "/disk", "encoding=2+1"]);
    c.admin(&["encode", "--wait", "/disk"]);
    let chunk = ChunkId(first_chunk(c, "/disk")["chunk"].as_u64().unwrap());
    // Its free space attracts a fragment of the new base.
    let dir = c.dir.path("cs4");
    c.admin(&["make-cs", "-r", &dir, "-a", "127.0.0.1", "--shards", "1", "--capacity", "4G", "-s", "4M"]);
    let added = start(c, "cs4");
    // Placement is free to give the new base the servers of the old one, and a slow test can miss its moment.
    for round in 2..12 {
        c.admin(&["set-config", "mds.encode.after=3600"]);
        let (old_base, before) = (named_base(&mut link, chunk), first_chunk(c, "/disk"));
        let epoch = link.chunk_map(chunk).unwrap().unwrap().epoch;
        for at in (0..8).map(|nth| nth * MIB) {
            image[at..][..96 * 4096].copy_from_slice(&pattern(round, 96));
            write_at(c, "disk", at, &image[at..][..96 * 4096]);
        }
        c.admin(&["set-config", "mds.repl.max_rate=2", "mds.encode.after=1"]);
        // One epoch begins the seal, and the next one the rebase.
        wait_until("the new base", LONG, || link.chunk_map(chunk).unwrap().unwrap().epoch.0 >= epoch.0 + 2);
        let (old, overlay) = (servers_of(&before["coding"]["fragments"]), servers_of(&before["replicas"]));
        let has_new = |cs: &&String| {
            let stat = c.json(&["stat"]);
            let row = stat["cs"].as_array().unwrap().iter().find(|row| format!("cs{}", row["cs"]) == **cs);
            row.unwrap()["replicas"].as_u64().unwrap() > 1 + u64::from(overlay.contains(cs))
        };
        let (both, only_old): (Vec<&String>, Vec<&String>) = old.iter().partition(has_new);
        let lost = Vec::from_iter(both.into_iter().take(1).chain(only_old).take(2).cloned());
        if lost.len() == 2 && names_new_base {
            wait_until("the new header", LONG, || named_base(&mut link, chunk) != old_base);
        }
        if lost.len() == 2 && (named_base(&mut link, chunk) != old_base) == names_new_base {
            c.kill_all(&lost);
            lost.iter().for_each(|cs| wait_for_status(c, cs, "offline"));
            return (image, lost, added);
        }
        c.admin(&["set-config", "mds.repl.max_rate=0"]);
        wait_until("the rebase to end", LONG, || first_chunk(c, "/disk")["coding"]["stage"] == "coded");
    }
    panic!("no rebase was caught");
}

#[test]
fn a_chunk_that_reads_its_new_base_needs_no_salvage() {
    let c = cluster("salvage-rebased", 3);
    let (image, lost, _added) = lose_old_base(&c, true);
    assert_eq!(c.json(&["salvage", "/disk", "--yes"])["files"], json!([]));
    assert!(read(&c.mnt("disk")) == image);
    wait_until("the old base to be left", LONG, || !c.try_admin(&["health"]).text.contains("FRAGMENTS_LOST"));
    assert_eq!(c.json(&["stat"])["chunks"]["offline"], 0, "without {lost:?}");
}

#[test]
fn the_new_base_of_a_rebase_stands_in_for_the_old_one() {
    let c = cluster("salvage-rebasing", 3);
    let (image, lost, _added) = lose_old_base(&c, false);
    let done = c.json(&["salvage", "/disk", "--yes"]);
    assert_eq!((&done["salvaged"], &done["files"][0]["lost"]), (&json!(1), &json!([])), "{done}");
    assert!(read(&c.mnt("disk")) == image, "without {lost:?}");
}

#[test]
fn a_damaged_block_of_the_only_replica_is_given_up_without_a_copy() {
    let (c, mut image) = (cluster("salvage-only", 1), pattern(1, 256));
    c.admin(&["set-attr", "/", "replicas=1"]);
    write_synced(&c.mnt("disk"), &image);
    stop(&c, "cs1");
    damage(&c, "cs1", &image[5 * 4096..][..4096]);
    let _back = start(&c, "cs1");
    let input = format!("if={}", c.mnt("disk").display());
    run_command(Command::new("dd").args([&input, "of=/dev/null", "bs=1M", "iflag=direct"])).refused(&[]);
    wait_until("the damage to be known", LONG, || c.json(&["salvage", "/disk"])["files"] != json!([]));

    let lost = ranges(&[(5 * 4096, 6 * 4096)]);
    assert_eq!(
        c.json(&["salvage", "/disk", "--yes"])["files"],
        json!([{ "path": "/disk", "old": [], "lost": lost }])
    );
    image[5 * 4096..][..4096].fill(0);
    assert!(read(&c.mnt("disk")) == image);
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
