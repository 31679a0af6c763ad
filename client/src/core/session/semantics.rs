//! What a kind of request to the MDS means for repeating it, and for giving it up.

use wire::mds_api::{LockRequest, MdsRequest, NameChange, VolumeRequest};
use wire::usage::UsageRequest;
use wire::{ClientId, FileId};

/// For a request that reports what was already done, or asks for a lease, which an open file needs: the files and the
/// directory that it is about.
pub fn must_arrive(request: &MdsRequest) -> Option<Vec<FileId>> {
    let made = |change: &NameChange| match change {
        NameChange::Add(new) => Some(new.lease.file),
        NameChange::Remove { .. } => None,
    };
    match request {
        MdsRequest::Open { file, .. } => Some(vec![*file]),
        MdsRequest::Owner(request) if request.action == wire::mds_api::OwnerAction::Withdraw => {
            Some(vec![request.file])
        }
        MdsRequest::Locks(request) => match **request {
            LockRequest::Set { file, .. } | LockRequest::Drop { file, .. } => Some(vec![file]),
            LockRequest::Test { .. } => None,
        },
        MdsRequest::Release { leases, .. } => Some(leases.iter().map(|lease| lease.file).collect()),
        MdsRequest::Enter { directory, changes, .. } => {
            Some(changes.iter().filter_map(made).chain([*directory]).collect())
        }
        _ => None,
    }
}

/// Whether its answer may bring leases of files that the client knows nothing of before.
pub fn grants_leases(request: &MdsRequest) -> bool {
    matches!(request, MdsRequest::Create { open: true, .. } | MdsRequest::Delegate { .. })
        || matches!(request, MdsRequest::Posix(posix) if matches!(posix.change, wire::mds_api::PosixChange::CreateUnnamed { .. }))
}

/// Whether the request, done late or again, could undo what others have done since.
pub fn may_undo(request: &MdsRequest) -> bool {
    use MdsRequest as R;
    match request {
        R::Unlink { .. } | R::Rename { .. } | R::SetXattr { .. } | R::RemoveXattr { .. } => true,
        R::Snapshot(request) => matches!(**request, wire::mds_api::SnapshotRequest::Rollback { .. }),
        R::Posix(posix) => posix.change.is_about_names(),
        R::SetAttr { change, .. } => change.mode.is_some() || change.uid.is_some() || change.gid.is_some(),
        _ => false,
    }
}
/// Writes the session into a request that names its client.
pub fn set_client(request: &mut MdsRequest, to: ClientId) {
    if let Some(client) = client_field(request) {
        *client = to;
    }
}

pub fn names_client(request: &MdsRequest) -> bool {
    client_field(&mut request.clone()).is_some()
}

fn client_field(request: &mut MdsRequest) -> Option<&mut ClientId> {
    use MdsRequest as R;
    match request {
        R::Posix(posix) => Some(&mut posix.client),
        R::KeepAlive { client, .. }
        | R::CloseSession { client }
        | R::Adopt { client, .. }
        | R::SetAttr { client, .. }
        | R::Create { client, .. }
        | R::Clone { client, .. }
        | R::Unlink { client, .. }
        | R::Rename { client, .. }
        | R::SetXattr { client, .. }
        | R::RemoveXattr { client, .. }
        | R::Open { client, .. }
        | R::Release { client, .. }
        | R::Delegate { client, .. }
        | R::Enter { client, .. }
        | R::Extend { client, .. }
        | R::Settle { client, .. }
        | R::Share { client, .. }
        | R::ReturnChunks { client, .. }
        | R::Allocate { client, .. } => Some(client),
        R::Snapshot(request) => request.client_mut(),
        R::Locks(request) => Some(request.client()),
        R::Owner(request) => Some(&mut request.client),
        R::Mirror(request) => request.client_mut(),
        R::Usage(request) => match &mut **request {
            UsageRequest::Account { client, .. } => Some(client),
            _ => None,
        },
        R::Volumes(request) => match &mut **request {
            VolumeRequest::Report { client, .. }
            | VolumeRequest::Quarantined { client, .. }
            | VolumeRequest::Change { client, .. } => Some(client),
            VolumeRequest::List { .. }
            | VolumeRequest::Records { .. }
            | VolumeRequest::Grow { .. }
            | VolumeRequest::Guests(_)
            | VolumeRequest::LostOn { .. } => None,
        },
        _ => None,
    }
}

/// Whether a request that is carried out twice fails or does something else the second time.
pub fn is_once_only(request: &MdsRequest) -> bool {
    use MdsRequest as R;
    match request {
        R::Create { .. } | R::Unlink { .. } | R::Rename { .. } => true,
        R::SetXattr { .. } | R::RemoveXattr { .. } => true,
        R::Usage(request) => matches!(**request, UsageRequest::Account { .. }),
        R::Posix(posix) => posix.change.is_about_names(),
        _ => false,
    }
}

/// Whether the master may remember its answer.
pub fn is_change(request: &mut MdsRequest) -> bool {
    let is_report =
        matches!(request, MdsRequest::Volumes(request) if matches!(**request, VolumeRequest::Report { .. }));
    !is_report && client_field(request).is_some()
}

/// Whether a change has the same effect if the master has forgotten its answer, and carries it out again.
pub fn is_idempotent(request: &MdsRequest) -> bool {
    use MdsRequest as R;
    match request {
        R::Enter { .. } => false,
        R::Allocate { .. } | R::Extend { .. } | R::Settle { .. } | R::Share { .. } | R::Locks(_) => true,
        _ => must_arrive(request).is_some(),
    }
}
