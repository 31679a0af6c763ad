//! The seats of the chunk servers on the rings of the copysets (docs/internals/placement.md). The master assigns them.

use rkyv::{Archive, Deserialize, Serialize};
use std::collections::BTreeMap;
use wire::CsId;

/// Stored in log entries and snapshots.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct Seat {
    /// Decides the positions, together with the host. As a rule it is the id of the seat's first server.
    pub number: CsId,
    /// The server has made this seat and holds little so far, so it may give it up for a vacant one.
    pub is_new: bool,
    /// Unix time since which the server is offline, being removed or dropped.
    pub vacant_since_ms: Option<u64>,
}

/// A server gets this seat, or loses the one that it has.
pub type SeatChange = (CsId, Option<Seat>);

#[derive(Clone, Default)]
pub struct Seats(BTreeMap<CsId, Seat>);

impl Seats {
    pub fn of(&self, cs: CsId) -> Option<Seat> {
        self.0.get(&cs).copied()
    }

    pub fn all(&self) -> impl Iterator<Item = (CsId, Seat)> + '_ {
        self.0.iter().map(|(cs, seat)| (*cs, *seat))
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns whether that changes the rings.
    pub(in crate::state) fn set(&mut self, (cs, seat): SeatChange) -> bool {
        let old = match seat {
            Some(seat) => self.0.insert(cs, seat),
            None => self.0.remove(&cs),
        };
        old.map(|old| old.number) != seat.map(|seat| seat.number)
    }
}
