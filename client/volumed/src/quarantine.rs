//! Disks that are not served because they have crashed the daemon. A guest repeats its requests with each new process, so
//! one request that hits a defect would otherwise keep all disks of the host from being served.

use super::lock;
use client::Cluster;
use shards::faults::{Crash, record_crashes};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Read, Write};
use std::path::Path;
use std::sync::Mutex;
use wire::{FileId, ask};

/// Two crashes that are further apart are no loop, and cost other guests little.
const REPEATS_WITHIN_S: u64 = 3600;
/// The time of a record that cancels the earlier ones of its file.
const LIFTED: u64 = 0;

pub(super) struct Quarantine {
    records: File,
    files: Mutex<BTreeSet<FileId>>,
}

fn quarantined_by(records: &[u8]) -> BTreeSet<FileId> {
    let mut last_crashes = BTreeMap::new();
    let mut files = BTreeSet::new();
    for Crash { subject, unix_s } in records.as_chunks().0.iter().copied().map(Crash::from_bytes) {
        let last = last_crashes.insert(subject, unix_s).unwrap_or(LIFTED);
        if unix_s == LIFTED {
            files.remove(&FileId(subject));
        } else if last != LIFTED && unix_s.abs_diff(last) <= REPEATS_WITHIN_S {
            files.insert(FileId(subject));
        }
    }
    files
}

impl Quarantine {
    /// Reads the crashes of earlier processes, and has this one record its own.
    pub fn open(dir: &Path) -> io::Result<Quarantine> {
        let mut records = File::options().read(true).append(true).create(true).open(dir.join("crashes"))?;
        let mut bytes = Vec::new();
        records.read_to_end(&mut bytes)?;
        // A torn record would shift all later ones.
        records.set_len((bytes.len() - bytes.len() % Crash::BYTES) as u64)?;
        record_crashes(records.try_clone()?);
        Ok(Quarantine { records, files: Mutex::new(quarantined_by(&bytes)) })
    }

    pub fn contains(&self, file: FileId) -> bool {
        lock(&self.files).contains(&file)
    }

    /// Returns when the disk may be served, or is closed.
    pub fn wait(&self, file: FileId, path: &str, is_closed: impl Fn() -> bool) {
        if self.contains(file) {
            tracing::error!(
                path,
                "disk_quarantined: it has crashed the daemon twice: repeat its 'volume attach' to serve it"
            );
        }
        while self.contains(file) && !is_closed() {
            std::thread::sleep(std::time::Duration::from_millis(100));
        }
    }

    pub fn lift(&self, file: FileId) {
        let mut files = lock(&self.files);
        if files.remove(&file)
            && let Err(error) =
                (&self.records).write_all(&Crash { subject: file.0, unix_s: LIFTED }.to_bytes())
        {
            tracing::warn!(%file, %error, "quarantine_returns_with_next_process");
        }
    }

    /// Tells the master which of the `attached` files are quarantined.
    pub fn report(&self, cluster: &Cluster, attached: impl Iterator<Item = FileId>) {
        let files: Vec<FileId> = attached.filter(|file| self.contains(*file)).collect();
        if !files.is_empty() {
            cluster.submit_mds(ask::ReportQuarantined { client: Default::default(), files }, drop);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_crashes_within_an_hour_count_until_they_are_lifted() {
        for (times, is_quarantined) in [
            (&[5][..], false),
            (&[5, 3606], false),
            (&[5, 3605, u64::MAX], true),
            (&[9, 5], true),
            (&[5, 6, LIFTED, 7], false),
            (&[5, 6, LIFTED, 7, 8], true),
        ] {
            let mut records = Crash { subject: 2, unix_s: 5 }.to_bytes().to_vec();
            records.extend(times.iter().flat_map(|&unix_s| Crash { subject: 1, unix_s }.to_bytes()));
            records.extend(b"torn");
            assert_eq!(quarantined_by(&records), is_quarantined.then_some(FileId(1)).into_iter().collect());
        }
    }
}
