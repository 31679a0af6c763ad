//! States of chunks in `stat` and `get-attr`, and `explain` of files, chunks and servers, on a cluster that loses servers.

use crate::common::{self, Cluster, pattern, wait_until, write_synced};
use serde_json::Value;
use std::process::Command;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(60);

fn text_of(list: &Value) -> String {
    let lines = list.as_array().expect("a list of sentences");
    lines.iter().map(|l| l.as_str().expect("a sentence").to_string()).collect::<Vec<_>>().join(" ")
}

#[test]
fn states_and_stories_follow_what_happens_to_the_servers() {
    let c = Cluster::new("explain");
    c.up_with(&["--cs", "3", "--replicas", "3:2", "--capacity", "1G"]);
    c.admin(&["set-attr", "/", "chunk-size=1M"]);
    write_synced(&c.mnt("image"), &pattern(3, 512));
    wait_until("the chunks allocated ahead to be deleted", TIMEOUT, || {
        c.json(&["stat"])["chunks"]["total"] == 2
    });
    c.wait_healthy();

    let attr = c.json(&["get-attr", "/image"]);
    let total = attr["chunks"]["total"].as_u64().unwrap();
    assert!(total == 2 && attr["chunks"]["healthy"] == total, "{attr:#}");
    assert!(c.admin(&["stat"]).contains(&format!("Chunks: [OK] {total} (100.00%) healthy")));
    let story = c.json(&["explain", "/image"]);
    let chunk = story["chunks"][0]["chunk"].as_u64().unwrap().to_string();
    let leader = story["chunks"][0]["primary"].as_u64().unwrap();
    assert_eq!((&story["replicas"], &story["chunks"][0]["state"]), (&"3:2".into(), &"healthy".into()));
    assert!(c.admin(&["explain", &chunk]).contains("No problems found."));

    // One server is away: the cluster waits for it. Nobody writes, so the replica sets stay.
    let others: Vec<u64> = (1..=3).filter(|n| *n != leader).collect();
    c.kill(&format!("cs{}", others[0]));
    let state = |word: &str| c.json(&["get-attr", "/image"])["chunks"][word].as_u64().unwrap();
    wait_until("standby", TIMEOUT, || state("standby") == total);
    let told = c.json(&["explain", &chunk]);
    assert_eq!((&told["state"], &told["path"]), (&"standby".into(), &"/image".into()), "{told:#}");
    let away = format!("CS#{}", others[0]);
    assert!(text_of(&told["wrong"]).contains(&away), "{told:#}");
    assert!(text_of(&told["next"]).contains("mds.wd.offline_tout"), "{told:#}");
    let server = c.json(&["explain", &away]);
    assert_eq!(
        (&server["server"]["status"], &server["states"]["standby"]),
        (&"inactive".into(), &total.into())
    );

    // Two are away: fewer replicas than the minimum.
    c.kill(&format!("cs{}", others[1]));
    wait_until("blocked", TIMEOUT, || state("blocked") == total);
    assert!(text_of(&c.json(&["explain", &chunk])["wrong"]).contains("the minimum is 2, so writes wait"));
    assert!(c.admin(&["stat"]).contains("Chunks: [ERROR]"));

    // All away.
    c.kill(&format!("cs{leader}"));
    wait_until("offline", TIMEOUT, || state("offline") == total);
    let told = c.json(&["explain", &chunk]);
    assert!(text_of(&told["next"]).contains("Start CS#"), "{told:#}");
    let text = c.admin(&["explain", "/image"]);
    assert!(text.contains("reads and writes wait") && text.contains("STATE"), "{text}");

    c.up_with(&[]);
    c.wait_healthy();
    assert_eq!(state("healthy"), total);
}

#[test]
fn a_path_on_a_mount_names_the_cluster_and_the_file() {
    let c = Cluster::new("paths");
    c.up_with(&["--mds", "1", "--cs", "1", "--shards", "1", "--capacity", "1G"]);
    std::fs::create_dir(c.mnt("vm")).expect("made");
    write_synced(&c.mnt("vm/disk"), &pattern(1, 1));
    let (etc, vm, disk) = (c.dir.path("etc"), c.dir.path("mnt/vm"), c.dir.path("mnt/vm/disk"));
    let run = |dir: &str, args: &[&str]| {
        let program = common::programs().join("pstorage");
        common::run_command(Command::new(program).args(["--etc", &etc]).args(args).current_dir(dir))
    };
    run("/", &["set-attr", "-R", &vm, "tier=1"]).ok();
    assert!(run("/", &["get-attr", &disk]).ok().contains("tier=1"));
    assert!(run(&vm, &["explain", "disk"]).ok().starts_with("/vm/disk: "));
    run(&vm, &["clone", "disk", "../copy"]).ok();
    assert!(c.admin(&["get-attr", "/copy"]).contains("tier=1"));
    assert_eq!(c.json(&["stat"])["chunks"]["misplaced"], 0, "no server is on tier 1");
    // Through a link; the second file is not there yet.
    let link = c.dir.path("link");
    std::os::unix::fs::symlink(&vm, &link).expect("made");
    assert!(run("/", &["get-attr", &link]).ok().contains("tier=1"));
    run("/", &["clone", &format!("{link}/disk"), &format!("{link}/new")]).ok();
    assert!(c.admin(&["get-attr", "/vm/new"]).contains("tier=1"));
    // A path inside the cluster all the same, inside another one, or on no mount.
    run("/", &["-c", "local", "explain", "-p", &disk]).refused(&[disk.as_str()]);
    run("/", &["-c", "other", "get-attr", &disk]).refused(&["cluster 'other'"]);
    assert!(run("/", &["get-attr", "/vm/disk"]).ok().contains("tier=1"), "the host has one cluster");
}
