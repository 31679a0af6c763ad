//! Which reads of coded chunks a lane sends straight to a fragment (docs/internals/erasure-coding.md). Decisions only:
//! `route.rs` sends them. All other reads, and those that a fragment fails, go to the overlay's primary, which can answer
//! any.
//!
//! The primary tells which blocks have the contents of the base. That stays true under a lease, except for what this
//! client writes.
//!
//! Invariants:
//! - a write or discard is noted in [`Written`] before it is sent, by whichever lane sends it;
//! - a map of the base is used only under the lease, and with the `Written`, under which it was asked for;
//! - the packing of a compressed base is kept once, for as long as a map names that base.

use super::attempt::{Attempt, End, Target};
use shards::mutant::{Mutant, on};
use shards::numbers::ByNumber;
use shards::{BLOCK_BYTES, Buf, BufMut, Timestamp};
use std::collections::VecDeque;
use std::ops::Range;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use wire::coding::{Base, BaseMap, MAX_CODED_BLOCKS, Packing, Stored};
use wire::mds_api::ChunkMap;
use wire::{ChunkId, Epoch, LeaseId, Replica, Role, Status};

/// The maps that a lane has room for in any case. A map takes 2 KiB.
const MIN_ROOM: usize = 1 << 14;
/// The most memory of a lane's packings. That of a chunk of 64 MiB takes 8 KiB, so they cover 2 TiB of compressed bases.
const MAX_PACKING_BYTES: usize = 256 << 20;
/// A question that has failed is repeated after this time, and so is one whose places have failed.
const ASK_AGAIN: Duration = Duration::from_secs(1);

/// The blocks of a chunk that this client has sent writes or discards for at one epoch. A write of an earlier epoch has
/// taken effect before the primary answers at this one, or never does.
pub(crate) struct Written {
    of: (ChunkId, Epoch),
    /// Allocated by the first write.
    words: OnceLock<Box<[AtomicU64]>>,
}

/// For each chunk of an open file that may have a base, by its index. It outlasts leases and maps.
#[derive(Default)]
pub(crate) struct WrittenChunks(ByNumber<u32, Arc<Written>>);

impl WrittenChunks {
    /// `None` if the chunk can have no base.
    pub fn of(&mut self, map: &ChunkMap) -> Option<Arc<Written>> {
        let of = map.epoch.may_have_base().then_some((map.chunk, map.epoch))?;
        if self.0.get(&map.index).is_none_or(|known| known.of != of) {
            self.0.insert(map.index, Arc::new(Written { of, words: OnceLock::new() }));
        }
        self.0.get(&map.index).cloned()
    }
}

impl Written {
    fn note(&self, blocks: Range<u32>) {
        let words =
            self.words.get_or_init(|| (0..MAX_CODED_BLOCKS / 64).map(|_| AtomicU64::new(0)).collect());
        for block in blocks.take_while(|block| *block < MAX_CODED_BLOCKS) {
            let (word, bit) = (&words[block as usize / 64], 1 << (block % 64));
            if word.load(SeqCst) & bit == 0 {
                word.fetch_or(bit, SeqCst);
            }
        }
    }

    fn contains(&self, block: u32) -> bool {
        let word = self.words.get().and_then(|words| words.get(block as usize / 64));
        word.is_some_and(|word| word.load(SeqCst) >> (block % 64) & 1 == 1)
    }
}

struct Known {
    written: Arc<Written>,
    /// `None`: the primary has not told one, or the chunk has no base.
    map: Option<BaseMap>,
    /// When the primary is asked, if it has to be.
    ask_at: Option<Timestamp>,
}

impl Known {
    fn is_for(&self, attempt: &Attempt) -> bool {
        attempt.written.as_ref().is_some_and(|written| Arc::ptr_eq(written, &self.written))
    }
}

struct SharedPacking {
    packing: Packing,
    /// The maps that name its base. The clones of a template have one each.
    maps: usize,
}

/// Of the compressed bases that the maps name.
#[derive(Default)]
struct Packings {
    by_base: ByNumber<ChunkId, SharedPacking>,
    bytes: usize,
}

impl Packings {
    /// A further map names the base. `None` if the primary's answer lacks the packing that this needs.
    fn add(&mut self, base: &Base, answer: &[u8]) -> Option<()> {
        if base.geometry.compression().is_none() {
            return Some(());
        }
        if let Some(shared) = self.by_base.get_mut(&base.id) {
            shared.maps += 1;
            return Some(());
        }
        let packing = Packing::parse(base.geometry, answer)?;
        self.bytes += packing.memory_bytes();
        self.by_base.insert(base.id, SharedPacking { packing, maps: 1 });
        Some(())
    }

    fn release(&mut self, map: Option<BaseMap>) {
        let base = map.map(|map| map.placed.base);
        let Some(base) = base.filter(|base| base.geometry.compression().is_some()) else { return };
        let shared = self.by_base.get_mut(&base.id).expect("a map keeps its packing");
        shared.maps -= 1;
        if shared.maps == 0 {
            self.bytes -= shared.packing.memory_bytes();
            self.by_base.remove(&base.id);
        }
    }
}

#[derive(Default)]
pub(super) struct Bases {
    /// Clones that share a chunk have a lease each.
    known: ByNumber<(ChunkId, LeaseId), Known>,
    /// The keys of `known`, the oldest first.
    by_age: VecDeque<(ChunkId, LeaseId)>,
    room: usize,
    packings: Packings,
    /// A confined client gets no permit for fragments: a base can hold blocks of other tenants' clones.
    is_denied: bool,
}

fn key_of(attempt: &Attempt) -> (ChunkId, LeaseId) {
    (attempt.map.chunk, attempt.lease)
}

fn blocks_of(attempt: &Attempt) -> Range<u32> {
    attempt.offset / BLOCK_BYTES as u32..(attempt.offset + attempt.len) / BLOCK_BYTES as u32
}

pub(super) fn note_write(attempt: &Attempt) {
    if let Some(written) = attempt.written.as_ref().filter(|_| !on(Mutant::ReadBaseAfterWrite)) {
        written.note(blocks_of(attempt));
    }
}

impl Bases {
    /// The lane has the maps of so many chunks.
    pub fn make_room_for(&mut self, chunks: usize) {
        self.room = chunks;
    }

    fn add(&mut self, key: (ChunkId, LeaseId), known: Known) {
        match self.known.insert(key, known) {
            Some(old) => self.packings.release(old.map),
            None => self.by_age.push_back(key),
        }
        self.shrink_to(MAX_PACKING_BYTES);
    }

    /// Drops the oldest maps, until they fit the room and their packings these bytes. Their primaries tell them again.
    fn shrink_to(&mut self, packing_bytes: usize) {
        while (self.by_age.len() > self.room.max(MIN_ROOM) || self.packings.bytes > packing_bytes)
            && let Some(oldest) = self.by_age.pop_front()
        {
            self.packings.release(self.known.remove(&oldest).and_then(|known| known.map));
        }
    }

    /// Whether the primary is to be asked for the map of the base, beside this read.
    pub fn must_ask(&mut self, read: &Attempt, now: Timestamp) -> bool {
        let Some(written) = read.written.as_ref().filter(|_| read.lease != LeaseId(0) && !self.is_denied)
        else {
            return false;
        };
        match self.known.get_mut(&key_of(read)).filter(|known| known.is_for(read)) {
            Some(known) => known.ask_at.take_if(|at| *at <= now).is_some(),
            None => {
                let known = Known { written: written.clone(), map: None, ask_at: None };
                self.add(key_of(read), known);
                true
            }
        }
    }

    pub fn told(&mut self, question: &Attempt, end: &End, now: Timestamp) {
        let Some(known) = self.known.get_mut(&key_of(question)).filter(|known| known.is_for(question)) else {
            return; // The lease or the epoch has changed since.
        };
        let map = match end {
            End::Done(map) if map.is_empty() => Some(None),
            End::Done(answer) => BaseMap::decode(answer).ok().and_then(|map| {
                self.packings.add(&map.placed.base, answer)?;
                Some(Some(map))
            }),
            _ => None,
        };
        match map {
            Some(map) => self.packings.release(std::mem::replace(&mut known.map, map)),
            None => known.ask_at = Some(now.after(ASK_AGAIN)),
        }
        self.shrink_to(MAX_PACKING_BYTES);
    }

    /// The server and the place of a read's blocks, if one fragment has them all.
    pub fn fragment_for(&self, read: &Attempt) -> Option<(Replica, Target)> {
        let known = self.known.get(&key_of(read)).filter(|known| known.is_for(read))?;
        let (BaseMap { placed, blocks: of_base }, blocks) = (known.map.as_ref()?, blocks_of(read));
        let span = placed.base.geometry.locate(&blocks);
        let is_of_base = |block| of_base.contains(block) && !known.written.contains(block);
        if span.blocks.len() != blocks.len() || !blocks.clone().all(is_of_base) {
            return None;
        }
        let Stored { span, is_raw } = match placed.base.geometry.compression() {
            Some(_) => self.packings.by_base.get(&placed.base.id)?.packing.locate(&blocks),
            None => Stored { span, is_raw: true },
        };
        let target = match is_raw {
            true => Target::Fragment {
                id: placed.base.fragment(span.fragment),
                offset: span.blocks.start * BLOCK_BYTES as u32,
            },
            false if span.blocks.is_empty() => return None,
            false => Target::Packed {
                base: placed.base.id,
                fragment: span.fragment as u8,
                first: span.blocks.start as u16,
                count: span.blocks.len() as u16,
            },
        };
        let place = placed.places[span.fragment];
        Some((Replica { cs: place.cs, addr: place.addr, role: Role::InSync }, target))
    }

    /// The end of a read with [`Target::Packed`], from the verified blocks that the fragment has sent.
    #[inline(never)]
    pub fn unpack(&self, base: ChunkId, read: &Attempt, stored: &Buf) -> End {
        let Some(SharedPacking { packing, .. }) = self.packings.by_base.get(&base) else {
            return End::Again; // Its last map was dropped meanwhile.
        };
        let mut data = BufMut::scratch(read.len as usize);
        match packing.unpack(&blocks_of(read), stored, |_| true, &mut data).first() {
            None => End::Done(data.freeze()),
            Some(block) => End::Damaged(format!("block {block} of base {base} can't be decompressed")),
        }
    }

    /// A fragment has failed a read, or can't be tried. It may have moved, or its base may be gone.
    pub fn failed(&mut self, read: &Attempt, end: Option<&End>, now: Timestamp) {
        if matches!(end, Some(End::Refused(Status::Denied))) {
            self.is_denied = true;
            self.known.clear();
            self.by_age.clear();
            self.packings = Packings::default();
        }
        if let Some(known) = self.known.get_mut(&key_of(read)) {
            known.ask_at.get_or_insert(now.after(ASK_AGAIN));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use wire::coding::{BlockSet, Compression, Encoding, Geometry, PlacedBase};

    #[test]
    fn clones_share_a_packing_and_the_oldest_maps_make_room_for_others() {
        let written = Arc::new(Written { of: Default::default(), words: OnceLock::new() });
        let geometry =
            Geometry::new(Encoding { data: 2, parity: 1 }, 16384).with_compression(Some(Compression::Lz4));
        let key = |chunk| (ChunkId(chunk), LeaseId(1));
        let mut bases = Bases::default();
        for (chunk, id) in [(1, 10), (2, 20), (3, 10), (4, 30)] {
            let digests = vec![0; 3];
            let base = Base {
                id: ChunkId(id),
                geometry,
                data_blocks: 0,
                data_extents: 0,
                stored_extents: 0,
                digests,
            };
            bases.packings.add(&base, &vec![0; geometry.packing_bytes()]).unwrap();
            let map =
                BaseMap { placed: PlacedBase { base, places: Vec::new() }, blocks: BlockSet::default() };
            bases.add(key(chunk), Known { written: written.clone(), map: Some(map), ask_at: None });
        }
        let one = bases.packings.bytes / 3;
        assert!((8192..8500).contains(&one), "{one}");
        bases.shrink_to(2 * one);
        assert_eq!(Vec::from(bases.by_age.clone()), [key(3), key(4)]);
        assert!(bases.packings.by_base.contains_key(&ChunkId(10)) && bases.packings.bytes == 2 * one);
        for chunk in [3, 4] {
            bases.add(key(chunk), Known { written: written.clone(), map: None, ask_at: None });
        }
        assert_eq!((bases.packings.by_base.len(), bases.packings.bytes), (0, 0));
    }

    #[test]
    fn the_maps_of_a_coded_disk_of_4_tib_fit_and_a_further_one_replaces_only_the_oldest() {
        const CHUNKS: u64 = 65_536;
        let written = Arc::new(Written { of: Default::default(), words: OnceLock::new() });
        let key = |chunk| (ChunkId(chunk), LeaseId(1));
        let mut bases = Bases::default();
        bases.make_room_for(CHUNKS as usize);
        for chunk in 0..=CHUNKS {
            bases.add(key(chunk), Known { written: written.clone(), map: None, ask_at: None });
        }
        assert!((0..=CHUNKS).all(|chunk| bases.known.contains_key(&key(chunk)) == (chunk > 0)));
    }
}
