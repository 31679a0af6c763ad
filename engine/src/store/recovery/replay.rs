//! Applies the journal's records to the committed checkpoint.
//!
//! Only the map pages that records change are read, which a small write does not. For large writes, the data must be checked: their record and their
//! extents are written at the same time, so after a crash there may be a record without the data. An extent is accepted
//! if each of its blocks matches the record or is covered by a later small write or discard (which may have reached the
//! extent). It is accepted unread if the write is known to have been acknowledged (its sequence is committed): then a
//! mismatch is damage, which the checksum will reveal, and not an interrupted write. Unreadable extents are accepted
//! too, because they may have been acknowledged; reading them is an error until they are written again. Otherwise the
//! chunk keeps its previous extent, and remembers that ([`crate::store::ChunkInfo::is_torn`]). If that extent belongs
//! to another chunk by now, the write must have been complete once, so its data is damaged.
//!
//! A direct write is checked in the same way, block by block. It is also known to be complete if any later record touches
//! the block, or if the checkpoint has adopted it (direct.rs).
//!
//! The references to extents after the replay are those of the checkpoint, minus the extents that the touched pages
//! named before, plus the extents they name now. (A record may name an extent that now belongs to another chunk. Then a
//! later record has replaced it, so its page no longer names it after the replay. Therefore extents are only counted
//! after all records were applied.) Each chunk first gets its own copy of the touched pages that it shares, so that the
//! counts are exact for them.

use super::{Findings, READS_AT_ONCE, RecoveryOp, direct};
use crate::store::chunks::overlay::{Held, NewBlock};
use crate::store::chunks::{Awaited, Chunks, blocks_of};
use crate::store::disk::{File, Op};
use crate::store::pages::cache::{PageId, Stored, Waiter};
use crate::store::pages::{PageKind, Place};
use crate::store::record::{Kind, Record};
use crate::store::{
    EXTENT_BLOCKS, EXTENT_BYTES, PAGE_BLOCKS, PAGE_EXTENTS, Parts, StoreError, bits, pages_of, sharing,
};
use shards::Buf;
use shards::journal::{Attempt, Position};
use shards::mutant::{Mutant, on};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;
use wire::{BLOCK_BYTES, BlockCrc, ChunkId, Sequence, TailEntry};

/// An extent of a large write, or a block of a direct one: index of the record, and its number within that.
type Written = (usize, u32);

/// A read of such an extent in flight.
pub struct Check(Written, Attempt);

/// Extents of chunks whose newest large write is incomplete: its sequence, and the generation of the last small write
/// before it.
type Torn = BTreeMap<(ChunkId, u32), (Sequence, u64)>;

/// Where complete large writes have put extents of chunks.
type Recorded = BTreeSet<(ChunkId, u32, u32)>;

/// Extents of `data`, with the number of map pages in memory that name each.
type References = BTreeMap<u32, u32>;

/// Its methods return whether the replay is complete.
#[derive(Default)]
pub struct Replay {
    records: Vec<(Record, Held, Position)>,
    /// Total size of the payloads that are in memory.
    held_bytes: u64,
    to_load: Vec<PageId>,
    to_check: Vec<Written>,
    in_flight: usize,
    accepted: BTreeSet<Written>,
}

impl Replay {
    /// Takes the next record. Payloads beyond `max_bytes` stay in the journal. The error says what was found.
    pub fn add(
        &mut self,
        max_bytes: u64,
        position: Position,
        meta: &[u8],
        payload: Buf,
        payload_at: u64,
    ) -> Result<(), String> {
        let record = Record::decode(meta)?.checked(payload.len())?;
        let fits = self.held_bytes + payload.len() as u64 <= max_bytes;
        self.held_bytes += if fits { payload.len() as u64 } else { 0 };
        // Copy it: a slice would keep the whole MiB that was read with it in memory.
        let held = if fits { Held::Memory(Buf::from_slice(&payload)) } else { Held::Journal(payload_at) };
        self.records.push((record, held, position));
        Ok(())
    }

    /// Determines which map pages the records touch, and starts to read them.
    pub fn start(&mut self, parts: &mut Parts, findings: &mut Findings) -> Result<bool, StoreError> {
        self.records.retain(|(record, _, position)| !parts.chunks.deltas.is_flushed(record.chunk, *position));
        self.forget_failed();
        let mut touched: BTreeMap<ChunkId, u128> = BTreeMap::new();
        let mut originals = BTreeMap::new();
        for (record, ..) in &self.records {
            let pages = match &record.kind {
                Kind::Delete => u128::MAX,
                Kind::Write { crcs } | Kind::Direct { crcs, .. } if !crcs.contains(&BlockCrc::HOLE) => 0,
                _ => pages_of(&record.blocks),
            };
            // A pending clone has the pages of its original.
            *touched.entry(*originals.get(&record.chunk).unwrap_or(&record.chunk)).or_default() |= pages;
            if let Kind::Clone { from } = record.kind {
                originals.insert(record.chunk, from);
                *touched.entry(from).or_default() |= parts.chunks.get(from).map_or(0, |chunk| chunk.in_slot);
            }
        }
        for (id, pages) in touched {
            let exists = parts.chunks.get(id).map_or(0, |chunk| chunk.exists);
            self.to_load.extend(bits(exists & pages).map(|number| (id, number)));
        }
        self.load_pages(parts, findings)
    }

    /// Drops the records of failed writes. Nothing else changed the blocks before the failure was recorded, so the last
    /// records before it belong to the failed write, up to its number of blocks.
    fn forget_failed(&mut self) {
        let mut failed: Vec<(ChunkId, Range<u32>, usize)> = Vec::new();
        self.records.reverse();
        self.records.retain(|(record, ..)| {
            if record.kind == Kind::Failed {
                failed.push((record.chunk, record.blocks.clone(), record.blocks.len()));
                return false;
            }
            let is_write =
                matches!(record.kind, Kind::Write { .. } | Kind::LargeWrite { .. } | Kind::Direct { .. });
            let of_failed = failed.iter().position(|(chunk, blocks, _)| {
                is_write && *chunk == record.chunk && blocks.contains(&record.blocks.start)
            });
            let Some(at) = of_failed else { return true };
            failed[at].2 = failed[at].2.saturating_sub(record.blocks.len());
            if failed[at].2 == 0 {
                failed.swap_remove(at);
            }
            false
        });
        self.records.reverse();
    }

    pub fn page_done(&mut self, parts: &mut Parts, findings: &mut Findings) -> Result<bool, StoreError> {
        self.in_flight -= 1;
        self.load_pages(parts, findings)
    }

    fn load_pages(&mut self, parts: &mut Parts, findings: &mut Findings) -> Result<bool, StoreError> {
        while self.in_flight < READS_AT_ONCE
            && let Some((id, number)) = self.to_load.pop()
        {
            self.in_flight += 1;
            parts.read_page(id, number, Waiter::Recovery);
        }
        if self.in_flight > 0 {
            return Ok(false);
        }
        self.find_unconfirmed(parts);
        self.check_extents(parts, findings)
    }

    // ---- large writes ----

    /// Determines which extents must be checked: those of writes that may not have been acknowledged.
    fn find_unconfirmed(&mut self, Parts { chunks, space, .. }: &Parts) {
        // What the checkpoint and later records say.
        let mut committed: BTreeMap<ChunkId, Sequence> = BTreeMap::new();
        for (index, (record, ..)) in self.records.iter().enumerate().rev() {
            // A clone claims all writes of its original, so none of these may count as cut off.
            let id = if let Kind::Clone { from } = record.kind { from } else { record.chunk };
            let in_checkpoint = || chunks.get(id).map_or(Sequence(0), |c| c.info.committed);
            let committed = committed.entry(id).or_insert_with(in_checkpoint);
            let (count, is_complete) = match &record.kind {
                Kind::LargeWrite { places, .. } => (places.len(), false),
                Kind::Direct { physical, .. } => {
                    let is_adopted = physical.iter().any(|block| direct::is_adopted(space, *block));
                    (physical.len(), is_adopted || on(Mutant::TrustDirectWrites))
                }
                _ => (0, false),
            };
            let written = (0..count as u32).map(|number| (index, number));
            match is_complete || record.version.sequence <= *committed {
                true => self.accepted.extend(written),
                false => self.to_check.extend(written),
            }
            *committed = record.version.committed.max(*committed);
        }
    }

    fn check_extents(&mut self, parts: &mut Parts, findings: &mut Findings) -> Result<bool, StoreError> {
        while self.in_flight < READS_AT_ONCE
            && let Some(written) = self.to_check.pop()
        {
            self.in_flight += 1;
            self.read_extent(parts, written, Attempt::First);
        }
        if self.in_flight > 0 {
            return Ok(false);
        }
        std::mem::take(self).apply(parts, findings).map(|()| true)
    }

    /// The first block of what was written, its CRCs, and where it is.
    fn describe(&self, (index, number): Written) -> (u32, &[BlockCrc], (File, u64)) {
        let (record, at) = (&self.records[index].0, number as usize);
        let (crcs, count, place) = match &record.kind {
            Kind::LargeWrite { crcs, places } => {
                (crcs, EXTENT_BLOCKS, (File::Data, u64::from(places[at]) * EXTENT_BYTES))
            }
            Kind::Direct { crcs, physical } => (crcs, 1, (File::Physical, physical[at] * BLOCK_BYTES as u64)),
            _ => unreachable!("only these are listed"),
        };
        (record.blocks.start + number * count, &crcs[at * count as usize..][..count as usize], place)
    }

    fn read_extent(&self, parts: &mut Parts, written: Written, attempt: Attempt) {
        let (_, crcs, (file, offset)) = self.describe(written);
        let op = Op::Recovery(RecoveryOp::LargeWrite(Check(written, attempt)));
        match attempt {
            Attempt::Elsewhere => parts.disk.probe(parts.io, File::Data, op),
            _ => parts.disk.read(parts.io, file, offset, crcs.len() * BLOCK_BYTES, op),
        }
    }

    pub fn on_checked(
        &mut self,
        parts: &mut Parts,
        findings: &mut Findings,
        Check(written, attempt): Check,
        result: io::Result<Buf>,
    ) -> Result<bool, StoreError> {
        let is_accepted = match (result, attempt) {
            (Err(_), Attempt::First) | (Ok(_), Attempt::Elsewhere) => {
                let next = if attempt == Attempt::First { Attempt::Elsewhere } else { Attempt::Last };
                self.read_extent(parts, written, next);
                return Ok(false);
            }
            (Err(source), Attempt::Elsewhere) => return Err(parts.disk.io_error(File::Data, source)),
            (Err(error), Attempt::Last) => {
                let chunk = self.records[written.0].0.chunk;
                tracing::error!(chunk = chunk.0, %error, "large_write_unreadable: up to 64 KiB are damaged here");
                findings.damaged.push((chunk, self.describe(written).0));
                true
            }
            (Ok(data), _) => self.is_complete(written, &data),
        };
        self.accepted.extend(is_accepted.then_some(written));
        self.in_flight -= 1;
        self.check_extents(parts, findings)
    }

    fn is_complete(&self, written: Written, data: &[u8]) -> bool {
        let (first, crcs, (file, _)) = self.describe(written);
        let (chunk, later) = (self.records[written.0].0.chunk, &self.records[written.0 + 1..]);
        // A later large write uses extents of its own, so it has changed nothing here, and it may itself be incomplete.
        let is_covered = |block: u32| {
            later.iter().any(|(r, ..)| {
                let counts = file == File::Physical || !matches!(r.kind, Kind::LargeWrite { .. });
                let overwrites = counts && r.blocks.contains(&block);
                r.chunk == chunk && (overwrites || r.kind == Kind::Delete)
            })
        };
        // Holes are never read. If a discard has dropped the rest, the extent may be another chunk's by now.
        let mut blocks = (first..).zip(crcs).zip(data.chunks_exact(BLOCK_BYTES));
        blocks.all(|((block, crc), bytes)| *crc == BlockCrc::HOLE || crc.matches(bytes) || is_covered(block))
    }

    // ---- applying ----

    fn apply(self, parts: &mut Parts, findings: &mut Findings) -> Result<(), StoreError> {
        let loaded = parts.chunks.iter().map(|(_, chunk)| (chunk.handle(), chunk.pages.mask()));
        for (handle, pages) in loaded.filter(|(_, pages)| *pages != 0).collect::<Vec<_>>() {
            sharing::own(parts.chunks, parts.space, handle, pages);
        }
        let before = checked_references(parts)?;
        let (mut torn, bases_before) = (Torn::new(), base_references(parts.chunks));
        let recorded = self.accepted.iter().filter_map(|&written| {
            let (first, _, (file, offset)) = self.describe(written);
            let chunk = self.records[written.0].0.chunk;
            (file == File::Data).then_some((chunk, first / EXTENT_BLOCKS, (offset / EXTENT_BYTES) as u32))
        });
        let recorded = recorded.collect();
        let is_whole =
            |index, count| (0..count as u32).all(|number| self.accepted.contains(&(index, number)));
        let blocks = self.records.iter().enumerate().flat_map(|(index, (record, ..))| match &record.kind {
            Kind::Direct { physical, .. } if is_whole(index, physical.len()) => &physical[..],
            _ => &[],
        });
        let adopted = direct::claim(parts, blocks.copied())?;
        for (index, (record, payload, position)) in self.records.into_iter().enumerate() {
            if !suits_pending_clones(parts.chunks, &record) {
                let found = format!("one for chunk {} that a pending clone rules out", record.chunk);
                return Err(parts.disk.corrupt(File::Journal, 0, "a chunk store record", found));
            }
            if let Kind::Clone { from } = record.kind {
                add_clone(parts.chunks, findings, from, &record, position);
            }
            let is_accepted = |number| self.accepted.contains(&(index, number));
            apply_record(parts, findings, (record, payload, position), is_accepted, &mut torn);
        }
        mark_torn(parts, findings, &torn, &before, &recorded);
        // No record makes an extent partial.
        let bases_after = base_references(parts.chunks);
        for (&base, &count) in &bases_before {
            (bases_after.get(&base).copied().unwrap_or(0)..count)
                .for_each(|_| _ = parts.space.bases.counts.remove(base));
        }
        update_references(parts, findings, &before)?;
        direct::disown(parts, adopted)
    }
}

/// Whether the record keeps the invariants of pending.rs.
fn suits_pending_clones(chunks: &Chunks, record: &Record) -> bool {
    let (pending, id) = (&chunks.pending, record.chunk);
    match record.kind {
        Kind::Clone { from } => {
            chunks.get(from).is_some() && !pending.contains(from) && chunks.get(id).is_none()
        }
        Kind::Epoch => true,
        Kind::Write { .. } => !pending.is_original(id),
        Kind::Discard => match pending.original_of(id) {
            // A map page of the original may have been lost since.
            Some(original) => record
                .blocks
                .clone()
                .all(|block| [BlockCrc::HOLE, crate::store::LOST].contains(&chunks[original].crc(block))),
            None => !pending.is_original(id),
        },
        _ => !pending.is_original(id) && !pending.contains(id),
    }
}

fn add_clone(
    chunks: &mut Chunks,
    findings: &mut Findings,
    from: ChunkId,
    record: &Record,
    position: Position,
) {
    chunks.pending.add(from, record.chunk);
    chunks.pending.recorded(record.chunk, position);
    chunks.note_committed(from, record.version.committed);
    let damage = findings.damaged.iter().filter(|(of, _)| *of == from);
    let inherited: Vec<_> = damage.map(|(_, block)| (record.chunk, *block)).collect();
    findings.damaged.extend(inherited);
}

fn apply_record(
    Parts { chunks, space, .. }: &mut Parts,
    findings: &mut Findings,
    (record, payload, position): (Record, Held, Position),
    is_accepted: impl Fn(u32) -> bool,
    torn: &mut Torn,
) {
    if record.kind == Kind::Delete {
        sharing::delete(chunks, space, record.chunk);
        torn.retain(|(of, _), _| *of != record.chunk);
        return;
    }
    if chunks.get(record.chunk).is_none() {
        chunks.create(record.chunk);
    }
    let (chunk, backlog) = chunks.change(record.chunk);
    chunk.note_version(&record.version, record.complete);
    let is_torn =
        matches!(record.kind, Kind::Direct { .. }) && !(0..record.blocks.len() as u32).all(&is_accepted);
    let held = |number: usize| match &record.kind {
        Kind::Direct { physical, .. } => {
            Held::Direct { block: physical[number], named_before: Position(position.0 + 1) }
        }
        _ => payload.block(number),
    };
    match &record.kind {
        Kind::Direct { .. } if is_torn => {}
        Kind::Write { crcs } | Kind::Direct { crcs, .. } => {
            for (number, (block, &crc)) in record.blocks.clone().zip(crcs).enumerate() {
                let newer = NewBlock { held: held(number), crc, position, needs_extent: true };
                chunk.put_overlay(block, newer, backlog);
                // A checkpoint may have put it into the map page, so that a later discard found the extent empty.
                let nth = block / EXTENT_BLOCKS;
                if crc == BlockCrc::HOLE && chunk.extent(nth).is_some() {
                    chunk.page(nth).set_crc(block % PAGE_BLOCKS, crc);
                }
            }
        }
        Kind::LargeWrite { crcs, places } => {
            for (number, (crcs, &extent)) in (0..).zip(crcs.chunks(EXTENT_BLOCKS as usize).zip(places)) {
                let nth = record.blocks.start / EXTENT_BLOCKS + number;
                if is_accepted(number) {
                    chunk.replace_extent(nth, Place::whole(extent), crcs, backlog);
                    torn.remove(&(record.chunk, nth));
                } else {
                    torn.insert((record.chunk, nth), (record.version.sequence, backlog.generation));
                }
            }
        }
        Kind::Discard => drop(chunk.discard(&record.blocks, Awaited::Freed, backlog)),
        Kind::Epoch | Kind::Clone { .. } => {}
        Kind::Delete | Kind::Failed => unreachable!("these are handled before"),
    }
    if !record.blocks.is_empty() {
        chunk.written_before = Position(position.0 + 1);
        chunk.add_to_tail(record.version.sequence, &record.blocks);
    }
    if is_torn {
        chunks.note_torn(record.chunk, TailEntry::new(record.version.sequence, &record.blocks));
        findings.torn.push(record.chunk);
    }
}

/// Notes which chunks have incomplete large writes. Marks the blocks of one as lost if their previous extent belongs to
/// another chunk by now: an extent is only reused after its replacement is durable, so the write must have been
/// complete once.
fn mark_torn(
    parts: &mut Parts,
    findings: &mut Findings,
    torn: &Torn,
    before: &References,
    recorded: &Recorded,
) {
    if torn.is_empty() {
        return;
    }
    findings.torn.extend(torn.keys().map(|(id, _)| *id));
    let may_leak = findings.needs_leak_scan();
    let references = references(parts.chunks);
    for (&(id, nth), &(sequence, generation)) in torn {
        parts.chunks.note_torn(id, TailEntry::new(sequence, &blocks_of(nth)));
        let (chunk, backlog) = parts.chunks.with_backlog(id);
        // A checkpoint may have given the extent to a map page that no record changes.
        let is_of_unread_page = |extent: &u32| {
            !may_leak && !before.contains_key(extent) && parts.space.extents.is_referenced(*extent)
        };
        let is_reused = |extent: &u32| {
            let shares = u32::from(parts.space.shares.of(*extent));
            // An extent that a record names can be shared only by later owners.
            let has_later_owners = shares > 0 && recorded.contains(&(id, nth, *extent));
            let is_host = parts.space.extents.blocks.is_host(*extent);
            references[extent] > 1 + shares || has_later_owners || is_host || is_of_unread_page(extent)
        };
        if let Some(extent) = chunk.place(nth).and_then(|place| place.extents().find(is_reused)) {
            let block = nth * EXTENT_BLOCKS;
            tracing::error!(
                chunk = id.0,
                block,
                extent,
                "large_write_lost: 64 KiB of the chunk are lost on this server"
            );
            chunk.page(nth).lose_extent(nth % PAGE_EXTENTS);
            for block in blocks_of(nth) {
                if chunk.overlay.get(block).is_some_and(|older| older.generation <= generation) {
                    chunk.forget_overlay(&(block..block + 1), backlog);
                }
            }
            findings.damaged.push((id, block));
        }
    }
}

fn references(chunks: &Chunks) -> References {
    count(chunks.iter().flat_map(|(_, chunk)| chunk.extents()))
}

fn base_references(chunks: &Chunks) -> References {
    count(
        chunks
            .iter()
            .flat_map(|(_, chunk)| chunk.named_places())
            .filter_map(|place| Some(place.base?.extent)),
    )
}

fn count(extents: impl Iterator<Item = u32>) -> References {
    let mut references = References::new();
    for extent in extents {
        *references.entry(extent).or_insert(0) += 1;
    }
    references
}

/// Like [`references`], but fails if more pages name an extent than share it.
fn checked_references(parts: &Parts) -> Result<References, StoreError> {
    let references = references(parts.chunks);
    match references.iter().find(|(extent, count)| **count > 1 + u32::from(parts.space.shares.of(**extent))) {
        Some((&extent, _)) => Err(two_owners(parts, extent)),
        None => Ok(references),
    }
}

/// Brings the bitmap and the shares up to date with what the records have changed in the map pages.
fn update_references(parts: &mut Parts, findings: &Findings, before: &References) -> Result<(), StoreError> {
    let after = checked_references(parts)?;
    for (&extent, count) in before {
        for _ in after.get(&extent).copied().unwrap_or(0)..*count {
            if !parts.space.shares.remove(extent) {
                parts.space.extents.unrefer(extent);
                parts.space.extents.release(extent);
                parts.space.bases.counts.forget(extent);
            }
            parts.space.check_orphan(extent);
        }
    }
    // No record names a shared extent, so none of these is shared.
    for &extent in after.keys().filter(|extent| !before.contains_key(extent)) {
        // Extents of a lost page are already marked as taken. A record may have put such an extent back in its place,
        // or one may have freed it and another reused it for a different page.
        let may_be_of_lost_page = findings.needs_leak_scan() && parts.space.extents.is_referenced(extent);
        if !may_be_of_lost_page && !parts.space.extents.claim(extent) {
            return Err(two_owners(parts, extent));
        }
    }
    Ok(())
}

fn two_owners(parts: &Parts, extent: u32) -> StoreError {
    let (id, number) = parts
        .chunks
        .iter()
        .flat_map(|(id, chunk)| chunk.pages.iter().map(move |(number, page)| (id, number, page)))
        .find_map(|(id, number, page)| page.extents().any(|named| named == extent).then_some((id, number)))
        .expect("it is named");
    parts.disk.corrupt(
        PageKind::Map,
        Stored::of(parts.chunks, (id, number)).offset.unwrap_or(0),
        format!("extents of chunk {id} within the capacity, used only by chunks that share them"),
        format!("extent {extent} of {}", parts.space.extents.total()),
    )
}
