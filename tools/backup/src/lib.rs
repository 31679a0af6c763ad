//! Repositories of backups (docs/internals/backups.md). Each backup is a [`Manifest`], which names maps, which name the
//! extents of a file. Maps and extents are *blobs* in *packs*. No object is ever changed, and backups share blobs.
//!
//! | file | subject |
//! |---|---|
//! | [`store`] | objects in a bucket or a directory |
//! | `repository`, `seal` | the names of objects; their compression and encryption |
//! | [`manifest`], `map`, `pack` | the formats |
//! | `writer`, `uploader` | makes a backup |
//! | `reader` | reads the files of one |
//! | `pins`, `prune` | what is in use; deleting the rest |
//! | [`to_file`], [`mount`] | backups without a cluster |

pub mod manifest;
mod map;
pub mod mount;
mod pack;
mod pins;
mod prune;
mod reader;
mod repository;
mod seal;
pub mod store;
#[cfg(test)]
mod tests;
pub mod to_file;
mod uploader;
mod writer;

pub use manifest::Manifest;
pub use pins::Pin;
pub use prune::{Pruned, Retention, prune};
pub use reader::{Reader, Verified, data_cipher, verify};
pub use repository::Repository;
pub use writer::{Source, Writer};

/// What is stored, compared and fetched as a whole. The cluster finds changes by the same unit.
pub const EXTENT_BYTES: u64 = wire::extents::EXTENT_BYTES;
/// The part of a file that one map describes.
pub const WINDOW_BYTES: u64 = 128 << 20;

/// Each is a sentence for the administrator.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Error {
    #[error("{object} is missing")]
    Missing { object: String },
    #[error("{object} is damaged: {why}")]
    Damaged { object: String, why: &'static str },
    /// The store has refused a request, or can't be reached.
    #[error("{object}: {why}")]
    Store { object: String, why: String },
    #[error("{0}")]
    Other(String),
}

pub type Result<T> = std::result::Result<T, Error>;

impl From<Error> for String {
    fn from(error: Error) -> String {
        error.to_string()
    }
}

fn if_present<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(Error::Missing { .. }) => Ok(None),
        other => other.map(Some),
    }
}

/// Runs every parser on the bytes, for the fuzzer. In a repository only the header reaches one without authentication.
pub fn parse_anything(bytes: &[u8]) {
    let _ = (repository::Header::decode(bytes), map::Map::decode(bytes), pack::decode_table(bytes));
    let _ = (Manifest::decode(bytes), pins::Record::decode(bytes), seal::unpack(bytes, 1 << 20));
}
