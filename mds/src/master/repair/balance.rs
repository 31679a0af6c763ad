//! Balance: moves replicas from full servers to empty ones when nothing is to be repaired.
//!
//! The level of a server is the used share of its space; each tier is balanced by itself. Balance begins when levels
//! differ by more than a margin and ends when they differ by a fifth of it, so small differences are left alone.
//!
//! New replicas leave a margin of space free on each server. If no server of a tier has more than that, those with less
//! than half of it give replicas to other tiers: what they hold would soon have no room to grow. Replicas return when
//! there is more than the whole margin, so none goes to and fro.
//!
//! Invariants:
//! - a replica moves from a server above the mean level to one below it, if this ends at most half a replica above the
//!   mean and the two differ by more than [`WORTH_IT`] replicas. So every move brings the levels closer (the sum of
//!   their squared distances from the mean falls), no data moves twice, and moves end;
//! - the chunks of a family move together, one after the other, and count as one replica of their size;
//! - a copy of a chunk whose relatives are unknown shares no data with them, so it may take more than its replica frees.
//!   It is only made if the source is fuller than the target by that factor, or has less than its margin free: otherwise
//!   balance would fill the cluster all by itself;
//! - reports of space are late: until they include a move for certain ([`SETTLE`]), its target may hold the replica
//!   already and its source may have deleted it. A target is judged by the most it may hold, a source by the least;
//! - a chunk is never farther from its policy after a move than before, except for the tier if that is full.

use super::families::Busy;
use super::queue::Urgency;
use super::slots::Slots;
use super::{World, source_of};
use crate::master::placement::{CsView, Deviation};
use crate::state::{ChunkView, Liveness};
use shards::Timestamp;
use shards::sorted::SortedMap;
use std::time::Duration;
use wire::data::MAX_REPLICAS;
use wire::{ChunkId, CsId, Feature, Role};

/// A finished move still counts for this long, until the reports of both servers include it.
const SETTLE: Duration = Duration::from_secs(5);
/// Chunks looked at in one step.
const LOOKS_PER_STEP: usize = 256;
/// Chunks of one server tried for one target.
const LOOKS_PER_PAIR: usize = 32;
/// A server is left alone for [`REST`] after this many of its chunks could not move.
const VAIN_LOOKS: usize = 2048;
const REST: Duration = Duration::from_secs(60);
/// Balance ends when the levels differ by this part of the margin.
const STOP_AT: f64 = 0.2;
/// A move pays if the levels differ by this many replicas. At 1 it would only swap them, and the size of a replica is
/// an estimate.
const WORTH_IT: f64 = 1.5;

/// No further family is chosen while so many chunks wait for their moves.
const MAX_PLANNED: usize = 256;
/// Relatives on each side of a chunk that move with it.
const MAX_RELATIVES: usize = 2048;
/// Planned moves are given up if none begins for this long: the replicas that have moved stay on both servers meanwhile.
const PLAN_TIMEOUT: Duration = Duration::from_secs(600);

/// A replica that is being moved.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Move {
    pub from: CsId,
    pub to: CsId,
    freed_bytes: u64,
    taken_bytes: u64,
    ended: Option<Timestamp>,
}

/// A server as the balancer sees it.
#[derive(Clone, Copy, PartialEq, Debug)]
struct Level {
    cs: CsId,
    reported: f64,
    /// The least and the most that may be used, bytes.
    least: f64,
    most: f64,
    total: f64,
    margin: f64,
    /// It gives no replica away while less than this is used.
    keeps: f64,
    /// The average size of a replica there, if the tier is being balanced.
    replica: f64,
    /// How many times as much its replicas take on other servers, on average; more than 1 if clones share data.
    growth: f64,
    /// Some chunks may be known to move without growing.
    keeps_sharing: bool,
}

/// What the moves that its heartbeats may not show yet do to one server.
#[derive(Clone, Copy, Default)]
struct Flow {
    freed_bytes: u64,
    taken_bytes: u64,
}

impl Level {
    fn of(view: &CsView, flow: Flow, has_room: bool, world: &World<'_>) -> Level {
        let reported = view.total_bytes.saturating_sub(view.free_bytes) as f64;
        let total = view.total_bytes.max(1) as f64;
        let (cs, margin) = (view.cs, view.margin_bytes as f64);
        let keeps = if has_room { 0.0 } else { total - margin / 2.0 };
        let (least, most) =
            ((reported - flow.freed_bytes as f64).max(0.0), reported + flow.taken_bytes as f64);
        let growth = 1.0 + world.registry.space(cs).shared_bytes as f64 / reported.max(1.0);
        let keeps_sharing = world.state.level().has(Feature::ChunkFamilies);
        Level { cs, reported, least, most, total, margin, keeps, replica: 0.0, growth, keeps_sharing }
    }

    fn least_share(&self) -> f64 {
        self.least / self.total
    }

    fn most_share(&self) -> f64 {
        self.most / self.total
    }

    /// It gives replicas only to servers below this level.
    fn gives_below(&self, keeps_sharing: bool) -> f64 {
        let is_short = self.least + self.margin > self.total;
        self.least_share() / if is_short || keeps_sharing { 1.0 } else { self.growth }
    }

    fn gives(&self) -> bool {
        self.least > self.keeps
    }
}

#[derive(Default)]
pub struct Balance {
    moves: SortedMap<ChunkId, Move>,
    /// Moves of families that have not begun, and when the last one did.
    planned: SortedMap<ChunkId, Move>,
    progressed_at: Timestamp,
    /// Tiers that are being balanced.
    active: SortedMap<u8, bool>,
    /// Servers without a chunk that could move: failed tries, and until when they are left alone.
    vain: SortedMap<CsId, (usize, Timestamp)>,
}

impl Balance {
    pub fn is_move(&self, chunk: ChunkId) -> bool {
        self.moves.get(&chunk).is_some_and(|m| m.ended.is_none())
    }

    /// The replica that leaves when the new one has everything.
    pub fn leaver(&self, chunk: ChunkId) -> Option<CsId> {
        self.moves.get(&chunk).filter(|m| m.ended.is_none()).map(|m| m.from)
    }

    /// Something happened to a chunk: its move may have been completed or given up.
    pub fn review(&mut self, chunk: ChunkId, view: Option<&ChunkView>, now: Timestamp) {
        let Some(m) = self.moves.get_mut(&chunk).filter(|m| m.ended.is_none()) else { return };
        let holds = |cs| view.is_some_and(|v| v.role_of(cs).is_some());
        if !holds(m.to) || !holds(m.from) {
            m.ended = Some(now);
        }
    }

    /// The chunk does not exist any more.
    pub fn forget(&mut self, chunk: ChunkId) {
        self.moves.remove(&chunk);
        self.planned.remove(&chunk);
    }

    pub fn is_planned(&self, chunk: ChunkId) -> bool {
        self.planned.contains_key(&chunk)
    }

    /// Gives up planned moves that will not begin: their relatives keep a surplus replica for them.
    pub fn expire(&mut self, world: &World<'_>) {
        let is_off = world.balance_margin <= 0.0;
        if is_off || self.planned.is_empty() || world.now.since(self.progressed_at) > PLAN_TIMEOUT {
            (self.planned, self.progressed_at) = (SortedMap::new(), world.now);
        }
    }

    /// Begins the next planned move of each family, in the order of age.
    fn continue_families(
        &mut self,
        world: &World<'_>,
        slots: &mut Slots,
        busy: &mut Busy,
        is_free: &dyn Fn(ChunkId) -> bool,
    ) -> Vec<(ChunkId, CsId)> {
        let mut begun = Vec::new();
        self.planned.retain(|&chunk, m| {
            if busy.holds_up(chunk, world.state) || !is_free(chunk) {
                return true;
            }
            busy.add(chunk, world.state);
            let target = world.candidates.iter().find(|v| v.cs == m.to);
            let view =
                world.state.chunk(chunk).filter(|v| target.is_some_and(|to| may_move(v, m.from, to, world)));
            let Some(source) = view.and_then(|view| source_of(&view, world.registry)) else { return false };
            let limits = &world.limits;
            if !slots.may_send(source, Urgency::Balance, limits)
                || !slots.may_receive(m.to, Urgency::Balance, limits)
            {
                return true;
            }
            slots.take(source, &[m.to]);
            self.moves.insert(chunk, *m);
            self.progressed_at = world.now;
            begun.push((chunk, m.to));
            false
        });
        begun
    }

    /// The next moves, as (chunk, target). They count as begun, and their slots are taken. `is_free`: whether nothing
    /// else is being done with a chunk.
    pub fn step(
        &mut self,
        world: &World<'_>,
        slots: &mut Slots,
        busy: &mut Busy,
        is_free: &dyn Fn(ChunkId) -> bool,
        random: &mut dyn FnMut() -> u64,
    ) -> Vec<(ChunkId, CsId)> {
        self.moves.retain(|_, m| m.ended.is_none_or(|at| world.now.since(at) < SETTLE));
        let mut tiers: SortedMap<u8, Vec<&CsView>> = SortedMap::new();
        // Servers that are away hold nothing, or there would be no balance now.
        let there = world.servers.values().filter(|v| world.live(v.cs) == Liveness::Active);
        there.for_each(|v| tiers.entry(v.tier).or_default().push(v));
        let (mut begun, mut looks) = (self.continue_families(world, slots, busy, is_free), LOOKS_PER_STEP);
        for (tier, mut views) in tiers {
            let flows = self.flows();
            let has_room = world.candidates.iter().any(|v| v.tier == tier);
            if !has_room {
                views.extend(world.candidates);
            }
            let mut levels: Vec<Level> = views
                .iter()
                .map(|v| Level::of(v, flows.get(&v.cs).copied().unwrap_or_default(), has_room, world))
                .collect();
            if !self.is_active(tier, &levels, world.balance_margin) {
                continue;
            }
            // Not before: counting takes some ms in large clusters.
            for level in &mut levels {
                level.replica = level.reported / world.state.replica_count(level.cs).max(1) as f64;
            }
            while self.planned.len() < MAX_PLANNED
                && let Some((chunks, m)) = self.next_move(world, &levels, slots, is_free, random, &mut looks)
            {
                chunks.iter().for_each(|_| shift(&mut levels, &m));
                match chunks[..] {
                    [chunk] => {
                        self.moves.insert(chunk, m);
                        begun.push((chunk, m.to));
                    }
                    _ => self.planned.extend(chunks.into_iter().map(|chunk| (chunk, m))),
                }
            }
        }
        begun
    }

    fn flows(&self) -> SortedMap<CsId, Flow> {
        let mut flows = SortedMap::<CsId, Flow>::new();
        for m in self.moves.values().chain(self.planned.values()) {
            flows.entry(m.from).or_default().freed_bytes += m.freed_bytes;
            flows.entry(m.to).or_default().taken_bytes += m.taken_bytes;
        }
        flows
    }

    fn is_active(&mut self, tier: u8, levels: &[Level], margin: f64) -> bool {
        let fullest =
            levels.iter().filter(|l| l.gives()).map(|l| l.gives_below(l.keeps_sharing)).fold(0.0, f64::max);
        let spread = fullest - levels.iter().map(Level::most_share).fold(f64::INFINITY, f64::min);
        // Unfinished moves make the levels look closer than they will be: whether to stop is decided when none is left.
        let under_way = !self.moves.is_empty() || !self.planned.is_empty();
        let active = self.active.entry(tier).or_default();
        *active = spread > if *active { margin * STOP_AT } else { margin } || (*active && under_way);
        *active
    }

    /// The chunks to move together, and the move of each. A single one has taken its slots.
    fn next_move(
        &mut self,
        world: &World<'_>,
        levels: &[Level],
        slots: &mut Slots,
        is_free: &dyn Fn(ChunkId) -> bool,
        random: &mut dyn FnMut() -> u64,
        looks: &mut usize,
    ) -> Option<(Vec<ChunkId>, Move)> {
        let total: f64 = levels.iter().map(|l| l.total).sum();
        let mean = levels.iter().map(|l| l.reported).sum::<f64>() / total;
        let rests = |cs| self.vain.get(&cs).is_some_and(|(_, until)| *until > world.now);
        // With large replicas the levels stay apart although no move pays. Trying all pairs would then cost every tick.
        let lowest = levels.iter().map(Level::most_share).fold(f64::INFINITY, f64::min);
        let may_pay = |l: &Level| l.gives_below(l.keeps_sharing) - lowest > WORTH_IT * l.replica / l.total;
        let is_full = |l: &&Level| l.gives() && l.least_share() > mean && may_pay(l) && !rests(l.cs);
        let mut full: Vec<Level> = levels.iter().filter(is_full).copied().collect();
        if full.is_empty() {
            return None;
        }
        full.sort_by(|a, b| b.least_share().total_cmp(&a.least_share()));
        let mut empty: Vec<Level> = levels.iter().filter(|l| l.most_share() < mean).copied().collect();
        empty.sort_by(|a, b| a.most_share().total_cmp(&b.most_share()));
        for to in &empty {
            if !slots.may_receive(to.cs, Urgency::Balance, &world.limits) {
                continue;
            }
            let Some(target) = world.candidates.iter().find(|v| v.cs == to.cs) else { continue };
            for from in &full {
                let size = |chunks: usize| from.replica * from.growth.max(chunks as f64);
                let pays = |copy: f64, keeps_sharing: bool| {
                    let difference = from.gives_below(keeps_sharing) - to.most_share();
                    to.most + copy / 2.0 <= mean * to.total
                        && difference > WORTH_IT * copy / from.total.min(to.total)
                };
                if !pays(size(1), from.keeps_sharing) {
                    continue;
                }
                if *looks == 0 {
                    return None;
                }
                let mut vain = 0;
                let found = chunks_around(world, from.cs, random).take(LOOKS_PER_PAIR).find_map(|chunk| {
                    *looks = looks.checked_sub(1)?;
                    let view = world.state.chunk(chunk).filter(|v| may_move(v, from.cs, target, world));
                    let chunks = view
                        .as_ref()
                        .map_or_else(Vec::new, |_| with_relatives(chunk, from.cs, target, world));
                    *looks = looks.saturating_sub(chunks.len() / 8);
                    let is_known =
                        chunks.iter().all(|chunk| world.state.knows_relatives(*chunk)) || chunks.len() > 1;
                    let view = view.filter(|_| pays(size(chunks.len()), is_known));
                    vain += usize::from(view.is_none());
                    // A chunk that has just moved still counts in the levels.
                    let free = |c: &ChunkId| {
                        is_free(*c) && !self.moves.contains_key(c) && !self.planned.contains_key(c)
                    };
                    let source = source_of(&view?, world.registry).filter(|_| chunks.iter().all(free))?;
                    slots
                        .may_send(source, Urgency::Balance, &world.limits)
                        .then_some((chunks, source, is_known))
                });
                if let Some((chunks, source, is_known)) = found {
                    if chunks.len() == 1 {
                        slots.take(source, &[to.cs]);
                    }
                    self.vain.remove(&from.cs);
                    let taken_bytes = (size(chunks.len()) / chunks.len() as f64) as u64;
                    let freed_bytes = if is_known { taken_bytes } else { from.replica as u64 };
                    let begun = Move { from: from.cs, to: to.cs, freed_bytes, taken_bytes, ended: None };
                    return Some((chunks, begun));
                }
                let (so_far, until) = self.vain.entry(from.cs).or_insert((0, world.now));
                *so_far += vain;
                if *so_far >= VAIN_LOOKS {
                    (*so_far, *until) = (0, world.now.after(REST));
                }
            }
        }
        None
    }
}

/// Counts a move in the levels of its servers.
fn shift(levels: &mut [Level], m: &Move) {
    for level in levels {
        if level.cs == m.from {
            level.least = (level.least - m.freed_bytes as f64).max(0.0);
        } else if level.cs == m.to {
            level.most += m.taken_bytes as f64;
        }
    }
}

/// The chunks of a server, beginning with a random one.
fn chunks_around<'a>(
    world: &World<'a>,
    from: CsId,
    random: &mut dyn FnMut() -> u64,
) -> impl Iterator<Item = ChunkId> + use<'a> {
    let start = ChunkId(random() % world.state.newest_chunk().0.max(1));
    let ahead = world.state.chunks_on(from, start);
    ahead.chain(world.state.chunks_on(from, ChunkId(0)).take_while(move |c| *c <= start))
}

/// A chunk, and those of its relatives that can make the same move.
fn with_relatives(chunk: ChunkId, from: CsId, to: &CsView, world: &World<'_>) -> Vec<ChunkId> {
    let relatives = world.state.relatives(chunk).into_iter().flat_map(|side| side.take(MAX_RELATIVES));
    let can_follow = |relative: &ChunkId| {
        world.state.chunk(*relative).is_some_and(|view| may_move(&view, from, to, world))
    };
    relatives.filter(can_follow).chain([chunk]).collect()
}

/// Whether a chunk has all its replicas and room for one more, and the move takes it no farther from its policy.
fn may_move(view: &ChunkView, from: CsId, to: &CsView, world: &World<'_>) -> bool {
    let now = world.views(view.in_sync());
    let moved: Vec<&CsView> = now.iter().copied().filter(|v| v.cs != from).chain([to]).collect();
    // An overlay is far smaller than the replica that a move is expected to free.
    world.state.base_link(view.chunk).is_none()
        && view.role_of(to.cs).is_none()
        && view.role_of(from) == Some(Role::InSync)
        && now.len() == view.replicas.len()
        && now.len() < MAX_REPLICAS
        && now.len() == usize::from(view.policy.normal)
        && Deviation::of(&moved, &view.policy).on_any_tier()
            <= Deviation::of(&now, &view.policy).on_any_tier()
}
