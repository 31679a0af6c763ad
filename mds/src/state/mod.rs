//! The deterministic metadata state machine: the same commands in the same order give the same state on every server
//! (docs/internals/metadata-state.md).
//!
//! Invariants:
//! - nothing here reads a clock or draws a random number; both come inside commands;
//! - everything that is iterated has the same order on every server;
//! - a table is private to one of eight parts, and no part knows [`State`];
//! - a copy of a part costs next to nothing, whatever its size: snapshots are written from a copy while the state goes on.
//!
//! | part | owns |
//! |---|---|
//! | `namespace` | inodes, names, properties, marks and the trash |
//! | `chunks` | replica sets, sharers, forks, erasure coding and pending deletions |
//! | `leases` | sessions, leases, locks, writer generations and remembered answers |
//! | `snapshots` | snapshots of files and directories, and the one that is being created or rolled back to |
//! | `cluster` | servers, settings, nodes and the event log |
//! | `recovery` | backups of the metadata, and an open recovery |
//! | `usage` | the usage records of the last hours, and the list of older ones |
//! | `audit` | the audit log |
//!
//! | around them | job |
//! |---|---|
//! | `command`, `answer` | log entries; their replies and effects |
//! | `apply`, `ops` | the dispatch; a function for each log entry, which takes the parts that it uses |
//! | `queries` | what is read from several tables |
//! | `quotas` | what the directories with a quota use, derived from the parts |
//! | `policy_index` | what the clones of templates ask of their bases, derived from the parts |
//! | `verify` | the check of all tables against each other |
//! | `log_hash` | tells this log from one that has branched off |
//! | `legacy` | what the log entries of old feature levels mean, and the level of each entry and record |
//! | `format` | raft's snapshots of the whole state, and the disk format of the types of messages |

mod answer;
mod apply;
mod audit;
mod chunks;
mod cluster;
mod command;
pub mod config;
mod format;
mod leases;
mod legacy;
mod log_hash;
mod namespace;
mod ops;
mod policy_index;
pub mod queries;
mod quotas;
mod recovery;
mod snapshots;
mod table;
pub mod usage;
mod verify;

#[cfg(test)]
pub(crate) mod tests;

pub(crate) use answer::{Changes, Effect, Outcome, Refusal, SetOutcome};
pub use answer::{ChunkView, Reply};
pub(crate) use audit::{AuditLog, Author, may_be_recorded, search_audit};
pub(crate) use chunks::{
    ALL_INDEXES, BaseRecord, Chunks, Link, LostFile, NO_SERVER, Rebase, Sealed, StoredCount, Totals, Usage,
    chunks_behind,
};
pub use chunks::{Fragment, Stage};
pub(crate) use cluster::{
    Cluster, CsRecord, KEYLESS, Liveness, Maintenance, MdsRecord, PositionChange, RingPosition, ServerId,
    no_such_mds,
};
pub(crate) use cluster::{MdsPlace, SiteOp, TwoSites};
pub(crate) use cluster::{Moment, RunningTime};
pub use cluster::{Site, room_of};
pub use command::{Command, Op, Placement, SetAction, SetChange};
pub(crate) use command::{CommandError, Internal};
pub(crate) use format::{StateReader, StateWriter};
pub(crate) use leases::{Fence, Leases, Obstacle};
pub use namespace::DEFAULT_POLICY;
pub(crate) use namespace::{Footprint, LeaseRecord, MARK_XATTR, Namespace, StoredSpace};
pub(crate) use ops::{
    ChunkStep, CodingOp, FenceOp, Finding, FragmentStep, FrozenOp, LockOp, MirrorOp, OwnerOp, Rebirth,
    RecoveryStep, Replacement, Resolution, RightsOp, SKIPPED_EPOCHS, SalvageOp, SetProperty, SpaceOp,
    TenantOp, TrashOp,
};
pub use queries::Wish;
pub(crate) use queries::{AncestorView, NameWalk, RepairStep, changed_by, set_export};
pub(crate) use quotas::{Quota, Quotas, Tree, TreeSize};
pub(crate) use recovery::{Recoveries, Recovery};
pub(crate) use snapshots::{NewRollback, NewSnapshot, Snapshots};

pub use verify::Violation;

#[cfg(test)]
pub(crate) use {chunks::AbandonedChunk, chunks::Outgrown, command::COMMAND_VERSION, verify::Part};

use format::{Counters, Layout, Small, state_from_head};
use log_hash::LogHash;
use namespace::{Body, Inode};
use verify::verify_state;
use wire::level::Feature;
use wire::mds_api::{FileAttr, MdsRequest};
use wire::{ChunkId, ClusterInfo, FeatureLevel, FileId, ROOT};

#[derive(Clone)]
pub struct State {
    applied: u64,
    log_hash: LogHash,
    namespace: Namespace,
    chunks: Chunks,
    leases: Leases,
    snapshots: Snapshots,
    cluster: Cluster,
    recoveries: Recoveries,
    usages: usage::Usages,
    audit: AuditLog,
    quotas: Quotas,
    policy_index: policy_index::PolicyIndex,
}

impl Default for State {
    fn default() -> Self {
        Self::new()
    }
}

impl State {
    /// An empty cluster: the root directory.
    pub fn new() -> State {
        let mut state = state_from_head(&Counters::default(), Small::default());
        let body = Body::Directory { entries: 0, subdirectories: 0 };
        let root = Inode::new(body, DEFAULT_POLICY, wire::DEFAULT_CHUNK_BYTES, FileId(0));
        assert_eq!(state.namespace.create(root), ROOT);
        state
    }

    /// A copy of the current state, to be written while the state goes on.
    pub fn snapshot(&self) -> StateWriter {
        StateWriter::new(self, Layout::AsHeld)
    }

    /// A hash over everything, for comparing servers at the same applied index.
    pub fn digest(&self) -> u64 {
        // FNV-1a: enough to tell states apart, and the same everywhere.
        StateWriter::new(self, Layout::Canonical)
            .flatten()
            .fold(0xcbf2_9ce4_8422_2325, |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3))
    }

    /// The rules that the tables break. It reads all of them, so a server calls it on a copy, away from its requests.
    pub fn verify(&self) -> Vec<Violation> {
        verify_state(self)
    }

    fn policy_index(&self) -> &policy_index::PolicyIndex {
        &self.policy_index
    }

    /// Index of the last applied command.
    pub fn applied(&self) -> u64 {
        self.applied
    }

    /// The hash of all applied entries from feature level 10 on.
    pub fn log_hash(&self) -> &LogHash {
        &self.log_hash
    }

    /// Adds the entry whose commands were just applied to [`State::log_hash`].
    pub fn hash_entry(&mut self, entry: &[u8]) {
        if self.level().has(Feature::LogHash) {
            self.log_hash.add(self.applied, entry);
        }
    }

    pub fn namespace(&self) -> &Namespace {
        &self.namespace
    }

    pub fn chunks(&self) -> &Chunks {
        &self.chunks
    }

    pub fn leases(&self) -> &Leases {
        &self.leases
    }

    pub fn snapshots(&self) -> &Snapshots {
        &self.snapshots
    }

    pub fn cluster(&self) -> &Cluster {
        &self.cluster
    }

    pub fn recoveries(&self) -> &Recoveries {
        &self.recoveries
    }

    pub fn usages(&self) -> &usage::Usages {
        &self.usages
    }

    pub fn audit(&self) -> &AuditLog {
        &self.audit
    }

    pub fn quotas(&self) -> &Quotas {
        &self.quotas
    }

    /// The cluster's feature level: decides which commands may be proposed.
    pub fn level(&self) -> FeatureLevel {
        self.cluster.level()
    }

    pub fn cluster_info(&self) -> ClusterInfo {
        self.cluster.cluster_info()
    }

    /// How many chunks have no in-sync replica in each of two sites, by [`Site::index`]. `None` while they are counted.
    pub fn missing_in_sites(&self) -> Option<[u64; 2]> {
        self.chunks.missing_in_sites(self.cluster.two_sites()?.of_servers())
    }

    /// The recovery that the administrator has not finished yet.
    pub fn recovery(&self) -> Option<&Recovery> {
        self.recoveries.open()
    }

    pub fn attr(&self, file: FileId) -> Result<FileAttr, Refusal> {
        self.namespace.attr(file)
    }

    /// Absolute path for messages. Control characters could forge lines of the event log, or command a terminal.
    pub fn path_of(&self, file: FileId) -> String {
        self.namespace.path_of(file)
    }

    pub fn lookup(&self, parent: FileId, name: &str) -> Result<FileAttr, Refusal> {
        queries::lookup(self, parent, name)
    }

    pub fn resolve(&self, path: &str) -> Result<FileAttr, Refusal> {
        queries::resolve(self, path)
    }

    pub fn chunk(&self, chunk: ChunkId) -> Option<ChunkView> {
        queries::chunk_view(&self.namespace, &self.chunks, &self.snapshots, chunk)
    }

    pub fn map(&self, file: FileId, first: u32, count: u32) -> Result<Vec<ChunkView>, Refusal> {
        queries::chunk_map(&self.namespace, &self.chunks, &self.snapshots, file, first, count)
    }

    /// Chunks of a file from number `first` on, in its order.
    pub fn chunks_of(&self, file: FileId, first: u32) -> impl Iterator<Item = ChunkView> {
        queries::chunks_of(self, file, first)
    }

    /// Answers requests that only read the state (Lookup, GetAttr, ReadDir, ReadLink, GetXattr, ListXattr, Map,
    /// Resolve, Events, ListChunks, GetConfig). `None` for all others.
    pub fn query(&self, request: &MdsRequest) -> Option<Reply> {
        queries::answer_query(self, request)
    }

    /// The quotas of a file or directory and of those above it, the nearest first.
    pub fn quotas_over(&self, file: FileId) -> impl Iterator<Item = Quota> {
        self.quotas.over(&self.namespace, file)
    }
}
