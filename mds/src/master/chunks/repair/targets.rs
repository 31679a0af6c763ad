//! The server to which repair copies a chunk, and the space that the copy may take there.

use super::{Plan, World, dismiss, families, has_surplus, incomplete, source_of, space};
use crate::master::chunks::placement::{self, Claim, CsView, Deviation, Missing};
use crate::master::chunks::work::Urgency;
use crate::state::{self, ChunkView, Liveness, queries};
use wire::data::MAX_REPLICAS;
use wire::{CsId, Role};

/// Stale replicas on offline servers don't occupy a failure domain: they may never come back. Under `per-domain` a
/// stale one keeps its place only while the chunk can wait for it, as it would bar every other server of its domain.
fn remaining<'a>(view: &ChunkView, world: &'a World<'_>) -> Vec<&'a CsView> {
    let remains = |&&(cs, role): &&(CsId, Role)| {
        let is = |liveness| [world.fitness(cs).for_repair(), world.by_link(view, cs)].contains(&liveness);
        let is_awaited = || !view.lacks_minimum() && (is(Liveness::Inactive) || world.is_excused(view, cs));
        role != Role::Stale || !is(Liveness::Offline) && (!view.policy.is_capped() || is_awaited())
    };
    world.views(view.replicas.iter().filter(remains).map(|r| r.0))
}

fn missing_replica<'a>(
    view: &'a ChunkView,
    beside: &'a [&'a CsView],
    is_below_minimum: bool,
    world: &World<'_>,
) -> Missing<'a> {
    Missing {
        policy: &view.policy,
        width: view.policy.normal.into(),
        beside,
        is_below_minimum,
        bytes: view.primary().map_or(0, |cs| space::copy_bytes(view.chunk, cs, None, world)),
    }
}

/// A server for one more replica, if the set has room for it. A chunk that can wait does not go into a shared domain for lack
/// of a link, however long that is broken: the replica behind it is still there.
pub(super) fn new_place(
    view: &ChunkView,
    world: &World<'_>,
    random: &mut dyn FnMut() -> u64,
) -> Option<CsId> {
    let is_reachable = |cs| world.is_reachable(view, cs);
    let best = place_among(view, world, &|_| true, random)?;
    let place = if is_reachable(best) { best } else { place_among(view, world, &is_reachable, random)? };
    let beside = remaining(view, world);
    let shared =
        |cs| Deviation::of(&[&beside[..], &world.views([cs].into_iter())].concat(), &view.policy).shared;
    let is_behind_link =
        |cs: &CsId| !is_reachable(*cs) && world.fitness(*cs).serves_repair() && !world.is_leaving(*cs);
    let behind_links = view.with_role(Role::Stale).chain([best]).filter(is_behind_link).map(shared).min();
    (view.lacks_minimum() || behind_links.is_none_or(|least| shared(place) <= least)).then_some(place)
}

fn lacks_replicas(view: &ChunkView) -> bool {
    view.in_sync().count() < usize::from(view.policy.minimum)
}

/// A server with which writes go on is better than any other, also if it is nearly full or a last resort. Without one, a
/// duplicate still guards against the loss of a disk.
fn place_among(
    view: &ChunkView,
    world: &World<'_>,
    is_allowed: &dyn Fn(CsId) -> bool,
    random: &mut dyn FnMut() -> u64,
) -> Option<CsId> {
    let helps = |cs| !world.at_present().needs_other_domain(view, cs);
    let may_duplicate = !view.lacks_domains || view.in_sync().count() < usize::from(view.policy.normal);
    let usual =
        may_duplicate.then(|| find_place(view, world, is_allowed, lacks_replicas(view), random)).flatten();
    if usual.map_or(!view.lacks_domains, helps) {
        return usual;
    }
    find_place(view, world, &|cs| is_allowed(cs) && helps(cs), true, random).or(usual)
}

fn find_place(
    view: &ChunkView,
    world: &World<'_>,
    is_allowed: &dyn Fn(CsId) -> bool,
    is_below_minimum: bool,
    random: &mut dyn FnMut() -> u64,
) -> Option<CsId> {
    if view.replicas.len() >= MAX_REPLICAS {
        return None;
    }
    let beside = remaining(view, world);
    let replica = missing_replica(view, &beside, is_below_minimum, world);
    // A copy that fits only in part would fill its server, and fail.
    let can_end = |c: &CsView| {
        let fits = |from| space::copy_bytes(view.chunk, from, Some(c.cs), world) <= c.free_bytes;
        is_below_minimum || replica.bytes <= c.free_bytes || view.primary().is_none_or(fits)
    };
    let is_new = |c: &CsView| view.role_of(c.cs).is_none() && is_allowed(c.cs) && can_end(c);
    if let Some(chosen) = replica.place(world.pool, &is_new, random) {
        let fits = |c: &CsView| is_new(c) && replica.fits_on(c, world.pool);
        return Some(families::place(view, chosen, &beside, &fits, world));
    }
    if replica.is_below_minimum {
        let mut candidates = world.at_present().last_resorts(world.pool);
        candidates.retain(|c| is_new(c) && world.fitness(c.cs).serves_repair());
        if let Some(mut chosen) = placement::choose(&candidates, &view.policy, 1, 1, &beside, random) {
            return chosen.pop();
        }
    }
    // A small overlay guards a whole base, so it may use the margin of free space.
    let coded = world.state.chunks().coded();
    let link = coded.base_link(view.chunk).filter(|link| link.stage == state::Stage::Coded)?;
    let bytes = (u64::from(link.usage.extents) + 1) * wire::extents::EXTENT_BYTES;
    let has_space =
        |c: &CsView| c.free_bytes > 2 * bytes && !c.leaving && world.fitness(c.cs).serves_repair();
    let candidates: Vec<&CsView> = world.pool.search().filter(|c| is_new(c) && has_space(c)).collect();
    placement::choose(&candidates, &view.policy, 1, 1, &beside, random)?.pop()
}

/// Brings a chunk that gets no further replica closer to its policy: first a replica is added, then the surplus one leaves. If
/// the set is full, one leaves first, if writes can spare it.
pub(super) fn move_closer(
    view: &ChunkView,
    world: &World<'_>,
    is_unfillable: impl Fn(CsId) -> bool,
    random: &mut dyn FnMut() -> u64,
) -> Plan {
    if view.in_sync().count() < usize::from(view.policy.normal) {
        let better = incomplete::better_place(view, world, &is_unfillable, random);
        return better.map_or(Plan::Nothing, |(to, urgency)| copy_to(to, view, urgency, world));
    }
    let Some(urgency) = world.reason_to_move(view) else { return Plan::Nothing };
    let set = world.without_surplus(view);
    // A replica that would make its own tier short of space again stays on the other one.
    let claim = if urgency == Urgency::OtherTier { Claim::NewData } else { Claim::BelowMinimum };
    let bytes =
        |to: Option<CsId>| view.primary().map_or(0, |from| space::copy_bytes(view.chunk, from, to, world));
    let most_bytes = bytes(None);
    let fits = |c: &CsView| most_bytes <= c.room_for(claim) || bytes(Some(c.cs)) <= c.room_for(claim);
    // A copy to one that its primary can't reach would fail again and again, and requests wait meanwhile.
    let can_take = |c: &CsView| {
        view.role_of(c.cs).is_none()
            && !is_unfillable(c.cs)
            && !world.fitness(c.cs).pauses_repair()
            && c.room_for(Claim::Repair) > 0
            && fits(c)
    };
    if view.replicas.len() >= MAX_REPLICAS {
        let candidates: Vec<&CsView> =
            world.pool.candidates().filter(|c| world.pool.is_open(c) && can_take(c)).collect();
        let may_leave = has_surplus(view)
            || set.len() > usize::from(view.policy.minimum)
                && placement::improves_by_leaving(&set, &candidates, &view.policy, random);
        let leaver = world.spare_replica(view, None).filter(|_| may_leave);
        return leaver.map_or(Plan::Unplaceable, |cs| dismiss(view, cs));
    }
    match world.pool.improve(&set, &view.policy, &can_take, random) {
        Some((from, to)) => {
            let beside: Vec<&CsView> = set.iter().copied().filter(|v| v.cs != from).collect();
            let to = families::place(view, to, &beside, &can_take, world);
            let is_exposed = queries::gains_spread(world.state.cluster(), view, &[to]);
            copy_to(to, view, if is_exposed { Urgency::Exposed } else { urgency }, world)
        }
        None => Plan::Unplaceable,
    }
}

/// The next step of a move whose set has no place for a learner. `None` if the set has changed in another way meanwhile.
pub(super) fn exchange(view: &ChunkView, (from, to): (CsId, CsId), world: &World<'_>) -> Option<Plan> {
    let rest: Vec<CsId> = view.in_sync().filter(|cs| *cs != from).collect();
    let takes = |to: &CsView| world.pool.is_open(to) && world.is_reachable(view, to.cs);
    let goes_on = rest.len() + 1 == usize::from(view.policy.normal)
        && rest.iter().all(|cs| world.fitness(*cs).stays())
        && world.at_present().keep_minimum(view, &rest)
        && view.role_of(to).is_none()
        && world.servers.get(&to).is_some_and(takes);
    goes_on.then(|| match view.role_of(from) {
        Some(_) => incomplete::remove(view, from),
        None => copy_to(to, view, super::missing(view), world),
    })
}

pub(super) fn copy_to(target: CsId, view: &ChunkView, urgency: Urgency, world: &World<'_>) -> Plan {
    let Some(source) = source_of(view, world.registry) else { return Plan::Nothing };
    let coded = world.state.chunks().coded();
    let link = coded.base_link(view.chunk);
    let is_small =
        view.role_of(target).is_some() || link.is_some_and(|link| link.stage == state::Stage::Coded);
    let claim = (!is_small).then(|| match urgency {
        Urgency::Missing { .. } => {
            let writes_wait = lacks_replicas(view)
                || view.lacks_domains && !world.at_present().needs_other_domain(view, target);
            missing_replica(view, &remaining(view, world), writes_wait, world)
                .claim_on(&world.servers[&target], world.pool)
        }
        _ => Claim::Repair,
    });
    let goes_last = claim == Some(Claim::Duplicate) && view.in_sync().count() > 1;
    let urgency = if goes_last { Urgency::Duplicate } else { urgency };
    Plan::Copy { view: view.clone(), source, target, urgency, claim }
}
