//! Commands: everything that can change the state, as it is stored in the raft log.
//!
//! Invariants:
//! - a command holds everything but the state that decides its outcome: before proposing, the master puts in the time
//!   (for mtimes and the event log, never for decisions) and random choices (placements);
//! - the encoding is one version byte, then rkyv. Log entries outlive the program that wrote them, so variants and
//!   fields are only ever added at the end, and anything else raises [`COMMAND_VERSION`]; golden bytes in the tests
//!   pin the encoding;
//! - the meaning of an entry never changes: after an upgrade some servers apply what others have in a snapshot. A rule
//!   that changes applies only to a new variant, or where a new field at the end says so (docs/formats.md).
//!
//! The operations mirror the wire's requests but are types of their own, so that a change of protocol does not
//! silently change the log. Fields that have a type of `wire` are encoded as their counterparts in [`super::format::stored`].

use super::RightsOp;
use super::format::stored::{self, As};
use super::legacy::StoredLevel;
use rkyv::{Archive, Deserialize, Serialize};
use std::net::SocketAddr;
use wire::auth::{Foundation, PasswordDigest};
use wire::license::SignedLicense;
use wire::mds_api::{
    AttrChange, FileKind, KeyStep, LeaseMode, MdsRequest, NameChange, NewNode, ReleasedLease, RightsRequest,
    Severity,
};
use wire::{
    ChunkId, ClientId, CsId, Epoch, FeatureLevel, FileId, LeaseId, MdsId, NodeId, Sequence, ShardIndex,
};

/// Newest version of the encoding. An entry carries the oldest version that has its variant: that of its level.
pub const COMMAND_VERSION: u8 = FeatureLevel::NEWEST.0 as u8;

/// One entry of the log.
#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub enum Command {
    /// A mutation asked for from outside. (client, request) is executed exactly once, and repeats get the first answer. With
    /// `request` 0 nothing is remembered, and with `client` 0 only what `tool_answers.rs` says.
    Client { client: ClientId, request: u64, time_ms: u64, op: Op },
    /// A command of the metadata service itself.
    Internal { time_ms: u64, op: Internal },
}

/// Mutations of clients and administrators.
#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub enum Op {
    OpenSession {
        host: String,
        mount_point: String,
        nonce: u64,
    },
    CloseSession,
    SetAttr {
        file: FileId,
        #[rkyv(with = As<stored::AttrChange>)]
        change: AttrChange,
    },
    Create {
        parent: FileId,
        name: String,
        #[rkyv(with = As<stored::FileKind>)]
        kind: FileKind,
        mode: u32,
        uid: u32,
        gid: u32,
        symlink_target: String,
        exclusive: bool,
        open: bool,
        /// Servers for the first chunk of a new file that is opened; empty: it gets none yet.
        first: Vec<CsId>,
    },
    Unlink {
        parent: FileId,
        name: String,
        directory: bool,
    },
    Rename {
        from_parent: FileId,
        from_name: String,
        to_parent: FileId,
        to_name: String,
        no_replace: bool,
        exchange: bool,
    },
    SetXattr {
        file: FileId,
        name: String,
        value: Vec<u8>,
        create_only: bool,
        replace_only: bool,
    },
    RemoveXattr {
        file: FileId,
        name: String,
    },
    Open {
        file: FileId,
        #[rkyv(with = As<stored::LeaseMode>)]
        mode: LeaseMode,
        reclaim: LeaseId,
    },
    Release {
        #[rkyv(with = As<Vec<stored::ReleasedLease>>)]
        leases: Vec<ReleasedLease>,
    },
    Extend {
        file: FileId,
        lease: LeaseId,
        size_bytes: u64,
        mtime_ns: i64,
    },
    /// Makes sure that chunks `first .. first + count` exist, and begins forks of those that are shared. `placements`
    /// names the replicas of those that were missing when the master looked ([`super::queries::missing_chunks`]), first
    /// the primary.
    Allocate {
        file: FileId,
        lease: LeaseId,
        first: u32,
        count: u32,
        placements: Vec<Placement>,
    },
    /// A repetition with the same `nonce` gets the same server, until it has registered.
    NewCs {
        nonce: [u8; 16],
        host: String,
    },
    /// Changes one attribute, and with `recursive` the same one of all that is below.
    SetPolicy {
        file: FileId,
        name: String,
        value: String,
        recursive: bool,
    },
    AddMds {
        addr: SocketAddr,
        raft_addr: SocketAddr,
    },
    RemoveMds {
        id: MdsId,
    },
    Revoke {
        file: FileId,
    },
    SetConfig {
        key: String,
        value: String,
    },
    // Long contents are boxed: every variant takes as much room as the longest one.
    AddNode(#[rkyv(with = As<Box<stored::NewNode>>)] Box<NewNode>),
    SetPassword(#[rkyv(with = As<Box<stored::PasswordDigest>>)] Box<PasswordDigest>),
    ChangeKey(#[rkyv(with = As<stored::KeyStep>)] KeyStep),
    TakeOut {
        node: NodeId,
    },
    /// The master has checked who made the licence.
    LoadLicense {
        #[rkyv(with = As<Box<stored::SignedLicense>>)]
        license: Box<SignedLicense>,
        renew: bool,
    },
    /// Makes a file that shares the chunks of another one.
    Clone {
        file: FileId,
        parent: FileId,
        name: String,
    },
    /// The holder of the lease stops writing until it has opened the file again.
    Settle {
        #[rkyv(with = As<stored::ReleasedLease>)]
        lease: ReleasedLease,
    },
    /// Gives a client a lease on a directory, and new files without names. `replicas`: servers for the first chunk of
    /// each file. If one file can't get its chunk, the others are made all the same.
    Delegate {
        directory: FileId,
        replicas: Vec<Vec<CsId>>,
    },
    /// What a client has done in a directory that was delegated to it, and the mtime and ctime that its programs have
    /// seen there.
    Enter {
        directory: FileId,
        #[rkyv(with = As<Vec<stored::NameChange>>)]
        changes: Vec<NameChange>,
        times_ns: Option<(i64, i64)>,
    },
    /// Lets others read the file too; `lock`: the lock that programs of this host have on it (flock).
    Share {
        file: FileId,
        lease: LeaseId,
        #[rkyv(with = As<Option<stored::LeaseMode>>)]
        lock: Option<LeaseMode>,
    },
    /// Changes an attribute of what is below directories, as much as can be done in a moment
    /// ([`MdsRequest::SetPolicyBelow`]).
    SetPolicyBelow {
        name: String,
        value: String,
        directories: Vec<FileId>,
        after: String,
    },

    // Level 3.
    Rights(Box<RightsOp>),

    // Level 4.
    SetProperty(Box<super::SetProperty>),
    /// Snapshots of files and directories.
    Frozen(Box<super::FrozenOp>),
    Locks(Box<super::LockOp>),
    Trash(Box<super::TrashOp>),
    Posix(#[rkyv(with = As<Box<stored::PosixChange>>)] Box<wire::mds_api::PosixChange>),
    /// A new process continues the session ([`MdsRequest::Adopt`]).
    Adopt {
        keep: Vec<FileId>,
    },
    Mirror(Box<super::MirrorOp>),

    // Level 7.
    Owner(Box<super::OwnerOp>),
    Tenant(Box<super::TenantOp>),
    /// What the master does on an administrator's request. In this form the entry has the request's number.
    Admin(Box<Internal>),
    /// New key records, after a rotation.
    Rewrap(Vec<(FileId, Vec<u8>)>),
    /// The writer gives back chunks that it has never written to, each with its index.
    ReturnChunks {
        file: FileId,
        lease: LeaseId,
        chunks: Vec<(u32, ChunkId)>,
    },
    Attachment {
        file: FileId,
        change: Box<wire::mds_api::AttachmentChange>,
    },
    // Level 9.
    /// What the client has done with these volumes.
    Account(Vec<(FileId, super::usage::Figures)>),
    // Level 10.
    /// As [`Op::Allocate`]. The new chunk at each index of `beside` gets an id in the shard of the id there, which need not
    /// be that of a chunk.
    AllocateBeside {
        file: FileId,
        lease: LeaseId,
        first: u32,
        count: u32,
        placements: Vec<Placement>,
        beside: Vec<(u32, ChunkId)>,
    },
}

/// Servers for one new chunk.
#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct Placement {
    pub index: u32,
    pub replicas: Vec<CsId>,
}

/// What the metadata service does by itself or for chunk servers.
#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub enum Internal {
    /// Nothing; a new master proposes it to commit an entry of its own term.
    Noop,
    /// A CS has registered and described itself. Proposed only when [`super::Cluster::cs`] differs.
    RegisterCs {
        cs: CsId,
        host_id: [u8; 16],
        host: String,
        location: String,
        tier: u8,
        shards: u16,
    },
    /// A CS leaves the cluster. Refused while it holds in-sync replicas, or with `force` while it holds the only one of a
    /// chunk.
    DropCs {
        cs: CsId,
        force: bool,
    },
    /// Changes of replica sets (client's Refresh, CS's Suspect and Joined, repair), each by itself.
    ChangeSets {
        changes: Vec<SetChange>,
    },
    /// A CS has carried out deletions.
    Deleted {
        cs: CsId,
        chunks: Vec<ChunkId>,
    },
    /// A CS holds chunks it should not (see [`super::Chunks::strays`]): they become pending deletions.
    DeleteStrays {
        cs: CsId,
        chunks: Vec<ChunkId>,
    },
    /// Client sessions that were silent too long: their leases are revoked.
    ExpireClients {
        clients: Vec<ClientId>,
    },
    /// An entry for the event log that only the master knows of.
    Event {
        system: String,
        #[rkyv(with = As<stored::Severity>)]
        severity: Severity,
        message: String,
    },
    /// An MDS and its addresses (the first one at `make-mds -I`, or one that moved).
    SetMds {
        id: MdsId,
        addr: SocketAddr,
        raft_addr: SocketAddr,
    },
    /// The administrator starts or cancels the removal of a CS that holds data.
    DrainCs {
        cs: CsId,
        draining: bool,
    },
    /// The last in-sync replica of a chunk, on this CS, can't read these blocks: no replica holds them any more.
    BlocksGone {
        cs: CsId,
        chunk: ChunkId,
        first_block: u32,
        blocks: u32,
    },
    /// Leases revoked so long ago that their holders can't take them for valid any more.
    EndRevoked {
        leases: Vec<LeaseId>,
    },
    /// Keys and password of a new cluster.
    Found(#[rkyv(with = As<Box<stored::Foundation>>)] Box<Foundation>),
    /// These nodes have shown that they have their certificates of this generation of the cluster's keys.
    Renewed {
        generation: u32,
        nodes: Vec<NodeId>,
    },
    /// A CS has made its part of a fork, up to this sequence, or can't make it (`None`).
    Forked {
        cs: CsId,
        to: ChunkId,
        sequence: Option<Sequence>,
    },
    /// Journal positions of these shards.
    JournalsAt {
        journals: Vec<(CsId, ShardIndex, u64)>,
    },
    /// All clients know that `mds.lease.timeout` is no longer than this.
    BelievedTimeout {
        timeout_ms: u64,
    },

    // Level 2.
    /// Raises the feature level. `id` becomes the cluster's identity unless it has one.
    RaiseLevel {
        level: u16,
        id: [u8; 16],
    },
    /// Only in old logs: these chunk servers have recorded the cluster's identity.
    Stamped {
        cs: Vec<CsId>,
    },

    // Level 3.
    /// Replaces an earlier maintenance of the same host.
    StartMaintenance(Box<super::Maintenance>),
    /// Ends the host's maintenance if that still lasts until `until_ms`.
    EndMaintenance {
        host: String,
        until_ms: u64,
    },
    Recovery(Box<super::RecoveryStep>),

    // Level 5.
    Coding(Box<super::CodingOp>),

    // Level 7.
    Salvage(Box<super::SalvageOp>),
    /// Replaces the record of a chunk's lost blocks, if the chunk is still at this epoch.
    StillLost {
        chunk: ChunkId,
        epoch: Epoch,
        lost: Vec<(u32, u32)>,
    },
    SetDrives {
        cs: CsId,
        drives: Box<wire::drive::ServerDrives>,
    },
    /// The files that a program has begun to serve, and those that it no longer has to.
    SetExports {
        export: Box<wire::mds_api::Export>,
        started: Vec<FileId>,
        stopped: Vec<FileId>,
    },

    // Level 8.
    Fence(Box<super::FenceOp>),
    // Level 9.
    Space(Box<super::SpaceOp>),
    SetSeats {
        ring_positions: Vec<super::PositionChange>,
    },
    Sites(Box<super::SiteOp>),
    // Level 10.
    Ran(super::Moment),
}

/// One change of a replica set, carried out only while the chunk is at `epoch`.
#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct SetChange {
    pub chunk: ChunkId,
    /// The epoch the requester saw. If the chunk is at a later one, nothing changes and the requester gets the current set.
    pub epoch: Epoch,
    pub action: SetAction,
}

#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub enum SetAction {
    /// These can't be reached: in-sync replicas and learners among them become Stale. Refused if no in-sync replica
    /// would remain. Also refused below the minimum, except with `force` (the CS is offline, or gone while another can
    /// replace it) or if the primary is among them (else not even reads or a repair could go on).
    Drop { cs: Vec<CsId>, force: bool },
    /// A stale replica or a new CS becomes a learner, which the primary fills.
    AddLearner { cs: CsId },
    /// The primary reports that the learner has everything.
    Joined { cs: CsId },
    /// The replica leaves the set and its data is deleted. Refused for the last in-sync one, and below the
    /// minimum without `force`.
    Remove { cs: CsId, force: bool },
    /// The copy is bad: the replica becomes Stale, and nothing it holds is used when it returns. Refused if no in-sync
    /// replica would remain. Also refused below the minimum, except with `force` (its own server reports it: writes
    /// wait until the others have filled it again) or for the primary.
    Damaged { cs: CsId, force: bool },
    /// This primary lets the next one in sync lead, and stays in sync itself.
    Yield { cs: CsId },
    /// This in-sync replica becomes the primary, and the primary takes its place in the set.
    Lead { cs: CsId },
    /// Writes no longer wait for a replica in another failure domain.
    AcceptDomains,
}

/// Why bytes are no [`Command`].
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum CommandError {
    #[error("empty command")]
    Empty,
    #[error("command version {0}; this program understands {COMMAND_VERSION}: start a newer pstorage-mdsd")]
    UnknownVersion(u8),
    /// With what the validation has found.
    #[error("{0}")]
    Malformed(String),
}

impl Command {
    /// The lowest feature level at which all metadata servers can apply this command.
    pub fn level(&self) -> FeatureLevel {
        match self {
            Command::Client { op: Op::SetConfig { key, .. }, .. } => super::config::level_of(key),
            _ => self.stored_level(),
        }
    }

    /// Whether the command may enter the log of a cluster at this level. Until a new or migrated state is raised, only
    /// entries that mean the same at every level do.
    pub fn fits(&self, level: FeatureLevel) -> bool {
        matches!(self, Command::Internal { op: Internal::RaiseLevel { .. } | Internal::Noop, .. })
            || self.level().max(FeatureLevel::OLDEST) <= level
    }

    pub fn encode(&self) -> Vec<u8> {
        let body = wire::encode!(self);
        let mut bytes = Vec::with_capacity(1 + body.len());
        bytes.push(self.level().0 as u8);
        bytes.extend_from_slice(&body);
        bytes
    }

    pub fn decode(bytes: &[u8]) -> Result<Command, CommandError> {
        match bytes.split_first() {
            None => Err(CommandError::Empty),
            Some((&(1..=COMMAND_VERSION), body)) => {
                wire::decode!(Command, body).map_err(CommandError::Malformed)
            }
            Some((&version, _)) => Err(CommandError::UnknownVersion(version)),
        }
    }

    /// A command of the service itself.
    pub fn internal(time_ms: u64, op: Internal) -> Command {
        Command::Internal { time_ms, op }
    }

    /// Changes of replica sets.
    pub fn change_sets(time_ms: u64, changes: Vec<SetChange>) -> Command {
        Command::internal(time_ms, Internal::ChangeSets { changes })
    }

    /// The command for a request that changes the state; `None` for requests that only read, and for Refresh,
    /// ReportBadReplica ([`SetChange`]) and Allocate (needs placements), which the master builds itself.
    pub fn from_request(request_id: u64, time_ms: u64, request: &MdsRequest) -> Option<Command> {
        let (client, op) = Op::from_request(request)?;
        Some(Command::Client { client, request: request_id, time_ms, op })
    }
}

impl Op {
    /// The session and the operation of a request that changes the state.
    pub fn from_request(request: &MdsRequest) -> Option<(ClientId, Op)> {
        use MdsRequest as R;
        use {super::FrozenOp, wire::mds_api::SnapshotRequest};
        let nobody = ClientId(0);
        Some(match request.clone() {
            R::OpenSession { host, mount_point, nonce } => {
                (nobody, Op::OpenSession { host, mount_point, nonce })
            }
            R::CloseSession { client } => (client, Op::CloseSession),
            R::ReturnChunks { client, file, lease, chunks } => {
                (client, Op::ReturnChunks { file, lease, chunks })
            }
            R::SetAttr { client, file, change } => (client, Op::SetAttr { file, change }),
            R::Create { client, parent, name, kind, mode, uid, gid, symlink_target, exclusive, open } => {
                let first = Vec::new();
                let op =
                    Op::Create { parent, name, kind, mode, uid, gid, symlink_target, exclusive, open, first };
                (client, op)
            }
            R::Clone { client, file, parent, name } => (client, Op::Clone { file, parent, name }),
            R::Unlink { client, parent, name, directory } => (client, Op::Unlink { parent, name, directory }),
            R::Rename { client, from_parent, from_name, to_parent, to_name, no_replace, exchange } => {
                let op = Op::Rename { from_parent, from_name, to_parent, to_name, no_replace, exchange };
                (client, op)
            }
            R::SetXattr { client, file, name, value, create_only, replace_only } => {
                (client, Op::SetXattr { file, name, value, create_only, replace_only })
            }
            R::RemoveXattr { client, file, name } => (client, Op::RemoveXattr { file, name }),
            R::Open { client, file, mode, reclaim } => (client, Op::Open { file, mode, reclaim }),
            R::Settle { client, lease } => (client, Op::Settle { lease }),
            R::Enter { client, directory, changes, times_ns } => {
                (client, Op::Enter { directory, changes, times_ns })
            }
            R::Adopt { client, keep } => (client, Op::Adopt { keep }),
            R::Release { client, leases } => (client, Op::Release { leases }),
            R::Share { client, file, lease, lock } => (client, Op::Share { file, lease, lock }),
            R::Extend { client, file, lease, size_bytes, mtime_ns } => {
                (client, Op::Extend { file, lease, size_bytes, mtime_ns })
            }
            R::Posix(request) => (request.client, Op::Posix(Box::new(request.change))),
            R::NewCs { host, nonce } => (nobody, Op::NewCs { nonce, host }),
            R::SetPolicy { file, name, value, recursive } => {
                (nobody, Op::SetPolicy { file, name, value, recursive })
            }
            R::SetPolicyBelow { name, value, directories, after } => {
                (nobody, Op::SetPolicyBelow { name, value, directories, after })
            }
            R::AddMds { addr, raft_addr } => (nobody, Op::AddMds { addr, raft_addr }),
            R::RemoveMds { id } => (nobody, Op::RemoveMds { id }),
            R::Revoke { file } => (nobody, Op::Revoke { file }),
            R::SetConfig { key, value } => (nobody, Op::SetConfig { key, value }),
            R::AddNode(node) => (nobody, Op::AddNode(node)),
            R::SetPassword(digest) => (nobody, Op::SetPassword(digest)),
            R::ChangeKey(step) => (nobody, Op::ChangeKey(step)),
            R::TakeOut { node } => (nobody, Op::TakeOut { node }),
            R::Trash(request) => (nobody, Op::Trash(Box::new(super::TrashOp::from_request(*request)?))),
            R::Locks(request) => {
                super::LockOp::from_request(*request).map(|(client, op)| (client, Op::Locks(Box::new(op))))?
            }
            R::Owner(request) if request.action != wire::mds_api::OwnerAction::Get => {
                let op = super::OwnerOp { file: request.file, action: request.action };
                (request.client, Op::Owner(Box::new(op)))
            }
            R::Volumes(request) => match *request {
                wire::mds_api::VolumeRequest::Change { client, file, change } => {
                    (client, Op::Attachment { file, change })
                }
                _ => return None,
            },
            R::Rights(request) => match *request {
                RightsRequest::Change(change) => (nobody, Op::Rights(Box::new(RightsOp::Change(change)))),
                RightsRequest::Own | RightsRequest::List | RightsRequest::Tokens => return None,
            },
            R::Properties(request) => {
                let wire::property::PropertyRequest::Set { file, name, value, recursive } = *request else {
                    return None;
                };
                (nobody, Op::SetProperty(Box::new(super::SetProperty { file, name, value, recursive })))
            }
            R::Keys(request) => match *request {
                wire::mds_api::KeyRequest::Rewrap(records) => (nobody, Op::Rewrap(records)),
                _ => return None,
            },
            R::Mirror(request) => {
                let (client, op) = super::MirrorOp::of_request(*request)?;
                (client, Op::Mirror(Box::new(op)))
            }
            R::Snapshot(request) => match *request {
                SnapshotRequest::Rollback { client, file, to } => {
                    (client, Op::Frozen(Box::new(FrozenOp::Rollback { file, to })))
                }
                SnapshotRequest::Delete { client, file, id } => {
                    (client, Op::Frozen(Box::new(FrozenOp::Delete { file, id: id.0 })))
                }
                SnapshotRequest::Trash { client, file, id } => {
                    (client, Op::Frozen(Box::new(FrozenOp::Trash { file, id: id.0 })))
                }
                _ => return None,
            },
            _ => return None,
        })
    }
}
