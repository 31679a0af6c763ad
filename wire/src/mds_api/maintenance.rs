//! Maintenance of a host: its servers may be down for a while, and nothing is rebuilt.

use crate::{CsId, MdsId};
use rkyv::{Archive, Deserialize, Serialize};

/// Longest maintenance: a week.
pub const MAX_MAINTENANCE_S: u64 = 7 * 24 * 3600;

#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub enum MaintenanceRequest {
    /// Answered with all hosts in maintenance.
    List,
    /// Answered with this host alone, and with the risks of its being down. `host`: its name or one of its addresses.
    /// `mds`: metadata servers on it that have other addresses than its chunk servers.
    Check { host: String, mds: Vec<MdsId> },
    /// Starts or prolongs. Without `force` it is refused if there are risks. Answered by Done.
    Start { host: String, mds: Vec<MdsId>, duration_s: u64, force: bool },
    /// Without `force` it is refused while a chunk server of the host is down. Answered by Done.
    Stop { host: String, force: bool },
}

#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize, serde::Serialize)]
pub struct HostMaintenance {
    pub host: String,
    pub cs: Vec<CsId>,
    pub mds: Vec<MdsId>,
    /// Until it expires; 0 if it is not in maintenance.
    pub seconds_left: u64,
    /// Everything that can be moved away has been moved.
    pub is_ready: bool,
    /// Replicas that have yet to be looked at.
    pub replicas_left: u64,
    /// What would stop working while the host is down, for people.
    pub risks: Vec<String>,
}
