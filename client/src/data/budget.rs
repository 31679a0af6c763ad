//! Bounds the memory that the requests of one disk take, however many queues and connections bring them.
//!
//! Each queue counts its own bytes, and adds them to the disk's sum only in whole steps. So small requests read the
//! shared word, and seldom write it.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

/// From this sum on, a queue that has a step or more in flight takes no request.
const BUSY_LIMIT_BYTES: usize = 64 << 20;
/// The same for the other queues. It is higher, so that a busy or stalled queue does not starve them.
const LIMIT_BYTES: usize = 256 << 20;
const STEP_BYTES: usize = 256 << 10;

#[derive(Clone, Default)]
pub struct Budget(Arc<AtomicUsize>);

impl Budget {
    /// What a request counts for besides its payload.
    pub const REQUEST_BYTES: usize = 4096;

    pub fn share(&self) -> BudgetShare {
        BudgetShare { sum: self.0.clone(), bytes: 0, counted_bytes: 0, limit_bytes: LIMIT_BYTES }
    }
}

/// One queue's part of a [`Budget`]. Nothing wakes a queue when others make room, so one that waits for room must not be
/// [idle](super::FrontEnd::is_idle).
pub struct BudgetShare {
    sum: Arc<AtomicUsize>,
    bytes: usize,
    /// `bytes`, rounded down to a step: this much is in `sum`.
    counted_bytes: usize,
    limit_bytes: usize,
}

impl BudgetShare {
    /// Whether the queue may take one more request, of any size.
    #[inline(always)]
    pub fn has_room(&self) -> bool {
        self.sum.load(Relaxed) < self.limit_bytes
    }

    #[inline(always)]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    #[inline(always)]
    pub fn charge(&mut self, bytes: usize) {
        self.bytes += bytes;
        if self.bytes - self.counted_bytes >= STEP_BYTES {
            self.update_sum();
        }
    }

    #[inline(always)]
    pub fn refund(&mut self, bytes: usize) {
        self.bytes -= bytes;
        if self.bytes < self.counted_bytes {
            self.update_sum();
        }
    }

    #[cold]
    fn update_sum(&mut self) {
        let counted_bytes = self.bytes / STEP_BYTES * STEP_BYTES;
        self.sum.fetch_add(counted_bytes.wrapping_sub(self.counted_bytes), Relaxed);
        self.counted_bytes = counted_bytes;
        self.limit_bytes = if counted_bytes == 0 { LIMIT_BYTES } else { BUSY_LIMIT_BYTES };
    }
}

impl Drop for BudgetShare {
    fn drop(&mut self) {
        self.refund(self.bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn filled(budget: &Budget, request_bytes: usize) -> BudgetShare {
        let mut share = budget.share();
        while share.has_room() {
            share.charge(request_bytes);
        }
        share
    }

    #[test]
    fn many_queues_share_one_limit_and_a_busy_one_leaves_room_for_others() {
        let budget = Budget::default();
        for request_bytes in [4608, 1 << 20, 32 << 20] {
            let shares: Vec<_> = (0..256).map(|_| filled(&budget, request_bytes)).collect();
            assert!(shares[0].bytes() >= BUSY_LIMIT_BYTES && shares[1].bytes() > 0);
            assert!(shares.iter().map(BudgetShare::bytes).sum::<usize>() <= LIMIT_BYTES);
            drop(shares);
            assert_eq!(budget.0.load(Relaxed), 0);
        }
    }
}
