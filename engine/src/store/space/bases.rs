//! What is known about the bases of partial extents (docs/internals/clones.md, "Partial extents").

use super::shares::Shares;
use crate::store::pages::{PageKind, Place};
use std::collections::BTreeMap;

pub struct Bases {
    /// For each extent, how many of its references name it as a base. No data depends on these counts: they decide about
    /// merges, and about the space that a listing calls exclusive.
    pub counts: Shares,
    /// By base and partial extent: the blocks that a merge has copied. The other chunks that share the partial extent
    /// need not copy them again.
    copied: BTreeMap<(u32, u32), u16>,
    /// A base has become an orphan since the last [`Bases::take_orphans`].
    has_orphans: bool,
}

impl Default for Bases {
    fn default() -> Bases {
        Bases { counts: Shares::new(PageKind::Bases), copied: BTreeMap::new(), has_orphans: false }
    }
}

impl Bases {
    /// A map page names this place.
    pub fn add(&mut self, place: Place) {
        if let Some(base) = place.base {
            self.counts.add(base.extent);
        }
    }

    /// A map page no longer names this place.
    pub fn remove(&mut self, place: Place) {
        place.base.iter().for_each(|base| _ = self.counts.remove(base.extent));
    }

    /// The blocks of a partial extent's base that are also in the extent itself.
    pub fn copied(&self, place: Place) -> u16 {
        place.base.and_then(|base| self.copied.get(&(base.extent, place.extent))).copied().unwrap_or(0)
    }

    pub fn set_copied(&mut self, place: Place, blocks: u16) {
        match place.base {
            Some(base) if blocks != 0 => _ = self.copied.insert((base.extent, place.extent), blocks),
            Some(base) => _ = self.copied.remove(&(base.extent, place.extent)),
            None => {}
        }
    }

    /// No map page names the extent any more.
    pub(super) fn forget(&mut self, extent: u32) {
        self.counts.forget(extent);
        self.copied.extract_if((extent, 0)..=(extent, u32::MAX), |_, _| true).for_each(drop);
    }

    pub(super) fn note_orphan(&mut self) {
        self.has_orphans = true;
    }

    pub fn has_orphans(&self) -> bool {
        self.has_orphans
    }

    pub fn take_orphans(&mut self) -> bool {
        std::mem::take(&mut self.has_orphans)
    }
}
