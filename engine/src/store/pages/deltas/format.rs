//! The blocks of the file `deltas`, and the records in them (docs/formats.md, "Delta log").

use crate::store::MAX_PAGES;
use crate::store::pages::map::WORDS;
use crate::store::pages::{self, BODY_AT, CheckpointId, ENTRY_BYTES, IndexEntry, PageKind};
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
}

/// The parts of an entry of `index` that a record has before its tail.
const ENTRY_PARTS: [std::ops::Range<usize>; 2] = [8..40, 120..128];

impl Record {
    #[inline(always)]
    fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Record::Words { page, version, words } => {
                let (slot, page) = pages::slot_and_page(*page);
                let mut head = [0; 11];
                head[0] = 1;
                head[1..5].copy_from_slice(&slot.to_le_bytes());
                head[5] = page as u8;
                head[6..10].copy_from_slice(&version.to_le_bytes());
                head[10] = u8::try_from(words.len()).expect("a page with many changes is written whole");
                out.extend_from_slice(&head);
                for (word, value) in words {
                    out.extend(word.to_le_bytes());
                    out.extend(value.to_le_bytes());
                }
            }
            Record::Entry { slot, entry } => {
                let mut bytes = [0; ENTRY_BYTES];
                pages::put_entry(&mut bytes, entry);
                out.push(2);
                out.extend(slot.to_le_bytes());
                ENTRY_PARTS.into_iter().for_each(|part| out.extend(&bytes[part]));
                out.extend(&bytes[pages::tail_of_entry(&bytes)]);
            }
            Record::Flushed { chunk, before } => {
                out.push(3);
                out.extend(chunk.0.to_le_bytes());
                out.extend(before.0.to_le_bytes());
            }
        }
    }

    /// Takes a record of this kind from the start of `rest`.
    fn decode(kind: u8, rest: &mut &[u8]) -> Option<Record> {
        let mut take = |count: usize| rest.split_off(..count);
        match kind {
            1 => {
                let head = take(10).filter(|head| u32::from(head[4]) < MAX_PAGES)?;
                let words = take(6 * usize::from(head[9]))?.chunks_exact(6);
                let words: Words = words.map(|b| (u16::from_le_bytes([b[0], b[1]]), u32_at(b, 2))).collect();
                let page = pages::map_number(u32_at(head, 0), head[4].into());
                let is_valid = words.iter().all(|(word, _)| usize::from(*word) < WORDS);
                is_valid.then_some(Record::Words { page, version: u32_at(head, 5), words })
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
            _ => None,
        }
    }
}

/// Records of entries that a checkpoint has encoded, and may log.
#[derive(Default)]
pub struct Entries {
    bytes: Vec<u8>,
    /// The page of `index` of each, and its place in `bytes`.
    records: Vec<(u32, std::ops::Range<u32>)>,
}

impl Entries {
    pub fn push(&mut self, slot: u32, entry: IndexEntry) {
        let start = self.bytes.len() as u32;
        Record::Entry { slot, entry }.encode(&mut self.bytes);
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
    scratch: Vec<u8>,
}

impl Batch {
    #[inline]
    pub fn push(&mut self, record: &Record) {
        let mut encoded = std::mem::take(&mut self.scratch);
        encoded.clear();
        record.encode(&mut encoded);
        self.push_encoded(&encoded);
        self.scratch = encoded;
    }

    #[inline]
    pub fn push_encoded(&mut self, record: &[u8]) {
        if self.room < record.len() {
            self.begin_block();
        }
        let last = self.blocks.last_mut().expect("no record is empty");
        last[BLOCK_BYTES - self.room..][..record.len()].copy_from_slice(record);
        self.room -= record.len();
    }

    #[cold]
    fn begin_block(&mut self) {
        self.blocks.push(BufMut::zeroed(BLOCK_BYTES));
        self.room = BLOCK_BYTES - BODY_AT;
    }

    /// The blocks, from `first` on.
    pub fn seal(self, first: BlockId, checkpoint: CheckpointId) -> Vec<(BlockId, Buf)> {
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

    fn samples() -> [Record; 3] {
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
        assert_eq!(b[142..160], [3, 7, 0, 0, 0, 0, 0, 0, 0, 0, 0x10, 0, 0, 0, 0, 0, 0, 0]);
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
            let is_in_page = |word: &(u16, u32)| usize::from(word.0) < WORDS;
            assert!(
                records
                    .iter()
                    .all(|r| !matches!(r, Record::Words { words, .. } if !words.iter().all(is_in_page)))
            );
        }
        assert!((300..2700).contains(&refused), "{refused}");
    }
}
