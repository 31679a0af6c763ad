//! The physical blocks of the direct writes that a replay puts into the overlays.
//!
//! A checkpoint may have *adopted* such a block, which means entered it into the remap table, and not trimmed its record.
//! The overlay must own its blocks, because later records may drop them. So the table gets another block there, whose
//! contents the overlay hides.

use crate::store::disk::File;
use crate::store::remap::extent_of;
use crate::store::space::Space;
use crate::store::{Parts, StoreError};
use std::collections::{BTreeMap, BTreeSet};

/// Whether the committed checkpoint uses a physical block. Holds until [`claim`].
pub fn is_adopted(space: &Space, block: u64) -> bool {
    let (extents, extent) = (&space.extents, extent_of(block));
    (extents.is_referenced(extent) || extents.blocks.is_host(extent)) && !extents.blocks.is_free(block)
}

/// Takes the blocks. Returns the addresses that had adopted some.
pub fn claim(parts: &mut Parts, blocks: impl Iterator<Item = u64>) -> Result<Vec<u64>, StoreError> {
    let corrupt = |block| format!("block {block} with two users, or beyond the capacity");
    let mut named = BTreeSet::new();
    let mut adopted = BTreeMap::new();
    let mut bad = None;
    for block in blocks {
        if !named.insert(block) {
            bad = Some(block);
        } else if is_adopted(parts.space, block) {
            adopted.insert(block, block);
        } else if !parts.space.claim_block(block) {
            bad = Some(block);
        }
    }
    if let Some(block) = bad {
        return Err(parts.disk.corrupt(File::Journal, 0, "a chunk store record", corrupt(block)));
    }
    let remap = &parts.disk.remap;
    if !adopted.is_empty() {
        for (address, block) in remap.extents().flat_map(|extent| remap.displaced(extent)) {
            adopted.entry(block).and_modify(|user| *user = address);
        }
    }
    // An extent whose blocks are all at home has no row, but must not become free while a record names one of them.
    adopted.values().for_each(|address| parts.space.extents.blocks.note_remapped(extent_of(*address)));
    Ok(adopted.into_values().collect())
}

/// Gives these addresses other blocks, after the replay has claimed its extents. The blocks that they had before they
/// adopted are still free.
pub fn disown(parts: &mut Parts, addresses: Vec<u64>) -> Result<(), StoreError> {
    for address in addresses {
        if parts.space.free_blocks() == 0 {
            let extent = parts.space.extents.take().ok_or(StoreError::NoSpace)?;
            parts.space.add_host(extent);
        }
        let other = parts.space.take_block();
        parts.space.displace(&mut parts.disk.remap, address, other);
    }
    Ok(())
}
