//! `doctor` on a host without a cluster, and on a cluster that loses servers.

use crate::common::{Cluster, Dir, Ended, programs, run, run_command, skipped, wait_until};
use serde_json::Value;
use std::process::Command;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(20);

fn json(ended: &Ended) -> Value {
    serde_json::from_str(&ended.text).unwrap_or_else(|e| panic!("{e} in {}", ended.text))
}

/// Verdicts of a check, for the host or the cluster.
fn verdicts(found: &Value, of: &str, check: &str) -> Vec<String> {
    let parts = found["parts"].as_array().expect("parts").iter().filter(|part| part["of"] == of);
    let findings = parts.flat_map(|part| part["findings"].as_array().expect("findings"));
    let named = findings.filter(|finding| finding["check"] == check);
    named.map(|finding| finding["verdict"].as_str().expect("a word").to_string()).collect()
}

#[test]
fn a_host_without_a_cluster_is_looked_at() {
    let dir = Dir::on_disk("doctor-host");
    let (etc, disk) = (dir.path("etc"), dir.path(""));
    let ended = run("pstorage", &["--etc", &etc, "--json", "doctor", &disk]);
    // The test does not know this machine, but servers run on it, so these checks must pass.
    let found = json(&ended);
    for (check, verdict) in [("kernel", "ok"), ("io_uring", "ok"), ("file system", "ok")] {
        assert_eq!(verdicts(&found, "host", check), [verdict], "{check}: {found:#}");
    }
    for check in ["time service", "flush", "free space", "memory"] {
        assert_eq!(verdicts(&found, "host", check).len(), 1, "{check}: {found:#}");
    }
    assert_eq!(found["parts"].as_array().map(Vec::len), Some(1), "nobody asked for a cluster");
    assert_eq!(std::fs::read_dir(&disk).unwrap().count(), 0, "nothing is left on the disk");

    let shown = run("pstorage", &["--etc", &etc, "doctor", &disk]);
    assert_eq!(shown.code, ended.code);
    assert!(shown.text.contains("[ OK ] kernel: ") && shown.text.contains(" checks: "), "{}", shown.text);
    // A directory and a cluster that do not exist.
    let nowhere = run("pstorage", &["--etc", &etc, "doctor", &dir.path("nowhere")]);
    assert_eq!(nowhere.code, 2);
    assert!(nowhere.text.contains("[ERR ] disk") && nowhere.text.contains("nowhere"), "{}", nowhere.text);
    let unknown = run("pstorage", &["-c", "x", "--etc", &etc, "doctor"]);
    assert_eq!(unknown.code, 2);
    assert!(unknown.text.contains("found no metadata server"), "{}", unknown.text);
}

#[test]
fn io_uring_is_tried_because_no_setting_shows_a_seccomp_filter() {
    let dir = Dir::new("doctor-ring");
    if Command::new("strace").arg("-V").output().is_err() {
        return skipped("strace is not installed");
    }
    let mut strace = Command::new("strace");
    strace.args([
        "-f",
        "-qq",
        "-o",
        "/dev/null",
        "-e",
        "trace=io_uring_setup",
        "-e",
        "inject=io_uring_setup:error=EPERM",
    ]);
    let ended =
        run_command(strace.arg(programs().join("pstorage")).args(["--etc", &dir.path("etc"), "doctor"]));
    assert!(ended.text.contains("[ERR ] io_uring: servers and mounts can't start"), "{}", ended.text);
    assert_eq!(ended.code, 2);
}

#[test]
fn what_a_cluster_loses_is_found_and_what_it_has_is_not_blamed() {
    let c = Cluster { dir: Dir::on_disk("doctor") }; // In memory, it would blame the file system.
    c.up();
    c.wait_healthy();
    let look = || c.try_admin(&["--json", "doctor"]);
    let whole = look();
    let found = json(&whole);
    // Everything is on one machine and one disk, which is a warning but no error.
    assert_eq!((whole.code, &found["verdict"]), (1, &Value::from("warning")), "{found:#}");
    for check in
        ["master", "metadata servers", "chunk servers", "chunks", "replicas", "reach", "clocks", "versions"]
    {
        assert_eq!(verdicts(&found, "cluster", check), ["ok"], "{check}: {found:#}");
    }
    assert!(
        verdicts(&found, "cluster", "single point of failure").len() >= 2,
        "MDS and CS are on one host: {found:#}"
    );
    assert_eq!(verdicts(&found, "host", "service"), ["ok"; 6], "{found:#}");
    assert_eq!(verdicts(&found, "host", "address"), ["warning"; 6], "127.0.0.1: {found:#}");
    assert_eq!(verdicts(&found, "host", "shared disk"), ["warning"], "{found:#}");

    assert_eq!(verdicts(&found, "host", "mount"), ["ok"], "{found:#}");
    assert_eq!(verdicts(&found, "cluster", "health"), ["ok"], "{found:#}");
    c.kill("mount");
    wait_until("the mount is dead", TIMEOUT, || look().text.contains("dead: its pstorage-mount has exited"));
    crate::common::unmount_below(&c.dir.0);

    c.kill("cs2");
    wait_until("it is missed", TIMEOUT, || {
        verdicts(&json(&look()), "cluster", "chunk servers") == ["warning"]
    });
    assert!(verdicts(&json(&look()), "host", "service").contains(&"warning".to_string()));
    c.kill("mds3");
    wait_until("it is missed", TIMEOUT, || {
        verdicts(&json(&look()), "cluster", "metadata servers") == ["error"]
    });
    assert_eq!(look().code, 2);
    // With the majority gone there is no master to ask, but the host is still checked.
    c.kill("mds2");
    let found = json(&look());
    assert_eq!(verdicts(&found, "cluster", "master"), ["error"], "{found:#}");
    assert_eq!(verdicts(&found, "host", "service").len(), 6);
}
