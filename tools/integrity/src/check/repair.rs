//! Repairs the replicas of one chunk.
//!
//! Invariant: a replica is overwritten only if its own checksums or its version show it to be wrong. Neither a majority nor
//! the primary decides.

use super::compare::{RETRY_AFTER, Verdict, WINDOW};
use super::{Error, Result};
use admin::mds_link::MdsLink;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};
use wire::ask;
use wire::mds_api::ChunkMap;
use wire::{CsId, Status};

/// How long a replica may take to repair a window.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(5);

/// Repairs what is certain. Returns a message for each replica.
pub fn repair_chunk(link: &mut MdsLink, map: &mut ChunkMap, verdict: &Verdict) -> Vec<String> {
    let mut told = Vec::new();
    for (cs, window) in verdict.damaged.iter().filter(|(cs, _)| !verdict.outdated.contains(cs)) {
        told.push(repair_blocks(link, map, *cs, window).unwrap_or_else(|why| format!("CS#{cs}: {why}")));
    }
    if !verdict.undecided.is_empty() {
        told.push(
            "their versions don't show which replica is right: nothing was changed there. Restore the file, or remove \
             the server that you know to be wrong (rm-cs -f)"
                .into(),
        );
    }
    if !verdict.outdated.is_empty() {
        told.extend(have_backfilled(link, map, &verdict.outdated));
    }
    told
}

/// Has a replica replace its damaged blocks with those of the others, and waits until these windows are whole.
fn repair_blocks(link: &mut MdsLink, map: &ChunkMap, cs: CsId, windows: &[u32]) -> Result<String> {
    let addr = map.grant.replicas.iter().find(|r| r.cs == cs).ok_or(Error::ReplicaMoved)?.addr;
    match link.ask_shard(addr, &map.repair_request())?.head.status {
        Status::Ok => {}
        refused => return Err(Error::Refused(refused)),
    }
    for first in windows {
        let began = Instant::now();
        while link.ask_shard(addr, &map.checksums_request(*first..first + WINDOW))?.head.status != Status::Ok
        {
            if began.elapsed() > REPAIR_TIMEOUT {
                return Err(Error::ReplicaStillDamaged);
            }
            std::thread::sleep(RETRY_AFTER / 4);
        }
    }
    Ok(format!("CS#{cs} was repaired from the other replicas"))
}

/// Has replicas backfilled whole from one that is right everywhere. Returns a message for each.
fn have_backfilled(link: &mut MdsLink, map: &mut ChunkMap, bad: &BTreeSet<CsId>) -> Vec<String> {
    if map.grant.in_sync().all(|replica| bad.contains(&replica.cs)) {
        return vec!["no replica is right in all blocks: nothing was changed".into()];
    }
    // The primary last: a replica that is right takes its place, and backfills the others.
    let primary = map.grant.primary().map(|primary| primary.cs);
    let (last, first): (Vec<CsId>, Vec<CsId>) = bad.iter().partition(|cs| Some(**cs) == primary);
    let mut told = Vec::new();
    for cs in first.into_iter().chain(last) {
        told.push(match link.ask(ask::ReportBadReplica { chunk: map.chunk, epoch: map.epoch, cs }) {
        Ok(chunks) => {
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
            Err(why) => why.to_string(),
        });
    }
    told
}

fn is_in_sync(map: &ChunkMap, cs: CsId) -> bool {
    map.grant.in_sync().any(|replica| replica.cs == cs)
}
