//! `local up|status|down|demo DIR`: a whole cluster on this machine, all of it below DIR, for evaluation and tests.
//!
//! Invariants:
//! - nothing is written outside DIR, and no port is fixed: ports are chosen free when the cluster is made;
//! - a process is only ever signalled after its command line was seen to name its directory below DIR.

mod demo;

pub use demo::demo;

use super::{make, services, stat, upgrade};
use crate::conf::Conf;
use crate::{Context, Outcome, parse_replicas};
use mds::control::{MdsControl, MdsPeer};
use nix::sys::signal::{Signal, kill};
use nix::unistd::{Pid, geteuid};
use serde_json::{Value, json};
use shards::host::random_hex;
use shards::plural;
use shards::process::Process;
use shards::text::parse_size;
use std::fs::{self, File};
use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use volumed::control;
use wire::ask;
use wire::mds_api::CsStatus;
use wire::{MdsId, ROOT};

pub const CLUSTER: &str = "local";
/// The name of its service, and of its directory.
const DISK_DAEMON: &str = "volumed";
const READY_WITHIN: Duration = Duration::from_secs(60);
/// Size of a metadata server's journal.
const MDS_BYTES: u64 = 64 << 20;
const END_WITHIN: Duration = Duration::from_secs(15);

/// The requested shape. An existing cluster keeps its own.
#[derive(clap::Args)]
pub struct Shape {
    /// Directory that holds everything.
    pub dir: PathBuf,
    /// Metadata servers of a new cluster. [default: 3]
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=15), allow_negative_numbers = true)]
    pub mds: Option<u32>,
    /// Chunk servers. A number above the current one adds servers. [default: 3]
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=i64::from(MAX_SERVERS)), allow_negative_numbers = true)]
    pub cs: Option<u32>,
    /// Shards of each new chunk server. [default: 2 where there are two cores for each chunk server, else 1]
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=64), allow_negative_numbers = true)]
    pub shards: Option<u16>,
    /// Replicas of a new cluster, normal:minimum. [default: 3:2, or as many as chunk servers]
    #[arg(long, value_parser = parse_replicas, allow_hyphen_values = true)]
    pub replicas: Option<(u8, u8)>,
    /// Space of each new chunk server, such as 512M or 20G (bare numbers: GB). [default: 10G, or the free space]
    #[arg(long = "capacity", value_name = "CAPACITY",
          value_parser = |s: &str| parse_size(s, 1 << 30), allow_hyphen_values = true)]
    pub capacity_bytes: Option<u64>,
    /// Size of the journals of each new chunk server, all shards together, such as 256M (bare numbers: MB). [default:
    /// 32M for each shard]
    #[arg(long = "journal-size", value_name = "SIZE", value_parser = |s: &str| parse_size(s, 1 << 20),
          allow_hyphen_values = true)]
    pub journal_bytes: Option<u64>,
    /// Mount with '-o writeback': faster buffered writes and new files, which sync(1) does not make durable.
    #[arg(long)]
    pub writeback: bool,
    #[command(flatten)]
    pub encryption: super::make_mds::Encryption,
}

const MDS: u32 = 3;
const CS: u32 = 3;
/// Servers that were removed keep their numbers, and count too.
const MAX_SERVERS: u32 = 256;
const MOST_SHARDS: u32 = 2;
const REPLICAS: (u8, u8) = (3, 2);
const CAPACITY_BYTES: u64 = 10 << 30;
const SHARD_JOURNAL_BYTES: u64 = 32 << 20;
const MDS_JOURNAL_BYTES: u64 = 64 << 20;
/// What `up` makes in an empty directory, beside the directories of the servers.
const PARTS: [&str; 4] = ["etc", "run", "logs", "mnt"];

impl Shape {
    /// Shards per chunk server: no more than there are cores for, as threads that share one slow each other down.
    fn shards(&self) -> u16 {
        let cores = super::cores::of_host() as u32;
        let fitting = (cores / self.cs.unwrap_or(CS)).clamp(1, MOST_SHARDS);
        self.shards.unwrap_or(fitting as u16)
    }

    /// Replicas of a new cluster with `cs` chunk servers. Fails if these are too few.
    fn replicas_for(&self, cs: u32) -> Outcome<(u8, u8)> {
        match self.replicas {
            Some((normal, _)) if u32::from(normal) > cs => Err(format!(
                "{normal} replicas need {normal} chunk servers, and there would be {cs}: raise --cs, or lower --replicas"
            )),
            Some(asked) => Ok(asked),
            None if u32::from(REPLICAS.0) > cs => Ok((cs as u8, 1)),
            None => Ok(REPLICAS),
        }
    }

    fn journals_bytes(&self) -> u64 {
        self.journal_bytes.unwrap_or(u64::from(self.shards()) * SHARD_JOURNAL_BYTES)
    }
}

/// One process of the cluster.
struct Service {
    name: String,
    binary: &'static str,
    args: Vec<String>,
}

/// A service that was started, or found running.
struct Started<'a> {
    name: &'a str,
    /// `None`: it has exited at once.
    process: Option<Process>,
}

struct Cluster {
    dir: PathBuf,
    context: Context,
}

impl Cluster {
    fn at(dir: &Path, json: bool) -> Outcome<Cluster> {
        let dir = dir.canonicalize().map_err(shards::text::at(&dir))?;
        let context = Context { cluster: Some(CLUSTER.into()), etc: dir.join("etc"), json };
        Ok(Cluster { dir, context })
    }

    /// The cluster that was made in `dir`.
    fn existing(dir: &Path, json: bool) -> Outcome<Cluster> {
        if let Ok(c) = Cluster::at(dir, json)
            && c.is_made()
        {
            return Ok(c);
        }
        let dir = dir.display();
        Err(format!(
            "there is no local cluster in {dir}: '{} local up {dir}' creates one in an empty directory",
            program()
        ))
    }

    /// bs.list is the last thing that making a cluster writes.
    fn is_made(&self) -> bool {
        !self.numbers("mds").is_empty() && self.context.bs_list().is_ok_and(|known| !known.is_empty())
    }

    fn path(&self, name: &str) -> String {
        self.dir.join(name).to_string_lossy().into_owned()
    }

    fn mount_point(&self) -> PathBuf {
        self.dir.join("mnt")
    }

    /// Numbers of the directories `PREFIX1`, `PREFIX2`, … that were made.
    fn numbers(&self, prefix: &str) -> Vec<u32> {
        let made = |n: &u32| self.dir.join(format!("{prefix}{n}")).join("control.json").exists();
        (1..=MAX_SERVERS).filter(made).collect()
    }

    fn daemon(&self, binary: &'static str, name: String) -> Service {
        let args = vec!["-r".into(), self.path(&name), "--etc".into(), self.path("etc")];
        Service { name, binary, args }
    }

    fn mds(&self) -> Vec<Service> {
        self.numbers("mds").into_iter().map(|n| self.daemon("pstorage-mdsd", format!("mds{n}"))).collect()
    }

    fn cs(&self) -> Vec<Service> {
        self.numbers("cs").into_iter().map(|n| self.daemon("pstorage-csd", format!("cs{n}"))).collect()
    }

    /// Chunk servers without those that were removed from the cluster (rm-cs).
    fn remaining_cs(&self) -> Outcome<Vec<Service>> {
        let stat = self.stat()?;
        let remains = |n: &u32| {
            let card = engine::control::read(&self.dir.join(format!("cs{n}")));
            let dropped = |id| stat.cs.iter().any(|cs| cs.cs == id && cs.status == CsStatus::Dropped);
            !card.is_ok_and(|card| dropped(card.id))
        };
        let numbers = self.numbers("cs").into_iter().filter(remains);
        Ok(numbers.map(|n| self.daemon("pstorage-csd", format!("cs{n}"))).collect())
    }

    fn mount(&self) -> Service {
        let log = self.path("logs/mount.log");
        let args = ["-c", CLUSTER, &self.path("mnt"), "--etc", &self.path("etc"), "-l", &log, "-f"];
        Service { name: "mount".into(), binary: "pstorage-mount", args: args.map(String::from).to_vec() }
    }

    /// Only a cluster in which the demo has run has one.
    fn disk_daemon(&self) -> Option<Service> {
        let mut daemon = self.daemon("pstorage-volumed", DISK_DAEMON.into());
        daemon.args.extend(["-c".into(), CLUSTER.into()]);
        self.dir.join(DISK_DAEMON).exists().then_some(daemon)
    }

    fn services(&self) -> Vec<Service> {
        self.mds().into_iter().chain(self.cs()).chain([self.mount()]).chain(self.disk_daemon()).collect()
    }

    /// The running process of a service, if its command line says it is ours.
    fn process(&self, name: &str) -> Option<Process> {
        let text = fs::read_to_string(self.dir.join("run").join(format!("{name}.pid"))).ok()?;
        let process = Process::running(Pid::from_raw(text.trim().parse().ok()?))?;
        process.has_argument(&self.path(if name == "mount" { "mnt" } else { name })).then_some(process)
    }

    fn pid(&self, name: &str) -> Option<Pid> {
        self.process(name).map(|process| process.pid)
    }

    /// Starts those of the services that do not run.
    fn start_each<'a>(&self, services: &'a [Service]) -> Outcome<Vec<Started<'a>>> {
        services
            .iter()
            .map(|service| Ok(Started { name: &service.name, process: self.start(service)? }))
            .collect()
    }

    fn start(&self, service: &Service) -> Outcome<Option<Process>> {
        if let Some(process) = self.process(&service.name) {
            return Ok(Some(process));
        }
        let own = std::env::current_exe().map_err(|e| e.to_string())?;
        let program = own.with_file_name(service.binary);
        if !program.exists() {
            return Err(format!(
                "{} does not exist: build all programs (cargo build --release --workspace)",
                program.display()
            ));
        }
        let log = self.out_file(&service.name);
        let out = File::create(&log).map_err(shards::text::at(&log))?;
        let err = out.try_clone().map_err(|e| e.to_string())?;
        let child = Command::new(&program)
            .args(&service.args)
            .env("GLIBC_TUNABLES", shards::host::tunables_without_rseq())
            .stdin(Stdio::null())
            .stdout(out)
            .stderr(err)
            .process_group(0)
            .spawn()
            .map_err(shards::text::at(&program))?;
        let pid_file = self.dir.join("run").join(format!("{}.pid", service.name));
        fs::write(&pid_file, child.id().to_string()).map_err(shards::text::at(&pid_file))?;
        Ok(Process::running(Pid::from_raw(child.id() as i32)))
    }

    /// The state of the cluster. Does not wait for servers that don't answer.
    fn stat(&self) -> Outcome<Box<wire::mds_api::ClusterStat>> {
        Ok(self.context.link()?.hasty().ask(ask::ListServices)?)
    }

    /// Waits until `ready`. Fails if one of the watched services ends.
    fn wait(&self, what: &str, watched: &[Started], mut ready: impl FnMut() -> Outcome<bool>) -> Outcome {
        let deadline = Instant::now() + READY_WITHIN;
        loop {
            let last = ready();
            if let Ok(true) = last {
                return Ok(());
            }
            if let Some(service) = watched.iter().find(|s| !s.process.is_some_and(Process::is_running)) {
                return Err(format!(
                    "{} exited. Its output: {}",
                    service.name,
                    self.last_words(service.name)
                ));
            }
            if Instant::now() > deadline {
                let why = last.err().unwrap_or_default();
                return Err(format!(
                    "{what} within {} s. Logs are in {}. {why}",
                    READY_WITHIN.as_secs(),
                    self.path("logs")
                ));
            }
            std::thread::sleep(Duration::from_millis(30));
        }
    }

    fn last_words(&self, name: &str) -> String {
        let text = fs::read_to_string(self.out_file(name)).unwrap_or_default();
        let lines: Vec<&str> = text.lines().collect();
        lines[lines.len().saturating_sub(8)..].join(" | ")
    }

    /// Output of a service that is not in its log, since its last start.
    fn out_file(&self, name: &str) -> PathBuf {
        self.dir.join("logs").join(format!("{name}.out"))
    }

    /// Fails if this user may not stop the cluster's processes.
    fn check_ours(&self) -> Outcome {
        let services = self.services();
        let running = services.iter().filter_map(|s| Some((&s.name, self.pid(&s.name)?)));
        for (name, pid) in running {
            if kill(pid, None) == Err(nix::errno::Errno::EPERM) {
                return Err(format!(
                    "{name} (process {pid}) belongs to another user: run this as root, or as the user who started \
                     the cluster. Nothing was stopped"
                ));
            }
        }
        Ok(())
    }

    /// Stops a service. Returns whether it was running.
    fn stop(&self, name: &str) -> bool {
        let Some(process) = self.process(name) else { return false };
        let pid = process.pid;
        // A stopped process (SIGSTOP) would not receive SIGTERM.
        let _ = kill(pid, Signal::SIGCONT);
        let _ = kill(pid, Signal::SIGTERM);
        let deadline = Instant::now() + END_WITHIN;
        while process.is_running() {
            if Instant::now() > deadline {
                eprintln!("{name} (process {pid}) does not exit; killing it");
                let _ = kill(pid, Signal::SIGKILL);
                std::thread::sleep(Duration::from_millis(200));
                break;
            }
            std::thread::sleep(Duration::from_millis(10));
        }
        let _ = fs::remove_file(self.dir.join("run").join(format!("{name}.pid")));
        true
    }

    /// What all commands print with --json.
    fn facts(&self) -> Value {
        let service = |s: &Service| json!({ "name": s.name, "pid": self.pid(&s.name).map(Pid::as_raw) });
        let (services, mounted) =
            (self.services().iter().map(service).collect::<Vec<_>>(), self.is_mounted());
        let running = mounted && services.iter().all(|service| !service["pid"].is_null());
        json!({ "running": running, "services": services, "mounted": mounted, "mount": self.path("mnt") })
    }

    fn is_mounted(&self) -> bool {
        let at = self.mount_point();
        shards::host::mount_of(&at).is_some_and(|mount| mount.dir == at)
    }
}

/// This program as it was called, for the commands that are proposed: it need not be in the PATH.
fn program() -> String {
    std::env::args_os().next().unwrap_or_default().to_string_lossy().into_owned()
}

/// An address with two free ports in a row that no other server of this cluster will use.
fn free_pair(taken: &mut Vec<u16>) -> Outcome<SocketAddr> {
    loop {
        let port = shards::host::free_ports().ok_or("found no two consecutive free ports on 127.0.0.1")?;
        if ![port, port + 1].iter().any(|port| taken.contains(port)) {
            taken.extend([port, port + 1]);
            return Ok(SocketAddr::from(([127, 0, 0, 1], port)));
        }
    }
}

/// Refuses a directory that holds anything but a local cluster.
fn check_empty(c: &Cluster) -> Outcome {
    if !c.numbers("mds").is_empty() {
        return Err(format!(
            "{} holds a cluster that was only partly created: remove it and start again",
            c.dir.display()
        ));
    }
    shards::control::check_free(&c.dir)
}

/// Makes a cluster in an empty directory. After an error the directory is empty again.
fn make_cluster(c: &Cluster, shape: &Shape) -> Outcome {
    check_empty(c)?;
    let cs = shape.cs.unwrap_or(CS);
    shape.replicas_for(cs)?;
    check_shape_fits(c, shape, cs)?;
    make_parts(c, shape).inspect_err(|_| {
        let servers = (1..=15).map(|n| format!("mds{n}"));
        for part in PARTS.map(String::from).into_iter().chain(servers) {
            let _ = fs::remove_dir_all(c.dir.join(part)); // The directory was empty before.
        }
    })
}

/// Checks that the file system can hold the cluster, before anything is made.
fn check_shape_fits(c: &Cluster, shape: &Shape, cs: u32) -> Outcome {
    mds::control::KIND.check_direct_io(&c.dir)?;
    make::shard_journal_bytes(shape.journals_bytes(), shape.shards())?;
    let journals = u64::from(cs) * shape.journals_bytes() + u64::from(shape.mds.unwrap_or(MDS)) * MDS_BYTES;
    make::check_room(&c.dir, journals, shape.capacity_bytes).map(|_| ())
}

/// Keys and the directories of the metadata servers.
fn make_parts(c: &Cluster, shape: &Shape) -> Outcome {
    for sub in PARTS {
        fs::create_dir_all(c.dir.join(sub)).map_err(shards::text::at(&c.path(sub)))?;
    }
    let (foundation, credentials) = super::auth::found(CLUSTER, super::auth::unknown_password()?, None);
    super::auth::store_key(&c.context, &credentials)?;
    let mut taken = Vec::new();
    let mut peers = Vec::new();
    for n in 1..=shape.mds.unwrap_or(MDS) {
        peers.push(MdsPeer::at(MdsId(n.into()), free_pair(&mut taken)?)?);
    }
    let cluster_info = wire::ClusterInfo::of_new_cluster(shards::host::random_bytes());
    for peer in &peers {
        let dir = c.dir.join(format!("mds{}", peer.id));
        let mut control = MdsControl::first_quorum(CLUSTER, random_hex::<16>(), peer.id, &peers)
            .with_cluster_info(cluster_info);
        (control.journal_bytes, control.plain) = (MDS_JOURNAL_BYTES, shape.encryption.no_encrypt);
        mds::control::create(&dir, &control, Some(&foundation))?;
        services::register(&c.context, &dir)?;
    }
    c.context.add_to_bs_list(&peers.iter().map(|p| p.addr).collect::<Vec<_>>())
}

/// A cluster that exists is not changed by being started again.
fn check_unchanged(c: &Cluster, shape: &Shape) -> Outcome {
    let mds = c.numbers("mds").len() as u32;
    match shape.mds {
        Some(asked) if asked != mds => Err(format!(
            "the cluster in {} has {}; --mds is for a new one",
            c.dir.display(),
            plural(mds, "metadata server")
        )),
        _ => Ok(()),
    }
}

pub fn up(shape: &Shape, json: bool) -> Outcome {
    let c = bring_up(shape, json)?;
    c.context.tell_json(c.facts())
}

fn bring_up(shape: &Shape, json: bool) -> Outcome<Cluster> {
    let dir = &shape.dir;
    client::check_fuse_device()?;
    make::check_mounted(dir)?;
    fs::create_dir_all(dir).map_err(shards::text::at(dir))?;
    let c = Cluster::at(dir, json)?;
    // Others could put links there, through which root would overwrite any file.
    let meta = fs::metadata(&c.dir).map_err(shards::text::at(&c.dir))?;
    if meta.uid() != geteuid().as_raw() || meta.mode() & 0o002 != 0 {
        return Err(format!(
            "{} belongs to another user, or is world-writable: specify a new directory, or one of your own",
            c.dir.display()
        ));
    }
    if c.is_made() {
        check_unchanged(&c, shape)?;
        let servers = c.mds().into_iter().chain(c.cs());
        upgrade::offline::migrate_if_old(&c.context, servers.map(|server| c.dir.join(server.name)))?;
    } else {
        make_cluster(&c, shape)?;
    }
    start_all(&c, shape)?;
    Ok(c)
}

fn start_all(c: &Cluster, shape: &Shape) -> Outcome {
    // First of all: what runs goes on after an error or Ctrl-C.
    c.context.say(&format!(
        "The cluster runs in the background; stop it with: {} local down {}",
        program(),
        c.dir.display()
    ));
    for sub in PARTS {
        // A mount point whose process was killed can't even be looked at.
        let _ = fs::create_dir(c.dir.join(sub));
    }
    let began = Instant::now();
    // A mount whose process was killed answers nothing but errors.
    if c.is_mounted() && c.pid("mount").is_none() {
        let _ = nix::mount::umount2(&c.mount_point(), nix::mount::MntFlags::MNT_DETACH);
    }
    let mds = c.mds();
    let mds = c.start_each(&mds)?;
    c.wait("no master metadata server was elected", &mds, || c.stat().map(|_| true))?;
    c.context.say(&format!(
        "{:>6.2}s  {}, a master elected",
        began.elapsed().as_secs_f64(),
        plural(mds.len(), "metadata server")
    ));
    let made = c.numbers("cs");
    let have = made.len() as u32;
    let mut wanted = shape.cs.unwrap_or(CS);
    if have == 0 {
        let (normal, minimum) = shape.replicas_for(wanted)?;
        // All servers are on one host: only disks can fail independently.
        let attributes = [("replicas", format!("{normal}:{minimum}")), ("failure-domain", "disk".into())];
        for (name, value) in attributes {
            c.context.link()?.ask(ask::SetPolicy {
                file: ROOT,
                name: name.into(),
                value,
                recursive: false,
            })?;
        }
    } else {
        let stat = c.stat()?;
        let p = stat.default_policy;
        // A new cluster whose first start was interrupted has fewer servers than its replicas need.
        let least = if stat.fs.chunks == 0 { p.normal.into() } else { have };
        wanted = shape.cs.unwrap_or(have.max(least));
        if let Some((normal, minimum)) = shape.replicas
            && (p.normal, p.minimum) != (normal, minimum)
        {
            return Err(format!(
                "the cluster has replicas {}:{}; --replicas is for a new one. Change them with: {} -c {CLUSTER} \
                 --etc {} set-attr / replicas={normal}:{minimum}",
                p.normal,
                p.minimum,
                program(),
                c.context.etc.display()
            ));
        }
    }
    let free = (1..).filter(|n| !made.contains(n));
    for (n, missing) in free.zip((1..=wanted.saturating_sub(have)).rev()) {
        let journals_bytes = u64::from(missing) * shape.journals_bytes();
        let room = make::check_room(&c.dir, journals_bytes, shape.capacity_bytes)?;
        let new = make::NewCs {
            nonce: None,
            cores: None,
            dir: c.dir.join(format!("cs{n}")),
            tier: 0,
            location: None,
            journal_dir: None,
            journal_bytes: Some(shape.journals_bytes()),
            cache_dir: None,
            cache_bytes: None,
            map_cache_bytes: None,
            ip: Some([127, 0, 0, 1].into()),
            shards: Some(shape.shards()),
            capacity_bytes: shape.capacity_bytes,
            // Only a limit: other programs may have taken some of the room by then.
            most_capacity_bytes: Some(CAPACITY_BYTES.min(room)),
        };
        make::make_cs_quietly(&c.context, &new)?;
    }
    let cs = c.remaining_cs()?;
    let cs = c.start_each(&cs)?;
    c.wait("not all chunk servers registered", &cs, || {
        Ok(c.stat()?.cs.iter().filter(|s| s.status == CsStatus::Active).count() >= cs.len())
    })?;
    c.context.say(&format!(
        "{:>6.2}s  {} registered",
        began.elapsed().as_secs_f64(),
        plural(cs.len(), "chunk server")
    ));
    let mut mount = [c.mount()];
    if shape.writeback {
        mount[0].args.extend(["-o".into(), "writeback".into()]);
    }
    let mount = c.start_each(&mount)?;
    c.wait(
        "the mount was not ready",
        &mount,
        || Ok(c.is_mounted() && fs::read_dir(c.mount_point()).is_ok()),
    )?;
    c.context.say(&format!(
        "{:>6.2}s  mounted on {}",
        began.elapsed().as_secs_f64(),
        c.mount_point().display()
    ));
    start_disk_daemon(c)
}

fn start_disk_daemon(c: &Cluster) -> Outcome {
    let Some(daemon) = c.disk_daemon() else { return Ok(()) };
    let daemon = [daemon];
    let started = c.start_each(&daemon)?;
    let action = control::Action::GuestStatus { addresses: Vec::new() };
    let question = control::Command { cluster: CLUSTER.into(), path: String::new(), action };
    c.wait("the disk daemon was not ready", &started, || {
        control::ask::<Vec<control::GuestStatus>>(&c.dir.join(DISK_DAEMON), &question)?;
        Ok(true)
    })
}

pub fn down(dir: &Path, json: bool) -> Outcome {
    let c = Cluster::existing(dir, json)?;
    c.check_ours()?;
    let mut ran = c.is_mounted();
    // Clients first, so that everything is flushed; then chunk servers, then metadata servers.
    if c.is_mounted()
        && let Err(e) = nix::mount::umount2(&c.mount_point(), nix::mount::MntFlags::empty())
    {
        eprintln!("{}: {e}; detaching it", c.mount_point().display());
        let _ = nix::mount::umount2(&c.mount_point(), nix::mount::MntFlags::MNT_DETACH);
    }
    ran |= c.stop("mount");
    ran |= c.stop(DISK_DAEMON);
    for service in c.cs().iter().chain(&c.mds()) {
        ran |= c.stop(&service.name);
    }
    if c.is_mounted() {
        let _ = nix::mount::umount2(&c.mount_point(), nix::mount::MntFlags::MNT_DETACH);
    }
    c.context.say(&format!(
        "{}. The data stays in {}; start again with: {} local up {}",
        if ran { "Stopped" } else { "Nothing was running" },
        c.dir.display(),
        program(),
        c.dir.display()
    ));
    c.context.tell_json(c.facts())
}

pub fn status(dir: &Path, json: bool) -> Outcome {
    let c = Cluster::existing(dir, json)?;
    if json {
        return crate::print_json(&c.facts());
    }
    let rows: Vec<(String, Option<i32>)> =
        c.services().iter().map(|s| (s.name.clone(), c.pid(&s.name).map(Pid::as_raw))).collect();
    for (name, pid) in &rows {
        let state = pid.map_or("down".into(), |p| format!("process {p}"));
        let mounted = if c.is_mounted() { "mounted" } else { "not mounted" };
        match name.as_str() {
            "mount" => println!("{name:<8} {state}, {} {mounted}", c.mount_point().display()),
            _ => println!("{name:<8} {state}"),
        }
    }
    if rows.iter().any(|(n, p)| n.starts_with("mds") && p.is_some()) {
        println!();
        stat::stat(&c.context, &Conf::default(), false)?;
    }
    Ok(())
}
