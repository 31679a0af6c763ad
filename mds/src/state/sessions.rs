//! Client sessions and leases: one writer or many readers per file.

use super::State;
use super::answer::{Effect, Refusal, refuse};
use super::data::{LeaseRecord, Session};
use base::cow::{CowMap, CowSet};
use shards::sabotage::{Sabotage, on};
use wire::cs_api::MOST_REVOKED;
use wire::mds_api::{ClientInfo, LeaseMode, MdsReply};
use wire::{ClientId, FileId, LeaseId, Status};

impl State {
    /// The session with this nonce; opened if there is none.
    pub(super) fn open_session(&mut self, host: &str, mount_point: &str, nonce: u64) -> ClientId {
        let same = self.data.sessions.iter().find(|(_, s)| s.nonce == nonce && s.host == host);
        if let Some((client, _)) = same {
            return *client;
        }
        let client = ClientId(self.data.counters.next_client);
        self.data.counters.next_client += 1;
        let session = Session {
            host: host.into(),
            mount_point: mount_point.into(),
            nonce,
            files: CowSet::new(),
            answers: CowMap::new(),
        };
        self.data.sessions.insert(client, session);
        client
    }

    pub(super) fn session_reply(&self, client: ClientId) -> MdsReply {
        let lease_timeout_ms = self.config_number(super::config::LEASE_TIMEOUT_MS) as u32;
        MdsReply::Session { client, lease_timeout_ms, taken_out: self.taken_out().into_iter().collect() }
    }

    /// Ends a session; with `revoke` its leases are revoked (it may still be writing somewhere).
    pub(super) fn end_session(&mut self, client: ClientId, revoke: bool, effects: &mut Vec<Effect>) {
        let Some(session) = self.data.sessions.remove(&client) else { return };
        self.forget_node_of(client);
        self.end_holdings(client, effects);
        let mut ended = Vec::new();
        for file in session.files {
            let Some(inode) = self.data.inodes.get_mut(file) else { continue };
            let gone: Vec<LeaseId> = inode.change_extras(|extras| {
                extras.leases.extract_if(.., |l| l.client == client).map(|l| l.id).collect()
            });
            gone.iter().for_each(|lease| self.lease_ended(*lease));
            ended.extend(gone.into_iter().map(|lease| (lease, client)));
            self.drop_if_unused(file, effects);
        }
        if revoke && !on(Sabotage::KeepSilentLeases) {
            self.note_revoked(ended, effects);
        }
        self.discard_abandoned(effects);
        effects.push(Effect::SessionEnded { client });
    }

    pub(super) fn note_revoked(&mut self, leases: Vec<(LeaseId, ClientId)>, effects: &mut Vec<Effect>) {
        if leases.is_empty() {
            return;
        }
        self.data.small.revoked.extend(&leases);
        let surplus = self.data.small.revoked.len().saturating_sub(MOST_REVOKED);
        self.data.small.revoked.drain(..surplus);
        effects.push(Effect::RevokeLeases { leases });
    }

    /// Grants a lease, or says who holds one that excludes it.
    pub(super) fn open(
        &mut self,
        client: ClientId,
        file: FileId,
        mode: LeaseMode,
    ) -> Result<LeaseId, Refusal> {
        self.open_or_reclaim(client, file, mode, false)
    }

    /// `is_reclaimed`: the client continues a write lease, and [`Self::check_reclaim`] has allowed that.
    pub(super) fn open_or_reclaim(
        &mut self,
        client: ClientId,
        file: FileId,
        mode: LeaseMode,
        is_reclaimed: bool,
    ) -> Result<LeaseId, Refusal> {
        if !self.data.sessions.contains_key(&client) {
            return refuse(Status::StaleHandle, format!("session {client} has ended"));
        }
        if mode == LeaseMode::Write {
            self.check_not_mirror_copy(file)?;
        }
        let leases = self.inode(file)?.leases();
        let is_revoked = |l: &&LeaseRecord| self.data.revoking.contains_key(&l.id);
        let mut conflicts = leases.iter().filter(|l| l.excludes(client, mode));
        // Leases that were not revoked are named first.
        let conflict = conflicts.clone().find(|l| !is_revoked(l)).or_else(|| conflicts.next());
        if let Some(lease) = conflict.filter(is_revoked) {
            let detail =
                format!("its lease was revoked, and client {} has yet to stop using it", lease.client);
            return refuse(Status::HolderAway, detail);
        }
        if let Some(lease) = conflict {
            return refuse(Status::FileBusy, self.describe_holder(lease));
        }
        if let Some(reserver) = self.reserved_against(client, file, mode) {
            return refuse(Status::FileBusy, self.describe_reservation(reserver));
        }
        let mine = leases.iter().find(|l| l.client == client && !is_revoked(l)).copied();
        let does = |l: &LeaseRecord| l.mode == LeaseMode::Write && !l.settled || mode == LeaseMode::Read;
        if let Some(mine) = mine.filter(does) {
            return Ok(mine.id);
        }
        if mode == LeaseMode::Write {
            self.note_writer(client, file, is_reclaimed || self.writes(client, file));
        }
        let id = LeaseId(self.data.counters.next_lease);
        self.data.counters.next_lease += 1;
        let inode = self.inode_mut(file)?;
        // The new lease replaces the client's old one: a weaker one that it upgrades, or one that was revoked.
        let replaced: Vec<LeaseId> = inode.change_extras(|extras| {
            let replaced = extras.leases.extract_if(.., |l| l.client == client).map(|l| l.id).collect();
            extras.leases.push(LeaseRecord { id, client, mode, settled: false });
            if mode == LeaseMode::Write {
                extras.reclaimed = LeaseId(0);
            }
            replaced
        });
        if mode == LeaseMode::Write {
            inode.last_writer = id;
        }
        replaced.iter().for_each(|lease| self.lease_ended(*lease));
        if let Some(session) = self.data.sessions.get_mut(&client) {
            session.files.insert(file);
        }
        Ok(id)
    }

    pub fn describe_holder(&self, lease: &LeaseRecord) -> String {
        let holder = self.data.sessions.get(&lease.client).map_or("a client", |s| &s.host);
        let how = if lease.mode == LeaseMode::Write { "writing" } else { "reading" };
        format!("open for {how} on {holder} (client {})", lease.client)
    }

    fn reserved_against(&self, client: ClientId, file: FileId, mode: LeaseMode) -> Option<ClientId> {
        self.reserved_by(file).filter(|reserver| *reserver != client && mode == LeaseMode::Write)
    }

    /// Clients whose leases or reservation keep this one from opening the file.
    pub fn holders_against(
        &self,
        client: ClientId,
        file: FileId,
        mode: LeaseMode,
    ) -> impl Iterator<Item = ClientId> {
        let holders = self.leases_of_file(file).iter().filter(move |l| l.excludes(client, mode));
        holders.map(|l| l.client).chain(self.reserved_against(client, file, mode))
    }

    /// Refuses a client that wants to resume writing after its session has ended if others have written since: the
    /// writes it repeats would overwrite theirs.
    pub(super) fn check_reclaim(&self, file: FileId, lease: LeaseId) -> Result<(), Refusal> {
        let inode = self.inode(file)?;
        let last = inode.last_writer;
        let was_himself = inode.extras.as_ref().is_some_and(|extras| extras.reclaimed == lease);
        if lease != LeaseId(0) && last > lease && !was_himself && !on(Sabotage::ReclaimAnyway) {
            return refuse(
                Status::LeaseLost,
                format!("file {file} was opened for writing (lease {last}) since"),
            );
        }
        Ok(())
    }

    pub(super) fn release(
        &mut self,
        client: ClientId,
        file: FileId,
        lease: LeaseId,
        effects: &mut Vec<Effect>,
    ) {
        let Some(inode) = self.data.inodes.get_mut(file) else { return };
        let before = inode.leases().len();
        inode.change_extras(|extras| extras.leases.retain(|l| !(l.id == lease && l.client == client)));
        if inode.leases().len() < before {
            self.data.revoking.remove(&lease);
            self.data.locks.remove(&lease);
            if inode.leases().is_empty() {
                effects.push(Effect::GivenBack { file });
            }
        }
        if inode.leases().iter().all(|l| l.client != client)
            && let Some(session) = self.data.sessions.get_mut(&client)
        {
            session.files.remove(&file);
        }
        self.drop_if_unused(file, effects);
    }

    /// Forgets what was kept about a lease that has ended.
    fn lease_ended(&mut self, lease: LeaseId) {
        self.data.revoking.remove(&lease);
        self.data.locks.remove(&lease);
    }

    /// Lets others read the file besides the holder of the lease, whose programs have this `lock` on it (flock).
    pub(super) fn share(
        &mut self,
        client: ClientId,
        file: FileId,
        lease: LeaseId,
        lock: Option<LeaseMode>,
    ) -> Result<MdsReply, Refusal> {
        if !self.holds(client, file, lease) {
            return refuse(Status::LeaseLost, format!("lease {lease} of file {file}"));
        }
        if let Some(holder) = self.locked_against(client, file, lock) {
            let host = self.data.sessions.get(&holder).map_or("a client", |s| &s.host);
            return refuse(Status::FileBusy, format!("locked on {host} (client {holder})"));
        }
        self.inode_mut(file)?.change_extras(|extras| {
            let mine = extras.leases.iter_mut().filter(|l| l.id == lease);
            mine.for_each(|l| l.mode = LeaseMode::Read);
        });
        match lock {
            Some(lock) => self.data.locks.insert(lease, lock),
            None => self.data.locks.remove(&lease),
        };
        Ok(MdsReply::Done)
    }

    /// The client whose lock on the file excludes this one.
    pub fn locked_against(
        &self,
        client: ClientId,
        file: FileId,
        lock: Option<LeaseMode>,
    ) -> Option<ClientId> {
        let lock = lock?;
        let excludes = |theirs: &LeaseMode| *theirs == LeaseMode::Write || lock == LeaseMode::Write;
        let mut others = self.leases_of_file(file).iter().filter(|l| l.client != client);
        others.find(|l| self.data.locks.get(&l.id).is_some_and(excludes)).map(|l| l.client)
    }

    /// Revokes all leases of a file. Others still can't open it until the holders have released them or lost their
    /// sessions, or until [`super::Internal::EndRevoked`]: no holder can take its lease for valid then.
    pub(super) fn revoke(&mut self, file: FileId, effects: &mut Vec<Effect>) -> Result<MdsReply, Refusal> {
        let all: Vec<_> = self.inode(file)?.leases().iter().map(|l| (l.id, l.client)).collect();
        let fresh = all.iter().filter(|(lease, _)| self.data.revoking.insert(*lease, file).is_none());
        let fresh: Vec<_> = fresh.copied().collect();
        self.note_revoked(fresh, effects);
        self.revoke_generation(file);
        let leases: Vec<LeaseId> = all.into_iter().map(|(lease, _)| lease).collect();
        Ok(self.revoke_stat(file, &leases))
    }

    /// Which of these leases of a file were revoked and still keep others away.
    pub(super) fn revoke_stat(&self, file: FileId, leases: &[LeaseId]) -> MdsReply {
        let keeps = |lease: &&LeaseId| self.data.revoking.get(*lease) == Some(&file);
        match leases.iter().filter(keeps).copied().collect::<Vec<_>>() {
            none if none.is_empty() => MdsReply::Done,
            leases => MdsReply::Revoking { leases },
        }
    }

    pub(super) fn end_revoked(&mut self, leases: &[LeaseId], effects: &mut Vec<Effect>) {
        for lease in leases {
            let Some(file) = self.data.revoking.get(lease).copied() else { continue };
            let holder = self.leases_of_file(file).iter().find(|l| l.id == *lease).map(|l| l.client);
            if let Some(holder) = holder {
                self.release(holder, file, *lease, effects);
            }
            self.data.revoking.remove(lease);
        }
    }

    /// Revoked leases that their holders may still take for valid.
    pub fn revoking(&self) -> impl Iterator<Item = LeaseId> + '_ {
        self.data.revoking.keys().copied()
    }

    pub fn session_exists(&self, client: ClientId) -> bool {
        self.data.sessions.contains_key(&client)
    }

    /// Whether the session is remembered to have had an answer to this request: a repetition gets it again.
    pub fn was_answered(&self, client: ClientId, request: u64) -> bool {
        self.data.sessions.get(&client).is_some_and(|session| session.answers.contains_key(&request))
    }

    /// The name of a client's host, if it has told one.
    pub fn host_of(&self, client: ClientId) -> Option<&str> {
        self.data.sessions.get(&client).map(|session| &*session.host).filter(|host| !host.is_empty())
    }

    pub fn clients(&self) -> Vec<ClientInfo> {
        let info = |(client, s): (&ClientId, &Session)| ClientInfo {
            client: *client,
            host: s.host.clone(),
            mount_point: s.mount_point.clone(),
            leases: s.files.len() as u32,
            load: None,
        };
        self.data.sessions.iter().map(info).collect()
    }

    pub fn leases_of_file(&self, file: FileId) -> &[LeaseRecord] {
        self.data.inodes.get(file).map_or(&[], |inode| inode.leases())
    }

    /// Recently revoked leases of a session, for KeepAlive.
    pub fn revoked_of(&self, client: ClientId) -> Vec<LeaseId> {
        self.data.small.revoked.iter().filter(|(_, c)| *c == client).map(|(l, _)| *l).collect()
    }

    /// All recently revoked leases, for CsReply::Registered.
    pub fn revoked(&self) -> Vec<LeaseId> {
        self.data.small.revoked.iter().map(|(l, _)| *l).collect()
    }
}
