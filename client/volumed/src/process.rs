//! A serving process from its start to its end. The first one locks the directory and binds the sockets, and each later
//! one gets them from the supervisor.
//!
//! The sockets are bound before the cluster is reached, so a guest that starts early waits for its disk.

use super::disk::Host;
use super::kept::Kept;
use super::quarantine::Quarantine;
use super::records::Recorder;
use super::report::Reporter;
use super::store::Store;
use super::table::Table;
use super::{PROGRAM, control, identity, spawn, ublk_queues};
use crate::error::{Error, Result, at};
use crate::program::Arguments;
use clap::Parser;
use client::data::DRAIN_TIMEOUT;
use client::takeover_log::TakeoverLog;
use client::wait::{FOREVER, OnNoSpace, Termination};
use client::{ClientConfig, Cluster, adoption, setup};
use nix::sys::signal::Signal;
use nix::sys::stat::Mode;
use shards::service::ServiceManager;
use shards::supervisor::{self, Link};
use std::ffi::OsString;
use std::fs::File;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, Instant};
use wire::auth::Credentials;

// Names of the files that the supervisor keeps. A disk's socket is kept under its path.
const LOCK: &str = "lock";
const CONTROL: &str = "control";
const TAKEOVER_LOG: &str = "ledger";

/// How long a predecessor's leases wait for guests whose processes are not known: as long as without a successor.
const INHERIT_FOR: Duration = Duration::from_secs(10);

pub fn serve() -> ExitCode {
    // First of all, so that every thread inherits it.
    shards::host::join_io_path();
    let termination = Termination::watch();
    // If the supervisor has died before this, the link is closed.
    let _ = nix::sys::prctl::set_pdeathsig(Signal::SIGKILL);
    let _ = nix::sys::prctl::set_name(c"pstorage-volumed");
    nix::sys::stat::umask(Mode::from_bits_truncate(0o077));
    // Unwinding would fail the requests in progress. A successor serves them instead.
    std::panic::set_hook(Box::new(|panic| {
        tracing::error!(%panic, "panicked");
        std::process::abort();
    }));
    let told =
        Link::to_supervisor().and_then(|link| Ok((link.wait_for("start")?, link.receive_kept()?, link)));
    let Ok((start, kept, link)) = told else {
        eprintln!("{PROGRAM}: only its supervisor starts this program with {}", supervisor::SERVE);
        return ExitCode::FAILURE;
    };
    let ([reason, _, words @ ..], link) = (&start.words[..], Arc::new(link)) else {
        return ExitCode::FAILURE;
    };
    let is_first = kept.is_empty();
    let ended = Arguments::try_parse_from(words).map_err(Error::Arguments).and_then(|arguments| {
        shards::service::start_log(None, "info").map_err(Error::Host)?;
        let kept = if reason == "upgrade" { prepare(&arguments, kept, &link)? } else { kept };
        run(arguments, link.clone(), kept, is_first, termination)
    });
    let Err(why) = ended else { return ExitCode::SUCCESS };
    eprintln!("{PROGRAM}: {why}");
    link.say("failed", &why.to_string());
    ExitCode::from(if is_first { 1 } else { supervisor::TRY_AGAIN })
}

/// Shows that this program can serve, while the old one still does. Returns when that one has exited.
fn prepare(arguments: &Arguments, kept: Vec<(OsString, File)>, link: &Link) -> Result<Vec<(OsString, File)>> {
    for (_, takeover_log) in kept.into_iter().filter(|(name, _)| name == TAKEOVER_LOG) {
        TakeoverLog::check(&takeover_log)?;
    }
    Store::new(&arguments.dir(), &arguments.cluster).load()?;
    let probe =
        Cluster::connect(setup::load(&arguments.etc, &arguments.cluster).map_err(Error::Configuration)?)?;
    let _ = probe.close(); // Nothing was written, and the session expires by itself.
    link.say("prepared", "");
    let told = link.receive_kept().and_then(|kept| link.wait_for("go").map(|_| kept));
    told.map_err(Error::NoSupervisor)
}

fn run(
    arguments: Arguments,
    link: Arc<Link>,
    kept: Vec<(OsString, File)>,
    is_first: bool,
    termination: Termination,
) -> Result {
    let credentials = Credentials::load(&arguments.etc, &arguments.cluster).map_err(Error::Configuration)?;
    arguments.metrics.check()?;
    let dir = std::path::absolute(arguments.dir()).map_err(at(&arguments.dir()))?;
    shards::host::create_public_dir(&dir)?;
    // Dropping it would end the guests' connections, which a process that fails to start leaves to the next one.
    let kept: &Kept = Box::leak(Box::new(Kept::new(link.clone(), kept)));
    let _lock = kept.take_or_keep(LOCK, || lock_directory(&dir))?;
    let door = if is_first { arguments.metrics.listen()? } else { None };
    let store = Store::new(&dir, &arguments.cluster);
    let attachments = store.load()?.into_iter().filter(|one| !one.is_left_over()).collect();
    let commands = kept.take_or_keep(CONTROL, || Ok(OwnedFd::from(control::listen(&dir)?).into()))?;
    let takeover_log = open_takeover_log(kept)?;

    let name = identity(&dir.metadata().map_err(at(&dir))?);
    let quarantine = Quarantine::open(&dir).map_err(at(&dir))?;
    let host = Arc::new(Host::new(dir, &arguments.cluster, kept, quarantine, arguments.threads()));
    let (reporter, events) = Reporter::new();
    let (recorder, requests) = Recorder::new();
    let table =
        Arc::new(Table::new(&arguments.cluster, store, attachments, host.clone(), events.clone(), requests)?);
    host.kept.forget_the_rest();
    termination.defer();
    control::serve(UnixListener::from(OwnedFd::from(commands)), table.clone())?;
    recorder.start(table.clone(), host.clone())?;
    let exporter = metrics::Exporter::start();
    reporter.start(table.clone(), host.clone(), &arguments, exporter.clone(), door)?;
    link.say("serving", &name);
    ServiceManager::of_this_process().check(&[]);
    tracing::info!(
        pid = std::process::id(),
        version = env!("CARGO_PKG_VERSION"),
        disks = table.disks().len(),
        "serving"
    );

    // Acknowledged writes are durable, and the successor finds the others in the guests' queues: an upgrade saves nothing.
    let told = link.clone();
    spawn("hand-over", move || {
        if told.wait_for("hand-over").is_ok() {
            let busy = kept.connections.hand_over(DRAIN_TIMEOUT);
            if busy > 0 {
                tracing::warn!(
                    busy,
                    "connections_not_handed_over: their clients neither send nor read, and must reconnect"
                );
            }
            ublk_queues::prepare_exit();
            std::process::exit(supervisor::HANDED_OVER.into());
        }
    })?;
    let (connecting, disks) = (host.clone(), table.clone());
    spawn("connect", move || {
        if let Err(why) =
            connect(&arguments, credentials, takeover_log, &connecting, &disks, events, exporter)
        {
            eprintln!("{PROGRAM}: {why}");
            link.say("failed", &why.to_string());
            std::process::exit(if is_first { 1 } else { supervisor::TRY_AGAIN.into() });
        }
        std::thread::sleep(INHERIT_FOR);
        connecting.disinherit_unless(|file| disks.disks().iter().any(|disk| disk.attachment.file() == file));
        disks
            .disks()
            .iter()
            .filter(|disk| !disk.may_have_guest())
            .filter_map(|disk| disk.volume())
            .for_each(|volume| volume.disinherit());
        tracing::info!("takeover_ended");
    })?;

    termination.wait();
    ublk_queues::interrupt_commands();
    let is_kept = table.stop();
    ublk_queues::prepare_exit();
    // An open session keeps the disks for the guests' next daemon.
    match (is_kept, host.cluster()) {
        (false, Some(cluster)) => Ok(cluster.clone().close()?),
        _ => Ok(()),
    }
}

/// The supervisor shares the lock, so it lasts until both have exited.
fn lock_directory(dir: &Path) -> Result<File> {
    let (file, began) = (shards::host::open_lock(dir).map_err(at(dir))?, Instant::now());
    while file.try_lock().is_err() {
        if began.elapsed() > Duration::from_secs(3) {
            return Err(Error::DirectoryInUse(dir.into()));
        }
        std::thread::sleep(Duration::from_millis(10));
    }
    Ok(file)
}

/// The predecessor's takeover log if its session can be adopted, and else a new one.
fn open_takeover_log(kept: &Kept) -> Result<TakeoverLog> {
    let inherited = kept.take(TAKEOVER_LOG).and_then(|file| TakeoverLog::open(file).ok());
    if let Some(takeover_log) = inherited.filter(|takeover_log| adoption::servers(takeover_log).is_some()) {
        return Ok(takeover_log);
    }
    let made = TakeoverLog::new().and_then(|takeover_log| {
        takeover_log.file().map(|file| kept.keep(TAKEOVER_LOG, &file)).map(|()| takeover_log)
    });
    made.map_err(at(Path::new(TAKEOVER_LOG)))
}

/// Returns when the cluster is reached, however long that takes.
fn connect(
    arguments: &Arguments,
    credentials: Credentials,
    takeover_log: TakeoverLog,
    host: &Host,
    table: &Table,
    events: super::report::Events,
    exporter: metrics::Exporter,
) -> Result {
    let mut config = match adoption::servers(&takeover_log) {
        // Discovery can take seconds, and the predecessor knew the servers.
        Some(servers) => ClientConfig::new(&arguments.cluster, credentials, servers),
        None => {
            setup::load_within(&arguments.etc, &arguments.cluster, FOREVER).map_err(Error::Configuration)?
        }
    };
    (config.host, config.mount_point, config.io_timeout) = (host.name.clone(), host.daemon.clone(), FOREVER);
    let keyring = client::keys::Keyring::on_host(&arguments.etc, &arguments.cluster);
    let etc = arguments.etc.clone();
    let prepare = move |core: client::ClientCore| {
        let core = core.with_keys(keyring).with_mds_list(&etc).with_exporter(exporter).awaiting_handovers();
        core.on_no_space(OnNoSpace::Wait).on_volume_counts(events.on_counts())
    };
    let (cluster, leases) = adoption::connect(config, takeover_log, prepare)?;
    tracing::info!(inherited_leases = leases.len(), "cluster_reached");
    if let Some(identity) = cluster.cluster_info()?.id {
        table.belongs_to(identity)?;
    }
    host.connected(cluster, leases);
    Ok(())
}
