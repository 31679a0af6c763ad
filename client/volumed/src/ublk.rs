//! A disk as a block device of this host. The device is its guest, from the attach to the detach.
//!
//! The device outlasts the daemon: its requests wait until the next one has claimed the disk in the stored generation.
//!
//! Invariant: the device's ownership state is stored before it starts, and a device whose claim fails gets only errors.

use super::frontend::{Frontend, GuestTrouble, Stop};
use super::guest_file::{ownership_text, parse_ownership};
use super::lock;
use super::store::Options;
use super::ublk_queues::{Commands, Worker, await_first_block};
use crate::error::{Error, Result, at};
use client::LaneSet;
use client::owner::{Activity, KeptVolume, OwnershipState};
use client::{ClientError, Volume};
use sha2::{Digest, Sha256};
use shards::text::{none_if_missing, read_if_there};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, channel};
use std::sync::{Arc, Mutex};
use ublk::{Device, SECTOR_BYTES};
use wire::FileId;

pub(super) struct Server {
    kept: Arc<KeptVolume>,
    device: Device,
    commands: Arc<Commands>,
    link: PathBuf,
    /// Closes when all queues have ended.
    queues_ended: Mutex<Receiver<()>>,
}

/// The name of a file's device, which is the same after a reboot. The number of a device is not.
pub fn link_of(dir: &Path, file: FileId) -> PathBuf {
    dir.join(format!("devices/pcs-{:x}", file.0))
}

/// Marks a device as that of this daemon and this file.
fn cookie_of(dir: &Path, file: FileId) -> Result<u64> {
    let identity = super::identity(&dir.metadata().map_err(at(dir))?);
    let digest = Sha256::digest(format!("{identity}:{}", file.0));
    Ok(u64::from_le_bytes(digest[..8].try_into().expect("eight bytes")))
}

fn remove_names(link: &Path) {
    // They may not exist, and the next start replaces them.
    let _ = [link, &link.with_extension("generation")].map(std::fs::remove_file);
}

/// Removes a predecessor's device that this daemon has not served.
pub(super) fn remove_orphan(dir: &Path, file: FileId) {
    let device = cookie_of(dir, file).ok().and_then(|cookie| Device::find(cookie).ok().flatten());
    if let Some(Err(error)) = device.map(|device| device.stop().and_then(|()| device.delete())) {
        tracing::warn!(%error, "ublk_device_not_removed");
    }
    remove_names(&link_of(dir, file));
}

fn store(path: &Path, ownership: OwnershipState) -> Result {
    shards::ring::replace_file(path, format!("{}\n", ownership_text(ownership)).as_bytes()).map_err(at(path))
}

/// Makes one attempt to get the disk, and stores the device's ownership state from then on.
fn take_disk(kept: &KeptVolume, ownership: OwnershipState, stored: PathBuf) -> Result {
    store(&stored, ownership)?;
    let file = kept.volume().file();
    let mut last = ownership;
    kept.observe(Box::new(move |ownership| {
        if ownership == Some(OwnershipState::Fenced) {
            tracing::error!(%file, "ublk_device_fenced: the disk had another writer: attach it anew");
        }
        if let Some(ownership) =
            ownership.filter(|ownership| std::mem::replace(&mut last, *ownership) != *ownership)
            && let Err(error) = store(&stored, ownership)
        {
            tracing::warn!(%error, "ublk_generation_not_stored");
        }
    }));
    kept.guest_came(ownership, Activity::Unknown);
    match kept.wait() {
        Ok(()) | Err(ClientError::LeaseLost { .. }) => Ok(()),
        Err(why) => Err(why.into()),
    }
}

fn release(kept: &KeptVolume) {
    kept.guest_ended();
    kept.stop();
}

impl Server {
    /// Continues a predecessor's device, or adds one.
    pub fn start(
        kept: Arc<KeptVolume>,
        options: &Options,
        dir: &Path,
        lanes: LaneSet,
        of_new_device: impl FnOnce() -> Result<OwnershipState>,
    ) -> Result<Server> {
        let volume = kept.volume();
        let link = link_of(dir, volume.file());
        let cookie = cookie_of(dir, volume.file())?;
        let stored = link.with_extension("generation");
        let mut found = Device::find(cookie)?;
        if let Some(unstarted) = found.take_if(|device| !device.was_started()) {
            unstarted.delete()?;
        }
        let is_new = found.is_none();
        if is_new {
            // After a reboot it may lead to another disk's device.
            none_if_missing(std::fs::remove_file(&link)).map_err(at(&link))?;
        }
        shards::host::create_public_dir(&dir.join("devices"))?;
        let ownership = match is_new {
            true => of_new_device()?,
            false => read_if_there(&stored)
                .map_err(Error::Host)?
                .map_or(OwnershipState::New, |text| parse_ownership(text.trim())),
        };
        let commands = Arc::default();
        let started = take_disk(&kept, ownership, stored)
            .and_then(|()| Ok(run_device(found, cookie, volume, options, lanes, &commands)?));
        let (device, queues_ended) = started.inspect_err(|_| release(&kept))?;
        let server = Server { kept, device, commands, link, queues_ended: Mutex::new(queues_ended) };
        // Only now: a program that found the link earlier would create a plain file in the device's place.
        server.publish(options.owner).inspect_err(|_| _ = is_new.then(|| server.stop(Stop::Detach)))?;
        Ok(server)
    }

    fn publish(&self, owner: Option<u32>) -> Result {
        let path = self.device.path();
        std::os::unix::fs::chown(&path, owner, None).map_err(at(&path))?;
        if self.link.read_link().is_ok_and(|target| target == path) {
            return Ok(());
        }
        none_if_missing(std::fs::remove_file(&self.link)).map_err(at(&self.link))?;
        std::os::unix::fs::symlink(&path, &self.link).map_err(at(&self.link))
    }
}

fn run_device(
    found: Option<Device>,
    cookie: u64,
    volume: &Volume,
    options: &Options,
    lanes: LaneSet,
    commands: &Arc<Commands>,
) -> std::result::Result<(Device, Receiver<()>), ublk::Error> {
    let handles = (0..lanes.count()).map(|queue| lanes.lane(volume.cluster(), queue));
    let handles = handles.collect::<client::Result<Vec<_>>>().map_err(std::io::Error::other)?;
    let queues = options.queues.unwrap_or(u16::MAX).min(lanes.count() as u16);
    let is_new = found.is_none();
    let device = match found {
        Some(device) => device.begin_recovery().map(|()| device)?,
        None => {
            await_first_block(volume)?;
            Device::add(cookie, queues, volume.size(), volume.is_read_only())?
        }
    };
    let (running, queues_ended) = channel();
    let started = device.open_queues().and_then(|queues| {
        for (index, queue) in queues.into_iter().enumerate() {
            let worker = Worker::new(queue, volume.clone(), commands.clone(), running.clone());
            handles[index % handles.len()].host(Box::new(worker));
        }
        if is_new { commands.start(&device) } else { commands.end_recovery(&device) }
    });
    drop(running);
    if started.is_err() && is_new {
        let _ = commands.remove(&device, &queues_ended); // The next attempt finds it otherwise.
    }
    started.map(|()| (device, queues_ended))
}

impl Frontend for Server {
    fn ownership(&self) -> Option<OwnershipState> {
        self.kept.check_lease();
        self.kept.ownership()
    }

    fn has_guest(&self) -> bool {
        self.device.is_open()
    }

    fn guest_trouble(&self) -> Option<GuestTrouble> {
        self.kept.check_lease();
        GuestTrouble::of(&self.kept).filter(|_| self.has_guest())
    }

    fn can_grow(&self) -> bool {
        self.device.can_grow()
    }

    fn grow(&self, size_bytes: u64) -> Result {
        if size_bytes % SECTOR_BYTES != 0 {
            return Err(Error::PartialSector(size_bytes));
        }
        if !self.can_grow() {
            return Err(Error::FixedSize);
        }
        self.kept.grow(size_bytes)?;
        Ok(self.device.set_size(size_bytes)?)
    }

    fn stop(&self, why: Stop) -> bool {
        // The lease stays too: requests are still served, and the next daemon's claim ends it.
        if why == Stop::Exit && self.device.is_open() {
            return true;
        }
        let _ = std::fs::remove_file(&self.link); // It may not exist.
        if self.kept.volume().is_owner() == Ok(false) {
            // The device would wait for a write that waits for the other host.
            release(&self.kept);
        }
        if let Err(error) = self.commands.remove(&self.device, &lock(&self.queues_ended)) {
            tracing::warn!(%error, "ublk_device_not_removed");
        }
        release(&self.kept);
        remove_names(&self.link);
        false
    }

    fn device(&self) -> Option<(PathBuf, PathBuf)> {
        Some((self.device.path(), self.link.clone()))
    }
}
