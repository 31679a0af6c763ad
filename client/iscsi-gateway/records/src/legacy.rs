//! What old releases have stored: targets without an admission, and snapshots of LUNs that were taken below feature level 4.
//! Such a snapshot is a clone named `lunN@NAME` in its target's directory.

use crate::record::{Admission, Target};
use crate::store::{Snapshot, Store, while_busy};
use crate::{Error, Result};
use wire::mds_api::DirEntry;
use wire::{ClientId, ask};

/// Release 0.9 stores no admission, and admits everybody to a target without accounts and initiators. Such a target stays open
/// if it is started, because it may have guests.
pub(crate) fn with_admission(mut target: Target) -> Target {
    if target.admission == Admission::Unrecorded {
        let runs_open = target.is_started() && !target.has_list();
        target.admission = if runs_open { Admission::Inherited } else { Admission::Listed };
    }
    target
}

pub(crate) fn clone_as_snapshot(entry: &DirEntry) -> Option<Snapshot> {
    let (lun, name) = entry.name.strip_prefix("lun")?.split_once('@')?;
    let (size_bytes, made_at) = (entry.attr.size_bytes, entry.attr.ctime_ns / 1_000_000_000);
    Some(Snapshot { lun: lun.parse().ok()?, name: name.into(), size_bytes, made_at })
}

/// The path of a LUN's snapshot, if that is a clone.
pub(crate) fn find_clone(store: &Store, iqn: &str, lun: u16, name: &str) -> Result<Option<String>> {
    let clone = format!("lun{lun}@{name}");
    let exists = store.names(&store.directory(iqn))?.iter().any(|(entry, _)| *entry == clone);
    Ok(exists.then(|| store.path(iqn, &clone)))
}

pub(crate) fn restore_clone(store: &Store, iqn: &str, lun: u16, clone: &str) -> Result {
    let (cluster, lun_path, name) = (store.cluster(), store.lun_path(iqn, lun), format!("lun{lun}.restored"));
    let path = store.path(iqn, &name);
    // There is such a file if an earlier restoration was interrupted.
    store.unlink(&path)?;
    while_busy(clone, || {
        let (file, parent) = (cluster.stat(clone)?.file, cluster.stat(&store.directory(iqn))?.file);
        cluster
            .mds(ask::CloneFile { client: ClientId::default(), file, parent, name: name.clone() })
            .map(drop)
    })?;
    if store.snapshots_of(&lun_path)?.is_empty() {
        return cluster.rename(&path, &lun_path).map_err(Error::cluster(&path));
    }
    // A file with snapshots can't be replaced, and takes contents only from a snapshot.
    cluster.snapshot_create(&path, "now").map_err(Error::cluster(&path))?;
    while_busy(&lun_path, || cluster.restore(&lun_path, &format!("{path}@now")))?;
    store.unlink(&path)
}
