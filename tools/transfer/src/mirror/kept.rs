//! What the copy keeps, so that its rounds can be undone: a round of each hour, and the snapshots that the source has deleted.
//!
//! This command only chooses and renames them. The copy's master deletes them, also when no mirror runs any more.

use super::side::{ROUND, Side, has_time_after, is_of_round, surplus};
use crate::Result;
use crate::site::{OWN, about, if_found};
use crate::tree;
use std::collections::HashSet;
use wire::mds_api::{FileKind, MAX_SNAPSHOTS, SnapshotInfo};
use wire::{FileId, ask};

const KEPT: &str = "kept-";
const HOUR_S: u64 = 3600;
/// A smaller file is no reason to keep a further round.
const DISK_BYTES: u64 = 1 << 20;

/// No other snapshot has the beginning of its own id in its name.
fn suffix(snapshot: &SnapshotInfo) -> String {
    format!("-{}", &snapshot.id.to_string()[..8])
}

/// The name that a kept snapshot had.
fn former_name(snapshot: &SnapshotInfo) -> Option<&str> {
    snapshot.name.strip_prefix(KEPT)?.strip_suffix(&suffix(snapshot))
}

pub fn is_kept(snapshot: &SnapshotInfo) -> bool {
    former_name(snapshot).is_some()
}

pub fn is_kept_round(snapshot: &SnapshotInfo) -> bool {
    former_name(snapshot).is_some_and(|name| has_time_after(name, ROUND))
}

/// Deletes kept snapshots until a file or directory has room for `needed` more: the oldest first, and rounds last.
pub fn make_room(copy: &Side, owner: FileId, needed: usize) -> Result<()> {
    let mut all = copy.site.snapshots(owner).map_err(about(copy.path))?;
    let excess = (all.len() + needed).saturating_sub(MAX_SNAPSHOTS);
    all.retain(is_kept);
    all.sort_by_key(|snapshot| (is_kept_round(snapshot), snapshot.created_ms));
    all.iter().take(excess).try_for_each(|snapshot| copy.delete_unless_held(owner, snapshot))
}

pub struct Keeper<'a> {
    copy: &'a Side<'a>,
    /// 0: nothing is kept.
    keep_s: u64,
}

impl<'a> Keeper<'a> {
    pub fn new(copy: &'a Side<'a>, keep_s: u64) -> Result<Keeper<'a>> {
        Ok(Keeper { copy, keep_s: if copy.has_guards()? { keep_s } else { 0 } })
    }

    pub fn keeps(&self) -> bool {
        self.keep_s > 0
    }

    /// Keeps a snapshot in place of `deleted`, which may be the same. The new name leaves the old one free.
    pub fn keep(&self, owner: FileId, snapshot: &SnapshotInfo, deleted: &SnapshotInfo) -> Result<()> {
        self.keep_for(owner, snapshot, former_name(deleted).unwrap_or(&deleted.name), self.keep_s)
    }

    fn keep_for(&self, file: FileId, snapshot: &SnapshotInfo, name: &str, keep_s: u64) -> Result<()> {
        let name = format!("{KEPT}{}{}", &name[..name.len().min(100)], suffix(snapshot));
        let keep = ask::KeepSnapshot { client: OWN, file, id: snapshot.id, name, keep_s };
        if_found(self.copy.site.ask(keep)).map(drop).map_err(about(self.copy.path))
    }

    /// Like [`Side::prune`], but keeps each round that no kept one stands in for.
    pub fn prune(&self, is_needed: impl Fn(&SnapshotInfo) -> bool, keep: usize) -> Result<()> {
        let (copy, all) = (self.copy, self.copy.snapshots()?);
        let Some(newest) = all.iter().rfind(|snapshot| is_of_round(snapshot)).filter(|_| self.keeps()) else {
            return copy.prune(is_needed, keep);
        };
        let mut kept: Vec<&SnapshotInfo> = all.iter().filter(|snapshot| is_kept_round(snapshot)).collect();
        for old in surplus(&all, is_needed, keep) {
            let is_recent = |other: &&&SnapshotInfo| {
                (other.created_ms..other.created_ms.saturating_add(HOUR_S * 1000))
                    .contains(&newest.created_ms)
                    && other.created_ms <= old.created_ms
            };
            match kept.iter().rfind(is_recent) {
                Some(recent) if !self.has_only_copy_of_disk(old, [recent, newest])? => {
                    copy.delete_unless_held(copy.directory, old)?
                }
                _ => {
                    // It stands in for the rounds of the next hour too.
                    self.keep_for(copy.directory, old, &old.name, self.keep_s + HOUR_S)?;
                    kept.push(old);
                }
            }
        }
        Ok(())
    }

    /// Whether a disk has come and gone between two other rounds.
    fn has_only_copy_of_disk(
        &self,
        round: &SnapshotInfo,
        [earlier, later]: [&SnapshotInfo; 2],
    ) -> Result<bool> {
        let disks = |of: &SnapshotInfo| -> Result<HashSet<String>> {
            // The master may have deleted it just now.
            let names = if_found(tree::names(self.copy.site, of.root)).map_err(about(self.copy.path))?;
            let files = names.into_iter().flatten().filter(|(_, attr)| attr.kind == FileKind::File);
            Ok(files.filter(|(_, attr)| attr.size_bytes >= DISK_BYTES).map(|(path, _)| path).collect())
        };
        let gone = &disks(round)? - &disks(later)?;
        Ok(!gone.is_empty() && !gone.is_subset(&disks(earlier)?))
    }
}
