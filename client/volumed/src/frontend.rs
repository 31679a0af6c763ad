//! What the servers of a disk by vhost-user-blk, NBD and ublk have in common.

use crate::error::Result;
use client::Volume;
use client::call::Yields;
use client::owner::{KeptVolume, Standing};
use std::path::PathBuf;
use std::sync::Arc;

/// Why a front end stops.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Stop {
    Detach,
    /// The process ends, and guests wait for the next one.
    Exit,
}

pub(crate) trait Frontend: Send + Sync {
    /// Returns when the connection has ended.
    fn serve(&self, _connection: crate::listener::Connection) -> Result {
        Ok(())
    }
    /// The guest's; [`Standing::Incoming`] while one is announced.
    fn standing(&self) -> Option<Standing>;
    fn has_guest(&self) -> bool;
    /// The next guest comes by a migration.
    fn announce(&self) -> Result {
        Ok(())
    }
    fn can_grow(&self) -> bool {
        true
    }
    fn grow(&self, size_bytes: u64) -> Result;
    /// Returns when no request is in flight. True: the disk is reserved for a guest that will reconnect.
    fn stop(&self, why: Stop) -> bool;
    /// The block device, and the link to it.
    fn device(&self) -> Option<(PathBuf, PathBuf)> {
        None
    }
}

pub(crate) fn keep(volume: Volume) -> Result<Arc<KeptVolume>> {
    Ok(Arc::new(KeptVolume::start(volume, Yields::ToTarget)?))
}
