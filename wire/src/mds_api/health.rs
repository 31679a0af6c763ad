//! The health of a cluster, as `pstorage health` shows it. The crate `health` has the codes and the rules.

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
