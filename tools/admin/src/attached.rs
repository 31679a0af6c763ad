//! The disks that the daemons of all hosts serve, as the master knows them.

use crate::mds_link::MdsLink;
use crate::{Error, Result};
use std::time::{Duration, Instant};
use wire::FileId;
use wire::ask::{self, Growth};
use wire::mds_api::AttachedVolume;

const GROW_WITHIN: Duration = Duration::from_secs(60);
const ASK_EVERY: Duration = Duration::from_millis(50);

/// The attachments of `top` and of the files below it. Of those of one file, one that is in use comes first.
pub fn list(link: &mut MdsLink, top: FileId) -> Result<Vec<AttachedVolume>> {
    let (mut all, mut from) = (Vec::new(), Some(FileId(0)));
    while let Some(after) = from.take() {
        let (volumes, next) = link.ask(ask::ListAttached { top, after })?;
        all.extend(volumes);
        from = next;
    }
    Ok(all)
}

/// Has the daemon that serves the file grow it, and tell the guest. False: no daemon has it attached for writing.
pub fn grow(link: &mut MdsLink, file: FileId, size_bytes: u64) -> Result<bool> {
    let (id, began) = (u64::from_ne_bytes(shards::host::random_bytes()), Instant::now());
    while began.elapsed() < GROW_WITHIN {
        match link.ask(ask::GrowVolume { file, size_bytes, id })? {
            Growth::Grown => return Ok(true),
            Growth::Growing => std::thread::sleep(ASK_EVERY),
            Growth::NotAttached => return Ok(false),
        }
    }
    Err(Error::GrowTimedOut)
}
