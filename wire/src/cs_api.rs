//! Messages between the shards of a chunk server and the MDS (rkyv, validated before use).
//!
//! Shards share nothing, so each has its own session with the master MDS. Only their heartbeats travel together.

use crate::archive::{ArchiveCommand, ArchiveReply};
use crate::auth::Certificate;
use crate::coding::{CodingCommand, CodingReport, PlacedBase};
use crate::recovery::{Binding, CsMembership, InventoryPage};
use crate::rights::{Rights, RightsUpdate};
use crate::{ChunkId, CsId, Epoch, Grant, LeaseId, NodeId, Sequence, ShardIndex, Status};
use rkyv::{Archive, Deserialize, Serialize};
use std::net::SocketAddr;

#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct ChunkReport {
    pub chunk: ChunkId,
    pub epoch: Epoch,
}

/// Reasons of a [`CsRequest::Suspect`] whose replica lacks what it should have: it leaves its set, and is backfilled whole.
pub const BEHIND: &str = "its version is behind that of another replica";
pub const EMPTY: &str = "it was empty, and another replica was not";

/// Among the flags of a [`CsRequest::Register`]: the kernel says that the drive with the data does not rotate.
pub const FLASH_FLAG: char = 'F';

#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub enum CsRequest {
    /// First message of a shard after the handshake. `incarnation` grows with every start of the process.
    Register {
        cs: CsId,
        shard: ShardIndex,
        shards: u16,
        /// Address of this shard for clients and other chunk servers.
        addr: SocketAddr,
        incarnation: u64,
        host_id: [u8; 16],
        host: String,
        /// room.row.rack, or empty.
        location: String,
        tier: u8,
        space: Space,
        flags: String,
    },
    /// The chunks of this shard, in pages; `last` marks the last page. The MDS answers each page with Delete commands
    /// for chunks that no longer exist.
    Report { chunks: Vec<ChunkReport>, last: bool },
    /// Sent at least once a second. Answered by Settings.
    /// `generation`: of the cluster's keys, as known to this shard.
    Heartbeat { space: Space, load: Load, generation: u32 },
    /// From a primary: these replicas can't be reached or have failed: go on without them. It names itself if another
    /// one has to lead. Answered by Sets.
    Suspect { chunks: Vec<ChunkReport>, cs: Vec<CsId>, reason: String },
    /// This shard's copy of these chunks is damaged: another replica must lead, and the copy must be filled again.
    /// Answered by Sets, unchanged where no other replica can take over.
    Damaged { chunks: Vec<ChunkReport>, reason: String },
    /// From a primary: the learner is complete. Answered by Sets, in which it is in sync.
    Joined { chunk: ChunkId, epoch: Epoch, cs: CsId },
    /// Which set of the chunk holds now? Answered by Sets.
    AskSet { chunk: ChunkId },
    /// These chunks were deleted, as ordered.
    Deleted { chunks: Vec<ChunkId> },
    /// From the primary of these chunks: on this replica (which may be its own) writes have taken `takes_us` on average
    /// for some time, on the others `others_us`. Answered by Sets, without the slow replica where it can be spared.
    Slow { chunks: Vec<ChunkReport>, cs: CsId, takes_us: u64, others_us: u64 },
    /// For the cluster's event log.
    Event { severity: crate::mds_api::Severity, message: String },
    /// From a primary that is the only replica in sync: it can't read these blocks, so they are lost. All replicas
    /// now mark them as gone until they are written again.
    Gone { chunk: ChunkId, first_block: u32, blocks: u32 },
    /// This shard has made its part of a fork, from a replica with all writes up to `sequence` and no others, all of
    /// them committed. `None`: it can't be made.
    Forked { to: ChunkId, sequence: Option<Sequence> },
    /// From a primary that is the only replica in sync: some blocks that are to be copied can't be read here. May
    /// they be given up? Answered by Done, or by Failed while a replica that has them may come back.
    MayGiveUp { chunk: ChunkId, epoch: Epoch },
    /// How many batches the journals of this shard have made durable. Sent after each registration and when the
    /// number has grown. Answered by Done; after the first answer the shard may serve. A shard that reports fewer
    /// than before has lost data and is expelled, unless it accepts the loss.
    Journal { batches: u64, accepts_loss: bool },
    /// The last pass of this shard's scrub began so long ago, which is more than two periods. Repeated every 30
    /// seconds. Answered by Done.
    ScrubOverdue { age_s: u64 },
    /// The answer to [`CsCommand::TakeInventory`], all pages at once. Not answered.
    Inventory(Box<InventoryPage>),
    /// What may this confined client do with these chunks? Answered by Permits.
    Permits { node: NodeId, rights: Rights, chunks: Vec<ChunkId> },
    /// Answered by Done, unless the report says otherwise.
    Coding(Box<CodingReport>),
    /// From the first shard, in place of the heartbeats of these shards of its server. Answered by Vouched.
    ServerHeartbeat { round: u64, shards: Vec<ShardHeartbeat> },
    /// The answer to [`CsCommand::Archive`]. Not answered.
    Archive(Box<ArchiveReply>),
    /// The answer to [`CsCommand::FindDataEnds`] for one chunk; 0 if it has no data. Not answered.
    DataEnd { chunk: ChunkId, end_bytes: u32 },
    /// The answer to [`CsCommand::ListLost`], if other blocks are lost than those. Answered by Done.
    StillLost { chunk: ChunkId, epoch: Epoch, lost: Vec<(u32, u32)> },
    /// From the first shard, after each registration and when they change. Answered by Done.
    Drives(Box<crate::drive::ServerDrives>),
    /// Several reports like [`CsRequest::Forked`]. Not answered: the master asks again for the forks that it lacks.
    ForksMade(Vec<(ChunkId, Option<Sequence>)>),
    /// The answer to [`CsCommand::RevokeFenced`]. Not answered.
    FenceKnown { fence: u64 },
    /// This shard's disk is late, or these secondaries are. Repeated while that lasts. Not answered.
    Overdue { own_disk: bool, requests: Vec<crate::progress::OverdueRequest> },
    /// The answer to [`CsCommand::Probe`]. Not answered.
    Probed(Box<crate::progress::ProbeReport>),
    /// Answered by [`CsReply::Count`].
    Counts(Box<crate::space::CountReport>),
    /// A sample of what this shard has sent to other hosts in the last seconds. Not answered.
    Losses(Vec<crate::progress::PeerLoss>),
    /// The answer to [`CsCommand::ServeMetrics`], if the server has found a port. Not answered.
    MetricsPort(u16),
    /// The answer to [`CsCommand::ReportReplicaWrites`]: what clients have written to this shard through the
    /// primaries on other servers, since its start. Not answered.
    ReplicaWrites { bytes: u64 },
    /// In place of [`CsRequest::Counts`]. Answered by [`CsReply::Changes`].
    Changes(Box<crate::space::ChangeReport>),
}

/// The ranges of lost blocks that are recorded for a chunk. Never change it: it decides what a log entry does.
pub const MAX_LOST_RANGES: usize = 100;

/// A shard's part of a [`CsRequest::ServerHeartbeat`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Archive, Serialize, Deserialize)]
pub struct ShardHeartbeat {
    pub shard: ShardIndex,
    /// The generation with which the shard has opened its own connection to the master.
    pub session: u64,
    /// The request id of the last command that it has received there.
    pub last_command: u64,
    /// Of the last [`CsReply::Settings`] that it has received there, as encoded.
    pub settings_crc: u32,
    /// Of the cluster's keys.
    pub generation: u32,
    /// As in [`CsRequest::Journal`].
    pub journal_batches: u64,
    pub space: Space,
    pub load: Load,
}

/// The most chunks in a [`CsRequest::Permits`].
pub const MAX_PERMITS: usize = 1000;

/// A confined client may read a chunk, as a file in its subtree uses it.
#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct Permit {
    pub chunk: ChunkId,
    /// The shard takes epoch and replica set from here, not from the client.
    pub epoch: Epoch,
    pub grant: Grant,
    /// The lease under which it may write; 0 if it holds none. `None` if it is read-only, or the chunk is shared.
    pub write_lease: Option<LeaseId>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Archive, Serialize, Deserialize)]
pub struct Space {
    pub total_bytes: u64,
    pub free_bytes: u64,
    /// What chunks of clones save by sharing data. Copies on other servers take this much more than is used here.
    pub shared_bytes: u64,
    pub chunks: u64,
}

impl Space {
    pub fn used_bytes(&self) -> u64 {
        self.total_bytes.saturating_sub(self.free_bytes)
    }
}

impl std::iter::Sum for Space {
    fn sum<I: Iterator<Item = Space>>(all: I) -> Space {
        all.fold(Space::default(), |sum, next| Space {
            total_bytes: sum.total_bytes + next.total_bytes,
            free_bytes: sum.free_bytes + next.free_bytes,
            shared_bytes: sum.shared_bytes + next.shared_bytes,
            chunks: sum.chunks + next.chunks,
        })
    }
}

/// Latency within the last 20 s; zeros if no operation ended in that time.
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
pub struct LatencyStat {
    pub operations: u32,
    pub mean_us: u32,
    pub max_us: u32,
}

impl LatencyStat {
    /// Combines both.
    pub fn with(self, other: LatencyStat) -> LatencyStat {
        let sum = |s: LatencyStat| u64::from(s.mean_us) * u64::from(s.operations);
        let operations = self.operations.saturating_add(other.operations);
        let mean_us = (sum(self) + sum(other)).checked_div(operations.into()).unwrap_or(0) as u32;
        LatencyStat { operations, mean_us, max_us: self.max_us.max(other.max_us) }
    }
}

/// Counters since the start of the shard.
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
pub struct Load {
    pub reads: u64,
    pub writes: u64,
    pub read_bytes: u64,
    pub write_bytes: u64,
    /// Reads and writes of the store for clients and primaries, from their start until they are done or durable here.
    pub io_latency: LatencyStat,
    /// Requests of clients, from arrival to answer, including the time that secondaries take.
    pub request_latency: LatencyStat,
    /// Percentage of the last 20 s in which something waited for the disk.
    pub io_wait_percent: u32,
    pub queue_depth: u32,
    pub journal_used_bytes: u64,
    pub journal_total_bytes: u64,
    pub cpu_us: u64,
    /// Scrub: bytes verified in this pass, bytes in total, completed passes, and damaged places since the start.
    pub scrubbed_bytes: u64,
    pub scrub_total_bytes: u64,
    pub scrub_passes: u64,
    pub scrub_damaged: u64,
    /// Read cache: hits and misses (reads of a unit of 64 KiB, or of part of one), bytes held, capacity.
    pub cache_hits: u64,
    pub cache_misses: u64,
    pub cached_bytes: u64,
    pub cache_total_bytes: u64,
    /// As primary: returned replicas that were sent only what they lacked, replicas that were copied whole (both
    /// counted when the copy starts), and the bytes sent.
    pub catch_ups: u64,
    pub catch_up_bytes: u64,
    pub full_copies: u64,
    pub full_copy_bytes: u64,
}

#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct ChunkSet {
    pub chunk: ChunkId,
    pub epoch: Epoch,
    pub grant: Grant,
    /// For learners and stale replicas that may have everything acknowledged until then: the last epoch at which they
    /// were in sync. Replicas not listed may hold anything.
    pub in_sync_until: Vec<(CsId, Epoch)>,
    /// Set while fewer replicas than the minimum are in sync: from this epoch on no write was acknowledged. A replica
    /// that was in sync until the epoch before it, or longer, has all acknowledged writes.
    pub below_minimum_since: Option<Epoch>,
}

#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub enum CsReply {
    Done,
    /// Answer to a heartbeat: the cluster's settings for chunk servers.
    Settings {
        /// Duration of a scrub pass; 0 = off.
        scrub_period_s: u64,
        /// Limit for all shards of a chunk server together when they copy to learners; 0 = no limit.
        copy_bytes_per_s: u64,
        /// Connections must be encrypted.
        encrypt: bool,
        /// All metadata servers of the cluster.
        mds: Vec<SocketAddr>,
        /// A client that is silent for longer loses its leases.
        lease_timeout_ms: u32,
        /// Nodes that were removed from the cluster. Their connections are refused.
        taken_out: Vec<NodeId>,
        /// This node's certificate, if there is one of a newer generation than the node knows.
        certificate: Option<Box<Certificate>>,
    },
    Failed {
        status: Status,
        detail: String,
        master: Option<SocketAddr>,
    },
    /// Answer to Register. These leases are revoked; writes under them must be refused.
    Registered {
        /// See [`CsCommand::SilenceTimeout`].
        silence_timeout_ms: u32,
        revoked: Vec<LeaseId>,
    },
    /// The current replica sets. A chunk that is missing here no longer exists.
    Sets {
        sets: Vec<ChunkSet>,
    },

    /// A chunk that is missing here is denied.
    Permits {
        permits: Vec<Permit>,
    },

    /// `None`: the chunk has no base, or none that is known yet.
    Base(Option<Box<PlacedBase>>),

    /// These shards have all commands and settings. The others must send heartbeats of their own.
    Vouched {
        round: u64,
        shards: Vec<ShardIndex>,
    },
    /// Like Sets, but it says nothing of the `withheld` chunks: their deletion is not archived yet.
    PartialSets {
        sets: Vec<ChunkSet>,
        withheld: Vec<ChunkId>,
    },
    Count(Box<crate::space::CountOrder>),
    Changes(Box<crate::space::ChangeOrder>),
}

/// How many revoked leases metadata and chunk servers remember, and so the most in a [`CsCommand::Revoke`]. Late writes
/// under a lease arrive within seconds of its end, so older ones are not needed. If more leases end at once, late writes
/// under those that were forgotten are refused only where a newer lease has written.
pub const MOST_REVOKED: usize = 10_000;

/// From the MDS to a shard, unsolicited.
#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub enum CsCommand {
    /// To the primary: fill the learners of this set, and report Joined for each.
    Repair {
        set: ChunkSet,
    },
    /// Delete these chunks, whatever their epoch.
    Delete {
        chunks: Vec<ChunkId>,
    },
    Revoke {
        leases: Vec<LeaseId>,
    },
    /// Make the chunk `to` from your replica of this one, as soon as nothing is in flight there. Answered by Forked.
    Fork {
        set: ChunkSet,
        to: ChunkId,
    },
    /// The session is over: this chunk server was removed, or another process has registered with its id.
    Expelled {
        why: String,
    },
    /// From now on, a chunk server that owes an answer and is silent for longer has failed.
    SilenceTimeout {
        timeout_ms: u32,
    },
    /// To be recorded for a recovery of the metadata, like the next one.
    CsMembership(Box<CsMembership>),
    Bindings(Vec<Binding>),
    /// The metadata was recovered: refuse writes under leases below this one, and list all replicas.
    TakeInventory {
        first_lease: LeaseId,
    },
    /// Report all chunks again.
    ReportAll,
    /// Sent after the handshake unless it is empty, and whenever it changes. Only that of the master counts.
    Rights(RightsUpdate),
    /// Before Repair: the learner has these chunks, which may share extents with this one.
    RelatedClones {
        chunk: ChunkId,
        epoch: Epoch,
        related_clones: Vec<ChunkId>,
    },
    Coding(Box<CodingCommand>),
    /// Also from a recovery, which does not register the shard.
    Archive(Box<ArchiveCommand>),
    /// Tell where the data of these replicas ends.
    FindDataEnds(Vec<ChunkId>),
    /// These chunks are in no file any more: refuse requests below these epochs.
    Fence(Vec<ChunkReport>),
    /// To the primary: are these still the lost blocks of the chunk, each range as its first block and its length?
    ListLost {
        chunk: ChunkId,
        epoch: Epoch,
        known: Vec<(u32, u32)>,
    },
    /// Further donors for the block repair of a fork.
    Ancestors {
        chunk: ChunkId,
        ancestors: Vec<crate::mds_api::Ancestor>,
    },
    NewChunks(Box<NewChunks>),
    /// Leases of fenced hosts, which no later revocations displace. With these, the shard has the leases of all
    /// fences up to the number `fence`. The master also sends it without leases, to learn that earlier commands have arrived.
    RevokeFenced {
        leases: Vec<LeaseId>,
        fence: u64,
    },
    Probe(Box<crate::progress::Probe>),
    /// Follows the order to backfill this chunk, or to rebuild this fragment.
    CopyShare {
        chunk: ChunkId,
        /// Of the time of a disk that clients use.
        percent: u8,
        /// So many copies go to the receiver's disk, and divide that share.
        copies: u16,
    },
    /// The master has queries for this shard, which it gets in the answer to a [`CsRequest::Counts`].
    ReportCounts,
    /// To the first shard: serve metrics at the first free port from this address on, or no longer.
    ServeMetrics(Option<Box<SocketAddr>>),
    ReportReplicaWrites,
}

/// All that some log entries mean for one shard's forks and new chunks.
#[derive(Clone, PartialEq, Eq, Debug, Default, Archive, Serialize, Deserialize)]
pub struct NewChunks {
    /// As in [`CsCommand::Bindings`].
    pub bindings: Vec<Binding>,
    /// The sets of complete forks that the shard leads, each as in [`CsCommand::Repair`].
    pub led: Vec<ChunkSet>,
    /// The forks to make, each as in [`CsCommand::Fork`].
    pub forks: Vec<(ChunkSet, ChunkId)>,
}

impl NewChunks {
    /// The commands that it stands for.
    pub fn into_commands(self) -> impl Iterator<Item = CsCommand> {
        let bindings = (!self.bindings.is_empty()).then_some(CsCommand::Bindings(self.bindings));
        let led = self.led.into_iter().map(|set| CsCommand::Repair { set });
        let forks = self.forks.into_iter().map(|(set, to)| CsCommand::Fork { set, to });
        bindings.into_iter().chain(led).chain(forks)
    }
}
