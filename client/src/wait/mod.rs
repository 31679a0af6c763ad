//! The rule for waiting, which all front ends share (docs/admin-guide/outages.md).
//!
//! What time or an administrator can cure waits until [`crate::ClientConfig::io_timeout`] has passed, and then fails
//! with `EIO`: a server that does not answer, no master, too few servers for a new chunk. Lack of space fails at once,
//! so that QEMU can pause its guest, unless the front end has no way to say "no space" ([`OnNoSpace`]).

mod report;
mod termination;

pub(crate) use report::WaitReport;
pub use termination::Termination;
pub(crate) use termination::exit_after;

use crate::error::ClientError;
use shards::Timestamp;
use shards::mutant::{Mutant, on};
use std::time::Duration;
use wire::Status;
use wire::mds_api::WaitReason;

/// `timeout=forever`. A century can be added to any clock without an overflow.
pub const FOREVER: Duration = Duration::from_secs(100 * 365 * 86_400);
const RETRY_EVERY_NS: u64 = 500_000_000;

/// Parses the value of `timeout=` or `--timeout` into seconds.
pub fn parse_timeout(text: &str) -> Result<u64, String> {
    if text.eq_ignore_ascii_case("forever") {
        return Ok(FOREVER.as_secs());
    }
    shards::input::seconds(1..=86_400)(text).map_err(|why| format!("{why}; 'forever' sets no limit"))
}

/// What a write does when its quota or the cluster is full.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum OnNoSpace {
    /// It fails at once, with `EDQUOT` or `ENOSPC`.
    #[default]
    Fail,
    /// It waits as in an outage. This is for virtio-blk, whose only error looks like a broken disk to the guest.
    Wait,
}

/// What a write waits for after the master has refused it a chunk, or a chunk server its data. `None`: it fails now.
pub(crate) fn after_refusal(status: Status, on_no_space: OnNoSpace) -> Option<WaitReason> {
    let waits_for_space = on_no_space == OnNoSpace::Wait && !on(Mutant::NeverWaitForSpace);
    match status {
        Status::TooFewServers if !on(Mutant::NeverWaitForServers) => Some(WaitReason::TooFewServers),
        Status::NoSpace if waits_for_space => Some(WaitReason::NoSpace),
        Status::QuotaExceeded if waits_for_space => Some(WaitReason::Quota),
        _ => None,
    }
}

/// The pause before such a write is tried again. All pauses end at the same times, so that the writes to one chunk share
/// one request to the master.
pub(crate) fn retry_after(now: Timestamp) -> Duration {
    Duration::from_nanos(RETRY_EVERY_NS - now.0 % RETRY_EVERY_NS)
}

/// The error of a request whose timeout has passed while it waited for this.
pub(crate) fn timed_out(reason: WaitReason, detail: String) -> ClientError {
    match reason {
        WaitReason::TooFewServers => ClientError::refused(Status::TooFewServers, detail),
        WaitReason::NoSpace => ClientError::refused(Status::NoSpace, detail),
        WaitReason::Quota => ClientError::refused(Status::QuotaExceeded, detail),
        WaitReason::Replicas(_) | WaitReason::Metadata => ClientError::Io { detail },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_timeout_is_a_time_of_up_to_a_day_or_forever() {
        assert_eq!(["90", "2m", "forever"].map(parse_timeout), [90, 120, FOREVER.as_secs()].map(Ok));
        for wrong in ["", "0", "-1", "86401", "never"] {
            assert!(parse_timeout(wrong).is_err_and(|why| why.contains("'forever'")), "{wrong}");
        }
        let now = Timestamp(1 << 62);
        assert_eq!(now.after(FOREVER).since(now), FOREVER);
    }
}
