//! What each cell of an image may hold at each moment. Changes of one cell never overlap in time, and one that fails is
//! repeated until it succeeds, so the values of a cell are a sequence.

use crate::registers::{self, UNWRITTEN};
use shards::Timestamp;
use shards::sim::Rng;
use std::collections::BTreeMap;
use std::ops::Range;

/// Half a block, so that some writes and discards cover only a part of one.
pub(super) const CELL_BYTES: usize = wire::BLOCK_BYTES / 2;
const NEVER: Timestamp = Timestamp(u64::MAX);

#[derive(Clone, Copy, Debug)]
struct Version {
    value: u64,
    /// The beginning of its change, and the end of the next one.
    from: Timestamp,
    until: Timestamp,
    /// One of those that the original may have had when it was cloned. The first read decides among them.
    is_inherited: bool,
}

const ZEROS: Version = Version { value: UNWRITTEN, from: Timestamp(0), until: NEVER, is_inherited: true };

/// Cells that are not listed have never held anything but zeros.
#[derive(Default)]
pub(super) struct Contents(BTreeMap<u32, Vec<Version>>);

/// A cell ends with none, some or nearly all of it in noise, so a compressed base has groups of all lengths, and raw ones.
pub(super) fn fill(bytes: &mut [u8], value: u64, cell: u32) {
    bytes.as_chunks_mut().0.fill(registers::cell(value, 0, cell));
    if value != UNWRITTEN {
        let noise_from =
            [CELL_BYTES, registers::CELL_BYTES, CELL_BYTES / 2, CELL_BYTES / 4][value as usize % 4];
        let mut rng = Rng::new(value << 32 | u64::from(cell));
        bytes[noise_from..].as_chunks_mut().0.fill_with(|| rng.next_u64().to_le_bytes());
    }
}

/// The value of a cell as it was read. Behind the end of a file, `bytes` is empty.
pub(super) fn value_of(bytes: &[u8], cell: u32) -> Result<u64, String> {
    let Some((first, _)) = bytes.split_first_chunk::<{ registers::CELL_BYTES }>() else {
        return Ok(UNWRITTEN);
    };
    let value = registers::value_of(first, 0, cell)?;
    let mut whole = [0; CELL_BYTES];
    fill(&mut whole, value, cell);
    if bytes == whole { Ok(value) } else { Err(format!("cell {cell} is torn")) }
}

impl Contents {
    pub fn begin_change(&mut self, cells: Range<u32>, value: u64, now: Timestamp) {
        if value != UNWRITTEN {
            cells.clone().for_each(|cell| _ = self.0.entry(cell).or_insert_with(|| vec![ZEROS]));
        }
        let version = Version { value, from: now, until: NEVER, is_inherited: false };
        self.0.range_mut(cells).for_each(|(_, versions)| versions.push(version));
    }

    pub fn end_change(&mut self, cells: Range<u32>, now: Timestamp) {
        for (_, versions) in self.0.range_mut(cells) {
            let (_, older) = versions.split_last_mut().expect("the change has begun");
            older.iter_mut().for_each(|version| version.until = version.until.min(now));
        }
    }

    /// Those of a clone that was made between `since` and now.
    pub fn cloned(&self, since: Timestamp) -> Contents {
        let inherit = |versions: &Vec<Version>| {
            let current = versions.iter().filter(|version| version.until >= since);
            current.map(|version| Version { value: version.value, ..ZEROS }).collect()
        };
        Contents(self.0.iter().map(|(cell, versions)| (*cell, inherit(versions))).collect())
    }

    /// A read has found this value between `since` and now.
    pub fn saw(&mut self, cell: u32, value: u64, since: Timestamp) -> Result<(), String> {
        let mut zeros = [ZEROS];
        let versions = self.0.get_mut(&cell).map_or(&mut zeros[..], |versions| versions);
        let mut fitting = versions.iter().filter(|version| version.value == value && version.until >= since);
        let Some(newest) = fitting.next_back().copied() else {
            let list: Vec<_> =
                versions.iter().map(|v| (v.value, v.from.0 / 1000, v.until.0 / 1000)).collect();
            let since = since.0 / 1000;
            return Err(format!(
                "cell {cell} reads as {value} at {since} us; (value, from, until): {list:?}"
            ));
        };
        if newest.is_inherited {
            let others = versions.iter_mut().filter(|version| version.is_inherited && version.value != value);
            others.for_each(|version| version.until = Timestamp(0));
        }
        Ok(())
    }
}
