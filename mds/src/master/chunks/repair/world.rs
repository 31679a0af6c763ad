//! The cluster as one step of repair sees it, and what that says about a single chunk.

use super::{KEEP, evacuation, incomplete, lost_learners};
use crate::master::chunks::placement::{self, Availability, CsView, Deviation, Pool};
use crate::master::chunks::sizes::Sizes;
use crate::master::chunks::work::Urgency;
use crate::master::servers::registry::CsRegistry;
use crate::master::servers::{Fitness, Servers};
use crate::state::{ChunkView, Liveness, RepairStep, SetAction, State, config, queries};
use shards::Timestamp;
use shards::mutant::{Mutant, on};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use wire::mds_api::FailureDomain;
use wire::{ChunkId, CsId, Role};

/// What the repair loop needs to know of the world.
pub struct World<'a> {
    pub state: &'a State,
    pub registry: &'a CsRegistry,
    /// All servers, connected or not.
    pub servers: &'a BTreeMap<CsId, CsView>,
    /// As [`placement::tiers`] tells.
    pub tiers: BTreeSet<u8>,
    /// Chooses among them.
    pub pool: &'a Pool,
    pub now: Timestamp,
    pub offline_after: Duration,
    /// Writable chunks of a family that one server should hold; 0: any number.
    pub max_forks: usize,
    /// Balance begins when the used shares of two servers' space differ by more than this; 0: never.
    pub balance_margin: f64,
    /// False when too many servers are offline: then an administrator decides. Only returning replicas are filled, and
    /// chunks below their minimum get new ones.
    pub may_place: bool,
}

/// It changes with the state, and with what the servers are good for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Version {
    applied: u64,
    registry: u64,
    gone: usize,
    may_place: bool,
}

pub(super) fn max_forks(state: &State) -> usize {
    state.cluster().config_number(config::MAX_FORKS) as usize
}

impl<'a> World<'a> {
    pub fn new(servers: Servers<'a>, pool: &'a Pool, may_place: bool) -> World<'a> {
        let state = servers.state;
        World {
            state,
            registry: servers.registry,
            servers: pool.servers(),
            tiers: pool.tiers(),
            pool,
            now: servers.now,
            offline_after: servers.offline_after,
            max_forks: max_forks(state),
            balance_margin: state.cluster().config_number(config::BALANCE_MARGIN_PERCENT) as f64 / 100.0,
            may_place,
        }
    }

    pub(super) fn version(&self) -> Version {
        let gone =
            self.pool.restricted().filter(|cs| self.pool.availability(*cs) == Availability::Gone).count();
        Version {
            applied: self.state.applied(),
            registry: self.registry.version(),
            gone,
            may_place: self.may_place,
        }
    }

    pub(super) fn views(&self, of: impl Iterator<Item = CsId>) -> Vec<&CsView> {
        of.filter_map(|cs| self.servers.get(&cs)).collect()
    }

    /// What reading this chunk costs, with the searches that were made since the last one.
    pub(super) fn weight_of(&self, chunk: ChunkId) -> usize {
        self.state.chunks().weight_of(chunk) + self.pool.visits().take_weight()
    }

    /// How many looks one at this chunk counts as. Planning takes longer than reading, so its weight matters less.
    pub(super) fn looks_for(&self, chunk: ChunkId) -> usize {
        self.weight_of(chunk).div_ceil(4)
    }

    pub(super) fn sizes_on(&self, cs: CsId) -> Sizes<'a> {
        Sizes::on(cs, self.at_present(), self.pool.visits())
    }

    pub(super) fn at_present(&self) -> Servers<'a> {
        let World { state, registry, now, offline_after, .. } = *self;
        Servers { state, registry, now, offline_after }
    }

    pub(super) fn fitness(&self, cs: CsId) -> Fitness<'a> {
        self.at_present().fitness(cs)
    }

    /// What the link from the chunk's primary makes of a server: one behind a broken link is like one that is down.
    pub(super) fn by_link(&self, view: &ChunkView, cs: CsId) -> Liveness {
        match view.primary().and_then(|primary| self.at_present().unreachable_for(primary, cs)) {
            Some(_) if on(Mutant::ReplaceUnreachable) => Liveness::Active,
            Some(time) if time < self.offline_after && !self.is_leaving(cs) => Liveness::Inactive,
            Some(_) => Liveness::Offline,
            None => Liveness::Active,
        }
    }

    pub(super) fn is_reachable(&self, view: &ChunkView, cs: CsId) -> bool {
        self.by_link(view, cs) == Liveness::Active
    }

    /// Whether a new primary would keep all replicas that are in sync.
    pub(super) fn reaches_all(&self, primary: CsId, view: &ChunkView) -> bool {
        view.in_sync().all(|cs| self.at_present().reaches(primary, cs))
    }

    /// Whether a stale replica stays so, because its host is in maintenance and writes go on without it.
    pub(super) fn is_excused(&self, view: &ChunkView, cs: CsId) -> bool {
        self.state.cluster().in_maintenance(cs)
            && view.role_of(cs) == Some(Role::Stale)
            && !view.lacks_minimum()
    }

    /// Whether a stale replica can't return, because others have taken all places in its failure domain.
    pub(super) fn is_crowded_out(&self, view: &ChunkView, cs: CsId) -> bool {
        let is_forbidden = |place| placement::is_forbidden(place, &self.views(view.in_sync()), &view.policy);
        view.policy.is_capped()
            && view.role_of(cs) == Some(Role::Stale)
            && self.servers.get(&cs).is_some_and(is_forbidden)
    }

    pub(super) fn evacuation(&self, view: &ChunkView) -> Option<SetAction> {
        evacuation(view, self.at_present(), &|cs| self.fitness(cs).serves_repair())
    }

    pub(super) fn is_leaving(&self, cs: CsId) -> bool {
        self.servers.get(&cs).is_some_and(|v| v.leaving)
    }

    /// Whether a chunk may get a replica on a new server. No pause holds up writes.
    pub(super) fn may_add_replica(&self, view: &ChunkView) -> bool {
        self.may_place || view.lacks_minimum() && !on(Mutant::PauseBlocksWrites)
    }

    /// What a chunk needs next, apart from a new place that it may not get.
    pub(super) fn step(&self, view: &ChunkView, live: &dyn Fn(CsId) -> Liveness) -> Option<RepairStep> {
        let live = |cs| match live(cs) {
            _ if self.is_crowded_out(view, cs) => Liveness::Offline,
            Liveness::Active if self.is_excused(view, cs) => Liveness::Inactive,
            Liveness::Active if view.role_of(cs) == Some(Role::Stale) => self.by_link(view, cs),
            live => live,
        };
        queries::repair_step(self.state, view, &live)
            .filter(|step| *step != RepairStep::Place || self.may_add_replica(view))
    }

    /// The suspected servers that hold up a catch-up: those of stale replicas, and the primary that is to fill them.
    pub(super) fn suspects_in_the_way(&self, view: &ChunkView) -> impl Iterator<Item = CsId> {
        let primary = view.with_role(Role::Stale).next().and_then(|_| view.primary());
        view.with_role(Role::Stale).chain(primary).filter(|cs| self.fitness(*cs).pauses_repair())
    }

    /// Whether a chunk needs something, now or when a server is no longer suspected.
    pub(super) fn wants(&self, view: &ChunkView) -> bool {
        view.lacks_domains
            || !lost_learners(view, self).is_empty()
            || self.suspects_in_the_way(view).next().is_some()
            || self.slow_member(view).is_some()
            || self.evacuation(view).is_some()
            || self.step(view, &|cs| self.fitness(cs).for_repair()).is_some()
            || self.reason_to_move(view).is_some()
            || incomplete::replaced(view, self).is_some()
    }

    /// The servers in sync that remain when the surplus has left.
    pub(super) fn without_surplus(&self, view: &ChunkView) -> Vec<&CsView> {
        placement::without_surplus(self.views(view.in_sync()), &view.policy)
    }

    /// Why a chunk should move, if it should: its replicas are not where the policy wants them.
    pub(super) fn reason_to_move(&self, view: &ChunkView) -> Option<Urgency> {
        let set = self.without_surplus(view);
        if set.len() != usize::from(view.policy.normal) {
            return incomplete::reason_to_move(view, self);
        }
        if !self.may_place {
            return None;
        }
        let deviation = Deviation::of(&set, &view.policy).within(&self.tiers, &view.policy);
        let is_whole = || view.in_sync().all(|cs| self.fitness(cs).serves_repair());
        match deviation {
            Deviation { shared: 1.., .. } if is_whole() => Some(Urgency::Shared),
            Deviation { leaving: 1.., .. } if is_whole() => Some(Urgency::Leaving),
            Deviation { other_tier: 1.., .. } if is_whole() => Some(Urgency::OtherTier),
            _ if self.pool.can_unstack(&set, &view.policy) && is_whole() => Some(Urgency::Shared),
            _ => None,
        }
    }

    /// Whether a set that is complete without a stale replica should get it back: others share a host, and it is on
    /// another one. It lacks only what was written since it left. Not for racks: while the hosts of a lost one hold
    /// replicas, they count as offline, and so many may stop all copying.
    pub(super) fn should_return(&self, view: &ChunkView, cs: CsId) -> bool {
        let shared = |set: &[&CsView]| Deviation::of(set, &view.policy).shared;
        let set = self.views(view.in_sync());
        view.policy.domain == FailureDomain::Host
            && set.len() == usize::from(view.policy.normal)
            && shared(&set) > 0
            && shared(&self.views(view.in_sync().chain([cs]))) == shared(&set)
            && !self.is_leaving(cs)
            && self.registry.away(cs, self.now).is_none_or(|time| time < KEEP)
    }

    /// Whether a stale replica can be filled now.
    pub(super) fn can_be_filled(
        &self,
        view: &ChunkView,
        cs: CsId,
        is_unfillable: impl Fn(CsId) -> bool,
    ) -> bool {
        self.fitness(cs).serves_repair()
            && !is_unfillable(cs)
            && !self.is_excused(view, cs)
            && !self.is_crowded_out(view, cs)
            && (self.fitness(cs).may_catch_up()
                || self.state.chunks().history().missed_nothing(view.chunk, cs))
    }

    /// A learner that is no longer needed, as a replica is back that lacks less: what was written since, or nothing.
    /// It stays stale until the set is complete: it may have left because of damage, and hold the only good copy of
    /// another block.
    pub(super) fn needless_learner(
        &self,
        view: &ChunkView,
        is_unfillable: impl Fn(CsId) -> bool,
    ) -> Option<SetAction> {
        let was_in_sync = |cs: &CsId| view.in_sync_until.iter().any(|(known, _)| known == cs);
        let missed_nothing = |cs: &CsId| self.state.chunks().history().missed_nothing(view.chunk, *cs);
        let is_back = |cs: &CsId| self.can_be_filled(view, *cs, &is_unfillable);
        let back: Vec<CsId> = view.with_role(Role::Stale).filter(is_back).collect();
        let mut learners = view.with_role(Role::Learner);
        let drop = |cs| SetAction::Drop { cs: vec![cs], force: true };
        if back.iter().any(missed_nothing) {
            // Even if its server is to leave: it may have data that the primary lacks.
            return learners.find(|cs| !missed_nothing(cs)).map(drop);
        }
        let back = back.iter().any(|cs| was_in_sync(cs) && !self.is_leaving(*cs));
        let in_sync = view.in_sync().count();
        // Writes that wait resume sooner with the replica that is back.
        let one_will_do = view.lacks_minimum() || in_sync + 1 == usize::from(view.policy.normal);
        learners.find(|cs| !was_in_sync(cs)).filter(|_| back && one_will_do).map(drop)
    }

    /// Every write waits for a slow or stalled replica, so it leaves if the set can spare it.
    pub(super) fn slow_member(&self, view: &ChunkView) -> Option<SetAction> {
        let is_slow = |cs: &CsId| self.fitness(*cs).is_excluded();
        if !view.in_sync().any(|cs| is_slow(&cs)) {
            return None;
        }
        let remain: Vec<CsId> =
            view.in_sync().filter(|cs| self.fitness(*cs).serves_repair() && !is_slow(cs)).collect();
        let is_spared = self.at_present().keep_minimum(view, &remain);
        if let Some(stalled) = view.in_sync().find(|cs| self.fitness(*cs).must_leave_sets()) {
            // Below the minimum, writes wait either way. Without it reads go on, and another server can take a copy.
            return (!remain.is_empty()).then(|| SetAction::Drop { cs: vec![stalled], force: !is_spared });
        }
        // A secondary that is being drained would be backfilled again at once, if it has no other place.
        let slow =
            view.in_sync().filter(is_slow).find(|cs| view.primary() == Some(*cs) || !self.is_leaving(*cs))?;
        is_spared.then(|| SetAction::Drop { cs: vec![slow], force: false })
    }

    /// The replica that the set can spare best, or `wished` if that is as good, whatever its tier.
    pub(super) fn spare_replica(&self, view: &ChunkView, wished: Option<CsId>) -> Option<CsId> {
        if view.in_sync().any(|cs| !self.fitness(cs).serves_repair()) {
            return None; // a server that is down may not come back
        }
        let set = self.views(view.in_sync());
        let after = |cs: CsId| {
            let rest: Vec<&CsView> = set.iter().copied().filter(|v| v.cs != cs).collect();
            Deviation::of(&rest, &view.policy).on_any_tier()
        };
        let best = placement::surplus(&set, &view.policy)?;
        let wished = wished.filter(|cs| view.role_of(*cs) == Some(Role::InSync) && after(*cs) <= after(best));
        let leaves_a_copyset = |cs: &CsId| {
            let rest: Vec<CsId> = view.in_sync().filter(|other| other != cs).collect();
            let copysets = self.pool.copysets(&view.policy, view.policy.normal.into());
            copysets.is_some_and(|copysets| copysets.contains(&rest))
        };
        wished.or_else(|| [best].into_iter().chain(view.in_sync()).find(leaves_a_copyset)).or(Some(best))
    }
}
