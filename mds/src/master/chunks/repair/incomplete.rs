//! The best that is possible for a set that can't be complete, for example while a room is down: its replicas still leave
//! shared hosts, and servers that are being removed.
//!
//! Invariants:
//! - under `per-domain` a replica is exchanged only within a full failure domain, so the places of the others stay free;
//! - each exchange lowers the number of replicas that share a host or have to leave, so exchanges end;
//! - a replica leaves only when its failure domain is full without it, so repair never adds it again.

use super::{Plan, World, families};
use crate::master::chunks::placement::{Claim, CsView, are_together, is_domain_full};
use crate::master::chunks::work::Urgency;
use crate::state::{ChunkView, Liveness, SetAction, SetChange};
use shards::mutant::{Mutant, on};
use wire::data::MAX_REPLICAS;
use wire::mds_api::FailureDomain;
use wire::{CsId, Role};

/// A replica that should be elsewhere, and the other ones that are in sync.
struct Leaver<'a> {
    server: &'a CsView,
    rest: Vec<&'a CsView>,
}

/// Those that have to leave come first, and then the secondaries. None while writes wait or the set is about to change.
fn leavers<'a>(view: &ChunkView, world: &'a World<'_>) -> Vec<Leaver<'a>> {
    let set = world.views(view.in_sync());
    let shares_host = |server: &CsView| {
        view.policy.domain != FailureDomain::Disk
            && set.iter().any(|other| other.cs != server.cs && other.host_id == server.host_id)
    };
    // Without `per-domain`, the replica that repair adds takes the place of one that has to leave.
    let is_drained = |server: &CsView| server.leaving && view.policy.is_capped() && world.may_place;
    let rest = |server: &CsView| set.iter().copied().filter(|other| other.cs != server.cs).collect();
    let mut leavers: Vec<Leaver<'a>> = (set.iter().rev().copied())
        .filter(|server| is_drained(server) || shares_host(server))
        .map(|server| Leaver { server, rest: rest(server) })
        .collect();
    leavers.sort_by_key(|leaver| !leaver.server.leaving);
    leavers.retain(|_| is_at_rest(view, world));
    leavers
}

fn is_at_rest(view: &ChunkView, world: &World<'_>) -> bool {
    !view.lacks_minimum()
        && view.with_role(Role::Learner).next().is_none()
        && view.in_sync().all(|cs| world.fitness(cs).serves_repair())
        && !on(Mutant::IncompleteSetStays)
}

impl Leaver<'_> {
    /// Whether this server would be a better place.
    fn gains_by(&self, to: &CsView, view: &ChunkView, world: &World<'_>) -> bool {
        let policy = &view.policy;
        let with_leaver = || [&self.rest[..], &[self.server]].concat();
        let takes_its_place = || {
            are_together(to, self.server, policy.domain)
                && !is_domain_full(to, &self.rest, policy)
                && is_domain_full(to, &with_leaver(), policy)
        };
        // A complete set would move back from a wrong tier.
        let is_apart = || {
            [policy.tier, self.server.tier].contains(&to.tier)
                && self.rest.iter().all(|other| other.host_id != to.host_id)
        };
        // Without `per-domain` the copy completes the set, which then gives up a replica whose server only restarts.
        let is_worth_it = || {
            let is_awaited = |cs| world.fitness(cs).for_repair() == Liveness::Inactive;
            self.urgency() == Urgency::Exposed || !view.with_role(Role::Stale).any(is_awaited)
        };
        view.role_of(to.cs) != Some(Role::InSync)
            && (self.server.leaving || is_apart())
            && (if policy.is_capped() { takes_its_place() } else { is_worth_it() })
            && world.pool.is_well(to)
            && world.fitness(to.cs).serves_repair()
            && world.is_reachable(view, to.cs)
    }

    /// The same for a server that has nothing of the chunk.
    fn may_move_to(&self, to: &CsView, view: &ChunkView, world: &World<'_>) -> bool {
        view.role_of(to.cs).is_none()
            && view.replicas.len() < MAX_REPLICAS
            && to.room_for(Claim::Repair) > 0
            && self.gains_by(to, view, world)
    }

    fn urgency(&self) -> Urgency {
        match self.rest.iter().all(|other| other.host_id == self.server.host_id) {
            true if !self.rest.is_empty() => Urgency::Exposed,
            _ if self.server.leaving => Urgency::Leaving,
            _ => Urgency::Shared,
        }
    }
}

fn is_short(view: &ChunkView) -> bool {
    view.in_sync().count() < usize::from(view.policy.normal)
}

/// Why a replica of an incomplete set should move, if it has a better place.
pub fn reason_to_move(view: &ChunkView, world: &World<'_>) -> Option<Urgency> {
    let has_place = |leaver: &&Leaver<'_>| {
        world.views(view.with_role(Role::Stale)).iter().any(|to| leaver.gains_by(to, view, world))
            || world.pool.candidates().any(|to| leaver.may_move_to(to, view, world))
    };
    is_short(view).then(|| leavers(view, world))?.iter().find(has_place).map(Leaver::urgency)
}

/// The server that is to take the place of a replica of an incomplete set. A stale replica is best, as it lacks little.
pub fn better_place(
    view: &ChunkView,
    world: &World<'_>,
    is_unfillable: &dyn Fn(CsId) -> bool,
    random: &mut dyn FnMut() -> u64,
) -> Option<(CsId, Urgency)> {
    is_short(view).then(|| leavers(view, world))?.iter().find_map(|leaver| {
        let mut stale = world.views(view.with_role(Role::Stale)).into_iter();
        let back = stale.find(|to| leaver.gains_by(to, view, world) && !is_unfillable(to.cs));
        let suits = |to: &CsView| leaver.may_move_to(to, view, world) && !is_unfillable(to.cs);
        let to = back.map(|to| to.cs).or_else(|| {
            let width = view.policy.normal.into();
            let chosen = world.pool.replacement(&view.policy, width, &leaver.rest, &suits, random)?;
            Some(families::place(view, chosen, &leaver.rest, &suits, world))
        })?;
        Some((to, leaver.urgency()))
    })
}

/// The replica whose place another one has taken. The set may look complete with both, and would then give up a stale replica
/// that it is waiting for.
pub fn replaced(view: &ChunkView, world: &World<'_>) -> Option<CsId> {
    let mut stale = view.with_role(Role::Stale).peekable();
    let is_incomplete = is_short(view) || stale.peek().is_some() && !super::has_surplus(view);
    if !view.policy.is_capped() || !is_incomplete {
        return None;
    }
    let is_spare = |leaver: &Leaver<'_>| {
        let rest: Vec<CsId> = leaver.rest.iter().map(|other| other.cs).collect();
        is_domain_full(leaver.server, &leaver.rest, &view.policy)
            && world.at_present().keep_minimum(view, &rest)
    };
    // A stale replica otherwise stays until the set is complete, and the removal of its server would wait for that.
    let is_drained = |cs: &CsId| {
        world.is_leaving(*cs)
            && world.is_crowded_out(view, *cs)
            && !world.state.chunks().history().missed_nothing(view.chunk, *cs)
            && is_at_rest(view, world)
    };
    leavers(view, world)
        .into_iter()
        .find(is_spare)
        .map(|leaver| leaver.server.cs)
        .or_else(|| stale.find(is_drained))
}

/// A primary passes its role on first. Dropping it would leave a stale replica that stays until the set is complete.
pub fn remove(view: &ChunkView, cs: CsId) -> Plan {
    let action = match view.primary() == Some(cs) {
        true => SetAction::Yield { cs },
        false => SetAction::Remove { cs, force: false },
    };
    Plan::Change(SetChange { chunk: view.chunk, epoch: view.epoch, action })
}
