//! Compares the replicas of one chunk.

use super::{Error, Result, names};
use admin::mds_link::MdsLink;
use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU32;
use std::sync::LazyLock;
use std::time::Duration;
use wire::compare::Version;
use wire::mds_api::ChunkMap;
use wire::{BlockCrc, CsId, DataMeta, Status};

/// Blocks asked for at once.
pub const WINDOW: u32 = 4096;
/// Blocks of the largest chunk. The map does not say how large a chunk is; beyond its end there are only holes.
const MAX_BLOCKS: u32 = (256 << 20) / wire::BLOCK_BYTES as u32;
/// Replicas of a chunk in use may differ for a moment, and after an interrupted write until somebody reads the chunk.
/// So it is read and compared again before a difference is reported.
const TRIES: u32 = 5;
pub const RETRY_AFTER: Duration = Duration::from_millis(200);

/// Names this run, within which a server reads the data that chunks share only once.
static RUN: LazyLock<NonZeroU32> =
    LazyLock::new(|| NonZeroU32::MIN | u32::from_le_bytes(shards::host::random_bytes()));

/// The result for one chunk.
#[derive(Default)]
pub struct Verdict {
    /// Some blocks were being written to at every try, and could not be compared.
    pub in_use: bool,
    /// The first error that was found.
    pub what: Option<String>,
    /// Replicas whose data does not match its own checksums, and the first blocks of these windows.
    pub(super) damaged: BTreeMap<CsId, Vec<u32>>,
    /// Replicas that differ and lack writes which another one knows to be on all.
    pub(super) outdated: BTreeSet<CsId>,
    /// Replicas that differ although none of them is outdated.
    pub(super) undecided: BTreeSet<CsId>,
    /// Blocks that are marked as gone on all replicas.
    pub lost_blocks: u32,
    /// What `--repair` has done.
    pub repairs: Vec<String>,
}

impl Verdict {
    /// Adds the window at block `first`, as it is `now` and was at the try before.
    fn add(&mut self, first: u32, before: Option<&Comparison>, now: &Comparison) -> Result {
        self.lost_blocks += now.lost_blocks;
        if !now.damaged.is_empty() {
            self.what.get_or_insert_with(|| {
                format!("data does not match its checksums on {}", names(&now.damaged))
            });
            now.damaged.iter().for_each(|cs| self.damaged.entry(*cs).or_default().push(first));
        }
        if now.differing.is_empty() {
            return Ok(());
        }
        let before = before.ok_or(Error::ComparedOnce)?;
        // Of the earlier try: replicas are asked one after the other, while writes go on.
        let watermark = before.versions.values().map(|version| version.committed).max().unwrap_or_default();
        let is_outdated =
            |cs: &CsId| now.versions.get(cs).is_some_and(|version| version.sequence() < watermark);
        for (at, sums) in &now.differing {
            // Blocks that are being written to differ in another way each time.
            if before.differing.get(at) != Some(sums) {
                self.in_use = true;
                continue;
            }
            let (outdated, current): (Sums, Sums) = sums.iter().partition(|(cs, _)| is_outdated(cs));
            let servers = |sums: &Sums| sums.iter().map(|(cs, _)| *cs).collect::<Vec<_>>();
            self.outdated.extend(servers(&outdated));
            if current.iter().any(|(_, sum)| *sum != current[0].1) {
                self.undecided.extend(servers(&current));
                let (some, others): (Sums, Sums) = current.iter().partition(|(_, sum)| *sum == current[0].1);
                let some = names(&servers(&some));
                let others = names(&servers(&others));
                let what =
                    || format!("replicas on {some} differ from the others ({others}), first at block {at}");
                self.what.get_or_insert_with(what);
            } else {
                let names = names(&servers(&outdated));
                self.what.get_or_insert_with(|| {
                    format!("outdated replicas on {names} differ from the others, first at block {at}")
                });
            }
        }
        Ok(())
    }

    /// All replicas that have an error, or may have.
    pub fn bad(&self) -> BTreeSet<CsId> {
        self.damaged.keys().chain(&self.outdated).chain(&self.undecided).copied().collect()
    }
}

/// Checksums of one block, by replica.
type Sums = Vec<(CsId, BlockCrc)>;

/// Result of comparing some blocks of all replicas in sync, which are asked one after the other.
#[derive(Default)]
struct Comparison {
    /// Replicas whose data does not match its own checksums.
    damaged: Vec<CsId>,
    /// Blocks that are not the same everywhere.
    differing: BTreeMap<u32, Sums>,
    /// Of the replicas that have told theirs.
    versions: BTreeMap<CsId, Version>,
    lost_blocks: u32,
}

/// Updates `map` if the chunk's map has changed.
pub fn check_chunk(link: &mut MdsLink, map: &mut ChunkMap) -> Result<Verdict> {
    let mut verdict = Verdict::default();
    for first in (0..MAX_BLOCKS).step_by(WINDOW as usize) {
        let mut before = None;
        let mut now = read_checksums(link, map, first);
        for _ in 1..TRIES {
            if now.as_ref().is_ok_and(|now| now.damaged.is_empty() && now.differing.is_empty()) {
                break;
            }
            std::thread::sleep(RETRY_AFTER);
            match link.chunk_map(map.chunk) {
                Ok(Some(newer)) => *map = newer,
                Ok(None) => return Ok(Verdict::default()), // Deleted meanwhile.
                Err(_) => {}
            }
            // The read has the replicas reconciled; its answer does not matter. Not if there is damage, which it might
            // have repaired before we report it.
            if now.as_ref().is_ok_and(|now| now.damaged.is_empty())
                && let Some(primary) = map.grant.primary()
            {
                let _ = link.ask_shard(primary.addr, &map.deciding_read());
            }
            before = now.ok().or(before);
            now = read_checksums(link, map, first);
        }
        verdict.add(first, before.as_ref(), &now?)?;
    }
    Ok(verdict)
}

/// Asks for the checksums of some blocks, which all replicas read from their disks.
fn read_checksums(link: &mut MdsLink, map: &ChunkMap, first: u32) -> Result<Comparison> {
    let mut comparison = Comparison::default();
    let mut all: Vec<(CsId, Vec<BlockCrc>)> = Vec::new();
    for replica in map.grant.in_sync() {
        let answer = link.ask_shard(replica.addr, &map.checksums_request_in(*RUN, first..first + WINDOW))?;
        let sums = match answer.head.status {
            Status::IoError => None,
            _ => wire::compare::checksums(&answer, WINDOW as usize)
                .map_err(|reason| Error::Checksums { cs: replica.cs, reason })?,
        };
        let Some(mut sums) = sums else {
            comparison.damaged.push(replica.cs);
            continue;
        };
        sums.resize(WINDOW as usize, BlockCrc::HOLE);
        all.push((replica.cs, sums));
        let version = match answer.head.status {
            Status::UnknownChunk => Some(Version::default()),
            // Zeros do not show that a replica is outdated.
            _ => DataMeta::decode(&answer.meta)
                .ok()
                .map(|meta| Version::told_by(&meta))
                .filter(|v| *v != Version::default()),
        };
        comparison.versions.extend(version.map(|version| (replica.cs, version)));
    }
    for at in wire::compare::differing_or_gone(&all) {
        if all.iter().any(|(_, sums)| sums[at] != all[0].1[at]) {
            comparison
                .differing
                .insert(first + at as u32, all.iter().map(|(cs, sums)| (*cs, sums[at])).collect());
        } else {
            comparison.lost_blocks += 1;
        }
    }
    Ok(comparison)
}

#[cfg(test)]
mod tests {
    use super::*;
    use wire::Sequence;

    /// Replicas with these checksums of block 9, and these versions (0: not told).
    fn look_at(replicas: &[(u32, u64)]) -> Comparison {
        let numbered = || (1..).map(CsId).zip(replicas.iter().copied());
        let version = |n| Version { last_sequence: Sequence(n), committed: Sequence(n) };
        Comparison {
            differing: [(9, numbered().map(|(cs, (sum, _))| (cs, BlockCrc(sum))).collect())].into(),
            versions: numbered().filter(|(_, (_, n))| *n > 0).map(|(cs, (_, n))| (cs, version(n))).collect(),
            ..Comparison::default()
        }
    }

    /// The outdated replicas, and those of which nothing can be said.
    fn judged(replicas: &[(u32, u64)]) -> (Vec<u32>, Vec<u32>) {
        let mut verdict = Verdict::default();
        verdict.add(0, Some(&look_at(replicas)), &look_at(replicas)).unwrap();
        let numbers = |set: BTreeSet<CsId>| set.into_iter().map(|cs| cs.0).collect();
        (numbers(verdict.outdated), numbers(verdict.undecided))
    }

    #[test]
    fn the_newest_replica_is_right_even_against_the_primary_and_the_majority() {
        assert_eq!(judged(&[(7, 5), (8, 4)]), (vec![2], vec![]));
        assert_eq!(judged(&[(7, 4), (8, 5)]), (vec![1], vec![]));
        assert_eq!(judged(&[(7, 4), (7, 4), (8, 5)]), (vec![1, 2], vec![]));
    }

    #[test]
    fn without_a_difference_of_versions_no_replica_is_blamed() {
        assert_eq!(judged(&[(7, 5), (8, 5), (8, 5)]), (vec![], vec![1, 2, 3]));
        assert_eq!(judged(&[(7, 0), (8, 5)]), (vec![], vec![1, 2]));
        assert_eq!(judged(&[(7, 4), (8, 5), (9, 5)]), (vec![1], vec![2, 3]));
    }

    #[test]
    fn a_replica_that_was_asked_first_is_not_outdated_by_later_writes() {
        let mut verdict = Verdict::default();
        verdict.add(0, Some(&look_at(&[(7, 4), (8, 5)])), &look_at(&[(7, 6), (8, 7)])).unwrap();
        assert!(verdict.outdated.is_empty());
    }
}
