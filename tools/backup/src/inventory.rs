//! Which packs are whole, as far as listings can tell.
//!
//! A damaged pack is *set aside* by an object of the same name in the folder [`DAMAGED`]. The pack itself stays where
//! restores find its intact blobs. No backup builds on it, and no prune deletes it unasked.

use crate::catalog::Summary;
use crate::pack::{MAPS, PACKS, PackId};
use crate::repository::Repository;
use crate::store::Listed;
use crate::{Error, Result};
use std::collections::{BTreeMap, BTreeSet};

const DAMAGED: &str = "damaged";

pub(crate) fn note_of(pack: PackId) -> String {
    format!("{DAMAGED}/{}", hex::encode(pack.0))
}

/// A reader may lack the right to write, and goes on all the same.
pub(crate) fn put_note(repository: &Repository, pack: PackId, fault: &Error) {
    if let Err(why) = repository.store.put(&note_of(pack), format!("{fault}\n").as_bytes()) {
        shards::input::warn(&format!(
            "{why}. Backups may build on this damaged pack until 'backup verify' runs with the right to write"
        ));
    }
}

pub struct Inventory {
    repository: Repository,
    pub(crate) packs: BTreeMap<PackId, Listed>,
    pub(crate) aside: BTreeSet<PackId>,
}

impl Inventory {
    pub fn read(repository: &Repository) -> Result<Inventory> {
        let mut packs = BTreeMap::new();
        for folder in [PACKS, MAPS] {
            for object in repository.store.list(folder)? {
                if let Some(id) = PackId::parse(&object.name).filter(|id| id.object().starts_with(folder)) {
                    packs.insert(id, object);
                }
            }
        }
        let aside =
            repository.store.list(DAMAGED)?.iter().filter_map(|note| PackId::parse(&note.name)).collect();
        Ok(Inventory { repository: repository.clone(), packs, aside })
    }

    /// `bytes`: the length that the pack was written with, if that is known.
    pub(crate) fn fault(&self, pack: PackId, bytes: Option<u64>) -> Option<Error> {
        let why = match self.packs.get(&pack) {
            None => return Some(Error::Missing { object: self.repository.store.place_of(&pack.object()) }),
            Some(listed) if bytes.is_some_and(|bytes| bytes != listed.bytes) => "its length has changed",
            Some(_) if self.aside.contains(&pack) => "it has failed a check, and is set aside",
            Some(_) => return None,
        };
        Some(self.repository.damaged(&pack.object())(why))
    }

    /// One for each bad pack that the backup needs.
    pub fn faults(&self, backup: &Summary) -> impl Iterator<Item = Error> {
        backup.needs.iter().filter_map(|(pack, bytes)| self.fault(*pack, *bytes))
    }

    /// The packs that the backup needs, and that are in an archive class.
    pub fn archived(&self, backup: &Summary) -> Vec<String> {
        let packs = backup.needs.iter().map(|(pack, _)| pack);
        let archived = packs.filter(|pack| self.packs.get(pack).is_some_and(|listed| listed.is_archived));
        archived.map(|pack| self.repository.store.place_of(&pack.object())).collect()
    }

    /// Takes in why a pack could not be read.
    pub(crate) fn record(&mut self, pack: PackId, fault: &Error) {
        match fault {
            Error::Missing { .. } => _ = self.packs.remove(&pack),
            Error::Damaged { .. } if self.aside.insert(pack) => put_note(&self.repository, pack, fault),
            Error::Archived { .. } => {
                _ = self.packs.entry(pack).and_modify(|listed| listed.is_archived = true)
            }
            _ => {}
        }
    }
}
