//! `vhost-user-blk`: a file of the cluster as a virtio disk of a virtual machine, without a mount.

use super::nbd::{announce_disk, connect, create_if_missing};
use crate::{Context, Outcome, Paths};
use clap::Args;
use client::Volume;
use client::wait::{OnNoSpace, Termination, parse_timeout};
use shards::text::{at, parse_size};
use std::path::{Path, PathBuf};
use vhost::blk::SECTOR_BYTES;
use volumed::single::SingleDisk;
use wire::license::size_text;

#[derive(Args)]
pub struct Arguments {
    #[command(flatten)]
    pub paths: Paths,
    /// The file: on a mount, or its path inside the cluster.
    #[arg(value_name = "PATH")]
    pub file: String,
    /// Listen on this Unix socket (mode 0600).
    #[arg(long, value_name = "SOCKET")]
    socket: PathBuf,
    /// Give the socket to this user, such as libvirt-qemu.
    #[arg(long, value_name = "USER")]
    socket_owner: Option<String>,
    /// Offer this many queues, each on a thread of its own (up to 16 threads). [default: as many as QEMU asks for, on up
    /// to 4 threads]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=i64::from(vhost::MAX_QUEUES)))]
    queues: Option<u16>,
    /// Create the file with this size if it does not exist.
    #[arg(long, value_name = "SIZE", value_parser = disk_size, conflicts_with = "read_only", allow_hyphen_values = true)]
    pub create: Option<u64>,
    /// Refuse changes. Several hosts can then serve the file at the same time.
    #[arg(short = 'r', long)]
    read_only: bool,
    /// The first guest continues from a saved state that you know to match the disk, although the disk counts as changed.
    #[arg(long)]
    restored: bool,
    /// How long requests, and the start, wait during an outage before they fail; or 'forever'. Writes also wait for space.
    #[arg(long = "timeout", value_name = "SECONDS", default_value_t = 60,
          value_parser = parse_timeout)]
    timeout_s: u64,
    /// Do not serve: ask the server at SOCKET to grow the file to this size, and to tell the guest.
    #[arg(long, value_name = "SIZE", value_parser = disk_size, allow_hyphen_values = true,
          conflicts_with_all = ["create", "read_only", "queues", "socket_owner", "restored"])]
    resize: Option<u64>,
}

fn disk_size(text: &str) -> Outcome<u64> {
    match parse_size(text, 1)? {
        size if size > 0 && size % SECTOR_BYTES == 0 => Ok(size),
        _ => {
            Err(format!("a disk has one or more sectors of {SECTOR_BYTES} bytes; specify a size such as 20G"))
        }
    }
}

/// Serves until SIGTERM or SIGINT.
pub fn vhost_user_blk(context: &Context, arguments: &Arguments) -> Outcome {
    let (path, socket) = (arguments.file.trim_matches('/'), &arguments.socket);
    if let Some(size) = arguments.resize {
        return resize(context, path, socket, size);
    }
    // First of all, so that every thread inherits it.
    shards::host::join_io_path();
    let termination = Termination::watch();
    let name = context.cluster()?;
    let owner = arguments.socket_owner.as_deref().map(user_id).transpose()?;
    shards::host::remove_stale_socket(socket)?;
    let cluster = connect(context, arguments.timeout_s, OnNoSpace::Wait, "vhost-user-blk")?;
    termination.defer();
    let failed = |error: client::ClientError| format!("/{path}: {error}");
    let read_only = arguments.read_only || cluster.is_in_snapshot(path).map_err(failed)?;
    if let Some(size) = arguments.create.filter(|_| !read_only) {
        create_if_missing(&cluster, path, size)?;
    }
    // The lease is taken when the guest starts a queue: until then another host may be writing the file.
    let volume = Volume::standby(&cluster, path, read_only).map_err(failed)?;
    let size = volume.size() / SECTOR_BYTES * SECTOR_BYTES;
    let disk = SingleDisk::vhost_user(volume, path, socket, owner, arguments.queues, arguments.restored)?;
    announce_disk(context, name, path, size, read_only, &socket.to_string_lossy());
    termination.wait();
    disk.stop(cluster).map_err(failed)
}

pub(super) fn user_id(user: &str) -> Outcome<u32> {
    let named = nix::unistd::User::from_name(user).ok().flatten().map(|user| user.uid.as_raw());
    named.or(user.parse().ok()).ok_or_else(|| format!("--socket-owner: there is no user '{user}'"))
}

fn resize(context: &Context, path: &str, socket: &Path, size: u64) -> Outcome {
    let file = context.link()?.resolve(&format!("/{path}"))?.file;
    vhost::resize(socket, file, size).map_err(|e| format!("resizing /{path} at {}", at(socket)(e)))?;
    let facts = serde_json::json!({ "path": format!("/{path}"), "size_bytes": size });
    context.tell(facts, &format!("/{path} has {}.", size_text(size)))
}
