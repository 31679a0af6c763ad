//! A disk as a block device of this host. It holds its lease from the attach to the detach.
//!
//! The device outlasts the daemon: its requests wait until the next one has claimed the disk in the stored generation.
//!
//! Invariant: the generation is stored before the device starts, except on the target of a migration; and a device whose
//! claim fails gets only errors.

use super::disk::{Frontend, Lanes, Stop, grow_held};
use super::store::Options;
use super::ublk_queues::{Commands, Worker, await_first_block};
use super::{incoming, lock, spawn};
use crate::Outcome;
use client::Volume;
use client::owner::{Generation, OwnerClaim, Verdict};
use sha2::{Digest, Sha256};
use shards::text::{at, none_if_missing, read_if_there};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, channel};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use ublk::{Device, SECTOR_BYTES};
use wire::FileId;

pub(super) struct Server {
    volume: Volume,
    device: Device,
    commands: Arc<Commands>,
    link: PathBuf,
    /// Closes when all queues have ended.
    queues_ended: Mutex<Receiver<()>>,
}

/// The name of a file's device, which is the same after a reboot. The number of a device is not.
fn link_of(dir: &Path, file: FileId) -> PathBuf {
    dir.join(format!("devices/pcs-{:x}", file.0))
}

/// Marks a device as that of this daemon and this file.
fn cookie_of(dir: &Path, file: FileId) -> Outcome<u64> {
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

fn store(path: &Path, Generation(generation): Generation) -> Outcome {
    shards::ring::replace_file(path, format!("{generation}\n").as_bytes()).map_err(at(path))
}

/// Claims the disk in the generation at `stored`, and stores the one that it gets.
fn own(volume: &Volume, stored: &Path, is_new_device: bool) -> Outcome {
    let known = read_if_there(stored)?.and_then(|text| text.trim().parse().ok()).map(Generation);
    let own = |claim: Option<Generation>| {
        volume.own(claim.map(OwnerClaim::Restarted)).map_err(|why| why.to_string())
    };
    // A new device relies on nothing, and its claim only ends the lease of a daemon that was killed.
    let verdict = match own(known)? {
        Verdict::Fenced if is_new_device => own(None)?,
        verdict => verdict,
    };
    match verdict {
        Verdict::Owned(generation) => generation.map_or(Ok(()), |generation| store(stored, generation)),
        Verdict::Fenced => {
            tracing::error!(file = %volume.file(), "ublk_device_fenced: the disk had another writer: attach it anew");
            Ok(())
        }
    }
}

/// Opens the disk on the target of a migration, and stores its generation once it has the lease.
fn stand_by(volume: &Volume, stored: PathBuf) -> Outcome {
    none_if_missing(std::fs::remove_file(&stored)).map_err(at(&stored))?;
    volume.stand_by().map_err(|why| why.to_string())?;
    let volume = volume.clone();
    spawn("incoming", move || {
        while volume.is_held() {
            match incoming::generation_if_owned(&volume).map(|generation| store(&stored, generation)) {
                None => std::thread::sleep(Duration::from_millis(incoming::LOOK_EVERY_MS.into())),
                Some(Ok(())) => return,
                Some(Err(why)) => return tracing::warn!(why, "ublk_generation_not_stored"),
            }
        }
    })
}

impl Server {
    /// Continues a predecessor's device, or adds one.
    pub fn start(
        volume: Volume,
        options: &Options,
        dir: &Path,
        lanes: Lanes,
        is_incoming: bool,
    ) -> Outcome<Server> {
        let (link, cookie) = (link_of(dir, volume.file()), cookie_of(dir, volume.file())?);
        let (stored, failed) = (link.with_extension("generation"), |why: ublk::Error| why.to_string());
        let mut found = Device::find(cookie).map_err(failed)?;
        if let Some(unstarted) = found.take_if(|device| !device.was_started()) {
            unstarted.delete().map_err(failed)?;
        }
        let is_new = found.is_none();
        if is_new {
            // After a reboot it may lead to another disk's device.
            none_if_missing(std::fs::remove_file(&link)).map_err(at(&link))?;
        }
        crate::create_public_dir(&dir.join("devices"))?;
        let started = match is_new && is_incoming {
            true => stand_by(&volume, stored),
            false => own(&volume, &stored, is_new),
        };
        let commands = Arc::default();
        let started = started
            .and_then(|()| run_device(found, cookie, &volume, options, lanes, &commands).map_err(failed));
        let (device, queues_ended) = started.inspect_err(|_| drop(volume.release()))?;
        let server = Server { volume, device, commands, link, queues_ended: Mutex::new(queues_ended) };
        // Only now: a program that found the link earlier would create a plain file in the device's place.
        server.publish(options.owner).inspect_err(|_| _ = is_new.then(|| server.stop(Stop::Detach)))?;
        Ok(server)
    }

    fn stands_by(&self) -> bool {
        self.volume.is_owner() == Ok(false)
    }

    fn release(&self) {
        if let Err(error) = self.volume.release() {
            tracing::warn!(%error, "ublk_release_failed");
        }
    }

    fn publish(&self, owner: Option<u32>) -> Outcome {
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
    lanes: Lanes,
    commands: &Arc<Commands>,
) -> Result<(Device, Receiver<()>), ublk::Error> {
    let handles = volume.cluster().lanes(lanes.count).map_err(std::io::Error::other)?;
    let (queues, is_new) = (options.queues.unwrap_or(u16::MAX).min(lanes.count as u16), found.is_none());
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
            handles[(lanes.first + index) % lanes.count].host(Box::new(worker));
        }
        if is_new { commands.start(&device) } else { device.end_recovery() }
    });
    if started.is_err() && is_new {
        let _ = device.stop().and_then(|()| device.delete()); // The next attempt finds it otherwise.
    }
    started.map(|()| (device, queues_ended))
}

impl Frontend for Server {
    fn has_guest(&self) -> bool {
        self.device.is_open()
    }

    fn can_grow(&self) -> bool {
        self.device.can_grow()
    }

    fn grow(&self, size_bytes: u64) -> Outcome {
        if size_bytes % SECTOR_BYTES != 0 {
            return Err(format!("{size_bytes} is not a multiple of {SECTOR_BYTES} bytes"));
        }
        if !self.can_grow() {
            return Err(
                "growing a ublk device needs Linux 6.16: detach it, resize it, and attach it again".into()
            );
        }
        if self.stands_by() {
            return Err(incoming::AWAITED.into());
        }
        grow_held(&self.volume, size_bytes)?;
        self.device.set_size(size_bytes).map_err(|why| why.to_string())
    }

    fn stop(&self, why: Stop) -> bool {
        // The lease stays too: requests are still served, and the next daemon's claim ends it.
        if why == Stop::Exit && self.device.is_open() {
            return true;
        }
        remove_names(&self.link);
        if self.stands_by() {
            // The device would wait for a write that waits for the other host.
            self.release();
        }
        let removed = self.commands.stop(&self.device).and_then(|()| {
            let _ = lock(&self.queues_ended).recv();
            self.device.delete()
        });
        if let Err(error) = removed {
            tracing::warn!(%error, "ublk_device_not_removed");
        }
        self.release();
        false
    }

    fn device(&self) -> Option<(PathBuf, PathBuf)> {
        Some((self.device.path(), self.link.clone()))
    }
}
