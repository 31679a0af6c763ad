//! `pstorage-volumed`: the command line, and the supervisor. Its child, [`crate::process`], serves the disks.

use crate::PROGRAM;
use crate::error::{Error, Result, at};
use clap::Parser;
use shards::supervisor;
use std::ffi::OsString;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::process::ExitCode;

/// Serves the disks of this host's virtual machines.
///
/// 'pstorage volume attach' adds a disk, and the daemon serves it until 'pstorage volume detach', also after a reboot.
///
/// Example: pstorage-volumed -c pcs1 -r /var/lib/pstorage/volumed/pcs1
#[derive(Parser)]
#[command(name = PROGRAM, version)]
pub struct Arguments {
    /// Name of the cluster. Not needed on a host with one cluster.
    #[arg(short, long, env = "PSTORAGE_NAME", value_name = "NAME")]
    pub cluster: String,
    /// Where it keeps its attachments and takes commands. [default: /var/lib/pstorage/volumed/NAME]
    #[arg(short = 'r', long = "root", value_name = "DIR")]
    dir: Option<PathBuf>,
    /// Directory with the clusters' keys and addresses.
    #[arg(long, env = "PSTORAGE_ETC", value_name = "DIR", default_value = "/etc/pstorage")]
    pub etc: PathBuf,
    /// Threads that serve requests. Each has its own connections to the chunk servers. Of five or more, the first
    /// only takes what the others pass on. [default: cores, at most 4; from 8 cores on, 1 + cores / 16, at least 5]
    #[arg(long, env = "PSTORAGE_THREADS", value_name = "N",
          value_parser = clap::value_parser!(u8).range(1..=client::MAX_LANES as i64))]
    threads: Option<u8>,
    #[command(flatten)]
    pub metrics: metrics::Options,
    /// Do not serve: have the running daemon continue with this program file. Its guests stay connected, and wait for a moment.
    #[arg(long)]
    upgrade: bool,
}

impl Arguments {
    pub fn dir(&self) -> PathBuf {
        self.dir.clone().unwrap_or_else(|| crate::default_dir(&self.cluster))
    }

    pub fn threads(&self) -> usize {
        let cores = || std::thread::available_parallelism().map_or(1, usize::from);
        self.threads.map_or_else(|| client::LaneSet::threads_for(cores()), usize::from)
    }
}

pub fn main() -> ExitCode {
    let words: Vec<OsString> = std::env::args_os().collect();
    if words.len() == 2 && words[1] == supervisor::SERVE {
        return crate::process::serve();
    }
    let words = client::setup::with_default_cluster::<Arguments>(words);
    let arguments = shards::output::parse_arguments(words.clone(), Arguments::try_parse_from)
        .unwrap_or_else(|error| error.exit());
    run(&arguments, &words).unwrap_or_else(|why| {
        eprintln!("{PROGRAM}: {why}");
        ExitCode::FAILURE
    })
}

fn run(arguments: &Arguments, words: &[OsString]) -> Result<ExitCode> {
    wire::check_cluster_name(&arguments.cluster).map_err(Error::Configuration)?;
    if arguments.upgrade {
        let dir = arguments.dir();
        let (found, shown) = (dir.metadata().map_err(at(&dir))?, format!("The daemon of {}", dir.display()));
        let pid = supervisor::upgrade_daemon(&crate::identity(&found), found.uid(), &shown)
            .map_err(Error::Supervisor)?;
        println!("{shown} is served by process {pid}, version {}.", env!("CARGO_PKG_VERSION"));
        return Ok(ExitCode::SUCCESS);
    }
    // The supervisor holds a socket for each disk.
    shards::host::allow_open_files();
    // When memory runs out, guests should end first. Without root rights this changes nothing.
    let _ = std::fs::write("/proc/self/oom_score_adj", "-900");
    shards::service::start_log(None, "info").map_err(Error::Host)?;
    supervisor::run_as(PROGRAM, words, false).map_err(Error::Supervisor)
}
