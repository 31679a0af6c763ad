//! The SSD for journals and read caches: a device or a directory, and the space that it has to give.

use super::Setup;
use super::disk::{Disk, Permission, Purpose};
use super::retire;
use crate::Outcome;
use crate::commands::advise::SharedSsd;
use crate::commands::{make, services};
use engine::control::CsControl;
use engine::map_cache;
use shards::text::at;
use std::path::{Path, PathBuf};
use system::device::BlockDevice;
use wire::CsId;

/// On an SSD: the last value of `--journal-slots`.
const SLOTS_FILE: &str = "slots";

#[derive(Clone, Copy)]
pub struct Space {
    pub total_bytes: u64,
    pub free_bytes: u64,
    pub slots: Option<u16>,
    /// Servers with a journal there.
    served: usize,
}

impl Space {
    pub fn of(dir: &Path) -> Outcome<Space> {
        let (total_bytes, free_bytes) = shards::host::space(dir).map_err(at(dir))?;
        let names = dir.read_dir().map_err(at(dir))?.flatten().map(|entry| entry.file_name());
        let is_first_journal = |name: &str| name.contains("-shard-000-") && name.ends_with(".journal");
        let served = names.filter(|name| is_first_journal(&name.to_string_lossy())).count();
        let slots = shards::text::read_if_there(&dir.join(SLOTS_FILE)).ok().flatten();
        Ok(Space { total_bytes, free_bytes, slots: slots.and_then(|text| text.trim().parse().ok()), served })
    }

    /// The least that a new file system has. The log of XFS takes 64 MB or more, and its tables up to 2 %.
    pub fn when_formatted(device: &BlockDevice) -> Space {
        let bytes = (device.bytes / 100 * 97).saturating_sub(80 << 20);
        Space { total_bytes: bytes, free_bytes: bytes, slots: None, served: 0 }
    }
}

pub enum Ssd {
    Device(Disk),
    Directory(PathBuf),
}

impl Ssd {
    /// Accepts or refuses it. Changes nothing.
    pub fn examine(setup: &Setup, path: &Path, may: &Permission) -> Outcome<Ssd> {
        if !path.is_dir() {
            return Ok(Ssd::Device(Disk::examine(setup, BlockDevice::open(path)?, Purpose::Journals, may)?));
        }
        make::check_mounted(path)?;
        engine::control::KIND.check_direct_io(path)?;
        Ok(Ssd::Directory(path.canonicalize().map_err(at(path))?))
    }

    pub fn dir(&self) -> &Path {
        match self {
            Ssd::Device(disk) => disk.dir(),
            Ssd::Directory(dir) => dir,
        }
    }

    /// As it was typed.
    pub fn name(&self) -> &Path {
        match self {
            Ssd::Device(disk) => &disk.device.path,
            Ssd::Directory(dir) => dir,
        }
    }

    pub fn contains(&self, dir: &Path) -> bool {
        dir.starts_with(services::real_name(self.dir()))
    }

    /// `leaving`: servers whose files there are deleted first.
    pub fn share(&self, setup: &Setup, slots: Option<u16>, leaving: &[CsId]) -> Outcome<SharedSsd> {
        let mut space = match self {
            // The size by which the first server got its share, before there was a file system.
            Ssd::Device(disk) => {
                Space { total_bytes: Space::when_formatted(&disk.device).total_bytes, ..disk.space() }
            }
            Ssd::Directory(dir) => Space::of(dir)?,
        };
        let mut copies_bytes = map_cache::bytes_of_copies(self.dir());
        for cs in leaving {
            let files = retire::files_on_ssd(&setup.cluster, *cs, self.dir());
            for file in &files {
                let bytes = map_cache::allocated_bytes(file);
                space.free_bytes += bytes;
                if file.extension().is_some_and(|extension| extension == "maps") {
                    copies_bytes = copies_bytes.saturating_sub(bytes);
                }
            }
            space.served = space.served.saturating_sub(usize::from(!files.is_empty()));
        }
        let Space { total_bytes, free_bytes, served, .. } = space;
        let free_slots = usize::from(slots.or(space.slots).unwrap_or(0)).saturating_sub(served);
        Ok(SharedSsd { total_bytes, free_bytes, copies_bytes, served, free_slots })
    }

    pub fn prepare(&self, setup: &Setup, slots: Option<u16>) -> Outcome {
        if let Ssd::Device(disk) = self {
            disk.prepare(setup)?;
        }
        let Some(slots) = slots else { return Ok(()) };
        let file = self.dir().join(SLOTS_FILE);
        let is_noted = Space::of(self.dir()).is_ok_and(|space| space.slots == Some(slots));
        let what = format!("divide {} into {}", self.name().display(), shards::plural(slots, "share"));
        setup.steps.ensure(is_noted, &what, || {
            shards::ring::replace_file(&file, format!("{slots}\n").as_bytes()).map_err(at(&file))
        })
    }
}

/// The directories of a server's journals and of its read cache.
pub fn dirs_of(control: &CsControl) -> Vec<PathBuf> {
    let cache = control.cache.as_ref().map(|cache| cache.dir.clone());
    let mut dirs: Vec<PathBuf> = control.journal_dir.iter().cloned().chain(cache).collect();
    dirs.dedup();
    dirs
}

pub fn is_usable(dir: &Path) -> bool {
    make::check_mounted(dir).is_ok()
        && dir.read_dir().is_ok_and(|mut entries| entries.all(|entry| entry.is_ok()))
}

/// Unmounts an SSD that `add-disk` has mounted, unless others than the `leaving` servers use it: each boot would wait for one
/// that was pulled. Returns whether it is free to be pulled.
pub fn forget_if_unused(setup: &Setup, ssd: &Path, leaving: &[CsId]) -> Outcome<bool> {
    let membership = super::membership::Membership::ask(setup)?;
    let is_leaving = |control: &CsControl| control.cluster == setup.cluster && leaving.contains(&control.id);
    let listed = services::noted(&setup.context)?;
    let controls = listed.iter().filter_map(|dir| engine::control::read(dir).ok());
    // The cluster also knows the servers whose own disk is not mounted.
    let members = membership.members().filter(|info| !leaving.contains(&info.cs));
    let is_used = controls
        .filter(|control| !is_leaving(control))
        .flat_map(|control| dirs_of(&control))
        .chain(members.filter_map(|info| membership.journal_dir(info.cs)))
        .chain(listed.iter().cloned())
        .any(|dir| dir.starts_with(ssd));
    let prefix = Purpose::Journals.dir_name(&setup.cluster, "");
    if is_used || !ssd.file_name().is_some_and(|name| name.to_string_lossy().starts_with(&prefix)) {
        return Ok(false);
    }
    if let Some(entry) =
        setup.system.fstab.entries()?.iter().find(|entry| services::real_name(&entry.dir) == ssd)
    {
        retire::forget_mount(setup, &entry.dir)?;
    }
    Ok(true)
}
