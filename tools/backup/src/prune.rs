//! Deletes backups, and the packs that nothing needs.
//!
//! Invariants:
//! - no pack is deleted while a manifest that can be listed, or a pin, names it: manifests go first;
//! - no pack is deleted unless it was listed before the pins were, so its writer's pin or manifest has been seen;
//! - nothing is deleted if a manifest that stays can't be read.

use crate::manifest::Manifest;
use crate::pack::{PACKS, PackId};
use crate::pins::{PINS, Record, run_of};
use crate::repository::{MANIFESTS, Repository};
use crate::store::Listed;
use crate::{Error, Result, if_present};
use std::collections::{BTreeMap, BTreeSet, HashSet};

/// A backup stays if either rule keeps it, or there is no rule. They apply to each path of each cluster by itself.
#[derive(Clone, Default)]
pub struct Retention {
    pub keep_last: Option<usize>,
    /// Counted back from the newest backup, so a wrong clock or a long pause deletes nothing.
    pub keep_within_s: Option<u64>,
    /// Backups that go whatever the rules say.
    pub names: Vec<String>,
    /// How long a pin lasts after the last sign of its run.
    pub grace_s: u64,
}

#[derive(Default, Debug)]
pub struct Pruned {
    pub deleted: Vec<String>,
    pub kept: Vec<String>,
    pub packs: u64,
    pub freed_bytes: u64,
    /// What only backups and restores need that are running, or were interrupted.
    pub pinned_bytes: u64,
}

/// What a prune needs of a manifest.
struct Summary {
    series: (String, String),
    created_ms: u64,
    packs: BTreeSet<PackId>,
    pins: Vec<String>,
}

impl Summary {
    fn of(manifest: Manifest) -> Summary {
        let packs = manifest.packs();
        Summary {
            series: (manifest.cluster, manifest.path),
            created_ms: manifest.created_ms,
            packs,
            pins: manifest.pins,
        }
    }
}

impl Retention {
    fn expired(&self, all: &BTreeMap<String, Summary>) -> BTreeSet<String> {
        let mut series: BTreeMap<_, Vec<(u64, &String)>> = BTreeMap::new();
        for (name, summary) in all.iter().filter(|(name, _)| !self.names.contains(name)) {
            series.entry(&summary.series).or_default().push((summary.created_ms, name));
        }
        let mut expired: BTreeSet<String> = self.names.iter().cloned().collect();
        for mut backups in
            series.into_values().filter(|_| self.keep_last.is_some() || self.keep_within_s.is_some())
        {
            backups.sort_unstable_by(|a, b| b.cmp(a));
            let is_recent =
                |created_ms: u64| self.keep_within_s.is_some_and(|s| (backups[0].0 - created_ms) / 1000 <= s);
            let older = backups
                .iter()
                .skip(self.keep_last.unwrap_or(0))
                .filter(|(created_ms, _)| !is_recent(*created_ms));
            expired.extend(older.map(|(_, name)| name.to_string()));
        }
        expired
    }

    /// Both this host's clock and the store's must say so. The latter shows in the newest object.
    fn is_abandoned(&self, pin: &Listed, packs: &[(PackId, Listed)], newest_s: u64) -> bool {
        let of_run = packs.iter().filter(|(id, _)| Some(id.run()) == run_of(&pin.name));
        let last_s = of_run.map(|(_, pack)| pack.written_s).fold(pin.written_s, u64::max);
        self.grace_s == 0
            || last_s.saturating_add(self.grace_s) <= newest_s.min(shards::host::unix_ms() / 1000)
    }
}

pub fn prune(repository: &Repository, retention: &Retention, is_dry_run: bool) -> Result<Pruned> {
    let store = &repository.store;
    let delete = |folder: &str, name: &str| {
        if is_dry_run { Ok(()) } else { store.delete(&format!("{folder}/{name}")) }
    };
    let packs = store.list(PACKS)?.into_iter().filter_map(|pack| Some((PackId::parse(&pack.name)?, pack)));
    let packs: Vec<(PackId, Listed)> = packs.collect();

    let listed = store.list(MANIFESTS)?;
    if let Some(unknown) =
        retention.names.iter().find(|name| listed.iter().all(|object| object.name != **name))
    {
        return Err(Error::Other(format!("there is no backup '{unknown}'. Nothing was deleted")));
    }
    let mut all = BTreeMap::new();
    for Listed { name, .. } in &listed {
        match repository.manifest(name) {
            Ok(manifest) => _ = all.insert(name.clone(), Summary::of(manifest)),
            Err(Error::Damaged { .. }) if retention.names.contains(name) => {}
            Err(damaged @ Error::Damaged { .. }) => {
                return Err(Error::Other(format!("{damaged}. Nothing was deleted: name it to delete it")));
            }
            Err(other) => return Err(other),
        }
    }
    let expired = retention.expired(&all);
    // Before the manifests that say so are gone.
    let ended: HashSet<String> = all.values().flat_map(|summary| summary.pins.iter().cloned()).collect();
    store
        .list(PINS)?
        .iter()
        .filter(|pin| ended.contains(&pin.name))
        .try_for_each(|pin| delete(PINS, &pin.name))?;
    expired.iter().try_for_each(|name| delete(MANIFESTS, name))?;
    all.retain(|name, _| !expired.contains(name));

    let (pins, mut pinned, mut runs) = (store.list(PINS)?, HashSet::new(), HashSet::new());
    let newest_s = listed.iter().chain(&pins).map(|object| object.written_s).max().unwrap_or(0);
    for pin in pins.iter().filter(|pin| !ended.contains(&pin.name)) {
        let Some(run) = run_of(&pin.name) else { continue };
        if retention.is_abandoned(pin, &packs, newest_s) {
            delete(PINS, &pin.name)?;
        } else {
            runs.insert(run);
            pinned.extend(
                if_present(Record::read(repository, &pin.name))?.into_iter().flat_map(|record| record.0),
            );
        }
    }
    // A backup that has ended meanwhile may have deleted its pin.
    for name in repository.names()? {
        if !all.contains_key(&name) && !expired.contains(&name) {
            all.insert(name.clone(), Summary::of(repository.manifest(&name)?));
        }
    }

    let used: HashSet<&PackId> = all.values().flat_map(|summary| &summary.packs).collect();
    let mut pruned = Pruned {
        deleted: expired.iter().cloned().collect(),
        kept: all.keys().cloned().collect(),
        ..Pruned::default()
    };
    for (id, pack) in packs.iter().filter(|(id, _)| !used.contains(id)) {
        if pinned.contains(id) || runs.contains(&id.run()) {
            pruned.pinned_bytes += pack.bytes;
        } else {
            delete(PACKS, &pack.name)?;
            (pruned.packs, pruned.freed_bytes) = (pruned.packs + 1, pruned.freed_bytes + pack.bytes);
        }
    }
    Ok(pruned)
}
