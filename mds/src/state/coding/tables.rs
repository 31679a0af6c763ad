//! The tables of erasure coding: the bases with their fragments, and the chunks that use each.
//!
//! Invariants:
//! - a base exists exactly while a chunk is linked to it;
//! - the indexes and totals follow from the rows, which change only through [`Coded::put_base`] and [`Coded::put_link`].

use base::cow::{CowMap, CowSet};
use rkyv::{Archive, Deserialize, Serialize};
use shards::sorted::SortedMap;
use wire::coding::{Base, Encoding, Geometry, OverlayUsage};
use wire::{ChunkId, CsId};

/// In place of the server of a fragment that has left the cluster.
pub const NO_SERVER: CsId = CsId(0);

#[derive(Clone, Copy, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct Fragment {
    pub cs: CsId,
    /// The server on which it is being rebuilt, to take the place of `cs`.
    pub next: Option<CsId>,
    /// It lacks blocks that the other fragments could not supply.
    pub is_damaged: bool,
}

/// What is known of a base once it is complete, as in [`Base`].
#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct Sealed {
    pub cell_blocks: u32,
    pub blocks: u32,
    pub data_blocks: u32,
    pub data_extents: u32,
    pub stored_extents: u32,
    pub digests: Vec<u32>,
}

impl From<&Base> for Sealed {
    fn from(base: &Base) -> Sealed {
        let Base {
            geometry: Geometry { cell_blocks, blocks, .. },
            data_blocks,
            data_extents,
            stored_extents,
            ..
        } = *base;
        Sealed {
            cell_blocks,
            blocks,
            data_blocks,
            data_extents,
            stored_extents,
            digests: base.digests.clone(),
        }
    }
}

#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct BaseRecord {
    /// So many of the fragments, the last ones, are parity.
    pub parity: u8,
    pub fragments: Vec<Fragment>,
    /// `None` while the fragments are being written.
    pub sealed: Option<Sealed>,
}

impl BaseRecord {
    pub fn new(parity: u8, servers: &[CsId], sealed: Option<Sealed>) -> BaseRecord {
        let fragments = servers.iter().map(|&cs| Fragment { cs, next: None, is_damaged: false }).collect();
        BaseRecord { parity, fragments, sealed }
    }

    pub fn encoding(&self) -> Encoding {
        Encoding { data: self.fragments.len() as u8 - self.parity, parity: self.parity }
    }

    /// `None` unless it is complete.
    pub fn base(&self, id: ChunkId) -> Option<Base> {
        let Sealed { cell_blocks, blocks, data_blocks, data_extents, stored_extents, digests } =
            self.sealed.clone()?;
        let geometry = Geometry { encoding: self.encoding(), cell_blocks, blocks };
        Some(Base { id, geometry, data_blocks, data_extents, stored_extents, digests })
    }

    /// How many more fragments than are needed satisfy a condition; negative if too few do.
    pub fn spare(&self, counts: impl Fn(&Fragment) -> bool) -> i32 {
        self.fragments.iter().filter(|fragment| counts(fragment)).count() as i32
            - i32::from(self.encoding().data)
    }

    /// Each fragment with each server that holds some of it.
    pub(super) fn copies(&self, id: ChunkId) -> impl Iterator<Item = (CsId, ChunkId)> {
        let fragments = (id.0..).map(ChunkId).zip(&self.fragments);
        let copies =
            fragments.flat_map(|(id, fragment)| [Some(fragment.cs), fragment.next].map(|cs| Some((cs?, id))));
        copies.flatten().filter(|(cs, _)| *cs != NO_SERVER)
    }
}

/// ```text
/// (replicated) ──▶ Sealing ──▶ Attaching ──▶ Coded ──▶ Thawing ──▶ (replicated)
///      └─ to a relative's base ────▲    └──────────────────▲
/// ```
/// The chunk's header can name the base from `Attaching` on, until the link is removed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub enum Stage {
    Sealing,
    Attaching,
    Coded,
    Thawing,
    /// After a recovery of the metadata: only the chunk's header knows its base, if it has one.
    Unconfirmed,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct Link {
    pub base: ChunkId,
    pub stage: Stage,
    /// As last measured.
    pub usage: Usage,
}

/// As [`OverlayUsage`].
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct Usage {
    pub extents: u32,
    pub base_blocks: u32,
}

impl From<OverlayUsage> for Usage {
    fn from(OverlayUsage { extents, base_blocks }: OverlayUsage) -> Usage {
        Usage { extents, base_blocks }
    }
}

/// How often writes have made a chunk leave a base, and the last such base.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct Outgrown {
    pub times: u8,
    pub base: ChunkId,
}

/// Sums over all complete bases.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub struct Totals {
    pub bases: u64,
    pub fragments: u64,
    pub data_extents: u64,
    pub stored_extents: u64,
}

impl Totals {
    fn change(&mut self, record: &BaseRecord, by: fn(u64, u64) -> u64) {
        if let Some(sealed) = &record.sealed {
            self.bases = by(self.bases, 1);
            self.fragments = by(self.fragments, record.fragments.len() as u64);
            self.data_extents = by(self.data_extents, sealed.data_extents.into());
            self.stored_extents = by(self.stored_extents, sealed.stored_extents.into());
        }
    }
}

/// Rows of a raft snapshot.
#[derive(Archive, Serialize, Deserialize)]
pub(in crate::state) enum CodedRows {
    Bases(Vec<(ChunkId, BaseRecord)>),
    Links(Vec<(ChunkId, Link)>),
    Outgrown(Vec<(ChunkId, Outgrown)>),
}

#[derive(Clone, Default)]
pub(in crate::state) struct Coded {
    /// By the id of the first fragment.
    pub bases: CowMap<ChunkId, BaseRecord>,
    pub links: CowMap<ChunkId, Link>,
    pub outgrown: CowMap<ChunkId, Outgrown>,
    /// Base and chunk.
    pub(super) users: CowSet<(ChunkId, ChunkId)>,
    pub(super) copies: CowSet<(CsId, ChunkId)>,
    pub(super) copy_counts: SortedMap<CsId, u64>,
    pub(super) totals: Totals,
}

impl Coded {
    pub fn take(&mut self, rows: CodedRows) {
        match rows {
            CodedRows::Bases(rows) => {
                rows.into_iter().for_each(|(id, record)| _ = self.put_base(id, Some(record)))
            }
            CodedRows::Links(rows) => {
                rows.into_iter().for_each(|(chunk, link)| _ = self.put_link(chunk, Some(link)))
            }
            CodedRows::Outgrown(rows) => self.outgrown.extend(rows),
        }
    }

    /// Returns the copies of fragments that the base no longer has.
    pub(super) fn put_base(&mut self, id: ChunkId, record: Option<BaseRecord>) -> Vec<(CsId, ChunkId)> {
        let mut left = Vec::new();
        if let Some(old) = self.bases.remove(&id) {
            self.totals.change(&old, u64::strict_sub);
            left.extend(old.copies(id));
        }
        for copy in &left {
            self.copies.remove(copy);
            *self.copy_counts.entry(copy.0).or_default() -= 1;
        }
        if let Some(record) = record {
            self.totals.change(&record, u64::strict_add);
            for copy in record.copies(id) {
                assert!(self.copies.insert(copy).is_none(), "fragment {} moves to its own server", copy.1);
                *self.copy_counts.entry(copy.0).or_default() += 1;
            }
            self.bases.insert(id, record);
        }
        left.retain(|copy| !self.copies.contains(copy));
        left
    }

    /// Returns the base that has lost its last user.
    pub(super) fn put_link(&mut self, chunk: ChunkId, link: Option<Link>) -> Option<ChunkId> {
        let old = self.links.remove(&chunk).inspect(|old| _ = self.users.remove(&(old.base, chunk)));
        if let Some(link) = link {
            self.users.insert((link.base, chunk));
            self.links.insert(chunk, link);
        }
        old.map(|old| old.base).filter(|base| self.users_of(*base).next().is_none())
    }

    pub(super) fn users_of(&self, base: ChunkId) -> impl Iterator<Item = ChunkId> {
        self.users.range((base, ChunkId(0))..=(base, ChunkId(u64::MAX))).map(|(_, chunk)| *chunk)
    }
}
