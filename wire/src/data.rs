//! Metadata of the data path: fixed little-endian layouts, because every request encodes and decodes them.
//!
//! Each request and reply with a payload carries one CRC-32 per 4 KiB block. The client computes it, and it is stored
//! beside the block. Every chunk server checks it before writing and before sending, and the client checks it on
//! arrival. Payload and offsets are whole blocks.
//!
//! [`DataMeta`], 32 bytes, then (with [`flags::GRANT`]) the grant, then the block CRCs:
//! | bytes | field |
//! |---|---|
//! | 0..8 | lease of the file (fencing: a CS refuses one smaller than the largest it has seen for the chunk) |
//! | 8..16 | sequence (Forward, WriteDone: of this write; a client's request: the last one acknowledged to it; replies: highest stored) |
//! | 16..24 | committed: all sequences up to it are on all in-sync replicas |
//! | 24..28 | number of block CRCs |
//! | 28..32 | bytes of the grant in front of them |
//!
//! [`Grant`]: count u8, minimum replicas u8, pad 6, then per replica: cs u32, port u16, role u8, pad u8, IPv6 (or mapped IPv4) 16 bytes.

pub mod request;

use crate::{ChunkId, CsId, Epoch, LeaseId, Sequence};
use base::fields::{u32_at, u64_at};
use base::{BLOCK_BYTES, Buf, is_zero};
use smallvec::SmallVec;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::ops::Range;

/// The CRC of one block as stored and sent. 0 means "never written: zeros"; a computed CRC of 0 becomes 1.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct BlockCrc(pub u32);

impl BlockCrc {
    pub const HOLE: BlockCrc = BlockCrc(0);
    /// A block that is lost on all replicas. Disks and messages between chunk servers hold zeros in its place, which
    /// are never returned to a client.
    pub const GONE: BlockCrc = BlockCrc(u32::MAX - 1);
    /// In an answer without data, this stands for the checksum of each block of a [base](crate::coding).
    pub const OF_BASE: BlockCrc = BlockCrc(1);

    /// Never returns [`BlockCrc::HOLE`] or [`BlockCrc::GONE`].
    #[inline]
    pub fn of(block: &[u8]) -> BlockCrc {
        match BlockCrc(crate::crc(block)) {
            Self::HOLE => BlockCrc(1),
            Self::GONE => BlockCrc(u32::MAX - 2),
            crc => crc,
        }
    }

    /// Whether `block` has this checksum. A hole, or a block that is gone, matches only zeros.
    #[inline]
    pub fn matches(self, block: &[u8]) -> bool {
        match self {
            Self::HOLE | Self::GONE => is_zero(block),
            crc => Self::of(block) == crc,
        }
    }
}

/// Checksums of the blocks of a request. Those of a small request need no allocation.
pub type BlockCrcs = SmallVec<[BlockCrc; 4]>;

/// Like `collect`, in a fraction of the instructions if the checksums need no allocation.
#[inline]
pub fn collect_crcs(crcs: impl ExactSizeIterator<Item = BlockCrc>) -> BlockCrcs {
    let mut inline = [BlockCrc::HOLE; _];
    let count = crcs.len();
    if count > inline.len() {
        return BlockCrcs::from_vec(crcs.collect());
    }
    inline.iter_mut().zip(crcs).for_each(|(to, crc)| *to = crc);
    BlockCrcs::from_buf_and_len(inline, count)
}

/// Block CRCs of a payload of whole blocks.
pub fn block_crcs(payload: &[u8]) -> impl Iterator<Item = BlockCrc> + '_ {
    payload.chunks(BLOCK_BYTES).map(BlockCrc::of)
}

/// Index of the first block that does not match, if any.
pub fn first_mismatch(payload: &[u8], crcs: &[BlockCrc]) -> Option<usize> {
    if payload.len() != crcs.len() * BLOCK_BYTES {
        return Some(payload.len() / BLOCK_BYTES);
    }
    payload.as_chunks::<BLOCK_BYTES>().0.iter().zip(crcs).position(|(block, crc)| !crc.matches(block))
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Hash, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
#[repr(u8)]
pub enum Role {
    /// Holds all acknowledged writes. The first in-sync replica of the list is the primary.
    InSync = 0,
    /// Is being filled by the primary. Writes wait for it too, but it does not count towards the minimum.
    Learner = 1,
    /// Holds old data; not used until caught up.
    Stale = 2,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Hash, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub struct Replica {
    pub cs: CsId,
    /// Address of the shard that holds the chunk on this chunk server.
    pub addr: SocketAddr,
    pub role: Role,
}

/// The replica set of a chunk at an epoch, as sent by the MDS. The epoch is in the frame header.
#[derive(Clone, PartialEq, Eq, Debug, Default, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub struct Grant {
    pub replicas: Vec<Replica>,
    /// Writes are accepted while at least this many in-sync replicas are in the set.
    pub min_replicas: u8,
}

impl Grant {
    pub fn in_sync(&self) -> impl Iterator<Item = &Replica> {
        self.replicas.iter().filter(|r| r.role == Role::InSync)
    }
    pub fn primary(&self) -> Option<&Replica> {
        self.in_sync().next()
    }
}

const META_BYTES: usize = 32;
const REPLICA_BYTES: usize = 24;
pub const MAX_REPLICAS: usize = 15;

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct DataMeta {
    pub lease: LeaseId,
    pub sequence: Sequence,
    pub committed: Sequence,
    pub grant: Option<Grant>,
    pub crcs: BlockCrcs,
}

impl DataMeta {
    #[inline]
    pub fn encode(&self) -> Buf {
        let DataMeta { lease, sequence, committed, .. } = *self;
        request::RequestMeta { lease, sequence, committed, grant: self.grant.as_ref() }
            .encode(self.crcs.iter().copied())
    }

    /// The lease in encoded metadata, and whether there is a grant. Reads neither that nor the checksums.
    pub fn peek(bytes: &[u8]) -> Option<(LeaseId, bool)> {
        (bytes.len() >= META_BYTES).then(|| (LeaseId(u64_at(bytes, 0)), u32_at(bytes, 28) != 0))
    }

    #[inline]
    pub fn decode(bytes: &[u8]) -> Result<DataMeta, String> {
        let crcs = collect_crcs(crcs_in(bytes)?);
        let grant_len = u32_at(bytes, 28) as usize;
        let grant = if grant_len == 0 {
            None
        } else {
            Some(decode_grant(&bytes[META_BYTES..META_BYTES + grant_len])?)
        };
        Ok(DataMeta {
            lease: LeaseId(u64_at(bytes, 0)),
            sequence: Sequence(u64_at(bytes, 8)),
            committed: Sequence(u64_at(bytes, 16)),
            grant,
            crcs,
        })
    }
}

/// The checksums in an encoded [`DataMeta`], without an allocation.
#[inline]
pub fn crcs_in(bytes: &[u8]) -> Result<impl ExactSizeIterator<Item = BlockCrc> + '_, String> {
    if bytes.len() < META_BYTES {
        return Err(format!("{} bytes, at least {META_BYTES} expected", bytes.len()));
    }
    let (crc_count, grant_len) = (u32_at(bytes, 24) as usize, u32_at(bytes, 28) as usize);
    let expected = META_BYTES.checked_add(grant_len).and_then(|n| n.checked_add(crc_count.checked_mul(4)?));
    if expected != Some(bytes.len()) {
        return Err(format!(
            "{crc_count} checksums and a grant of {grant_len} bytes in {} bytes",
            bytes.len()
        ));
    }
    Ok(bytes[META_BYTES + grant_len..].chunks_exact(4).map(|c| BlockCrc(u32_at(c, 0))))
}

/// The sequence in an encoded [`DataMeta`]; 0 if there is none.
pub fn sequence_in(bytes: &[u8]) -> Sequence {
    Sequence(if bytes.len() < META_BYTES { 0 } else { u64_at(bytes, 8) })
}

/// The watermark in an encoded [`DataMeta`]; 0 if there is none.
pub fn watermark_in(bytes: &[u8]) -> Sequence {
    Sequence(if bytes.len() < META_BYTES { 0 } else { u64_at(bytes, 16) })
}

#[cold]
fn encode_grant(grant: &Grant, out: &mut [u8]) {
    assert!(grant.replicas.len() <= MAX_REPLICAS, "{} replicas", grant.replicas.len());
    let (head, replicas) = out.split_at_mut(8);
    head.copy_from_slice(&[grant.replicas.len() as u8, grant.min_replicas, 0, 0, 0, 0, 0, 0]);
    for (r, out) in grant.replicas.iter().zip(replicas.chunks_exact_mut(REPLICA_BYTES)) {
        out[0..4].copy_from_slice(&r.cs.0.to_le_bytes());
        out[4..6].copy_from_slice(&r.addr.port().to_le_bytes());
        out[6..8].copy_from_slice(&[r.role as u8, 0]);
        let ip = match r.addr.ip() {
            IpAddr::V4(v4) => v4.to_ipv6_mapped(),
            IpAddr::V6(v6) => v6,
        };
        out[8..24].copy_from_slice(&ip.octets());
    }
}

#[cold]
fn decode_grant(bytes: &[u8]) -> Result<Grant, String> {
    if bytes.len() < 8
        || bytes.len() != 8 + REPLICA_BYTES * bytes[0] as usize
        || bytes[0] as usize > MAX_REPLICAS
    {
        return Err(format!("grant of {} bytes", bytes.len()));
    }
    let mut replicas = Vec::with_capacity(bytes[0] as usize);
    for r in bytes[8..].chunks_exact(REPLICA_BYTES) {
        let role = match r[6] {
            0 => Role::InSync,
            1 => Role::Learner,
            2 => Role::Stale,
            other => return Err(format!("replica role {other}")),
        };
        let ip = Ipv6Addr::from(<[u8; 16]>::try_from(&r[8..24]).expect("16 bytes"));
        let ip = ip.to_ipv4_mapped().map_or(IpAddr::V6(ip), IpAddr::V4);
        replicas.push(Replica {
            cs: CsId(u32_at(r, 0)),
            addr: SocketAddr::new(ip, u16::from_le_bytes([r[4], r[5]])),
            role,
        });
    }
    Ok(Grant { replicas, min_replicas: bytes[1] })
}

/// The watermark of a chunk. The metadata of [`crate::Kind::CommitNotes`] is a row of these: chunk u64, epoch u32,
/// committed u64.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CommitNote {
    pub chunk: ChunkId,
    pub epoch: Epoch,
    pub committed: Sequence,
}

impl CommitNote {
    pub const BYTES: usize = 20;

    #[inline]
    pub fn encode(self) -> [u8; CommitNote::BYTES] {
        let mut out = [0; CommitNote::BYTES];
        out[0..8].copy_from_slice(&self.chunk.0.to_le_bytes());
        out[8..12].copy_from_slice(&self.epoch.0.to_le_bytes());
        out[12..20].copy_from_slice(&self.committed.0.to_le_bytes());
        out
    }

    /// `None` unless the bytes are whole notes.
    #[inline]
    pub fn decode_all(bytes: &[u8]) -> Option<impl Iterator<Item = CommitNote>> {
        let (notes, rest) = bytes.as_chunks::<{ CommitNote::BYTES }>();
        rest.is_empty().then_some(notes.iter().map(|note| CommitNote {
            chunk: ChunkId(u64_at(note, 0)),
            epoch: Epoch(u32_at(note, 8)),
            committed: Sequence(u64_at(note, 12)),
        }))
    }
}

/// A stored write that may be missing on other replicas (answer to Prepare).
#[derive(Clone, Copy, PartialEq, Eq, Debug, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub struct TailEntry {
    pub sequence: Sequence,
    pub first_block: u32,
    pub block_count: u32,
}

impl TailEntry {
    pub fn new(sequence: Sequence, blocks: &Range<u32>) -> TailEntry {
        TailEntry { sequence, first_block: blocks.start, block_count: blocks.end - blocks.start }
    }

    pub fn blocks(&self) -> Range<u32> {
        self.first_block..self.first_block.saturating_add(self.block_count)
    }
}

/// Metadata of Prepared (rkyv): the state of a replica.
#[derive(Clone, PartialEq, Eq, Debug, Default, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub struct Prepared {
    /// The replica knows that its copy is damaged.
    pub damaged: bool,
    /// 0: nothing was ever stored.
    pub last_sequence: Sequence,
    pub committed: Sequence,
    /// Stored writes above `committed`. May list too much, never too little.
    pub tail: Vec<TailEntry>,
    /// A large write is incomplete here.
    pub torn: bool,
}

/// Which writes a replica has. Unlike its tail, this never claims too much.
#[derive(Clone, PartialEq, Eq, Debug, Default, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub struct Holdings {
    /// The replica has every write up to this one, except those in `torn`.
    pub complete: Sequence,
    /// Stored writes above `complete`.
    pub early: Vec<TailEntry>,
    /// Large writes whose blocks may still have their previous contents.
    pub torn: Vec<TailEntry>,
}

/// Metadata of Prepared with [`crate::flags::HOLDINGS`] (rkyv).
#[derive(Clone, PartialEq, Eq, Debug, Default, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub struct Prepared4 {
    pub state: Prepared,
    pub holdings: Holdings,
}

impl From<Prepared> for Prepared4 {
    /// Only the mutant `IgnoreGaps` asks without the flag. It takes a replica to have every write up to its highest sequence.
    fn from(state: Prepared) -> Prepared4 {
        let complete = state.last_sequence.max(state.committed);
        Prepared4 { state, holdings: Holdings { complete, ..Holdings::default() } }
    }
}
