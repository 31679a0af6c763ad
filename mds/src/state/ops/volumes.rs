//! Declares the images that QEMU writes to as volumes, and keeps new writers from deleted ones (docs/internals/trash.md).

use crate::state::answer::{Refusal, refuse};
use crate::state::leases::Leases;
use crate::state::namespace::Namespace;
use crate::state::queries::{DECLARED_FROM, check_not_mirror_copy, is_declared};
use crate::state::snapshots::Snapshots;
use wire::mds_api::{FileKind, VOLUME_XATTR};
use wire::{ClientId, FileId, ROOT, Status};

/// QEMU has taken its write lock in the file. The file's times stay, because no program has changed it.
pub(super) fn declare_locked(namespace: &mut Namespace, snapshots: &Snapshots, file: FileId) {
    let may_change = namespace.rules().protects_volumes()
        && !is_declared(namespace, file)
        && !snapshots.is_frozen(file)
        && check_not_mirror_copy(namespace, file).is_ok();
    let Some(inode) = may_change.then(|| namespace.get_mut(file)).flatten() else { return };
    if inode.kind() != FileKind::File {
        return;
    }
    inode.change_extras(|extras| extras.xattrs.insert(VOLUME_XATTR.into(), b"1".into()));
    // A client removes names without asking in a delegated directory, and takes none whose ctime is new to it.
    for directory in namespace.directories_of(file).collect::<Vec<_>>() {
        namespace.get_mut(directory).expect("it has a name of the file").changed(i64::MIN);
    }
}

/// Refuses a volume in the trash to a writer that knows it by its id, and does not have it open. What that wrote would expire.
pub(super) fn check_not_deleted(
    namespace: &Namespace,
    leases: &Leases,
    client: ClientId,
    file: FileId,
) -> Result<(), Refusal> {
    let is_deleted = namespace.rules().protects_volumes()
        && namespace.trash().contains(file)
        && (is_declared(namespace, file) || namespace.is_outside_quota(file));
    let is_open = || {
        namespace.leases_of_file(file).iter().any(|lease| lease.client == client)
            || leases.holdings().has_holding(client, file)
    };
    match is_deleted && !is_open() {
        true => refuse(Status::NotFound, "the volume was deleted: see 'pstorage trash list'"),
        false => Ok(()),
    }
}

/// All programs declare their volumes from now on.
pub(super) fn begin_declaring(namespace: &mut Namespace) {
    if namespace.file_count() > 1 {
        let first = namespace.next_id().0.to_string();
        namespace.properties_mut().set(ROOT, DECLARED_FROM, Some(&first));
    }
}
