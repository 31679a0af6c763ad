//! Local clusters of this build and of a baseline, and a filled disk for each way into them. Each is started when it is
//! first used, and all are removed at the end.

use crate::bare::BareDisk;
use crate::bare::nbd::BareNbd;
use crate::nbd::NbdDisk;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use perf::cpu::{Watched, role};
use perf::drive::{Driver, Target};
use perf::measure::{Case, Figures};
use perf::vhost::VhostDisk;
use shards::text::at;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// A slowed chunk server stands still for this long, and then runs for a moment.
const SLOWED_BY: Duration = Duration::from_millis(50);
const RUNS_FOR: Duration = Duration::from_millis(2);

/// A cluster: whose programs it runs, and how its processes talk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Setup {
    pub is_baseline: bool,
    /// Otherwise TCP between all processes.
    pub has_local_sockets: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Way {
    Mount,
    Nbd,
    Vhost {
        queues: u16,
    },
    /// The bare program, which needs no cluster.
    Bare,
    /// The same with writes that go through a primary.
    BarePrimary,
    /// The same for large reads through NBD.
    BareNbd,
}

struct Cluster {
    setup: Setup,
    programs: PathBuf,
    dir: PathBuf,
    /// The processes of `pstorage nbd` and `pstorage vhost-user-blk`.
    servers: Vec<Child>,
}

impl Cluster {
    fn pstorage(&self) -> Command {
        let mut command = Command::new(self.programs.join("pstorage"));
        command.env("PSTORAGE_NAME", "local").env("PSTORAGE_ETC", self.dir.join("etc")).stdin(Stdio::null());
        command.env("PSTORAGE_LOCAL_SOCKETS", if self.setup.has_local_sockets { "on" } else { "off" });
        command
    }

    fn local(&self, action: &str, options: &[&str]) -> Result<(), String> {
        let ended = self.pstorage().args(["local", action]).arg(&self.dir).args(options).output();
        let ended = ended.map_err(at(&self.programs.join("pstorage")))?;
        if ended.status.success() {
            Ok(())
        } else {
            Err(String::from_utf8_lossy(&ended.stderr).trim().into())
        }
    }

    /// Serves a new file, and returns the socket.
    fn serve(&mut self, command: &str, bytes: u64, options: &[&str]) -> Result<PathBuf, String> {
        let name = format!("disk{}", self.servers.len());
        let socket = self.dir.join(&name).with_extension("sock");
        let mut server = self.pstorage();
        server.args([command, &format!("/{name}"), "--create", &bytes.to_string()]).args(options);
        let mut server =
            server.arg("--socket").arg(&socket).stdout(Stdio::piped()).spawn().map_err(at(&self.programs))?;
        // It prints one line when it listens.
        let said = server.stdout.take().and_then(|output| BufReader::new(output).lines().next());
        self.servers.push(server);
        said.map(|_| socket).ok_or(format!("pstorage {command} did not start"))
    }

    fn file_in_mount(&self, bytes: u64) -> Result<Disk, String> {
        let path = self.dir.join("mnt/disk");
        std::fs::File::create(&path).map_err(at(&path))?;
        let mut driver = Driver::start(Target { path, bytes, writable: true, journal: None })?;
        driver.fill(|_| {}).map(|()| Disk::Mount(driver))
    }

    fn nbd(&mut self, bytes: u64) -> Result<Disk, String> {
        let socket = self.serve("nbd", bytes, &[])?;
        NbdDisk::connect(&socket)
            .and_then(|mut disk| disk.fill().map(|()| Disk::Nbd(disk)))
            .map_err(at(&socket))
    }

    fn vhost(&mut self, bytes: u64, queues: u16) -> Result<Disk, String> {
        let socket = self.serve("vhost-user-blk", bytes, &["--queues", &queues.to_string()])?;
        let mut disk = VhostDisk::connect(&socket, queues, bytes)?;
        disk.fill(|_| {}).map(|()| Disk::Vhost(disk))
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for server in &mut self.servers {
            let _ = server.kill().and_then(|()| server.wait()); // It may have exited.
        }
        // Files are removed only when the mount is gone.
        if let Err(why) =
            self.local("down", &[]).and_then(|()| std::fs::remove_dir_all(&self.dir).map_err(at(&self.dir)))
        {
            eprintln!("pcs-lab: remove {} by hand: {why}", self.dir.display());
        }
    }
}

pub enum Disk {
    Mount(Driver),
    Nbd(NbdDisk),
    Vhost(VhostDisk),
    Bare(BareDisk),
    BareNbd(BareNbd),
}

impl Disk {
    pub fn run(&mut self, case: Case, time: Duration) -> Result<Figures, String> {
        match self {
            Disk::Mount(driver) => driver.run(case, time, || {}),
            Disk::Nbd(disk) | Disk::BareNbd(BareNbd { disk, .. }) => {
                disk.run(case, time).map_err(|error| format!("NBD: {error}"))
            }
            Disk::Vhost(disk) => disk.run(case, time, &mut || {}),
            Disk::Bare(disk) => disk.run(case, time),
        }
    }
}

pub struct Testbed {
    // The disks are closed before their clusters stop.
    disks: Vec<(Setup, Way, Disk)>,
    clusters: Vec<Cluster>,
    dir: PathBuf,
    programs: PathBuf,
    baseline: PathBuf,
    disk_bytes: u64,
    journal_size: String,
}

impl Testbed {
    pub fn new(
        dir: &Path,
        programs: PathBuf,
        baseline: PathBuf,
        disk_bytes: u64,
        journal_size: String,
    ) -> Testbed {
        Testbed {
            disks: Vec::new(),
            clusters: Vec::new(),
            dir: dir.into(),
            programs,
            baseline,
            disk_bytes,
            journal_size,
        }
    }

    fn cluster(&mut self, setup: Setup) -> Result<&mut Cluster, String> {
        if !self.clusters.iter().any(|cluster| cluster.setup == setup) {
            let programs = if setup.is_baseline { &self.baseline } else { &self.programs }.clone();
            let dir = self.dir.join(format!("goals.{}.{}", std::process::id(), self.clusters.len()));
            let cluster = Cluster { setup, programs, dir, servers: Vec::new() };
            cluster.local(
                "up",
                &["--replicas", "3", "--capacity-gb", "8", "--journal-size", &self.journal_size],
            )?;
            self.clusters.push(cluster);
        }
        Ok(self.clusters.iter_mut().find(|cluster| cluster.setup == setup).expect("it was just started"))
    }

    pub fn disk(&mut self, setup: Setup, way: Way) -> Result<&mut Disk, String> {
        let found = self.disks.iter().position(|disk| (disk.0, disk.1) == (setup, way));
        if found.is_none() {
            let bytes = self.disk_bytes;
            let disk = match way {
                Way::Mount => self.cluster(setup)?.file_in_mount(bytes)?,
                Way::Nbd => self.cluster(setup)?.nbd(bytes)?,
                Way::Vhost { queues } => self.cluster(setup)?.vhost(bytes, queues)?,
                Way::Bare => Disk::Bare(BareDisk::start(&self.dir, bytes, setup.has_local_sockets)?),
                Way::BarePrimary => Disk::Bare(
                    BareDisk::start(&self.dir, bytes, false)?.with_primary().map_err(at(&self.dir))?,
                ),
                Way::BareNbd => Disk::BareNbd(
                    BareNbd::start(&self.dir, bytes, setup.has_local_sockets).map_err(at(&self.dir))?,
                ),
            };
            self.disks.push((setup, way, disk));
        }
        let index = found.unwrap_or(self.disks.len() - 1);
        Ok(&mut self.disks[index].2)
    }

    /// The chunk server that works most for a case.
    pub fn busiest_server(
        &mut self,
        setup: Setup,
        way: Way,
        case: Case,
        time: Duration,
    ) -> Result<Pid, String> {
        let mut servers = Watched::of_local_cluster(&self.cluster(setup)?.dir)?;
        servers.retain(|process| role(&process.name) == "cs");
        let before: Vec<Duration> = servers.iter().map(|server| server.cpu().unwrap_or_default()).collect();
        self.disk(setup, way)?.run(case, time)?;
        let used = |(server, before): &(&Watched, Duration)| {
            server.cpu().unwrap_or_default().saturating_sub(*before)
        };
        let (busiest, _) = servers.iter().zip(before).max_by_key(used).ok_or("no chunk server runs")?;
        Ok(Pid::from_raw(busiest.pid))
    }
}

/// Does `work` while a server answers up to 50 ms late.
pub fn while_slowed<T>(server: Pid, work: impl FnOnce() -> T) -> T {
    let ends = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !ends.load(Ordering::Relaxed) {
                for (signal, time) in [(Signal::SIGSTOP, SLOWED_BY), (Signal::SIGCONT, RUNS_FOR)] {
                    let _ = kill(server, signal); // If it has exited, the load says so.
                    std::thread::sleep(time);
                }
            }
        });
        let result = work();
        ends.store(true, Ordering::Relaxed);
        result
    })
}
