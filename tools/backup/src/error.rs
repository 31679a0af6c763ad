//! Why the work on a repository has failed.

use crate::header::HEADER_COPY;
use crate::store::{LocationError, StoreError};
use std::io;
use std::path::PathBuf;

const NEW_KEY: &str = "'openssl rand -hex 32' prints a key for a new repository";

/// An error of the system. Unlike [`io::Error`] it can be cloned, for all the files that one fault affects.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{cause}")]
pub struct IoError {
    pub kind: io::ErrorKind,
    cause: String,
}

impl From<io::Error> for IoError {
    fn from(error: io::Error) -> IoError {
        IoError { kind: error.kind(), cause: shards::text::cause(&error) }
    }
}

#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Error {
    #[error("{object} is missing")]
    Missing { object: String },
    #[error("{object} is damaged: {why}")]
    Damaged { object: String, why: &'static str },
    /// The store has refused a request, or can't be reached.
    #[error("{object}: {why}")]
    Store { object: String, why: StoreError },
    #[error(
        "{object} is in an archive class: bring it back with the bucket's tools, such as 'aws s3api restore-object'"
    )]
    Archived { object: String },
    #[error("there is no repository: {header} is missing")]
    NoRepository { header: String },
    #[error(
        "{why}. What is restored stays in {staging}: the same command goes on from there, and with --discard removes it"
    )]
    Interrupted { why: String, staging: String },
    /// A file that is being backed up can't be read.
    #[error("{0}")]
    Source(client::ClientError),
    #[error(transparent)]
    Location(#[from] LocationError),
    #[error("{path}: {source}")]
    Io { path: PathBuf, source: IoError },

    // Opening a repository.
    #[error("{path}: {source}. {NEW_KEY}")]
    KeyUnreadable { path: PathBuf, source: IoError },
    #[error("{path}: a key has 8 bytes to 64 KiB. {NEW_KEY}")]
    KeyLength { path: PathBuf },
    #[error("wrong key: the key file is not the one of {header}")]
    WrongKey { header: String },
    #[error(
        "wrong key: the key file is not the one of {header}, but that of {HEADER_COPY}. If an old version was put \
         back, replace it by the copy"
    )]
    KeyFitsOnlyCopy { header: String },
    #[error("{object}: a newer release has written it")]
    NewerRelease { object: String },
    #[error("{0}. There is no backup beside it: move it away, or choose another place")]
    OnlyBadHeader(#[source] Box<Error>),
    #[error("{0}, and this key opens no backup. Use the key that the repository was created with")]
    KeyOpensNothing(#[source] Box<Error>),

    // Writing and pruning.
    #[error("{object} would exceed 1 GiB: back up fewer files at once")]
    TooLarge { object: String },
    #[error("a prune has taken this backup for abandoned: run it again")]
    PinLost,
    #[error("{0}. That has shown during this backup: run it again")]
    LostDuringBackup(#[source] Box<Error>),
    #[error("there is no backup '{name}'. Nothing was deleted")]
    UnknownBackup { name: String },
    #[error("{0}. Nothing was deleted: name it to delete it")]
    PruneBlocked(#[source] Box<Error>),

    // Restoring.
    #[error("name the file or directory to create")]
    NoDestination,
    #[error("{path} exists: {}", if *.is_replaceable { "add --force to replace it" } else { "choose a new name" })]
    DestinationExists { path: PathBuf, is_replaceable: bool },
    /// The cluster that is restored into has failed.
    #[error("{path}: {source}")]
    Destination { path: String, source: client::ClientError },
    #[error("{path} is not this user's alone: remove it")]
    StagingNotPrivate { path: PathBuf },
    #[error("another restore to {path} is running")]
    RestoreRunning { path: PathBuf },
    #[error("{path}: {source}")]
    File { path: PathBuf, source: Box<Error> },
    /// `reason` comes from the keyring.
    #[error("the file is encrypted, and {reason}")]
    NoDataKey { key: String, reason: String },
    #[error("the backup has only a part of an encrypted block of '{path}'")]
    PartialBlock { path: String },
    #[error("{0}. --skip-unreadable restores the rest")]
    Unreadable(#[source] Box<Error>),
    #[error("{0}, and the backup itself is gone: check that the repository is there")]
    BackupGone(#[source] Box<Error>),
}

impl Error {
    /// Whether the store answers, and no longer has these bytes.
    pub fn is_loss(&self) -> bool {
        matches!(self, Error::Missing { .. } | Error::Damaged { .. })
    }

    /// Whether only this object can't be read, while others may be.
    pub fn is_of_one_object(&self) -> bool {
        self.is_loss() || matches!(self, Error::Archived { .. })
    }
}

pub type Result<T> = std::result::Result<T, Error>;

impl From<Error> for String {
    fn from(error: Error) -> String {
        error.to_string()
    }
}
