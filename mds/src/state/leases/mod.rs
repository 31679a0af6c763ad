//! Client sessions, and what they hold: leases, locks and reservations.
//!
//! A lease is stored in the inode of its file, where the format has it. Only this part changes it there.
//!
//! Invariants:
//! - a file has one writer or many readers, and a session one lease on it at most;
//! - a session lists exactly the files on which it has a lease;
//! - a client that ends leaves no lease, lock or holding.

mod attachments;
mod claimants;
mod fences;
mod holdings;
mod rows;
mod tool_answers;
mod verify;

pub use claimants::Standby;
pub(super) use claimants::{Announcement, Migration, Suspension};
pub use fences::{Fence, Fences};
pub(super) use holdings::Holder;
pub use holdings::Obstacle;
pub(super) use rows::{SessionRow, from_head, load, write};
pub(super) use tool_answers::ToolAnswers;
pub(super) use verify::verify;

use crate::state::answer::{Effect, Refusal, refuse};
use crate::state::format::stored;
use crate::state::format::stored::Stored;
use crate::state::namespace::{Inode, LeaseRecord, Namespace};
use crate::state::table::pop_first;
use attachments::Attachments;
use base::cow::{CowMap, CowSet};
use claimants::Claimants;
use holdings::Holdings;
use rkyv::{Archive, Deserialize, Serialize};
use shards::mutant::{Mutant, on};
use wire::cs_api::MOST_REVOKED;
use wire::mds_api::{ClientInfo, Generation, LeaseMode, MOST_ANSWERS, MdsReply};
use wire::{ClientId, FileId, LeaseId, Status};

#[derive(Clone)]
pub(in crate::state) struct Session {
    host: String,
    mount_point: String,
    nonce: u64,
    /// Files this client has leases on.
    files: CowSet<FileId>,
    /// Answers to its last mutations, by request.
    answers: CowMap<u64, Answer>,
}

/// A remembered answer.
#[derive(Clone, Archive, Serialize, Deserialize)]
pub(in crate::state) enum Answer {
    Wire(stored::Reply),
    /// Maps of chunks. A repeated request gets those that the file has by then.
    Maps,
}

impl Answer {
    pub fn of(reply: &MdsReply) -> Answer {
        Answer::Wire(stored::Reply::store(reply))
    }
}

#[derive(Clone, Copy, PartialEq, Debug, Archive, Serialize, Deserialize)]
pub(in crate::state) struct OwnerRecord {
    pub first: Generation,
    pub current: Generation,
    /// It counts only while this session exists.
    pub reserved_by: Option<ClientId>,
}

#[derive(Clone, Default)]
pub struct Leases {
    sessions: CowMap<ClientId, Session>,
    next_client: u64,
    fences: Fences,
    /// Versions of files and writer generations are drawn from this counter too.
    next_lease: u64,
    /// Revoked leases that their holders may still take for valid: they exclude others like valid ones.
    revoking: CowMap<LeaseId, FileId>,
    /// The newest revoked leases, oldest first.
    revoked: Vec<(LeaseId, ClientId)>,
    /// Files that programs have locked (flock), by the lease of their host: `Write` stands for exclusive locks.
    locks: CowMap<LeaseId, LeaseMode>,
    /// The files that have a writer generation.
    owners: CowMap<FileId, OwnerRecord>,
    claimants: Claimants,
    attachments: Attachments,
    holdings: Holdings,
    tool_answers: ToolAnswers,
}

impl Leases {
    pub fn holdings(&self) -> &Holdings {
        &self.holdings
    }

    pub(in crate::state) fn holdings_mut(&mut self) -> &mut Holdings {
        &mut self.holdings
    }

    pub fn attachments(&self) -> &Attachments {
        &self.attachments
    }

    pub(in crate::state) fn attachments_mut(&mut self) -> &mut Attachments {
        &mut self.attachments
    }

    pub(in crate::state) fn claimants(&self) -> &Claimants {
        &self.claimants
    }

    pub(in crate::state) fn claimants_mut(&mut self) -> &mut Claimants {
        &mut self.claimants
    }

    pub fn tool_answers(&self) -> &ToolAnswers {
        &self.tool_answers
    }

    pub(in crate::state) fn tool_answers_mut(&mut self) -> &mut ToolAnswers {
        &mut self.tool_answers
    }

    pub fn fences(&self) -> &Fences {
        &self.fences
    }

    pub(in crate::state) fn fences_mut(&mut self) -> &mut Fences {
        &mut self.fences
    }

    /// Refuses a session whose host is being fenced.
    pub fn check_not_fenced(&self, client: ClientId) -> Result<(), Refusal> {
        self.host_of(client).map_or(Ok(()), |host| self.fences.check(host))
    }

    pub(in crate::state) fn sessions_on(&self, host: &str) -> Vec<ClientId> {
        let there = self.sessions.iter().filter(|(_, session)| session.host.eq_ignore_ascii_case(host));
        there.map(|(client, _)| *client).collect()
    }

    pub fn session_exists(&self, client: ClientId) -> bool {
        self.sessions.contains_key(&client)
    }

    pub(in crate::state) fn check_session(&self, client: ClientId) -> Result<(), Refusal> {
        match self.session_exists(client) {
            true => Ok(()),
            false => refuse(Status::StaleHandle, format!("session {client} has ended")),
        }
    }

    pub(in crate::state) fn session_ids(&self) -> impl Iterator<Item = ClientId> {
        self.sessions.keys().copied()
    }

    /// The files and directories on which a session has a lease.
    pub(in crate::state) fn leased_by(&self, client: ClientId) -> impl Iterator<Item = FileId> {
        self.sessions.get(&client).into_iter().flat_map(|session| session.files.iter().copied())
    }

    /// The same for all sessions.
    pub(in crate::state) fn leased(&self) -> impl Iterator<Item = (ClientId, FileId)> {
        self.sessions.iter().flat_map(|(client, session)| session.files.iter().map(|file| (*client, *file)))
    }

    /// The number of [`Leases::leased`].
    pub(in crate::state) fn leased_count(&self) -> usize {
        self.sessions.values().map(|session| session.files.len()).sum()
    }

    pub(in crate::state) fn remembered_answer(&self, client: ClientId, request: u64) -> Option<&Answer> {
        self.sessions.get(&client)?.answers.get(&request)
    }

    /// The host as the session has given it, which may be empty.
    pub(in crate::state) fn given_host(&self, client: ClientId) -> Option<&str> {
        self.sessions.get(&client).map(|session| &*session.host)
    }

    /// Whether there was such a session once, or it is that of commands, which have none.
    pub fn session_is_over(&self, client: ClientId) -> bool {
        client.0 < self.next_client && !self.session_exists(client)
    }

    /// Whether the session is remembered to have had an answer to this request: a repetition gets it again.
    pub fn was_answered(&self, client: ClientId, request: u64) -> bool {
        self.sessions.get(&client).is_some_and(|session| session.answers.contains_key(&request))
    }

    /// That answer, unless it was maps of chunks, which are made anew.
    pub fn answer_to(&self, client: ClientId, request: u64) -> Option<MdsReply> {
        match self.remembered_answer(client, request)? {
            Answer::Wire(reply) => Some(reply.clone().load()),
            Answer::Maps => None,
        }
    }

    /// The name of a client's host, if it has told one.
    pub fn host_of(&self, client: ClientId) -> Option<&str> {
        self.sessions.get(&client).map(|session| &*session.host).filter(|host| !host.is_empty())
    }

    /// A session's mount point, or the name of its program.
    pub fn program_of(&self, client: ClientId) -> Option<&str> {
        self.sessions.get(&client).map(|session| &*session.mount_point)
    }

    /// Whether the session is that of a daemon which has the file attached for writing.
    pub(in crate::state) fn has_attached(&self, client: ClientId, file: FileId) -> bool {
        self.sessions.get(&client).is_some_and(|session| {
            let mut writers = self.attachments.of(file).iter().filter(|record| !record.is_read_only);
            writers.any(|record| record.host == session.host && record.daemon == session.mount_point)
        })
    }

    pub fn clients(&self) -> Vec<ClientInfo> {
        let info = |(client, s): (&ClientId, &Session)| ClientInfo {
            client: *client,
            host: s.host.clone(),
            mount_point: s.mount_point.clone(),
            leases: s.files.len() as u32,
            load: None,
        };
        self.sessions.iter().map(info).collect()
    }

    pub fn describe_holder(&self, lease: &LeaseRecord) -> String {
        let holder = self.sessions.get(&lease.client).map_or("a client", |s| &s.host);
        let how = if lease.mode == LeaseMode::Write { "writing" } else { "reading" };
        format!("open for {how} on {holder} (client {})", lease.client)
    }

    pub(in crate::state) fn describe_reservation(&self, client: ClientId) -> String {
        let host = self.host_of(client).unwrap_or("a host");
        format!("reserved on {host} (client {client}) for a guest that migrates or whose server restarts")
    }

    /// The id that the next lease gets.
    pub(in crate::state) fn next_id(&self) -> LeaseId {
        LeaseId(self.next_lease)
    }

    /// The file of a lease that was revoked, and has not ended yet.
    pub(in crate::state) fn file_of_revoked(&self, lease: LeaseId) -> Option<FileId> {
        self.revoking.get(&lease).copied()
    }

    pub(in crate::state) fn is_revoking(&self, lease: LeaseId) -> bool {
        self.revoking.contains_key(&lease)
    }

    /// Revoked leases that their holders may still take for valid.
    pub fn revoking(&self) -> impl Iterator<Item = LeaseId> + '_ {
        self.revoking.keys().copied()
    }

    /// All recently revoked leases, for CsReply::Registered.
    pub fn revoked(&self) -> Vec<LeaseId> {
        self.revoked.iter().map(|(l, _)| *l).collect()
    }

    /// Recently revoked leases whose sessions have ended. Those that a successor has replaced belong to no session.
    pub fn revoked_of_ended_sessions(&self) -> impl Iterator<Item = LeaseId> + '_ {
        let has_ended = |client: ClientId| client != ClientId(0) && !self.session_exists(client);
        self.revoked.iter().filter(move |(_, client)| has_ended(*client)).map(|(lease, _)| *lease)
    }

    /// Recently revoked leases of a session, for KeepAlive.
    pub fn revoked_of(&self, client: ClientId) -> Vec<LeaseId> {
        self.revoked.iter().filter(|(_, c)| *c == client).map(|(l, _)| *l).collect()
    }

    /// Which of these leases of a file were revoked and still keep others away.
    pub(in crate::state) fn revoke_stat(&self, file: FileId, leases: &[LeaseId]) -> MdsReply {
        let keeps = |lease: &&LeaseId| self.revoking.get(*lease) == Some(&file);
        match leases.iter().filter(keeps).copied().collect::<Vec<_>>() {
            none if none.is_empty() => MdsReply::Done,
            leases => MdsReply::Revoking { leases },
        }
    }

    pub(in crate::state) fn holds(
        &self,
        namespace: &Namespace,
        client: ClientId,
        file: FileId,
        lease: LeaseId,
    ) -> bool {
        let is_his = |i: &Inode| i.leases().iter().any(|l| l.id == lease && l.client == client);
        !self.revoking.contains_key(&lease) && namespace.get(file).is_some_and(is_his)
    }

    pub(in crate::state) fn check_holds(
        &self,
        namespace: &Namespace,
        client: ClientId,
        file: FileId,
        lease: LeaseId,
    ) -> Result<(), Refusal> {
        match self.holds(namespace, client, file, lease) {
            true => Ok(()),
            false => refuse(Status::LeaseLost, format!("lease {lease} of file {file}")),
        }
    }

    /// Whether a client holds the write lease of a file.
    pub(in crate::state) fn writes(&self, namespace: &Namespace, client: ClientId, file: FileId) -> bool {
        namespace
            .leases_of_file(file)
            .iter()
            .any(|l| l.mode == LeaseMode::Write && self.holds(namespace, client, file, l.id))
    }

    /// Clients whose leases or reservation keep this one from opening the file.
    pub fn holders_against(
        &self,
        namespace: &Namespace,
        client: ClientId,
        file: FileId,
        mode: LeaseMode,
    ) -> impl Iterator<Item = ClientId> {
        let holders = namespace.leases_of_file(file).iter().filter(move |l| l.excludes(client, mode));
        holders.map(|l| l.client).chain(self.reserved_against(client, file, mode))
    }

    /// The client whose lock on the file excludes this one.
    pub fn locked_against(
        &self,
        namespace: &Namespace,
        client: ClientId,
        file: FileId,
        lock: Option<LeaseMode>,
    ) -> Option<ClientId> {
        let lock = lock?;
        let excludes = |theirs: &LeaseMode| *theirs == LeaseMode::Write || lock == LeaseMode::Write;
        let mut others = namespace.leases_of_file(file).iter().filter(|l| l.client != client);
        others.find(|l| self.locks.get(&l.id).is_some_and(excludes)).map(|l| l.client)
    }

    pub(in crate::state) fn generations_of(&self, file: FileId) -> Option<OwnerRecord> {
        self.owners.get(&file).copied()
    }

    pub(in crate::state) fn files_with_generations(&self) -> impl Iterator<Item = FileId> {
        self.owners.keys().copied()
    }

    pub fn reserved_by(&self, file: FileId) -> Option<ClientId> {
        self.owners.get(&file)?.reserved_by.filter(|client| self.session_exists(*client))
    }

    pub(in crate::state) fn reserved_against(
        &self,
        client: ClientId,
        file: FileId,
        mode: LeaseMode,
    ) -> Option<ClientId> {
        self.reserved_by(file).filter(|reserver| *reserver != client && mode == LeaseMode::Write)
    }

    /// The session with this nonce; opened if there is none.
    pub(in crate::state) fn open_session(
        &mut self,
        host: &str,
        mount_point: &str,
        nonce: u64,
    ) -> Result<ClientId, Refusal> {
        self.fences.check_new_session(host)?;
        let same = self.sessions.iter().find(|(_, s)| s.nonce == nonce && s.host == host);
        if let Some((client, _)) = same {
            return Ok(*client);
        }
        let client = ClientId(self.next_client);
        self.next_client += 1;
        let session = Session {
            host: host.into(),
            mount_point: mount_point.into(),
            nonce,
            files: CowSet::new(),
            answers: CowMap::new(),
        };
        self.sessions.insert(client, session);
        Ok(client)
    }

    /// Returns the files on which the session has a lease. The caller ends these, and its holdings.
    pub(in crate::state) fn remove_session(&mut self, client: ClientId) -> Option<CowSet<FileId>> {
        self.sessions.remove(&client).map(|session| session.files)
    }

    pub(in crate::state) fn remember_answer(&mut self, client: ClientId, request: u64, answer: Answer) {
        let Some(session) = self.sessions.get_mut(&client) else { return };
        session.answers.insert(request, answer);
        if session.answers.len() > MOST_ANSWERS {
            pop_first(&mut session.answers);
        }
    }

    /// A request whose first entry has succeeded was refused by a later step.
    pub(in crate::state) fn revise_answer(&mut self, client: ClientId, request: u64, refusal: &Refusal) {
        if client == ClientId(0) {
            self.tool_answers.forget(request);
        } else if self.was_answered(client, request) {
            self.remember_answer(client, request, Answer::of(&refusal.clone().into()));
        }
    }

    /// A number above all leases, versions and generations so far.
    pub(in crate::state) fn take_id(&mut self) -> LeaseId {
        self.next_lease += 1;
        LeaseId(self.next_lease - 1)
    }

    pub(in crate::state) fn skip_ids_below(&mut self, first: u64) {
        self.next_client = self.next_client.max(first);
        self.next_lease = self.next_lease.max(first);
    }

    /// Grants a lease that nobody excludes. It replaces the client's old one: a weaker one, or one that was revoked.
    pub(in crate::state) fn grant(
        &mut self,
        namespace: &mut Namespace,
        client: ClientId,
        file: FileId,
        mode: LeaseMode,
    ) -> Result<LeaseId, Refusal> {
        let id = self.take_id();
        self.end_lease(namespace, client, file);
        let inode = namespace.inode_mut(file)?;
        inode.change_extras(|extras| extras.leases.push(LeaseRecord { id, client, mode, settled: false }));
        if mode == LeaseMode::Write {
            inode.set_version(id);
        }
        if let Some(session) = self.sessions.get_mut(&client) {
            session.files.insert(file);
        }
        Ok(id)
    }

    /// Ends the client's lease on a file, with all that is kept about it. Returns the lease, if there was one.
    pub(in crate::state) fn end_lease(
        &mut self,
        namespace: &mut Namespace,
        client: ClientId,
        file: FileId,
    ) -> Option<LeaseId> {
        let id = namespace.leases_of_file(file).iter().find(|lease| lease.client == client)?.id;
        namespace.get_mut(file)?.change_extras(|extras| extras.leases.retain(|lease| lease.id != id));
        self.revoking.remove(&id);
        self.locks.remove(&id);
        if self.claimants.suspension(file).is_some_and(|suspension| suspension.lease == id) {
            self.claimants.end_suspension(file);
        }
        if let Some(session) =
            self.sessions.get_mut(&client).filter(|_| !on(Mutant::ClosedFileStaysInSession))
        {
            session.files.remove(&file);
        }
        Some(id)
    }

    /// The holder of a write lease writes no more under it.
    pub(in crate::state) fn set_settled(
        &mut self,
        namespace: &mut Namespace,
        file: FileId,
        lease: LeaseId,
    ) -> Result<(), Refusal> {
        namespace.inode_mut(file)?.change_extras(|extras| {
            extras.leases.iter_mut().filter(|held| held.id == lease).for_each(|held| held.settled = true);
        });
        Ok(())
    }

    /// Lets others read the file besides the holder of the lease, whose programs have this `lock` on it (flock).
    pub(in crate::state) fn share(
        &mut self,
        namespace: &mut Namespace,
        client: ClientId,
        file: FileId,
        lease: LeaseId,
        lock: Option<LeaseMode>,
    ) -> Result<MdsReply, Refusal> {
        self.check_holds(namespace, client, file, lease)?;
        if let Some(holder) = self.locked_against(namespace, client, file, lock) {
            let host = self.sessions.get(&holder).map_or("a client", |s| &s.host);
            return refuse(Status::FileBusy, format!("locked on {host} (client {holder})"));
        }
        namespace.inode_mut(file)?.change_extras(|extras| {
            let mine = extras.leases.iter_mut().filter(|l| l.id == lease);
            mine.for_each(|l| l.mode = LeaseMode::Read);
        });
        match lock {
            Some(lock) => self.locks.insert(lease, lock),
            None => self.locks.remove(&lease),
        };
        Ok(MdsReply::Done)
    }

    /// Revokes leases, each given with its file. They exclude others until they end.
    pub(in crate::state) fn begin_revoking(
        &mut self,
        held: impl IntoIterator<Item = (FileId, LeaseRecord)>,
        effects: &mut Vec<Effect>,
    ) {
        let fresh = held.into_iter().filter(|(file, lease)| self.revoking.insert(lease.id, *file).is_none());
        let fresh = fresh.map(|(_, lease)| (lease.id, lease.client)).collect();
        self.note_revoked(fresh, effects);
    }

    pub(in crate::state) fn note_revoked(
        &mut self,
        leases: Vec<(LeaseId, ClientId)>,
        effects: &mut Vec<Effect>,
    ) {
        if leases.is_empty() {
            return;
        }
        self.revoked.extend(&leases);
        let surplus = self.revoked.len().saturating_sub(MOST_REVOKED);
        self.revoked.drain(..surplus);
        effects.push(Effect::RevokeLeases { leases });
    }

    /// Gives the file a writer generation unless it has one.
    pub(in crate::state) fn begin_generation(&mut self, file: FileId) -> OwnerRecord {
        self.generations_of(file).unwrap_or_else(|| {
            let first = Generation(self.take_id().0);
            let record = OwnerRecord { first, current: first, reserved_by: None };
            self.owners.insert(file, record);
            record
        })
    }

    pub(in crate::state) fn advance_generation(&mut self, file: FileId) {
        let record = self.begin_generation(file);
        let current = Generation(self.take_id().0);
        self.owners.insert(file, OwnerRecord { current, ..record });
    }

    pub(in crate::state) fn set_reservation(&mut self, file: FileId, reserved_by: Option<ClientId>) {
        let record = self.begin_generation(file);
        self.owners.insert(file, OwnerRecord { reserved_by, ..record });
    }

    pub(in crate::state) fn end_generation(&mut self, file: FileId) {
        self.owners.remove(&file);
        self.claimants.forget_file(file);
    }

    pub(in crate::state) fn resume_generation(
        &mut self,
        file: FileId,
        Suspension { first, current, .. }: Suspension,
    ) {
        self.end_generation(file);
        self.owners.insert(file, OwnerRecord { first, current, reserved_by: None });
    }

    /// The file is being deleted.
    pub(in crate::state) fn forget_file(&mut self, file: FileId) {
        self.end_generation(file);
        self.attachments.forget_file(file);
    }

    pub(in crate::state) fn end_all_generations(&mut self) {
        self.owners.clear();
        self.claimants = Claimants::default();
    }
}
