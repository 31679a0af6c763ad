//! Writer generations, and reservations for a handover (docs/internals/ownership.md).
//!
//! Only files whose users have asked for a generation have a record. Generations are drawn from the counter of leases,
//! so removing a record advances the file's generation: no later one has the same number.
//!
//! Invariants:
//! - a record outlasts a new write lease only if that renews the writer's lease, or goes to the session that has
//!   reserved the file. Every other write lease, a rollback and a revocation remove it;
//! - while a session that exists has reserved a file, no other gets its write lease, and it is not rolled back.

use super::State;
use super::answer::{Effect, Refusal, refuse};
use super::stored::{self, As};
use rkyv::{Archive, Deserialize, Serialize};
use shards::sabotage::{Sabotage, on};
use wire::mds_api::{FileKind, Generation, LeaseMode, MdsReply, OwnerAction, OwnerClaim, Ownership};
use wire::{ClientId, FileId, LeaseId, Status};

#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct OwnerOp {
    pub file: FileId,
    #[rkyv(with = As<stored::OwnerAction>)]
    pub action: OwnerAction,
}

#[derive(Clone, Copy, PartialEq, Debug, Archive, Serialize, Deserialize)]
pub(super) struct OwnerRecord {
    pub first: Generation,
    pub current: Generation,
    /// It counts only while this session exists.
    pub reserved_by: Option<ClientId>,
}

impl State {
    pub(super) fn ownership(&self, file: FileId) -> Result<Ownership, Refusal> {
        let inode = self.inode(file)?;
        if inode.kind() != FileKind::File {
            return refuse(Status::InvalidArgument, format!("{file} is not a file"));
        }
        let (first, current) = self.data.owners.get(&file).map(|r| (r.first, r.current)).unwrap_or_default();
        Ok(Ownership { first, current, written_by: self.data_version(inode.last_writer) })
    }

    pub fn reserved_by(&self, file: FileId) -> Option<ClientId> {
        self.data.owners.get(&file)?.reserved_by.filter(|client| self.session_exists(*client))
    }

    /// A reserved file at or below `top`.
    pub(super) fn reserved_within(&self, top: FileId) -> Option<(FileId, ClientId)> {
        let mut reserved = self.data.owners.keys().filter_map(|file| Some((*file, self.reserved_by(*file)?)));
        reserved.find(|(file, _)| self.is_live_within(*file, top))
    }

    pub(super) fn describe_reservation(&self, client: ClientId) -> String {
        let host = self.host_of(client).unwrap_or("a host");
        format!("reserved on {host} (client {client}) for a guest that migrates or whose server restarts")
    }

    /// Refuses a claim for which it is of no use to ask the holder of the lease.
    pub fn check_claim(&self, client: ClientId, file: FileId, claim: OwnerClaim) -> Result<(), Refusal> {
        if !claim.is_valid(&self.ownership(file)?) {
            return refuse(
                Status::LeaseLost,
                "another writer, a rollback or a revocation has come in between",
            );
        }
        match self.write_locked_by(client, file).filter(|_| !on(Sabotage::TakeFromPausedGuest)) {
            Some(holder) => {
                let host = self.host_of(holder).unwrap_or("a client");
                refuse(Status::Busy, format!("locked for writing on {host} (client {holder})"))
            }
            None => Ok(()),
        }
    }

    pub(super) fn owner_op(
        &mut self,
        client: ClientId,
        &OwnerOp { file, action }: &OwnerOp,
        effects: &mut Vec<Effect>,
    ) -> Result<MdsReply, Refusal> {
        if !self.session_exists(client) {
            return refuse(Status::StaleHandle, format!("session {client} has ended"));
        }
        self.ownership(file)?;
        match action {
            OwnerAction::Get => {}
            OwnerAction::Join => _ = self.owner_record(file),
            OwnerAction::Take(claim) => self.take_file(client, file, claim, effects)?,
            OwnerAction::Confirm { .. } | OwnerAction::Offer if !self.writes(client, file) => {
                return refuse(Status::LeaseLost, format!("the write lease of file {file}"));
            }
            OwnerAction::Confirm { advance } => {
                self.owner_record(file).reserved_by = None;
                if advance && !on(Sabotage::HandoverKeepsGeneration) {
                    self.owner_record(file).current = self.next_generation();
                }
            }
            OwnerAction::Offer => self.owner_record(file).reserved_by = Some(client),
            OwnerAction::Withdraw if self.reserved_by(file) == Some(client) => {
                self.owner_record(file).reserved_by = None;
                effects.push(Effect::GivenBack { file });
            }
            OwnerAction::Withdraw => {}
        }
        self.ownership(file).map(MdsReply::Ownership)
    }

    fn take_file(
        &mut self,
        client: ClientId,
        file: FileId,
        claim: OwnerClaim,
        effects: &mut Vec<Effect>,
    ) -> Result<(), Refusal> {
        self.check_claim(client, file, claim)?;
        let writer = self.leases_of_file(file).iter().find(|lease| lease.excludes(client, LeaseMode::Read));
        match (writer.copied(), claim) {
            (None, _) => {}
            (Some(lease), OwnerClaim::Restarted(_)) => {
                self.release(lease.client, file, lease.id, effects);
                self.note_revoked(vec![(lease.id, lease.client)], effects);
            }
            (Some(lease), _) => return refuse(Status::FileBusy, self.describe_holder(&lease)),
        }
        self.owner_record(file).reserved_by = Some(client);
        Ok(())
    }

    fn next_generation(&mut self) -> Generation {
        self.data.counters.next_lease += 1;
        Generation(self.data.counters.next_lease - 1)
    }

    /// Creates the record unless it exists.
    fn owner_record(&mut self, file: FileId) -> &mut OwnerRecord {
        if !self.data.owners.contains_key(&file) {
            let first = self.next_generation();
            self.data.owners.insert(file, OwnerRecord { first, current: first, reserved_by: None });
        }
        self.data.owners.get_mut(&file).expect("inserted above")
    }

    /// A session gets a new write lease. `is_renewal`: no other writer has had one since its last.
    pub(super) fn note_writer(&mut self, client: ClientId, file: FileId, is_renewal: bool) {
        match self.reserved_by(file) {
            Some(reserver) => {
                assert_eq!(reserver, client, "file {file} is reserved for another session");
                self.owner_record(file).reserved_by = None;
            }
            None if is_renewal || on(Sabotage::WriterKeepsGeneration) => {}
            None => self.end_generation(file),
        }
    }

    pub(super) fn end_generation(&mut self, file: FileId) {
        self.data.owners.remove(&file);
    }

    /// Fences the owner of a file whose leases are revoked. Its session may have ended, and it must not reclaim its lease.
    pub(super) fn revoke_generation(&mut self, file: FileId) {
        if self.data.owners.remove(&file).is_some() {
            let version = LeaseId(self.next_generation().0);
            let inode = self.data.inodes.get_mut(file).expect("a record goes with its inode");
            inode.last_writer = version;
            inode.change_extras(|extras| extras.reclaimed = LeaseId(0));
        }
    }
}
