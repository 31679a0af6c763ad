//! Why a chunk was not checked or repaired.

use super::names;
use std::sync::Arc;
use wire::{CsId, Status};

pub type Result<T = (), E = Error> = std::result::Result<T, E>;

/// Can be cloned, because all chunks with the same base share its result.
#[derive(Clone, Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Request(Arc<admin::Error>),
    #[error("{0}")]
    Refused(Status),
    /// `reason` is the decoder's.
    #[error("CS#{cs}: {reason}")]
    Checksums { cs: CsId, reason: String },
    #[error("no replica can be reached (down: {})", names(.0))]
    AllDown(Vec<CsId>),
    #[error("replicas are down: {}", names(.0))]
    SomeDown(Vec<CsId>),
    #[error("it could not be compared twice")]
    ComparedOnce,
    #[error("it no longer holds the chunk")]
    ReplicaMoved,
    #[error("it is still damaged: the other replicas may lack these blocks too. See get-event")]
    ReplicaStillDamaged,

    #[error("the recovery has not found its base yet")]
    BaseUnconfirmed,
    #[error("the base has changed")]
    BaseChanged,
    #[error("the chunk no longer needs it")]
    FragmentUnused,
    #[error("it is not whole yet. See 'explain CHUNK'")]
    RebuildTimedOut,
    #[error("start its server; or remove that (rm-cs -f), and it is rebuilt elsewhere")]
    FragmentUnreachable,
    #[error("no server has taken it yet. See 'explain CHUNK'")]
    FragmentUnplaced,
    #[error("it is still damaged: the other fragments lack these blocks too. See get-event")]
    FragmentStillDamaged,
}

impl From<admin::Error> for Error {
    fn from(error: admin::Error) -> Error {
        Error::Request(Arc::new(error))
    }
}
