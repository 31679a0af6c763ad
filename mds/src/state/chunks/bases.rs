//! The records of erasure coding: a base with its fragments, and the link to it of a chunk that uses it.

use rkyv::{Archive, Deserialize, Serialize};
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

    /// The server of each fragment.
    pub fn holders(&self) -> Vec<CsId> {
        self.fragments.iter().map(|fragment| fragment.cs).collect()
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
///      └─ to a related clone's base ────▲    └──────────────────▲
/// ```
/// A [`Rebase`] leads from `Coded` to `Coded`. A thaw that finds no room goes back to `Coded`.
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

/// The second base of a chunk that stays [`Stage::Coded`] while it is rebased. Once that base is complete, the chunk's header
/// may name either.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct Rebase {
    pub to: ChunkId,
    /// The chunk keeps whichever base its header names.
    pub is_given_up: bool,
}
