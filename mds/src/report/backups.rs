//! The ages and faults of the backups of files and directories, from their properties.

use crate::state::State;
use wire::FileId;
use wire::mds_api::VolumeBackup;
use wire::property::{BACKUP_FAULTS, BACKUP_MAX_AGE, BackupFaults, LAST_BACKUP};

/// A backup that is dated further ahead has no known age. Otherwise it would hide that the later ones fail.
const MAX_AHEAD_S: u64 = 3600;

fn number(state: &State, file: FileId, property: &str) -> Option<u64> {
    state.namespace().properties().own(file, property)?.parse().ok()
}

/// Of the backups of exactly this file or directory.
pub fn own(state: &State, file: FileId, now_ms: u64) -> VolumeBackup {
    let taken_s = number(state, file, LAST_BACKUP).filter(|taken_s| *taken_s <= now_ms / 1000 + MAX_AHEAD_S);
    let age_s = taken_s.map(|taken_s| (now_ms / 1000).saturating_sub(taken_s));
    let is_overdue = number(state, file, BACKUP_MAX_AGE)
        .is_some_and(|max_s| max_s > 0 && age_s.is_none_or(|age_s| age_s > max_s));
    VolumeBackup { age_s, is_overdue }
}

/// Whether the file came into the directory after its last backup, whose snapshot stays until the next one.
fn came_later(state: &State, directory: FileId, file: FileId) -> bool {
    let taken_s = number(state, directory, LAST_BACKUP);
    let snapshots = state.snapshots();
    snapshots
        .of(directory)
        .iter()
        .rfind(|taken| Some(taken.created_ms / 1000) == taken_s)
        .is_some_and(|taken| !snapshots.has_file(taken, file))
}

/// With those of the directories above it.
pub fn of_volume(state: &State, file: FileId, now_ms: u64) -> VolumeBackup {
    let covering = |at| {
        let backup = own(state, at, now_ms);
        VolumeBackup { age_s: backup.age_s.filter(|_| at == file || !came_later(state, at, file)), ..backup }
    };
    state.namespace().upwards(file).map(covering).fold(VolumeBackup::default(), |all, one| VolumeBackup {
        age_s: all.age_s.into_iter().chain(one.age_s).min(),
        is_overdue: all.is_overdue || one.is_overdue,
    })
}

/// Those of these files whose backups are overdue, each with the age of its last backup, if it has one.
pub fn overdue(
    files: impl Iterator<Item = FileId>,
    state: &State,
    now_ms: u64,
) -> impl Iterator<Item = (FileId, Option<u64>)> {
    files
        .filter(|file| is_named(state, *file))
        .map(move |file| (file, own(state, file, now_ms)))
        .filter(|(_, backup)| backup.is_overdue)
        .map(|(file, backup)| (file, backup.age_s))
}

pub fn damaged(state: &State) -> impl Iterator<Item = (FileId, u64)> {
    faults(state, |faults| faults.damaged)
}

pub fn incomplete(state: &State) -> impl Iterator<Item = (FileId, u64)> {
    faults(state, |faults| faults.left_out)
}

/// The sum over each path's repositories, where it is not 0.
fn faults(state: &State, count: fn(&BackupFaults) -> u32) -> impl Iterator<Item = (FileId, u64)> {
    let sum = move |text| BackupFaults::parse_list(text).iter().flatten().map(count).map(u64::from).sum();
    let named =
        state.namespace().properties().files_with(BACKUP_FAULTS).filter(|(file, _)| is_named(state, *file));
    named.map(move |(file, text)| (file, sum(text))).filter(|(_, sum)| *sum > 0)
}

fn is_named(state: &State, file: FileId) -> bool {
    state.attr(file).is_ok() && state.namespace().link_count(file) > 0
}
