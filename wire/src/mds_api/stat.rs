//! What the MDS reports to tools about the cluster: servers, chunks, settings, events.

use super::ReplicaPolicy;
use crate::cs_api::LatencyStat;
use crate::license::{LicenseStatus, SignedLicense};
use crate::{ClientId, CsId, MdsId, NodeId};
use rkyv::{Archive, Deserialize, Serialize};
use std::net::SocketAddr;

/// A node with a key of its own.
#[derive(
    Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize, serde::Serialize, serde::Deserialize,
)]
pub struct NodeInfo {
    pub node: NodeId,
    pub name: String,
    pub added_ms: u64,
    #[serde(rename = "taken-out")]
    pub taken_out: bool,
    /// It has a certificate of the newest generation of the cluster's keys.
    pub renewed: bool,
    /// Current connections to the master, which also counts itself on its own node.
    pub connections: u32,
}

/// The cluster's licence, and how much of it is used.
#[derive(
    Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize, serde::Serialize, serde::Deserialize,
)]
pub struct LicenseInfo {
    pub status: LicenseStatus,
    /// `None` if the cluster has no licence. It needs none.
    pub license: Option<SignedLicense>,
    /// Bytes of user data.
    pub used_bytes: u64,
}

/// Progress of the removal of a chunk server.
#[derive(
    Clone, Copy, PartialEq, Eq, Debug, Archive, Serialize, Deserialize, serde::Serialize, serde::Deserialize,
)]
pub struct RemovalStat {
    pub cs: CsId,
    pub draining: bool,
    /// The server was removed.
    pub dropped: bool,
    /// Replicas it still holds.
    pub replicas_left: u64,
    /// How many of them can't be placed elsewhere at the moment.
    pub without_place: u64,
}

/// A setting of the cluster.
#[derive(
    Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize, serde::Serialize, serde::Deserialize,
)]
pub struct Setting {
    pub key: String,
    pub value: u64,
    pub default: u64,
    pub least: u64,
    pub most: u64,
    pub unit: String,
    pub meaning: String,
}

impl Setting {
    /// Checks a new value. The error names the allowed range.
    pub fn check(&self, value: &str) -> Result<(), String> {
        let Setting { key, least, most, unit, .. } = self;
        match setting_number(unit, value) {
            Some(number) if (*least..=*most).contains(&number) => Ok(()),
            _ => Err(format!("{key}={value}: a number from {least} to {most} ({unit})")),
        }
    }
}

/// Parses a value. Settings that are on or off, according to their unit, also accept these words.
pub fn setting_number(unit: &str, value: &str) -> Option<u64> {
    match value {
        "on" if unit.contains("1 = on") => Some(1),
        "off" if unit.contains("0 = off") => Some(0),
        _ => value.parse().ok(),
    }
}

#[derive(
    Clone,
    Copy,
    PartialEq,
    Eq,
    Debug,
    Default,
    Archive,
    Serialize,
    Deserialize,
    serde::Serialize,
    serde::Deserialize,
)]
pub struct FsStat {
    /// Physical size, summed over all chunk servers.
    pub total_bytes: u64,
    pub free_bytes: u64,
    /// How much user data the used space holds, without replicas.
    pub used_bytes: u64,
    /// How much more data fits with the attributes of the root directory, considering failure domains and the margins
    /// (`mds.alloc.*`).
    pub available_bytes: u64,
    pub files: u64,
    pub chunks: u64,
}

#[derive(
    Clone, Copy, PartialEq, Eq, Debug, Archive, Serialize, Deserialize, serde::Serialize, serde::Deserialize,
)]
#[serde(rename_all = "lowercase")]
pub enum CsStatus {
    /// All shards are registered.
    Active,
    /// Silent for less than `mds.wd.offline_tout`.
    Inactive,
    /// Silent for longer: its chunks are copied to other servers.
    Offline,
    Dropped,
}

#[derive(Clone, PartialEq, Debug, Archive, Serialize, Deserialize, serde::Serialize, serde::Deserialize)]
pub struct CsInfo {
    pub cs: CsId,
    pub status: CsStatus,
    pub host: String,
    /// room.row.rack, or empty.
    pub location: String,
    /// It is being removed: its replicas move to other servers.
    pub draining: bool,
    pub tier: u8,
    pub total_bytes: u64,
    pub free_bytes: u64,
    pub replicas: u64,
    pub shard_addrs: Vec<SocketAddr>,
    /// Latency of its disk and of clients' requests; see [`crate::cs_api::Load`].
    pub io_latency: LatencyStat,
    pub request_latency: LatencyStat,
    pub io_wait_percent: u32,
    pub queue_depth: u32,
    pub flags: String,
    /// Read cache of all shards together: hits and misses since the start (reads of a unit of 64 KiB, or of part of
    /// one), bytes held, capacity.
    pub cache_hits: u64,
    pub cache_misses: u64,
    pub cached_bytes: u64,
    pub cache_total_bytes: u64,
    pub read_bytes_per_s: u64,
    pub write_bytes_per_s: u64,
    pub read_ops_per_s: u64,
    pub write_ops_per_s: u64,
    /// Scrub: bytes verified in this pass, bytes in total, passes that all shards have completed, and damaged places
    /// found since the process started.
    pub scrubbed_bytes: u64,
    pub scrub_total_bytes: u64,
    pub scrub_passes: u64,
    pub scrub_damaged: u64,
    /// Replicas that this server, as primary, has brought up to date since its start: by sending only what they
    /// lacked, or everything (both counted when the copy starts), and the bytes sent.
    pub catch_ups: u64,
    pub catch_up_bytes: u64,
    pub full_copies: u64,
    pub full_copy_bytes: u64,
}

impl CsInfo {
    /// Progress of the current scrub pass.
    pub fn scrub_percent(&self) -> f64 {
        match self.scrub_total_bytes {
            0 => 0.0,
            // Data that changes during a pass may be read twice.
            total => (100.0 * self.scrubbed_bytes as f64 / total as f64).min(100.0),
        }
    }
}

#[derive(Clone, PartialEq, Debug, Archive, Serialize, Deserialize, serde::Serialize, serde::Deserialize)]
pub struct MdsInfo {
    pub mds: MdsId,
    pub addr: SocketAddr,
    pub master: bool,
    pub available: bool,
    /// It has a vote in the quorum. A new server gets one once it has caught up.
    pub voter: bool,
    pub commits: u64,
    /// 0, like the figures below, if the master does not know them.
    pub uptime_ms: u64,
    pub memory_bytes: u64,
    #[serde(flatten)]
    pub busy: MdsBusy,
}

/// Percentages of the last second.
#[derive(
    Clone,
    Copy,
    PartialEq,
    Eq,
    Debug,
    Default,
    Archive,
    Serialize,
    Deserialize,
    serde::Serialize,
    serde::Deserialize,
)]
pub struct MdsBusy {
    /// The server used a processor; above 100 if it used several.
    pub cpu_percent: u32,
    /// Its journal was being written.
    pub journal_percent: u32,
}

/// What a metadata server tells the others with each Ping.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Archive, Serialize, Deserialize)]
pub struct MdsLoad {
    pub uptime_ms: u64,
    pub memory_bytes: u64,
    pub busy: MdsBusy,
}

#[derive(Clone, PartialEq, Debug, Archive, Serialize, Deserialize, serde::Serialize, serde::Deserialize)]
pub struct ClientInfo {
    pub client: ClientId,
    pub host: String,
    pub mount_point: String,
    pub leases: u32,
    /// `None`: it has just come, or is away.
    #[serde(flatten)]
    pub load: Option<ClientLoad>,
}

/// What a client has done since its start.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Archive, Serialize, Deserialize)]
pub struct ClientCounts {
    pub reads: u64,
    pub writes: u64,
    pub read_bytes: u64,
    pub write_bytes: u64,
    pub fsyncs: u64,
    /// Reads and changes of data that are done or durable, and how long they took together.
    pub ended: u64,
    pub took_us: u64,
    /// The longest since the last report.
    pub longest_us: u64,
}

/// What a client did between its last two reports, which are about two seconds apart.
#[derive(
    Clone,
    Copy,
    PartialEq,
    Eq,
    Debug,
    Default,
    Archive,
    Serialize,
    Deserialize,
    serde::Serialize,
    serde::Deserialize,
)]
pub struct ClientLoad {
    pub read_bytes_per_s: u64,
    pub write_bytes_per_s: u64,
    pub read_ops_per_s: u64,
    pub write_ops_per_s: u64,
    pub fsyncs_per_s: u64,
    /// Reads and changes of data, until they were done or durable.
    pub io_latency: LatencyStat,
}

/// The state of a chunk, explained in docs/admin-guide/chunk-states.md.
#[derive(
    Clone,
    Copy,
    PartialEq,
    Eq,
    Debug,
    PartialOrd,
    Ord,
    Archive,
    Serialize,
    Deserialize,
    serde::Serialize,
    serde::Deserialize,
    strum::Display,
)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub enum ChunkState {
    /// All desired replicas are in sync and reachable, in as many failure domains as possible.
    Healthy,
    /// A server is away for less than `mds.wd.offline_tout`, and the cluster waits for its return.
    Standby,
    /// Fewer replicas than desired but at least the minimum, or several in one failure domain.
    Degraded,
    /// Degraded, and an unused replica differs from the others.
    Urgent,
    /// Fewer than the minimum are in sync and reachable: writes wait, reads continue.
    Blocked,
    /// No replica is in sync and reachable: reads and writes wait.
    Offline,
}

/// Number of chunks by state, as in the admin guide. Each chunk is in one state of [`ChunkState`]; the fields after
/// these count further conditions.
#[derive(
    Clone,
    Copy,
    PartialEq,
    Eq,
    Debug,
    Default,
    Archive,
    Serialize,
    Deserialize,
    serde::Serialize,
    serde::Deserialize,
)]
pub struct ChunkCounts {
    pub total: u64,
    pub healthy: u64,
    pub standby: u64,
    pub degraded: u64,
    pub urgent: u64,
    pub blocked: u64,
    pub offline: u64,
    /// Blocked, but a copy that ends this is waiting or in progress.
    pub pending: u64,
    /// A replica is being filled.
    pub replicating: u64,
    /// More replicas than desired.
    pub overcommitted: u64,
    /// Replicas that servers still have to delete.
    pub deleting: u64,
    /// Placed but never written, according to the servers' reports.
    pub void: u64,
    /// Only one replica is in sync.
    pub unique: u64,
    /// Some blocks were lost on all replicas.
    pub lossy: u64,
    /// Against the policy: several replicas in one failure domain (these chunks count as degraded), or on another
    /// tier.
    pub misplaced: u64,
}

impl ChunkCounts {
    /// All fields by their names, in their order.
    pub fn fields(&mut self) -> [(&'static str, &mut u64); 15] {
        let ChunkCounts {
            total,
            healthy,
            standby,
            degraded,
            urgent,
            blocked,
            offline,
            pending,
            replicating,
            overcommitted,
            deleting,
            void,
            unique,
            lossy,
            misplaced,
        } = self;
        [
            ("total", total),
            ("healthy", healthy),
            ("standby", standby),
            ("degraded", degraded),
            ("urgent", urgent),
            ("blocked", blocked),
            ("offline", offline),
            ("pending", pending),
            ("replicating", replicating),
            ("overcommitted", overcommitted),
            ("deleting", deleting),
            ("void", void),
            ("unique", unique),
            ("lossy", lossy),
            ("misplaced", misplaced),
        ]
    }

    /// Adds the counts of other chunks.
    pub fn add(&mut self, mut other: ChunkCounts) {
        for ((_, sum), (_, more)) in self.fields().into_iter().zip(other.fields()) {
            *sum += *more;
        }
    }
}

/// Copies of chunks, made for repair or to move replicas.
#[derive(
    Clone,
    Copy,
    PartialEq,
    Debug,
    Default,
    Archive,
    Serialize,
    Deserialize,
    serde::Serialize,
    serde::Deserialize,
)]
pub struct RepairStat {
    /// Replicas and fragments that wait for their copy.
    pub waiting: u64,
    pub copying: u64,
    /// Chunks for which there is no server, or no better one.
    pub without_place: u64,
    /// Copies made since the present repair began.
    pub done: u64,
    /// Copies made since this master was elected, including those that only moved a replica. Without fragments.
    pub copies_total: u64,
    /// During the last half minute.
    pub chunks_per_s: f64,
    /// Estimate at the current rates, by the slowest sender; `None` if nothing remains or the rate is unknown.
    pub seconds_left: Option<u64>,
}

#[derive(Clone, PartialEq, Debug, Archive, Serialize, Deserialize, serde::Serialize, serde::Deserialize)]
pub struct ClusterStat {
    pub cluster: String,
    /// healthy, degraded, failure, unknown.
    pub status: String,
    pub fs: FsStat,
    pub default_policy: ReplicaPolicy,
    pub mds: Vec<MdsInfo>,
    pub cs: Vec<CsInfo>,
    pub clients: Vec<ClientInfo>,
    pub chunks: ChunkCounts,
    pub repair: RepairStat,
    pub epoch_uptime_ms: u64,
    pub license: String,
}

#[derive(
    Clone,
    Copy,
    PartialEq,
    Eq,
    Debug,
    PartialOrd,
    Ord,
    Archive,
    Serialize,
    Deserialize,
    serde::Serialize,
    serde::Deserialize,
)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    Info,
    Warn,
    Err,
}

#[derive(
    Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize, serde::Serialize, serde::Deserialize,
)]
pub struct Event {
    pub number: u64,
    pub time_ms: u64,
    /// JRN, MDS, CS, CLN …
    pub system: String,
    pub severity: Severity,
    pub message: String,
}
