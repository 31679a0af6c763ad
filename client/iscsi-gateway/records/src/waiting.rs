//! Keeps initiators from continuing on a LUN that has changed behind their caches.
//!
//! An initiator that has not logged out logs in again by itself, and a login does not tell whether it has restarted
//! since. So a gateway that stops notes such initiators and the LUNs' versions, and the target starts only on those versions.

use crate::record::Target;
use crate::store::Store;
use crate::{Error, Result};
use client::Volume;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use wire::level::Feature;

const RECORD: &str = "waiting";
/// The record must fit into an extended attribute.
const MOST_INITIATORS: usize = 64;

#[derive(Serialize, Deserialize)]
struct Waiting {
    initiators: BTreeSet<String>,
    /// By the LUN's number.
    versions: BTreeMap<u16, u64>,
}

impl Store {
    fn waiting(&self, iqn: &str) -> Result<Option<Waiting>> {
        match self.read(iqn, RECORD) {
            Err(error) if error.is_missing() => Ok(None),
            other => other.map(Some),
        }
    }

    /// A number that changes whenever the contents of a LUN may have.
    fn lun_version(&self, iqn: &str, lun: u16) -> Result<u64> {
        let path = self.lun_path(iqn, lun);
        let version = Volume::standby(self.cluster(), &path, true).and_then(|volume| volume.generation());
        version.map(|version| version.0).map_err(Error::cluster(&path))
    }

    /// Notes that these initiators know the LUNs as they are now.
    pub fn note_waiting(&self, iqn: &str, initiators: BTreeSet<String>) -> Result {
        let info = self.cluster().cluster_info().map_err(Error::cluster(iqn))?;
        if initiators.is_empty() || !info.level.has(Feature::WaitingInitiators) {
            return Ok(());
        }
        let mut versions = BTreeMap::new();
        for lun in self.target(iqn)?.luns {
            versions.insert(lun.lun, self.lun_version(iqn, lun.lun)?);
        }
        let initiators = initiators.into_iter().take(MOST_INITIATORS).collect();
        self.write(iqn, RECORD, &Waiting { initiators, versions })
    }

    /// Removes the note, and returns its initiators.
    pub fn take_waiting(&self, iqn: &str) -> Result<BTreeSet<String>> {
        let Some(waiting) = self.waiting(iqn)? else { return Ok(BTreeSet::new()) };
        match self.remove(iqn, RECORD) {
            Err(error) if !error.is_missing() => Err(error),
            _ => Ok(waiting.initiators),
        }
    }

    fn changed_lun(&self, target: &Target, waiting: &Waiting) -> Result<Option<u16>> {
        for lun in target.luns.iter().map(|lun| lun.lun) {
            if let Some(version) = waiting.versions.get(&lun)
                && *version != self.lun_version(&target.iqn, lun)?
            {
                return Ok(Some(lun));
            }
        }
        Ok(None)
    }

    /// Fails if an initiator would continue on a changed LUN.
    pub fn check_unchanged(&self, target: &Target) -> Result {
        let iqn = &target.iqn;
        let Some(waiting) = self.waiting(iqn)? else { return Ok(()) };
        let Some(lun) = self.changed_lun(target, &waiting)? else { return Ok(()) };
        let initiators = Vec::from_iter(waiting.initiators).join(", ");
        Error::refused(format!(
            "LUN {lun} of {iqn} has changed since the target was stopped, and {initiators} had not logged out and \
             would continue with outdated caches: unmount the LUN there or restart the initiator, and then run \
             'pstorage-iscsi start -t {iqn} --force'"
        ))
    }

    /// Takes a LUN's write lease with `open`, and moves the note to the version that this gives it. Otherwise a start that
    /// fails after this would look like a change to the next one.
    pub fn opening_lun<T>(&self, iqn: &str, lun: u16, open: impl FnOnce() -> Result<T>) -> Result<T> {
        let Some(mut waiting) = self.waiting(iqn)? else { return open() };
        let before = self.lun_version(iqn, lun)?;
        let opened = open();
        // If it is busy, the new version is another writer's.
        if waiting.versions.get(&lun) == Some(&before) && !opened.as_ref().is_err_and(Error::is_busy) {
            waiting.versions.insert(lun, self.lun_version(iqn, lun)?);
            self.write(iqn, RECORD, &waiting)?;
        }
        opened
    }

    /// Takes a snapshot of a LUN that initiators may be waiting for. A gateway that has just stopped it keeps its lease for a
    /// moment, and would renew that after the snapshot, which looks like a change. So this takes the lease first.
    pub fn snapshot_keeping_note(&self, target: &Target, lun: u16, name: &str) -> Result {
        let (iqn, path) = (&target.iqn, self.lun_path(&target.iqn, lun));
        if self.waiting(iqn)?.is_none() {
            return self.create_snapshot(iqn, lun, name);
        }
        self.keeping_contents(target, || {
            let volume = Volume::open(self.cluster(), &path, false).map_err(Error::cluster(&path))?;
            self.create_snapshot(iqn, lun, name).and(volume.close().map_err(Error::cluster(&path)))
        })
    }

    /// Does something that gives LUNs new versions but leaves their contents as they are.
    pub fn keeping_contents(&self, target: &Target, work: impl FnOnce() -> Result) -> Result {
        let unharmed = match self.waiting(&target.iqn)? {
            Some(waiting) if self.changed_lun(target, &waiting)?.is_none() => waiting.initiators,
            _ => BTreeSet::new(),
        };
        work().and_then(|()| self.note_waiting(&target.iqn, unharmed))
    }
}
