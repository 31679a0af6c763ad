//! Tells a cluster about its backups. The master can't see a repository, so `health` reads these properties.

use crate::{Context, Outcome};
use backup::{Catalog, Inventory, Manifest, Repository};
use std::time::Duration;
use transfer::site::{Site, about, if_found};
use wire::ask;
use wire::mds_api::SnapshotInfo;
use wire::property::{BACKUP_FAULTS, BackupFaults, LAST_BACKUP};
use wire::{FileId, Status};

const TIMEOUT: Duration = Duration::from_secs(20);

pub fn set_property(
    site: &Site,
    file: FileId,
    name: &str,
    value: Option<impl ToString>,
) -> client::Result<()> {
    let value = value.map(|value| value.to_string());
    match site.ask(ask::SetProperty { file, name: name.into(), value, recursive: false }) {
        // A tenant's own backup does not count for the administrator's.
        Err(error)
            if [LAST_BACKUP, BACKUP_FAULTS].contains(&name) && error.status() == Some(Status::Denied) =>
        {
            Ok(())
        }
        set => set,
    }
}

/// A tree that is back in its place has a backup, so the next one must not take a missing repository for a new one.
pub fn note_restored(site: &Site, manifest: &Manifest) -> client::Result<()> {
    set_property(site, site.resolve(&manifest.path)?.file, LAST_BACKUP, Some(manifest.created_ms / 1000))
}

/// The names of a repository's snapshots begin with this, and go on with the name of the backup.
pub fn snapshot_prefix(repository: &Repository) -> String {
    format!("backup-{}-", shards::text::hex(&repository.id()[..4]))
}

/// Warns if the last backup that has succeeded went to this repository, and is not there. Returns whether that is so.
pub fn warn_of_vanished(
    site: &Site,
    file: FileId,
    repository: &Repository,
    catalog: &Catalog,
) -> client::Result<bool> {
    let last =
        site.ask(ask::GetProperties { file })?.into_iter().find(|property| property.name == LAST_BACKUP);
    let last_s = last.and_then(|property| property.value.parse().ok());
    let snapshots = site.snapshots(file)?;
    let prefix = snapshot_prefix(repository);
    let of_last = snapshots.iter().filter(|snapshot| Some(snapshot.created_ms / 1000) == last_s);
    let Some(name) = of_last.filter_map(|SnapshotInfo { name, .. }| name.strip_prefix(&prefix)).next() else {
        return Ok(false);
    };
    // A backup that has just ended is not in the catalog.
    let is_gone =
        catalog.all().iter().all(|backup| backup.name != name) && matches!(repository.find(name), Ok(None));
    if is_gone {
        shards::input::warn(&format!(
            "the last backup, {name}, is gone from the repository: unless you have pruned it, look for a lifecycle rule"
        ));
    }
    Ok(is_gone)
}

pub fn faults(
    repository: &Repository,
    catalog: &Catalog,
    inventory: &Inventory,
    cluster: &str,
    path: &str,
) -> BackupFaults {
    let series = catalog.of_path(cluster, path);
    let damaged = series.iter().filter(|backup| inventory.faults(backup).next().is_some()).count();
    BackupFaults {
        repository: u32::from_be_bytes(repository.id().as_chunks().0[0]),
        damaged: (damaged + catalog.unreadable_of(path).count()) as u32,
        left_out: series.last().map_or(0, |newest| newest.left_out.len() as u32),
    }
}

/// What is recorded about the path's other repositories stays.
pub fn record(site: &Site, file: FileId, faults: BackupFaults) -> client::Result<()> {
    let old =
        site.ask(ask::GetProperties { file })?.into_iter().find(|property| property.name == BACKUP_FAULTS);
    let old = old.and_then(|property| BackupFaults::parse_list(&property.value)).unwrap_or_default();
    let mut all = old.clone();
    all.retain(|other| other.repository != faults.repository);
    if faults.damaged > 0 || faults.left_out > 0 {
        all.push(faults);
    }
    if all == old {
        return Ok(());
    }
    set_property(site, file, BACKUP_FAULTS, (!all.is_empty()).then(|| BackupFaults::list_to_text(&all)))
}

/// For the commands that need no cluster: if one is named, it learns the state of all its backups.
/// `has_pruned`: backups were just deleted on purpose.
pub fn report(
    context: &Context,
    repository: &Repository,
    catalog: &Catalog,
    inventory: &Inventory,
    has_pruned: bool,
) {
    let own: Vec<_> =
        catalog.series.keys().filter(|(cluster, _)| context.cluster.as_ref() == Some(cluster)).collect();
    let tell = || -> Outcome {
        let site = Site::connect(&context.access()?, "backup", TIMEOUT)?;
        for (cluster, path) in &own {
            if let Some(top) = if_found(site.resolve(path)).map_err(about(path))? {
                let mut found = faults(repository, catalog, inventory, cluster, path);
                found.damaged += u32::from(
                    !has_pruned
                        && warn_of_vanished(&site, top.file, repository, catalog).map_err(about(path))?,
                );
                record(&site, top.file, found).map_err(about(path))?;
            }
        }
        Ok(())
    };
    if !own.is_empty()
        && let Err(why) = tell()
    {
        shards::input::warn(&format!("'health' learns the result only with the next backup: {why}"));
    }
}
