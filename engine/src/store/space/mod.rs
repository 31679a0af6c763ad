//! The space of the file `data`: which extents are free, and when one that lost its last reference may be reused.
//!
//! An extent is *taken* from its allocation on, and *referenced* while a map page names it (extents.rs). When the last
//! reference goes, the extent stays taken for as long as something may still depend on its contents:
//!
//! | state | why it is not free yet | free when |
//! |---|---|---|
//! | pinned | the running checkpoint writes to it or copies from it | that checkpoint is committed |
//! | vacated | a checkpoint has moved or replaced its blocks, and earlier reads may still be on their way to it | a checkpoint is committed after these reads |
//! | leaked | a leak scan has found it, and no record of the journal tells that | a checkpoint that began later is committed |
//! | retired | it has displaced blocks, and the committed remap table says so (retired.rs) | the journal is trimmed beyond the moment of its release |

pub mod admission;
mod bases;
mod blocks;
mod extents;
mod hosts;
pub mod leak_scan;
pub mod punch;
mod retired;
mod shares;

use bases::Bases;
pub use extents::Extents;
pub use hosts::GOOD_REGION_BLOCKS;
use retired::Retirement;
use shares::Shares;

use super::StoreError;
use super::disk::Disk;
use super::pages::{CheckpointId, PageKind, Place};
use std::collections::BTreeMap;

/// The extents that the running checkpoint depends on.
enum Pinned {
    /// While it looks for its blocks. Otherwise it could use an extent that was only freed by a record that it does not
    /// trim.
    All,
    /// Sorted.
    Only(Vec<u32>),
}

struct Vacated {
    /// Reads with a lower id may still use the extent.
    until: u64,
    /// No map page names it any more.
    is_unreferenced: bool,
}

pub struct Space {
    pub extents: Extents,
    pub shares: Shares,
    pub bases: Bases,
    pinned: Pinned,
    /// Pinned extents without a reference.
    free_after_checkpoint: Vec<u32>,
    vacated: BTreeMap<u32, Vacated>,
    /// With the last checkpoint that had begun when they were found.
    leaked: Vec<(CheckpointId, u32)>,
    retirement: Retirement,
    /// The running checkpoint uses free blocks before whole extents, which may need space in the file system.
    pub must_not_grow: bool,
}

impl Space {
    pub fn new(total_extents: u32) -> Space {
        Space {
            extents: Extents::new(total_extents),
            shares: Shares::new(PageKind::Shares),
            bases: Bases::default(),
            pinned: Pinned::Only(Vec::new()),
            free_after_checkpoint: Vec::new(),
            vacated: BTreeMap::new(),
            leaked: Vec::new(),
            retirement: Retirement::default(),
            must_not_grow: false,
        }
    }

    /// Whether a small write must copy the extent, because others share it or reads may still use it after a copy.
    pub fn is_shared(&self, extent: u32) -> bool {
        self.shares.of(extent) > 0 || self.vacated.contains_key(&extent)
    }

    /// The number of map pages that name a referenced extent other than as a base.
    pub fn owners(&self, extent: u32) -> u32 {
        (1 + u32::from(self.shares.of(extent))).saturating_sub(self.bases.counts.of(extent).into())
    }

    /// Whether a partial extent's base is an *orphan*: nothing but partial extents keeps it from being freed.
    pub fn has_orphan_base(&self, place: Place) -> bool {
        place.base.is_some_and(|base| self.owners(base.extent) == 0)
    }

    /// Reads the counts of all bases, so it is only for the start.
    pub fn has_any_orphan(&self) -> bool {
        self.bases.counts.extents().any(|base| self.owners(base) == 0)
    }

    /// The references to an extent have changed.
    pub fn check_orphan(&mut self, extent: u32) {
        if self.owners(extent) == 0 {
            self.bases.note_orphan();
        }
    }

    /// A further map page names a place that is in use.
    pub fn share(&mut self, place: Place) {
        place.extents().for_each(|extent| self.shares.add(extent));
        self.bases.add(place);
    }

    pub fn has_vacated(&self) -> bool {
        !self.vacated.is_empty()
    }

    /// Whether a further checkpoint would free something.
    pub fn waits_for_checkpoint(&self) -> bool {
        self.has_vacated() || self.has_leaks() || self.has_retired()
    }

    pub fn has_leaks(&self) -> bool {
        !self.leaked.is_empty()
    }

    /// Whether a leak scan has found extents that this checkpoint may not have recorded as free.
    pub fn has_leaks_after(&self, checkpoint: CheckpointId) -> bool {
        self.leaked.iter().any(|(found, _)| *found >= checkpoint)
    }

    /// A map page no longer names a place, according to a durable record.
    pub fn drop_place(&mut self, disk: &mut Disk, place: Place) -> Result<(), StoreError> {
        self.bases.remove(place);
        place.extents().try_for_each(|extent| self.drop_reference(disk, extent))
    }

    fn drop_reference(&mut self, disk: &mut Disk, extent: u32) -> Result<(), StoreError> {
        if !self.unrefer(disk, extent)? {
            return Ok(());
        }
        let is_pinned = match &self.pinned {
            Pinned::All => true,
            Pinned::Only(extents) => extents.binary_search(&extent).is_ok(),
        };
        match self.vacated.get_mut(&extent) {
            Some(vacated) => vacated.is_unreferenced = true,
            None if is_pinned => self.free_after_checkpoint.push(extent),
            None => self.extents.release(extent),
        }
        Ok(())
    }

    /// The running checkpoint has given an extent of a chunk another place.
    pub fn moved(&mut self, disk: &mut Disk, from: Place, to: Place) -> Result<(), StoreError> {
        for extent in to.extents_beyond(from) {
            self.extents.refer(extent);
            self.bases.set_copied(to, 0);
        }
        if from.base.map(|base| base.extent) != to.base.map(|base| base.extent) {
            self.bases.remove(from);
            self.bases.add(to);
            to.base.iter().for_each(|base| self.check_orphan(base.extent));
        }
        from.extents_beyond(to).try_for_each(|extent| self.vacate(disk, extent))
    }

    /// A map page no longer names a place, and only the running checkpoint records that.
    pub fn vacate_place(&mut self, disk: &mut Disk, place: Place) -> Result<(), StoreError> {
        self.bases.remove(place);
        place.extents().try_for_each(|extent| self.vacate(disk, extent))
    }

    fn vacate(&mut self, disk: &mut Disk, extent: u32) -> Result<(), StoreError> {
        let is_unreferenced = self.unrefer(disk, extent)?;
        self.vacated.insert(extent, Vacated { until: disk.fresh_id(), is_unreferenced });
        Ok(())
    }

    /// Removes one reference. Returns whether it was the last.
    fn unrefer(&mut self, disk: &mut Disk, extent: u32) -> Result<bool, StoreError> {
        // Possible if a map page without a CRC (checksums.rs) was stale, and named an extent of another chunk.
        if !self.extents.is_referenced(extent) {
            let expected = "extents that are used only by chunks that share them";
            let found = format!("extent {extent} in the map pages of two chunks");
            return Err(disk.corrupt(PageKind::Map, 0, expected, found));
        }
        if self.shares.remove(extent) {
            self.extents.clear(extent);
            self.check_orphan(extent);
            return Ok(false);
        }
        if let Some(cache) = &mut disk.cache {
            cache.forget_unit(extent);
        }
        self.bases.forget(extent);
        self.extents.unrefer(extent);
        Ok(true)
    }

    /// No map page names this referenced extent. `last` is the last checkpoint that has begun.
    fn found_leak(&mut self, disk: &mut Disk, extent: u32, last: CheckpointId) {
        self.shares.forget(extent);
        assert!(self.unrefer(disk, extent).is_ok_and(|was_last| was_last), "extent {extent} is no suspect");
        self.leaked.push((last, extent));
    }

    pub fn pin_all(&mut self) {
        assert!(self.free_after_checkpoint.is_empty(), "two checkpoints run at once");
        self.pinned = Pinned::All;
    }

    pub fn pin_only(&mut self, mut extents: Vec<u32>) {
        extents.sort_unstable();
        extents.dedup();
        self.pinned = Pinned::Only(extents);
    }

    /// Frees what has waited for this checkpoint. `oldest_read` is the lowest id of the reads in progress.
    pub fn checkpoint_committed(&mut self, checkpoint: CheckpointId, oldest_read: u64) {
        self.pinned = Pinned::Only(Vec::new());
        let leaked = self.leaked.extract_if(.., |(found, _)| *found < checkpoint).map(|(_, extent)| extent);
        for extent in std::mem::take(&mut self.free_after_checkpoint).into_iter().chain(leaked) {
            self.extents.release(extent);
        }
        self.vacated.retain(|extent, vacated| {
            if vacated.until <= oldest_read && vacated.is_unreferenced {
                self.extents.release(*extent);
            }
            vacated.until > oldest_read
        });
    }
}
