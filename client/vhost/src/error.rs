//! Why a message is refused, a queue does not start, or a connection ends.

use crate::blk::SECTOR_BYTES;
use crate::drain::Abandoned;
use client::ClientError;
use client::owner::GrowError;
use std::io;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Client(#[from] ClientError),
    #[error(transparent)]
    Abandoned(#[from] Abandoned),
    #[error("the client has stopped")]
    ClientStopped,
    #[error("another frontend is connected")]
    SecondFrontend,
    #[error("the last server has not left all that is needed to continue the connection")]
    Transcript,
    #[error("a running queue can't be continued without an inflight region")]
    NoInflight,
    #[error("request {0}: {1}")]
    Request(u32, Box<Error>),

    // Messages.
    #[error("it is not supported")]
    Unsupported,
    #[error("the payload is too short")]
    ShortPayload,
    #[error("a file descriptor is missing")]
    MissingFile,
    #[error("only the field 'writeback' can be set")]
    ReadOnlyField,

    // Memory.
    #[error("mapping memory: {0}")]
    Mapping(io::Error),
    #[error("too many regions")]
    TooManyRegions,
    #[error("the memory region at {0:#x} overlaps another")]
    OverlappingRegion(u64),
    #[error("there is no memory region at {0:#x}")]
    NoRegion(u64),

    // Queues.
    #[error("there is no queue {0}")]
    NoQueue(u32),
    #[error("{0} is not a size of a queue")]
    QueueSize(u32),
    #[error("a queue without kicks is not supported")]
    NoKicks,
    #[error("its {0} is misaligned or outside the shared memory")]
    MisplacedArea(&'static str),
    #[error("it does not fit the frontend's inflight region")]
    InflightSize,
    #[error("its inflight region has version {0}: start the newer server")]
    InflightVersion(u16),

    // Resizing.
    #[error(transparent)]
    Grow(#[from] GrowError),
    #[error("{0} is not a multiple of {SECTOR_BYTES} bytes")]
    PartialSector(u64),
    #[error("only root and the server's user may resize the disk")]
    ResizeDenied,
    #[error("that server has another file")]
    OtherFile,
}
