//! Usage records of a real cluster, from the command and from the API.

use crate::common::{Cluster, wait_until};
use crate::http_api::Api;
use crate::small_files::other;
use client::{Request, Volume};
use serde_json::Value;
use shards::Buf;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(120);
const DISK: &str = "/tenant/=a,\"b\"";

fn cluster(name: &str, mds: &str) -> Cluster {
    let c = Cluster::new(name);
    c.up_with(&["--mds", mds, "--cs", "1", "--shards", "1", "--replicas", "1", "--capacity", "512M"]);
    c
}

/// With a period that holds the test also at the turn of a month.
fn records(c: &Cluster, path: &str) -> Vec<Value> {
    c.json(&["volume", "usage", path, "--from", "1d"])["records"].as_array().expect("a list").clone()
}

/// Over all hours, because one may end during the test.
fn requests(records: &[Value]) -> [u64; 4] {
    let sum = |key| records.iter().map(|record| record[key].as_u64().expect("a number")).sum();
    ["reads", "writes", "read_bytes", "write_bytes"].map(sum)
}

fn work(volume: &Volume, reads: u64, writes: u64) {
    for block in 0..writes {
        volume
            .call(Request::Write { offset: block * 4096, data: Buf::from_slice(&[1; 4096]) })
            .expect("written");
    }
    (0..reads).for_each(|_| drop(volume.call(Request::Read { offset: 0, len: 8192 }).expect("read")));
}

#[test]
fn each_request_counts_once_across_a_failover_and_a_deletion() {
    let c = cluster("usage-records", "3");
    c.admin(&["volume", "create", DISK, "32M", "--parents"]);
    let client = other(&c);
    let expect = |reads: u64, writes: u64| {
        let expected = [reads, writes, reads * 8192, writes * 4096];
        wait_until(&format!("{expected:?} are recorded"), TIMEOUT, || {
            requests(&records(&c, DISK)) == expected
        });
    };
    let volume = Volume::open(&client, DISK, false).expect("opened");
    work(&volume, 7, 10);
    volume.close().expect("closed");
    expect(7, 10);

    let volume = Volume::open(&client, DISK, false).expect("opened");
    work(&volume, 3, 5);
    c.kill(&format!("mds{}", c.master()));
    work(&volume, 1, 2);
    volume.close().expect("closed");
    expect(11, 17);
    client.close().expect("closed");

    c.admin(&["volume", "delete", "-y", DISK]);
    std::fs::remove_dir(c.mnt("tenant")).expect("removed");
    let kept = records(&c, "/tenant");
    assert_eq!(requests(&kept), [11, 17, 11 * 8192, 17 * 4096]);
    let last = kept.last().expect("a record");
    assert!(last["path"] == DISK && last["size_bytes"] == 32 << 20 && last["complete"] == false, "{last}");

    let csv = c.admin(&["volume", "usage", "/tenant", "--from", "1d"]);
    let lines: Vec<&str> = csv.split_terminator("\r\n").collect();
    assert!(lines.len() == kept.len() + 1 && lines[0].starts_with("hour,path,id,size_bytes,"), "{csv}");
    let numbers = ["id", "size_bytes", "used_bytes", "snapshots_bytes", "reads", "writes"]
        .map(|key| last[key].to_string());
    let start =
        format!(r#"{},"/tenant/=a,""b""",{},"#, last["hour"].as_str().expect("a time"), numbers.join(","));
    assert!(lines[kept.len()].starts_with(&start), "{start}\n{csv}");

    assert!(records(&c, "/ten").is_empty());
    assert_eq!(c.admin(&["volume", "usage", "--from", "3d", "--to", "2d"]).lines().count(), 1);
    c.try_admin(&["volume", "usage", "--from", "2d", "--to", "3d"]).refused(&["must end after it begins"]);
    c.try_admin(&["volume", "usage", "--from", "2026-02-30"]).refused(&["is not a time"]);
}

#[test]
fn the_route_pages_the_records_and_shows_a_tenant_only_its_own() {
    let c = cluster("usage-route", "1");
    for path in ["/acme/a", "/acme/b", "/acme/sub/c", "/acme.raw", "/acme2/d"] {
        c.admin(&["volume", "create", path, "1M", "--parents"]);
    }
    let paths = |records: &[Value]| {
        let paths = records.iter().map(|record| record["path"].as_str().expect("a path").to_string());
        Vec::from_iter(paths.collect::<std::collections::BTreeSet<_>>())
    };
    wait_until("idle volumes have records", TIMEOUT, || paths(&records(&c, "/")).len() == 5);
    let api = Api::start(&c, &[]);
    let panel = c.admin(&["make-token", "--api", "--role", "client", "--read-only"]);
    let tenant = c.admin(&["make-token", "--api", "--role", "client", "--path", "/acme"]);
    let get = |token: &str, query: &str| api.call(token.trim(), &format!("GET /usage-records?{query}"));
    let paged = |token: &str, path: &str| {
        let mut all = Vec::new();
        let mut after = Some(String::new());
        while let Some(position) = after {
            let (status, page) = get(token, &format!("path={path}&from=1d&limit=2&after={position}"));
            assert_eq!(status, 200, "{page}");
            let records = page["records"].as_array().expect("a list");
            assert!(records.len() <= 2, "{page}");
            all.extend(records.iter().cloned());
            after = page["next"].as_str().map(String::from);
        }
        all
    };
    // A new hour may begin between two answers.
    wait_until("route and command agree", TIMEOUT, || {
        let csv = c.admin(&["volume", "usage", "--from", "1d"]);
        paged(&panel, "/") == records(&c, "/") && get(&panel, "from=1d&format=csv") == (200, csv.into())
    });
    assert_eq!(paths(&paged(&tenant, "/")), ["/a", "/b", "/sub/c"]);
    assert_eq!(paths(&paged(&tenant, "/sub")), ["/sub/c"]);
    assert!(paged(&tenant, "/acme2").is_empty());
    for bad in
        ["from=soon", "from=1d&to=2d", "format=xml", "after=x", "limit=0", "format=csv&limit=5", "path=/.."]
    {
        let (status, body) = get(&tenant, bad);
        assert_eq!((status, body["error"]["code"].as_str()), (400, Some("invalid_request")), "{bad}");
    }
}

#[test]
fn the_record_of_an_idle_volume_follows_it_to_another_tenant() {
    let c = cluster("usage-moves", "1");
    for path in ["/acme/a", "/acme/vm/b", "/bob/c"] {
        c.admin(&["volume", "create", path, "1M", "--parents"]);
    }
    let has_record = |path: &str| !records(&c, path).is_empty();
    wait_until("idle volumes have records", TIMEOUT, || has_record("/acme/a") && has_record("/acme/vm/b"));
    for name in ["a", "vm"] {
        std::fs::rename(c.mnt("acme").join(name), c.mnt("bob").join(name)).expect("moved");
    }
    wait_until("the records have moved", TIMEOUT, || has_record("/bob/a") && has_record("/bob/vm/b"));
}

#[test]
fn a_stall_counts_while_it_lasts() {
    let c = cluster("usage-stall", "1");
    c.admin(&["volume", "create", "/disk", "32M"]);
    let client = other(&c);
    let volume = Volume::open(&client, "/disk", false).expect("opened");
    work(&volume, 0, 1);
    c.kill("cs1");
    std::thread::scope(|scope| {
        scope.spawn(|| work(&volume, 0, 1));
        let has_stalled = |record: &Value| record["stalled_s"].as_f64() >= Some(1.0);
        wait_until("the stall is recorded", TIMEOUT, || records(&c, "/disk").iter().any(has_stalled));
        c.up_with(&[]);
    });
}
