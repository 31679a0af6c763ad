//! The health of a cluster, as `pstorage health` shows it. The crate `health` has the codes and the rules.

use crate::{ChunkId, FileId};
use rkyv::{Archive, Deserialize, Serialize};

#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize, serde::Serialize)]
pub struct Health {
    /// healthy, degraded, failure or unknown, as in the first line of `stat`. Healthy if there is no condition.
    pub status: String,
    /// Errors first.
    pub conditions: Vec<HealthCondition>,
}

/// Code and remedy travel as text, so that a tool can show conditions of a newer master.
#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize, serde::Serialize)]
pub struct HealthCondition {
    pub code: String,
    pub severity: HealthSeverity,
    pub cause: String,
    pub remedy: String,
}

#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Archive, Serialize, Deserialize, serde::Serialize,
)]
#[serde(rename_all = "lowercase")]
pub enum HealthSeverity {
    /// The cluster works, with less redundancy or speed than it should have.
    Warning,
    /// Requests wait or fail, data is lost, or one more failure stops the cluster.
    Error,
}

impl HealthSeverity {
    pub fn name(self) -> &'static str {
        match self {
            HealthSeverity::Warning => "warning",
            HealthSeverity::Error => "error",
        }
    }
}

impl Health {
    pub fn worst(&self) -> Option<HealthSeverity> {
        self.conditions.iter().map(|condition| condition.severity).max()
    }
}

/// Most files in one [`super::MdsRequest::Waiting`].
pub const MAX_WAITING_FILES: usize = 1024;

/// A file whose reads or writes have waited for seconds, by its oldest request.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct WaitingFile {
    pub file: FileId,
    pub waited_s: u64,
    pub reason: WaitReason,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Archive, Serialize, Deserialize)]
pub enum WaitReason {
    /// Too few chunk servers can take a new chunk.
    TooFewServers,
    NoSpace,
    Quota,
    /// The servers of this chunk do not answer, or too few of them do.
    Replicas(ChunkId),
    /// The client lacks the file's lease or the map of a chunk.
    Metadata,
}
