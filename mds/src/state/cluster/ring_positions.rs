//! The positions of the chunk servers on the rings of the copysets (docs/internals/placement.md). The master assigns them.

use rkyv::{Archive, Deserialize, Serialize};
use std::collections::BTreeMap;
use wire::CsId;

/// Stored in log entries and snapshots.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct RingPosition {
    /// Decides the positions, together with the host. As a rule it is the id of the ring position's first server.
    pub number: CsId,
    /// The server has made this ring position and holds little so far, so it may give it up for a vacant one.
    pub is_new: bool,
    /// Unix time since which the server is offline, being removed or dropped.
    pub vacant_since_ms: Option<u64>,
}

/// A server gets this ring position, or loses the one that it has.
pub type PositionChange = (CsId, Option<RingPosition>);

#[derive(Clone, Default)]
pub struct RingPositions(BTreeMap<CsId, RingPosition>);

impl RingPositions {
    pub fn of(&self, cs: CsId) -> Option<RingPosition> {
        self.0.get(&cs).copied()
    }

    pub fn all(&self) -> impl Iterator<Item = (CsId, RingPosition)> + '_ {
        self.0.iter().map(|(cs, ring_position)| (*cs, *ring_position))
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns whether that changes the rings.
    pub(in crate::state) fn set(&mut self, (cs, ring_position): PositionChange) -> bool {
        let old = match ring_position {
            Some(ring_position) => self.0.insert(cs, ring_position),
            None => self.0.remove(&cs),
        };
        old.map(|old| old.number) != ring_position.map(|ring_position| ring_position.number)
    }
}
