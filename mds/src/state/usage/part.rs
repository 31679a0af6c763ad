//! The bytes of a part of the usage records (docs/formats.md, "Usage records"): a header and the rows, in whole blocks.

use super::{Figures, Part};
use base::fields::{u32_at, u64_at};
use std::sync::Arc;
use wire::usage::records::UsageRecord;
use wire::{BLOCK_BYTES, FileId};

const MAGIC: &[u8; 8] = b"PSUSAGE1";
const CRC_AT: usize = 8;
const HOUR_AT: usize = 12;
const OFFSET_AT: usize = 16;
const LENGTH_AT: usize = 24;
const ROWS_AT: usize = 32;

type Rows = Vec<(String, FileId, Figures)>;

pub(super) fn encode(hour: u32, offset: u64, rows: Rows) -> Vec<u8> {
    let rows = wire::encode!(&rows);
    let length = (rows.len() as u64).to_le_bytes();
    let mut bytes = [MAGIC, &[0; 4][..], &hour.to_le_bytes(), &offset.to_le_bytes(), &length, &rows].concat();
    bytes.resize(bytes.len().next_multiple_of(BLOCK_BYTES), 0);
    let crc = wire::crc(&bytes[HOUR_AT..]);
    bytes[CRC_AT..HOUR_AT].copy_from_slice(&crc.to_le_bytes());
    bytes
}

/// Whether these bytes are that part, undamaged.
pub fn is_intact(part: &Part, bytes: &[u8]) -> bool {
    bytes.len() == part.len as usize
        && bytes.len() >= ROWS_AT
        && bytes.starts_with(MAGIC)
        && (u32_at(bytes, HOUR_AT), u64_at(bytes, OFFSET_AT)) == (part.hour, part.offset)
        && u32_at(bytes, CRC_AT) == wire::crc(&bytes[HOUR_AT..])
}

pub fn decode(part: &Part, bytes: &[u8]) -> Option<Vec<UsageRecord>> {
    let length = is_intact(part, bytes).then(|| u64_at(bytes, LENGTH_AT))?;
    let rows = wire::decode!(Rows, bytes[ROWS_AT..].get(..usize::try_from(length).ok()?)?).ok()?;
    Some(rows.into_iter().map(|(path, file, figures)| figures.record((part.hour, path, file))).collect())
}

/// The bytes of a part as the state holds them. Neighbouring paths are alike, and most figures are small.
#[derive(Clone)]
pub(super) struct Compressed(Arc<[u8]>);

impl Compressed {
    pub fn of(bytes: &[u8]) -> Compressed {
        Compressed(lz4::block::compress(bytes, None, true).expect("a part has less than 2 GB").into())
    }

    pub fn bytes(&self) -> Vec<u8> {
        lz4::block::decompress(&self.0, None).expect("this process has compressed them")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_part_is_pinned_and_any_damage_is_found() {
        let figures = Figures { space: [1, 2, 3], requests: [4, 5, 6, 7], stalled_ms: [8; 8] };
        let bytes = encode(9, 4096, vec![("/a".into(), FileId(10), figures)]);
        let part = Part { hour: 9, offset: 4096, len: 4096, last: ("/a".into(), FileId(10)) };
        assert_eq!(
            (&bytes[..8], &bytes[12..20], bytes[24]),
            (&b"PSUSAGE1"[..], &[9, 0, 0, 0, 0, 16, 0, 0][..], 112)
        );
        assert_eq!((&bytes[32..34], bytes[40], bytes[48], bytes[72], bytes[104]), (&b"/a"[..], 10, 1, 4, 8));
        assert_eq!(decode(&part, &bytes), Some(vec![figures.record((9, "/a".into(), FileId(10)))]));
        assert_eq!(decode(&Part { offset: 0, ..part.clone() }, &bytes), None);
        for at in 0..bytes.len() {
            let mut damaged = bytes.clone();
            damaged[at] ^= 1 << (at % 8);
            assert_eq!((decode(&part, &damaged), decode(&part, &bytes[..at])), (None, None), "byte {at}");
        }
    }
}
