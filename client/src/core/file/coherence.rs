//! How recent that is which this client and its kernel know of a file's contents.
//!
//! While another host writes to a file that is open only for shared reads here, what is known of it is valid for
//! [`SHARED_READ_LIFE`]. Then the MDS is asked again, also for a lease. If it does not answer, reads soon wait for it.

use shards::Timestamp;
use std::time::Duration;
use wire::{ClusterId, LeaseId};

pub const SHARED_READ_LIFE: Duration = Duration::from_secs(1);

/// State of the pages that the kernel has cached of a file.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Pages {
    /// They may be of another version, and are dropped at the next `open`.
    #[default]
    Unknown,
    /// There are none, or they equal the file.
    Good,
    /// They may differ from the file: it was changed without the kernel's cache, or a write failed.
    PassedBy,
}

#[derive(Default)]
pub struct Coherence {
    pages: Pages,
    /// The write lease under which the data was last changed.
    version: LeaseId,
    /// What is known of the file includes all that was written before this time.
    checked_at: Timestamp,
    /// Another host may have written to the file before the lease was granted, and no `open` has been told yet.
    may_have_changed: bool,
    /// A guest that only reads relies on `version`, which this cluster has named. A recovery changes both.
    pinned_in: Option<ClusterId>,
}

impl Coherence {
    pub fn pages(&self) -> Pages {
        self.pages
    }

    pub fn set_pages(&mut self, pages: Pages) {
        self.pages = pages;
    }

    /// A lease has come after a time without one. `is_unchanged`: nobody has written since this client last had one.
    pub fn lease_began(&mut self, is_unchanged: bool, must_tell: bool) {
        self.may_have_changed = must_tell && !is_unchanged;
        // A new lease after a clone does not correct pages that differ from the file.
        if self.pages != Pages::PassedBy {
            self.pages = if is_unchanged { Pages::Good } else { Pages::Unknown };
        }
    }

    pub fn take_may_have_changed(&mut self) -> bool {
        std::mem::take(&mut self.may_have_changed)
    }

    pub fn note_may_have_changed(&mut self) {
        self.may_have_changed = true;
    }

    pub fn version(&self) -> LeaseId {
        self.version
    }

    pub fn set_version(&mut self, version: LeaseId) {
        self.version = version;
    }

    pub fn pin(&mut self, cluster: Option<ClusterId>) {
        self.pinned_in = cluster;
    }

    /// The version is now one of this cluster.
    pub fn move_pin(&mut self, cluster: Option<ClusterId>) {
        self.pinned_in = self.pinned_in.and(cluster);
    }

    pub fn is_pinned_in(&self, cluster: Option<ClusterId>) -> bool {
        self.pinned_in.is_some() && self.pinned_in == cluster
    }

    pub fn checked_at(&self) -> Timestamp {
        self.checked_at
    }

    pub fn set_checked_at(&mut self, checked_at: Timestamp) {
        self.checked_at = checked_at;
    }
}
