//! The old names of renamed files at the copy.
//!
//! The rollback that publishes a round pairs files by name, so it puts a renamed file into the trash. There it would count
//! against the copy's quotas a second time, although nobody has deleted it.

use super::base::Base;
use super::receipt::Receipt;
use super::side::Side;
use crate::policy::{Policies, unless_denied};
use crate::site::if_found;
use crate::tree::{Entry, Tree};
use client::Result;
use std::collections::{HashMap, HashSet};
use wire::FileId;
use wire::ask;
use wire::mds_api::MAX_TRASH_BATCH;

/// The files of the copy that this round delivers under other names, each before its directory. Call it before the round is
/// published.
pub fn find(copy: &Side, live: &Policies, base: &Base, new: &Tree, receipt: &Receipt) -> Result<Vec<FileId>> {
    // The paths of the starting snapshot lead to other files if it has arrived, but was never published.
    let published = Receipt::read(copy.site, copy.directory)?.map(|receipt| receipt.snapshot);
    if published != base.id.map(|id| id.to_string()) || base.is_in_doubt {
        return Ok(Vec::new());
    }
    let delivered = new.entries().iter().filter(|entry| receipt.file(&entry.path).is_none());
    let paths: HashMap<FileId, &str> = delivered.map(|entry| (entry.origin, &*entry.path)).collect();
    let is_renamed = |old: &&Entry| {
        paths.get(&old.origin).is_some_and(|path| *path != old.path) && base.skipped(&old.path).is_none()
    };
    Ok(base
        .tree
        .entries()
        .iter()
        .rev()
        .filter(is_renamed)
        .filter_map(|old| live.file_at(&old.path))
        .collect())
}

/// Deletes those of the files that are in the trash. One whose name another file has taken is not: it has got that one's data.
pub fn purge(copy: &Side, files: &[FileId]) -> Result<()> {
    let mut trash = HashSet::new();
    let mut next = (!files.is_empty()).then_some(FileId(0));
    while let Some(after) = next {
        let page = copy.site.ask(ask::ListTrash { root: copy.directory, path: String::new(), after })?;
        trash.extend(page.entries.iter().map(|entry| entry.file));
        next = page.next;
    }
    let files: Vec<FileId> = files.iter().copied().filter(|file| trash.contains(file)).collect();
    // A confined node is refused an entry that has just expired.
    files.chunks(MAX_TRASH_BATCH).try_for_each(|batch| {
        unless_denied(if_found(copy.site.ask(ask::PurgeTrash { files: batch.to_vec() })))
    })
}
