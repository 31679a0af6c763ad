//! The backups that hold one file: its own, and those of the directories above it.

use crate::Result;
use crate::catalog::{EXPANSION, may_be_of};
use crate::manifest::{Manifest, Node, parse_name};
use crate::parallel::in_order;
use crate::repository::Repository;
use crate::store::Listed;

/// Only so many of the newest manifests are read.
const MOST_MANIFESTS: usize = 100;

/// A file in one backup. No data is read, so it may be damaged all the same.
#[derive(Clone, PartialEq, Eq, Debug, serde::Serialize)]
pub struct FileVersion {
    /// Of the backup.
    pub name: String,
    pub created_ms: u64,
    /// Of the file, without its holes.
    pub data_bytes: Option<u64>,
    /// Why the backup lacks the file as it was then, or can't be read.
    pub fault: Option<String>,
}

/// The newest first. `path` is absolute, and has no empty names.
pub fn versions(repository: &Repository, cluster: &str, path: &str) -> Result<Vec<FileVersion>> {
    let above = path.match_indices('/').map(|(at, _)| &path[..at.max(1)]);
    let tops: Vec<&str> = above.chain([path]).collect();
    let named_s = |name: &str| parse_name(name).map_or(0, |(_, at_s)| at_s);
    let mut listed = repository.list_manifests()?;
    listed.retain(|object| tops.iter().any(|top| may_be_of(&object.name, top)));
    listed.sort_by_cached_key(|object| std::cmp::Reverse(named_s(&object.name)));
    let jobs = listed.into_iter().take(MOST_MANIFESTS).map(|Listed { name, bytes, .. }| {
        let repository = repository.clone();
        (bytes.saturating_mul(EXPANSION), move || (repository.manifest(&name), name))
    });
    let mut all = Vec::new();
    for (manifest, name) in in_order(jobs) {
        match manifest {
            Ok(manifest) if manifest.cluster == cluster => all.extend(version_in(&manifest, path)),
            // Of another cluster, or a prune has just deleted it.
            Ok(_) | Err(crate::Error::Missing { .. }) => {}
            Err(fault) if fault.is_of_one_object() => {
                let created_ms = named_s(&name) * 1000;
                all.push(FileVersion { name, created_ms, data_bytes: None, fault: Some(fault.to_string()) });
            }
            Err(other) => return Err(other),
        }
    }
    all.sort_by_key(|version| std::cmp::Reverse(version.created_ms));
    Ok(all)
}

fn version_in(manifest: &Manifest, path: &str) -> Option<FileVersion> {
    let below = match path.strip_prefix(manifest.path.trim_end_matches('/'))? {
        "" => "",
        rest => rest.strip_prefix('/')?,
    };
    let entry_at = |path: &str| manifest.entries.iter().find(|entry| entry.path == path);
    let contents = entry_at(below).and_then(|entry| match &entry.node {
        Node::Link(first) => entry_at(first)?.contents(),
        _ => entry.contents(),
    });
    let left_out = manifest.left_out.iter().find(|file| file.path == below);
    (contents.is_some() || left_out.is_some()).then(|| FileVersion {
        name: manifest.name.clone(),
        created_ms: manifest.created_ms,
        data_bytes: contents.map(|contents| contents.data_bytes()),
        fault: left_out.map(|file| format!("left out: {}", file.why)),
    })
}
