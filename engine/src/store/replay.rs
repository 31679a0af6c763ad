//! Opening the store: loads the last valid round from `index` and `units`, then applies the journal's records.
//!
//! Only map pages that records touch are read. For extents, the data must be checked: their record and their units are
//! written at the same time, so after a crash there may be a record without the data. A unit is accepted if each of its
//! blocks matches the record or is covered by a later small write or discard (which may have reached the unit). It is
//! accepted unread if the write is known to have been acknowledged (its sequence is committed): then a mismatch is
//! damage, which the checksum will reveal, and not an interrupted write. Unreadable units are accepted too, because
//! they may have been acknowledged; reading them is an error until they are written again. Otherwise the chunk keeps
//! its previous unit, and remembers that ([`super::ChunkInfo::is_torn`]). If that unit belongs to another chunk by now,
//! the write must have been complete once, so its data is damaged.
//!
//! The references to units after the replay are those of the valid round, minus the units that the touched pages named
//! before, plus the units they name now. (A record may name a unit that now belongs to another chunk. Then a later
//! record has replaced it, so its page no longer names it after the replay. Therefore units are only counted after all
//! records were applied.)

use super::checksums::{GROUP, Part, Witness};
use super::load::Waiter;
use super::map_crcs::{Loading, Wanted};
use super::overlay::{Held, OverlayBlock, OverlayTotals};
use super::page::{self, INDEX_ENTRIES, IndexEntry, PAIR_BYTES, PageKind, Round, Written};
use super::record::{Kind, MAX_BLOCKS, Record};
use super::write::{Awaited, discard};
use super::{
    Chunk, PAGE_BLOCKS, PAGE_UNITS, Store, StoreConfig, StoreError, UNIT_BLOCKS, UNIT_BYTES, Waiting, bits,
    pages_of,
};
use shards::journal::{Attempt, Checkpoint, Position};
use shards::{Buf, Io};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;
use wire::{BLOCK_BYTES, BlockCrc, ChunkId, Sequence, TailEntry};

const MARK_NAME: &str = "pstorage chunk store ";
const MARK: &[u8] = b"pstorage chunk store 4\n";
/// Pairs of pages to read at once from `index`, `units` and `shares`.
pub(super) const PAIRS_AT_ONCE: u64 = GROUP;
/// Maximum number of map pages, or units of extents, to read at the same time.
pub(super) const READS_AT_ONCE: usize = 32;

/// The file that marks the store as completely created.
pub(super) fn mark_path(config: &StoreConfig) -> String {
    format!("{}/store", config.dir)
}

pub(super) fn check_mark(path: &str, bytes: &[u8]) -> Result<(), StoreError> {
    if bytes == MARK {
        return Ok(());
    }
    let (expected, found) = (String::from_utf8_lossy(MARK), String::from_utf8_lossy(bytes));
    let (file, expected, found) = (path.into(), expected.trim().to_string(), found.trim().to_string());
    Err(if found.starts_with(MARK_NAME) {
        StoreError::Format { file, expected, found }
    } else {
        StoreError::Corrupt { file, offset: 0, expected, found }
    })
}

/// The purpose of a disk operation during the start.
#[derive(Clone, Copy, Debug)]
pub(super) enum Reading {
    Mark,
    /// A killed process may have left large writes unsynced. They must not be accepted and vanish afterwards.
    SyncData,
    Witness,
    /// Pages of `checksums`, starting with this one.
    Checksums(u64),
    /// A map page whose CRC is needed to rebuild a page of `checksums`.
    MapCrc(ChunkId, u32),
    /// Pages of `index`, `units` or `shares`, starting with this one.
    Pages(PageKind, u64),
    /// A unit of an extent: index of the record, and unit within it.
    Extent(usize, u32, Attempt),
}

/// Units whose newest large write is incomplete: its sequence, and the generation of the last small write before it.
type Torn = BTreeMap<(ChunkId, u32), (Sequence, u64)>;

#[derive(Default)]
pub(super) struct Opening {
    records: Vec<(Record, Held)>,
    /// Total size of the payloads that are in memory.
    held_bytes: u64,
    bad_record: Option<String>,
    index_pages: u64,
    units_pages: u64,
    /// Number of pages in the file `shares`.
    shares_pages: u64,
    /// Sum over the rounds of these pages: as recorded in the checkpoint, and as found.
    expected_sum: u64,
    sum: u64,
    /// Pages with one place that is damaged or was written by an interrupted round. The first round rewrites them,
    /// because such a place could otherwise pass for a committed version later.
    odd: Vec<(PageKind, u64)>,
    pub checksums: Loading,
    /// Map pages that must be read.
    pages: Vec<(ChunkId, u32)>,
    /// Units of extents that must be checked.
    checks: Vec<(usize, u32)>,
    reads_left: usize,
    /// Units that are accepted.
    good: BTreeSet<(usize, u32)>,
}

impl Opening {
    pub fn new() -> Opening {
        Opening::default()
    }
}

impl Store {
    pub(super) fn replayed(&mut self, meta: &[u8], payload: Buf, payload_at: u64) {
        let Some(opening) = &mut self.opening else { return };
        let fits = opening.held_bytes + payload.len() as u64 <= self.config.overlay_bytes;
        opening.held_bytes += if fits { payload.len() as u64 } else { 0 };
        // Copy it: a slice would keep the whole MiB that was read with it in memory.
        let held = if fits { Held::Memory(Buf::from_slice(&payload)) } else { Held::Journal(payload_at) };
        match Record::decode(meta).and_then(|record| record.checked(payload.len())) {
            Ok(record) => opening.records.push((record, held)),
            Err(why) => opening.bad_record = Some(why),
        }
    }

    pub(super) fn opening(&mut self) -> &mut Opening {
        self.opening.as_mut().expect("opening")
    }

    pub(super) fn journal_ready(&mut self, io: &mut dyn Io) {
        if let Some(found) = self.opening().bad_record.take() {
            let file = self.config.journal_path.clone();
            let expected = "a chunk store record".into();
            return self.break_down(StoreError::Corrupt { file, offset: 0, expected, found });
        }
        self.behind_durable = self.journal.end();
        let [committed, begun, pages, sum, deleted] = self.journal.durable_checkpoint().0;
        if committed > begun || begun > u64::MAX / 2 {
            let (file, expected) = (self.config.journal_path.clone(), "a checkpoint".into());
            let found = format!("the numbers {committed} and {begun}");
            return self.break_down(StoreError::Corrupt { file, offset: 0, expected, found });
        }
        self.highest_deleted = ChunkId(deleted);
        (self.committed_round, self.last_round) = (Round(committed), Round(begun));
        let (index_pages, units_pages) = (pages & u64::from(u32::MAX), pages >> 32);
        let shares_pages = match io.file_len(self.shares_file) {
            Ok(bytes) => bytes.div_ceil(PAIR_BYTES as u64),
            Err(source) => {
                let file = format!("{}/{}", self.config.dir, PageKind::Shares.file());
                return self.break_down(StoreError::Io { file, source });
            }
        };
        let opening = self.opening();
        (opening.index_pages, opening.units_pages, opening.expected_sum) = (index_pages, units_pages, sum);
        opening.shares_pages = shares_pages;
        // Pages written from now on must differ from those of an interrupted round, so skip its number.
        self.journal.trim_with(io, Position(0), Checkpoint([committed, begun + 1, pages, sum, deleted]));
    }

    pub(super) fn announced(&mut self, io: &mut dyn Io) {
        // Rewriting the mark at every start is harmless, and simpler than a special case.
        let wait = self.expect(Waiting::Open(Reading::Mark));
        io.put_blob(&mark_path(&self.config), MARK.to_vec(), wait);
    }

    pub(super) fn open_step(&mut self, io: &mut dyn Io, reading: Reading, result: io::Result<Buf>) {
        let data = match result {
            _ if matches!(reading, Reading::Witness) => {
                return self.take_witness(io, result.ok().and_then(|bytes| Witness::decode(&bytes)));
            }
            _ if matches!(reading, Reading::Checksums(_)) => {
                let Reading::Checksums(first) = reading else { unreachable!("just seen") };
                return self.take_checksums(io, first, result);
            }
            Ok(data) => data,
            Err(source) => match reading {
                Reading::Extent(record, unit, Attempt::First) => {
                    return self.read_extent_unit(io, record, unit, Attempt::Elsewhere);
                }
                Reading::Extent(record, unit, Attempt::Last) => {
                    let opening = self.opening();
                    let of = &opening.records[record].0;
                    let (chunk, block) = (of.chunk, of.blocks.start + unit * UNIT_BLOCKS);
                    tracing::error!(
                        chunk = chunk.0,
                        error = %source,
                        "large_write_unreadable: 64 KiB are damaged here"
                    );
                    opening.good.insert((record, unit));
                    opening.reads_left -= 1;
                    self.damaged_at_start.push((chunk, block));
                    return self.check_extents(io);
                }
                _ => {
                    let name = match reading {
                        Reading::Mark => "store",
                        Reading::SyncData => "data",
                        Reading::Witness | Reading::Checksums(_) => PageKind::Checksums.file(),
                        Reading::MapCrc(..) => PageKind::Map.file(),
                        Reading::Pages(kind, _) => kind.file(),
                        Reading::Extent(..) => PageKind::Units.file(),
                    };
                    let file = format!("{}/{name}", self.config.dir);
                    return self.break_down(StoreError::Io { file, source });
                }
            },
        };
        let done = match reading {
            Reading::Mark => {
                let wait = self.expect(Waiting::Open(Reading::SyncData));
                io.sync(self.data, wait);
                Ok(())
            }
            Reading::SyncData => {
                let wait = self.expect(Waiting::Open(Reading::Witness));
                io.read(self.checksums_file, 0, BLOCK_BYTES, wait);
                Ok(())
            }
            Reading::Witness | Reading::Checksums(_) => unreachable!("taken above"),
            Reading::MapCrc(id, number) => {
                self.take_map_crc(io, id, number, &data);
                Ok(())
            }
            Reading::Pages(kind, first) => self.take_pages(io, kind, first, &data),
            Reading::Extent(record, unit, Attempt::Elsewhere) => {
                self.read_extent_unit(io, record, unit, Attempt::Last);
                Ok(())
            }
            Reading::Extent(record, unit, _) => {
                self.take_extent_unit(record, unit, &data);
                self.opening().reads_left -= 1;
                self.check_extents(io);
                Ok(())
            }
        };
        if let Err(error) = done {
            self.break_down(error);
        }
    }

    // ---- the valid round ----

    fn take_witness(&mut self, io: &mut dyn Io, witness: Option<Witness>) {
        let Witness { committed, may_leak } = witness.unwrap_or_default();
        if committed > self.committed_round {
            return self.break_down(StoreError::Corrupt {
                file: self.config.journal_path.clone(),
                offset: 0,
                expected: format!("checkpoint {}, which the other files have", committed.0),
                found: format!("checkpoint {}: this is an old copy of the journal", self.committed_round.0),
            });
        }
        self.leaks_at_start = may_leak;
        self.read_pages(io, PageKind::Index, 0);
    }

    /// Reads the next pages of `index`, then of `units` and `shares`, then continues with the journal's records.
    fn read_pages(&mut self, io: &mut dyn Io, kind: PageKind, first: u64) {
        let pages = match kind {
            PageKind::Index => self.opening().index_pages,
            PageKind::Shares => self.opening().shares_pages,
            _ => self.opening().units_pages,
        };
        if first < pages {
            let count = PAIRS_AT_ONCE.min(pages - first);
            let wait = self.expect(Waiting::Open(Reading::Pages(kind, first)));
            return io.read(self.page_file(kind), page::offset(first, 0), count as usize * PAIR_BYTES, wait);
        }
        if kind == PageKind::Index {
            let free =
                (0..self.index.owners.len() as u32).filter(|&s| self.index.owners[s as usize].is_none());
            self.index.free = free.rev().collect();
            return self.read_pages(io, PageKind::Units, 0);
        }
        if kind == PageKind::Units {
            return self.read_pages(io, PageKind::Shares, 0);
        }
        match self.check_sum() {
            Ok(()) => {
                self.write_odd_pages_anew();
                self.load_checksums(io);
            }
            Err(error) => self.break_down(error),
        }
    }

    fn take_pages(
        &mut self,
        io: &mut dyn Io,
        kind: PageKind,
        first: u64,
        data: &Buf,
    ) -> Result<(), StoreError> {
        for (number, pair) in (first..).zip(data.chunks_exact(PAIR_BYTES)) {
            let written = match self.find_page(kind, number, pair) {
                Ok(written) => written,
                // Most of these pages were never written. The sum reveals if one is missing.
                Err(_) if kind == PageKind::Shares => {
                    if pair.iter().any(|&byte| byte != 0) {
                        self.opening().odd.push((kind, number));
                    }
                    continue;
                }
                Err(error) => return Err(error),
            };
            self.opening().sum ^= page::mark(kind, number, written.round);
            let body = page::body(pair, written.place);
            match kind {
                PageKind::Index => self.take_index(number, written, body)?,
                PageKind::Shares => self.shares.load(number as u32, written, body),
                _ => self.take_units(number, written, body)?,
            }
        }
        self.read_pages(io, kind, first + PAIRS_AT_ONCE);
        Ok(())
    }

    /// Pages of an interrupted round would be mistaken for the newest ones once later rounds are valid. So the first
    /// round writes these pages too.
    fn write_odd_pages_anew(&mut self) {
        for (kind, number) in std::mem::take(&mut self.opening().odd) {
            self.write_anew(kind, number);
        }
    }

    /// Checks that the newest committed version of every page was found, and not an older one next to a damaged one.
    fn check_sum(&self) -> Result<(), StoreError> {
        let opening = self.opening.as_ref().expect("opening");
        if opening.sum == opening.expected_sum {
            return Ok(());
        }
        let (kind, number) = opening.odd.first().copied().unwrap_or((PageKind::Index, 0));
        Err(StoreError::Corrupt {
            file: format!("{}/{}", self.config.dir, kind.file()),
            offset: page::offset(number, 0),
            expected: format!("all pages as round {} left them", self.committed_round.0),
            found: "an older version of a page, in one of the files index, units and shares".into(),
        })
    }

    fn take_index(&mut self, number: u64, written: Written, body: &[u8]) -> Result<(), StoreError> {
        self.index.pages.loaded(PageKind::Index, number as u32, written);
        self.index.owners.resize(self.index.owners.len() + INDEX_ENTRIES as usize, None);
        let parts = page::parts_of_index(body);
        self.index.parts.push(parts.len() as u8);
        let wanted = |(part, crc)| Wanted { part: Part { index_page: number, part }, written, crc };
        self.opening().checksums.wanted.extend(parts.into_iter().enumerate().map(wanted));
        for (at, entry) in page::decode_index(body) {
            self.take_entry(number, number as u32 * INDEX_ENTRIES + at, entry)?;
        }
        Ok(())
    }

    fn take_entry(&mut self, number: u64, slot: u32, entry: IndexEntry) -> Result<(), StoreError> {
        let is_beyond =
            |t: &&TailEntry| u64::from(t.first_block) + u64::from(t.block_count) > MAX_BLOCKS.into();
        if let Some(beyond) = entry.info.tail.iter().find(is_beyond) {
            return Err(StoreError::Corrupt {
                file: format!("{}/{}", self.config.dir, PageKind::Index.file()),
                offset: page::offset(number, 0),
                expected: format!("writes within chunk {}", entry.chunk),
                found: format!("{} blocks at {}", beyond.block_count, beyond.first_block),
            });
        }
        let mut chunk = Chunk::new(slot);
        (chunk.born, chunk.info) = (true, entry.info);
        (chunk.exists, chunk.places) = (entry.pages, entry.places);
        self.index.owners[slot as usize] = Some(entry.chunk);
        match self.chunks.insert(entry.chunk, chunk) {
            None => Ok(()),
            Some(other) => Err(StoreError::Corrupt {
                file: format!("{}/{}", self.config.dir, PageKind::Index.file()),
                offset: page::offset(number, 0),
                expected: format!("chunk {} in one slot", entry.chunk),
                found: format!("it in slots {} and {slot}", other.slot),
            }),
        }
    }

    fn take_units(&mut self, number: u64, written: Written, body: &[u8]) -> Result<(), StoreError> {
        let words = page::decode_units(body);
        let loaded = if number < self.units.pages.written.len() as u64 {
            self.units.load(number as u32, written, words)
        } else if words.fold(0, |any, word| any | word) == 0 {
            Ok(())
        } else {
            Err(format!("units beyond the {} of the capacity", self.units.total()))
        };
        loaded.map_err(|found| StoreError::Corrupt {
            file: format!("{}/{}", self.config.dir, PageKind::Units.file()),
            offset: page::offset(number, written.place),
            expected: "only units within the capacity of this chunk server (was it made smaller?)".into(),
            found,
        })
    }

    fn find_page(&mut self, kind: PageKind, number: u64, pair: &[u8]) -> Result<Written, StoreError> {
        let committed = self.committed_round;
        let found = page::find(pair, kind, number, committed).map_err(|bad| StoreError::Corrupt {
            file: format!("{}/{}", self.config.dir, kind.file()),
            offset: page::offset(number, 0),
            expected: format!("page {number} in one of two places"),
            found: bad.text().into(),
        })?;
        let other = page::check(page::body(pair, 1 - found.place), kind, number, ChunkId(0), committed);
        if other == Err(page::Bad::Damaged) {
            self.opening().odd.push((kind, number));
        }
        Ok(found)
    }

    // ---- the journal ----

    /// Drops the records of failed writes. Nothing else changed the blocks before the failure was recorded, so the last
    /// records before it belong to the failed write, up to its number of blocks.
    fn forget_failed(&mut self) {
        let mut failed: Vec<(ChunkId, Range<u32>, usize)> = Vec::new();
        let records = &mut self.opening().records;
        let mut holds = vec![true; records.len()];
        for (holds, (record, _)) in holds.iter_mut().zip(records.iter()).rev() {
            if record.kind == Kind::Failed {
                failed.push((record.chunk, record.blocks.clone(), record.blocks.len()));
                *holds = false;
            } else if matches!(record.kind, Kind::Write { .. } | Kind::Extent { .. })
                && let Some(at) = failed.iter().position(|(chunk, blocks, _)| {
                    *chunk == record.chunk && blocks.contains(&record.blocks.start)
                })
            {
                failed[at].2 = failed[at].2.saturating_sub(record.blocks.len());
                if failed[at].2 == 0 {
                    failed.swap_remove(at);
                }
                *holds = false;
            }
        }
        let mut holds = holds.into_iter();
        records.retain(|_| holds.next().expect("one for each"));
    }

    /// Determines which map pages the records touch, and starts to read them.
    pub(super) fn plan_pages(&mut self, io: &mut dyn Io) {
        self.forget_failed();
        let opening = self.opening.as_ref().expect("opening");
        let mut touched: BTreeMap<ChunkId, u128> = BTreeMap::new();
        for (record, _) in &opening.records {
            let pages = if record.kind == Kind::Delete { u128::MAX } else { pages_of(&record.blocks) };
            *touched.entry(record.chunk).or_default() |= pages;
        }
        let exist = |(id, pages): (ChunkId, u128)| {
            let exists = self.chunks.get(&id).map_or(0, |c| c.exists);
            bits(exists & pages).map(move |n| (id, n))
        };
        let pages = touched.into_iter().flat_map(exist).collect();
        self.opening().pages = pages;
        self.read_more_pages(io);
    }

    fn read_more_pages(&mut self, io: &mut dyn Io) {
        while self.opening().reads_left < READS_AT_ONCE {
            let Some((id, number)) = self.opening().pages.pop() else { break };
            self.opening().reads_left += 1;
            self.read_page(io, id, number, Waiter::Opening);
        }
        if self.opening().reads_left == 0 {
            self.plan_extents(io);
        }
    }

    pub(super) fn opening_page_done(&mut self, io: &mut dyn Io, failed: Option<StoreError>) {
        if let Some(error) = failed {
            return self.break_down(error);
        }
        self.opening().reads_left -= 1;
        self.read_more_pages(io);
    }

    /// Determines which units of extents must be checked: those of writes that may not have been acknowledged.
    fn plan_extents(&mut self, io: &mut dyn Io) {
        let opening = self.opening.as_mut().expect("opening");
        // What the valid round and later records say.
        let mut committed: BTreeMap<ChunkId, Sequence> = BTreeMap::new();
        for (index, (record, _)) in opening.records.iter().enumerate().rev() {
            let in_round = || self.chunks.get(&record.chunk).map_or(Sequence(0), |c| c.info.committed);
            let committed = committed.entry(record.chunk).or_insert_with(in_round);
            if let Kind::Extent { places, .. } = &record.kind {
                let units = (0..places.len() as u32).map(|unit| (index, unit));
                match record.stamp.sequence <= *committed {
                    true => opening.good.extend(units),
                    false => opening.checks.extend(units),
                }
            }
            *committed = record.stamp.committed.max(*committed);
        }
        self.check_extents(io);
    }

    fn check_extents(&mut self, io: &mut dyn Io) {
        while self.opening().reads_left < READS_AT_ONCE {
            let Some((index, unit)) = self.opening().checks.pop() else { break };
            self.opening().reads_left += 1;
            self.read_extent_unit(io, index, unit, Attempt::First);
        }
        if self.opening().reads_left == 0 {
            self.redo(io);
        }
    }

    fn read_extent_unit(&mut self, io: &mut dyn Io, index: usize, unit: u32, attempt: Attempt) {
        let Kind::Extent { places, .. } = &self.opening().records[index].0.kind else {
            unreachable!("only extents are listed")
        };
        let offset = u64::from(places[unit as usize]) * UNIT_BYTES;
        let wait = self.expect(Waiting::Open(Reading::Extent(index, unit, attempt)));
        match attempt {
            Attempt::Elsewhere => io.read(self.units_file, 0, BLOCK_BYTES, wait),
            _ => io.read(self.data, offset, UNIT_BYTES as usize, wait),
        }
    }

    fn take_extent_unit(&mut self, index: usize, unit: u32, data: &Buf) {
        let opening = self.opening.as_ref().expect("opening");
        let (record, _) = &opening.records[index];
        let Kind::Extent { crcs, .. } = &record.kind else { unreachable!("only extents are listed") };
        let first = record.blocks.start + unit * UNIT_BLOCKS;
        let later = &opening.records[index + 1..];
        // A later extent uses units of its own, so it has changed nothing here, and it may itself be incomplete.
        let covered = |block: u32| {
            later.iter().any(|(r, _)| {
                let overwrites = !matches!(r.kind, Kind::Extent { .. }) && r.blocks.contains(&block);
                r.chunk == record.chunk && (overwrites || r.kind == Kind::Delete)
            })
        };
        let whole = (0..UNIT_BLOCKS).all(|i| {
            let bytes = &data[i as usize * BLOCK_BYTES..(i as usize + 1) * BLOCK_BYTES];
            let crc = crcs[(unit * UNIT_BLOCKS + i) as usize];
            // Holes are never read. If a discard has dropped the rest, the unit may be another chunk's by now.
            crc == BlockCrc::HOLE || crc.matches(bytes) || covered(first + i)
        });
        if whole {
            self.opening().good.insert((index, unit));
        }
    }

    /// Applies the records to the map pages.
    fn redo(&mut self, io: &mut dyn Io) {
        let before = self.named_units();
        let opening = self.opening.take().expect("opening");
        let mut torn = Torn::new();
        for (index, (record, payload)) in opening.records.into_iter().enumerate() {
            let good =
                opening.good.range((index, 0)..=(index, u32::MAX)).map(|(_, unit)| *unit).collect::<Vec<_>>();
            self.note_torn(&record, &good, &mut torn);
            self.redo_record(record, payload, &good);
        }
        self.settle_torn(&torn);
        let settled = before.and_then(|before| self.settle_units(&before));
        if let Err(error) = settled {
            return self.break_down(error);
        }
        self.overlay_totals = OverlayTotals::sum(self.chunks.values().flat_map(|c| c.overlay.values()));
        self.awaited_pages = self.chunks.values().map(|c| c.awaited.count_ones()).sum();
        // Incomplete extents must not be judged again once their units have new owners. So write everything back and
        // empty the journal before accepting requests. `Ready` follows when it is empty.
        self.finishing_open = true;
        self.start_apply(io);
    }

    fn redo_record(&mut self, record: Record, payload: Held, good_units: &[u32]) {
        if record.kind == Kind::Delete {
            self.highest_deleted = self.highest_deleted.max(record.chunk);
            self.dirty_chunks.remove(&record.chunk);
            if let Some(chunk) = self.chunks.remove(&record.chunk) {
                self.index.dead.push(chunk.slot);
            }
            return;
        }
        if !self.chunks.contains_key(&record.chunk) {
            self.add_chunk(record.chunk);
        }
        self.dirty_chunks.insert(record.chunk);
        let chunk = self.chunks.get_mut(&record.chunk).expect("just made");
        chunk.stamp(&record.stamp);
        match record.kind {
            Kind::Write { crcs } => {
                for (i, (block, crc)) in record.blocks.clone().zip(crcs).enumerate() {
                    self.generation += 1;
                    let held = payload.block(i);
                    let newer = OverlayBlock { held, crc, generation: self.generation, needs_unit: true };
                    chunk.put_overlay(block, newer);
                    // A round may have put it into the map page, so that a later discard found the unit empty.
                    let unit = block / UNIT_BLOCKS;
                    if crc == BlockCrc::HOLE && chunk.unit(unit).is_some() {
                        chunk.page(unit).set_crc(block % PAGE_BLOCKS, crc);
                    }
                }
            }
            Kind::Extent { crcs, places } => {
                for &unit in good_units {
                    let first = record.blocks.start + unit * UNIT_BLOCKS;
                    chunk.forget_overlay(&(first..first + UNIT_BLOCKS));
                    let page = chunk.page(first / UNIT_BLOCKS);
                    page.set_unit(first / UNIT_BLOCKS % PAGE_UNITS, Some(places[unit as usize]));
                    for i in 0..UNIT_BLOCKS {
                        let crc: BlockCrc = crcs[(unit * UNIT_BLOCKS + i) as usize];
                        page.set_crc((first + i) % PAGE_BLOCKS, crc);
                    }
                }
            }
            Kind::Discard => {
                discard(chunk, &record.blocks, Awaited::Freed, &mut Vec::new());
            }
            Kind::Epoch | Kind::Delete | Kind::Failed => {}
        }
        if !record.blocks.is_empty() {
            chunk.add_to_tail(record.stamp.sequence, &record.blocks);
        }
    }

    fn note_torn(&self, record: &Record, good_units: &[u32], torn: &mut Torn) {
        if let Kind::Extent { places, .. } = &record.kind {
            for unit in 0..places.len() as u32 {
                let key = (record.chunk, record.blocks.start / UNIT_BLOCKS + unit);
                if good_units.contains(&unit) {
                    torn.remove(&key);
                } else {
                    torn.insert(key, (record.stamp.sequence, self.generation));
                }
            }
        }
    }

    /// Notes which chunks have incomplete large writes. Marks the blocks of one as lost if their previous unit belongs
    /// to another chunk by now: a unit is only reused after its replacement is durable, so the write must have been
    /// complete once.
    fn settle_torn(&mut self, torn: &Torn) {
        if torn.is_empty() {
            return;
        }
        let names = self.names();
        for (&(id, unit), &(sequence, generation)) in torn {
            let Some(chunk) = self.chunks.get_mut(&id) else { continue };
            chunk.info.torn = chunk.info.torn.max(sequence);
            let Some(place) =
                chunk.unit(unit).filter(|place| names[place] > 1 + u32::from(self.shares.of(*place)))
            else {
                continue;
            };
            tracing::error!(
                chunk = id.0,
                unit,
                place,
                "large_write_lost: 64 KiB of the chunk are lost on this server"
            );
            chunk.page(unit).lose_unit(unit % PAGE_UNITS);
            for block in unit * UNIT_BLOCKS..(unit + 1) * UNIT_BLOCKS {
                if chunk.overlay.get(&block).is_some_and(|older| older.generation <= generation) {
                    chunk.forget_overlay(&(block..block + 1));
                }
            }
            self.damaged_at_start.push((id, unit * UNIT_BLOCKS));
        }
    }

    /// The units that map pages in memory name, with the number of pages for each.
    fn names(&self) -> BTreeMap<u32, u32> {
        let mut names = BTreeMap::new();
        for unit in self.chunks.values().flat_map(|c| c.pages.values()).flat_map(|p| p.units()) {
            *names.entry(unit).or_insert(0) += 1;
        }
        names
    }

    /// Like [`Store::names`], but fails if more pages name a unit than share it.
    fn named_units(&self) -> Result<BTreeMap<u32, u32>, StoreError> {
        let names = self.names();
        let wrong = names.iter().find(|(unit, names)| **names > 1 + u32::from(self.shares.of(**unit)));
        match wrong {
            Some((&unit, _)) => Err(self.two_owners(unit)),
            None => Ok(names),
        }
    }

    fn settle_units(&mut self, before: &BTreeMap<u32, u32>) -> Result<(), StoreError> {
        let after = self.named_units()?;
        for (&unit, names) in before {
            for _ in after.get(&unit).copied().unwrap_or(0)..*names {
                if !self.shares.remove(unit) {
                    self.units.unrefer(unit);
                    self.units.release(unit);
                }
            }
        }
        // No record names a shared unit, so none of these is shared.
        for &unit in after.keys().filter(|unit| !before.contains_key(unit)) {
            // Units of a lost page are already marked as taken. A record may have put such a unit back in its place, or
            // one may have freed it and another reused it for a different page.
            if !self.units.claim(unit) && !self.may_be_of_lost_page(unit) {
                return Err(self.two_owners(unit));
            }
        }
        Ok(())
    }

    fn may_be_of_lost_page(&self, unit: u32) -> bool {
        !self.lost_at_start.is_empty() && unit < self.units.total() && self.units.is_referenced(unit)
    }

    fn two_owners(&self, unit: u32) -> StoreError {
        let names = |c: &Chunk| c.pages.values().any(|p| p.units().any(|u| u == unit));
        let (id, chunk) = self.chunks.iter().find(|(_, c)| names(c)).expect("it is named");
        StoreError::Corrupt {
            file: format!("{}/{}", self.config.dir, PageKind::Map.file()),
            offset: page::offset(page::map_number(chunk.slot, 0), 0),
            expected: format!("units of chunk {id} within the capacity, used only by chunks that share them"),
            found: format!("unit {unit} of {}", self.units.total()),
        }
    }
}
