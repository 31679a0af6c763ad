//! What the cluster has on a device, whatever the device was named for.
//!
//! There are two witnesses, and either is enough. The cluster knows the mount points of its servers, whose names come from the
//! UUID. And the file system is read, which also finds servers that were made by hand.

use super::disk::Purpose;
use super::membership::Membership;
use super::ssd::Space;
use engine::control::CsControl;
use mds::control::MdsControl;
use nix::mount::{MsFlags, mount, umount};
use nix::sched::{CloneFlags, unshare};
use std::collections::{BTreeSet, VecDeque};
use std::path::{Path, PathBuf};
use system::device::BlockDevice;
use wire::{CsId, MdsId};

/// A foreign file system may have millions of directories. Servers are near its top.
const MAX_DEPTH: usize = 4;
const MAX_ENTRIES: usize = 20_000;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Held {
    Data(CsId),
    Journal(CsId),
    Metadata(MdsId),
    /// The device can't be read, and may be that of this server.
    Perhaps(CsId),
}

impl std::fmt::Display for Held {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Held::Data(cs) => write!(f, "the data of CS#{cs}"),
            Held::Journal(cs) => write!(f, "the journal of CS#{cs}"),
            Held::Metadata(mds) => write!(f, "the metadata of MDS#{mds}"),
            Held::Perhaps(cs) => write!(f, "perhaps a part of CS#{cs}"),
        }
    }
}

#[derive(Default)]
pub struct Contents {
    /// Of servers that the cluster still lists, also in the partitions.
    pub held: BTreeSet<Held>,
    /// The chunk server in the directory `cs`, of any cluster.
    pub control: Option<CsControl>,
    /// Where the cluster's servers have last had it mounted.
    pub mount_point: Option<PathBuf>,
    /// `None` if it can't be read.
    pub space: Option<Space>,
}

impl Contents {
    /// Writes nothing to the device.
    pub fn of(device: &BlockDevice, membership: &Membership) -> Contents {
        let read = |top: &Path| Contents {
            held: search(top, membership),
            control: engine::control::read(&top.join("cs")).ok(),
            mount_point: None,
            space: Space::of(top).ok(),
        };
        let mut contents = with_file_system(device, read).unwrap_or_default();
        contents.add_mount_points(device, membership);
        if contents.space.is_none() && contents.held.is_empty() {
            contents.held.extend(possible_owners(device, membership).into_iter().map(Held::Perhaps));
        }
        for partition in device.partitions() {
            contents.held.extend(Contents::of(partition, membership).held);
        }
        contents
    }

    /// By the name alone: on its last host the device may have been mounted below another directory.
    fn add_mount_points(&mut self, device: &BlockDevice, membership: &Membership) {
        for cs in membership.members().map(|info| info.cs) {
            for (dir, held) in
                [(membership.data_dir(cs), Held::Data(cs)), (membership.journal_dir(cs), Held::Journal(cs))]
            {
                if let Some(point) =
                    dir.and_then(|dir| mount_point_in(&dir, device, &membership.stat.cluster))
                {
                    self.held.insert(held);
                    self.mount_point = Some(point);
                }
            }
        }
    }

    /// The member whose data it holds.
    pub fn member(&self) -> Option<CsId> {
        self.held.iter().find_map(|held| if let Held::Data(cs) = held { Some(*cs) } else { None })
    }
}

/// The part of `dir` that is named after the file system on this device.
pub fn mount_point_in(dir: &Path, device: &BlockDevice, cluster: &str) -> Option<PathBuf> {
    let uuids = device.signatures().iter().filter_map(|found| found.uuid.as_deref());
    let mut names = uuids.flat_map(|uuid| Purpose::ALL.map(|purpose| purpose.dir_name(cluster, uuid)));
    names.find_map(|name| dir.ancestors().find(|point| point.ends_with(&name)).map(PathBuf::from))
}

/// For a device that can't be read: a damaged file system of ours, or a part of LVM, RAID or LUKS that is not active.
fn possible_owners(device: &BlockDevice, membership: &Membership) -> Vec<CsId> {
    let is_layer = |kind: &str| ["LVM2_member", "linux_raid_member", "crypto_LUKS"].contains(&kind);
    let has_layer = device.signatures().iter().any(|found| is_layer(&found.kind));
    let disks = device.disks();
    let has_serial = |serial: &str| !serial.is_empty() && disks.iter().any(|disk| disk.serial == serial);
    let may_own = |cs: &CsId| match membership.drives.get(cs) {
        Some(drives) => has_layer && drives.all().any(|drive| drive.serial.split(", ").any(has_serial)),
        None => Purpose::of(device).is_some(),
    };
    membership.members().map(|info| info.cs).filter(|cs| !membership.is_active(*cs)).filter(may_own).collect()
}

fn search(top: &Path, membership: &Membership) -> BTreeSet<Held> {
    let mut held = BTreeSet::new();
    let mut dirs = VecDeque::from([(top.to_path_buf(), 0)]);
    let mut entries_left = MAX_ENTRIES;
    while let Some((dir, depth)) = dirs.pop_front() {
        held.extend(server_in(&dir, membership));
        for entry in dir.read_dir().into_iter().flatten().flatten().take(entries_left) {
            entries_left -= 1;
            if depth < MAX_DEPTH && entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                dirs.push_back((entry.path(), depth + 1));
            }
            // A running server has its journal open, so this one is in use, which is refused anyway, or left over.
            let is_needed =
                |cs: &CsId| membership.members().any(|info| info.cs == *cs) && !membership.is_active(*cs);
            let owner = owner_of_journal(&entry.file_name().to_string_lossy(), &membership.stat.cluster);
            // The master may not have noticed yet that the server has stopped.
            let has_stopped = |cs: &CsId| membership.is_active(*cs) && is_stopped_here(*cs, membership);
            held.extend(owner.filter(|cs| is_needed(cs) || has_stopped(cs)).map(Held::Journal));
        }
    }
    held
}

fn is_stopped_here(cs: CsId, membership: &Membership) -> bool {
    membership.server(cs).is_ok_and(|info| super::membership::is_this_host(&info.host))
        && membership.data_dir(cs).is_none_or(|dir| crate::commands::services::pid_of(&dir).is_none())
}

fn server_in(dir: &Path, membership: &Membership) -> Option<Held> {
    dir.join(shards::control::FILE).symlink_metadata().ok().filter(|found| found.is_file())?;
    if let Ok(cs) = engine::control::read(dir) {
        return (membership.is_ours(&cs.cluster, cs.cluster_info()) && !membership.is_removed(cs.id))
            .then_some(Held::Data(cs.id));
    }
    let mds =
        MdsControl::load(dir).ok().filter(|mds| membership.is_ours(&mds.cluster, mds.cluster_info()))?;
    membership.stat.mds.iter().any(|info| info.mds == mds.id).then_some(Held::Metadata(mds.id))
}

fn owner_of_journal(name: &str, cluster: &str) -> Option<CsId> {
    let rest = name.strip_suffix(".journal")?.strip_prefix(cluster)?.strip_prefix("-cs")?;
    rest.split_once("-shard-")?.0.parse().ok().map(CsId)
}

/// Calls `read` with the top of the device's file system. One that is not mounted is mounted read-only, without a replay of
/// its log, in a namespace that ends with this process.
fn with_file_system<T: Send>(device: &BlockDevice, read: impl FnOnce(&Path) -> T + Send) -> Option<T> {
    if let Some(top) = device.mount_point() {
        return Some(read(&top));
    }
    let (kind, options) = device.signatures().iter().find_map(|found| match &*found.kind {
        "xfs" => Some(("xfs", "norecovery,nouuid")),
        "ext3" | "ext4" => Some(("ext4", "noload")),
        _ => None,
    })?;
    let top = tempfile::tempdir().ok()?;
    let mount_and_read = || {
        unshare(CloneFlags::CLONE_NEWNS).ok()?;
        mount(None::<&str>, "/", None::<&str>, MsFlags::MS_REC | MsFlags::MS_SLAVE, None::<&str>).ok()?;
        let flags = MsFlags::MS_RDONLY | MsFlags::MS_NODEV | MsFlags::MS_NOSUID | MsFlags::MS_NOEXEC;
        mount(Some(&device.path), top.path(), Some(kind), flags, Some(options)).ok()?;
        let found = read(top.path());
        let _ = umount(top.path()); // Otherwise the end of the thread does it.
        Some(found)
    };
    std::thread::scope(|scope| scope.spawn(mount_and_read).join().expect("reading does not panic"))
}
