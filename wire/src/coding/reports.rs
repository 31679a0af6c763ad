//! What the master tells tools about coded chunks (rkyv, validated before use; serde gives the keys of `--json`).

use super::{Base, Encoding};
use crate::{ChunkId, CsId};
use rkyv::{Archive, Deserialize, Serialize};
use std::net::SocketAddr;

/// The most chunks that one [`super::CodingRequest::Chunks`] is answered for.
pub const DESCRIBED_CHUNKS: usize = 256;

/// The coded chunks of a file or of the cluster, and their space. A base counts once, however many chunks use it.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug, Archive, Serialize, Deserialize, serde::Serialize)]
pub struct CodingStat {
    /// Chunks that have a base. It includes none of the next two.
    pub coded: u64,
    /// Chunks that are being sealed or attached.
    pub sealing: u64,
    pub thawing: u64,
    /// Users' data in the bases.
    pub data_bytes: u64,
    /// All fragments of those bases.
    pub stored_bytes: u64,
    /// One replica of each overlay, as last measured.
    pub overlay_bytes: u64,
    /// Compared with `replicas` copies of the same data. Negative if those would take less.
    pub saved_bytes: i64,
}

impl CodingStat {
    pub fn add(&mut self, other: CodingStat) {
        let CodingStat { coded, sealing, thawing, data_bytes, stored_bytes, overlay_bytes, saved_bytes } =
            other;
        self.coded += coded;
        self.sealing += sealing;
        self.thawing += thawing;
        self.data_bytes += data_bytes;
        self.stored_bytes += stored_bytes;
        self.overlay_bytes += overlay_bytes;
        self.saved_bytes += saved_bytes;
    }

    pub fn is_empty(&self) -> bool {
        self.coded + self.sealing + self.thawing == 0
    }
}

/// What the data of the whole cluster costs, coded or not.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug, Archive, Serialize, Deserialize, serde::Serialize)]
pub struct SpaceCost {
    /// Users' data, counted once. What an overlay has replaced in a base of its own is no longer data.
    pub data_bytes: u64,
    /// The used space of all chunk servers.
    pub raw_bytes: u64,
    /// How much more data would fit at this cost.
    pub available_bytes: u64,
}

impl SpaceCost {
    /// Raw bytes for each byte of data. `None` without data.
    pub fn per_byte(&self) -> Option<f64> {
        (self.data_bytes > 0).then(|| self.raw_bytes as f64 / self.data_bytes as f64)
    }
}

#[derive(
    Clone, Copy, PartialEq, Eq, Debug, Archive, Serialize, Deserialize, serde::Serialize, strum::Display,
)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub enum CodingStage {
    /// The fragments are being written.
    Sealing,
    /// The replicas are giving up the blocks that the base has.
    Attaching,
    Coded,
    /// The replicas are getting those blocks back.
    Thawing,
    /// A recovered master has not read the chunk's header yet.
    Unconfirmed,
    /// It is coded, and is getting a new base.
    Rebasing,
}

#[derive(
    Clone, Copy, PartialEq, Eq, Debug, Archive, Serialize, Deserialize, serde::Serialize, strum::Display,
)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub enum FragmentState {
    /// Its server is up, and no damage is known.
    Ok,
    /// Its base is not complete yet.
    Writing,
    /// It lacks blocks that the other fragments could not supply.
    Damaged,
    /// Its server is down.
    Down,
    /// Its server has left the cluster, or a recovery has not found it.
    Lost,
}

#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize, serde::Serialize)]
pub struct FragmentInfo {
    pub fragment: ChunkId,
    pub is_parity: bool,
    pub state: FragmentState,
    /// `None` if it is lost.
    pub cs: Option<CsId>,
    pub host: String,
    /// Of the shard that holds it; unspecified if unknown.
    pub addr: SocketAddr,
    /// The server on which it is being rebuilt.
    pub moving_to: Option<CsId>,
}

/// A chunk that has a base, or is getting one.
#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize, serde::Serialize)]
pub struct CodedChunk {
    pub chunk: ChunkId,
    pub stage: CodingStage,
    /// `None` while it is unconfirmed.
    pub encoding: Option<Encoding>,
    /// `None` unless it is complete.
    #[serde(skip)]
    pub base: Option<Base>,
    pub fragments: Vec<FragmentInfo>,
    /// Chunks that use the base, with this one.
    pub users: u64,
    /// As in [`CodingStat`].
    pub data_bytes: u64,
    pub stored_bytes: u64,
    pub overlay_bytes: u64,
}

impl serde::Serialize for Encoding {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}
