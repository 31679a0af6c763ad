//! A serving process, which the mount's supervisor starts: the first one mounts, and each later one takes over.

use super::busy_files::{self, BusyFiles};
use super::{Args, Mounted, explain, parse_options};
use crate::call::Takeover;
use crate::fuse::{self, Connection, MountOptions, MountPoint, StandIn};
use crate::takeover_log::TakeoverLog;
use crate::{Call, ClientConfig, Cluster, wait};
use clap::Parser;
use nix::sys::signal::Signal;
use shards::supervisor::{self, DEVICE, Link, Message};
use std::ffi::OsStr;
use std::fs::File;
use std::io::Write;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::Path;
use std::process::ExitCode;
use std::sync::mpsc::{Receiver, SyncSender, channel};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use wire::FileId;

// Names of the files that the supervisor keeps.
const TAKEOVER_LOG: &str = "ledger";
const CACHE: &str = "cache";
/// After a signal the process ends within this time, whatever it waits for. With `writeback` it may have acknowledged data
/// that is not durable, and takes most of the 90 s that systemd allows.
const END_WITHIN: Duration = Duration::from_secs(12);
const END_WRITEBACK_WITHIN: Duration = Duration::from_secs(75);

/// A client that keeps a takeover log, and the files whose pages it has found outdated.
pub(super) struct Client {
    pub cluster: Cluster,
    pub takeover_log: Arc<TakeoverLog>,
    pub exporter: metrics::Exporter,
    busy_files: Arc<Mutex<BusyFiles>>,
    lost_files: Receiver<FileId>,
}

/// Why a process could not take over.
enum Failure {
    /// The next one may succeed.
    Passing(String),
    /// The mount ends.
    Final(String),
}

impl<T: ToString> From<T> for Failure {
    fn from(why: T) -> Failure {
        Failure::Passing(why.to_string())
    }
}

pub(super) fn main() -> ExitCode {
    // If the supervisor has died before this, the link is closed.
    let _ = nix::sys::prctl::set_pdeathsig(Signal::SIGKILL);
    let _ = nix::sys::prctl::set_name(c"pstorage-mount");
    // Before any thread starts: threads inherit the mask, and only the one that waits gets the signal.
    shards::host::block_termination_signals();
    // When memory runs out, others should end first, as with the servers. Without root rights this changes nothing.
    let _ = std::fs::write("/proc/self/oom_score_adj", "-800");
    // Unwinding would answer the requests in progress with EIO. A successor serves them instead.
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        tracing::error!(%panic, "panicked");
        report(panic);
        std::process::abort();
    }));
    let told =
        Link::to_supervisor().and_then(|link| Ok((link.wait_for("start")?, link.wait_for("files")?, link)));
    let Ok((start, kept, link)) = told else {
        return super::fail("only the supervisor of a mount starts this program with --serve");
    };
    let link = Arc::new(link);
    let [reason, directory, words @ ..] = &start.words[..] else { return ExitCode::FAILURE };
    let args = Args::try_parse_from(words).map_err(|e| e.to_string());
    if reason == "mount" {
        let is_daemon = args.as_ref().is_ok_and(|args| args.daemon);
        let ended = args.and_then(|args| super::run(&args, &link));
        return ended.map_or_else(|why| super::fail_mount(is_daemon, &why), |()| ExitCode::SUCCESS);
    }
    let ended = args.map_err(Failure::from);
    let ended =
        ended.and_then(|args| take_over(args, Path::new(directory), reason == "upgrade", kept, &link));
    let (why, status) = match ended {
        Ok(()) => return ExitCode::SUCCESS,
        Err(Failure::Passing(why)) => (why, supervisor::TRY_AGAIN),
        Err(Failure::Final(why)) => (why, 1),
    };
    tracing::error!(why, "mount_failed");
    link.say("failed", &why);
    ExitCode::from(status)
}

/// `directory`: where the mount's command was given. It is not entered: it may lie on the mount itself.
fn take_over(
    mut args: Args,
    directory: &Path,
    is_upgrade: bool,
    kept: Message,
    link: &Arc<Link>,
) -> Result<(), Failure> {
    args.etc = directory.join(&args.etc);
    args.cache = args.cache.map(|cache| directory.join(cache));
    let mut options = parse_options(&args)?;
    let log = options.log.as_ref().map(|log| directory.join(log));
    let level = options.log_level.unwrap_or("info");
    // No mount ends for want of its log.
    shards::service::start_log(log.as_deref(), level).or_else(|_| shards::service::start_log(None, level))?;
    let mut kept: Vec<_> = kept.words.into_iter().zip(kept.files).collect();
    let mut take = |name: &str| -> Vec<File> {
        kept.extract_if(.., |(of, _)| *of == name).map(|(_, file)| file).collect()
    };
    let (takeover_log, cache) =
        (take(TAKEOVER_LOG).pop().ok_or("the supervisor has no takeover log")?, take(CACHE).pop());
    let devices: Vec<OwnedFd> = take(DEVICE).into_iter().map(OwnedFd::from).collect();
    TakeoverLog::check(&takeover_log)?;
    let mut config = match is_upgrade {
        true => prepare(&args, link)?,
        // Discovery can take seconds, and the predecessor knew the servers.
        false => ClientConfig::new(
            &args.cluster,
            wire::auth::Credentials::load(&args.etc, &args.cluster)?,
            Vec::new(),
        ),
    };
    let takeover_log = Arc::new(TakeoverLog::open(takeover_log)?);
    let known = crate::adoption::servers(&takeover_log)
        .ok_or_else(|| Failure::Final("the mount has left no session to continue".into()))?;
    let (connection, root) = Connection::inherit(&takeover_log, devices).map_err(Failure::Final)?;
    let mounted = watch_signals(&connection.place.dir, Some(connection.place.clone()), &options);
    let stand_in = StandIn::start(&connection, &takeover_log)?;
    config.mds = wire::mds_api::mds_to_try(&known, &config.mds);
    // A successor that gave up would fail all open files.
    (config.host, config.start_timeout) = (shards::host::host_name(), wait::FOREVER);
    // The supervisor's descriptor holds the lock of the cache file, whatever its name is by now.
    options.cache = options.cache.filter(|_| cache.is_some());
    configure(&mut config, &args, &options, &connection.place.dir);
    if let Some(((shown, used), file)) = options.cache.as_mut().zip(config.cache.as_mut()).zip(cache.as_ref())
    {
        (used.path, used.bytes) = (format!("/proc/self/fd/{}", file.as_raw_fd()), file.metadata()?.len());
        shown.path = std::fs::read_link(&used.path)?.display().to_string();
    }
    let client = connect(&config, &options, root, takeover_log, &args.etc)?;
    let adopted = client.cluster.call(|done| Call::Takeover(Takeover::Adopt { done }));
    let (cluster, dir, metrics) = (client.cluster.clone(), connection.place.dir.clone(), options.metrics);
    let session = adopted.map_err(|why| why.to_string()).and_then(|()| {
        stand_in.end(&connection)?;
        let mut mounted = mounted.lock().expect("no panic under this lock");
        start(&client, connection, &options, &mut mounted).map_err(|why| why.to_string())
    });
    let session = session.inspect_err(|_| {
        std::mem::forget(cluster.clone()); // Closing it would end the session, which the next process needs.
    })?;
    export_metrics(&client, &args.cluster, &dir);
    let exporter = client.exporter.clone();
    std::thread::spawn(move || {
        // A predecessor that the kernel has not let go of yet still has the port.
        for _ in 0..60 {
            match metrics.listen() {
                Ok(door) => return exporter.open(door),
                Err(error) => tracing::warn!(%error, "metrics_not_served"),
            }
            std::thread::sleep(Duration::from_secs(1));
        }
    });
    tracing::info!(pid = std::process::id(), version = env!("CARGO_PKG_VERSION"), "took_over");
    serve(client, session, &mounted, link).map_err(Failure::Final)
}

/// Shows that this program can use the cluster, while the old one still serves. Returns when that one has exited.
fn prepare(args: &Args, link: &Link) -> Result<ClientConfig, String> {
    let config = crate::setup::load(&args.etc, &args.cluster)?;
    let probe = Cluster::connect(config.clone()).map_err(|e| explain(&config, &e))?;
    let _ = probe.close(); // Nothing was written, and the session expires by itself.
    link.say("prepared", "");
    link.wait_for("go").map_err(|e| format!("the supervisor has exited: {e}"))?;
    Ok(config)
}

pub(super) fn configure(config: &mut ClientConfig, args: &Args, options: &MountOptions, dir: &Path) {
    config.mount_point = dir.display().to_string();
    if let Some(seconds) = options.timeout_s {
        config.io_timeout = Duration::from_secs(seconds);
    }
    config.slow_request = Duration::from_millis(options.slow_request_ms.unwrap_or(args.slow_request_ms));
    config.cache = options.cache.clone();
}

pub(super) fn connect(
    config: &ClientConfig,
    options: &MountOptions,
    root: FileId,
    takeover_log: Arc<TakeoverLog>,
    etc: &std::path::Path,
) -> Result<Client, String> {
    let (lost, lost_files) = channel::<FileId>();
    let (tell_lost, kept) = (Box::new(move |file| lost.send(file).unwrap_or_default()), takeover_log.clone());
    let keyring = crate::keys::Keyring::on_host(etc, &config.cluster);
    let etc = etc.to_path_buf();
    let (open_wait, hands_over) = (options.open_wait(), options.hands_over);
    let exporter = metrics::Exporter::start();
    let of_core = exporter.clone();
    let busy_files = Arc::new(Mutex::new(BusyFiles::default()));
    let counted = busy_files.clone();
    let count = move |interval, counts: Vec<_>| {
        counted.lock().expect("no panic under this lock").add(interval, &counts)
    };
    let cluster = Cluster::connect_with(config.clone(), move |core| {
        let core = core.with_exporter(of_core).on_volume_counts(Box::new(count));
        let core = core.on_lease_lost(tell_lost).with_root(root).with_open_wait(open_wait);
        core.with_handover(hands_over).with_keys(keyring).with_mds_list(&etc).with_takeover_log(kept)
    });
    Ok(Client {
        cluster: cluster.map_err(|e| explain(config, &e))?,
        takeover_log,
        exporter,
        busy_files,
        lost_files,
    })
}

/// Gives the supervisor what a successor needs. `cache`: the locked file of the read cache.
pub(super) fn leave_with_supervisor(
    link: &Link,
    takeover_log: &TakeoverLog,
    connection: &Connection,
    cache: Option<&File>,
) -> std::io::Result<()> {
    let takeover_log = takeover_log.file()?;
    let (mut names, mut files) = (vec![OsStr::new(TAKEOVER_LOG)], vec![takeover_log.as_raw_fd()]);
    let devices = connection.devices.iter().map(|device| (DEVICE, device.as_raw_fd()));
    for (name, file) in devices.chain(cache.map(|cache| (CACHE, cache.as_raw_fd()))) {
        names.push(name.as_ref());
        files.push(file);
    }
    link.send("files", &names, &files)
}

/// Begins to serve the kernel.
pub(super) fn start(
    client: &Client,
    connection: Connection,
    options: &MountOptions,

    mounted: &mut Option<(Cluster, MountPoint)>,
) -> std::io::Result<fuse::Mounted> {
    let session = fuse::serve(&client.cluster, connection, options, Some(client.takeover_log.clone()))?;
    *mounted = Some((client.cluster.clone(), session.place.clone()));
    Ok(session)
}

pub(super) fn export_metrics(client: &Client, name: &str, dir: &Path) {
    let labels = vec![("cluster", name.to_string()), ("mount", dir.display().to_string())];
    let cluster = client.cluster.clone();
    let ask = move |done: SyncSender<_>| {
        cluster.submit(Call::Stats { done: Box::new(move |stats| drop(done.send(stats))) });
    };
    let files = client.busy_files.clone();
    let source = move |timeout| {
        let mut figures = crate::figures(&metrics::asking(timeout, &ask)?.ok()?);
        let totals = files.lock().expect("no panic under this lock").totals();
        busy_files::add_to_figures(&totals, &mut figures);
        Some(figures)
    };
    client.exporter.set_source(labels, Box::new(source));
}

/// Serves until the cluster is unmounted, or exits after a handover.
pub(super) fn serve(
    client: Client,
    session: fuse::Mounted,
    mounted: &Mounted,
    link: &Arc<Link>,
) -> Result<(), String> {
    let (Client { cluster, lost_files, .. }, pages, dir) =
        (client, session.pages(), session.place.dir.clone());
    std::thread::spawn(move || lost_files.iter().for_each(|file| pages.forget(file)));
    link.say("serving", session.place.device());
    let (handover, link, shared) = (session.handover(), link.clone(), mounted.clone());
    std::thread::spawn(move || {
        while link.wait_for("hand-over").is_ok() {
            let mounted = shared.lock().expect("no panic under this lock");
            match mounted
                .as_ref()
                .map_or(Err("the mount is being ended".into()), |(cluster, _)| handover.run(cluster))
            {
                Ok(()) => {
                    tracing::info!("handed_over");
                    std::process::exit(supervisor::HANDED_OVER.into());
                }
                Err(why) => link.say("refused", &why),
            }
        }
    });
    session.wait();
    // Locked for good: a signal must not unmount what is mounted there next.
    std::mem::forget(mounted.lock().expect("no panic under this lock"));
    tracing::info!(dir = %dir.display(), "unmounted");
    cluster.close().map_err(|e| e.to_string())
}

/// From now on SIGTERM and SIGINT unmount. `inherited`: the mount that this process is about to take over.
pub(super) fn watch_signals(dir: &Path, inherited: Option<MountPoint>, options: &MountOptions) -> Mounted {
    let within = if options.writes_back { END_WRITEBACK_WITHIN } else { END_WITHIN };
    let mounted = Arc::new(Mutex::new(None));
    let (dir, shared) = (dir.to_path_buf(), mounted.clone());
    std::thread::spawn(move || unmount_on_signal(&dir, inherited, &shared, within));
    mounted
}

/// If files are still open, detaches the mount and gives their programs some time.
fn unmount_on_signal(dir: &Path, inherited: Option<MountPoint>, mounted: &Mounted, within: Duration) {
    shards::host::wait_for_termination();
    std::thread::spawn(move || wait::exit_after(within, 1));
    tracing::info!(dir = %dir.display(), "signal_received");
    // If nothing is served yet, this is held until the end, so that nothing will be.
    let mut mounted = mounted.lock().expect("no panic under this lock");
    let Some((cluster, place)) = mounted.take() else {
        if inherited.is_some_and(|place| place.is_ours()) {
            shards::fuse::detach(dir);
        }
        let _ = writeln!(std::io::stdout(), "a signal stopped the program before the cluster was mounted");
        std::process::exit(1);
    };
    if place.is_ours() && shards::fuse::unmount(dir) {
        return;
    }
    drop(mounted); // `serve` ends when the programs have closed their files.
    std::thread::sleep(Duration::from_secs(5));
    let closed = cluster.close();
    tracing::warn!(dir = %dir.display(), ?closed, "still_busy_ending_anyway");
    std::process::exit(1);
}
