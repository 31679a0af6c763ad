//! Gives the chunk servers their seats on the rings of the copysets, so that a new disk takes the place of the one that it
//! replaces (docs/internals/placement.md).
//!
//! Invariants:
//! - the first seats are the places that the servers have without seats, so an upgrade changes no copyset;
//! - no two seats have the same number;
//! - a server changes its seat only while it holds little.

use super::{Servers, members};
use crate::master::chunks::placement::{self, Availability, CsView};
use crate::server::Context;
use crate::state::{CsRecord, Internal, Liveness, Seat, SeatChange};
use shards::Timestamp;
use shards::sorted::{SortedMap, SortedSet};
use std::time::Duration;
use wire::CsId;

/// A vacant seat waits so long for a new disk. Then the rings close.
pub const KEPT_VACANT_MS: u64 = 7 * 24 * 3600 * 1000;
/// Between two looks while no server changes.
const PAUSE: Duration = Duration::from_secs(1);
/// For a new seat.
const NUMBERS_TRIED: u32 = 16;

#[derive(Default)]
pub struct Seating {
    look_at: Timestamp,
    /// The registry's version at the last look.
    version: u64,
    /// The last entry that was proposed.
    index: u64,
}

impl Seating {
    /// A removal has begun or was cancelled.
    pub fn look_soon(&mut self) {
        self.look_at = Timestamp(0);
    }

    pub fn tick(&mut self, servers: Servers<'_>, cx: &mut Context<'_>) {
        let version = servers.registry.version();
        let is_due = servers.now >= self.look_at || version != self.version;
        if !is_due || servers.state.applied() < self.index || servers.registry.in_grace(servers.now) {
            return;
        }
        self.look_at = servers.now.after(PAUSE);
        self.version = version;
        let seats = changes(servers, servers.max_partners(), cx.wall_ms());
        if !seats.is_empty() {
            cx.propose_own(Internal::SetSeats { seats });
            self.index = cx.consensus.last_index();
        }
    }
}

/// The seats as a [`placement::Pool`] holds them.
pub fn of_pool(servers: Servers<'_>) -> SortedMap<CsId, placement::Seat> {
    with_holders(servers.state.cluster().seats().all(), servers)
}

fn with_holders(
    seats: impl Iterator<Item = (CsId, Seat)>,
    servers: Servers<'_>,
) -> SortedMap<CsId, placement::Seat> {
    let of = |(cs, seat): (CsId, Seat)| {
        let CsRecord { host_id, location, tier, .. } = servers.state.cluster().cs(cs)?.clone();
        let holder = CsView { cs, host_id, location, tier, ..CsView::default() };
        Some((cs, placement::Seat { number: seat.number, holder }))
    };
    seats.filter_map(of).collect()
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
    let mut tiers = SortedMap::<u8, (u128, u128)>::new();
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

/// What has to change in the seats.
pub fn changes(servers: Servers<'_>, max_partners: usize, wall_ms: u64) -> Vec<SeatChange> {
    let stored = servers.state.cluster().seats();
    let needs_seats =
        !stored.is_empty() || placement::has_copysets(members(servers.state).count(), 2, max_partners);
    if !needs_seats {
        return Vec::new();
    }
    let mut seats: SortedMap<CsId, Seat> =
        stored.all().filter_map(|(cs, seat)| Some((cs, kept(cs, seat, servers, wall_ms)?))).collect();
    let is_missed = |(cs, seat): &(&CsId, &Seat)| {
        !seat.is_new
            && (seat.vacant_since_ms.is_some() || servers.fitness(**cs).shown() == Liveness::Inactive)
    };
    let missed: Vec<CsId> = seats.iter().filter(is_missed).map(|(cs, _)| *cs).collect();
    for server in present(servers) {
        seat(&server, &missed, &mut seats, servers);
    }
    let known: SortedSet<CsId> = stored.all().map(|(cs, _)| cs).chain(seats.keys().copied()).collect();
    let now = known.into_iter().map(|cs| (cs, seats.get(&cs).copied()));
    now.filter(|(cs, seat)| stored.of(*cs) != *seat).collect()
}

/// What becomes of a seat as its server goes or returns.
fn kept(cs: CsId, seat: Seat, servers: Servers<'_>, wall_ms: u64) -> Option<Seat> {
    let record = servers.state.cluster().cs(cs)?;
    let fitness = servers.fitness(cs);
    let is_offline = fitness.shown() == Liveness::Offline && fitness.availability() == Availability::Gone;
    let vacant_since_ms = match fitness.shown() {
        _ if record.dropped || record.draining || is_offline => seat.vacant_since_ms.or(Some(wall_ms)),
        Liveness::Active => None,
        // A new master has yet to find out whether it is still offline.
        _ => seat.vacant_since_ms,
    };
    let is_given_up = |since_ms: u64| seat.is_new || wall_ms.saturating_sub(since_ms) >= KEPT_VACANT_MS;
    (!vacant_since_ms.is_some_and(is_given_up)).then_some(Seat { vacant_since_ms, ..seat })
}

/// A server that is new takes a vacant seat of its host and tier, or else makes one. `missed`: the servers whose seats are
/// vacant, or may be soon.
fn seat(server: &Present<'_>, missed: &[CsId], seats: &mut SortedMap<CsId, Seat>, servers: Servers<'_>) {
    let cluster = servers.state.cluster();
    let own = seats.get(&server.cs).copied();
    if own.is_some_and(|own| !own.is_new) {
        return;
    }
    if server.holds_little {
        let is_beside =
            |other: &CsRecord| (other.host_id, other.tier) == (server.record.host_id, server.record.tier);
        let beside = missed.iter().filter(|cs| cluster.cs(**cs).is_some_and(is_beside));
        let beside: Vec<(CsId, Seat)> = beside.filter_map(|cs| Some((*cs, *seats.get(cs)?))).collect();
        // An offline server may return, so the seat of one that was removed goes first.
        let may_return = |cs: CsId| cluster.cs(cs).is_some_and(|record| !record.dropped && !record.draining);
        let vacant = beside.iter().filter(|(_, seat)| seat.vacant_since_ms.is_some());
        if let Some(&(old, Seat { number, .. })) = vacant.min_by_key(|(cs, _)| may_return(*cs)) {
            seats.remove(&old);
            seats.insert(server.cs, Seat { number, is_new: false, vacant_since_ms: None });
            return;
        }
        // A disk that has just died is not offline yet, and a seat of its own would only be filled in vain.
        if own.is_none() && !beside.is_empty() {
            return;
        }
    }
    let number = own.map(|own| own.number).or_else(|| cheapest_number(server, seats, servers));
    let number = number.unwrap_or_else(|| free_number(server.cs, seats, servers));
    seats.insert(server.cs, Seat { number, is_new: server.holds_little, vacant_since_ms: None });
}

/// For a single disk that joins a cluster with data. Those that come together are spread evenly by their ids.
fn cheapest_number(
    server: &Present<'_>,
    seats: &SortedMap<CsId, Seat>,
    servers: Servers<'_>,
) -> Option<CsId> {
    let state = servers.state;
    let is_new = |cs: CsId| state.cluster().seats().of(cs).is_none_or(|seat| seat.is_new);
    let comes_along = |(cs, record): (CsId, &CsRecord)| {
        cs != server.cs && record.host_id == server.record.host_id && !record.draining && is_new(cs)
    };
    if state.cluster().seats().is_empty()
        || state.chunks().count() == 0
        || !server.holds_little
        || members(state).any(comes_along)
    {
        return None;
    }
    let numbers = (0..NUMBERS_TRIED).map(|nth| CsId(server.cs.0.wrapping_add(nth << 24)));
    let numbers: Vec<CsId> =
        numbers.filter(|number| seats.values().all(|seat| seat.number != *number)).collect();
    let mut pool = servers.pool();
    pool.set_seats(with_holders(seats.iter().map(|(cs, seat)| (*cs, *seat)), servers));
    pool.cheapest_seat(server.cs, &numbers, &state.namespace().root_policy())
}

/// The server's id, unless another one has taken that seat while it was away.
fn free_number(cs: CsId, seats: &SortedMap<CsId, Seat>, servers: Servers<'_>) -> CsId {
    if seats.values().all(|seat| seat.number != cs) {
        return cs;
    }
    let taken: SortedSet<CsId> = seats.values().map(|seat| seat.number).collect();
    let free = servers.state.cluster().cs_list().map(|(id, _)| id).filter(|id| !taken.contains(id));
    free.last().expect("there are more servers than seats while one has none")
}
