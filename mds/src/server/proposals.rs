//! Proposals in flight, and who waits for each. There are some only while this server is the master.

use super::Asker;
use crate::master::registry::Registration;
use crate::raft::consensus::LogPosition;
use shards::sorted::SortedMap;

/// Who is answered when a proposal has been applied.
pub enum Waiter {
    Nobody,
    Client(Asker),
    /// A chunk server gets `Done`, or is registered.
    Cs {
        asker: Asker,
        registration: Option<Box<Registration>>,
    },
    /// The batch of [`crate::master::sets::SetQueue`] that is in flight.
    Sets,
}

/// By log index, each with the term in which it was proposed.
#[derive(Default)]
pub struct Proposals(SortedMap<u64, (u64, Waiter)>);

impl Proposals {
    pub fn insert(&mut self, at: LogPosition, waiter: Waiter) {
        self.0.insert(at.index, (at.term, waiter));
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn contains(&self, index: u64) -> bool {
        self.0.contains_key(&index)
    }

    /// Who waits for an applied entry: nobody, if the entry of another term has taken its place.
    pub fn take(&mut self, index: u64, term: u64) -> Waiter {
        self.0
            .remove(&index)
            .filter(|(proposed_in, _)| *proposed_in == term)
            .map_or(Waiter::Nobody, |(_, w)| w)
    }

    pub fn drain(&mut self) -> impl Iterator<Item = Waiter> + use<> {
        std::mem::take(&mut self.0).into_values().map(|(_, waiter)| waiter)
    }
}
