//! No file writes to a chunk that several files share. A file that is to be written gets a chunk of its own first: a
//! *fork*, which every chunk server with the original in sync makes from its own copy, without moving data. It replaces
//! the original in the file when all of them have reported it, at the same sequence. Its id belongs to the same shard
//! as the original's on each of these servers.

use super::Tables;
use super::chunks::{delete_strays, leave_chunk, must_delete};
use super::sets::will_lack_domains;
use crate::state::answer::Effect;
use crate::state::chunks::{Chunks, Fork};
use crate::state::cluster::Cluster;
use crate::state::namespace::{Body, Inode};
use crate::state::queries::{awaits_whole_replica, chunk_to_fork, chunk_view};
use std::collections::BTreeSet;
use wire::{ChunkId, CsId, Epoch, FileId, Sequence, shard_of};

/// Ids tried to find one that belongs to the right shards.
const MOST_IDS: u64 = 1_000_000;
/// A fork is in the shard of its original on servers with any number of shards that divides this one.
const USUAL_SHARDS: u16 = 240;
/// Finding an id takes as many tries as there are shards.
const MAX_SHARDS: u32 = 20_000;

pub(super) fn begin_fork(tables: &mut Tables, file: FileId, index: u32) {
    let Tables { namespace, chunks, snapshots, cluster, effects, .. } = tables;
    let Some(from) = chunk_to_fork(namespace, chunks, snapshots, file, index) else { return };
    let Some(view) = chunk_view(namespace, chunks, snapshots, from) else { return };
    let asked: Vec<CsId> = view.in_sync().collect();
    let Some(to) = id_beside(chunks, cluster, from, &asked) else { return };
    chunks.skip_ids_below(to.0 + 1);
    chunks.forks_mut().insert(to, Fork { file, index, from, asked, done: Vec::new() });
    effects.push(Effect::ForkBegun { to });
}

/// A new id that belongs to the same shard as `chunk` on each of the servers.
fn id_beside(chunks: &Chunks, cluster: &Cluster, chunk: ChunkId, servers: &[CsId]) -> Option<ChunkId> {
    let shards: BTreeSet<u16> = match common_shards(cluster, servers) {
        Some(common) if cluster.rules().lists_families() => [common].into(),
        _ => servers.iter().filter_map(|cs| cluster.cs(*cs)).map(|cs| cs.shards).collect(),
    };
    let first = chunks.next_id().0;
    let mut ids = (first..first + MOST_IDS).map(ChunkId);
    ids.find(|id| shards.iter().all(|shards| shard_of(*id, *shards) == shard_of(chunk, *shards)))
}

/// A number of shards that is a multiple of those of these servers, and as far as possible of all that repair may
/// copy a fork to: ids that agree in it agree on each of them. `None` if there is no such number.
fn common_shards(cluster: &Cluster, servers: &[CsId]) -> Option<u16> {
    let multiple = |known: u16, shards: u16| {
        let mut multiples = (u32::from(known)..=MAX_SHARDS).step_by(known.into());
        multiples.find(|multiple| multiple % u32::from(shards.max(1)) == 0).map(|multiple| multiple as u16)
    };
    let needed = servers.iter().filter_map(|cs| cluster.cs(*cs)).map(|cs| cs.shards).try_fold(1, multiple)?;
    let others = cluster.cs_list().filter(|(_, record)| !record.dropped).map(|(_, record)| record.shards);
    Some(others.chain([USUAL_SHARDS]).fold(needed, |known, shards| multiple(known, shards).unwrap_or(known)))
}

/// A chunk server has made its part of a fork, or can't (`None`).
pub(in crate::state) fn forked(tables: &mut Tables, cs: CsId, to: ChunkId, sequence: Option<Sequence>) {
    if tables.chunks.forks().get(to).is_none() {
        // The fork was completed or cancelled, perhaps without this server.
        return delete_strays(tables.chunks, tables.cluster, cs, &[to], tables.effects);
    }
    let Some(sequence) = sequence else {
        return cancel_fork(tables.chunks, tables.cluster, to, tables.effects);
    };
    tables.chunks.forks_mut().note_made(to, cs, sequence);
    end_fork(tables, to);
}

/// The set of a chunk has changed: its forks may not have to wait any more.
pub(super) fn look_at_forks_of(tables: &mut Tables, chunk: ChunkId) {
    let forks = tables.chunks.forks().matching(|fork| fork.from == chunk);
    forks.into_iter().for_each(|to| end_fork(tables, to));
}

/// Puts a fork into its file if all servers that have the original in sync have made it.
fn end_fork(tables: &mut Tables, to: ChunkId) {
    let Some(fork) = tables.chunks.forks().get(to).cloned() else { return };
    let Some(view) = chunk_view(tables.namespace, tables.chunks, tables.snapshots, fork.from).filter(|_| {
        !awaits_whole_replica(tables.namespace, tables.chunks, tables.snapshots, fork.file, fork.from)
    }) else {
        return cancel_fork(tables.chunks, tables.cluster, to, tables.effects);
    };
    let servers: Vec<CsId> = view.in_sync().filter(|cs| fork.asked.contains(cs)).collect();
    // Who has left does not count again: it may have deleted the original, and then takes it for never written.
    tables.chunks.forks_mut().insert(to, Fork { asked: servers.clone(), ..fork.clone() });
    for cs in fork.asked.iter().filter(|cs| !servers.contains(cs)) {
        must_delete(tables.chunks, tables.cluster, *cs, vec![to], tables.effects);
    }
    let of = |cs: &CsId| fork.done.iter().find(|(known, _)| known == cs).map(|(_, sequence)| *sequence);
    let sequences: BTreeSet<Option<Sequence>> = servers.iter().map(of).collect();
    if servers.is_empty() || sequences.len() > 1 && !sequences.contains(&None) {
        // A late write has reached one of them in between, or no server is left: the fork begins anew.
        return cancel_fork(tables.chunks, tables.cluster, to, tables.effects);
    }
    // A server that has not reported comes first.
    let Some(&Some(sequence)) = sequences.iter().next() else { return };
    let Fork { file, index, .. } = fork;
    let epoch = Epoch(view.epoch.0 + 1);
    tables.chunks.complete_fork(to, epoch, sequence, tables.cluster.rules());
    if servers.len() < usize::from(view.policy.minimum) {
        // The original has lost replicas: writes wait here too.
        tables.chunks.history_mut().set_below_minimum(to, Some(epoch));
        tables.chunks.history_mut().set_had_in_sync(to, Some(view.policy.minimum));
    }
    if will_lack_domains(tables.cluster, &view, &servers) {
        tables.chunks.history_mut().set_below_minimum(to, Some(epoch));
        tables.chunks.history_mut().set_lacks_domains(to, true);
    }
    if let Ok(Inode { body: Body::File { chunks: runs, .. }, .. }) = tables.namespace.inode_mut(file) {
        runs.replace(index, to);
    }
    leave_chunk(tables, file, fork.from);
    tables.effects.push(Effect::ChunkBound { chunk: to });
    tables.effects.extend(
        chunk_view(tables.namespace, tables.chunks, tables.snapshots, to)
            .map(|view| Effect::SetChanged { view }),
    );
}

pub(super) fn cancel_forks_of(
    chunks: &mut Chunks,
    cluster: &Cluster,
    chunk: ChunkId,
    effects: &mut Vec<Effect>,
) {
    let forks = chunks.forks().matching(|fork| fork.from == chunk);
    forks.into_iter().for_each(|to| cancel_fork(chunks, cluster, to, effects));
}

pub(super) fn cancel_fork(chunks: &mut Chunks, cluster: &Cluster, to: ChunkId, effects: &mut Vec<Effect>) {
    for cs in chunks.forks_mut().remove(to).into_iter().flat_map(|fork| fork.asked) {
        must_delete(chunks, cluster, cs, vec![to], effects);
    }
}
