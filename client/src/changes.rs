//! What differs between two files that stem from one another, and the space that a file takes. Chunk servers answer
//! from their maps, and read no data (docs/internals/clones.md, "Changed blocks").
//!
//! Invariant: an extent counts as unchanged only if both files name one chunk there; or one server names one place for
//! both chunks and has every write of both; or both show the same blocks of one base. Whatever can't be proved so counts
//! as changed.

use crate::call::{Call, FileMap};
use crate::cluster::{Cluster, File};
use crate::error::{ClientError, Result};
use std::ops::Range;
use std::sync::mpsc::channel;
use std::time::Duration;
use wire::ChunkId;
use wire::ask;
use wire::extents::{EXTENT_BYTES, Extent, Listing, Version};
use wire::mds_api::{ChunkMap, LeaseMode};

/// Chunks that are asked about at once.
const AT_ONCE: usize = 32;
/// Chunks whose maps one request asks for.
const MAPS_AT_ONCE: u64 = 1024;
const WHOLE: Range<u64> = 0..u64::MAX;
/// A secondary learns the watermark of a chunk a moment after its last write or activation.
const LAG: Duration = Duration::from_millis(30);
const TRIES: u32 = 5;
/// One comparison waits so long in all for chunks that are on their way to another base. Then they count as changed.
const REBASE_TIMEOUT: Duration = Duration::from_secs(60);
const ASK_AGAIN: Duration = Duration::from_millis(100);

/// Bits of what is known of an extent.
const IN_OLD: u8 = 1;
const IN_NEW: u8 = 2;
const SAME: u8 = 4;

/// Bytes that may differ.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Change {
    pub range: Range<u64>,
    /// They are zeros now, and take no space.
    pub is_hole: bool,
}

/// The space of one replica of a file, in bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Usage {
    /// Blocks of 4 KiB that hold data.
    pub data_bytes: u64,
    /// Extents of 64 KiB that no other file shares: removing the file frees them.
    pub exclusive_bytes: u64,
}

/// Whether the extents that a listing marks as shared are those of the relative as `other` lists it.
pub fn proves(listing: &Listing, other: &Listing) -> bool {
    let version = other.version;
    // A later version of a coded chunk may have another base.
    let is_current = |r: &Version| {
        r.sequence == version.sequence || r.sequence > version.sequence && other.base().is_none()
    };
    listing.related_clones.first().is_some_and(|r| r.chunk == version.chunk && is_current(r))
}

/// For each extent, whether it is the same in two chunks. `proof`: a listing of one that [`proves`] what they share.
fn same_extents(old: &Listing, new: &Listing, proof: Option<&Listing>) -> Vec<bool> {
    let [(old_base, of_old), (new_base, of_new)] =
        [old, new].map(|listing| listing.base().unwrap_or_default());
    let is_same = |(nth, (old, new)): (usize, (&Extent, &Extent))| {
        let is_shared =
            proof.and_then(|proof| proof.extents.get(nth)).is_some_and(|extent| extent.same_as & 1 != 0);
        let is_of_base = old.same_as & of_old != 0 && new.same_as & of_new != 0;
        old_base == new_base && old.blocks == new.blocks && (is_shared || is_of_base)
    };
    old.extents.iter().zip(&new.extents).enumerate().map(is_same).collect()
}

/// A file, and its chunks.
struct Side<'a> {
    file: &'a File,
    map: FileMap,
}

impl<'a> Side<'a> {
    fn of(file: &'a File) -> Result<Side<'a>> {
        // Writes that wait here may go to chunks that don't exist yet, or are still shared.
        file.fsync()?;
        Ok(Side { file, map: file.map()? })
    }

    /// With only the chunks in a range of bytes, so that a walk through a large file fetches each map once.
    fn within(file: &'a File, bytes: &Range<u64>) -> Result<Side<'a>> {
        if *bytes == WHOLE {
            return Side::of(file);
        }
        file.fsync()?;
        let mut side = Side { file, map: FileMap { attr: file.attr()?, chunks: Vec::new() } };
        let end = bytes.end.min(side.map.attr.size_bytes).div_ceil(side.chunk_bytes());
        for first in (bytes.start / side.chunk_bytes()..end).step_by(MAPS_AT_ONCE as usize) {
            let count = MAPS_AT_ONCE.min(end - first) as u32;
            let request = ask::Map { file: side.map.attr.file, first: first as u32, count };
            side.map.chunks.extend(file.cluster.mds(request)?);
        }
        Ok(side)
    }

    fn chunk_bytes(&self) -> u64 {
        u64::from(self.map.attr.chunk_bytes).max(EXTENT_BYTES)
    }

    fn start_of(&self, index: u32) -> u64 {
        u64::from(index) * self.chunk_bytes()
    }

    fn chunk(&self, index: u32) -> Option<ChunkId> {
        self.map.chunks.binary_search_by_key(&index, |map| map.index).ok().map(|at| self.map.chunks[at].chunk)
    }

    fn may_have_base(&self, bytes: &Range<u64>) -> bool {
        self.maps(bytes).any(|map| map.epoch.may_have_base())
    }

    /// A number that changes when a chunk in a range of bytes gets another base. `None` while one is on its way.
    fn bases_at_rest(&self, bytes: &Range<u64>) -> Result<Option<u64>> {
        let first = (bytes.start / self.chunk_bytes()) as u32;
        let count = bytes.end.div_ceil(self.chunk_bytes()) as u32 - first;
        self.file.cluster.mds(ask::AtRest { file: self.map.attr.file, first, count })
    }

    /// The indexes of the chunks that exist in a range of bytes.
    fn indexes(&self, bytes: &Range<u64>) -> impl Iterator<Item = u32> {
        self.maps(bytes).map(|map| map.index)
    }

    fn maps(&self, bytes: &Range<u64>) -> impl Iterator<Item = &ChunkMap> {
        let first = self
            .map
            .chunks
            .partition_point(|map| self.start_of(map.index) + self.chunk_bytes() <= bytes.start);
        self.map.chunks[first..].iter().take_while(|map| self.start_of(map.index) < bytes.end)
    }
}

impl File {
    /// The ranges in which this file may differ from `old`, in order; without `old`, those that hold data. They are
    /// aligned to 64 KiB and end at this file's size at the latest. `old` counts as zeros behind its size.
    ///
    /// It may report too much, never too little: between files that are no clones or snapshots of one another, all data
    /// differs. A write during the call may or may not be reported. It waits up to a minute for chunks that are being coded.
    pub fn changes(&self, old: Option<&File>) -> Result<Vec<Change>> {
        self.changes_in(old, WHOLE)
    }

    /// [`File::changes`], cut to a range of bytes.
    pub fn changes_in(&self, old: Option<&File>, within: Range<u64>) -> Result<Vec<Change>> {
        let new = Side::within(self, &within)?;
        let old = old.map(|old| Side::within(old, &within)).transpose()?;
        let end = within.end.min(new.map.attr.size_bytes);
        let span = AT_ONCE as u64 * new.chunk_bytes().max(old.as_ref().map_or(0, Side::chunk_bytes));
        let mut changes: Vec<Change> = Vec::new();
        let mut at = within.start;
        let mut time_left = REBASE_TIMEOUT;
        while at < end {
            let window = at..(at / span + 1).saturating_mul(span).min(end);
            for (nth, known) in
                (at / EXTENT_BYTES..).zip(compare_at_rest(&new, old.as_ref(), &window, &mut time_left)?)
            {
                if known & SAME != 0 || known == 0 {
                    continue;
                }
                let range = (nth * EXTENT_BYTES).max(at)..((nth + 1) * EXTENT_BYTES).min(end);
                let is_hole = known & IN_NEW == 0;
                match changes.last_mut() {
                    Some(last) if (last.range.end, last.is_hole) == (range.start, is_hole) => {
                        last.range.end = range.end
                    }
                    _ => changes.push(Change { range, is_hole }),
                }
            }
            at = window.end;
        }
        Ok(changes)
    }

    pub fn usage(&self) -> Result<Usage> {
        let chunks = Side::of(self)?.map.chunks;
        let mut usage = Usage::default();
        for maps in chunks.chunks(AT_ONCE) {
            let questions: Vec<_> = maps.iter().map(|map| (map.index, None)).collect();
            for (map, listing) in maps.iter().zip(self.list(&questions)?) {
                usage.data_bytes += listing.data_bytes();
                usage.exclusive_bytes += if map.is_shared { 0 } else { listing.exclusive_bytes() };
            }
        }
        Ok(usage)
    }

    /// Lists chunks by their indexes, each compared with a relative.
    fn list(&self, questions: &[(u32, Option<ChunkId>)]) -> Result<Vec<Listing>> {
        let mut listings = Vec::new();
        for questions in questions.chunks(AT_ONCE) {
            let mut answers = Vec::new();
            for &(index, relative) in questions {
                let (tell, hear) = channel();
                let done = Box::new(move |listing| drop(tell.send(listing)));
                let handle = self.handle();
                self.cluster.submit(handle.asks(Call::Extents { file: handle.file, index, relative, done }));
                answers.push(hear);
            }
            // The client completes or drops every call that it has got before this one.
            self.cluster.stats()?;
            for answer in answers {
                listings.push(answer.recv().map_err(|_| ClientError::Closed("the client has stopped"))??);
            }
        }
        Ok(listings)
    }
}

impl Cluster {
    /// Bytes of one replica of these chunks, in extents that no other chunk shares.
    pub fn exclusive_bytes(&self, chunks: &[ChunkMap]) -> Result<u64> {
        let mut bytes = 0;
        for maps in chunks.chunk_by(|a, b| a.file == b.file) {
            let file = self.open_id(maps[0].file, LeaseMode::Look)?;
            for maps in maps.chunks(AT_ONCE) {
                let questions: Vec<_> = maps.iter().map(|map| (map.index, None)).collect();
                bytes += file.list(&questions)?.iter().map(Listing::exclusive_bytes).sum::<u64>();
            }
        }
        Ok(bytes)
    }
}

/// As [`compare`], at a time when related clones are on the same base. Between two bases nothing proves that an extent is unchanged,
/// so each rebase would cost a full backup of its chunk.
fn compare_at_rest(
    new: &Side,
    old: Option<&Side>,
    window: &Range<u64>,
    time_left: &mut Duration,
) -> Result<Vec<u8>> {
    if let Some(old) = old.filter(|old| old.may_have_base(window) || new.may_have_base(window)) {
        let bases = || -> Result<_> { Ok(old.bases_at_rest(window)?.zip(new.bases_at_rest(window)?)) };
        while !time_left.is_zero() {
            if let Some(before) = bases()? {
                let known = compare(new, Some(old), window)?;
                if known.is_empty() || bases()? == Some(before) {
                    return Ok(known);
                }
            }
            std::thread::sleep(ASK_AGAIN);
            *time_left = time_left.saturating_sub(ASK_AGAIN);
        }
    }
    compare(new, old, window)
}

/// What is known of each extent that a window touches. Empty if both files have the same chunks there.
fn compare(new: &Side, old: Option<&Side>, window: &Range<u64>) -> Result<Vec<u8>> {
    let old_size = old.map_or(0, |old| old.map.attr.size_bytes);
    // A chunk may hold anything behind the size of its file, where that file counts as zeros.
    let same_until =
        if new.map.attr.size_bytes <= old_size { u64::MAX } else { old_size / EXTENT_BYTES * EXTENT_BYTES };
    let related = old.filter(|old| old.chunk_bytes() == new.chunk_bytes());
    let differs = |index: &u32| {
        related.is_none_or(|old| {
            old.chunk(*index) != new.chunk(*index) || new.start_of(*index) + new.chunk_bytes() > same_until
        })
    };
    let of_old: Vec<_> =
        old.iter().flat_map(|old| old.indexes(window)).filter(differs).map(|index| (index, None)).collect();
    let old_listings = old.map_or(Ok(Vec::new()), |old| old.file.list(&of_old))?;
    let old_listing = |index: u32| {
        related.and(of_old.iter().position(|asked| asked.0 == index)).map(|at| &old_listings[at])
    };
    let relative = |index| old_listing(index).map(|listing| listing.version.chunk);
    let of_new: Vec<_> = new.indexes(window).filter(differs).map(|index| (index, relative(index))).collect();
    if of_old.is_empty() && of_new.is_empty() {
        return Ok(Vec::new());
    }

    let first = window.start / EXTENT_BYTES;
    let mut known = vec![0; (window.end.div_ceil(EXTENT_BYTES) - first) as usize];
    let held = |listing: &Listing| listing.extents.iter().map(|extent| extent.blocks != 0).collect();
    let mut mark = |start: u64, until: u64, extents: Vec<bool>, bit: u8| {
        for (nth, applies) in (start / EXTENT_BYTES..).zip(extents) {
            if let Some(known) = nth.checked_sub(first).and_then(|at| known.get_mut(at as usize))
                && applies
                && nth * EXTENT_BYTES < until
            {
                *known |= bit;
            }
        }
    };
    if let Some(old) = old {
        for ((index, _), listing) in of_old.iter().zip(&old_listings) {
            mark(
                old.start_of(*index),
                old_size.min(old.start_of(*index) + old.chunk_bytes()),
                held(listing),
                IN_OLD,
            );
        }
    }
    for (&(index, _), listing) in of_new.iter().zip(new.file.list(&of_new)?) {
        let start = new.start_of(index);
        mark(start, start + new.chunk_bytes(), held(&listing), IN_NEW);
        if let Some((old, of_old)) = related.zip(old_listing(index)) {
            let same = find_same(new.file, old.file, index, listing, of_old)?;
            mark(start, same_until.min(start + new.chunk_bytes()), same, SAME);
        }
    }
    Ok(known)
}

/// The extents that are the same in two chunks, as far as a primary that has both, or their base, shows.
fn find_same(new: &File, old: &File, index: u32, mut of_new: Listing, of_old: &Listing) -> Result<Vec<bool>> {
    for _ in 0..TRIES {
        if of_new.shares_any() && proves(&of_new, of_old) {
            return Ok(same_extents(of_old, &of_new, Some(&of_new)));
        }
        if of_new.data_bytes() == 0 || of_old.data_bytes() == 0 {
            break;
        }
        let reverse = old.list(&[(index, Some(of_new.version.chunk))])?.remove(0);
        if reverse.shares_any() && proves(&reverse, &of_new) {
            return Ok(same_extents(&reverse, &of_new, Some(&reverse)));
        }
        if !of_new.shares_any() && !reverse.shares_any() {
            break;
        }
        std::thread::sleep(LAG);
        of_new = new.list(&[(index, Some(of_old.version.chunk))])?.remove(0);
    }
    Ok(same_extents(of_old, &of_new, None))
}
