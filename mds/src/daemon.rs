//! `pstorage-mdsd`: one metadata server, in the directory that `make-mds` or `add-mds` made.
//!
//! This file has what concerns the process: arguments, the lock on the directory, logs, signals. The server itself is
//! [`crate::MdsNode`] on one io_uring thread.

use crate::control::{self, MdsControl};
use crate::{MdsConfig, MdsNode, MetricsRequest};
use clap::Parser;
use discovery::mdns::{Card, Published};
use nix::fcntl::Flock;
use shards::ring::{self, Pulse, RingConfig};
use shards::service::{self, ServiceManager};
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::mpsc::SyncSender;
use std::time::{Duration, Instant};
use wire::auth::Credentials;

const ANSWER_WITHIN: Duration = Duration::from_secs(1);
/// For a directory that has to be migrated. The systemd unit fails, and does not restart the server.
const TOO_OLD_STATUS: u8 = 4;
const LOOK_AFTER_MDNS: Duration = Duration::from_secs(60);

/// Metadata server of a pstorage cluster. Ends cleanly on SIGTERM.
///
/// Example: pstorage-mdsd -r /pstorage/pcs1-mds
#[derive(Parser)]
#[command(version)]
struct Args {
    /// Directory of the server, created by 'pstorage -c CLUSTER make-mds' or 'add-mds'.
    #[arg(short = 'r', long = "repository", value_name = "DIR")]
    dir: PathBuf,
    /// Directory of keys and settings.
    #[arg(long, value_name = "DIR", env = "PSTORAGE_ETC", default_value = "/etc/pstorage")]
    etc: PathBuf,
    /// Log file; '-' is standard error. [default: DIR/logs/mdsd.log]
    #[arg(long, value_name = "FILE")]
    log: Option<PathBuf>,
    /// Don't publish the server by multicast DNS (Avahi). Servers with a loopback address are never published.
    #[arg(long)]
    no_mdns: bool,
    /// Log requests of clients that take longer than this many milliseconds.
    #[arg(long, value_name = "MS", env = "PSTORAGE_SLOW_REQUEST_MS", default_value_t = 1000,
          value_parser = shards::input::milliseconds(0..=u64::MAX))]
    slow_request_ms: u64,
    #[command(flatten)]
    metrics: metrics::Options,
}

pub fn main() -> ExitCode {
    if let Some(status) = shards::closer::was_companion() {
        return status;
    }
    // First of all, so that all threads inherit it and SIGTERM reaches only the one that waits for it.
    shards::host::block_termination_signals();
    shards::host::join_io_path();
    // The log and the snapshots hold the cluster's secrets.
    nix::sys::stat::umask(nix::sys::stat::Mode::from_bits_truncate(0o077));
    let args = shards::output::parse_arguments(std::env::args_os(), Args::try_parse_from)
        .unwrap_or_else(|error| error.exit());
    let control = MdsControl::load(&args.dir);
    if let Ok(Err(why)) = control.as_ref().map(|control| control.check_level(&args.dir)) {
        service::ended("pstorage-mdsd", &args.dir, &why);
        return TOO_OLD_STATUS.into();
    }
    match control.and_then(|control| run(&args, control)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(why) => {
            tracing::error!(why, "mdsd_ends");
            service::ended("pstorage-mdsd", &args.dir, &why)
        }
    }
}

fn run(args: &Args, control: MdsControl) -> Result<(), String> {
    let _lock = lock(&args.dir)?;
    let door = args.metrics.listen().map_err(|e| e.to_string())?;
    service::start_server_log(args.log.as_deref(), &args.dir, "mdsd.log")?;
    service::await_address(control.addr.ip());
    // As without the file, the server makes itself a key: auth-node, which makes the file again, needs a master.
    let credentials = Credentials::load(&args.etc, &control.cluster).unwrap_or_else(|why| {
        tracing::error!(why, "key_file_not_read");
        Credentials::Open
    });
    tracing::info!(
        mds = control.id.0, cluster = control.cluster, addr = %control.addr,
        raft_addr = %control.raft_addr, password = !credentials.is_open(), version = env!("CARGO_PKG_VERSION"),
        "mdsd_begins"
    );
    let ring = RingConfig::new(format!("mds-{}", control.id), &args.dir, wire::framing);
    let mut config = MdsConfig::new(control.clone(), credentials);
    let dir = args.dir.clone();
    config.control_text = std::sync::Arc::new(move |control| shards::control::text(Some(&dir), control));
    config.foundation = control::read_foundation(&args.dir)?;
    config.first_encrypt = Some(!config.control.plain);
    config.license_makers = license_makers(&args.etc)?;
    config.slow_request = Duration::from_millis(args.slow_request_ms);
    config.memory_bytes = shards::host::resident_bytes;
    config.host = shards::host::host_name();
    // The quorum must not depend on this file.
    config.location = read_location(&args.etc).unwrap_or_else(|why| {
        tracing::error!(why, "location_not_read");
        String::new()
    });
    config.cpu_time = shards::host::cpu_time;
    shards::closer::start();
    config.mds_list = discovery::mds_list::Writer::start(&args.etc, &control.cluster);
    let exporter = metrics::Exporter::start();
    config.exporter = exporter.clone();
    let shard =
        ring::spawn(ring, move || MdsNode::new(config)).map_err(|e| format!("starting a thread: {e}"))?;
    let mut published = if args.no_mdns { None } else { publish(&control) };
    let mailbox = shard.mailbox();
    let ask = move |done: SyncSender<_>| mailbox.send(MetricsRequest::Figures(done));
    let labels = vec![("cluster", control.cluster.clone()), ("mds", control.id.to_string())];
    let scrape = ask.clone();
    exporter.set_source(labels, Box::new(move |timeout| metrics::asking(timeout, &scrape)));
    let mailbox = shard.mailbox();
    exporter.set_discovery(move |timeout| {
        let known = metrics::asking(timeout, |done| mailbox.send(MetricsRequest::Targets(done)));
        known.unwrap_or(metrics::Discovery::NotKnown)
    });
    exporter.open(door);
    let mailbox = shard.mailbox();
    ServiceManager::at_termination(move || mailbox.shutdown());
    let mut manager = ServiceManager::of_this_process();
    // The server listens before it has read its log, but answers nothing until then.
    let mut has_read_log = false;
    let mut looked_at = Instant::now();
    while !shard.is_finished() {
        has_read_log = has_read_log || metrics::asking(ANSWER_WITHIN, &ask).is_some();
        let pulse = shard.pulse();
        manager.check(&[Pulse { serves: pulse.serves && has_read_log, ..pulse }]);
        if looked_at.elapsed() >= LOOK_AFTER_MDNS {
            looked_at = Instant::now();
            match &mut published {
                None if !args.no_mdns => published = publish(&control),
                None => {}
                Some(published) => {
                    let _ = published.look_after().inspect_err(|why| tracing::warn!(why, "not_published"));
                }
            }
        }
        std::thread::sleep(Duration::from_millis(50));
    }
    shard.join().map_err(|e| e.to_string())
}

/// The location of this host; empty if it has none.
pub fn read_location(etc: &Path) -> Result<String, String> {
    let file = shards::input::TextFile::read_or_empty(&etc.join("location"))?;
    Ok(file.value(|text| wire::check_location(text).map(|()| text.to_string()))?.unwrap_or_default())
}

/// The public keys of those whose licenses are accepted: 64 hexadecimal digits on each line of ETC/license-makers; `#`
/// begins a comment. Without the file no license is accepted.
fn license_makers(etc: &Path) -> Result<Vec<[u8; 32]>, String> {
    shards::input::TextFile::read_or_empty(&etc.join("license-makers"))?.hex_keys()
}

/// Announces the server on the network of its address until dropped. Without this the cluster works, but has to be
/// found in other ways.
fn publish(control: &MdsControl) -> Option<Published> {
    if control.addr.ip().is_loopback() {
        return None;
    }
    let (cluster, uuid) = (&control.cluster, &control.uuid);
    let published = Published::new(&Card { cluster, mds: control.id.0, uuid, addr: control.addr });
    published.inspect_err(|why| tracing::warn!(why, "not_published")).ok()
}

fn lock(dir: &Path) -> Result<Flock<File>, String> {
    let path = dir.join("lock");
    control::lock(dir)?.ok_or_else(|| {
        format!(
            "another pstorage-mdsd runs in this directory (it holds {}): stop that one first",
            path.display()
        )
    })
}
