//! Moves the primary role of a file's chunks to the host of its writer (docs/internals/placement.md, "The primary follows the
//! writer").
//!
//! Clients report the files that they write to. When a writer has lasted ([`writer`]), each of its reports begins a *sweep*
//! over the file's chunks, unless one is under way. No data is copied.
//!
//! Invariants:
//! - a step reads at most [`CHECKS_PER_STEP`] chunks and changes at most [`MOVES_PER_STEP`];
//! - a primary role never moves within a host, and within a room only to the writer's host;
//! - a primary role moves only in a set that no other rule wants to change.

mod writer;

use super::World;
use crate::master::chunks::work::{Reason, WorkTable};
use crate::state::{ChunkView, SetAction, SetChange, Stage, State, config, queries};
use shards::Timestamp;
use shards::mutant::{Mutant, on};
use std::collections::BTreeMap;
use std::time::Duration;
use wire::mds_api::LeaseMode;
use wire::{ChunkId, ClientId, CsId, FileId, Role};
use writer::Writer;

/// Each step that changes a file's maps recalls the permits of its lanes, so steps are few and large.
const STEPS_PER_S: u64 = 2;
const CHECKS_PER_STEP: usize = 4096;
const MOVES_PER_STEP: usize = 1024;
/// Reports of further files are ignored.
const MAX_FILES: usize = 32_768;
/// No lead moves in the sets of a server for this long after it was down, suspected, draining or in maintenance.
const AFTER_TROUBLE: Duration = Duration::from_secs(20);
/// A server that was slow has to serve as a secondary for this long, where its primaries can measure it.
const AFTER_SLOWNESS: Duration = Duration::from_secs(300);

/// Says whether repair lets this server become the primary of the chunk now.
pub type Consent<'a> = &'a dyn Fn(&ChunkView, CsId) -> bool;

#[derive(Default)]
pub struct PrimaryRoles {
    files: BTreeMap<FileId, WrittenFile>,
    troubles: RecentTroubles,
    next_step: Timestamp,
}

#[derive(Default)]
struct WrittenFile {
    writer: Writer,
    /// The writer's, in a cluster with several.
    room: Option<String>,
    sweep: Option<Sweep>,
    /// The last step in this file has moved nothing, so other files go first.
    is_settled: bool,
    visited_at: Timestamp,
}

#[derive(Default)]
struct Sweep {
    next_index: u32,
    moves: usize,
}

/// When servers were last seen unwell, if that still matters.
#[derive(Default)]
struct RecentTroubles {
    troubled: BTreeMap<CsId, Timestamp>,
    slow: BTreeMap<CsId, Timestamp>,
}

impl PrimaryRoles {
    /// A client has written to these files since its last report.
    pub fn report(
        &mut self,
        client: ClientId,
        room: Option<&str>,
        files: &[FileId],
        state: &State,
        now: Timestamp,
    ) {
        let Some(host) = state.leases().host_of(client).filter(|_| max_rate(state) > 0) else { return };
        for &file in files.iter().filter(|file| writer_of(**file, state) == Some(client)) {
            if self.files.len() >= MAX_FILES && !self.files.contains_key(&file) {
                continue;
            }
            let written = self.files.entry(file).or_default();
            written.writer.report(client, now);
            if written.room.as_deref() != room {
                written.room = room.map(String::from);
            }
            if written.writer.has_lasted(host) {
                written.sweep.get_or_insert_default();
            } else {
                written.sweep = None;
                written.is_settled = false;
            }
        }
    }

    /// Proposes the next changes, once those of the last step are applied.
    pub(super) fn step(&mut self, work: &mut WorkTable, world: &World<'_>, consent: Consent) {
        if world.now < self.next_step || work.proposals().any(|(_, why, _)| matches!(why, Reason::Writer(..)))
        {
            return;
        }
        self.next_step = world.now.after(Duration::from_millis(1000 / STEPS_PER_S));
        self.troubles.update(world);
        self.forget_past_writers(world);
        let per_host = max_rate(world.state).div_ceil(STEPS_PER_S) as usize;
        let mut moves_to = BTreeMap::<&str, usize>::new();
        let mut checks = CHECKS_PER_STEP;
        let mut left = MOVES_PER_STEP;
        let mut due: Vec<_> = self.files.iter_mut().filter(|(_, written)| written.sweep.is_some()).collect();
        due.sort_by_key(|(_, written)| (written.is_settled, written.visited_at));
        for (&file, written) in due {
            if checks == 0 {
                break;
            }
            let client = written.writer.client().expect("a sweep ends with its writer");
            let Some(host) = world.state.leases().host_of(client) else { continue };
            let moves = moves_to.entry(host).or_default();
            let most = (per_host - *moves).min(left);
            if most == 0 {
                continue;
            }
            let room = written.room.clone().filter(|_| !on(Mutant::LeadIgnoresRoom));
            let reason = Reason::Writer(client, file);
            let change = |chunk| {
                change_for(chunk, host, room.as_deref(), &self.troubles, consent, world)
                    .filter(|_| work.admits(chunk, reason))
            };
            let found = written.go_on(file, host, &mut checks, most, &change, world);
            *moves += found.len();
            left -= found.len();
            found.into_iter().for_each(|change| work.propose(change, reason, None));
        }
    }

    fn forget_past_writers(&mut self, world: &World<'_>) {
        self.files.retain(|file, written| {
            if written.writer.client().is_some_and(|client| writer_of(*file, world.state) != Some(client)) {
                written.writer.leave();
                written.sweep = None;
            }
            written.writer.matters(world.now)
        });
    }
}

impl WrittenFile {
    /// Continues the sweep until it has used up `checks`, or found `most` changes.
    fn go_on(
        &mut self,
        file: FileId,
        host: &str,
        checks: &mut usize,
        most: usize,
        change: &dyn Fn(ChunkId) -> Option<SetChange>,
        world: &World<'_>,
    ) -> Vec<SetChange> {
        let sweep = self.sweep.take().expect("only a file with a sweep is due");
        let mut chunks = queries::chunk_ids_of(world.state, file, sweep.next_index);
        let mut changes = Vec::new();
        while *checks > 0
            && changes.len() < most
            && let Some((_, chunk)) = chunks.next()
        {
            *checks -= 1;
            changes.extend(change(chunk));
        }
        let moves = sweep.moves + changes.len();
        self.sweep = chunks.next().map(|(next_index, _)| Sweep { next_index, moves });
        self.visited_at = world.now;
        self.is_settled = changes.is_empty();
        if !changes.is_empty() {
            self.writer.followed_to(host);
        }
        if self.sweep.is_none() && moves > 0 {
            tracing::info!(%file, host, chunks = moves, "lead_follows_writer");
        }
        changes
    }
}

impl RecentTroubles {
    fn update(&mut self, world: &World<'_>) {
        for &cs in world.servers.keys() {
            if !world.fitness(cs).is_sound() {
                self.troubled.insert(cs, world.now);
            }
            if world.fitness(cs).is_excluded() {
                self.slow.insert(cs, world.now);
            }
        }
        self.troubled.retain(|_, at| world.now.since(*at) < AFTER_TROUBLE);
        self.slow.retain(|_, at| world.now.since(*at) < AFTER_SLOWNESS);
    }

    /// Whether the set can stay as it is. A guest often moves because its host is down or in maintenance, so a stale
    /// replica there is no obstacle.
    fn is_at_rest(&self, view: &ChunkView, world: &World<'_>) -> bool {
        let stays = |&(cs, role): &(CsId, Role)| match role {
            Role::InSync => !self.troubled.contains_key(&cs),
            Role::Learner => false,
            Role::Stale => {
                world.state.cluster().in_maintenance(cs) || world.registry.away(cs, world.now).is_some()
            }
        };
        (view.write_minimum()..=view.policy.normal.into()).contains(&view.in_sync().count())
            && view.replicas.iter().all(stays)
    }
}

/// The change that lets a server of `host` lead the chunk, or else one of its room, if it should.
fn change_for(
    chunk: ChunkId,
    host: &str,
    room: Option<&str>,
    troubles: &RecentTroubles,
    consent: Consent,
    world: &World<'_>,
) -> Option<SetChange> {
    let state = world.state;
    // Nobody writes to a shared chunk, and a new epoch would end a seal or a thaw.
    let coded = state.chunks().coded();
    let is_converting = coded.base_link(chunk).is_some_and(|link| link.stage != Stage::Coded)
        || coded.rebase_of(chunk).is_some();
    if is_converting || state.chunks().is_shared(chunk) && !on(Mutant::LeadOfSharedMoves) {
        return None;
    }
    let view = state.chunk(chunk)?;
    let primary = view.primary().filter(|cs| !is_on_host(*cs, host, state))?;
    let tier = |cs| world.servers.get(&cs).map(|server| server.tier);
    let suits = |cs: &CsId| {
        !troubles.slow.contains_key(cs) && [Some(view.policy.tier), tier(primary)].contains(&tier(*cs))
    };
    let is_in_room = |cs: &CsId| room.is_some() && state.cluster().room_of_cs(*cs) == room;
    let in_room = || view.in_sync().filter(is_in_room).find(suits).filter(|_| !is_in_room(&primary));
    let cs = view.in_sync().filter(|cs| is_on_host(*cs, host, state)).find(suits).or_else(in_room)?;
    let change = SetChange { chunk, epoch: view.epoch, action: SetAction::Lead { cs } };
    (troubles.is_at_rest(&view, world) && consent(&view, cs)).then_some(change)
}

/// Whether handing the primary role to `next` would take it off the writer's host or perhaps out of its room, so that a
/// sweep would bring it back.
pub fn would_return(view: &ChunkView, next: CsId, state: &State) -> bool {
    let Some(host) = writer_of(view.file, state).and_then(|client| state.leases().host_of(client)) else {
        return false;
    };
    let changes_room = |cs| state.cluster().room_of_cs(cs) != state.cluster().room_of_cs(next);
    view.primary().is_some_and(|cs| is_on_host(cs, host, state) || changes_room(cs))
        && !is_on_host(next, host, state)
        && max_rate(state) > 0
}

/// Primary roles a second to one host; 0: none moves.
fn max_rate(state: &State) -> u64 {
    state.cluster().config_number(config::LEAD_RATE)
}

fn writer_of(file: FileId, state: &State) -> Option<ClientId> {
    state
        .namespace()
        .leases_of_file(file)
        .iter()
        .find(|lease| lease.mode == LeaseMode::Write)
        .map(|lease| lease.client)
}

fn is_on_host(cs: CsId, host: &str, state: &State) -> bool {
    state.cluster().cs(cs).is_some_and(|record| record.host == host)
}
