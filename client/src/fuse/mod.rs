//! The mount: turns FUSE requests into [`Call`]s, and their results into FUSE replies.
//!
//! | file | subject |
//! |---|---|
//! | [`kernel`] | mounting, the handshake, notifications |
//! | [`takeover`] | what a process leaves to its successor, and takes over from its predecessor |
//! | [`device`] | requests of the kernel and replies to them, in the format of `/dev/fuse` |
//! | [`served`], [`lanes`] | the front end on each lane, which submits reads and direct writes; order among lanes |
//! | [`filesystem`] | hands each request to its operation |
//! | [`requests`] | the table of requests that wait; completions by tag |
//! | [`lookup`], [`entries`], [`attributes`], [`open`] | finding names; changing them; `stat` and its kin; opening and closing |
//! | [`create`] | `open` with `O_CREAT`, while other hosts create the same name |
//! | [`convert`] | attributes, times and errors between the cluster and FUSE |
//! | [`directory`] | reading directories page by page |
//! | [`offsets`], [`cursors`], [`pager`] | for that: stable offsets; the names around recent ones; the search for others |
//! | [`reconnect`] | file handles of directories that no listing has |
//! | [`names`], [`check`] | checks the kernel's cached names before they are acted on; expires them at a lock |
//! | [`dentries`], [`retries`], [`probe`], [`threads`] | for that: the kernel's names; system calls that got `ESTALE`; absent names; `/proc` |
//! | [`locks`] | `flock`, and locks on ranges of bytes (`fcntl`) |
//! | [`info`] | `.pstorage.info/`: statistics of this mount |
//! | [`root`], [`stand_in`] | `stat` of the mount point while no master answers; the same after a crash |
//! | [`pages`] | makes the kernel drop outdated pages |
//! | [`xattr`] | extended attributes, and the cluster's own as `user.pstorage.*` |
//! | [`flags`], [`ranges`] | `chattr`; buffered writes, `fallocate`, `copy_file_range` and `lseek` |
//! | [`privileges`] | clears set-ID bits |
//! | [`options`] | the options of `-o` |
//!
//! The client's lanes serve the kernel and never wait for it: a reply is sent when its call ends, so any number
//! of requests can be in progress.
//!
//! Caching: a file opened with O_DIRECT bypasses the kernel's cache, with parallel writes. Others use it in
//! write-through mode (with `-o writeback`, delayed writes wait in the core, [`crate::core`]). Pages are kept as long as nobody
//! else has written to the file, as its leases tell. They are dropped at the next open, when a lease is lost and, while
//! another host may write to the file, every second. Shared mappings work in both modes (with O_DIRECT from Linux
//! 6.9 on).
//!
//! Owners and modes are stored by the cluster and enforced by the kernel (`default_permissions`) on each mount;
//! the cluster itself knows only the rights of the node ([`wire::rights`]). Set-uid and set-gid bits
//! are cleared by writes, truncation and changes of owner; the mount is `nosuid` unless asked otherwise.

mod attributes;
mod check;
mod convert;
mod create;
mod cursors;
mod dentries;
mod device;
mod directory;
mod entries;
mod filesystem;
mod flags;
mod info;
mod kernel;
mod lanes;
mod locks;
mod lookup;
mod names;
mod offsets;
mod open;
mod options;
mod pager;
mod pages;
mod privileges;
mod probe;
mod ranges;
mod reconnect;
mod removers;
mod requests;
mod retries;
mod root;
mod served;
mod stand_in;
mod takeover;
mod threads;
mod xattr;

pub(crate) use kernel::Connection;
pub(crate) use options::options_help;
pub use options::{MountOption, MountOptions, cache_mb, subdirectory};
pub use pages::KernelPages;
pub(crate) use stand_in::StandIn;

use crate::cluster::Cluster;
use crate::takeover_log::TakeoverLog;
use nix::fcntl::{FcntlArg, OFlag, fcntl};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, channel};
use takeover::{Handover, Succession};

/// A mount that is being served. Dropping it unmounts.
pub struct Mounted {
    handover: Handover,
    ended: Receiver<()>,
    is_unmounted: bool,
    pub place: MountPoint,
}

/// Where a mount was made.
#[derive(Clone)]
pub struct MountPoint {
    pub(crate) dir: PathBuf,
    /// `MAJOR:MINOR` of what is mounted there.
    device: Option<String>,
}

impl MountPoint {
    fn at(dir: &Path) -> MountPoint {
        let mount = shards::host::mount_of(dir).filter(|mount| mount.dir == dir);
        MountPoint { dir: dir.into(), device: mount.map(|mount| mount.device) }
    }

    pub(crate) fn device(&self) -> &str {
        self.device.as_deref().unwrap_or_default()
    }

    /// After `umount -l` a mount is served on while files are open, and another one may take its place.
    pub fn is_ours(&self) -> bool {
        MountPoint::at(&self.dir).device == self.device
    }

    /// In the handshake the kernel allows no more than its default of 128 KiB, with which `cp` reads a quarter less.
    fn read_far_ahead(&self) {
        let Some(device) = &self.device else { return };
        let setting = format!("/sys/class/bdi/{device}/read_ahead_kb");
        if let Err(error) = std::fs::write(setting, (wire::MAX_IO_BYTES >> 10).to_string()) {
            tracing::debug!(%error, "read_ahead_not_set"); // Only root may, and not in a container.
        }
    }
}

impl Mounted {
    /// The pages that the kernel has of files, to be dropped when others may have changed these.
    pub fn pages(&self) -> KernelPages {
        self.handover.pages.clone()
    }

    pub(crate) fn handover(&self) -> Handover {
        self.handover.clone()
    }

    /// Returns when it is unmounted, or its client has ended.
    pub fn wait(mut self) {
        self.is_unmounted = self.ended.recv().is_ok();
    }
}

impl Drop for Mounted {
    fn drop(&mut self) {
        // A later mount at the same place may have got the same device number.
        if !self.is_unmounted && self.place.is_ours() {
            shards::fuse::unmount(&self.place.dir);
        }
    }
}

/// Mounts the cluster at `dir`, an absolute path without links; requests wait for [`serve`].
pub(crate) fn connect(
    cluster: &Cluster,
    name: &str,
    dir: &Path,
    options: &MountOptions,
) -> io::Result<Connection> {
    let lanes = cluster.lanes(options.lane_count()).map_err(io::Error::other)?;
    let source = source_of(name, options);
    Connection::mount(&source, dir, options, lanes.len())
}

/// What the kernel lists as the source of a mount of this cluster.
pub(crate) fn source_of(name: &str, options: &MountOptions) -> String {
    format!("pstorage://{name}{}", options.subdirectory.as_deref().unwrap_or(""))
}

/// Serves each device on a lane. `takeover_log`: the one that the cluster's client keeps.
pub(crate) fn serve(
    cluster: &Cluster,
    connection: Connection,
    options: &MountOptions,

    takeover_log: Option<Arc<TakeoverLog>>,
) -> io::Result<Mounted> {
    let lanes = cluster.lanes(connection.devices.len()).map_err(io::Error::other)?;
    let pages = KernelPages::new(connection.notifier()?);
    for device in &connection.devices {
        fcntl(device, FcntlArg::F_SETFL(OFlag::O_NONBLOCK))?;
    }
    // With most kernels, `sync` and `syncfs` can rely only on names that are durable already.
    let mut options = options.clone();
    options.mount_options.extend((!options.writes_back).then_some(MountOption::DirSync));
    let info = info::Info::new(options.cache.as_ref().map(|c| c.path.clone()), takeover_log.clone());
    // `FUSE_EXPIRE_ONLY` (Linux 6.2).
    let can_expire = connection.config.kernel_abi() >= kernel::Version(7, 38);
    let names = names::Names::new(cluster.mailbox(), options.overrides, pages.clone(), can_expire);
    let fs = filesystem::PstorageFs::new(cluster.mailbox(), &options, info, pages.clone(), names.clone());
    let (fs, succession) = (Arc::new(fs), Arc::new(Succession::new(cluster.mailbox(), takeover_log.clone())));
    locks::write_mapped_pages(&fs);
    let mut parked = takeover::restore(&succession, &fs, &names, &pages);
    let device = |file| Arc::new(device::Device::new(file, takeover_log.clone()));
    let devices: Vec<_> = connection.devices.into_iter().map(device).collect();
    let (tell, ended) = channel();
    let mut tell = Some(tell);
    for (number, peers) in lanes::Peers::all(lanes.len()).enumerate() {
        let parked = parked.extract_if(.., |(lane, _)| *lane == number).map(|(_, request)| request).collect();
        let (device, fs, succession) = (devices[number].clone(), fs.clone(), succession.clone());
        let served =
            served::Served::new(device, fs, succession, parked, options.writes_back, peers, tell.take());
        lanes[number].host(Box::new(served));
    }
    let handover = Handover { succession, devices, names, pages };
    Ok(Mounted { handover, ended, is_unmounted: false, place: connection.place })
}

/// Checks whether the kernel's FUSE device can be used; the error says what to do.
pub fn check_fuse_device() -> Result<(), String> {
    use std::os::unix::fs::MetadataExt;
    // The number of the device, the same on every Linux: another file may be in its place.
    let fuse = libc::makedev(10, 229);
    match std::fs::metadata("/dev/fuse") {
        Ok(found) if found.rdev() == fuse => Ok(()),
        _ => Err("/dev/fuse is missing: load the module with 'modprobe fuse', and in a container pass the device on \
                  (docker run --device /dev/fuse --cap-add SYS_ADMIN --security-opt seccomp=unconfined --security-opt \
                  apparmor=unconfined)"
            .into()),
    }
}

/// Explains a failed mount to an administrator.
pub fn explain_mount_error(error: &io::Error, dir: &Path) -> String {
    if let Err(why) = check_fuse_device() {
        return why;
    }
    let text = error.to_string();
    if error.kind() == io::ErrorKind::PermissionDenied
        || text.contains("EPERM")
        || text.contains("fusermount")
    {
        return format!(
            "not allowed to mount at {}: {text}. Run as root, or install fuse3 for its fusermount3 command",
            dir.display()
        );
    }
    format!("can't mount at {}: {text}", dir.display())
}
