//! Two clusters on hosts of their own, a writer that keeps two files in step, and a link that is cut again and again.
//! Then the first site is killed, and the promoted copy must be a state that the files once had.

use crate::alone;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use pstorage_tests::processes::{Dir, Ended, pattern, shrink_journal, skipped, unmount_below, wait_until};
use pstorage_tests::real::{Host, Line, Machine, Switch};
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(120);
const SLOTS: u64 = 24;
/// Slots lie in different extents, and in several chunks.
const SLOT_BYTES: u64 = 128 << 10;

struct Site {
    host: Host,
    name: &'static str,
    pids: Vec<i32>,
}

impl Site {
    fn new(dir: &Dir, name: &'static str, switch: &mut Switch) -> Site {
        let mut site = Site { host: Host::new(dir.0.join(name), switch), name, pids: Vec::new() };
        let (ip, etc) = (site.host.ip.to_string(), site.host.etc());
        let [mds, cs, mnt, log] = ["mds", "cs", "mnt", "mount.log"].map(|name| site.host.path(name));
        site.admin(&["make-mds", "-I", "--open", "-a", &ip, "-r", &mds]).ok();
        shrink_journal(&mds);
        site.pids.push(site.host.start("pstorage-mdsd", &["-r", &mds, "--etc", &etc]));
        wait_until("a master", TIMEOUT, || site.admin(&["set-attr", "/", "chunk-size=1M"]).code == 0);
        site.admin(&["make-cs", "-a", &ip, "-r", &cs, "--shards", "1", "-s", "16M", "--capacity", "512M"])
            .ok();
        site.pids.push(site.host.start("pstorage-csd", &["-r", &cs, "--etc", &etc]));
        wait_until("a chunk server", TIMEOUT, || site.admin(&["--json", "stat"]).text.contains("\"active\""));
        fs::create_dir(&mnt).expect("a directory can be made");
        site.pids
            .push(site.host.start("pstorage-mount", &["-c", name, &mnt, "--etc", &etc, "-l", &log, "-f"]));
        wait_until("the mount", TIMEOUT, || {
            shards::host::mount_of(Path::new(&mnt)).is_some_and(|m| m.dir == Path::new(&mnt))
        });
        site
    }

    fn admin(&self, args: &[&str]) -> Ended {
        self.host.run("pstorage", &[&["-c", self.name, "--etc", &self.host.etc()], args].concat())
    }

    fn vms(&self) -> PathBuf {
        self.host.dir.join("mnt/vms")
    }

    fn kill(&self) {
        for pid in &self.pids {
            let _ = kill(Pid::from_raw(*pid), Signal::SIGKILL); // It may have been killed before.
        }
        // The process that serves the mount is a child of the one that was started.
        pstorage_tests::processes::kill_below(&self.host.dir.join("mnt"));
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        self.kill();
        unmount_below(&self.host.dir);
    }
}

/// Write `n` goes to slot `n % SLOTS`, of the first file and then of the second.
fn block(n: u64) -> Vec<u8> {
    [&n.to_le_bytes()[..], &pattern(n, 1)[8..]].concat()
}

/// The last write that a file holds. It must hold all before that, too.
fn last_write(path: &Path) -> u64 {
    let bytes = fs::read(path).expect("the copy can be read");
    let slot = |n: u64| &bytes[(n % SLOTS * SLOT_BYTES) as usize..][..4096];
    let last = (0..SLOTS)
        .map(|n| u64::from_le_bytes(slot(n)[..8].try_into().expect("8 bytes")))
        .max()
        .expect("slots");
    assert!(
        (last + 1 - SLOTS..=last).all(|n| slot(n) == block(n)),
        "{} is no state at write {last}",
        path.display()
    );
    last
}

#[test]
fn the_promoted_copy_is_consistent_after_many_cuts_and_the_loss_of_the_first_site() {
    cut_and_promote(3);
}

#[test]
#[ignore = "takes minutes"]
fn the_same_after_a_hundred_cuts() {
    cut_and_promote(100);
}

fn cut_and_promote(cuts: u64) {
    let _alone = alone();
    if let Some(why) = Machine::refused() {
        return skipped(&why);
    }
    let (dir, mut switch) = (Dir::new("second-site"), Switch::new(1));
    let (first, mut second) = (Site::new(&dir, "first", &mut switch), Site::new(&dir, "second", &mut switch));
    fs::create_dir(first.vms()).unwrap();
    let files = ["a", "b"].map(|name| File::create(first.vms().join(name)).unwrap());
    let write = |n: u64| {
        files.iter().try_for_each(|file| {
            file.write_all_at(&block(n), n % SLOTS * SLOT_BYTES).and_then(|()| file.sync_data())
        })
    };
    (0..SLOTS).try_for_each(write).unwrap();

    let (from, to) = (first.host.etc(), second.host.etc());
    let run = ["-c", "first", "--etc", &from, "mirror", "run", "/vms", "--to", "second", "--to-etc", &to];
    // Each round is shorter than the next is late, so every cut hits one.
    let pace = ["--every", "1s", "--limit", "3M", "--timeout", "1"];
    second.pids.push(second.host.start_line("mirror", &{
        let program = pstorage_tests::processes::programs().join("pstorage");
        format!("exec {} {} {}", program.display(), run.join(" "), pace.join(" "))
    }));
    let said = || fs::read_to_string(second.host.path("mirror.out")).unwrap_or_default();
    let synced_ms = || {
        let status =
            serde_json::from_str::<serde_json::Value>(second.admin(&["--json", "mirror", "status"]).ok());
        status.unwrap()["mirrors"][0]["synced_ms"].as_u64().unwrap_or(0)
    };
    let link = |cut| {
        let (a, b, line) = (first.host.port, second.host.port, Line { cut, ..Line::default() });
        [(a, b), (b, a)].into_iter().for_each(|(from, to)| switch.set(from, to, line));
    };
    let written = AtomicU64::new(SLOTS - 1);
    let arrived = std::thread::scope(|threads| {
        // It ends with the first site, also if this test fails.
        struct Ends<'a>(&'a Site);
        impl Drop for Ends<'_> {
            fn drop(&mut self) {
                self.0.kill();
            }
        }
        let _ends = Ends(&first);
        threads.spawn(|| {
            while write(written.load(SeqCst) + 1).is_ok() {
                written.fetch_add(1, SeqCst);
                std::thread::sleep(Duration::from_millis(10));
            }
        });
        for n in 0..cuts {
            std::thread::sleep(Duration::from_millis(300 + n * 370 % 700));
            link(true);
            // Some cuts are shorter than the mirror's timeout, and some longer.
            std::thread::sleep(Duration::from_millis(if n % 3 == 1 { 1500 } else { 200 }));
            link(false);
        }
        let (arrived, now_ms) = (written.load(SeqCst), shards::host::unix_ms());
        let began = std::time::Instant::now();
        while synced_ms() <= now_ms {
            assert!(began.elapsed() < TIMEOUT, "the mirror does not catch up:\n{}", said());
            std::thread::sleep(Duration::from_millis(100));
        }
        std::thread::sleep(Duration::from_millis(400));
        arrived
    });
    second.admin(&["mirror", "promote", "/vms", "--to-etc", &from]).ok();
    let [a, b] = ["a", "b"].map(|name| last_write(&second.vms().join(name)));
    println!("writes: {} at the first site, {a} and {b} in the copy\n{}", written.load(SeqCst), said());
    assert!(b >= arrived && (a == b || a == b + 1), "writes {a} and {b}, after {arrived} had arrived");
    fs::write(second.vms().join("a"), b"writable").unwrap();
    second.admin(&["check"]).ok();
}
