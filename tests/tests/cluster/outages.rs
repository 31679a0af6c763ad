//! The table of docs/admin-guide/outages.md: a test for each event, with a guest on each front end. Also how servers start
//! and stop while their cluster is down.

use crate::common::{Cluster, Running, run, run_command, wait_until};
use crate::iscsi::{Gateway, Initiator};
use crate::nbd::Raw;
use crate::read_cache::Mount;
use crate::vhost::Server;
use nix::libc::{EDQUOT, EIO, ENOSPC, O_DIRECT};
use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::os::unix::net::UnixStream;
use std::process::Command;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Duration;
use vhost::blk::{S_IOERR, S_OK};

const TIMEOUT: Duration = Duration::from_secs(60);
const BLOCK: [u8; 4096] = [7; 4096];
/// Offsets in a chunk that each disk has, and in one that it lacks.
const OLD: u64 = 0;
const NEW: u64 = 512 << 20;

/// What a guest gets for a write.
#[derive(Clone, Copy, PartialEq, Debug)]
enum Seen {
    Done,
    /// Of the mount, or of NBD.
    Errno(i32),
    VirtioError,
    ScsiBusy,
    ScsiNoSpace,
    Disconnected,
}
use Seen::*;

/// Writes on a thread of its own.
struct Guest {
    offsets: Sender<u64>,
    results: Receiver<Seen>,
}

impl Guest {
    fn new<W: FnMut(u64) -> Seen>(connect: impl FnOnce() -> W + Send + 'static) -> Guest {
        let ((offsets, asked), (tell, results)) = (channel(), channel());
        std::thread::spawn(move || asked.iter().map(connect()).try_for_each(|seen| tell.send(seen)));
        Guest { offsets, results }
    }

    fn on_mount(mount: &Mount) -> Guest {
        let file =
            File::options().write(true).create_new(true).custom_flags(O_DIRECT).open(mount.file("image"));
        let file = file.expect("created");
        file.set_len(1 << 30).expect("it is thin");
        let failed = |error: std::io::Error| Errno(error.raw_os_error().expect("an errno"));
        Guest::new(move || move |offset| file.write_all_at(&BLOCK, offset).map_or_else(failed, |()| Done))
    }

    fn on_vhost(server: &Server) -> Guest {
        let socket = server.socket.clone();
        Guest::new(move || {
            let mut driver =
                vhost::driver::Driver::connect(&socket, crate::vhost::LAYOUT).expect("connected");
            move |offset| {
                let driver = &mut driver; // All of it: its socket must stay open.
                driver.queues[0].ring.write(0, offset, BLOCK.len());
                match driver.queues[0].wait().map(|used| used.status) {
                    Ok(S_OK) => Done,
                    Ok(S_IOERR) => VirtioError,
                    Ok(other) => panic!("status {other}"),
                    Err(_) => Disconnected,
                }
            }
        })
    }

    fn on_nbd(socket: &str) -> Guest {
        wait_until("the socket", TIMEOUT, || UnixStream::connect(socket).is_ok());
        let mut raw = Raw::connect(socket).0;
        let write = move |offset| {
            raw.send(1, offset, BLOCK.len() as u32, &BLOCK);
            match raw.try_reply() {
                Ok((_, 0)) => Done,
                Ok((_, errno)) => Errno(errno.into()),
                Err(_) => Disconnected,
            }
        };
        Guest::new(|| write)
    }

    fn on_iscsi(port: u16, iqn: &str) -> Guest {
        let mut initiator = Initiator::login(port, "iqn.2026-11.test:a", iqn, None).expect("let in");
        let write = move |offset: u64| loop {
            let Ok(ending) = initiator.write((offset / 512) as u32, &BLOCK) else { return Disconnected };
            match (ending.status, ending.sense_key, ending.sense_code) {
                (0, ..) => return Done,
                (8, ..) => return ScsiBusy,
                (2, _, 0x2707) => return ScsiNoSpace,
                (2, 6, _) => {} // A unit attention.
                _ => panic!("{ending:?}"),
            }
        };
        Guest::new(|| write)
    }

    fn result(&self) -> Seen {
        self.results.recv_timeout(TIMEOUT).expect("the write ends")
    }
}

/// A guest on each front end, in the order mount, vhost-user-blk, NBD, iSCSI.
struct Host<'a> {
    guests: [Guest; 4],
    paths: [String; 4],
    mount: Mount,
    vhost: Server,
    nbd: Running,
    gateway: Gateway<'a>,
}

impl<'a> Host<'a> {
    fn new(c: &'a Cluster, timeout: &str) -> Host<'a> {
        let mount = Mount::new(c, "guests", &["-o", &format!("timeout={timeout}")]);
        let vhost = Server::start(c, "vhost", &["--create", "1G", "--timeout", timeout]);
        let nbd = serve(c, "nbd", "nbd", timeout);
        let gateway = Gateway::start_with(c, "a", &["--timeout", timeout]);
        let (port, iqn) = crate::iscsi_rules::serve(&gateway, "1G");
        let guests = [
            Guest::on_mount(&mount),
            Guest::on_vhost(&vhost),
            Guest::on_nbd(&c.dir.path("nbd")),
            Guest::on_iscsi(port, &iqn),
        ];
        let paths = ["/image", "/disk", "/nbd", &format!("/iscsi/{iqn}/lun0")].map(String::from);
        let host = Host { guests, paths, mount, vhost, nbd, gateway };
        assert_eq!(host.write(OLD).results(), [Done; 4]);
        host
    }

    fn write(&self, offset: u64) -> &Self {
        self.guests.iter().for_each(|guest| guest.offsets.send(offset).expect("the guest runs"));
        self
    }

    fn results(&self) -> [Seen; 4] {
        self.guests.each_ref().map(Guest::result)
    }

    fn assert_all_wait(&self) {
        assert_eq!(self.guests.each_ref().map(|guest| guest.results.try_recv().ok()), [None; 4]);
    }
}

/// Starts `pstorage nbd` or `vhost-user-blk` with a file and a socket of this name.
fn serve(c: &Cluster, command: &str, name: &str, timeout: &str) -> Running {
    let (etc, socket) = (c.dir.path("etc"), c.dir.path(name));
    let line =
        format!("-c local --etc {etc} {command} /{name} --socket {socket} --create 1G --timeout {timeout}");
    Running::start("pstorage", &line.split(' ').collect::<Vec<_>>())
}

/// Each chunk needs all chunk servers.
fn cluster(name: &str, servers: u8) -> Cluster {
    let c = Cluster::new(name);
    let shape = format!(
        "--mds 1 --cs {servers} --replicas {servers}:{servers} --shards 1 --capacity 256M --journal-size 16M"
    );
    c.up_with(&shape.split(' ').collect::<Vec<_>>());
    c
}

fn kill_a_chunk_server(c: &Cluster) {
    c.kill("cs2");
    wait_until("the server is missed", TIMEOUT, || c.json(&["stat"])["cs"][1]["status"] != "active");
}

/// Returns when `health` says that these files wait for this reason, and no other files do.
fn health_names(c: &Cluster, paths: &[String], reason: &str) {
    wait_until(&format!("health names {paths:?}: {reason}"), TIMEOUT, || {
        let said = c.try_admin(&["--json", "health"]).text;
        let waits = said.lines().find(|line| line.contains("requests wait: ")).unwrap_or_default();
        paths.iter().all(|path| waits.contains(&format!("{path} on ")))
            && waits.matches(&format!(" s ({reason}")).count() == paths.len()
    });
}

fn exit_code(process: &mut Running) -> Option<i32> {
    wait_until("the process ends", TIMEOUT, || process.0.try_wait().expect("it is ours").is_some());
    process.0.wait().expect("it has ended").code()
}

#[test]
fn without_a_master_guests_wait_and_the_mount_point_answers() {
    let c = cluster("outage-master", 1);
    let host = Host::new(&c, "forever");
    let untouched = Mount::new(&c, "untouched", &["-o", "timeout=forever"]);
    fs::set_permissions(host.mount.file(""), fs::Permissions::from_mode(0o751)).unwrap();
    c.kill("mds1");
    host.write(NEW);
    let oldest_write = || {
        let list =
            fs::read_to_string(host.mount.file(".pstorage.info/requests")).expect("it needs no master");
        let fields = |line: &str| line.split_whitespace().map(String::from).collect::<Vec<_>>();
        list.lines().map(fields).find(|fields| fields[1] == "write")
    };
    wait_until("the write has waited longer than the leases last", TIMEOUT, || {
        oldest_write().is_some_and(|write| write[0].parse::<f64>().unwrap() >= 11.0)
    });
    let stat =
        |path, format| run_command(Command::new("stat").args(["-c", format]).arg(path)).ok().to_string();
    assert_eq!(stat(host.mount.file(""), "%a"), "751\n");
    assert_eq!(stat(untouched.file(".pstorage.info/pid"), "%a"), "444\n");
    host.assert_all_wait();
    let write = oldest_write().expect("the write is listed");
    assert!(write.join(" ").contains("in its chunk"), "{write:?}");
    c.up_with(&[]);
    assert_eq!(host.results(), [Done; 4]);
    assert_eq!(oldest_write(), None);
    fs::set_permissions(c.mnt(""), fs::Permissions::from_mode(0o755)).unwrap();
    wait_until("the mount point is current", TIMEOUT, || {
        fs::metadata(host.mount.file("")).unwrap().mode() & 0o777 == 0o755
    });
}

#[test]
fn with_too_few_servers_guests_wait_and_health_names_their_disks() {
    let c = cluster("outage-servers", 2);
    let host = Host::new(&c, "forever");
    for (offset, reason) in [(NEW, "too few chunk servers"), (OLD, "too few replicas of chunk")] {
        kill_a_chunk_server(&c);
        host.write(offset);
        health_names(&c, &host.paths, reason);
        host.assert_all_wait();
        c.up_with(&[]);
        assert_eq!(host.results(), [Done; 4]);
        health_names(&c, &[], "");
    }
}

#[test]
fn after_the_timeout_an_outage_is_an_io_error() {
    let c = cluster("outage-timeout", 2);
    let host = Host::new(&c, "5");
    let failed = [Errno(EIO), VirtioError, Errno(EIO), ScsiBusy];
    kill_a_chunk_server(&c);
    assert_eq!(host.write(NEW).results(), failed);
    c.kill("mds1");
    assert_eq!(host.write(NEW / 2).results(), failed);
}

/// Only the guest that can't be told of the lack of space waits.
fn lacks_space(c: &Cluster, host: &Host, errno: i32, reason: &str, cure: &[&str]) {
    let [mount, vhost, nbd, iscsi] = &host.write(NEW).guests;
    assert_eq!([mount, nbd, iscsi].map(Guest::result), [Errno(errno), Errno(ENOSPC), ScsiNoSpace]);
    health_names(c, &host.paths[1..2], reason);
    c.admin(cure);
    assert_eq!(vhost.result(), Done);
    assert_eq!(host.write(NEW).results(), [Done; 4]);
}

#[test]
fn a_full_quota_is_told_or_waited_out() {
    let c = cluster("outage-quota", 1);
    let host = Host::new(&c, "forever");
    c.admin(&["set-attr", "/", "quota=64M"]);
    assert_eq!(host.write(OLD).results(), [Done; 4]);
    lacks_space(&c, &host, EDQUOT, "its quota is full", &["set-attr", "/", "quota=10G"]);
}

#[test]
fn a_full_cluster_is_told_or_waited_out() {
    let c = cluster("outage-full", 1);
    let host = Host::new(&c, "forever");
    let (mut filler, mib) = (File::create(c.mnt("filler")).unwrap(), vec![1; 1 << 20]);
    (0..130).for_each(|_| filler.write_all(&mib).expect("there is space"));
    c.admin(&["set-config", "mds.alloc.fill_margin=50"]);
    wait_until("the cluster is full", TIMEOUT, || c.try_admin(&["health"]).text.contains("NEW_DATA_REFUSED"));
    // Placement learns of the space a tick later.
    let mut probes = (0..).map(|n| File::create(c.mnt(&format!("probe{n}"))).unwrap());
    wait_until("a new chunk is refused", TIMEOUT, || {
        let mut probe = probes.next().expect("there is no last one");
        probe.write_all(&BLOCK).and_then(|()| probe.sync_all()).is_err()
    });
    lacks_space(&c, &host, ENOSPC, "no space", &["set-config", "mds.alloc.fill_margin=5"]);
}

#[test]
fn a_revocation_is_not_waited_out() {
    let c = cluster("outage-revoked", 1);
    let host = Host::new(&c, "forever");
    host.paths.iter().for_each(|path| _ = c.admin(&["revoke", path]));
    assert_eq!(host.write(OLD).results(), [Errno(EIO), VirtioError, Errno(EIO), Disconnected]);
}

#[test]
fn sigterm_ends_servers_whose_requests_wait_and_leaves_these_unanswered() {
    let c = cluster("outage-sigterm", 2);
    let mut host = Host::new(&c, "forever");
    let mount = crate::common::serving_pid(&host.mount.file(""));
    kill_a_chunk_server(&c);
    host.write(NEW);
    health_names(&c, &host.paths, "too few chunk servers");
    c.kill("mds1");
    crate::common::send("-TERM", mount);
    let servers = [&mut host.vhost.process, &mut host.nbd, &mut host.gateway.process];
    servers.iter().for_each(|server| server.signal("-TERM"));
    assert_eq!(servers.map(exit_code), [Some(0); 3]);
    wait_until("the mount has ended", TIMEOUT, || !pstorage_tests::real::is_running(mount as i32));
    let [mount, vhost, nbd, iscsi] = &host.guests;
    assert!(matches!(mount.result(), Errno(_)));
    assert!(!matches!(vhost.results.try_recv(), Ok(Done | VirtioError)));
    assert_eq!([nbd, iscsi].map(Guest::result), [Disconnected; 2]);
}

#[test]
fn the_next_server_completes_a_write_that_waited_at_sigterm() {
    let c = cluster("outage-successor", 1);
    let server = Server::start(&c, "vhost", &["--create", "1G", "--timeout", "forever"]);
    let mut driver = server.connect();
    c.admin(&["set-attr", "/", "quota=1M"]);
    driver.queues[0].ring.fill(0, &BLOCK);
    driver.queues[0].ring.write(0, NEW, BLOCK.len());
    driver.queues[0].kick();
    health_names(&c, &["/disk".into()], "its quota is full");
    assert_eq!(driver.queues[0].ring.next_used(), None);
    assert_eq!(crate::vhost::read(&mut driver.queues[1], NEW + 8192, 4096), [0; 4096], "reads go on");
    server.terminate();
    c.admin(&["set-attr", "/", "quota=1G"]);
    let server = Server::start(&c, "vhost", &[]);
    driver.reconnect(&server.socket).unwrap();
    assert_eq!(driver.queues[0].wait().unwrap().status, S_OK);
    assert_eq!(crate::vhost::read(&mut driver.queues[0], NEW, BLOCK.len()), BLOCK);
}

#[test]
fn the_timeout_holds_at_the_start() {
    let c = cluster("outage-start", 1);
    c.kill("mds1");
    let [etc, dir, control, log] = ["etc", "early", "control", "early.log"].map(|name| c.dir.path(name));
    fs::create_dir(&dir).unwrap();
    let mount = ["-c", "local", "--etc", &etc, &dir, "-l", &log, "-o", "timeout=forever"];
    let gateway = ["-c", "local", "--etc", &etc, "--socket", &control];
    let mut mounts = [(); 2].map(|()| Running::start("pstorage-mount", &mount));
    let _gateway = Running::start("pstorage-iscsid", &[&gateway[..], &["--timeout", "forever"]].concat());
    let _servers = [serve(&c, "nbd", "nbd", "forever"), serve(&c, "vhost-user-blk", "vhost", "1h")];
    let (mut stopped, mut brief) = (serve(&c, "nbd", "stopped", "forever"), serve(&c, "nbd", "brief", "5"));
    // Longer than a client waits by default.
    run("pstorage-mount", &[&mount[..], &["-o", "connect_timeout=17"]].concat())
        .refused(&["no metadata server"]);
    stopped.signal("-TERM");
    assert_eq!([&mut stopped, &mut brief].map(exit_code), [Some(0), Some(1)]);

    c.up_with(&[]);
    let mut codes = mounts.each_mut().map(exit_code);
    codes.sort_unstable();
    assert_eq!(codes, [Some(0), Some(1)], "one of them mounts");
    for socket in ["nbd", "vhost"] {
        wait_until(socket, TIMEOUT, || UnixStream::connect(c.dir.path(socket)).is_ok());
        assert_eq!(fs::metadata(format!("{dir}/{socket}")).unwrap().len(), 1 << 30);
    }
    run("pstorage-iscsi", &[&gateway[..], &["state"]].concat()).ok();
    crate::common::unmount_below(dir.as_ref());
}
