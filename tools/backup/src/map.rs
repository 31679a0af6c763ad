//! A map: the blob of each extent of one window of a file. An extent without one is zeros.

use crate::pack::{Blob, PackId};
use crate::repository::Repository;
use crate::{EXTENT_BYTES, Result, WINDOW_BYTES};
use std::collections::BTreeMap;

pub const EXTENTS: u16 = (WINDOW_BYTES / EXTENT_BYTES) as u16;
/// The extent's number, its pack, and its row of that pack's table.
const ROW_BYTES: usize = 2 + 24 + 24;

/// By the number of the extent in its window.
#[derive(Clone, Default, PartialEq, Debug)]
pub struct Map(pub BTreeMap<u16, Blob>);

impl Map {
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(self.0.len() * ROW_BYTES);
        for (extent, blob) in &self.0 {
            bytes.extend(extent.to_le_bytes().into_iter().chain(blob.pack.0));
            blob.encode_row(&mut bytes);
        }
        bytes
    }

    pub fn decode(bytes: &[u8]) -> Option<Map> {
        let row = |row: &[u8]| {
            let (extent, rest) = row.split_first_chunk()?;
            let (pack, rest) = rest.split_first_chunk()?;
            Some((u16::from_le_bytes(*extent), Blob::decode_row(PackId(*pack), rest)?))
        };
        let rows: Vec<(u16, Blob)> = bytes.chunks(ROW_BYTES).map(row).collect::<Option<_>>()?;
        let is_ordered =
            rows.is_sorted_by(|a, b| a.0 < b.0) && rows.last().is_none_or(|(last, _)| *last < EXTENTS);
        is_ordered.then(|| Map(rows.into_iter().collect()))
    }

    pub fn of_blob(repository: &Repository, blob: &Blob, contents: &[u8]) -> Result<Map> {
        Map::decode(contents)
            .ok_or("a map in it is malformed")
            .map_err(repository.damaged(&blob.pack.object()))
    }

    /// The stored bytes that it uses in each pack.
    pub fn uses(&self) -> Vec<(PackId, u32)> {
        let mut uses = BTreeMap::new();
        self.0.values().for_each(|blob| *uses.entry(blob.pack).or_default() += blob.stored_bytes);
        uses.into_iter().collect()
    }
}
