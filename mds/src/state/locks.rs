//! Locks on ranges of bytes, and files that hosts keep open without a lease: each session's [`Holding`] of a file.
//!
//! Invariants:
//! - no two sessions have locks or delegations that exclude each other;
//! - a holding belongs to a session that exists, and ends with it;
//! - a file of which a session has a holding exists, with or without a name.

use super::State;
use super::answer::{Effect, Refusal, refuse};
use super::stored::{self, As};
use rkyv::{Archive, Deserialize, Serialize};
use shards::sabotage::{Sabotage, on};
use wire::mds_api::{FileKind, Holding, LockKind, LockRequest, MAX_LOCKS, MdsReply, RangeLock};
use wire::{ClientId, FileId, NodeId, ROOT, Status};

#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub enum LockOp {
    Set {
        file: FileId,
        #[rkyv(with = As<stored::Holding>)]
        holding: Holding,
    },
    Drop {
        file: FileId,
    },
}

impl LockOp {
    pub(super) fn file(&self) -> FileId {
        let (LockOp::Set { file, .. } | LockOp::Drop { file }) = self;
        *file
    }

    /// The session and the operation of a request that changes the state.
    pub(super) fn from_request(request: LockRequest) -> Option<(ClientId, LockOp)> {
        match request {
            LockRequest::Set { client, file, holding } => Some((client, LockOp::Set { file, holding })),
            LockRequest::Drop { client, file } => Some((client, LockOp::Drop { file })),
            LockRequest::Test { .. } => None,
        }
    }
}

#[derive(Clone, PartialEq, Debug, Archive, Serialize, Deserialize)]
pub(super) struct Holder {
    pub client: ClientId,
    #[rkyv(with = As<stored::Holding>)]
    pub holding: Holding,
}

/// What keeps a host from a lock.
#[derive(PartialEq, Debug)]
pub enum Obstacle {
    Lock(ClientId, RangeLock),
    /// Only these hosts know whether they have such a lock.
    Delegations(Vec<ClientId>),
}

impl State {
    fn holders(&self, file: FileId) -> &[Holder] {
        self.data.holders.get(&file).map_or(&[], Vec::as_slice)
    }

    pub fn has_holding(&self, client: ClientId, file: FileId) -> bool {
        self.holders(file).iter().any(|holder| holder.client == client)
    }

    pub fn has_lock_delegation(&self, client: ClientId, file: FileId) -> bool {
        let mut holders = self.holders(file).iter();
        holders.any(|holder| holder.client == client && matches!(holder.holding, Holding::Delegation(_)))
    }

    /// Another session that is known to have a write lock in the file.
    pub(super) fn write_locked_by(&self, client: ClientId, file: FileId) -> Option<ClientId> {
        let writes = |holder: &&Holder| match &holder.holding {
            Holding::Locks(locks) => holder.client != client && locks.iter().any(RangeLock::is_write_lock),
            Holding::Delegation(_) => false,
        };
        self.holders(file).iter().find(writes).map(|holder| holder.client)
    }

    /// Whether a session of this node keeps the file.
    pub(super) fn is_kept_by(&self, file: FileId, node: NodeId) -> bool {
        self.holders(file).iter().any(|holder| self.node_of_session(holder.client) == Some(node))
    }

    /// What other sessions have that excludes one of these locks.
    pub fn obstacle(&self, client: ClientId, file: FileId, wanted: &[RangeLock]) -> Option<Obstacle> {
        let mut delegates = Vec::new();
        for holder in self.holders(file).iter().filter(|holder| holder.client != client) {
            match &holder.holding {
                Holding::Locks(locks) => {
                    if let Some(lock) = locks.iter().find(|lock| wanted.iter().any(|w| w.excludes(lock))) {
                        return Some(Obstacle::Lock(holder.client, *lock));
                    }
                }
                Holding::Delegation(_) if on(Sabotage::IgnoreLockDelegations) => {}
                Holding::Delegation(kind) => {
                    if wanted.iter().any(|wanted| wanted.kind.excludes(*kind)) {
                        delegates.push(holder.client);
                    }
                }
            }
        }
        (!delegates.is_empty()).then_some(Obstacle::Delegations(delegates))
    }

    fn refusal_for(&self, obstacle: &Obstacle) -> Refusal {
        let (status, holder) = match obstacle {
            Obstacle::Lock(holder, _) => (Status::FileBusy, *holder),
            Obstacle::Delegations(holders) => (Status::HolderAway, holders[0]),
        };
        let host = self.host_of(holder).unwrap_or("a client");
        Refusal { status, detail: format!("locked on {host} (client {holder})") }
    }

    /// Refuses a holding that the session can't have.
    pub fn may_hold(&self, client: ClientId, file: FileId, holding: &Holding) -> Result<(), Refusal> {
        if self.inode(file)?.kind() != FileKind::File {
            return refuse(Status::InvalidArgument, format!("{file} is not a file"));
        }
        match holding {
            Holding::Locks(locks) if locks.len() > MAX_LOCKS || !locks.iter().all(RangeLock::is_valid) => {
                refuse(Status::InvalidArgument, format!("at most {MAX_LOCKS} valid ranges can be locked"))
            }
            Holding::Locks(locks) => {
                self.obstacle(client, file, locks).map_or(Ok(()), |obstacle| Err(self.refusal_for(&obstacle)))
            }
            Holding::Delegation(kind) => {
                let excludes = |theirs: LockKind| theirs.excludes(*kind);
                let mut others = self.holders(file).iter().filter(|holder| holder.client != client);
                match others.any(|holder| holder.holding.strongest().is_some_and(excludes)) {
                    true => refuse(Status::FileBusy, "another host has locks in the file"),
                    false => Ok(()),
                }
            }
        }
    }

    pub(super) fn lock_op(
        &mut self,
        client: ClientId,
        op: &LockOp,
        effects: &mut Vec<Effect>,
    ) -> Result<MdsReply, Refusal> {
        if !self.session_exists(client) {
            return refuse(Status::StaleHandle, format!("session {client} has ended"));
        }
        match op {
            LockOp::Set { file, holding } => {
                self.may_hold(client, *file, holding)?;
                self.put_holding(client, *file, Some(holding.clone()), effects);
            }
            LockOp::Drop { file } => self.put_holding(client, *file, None, effects),
        }
        Ok(MdsReply::Done)
    }

    fn put_holding(
        &mut self,
        client: ClientId,
        file: FileId,
        new: Option<Holding>,
        effects: &mut Vec<Effect>,
    ) {
        let mut holders = self.data.holders.remove(&file).unwrap_or_default();
        let was_delegated = |holder: &Holder| matches!(holder.holding, Holding::Delegation(_));
        if let Some(at) = holders.iter().position(|holder| holder.client == client)
            && was_delegated(&holders.remove(at))
        {
            effects.push(Effect::GivenBack { file });
        }
        match new {
            Some(_) => self.data.held_files.insert((client, file)),
            None => self.data.held_files.remove(&(client, file)),
        };
        holders.extend(new.map(|holding| Holder { client, holding }));
        match holders.is_empty() {
            true => self.drop_if_unused(file, effects),
            false => drop(self.data.holders.insert(file, holders)),
        }
    }

    /// The session has ended.
    pub(super) fn end_holdings(&mut self, client: ClientId, effects: &mut Vec<Effect>) {
        let held = self.data.held_files.range((client, FileId(0))..=(client, FileId(u64::MAX)));
        let files: Vec<FileId> = held.map(|(_, file)| *file).collect();
        for file in files {
            self.put_holding(client, file, None, effects);
        }
    }

    /// Ends the holdings of files that have left their nodes' subtrees, of one file or of all. Otherwise such a node would
    /// see the file again once it is removed.
    pub(super) fn end_holdings_out_of_reach(&mut self, only: Option<FileId>, effects: &mut Vec<Effect>) {
        let files = only.map_or(FileId(0)..=FileId(u64::MAX), |file| file..=file);
        let mut ended = Vec::new();
        for (file, holders) in self.data.holders.range(files) {
            let is_named = self.inode(*file).is_ok_and(|inode| inode.is_named(*file));
            for Holder { client, .. } in holders.iter().filter(|_| is_named) {
                let root = self.node_of_session(*client).map_or(ROOT, |node| self.rights_of(node).root);
                if root != ROOT && !self.lies_in(*file, root) {
                    ended.push((*client, *file));
                }
            }
        }
        ended.into_iter().for_each(|(client, file)| self.put_holding(client, file, None, effects));
    }

    /// Answers the requests that change nothing.
    pub(super) fn lock_query(&self, request: &LockRequest) -> Result<MdsReply, Refusal> {
        match *request {
            LockRequest::Test { client, file, lock } => match self.obstacle(client, file, &[lock]) {
                None => Ok(MdsReply::Locks(Vec::new())),
                Some(Obstacle::Lock(_, theirs)) => {
                    let theirs = RangeLock { owner: 0, handle: 0, pid: 0, ..theirs };
                    Ok(MdsReply::Locks(vec![(file, Holding::Locks(vec![theirs]))]))
                }
                Some(delegations) => Err(self.refusal_for(&delegations)),
            },
            LockRequest::Set { .. } | LockRequest::Drop { .. } => refuse(Status::BadRequest, "not a query"),
        }
    }
}
