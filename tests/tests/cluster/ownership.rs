//! A guest owns its disk while it is paused, while its server restarts and while it migrates, and never continues on one
//! that somebody else has changed. migration.rs has the real QEMU and swtpm.

use crate::common::{Cluster, Running, pattern, programs, run_command, skipped, wait_until};
use crate::nbd::Raw;
use crate::read_cache::Mount;
use crate::small_files::other;
use crate::takeover::{crash, survives_crashes, upgrade};
use crate::vhost::{Server, read, write};
use client::{Outcome, Request, Volume};
use nix::errno::Errno;
use nix::fcntl::{FcntlArg, fcntl};
use nix::libc::{self, EBUSY, EIO, F_RDLCK, F_UNLCK, F_WRLCK, O_DIRECT};
use nix::sys::signal::Signal;
use shards::Buf;
use std::fs::{self, File};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::process::{Command, Stdio};
use std::sync::mpsc::channel;
use std::time::Duration;
use vhost::blk::{S_IOERR, S_OK};
use vhost::driver::Driver;

const TIMEOUT: Duration = Duration::from_secs(60);
const BLOCK: usize = 4096;

/// It has `/disk`, full of zeros in its snapshot `old`.
fn cluster(name: &str, lease_timeout_ms: u32) -> Cluster {
    let c = Cluster::new(name);
    c.up_with(&["--mds", "1", "--cs", "1", "--shards", "1", "--capacity", "1G"]);
    c.admin(&["set-config", &format!("mds.lease.timeout={lease_timeout_ms}")]);
    File::create(c.mnt("disk")).and_then(|disk| disk.set_len(16 << 20)).expect("created");
    c.admin(&["snapshot", "create", "/disk", "old"]);
    c
}

fn roll_back(c: &Cluster) -> crate::common::Ended {
    c.try_admin(&["snapshot", "rollback", "/disk", "old", "-y"])
}

fn roll_back_when_free(c: &Cluster) {
    wait_until("the reservation has ended", TIMEOUT, || {
        c.json(&["volume", "list", "/disk"])["totals"]["in_use"] == 0
    });
    roll_back(c).ok();
}

fn first_block(c: &Cluster) -> Vec<u8> {
    let (disk, mut block) =
        (File::options().read(true).custom_flags(O_DIRECT).open(c.mnt("disk")), vec![0; BLOCK]);
    disk.and_then(|disk| disk.read_exact_at(&mut block, 0)).expect("it can be read");
    block
}

/// The guest's next write stays unanswered, and the log of the server has said so for the nth time.
fn expect_fenced(server: &Server, driver: &mut Driver, nth: usize) {
    driver.queues[0].ring.fill(0, &[0xff; BLOCK]);
    driver.queues[0].ring.write(0, 0, BLOCK);
    driver.queues[0].kick();
    wait_until("the server fences the guest", TIMEOUT, || {
        assert_eq!(driver.queues[0].ring.next_used(), None, "the guest has continued");
        fs::read_to_string(server.socket.with_extension("log")).unwrap().matches("vhost_guest_fenced").count()
            >= nth
    });
}

#[test]
fn a_paused_guest_keeps_its_disk_also_through_snapshots_and_restarts_of_its_server() {
    // No restart may wait for a lease to expire.
    let c = cluster("owner-paused", 600_000);
    let server = Server::start(&c, "sock", &[]);
    let (mut driver, data) = (server.connect(), pattern(1, 1));
    assert_eq!(write(&mut driver.queues[0], 0, &data), S_OK);
    let bases = driver.stop().unwrap();
    roll_back(&c).refused(&["open for writing"]);
    c.admin(&["snapshot", "create", "/disk", "paused"]);
    let intruder = Server::start(&c, "intruder", &[]);
    let mut second = intruder.connect();
    second.queues[0].ring.write(0, 0, BLOCK);
    second.queues[0].kick();
    driver.resume(&bases).unwrap();
    assert!(read(&mut driver.queues[0], 0, BLOCK) == data);

    server.terminate();
    roll_back(&c).refused(&["reserved", "server restarts"]);
    c.admin(&["snapshot", "create", "/disk", "between-servers"]);
    let server = Server::start(&c, "sock", &[]);
    driver.reconnect(&server.socket).unwrap();
    assert_eq!(write(&mut driver.queues[1], 4096, &data), S_OK);

    drop(server);
    let server = Server::start(&c, "sock", &[]);
    driver.reconnect(&server.socket).unwrap();
    assert!(read(&mut driver.queues[0], 0, 2 * BLOCK) == data.repeat(2));
    assert_eq!(second.queues[0].ring.next_used(), None, "the second machine has waited all the time");
    drop(driver);
    assert_eq!(second.queues[0].wait().unwrap().status, S_OK);
}

#[test]
fn a_read_only_guest_outlasts_its_lease_unless_somebody_has_written_meanwhile() {
    let c = cluster("owner-reader", 2000);
    let server = Server::start(&c, "sock", &["--read-only"]);
    let mut driver = server.connect();
    let without_lease = |meanwhile: &dyn Fn()| {
        server.process.signal("-STOP");
        wait_until("the lease has ended", TIMEOUT, || {
            c.json(&["volume", "list", "/disk"])["totals"]["in_use"] == 0
        });
        meanwhile();
        server.process.signal("-CONT");
    };
    assert!(read(&mut driver.queues[0], 0, BLOCK) == [0; BLOCK]);
    without_lease(&|| _ = c.admin(&["snapshot", "create", "/disk", "meanwhile"]));
    assert!(read(&mut driver.queues[0], 0, BLOCK) == [0; BLOCK]);

    without_lease(&|| {
        let disk = File::options().write(true).open(c.mnt("disk")).expect("opened");
        disk.write_all_at(&[1; BLOCK], 0).and_then(|()| disk.sync_all()).expect("written");
    });
    driver.queues[0].ring.read(0, 0, BLOCK);
    driver.queues[0].kick();
    // A read that meets the loss fails. One that comes after the server has fenced the guest stays unanswered.
    wait_until("the guest has lost its disk", TIMEOUT, || {
        let log = fs::read_to_string(server.socket.with_extension("log")).unwrap();
        let answer = driver.queues[0].ring.next_used();
        assert!(answer.as_ref().is_none_or(|used| used.status == S_IOERR), "the guest has continued");
        answer.is_some() || log.contains("vhost_guest_fenced")
    });
}

#[test]
fn a_guest_is_fenced_for_good_if_its_disk_has_changed_while_it_had_no_server() {
    let c = cluster("owner-fenced", 2000);
    let write_elsewhere = |c: &Cluster| {
        let disk = File::options().write(true).open(c.mnt("disk")).expect("its lease has expired");
        disk.write_all_at(&[0; BLOCK], 0).unwrap();
    };
    let revoke = |c: &Cluster| _ = c.admin(&["revoke", "/disk"]);
    let changes: [&dyn Fn(&Cluster); 3] = [&roll_back_when_free, &write_elsewhere, &revoke];
    for (round, change) in changes.into_iter().enumerate() {
        let name = format!("sock{round}");
        let server = Server::start(&c, &name, &[]);
        let mut driver = server.connect();
        assert_eq!(write(&mut driver.queues[0], 0, &pattern(1, 1)), S_OK, "a new machine gets the disk");
        server.terminate();
        change(&c);
        let before = first_block(&c);
        for nth in 1..=2 {
            let server = Server::start(&c, &name, &[]);
            driver.reconnect(&server.socket).unwrap();
            expect_fenced(&server, &mut driver, nth);
            server.terminate();
        }
        assert!(first_block(&c) == before);
    }
}

#[test]
fn a_guest_that_only_reads_keeps_writers_out_while_paused_and_is_fenced_by_one() {
    let c = cluster("owner-reader", 2000);
    let server = Server::start(&c, "sock", &["--read-only"]);
    let mut driver = server.connect();
    read(&mut driver.queues[0], 0, BLOCK);
    server.terminate();
    let server = Server::start(&c, "sock", &["--read-only"]);
    driver.reconnect(&server.socket).unwrap();
    read(&mut driver.queues[0], 0, BLOCK);
    driver.stop().unwrap();
    roll_back(&c).refused(&["open for reading"]);
    server.terminate();
    roll_back_when_free(&c);
    let server = Server::start(&c, "sock", &["--read-only"]);
    driver.reconnect(&server.socket).unwrap();
    expect_fenced(&server, &mut driver, 1);
}

#[test]
fn a_failed_migration_resumes_on_the_source_and_a_paused_target_keeps_the_disk() {
    let c = cluster("owner-migration", 10_000);
    let (source, target) = (Server::start(&c, "source", &[]), Server::start(&c, "target", &[]));
    let (mut driver, data) = (source.connect(), pattern(1, 1));
    assert_eq!(write(&mut driver.queues[0], 0, &data), S_OK);
    driver.start_log().unwrap();
    let bases = driver.stop().unwrap();
    wait_until("the disk is offered", TIMEOUT, || {
        let refusal = roll_back(&c);
        assert_ne!(refusal.code, 0);
        refusal.text.contains("reserved")
    });
    driver.resume(&bases).unwrap();
    assert!(read(&mut driver.queues[0], 0, BLOCK) == data);

    // The source's machine ends, and the target's starts late.
    let bases = driver.stop().unwrap();
    let ended = driver.move_to(&target.socket).unwrap();
    roll_back(&c).refused(&["/disk"]);
    drop(ended);
    roll_back(&c).refused(&["(client "]);
    driver.start_at(&bases).unwrap();
    assert!(read(&mut driver.queues[0], 0, BLOCK) == data);
}

#[test]
fn an_nbd_client_continues_under_the_next_server_unless_its_disk_has_changed() {
    let c = cluster("owner-nbd", 3000);
    let (etc, socket, log) = (c.dir.path("etc"), c.dir.path("nbd"), c.dir.path("nbd.log"));
    let serve = || {
        let mut nbd = Command::new(programs().join("pstorage"));
        nbd.args(["-c", "local", "--etc", &etc, "nbd", "/disk", "--socket", &socket]);
        let (said, errors) = (File::create(&log).unwrap(), File::create(c.dir.path("nbd.errors")).unwrap());
        let server =
            Running(nbd.stdin(Stdio::null()).stdout(said).stderr(errors).spawn().expect("it starts"));
        wait_until("it serves", TIMEOUT, || fs::read_to_string(&log).unwrap().contains("Serving"));
        server
    };
    let terminate = |mut server: Running| {
        server.signal("-TERM");
        assert!(server.0.wait().unwrap().success());
    };
    let connect_and_write = || {
        let mut raw = Raw::connect(&socket).0;
        raw.send(1, 0, BLOCK as u32, &[7; BLOCK]);
        assert_eq!(raw.try_reply().unwrap(), (1, 0));
        raw
    };
    let (server, _first) = (serve(), connect_and_write());
    terminate(server);
    let (server, _second) = (serve(), connect_and_write());
    drop(server);
    let (server, _third) = (serve(), connect_and_write());
    terminate(server);
    roll_back_when_free(&c);
    for _ in 0..2 {
        let server = serve();
        let mut raw = Raw::connect(&socket).0;
        raw.send(1, 0, BLOCK as u32, &[7; BLOCK]);
        assert_eq!(raw.try_reply().unwrap(), (1, 5), "this process gets EIO");
        assert!(fs::read_to_string(c.dir.path("nbd.errors")).unwrap().contains("is fenced"));
        // `--resize` is a client too, and a new process.
        c.admin(&["nbd", "/disk", "--socket", &socket, "--resize", "32M"]);
        terminate(server);
    }
    assert_eq!(first_block(&c), [0; BLOCK]);
}

fn handover_mounts(c: &Cluster) -> [Mount; 2] {
    ["a", "b"].map(|name| Mount::new(c, name, &["-o", "handover,open_wait=2"]))
}

fn open(mount: &Mount) -> File {
    File::options().read(true).write(true).custom_flags(O_DIRECT).open(mount.file("disk")).expect("it opens")
}

fn put(file: &File, byte: u8) -> Result<(), i32> {
    file.write_all_at(&[byte; BLOCK], 0).map_err(|error| error.raw_os_error().expect("an errno"))
}

fn lock(file: &File, kind: i32, byte: i64) -> nix::Result<()> {
    let lock = libc::flock { l_type: kind as i16, l_whence: 0, l_start: byte, l_len: 1, l_pid: 0 };
    fcntl(file, FcntlArg::F_OFD_SETLK(&lock)).map(drop)
}

#[test]
fn a_mount_hands_a_file_over_at_the_write_lock_and_gets_it_back_until_the_target_writes() {
    let c = cluster("handover-locks", 10_000);
    let [a, b] = handover_mounts(&c);
    let source = open(&a);
    lock(&source, F_RDLCK, 101).and_then(|()| lock(&source, F_RDLCK, 100)).unwrap();
    put(&source, 1).unwrap();
    let (target, mut block) = (open(&b), [0; BLOCK]);
    target.read_exact_at(&mut block, 0).and_then(|()| target.sync_all()).unwrap();
    assert_eq!(block, [1; BLOCK]);
    lock(&target, F_RDLCK, 100).unwrap();
    assert_eq!(
        (lock(&target, F_RDLCK, 101), lock(&target, F_WRLCK, 7)),
        (Err(Errno::EAGAIN), Err(Errno::EAGAIN))
    );
    assert_eq!(put(&target, 2), Err(EBUSY));
    assert_eq!(target.set_len(0).map_err(|error| error.raw_os_error()), Err(Some(EBUSY)));
    put(&source, 3).unwrap();

    // The migration fails after the target has its lock. Both mounts are upgraded meanwhile.
    lock(&source, F_UNLCK, 101).unwrap();
    upgrade(&b.file(""));
    lock(&target, F_RDLCK, 101).unwrap();
    upgrade(&a.file(""));
    assert_eq!(lock(&source, F_RDLCK, 101), Err(Errno::EAGAIN));
    drop(target);
    wait_until("the source resumes", TIMEOUT, || lock(&source, F_RDLCK, 101).is_ok());
    put(&source, 4).unwrap();

    let target = open(&b);
    lock(&source, F_UNLCK, 101).unwrap();
    lock(&target, F_RDLCK, 101).unwrap();
    if survives_crashes() {
        crash(&b.file(""), Signal::SIGKILL);
    }
    put(&target, 5).unwrap();
    drop(target);
    assert_eq!(put(&source, 6), Err(EIO), "the source is fenced");
    assert_eq!(first_block(&c), [5; BLOCK]);
    put(&open(&a), 7).expect("a new program gets the file");
    assert_eq!(put(&source, 8), Err(EIO));
}

#[test]
fn a_file_without_locks_moves_at_the_first_write_but_not_from_a_busy_writer_or_a_plain_mount() {
    let c = cluster("handover-writes", 10_000);
    let [a, b] = handover_mounts(&c);
    let plain = File::options().write(true).open(c.mnt("disk")).unwrap();
    assert_eq!(put(&open(&b), 1), Err(EBUSY));
    drop(plain);

    let (source, target) = (open(&a), open(&b));
    put(&source, 1).unwrap();
    std::thread::scope(|scope| {
        let intruder = scope.spawn(|| put(&target, 2));
        while !intruder.is_finished() {
            put(&source, 3).expect("it keeps the file");
        }
        assert_eq!(intruder.join().unwrap(), Err(EBUSY));
    });
    put(&target, 4).unwrap();
    assert_eq!((put(&source, 5), first_block(&c)), (Err(EIO), vec![4; BLOCK]));
    drop((source, target));

    // Nobody comes between the two.
    let source = open(&a);
    put(&source, 5).unwrap();
    let target = open(&b);
    drop(source);
    roll_back(&c).refused(&["/disk"]);
    assert_eq!((put(&target, 6), first_block(&c)), (Ok(()), vec![6; BLOCK]));
}

#[test]
fn a_standby_reads_what_the_holder_has_just_written() {
    let c = cluster("handover-reads", 10_000);
    let [a, b] = handover_mounts(&c);
    open(&a).set_len(200 << 20).unwrap();
    let (source, target, mut block) = (open(&a), open(&b), [9; BLOCK]);
    for at in [0, 70 << 20, 140 << 20] {
        target.read_exact_at(&mut block, at).unwrap();
        source.write_all_at(&[1; BLOCK], at).unwrap();
        target.read_exact_at(&mut block, at).unwrap();
        assert_eq!(block[0], 1, "the chunk at {at} was a hole");
    }
}

#[test]
fn a_standby_waits_for_its_lock_and_finds_the_holders_buffered_and_mapped_data() {
    let c = cluster("handover-drain", 10_000);
    let [a, b] = ["a", "b"].map(|name| Mount::new(&c, name, &["-o", "handover,writeback,open_wait=1"]));
    let source = File::options().read(true).write(true).open(a.file("disk")).unwrap();
    lock(&source, F_WRLCK, 0).unwrap();
    let target = open(&b);
    let mapping = shards::shared_memory::Mapping::new(&source, BLOCK as u64, BLOCK as u64).unwrap();
    std::thread::scope(|scope| {
        let waiter = scope.spawn(|| {
            let lock = libc::flock { l_type: F_WRLCK as i16, l_whence: 0, l_start: 9, l_len: 1, l_pid: 0 };
            fcntl(&target, FcntlArg::F_OFD_SETLKW(&lock))
        });
        wait_until("the lock waits", TIMEOUT, || {
            fs::read_to_string(b.file(".pstorage.info/requests")).unwrap().contains("await-handover")
        });
        std::thread::sleep(Duration::from_millis(1500));
        assert!(!waiter.is_finished(), "open_wait does not limit it");
        put(&source, 1).unwrap();
        mapping.u8(0).store(2, std::sync::atomic::Ordering::SeqCst);
        lock(&source, F_UNLCK, 0).unwrap();
        waiter.join().unwrap().unwrap();
    });
    let mut found = [0; BLOCK + 1];
    target.read_exact_at(&mut found, 0).unwrap();
    assert_eq!(found[BLOCK - 1..], [1, 2]);
}

#[test]
fn the_file_of_a_loop_device_is_not_handed_over() {
    let c = cluster("handover-loop", 10_000);
    let [a, b] = handover_mounts(&c);
    let attach =
        |mount: &Mount| run_command(Command::new("losetup").args(["-f", "--show"]).arg(mount.file("disk")));
    let attached = attach(&a);
    if attached.code != 0 {
        return skipped(&format!("no loop device: {}", attached.text));
    }
    let (second, written) = (attach(&b), put(&open(&b), 1));
    for ended in [&attached, &second].into_iter().filter(|ended| ended.code == 0) {
        run_command(Command::new("losetup").args(["-d", ended.text.trim()])).ok();
    }
    assert_eq!((second.code != 0, written), (true, Err(EBUSY)), "{}", second.text);
}

#[test]
fn a_volume_moves_at_its_first_write_once_its_holder_allows_that() {
    let c = cluster("handover-volume", 10_000);
    let (here, there) = (other(&c), other(&c));
    let put = |volume: &Volume, byte| {
        let write = Request::Write { offset: 0, data: Buf::from_slice(&[byte; BLOCK]) };
        volume.call(write).map(drop).map_err(|error| error.errno())
    };
    let source = Volume::open(&here, "disk", false).unwrap();
    put(&source, 1).unwrap();
    let target = Volume::open_for_handover(&there, "disk").unwrap();
    assert_eq!(put(&target, 2), Err(EBUSY));
    source.allow_handover(true).unwrap();
    let found = target.call(Request::Read { offset: 0, len: BLOCK });
    assert_eq!(found, Ok(Outcome::Data(Buf::from_slice(&[1; BLOCK]))));
    put(&source, 3).expect("a read moves no lease");
    put(&target, 4).unwrap();
    assert!(
        source.call(Request::Read { offset: 0, len: BLOCK }).is_err(),
        "the source does not see the change"
    );
    target.allow_handover(true).unwrap();
    assert_eq!((put(&source, 5), put(&target, 6), first_block(&c)), (Err(EIO), Ok(()), vec![6; BLOCK]));
}

#[test]
fn a_write_that_waits_for_the_lease_fails_once_its_volume_is_closed() {
    let c = cluster("handover-closed", 10_000);
    let (here, there) = (other(&c), other(&c));
    let source = Volume::open(&here, "disk", false).unwrap();
    let generation = source.generation().unwrap();
    let (target, (tell, hear)) = (Volume::open_for_handover(&there, "disk").unwrap(), channel());
    let write = Request::Write { offset: 0, data: Buf::from_slice(&[1; BLOCK]) };
    target.submit(write, Box::new(move |result| tell.send(result).unwrap()));
    drop(target);
    // The close has begun when a later call has ended. The request for the lease still waits at the master.
    there.attr(source.file()).unwrap();
    source.offer().unwrap();
    assert!(hear.recv_timeout(TIMEOUT).unwrap().is_err());
    assert_eq!(source.generation().unwrap(), generation, "the source is not fenced");
    source.release().unwrap();
    assert_eq!(first_block(&c), [0; BLOCK]);
}
