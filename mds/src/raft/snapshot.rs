//! A snapshot as bytes: the state, and its position in the log.
//!
//! File `snapshot-0`, `snapshot-1` or `snapshot-2`, little endian, a multiple of 4,096 bytes:
//! | bytes | field |
//! |---|---|
//! | 0..8 | magic `PSMDSNAP` |
//! | 8..12 | version: 7 plus the feature level |
//! | 12..16 | 0 |
//! | 16..24, 24..32 | index and term of the last entry it covers |
//! | 32..40 | length of the valid part of the file |
//! | 40..60 | 0 |
//! | 60..64 | CRC-32 of bytes 0..60 |
//! | 64..4096 | 0 |
//! | then per block | length u32, CRC-32 (u32) of the index (u64), the number of the block (u64) and its bytes, its bytes |
//! | then | zeros |
//!
//! Block 0: length u32 of the protobuf `ConfState`, the `ConfState`, ids of removed servers (u64 each). Blocks 1 and on: the
//! state ([`crate::state::StateWriter`]).
//!
//! Invariants: the head is written when everything behind it is durable, so a file with a head is complete; the CRC of
//! a block covers the snapshot's index and the block's number, so remains of older snapshots are recognised.

use crate::raft::codec;
use crate::state::{State, StateReader, StateWriter};
use protobuf::Message as _;
use raft::eraftpb::{ConfState, SnapshotMetadata};
use shards::fields::{u32_at, u64_at};
use shards::{BLOCK_BYTES, Buf, BufMut};
use wire::{FeatureLevel, MdsId};

const MAGIC: [u8; 8] = *b"PSMDSNAP";
/// The version of a file is the feature level of its state plus this.
const VERSION_BASE: u32 = 7;
const VERSION: u32 = VERSION_BASE + FeatureLevel::NEWEST.0 as u32;
pub const HEAD_BYTES: usize = BLOCK_BYTES;
const FIELDS_BYTES: usize = 64;
const BLOCK_HEAD_BYTES: usize = 8;
/// A piece is written once it has this many bytes.
const PIECE_BYTES: usize = 256 << 10;
/// Larger blocks are refused.
const MAX_BLOCK_BYTES: usize = 1 << 30;

/// The position of a snapshot in the log, and the quorum's members at that point.
#[derive(Clone, PartialEq, Debug)]
pub struct SnapshotMeta {
    pub index: u64,
    pub term: u64,
    pub conf: ConfState,
    /// Servers that were removed from the cluster; their ids are never used again.
    pub removed: Vec<MdsId>,
    /// Of the state.
    pub level: FeatureLevel,
}

impl Default for SnapshotMeta {
    /// Before the first entry.
    fn default() -> SnapshotMeta {
        SnapshotMeta {
            index: 0,
            term: 0,
            conf: ConfState::default(),
            removed: Vec::new(),
            level: crate::legacy::first_level(),
        }
    }
}

impl SnapshotMeta {
    /// The beginning that all servers of the first quorum share: entry 1 of term 1 is their agreement on the members.
    /// So a server that joins later can't rebuild the log from nothing, and gets a snapshot with the members.
    pub fn first_quorum(mut ids: Vec<u64>) -> SnapshotMeta {
        ids.sort_unstable();
        SnapshotMeta {
            index: 1,
            term: 1,
            conf: ConfState::from((ids, Vec::new())),
            ..SnapshotMeta::default()
        }
    }

    /// The same for raft.
    pub fn for_raft(&self) -> SnapshotMetadata {
        let mut meta = SnapshotMetadata::default();
        meta.set_index(self.index);
        meta.set_term(self.term);
        meta.set_conf_state(self.conf.clone());
        meta
    }

    fn encode(&self) -> Vec<u8> {
        let conf = self.conf.write_to_bytes().expect("a conf state always serialises");
        let mut out = (conf.len() as u32).to_le_bytes().to_vec();
        out.extend_from_slice(&conf);
        self.removed.iter().for_each(|id| out.extend(id.0.to_le_bytes()));
        out
    }

    fn decode(head: &SnapshotHead, bytes: &[u8]) -> Result<SnapshotMeta, String> {
        let short = || "its members are cut short".to_string();
        let (length, rest) = bytes.split_first_chunk().ok_or_else(short)?;
        let (conf, removed) =
            rest.split_at_checked(u32::from_le_bytes(*length) as usize).ok_or_else(short)?;
        Ok(SnapshotMeta {
            index: head.index,
            term: head.term,
            level: head.level,
            conf: codec::decode_conf_state(conf).map_err(|e| format!("its members: {e}"))?,
            removed: removed.as_chunks().0.iter().map(|id| MdsId(u64::from_le_bytes(*id))).collect(),
        })
    }
}

/// Why a first page can't be used.
#[derive(Debug, thiserror::Error)]
pub enum BadHead {
    #[error("{0}")]
    Damaged(String),
    #[error("it has version {0}, this program understands {VERSION}: start the pstorage-mdsd that wrote it")]
    Version(u32),
}

/// The first page of the file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SnapshotHead {
    pub index: u64,
    pub term: u64,
    pub file_bytes: u64,
    pub level: FeatureLevel,
}

impl SnapshotHead {
    pub fn encode(&self) -> Buf {
        let mut out = BufMut::zeroed(HEAD_BYTES);
        out[0..8].copy_from_slice(&MAGIC);
        out[8..12].copy_from_slice(&(VERSION_BASE + u32::from(self.level.0)).to_le_bytes());
        out[16..24].copy_from_slice(&self.index.to_le_bytes());
        out[24..32].copy_from_slice(&self.term.to_le_bytes());
        out[32..40].copy_from_slice(&self.file_bytes.to_le_bytes());
        let crc = wire::crc(&out[..60]);
        out[60..64].copy_from_slice(&crc.to_le_bytes());
        out.freeze()
    }

    /// `None` if nothing was ever written there.
    pub fn decode(bytes: &[u8]) -> Result<Option<SnapshotHead>, BadHead> {
        let Some(bytes) = bytes.first_chunk::<FIELDS_BYTES>() else {
            return Err(BadHead::Damaged(format!("{} bytes, at least {HEAD_BYTES} expected", bytes.len())));
        };
        if shards::is_zero(bytes) {
            return Ok(None);
        }
        if bytes[0..8] != MAGIC {
            return Err(BadHead::Damaged(format!("magic {:02x?}, expected {MAGIC:02x?}", &bytes[0..8])));
        }
        let (found, computed) = (u32_at(bytes, 60), wire::crc(&bytes[..60]));
        if found != computed {
            let why = format!("header checksum at offset 60 is {found:08x}, expected {computed:08x}");
            return Err(BadHead::Damaged(why));
        }
        let version = u32_at(bytes, 8);
        if !(VERSION_BASE + 1..=VERSION).contains(&version) {
            return Err(BadHead::Version(version));
        }
        let level = FeatureLevel((version - VERSION_BASE) as u16);
        let (index, term, file_bytes) = (u64_at(bytes, 16), u64_at(bytes, 24), u64_at(bytes, 32));
        Ok(Some(SnapshotHead { index, term, file_bytes, level }))
    }
}

fn block_crc(index: u64, number: u64, body: &[u8]) -> u32 {
    wire::crc_of(&[&index.to_le_bytes(), &number.to_le_bytes(), body])
}

/// Produces what follows the head, piece by piece.
pub struct FileWriter {
    index: u64,
    number: u64,
    blocks: StateWriter,
    pending: Vec<u8>,
    ended: bool,
}

impl FileWriter {
    pub fn new(meta: &SnapshotMeta, blocks: StateWriter) -> FileWriter {
        let mut writer =
            FileWriter { index: meta.index, number: 0, blocks, pending: Vec::new(), ended: false };
        writer.block(&meta.encode());
        writer
    }

    fn block(&mut self, body: &[u8]) {
        self.pending.extend((body.len() as u32).to_le_bytes());
        self.pending.extend(block_crc(self.index, self.number, body).to_le_bytes());
        self.pending.extend_from_slice(body);
        self.number += 1;
    }
}

impl Iterator for FileWriter {
    type Item = Buf;

    /// A multiple of 4,096 bytes, aligned.
    fn next(&mut self) -> Option<Buf> {
        while self.pending.len() < PIECE_BYTES && !self.ended {
            match self.blocks.next() {
                Some(block) => self.block(&block),
                None => self.ended = true,
            }
        }
        if self.ended {
            self.pending.resize(self.pending.len().next_multiple_of(BLOCK_BYTES), 0);
        }
        let whole = self.pending.len() / BLOCK_BYTES * BLOCK_BYTES;
        let piece = (whole > 0).then(|| Buf::from_slice(&self.pending[..whole]));
        self.pending.drain(..whole);
        piece
    }
}

/// Reads a file from its first byte on, in pieces of any size.
#[derive(Default)]
pub struct FileReader {
    head: Option<SnapshotHead>,
    meta: Option<SnapshotMeta>,
    number: u64,
    state: StateReader,
    pending: Vec<u8>,
}

impl FileReader {
    pub fn take(&mut self, bytes: &[u8]) -> Result<(), String> {
        self.pending.extend_from_slice(bytes);
        let mut at = 0;
        let head = match self.head {
            Some(head) => head,
            None if self.pending.len() < HEAD_BYTES => return Ok(()),
            None => {
                at = HEAD_BYTES;
                let head = SnapshotHead::decode(&self.pending).map_err(|why| why.to_string())?;
                let head = head.ok_or("it is empty")?;
                *self.head.insert(head)
            }
        };
        while let Some((fields, rest)) = self.pending[at..].split_first_chunk::<BLOCK_HEAD_BYTES>() {
            // Only zeros follow.
            if self.state.is_whole() {
                at = self.pending.len();
                break;
            }
            let [l0, l1, l2, l3, c0, c1, c2, c3] = *fields;
            let length = u32::from_le_bytes([l0, l1, l2, l3]) as usize;
            if length > MAX_BLOCK_BYTES {
                return Err(format!("block {} has {length} bytes", self.number));
            }
            let Some(body) = rest.get(..length) else { break };
            let (found, computed) =
                (u32::from_le_bytes([c0, c1, c2, c3]), block_crc(head.index, self.number, body));
            if found != computed {
                return Err(format!(
                    "checksum of block {} is {computed:08x}, expected {found:08x}",
                    self.number
                ));
            }
            match self.number {
                0 => self.meta = Some(SnapshotMeta::decode(&head, body)?),
                number => self.state.take(body).map_err(|why| format!("block {number}: {why}"))?,
            }
            self.number += 1;
            at += BLOCK_HEAD_BYTES + length;
        }
        self.pending.drain(..at);
        Ok(())
    }

    pub fn finish(self) -> Result<(SnapshotMeta, State), String> {
        let state = self.state.finish().map_err(|why| why.to_string())?;
        Ok((self.meta.ok_or("it has no members")?, state))
    }
}

/// The file in one piece, for a directory whose server does not run.
pub fn whole_file(meta: &SnapshotMeta, state: StateWriter) -> Vec<u8> {
    let mut file = vec![0; HEAD_BYTES];
    FileWriter::new(meta, state).for_each(|piece| file.extend_from_slice(&piece));
    let head =
        SnapshotHead { index: meta.index, term: meta.term, level: meta.level, file_bytes: file.len() as u64 };
    file[..HEAD_BYTES].copy_from_slice(&head.encode());
    file
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::Command;
    use crate::state::Internal;

    fn meta() -> SnapshotMeta {
        let conf = ConfState::from((vec![1, 2], vec![3]));
        SnapshotMeta { index: 7, term: 2, conf, removed: vec![MdsId(9)], level: State::new().level() }
    }

    fn file() -> (Vec<u8>, u64) {
        let mut state = State::new();
        state.apply(7, &Command::internal(1, Internal::Noop));
        let body: Vec<Buf> = FileWriter::new(&meta(), state.snapshot()).collect();
        let body = body.iter().flat_map(|piece| piece.iter().copied());
        let mut bytes = vec![0; HEAD_BYTES];
        bytes.extend(body);
        let head =
            SnapshotHead { index: 7, term: 2, file_bytes: bytes.len() as u64, level: State::new().level() };
        bytes[..HEAD_BYTES].copy_from_slice(&head.encode());
        (bytes, state.digest())
    }

    fn read(bytes: &[u8], piece: usize) -> Result<(SnapshotMeta, State), String> {
        let mut reader = FileReader::default();
        for piece in bytes.chunks(piece) {
            reader.take(piece)?;
        }
        reader.finish()
    }

    #[test]
    fn a_file_is_read_in_pieces_of_any_size() {
        let (bytes, digest) = file();
        assert_eq!(bytes.len() % BLOCK_BYTES, 0);
        for piece in [1, 7, 4096, 100_000] {
            let (found, state) = read(&bytes, piece).unwrap();
            assert_eq!((found, state.digest()), (meta(), digest));
        }
    }

    #[test]
    fn damaged_files_are_refused() {
        let (bytes, _) = file();
        let end = bytes.iter().rposition(|byte| *byte != 0).unwrap() + 1;
        for at in (0..64).chain(HEAD_BYTES..end) {
            let mut bad = bytes.clone();
            bad[at] ^= 0x40;
            // The length is only used by servers that send the file; the head's CRC covers it.
            assert!(read(&bad, 4096).is_err(), "byte {at} changed unnoticed");
            assert!(read(&bytes[..at], 4096).is_err(), "cut at {at}");
        }
        // The blocks of another snapshot behind this one's head.
        let mut other = bytes.clone();
        let head =
            SnapshotHead { index: 8, term: 2, file_bytes: bytes.len() as u64, level: State::new().level() };
        other[..HEAD_BYTES].copy_from_slice(&head.encode());
        assert!(read(&other, 4096).is_err_and(|why| why.contains("block 0")));
        assert!(read(&vec![0; 8192], 4096).is_err());
    }

    #[test]
    fn head_and_members_are_pinned() {
        let (bytes, _) = file();
        #[rustfmt::skip]
        let golden = [
            b'P', b'S', b'M', b'D', b'S', b'N', b'A', b'P', 8, 0, 0, 0, 0, 0, 0, 0, 7, 0, 0, 0, 0, 0, 0, 0,
            2, 0, 0, 0, 0, 0, 0, 0,
        ];
        assert_eq!(bytes[..32], golden);
        #[rustfmt::skip]
        let members = [18, 0, 0, 0, 6, 0, 0, 0, 0x08, 1, 0x08, 2, 0x10, 3, 9, 0, 0, 0, 0, 0, 0, 0];
        assert_eq!(bytes[HEAD_BYTES..HEAD_BYTES + 4], members[..4]);
        assert_eq!(bytes[HEAD_BYTES + 8..HEAD_BYTES + 26], members[4..]);
    }
}
