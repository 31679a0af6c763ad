//! What metadata servers, chunk servers and clients say about bases (rkyv, validated before use).

use super::{Base, BlockSet, CodedChunk, CodingStat, Compression, Encoding, Packing, SpaceCost};
use crate::cs_api::ChunkSet;
use crate::{ChunkId, CsId, Feature, FeatureLevel, FileId, Sequence};
use rkyv::{Archive, Deserialize, Serialize};
use std::net::SocketAddr;

/// The shard that holds a fragment. Port 0: the master has no connection to it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct Place {
    pub cs: CsId,
    pub addr: SocketAddr,
}

/// A base, and the place of each fragment. Places are hints: a fragment is the same wherever it is found.
#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct PlacedBase {
    pub base: Base,
    pub places: Vec<Place>,
}

impl PlacedBase {
    pub fn is_valid(&self) -> bool {
        self.base.is_valid() && self.places.len() == self.base.digests.len()
    }
}

/// The payload of the answer to a read with [`crate::flags::BASE_MAP`], unless the chunk has no base. The [`Packing`] of a
/// compressed base stands in front of it, where rkyv does not look.
#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct BaseMap {
    pub placed: PlacedBase,
    /// These blocks of the chunk have the contents of the base.
    pub blocks: BlockSet,
}

impl BaseMap {
    pub fn encode(&self, packing: Option<&Packing>) -> Vec<u8> {
        assert_eq!(packing.is_some(), self.placed.base.geometry.compression().is_some());
        let mut bytes = Vec::from_iter(packing.into_iter().flat_map(Packing::bytes));
        bytes.extend_from_slice(&crate::encode!(self));
        bytes
    }

    pub fn decode(bytes: &[u8]) -> Result<BaseMap, String> {
        let map = crate::decode!(BaseMap, bytes)?;
        if map.placed.is_valid() { Ok(map) } else { Err("a malformed base".into()) }
    }
}

/// From the master to a shard.
#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub enum CodingCommand {
    /// Answered by [`CodingReport::Surveyed`].
    Survey(Vec<ChunkId>),
    /// To a primary. It replaces an earlier job for the chunk. Answered by [`CodingReport::Ended`], like the next one.
    Convert { job: u64, set: ChunkSet, conversion: Conversion },
    /// Make this shard's copy of a fragment complete. Unless `is_deep`, blocks with the right checksums are not read.
    /// `is_urgent`: the base can lose no further fragment, so the job does not yield to clients.
    Rebuild { job: u64, placed: PlacedBase, fragment: u8, is_deep: bool, is_urgent: bool },
    /// Follows a `Convert` that must not trickle. So many conversions divide this share of the shard's time.
    Share { chunk: ChunkId, percent: u8, conversions: u16 },
}

/// What a primary does with its chunk. None of it changes what clients read.
#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub enum Conversion {
    /// Write the fragments of a new base, unless the chunk has fewer blocks of data. A base is tried only once.
    Seal {
        base: ChunkId,
        encoding: Encoding,
        places: Vec<Place>,
        min_blocks: u32,
    },
    /// Name the base in the header, and discard the blocks that are the same there.
    Attach(PlacedBase),
    /// Copy the blocks that are read from the base, and remove the header.
    Thaw(PlacedBase),
    Measure,

    /// Like `Seal`.
    SealCompressed {
        base: ChunkId,
        encoding: Encoding,
        places: Vec<Place>,
        min_blocks: u32,
        compression: Compression,
    },
    /// Copy the blocks that are read from the old base and differ in the new one. Then attach to the new one.
    Rebase(Box<BaseChange>),

    /// In the place of `Seal` and `SealCompressed`.
    SealAsOrdered(Box<SealOrder>),
    /// Like `Thaw`, but share the extents that a related clone has already.
    ThawShared(Box<SharedThaw>),
}

#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct SealOrder {
    pub base: ChunkId,
    pub encoding: Encoding,
    pub places: Vec<Place>,
    pub min_blocks: u32,
    pub compression: Option<Compression>,
    /// The chunk is too small unless its base, uncompressed, takes clearly less space than so many replicas.
    pub must_beat_replicas: Option<u8>,
    /// The fragments may take from [the servers' reserve](crate::extents::reserved_extents).
    pub uses_reserve: bool,
    /// The other chunks that will attach to the base. Their headers count for `must_beat_replicas`.
    pub followers: u16,
}

impl SealOrder {
    /// The message for a cluster of this level.
    pub fn at_level(self, level: FeatureLevel) -> Conversion {
        if level.has(Feature::ThriftyCoding) {
            return Conversion::SealAsOrdered(Box::new(self));
        }
        let SealOrder { base, encoding, places, min_blocks, .. } = self;
        match self.compression {
            Some(compression) => {
                Conversion::SealCompressed { base, encoding, places, min_blocks, compression }
            }
            None => Conversion::Seal { base, encoding, places, min_blocks },
        }
    }

    /// Without compression, and with no condition but the least data.
    pub fn plain(base: ChunkId, encoding: Encoding, places: Vec<Place>, min_blocks: u32) -> SealOrder {
        let (compression, must_beat_replicas, uses_reserve, followers) = (None, None, false, 0);
        SealOrder {
            base,
            encoding,
            places,
            min_blocks,
            compression,
            must_beat_replicas,
            uses_reserve,
            followers,
        }
    }
}

#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct SharedThaw {
    pub placed: PlacedBase,
    /// A related clone that is replicated. It is a hint: a wrong one costs space, never data.
    pub source: ChunkId,
}

#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct BaseChange {
    pub from: PlacedBase,
    pub to: PlacedBase,
    /// Blocks that the job of a relative has found equal in both bases, byte for byte.
    pub equal: BlockSet,
}

/// What a conversion has found at its end.
#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct Measurement {
    /// As the chunk's header says.
    pub base: Option<Base>,
    pub usage: OverlayUsage,
    /// The extents in which the chunk reads data, from its overlay or its base.
    pub data_extents: u32,
    /// After a rebase: [`BaseChange::equal`], with the blocks that this job has found equal.
    pub equal: BlockSet,
}

/// How far a chunk has moved away from its base.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct OverlayUsage {
    /// Extents of the overlay that hold data.
    pub extents: u32,
    /// Blocks that are read from the base.
    pub base_blocks: u32,
}

#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub enum JobEnd {
    Sealed(Base),
    TooSmall,
    /// The end of every other conversion. `base`: as the chunk's header says.
    Measured {
        base: Option<Base>,
        usage: OverlayUsage,
    },
    /// The fragment is complete and verified. `blocks` were missing or damaged.
    Rebuilt {
        blocks: u32,
    },
    /// The fragment lacks blocks that the others can't supply.
    Incomplete,
    Failed(String),

    /// In the place of `Measured`.
    Counted(Box<Measurement>),
}

/// From a shard to the master.
#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub enum CodingReport {
    /// The last sequence of each chunk; 0 if the shard has none of it.
    Surveyed(Vec<(ChunkId, Sequence)>),
    Ended {
        job: u64,
        end: JobEnd,
    },
    /// This fragment has blocks that are missing or damaged, or it is not where the master has said.
    Suspect {
        fragment: ChunkId,
    },
    /// Asks for the base of a chunk. Answered by [`crate::cs_api::CsReply::Base`].
    Locate {
        chunk: ChunkId,
    },

    /// In the place of `Locate`, with the base that the header names. A chunk has two during a rebase.
    LocateBase {
        chunk: ChunkId,
        base: ChunkId,
    },
}

/// From a tool to the master.
#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub enum CodingRequest {
    /// Seals the chunks of a file without waiting for them to be idle. Answered by Progress.
    Encode {
        file: FileId,
    },
    Progress {
        file: FileId,
    },
    /// Of the whole cluster. Answered by Stat.
    Stat,
    /// Answered by Chunks, without those that are only replicated. See [`super::DESCRIBED_CHUNKS`].
    Chunks(Vec<ChunkId>),
    /// Has a fragment read, and what it lacks rebuilt. Answered by Done, before that begins.
    Verify {
        fragment: ChunkId,
    },
    /// Like [`crate::mds_api::SnapshotRequest::Unshared`], for the bases. Answered by Unshared.
    Unshared {
        root: FileId,
        from: (FileId, u32),
    },

    /// Answered by Failures.
    Failures {
        file: FileId,
    },
    /// Answered by Encodings.
    Encodings,

    /// Answered by Cost.
    Cost,
    /// Asks whether these chunks of a file stay on their bases. Answered by AtRest.
    AtRest {
        file: FileId,
        first: u32,
        count: u32,
    },
}

#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub enum CodingReply {
    Progress(Progress),
    Stat(CodingStat),
    Chunks(Vec<CodedChunk>),
    /// Users' data in the bases that only the snapshot has.
    Unshared {
        bytes: u64,
        next: Option<(FileId, u32)>,
    },

    /// The number of a file's chunks that can't be converted. It is 0 until the master has finished with all the others.
    Failures(u64),
    /// Each pair of an encoding and a failure domain that is set, with a path that has it.
    Encodings(Vec<EncodingInUse>),

    Cost(SpaceCost),
    /// The sum of the chunks' epochs, which grows with each change of a base. `None`: a chunk is on its way to the base of
    /// its related clones, so ask again.
    AtRest(Option<u64>),
}

#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct EncodingInUse {
    pub encoding: Encoding,
    pub domain: crate::mds_api::FailureDomain,
    pub path: String,
}

/// How far the chunks of a file follow its `encoding`.
#[derive(Clone, Default, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct Progress {
    /// `None`: the file is to be replicated.
    pub encoding: Option<Encoding>,
    pub chunks: u64,
    /// Chunks that have a base.
    pub coded: u64,
    /// Chunks that stay replicated, because they hold less than `mds.encode.min_size`.
    pub small: u64,
    /// Chunks that are being sealed or thawed, or wait for that. A new master forgets what Encode has asked for.
    pub pending: u64,
    /// Why no chunk can be sealed at present.
    pub obstacle: Option<String>,
    /// Chunks with which the master has not finished since Encode. Unlike `pending`, no writer makes them more.
    pub requested: u64,
    /// The master's term in raft. Encode has to be repeated when it changes.
    pub term: u64,
    pub space: CodingStat,
}
