//! What administrators are told about the space of coded data: before, by `what-if`, and then by `stat`, `df` and `health`.

use crate::common::{Cluster, pattern, wait_until, write_synced};
use serde_json::Value;
use std::fs;
use std::time::Duration;

const LONG: Duration = Duration::from_secs(90);
const MB: f64 = (1 << 20) as f64;

fn cluster(name: &str) -> Cluster {
    let c = Cluster::new(name);
    c.up_with(&["--mds", "1", "--cs", "3", "--shards", "1", "--capacity", "256M", "--journal-size", "8M"]);
    c.admin(&["set-attr", "/", "chunk-size=8M"]);
    c.admin(&["set-config", "cs.scrub.period=0", "mds.balance.margin=0"]);
    fs::create_dir(c.mnt("vms")).unwrap();
    c
}

fn number(value: &Value) -> f64 {
    value.as_f64().unwrap_or_else(|| panic!("{value} is no number"))
}

fn is_near(value: f64, expected: f64) -> bool {
    (value / expected - 1.0).abs() < 0.1
}

#[test]
fn what_if_foretells_the_space_of_coded_and_of_compressed_data() {
    let c = cluster("saving");
    // The second half of each block is zeros.
    let mut half = pattern(1, 4096);
    half.chunks_mut(4096).for_each(|block| block[2048..].fill(0));
    write_synced(&c.mnt("vms/half"), &half);
    write_synced(&c.mnt("vms/noise"), &pattern(2, 4096));
    write_synced(&c.mnt("other"), &pattern(3, 2048));
    c.admin(&["clone", "/vms/half", "/vms/clone"]);
    let ask = |path: &str| c.json(&["what-if", "--encoding", "2+1", "--below", path]);
    wait_until("the counts", LONG, || number(&ask("/")["data_bytes"]) == 40.0 * MB);
    let forecast = ask("/vms");
    assert_eq!(number(&forecast["present_bytes"]), 96.0 * MB, "{forecast:#}");
    assert_eq!(forecast["sampled_extents"], 256);
    let told = c.admin(&["what-if", "--encoding", "4+2"]);
    for part in ["Data: 40", "(3.00 for each byte)", "With compression=lz4", "NOT POSSIBLE at present"] {
        assert!(told.contains(part), "{told}");
    }
    c.try_admin(&["what-if", "--encoding", "auto"]).refused(&["no encoding survives"]);
    c.try_admin(&["what-if", "--encoding", "7+7"]).refused(&["is not one of"]);
    c.try_admin(&["what-if", "--encoding", "2+1", "--lose", "1"]).refused(&["cannot be used with"]);

    let stored_with = |attributes: &[&str]| {
        c.admin(&[&["set-attr", "/vms"], attributes].concat());
        c.admin(&["encode", "--wait", "/vms"]);
        c.json(&["stat"])["coding"]["stored_bytes"].as_f64().unwrap_or(0.0)
    };
    let coded = stored_with(&["encoding=2+1"]);
    assert!(is_near(number(&forecast["coded_bytes"]), coded), "{coded}: {forecast:#}");
    assert_eq!(ask("/vms")["coded_chunks"], 4);
    assert_eq!(stored_with(&["encoding=none"]), 0.0);
    let compressed = stored_with(&["encoding=2+1", "compression=lz4"]);
    assert!(is_near(number(&forecast["compressed_bytes"]), compressed), "{compressed}: {forecast:#}");
    assert!(compressed < 0.85 * coded);
}

#[test]
fn stat_and_df_follow_the_cost_of_a_byte_and_health_keeps_room_for_writes() {
    let c = cluster("cost");
    write_synced(&c.mnt("vms/a"), &pattern(1, 8192));
    assert_eq!(c.json(&["stat"]).get("cost"), None);
    c.admin(&["set-attr", "/vms", "encoding=2+1"]);
    c.admin(&["encode", "--wait", "/vms"]);
    wait_until("the cost to fall", LONG, || {
        let cost = &c.json(&["stat"])["cost"];
        is_near(number(&cost["raw_bytes"]) / number(&cost["data_bytes"]), 1.5)
    });
    assert!(c.admin(&["stat"]).contains("\nCost: 1."));
    let df = |path: &str| {
        let found = nix::sys::statvfs::statvfs(&c.mnt(path)).unwrap();
        (found.blocks_available() * found.fragment_size()) as f64
    };
    wait_until("df to follow it", LONG, || is_near(df("vms") / df(""), 2.0));

    let warns = || c.try_admin(&["health"]).text.contains("NO_ROOM_FOR_WRITES");
    c.admin(&["set-config", "mds.encode.reserve=100"]);
    assert!(!warns());
    // This leaves room for 16 MB, and rewriting the coded data takes 32.
    write_synced(&c.mnt("filler"), &pattern(2, (df("") - 16.0 * MB) as usize / 4096));
    wait_until("the warning", LONG, warns);
    c.admin(&["set-config", "mds.encode.reserve=10"]);
    wait_until("the warning to end", LONG, || !warns());
}
