//! Deletes backups, and the packs that nothing needs.
//!
//! Invariants:
//! - no pack is deleted while a manifest that can be listed, or a pin, names it: manifests go first;
//! - no pack is deleted unless it was listed before the pins were, so its writer's pin or manifest has been seen;
//! - nothing is deleted if a manifest that stays can't be read;
//! - no rule deletes the newest whole backup of a series, or a pack that is set aside.

use crate::catalog::{Catalog, Summary};
use crate::inventory::{Inventory, note_of};
use crate::pack::PackId;
use crate::pins::{PINS, Record, run_of};
use crate::repository::{MANIFESTS, Repository};
use crate::retention::Retention;
use crate::store::Listed;
use crate::{Error, Result};
use std::collections::{BTreeSet, HashSet};

#[derive(Default, Debug)]
pub struct Pruned {
    pub deleted: Vec<String>,
    pub kept: Vec<String>,
    pub packs: u64,
    pub freed_bytes: u64,
    /// What only backups and restores need that are running, or were interrupted.
    pub pinned_bytes: u64,
    /// Packs that are set aside, and that no backup needs.
    pub damaged_bytes: u64,
    /// Backups that stay although the rules seem to expire them, each with the reason.
    pub spared: Vec<(String, &'static str)>,
}

/// Both this host's clock and the store's must say so. The latter shows in the newest object.
fn is_abandoned(pin: &Listed, inventory: &Inventory, newest_s: u64, grace_s: u64) -> bool {
    let of_run = inventory.packs.iter().filter(|(id, _)| Some(id.run()) == run_of(&pin.name));
    let last_s = of_run.map(|(_, pack)| pack.written_s).fold(pin.written_s, u64::max);
    grace_s == 0 || last_s.saturating_add(grace_s) <= newest_s.min(shards::host::unix_ms() / 1000)
}

/// Decides which backups go, and which are spared.
fn choose(catalog: &Catalog, inventory: &Inventory, retention: &Retention) -> Result<Pruned> {
    let readable = catalog.series.values().flatten().map(|backup| &backup.name);
    let names: HashSet<&String> = readable.chain(catalog.unreadable.iter().map(|(name, _)| name)).collect();
    if let Some(unknown) = retention.names.iter().find(|name| !names.contains(name)) {
        return Err(Error::UnknownBackup { name: unknown.clone() });
    }
    if let Some((_, fault)) = catalog.unreadable.iter().find(|(name, _)| !retention.names.contains(name)) {
        return Err(Error::PruneBlocked(Box::new(fault.clone())));
    }
    let mut deleted: BTreeSet<String> = retention.names.iter().cloned().collect();
    let mut spared = Vec::new();
    for series in catalog.series.values() {
        let series: Vec<&Summary> = series.iter().filter(|backup| !deleted.contains(&backup.name)).collect();
        let expired = retention.expired(&series);
        let is_complete = |backup: &&Summary| backup.left_out.is_empty();
        let is_whole = |backup: &&Summary| is_complete(backup) && inventory.faults(backup).next().is_none();
        let best = series.iter().rposition(is_whole).or_else(|| series.iter().rposition(is_complete));
        for (nth, name) in series.iter().map(|backup| backup.name.clone()).enumerate() {
            if nth < expired && Some(nth) == best {
                spared.push((name, "each later one is damaged or has left files out"));
            } else if nth < expired {
                deleted.insert(name);
            } else if retention.looks_expired(&series, nth) {
                spared
                    .push((name, "a clock was wrong, the backups have paused, or the repository was copied"));
            }
        }
    }
    deleted.retain(|name| retention.confirmed.as_ref().is_none_or(|confirmed| confirmed.contains(name)));
    Ok(Pruned { deleted: deleted.into_iter().collect(), spared, ..Pruned::default() })
}

pub fn prune(repository: &Repository, retention: &Retention, is_dry_run: bool) -> Result<Pruned> {
    let store = &repository.store;
    let delete = |object: String| if is_dry_run { Ok(()) } else { store.delete(&object) };
    let mut inventory = Inventory::read(repository)?;
    let catalog = Catalog::read(repository, None)?;
    let mut pruned = choose(&catalog, &inventory, retention)?;
    let mut all = catalog.all();
    // Before the manifests that have the packs' lengths, and say which pins have ended, are gone.
    for &(pack, bytes) in all.iter().flat_map(|backup| &backup.needs) {
        match inventory.fault(pack, bytes) {
            Some(_) if is_dry_run => _ = inventory.aside.insert(pack),
            Some(fault) => inventory.record(pack, &fault),
            None => {}
        }
    }
    let ended: HashSet<&String> = all.iter().flat_map(|backup| &backup.pins).collect();
    for pin in store.list(PINS)?.iter().filter(|pin| ended.contains(&pin.name)) {
        delete(format!("{PINS}/{}", pin.name))?;
    }
    pruned.deleted.iter().try_for_each(|name| delete(format!("{MANIFESTS}/{name}")))?;

    let pins = store.list(PINS)?;
    let times_s = all.iter().map(|backup| backup.times_s[2]).chain(pins.iter().map(|pin| pin.written_s));
    let newest_s = times_s.max().unwrap_or(0);
    let mut pinned = HashSet::new();
    let mut runs = HashSet::new();
    for pin in pins.iter().filter(|pin| !ended.contains(&pin.name)) {
        let Some(run) = run_of(&pin.name) else { continue };
        if is_abandoned(pin, &inventory, newest_s, retention.grace_s) {
            delete(format!("{PINS}/{}", pin.name))?;
            continue;
        }
        runs.insert(run);
        match Record::read(repository, &pin.name) {
            Ok(record) => pinned.extend(record.0),
            Err(Error::Missing { .. }) => {}
            // A pin that can't be read may name any pack.
            Err(fault) if fault.is_of_one_object() => pinned.extend(inventory.packs.keys()),
            Err(other) => return Err(other),
        }
    }
    all.retain(|backup| !pruned.deleted.contains(&backup.name));
    let mut kept: BTreeSet<String> = all.iter().map(|backup| backup.name.clone()).collect();
    let mut used: HashSet<PackId> =
        all.iter().flat_map(|backup| &backup.needs).map(|(pack, _)| *pack).collect();
    // A backup that has ended meanwhile may have deleted its pin.
    for name in repository.names()? {
        if !pruned.deleted.contains(&name) && kept.insert(name.clone()) {
            used.extend(repository.manifest(&name)?.packs());
        }
    }
    pruned.kept = kept.into_iter().collect();

    for (id, pack) in inventory.packs.iter().filter(|(id, _)| !used.contains(id)) {
        let is_aside = inventory.aside.contains(id);
        if pinned.contains(id) || runs.contains(&id.run()) {
            pruned.pinned_bytes += pack.bytes;
        } else if is_aside && !retention.deletes_damaged {
            pruned.damaged_bytes += pack.bytes;
        } else {
            delete(id.object())?;
            if is_aside {
                delete(note_of(*id))?;
            }
            pruned.packs += 1;
            pruned.freed_bytes += pack.bytes;
        }
    }
    Ok(pruned)
}
