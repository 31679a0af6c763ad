//! What repair should do next for a chunk, and when it may give up blocks.

use super::ancestors::ancestors_elsewhere;
use crate::state::State;
use crate::state::answer::ChunkView;
use crate::state::cluster::Liveness;
use crate::state::command::{SetAction, SetChange};
use wire::data::MAX_REPLICAS;
use wire::{ChunkId, CsId, Epoch, Role};

/// What repair should do next for a chunk.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum RepairStep {
    /// Propose this change (drop of an offline replica, return of a stale one, removal of a surplus one).
    Change(SetChange),
    /// Choose a new CS and propose AddLearner.
    Place,
    /// More replicas are in sync than wanted: choose one and propose its removal.
    Surplus,
    /// A learner is being filled: make sure its primary knows (`CsCommand::Repair`).
    Filling,
}

/// What repair should do next for a chunk.
pub fn repair_step(state: &State, view: &ChunkView, live: &dyn Fn(CsId) -> Liveness) -> Option<RepairStep> {
    let chunk = view.chunk;
    let change = |action| Some(RepairStep::Change(SetChange { chunk, epoch: view.epoch, action }));
    let in_sync: Vec<CsId> = view.in_sync().collect();
    let normal = view.wanted_replicas();
    // Without a living primary nobody can fill anything.
    let primary = view.primary()?;
    if live(primary) != Liveness::Active {
        let others = in_sync.iter().any(|cs| live(*cs) == Liveness::Active);
        let offline = live(primary) == Liveness::Offline && others;
        return if offline { change(SetAction::Drop { cs: vec![primary], force: true }) } else { None };
    }
    // First of all: learners are filled only while the primary reaches all that are in sync.
    if let Some(gone) = in_sync.iter().find(|cs| live(**cs) == Liveness::Offline) {
        return change(SetAction::Drop { cs: vec![*gone], force: true });
    }
    if view.with_role(Role::Learner).next().is_some() {
        return Some(RepairStep::Filling);
    }
    let stale: Vec<CsId> = view.with_role(Role::Stale).collect();
    // Prefers a replica that needs only what was written since, and that stays: the copy of another one would be
    // cancelled in its favour (`World::needless_learner`), and begun again.
    let is_leaving = |cs: &CsId| state.cluster().cs(*cs).is_some_and(|record| record.draining);
    let needs_all = |cs: &CsId| view.in_sync_until.iter().all(|(known, _)| known != cs);
    let back = stale.iter().filter(|cs| live(**cs) == Liveness::Active);
    let missed_nothing = |cs: &CsId| state.chunks().history().missed_nothing(chunk, *cs);
    let best = |cs: &&CsId| (!missed_nothing(cs), is_leaving(cs) || needs_all(cs));
    if in_sync.len() < normal
        && let Some(back) = back.min_by_key(best)
    {
        return change(SetAction::AddLearner { cs: *back });
    }
    // A stale replica on an offline server stays until the set is complete without it: if the server comes back
    // before, it does not have to be copied anew.
    let (lost, awaited): (Vec<CsId>, Vec<CsId>) =
        stale.iter().partition(|cs| live(**cs) == Liveness::Offline);
    let in_the_way = lost.iter().find(|cs| !missed_nothing(cs)).or(lost.first());
    let in_the_way = in_the_way.filter(|_| view.replicas.len() >= MAX_REPLICAS);
    if let Some(gone) = stale.first().filter(|_| in_sync.len() >= normal).or(in_the_way) {
        return change(SetAction::Remove { cs: *gone, force: true });
    }
    if in_sync.len() > normal {
        return Some(RepairStep::Surplus);
    }
    // Below the minimum writes wait, so such a chunk does not wait for servers to return.
    if in_sync.len() + awaited.len() < normal || view.lacks_minimum() {
        return Some(RepairStep::Place);
    }
    None
}

/// Why unreadable blocks may not be given up yet.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum GiveUpError {
    #[error("chunk {chunk} has another epoch than {epoch}")]
    OtherEpoch { chunk: ChunkId, epoch: Epoch },
    #[error("CS#{cs} is not the only in-sync replica of chunk {chunk}")]
    NotLastReplica { chunk: ChunkId, cs: CsId },
    #[error("CS#{cs} has all that was acknowledged of chunk {chunk}, and is waited for")]
    AwaitsCurrentReplica { chunk: ChunkId, cs: CsId },
    #[error("CS#{cs} may come back, with all blocks of chunk {chunk}")]
    AwaitsStaleReplica { chunk: ChunkId, cs: CsId },
    #[error("CS#{cs} may come back, with some blocks of chunk {chunk}")]
    AwaitsDonor { chunk: ChunkId, cs: CsId },
}

/// The last in-sync replica can't read some blocks of a chunk that has to be copied: says why they may not be given
/// up yet. A replica that has everything acknowledged is waited for, connected or not, however long it takes; so is
/// one that may come back and lacks less than the learner. Repair makes that one the learner when it is up.
pub fn may_give_up(
    state: &State,
    primary: CsId,
    chunk: ChunkId,
    epoch: Epoch,
    live: &dyn Fn(CsId) -> Liveness,
) -> Result<(), GiveUpError> {
    let Some(view) = state.chunk(chunk).filter(|v| v.epoch == epoch) else {
        return Err(GiveUpError::OtherEpoch { chunk, epoch });
    };
    if !view.in_sync().eq([primary]) {
        return Err(GiveUpError::NotLastReplica { chunk, cs: primary });
    }
    let mut stale = view.with_role(Role::Stale);
    if let Some(cs) = stale.find(|cs| state.chunks().history().missed_nothing(chunk, *cs)) {
        return Err(GiveUpError::AwaitsCurrentReplica { chunk, cs });
    }
    let awaited = view.ahead_of_learners().find(|(cs, _)| live(*cs) != Liveness::Offline);
    match awaited {
        Some((cs, _)) => Err(GiveUpError::AwaitsStaleReplica { chunk, cs }),
        // It left earlier, or because of damage in other blocks. Those that are up are asked for theirs.
        None => {
            let of_ancestors = ancestors_elsewhere(state, chunk).flat_map(|ancestor| ancestor.servers);
            match view.with_role(Role::Stale).chain(of_ancestors).find(|cs| live(*cs) == Liveness::Inactive) {
                Some(cs) => Err(GiveUpError::AwaitsDonor { chunk, cs }),
                None => Ok(()),
            }
        }
    }
}
