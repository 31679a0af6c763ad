//! A device on its way to a mounted file system with a line in fstab.
//!
//! The file system's label says that it is ours, and its UUID gives the mount point. So a device is recognised under any
//! name, after an interruption, and on a host that was installed anew.

use super::Setup;
use super::contents::Contents;
use super::membership::Membership;
use super::refusal::Refusal;
use super::ssd::{self, Space};
use super::system::mounted_at;
use crate::Outcome;
use crate::commands::services;
use crate::tables::human;
use std::path::{Path, PathBuf};
use system::device::{BlockDevice, FileSystem};
use system::fstab::Entry;
use system::programs::{find_program, run};
use wire::CsId;

/// The host boots without a disk that has died, and its servers still start after their disks.
const MOUNT_OPTIONS: &str = "noatime,nodev,nosuid,nofail,x-systemd.before=local-fs.target";

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    Data,
    Journals,
}

impl Purpose {
    pub const ALL: [Purpose; 2] = [Purpose::Data, Purpose::Journals];

    /// By the label.
    pub fn of(device: &BlockDevice) -> Option<Purpose> {
        let label = device.only_signature()?.label.as_deref()?;
        Purpose::ALL.into_iter().find(|purpose| purpose.label() == label)
    }

    /// The last part of the mount point.
    pub fn dir_name(self, cluster: &str, uuid: &str) -> String {
        let word = if self == Purpose::Data { "disk" } else { "ssd" };
        format!("{cluster}-{word}-{}", uuid.split('-').next().unwrap_or_default())
    }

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
    pub membership: &'a Membership,
}

/// A server that was removed, or one of another cluster, whose disk is formatted.
pub struct Obsolete {
    pub cs: CsId,
    dir: PathBuf,
    pub ssds: Vec<PathBuf>,
    /// This host still counts it among its servers.
    pub is_listed: bool,
}

pub struct Disk {
    pub device: BlockDevice,
    /// Empty if it is formatted.
    pub contents: Contents,
    pub obsolete: Option<Obsolete>,
    purpose: Purpose,
    uuid: String,
    entry: Entry,
    /// `None`: it keeps its file system.
    format: Option<FileSystem>,
}

impl Disk {
    /// Decides what to do with a device, or refuses it. Changes nothing.
    pub fn examine(setup: &Setup, device: BlockDevice, purpose: Purpose, may: &Permission) -> Outcome<Disk> {
        let fstab = setup.system.fstab.entries()?;
        let ours = device.only_signature().filter(|_| Purpose::of(&device) == Some(purpose));
        let Some((uuid, kind)) = ours.and_then(|found| Some((found.uuid.clone()?, found.kind.clone())))
        else {
            return Disk::examine_other(setup, device, purpose, may, &fstab);
        };
        let contents = Contents::of(&device, may.membership);
        let listed = fstab.iter().find(|entry| device.is_source_of(entry)).cloned();
        let mut entry = listed.clone().unwrap_or_else(|| entry_of(setup, &device, purpose, &uuid, &kind));
        // The control files of its servers have the path of an SSD.
        if let Some(point) =
            contents.mount_point.clone().filter(|_| listed.is_none() && purpose == Purpose::Journals)
        {
            entry.dir = point;
        }
        let is_mounted = match mounted_at(&entry.dir) {
            Some(mount) if !device.is_device_of(&mount) => {
                return Err(Refusal::PlaceIsTaken(device.path, entry.dir, mount.source).into());
            }
            Some(_) => true,
            None => device.check_unused(&[]).map(|()| false)?,
        };
        let disk = Disk { device, contents, obsolete: None, purpose, uuid, entry, format: None };
        let is_kept = match purpose {
            Purpose::Data => disk.contents.member().is_some(),
            Purpose::Journals => !disk.contents.held.is_empty(),
        };
        if is_kept {
            return Ok(disk);
        }
        check_free(&disk.device, &disk.contents)?;
        let obsolete = disk.find_obsolete(setup, may)?;
        // --wipe in a repeated command must not destroy what the first run has made.
        if obsolete.is_none() && (!may.wipe || listed.is_some() || is_mounted) {
            return match may.file_system {
                Some(asked) if asked.name() != kind => Err(Refusal::Differs {
                    subject: disk.device.path.display().to_string(),
                    found: kind,
                    option: "--fs",
                    remedy: "unmount it, remove its line from fstab, and add --wipe".into(),
                }
                .into()),
                _ => Ok(disk),
            };
        }
        Ok(Disk { obsolete, ..Disk::to_format(setup, disk.device, purpose, may.file_system)? })
    }

    /// For a device that `add-disk` has not formatted, or has formatted for the other purpose.
    fn examine_other(
        setup: &Setup,
        device: BlockDevice,
        purpose: Purpose,
        may: &Permission,
        fstab: &[Entry],
    ) -> Outcome<Disk> {
        // A foreign file system that is in use is not read, since a guest may be writing it.
        if Purpose::of(&device).is_none() {
            device.check_unused(fstab)?;
        }
        check_free(&device, &Contents::of(&device, may.membership))?;
        device.check_unused(fstab)?;
        let contents = device.contents();
        if !contents.is_empty() && !may.wipe {
            return Err(Refusal::NotBlank(device.path, contents).into());
        }
        Disk::to_format(setup, device, purpose, may.file_system)
    }

    /// Fails if the server that it holds, which is no member, is not ours to wipe.
    fn find_obsolete(&self, setup: &Setup, may: &Permission) -> Outcome<Option<Obsolete>> {
        let Some(control) = self.contents.control.as_ref().filter(|_| self.purpose == Purpose::Data) else {
            return Ok(None);
        };
        let device = self.device.path.clone();
        let dir = self.server_dir();
        let is_ours = may.membership.is_ours(&control.cluster, control.cluster_info());
        let is_listed = services::is_listed(&setup.context, &dir)?;
        let refusal = match (is_ours, may.wipe) {
            (false, _) if is_listed => Refusal::HoldsNeighbour(device, control.id, control.cluster.clone()),
            (false, false) => Refusal::HoldsForeign(device, control.id, control.cluster.clone()),
            (true, false) => Refusal::HoldsRemoved(device, control.id),
            (_, true) => {
                // The files on an SSD are named after cluster and number, which another cluster's server may have too.
                let ssds = if is_ours { ssd::dirs_of(control) } else { Vec::new() };
                return Ok(Some(Obsolete { cs: control.id, dir, ssds, is_listed }));
            }
        };
        Err(refusal.into())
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
        Ok(Disk {
            device,
            contents: Contents::default(),
            obsolete: None,
            purpose,
            uuid,
            entry,
            format: Some(kind),
        })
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

    pub fn file_system(&self) -> &str {
        &self.entry.kind
    }

    pub fn may_rotate(&self) -> bool {
        self.device.is_rotating() != Some(false)
    }

    /// Once it is mounted.
    pub fn space(&self) -> Space {
        self.contents.space.unwrap_or_else(|| Space::when_formatted(&self.device))
    }

    pub fn is_mounted(&self) -> bool {
        mounted_at(self.dir()).is_some()
    }

    fn is_listed(&self, setup: &Setup) -> Outcome<bool> {
        Ok(setup.system.fstab.entries()?.iter().any(|entry| entry.dir == self.entry.dir))
    }

    /// Formats and mounts it, as far as that is not done.
    pub fn prepare(&self, setup: &Setup) -> Outcome {
        if let Some(old) = &self.obsolete {
            super::retire::retire(setup, old.cs, &old.dir, &old.ssds)?;
        }
        setup.note_place(self.dir());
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
                setup.steps.run(&what, || Ok(device.format(kind, self.purpose.label(), &self.uuid)?))?;
            }
        }
        let what = format!("add {dir} to {}", fstab.path().display());
        let was_listed = self.is_listed(setup)?;
        setup.steps.ensure(was_listed, &what, || Ok(fstab.add(entry)?))?;
        let directly = || {
            let node = std::path::absolute(&device.path).map_err(shards::text::at(&device.path))?;
            run(&find_program("mount")?, &[&"-t", &entry.kind, &"-o", &entry.options, &node, &entry.dir])?;
            Ok(())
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

/// Refuses a device with anything that the cluster still lists.
pub fn check_free(device: &BlockDevice, contents: &Contents) -> Result<(), Refusal> {
    let held: Vec<String> = contents.held.iter().map(ToString::to_string).collect();
    match held.is_empty() {
        true => Ok(()),
        false => Err(Refusal::HoldsMember { device: device.path.clone(), held: held.join(", ") }),
    }
}

fn entry_of(setup: &Setup, device: &BlockDevice, purpose: Purpose, uuid: &str, kind: &str) -> Entry {
    Entry {
        source: device.source(uuid),
        dir: setup.base_dir.join(purpose.dir_name(&setup.cluster, uuid)),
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
