//! `nbd`: a file of the cluster as a block device for qemu and others, without a mount.

pub(crate) mod guests;

use self::guests::Guests;
use super::snapshot::reference;
use crate::process::Process;
use crate::{Context, Outcome, Paths};
use clap::Args;
use client::nbd::server::Stream;
use client::nbd::{Export, serve};
use client::owner::{Generation, OwnerClaim, Verdict};
use client::wait::{OnNoSpace, Termination, parse_timeout};
use client::{Cluster, Volume};
use shards::text::parse_size;
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::ops::Range;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use wire::license::size_text;

/// How much later than this host the master may notice that the last server has exited.
const SEEN_TO_EXIT: Duration = Duration::from_secs(5);

#[derive(Args)]
pub struct Arguments {
    #[command(flatten)]
    pub paths: Paths,
    /// The file: on a mount, or its path inside the cluster.
    pub file: String,
    /// Listen on this Unix socket (mode 0600).
    #[arg(long, value_name = "PATH", required_unless_present = "listen")]
    socket: Option<PathBuf>,
    /// Listen on this address of the loopback interface, such as 127.0.0.1:10809: NBD has no authentication.
    #[arg(long, value_name = "IP:PORT", conflicts_with = "socket", value_parser = shards::input::address_with_port)]
    listen: Option<SocketAddr>,
    /// Create the file with this size if it does not exist.
    #[arg(long, value_name = "SIZE", value_parser = |s: &str| parse_size(s, 1), conflicts_with = "read_only",
          allow_hyphen_values = true)]
    create: Option<u64>,
    /// Refuse changes. Several hosts can then serve the file at the same time.
    #[arg(short = 'r', long)]
    read_only: bool,
    /// How long requests, and the start, wait during an outage before they fail; or 'forever'.
    #[arg(long = "timeout", value_name = "SECONDS", default_value_t = 60,
          value_parser = parse_timeout)]
    timeout_s: u64,
    /// With a snapshot as the file: offer its changes since this earlier snapshot as the dirty bitmap
    /// qemu:dirty-bitmap:SNAPSHOT. May be repeated.
    #[arg(long = "bitmap", value_name = "SNAPSHOT", conflicts_with_all = ["create", "resize"])]
    bitmaps: Vec<String>,
    /// Do not serve: ask the server at the socket or address to grow the file to this size.
    #[arg(long, value_name = "SIZE", value_parser = |s: &str| parse_size(s, 1), allow_hyphen_values = true,
          conflicts_with_all = ["create", "read_only"])]
    resize: Option<u64>,
}

impl Arguments {
    /// Reduces `--bitmap PATH@SNAPSHOT` to the snapshot's name.
    pub fn split_snapshot_names(&mut self) -> Outcome {
        if let Some((path, _)) = reference::split_within(&self.file) {
            for old in &mut self.bitmaps {
                *old = reference::name_for(&path, old, reference::split_within)?;
            }
        }
        Ok(())
    }
}

/// Serves until SIGTERM or SIGINT.
pub fn nbd(context: &Context, arguments: &Arguments) -> Outcome {
    if let Some(size) = arguments.resize {
        return resize(context, arguments, size);
    }
    // First of all, so that every thread inherits it.
    shards::host::join_io_path();
    let termination = Termination::watch();
    let name = context.cluster()?;
    check_listening(arguments)?;
    let cluster = connect(context, arguments.timeout_s, OnNoSpace::Fail, "nbd")?;
    termination.defer();
    let path = arguments.file.trim_matches('/');
    let is_snapshot = cluster.is_in_snapshot(path).map_err(|e| format!("/{path}: {e}"))?;
    let read_only = arguments.read_only || is_snapshot;
    if let Some(size) = arguments.create.filter(|_| !is_snapshot) {
        if size == 0 {
            return Err("--create 0: a device can't be empty; specify its size, such as 20G".into());
        }
        create(&cluster, path, size).map_err(|e| format!("/{path}: {e}"))?;
    }
    if !is_snapshot && !arguments.bitmaps.is_empty() {
        return Err(format!("/{path} is in no snapshot: --bitmap needs PATH@SNAPSHOT or DIR@SNAPSHOT/FILE"));
    }
    let guests = arguments.socket.as_deref().map(Guests::load);
    let failed = |error: client::ClientError| format!("/{path}: {error}");
    let volume = Volume::standby(&cluster, path, read_only).map_err(failed)?;
    let generation = own(&volume, guests.as_ref().and_then(Guests::newest_generation)).map_err(failed)?;
    let mut export = Export::of(volume.clone(), path);
    for old in &arguments.bitmaps {
        let added = dirty_ranges(&cluster, path, old).and_then(|dirty| export.add_bitmap(old, &dirty));
        added.map_err(|e| format!("--bitmap {old}: {e}"))?;
    }
    let (export, listener) = (Arc::new(export), Listener::new(arguments)?);
    announce_disk(context, name, path, export.offer().size_bytes, read_only, &listener.uri(path));
    let connections = Arc::new(Connections { guests: guests.zip(generation), ..Connections::default() });
    listener.accept(&export, &connections);
    termination.wait();
    drop(listener);
    connections.end();
    let guest_stays = connections.guests.as_ref().is_some_and(|(guests, generation)| guests.has(*generation));
    if guest_stays && (read_only || volume.offer().is_ok()) {
        // The session keeps the disk for the next server.
        return Ok(std::mem::forget((volume, cluster)));
    }
    let export = Arc::into_inner(export);
    let closed = export.map_or(Ok(()), Export::close);
    closed.and_then(|()| cluster.close()).map_err(failed)
}

/// Takes the lease: for the guests of the last server if their generation is still the disk's, and else for new ones.
fn own(volume: &Volume, last: Option<Generation>) -> client::Result<Option<Generation>> {
    let began = std::time::Instant::now();
    loop {
        match volume.own(last.map(OwnerClaim::Restarted)) {
            Ok(Verdict::Owned(generation)) => return Ok(generation),
            Ok(Verdict::Fenced) => return own(volume, None),
            // A new master has not seen the last server exit, so its lease has to expire. Each attempt waits at the master.
            Err(why) if last.is_some() && why.status() == Some(wire::Status::HolderAway) => {}
            Err(why)
                if last.is_some() && why.errno() == nix::libc::EBUSY && began.elapsed() < SEEN_TO_EXIT => {}
            Err(why) => return Err(why),
        }
    }
}

/// Says that a disk is served at `address`, a URI or the path of a socket.
pub(super) fn announce_disk(
    context: &Context,
    cluster: &str,
    path: &str,
    size_bytes: u64,
    read_only: bool,
    address: &str,
) {
    let (size, how) = (size_text(size_bytes), if read_only { ", read only" } else { "" });
    let facts = serde_json::json!({
        "cluster": cluster, "path": format!("/{path}"), "size_bytes": size_bytes, "read_only": read_only,
        "address": address,
    });
    context.announce(facts, &format!("Serving /{path} of cluster '{cluster}' ({size}{how}) at {address}"));
}

/// What differs between the file at `path`, which leads through a snapshot, and the same file in the snapshot `old`.
fn dirty_ranges(cluster: &Cluster, path: &str, old: &str) -> client::Result<Vec<Range<u64>>> {
    let mut names: Vec<String> = path.split('/').map(String::from).collect();
    // Names may have an @ of their own, so the cluster is asked where the snapshot begins.
    for at in 0..names.len() {
        if cluster.is_in_snapshot(&names[..=at].join("/"))? {
            // In `.snapshots`, that of the directory itself has no @.
            names[at] = names[at].rsplit_once('@').map_or(old.into(), |(owner, _)| format!("{owner}@{old}"));
            break;
        }
    }
    let old_path = names.join("/");
    if wire::mds_api::check_snapshot_name(old).is_err() || !cluster.is_in_snapshot(&old_path)? {
        let detail = format!("/{old_path} is in no snapshot");
        return Err(client::ClientError::Refused { status: wire::Status::NotFound, detail });
    }
    let open = |path: &str| cluster.open(path, wire::mds_api::LeaseMode::Read);
    let (new, old) = (open(path)?, open(&old_path)?);
    Ok(new.changes(Some(&old))?.into_iter().map(|change| change.range).collect())
}

fn resize(context: &Context, arguments: &Arguments, size: u64) -> Outcome {
    let path = arguments.file.trim_matches('/');
    if path.is_empty() {
        return Err("/ is a directory: specify the file that is served".into());
    }
    let (place, resized) = match (arguments.listen, &arguments.socket) {
        (Some(addr), _) => {
            check_listening(arguments)?;
            (addr.to_string(), TcpStream::connect(addr).and_then(|to| client::nbd::resize(to, path, size)))
        }
        (None, socket) => {
            let socket = socket.as_deref().ok_or("specify a --socket")?;
            let resized = UnixStream::connect(socket).and_then(|to| client::nbd::resize(to, path, size));
            (socket.display().to_string(), resized)
        }
    };
    resized.map_err(|e| format!("resizing /{path} at {place}: {}", shards::text::cause(&e)))?;
    let facts = serde_json::json!({ "path": format!("/{path}"), "size_bytes": size });
    context.tell(facts, &format!("/{path} has {}.", size_text(size)))
}

/// Starts the log and the client of a command that serves a disk. `pstorage stat` shows its `name`.
pub(super) fn connect(
    context: &Context,
    timeout_s: u64,
    on_no_space: OnNoSpace,
    name: &str,
) -> Outcome<Cluster> {
    shards::service::start_log(None, "warn")?;
    let timeout = Duration::from_secs(timeout_s);
    let mut config = client::setup::load_within(&context.etc, context.cluster()?, timeout)?;
    config.io_timeout = timeout;
    config.mount_point = name.into();
    let keyring = context.keyring()?;
    Cluster::connect_with(config, move |core| core.on_no_space(on_no_space).with_keys(keyring))
        .map_err(|e| e.to_string())
}

fn create(cluster: &Cluster, path: &str, size: u64) -> client::Result<()> {
    match cluster.create(path, 0o600, true) {
        Ok(file) => file.truncate(size).and_then(|()| file.close()),
        Err(error) if error.status() == Some(wire::Status::Exists) => Ok(()),
        Err(error) => Err(error),
    }
}

pub(super) enum Listener {
    Unix(UnixListener, PathBuf),
    Tcp(TcpListener),
}

impl Listener {
    fn new(arguments: &Arguments) -> Outcome<Listener> {
        if let Some(addr) = arguments.listen {
            let listener = TcpListener::bind(addr)
                .map_err(|e| format!("listening on {addr}: {}", shards::text::cause(&e)))?;
            return Ok(Listener::Tcp(listener));
        }
        Listener::unix(arguments.socket.as_deref().ok_or("specify a --socket")?)
    }

    pub(super) fn unix(path: &Path) -> Outcome<Listener> {
        let failed = shards::text::at(path);
        let listener = UnixListener::bind(path).map_err(|e| match e.kind() {
            std::io::ErrorKind::AddrInUse => format!(
                "{} already exists: specify another --socket, or remove it if no server uses it",
                path.display()
            ),
            _ => failed(e),
        })?;
        std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o600)).map_err(failed)?;
        Ok(Listener::Unix(listener, path.into()))
    }

    fn uri(&self, file: &str) -> String {
        match self {
            Listener::Unix(_, path) => unix_uri(file, path),
            Listener::Tcp(listener) => {
                let addr = listener.local_addr().map_or_else(|_| "?".into(), |addr| addr.to_string());
                format!("nbd://{addr}/{}", escaped(file.as_bytes()))
            }
        }
    }

    /// On a thread that ends with the process.
    fn accept(&self, export: &Arc<Export>, connections: &Arc<Connections>) {
        match self {
            Listener::Unix(listener, _) => {
                let listener = listener.try_clone();
                accept(
                    listener.map(|l| move || l.accept().map(|(stream, _)| (Guests::peer(&stream), stream))),
                    export,
                    connections,
                );
            }
            Listener::Tcp(listener) => {
                let listener = listener.try_clone();
                let next = listener.map(|l| {
                    move || {
                        let (stream, _) = l.accept()?;
                        stream.set_nodelay(true)?;
                        Ok((None, stream))
                    }
                });
                accept(next, export, connections);
            }
        }
    }
}

pub(super) fn unix_uri(file: &str, socket: &Path) -> String {
    format!(
        "nbd+unix:///{}?socket={}",
        escaped(file.as_bytes()),
        escaped(socket.as_os_str().as_encoded_bytes())
    )
}

/// Percent-encodes a path for a URI (RFC 3986).
fn escaped(path: &[u8]) -> String {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"/-._~".contains(&byte);
    path.iter()
        .map(|&byte| if is_plain(byte) { char::from(byte).into() } else { format!("%{byte:02X}") })
        .collect()
}

impl Drop for Listener {
    fn drop(&mut self) {
        if let Listener::Unix(_, socket) = self {
            let _ = std::fs::remove_file(socket); // Somebody may have removed it.
        }
    }
}

fn accept<S: Stream>(
    next: std::io::Result<impl Fn() -> std::io::Result<(Option<Process>, S)> + Send + 'static>,
    export: &Arc<Export>,
    connections: &Arc<Connections>,
) {
    let (export, connections) = (Arc::downgrade(export), connections.clone());
    let Ok(next) = next else { return };
    serve_each(next, move |(peer, stream)| {
        if let Some(export) = export.upgrade() {
            connections.start(export, peer, stream);
        }
    });
}

/// Accepts connections on a thread that ends with the process. `start` must not wait.
pub(crate) fn serve_each<S>(
    accept: impl Fn() -> std::io::Result<S> + Send + 'static,
    start: impl Fn(S) + Send + 'static,
) {
    std::thread::spawn(move || {
        loop {
            match accept() {
                Ok(stream) => start(stream),
                // Perhaps too many open files. Some may be closed later.
                Err(_) => std::thread::sleep(Duration::from_millis(100)),
            }
        }
    });
}

/// Open connections: what ends each, and its thread.
#[derive(Default)]
struct Connections {
    all: Mutex<Vec<(Box<dyn Fn() + Send>, std::thread::JoinHandle<()>)>>,
    /// With the generation in which this server has the disk.
    guests: Option<(Guests, Generation)>,
    is_ending: AtomicBool,
}

impl Connections {
    fn start<S: Stream>(self: &Arc<Self>, export: Arc<Export>, peer: Option<Process>, stream: S) {
        let (Ok(other), connections) = (stream.try_clone(), self.clone()) else { return };
        if let Some(((guests, generation), peer)) = self.guests.as_ref().zip(peer)
            && let Err(why) = guests.admit(peer, *generation)
        {
            return eprintln!("pstorage nbd: a connection is refused: {why}");
        }
        let mut all = self.all.lock().expect("no panic under this lock");
        all.retain(|(_, thread)| !thread.is_finished());
        let thread = std::thread::spawn(move || {
            if let Err(error) = serve(&export, stream) {
                eprintln!("pstorage nbd: a connection ended: {error}");
            }
            if let Some(((guests, _), peer)) = connections.guests.as_ref().zip(peer)
                && !connections.is_ending.load(Ordering::SeqCst)
            {
                guests.dismiss(peer);
            }
        });
        all.push((Box::new(move || other.stop_reading()), thread));
    }

    /// Ends all, and waits until the requests in progress are answered.
    fn end(&self) {
        self.is_ending.store(true, Ordering::SeqCst);
        let all = std::mem::take(&mut *self.all.lock().expect("no panic under this lock"));
        all.iter().for_each(|(end, _)| end());
        all.into_iter().for_each(|(_, thread)| drop(thread.join()));
    }
}

/// Checks the address or socket before the cluster is asked.
fn check_listening(arguments: &Arguments) -> Outcome {
    match (arguments.listen, &arguments.socket) {
        (Some(addr), _) if !addr.ip().is_loopback() => Err(format!(
            "{addr} is not a loopback address: NBD has no authentication, so anyone who reaches the port can \
             change the file. Run 'pstorage nbd' on the host that needs the device"
        )),
        (None, Some(socket)) => shards::host::remove_stale_socket(socket),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_name_fits_into_a_uri() {
        assert_eq!(escaped("a/vm #1?&%é.raw".as_bytes()), "a/vm%20%231%3F%26%25%C3%A9.raw");
    }
}
