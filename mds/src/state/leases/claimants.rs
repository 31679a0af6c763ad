//! Guests that have a claim on a file while they do not have its lease (docs/internals/ownership.md): those that stand
//! by, the target that was announced, and the owner whose file somebody else has opened but not changed.
//!
//! Invariant: all rows of a file end with its writer generation.

use crate::state::answer::{Refusal, refuse};
use crate::state::format::stored::{self, As};
use crate::state::format::{Block, Order, ROWS, Sections, of_map};
use crate::state::namespace::Namespace;
use crate::state::verify::{ROW_HAS_FILE, Report, require};
use base::cow::CowMap;
use rkyv::{Archive, Deserialize, Serialize};
use wire::mds_api::{Generation, OwnerClaim};
use wire::{ClientId, FileId, LeaseId, Status};

const MAX_STANDBYS: usize = 64;

/// It counts only while its session exists and its claim is valid.
#[derive(Clone, Copy, PartialEq, Debug, Archive, Serialize, Deserialize)]
pub struct Standby {
    pub client: ClientId,
    #[rkyv(with = As<stored::OwnerClaim>)]
    pub claim: OwnerClaim,
    pub is_announced: bool,
}

#[derive(Clone, PartialEq, Debug, Archive, Serialize, Deserialize)]
pub(in crate::state) struct Announcement {
    pub host: String,
    pub until_ms: u64,
}

#[derive(Clone, PartialEq, Debug, Default, Archive, Serialize, Deserialize)]
pub(in crate::state) struct Migration {
    /// The last session that was seen with the write lease. If that is gone, its guest may only be cut off.
    pub source: Option<ClientId>,
    pub announcement: Option<Announcement>,
    /// In order of arrival.
    pub standbys: Vec<Standby>,
}

/// The generations and the version that a file had until somebody else got this lease.
#[derive(Clone, Copy, PartialEq, Debug, Archive, Serialize, Deserialize)]
pub(in crate::state) struct Suspension {
    pub lease: LeaseId,
    pub first: Generation,
    pub current: Generation,
    pub version: LeaseId,
    pub reclaimed: LeaseId,
    pub mtime_ns: i64,
}

#[derive(Clone, Default)]
pub(in crate::state) struct Claimants {
    migrations: CowMap<FileId, Migration>,
    suspensions: CowMap<FileId, Suspension>,
}

impl Claimants {
    pub fn migration(&self, file: FileId) -> Option<&Migration> {
        self.migrations.get(&file)
    }

    pub fn suspension(&self, file: FileId) -> Option<Suspension> {
        self.suspensions.get(&file).copied()
    }

    /// `holder`: the session that has the write lease or the reservation now, if that is known.
    fn change(&mut self, file: FileId, holder: Option<ClientId>, change: impl FnOnce(&mut Migration)) {
        let mut migration = self.migrations.remove(&file).unwrap_or_default();
        migration.source = holder.or(migration.source);
        change(&mut migration);
        if migration.announcement.is_some() || !migration.standbys.is_empty() {
            self.migrations.insert(file, migration);
        }
    }

    pub fn set_announcement(&mut self, file: FileId, holder: Option<ClientId>, to: Option<Announcement>) {
        self.change(file, holder, |migration| migration.announcement = to);
    }

    /// Adds a standby to those that still count. One that is among them keeps its place and its announcement.
    pub fn add_standby(
        &mut self,
        file: FileId,
        holder: Option<ClientId>,
        mut counting: Vec<Standby>,
        new: Standby,
    ) -> Result<(), Refusal> {
        match counting.iter().position(|old| old.client == new.client) {
            Some(at) => {
                counting[at] = Standby { is_announced: counting[at].is_announced || new.is_announced, ..new }
            }
            None if counting.len() < MAX_STANDBYS => counting.push(new),
            None => return refuse(Status::FileBusy, format!("{MAX_STANDBYS} clients wait for the file")),
        }
        self.change(file, holder, |migration| migration.standbys = counting);
        Ok(())
    }

    /// A successor has taken the file in this generation. The guest has left the successors that came before it, so they
    /// may continue only for as long as nothing is changed.
    pub fn overtake(&mut self, file: FileId, client: ClientId, current: Generation) {
        let Some(Migration { standbys, .. }) = self.migrations.get_mut(&file) else { return };
        let is_successor = |standby: &Standby| matches!(standby.claim, OwnerClaim::Successor(_));
        let place = standbys.iter().position(|standby| standby.client == client && is_successor(standby));
        for earlier in standbys[..place.unwrap_or(0)].iter_mut().filter(|standby| is_successor(standby)) {
            earlier.claim = OwnerClaim::Owner(current);
        }
    }

    /// Returns whether the session has stood by.
    pub fn remove_standby(&mut self, file: FileId, client: ClientId) -> bool {
        let is_its = |standby: &Standby| standby.client == client;
        let has_stood_by =
            self.migration(file).is_some_and(|migration| migration.standbys.iter().any(is_its));
        if has_stood_by {
            self.change(file, None, |migration| migration.standbys.retain(|standby| !is_its(standby)));
        }
        has_stood_by
    }

    /// A new process continues the session, and knows only the files that it `keeps`.
    pub fn adopt(&mut self, client: ClientId, keeps: impl Fn(&FileId) -> bool) {
        let unknown: Vec<FileId> = self.migrations.keys().copied().filter(|file| !keeps(file)).collect();
        for file in unknown {
            self.remove_standby(file, client);
        }
    }

    pub fn note_writer(&mut self, file: FileId, client: ClientId) {
        if let Some(migration) = self.migrations.get_mut(&file) {
            migration.source = Some(client);
        }
    }

    pub fn suspend(&mut self, file: FileId, suspension: Suspension) {
        self.suspensions.insert(file, suspension);
    }

    pub fn end_suspension(&mut self, file: FileId) {
        self.suspensions.remove(&file);
    }

    pub(super) fn forget_file(&mut self, file: FileId) {
        self.migrations.remove(&file);
        self.end_suspension(file);
    }

    pub(super) fn load_migrations(&mut self, rows: Vec<(FileId, Migration)>) {
        self.migrations.extend(rows);
    }

    pub(super) fn load_suspensions(&mut self, rows: Vec<(FileId, Suspension)>) {
        self.suspensions.extend(rows);
    }

    pub(super) fn write(self, sections: &mut Sections) {
        let migrations = of_map(self.migrations, ROWS, |file, row| (*file, row.clone()), Block::Migrations);
        sections.add(Order::Guests, migrations);
        sections.add(
            Order::Guests,
            of_map(self.suspensions, ROWS, |file, row| (*file, *row), Block::Suspensions),
        );
    }

    pub(super) fn verify(&self, namespace: &Namespace, report: &mut Report) {
        for file in self.migrations.keys() {
            require!(report, namespace.inode(*file).is_ok(), ROW_HAS_FILE, "file {file} in the migrations");
        }
        for (file, suspension) in &self.suspensions {
            let is_held = namespace.leases_of_file(*file).iter().any(|lease| lease.id == suspension.lease);
            require!(report, is_held, "a generation is suspended by a lease that exists", "file {file}");
        }
    }
}
