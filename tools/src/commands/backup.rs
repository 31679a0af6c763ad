//! `backup-metadata`.

use super::recover::time_text;
use crate::{Context, Outcome, on_mount};
use admin::mds_link::MdsLink;
use mds::recovery::{MetadataCopy, backup};
use shards::plural;
use shards::text::at;
use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};
use wire::ask;
use wire::recovery::BackupPiece;

/// A new master does not continue the backup of the last one.
const ATTEMPTS: usize = 3;

pub fn backup_metadata(context: &Context, file: &Path) -> Outcome {
    let cluster = context.cluster()?;
    let target = check_target(cluster, file)?;
    let dir = target.parent().expect("an absolute path of a file");
    // Created with mode 0600, and first of all: a directory that can't be written must not cost the master a backup.
    let mut aside = tempfile::Builder::new().prefix(".pstorage-backup-").tempfile_in(dir).map_err(at(dir))?;
    let mut link = context.link()?.sealed();
    let (bytes, copy) = download(cluster, &mut link).map_err(|error| error.to_string())?;
    aside.write_all(&bytes).and_then(|()| aside.as_file().sync_all()).map_err(at(file))?;
    aside.persist(&target).map_err(|failed| at(file)(failed.error))?;
    File::open(dir).and_then(|dir| dir.sync_all()).map_err(at(dir))?;
    if let Err(why) = link.ask(ask::BackedUp { time_ms: copy.time_ms }) {
        eprintln!("pstorage: the backup is complete, but the cluster has not recorded its time: {why}");
    }
    let (files, chunks) = (copy.state.namespace().file_count(), copy.state.chunks().count());
    let facts = serde_json::json!({
        "cluster": cluster, "file": file.to_string_lossy(), "bytes": bytes.len(),
        "time_ms": copy.time_ms, "files": files, "chunks": chunks,
    });
    let sentence = format!(
        "The metadata of cluster '{cluster}' as of {} is in {}: {} and {}.",
        time_text(copy.time_ms),
        file.display(),
        plural(files, "file"),
        plural(chunks, "chunk")
    );
    context.tell(facts, &sentence)
}

/// The file to replace, with links resolved.
fn check_target(cluster: &str, file: &Path) -> Outcome<PathBuf> {
    let shown = file.display();
    if on_mount(&file.to_string_lossy()).is_some_and(|mount| mount.cluster == cluster) {
        return Err(format!("{shown} is in cluster '{cluster}' itself, and would be lost with its metadata"));
    }
    if file.metadata().is_ok_and(|found| !found.is_file()) || file.file_name().is_none() {
        return Err(format!("{shown} is not a regular file: name the file to write"));
    }
    file.canonicalize().or_else(|_| std::path::absolute(file)).map_err(at(file))
}

#[derive(Debug, thiserror::Error)]
pub(super) enum DownloadError {
    #[error(transparent)]
    Request(#[from] admin::Error),
    #[error("the master has changed during each attempt: try again later")]
    MasterChanged,
    #[error("the backup that the master sent is unusable: {reason}")]
    Unusable { reason: String },
}

/// The master's metadata at one instant: as the file of a backup, and decoded.
pub(super) fn download(cluster: &str, link: &mut MdsLink) -> Result<(Vec<u8>, MetadataCopy), DownloadError> {
    let mut pieces = fetch(link)?;
    for _ in 1..ATTEMPTS {
        pieces = if pieces.is_some() { break } else { fetch(link)? };
    }
    let bytes = backup::encode(cluster, pieces.ok_or(DownloadError::MasterChanged)?);
    let (_, copy) =
        backup::decode(&bytes).map_err(|why| DownloadError::Unusable { reason: why.to_string() })?;
    Ok((bytes, copy))
}

/// All pieces of a backup; `None` if the master has changed meanwhile.
fn fetch(link: &mut MdsLink) -> admin::Result<Option<Vec<BackupPiece>>> {
    let id = u64::from_le_bytes(shards::host::random_bytes());
    let mut pieces: Vec<BackupPiece> = Vec::new();
    while pieces.last().is_none_or(|last| !last.bytes.is_empty()) {
        match link.ask(ask::Backup { id, piece: pieces.len() as u64 }) {
            Ok(piece) => pieces.push(piece),
            Err(why) if pieces.is_empty() => return Err(why),
            Err(_) => return Ok(None),
        }
    }
    Ok(Some(pieces))
}
