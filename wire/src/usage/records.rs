//! Usage records: what each volume has taken and done in each hour (docs/internals/usage-records.md).

use super::FileCounts;
use crate::FileId;
use crate::mds_api::DelayCause;
use rkyv::{Archive, Deserialize, Serialize};

pub const HOUR_MS: u64 = 3_600_000;
/// A request that takes at least so long has *stalled*.
pub const STALL_US: u64 = 1_000_000;
/// The names of the causes of a stall, in the order of [`Activity::stalled_ms`].
pub const STALL_CAUSES: [&str; 8] =
    ["chunk_server", "retry", "limit", "metadata", "no_space", "quota", "too_few_servers", "other_requests"];

/// What programs have done with a file.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Archive, Serialize, Deserialize)]
pub struct Activity {
    pub requests: FileCounts,
    /// The time in which at least one request has stalled, by its cause.
    pub stalled_ms: [u32; STALL_CAUSES.len()],
}

impl Activity {
    pub fn add(&mut self, other: &Activity) {
        self.requests.add(&other.requests);
        for (ours, theirs) in self.stalled_ms.iter_mut().zip(other.stalled_ms) {
            *ours = ours.saturating_add(theirs);
        }
    }

    pub fn add_stall(&mut self, cause: DelayCause, ms: u64) {
        let stalled = &mut self.stalled_ms[match cause {
            DelayCause::ChunkServer(_) => 0,
            DelayCause::Retry(_) => 1,
            DelayCause::Limit => 2,
            DelayCause::Metadata => 3,
            DelayCause::NoSpace => 4,
            DelayCause::Quota => 5,
            DelayCause::TooFewServers => 6,
            DelayCause::OtherRequests => 7,
        }];
        *stalled = stalled.saturating_add(u32::try_from(ms).unwrap_or(u32::MAX));
    }
}

/// Records are sorted by this.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Archive, Serialize, Deserialize)]
pub struct RecordKey {
    /// Since 1970.
    pub hour: u32,
    /// The last one that the volume had in that hour.
    pub path: String,
    pub file: FileId,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Archive, Serialize, Deserialize)]
pub struct UsageRecord {
    pub key: RecordKey,
    /// These three are the largest values of the hour.
    pub size_bytes: u64,
    pub used_bytes: u64,
    pub snapshots_bytes: u64,
    pub activity: Activity,
}

/// The records of the volumes at or below a path, which need not exist any more.
#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct RecordQuery {
    /// The root of the requester's tree. All paths are relative to it, and begin with a slash.
    pub top: FileId,
    pub path: String,
    /// The records behind this key are meant. One without a path stands for the beginning of its hour.
    pub after: RecordKey,
    /// The first hour that is not meant.
    pub end_hour: u32,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Archive, Serialize, Deserialize)]
pub struct RecordPage {
    /// It may be empty although more follow.
    pub records: Vec<UsageRecord>,
    /// The `after` of the next request; `None` at the end.
    pub next: Option<RecordKey>,
    /// The records of this hour and of later ones can still change.
    pub open_hour: u32,
    /// The master can't read some records of this hour, and has left them out.
    pub damaged_hour: Option<u32>,
}
