//! Proposals in flight, and who waits for each. There are some only while this server is the master.

use super::Requester;
use super::authors::Resizes;
use super::batch::OpenBatch;
use crate::master::servers::registry::Registration;
use crate::raft::consensus::LogPosition;
use shards::ConnId;
use std::collections::{BTreeMap, VecDeque};

/// Who is answered when a proposal has been applied.
pub enum Waiter {
    Nobody,
    Client(Requester),
    /// A chunk server gets `Done`, or is registered.
    Cs {
        requester: Requester,
        registration: Option<Box<Registration>>,
    },
    /// The batch of [`crate::master::chunks::sets::SetQueue`] that is in flight.
    Sets,
}

#[derive(Default)]
pub struct Proposals {
    /// By log index: the term in which the entry was proposed, and who waits for each command that is not applied yet.
    entries: BTreeMap<u64, (u64, VecDeque<Waiter>)>,
    pub(super) open: OpenBatch,
    pub(super) resizes: Resizes,
    /// The log index of the newest batch.
    last_batch: u64,
}

impl Proposals {
    pub fn insert(&mut self, at: LogPosition, waiter: Waiter) {
        self.entries.insert(at.index, (at.term, [waiter].into()));
    }

    pub fn insert_batch(&mut self, at: LogPosition, waiters: VecDeque<Waiter>) {
        self.entries.insert(at.index, (at.term, waiters));
        self.last_batch = at.index;
    }

    pub fn is_empty(&self) -> bool {
        self.entries.is_empty() && self.open.is_empty()
    }

    pub fn contains(&self, index: u64) -> bool {
        self.entries.contains_key(&index)
    }

    /// The numbers of the requests that came on this connection, each with the index of its entry.
    pub fn requests_from(&self, conn: ConnId) -> impl Iterator<Item = (u64, u64)> {
        self.entries.iter().flat_map(move |(index, (_, waiters))| {
            waiters.iter().filter_map(move |waiter| match waiter {
                Waiter::Client(requester) if requester.conn == conn => Some((requester.head.request, *index)),
                _ => None,
            })
        })
    }

    pub fn has_batch_in_flight(&self) -> bool {
        self.contains(self.last_batch)
    }

    /// Who waits for the next command of an applied entry: nobody, if the entry of another term has taken its place.
    pub fn take(&mut self, index: u64, term: u64) -> Waiter {
        let entry = self.entries.remove(&index).filter(|(proposed_in, _)| *proposed_in == term);
        let Some((_, mut waiters)) = entry else { return Waiter::Nobody };
        let waiter = waiters.pop_front().expect("an entry is listed until its last command");
        if !waiters.is_empty() {
            self.entries.insert(index, (term, waiters));
        }
        waiter
    }

    pub fn drain(&mut self) -> impl Iterator<Item = Waiter> + use<> {
        let Proposals { entries, mut open, .. } = std::mem::take(self);
        let unproposed = open.take().map(|(_, waiters)| waiters);
        entries.into_values().map(|(_, waiters)| waiters).chain(unproposed).flatten()
    }
}
