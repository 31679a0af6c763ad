//! Where the objects of a repository are. A store needs no more than S3 offers, and only a prune needs to delete.
//!
//! Invariant: an object appears whole and durable, or not at all, and a listing shows all that have appeared.

mod directory;
mod s3;

use crate::{Error, Result};
use std::ops::Range;
use std::sync::Arc;

pub struct Listed {
    pub name: String,
    pub bytes: u64,
    /// Unix time by the store's clock.
    pub written_s: u64,
}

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

    /// The objects in a folder, with their names in it.
    fn list(&self, folder: &str) -> Result<Vec<Listed>>;

    /// The object need not exist.
    fn delete(&self, name: &str) -> Result<()>;
}

/// `s3://BUCKET/PREFIX`, or the path of a directory.
pub fn open(location: &str) -> Result<Arc<dyn Store>> {
    match location.split_once("://") {
        Some((scheme, rest)) if scheme.eq_ignore_ascii_case("s3") => {
            Ok(Arc::new(s3::S3::from_environment(rest)?))
        }
        None if !location.is_empty() => Ok(Arc::new(directory::Directory(location.into()))),
        _ => Err(Error::Other(format!(
            "'{location}' is no repository: name a directory or s3://BUCKET/PREFIX, and a server in AWS_ENDPOINT_URL"
        ))),
    }
}

fn too_long(store: &dyn Store, name: &str) -> Error {
    Error::Damaged { object: store.place_of(name), why: "it is too long" }
}
