//! `pstorage-mount`: mounts a cluster at a directory.
//!
//! Without `-f` the program starts itself again as a daemon (a new process with the same arguments, so that its command
//! line names the mount point), waits until that one has mounted, and passes on the result: exit status 0 when the
//! mount is ready, else the reason on standard error. The daemon ends when the mount is unmounted by whatever means,
//! after saving everything; SIGTERM unmounts.
//!
//! The daemon, or with `-f` the program itself, is the mount's supervisor ([`shards::supervisor`]). It starts the
//! processes that serve the mount ([`serving`]).
//!
//! Called `mount.fuse.pstorage` it is the helper of mount(8) for lines of `/etc/fstab`.

mod busy_files;
mod cgroup;
mod serving;
mod start;

use crate::fuse::{self, MountOption, MountOptions, MountPoint};
use crate::mount_helper::{self, Words};
use crate::takeover_log::TakeoverLog;
use crate::{CacheConfig, ClientConfig, ClientError, Cluster};
use clap::Parser;
use nix::fcntl::Flock;
use nix::sys::signal::{SigSet, Signal};
use shards::supervisor::{self, Link, READY};
use std::ffi::OsString;
use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::{FileExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use wire::{FileId, Status};

const EXAMPLES: &str = "Examples:
  pstorage-mount -c pcs1 /pstorage/pcs1
  pstorage-mount -c pcs1 /pstorage/pcs1 -o ro,log=/var/log/pcs1.log
With a read cache on a local SSD:
  pstorage-mount -c pcs1 /pstorage/pcs1 -C /ssd/pcs1.cache -R 20G
Only one directory of the cluster:
  pstorage-mount -c pcs1 /srv/vms --subdir /vms
Faster buffered writes; a crash loses the last ones, even after sync(1), unless fsync'd:
  pstorage-mount -c pcs1 /pstorage/pcs1 -o writeback
Serve an existing mount with this program from now on:
  pstorage-mount --upgrade /pstorage/pcs1
In /etc/fstab:
  pstorage://pcs1 /pstorage/pcs1 fuse.pstorage rw,nosuid,nodev,_netdev 0 0
  pstorage://pcs1/vms /srv/vms fuse.pstorage rw,nosuid,nodev,_netdev 0 0";

/// Mounts a pstorage cluster.
/// The process exits when the cluster is unmounted (umount DIR).
#[derive(Parser)]
#[command(
    name = "pstorage-mount",
    version,
    after_help = format!("{}\n\n{EXAMPLES}", fuse::options_help())
)]
struct Args {
    /// Name of the cluster. Not needed on a host with one cluster.
    #[arg(short = 'c', long = "cluster", env = "PSTORAGE_NAME", value_parser = wire::parse_cluster_name,
          required = false, required_unless_present = "upgrade", default_value_if("upgrade", "true", "any"))]
    cluster: String,
    /// Where to mount: an empty directory.
    dir: PathBuf,
    /// The directory of the cluster to mount; also '-o subdir=PATH'. [default: /]
    #[arg(long, value_name = "PATH", value_parser = fuse::subdirectory)]
    subdir: Option<String>,
    /// Directory of the configuration.
    #[arg(long, env = "PSTORAGE_ETC", default_value = "/etc/pstorage")]
    etc: PathBuf,
    /// Log file; its directory is created. [default: /var/log/pstorage/mount-CLUSTER-DIR.log; in the foreground, standard error]
    #[arg(short = 'l', long = "log")]
    log: Option<PathBuf>,
    /// Log more: the same as '-o loglevel=debug'.
    #[arg(short = 'v', long, action = clap::ArgAction::Count)]
    verbose: u8,
    /// Owner to show for all files instead of the stored one.
    #[arg(short = 'u', long = "user")]
    user: Option<String>,
    /// Group to show for all files instead of the stored one.
    #[arg(short = 'g', long = "group")]
    group: Option<String>,
    /// Permission bits, octal, to show for all files instead of the stored ones.
    #[arg(short = 'm', long = "mode")]
    mode: Option<String>,
    /// Read cache: a file on a local SSD, created if it does not exist.
    #[arg(short = 'C', long = "cache", value_name = "FILE")]
    cache: Option<PathBuf>,
    /// Size of the read cache in MB, or with a unit such as 20G. [default: as it is; for a new cache, half of the free
    /// space and at most 10G]
    #[arg(short = 'R', long = "cache-size", value_name = "SIZE_MB", value_parser = fuse::cache_mb)]
    cache_mb: Option<u64>,
    /// Log requests that take longer than this many milliseconds, with a latency breakdown; also '-o slow=MS'.
    #[arg(long, value_name = "MS", env = "PSTORAGE_SLOW_REQUEST_MS", default_value_t = 1000,
          value_parser = shards::input::milliseconds(0..=u64::MAX))]
    slow_request_ms: u64,
    /// Mount options, separated by commas; they are listed below.
    #[arg(short = 'o')]
    options: Vec<String>,
    /// Stay in the foreground.
    #[arg(short = 'f', long)]
    foreground: bool,
    /// Succeed if the same directory of the cluster is mounted at DIR already, with whatever options.
    #[arg(long, conflicts_with_all = ["foreground", "upgrade"])]
    if_needed: bool,
    /// Replace the process that serves the mount at DIR by this program. Open files stay open, and the options stay.
    #[arg(long, conflicts_with_all = ["options", "foreground", "subdir", "log", "user", "group", "mode", "cache", "cache_mb"])]
    upgrade: bool,
    /// Used by the program itself: report on standard output, then detach.
    #[arg(long, hide = true)]
    daemon: bool,
    /// Called by mount(8): the hosts of a cluster may start at the same time as this one.
    #[arg(long, hide = true)]
    patient: bool,
}

/// Where daemons write that were given no log.
const LOG_DIR: &str = "/var/log/pstorage";

/// What is being served. Locked while that begins: a signal finds nothing served, or a complete mount.
type Mounted = Arc<Mutex<Option<(Cluster, MountPoint)>>>;

pub fn main() -> ExitCode {
    let mut words: Vec<OsString> = std::env::args_os().collect();
    if words.len() == 2 && words[1] == supervisor::SERVE {
        return serving::main();
    }
    match mount_helper::words(&words) {
        Ok(Words::Own) => words = crate::setup::with_default_cluster::<Args>(words),
        Ok(Words::Mount(told)) => drop(words.splice(1.., std::iter::once("--patient".into()).chain(told))),
        Ok(Words::Fake) => return ExitCode::SUCCESS,
        Err(why) => return fail(&why),
    }
    let args = shards::output::parse_arguments(words.clone(), Args::try_parse_from)
        .unwrap_or_else(|error| error.exit());
    if args.upgrade {
        return supervisor::upgrade(&args.dir).map_or_else(
            |why| fail(&why),
            |pid| {
                println!(
                    "{} is served by version {} (process {pid})",
                    shards::output::one_line(&args.dir.to_string_lossy()),
                    env!("CARGO_PKG_VERSION")
                );
                ExitCode::SUCCESS
            },
        );
    }
    match parse_options(&args) {
        Ok(options) if options.remount => {
            return remount(&args.dir, &options).map_or_else(|why| fail(&why), |()| ExitCode::SUCCESS);
        }
        Ok(options) if args.cache_mb.is_some() && options.cache.is_none() && !args.daemon => {
            eprintln!("pstorage-mount: warning: -R without -C FILE: this mount has no read cache");
        }
        Ok(_) => {}
        Err(why) => return fail(&why),
    }
    if !args.foreground && !args.daemon {
        let is_needless = || args.if_needed && is_mounted(&args);
        if is_needless() {
            return ExitCode::SUCCESS;
        }
        return match start_daemon(&args, &words[1..]) {
            Ok(()) => ExitCode::SUCCESS,
            // Another command has mounted it meanwhile.
            Err(_) if is_needless() => ExitCode::SUCCESS,
            Err(why) => fail(&why),
        };
    }
    supervise(&args, &words).unwrap_or_else(|why| fail_mount(args.daemon, &why))
}

fn fail_mount(is_daemon: bool, why: &str) -> ExitCode {
    if !is_daemon {
        return fail(why);
    }
    // The parent passes it on; if the mount was ready already, the log has it.
    let _ = writeln!(std::io::stdout(), "{why}");
    tracing::error!(why, "mount_failed");
    ExitCode::FAILURE
}

fn fail(why: &str) -> ExitCode {
    eprintln!("pstorage-mount: {}", shards::output::one_line(why));
    ExitCode::FAILURE
}

/// `-o remount,…`: changes only what the kernel decides; the process keeps its own options.
fn remount(dir: &Path, options: &MountOptions) -> Result<(), String> {
    if dir.canonicalize().ok().and_then(|at| mounted_at(&at)).is_none() {
        return Err(format!("{} is not a mount of a cluster: nothing was changed", dir.display()));
    }
    let none = None::<&str>;
    nix::mount::mount(none, dir, none, options.remount_flags(), none)
        .map_err(|e| format!("can't change the mount at {}: {}", dir.display(), e.desc()))
}

/// The standard error of a daemon that was given no log; `None` if it can't be written.
fn open_default_log(cluster: &str, at: &Path) -> Option<File> {
    std::fs::create_dir_all(LOG_DIR).ok()?;
    let dashed = at.display().to_string().replace('/', "-");
    File::options().create(true).append(true).open(format!("{LOG_DIR}/mount-{cluster}{dashed}.log")).ok()
}

/// Starts the daemon with the same arguments and waits for its result.
fn start_daemon(args: &Args, words: &[OsString]) -> Result<(), String> {
    let options = parse_options(args)?;
    if let Some(dir) = options.log.as_deref().and_then(Path::parent) {
        let _ = std::fs::create_dir_all(dir); // If this fails, so does opening the log, which says why.
    }
    let at = check_mount_point(&args.dir, &options)?;
    let log = if options.log.is_none() { open_default_log(&args.cluster, &at) } else { None };
    let program = std::env::current_exe().map_err(|e| format!("can't find my own program file: {e}"))?;
    let mut child = Command::new(program)
        .arg("--daemon")
        .args(words)
        .env("GLIBC_TUNABLES", shards::host::tunables_without_rseq())
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(log.map_or_else(Stdio::null, Stdio::from))
        .spawn()
        .map_err(|e| format!("can't start the daemon: {e}"))?;
    let output = child.stdout.take().ok_or("no pipe to the daemon")?;
    let mut said = Vec::new();
    for line in BufReader::new(output).lines().map_while(Result::ok) {
        if line == READY {
            return Ok(());
        }
        said.push(line);
    }
    let status = child.wait().map_or_else(|e| e.to_string(), |s| s.to_string());
    if said.is_empty() {
        Err(format!("the daemon exited without a message ({status}); see its log (-l, or in {LOG_DIR})"))
    } else {
        Err(said.join("\n"))
    }
}

/// Serving processes inherit all that this sets up.
fn supervise(args: &Args, words: &[OsString]) -> Result<ExitCode, String> {
    shards::host::block_termination_signals();
    shards::host::join_io_path();
    if args.daemon {
        // systemd sends it to the processes of a login that ends.
        let _ = SigSet::from(Signal::SIGHUP).thread_block();
    }
    // When memory runs out, the serving process should end first. Without root rights this changes nothing.
    let _ = std::fs::write("/proc/self/oom_score_adj", "-900");
    let options = parse_options(args)?;
    shards::service::start_log(options.log.as_deref(), options.log_level.unwrap_or("info"))?;
    if args.daemon {
        cgroup::outlive_caller();
    }
    supervisor::run(words, args.daemon)
}

/// The first serving process.
fn run(args: &Args, link: &Arc<Link>) -> Result<(), String> {
    let mut options = parse_options(args)?;
    shards::service::start_log(options.log.as_deref(), options.log_level.unwrap_or("info"))?;
    let dir = check_mount_point(&args.dir, &options)?;
    let mounted = serving::watch_signals(&dir, None, &options);
    let door = options.metrics.listen().map_err(|e| e.to_string())?;
    let timeout = start::timeout(&options, args.patient);
    let waiting = start::outlive_mount_unit(&dir, timeout.unwrap_or_default());
    let mut config = match timeout {
        Some(timeout) => crate::setup::load_within(&args.etc, &args.cluster, timeout)?,
        None => crate::setup::load(&args.etc, &args.cluster)?,
    };
    serving::configure(&mut config, args, &options, &dir);
    // Held until the end: two mounts with one cache file would ruin it.
    let cache_file = options.cache.as_ref().map(claim_cache).transpose()?;
    let root = find_root(&config, options.subdirectory.as_deref().unwrap_or(""))?;
    let takeover_log = TakeoverLog::new().map_err(|e| format!("can't keep the state of the mount: {e}"))?;
    let client = serving::connect(&config, &options, root, Arc::new(takeover_log), &args.etc)?;
    drop(waiting);
    if config.credentials.rights().read_only {
        options.mount_options.push(MountOption::RO);
    }
    let session = {
        let mut mounted = mounted.lock().expect("no panic under this lock");
        // Several commands may have waited for the cluster. The first one mounts.
        let _in_turn = start::lock_mount_point(&dir);
        check_mount_point(&dir, &options)?;
        let explained = |error: std::io::Error| fuse::explain_mount_error(&error, &dir);
        let connection = fuse::connect(&client.cluster, &args.cluster, &dir, &options).map_err(explained)?;
        connection.keep_in(&client.takeover_log, root);
        serving::leave_with_supervisor(link, &client.takeover_log, &connection, cache_file.as_deref())
            .and_then(|()| serving::start(&client, connection, &options, &mut mounted))
            .inspect_err(|_| shards::fuse::detach(&dir))
            .map_err(explained)?
    };
    serving::export_metrics(&client, &args.cluster, &dir);
    client.exporter.open(door);
    tracing::info!(dir = %dir.display(), cluster = args.cluster, writeback = options.writes_back, "mounted");
    if args.daemon {
        supervisor::detach(false);
    }
    serving::serve(client, session, &mounted, link)
}

/// Finds the directory to mount, with a client of its own: that of the mount must never have seen another root.
fn find_root(config: &ClientConfig, path: &str) -> Result<FileId, String> {
    if path.is_empty() {
        return Ok(wire::ROOT);
    }
    let cluster =
        Cluster::connect(ClientConfig { cache: None, ..config.clone() }).map_err(|e| explain(config, &e))?;
    let found = cluster.stat(path);
    let _ = cluster.close(); // Nothing was written, and the session expires by itself.
    let hint = match config.credentials.rights().root {
        wire::ROOT => "",
        _ => {
            ". This node sees one directory of the cluster as /, and its paths begin there (pstorage show-role)"
        }
    };
    match found {
        Ok(attr) if attr.kind == wire::mds_api::FileKind::Directory => Ok(attr.file),
        Ok(_) => Err(format!("{path} in cluster '{}' is not a directory", config.cluster)),
        Err(why) => Err(format!("{path} in cluster '{}': {why}{hint}", config.cluster)),
    }
}

fn parse_options(args: &Args) -> Result<MountOptions, String> {
    let mut options = MountOptions::default();
    for words in &args.options {
        options.add(words)?;
    }
    options.subdirectory = args.subdir.clone().or(options.subdirectory.take());
    options.log = args.log.clone().or(options.log);
    options.cache_file = args.cache.clone().or(options.cache_file);
    // OpenStack gives -C and -R each without the other.
    options.cache_mb = args.cache_mb.filter(|_| options.cache_file.is_some()).or(options.cache_mb);
    options.cache_mb = options.cache_mb.or_else(|| args.cache.as_deref().map(default_cache_mb));
    options.log_level = options.log_level.or((args.verbose > 0).then_some("debug"));
    options.settle_cache()?;
    options.metrics.check().map_err(|e| e.to_string())?;
    let overrides = &mut options.overrides;
    if let Some(user) = &args.user {
        overrides.uid = Some(match user.parse() {
            Ok(uid) => uid,
            Err(_) => match nix::unistd::User::from_name(user) {
                Ok(Some(found)) => found.uid.as_raw(),
                _ => return Err(format!("-u {user}: no such user")),
            },
        });
    }
    if let Some(group) = &args.group {
        overrides.gid = Some(match group.parse() {
            Ok(gid) => gid,
            Err(_) => match nix::unistd::Group::from_name(group) {
                Ok(Some(found)) => found.gid.as_raw(),
                _ => return Err(format!("-g {group}: no such group")),
            },
        });
    }
    if let Some(mode) = &args.mode {
        let bits = u32::from_str_radix(mode, 8).ok().filter(|m| *m <= 0o7777);
        overrides.mode = Some(bits.ok_or(format!("-m {mode}: octal permission bits expected, such as 644"))?);
    }
    Ok(options)
}

/// The size of a cache that was given none. One that exists keeps its size, and with it its content.
fn default_cache_mb(file: &Path) -> u64 {
    const MAX_MB: u64 = 10 << 10;
    match std::fs::metadata(file).map_or(0, |found| found.len() >> 20) {
        0 => {
            let dir = file.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
            shards::host::space(dir).map_or(MAX_MB, |(_, free)| ((free / 2) >> 20).clamp(1, MAX_MB))
        }
        existing => existing,
    }
}

/// Makes the cache file with all its space, or takes an existing one. It is locked against other mounts, and readable
/// by its owner only, as it holds the data of files.
fn claim_cache(cache: &CacheConfig) -> Result<Flock<File>, String> {
    let shown = &cache.path;
    let fail = |e: std::io::Error| format!("read cache {shown}: {}", shards::text::cause(&e));
    let mut open = std::fs::OpenOptions::new();
    let file = open
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .mode(0o600)
        .open(&cache.path)
        .map_err(fail)?;
    if !file.metadata().map_err(fail)?.is_file() {
        return Err(format!(
            "read cache {shown}: not a file; specify a file on a local SSD (it is created if it does not exist)"
        ));
    }
    // A mount that has just ended may still be saving its table.
    let file = shards::host::lock_within(file, Duration::from_secs(5)).ok_or_else(|| {
        format!("read cache {shown}: another mount uses it; give each mount a file of its own")
    })?;
    let length = file.metadata().map_err(fail)?.len();
    let mut head = vec![0; length.min(wire::BLOCK_BYTES as u64) as usize];
    file.read_exact_at(&mut head, 0).map_err(fail)?;
    if wire::cache_file::owner(&head) == Some(wire::cache_file::CacheOwner::ChunkServer) {
        return Err(format!("{shown} is the read cache of a chunk server: specify another file"));
    }
    if length > 0 && !head.starts_with(&crate::core::CACHE_MAGIC) {
        return Err(format!(
            "{shown} exists and is not a read cache: specify another file, or remove it yourself"
        ));
    }
    let dir = Path::new(shown).parent().unwrap_or(Path::new("/"));
    if !shards::host::supports_direct_io(dir).map_err(fail)? {
        return Err(format!(
            "read cache {shown}: its file system has no direct I/O (O_DIRECT); use ext4 or XFS on an SSD"
        ));
    }
    // Checked before: a file system that has too little gives what it has, and would be full.
    let (_, free) = shards::host::space(dir).map_err(fail)?;
    let taken = std::os::unix::fs::MetadataExt::blocks(&file.metadata().map_err(fail)?) * 512;
    if cache.bytes > taken + free {
        if length == 0 {
            let _ = std::fs::remove_file(&cache.path); // Made here.
        }
        return Err(format!(
            "read cache {shown}: {} MB are free there, not enough for {} MB: reduce -R, or free up space",
            free >> 20,
            cache.bytes >> 20
        ));
    }
    // An existing file may have another mode.
    file.set_permissions(std::fs::Permissions::from_mode(0o600)).map_err(fail)?;
    // From now on the file is recognised as a cache, whatever happens.
    file.write_all_at(&crate::core::CACHE_MAGIC, 0).map_err(fail)?;
    let room = if length > cache.bytes {
        file.set_len(cache.bytes)
    } else {
        nix::fcntl::posix_fallocate(&*file, 0, cache.bytes as i64).map_err(std::io::Error::from)
    };
    room.map_err(|e| {
        format!("read cache {shown}: can't allocate {} MB: {}", cache.bytes >> 20, shards::text::cause(&e))
    })?;
    Ok(file)
}

/// The mount point as an absolute path, or what is wrong with it.
fn check_mount_point(dir: &Path, options: &MountOptions) -> Result<PathBuf, String> {
    let shown = dir.display();
    let found = std::fs::metadata(dir).map_err(|e| match e.raw_os_error() {
        Some(libc::ENOENT) => {
            format!("the mount point {shown} does not exist: create it with 'mkdir -p {shown}'")
        }
        Some(libc::ENOTCONN) => {
            format!("{shown} is a mount whose process has exited: unmount it with 'umount {shown}' first")
        }
        _ => format!("the mount point {shown}: {}", shards::text::cause(&e)),
    })?;
    if !found.is_dir() {
        return Err(format!("the mount point {shown} is not a directory"));
    }
    let at =
        dir.canonicalize().map_err(|e| format!("the mount point {shown}: {}", shards::text::cause(&e)))?;
    if let Some(source) = mounted_at(&at).filter(|_| !options.nonempty) {
        return Err(format!(
            "{source} is mounted on {shown} already: unmount it first ('umount {shown}'), or use another directory"
        ));
    }
    let mut entries = std::fs::read_dir(dir)
        .map_err(|e| format!("the mount point {shown}: {}", shards::text::cause(&e)))?;
    if entries.next().is_some() && !options.nonempty {
        return Err(format!(
            "the mount point {shown} is not empty; its files would be hidden. Use an empty directory, or -o nonempty"
        ));
    }
    Ok(at)
}

/// Whether the mount point has a working mount of the directory that the arguments name.
fn is_mounted(args: &Args) -> bool {
    let Ok(options) = parse_options(args) else { return false };
    let found = args.dir.canonicalize().ok().and_then(|at| mounted_at(&at));
    // The kernel still lists a mount whose process has exited, and never answers `statfs` from a cache.
    found == Some(fuse::source_of(&args.cluster, &options)) && shards::host::space(&args.dir).is_ok()
}

/// The cluster that is mounted at `dir`.
fn mounted_at(dir: &Path) -> Option<String> {
    let mount = shards::host::mount_of(dir)?;
    (mount.dir == dir && mount.source.starts_with("pstorage://")).then_some(mount.source)
}

fn explain(config: &ClientConfig, error: &ClientError) -> String {
    let name = &config.cluster;
    match error {
        ClientError::Refused { status: Status::WrongPassword | Status::TakenOut, detail } => format!(
            "cluster '{name}' refuses this node ({detail}). Run 'pstorage -c {name} auth-node' and enter the \
             cluster's password"
        ),
        ClientError::MdsUnreachable { detail } => {
            let count = config.mds.len();
            format!(
                "no metadata server of cluster '{name}' answers as master ({count} tried): {detail}. Check that \
                 they are running and that their addresses are right (pstorage discover {name})"
            )
        }
        other => format!("cluster '{name}': {other}"),
    }
}
