//! Feature levels and the identity of a cluster, with real processes. `cargo xtask upgrade-test` does the same with the
//! programs of the last release.

use crate::common::{Bare, Cluster, Load, Running, run, wait_until};
use serde_json::Value;
use std::fs;
use std::time::Duration;

const OLDEST: u16 = wire::FeatureLevel::OLDEST.0;
const NEWEST: u16 = wire::FeatureLevel::NEWEST.0;

const LONG: Duration = Duration::from_secs(30);

fn control(dir: &str) -> Value {
    serde_json::from_str(&fs::read_to_string(format!("{dir}/control.json")).unwrap()).unwrap()
}

/// Makes a cluster begin at the oldest level. `dir` is that of its first metadata server, which was never started.
pub fn begin_at_oldest_level(dir: &str) {
    let mut control = control(dir);
    assert!(control["feature_level"] == NEWEST && control["format"] == NEWEST + 1, "{control}");
    (control["feature_level"], control["format"]) = (OLDEST.into(), (OLDEST + 1).into());
    fs::write(format!("{dir}/control.json"), control.to_string()).unwrap();
}

fn versions(b: &Bare) -> Value {
    serde_json::from_str(b.admin(&["--json", "upgrade"]).ok()).unwrap()
}

#[test]
fn finalizing_waits_for_all_servers_and_marks_their_directories() {
    let b = Bare::new("finalize");
    let (mds, cs, etc) = (b.dir.path("mds"), b.dir.path("cs"), b.dir.path("etc"));
    begin_at_oldest_level(&mds);
    let b = b.start();
    drop(b.start_cs());
    wait_until("it is missed", LONG, || versions(&b)["can_finalize"] == false);
    b.admin(&["upgrade", "--finalize"]).refused(&["CS#1", "is not connected", "Nothing was changed"]);
    assert_eq!(versions(&b)["feature_level"], OLDEST);
    let id = versions(&b)["cluster_id"].clone();
    assert_eq!(id.as_str().map(str::len), Some(32));
    for (dir, format) in [(&mds, OLDEST + 1), (&cs, OLDEST + 2)] {
        let control = control(dir);
        assert!(control["format"] == format && control["feature_level"] == OLDEST, "{control}");
    }

    let start = || Running::start("pstorage-csd", &["-r", &cs, "--etc", &etc]);
    let running = start();
    wait_until("it is back", LONG, || versions(&b)["can_finalize"] == true);
    assert!(b.admin(&["upgrade", "--finalize"]).ok().contains(&format!("feature level {NEWEST}, identity ")));
    for (dir, format) in [(&mds, NEWEST + 1), (&cs, NEWEST + 2)] {
        wait_until("the directory shows it", LONG, || control(dir)["format"] == format);
        assert_eq!((&control(dir)["feature_level"], &control(dir)["cluster_id"]), (&NEWEST.into(), &id));
    }
    drop(running);
    wait_until("it is missed", LONG, || versions(&b)["programs"][1]["protocol"].is_null());
    let _running = start();
    wait_until("it is let in", LONG, || versions(&b)["programs"][1]["protocol"] == NEWEST + 1);
    b.admin(&["upgrade", "--finalize"]).ok();
    assert_eq!(versions(&b)["cluster_id"], id);
}

#[test]
fn a_chunk_server_of_an_earlier_cluster_of_the_same_name_is_refused_and_leaves_no_trace() {
    let [earlier, c] = ["earlier", "same-name"].map(Cluster::new);
    let shape = ["--mds", "1", "--shards", "1", "--capacity", "512M"];
    earlier.up_with(&shape);
    Load::new(&earlier.mnt("file")).step();
    earlier.down();
    c.up_with(&shape);
    assert_eq!(c.json(&["upgrade"])["feature_level"], NEWEST);
    let mut load = Load::new(&c.mnt("file"));
    load.step();
    let pids = ["cs1", "cs2", "cs3"].map(|name| c.pid(name) as i32);

    // It runs on a host that has joined the new cluster, so its key is good.
    let old = earlier.dir.path("cs1");
    fs::write(format!("{old}/incarnation"), "1000").unwrap();
    let before = control(&old);
    run("pstorage-csd", &["-r", &old, "--etc", &c.dir.path("etc")]).refused(&[
        "different clusters of the same name",
        "Nothing was changed",
        "make-cs",
    ]);
    assert_eq!(control(&old), before);
    assert!(pids.into_iter().all(pstorage_tests::real::is_running), "no server was expelled");
    load.step();
    load.verify(&c.mnt("file"));
    c.check();
}
