//! `what-if` is asked, and then the servers are really killed.

use crate::common::{Cluster, pattern, read, wait_until, write_synced};
use serde_json::Value;
use std::collections::BTreeSet;
use std::time::Duration;

const LONG: Duration = Duration::from_secs(90);

fn number(value: &Value) -> u64 {
    value.as_u64().expect("a number")
}

fn named(forecast: &Value, fate: &str) -> BTreeSet<String> {
    let files = forecast["files"].as_array().expect("a list").iter().filter(|file| file["fate"] == fate);
    files.map(|file| file["path"].as_str().expect("a path").into()).collect()
}

/// The files that have a chunk in this state.
fn files_with(c: &Cluster, paths: &[String], state: &str) -> BTreeSet<String> {
    paths.iter().filter(|path| number(&c.json(&["get-attr", path])["chunks"][state]) > 0).cloned().collect()
}

fn sum_of(c: &Cluster, servers: &[u64], field: &str) -> u64 {
    let stat = c.json(&["stat"]);
    let those =
        stat["cs"].as_array().expect("a list").iter().filter(|cs| servers.contains(&number(&cs["cs"])));
    those.map(|cs| number(&cs[field])).sum()
}

/// Fragments that have a new server but can't be rebuilt: a base may get one between the deaths of two servers.
fn idle_targets(c: &Cluster, lost: &BTreeSet<String>) -> u64 {
    let fragments = |path: &String| c.json(&["explain", path])["chunks"][0]["coding"]["fragments"].take();
    let all = lost.iter().flat_map(|path| fragments(path).as_array().cloned().unwrap_or_default());
    all.filter(|fragment| !fragment["moving_to"].is_null()).count() as u64
}

#[test]
fn what_if_agrees_with_the_loss_of_a_host() {
    let c = Cluster::new("what-if");
    c.up_with(&["--mds", "1", "--cs", "5", "--shards", "1", "--capacity", "512M"]);
    c.down();
    // A rack with one host, which has two disks.
    for (cs, rack) in [(1, "hall.1.a"), (2, "hall.1.a"), (3, "hall.1.b"), (4, "hall.1.b"), (5, "hall.1.b")] {
        c.ok(&["configure-cs", "-r", &c.dir.path(&format!("cs{cs}")), "--location", rack]);
    }
    c.up();
    c.tolerate_silence();
    c.admin(&["set-config", "mds.balance.margin=0", "mds.encode.min_size=0"]);
    let (data, mut paths) = (pattern(7, 256), Vec::new());
    for (directory, attribute) in
        [("one", "replicas=1"), ("three", "replicas=3:2"), ("coded", "encoding=2+1")]
    {
        std::fs::create_dir(c.mnt(directory)).unwrap();
        c.admin(&["set-attr", &format!("/{directory}"), "chunk-size=1M", attribute]);
        for n in 0..20 {
            write_synced(&c.mnt(&format!("{directory}/{n}")), &data);
            paths.push(format!("/{directory}/{n}"));
        }
    }
    c.admin(&["encode", "--wait", "/coded"]);
    c.wait_healthy();
    // Sizes are known from the servers' reports.
    let ask = |more: &[&str]| c.json(&[&["what-if", "--lose", "a"], more].concat());
    wait_until("the servers' space", LONG, || number(&ask(&[])["copy_bytes"]) > 10 << 20);

    // The master logs its verdict on the cluster at a time of its own.
    let events = || -> Vec<String> {
        c.admin(&["get-event"])
            .lines()
            .filter(|line| !line.contains("The cluster is"))
            .map(String::from)
            .collect()
    };
    let before = events();
    let forecast = ask(&[]);
    assert_eq!(forecast["lost_cs"], serde_json::json!([1, 2]));
    assert_eq!((&forecast["fits"], &forecast["has_quorum"]), (&true.into(), &true.into()), "{forecast:#}");
    assert_eq!(
        (&forecast["rate_basis"], &ask(&["--rate", "1M"])["rate_basis"]),
        (&"assumed".into(), &"given".into())
    );
    let three = c.json(&["what-if", "--lose", "a", "3"]);
    assert!(three["fits"] == false && number(&three["without_server_bytes"]) > 0, "{three:#}");
    assert_eq!(c.json(&["what-if", "--lose", "a,3", "--add", "1G"])["fits"], true);
    let small = c.json(&["what-if", "--lose", "a,3", "--add", "4M"]);
    assert!(small["fits"] == false && number(&small["without_room_bytes"]) > 0, "{small:#}");
    assert!(!named(&c.json(&["what-if", "--lose", "1,2,3,4"]), "writes_stall").is_empty());
    let grown = c.json(&["what-if", "--add", "3x1G"]);
    assert!(number(&grown["allocatable_bytes"]) > number(&c.json(&["stat"])["fs"]["available_bytes"]));
    assert!(c.admin(&["what-if", "--lose", "hall"]).contains("no quorum"));
    c.try_admin(&["what-if", "--lose", "nowhere"]).refused(&["'nowhere' is no host"]);
    assert_eq!(events(), before, "it changes nothing");

    let (lost, waiting) = (named(&forecast, "lost"), named(&forecast, "writes_wait"));
    assert!(!lost.is_empty() && lost.len() + waiting.len() == number(&forecast["affected_files"]) as usize);
    let keeps_one = |path: &&String| {
        let explained = c.json(&["explain", path]);
        let replicas = explained["chunks"][0]["replicas"].as_array().expect("a list");
        !path.starts_with("/one") && replicas.iter().filter(|replica| number(&replica["cs"]) > 2).count() == 1
    };
    assert_eq!(&paths.iter().filter(keeps_one).cloned().collect::<BTreeSet<_>>() - &lost, waiting);
    let held = sum_of(&c, &[3, 4, 5], "replicas");
    c.kill_all(&["cs1", "cs2"]);
    wait_until("the loss to be seen", LONG, || c.admin(&["stat"]).contains("(3 avail"));
    assert_eq!(files_with(&c, &paths, "offline"), lost);
    // Those that were in use have their next replica already.
    assert!(files_with(&c, &paths, "blocked").is_subset(&waiting));

    c.admin(&["set-config", "mds.wd.offline_tout=2000"]);
    wait_until("the rebuild", LONG, || {
        let chunks = &c.json(&["stat"])["chunks"];
        number(&chunks["healthy"]) + number(&chunks["offline"]) == number(&chunks["total"])
            && chunks["replicating"] == 0
            && sum_of(&c, &[3, 4, 5], "replicas") - idle_targets(&c, &lost)
                == held + number(&forecast["copies"])
    });
    assert_eq!(files_with(&c, &paths, "offline"), lost);
    for path in paths.iter().filter(|path| !lost.contains(*path)) {
        assert!(read(&c.mnt(&path[1..])) == data, "{path}");
    }
}
