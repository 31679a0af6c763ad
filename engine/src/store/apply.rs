//! Write-back rounds: copy small writes from memory to their places in `data`, write changed pages to `index`, `maps`,
//! `units` and `shares`, then trim the journal. Only one round runs at a time; requests continue meanwhile.
//!
//! Each step starts when the previous one is complete: read the map pages of the blocks; write the blocks to `data`;
//! write changed pages while `data` is synced; sync the page files; write the journal's superblock, which trims the
//! journal and makes the round's pages valid in one atomic write. After a crash before that, the previous round is
//! still valid, and the journal is replayed on top of it. Pages left behind by the interrupted round are ignored
//! (page.rs, `find`).

use super::checksums::{CRCS_PER_PAGE, PageCrc, Part, PartCrcs, Witness};
use super::clone::{Cloning, is_shared};
use super::overlay::{Held, OverlayTotals};
use super::page::{self, INDEX_ENTRIES, IndexEntry, PageKind, Round};
use super::{
    Chunk, Outcome, PAGE_BLOCKS, PAGE_UNITS, Store, StoreError, UNIT_BLOCKS, UNIT_BYTES, Waiting, bits,
};
use crate::cache::Version;
use crate::store::load::Waiter;
use shards::journal::{Attempt, Checkpoint, Position};
use shards::sabotage::{Sabotage, on};
use shards::{Buf, BufMut, Durability, FileHandle, Io};
use smallvec::{SmallVec, smallvec};
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};
use std::io;
use wire::{BLOCK_BYTES, BlockCrc, ChunkId};

/// Maximum number of writes (of data or pages) and reads of map pages in flight, unless space is running out. The limit
/// is low so that journal writes don't queue behind them, and so that each flush of the journal has little else to make
/// durable. Also, many of these writes fill holes in files (new units, the first pages of new chunks). The kernel hands
/// such a write to a separate thread, which spins on the file's lock; hundreds of them take half of a server's CPU time
/// when small files are created.
const CALM_WRITES: u32 = 4;
const PRESSED_WRITES: u32 = 64;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Step {
    Load,
    Data,
    Pages,
    Sync,
    Commit,
    Witness,
}

pub(super) struct Apply {
    step: Step,
    round: Round,
    left: u32,
    /// Map pages of waiting blocks that still have to be requested.
    to_load: VecDeque<(ChunkId, u32)>,
    runs: VecDeque<Run>,
    /// Pages that still have to be written.
    pages: VecDeque<WriteBack>,
    /// Runs whose blocks are being read from the journal or `data`.
    gathering: BTreeMap<u64, Gathering>,
    /// Blocks being written: chunk, block, checksum, generation.
    blocks: Vec<(ChunkId, u32, BlockCrc, u64)>,
    /// Shared units to which one of the chunks writes, so that they must move: by chunk and unit number within it.
    moves: BTreeMap<(ChunkId, u32), Move>,
    /// Sorted units that the round writes to or moves from.
    units: Vec<u32>,
    clones: Vec<Cloning>,
    /// All records before this position were in memory when the round began.
    cut: Position,
    /// For the pages as this round has written them. Chunks created meanwhile may need more pages.
    checkpoint: Checkpoint,
    cleared_slots: Vec<u32>,
    /// Page files that were written to.
    touched: Vec<FileHandle>,
    /// Writes that failed because the file system was full. They still count in `left`, and are repeated when there may
    /// be space.
    no_room: Vec<WriteBack>,
    /// Whether that was told.
    told_full: bool,
}

impl Apply {
    /// Whether a freed unit must not be reused before the round ends. While the round looks for its blocks, that
    /// applies to all units: otherwise it could use a unit that was only freed by a record that it does not trim.
    pub fn needs(&self, unit: u32) -> bool {
        self.step == Step::Load || self.units.binary_search(&unit).is_ok()
    }

    /// The round is waiting because the file system is full.
    pub fn lacks_room(&self) -> bool {
        !self.no_room.is_empty()
    }

    /// Everything is written except the superblock that makes the round valid.
    #[cfg(test)]
    pub fn is_committing(&self) -> bool {
        self.step == Step::Commit
    }
}

/// A write of the round, kept until it succeeds.
pub(super) struct WriteBack {
    file: FileHandle,
    offset: u64,
    parts: Parts,
}

impl WriteBack {
    fn page(file: FileHandle, number: u64, place: u8, bytes: Buf) -> WriteBack {
        WriteBack { file, offset: page::offset(number, place), parts: smallvec![bytes] }
    }
}

/// The old and the new place of a unit that moves.
#[derive(Clone, Copy)]
struct Move {
    from: u32,
    to: u32,
}

/// Where the data of a block comes from.
enum Source {
    Waiting(Held),
    /// From this offset in `data`.
    Moved(u64),
}

/// A write to `data`: its offset and contiguous blocks.
type Run = (u64, SmallVec<[Source; 1]>);
type Parts = SmallVec<[Buf; 1]>;

struct Gathering {
    offset: u64,
    parts: Parts,
    /// Reads in flight.
    missing: usize,
}

/// Contiguous blocks that are being read for a run, and from where.
#[derive(Clone, Copy)]
pub(super) struct Gather {
    run: u64,
    /// The first part, and the number of parts. Each is a block.
    part: usize,
    blocks: usize,
    file: FileHandle,
    at: u64,
    attempt: Attempt,
}

impl Gather {
    fn goes_on_with(&self, part: usize, file: FileHandle, at: u64) -> bool {
        let next = self.block(self.blocks);
        (next.part, next.file, next.at) == (part, file, at)
    }

    /// One of the blocks, by itself.
    fn block(&self, number: usize) -> Gather {
        let at = self.at + (number * BLOCK_BYTES) as u64;
        Gather { part: self.part + number, blocks: 1, at, ..*self }
    }
}

impl Store {
    /// Starts a round if the journal or the overlay is filling up.
    pub(super) fn consider_apply(&mut self, io: &mut dyn Io) {
        if self.is_pressed() && self.is_ready() && self.apply.is_none() {
            self.start_apply(io);
        }
    }

    pub(super) fn is_pressed(&self) -> bool {
        let (used, total) = self.journal_fill();
        let many = self.overlay_totals.in_memory > self.config.most_blocks_in_memory() / 2;
        used > total / 2 || many || !self.stalled.is_empty()
    }

    pub(super) fn start_apply(&mut self, io: &mut dyn Io) {
        if let Some(asked) = &mut self.round_asked {
            *asked = true;
            return;
        }
        if self.apply.is_some() {
            return;
        }
        let unfinished = self.writes.values().filter_map(|w| w.first_position).min();
        let cut = unfinished.unwrap_or(self.behind_durable).min(self.behind_durable);
        let clones = self.clones_for_round(cut);
        let to_load = self.pages_to_load().collect();
        self.dirty = false;
        self.last_round = Round(self.last_round.0 + 1);
        self.apply = Some(Apply {
            step: Step::Load,
            round: self.last_round,
            left: 0,
            to_load,
            runs: VecDeque::new(),
            pages: VecDeque::new(),
            gathering: BTreeMap::new(),
            blocks: Vec::new(),
            moves: BTreeMap::new(),
            units: Vec::new(),
            clones,
            cut,
            checkpoint: Checkpoint::default(),
            cleared_slots: Vec::new(),
            touched: Vec::new(),
            no_room: Vec::new(),
            told_full: false,
        });
        self.load_pages(io);
    }

    fn round(&mut self) -> &mut Apply {
        self.apply.as_mut().expect("a round is under way")
    }

    fn pages_to_load(&self) -> impl Iterator<Item = (ChunkId, u32)> + '_ {
        self.dirty_chunks.iter().flat_map(|id| {
            let chunk = &self.chunks[id];
            bits(chunk.awaited & chunk.exists).filter(|n| !chunk.pages.contains_key(n)).map(|n| (*id, n))
        })
    }

    pub(super) fn round_page_done(&mut self, io: &mut dyn Io) {
        self.round().left -= 1;
        self.load_pages(io);
    }

    /// Reads the next map pages. When all are in memory, starts to write the data.
    fn load_pages(&mut self, io: &mut dyn Io) {
        let most = self.most_writes();
        while self.round().left < most {
            let Some((id, number)) = self.round().to_load.pop_front() else { break };
            // It may have been read meanwhile, or the chunk deleted.
            let is_missing = |c: &Chunk| c.exists >> number & 1 == 1 && !c.pages.contains_key(&number);
            if self.chunks.get(&id).is_some_and(is_missing) {
                self.round().left += 1;
                self.read_page(io, id, number, Waiter::Round);
            }
        }
        if self.round().left > 0 {
            return;
        }
        match self.collect_blocks() {
            Ok(()) => {
                self.round().step = Step::Data;
                self.write_data(io);
            }
            Err(error) => self.break_down(error),
        }
    }

    /// Turns the overlay into writes, sorted by their place on disk, and allocates missing units. Blocks that were
    /// added since the round began and whose map page is not in memory are left for the next round: their records are
    /// behind the cut.
    fn collect_blocks(&mut self) -> Result<(), StoreError> {
        let mut placed = Vec::with_capacity(self.overlay_totals.blocks);
        let mut blocks = Vec::with_capacity(self.overlay_totals.blocks);
        let mut moves = BTreeMap::new();
        for &id in &self.dirty_chunks {
            let chunk = self.chunks.get_mut(&id).expect("dirty chunks exist");
            // Taken out meanwhile, as new units change the chunk.
            let overlay = std::mem::take(&mut chunk.overlay);
            let collected = overlay.iter().try_for_each(|(&block, newer)| -> Result<(), StoreError> {
                let number = block / PAGE_BLOCKS;
                if chunk.exists >> number & 1 == 1 && !chunk.pages.contains_key(&number) {
                    return Ok(());
                }
                let shared = |unit| is_shared(unit, &self.shares, &self.vacated);
                let unit = match chunk.unit(block / UNIT_BLOCKS) {
                    Some(from) if shared(from) && !on(Sabotage::KeepSharedUnits) => {
                        let key = (id, block / UNIT_BLOCKS);
                        if !moves.contains_key(&key) {
                            let to = self.units.take().ok_or(StoreError::NoSpace)?;
                            moves.insert(key, Move { from, to });
                        }
                        moves[&key].to
                    }
                    Some(unit) => unit,
                    None => {
                        let unit = self.units.take().ok_or(StoreError::NoSpace)?;
                        self.units.refer(unit);
                        chunk
                            .page(block / UNIT_BLOCKS)
                            .set_unit(block / UNIT_BLOCKS % PAGE_UNITS, Some(unit));
                        unit
                    }
                };
                placed.push((place_of(unit, block), Source::Waiting(newer.held.clone())));
                blocks.push((id, block, newer.crc, newer.generation));
                Ok(())
            });
            chunk.overlay = overlay;
            collected?;
        }
        for ((id, unit), Move { from, to }) in &moves {
            let rest = self.chunks[id].blocks_to_move(*unit);
            placed.extend(rest.map(|block| (place_of(*to, block), Source::Moved(place_of(*from, block)))));
        }
        placed.sort_unstable_by_key(|(offset, _)| *offset);
        let written = placed.iter().map(|(offset, _)| (offset / UNIT_BYTES) as u32);
        let mut units: Vec<u32> = written.chain(moves.values().map(|m| m.from)).collect();
        units.sort_unstable();
        units.dedup();
        let mut runs: VecDeque<Run> = VecDeque::new();
        for (offset, data) in placed {
            match runs.back_mut() {
                Some((start, parts))
                    if *start + (parts.len() * BLOCK_BYTES) as u64 == offset && parts.len() < 256 =>
                {
                    parts.push(data);
                }
                _ => runs.push_back((offset, smallvec![data])),
            }
        }
        let apply = self.round();
        (apply.runs, apply.blocks, apply.moves, apply.units) = (runs, blocks, moves, units);
        Ok(())
    }

    /// Maximum number of writes in flight. The number grows once the journal, or the memory for waiting blocks, is more
    /// than half full.
    fn most_writes(&self) -> u32 {
        // Writes to chunks that are being cloned wait for the round.
        let for_clones = !self.clones.is_empty() || self.apply.as_ref().is_some_and(|a| !a.clones.is_empty());
        let writes_wait = !self.stalled.is_empty() || !self.short_of_units.is_empty();
        if self.finishing_open || writes_wait || for_clones {
            return PRESSED_WRITES;
        }
        let urgent = |have: u64, room: u64| {
            have.saturating_sub(room / 2) * u64::from(PRESSED_WRITES) / (room / 2).max(1)
        };
        let (used, total) = self.journal_fill();
        let in_memory =
            urgent(self.overlay_totals.in_memory as u64, self.config.most_blocks_in_memory() as u64);
        (urgent(used, total).max(in_memory) as u32).clamp(CALM_WRITES, PRESSED_WRITES)
    }

    fn write_data(&mut self, io: &mut dyn Io) {
        let most = self.most_writes();
        while self.round().left < most {
            let Some((offset, parts)) = self.round().runs.pop_front() else { break };
            self.round().left += 1;
            self.write_run(io, offset, &parts);
        }
        if self.round().left == 0 {
            self.write_pages(io);
        }
    }

    /// Writes a run, after reading those of its blocks that are not in memory. They are not verified here: if one is
    /// damaged, the next read of its new place detects it.
    fn write_run(&mut self, io: &mut dyn Io, offset: u64, blocks: &[Source]) {
        let run = self.fresh_id();
        let mut reads: SmallVec<[Gather; 1]> = SmallVec::new();
        let mut parts = Parts::new();
        for (part, block) in blocks.iter().enumerate() {
            let (file, at) = match block {
                Source::Waiting(Held::Memory(bytes)) => {
                    parts.push(bytes.clone());
                    continue;
                }
                Source::Waiting(Held::Journal(at)) => (self.journal.file(), *at),
                Source::Moved(at) => (self.data, *at),
            };
            parts.push(Buf::empty());
            match reads.last_mut() {
                Some(last) if last.goes_on_with(part, file, at) => last.blocks += 1,
                _ => reads.push(Gather { run, part, blocks: 1, file, at, attempt: Attempt::First }),
            }
        }
        if reads.is_empty() {
            return self.write_back(io, WriteBack { file: self.data, offset, parts });
        }
        self.round().gathering.insert(run, Gathering { offset, parts, missing: reads.len() });
        reads.into_iter().for_each(|read| self.gather(io, read));
    }

    fn gather(&mut self, io: &mut dyn Io, read: Gather) {
        let (file, at) = match read.attempt {
            // A hole in `data` could be read without accessing the disk.
            Attempt::Elsewhere if read.file == self.data => (self.units_file, 0),
            Attempt::Elsewhere => (read.file, 0),
            _ => (read.file, read.at),
        };
        let wait = self.expect(Waiting::Gather(read));
        io.read(file, at, read.blocks * BLOCK_BYTES, wait);
    }

    /// If a block can't be read twice although its disk can read something else, it is lost: zeros are written, which
    /// don't match its checksum. If the disk reads nothing at all, the store stops without losing anything, because the
    /// journal still has everything at the next start.
    pub(super) fn gathered(&mut self, io: &mut dyn Io, read: Gather, result: io::Result<Buf>) {
        let Gather { run, part, blocks, attempt, .. } = read;
        let next = |attempt| Gather { attempt, ..read };
        let bytes = match (result, attempt) {
            // At least one of the blocks is unreadable: read each separately.
            (Err(_), _) if blocks > 1 => {
                self.round().gathering.get_mut(&run).expect("it is being read").missing += blocks - 1;
                return (0..blocks).for_each(|n| self.gather(io, read.block(n)));
            }
            (Ok(_), Attempt::Elsewhere) => return self.gather(io, next(Attempt::Last)),
            (Ok(bytes), _) => bytes,
            (Err(_), Attempt::First) => return self.gather(io, next(Attempt::Elsewhere)),
            (Err(source), Attempt::Elsewhere) => {
                let file = self.file_of_blocks(read.file != self.data);
                return self.break_down(StoreError::Io { file, source });
            }
            (Err(error), Attempt::Last) => {
                tracing::error!(dir = self.config.dir, %error, "block_lost: it could not be read for write-back");
                let at = self.round().gathering[&run].offset + (part * BLOCK_BYTES) as u64;
                if let Some((chunk, block)) = self.written_to((at / UNIT_BYTES) as u32) {
                    self.found_damage(chunk, block);
                }
                BufMut::zeroed(BLOCK_BYTES).freeze()
            }
        };
        let gathering = self.round().gathering.get_mut(&run).expect("its blocks are being read");
        for n in 0..blocks {
            gathering.parts[part + n] = bytes.slice(n * BLOCK_BYTES..(n + 1) * BLOCK_BYTES);
        }
        gathering.missing -= 1;
        if gathering.missing == 0 {
            let Gathering { offset, parts, .. } = self.round().gathering.remove(&run).expect("just seen");
            self.write_back(io, WriteBack { file: self.data, offset, parts });
        }
    }

    /// The chunk that the round writes to this unit of `data`, and a block there. `None` if it was deleted meanwhile.
    fn written_to(&self, unit: u32) -> Option<(ChunkId, u32)> {
        let apply = self.apply.as_ref()?;
        let goes_there = |id: ChunkId, block: u32| {
            let number = block / UNIT_BLOCKS;
            let moved = apply.moves.get(&(id, number)).map(|m| m.to);
            moved.or_else(|| self.chunks.get(&id)?.unit(number)) == Some(unit)
        };
        apply.blocks.iter().map(|(id, block, ..)| (*id, *block)).find(|(id, block)| goes_there(*id, *block))
    }

    fn write_back(&mut self, io: &mut dyn Io, write: WriteBack) {
        let (file, offset) = (write.file, write.offset);
        let mut parts = io.parts();
        parts.extend_from_slice(&write.parts);
        let wait = self.expect(Waiting::Apply(Some(write)));
        io.write(file, offset, parts, Durability::Buffered, wait);
    }

    pub(super) fn apply_step(&mut self, io: &mut dyn Io, write: Option<WriteBack>, result: io::Result<Buf>) {
        if let Err(source) = result {
            match write {
                Some(write) if source.kind() == io::ErrorKind::StorageFull => self.wait_for_room(io, write),
                // After a failed sync, the contents of the disk are unknown.
                _ => {
                    let file = format!("{}: writing back", self.config.dir);
                    self.break_down(StoreError::Io { file, source });
                }
            }
            return;
        }
        let Some(apply) = &mut self.apply else { return };
        apply.left -= 1;
        match (apply.step, apply.left) {
            (Step::Data, _) => self.write_data(io),
            (Step::Pages, _) => self.write_some_pages(io),
            (Step::Sync, 0) => self.commit(io),
            _ => {}
        }
    }

    /// The file system is full. Nothing is lost, because the journal has its space already and holds everything in this
    /// round. The round waits, and new data is refused until there is space again.
    fn wait_for_room(&mut self, io: &mut dyn Io, write: WriteBack) {
        if self.finishing_open {
            return self.break_down(StoreError::DiskFull { dir: self.config.dir.clone() });
        }
        (self.disk_free_bytes, self.disk_looked_at) = (0, Some(io.now()));
        let apply = self.round();
        apply.no_room.push(write);
        if apply.no_room.len() == 1 {
            io.set_timer(io.now().after(super::APPLY_AFTER), super::ROOM_TIMER);
        }
        if !std::mem::replace(&mut apply.told_full, true) {
            self.outcomes.push(Outcome::DiskFull);
        }
        // New data that waits for this round is refused now.
        self.units_came = true;
    }

    pub(super) fn retry_for_room(&mut self, io: &mut dyn Io) {
        let Some(apply) = &mut self.apply else { return };
        for write in std::mem::take(&mut apply.no_room) {
            self.write_back(io, write);
        }
    }

    /// The blocks are written. Puts their checksums into the map pages, and starts to write all changed pages.
    fn write_pages(&mut self, io: &mut dyn Io) {
        let apply = self.round();
        apply.step = Step::Pages;
        let (round, wrote_data) = (apply.round, !apply.blocks.is_empty());
        self.settle_blocks();
        let mut clones = std::mem::take(&mut self.round().clones);
        self.make_clones(&mut clones);
        self.round().clones = clones;
        let mut writes = self.changed_maps(round);
        writes.extend(self.changed_index(round));
        for (number, place, bytes) in self.units.changed_pages(round) {
            writes.push(WriteBack::page(self.units_file, number, place, bytes));
        }
        for (number, place, bytes) in self.shares.changed_pages(round) {
            writes.push(WriteBack::page(self.shares_file, number, place, bytes));
        }
        let touched = [self.index_file, self.maps, self.units_file, self.shares_file, self.checksums_file];
        let checkpoint = self.checkpoint(round);
        let apply = self.round();
        apply.checkpoint = checkpoint;
        apply.touched = touched.into_iter().filter(|f| writes.iter().any(|w| w.file == *f)).collect();
        apply.pages = writes.into();
        if wrote_data {
            apply.left += 1;
            let wait = self.expect(Waiting::Apply(None));
            io.sync(self.data, wait);
        }
        self.write_some_pages(io);
    }

    fn write_some_pages(&mut self, io: &mut dyn Io) {
        let most = self.most_writes();
        while self.round().left < most {
            let Some(write) = self.round().pages.pop_front() else { break };
            self.round().left += 1;
            self.write_back(io, write);
        }
        if self.round().left == 0 {
            self.sync_pages(io);
        }
    }

    fn settle_blocks(&mut self) {
        for ((id, number), Move { from, to }) in std::mem::take(&mut self.round().moves) {
            self.move_unit(id, number, from, to);
        }
        let blocks = std::mem::take(&mut self.round().blocks);
        let page_of = |block: &(ChunkId, u32, BlockCrc, u64)| (block.0, block.1 / PAGE_BLOCKS);
        for of_page in blocks.chunk_by(|a, b| page_of(a) == page_of(b)) {
            let (id, number) = page_of(&of_page[0]);
            let Some(chunk) = self.chunks.get_mut(&id) else { continue };
            // It is missing only if all these blocks were dropped.
            let mut page = chunk.pages.get_mut(&number);
            for &(_, block, crc, generation) in of_page {
                // If the block was replaced or dropped meanwhile, the newer version has its own record or round.
                if let Entry::Occupied(waiting) = chunk.overlay.entry(block)
                    && waiting.get().generation == generation
                {
                    let page = page.as_mut().expect("applied block without a map page");
                    let unit = page.unit(block / UNIT_BLOCKS % PAGE_UNITS);
                    let unit = unit.expect("applied block without a place");
                    self.overlay_totals -= OverlayTotals::of(&waiting.remove());
                    page.set_crc(block % PAGE_BLOCKS, crc);
                    chunk.dirty |= 1 << number;
                    if let Some(cache) = &mut self.cache {
                        cache.forget_block(unit, block % UNIT_BLOCKS);
                    }
                }
            }
        }
    }

    /// Encodes the changed map pages of all chunks, and marks the index pages that change.
    fn changed_maps(&mut self, round: Round) -> Vec<WriteBack> {
        let mut writes = Vec::new();
        for id in std::mem::take(&mut self.dirty_chunks) {
            let chunk = self.chunks.get_mut(&id).expect("dirty chunks exist");
            for number in bits(std::mem::take(&mut chunk.dirty)) {
                chunk.index_dirty = true;
                let page = chunk.pages.get_mut(&number).expect("changed pages are in memory");
                if page.is_empty() {
                    chunk.drop_page(number);
                    chunk.exists &= !(1 << number);
                    continue;
                }
                if let Some(cache) = &mut self.cache {
                    let before = Version { chunk: id, round: page.round.0 };
                    page.units().for_each(|unit| cache.page_written(unit, before, round.0));
                }
                let is_first = page.round == Round(0);
                page.round = round;
                chunk.places ^= 1 << number;
                let (in_file, place) =
                    (page::map_number(chunk.slot, number), (chunk.places >> number & 1) as u8);
                let bytes = page.encode(id, in_file, round);
                chunk.map_crcs.set(number, PageCrc::of(&bytes));
                // Both places at first: an overwrite must find room for its map page when the file system is full.
                let (place, parts) =
                    if is_first { (0, smallvec![bytes.clone(), bytes]) } else { (place, smallvec![bytes]) };
                writes.push(WriteBack { file: self.maps, offset: page::offset(in_file, place), parts });
                if !std::mem::replace(&mut page.listed, true) {
                    self.paging.clock.push_back((id, number));
                }
            }
            if std::mem::take(&mut chunk.index_dirty) {
                self.index.pages.touch(chunk.slot / INDEX_ENTRIES);
            }
            if !chunk.overlay.is_empty() {
                self.dirty_chunks.insert(id);
            }
            self.awaited_pages -= chunk.awaited.count_ones();
            chunk.awaited = chunk.overlay.keys().fold(0u128, |mask, block| mask | 1 << (block / PAGE_BLOCKS));
            self.awaited_pages += chunk.awaited.count_ones();
        }
        writes
    }

    fn changed_index(&mut self, round: Round) -> Vec<WriteBack> {
        let cleared = std::mem::take(&mut self.index.dead);
        for &slot in &cleared {
            self.index.owners[slot as usize] = None;
            self.index.pages.touch(slot / INDEX_ENTRIES);
        }
        self.round().cleared_slots = cleared;
        let mut writes = Vec::new();
        for (number, place) in self.index.pages.take_changed(PageKind::Index, round) {
            let first = number as usize * INDEX_ENTRIES as usize;
            let slots =
                &self.index.owners[first..self.index.owners.len().min(first + INDEX_ENTRIES as usize)];
            let entries: Vec<Option<IndexEntry>> =
                slots.iter().map(|owner| self.index_entry(*owner)).collect();
            let map_crcs = entries.iter().flatten().flat_map(|entry| {
                let crcs = &self.chunks[&entry.chunk].map_crcs;
                bits(entry.pages).map(|page| crcs.get(page))
            });
            let mut parts = PartCrcs::new();
            for (part, crcs) in map_crcs.collect::<Vec<_>>().chunks(CRCS_PER_PAGE).enumerate() {
                let part = Part { index_page: number, part };
                let bytes = part.encode(round, crcs);
                parts.push(PageCrc::of(&bytes));
                writes.push(WriteBack::page(self.checksums_file, part.number(), place, bytes));
            }
            self.index.parts.resize(self.index.pages.written.len(), 0);
            self.index.parts[number as usize] = parts.len() as u8;
            let bytes = page::encode_index(number, round, &entries, &parts);
            writes.push(WriteBack::page(self.index_file, number, place, bytes));
        }
        writes
    }

    fn index_entry(&self, owner: Option<ChunkId>) -> Option<IndexEntry> {
        let id = owner?;
        let chunk = self.chunks.get(&id).filter(|c| c.born)?;
        Some(IndexEntry { chunk: id, info: chunk.info.clone(), pages: chunk.exists, places: chunk.places })
    }

    fn sync_pages(&mut self, io: &mut dyn Io) {
        let apply = self.round();
        apply.step = Step::Sync;
        let touched = std::mem::take(&mut apply.touched);
        apply.left = touched.len() as u32;
        if touched.is_empty() {
            return self.commit(io);
        }
        for file in touched {
            let wait = self.expect(Waiting::Apply(None));
            io.sync(file, wait);
        }
    }

    fn commit(&mut self, io: &mut dyn Io) {
        let apply = self.round();
        apply.step = Step::Commit;
        let (cut, checkpoint) = (apply.cut, apply.checkpoint);
        self.journal.trim_with(io, cut.min(self.journal.end()), checkpoint);
    }

    /// The round has become valid: notes that outside the journal.
    pub(super) fn write_witness(&mut self, io: &mut dyn Io) {
        // The journal also reports a superblock that it has repaired.
        let Some(apply) = self.apply.as_mut().filter(|a| a.step == Step::Commit) else { return };
        apply.step = Step::Witness;
        let may_leak = self.census.is_some()
            || self.unowned.iter().any(|(found, _)| *found >= apply.round)
            || self.leaks_at_start
            || !self.lost_at_start.is_empty();
        let parts = vec![Witness { committed: apply.round, may_leak }.encode()];
        let wait = self.expect(Waiting::Witness);
        io.write(self.checksums_file, 0, parts, Durability::Durable, wait);
    }

    pub(super) fn committed(&mut self, io: &mut dyn Io) {
        let apply = self.apply.take().expect("its witness was written");
        self.committed_round = apply.round;
        self.index.free.extend(apply.cleared_slots);
        let unowned = self.unowned.extract_if(.., |(found, _)| *found < apply.round).map(|(_, unit)| unit);
        for unit in std::mem::take(&mut self.free_later).into_iter().chain(unowned) {
            self.units.release(unit);
        }
        self.free_vacated(io);
        self.write_mended_again();
        if self.dirty {
            self.mark_dirty(io);
        }
        self.end_clones(io, apply.clones);
        self.units_came = true;
        if !self.clones.is_empty() {
            self.start_apply(io);
        }
    }
}

/// The offset of a block in `data` if its chunk unit is stored in this unit.
fn place_of(unit: u32, block: u32) -> u64 {
    u64::from(unit) * UNIT_BYTES + u64::from(block % UNIT_BLOCKS) * BLOCK_BYTES as u64
}
