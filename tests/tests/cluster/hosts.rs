//! Two hosts use the same files: locks on ranges, turns to write, removed files, and times.

use crate::common::{Cluster, skipped, wait_until, write_synced};
use crate::read_cache::Mount;
use crate::semantics::{figure, small, small_with_writeback};
use nix::errno::Errno;
use nix::fcntl::{FcntlArg, fcntl};
use nix::libc::{self, F_RDLCK, F_UNLCK, F_WRLCK};
use pstorage_tests::debian::Debian;
use std::fs::{self, File};
use std::io::Read;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::thread::{scope, sleep};
use std::time::{Duration, Instant};

const SOON: Duration = Duration::from_secs(20);

fn two_hosts(name: &str) -> (Cluster, Mount) {
    let c = small_with_writeback(name);
    let second = Mount::new(&c, "second", &[]);
    (c, second)
}

fn to_write(path: &Path) -> File {
    File::options().read(true).write(true).open(path).expect("opened")
}

fn range(kind: i32, start: i64, len: i64) -> libc::flock {
    libc::flock { l_type: kind as i16, l_whence: 0, l_start: start, l_len: len, l_pid: 0 }
}

/// A lock of the open file description.
fn try_lock(file: &File, kind: i32, start: i64, len: i64) -> nix::Result<()> {
    fcntl(file, FcntlArg::F_OFD_SETLK(&range(kind, start, len))).map(drop)
}

fn lock(file: &File, kind: i32, start: i64, len: i64) -> nix::Result<()> {
    fcntl(file, FcntlArg::F_OFD_SETLKW(&range(kind, start, len))).map(drop)
}

/// Kind, start, length and process of a lock that is in the way of locking everything.
fn obstacle(file: &File) -> Option<(i32, i64, i64, i32)> {
    let mut found = range(F_WRLCK, 0, 0);
    fcntl(file, FcntlArg::F_GETLK(&mut found)).expect("answered");
    (i32::from(found.l_type) != F_UNLCK).then_some((
        found.l_type.into(),
        found.l_start,
        found.l_len,
        found.l_pid,
    ))
}

#[test]
fn ranges_are_locked_among_hosts_until_they_are_closed_and_across_a_new_master() {
    let (c, second) = two_hosts("ranges");
    write_synced(&c.mnt("f"), &[0; 100]);
    let (writer, reader) = (to_write(&c.mnt("f")), File::open(second.file("f")).expect("opened"));
    lock(&writer, F_WRLCK, 10, 20).expect("free");
    lock(&writer, F_UNLCK, 15, 5).expect("split");
    let tries = |starts: [i64; 4]| starts.map(|start| try_lock(&reader, F_RDLCK, start, 1).is_ok());
    assert_eq!(tries([9, 14, 15, 20]), [true, false, true, false]);
    assert_eq!(try_lock(&writer, F_WRLCK, 0, 0), Err(Errno::EAGAIN));
    lock(&reader, F_UNLCK, 0, 0).expect("unlocked");
    c.kill("mds1");
    c.up();
    assert_eq!(obstacle(&reader), Some((F_WRLCK, 10, 5, 0)));
    let here = File::open(c.mnt("f")).expect("opened");
    assert_eq!(obstacle(&here), Some((F_WRLCK, 10, 5, std::process::id() as i32)));

    // A signal ends the wait.
    let script = "open my $f, '<', $ARGV[0]; $SIG{ALRM} = sub {}; alarm 1; \
                  my $all = pack 'ssx4qqix4', F_RDLCK, 0, 0, 0, 0; fcntl($f, F_SETLKW, $all) or exit $!";
    let waited = Command::new("perl").args(["-MFcntl", "-e", script]).arg(second.file("f")).status();
    assert_eq!(waited.expect("perl runs").code(), Some(libc::EINTR));

    // Whoever gets the lock reads what was written under it, whatever its kernel has cached.
    let mut seen = [9; 101];
    assert_eq!(reader.read_at(&mut seen, 0).expect("read"), 100);
    scope(|scope| {
        let waiter = scope.spawn(|| lock(&reader, F_RDLCK, 0, 0));
        writer.write_all_at(&[1; 101], 0).expect("written");
        sleep(Duration::from_millis(200));
        assert!(!waiter.is_finished());
        lock(&writer, F_UNLCK, 0, 0).expect("unlocked");
        waiter.join().expect("no panic").expect("free by now");
    });
    assert_eq!((reader.read_at(&mut seen, 0).expect("read"), seen), (101, [1; 101]));

    // A description's lock ends with its last descriptor, a process's with any descriptor of the file.
    drop(reader.try_clone().expect("duplicated"));
    assert_eq!(obstacle(&writer), Some((F_RDLCK, 0, 0, 0)));
    drop(reader);
    wait_until("the lock has ended", SOON, || obstacle(&writer).is_none());
    let reader = File::open(second.file("f")).expect("opened");
    fcntl(&reader, FcntlArg::F_SETLK(&range(F_RDLCK, 3, 4))).expect("free");
    assert_eq!(obstacle(&writer), Some((F_RDLCK, 3, 4, 0)));
    drop(File::open(second.file("f")).expect("opened"));
    assert_eq!(obstacle(&writer), None);

    // Of two on one host that wait for each other, one is told so.
    let other = to_write(&c.mnt("f"));
    assert_eq!((lock(&writer, F_WRLCK, 0, 1), lock(&other, F_WRLCK, 1, 1)), (Ok(()), Ok(())));
    let waits =
        |file: &File, start| lock(file, F_WRLCK, start, 1).inspect_err(|_| _ = lock(file, F_UNLCK, 0, 0));
    let ends = scope(|scope| {
        let first = scope.spawn(|| waits(&writer, 1));
        [waits(&other, 0), first.join().expect("no panic")]
    });
    assert!(ends.contains(&Ok(())) && ends.contains(&Err(Errno::EDEADLK)), "{ends:?}");
}

/// Locks and unlocks as a database does for each transaction. Returns the requests to the MDS that this has cost.
fn transactions(c: &Cluster, count: u64) -> u64 {
    let file = File::create_new(c.mnt("database")).expect("made");
    let before = figure(c, "mds_requests");
    for _ in 0..count {
        for (kind, start) in [(F_RDLCK, 2), (F_WRLCK, 1), (F_WRLCK, 2), (F_UNLCK, 0)] {
            try_lock(&file, kind, start, i64::from(kind != F_UNLCK)).expect("free");
        }
    }
    figure(c, "mds_requests") - before
}

#[test]
fn qemu_does_not_commit_into_an_image_that_another_host_runs_from() {
    let tools = match Debian::with(&["qemu-utils"]) {
        Ok(tools) => tools,
        Err(why) => return skipped(&format!("qemu-utils can't be fetched: {why}")),
    };
    let (c, second) = two_hosts("backing");
    let command = |dir: &Path, line: &str| {
        let (program, args) = line.split_once(' ').expect("a program and its arguments");
        let mut shell = Command::new("sh");
        shell.args(["-c", &format!("exec {} {args}", tools.command(program))]).current_dir(dir);
        shell
    };
    let qemu = |dir: &Path, line: &str| {
        let ended = command(dir, line).output().expect("there is a shell");
        (ended.status.success(), String::from_utf8_lossy(&ended.stderr).into_owned())
    };
    assert!(qemu(&c.mnt(""), "qemu-img create -f qcow2 base 1M").0);
    for name in ["one", "two"] {
        assert!(qemu(&c.mnt(""), &format!("qemu-img create -f qcow2 -b base -F qcow2 {name}")).0);
    }
    let guest =
        command(&c.mnt(""), "qemu-io -t none one").stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
    let mut guest = guest.expect("there is a shell");
    guest.stdout.as_mut().expect("a pipe").read_exact(&mut [0; 8]).expect("its prompt");
    let (is_committed, said) = qemu(&second.file(""), "qemu-img commit two");
    assert!(!is_committed && said.contains("Failed to get \"write\" lock"), "{said}");
    assert!(guest.wait().expect("it ends with its input").success());
    // The kernel tells the mount of the last close only afterwards.
    let base = File::open(second.file("base")).expect("opened");
    wait_until("the guest's locks have ended", SOON, || obstacle(&base).is_none());
    drop(base);
    let (is_committed, said) = qemu(&second.file(""), "qemu-img commit two");
    assert!(is_committed, "{said}");
}

#[test]
fn a_host_that_is_alone_with_a_file_decides_its_locks_itself() {
    let requests = transactions(&small("alone"), 200);
    assert!(requests < 100, "{requests} requests for 800 calls");
}

/// `cargo test --test cluster -- --ignored --nocapture the_rate_of_locks`
#[test]
#[ignore = "a measurement"]
fn the_rate_of_locks() {
    let (c, count) = (small("lock-rate"), 10_000);
    let began = Instant::now();
    let requests = transactions(&c, count);
    println!("{:?} for each fcntl, {requests} requests to the MDS", began.elapsed() / (4 * count as u32));
}

#[test]
fn hosts_take_turns_to_write() {
    let (c, second) = two_hosts("turns");
    let (here, there) = (c.mnt("counter"), second.file("counter"));
    fs::write(&here, "0").expect("written");
    // It opens the file again while it has it open, and while the other host waits for more than a second.
    let script = "exec 9<>$0 && flock 9 && echo locked && n=$(cat $0) && sleep $1 && echo $((n + 1)) >$0";
    let count = |path: &Path, seconds| {
        let shell =
            Command::new("sh").args(["-c", script]).arg(path).arg(seconds).stdout(Stdio::piped()).spawn();
        shell.expect("there is a shell")
    };
    let mut first = count(&here, "1.5");
    first.stdout.as_mut().expect("a pipe").read_exact(&mut [0; 6]).expect("it has the lock");
    assert!(
        count(&there, "0").wait().expect("it ends").success() && first.wait().expect("it ends").success()
    );
    assert_eq!(fs::read_to_string(&here).expect("read"), "2\n");

    // As `flock FILE COMMAND` does it: open for reading only.
    let mut first = count(&here, "2");
    first.stdout.as_mut().expect("a pipe").read_exact(&mut [0; 6]).expect("it has the lock");
    let mut reader = File::open(&there).expect("opened");
    reader.lock().expect("it waits for the writer");
    let mut seen = String::new();
    reader.read_to_string(&mut seen).expect("read");
    assert!(seen == "3\n" && first.wait().expect("it ends").success(), "{seen}");
    drop(reader);

    // Here the file is always open, by one thread or another.
    let is_over = AtomicBool::new(false);
    let opened = scope(|scope| {
        for ms in [20, 31, 43] {
            let (is_over, here) = (&is_over, &here);
            scope.spawn(move || {
                while !is_over.load(SeqCst) {
                    let _open = to_write(here);
                    sleep(Duration::from_millis(ms));
                }
            });
        }
        let opened = [(); 5].map(|()| {
            sleep(Duration::from_millis(100));
            File::options().write(true).open(&there).is_ok()
        });
        is_over.store(true, SeqCst);
        opened
    });
    assert_eq!(opened, [true; 5]);
}

#[test]
fn a_writer_gives_up_after_its_time_and_so_does_a_loop_mount() {
    let c = small("busy");
    let second = Mount::new(&c, "second", &["-o", "open_wait=1"]);
    write_synced(&c.mnt("image"), &[0; 1 << 20]);
    let _in_use = to_write(&c.mnt("image"));
    let began = Instant::now();
    let refused =
        File::options().write(true).open(second.file("image")).expect_err("the other host keeps it");
    assert!(refused.raw_os_error() == Some(libc::EBUSY) && began.elapsed() >= Duration::from_secs(1));
    if File::open("/dev/loop-control").is_err() {
        return skipped("there are no loop devices");
    }
    fs::create_dir(c.dir.path("loop")).expect("made");
    let mut mount = Command::new("timeout");
    mount.args(["30", "mount", "-o", "loop"]).arg(second.file("image")).arg(c.dir.path("loop"));
    let ended = mount.env("LC_ALL", "C").output().expect("mount runs");
    assert!(String::from_utf8_lossy(&ended.stderr).contains("loop device"), "{ended:?}");
    assert_eq!(ended.status.code(), Some(32));
}

#[test]
fn a_reader_keeps_a_file_that_another_host_removes_or_replaces() {
    let (c, second) = two_hosts("removed");
    let (here, there, data) = (c.mnt("f"), second.file("f"), vec![7; 4 << 20]);
    for reads_first in [false, true] {
        fs::write(&here, &data).expect("written");
        let early = reads_first.then(|| File::open(&there).expect("opened"));
        let writer = to_write(&here);
        let mut reader = early.unwrap_or_else(|| File::open(&there).expect("opened"));
        fs::remove_file(&here).expect("removed");
        drop(writer);
        sleep(Duration::from_millis(200));
        let mut read = Vec::new();
        reader.read_to_end(&mut read).expect("it is still there");
        assert!(read == data);
    }
    wait_until("they are deleted", SOON, || c.json(&["stat"])["fs"]["files"] == 1);

    // The writer still has each version open when the next one takes its name.
    let put = |n: u8| {
        let file = File::create(c.mnt("next")).expect("made");
        file.write_all_at(&[n; 9000], 0).and_then(|()| file.sync_all()).expect("written");
        fs::rename(c.mnt("next"), &here).expect("renamed");
        sleep(Duration::from_millis(if n % 4 == 0 { 450 } else { 10 }));
    };
    put(1);
    scope(|scope| {
        let writer = scope.spawn(|| (2..14).for_each(put));
        while !writer.is_finished() {
            let mut file = File::open(&there).expect("there is always one");
            sleep(Duration::from_millis(50));
            let mut read = Vec::new();
            file.read_to_end(&mut read).expect("it stays while it is open");
            assert!(read == [read[0]; 9000]);
        }
    });
}

#[test]
fn times_reach_other_hosts_after_a_flush_and_do_not_move_later() {
    let c = small("flushed");
    let second = Mount::new(&c, "second", &[]);
    let times = |path: &Path| {
        let found = fs::symlink_metadata(path).expect("there");
        (found.modified().expect("kept"), found.ctime(), found.ctime_nsec())
    };
    write_synced(&c.mnt("image"), &[0; 8192]);
    let image = to_write(&c.mnt("image"));
    // Unflushed writes are reported every ten seconds, which can't cover both rounds.
    for byte in 1..=2 {
        let before = times(&second.file("image"));
        std::thread::sleep(Duration::from_millis(2)); // The times of writes are whole milliseconds.
        image.write_all_at(&[byte], 0).and_then(|()| image.sync_all()).expect("written");
        let written = times(&c.mnt("image"));
        assert!(written > before, "round {byte}: {written:?} after {before:?}");
        wait_until("the other host has the time", Duration::from_secs(4), || {
            times(&second.file("image")) == written
        });
    }

    // As `tar` does it: the directory as its parent lists it, and again when its files were read.
    for round in 0..5 {
        let (tree, filled) = (c.mnt(&format!("tree{round}")), c.mnt(&format!("tree{round}/filled")));
        fs::create_dir_all(&filled).expect("made");
        (0..20).for_each(|n| fs::write(filled.join(n.to_string()), "x").expect("written"));
        assert_eq!(fs::read_dir(&tree).expect("listed").count(), 1);
        let listed = [&filled, &filled.join("19")].map(|path| times(path));
        File::open(&filled).and_then(|directory| directory.sync_all()).expect("synced");
        let there = [format!("tree{round}/filled"), format!("tree{round}/filled/19")];
        assert_eq!(there.map(|name| times(&second.file(&name))), listed, "round {round}");
    }
}
