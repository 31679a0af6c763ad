//! What the set-up commands read and change on a host: block [`device`]s, [`fstab`], [`locks`], [`programs`] and systemd's [`units`].

pub mod device;
mod error;
mod files;
pub mod fstab;
pub mod locks;
mod openers;
pub mod programs;
pub mod units;

pub use error::{Error, Result};

use std::time::{Duration, Instant};

const POLL_EVERY: Duration = Duration::from_millis(200);

/// Repeats `check` until it succeeds. After the timeout, fails with its last error.
pub fn wait_for<T, E>(timeout: Duration, mut check: impl FnMut() -> Result<T, E>) -> Result<T, E> {
    let deadline = Instant::now() + timeout;
    loop {
        match check() {
            Err(_) if Instant::now() < deadline => std::thread::sleep(POLL_EVERY),
            outcome => return outcome,
        }
    }
}
