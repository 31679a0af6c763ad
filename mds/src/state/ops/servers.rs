//! Follows the chunk servers that join or leave the cluster, and raises its feature level.

use super::Tables;
use super::coding::lose_fragments;
use super::sets::change_set;
use super::volumes::begin_declaring;
use crate::state::answer::{Effect, Refusal, refuse};
use crate::state::chunks::Chunks;
use crate::state::cluster::Cluster;
use crate::state::command::{SetAction, SetChange};
use crate::state::config;
use crate::state::legacy::EntryRules;
use crate::state::namespace::Namespace;
use crate::state::queries::chunk_view;
use crate::state::recovery::Recovery;
use shards::plural;
use std::collections::BTreeSet;
use wire::mds_api::Severity;
use wire::{ChunkId, ClusterId, CsId, FeatureLevel, Role, Status};

/// The deletions that are forgotten when their server is dropped. The master sees to the rest. Never change it:
/// it decides what an entry does.
const FORGOTTEN_AT_ONCE: usize = 16_384;

/// A chunk server has registered: raises the default of replicas to the number of hosts.
pub(in crate::state) fn follow_hosts(tables: &mut Tables, now: u64) {
    let Tables { namespace, cluster, effects, .. } = tables;
    if !(1..Namespace::MAX_DEFAULT_REPLICAS).contains(&namespace.default_replicas()) {
        return;
    }
    let hosts: BTreeSet<[u8; 16]> = cluster.staying_cs().map(|(_, record)| record.host_id).collect();
    let normal = hosts.len().min(Namespace::MAX_DEFAULT_REPLICAS.into()) as u8;
    if normal <= namespace.default_replicas() {
        return;
    }
    namespace.raise_default_replicas(normal);
    effects.push(Effect::PolicyChanged);
    if namespace.root_follows_hosts() {
        let minimum = namespace.root_policy().minimum;
        let message =
            format!("The cluster has {} hosts: the default is now replicas={normal}:{minimum}", hosts.len());
        cluster.log(now, "MDS", Severity::Info, message, effects);
    }
}

pub(in crate::state) fn drain_cs(
    chunks: &Chunks,
    cluster: &mut Cluster,
    now: u64,
    cs: CsId,
    draining: bool,
    effects: &mut Vec<Effect>,
) -> Result<(), Refusal> {
    if !cluster.set_draining(cs, draining)? {
        return Ok(());
    }
    let left = chunks.replica_count(cs);
    let message = match draining {
        true => format!("CS#{cs} is being removed: {left} replicas have to go elsewhere"),
        false => format!("The removal of CS#{cs} was cancelled: {left} replicas are still there"),
    };
    cluster.log(now, "MDS", Severity::Info, message, effects);
    effects.push(Effect::PolicyChanged);
    Ok(())
}

/// Refused while the server holds in-sync replicas, or with `force` while it holds the only one of a chunk.
pub(in crate::state) fn drop_cs(tables: &mut Tables, now: u64, cs: CsId, force: bool) -> Result<(), Refusal> {
    let waits = |open: &Recovery| {
        open.waiting_chunks > 0 || tables.chunks.coded().chunks_without_base().next().is_some()
    };
    if !force && tables.recoveries.open().is_some_and(waits) {
        let detail = format!("CS#{cs} may hold chunks that the recovery waits for; nothing was dropped");
        return refuse(Status::InvalidArgument, detail);
    }
    let there: Vec<ChunkId> = tables.chunks.on_server(cs, ChunkId(0)).collect();
    let needed = there
        .iter()
        .filter_map(|c| chunk_view(tables.namespace, tables.chunks, tables.snapshots, *c))
        .filter(|view| {
            let in_sync = |other: CsId| view.role_of(other) == Some(Role::InSync);
            in_sync(cs) && (!force || view.in_sync().all(|other| other == cs))
        });
    let needed = needed.count();
    if needed > 0 {
        let detail = match force {
            true => {
                format!(
                    "CS#{cs} holds the only good replica of {}; nothing was dropped",
                    plural(needed, "chunk")
                )
            }
            false => format!("CS#{cs} still holds {}; nothing was dropped", plural(needed, "replica")),
        };
        return refuse(Status::InvalidArgument, detail);
    }
    let is_needed = |fragment: &ChunkId| tables.chunks.coded().is_needed(cs, *fragment, &|_| true);
    let bases = if force {
        tables.chunks.coded().fragments_on(cs).filter(is_needed).count() as u64
    } else {
        tables.chunks.coded().fragment_count(cs)
    };
    if bases > 0 {
        let detail = format!(
            "CS#{cs} holds needed fragments of {}; nothing was dropped",
            plural(bases, "coded chunk")
        );
        return refuse(Status::InvalidArgument, detail);
    }
    tables.cluster.set_dropped(cs)?;
    tables.recoveries.note_lost(cs);
    lose_fragments(tables.chunks, tables.cluster, cs, tables.effects);
    for chunk in there {
        let Some(view) = chunk_view(tables.namespace, tables.chunks, tables.snapshots, chunk) else {
            continue;
        };
        let action = SetAction::Remove { cs, force: true };
        change_set(tables, &SetChange { chunk, epoch: view.epoch, action });
    }
    let most = if tables.cluster.rules().deletes_in_steps() { FORGOTTEN_AT_ONCE } else { usize::MAX };
    let deletes: Vec<ChunkId> = tables.chunks.deletions().on_server(cs).take(most).collect();
    tables.chunks.end_deletions(cs, &deletes);
    tables.effects.push(Effect::CsDropped { cs });
    tables.cluster.log(now, "MDS", Severity::Info, format!("CS#{cs} was dropped"), tables.effects);
    Ok(())
}

pub(in crate::state) fn raise_level(
    namespace: &mut Namespace,
    chunks: &mut Chunks,
    cluster: &mut Cluster,
    now: u64,
    level: FeatureLevel,
    id: ClusterId,
    effects: &mut Vec<Effect>,
) {
    if level <= cluster.level() {
        return;
    }
    if !cluster.rules().lists_families() && EntryRules::at(level).lists_families() {
        chunks.begin_families();
    }
    // A new cluster has no servers yet, and its first level is no event.
    let is_new = cluster.mds_list().next().is_none();
    let (before, rules) = (cluster.rules(), EntryRules::at(level));
    if is_new && cluster.cs_list().next().is_none() && !before.follows_hosts() && rules.follows_hosts() {
        namespace.unset_root_replicas();
    }
    if !is_new && !before.counts_domains() && rules.counts_domains() {
        cluster.leave_off(config::STRICT_DOMAINS);
        effects.push(Effect::StrictDomainsOffered);
    }
    if !cluster.rules().protects_volumes() && EntryRules::at(level).protects_volumes() {
        begin_declaring(namespace);
    }
    cluster.set_level(level, id);
    namespace.set_rules(cluster.rules());
    if !is_new {
        cluster.log(now, "MDS", Severity::Info, format!("The feature level was raised to {level}"), effects);
    }
}
