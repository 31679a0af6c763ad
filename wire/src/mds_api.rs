//! Requests of clients and tools to the MDS, and its replies (rkyv, validated before use).
//!
//! Mutating requests are executed exactly once. The request id of the frame is unique and grows within a client
//! session. The replicated state remembers the last replies of each session, so a request that is repeated after a
//! fail-over gets its first answer again.

mod attachments;
mod audit;
mod explain;
mod fences;
mod file;
mod health;
mod hosts;
mod keys;
mod locks;
mod maintenance;
mod marks;
mod mirrors;
mod owners;
mod posix;
mod rights;
mod salvage;
mod sites;
mod snapshots;
mod stat;
mod trash;
mod versions;
mod volume_list;
mod volumes;
mod what_if;

pub use attachments::*;
pub use audit::*;
pub use explain::*;
pub use fences::*;
pub use file::*;
pub use health::*;
pub use hosts::*;
pub use keys::*;
pub use locks::*;
pub use maintenance::*;
pub use marks::*;
pub use mirrors::*;
pub use owners::*;
pub use posix::*;
pub use rights::*;
pub use salvage::*;
pub use sites::*;
pub use snapshots::*;
pub use stat::*;
pub use trash::*;
pub use versions::*;
pub use volume_list::*;
pub use volumes::*;
pub use what_if::*;

use crate::auth::{Authority, Certificate, PasswordDigest};
use crate::{ChunkId, ClientId, CsId, Epoch, FeatureLevel, FileId, LeaseId, MdsId, NodeId, Status};
use rkyv::{Archive, Deserialize, Serialize};
use std::net::SocketAddr;

#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum MdsRequest {
    /// Starts a client session. Repeated with the same `nonce`, it returns the same session.
    OpenSession {
        host: String,
        mount_point: String,
        nonce: u64,
    },
    /// Keeps the session and all its leases alive.
    KeepAlive {
        client: ClientId,
        /// Generation of the cluster's keys that the client knows ([`crate::auth::Credentials::generation`]).
        generation: u32,
        /// Sent at most once a second.
        counts: Option<Box<ClientCounts>>,
    },
    /// Ends the session and its leases.
    CloseSession {
        client: ClientId,
    },

    Lookup {
        parent: FileId,
        name: String,
    },
    GetAttr {
        file: FileId,
    },
    /// Changing the size of a file requires its write lease (else LeaseLost).
    SetAttr {
        client: ClientId,
        file: FileId,
        change: AttrChange,
    },
    /// Creates a file. With `open`, also grants a write lease.
    Create {
        client: ClientId,
        parent: FileId,
        name: String,
        kind: FileKind,
        mode: u32,
        uid: u32,
        gid: u32,
        symlink_target: String,
        exclusive: bool,
        open: bool,
    },
    Unlink {
        client: ClientId,
        parent: FileId,
        name: String,
        directory: bool,
    },
    /// `no_replace`: fails with Exists if the target exists; `exchange`: swaps the two names.
    Rename {
        client: ClientId,
        from_parent: FileId,
        from_name: String,
        to_parent: FileId,
        to_name: String,
        no_replace: bool,
        exchange: bool,
    },
    ReadDir {
        directory: FileId,
        after: String,
        limit: u32,
    },
    ReadLink {
        file: FileId,
    },
    GetXattr {
        file: FileId,
        name: String,
    },
    SetXattr {
        client: ClientId,
        file: FileId,
        name: String,
        value: Vec<u8>,
        create_only: bool,
        replace_only: bool,
    },
    ListXattr {
        file: FileId,
    },
    RemoveXattr {
        client: ClientId,
        file: FileId,
        name: String,
    },

    Open {
        client: ClientId,
        file: FileId,
        mode: LeaseMode,
        /// A lease of an earlier session that the client wants to continue. Refused with LeaseLost if anybody else
        /// could have written since. 0: none.
        reclaim: LeaseId,
    },
    /// Gives back leases, each of a different file.
    Release {
        client: ClientId,
        leases: Vec<ReleasedLease>,
    },
    /// Records the size that a writer has reached. Never shrinks the file.
    Extend {
        client: ClientId,
        file: FileId,
        lease: LeaseId,
        size_bytes: u64,
        mtime_ns: i64,
    },

    /// Maps of the chunks `first..first + count`. Chunks that do not exist (holes) are left out.
    Map {
        file: FileId,
        first: u32,
        count: u32,
    },
    /// Creates missing chunks (placing replicas) and returns the maps. Chunks that are shared with clones are
    /// replaced by chunks of this file alone; until those exist, the maps are those of the shared ones.
    Allocate {
        client: ClientId,
        file: FileId,
        lease: LeaseId,
        first: u32,
        count: u32,
    },
    /// The sender could not use the chunk at this epoch. `unreachable`: chunk servers that it can't reach. The MDS
    /// changes the replica set if needed, and returns the current map.
    Refresh {
        chunk: ChunkId,
        epoch: Epoch,
        unreachable: Vec<CsId>,
    },
    StatFs,

    // Administration.
    /// Assigns an id to a new chunk server. Repeated with the same `nonce`, it returns the same id.
    NewCs {
        host: String,
        /// Random.
        nonce: [u8; 16],
    },
    /// Sets an attribute by its name in the admin guide: replicas, tier, failure-domain, chunk-size. `recursive`
    /// includes everything below, while all other requests wait: use SetPolicyBelow for large directories.
    SetPolicy {
        file: FileId,
        name: String,
        value: String,
        recursive: bool,
    },
    /// Attributes of the file at a path.
    Resolve {
        path: String,
    },
    ClusterStat,
    Events {
        after: u64,
        limit: u32,
    },
    /// At most `limit` chunks with ids above `after`, for checks.
    ListChunks {
        after: ChunkId,
        limit: u32,
    },
    /// The replica of a chunk on `cs` holds wrong data. The MDS has it filled again from the others.
    ReportBadReplica {
        chunk: ChunkId,
        epoch: Epoch,
        cs: CsId,
    },
    /// Adds a metadata server to the quorum.
    AddMds {
        addr: SocketAddr,
        raft_addr: SocketAddr,
    },
    RemoveMds {
        id: MdsId,
    },
    /// Revokes all leases of a file. Nobody else gets one until the holders have confirmed that they stopped, or
    /// their leases have expired. Answered by Revoking with the leases that are still waited for, or by Done.
    Revoke {
        file: FileId,
    },
    /// All chunk servers and metadata servers.
    ListServices,
    GetConfig,
    SetConfig {
        key: String,
        value: String,
    },
    /// Removes a chunk server after its data was copied elsewhere. `force` removes it at once, provided that every
    /// chunk has a good replica elsewhere. Refused if removal is impossible.
    RemoveCs {
        cs: CsId,
        force: bool,
    },
    /// Cancels a removal in progress: the server keeps its remaining data.
    CancelRemoval {
        cs: CsId,
    },
    /// Progress of the removal of a chunk server.
    RemovalStat {
        cs: CsId,
    },
    /// Counts the chunks of a file by state.
    FileChunks {
        file: FileId,
    },
    /// Explains where something is stored and why, what is wrong with it, and what happens next.
    Explain {
        target: ExplainTarget,
    },
    /// Which of these revoked leases still prevent others from opening the file. Answered by Revoking, or Done.
    RevokeStat {
        file: FileId,
        leases: Vec<LeaseId>,
    },
    /// Asks for a certificate. Only for a node that has just proved to know the password ([`crate::join`]).
    AddNode(Box<NewNode>),
    /// Changes the password for joining the cluster. Nodes that have joined are not affected.
    SetPassword(Box<PasswordDigest>),
    /// A step in replacing the cluster's authority.
    ChangeKey(KeyStep),
    /// Asks for this node's certificate of the newest generation. Answered by Admitted.
    Renew,
    ListNodes,
    /// Removes a node from the cluster: its connections are closed, and new ones are refused.
    TakeOut {
        node: NodeId,
    },
    /// Loads a licence ([`crate::license::SignedLicense::parse`]). With `renew`, it must have the number of the
    /// present licence and be newer.
    LoadLicense {
        text: String,
        renew: bool,
    },
    GetLicense,
    /// Clones a file without copying data: both files share their chunks until one of them is written to. Refused while
    /// the file is open for writing; the writer is then asked to settle ([`ClientNote::Settle`]), so repeat it.
    /// Answered by Attr.
    Clone {
        client: ClientId,
        file: FileId,
        parent: FileId,
        name: String,
    },
    /// Checks whether RemoveCs would be refused. Changes nothing.
    MayRemoveCs {
        cs: CsId,
        force: bool,
    },
    /// Checks whether RemoveMds would be refused. Changes nothing.
    MayRemoveMds {
        id: MdsId,
    },
    /// The holder of a write lease has no writes in flight and starts none until it has opened the file again, so
    /// that a clone can be made. The lease still keeps other writers out.
    Settle {
        client: ClientId,
        lease: ReleasedLease,
    },
    /// Ends the sessions of clients that have this file open and have disconnected. The sender knows that their
    /// processes are gone. Refused with FileBusy if one of them is still connected, or was not seen disconnecting.
    EndAway {
        file: FileId,
    },
    /// Delegates a directory to a client that changes many names in it. The client may acknowledge changes before it
    /// sends them here. Others that access the directory wait until the client has given it back
    /// ([`ClientNote::Recall`], Release). Answered by Delegated, with `files` new files that have no names yet.
    Delegate {
        client: ClientId,
        directory: FileId,
        files: u32,
    },
    /// The changes that a client has made in a directory delegated to it, in order. Answered by Entered. `times_ns`:
    /// the directory's mtime and ctime, as the client's programs have seen them; without them it gets the present time.
    Enter {
        client: ClientId,
        directory: FileId,
        changes: Vec<NameChange>,
        times_ns: Option<(i64, i64)>,
    },
    /// The holder of a lease no longer writes, so others may read the file too. `lock`: the flock that its programs
    /// hold on the file, where Read means a shared lock. Refused with FileBusy if another host's lock conflicts.
    Share {
        client: ClientId,
        file: FileId,
        lease: LeaseId,
        lock: Option<LeaseMode>,
    },
    /// Like SetPolicy, for the contents of these directories, as far as can be done in a short time. In the last
    /// directory it starts behind the name `after`. Answered by SetBelow with what remains. Set the attribute of the
    /// top directory first, so that files created meanwhile inherit it.
    SetPolicyBelow {
        name: String,
        value: String,
        directories: Vec<FileId>,
        after: String,
    },
    /// Like [`KeyStep::Begin`], but the master makes the new authority: what is not sent can't reach a false server.
    NewAuthority,

    /// The feature level, and what each server and client runs. Answered by Versions.
    Versions,
    /// Raises the feature level. Refused unless all servers and clients are connected and support it.
    Finalize {
        level: FeatureLevel,
    },

    Maintenance(Box<MaintenanceRequest>),
    /// Like Resolve, with `directory` in place of the root: `..` never leads above it.
    ResolveFrom {
        directory: FileId,
        path: String,
    },
    /// Roles and tokens.
    Rights(Box<RightsRequest>),
    /// Answered by Health.
    Health,
    /// All chunk servers that this client fails to reach. It is repeated every five seconds, and sent once more when the
    /// list is empty. Answered by Done; it changes no replica set.
    Unreachable {
        client: ClientId,
        servers: Vec<CsId>,
    },
    /// A piece of a backup of the metadata, counted from 0. Piece 0 begins the backup with this random `id`; the last
    /// piece may be asked for again. Answered by BackupPiece.
    Backup {
        id: u64,
        piece: u64,
    },
    /// The backup as of this time is stored and verified.
    BackedUp {
        time_ms: u64,
    },
    /// The state of an open recovery, with its changed files above `after`. Answered by Recovery.
    Recovery {
        after: FileId,
    },
    /// Closes a recovery, once the chunks that no file has are in `/lost+found`.
    FinishRecovery,
    Properties(Box<crate::property::PropertyRequest>),
    /// Snapshots of files and directories.
    Snapshot(Box<SnapshotRequest>),
    /// Locks on ranges of bytes.
    Locks(Box<LockRequest>),
    Trash(Box<TrashRequest>),
    /// Limits, quotas, and the load of files.
    Usage(Box<crate::usage::UsageRequest>),
    Posix(Box<PosixRequest>),
    /// A new process continues the session of one that has exited. The session's leases end, except on the files to
    /// `keep`. No write lease is valid at chunk servers any more, but those kept still exclude other clients, and Open
    /// replaces them. Answered by Done.
    Adopt {
        client: ClientId,
        keep: Vec<FileId>,
    },
    /// Mirrored directories, and staging directories.
    Mirror(Box<MirrorRequest>),

    Coding(Box<crate::coding::CodingRequest>),

    /// All files of a client whose requests wait, for [`Health`]. It is repeated every second. Answered by Done.
    Waiting {
        client: ClientId,
        files: Vec<WaitingFile>,
    },
    /// Writer generations, and the handover of a write lease.
    Owner(Box<OwnerRequest>),
    WhatIf(Box<WhatIfRequest>),
    /// A chunk server had no space for a write to this chunk. Done: data is being moved, so the write should be tried
    /// again. Otherwise it fails with `NoSpace`.
    MakeRoom {
        chunk: ChunkId,
        epoch: Epoch,
    },
    /// Answered by ArchiveStat.
    ArchiveStat,
    Marks(Box<MarkRequest>),
    Salvage(Box<SalvageRequest>),
    /// Answered by Drives: those of the next chunk servers, also of removed ones.
    Drives {
        after: CsId,
    },
    Hosts(Box<HostRequest>),
    /// Disks that are attached to a host's daemon.
    Volumes(Box<VolumeRequest>),
    /// Some of the volumes below a directory, behind the path `after`; or one regular file, whatever its size. Answered by
    /// VolumePage.
    ListVolumes {
        top: FileId,
        after: String,
        limit: u32,
    },
    /// From now on this connection has the rights of a token, for as long as that is valid. `proof` is
    /// [`crate::token::TokenDigest::proof`]. Answered by Rights, with these rights alone; or refused with WrongPassword.
    UseToken {
        id: crate::token::TokenId,
        proof: [u8; 32],
    },
    Keys(Box<KeyRequest>),

    /// The open files that a client has written to in the last [`WRITING_REPORT_PERIOD`]. Answered by Done.
    Writing {
        client: ClientId,
        files: Vec<FileId>,
    },
    /// Makes holes of chunks, each with its index, that the writer has allocated and never written to. Answered by Done.
    ReturnChunks {
        client: ClientId,
        file: FileId,
        lease: LeaseId,
        chunks: Vec<(u32, ChunkId)>,
    },
    Fences(Box<FenceRequest>),
    /// Requests that wait for chunk servers, and servers that look slow. Answered by Done, after a
    /// [`ClientNote::Outdated`] where another map would help.
    Overdue {
        client: ClientId,
        requests: Vec<crate::progress::OverdueRequest>,
        slow: Vec<CsId>,
    },
    /// Answered by Overview.
    Overview,

    /// The room of a client's host, once on each connection. Answered by Done, after a [`ClientNote::Neighbours`].
    InRoom {
        client: ClientId,
        room: String,
    },
    Audit(Box<AuditRequest>),
    /// Checks whether the other chunk servers have room for all that these hold. Changes nothing.
    DrainsFit {
        servers: Vec<CsId>,
    },
}

pub const WRITING_REPORT_PERIOD: std::time::Duration = std::time::Duration::from_secs(5);
/// Most files in one [`MdsRequest::Writing`].
pub const MAX_WRITING_FILES: usize = 1024;
/// The master remembers this many answers to the changes of a session: those with the highest request numbers.
pub const MOST_ANSWERS: usize = 512;

impl MdsRequest {
    /// Not generic, so that the programs share one copy of the validator.
    #[inline(never)]
    pub fn decode(bytes: &[u8]) -> Result<MdsRequest, String> {
        crate::decode!(MdsRequest, bytes)
    }
}

/// A lease that its holder gives back, for good or temporarily, with its size and mtime unless the MDS knows them.
#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct ReleasedLease {
    pub file: FileId,
    pub lease: LeaseId,
    pub size_bytes: Option<u64>,
    pub mtime_ns: Option<i64>,
}

impl ReleasedLease {
    /// For a file whose size and mtime the MDS knows.
    pub fn unchanged(file: FileId, lease: LeaseId) -> ReleasedLease {
        ReleasedLease { file, lease, size_bytes: None, mtime_ns: None }
    }
}

/// A change in a delegated directory, to be entered at the MDS.
#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub enum NameChange {
    Add(Box<NewName>),
    /// Never of a directory.
    Remove {
        name: String,
    },
}

/// A name for one of the files from [`Delegated`].
#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct NewName {
    pub name: String,
    pub mode: u32,
    pub uid: u32,
    pub gid: u32,
    pub atime_ns: i64,
    pub ctime_ns: i64,
    /// With the file's current size and mtime.
    pub lease: ReleasedLease,
    /// The file is closed everywhere, so its lease ends.
    pub closed: bool,
}

/// A directory after a change of its names.
#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct ChangedDirectory {
    pub attr: FileAttr,
    /// Its ctime before the change. Every change of names increases the ctime, so a client that knew all names at
    /// this ctime can apply the change to its list.
    pub ctime_was_ns: i64,
}

/// A node that joins the cluster.
#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct NewNode {
    /// Name of the host, for people.
    pub name: String,
    pub public_key: [u8; 32],
}

/// A step in replacing a cluster's authority.
#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub enum KeyStep {
    /// From now on, this new authority also signs certificates.
    Begin(Box<Authority>),
    /// Removes the old authority. Refused while nodes lack their new certificates, unless `force` is set.
    Finish { force: bool },
    /// Removes the new authority.
    Cancel,
}

#[derive(Clone, PartialEq, Debug, Archive, Serialize, Deserialize)]
pub enum MdsReply {
    Done,
    /// The request failed. `detail` says why and what to do. For NotMaster, `master` is the server to ask.
    Failed {
        status: Status,
        detail: String,
        master: Option<SocketAddr>,
    },
    Session {
        client: ClientId,
        lease_timeout_ms: u32,
        /// As in Alive.
        taken_out: Vec<NodeId>,
    },
    /// Answer to KeepAlive.
    Alive {
        /// Leases of the session that were revoked since the last answer.
        revoked: Vec<LeaseId>,
        /// All metadata servers of the cluster.
        mds: Vec<SocketAddr>,
        /// This node's certificate, if there is one of a newer generation than the node knows.
        certificate: Option<Box<Certificate>>,
        /// A chunk server that owes an answer and is silent for longer has failed.
        silence_timeout_ms: u32,
        /// Nodes that were removed from the cluster: the client keeps no connection to them.
        taken_out: Vec<NodeId>,
    },
    Attr(FileAttr),
    Created {
        attr: FileAttr,
        lease: Option<LeaseId>,
        /// As in Opened.
        first: Option<Box<ChunkMap>>,
        /// The directory with the new name; `None` if the name existed.
        directory: Option<Box<ChangedDirectory>>,
    },
    Opened {
        attr: FileAttr,
        /// 0: no lease, because another client writes to the file ([`LeaseMode::Look`]). `attr` may change soon.
        lease: LeaseId,
        /// The newest write lease granted for the file before this request. Changes whenever the contents may have.
        written_by: LeaseId,
        /// Map of the file's first chunk, if it exists. Few files have more chunks.
        first: Option<Box<ChunkMap>>,
    },
    Entries {
        entries: Vec<DirEntry>,
        more: bool,
    },
    Link {
        target: String,
    },
    Xattr {
        value: Vec<u8>,
    },
    XattrNames {
        names: Vec<String>,
    },
    Maps {
        chunks: Vec<ChunkMap>,
    },
    Fs(FsStat),
    NewCs {
        cs: CsId,
    },
    Stat(Box<ClusterStat>),
    Events {
        events: Vec<Event>,
        last: u64,
    },
    Mds {
        id: MdsId,
    },
    Config {
        settings: Vec<Setting>,
    },
    Removal(RemovalStat),
    Chunks(ChunkCounts),
    Explained(Box<Explanation>),
    Revoking {
        leases: Vec<LeaseId>,
    },
    /// Answer to AddNode and Renew: the node's certificate.
    Admitted(Box<Certificate>),
    Nodes {
        nodes: Vec<NodeInfo>,
    },
    License(Box<LicenseInfo>),
    /// Answer to Unlink: the directory after the change.
    Removed(Box<ChangedDirectory>),
    /// Answer to Rename, or `Done` if nothing changed.
    Renamed {
        from: Box<ChangedDirectory>,
        /// `None` if both names are in the same directory.
        to: Option<Box<ChangedDirectory>>,
    },
    Delegated(Box<Delegated>),
    /// The directory after the changes, and the changes that were refused.
    Entered {
        directory: Box<ChangedDirectory>,
        refused: Vec<RefusedName>,
    },
    /// Answer to SetPolicyBelow: how many files and directories were changed, and the directories that remain, to be
    /// sent with the next request. Empty when all is done.
    SetBelow {
        changed: u64,
        directories: Vec<FileId>,
        after: String,
    },

    Versions(Box<Versions>),

    Maintenance(Vec<HostMaintenance>),

    Rights(Box<RightsList>),
    Health(Box<Health>),
    BackupPiece(Box<crate::recovery::BackupPiece>),
    /// `None`: no recovery is open.
    Recovery(Option<Box<crate::recovery::RecoveryStat>>),

    Properties(Vec<crate::property::Property>),
    Snapshot(Box<SnapshotReply>),
    Locks(Vec<(FileId, Holding)>),
    Trash(Box<TrashPage>),
    Usage(Box<crate::usage::UsageReply>),
    Mirrors(Vec<MirrorInfo>),

    Coding(Box<crate::coding::CodingReply>),

    Ownership(Ownership),
    WhatIf(Box<WhatIfReply>),
    ArchiveStat(Box<crate::archive::ArchiveStat>),
    Marks(Vec<MarkedFile>),
    Unreadable(Box<UnreadablePage>),
    Drives(Vec<(CsId, crate::drive::ServerDrives)>),
    Hosts(Box<HostReply>),
    Volumes(Box<VolumeReply>),
    VolumePage(Box<VolumePage>),
    KeyUsers(Box<KeyUsers>),
    /// Each with its base, if it is coded.
    Ancestors(Vec<(Ancestor, Option<crate::coding::PlacedBase>)>),
    KnownHosts(Vec<KnownHost>),
    Overview(Box<Overview>),

    Audit(Box<AuditPage>),
    Tokens(Vec<TokenDetails>),
    NextBases(Vec<NextBase>),
}

/// A directory delegated to a client, and new files to use in it.
#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct Delegated {
    pub directory: FileAttr,
    pub lease: LeaseId,
    /// The files have consecutive numbers, and so do their write leases.
    pub first_file: FileId,
    pub first_lease: LeaseId,
    pub files: u32,
    /// The first chunk of each file.
    pub chunks: Vec<ChunkMap>,
}

impl Delegated {
    /// The new files, each with its lease.
    pub fn spare(&self) -> impl Iterator<Item = (FileId, LeaseId)> + use<> {
        let (file, lease) = (self.first_file.0, self.first_lease.0);
        (0..u64::from(self.files)).map(move |n| (FileId(file + n), LeaseId(lease + n)))
    }
}

#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct RefusedName {
    pub name: String,
    pub status: Status,
}

/// From the MDS to a client, unsolicited.
#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub enum ClientNote {
    Revoked {
        leases: Vec<LeaseId>,
    },
    /// Somebody wants to clone the file: its writer completes its writes and sends [`MdsRequest::Settle`].
    Settle {
        file: FileId,
    },
    /// The clone exists; the writer may continue.
    GoOn {
        file: FileId,
    },
    /// Another client accesses a delegated directory: its holder enters its changes and gives the directory back.
    Recall {
        directory: FileId,
        lease: LeaseId,
    },
    /// The new time after which the session of a silent client ends.
    LeaseTimeout {
        timeout_ms: u32,
    },
    /// Another client waits to write to the file: a client that only looks at it gives back its lease.
    Wanted {
        file: FileId,
    },

    /// The replicas of this server have left their sets, and it may be switched off: maps that name it are outdated.
    Evacuated {
        cs: CsId,
    },
    /// The file may have been rolled back: a client that looks at it without a lease drops what it has cached.
    LookAgain {
        file: FileId,
    },
    /// Another host asks about the locks of a file: the client replaces its [`Holding::Delegation`] by its locks.
    RecallLocks {
        file: FileId,
    },
    /// The limits of these files from now on.
    Limits(Vec<(FileId, crate::usage::Limits)>),

    /// Another host wants to continue on the file ([`OwnerAction::Take`]). A writer that allows this drains, offers the
    /// file and releases its lease.
    HandOver {
        file: FileId,
    },

    /// The lead of these chunks has moved to the client's host. Their servers learn that from its next requests.
    LeadsMoved {
        file: FileId,
        maps: Vec<ChunkMap>,
    },
    /// The client's host is fenced, which ends its session.
    HostFenced,
    /// An overdue request waits for this server under an outdated map.
    Outdated {
        cs: CsId,
    },
    /// As `HandOver`, for the announced target of a migration.
    HandOverToTarget {
        file: FileId,
    },
    /// This write lease has suspended the generation of another guest: see [`OwnerAction::Unchanged`].
    Suspended {
        file: FileId,
        lease: LeaseId,
    },
    /// In place of `Limits`, for the files that have more than those.
    AllLimits(Vec<(FileId, crate::usage::AllLimits)>),
    /// This client's new share of a directory's limits.
    Share {
        directory: FileId,
        share: Box<crate::usage::Throughput>,
    },
    /// The chunk servers in the client's room, in order. Empty if no server is nearer than another.
    Neighbours {
        servers: Vec<CsId>,
    },
    /// Serve metrics at the first free port from this address on, or no longer. A client that has found a port
    /// answers with [`HostRequest::MetricsPort`].
    ServeMetrics(Option<Box<SocketAddr>>),
}

/// The bit in the number of a request which says that its other bits are random, so that no other request of any requester has
/// this number. The master carries out such a request once, also if it names no session.
pub const UNIQUE_REQUEST: u64 = 1 << 63;

pub fn is_unique_request(number: u64) -> bool {
    number & UNIQUE_REQUEST != 0
}

/// The metadata servers to try, each once: those that the cluster has reported, then those that were configured.
pub fn mds_to_try(told: &[SocketAddr], configured: &[SocketAddr]) -> Vec<SocketAddr> {
    let mut all = Vec::with_capacity(told.len() + configured.len());
    for addr in told.iter().chain(configured) {
        if !all.contains(addr) {
            all.push(*addr);
        }
    }
    all
}
