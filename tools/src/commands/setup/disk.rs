//! A device on its way to a mounted file system with a line in fstab.
//!
//! The file system's label says that it is ours, and its UUID gives the mount point. So a device is recognised under any
//! name, after an interruption, and on a host that was installed anew.

use super::Setup;
use super::device::{BlockDevice, FileSystem};
use super::fstab::Entry;
use super::system::{find_program, mounted_at, run};
use crate::Outcome;
use crate::tables::human;
use std::path::{Path, PathBuf};

/// The host boots without a disk that has died, and its servers still start after their disks.
const MOUNT_OPTIONS: &str = "noatime,nodev,nosuid,nofail,x-systemd.before=local-fs.target";

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    Data,
    Journals,
}

impl Purpose {
    /// XFS allows 12 characters.
    fn label(self) -> &'static str {
        match self {
            Purpose::Data => "pstorage-cs",
            Purpose::Journals => "pstorage-ssd",
        }
    }

    fn min_bytes(self) -> u64 {
        match self {
            Purpose::Data => 900 << 20,
            Purpose::Journals => 300 << 20,
        }
    }
}

/// What may be done to a device.
pub struct Permission<'a> {
    pub wipe: bool,
    pub file_system: Option<FileSystem>,
    /// Whether a server of the cluster may have a directory on the mount point of this name.
    pub is_needed: &'a dyn Fn(&Path) -> bool,
}

pub struct Disk {
    pub device: BlockDevice,
    purpose: Purpose,
    uuid: String,
    entry: Entry,
    /// `None`: it keeps its file system.
    format: Option<FileSystem>,
}

impl Disk {
    /// Decides what to do with a device, or refuses it. Changes nothing.
    pub fn examine(setup: &Setup, device: BlockDevice, purpose: Purpose, may: &Permission) -> Outcome<Disk> {
        let (fstab, shown) = (setup.system.fstab.entries()?, device.path.display().to_string());
        let ours = device.only_signature().filter(|found| found.label.as_deref() == Some(purpose.label()));
        if let Some((uuid, kind)) = ours.and_then(|found| Some((found.uuid.clone()?, found.kind.clone()))) {
            let listed = fstab.iter().find(|entry| device.is_source_of(entry)).cloned();
            let entry = listed.clone().unwrap_or_else(|| entry_of(setup, &device, purpose, &uuid, &kind));
            let is_mounted = match mounted_at(&entry.dir) {
                Some(mount) if !device.is_device_of(&mount) => {
                    let (other, dir) = (mount.source, entry.dir.display());
                    return Err(format!(
                        "{shown} has the file system that belongs on {dir}, where {other} is mounted. If it is the same \
                         drive under a new name, stop its server, unmount {dir}, and repeat the command"
                    ));
                }
                Some(_) => true,
                None => device.check_unused(&[]).map(|()| false)?,
            };
            // --wipe in a repeated command must not destroy what the first run has made.
            if !may.wipe || listed.is_some() || is_mounted || (may.is_needed)(&entry.dir) {
                return Ok(Disk { device, purpose, uuid, entry, format: None });
            }
        }
        device.check_unused(&fstab)?;
        let contents = device.contents();
        if !contents.is_empty() && !may.wipe {
            return Err(format!("{shown} is not blank: it holds {contents}. --wipe destroys that"));
        }
        Disk::to_format(setup, device, purpose, may.file_system)
    }

    /// For a device whose contents may be destroyed.
    pub fn to_format(
        setup: &Setup,
        device: BlockDevice,
        purpose: Purpose,
        kind: Option<FileSystem>,
    ) -> Outcome<Disk> {
        if device.bytes < purpose.min_bytes() {
            let (has, needs) = (human(device.bytes), human(purpose.min_bytes()));
            return Err(format!("{} is too small: it has {has}, and needs {needs}", device.path.display()));
        }
        let (kind, uuid) = (FileSystem::choose(kind)?, new_uuid());
        let entry = entry_of(setup, &device, purpose, &uuid, kind.name());
        Ok(Disk { device, purpose, uuid, entry, format: Some(kind) })
    }

    pub fn dir(&self) -> &Path {
        &self.entry.dir
    }

    /// Of the chunk server on a data disk.
    pub fn server_dir(&self) -> PathBuf {
        self.dir().join("cs")
    }

    pub fn uuid(&self) -> &str {
        &self.uuid
    }

    pub fn is_mounted(&self) -> bool {
        mounted_at(self.dir()).is_some()
    }

    pub fn is_listed(&self, setup: &Setup) -> Outcome<bool> {
        Ok(setup.system.fstab.entries()?.iter().any(|entry| entry.dir == self.entry.dir))
    }

    /// Formats and mounts it, as far as that is not done.
    pub fn prepare(&self, setup: &Setup) -> Outcome {
        let (device, entry, fstab) = (&self.device, &self.entry, &setup.system.fstab);
        let (shown, dir) = (device.path.display(), entry.dir.display());
        let mut what = format!("format {shown} ({}) with {}", human(device.bytes), entry.kind);
        match self.format {
            None => setup.steps.keep(&what),
            Some(kind) => {
                let contents = device.contents();
                if !contents.is_empty() {
                    what += &format!(", which destroys {contents}");
                }
                setup.steps.run(&what, || device.format(kind, self.purpose.label(), &self.uuid))?;
            }
        }
        let what = format!("add {dir} to {}", fstab.path().display());
        let was_listed = self.is_listed(setup)?;
        setup.steps.ensure(was_listed, &what, || fstab.add(entry))?;
        let directly = || {
            let node = std::path::absolute(&device.path).map_err(shards::text::at(&device.path))?;
            run(&find_program("mount")?, &[&"-t", &entry.kind, &"-o", &entry.options, &node, &entry.dir])
                .map(drop)
        };
        setup.steps.ensure(self.is_mounted(), &format!("mount {shown} on {dir}"), || {
            if let Err(why) = setup.system.mount(entry, directly) {
                // Its line would keep --wipe from a file system that is damaged.
                return if was_listed {
                    Err(why)
                } else {
                    setup.system.forget_mount(&entry.dir).and(Err(why))
                };
            }
            // `nofail` lets mount succeed without a device.
            let is_there = mounted_at(&entry.dir).is_some_and(|mount| device.is_device_of(&mount));
            is_there.then_some(()).ok_or_else(|| "it is not mounted there afterwards: see 'dmesg'".into())
        })
    }
}

fn entry_of(setup: &Setup, device: &BlockDevice, purpose: Purpose, uuid: &str, kind: &str) -> Entry {
    let word = if purpose == Purpose::Data { "disk" } else { "ssd" };
    let name = format!("{}-{word}-{}", setup.cluster, uuid.split('-').next().unwrap_or_default());
    Entry {
        source: device.source(uuid),
        dir: setup.base_dir.join(name),
        kind: kind.into(),
        options: MOUNT_OPTIONS.into(),
    }
}

/// Version 4.
fn new_uuid() -> String {
    let mut bytes: [u8; 16] = shards::host::random_bytes();
    (bytes[6], bytes[8]) = (bytes[6] & 0x0f | 0x40, bytes[8] & 0x3f | 0x80);
    [0..4, 4..6, 6..8, 8..10, 10..16].map(|range| shards::text::hex(&bytes[range])).join("-")
}
