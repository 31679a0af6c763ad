//! Changes of attributes. The values of extended attributes may be secrets, and are left out.

use super::attachments;
use crate::state::audit::Author;
use crate::state::audit::change::{Change, Place};
use crate::state::namespace::MARK_XATTR;
use crate::state::{SetProperty, State, queries};
use wire::FileId;
use wire::attribute::Attribute;
use wire::encryption::{ENCRYPTION_KEY, KEY_XATTR, KeyRecord};
use wire::mds_api::{AuditEntry, CLONE_ORIGIN_XATTR, VOLUME_XATTR, lies_below};
use wire::property::{BACKUP_FAULTS, LAST_BACKUP, NONE};

/// The records among which a step of `set-attr -R` looks for its first step.
const RECENT_RECORDS: usize = 64;

const SET_BELOW: &str = "set-attr-below";

fn set(state: &State, file: FileId, name: &str, old: impl ToString, new: impl ToString) -> Change {
    Change::on(state, "set-attr", file).named(name).was(old).becomes(new)
}

fn set_below(place: Place, name: &str, value: &str) -> Change {
    Change::at(SET_BELOW, place).named(name).becomes(value).recursive(true)
}

pub(super) fn immutable(state: &State, file: FileId, new: bool) -> Option<Change> {
    let old = state.namespace().is_immutable(file);
    (old != new).then(|| set(state, file, "immutable", old, new))
}

pub(super) fn xattr(
    state: &State,
    file: FileId,
    name: &str,
    value: Option<&Vec<u8>>,
    is_of_session: bool,
) -> Option<Change> {
    let old = state.namespace().get(file).and_then(|inode| inode.xattr(name));
    let on = |action| Change::on(state, action, file);
    Some(match (name, value) {
        (KEY_XATTR, _) => {
            let [old, new] = [old, value].map(|record| record.map_or(NONE.into(), |record| key_name(record)));
            set(state, file, ENCRYPTION_KEY, old, new)
        }
        (MARK_XATTR, Some(_)) => on("mark"),
        (MARK_XATTR, None) => on("accept"),
        // They are part of a creation. Without them a file may be deleted unrecorded.
        (VOLUME_XATTR | CLONE_ORIGIN_XATTR, Some(_)) => return None,
        (VOLUME_XATTR | CLONE_ORIGIN_XATTR, None) => on("remove-xattr").named(name),
        _ if is_of_session => return attachments::of_xattr(state, file, name, [old, value]),
        (_, Some(_)) => on("set-xattr").named(name),
        (_, None) => on("remove-xattr").named(name),
    })
}

pub(super) fn rewrap(state: &State, records: &[(FileId, Vec<u8>)]) -> Option<Change> {
    let top = common_directory(state, records.iter().map(|(file, _)| *file))?;
    Some(Change::on(state, "rotate-file-keys", top).named(key_name(&records[0].1)))
}

pub(super) fn policy(
    state: &State,
    file: FileId,
    name: &str,
    value: &str,
    is_recursive: bool,
) -> Vec<Change> {
    let Some(inode) = state.namespace().get(file) else { return Vec::new() };
    let Ok(attribute) = Attribute::parse(name, value) else { return Vec::new() };
    let before = state.namespace().with_default(inode.policy);
    let mut changed = before;
    changed.set(attribute);
    let [old, new] = match attribute {
        Attribute::ChunkBytes(bytes) => [inode.chunk_bytes, bytes].map(|bytes| bytes.to_string()),
        Attribute::Replicas { .. } => {
            [before, changed].map(|policy| format!("{}:{}", policy.normal, policy.minimum))
        }
        Attribute::Tier(_) => [before, changed].map(|policy| policy.tier.to_string()),
        Attribute::FailureDomain(_) => [before, changed].map(|policy| policy.domain.to_string()),
        Attribute::PerDomain(_) => [before, changed].map(|policy| policy.per_domain_text()),
    };
    let own = (old != new).then(|| set(state, file, name, old, new));
    own.into_iter().chain(is_recursive.then(|| set_below(Place::of(state, file), name, value))).collect()
}

/// A large tree takes thousands of steps, of which the first one is recorded.
pub(super) fn policy_below(
    state: &State,
    by: &Author,
    directories: &[FileId],
    after: &str,
    name: &str,
    value: &str,
) -> Option<Change> {
    let place = Place::of(state, common_directory(state, directories.iter().copied())?);
    let may_be_first = directories.len() == 1 && after.is_empty();
    let mut recent = state.audit.records.values().rev().take(RECENT_RECORDS);
    let earlier = recent.find(|record| record.entry.name.as_deref() == Some(name));
    let goes_on = earlier.is_some_and(|record| {
        let AuditEntry { action, author, new, path, .. } = &record.entry;
        let is_same = action == SET_BELOW && *author == by.shown && new.as_deref() == Some(value);
        let is_again = may_be_first && path.as_ref() == Some(&place.path);
        is_same && !is_again && record.paths()[0].is_some_and(|above| lies_below(&place.path, above))
    });
    (!goes_on).then(|| set_below(place, name, value))
}

pub(super) fn property(
    state: &State,
    &SetProperty { file, ref name, ref value, recursive }: &SetProperty,
) -> Vec<Change> {
    // Each backup sets the first two. The others follow from a change that is recorded: of replicas, an attachment or a target.
    if [LAST_BACKUP, BACKUP_FAULTS, health::UNCONFIRMED_REPLICAS].contains(&name.as_str())
        || queries::is_export_row(name)
    {
        return Vec::new();
    }
    let namespace = state.namespace();
    let is_inherited = wire::property::known(name).is_some_and(|known| known.is_inherited);
    let is_directory = namespace.is_directory(file);
    let own = namespace.properties().own(file, name);
    let new = value.as_deref().unwrap_or(NONE);
    let change = (own != value.as_deref()).then(|| {
        let old = match (own, namespace.property(file, name)) {
            (None, Some((_, above))) if is_inherited => format!("{above} (inherited)"),
            _ => own.unwrap_or(NONE).into(),
        };
        set(state, file, name, old, new).recursive(is_inherited && is_directory)
    });
    let below = (recursive && is_directory).then(|| set_below(Place::of(state, file), name, new));
    change.into_iter().chain(below).collect()
}

/// The lowest file or directory that has all these at or below it.
fn common_directory(state: &State, mut files: impl Iterator<Item = FileId>) -> Option<FileId> {
    let namespace = state.namespace();
    let first = files.next()?;
    Some(files.fold(first, |top, file| {
        namespace.upwards(top).find(|above| namespace.lies_in(file, *above)).unwrap_or(top)
    }))
}

fn key_name(record: &[u8]) -> String {
    KeyRecord::decode(record).map_or("?".into(), |record| record.name)
}
