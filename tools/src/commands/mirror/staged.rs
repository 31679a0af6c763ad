//! The staging directory of a mirror's copy, which outlasts an interruption: `.mirror-ID` beside the copy, with the tree
//! that is being received and the file `progress`.
//!
//! The write lease of `progress` keeps a second `mirror run` out. A request of an earlier attempt may still be on its
//! way, so no attempt continues in an earlier one's tree: it clones that tree and removes it.

use super::round::Side;
use crate::transfer::apply::Applier;
use crate::transfer::send::Position;
use crate::transfer::site::{Site, if_found};
use crate::transfer::stream::Identity;
use client::{ClientError, File, Result};
use shards::Buf;
use wire::mds_api::{FileKind, LeaseMode};
use wire::{FileId, Status};

const PROGRESS: &str = "progress";
/// One block, so that a write replaces all of it or nothing.
const PROGRESS_BYTES: usize = 4096;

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

    /// Begins a tree: from the one of `progress` if its plan and position fit, and else from `base`. Updates `progress`.
    pub fn begin(&self, base: Option<FileId>, progress: &mut Progress) -> Result<Applier<'a>> {
        let (site, directory) = (self.site, self.directory);
        let earlier =
            self.progress()?.filter(|old| (old.snapshot, &old.plan) == (progress.snapshot, &progress.plan));
        let mut start = base;
        if let Some(earlier) = earlier
            && let Some(tree) = if_found(site.lookup(directory, &earlier.tree))?
        {
            let random = shards::host::random_bytes();
            let frozen = Identity { id: random, name: shards::text::hex(&random) };
            (start, progress.position) =
                (Some(site.freeze(tree.file, tree.file, &frozen, None)?.root), earlier.position);
        }
        let applier = Applier::new(site, directory, true, base, start)?;
        progress.tree = applier.name().into();
        self.record(progress)?;
        let is_old = |name: &String| name != PROGRESS && *name != progress.tree;
        let mut old = site.entries(directory)?.into_iter().map(|entry| entry.name).filter(is_old);
        old.try_for_each(|name| site.discard(directory, &name))?;
        Ok(applier)
    }
}
