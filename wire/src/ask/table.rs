//! One row for each request: its fields, its message, the type of its reply, and the messages that carry that.

use super::replies::*;
use super::{Request, UnexpectedReply};
use crate::archive::ArchiveStat;
use crate::auth::{Certificate, PasswordDigest};
use crate::coding::{
    CodedChunk, CodingReply, CodingRequest, CodingStat, EncodingInUse, PlacedBase, Progress, SpaceCost,
};
use crate::drive::ServerDrives;
use crate::mds_api::{MdsReply as R, MdsRequest as M, *};
use crate::progress::OverdueRequest;
use crate::property::{Property, PropertyRequest};
use crate::recovery::{BackupPiece, RecoveryStat};
use crate::space::FileSpace;
use crate::token::TokenId;
use crate::usage::records::{Activity, RecordPage, RecordQuery};
use crate::usage::{BusyFile, FileCounts, UsageReply, UsageRequest};
use crate::{ChunkId, ClientId, CsId, Epoch, FeatureLevel, FileId, LeaseId, MdsId, NodeId};
use Unboxed::{Coding, Hosts, Plain, Snapshot, Usage, Volumes, WhatIf};
use std::net::SocketAddr;

/// A request of any of the enums that [`MdsRequest`] holds.
trait Nested {
    fn nest(self) -> MdsRequest;
}

impl Nested for MdsRequest {
    fn nest(self) -> MdsRequest {
        self
    }
}

macro_rules! nested {
    ($($variant:ident($request:ty)),+) => {$(
        impl Nested for $request {
            fn nest(self) -> MdsRequest {
                MdsRequest::$variant(Box::new(self))
            }
        }
    )+};
}

nested! {
    Audit(AuditRequest), Coding(CodingRequest), Fences(FenceRequest), Hosts(HostRequest), Keys(KeyRequest),
    Locks(LockRequest), Maintenance(MaintenanceRequest), Marks(MarkRequest), Mirror(MirrorRequest), Owner(OwnerRequest),
    Posix(PosixRequest), Properties(PropertyRequest), Rights(RightsRequest), Salvage(SalvageRequest),
    Snapshot(SnapshotRequest), Trash(TrashRequest), Usage(UsageRequest), Volumes(VolumeRequest), WhatIf(WhatIfRequest)
}

/// A reply with its inner enum taken out of the box, which no pattern can look into.
enum Unboxed {
    Plain(MdsReply),
    Coding(CodingReply),
    Hosts(HostReply),
    Snapshot(SnapshotReply),
    Usage(UsageReply),
    Volumes(VolumeReply),
    WhatIf(WhatIfReply),
}

#[inline]
fn unbox(reply: MdsReply) -> Unboxed {
    match reply {
        R::Coding(reply) => Coding(*reply),
        R::Hosts(reply) => Hosts(*reply),
        R::Snapshot(reply) => Snapshot(*reply),
        R::Usage(reply) => Usage(*reply),
        R::Volumes(reply) => Volumes(*reply),
        R::WhatIf(reply) => WhatIf(*reply),
        reply => Plain(reply),
    }
}

/// A row is `Name { fields } = message => Reply { patterns };`. The message is a variant with the same fields, or an
/// expression in parentheses. A row without a reply is answered by `Done`.
macro_rules! requests {
    ($(
        $(#[$doc:meta])*
        $name:ident $({ $($field:ident: $type:ty),+ })? = $($kind:ident::$variant:ident)? $(($message:expr))?
        $(=> $reply:ty { $($arms:tt)+ })?;
    )+) => {$(
        requests!(@struct $(#[$doc])* $name $($($field: $type),+)?);

        impl Request for $name {
            type Reply = requests!(@type $($reply)?);

            #[inline]
            fn into_message(self) -> MdsRequest {
                let $name { $($($field),+)? } = self;
                requests!(@message [$($($field),+)?] $($kind::$variant)? $(($message))?).nest()
            }

            #[inline]
            fn reply(message: MdsReply) -> Result<Self::Reply, UnexpectedReply> {
                Ok(requests!(@match message, $name $(, $($arms)+)?))
            }
        }
    )+};
    (@struct $(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, PartialEq, Eq, Debug)]
        pub struct $name;
    };
    (@struct $(#[$doc:meta])* $name:ident $($field:ident: $type:ty),+) => {
        $(#[$doc])*
        #[derive(Clone, PartialEq, Eq, Debug)]
        pub struct $name { $(pub $field: $type),+ }
    };
    (@type) => { () };
    (@type $reply:ty) => { $reply };
    (@message [$($field:ident),*] $kind:ident::$variant:ident) => { $kind::$variant { $($field),* } };
    (@message [$($field:ident),*] ($message:expr)) => { $message };
    (@match $message:ident, $name:ident) => { requests!(@match $message, $name, Plain(R::Done) => ()) };
    (@match $message:ident, $name:ident, $($pattern:pat $(if $guard:expr)? => $value:expr),+) => {
        match unbox($message) {
            $($pattern $(if $guard)? => $value,)+
            _ => return Err(UnexpectedReply { request: stringify!($name) }),
        }
    };
}

// Sessions, and what their clients report.
requests! {
    OpenSession { host: String, mount_point: String, nonce: u64 } = M::OpenSession => Session {
        Plain(R::Session { client, lease_timeout_ms, taken_out }) => Session { client, lease_timeout_ms, taken_out }
    };
    KeepAlive { client: ClientId, generation: u32, counts: Option<Box<ClientCounts>> } = M::KeepAlive => Alive {
        Plain(R::Alive { revoked, mds, certificate, silence_timeout_ms, taken_out }) =>
            Alive { revoked, mds, certificate, silence_timeout_ms, taken_out }
    };
    CloseSession { client: ClientId } = M::CloseSession;
    Adopt { client: ClientId, keep: Vec<FileId> } = M::Adopt;
    InRoom { client: ClientId, room: String } = M::InRoom;
    Unreachable { client: ClientId, servers: Vec<CsId> } = M::Unreachable;
    Waiting { client: ClientId, files: Vec<WaitingFile> } = M::Waiting;
    Writing { client: ClientId, files: Vec<FileId> } = M::Writing;
    Overdue { client: ClientId, requests: Vec<OverdueRequest>, slow: Vec<CsId> } = M::Overdue;
    MetricsPort { client: ClientId, port: u16 } = HostRequest::MetricsPort;
    ReportUsage { client: ClientId, interval_ms: u32, files: Vec<(FileId, FileCounts)> } = UsageRequest::Report;
    Account { client: ClientId, files: Vec<(FileId, Activity)> } = UsageRequest::Account;
    DeclareCaller { caller: AuditCaller } = (AuditRequest::Declare(caller));
    DeclareHost { host: String } = FenceRequest::Declare;
}

// Names and attributes.
requests! {
    Lookup { parent: FileId, name: String } = M::Lookup => FileAttr { Plain(R::Attr(attr)) => attr };
    Resolve { path: String } = M::Resolve => FileAttr { Plain(R::Attr(attr)) => attr };
    ResolveFrom { directory: FileId, path: String } = M::ResolveFrom => FileAttr { Plain(R::Attr(attr)) => attr };
    GetAttr { file: FileId } = M::GetAttr => FileAttr { Plain(R::Attr(attr)) => attr };
    SetAttr { client: ClientId, file: FileId, change: AttrChange } = M::SetAttr => FileAttr { Plain(R::Attr(attr)) => attr };
    Create {
        client: ClientId, parent: FileId, name: String, kind: FileKind, mode: u32, uid: u32, gid: u32,
        symlink_target: String, exclusive: bool, open: bool
    } = M::Create => Created {
        Plain(R::Created { attr, lease, first, directory }) => Created { attr, lease, first, directory }
    };
    CloneFile { client: ClientId, file: FileId, parent: FileId, name: String } = M::Clone
        => FileAttr { Plain(R::Attr(attr)) => attr };
    Unlink { client: ClientId, parent: FileId, name: String, directory: bool } = M::Unlink
        => Box<ChangedDirectory> { Plain(R::Removed(directory)) => directory };
    /// `None`: nothing has changed.
    Rename {
        client: ClientId, from_parent: FileId, from_name: String, to_parent: FileId, to_name: String, no_replace: bool,
        exchange: bool
    } = M::Rename => Option<Renamed> { Plain(R::Renamed { from, to }) => Some(Renamed { from, to }), Plain(R::Done) => None };
    /// The entries, and whether there are more.
    ReadDir { directory: FileId, after: String, limit: u32 } = M::ReadDir
        => (Vec<DirEntry>, bool) { Plain(R::Entries { entries, more }) => (entries, more) };
    ReadLink { file: FileId } = M::ReadLink => String { Plain(R::Link { target }) => target };
    GetXattr { file: FileId, name: String } = M::GetXattr => Vec<u8> { Plain(R::Xattr { value }) => value };
    SetXattr { client: ClientId, file: FileId, name: String, value: Vec<u8>, create_only: bool, replace_only: bool }
        = M::SetXattr;
    ListXattr { file: FileId } = M::ListXattr => Vec<String> { Plain(R::XattrNames { names }) => names };
    RemoveXattr { client: ClientId, file: FileId, name: String } = M::RemoveXattr;
    Delegate { client: ClientId, directory: FileId, files: u32 } = M::Delegate
        => Box<Delegated> { Plain(R::Delegated(delegated)) => delegated };
    Enter { client: ClientId, directory: FileId, changes: Vec<NameChange>, times_ns: Option<(i64, i64)> } = M::Enter
        => Entered { Plain(R::Entered { directory, refused }) => Entered { directory, refused } };
    SetPolicy { file: FileId, name: String, value: String, recursive: bool } = M::SetPolicy;
    SetPolicyBelow { name: String, value: String, directories: Vec<FileId>, after: String } = M::SetPolicyBelow
        => SetBelow { Plain(R::SetBelow { changed, directories, after }) => SetBelow { changed, directories, after } };
    GetProperties { file: FileId } = PropertyRequest::Get => Vec<Property> { Plain(R::Properties(all)) => all };
    SetProperty { file: FileId, name: String, value: Option<String>, recursive: bool } = PropertyRequest::Set;

    Link { client: ClientId, file: FileId, parent: FileId, name: String }
        = (PosixRequest { client, change: PosixChange::Link { file, parent, name } })
        => Created { Plain(R::Created { attr, lease, first, directory }) => Created { attr, lease, first, directory } };
    CreateUnnamed { client: ClientId, parent: FileId, mode: u32, uid: u32, gid: u32 }
        = (PosixRequest { client, change: PosixChange::CreateUnnamed { parent, mode, uid, gid } })
        => Created { Plain(R::Created { attr, lease, first, directory }) => Created { attr, lease, first, directory } };
    RenameWhiteout {
        client: ClientId, from_parent: FileId, from_name: String, to_parent: FileId, to_name: String, no_replace: bool,
        uid: u32, gid: u32
    } = (PosixRequest {
        client,
        change: PosixChange::RenameWhiteout { from_parent, from_name, to_parent, to_name, no_replace, uid, gid },
    }) => Option<Renamed> { Plain(R::Renamed { from, to }) => Some(Renamed { from, to }), Plain(R::Done) => None };
    SetImmutable { client: ClientId, file: FileId, is_immutable: bool }
        = (PosixRequest { client, change: PosixChange::SetImmutable { file, is_immutable } })
        => FileAttr { Plain(R::Attr(attr)) => attr };
    SetFill { client: ClientId, file: FileId, lease: LeaseId, fill: u32 }
        = (PosixRequest { client, change: PosixChange::SetFill { file, lease, fill } })
        => FileAttr { Plain(R::Attr(attr)) => attr };
    /// `None`: `to` has these chunks already.
    ShareChunks { client: ClientId, from: FileId, to: FileId, lease: LeaseId, size_bytes: u64, offset: u64, end: u64 }
        = (PosixRequest { client, change: PosixChange::ShareChunks { from, to, lease, size_bytes, offset, end } })
        => Option<FileAttr> { Plain(R::Attr(attr)) => Some(attr), Plain(R::Done) => None };
}

// Leases, locks and owners.
requests! {
    Open { client: ClientId, file: FileId, mode: LeaseMode, reclaim: LeaseId } = M::Open
        => Opened { Plain(R::Opened { attr, lease, written_by, first }) => Opened { attr, lease, written_by, first } };
    ReleaseLeases { client: ClientId, leases: Vec<ReleasedLease> } = M::Release;
    Extend { client: ClientId, file: FileId, lease: LeaseId, size_bytes: u64, mtime_ns: i64 } = M::Extend;
    Settle { client: ClientId, lease: ReleasedLease } = M::Settle;
    Share { client: ClientId, file: FileId, lease: LeaseId, lock: Option<LeaseMode> } = M::Share;
    EndAway { file: FileId } = M::EndAway;
    /// The leases that are still waited for.
    Revoke { file: FileId } = M::Revoke
        => Vec<LeaseId> { Plain(R::Revoking { leases }) => leases, Plain(R::Done) => Vec::new() };
    RevokeStat { file: FileId, leases: Vec<LeaseId> } = M::RevokeStat
        => Vec<LeaseId> { Plain(R::Revoking { leases }) => leases, Plain(R::Done) => Vec::new() };
    SetLocks { client: ClientId, file: FileId, holding: Holding } = LockRequest::Set;
    DropLocks { client: ClientId, file: FileId } = LockRequest::Drop;
    TestLock { client: ClientId, file: FileId, lock: RangeLock } = LockRequest::Test
        => Vec<(FileId, Holding)> { Plain(R::Locks(found)) => found };
    Owner { client: ClientId, file: FileId, action: OwnerAction } = (OwnerRequest { client, file, action })
        => Ownership { Plain(R::Ownership(ownership)) => ownership };
}

// Chunks.
requests! {
    Map { file: FileId, first: u32, count: u32 } = M::Map => Vec<ChunkMap> { Plain(R::Maps { chunks }) => chunks };
    Allocate { client: ClientId, file: FileId, lease: LeaseId, first: u32, count: u32 } = M::Allocate
        => Vec<ChunkMap> { Plain(R::Maps { chunks }) => chunks };
    Refresh { chunk: ChunkId, epoch: Epoch, unreachable: Vec<CsId> } = M::Refresh
        => Vec<ChunkMap> { Plain(R::Maps { chunks }) => chunks };
    ListChunks { after: ChunkId, limit: u32 } = M::ListChunks => Vec<ChunkMap> { Plain(R::Maps { chunks }) => chunks };
    ReportBadReplica { chunk: ChunkId, epoch: Epoch, cs: CsId } = M::ReportBadReplica
        => Vec<ChunkMap> { Plain(R::Maps { chunks }) => chunks };
    ReturnChunks { client: ClientId, file: FileId, lease: LeaseId, chunks: Vec<(u32, ChunkId)> } = M::ReturnChunks;
    MakeRoom { chunk: ChunkId, epoch: Epoch } = M::MakeRoom;
    FileChunks { file: FileId } = M::FileChunks => ChunkCounts { Plain(R::Chunks(counts)) => counts };
    Explain { target: ExplainTarget } = M::Explain => Explanation { Plain(R::Explained(story)) => *story };

    Encode { file: FileId } = CodingRequest::Encode => Progress { Coding(CodingReply::Progress(progress)) => progress };
    CodingProgress { file: FileId } = CodingRequest::Progress
        => Progress { Coding(CodingReply::Progress(progress)) => progress };
    GetCodingStat = CodingRequest::Stat => CodingStat { Coding(CodingReply::Stat(stat)) => stat };
    CodedChunks { chunks: Vec<ChunkId> } = (CodingRequest::Chunks(chunks))
        => Vec<CodedChunk> { Coding(CodingReply::Chunks(chunks)) => chunks };
    VerifyFragment { fragment: ChunkId } = CodingRequest::Verify;
    /// Their bytes, and where to go on.
    UnsharedBases { root: FileId, from: (FileId, u32) } = CodingRequest::Unshared
        => (u64, Option<(FileId, u32)>) { Coding(CodingReply::Unshared { bytes, next }) => (bytes, next) };
    CodingFailures { file: FileId } = CodingRequest::Failures => u64 { Coding(CodingReply::Failures(count)) => count };
    ListEncodings = CodingRequest::Encodings => Vec<EncodingInUse> { Coding(CodingReply::Encodings(all)) => all };
    GetSpaceCost = CodingRequest::Cost => SpaceCost { Coding(CodingReply::Cost(cost)) => cost };
    AtRest { file: FileId, first: u32, count: u32 } = CodingRequest::AtRest
        => Option<u64> { Coding(CodingReply::AtRest(epochs)) => epochs };

    ListUnreadable { top: FileId, after: ChunkId } = SalvageRequest::List
        => UnreadablePage { Plain(R::Unreadable(page)) => *page };
    GetUnreadable { chunk: ChunkId } = SalvageRequest::Get => UnreadablePage { Plain(R::Unreadable(page)) => *page };
    ReplaceChunk { salvaged: Salvaged } = (SalvageRequest::Replace(salvaged));
    ListAncestors { chunk: ChunkId } = SalvageRequest::Ancestors
        => Vec<(Ancestor, Option<PlacedBase>)> { Plain(R::Ancestors(all)) => all };
    ListNextBases { chunk: ChunkId } = SalvageRequest::NextBases => Vec<NextBase> { Plain(R::NextBases(all)) => all };
    ListMarks { top: FileId, after: FileId } = MarkRequest::List => Vec<MarkedFile> { Plain(R::Marks(files)) => files };
    AcceptMarks { files: Vec<FileId> } = MarkRequest::Accept;
    SetSalvaged { file: FileId } = MarkRequest::SetSalvaged;
}

// Snapshots, the trash, mirrors and keys. A second value in a reply says where the next page begins.
requests! {
    CreateSnapshot { file: FileId, source: FileId, name: String, id: SnapshotId, created_ms: Option<u64> }
        = SnapshotRequest::Create => SnapshotInfo { Snapshot(SnapshotReply::List(mut one)) if one.len() == 1 => one.remove(0) };
    ListSnapshots { file: FileId } = SnapshotRequest::List => Vec<SnapshotInfo> { Snapshot(SnapshotReply::List(all)) => all };
    ListSnapshotsBelow { top: FileId, after: SnapshotPosition } = SnapshotRequest::ListBelow
        => SnapshotPage { Snapshot(SnapshotReply::Page(page)) => *page };
    Rollback { client: ClientId, file: FileId, to: FileId } = SnapshotRequest::Rollback;
    DeleteSnapshot { client: ClientId, file: FileId, id: SnapshotId } = SnapshotRequest::Delete;
    TrashSnapshot { client: ClientId, file: FileId, id: SnapshotId } = SnapshotRequest::Trash;
    SnapshotOrigins { files: Vec<FileId> } = SnapshotRequest::Origins
        => Vec<Option<FileId>> { Snapshot(SnapshotReply::Origins(origins)) => origins };
    UnsharedChunks { root: FileId, from: (FileId, u32) } = SnapshotRequest::Unshared
        => (Vec<ChunkMap>, Option<(FileId, u32)>) { Snapshot(SnapshotReply::Unshared { chunks, next }) => (chunks, next) };
    Lineage { file: FileId, first: u32 } = SnapshotRequest::Lineage
        => (Vec<ChunkLineage>, Option<u32>) { Snapshot(SnapshotReply::Lineage { chunks, next }) => (chunks, next) };

    GetTrashTotals = TrashRequest::Totals => TrashPage { Plain(R::Trash(page)) => *page };
    ListTrash { root: FileId, path: String, after: FileId } = TrashRequest::List
        => TrashPage { Plain(R::Trash(page)) => *page };
    RestoreFromTrash { entries: Vec<Restored> } = (TrashRequest::Restore(entries));
    PurgeTrash { files: Vec<FileId> } = (TrashRequest::Purge(files));

    ListMirrors { directory: FileId } = MirrorRequest::List => Vec<MirrorInfo> { Plain(R::Mirrors(all)) => all };
    SetMirror {
        client: ClientId, directory: FileId, expected: Option<Mirror>, new: Option<Mirror>, contents: Option<FileId>
    } = MirrorRequest::Set;
    Stage { client: ClientId, parent: FileId, name: String, like: FileId, is_kept: bool } = MirrorRequest::Stage
        => FileAttr { Plain(R::Created { attr, .. } | R::Attr(attr)) => attr };
    Discard { client: ClientId, parent: FileId, name: String } = MirrorRequest::Discard;
    Hold { client: ClientId, root: FileId, is_held: bool } = MirrorRequest::Hold;
    KeepSnapshot { client: ClientId, file: FileId, id: SnapshotId, name: String, keep_s: u64 } = MirrorRequest::Keep;
    SetMirrorConflict { client: ClientId, directory: FileId, conflict: Option<MirrorConflict> } = MirrorRequest::SetConflict;

    GetKeyRecord { file: FileId } = KeyRequest::Get => Vec<u8> { Plain(R::Xattr { value }) => value };
    ListKeyUsers { name: Option<String>, after: FileId, paths: u32 } = KeyRequest::Users
        => KeyUsers { Plain(R::KeyUsers(page)) => *page };
    Rewrap { records: Vec<(FileId, Vec<u8>)> } = (KeyRequest::Rewrap(records));
}

// Volumes and hosts. A second value in a reply says where the next page begins.
requests! {
    ListVolumes { top: FileId, after: String, limit: u32 } = M::ListVolumes
        => VolumePage { Plain(R::VolumePage(page)) => *page };
    ReportVolumes { client: ClientId, volumes: Vec<VolumeReport>, writable: Vec<FileId> } = VolumeRequest::Report
        => Vec<VolumeResize> { Volumes(VolumeReply::Resizes(resizes)) => resizes };
    ReportQuarantined { client: ClientId, files: Vec<FileId> } = VolumeRequest::Quarantined
        => () { Volumes(VolumeReply::Resizes(_)) => () };
    /// Whether the host is fenced.
    ReportGuests { report: Box<GuestReport> } = (VolumeRequest::Guests(report))
        => bool { Volumes(VolumeReply::GuestsNoted { is_fenced }) => is_fenced };
    ListAttached { top: FileId, after: FileId } = VolumeRequest::List
        => (Vec<AttachedVolume>, Option<FileId>) { Volumes(VolumeReply::Attached { volumes, next }) => (volumes, next) };
    ListAttachmentRecords { top: FileId, after: FileId, host: String } = VolumeRequest::Records
        => (Vec<RecordedVolume>, Option<FileId>) { Volumes(VolumeReply::Records { volumes, next }) => (volumes, next) };
    ChangeAttachment { client: ClientId, file: FileId, change: Box<AttachmentChange> } = VolumeRequest::Change;
    GrowVolume { file: FileId, size_bytes: u64, id: u64 } = VolumeRequest::Grow => Growth {
        Volumes(VolumeReply::Growing) => Growth::Growing,
        Volumes(VolumeReply::Grown) => Growth::Grown,
        Volumes(VolumeReply::NotAttached) => Growth::NotAttached
    };
    LostOn { file: FileId } = VolumeRequest::LostOn => Vec<String> { Volumes(VolumeReply::LostOn(hosts)) => hosts };

    MayStop { host: String, cs: Vec<CsId>, mds: Vec<MdsId> } = HostRequest::MayStop
        => Vec<String> { Hosts(HostReply::Risks(risks)) => risks };
    HostServices { host: String, mds: Vec<MdsId> } = HostRequest::Services
        => Services { Hosts(HostReply::Services { has_servers, services }) => Services { has_servers, services } };
    SetExport { file: FileId, export: Export, is_started: bool } = HostRequest::SetExport;
    UnservedExports { file: FileId } = HostRequest::Unserved => Vec<Export> { Hosts(HostReply::Unserved(all)) => all };
    ConnectBack { to: Box<SocketAddr> } = HostRequest::ConnectBack;

    Fence { host: String, by: String, force: bool } = FenceRequest::Fence;
    Unfence { host: String, by: String } = FenceRequest::Unfence;
    UnfenceUnlessGuests { host: String, by: String } = FenceRequest::UnfenceUnlessGuests;
    ListHosts = FenceRequest::List => Vec<KnownHost> { Plain(R::KnownHosts(hosts)) => hosts };

    ListMaintenance = MaintenanceRequest::List => Vec<HostMaintenance> { Plain(R::Maintenance(hosts)) => hosts };
    CheckMaintenance { host: String, mds: Vec<MdsId> } = MaintenanceRequest::Check
        => HostMaintenance { Plain(R::Maintenance(mut one)) if one.len() == 1 => one.remove(0) };
    StartMaintenance { host: String, mds: Vec<MdsId>, duration_s: u64, force: bool } = MaintenanceRequest::Start;
    StopMaintenance { host: String, force: bool } = MaintenanceRequest::Stop;
}

// The state of the cluster.
requests! {
    StatFs = M::StatFs => FsStat { Plain(R::Fs(fs)) => fs };
    GetClusterStat = M::ClusterStat => Box<ClusterStat> { Plain(R::Stat(stat)) => stat };
    ListServices = M::ListServices => Box<ClusterStat> { Plain(R::Stat(stat)) => stat };
    GetHealth = M::Health => Health { Plain(R::Health(health)) => *health };
    GetOverview = M::Overview => Overview { Plain(R::Overview(overview)) => *overview };
    GetVersions = M::Versions => Versions { Plain(R::Versions(versions)) => *versions };
    GetSites { probes: bool } = HostRequest::Sites => SitesStat { Hosts(HostReply::Sites(stat)) => *stat };
    ReplicaWrites = HostRequest::ReplicaWrites => Vec<(CsId, u64)> { Hosts(HostReply::ReplicaWrites(rates)) => rates };
    ListDrives { after: CsId } = M::Drives => Vec<(CsId, ServerDrives)> { Plain(R::Drives(page)) => page };
    /// The events, and the number of the last one there is.
    Events { after: u64, limit: u32 } = M::Events => (Vec<Event>, u64) { Plain(R::Events { events, last }) => (events, last) };
    ListAudit { query: AuditQuery } = (AuditRequest::List(query)) => AuditPage { Plain(R::Audit(page)) => *page };

    GetSpace { file: FileId } = UsageRequest::Space => Space {
        Plain(R::Fs(fs)) => Space::Cluster(fs),
        Usage(UsageReply::Quota { quota_bytes, used_bytes, available_bytes }) =>
            Space::Quota { quota_bytes, used_bytes, available_bytes }
    };
    FileSpaces { files: Vec<FileId> } = UsageRequest::Spaces => Vec<FileSpace> { Usage(UsageReply::Spaces(all)) => all };
    BusiestFiles = UsageRequest::BusiestFiles => Vec<BusyFile> { Usage(UsageReply::BusiestFiles(files)) => files };
    UsageRecords { query: Box<RecordQuery> } = (UsageRequest::Records(query))
        => RecordPage { Usage(UsageReply::Records(page)) => *page };

    PlanWhatIf { plan: WhatIfPlan } = (WhatIfRequest::Plan(plan)) => WhatIfPage { WhatIf(WhatIfReply::Page(page)) => page };
    PlanSaving { plan: Box<SavingPlan> } = (WhatIfRequest::Saving(plan))
        => SavingPage { WhatIf(WhatIfReply::Saving(page)) => *page };
    FilePaths { files: Vec<FileId> } = (WhatIfRequest::Paths(files))
        => Vec<String> { WhatIf(WhatIfReply::Paths(paths)) => paths };
    CopyRates = WhatIfRequest::Rates => Vec<(CsId, u64)> { WhatIf(WhatIfReply::Rates(rates)) => rates };
}

// Administration.
requests! {
    NewCs { host: String, nonce: [u8; 16] } = M::NewCs => CsId { Plain(R::NewCs { cs }) => cs };
    MayRemoveCs { cs: CsId, force: bool } = M::MayRemoveCs;
    DrainsFit { servers: Vec<CsId> } = M::DrainsFit;
    RemoveCs { cs: CsId, force: bool } = M::RemoveCs;
    CancelRemoval { cs: CsId } = M::CancelRemoval;
    GetRemovalStat { cs: CsId } = M::RemovalStat => RemovalStat { Plain(R::Removal(stat)) => stat };
    AddMds { addr: SocketAddr, raft_addr: SocketAddr } = M::AddMds => MdsId { Plain(R::Mds { id }) => id };
    MayRemoveMds { id: MdsId } = M::MayRemoveMds;
    RemoveMds { id: MdsId } = M::RemoveMds;
    SetMdsAddress { mds: MdsId, addr: Box<SocketAddr> } = HostRequest::SetMdsAddress;
    SetWitness { mds: MdsId, is_witness: bool } = HostRequest::SetWitness;
    MdsNodes = HostRequest::MdsNodes => Vec<(MdsId, NodeId)> { Hosts(HostReply::MdsNodes(nodes)) => nodes };
    GetConfig = M::GetConfig => Vec<Setting> { Plain(R::Config { settings }) => settings };
    SetConfig { key: String, value: String } = M::SetConfig;
    Finalize { level: FeatureLevel } = M::Finalize;
    GetLicense = M::GetLicense => LicenseInfo { Plain(R::License(info)) => *info };
    LoadLicense { text: String, renew: bool } = M::LoadLicense;

    AddNode { node: Box<NewNode> } = (M::AddNode(node)) => Certificate { Plain(R::Admitted(certificate)) => *certificate };
    Renew = M::Renew => Certificate { Plain(R::Admitted(certificate)) => *certificate };
    ListNodes = M::ListNodes => Vec<NodeInfo> { Plain(R::Nodes { nodes }) => nodes };
    TakeOut { node: NodeId } = M::TakeOut;
    SetPassword { digest: Box<PasswordDigest> } = (M::SetPassword(digest));
    NewAuthority = M::NewAuthority;
    ChangeKey { step: KeyStep } = (M::ChangeKey(step));
    OwnRights = RightsRequest::Own => RightsList { Plain(R::Rights(list)) => *list };
    ListRights = RightsRequest::List => RightsList { Plain(R::Rights(list)) => *list };
    ListTokens = RightsRequest::Tokens => Vec<TokenDetails> { Plain(R::Tokens(tokens)) => tokens };
    ChangeRights { change: RightsChange } = (RightsRequest::Change(change));
    UseToken { id: TokenId, proof: [u8; 32] } = M::UseToken => RightsList { Plain(R::Rights(list)) => *list };

    Backup { id: u64, piece: u64 } = M::Backup => BackupPiece { Plain(R::BackupPiece(piece)) => *piece };
    BackedUp { time_ms: u64 } = M::BackedUp;
    GetArchiveStat = M::ArchiveStat => ArchiveStat { Plain(R::ArchiveStat(stat)) => *stat };
    /// `None`: no recovery is open.
    GetRecovery { after: FileId } = M::Recovery => Option<Box<RecoveryStat>> { Plain(R::Recovery(stat)) => stat };
    FinishRecovery = M::FinishRecovery;
}
