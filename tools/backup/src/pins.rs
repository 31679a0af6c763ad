//! A pin keeps a prune from deleting the packs that a backup or a restore in progress needs. It takes no lock:
//!
//! - a writer or reader puts its pin, and then checks that the manifest which it relies on still exists;
//! - a prune deletes manifests, and then lists the pins.
//!
//! So one of the two sees the other. A backup can't always delete its pin, so its manifest says that the pin has ended.

use crate::manifest::Manifest;
use crate::pack::{PackId, Run};
use crate::repository::{MANIFESTS, Repository};
use crate::store::Part;
use crate::{Result, if_present};
use std::collections::BTreeSet;

pub const PINS: &str = "pins";

/// The packs that a pin holds, beside all of its run.
pub struct Record(pub BTreeSet<PackId>);

impl Record {
    pub fn decode(bytes: &[u8]) -> Option<Record> {
        let (ids, []) = bytes.as_chunks() else { return None };
        Some(Record(ids.iter().copied().map(PackId).collect()))
    }

    pub fn read(repository: &Repository, name: &str) -> Result<Record> {
        let object = format!("{PINS}/{name}");
        Record::decode(&repository.get_sealed(&object)?)
            .ok_or("it is malformed")
            .map_err(repository.damaged(&object))
    }
}

/// The name of a pin begins with its run.
pub fn run_of(name: &str) -> Option<Run> {
    let (run, rest) = name.split_once('-')?;
    shards::text::unhex::<[u8; 8]>(rest).and(shards::text::unhex(run))
}

/// It is deleted when it is dropped, if the store allows that.
pub struct Pin {
    repository: Repository,
    pub(crate) name: String,
    pub(crate) outlives_process: bool,
}

impl Pin {
    pub(crate) fn put(repository: &Repository, run: Run, manifest: Option<&Manifest>) -> Result<Pin> {
        Pin::put_as(repository, format!("{}-{}", hex::encode(run), shards::host::random_hex::<8>()), manifest)
    }

    fn put_as(repository: &Repository, name: String, manifest: Option<&Manifest>) -> Result<Pin> {
        let packs: Vec<u8> =
            manifest.map(Manifest::packs).into_iter().flatten().flat_map(|pack| pack.0).collect();
        repository.put_sealed(&format!("{PINS}/{name}"), &packs)?;
        let pin = Pin { repository: repository.clone(), name, outlives_process: false };
        manifest
            .map(|manifest| {
                repository.store.get(&format!("{MANIFESTS}/{}", manifest.name), Part::Bytes(0..1))
            })
            .transpose()?;
        Ok(pin)
    }

    /// For a restore. `None` if the repository can't be written to: then a prune may make the restore fail.
    /// It replaces the pin of an interrupted restore from this host to the same `place`.
    pub fn for_reading(repository: &Repository, manifest: &Manifest, place: &str) -> Option<Pin> {
        let mut name =
            repository.fingerprint(format!("restore {} {place}", shards::host::host_name()).as_bytes());
        name.insert(2 * size_of::<Run>(), '-');
        Pin::put_as(repository, name, Some(manifest)).ok()
    }

    /// False once a prune has taken it for abandoned.
    pub(crate) fn holds(&self) -> Result<bool> {
        if_present(self.repository.store.get(&format!("{PINS}/{}", self.name), Part::Bytes(0..1)))
            .map(|found| found.is_some())
    }
}

impl Drop for Pin {
    fn drop(&mut self) {
        if !self.outlives_process {
            let _ = self.repository.store.delete(&format!("{PINS}/{}", self.name)); // Otherwise a prune does it.
        }
    }
}
