//! Gets the CRCs of all map pages (checksums.rs): from `checksums` at a start, and in the background from the map pages
//! themselves where release 0.1 has left none.

use super::checksums::{self, CRCS_PER_PAGE, GROUP, PageCrc, Part};
use super::load::Waiter;
use super::page::{self, INDEX_ENTRIES, PAIR_BYTES, PageKind, Written};
use super::replay::{READS_AT_ONCE, Reading};
use super::{NAMESPACE, Store, StoreError, Waiting, bits};
use shards::{Buf, Io, TimerId};
use std::io;
use std::time::Duration;
use wire::{BLOCK_BYTES, ChunkId};

pub(super) const ADOPT_TIMER: TimerId = TimerId(NAMESPACE | 6);
const ADOPT_EVERY: Duration = Duration::from_millis(20);
const ADOPT_AT_ONCE: usize = 8;

/// A page of `checksums` as its index page describes it.
#[derive(Clone, Copy)]
pub(super) struct Wanted {
    pub part: Part,
    pub written: Written,
    pub crc: PageCrc,
}

#[derive(Default)]
pub(super) struct Loading {
    pub wanted: Vec<Wanted>,
    reading: Vec<Wanted>,
    damaged: Vec<Wanted>,
    /// The map pages of the last of `damaged` that are still to be read, and the number in flight.
    to_read: Vec<(ChunkId, u32)>,
    reads_left: usize,
}

impl Store {
    /// The map pages whose CRCs a part holds, in its order.
    fn map_pages_of(&self, part: Part) -> Vec<(ChunkId, u32)> {
        let owners = &self.index.owners[part.index_page as usize * INDEX_ENTRIES as usize..];
        let chunks = owners.iter().take(INDEX_ENTRIES as usize).flatten();
        let pages = chunks.flat_map(|id| bits(self.chunks[id].exists).map(move |n| (*id, n)));
        pages.skip(part.part * CRCS_PER_PAGE).take(CRCS_PER_PAGE).collect()
    }

    pub(super) fn load_checksums(&mut self, io: &mut dyn Io) {
        self.opening().checksums.wanted.sort_by_key(|w| std::cmp::Reverse(w.part.number()));
        self.read_checksums(io);
    }

    fn read_checksums(&mut self, io: &mut dyn Io) {
        let loading = &mut self.opening().checksums;
        let Some(first) = loading.wanted.last().map(|w| w.part.number()) else {
            return self.rebuild_part(io);
        };
        let far = loading.wanted.partition_point(|w| w.part.number() >= first + GROUP);
        loading.reading = loading.wanted.split_off(far);
        let count = loading.reading[0].part.number() - first + 1;
        let wait = self.expect(Waiting::Open(Reading::Checksums(first)));
        io.read(self.checksums_file, page::offset(first, 0), count as usize * PAIR_BYTES, wait);
    }

    pub(super) fn take_checksums(&mut self, io: &mut dyn Io, first: u64, result: io::Result<Buf>) {
        for wanted in std::mem::take(&mut self.opening().checksums.reading) {
            let at = page::offset(wanted.part.number() - first, wanted.written.place) as usize;
            let found = result.as_ref().ok().map(|data| &data[at..at + BLOCK_BYTES]);
            match found.filter(|b| wanted.part.is_in(b, wanted.written.round) && PageCrc::of(b) == wanted.crc)
            {
                Some(bytes) => {
                    for ((id, number), crc) in
                        self.map_pages_of(wanted.part).into_iter().zip(checksums::decode(bytes))
                    {
                        self.chunks.get_mut(&id).expect("it owns a slot").map_crcs.set(number, crc);
                    }
                }
                None => self.opening().checksums.damaged.push(wanted),
            }
        }
        self.read_checksums(io);
    }

    /// Rebuilds the next damaged part from its map pages. Its CRC in the index page proves the result.
    fn rebuild_part(&mut self, io: &mut dyn Io) {
        let Some(wanted) = self.opening().checksums.damaged.last().copied() else {
            return self.plan_pages(io);
        };
        self.opening().checksums.to_read = self.map_pages_of(wanted.part);
        self.read_for_rebuild(io);
    }

    fn read_for_rebuild(&mut self, io: &mut dyn Io) {
        while self.opening().checksums.reads_left < READS_AT_ONCE
            && let Some((id, number)) = self.opening().checksums.to_read.pop()
        {
            self.opening().checksums.reads_left += 1;
            let wait = self.expect(Waiting::Open(Reading::MapCrc(id, number)));
            io.read(self.maps, self.chunks[&id].page_offset(number), BLOCK_BYTES, wait);
        }
        if self.opening().checksums.reads_left > 0 {
            return;
        }
        let Wanted { part, written, crc } =
            self.opening().checksums.damaged.pop().expect("it is being rebuilt");
        let crcs: Vec<_> =
            self.map_pages_of(part).iter().map(|(id, n)| self.chunks[id].map_crcs.get(*n)).collect();
        let file = format!("{}/{}", self.config.dir, PageKind::Checksums.file());
        if PageCrc::of(&part.encode(written.round, &crcs)) != crc {
            return self.break_down(StoreError::Corrupt {
                file,
                offset: page::offset(part.number(), written.place),
                expected: format!("the checksums of map pages that checkpoint {} wrote", written.round.0),
                found: "a damaged or older page, which the map pages can't replace".into(),
            });
        }
        self.write_anew(PageKind::Index, part.index_page);
        self.mended_at_start = Some(file);
        self.rebuild_part(io);
    }

    pub(super) fn take_map_crc(&mut self, io: &mut dyn Io, id: ChunkId, number: u32, bytes: &[u8]) {
        self.chunks.get_mut(&id).expect("it owns a slot").map_crcs.set(number, PageCrc::of(bytes));
        self.opening().checksums.reads_left -= 1;
        self.read_for_rebuild(io);
    }

    /// Reads the next few map pages that have no CRC. Reading one gives it a CRC (load.rs).
    pub(super) fn adopt_pages(&mut self, io: &mut dyn Io) {
        let Some(from) = self.adopt_from.filter(|_| self.is_ready()) else { return };
        if self.adopting == 0 && !self.is_pressed() {
            let pages = self.chunks.range(from.0..).flat_map(|(id, chunk)| {
                let is_unknown =
                    |n: &u32| chunk.map_crcs.get(*n) == PageCrc::UNKNOWN && !chunk.pages.contains_key(n);
                bits(chunk.exists).filter(is_unknown).map(move |n| (*id, n))
            });
            let pages: Vec<_> = pages.filter(|page| *page >= from).take(ADOPT_AT_ONCE).collect();
            self.adopt_from = pages.last().map(|(id, number)| (*id, number + 1));
            self.adopting = pages.len();
            for (id, number) in pages {
                self.read_page(io, id, number, Waiter::Adoption);
            }
        }
        if self.adopt_from.is_some() {
            io.set_timer(io.now().after(ADOPT_EVERY), ADOPT_TIMER);
        }
    }
}
