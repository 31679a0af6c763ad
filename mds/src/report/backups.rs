//! The ages of the backups of files and directories, from their properties.

use crate::state::State;
use wire::FileId;
use wire::mds_api::VolumeBackup;
use wire::property::{BACKUP_MAX_AGE, LAST_BACKUP};

/// Of the backups of exactly this file or directory.
pub fn own(state: &State, file: FileId, now_ms: u64) -> VolumeBackup {
    let number = |name| state.namespace().properties().own(file, name)?.parse::<u64>().ok();
    let age_s = number(LAST_BACKUP).map(|taken_s| (now_ms / 1000).saturating_sub(taken_s));
    let is_overdue =
        number(BACKUP_MAX_AGE).is_some_and(|max_s| max_s > 0 && age_s.is_none_or(|age_s| age_s > max_s));
    VolumeBackup { age_s, is_overdue }
}

/// With those of the directories above it.
pub fn of_volume(state: &State, file: FileId, now_ms: u64) -> VolumeBackup {
    state.namespace().upwards(file).map(|at| own(state, at, now_ms)).fold(
        VolumeBackup::default(),
        |all, one| VolumeBackup {
            age_s: all.age_s.into_iter().chain(one.age_s).min(),
            is_overdue: all.is_overdue || one.is_overdue,
        },
    )
}

/// Each with the age of its last backup, if it has one.
pub fn overdue(state: &State, now_ms: u64) -> impl Iterator<Item = (FileId, Option<u64>)> {
    let watched = state.namespace().properties().files_with(BACKUP_MAX_AGE).map(|(file, _)| file);
    let named = watched.filter(|file| state.attr(*file).is_ok() && state.namespace().link_count(*file) > 0);
    named
        .map(move |file| (file, own(state, file, now_ms)))
        .filter(|(_, backup)| backup.is_overdue)
        .map(|(file, backup)| (file, backup.age_s))
}
