//! The capacity of a chunk server, on which all its shards draw.
//!
//! The shards share one counter of used extents. Each reads it when it admits new data, and writes it only after its own
//! use has moved by a step, so the counter stays in the cache of every core. The budget only refuses new data. That
//! acknowledged data finds an extent is a matter of the shard's own allocator (`store/space/admission.rs`).
//!
//! Invariant: the counter is the sum of what the accounts have published.

use crate::store::EXTENT_BYTES;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// An account publishes its use when that has moved by this part of a shard's share, or by the second, in extents.
const STEPS_IN_SHARE: u64 = 256;
const MAX_STEP: u64 = 128;

#[derive(Clone, Debug)]
pub struct Budget {
    used_extents: Arc<AtomicU64>,
    /// The capacity, divided by the shards.
    share_extents: u64,
    shards: u64,
}

impl Budget {
    pub fn new(capacity_bytes: u64, shards: u16) -> Budget {
        let shards = u64::from(shards);
        Budget { used_extents: Arc::default(), share_extents: capacity_bytes / shards / EXTENT_BYTES, shards }
    }
}

/// What one shard has drawn.
pub(crate) struct Account {
    budget: Budget,
    published: u64,
}

impl Account {
    pub fn new(budget: Budget) -> Account {
        Account { budget, published: 0 }
    }

    pub fn grow(&mut self, capacity_bytes: u64) {
        self.budget.share_extents = capacity_bytes / self.budget.shards / EXTENT_BYTES;
    }

    pub fn shards(&self) -> u64 {
        self.budget.shards
    }

    pub fn share_extents(&self) -> u64 {
        self.budget.share_extents
    }

    /// The server's free extents, if this shard uses `used`.
    #[inline]
    pub fn free_extents(&self, used: u64) -> u64 {
        let of_others = self.budget.used_extents.load(Relaxed) - self.published;
        (self.budget.share_extents * self.budget.shards).saturating_sub(of_others + used)
    }

    /// Publishes this shard's use if it has moved by a step.
    #[inline]
    pub fn follow(&mut self, used: u64) {
        if used.abs_diff(self.published) > (self.budget.share_extents / STEPS_IN_SHARE).min(MAX_STEP) {
            self.publish(used);
        }
    }

    pub fn publish(&mut self, used: u64) {
        let change = used.wrapping_sub(std::mem::replace(&mut self.published, used));
        if change != 0 {
            self.budget.used_extents.fetch_add(change, Relaxed);
        }
    }
}

impl Drop for Account {
    fn drop(&mut self) {
        self.publish(0);
    }
}
