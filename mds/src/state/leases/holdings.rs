//! Locks on ranges of bytes, and files that hosts keep open without a lease: each session's [`Holding`] of a file.
//!
//! Invariants:
//! - no two sessions have locks or delegations that exclude each other;
//! - a holding belongs to a session that exists, and ends with it;
//! - a file of which a session has a holding exists, with or without a name.

use crate::state::format::stored::As;
use crate::state::format::{Block, FEW_ROWS, Order, Sections, of_map, stored};
use crate::state::verify::{Report, require};
use base::cow::{CowMap, CowSet};
use rkyv::{Archive, Deserialize, Serialize};
use shards::mutant::{Mutant, on};
use std::collections::BTreeSet;
use wire::mds_api::{Holding, RangeLock};
use wire::{ClientId, FileId};

#[derive(Clone, PartialEq, Debug, Archive, Serialize, Deserialize)]
pub(in crate::state) struct Holder {
    pub client: ClientId,
    #[rkyv(with = As<stored::Holding>)]
    pub holding: Holding,
}

/// What keeps a host from a lock.
#[derive(PartialEq, Debug)]
pub enum Obstacle {
    Lock(ClientId, RangeLock),
    /// Only these hosts know whether they have such a lock.
    Delegations(Vec<ClientId>),
}

#[derive(Clone, Default)]
pub struct Holdings {
    holders: CowMap<FileId, Vec<Holder>>,
    /// Derived from `holders`.
    held_files: CowSet<(ClientId, FileId)>,
}

impl Holdings {
    pub(in crate::state) fn holders(&self, file: FileId) -> &[Holder] {
        self.holders.get(&file).map_or(&[], Vec::as_slice)
    }

    pub fn has_holding(&self, client: ClientId, file: FileId) -> bool {
        self.holders(file).iter().any(|holder| holder.client == client)
    }

    pub fn has_lock_delegation(&self, client: ClientId, file: FileId) -> bool {
        let mut holders = self.holders(file).iter();
        holders.any(|holder| holder.client == client && matches!(holder.holding, Holding::Delegation(_)))
    }

    /// Another session that is known to have a write lock in the file.
    pub(in crate::state) fn write_locked_by(&self, client: ClientId, file: FileId) -> Option<ClientId> {
        let writes = |holder: &&Holder| match &holder.holding {
            Holding::Locks(locks) => holder.client != client && locks.iter().any(RangeLock::is_write_lock),
            Holding::Delegation(_) => false,
        };
        self.holders(file).iter().find(writes).map(|holder| holder.client)
    }

    /// What other sessions have that excludes one of these locks.
    pub fn obstacle(&self, client: ClientId, file: FileId, wanted: &[RangeLock]) -> Option<Obstacle> {
        let mut delegates = Vec::new();
        for holder in self.holders(file).iter().filter(|holder| holder.client != client) {
            match &holder.holding {
                Holding::Locks(locks) => {
                    if let Some(lock) = locks.iter().find(|lock| wanted.iter().any(|w| w.excludes(lock))) {
                        return Some(Obstacle::Lock(holder.client, *lock));
                    }
                }
                Holding::Delegation(_) if on(Mutant::IgnoreLockDelegations) => {}
                Holding::Delegation(kind) => {
                    if wanted.iter().any(|wanted| wanted.kind.excludes(*kind)) {
                        delegates.push(holder.client);
                    }
                }
            }
        }
        (!delegates.is_empty()).then_some(Obstacle::Delegations(delegates))
    }

    /// The holders of one file, or of all.
    pub(in crate::state) fn iter(&self, only: Option<FileId>) -> impl Iterator<Item = (FileId, &Holder)> {
        let files = only.map_or(FileId(0)..=FileId(u64::MAX), |file| file..=file);
        self.holders.range(files).flat_map(|(file, holders)| holders.iter().map(|holder| (*file, holder)))
    }

    pub(in crate::state) fn files_held_by(&self, client: ClientId) -> Vec<FileId> {
        self.held_files
            .range((client, FileId(0))..=(client, FileId(u64::MAX)))
            .map(|(_, file)| *file)
            .collect()
    }

    /// Returns the holding that the session has had.
    pub(in crate::state) fn replace(
        &mut self,
        client: ClientId,
        file: FileId,
        new: Option<Holding>,
    ) -> Option<Holding> {
        let mut holders = self.holders.remove(&file).unwrap_or_default();
        let old = holders.extract_if(.., |holder| holder.client == client).next();
        self.held_files.remove(&(client, file));
        holders.extend(new.map(|holding| Holder { client, holding }));
        if !holders.is_empty() {
            self.load(file, holders);
        }
        old.map(|holder| holder.holding)
    }

    pub(super) fn load(&mut self, file: FileId, holders: Vec<Holder>) {
        self.held_files.extend(holders.iter().map(|holder| (holder.client, file)));
        self.holders.insert(file, holders);
    }

    pub(super) fn write(self, sections: &mut Sections) {
        sections.add(
            Order::Holders,
            of_map(self.holders, FEW_ROWS, |file, holders| (*file, holders.clone()), Block::Holders),
        );
    }

    pub(super) fn verify(&self, report: &mut Report) {
        let mut held = BTreeSet::new();
        for (file, Holder { client, holding }) in self.iter(None) {
            require!(
                report,
                held.insert((*client, file)),
                "a session has one holding of a file",
                "client {client}, file {file}"
            );
            if let Holding::Locks(locks) = holding {
                let is_free = self.obstacle(*client, file, locks).is_none();
                require!(
                    report,
                    is_free,
                    "the locks of two sessions don't exclude each other",
                    "client {client}, file {file}"
                );
            }
        }
        report.compare("the index of holdings follows from the holders", &self.held_files, &held);
    }
}
