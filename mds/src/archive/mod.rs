//! The archive of the metadata on the chunk servers (docs/internals/archive.md).
//!
//! - `format`: the bytes of a generation; `keys`: who can open it;
//! - `archiver`: the master's choice of holders, and what is archived; `holder`: what it sends to one of them; `feed`: how
//!   it continues one generation; `hashes`: whether a log is the archive's;
//! - `fetcher`: how a recovery finds and reads the newest generation; `replay`: how that becomes a copy of the metadata.

mod archiver;
mod feed;
mod fetcher;
mod format;
mod hashes;
mod holder;
mod keys;
mod replay;
#[cfg(test)]
mod tests;

pub(crate) use archiver::Archiver;
pub(crate) use feed::{Comparison, Source};
pub use fetcher::{FetchConfig, Fetched, Fetcher};
pub(crate) use hashes::LogHashes;
pub use keys::Keyring;
pub use replay::{ArchiveError, Replay, is_newer};
