//! Keeps a saved guest from continuing on a disk that has changed. At the save each of its volumes gets a [`Note`], as an
//! extended attribute, which any host can compare with the volume (docs/formats.md).
//!
//! Invariant: a note that is missing, damaged or outdated allows nothing.

use super::disks::{Way, Written};
use super::domain::Domain;
use super::hook::CLUSTER_WITHIN;
use super::owners::{await_no_obstacle, describe, is_this_host};
use crate::{Context, Outcome};
use admin::mds_link::MdsLink;
use admin::operations::{self, listing};
use serde::{Deserialize, Serialize};
use std::fs;
use std::path::Path;
use std::time::{Duration, SystemTime};
use wire::ask;
use wire::mds_api::{ANNOUNCEMENT_LASTS, OwnerAction, Ownership};
use wire::{FileId, Status};

const NOTE_XATTR: &str = "pstorage.saved";
/// Of a directory, a rollback looks at so many volumes.
const MAX_VOLUMES_ASKED: u32 = 100;
/// libvirt ends QEMU between its last write to an image and the call `stopped`.
const QEMU_ENDS_WITHIN: Duration = Duration::from_secs(120);
/// How far the clock of the server that stores an image may be ahead.
const MAX_CLOCK_LEAD: Duration = Duration::from_secs(2);
const SECTORS_WRITTEN_COLUMN: usize = 6;
const SECTORS_DISCARDED_COLUMN: usize = 13;

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Save {
    pub uuid: String,
    pub name: String,
    pub host: String,
    /// Tells it from other saves of the domain.
    pub id: u64,
    /// When the guest had started. An image from before is that of an earlier save.
    started_at: Option<SystemTime>,
    /// When its QEMU had ended. An image from later is a copy, perhaps of an earlier save.
    stopped_at: Option<SystemTime>,
}

/// The last save on this host.
#[derive(Serialize, Deserialize)]
pub struct LastSave {
    #[serde(flatten)]
    pub save: Save,
    /// Why a volume has no note of it.
    pub failure: Option<String>,
}

/// What is known of the save that libvirt restores.
pub struct Image {
    /// Only a managed save has one.
    pub id: Option<u64>,
    pub written_at: Option<SystemTime>,
    /// See [`LastSave::failure`].
    pub failure: Option<String>,
}

impl Save {
    pub fn new(domain: &Domain, started_at: Option<SystemTime>, stopped_at: Option<SystemTime>) -> Save {
        let id = u64::from_ne_bytes(shards::host::random_bytes());
        Save {
            uuid: domain.uuid.clone(),
            name: domain.name.clone(),
            host: shards::host::host_name(),
            id,
            started_at,
            stopped_at,
        }
    }

    fn has_made(&self, image: &Image, domain: &Domain) -> bool {
        let is_earlier =
            image.written_at.zip(self.started_at).is_some_and(|(written, started)| written < started);
        self.uuid == domain.uuid && image.id.is_none_or(|id| id == self.id) && !is_earlier
    }

    /// Why a file of `virsh save` may be that of another save, although it is not older than this one's run.
    fn doubt_about(&self, image: &Image) -> Option<&'static str> {
        let stopped_at = self.stopped_at.filter(|_| image.id.is_none())?;
        let Some(written_at) = image.written_at else { return Some("can't be read by the hook") };
        let is_of_then =
            stopped_at <= written_at + QEMU_ENDS_WITHIN && written_at <= stopped_at + MAX_CLOCK_LEAD;
        (!is_of_then).then_some("lacks the modification time of the last one, which 'cp -p' keeps")
    }
}

/// A volume at one moment.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct VolumeState {
    /// A clone has the attributes of its origin.
    file: u64,
    written_by: u64,
    size_bytes: u64,
    at_ns: i64,
    mtime_ns: i64,
    device: Option<Device>,
}

/// A block device keeps the lease between its guests, and takes a new one at each boot. So its own counters tell more.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
struct Device {
    /// A new device has a new one.
    generation: u64,
    changed_sectors: u64,
}

#[derive(Serialize, Deserialize)]
struct Note {
    /// `None`: the administrator has allowed any guest.
    save: Option<Save>,
    /// The volume's place in that guest. Two volumes may exchange their names.
    target: String,
    #[serde(rename = "look")]
    state: VolumeState,
}

impl VolumeState {
    pub fn at(link: &mut MdsLink, file: FileId, way: &Way) -> Outcome<VolumeState> {
        let Ownership { current, written_by, .. } = ownership(link, file)?;
        let attr = link.ask(ask::GetAttr { file })?;
        let device = match way {
            Way::Ublk(device) => {
                Some(Device { generation: current.0, changed_sectors: changed_sectors(device)? })
            }
            _ => None,
        };
        let at_ns = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_nanos() as i64;
        Ok(VolumeState {
            file: file.0,
            written_by: written_by.0,
            size_bytes: attr.size_bytes,
            at_ns,
            mtime_ns: attr.mtime_ns,
            device,
        })
    }

    fn is_unchanged_at(&self, later: &VolumeState) -> bool {
        let is_unwritten = match (&self.device, &later.device) {
            (Some(then), Some(now)) if then.generation == now.generation => then == now,
            (Some(_), Some(now)) => now.changed_sectors == 0 && later.mtime_ns <= self.at_ns,
            _ => self.written_by == later.written_by,
        };
        is_unwritten && self.file == later.file && self.size_bytes == later.size_bytes
    }

    /// For a volume that QEMU has opened in between, which hides the writer before it.
    pub fn is_unmodified_at(&self, later: &VolumeState) -> bool {
        let contents =
            |state: &VolumeState| (state.file, state.size_bytes, state.mtime_ns, state.device.clone());
        contents(self) == contents(later)
    }
}

impl Note {
    fn allows_any(&self, now: &VolumeState) -> bool {
        let age_ns = now.at_ns.saturating_sub(self.state.at_ns);
        self.save.is_none()
            && age_ns < ANNOUNCEMENT_LASTS.as_nanos() as i64
            && self.state.is_unchanged_at(now)
    }
}

pub fn ownership(link: &mut MdsLink, file: FileId) -> Outcome<Ownership> {
    Ok(link.ask(ask::Owner { client: wire::ClientId(0), file, action: OwnerAction::Get })?)
}

fn changed_sectors(device: &Path) -> Outcome<u64> {
    let device = device.canonicalize().map_err(shards::text::at(device))?;
    let path = Path::new("/sys/class/block").join(device.file_name().unwrap_or_default()).join("stat");
    let text = fs::read_to_string(&path).map_err(shards::text::at(&path))?;
    let column = |index| text.split_whitespace().nth(index)?.parse::<u64>().ok();
    Ok([SECTORS_WRITTEN_COLUMN, SECTORS_DISCARDED_COLUMN].into_iter().filter_map(column).sum())
}

fn read(link: &mut MdsLink, file: FileId) -> Outcome<Option<Note>> {
    match link.ask(ask::GetXattr { file, name: NOTE_XATTR.into() }) {
        Ok(value) => Ok(serde_json::from_slice(&value).ok()),
        Err(why) if why.status() == Some(Status::NoAttribute) => Ok(None),
        Err(why) => Err(why.into()),
    }
}

fn write(link: &mut MdsLink, note: &Note) -> Outcome {
    let value = serde_json::to_vec(note).map_err(|why| why.to_string())?;
    Ok(operations::set_xattr(link, FileId(note.state.file), NOTE_XATTR, value)?)
}

/// Notes a save, given the state from the moment at which the guest had ended.
pub fn note(link: &mut MdsLink, disk: &Written, mut state: VolumeState, save: &Save) -> Outcome {
    let path = &disk.path;
    let file = FileId(state.file);
    if state.device.is_none() {
        // Until the lease is returned, this host could write under it without a trace.
        await_no_obstacle(CLUSTER_WITHIN, || match &describe(link, file)?.hosts[..] {
            [] => Ok(None),
            [host] if is_this_host(host) => Ok(Some(format!("{path} is still open on this host"))),
            hosts => Err(format!("{path} is open on {}", hosts.join(" and "))),
        })?;
        // A lease under which nothing was changed leaves the number that the file had before it.
        let released = VolumeState::at(link, file, &Way::Mount)?;
        state = VolumeState { written_by: state.written_by.min(released.written_by), ..released };
    }
    write(link, &Note { save: Some(save.clone()), target: disk.target.clone(), state })
}

pub fn allow(link: &mut MdsLink, file: FileId) -> Outcome {
    let state = VolumeState::at(link, file, &Way::Mount)?;
    write(link, &Note { save: None, target: String::new(), state })
}

pub fn is_allowed(link: &mut MdsLink, file: FileId) -> Outcome<bool> {
    let now = VolumeState::at(link, file, &Way::Mount)?;
    Ok(read(link, file)?.is_some_and(|note| note.allows_any(&now)))
}

pub enum Verdict {
    Unchanged(Save, VolumeState),
    /// By the administrator.
    Allowed,
}

pub fn check(disk: &Written, domain: &Domain, image: &Image) -> Outcome<Verdict> {
    let (mut link, file) = disk.find()?;
    let now = VolumeState::at(&mut link, file, &disk.way)?;
    let name = &domain.name;
    let why = match read(&mut link, file)? {
        Some(note) if note.allows_any(&now) => return Ok(Verdict::Allowed),
        Some(Note { save: Some(save), target, state }) if save.has_made(image, domain) => {
            // The daemon fences a vhost-user guest of an earlier save by itself.
            let doubt = save.doubt_about(image).filter(|_| disk.way != Way::VhostUser);
            if target != disk.target {
                format!("was {target} and not {} when {name} was saved", disk.target)
            } else if let Some(doubt) = doubt {
                format!("may have changed, because the file of this save of {name} {doubt}")
            } else if state.is_unchanged_at(&now) {
                return Ok(Verdict::Unchanged(save, now));
            } else {
                format!("has changed since {name} was saved")
            }
        }
        _ => match &image.failure {
            Some(why) => format!("may have changed, because the save of {name} could not be noted ({why})"),
            None => format!("was used, rolled back or replaced since {name} was saved"),
        },
    };
    Err(refusal(disk, domain, &why))
}

pub fn refusal(disk: &Written, domain: &Domain, why: &str) -> String {
    format!(
        "{} {why}, and the guest would damage it. Boot the guest anew, as with 'virsh start --force-boot {}', or run {} if \
         the disk has the contents of that time",
        disk.path,
        domain.name,
        disk.remedy()
    )
}

/// A guest that is saved with a volume at or below the path, and could still be restored.
pub fn saved_guest_below(context: &Context, path: &str) -> Option<Save> {
    let mut link = context.link().ok()?;
    let (volumes, _) = listing::page(&mut link, path, "", MAX_VOLUMES_ASKED).ok()?;
    volumes.into_iter().find_map(|volume| {
        let file = FileId(volume.id);
        let Note { save, state, .. } = read(&mut link, file).ok()??;
        let now = VolumeState::at(&mut link, file, &Way::Mount).ok()?;
        save.filter(|_| state.is_unchanged_at(&now))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const SAVED: VolumeState =
        VolumeState { file: 7, written_by: 20, size_bytes: 512, at_ns: 100, mtime_ns: 90, device: None };

    #[test]
    fn a_volume_has_changed_with_its_writer_its_size_or_its_file() {
        assert!(SAVED.is_unchanged_at(&VolumeState { at_ns: 500, mtime_ns: 400, ..SAVED }));
        for later in [
            VolumeState { written_by: 21, ..SAVED },
            VolumeState { size_bytes: 1024, ..SAVED },
            VolumeState { file: 8, ..SAVED },
        ] {
            assert!(!SAVED.is_unchanged_at(&later), "{later:?}");
        }
    }

    #[test]
    fn a_block_device_has_changed_with_its_counters_or_between_two_devices() {
        let on = |generation, changed_sectors, written_by, mtime_ns| VolumeState {
            device: Some(Device { generation, changed_sectors }),
            written_by,
            mtime_ns,
            ..SAVED
        };
        let saved = on(5, 80, 20, 90);
        assert!(saved.is_unchanged_at(&on(5, 80, 23, 95)), "its daemon was upgraded");
        assert!(!saved.is_unchanged_at(&on(5, 88, 20, 90)), "this host has written");
        assert!(saved.is_unchanged_at(&on(6, 0, 30, 95)), "after a reboot");
        assert!(!saved.is_unchanged_at(&on(6, 8, 30, 95)), "the new device was written to");
        assert!(!saved.is_unchanged_at(&on(6, 0, 30, 101)), "another host has written");
    }

    #[test]
    fn an_allowance_ends_after_an_hour_or_with_the_next_writer() {
        let note = Note { save: None, target: String::new(), state: SAVED };
        assert!(note.allows_any(&SAVED));
        assert!(!note.allows_any(&VolumeState { written_by: 21, ..SAVED }));
        assert!(!note.allows_any(&VolumeState { at_ns: 4_000_000_000_000, ..SAVED }));
    }
}
