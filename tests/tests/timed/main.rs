//! Tests with real processes that run one at a time: those that limit how long requests stall, and those whose hosts
//! have copies of all mounts, so that the mounts of other tests would end only with them.

#[path = "../common/mod.rs"]
mod common;

mod allocations;
mod catch_up;
mod failover;
mod guide;
mod maintenance;
mod partitions;
mod second_site;
mod store_scale;

use std::sync::{Mutex, MutexGuard};

/// Every test of this program holds this lock.
fn alone() -> MutexGuard<'static, ()> {
    static ALONE: Mutex<()> = Mutex::new(());
    ALONE.lock().unwrap_or_else(|e| e.into_inner())
}
