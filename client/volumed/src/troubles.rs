//! Whether each disk's guest can use it: for `volume guest-status`, and for the master.
//!
//! The master is told on a connection without a session, because a fenced host gets no session. A daemon that has one, and
//! whose guests are all well, does not open that connection.

use crate::control::GuestState;
use crate::disk::{Disk, Host};
use crate::error::Result;
use crate::frontend::GuestTrouble;
use crate::guest_file::GuestFile;
use crate::table::Table;
use crate::{records, spawn};
use admin::Access;
use admin::mds_link::MdsLink;
use client::ClientError;
use client::owner::OwnershipState;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use wire::mds_api::GuestReport;
use wire::{FileId, Status, ask};

const CHECK_EVERY: Duration = Duration::from_secs(1);
/// A guest's start takes less, and so does a change of master.
const REPORT_WAIT_FROM: Duration = Duration::from_secs(10);
/// A link that finds no master is replaced after this time, because the servers' addresses may have changed.
const SEARCH_EVERY: Duration = Duration::from_secs(30);

/// It does not wait for the cluster.
pub(crate) fn guest_state(disk: &Disk, is_host_fenced: bool) -> GuestState {
    if disk.frontend().is_none() {
        return state_before_start(disk, is_host_fenced);
    }
    match disk.guest_trouble() {
        Some(GuestTrouble::Lost) => GuestState::Lost,
        Some(GuestTrouble::Waits) => GuestState::Waits,
        None if !disk.has_guest() => GuestState::Unused,
        // The keeper of an idle guest notices the loss only seconds later.
        None if is_host_fenced && has_lost_lease(disk) => GuestState::Lost,
        None => GuestState::Ok,
    }
}

fn has_lost_lease(disk: &Disk) -> bool {
    let is_loss = |why: ClientError| {
        matches!(why, ClientError::LeaseLost { .. }) || why.status() == Some(Status::HostFenced)
    };
    disk.volume().is_some_and(|volume| volume.is_owner().is_err_and(is_loss))
}

/// Until the disk is served, only the socket's file tells of the guest that an earlier process had.
fn state_before_start(disk: &Disk, is_host_fenced: bool) -> GuestState {
    let file = disk.attachment.options.endpoint.socket().and_then(|socket| GuestFile::load(socket).ok());
    match file.and_then(|file| Some(file.processes.last()?.1)) {
        None => GuestState::Unused,
        Some(OwnershipState::Fenced) => GuestState::Lost,
        Some(OwnershipState::Owner(_)) if is_host_fenced => GuestState::Lost,
        Some(_) => GuestState::Waits,
    }
}

/// Since when each guest waits.
#[derive(Default)]
struct Waits(BTreeMap<FileId, Instant>);

impl Waits {
    /// Takes all files that are waited for now, and returns those that have been for long.
    fn update(&mut self, files: Vec<FileId>, now: Instant) -> Vec<FileId> {
        self.0 = files.into_iter().map(|file| (file, self.0.get(&file).copied().unwrap_or(now))).collect();
        self.0.iter().filter(|(_, since)| now - **since >= REPORT_WAIT_FROM).map(|(file, _)| *file).collect()
    }
}

pub(crate) struct Watch {
    table: Arc<Table>,
    host: Arc<Host>,
    access: Access,
    /// With the time of its search for the metadata servers.
    link: Option<(MdsLink, Instant)>,
    waits: Waits,
    /// The last report has named a guest, so the master must hear when none is left.
    is_raised: bool,
    records_read_at: Option<Instant>,
}

impl Watch {
    pub fn start(table: Arc<Table>, host: Arc<Host>, access: Access) -> Result {
        let waits = Waits::default();
        let mut watch =
            Watch { table, host, access, link: None, waits, is_raised: false, records_read_at: None };
        spawn("troubles", move || {
            loop {
                std::thread::sleep(CHECK_EVERY);
                if let Err(error) = watch.step() {
                    tracing::debug!(%error, "guests_not_reported");
                    watch.link.take_if(|(_, searched_at)| searched_at.elapsed() >= SEARCH_EVERY);
                }
            }
        })
    }

    fn check(&mut self) -> GuestReport {
        let mut lost = Vec::new();
        let mut waiting = Vec::new();
        for disk in self.table.disks() {
            match guest_state(&disk, self.table.is_host_fenced()) {
                GuestState::Lost => lost.push(disk.attachment.file()),
                GuestState::Waits => waiting.push(disk.attachment.file()),
                _ => {}
            }
        }
        let waiting = self.waits.update(waiting, Instant::now());
        GuestReport { host: self.host.name.clone(), daemon: self.host.daemon.clone(), lost, waiting }
    }

    fn step(&mut self) -> admin::Result<()> {
        let report = self.check();
        let has_trouble = !report.lost.is_empty() || !report.waiting.is_empty();
        let has_session = self.host.cluster().is_some() && !self.table.is_host_fenced();
        if !std::mem::replace(&mut self.is_raised, has_trouble) && !has_trouble && has_session {
            self.link = None;
            self.records_read_at = None;
            return Ok(());
        }
        let (link, _) = match &mut self.link {
            Some(link) => link,
            None => self.link.insert((self.access.link()?.hasty(), Instant::now())),
        };
        let reply = link.ask(ask::ReportGuests { report: Box::new(report) });
        if let Ok(is_fenced) = reply {
            self.table.note_fence(is_fenced);
        }
        let is_due = self.records_read_at.is_none_or(|at| at.elapsed() >= records::READ_EVERY);
        if !has_session && is_due && link.has_master() {
            records::give_up_without_session(link, &self.table, &self.host)?;
            self.records_read_at = Some(Instant::now());
        }
        reply.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_unbroken_wait_of_ten_seconds_is_reported() {
        let began = Instant::now();
        let mut waits = Waits::default();
        let mut at = |seconds, files: &[u64]| {
            waits.update(files.iter().copied().map(FileId).collect(), began + Duration::from_secs(seconds))
        };
        assert_eq!(at(0, &[1, 2]), []);
        assert_eq!(at(9, &[1]), []);
        assert_eq!(at(10, &[1, 2]), [FileId(1)]);
        assert_eq!(at(20, &[2]), [FileId(2)]);
    }
}
