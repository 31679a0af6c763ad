//! The memory that the master keeps after guests have come and gone.

use crate::rig::Rig;
use crate::verdict::Cost;
use mds::state::config::AUDIT_SIZE_MB;
use stats_alloc::{INSTRUMENTED_SYSTEM, StatsAlloc};
use std::alloc::System;
use std::time::Duration;
use wire::mds_api::MdsRequest;
use wire::property::IOPS_LIMIT;

#[global_allocator]
static ALLOCATOR: &StatsAlloc<System> = &INSTRUMENTED_SYSTEM;

/// The log in memory is bounded by a number of entries, which the smaller run has to reach too.
const LOG_ENTRIES: u64 = 100;
/// More entries than an audit log of one megabyte holds.
const AUDIT_ENTRIES: u64 = 2000;

fn live_bytes() -> usize {
    let stats = ALLOCATOR.stats();
    stats.bytes_allocated - stats.bytes_deallocated
}

/// The bytes that dropping a value frees.
fn freed_by<T>(value: T) -> Cost {
    let before = live_bytes();
    drop(value);
    Cost { total: (before - live_bytes()) as u64, largest: 0 }
}

/// The master's bytes without its audit log, and those of that log. Apart, a full log hides no leak of the rest.
pub fn after_cycles(cycles: usize) -> [Cost; 2] {
    let mut rig =
        Rig::new(|config| (config.snapshot_entries, config.keep_entries) = (LOG_ENTRIES, LOG_ENTRIES));
    rig.ask(MdsRequest::SetConfig { key: AUDIT_SIZE_MB.into(), value: "1".into() });
    // The audit log is meant to grow up to its size, which the smaller run has to reach too.
    for limit in 1..=AUDIT_ENTRIES {
        rig.set(rig.top, IOPS_LIMIT, &(1000 + limit).to_string());
    }
    (0..cycles).for_each(|_| rig.cycle());
    // Usage records stay in memory until their hour is closed.
    rig.skip_day();
    rig.wait(Duration::from_secs(60));
    // The simulated disk is on the heap too, so the master's part is what its end frees.
    let master = rig.into_master();
    // A copy shares all memory with the log, and so keeps it.
    let audit_log = master.borrow().state().expect("the master has started").audit().clone();
    [freed_by(master), freed_by(audit_log)]
}
