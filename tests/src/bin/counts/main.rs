//! `counts`: the instructions and cache misses of the release programs on scattered requests (docs/testing.md).

mod budgets;
mod callgrind;
#[path = "../../../tests/common/mod.rs"]
mod common;
mod guest;

use budgets::{BUDGETS, CODED_WRITE_PERCENT};
use callgrind::{Callgrind, Counts};
use clap::{Parser, ValueEnum};
use common::{Cluster, OUTER_NETWORK, Running, children_of, wait_until};
use guest::{Guest, Places};
use pstorage_tests::debian::wait_for_process;
use pstorage_tests::real::is_running;
use std::fs::{self, File};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::{Command, ExitCode, Stdio};
use std::time::Duration;
use wire::Work;

const SERVERS: [&str; 3] = ["cs1", "cs2", "cs3"];
const REQUESTS: u64 = Places::THIN.count();
/// Requests before the count. Valgrind translates the code meanwhile, and the simulated caches fill.
const WARM_UP: u64 = 2000;
/// Ticks and batches go by the clock, so a disturbance raises a count. A budget is missed if so many rounds miss it.
const ROUNDS: u32 = 3;
/// An idle server has written its journal back after this time. To ask it would add to its count.
const WRITE_BACK: Duration = Duration::from_secs(6);
const TIMEOUT: Duration = Duration::from_secs(60);
/// The servers may seal under valgrind.
const SEAL_TIMEOUT: Duration = Duration::from_secs(600);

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
    /// Count only the writes to coded chunks.
    #[arg(long)]
    coded: bool,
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
    is_coded: bool,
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
        let mut options =
            vec!["--mds", "1", "--cs", "3", "--shards", "1", "--capacity", "4G", "--journal-size", "256M"];
        // Release 0.9 lacks the option, and does not encrypt by default.
        options.extend(
            cluster.ok(&["local", "up", "--help"]).contains("--no-encrypt").then_some("--no-encrypt"),
        );
        cluster.up_with(&options);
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

    fn start_daemon(&self) -> Running {
        let daemon = self.start(Subject::Daemon, "volumed", &["-c", "local", "--threads", "1"]);
        let control = self.cluster.dir.path("volumed/control");
        wait_for_process(daemon.0.id(), "the daemon listens", TIMEOUT, || {
            UnixStream::connect(&control).is_ok()
        });
        daemon
    }

    /// A new disk whose places are written.
    fn attach(&self, name: &str, places: Places) -> Guest {
        let path = format!("/{name}");
        let socket = self.cluster.dir.path(&format!("{name}.sock"));
        let root = self.cluster.dir.path("volumed");
        self.cluster.admin(&["volume", "create", &path, &format!("{}M", places.disk_bytes >> 20)]);
        self.cluster.admin(&["volume", "attach", &path, "--vhost-user", &socket, "--daemon", &root]);
        let mut guest = Guest::connect(socket.as_ref(), places);
        guest.fill();
        guest
    }

    /// Returns whether the subject keeps all its budgets.
    fn check(&self) -> Result<bool, String> {
        let servers = self.start_servers();
        let daemon = self.start_daemon();
        let pids: Vec<u32> = match self.subject {
            Subject::Daemon => children_of(daemon.0.id()).iter().map(|pid| pid.as_raw() as u32).collect(),
            Subject::Servers => servers.iter().map(|server| server.0.id()).collect(),
        };
        if self.is_coded { self.check_coded(&pids) } else { self.check_replicated(&pids) }
    }

    fn check_replicated(&self, pids: &[u32]) -> Result<bool, String> {
        let mut guest = self.attach("disk", Places::THIN);
        // The first pass allocates the chunks, and each new one recalls the lane's permit.
        guest.fill();
        pids.iter().for_each(|pid| self.callgrind.instrument(*pid));
        let mut are_kept = true;
        for (subject, work, budget) in BUDGETS.into_iter().filter(|(subject, ..)| *subject == self.subject) {
            self.load(&mut guest, work, WARM_UP);
            for round in 1..=ROUNDS {
                self.cluster.wait_healthy();
                let counts = self.count(&mut guest, pids, work, "")?;
                let is_healthy = common::is_healthy(&self.cluster.json(&["stat"]));
                let is_kept = is_healthy && counts.are_within(budget);
                println!(
                    "{subject:?}, {work:?}: {} instructions of at most {}, {} misses of at most {}: {}",
                    counts.instructions,
                    budget.instructions,
                    counts.misses,
                    budget.misses,
                    verdict(is_healthy, is_kept)
                );
                if is_kept {
                    break;
                }
                are_kept &= round < ROUNDS;
            }
        }
        Ok(are_kept)
    }

    /// Compares the writes to a coded disk with the same writes to a replicated one.
    fn check_coded(&self, pids: &[u32]) -> Result<bool, String> {
        let mut guests = ["replicated", "coded"].map(|name| self.attach(name, Places::FULL));
        let coded_chunks = || self.cluster.json(&["get-attr", "/coded"])["coding"]["coded"].as_u64();
        let chunks = Some(Places::FULL.disk_bytes / u64::from(wire::DEFAULT_CHUNK_BYTES));
        self.cluster.admin(&["set-attr", "/coded", "encoding=2+1"]);
        self.cluster.admin(&["encode", "/coded"]);
        wait_until("the disk is coded", SEAL_TIMEOUT, || coded_chunks() == chunks);
        for guest in &mut guests {
            guest.places = Places::HOT;
            guest.fill();
        }
        pids.iter().for_each(|pid| self.callgrind.instrument(*pid));
        guests.iter_mut().for_each(|guest| self.load(guest, Work::Write, WARM_UP));
        for _ in 0..ROUNDS {
            self.cluster.wait_healthy();
            let replicated = self.count(&mut guests[0], pids, Work::Write, "-replicated")?.instructions;
            let coded = self.count(&mut guests[1], pids, Work::Write, "-coded")?.instructions;
            assert_eq!(coded_chunks(), chunks, "the writes have made a chunk leave its base");
            let budget = replicated * CODED_WRITE_PERCENT / 100;
            let is_healthy = common::is_healthy(&self.cluster.json(&["stat"]));
            println!(
                "{:?}, Write to coded chunks: {coded} instructions of at most {budget}, {replicated} to replicated ones: {}",
                self.subject,
                verdict(is_healthy, coded <= budget)
            );
            if is_healthy && coded <= budget {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn load(&self, guest: &mut Guest, work: Work, requests: u64) {
        guest.scatter(work, requests);
        if self.subject == Subject::Servers && work == Work::Write {
            std::thread::sleep(WRITE_BACK);
        }
    }

    fn count(&self, guest: &mut Guest, pids: &[u32], work: Work, suffix: &str) -> Result<Counts, String> {
        pids.iter().for_each(|pid| self.callgrind.zero(*pid));
        self.load(guest, work, REQUESTS);
        let profiles: Vec<String> = pids.iter().map(|pid| self.callgrind.dump(*pid)).collect();
        if let Some(dir) = &self.args.keep {
            for (number, profile) in (1..).zip(&profiles) {
                let path = dir
                    .join(format!("{:?}-{work:?}{suffix}-{number}.callgrind", self.subject).to_lowercase());
                fs::write(&path, profile).map_err(|why| format!("{}: {why}", path.display()))?;
            }
        }
        let counts = Counts::per_request(&profiles, REQUESTS);
        assert!(counts.instructions > 500, "the counted processes can't even have checksummed the data");
        Ok(counts)
    }
}

fn verdict(is_healthy: bool, is_within_budget: bool) -> &'static str {
    match (is_healthy, is_within_budget) {
        (false, _) => "a replica was dropped",
        (true, false) => "too many",
        (true, true) => "ok",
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
        for is_coded in [false, true].into_iter().filter(|is_coded| *is_coded || !args.coded) {
            let cluster = Cluster::new("counts");
            let callgrind = Callgrind::install(&cluster.dir.0)?;
            are_kept &= Rig { args, subject, is_coded, callgrind, cluster }.check()?;
        }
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
