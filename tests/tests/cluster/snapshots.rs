//! Snapshots of files and directories, through the command, two mounts and the library.

use crate::common::{Cluster, Running, pattern, read, wait_until, write_synced};
use crate::read_cache::Mount;
use crate::semantics::{small, small_with_writeback};
use crate::small_files::other;
use shards::Buf;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Read};
use std::os::unix::fs::{FileExt, OpenOptionsExt, PermissionsExt, symlink};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::time::{Duration, Instant};
use wire::mds_api::{LeaseMode, MdsRequest};
use wire::{ClientId, Status};

const TIMEOUT: Duration = Duration::from_secs(60);

fn names(directory: &Path) -> Vec<String> {
    let entries = fs::read_dir(directory).unwrap_or_else(|e| panic!("{}: {e}", directory.display()));
    entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect()
}

fn text(path: &Path) -> String {
    String::from_utf8(read(path)).unwrap()
}

fn errno<T>(result: io::Result<T>) -> Option<i32> {
    result.err()?.raw_os_error()
}

fn listed(c: &Cluster, path: &str) -> Vec<serde_json::Value> {
    c.json(&["snapshot", "list", path])["snapshots"].as_array().unwrap().clone()
}

#[test]
fn a_snapshot_outlasts_all_that_a_mount_can_do_and_a_rollback_is_seen_everywhere() {
    let c = small_with_writeback("snapshots");
    let second = Mount::new(&c, "second", &["-C", &c.dir.path("second.cache"), "-R", "16"]);
    fs::create_dir_all(c.mnt("d/many")).unwrap();
    write_synced(&c.mnt("d/disk"), &pattern(1, 256));
    symlink("disk", c.mnt("d/link")).unwrap();
    (0..40).for_each(|n| fs::write(c.mnt(&format!("d/many/{n}")), n.to_string()).unwrap());
    let made = c.json(&["snapshot", "create", "/d", "one"]);
    assert_eq!((&made["files"], &made["kind"]), (&41.into(), &"directory".into()), "{made}");
    c.try_admin(&["snapshot", "create", "/d", "one"]).refused(&["/d", "already has a snapshot 'one'"]);
    c.try_admin(&["snapshot", "create", "/none", "one"]).refused(&["/none", "no such"]);
    c.try_admin(&["snapshot", "rollback", "/d", "none"]).refused(&["has no snapshot 'none'"]);
    assert_eq!(names(&c.mnt("d")), ["disk", "link", "many"]);
    assert_eq!(names(&c.mnt("d/.snapshots")), ["one"]);

    let frozen = |name: &str| c.mnt(&format!("d/.snapshots/one/{name}"));
    let refusals = [
        errno(OpenOptions::new().write(true).open(frozen("disk"))),
        errno(File::create(frozen("new"))),
        errno(fs::create_dir(c.mnt("d/.snapshots/two"))),
        errno(fs::remove_file(frozen("disk"))),
        errno(fs::remove_dir(c.mnt("d/.snapshots/one"))),
        errno(fs::rename(frozen("disk"), c.mnt("d/out"))),
        errno(fs::rename(c.mnt("d/disk"), frozen("disk"))),
        errno(fs::set_permissions(frozen("disk"), fs::Permissions::from_mode(0o777))),
        errno(nix::unistd::truncate(&frozen("disk"), 0).map_err(io::Error::from)),
    ];
    assert_eq!(refusals, [Some(libc::EROFS); 9]);
    c.try_admin(&["set-attr", "/d@one/disk", "tier=1"]).refused(&["read-only"]);
    let library = other(&c);
    let (file, name) = (library.stat("/d@one/disk").unwrap().file, "user.a".to_string());
    let request = MdsRequest::RemoveXattr { client: ClientId(0), file, name };
    assert_eq!(library.mds_message(request).unwrap_err().status(), Some(Status::ReadOnly));

    // A reader on the other host has the changed file open and cached.
    let writer = OpenOptions::new().write(true).open(c.mnt("d/disk")).unwrap();
    writer.write_all_at(&pattern(2, 16), 0).unwrap();
    writer.sync_all().unwrap();
    c.try_admin(&["snapshot", "rollback", "/d", "one"]).refused(&["'disk' is open for writing"]);
    drop(writer);
    wait_until("one extent to be the snapshot's alone", TIMEOUT, || {
        listed(&c, "/d")[0]["exclusive_bytes"] == 64 << 10
    });
    let (reader, mut block) = (File::open(second.file("d/disk")).unwrap(), vec![0; 4096]);
    reader.read_exact_at(&mut block, 0).unwrap();
    assert!(block == pattern(2, 1));
    c.admin(&["snapshot", "rollback", "/d", "one"]);
    wait_until("the reader to see the rollback", TIMEOUT, || {
        reader.read_exact_at(&mut block, 0).unwrap();
        block == pattern(1, 1)
    });
    drop(reader);
    assert!(read(&c.mnt("d/disk")) == pattern(1, 256) && read(&second.file("d/disk")) == pattern(1, 256));

    assert_eq!(errno(fs::remove_dir_all(c.mnt("d"))), Some(libc::ENOTEMPTY));
    assert!(names(&c.mnt("d")).is_empty());
    assert_eq!(text(&second.file("d/.snapshots/one/many/39")), "39");
    c.admin(&["snapshot", "rollback", "/d", "one"]);
    assert!(read(&c.mnt("d/link")) == pattern(1, 256));
    assert_eq!(names(&second.file("d/many")).len(), 40);

    c.admin(&["clone", "/d@one", "/copy"]);
    c.admin(&["clone", "/d@one/many/7", "/seven"]);
    fs::write(c.mnt("copy/many/7"), "changed").unwrap();
    assert_eq!([text(&c.mnt("seven")), text(&frozen("many/7"))], ["7", "7"]);

    c.admin(&["snapshot", "create", "/seven", "s"]);
    assert_eq!(errno(fs::remove_file(c.mnt("seven"))), Some(libc::EACCES));
    fs::rename(c.mnt("seven"), c.mnt("copy/moved")).unwrap();
    assert_eq!(text(&second.file("copy/.snapshots/moved@s")), "7");

    // The greeting of NBD's old way to choose an export ends with its size and its flags.
    let (etc, socket) = (c.dir.path("etc"), c.dir.path("sock"));
    let _nbd = Running::start(
        "pstorage",
        &["-c", "local", "--etc", &etc, "nbd", "/d@one/disk", "--socket", &socket],
    );
    wait_until("the socket", TIMEOUT, || UnixStream::connect(&socket).is_ok());
    let (mut stream, mut answer) = (UnixStream::connect(&socket).unwrap(), [0; 28]);
    io::Write::write_all(&mut stream, b"\0\0\0\x03IHAVEOPT\0\0\0\x01\0\0\0\0").unwrap();
    stream.read_exact(&mut answer).unwrap();
    assert_eq!((&answer[18..26], answer[27] & 2), (&(1u64 << 20).to_be_bytes()[..], 2), "read-only");

    c.admin(&["snapshot", "delete", "/d", "one"]);
    assert!(listed(&c, "/d").is_empty());
    fs::remove_dir_all(c.mnt("d")).unwrap();
}

#[test]
fn a_directory_is_taken_at_one_moment_while_two_hosts_write_and_create_files() {
    let c = small_with_writeback("snapshots-moment");
    let second = Mount::new(&c, "second", &[]);
    fs::create_dir_all(c.mnt("d/new")).unwrap();
    let open = |path: &Path| {
        write_synced(path, &[0; 8]);
        OpenOptions::new().write(true).custom_flags(libc::O_DSYNC).open(path).unwrap()
    };
    let files = [open(&c.mnt("d/a")), open(&second.file("d/b"))];
    let (done, stop, library) = (AtomicU64::new(0), AtomicBool::new(false), other(&c));
    let taken: Vec<_> = std::thread::scope(|scope| {
        scope.spawn(|| {
            for n in (1u64..).take_while(|_| !stop.load(SeqCst)) {
                files.iter().for_each(|file| file.write_all_at(&n.to_le_bytes(), 0).unwrap());
                File::create(c.mnt(&format!("d/new/{n}"))).unwrap().sync_all().unwrap();
                done.store(n, SeqCst);
            }
        });
        let take = |n: u64| {
            let (began, before) = (Instant::now(), done.load(SeqCst));
            while done.load(SeqCst) < before + 3 && began.elapsed() < TIMEOUT {
                std::thread::sleep(Duration::from_millis(1));
            }
            (done.load(SeqCst), library.snapshot_create("/d", &n.to_string()))
        };
        let taken = (0..8).map(take).collect();
        stop.store(true, SeqCst);
        taken
    });
    for (before, snapshot) in taken {
        let root = c.mnt(&format!("d/.snapshots/{}", snapshot.unwrap().name));
        let [a, b] = ["a", "b"].map(|name| u64::from_le_bytes(read(&root.join(name)).try_into().unwrap()));
        let created = names(&root.join("new")).len() as u64;
        assert!(
            a >= b && b >= created && created + 1 >= a && created >= before,
            "{a} {b} {created} {before}"
        );
    }
}

/// The entry that the writer waits for has room neither for the chunks of `big` nor for all names.
#[test]
fn what_is_copied_after_the_writer_has_resumed_is_of_the_same_moment() {
    let c = small("snapshots-steps");
    c.admin(&["set-attr", "/", "chunk-size=1M"]);
    let (writer, admin) = (other(&c), other(&c));
    let block = |n: u64| Buf::from_slice(&pattern(n, 1));
    writer.mkdir("/d", 0o755).unwrap();
    let big = writer.create("/d/big", 0o600, true).unwrap();
    (0..130).for_each(|n| big.write_at(n << 20, block(n)).unwrap());
    big.close().unwrap();
    (0..140).for_each(|n| _ = writer.mkdir(&format!("/d/{}{n}", ["a", "c"][n % 2]), 0o755).unwrap());
    let disk = writer.create("/d/disk", 0o600, true).unwrap();
    disk.write_at(0, block(1)).unwrap();
    assert_eq!(admin.snapshot_create("/d", "s").unwrap().files, 2);
    disk.write_at(0, block(2)).unwrap();
    writer.open("/d/big", LeaseMode::Write).unwrap().write_at(129 << 20, block(3)).unwrap();

    assert_eq!(names(&c.mnt("d/.snapshots/s")), names(&c.mnt("d")));
    for (path, at, n) in [("/d@s/disk", 0, 1), ("/d@s/big", 0, 0), ("/d@s/big", 129 << 20, 129)] {
        let frozen = admin.open(path, LeaseMode::Read).unwrap();
        assert!(frozen.read_at(at, 4096).unwrap()[..] == pattern(n, 1), "{path} at {at}");
    }
}

#[test]
fn hard_links_come_back_as_they_were_and_a_locked_file_is_not_rolled_back() {
    use std::os::unix::fs::MetadataExt;
    let c = small("snapshots-links");
    fs::create_dir_all(c.mnt("d/sub")).unwrap();
    ["d/a", "d/alone", "outside"].into_iter().for_each(|name| write_synced(&c.mnt(name), name.as_bytes()));
    ["d/b", "d/sub/c"].into_iter().for_each(|name| fs::hard_link(c.mnt("d/a"), c.mnt(name)).unwrap());
    let (library, facts) =
        (other(&c), |name: &str| fs::metadata(c.mnt(name)).map(|m| (m.ino(), m.nlink())).unwrap());
    assert_eq!(library.snapshot_create("/d", "s").unwrap().files, 2);
    let frozen = facts("d/.snapshots/s/a");
    assert_eq!((frozen.1, facts("d/.snapshots/s/sub/c")), (3, frozen));
    assert_eq!(errno(fs::hard_link(c.mnt("d/.snapshots/s/a"), c.mnt("thawed"))), Some(libc::EROFS));

    // One name becomes a file of its own, one goes, and one becomes a name of a file outside.
    ["d/a", "d/sub/c", "d/alone"].into_iter().for_each(|name| fs::remove_file(c.mnt(name)).unwrap());
    write_synced(&c.mnt("d/a"), b"new");
    fs::hard_link(c.mnt("outside"), c.mnt("d/alone")).unwrap();
    let locked = File::open(c.mnt("d/b")).unwrap();
    rustix::fs::fcntl_lock(&locked, rustix::fs::FlockOperation::NonBlockingLockShared).unwrap();
    c.try_admin(&["snapshot", "rollback", "/d", "s"]).refused(&["'b' is locked"]);
    drop(locked);
    library.snapshot_rollback("/d", "s").unwrap();
    library.snapshot_delete("/d", "s").unwrap();
    let links = |path: &str| library.stat(path).map(|attr| (attr.file, attr.links)).unwrap();
    let a = links("/d/a");
    assert_eq!((a.1, links("/d/b"), links("/d/sub/c"), links("/outside").1), (3, a, a, 1));
    assert_eq!(
        ["d/sub/c", "d/alone", "outside"].map(|name| text(&c.mnt(name))),
        ["d/a", "d/alone", "outside"]
    );
    assert_eq!(library.statfs().unwrap().files, 6, "nothing is left of the snapshot");
}

#[test]
fn a_schedule_keeps_its_count_and_no_mount_can_change_it() {
    let c = small("snapshots-schedule");
    fs::create_dir(c.mnt("d")).unwrap();
    c.admin(&["snapshot", "create", "/d", "by-hand"]);
    c.try_admin(&["set-attr", "/d", "snapshot-schedule=24:7"]).refused(&["unit"]);
    c.admin(&["set-attr", "/d", "snapshot-schedule=1s:2"]);
    let flags = rustix::fs::XattrFlags::empty();
    assert!(rustix::fs::setxattr(c.mnt("d"), "user.pstorage.snapshot-schedule", b"1s:1", flags).is_err());
    assert!(c.admin(&["get-attr", "/d"]).contains("snapshot-schedule=1s:2"));
    let mut seen = std::collections::BTreeSet::new();
    wait_until("the first scheduled snapshot to be deleted", TIMEOUT, || {
        let now = names(&c.mnt("d/.snapshots"));
        seen.extend(now.clone());
        seen.len() > 3 && now.len() == 3 && now[0].starts_with("auto-1s-") && now[2] == "by-hand"
    });
}

#[test]
fn a_snapshot_a_clone_and_a_backup_wait_for_the_lease_of_a_dead_writer() {
    let c = small("dead-writer");
    c.admin(&["set-config", "mds.lease.timeout=20000"]);
    fs::create_dir(c.mnt("d")).unwrap();
    write_synced(&c.mnt("d/disk"), &pattern(1, 16));
    let [etc, socket, key, repository] = ["etc", "socket", "key", "repository"].map(|name| c.dir.path(name));
    fs::write(&key, "0123456789abcdef".repeat(4)).unwrap();
    let writer =
        Running::start("pstorage", &["-c", "local", "--etc", &etc, "nbd", "/d/disk", "--socket", &socket]);
    wait_until("the socket", TIMEOUT, || UnixStream::connect(&socket).is_ok());
    writer.signal("-KILL");
    let commands: [&[&str]; 3] = [
        &["snapshot", "create", "/d", "s"],
        &["clone", "/d/disk", "/clone"],
        &["backup", "create", "/d", "--to", &repository, "--key-file", &key],
    ];
    let told = std::thread::scope(|scope| {
        commands.map(|command| scope.spawn(|| c.admin(command))).map(|thread| thread.join().unwrap())
    });
    assert!(told.concat().contains("does not answer. Waiting"), "{told:?}");
    for copy in ["d/.snapshots/s/disk", "clone"] {
        assert!(read(&c.mnt(copy)) == pattern(1, 16), "{copy}");
    }
}

#[test]
fn a_failed_scheduled_snapshot_names_the_dead_writer_and_not_a_live_one() {
    let c = small("dead-writer-schedule");
    c.admin(&["set-config", "mds.lease.timeout=120000"]);
    fs::create_dir(c.mnt("d")).unwrap();
    let etc = c.dir.path("etc");
    let [_live, dead] = ["live", "dead"].map(|name| {
        let path = format!("/d/{name}");
        let socket = c.dir.path(name);
        c.admin(&["volume", "create", &path, "1M"]);
        let server =
            Running::start("pstorage", &["-c", "local", "--etc", &etc, "nbd", &path, "--socket", &socket]);
        wait_until("the socket", TIMEOUT, || UnixStream::connect(&socket).is_ok());
        server
    });
    let clients = c.json(&["stat"])["clients"].take();
    let newest =
        clients.as_array().unwrap().iter().filter_map(|client| client["client"].as_u64()).max().unwrap();
    dead.signal("-KILL");
    c.admin(&["set-attr", "/d", "snapshot-schedule=2h:2"]);
    let health = || c.try_admin(&["health"]).text;
    wait_until("the snapshot has failed", TIMEOUT, || health().contains("SNAPSHOT_FAILED"));
    assert!(health().contains(&format!("(client {newest}) does not answer")), "{}", health());
}

#[test]
fn a_rollback_brings_a_quota_back_and_a_removed_file_changes_its_tier() {
    let c = small("saved-attributes");
    fs::create_dir_all(c.mnt("d/tenant")).unwrap();
    write_synced(&c.mnt("d/tenant/disk"), &pattern(1, 256));
    c.admin(&["set-attr", "/d/tenant", "quota=1536K"]);
    c.admin(&["snapshot", "create", "/d", "s"]);
    fs::remove_dir_all(c.mnt("d/tenant")).unwrap();
    c.admin(&["set-attr", "-R", "/", "tier=1"]);
    assert_eq!(c.json(&["get-attr", "/d@s/tenant/disk"])["tier"], 1);
    c.admin(&["snapshot", "rollback", "/d", "s"]);
    c.try_admin(&["clone", "/d/tenant/disk", "/d/tenant/clone"]).refused(&["quota"]);
    c.admin(&["check-metadata"]);
}

/// Prints the pause of a writer, the first write after a snapshot, and the speed with 100 snapshots.
#[test]
#[ignore = "a measurement"]
fn figures() {
    const CHUNK: u64 = 64 << 20;
    let number = |name, usual: u64| std::env::var(name).map_or(usual, |text| text.parse().unwrap());
    let (chunks, files, count) = (number("CHUNKS", 1024), number("FILES", 10_000), number("SNAPSHOTS", 100));
    let c = Cluster { dir: crate::common::Dir::on_disk("snapshots-figures") };
    c.up_with(&["--mds", "3", "--cs", "3", "--replicas", "3:2", "--capacity", "8G"]);
    c.wait_healthy();
    let (writer, admin) = (other(&c), other(&c));
    let timed = |work: &mut dyn FnMut()| {
        let began = Instant::now();
        work();
        began.elapsed()
    };
    let median = |mut times: Vec<Duration>| {
        times.sort();
        times[times.len() / 2]
    };
    let block = Buf::from_slice(&pattern(1, 1));
    let write = |file: &client::File, at: u64| timed(&mut || file.write_at(at, block.clone()).unwrap());

    // A large disk among many files.
    writer.mkdir("/d", 0o755).unwrap();
    let disk = writer.create("/d/disk", 0o600, true).unwrap();
    disk.truncate((chunks + 1) * CHUNK).unwrap();
    (0..chunks).for_each(|n| _ = write(&disk, n * CHUNK));
    fs::create_dir(c.mnt("d/many")).unwrap();
    (0..files).for_each(|n| fs::write(c.mnt(&format!("d/many/{n}")), "").unwrap());
    let (mut pauses, mut commands) = (Vec::new(), Vec::new());
    for n in 0..9 {
        std::thread::scope(|scope| {
            let taking =
                scope.spawn(|| timed(&mut || _ = admin.snapshot_create("/d", &n.to_string()).unwrap()));
            let mut longest = write(&disk, 0);
            while !taking.is_finished() {
                longest = longest.max(write(&disk, 0));
            }
            pauses.push(longest);
            commands.push(taking.join().unwrap());
        });
        write(&disk, 0);
    }
    let (worst, pause, command) = (*pauses.iter().max().unwrap(), median(pauses), median(commands));
    println!(
        "{chunks} chunks, {files} files: longest write during a snapshot, with its fork: median {pause:?}, worst {worst:?}"
    );
    println!("a snapshot takes {command:?}");

    // A full disk under random writes, so that the chunk servers have much to write back.
    let busy = writer.create("/busy", 0o600, true).unwrap();
    let megabyte = Buf::from_slice(&pattern(1, 256));
    (0..512).for_each(|n| busy.write_at(n << 20, megabyte.clone()).unwrap());
    let mut places = (0..).map(|n: u64| n * 7919 % (512 << 8) * 4096);
    let mut longest_within = |time_ms| {
        let until = Instant::now() + Duration::from_millis(time_ms);
        places.by_ref().take_while(|_| Instant::now() < until).map(|at| write(&busy, at)).max().unwrap()
    };
    let (mut without, mut with) = (Vec::new(), Vec::new());
    for n in 0..9 {
        longest_within(3000);
        without.push(longest_within(300));
        std::thread::scope(|scope| {
            scope.spawn(|| admin.snapshot_create("/busy", &n.to_string()).unwrap());
            with.push(longest_within(300));
        });
    }
    for (what, times) in [("before", without), ("from the start of", with)] {
        let (worst, usual) = (*times.iter().max().unwrap(), median(times));
        println!("random writes: longest in the 300 ms {what} a snapshot: median {usual:?}, worst {worst:?}");
    }
    std::thread::sleep(Duration::from_secs(5));

    // Two files of 32 MiB that get the same writes; only one has snapshots.
    let [plain, taken] = ["/plain", "/taken"].map(|path| {
        let file = writer.create(path, 0o600, true).unwrap();
        (0..32).for_each(|n| file.write_at(n << 20, Buf::from_slice(&pattern(n, 256))).unwrap());
        file
    });
    let place = |n: u64| n * 7919 % 8192 * 4096;
    let (mut usual, mut first) = (Vec::new(), Vec::new());
    for n in 0..count {
        admin.snapshot_create("/taken", &n.to_string()).unwrap();
        std::thread::sleep(Duration::from_millis(50));
        usual.push(write(&plain, place(n)));
        first.push(write(&taken, place(n)));
    }
    let compare = |what: &str, without: Vec<Duration>, with: Vec<Duration>| {
        let (without, with) = (median(without), median(with));
        println!("{what}: {with:?} against {without:?}, ratio {:.2}", with.div_duration_f64(without));
    };
    compare("first write after a snapshot", usual, first);
    // The forks after the disk's earlier snapshots have ended, and only its first chunk was written since.
    admin.snapshot_create("/d/disk", "idle").unwrap();
    std::thread::sleep(Duration::from_secs(1));
    let shared = disk.map().unwrap().chunks.iter().filter(|map| map.is_shared).count();
    assert!(shared as u64 >= chunks - 1, "only {shared} chunks wait for a fork");
    let first_writes = |indexes: &mut dyn Iterator<Item = u64>, what: &str| {
        let after_a_pause = |file: &client::File, at: u64| {
            std::thread::sleep(Duration::from_millis(5));
            write(file, at)
        };
        let (usual, first) =
            indexes.map(|n| (after_a_pause(&plain, place(n)), after_a_pause(&disk, n * CHUNK))).unzip();
        compare(&format!("first write to {what}"), usual, first);
    };
    first_writes(&mut (chunks / 2..chunks).step_by(16), "one idle chunk in 16");
    first_writes(&mut (1..chunks / 2).map(|n| n * 7919 % (chunks / 2)), "all idle chunks, out of order");
    let read = |file: &client::File, at: u64| timed(&mut || _ = file.read_at(at, 4096).unwrap());
    let (without, with) = (0..2000).map(|n| (read(&plain, place(n)), read(&taken, place(n)))).unzip();
    compare(&format!("reads with {count} snapshots"), without, with);
    (0..512).for_each(|extent| _ = (write(&plain, extent << 16), write(&taken, extent << 16)));
    let (without, with) = (0..2000).map(|n| (write(&plain, place(n)), write(&taken, place(n)))).unzip();
    compare(&format!("later writes with {count} snapshots"), without, with);
    let oldest = admin.open("/taken@0", LeaseMode::Read).unwrap();
    assert!(oldest.read_at(0, 4096).unwrap()[..] == pattern(0, 1));
}
