//! Encodes and decodes the journal records of the chunk store (little endian; docs/formats.md, "Chunk store").
//!
//! | bytes | field |
//! |---|---|
//! | 0 | kind: 1 write, 2 large write, 3 discard, 4 epoch, 5 delete, 6 failed, 7 clone, 8 direct write |
//! | 1..4 | sequence minus [`Record::complete`], signed; the largest number: nothing is complete |
//! | 4..8 | epoch |
//! | 8..16 | chunk |
//! | 16..24, 24..32, 32..40 | sequence, committed, lease |
//! | 40..44, 44..48 | first block, number of blocks |
//! | then | write: a CRC per block (the payload holds the blocks); large write: a CRC per block, then the place of each extent; clone: the original; direct write: a CRC per block, then the physical block of each |

use super::remap::home_of;
use super::{EXTENT_BLOCKS, MAX_BLOCKS, WriteVersion};
use shards::fields::{u32_at, u64_at};
use smallvec::SmallVec;
use std::ops::Range;
use wire::{BLOCK_BYTES, BlockCrc, BlockCrcs, ChunkId, Epoch, LeaseId, Sequence, data::first_mismatch};

const HEAD_BYTES: usize = 48;
/// The largest number that bytes 1..4 hold.
const MAX_LAG: i64 = (1 << 23) - 1;

/// Extents of `data` in one record of a large write.
pub(super) type Places = SmallVec<[u32; 16]>;
pub(super) type PhysicalBlocks = SmallVec<[u64; 2]>;

#[derive(Clone, PartialEq, Debug)]
pub(super) enum Kind<Crcs = BlockCrcs, Extents = Places, Blocks = PhysicalBlocks> {
    /// The payload holds the blocks.
    Write {
        crcs: Crcs,
    },
    /// Whole extents that are in `data` at these places.
    LargeWrite {
        crcs: Crcs,
        places: Extents,
    },
    /// Blocks that are in `data` at these physical blocks (direct/).
    Direct {
        crcs: Crcs,
        physical: Blocks,
    },
    Discard,
    Epoch,
    Delete,
    /// The data of the last write to these blocks could not be written, so its records are void.
    Failed,
    /// The chunk begins with the contents of this one (pending.rs).
    Clone {
        from: ChunkId,
    },
}

/// A write lends its lists to its records. Those of a replay own theirs.
pub(super) type BorrowedKind<'a> = Kind<&'a [BlockCrc], &'a [u32], &'a [u64]>;

#[derive(Clone, PartialEq, Debug)]
pub(super) struct Record<K = Kind> {
    pub chunk: ChunkId,
    pub version: WriteVersion,
    /// With this record, the journal has all writes of the chunk up to this one (order.rs).
    pub complete: Sequence,
    pub blocks: Range<u32>,
    pub kind: K,
}

impl<Crcs: AsRef<[BlockCrc]>, Extents: AsRef<[u32]>, Blocks: AsRef<[u64]>>
    Record<Kind<Crcs, Extents, Blocks>>
{
    /// A record that completes nothing.
    pub fn new(
        chunk: ChunkId,
        version: WriteVersion,
        blocks: Range<u32>,
        kind: Kind<Crcs, Extents, Blocks>,
    ) -> Self {
        Record { chunk, version, complete: Sequence(0), blocks, kind }
    }

    #[cfg(test)]
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        self.encode_into(&mut out);
        out
    }

    /// Replaces the contents of `out`.
    #[inline]
    pub fn encode_into(&self, out: &mut Vec<u8>) {
        let number = match self.kind {
            Kind::Write { .. } => 1,
            Kind::LargeWrite { .. } => 2,
            Kind::Discard => 3,
            Kind::Epoch => 4,
            Kind::Delete => 5,
            Kind::Failed => 6,
            Kind::Clone { .. } => 7,
            Kind::Direct { .. } => 8,
        };
        let mut head = [0; HEAD_BYTES];
        let lag = (self.version.sequence.0.wrapping_sub(self.complete.0) as i64).clamp(-MAX_LAG, MAX_LAG);
        head[0..4].copy_from_slice(&((lag as i32) << 8 | number).to_le_bytes());
        head[4..8].copy_from_slice(&self.version.epoch.0.to_le_bytes());
        head[8..16].copy_from_slice(&self.chunk.0.to_le_bytes());
        head[16..24].copy_from_slice(&self.version.sequence.0.to_le_bytes());
        head[24..32].copy_from_slice(&self.version.committed.0.to_le_bytes());
        head[32..40].copy_from_slice(&self.version.lease.0.to_le_bytes());
        head[40..44].copy_from_slice(&self.blocks.start.to_le_bytes());
        head[44..48].copy_from_slice(&(self.blocks.end - self.blocks.start).to_le_bytes());
        out.clear();
        out.extend_from_slice(&head);
        if let Kind::Write { crcs } | Kind::LargeWrite { crcs, .. } | Kind::Direct { crcs, .. } = &self.kind {
            for crc in crcs.as_ref() {
                out.extend_from_slice(&crc.0.to_le_bytes());
            }
        }
        if let Kind::LargeWrite { places, .. } = &self.kind {
            places.as_ref().iter().for_each(|p| out.extend_from_slice(&p.to_le_bytes()));
        }
        if let Kind::Direct { physical, .. } = &self.kind {
            physical.as_ref().iter().for_each(|block| out.extend_from_slice(&block.to_le_bytes()));
        }
        if let Kind::Clone { from } = self.kind {
            out.extend_from_slice(&from.0.to_le_bytes());
        }
    }
}

impl Record {
    /// Refuses a record that no store writes, although its checksum is right.
    pub fn checked(self, payload_bytes: usize) -> Result<Record, String> {
        let Range { start, end } = self.blocks;
        let fits = match &self.kind {
            Kind::Write { crcs } => payload_bytes == crcs.len() * BLOCK_BYTES,
            Kind::LargeWrite { places, .. } => {
                (start | end) % EXTENT_BLOCKS == 0 && !places.contains(&u32::MAX)
            }
            Kind::Direct { physical, .. } => physical.iter().all(|block| *block < home_of(u32::MAX).start),
            Kind::Clone { .. } => start == end,
            _ => true,
        };
        if fits && end <= MAX_BLOCKS {
            return Ok(self);
        }
        Err(format!("a record for blocks {start}..{end} with {payload_bytes} bytes"))
    }

    pub fn decode(b: &[u8]) -> Result<Record, String> {
        if b.len() < HEAD_BYTES {
            return Err(format!("record of {} bytes", b.len()));
        }
        let (first, count) = (u32_at(b, 40), u32_at(b, 44));
        let crc_words = if b[0] <= 2 || b[0] == 8 { count as usize } else { 0 };
        let place_words = match b[0] {
            2 => (count / EXTENT_BLOCKS) as usize,
            8 => crc_words.saturating_mul(2),
            _ => 0,
        };
        let words = if b[0] == 7 { 2 } else { crc_words.saturating_add(place_words) };
        if b.len() != HEAD_BYTES + words.saturating_mul(4) {
            return Err(format!("record of kind {} with {count} blocks in {} bytes", b[0], b.len()));
        }
        let crcs = || (0..crc_words).map(|i| BlockCrc(u32_at(b, HEAD_BYTES + 4 * i))).collect();
        let kind = match b[0] {
            1 => Kind::Write { crcs: crcs() },
            2 => Kind::LargeWrite {
                crcs: crcs(),
                places: (0..place_words).map(|i| u32_at(b, HEAD_BYTES + 4 * (crc_words + i))).collect(),
            },
            3 => Kind::Discard,
            4 => Kind::Epoch,
            5 => Kind::Delete,
            6 => Kind::Failed,
            7 => Kind::Clone { from: ChunkId(u64_at(b, HEAD_BYTES)) },
            8 => Kind::Direct {
                crcs: crcs(),
                physical: (0..crc_words).map(|i| u64_at(b, HEAD_BYTES + 4 * crc_words + 8 * i)).collect(),
            },
            other => return Err(format!("record of kind {other}")),
        };
        let end = first.checked_add(count).ok_or("blocks beyond the end of any chunk")?;
        let complete = match i64::from(u32_at(b, 0) as i32 >> 8) {
            MAX_LAG => 0,
            lag => u64_at(b, 16).saturating_add_signed(-lag),
        };
        Ok(Record {
            complete: Sequence(complete),
            chunk: ChunkId(u64_at(b, 8)),
            version: WriteVersion {
                epoch: Epoch(u32_at(b, 4)),
                sequence: Sequence(u64_at(b, 16)),
                committed: Sequence(u64_at(b, 24)),
                lease: LeaseId(u64_at(b, 32)),
                is_partial: false,
            },
            blocks: first..end,
            kind,
        })
    }
}

/// Whether a record's payload matches its checksums ([`shards::journal::Verify`]).
pub(super) fn verify(meta: &[u8], payload: &[u8]) -> bool {
    match Record::decode(meta) {
        Ok(Record { kind: Kind::Write { crcs }, .. }) => {
            payload.len() == crcs.len() * BLOCK_BYTES && first_mismatch(payload, &crcs).is_none()
        }
        // They have no payload, and the journal's header checksum covers their fields.
        Ok(_) => payload.is_empty(),
        Err(_) => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use smallvec::smallvec;

    #[test]
    fn records_round_trip_and_are_pinned() {
        let version = WriteVersion {
            epoch: Epoch(2),
            sequence: Sequence(3),
            committed: Sequence(1),
            lease: LeaseId(9),
            is_partial: false,
        };
        let kinds = [
            (Kind::Write { crcs: smallvec![BlockCrc(7)] }, 1),
            (Kind::LargeWrite { crcs: smallvec![BlockCrc(1); 16], places: smallvec![4] }, 16),
            (Kind::Direct { crcs: smallvec![BlockCrc(7); 2], physical: smallvec![1 << 35, 3] }, 2),
            (Kind::Discard, 5),
            (Kind::Epoch, 0),
            (Kind::Delete, 0),
            (Kind::Failed, 16),
            (Kind::Clone { from: ChunkId(5) }, 0),
        ];
        for (kind, count) in kinds {
            let record = Record::new(ChunkId(8), version, 16..16 + count, kind);
            let bytes = record.encode();
            assert_eq!(Record::decode(&bytes).unwrap(), record);
            for cut in 0..bytes.len() {
                assert!(Record::decode(&bytes[..cut]).is_err());
            }
        }
        let record: Record = Record {
            chunk: ChunkId(8),
            version,
            complete: Sequence(3),
            blocks: 16..17,
            kind: Kind::Write { crcs: smallvec![BlockCrc(7)] },
        };
        let golden: Vec<u8> = [
            &[1u8, 0, 0, 0, 2, 0, 0, 0][..],
            &8u64.to_le_bytes(),
            &3u64.to_le_bytes(),
            &1u64.to_le_bytes(),
            &9u64.to_le_bytes(),
            &[16, 0, 0, 0, 1, 0, 0, 0, 7, 0, 0, 0],
        ]
        .concat();
        assert_eq!(record.encode()[..], golden[..]);
        let clone: Record = Record { blocks: 0..0, kind: Kind::Clone { from: ChunkId(5) }, ..record.clone() };
        assert_eq!(clone.encode()[..], [&[7], &golden[1..40], &[0; 8], &5u64.to_le_bytes()].concat());
        let kind = Kind::Direct { crcs: smallvec![BlockCrc(7)], physical: smallvec![1 << 35] };
        let direct: Record = Record { kind, ..record.clone() };
        assert_eq!(direct.encode()[..], [&[8], &golden[1..], &[0, 0, 0, 0, 8, 0, 0, 0]].concat());
        let far = 1 << 30;
        for (sequence, complete, lag, read) in
            [(3, 1, [2, 0, 0], 1), (3, 5, [0xfe, 0xff, 0xff], 5), (far, 7, [0xff, 0xff, 0x7f], 0)]
        {
            let version = WriteVersion { sequence: Sequence(sequence), ..version };
            let bytes = Record { version, complete: Sequence(complete), ..record.clone() }.encode();
            assert_eq!((&bytes[1..4], Record::decode(&bytes).unwrap().complete), (&lag[..], Sequence(read)));
        }
    }
}
