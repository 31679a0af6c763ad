//! Keeps the properties and flags of files for the rollback that brings them back (docs/internals/snapshots.md).
//!
//! A rollback does not undo `set-attr`, so a file returns with the values that it had last. Those of the snapshot's time
//! would let a tenant shed a later limit. Only a schedule and the immutable flag are saved at that time, because they have
//! to be lifted before a file can be removed.
//!
//! Invariant: a frozen inode has rows of [`Saved::AtDeletion`] only while its counterpart is deleted.

use super::immutable::set_immutable;
use super::tenants::impose;
use crate::state::answer::{Refusal, refuse};
use crate::state::leases::Leases;
use crate::state::namespace::{Namespace, Saved};
use crate::state::queries::{
    RATES, administrators_property, is_live_within, marker, path_below, restraints_of,
};
use crate::state::snapshots::{Merge, NewRollback, Pair, Snapshots};
use wire::property::{KNOWN, known};
use wire::schedule::SNAPSHOT_SCHEDULE;
use wire::{ClientId, FileId, Status};

const IMMUTABLE: &str = "immutable";

/// A file's own value of a property.
struct Value {
    text: String,
    is_tenants: bool,
}

fn read(namespace: &Namespace, file: FileId, row: &str) -> Option<Value> {
    let text = namespace.properties().own(file, row)?.into();
    Some(Value { text, is_tenants: administrators_property(namespace, file, row).is_none() })
}

fn write(namespace: &mut Namespace, file: FileId, row: &str, value: Option<&Value>) {
    let properties = namespace.properties_mut();
    properties.set(file, row, value.map(|value| &*value.text));
    properties.set(file, &marker(row), value.filter(|value| value.is_tenants).map(|_| ""));
}

pub(super) fn save_at_snapshot(namespace: &mut Namespace, file: FileId, frozen: FileId) {
    if !namespace.rules().saves_attributes() {
        return;
    }
    if let Some(schedule) = read(namespace, file, SNAPSHOT_SCHEDULE) {
        write(namespace, frozen, &Saved::AtSnapshot.row(SNAPSHOT_SCHEDULE), Some(&schedule));
    }
    if namespace.is_immutable(file) {
        namespace.properties_mut().set(frozen, &Saved::AtSnapshot.row(IMMUTABLE), Some(""));
    }
}

/// The file's inode is about to go.
pub(super) fn save_at_deletion(namespace: &mut Namespace, snapshots: &Snapshots, file: FileId) {
    if !namespace.rules().saves_attributes() {
        return;
    }
    let policy = namespace.get(file).expect("it is yet to be removed").policy;
    let has_properties = namespace.properties().has_any(file);
    for frozen in snapshots.frozen_of(file) {
        // The snapshot's data has followed this policy, and must not return to a tier that was emptied since.
        if snapshots.origin_of(frozen) == Some(file)
            && namespace.get(frozen).is_some_and(|inode| inode.policy != policy)
        {
            namespace.get_mut(frozen).expect("seen above").policy = policy;
        }
        if has_properties && snapshots.counterpart_of(frozen) == Some(file) {
            for known in KNOWN {
                if let Some(value) = read(namespace, file, known.name) {
                    write(namespace, frozen, &Saved::AtDeletion.row(known.name), Some(&value));
                }
            }
        }
    }
}

/// Whether a tree returns to its own past. Clones of trees, streams and mirrors roll back too, and take no attributes along.
pub(super) fn restores_attributes(
    namespace: &Namespace,
    snapshots: &Snapshots,
    rollback: &NewRollback,
) -> bool {
    namespace.rules().saves_attributes()
        && rollback.mirror.is_none()
        && snapshots.counterpart_of(rollback.to) == Some(rollback.file)
}

/// Gives a file the attributes of the one whose place it takes under this name. Unless it is new, its own values stay.
/// Returns the work done.
pub(super) fn restore_attributes(
    namespace: &mut Namespace,
    leases: &Leases,
    snapshots: &mut Snapshots,
    merge: &Merge,
    (file, frozen): Pair,
    name: &str,
    is_new: bool,
) -> usize {
    let Some(former) = snapshots.counterpart_of(frozen).filter(|former| *former != file) else { return 0 };
    let is_by_tenant = merge.rollback().is_by_tenant;
    let is_deleted = !namespace.contains(former);
    // A limit that the administrator has raised for one disk must not pass to a second one.
    let only_tightens = is_by_tenant && !is_deleted;
    let has_properties = [file, frozen, former].iter().any(|of| namespace.properties().has_any(*of));
    for property in KNOWN.iter().filter(|_| has_properties).map(|known| known.name) {
        let is_rate = RATES.iter().any(|(limit, burst)| *limit == property || *burst == Some(property));
        if is_rate && only_tightens || !is_new && administrators_property(namespace, file, property).is_some()
        {
            continue;
        }
        let value = last_value(namespace, (former, frozen), property, is_by_tenant);
        let has_own = namespace.properties().own(file, property).is_some();
        if is_new || value.as_ref().is_some_and(|value| !has_own || !value.is_tenants) {
            write(namespace, file, property, value.as_ref());
        }
    }
    if only_tightens {
        impose(namespace, file, restraints_of(namespace, former));
    }
    if namespace.properties().own(frozen, &Saved::AtSnapshot.row(IMMUTABLE)).is_some() {
        // Only a writer refuses it, and a tree that is being rolled back has none.
        let _ = set_immutable(namespace, leases, ClientId(0), file, true, merge.now());
    }

    let all: Vec<FileId> = snapshots.frozen_of(former).collect();
    for &other in &all {
        // A tenant gets a deleted file's limits back once, even if other snapshots have it under other names.
        let follows = other == frozen
            || is_by_tenant && is_deleted
            || is_in_place_of(namespace, snapshots, other, file, name);
        if follows && snapshots.counterpart_of(other) == Some(former) {
            snapshots.set_counterpart(other, file);
            forget_deletion(namespace, other);
        }
    }
    all.len()
}

fn last_value(
    namespace: &Namespace,
    (former, frozen): Pair,
    property: &str,
    is_by_tenant: bool,
) -> Option<Value> {
    let last = read(namespace, former, property)
        .or_else(|| read(namespace, frozen, &Saved::AtDeletion.row(property)));
    last.or_else(|| {
        let lifted = read(namespace, frozen, &Saved::AtSnapshot.row(property))?;
        // If a tenant revives a schedule, the snapshots count towards its quota.
        Some(Value { is_tenants: lifted.is_tenants || is_by_tenant, ..lifted })
    })
}

/// Whether a frozen inode has the file's name, in a snapshot of a directory above the file.
fn is_in_place_of(
    namespace: &Namespace,
    snapshots: &Snapshots,
    frozen: FileId,
    file: FileId,
    name: &str,
) -> bool {
    let has_name =
        |directory| namespace.is_directory(directory) && namespace.entry(directory, name) == Ok(Some(frozen));
    let owner = namespace.upwards(frozen).find(|above| !snapshots.is_frozen(*above));
    namespace.directories_of(frozen).any(has_name)
        && owner.is_some_and(|owner| namespace.lies_in(file, owner))
}

fn forget_deletion(namespace: &mut Namespace, frozen: FileId) {
    if namespace.properties().has_any(frozen) {
        for known in KNOWN {
            write(namespace, frozen, &Saved::AtDeletion.row(known.name), None);
        }
    }
}

/// As with `rmdir`, a tenant must not get rid of a directory that binds it, and then create it anew.
pub(super) fn check_keeps_restraints(
    namespace: &Namespace,
    snapshots: &Snapshots,
    merge: &Merge,
) -> Result<(), Refusal> {
    let rollback = merge.rollback();
    if !rollback.is_by_tenant || !namespace.rules().saves_attributes() {
        return Ok(());
    }
    let returns = |directory| {
        restores_attributes(namespace, snapshots, rollback)
            && snapshots.frozen_of(directory).any(|frozen| {
                snapshots.counterpart_of(frozen) == Some(directory) && namespace.lies_in(frozen, rollback.to)
            })
    };
    let lost = namespace.properties().rows_from(FileId(0), "").find(|&(file, name, _)| {
        known(name).is_some_and(|known| known.restrains || known.is_inherited)
            && namespace.is_directory(file)
            && is_live_within(namespace, snapshots, file, rollback.file)
            && administrators_property(namespace, file, name).is_some()
            && merge.kept_as(file).is_none()
            && !returns(file)
    });
    let Some((directory, name, _)) = lost else { return Ok(()) };
    let path = path_below(namespace, directory, rollback.file);
    let why = format!(
        "the rollback would remove {path}, on which the administrator has set {name}: move it away, or ask the administrator"
    );
    refuse(Status::Denied, why)
}
