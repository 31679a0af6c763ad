//! The space that chunk servers count, as commands, mounts, the API and the metrics show it.

use crate::common::{Cluster, Running, pattern, wait_until};
use crate::http_api::Api;
use crate::metrics::{address, scrape};
use crate::small_files::other;
use crate::volumed::cluster;
use client::{Request, Volume};
use serde_json::{Value, json};
use shards::Buf;
use std::fs::{self, File};
use std::net::TcpStream;
use std::os::unix::fs::MetadataExt;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(120);
const KIB: u64 = 1 << 10;

fn write(offset_kib: u64, len_kib: u64) -> Request {
    Request::Write {
        offset: offset_kib * KIB,
        data: Buf::from_slice(&pattern(offset_kib, len_kib as usize / 4)),
    }
}

fn discard(offset_kib: u64, len_kib: u64) -> Request {
    Request::Zero { offset: offset_kib * KIB, len: len_kib * KIB }
}

/// Opens a volume, makes the requests, and closes it.
fn change(c: &Cluster, path: &str, requests: impl IntoIterator<Item = Request>) {
    let volume = Volume::open(&other(c), path, false).expect("opened");
    requests.into_iter().for_each(|request| drop(volume.call(request).expect("done")));
    volume.close().expect("closed");
}

/// Fills the first four chunks, backwards: a writer that goes forwards gets further chunks ahead.
fn fill(c: &Cluster, path: &str) {
    c.admin(&["volume", "create", path, "32M", "--parents"]);
    change(c, path, (0..4).rev().map(|chunk| write(chunk * 1024, 1024)));
}

fn space_in(facts: &Value) -> Value {
    json!(["used_bytes", "own_bytes", "shared_bytes", "snapshots_bytes"].map(|key| &facts[key]))
}

fn space([used, own, snapshots]: [u64; 3]) -> Value {
    json!([used, own, used - own, snapshots].map(|kib| kib * KIB))
}

/// Waits for the used, own and snapshots' KiB in `volume list`, `snapshot list` and `du`.
fn expect(c: &Cluster, path: &str, kib: [u64; 3]) {
    let du =
        || File::open(c.mnt(&path[1..])).and_then(|file| file.metadata()).map(|found| found.blocks() * 512);
    wait_until(&format!("{path} has {kib:?} KiB"), TIMEOUT, || {
        space_in(&c.json(&["volume", "list", path])["volumes"][0]) == space(kib)
            && c.json(&["snapshot", "list", path])["snapshots_bytes"] == kib[2] * KIB
            && du().is_ok_and(|bytes| bytes == kib[0] * KIB)
    });
}

fn quota_used(c: &Cluster, directory: &str) -> Value {
    c.json(&["get-attr", directory])["quota-used"].take()
}

#[test]
fn all_reports_have_the_exact_space_through_snapshots_clones_and_a_kill() {
    // Declared before the cluster, so that it is dropped after it, when the mount is stopped.
    let master;
    let c = cluster("counted-space", "1");
    fill(&c, "/template");
    expect(&c, "/template", [4096, 4096, 0]);
    change(&c, "/template", [write(8192, 4), discard(0, 512)]);
    expect(&c, "/template", [3648, 3648, 0]);
    c.admin(&["snapshot", "create", "/template", "one"]);
    expect(&c, "/template", [3648, 0, 0]);
    change(&c, "/template", [write(1024, 128), discard(2048, 1024)]);
    expect(&c, "/template", [2624, 128, 1152]);
    c.admin(&["snapshot", "delete", "--erase", "/template", "one"]);
    expect(&c, "/template", [2624, 2624, 0]);

    fs::create_dir(c.mnt("vms")).expect("made");
    c.admin(&["clone", "/template", "/vms/a"]);
    c.admin(&["clone", "/template", "/vms/b"]);
    expect(&c, "/vms/a", [2624, 0, 0]);
    change(&c, "/vms/a", [write(3072, 64)]);
    expect(&c, "/vms/a", [2624, 64, 0]);
    c.admin(&["snapshot", "create", "/vms", "all"]);
    // The server is killed before it has had the time to report this.
    change(&c, "/vms/a", [write(3072, 128)]);
    c.kill_all(&["mds1", "cs1", "mount"]);
    c.up_with(&[]);
    let last = [2624, 128, 64];
    expect(&c, "/vms/a", last);
    expect(&c, "/vms/b", [2624, 0, 0]);
    assert!(c.admin(&["snapshot", "list", "/vms"]).ends_with("Only snapshots keep 64.0KB.\n"));

    let api = Api::start(&c, &[]);
    let token = c.admin(&["make-token", "--api", "--role", "client"]);
    let get = |route: &str| api.call(token.trim(), &format!("GET {route}")).1;
    assert_eq!(space_in(&get("/volumes?path=/vms")["volumes"][0]), space(last));
    assert_eq!(space_in(&get("/usage?path=/vms")), space([2 * 2624, 128, 64]));

    c.kill("mds1");
    let metrics = address();
    let options = ["-r", &c.dir.path("mds1"), "--etc", &c.dir.path("etc"), "--metrics", &metrics.to_string()];
    master = Running::start("pstorage-mdsd", &options);
    fs::write(c.dir.path("run/mds1.pid"), master.0.id().to_string()).expect("'local down' can stop it");
    wait_until("the metrics are served", TIMEOUT, || TcpStream::connect(metrics).is_ok());
    c.wait_healthy();
    wait_until("the metrics agree", TIMEOUT, || {
        let samples = scrape(metrics);
        let gauge = |name| {
            let name = format!("pstorage_cluster_volume_{name}_bytes{{");
            let found = samples.iter().find(|(key, _)| key.starts_with(&name) && key.contains("\"/vms/a\""));
            found.map(|(_, bytes)| *bytes as u64)
        };
        ["used", "own", "snapshots"].map(gauge) == last.map(|kib| Some(kib * KIB))
    });
}

#[test]
fn a_trimmed_disk_gives_its_quota_back() {
    let c = cluster("trimmed-quota", "1");
    fill(&c, "/tenant/disk");
    c.admin(&["set-attr", "/tenant", "quota=4M"]);
    wait_until("the quota is used up", TIMEOUT, || quota_used(&c, "/tenant") == 4096 * KIB);
    // No single discard covers a chunk.
    change(&c, "/tenant/disk", (0..8).map(|half| discard(half * 512, 512)));
    wait_until("the quota is free", TIMEOUT, || quota_used(&c, "/tenant") == 0);
    change(&c, "/tenant/disk", [write(16 * 1024, 1024)]);
    expect(&c, "/tenant/disk", [1024, 1024, 0]);
}

#[test]
fn trimming_shared_chunks_whole_forks_nothing() {
    let c = cluster("trimmed-clone", "1");
    let chunks = || c.json(&["stat"])["chunks"]["total"].take();
    fill(&c, "/template");
    c.admin(&["clone", "/template", "/clone"]);
    let clone = Volume::open(&other(&c), "/clone", false).expect("opened");
    for chunk in 0..3 {
        clone.call(discard(chunk * 1024, 1024)).expect("discarded");
        assert_eq!(chunks(), 4);
    }
    clone.close().expect("closed");
    expect(&c, "/clone", [1024, 0, 0]);
    expect(&c, "/template", [4096, 3072, 0]);
    let [template, clone] = ["template", "clone"].map(|name| crate::common::read(&c.mnt(name)));
    assert!(template[..1 << 20] == pattern(0, 256) && template[3 << 20..] == clone[3 << 20..]);
    assert!(clone[..3 << 20].iter().all(|byte| *byte == 0));
}
