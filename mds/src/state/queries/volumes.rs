//! Which files the cluster protects as volumes, and whose writing keeps one in its place (docs/internals/trash.md).
//!
//! A file is *declared* a volume by [`VOLUME_XATTR`]. Lists and accounting also count files that only look like one
//! ([`is_volume`]), but any program may have made those, and expects them to behave as POSIX says.

use super::files::path_below;
use super::leases::{leases_within, reserved_within};
use super::owners::first_standby;
use crate::state::State;
use crate::state::answer::{Refusal, refuse};
use crate::state::command::Op;
use crate::state::leases::Leases;
use crate::state::namespace::{Body, Namespace};
use crate::state::ops::check_allowed;
use wire::mds_api::{
    CLONE_ORIGIN_XATTR, Holding, MIN_VOLUME_BYTES, MdsRequest, NameChange, RangeLock, VOLUME_XATTR, is_volume,
};
use wire::{ClientId, FileId, ROOT, Status};

/// A property of the root: the first file that was made when all programs declared their volumes. A new cluster has none.
pub(in crate::state) const DECLARED_FROM: &str = "volumes-declared-from";

pub(in crate::state) fn is_declared(namespace: &Namespace, file: FileId) -> bool {
    [VOLUME_XATTR, CLONE_ORIGIN_XATTR].iter().any(|xattr| namespace.has_xattr(file, xattr))
}

pub(in crate::state) fn has_qemus_write_lock(holding: &Holding) -> bool {
    matches!(holding, Holding::Locks(locks) if locks.iter().any(RangeLock::is_qemus_write_lock))
}

/// Whether a file is a volume with contents that the trash should keep. One from before [`DECLARED_FROM`] is judged by its
/// looks: to keep a file by mistake costs only space.
pub(in crate::state) fn is_worth_keeping(
    namespace: &Namespace,
    file: FileId,
    name: impl FnOnce() -> String,
) -> bool {
    let Some(&Body::File { size_bytes: size_bytes @ 1.., .. }) = namespace.get(file).map(|inode| &inode.body)
    else {
        return false;
    };
    let is_older = || namespace.property_number(ROOT, DECLARED_FROM).is_some_and(|first| file.0 < first);
    // Finding the name may take a search of the directory.
    is_declared(namespace, file)
        || size_bytes >= MIN_VOLUME_BYTES && is_older() && is_volume(&name(), size_bytes, |_| false)
}

/// The session that writes to a volume, or keeps it for a guest. A writer whose lease was revoked does not count.
fn writer_of_volume(namespace: &Namespace, leases: &Leases, file: FileId) -> Option<ClientId> {
    let mut holders = namespace.leases_of_file(file).iter().map(|lease| lease.client);
    let writer = holders.find(|client| leases.writes(namespace, *client, file));
    // QEMU may have taken its lock before locks declared a volume.
    let is_locked =
        || leases.holdings().holders(file).iter().any(|holder| has_qemus_write_lock(&holder.holding));
    writer
        .or_else(|| leases.reserved_by(file))
        .or_else(|| first_standby(leases, file))
        .filter(|_| namespace.rules().protects_volumes() && (is_declared(namespace, file) || is_locked()))
}

fn refuse_for_writer(leases: &Leases, writer: ClientId, name: &str) -> Result<(), Refusal> {
    let host = leases.host_of(writer).unwrap_or("a host");
    let detail =
        format!("{name} is a volume that is in use on {host} (client {writer}): stop its guest first");
    refuse(Status::FileBusy, detail)
}

fn writer_against_removal(namespace: &Namespace, leases: &Leases, file: FileId) -> Option<ClientId> {
    writer_of_volume(namespace, leases, file).filter(|_| !namespace.is_linked(file))
}

/// Refuses to take the last name of a volume that has a writer.
pub(super) fn check_not_written(
    namespace: &Namespace,
    leases: &Leases,
    file: FileId,
    name: &str,
) -> Result<(), Refusal> {
    let writer = writer_against_removal(namespace, leases, file);
    writer.map_or(Ok(()), |writer| refuse_for_writer(leases, writer, &format!("'{name}'")))
}

/// A volume that the request would remove or replace, if it had no writer.
pub fn written_volume_removed_by(state: &State, request: &MdsRequest) -> Option<FileId> {
    let written = |parent: &FileId, name: &str| {
        let file = state.namespace().entry(*parent, name).ok()??;
        writer_against_removal(state.namespace(), state.leases(), file).map(|_| file)
    };
    match request {
        MdsRequest::Unlink { parent, name, directory: false, .. }
        | MdsRequest::Rename {
            to_parent: parent, to_name: name, no_replace: false, exchange: false, ..
        } => written(parent, name),
        MdsRequest::Enter { directory, changes, .. } => changes.iter().find_map(|change| match change {
            NameChange::Remove { name } => written(directory, name),
            NameChange::Add(_) => None,
        }),
        MdsRequest::Posix(posix) => written_volume_removed_by(state, &posix.change.as_rename(posix.client)?),
        _ => None,
    }
}

/// `mv` answers `EXDEV` by copying, and the copy of a volume would lack what its guest writes from then on. Returns such a
/// volume in what a rename moves, and the refusal that keeps `mv` from copying. `verdict`: what the sender's rights say.
pub fn written_volume_copied_after(
    state: &State,
    request: &MdsRequest,
    verdict: &Result<(), Refusal>,
) -> Option<(FileId, Refusal)> {
    let (namespace, leases) = (state.namespace(), state.leases());
    let MdsRequest::Rename { from_parent, from_name, to_parent, exchange: false, .. } = request else {
        return None;
    };
    let status = match verdict {
        Ok(()) if from_parent == to_parent => return None,
        Ok(()) => {
            let (client, rename) = Op::from_request(request)?;
            check_allowed(namespace, leases, client, &rename).err()?.status
        }
        Err(refusal) => refusal.status,
    };
    let top = namespace.entry(*from_parent, from_name).ok()?.filter(|_| status == Status::CrossDevice)?;
    let leased = leases_within(namespace, leases, state.snapshots(), top).into_iter().map(|(file, _)| file);
    let reserved = reserved_within(namespace, leases, state.snapshots(), top).map(|(file, _)| file);
    let (file, writer) =
        leased.chain(reserved).find_map(|file| Some((file, writer_of_volume(namespace, leases, file)?)))?;
    Some((file, refuse_for_writer(leases, writer, &path_below(namespace, file, top)).err()?))
}
