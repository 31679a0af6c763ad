//! Notices that a controller has lost its mount. Its sidecars keep the lead for as long as they are connected, so it
//! must exit. The next process stays up and fails `Probe`, which keeps them out of the election until the mount is back.

use crate::driver::Driver;
use std::sync::Arc;
use std::time::Duration;
use tonic::Status;

const PERIOD: Duration = Duration::from_secs(2);
/// Well above the election of a master, for which the other controller would wait too.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Returns, with the reason, when a mount that has worked fails or hangs.
pub async fn mount_lost(driver: Arc<Driver>) -> Status {
    loop {
        let had_worked = driver.has_been_ready();
        let probed = driver.clone();
        let probe = tokio::task::spawn_blocking(move || probed.probe());
        if had_worked {
            match tokio::time::timeout(TIMEOUT, probe).await {
                Ok(Ok(Ok(()))) => {}
                Ok(Ok(Err(status))) => return status,
                Ok(Err(panic)) => return crate::internal(panic),
                Err(_) => return Status::unavailable(format!("the mount has not answered for {TIMEOUT:?}")),
            }
        } else {
            let _ = probe.await; // The driver remembers a success.
        }
        tokio::time::sleep(PERIOD).await;
    }
}
