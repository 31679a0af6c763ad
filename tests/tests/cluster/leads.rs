//! The lead follows the writer, with real processes. Each of three hosts is a UTS namespace with a metadata server and a
//! chunk server, and a guest moves between their mounts.

use crate::common::{pattern, programs};
use crate::compat::site::{Site, isolated};
use nix::sched::{CloneFlags, unshare};
use shards::sim::Rng;
use std::fs::File;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

const CHUNK_BYTES: u64 = 64 << 20;
const DEFAULT_CHUNKS: usize = 160;
const WRITES_PER_ROUND: u64 = 200;

/// The processes that this thread starts from now on run on this host.
fn enter_host(number: usize) {
    unshare(CloneFlags::CLONE_NEWUTS).expect("a UTS namespace");
    nix::unistd::sethostname(format!("host{number}")).expect("the namespace is ours");
}

fn three_hosts(name: &str) -> (Site, Vec<PathBuf>) {
    let mut site = Site::new(name, &programs());
    let password = site.path("password");
    std::fs::write(&password, "the password of the cluster\n").unwrap();
    let mut mounts = Vec::new();
    for n in 1..=3 {
        enter_host(n);
        let mds = format!("mds{n}");
        let how = if n == 1 { format!("make-mds -I --password-file {password}") } else { "add-mds".into() };
        site.admin(&format!("{how} -a 127.0.0.1:25{n}0 -r {}", site.path(&mds))).ok();
        site.start(&mds);
        site.wait("the metadata server votes", |site| site.stat()["mds"][n - 1]["voter"] == true);
        let cs = format!("cs{n}");
        site.admin(&format!(
            "make-cs -a 127.0.0.1 -r {} --shards 1 --capacity 8G --journal-size 32M",
            site.path(&cs)
        ))
        .ok();
        site.start(&cs);
        mounts.push(site.mount(&format!("mnt{n}"), ""));
    }
    site.admin("set-attr / replicas=3:2 failure-domain=disk").ok();
    site.wait_healthy();
    (site, mounts)
}

fn metric(server: &str, name: &str) -> u64 {
    let mut stream = TcpStream::connect(Site::metrics_address(server)).unwrap();
    stream.write_all(b"GET /metrics HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n").unwrap();
    let mut text = String::new();
    stream.read_to_string(&mut text).unwrap();
    let lines = text.lines().filter(|line| line.starts_with(name));
    lines.map(|line| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap()).sum()
}

/// Uses the first block of each chunk of a thin disk.
struct Guest {
    disk: File,
    /// The seed of each block's pattern.
    seeds: Vec<u64>,
    rng: Rng,
    longest_write: Duration,
}

fn open_disk(mount: &Path) -> File {
    let mut options = File::options();
    options.read(true).write(true).create(true).custom_flags(libc::O_DIRECT).open(mount.join("disk")).unwrap()
}

impl Guest {
    fn install(mount: &Path, chunks: usize) -> Guest {
        let disk = open_disk(mount);
        disk.set_len(chunks as u64 * CHUNK_BYTES).unwrap();
        let mut guest =
            Guest { disk, seeds: vec![0; chunks], rng: Rng::new(1), longest_write: Duration::ZERO };
        (0..chunks).rev().for_each(|index| guest.write(index));
        guest
    }

    fn move_to(self, mount: &Path) -> Guest {
        drop(self.disk);
        Guest { disk: open_disk(mount), longest_write: Duration::ZERO, ..self }
    }

    fn write(&mut self, index: usize) {
        self.seeds[index] = self.rng.below(1 << 32);
        let began = Instant::now();
        self.disk.write_all_at(&pattern(self.seeds[index], 1), index as u64 * CHUNK_BYTES).unwrap();
        self.longest_write = self.longest_write.max(began.elapsed());
    }

    fn verify(&self, index: usize) {
        let mut block = vec![0; 4096];
        self.disk.read_exact_at(&mut block, index as u64 * CHUNK_BYTES).unwrap();
        assert!(block == pattern(self.seeds[index], 1), "chunk {index} has other contents");
    }

    /// Makes scattered writes, and returns the percentage that this server has taken as their primary.
    fn round(&mut self, cs: &str) -> u64 {
        let before = metric(cs, "pstorage_cs_writes_total");
        for _ in 0..WRITES_PER_ROUND {
            let index = self.rng.below(self.seeds.len() as u64) as usize;
            self.verify(index);
            self.write(index);
        }
        (metric(cs, "pstorage_cs_writes_total") - before) * 100 / WRITES_PER_ROUND
    }

    fn work_until_local(&mut self, site: &mut Site, cs: &str) {
        let began = Instant::now();
        site.wait("nine tenths of the writes are local", |_| self.round(cs) >= 90);
        println!(
            "{cs}: nine tenths after {:.1?}; the longest write took {:.1?}",
            began.elapsed(),
            self.longest_write
        );
    }
}

/// The disk has 10 GiB, and with `CHUNKS=16384` 1 TiB.
#[test]
fn the_writes_of_a_guest_that_has_moved_go_to_a_primary_on_its_new_host() {
    let chunks =
        std::env::var("CHUNKS").map_or(DEFAULT_CHUNKS, |text| text.parse().expect("CHUNKS is a number"));
    isolated(|| {
        let (mut site, mounts) = three_hosts("leads");
        let mut guest = Guest::install(&mounts[0], chunks).move_to(&mounts[1]);
        assert!(guest.round("cs2") < 60, "the writes begin remote");
        guest.work_until_local(&mut site, "cs2");
        let has_moved_leads = |mds: &&str| metric(mds, "pstorage_cluster_lead_moves_total") > 0;
        let master = ["mds1", "mds2", "mds3"].into_iter().find(has_moved_leads).expect("the master counts");

        let mut guest = guest.move_to(&mounts[2]);
        assert!(guest.round("cs3") < 60, "the writes are remote again");
        site.kill(&[master]);
        guest.work_until_local(&mut site, "cs3");
        site.start(master);
        site.wait_healthy();
        // Some chunks have had no request since their lead moved, so their servers still have the old set. Comparing
        // the replicas of a larger disk would take minutes.
        if chunks <= DEFAULT_CHUNKS {
            site.admin("check").ok();
        }
        (0..chunks).for_each(|index| guest.verify(index));
    });
}
