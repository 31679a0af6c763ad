//! What forks and new chunks cost, counted on real processes. `PROGRAMS=DIR` counts those of another release.

use crate::common::{pattern, programs, wait_until};
use crate::compat::site::{Site, isolated};
use crate::metrics::{scrape, sum};
use std::fs::File;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

const CHUNK_BYTES: u64 = 64 << 20;
const GUESTS: u64 = 16;
const CHUNKS: u64 = 32;
const SERVERS: [&str; 4] = ["mds1", "cs1", "cs2", "cs3"];

/// Returns the directory `/disks` in a mount too.
fn cluster(name: &str) -> (Site, PathBuf) {
    let mut site = Site::new(name, &std::env::var_os("PROGRAMS").map_or_else(programs, PathBuf::from));
    site.admin(&format!("make-mds -I -a 127.0.0.1:2510 -r {}", site.path("mds1"))).ok();
    site.shrink_journal("mds1");
    site.start("mds1");
    site.wait("the metadata server votes", |site| site.stat()["mds"][0]["voter"] == true);
    for cs in &SERVERS[1..] {
        let sizes = "--shards 1 --capacity 8G --journal-size 32M";
        site.admin(&format!("make-cs -a 127.0.0.1 -r {} {sizes}", site.path(cs))).ok();
        site.start(cs);
    }
    site.wait("all servers are active", |site| site.stat().to_string().matches("\"active\"").count() >= 3);
    site.admin("set-attr / replicas=3:2 failure-domain=disk").ok();
    let disks = site.mount("mnt1", "").join("disks");
    std::fs::create_dir(&disks).unwrap();
    (site, disks)
}

fn open_disk(dir: &Path, guest: u64) -> File {
    let path = dir.join(guest.to_string());
    let mut options = File::options();
    let disk = options.read(true).write(true).create(true).custom_flags(libc::O_DIRECT).open(path).unwrap();
    disk.set_len(100 << 30).unwrap();
    disk
}

fn block(round: u64, guest: u64, index: u64) -> Vec<u8> {
    pattern(round << 32 | guest << 16 | index, 1)
}

/// Each guest writes one block to each of its chunks, scattered and one at a time.
fn write_all(disks: &[File], round: u64) {
    std::thread::scope(|scope| {
        for (guest, disk) in (0..).zip(disks) {
            scope.spawn(move || {
                for index in (0..CHUNKS).map(|nth| (nth * 13 + guest) % CHUNKS) {
                    disk.write_all_at(&block(round, guest, index), index * CHUNK_BYTES).unwrap();
                }
            });
        }
    });
}

fn verify(dir: &Path, round: u64, guest: u64, chunks: u64) {
    let disk = File::open(dir.join(guest.to_string())).unwrap();
    let mut read = vec![0; 4096];
    for index in 0..chunks {
        disk.read_exact_at(&mut read, index * CHUNK_BYTES).unwrap();
        assert!(read == block(round, guest, index), "chunk {index} of guest {guest} in {}", dir.display());
    }
}

fn chunk_count(site: &Site) -> u64 {
    site.stat()["chunks"]["total"].as_u64().expect("stat counts the chunks")
}

/// Returns the log entries for each chunk that the work has added.
fn count(site: &Site, what: &str, work: impl FnOnce()) -> f64 {
    let counters = || {
        let sample = || scrape(Site::metrics_address("mds1").parse().unwrap());
        // A server repeats its last metrics for a while, and those may be from before the work.
        let uptime = || sum(&sample(), "pstorage_mds_uptime_seconds", "");
        let stale = uptime();
        wait_until("new metrics", Duration::from_secs(30), || uptime() > stale);
        let samples = sample();
        ["pstorage_mds_raft_last_index", "pstorage_mds_requests_total"].map(|name| sum(&samples, name, ""))
    };
    let chunks = chunk_count(site) + GUESTS * CHUNKS;
    let before = counters();
    work();
    let after = counters();
    assert_eq!(chunk_count(site), chunks);
    let [entries, requests] = [0, 1].map(|n| (after[n] - before[n]) / (GUESTS * CHUNKS) as f64);
    assert!(entries > 0.0, "{what}: the counters have not moved");
    println!("{what}: {entries:.2} log entries, {requests:.2} requests to the master");
    entries
}

#[test]
fn a_fork_of_sixteen_guests_takes_at_most_one_log_entry() {
    isolated(|| {
        let (mut site, dir) = cluster("forks");
        let open_all = || (0..GUESTS).map(|guest| open_disk(&dir, guest)).collect::<Vec<_>>();
        let mut disks = Vec::new();
        count(&site, "a new chunk, with the creation of the disks", || {
            disks = open_all();
            write_all(&disks, 0);
        });
        let entries = count(&site, "a fork of a running guest, with the snapshot", || {
            site.admin("snapshot create /disks 0").ok();
            write_all(&disks, 1);
        });
        assert!(entries <= 1.0, "{entries}");

        drop(disks);
        site.wait("the leases are given back", |site| {
            site.stat()["clients"].as_array().unwrap().iter().all(|client| client["leases"] == 0)
        });
        site.admin("snapshot create /disks 1").ok();
        let disks = open_all();
        let entries = count(&site, "a fork of a guest that starts", || write_all(&disks, 2));
        assert!(entries <= 1.0, "{entries}");

        drop(disks);
        site.kill(&SERVERS);
        SERVERS.iter().for_each(|server| site.start(server));
        let dir = site.mount("mnt2", "").join("disks");
        for (round, dir) in (0..).zip([dir.join(".snapshots/0"), dir.join(".snapshots/1"), dir]) {
            (0..GUESTS).for_each(|guest| verify(&dir, round, guest, CHUNKS));
        }
    });
}

#[test]
fn chunks_that_were_allocated_ahead_stay_in_no_file_snapshot_or_quota() {
    const WRITTEN: u64 = 201;
    isolated(|| {
        let (mut site, dir) = cluster("spares");
        let fill = |guest| {
            let disk = open_disk(&dir, guest);
            (0..WRITTEN)
                .for_each(|index| disk.write_all_at(&block(0, guest, index), index * CHUNK_BYTES).unwrap());
            disk
        };
        let resting = fill(0);
        site.wait("only the written chunks are left", |site| chunk_count(site) == WRITTEN);
        drop(resting);
        drop(fill(1));
        site.admin("snapshot create /disks s").ok();
        assert_eq!(chunk_count(&site), 2 * WRITTEN);
        site.admin("set-attr /disks quota=1T").ok();
        let _with_quota = fill(2);
        assert_eq!(chunk_count(&site), 3 * WRITTEN);
        (0..3).for_each(|guest| verify(&dir, 0, guest, WRITTEN));
    });
}
