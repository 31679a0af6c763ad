//! The facts about guests that have no disk. The work grows with the number of these guests, and with that of the disks
//! of fenced hosts that are silent.

use super::Report;
use crate::state::queries;
use health::{Circumstance, MAX_NAMED, TroubledGuest, TroubledGuests};
use wire::FileId;
use wire::mds_api::{AttachmentRecord, AttachmentState, Export, LeaseMode};

impl Report<'_, '_> {
    pub(super) fn lost_guests(&self, shows_paths: bool) -> TroubledGuests {
        let mut guests = TroubledGuests::default();
        for (file, host) in self.volumes.guests.lost() {
            let circumstance = || self.is_fenced(host).then_some(Circumstance::HostFenced);
            self.add_guest(&mut guests, (file, host), shows_paths, circumstance);
        }
        for (file, export) in self.guests_of_silent_hosts() {
            self.add_guest(&mut guests, (file, &export.host), shows_paths, || Some(Circumstance::HostSilent));
        }
        guests
    }

    pub(super) fn waiting_guests(&self, shows_paths: bool) -> TroubledGuests {
        let mut guests = TroubledGuests::default();
        for (file, host) in self.volumes.guests.waiting() {
            let circumstance = || match self.is_fenced(host) {
                true => Some(Circumstance::HostFenced),
                false => self.writer_of(file).map(|writer| Circumstance::WrittenOn(writer.into())),
            };
            self.add_guest(&mut guests, (file, host), shows_paths, circumstance);
        }
        guests
    }

    fn add_guest(
        &self,
        guests: &mut TroubledGuests,
        (file, host): (FileId, &str),
        shows_paths: bool,
        circumstance: impl FnOnce() -> Option<Circumstance>,
    ) {
        guests.count += 1;
        if guests.named.len() < MAX_NAMED {
            let path = self.name(file, shows_paths);
            guests.named.push(TroubledGuest { path, host: host.into(), circumstance: circumstance() });
        }
    }

    fn is_fenced(&self, host: &str) -> bool {
        self.cx.state.leases().fences().of(host).is_some()
    }

    fn writer_of(&self, file: FileId) -> Option<&str> {
        let state = self.cx.state;
        let lease = state.namespace().leases_of_file(file).first()?;
        state.leases().host_of(lease.client).filter(|_| lease.mode == LeaseMode::Write)
    }

    /// A fenced host whose daemon does not report counts with the guests that it has last recorded, until their disks are
    /// owned or taken over elsewhere.
    fn guests_of_silent_hosts(&self) -> impl Iterator<Item = (FileId, Export)> {
        let state = self.cx.state;
        let is_heard =
            |host: &str, daemon: &str| !self.is_fenced(host) || self.volumes.guests.has_report(host, daemon);
        let exports = (!state.leases().fences().is_empty()).then(|| queries::exports_except(state, is_heard));
        exports.into_iter().flatten().filter(|(file, export)| {
            let had_guest = |record: &AttachmentRecord| {
                matches!(record.state, AttachmentState::Owned | AttachmentState::Fenced)
                    && record.host == export.host
                    && record.daemon == export.program
            };
            state.leases().attachments().of(*file).iter().any(had_guest)
        })
    }
}
