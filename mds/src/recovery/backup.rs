//! The file that `pstorage backup-metadata` writes: a header, then a snapshot file ([`crate::raft::snapshot`]).
//!
//! | bytes | field, little endian |
//! |---|---|
//! | 0..8, 8..12 | magic `PSMDSBAK`; version, 1 |
//! | 12..16 | CRC-32 of bytes 16 to the end of the file |
//! | 16..24 | length of the file |
//! | 24..32 | time of the backup, ms since 1970 |
//! | 32..96 | name of the cluster, padded with zeros |
//! | 96.. | the snapshot |

use super::MetadataCopy;
use crate::raft::snapshot::{FileReader, HEAD_BYTES, SnapshotHead};
use shards::fields::{u32_at, u64_at};
use wire::recovery::BackupPiece;

const MAGIC: [u8; 8] = *b"PSMDSBAK";
const VERSION: u32 = 1;
pub const HEADER_BYTES: usize = 96;
const NAME: std::ops::Range<usize> = 32..HEADER_BYTES;

/// The file for all pieces of a backup, in their order.
pub fn encode(cluster: &str, pieces: Vec<BackupPiece>) -> Vec<u8> {
    let BackupPiece { index, term, level, time_ms, .. } = *pieces.first().expect("a backup has a piece");
    let mut file = vec![0; HEADER_BYTES + HEAD_BYTES];
    pieces.into_iter().for_each(|piece| file.extend(piece.bytes));
    let length = file.len() as u64;
    let head = SnapshotHead { index, term, level, file_bytes: length - HEADER_BYTES as u64 };
    file[HEADER_BYTES..][..HEAD_BYTES].copy_from_slice(&head.encode());
    file[..8].copy_from_slice(&MAGIC);
    file[8..12].copy_from_slice(&VERSION.to_le_bytes());
    file[16..24].copy_from_slice(&length.to_le_bytes());
    file[24..32].copy_from_slice(&time_ms.to_le_bytes());
    file[NAME][..cluster.len()].copy_from_slice(cluster.as_bytes());
    let crc = wire::crc(&file[16..]);
    file[12..16].copy_from_slice(&crc.to_le_bytes());
    file
}

/// The length that a file must have, by its first [`HEADER_BYTES`]. `actual`: the one that it has, if that is known.
pub fn check_header(file: &[u8], actual: Option<u64>) -> Result<u64, String> {
    if !file.starts_with(&MAGIC) {
        return Err("it is not a backup of metadata, or it is still compressed or encrypted".into());
    }
    if file.len() < HEADER_BYTES {
        return Err("it is cut short".into());
    }
    let (version, length) = (u32_at(file, 8), u64_at(file, 16));
    if version != VERSION {
        return Err(format!("it has version {version}, and this program understands {VERSION}"));
    }
    match actual.filter(|actual| *actual != length) {
        Some(actual) => Err(format!("it has {actual} bytes in place of {length}")),
        None => Ok(length),
    }
}

/// The name of the cluster and its metadata, or what is wrong with the file.
pub fn decode(file: &[u8]) -> Result<(String, MetadataCopy), String> {
    check_header(file, Some(file.len() as u64))?;
    if u32_at(file, 12) != wire::crc(&file[16..]) {
        return Err("it is damaged: its checksum is wrong".into());
    }
    let cluster = String::from_utf8_lossy(&file[NAME]).trim_end_matches('\0').to_string();
    wire::check_cluster_name(&cluster).map_err(|_| "it names no cluster")?;
    let mut reader = FileReader::default();
    file[HEADER_BYTES..].chunks(1 << 20).try_for_each(|part| reader.take(part))?;
    let (meta, state) = reader.finish()?;
    state.cluster_info().check()?;
    Ok((cluster, MetadataCopy::of_snapshot(meta, state, None, u64_at(file, 24))))
}
