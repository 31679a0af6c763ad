//! What only a fixture at feature level 9 or higher holds: compressed and rebased bases, usage records, the audit log, a
//! witness and `per-domain`. Stored fixtures depend on the names and contents in this file.

use super::model::{assert_same_bytes, content};
use super::site::{SERVERS, Site};
use crate::common::{read, write_synced};
use serde_json::Value;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;

/// Above the seeds of level 7.
const SEED: u64 = 5_000_000;
const EXTENT: usize = 64 << 10;
const EXTENTS: usize = 36;
/// Where `disk` differs from its snapshot.
const LAST_WRITE: usize = EXTENT + 8192;
const BILLED: &str = "/billed";
const USAGE: &str = "volume usage /billed --from 2027-01-01";

/// Variables that set the clock of a program back, so that its usage records are old enough to be only in the file `usage`.
pub fn earlier_clock() -> Vec<(&'static str, String)> {
    let library = format!("/usr/lib/{}-linux-gnu/faketime/libfaketimeMT.so.1", std::env::consts::ARCH);
    assert!(Path::new(&library).exists(), "install libfaketime");
    let plain = ["FAKETIME_DONT_FAKE_MONOTONIC", "NO_FAKE_STAT"].map(|name| (name, "1".into()));
    [("LD_PRELOAD", library), ("FAKETIME", "-6h".into())].into_iter().chain(plain).collect()
}

/// Writes and deletes a volume in a site that runs by [`earlier_clock`], and restarts the site with the true one. Returns a
/// command and the closed records that it prints.
pub fn record_usage(site: &mut Site) -> (String, Value) {
    let mount = site.mount("writer", "");
    site.admin("set-config mds.usage.keep_days=3650").ok();
    site.admin(&format!("volume create {BILLED} 1M")).ok();
    let file = File::options().write(true).open(mount.join(&BILLED[1..])).expect("it opens");
    file.write_all_at(&content(SEED, EXTENT), 0).and_then(|()| file.sync_all()).expect("written");
    drop(file);
    let records = |site: &Site| site.json(USAGE)["records"].as_array().cloned().unwrap_or_default();
    site.wait("the write is recorded", |site| records(site).iter().any(|record| record["writes"] != 0));
    site.admin(&format!("volume delete {BILLED} --yes")).ok();
    site.unmount("writer");
    SERVERS.iter().for_each(|server| site.stop(server));
    site.variables.clear();
    SERVERS.iter().for_each(|server| site.start(server));
    site.wait_healthy();
    let has_part =
        |site: &Site, mds| fs::read(site.dir.0.join(mds).join("usage")).is_ok_and(|bytes| !bytes.is_empty());
    site.wait("the hour is closed and stored", |site| SERVERS[..3].iter().all(|mds| has_part(site, mds)));
    let closed = records(site);
    assert!(!closed.is_empty() && closed.iter().all(|record| record["complete"] == true), "{closed:?}");
    (USAGE.into(), serde_json::json!({ "records": closed }))
}

/// A third of the extents is rewritten, which pays for a rebase.
fn rewritten() -> impl Iterator<Item = (usize, Vec<u8>)> {
    (0..EXTENTS).step_by(3).map(|nth| (nth * EXTENT, content(SEED + 1 + nth as u64, EXTENT)))
}

fn last_write() -> (usize, Vec<u8>) {
    (LAST_WRITE, content(SEED + 100, 4096))
}

fn with(mut bytes: Vec<u8>, writes: impl IntoIterator<Item = (usize, Vec<u8>)>) -> Vec<u8> {
    writes.into_iter().for_each(|(at, data)| bytes[at..][..data.len()].copy_from_slice(&data));
    bytes
}

/// Creates `/NAME`. Its `disk` and the snapshot `one` have a compressed base, which is their second.
pub fn create(site: &mut Site, mount: &Path, name: &str) {
    let dir = mount.join(name);
    let run = |site: &Site, command: &str| _ = site.admin(&command.replace('@', name)).ok();
    let write = |(at, data): (usize, Vec<u8>)| {
        let file = File::options().write(true).open(dir.join("disk")).expect("it opens");
        file.write_all_at(&data, at as u64).and_then(|()| file.sync_all()).expect("written");
    };
    let fragment = |site: &Site| {
        site.json(&format!("explain /{name}/disk"))["chunks"][0]["coding"]["fragments"][0]["fragment"]
            .as_u64()
    };
    fs::create_dir_all(dir.join("stacked")).expect("created");
    run(site, "set-attr /@/stacked replicas=2:1 failure-domain=host per-domain=2 iops-limit-per-gb=77777");
    write_synced(&dir.join("stacked/file"), &content(SEED + 101, 5000));
    write_synced(&dir.join("disk"), &content(SEED, EXTENTS * EXTENT));
    run(site, "set-attr /@/disk encoding=2+1 compression=lz4");
    run(site, "encode /@/disk --wait");
    let first = fragment(site).expect("it is coded");
    rewritten().for_each(write);
    run(site, "snapshot create /@ one");
    write(last_write());
    run(site, "set-config mds.encode.after=0");
    site.wait("the disk has its second base", |site| fragment(site).is_some_and(|second| second != first));
    run(site, "set-config mds.encode.after=604800");
    verify(site, mount, name);
}

/// Commands about `/NAME` whose answers must stay.
pub fn questions(name: &str) -> [String; 2] {
    [format!("get-event --path /{name}/disk"), format!("get-attr /{name}/stacked")]
}

/// Verifies `/NAME`, and changes nothing.
pub fn verify(site: &Site, mount: &Path, name: &str) {
    let dir = mount.join(name);
    let snapshot = with(content(SEED, EXTENTS * EXTENT), rewritten());
    assert_same_bytes("the snapshot", &read(&dir.join(".snapshots/one/disk")), &snapshot);
    assert_same_bytes("the disk", &read(&dir.join("disk")), &with(snapshot, [last_write()]));
    assert_same_bytes("the stacked file", &read(&dir.join("stacked/file")), &content(SEED + 101, 5000));
    let space = &site.json(&format!("encode /{name}/disk"))["coding"];
    assert!(
        space["coded"] == 1 && space["stored_bytes"].as_u64() < space["data_bytes"].as_u64(),
        "{space:#}"
    );
}

pub fn set_witness(site: &mut Site) {
    site.admin("host set-witness 3").ok();
    verify_witness(site);
}

pub fn verify_witness(site: &mut Site) {
    site.wait("health finds a witness without two sites", |site| {
        site.admin("health").text.contains("SITE_LAYOUT")
    });
}
