//! Reports of overdue requests, and the probes with which the master finds their cause (docs/internals/progress.md).
//!
//! All these messages fit into one small packet, so that they also pass a port that loses large ones.

use crate::{ChunkId, CsId, Epoch};
use rkyv::{Archive, Deserialize, Serialize};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

/// Most entries in each list of a report.
pub const MAX_OVERDUE: usize = 32;
/// What takes less is never called slow, however fast the others are.
pub const SLOW_FLOOR: Duration = Duration::from_millis(50);
/// A server is slow if it takes this many times as long as others.
pub const SLOW_FACTOR: u32 = 8;
/// A ping of this size fills a jumbo frame.
pub const LARGE_PING_BYTES: u32 = 16 << 10;
/// The pings of a probe, in their order. They lie on both sides of the usual MTUs.
pub const PING_BYTES: [u32; 7] = [64, 1200, 1400, 1600, 4000, 8800, LARGE_PING_BYTES];

/// After this time a request is reported, and a step of a probe has failed.
pub fn overdue_after(silence_timeout: Duration) -> Duration {
    silence_timeout / 3
}

/// A request that this server has not answered.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Archive, Serialize, Deserialize)]
pub struct OverdueRequest {
    pub cs: CsId,
    pub chunk: ChunkId,
    pub epoch: Epoch,
}

#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct Probe {
    pub id: u64,
    /// The shards to ping, each on a new connection.
    pub targets: Vec<SocketAddr>,
    /// Whether to time a durable write.
    pub writes: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub enum PathState {
    /// With the median time of the pings.
    Works {
        round_trip_us: u32,
    },
    Loses {
        passed_bytes: u32,
        lost_bytes: u32,
    },
    Unreachable,
    /// The target has refused the handshake, or the witness was paused.
    Unknown,
}

/// What a shard knows of its own disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Archive, Serialize, Deserialize)]
pub struct DiskState {
    /// Its operations are overdue.
    pub stalls: bool,
    /// They have been for so long that load does not explain it.
    pub hangs: bool,
    /// The time from one completion to the next while requests waited; 0 if they hardly have of late.
    pub service_us: u32,
    /// That time has been too long for any kind of disk, for long.
    pub is_slow: bool,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Archive, Serialize, Deserialize)]
pub struct ProbeReport {
    pub id: u64,
    /// One for each target.
    pub paths: Vec<PathState>,
    /// `None` if no write was asked for, or it is overdue.
    pub write_us: Option<u32>,
    pub disk: DiskState,
    /// The time since the shard has started, or was last paused.
    pub running_ms: u64,
}

/// The TCP segments that a shard has sent to one address, and how many of them it has had to send again.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct PeerLoss {
    pub peer: IpAddr,
    pub sent: u32,
    pub lost: u32,
}
