//! What the servers of a disk by vhost-user-blk, NBD and ublk have in common.

use crate::error::Result;
use client::Volume;
use client::call::Yields;
use client::owner::{KeptVolume, OwnershipState};
use std::path::PathBuf;
use std::sync::Arc;

/// Why a front end stops.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Stop {
    Detach,
    /// The process ends, and guests wait for the next one.
    Exit,
}

/// Why a guest that still runs can't use its disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum GuestTrouble {
    /// Only a new start of the guest helps.
    Lost,
    /// The disk is being taken for it. That lasts a moment at each start, and without end while another guest has the disk.
    Waits,
}

impl GuestTrouble {
    pub fn of(kept: &KeptVolume) -> Option<GuestTrouble> {
        match kept.ownership() {
            Some(OwnershipState::Fenced) => Some(GuestTrouble::Lost),
            _ => kept.is_waiting().then_some(GuestTrouble::Waits),
        }
    }
}

pub(crate) trait Frontend: Send + Sync {
    /// Returns when the connection has ended.
    fn serve(&self, _connection: crate::listener::Connection) -> Result {
        Ok(())
    }
    /// The guest's; [`OwnershipState::Incoming`] while one is announced.
    fn ownership(&self) -> Option<OwnershipState>;
    fn has_guest(&self) -> bool;
    fn guest_trouble(&self) -> Option<GuestTrouble>;
    /// The next guest comes by a migration.
    fn announce(&self) -> Result {
        Ok(())
    }
    /// The next guest continues from a saved state that matches the disk.
    fn expect_restored_guest(&self) {}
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
