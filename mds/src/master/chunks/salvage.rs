//! The master's part in `pstorage salvage`: which chunks can't be read, what is left of them, and when they may be
//! replaced. The command copies the data. It also watches for the servers of abandoned chunks.

use super::ancestors;
use crate::master::clients::sessions::Sessions;
use crate::master::servers::Servers;
use crate::master::servers::registry::CsRegistry;
use crate::server::{Context, Requester};
use crate::state::{
    ChunkView, Fragment, Internal, Liveness, NO_SERVER, Refusal, Replacement, SalvageOp, queries,
};
use shards::ConnId;
use shards::mutant::{Mutant, on};
use std::cmp::Reverse;
use std::collections::BTreeSet;
use wire::coding::PlacedBase;
use wire::cs_api::{ChunkReport, CsCommand};
use wire::mds_api::{
    Ancestor, ClientNote, Freshness, LeaseMode, MdsReply, SalvageRequest, SalvageSource, Salvaged,
    UnreadableChunk, UnreadablePage,
};
use wire::{ChunkId, CsId, FileId, Role, Sequence, Status};

/// Chunks that one request looks at: takes some ms.
const SCAN_PER_PAGE: usize = 20_000;
/// A page ends once its chunks have so many files together.
const FILES_PER_PAGE: usize = 256;
/// Abandoned chunks in one command.
const CHUNKS_AT_ONCE: usize = 256;
/// The most chunks in [`DamagedChunks`].
const MAX_DAMAGED: usize = 100_000;

/// Chunks with a damaged replica that had to stay in its set. The state learns of their lost blocks only when they are
/// copied, which may be never. A server repeats its report whenever a read or the scrub meets the damage.
#[derive(Default)]
pub struct DamagedChunks(BTreeSet<ChunkId>);

impl DamagedChunks {
    pub fn note(&mut self, chunk: ChunkId) {
        if self.0.len() >= MAX_DAMAGED {
            self.0.pop_first();
        }
        self.0.insert(chunk);
    }

    /// Whether the last replica may have damaged blocks that no server is expected to bring back.
    fn may_be_lossy(&self, view: &ChunkView, servers: Servers<'_>) -> bool {
        let live = |cs| servers.fitness(cs).of_data();
        let is_last = |cs| queries::may_give_up(servers.state, cs, view.chunk, view.epoch, &live).is_ok();
        self.0.contains(&view.chunk) && view.primary().is_some_and(is_last)
    }
}

pub fn answer(
    request: &SalvageRequest,
    damaged: &DamagedChunks,
    servers: Servers<'_>,
) -> Result<MdsReply, Refusal> {
    let (state, mut page) = (servers.state, UnreadablePage { chunks: Vec::new(), next: None });
    check_ready(servers)?;
    match *request {
        SalvageRequest::Get { chunk } => page.chunks.extend(unreadable(chunk, wire::ROOT, damaged, servers)),
        SalvageRequest::List { top, after } => {
            state.attr(top)?;
            let mut files = 0;
            for (looked, chunk) in state.chunks().ids_after(after).enumerate() {
                page.chunks.extend(
                    unreadable(chunk, top, damaged, servers).inspect(|found| files += found.files.len()),
                );
                if looked == SCAN_PER_PAGE || files >= FILES_PER_PAGE {
                    page.next = Some(chunk);
                    break;
                }
            }
        }
        SalvageRequest::Ancestors { chunk } => {
            let mut all = Vec::from_iter(next_base(chunk, chunk, servers));
            for ancestor in ancestors::reachable(queries::ancestors(state, chunk), servers.registry) {
                let base = state.chunks().coded().base_of(ancestor.chunk);
                all.extend(next_base(ancestor.chunk, chunk, servers));
                all.push((ancestor, base.and_then(|(id, _)| reachable_base(id, servers))));
            }
            return Ok(MdsReply::Ancestors(all));
        }
        SalvageRequest::Replace(_) => unreachable!("it is no query"),
    }
    Ok(MdsReply::Unreadable(Box::new(page)))
}

/// The base that `rebased` is being rebased to, as [`SalvageRequest::Ancestors`] tells it for the chunk `asked`.
fn next_base(
    rebased: ChunkId,
    asked: ChunkId,
    servers: Servers<'_>,
) -> Option<(Ancestor, Option<PlacedBase>)> {
    let state = servers.state;
    let base = state.chunks().coded().next_base(rebased)?;
    let is_own = rebased == asked && queries::is_base_own(state, asked, base);
    let (epoch, last_sequence) = (state.chunk(rebased)?.epoch, (!is_own).then_some(Sequence(0)));
    Some((
        Ancestor { chunk: rebased, epoch, last_sequence, replicas: Vec::new() },
        reachable_base(base, servers),
    ))
}

fn check_ready(servers: Servers<'_>) -> Result<(), Refusal> {
    let detail = if !servers.phase().may_change_chunks() {
        "the metadata is older than the data: see get-event"
    } else if !servers.phase().knows_chunks() {
        "the recovery has not found the chunks yet: see 'pstorage recovery'"
    } else {
        return Ok(());
    };
    Err(Refusal { status: Status::Busy, detail: detail.into() })
}

fn freshness(view: &ChunkView, cs: CsId, servers: Servers<'_>) -> Freshness {
    if view.role_of(cs) == Some(Role::InSync)
        || servers.state.chunks().history().missed_nothing(view.chunk, cs)
    {
        Freshness::Current
    } else if view.in_sync_until.iter().any(|(known, _)| *known == cs) {
        Freshness::Stale
    } else {
        Freshness::Partial
    }
}

/// `None` if all of the chunk can be read, or no file below `top` has it. Only the header tells which base the chunk reads,
/// so the command may still find that nothing is lost.
fn unreadable(
    chunk: ChunkId,
    top: FileId,
    damaged: &DamagedChunks,
    servers: Servers<'_>,
) -> Option<UnreadableChunk> {
    let Servers { state, registry, now, .. } = servers;
    let view = state.chunk(chunk)?;
    let is_up = |cs: CsId, id: ChunkId| registry.conn_for(cs, id).is_some();
    let is_online = view.in_sync().any(|cs| is_up(cs, chunk));
    let coded = state.chunks().coded();
    let base = coded.base_of(chunk).map(|(id, _)| id);
    let is_active = |fragment: &Fragment| servers.fitness(fragment.cs).serves();
    let records = coded.bases_of(chunk).filter_map(|id| coded.base(id));
    let lacking =
        Vec::from_iter(records.filter(|record| record.spare(|f| is_active(f) && !f.is_damaged) < 0));
    let is_lossy = state.chunks().losses().of(chunk).next().is_some() || damaged.may_be_lossy(&view, servers);
    if is_online && lacking.is_empty() && !is_lossy || !queries::is_used_below(state, chunk, top) {
        return None;
    }
    let left_at =
        |cs: CsId| view.in_sync_until.iter().find(|(known, _)| *known == cs).map(|(_, epoch)| *epoch);
    let source = |cs| SalvageSource {
        cs,
        addr: registry.addr_of(cs, chunk),
        freshness: freshness(&view, cs, servers),
    };
    let members = || view.replicas.iter().map(|(cs, _)| *cs);
    let mut sources: Vec<SalvageSource> = members().filter(|cs| is_up(*cs, chunk)).map(source).collect();
    sources.sort_by_key(|s| (s.freshness, view.role_of(s.cs) != Some(Role::InSync), Reverse(left_at(s.cs))));
    let fragments = lacking.iter().flat_map(|record| &record.fragments);
    let mut down = if is_online { Vec::new() } else { keepers(&view, servers) };
    down.extend(fragments.filter(|f| f.cs != NO_SERVER && !is_active(f)).map(|f| f.cs));
    down.sort_unstable();
    down.dedup();
    let files = state.chunks().files_of(chunk);
    let leases = files.iter().flat_map(|file| state.namespace().leases_of_file(*file));
    Some(UnreadableChunk {
        chunk,
        epoch: view.epoch,
        index: view.index,
        // The chunks of a file that is being deleted go by themselves.
        chunk_bytes: files.iter().find_map(|file| state.attr(*file).ok())?.chunk_bytes,
        policy: view.policy.replicas(),
        last_writer: files.iter().map(|file| state.namespace().last_writer(*file)).max().unwrap_or_default(),
        oldest_lease: leases.filter(|lease| lease.mode == LeaseMode::Write).map(|lease| lease.id).min(),
        files: files.iter().filter_map(|file| Some((*file, state.attr(*file).ok()?.size_bytes))).collect(),
        is_online,
        sources,
        obstacle: obstacle(chunk, is_online, &down, servers),
        down: down.iter().map(|cs| (*cs, registry.away(*cs, now).unwrap_or_default().as_secs())).collect(),
        base: base.and_then(|id| reachable_base(id, servers)),
        is_base_own: base.is_some_and(|id| queries::is_base_own(state, chunk, id)),
    })
}

/// With port 0 for each fragment that is down: the registry remembers the last address.
fn reachable_base(id: ChunkId, servers: Servers<'_>) -> Option<PlacedBase> {
    let mut placed = super::coding::placed(id, servers.state, servers.registry)?;
    for (fragment, place) in (id.0..).map(ChunkId).zip(&mut placed.places) {
        if servers.registry.conn_for(place.cs, fragment).is_none()
            || servers.fitness(place.cs).must_leave_sets()
        {
            place.addr.set_port(0);
        }
    }
    Some(placed)
}

/// The servers that are down, and may have every acknowledged write.
fn keepers(view: &ChunkView, servers: Servers<'_>) -> Vec<CsId> {
    let is_current =
        |cs: &CsId| view.primary().is_none() || freshness(view, *cs, servers) == Freshness::Current;
    let is_down = |cs: &CsId| servers.registry.conn_for(*cs, view.chunk).is_none();
    let exists = |cs: &CsId| servers.state.cluster().is_member(*cs);
    view.replicas.iter().map(|(cs, _)| *cs).filter(is_current).filter(is_down).filter(exists).collect()
}

fn obstacle(chunk: ChunkId, is_online: bool, down: &[CsId], servers: Servers<'_>) -> Option<String> {
    let state = servers.state;
    if let Some(cs) = down.iter().find(|cs| state.cluster().in_maintenance(**cs)) {
        return Some(format!("CS#{cs} is in maintenance: end that first"));
    }
    // Nothing is kept of a coded chunk, so its servers get their time to return.
    if state.chunks().coded().base_of(chunk).is_some()
        && let Some(cs) = down.iter().find(|cs| servers.fitness(**cs).of_data() != Liveness::Offline)
    {
        return Some(format!(
            "it is coded, and CS#{cs} is not offline yet (mds.wd.offline_tout): start it, or wait"
        ));
    }
    let files = state.chunks().files_of(chunk);
    let mut leases = files
        .iter()
        .flat_map(|file| state.namespace().leases_of_file(*file).iter().map(move |lease| (file, lease)));
    let (file, lease) = leases.find(|(_, lease)| lease.mode == LeaseMode::Write)?;
    // A server that is only cut off from the master takes writes for half of this time.
    let may_take_writes = |cs: &CsId| {
        servers.registry.away(*cs, servers.now).is_none_or(|away| away < state.cluster().believed_timeout())
    };
    let advice = match () {
        () if is_online => "stop the program that uses it",
        () if down.iter().any(may_take_writes) => {
            "wait until its servers have been down for mds.lease.timeout"
        }
        () => return None,
    };
    Some(format!("{} is {}: {advice}", state.path_of(*file), state.leases().describe_holder(lease)))
}

pub fn replace(
    requester: Requester,
    salvaged: &Salvaged,
    damaged: &DamagedChunks,
    registry: &CsRegistry,
    sessions: &Sessions,
    cx: &mut Context<'_>,
) {
    let &Salvaged { chunk, epoch, last_writer, was_online, copy, old_blocks, lost_blocks } = salvaged;
    let (state, servers) = (cx.state, registry.servers(cx));
    if cx.refuses(requester, check_ready(servers)) {
        return;
    }
    let found = unreadable(chunk, wire::ROOT, damaged, servers).filter(|found| found.is_online == was_online);
    let (Some(found), Some(view)) = (found, state.chunk(chunk)) else {
        return cx.refuse(
            requester,
            Status::Busy,
            "its servers have changed meanwhile: repeat the command".into(),
        );
    };
    if let Some(why) = found.obstacle {
        // A client keeps the lease of a file for a while after it was closed.
        for (file, _) in found.files.into_iter().filter(|_| was_online) {
            state
                .namespace()
                .leases_of_file(file)
                .iter()
                .for_each(|l| sessions.tell(l.client, &ClientNote::Wanted { file }, cx));
        }
        return cx.refuse(requester, Status::FileBusy, why);
    }
    let is_kept =
        !was_online && state.chunks().coded().base_of(chunk).is_none() && !on(Mutant::DeleteAbandoned);
    let keepers = if is_kept { keepers(&view, servers) } else { Vec::new() };
    let last_writer = was_online.then_some(last_writer);
    let replacement = Replacement { chunk, epoch, last_writer, copy, old_blocks, lost_blocks, keepers };
    cx.propose_for_admin(requester, Internal::Salvage(Box::new(SalvageOp::Replace(replacement))));
}

/// A shard has registered, and serves nobody yet: it must refuse clients that still have the maps of abandoned chunks.
pub fn fence(conn: ConnId, cs: CsId, registry: &CsRegistry, cx: &mut Context<'_>) {
    let held = cx.state.chunks().abandoned_chunks().filter(|(_, abandoned)| abandoned.servers.contains(&cs));
    let here = held.filter(|(chunk, _)| registry.conn_for(cs, *chunk) == Some(conn));
    let chunks: Vec<ChunkReport> =
        here.map(|(chunk, abandoned)| ChunkReport { chunk, epoch: abandoned.epoch }).collect();
    chunks.chunks(CHUNKS_AT_ONCE).for_each(|part| cx.command_cs(conn, &CsCommand::Fence(part.to_vec())));
}

/// Puts abandoned chunks into `/lost+found` when a server is back, and forgets them when none is left.
pub fn reclaim(budget: usize, registry: &CsRegistry, cx: &mut Context<'_>) {
    let state = cx.state;
    let servers = registry.servers(cx);
    let is_dropped = |cs: &CsId| !state.cluster().is_member(*cs);
    let due = state.chunks().abandoned_chunks().filter_map(|(chunk, abandoned)| {
        let back = abandoned.servers.iter().copied().find(|cs| servers.fitness(*cs).serves_chunk(chunk));
        (back.is_some() && queries::may_add_lost_files(state.namespace(), state.snapshots())
            || abandoned.servers.iter().all(is_dropped))
        .then_some((chunk, back))
    });
    let chunks: Vec<_> = due.take(budget).collect();
    if !chunks.is_empty() {
        cx.propose_own(Internal::Salvage(Box::new(SalvageOp::Reclaim(chunks))));
    }
}
