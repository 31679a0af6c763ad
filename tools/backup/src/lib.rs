//! Repositories of backups (docs/internals/backups.md). Each backup is a [`Manifest`], which names maps, which name the
//! extents of a file. Maps and extents are *blobs* in *packs*. No object is ever changed, and backups share blobs.
//!
//! | file | subject |
//! |---|---|
//! | [`store`] | objects in a bucket or a directory |
//! | `repository`, `seal` | the names of objects; their compression and encryption |
//! | `key`, `header` | from a key file to the keys of the objects |
//! | [`manifest`], `map`, `pack` | the formats |
//! | `writer`, `uploader` | makes a backup |
//! | `catalog`, `retention` | the backups of each path in order; which of them expire |
//! | `inventory`, `verify` | which packs are whole, by the listing and by reading them |
//! | `parallel`, `fetch` | many requests in flight |
//! | [`restore`], `reader` | reads all of a backup; reads parts of its files |
//! | `pins`, `prune` | what is in use; deleting the rest |
//! | [`to_file`], [`mount`] | backups without a cluster |
//! | `legacy` | what only the backups of earlier releases need |

mod catalog;
mod error;
mod fetch;
mod header;
mod inventory;
mod key;
mod legacy;
pub mod manifest;
mod map;
pub mod mount;
mod pack;
mod parallel;
mod pins;
mod prune;
mod reader;
mod repository;
pub mod restore;
mod retention;
mod seal;
pub mod store;
#[cfg(test)]
mod tests;
pub mod to_file;
mod uploader;
mod verify;
mod versions;
mod writer;

pub use catalog::{Catalog, Summary};
pub use error::{Error, IoError, Result};
pub use inventory::Inventory;
pub use key::Key;
pub use manifest::Manifest;
pub use pins::Pin;
pub use prune::{Pruned, prune};
pub use reader::{Reader, data_cipher};
pub use repository::Repository;
pub use retention::Retention;
pub use verify::{Verified, verify};
pub use versions::{FileVersion, versions};
pub use writer::{Source, Version, Writer};

/// What is stored, compared and fetched as a whole. The cluster finds changes by the same unit.
pub const EXTENT_BYTES: u64 = wire::extents::EXTENT_BYTES;
/// The part of a file that one map describes.
pub const WINDOW_BYTES: u64 = 128 << 20;

fn if_present<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(Error::Missing { .. }) => Ok(None),
        other => other.map(Some),
    }
}

/// Runs every parser on the bytes, for the fuzzer.
pub fn parse_anything(bytes: &[u8]) {
    let _ = (header::Header::decode(bytes), map::Map::decode(bytes), pack::decode_table(bytes));
    let _ = (Key::parse(bytes), str::from_utf8(bytes).map(manifest::parse_name));
    let _ = restore::Checkpoint::decode(bytes, &Manifest::default());
    store::s3::parse_anything(bytes);
    let _ = (Manifest::decode(bytes), pins::Record::decode(bytes), seal::unpack(bytes, 1 << 20));
}
