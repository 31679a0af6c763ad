//! Gives the chunk servers their positions on the rings of the copysets, so that a new disk takes the place of the one that it
//! replaces (docs/internals/placement.md).
//!
//! Invariants:
//! - the first ring positions are the places that the servers have without ring positions, so an upgrade changes no copyset;
//! - no two ring positions have the same number;
//! - a server changes its ring position only while it holds little.

use super::{Servers, members};
use crate::master::chunks::placement::{self, Availability, CsView};
use crate::server::Context;
use crate::state::{CsRecord, Internal, Liveness, PositionChange, RingPosition};
use shards::Timestamp;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use wire::CsId;

/// A vacant ring position waits so long for a new disk. Then the rings close.
pub const KEPT_VACANT_MS: u64 = 7 * 24 * 3600 * 1000;
/// Between two looks while no server changes.
const PAUSE: Duration = Duration::from_secs(1);
/// For a new ring position.
const NUMBERS_TRIED: u32 = 16;

#[derive(Default)]
pub struct PositionKeeper {
    look_at: Timestamp,
    /// The registry's version at the last look.
    version: u64,
    /// The last entry that was proposed.
    index: u64,
}

impl PositionKeeper {
    /// A removal has begun or was cancelled.
    pub fn check_soon(&mut self) {
        self.look_at = Timestamp(0);
    }

    pub fn tick(&mut self, servers: Servers<'_>, cx: &mut Context<'_>) {
        let version = servers.registry.version();
        let is_due = servers.now >= self.look_at || version != self.version;
        if !is_due || servers.state.applied() < self.index {
            return;
        }
        self.look_at = servers.now.after(PAUSE);
        self.version = version;
        let ring_positions = changes(servers, servers.max_partners(), cx.wall_ms());
        if !ring_positions.is_empty() {
            cx.propose_own(Internal::SetSeats { ring_positions });
            self.index = cx.consensus.last_index();
        }
    }
}

/// The ring positions as a [`placement::Pool`] holds them.
pub fn of_pool(servers: Servers<'_>) -> BTreeMap<CsId, placement::RingPosition> {
    with_holders(servers.state.cluster().ring_positions().all(), servers)
}

fn with_holders(
    ring_positions: impl Iterator<Item = (CsId, RingPosition)>,
    servers: Servers<'_>,
) -> BTreeMap<CsId, placement::RingPosition> {
    let of = |(cs, ring_position): (CsId, RingPosition)| {
        let CsRecord { host_id, location, tier, .. } = servers.state.cluster().cs(cs)?.clone();
        let holder = CsView { cs, host_id, location, tier, ..CsView::default() };
        Some((cs, placement::RingPosition { number: ring_position.number, holder }))
    };
    ring_positions.filter_map(of).collect()
}

/// A server that is in copysets, or is to be.
struct Present<'a> {
    cs: CsId,
    record: &'a CsRecord,
    /// At most half of its share of the tier's replicas and fragments.
    holds_little: bool,
}

fn present(servers: Servers<'_>) -> Vec<Present<'_>> {
    let chunks = servers.state.chunks();
    let held = |cs| u128::from(chunks.replica_count(cs) + chunks.coded().fragment_count(cs));
    let space = |cs| u128::from(servers.registry.space(cs).total_bytes);
    let is_present = |(cs, record): &(CsId, &CsRecord)| {
        !record.draining && servers.fitness(*cs).availability() != Availability::Gone
    };
    let all: Vec<(CsId, &CsRecord)> = members(servers.state).filter(is_present).collect();
    let mut tiers = BTreeMap::<u8, (u128, u128)>::new();
    for (cs, record) in &all {
        let sums = tiers.entry(record.tier).or_default();
        *sums = (sums.0 + held(*cs), sums.1 + space(*cs));
    }
    let judge = |(cs, record): (CsId, &'_ CsRecord)| {
        let (all_held, all_space) = tiers[&record.tier];
        2 * held(cs) * all_space <= all_held * space(cs)
    };
    all.into_iter().map(|(cs, record)| Present { cs, record, holds_little: judge((cs, record)) }).collect()
}

/// What has to change in the ring positions.
pub fn changes(servers: Servers<'_>, max_partners: usize, wall_ms: u64) -> Vec<PositionChange> {
    let stored = servers.state.cluster().ring_positions();
    let needs_positions =
        !stored.is_empty() || placement::has_copysets(members(servers.state).count(), 2, max_partners);
    if !needs_positions {
        return Vec::new();
    }
    let mut ring_positions: BTreeMap<CsId, RingPosition> = stored
        .all()
        .filter_map(|(cs, ring_position)| Some((cs, kept(cs, ring_position, servers, wall_ms)?)))
        .collect();
    let is_missed = |(cs, ring_position): &(&CsId, &RingPosition)| {
        !ring_position.is_new
            && (ring_position.vacant_since_ms.is_some()
                || servers.fitness(**cs).shown() == Liveness::Inactive)
    };
    let missed: Vec<CsId> = ring_positions.iter().filter(is_missed).map(|(cs, _)| *cs).collect();
    for server in present(servers) {
        assign_position(&server, &missed, &mut ring_positions, servers);
    }
    let known: BTreeSet<CsId> =
        stored.all().map(|(cs, _)| cs).chain(ring_positions.keys().copied()).collect();
    let now = known.into_iter().map(|cs| (cs, ring_positions.get(&cs).copied()));
    now.filter(|(cs, ring_position)| stored.of(*cs) != *ring_position).collect()
}

/// What becomes of a ring position as its server goes or returns.
fn kept(cs: CsId, ring_position: RingPosition, servers: Servers<'_>, wall_ms: u64) -> Option<RingPosition> {
    let record = servers.state.cluster().cs(cs)?;
    let fitness = servers.fitness(cs);
    let is_offline = fitness.shown() == Liveness::Offline && fitness.availability() == Availability::Gone;
    let vacant_since_ms = match fitness.shown() {
        _ if record.dropped || record.draining || is_offline => {
            ring_position.vacant_since_ms.or(Some(wall_ms))
        }
        Liveness::Active => None,
        // A new master has yet to find out whether it is still offline.
        _ => ring_position.vacant_since_ms,
    };
    let is_given_up =
        |since_ms: u64| ring_position.is_new || wall_ms.saturating_sub(since_ms) >= KEPT_VACANT_MS;
    (!vacant_since_ms.is_some_and(is_given_up)).then_some(RingPosition { vacant_since_ms, ..ring_position })
}

/// A server that is new takes a vacant ring position of its host and tier, or else makes one. `missed`: the servers whose
/// ring positions are vacant, or may be soon.
fn assign_position(
    server: &Present<'_>,
    missed: &[CsId],
    ring_positions: &mut BTreeMap<CsId, RingPosition>,
    servers: Servers<'_>,
) {
    let cluster = servers.state.cluster();
    let own = ring_positions.get(&server.cs).copied();
    if own.is_some_and(|own| !own.is_new) {
        return;
    }
    if server.holds_little {
        let is_beside =
            |other: &CsRecord| (other.host_id, other.tier) == (server.record.host_id, server.record.tier);
        let beside = missed.iter().filter(|cs| cluster.cs(**cs).is_some_and(is_beside));
        let beside: Vec<(CsId, RingPosition)> =
            beside.filter_map(|cs| Some((*cs, *ring_positions.get(cs)?))).collect();
        // An offline server may return, so the ring position of one that was removed goes first.
        let may_return = |cs: CsId| cluster.cs(cs).is_some_and(|record| !record.dropped && !record.draining);
        let vacant = beside.iter().filter(|(_, ring_position)| ring_position.vacant_since_ms.is_some());
        if let Some(&(old, RingPosition { number, .. })) = vacant.min_by_key(|(cs, _)| may_return(*cs)) {
            ring_positions.remove(&old);
            ring_positions.insert(server.cs, RingPosition { number, is_new: false, vacant_since_ms: None });
            return;
        }
        // A disk that has just died is not offline yet, and a ring position of its own would only be filled in vain.
        if own.is_none() && !beside.is_empty() {
            return;
        }
    }
    let number = own.map(|own| own.number).or_else(|| cheapest_number(server, ring_positions, servers));
    let number = number.unwrap_or_else(|| free_number(server.cs, ring_positions, servers));
    ring_positions
        .insert(server.cs, RingPosition { number, is_new: server.holds_little, vacant_since_ms: None });
}

/// For a single disk that joins a cluster with data. Those that come together are spread evenly by their ids.
fn cheapest_number(
    server: &Present<'_>,
    ring_positions: &BTreeMap<CsId, RingPosition>,
    servers: Servers<'_>,
) -> Option<CsId> {
    let state = servers.state;
    let is_new =
        |cs: CsId| state.cluster().ring_positions().of(cs).is_none_or(|ring_position| ring_position.is_new);
    let comes_along = |(cs, record): (CsId, &CsRecord)| {
        cs != server.cs && record.host_id == server.record.host_id && !record.draining && is_new(cs)
    };
    if state.cluster().ring_positions().is_empty()
        || state.chunks().count() == 0
        || !server.holds_little
        || members(state).any(comes_along)
    {
        return None;
    }
    let numbers = (0..NUMBERS_TRIED).map(|nth| CsId(server.cs.0.wrapping_add(nth << 24)));
    let numbers: Vec<CsId> = numbers
        .filter(|number| ring_positions.values().all(|ring_position| ring_position.number != *number))
        .collect();
    let mut pool = servers.pool();
    pool.set_ring_positions(with_holders(
        ring_positions.iter().map(|(cs, ring_position)| (*cs, *ring_position)),
        servers,
    ));
    pool.cheapest_position(server.cs, &numbers, &state.namespace().root_policy())
}

/// The server's id, unless another one has taken that ring position while it was away.
fn free_number(cs: CsId, ring_positions: &BTreeMap<CsId, RingPosition>, servers: Servers<'_>) -> CsId {
    if ring_positions.values().all(|ring_position| ring_position.number != cs) {
        return cs;
    }
    let taken: BTreeSet<CsId> = ring_positions.values().map(|ring_position| ring_position.number).collect();
    let free = servers.state.cluster().cs_list().map(|(id, _)| id).filter(|id| !taken.contains(id));
    free.last().expect("there are more servers than seats while one has none")
}
