//! What administrators see of erasure coding: `set-attr encoding`, `encode`, `stat`, `explain`, `health` and `check`.

use crate::common::{Cluster, Running, pattern, read, shrink_journal, wait_until, write_synced};
use serde_json::{Value, json};
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use wire::coding::{CodingReply, CodingRequest};
use wire::mds_api::{MdsReply, MdsRequest};

const LONG: Duration = Duration::from_secs(60);
const MB: u64 = 1 << 20;

/// With chunks of 4 MiB, and `replicas=3:2`.
fn cluster(name: &str, mds: &str, cs: &str) -> Cluster {
    let c = Cluster::new(name);
    c.up_with(&["--mds", mds, "--cs", cs, "--shards", "1", "--capacity", "512M", "--journal-size", "8M"]);
    c.admin(&["set-attr", "-p", "/", "chunk-size=4M"]);
    c.admin(&["set-config", "cs.scrub.period=0", "mds.balance.margin=0"]);
    c
}

/// Writes and encodes `/image`.
fn coded_image(c: &Cluster, encoding: &str, chunks: usize) -> Vec<u8> {
    let image = pattern(1, 1024 * chunks);
    write_synced(&c.mnt("image"), &image);
    c.admin(&["set-attr", "-p", "/image", &format!("encoding={encoding}")]);
    assert_eq!(c.json(&["encode", "-p", "--wait", "/image"])["coded"], chunks);
    image
}

fn number(value: &Value) -> u64 {
    value.as_u64().unwrap_or_else(|| panic!("{value} is no number"))
}

/// Those of the first chunk of `/image`.
fn fragments(c: &Cluster) -> Vec<Value> {
    c.json(&["explain", "-p", "/image"])["chunks"][0]["coding"]["fragments"].as_array().unwrap().clone()
}

fn assert_has(text: &str, parts: &[&str]) {
    parts.iter().for_each(|part| assert!(text.contains(part), "'{part}' is not in:\n{text}"));
}

#[test]
fn a_directory_is_encoded_shown_and_thawed() {
    let c = cluster("encode", "1", "4");
    fs::create_dir_all(c.mnt("d/e")).unwrap();
    let image = pattern(1, 2048);
    write_synced(&c.mnt("d/e/image"), &image);
    write_synced(&c.mnt("d/small"), &pattern(2, 1));
    assert_eq!(c.json(&["stat"]).get("coding"), None);

    c.try_admin(&["encode", "-p", "/d"]).refused(&["/d has no encoding", "set-attr /d encoding="]);
    c.try_admin(&["set-attr", "-p", "/d", "encoding=5+1"])
        .refused(&["is not one of 2+1", "Nothing was changed"]);
    c.try_admin(&["set-attr", "-p", "/d", "tier=1", "encoding=4+2"])
        .refused(&["needs 6 failure domains (disk), and the cluster has 4", "Nothing was changed"]);
    c.try_admin(&["set-attr", "-p", "/d", "chunk-size=256M", "encoding=2+1"]).refused(&["at most 128M"]);
    assert_eq!(c.json(&["get-attr", "-p", "/d"])["tier"], 0);
    // The encoding is judged by the failure domain that is set with it.
    c.admin(&["set-attr", "-p", "/d", "failure-domain=host"]);
    c.try_admin(&["set-attr", "-p", "/d", "encoding=2+1"]).refused(&["needs 3 failure domains (host)"]);
    let told =
        c.admin(&["set-attr", "-p", "-R", "/d", "encoding=2+2", "failure-domain=disk", "replicas=2:1"]);
    assert_has(&told, &["encoding=2+2 is set on /d and", "hot data has 2 replicas", "replicas=3 protects"]);
    let told = c.admin(&["set-attr", "-p", "-R", "/d", "replicas=3:2", "encoding=2+1"]);
    assert!(!told.contains("note:"), "{told}");

    let told = c.admin(&["encode", "-p", "--wait", "/d"]);
    assert_has(&told, &["/d: 2 of 3 chunks coded.", "1 chunk stays replicated"]);
    let coding = c.json(&["stat"])["coding"].clone();
    let stored = number(&coding["stored_bytes"]);
    assert_eq!((&coding["coded"], &coding["data_bytes"]), (&json!(2), &json!(8 * MB)));
    assert!((12 * MB..13 * MB).contains(&stored), "{coding}");
    let headers = 2 * 3 * wire::extents::EXTENT_BYTES;
    assert_eq!(number(&coding["saved_bytes"]), 24 * MB - stored - headers);
    assert_has(&c.admin(&["stat"]), &["\nErasure coding: 2 chunks coded; 8.0MB of data in 12."]);
    assert_has(&c.admin(&["stat", "-X"]), &["<coding>", "<coded>2</coded>"]);
    let told = c.admin(&["get-attr", "-p", "/d/e/image"]);
    assert_has(&told, &["encoding=2+1 (inherited)", "coding=2 chunks coded; 8.0MB of data"]);
    wait_until("coded data to count once", LONG, || {
        (8 * MB..9 * MB).contains(&number(&c.json(&["stat"])["fs"]["used_bytes"]))
    });
    wait_until("df to count it once", LONG, || {
        let df = nix::sys::statvfs::statvfs(&c.mnt("")).unwrap();
        (8 * MB..9 * MB).contains(&((df.blocks() - df.blocks_free()) * df.fragment_size()))
    });

    let told = c.admin(&["explain", "-p", "/d/e/image"]);
    assert_has(&told, &["2 healthy", "coded 2+1", "2^31+"]);
    let chunk = c.json(&["explain", "-p", "/d/e/image"])["chunks"][0].clone();
    let parity = &chunk["coding"]["fragments"][2];
    let told = c.admin(&["explain", &parity["fragment"].to_string()]);
    let place = format!("Fragment {} (parity) at CS#{}", parity["fragment"], parity["cs"]);
    assert_has(
        &told,
        &[&place, &format!("fragment of the base of chunk {}", chunk["chunk"]), "No problems found"],
    );
    assert_has(&c.admin(&["explain", &format!("cs{}", parity["cs"])]), &["of coded chunks"]);
    assert_has(&c.admin(&["trace", "-p", "/d/e/image", "--count", "3"]), &["from the fragments"]);
    assert_has(&c.admin(&["check"]), &["2 of them coded: 0 with"]);

    // Only the snapshot keeps the bases of a file that is emptied.
    c.admin(&["clone", "-p", "/d/e/image", "/d/clone"]);
    c.admin(&["snapshot", "create", "-p", "/d/clone", "s"]);
    File::create(c.mnt("d/clone")).unwrap();
    c.admin(&["trash", "empty", "/d", "--yes"]);
    let exclusive =
        || number(&c.json(&["snapshot", "list", "-p", "/d/clone"])["snapshots"][0]["exclusive_bytes"]);
    assert_eq!(exclusive(), 0);
    File::create(c.mnt("d/e/image")).unwrap();
    assert_eq!(exclusive(), 8 * MB);

    c.admin(&["clone", "-p", "/d/clone@s", "/d/back"]);
    c.admin(&["set-attr", "-p", "-R", "/d", "encoding=none"]);
    assert_has(&c.admin(&["encode", "-p", "--wait", "/d"]), &["/d: 0 of 3 chunks coded."]);
    assert_eq!(c.json(&["stat"]).get("coding"), None);
    assert!(read(&c.mnt("d/back")) == image);
}

#[test]
fn chunks_with_little_data_are_called_small_right_after_their_last_write() {
    const CHUNKS: u64 = 8;
    let c = cluster("encode-small", "1", "3");
    // The master surveys each second, and seals nothing by itself while the file is written.
    c.admin(&["set-config", "mds.encode.after=4"]);
    c.admin(&["set-attr", "/", "encoding=2+1"]);
    let file = File::create(c.mnt("image")).unwrap();
    file.set_len(CHUNKS * 4 * MB).unwrap();
    let client = crate::small_files::other(&c);
    let request = CodingRequest::Progress { file: client.stat("/image").unwrap().file };
    (0..CHUNKS).for_each(|chunk| file.write_all_at(&pattern(chunk, 1), chunk * 4 * MB).unwrap());
    file.sync_all().unwrap();
    let facts = c.json(&["encode", "--wait", "/image"]);
    assert_eq!((&facts["small"], number(&facts["rewritten"])), (&facts["chunks"], 0), "{facts}");
    for _ in 0..15 {
        std::thread::sleep(Duration::from_millis(100));
        let reply = client.mds_message(MdsRequest::Coding(Box::new(request.clone()))).unwrap();
        let MdsReply::Coding(reply) = reply else { panic!("{reply:?}") };
        let CodingReply::Progress(progress) = *reply else { panic!("{reply:?}") };
        assert_eq!(progress.small + progress.pending, progress.chunks, "{progress:?}");
    }
}

#[test]
fn encode_outlasts_its_master_and_ends_beside_a_writer() {
    let c = cluster("encode-failover", "3", "3");
    write_synced(&c.mnt("image"), &pattern(1, 8 * 1024));
    c.admin(&["set-attr", "-p", "/image", "encoding=2+1"]);
    let (master, is_over) = (c.master(), AtomicBool::new(false));
    let encode = || c.try_admin(&["--json", "encode", "-p", "--wait", "/image"]);
    let facts = |ended: crate::common::Ended| serde_json::from_str::<Value>(ended.ok()).unwrap();
    std::thread::scope(|scope| {
        let waits = scope.spawn(encode);
        wait_until("the first seal", LONG, || c.json(&["stat"]).get("coding").is_some());
        c.kill(&format!("mds{master}"));
        assert_eq!(facts(waits.join().unwrap())["coded"], 8);
    });

    c.admin(&["set-config", "mds.encode.after=0"]);
    let file = File::options().write(true).open(c.mnt("image")).unwrap();
    let ended = std::thread::scope(|scope| {
        scope.spawn(|| {
            for seed in (2..).take_while(|_| !is_over.load(Ordering::Relaxed)) {
                file.write_all_at(&pattern(seed, 512), 0).unwrap();
                std::thread::sleep(Duration::from_millis(50));
            }
        });
        let ended = encode();
        is_over.store(true, Ordering::Relaxed);
        ended
    });
    let facts = facts(ended);
    assert_eq!((number(&facts["coded"]) + number(&facts["rewritten"]), &facts["pending"]), (8, &json!(0)));
    assert!(number(&facts["coded"]) >= 7, "{facts}");
}

#[test]
fn check_finds_and_repairs_a_damaged_fragment() {
    let c = cluster("encode-check", "1", "3");
    let image = coded_image(&c, "2+1", 1);
    let fragment = fragments(&c)[0].clone();
    c.down();
    c.up_with(&[]); // Starting applies the journals.
    c.down();
    // The first fragment begins with the first blocks of the chunk. Extents that the replica has freed may have them too.
    let path = c.dir.path(&format!("cs{}/shard-000/data", fragment["cs"]));
    let mut data = fs::read(&path).unwrap();
    let copies = data.chunks_mut(4096).filter(|block| **block == image[..4096]);
    assert!(copies.map(|block| block[9] ^= 1).count() > 0);
    fs::write(&path, data).unwrap();
    c.up_with(&[]);
    c.wait_healthy();

    let name = format!("fragment {} on CS#{}", fragment["fragment"], fragment["cs"]);
    let (damaged, rebuilt) = (format!("{name} is damaged"), format!("{name} was rebuilt"));
    c.try_admin(&["check", "--repair"]).refused(&[&damaged, &rebuilt, "1 of them coded: 1 with"]);
    c.check();
    assert!(read(&c.mnt("image")) == image);
}

#[test]
fn lost_fragments_are_told_with_their_files() {
    let c = cluster("encode-lost", "1", "4");
    coded_image(&c, "2+1", 1);
    let servers: Vec<String> = fragments(&c).iter().map(|fragment| fragment["cs"].to_string()).collect();
    let host = c.json(&["stat"])["cs"][0]["host"].as_str().unwrap().to_string();
    c.try_admin(&["maintenance", "start", "-n", &host])
        .refused(&["1 chunk would have too few fragments to be read (one is in /image)"]);

    c.kill(&format!("cs{}", servers[0]));
    c.kill(&format!("cs{}", servers[1]));
    wait_until("the loss to be told", LONG, || c.try_admin(&["health"]).text.contains("FRAGMENTS_LOST"));
    c.try_admin(&["health"]).refused(&["to read all of 1 coded chunk, in /image"]);
    assert_eq!(c.json(&["stat"])["chunks"]["offline"], 1);
    let told = c.admin(&["explain", "-p", "/image"]);
    assert_has(&told, &["The base has 1 of 3 fragments up and whole", &format!("CS#{} down", servers[0])]);
    c.try_admin(&["check"]).refused(&["can't be read: the server is down", "and is in /image"]);
    write_synced(&c.mnt("next"), &pattern(2, 512));
    c.try_admin(&["set-attr", "-p", "/next", "encoding=2+1"]).refused(&["needs 3 failure domains"]);

    c.up_with(&[]);
    c.wait_healthy();
    c.admin(&["set-attr", "-p", "/next", "encoding=2+2"]);
    c.kill(&format!("cs{}", servers[2]));
    wait_until("the server to be missed", LONG, || c.try_admin(&["health"]).text.contains("CS_INACTIVE"));
    c.try_admin(&["encode", "-p", "/next"])
        .refused(&["/next: encoding=2+2 needs 4", "Start or add chunk servers"]);
    c.admin(&["rm-cs", "-f", &servers[2]]);
    c.try_admin(&["health"]).refused(&["ENCODING_UNSATISFIABLE: /next: encoding=2+2 needs 4"]);
    wait_until("the fragment to be rebuilt", LONG, || c.try_admin(&["check"]).code == 0);
}

#[test]
fn a_recovery_waits_for_a_base_without_enough_fragments() {
    let c = cluster("encode-recovery", "1", "3");
    coded_image(&c, "2+1", 1);
    let (backup, mds) = (c.dir.path("backup"), c.dir.path("mds1"));
    c.admin(&["backup-metadata", &backup]);
    let control: Value = serde_json::from_slice(&fs::read(format!("{mds}/control.json")).unwrap()).unwrap();
    c.kill_all(&["mds1", "mount", "cs1", "cs2"]);
    fs::remove_dir_all(&mds).unwrap();
    c.admin(&["restore-metadata", &backup, "-r", &mds, "-a", control["addr"].as_str().unwrap()]);
    shrink_journal(&mds);
    let _restored = Running::start("pstorage-mdsd", &["-r", &mds, "--etc", &c.dir.path("etc")]);
    wait_until("the last server to list its chunks", LONG, || {
        c.json(&["recovery"])["missing_cs"] == json!([1, 2])
    });
    c.admin(&["rm-cs", "-f", "1"]);
    c.admin(&["rm-cs", "-f", "2"]);
    wait_until("clients to be served", LONG, || c.json(&["recovery"])["serving"] == true);

    let recovery = c.json(&["recovery"]);
    assert_eq!((&recovery["waiting_chunks"], &recovery["files"][0]["path"]), (&json!(1), &json!("/image")));
    assert!(recovery["files"][0]["changes"].as_array().unwrap().contains(&json!("waiting")), "{recovery}");
    c.try_admin(&["recovery", "--finish"]).refused(&["has not been found for 1 coded chunk"]);
    c.try_admin(&["health"]).refused(&["RECOVERY_WAITING"]);
}

#[test]
fn doctor_misses_the_spare_domain_of_any_directory() {
    let c = cluster("encode-doctor", "1", "3");
    fs::create_dir(c.mnt("cold")).unwrap();
    c.admin(&["set-attr", "-p", "/cold", "encoding=2+1"]);
    assert_has(&c.try_admin(&["--json", "doctor"]).text, &["encoding=2+1 in /cold: if one fails"]);
}
