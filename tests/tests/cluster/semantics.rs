//! What docs/semantics.md says about the mount, as far as other tests do not cover it.

use crate::common::{Cluster, halt, read, wait_until, write_synced};
use crate::read_cache::Mount;
use nix::sys::signal::{Signal, kill};
use nix::sys::stat::{Mode, SFlag, makedev, mknod};
use nix::unistd::Pid;
use std::fs::{self, File, FileTimes, OpenOptions, Permissions, TryLockError};
use std::io::{Read, Write};
use std::os::unix::fs::{FileExt, FileTypeExt, MetadataExt, OpenOptionsExt, PermissionsExt, chown};
use std::os::unix::net::{UnixListener, UnixStream};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, SystemTime};

pub fn small(name: &str) -> Cluster {
    let c = Cluster::new(name);
    c.up_with(&["--mds", "1", "--cs", "1", "--shards", "1", "--replicas", "1"]);
    c
}

/// Its mount acknowledges buffered writes before they are durable.
pub fn small_with_writeback(name: &str) -> Cluster {
    let c = Cluster::new(name);
    c.up_with(&["--mds", "1", "--cs", "1", "--shards", "1", "--replicas", "1", "--writeback"]);
    c
}

/// A counter of the mount.
pub fn figure(c: &Cluster, name: &str) -> u64 {
    let figures = fs::read_to_string(c.mnt(".pstorage.info/statistics")).expect("figures");
    let mut lines = figures.lines().filter_map(|line| line.split_once(": "));
    lines.find(|(found, _)| *found == name).expect("counted").1.parse().expect("a number")
}

#[test]
fn fifos_sockets_and_devices_are_what_they_are() {
    let c = small("special");
    let fifo = c.mnt("fifo");
    nix::unistd::mkfifo(&fifo, Mode::from_bits_truncate(0o600)).expect("a FIFO can be made");
    let (told, path) = (b"through a FIFO", fifo.clone());
    let writer = std::thread::spawn(move || fs::write(path, told));
    assert_eq!(fs::read(&fifo).expect("read"), told);
    writer.join().expect("no panic").expect("written");

    let socket = c.mnt("socket");
    let listener = UnixListener::bind(&socket).expect("a socket can be made");
    UnixStream::connect(&socket).expect("found").write_all(b"hello").expect("sent");
    let mut heard = String::new();
    listener.accept().expect("accepted").0.read_to_string(&mut heard).expect("received");
    assert_eq!(heard, "hello");

    for (name, kind) in [("character", SFlag::S_IFCHR), ("block", SFlag::S_IFBLK)] {
        let number = makedev(259, 70_000);
        mknod(&c.mnt(name), kind, Mode::from_bits_truncate(0o600), number).expect("a device can be made");
        let found = fs::metadata(c.mnt(name)).expect("there");
        assert_eq!(found.rdev(), number);
        let error = File::open(c.mnt(name)).expect_err("the mount is 'nodev'");
        assert_eq!(error.raw_os_error(), Some(nix::libc::EACCES));
    }
    let kind = |name: &str| fs::symlink_metadata(c.mnt(name)).expect("there").file_type();
    assert!(kind("fifo").is_fifo() && kind("socket").is_socket());
    assert!(kind("character").is_char_device() && kind("block").is_block_device());
    assert_eq!(fs::read_dir(c.mnt("")).expect("listed").filter(Result::is_ok).count(), 4);
    ["fifo", "socket", "character", "block"].iter().for_each(|name| {
        fs::rename(c.mnt(name), c.mnt("other")).expect("renamed");
        fs::remove_file(c.mnt("other")).expect("removed");
    });
}

#[test]
fn times_are_kept_to_the_nanosecond_and_written_files_get_new_ones() {
    let c = small("times");
    let path = c.mnt("file");
    let file = File::create(&path).expect("made");
    file.write_all_at(&[1; 5000], 0).expect("written");
    let at = |s: u64, ns: u32| SystemTime::UNIX_EPOCH + Duration::new(s, ns);
    let seen = || {
        let found = fs::metadata(&path).expect("there");
        (found.accessed().expect("kept"), found.modified().expect("kept"))
    };
    // As `cp -p` does it: before the file is closed.
    let (read, written) = (at(1_234_567_890, 123_456_789), at(987_654_321, 1));
    file.set_times(FileTimes::new().set_accessed(read).set_modified(written)).expect("set");
    drop(file);
    // Wait until the kernel's cached attributes have expired.
    let forget = || std::thread::sleep(Duration::from_millis(1200));
    forget();
    assert_eq!(seen(), (read, written));
    let early = SystemTime::UNIX_EPOCH - Duration::new(86_400 * 365, 5);
    File::open(&path).expect("there").set_times(FileTimes::new().set_modified(early)).expect("set");
    assert_eq!(seen(), (read, early));

    // An overwrite that does not grow the file also changes the time, at once and after the close.
    let before = SystemTime::now() - Duration::from_secs(1);
    let file = File::options().write(true).open(&path).expect("there");
    file.write_all_at(&[2; 100], 0).expect("written");
    assert!(seen().1 > before, "{:?}", seen());
    drop(file);
    forget();
    assert!(seen().1 > before && seen().0 == read, "{:?}", seen());
    assert!(
        fs::metadata(&path).expect("there").ctime() + 60
            > before.duration_since(SystemTime::UNIX_EPOCH).expect("now").as_secs() as i64
    );
    fs::read(&path).expect("readable");
    assert_eq!(seen().0, read, "reading is not kept");
}

#[test]
fn what_is_beyond_the_largest_file_is_too_large() {
    let c = small("largest");
    let file = File::create(c.mnt("file")).expect("made");
    let too_large = |result: std::io::Result<()>| {
        assert_eq!(
            result.expect_err("2^32 chunks of 64 MiB are most").raw_os_error(),
            Some(nix::libc::EFBIG)
        );
    };
    too_large(file.set_len(1 << 59));
    too_large(file.write_all_at(b"x", 1 << 59).and_then(|()| file.sync_all()));
    assert_eq!(file.metadata().expect("there").len(), 0);
}

#[test]
fn a_directory_with_the_set_group_id_bit_gives_its_group_on() {
    let c = small("group");
    let above = c.mnt("above");
    fs::create_dir(&above).expect("made");
    chown(&above, None, Some(7)).expect("root may");
    fs::set_permissions(&above, Permissions::from_mode(0o2775)).expect("root may");
    fs::create_dir(c.mnt("above/directory")).expect("made");
    File::create(c.mnt("above/directory/file")).expect("made");
    let found = |name: &str| fs::metadata(c.mnt(name)).map(|m| (m.gid(), m.mode() & 0o2000)).expect("there");
    assert_eq!(found("above/directory"), (7, 0o2000));
    assert_eq!(found("above/directory/file"), (7, 0));
}

#[test]
fn a_directory_is_read_on_from_where_another_handle_was() {
    let c = small("seekdir");
    (0..500).for_each(|n| drop(File::create(c.mnt(&format!("{n:03}"))).expect("made")));
    // An NFS server does this between two requests for one listing.
    let read = |from: i64| {
        let script = "opendir my $d, $ARGV[0]; seekdir $d, $ARGV[1]; my $n = readdir $d; print $n // 'end', ' ', telldir $d";
        let told = Command::new("perl")
            .args(["-e", script, &c.mnt("").to_string_lossy(), &from.to_string()])
            .output();
        String::from_utf8(told.expect("perl runs").stdout).expect("text")
    };
    assert_eq!(read(0), ". 1");
    let script = r#"opendir my $d, $ARGV[0]; print telldir($d), "\n" while defined readdir $d"#;
    let listed = Command::new("perl").args(["-e", script, &c.mnt("").to_string_lossy()]).output();
    let listed = String::from_utf8(listed.expect("perl runs").stdout).expect("text");
    // The offset before each file, which is behind the two dots, and the one behind the last.
    let offsets: Vec<i64> = listed.lines().skip(1).map(|line| line.parse().expect("an offset")).collect();
    assert_eq!(offsets.len(), 501);
    for n in [192, 450] {
        let told = read(offsets[n]);
        let next = told.strip_prefix(&format!("{n} ")).expect(&told).parse().expect("an offset");
        assert!(read(next).starts_with(&format!("{} ", n + 1)));
    }
    assert!(read(offsets[500]).starts_with("end"));
    assert!(read(9000).starts_with("end"));
}

#[test]
fn a_stranger_who_punches_a_hole_takes_the_set_user_id_bit() {
    let c = small("punch");
    let path = c.mnt("file");
    fs::write(&path, [1; 8192]).expect("written");
    fs::set_permissions(&path, Permissions::from_mode(0o6777)).expect("root may");
    let punch = |user: u32| {
        let file = File::options().read(true).write(true).open(&path).expect("opened");
        let mut run = Command::new("fallocate");
        // Use the open file: not every user can reach its name.
        run.args(["-p", "-l", "4096", "/proc/self/fd/0"]).stdin(file).uid(user);
        assert!(run.status().expect("fallocate runs").success());
        fs::metadata(&path).expect("there").mode() & 0o6000
    };
    assert_eq!((punch(0), punch(65534)), (0o6000, 0));
}

#[test]
fn labels_and_other_attributes_are_stored_unless_their_namespace_is_unknown() {
    use rustix::fs::{XattrFlags, fsetxattr, getxattr, listxattr, removexattr, setxattr};
    use rustix::io::Errno;
    let c = small("xattrs");
    let path = c.mnt("file");
    fs::write(&path, "x").expect("written");
    let mut value = [0; 64];
    for name in ["security.selinux", "system.posix_acl_access", "system.posix_acl_default"] {
        assert_eq!(getxattr(&path, name, &mut value), Err(Errno::NODATA), "{name}");
    }
    let unknown = "pstorage.fill";
    assert_eq!(getxattr(&path, unknown, &mut value), Err(Errno::NOTSUP));
    assert_eq!(setxattr(&path, unknown, b"v", XattrFlags::empty()), Err(Errno::NOTSUP));
    assert_eq!(removexattr(&path, unknown), Err(Errno::NOTSUP));
    for name in ["user.any", "trusted.any", "security.any", "security.selinux"] {
        assert_eq!(getxattr(&path, name, &mut value), Err(Errno::NODATA), "{name}");
        setxattr(&path, name, b"v", XattrFlags::CREATE).expect(name);
        assert_eq!((getxattr(&path, name, &mut value), value[0]), (Ok(1), b'v'), "{name}");
        removexattr(&path, name).expect(name);
    }
    assert_eq!(listxattr(&path, &mut [0; 64]), Ok(0));
    // Write permission for a file does not include the number of its replicas.
    fs::set_permissions(&path, Permissions::from_mode(0o666)).expect("root may");
    let file = File::options().write(true).open(&path).expect("opened"); // Not every user can reach its name.
    let stranger = std::thread::spawn(move || {
        nix::unistd::setfsuid(nix::unistd::Uid::from_raw(65534)); // For this thread only.
        ["user.any", "user.pstorage.replicas"].map(|name| fsetxattr(&file, name, b"1", XattrFlags::empty()))
    });
    assert_eq!(stranger.join().expect("no panic"), [Ok(()), Err(Errno::PERM)]);
    // Nor does user 0 in a container have that right.
    for container in
        [&["setpriv", "--bounding-set=-all", "--inh-caps=-all"][..], &["unshare", "--map-root-user"]]
    {
        let set = "import os, sys; os.setxattr(sys.argv[1], 'user.pstorage.tier', b'1')";
        let mut command = std::process::Command::new(container[0]);
        let output =
            command.args(&container[1..]).args(["python3", "-c", set]).arg(&path).output().expect("it runs");
        assert!(String::from_utf8_lossy(&output.stderr).contains("Operation not permitted"), "{output:?}");
    }
    assert_eq!(setxattr(&path, "user.pstorage.replicas", b"1", XattrFlags::empty()), Ok(()));
}

#[test]
fn data_and_holes_are_found_to_the_block() {
    let c = small("holes");
    let path = c.mnt("file");
    let file = File::options().create_new(true).read(true).write(true).open(&path).expect("made");
    const MIB: i64 = 1 << 20;
    // Data in two chunks of 64 MiB, with a chunk between them that does not exist.
    file.set_len(200 << 20).expect("grown");
    file.write_all_at(&[1; 4096], 5 << 20).expect("written");
    file.write_all_at(&[2; 70_000], (40 << 20) - 100).expect("written");
    file.write_all_at(&[3; 10], (199 << 20) + 5000).expect("written");
    let seek = |from: i64, whence| {
        let found = nix::unistd::lseek(&file, from, whence);
        found.unwrap_or_else(|error| -(error as i64))
    };
    let data = |from| seek(from, nix::unistd::Whence::SeekData);
    let hole = |from| seek(from, nix::unistd::Whence::SeekHole);
    assert_eq!((data(0), hole(0)), (5 * MIB, 0));
    assert_eq!((data(5 * MIB + 7), hole(5 * MIB)), (5 * MIB + 7, 5 * MIB + 4096));
    assert_eq!((data(6 * MIB), hole(6 * MIB + 1)), (40 * MIB - 4096, 6 * MIB + 1));
    assert_eq!(hole(40 * MIB), (40 * MIB - 100 + 70_000 + 4095) / 4096 * 4096);
    assert_eq!((data(41 * MIB), hole(100 * MIB)), (199 * MIB + 4096, 100 * MIB));
    assert_eq!(hole(199 * MIB + 4096), 199 * MIB + 8192);
    assert_eq!(data(199 * MIB + 8192), -(nix::errno::Errno::ENXIO as i64));
    assert_eq!(hole(200 * MIB - 1), 200 * MIB - 1);
    // A copy that keeps holes.
    let copied = std::process::Command::new("cp")
        .args(["--sparse=auto", "--reflink=never"])
        .arg(&path)
        .arg(c.mnt("copy"))
        .status();
    assert!(copied.expect("cp runs").success());
    let same = std::process::Command::new("cmp").arg(&path).arg(c.mnt("copy")).status();
    assert!(same.expect("cmp runs").success());
}

/// The kernel caches the length of a file for a second, and does not ask for it when it appends.
#[test]
fn who_opens_a_file_finds_the_end_that_another_host_gave_it() {
    let c = small("ends");
    let second = Mount::new(&c, "second", &[]);
    let (here, there) = (c.mnt("log"), second.file("log"));
    let append = |path: &Path, text: &str| {
        let mut file = OpenOptions::new().append(true).create(true).open(path).expect("opened");
        file.write_all(text.as_bytes()).expect("appended");
    };
    let mut all = String::new();
    for n in 0..40 {
        let (writer, reader) = if n % 2 == 0 { (&here, &there) } else { (&there, &here) };
        let line = format!("{n:>0$}\n", [4096, 1, 50, 9000][n % 4]); // The first ends one byte after a page.
        append(writer, &line);
        all += &line;
        assert!(fs::read_to_string(reader).expect("read") == all, "after line {n}");
    }
    for n in 0..10 {
        fs::write(&here, "short").expect("cut off and written");
        let past_pages = if n % 2 == 0 { 0 } else { nix::libc::O_DIRECT };
        let mut end = OpenOptions::new().append(true).custom_flags(past_pages).open(&there).expect("opened");
        end.write_all(b"er").expect("appended");
        drop(end);
        let read = [&here, &there].map(|path| fs::read_to_string(path).expect("read"));
        assert_eq!(read, ["shorter", "shorter"], "time {n}");
    }
    // Two hosts append at once. Only one of them can learn of the new end when it opens the file.
    let mut lines = 0;
    fs::write(&here, "").expect("emptied");
    for n in 0..40 {
        append(&there, &format!("{n:>500}\n"));
        std::thread::scope(|scope| {
            for _ in 0..3 {
                scope.spawn(|| append(&here, "x\n"));
            }
        });
        lines += 4;
        assert_eq!(fs::read_to_string(&here).expect("read").lines().count(), lines, "time {n}");
    }
    drop(second);
    c.down();
}

#[test]
fn a_file_is_one_hosts_until_it_is_revoked() {
    let c = small("revoke");
    let second = Mount::new(&c, "second", &["-o", "open_wait=1"]);
    write_synced(&c.mnt("f"), &[1; 4096]);
    let open = |path: &Path| File::options().read(true).write(true).open(path);
    let put = |file: &File, byte: u8| file.write_all_at(&[byte; 4096], 0).and_then(|()| file.sync_all());
    let here = open(&c.mnt("f")).expect("opened");
    put(&here, 2).expect("durable");
    let refused = open(&second.file("f")).expect_err("the other host writes to it");
    assert_eq!(refused.raw_os_error(), Some(nix::libc::EBUSY));
    c.admin(&["revoke", "/f"]);
    let there = open(&second.file("f")).expect("it is free");
    put(&there, 3).expect("durable");
    let fails = || {
        let all = [put(&here, 4), here.set_len(0), here.sync_all()];
        all.into_iter().all(|done| done.is_err_and(|error| error.raw_os_error() == Some(nix::libc::EIO)))
    };
    assert!(fails(), "it was taken away");
    drop(there);
    let anew = open(&c.mnt("f")).expect("it is free again");
    assert!(fails(), "what this program knows of it is old, whoever opens it");
    assert!(read(&c.mnt("f")) == [3; 4096]);
    put(&anew, 5).expect("durable");
    drop((here, anew));
    assert!(read(&c.mnt("f")) == [5; 4096]);
}

#[test]
fn a_write_that_failed_is_told_until_the_last_close() {
    let c = small("failed");
    write_synced(&c.mnt("f"), &[1; 4096]);
    let brief = Mount::new(&c, "brief", &["-o", "timeout=5,writeback"]);
    let file = File::options().write(true).open(brief.file("f")).expect("opened");
    let put = |byte: u8| file.write_all_at(&[byte; 4096], 0);
    let sync = || file.sync_all().map_err(|error| error.raw_os_error());
    put(2).expect("written");
    assert_eq!(sync(), Ok(()));
    let server = halt(c.pid("cs1"));
    put(3).expect("the mount has it");
    assert_eq!(sync(), Err(Some(nix::libc::EIO)));
    kill(server, Signal::SIGCONT).expect("it runs");
    assert_eq!(sync(), Err(Some(nix::libc::EIO)), "it is not forgotten");
    drop(file);
    write_synced(&c.mnt("f"), &[4; 4096]);
    assert!(read(&c.mnt("f")) == [4; 4096]);
}

#[test]
fn what_is_to_be_durable_waits_for_the_server() {
    let c = small_with_writeback("durable");
    let ways = [("dsync", nix::libc::O_DSYNC), ("direct", nix::libc::O_DIRECT), ("closed", 0)];
    let files = ways.map(|(name, flags)| {
        write_synced(&c.mnt(name), &[1; 4096]);
        let file = OpenOptions::new().write(true).custom_flags(flags).open(c.mnt(name)).expect("opened");
        (name, file)
    });
    let before = figure(&c, "writes");
    let server = halt(c.pid("cs1"));
    let writers = files.map(|(name, file)| {
        std::thread::spawn(move || {
            let block = shards::BufMut::zeroed(4096);
            file.write_all_at(&block, 0).expect("written");
            // The others stay open: they are to wait for the write itself.
            (name != "closed").then_some(file)
        })
    });
    wait_until("all write", Duration::from_secs(5), || figure(&c, "writes") == before + 3);
    std::thread::sleep(Duration::from_millis(300));
    assert_eq!(writers.each_ref().map(|writer| writer.is_finished()), [false; 3]);
    kill(server, Signal::SIGCONT).expect("it runs");
    writers.into_iter().for_each(|writer| drop(writer.join().expect("no panic")));
}

#[test]
fn an_append_goes_behind_that_of_a_program_that_was_killed() {
    let c = small_with_writeback("appends");
    let (log, line) = (c.mnt("log"), c.dir.path("line"));
    write_synced(&log, b"first\n");
    fs::write(&line, "killed\n").expect("written");
    let written = figure(&c, "writes");
    let has_begun = |count: u64| {
        let is_so = || figure(&c, "writes") == written + count;
        wait_until("the line is on its way", Duration::from_secs(5), is_so);
    };
    let server = halt(c.pid("cs1"));
    let (from, to) = (format!("if={line}"), format!("of={}", log.display()));
    let mut dd = Command::new("dd")
        .args(["oflag=append,sync", "conv=notrunc", "status=none", &from, &to])
        .spawn()
        .expect("dd runs");
    has_begun(1);
    assert!(dd.try_wait().expect("a child").is_none(), "it waits");
    dd.kill().expect("killed");
    dd.wait().expect("it ends");
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let mut file = OpenOptions::new().append(true).open(&log).expect("opened");
            file.write_all(b"next\n").expect("appended");
        });
        has_begun(2);
        kill(server, Signal::SIGCONT).expect("it runs");
    });
    assert_eq!(fs::read_to_string(&log).expect("read"), "first\nkilled\nnext\n");
}

/// What they have written is still stored.
#[test]
fn programs_that_are_ended_do_not_wait_for_servers_as_they_close_their_files() {
    let c = small_with_writeback("ended");
    let path = c.mnt("f");
    write_synced(&path, &[1; 4096]);
    // It never closes the file before its end, as a shell does after each redirection.
    let mut program = Command::new("sh")
        .args(["-c", "exec cat 1<> \"$1\"", "sh"])
        .arg(&path)
        .stdin(Stdio::piped())
        .spawn()
        .expect("sh runs");
    let (mut stdin, before) = (program.stdin.take().expect("a pipe"), figure(&c, "writes"));
    let mut write = |byte: u8, count: u64| {
        stdin.write_all(&[byte]).expect("it reads");
        let is_done = || figure(&c, "writes") == before + count;
        wait_until("it has written", Duration::from_secs(5), is_done);
    };
    write(b'x', 1);
    let server = halt(c.pid("cs1"));
    write(b'y', 2);
    kill(Pid::from_raw(program.id() as i32), Signal::SIGTERM).expect("it runs");
    wait_until("it ends", Duration::from_secs(5), || program.try_wait().expect("a child").is_some());
    kill(server, Signal::SIGCONT).expect("it runs");
    let found = read(&path);
    assert!(found.starts_with(b"xy\x01"), "{:?}", &found[..4]);
}

#[test]
fn programs_of_all_hosts_lock_each_other_out() {
    let c = small("flock");
    let second = Mount::new(&c, "second", &[]);
    let (here, there) = (c.mnt("lock"), second.file("lock"));
    // The lock file is made as flock(1) does it: opened for reading only.
    let made = Command::new("flock").args(["-n", here.to_str().expect("text"), "true"]).status();
    assert!(made.expect("it runs").success());
    let open = |path: &Path| File::open(path).expect("opened");
    let (a, b) = (open(&here), open(&there));
    let is_busy = |result| matches!(result, Err(TryLockError::WouldBlock));
    a.lock().expect("free");
    assert!(is_busy(b.try_lock()) && is_busy(b.try_lock_shared()) && is_busy(open(&here).try_lock()));
    // An alarm ends the wait.
    let waited = Command::new("flock").args(["-w", "1", there.to_str().expect("text"), "true"]).status();
    assert_eq!(waited.expect("it runs").code(), Some(1));
    std::thread::scope(|scope| {
        let waiter = scope.spawn(|| b.lock());
        std::thread::sleep(Duration::from_millis(200));
        assert!(!waiter.is_finished());
        a.unlock().expect("unlocked");
        waiter.join().expect("no panic").expect("free by now");
    });
    assert!(is_busy(a.try_lock()));
    drop(b);
    wait_until("who closes a file unlocks it", Duration::from_secs(5), || a.try_lock().is_ok());
    a.unlock().expect("unlocked");
    let b = open(&there);
    assert!(a.try_lock_shared().is_ok() && b.try_lock_shared().is_ok() && is_busy(b.try_lock()));
    // Like the kernel, that took the weaker lock away first.
    assert!(b.try_lock_shared().is_ok());
    let third = Mount::new(&c, "third", &["-o", "open_wait=1"]);
    let refused =
        OpenOptions::new().write(true).open(third.file("lock")).expect_err("it is locked on other hosts");
    assert_eq!(refused.raw_os_error(), Some(nix::libc::EBUSY));
}

/// For example a program that was just copied there and runs.
#[test]
fn a_file_that_is_not_written_to_any_more_can_be_read_on_all_hosts() {
    let c = small("shared");
    let second = Mount::new(&c, "second", &[]);
    fs::write(c.mnt("program"), [7; 8192]).expect("written");
    let runs = File::open(c.mnt("program")).expect("opened at once");
    assert!(read(&second.file("program")) == [7; 8192]);
    // Another host can write to it before the readers here end.
    fs::write(second.file("program"), [9; 8192]).expect("it is only read");
    let mut all = [0; 8192];
    wait_until("who has it open sees that", Duration::from_secs(5), || {
        runs.read_exact_at(&mut all, 0).is_ok() && all == [9; 8192]
    });
    fs::write(c.mnt("program"), [8; 8192]).expect("nobody else has it open");
    runs.read_exact_at(&mut all, 0).expect("read");
    assert!(all == [8; 8192] && read(&second.file("program")) == all);
}

/// As qemu uses the image of a virtual machine that moves to another host.
#[test]
fn an_image_moves_to_another_host_while_it_is_in_use() {
    let c = small("moves");
    let second = Mount::new(&c, "second", &["-o", "open_wait=1"]);
    let (here, there) = (c.mnt("disk"), second.file("disk"));
    write_synced(&here, &[1; 8192]);
    for flags in [0, nix::libc::O_DIRECT] {
        let open = |path: &Path, writes: bool| {
            OpenOptions::new().read(true).write(writes).custom_flags(flags).open(path)
        };
        let put = |file: &File, byte: u8| {
            let mut block = shards::BufMut::zeroed(4096);
            block.fill(byte);
            file.write_all_at(&block, 0).and_then(|()| file.sync_all()).expect("written");
        };
        let get = |file: &File| {
            let mut block = shards::BufMut::zeroed(4096);
            file.read_exact_at(&mut block, 0).expect("read");
            block[0]
        };
        let source = open(&here, true).expect("opened");
        put(&source, 2);
        let target = open(&there, false).expect("it may be looked at");
        assert_eq!(get(&target), 2);
        let refused = open(&there, true).expect_err("two machines would write to it");
        assert_eq!(refused.raw_os_error(), Some(nix::libc::EBUSY));
        put(&source, 3);
        // The switch-over.
        let left = open(&here, false).expect("opened");
        drop(source);
        let moved = open(&there, true).expect("nobody writes to it any more");
        drop(target);
        assert_eq!(get(&moved), 3);
        put(&moved, 4);
        wait_until("the source sees it", Duration::from_secs(5), || get(&left) == 4);
    }
}

/// For example because its host had no memory left. Its session ends meanwhile.
#[test]
fn a_mount_that_stood_still_loses_only_files_that_another_host_has_written_to() {
    let c = small_with_writeback("stood");
    c.admin(&["set-config", "mds.lease.timeout=2000"]);
    let second = Mount::new(&c, "second", &[]);
    let put =
        |file: &File, byte: u8, at: u64| file.write_all_at(&[byte; 4096], at).and_then(|()| file.sync_all());
    let [kept, lost] = ["kept", "lost"].map(|name| {
        let file = File::create_new(c.mnt(name)).expect("made");
        put(&file, 1, 0).expect("written");
        file
    });
    kept.write_all_at(&[2; 4096], 0).expect("taken");
    let mount = halt(c.serving_pid());
    let there = second.file("lost");
    fs::write(&there, [9; 4096]).expect("the open waits until the lease has expired");
    kill(mount, Signal::SIGCONT).expect("it runs");
    put(&kept, 3, 4096).expect("nobody else has written to it");
    assert!(put(&lost, 3, 0).is_err() && read(&there) == [9; 4096]);
    drop(kept);
    assert!(read(&c.mnt("kept")) == [[2; 4096], [3; 4096]].concat());
}

#[test]
fn what_is_appended_to_a_file_can_be_followed_on_another_host() {
    let c = small("follow");
    let second = Mount::new(&c, "second", &[]);
    let mut log = File::create(c.mnt("log")).expect("made");
    let mut follower = File::open(second.file("log")).expect("it may be looked at");
    let (mut written, mut seen) = (String::new(), String::new());
    for n in 0..6 {
        let line = format!("{n:>3000}\n");
        log.write_all(line.as_bytes()).expect("appended");
        written += &line;
        // It sees exactly that: no zeros in place of bytes that are still on their way.
        wait_until("it is seen", Duration::from_secs(5), || {
            follower.read_to_string(&mut seen).expect("read");
            seen == written
        });
    }
}

#[test]
fn the_kernel_keeps_what_nobody_else_has_changed() {
    let c = small("pages");
    let second = Mount::new(&c, "second", &[]);
    let (here, there) = (c.mnt("f"), second.file("f"));
    let reads = || figure(&c, "reads");
    fs::write(&here, [1; 1 << 16]).expect("written");
    let before = reads();
    assert!(fs::read(&here).expect("read") == [1; 1 << 16]);
    c.wait_leases_returned();
    assert!(fs::read(&here).expect("read") == [1; 1 << 16]);
    assert_eq!(reads(), before);
    fs::write(&there, [2; 1 << 16]).expect("written by another host");
    assert!(fs::read(&here).expect("read") == [2; 1 << 16]);
    let before = reads();
    assert!(fs::read(&here).expect("read") == [2; 1 << 16]);
    assert_eq!(reads(), before);
    // Write past the kernel's pages.
    let direct =
        OpenOptions::new().write(true).custom_flags(nix::libc::O_DIRECT).open(&here).expect("opened");
    direct.write_all_at(&[3; 4096], 4096).expect("written");
    drop(direct);
    assert!(fs::read(&here).expect("read")[4096..8192] == [3; 4096]);
}

/// As `cp -a` does it.
#[test]
fn a_file_keeps_the_capabilities_that_it_is_given_after_it_was_written() {
    use rustix::fs::{XattrFlags, getxattr, setxattr};
    let c = small("capabilities");
    let path = c.mnt("ping");
    // CAP_NET_RAW, as setcap writes it.
    let mut value = [0; 20];
    value[..4].copy_from_slice(&0x0200_0001u32.to_le_bytes());
    value[5] = 0x20;
    for n in 0..2 {
        let mut file = File::create(&path).expect("made");
        file.write_all(&[n; 5000]).expect("written");
        drop(file);
        setxattr(&path, "security.capability", &value, XattrFlags::empty()).expect("set");
        c.wait_leases_returned();
        assert_eq!(getxattr(&path, "security.capability", &mut [0; 64]), Ok(20), "time {n}");
    }
}

#[test]
fn the_log_says_what_programs_wait_for_while_they_wait_and_says_it_once() {
    let c = small("waiting");
    write_synced(&c.mnt("f"), &[1; 4096]);
    let file =
        OpenOptions::new().write(true).custom_flags(nix::libc::O_DSYNC).open(c.mnt("f")).expect("opened");
    let lines_with = |text: &str| {
        let log = fs::read_to_string(c.dir.path("logs/mount.log")).expect("a log");
        log.lines().filter(|line| line.contains(text)).count()
    };
    // Before the first write the kernel asks the metadata server for the file's capabilities.
    file.write_all_at(&[2; 4096], 0).expect("written");
    let before = lines_with("data of file");
    c.kill("cs1");
    c.kill("mds1");
    std::thread::scope(|scope| {
        scope.spawn(|| file.write_all_at(&[3; 4096], 0).expect("written in the end"));
        wait_until("it is logged", Duration::from_secs(45), || lines_with("data of file") > before);
        let attempts = lines_with("mds_unusable");
        c.up();
        assert!(attempts < 10, "{attempts}: {}", c.logs());
    });
}

#[test]
fn a_mount_that_was_detached_does_not_take_its_successor_along_when_it_is_ended() {
    let c = small("detached");
    write_synced(&c.mnt("f"), b"x");
    let (dir, first) = (c.mnt(""), c.pid("mount"));
    let open = File::open(c.mnt("f")).expect("opened");
    nix::mount::umount2(&dir, nix::mount::MntFlags::MNT_DETACH).expect("detached");
    let _second = Mount::new(&c, "mnt", &[]);
    kill(Pid::from_raw(first as i32), Signal::SIGTERM).expect("it runs");
    wait_until("it ends", Duration::from_secs(30), || {
        fs::read(format!("/proc/{first}/cmdline")).unwrap_or_default().is_empty()
    });
    drop(open);
    assert_eq!(read(&c.mnt("f")), b"x");
}
