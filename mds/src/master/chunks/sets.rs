//! Changes of replica sets on their way through the log, and who waits for them; which lost replicas leave their sets.
//!
//! Changes requested while others are in flight go together into the next proposal: a dead CS with a thousand chunks in
//! use costs two rounds of the quorum, not a thousand. A change requested while none is in flight is proposed at once.

use crate::master::chunks::placement::CsView;
use crate::master::servers::Servers;
use crate::server::Requester;
use crate::state::{ChunkView, Cluster, SetAction, SetChange, SetOutcome};
use shards::mutant::{Mutant, on};
use std::collections::BTreeMap;
use wire::{ChunkId, CsId, Epoch, Role};

/// Changes in one proposal.
const MAX_BATCH: usize = 4096;

/// Who gets an answer, and about which chunks.
#[derive(Clone, Debug, PartialEq)]
pub struct Group {
    pub requester: Requester,
    /// All chunks it asked about, changed or not.
    pub chunks: Vec<ChunkId>,
    waiting: usize,
}

#[derive(Default)]
pub struct SetQueue {
    queued: Vec<(SetChange, Option<u64>)>,
    /// The groups that the changes in flight belong to, in their order.
    in_flight: Option<Vec<(ChunkId, Option<u64>)>>,
    groups: BTreeMap<u64, Group>,
    next_group: u64,
}

impl SetQueue {
    /// Queues changes for somebody who is answered when all are done. `changes` must not be empty.
    pub fn ask(&mut self, requester: Requester, chunks: Vec<ChunkId>, changes: Vec<SetChange>) {
        assert!(!changes.is_empty(), "a requester without changes is answered at once");
        self.next_group += 1;
        let group = Group { requester, chunks, waiting: changes.len() };
        self.groups.insert(self.next_group, group);
        self.queued.extend(changes.into_iter().map(|c| (c, Some(self.next_group))));
    }

    /// Queues a change that nobody waits for.
    pub fn push(&mut self, change: SetChange) {
        self.queued.push((change, None));
    }

    /// The changes to propose now.
    pub fn launch(&mut self) -> Option<Vec<SetChange>> {
        if self.in_flight.is_some() || self.queued.is_empty() {
            return None;
        }
        let rest = self.queued.split_off(self.queued.len().min(MAX_BATCH));
        let batch = std::mem::replace(&mut self.queued, rest);
        self.in_flight = Some(batch.iter().map(|(change, group)| (change.chunk, *group)).collect());
        Some(batch.into_iter().map(|(change, _)| change).collect())
    }

    /// The changes in flight were applied. Returns groups to answer, and the outcomes nobody waits for.
    pub fn applied(&mut self, outcomes: &[SetOutcome]) -> (Vec<Group>, Vec<(ChunkId, SetOutcome)>) {
        let sent = self.in_flight.take().unwrap_or_default();
        let mut own = Vec::new();
        let mut done = Vec::new();
        for ((chunk, group), outcome) in sent.into_iter().zip(outcomes) {
            let Some(number) = group else {
                own.push((chunk, *outcome));
                continue;
            };
            let group =
                self.groups.get_mut(&number).expect("a change belongs to its group until it is applied");
            group.waiting -= 1;
            if group.waiting == 0 {
                done.extend(self.groups.remove(&number));
            }
        }
        (done, own)
    }

    /// Everybody who waits, when this server stops being master.
    pub fn drain(&mut self) -> Vec<Group> {
        self.queued.clear();
        self.in_flight = None;
        std::mem::take(&mut self.groups).into_values().collect()
    }
}

/// The change that leaves lost replicas out, if their set can do without them: they are learners, or enough others are
/// left, or the primary is among them (nothing goes on with a lost one). Otherwise they leave once this server has lost
/// them too, or their link to the primary is broken, and another one can take a copy: writes wait until it has one, as they would anyway.
pub fn leave_out<'a>(
    view: &ChunkView,
    mut lost: Vec<CsId>,
    servers: Servers<'_>,
    candidates: impl FnOnce() -> &'a [CsView],
) -> Option<SetChange> {
    let is_there = |cs: CsId| servers.fitness(cs).serves_chunk(view.chunk);
    let is_gone = |cs: &CsId| servers.fitness(*cs).fails_chunk(view.chunk);
    let left = left_without(&lost, view, servers);
    if left.is_empty() && on(Mutant::StaleSiteTakesOver) {
        let action = SetAction::Joined { cs: view.with_role(Role::Stale).find(|cs| is_there(*cs))? };
        return Some(SetChange { chunk: view.chunk, epoch: view.epoch, action });
    }
    if lost.is_empty() || left.is_empty() {
        return None;
    }
    if may_yet_return(view, &lost, servers) {
        return None;
    }
    let keeps_minimum = servers.keep_minimum(view, &left);
    let is_spared = view.in_sync().all(|cs| !lost.contains(&cs))
        || view.primary().is_some_and(|cs| lost.contains(&cs))
        || keeps_minimum;
    let primary = view.primary()?;
    let can_take =
        |cs: CsId| view.role_of(cs) != Some(Role::InSync) && is_there(cs) && servers.reaches(primary, cs);
    // Who has a stale copy, or is being filled, needs no more room.
    let force = !is_spared
        && lost.iter().all(|cs| is_gone(cs) || servers.is_only_link_broken(primary, *cs))
        && (view.replicas.iter().any(|r| can_take(r.0)) || candidates().iter().any(|c| can_take(c.cs)));
    if !is_spared && !force {
        return None;
    }
    // When a room fails, the next primary would otherwise wait a further timeout for the other replicas in it.
    if keeps_minimum && !on(Mutant::LeaveRoomOneByOne) {
        let neighbours = neighbours_of(&lost, view, servers.state.cluster());
        lost.extend(
            neighbours.into_iter().filter(|cs| is_gone(cs) && !may_follow_last(*cs, &left, view, servers)),
        );
    }
    Some(SetChange { chunk: view.chunk, epoch: view.epoch, action: SetAction::Drop { cs: lost, force } })
}

/// Whether the `lost` replicas stay for a moment, because one of them may only be slower to reconnect than the last one.
pub fn may_yet_return(view: &ChunkView, lost: &[CsId], servers: Servers<'_>) -> bool {
    let left = left_without(lost, view, servers);
    let mut gone =
        view.in_sync().filter(|cs| lost.contains(cs) && servers.fitness(*cs).fails_chunk(view.chunk));
    gone.any(|cs| may_follow_last(cs, &left, view, servers))
}

/// Others that are gone don't count: they may never come back, but the one that would leave may, with all data.
fn left_without(lost: &[CsId], view: &ChunkView, servers: Servers<'_>) -> Vec<CsId> {
    view.in_sync().filter(|cs| !lost.contains(cs) && servers.fitness(*cs).serves_chunk(view.chunk)).collect()
}

/// A replica that is alone in sync can't be compared with another, and its loss stops the chunk.
fn may_follow_last(gone: CsId, left: &[CsId], view: &ChunkView, servers: Servers<'_>) -> bool {
    matches!(left, [last] if servers.registry.may_follow(gone, *last, view.chunk, servers.now))
}

/// The other replicas that are in sync and in the rooms of the `lost` ones.
fn neighbours_of(lost: &[CsId], view: &ChunkView, cluster: &Cluster) -> Vec<CsId> {
    let shares_room =
        |cs: &CsId| lost.iter().any(|other| cluster.room_of_cs(*other) == cluster.room_of_cs(*cs));
    view.in_sync().filter(|cs| !lost.contains(cs)).filter(shares_room).collect()
}

/// The change that gives the primary role to a replica that reaches all others, if the set can't spare those that are
/// `lost` behind a broken link of the primary.
pub fn primary_around(view: &ChunkView, lost: &[CsId], servers: Servers<'_>) -> Option<SetChange> {
    let primary = view.primary()?;
    let is_spared =
        servers.keep_minimum(view, &Vec::from_iter(view.in_sync().filter(|cs| !lost.contains(cs))));
    if is_spared || lost.iter().all(|cs| servers.reaches(primary, *cs)) || on(Mutant::WaitBehindLink) {
        return None;
    }
    let reaches_all = |cs: &CsId| {
        view.in_sync()
            .all(|other| servers.fitness(other).serves_chunk(view.chunk) && servers.reaches(*cs, other))
    };
    let cs = view.in_sync().filter(|cs| *cs != primary).find(reaches_all)?;
    Some(SetChange { chunk: view.chunk, epoch: view.epoch, action: SetAction::Lead { cs } })
}

/// The change that takes an outdated replica out of its set, and forgets until when it was in sync. Only the primary of the
/// current epoch has compared the versions. The minimum does not count: such a replica protects nothing.
pub fn leave_outdated(view: &ChunkView, epoch: Epoch, primary: CsId, outdated: CsId) -> Option<SetChange> {
    let is_current = view.epoch == epoch && view.primary() == Some(primary);
    let can_leave = view.role_of(outdated).is_some() && view.in_sync().any(|cs| cs != outdated);
    let action = SetAction::Damaged { cs: outdated, force: true };
    (is_current && can_leave).then_some(SetChange { chunk: view.chunk, epoch, action })
}

#[cfg(test)]
mod tests {
    use super::*;
    use shards::ConnId;
    use wire::{Head, Kind};

    fn change(chunk: u64) -> SetChange {
        SetChange {
            chunk: ChunkId(chunk),
            epoch: Epoch(1),
            action: SetAction::Drop { cs: vec![CsId(1)], force: false },
        }
    }

    #[test]
    fn changes_gather_while_others_are_in_flight() {
        let mut q = SetQueue::default();
        let head = Head::new(Kind::MdsRequest, 5);
        q.ask(Requester { conn: ConnId(1), head }, vec![ChunkId(1)], vec![change(1)]);
        assert_eq!(q.launch().unwrap().len(), 1);
        q.ask(Requester { conn: ConnId(2), head }, vec![ChunkId(2), ChunkId(3)], vec![change(2), change(3)]);
        q.push(change(4));
        assert!(q.launch().is_none());
        let (done, own) = q.applied(&[SetOutcome::Changed]);
        assert_eq!((done.len(), own.len()), (1, 0));
        assert_eq!(q.launch().unwrap(), [change(2), change(3), change(4)]);
        let (done, own) = q.applied(&[SetOutcome::Changed; 3]);
        assert_eq!(done.iter().map(|g| g.requester.conn).collect::<Vec<_>>(), [ConnId(2)]);
        assert_eq!(own, [(ChunkId(4), SetOutcome::Changed)]);
    }
}
