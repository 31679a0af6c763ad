//! Changes the replica set of a chunk (docs/internals/replication.md).

use super::Tables;
use super::chunks::must_delete;
use super::forks::look_at_forks_of;
use crate::state::answer::{ChunkView, Effect, SetOutcome};
use crate::state::chunks::{Chunks, Replicas};
use crate::state::cluster::Cluster;
use crate::state::command::{SetAction, SetChange};
use crate::state::namespace::Namespace;
use crate::state::queries::{chunk_view, set_lacks_domains, spread};
use crate::state::snapshots::Snapshots;
use shards::mutant::{Mutant, on};
use wire::attribute::Policy;
use wire::data::MAX_REPLICAS;
use wire::{ChunkId, CsId, Epoch, Role};

const ORDER: [Role; 3] = [Role::InSync, Role::Learner, Role::Stale];

pub(in crate::state) fn change_set(tables: &mut Tables, change: &SetChange) -> SetOutcome {
    let outcome = try_change(tables, change);
    if outcome == SetOutcome::Changed {
        // A primary activates a chunk when it is told its set, and leads move by the thousand. So it learns of these
        // from the writer's next request, and gets no work faster than it answers.
        if !matches!(change.action, SetAction::Lead { .. }) {
            tables.effects.extend(
                chunk_view(tables.namespace, tables.chunks, tables.snapshots, change.chunk)
                    .map(|view| Effect::SetChanged { view }),
            );
        }
        look_at_forks_of(tables, change.chunk);
    }
    outcome
}

fn try_change(tables: &mut Tables, change: &SetChange) -> SetOutcome {
    let Tables { namespace, chunks, snapshots, cluster, effects, .. } = tables;
    let Some(view) = chunk_view(namespace, chunks, snapshots, change.chunk) else { return SetOutcome::Gone };
    if view.epoch != change.epoch && !on(Mutant::StaleSetChanges) {
        return SetOutcome::OtherEpoch;
    }
    if view.primary().is_none() {
        return SetOutcome::NoneWouldRemain; // It waits after a recovery.
    }
    let mut replicas = view.replicas.clone();
    let mut left = Vec::new();
    match &change.action {
        SetAction::Drop { cs, force } => {
            let primary_lost = view.primary().is_some_and(|p| cs.contains(&p));
            let mut changed = false;
            for replica in replicas.iter_mut().filter(|r| cs.contains(&r.0) && r.1 != Role::Stale) {
                if replica.1 == Role::InSync {
                    left.push(replica.0);
                }
                replica.1 = Role::Stale;
                changed = true;
            }
            if !changed {
                return SetOutcome::Unchanged;
            }
            let in_sync_lost = count_in_sync(&view.replicas) > count_in_sync(&replicas);
            if count_in_sync(&replicas) == 0 {
                return SetOutcome::NoneWouldRemain;
            }
            let too_few = count_in_sync(&replicas) < usize::from(view.policy.minimum);
            if in_sync_lost && too_few && !force && !primary_lost {
                return SetOutcome::BelowMinimum;
            }
        }
        SetAction::Damaged { cs, force } => {
            let Some(role) = view.role_of(*cs) else { return SetOutcome::WrongReplica };
            let left = count_in_sync(&view.replicas) - usize::from(role == Role::InSync);
            let too_few = left < usize::from(view.policy.minimum);
            if left == 0 {
                return SetOutcome::NoneWouldRemain;
            }
            if role == Role::InSync && too_few && !force && view.primary() != Some(*cs) {
                return SetOutcome::BelowMinimum;
            }
            chunks.history_mut().forget_in_sync_until(change.chunk, *cs);
            if role == Role::Stale {
                return SetOutcome::Unchanged;
            }
            replicas.iter_mut().filter(|r| r.0 == *cs).for_each(|r| r.1 = Role::Stale);
        }
        SetAction::AddLearner { cs } => {
            let pending = chunks.deletions().contains(*cs, change.chunk);
            let known = cluster.is_member(*cs);
            match view.role_of(*cs) {
                _ if !known => return SetOutcome::WrongReplica,
                _ if pending => return SetOutcome::DeletePending,
                Some(Role::Learner) => return SetOutcome::Unchanged,
                Some(Role::InSync) => return SetOutcome::WrongReplica,
                Some(Role::Stale) => {
                    replicas.iter_mut().filter(|r| r.0 == *cs).for_each(|r| r.1 = Role::Learner)
                }
                None if replicas.len() >= MAX_REPLICAS => return SetOutcome::Full,
                None => replicas.push((*cs, Role::Learner)),
            }
        }
        SetAction::Joined { cs } => match view.role_of(*cs) {
            Some(Role::Learner) => {
                chunks.history_mut().forget_in_sync_until(change.chunk, *cs);
                replicas.iter_mut().filter(|r| r.0 == *cs).for_each(|r| r.1 = Role::InSync)
            }
            Some(Role::InSync) => return SetOutcome::Unchanged,
            Some(Role::Stale) if on(Mutant::StaleSiteTakesOver) => {
                chunks.history_mut().forget_in_sync_until(change.chunk, *cs);
                replicas.iter_mut().for_each(|r| r.1 = if r.0 == *cs { Role::InSync } else { Role::Stale })
            }
            _ => return SetOutcome::WrongReplica,
        },
        SetAction::Remove { cs, force } => {
            let Some(role) = view.role_of(*cs) else { return SetOutcome::WrongReplica };
            replicas.retain(|r| r.0 != *cs);
            if role == Role::InSync && count_in_sync(&replicas) == 0 {
                return SetOutcome::NoneWouldRemain;
            }
            if role == Role::InSync && count_in_sync(&replicas) < usize::from(view.policy.minimum) && !force {
                return SetOutcome::BelowMinimum;
            }
            chunks.history_mut().forget_in_sync_until(change.chunk, *cs);
            must_delete(chunks, cluster, *cs, vec![change.chunk], effects);
        }
        SetAction::Yield { cs } => {
            if view.primary() != Some(*cs) || count_in_sync(&replicas) < 2 {
                return SetOutcome::Unchanged;
            }
            replicas.rotate_left(1); // The sort puts it behind the others in sync.
        }
        SetAction::Lead { cs } => match replicas.iter().position(|r| *r == (*cs, Role::InSync)) {
            None => return SetOutcome::WrongReplica,
            Some(0) => return SetOutcome::Unchanged,
            // After a rotation, the old primary would take over all of a file's chunks when the new one fails.
            Some(at) => replicas.swap(0, at),
        },
        SetAction::AcceptDomains if view.lacks_domains => {}
        SetAction::AcceptDomains => return SetOutcome::Unchanged,
    }
    for cs in left {
        chunks.history_mut().note_left(change.chunk, cs, view.epoch);
    }
    let in_sync: Vec<CsId> = replicas.iter().filter(|r| r.1 == Role::InSync).map(|r| r.0).collect();
    let lacks_domains =
        change.action != SetAction::AcceptDomains && will_lack_domains(cluster, &view, &in_sync);
    enter_set(chunks, &view, replicas, matches!(change.action, SetAction::Joined { .. }), lacks_domains);
    SetOutcome::Changed
}

/// Whether writes have to wait for another failure domain once these servers are in sync. A chunk that has never had
/// enough domains stays writable while it moves, like one whose minimum was raised.
pub(super) fn will_lack_domains(cluster: &Cluster, old: &ChunkView, in_sync: &[CsId]) -> bool {
    let before: Vec<CsId> = old.in_sync().collect();
    let would_resume = old.lacks_minimum() && in_sync.len() > before.len();
    let waits_on =
        (old.lacks_domains || would_resume) && set_lacks_domains(cluster, &old.policy, in_sync, &|_| true);
    (waits_on || loses_needed_domain(cluster, &old.policy, &before, in_sync))
        && !on(Mutant::LostDomainStopsNoWrite)
}

/// Whether the servers in sync are in fewer failure domains than those `before`, and in too few for a write.
pub(super) fn loses_needed_domain(
    cluster: &Cluster,
    policy: &Policy,
    before: &[CsId],
    in_sync: &[CsId],
) -> bool {
    spread(cluster, policy, in_sync) < spread(cluster, policy, before)
        && set_lacks_domains(cluster, policy, in_sync, &|_| true)
}

/// Gives a chunk a new set at the next epoch, and remembers what it has lost.
fn enter_set(
    chunks: &mut Chunks,
    old: &ChunkView,
    mut replicas: Vec<(CsId, Role)>,
    has_joined: bool,
    lacks_domains: bool,
) {
    let ChunkView { chunk, policy, .. } = *old;
    let epoch = Epoch(old.epoch.0 + 1);
    let had = count_in_sync(&old.replicas) as u8;
    let has = count_in_sync(&replicas) as u8;
    let history = chunks.history_mut();
    // Writes may have been acknowledged if there were enough until now (the minimum can fall by itself).
    let since = history.below_minimum_since(chunk).filter(|_| old.lacks_minimum() && !has_joined);
    history.set_lacks_domains(chunk, lacks_domains);
    history
        .set_below_minimum(chunk, (has < policy.minimum || lacks_domains).then_some(since.unwrap_or(epoch)));
    let most = had.max(history.had_in_sync(chunk));
    history.set_had_in_sync(chunk, (has < most.min(policy.normal)).then_some(most));
    // A stable sort: the primary stays in front while it is in sync.
    replicas.sort_by_key(|(_, role)| ORDER.iter().position(|other| other == role));
    chunks.set_replicas(chunk, epoch, Replicas::new(&replicas));
}

fn count_in_sync(replicas: &[(CsId, Role)]) -> usize {
    replicas.iter().filter(|(_, role)| *role == Role::InSync).count()
}

/// The policy of a chunk that has lost replicas may have changed: its primary is told the minimum.
pub(super) fn policy_changed(
    namespace: &Namespace,
    chunks: &mut Chunks,
    snapshots: &Snapshots,
    chunk: ChunkId,
    effects: &mut Vec<Effect>,
) {
    let Some(mut view) = chunk_view(namespace, chunks, snapshots, chunk) else { return };
    let in_sync = view.in_sync().count();
    if !view.lacks_minimum() && chunks.history().below_minimum_since(chunk).is_some() {
        chunks.history_mut().set_below_minimum(chunk, None);
        // Writes go on, and a late message of before must not say that none was acknowledged.
        view.epoch = Epoch(view.epoch.0 + 1);
        chunks.raise_epoch(chunk, view.epoch);
    }
    if in_sync >= usize::from(view.policy.normal) {
        chunks.history_mut().set_had_in_sync(chunk, None);
    }
    effects.push(Effect::SetChanged { view });
}
