//! Why a transfer has failed.

use crate::mirror::{MirrorError, RoleError};
use crate::stream::StreamError;
use crate::to_cluster::ReceiveError;
use client::ClientError;
use wire::Status;

pub type Result<T, E = Error> = std::result::Result<T, E>;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Admin(#[from] admin::Error),
    #[error(transparent)]
    Client(#[from] ClientError),
    #[error(transparent)]
    Stream(#[from] StreamError),
    #[error(transparent)]
    Receive(#[from] ReceiveError),
    #[error(transparent)]
    Mirror(#[from] MirrorError),
    #[error(transparent)]
    Role(#[from] RoleError),

    /// An empty path is the root of a tree.
    #[error("{}: {source}", if .path.is_empty() { "." } else { .path })]
    At { path: String, source: Box<Error> },
    #[error("cluster '{cluster}': {source}")]
    InCluster { cluster: String, source: Box<Error> },
    #[error("listing the files: {0}")]
    Listing(#[source] ClientError),
    #[error("{to} from {from}: {source}")]
    Copy { from: String, to: String, source: ClientError },

    #[error("{path}: specify the path without '..'")]
    ParentInPath { path: String },
    #[error("{path} is not a regular file")]
    NotRegularFile { path: String },
    /// `reason` comes from the keyring.
    #[error("{reason}")]
    KeyUnavailable { key: String, reason: String },
    #[error("{directory} is encrypted with the key '{found}', not with '{wanted}'")]
    OtherKey { directory: String, found: String, wanted: String },
    #[error(
        "the destination is encrypted with the key '{key}', and the source is not: choose another place, and \
         copy the files from there"
    )]
    PlainIntoEncrypted { key: String },
    #[error("stopped by a signal")]
    Stopped,
}

impl Error {
    /// The status with which a cluster has refused a request, if that is the cause.
    pub fn status(&self) -> Option<Status> {
        match self {
            Error::Admin(error) => error.status(),
            Error::Client(source)
            | Error::Listing(source)
            | Error::Copy { source, .. }
            | Error::Receive(ReceiveError::NotRolledBack { source, .. })
            | Error::Mirror(MirrorError::SnapshotNotKept { source, .. }) => source.status(),
            Error::At { source, .. }
            | Error::InCluster { source, .. }
            | Error::Receive(ReceiveError::Apply { source, .. }) => source.status(),
            _ => None,
        }
    }

    pub(crate) fn at(self, path: &str) -> Error {
        Error::At { path: path.into(), source: Box::new(self) }
    }

    pub(crate) fn in_cluster(self, cluster: &str) -> Error {
        Error::InCluster { cluster: cluster.into(), source: Box::new(self) }
    }
}

impl From<Error> for String {
    fn from(error: Error) -> String {
        error.to_string()
    }
}
