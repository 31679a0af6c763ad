//! Reads large families, a part at each step: the clones of a template can have a million chunks in one.

use super::round::Round;
use crate::state::{State, chunks_behind};
use roaring::RoaringTreemap;
use std::collections::{BTreeSet, VecDeque};
use wire::ChunkId;

/// More requests wait for the scan.
const MAX_REQUESTS: usize = 10_000;

/// A family as it was while it was read.
pub struct Family {
    /// The member that was asked about.
    pub seed: ChunkId,
    /// In the order of the family.
    pub members: VecDeque<ChunkId>,
}

#[derive(Default)]
pub struct FamilyScan {
    /// Members of the families that go first.
    requested: VecDeque<ChunkId>,
    is_requested: BTreeSet<ChunkId>,
    /// The first members of the families that the scan has found.
    found: RoaringTreemap,
    round: Round,
    reading: Option<Family>,
}

impl FamilyScan {
    pub fn has_work(&self) -> bool {
        self.reading.is_some() || !self.requested.is_empty() || !self.found.is_empty()
    }

    pub fn request(&mut self, member: ChunkId) {
        if self.requested.len() < MAX_REQUESTS && self.is_requested.insert(member) {
            self.requested.push_back(member);
        }
    }

    pub fn request_later(&mut self, first: ChunkId) {
        self.found.insert(first.0);
    }

    fn next_seed(&mut self) -> Option<ChunkId> {
        if let Some(seed) = self.requested.pop_front() {
            self.is_requested.remove(&seed);
            return Some(seed);
        }
        self.round.begin(1);
        let seed = self.round.go_on(1, |after| chunks_behind(&self.found, after)).pop()?;
        self.found.remove(seed.0);
        Some(seed)
    }

    /// Reads up to `budget` members, and takes them off it. Returns a family when it is complete.
    pub fn read(&mut self, budget: &mut usize, state: &State) -> Option<Family> {
        while *budget > 0 {
            *budget -= 1;
            let mut family = match self.reading.take() {
                Some(family) => family,
                None => self.next_seed().map(|seed| Family { seed, members: [seed].into() })?,
            };
            let (first, last) = (family.members[0], family.members[family.members.len() - 1]);
            if state.chunks().families().of(first).is_none() || state.chunks().families().of(last).is_none() {
                continue; // An end was deleted, and the scan will meet the rest.
            }
            let ([before, _], [_, after]) = (
                state.chunks().families().related_clones(first),
                state.chunks().families().related_clones(last),
            );
            let known = family.members.len();
            before.take(*budget + 1).for_each(|member| family.members.push_front(member));
            family.members.extend(after.take(*budget + 1));
            let added = family.members.len() - known;
            let is_complete = added <= *budget;
            *budget = budget.saturating_sub(added);
            if is_complete {
                return Some(family);
            }
            self.reading = Some(family);
        }
        None
    }
}
