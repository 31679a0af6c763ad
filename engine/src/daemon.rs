//! `pstorage-csd`: runs one chunk server, with a thread per shard, in the directory that `make-cs` created.

use crate::budget::Budget;
use crate::control::{self, CsControl, LoadError};
use crate::disk_time::DiskTime;
use crate::memory::{Caches, HostMemory};
use crate::ports::Ports;
use crate::store::StoreConfig;
use crate::{CsShard, CsShardConfig, HeartbeatBoard, ShardMessage, cores};
use clap::Parser;
use metrics::Figures;
use shards::input;
use shards::ring::{self, Mailbox, RingConfig, RunningShard};
use shards::service::{self, ServiceManager};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::mpsc::SyncSender;
use std::time::{Duration, Instant};
use wire::ShardIndex;
use wire::auth::Credentials;
use wire::level::Feature;

/// For a directory that must be migrated first. The systemd unit counts it as a failure, and does not restart the server.
const TOO_OLD_STATUS: u8 = 4;
/// Memory for disk transfers of all shards together.
const ARENA_BYTES: usize = 64 << 20;
/// The metadata servers or DNS may come much later. Failures this far apart never reach the start limit of the unit.
const DISCOVER_WITHIN: Duration = Duration::from_secs(35);
/// A server that the cluster refuses exits sooner than this, and must leave its control file as it is.
const ADMITTED_AFTER: Duration = Duration::from_secs(60);
/// Pause after the control file could not be written.
const RECORD_RETRY: Duration = Duration::from_secs(5);
const CHECK_SPACE_EVERY: Duration = Duration::from_secs(2);
const CHECK_MEMORY_EVERY: Duration = Duration::from_secs(5);

/// Chunk server of a pstorage cluster. Ends cleanly on SIGTERM.
///
/// Example: pstorage-csd -r /pstorage/pcs1-cs
#[derive(Parser)]
#[command(version)]
struct Args {
    /// Directory of the server, created by 'pstorage -c CLUSTER make-cs'.
    #[arg(short = 'r', long = "repository", value_name = "DIR")]
    dir: PathBuf,
    /// Directory of keys and settings.
    #[arg(long, value_name = "DIR", env = "PSTORAGE_ETC", default_value = "/etc/pstorage")]
    etc: PathBuf,
    /// Log file; '-' is standard error. [default: DIR/logs/csd.log]
    #[arg(long, value_name = "FILE")]
    log: Option<PathBuf>,
    /// Stop using a replica for a while if it has been many times slower than the others for this many milliseconds.
    #[arg(long, default_value_t = 10_000, value_parser = input::milliseconds(100..=u64::MAX))]
    slow_ms: u64,
    /// Log requests that take longer than this many milliseconds, with a latency breakdown.
    #[arg(long, value_name = "MS", env = "PSTORAGE_SLOW_REQUEST_MS", default_value_t = 1000,
          value_parser = input::milliseconds(0..=u64::MAX))]
    slow_request_ms: u64,
    /// Writes of this many KiB or more leave the primary only once: its secondaries pass them on to one another.
    #[arg(long, value_name = "KIB", env = "PSTORAGE_CHAIN_KIB", default_value_t = 256,
          value_parser = |s: &str| input::size_in(s, 1 << 10).map(|kib| kib as usize))]
    chain_kib: usize,
    /// Start although data is missing that the cluster knows was here (an old copy, or a disk that lost confirmed
    /// writes). Files may revert to older contents. Only for servers that hold the last copy of something.
    #[arg(long)]
    accept_loss: bool,
    #[command(flatten)]
    metrics: metrics::Options,
}

pub fn main() -> ExitCode {
    if let Some(status) = shards::closer::was_companion() {
        return status;
    }
    // Before any thread starts, so that all inherit it and only the thread that waits for SIGTERM gets it.
    shards::host::block_termination_signals();
    shards::host::join_io_path();
    let args = shards::output::parse_arguments(std::env::args_os(), Args::try_parse_from)
        .unwrap_or_else(|error| error.exit());
    match control::load(&args.dir).map(|_| run(&args)) {
        Ok(Ok(())) => ExitCode::SUCCESS,
        Ok(Err(why)) | Err(LoadError::Unreadable(why)) => {
            tracing::error!(why, "csd_ends");
            service::ended("pstorage-csd", &args.dir, &why)
        }
        Err(too_old @ LoadError::TooOld { .. }) => {
            service::ended("pstorage-csd", &args.dir, &too_old.to_string());
            TOO_OLD_STATUS.into()
        }
    }
}

fn run(args: &Args) -> Result<(), String> {
    let _lock = control::lock_for_server(&args.dir)?;
    crate::ballast::FOR_START.release_if_full(&args.dir);
    // Read it again: configure-cs may have replaced it before this process held the lock.
    let mut control = control::load(&args.dir)?;
    let door = args.metrics.listen().map_err(|e| e.to_string())?;
    service::start_server_log(args.log.as_deref(), &args.dir, "csd.log")?;
    service::await_address(control.ip);
    let mds = service::retry_at_boot(DISCOVER_WITHIN, || discovery::mds_of(&args.etc, &control.cluster));
    let mds = mds.map_err(|e| e.to_string())?;
    let credentials = Credentials::load(&args.etc, &control.cluster)?;
    require_key(&args.dir, &mut control, &credentials)?;
    let location = control.location.clone().map_or_else(|| read_location(&args.etc), Ok)?;
    let mut made = check_made(&args.dir, &control)?;
    crate::capacity::fit(&args.dir, &mut control)?;
    crate::map_cache::make_copies(&args.dir, &control);
    let mut record_host_at = follow_host(args, &mut control).then(|| Instant::now() + ADMITTED_AFTER);
    let incarnation = next_incarnation(&args.dir, args.accept_loss)?;
    tracing::info!(
        cs = control.id.0,
        cluster = control.cluster,
        shards = control.shards,
        incarnation,
        "csd_begins"
    );
    shards::closer::start();
    let mut running: Vec<RunningShard<ShardMessage>> = Vec::new();
    let disk_time = DiskTime::default();
    let budget = control.max_shard_bytes.map(|_| Budget::new(control.capacity_bytes, control.shards));
    let heartbeats = HeartbeatBoard::of(control.shards);
    let is_flash = shards::device::Device::below(&args.dir).is_flash();
    let pinned = cores::of_shards(&control.cores, &cores::usable(&control.cores), control.shards);
    let ports = Some(Ports::new(&args.dir, &args.etc, &control));
    let memory = HostMemory::read(&args.etc).unwrap_or_else(|why| {
        tracing::warn!(%why, "memory_budget_unreadable: the default applies");
        HostMemory::by_default(&args.etc)
    });
    let mut caches = memory.caches_of(&control);
    let mut mds_list = discovery::mds_list::Writer::start(&args.etc, &control.cluster);
    let exporter = metrics::Exporter::start();
    for shard in 0..control.shards {
        let config = shard_config(args, &control, &mds, &credentials, &location, incarnation, shard);
        let config = CsShardConfig {
            budget: budget.clone(),
            heartbeats: heartbeats.clone(),
            ports: ports.clone(),
            store: StoreConfig { is_flash, ..control.store_config(shard, caches) },
            ..config
        };
        let core = pinned.as_ref().map(|cores| cores[usize::from(shard)]);
        let mut ring = RingConfig::new(format!("cs-{}.{shard}", control.id), &args.dir, wire::framing);
        ring.short_events = true;
        ring.arena_bytes = (ARENA_BYTES / usize::from(control.shards)).clamp(4 << 20, 16 << 20);
        let disk_time = disk_time.clone();
        // Only the first shard writes the file.
        let mds_list = std::mem::take(&mut mds_list);
        let exporter = exporter.clone();
        let make = move || {
            core.into_iter().for_each(cores::pin);
            CsShard::new(config).sharing(disk_time).with_mds_list(mds_list).with_exporter(exporter)
        };
        // The shards compare their timestamps in `DiskTime`.
        let thread = match running.first() {
            Some(first) => ring::spawn_beside(&first.mailbox(), ring, make),
            None => ring::spawn(ring, make),
        };
        running.push(thread.map_err(|e| format!("starting a thread: {e}"))?);
    }
    let mailboxes: Vec<_> = running.iter().map(RunningShard::mailbox).collect();
    let first = mailboxes[0].clone();
    let report = move |drives| first.send(ShardMessage::Drives(Box::new(drives)));
    crate::drives::watch(&args.dir, control.journal_dir.as_deref(), report)
        .map_err(|e| format!("starting a thread: {e}"))?;
    let labels = vec![("cluster", control.cluster.clone()), ("cs", control.id.to_string())];
    let scraped = mailboxes.clone();
    exporter.set_source(labels, Box::new(move |timeout| look(&scraped, timeout)));
    exporter.open(door);
    ServiceManager::at_termination(move || mailboxes.iter().for_each(|m| m.shutdown()));
    // If a shard fails, the whole server stops: the cluster then notices it and uses other replicas.
    let mut manager = ServiceManager::of_this_process();
    let mut record_at = Instant::now();
    let mut check_space_at = Instant::now();
    let mut check_memory_at = Instant::now();
    loop {
        std::thread::sleep(Duration::from_millis(50));
        if control.cluster_info().level < wire::FeatureLevel::NEWEST
            && Instant::now() >= record_at
            && let Err(why) = control::record_cluster_info(&args.dir, &mut control)
        {
            tracing::warn!(why, "feature_level_not_recorded");
            record_at = Instant::now() + RECORD_RETRY;
        }
        if record_host_at.take_if(|at| Instant::now() >= *at).is_some()
            && let Err(why) = shards::control::write(&args.dir, &control)
        {
            tracing::warn!(why, "host_id_not_recorded");
        }
        let is_serving = running.iter().all(|shard| shard.pulse().serves);
        if is_serving && record_host_at.is_none() && Instant::now() >= check_space_at {
            check_space_at = Instant::now() + CHECK_SPACE_EVERY;
            follow_file_system(&args.dir, &mut control, &running);
        }
        if is_serving && Instant::now() >= check_memory_at {
            check_memory_at = Instant::now() + CHECK_MEMORY_EVERY;
            follow_memory(&args.etc, &control, &mut caches, &running);
        }
        manager.check(&running.iter().map(RunningShard::pulse).collect::<Vec<_>>());
        if !made && shard_marks(&args.dir, &control).all(|mark| mark.exists()) {
            let path = args.dir.join(MADE);
            ring::replace_file(&path, b"").map_err(shards::text::at(&path))?;
            made = true;
        }
        if let Some(ended) = running.iter().position(RunningShard::is_finished) {
            running.swap_remove(ended).join().map_err(|e| e.to_string())?;
            if running.is_empty() {
                return Ok(());
            }
        }
    }
}

fn follow_file_system(dir: &Path, control: &mut CsControl, running: &[RunningShard<ShardMessage>]) {
    crate::ballast::FOR_CHECKPOINT.release_if_full(dir);
    if let Err(error) = crate::ballast::restore(dir, control.capacity_bytes) {
        tracing::debug!(%error, "ballast_not_made");
    }
    // The shards report a file system whose size is unknown.
    let Ok(Some(larger)) = crate::capacity::growth(dir, control) else { return };
    // The file comes first, because a start refuses extents beyond its capacity.
    if let Err(why) = shards::control::write(dir, &larger) {
        return tracing::warn!(why, "capacity_not_fitted");
    }
    *control = larger;
    tracing::info!(control.capacity_bytes, "capacity_fitted");
    let shard_bytes = control.shard_capacity_bytes();
    for shard in running {
        shard.mailbox().send(ShardMessage::Grow { shard_bytes, server_bytes: control.capacity_bytes });
    }
}

/// The server's share changes when the host gets or loses a disk, or another budget. A file with an error changes nothing.
fn follow_memory(
    etc: &Path,
    control: &CsControl,
    caches: &mut Caches,
    running: &[RunningShard<ShardMessage>],
) {
    let Ok(now) = HostMemory::read(etc).map(|memory| memory.caches_of(control)) else { return };
    if std::mem::replace(caches, now) != now {
        tracing::info!(now.map_bytes, now.overlay_bytes, "caches_fitted");
        for shard in running {
            shard.mailbox().send(ShardMessage::LimitCaches(now.per_shard(control.shards)));
        }
    }
}

/// The metrics of all shards, within this time in total.
fn look(shards: &[Mailbox<ShardMessage>], timeout: Duration) -> Option<Figures> {
    let until = Instant::now() + timeout;
    let of_one = |shard: &Mailbox<ShardMessage>| {
        let ask = |done: SyncSender<_>| {
            shard.send(ShardMessage::Figures(Box::new(move |figures| drop(done.send(figures)))))
        };
        metrics::asking(until.saturating_duration_since(Instant::now()), ask)
    };
    let shards: Option<Vec<_>> = shards.iter().map(of_one).collect();
    Some(crate::figures(&shards?))
}

fn shard_config(
    args: &Args,
    control: &CsControl,
    mds: &[SocketAddr],
    credentials: &Credentials,
    location: &str,
    incarnation: u64,
    shard: u16,
) -> CsShardConfig {
    CsShardConfig {
        cluster: control.cluster.clone(),
        level: control.cluster_info().level,
        cluster_id: control.cluster_info().id,
        credentials: credentials.clone(),
        cs: control.id,
        shard: ShardIndex(shard),
        shards: control.shards,
        ip: control.ip,
        ports: None,
        mds: mds.to_vec(),
        incarnation,
        host_id: control.host_id,
        host: shards::host::host_name(),
        location: location.to_string(),
        tier: control.tier,
        flags: control.flags(),
        accepts_loss: args.accept_loss,
        store: control.store_config(shard, Caches::USUAL),
        budget: None,
        heartbeats: None,
        slow_after: Duration::from_millis(args.slow_ms),
        slow_request: Duration::from_millis(args.slow_request_ms),
        chain_from_bytes: args.chain_kib.saturating_mul(1024),
    }
}

/// This file says that all shards were created. From then on a missing shard is an error, and is never created again.
const MADE: &str = "shards-made";

/// The files that mark each shard as created.
fn shard_marks(dir: &Path, control: &CsControl) -> impl Iterator<Item = PathBuf> {
    (0..control.shards).map(move |shard| dir.join(CsControl::shard_dir(shard)).join("store"))
}

/// Whether all shards were created; an error if one of them is missing now. A server that has lost its chunks must not
/// start: the cluster relies on them, and an empty shard would answer reads with zeros.
fn check_made(dir: &Path, control: &CsControl) -> Result<bool, String> {
    let made = dir.join(MADE).exists();
    match shard_marks(dir, control).find(|mark| made && !mark.exists()) {
        Some(lost) => Err(format!(
            "{} is missing, although this server has stored data. Nothing was changed. Check that all its disks are \
             mounted; if the shard is lost, so is this server: replace it (replace-disk, or make-cs) and let the \
             cluster rebuild its replicas",
            lost.display()
        )),
        None => Ok(made),
    }
}

/// A disk may have been moved: the server takes the identity of the host that it runs on, so that the cluster sees
/// which replicas share a host. `control.json` keeps the identity for a host that has lost its file.
/// Returns whether `control` has changed.
fn follow_host(args: &Args, control: &mut CsControl) -> bool {
    let file = input::TextFile::read(&args.etc.join("host_id")).map_err(String::from);
    match file.and_then(|file| file.map(|file| file.hex_key()).transpose()) {
        Ok(Some(host_id)) if host_id != control.host_id => {
            tracing::warn!(
                "host_changed: this server was on another host; the cluster checks its failure domains"
            );
            control.host_id = host_id;
            return true;
        }
        Ok(_) => {}
        Err(why) => tracing::error!(why, "host_id_unreadable: this server counts as on its last host"),
    }
    false
}

/// Refuses to run without a key in a cluster that has one. A server that was made before that was recorded records it now.
fn require_key(dir: &Path, control: &mut CsControl, credentials: &Credentials) -> Result<(), String> {
    if control.needs_key && credentials.is_open() {
        let cluster = &control.cluster;
        return Err(format!(
            "this node is not authenticated: it has no key of cluster '{cluster}'. Run 'pstorage -c {cluster} auth-node'"
        ));
    }
    if !control.needs_key && !credentials.is_open() && control.feature_level.has(Feature::KeyRequired) {
        control.needs_key = true;
        // A full or read-only file system must not keep the server from serving what it has.
        if let Err(why) = shards::control::write(dir, control) {
            tracing::warn!(why, "key_requirement_not_recorded");
        }
    }
    Ok(())
}

/// Location of this host for failure domains; empty if not configured.
fn read_location(etc: &Path) -> Result<String, String> {
    let file = input::TextFile::read_or_empty(&etc.join("location"))?;
    Ok(file.value(|text| wire::check_location(text).map(|()| text.to_string()))?.unwrap_or_default())
}

/// Counts the starts of this server, so that the cluster can tell the latest. `is_copy`: the number may be too low.
fn next_incarnation(dir: &Path, is_copy: bool) -> Result<u64, String> {
    let path = dir.join("incarnation");
    let last = match shards::text::read_if_there(&path)? {
        Some(text) => input::number(&text).map_err(|_| {
            format!(
                "{} is damaged: it should hold the number of starts of this server. Write 1000000 into it, \
                 which is above all earlier numbers, and start the server again",
                path.display()
            )
        })?,
        None => 0,
    };
    let next = last + if is_copy { 1000 } else { 1 };
    ring::replace_file(&path, next.to_string().as_bytes()).map_err(shards::text::at(&path))?;
    Ok(next)
}
