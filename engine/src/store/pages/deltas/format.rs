//! The blocks of the file `deltas`, and the records in them (docs/formats.md, "Delta log").

use crate::store::MAX_PAGES;
use crate::store::pages::map::WORDS;
use crate::store::pages::{self, BODY_AT, BODY_WORDS, CheckpointId, ENTRY_BYTES, IndexEntry, PageKind};
use shards::fields::{u32_at, u64_at};
use shards::journal::Position;
use shards::{Buf, BufMut};
use smallvec::SmallVec;
use wire::{BLOCK_BYTES, ChunkId};

/// So many blocks of one copy are neighbours in the file. Their second copies follow.
pub const GROUP_BLOCKS: u32 = 128;
pub const GROUP_BYTES: usize = 2 * GROUP_BLOCKS as usize * BLOCK_BYTES;

/// Words of a map page with their new values, in order.
pub type Words = SmallVec<[(u16, u32); 2]>;

/// A block of the log: the half of the file that its generation has, and its number there.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct BlockId {
    pub half: u8,
    pub number: u32,
}

impl BlockId {
    /// The page number in its header.
    pub fn in_header(self) -> u64 {
        u64::from(self.number) * 2 + u64::from(self.half)
    }

    /// The offset in the file of copy 0 or 1.
    pub fn offset(self, copy: u32) -> u64 {
        let group = u64::from(self.number / GROUP_BLOCKS * 2 + u32::from(self.half));
        group * GROUP_BYTES as u64 + self.offset_in_group(copy) as u64
    }

    fn offset_in_group(self, copy: u32) -> usize {
        (copy * GROUP_BLOCKS + self.number % GROUP_BLOCKS) as usize * BLOCK_BYTES
    }

    /// Its two copies within the bytes of its group, each with its checkpoint if it is intact and committed.
    pub fn copies(self, group: &[u8], committed: CheckpointId) -> [(Option<CheckpointId>, &[u8]); 2] {
        [0, 1].map(|copy| {
            let bytes = &group[self.offset_in_group(copy)..][..BLOCK_BYTES];
            (pages::check(bytes, PageKind::Deltas, self.in_header(), ChunkId(0), committed).ok(), bytes)
        })
    }
}

#[derive(Clone, PartialEq, Debug)]
pub enum Record {
    /// Changes of the map page with this number in `maps`. They apply to the version whose checkpoint has these low bits.
    Words { page: u64, version: u32, words: Words },
    /// The state of the chunk in a slot of `index`. It has no id, and no masks of map pages.
    Entry { slot: u32, entry: IndexEntry },
    /// The checkpoint has the effects of all journal records of the chunk before this position.
    Flushed { chunk: ChunkId, before: Position },
    /// Changes of a page of one of the [`TABLES`]. They apply if the page is older than the record.
    TableWords { kind: PageKind, page: u32, words: Words },
}

/// The files whose words are logged, by their numbers in a record.
const TABLES: [PageKind; 6] =
    [PageKind::Units, PageKind::Shares, PageKind::Bases, PageKind::Links, PageKind::Pairs, PageKind::Remap];
/// No table has so many pages.
const MAX_TABLE_PAGES: u32 = 1 << 24;

/// `None` if a word is not below `end`.
fn decode_words(bytes: &[u8], end: usize) -> Option<Words> {
    let word = |b: &[u8]| (u16::from_le_bytes([b[0], b[1]]), u32_at(b, 2));
    bytes.chunks_exact(6).map(word).map(|word| (usize::from(word.0) < end).then_some(word)).collect()
}

#[inline(always)]
fn encode_words(words: &Words, out: &mut [u8]) {
    for (out, (word, value)) in out.as_chunks_mut::<6>().0.iter_mut().zip(words) {
        out[..2].copy_from_slice(&word.to_le_bytes());
        out[2..].copy_from_slice(&value.to_le_bytes());
    }
}

/// The parts of an entry of `index` that a record has before its tail.
const ENTRY_PARTS: [std::ops::Range<usize>; 2] = [8..40, 120..128];

/// The bytes of the record of an entry that has no tail.
const SHORT_ENTRY_BYTES: usize = 45;

#[inline(always)]
fn encode_entry(slot: u32, entry: &IndexEntry, out: &mut Vec<u8>) {
    let mut bytes = [0; ENTRY_BYTES];
    pages::put_entry(&mut bytes, entry);
    let [state, torn] = ENTRY_PARTS;
    let mut record = [0; SHORT_ENTRY_BYTES];
    record[0] = 2;
    record[1..5].copy_from_slice(&slot.to_le_bytes());
    record[5..37].copy_from_slice(&bytes[state]);
    record[37..].copy_from_slice(&bytes[torn]);
    out.extend_from_slice(&record);
    if !entry.info.tail.is_empty() {
        out.extend_from_slice(&bytes[pages::tail_of_entry(&bytes)]);
    }
}

impl Record {
    /// Takes a record of this kind from the start of `rest`.
    fn decode(kind: u8, rest: &mut &[u8]) -> Option<Record> {
        let mut take = |count: usize| rest.split_off(..count);
        match kind {
            1 => {
                let head = take(10).filter(|head| u32::from(head[4]) < MAX_PAGES)?;
                let words = decode_words(take(6 * usize::from(head[9]))?, WORDS)?;
                let page = pages::map_number(u32_at(head, 0), head[4].into());
                Some(Record::Words { page, version: u32_at(head, 5), words })
            }
            2 => {
                let (slot, mut bytes) = (u32_at(take(4)?, 0), [0; ENTRY_BYTES]);
                for part in ENTRY_PARTS {
                    bytes[part.clone()].copy_from_slice(take(part.len())?);
                }
                let tail = pages::tail_of_entry(&bytes);
                bytes[tail.clone()].copy_from_slice(take(tail.len())?);
                Some(Record::Entry { slot, entry: pages::get_entry(&bytes)? })
            }
            3 => take(16)
                .map(|b| Record::Flushed { chunk: ChunkId(u64_at(b, 0)), before: Position(u64_at(b, 8)) }),
            4 => {
                let head = take(6).filter(|head| u32_at(head, 1) < MAX_TABLE_PAGES)?;
                let words = decode_words(take(6 * usize::from(head[5]))?, BODY_WORDS)?;
                Some(Record::TableWords {
                    kind: *TABLES.get(usize::from(head[0]))?,
                    page: u32_at(head, 1),
                    words,
                })
            }
            _ => None,
        }
    }
}

/// Records of entries that a checkpoint has encoded, and may log.
pub struct Entries {
    bytes: Vec<u8>,
    /// The page of `index` of each, and its place in `bytes`.
    records: Vec<(u32, std::ops::Range<u32>)>,
}

impl Entries {
    pub fn with_capacity(entries: usize) -> Entries {
        // The factor leaves room for tails.
        Entries {
            bytes: Vec::with_capacity(2 * entries * SHORT_ENTRY_BYTES),
            records: Vec::with_capacity(entries),
        }
    }

    #[inline]
    pub fn push(&mut self, slot: u32, entry: &IndexEntry) {
        let start = self.bytes.len() as u32;
        encode_entry(slot, entry, &mut self.bytes);
        self.records.push((slot / pages::INDEX_ENTRIES, start..self.bytes.len() as u32));
    }

    /// Neighbours that belong to the same page of `index`.
    pub fn by_page(&self) -> impl Iterator<Item = (u32, impl Iterator<Item = &[u8]>)> {
        self.records.chunk_by(|a, b| a.0 == b.0).map(|records| {
            (records[0].0, records.iter().map(|(_, at)| &self.bytes[at.start as usize..at.end as usize]))
        })
    }
}

/// The records of one checkpoint, packed into the bodies of blocks.
#[derive(Default)]
pub struct Batch {
    blocks: Vec<BufMut>,
    /// The free bytes of the last block.
    room: usize,
}

impl Batch {
    #[inline(always)]
    pub fn push(&mut self, record: &Record) {
        match record {
            Record::Words { page, version, words } => {
                let (slot, page) = pages::slot_and_page(*page);
                let count = u8::try_from(words.len()).expect("a page with many changes is written whole");
                let (head, body) = self.reserve(11 + 6 * usize::from(count)).split_at_mut(11);
                head[0] = 1;
                head[1..5].copy_from_slice(&slot.to_le_bytes());
                head[5] = page as u8;
                head[6..10].copy_from_slice(&version.to_le_bytes());
                head[10] = count;
                encode_words(words, body);
            }
            Record::TableWords { kind, page, words } => {
                let count = u8::try_from(words.len()).expect("a page with many changes is written whole");
                let (head, body) = self.reserve(7 + 6 * usize::from(count)).split_at_mut(7);
                head[0] = 4;
                head[1] = TABLES.iter().position(|table| table == kind).expect("only these have words") as u8;
                head[2..6].copy_from_slice(&page.to_le_bytes());
                head[6] = count;
                encode_words(words, body);
            }
            Record::Entry { slot, entry } => {
                let mut encoded = Vec::new();
                encode_entry(*slot, entry, &mut encoded);
                self.push_encoded(&encoded);
            }
            Record::Flushed { chunk, before } => {
                let out = self.reserve(17);
                out[0] = 3;
                out[1..9].copy_from_slice(&chunk.0.to_le_bytes());
                out[9..].copy_from_slice(&before.0.to_le_bytes());
            }
        }
    }

    #[inline]
    pub fn push_encoded(&mut self, record: &[u8]) {
        self.reserve(record.len()).copy_from_slice(record);
    }

    /// The place of the next record. The caller must overwrite all of it.
    #[inline]
    fn reserve(&mut self, bytes: usize) -> &mut [u8] {
        if self.room < bytes {
            self.begin_block();
        }
        let at = BLOCK_BYTES - self.room;
        self.room -= bytes;
        &mut self.blocks.last_mut().expect("no record is empty")[at..][..bytes]
    }

    #[cold]
    fn begin_block(&mut self) {
        self.end_block();
        let mut block = BufMut::scratch(BLOCK_BYTES);
        block[..BODY_AT].fill(0);
        self.blocks.push(block);
        self.room = BLOCK_BYTES - BODY_AT;
    }

    fn end_block(&mut self) {
        if let Some(last) = self.blocks.last_mut() {
            last[BLOCK_BYTES - self.room..].fill(0);
        }
    }

    /// The blocks, from `first` on.
    pub fn seal(mut self, first: BlockId, checkpoint: CheckpointId) -> Vec<(BlockId, Buf)> {
        self.end_block();
        let seal = |(number, block): (u32, BufMut)| {
            let id = BlockId { number, ..first };
            (id, pages::seal(block, PageKind::Deltas, checkpoint, id.in_header(), ChunkId(0)))
        };
        (first.number..).zip(self.blocks).map(seal).collect()
    }
}

/// The records of an intact block. The error says what was found.
pub fn decode(block: &[u8]) -> Result<Vec<Record>, String> {
    let (mut rest, mut records) = (&block[BODY_AT..], Vec::new());
    while let Some(&kind) = rest.split_off_first().filter(|kind| **kind != 0) {
        records.push(Record::decode(kind, &mut rest).ok_or_else(|| format!("a bad record of kind {kind}"))?);
    }
    Ok(records)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::ChunkInfo;
    use shards::sim::Rng;
    use wire::{Epoch, Sequence, TailEntry};

    fn samples() -> [Record; 4] {
        let (last_sequence, tail) = (Sequence(5), smallvec::smallvec![TailEntry::new(Sequence(5), &(1..3))]);
        let info =
            ChunkInfo { epoch: Epoch(2), last_sequence, complete: last_sequence, tail, ..Default::default() };
        [
            Record::Words {
                page: pages::map_number(3, 4),
                version: 6,
                words: [(33, 0xdead_beef)][..].into(),
            },
            Record::Entry {
                slot: 9,
                entry: IndexEntry { info, has_partial_extents: true, ..Default::default() },
            },
            Record::Flushed { chunk: ChunkId(7), before: Position(0x1000) },
            Record::TableWords { kind: PageKind::Links, page: 258, words: [(1007, 5)][..].into() },
        ]
    }

    fn blocks_of(records: impl Iterator<Item = Record>) -> Vec<(BlockId, Buf)> {
        let mut batch = Batch::default();
        records.for_each(|record| batch.push(&record));
        batch.seal(BlockId { half: 1, number: 130 }, CheckpointId(8))
    }

    #[test]
    fn records_round_trip_and_are_pinned() {
        let [(id, b)] = &blocks_of(samples().into_iter())[..] else { panic!("one block holds them") };
        assert_eq!((&b[..8], b[16], &b[24..26]), (&b"PSDELTA1"[..], 8, &[5, 1][..]));
        assert_eq!([id.offset(0), id.offset(1)].map(|offset| offset / 4096), [770, 898]);
        assert_eq!(b[64..81], [1, 3, 0, 0, 0, 4, 6, 0, 0, 0, 1, 33, 0, 0xef, 0xbe, 0xad, 0xde]);
        assert_eq!(b[81..95], [2, 9, 0, 0, 0, 2, 0, 0, 0, 1, 0x81, 0, 0, 5]);
        assert_eq!(b[126..142], [5, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 2, 0, 0, 0]);
        assert_eq!(b[142..159], [3, 7, 0, 0, 0, 0, 0, 0, 0, 0, 0x10, 0, 0, 0, 0, 0, 0]);
        assert_eq!(b[159..173], [4, 3, 2, 1, 0, 0, 1, 0xef, 3, 5, 0, 0, 0, 0]);
        assert_eq!(decode(b).unwrap(), samples());
    }

    #[test]
    fn many_records_fill_several_blocks() {
        let many = || samples().into_iter().cycle().take(600);
        let blocks = blocks_of(many());
        assert_eq!(blocks.len(), 5);
        assert!(blocks.iter().flat_map(|(_, b)| decode(b).unwrap()).eq(many()));
    }

    #[test]
    fn blocks_have_nothing_of_what_their_memory_held() {
        let in_memory_with = |byte: u8| {
            drop([(); 16].map(|()| Buf::from_slice(&[byte; BLOCK_BYTES])));
            assert_eq!(BufMut::scratch(BLOCK_BYTES)[0], byte, "the pool returns used memory");
            blocks_of(samples().into_iter().cycle().take(600))
        };
        assert!(in_memory_with(0) == in_memory_with(0xff));
    }

    #[test]
    fn any_bytes_decode_to_valid_records_or_an_error() {
        let (block, mut refused) = (&blocks_of(samples().into_iter().cycle().take(600))[0].1, 0);
        for seed in 0..3000 {
            let (mut random, mut bytes) = (Rng::new(seed), block.to_vec());
            for _ in 0..3 {
                bytes[random.below(BLOCK_BYTES as u64) as usize] = random.next_u64() as u8;
            }
            let Ok(records) = decode(&bytes) else {
                refused += 1;
                continue;
            };
            let is_below = |words: &Words, end| words.iter().all(|(word, _)| usize::from(*word) < end);
            assert!(records.iter().all(|record| match record {
                Record::Words { words, .. } => is_below(words, WORDS),
                Record::TableWords { words, .. } => is_below(words, BODY_WORDS),
                _ => true,
            }));
        }
        assert!((300..2700).contains(&refused), "{refused}");
    }
}
