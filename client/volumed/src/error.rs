//! Why a disk is not served, or a command is refused.

use super::PROGRAM;
use super::store::{Endpoint, StoreError};
use client::ClientError;
use client::owner::GrowError;
use shards::process::Process;
use shards::text::cause;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use wire::mds_api::MAX_ATTACHMENTS;

pub type Result<T = ()> = std::result::Result<T, Error>;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{}: {}", .0.display(), cause(.1))]
    File(PathBuf, io::Error),
    #[error("{}", cause(.0))]
    Io(#[from] io::Error),
    #[error(transparent)]
    Client(#[from] ClientError),
    #[error(transparent)]
    Grow(#[from] GrowError),
    #[error(transparent)]
    Directory(#[from] shards::host::DirError),
    #[error(transparent)]
    Ublk(#[from] ublk::Error),
    #[error("{}: {}", .0.display(), .1)]
    Store(PathBuf, StoreError),
    #[error("{0}: {1}")]
    Volume(String, Arc<Error>),
    #[error(transparent)]
    Vhost(#[from] vhost::Error),
    #[error(transparent)]
    Metrics(#[from] metrics::MetricsError),
    #[error(transparent)]
    Arguments(#[from] clap::Error),
    /// The daemon's refusal of a command, which the control socket carries as text.
    #[error("{0}")]
    Refused(String),

    // The functions behind these three return only a text.
    /// The cluster's name, key or addresses.
    #[error("{0}")]
    Configuration(String),
    /// A local file, a socket or the log can't be used.
    #[error("{0}")]
    Host(String),
    #[error("{0}")]
    Supervisor(String),

    #[error("{} already exists, and is not a socket that was left behind", .0.display())]
    NotASocket(PathBuf),
    #[error("{path} is attached {endpoint}{difference}: detach it first")]
    Conflict { path: String, endpoint: Endpoint, difference: &'static str },
    #[error("requests of its last guest still wait for the cluster: try again later")]
    Draining,
    #[error("a daemon has at most {MAX_ATTACHMENTS} disks: start another, and specify --daemon")]
    TooManyDisks,
    #[error("the daemon is stopping")]
    Stopping,
    #[error("the daemon does not reach its cluster: see 'pstorage health'")]
    Unreachable,
    #[error("{path} is in use at {}: stop its guest first, or add --force", address.display())]
    InUse { path: String, address: PathBuf },
    #[error(
        "{path} is not attached here. The file that had this name is: detach it by its present name, or add --socket {}",
        address.display()
    )]
    Renamed { path: String, address: PathBuf },
    #[error("another host has taken the disk over")]
    TakenOver,
    #[error("{} is fenced, and still open: stop its former guest first", .0.display())]
    FencedDevice(PathBuf),
    #[error("the disk is kept for process {}, which has yet to reconnect", .0.pid)]
    KeptFor(Process),
    #[error("{0} is not a multiple of 512 bytes")]
    PartialSector(u64),
    #[error("growing a ublk device needs Linux 6.16: detach it, resize it, and attach it again")]
    FixedSize,

    #[error("another {PROGRAM} uses {}: specify another directory with -r", .0.display())]
    DirectoryInUse(PathBuf),
    #[error("the supervisor has exited: {0}")]
    NoSupervisor(io::Error),
    #[error(
        "no {PROGRAM} runs in {}: start it with 'systemctl enable --now {PROGRAM}@{cluster}', or specify its directory \
         with --daemon",
        dir.display()
    )]
    NoDaemon { dir: PathBuf, cluster: String },
    #[error("the daemon of {} does not answer: see its log, and repeat the command", .0.display())]
    NoAnswer(PathBuf),
    #[error("the daemon does not understand the command ({0}): upgrade it")]
    BadCommand(io::Error),
    #[error("that daemon serves cluster '{0}': specify another with --daemon")]
    OtherCluster(String),
}

impl Error {
    pub(crate) fn about(self, path: &str) -> Error {
        Error::Volume(path.into(), Arc::new(self))
    }
}

impl From<Error> for String {
    fn from(error: Error) -> String {
        error.to_string()
    }
}

pub(crate) fn at(path: &Path) -> impl Fn(io::Error) -> Error {
    move |error| Error::File(path.into(), error)
}
