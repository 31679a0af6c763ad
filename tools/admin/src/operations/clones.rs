//! Clones of files.

use super::{Created, resolve, resolve_parent, set_xattr, volumes};
use crate::mds_link::MdsLink;
use crate::{Error, Result};
use wire::ask;
use wire::mds_api::{CLONE_ORIGIN_XATTR, FileAttr, FileKind};
use wire::{ChunkId, ClientId, FileId, Status};

/// The most that the master puts into one answer.
const CHUNKS_AT_ONCE: u32 = 4096;

/// Refused if the name exists.
pub fn create(link: &mut MdsLink, original: FileId, path: &str) -> Result<FileAttr> {
    let (parent, name) = resolve_parent(link, path)?;
    link.ask(ask::CloneFile { client: ClientId(0), file: original, parent, name: name.into() })
}

/// The same for a caller that may not have got the answer to its first try. The clone that it has made then is found,
/// whatever was written since to either file.
pub fn create_or_find(link: &mut MdsLink, original: &FileAttr, path: &str) -> Result<Created<FileId>> {
    // With the clone's own number in it, a copy of the attribute can't be mistaken for this clone.
    let origin = |clone: FileId| format!("{} {clone}", original.file).into_bytes();
    let (clone, is_new) = match create(link, original.file, path) {
        Ok(clone) => (clone.file, true),
        // The quota is checked first, and the first try may have used it up.
        Err(error) if matches!(error.status(), Some(Status::Exists | Status::QuotaExceeded)) => {
            let Ok(found) = resolve(link, path) else { return Err(error) };
            if recorded_origin(link, found.file)? == Some(origin(found.file)) {
                return Ok(Created { value: found.file, is_new: false });
            }
            if !is_unchanged_clone(link, &found, original)? {
                return Err(Error::ExistsUnrelated { path: path.into() });
            }
            (found.file, false)
        }
        Err(error) => return Err(error),
    };
    // The original may be any file, and an image that is not raw changes its size while the guest writes.
    volumes::declare(link, clone)?;
    set_xattr(link, clone, CLONE_ORIGIN_XATTR, origin(clone))?;
    Ok(Created { value: clone, is_new })
}

fn recorded_origin(link: &mut MdsLink, file: FileId) -> Result<Option<Vec<u8>>> {
    match link.ask(ask::GetXattr { file, name: CLONE_ORIGIN_XATTR.into() }) {
        Ok(value) => Ok(Some(value)),
        Err(error) if error.status() == Some(Status::NoAttribute) => Ok(None),
        Err(error) => Err(error),
    }
}

/// For a first try that ended before it had recorded the origin.
fn is_unchanged_clone(link: &mut MdsLink, found: &FileAttr, original: &FileAttr) -> Result<bool> {
    let shape = |attr: &FileAttr| (attr.kind, attr.size_bytes, attr.allocated_bytes, attr.chunk_bytes);
    if found.kind != FileKind::File || found.file == original.file || shape(found) != shape(original) {
        return Ok(false);
    }
    let indexes =
        if found.allocated_bytes == 0 { 0 } else { found.size_bytes.div_ceil(found.chunk_bytes.into()) };
    for first in (0..u32::try_from(indexes).unwrap_or(u32::MAX)).step_by(CHUNKS_AT_ONCE as usize) {
        if chunks(link, found.file, first)? != chunks(link, original.file, first)? {
            return Ok(false);
        }
    }
    Ok(true)
}

fn chunks(link: &mut MdsLink, file: FileId, first: u32) -> Result<Vec<(u32, ChunkId)>> {
    let chunks = link.ask(ask::Map { file, first, count: CHUNKS_AT_ONCE })?;
    Ok(chunks.iter().map(|map| (map.index, map.chunk)).collect())
}
