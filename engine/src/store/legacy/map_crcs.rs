//! Loads the CRCs of the map pages in their slots from `checksums` (pages/checksums.rs).
//!
//! A page of `checksums` that is damaged, stale or unreadable is rebuilt from the map pages that it describes. Its CRC
//! in the index page proves the result, so stale map pages can't get in that way.

use crate::store::chunks::Chunks;
use crate::store::disk::Op;
use crate::store::pages::cache::PageId;
use crate::store::pages::checksums::{self, CRCS_PER_PAGE, PageCrc, Part, PartCrcs};
use crate::store::pages::{self, PAIR_BYTES, PAIRS_AT_ONCE, PageKind, Written};
use crate::store::recovery::{READS_AT_ONCE, RecoveryOp};
use crate::store::{Parts, StoreError, bits};
use shards::{BLOCK_BYTES, Buf};
use std::cmp::Reverse;

/// A page of `checksums` as its index page describes it.
#[derive(Clone, Copy)]
struct Expected {
    part: Part,
    written: Written,
    crc: PageCrc,
}

/// Its methods return whether all CRCs are loaded.
#[derive(Default)]
pub struct CrcLoader {
    /// The last one is the first in the file.
    to_read: Vec<Expected>,
    reading: Vec<Expected>,
    damaged: Vec<Expected>,
    /// The map pages of the last of `damaged` that are still to be read, and the number in flight.
    map_pages: Vec<PageId>,
    in_flight: usize,
}

impl CrcLoader {
    pub fn expect(&mut self, index_page: u64, written: Written, crcs: PartCrcs) {
        let expected = |(part, crc)| Expected { part: Part { index_page, part }, written, crc };
        self.to_read.extend(crcs.into_iter().enumerate().map(expected));
    }

    pub fn start(&mut self, parts: &mut Parts) -> Result<bool, StoreError> {
        self.to_read.sort_by_key(|expected| Reverse(expected.part.number()));
        self.read_next(parts)
    }

    fn read_next(&mut self, parts: &mut Parts) -> Result<bool, StoreError> {
        let Some(first) = self.to_read.last().map(|expected| expected.part.number()) else {
            return self.rebuild(parts);
        };
        let far = self.to_read.partition_point(|expected| expected.part.number() >= first + PAIRS_AT_ONCE);
        self.reading = self.to_read.split_off(far);
        let len = (self.reading[0].part.number() - first + 1) as usize * PAIR_BYTES;
        let op = Op::Recovery(RecoveryOp::Checksums(first));
        parts.disk.read(parts.io, PageKind::Checksums, pages::offset(first, 0), len, op);
        Ok(false)
    }

    /// `data` is `None` if the pages are unreadable.
    pub fn on_checksums(
        &mut self,
        parts: &mut Parts,
        first: u64,
        data: Option<Buf>,
    ) -> Result<bool, StoreError> {
        for expected in std::mem::take(&mut self.reading) {
            let Expected { part, written, crc } = expected;
            let at = pages::offset(part.number() - first, written.place) as usize;
            let found = data.as_ref().map(|data| &data[at..at + BLOCK_BYTES]);
            match found.filter(|bytes| part.is_in(bytes, written.checkpoint) && PageCrc::of(bytes) == crc) {
                Some(bytes) => {
                    for ((id, number), crc) in
                        map_pages_of(parts.chunks, part).into_iter().zip(checksums::decode(bytes))
                    {
                        parts.chunks.held(id).map_crcs.set(number, crc);
                    }
                }
                None => self.damaged.push(expected),
            }
        }
        self.read_next(parts)
    }

    /// Starts to rebuild the next damaged page.
    fn rebuild(&mut self, parts: &mut Parts) -> Result<bool, StoreError> {
        let Some(expected) = self.damaged.last() else { return Ok(true) };
        self.map_pages = map_pages_of(parts.chunks, expected.part);
        self.read_map_pages(parts)
    }

    pub fn on_map_page(
        &mut self,
        parts: &mut Parts,
        (id, number): PageId,
        bytes: &[u8],
    ) -> Result<bool, StoreError> {
        parts.chunks.held(id).map_crcs.set(number, PageCrc::of(bytes));
        self.in_flight -= 1;
        self.read_map_pages(parts)
    }

    fn read_map_pages(&mut self, parts: &mut Parts) -> Result<bool, StoreError> {
        while self.in_flight < READS_AT_ONCE
            && let Some((id, number)) = self.map_pages.pop()
        {
            self.in_flight += 1;
            let (offset, op) = (parts.chunks[id].offset_in_slot(number), RecoveryOp::MapCrc((id, number)));
            parts.disk.read(parts.io, PageKind::Map, offset, BLOCK_BYTES, Op::Recovery(op));
        }
        if self.in_flight > 0 {
            return Ok(false);
        }
        let Expected { part, written, crc } = self.damaged.pop().expect("it is being rebuilt");
        let crc_of = |(id, number): PageId| parts.chunks[id].map_crcs.get(number);
        let crcs: Vec<_> = map_pages_of(parts.chunks, part).into_iter().map(crc_of).collect();
        if PageCrc::of(&part.encode(written.checkpoint, &crcs)) != crc {
            return Err(parts.disk.corrupt(
                PageKind::Checksums,
                pages::offset(part.number(), written.place),
                format!("the checksums of map pages that checkpoint {} wrote", written.checkpoint.0),
                "a damaged or older page, which the map pages can't replace",
            ));
        }
        parts.rewrite(PageKind::Index, part.index_page);
        self.rebuild(parts)
    }
}

/// The map pages whose CRCs a part holds, in its order.
fn map_pages_of(chunks: &Chunks, part: Part) -> Vec<PageId> {
    let owners = chunks.index.owners(part.index_page).iter().flatten();
    let pages = owners.flat_map(|id| bits(chunks[*id].in_slot).map(move |number| (*id, number)));
    pages.skip(part.part * CRCS_PER_PAGE).take(CRCS_PER_PAGE).collect()
}
