//! The health of a cluster, as `pstorage health` shows it. The crate `health` has the codes and the rules.

use crate::{ChunkId, CsId, FileId, MdsId};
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

/// The health together with the hosts, at one moment.
#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct Overview {
    pub health: Health,
    /// `None` while all servers are up, or a new master waits for them.
    pub outage: Option<Outage>,
    pub hosts: Vec<HostStat>,
}

impl From<Health> for Overview {
    fn from(health: Health) -> Overview {
        Overview { health, outage: None, hosts: Vec::new() }
    }
}

#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize, serde::Serialize)]
pub struct Outage {
    /// What is down, what that means for the data, and what the cluster does next.
    pub summary: String,
    pub remedy: String,
    /// The raised conditions for which the summary and the remedy stand.
    pub codes: Vec<String>,
}

/// A host with a server or a client.
#[derive(Clone, PartialEq, Eq, Debug, Default, Archive, Serialize, Deserialize)]
pub struct HostStat {
    /// Its address, if it has only a metadata server and no known name.
    pub name: String,
    pub mds: Vec<MdsId>,
    pub cs: Vec<CsId>,
    /// Those of them that the master does not hear.
    pub mds_down: Vec<MdsId>,
    pub cs_down: Vec<CsId>,
    /// The master hears no server and no client there.
    pub is_down: bool,
    pub is_in_maintenance: bool,
    pub is_fenced: bool,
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
