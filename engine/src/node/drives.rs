//! Decides when the first shard tells the master about the server's drives.

use wire::drive::ServerDrives;

#[derive(Default)]
pub(super) struct DriveReport {
    latest: Option<Box<ServerDrives>>,
    is_due: bool,
}

impl DriveReport {
    pub fn update(&mut self, drives: Box<ServerDrives>) {
        (self.latest, self.is_due) = (Some(drives), true);
    }

    /// A new master may lack the last report: it was not committed, or the metadata was restored from a backup.
    pub fn repeat(&mut self) {
        self.is_due = true;
    }

    pub fn take_due(&mut self) -> Option<Box<ServerDrives>> {
        if std::mem::take(&mut self.is_due) { self.latest.clone() } else { None }
    }
}
