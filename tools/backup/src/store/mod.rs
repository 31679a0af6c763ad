//! Where the objects of a repository are. A store needs no more than S3 offers, and only a prune needs to delete.
//!
//! Invariant: an object appears whole and durable, or not at all, and a listing shows all that have appeared.

mod directory;
mod error;
mod outages;
pub(crate) mod s3;

pub use error::{LocationError, StoreError, TlsFault};
pub use s3::Refusal;

use crate::{Error, Result};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

pub struct Listed {
    pub name: String,
    pub bytes: u64,
    /// Unix time by the store's clock.
    pub written_s: u64,
    /// Its storage class lets nobody read it at once.
    pub is_archived: bool,
}

#[derive(Clone)]
pub enum Part {
    /// It is an error if the object is longer.
    Whole {
        limit: u64,
    },
    Bytes(Range<u64>),
}

/// Names have the form `FOLDER/NAME` or `NAME`.
pub trait Store: Send + Sync {
    /// The object as people find it.
    fn place_of(&self, name: &str) -> String;

    fn put(&self, name: &str, bytes: &[u8]) -> Result<()>;

    /// Like `put`, but an object that exists stays.
    fn put_if_absent(&self, name: &str, bytes: &[u8]) -> Result<()>;

    /// Fewer bytes than were asked for, if the object ends before.
    fn get(&self, name: &str, part: Part) -> Result<Vec<u8>>;

    /// How many extents one request should fetch. A bucket is slow to answer, and charges for each request: there it is a
    /// little more than a pack holds of data that does not compress.
    fn extents_per_request(&self) -> usize {
        576
    }

    /// The objects in a folder, with their names in it.
    fn list(&self, folder: &str) -> Result<Vec<Listed>>;

    /// The object need not exist.
    fn delete(&self, name: &str) -> Result<()>;
}

/// `s3://BUCKET/PREFIX`, or the path of a directory. `timeout`: how long a request is repeated during an outage.
pub fn open(location: &str, timeout: Duration) -> Result<Arc<dyn Store>> {
    match location.split_once("://") {
        Some((scheme, rest)) if scheme.eq_ignore_ascii_case("s3") => {
            Ok(Arc::new(s3::S3::from_environment(rest, timeout)?))
        }
        None if looks_remote(location) && !std::path::Path::new(location).is_dir() => {
            Err(LocationError::LooksRemote { location: location.into() }.into())
        }
        None if looks_remote(location) => {
            shards::input::warn(&format!(
                "the repository '{location}' is a directory of this host, below the current one"
            ));
            Ok(Arc::new(outages::RetryingDirectory::new(location.into(), timeout)))
        }
        None if !location.is_empty() => {
            Ok(Arc::new(outages::RetryingDirectory::new(location.into(), timeout)))
        }
        _ => Err(LocationError::Unsupported { location: location.into() }.into()),
    }
}

/// What other programs or a shell take for another place: `s3:bucket`, `s3//bucket`, `nas:/export`, `\\nas\share`, `~/x`.
fn looks_remote(location: &str) -> bool {
    let (first, rest) = location.split_once('/').unwrap_or((location, ""));
    first.contains([':', '\\'])
        || first.starts_with(|c| "~$".contains(c) || shards::input::is_quote(c) || shards::input::is_blank(c))
        || first.eq_ignore_ascii_case("s3") && rest.starts_with('/')
}

fn too_long(store: &dyn Store, name: &str) -> Error {
    Error::Damaged { object: store.place_of(name), why: "it is too long" }
}
