//! Keeps a snapshot from being deleted while it is sent (docs/internals/transfer.md).

use crate::master::clients::sessions::Sessions;
use crate::state::{Refusal, State, queries};
use wire::mds_api::SnapshotRequest;
use wire::{ClientId, FileId, Status};

/// The session of a sender that was killed lasts until its timeout, but its hold ends with its connection.
pub fn holders<'a>(root: FileId, sessions: &'a Sessions, state: &'a State) -> impl Iterator<Item = ClientId> {
    queries::holders_of_snapshot(state.namespace(), state.leases(), root)
        .filter(|client| !sessions.has_left(*client))
}

/// Refuses to delete a snapshot that another session holds.
pub fn check(request: &SnapshotRequest, sessions: &Sessions, state: &State) -> Result<(), Refusal> {
    let (&SnapshotRequest::Delete { client, file, id } | &SnapshotRequest::Trash { client, file, id }) =
        request
    else {
        return Ok(());
    };
    let Some(taken) = state.snapshots().of(file).iter().find(|taken| taken.id == id.0) else { return Ok(()) };
    let Some(holder) = holders(taken.root, sessions, state).find(|holder| *holder != client) else {
        return Ok(());
    };
    let (name, host) = (&taken.name, state.leases().host_of(holder).unwrap_or("a host"));
    let detail =
        format!("snapshot '{name}' is being sent by {host} (client {holder}): wait, or stop that command");
    Err(Refusal { status: Status::FileBusy, detail })
}
