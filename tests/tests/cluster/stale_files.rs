//! One file of one chunk server is zeroed, truncated or a few seconds old: no read is wrong and nothing panics. The
//! server heals, or exits with the reason and the remedy.

use crate::common::{Cluster, Running, halt, is_healthy, pattern, programs, read, wait_until, write_synced};
use crate::errors::wait_for_checkpoint;
use pstorage_tests::real::is_running;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::process::{Command, Stdio};
use std::time::Duration;

const FILES: [&str; 14] = [
    "data",
    "index",
    "maps",
    "checksums",
    "units",
    "shares",
    "deltas",
    "bases",
    "links",
    "pairs",
    "journal",
    "store",
    "scrub",
    "port",
];
const LONG: Duration = Duration::from_secs(60);
const MIB: usize = 1 << 20;

#[derive(Clone, Copy, Debug)]
pub enum Fault {
    Zeroed,
    Truncated,
    Old,
}

impl Fault {
    /// What becomes of a file with these contents, which had `old` ones a few seconds ago.
    pub fn spoil(self, whole: &[u8], old: &[u8]) -> Vec<u8> {
        match self {
            Fault::Zeroed => vec![0; whole.len()],
            Fault::Truncated => whole[..whole.len() / 3].to_vec(),
            Fault::Old => old.to_vec(),
        }
    }
}

#[derive(PartialEq, Debug)]
pub enum Fate {
    Healed,
    Exited,
}

fn survive(name: &str, fault: Fault) -> Fate {
    let case = format!("{name} {fault:?}");
    let c = Cluster::new(&format!("stale-{name}-{fault:?}").to_lowercase());
    c.up_with(&["--mds", "1", "--shards", "1", "--capacity", "512M", "--journal-size", "8M"]);
    c.tolerate_silence();
    // With so many chunks, the server is the primary of some and a secondary of others.
    c.admin(&["set-attr", "/", "chunk-size=1M", "keep-together=off"]);
    let mut image = pattern(1, 12 * 256);
    image.chunks_mut(MIB).for_each(|chunk| chunk[MIB / 2..].fill(0));
    write_synced(&c.mnt("image"), &[]);
    let file = File::options().write(true).open(c.mnt("image")).unwrap();
    file.set_len(image.len() as u64).unwrap();
    for at in (0..image.len()).step_by(MIB) {
        file.write_all_at(&image[at..at + MIB / 2], at as u64).unwrap();
    }
    file.sync_all().unwrap();
    wait_for_checkpoint(&c);
    let path = c.dir.path(&format!("cs1/shard-000/{name}"));
    halt(c.pid("cs1"));
    let old = fs::read(&path).unwrap_or_default();
    c.signal("cs1", "-CONT");
    // Large and small writes into holes, where a stale map page means zeros. Every fourth chunk is also overwritten,
    // which the CRCs of its blocks would reveal by themselves.
    for chunk in (0..image.len()).step_by(MIB) {
        let writes = [(128, 16), (200, 2), (0, 32), (40, 1)];
        for (block, count) in writes.into_iter().take(if chunk % (4 * MIB) == 0 { 4 } else { 2 }) {
            let (at, bytes) = (chunk + block * 4096, pattern((2 + chunk + block) as u64, count));
            file.write_all_at(&bytes, at as u64).unwrap();
            image[at..at + bytes.len()].copy_from_slice(&bytes);
        }
    }
    file.sync_all().unwrap();
    drop(file);
    wait_for_checkpoint(&c);
    let pid = c.pid("cs1");
    c.signal("cs1", "-TERM");
    let is_active = || c.json(&["stat"])["cs"][0]["status"] == "active";
    wait_until("the server to stop", LONG, || !is_running(pid as i32) && !is_active());

    let whole = fs::read(&path).unwrap_or_default();
    fs::write(&path, fault.spoil(&whole, &old)).unwrap();
    // Started by hand, for its output and its exit code.
    let said = c.dir.path("cs1.out");
    let server = Command::new(programs().join("pstorage-csd"))
        .args(["-r", &c.dir.path("cs1"), "--etc", &c.dir.path("etc")])
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(File::create(&said).unwrap())
        .spawn();
    let mut server = Running(server.unwrap());
    wait_until("the server to serve or exit", LONG, || server.0.try_wait().unwrap().is_some() || is_active());
    assert!(read(&c.mnt("image")) == image, "{case}: a read is wrong");
    let mut has_exited = || server.0.try_wait().unwrap().is_some();
    let mut when_settled = |command: &[&str]| {
        wait_until("the server to heal or exit", LONG, || has_exited() || is_healthy(&c.json(&["stat"])));
        c.try_admin(command)
    };
    when_settled(&["check", "--repair"]);
    let check = when_settled(&["check"]);
    if check.code != 0 {
        wait_until(&format!("the server to exit, since it is not healed: {}", check.text), LONG, has_exited);
    }
    let fate = if server.0.try_wait().unwrap().is_some() { Fate::Exited } else { Fate::Healed };
    if fate == Fate::Healed {
        c.kill("cs2");
    }
    assert!(read(&c.mnt("image")) == image, "{case}: a read is wrong with two servers left");
    let said = fs::read_to_string(&said).unwrap();
    assert!(!said.contains("panicked"), "{case}: {said}");
    let explains = said.contains("is corrupt") && said.contains("rm-cs") && said.contains("make-cs");
    assert!(fate == Fate::Healed || explains, "{case}: {said}");
    fate
}

#[test]
fn a_server_with_old_map_pages_is_healed() {
    assert_eq!(survive("maps", Fault::Old), Fate::Healed);
}

#[test]
fn a_server_with_an_old_journal_exits_and_says_why() {
    assert_eq!(survive("journal", Fault::Old), Fate::Exited);
}

#[test]
#[ignore = "takes minutes: cargo test -p pstorage-tests --test cluster stale_files -- --ignored"]
fn no_zeroed_truncated_or_old_file_of_a_chunk_server_leads_to_a_wrong_byte() {
    for name in FILES {
        for fault in [Fault::Zeroed, Fault::Truncated, Fault::Old] {
            let fate = survive(name, fault);
            println!("{name} {fault:?}: {fate:?}");
            assert!(fate == Fate::Healed || !["data", "maps", "checksums", "scrub"].contains(&name));
        }
    }
}
