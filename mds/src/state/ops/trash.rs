//! Puts files into the trash, brings them back, and deletes them from there (docs/admin-guide/trash.md).

use super::confinement::confine_leases_of;
use super::immutable::check_not_immutable;
use super::reclaim::drop_if_unused;
use super::sweep::awaits_volumes;
use super::tenants::impose;
use super::{Tables, nanoseconds};
use crate::state::answer::{Refusal, refuse};
use crate::state::namespace::{Body, Inode, Namespace, OutsideQuota, Trashed};
use crate::state::queries::{
    check_not_mirror_copy, is_live_file, is_staged, is_worth_keeping, own_or_saved, restraints_of,
};
use rkyv::{Archive, Deserialize, Serialize};
use wire::mds_api::{FileKind, MAX_TRASH_BATCH, MdsReply, SNAPSHOT_SEPARATOR, TrashRequest};
use wire::property::{AUTO, DEFAULT_TRASH_S, TRASH};
use wire::{FileId, ROOT, Status};

/// Entries of the trash that one log entry expires, and the bytes at which it ends sooner.
const EXPIRED_AT_ONCE: usize = 2048;
const EXPIRED_BYTES: u64 = 1 << 40;

#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub enum TrashOp {
    /// Each entry with its new directory and name.
    Restore(Vec<(FileId, FileId, String)>),
    Purge(Vec<FileId>),
    /// Deletes some of the entries that expire up to this time, the earliest first. Only old logs have it.
    Expire {
        until_ms: u64,
    },
}

impl TrashOp {
    pub(in crate::state) fn from_request(request: TrashRequest) -> Option<TrashOp> {
        match request {
            TrashRequest::Restore(entries) => {
                Some(TrashOp::Restore(entries.into_iter().map(|e| (e.file, e.directory, e.name)).collect()))
            }
            TrashRequest::Purge(files) => Some(TrashOp::Purge(files)),
            TrashRequest::Totals | TrashRequest::List { .. } => None,
        }
    }
}

/// What the property `trash` asks for a file.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Setting {
    Unset,
    Auto,
    Seconds(u64),
}

impl Setting {
    fn of(value: Option<&str>) -> Setting {
        match value {
            None => Setting::Unset,
            Some(AUTO) => Setting::Auto,
            Some(seconds) => Setting::Seconds(seconds.parse().unwrap_or(0)),
        }
    }
}

fn setting_for(namespace: &Namespace, file: FileId) -> Setting {
    Setting::of(namespace.property(file, TRASH).map(|(_, value)| value))
}

/// For a file of a deleted snapshot: what its live file had when it was removed. The snapshot has saved the values of the
/// directories that are gone since. `directory` stands in if nothing of its tree is left.
fn setting_for_frozen(tables: &Tables, frozen: FileId, directory: FileId) -> Setting {
    let namespace = &*tables.namespace;
    let is_in_tree = |live: &FileId| namespace.counted_upwards(*live).last() == Some(ROOT);
    for at in namespace.upwards(frozen) {
        if let Some(live) = tables.snapshots.counterpart_of(at).filter(is_in_tree) {
            return Setting::of(namespace.inherited(live, TRASH));
        }
        if let Some(saved) = own_or_saved(namespace, at, TRASH) {
            return Setting::of(Some(saved));
        }
    }
    Setting::of(namespace.inherited(directory, TRASH))
}

/// Whether the trash keeps anything here that no time was set for. The files of a staging directory are copies, and a
/// mirror keeps the former contents of its copy in snapshots.
fn keeps_unasked(namespace: &Namespace, file: FileId) -> bool {
    namespace.rules().protects_volumes()
        && !is_staged(namespace, file)
        && check_not_mirror_copy(namespace, file).is_ok()
}

fn milliseconds(time_ns: i64) -> u64 {
    u64::try_from(time_ns / 1_000_000).unwrap_or(0)
}

fn expiry(removed_ms: u64, kept_s: u64) -> u64 {
    removed_ms.saturating_add(kept_s.saturating_mul(1000))
}

/// A name is about to be removed or replaced: keeps its file if that is the last name, and the file is a volume or the trash
/// is on there.
pub(in crate::state) fn keep_in_trash(
    namespace: &mut Namespace,
    file: FileId,
    directory: FileId,
    name: &str,
    now_ns: i64,
) {
    let (kept_s, is_unasked) = match setting_for(namespace, file) {
        Setting::Unset | Setting::Seconds(0) if awaits_volumes(namespace, file) => (DEFAULT_TRASH_S, true),
        Setting::Seconds(seconds) => (seconds, false),
        Setting::Unset if !is_worth_keeping(namespace, file, || name.into()) => (0, false),
        Setting::Unset | Setting::Auto if keeps_unasked(namespace, file) => (DEFAULT_TRASH_S, true),
        Setting::Unset | Setting::Auto => (0, false),
    };
    let removed_ms = milliseconds(now_ns);
    let own = (kept_s > 0).then(|| expiry(removed_ms, kept_s));
    let below = namespace.trash().removed_from(file).map(|record| record.expires_ms.saturating_add(1)).max();
    let Some(expires_ms) = own.max(below) else { return };
    if let Ok(attr) = namespace.attr(file)
        && (attr.links <= 1 || attr.kind == FileKind::Directory)
    {
        let name = name.to_string();
        let used_bytes = attr.allocated_bytes;
        namespace.put_in_trash(file, Trashed { directory, name, removed_ms, expires_ms, used_bytes });
        if is_unasked && attr.kind == FileKind::File {
            namespace.set_outside_quota(file, Some(OutsideQuota::default()));
        }
    }
}

/// Whether the trash keeps a file's present contents when all from this offset on is cut off or replaced.
pub(in crate::state) fn keeps_contents(namespace: &Namespace, file: FileId, offset: u64) -> bool {
    let Some(Inode { body: Body::File { size_bytes, chunks }, chunk_bytes, .. }) = namespace.get(file) else {
        return false;
    };
    let has_data_from = |first: u64| {
        u32::try_from(first).is_ok_and(|first| chunks.range(first, u32::MAX - first).next().is_some())
    };
    offset < *size_bytes
        && has_data_from(offset / u64::from(*chunk_bytes))
        && is_live_file(namespace, file)
        && is_worth_keeping(namespace, file, || namespace.name_of(file))
        && keeps_unasked(namespace, file)
        && setting_for(namespace, file) != Setting::Seconds(0)
}

/// A truncation or a rollback is about to take the contents of a file from this offset on. Keeps a clone of all of it if it
/// is a volume, and returns whether it did. No writer may then go on with the maps that it has, since the chunks are shared.
pub(super) fn keep_contents(tables: &mut Tables, file: FileId, offset: u64, now_ns: i64) -> bool {
    let is_kept = keeps_contents(tables.namespace, file, offset);
    if is_kept {
        let directory = tables.namespace.get(file).expect("it has chunks").parent;
        let name = tables.namespace.name_of(file);
        keep_clone(tables, file, setting_for(tables.namespace, file), (directory, name), now_ns);
    }
    is_kept
}

/// A file of a deleted snapshot is about to go: keeps a clone if it is a volume.
pub(super) fn keep_frozen_volume(
    tables: &mut Tables,
    frozen: FileId,
    live: FileId,
    (directory, name): (FileId, &str),
    snapshot: &str,
    now_ns: i64,
) {
    let namespace = &*tables.namespace;
    let is_live = is_live_file(namespace, live);
    let like = if is_live { live } else { directory };
    // The snapshot may be older than the declaration.
    let is_volume = is_worth_keeping(namespace, frozen, || name.into())
        || is_live && is_worth_keeping(namespace, live, || name.into());
    if namespace.chunk_count_of(frozen) == 0 || !is_volume || !keeps_unasked(namespace, like) {
        return;
    }
    let setting =
        if is_live { setting_for(namespace, live) } else { setting_for_frozen(tables, frozen, directory) };
    if setting != Setting::Seconds(0) {
        let name = format!("{name}{SNAPSHOT_SEPARATOR}{snapshot}");
        keep_clone(tables, frozen, setting, (directory, name), now_ns);
    }
}

/// The clone is outside the quota whatever is set, or a truncated file could not be written to again, and the deletion of a
/// snapshot would make no room.
fn keep_clone(
    tables: &mut Tables,
    file: FileId,
    setting: Setting,
    (directory, name): (FileId, String),
    now_ns: i64,
) {
    let Tables { namespace, chunks, snapshots, .. } = tables;
    let (kept_s, has_set_time) = match setting {
        Setting::Unset | Setting::Auto => (DEFAULT_TRASH_S, false),
        Setting::Seconds(seconds) => (seconds, true),
    };
    let original = namespace.get(file).expect("it has chunks");
    let removed_ms = milliseconds(now_ns);
    let used_bytes = namespace.attr_of(file, original).allocated_bytes;
    let record = Trashed { directory, name, removed_ms, expires_ms: expiry(removed_ms, kept_s), used_bytes };
    let policy = snapshots.policy_of(namespace, file).expect("it has chunks");
    let inode = Inode { policy, ..original.copy_in(FileId(0)) };
    let clone = namespace.create(inode);
    chunks.share_with_copy(file, clone, namespace.runs_of(clone).expect("its original has chunks"));
    namespace.copy_space(file, clone);
    namespace.copy_former_disks(file, clone);
    let disk = snapshots.disk_behind(namespace, file);
    namespace.begin_version(clone, disk);
    outlast(namespace, record.directory, record.expires_ms);
    namespace.put_in_trash(clone, record);
    let is_of_snapshot = snapshots.is_frozen(file);
    namespace.set_outside_quota(clone, Some(OutsideQuota { has_set_time, is_of_snapshot }));
    // A tenant must not shed a limit by restoring the clone.
    let restraints = restraints_of(namespace, snapshots.limited_like(namespace, file));
    impose(namespace, clone, restraints);
}

/// Keeps a directory that is in the trash, and those above it, for longer than a new entry of it.
fn outlast(namespace: &mut Namespace, mut directory: FileId, mut expires_ms: u64) {
    while let Some(record) = namespace.trash().get(directory).filter(|record| record.expires_ms <= expires_ms)
    {
        expires_ms = expires_ms.saturating_add(1);
        let (record, above) = (Trashed { expires_ms, ..record.clone() }, record.directory);
        namespace.put_in_trash(directory, record);
        directory = above;
    }
}

pub(in crate::state) fn trash_op(
    tables: &mut Tables,
    now_ms: u64,
    op: &TrashOp,
) -> Result<MdsReply, Refusal> {
    let too_many = || refuse(Status::InvalidArgument, format!("at most {MAX_TRASH_BATCH} entries at once"));
    match op {
        TrashOp::Restore(entries) if entries.len() > MAX_TRASH_BATCH => return too_many(),
        TrashOp::Purge(files) if files.len() > MAX_TRASH_BATCH => return too_many(),
        TrashOp::Restore(entries) => {
            let now = nanoseconds(now_ms);
            for (file, directory, name) in entries {
                restore_entry(tables, *file, *directory, name, now)?;
            }
        }
        TrashOp::Purge(files) => {
            for file in files {
                if !tables.namespace.trash().has_entries_from(*file)
                    && !awaits_volumes(tables.namespace, *file)
                {
                    purge(tables, *file);
                }
            }
        }
        TrashOp::Expire { until_ms } => {
            let mut count = 0;
            let mut bytes = 0u64;
            while let Some((expires_ms, file)) = tables.namespace.trash().first_to_expire()
                && expires_ms <= *until_ms
                && count < EXPIRED_AT_ONCE
                && bytes < EXPIRED_BYTES
            {
                count += 1;
                bytes = bytes.saturating_add(purge(tables, file));
            }
        }
    }
    Ok(MdsReply::Done)
}

/// Returns the bytes that the entry has used.
fn purge(tables: &mut Tables, file: FileId) -> u64 {
    let Some(record) = tables.namespace.take_from_trash(file) else { return 0 };
    drop_if_unused(tables, file);
    record.used_bytes
}

fn restore_entry(
    tables: &mut Tables,
    file: FileId,
    directory: FileId,
    name: &str,
    now: i64,
) -> Result<(), Refusal> {
    tables.namespace.check_new_name(name)?;
    check_not_immutable(tables.namespace, directory)?;
    match tables.namespace.entry(directory, name)? {
        // Commands have no session that would remember the answer to a repeated request.
        Some(there) if there == file => return Ok(()),
        Some(_) => return refuse(Status::Exists, format!("'{name}' exists by now")),
        None => tables.namespace.check_directory(directory)?,
    }
    if !tables.namespace.trash().contains(file) || tables.namespace.inode(file)?.is_named(file) {
        return refuse(Status::NotFound, format!("'{name}' is no longer in the trash"));
    }
    tables.namespace.take_from_trash(file);
    tables.namespace.set_outside_quota(file, None);
    tables.namespace.end_version(file, tables.chunks.next_id());
    tables.namespace.insert_name(directory, name, file, now);
    tables.namespace.inode_mut(file)?.changed(now);
    // Without a name the file was within reach of all who had it open.
    confine_leases_of(tables, file);
    Ok(())
}
