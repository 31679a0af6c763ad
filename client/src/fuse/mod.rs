//! The mount: turns FUSE requests into [`Call`]s, and their results into FUSE replies.
//!
//! | file | subject |
//! |---|---|
//! | [`device`] | requests of the kernel and replies to them, in the format of `/dev/fuse` |
//! | [`served`], [`lanes`] | the front end on each lane, which submits reads and direct writes; order among lanes |
//! | [`filesystem`] | the operations; each hands one call to the core and returns |
//! | [`create`] | `open` with `O_CREAT`, while other hosts create the same name |
//! | [`convert`] | attributes, times and errors between the cluster and FUSE |
//! | [`directory`] | reading directories page by page |
//! | [`names`] | checks the kernel's cached names before they are acted on; expires them at a lock |
//! | [`dentries`], [`retries`], [`threads`] | for that: the kernel's names; system calls that got `ESTALE`; `/proc` |
//! | [`locks`] | locks on ranges of bytes (`fcntl`) |
//! | [`info`] | `.pstorage.info/`: statistics of this mount |
//! | [`pages`] | makes the kernel drop outdated pages |
//! | [`xattr`] | extended attributes, and the cluster's own as `user.pstorage.*` |
//! | [`flags`], [`ranges`] | `chattr`; `copy_file_range` and `lseek` |
//! | [`privileges`] | clears set-ID bits |
//! | [`options`] | the options of `-o` |
//!
//! The client's lanes serve the kernel and never wait for it: a reply is sent when its call ends, so any number
//! of requests can be in progress.
//!
//! Caching: a file opened with O_DIRECT bypasses the kernel's cache, with parallel writes. Others use it in
//! write-through mode (writes that are delayed wait in the core, [`crate::core`]). Pages are kept as long as nobody
//! else has written to the file, as its leases tell. They are dropped at the next open, when a lease is lost and, while
//! another host may write to the file, every second. Shared mappings work in both modes (with O_DIRECT from Linux
//! 6.9 on).
//!
//! Owners and modes are stored by the cluster and enforced by the kernel (`default_permissions`) on each mount;
//! the cluster itself knows only the rights of the node ([`wire::rights`]). Set-uid and set-gid bits
//! are cleared by writes, truncation and changes of owner; the mount is `nosuid` unless asked otherwise.

mod convert;
mod create;
mod dentries;
mod device;
mod directory;
mod filesystem;
mod flags;
mod info;
mod lanes;
mod locks;
mod names;
mod options;
mod pages;
mod privileges;
mod ranges;
mod retries;
mod served;
mod threads;
mod xattr;

pub use filesystem::{negotiate, open_flags};
pub use options::{MountExtras, MountOptions, cache_mb, subdirectory};
pub use pages::KernelPages;

use crate::cluster::Cluster;
use fuser::{Config, Filesystem, KernelConfig, MountOption, Request, Session, SessionACL, Version};
use std::io;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, channel};

/// What fuser does for us: it mounts, does the handshake with the kernel, and unmounts.
struct Greeter {
    /// Set if the kernel knows `FUSE_EXPIRE_ONLY` (Linux 6.2).
    can_expire: Arc<AtomicBool>,
}

impl Filesystem for Greeter {
    fn init(&mut self, _req: &Request, config: &mut KernelConfig) -> io::Result<()> {
        negotiate(config);
        self.can_expire.store(config.kernel_abi() >= Version(7, 38), Ordering::Relaxed);
        Ok(())
    }
}

/// A mount that is being served. Dropping it unmounts.
pub struct Mounted {
    session: Session<Greeter>,
    pages: KernelPages,
    ended: Receiver<()>,
    pub place: MountPoint,
}

/// Where a mount was made.
#[derive(Clone)]
pub struct MountPoint {
    dir: PathBuf,
    /// `MAJOR:MINOR` of what is mounted there.
    device: Option<String>,
}

impl MountPoint {
    fn at(dir: &Path) -> MountPoint {
        let mount = shards::host::mount_of(dir).filter(|mount| mount.dir == dir);
        MountPoint { dir: dir.into(), device: mount.map(|mount| mount.device) }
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
        self.pages.clone()
    }

    /// Returns when it is unmounted, or its client has ended.
    pub fn wait(self) {
        if self.ended.recv().is_ok() || !self.place.is_ours() {
            // Dropped, it would unmount whatever is mounted there by now.
            std::mem::forget(self.session);
        }
    }
}

/// Mounts the cluster at `dir`, an absolute path without links.
pub fn mount(cluster: &Cluster, name: &str, dir: &Path, options: &MountOptions) -> io::Result<Mounted> {
    mount_with(cluster, name, dir, options, &MountExtras::default())
}

/// [`mount`] with further options.
pub fn mount_with(
    cluster: &Cluster,
    name: &str,
    dir: &Path,
    options: &MountOptions,
    extras: &MountExtras,
) -> io::Result<Mounted> {
    let lanes = cluster.lanes(extras.lane_count(options)).map_err(io::Error::other)?;
    let can_expire = Arc::new(AtomicBool::new(false));
    let greeter = Greeter { can_expire: can_expire.clone() };
    let source = format!("pstorage://{name}{}", extras.subdirectory.as_deref().unwrap_or(""));
    let session = Session::new(greeter, dir, &config(&source, options))?;
    let info = info::Info::new(options.cache.as_ref().map(|c| c.path.clone()));
    let pages = KernelPages::new(session.notifier());
    let can_expire = can_expire.load(Ordering::Relaxed);
    let names = names::Names::new(cluster.mailbox(), options.overrides, pages.clone(), can_expire);
    let fs = filesystem::PstorageFs::new(cluster.mailbox(), options, info, pages.clone(), names);
    let (tell, ended) = channel();
    let (fs, mut tell) = (Arc::new(fs), Some(tell));
    for (lane, peers) in lanes.iter().zip(lanes::Peers::all(lanes.len())) {
        // Where `/dev/fuse` can't be opened, lanes share one descriptor, and with it a lock in the kernel.
        let clone = tell.is_none().then(|| shards::host::clone_fuse(session.as_fd()).ok()).flatten();
        let device = clone.map_or_else(|| session.as_fd().try_clone_to_owned(), Ok)?;
        lane.host(Box::new(served::Served::new(device, fs.clone(), peers, tell.take())?));
    }
    let place = MountPoint::at(dir);
    place.read_far_ahead();
    Ok(Mounted { session, pages, ended, place })
}

/// The configuration for a mount of `source`; `perf` also uses it, for a mount with nothing behind it.
pub fn config(source: &str, options: &MountOptions) -> Config {
    let mut config = Config::default();
    config.mount_options = options.mount_options.clone();
    config.mount_options.push(MountOption::FSName(source.into()));
    // With `Subtype` the kernel would not learn the type, and `mount -o remount` would find no helper.
    config.mount_options.push(MountOption::CUSTOM("subtype=pstorage".into()));
    config.mount_options.push(MountOption::DefaultPermissions);
    config.acl = if options.only_owner { SessionACL::Owner } else { SessionACL::All };
    config
}

/// Checks whether the kernel's FUSE device can be used; the error says what to do.
pub fn device_is_there() -> Result<(), String> {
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
    if let Err(why) = device_is_there() {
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
