//! The order of a rebuild, and its pause, when a guest waits.

use super::cluster::Cluster;
use super::plan::{DiskKind, Place};
use super::timed_guest::{Guest, SECOND};
use super::workload::CHUNK_BYTES;
use client::{Call, WriteHow};
use shards::Buf;
use shards::sim::CrashKind;
use wire::mds_api::ChunkMap;
use wire::{BLOCK_BYTES, CsId, FileId};

/// At 1 MB/s, a server needs a second for each.
const CHUNKS: u64 = 96;

fn write(cluster: &mut Cluster, file: FileId, index: u64, bytes: usize) -> Result<(), String> {
    let data = Buf::from_slice(&vec![7; bytes]);
    let offset = index * CHUNK_BYTES;
    let write = |done| Call::Write { file, offset, data, how: WriteHow::default(), done };
    cluster.client_does(cluster.clients[0], "write", write)
}

/// The chunks of a file of which only this server is in sync, in the order of the queue.
fn blocked_on(cluster: &mut Cluster, file: FileId, cs: CsId) -> Result<Vec<ChunkMap>, String> {
    let is_blocked =
        |map: &ChunkMap| map.file == file && map.grant.in_sync().map(|replica| replica.cs).eq([cs]);
    Ok(cluster.maps()?.into_iter().filter(is_blocked).collect())
}

/// Two of four hosts die, which pauses the rebuild. A write to the last of the blocked chunks ends long before their queue.
pub fn write_overtakes_rebuild(seed: u64) -> Result<(), String> {
    let mut guest = Guest::with_servers(seed, DiskKind::Ssd, 4..5)?;
    let file = guest.maps()?[0].file;
    let cluster = &mut guest.cluster;
    (0..CHUNKS).try_for_each(|index| write(cluster, file, index, CHUNK_BYTES as usize))?;
    cluster.configure("mds.repl.max_rate", 1)?;
    cluster.configure("mds.wd.max_offline_cs_hosts", 1)?;
    cluster.configure("mds.wd.offline_tout", 3000)?;
    cluster.run_for(5 * SECOND)?; // Write-back ends.

    // The chunks that one survivor lacks, a quarter at least, are left on the other one alone.
    let maps = cluster.maps()?;
    let held =
        |n: &usize| maps.iter().filter(|map| map.grant.in_sync().any(|r| r.cs == cluster.cs[*n].id)).count();
    let emptiest = (0..4).min_by_key(held).expect("there are servers");
    let sender = cluster.cs[(emptiest + 1) % 4].id;
    for step in [2, 3] {
        cluster.crash(Place::Cs((emptiest + step) % 4), CrashKind::Process);
    }
    cluster.until("a rebuild of blocked chunks during the pause", 20 * SECOND, |stat| {
        stat.status == "failure" && stat.repair.waiting >= CHUNKS / 8
    })?;

    let before = blocked_on(cluster, file, sender)?;
    let last = before.last().ok_or("no chunk is blocked")?;
    write(cluster, file, last.index.into(), BLOCK_BYTES)?;
    let left = blocked_on(cluster, file, sender)?.len();
    if 3 * left < before.len() {
        return Err(format!("a write has waited until only {left} of {} chunks were blocked", before.len()));
    }
    Ok(())
}
