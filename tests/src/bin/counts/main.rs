//! `counts`: the instructions and cache misses of the release programs on scattered requests (docs/testing.md).

mod budgets;
mod callgrind;
#[path = "../../../tests/common/mod.rs"]
mod common;
mod guest;

use budgets::BUDGETS;
use callgrind::{Callgrind, Counts};
use clap::{Parser, ValueEnum};
use common::{Cluster, OUTER_NETWORK, Running, children_of, wait_until};
use guest::{DISK_BYTES, Guest, PLACES};
use pstorage_tests::debian::wait_for_process;
use pstorage_tests::real::is_running;
use std::fs::{self, File};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::{Command, ExitCode, Stdio};
use std::time::Duration;
use wire::Work;

const SERVERS: [&str; 3] = ["cs1", "cs2", "cs3"];
const REQUESTS: u64 = PLACES;
/// Requests before the count. Valgrind translates the code meanwhile, and the simulated caches fill.
const WARM_UP: u64 = 2000;
/// Ticks and batches go by the clock, so a disturbance raises a count. A budget is missed if so many rounds miss it.
const ROUNDS: u32 = 3;
/// An idle server has written its journal back after this time. To ask it would add to its count.
const WRITE_BACK: Duration = Duration::from_secs(6);
const TIMEOUT: Duration = Duration::from_secs(60);

/// Counts what 4 KiB requests cost in user space, and fails if that exceeds a budget. Run it with 'cargo xtask counts'.
#[derive(Parser)]
struct Args {
    /// The directory with pstorage-csd and pstorage-volumed. [default: that of the other programs]
    #[arg(long, value_name = "DIR")]
    programs: Option<PathBuf>,
    /// Keep the profiles here, for callgrind_annotate.
    #[arg(long, value_name = "DIR")]
    keep: Option<PathBuf>,
    /// Count only these programs.
    #[arg(long)]
    only: Option<Subject>,
}

/// One subject runs under callgrind at a time. It is then the slowest part, and works on full batches as under load.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
enum Subject {
    Daemon,
    Servers,
}

struct Rig<'a> {
    args: &'a Args,
    subject: Subject,
    callgrind: Callgrind,
    cluster: Cluster,
}

impl Rig<'_> {
    /// Starts a program of `part` with its root directory `name`.
    fn start(&self, part: Subject, name: &str, options: &[&str]) -> Running {
        let program = if part == Subject::Daemon { "pstorage-volumed" } else { "pstorage-csd" };
        let path = self.args.programs.clone().unwrap_or_else(common::programs).join(program);
        let mut command =
            if part == self.subject { self.callgrind.command(&path) } else { Command::new(&path) };
        let dir = &self.cluster.dir;
        let log = File::create(dir.path(&format!("{name}.out"))).expect("a log");
        command.args(["-r", &dir.path(name), "--etc", &dir.path("etc")]).args(options);
        command.env("PSTORAGE_LOCAL_SOCKETS", "off").stdin(Stdio::null()).stdout(Stdio::null()).stderr(log);
        Running(command.spawn().unwrap_or_else(|why| panic!("{}: {why}", path.display())))
    }

    fn start_servers(&self) -> [Running; 3] {
        let cluster = &self.cluster;
        cluster.up_with(&[
            "--mds",
            "1",
            "--cs",
            "3",
            "--shards",
            "1",
            "--capacity",
            "4G",
            "--journal-size",
            "256M",
        ]);
        cluster.admin(&["set-config", "cs.scrub.period=0"]);
        for name in SERVERS {
            let pid = cluster.pid(name);
            cluster.signal(name, "-TERM");
            wait_until("a server stops", TIMEOUT, || !is_running(pid as i32));
        }
        wait_until("the master misses the servers", TIMEOUT, || {
            let stat = cluster.json(&["stat"]);
            stat["cs"].as_array().expect("a list").iter().all(|cs| cs["status"] != "active")
        });
        let servers = SERVERS.map(|name| self.start(Subject::Servers, name, &[]));
        cluster.wait_healthy();
        servers
    }

    fn start_daemon(&self) -> (Running, Guest) {
        let daemon = self.start(Subject::Daemon, "volumed", &["-c", "local", "--threads", "1"]);
        let root = self.cluster.dir.path("volumed");
        let socket = self.cluster.dir.path("disk.sock");
        let listens = || UnixStream::connect(format!("{root}/control")).is_ok();
        wait_for_process(daemon.0.id(), "the daemon listens", TIMEOUT, listens);
        self.cluster.admin(&["volume", "create", "/disk", &format!("{}G", DISK_BYTES >> 30)]);
        self.cluster.admin(&["volume", "attach", "/disk", "--vhost-user", &socket, "--daemon", &root]);
        (daemon, Guest::connect(socket.as_ref()))
    }

    /// Returns whether the subject keeps all its budgets.
    fn check(&self) -> Result<bool, String> {
        let servers = self.start_servers();
        let (daemon, mut guest) = self.start_daemon();
        let pids: Vec<u32> = match self.subject {
            Subject::Daemon => children_of(daemon.0.id()).iter().map(|pid| pid.as_raw() as u32).collect(),
            Subject::Servers => servers.iter().map(|server| server.0.id()).collect(),
        };
        // The first pass allocates the chunks, and each new one recalls the lane's permit.
        guest.fill();
        guest.fill();
        pids.iter().for_each(|pid| self.callgrind.instrument(*pid));
        let mut are_kept = true;
        for (subject, work, budget) in BUDGETS.into_iter().filter(|(subject, ..)| *subject == self.subject) {
            self.load(&mut guest, work, WARM_UP);
            for round in 1..=ROUNDS {
                self.cluster.wait_healthy();
                let counts = self.count(&mut guest, &pids, work)?;
                let is_healthy = common::is_healthy(&self.cluster.json(&["stat"]));
                let is_kept = is_healthy && counts.are_within(budget);
                println!(
                    "{subject:?}, {work:?}: {} instructions of at most {}, {} misses of at most {}: {}",
                    counts.instructions,
                    budget.instructions,
                    counts.misses,
                    budget.misses,
                    if is_kept {
                        "ok"
                    } else if is_healthy {
                        "too many"
                    } else {
                        "a replica was dropped"
                    }
                );
                if is_kept {
                    break;
                }
                are_kept &= round < ROUNDS;
            }
        }
        Ok(are_kept)
    }

    fn load(&self, guest: &mut Guest, work: Work, requests: u64) {
        guest.scatter(work, requests);
        if self.subject == Subject::Servers && work == Work::Write {
            std::thread::sleep(WRITE_BACK);
        }
    }

    fn count(&self, guest: &mut Guest, pids: &[u32], work: Work) -> Result<Counts, String> {
        pids.iter().for_each(|pid| self.callgrind.zero(*pid));
        self.load(guest, work, REQUESTS);
        let profiles: Vec<String> = pids.iter().map(|pid| self.callgrind.dump(*pid)).collect();
        if let Some(dir) = &self.args.keep {
            for (number, profile) in (1..).zip(&profiles) {
                let path = dir.join(format!("{:?}-{work:?}-{number}.callgrind", self.subject).to_lowercase());
                fs::write(&path, profile).map_err(|why| format!("{}: {why}", path.display()))?;
            }
        }
        let counts = Counts::per_request(&profiles, REQUESTS);
        assert!(counts.instructions > 500, "the counted processes can't even have checksummed the data");
        Ok(counts)
    }
}

impl Drop for Rig<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            for name in SERVERS.into_iter().chain(["volumed"]) {
                eprintln!("{}", common::log_tail(&self.cluster.dir.0.join(format!("{name}.out")), 12));
            }
        }
    }
}

fn run(args: &Args) -> Result<(), String> {
    if std::env::var_os(OUTER_NETWORK).is_none() {
        return Err("it needs a network namespace: run 'cargo xtask counts' as root".into());
    }
    if let Some(dir) = &args.keep {
        fs::create_dir_all(dir).map_err(|why| format!("{}: {why}", dir.display()))?;
    }
    let mut are_kept = true;
    for subject in args.only.map_or(Subject::value_variants().to_vec(), |only| vec![only]) {
        let cluster = Cluster::new("counts");
        are_kept &= Rig { args, subject, callgrind: Callgrind::install(&cluster.dir.0)?, cluster }.check()?;
    }
    if are_kept {
        Ok(())
    } else {
        Err("a budget is missed: --keep DIR and callgrind_annotate show why".into())
    }
}

fn main() -> ExitCode {
    let Err(why) = run(&Args::parse()) else { return ExitCode::SUCCESS };
    eprintln!("counts: {why}");
    ExitCode::FAILURE
}
