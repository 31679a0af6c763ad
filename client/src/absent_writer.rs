//! Waits for a writer that does not answer. A snapshot or clone of its file is refused until it returns or its lease ends.

use std::time::{Duration, Instant};
use wire::Status;

const RETRY_AFTER: Duration = Duration::from_millis(200);
/// Above the largest `mds.lease.timeout`.
const TIMEOUT: Duration = Duration::from_secs(660);

/// Repeats a request while it is refused with [`Status::HolderAway`]. `on_wait` gets the first such refusal.
pub fn retry<T, E>(
    mut request: impl FnMut() -> Result<T, E>,
    status_of: fn(&E) -> Option<Status>,
    on_wait: impl FnOnce(&E),
) -> Result<T, E> {
    let began = Instant::now();
    let mut on_wait = Some(on_wait);
    loop {
        match request() {
            Err(error) if status_of(&error) == Some(Status::HolderAway) && began.elapsed() < TIMEOUT => {
                if let Some(on_wait) = on_wait.take() {
                    on_wait(&error);
                }
                std::thread::sleep(RETRY_AFTER);
            }
            outcome => return outcome,
        }
    }
}
