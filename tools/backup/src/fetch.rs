//! Fetches blobs in the order of their use, with many requests in flight. Neighbours in a pack come in one request.

use crate::manifest::Window;
use crate::map::Map;
use crate::pack::{Blob, open_blob, read_blob};
use crate::parallel::in_order;
use crate::repository::Repository;
use crate::store::Part;
use crate::{EXTENT_BYTES, Error, Result};

/// Bytes between two blobs that are fetched rather than making another request.
const MAX_GAP_BYTES: u64 = 1 << 20;

/// Gives back each item, with the contents of its blob if it has one.
pub fn blobs<T: Send + 'static>(
    repository: &Repository,
    items: impl Iterator<Item = (T, Option<Blob>)>,
) -> impl Iterator<Item = (T, Option<Result<Vec<u8>>>)> {
    let (mut items, max_items) = (items.peekable(), repository.store.extents_per_request());
    let jobs = std::iter::from_fn(move || {
        items.peek()?;
        let mut batch = Vec::new();
        let mut span: Option<Blob> = None;
        let is_near = |(span, blob): (Blob, Blob)| {
            span.pack == blob.pack
                && span.offset <= blob.offset
                && u64::from(blob.offset) <= span.end() + MAX_GAP_BYTES
        };
        while let Some((item, blob)) =
            items.next_if(|(_, blob)| batch.len() < max_items && span.zip(*blob).is_none_or(is_near))
        {
            if let Some(blob) = blob {
                let span = span.get_or_insert(blob);
                span.stored_bytes = span.stored_bytes.max(blob.offset + blob.stored_bytes - span.offset);
            }
            batch.push((item, blob));
        }
        let bytes =
            span.map_or(0, |span| u64::from(span.stored_bytes).max(batch.len() as u64 * EXTENT_BYTES));
        let repository = repository.clone();
        Some((bytes, move || fetch(&repository, span, batch)))
    });
    in_order(jobs).flatten()
}

/// `span` covers all blobs of the batch.
fn fetch<T>(
    repository: &Repository,
    span: Option<Blob>,
    batch: Vec<(T, Option<Blob>)>,
) -> Vec<(T, Option<Result<Vec<u8>>>)> {
    let Some(span) = span else { return batch.into_iter().map(|(item, _)| (item, None)).collect() };
    let fetched = repository.store.get(&span.pack.object(), Part::Bytes(span.offset.into()..span.end()));
    let open = |blob: Blob| match &fetched {
        Ok(bytes) => {
            let start = (blob.offset - span.offset) as usize;
            // Opening overwrites a blob, and several items may have the same.
            let mut sealed =
                bytes.get(start..start + blob.stored_bytes as usize).unwrap_or_default().to_vec();
            open_blob(repository, &blob, blob.offset.into(), &mut sealed)
        }
        // A bad sector fails the whole request, and costs only one blob.
        Err(Error::Damaged { .. }) => read_blob(repository, &blob),
        Err(other) => Err(other.clone()),
    };
    batch.into_iter().map(|(item, blob)| (item, blob.map(open))).collect()
}

/// The same for the maps of windows, each from the first of its copies that can be read.
pub fn maps<'a, T: Send + 'static>(
    repository: &Repository,
    items: impl Iterator<Item = (T, Option<&'a Window>)>,
) -> impl Iterator<Item = (T, Option<Result<Map>>)> {
    let items = items.map(|(item, window)| {
        let copies: Vec<Blob> = window.into_iter().flat_map(Window::maps).collect();
        let first = copies.first().copied();
        ((item, copies), first)
    });
    blobs(repository, items).map(|((item, copies), read)| {
        let map = read.map(|read| match (read, copies.get(1)) {
            (Err(fault), Some(other)) => {
                // The map is lost only if both copies are.
                let read = read_blob(repository, other)
                    .map_err(|second| if fault.is_loss() { second } else { fault });
                Map::of_blob(repository, other, &read?)
            }
            (read, _) => Map::of_blob(repository, &copies[0], &read?),
        });
        (item, map)
    })
}
