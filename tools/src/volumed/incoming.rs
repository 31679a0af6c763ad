//! The target of a live migration by NBD or ublk (docs/internals/ownership.md). Neither protocol tells that the guest has
//! arrived, so the disk stands by: reads need no lease, and the first write waits until the source has released it.

use client::Volume;
use client::owner::Generation;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// How often a disk that stands by looks whether it has got the lease.
pub(super) const LOOK_EVERY_MS: u16 = 50;

/// Why a disk that stands by takes no other user, and does not grow.
pub(super) const AWAITED: &str = "a guest is migrating to this host, and has not written yet";

/// Whether the next guest of a disk comes by a migration. It is not stored, and holds for one guest: any other that stood
/// by would continue on a disk that has changed since it started.
#[derive(Clone, Default)]
pub(super) struct Incoming(Arc<AtomicBool>);

impl Incoming {
    pub fn announce(&self) {
        self.0.store(true, Ordering::SeqCst);
    }

    pub fn is_announced(&self) -> bool {
        self.0.load(Ordering::SeqCst)
    }

    pub fn has_come(&self) {
        self.0.store(false, Ordering::SeqCst);
    }
}

/// The generation of a volume that has stood by, once it has the lease.
pub(super) fn generation_if_owned(volume: &Volume) -> Option<Generation> {
    // After an error the caller looks again, and requests report a loss of the disk themselves.
    volume.is_owner().ok().filter(|is_owner| *is_owner)?;
    volume.renew_generation(None).ok()?
}
