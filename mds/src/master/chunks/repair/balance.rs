//! Moves replicas from full servers to empty ones. Each tier is balanced by itself. Balancing begins when levels differ by
//! more than a margin and ends when they differ by a fifth of it, so small differences are left alone.
//!
//! With copysets, data goes from neighbour to neighbour, and is copied at each step. So underfull servers are fed first,
//! then only servers more than [`OVERFULL`] above the mean give data away, and only until the levels differ by the margin.
//!
//! New replicas leave a margin of space free on each server. One that has less *sheds* data, whatever else is going on. If
//! no server of its tier has room, it does so only below half of the margin, and also to other tiers. Replicas return when
//! there is more than the whole margin, so none goes to and fro.
//!
//! Invariants:
//! - every move for balance lowers the imbalance ([`lowers_imbalance`]), and every replica that is shed the lack of free
//!   space. So moves end;
//! - without copysets, a replica moves from above the mean to below it, whatever the reports still lack. So it moves only
//!   once, except for the one with which a server passes the mean. With copysets it moves to a neighbouring one, and leaves
//!   them only if its server is full or [`FAR_ABOVE`] the mean;
//! - when no such move is left, any two servers that differ by more than the margin exchange data. The mean is out of reach
//!   if the failure domains differ in size, and a small disk hardly changes it;
//! - a family moves together if that pays. Otherwise it is split between the branches of its writable chunks, if the servers
//!   have counted what these share.

use super::departures::Departures;
use super::levels::{FAR_ABOVE, Level, lowers_imbalance};
use super::moves::{is_movable, keeps_policy};
use super::planner::{FEW_BRANCHES, Planner, has_set};
use super::spread::room_for_branches;
use crate::master::chunks::placement::has_copysets;
use crate::master::chunks::scheduler::Priority;
use crate::master::chunks::sizes::{Cost, Size, fragment_bytes};
use crate::master::chunks::stretches;
use crate::state::{ChunkView, Stage, State};
use shards::Timestamp;
use shards::mutant::{Mutant, on};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use wire::{ChunkId, CsId};

/// Chunks of one server that are tried for one move.
const CHECKS_PER_MOVE: usize = 32;
/// The emptiest servers that are tried for one chunk.
const MAX_TARGETS: usize = 32;
/// A server is left alone for [`REST`] after this many of its chunks could not move. One with fewer chunks rests less.
const VAIN_CHECKS: usize = 2048;
/// A check of a chunk with copysets counts as so many: a server has few, and the chunks of each fare alike.
const CHECKS_PER_COPYSET: usize = 32;
const REST: Duration = Duration::from_secs(60);
const SHORTEST_REST: Duration = Duration::from_secs(2);
/// Moves that don't cross the mean wait until there has been no other for so long, and the reports are in.
const EVEN_AFTER: Duration = Duration::from_secs(8);
/// Balancing ends when the levels differ by this part of the margin.
const STOP_AT: f64 = 0.2;
/// What a full server sheds may take more than this many times what it frees only on a server below the mean.
const MAX_GROWTH: f64 = 2.0;
/// In margins. With `UNDERFULL` it is less than one, so levels that differ by more have a server of either kind.
const OVERFULL: f64 = 0.4;

#[derive(Default)]
pub struct Balance {
    /// Tiers that are being balanced.
    active: BTreeSet<u8>,
    /// Servers without a chunk that could move: failed tries, and until when they are left alone.
    vain: BTreeMap<(CsId, Purpose), (usize, Timestamp)>,
    /// Servers far above the mean that no neighbouring copyset relieves.
    stuck: BTreeSet<CsId>,
    /// From when on each tier may have moves of [`Purpose::Even`].
    even_at: BTreeMap<u8, Timestamp>,
    departures: Departures,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Purpose {
    Shed,
    /// To fill underfull servers.
    Feed,
    Level,
    /// Between any servers that differ by more than the margin.
    Even,
}

impl Purpose {
    fn priority(self) -> Priority {
        if self == Purpose::Shed { Priority::Drain } else { Priority::Rebalance }
    }

    /// Of the levels of two servers. Less may be no more than the writes in progress.
    fn least_difference(self, margin: f64) -> f64 {
        if self == Purpose::Even { margin } else { margin * STOP_AT }
    }
}

/// A server that is to give replicas away.
#[derive(Clone, Copy)]
struct Donor {
    cs: CsId,
    purpose: Purpose,
}

enum Outcome {
    Planned,
    /// There is a move, but not now.
    Busy,
    /// There may be a move when the reports include the earlier ones.
    AwaitsReports,
    /// With the number of looks that this counts as.
    Vain(usize),
}

impl Balance {
    /// Relieves the servers that have less than their margin free.
    pub fn shed(&mut self, planner: &mut Planner<'_, '_>) {
        let pool = planner.world.pool;
        for tier in pool.tiers() {
            let has_room = pool.has_room(tier);
            let gives =
                |level: &Level| level.tier == tier && level.is_short(if has_room { 1.0 } else { 0.5 });
            if planner.levels.all().any(|(_, level)| gives(&level)) {
                self.run(planner, &gives, &|level| level.tier == tier || !has_room, Purpose::Shed);
            }
        }
    }

    pub fn balance(&mut self, planner: &mut Planner<'_, '_>) {
        let (pool, margin, now) = (planner.world.pool, planner.world.balance_margin, planner.world.now);
        self.departures.expire(now);
        self.stuck.retain(|cs| planner.levels.get(*cs).is_some_and(|level| is_far_above(&level, planner)));
        for tier in pool.tiers().into_iter().filter(|tier| pool.has_room(*tier)) {
            let levels = || planner.levels.of_tier(tier).map(|(_, level)| level);
            let spread = levels().map(|level| level.least_share()).fold(0.0, f64::max)
                - levels().map(|level| level.most_share()).fold(f64::INFINITY, f64::min);
            let underfull_below = planner.levels.underfull_below(tier, margin);
            let is_underfull = |level: &Level| level.tier == tier && level.most_share() < underfull_below;
            let may_be_underfull = |level: Level| level.least_share() < underfull_below;
            let uses_copysets = has_copysets(pool.servers_of(tier), 2, pool.max_partners());
            let is_level = if uses_copysets {
                spread <= margin && !levels().any(may_be_underfull)
            } else {
                spread <= margin * STOP_AT
            };
            // Unfinished moves make the levels look closer than they will be: whether to stop is decided when none is left.
            if spread > margin {
                if self.active.insert(tier) {
                    self.even_at.insert(tier, now.after(EVEN_AFTER));
                }
            } else if is_level && planner.moves.is_idle() {
                self.active.remove(&tier);
            }
            if !self.active.contains(&tier) {
                continue;
            }
            let is_of_tier = |level: &Level| level.tier == tier;
            if uses_copysets {
                self.run(planner, &is_of_tier, &is_underfull, Purpose::Feed);
                let may_be_fed = |level: Level| may_be_underfull(level) && !level.is_certain();
                if !planner.levels.of_tier(tier).any(|(_, level)| may_be_fed(level)) {
                    self.run(planner, &is_of_tier, &is_of_tier, Purpose::Level);
                }
            } else {
                // Looks at the other servers would be in vain, and make them rest when the reports show that they can give.
                let mean = planner.levels.mean(tier);
                let error = planner.levels.mean_error(tier);
                let gives = |level: &Level| is_of_tier(level) && level.least_share() > mean + error;
                let takes = |level: &Level| is_of_tier(level) && level.most_share() < mean - error;
                self.run(planner, &gives, &takes, Purpose::Level);
            }
            if now >= self.even_at[&tier] {
                self.run(planner, &is_of_tier, &is_of_tier, Purpose::Even);
            }
        }
    }

    /// The servers that give take turns, the fullest first, until none has a move.
    fn run(
        &mut self,
        planner: &mut Planner<'_, '_>,
        gives: &dyn Fn(&Level) -> bool,
        takes: &dyn Fn(&Level) -> bool,
        purpose: Purpose,
    ) {
        let world = planner.world;
        let is_well = |cs: CsId| world.pool.is_well(&world.servers[&cs]);
        let mut targets: Vec<(CsId, Level)> =
            planner.levels.all().filter(|(cs, level)| takes(level) && is_well(*cs)).collect();
        targets.sort_by(|a, b| a.1.most_share().total_cmp(&b.1.most_share()));
        let Some(lowest) = targets.first().map(|(_, level)| level.most_share()) else { return };
        let targets: Vec<CsId> = targets.into_iter().map(|(cs, _)| cs).collect();
        let rests = |cs: CsId| self.vain.get(&(cs, purpose)).is_some_and(|(_, until)| *until > world.now);
        let mut sources: Vec<(CsId, Level)> =
            planner.levels.all().filter(|(cs, level)| gives(level) && !rests(*cs)).collect();
        sources.sort_by(|a, b| b.1.least_share().total_cmp(&a.1.least_share()));
        let mut sources: Vec<CsId> = sources.into_iter().map(|(cs, _)| cs).collect();
        while !sources.is_empty() {
            sources.retain(|&cs| {
                if planner.checks == 0 || !planner.moves.takes_more(purpose.priority()) {
                    return false;
                }
                let level = planner.levels.get(cs).expect("it is up");
                let may_pay = level.least_share() - lowest > purpose.least_difference(world.balance_margin);
                gives(&level) && may_pay && self.relieve(Donor { cs, purpose }, &targets, planner)
            });
        }
    }

    /// Plans one move from a server. Returns whether it has found one.
    fn relieve(&mut self, donor: Donor, targets: &[CsId], planner: &mut Planner<'_, '_>) -> bool {
        let (now, mut vain) = (planner.world.now, 0);
        let has_slot = |cs: &&CsId| planner.launcher.scheduler.may_receive(**cs, donor.purpose.priority());
        let free: Vec<CsId> = targets.iter().filter(has_slot).take(MAX_TARGETS).copied().collect();
        // With the emptiest one, a check is not in vain just because all that are empty enough are busy.
        let targets = [&targets[..1], &free].concat();
        let (held, mut tried) = (planner.world.state.chunks().replica_count(donor.cs) as usize, 0);
        let tier = planner.levels.get(donor.cs).expect("it is up").tier;
        for chunk in planner.chunks_on(donor.cs).take(CHECKS_PER_MOVE) {
            if planner.look().is_none() {
                break;
            }
            let outcome =
                if free.is_empty() { Outcome::Busy } else { self.try_chunk(chunk, donor, &targets, planner) };
            if donor.purpose != Purpose::Even && !matches!(outcome, Outcome::Vain(_)) {
                self.even_at.insert(tier, now.after(EVEN_AFTER));
            }
            match outcome {
                Outcome::Planned => {
                    self.vain.remove(&(donor.cs, donor.purpose));
                    return true;
                }
                Outcome::Busy if !free.is_empty() => {}
                Outcome::Busy | Outcome::AwaitsReports => return false,
                Outcome::Vain(checks) => (vain, tried) = (vain + checks, tried + 1),
            }
        }
        let (so_far, until) = self.vain.entry((donor.cs, donor.purpose)).or_insert((0, now));
        *so_far += vain;
        if *so_far >= VAIN_CHECKS || tried == held {
            let is_far = planner.levels.get(donor.cs).is_some_and(|level| is_far_above(&level, planner));
            let tries_anywhere = is_far && donor.purpose != Purpose::Feed && self.stuck.insert(donor.cs);
            // A server that is full has no time to rest.
            let part = if donor.purpose == Purpose::Shed { 0.0 } else { held as f64 / VAIN_CHECKS as f64 };
            let rest = REST.mul_f64(part.min(1.0)).max(SHORTEST_REST);
            (*so_far, *until) = (0, if tries_anywhere { now } else { now.after(rest) });
        }
        false
    }

    fn try_chunk(
        &mut self,
        chunk: ChunkId,
        donor: Donor,
        emptiest: &[CsId],
        planner: &mut Planner<'_, '_>,
    ) -> Outcome {
        let (world, from) = (planner.world, donor.cs);
        if !planner.is_free(chunk) {
            return Outcome::Busy;
        }
        let Some(view) = world
            .state
            .chunk(chunk)
            .filter(|view| is_worth_moving(view, world.state) && is_movable(view, world))
        else {
            return Outcome::Vain(1);
        };
        let set: Vec<CsId> = view.in_sync().collect();
        let rest: Vec<CsId> = set.iter().copied().filter(|cs| *cs != from).collect();
        let copysets = world.pool.copysets(&view.policy, set.len());
        let neighbours: Vec<CsId> =
            copysets.iter().flat_map(|copysets| copysets.completions(&rest)).collect();
        let vain = Outcome::Vain(if copysets.is_some() { CHECKS_PER_COPYSET } else { 1 });
        let source = planner.levels.get(from).expect("it is up");
        // The new disk will take the excess, which would be copied once more if it were spread meanwhile.
        let stands_in = || copysets.as_ref().is_some_and(|copysets| copysets.stands_in(from));
        if donor.purpose >= Purpose::Level && source.fits_rebalancing(0.0) && stands_in() {
            return vain;
        }
        let goes_anywhere =
            copysets.is_none() || donor.purpose == Purpose::Shed || self.stuck.contains(&from);
        let others = emptiest.iter().filter(|_| goes_anywhere);
        let mut targets: Vec<(CsId, Level)> =
            neighbours.iter().chain(others).filter_map(|cs| Some((*cs, planner.levels.get(*cs)?))).collect();
        let mean = planner.levels.mean(source.tier);
        let lowest = planner.levels.get(emptiest[0]).map_or(0.0, |level| level.most_share());
        let is_overfull = source.least_share()
            > (mean + OVERFULL * world.balance_margin).max(lowest + world.balance_margin);
        let underfull_below = planner.levels.underfull_below(source.tier, world.balance_margin);
        targets.retain(|(_, target)| match donor.purpose {
            Purpose::Shed | Purpose::Even => true,
            Purpose::Feed => target.most_share() < underfull_below,
            Purpose::Level => is_overfull || copysets.is_none(),
        });
        let sheds = donor.purpose == Purpose::Shed;
        // The mutant's wrong sizes would otherwise cost only one move of each chunk.
        if !sheds && !on(Mutant::BalanceByMeanSize) {
            targets.retain(|(cs, _)| !self.departures.has_left(chunk, *cs));
        }
        targets.sort_by(|a, b| {
            let key =
                |(cs, level): &(CsId, Level)| (!neighbours.contains(cs), level.tier != view.policy.tier);
            key(a).cmp(&key(b)).then(a.1.most_share().total_cmp(&b.1.most_share()))
        });
        let offer = |to: CsId, target: Level| Offer {
            source,
            target,
            mean,
            mean_error: 0.0,
            least_difference: donor.purpose.least_difference(world.balance_margin),
            is_neighbour: neighbours.contains(&to),
            purpose: donor.purpose,
        };
        let sizes = world.sizes_on(from);
        let smallest = Cost::unshared(sizes.beside_related_clones(chunk).max(1) as f64);
        let mut offers = targets
            .iter()
            .map(|(to, level)| (&world.servers[to], offer(*to, *level)))
            .filter(|(to, offer)| {
                world.pool.is_well(to) && offer.pays(smallest) && keeps_policy(&view, from, to, world)
            })
            .peekable();
        if offers.peek().is_none() {
            return vain;
        }
        let mut offers =
            offers.filter(|(to, _)| planner.launcher.has_slots(&view, to.cs, donor.purpose.priority()));
        let Some(first) = offers.next() else { return Outcome::Busy };
        // A server with a part of the chunk's stretch goes first among those that are about equally full.
        let home = stretches::completions(&view, &rest, world.pool, world.state).next();
        let is_as_good = |Offer { target, is_neighbour, .. }: &Offer| {
            (*is_neighbour, target.tier) == (first.1.is_neighbour, first.1.target.tier)
                && target.most_share() <= first.1.target.most_share() + STOP_AT * world.balance_margin
        };
        let of_home = home
            .and_then(|home| offers.take_while(|(_, offer)| is_as_good(offer)).find(|(to, _)| to.cs == home));
        let (to, offer) = of_home.unwrap_or(first);
        // Small overlays follow too: a thaw shares extents only with a related clone on the same server.
        let follows = |related_clone: &ChunkView| {
            keeps_policy(related_clone, from, to, world)
                && (copysets.is_none() || has_set(related_clone, &set))
        };
        let related_clones = planner.related_clones_on(chunk, from, follows);
        if related_clones.branches.is_empty() {
            return Outcome::Busy;
        }
        let mut parts = related_clones.branches;
        let room = if sheds { usize::MAX } else { room_for_branches(&related_clones.family, to, planner) };
        let is_counted = parts.iter().flatten().all(|chunk| Size::of(*chunk, world.state).is_some());
        // A split is for good, and the whole family may pay once the reports are in.
        let may_split =
            sheds || parts.len() > FEW_BRANCHES || source.is_certain() && offer.target.is_certain();
        loop {
            let chunks = parts.concat();
            if !sheds && !is_counted && chunks.len() < related_clones.count {
                return vain;
            }
            let cost = sizes.cost(&chunks, Some(to.cs));
            if parts.len() <= room && offer.pays(cost) {
                // A server that only seems to be on its side of the mean would have to undo the move.
                let mean_error = planner.levels.mean_error(source.tier);
                if !(Offer { mean_error, ..offer }).pays(cost) {
                    return Outcome::AwaitsReports;
                }
                if !sheds {
                    self.departures.add(&chunks, from, world.now);
                }
                planner.add(chunks, &[(from, to.cs)], sizes, donor.purpose.priority());
                return Outcome::Planned;
            }
            if parts.len() == 1 {
                return vain;
            }
            if !may_split {
                return Outcome::Busy;
            }
            // The oldest forks are last.
            parts.drain(..parts.len().div_ceil(3));
        }
    }
}

/// The fragments of a coded chunk move by themselves. A small overlay frees next to nothing.
fn is_worth_moving(view: &ChunkView, state: &State) -> bool {
    let coded = state.chunks().coded();
    coded.base_link(view.chunk).is_none_or(|link| {
        let overlay_bytes = Size::of(view.chunk, state).map_or(0, |size| size.held_bytes);
        link.stage == Stage::Coded
            && coded.base(link.base).is_some_and(|base| overlay_bytes > fragment_bytes(base))
    })
}

fn is_far_above(level: &Level, planner: &Planner<'_, '_>) -> bool {
    level.least_share() > planner.levels.mean(level.tier) + FAR_ABOVE * planner.world.balance_margin
}

/// Two servers between which something could move.
struct Offer {
    source: Level,
    target: Level,
    mean: f64,
    /// The true mean is at most so much higher or lower.
    mean_error: f64,
    least_difference: f64,
    /// The chunk stays within copysets.
    is_neighbour: bool,
    purpose: Purpose,
}

impl Offer {
    fn ends_below_mean(&self, cost: Cost) -> bool {
        self.target.most + cost.taken / 2.0 <= (self.mean - self.mean_error) * self.target.total
    }

    fn pays(&self, cost: Cost) -> bool {
        let Offer { source, target, .. } = self;
        let is_downhill = source.least_share() - target.most_share() > self.least_difference;
        if self.purpose == Purpose::Shed {
            let may_use_margin = source.is_short(0.5) && source.tier == target.tier;
            // Guests need the space, so it is worth some growth.
            let may_grow = cost.taken <= MAX_GROWTH * cost.freed || self.ends_below_mean(cost);
            return is_downhill
                && may_grow
                && cost.freed > 0.0
                && target.fits(cost.taken, if may_use_margin { 0.5 } else { 1.0 })
                && lowers_imbalance(source, target, Cost::unshared(cost.taken.max(1.0)));
        }
        let crosses_mean = source.least_share() > self.mean + self.mean_error && self.ends_below_mean(cost);
        is_downhill
            && (crosses_mean || self.is_neighbour || self.purpose == Purpose::Even)
            && target.fits_rebalancing(cost.taken)
            && lowers_imbalance(source, target, cost)
    }
}
