//! What `cargo xtask upgrade-test` runs with the programs of releases. The rolling upgrade: under verified writes from an old and a new mount, one server
//! after the other gets the new program, the old one again, and the new one again; then the upgrade is finalized.

use super::model::{assert_same_bytes, content};
use super::site::{CLUSTER, SERVERS, Site, isolated};
use super::{level_4, level_5, programs_from};
use crate::common::{Ended, programs, read, run_command};
use rustix::fs::XattrFlags;
use std::collections::VecDeque;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

const MAX_STALL: Duration = Duration::from_secs(5);
/// Each disk is one chunk: with this many, every chunk server is a primary.
const DISKS: usize = 6;
const DISK_BYTES: usize = 2 << 20;
/// Journaled, unaligned, whole extents, and sent along a chain.
const WRITE_BYTES: [usize; 6] = [4096, 4096, 5000, 16 << 10, 64 << 10, 512 << 10];
const SMALL_FILES: usize = 8;
/// What each writer does in each state of the cluster. The metadata servers take several snapshots in each round.
const STEPS: u64 = 120;

/// The files of one writer, and what they must hold.
struct Workload {
    name: &'static str,
    disks: Vec<Vec<u8>>,
    small_files: VecDeque<u64>,
    step: u64,
    /// The longest system call since the last report, in microseconds.
    longest_us: Arc<AtomicU64>,
}

impl Workload {
    fn new(name: &'static str, mount: &Path) -> Workload {
        let disks = vec![vec![0; DISK_BYTES]; DISKS];
        fs::create_dir(mount.join(name)).expect("created");
        for (n, disk) in disks.iter().enumerate() {
            fs::write(mount.join(format!("{name}/disk{n}")), disk).expect("written");
        }
        Workload { name, disks, small_files: VecDeque::new(), step: 0, longest_us: Arc::default() }
    }

    fn timed<T>(&self, what: &str, call: impl FnOnce() -> io::Result<T>) -> T {
        let began = Instant::now();
        let result = call();
        self.longest_us.fetch_max(began.elapsed().as_micros() as u64, Relaxed);
        result.unwrap_or_else(|e| panic!("{}: {what} in step {}: {e}", self.name, self.step))
    }

    fn write_and_read(&mut self, disks: &[File]) {
        let random = self.step.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 16;
        let (n, len) = (self.step as usize % DISKS, WRITE_BYTES[random as usize % WRITE_BYTES.len()]);
        let at = (random >> 8) as usize % (DISK_BYTES - len);
        let at = if len % 4096 == 0 { at - at % len.min(64 << 10) } else { at };
        let bytes = content(self.step, len);
        self.timed("write", || disks[n].write_all_at(&bytes, at as u64).and_then(|()| disks[n].sync_data()));
        self.disks[n][at..at + len].copy_from_slice(&bytes);
        let mut found = vec![0; 128 << 10];
        let at = (random >> 24) as usize % (DISK_BYTES - found.len());
        self.timed("read", || disks[n].read_exact_at(&mut found, at as u64));
        assert_same_bytes(self.name, &found, &self.disks[n][at..at + found.len()]);
    }

    fn change_names(&mut self, mount: &Path) {
        let dir = mount.join(self.name);
        let (new, path) = (dir.join("new"), dir.join(self.step.to_string()));
        self.timed("create", || fs::write(&new, content(self.step, 3000)));
        self.timed("fsync", || File::open(&new)?.sync_all());
        self.timed("setxattr", || {
            Ok(rustix::fs::setxattr(&new, "user.step", b"value", XattrFlags::empty())?)
        });
        self.timed("rename", || fs::rename(&new, &path));
        self.small_files.push_back(self.step);
        if self.small_files.len() > SMALL_FILES {
            let oldest = self.small_files.pop_front().expect("there are some");
            let path = dir.join(oldest.to_string());
            assert_same_bytes(self.name, &self.timed("read", || fs::read(&path)), &content(oldest, 3000));
            self.timed("unlink", || fs::remove_file(&path));
        }
        // The other mount must give its directory back.
        for name in ["a", "b"] {
            self.timed("readdir", || fs::read_dir(mount.join(name))?.collect::<io::Result<Vec<_>>>());
        }
    }

    fn verify(&self, mount: &Path) {
        let dir = mount.join(self.name);
        for (n, disk) in self.disks.iter().enumerate() {
            assert_same_bytes(self.name, &read(&dir.join(format!("disk{n}"))), disk);
        }
        for step in &self.small_files {
            assert_same_bytes(self.name, &read(&dir.join(step.to_string())), &content(*step, 3000));
        }
        assert_eq!(fs::read_dir(dir).expect("listed").count(), DISKS + self.small_files.len());
    }
}

/// A thread that works on a workload.
struct Writer {
    thread: JoinHandle<Workload>,
    stop: Arc<AtomicBool>,
    steps: Arc<AtomicU64>,
    longest_us: Arc<AtomicU64>,
}

impl Writer {
    fn start(mut load: Workload, mount: PathBuf) -> Writer {
        let (stop, steps) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
        let (stops, count, longest_us) = (stop.clone(), steps.clone(), load.longest_us.clone());
        let thread = std::thread::spawn(move || {
            let open = |n| {
                let path = mount.join(format!("{}/disk{n}", load.name));
                load.timed("open", || {
                    File::options().read(true).write(true).custom_flags(libc::O_DIRECT).open(path)
                })
            };
            let disks: Vec<File> = (0..DISKS).map(open).collect();
            while !stops.load(Relaxed) {
                load.step += 1;
                load.write_and_read(&disks);
                if load.step % 8 == 0 {
                    load.change_names(&mount);
                }
                count.fetch_add(1, Relaxed);
                std::thread::sleep(Duration::from_millis(5));
            }
            load
        });
        Writer { thread, stop, steps, longest_us }
    }

    fn finish(self) -> Workload {
        self.stop.store(true, Relaxed);
        let load = self.thread.join().expect("the writer has met no error");
        assert!(Duration::from_micros(self.longest_us.load(Relaxed)) <= MAX_STALL, "the last step stalled");
        load
    }
}

/// Lets the writers work in the present state of the cluster, and checks how long they have waited since the last call.
fn work(site: &mut Site, writers: &[&Writer], what: &str) {
    let goals: Vec<u64> = writers.iter().map(|writer| writer.steps.load(Relaxed) + STEPS).collect();
    site.wait("the writers make progress", |_| {
        assert!(!writers.iter().any(|writer| writer.thread.is_finished()), "{what}: a writer has failed");
        writers.iter().zip(&goals).all(|(writer, goal)| writer.steps.load(Relaxed) >= *goal)
    });
    let longest =
        writers.iter().map(|writer| Duration::from_micros(writer.longest_us.swap(0, Relaxed))).max();
    let longest = longest.expect("there are writers");
    println!("{what}: the longest call took {longest:.2?}");
    assert!(longest <= MAX_STALL, "{what}: a stall of {longest:?}");
}

/// Restarts one server after the other with `programs`. `crashes`: the successor must replay the journals.
fn replace_servers(site: &mut Site, writers: &[&Writer], programs: &Path, crashes: bool, what: &str) {
    for server in SERVERS {
        if crashes {
            site.kill(&[server])
        } else {
            site.stop(server)
        }
        // The master must notice the absence, or the cluster would look healthy before the server is back.
        site.wait("the server is missed", |site| {
            let stat = site.stat();
            stat.is_object() && !crate::common::is_healthy(&stat)
        });
        let tools = std::mem::replace(&mut site.programs, programs.into());
        site.start(server);
        site.wait_healthy();
        // The commands of both releases must work with every mixture of servers.
        site.admin("stat").ok();
        site.programs = tools;
        site.admin("stat").ok();
        work(site, writers, &format!("{what}, {server}"));
    }
    site.programs = programs.into();
    site.admin(&format!("clone /a/disk0 /clone-{}", what.replace(' ', "-"))).ok();
}

/// Gives a running mount the site's programs, while a writer has its files open.
fn take_over(site: &mut Site, load: Workload, mount: &Path) -> Workload {
    let writer = Writer::start(load, mount.into());
    work(site, &[&writer], "before the takeover");
    run_command(site.command("pstorage-mount", "--upgrade").arg(mount)).ok();
    work(site, &[&writer], "after the takeover");
    let versions: serde_json::Value = serde_json::from_str(site.admin("--json upgrade").ok()).expect("JSON");
    assert_eq!(versions["can_finalize"], true, "an old program is left: {versions:#}");
    writer.finish()
}

#[test]
#[ignore = "needs the programs of a release: cargo xtask upgrade-test"]
fn rolling_upgrade() {
    let old = programs_from("PSTORAGE_OLD").expect("PSTORAGE_OLD names the directory of the old programs");
    let new = programs_from("PSTORAGE_NEW").unwrap_or_else(programs);
    isolated(|| upgrade(&old, &new));
}

fn upgrade(old: &Path, new: &Path) {
    let mut site = Site::create("upgrade", old);
    let old_mount = site.mount("old-mount", "");
    level_4::create(&site, &old_mount, "frozen");
    level_5::create(&site, &old_mount, "coded");
    let verify_features = |site: &Site, mount: &Path| {
        level_4::verify(site, mount, "frozen");
        level_5::verify(site, mount, "coded", true);
    };
    site.programs = new.into();
    let new_mount = site.mount("new-mount", &format!("-C {} -R 16", site.path("ssd/mount.cache")));
    site.programs = old.into();
    let (load_a, load_b) = (Workload::new("a", &old_mount), Workload::new("b", &new_mount));
    let (a, b) = (Writer::start(load_a, old_mount.clone()), Writer::start(load_b, new_mount.clone()));
    work(&mut site, &[&a, &b], "old servers");

    replace_servers(&mut site, &[&a, &b], new, false, "forward");
    verify_features(&site, &old_mount);
    replace_servers(&mut site, &[&a, &b], old, true, "back");
    verify_features(&site, &new_mount);
    site.admin("check").ok();
    replace_servers(&mut site, &[&a, &b], new, true, "forward again");

    site.admin("upgrade --finalize").refused(&[&old_mount.to_string_lossy()]);
    work(&mut site, &[&a, &b], "after the refusal");
    let (load_a, load_b) = (a.finish(), b.finish());
    load_b.verify(&old_mount);
    load_a.verify(&new_mount);
    let load_a = take_over(&mut site, load_a, &old_mount);
    site.unmount("old-mount");
    let second_mount = site.mount("second-mount", "");
    let (a, b) = (Writer::start(load_a, second_mount.clone()), Writer::start(load_b, new_mount.clone()));
    work(&mut site, &[&a, &b], "new mounts");
    site.admin("upgrade --finalize").ok();
    work(&mut site, &[&a, &b], "finalized");
    replace_servers(&mut site, &[&a, &b], new, true, "restart");

    let (load_a, load_b) = (a.finish(), b.finish());
    load_a.verify(&new_mount);
    load_b.verify(&second_mount);
    verify_features(&site, &second_mount);
    site.wait_healthy();
    println!("{}{}", site.admin("check").ok(), site.admin("upgrade").ok());
    site.programs = old.into();
    let line = format!(
        "{} {} -l {}",
        site.cluster_arguments(),
        old_mount.display(),
        site.log("old-mount").display()
    );
    run_command(&mut site.command("pstorage-mount", &line)).refused(&["feature level"]);
    for server in ["cs1", "mds1"] {
        site.stop(server);
        site.run_server(server).refused(&["control.json has format"]);
    }
}

#[test]
#[ignore = "needs the programs of two releases: cargo xtask upgrade-test"]
fn older_cluster_takes_either_way() {
    let [old, older] = ["PSTORAGE_OLD", "PSTORAGE_OLDER"].map(|name| programs_from(name).expect(name));
    let new = programs_from("PSTORAGE_NEW").unwrap_or_else(programs);
    isolated(|| through_the_last_release(&older, &old, &new));
    isolated(|| offline(&older, &new));
    isolated(|| local_up(&older, &new));
}

/// The settings of the servers' host, and of one with the role `client`.
const HOSTS: [&str; 2] = ["etc", "client-etc"];

/// What the package checks before it is unpacked, on a host with the site's programs and this directory of settings.
fn check_level(site: &Site, etc: &str) -> Ended {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../packaging/check-level.sh");
    let path = format!("{}:{}", site.programs.display(), std::env::var("PATH").expect("a PATH"));
    let mut command = std::process::Command::new("env");
    command.arg(format!("PSTORAGE_ETC={}", site.path(etc))).env("PATH", path);
    run_command(command.args(["sh", "-e"]).arg(script))
}

/// The package and the new programs refuse the running cluster, also on a host whose own server is stopped.
fn assert_refused(site: &mut Site, new: &Path, writer: &Writer) {
    const BOTH_WAYS: [&str; 2] = ["upgrade --finalize", "upgrade --offline"];
    HOSTS.iter().for_each(|etc| _ = check_level(site, etc).refused(&BOTH_WAYS));
    site.stop("cs3");
    let installed = std::mem::replace(&mut site.programs, new.into());
    let before = site.contents_of(&["cs3"]);
    site.admin("stat").refused(&BOTH_WAYS);
    site.admin("upgrade --offline").refused(&["is running", "Nothing was changed"]);
    site.admin(&format!("upgrade --offline {}", site.path("cs3"))).refused(&["a metadata server runs at"]);
    site.run_server("cs3").refused(&BOTH_WAYS);
    fs::create_dir_all(site.path("refused")).expect("a directory");
    let line = format!("{} {} -l logs/refused.log", site.cluster_arguments(), site.path("refused"));
    run_command(&mut site.command("pstorage-mount", &line)).refused(&BOTH_WAYS);
    assert!(site.contents_of(&["cs3"]) == before, "the directory has changed");
    site.programs = installed;
    site.start("cs3");
    site.wait_healthy();
    work(site, &[writer], "after the refusals");
}

fn through_the_last_release(older: &Path, old: &Path, new: &Path) {
    let mut site = Site::create("older", older);
    let token =
        site.command("pstorage", &format!("{} make-token --role client", site.cluster_arguments())).output();
    fs::write(site.path("token"), token.expect("it runs").stdout).expect("written");
    let join = format!("-c {CLUSTER} --etc {} auth-node -b 127.0.0.1:2510 --token-file token", HOSTS[1]);
    run_command(&mut site.command("pstorage", &join)).ok();
    let mount = site.mount("mnt", "");
    fs::create_dir(mount.join("b")).expect("created");
    let writer = Writer::start(Workload::new("a", &mount), mount.clone());
    assert_refused(&mut site, new, &writer);
    replace_servers(&mut site, &[&writer], old, false, "last release");
    let writer = Writer::start(take_over(&mut site, writer.finish(), &mount), mount.clone());
    assert_refused(&mut site, new, &writer);
    site.admin("upgrade --finalize").ok();
    site.wait("the package accepts the cluster", |site| {
        HOSTS.iter().all(|etc| check_level(site, etc).code == 0)
    });
    replace_servers(&mut site, &[&writer], new, false, "this release");
    let load = take_over(&mut site, writer.finish(), &mount);
    site.admin("upgrade --finalize").ok();
    load.verify(&mount);
    site.admin("check").ok();
}

fn offline(older: &Path, new: &Path) {
    let mut site = Site::create("offline", older);
    let mount = site.mount("mnt", "");
    fs::create_dir(mount.join("b")).expect("created");
    let writer = Writer::start(Workload::new("a", &mount), mount.clone());
    work(&mut site, &[&writer], "the older release");
    let load = writer.finish();
    site.unmount("mnt");
    SERVERS.iter().rev().for_each(|server| site.stop(server));
    check_level(&site, "etc").ok();
    site.programs = new.into();
    site.admin("upgrade --offline").ok();
    SERVERS.iter().for_each(|server| site.start(server));
    site.wait_healthy();
    load.verify(&site.mount("mnt", ""));
    site.admin("upgrade --finalize").ok();
    site.admin("check").ok();
}

fn local_up(older: &Path, new: &Path) {
    let mut site = Site::new("local", older);
    let local =
        |site: &Site, action| run_command(&mut site.command("pstorage", &format!("local {action} .")));
    local(&site, "up --capacity 1G").ok();
    let mount = site.dir.0.join("mnt");
    let load = Workload::new("a", &mount);
    site.programs = new.into();
    local(&site, "up").refused(&["is running", "Nothing was changed"]);
    local(&site, "down").ok();
    assert!(local(&site, "up").ok().contains("migrated from feature level"));
    load.verify(&mount);
    local(&site, "down").ok();
}
