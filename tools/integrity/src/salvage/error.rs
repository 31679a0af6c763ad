//! Why a chunk was not read or replaced.

use std::net::SocketAddr;
use wire::{CsId, Status};

pub type Result<T = (), E = Error> = std::result::Result<T, E>;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Request(#[from] admin::Error),
    /// The master's reason not to replace the chunk now.
    #[error("{0}")]
    Obstacle(String),
    #[error("the master has described a malformed base")]
    MalformedBase,
    /// The text is the decoder's.
    #[error("{0}")]
    MalformedReply(String),
    #[error("{addr}: {status}")]
    ReadRefused { addr: SocketAddr, status: Status },
    #[error("{addr}: the data was damaged on its way")]
    DamagedInTransit { addr: SocketAddr },
    #[error("a chunk that it was forked from has changed meanwhile: repeat the command")]
    AncestorChanged,
    #[error("it is being converted or trimmed: repeat the command")]
    HeaderChanges,
    #[error("the master does not know its base at present: repeat the command")]
    UnknownBase,
    #[error("CS#{0} has returned meanwhile: repeat the command")]
    ServerReturned(CsId),
    #[error("the new chunk has no primary")]
    NoPrimary,
    #[error("CS#{cs}: {status}")]
    WriteRefused { cs: CsId, status: Status },
    #[error("the copy can't be written to CS#{cs}: {source}")]
    WriteTimedOut { cs: CsId, source: admin::Error },
}

/// Commands report their errors as text.
impl From<Error> for String {
    fn from(error: Error) -> String {
        error.to_string()
    }
}
