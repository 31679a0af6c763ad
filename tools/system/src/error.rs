//! Why a device, a file or a program of the host has failed.

use crate::device::Usage;
use std::io;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;

pub type Result<T = (), E = Error> = std::result::Result<T, E>;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{path}: {}", shards::text::cause(.source))]
    Io { path: PathBuf, source: io::Error },
    #[error("the path of this program: {0}")]
    OwnPath(io::Error),
    #[error("{program} is not installed")]
    NotInstalled { program: String },
    #[error("{program} is not installed: install {package}")]
    NeedsPackage { program: String, package: &'static str },
    #[error("{program} has failed ({status}): {stderr}")]
    Failed { program: String, status: ExitStatus, stderr: String },
    #[error("{unit} has failed: {log}")]
    UnitFailed { unit: String, log: String },

    #[error(
        "{path} is not a block device: 'lsblk' lists those of this host{}",
        if *.is_dir { ". 'make-cs -r DIR' creates a chunk server in a directory" } else { "" }
    )]
    NotBlockDevice { path: PathBuf, is_dir: bool },
    #[error("{path} is read-only")]
    ReadOnly { path: PathBuf },
    #[error("{path} can't be read: {source}")]
    Unreadable { path: PathBuf, source: io::Error },
    #[error("{path} {usage}")]
    InUse { path: PathBuf, usage: Usage },
    #[error("the output of wipefs can't be read: {0}")]
    Signatures(serde_json::Error),
}

pub(crate) fn at(path: &Path) -> impl Fn(io::Error) -> Error + Copy {
    move |source| Error::Io { path: path.into(), source }
}

/// Commands report their errors as text.
impl From<Error> for String {
    fn from(error: Error) -> String {
        error.to_string()
    }
}
