//! What the commands and the HTTP API both do to volumes, clones and snapshots. Nothing here prints or asks, or looks at this
//! host's files. Paths are those inside the cluster, and the master judges every request by the rights of the link.

pub mod clones;
pub mod listing;
pub mod snapshots;
pub mod volumes;

use crate::mds_link::MdsLink;
use client::{ClientError, Cluster};
use wire::mds_api::{FileAttr, FileKind, MdsReply, MdsRequest};
use wire::{ClientId, FileId, Status};

#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Error {
    #[error("{message}")]
    Refused { status: Status, message: String },
    /// The cluster has not answered. A change may have been made.
    #[error("{0}")]
    Unavailable(String),
}

pub type Result<T> = std::result::Result<T, Error>;

impl Error {
    pub fn status(&self) -> Option<Status> {
        match self {
            Error::Refused { status, .. } => Some(*status),
            Error::Unavailable(_) => None,
        }
    }

    /// Of a function that has failed at the link's last request.
    pub fn of_link(link: &MdsLink, message: String) -> Error {
        match link.refusal() {
            Some(status) => Error::Refused { status, message },
            None => Error::Unavailable(message),
        }
    }

    fn about(self, subject: &str) -> Error {
        match self {
            Error::Refused { status, message } => {
                Error::Refused { status, message: format!("{subject}: {message}") }
            }
            unavailable => unavailable,
        }
    }
}

impl From<ClientError> for Error {
    fn from(error: ClientError) -> Error {
        match error.status() {
            Some(status) => Error::Refused { status, message: error.to_string() },
            None => Error::Unavailable(error.to_string()),
        }
    }
}

impl From<Error> for String {
    fn from(error: Error) -> String {
        error.to_string()
    }
}

pub fn refuse<T>(status: Status, message: impl Into<String>) -> Result<T> {
    Err(Error::Refused { status, message: message.into() })
}

fn unexpected<T>() -> Result<T> {
    crate::unexpected_answer().map_err(Error::Unavailable)
}

/// A way to the master: a link, or the session of a [`Cluster`].
pub trait Metadata {
    fn request(&mut self, request: MdsRequest) -> Result<MdsReply>;
}

impl Metadata for MdsLink {
    fn request(&mut self, request: MdsRequest) -> Result<MdsReply> {
        self.ask(&request).map_err(|why| Error::of_link(self, why))
    }
}

impl Metadata for Cluster {
    fn request(&mut self, request: MdsRequest) -> Result<MdsReply> {
        Ok(self.mds(request)?)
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
    match mds.request(MdsRequest::Resolve { path: path.into() }) {
        Ok(MdsReply::Attr(attr)) => Ok(attr),
        Ok(_) => unexpected(),
        // The master's words name only a part of the path, or a file's number.
        Err(Error::Refused { status: status @ (Status::NotFound | Status::NotDirectory), .. }) => {
            refuse(status, format!("{path}: {status}"))
        }
        Err(error) => Err(error.about(path)),
    }
}

pub fn resolve_file(mds: &mut impl Metadata, path: &str) -> Result<FileAttr> {
    let attr = resolve(mds, path)?;
    match attr.kind {
        FileKind::File => Ok(attr),
        FileKind::Directory => refuse(Status::IsDirectory, format!("{path} is a directory")),
        FileKind::Symlink => refuse(Status::InvalidArgument, format!("{path} is a symbolic link")),
        FileKind::Special(_) => {
            refuse(Status::InvalidArgument, format!("{path} is a device, FIFO or socket"))
        }
    }
}

/// The directory and the name of a path.
pub fn split(path: &str) -> Result<(&str, &str)> {
    let (directory, name) = path.rsplit_once('/').unwrap_or(("", path));
    match name {
        "" | "." | ".." => {
            refuse(Status::InvalidArgument, format!("'{path}' is not a file name: specify the full path"))
        }
        _ => Ok((if directory.is_empty() { "/" } else { directory }, name)),
    }
}

fn resolve_parent<'a>(link: &mut MdsLink, path: &'a str) -> Result<(FileId, &'a str)> {
    let (directory, name) = split(path)?;
    match resolve(link, directory)? {
        attr if attr.kind == FileKind::Directory => Ok((attr.file, name)),
        _ => refuse(Status::NotDirectory, format!("{directory} is not a directory")),
    }
}

/// Creates an empty file or directory, or finds one of that kind.
fn create(link: &mut MdsLink, path: &str, kind: FileKind, mode: u32) -> Result<Created<FileAttr>> {
    let (parent, name) = resolve_parent(link, path)?;
    let request = MdsRequest::Create {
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
    match link.request(request) {
        Ok(MdsReply::Created { attr, .. }) => Ok(Created { value: attr, is_new: true }),
        Ok(_) => unexpected(),
        Err(error) if error.status() == Some(Status::Exists) => match resolve(link, path)? {
            attr if attr.kind == kind => Ok(Created { value: attr, is_new: false }),
            _ => refuse(Status::Exists, format!("{path} exists, and is another kind of file")),
        },
        Err(error) => Err(error.about(path)),
    }
}

pub fn create_directory(link: &mut MdsLink, path: &str) -> Result<Created<FileAttr>> {
    create(link, path, FileKind::Directory, 0o755)
}

/// Removes a file, or an empty directory.
pub fn remove(link: &mut MdsLink, path: &str, directory: bool) -> Result<()> {
    let (parent, name) = resolve_parent(link, path)?;
    let request = MdsRequest::Unlink { client: ClientId(0), parent, name: name.into(), directory };
    link.request(request).map(drop).map_err(|error| error.about(path))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_directories_and_names() {
        assert_eq!(split("/vm/a.raw"), Ok(("/vm", "a.raw")));
        assert_eq!(split("a"), Ok(("/", "a")));
        assert_eq!(split("/a"), Ok(("/", "a")));
        assert!(split("/vm/").is_err() && split("..").is_err());
    }
}
