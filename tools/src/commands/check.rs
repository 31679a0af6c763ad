//! `check [--repair]`: compares all in-sync replicas of all chunks, block by block, reading the data. The bases of
//! coded chunks are left to [`super::check_coded`].
//!
//! Invariant: a replica is overwritten only if its own checksums or its version show it to be wrong. Neither a majority nor
//! the primary decides.

use super::check_coded::{BaseVerdict, Bases};
use crate::mds_link::MdsLink;
use crate::{Context, Outcome};
use indicatif::{ProgressBar, ProgressStyle};
use shards::output::one_line;
use shards::plural;
use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU32;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{Sender, channel};
use std::time::{Duration, Instant};
use wire::compare::Version;
use wire::mds_api::{ChunkMap, CsStatus, ExplainTarget, Explanation, MdsReply, MdsRequest};
use wire::{BlockCrc, CsId, DataMeta, Feature, Status};

/// Blocks asked for at once.
const WINDOW: u32 = 4096;
/// Blocks of the largest chunk. The map does not say how large a chunk is; beyond its end there are only holes.
const MAX_BLOCKS: u32 = (256 << 20) / wire::BLOCK_BYTES as u32;
/// Replicas of a chunk in use may differ for a moment, and after an interrupted write until somebody reads the chunk.
/// So it is read and compared again before a difference is reported.
const TRIES: u32 = 5;
const RETRY_AFTER: Duration = Duration::from_millis(200);
/// How long a replica may take to repair a window.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(5);
/// Servers that were down may be back after this time.
const AWAY_FOR: Duration = Duration::from_secs(10);
/// Chunks that are checked at once, at most.
const MAX_AT_ONCE: usize = 32;

/// Names this run, within which a server reads the data that chunks share only once.
static RUN: LazyLock<NonZeroU32> =
    LazyLock::new(|| NonZeroU32::MIN | u32::from_le_bytes(shards::host::random_bytes()));

/// The result for one chunk.
#[derive(Default)]
struct Verdict {
    /// Some blocks were being written to at every try, and could not be compared.
    in_use: bool,
    /// The first error that was found.
    what: Option<String>,
    /// Replicas whose data does not match its own checksums, and the first blocks of these windows.
    damaged: BTreeMap<CsId, Vec<u32>>,
    /// Replicas that differ and lack writes which another one knows to be on all.
    outdated: BTreeSet<CsId>,
    /// Replicas that differ although none of them is outdated.
    undecided: BTreeSet<CsId>,
    /// Blocks that are marked as gone on all replicas.
    lost_blocks: u32,
    /// What `--repair` has done.
    repairs: Vec<String>,
}

impl Verdict {
    /// Adds the window at block `first`, as it is `now` and was at the try before.
    fn add(&mut self, first: u32, before: Option<&Look>, now: &Look) -> Outcome {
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
        let before = before.ok_or("it could not be compared twice")?;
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
                let (some, others) = (names(&servers(&some)), names(&servers(&others)));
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
    fn bad(&self) -> BTreeSet<CsId> {
        self.damaged.keys().chain(&self.outdated).chain(&self.undecided).copied().collect()
    }
}

/// Checksums of one block, by replica.
type Sums = Vec<(CsId, BlockCrc)>;

/// Result of comparing some blocks of all replicas in sync, which are asked one after the other.
#[derive(Default)]
struct Look {
    /// Replicas whose data does not match its own checksums.
    damaged: Vec<CsId>,
    /// Blocks that are not the same everywhere.
    differing: BTreeMap<u32, Sums>,
    /// Of the replicas that have told theirs.
    versions: BTreeMap<CsId, Version>,
    lost_blocks: u32,
}

fn names<'a>(servers: impl IntoIterator<Item = &'a CsId>) -> String {
    servers.into_iter().map(|cs| format!("CS#{cs}")).collect::<Vec<_>>().join(", ")
}

pub fn check(context: &Context, repair: bool) -> Outcome {
    let mut link = context.link()?;
    let mut chunks = link.all_chunks()?;
    let away = servers_away(&mut link)?;
    // Those that can't be read come first: they are named at once, while the others may take days.
    chunks.sort_by_cached_key(|map| why_incomplete(map, &away).is_none());
    // Each thread keeps one disk busy at a time. Half of the disks are left to clients.
    let disks: BTreeSet<CsId> = chunks.iter().flat_map(|map| map.grant.in_sync()).map(|r| r.cs).collect();
    let threads = disks.len().div_ceil(2).clamp(1, MAX_AT_ONCE);
    let bar = ProgressBar::new(chunks.len() as u64);
    bar.set_style(
        ProgressStyle::with_template("{bar:40} {pos}/{len} chunks, {eta} left").expect("a valid template"),
    );
    let (mut wrong, mut unreadable, mut in_use, mut lossy) = (0, 0, 0, 0);
    let mut findings: Vec<serde_json::Value> = Vec::new();
    let (mut coded, mut bad_bases) = (0, 0);
    let (next, bases) = (AtomicUsize::new(0), Bases::default());
    std::thread::scope(|scope| {
        let (results, checked) = channel();
        for _ in 0..threads {
            let (link, results, away) = (link.another(), results.clone(), away.clone());
            let (chunks, next, bases) = (&chunks, &next, &bases);
            scope.spawn(move || check_next(link, chunks, next, bases, away, repair, results));
        }
        drop(results); // The threads have theirs.
        for (map, checked, of_base) in checked {
            // Each chunk counts once for each kind of trouble.
            let (was_unreadable, was_lossy) = (unreadable, lossy);
            match checked {
                Ok(verdict) => {
                    in_use += u32::from(verdict.in_use);
                    if let Some(what) = &verdict.what {
                        wrong += 1;
                        [what].into_iter().chain(&verdict.repairs).for_each(|line| tell(&bar, &map, line));
                        findings.push(
                            serde_json::json!({"chunk": map.chunk, "bad": verdict.bad(), "what": what}),
                        );
                    }
                    if verdict.lost_blocks > 0 {
                        lossy += 1;
                        let what = format!("{} lost on all replicas", plural(verdict.lost_blocks, "block"));
                        tell(&bar, &map, &what);
                        findings.push(serde_json::json!({
                            "chunk": map.chunk, "bad": [], "what": what, "lost_blocks": verdict.lost_blocks,
                        }));
                    }
                }
                Err(why) => {
                    unreadable += 1;
                    tell(&bar, &map, &format!("could not be checked: {why}"));
                    findings.push(serde_json::json!({"chunk": map.chunk, "unchecked": why}));
                }
            }
            match of_base {
                Ok(None) => {}
                Ok(Some(verdict)) => {
                    coded += 1;
                    if let Some(mut what) = verdict.what() {
                        let path = verdict.lacks_fragments().then(|| path_of(&mut link, &map)).flatten();
                        what.extend(path.iter().map(|path| format!(", and is in {}", one_line(path))));
                        [&what].into_iter().chain(&verdict.repairs).for_each(|line| tell(&bar, &map, line));
                        match verdict.is_damaged() {
                            true => bad_bases += 1,
                            false => unreadable = was_unreadable + 1,
                        }
                        lossy = lossy.max(was_lossy + u32::from(verdict.is_lost()));
                        findings.push(serde_json::json!({
                            "chunk": map.chunk, "bad": verdict.servers(), "what": what,
                            "fragments": verdict.fragments(), "path": path,
                        }));
                    }
                }
                Err(why) => {
                    unreadable = was_unreadable + 1;
                    tell(&bar, &map, &format!("its base could not be checked: {why}"));
                    findings.push(serde_json::json!({"chunk": map.chunk, "unchecked": why}));
                }
            }
            bar.inc(1);
        }
    });
    bar.finish_and_clear();
    findings.sort_by_key(|finding| finding["chunk"].as_u64());
    let behind = chunks.iter().filter(|m| m.grant.in_sync().count() < m.grant.replicas.len()).count();
    if context.json {
        crate::print_json(&serde_json::json!({
            "chunks": chunks.len(), "damaged": wrong, "unchecked": unreadable, "in_use": in_use, "behind": behind,
            "lossy": lossy, "coded": coded, "damaged_bases": bad_bases, "findings": findings,
        }))?;
    } else {
        println!(
            "{} checked: {wrong} with differing or damaged replicas, {unreadable} not checked, {in_use} not \
             compared where they are being written to, {behind} with replicas still being caught up, {lossy} with lost \
             data",
            plural(chunks.len(), "chunk")
        );
        if coded > 0 {
            println!("{coded} of them coded: {bad_bases} with missing or damaged fragments");
        }
    }
    match (wrong, unreadable) {
        (0, _) if lossy > 0 => {
            Err("data is lost: 'explain CHUNK' names the file and the bytes. Write them again, \
                                    restore or delete the file, or see 'salvage'"
                .into())
        }
        (0, _) if bad_bases > 0 && !repair => {
            Err("damage was found; 'check --repair' rebuilds it from the other fragments".into())
        }
        (0, _) if bad_bases > 0 => {
            Err("damage was found; run check again when the cluster is healthy".into())
        }
        (0, 0) => Ok(()),
        (0, _) => {
            Err("some chunks could not be checked: see above; check again when all chunk servers run".into())
        }
        _ if repair => Err("damage was found; run check again when the cluster is healthy".into()),
        _ => Err("damage was found; 'check --repair' repairs it from the other replicas".into()),
    }
}

fn path_of(link: &mut MdsLink, map: &ChunkMap) -> Option<String> {
    match link.explain(ExplainTarget::Chunk(map.chunk)) {
        Ok(Explanation::Chunk(story)) => Some(story.path),
        _ => None,
    }
}

/// A chunk, with the results for its replicas and for its base.
type Checked = (ChunkMap, Outcome<Verdict>, Outcome<Option<BaseVerdict>>);

/// Checks chunks that no other thread has taken, until there are none left.
fn check_next(
    mut link: MdsLink,
    chunks: &[ChunkMap],
    next: &AtomicUsize,
    bases: &Bases,
    mut away: BTreeSet<CsId>,
    repair: bool,
    results: Sender<Checked>,
) {
    let mut asked_at = Instant::now();
    while let Some(map) = chunks.get(next.fetch_add(1, Ordering::Relaxed)) {
        if !away.is_empty() && asked_at.elapsed() > AWAY_FOR {
            (away, asked_at) = (servers_away(&mut link).unwrap_or_default(), Instant::now());
        }
        let mut map = map.clone();
        // Servers that are down are not tried: each chunk would take seconds.
        let mut checked = match why_incomplete(&map, &away) {
            Some(why) => Err(why),
            None => check_chunk(&mut link, &mut map).map_err(|why| {
                (away, asked_at) = (servers_away(&mut link).unwrap_or_default(), Instant::now());
                why_incomplete(&map, &away).unwrap_or(why)
            }),
        };
        if let Some(verdict) = checked.as_mut().ok().filter(|verdict| repair && verdict.what.is_some()) {
            verdict.repairs = repair_chunk(&mut link, &mut map, verdict);
        }
        let of_base = bases.check(&mut link, &map, repair);
        let _ = results.send((map, checked, of_base));
    }
}

fn servers_away(link: &mut MdsLink) -> Outcome<BTreeSet<CsId>> {
    let stat = link.stat(&MdsRequest::ListServices)?;
    Ok(stat.cs.iter().filter(|cs| cs.status != CsStatus::Active).map(|cs| cs.cs).collect())
}

/// Says which replicas in sync are missing. Without them the others are not compared: the missing ones may be the newest.
fn why_incomplete(map: &ChunkMap, away: &BTreeSet<CsId>) -> Option<String> {
    let missing = map.grant.in_sync().filter(|replica| away.contains(&replica.cs));
    let names: Vec<String> = missing.map(|replica| format!("CS#{}", replica.cs)).collect();
    match names.len() {
        0 => None,
        all if all == map.grant.in_sync().count() => {
            Some(format!("no replica can be reached (down: {})", names.join(", ")))
        }
        _ => Some(format!("replicas are down: {}", names.join(", "))),
    }
}

/// A line about a chunk, above the progress bar if there is one.
fn tell(bar: &ProgressBar, map: &ChunkMap, what: &str) {
    bar.suspend(|| eprintln!("chunk {}: {what}", map.chunk));
}

/// Repairs what is certain. Returns a message for each replica.
fn repair_chunk(link: &mut MdsLink, map: &mut ChunkMap, verdict: &Verdict) -> Vec<String> {
    let mut told = Vec::new();
    let mut to_backfill = verdict.outdated.clone();
    if link.stamp().level.has(Feature::ReplicaComparison) {
        for (cs, window) in verdict.damaged.iter().filter(|(cs, _)| !verdict.outdated.contains(cs)) {
            told.push(repair_blocks(link, map, *cs, window).unwrap_or_else(|why| format!("CS#{cs}: {why}")));
        }
    } else if verdict.undecided.is_empty() {
        to_backfill.extend(verdict.damaged.keys());
    }
    if !verdict.undecided.is_empty() {
        told.push(
            "their versions don't show which replica is right: nothing was changed there. Restore the file, or remove \
             the server that you know to be wrong (rm-cs -f)"
                .into(),
        );
    }
    if !to_backfill.is_empty() {
        told.extend(have_backfilled(link, map, &to_backfill));
    }
    told
}

/// Has a replica replace its damaged blocks with those of the others, and waits until these windows are whole.
fn repair_blocks(link: &mut MdsLink, map: &ChunkMap, cs: CsId, windows: &[u32]) -> Outcome<String> {
    let addr = map.grant.replicas.iter().find(|r| r.cs == cs).ok_or("it no longer holds the chunk")?.addr;
    match link.ask_shard(addr, &map.repair_request())?.head.status {
        Status::Ok => {}
        refused => return Err(refused.to_string()),
    }
    for first in windows {
        let began = Instant::now();
        while link.ask_shard(addr, &map.checksums_request(*first..first + WINDOW))?.head.status != Status::Ok
        {
            if began.elapsed() > REPAIR_TIMEOUT {
                return Err(
                    "it is still damaged: the other replicas may lack these blocks too. See get-event".into(),
                );
            }
            std::thread::sleep(RETRY_AFTER / 4);
        }
    }
    Ok(format!("CS#{cs} was repaired from the other replicas"))
}

/// Has replicas backfilled whole from one that is right everywhere. Returns a message for each.
fn have_backfilled(link: &mut MdsLink, map: &mut ChunkMap, bad: &BTreeSet<CsId>) -> Vec<String> {
    if map.grant.in_sync().all(|replica| bad.contains(&replica.cs)) {
        let why = "no replica is right in all blocks: nothing was changed. Repair by blocks needs 'upgrade --finalize'";
        return vec![why.into()];
    }
    // The primary last: a replica that is right takes its place, and backfills the others.
    let primary = map.grant.primary().map(|primary| primary.cs);
    let (last, first): (Vec<CsId>, Vec<CsId>) = bad.iter().partition(|cs| Some(**cs) == primary);
    let mut told = Vec::new();
    for cs in first.into_iter().chain(last) {
        let request = MdsRequest::ReportBadReplica { chunk: map.chunk, epoch: map.epoch, cs };
        told.push(match link.ask(&request) {
            Ok(MdsReply::Maps { chunks }) => {
                if let Some(newer) = chunks.into_iter().find(|newer| newer.chunk == map.chunk) {
                    *map = newer;
                }
                match is_in_sync(map, cs) {
                    false => format!("CS#{cs} will be backfilled"),
                    true => format!(
                        "CS#{cs} stays as it is: the chunk needs it until other replicas are there. Run check again"
                    ),
                }
            }
            Ok(other) => format!("CS#{cs}: unexpected answer {other:?}"),
            Err(why) => why.to_string(),
        });
    }
    told
}

fn is_in_sync(map: &ChunkMap, cs: CsId) -> bool {
    map.grant.in_sync().any(|replica| replica.cs == cs)
}

/// Updates `map` if the chunk's map has changed.
fn check_chunk(link: &mut MdsLink, map: &mut ChunkMap) -> Outcome<Verdict> {
    let mut verdict = Verdict::default();
    for first in (0..MAX_BLOCKS).step_by(WINDOW as usize) {
        let (mut before, mut now) = (None, read_checksums(link, map, first));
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
fn read_checksums(link: &mut MdsLink, map: &ChunkMap, first: u32) -> Outcome<Look> {
    let mut look = Look::default();
    let mut all: Vec<(CsId, Vec<BlockCrc>)> = Vec::new();
    for replica in map.grant.in_sync() {
        let answer = link.ask_shard(replica.addr, &map.checksums_request_in(*RUN, first..first + WINDOW))?;
        let sums = match answer.head.status {
            Status::IoError => None,
            _ => wire::compare::checksums(&answer, WINDOW as usize)
                .map_err(|why| format!("CS#{}: {why}", replica.cs))?,
        };
        let Some(mut sums) = sums else {
            look.damaged.push(replica.cs);
            continue;
        };
        sums.resize(WINDOW as usize, BlockCrc::HOLE);
        all.push((replica.cs, sums));
        let version = match answer.head.status {
            Status::UnknownChunk => Some(Version::default()),
            // A server of release 0.1 tells zeros.
            _ => DataMeta::decode(&answer.meta)
                .ok()
                .map(|meta| Version::told_by(&meta))
                .filter(|v| *v != Version::default()),
        };
        look.versions.extend(version.map(|version| (replica.cs, version)));
    }
    for at in wire::compare::differing_or_gone(&all) {
        if all.iter().any(|(_, sums)| sums[at] != all[0].1[at]) {
            look.differing.insert(first + at as u32, all.iter().map(|(cs, sums)| (*cs, sums[at])).collect());
        } else {
            look.lost_blocks += 1;
        }
    }
    Ok(look)
}

#[cfg(test)]
mod tests {
    use super::*;
    use wire::Sequence;

    /// Replicas with these checksums of block 9, and these versions (0: not told).
    fn look_at(replicas: &[(u32, u64)]) -> Look {
        let numbered = || (1..).map(CsId).zip(replicas.iter().copied());
        let version = |n| Version { last_sequence: Sequence(n), committed: Sequence(n) };
        Look {
            differing: [(9, numbered().map(|(cs, (sum, _))| (cs, BlockCrc(sum))).collect())].into(),
            versions: numbered().filter(|(_, (_, n))| *n > 0).map(|(cs, (_, n))| (cs, version(n))).collect(),
            ..Look::default()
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
