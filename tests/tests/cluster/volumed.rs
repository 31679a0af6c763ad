//! `pstorage-volumed` with drivers that behave as QEMU does. `tests/ublk.sh` has its block devices.

use crate::common::*;
use crate::metrics::{address, scrape, sum};
use crate::vhost::{read, write};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use pstorage_tests::real::is_running;
use serde_json::Value;
use std::fs;
use std::io::{self, Read, Write};
use std::net::SocketAddr;
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use vhost::blk::S_OK;
use vhost::driver::{Driver, Layout};

const TIMEOUT: Duration = Duration::from_secs(60);
const MIB: u64 = 1 << 20;
const LAYOUT: Layout = Layout { queues: 2, slots: 4, buffer_bytes: 16 << 10 };

pub struct Daemon<'a> {
    c: &'a Cluster,
    name: &'a str,
    supervisor: Running,
    metrics: SocketAddr,
}

impl<'a> Daemon<'a> {
    pub fn start(c: &'a Cluster, name: &'a str) -> Daemon<'a> {
        let (metrics, log) = (address(), c.dir.path(&format!("{name}.log")));
        let log = fs::File::options().append(true).create(true).open(log).expect("a log");
        let mut command = Command::new(programs().join("pstorage-volumed"));
        command.args(["-c", "local", "--etc", &c.dir.path("etc"), "-r", &c.dir.path(name), "--threads", "2"]);
        command
            .args(["--metrics", &metrics.to_string()])
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log);
        let daemon = Daemon { c, name, supervisor: Running(command.spawn().expect("it starts")), metrics };
        let control = c.dir.0.join(name).join("control");
        wait_until("the daemon listens", TIMEOUT, || UnixStream::connect(&control).is_ok());
        daemon.ask(&["detach", "/never-attached", "--socket", "/none"]).ok();
        daemon
    }

    pub fn ask(&self, args: &[&str]) -> Ended {
        self.c.try_admin(&[&["volume"], args, &["--daemon", &self.c.dir.path(self.name)]].concat())
    }

    /// Attaches `/DISK`, and returns its socket.
    pub fn attach(&self, disk: &str, frontend: &str) -> PathBuf {
        self.attach_with(disk, frontend, &[])
    }

    pub fn attach_with(&self, disk: &str, frontend: &str, options: &[&str]) -> PathBuf {
        let socket = self.c.dir.path(&format!("run/{}/{disk}", self.name));
        self.ask(&[&["attach", &format!("/{disk}"), frontend, &socket], options].concat()).ok();
        socket.into()
    }

    pub fn supervisor_pid(&self) -> u32 {
        self.supervisor.0.id()
    }

    pub fn serving_pid(&self) -> u32 {
        let mut serving = None;
        wait_until("a serving process", TIMEOUT, || {
            serving = children_of(self.supervisor.0.id()).into_iter().find(|pid| is_running(pid.as_raw()));
            serving.is_some()
        });
        serving.expect("found").as_raw() as u32
    }

    /// Kills the serving process, which the supervisor replaces.
    pub fn crash(&self) {
        let pid = self.serving_pid();
        send("-KILL", pid);
        // Until it is reaped, its other threads may still accept a connection and take that along.
        wait_until("it is reaped", TIMEOUT, || !Path::new(&format!("/proc/{pid}")).exists());
    }

    pub fn upgrade(&self) {
        let before = self.serving_pid();
        run("pstorage-volumed", &["-c", "local", "-r", &self.c.dir.path(self.name), "--upgrade"]).ok();
        assert_ne!(self.serving_pid(), before);
    }

    /// Ends both processes with a signal to the supervisor.
    pub fn end(mut self, signal: &str) {
        let serving = self.serving_pid();
        self.supervisor.signal(signal);
        assert_eq!(self.supervisor.0.wait().expect("it can be waited for").success(), signal == "-TERM");
        wait_until("the serving process has exited", TIMEOUT, || !is_running(serving as i32));
    }

    pub fn log(&self) -> String {
        fs::read_to_string(self.c.dir.path(&format!("{}.log", self.name))).expect("a log")
    }

    pub fn metric(&self, name: &str, label: &str) -> f64 {
        sum(&scrape(self.metrics), name, label)
    }
}

impl Drop for Daemon<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}", log_tail(&self.c.dir.0.join(format!("{}.log", self.name)), 40));
        }
    }
}

/// A client of NBD, with one request at a time.
pub struct Nbd {
    pub stream: UnixStream,
    pub size: u64,
}

impl Nbd {
    pub fn connect(socket: &Path) -> io::Result<Nbd> {
        let mut stream = UnixStream::connect(socket)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        stream.read_exact(&mut [0; 18])?;
        // Fixed newstyle without zeroes, and NBD_OPT_EXPORT_NAME of the default export.
        stream.write_all(b"\0\0\0\x03IHAVEOPT\0\0\0\x01\0\0\0\0")?;
        let mut export = [0; 10];
        stream.read_exact(&mut export)?;
        Ok(Nbd { stream, size: u64::from_be_bytes(*export.first_chunk().expect("the size")) })
    }

    fn send(&mut self, command: u32, offset: u64, len: usize, data: &[u8]) {
        let words = [0x2560_9513, command, 0, 0].map(u32::to_be_bytes);
        let request =
            [words.as_flattened(), &offset.to_be_bytes(), &(len as u32).to_be_bytes(), data].concat();
        self.stream.write_all(&request).expect("sent");
    }

    /// Waits for the next reply.
    pub fn errno(&mut self) -> u32 {
        let mut reply = [0; 16];
        self.stream.read_exact(&mut reply).expect("a reply");
        u32::from_be_bytes(reply[4..8].try_into().expect("four bytes"))
    }

    /// Whether a reply, or the end of the connection, comes within this time.
    pub fn answers_within(&self, timeout: Duration) -> bool {
        let timeout = PollTimeout::try_from(timeout).expect("a short time");
        poll(&mut [PollFd::new(self.stream.as_fd(), PollFlags::POLLIN)], timeout).expect("polled") > 0
    }

    pub fn begin_write(&mut self, offset: u64, data: &[u8]) {
        self.send(1, offset, data.len(), data);
    }

    pub fn write(&mut self, offset: u64, data: &[u8]) {
        self.begin_write(offset, data);
        assert_eq!(self.errno(), 0);
    }

    pub fn read(&mut self, offset: u64, len: usize) -> Vec<u8> {
        self.send(0, offset, len, &[]);
        assert_eq!(self.errno(), 0);
        let mut data = vec![0; len];
        self.stream.read_exact(&mut data).expect("the data");
        data
    }
}

pub fn cluster(name: &str, servers: &str) -> Cluster {
    let c = Cluster::new(name);
    c.up_with(&["--mds", "1", "--cs", servers, "--shards", "1", "--replicas", "1", "--capacity", "1G"]);
    c.admin(&["set-attr", "/", "chunk-size=1M"]);
    c
}

pub fn create(c: &Cluster, disk: &str) {
    fs::File::create(c.mnt(disk)).and_then(|file| file.set_len(32 * MIB)).expect("created");
}

pub fn connect(socket: &Path) -> Driver {
    Driver::connect(socket, LAYOUT).expect("the daemon accepts the driver")
}

fn attachments(c: &Cluster, path: &str) -> Vec<Value> {
    c.json(&["explain", path])["attachments"].as_array().cloned().unwrap_or_default()
}

fn grow(c: &Cluster, path: &str, size: u64) -> Result<bool, String> {
    let mut link = admin::Access { cluster: "local".into(), etc: c.dir.path("etc").into() }.link()?;
    let file = link.resolve(path)?.file;
    Ok(admin::attached::grow(&mut link, file, size)?)
}

/// Submits a write in each slot of each queue, and returns what the disk then begins with.
pub fn submit_writes(driver: &mut Driver, seed: u64) -> Vec<u8> {
    let data = pattern(seed, 8);
    for (n, block) in data.chunks(4096).enumerate() {
        let (queue, slot) = (&mut driver.queues[n % 2], n as u16 / 2);
        queue.ring.fill(slot, block);
        queue.ring.write(slot, 4096 * n as u64, 4096);
        queue.kick();
    }
    data
}

pub fn expect_writes(driver: &mut Driver, data: &[u8]) {
    for queue in &mut driver.queues {
        let mut used: Vec<_> =
            (0..4).map(|_| queue.wait().map(|used| (used.slot, used.status)).unwrap()).collect();
        used.sort_unstable();
        assert_eq!(used, [0, 1, 2, 3].map(|slot| (slot, S_OK)));
    }
    for (queue, offset) in driver.queues.iter_mut().zip([0, 16384]) {
        assert!(read(queue, offset as u64, 16384) == data[offset..][..16384]);
    }
}

#[test]
fn disks_are_attached_grown_and_detached_and_mistakes_change_nothing() {
    let c = cluster("volumed", "1");
    ["a", "b"].iter().for_each(|disk| create(&c, disk));
    let (other, plain) = (c.dir.path("other.sock"), c.dir.path("plain"));
    c.try_admin(&["volume", "attach", "/a", "--nbd", &other, "--daemon", c.root()])
        .refused(&["no pstorage-volumed"]);
    let d = Daemon::start(&c, "d");
    let start = |cluster| {
        run("pstorage-volumed", &["-c", cluster, "--etc", &c.dir.path("etc"), "-r", &c.dir.path("d")])
    };
    start("local").refused(&["another pstorage-volumed"]);
    let (a, b) = (d.attach("a", "--vhost-user"), d.attach("b", "--nbd"));
    assert_eq!((d.attach("a", "--vhost-user"), a.metadata().unwrap().mode() & 0o077), (a.clone(), 0));

    let stored = fs::read(c.dir.path("d/attachments.json")).unwrap();
    create(&c, "c");
    fs::write(&plain, "kept").unwrap();
    let (a_text, long) = (a.to_str().unwrap(), c.dir.path(&"x".repeat(100)));
    for (args, why) in [
        (&["/none", "--nbd", &other][..], "no such"),
        (&["/", "--nbd", &other], "directory"),
        (&["/a", "--nbd", &other], "/a is attached by vhost-user"),
        (&["/a", "--vhost-user", a_text, "--read-only"], "other options"),
        (&["/c", "--nbd", a_text], "/a is attached"),
        (&["/c", "--nbd", &plain], "not a socket"),
        (&["/c", "--nbd", &long], "107 bytes"),
        (&["/c", "--nbd", &other, "--socket-owner", "no such user"], "no user"),
        (&["/c", "--nbd", &other, "--ublk"], "cannot be used with"),
        (&["/c"], "--vhost-user"),
    ] {
        d.ask(&[&["attach"], args].concat()).refused(&[why]);
    }
    if !Path::new("/dev/ublk-control").exists() {
        d.ask(&["attach", "/c", "--ublk"]).refused(&["modprobe ublk_drv"]);
    }
    let mut control = UnixStream::connect(c.dir.path("d/control")).unwrap();
    control.write_all(b"{\"cluster\": 7\xff\n").unwrap();
    assert!(io::read_to_string(control).unwrap().contains("does not understand"));
    assert_eq!(fs::read(c.dir.path("d/attachments.json")).unwrap(), stored);
    assert_eq!((fs::read(&plain).unwrap(), Path::new(&other).exists()), (b"kept".to_vec(), false));
    let xml = d.ask(&["attach", "/a", "--vhost-user", a_text, "--xml", "--target", "vdb"]);
    assert!(xml.ok().starts_with("<disk type='vhostuser'") && xml.text.contains(&format!("path='{a_text}'")));

    // Without guests they hold no lease, and grow all the same.
    ["a", "b"].iter().for_each(|disk| drop(fs::File::options().write(true).open(c.mnt(disk)).unwrap()));
    assert_eq!(["/a", "/b", "/c"].map(|path| grow(&c, path, 40 * MIB)), [Ok(true), Ok(true), Ok(false)]);
    let (mut driver, mut nbd, data) = (connect(&a), Nbd::connect(&b).unwrap(), pattern(1, 2));
    assert_eq!((driver.capacity_bytes().unwrap(), nbd.size), (40 * MIB, 40 * MIB));
    assert_eq!(write(&mut driver.queues[0], 0, &data), S_OK);
    assert!(grow(&c, "/a", MIB).unwrap_err().contains("can only grow"));
    assert!(grow(&c, "/a", 50 * MIB + 1).unwrap_err().contains("multiple of 512"));
    assert_eq!(["/a", "/b"].map(|path| grow(&c, path, 64 * MIB)), [Ok(true), Ok(true)]);
    wait_until("the guest sees the size", TIMEOUT, || driver.capacity_bytes().unwrap() == 64 * MIB);
    driver.wait_for_config_change().unwrap();
    assert_eq!(write(&mut driver.queues[1], 63 * MIB, &data), S_OK);
    nbd.write(63 * MIB, &data);

    // A snapshot is served to several guests.
    c.admin(&["snapshot", "create", "/a@s"]);
    let readers = [d.attach("a@s", "--nbd"), other.clone().into()];
    assert!(d.ask(&["attach", "/a@s", "--vhost-user", &other]).ok().contains("read only"));
    assert!(
        Nbd::connect(&readers[0]).unwrap().read(0, data.len()) == data && connect(&readers[1]).is_read_only()
    );
    d.ask(&["detach", "/a@s", "--socket", &other]).ok();
    assert_eq!(readers.each_ref().map(|socket| socket.exists()), [true, false]);

    ["/a", "/b"].iter().for_each(|path| _ = d.ask(&["detach", path]).refused(&["in use", "--force"]));
    drop(nbd);
    fs::rename(c.mnt("b"), c.mnt("renamed")).unwrap();
    assert!(d.ask(&["detach", "/renamed"]).ok().contains("is detached"));
    assert!(d.ask(&["detach", "/a", "--force"]).ok().contains("is detached"));
    assert!(d.ask(&["detach", "/a"]).ok().contains("was not attached"));
    assert!(!a.exists() && !b.exists() && attachments(&c, "/a").is_empty());
    for disk in ["a", "renamed"] {
        let mut file = fs::File::options().read(true).write(true).open(c.mnt(disk)).unwrap();
        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes).unwrap();
        assert!(bytes[63 << 20..][..data.len()] == data);
    }
    d.end("-TERM");
    assert!(!readers[0].exists());
}

#[test]
fn guests_keep_their_data_through_kills_and_upgrades_and_wait_for_no_lease() {
    let c = cluster("volumed-kill", "1");
    // A takeover that waited for a lease would exceed the drivers' timeouts.
    c.admin(&["set-config", "mds.lease.timeout=120000"]);
    ["a", "b"].iter().for_each(|disk| create(&c, disk));
    let mut d = Daemon::start(&c, "d");
    let (a, b) = (d.attach("a", "--vhost-user"), d.attach("b", "--nbd"));
    let (mut driver, mut nbd) = (connect(&a), Nbd::connect(&b).unwrap());
    let first = submit_writes(&mut driver, 0);
    expect_writes(&mut driver, &first);
    let generation = driver.generation().expect("the guest owns its disk");
    let leases = || {
        let clients = c.json(&["stat"])["clients"].take();
        let is_daemon =
            |client: &&Value| client["mount_point"].as_str().unwrap().starts_with("pstorage-volumed");
        clients.as_array().unwrap().iter().filter(is_daemon).map(|client| client["leases"].as_u64()).sum()
    };

    for (round, how) in ["crash", "crash twice", "upgrade", "-KILL", "crash", "-TERM"].into_iter().enumerate()
    {
        let written = pattern(100 + round as u64, 3);
        nbd.write(MIB - 4096, &written);
        // With the chunk server halted, the writes are in flight when the daemon dies.
        let halts = matches!(how, "crash" | "-KILL");
        halts.then(|| halt(c.pid("cs1")));
        let data = submit_writes(&mut driver, round as u64 + 1);
        match how {
            "crash" => d.crash(),
            "crash twice" => (0..2).for_each(|_| d.crash()),
            "upgrade" => d.upgrade(),
            signal => {
                d.end(signal);
                d = Daemon::start(&c, "d");
            }
        }
        c.signal("cs1", "-CONT");
        let held: Option<u64> = leases();
        assert!(round > 0 || held == Some(2), "the disks are kept for their guests");
        if how.starts_with('-') {
            driver.reconnect(&a).unwrap_or_else(|why| panic!("{how}: {why}"));
        }
        expect_writes(&mut driver, &data);
        assert_eq!(driver.generation(), Some(generation), "{how}");
        nbd = Nbd::connect(&b).unwrap_or_else(|why| panic!("{how}: {why}"));
        assert!(nbd.read(MIB - 4096, written.len()) == written, "{how}");
    }

    // A new guest after a crash of both processes fences the old one.
    d.end("-KILL");
    d = Daemon::start(&c, "d");
    let mut newer = connect(&a);
    assert_eq!(write(&mut newer.queues[0], 0, &[7; 4096]), S_OK);
    assert_ne!(newer.generation(), Some(generation));
    drop(newer);
    driver.reconnect(&a).unwrap();
    wait_until("the old guest is fenced", TIMEOUT, || d.log().contains("vhost_guest_fenced"));
    c.admin(&["revoke", "/b"]);
    let mut fenced = Nbd::connect(&b).unwrap();
    fenced.begin_write(0, &[7; 4096]);
    assert_eq!(fenced.errno(), 5, "this process has used the disk before the revocation");
    c.check();
}

#[test]
fn attachments_return_after_a_reboot_before_the_cluster_does() {
    let c = cluster("volumed-boot", "1");
    ["a", "b", "c", "gone"].iter().for_each(|disk| create(&c, disk));
    let d = Daemon::start(&c, "d");
    let [a, unwanted, gone] = ["a", "c", "gone"].map(|disk| d.attach(disk, "--vhost-user"));
    let (b, data) = (d.attach("b", "--nbd"), pattern(1, 2));
    assert_eq!(write(&mut connect(&a).queues[0], 0, &data), S_OK);
    Nbd::connect(&b).unwrap().write(0, &data);
    // The guest of a socket must not get another file that has taken the name.
    fs::rename(c.mnt("a"), c.mnt("moved")).unwrap();
    create(&c, "a");
    fs::remove_file(c.mnt("gone")).unwrap();
    d.end("-KILL");
    c.kill_all(&["mds1", "cs1"]);
    fs::remove_dir_all(a.parent().unwrap()).unwrap();

    let d = Daemon::start(&c, "d");
    assert!(a.exists() && gone.exists());
    d.ask(&["detach", "/c"]).ok();
    std::thread::scope(|threads| {
        let guest = threads.spawn(|| Nbd::connect(&b).unwrap().read(0, data.len()));
        d.crash();
        c.up();
        assert!(guest.join().unwrap() == data && !unwanted.exists());
    });
    assert!(read(&mut connect(&a).queues[0], 0, data.len()) == data);
    assert_eq!(
        ["/a", "/gone"].map(|path| d.metric("pstorage_volume_served", &format!("\"{path}\""))),
        [1.0, 0.0]
    );
    wait_until("the log names the missing disk", TIMEOUT, || d.log().contains("disk_not_served"));
    assert!(d.ask(&["detach", "/gone"]).ok().contains("is detached"));

    // A guest migrates to the daemon of another host.
    let target = Daemon::start(&c, "target");
    let (mut driver, socket) = (connect(&a), target.attach("moved", "--vhost-user"));
    assert!(read(&mut driver.queues[0], 0, data.len()) == data);
    driver.start_log().unwrap();
    let data = submit_writes(&mut driver, 2);
    let _source = driver.migrate(&socket).unwrap();
    expect_writes(&mut driver, &data);
    assert_eq!(grow(&c, "/moved", 64 * MIB), Ok(true));
    wait_until("the guest sees the size", TIMEOUT, || driver.capacity_bytes().unwrap() == 64 * MIB);
}

#[test]
fn health_misses_the_disks_of_a_daemon_that_does_not_run() {
    let c = cluster("volumed-lost", "1");
    ["a", "b", "c", "other"].iter().for_each(|disk| create(&c, disk));
    let (d, neighbour) = (Daemon::start(&c, "d"), Daemon::start(&c, "neighbour"));
    ["a", "b", "c"].iter().for_each(|disk| _ = d.attach(disk, "--nbd"));
    neighbour.attach("other", "--nbd");
    let missed = || {
        let health = c.try_admin(&["health"]).text;
        ["a", "b", "c", "other"]
            .into_iter()
            .filter(|disk| health.contains(&format!("/{disk} (")))
            .collect::<Vec<_>>()
    };
    let await_recorded = |name: &str, disks: usize| {
        let expected = format!("{} ({disks} disk", c.dir.path(name));
        wait_until(&expected, TIMEOUT, || {
            c.try_admin(&["maintenance", "start", "-n", "127.0.0.1"]).text.contains(&expected)
        });
    };
    await_recorded("d", 3);
    await_recorded("neighbour", 1);
    c.kill("mds1");
    d.ask(&["detach", "/c"]).ok();
    c.up();
    wait_until("the daemon has reported", TIMEOUT, || attachments(&c, "/a").len() == 1);
    await_recorded("d", 2);
    c.wait_healthy();

    d.end("-KILL");
    wait_until("the disks are missed", TIMEOUT, || missed() == ["a", "b"]);
    let host = shards::host::host_name();
    assert!(c.admin(&["volume", "detach", "/other", "--lost-host", &host]).contains("was not waiting"));
    c.admin(&["volume", "detach", "/a", "--lost-host", &host]);
    wait_until("one is left", TIMEOUT, || missed() == ["b"]);
    let _d = Daemon::start(&c, "d");
    wait_until("all are served", TIMEOUT, || c.try_admin(&["health"]).code == 0);
}

#[test]
fn counters_and_the_causes_of_slow_requests_reach_the_master() {
    let c = cluster("volumed-count", "1");
    ["a", "idle"].iter().for_each(|disk| create(&c, disk));
    let d = Daemon::start(&c, "d");
    let [a, _] = ["a", "idle"].map(|disk| d.attach(disk, "--vhost-user"));
    let [shown] = &attachments(&c, "/a")[..] else { panic!("one attachment") };
    assert_eq!((shown["address"].as_str(), &shown["in_use"]), (a.to_str(), &Value::Bool(false)));
    assert_eq!(shown["host"], shards::host::host_name());

    let mut driver = connect(&a);
    for n in 0..10 {
        assert_eq!(write(&mut driver.queues[n % 2], 0, &[1; 8192]), S_OK);
    }
    (0..7).for_each(|n| drop(read(&mut driver.queues[n % 2], 512, 512)));
    wait_until("all requests are counted", TIMEOUT, || {
        let shown = &attachments(&c, "/a")[0];
        shown["reads"] == 7 && shown["writes"] == 10 && shown["in_use"] == true && shown["throttled_ms"] == 0
    });
    let of =
        |name: &str, path: &str| d.metric(&format!("pstorage_volume_{name}"), &format!("path=\"{path}\""));
    let names =
        ["reads_total", "read_bytes_total", "written_bytes_total", "write_seconds_count", "errors_total"];
    assert_eq!(names.map(|name| of(name, "/a")), [7.0, 3584.0, 81920.0, 10.0, 0.0]);
    assert_eq!(names.map(|name| of(name, "/idle")), [0.0; 5]);

    let shows = |cause: &str, offset: u64| {
        wait_until(&format!("a request that was held by {cause}"), TIMEOUT, || {
            let slowest = attachments(&c, "/a")[0]["slowest_requests"].as_array().cloned().unwrap();
            let is_it = |r: &Value| r["held_by"] == cause && r["offset_bytes"] == offset;
            slowest.iter().any(|request| is_it(request) && request["took_us"].as_u64() > Some(200_000))
        });
    };
    halt(c.pid("cs1"));
    driver.queues[0].ring.write(0, 4096, 4096);
    // The flush overtakes the write, which shows that the daemon has begun that.
    driver.queues[0].ring.flush(1);
    assert_eq!(driver.queues[0].wait().unwrap().slot, 1);
    std::thread::sleep(Duration::from_millis(400));
    c.signal("cs1", "-CONT");
    assert_eq!(driver.queues[0].wait().unwrap().status, S_OK);
    shows("chunk-server", 4096);

    c.admin(&["set-attr", "/a", "iops-limit=2"]);
    wait_until("the limit holds reads back", TIMEOUT, || {
        (0..4).for_each(|_| drop(read(&mut driver.queues[1], 8192, 4096)));
        of("throttled_seconds_total", "/a") > 0.5
    });
    shows("limit", 8192);
    let text = c.admin(&["explain", "/a"]);
    assert!(
        ["by vhost-user", "the answer of CS#1", "iops-limit"].iter().all(|part| text.contains(part)),
        "{text}"
    );
}

fn resident_bytes(pid: u32) -> u64 {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).expect("it runs");
    let kib = status
        .lines()
        .find_map(|line| line.strip_prefix("RssAnon:")?.trim().strip_suffix(" kB")?.parse().ok());
    kib.map(|kib: u64| kib << 10).expect("a number")
}

/// It also prints the memory of an idle disk, and the pause after a crash.
#[test]
fn two_hundred_disks_open_no_more_connections_than_one() {
    const DISKS: usize = 200;
    shards::host::allow_open_files();
    let c = cluster("volumed-many", "3");
    c.tolerate_silence();
    c.admin(&["set-attr", "/", "keep-together=off"]); // One disk is to use all servers.
    let d = Daemon::start(&c, "d");
    // First, because the mount connects to chunk servers for that.
    let names: Vec<String> = (0..DISKS).map(|n| format!("disk{n}")).collect();
    names.iter().for_each(|disk| create(&c, disk));
    create(&c, "one");
    let mut one = connect(&d.attach("one", "--vhost-user"));
    for (chunk, queue) in (0..32).flat_map(|chunk| [0, 1, 0, 1].map(|queue| (chunk, queue))) {
        assert_eq!(write(&mut one.queues[queue], chunk * MIB, &[1; 4096]), S_OK);
    }
    let sockets =
        || ["cs1", "cs2", "cs3"].map(|cs| descriptors_of(c.pid(cs), "socket:").len()).iter().sum::<usize>();
    let (sockets_of_one, before) = (sockets(), resident_bytes(d.serving_pid()));
    assert_eq!(d.metric("pstorage_client_cs_connects_total", ""), 6.0, "two lanes and three shards");

    let paths: Vec<PathBuf> = names.iter().map(|disk| d.attach(disk, "--vhost-user")).collect();
    let attached = resident_bytes(d.serving_pid());
    let mut drivers: Vec<Driver> = paths.iter().map(|socket| connect(socket)).collect();
    for (n, driver) in drivers.iter_mut().enumerate() {
        let data = submit_writes(driver, n as u64);
        expect_writes(driver, &data);
    }
    assert_eq!(d.metric("pstorage_client_cs_connects_total", ""), 6.0);
    assert!(sockets() <= sockets_of_one, "{} sockets for {DISKS} disks, {sockets_of_one} for one", sockets());
    let [without_guest, with_guest] =
        [attached, resident_bytes(d.serving_pid())].map(|bytes| bytes.saturating_sub(before) / DISKS as u64);
    eprintln!("an idle disk takes {} KiB, and {} KiB with its guest", without_guest >> 10, with_guest >> 10);
    assert!(with_guest < MIB);

    let written: Vec<_> =
        drivers.iter_mut().enumerate().map(|(n, driver)| submit_writes(driver, 1000 + n as u64)).collect();
    let (serving, began) = (d.serving_pid(), Instant::now());
    send("-KILL", serving);
    let mut pauses: Vec<Duration> = std::thread::scope(|threads| {
        let guests = drivers.iter_mut().zip(&written).map(|(driver, data)| {
            threads.spawn(move || {
                wait_until("it has exited", TIMEOUT, || !is_running(serving as i32));
                expect_writes(driver, data);
                began.elapsed()
            })
        });
        guests.collect::<Vec<_>>().into_iter().map(|guest| guest.join().unwrap()).collect()
    });
    pauses.sort_unstable();
    eprintln!(
        "after kill -9, the median guest pauses for {:?}, and the last for {:?}",
        pauses[DISKS / 2],
        pauses[DISKS - 1]
    );
}
