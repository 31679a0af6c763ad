//! The replicas, tier and failure domain that received files get: those of their place at the destination.
//!
//! A clone and a rollback hand on the policy of their source, and a chunk gets the most that any of its files asks for.
//! So every file of a staged tree is set, before data is written to it.

use super::site::Site;
use super::tree::{self, join, parent_of};
use client::Result;
use std::collections::HashMap;
use wire::ask;
use wire::mds_api::{FileAttr, FileKind};
use wire::property::QUOTA;
use wire::{FileId, Status};

pub struct Policies {
    /// What the destination holds, by path.
    places: HashMap<String, FileAttr>,
}

/// A node that is confined to a directory can't choose a policy, and the master picks one for its files.
pub(crate) fn unless_denied<T>(result: Result<T>) -> Result<()> {
    match result {
        Err(error) if error.status() != Some(Status::Denied) => Err(error),
        _ => Ok(()),
    }
}

impl Policies {
    /// `listing`: [`tree::names`] of the destination; for a new one, only the directory above it, as the root.
    pub fn of(listing: Vec<(String, FileAttr)>) -> Policies {
        Policies { places: listing.into_iter().collect() }
    }

    /// The file that had this path at the destination when that was listed.
    pub(crate) fn file_at(&self, path: &str) -> Option<FileId> {
        self.places.get(path).map(|attr| attr.file)
    }

    /// Gives a new file the policy of the file that has its path, or else of the nearest directory above that.
    pub fn set(&self, site: &Site, path: &str, attr: &FileAttr) -> Result<()> {
        let mut above =
            std::iter::successors(Some(parent_of(path)), |at| (!at.is_empty()).then(|| parent_of(at)));
        let same = self.places.get(path).filter(|place| place.kind == attr.kind);
        let directory = || above.find_map(|at| self.places.get(at).filter(|a| a.kind == FileKind::Directory));
        let Some(place) = same.or_else(directory) else { return Ok(()) };
        let (has, wanted, is_directory) = (attr.replicas, place.replicas, attr.kind == FileKind::Directory);
        if !is_directory && attr.kind != FileKind::File {
            return Ok(());
        }
        let counts = (wanted.normal, wanted.minimum);
        for (differs, name, value) in [
            (has.tier != wanted.tier, "tier", wanted.tier.to_string()),
            (has.domain != wanted.domain, "failure-domain", wanted.domain.to_string()),
            ((has.normal, has.minimum) != counts, "replicas", format!("{}:{}", counts.0, counts.1)),
            (
                is_directory && attr.chunk_bytes != place.chunk_bytes,
                "chunk-size",
                place.chunk_bytes.to_string(),
            ),
        ] {
            if differs {
                let set = ask::SetPolicy { file: attr.file, name: name.into(), value, recursive: false };
                unless_denied(site.ask(set))?;
            }
        }
        Ok(())
    }

    /// The same for a whole tree that is meant for the path `top`.
    pub fn set_below(&self, site: &Site, top: &str, root: FileId) -> Result<()> {
        tree::names(site, root)?.iter().try_for_each(|(path, attr)| self.set(site, &join(top, path), attr))
    }
}

/// Gives a staged tree the quota of the directory that it is to replace. Then the file that does not fit is refused, and
/// not the whole tree in the end.
pub fn copy_quota(site: &Site, from: FileId, to: FileId) -> Result<()> {
    let all = site.ask(ask::GetProperties { file: from })?;
    let Some(quota) = all.into_iter().find(|property| property.name == QUOTA) else { return Ok(()) };
    let set = ask::SetProperty { file: to, name: quota.name, value: Some(quota.value), recursive: false };
    unless_denied(site.ask(set))
}
