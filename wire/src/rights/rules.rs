//! The rights that every kind of frame and every request to the metadata service needs.
//!
//! Neither match here has a wildcard, so a new frame or request does not compile until it has its rule. The master
//! applies a [`Permission`] before it looks at the request (`mds/src/master/cluster/access.rs`), and a shard checks [`Kind::senders`]
//! before it looks at a frame (`engine/src/node/access.rs`).

#![deny(clippy::wildcard_enum_match_arm)]

use super::Roles;
use crate::coding::CodingRequest;
use crate::mds_api::AuditRequest;
use crate::mds_api::FenceRequest;
use crate::mds_api::HostRequest;
use crate::mds_api::KeyRequest;
use crate::mds_api::MarkRequest;
use crate::mds_api::MirrorRequest;
use crate::mds_api::SnapshotRequest;
use crate::mds_api::VolumeRequest;
use crate::mds_api::{LeaseMode, MdsRequest, PosixChange, RightsRequest};
use crate::mds_api::{LockKind, LockRequest, OwnerAction, TrashRequest};
use crate::property::PropertyRequest;
use crate::usage::UsageRequest;
use crate::{ChunkId, ClientId, FileId, Kind};
use smallvec::SmallVec;

impl Kind {
    /// The roles whose frames of this kind a server handles on a connection that it has accepted.
    #[rustfmt::skip]
    pub const fn senders(self) -> Roles {
        use Kind::*;
        match self {
            // Each MdsRequest has its own rule.
            Ping | Pong | Identify | Refused | MdsRequest => Roles::EVERY,
            // A confined client also needs a permit for the chunk. A chunk server relays these for clients.
            Read | Write | Discard => Roles::CLIENT.with(Roles::CS),
            Relay => Roles::CLIENT,
            Sums | Forward | ForwardDiscard | Prepare | CommitNote | CommitNotes | Pass | NoOp | Fetch | CsRequest
            | ClusterInfo | Share | PutFragment => Roles::CS,
            Raft | RaftSnapshot | RaftSnapshotDone | RaftSnapshotTaken | PeersDown | UsagePart | Site => Roles::MDS,
            // The master judges the sender by its own handshake.
            RelayToMaster => Roles::EVERY,
            RelayedFrom | PeersHeard => Roles::MDS,
            Clock => Roles::MDS.with(Roles::CS),
            Traces | Repair => Roles::ADMIN,
            // Its messages are judged one by one.
            Batch => Roles::NONE,
            // The handshake is over.
            Hello | Challenge3 | Proof3 | Welcome | PasswordSalt | PasswordSaltReply | Try
            | TokenTry | TryReply | JoinProof | Right => Roles::NONE,
            // Only the side that has accepted the connection sends these.
            Identity | WriteDone | ReadDone | DiscardDone | SumsDone | TracesDone | Stored | Prepared | Fetched
            | RepairStarted | Shared | Relayed | MdsReply | CsReply | CsCommand | ClientNote => Roles::NONE,
        }
    }
}

/// What a request needs. It borrows the file ids in the request, so that a subtree's root can be put in their place.
#[derive(Debug)]
pub struct Permission<'a> {
    /// The sender needs one of these.
    pub roles: Roles,
    /// It changes files, which a read-only node may not.
    pub writes: bool,
    /// It is made in this session, which must be the sender's own.
    pub session: Option<ClientId>,
    /// These must be in the sender's subtree.
    pub files: SmallVec<[&'a mut FileId; 2]>,
    /// The sender gives up leases on these, wherever the files are by now.
    pub released: Vec<&'a mut FileId>,
    /// A file in the sender's subtree must use this chunk.
    pub chunk: Option<ChunkId>,
}

impl<'a> Permission<'a> {
    fn of(roles: Roles) -> Permission<'a> {
        Permission {
            roles,
            writes: false,
            session: None,
            files: SmallVec::new(),
            released: Vec::new(),
            chunk: None,
        }
    }

    fn reads(file: &'a mut FileId) -> Permission<'a> {
        Permission::of(Roles::CLIENT).and(file)
    }

    fn writes(file: &'a mut FileId) -> Permission<'a> {
        Permission { writes: true, ..Permission::reads(file) }
    }

    fn and(mut self, file: &'a mut FileId) -> Permission<'a> {
        self.files.push(file);
        self
    }

    fn by(self, session: &ClientId) -> Permission<'a> {
        Permission { session: Some(*session), ..self }
    }
}

impl MdsRequest {
    #[rustfmt::skip]
    pub fn permission(&mut self) -> Permission<'_> {
        use MdsRequest as R;
        const CLIENT: Roles = Roles::CLIENT;
        /// Reports on the whole cluster that name no file.
        const STATUS: Roles = Roles::SERVER;
        const ADMIN: Roles = Roles::ADMIN;
        match self {
            // The master resolves the path from the sender's root, and hides the counts of files and chunks.
            R::OpenSession { .. } | R::Resolve { .. } | R::StatFs => Permission::of(CLIENT),
            R::Unreachable { client, .. } | R::Waiting { client, .. } => Permission::of(CLIENT).by(client),
            // The master ignores the files for which the session has no write lease.
            R::Writing { client, .. } | R::InRoom { client, .. } => Permission::of(CLIENT).by(client),
            // The master believes only its own probes.
            R::Overdue { client, .. } => Permission::of(CLIENT).by(client),
            R::KeepAlive { client, .. } | R::CloseSession { client } => Permission::of(CLIENT).by(client),
            // It grants nothing, so the files may be anywhere.
            R::Adopt { client, .. } => Permission::of(CLIENT).by(client),
            R::Release { client, leases } => {
                let released = leases.iter_mut().map(|lease| &mut lease.file).collect();
                Permission { released, ..Permission::of(CLIENT).by(client) }
            }

            R::Lookup { parent: file, .. } | R::ResolveFrom { directory: file, .. } | R::GetAttr { file }
            | R::ReadDir { directory: file, .. } | R::ReadLink { file } | R::GetXattr { file, .. }
            | R::ListXattr { file } | R::Map { file, .. } | R::FileChunks { file }
            | R::RevokeStat { file, .. } | R::ListVolumes { top: file, .. } => Permission::reads(file),
            R::Open { client, file, mode: LeaseMode::Read | LeaseMode::Look, .. }
            | R::Share { client, file, .. } => Permission::reads(file).by(client),
            R::Refresh { chunk, .. } | R::MakeRoom { chunk, .. } => Permission { chunk: Some(*chunk), ..Permission::of(CLIENT) },

            R::Open { client, file, mode: LeaseMode::Write, .. } | R::SetAttr { client, file, .. }
            | R::Create { client, parent: file, .. } | R::Unlink { client, parent: file, .. }
            | R::SetXattr { client, file, .. } | R::RemoveXattr { client, file, .. }
            | R::Extend { client, file, .. } | R::Allocate { client, file, .. } | R::ReturnChunks { client, file, .. }
            | R::Delegate { client, directory: file, .. }
            | R::Enter { client, directory: file, .. } => Permission::writes(file).by(client),
            R::Settle { client, lease } => Permission::writes(&mut lease.file).by(client),
            R::Rename { client, from_parent: from, to_parent: to, .. }
            | R::Clone { client, file: from, parent: to, .. } => Permission::writes(from).and(to).by(client),
            R::Posix(request) => match &mut request.change {
                PosixChange::Link { file: from, parent: to, .. } | PosixChange::ShareChunks { from, to, .. }
                | PosixChange::RenameWhiteout { from_parent: from, to_parent: to, .. } => Permission::writes(from).and(to),
                PosixChange::CreateUnnamed { parent: file, .. } | PosixChange::SetImmutable { file, .. }
                | PosixChange::SetFill { file, .. } => Permission::writes(file),
            }.by(&request.client),
            R::SetPolicy { file, .. } | R::Revoke { file } | R::EndAway { file } => Permission::writes(file),
            R::SetPolicyBelow { directories, .. } => {
                Permission { writes: true, files: directories.iter_mut().collect(), ..Permission::of(CLIENT) }
            }
            R::Usage(request) => match &mut **request {
                // The master leaves out the files that the sender does not see.
                UsageRequest::Report { client, .. } | UsageRequest::Account { client, .. } => Permission::of(CLIENT).by(client),
                UsageRequest::Spaces { .. } => Permission::of(CLIENT),
                UsageRequest::Records(query) => Permission::reads(&mut query.top),
                UsageRequest::Space { file } => Permission::reads(file),
                UsageRequest::BusiestFiles => Permission::of(ADMIN),
            },
            R::Properties(request) => match &mut **request {
                PropertyRequest::Get { file } => Permission::reads(file),
                PropertyRequest::Set { file, .. } => Permission::writes(file),
            },

            R::Snapshot(request) => match &mut **request {
                SnapshotRequest::List { file } | SnapshotRequest::Unshared { root: file, .. }
                | SnapshotRequest::Lineage { file, .. } | SnapshotRequest::ListBelow { top: file, .. } => Permission::reads(file),
                SnapshotRequest::Origins { files } => Permission { files: files.iter_mut().collect(), ..Permission::of(CLIENT) },
                SnapshotRequest::Create { file, source, .. } => Permission::writes(file).and(source),
                SnapshotRequest::Rollback { client, file, to } => Permission::writes(file).and(to).by(client),
                SnapshotRequest::Delete { client, file, .. } | SnapshotRequest::Trash { client, file, .. } => Permission::writes(file).by(client),
            },
            R::Trash(request) => match &mut **request {
                TrashRequest::Totals => Permission::of(STATUS),
                TrashRequest::List { root, .. } => Permission::reads(root),
                TrashRequest::Restore(entries) => {
                    let files = entries.iter_mut().flat_map(|entry| [&mut entry.file, &mut entry.directory]).collect();
                    Permission { writes: true, files, ..Permission::of(CLIENT) }
                }
                TrashRequest::Purge(files) => {
                    Permission { writes: true, files: files.iter_mut().collect(), ..Permission::of(CLIENT) }
                }
            },
            R::Locks(request) => match &mut **request {
                LockRequest::Set { client, file, holding } => {
                    let writes = holding.strongest() == Some(LockKind::Exclusive);
                    Permission { writes, ..Permission::reads(file).by(client) }
                }
                LockRequest::Test { client, file, .. } => Permission::reads(file).by(client),
                LockRequest::Drop { client, file } => Permission { released: vec![file], ..Permission::of(CLIENT).by(client) },
            },
            R::Owner(request) => match request.action {
                OwnerAction::Get => Permission::reads(&mut request.file),
                OwnerAction::Withdraw | OwnerAction::Unchanged(_) => {
                    Permission { released: vec![&mut request.file], ..Permission::of(CLIENT) }
                }
                OwnerAction::Join | OwnerAction::Take(_) | OwnerAction::Confirm { .. } | OwnerAction::Offer
                | OwnerAction::StandBy(_) | OwnerAction::StandByAsTarget(_) | OwnerAction::Arrive
                | OwnerAction::Inherit(_) => Permission::writes(&mut request.file),
            }.by(&request.client),

            R::Mirror(request) => match &mut **request {
                MirrorRequest::List { directory } => Permission::reads(directory),
                MirrorRequest::Hold { client, root, .. } => Permission::reads(root).by(client),
                MirrorRequest::Set { client, directory, contents, .. } => {
                    contents.iter_mut().fold(Permission::writes(directory), Permission::and).by(client)
                }
                MirrorRequest::Keep { client, file, .. } => Permission::writes(file).by(client),
                MirrorRequest::SetConflict { client, directory, .. } => Permission::writes(directory).by(client),
                MirrorRequest::Stage { client, parent, like, .. } => Permission::writes(parent).and(like).by(client),
                MirrorRequest::Discard { client, parent, .. } => Permission::writes(parent).by(client),
            },

            R::Hosts(request) => match &mut **request {
                // Only administrators are told paths.
                HostRequest::MayStop { .. } => Permission::of(STATUS),
                HostRequest::Services { .. } | HostRequest::SetMdsAddress { .. } | HostRequest::MdsNodes => Permission::of(ADMIN),
                // A node with such a role can already name any address as that of its server.
                HostRequest::ConnectBack { .. } => Permission::of(Roles::CS.with(Roles::MDS)),
                HostRequest::Sites { .. } => Permission::of(STATUS.with(Roles::FENCE)),
                HostRequest::MetricsPort { client, .. } => Permission::of(CLIENT).by(client),
                HostRequest::ReplicaWrites => Permission::of(STATUS),
                HostRequest::SetWitness { .. } => Permission::of(ADMIN),
                HostRequest::SetExport { file, .. } => Permission::writes(file),
                HostRequest::Unserved { file } => Permission::reads(file),
            },

            R::Fences(request) => Permission::of(match **request {
                FenceRequest::Fence { .. } | FenceRequest::Unfence { .. } | FenceRequest::UnfenceUnlessGuests { .. } => Roles::FENCE,
                FenceRequest::List => STATUS.with(Roles::FENCE),
                FenceRequest::Declare { .. } => Roles::EVERY,
            }),

            R::Audit(request) => Permission::of(match **request {
                AuditRequest::Declare(_) => Roles::EVERY,
                // The master leaves out what the sender does not see.
                AuditRequest::List(_) => CLIENT,
            }),

            R::Marks(request) => match &mut **request {
                MarkRequest::List { top, .. } => Permission::reads(top),
                // With a mark, a tenant could keep its files out of the administrator's backups and mirrors.
                MarkRequest::SetSalvaged { .. } => Permission::of(ADMIN),
                MarkRequest::Accept { files } => Permission { writes: true, files: files.iter_mut().collect(), ..Permission::of(CLIENT) },
            },

            R::Keys(request) => match &mut **request {
                KeyRequest::Get { file } => Permission::reads(file),
                // The master leaves out the files that the sender does not see.
                KeyRequest::Users { .. } => Permission::of(CLIENT),
                KeyRequest::Rewrap(records) => {
                    Permission { writes: true, files: records.iter_mut().map(|(file, _)| file).collect(), ..Permission::of(CLIENT) }
                }
            },

            R::Volumes(request) => match &mut **request {
                // The master leaves out the files that the sender does not see.
                VolumeRequest::Report { client, .. } | VolumeRequest::Quarantined { client, .. } => Permission::of(CLIENT).by(client),
                VolumeRequest::Guests(_) => Permission::of(CLIENT),
                VolumeRequest::LostOn { file } => Permission::reads(file),
                VolumeRequest::List { top, .. } | VolumeRequest::Records { top, .. } => Permission::reads(top),
                VolumeRequest::Grow { file, .. } => Permission::writes(file),
                VolumeRequest::Change { client, file, change } => {
                    let is_of_reader = *client != ClientId(0) && change.record().is_some_and(|record| record.is_read_only);
                    Permission { writes: !is_of_reader, ..Permission::reads(file).by(client) }
                }
            },

            R::Coding(request) => match &mut **request {
                CodingRequest::Encode { file } => Permission::writes(file),
                CodingRequest::Progress { file } | CodingRequest::Unshared { root: file, .. } => Permission::reads(file),
                CodingRequest::Failures { file } | CodingRequest::AtRest { file, .. } => Permission::reads(file),
                CodingRequest::Stat | CodingRequest::Encodings | CodingRequest::Cost => Permission::of(STATUS),
                CodingRequest::Chunks(_) | CodingRequest::Verify { .. } => Permission::of(ADMIN),
            },

            R::Renew => Permission::of(Roles::EVERY),
            // So a token never adds a right.
            R::UseToken { .. } => Permission::of(ADMIN),
            R::Rights(request) => Permission::of(match **request {
                RightsRequest::Own => Roles::EVERY,
                RightsRequest::List | RightsRequest::Tokens | RightsRequest::Change(_) => ADMIN,
            }),
            R::NewCs { .. } => Permission::of(Roles::CS),
            R::AddMds { .. } => Permission::of(Roles::MDS),
            R::ClusterStat | R::ListServices | R::GetConfig | R::GetLicense | R::Versions | R::Health | R::Overview
            | R::ArchiveStat | R::Drives { .. } | R::RemovalStat { .. } | R::MayRemoveMds { .. } => Permission::of(STATUS),

            // These name files anywhere in the cluster.
            R::WhatIf(_) | R::Salvage(_) => Permission::of(ADMIN),
            R::DrainsFit { .. } => Permission::of(ADMIN),
            R::Events { .. } | R::ListChunks { .. } | R::Explain { .. } | R::MayRemoveCs { .. } => Permission::of(ADMIN),
            R::ReportBadReplica { .. } | R::RemoveMds { .. } | R::SetConfig { .. } | R::RemoveCs { .. }
            | R::CancelRemoval { .. } | R::SetPassword(_) | R::ChangeKey(_) | R::NewAuthority | R::ListNodes
            | R::TakeOut { .. } | R::LoadLicense { .. } | R::Finalize { .. } => Permission::of(ADMIN),
            R::Maintenance(_) => Permission::of(ADMIN),
            R::Backup { .. } | R::BackedUp { .. } | R::Recovery { .. } | R::FinishRecovery => Permission::of(ADMIN),
            // Only for a host that has just proved the password or a token, and is no node yet.
            R::AddNode(_) => Permission::of(Roles::NONE),
        }
    }
}
