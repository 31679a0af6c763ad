//! Receives a stream into a cluster: it becomes a snapshot of a path, and the path's contents.
//!
//! The stream is applied in a staging directory beside the path, which the metadata servers remove when the session
//! ends, however it ends. The path is touched only after the whole stream has proved intact.

use crate::apply::{Applier, Destination};
use crate::plan::Plan;
use crate::policy::Policies;
use crate::site::{Site, about, if_found};
use crate::stream::{Header, Keys, Reader};
use crate::{Error, Result, progress_bar, tree};
use std::io::Read;
use wire::FileId;
use wire::ask;
use wire::mds_api::{FileAttr, FileKind, MirrorRole, SnapshotInfo, check_snapshot_name};

#[derive(Debug, thiserror::Error)]
pub enum ReceiveError {
    #[error("the root can't be received into: specify a path below it")]
    Root,
    #[error("{reason}")]
    SnapshotName { reason: String },
    #[error(
        "the stream holds the changes since snapshot '{since}', but {path} has {}",
        if *.has_namesake { "another snapshot of this name" } else { "no such snapshot" }
    )]
    MissingSnapshot { path: String, since: String, has_namesake: bool },
    #[error("the stream holds a {}, and {path} is none", if *.is_directory { "directory" } else { "regular file" })]
    OtherKind { path: String, is_directory: bool },
    #[error("{path} already has another snapshot named '{name}'")]
    NameTaken { path: String, name: String },
    #[error("{path} is the read-only side of a mirror")]
    MirrorCopy { path: String },
    #[error("{path} has changed since snapshot '{since}': add --force to replace its contents")]
    Changed { path: String, since: String },
    #[error("{path} exists, and this is a full stream: add --force to replace its contents")]
    Exists { path: String },
    #[error("receiving into {path}: {source}")]
    Apply { path: String, source: Box<Error> },
    #[error(
        "{path} has received snapshot '{name}', but keeps its contents until 'snapshot rollback': {source}"
    )]
    NotRolledBack { path: String, name: String, source: client::ClientError },
}

/// `path` is a [plain](crate::site::plain_path) one. `force`: contents that are in no snapshot may be replaced.
pub fn receive(site: &Site, path: &str, input: impl Read, force: bool) -> Result<Header> {
    let (above, name) = path.rsplit_once('/').expect("a plain path begins with a slash");
    if name.is_empty() {
        return Err(ReceiveError::Root.into());
    }
    let directory = site.resolve(above).map_err(about(above))?;
    let parent = directory.file;
    let mut reader = Reader::begin(input)?;
    let header = reader.header.clone();
    check_snapshot_name(&header.snapshot.name).map_err(|reason| ReceiveError::SnapshotName { reason })?;
    let target = if_found(site.lookup(parent, name)).map_err(about(path))?;
    let base = check_target(site, path, target.as_ref(), &header, force)?;

    let staging_name = format!(".receive-{}", shards::host::random_hex::<8>());
    let like = target.as_ref().map_or(parent, |target| target.file);
    site.check_takes(like, header.keys == Keys::AtRoot).map_err(|error| error.at(path))?;
    let staging = site.stage(parent, &staging_name, like, false).map_err(about(path))?;
    let places = match &target {
        Some(target) => tree::names(site, target.file).map_err(about(path))?,
        None => vec![(String::new(), directory)],
    };
    let destination = Destination { site, policies: &Policies::of(places), top: "" };
    let mut applier =
        Applier::new(destination, staging, header.is_directory, base, base).map_err(about(path))?;
    let failed = |applier: &Applier, error| ReceiveError::Apply {
        path: path.into(),
        source: Box::new(about(applier.path())(error)),
    };
    let bar = progress_bar(header.data_bytes);
    while let Some(record) = reader.record()? {
        bar.inc(record.data_bytes());
        applier.apply(record).map_err(|error| failed(&applier, error))?;
    }
    let tree = applier.finish().map_err(|error| failed(&applier, error))?;

    let freeze =
        |owner| site.freeze(owner, tree, &header.snapshot, Some(header.created_ms)).map_err(about(path));
    let Some(target) = target else {
        // The snapshot moves with the tree, so the path appears with both at once.
        freeze(tree)?;
        return applier.rename_to(parent, name).map(|()| header).map_err(about(path));
    };
    // The transfer may have taken hours.
    let target = site.ask(ask::GetAttr { file: target.file }).map_err(about(path))?;
    check_target(site, path, Some(&target), &header, force)?;
    site.roll_back(target.file, freeze(target.file)?.root).map_err(|source| ReceiveError::NotRolledBack {
        path: path.into(),
        name: header.snapshot.name.clone(),
        source,
    })?;
    Ok(header)
}

/// Refuses a stream that does not fit, or that would replace what no snapshot holds. Returns the root of its base.
fn check_target(
    site: &Site,
    path: &str,
    target: Option<&FileAttr>,
    header: &Header,
    force: bool,
) -> Result<Option<FileId>> {
    let all = target
        .map(|target| site.snapshots(target.file))
        .transpose()
        .map_err(about(path))?
        .unwrap_or_default();
    let with_id = |id: [u8; 16]| all.iter().find(|snapshot| snapshot.id.0 == id);
    let is_named = |name: &str| all.iter().any(|snapshot| snapshot.name == name);
    let base = header.base.as_ref().map(|base| {
        with_id(base.id).ok_or_else(|| ReceiveError::MissingSnapshot {
            path: path.into(),
            since: base.name.clone(),
            has_namesake: is_named(&base.name),
        })
    });
    let base = base.transpose()?;
    let Some(target) = target else { return Ok(None) };
    let kind = if header.is_directory { FileKind::Directory } else { FileKind::File };
    if target.kind != kind {
        return Err(ReceiveError::OtherKind { path: path.into(), is_directory: header.is_directory }.into());
    }
    let repeated = with_id(header.snapshot.id);
    if repeated.is_none() && is_named(&header.snapshot.name) {
        return Err(ReceiveError::NameTaken { path: path.into(), name: header.snapshot.name.clone() }.into());
    }
    if header.is_directory
        && site.mirror(target.file).map_err(about(path))?.is_some_and(|m| m.role != MirrorRole::Primary)
    {
        return Err(ReceiveError::MirrorCopy { path: path.into() }.into());
    }
    let is_unused = all.is_empty() && site.is_empty(target).map_err(about(path))?;
    // A stream that is repeated after later ones must not undo these.
    let newest = all.last().filter(|_| base.is_some());
    let mut known: Vec<&SnapshotInfo> = base.into_iter().chain(repeated.or(newest)).collect();
    known.dedup_by_key(|snapshot| snapshot.id);
    if force || is_unused {
        return Ok(base.map(|base| base.root));
    }
    for snapshot in known {
        if !Plan::differ(site, snapshot.root, target.file).map_err(|error| error.at(path))? {
            return Ok(base.map(|base| base.root));
        }
    }
    Err(match base {
        Some(base) => ReceiveError::Changed { path: path.into(), since: base.name.clone() }.into(),
        None => ReceiveError::Exists { path: path.into() }.into(),
    })
}
