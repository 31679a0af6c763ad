//! The frame: a fixed 64-byte little-endian header, small metadata, payload.
//!
//! | bytes | field | meaning |
//! |---|---|---|
//! | 0..4 | magic | `PSF1` |
//! | 4..6 | version | the oldest protocol version that has this kind of message ([`Kind::protocol`]) |
//! | 6..8 | kind | what the message is ([`Kind`]) |
//! | 8..10 | flags | [`flags`] |
//! | 10..12 | status | [`crate::Status`] of a reply; 0 in requests |
//! | 12..16 | meta_len | bytes of metadata behind the header, at most [`MAX_META_BYTES`] |
//! | 16..20 | payload_len | bytes of payload behind the metadata, at most [`MAX_PAYLOAD_BYTES`] |
//! | 20..24 | meta_crc | CRC-32 (IEEE) of the metadata. Payload is covered by per-block CRCs *inside* the metadata, so each payload byte is summed once per hop |
//! | 24..32 | request | chosen by the requester, repeated in the reply |
//! | 32..40 | chunk | [`ChunkId`] or 0 |
//! | 40..44 | epoch | [`Epoch`] or 0 |
//! | 44..48 | offset | byte offset within the chunk |
//! | 48..52 | length | bytes asked for (reads, discards) |
//! | 52..60 | trace | [`TraceId`]: follows a user's request through all processes; 0 = none |
//! | 60..64 | header_crc | CRC-32 of bytes 0..60 |
//!
//! Invariant: a received frame that decodes has a known kind, lengths within bounds and matching header and metadata
//! CRCs (the header's is checked by [`framing`]); anything else closes the connection with a reason and never panics.

use crate::{ChunkId, DataMeta, Epoch, Status, TraceId};
use base::fields::{u16_at, u32_at, u64_at};
use base::{BodyLength, Buf, HEAD_BYTES, RawFrame};

pub const MAGIC: [u8; 4] = *b"PSF1";
// The receiver distinguishes frames from TLS and from markers by the first byte.
const _: () = assert!(MAGIC[0] != base::TLS_FIRST_BYTE && MAGIC[0] != base::MARKER_FIRST_BYTE);
/// Newest protocol version spoken. Hello negotiates the highest common one.
pub const VERSION: u16 = crate::FeatureLevel::NEWEST.protocol();
/// Oldest protocol version still understood.
pub const VERSION_OLDEST: u16 = crate::FeatureLevel::OLDEST.protocol();
pub const MAX_META_BYTES: usize = 4 << 20;
pub const MAX_PAYLOAD_BYTES: usize = 4 << 20;

/// Flag bits of the header.
pub mod flags {
    /// The metadata carries the chunk's [`crate::Grant`] (replica set), for a chunk server that may not know it yet.
    pub const GRANT: u16 = 1;
    /// Forward: the secondary should not hold the chunk yet. If it does, it refuses, and the primary reconciles.
    pub const EXPECT_EMPTY: u16 = 2;
    /// Forward: copies existing data to a learner; not a client's write.
    pub const FILL: u16 = 4;
    /// Sums: also verify the data against the checksums.
    /// Forward, in a reconciliation: refuse it rather than use reserved space.
    pub const DEEP: u16 = 8;
    /// The sender expects no reply.
    pub const ONE_WAY: u16 = 16;
    /// Stored, in answer to a Forward with FILL: this shard has requests of clients, so copy slowly.
    pub const CLIENTS_WORK: u16 = 32;
    /// Read: return only the checksums of the blocks, of up to 16 MiB.
    pub const NO_DATA: u16 = 64;
    /// Write, Read, Discard, Forward: remember where the time went; Traces asks for it.
    pub const TRACE: u16 = 128;
    /// Forward: the payload travels along the replicas of the grant, in their order and without the primary. Each
    /// passes it on to the next as a Pass. A Forward without payload announces one that arrives that way.
    pub const CHAIN: u16 = 256;
    /// Write, Read, Discard: the client may read from secondaries. The primary's
    /// answer has its watermark as `committed`, or 0; a Read at a secondary repeats it.
    pub const NEAR: u16 = 512;
    /// Read, with NO_DATA: request and answer have a [`crate::extents::Listing`] of the whole chunk.
    pub const EXTENTS: u16 = 1024;
    /// Read, with EXTENTS: the answer is a [`crate::coding::BaseMap`], with one CRC for all of it.
    pub const BASE_MAP: u16 = 2048;
    /// Stored: this shard holds writes back to the rate of its write-back, which is no fault.
    pub const THROTTLES: u16 = 4096;
    /// Stored, Fetched, in answer to a request with FILL: the offset is a [`crate::time_slice::TimeSlice`].
    pub const TIME_SLICE: u16 = 1 << 13;
    /// Forward, ForwardDiscard, NoOp: the receiver may lack earlier writes, so its version does not rise.
    pub const PARTIAL: u16 = 1 << 14;
    /// Prepare: asks for a [`crate::data::Prepared4`]. Prepared: the metadata is one.
    pub const HOLDINGS: u16 = 1 << 15;
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Hash, strum::FromRepr)]
#[repr(u16)]
#[rustfmt::skip]
pub enum Kind {
    // Handshake ([`crate::hello`]). The numbers 2 and 3 are retired.
    Hello = 1, Welcome = 4, Refused = 5,
    /// Answered by Pong with the same request id. Shows that a silent peer is alive. Between metadata servers it has a
    /// [`crate::mds_api::MdsLoad`] as metadata, and says NoSpace if the sender's journal fills up.
    Ping = 6, Pong = 7,
    // A node that knows the password gets a certificate ([`crate::join`]).
    PasswordSalt = 8, PasswordSaltReply = 9, Try = 10, TryReply = 11, JoinProof = 12, Right = 13,
    /// Tools send it to any server ([`crate::identity`]).
    Identify = 14, Identity = 15,
    // Client to primary ([`crate::data`]).
    Write = 16, WriteDone = 17, Read = 18, ReadDone = 19,
    /// Zeroes `length` bytes at `offset` and gives their space back. Block-aligned.
    Discard = 20, DiscardDone = 21,
    /// Block checksums of a replica, for comparison.
    Sums = 22, SumsDone = 23,
    /// Client to any shard: pass this connection's requests on to another shard ([`crate::relay`]).
    Relay = 24, Relayed = 25,
    /// What a chunk server's shard remembers of the request with the header's trace; 0: of all requests (metadata:
    /// `Vec` of [`crate::RequestTrace`]).
    Traces = 26, TracesDone = 27,
    /// The challenge and the proof of the handshake, with the sender's release and cluster.
    Challenge3 = 28, Proof3 = 29,
    /// A [`crate::ClusterInfo`]. From a metadata server: the cluster's has changed. From a shard: it is on its disk.
    ClusterInfo = 30,
    // Primary to secondary ([`crate::data`]).
    Forward = 32, Stored = 33, Prepare = 34, Prepared = 35, CommitNote = 36,
    ForwardDiscard = 37,
    /// Secondary to secondary: the payload of a Forward that the primary has announced. The header repeats the
    /// request, chunk, epoch and offset of that Forward; the announcement has the checksums.
    Pass = 38,
    /// A write of no blocks: the secondary records its sequence durably, and answers with Stored.
    NoOp = 39,
    /// Any replica to any other: asks for blocks. Fetched has the blocks, with [`crate::BlockCrc::GONE`] for those that
    /// are unreadable there, and the replica's epoch, last sequence and watermark.
    Fetch = 40, Fetched = 41,
    /// Tool to a replica: verify all blocks of the chunk, and replace the damaged ones from other replicas.
    Repair = 42, RepairStarted = 43,
    /// Primary to learner: a [`crate::extents::Listing`] of the extents that it may take from its related chunks. Shared
    /// marks those that it has taken; Stored refuses.
    Share = 44, Shared = 45,
    /// Shard to shard: blocks of a fragment ([`crate::coding`]); without a payload, holes. With [`flags::FILL`] they may
    /// use reserved space. Answered by Stored. Shards read fragments with Fetch, and clients with Read.
    PutFragment = 46,
    /// Primary to secondary: the [`crate::data::CommitNote`]s of several chunks. It has no answer.
    CommitNotes = 47,
    /// Several small messages of the data path, in either direction ([`crate::batch`]).
    Batch = 48,
    /// In place of Try, from a host that has a token ([`crate::token`]): the token's id, then the same message.
    TokenTry = 56,
    // Client and tools to MDS ([`crate::mds_api`]).
    MdsRequest = 64, MdsReply = 65,
    // CS to MDS ([`crate::cs_api`]).
    CsRequest = 72, CsReply = 73,
    /// From the MDS to a chunk server, unsolicited.
    CsCommand = 74,
    /// From the MDS to a client, unsolicited ([`crate::mds_api::ClientNote`]).
    ClientNote = 75,
    /// To a follower, and from it to the master: relay this connection ([`crate::master_route`]).
    RelayToMaster = 76, RelayedFrom = 77,
    // MDS to MDS.
    Raft = 80, RaftSnapshot = 81, RaftSnapshotDone = 82, RaftSnapshotTaken = 83,
    /// To the master: the [`crate::MdsId`]s of the servers to which the sender has no connection.
    PeersDown = 88,
    /// To the master: a [`crate::master_route::PeerHeard`] for each server that answers the sender.
    PeersHeard = 89,
    /// Any server to a metadata server: its wall clock ([`crate::identity::clock_report`]).
    Clock = 96,
    /// Between metadata servers: the offset of a part of the usage records. Without a payload, it asks for that part.
    UsagePart = 97,
    /// Between metadata servers: a [`crate::mds_api::SiteReport`].
    Site = 104,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Head {
    pub kind: Kind,
    pub flags: u16,
    pub status: Status,
    pub request: u64,
    pub chunk: ChunkId,
    pub epoch: Epoch,
    pub offset_bytes: u32,
    pub length_bytes: u32,
    pub trace: TraceId,
}

impl Head {
    pub fn new(kind: Kind, request: u64) -> Self {
        Head {
            kind,
            flags: 0,
            status: Status::Ok,
            request,
            chunk: ChunkId(0),
            epoch: Epoch(0),
            offset_bytes: 0,
            length_bytes: 0,
            trace: TraceId(0),
        }
    }

    /// A reply to this message: same request, chunk, epoch, offset and trace.
    pub fn reply(&self, kind: Kind, status: Status) -> Head {
        Head { kind, flags: 0, status, length_bytes: 0, ..*self }
    }

    pub fn has(&self, flag: u16) -> bool {
        self.flags & flag != 0
    }

    /// The header in front of this metadata, and of so much payload.
    #[inline(always)]
    pub(crate) fn encode(&self, meta: &[u8], payload_bytes: usize) -> [u8; HEAD_BYTES] {
        assert!(meta.len() <= MAX_META_BYTES, "metadata of {} bytes", meta.len());
        assert!(payload_bytes <= MAX_PAYLOAD_BYTES, "payload of {payload_bytes} bytes");
        let mut head = [0u8; HEAD_BYTES];
        head[0..4].copy_from_slice(&MAGIC);
        head[4..6].copy_from_slice(&self.kind.protocol().to_le_bytes());
        head[6..8].copy_from_slice(&(self.kind as u16).to_le_bytes());
        head[8..10].copy_from_slice(&self.flags.to_le_bytes());
        head[10..12].copy_from_slice(&(self.status as u16).to_le_bytes());
        head[12..16].copy_from_slice(&(meta.len() as u32).to_le_bytes());
        head[16..20].copy_from_slice(&(payload_bytes as u32).to_le_bytes());
        head[20..24].copy_from_slice(&crate::crc(meta).to_le_bytes());
        head[24..32].copy_from_slice(&self.request.to_le_bytes());
        head[32..40].copy_from_slice(&self.chunk.0.to_le_bytes());
        head[40..44].copy_from_slice(&self.epoch.0.to_le_bytes());
        head[44..48].copy_from_slice(&self.offset_bytes.to_le_bytes());
        head[48..52].copy_from_slice(&self.length_bytes.to_le_bytes());
        head[52..60].copy_from_slice(&self.trace.0.to_le_bytes());
        let crc = crate::crc(&head[..60]);
        head[60..64].copy_from_slice(&crc.to_le_bytes());
        head
    }
}

/// A decoded frame. The CRC of `meta` has been checked, `payload` has not.
#[derive(Clone, Debug, PartialEq)]
pub struct Frame {
    pub head: Head,
    pub meta: Buf,
    pub payload: Buf,
}

#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum FrameError {
    #[error("metadata checksum {found:08x}, computed {computed:08x}")]
    MetaCrc { found: u32, computed: u32 },
    #[error("protocol version {0}; this side understands up to {VERSION}")]
    Version(u16),
    #[error("unknown message kind {0}")]
    Kind(u16),
    #[error("unknown status {0}")]
    Status(u16),
    #[error("lengths in the header and of the body differ")]
    Lengths,
}

/// Lengths of the body behind a header; checks magic, header CRC and limits. The driver's [`base::Framing`].
pub fn framing(head: &[u8; HEAD_BYTES]) -> Result<BodyLength, String> {
    let meta_bytes = u32_at(head, 12) as usize;
    let payload_bytes = u32_at(head, 16) as usize;
    let is_valid = head[0..4] == MAGIC
        && meta_bytes <= MAX_META_BYTES
        && payload_bytes <= MAX_PAYLOAD_BYTES
        && u32_at(head, 60) == crate::crc(&head[..60]);
    let length = BodyLength { meta_bytes, payload_bytes };
    if is_valid { Ok(length) } else { Err(why_invalid(head, length)) }
}

#[cold]
fn why_invalid(head: &[u8; HEAD_BYTES], BodyLength { meta_bytes, payload_bytes }: BodyLength) -> String {
    let found = u32_at(head, 60);
    let computed = crate::crc(&head[..60]);
    if head[0..4] != MAGIC {
        format!("not a pstorage frame: magic {:02x?}, expected {MAGIC:02x?}", &head[0..4])
    } else if found != computed {
        format!("header checksum {found:08x}, computed {computed:08x}")
    } else if meta_bytes > MAX_META_BYTES {
        format!("metadata of {meta_bytes} bytes, the limit is {MAX_META_BYTES}")
    } else {
        format!("payload of {payload_bytes} bytes, the limit is {MAX_PAYLOAD_BYTES}")
    }
}

impl Frame {
    pub fn new(head: Head, meta: &[u8], payload: Buf) -> Frame {
        Frame { head, meta: Buf::metadata(meta), payload }
    }

    #[inline]
    pub fn data(head: Head, meta: &DataMeta, payload: Buf) -> Frame {
        Frame { head, meta: meta.encode(), payload }
    }

    pub fn bare(head: Head) -> Frame {
        Frame { head, meta: Buf::empty(), payload: Buf::empty() }
    }

    /// Like [`Frame::into_raw`], for a frame that is still needed.
    pub fn encode(&self) -> RawFrame {
        self.clone().into_raw()
    }

    /// Encodes the frame. Panics if metadata or payload exceed their limits, which is a bug of the sender.
    #[inline(always)]
    pub fn into_raw(self) -> RawFrame {
        let head = self.head.encode(&self.meta, self.payload.len());
        RawFrame { head, meta: self.meta, payload: self.payload }
    }

    /// Does not check the header's CRC again: a driver has called [`framing`] before it received the rest.
    #[inline(always)]
    pub fn decode(raw: RawFrame) -> Result<Frame, FrameError> {
        let h = &raw.head;
        if u32_at(h, 12) as usize != raw.meta.len() || u32_at(h, 16) as usize != raw.payload.len() {
            return Err(FrameError::Lengths);
        }
        let (found, computed) = (u32_at(h, 20), crate::crc(&raw.meta));
        if found != computed {
            return Err(FrameError::MetaCrc { found, computed });
        }
        let kind = Kind::from_repr(u16_at(h, 6)).ok_or(FrameError::Kind(u16_at(h, 6)))?;
        let version = u16_at(h, 4);
        // A Hello may have any version: the handshake refuses it with a message that says why.
        if version > VERSION && !matches!(kind, Kind::Hello | Kind::Refused) {
            return Err(FrameError::Version(version));
        }
        let head = Head {
            kind,
            flags: u16_at(h, 8),
            status: Status::from_repr(u16_at(h, 10)).ok_or(FrameError::Status(u16_at(h, 10)))?,
            request: u64_at(h, 24),
            chunk: ChunkId(u64_at(h, 32)),
            epoch: Epoch(u32_at(h, 40)),
            offset_bytes: u32_at(h, 44),
            length_bytes: u32_at(h, 48),
            trace: TraceId(u64_at(h, 52)),
        };
        Ok(Frame { head, meta: raw.meta, payload: raw.payload })
    }
}
