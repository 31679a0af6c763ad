//! What the state answers: replies, views of chunks, and effects for the master to carry out.

use std::net::SocketAddr;
use wire::attribute::Policy;
use wire::mds_api::{ChunkMap, ClientNote, MdsReply};
use wire::{ChunkId, ClientId, CsId, Epoch, FileId, Grant, LeaseId, MdsId, Replica, Role, Status};

/// Result of one command.
#[derive(Clone, PartialEq, Debug)]
pub struct Outcome {
    pub reply: Reply,
    /// For the master only. After a fail-over they can be derived from the state again (pending deletions, revoked
    /// leases, learners), so a lost effect does no harm.
    pub effects: Vec<Effect>,
    pub changes: Changes,
}

/// Where the master has to look again after a command. They are hints, and may name more than has changed.
#[derive(Clone, Default, PartialEq, Debug)]
pub struct Changes {
    /// Files whose schedule or list of snapshots has changed.
    pub schedules: Vec<FileId>,
    /// Files whose space may have changed, each with the index of a chunk or [`super::ALL_INDEXES`].
    pub space: Vec<(FileId, u32)>,
    /// Files and directories that may have another path.
    pub moved: Vec<FileId>,
    /// Files and directories at and below which files may ask for other bases.
    pub base_policies: Vec<FileId>,
}

/// An answer; maps still lack addresses, which only the master knows.
#[derive(Clone, PartialEq, Debug)]
pub enum Reply {
    /// Ready to send. `Session` has its timeout already filled in from the configuration.
    Wire(MdsReply),
    /// Chunk maps: becomes `MdsReply::Maps`.
    Maps(Vec<ChunkView>),
    /// What became of each change asked for, in order.
    Sets(Vec<SetOutcome>),
}

/// Something the master has to tell others.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Effect {
    /// These leases were revoked: tell all CS (`CsCommand::Revoke`), and their clients (`ClientNote::Revoked`) if these
    /// still have their sessions.
    RevokeLeases {
        leases: Vec<(LeaseId, ClientId)>,
    },
    TellClient {
        client: ClientId,
        note: ClientNote,
    },
    /// New pending deletions of one CS.
    DeleteChunks {
        cs: CsId,
        chunks: Vec<ChunkId>,
    },
    /// Chunk servers have to make their parts of a chunk (`CsCommand::Fork`).
    ForkBegun {
        to: ChunkId,
    },
    /// The chunk's set changed. Its primary must be told (`CsCommand::Repair`), by repair if there are learners.
    SetChanged {
        view: ChunkView,
    },
    /// A base was made or deleted, or one of its fragments or overlays has changed.
    BaseChanged {
        base: ChunkId,
    },
    /// A file that existed before has got this chunk. Chunk servers record that (`CsCommand::Bindings`).
    ChunkBound {
        chunk: ChunkId,
    },
    /// Chunk servers have to report their chunks again, so that the unknown ones are deleted.
    RecoveryFinished,
    SessionEnded {
        client: ClientId,
    },
    /// The last lease of a file or directory has ended: requests that wait for it can go on.
    GivenBack {
        file: FileId,
    },
    /// The CS was dropped by the administrator: expel its shards.
    CsDropped {
        cs: CsId,
    },
    /// The policy of files changed: chunks may have to move.
    PolicyChanged,
    /// A limit or quota of this file or directory was set or removed.
    LimitsChanged {
        below: FileId,
    },
    /// The command has begun a rollback that needs steps. Its requester is answered when that ends.
    RollbackBegun,
    RollbackEnded {
        refusal: Option<Refusal>,
    },
    /// A configuration key has a new value.
    ConfigChanged {
        key: String,
    },
    /// An upgrade has left `mds.alloc.strict_domains` off: turn it on unless that would refuse new data.
    StrictDomainsOffered,
    /// The list of MDS changed: adapt the raft membership.
    MdsChanged {
        id: MdsId,
        removed: bool,
    },
    /// The event log has a new entry with this number.
    Logged {
        event: u64,
    },
}

/// A chunk and its replica set, without addresses.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ChunkView {
    pub chunk: ChunkId,
    pub file: FileId,
    pub index: u32,
    pub epoch: Epoch,
    /// In-sync ones first, the primary in front; then learners, then stale ones.
    pub replicas: Vec<(CsId, Role)>,
    /// For replicas that left the in-sync set: the last epoch at which they were in it. Others that are not in sync may
    /// hold anything.
    pub in_sync_until: Vec<(CsId, Epoch)>,
    /// That of its file, or what the policies of all files that share it add up to. A minimum that was raised is lower
    /// here until the chunk has had that many replicas.
    pub policy: Policy,
    /// Several files share it, and none of them writes to it.
    pub is_shared: bool,
    /// It has lost a failure domain, and writes wait for a replica in another one.
    pub lacks_domains: bool,
}

impl ChunkView {
    pub fn primary(&self) -> Option<CsId> {
        self.in_sync().next()
    }

    pub fn in_sync(&self) -> impl Iterator<Item = CsId> + '_ {
        self.with_role(Role::InSync)
    }

    /// The in-sync replicas that a write needs. Chunk servers know no failure domains, so a chunk that lacks one needs a
    /// replica more than it has.
    pub fn write_minimum(&self) -> usize {
        let for_domains = if self.lacks_domains { self.in_sync().count() + 1 } else { 0 };
        for_domains.max(self.policy.minimum.into())
    }

    /// Whether writes to the chunk wait.
    pub fn lacks_minimum(&self) -> bool {
        self.in_sync().count() < self.write_minimum()
    }

    /// The in-sync replicas that repair aims at.
    pub fn wanted_replicas(&self) -> usize {
        self.write_minimum().max(self.policy.normal.into())
    }

    pub fn with_role(&self, role: Role) -> impl Iterator<Item = CsId> + '_ {
        self.replicas.iter().filter(move |r| r.1 == role).map(|r| r.0)
    }

    pub fn role_of(&self, cs: CsId) -> Option<Role> {
        self.replicas.iter().find(|r| r.0 == cs).map(|r| r.1)
    }

    /// Stale replicas that were in sync later than any learner, with the last epoch at which they were. They may have
    /// the current version of a block that a learner lacks.
    pub fn ahead_of_learners(&self) -> impl Iterator<Item = (CsId, Epoch)> + '_ {
        let with_role = move |role| {
            self.in_sync_until.iter().copied().filter(move |(cs, _)| self.role_of(*cs) == Some(role))
        };
        let of_learners = with_role(Role::Learner).map(|(_, until)| until).max();
        with_role(Role::Stale).filter(move |(_, until)| Some(*until) > of_learners)
    }

    /// With the addresses of the shards that own the chunk on each CS.
    pub fn to_grant(&self, addr_of: &dyn Fn(CsId, ChunkId) -> SocketAddr) -> Grant {
        let replica = |&(cs, role): &(CsId, Role)| Replica { cs, addr: addr_of(cs, self.chunk), role };
        Grant {
            replicas: self.replicas.iter().map(replica).collect(),
            min_replicas: self.write_minimum() as u8,
        }
    }

    pub fn to_map(&self, addr_of: &dyn Fn(CsId, ChunkId) -> SocketAddr) -> ChunkMap {
        ChunkMap {
            index: self.index,
            chunk: self.chunk,
            epoch: self.epoch,
            grant: self.to_grant(addr_of),
            file: self.file,
            is_shared: self.is_shared,
        }
    }
}

/// What became of a [`super::SetChange`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SetOutcome {
    /// Done; the epoch grew by one.
    Changed,
    /// It was so already; the epoch stays.
    Unchanged,
    /// The chunk was at another epoch than the requester thought.
    OtherEpoch,
    /// No in-sync replica would remain: wait for one of them.
    NoneWouldRemain,
    /// Fewer than the minimum of in-sync replicas would remain: wait for the replica, or force.
    BelowMinimum,
    /// The CS is unknown or dropped, is not a replica, or holds another role.
    WrongReplica,
    /// The CS still has to delete an older copy of this chunk: try again later.
    DeletePending,
    /// The set is full (15).
    Full,
    /// The chunk does not exist (any more).
    Gone,
}

/// A refused request, with the reason for programs and for people.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{status}: {detail}")]
pub struct Refusal {
    pub status: Status,
    pub detail: String,
}

pub(super) fn refuse<T>(status: Status, detail: impl Into<String>) -> Result<T, Refusal> {
    Err(Refusal { status, detail: detail.into() })
}

/// A refusal that is about a name in a directory.
pub(super) fn name_refusal(status: Status, name: &str) -> Refusal {
    Refusal { status, detail: format!("{status}: '{name}'") }
}

pub(super) fn refuse_name<T>(status: Status, name: &str) -> Result<T, Refusal> {
    Err(name_refusal(status, name))
}

impl From<Refusal> for MdsReply {
    fn from(Refusal { status, detail }: Refusal) -> MdsReply {
        MdsReply::Failed { status, detail, master: None }
    }
}

impl From<Refusal> for Reply {
    fn from(refusal: Refusal) -> Reply {
        Reply::Wire(refusal.into())
    }
}

impl Reply {
    /// The reply with addresses. `Sets` is only for the master itself.
    pub fn into_wire(self, addr_of: &dyn Fn(CsId, ChunkId) -> SocketAddr) -> MdsReply {
        match self {
            Reply::Wire(reply) => reply,
            Reply::Maps(views) => {
                MdsReply::Maps { chunks: views.iter().map(|v| v.to_map(addr_of)).collect() }
            }
            Reply::Sets(_) => MdsReply::Done,
        }
    }
}
