//! Families: chunks that were forked from one another, and so may share extents on chunk servers
//! (docs/internals/clones.md, "Repair"). Repair keeps them together. A wrong family costs space, never data.
//!
//! A family is a list in which each fork follows its original. So the snapshots of one file are neighbours in the order
//! of their age, however many other files stem from the same template, and neighbours have most in common.
//!
//! Invariants:
//! - a chunk is listed exactly while it exists and has a related clone;
//! - nothing is listed below feature level 4.

use super::record::ChunkRecord;
use crate::state::format::{Block, Order, ROWS, Sections, of_map, once};
use crate::state::table::Table;
use crate::state::verify::{ROW_HAS_CHUNK, Report, require};
use base::cow::CowMap;
use rkyv::{Archive, Deserialize, Serialize};
use roaring::RoaringTreemap;
use wire::ChunkId;

/// No chunk has this id.
const NONE: ChunkId = ChunkId(0);

#[derive(Clone, Copy, PartialEq, Debug, Archive, Serialize, Deserialize)]
pub(in crate::state) struct Member {
    /// The chunk with which the family began. It may be gone.
    pub family: ChunkId,
    pub before: ChunkId,
    pub after: ChunkId,
}

#[derive(Clone, Default)]
pub struct Families {
    members: CowMap<ChunkId, Member>,
    /// Chunks below this one are older than level 4, and may have related clones that are not listed.
    listed_from: ChunkId,
}

impl Families {
    pub fn of(&self, chunk: ChunkId) -> Option<ChunkId> {
        self.members.get(&chunk).map(|member| member.family)
    }

    /// The related clones before a chunk, and those after it, each with the nearest first.
    pub fn related_clones(&self, chunk: ChunkId) -> [impl Iterator<Item = ChunkId> + '_; 2] {
        [self.walk(chunk, |member| member.before), self.walk(chunk, |member| member.after)]
    }

    pub(in crate::state) fn listed_from(&self) -> ChunkId {
        self.listed_from
    }

    pub(super) fn set_listed_from(&mut self, chunk: ChunkId) {
        self.listed_from = chunk;
    }

    pub(super) fn add(&mut self, original: ChunkId, fork: ChunkId) {
        let first = Member { family: original, before: NONE, after: NONE };
        let Member { family, before, after } = self.members.get(&original).copied().unwrap_or(first);
        self.members.insert(original, Member { family, before, after: fork });
        self.members.insert(fork, Member { family, before: original, after });
        self.members.get_mut(&after).into_iter().for_each(|member| member.before = fork);
    }

    pub(super) fn remove(&mut self, chunk: ChunkId) {
        let Some(Member { before, after, .. }) = self.members.get(&chunk).copied() else { return };
        self.members.remove(&chunk);
        self.members.get_mut(&before).into_iter().for_each(|member| member.after = after);
        self.members.get_mut(&after).into_iter().for_each(|member| member.before = before);
        for neighbour in [before, after] {
            if self
                .members
                .get(&neighbour)
                .is_some_and(|member| (member.before, member.after) == (NONE, NONE))
            {
                self.members.remove(&neighbour);
            }
        }
    }

    fn walk(&self, from: ChunkId, step: fn(&Member) -> ChunkId) -> impl Iterator<Item = ChunkId> + '_ {
        let next = move |chunk: &ChunkId| self.members.get(chunk).map(step).filter(|next| *next != NONE);
        std::iter::successors(next(&from), next)
    }

    pub(super) fn load(&mut self, rows: Vec<(ChunkId, Member)>) {
        self.members.extend(rows);
    }

    pub(super) fn write(&self, sections: &mut Sections) {
        sections.add(
            Order::Families,
            of_map(self.members.clone(), ROWS, |chunk, member| (*chunk, *member), Block::Families),
        );
        if self.listed_from != NONE {
            sections.add(Order::Families, once(Block::FamiliesFrom(self.listed_from)));
        }
    }

    pub(super) fn verify(&self, records: &Table<ChunkId, ChunkRecord>, report: &mut Report) {
        let mut listed = RoaringTreemap::new();
        for (&chunk, member) in &self.members {
            require!(report, records.contains(chunk), ROW_HAS_CHUNK, "chunk {chunk} in the families");
            let points_back = |neighbour: ChunkId, back: fn(&Member) -> ChunkId| {
                neighbour == NONE
                    || self
                        .members
                        .get(&neighbour)
                        .is_some_and(|other| (back(other), other.family) == (chunk, member.family))
            };
            let is_linked = member.before != member.after
                && points_back(member.before, |other| other.after)
                && points_back(member.after, |other| other.before);
            require!(
                report,
                is_linked,
                "a family is a list that is linked in both directions",
                "chunk {chunk}"
            );
            let mut next = if member.before == NONE { chunk } else { NONE };
            while next != NONE && listed.insert(next.0) {
                next = self.members.get(&next).map_or(NONE, |member| member.after);
            }
        }
        for chunk in self.members.keys() {
            require!(report, listed.contains(chunk.0), "a family has a first chunk", "chunk {chunk}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fork_follows_its_original_and_the_last_member_is_no_family() {
        let mut families = Families::default();
        for (original, fork) in [(1, 2), (2, 3), (1, 4), (4, 5)] {
            families.add(ChunkId(original), ChunkId(fork));
        }
        let sides = |families: &Families, of| {
            let steps: [fn(&Member) -> ChunkId; 2] = [|member| member.before, |member| member.after];
            steps.map(|step| families.walk(ChunkId(of), step).map(|chunk| chunk.0).collect::<Vec<_>>())
        };
        assert_eq!(sides(&families, 5), [vec![4, 1], vec![2, 3]]);
        [1, 2, 9].into_iter().for_each(|chunk| families.remove(ChunkId(chunk)));
        assert_eq!(sides(&families, 5), [vec![4], vec![3]]);
        assert!(families.members.values().all(|member| member.family == ChunkId(1)));
        [5, 3].into_iter().for_each(|chunk| families.remove(ChunkId(chunk)));
        assert!(families.members.is_empty());
    }
}
