//! An attempt: one frame to one shard, within one chunk, and the check of its answer. A lane never repeats an attempt;
//! it reports how the attempt ended, and the control node decides what follows.

use super::bases::Written;
use shards::mutant::{Mutant, on};
use shards::{BLOCK_BYTES, Buf, BufMut, Timestamp};
use std::iter::empty;
use std::sync::Arc;
use wire::data::crcs_in;
use wire::data::request::RequestMeta;
use wire::mds_api::ChunkMap;
use wire::{
    BlockCrc, ChunkId, Epoch, Frame, Head, Kind, LeaseId, Replica, Sequence, Status, TraceId, Work, flags,
};

/// What to do with a range.
#[derive(Clone)]
pub(crate) enum Job {
    Read,
    /// Which blocks hold data: a byte for each, 0 for a hole.
    Find,
    /// The checksum of each block, in four bytes.
    Checksums,
    Write(Buf),
    Zero,
    /// The encoded list of a whole chunk's extents, compared with those of this relative.
    Extents(Option<ChunkId>),
    /// Like `Find`, in a chunk that the file has for itself: it is forked if needed, and its primary activates it.
    Fork,
}

impl Job {
    pub fn is_read(&self) -> bool {
        !matches!(self, Job::Write(_) | Job::Zero)
    }

    pub fn work(&self) -> Work {
        match self {
            Job::Read | Job::Find | Job::Checksums | Job::Extents(_) | Job::Fork => Work::Read,
            Job::Write(_) => Work::Write,
            Job::Zero => Work::Discard,
        }
    }
}

/// Who gets the report.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Owner {
    /// A part of the control node, by its id.
    Part(u64),
    /// A request of a front end.
    Request,
}

/// What a read asks for.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Target {
    #[default]
    Chunk,
    /// The same blocks in a fragment of the chunk's base.
    Fragment { id: ChunkId, offset: u32 },
    /// The blocks of a fragment of a compressed base from which the wanted ones are unpacked.
    Packed { base: ChunkId, fragment: u8, first: u16, count: u16 },
    /// The encoded [`wire::coding::BaseMap`], or nothing if the chunk has no base.
    BaseMap,
}

/// How a read is routed. The default is that of all other attempts: to the primary alone.
#[derive(Clone, Copy, Default)]
pub(crate) struct Route {
    pub target: Target,
    /// As the primary has told it, if the read goes to a secondary.
    pub watermark: Sequence,
    /// When another replica is asked too; `None` from then on.
    pub hedge_at: Option<Timestamp>,
}

impl Route {
    pub fn is_to_fragment(&self) -> bool {
        matches!(self.target, Target::Fragment { .. } | Target::Packed { .. })
    }
}

#[derive(Clone)]
pub(crate) struct Attempt {
    pub owner: Owner,
    pub job: Job,
    pub map: Arc<ChunkMap>,
    /// If the chunk may have a base.
    pub written: Option<Arc<Written>>,
    pub lease: LeaseId,
    /// Within the chunk.
    pub offset: u32,
    pub len: u32,
    pub trace: TraceId,
    pub is_traced: bool,
    /// The lease allows only reads, so other hosts may read the file too.
    pub is_read_only: bool,
    pub route: Route,
}

/// When and how an attempt went out.
#[derive(Clone, Copy)]
pub(crate) struct Sent {
    pub at: Timestamp,
    /// The shard knew the connection before the client had counted more generations than this. So a fencing connection
    /// of a larger generation ends it.
    pub known_by: u64,
}

pub(crate) enum End {
    /// With the verified data of a read.
    Done(Buf),
    Refused(Status),
    /// The answer is malformed, or has a wrong checksum.
    Damaged(String),
    /// No replica is in sync.
    NoServer,
    /// The shard could not be reached a moment ago, and was not tried.
    Down(String),
    /// The connection has ended without an answer.
    Lost {
        why: String,
        link: Loss,
    },
    /// The server is not to blame: the attempt can be repeated as it is.
    Again,
    /// The connection was closed, because the master has newer maps for its overdue requests.
    Outdated,
    /// The request's time is over.
    Late,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Loss {
    /// The connection had worked: the shard may only have dropped it.
    Dropped,
    NeverWorked,
    Silent,
}

pub(crate) struct Report {
    pub id: u64,
    pub attempt: Attempt,
    pub server: Option<Replica>,
    pub sent: Option<Sent>,
    pub end: End,
}

impl Attempt {
    /// `sequence`: the last write that the chunk has acknowledged.
    #[inline(always)]
    pub fn frame(&self, id: u64, with_grant: bool, sequence: Sequence) -> Frame {
        let grant = with_grant.then_some(&self.map.grant);
        let meta = RequestMeta { lease: self.lease, sequence, committed: self.route.watermark, grant };
        let (kind, answer, meta, payload) = match &self.job {
            Job::Read => (Kind::Read, 0, meta.encode(empty()), Buf::empty()),
            Job::Write(data) => {
                let crcs = data.as_chunks::<BLOCK_BYTES>().0.iter().map(|block| BlockCrc::of(block));
                (Kind::Write, 0, meta.encode(crcs), data.clone())
            }
            Job::Zero => (Kind::Discard, 0, meta.encode(empty()), Buf::empty()),
            Job::Find | Job::Checksums | Job::Fork => {
                (Kind::Read, flags::NO_DATA, meta.encode(empty()), Buf::empty())
            }
            Job::Extents(relative) => {
                let words = Vec::from_iter(wire::extents::Listing::question(*relative).encode());
                (Kind::Read, flags::NO_DATA | flags::EXTENTS, meta.encode(words.into_iter()), Buf::empty())
            }
        };
        let head = Head {
            chunk: self.map.chunk,
            epoch: self.map.epoch,
            offset_bytes: self.offset,
            length_bytes: self.len,
            flags: if with_grant { flags::GRANT } else { 0 }
                | answer
                | if self.lease == LeaseId(0) { 0 } else { flags::NEAR }
                | if self.is_traced { flags::TRACE } else { 0 },
            trace: self.trace,
            ..Head::new(kind, id)
        };
        let head = match self.route.target {
            Target::Chunk => head,
            Target::Fragment { id, offset } => {
                Head { chunk: id, epoch: Epoch::OF_FRAGMENTS, offset_bytes: offset, ..head }
            }
            Target::Packed { base, fragment, first, count } => Head {
                chunk: ChunkId(base.0 + u64::from(fragment)),
                epoch: Epoch::OF_FRAGMENTS,
                offset_bytes: u32::from(first) * BLOCK_BYTES as u32,
                length_bytes: u32::from(count) * BLOCK_BYTES as u32,
                ..head
            },
            Target::BaseMap => Head { flags: head.flags | flags::BASE_MAP, ..head },
        };
        Frame { head, meta, payload }
    }

    /// Verifies an answer, and takes its data.
    #[inline(always)]
    pub fn check(&self, answer: &mut Frame) -> End {
        if answer.head.status != Status::Ok {
            return End::Refused(answer.head.status);
        }
        match self.job {
            Job::Write(_) | Job::Zero | Job::Fork => End::Done(Buf::empty()),
            Job::Read => match self.verify_blocks(answer) {
                Ok(()) => End::Done(std::mem::take(&mut answer.payload)),
                Err(why) => End::Damaged(why),
            },
            Job::Find | Job::Checksums | Job::Extents(_) => {
                self.listing(answer).map_or_else(End::Damaged, End::Done)
            }
        }
    }

    /// The bytes that the server was asked for.
    #[inline(always)]
    fn asked_bytes(&self) -> usize {
        match self.route.target {
            Target::Packed { count, .. } => usize::from(count) * BLOCK_BYTES,
            _ => self.len as usize,
        }
    }

    /// One for each block that was asked for.
    #[inline(always)]
    fn crcs<'a>(
        &self,
        answer: &'a Frame,
    ) -> Result<impl ExactSizeIterator<Item = BlockCrc> + use<'a>, String> {
        let crcs = crcs_in(&answer.meta)?;
        if crcs.len() * BLOCK_BYTES != self.asked_bytes() {
            return Err(format!("{} checksums came for {} bytes", crcs.len(), self.asked_bytes()));
        }
        Ok(crcs)
    }

    #[inline(always)]
    fn verify_blocks(&self, answer: &Frame) -> Result<(), String> {
        if answer.payload.len() != self.asked_bytes() {
            return Err(format!("{} bytes came for {} asked", answer.payload.len(), self.asked_bytes()));
        }
        // A fragment is asked only for data, so a hole there is a block that its server has lost.
        let is_lost = |crc| {
            crc == BlockCrc::HOLE && self.route.target != Target::Chunk && !on(Mutant::TrustAnyFragment)
        };
        let blocks = answer.payload.as_chunks::<BLOCK_BYTES>().0;
        for (number, crc) in self.crcs(answer)?.enumerate() {
            if is_lost(crc) || !crc.matches(&blocks[number]) {
                return Err(format!("wrong checksum of block {number} of the data received"));
            }
        }
        Ok(())
    }

    /// The result of a job that asks about blocks, and not for them.
    #[cold]
    fn listing(&self, answer: &Frame) -> Result<Buf, String> {
        match self.job {
            Job::Find => {
                let crcs = self.crcs(answer)?;
                let mut found = BufMut::scratch(crcs.len());
                found.iter_mut().zip(crcs).for_each(|(byte, crc)| *byte = u8::from(crc != BlockCrc::HOLE));
                Ok(found.freeze())
            }
            Job::Checksums => {
                let crcs = self.crcs(answer)?;
                let mut words = BufMut::scratch(4 * crcs.len());
                words
                    .chunks_mut(4)
                    .zip(crcs)
                    .for_each(|(word, crc)| word.copy_from_slice(&crc.0.to_le_bytes()));
                Ok(words.freeze())
            }
            _ if self.route.target == Target::BaseMap => {
                let is_intact =
                    answer.payload.is_empty() || crcs_in(&answer.meta)?.eq([BlockCrc::of(&answer.payload)]);
                if is_intact {
                    Ok(answer.payload.clone())
                } else {
                    Err("wrong checksum of the map of a base".into())
                }
            }
            _ => crcs_in(&answer.meta).map(|_| answer.meta.clone()),
        }
    }
}
