//! Each front end against each event in the life of a guest: its disk is refused to others throughout, and it goes on
//! afterwards. Block devices need another kernel, so `tests/ublk.sh` has their column.

use crate::common::*;
use crate::read_cache::Mount;
use crate::small_files::other;
use crate::volumed::{Daemon, Nbd, connect};
use crate::{takeover, vhost};
use ::vhost::blk::S_OK;
use ::vhost::driver::Driver;
use nix::libc::{EBUSY, O_DIRECT};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use shards::Buf;
use std::any::Any;
use std::fs::{self, File};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::time::Duration;
use wire::mds_api::{LeaseMode, MdsReply, OwnerAction};

const TIMEOUT: Duration = Duration::from_secs(60);
const BLOCK: usize = 4096;
const VHOST: &str = "--vhost-user";
const NBD: &str = "--nbd";
const MOUNT: &str = "mount";

/// In this order on one cluster, which begins at the oldest feature level. Each gets a disk of its name.
const EVENTS: [(&str, fn(&mut Site)); 10] = [
    ("finalize", finalize),
    ("boot", boot),
    ("idle", idle),
    ("two-migrations", two_migrations),
    ("failed-migration", failed_migration),
    ("upgrade", upgrade),
    ("restart", restart),
    ("second-machine", second_machine),
    ("returning-host", returning_host),
    ("recovery", recovery),
];

enum Guest {
    Vhost(Driver),
    Nbd(Nbd),
    Image(File),
}

impl Guest {
    fn writes(&mut self, byte: u8) -> bool {
        match self {
            Guest::Vhost(driver) => vhost::write(&mut driver.queues[0], 0, &[byte; BLOCK]) == S_OK,
            Guest::Nbd(nbd) => {
                nbd.begin_write(0, &[byte; BLOCK]);
                nbd.errno() == 0
            }
            Guest::Image(file) => file.write_all_at(&[byte; BLOCK], 0).is_ok(),
        }
    }

    /// It finds what it has written last, and writes the next byte.
    #[track_caller]
    fn continues_after(&mut self, last: u8) {
        let mut block = vec![0xff; BLOCK];
        match self {
            Guest::Vhost(driver) => block = vhost::read(&mut driver.queues[0], 0, BLOCK),
            Guest::Nbd(nbd) => block = nbd.read(0, BLOCK),
            Guest::Image(file) => file.read_exact_at(&mut block, 0).expect("it reads"),
        }
        assert!(block == [last; BLOCK] && self.writes(last + 1));
    }
}

/// Two hosts, with a daemon or a mount each.
struct Site<'a> {
    c: &'a Cluster,
    frontend: &'static str,
    disk: &'static str,
    daemons: Vec<Daemon<'a>>,
    mounts: Vec<Mount>,
    mds: Option<Running>,
}

fn start_server(c: &Cluster, program: &str, dir: &str) -> Running {
    Running::start(program, &["-r", &c.dir.path(dir), "--etc", &c.dir.path("etc")])
}

impl Site<'_> {
    fn path(&self) -> String {
        format!("/{}", self.disk)
    }

    fn socket(&self, host: usize) -> PathBuf {
        self.daemons[host].attach(self.disk, self.frontend)
    }

    fn open(&self, host: usize) -> std::io::Result<File> {
        File::options().read(true).write(true).custom_flags(O_DIRECT).open(self.mounts[host].file(self.disk))
    }

    fn start(&self, host: usize) -> Guest {
        match self.frontend {
            VHOST => Guest::Vhost(connect(&self.socket(host))),
            NBD => Guest::Nbd(Nbd::connect(&self.socket(host)).expect("a greeting")),
            _ => Guest::Image(self.open(host).expect("it opens")),
        }
    }

    /// On the first host. It has written the byte 1.
    fn running_guest(&self) -> Guest {
        let mut guest = self.start(0);
        guest.continues_after(0);
        guest
    }

    fn reconnect(&self, guest: &mut Guest) {
        match guest {
            Guest::Vhost(driver) => driver.reconnect(&self.socket(0)).expect("it reconnects"),
            Guest::Nbd(_) => *guest = self.start(0),
            Guest::Image(_) => {}
        }
    }

    fn announce(&self, host: usize) {
        match self.frontend {
            MOUNT => _ = self.c.admin(&["volume", "announce", &self.path()]),
            _ => _ = self.daemons[host].attach_with(self.disk, self.frontend, &["--incoming"]),
        }
    }

    /// The guest makes no request. Returns what is left of its source.
    fn migrate(&self, guest: &mut Guest, to: usize) -> Box<dyn Any> {
        self.announce(to);
        let Guest::Vhost(driver) = guest else { return Box::new(std::mem::replace(guest, self.start(to))) };
        let before = self.generation();
        driver.start_log().expect("the log starts");
        let source = driver.migrate(&self.socket(to)).expect("it migrates");
        wait_until("its queues run", TIMEOUT, || driver.generation() > Some(before));
        Box::new(source)
    }

    fn generation(&self) -> u64 {
        let library = other(self.c);
        let file = library.stat(self.disk).expect("it exists").file;
        match library.mds_message(OwnerAction::Get.request(file)) {
            Ok(MdsReply::Ownership(ownership)) => ownership.current.0,
            other => panic!("{other:?}"),
        }
    }

    fn roll_back(&self) -> Ended {
        self.c.try_admin(&["snapshot", "rollback", "-y", &self.path(), "old"])
    }

    #[track_caller]
    fn is_protected(&self) {
        let c = self.c;
        let path = self.path();
        // Side by side, since each waits for seconds before it gives up.
        std::thread::scope(|scope| {
            scope.spawn(|| _ = c.try_admin(&["volume", "delete", "-y", &path]).refused(&["in use"]));
            self.roll_back().refused(&["(client "]);
        });
    }

    /// A daemon records that only while it keeps the disk for a guest.
    fn await_owner(&self) {
        wait_until("the disk is owned", TIMEOUT, || {
            let listed = self.c.json(&["volume", "list", &self.path()]);
            self.frontend == MOUNT || listed["volumes"][0]["attachments"][0]["state"] == "owned"
        });
    }

    /// A daemon's next process continues a guest only by its generation.
    fn outlasts_daemon(&mut self, guest: &mut Guest, signal: &str) {
        if self.frontend != MOUNT {
            let stored = self.socket(0).with_added_extension("guests");
            wait_until("the generation is stored", TIMEOUT, || {
                fs::read_to_string(&stored).unwrap().ends_with(&format!(" {}\n", self.generation()))
            });
            self.daemons.remove(0).end(signal);
            self.is_protected();
            self.daemons.insert(0, Daemon::start(self.c, "a"));
            self.reconnect(guest);
        }
        self.is_protected();
    }
}

fn finalize(site: &mut Site) {
    let mut guest = site.running_guest();
    wait_until("all programs are connected", TIMEOUT, || site.c.json(&["upgrade"])["can_finalize"] == true);
    site.c.admin(&["upgrade", "--finalize"]);
    site.await_owner();
    site.outlasts_daemon(&mut guest, "-TERM");
    guest.continues_after(1);
}

fn boot(site: &mut Site) {
    let mut guest = site.start(0);
    site.await_owner();
    site.is_protected();
    guest.continues_after(0);
}

fn idle(site: &mut Site) {
    let mut guest = site.running_guest();
    site.c.admin(&["snapshot", "create", &site.path(), "idle"]);
    site.is_protected();
    guest.continues_after(1);
    drop(guest);
    wait_until("the disk is free", TIMEOUT, || {
        let volume = &site.c.json(&["volume", "list", &site.path()])["volumes"][0];
        volume["host"].is_null() || volume["attachments"][0]["state"] == "attached"
    });
    site.roll_back().ok();
}

fn two_migrations(site: &mut Site) {
    let mut guest = site.running_guest();
    let before = site.generation();
    drop(site.migrate(&mut guest, 1));
    site.is_protected();
    wait_until("the idle target owns the disk", TIMEOUT, || site.generation() > before);
    let source = site.migrate(&mut guest, 0);
    guest.continues_after(1);
    if let Ok(mut source) = source.downcast::<Guest>() {
        assert!(!source.writes(9), "the source is fenced");
    }
    guest.continues_after(2);
}

fn failed_migration(site: &mut Site) {
    let mut guest = site.running_guest();
    site.announce(1);
    let target = site.start(1);
    if let Guest::Vhost(driver) = &mut guest {
        let bases = driver.start_log().and_then(|()| driver.stop()).unwrap();
        site.is_protected();
        driver.resume(&bases).unwrap();
    }
    drop(target);
    guest.continues_after(1);
    site.is_protected();
}

fn upgrade(site: &mut Site) {
    let mut guest = site.running_guest();
    match site.daemons.first() {
        Some(daemon) => {
            let settled = || daemon.log().matches("takeover_ended").count();
            daemon.upgrade();
            let before = settled();
            wait_until("unclaimed leases are released", TIMEOUT, || settled() > before);
            daemon.ask(&["detach", &site.path()]).refused(&["in use"]);
        }
        None => takeover::upgrade(&site.mounts[0].file("")),
    }
    site.is_protected();
    guest.continues_after(1);
}

fn restart(site: &mut Site) {
    let mut guest = site.running_guest();
    if site.frontend == MOUNT && takeover::survives_crashes() {
        takeover::crash(&site.mounts[0].file(""), Signal::SIGKILL);
    }
    site.outlasts_daemon(&mut guest, "-KILL");
    guest.continues_after(1);
}

fn second_machine(site: &mut Site) {
    let mut guest = site.running_guest();
    if site.frontend == MOUNT {
        assert_eq!(site.open(1).unwrap_err().raw_os_error(), Some(EBUSY));
        return guest.continues_after(1);
    }
    let waits = || site.daemons[1].log().matches("guest_waits_for_lease").count();
    let before = waits();
    let _second: Box<dyn Any> = match site.frontend {
        VHOST => Box::new(site.start(1)),
        _ => Box::new(UnixStream::connect(site.socket(1)).unwrap()),
    };
    wait_until("the second machine waits", TIMEOUT, || waits() > before);
    guest.continues_after(1);
}

fn returning_host(site: &mut Site) {
    let mut guest = site.running_guest();
    let pid = site.daemons.first().map_or_else(|| serving_pid(&site.mounts[0].file("")), Daemon::serving_pid);
    let signal = |signal| kill(Pid::from_raw(pid as i32), signal).expect("it runs");
    for is_changed in [false, true] {
        // No program is run meanwhile: closing its copy of the image's descriptor would wait for the mount.
        signal(Signal::SIGSTOP);
        let library = other(site.c);
        let mut opened = None;
        wait_until("its lease has expired", TIMEOUT, || {
            opened = library.open(site.disk, LeaseMode::Write).ok();
            opened.is_some()
        });
        let file = opened.unwrap();
        if is_changed {
            file.write_at(0, Buf::from_slice(&[9; BLOCK])).unwrap();
        }
        file.close().and_then(|()| library.close()).unwrap();
        signal(Signal::SIGCONT);
        assert_eq!(guest.writes(2), !is_changed, "only a change fences the guest");
    }
    assert_eq!(other(site.c).open(site.disk, LeaseMode::Look).unwrap().read_at(0, 1).unwrap()[..], [9]);
}

fn recovery(site: &mut Site) {
    let mut guest = site.running_guest();
    site.mds = None;
    site.c.admin(&["recover-mds", "-r", &site.c.dir.path("mds"), "--force", "--no-archive"]);
    site.mds = Some(start_server(site.c, "pstorage-mdsd", "mds"));
    site.c.admin(&["recovery", "--finish"]);
    guest.continues_after(1);
    site.outlasts_daemon(&mut guest, "-TERM");
    guest.continues_after(2);
}

fn meets_all_events(frontend: &'static str) {
    let c = Cluster::new(&format!("owners-{}", frontend.trim_start_matches('-')));
    let [mds, cs, password] = ["mds", "cs", "password"].map(|name| c.dir.path(name));
    fs::write(&password, "the password of the cluster\n").unwrap();
    fs::create_dir(c.dir.path("logs")).unwrap();
    c.admin(&[
        "make-mds",
        "-I",
        "-a",
        &format!("127.0.0.1:{}", free_ports()),
        "-r",
        &mds,
        "--password-file",
        &password,
    ]);
    shrink_journal(&mds);
    crate::upgrade::begin_at_oldest_level(&mds);
    let mds = Some(start_server(&c, "pstorage-mdsd", "mds"));
    wait_until("a master", TIMEOUT, || c.try_admin(&["stat"]).code == 0);
    c.admin(&["make-cs", "-r", &cs, "--shards", "1", "--capacity", "1G", "--journal-size", "4M"]);
    let _cs = start_server(&c, "pstorage-csd", "cs");
    c.admin(&["set-attr", "/", "chunk-size=1M"]);
    let mut site = Site { c: &c, frontend, disk: "", daemons: Vec::new(), mounts: Vec::new(), mds };
    for host in ["a", "b"] {
        match frontend {
            MOUNT => site.mounts.push(Mount::new(&c, host, &["-o", "handover=announced,open_wait=3"])),
            _ => site.daemons.push(Daemon::start(&c, host)),
        }
    }
    for (name, event) in EVENTS {
        println!("{name}");
        site.disk = name;
        c.admin(&["volume", "create", &site.path(), "16M"]);
        c.admin(&["snapshot", "create", &site.path(), "old"]);
        event(&mut site);
    }
    c.admin(&["check-metadata"]);
}

#[test]
fn a_guest_on_vhost_user_blk_keeps_its_disk() {
    meets_all_events(VHOST);
}

#[test]
fn a_guest_on_nbd_keeps_its_disk() {
    meets_all_events(NBD);
}

#[test]
fn a_guest_on_a_mount_keeps_its_disk() {
    meets_all_events(MOUNT);
}
