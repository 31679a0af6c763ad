//! `nbd`: a file of the cluster as a block device for qemu and others, without a mount.

use super::snapshot::reference;
use super::vhost::user_id;
use crate::{Context, Outcome, Paths};
use clap::Args;
use client::nbd::Export;
use client::wait::{OnNoSpace, Termination, parse_timeout};
use client::{Cluster, Volume};
use shards::text::parse_size;
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::ops::Range;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;
use volumed::single::{NbdSocket, SingleDisk};
use wire::license::size_text;

#[derive(Args)]
pub struct Arguments {
    #[command(flatten)]
    pub paths: Paths,
    /// The file: on a mount, or its path inside the cluster.
    pub file: String,
    /// Listen on this Unix socket (mode 0600).
    #[arg(long, value_name = "PATH", required_unless_present = "listen")]
    socket: Option<PathBuf>,
    /// Listen on this address of the loopback interface, such as 127.0.0.1:10809. As with a socket, other users
    /// than root and this one are refused.
    #[arg(long, value_name = "IP:PORT", conflicts_with = "socket", value_parser = shards::input::address_with_port)]
    listen: Option<SocketAddr>,
    /// Give the socket or the port to this user, such as libvirt-qemu.
    #[arg(long, value_name = "USER", conflicts_with = "resize")]
    socket_owner: Option<String>,
    /// Create the file with this size if it does not exist.
    #[arg(long, value_name = "SIZE", value_parser = |s: &str| parse_size(s, 1), conflicts_with = "read_only",
          allow_hyphen_values = true)]
    pub create: Option<u64>,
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
    let owner = arguments.socket_owner.as_deref().map(user_id).transpose()?;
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
        create_if_missing(&cluster, path, size)?;
    }
    if !is_snapshot && !arguments.bitmaps.is_empty() {
        return Err(format!("/{path} is in no snapshot: --bitmap needs PATH@SNAPSHOT or DIR@SNAPSHOT/FILE"));
    }
    let failed = |error: client::ClientError| format!("/{path}: {error}");
    let volume = Volume::standby(&cluster, path, read_only).map_err(failed)?;
    let mut export = Export::of(volume.clone(), path);
    for old in &arguments.bitmaps {
        let added = dirty_ranges(&cluster, path, old).and_then(|dirty| export.add_bitmap(old, &dirty));
        added.map_err(|e| format!("--bitmap {old}: {e}"))?;
    }
    let (socket, uri) = socket_of(arguments, path)?;
    let disk = SingleDisk::nbd(volume.clone(), export, socket, owner)?;
    announce_disk(context, name, path, volume.size(), read_only, &uri);
    termination.wait();
    disk.stop(cluster).map_err(failed)
}

/// With the URI of the export.
fn socket_of<'a>(arguments: &'a Arguments, file: &str) -> Outcome<(NbdSocket<'a>, String)> {
    let Some(addr) = arguments.listen else {
        let socket = arguments.socket.as_deref().ok_or("specify a --socket")?;
        return Ok((NbdSocket::Unix(socket), unix_uri(file, socket)));
    };
    let failed = |error| format!("listening on {addr}: {}", shards::text::cause(&error));
    let listener = TcpListener::bind(addr).map_err(failed)?;
    let uri = format!("nbd://{}/{}", listener.local_addr().map_err(failed)?, escaped(file.as_bytes()));
    Ok((NbdSocket::Tcp(listener), uri))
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
    let etc = context.etc.clone();
    Cluster::connect_with(config, move |core| {
        core.on_no_space(on_no_space).with_keys(keyring).with_mds_list(&etc)
    })
    .map_err(|e| e.to_string())
}

/// `--create`. A file that exists keeps its size, unless it is empty.
pub(super) fn create_if_missing(cluster: &Cluster, path: &str, size: u64) -> Outcome {
    let is_missing = match Volume::standby(cluster, path, true) {
        Ok(volume) => volume.size() == 0,
        Err(error) => error.status() == Some(wire::Status::NotFound),
    };
    if !is_missing {
        return Ok(());
    }
    match admin::operations::volumes::create(&mut cluster.clone(), path, size) {
        // Another host has just created it.
        Ok(_) | Err(admin::Error::ExistsWithOtherSize { .. }) => Ok(()),
        Err(admin::Error::At { source, .. }) => Err(format!("/{path}: {source}")),
        Err(error) => Err(format!("/{path}: {error}")),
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
