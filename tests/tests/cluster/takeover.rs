//! A mount outlives its serving process: crashes and upgrades under programs that have files open.

use crate::common::{
    Cluster, Ended, halt, pattern, read, run, run_command, serving_pid, wait_until, write_synced,
};
use crate::read_cache::Mount;
use crate::semantics::{small, small_with_writeback};
use nix::fcntl::{AT_FDCWD, FcntlArg, RenameFlags, fcntl, renameat2};
use nix::libc::{EIO, ENOTCONN, F_RDLCK, F_WRLCK, O_DIRECT, flock};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use pstorage_tests::real::is_running;
use std::fs::{self, File, TryLockError};
use std::io::Write;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::time::{Duration, Instant};

const TIMEOUT: Duration = Duration::from_secs(20);

fn try_upgrade(dir: &Path) -> Ended {
    run("pstorage-mount", &["--upgrade", dir.to_str().expect("plain characters")])
}

pub fn upgrade(dir: &Path) {
    let old = serving_pid(dir);
    let said = try_upgrade(dir).ok().to_string();
    let new = serving_pid(dir);
    assert!(new != old && said.contains(&format!("(process {new})")), "{old}, {new}: {said}");
}

/// Returns when the successor serves. `signal`: SIGABRT is how a panic ends.
pub fn crash(dir: &Path, signal: Signal) {
    let old = serving_pid(dir);
    kill(Pid::from_raw(old as i32), signal).expect("it runs");
    wait_until("a successor serves", TIMEOUT, || serving_pid(dir) != old);
}

/// Whether the kernel sends the requests of a dead process again.
pub fn survives_crashes() -> bool {
    let version = shards::host::kernel_version();
    let numbers: Vec<u32> = version.split(['.', '-']).map_while(|number| number.parse().ok()).collect();
    let does = numbers[..] >= [6, 9][..];
    if !does {
        crate::common::skipped("crashes: they need Linux 6.9");
    }
    does
}

/// Sets the flag when it is dropped, also by a failed assertion.
struct Stop<'a>(&'a AtomicBool);

impl Drop for Stop<'_> {
    fn drop(&mut self) {
        self.0.store(true, SeqCst);
    }
}

/// Overwrites, extends and reads back with direct I/O.
fn disk_step(disk: &File, n: u64) {
    let (data, at) = (shards::Buf::from_slice(&pattern(n, 2)), n % 64 * 8192);
    disk.write_all_at(&data, at).and_then(|()| disk.sync_data()).expect("a direct write");
    let mut found = shards::BufMut::zeroed(8192);
    disk.read_exact_at(&mut found, at).expect("a direct read");
    assert!(found[..] == data[..], "write {n} is not read back");
}

/// Each call fails, or leaves something else, if it is carried out twice.
fn names_step(dir: &Path, n: u64) {
    let [a, b, c] = ["a", "b", "c"].map(|name| dir.join(format!("{name}{n}")));
    File::create_new(&a).expect("an exclusive creation");
    fs::create_dir(&b).expect("mkdir");
    renameat2(AT_FDCWD, &a, AT_FDCWD, &b, RenameFlags::RENAME_EXCHANGE).expect("an exchange");
    fs::rename(&b, &c).expect("a rename");
    fs::remove_file(&c).expect("an unlink");
    fs::remove_dir(&a).expect("rmdir");
}

#[test]
fn programs_notice_neither_crashes_nor_upgrades() {
    let c = small("takeover");
    let mount = Mount::new(&c, "lanes", &["-o", "lanes=3"]);
    let (dir, options) = (mount.file(""), || File::options().read(true).write(true).create(true).clone());
    let disk = options().custom_flags(O_DIRECT).open(mount.file("disk")).expect("made");
    let log = options().append(true).open(mount.file("log")).expect("made");
    let nameless = options().custom_flags(O_DIRECT).open(mount.file("nameless")).expect("made");
    nameless
        .write_all_at(b"kept", 0)
        .and_then(|()| fs::remove_file(mount.file("nameless")))
        .expect("removed");
    let dirs = ["x", "y"].map(|name| mount.file(name));
    dirs.iter().for_each(|dir| fs::create_dir(dir).expect("made"));
    let steps: [&(dyn Fn(u64) + Sync); 4] = [
        &|n| disk_step(&disk, n),
        &|n| (&log).write_all(format!("{n}\n").as_bytes()).expect("an append"),
        &|n| names_step(&dirs[0], n),
        &|n| names_step(&dirs[1], n),
    ];
    let (is_over, done) = (AtomicBool::new(false), [(); 4].map(|()| AtomicU64::new(0)));
    std::thread::scope(|scope| {
        let _stop = Stop(&is_over);
        for (step, done) in steps.iter().zip(&done) {
            scope.spawn(|| {
                let _stop = Stop(&is_over);
                while !is_over.load(SeqCst) {
                    step(done.fetch_add(1, SeqCst));
                }
            });
        }
        let may_crash = survives_crashes();
        for round in 0..8 {
            let before = done.each_ref().map(|done| done.load(SeqCst));
            let all_go_on = || done.iter().zip(before).all(|(done, before)| done.load(SeqCst) > before);
            wait_until("all programs go on", TIMEOUT, || all_go_on() || is_over.load(SeqCst));
            match round % 4 {
                1.. if may_crash => crash(&dir, Signal::SIGKILL),
                _ => upgrade(&dir),
            }
        }
    });
    let lines: String = (0..done[1].load(SeqCst)).map(|n| format!("{n}\n")).collect();
    assert!(read(&c.mnt("log")) == lines.as_bytes(), "appends are missing or doubled");
    let mut kept = [0; 4];
    assert!(nameless.read_exact_at(&mut kept, 0).is_ok() && kept == *b"kept");
    // No handle and no lease is left over.
    drop((disk, log, nameless));
    c.wait_leases_returned();
}

#[test]
fn a_successor_does_not_go_by_the_names_that_its_dead_predecessor_has_given() {
    if !survives_crashes() {
        return;
    }
    let c = small("takeover-names");
    for round in 0..3 {
        let mount = Mount::new(&c, &format!("crashing{round}"), &[]);
        let name = |directory: &str, file: &str| format!("{directory}{round}/{file}");
        for directory in ["read", "make"] {
            fs::create_dir(c.mnt(&name(directory, ""))).expect("made");
            fs::write(c.mnt(&name(directory, "file")), "old").expect("written");
        }
        for directory in ["read", "make"] {
            fs::metadata(mount.file(&name(directory, "file"))).expect("it exists");
        }
        crash(&mount.file(""), Signal::SIGKILL);
        for directory in ["read", "make"] {
            fs::rename(c.mnt(&name(directory, "")), c.mnt(&format!("old-{directory}{round}")))
                .expect("moved");
            fs::create_dir(c.mnt(&name(directory, ""))).expect("made");
        }
        fs::write(c.mnt(&name("read", "file")), "new").expect("written");
        assert_eq!(fs::read_to_string(mount.file(&name("read", "file"))).expect("read"), "new");
        fs::create_dir(mount.file(&name("make", "inner"))).expect("made");
        assert!(c.mnt(&name("make", "inner")).exists(), "it was made in the directory that has moved");
    }
}

/// Whether the open file gets an `fcntl` lock on this byte.
fn locks_byte(file: &File, kind: i32, byte: i64) -> bool {
    let lock = flock { l_type: kind as i16, l_whence: 0, l_start: byte, l_len: 1, l_pid: 0 };
    fcntl(file, FcntlArg::F_OFD_SETLK(&lock)).is_ok()
}

#[test]
fn locks_waits_and_listings_are_taken_over() {
    let c = small("takeover-locks");
    let (dir, second) = (c.mnt(""), Mount::new(&c, "second", &[]));
    write_synced(&c.mnt("lock"), b"");
    fs::create_dir(c.mnt("d")).expect("made");
    // More than one answer of the mount holds.
    (0..150).for_each(|n| std::os::unix::fs::symlink("to", c.mnt(&format!("d/{n:0200}"))).expect("made"));
    let mut listing = fs::read_dir(c.mnt("d")).expect("opened").map(|entry| entry.expect("listed").path());
    listing.by_ref().take(20).for_each(|path| fs::remove_file(path).expect("removed"));
    let [holder, waiter, there] =
        [c.mnt("lock"), c.mnt("lock"), second.file("lock")].map(|path| File::open(path).expect("opened"));
    holder.lock().expect("free");
    let waiting = std::thread::spawn(move || waiter.lock().map(|()| waiter));
    let is_held =
        || matches!(there.try_lock_shared(), Err(TryLockError::WouldBlock)) && !waiting.is_finished();
    let image = File::create(c.mnt("image")).expect("made");
    let [near, far] = [c.mnt("image"), second.file("image")].map(|path| File::open(path).expect("opened"));
    let is_locked = |byte| !locks_byte(&near, F_RDLCK, byte) && !locks_byte(&far, F_RDLCK, byte);
    // The MDS does not hear of the later ones: they are granted under a delegation.
    assert!((0..20).rev().all(|byte| locks_byte(&image, F_WRLCK, 2 * byte)));
    if survives_crashes() {
        crash(&dir, Signal::SIGABRT);
        assert!(is_held() && is_locked(0));
    }
    upgrade(&dir);
    assert!(is_held() && is_locked(8) && locks_byte(&far, F_RDLCK, 1));
    upgrade(&dir);
    drop((holder, image));
    wait_until("closing has ended the locks", TIMEOUT, || locks_byte(&far, F_RDLCK, 8));
    drop(waiting.join().expect("no panic").expect("locked in the end"));
    wait_until("the other host gets the lock", TIMEOUT, || there.try_lock().is_ok());
    assert_eq!(listing.count(), 130);
}

#[test]
fn an_upgrade_keeps_buffered_writes_and_a_crash_reports_them() {
    let c = small_with_writeback("takeover-buffers");
    let dir = c.mnt("");
    fs::create_dir(c.mnt("d")).expect("made");
    let [lost, synced] = ["lost", "synced"].map(|name| File::create(c.mnt(name)).expect("made"));
    // Starting a program closes its copy of each descriptor, which flushes: so it waits until all is written.
    let upgrader = format!(
        "read go; exec {}/pstorage-mount --upgrade {}",
        crate::common::programs().display(),
        dir.display()
    );
    let mut upgrader =
        Command::new("sh").args(["-c", &upgrader]).stdin(Stdio::piped()).spawn().expect("sh runs");
    (0..30).for_each(|n| fs::write(c.mnt(&format!("d/{n}")), "data").expect("written"));
    lost.write_all_at(&[1; 8192], 0).expect("taken");
    drop(upgrader.stdin.take());
    assert!(upgrader.wait().expect("it ends").success());
    lost.sync_all().and_then(|()| File::open(c.mnt("d"))?.sync_all()).expect("nothing was lost");
    (0..30).for_each(|n| assert_eq!(read(&c.mnt(&format!("d/{n}"))), b"data"));
    assert_eq!(read(&c.mnt("lost")), [1; 8192]);
    if survives_crashes() {
        synced.write_all_at(&[2; 100], 0).and_then(|()| synced.sync_all()).expect("durable");
        // The first growth of a file asks the chunk server.
        lost.write_all_at(&[1; 4096], 8192).and_then(|()| lost.sync_all()).expect("durable");
        let server = halt(c.pid("cs1"));
        lost.write_all_at(&[3; 4096], 12288).expect("taken");
        crash(&dir, Signal::SIGKILL);
        kill(server, Signal::SIGCONT).expect("it runs");
        assert_eq!(lost.sync_all().map_err(|error| error.raw_os_error()), Err(Some(EIO)));
        synced.sync_all().expect("it has lost nothing");
        assert_eq!(read(&c.mnt("lost")), [1; 12288]);
    }
}

#[test]
fn a_program_that_fails_to_start_changes_nothing_and_the_supervisor_takes_the_mount_along() {
    let c = small("takeover-fails");
    let mount = Mount::new(&c, "cached", &["-C", &c.dir.path("cache"), "-R", "16"]);
    let (dir, key) = (mount.file(""), c.dir.path("etc/clusters/local/auth_digest.key"));
    let disk = File::options()
        .read(true)
        .write(true)
        .create_new(true)
        .custom_flags(O_DIRECT)
        .open(mount.file("disk"));
    let (disk, first, good) = (disk.expect("made"), serving_pid(&dir), fs::read(&key));
    fs::write(&key, "damaged").expect("written");
    try_upgrade(&dir).refused(&["was not upgraded", "auth_digest.key", "The old program goes on"]);
    good.map_or_else(|_| fs::remove_file(&key), |good| fs::write(&key, good)).expect("restored");
    assert_eq!(serving_pid(&dir), first);
    try_upgrade(&c.dir.0).refused(&["is not a mount of a cluster"]);

    // The read cache keeps its blocks.
    let figure = |name: &str| {
        let all = fs::read_to_string(mount.file(".pstorage.info/read_cache")).expect("readable");
        all.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": ")).expect("named").to_string()
    };
    disk_step(&disk, 0);
    wait_until("a block is cached", TIMEOUT, || {
        disk.read_exact_at(&mut [0; 4096], 0).is_ok() && figure("hits") != "0"
    });
    upgrade(&dir);
    assert_eq!((figure("used_blocks"), figure("path")), ("1".into(), c.dir.path("cache")));
    disk_step(&disk, 64);

    let serving = c.serving_pid();
    c.kill("mount");
    wait_until("the serving process has ended", TIMEOUT, || !is_running(serving as i32));
    // Its last threads may still hold the device: a call that they leave unanswered gets ECONNABORTED.
    wait_until("the mount is disconnected", TIMEOUT, || {
        fs::read_dir(c.mnt("")).expect_err("nothing serves the mount").raw_os_error() == Some(ENOTCONN)
    });
    try_upgrade(&c.mnt("")).refused(&["has no supervisor"]);
    nix::mount::umount(&c.mnt("")).expect("unmounted");
}

/// `cargo test --release -p pstorage-tests --test cluster -- --ignored --nocapture fio_and_postgresql`, as root.
#[test]
#[ignore = "takes a minute, and needs fio and PostgreSQL"]
fn fio_and_postgresql_run_through_20_upgrades_and_20_kills() {
    let c = Cluster::new("takeover-long");
    c.up_with(&["--mds", "3", "--cs", "3", "--shards", "1", "--capacity", "2G"]);
    let (dir, data, socket) = (c.mnt(""), c.dir.path("mnt/pg"), c.dir.path("socket"));
    let versions = fs::read_dir("/usr/lib/postgresql").expect("PostgreSQL is installed");
    let bin = versions.flatten().map(|version| version.path().join("bin")).max().expect("a version");
    let postgres = |program: &str, args: &[&str]| {
        let mut command = Command::new("setpriv");
        command
            .args(["--reuid=postgres", "--regid=postgres", "--clear-groups"])
            .arg(bin.join(program))
            .args(args);
        command.env("PGHOST", &socket).env("PGDATABASE", "postgres").current_dir("/");
        command
    };
    for made in [&data, &socket] {
        fs::create_dir(made).expect("made");
        run_command(Command::new("chown").args(["postgres", made])).ok();
    }
    run_command(&mut postgres("initdb", &["-D", &data, "--no-sync"])).ok();
    let (server, log) = (format!("-k {socket} -h ''"), format!("{socket}/log"));
    let control = |words: &[&str]| {
        run_command(&mut postgres("pg_ctl", &[&["-D", &data, "-w", "-t", "200"], words].concat()))
    };
    let start = || control(&["-l", &log, "-o", &server, "start"]).ok().len();
    let query = |sql: &str| run_command(&mut postgres("psql", &["-At", "-c", sql])).ok().trim().to_string();
    start();
    run_command(&mut postgres("pgbench", &["-q", "-i", "-s", "1"])).ok();

    let probe =
        File::options().read(true).write(true).create_new(true).custom_flags(O_DIRECT).open(c.mnt("probe"));
    let probe = probe.expect("made");
    let (is_over, longest_us) = (AtomicBool::new(false), AtomicU64::new(0));
    let (passes, committed) = std::thread::scope(|scope| {
        let stop = Stop(&is_over);
        let repeat =
            |once: &dyn Fn(u64) -> u64| (0..).take_while(|_| !is_over.load(SeqCst)).map(once).sum::<u64>();
        let (c, probe, longest_us, postgres) = (&c, &probe, &longest_us, &postgres);
        let fio = scope.spawn(move || {
            let words = "--name=disk --size=16M --direct=1 --ioengine=libaio --iodepth=8 --rw=randwrite --bsrange=4k-256k \
                         --verify=crc32c --verify_fatal=1 --verify_backlog=32 --verify_state_save=0 --loops=3";
            let fio = |n| run_command(Command::new("fio").args(words.split(' ')).arg(format!("--randseed={n}")).current_dir(c.mnt("")));
            repeat(&|n| u64::from(fio(n).ok().contains("err= 0")))
        });
        let pgbench = scope.spawn(move || {
            repeat(&|_| {
                let said = run_command(&mut postgres("pgbench", &["-n", "-c", "2", "-t", "100"]));
                assert!(said.ok().contains("processed: 200/200"), "{}", said.text);
                200
            })
        });
        scope.spawn(move || {
            repeat(&|n| {
                let began = Instant::now();
                disk_step(probe, n);
                longest_us.fetch_max(began.elapsed().as_micros() as u64, SeqCst);
                std::thread::sleep(Duration::from_millis(2));
                1
            })
        });
        let kill = |dir: &Path| crash(dir, Signal::SIGKILL);
        for (what, replace) in
            [("nothing", &(|_: &Path| ()) as &dyn Fn(&Path)), ("20 upgrades", &upgrade), ("20 kills", &kill)]
        {
            longest_us.store(0, SeqCst);
            for _ in 0..20 {
                replace(&dir);
                std::thread::sleep(Duration::from_millis(if what == "nothing" { 100 } else { 400 }));
            }
            println!("longest direct write and read, with {what}: {} ms", longest_us.load(SeqCst) / 1000);
        }
        drop(stop);
        (fio.join().expect("fio found no error"), pgbench.join().expect("no transaction failed"))
    });
    // What PostgreSQL has committed is in its files, not only in its memory.
    control(&["-m", "immediate", "stop"]).ok();
    start();
    assert_eq!(query("SELECT count(*) FROM pgbench_history"), committed.to_string());
    let sums =
        ["abalance) FROM pgbench_accounts", "bbalance) FROM pgbench_branches", "delta) FROM pgbench_history"];
    let sums = sums.map(|rest| query(&format!("SELECT sum({rest}")));
    assert!(passes > 0 && sums.iter().all(|sum| *sum == sums[0]), "{sums:?}");
    control(&["stop"]).ok();
    println!("fio verified {passes} runs; PostgreSQL has all {committed} transactions");
}
