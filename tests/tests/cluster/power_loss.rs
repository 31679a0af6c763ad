//! Real servers on a disk that loses unsynced data, and that damages, loses, misdirects and refuses writes
//! (`tests/src/lossy_disk.rs`): nothing acknowledged is lost, nothing damaged is returned.

use crate::common::{Cluster, Dir, Load, Running, pattern, programs, read, wait_until, write_synced};
use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Mutex;
use std::time::Duration;

/// A cluster that is completely on a lossy disk: journals, data, and the metadata servers' logs and snapshots.
struct Lossy {
    cluster: Option<Cluster>,
    dir: Dir,
    // This process ends when the disk is unmounted.
    _disk: Running,
}

/// One cluster at a time: programs that a test starts close inherited files on the mounts of both, and wait for both.
static ALONE: Mutex<()> = Mutex::new(());

const SERVERS: [&str; 6] = ["cs1", "cs2", "cs3", "mds1", "mds2", "mds3"];

impl Lossy {
    fn new(name: &str) -> Lossy {
        let dir = Dir::new(name);
        let mount = dir.0.join("disk");
        fs::create_dir(&mount).expect("a directory can be made");
        let disk = Command::new(programs().join("lossy-disk")).arg(&mount).stdin(Stdio::null()).spawn();
        let disk = Running(disk.expect("lossy-disk is built"));
        wait_until("the disk to be mounted", Duration::from_secs(10), || mount.join(".control").exists());
        let cluster = Cluster { dir: Dir(mount.join("cluster")) };
        fs::create_dir(&cluster.dir.0).expect("a directory can be made");
        let lossy = Lossy { cluster: Some(cluster), dir, _disk: disk };
        lossy.c().up_with(&["--shards", "1", "--capacity", "1G"]);
        // Nobody syncs the files with the process ids.
        lossy.command("sync cluster/run/");
        // Small chunks, so that files have several.
        lossy.c().admin(&["set-attr", "/", "chunk-size=1M"]);
        lossy
    }

    fn c(&self) -> &Cluster {
        self.cluster.as_ref().expect("it is there until the end")
    }

    fn command(&self, line: &str) {
        fs::write(self.dir.0.join("disk/.control"), line).unwrap_or_else(|e| panic!("{line}: {e}"));
    }
}

impl Drop for Lossy {
    fn drop(&mut self) {
        self.cluster = None;
        let _ = Command::new("umount").arg("-l").arg(self.dir.0.join("disk")).status();
    }
}

/// Fails if the file does not hold the pattern of this seed, and says what it holds instead.
fn assert_holds(path: &Path, seed: u64, blocks: usize) {
    let (found, written) = (read(path), pattern(seed, blocks));
    if found == written {
        return;
    }
    let there: Vec<&[u8]> = found.chunks(4096).collect();
    let differs = |(n, block): &(usize, &[u8])| there.get(*n) != Some(block);
    let wrong: Vec<usize> = written.chunks(4096).enumerate().filter(differs).map(|(n, _)| n).collect();
    let first = wrong.first().copied().unwrap_or(blocks);
    let what = match there.get(first) {
        None => "nothing".to_string(),
        Some(block) if block.iter().all(|&byte| byte == 0) => "zeros".into(),
        Some(block) => {
            let other = (0..200).find(|seed| pattern(*seed, blocks).chunks(4096).any(|b| b == *block));
            other.map_or("unknown bytes".into(), |seed| format!("a block of pattern {seed}"))
        }
    };
    panic!(
        "{}, {} bytes: {} of {blocks} blocks are not of pattern {seed}, the first at {}, which holds {what}",
        path.display(),
        found.len(),
        wrong.len(),
        first * 4096
    );
}

#[test]
fn all_servers_lose_power_and_nothing_acknowledged_is_lost() {
    let _alone = ALONE.lock().unwrap_or_else(|e| e.into_inner());
    let lossy = Lossy::new("power");
    let c = lossy.c();
    let mut load = Load::new(&c.mnt("load"));
    for round in 0..4u64 {
        write_synced(&c.mnt(&format!("image{round}")), &pattern(100 + round, 700));
        // Another process has writes under way when the power fails.
        let mut noise = Command::new("dd")
            .args(["if=/dev/urandom", "bs=48k", "count=100000", "oflag=dsync", "status=none"])
            .arg(format!("of={}", c.mnt("noise").display()))
            .stderr(Stdio::null())
            .spawn()
            .expect("dd runs");
        load.run_for(Duration::from_millis(600 + 150 * round));
        c.kill_all(&SERVERS);
        lossy.command(&format!("lose {round}"));
        c.up_with(&[]);
        lossy.command("sync cluster/run/");
        let _ = noise.kill();
        noise.wait().expect("it was started");
        c.wait_healthy();
        load.verify(&c.mnt("load"));
        assert_holds(&c.mnt(&format!("image{round}")), 100 + round, 700);
    }
    for round in 0..4u64 {
        assert_holds(&c.mnt(&format!("image{round}")), 100 + round, 700);
    }
    c.check();
}

#[test]
fn a_bad_disk_under_one_server_costs_repairs_and_never_data() {
    let _alone = ALONE.lock().unwrap_or_else(|e| e.into_inner());
    let lossy = Lossy::new("baddisk");
    let c = lossy.c();
    c.admin(&["set-config", "cs.scrub.period=0"]);
    let mut images = Vec::new();
    let mut write_image = || {
        let seed = images.len() as u64 + 1;
        let path = c.mnt(&format!("image{seed}"));
        write_synced(&path, &pattern(seed, 1024));
        images.push((path, seed));
        images.iter().for_each(|(path, seed)| assert_holds(path, *seed, 1024));
    };
    for silent in ["lost 8 2", "misdirect 4 1", "flip 6 1"] {
        lossy.command(&format!("fault write {silent} cs2/shard-000/data"));
        write_image();
    }
    // The damage must be found now: the next faults take the server out, and its backfill would cover the damage.
    wait_until("the damage to be reported", Duration::from_secs(60), || {
        write_image();
        c.try_admin(&["check", "--repair"]);
        c.admin(&["get-event"]).contains("CS#2 has reported hard error")
    });
    for loud in ["any stall-700 5 3 cs2/shard-000/", "write eio 1 1 cs2/shard-000/data"] {
        lossy.command(&format!("fault {loud}"));
        write_image();
    }
    // Small writes too: their write-back meets the remaining faults and a full disk. (A large write would get an
    // error.) New data would be refused, so the load writes all its blocks once before.
    let mut load = Load::new(&c.mnt("load"));
    (0..64).for_each(|_| load.step());
    lossy.command("fault write enospc 2 0 cs2/shard-000/data");
    load.run_for(Duration::from_secs(3));
    lossy.command("mend");
    // A server has ended itself if its disk failed a write.
    c.up_with(&[]);
    images.iter().for_each(|(path, seed)| assert_holds(path, *seed, 1024));
    load.verify(&c.mnt("load"));
    c.repair();
    load.close();
    // Repaired data must be whole on the disk, without help from other replicas.
    c.down();
    c.up_with(&[]);
    c.wait_healthy();
    c.check();
    images.iter().for_each(|(path, seed)| assert_holds(path, *seed, 1024));
    load.verify(&c.mnt("load"));
}
