//! Copies the disk of a guest into a cluster, or out of it (docs/internals/transfer.md).
//!
//! | file | subject |
//! |---|---|
//! | [`import`], [`export`] | where a copy grows, and when it gets its name |
//! | `copy` | makes one [`Disk`] equal to another, and compares them |
//! | `volume`, `raw`, `nbd` | the three kinds of [`Disk`] |
//! | [`location`] | how a disk outside the cluster is named |
//! | [`header`], `source` | the files that an image names, and which of them are opened |
//! | [`tables`] | whether an image is cut off |
//! | `qemu` | `qemu-nbd` and `qemu-img`, for all formats but raw, and for Ceph |

mod copy;
mod error;
pub mod export;
pub mod header;
pub mod import;
pub mod location;
mod nbd;
mod qemu;
mod raw;
mod source;
pub mod tables;
#[cfg(test)]
mod tests;
mod volume;

pub use copy::{Options, Report};
pub use error::DiskError;
pub use header::Format;
pub use location::Location;

use shards::Buf;
use std::ops::Range;
use std::time::Duration;

type Result<T = ()> = std::result::Result<T, DiskError>;

/// How long a request waits for the cluster, or for an NBD server.
pub const TIMEOUT: Duration = Duration::from_secs(600);

/// A part of a disk, from an offset that was asked for up to `end`.
struct Map {
    /// In order. All else is known to read as zeros.
    data: Vec<Range<u64>>,
    end: u64,
}

/// Pieces begin at a multiple of 4 KiB, and have at most 1 MiB.
trait Disk: Send {
    fn size(&self) -> u64;

    /// The disk chooses the end, which lies behind `from`.
    fn map(&mut self, from: u64) -> Result<Map>;

    fn read(&mut self, pieces: &[Range<u64>]) -> Result<Vec<Buf>>;

    /// This and [`Disk::zero`] may be in flight until the next [`Disk::flush`].
    fn write(&mut self, offset: u64, data: Buf) -> Result;

    /// The piece has whole blocks. Its space is freed if the disk can do that.
    fn zero(&mut self, piece: Range<u64>) -> Result;

    /// Returns when all changes are durable.
    fn flush(&mut self) -> Result;

    fn close(self: Box<Self>) -> Result;
}
