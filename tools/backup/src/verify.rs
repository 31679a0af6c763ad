//! Reads and authenticates packs, and sets aside those that are damaged.

use crate::catalog::Summary;
use crate::inventory::{Inventory, note_of};
use crate::pack::{MAX_PACK_BYTES, PackId, open_blob, open_table};
use crate::parallel::in_order;
use crate::repository::Repository;
use crate::store::Part;
use crate::{Error, Result};
use shards::input::warn;
use std::collections::BTreeMap;

/// The object that says where the last verification of a part has ended.
pub(crate) const CURSOR: &str = "verified";

pub struct Verified {
    /// It has all that was found.
    pub inventory: Inventory,
    pub read_bytes: u64,
}

/// The random part of a pack's id, so that each part is a sample of all backups.
fn turn_of(pack: &PackId) -> u64 {
    u64::from_be_bytes(pack.0.as_chunks().0[2])
}

/// Reads so many percent of the packs that these backups need; a part begins where the last one has ended. `progress` gets
/// the bytes that are done, and those of all.
pub fn verify(
    repository: &Repository,
    backups: &[&Summary],
    percent: u8,
    progress: &dyn Fn(u64, u64),
) -> Result<Verified> {
    let mut inventory = Inventory::read(repository)?;
    let needs = backups.iter().flat_map(|backup| &backup.needs);
    let present: BTreeMap<PackId, u64> =
        needs.filter_map(|(pack, _)| Some((*pack, inventory.packs.get(pack)?.bytes))).collect();
    let mut packs: Vec<(PackId, u64)> = present.into_iter().collect();
    if percent < 100 {
        keep_next_part(repository, &mut packs, percent)?;
    }
    let total_bytes = packs.iter().map(|(_, bytes)| bytes).sum();
    let jobs = packs.iter().map(|&(pack, bytes)| {
        let repository = repository.clone();
        (bytes, move || (pack, bytes, verify_pack(&repository, pack)))
    });
    let mut read_bytes = 0;
    for (pack, bytes, checked) in in_order(jobs) {
        if matches!(checked, Ok(()) | Err(Error::Damaged { .. })) {
            read_bytes += bytes;
        }
        match checked {
            Ok(()) => {
                inventory.packs.entry(pack).and_modify(|listed| listed.is_archived = false);
                // Somebody has put a good copy back.
                if inventory.aside.remove(&pack)
                    && let Err(why) = repository.store.delete(&note_of(pack))
                {
                    warn(&format!("{why}. The pack is whole, but stays set aside"));
                }
            }
            Err(fault) if fault.is_of_one_object() => inventory.record(pack, &fault),
            Err(other) => return Err(other),
        }
        progress(read_bytes, total_bytes);
    }
    if let Some((last, _)) = packs.last().filter(|_| percent < 100)
        && let Err(why) = repository.put_sealed(CURSOR, &turn_of(last).to_le_bytes())
    {
        warn(&format!("{why}. The next part will not begin where this one has ended"));
    }
    Ok(Verified { inventory, read_bytes })
}

fn keep_next_part(repository: &Repository, packs: &mut Vec<(PackId, u64)>, percent: u8) -> Result<()> {
    let cursor = match repository.get_sealed(CURSOR) {
        Ok(bytes) => bytes.try_into().ok(),
        Err(fault) if fault.is_of_one_object() => None,
        Err(other) => return Err(other),
    };
    let first = u64::from_le_bytes(cursor.unwrap_or_else(shards::host::random_bytes)).wrapping_add(1);
    packs.sort_by_key(|(pack, _)| turn_of(pack).wrapping_sub(first));
    packs.truncate((packs.len() * usize::from(percent)).div_ceil(100));
    Ok(())
}

fn verify_pack(repository: &Repository, pack: PackId) -> Result<()> {
    let mut bytes = repository.store.get(&pack.object(), Part::Whole { limit: MAX_PACK_BYTES as u64 })?;
    for blob in open_table(repository, pack, 0, &mut bytes)? {
        if repository.keys.digest(&open_blob(repository, &blob, 0, &mut bytes)?) != blob.digest {
            return Err(repository.damaged(&pack.object())("a blob has the wrong digest"));
        }
    }
    Ok(())
}
