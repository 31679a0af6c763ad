//! What the commands and the HTTP API both do to volumes, clones and snapshots. Nothing here prints or asks, or looks at this
//! host's files. Paths are those inside the cluster, and the master judges every request by the rights of the link.

mod by_files;
pub mod clones;
pub mod deletion;
pub mod details;
pub mod listing;
pub mod snapshots;
pub mod usage;
pub mod volumes;

use crate::mds_link::MdsLink;
use crate::{Error, Result};
use client::Cluster;
use wire::ask::{self, Request};
use wire::mds_api::{FileAttr, FileKind};
use wire::{ClientId, FileId, Status};

/// A way to the master: a link, or the session of a [`Cluster`].
pub trait Metadata {
    fn ask<R: Request>(&mut self, request: R) -> Result<R::Reply>;

    /// Provides a client, for what needs the lease of a file.
    fn with_client<T>(&self, work: impl FnOnce(&Cluster) -> Result<T>) -> Result<T>;
}

impl Metadata for MdsLink {
    fn ask<R: Request>(&mut self, request: R) -> Result<R::Reply> {
        MdsLink::ask(self, request)
    }

    fn with_client<T>(&self, work: impl FnOnce(&Cluster) -> Result<T>) -> Result<T> {
        let cluster = Cluster::connect_with(self.client_config("volume"), client::ClientCore::without_keys)?;
        let result = work(&cluster)?;
        cluster.close()?;
        Ok(result)
    }
}

impl Metadata for Cluster {
    fn ask<R: Request>(&mut self, request: R) -> Result<R::Reply> {
        Ok(self.mds(request)?)
    }

    fn with_client<T>(&self, work: impl FnOnce(&Cluster) -> Result<T>) -> Result<T> {
        work(self)
    }
}

/// The result of a creation that may be repeated.
pub struct Created<T> {
    pub value: T,
    /// False if it was there already.
    pub is_new: bool,
}

/// Symbolic links are not followed.
pub fn resolve(mds: &mut impl Metadata, path: &str) -> Result<FileAttr> {
    mds.ask(ask::Resolve { path: path.into() }).map_err(|error| match error.status() {
        // The master's words name only a part of the path, or a file's number.
        Some(status @ (Status::NotFound | Status::NotDirectory)) => {
            Error::Refused { status, detail: String::new() }.about(path)
        }
        _ => error.about(path),
    })
}

pub fn resolve_file(mds: &mut impl Metadata, path: &str) -> Result<FileAttr> {
    let attr = resolve(mds, path)?;
    match attr.kind {
        FileKind::File => Ok(attr),
        kind => Err(Error::NotRegularFile { path: path.into(), kind }),
    }
}

/// The directory and the name of a path.
pub fn split(path: &str) -> Result<(&str, &str)> {
    let (directory, name) = path.rsplit_once('/').unwrap_or(("", path));
    match name {
        "" | "." | ".." => Err(Error::NoFileName { path: path.into() }),
        _ => Ok((if directory.is_empty() { "/" } else { directory }, name)),
    }
}

fn resolve_parent<'a>(link: &mut impl Metadata, path: &'a str) -> Result<(FileId, &'a str)> {
    let (directory, name) = split(path)?;
    match resolve(link, directory)? {
        attr if attr.kind == FileKind::Directory => Ok((attr.file, name)),
        _ => Err(Error::NotDirectory { path: directory.into() }),
    }
}

/// Creates an empty file or directory, or finds one of that kind.
fn create(link: &mut impl Metadata, path: &str, kind: FileKind, mode: u32) -> Result<Created<FileAttr>> {
    let (parent, name) = resolve_parent(link, path)?;
    let request = ask::Create {
        client: ClientId(0),
        parent,
        name: name.into(),
        kind,
        mode,
        uid: 0,
        gid: 0,
        symlink_target: String::new(),
        exclusive: true,
        open: false,
    };
    match link.ask(request) {
        Ok(created) => Ok(Created { value: created.attr, is_new: true }),
        Err(error) if error.status() == Some(Status::Exists) => match resolve(link, path)? {
            attr if attr.kind == kind => Ok(Created { value: attr, is_new: false }),
            _ => Err(Error::ExistsAsOtherKind { path: path.into() }),
        },
        Err(error) => Err(error.about(path)),
    }
}

pub fn create_directory(link: &mut MdsLink, path: &str) -> Result<Created<FileAttr>> {
    create(link, path, FileKind::Directory, 0o755)
}

/// Creates the directories above a path that are missing.
pub fn create_parents(link: &mut MdsLink, path: &str) -> Result<()> {
    let (directory, _) = split(path)?;
    let mut above = String::new();
    for name in directory.split('/').filter(|name| !matches!(*name, "" | ".")) {
        above = format!("{above}/{name}");
        create_directory(link, &above)?;
    }
    Ok(())
}

pub fn set_xattr(mds: &mut impl Metadata, file: FileId, name: &str, value: Vec<u8>) -> Result<()> {
    let request = ask::SetXattr {
        client: ClientId(0),
        file,
        name: name.into(),
        value,
        create_only: false,
        replace_only: false,
    };
    mds.ask(request)
}

/// Removes a file, or an empty directory.
pub fn remove(link: &mut MdsLink, path: &str, directory: bool) -> Result<()> {
    let (parent, name) = resolve_parent(link, path)?;
    let request = ask::Unlink { client: ClientId(0), parent, name: name.into(), directory };
    link.ask(request).map(drop).map_err(|error| error.about(path))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_directories_and_names() {
        assert_eq!(split("/vm/a.raw").unwrap(), ("/vm", "a.raw"));
        assert_eq!(split("a").unwrap(), ("/", "a"));
        assert_eq!(split("/a").unwrap(), ("/", "a"));
        assert!(split("/vm/").is_err() && split("..").is_err());
    }
}
