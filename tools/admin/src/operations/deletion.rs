//! Deletes a volume together with its snapshots.
//!
//! The master removes no file that has snapshots, so these go first. All that is known to refuse the removal is checked before.
//! Only snapshots that the check has found are deleted, and those that the volume's schedule begins during the deletion.

use super::listing::Volume;
use super::snapshots::{self, Snapshot};
use super::{resolve, resolve_file, split, volumes};
use crate::mds_link::{BUSY_PAUSE, BUSY_WAIT, MdsLink};
use crate::{Error, Result, properties};
use std::time::Instant;
use wire::ask;
use wire::mds_api::{MirrorRole, SnapshotInfo, mode_bits};
use wire::schedule::SNAPSHOT_SCHEDULE;
use wire::{FileId, Status};

/// A volume that can be deleted, as far as that is known beforehand.
pub struct Deletion {
    pub volume: Volume,
    /// Its own `snapshot-schedule`. That of its directory stays, because it also protects the next volume there.
    pub schedule: Option<String>,
    directory: FileId,
    /// The volume lives on under another name, and keeps its snapshots.
    has_other_name: bool,
    own: Vec<SnapshotInfo>,
    of_directory: Vec<SnapshotInfo>,
}

impl Deletion {
    pub fn check(link: &mut MdsLink, path: &str) -> Result<Deletion> {
        let volume = volumes::unused(link, path)?;
        let attr = resolve_file(link, path)?;
        let directory = resolve(link, split(path)?.0)?;
        let refuse = |status, detail: &str| Err(Error::Refused { status, detail: detail.into() }.about(path));
        if [&attr, &directory].iter().any(|attr| attr.mode & mode_bits::IMMUTABLE != 0) {
            return refuse(Status::NotPermitted, "it or its directory is immutable: see chattr -i");
        }
        if volume.mirror_role.is_some_and(|role| role != MirrorRole::Primary.name()) {
            return refuse(Status::ReadOnly, "it is on the read-only side of a mirror");
        }
        let has_other_name = attr.links > 1;
        let schedule = properties::of(link, attr.file)?
            .into_iter()
            .find(|property| property.name == SNAPSHOT_SCHEDULE && !has_other_name)
            .map(|property| property.value);
        let mut deletion = Deletion {
            volume,
            schedule,
            directory: directory.file,
            has_other_name,
            own: Vec::new(),
            of_directory: Vec::new(),
        };
        deletion.own = deletion.own_snapshots(link)?;
        deletion.of_directory = deletion.directory_snapshots(link)?;
        Ok(deletion)
    }

    /// For a deletion that has waited for consent. Refused if more would go than the first check has found.
    pub fn check_again(self, link: &mut MdsLink) -> Result<Deletion> {
        let mut now = Deletion::check(link, &self.volume.path)?;
        if now.file() != self.file() || !now.own.iter().all(|snapshot| self.own.contains(snapshot)) {
            let detail = "it was replaced or has got a snapshot meanwhile, so nothing was deleted".into();
            return Err(Error::Refused { status: Status::FileBusy, detail }.about(&self.volume.path));
        }
        now.of_directory.retain(|snapshot| self.of_directory.contains(snapshot));
        Ok(now)
    }

    fn file(&self) -> FileId {
        FileId(self.volume.id)
    }

    fn own_snapshots(&self, link: &mut MdsLink) -> Result<Vec<SnapshotInfo>> {
        if self.has_other_name { Ok(Vec::new()) } else { snapshots::list(link, self.file()) }
    }

    /// The snapshots of the volume's directory that hold no other file. A mirror needs its own as the base of its next round.
    fn directory_snapshots(&self, link: &mut MdsLink) -> Result<Vec<SnapshotInfo>> {
        if self.has_other_name || self.volume.mirror_role.is_some() {
            return Ok(Vec::new());
        }
        let (directory, name) = split(&self.volume.path)?;
        let mut found = Vec::new();
        for snapshot in snapshots::list(link, self.directory)?.into_iter().filter(|info| info.files == 1) {
            let frozen = resolve(link, &format!("{directory}@{}/{name}", snapshot.name));
            match frozen.and_then(|frozen| snapshots::origin(link, frozen.file)) {
                Ok(origin) => found.extend((origin == Some(self.file())).then_some(snapshot)),
                Err(error) if error.status().is_some() => {}
                Err(error) => return Err(error),
            }
        }
        Ok(found)
    }

    /// How many snapshots go with the volume.
    pub fn snapshot_count(&self) -> usize {
        self.own.len() + self.of_directory.len()
    }

    /// Returns the snapshots that it has deleted. If the volume stays, so does its schedule. Unless `erase`, the trash
    /// keeps the snapshots.
    pub fn run(&self, link: &mut MdsLink, erase: bool) -> Result<Vec<Snapshot>> {
        let path = &self.volume.path;
        // The schedule would replace the newest snapshot at once.
        self.set_schedule(link, None).map_err(|error| error.about(path))?;
        let mut deleted = self.remove_volume(link, erase).inspect_err(|_| {
            // The first error is the one to report.
            let _ = self.set_schedule(link, self.schedule.clone());
        })?;
        let (directory, _) = split(path)?;
        let left = |source| Error::SnapshotsLeft { path: path.clone(), source: Box::new(source) };
        for snapshot in &self.of_directory {
            match snapshots::delete_listed(link, self.directory, snapshot, erase) {
                Ok(is_deleted) => deleted.extend(is_deleted.then(|| Snapshot::new(directory, snapshot))),
                // The administrator's schedule keeps it from a tenant, or it is being sent.
                Err(error) if error.status().is_some() => {}
                Err(error) => return Err(left(error)),
            }
        }
        Ok(deleted)
    }

    fn set_schedule(&self, link: &mut MdsLink, value: Option<String>) -> Result<()> {
        if self.schedule.is_none() {
            return Ok(());
        }
        link.ask(ask::SetProperty {
            file: self.file(),
            name: SNAPSHOT_SCHEDULE.into(),
            value,
            recursive: false,
        })
    }

    fn remove_volume(&self, link: &mut MdsLink, erase: bool) -> Result<Vec<Snapshot>> {
        let path = &self.volume.path;
        let mut deleted = Vec::new();
        let mut deadline = None;
        loop {
            let own = self.own_snapshots(link)?;
            if own.iter().any(|snapshot| snapshot.every_s == 0 && !self.own.contains(snapshot)) {
                return Err(Error::HasSnapshots { path: path.clone() });
            }
            for snapshot in own {
                let is_deleted = snapshots::delete_listed(link, self.file(), &snapshot, erase)
                    .map_err(|error| error.about(&format!("{path}@{}", snapshot.name)))?;
                deleted.extend(is_deleted.then(|| Snapshot::new(path, &snapshot)));
            }
            let deadline = *deadline.get_or_insert_with(|| Instant::now() + BUSY_WAIT);
            match volumes::remove(link, &self.volume) {
                // The schedule had begun one more snapshot.
                Err(error) if error.status() == Some(Status::Denied) && Instant::now() < deadline => {
                    std::thread::sleep(BUSY_PAUSE);
                }
                removed => return removed.map(|()| deleted),
            }
        }
    }
}
