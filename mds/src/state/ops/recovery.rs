//! The entries that reconcile a recovered state with the chunk servers (docs/internals/recovery.md).
//!
//! Invariants:
//! - the epoch and the set of a waiting chunk stay as they were in the copy: they are evidence;
//! - while a recovery is open, no replica from before it is deleted for being unknown.

use super::Tables;
use super::attributes::add_mark;
use super::chunks::{delete_chunks, leave_chunk};
use super::coding::unconfirm_base;
use super::lost_found::add_lost_file;
use super::servers::{drop_cs, raise_level};
use crate::state::answer::{Effect, Refusal, refuse};
use crate::state::chunks::{ChunkRecord, Chunks, LostFile, MOST_CS, Replicas};
use crate::state::cluster::Cluster;
use crate::state::legacy::LEVEL_OF_CODED_CHUNKS;
use crate::state::namespace::{Body, Namespace};
use crate::state::queries::{
    self, KNOWS_DELETIONS, chunk_map, chunk_policy, chunk_view, contradicts_binding, is_used_since_recovery,
    lacks_binding, may_add_lost_files,
};
use crate::state::recovery::Recoveries;
use rkyv::{Archive, Deserialize, Serialize};
use shards::plural;
use wire::data::MAX_REPLICAS;
use wire::mds_api::{Severity, doubt};
use wire::recovery::change;
use wire::{ChunkId, CsId, Epoch, FileId, LeaseId, Role, Status};

/// The lost servers may have given epochs that no replica has adopted yet.
pub const SKIPPED_EPOCHS: u32 = 1 << 16;

/// A log entry about a recovery or a backup.
#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub enum RecoveryStep {
    /// Chunk servers that joined or left the cluster after the copy was made.
    Servers {
        added: Vec<CsId>,
        retired: Vec<CsId>,
    },
    /// These chunks became part of these files, at these indexes, after the copy was made. They begin as waiting.
    Bind(Vec<(ChunkId, FileId, u32)>),
    Resolve(Vec<Resolution>),
    /// A server that came late holds newer data of these files than the cluster uses.
    Uncertain(Vec<FileId>),
    /// Enough is known to serve clients.
    Serve,
    /// The administrator closes the recovery: chunks that are still unknown are deleted from now on.
    Finish,
    /// A backup of the metadata as of this time is complete.
    BackedUp {
        time_ms: u64,
    },

    // Level 7.
    Mark(Vec<Finding>),
    /// Files of `/lost+found` for chunks that have none. These begin as waiting.
    Adopt(Vec<LostFile>),
}

/// A reason to mark a file.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Archive, Serialize, Deserialize)]
pub struct Finding {
    pub file: FileId,
    /// Bits of [`doubt`].
    pub doubts: u8,
    /// The file has data up to here.
    pub size_bytes: u64,
}

/// Where a waiting chunk is.
#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct Resolution {
    pub chunk: ChunkId,
    /// The highest that is known to have existed.
    pub epoch: Epoch,
    /// The primary first. Empty: no server holds the chunk, and its files get a hole.
    pub in_sync: Vec<CsId>,
    pub stale: Vec<CsId>,
    /// The newest lease that has written the chunk.
    pub lease: LeaseId,
    /// Bits of [`change`], for its files.
    pub changes: u8,
}

pub(in crate::state) fn recovery_step(
    tables: &mut Tables,
    now: u64,
    step: &RecoveryStep,
) -> Result<(), Refusal> {
    let lacks_bases =
        *step == RecoveryStep::Finish && tables.chunks.coded().chunks_without_base().next().is_some();
    if let RecoveryStep::BackedUp { time_ms } = step {
        tables.recoveries.note_backup(now.min(*time_ms));
        return Ok(());
    }
    let open = tables.recoveries.count_step()?;
    match step {
        RecoveryStep::Servers { added, retired } => {
            open.added.extend(added);
            open.retired.extend(retired);
            enter_servers(tables, now, added, retired);
        }
        RecoveryStep::Bind(bindings) => bind(tables, bindings),
        RecoveryStep::Resolve(resolutions) => resolutions.iter().for_each(|r| resolve_chunk(tables, now, r)),
        RecoveryStep::Mark(findings) => {
            findings.iter().for_each(|finding| note_finding(tables.namespace, tables.recoveries, finding))
        }
        RecoveryStep::Adopt(files) => adopt_orphans(tables, now, files),
        RecoveryStep::Uncertain(files) => {
            files.iter().for_each(|file| tables.recoveries.note_change(*file, change::UNCERTAIN));
            let message = format!(
                "A chunk server that came late holds newer data of {}: see 'pstorage recovery'",
                plural(files.len(), "file")
            );
            tables.cluster.log(now, "MDS", Severity::Err, message, tables.effects);
        }
        RecoveryStep::Serve => {
            open.is_serving = true;
            let message = match open.waiting_chunks {
                0 => "The recovered cluster serves clients".into(),
                n => format!(
                    "The recovered cluster serves clients; waiting for servers: {}",
                    plural(n, "chunk")
                ),
            };
            tables.cluster.log(now, "MDS", Severity::Info, message, tables.effects);
        }
        RecoveryStep::Finish if open.waiting_chunks > 0 || lacks_bases || !open.is_serving => {
            let why = "chunks wait for their servers: start these, or delete the files that 'recovery' lists as \
                           waiting";
            return refuse(Status::Busy, why);
        }
        RecoveryStep::Finish => {
            tables.recoveries.finish();
            tables.chunks.keep_below(None);
            tables.namespace.properties_mut().set(wire::ROOT, KNOWS_DELETIONS, None);
            tables.effects.push(Effect::RecoveryFinished);
            let message = "The recovery is finished: chunks that no file has are deleted".into();
            tables.cluster.log(now, "MDS", Severity::Info, message, tables.effects);
        }
        RecoveryStep::BackedUp { .. } => {}
    }
    Ok(())
}

fn note_finding(
    namespace: &mut Namespace,
    recoveries: &mut Recoveries,
    &Finding { file, mut doubts, size_bytes: end }: &Finding,
) {
    let is_in_use = is_used_since_recovery(namespace, recoveries, file);
    let Ok(inode) = namespace.inode_mut(file) else { return };
    let mut former_bytes = None;
    match &mut inode.body {
        // A server has come late, and a client has relied on the size.
        Body::File { size_bytes, .. } if *size_bytes < end && is_in_use => doubts = doubt::UNCERTAIN,
        Body::File { size_bytes, .. } if *size_bytes < end => {
            former_bytes = Some(std::mem::replace(size_bytes, end))
        }
        _ => {}
    }
    add_mark(namespace, file, doubts, former_bytes);
    if doubts & (doubt::MIXED | doubt::UNCERTAIN | doubt::INCOMPLETE) != 0 {
        recoveries.note_change(file, change::UNCERTAIN);
    }
}

fn adopt_orphans(tables: &mut Tables, now: u64, files: &[LostFile]) {
    let Tables { namespace, chunks, snapshots, cluster, effects, .. } = tables;
    let mut adopted = 0;
    for lost in files {
        // Otherwise the master looks again.
        if may_add_lost_files(namespace, snapshots)
            && lost.chunks.iter().all(|(_, chunk)| !chunks.contains(*chunk))
        {
            let file = add_lost_file(namespace, snapshots, lost, now);
            lost.chunks.iter().for_each(|(index, chunk)| add_waiting(chunks, *chunk, file, *index));
            adopted += lost.chunks.len();
        }
    }
    if adopted > 0 {
        let message =
            format!("The recovery has put {} without a file into /lost+found", plural(adopted, "chunk"));
        cluster.log(now, "MDS", Severity::Warn, message, effects);
    }
}

fn add_waiting(chunks: &mut Chunks, chunk: ChunkId, file: FileId, index: u32) {
    chunks.insert(chunk, ChunkRecord { file, index, epoch: Epoch(0), replicas: Replicas::new(&[]) });
}

fn enter_servers(tables: &mut Tables, now: u64, added: &[CsId], retired: &[CsId]) {
    for cs in added.iter().chain(retired).filter(|cs| cs.0 < MOST_CS - 1) {
        tables.cluster.insert_cs(*cs, [0; 16], "");
    }
    for cs in retired {
        // Refused if the server has turned out to hold the only good replica of a chunk.
        let _ = drop_cs(tables, now, *cs, true);
    }
}

/// Makes a hole of a chunk in all its files.
fn unbind(tables: &mut Tables, chunk: ChunkId, changes: u8) {
    let Some(index) = tables.chunks.get(chunk).map(|record| record.index) else { return };
    for file in tables.chunks.files_of(chunk) {
        if let Ok(Body::File { chunks: runs, .. }) =
            tables.namespace.inode_mut(file).map(|inode| &mut inode.body)
        {
            runs.remove(index);
        }
        tables.recoveries.note_change(file, changes);
    }
    forget_chunk(tables.chunks, tables.cluster, chunk);
}

fn bind(tables: &mut Tables, bindings: &[(ChunkId, FileId, u32)]) {
    let mut bound = Vec::new();
    for &(chunk, file, index) in bindings {
        if contradicts_binding(tables.chunks, tables.recoveries, chunk, file, index) {
            unbind(tables, chunk, change::UNCERTAIN);
        }
        if !lacks_binding(tables.namespace, tables.chunks, tables.recoveries, chunk, file, index) {
            continue;
        }
        // A server has come late, and a client has relied on what the file holds.
        if is_used_since_recovery(tables.namespace, tables.recoveries, file) {
            tables.recoveries.note_change(file, change::UNCERTAIN);
            continue;
        }
        if let Some(old) = chunk_map(tables.namespace, tables.chunks, tables.snapshots, file, index, 1)
            .unwrap_or_default()
            .pop()
            && !leave_chunk(tables, file, old.chunk)
        {
            forget_chunk(tables.chunks, tables.cluster, old.chunk); // A clone that the copy does not know has it, or it was deleted.
        }
        if let Ok(Body::File { chunks: runs, .. }) =
            tables.namespace.inode_mut(file).map(|inode| &mut inode.body)
        {
            runs.replace(index, chunk);
        }
        add_waiting(tables.chunks, chunk, file, index);
        tables.recoveries.note_change(file, change::REBOUND);
        bound.push(file);
    }
    // Clients may have cached the holes: the files get another version.
    if tables.recoveries.open().is_some_and(|open| open.is_serving) {
        let version = tables.leases.take_id();
        for file in bound {
            if let Some(inode) = tables.namespace.get_mut(file) {
                inode.last_writer = version;
            }
            tables.leases.end_generation(file);
        }
    }
}

/// Removes a chunk from the state, and from no server.
fn forget_chunk(chunks: &mut Chunks, cluster: &Cluster, chunk: ChunkId) {
    let deletes = chunks.deletions().clone();
    delete_chunks(chunks, cluster, &[chunk], &mut Vec::new());
    *chunks.deletions_mut() = deletes;
}

fn resolve_chunk(tables: &mut Tables, now: u64, resolution: &Resolution) {
    let Resolution { chunk, epoch, lease, changes, .. } = *resolution;
    let Some(record) = tables.chunks.get(chunk).filter(|r| r.replicas.is_waiting()).cloned() else {
        return;
    };
    let members = |servers: &[CsId], role| -> Vec<(CsId, Role)> {
        let exists = |cs: &&CsId| tables.cluster.is_member(**cs);
        servers.iter().filter(exists).map(|cs| (*cs, role)).collect()
    };
    let mut set = members(&resolution.in_sync, Role::InSync);
    let in_sync = set.len();
    if in_sync < resolution.in_sync.len() {
        return; // A server was removed meanwhile, so the master decides again.
    }
    set.extend(members(&resolution.stale, Role::Stale));
    set.truncate(MAX_REPLICAS);
    let files = tables.chunks.files_of(chunk);
    files.iter().for_each(|file| tables.recoveries.note_change(*file, changes));
    if in_sync == 0 {
        return unbind(tables, chunk, 0);
    }
    // Of two clients that both held a lease once, only the later one may repeat its writes.
    if let ([file], true) = (&files[..], tables.recoveries.predates(lease.0))
        && let Some(inode) = tables.namespace.get_mut(*file)
    {
        inode.last_writer = inode.last_writer.max(lease);
    }
    let epoch = Epoch(epoch.max(record.epoch).0.saturating_add(SKIPPED_EPOCHS));
    let policy = chunk_policy(tables.namespace, tables.chunks, tables.snapshots, chunk, record.file);
    let had = tables.chunks.history().had_in_sync(chunk);
    let had = had.max(set.len().max(record.replicas.iter().count()) as u8).min(policy.normal);
    tables.chunks.history_mut().set_had_in_sync(chunk, (in_sync < usize::from(had)).then_some(had));
    let servers: Vec<CsId> = set[..in_sync].iter().map(|(cs, _)| *cs).collect();
    let before: Vec<CsId> = record.replicas.iter().chain(set.iter().copied()).map(|(cs, _)| cs).collect();
    let lacks_domains = super::sets::loses_needed_domain(tables.cluster, &policy, &before, &servers);
    tables.chunks.history_mut().set_lacks_domains(chunk, lacks_domains);
    if in_sync < usize::from(had.min(policy.minimum)) || lacks_domains {
        tables.chunks.history_mut().set_below_minimum(chunk, Some(epoch));
    }
    tables.chunks.set_replicas(chunk, epoch, Replicas::new(&set));
    if epoch.may_have_base() {
        // Earlier releases have recovered copies at a lower level than the chunks had.
        let id = tables.cluster.cluster_info().id.expect("a recovered cluster has an identity");
        raise_level(
            tables.namespace,
            tables.chunks,
            tables.cluster,
            now,
            LEVEL_OF_CODED_CHUNKS,
            id,
            tables.effects,
        );
        unconfirm_base(tables.chunks, chunk);
    }
    if in_sync < usize::from(policy.normal) || in_sync < set.len() {
        tables.effects.extend(
            chunk_view(tables.namespace, tables.chunks, tables.snapshots, chunk)
                .map(|view| Effect::SetChanged { view }),
        );
    }
}
