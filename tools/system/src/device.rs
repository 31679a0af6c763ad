//! A block device: what is on it, whether anything uses it, and formatting or erasing it.

use crate::error::{Error, Result, at};
use crate::files::{is_device, names_in};
use crate::fstab::Entry;
use crate::openers;
use crate::programs::{find_program, run};
use engine::drives::sysfs;
use nix::errno::Errno;
use nix::fcntl::{FallocateFlags, fallocate};
use std::fs::{self, File};
use std::os::unix::fs::{FileTypeExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

pub const DIR: &str = "/dev";
/// The label of a file system until mkfs has finished. An interrupted one leaves a signature, but no data.
const UNFINISHED_LABEL: &str = "pstorage-new";
/// No signal interrupts the erasure of one slice.
const ERASED_AT_ONCE: u64 = 256 << 20;

#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum)]
pub enum FileSystem {
    Xfs,
    Ext4,
}

impl FileSystem {
    /// XFS if this host can create it.
    pub fn choose(asked: Option<FileSystem>) -> Result<FileSystem> {
        let usable = |kind: FileSystem| kind.mkfs().map(|_| kind);
        match asked {
            Some(kind) => usable(kind),
            None => usable(FileSystem::Xfs).or_else(|why| usable(FileSystem::Ext4).map_err(|_| why)),
        }
    }

    pub fn name(self) -> &'static str {
        match self {
            FileSystem::Xfs => "xfs",
            FileSystem::Ext4 => "ext4",
        }
    }

    fn mkfs(self) -> Result<PathBuf> {
        let package = if self == FileSystem::Xfs { "xfsprogs" } else { "e2fsprogs" };
        let program = format!("mkfs.{}", self.name());
        find_program(&program).map_err(|_| Error::NeedsPackage { program, package })
    }
}

/// A file system, a partition table, or the mark of LVM, RAID or LUKS.
#[derive(Clone, PartialEq, Eq, Debug, serde::Deserialize)]
pub struct Signature {
    #[serde(rename = "type")]
    pub kind: String,
    pub uuid: Option<String>,
    pub label: Option<String>,
}

impl Signature {
    fn describe(&self) -> String {
        match (&*self.kind, &self.label) {
            ("gpt" | "dos" | "PMBR", _) => "a partition table".into(),
            ("LVM2_member", _) => "a part of an LVM volume group".into(),
            ("linux_raid_member", _) => "a member of a RAID array".into(),
            (kind, Some(label)) => format!("{kind} with the label '{label}'"),
            (kind, None) => kind.into(),
        }
    }
}

#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Usage {
    #[error("is mounted on {}", .0.display())]
    Mounted(PathBuf),
    #[error("is a part of {0} (LVM, RAID, dm-crypt or multipath)")]
    Held(String),
    #[error("is open in process {0}")]
    Open(String),
    #[error("is in use by the kernel, for example as swap, or by a mount in another namespace")]
    Busy,
    #[error("has a line in fstab, for {}: remove that first", .0.display())]
    InFstab(PathBuf),
}

pub struct BlockDevice {
    /// As it was typed.
    pub path: PathBuf,
    pub number: u64,
    pub bytes: u64,
    /// Without links.
    node: PathBuf,
    sys: PathBuf,
    signatures: Vec<Signature>,
    partitions: Vec<BlockDevice>,
}

impl BlockDevice {
    pub fn open(path: &Path) -> Result<BlockDevice> {
        let found = path.metadata().map_err(at(path))?;
        if !found.file_type().is_block_device() {
            return Err(Error::NotBlockDevice { path: path.into(), is_dir: found.is_dir() });
        }
        let sys = sysfs::dir_of(found.rdev()).canonicalize().map_err(at(path))?;
        let number = |name: &str| fs::read_to_string(sys.join(name)).ok()?.trim().parse::<u64>().ok();
        if number("ro") == Some(1) {
            return Err(Error::ReadOnly { path: path.into() });
        }
        let nodes = names_in(&sys).filter(|name| sys.join(name).join("partition").exists());
        // A container may lack them.
        let nodes = nodes.map(|name| Path::new("/dev").join(name)).filter(|node| node.exists());
        Ok(BlockDevice {
            path: path.into(),
            number: found.rdev(),
            bytes: number("size").unwrap_or(0) * 512,
            node: path.canonicalize().map_err(at(path))?,
            signatures: signatures(path)?,
            partitions: nodes.map(|node| BlockDevice::open(&node)).collect::<Result<_>>()?,
            sys,
        })
    }

    /// `None` for a directory, or a path that does not exist.
    pub fn open_if_device(path: &Path) -> Result<Option<BlockDevice>> {
        let is_device = path.metadata().is_ok_and(|found| found.file_type().is_block_device());
        is_device.then(|| BlockDevice::open(path)).transpose()
    }

    pub fn signatures(&self) -> &[Signature] {
        &self.signatures
    }

    pub fn partitions(&self) -> &[BlockDevice] {
        &self.partitions
    }

    /// Whether the directory is on it, or on one of its partitions.
    pub fn holds(&self, dir: &Path) -> bool {
        shards::host::mount_of(dir).is_some_and(|mount| self.is_device_of(&mount))
            || self.partitions.iter().any(|partition| partition.holds(dir))
    }

    /// Its signature, if it has exactly one.
    pub fn only_signature(&self) -> Option<&Signature> {
        self.signatures.first().filter(|_| self.signatures.len() == 1)
    }

    /// What formatting would destroy; empty for a blank device.
    pub fn contents(&self) -> String {
        let mut all: Vec<String> = self
            .signatures
            .iter()
            .filter(|found| found.label.as_deref() != Some(UNFINISHED_LABEL))
            .map(Signature::describe)
            .collect();
        all.dedup();
        let parts = self.partitions.iter().filter(|part| !part.signatures.is_empty());
        all.extend(parts.map(|part| format!("{} in {}", part.contents(), part.path.display())));
        all.join(", ")
    }

    pub fn overlaps(&self, other: &BlockDevice) -> bool {
        self.sys.starts_with(&other.sys) || other.sys.starts_with(&self.sys)
    }

    pub fn disks(&self) -> Vec<sysfs::Disk> {
        sysfs::disks(&self.sys)
    }

    pub fn is_rotating(&self) -> Option<bool> {
        shards::device::Device::below(&self.node).rotational
    }

    /// How fstab names its file system. Only a device in /dev is found by its UUID: a container may have it elsewhere.
    pub fn source(&self, uuid: &str) -> String {
        if self.node.starts_with("/dev") {
            format!("UUID={uuid}")
        } else {
            self.node.to_string_lossy().into()
        }
    }

    pub fn is_source_of(&self, entry: &Entry) -> bool {
        let is_at = |path: &str| fs::metadata(path).is_ok_and(|found| is_device(&found, self.number));
        let has = |field: fn(&Signature) -> &Option<String>, value: &str| {
            self.signatures.iter().any(|signature| field(signature).as_deref() == Some(value))
        };
        match entry.source.split_once('=').map(|(tag, value)| (tag, value.trim_matches('"'))) {
            Some(("UUID", uuid)) => has(|signature| &signature.uuid, uuid),
            Some(("LABEL", label)) => has(|signature| &signature.label, label),
            Some((tag @ ("PARTUUID" | "PARTLABEL" | "ID"), value)) => {
                is_at(&format!("/dev/disk/by-{}/{value}", tag.to_lowercase()))
            }
            _ => entry.source.starts_with('/') && is_at(&entry.source),
        }
    }

    pub fn is_device_of(&self, mount: &shards::host::Mount) -> bool {
        is_mount_of(mount, self.number)
    }

    pub fn mount_point(&self) -> Option<PathBuf> {
        shards::host::mounts().into_iter().find(|mount| self.is_device_of(mount)).map(|mount| mount.dir)
    }

    /// Fails if the device or one of its partitions is in use, or would be after a boot.
    pub fn check_unused(&self, fstab: &[Entry]) -> Result {
        self.partitions.iter().try_for_each(|partition| partition.check_unused(fstab))?;
        let holder = names_in(&self.sys.join("holders")).next().map(|name| {
            let mapped = fs::read_to_string(self.sys.join("holders").join(&name).join("dm/name"));
            mapped.map_or(format!("/dev/{name}"), |name| format!("/dev/mapper/{}", name.trim()))
        });
        let exclusive = || File::options().read(true).custom_flags(nix::libc::O_EXCL).open(&self.node);
        let is_busy = || exclusive().is_err_and(|error| error.raw_os_error() == Some(nix::libc::EBUSY));
        let usage = (self.mount_point().map(Usage::Mounted))
            .or(holder.map(Usage::Held))
            .or_else(|| openers::user_of(&self.node, self.number).map(|user| Usage::Open(user.to_string())))
            .or_else(|| is_busy().then_some(Usage::Busy))
            .or_else(|| {
                fstab.iter().find(|entry| self.is_source_of(entry)).map(|e| Usage::InFstab(e.dir.clone()))
            });
        usage.map_or(Ok(()), |usage| Err(Error::InUse { path: self.path.clone(), usage }))
    }

    /// Makes all of it read as zeros. Its start comes last, so that a device which is half erased does not look blank.
    pub fn erase(&self) -> Result {
        crate::wait_for(std::time::Duration::from_secs(30), || self.check_unused(&[]))?;
        let opened = File::options().write(true).custom_flags(nix::libc::O_EXCL).open(&self.node);
        let file = opened.map_err(at(&self.path))?;
        if signatures(&self.node)? != self.signatures {
            return Err(at(&self.path)(std::io::Error::other("it is another device by now")));
        }
        for start in (0..self.bytes.div_ceil(ERASED_AT_ONCE)).rev().map(|nth| nth * ERASED_AT_ONCE) {
            let bytes = ERASED_AT_ONCE.min(self.bytes - start);
            let zero =
                |how| fallocate(&file, how | FallocateFlags::FALLOC_FL_KEEP_SIZE, start as _, bytes as _);
            // The first way needs a drive that zeroes blocks by itself. With the second the kernel writes them.
            match zero(FallocateFlags::FALLOC_FL_PUNCH_HOLE) {
                Err(Errno::EOPNOTSUPP) => zero(FallocateFlags::FALLOC_FL_ZERO_RANGE),
                result => result,
            }
            .map_err(|errno| at(&self.path)(std::io::Error::from(errno)))?;
        }
        file.sync_all().map_err(at(&self.path))
    }

    /// Destroys all that is on it.
    pub fn format(&self, kind: FileSystem, label: &str, uuid: &str) -> Result {
        // The kernel closes the files of a server that has just stopped a little later.
        crate::wait_for(std::time::Duration::from_secs(5), || self.check_unused(&[]))?;
        let wipefs = find_program("wipefs")?;
        for device in self.partitions.iter().chain([self]) {
            run(&wipefs, &[&"--all", &"--quiet", &device.node])?;
        }
        let mkfs = kind.mkfs()?;
        let node = &self.node;
        match kind {
            FileSystem::Xfs => {
                run(&mkfs, &[&"-q", &"-f", &"-L", &UNFINISHED_LABEL, &"-m", &format!("uuid={uuid}"), node])?;
                run(&find_program("xfs_db")?, &[&"-x", &"-c", &format!("label {label}"), node])?;
            }
            FileSystem::Ext4 => {
                // A server has few files, and nothing else needs a reserve there.
                run(
                    &mkfs,
                    &[&"-q", &"-F", &"-L", &UNFINISHED_LABEL, &"-U", &uuid, &"-m0", &"-Tlargefile", node],
                )?;
                run(&find_program("e2label")?, &[node, &label])?;
            }
        }
        // systemd mounts it once udev knows the UUID. Without udev there is nothing to wait for.
        let _ = find_program("udevadm").and_then(|udevadm| {
            run(&udevadm, &[&"trigger", node]).and_then(|_| run(&udevadm, &[&"settle", &"--timeout=30"]))
        });
        Ok(())
    }
}

/// The readable devices in a directory, without the paths and parts of other devices. Those that this host uses as disks of
/// guests are left out too: reading one may wait for the very server that is looked for.
pub fn all_in(dir: &Path) -> impl Iterator<Item = BlockDevice> {
    let is_candidate = |path: &PathBuf| {
        let Some(found) = path.metadata().ok().filter(|found| found.file_type().is_block_device()) else {
            return false;
        };
        let sys = sysfs::dir_of(found.rdev());
        let is_virtual =
            |disk: &sysfs::Disk| ["ublk", "nbd", "sr", "fd"].iter().any(|kind| disk.name.starts_with(kind));
        fs::read_to_string(sys.join("size")).is_ok_and(|size| size.trim() != "0")
            && names_in(&sys.join("holders")).next().is_none()
            && !sysfs::disks(&sys).iter().any(is_virtual)
    };
    names_in(dir)
        .map(|name| dir.join(name))
        .filter(is_candidate)
        .filter_map(|path| BlockDevice::open(&path).ok())
}

/// Does not read the device: a dead one may still be mounted, also when its node is gone.
pub fn mount_point_of(node: &Path) -> Option<PathBuf> {
    let found = node.metadata();
    let is_it = |mount: &shards::host::Mount| match &found {
        Ok(found) => found.file_type().is_block_device() && is_mount_of(mount, found.rdev()),
        Err(_) => Path::new(&mount.source) == node,
    };
    shards::host::mounts().into_iter().find(is_it).map(|mount| mount.dir)
}

fn is_mount_of(mount: &shards::host::Mount, number: u64) -> bool {
    mount.device == format!("{}:{}", nix::sys::stat::major(number), nix::sys::stat::minor(number))
}

fn signatures(device: &Path) -> Result<Vec<Signature>> {
    #[derive(serde::Deserialize)]
    struct Listed {
        signatures: Vec<Signature>,
    }
    // wipefs takes a device that it can't read for a blank one.
    let read_start = |mut file: File| std::io::Read::read_exact(&mut file, &mut [0; 512]);
    File::open(device)
        .and_then(read_start)
        .map_err(|source| Error::Unreadable { path: device.into(), source })?;
    let device = std::path::absolute(device).map_err(at(device))?;
    let json =
        run(&find_program("wipefs")?, &[&"--no-act", &"--json", &"--output=TYPE,UUID,LABEL", &device])?;
    if json.is_empty() {
        return Ok(Vec::new());
    }
    let listed = serde_json::from_str::<Listed>(&json);
    listed.map(|listed| listed.signatures).map_err(Error::Signatures)
}
