//! Compares all in-sync replicas of all chunks, block by block, and the fragments of coded chunks with their digests.

mod coded;
mod compare;
mod error;
mod repair;

pub use coded::BaseVerdict;
pub use compare::Verdict;
pub use error::{Error, Result};

use admin::mds_link::MdsLink;
use coded::Bases;
use compare::check_chunk;
use repair::repair_chunk;
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{Sender, channel};
use std::time::{Duration, Instant};
use wire::ask;
use wire::mds_api::{ChunkMap, CsStatus, ExplainTarget, Explanation};
use wire::{ChunkId, CsId};

/// Servers that were down may be back after this time.
const RECHECK_DOWN_AFTER: Duration = Duration::from_secs(10);
/// Chunks that are checked at once, at most.
const MAX_AT_ONCE: usize = 32;

/// The results for one chunk.
pub struct Checked {
    pub chunk: ChunkId,
    pub replicas: Result<Verdict>,
    /// `None` if the chunk has no complete base.
    pub base: Result<Option<BaseVerdict>>,
    /// Its file, if the base lacks so many fragments that blocks may be unreadable.
    pub path: Option<String>,
}

/// Numbers of chunks. Each counts once for each kind of trouble.
#[derive(Default)]
pub struct Totals {
    pub chunks: usize,
    pub damaged: usize,
    pub unchecked: usize,
    pub in_use: usize,
    /// With replicas that are not in sync.
    pub behind: usize,
    pub lossy: usize,
    pub coded: usize,
    pub damaged_bases: usize,
}

impl Totals {
    fn add(&mut self, checked: &Checked) {
        let mut is_unchecked = checked.replicas.is_err() || checked.base.is_err();
        let mut is_lossy = false;
        if let Ok(verdict) = &checked.replicas {
            self.in_use += usize::from(verdict.in_use);
            self.damaged += usize::from(verdict.what.is_some());
            is_lossy = verdict.lost_blocks > 0;
        }
        if let Ok(Some(verdict)) = &checked.base {
            self.coded += 1;
            self.damaged_bases += usize::from(verdict.is_damaged());
            is_unchecked |= verdict.what().is_some() && !verdict.is_damaged();
            is_lossy |= verdict.is_lost();
        }
        self.chunks += 1;
        self.unchecked += usize::from(is_unchecked);
        self.lossy += usize::from(is_lossy);
    }
}

/// One pass over the chunks that exist at its start.
pub struct Check {
    link: MdsLink,
    chunks: Vec<ChunkMap>,
    down: BTreeSet<CsId>,
}

impl Check {
    pub fn new(mut link: MdsLink) -> admin::Result<Check> {
        let mut chunks = link.all_chunks()?;
        let down = servers_down(&mut link)?;
        // Those that can't be read come first: they are named at once, while the others may take days.
        chunks.sort_by_cached_key(|map| why_incomplete(map, &down).is_none());
        Ok(Check { link, chunks, down })
    }

    pub fn chunk_count(&self) -> usize {
        self.chunks.len()
    }

    /// Calls `report` on this thread as soon as a chunk is done.
    pub fn run(&self, repair: bool, mut report: impl FnMut(&Checked)) -> Totals {
        let Check { link, chunks, down } = self;
        // Each thread keeps one disk busy at a time. Half of the disks are left to clients.
        let disks: BTreeSet<CsId> = chunks.iter().flat_map(|map| map.grant.in_sync()).map(|r| r.cs).collect();
        let threads = disks.len().div_ceil(2).clamp(1, MAX_AT_ONCE);
        let behind = chunks.iter().filter(|m| m.grant.in_sync().count() < m.grant.replicas.len()).count();
        let mut totals = Totals { behind, ..Totals::default() };
        let next = &AtomicUsize::new(0);
        let bases = &Bases::default();
        std::thread::scope(|scope| {
            let (results, received) = channel();
            for _ in 0..threads {
                let link = link.another();
                let results = results.clone();
                scope.spawn(move || check_next(link, chunks, next, bases, down.clone(), repair, results));
            }
            drop(results); // The threads have theirs.
            for checked in received {
                totals.add(&checked);
                report(&checked);
            }
        });
        totals
    }
}

/// Checks chunks that no other thread has taken, until there are none left.
fn check_next(
    mut link: MdsLink,
    chunks: &[ChunkMap],
    next: &AtomicUsize,
    bases: &Bases,
    mut down: BTreeSet<CsId>,
    repair: bool,
    results: Sender<Checked>,
) {
    let mut asked_at = Instant::now();
    while let Some(map) = chunks.get(next.fetch_add(1, Ordering::Relaxed)) {
        if !down.is_empty() && asked_at.elapsed() > RECHECK_DOWN_AFTER {
            (down, asked_at) = (servers_down(&mut link).unwrap_or_default(), Instant::now());
        }
        let mut map = map.clone();
        // Servers that are down are not tried: each chunk would take seconds.
        let mut checked = match why_incomplete(&map, &down) {
            Some(why) => Err(why),
            None => check_chunk(&mut link, &mut map).map_err(|why| {
                (down, asked_at) = (servers_down(&mut link).unwrap_or_default(), Instant::now());
                why_incomplete(&map, &down).unwrap_or(why)
            }),
        };
        if let Some(verdict) = checked.as_mut().ok().filter(|verdict| repair && verdict.what.is_some()) {
            verdict.repairs = repair_chunk(&mut link, &mut map, verdict);
        }
        let base = bases.check(&mut link, &map, repair);
        let lacks_fragments = matches!(&base, Ok(Some(verdict)) if verdict.lacks_fragments());
        let path = lacks_fragments.then(|| path_of(&mut link, &map)).flatten();
        let _ = results.send(Checked { chunk: map.chunk, replicas: checked, base, path });
    }
}

fn servers_down(link: &mut MdsLink) -> admin::Result<BTreeSet<CsId>> {
    let stat = link.ask(ask::ListServices)?;
    Ok(stat.cs.iter().filter(|cs| cs.status != CsStatus::Active).map(|cs| cs.cs).collect())
}

/// Says which replicas in sync are missing. Without them the others are not compared: the missing ones may be the newest.
fn why_incomplete(map: &ChunkMap, down: &BTreeSet<CsId>) -> Option<Error> {
    let missing: Vec<CsId> =
        map.grant.in_sync().map(|replica| replica.cs).filter(|cs| down.contains(cs)).collect();
    match missing.len() {
        0 => None,
        all if all == map.grant.in_sync().count() => Some(Error::AllDown(missing)),
        _ => Some(Error::SomeDown(missing)),
    }
}

fn path_of(link: &mut MdsLink, map: &ChunkMap) -> Option<String> {
    match link.explain(ExplainTarget::Chunk(map.chunk)) {
        Ok(Explanation::Chunk(story)) => Some(story.path),
        _ => None,
    }
}

fn names<'a>(servers: impl IntoIterator<Item = &'a CsId>) -> String {
    servers.into_iter().map(|cs| format!("CS#{cs}")).collect::<Vec<_>>().join(", ")
}
