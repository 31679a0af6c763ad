//! `check-metadata`, and what the commands of a recovery say of inconsistent metadata.

use crate::common::{Bare, Cluster, Ended, Load, Running, run, shrink_journal};
use mds::recovery::backup;
use mds::snapshot_file::HEAD_BYTES;
use serde_json::{Value, json};
use shards::fields::u32_at;
use std::fs;
use wire::recovery::BackupPiece;

const CONSISTENT: &str = "The metadata is consistent.";

fn json_of(ended: &Ended) -> Value {
    serde_json::from_str(&ended.text).unwrap_or_else(|_| panic!("{}", ended.text))
}

/// A backup with correct checksums that lacks the block which holds this name.
fn without_block_of(name: &str, file: &[u8]) -> Vec<u8> {
    let (cluster, copy) = backup::decode(file).unwrap();
    let body = &file[backup::HEADER_BYTES + HEAD_BYTES..];
    let members = body[8..][..u32_at(body, 0) as usize].to_vec();
    let kept =
        copy.state.snapshot().filter(|block| !block.windows(name.len()).any(|at| at == name.as_bytes()));
    let mut bytes = Vec::new();
    for (number, block) in (0u64..).zip(std::iter::once(members).chain(kept)) {
        bytes.extend((block.len() as u32).to_le_bytes());
        bytes.extend(wire::crc_of(&[&copy.index.to_le_bytes(), &number.to_le_bytes(), &block]).to_le_bytes());
        bytes.extend(block);
    }
    bytes.resize(bytes.len().next_multiple_of(wire::BLOCK_BYTES), 0);
    let level = copy.state.level();
    backup::encode(
        &cluster,
        vec![BackupPiece { bytes, index: copy.index, term: copy.term, level, time_ms: copy.time_ms }],
    )
}

#[test]
fn a_cluster_in_use_is_consistent_and_a_backup_without_its_names_is_not() {
    let c = Cluster::new("check-metadata");
    c.up();
    fs::create_dir(c.mnt("a-forgotten-name")).unwrap();
    let mut load = Load::new(&c.mnt("disk"));
    load.step();
    c.admin(&["snapshot", "create", "/disk", "first"]);
    load.step();
    assert!(c.admin(&["check-metadata"]).contains(CONSISTENT));

    let master = format!("mds{}", c.master());
    let dir = c.dir.path(&master);
    c.try_admin(&["check-metadata", &dir]).refused(&["is running in it"]);
    c.kill(&master);
    let live = c.json(&["check-metadata"]);
    assert!(live["chunks"].as_u64() > Some(0) && live["file"].is_null(), "{live}");
    let file = c.dir.path("backup");
    c.admin(&["backup-metadata", &file]);
    for source in [&file, &dir] {
        // Neither needs the name of the cluster.
        let found = json_of(&run("pstorage", &["--json", "check-metadata", source]));
        assert_eq!((&found["consistent"], &found["violations"]), (&json!(true), &json!([])));
        assert_eq!((&found["cluster"], &found["files"]), (&live["cluster"], &live["files"]));
    }
    load.close();
    c.down();

    fs::write(&file, without_block_of("a-forgotten-name", &fs::read(&file).unwrap())).unwrap();
    let ended = c.try_admin(&["--json", "check-metadata", &file]);
    let found = json_of(&ended);
    assert_eq!((ended.code, &found["consistent"]), (3, &json!(false)), "{found}");
    let violations = found["violations"].as_array().unwrap();
    let violation =
        violations.iter().find(|violation| violation["part"] == "namespace").expect("names are missing");
    let detail = violation["detail"].as_str().unwrap();
    let ended = c.try_admin(&["check-metadata", &file]);
    assert!(
        ended.code == 3 && ended.text.contains(detail) && !ended.text.contains(CONSISTENT),
        "{}",
        ended.text
    );

    // A flawed backup may be the only one, so it is restored. The new master then has the same flaw.
    let addr = mds::control::MdsControl::load(dir.as_ref()).unwrap().addr.to_string();
    let restored = c.dir.path("restored");
    let restore = ["restore-metadata", &file, "--no-archive", "-r", &restored, "-a", &addr];
    assert_eq!(c.json(&restore)["violations"], found["violations"]);
    fs::remove_dir_all(&restored).unwrap();
    assert!(c.admin(&restore).contains(detail));
    shrink_journal(&restored);
    let mds = Running::start("pstorage-mdsd", &["-r", &restored, "--etc", &c.dir.path("etc")]);
    let ended = c.try_admin(&["check-metadata"]);
    assert!(ended.code == 3 && ended.text.contains(detail), "{}", ended.text);
    drop(mds);
    c.try_admin(&["recover-mds", "-r", &restored, "--no-archive"]).refused(&[detail]);
}

#[test]
fn what_cannot_be_checked_is_an_error_with_its_reason() {
    let b = Bare::new("check-bad-input").start();
    let file = b.dir.path("backup");
    let fails = |ended: Ended, why: &str| assert_eq!(ended.refused(&["can't be checked", why]).code, 1);
    fails(b.admin(&["check-metadata", &file]), "o such file");
    fails(b.admin(&["check-metadata", &b.dir.path("etc")]), "neither a backup nor");
    fails(b.admin(&["check-metadata", "/dev/zero"]), "not a backup");
    b.admin(&["backup-metadata", &file]).ok();
    fails(run("pstorage", &["-c", "other", "check-metadata", &file]), "not to 'other'");
    let good = fs::read(&file).unwrap();
    let flipped = |at: usize| [&good[..at], &[good[at] ^ 2], &good[at + 1..]].concat();
    for (bytes, why) in [
        (Vec::new(), "not a backup"),
        (b"age-encryption.org/v1\n".to_vec(), "encrypted"),
        (good[..20].to_vec(), "cut short"),
        (good[..good.len() - 1].to_vec(), "bytes in place of"),
        (flipped(8), "version 3"),
        (flipped(good.len() / 2), "damaged"),
    ] {
        fs::write(&file, bytes).unwrap();
        fails(b.admin(&["check-metadata", &file]), why);
    }
    assert_eq!(run("pstorage", &["check-metadata"]).code, 2, "a running cluster has to be named");
}

#[test]
fn a_cluster_is_checked_in_the_directory_of_a_stopped_server_that_has_run() {
    let b = Bare::new("check-stopped");
    let dir = b.dir.path("mds");
    b.admin(&["check-metadata", &dir]).refused(&["holds no metadata"]);
    let mut b = b.start();
    b.admin(&["set-attr", "/", "replicas=2"]).ok();
    b.mds = None;
    let found = json_of(&b.admin(&["--json", "check-metadata", &dir]));
    assert_eq!(
        (&found["consistent"], &found["feature_level"]),
        (&json!(true), &json!(wire::FeatureLevel::NEWEST))
    );
    b.start().admin(&["stat"]).ok();
}
