//! The staging directory of a mirror's copy, which outlasts an interruption: `.mirror-ID` beside the copy, with the tree
//! that is being received and the file `progress`.
//!
//! The write lease of `progress` keeps a second `mirror run` out. A request of an earlier attempt may still be on its
//! way, so no attempt continues in an earlier one's tree: it takes a snapshot of that tree, removes it, and begins
//! with the contents of the snapshot. So quotas count only one of the two.

use super::base::Base;
use super::side::Side;
use crate::apply::{Applier, Destination};
use crate::site::{Site, if_found};
use crate::stream::Identity;
use client::{ClientError, File, Result};
use shards::Buf;
use wire::mds_api::{FileKind, LeaseMode};
use wire::{FileId, Status};

const PROGRESS: &str = "progress";
/// One block, so that a write replaces all of it or nothing.
const PROGRESS_BYTES: usize = 4096;

/// All steps before `step` are done. Unless `offset` is 0, that step's file is made, and complete up to there.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, serde::Serialize, serde::Deserialize)]
pub struct Position {
    pub step: usize,
    pub offset: u64,
}

/// The contents of `progress`, as JSON. What can't be read means that nothing is done.
#[derive(serde::Serialize, serde::Deserialize)]
pub struct Progress {
    pub snapshot: [u8; 16],
    /// A digest of the base and the steps. A position means nothing in another plan.
    pub plan: String,
    pub tree: String,
    pub position: Position,
}

pub struct Staged<'a> {
    site: &'a Site,
    directory: FileId,
    progress: File,
}

fn place(copy: &Side) -> Result<(FileId, String)> {
    Ok((copy.site.lookup(copy.directory, "..")?.file, format!(".mirror-{}", copy.directory.0)))
}

pub fn remove(copy: &Side) -> Result<()> {
    place(copy).and_then(|(parent, name)| copy.site.discard(parent, &name))
}

impl<'a> Staged<'a> {
    pub fn open(copy: &Side<'a>) -> Result<Staged<'a>> {
        let (site, (parent, name)) = (copy.site, place(copy)?);
        let directory = site.stage(parent, &name, copy.directory, true)?;
        let progress = match if_found(site.lookup(directory, PROGRESS))? {
            Some(found) => found,
            None => site.create(directory, PROGRESS, FileKind::File, "")?,
        };
        let progress =
            site.cluster.open_id(progress.file, LeaseMode::Write).map_err(|error| match error.status() {
                Some(status @ (Status::FileBusy | Status::HolderAway)) => ClientError::Refused {
                    status,
                    detail: format!("another 'mirror run' is sending to it ({error})"),
                },
                _ => error,
            })?;
        Ok(Staged { site, directory, progress })
    }

    pub fn progress(&self) -> Result<Option<Progress>> {
        Ok(serde_json::from_slice(&self.progress.read_at(0, PROGRESS_BYTES)?).ok())
    }

    pub fn record(&self, progress: &Progress) -> Result<()> {
        let text = format!("{:PROGRESS_BYTES$}", serde_json::json!(progress).to_string());
        self.progress.write_at(0, Buf::from_slice(text.as_bytes()))
    }

    pub fn directory(&self) -> FileId {
        self.directory
    }

    /// Removes all trees.
    pub fn clear(&self) -> Result<()> {
        let names = self.site.entries(self.directory)?.into_iter().map(|entry| entry.name);
        names.filter(|name| name != PROGRESS).try_for_each(|name| self.site.discard(self.directory, &name))
    }

    /// Begins a tree: from the one of `progress` if its plan and position fit, and else from `base`. Updates `progress`.
    pub fn begin<'b>(
        &self,
        destination: Destination<'b>,
        base: &Base,
        progress: &mut Progress,
    ) -> Result<Applier<'b>> {
        let (site, directory) = (self.site, self.directory);
        let earlier =
            self.progress()?.filter(|old| (old.snapshot, &old.plan) == (progress.snapshot, &progress.plan));
        let mut start = base.root.filter(|_| base.tree.refusal().is_none());
        if let Some(earlier) = earlier
            && let Some(frozen) = self.freeze(&earlier.tree)?
        {
            (start, progress.position) = (Some(frozen), earlier.position);
        }
        self.clear()?;
        let applier = Applier::new(destination, directory, true, base.root, start)?;
        progress.tree = applier.name().into();
        self.record(progress)?;
        site.snapshots(directory)?.iter().try_for_each(|old| site.delete_snapshot(directory, old.id))?;
        Ok(applier)
    }

    /// The root of a snapshot of the tree with this name. An earlier attempt may have taken it, and removed the tree.
    fn freeze(&self, tree: &str) -> Result<Option<FileId>> {
        let (site, directory) = (self.site, self.directory);
        if let Some(taken) = site.snapshots(directory)?.into_iter().find(|taken| taken.name == tree) {
            return Ok(Some(taken.root));
        }
        let identity = Identity { id: shards::host::random_bytes(), name: tree.into() };
        let found = if_found(site.lookup(directory, tree))?;
        found.map(|found| Ok(site.freeze(directory, found.file, &identity, None)?.root)).transpose()
    }
}
