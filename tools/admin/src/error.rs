//! Why a request or an operation has failed.

use client::ClientError;
use shards::text::cause;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;
use std::{fmt, io};
use wire::license::size_text;
use wire::mds_api::FileKind;
use wire::{MdsId, Status};

pub type Result<T, E = Error> = std::result::Result<T, E>;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A key or a settings file of this host is unusable. The text comes from its parser, and names the file.
    #[error("{0}")]
    HostSettings(String),
    #[error(transparent)]
    Discovery(#[from] discovery::NotFound),
    #[error(transparent)]
    NoMaster(#[from] NoMaster),
    #[error("no master has answered")]
    NotConnected,
    #[error("the master does not know yet which chunk servers are up: see 'pstorage health', and try again")]
    NewMaster,
    #[error("{addr}: {source}")]
    Server { addr: SocketAddr, source: ConnectError },
    #[error(transparent)]
    UnexpectedReply(#[from] wire::ask::UnexpectedReply),
    /// The reply is of the right type.
    #[error("the answer of the metadata server lacks {what}")]
    IncompleteReply { what: &'static str },
    #[error("{reason}")]
    MemberAddress { mds: MdsId, reason: String },
    /// The master's answer. `detail` may be empty.
    #[error("{}", if .detail.is_empty() { .status.text() } else { .detail })]
    Refused { status: Status, detail: String },
    #[error(transparent)]
    Client(#[from] ClientError),

    #[error("{path}: {source}")]
    At { path: String, source: Box<Error> },
    /// The path exists on this host, so the host's file was probably meant.
    #[error("{path}: {source}. Specify a path on a mount of this cluster, or a path inside the cluster")]
    HostPath { path: String, source: Box<Error> },
    #[error("'{path}' is not a file name: specify the full path")]
    NoFileName { path: String },
    #[error("{path} is {}", kind_text(*.kind))]
    NotRegularFile { path: String, kind: FileKind },
    #[error("{path} is not a directory")]
    NotDirectory { path: String },
    #[error("{path} exists, and is another kind of file")]
    ExistsAsOtherKind { path: String },
    #[error("{path} exists, and has {size_bytes} bytes")]
    ExistsWithOtherSize { path: String, size_bytes: u64 },
    #[error("{path} exists, and is no clone of this original")]
    ExistsUnrelated { path: String },

    #[error("{path} is not a volume: it has {size_bytes} bytes")]
    NotVolume { path: String, size_bytes: u64 },
    #[error("{path} has {}, and a volume can only grow", size_text(*.size_bytes))]
    WouldShrink { path: String, size_bytes: u64 },
    #[error("{path}: {source}. Grow it through the program that uses it, or stop that")]
    GrowWhileOpen { path: String, source: Box<Error> },
    #[error("the daemon that serves the disk has not grown it within a minute: see 'pstorage health'")]
    GrowTimedOut,
    #[error(
        "{path} is in use on {host}: detach or close it first. If that host is gone, use 'volume detach --lost-host'"
    )]
    InUse { path: String, host: String },
    #[error("{path} has snapshots: delete them first")]
    HasSnapshots { path: String },
    #[error("{path} was deleted, but snapshots of its directory may be left: {source}")]
    SnapshotsLeft { path: String, source: Box<Error> },
    #[error("it has no snapshot '{name}'")]
    NoSnapshot { name: String },
    #[error(
        "the master can't read all usage records of the hour {}: try again when all metadata servers are up, or ask for \
         the periods before and after it",
        crate::operations::usage::hour_text(*.hour)
    )]
    DamagedRecords { hour: u32 },
}

impl Error {
    /// The status of a refusal. `None` if the cluster has not answered: then a change may have been made.
    pub fn status(&self) -> Option<Status> {
        use Error::*;
        match self {
            HostSettings(_)
            | Discovery(_)
            | NoMaster(_)
            | NotConnected
            | NewMaster
            | Server { .. }
            | UnexpectedReply(_)
            | IncompleteReply { .. }
            | MemberAddress { .. }
            | GrowTimedOut => None,
            Refused { status, .. } => Some(*status),
            Client(error) => error.status(),
            At { source, .. }
            | HostPath { source, .. }
            | GrowWhileOpen { source, .. }
            | SnapshotsLeft { source, .. } => source.status(),
            NotRegularFile { kind: FileKind::Directory, .. } => Some(Status::IsDirectory),
            NoFileName { .. } | NotRegularFile { .. } | NotVolume { .. } | WouldShrink { .. } => {
                Some(Status::InvalidArgument)
            }
            NotDirectory { .. } => Some(Status::NotDirectory),
            ExistsAsOtherKind { .. } | ExistsWithOtherSize { .. } | ExistsUnrelated { .. } => {
                Some(Status::Exists)
            }
            InUse { .. } => Some(Status::FileBusy),
            HasSnapshots { .. } => Some(Status::NotPermitted),
            NoSnapshot { .. } => Some(Status::NotFound),
            DamagedRecords { .. } => Some(Status::NotReady),
        }
    }

    /// Whether the cause is this node's role or key, so that waiting for a master does not help.
    pub fn is_denied(&self) -> bool {
        match self {
            Error::NoMaster(search) => search.is_denied(),
            Error::At { source, .. } | Error::HostPath { source, .. } => source.is_denied(),
            _ => self.status() == Some(Status::Denied),
        }
    }

    /// Whether the metadata servers and this program refuse each other's versions.
    pub(crate) fn is_of_other_release(&self) -> bool {
        let is_refused = |(_, error): &(_, ConnectError)| error.status() == Some(Status::Version);
        matches!(self, Error::NoMaster(search) if search.is_permanent() && search.tried.iter().any(is_refused))
    }

    /// Adds the path to a refusal. An outage has nothing to do with the path.
    pub(crate) fn about(self, path: &str) -> Error {
        match self.status() {
            Some(_) => Error::At { path: path.into(), source: Box::new(self) },
            None => self,
        }
    }
}

/// Commands report their errors as text.
impl From<Error> for String {
    fn from(error: Error) -> String {
        error.to_string()
    }
}

fn kind_text(kind: FileKind) -> &'static str {
    match kind {
        FileKind::File => "a regular file",
        FileKind::Directory => "a directory",
        FileKind::Symlink => "a symbolic link",
        FileKind::Special(_) => "a device, FIFO or socket",
    }
}

/// Why one server has not served a request.
#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    #[error("{}", cause(.0))]
    Io(io::Error),
    #[error("TLS: {}", cause(.0))]
    Tls(io::Error),
    #[error(transparent)]
    Send(io::Error),
    #[error("connected, but no answer within {} s", .within.as_secs())]
    TimedOut { within: Duration },
    #[error("it closed the connection (it may be starting)")]
    Closed,
    #[error(transparent)]
    Frame(#[from] wire::frame::FrameError),
    /// The message in a frame is invalid. The text is the decoder's.
    #[error("{0}")]
    Message(String),
    /// The handshake has failed, or the server is not the master.
    #[error("{reason}")]
    Refused { status: Status, reason: String },
    /// This host does not trust the server's node.
    #[error("{reason}")]
    Untrusted { reason: String },
}

impl ConnectError {
    pub fn status(&self) -> Option<Status> {
        match self {
            ConnectError::Refused { status, .. } => Some(*status),
            _ => None,
        }
    }

    /// The status, if it is one that no retry changes: a wrong key, cluster or version.
    fn permanent_status(&self) -> Option<Status> {
        self.status().filter(|status| {
            matches!(
                status,
                Status::WrongPassword | Status::TakenOut | Status::WrongCluster | Status::Version
            )
        })
    }
}

impl From<ConnectError> for String {
    fn from(error: ConnectError) -> String {
        error.to_string()
    }
}

/// The result of one pass over the metadata servers, none of which has answered as master.
#[derive(Debug, thiserror::Error)]
pub struct NoMaster {
    pub cluster: String,
    pub tried: Vec<(SocketAddr, ConnectError)>,
}

impl NoMaster {
    /// Whether another pass would end in the same way.
    pub(crate) fn is_permanent(&self) -> bool {
        self.tried.iter().all(|(_, error)| error.permanent_status().is_some())
    }

    pub(crate) fn is_denied(&self) -> bool {
        // A revocation is final, so one server's word will do. The server of a removed host no longer answers.
        let is_revoked = self.tried.iter().any(|(_, error)| error.status() == Some(Status::TakenOut));
        is_revoked || self.is_permanent() && !self.tried.is_empty()
    }
}

impl fmt::Display for NoMaster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let cluster = &self.cluster;
        let tried: BTreeSet<String> =
            self.tried.iter().map(|(addr, error)| format!("{addr}: {error}")).collect();
        let tried = Vec::from_iter(tried).join("; ");
        write!(f, "no metadata server of cluster '{cluster}' answers as master. Tried {tried}. ")?;
        match self.tried.iter().rev().find_map(|(_, error)| error.permanent_status()) {
            Some(Status::WrongPassword | Status::TakenOut) => {
                write!(
                    f,
                    "Run 'pstorage -c {cluster} auth-node' and enter the cluster's password, or give it the \
                     --token-file of a token from 'make-token'."
                )
            }
            Some(Status::WrongCluster) => {
                write!(f, "Specify the right cluster with -c, or correct bs.list of '{cluster}'.")
            }
            Some(_) => f.write_str(&wire::legacy::version_advice(cluster)),
            None => write!(
                f,
                "Check that a majority of the metadata servers is running, and that these addresses are right \
                 (pstorage discover {cluster})."
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn no_master(errors: Vec<ConnectError>) -> Error {
        let tried = errors.into_iter().map(|error| (([127, 0, 0, 1], 2510).into(), error)).collect();
        NoMaster { cluster: "pcs1".into(), tried }.into()
    }

    #[test]
    fn a_refusal_keeps_its_status_under_a_path() {
        let error = Error::Refused { status: Status::Denied, detail: "no role".into() }.about("/vm");
        assert_eq!(error.to_string(), "/vm: no role");
        assert_eq!(error.status(), Some(Status::Denied));
        assert!(error.is_denied());
        assert!(matches!(no_master(Vec::new()).about("/vm"), Error::NoMaster(_)));
    }

    #[test]
    fn a_node_is_denied_only_if_it_is_revoked_or_every_server_refuses_it() {
        let wrong_key =
            || ConnectError::Refused { status: Status::WrongPassword, reason: "wrong key".into() };
        let denied = no_master(vec![wrong_key(), wrong_key()]);
        assert!(denied.is_denied());
        assert_eq!(denied.status(), None, "the API would blame the caller's token");
        assert!(denied.to_string().contains("Tried 127.0.0.1:2510: wrong key. Run "), "{denied}");
        assert!(!no_master(vec![wrong_key(), ConnectError::Closed]).is_denied());
        assert!(!no_master(Vec::new()).is_denied());
        let revoked = ConnectError::Refused { status: Status::TakenOut, reason: "revoked".into() };
        assert!(no_master(vec![revoked, ConnectError::Closed]).is_denied());
    }
}
