//! The disks that the daemons of all hosts serve, as the master knows them.

use crate::mds_link::MdsLink;
use crate::{Error, Result};
use std::time::{Duration, Instant};
use wire::mds_api::{AttachedVolume, MdsReply, MdsRequest, VolumeReply, VolumeRequest};
use wire::{Feature, FileId};

const GROW_WITHIN: Duration = Duration::from_secs(60);
const ASK_EVERY: Duration = Duration::from_millis(50);

/// `None`: the cluster's feature level is too low, so no daemon reports.
fn ask(link: &mut MdsLink, request: VolumeRequest) -> Result<Option<VolumeReply>> {
    let request = MdsRequest::from(request);
    match link.ask(&request) {
        Ok(MdsReply::Volumes(reply)) => Ok(Some(*reply)),
        Ok(_) => Err(Error::UnexpectedReply),
        Err(_) if link.has_answered_below(Feature::VolumeReports.level()) => Ok(None),
        Err(why) => Err(why),
    }
}

/// The attachments of `top` and of the files below it. Of those of one file, one that is in use comes first.
pub fn list(link: &mut MdsLink, top: FileId) -> Result<Vec<AttachedVolume>> {
    let (mut all, mut from) = (Vec::new(), Some(FileId(0)));
    while let Some(after) = from.take() {
        let (volumes, next) = page(link, top, after)?;
        all.extend(volumes);
        from = next;
    }
    Ok(all)
}

/// Some of those behind the file `after`, and the `after` of the next page.
pub(crate) fn page(
    link: &mut MdsLink,
    top: FileId,
    after: FileId,
) -> Result<(Vec<AttachedVolume>, Option<FileId>)> {
    match ask(link, VolumeRequest::List { top, after })? {
        Some(VolumeReply::Attached { volumes, next }) => Ok((volumes, next)),
        Some(_) => Err(Error::UnexpectedReply),
        None => Ok((Vec::new(), None)),
    }
}

/// Has the daemon that serves the file grow it, and tell the guest. False: no daemon has it attached for writing.
pub fn grow(link: &mut MdsLink, file: FileId, size_bytes: u64) -> Result<bool> {
    let (id, began) = (u64::from_ne_bytes(shards::host::random_bytes()), Instant::now());
    while began.elapsed() < GROW_WITHIN {
        match ask(link, VolumeRequest::Grow { file, size_bytes, id })? {
            Some(VolumeReply::Grown) => return Ok(true),
            Some(VolumeReply::Growing) => std::thread::sleep(ASK_EVERY),
            Some(VolumeReply::NotAttached) | None => return Ok(false),
            Some(_) => return Err(Error::UnexpectedReply),
        }
    }
    Err(Error::GrowTimedOut)
}
