//! `pstorage vhost-user-blk` with a driver that behaves as QEMU and its guest do. vhost_guest.rs has the real ones.

use crate::common::{Cluster, Running, halt, pattern, programs, run, wait_until};
use pstorage_tests::debian::wait_for_process;
use std::fs;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;
use vhost::blk::{S_IOERR, S_OK, S_UNSUPP, T_DISCARD, T_OUT, T_WRITE_ZEROES};
use vhost::driver::{Driver, F_NEXT, Layout, Queue};

const TIMEOUT: Duration = Duration::from_secs(60);
const MIB: u64 = 1 << 20;
const SLOTS: u16 = 16;
pub const LAYOUT: Layout = Layout { queues: 2, slots: SLOTS, buffer_bytes: 2 << 20 };

pub struct Server {
    pub process: Running,
    pub socket: PathBuf,
}

impl Server {
    /// Serves `/disk` at the socket `name`, and logs to `name.log`.
    pub fn start(c: &Cluster, name: &str, args: &[&str]) -> Server {
        Server::start_for("/disk", c, name, args)
    }

    pub fn start_for(volume: &str, c: &Cluster, name: &str, args: &[&str]) -> Server {
        let (etc, socket) = (c.dir.path("etc"), c.dir.path(name));
        let log = fs::File::options().append(true).create(true).open(format!("{socket}.log")).expect("a log");
        let mut command = Command::new(programs().join("pstorage"));
        command
            .args(["-c", "local", "--etc", &etc, "vhost-user-blk", volume, "--socket", &socket])
            .args(args);
        let process = Running(
            command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log).spawn().expect("it starts"),
        );
        wait_for_process(process.0.id(), "the socket", TIMEOUT, || UnixStream::connect(&socket).is_ok());
        Server { process, socket: socket.into() }
    }

    pub fn terminate(mut self) {
        self.process.signal("-TERM");
        assert!(self.process.0.wait().expect("it can be waited for").success());
        assert!(!self.socket.exists());
    }

    pub fn connect(&self) -> Driver {
        Driver::connect(&self.socket, LAYOUT).expect("the server accepts the driver")
    }
}

fn cluster(name: &str) -> Cluster {
    let c = Cluster::new(name);
    c.up_with(&["--mds", "1", "--cs", "1", "--shards", "1", "--capacity", "1G"]);
    c
}

fn status(queue: &mut Queue) -> u8 {
    queue.wait().expect("the server answers").status
}

pub fn write(queue: &mut Queue, offset: u64, data: &[u8]) -> u8 {
    queue.ring.fill(0, data);
    queue.ring.write(0, offset, data.len());
    status(queue)
}

pub fn read(queue: &mut Queue, offset: u64, len: usize) -> Vec<u8> {
    queue.ring.fill(0, &vec![0xee; len]);
    queue.ring.read(0, offset, len);
    assert_eq!(status(queue), S_OK);
    queue.ring.data(0, len)
}

/// Submits a write of `len` bytes in each slot, alternating between the queues. Returns what the disk then holds from 0 on.
fn submit_writes(driver: &mut Driver, seed: u64, len: usize) -> Vec<u8> {
    let data = pattern(seed, 2 * usize::from(SLOTS) * len / 4096);
    for (n, part) in data.chunks(len).enumerate() {
        let (queue, slot) = (&mut driver.queues[n % 2], n as u16 / 2);
        queue.ring.fill(slot, part);
        queue.ring.write(slot, (n * len) as u64, len);
        queue.kick();
    }
    data
}

fn expect_each_slot_once(driver: &mut Driver) {
    for queue in &mut driver.queues {
        let used = (0..SLOTS).map(|_| queue.wait().expect("the server answers"));
        let mut used: Vec<(u16, u8)> = used.map(|used| (used.slot, used.status)).collect();
        used.sort_unstable();
        assert_eq!(used, (0..SLOTS).map(|slot| (slot, S_OK)).collect::<Vec<_>>());
    }
}

#[test]
fn a_disk_serves_each_kind_of_request_and_refuses_bad_ones() {
    let c = cluster("vhost");
    let socket = c.dir.path("sock");
    let admin = |args: &[&str]| c.try_admin(&[&["vhost-user-blk", "--socket", &socket], args].concat());
    admin(&["/disk"]).refused(&["/disk", "no such"]);
    admin(&["/disk", "--create", "1000"]).refused(&["512 bytes"]);
    assert!(!Path::new(&socket).exists());
    let server = Server::start(&c, "sock", &["--create", "128M", "--queues", "2"]);
    admin(&["/disk"]).refused(&["another process already listens there"]);
    let mut driver = server.connect();
    assert!(Driver::connect(&server.socket, LAYOUT).is_err(), "one frontend at a time");
    assert_eq!(driver.capacity_bytes().unwrap(), 128 * MIB);
    // Firecracker and Cloud Hypervisor count from 0x100.
    let config = |offset, len| driver.config(offset, len).unwrap();
    assert_eq!(config(0x100, 0xf00), [config(0, 60), vec![0; 0xf00 - 60]].concat());
    assert_eq!([config(34, 2), config(0x100 + 34, 2), config(u32::MAX, 2)], [[2, 0], [2, 0], [0, 0]]);

    // Unaligned, longer than a frame, and across two chunks. What one lane wrote, the other reads.
    let [first, second] = &mut driver.queues[..] else { panic!("two queues") };
    let (mut data, at) = (pattern(1, 512), 63 * MIB + 512);
    assert_eq!(read(first, at, 4096), [0; 4096]);
    assert_eq!(write(first, at, &data), S_OK);
    for (kind, from, len) in
        [(T_DISCARD, 3584, 65536), (T_WRITE_ZEROES, 512, 1024), (T_WRITE_ZEROES, 1 << 19, 1 << 20)]
    {
        first.ring.zero(0, kind, at + from as u64, len as u64);
        assert_eq!(status(first), S_OK);
        data[from..from + len].fill(0);
    }
    first.ring.flush(0);
    assert_eq!(status(first), S_OK);
    first.ring.get_id(0);
    assert_eq!((status(first), &first.ring.data(0, 4)[..]), (S_OK, &b"pcs-"[..]));

    let mut looped = first.ring.chain(0, T_OUT, at, 512);
    looped[2].flags |= F_NEXT;
    let mut outside = looped;
    (outside[1].address, outside[2].flags) = (1 << 40, looped[2].flags & !F_NEXT);
    for chain in [looped, outside] {
        first.ring.submit(0, &chain);
        assert_eq!(status(first), S_IOERR);
    }
    first.ring.submit(0, &first.ring.chain(0, 77, at, 512));
    assert_eq!(status(first), S_UNSUPP);
    assert_eq!(write(first, 128 * MIB, &[1; 512]), S_IOERR);
    assert!(read(second, at, data.len()) == data);

    // A buffer that changes during its write is stored with a checksum that fits.
    second.ring.write(0, 8 * MIB, 1 << 18);
    second.kick();
    let used = (0..=u8::MAX).cycle().find_map(|value| {
        second.ring.fill(0, &vec![value; 1 << 18]);
        second.ring.next_used()
    });
    assert_eq!(used.map(|used| used.status), Some(S_OK));
    read(first, 8 * MIB, 1 << 18);

    // Both lanes write sectors of the same blocks at once.
    for seed in 0..4 {
        let sectors = submit_writes(&mut driver, seed, 512);
        expect_each_slot_once(&mut driver);
        assert!(read(&mut driver.queues[0], 0, sectors.len()) == sectors);
    }

    fs::write(c.mnt("other"), "").unwrap();
    admin(&["/other", "--resize", "1G"]).refused(&["another file"]);
    admin(&["/disk", "--resize", "64M"]).refused(&["can only grow"]);
    admin(&["/disk", "--resize", "192M"]).ok();
    driver.wait_for_config_change().unwrap();
    assert_eq!(driver.capacity_bytes().unwrap(), 192 * MIB);
    assert_eq!(write(&mut driver.queues[1], 192 * MIB - 512, &[1; 512]), S_OK);
    drop(driver);

    let target = format!("vhost-user:{socket}");
    let bench = |more: &[&str]| {
        run("pcs-bench", &[&["cluster", &target, "--size", "2M", "--seconds", "0.05"], more].concat())
    };
    bench(&[]).refused(&["holds data", "--destroy-data-on"]);
    assert!(bench(&["--queues", "2", "--destroy-data-on", &target]).ok().contains("random write"));
    server.terminate();

    // Readers share the file.
    let servers = ["one", "two"].map(|name| Server::start(&c, name, &["--read-only"]));
    for driver in &mut servers.each_ref().map(Server::connect) {
        assert!(driver.is_read_only());
        assert_eq!(write(&mut driver.queues[0], at, &[1; 512]), S_IOERR);
        driver.queues[0].ring.zero(0, T_DISCARD, at, 8192);
        assert_eq!(status(&mut driver.queues[0]), S_IOERR);
        assert!(read(&mut driver.queues[1], at, data.len()) == data);
    }
    assert_eq!(fs::metadata(c.mnt("disk")).unwrap().len(), 192 * MIB);
    c.check();
}

#[test]
fn requests_in_flight_survive_a_kill_an_upgrade_and_a_migration() {
    let c = cluster("vhost-restart");
    c.admin(&["set-config", "mds.lease.timeout=2000"]);
    let server = Server::start(&c, "source", &["--create", "64M"]);
    let mut driver = server.connect();
    assert_eq!(write(&mut driver.queues[0], 0, &[1; 4096]), S_OK);

    // The writes wait for the chunk server, and a later request overtakes them: the used index does not name them.
    halt(c.pid("cs1"));
    let data = pattern(1, 2);
    for (n, queue) in driver.queues.iter_mut().enumerate() {
        queue.ring.fill(0, &data[n * 4096..][..4096]);
        queue.ring.write(0, n as u64 * 4096, 4096);
        queue.ring.flush(1);
        assert_eq!(queue.wait().unwrap().slot, 1);
    }
    drop(server);
    c.kill("cs1");
    c.up();
    let server = Server::start(&c, "source", &[]);
    driver.reconnect(&server.socket).unwrap();
    for queue in &mut driver.queues {
        let used = queue.wait().unwrap();
        assert_eq!((used.slot, used.status), (0, S_OK));
    }
    assert!(read(&mut driver.queues[0], 0, data.len()) == data);

    // From here on, no lease may expire.
    c.admin(&["set-config", "mds.lease.timeout=60000"]);
    let data = submit_writes(&mut driver, 2, 16384);
    server.terminate();
    let source = Server::start(&c, "source", &[]);
    driver.reconnect(&source.socket).unwrap();
    expect_each_slot_once(&mut driver);
    assert!(read(&mut driver.queues[1], 0, data.len()) == data);

    // The target starts while the source has the file.
    let target = Server::start(&c, "target", &["--create", "64M"]);
    driver.start_log().unwrap();
    read(&mut driver.queues[0], 0, 8192);
    let (buffer, used) = (driver.queues[0].ring.buffer_address(0), driver.queues[0].ring.used_address());
    let dirty = [used, buffer, buffer + 4096, buffer + 8192].map(|address| driver.take_dirty(address));
    assert_eq!(dirty, [true, true, true, false]);
    let data = submit_writes(&mut driver, 3, 16384);
    let _still_connected = driver.migrate(&target.socket).unwrap();
    expect_each_slot_once(&mut driver);
    assert!(read(&mut driver.queues[0], 0, data.len()) == data);

    // A second machine waits for the lease, and writes nothing meanwhile.
    let intruder = Server::start(&c, "intruder", &[]);
    let mut second = intruder.connect();
    second.queues[0].ring.write(0, 0, 4096);
    second.queues[0].kick();
    wait_until("the server names the holder", TIMEOUT, || {
        fs::read_to_string(c.dir.path("intruder.log")).unwrap().contains("open for writing")
    });
    assert!(read(&mut driver.queues[0], 0, data.len()) == data);
    assert_eq!(second.queues[0].ring.next_used(), None);
    drop(driver);
    assert_eq!(status(&mut second.queues[0]), S_OK);
    c.check();
}

#[test]
fn a_guest_whose_lease_was_revoked_does_not_get_it_back_by_a_pause() {
    let c = cluster("vhost-revoked");
    let server = Server::start(&c, "sock", &["--create", "16M", "--queues", "2"]);
    let (mut driver, data) = (server.connect(), pattern(1, 1));
    let pause = |driver: &mut Driver| driver.stop().and_then(|bases| driver.resume(&bases)).unwrap();
    pause(&mut driver);
    assert_eq!(write(&mut driver.queues[0], 0, &data), S_OK);
    c.admin(&["revoke", "/disk"]);
    assert_eq!(write(&mut driver.queues[0], 0, &pattern(2, 1)), S_IOERR);
    pause(&mut driver);
    driver.queues[0].ring.write(0, 0, 4096);
    driver.queues[0].kick();
    wait_until("the server says why the guest waits", TIMEOUT, || {
        fs::read_to_string(c.dir.path("sock.log")).unwrap().contains("the lease was lost")
    });
    assert_eq!(driver.queues[0].ring.next_used(), None);
    drop(driver);
    assert!(read(&mut server.connect().queues[0], 0, data.len()) == data, "a new machine gets the disk");
}
