//! Families: chunks that were forked from one another, and so may share extents on chunk servers
//! (docs/internals/clones.md, "Repair"). Repair keeps them together. A wrong family costs space, never data.
//!
//! A family is a list in which each fork follows its original. So the snapshots of one file are neighbours in the order
//! of their age, however many other files stem from the same template, and neighbours have most in common.
//!
//! Invariants:
//! - a chunk is listed exactly while it exists and has a relative;
//! - nothing is listed below feature level 4.

use super::State;
use super::answer::Refusal;
use super::data::Body;
use base::cow::CowMap;
use rkyv::{Archive, Deserialize, Serialize};
use wire::mds_api::{ChunkLineage, SnapshotReply};
use wire::{ChunkId, CsId, Feature, FileId, Role, shard_of};

/// No chunk has this id.
const NONE: ChunkId = ChunkId(0);
/// Relatives that are looked at on each side of a chunk.
const REACH: usize = 128;
/// Chunks in one answer about a file's lineage.
const LINEAGE_AT_ONCE: usize = 1024;
/// Relatives on each side that a backfill takes extents from.
const LENDERS: usize = 3;
/// A fork is in the shard of its original on servers with any number of shards that divides this one.
const USUAL_SHARDS: u16 = 240;
/// Finding an id takes as many tries as there are shards.
const MAX_SHARDS: u32 = 20_000;

#[derive(Clone, Copy, PartialEq, Debug, Archive, Serialize, Deserialize)]
pub(super) struct Member {
    /// The chunk with which the family began. It may be gone.
    pub family: ChunkId,
    pub before: ChunkId,
    pub after: ChunkId,
}

#[derive(Clone, Default)]
pub(super) struct Families {
    pub members: CowMap<ChunkId, Member>,
    /// Chunks below this one are older than level 4, and may have relatives that are not listed.
    pub listed_from: ChunkId,
}

impl Families {
    pub fn add(&mut self, original: ChunkId, fork: ChunkId) {
        let first = Member { family: original, before: NONE, after: NONE };
        let Member { family, before, after } = self.members.get(&original).copied().unwrap_or(first);
        self.members.insert(original, Member { family, before, after: fork });
        self.members.insert(fork, Member { family, before: original, after });
        self.members.get_mut(&after).into_iter().for_each(|member| member.before = fork);
    }

    pub fn remove(&mut self, chunk: ChunkId) {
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
}

impl State {
    pub fn family(&self, chunk: ChunkId) -> Option<ChunkId> {
        self.data.families.members.get(&chunk).map(|member| member.family)
    }

    pub(super) fn lineage(&self, file: FileId, first: u32) -> Result<SnapshotReply, Refusal> {
        let Body::File { chunks, .. } = &self.inode(file)?.body else {
            return Ok(SnapshotReply::Lineage { chunks: Vec::new(), next: None });
        };
        let describe = |(index, chunk): (u32, ChunkId)| {
            // Between a fork and its original there are only younger chunks.
            let older =
                self.data.families.walk(chunk, |member| member.before).take(REACH).find(|c| *c < chunk);
            ChunkLineage {
                index,
                chunk,
                parent: older.unwrap_or(chunk),
                family: self.family(chunk).unwrap_or(chunk),
            }
        };
        let mut rest = chunks.range(first, u32::MAX - first);
        let chunks = rest.by_ref().take(LINEAGE_AT_ONCE).map(describe).collect();
        Ok(SnapshotReply::Lineage { chunks, next: rest.next().map(|(index, _)| index) })
    }

    /// Whether all relatives of a chunk are known.
    pub fn knows_relatives(&self, chunk: ChunkId) -> bool {
        self.level().has(Feature::ChunkFamilies) && chunk >= self.data.families.listed_from
    }

    /// The relatives before a chunk, and those after it, each with the nearest first.
    pub fn relatives(&self, chunk: ChunkId) -> [impl Iterator<Item = ChunkId> + '_; 2] {
        [
            self.data.families.walk(chunk, |member| member.before),
            self.data.families.walk(chunk, |member| member.after),
        ]
    }

    /// The servers that hold near relatives of a chunk in the shard that the chunk would be in, those of the nearest
    /// first. With repetitions. Only relatives that the primary has too can lend their extents.
    pub fn homes_of_relatives(&self, chunk: ChunkId, primary: CsId) -> impl Iterator<Item = CsId> + '_ {
        let [mut before, mut after] = self.relatives(chunk);
        let pairs =
            (0..REACH).map(move |_| [before.next(), after.next()]).take_while(|pair| *pair != [None; 2]);
        pairs.flatten().flatten().filter(move |relative| self.is_on(primary, *relative)).flat_map(
            move |relative| {
                let replicas =
                    self.data.chunks.get(relative).into_iter().flat_map(|record| record.replicas.iter());
                replicas.map(|(cs, _)| cs).filter(move |cs| self.is_same_shard(*cs, chunk, relative))
            },
        )
    }

    fn is_same_shard(&self, cs: CsId, one: ChunkId, other: ChunkId) -> bool {
        self.cs(cs).is_some_and(|record| shard_of(one, record.shards) == shard_of(other, record.shards))
    }

    /// The nearest relatives that both servers hold in the shard of the chunk, and the first of the family.
    pub fn lenders(&self, chunk: ChunkId, primary: CsId, learner: CsId) -> Vec<ChunkId> {
        let is_on_both = |relative: &ChunkId| {
            let holds = |record: &super::data::ChunkRecord, wanted: CsId| {
                // A stale replica may lack nothing, which its watermark shows.
                record.replicas.iter().any(|(cs, role)| cs == wanted && role != Role::Learner)
                    && self.is_same_shard(wanted, chunk, *relative)
            };
            self.data
                .chunks
                .get(*relative)
                .is_some_and(|record| holds(record, primary) && holds(record, learner))
        };
        let sides = self.relatives(chunk).into_iter();
        let mut lenders: Vec<ChunkId> =
            sides.flat_map(|side| side.take(REACH).filter(is_on_both).take(LENDERS)).collect();
        let first = self.family(chunk).filter(|first| *first != chunk && !lenders.contains(first));
        lenders.extend(first.filter(is_on_both));
        lenders
    }

    /// A number of shards that is a multiple of those of these servers, and as far as possible of all that repair may
    /// copy a fork to: ids that agree in it agree on each of them. `None` if there is no such number.
    pub(super) fn common_shards(&self, servers: &[CsId]) -> Option<u16> {
        let multiple = |known: u16, shards: u16| {
            let mut multiples = (u32::from(known)..=MAX_SHARDS).step_by(known.into());
            multiples
                .find(|multiple| multiple % u32::from(shards.max(1)) == 0)
                .map(|multiple| multiple as u16)
        };
        let needed =
            servers.iter().filter_map(|cs| self.cs(*cs)).map(|cs| cs.shards).try_fold(1, multiple)?;
        let others = self.cs_list().filter(|(_, record)| !record.dropped).map(|(_, record)| record.shards);
        Some(
            others
                .chain([USUAL_SHARDS])
                .fold(needed, |known, shards| multiple(known, shards).unwrap_or(known)),
        )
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
