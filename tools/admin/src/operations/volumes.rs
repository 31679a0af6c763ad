//! Creates, grows and deletes volumes. Creating and growing may be repeated, also after an interruption.

use super::listing::{self, Volume};
use super::{Created, Metadata, resolve_file, split};
use crate::mds_link::{BUSY_PAUSE, BUSY_WAIT, MdsLink};
use crate::{Error, Result};
use std::time::Instant;
use wire::ask;
use wire::mds_api::{
    AttachmentChange, Export, FileKind, LeaseMode, MIN_VOLUME_BYTES, RecordedVolume, TrashEntry,
    VOLUME_SECTOR_BYTES, is_volume, is_volume_size,
};
use wire::{FileId, ROOT, Status};

/// It fits into a file with the smallest chunks, and into a number of JavaScript.
pub const MAX_VOLUME_BYTES: u64 = 1 << 50;

/// A multiple of 512, from 1 MiB to 1 PiB.
#[derive(Clone, Copy, PartialEq, Eq, Debug, serde::Deserialize, schemars::JsonSchema)]
#[schemars(rename = "Size", example = 20u64 << 30)]
#[schemars(extend("minimum" = MIN_VOLUME_BYTES, "maximum" = MAX_VOLUME_BYTES, "multipleOf" = VOLUME_SECTOR_BYTES))]
#[serde(try_from = "u64")]
pub struct VolumeSize(u64);

#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum SizeError {
    #[error("a volume has at least 1M ({MIN_VOLUME_BYTES} bytes); specify a size such as 20G")]
    TooSmall,
    #[error("a volume has at most 1P ({MAX_VOLUME_BYTES} bytes)")]
    TooLarge,
    #[error("the size of a volume is a multiple of {VOLUME_SECTOR_BYTES} bytes")]
    PartialSector,
}

impl TryFrom<u64> for VolumeSize {
    type Error = SizeError;

    fn try_from(bytes: u64) -> std::result::Result<VolumeSize, SizeError> {
        match bytes {
            ..MIN_VOLUME_BYTES => Err(SizeError::TooSmall),
            _ if bytes > MAX_VOLUME_BYTES => Err(SizeError::TooLarge),
            _ if !is_volume_size(bytes) => Err(SizeError::PartialSector),
            _ => Ok(VolumeSize(bytes)),
        }
    }
}

impl VolumeSize {
    pub fn bytes(self) -> u64 {
        self.0
    }
}

/// Creates a thin volume. One of this size may exist; an empty file is what an interrupted creation leaves. The size need
/// not be a [`VolumeSize`], because `nbd --create` takes any.
pub fn create(mds: &mut impl Metadata, path: &str, size_bytes: u64) -> Result<Created<FileId>> {
    let attr = super::create(mds, path, FileKind::File, 0o600)?.value;
    let former = match attr.size_bytes {
        0 => {
            // No daemon serves an empty file. The request only makes this link the author of the size in the audit log.
            let _ = mds.ask(ask::GrowVolume { file: attr.file, size_bytes, id: 0 });
            set_size(mds, attr.file, size_bytes, |now| now == 0).map_err(|error| error.about(path))?
        }
        former => former,
    };
    if former != 0 && former != size_bytes {
        return Err(Error::ExistsWithOtherSize { path: path.into(), size_bytes: former });
    }
    declare(mds, attr.file).map_err(|error| error.about(path))?;
    Ok(Created { value: attr.file, is_new: former == 0 })
}

/// Makes a file a volume, whatever its name and size, and has the cluster protect it as one. A file that is immutable or
/// on the read-only side of a mirror stays as it is: nothing can be done to it.
pub(super) fn declare(mds: &mut impl Metadata, file: FileId) -> Result<()> {
    match mds.ask(ask::declare_volume(file)) {
        Err(error)
            if matches!(error.status(), Some(Status::Exists | Status::NotPermitted | Status::ReadOnly)) =>
        {
            Ok(())
        }
        answer => answer,
    }
}

/// Declares a file that lists show as a volume, so that the cluster also protects it as one.
pub fn protect(mds: &mut impl Metadata, file: FileId, path: &str, size_bytes: u64) -> Result<()> {
    if is_volume(split(path)?.1, size_bytes, |_| false) {
        declare(mds, file).map_err(|error| error.about(path))?;
    }
    Ok(())
}

pub(super) fn is_declared(mds: &mut impl Metadata, file: FileId) -> Result<bool> {
    let names = mds.ask(ask::ListXattr { file })?;
    Ok(is_volume("", 0, |wanted| names.iter().any(|found| found == wanted)))
}

/// Applies [`is_volume`], and fetches the file's extended attributes only if they matter.
pub(super) fn counts_as_volume(
    mds: &mut impl Metadata,
    file: FileId,
    path: &str,
    size_bytes: u64,
) -> Result<bool> {
    let (_, name) = split(path)?;
    if is_volume(name, size_bytes, |_| false) {
        return Ok(true);
    }
    match mds.ask(ask::ListXattr { file }) {
        Ok(names) => Ok(is_volume(name, size_bytes, |wanted| names.iter().any(|found| found == wanted))),
        Err(error) if error.status() == Some(Status::NotFound) => Ok(false),
        Err(error) => Err(error),
    }
}

/// Grows a volume, also while a daemon on any host serves it. Returns its former size.
pub fn grow(link: &mut MdsLink, path: &str, size: VolumeSize) -> Result<u64> {
    let attr = resolve_file(link, path)?;
    let mut former = attr.size_bytes;
    if former < size.0 {
        // With this request the master also checks that the link may change the file.
        let is_grown = crate::attached::grow(link, attr.file, size.0);
        if !is_grown.map_err(|error| error.about(path))? {
            former = set_size(link, attr.file, size.0, |now| now < size.0).map_err(|error| {
                match error.status() {
                    Some(Status::FileBusy) => {
                        Error::GrowWhileOpen { path: path.into(), source: Box::new(error) }
                    }
                    _ => error.about(path),
                }
            })?;
        }
    }
    if former > size.0 {
        return Err(Error::WouldShrink { path: path.into(), size_bytes: former });
    }
    protect(link, attr.file, path, size.0)?;
    Ok(former)
}

/// Sets the size if the present one `is_to_change`, and returns that. It needs the lease, so that nobody comes between, and a
/// client, which zeroes what a dead writer may have left behind the end.
fn set_size(
    mds: &impl Metadata,
    file: FileId,
    size_bytes: u64,
    is_to_change: impl Fn(u64) -> bool,
) -> Result<u64> {
    mds.with_client(|cluster| {
        let open = cluster.open_id(file, LeaseMode::Write)?;
        let former = open.attr()?.size_bytes;
        if is_to_change(former) {
            open.truncate(size_bytes)?;
        }
        open.close()?;
        Ok(former)
    })
}

/// Refuses a volume that is attached or open, or has snapshots. The trash keeps it, unless that is off there.
pub fn delete(link: &mut MdsLink, path: &str) -> Result<Volume> {
    let volume = unused(link, path)?;
    if volume.snapshots > 0 {
        return Err(Error::HasSnapshots { path: path.into() });
    }
    remove(link, &volume).map(|()| volume)
}

/// Also a file that only looks like a volume goes to the trash this way.
pub(super) fn remove(link: &mut MdsLink, volume: &Volume) -> Result<()> {
    match declare(link, FileId(volume.id)) {
        // A deletion has to work while the disks of the metadata servers are full.
        Err(error) if error.status() != Some(Status::NoSpace) => Err(error.about(&volume.path)),
        _ => super::remove(link, &volume.path, false),
    }
}

/// The entry of a deleted volume in the trash, if it has one.
pub fn in_trash(link: &mut MdsLink, volume: &Volume) -> Result<Option<TrashEntry>> {
    let page = link.ask(ask::ListTrash { root: ROOT, path: String::new(), after: FileId(volume.id - 1) })?;
    Ok(page.entries.into_iter().find(|entry| entry.file.0 == volume.id))
}

/// Deletes a deleted volume from the trash, if it is there.
pub fn erase(link: &mut MdsLink, volume: &Volume) -> Result<()> {
    let Some(entry) = in_trash(link, volume)? else { return Ok(()) };
    link.ask(ask::PurgeTrash { files: vec![entry.file] })
}

/// Refuses what is no volume, or is attached or open.
pub(super) fn unused(link: &mut MdsLink, path: &str) -> Result<Volume> {
    let mut volume = listing::one(link, path)?;
    // A client that has just closed the file returns its lease a moment later.
    let began = Instant::now();
    while volume.host.is_some() && began.elapsed() < BUSY_WAIT {
        std::thread::sleep(BUSY_PAUSE);
        volume = listing::one(link, path)?;
    }
    // Whatever an interrupted creation may have left can be deleted too, although no list shows it.
    let may_be_unfinished = volume.size_bytes == 0 || is_volume_size(volume.size_bytes);
    if !may_be_unfinished && !counts_as_volume(link, FileId(volume.id), path, volume.size_bytes)? {
        return Err(Error::NotVolume { path: path.into(), size_bytes: volume.size_bytes });
    }
    match volume.host {
        Some(host) => Err(Error::InUse { path: path.into(), host }),
        None => Ok(volume),
    }
}

/// The programs that have to serve a file, and don't.
pub fn unserved(link: &mut MdsLink, file: FileId) -> Result<Vec<Export>> {
    link.ask(ask::UnservedExports { file })
}

/// The recorded attachments at or below `top`: those of one host, unless that is empty.
pub fn records(link: &mut MdsLink, top: FileId, host: &str) -> Result<Vec<RecordedVolume>> {
    let (mut all, mut from) = (Vec::new(), Some(FileId(0)));
    while let Some(after) = from {
        let (volumes, next) = link.ask(ask::ListAttachmentRecords { top, after, host: host.into() })?;
        all.extend(volumes);
        from = next;
    }
    Ok(all)
}

pub fn change_attachment(link: &mut MdsLink, file: FileId, change: AttachmentChange) -> Result<()> {
    link.ask(ask::ChangeAttachment { client: wire::ClientId(0), file, change: Box::new(change) })
}
