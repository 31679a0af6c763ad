//! The memory that the master keeps after guests have come and gone.

use crate::rig::Rig;
use crate::verdict::Cost;
use stats_alloc::{INSTRUMENTED_SYSTEM, StatsAlloc};
use std::alloc::System;
use std::time::Duration;

#[global_allocator]
static ALLOCATOR: &StatsAlloc<System> = &INSTRUMENTED_SYSTEM;

/// The log in memory is bounded by a number of entries, which the smaller run has to reach too.
const LOG_ENTRIES: u64 = 100;

fn live_bytes() -> usize {
    let stats = ALLOCATOR.stats();
    stats.bytes_allocated - stats.bytes_deallocated
}

pub fn after_cycles(cycles: usize) -> Cost {
    let mut rig = Rig::new(|config| {
        (config.snapshot_entries, config.keep_entries) = (LOG_ENTRIES, LOG_ENTRIES);
        // The audit log is meant to remember the guests, up to a bound that neither run reaches.
        config.names_authors = false;
    });
    (0..cycles).for_each(|_| rig.cycle());
    // Usage records stay in memory until their hour is closed.
    rig.skip_day();
    rig.wait(Duration::from_secs(60));
    // The simulated disk is on the heap too, so the master's part is what its end frees.
    let master = rig.into_master();
    let before = live_bytes();
    drop(master);
    Cost { total: (before - live_bytes()) as u64, largest: 0 }
}
