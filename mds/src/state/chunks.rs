//! Chunks: placement of new ones, changes of replica sets, deletion, what repair should do next.

use super::answer::{ChunkView, Effect, Refusal, SetOutcome, refuse};
use super::data::{Body, ChunkRecord, Replicas};
use super::runs::Runs;
use super::{Liveness, Placement, RepairStep, SetAction, SetChange, State};
use roaring::RoaringTreemap;
use shards::sabotage::{Sabotage, on};
use shards::sorted::SortedMap;
use wire::cs_api::MAX_LOST_RANGES;
use wire::data::MAX_REPLICAS;
use wire::{ChunkId, ClientId, CsId, Epoch, FileId, LeaseId, Role, Status};

const ORDER: [Role; 3] = [Role::InSync, Role::Learner, Role::Stale];

/// The chunks of a set whose ids are above `after`, in their order.
pub fn chunks_behind(chunks: &RoaringTreemap, after: ChunkId) -> impl Iterator<Item = ChunkId> + '_ {
    let mut chunks = chunks.iter();
    chunks.advance_to(after.0.saturating_add(1));
    chunks.map(ChunkId)
}

impl State {
    pub(super) fn view(&self, chunk: ChunkId, record: &ChunkRecord) -> ChunkView {
        let replicas: Vec<(CsId, Role)> = record.replicas.iter().collect();
        let in_sync = replicas.iter().filter(|r| r.1 == Role::InSync).count() as u8;
        let mut policy = self.chunk_policy(chunk, record.file);
        // A minimum that was raised holds once there are as many, or have been. Writes would wait for the copies of all
        // chunks otherwise.
        if in_sync < policy.minimum {
            policy.minimum = policy.minimum.min(in_sync.max(self.had_in_sync(chunk)));
        }
        ChunkView {
            chunk,
            file: record.file,
            index: record.index,
            epoch: record.epoch,
            replicas,
            in_sync_until: self.in_sync_until(chunk),
            policy,
            is_shared: self.is_shared(chunk),
        }
    }

    fn in_sync_until(&self, chunk: ChunkId) -> Vec<(CsId, Epoch)> {
        let from = self.data.in_sync_until.range((chunk, CsId(0))..);
        from.take_while(|((of, _), _)| *of == chunk).map(|((_, cs), epoch)| (*cs, *epoch)).collect()
    }

    /// How many replicas a chunk has had in sync, if it has lost some and not enough have come since; else 0.
    fn had_in_sync(&self, chunk: ChunkId) -> u8 {
        self.data.had_in_sync.get(&chunk).copied().unwrap_or(0)
    }

    /// The epoch since which a chunk has had fewer in-sync replicas than its minimum and none has joined: nothing was
    /// acknowledged at it or later.
    pub fn below_minimum_since(&self, chunk: ChunkId) -> Option<Epoch> {
        self.data.below_minimum_since.get(&chunk).copied()
    }

    /// Whether a replica that is not in sync has everything that was ever acknowledged, as far as is known: no write
    /// was acknowledged after it left (docs/internals/catch-up.md, "Nothing was missed").
    pub fn missed_nothing(&self, chunk: ChunkId, cs: CsId) -> bool {
        let until = self.data.in_sync_until.get(&(chunk, cs));
        until.zip(self.below_minimum_since(chunk)).is_some_and(|(until, since)| until.0 + 1 >= since.0)
    }

    /// The last in-sync replica can't read some blocks of a chunk that has to be copied: says why they may not be given
    /// up yet. A replica that has everything acknowledged is waited for, connected or not, however long it takes; so is
    /// one that may come back and lacks less than the learner. Repair makes that one the learner when it is up.
    pub fn may_give_up(
        &self,
        primary: CsId,
        chunk: ChunkId,
        epoch: Epoch,
        live: &dyn Fn(CsId) -> Liveness,
    ) -> Result<(), String> {
        let Some(view) = self.chunk(chunk).filter(|v| v.epoch == epoch) else {
            return Err(format!("chunk {chunk} has another epoch than {epoch}"));
        };
        if !view.in_sync().eq([primary]) {
            return Err(format!("CS#{primary} is not the only in-sync replica of chunk {chunk}"));
        }
        let mut stale = view.with_role(Role::Stale);
        if let Some(whole) = stale.find(|cs| self.missed_nothing(chunk, *cs)) {
            return Err(format!(
                "CS#{whole} has all that was acknowledged of chunk {chunk}, and is waited for"
            ));
        }
        let awaited = view.ahead_of_learners().find(|(cs, _)| live(*cs) != Liveness::Offline);
        match awaited {
            Some((other, _)) => Err(format!("CS#{other} may come back, with all blocks of chunk {chunk}")),
            // It left earlier, or because of damage in other blocks. Those that are up are asked for theirs.
            None => match view.with_role(Role::Stale).find(|cs| live(*cs) == Liveness::Inactive) {
                Some(donor) => Err(format!("CS#{donor} may come back, with some blocks of chunk {chunk}")),
                None => Ok(()),
            },
        }
    }

    /// Updates `below_minimum_since` after a change of the set.
    fn note_minimum(&mut self, chunk: ChunkId, epoch: Epoch, is_below: bool, came_in: bool) {
        let below = &mut self.data.below_minimum_since;
        if !is_below || came_in {
            below.remove(&chunk);
        }
        if is_below {
            below.entry(chunk).or_insert(epoch);
        }
    }

    /// The policy of a chunk that has lost replicas may have changed: its primary is told the minimum.
    pub(super) fn policy_changed(&mut self, chunk: ChunkId, effects: &mut Vec<Effect>) {
        let Some(mut view) = self.chunk(chunk) else { return };
        let in_sync = view.in_sync().count();
        let is_enough = in_sync >= usize::from(view.policy.minimum);
        if is_enough && self.data.below_minimum_since.remove(&chunk).is_some() {
            // Writes go on, and a late message of before must not say that none was acknowledged.
            view.epoch = Epoch(view.epoch.0 + 1);
            if let Some(record) = self.data.chunks.get_mut(chunk) {
                record.epoch = view.epoch;
            }
        }
        if in_sync >= usize::from(view.policy.normal) {
            self.data.had_in_sync.remove(&chunk);
        }
        effects.push(Effect::SetChanged { view });
    }

    /// From now on the replica may hold anything, or is in sync, or is gone.
    fn forget_in_sync_until(&mut self, chunk: ChunkId, cs: CsId) {
        self.data.in_sync_until.remove(&(chunk, cs));
    }

    pub fn chunk(&self, chunk: ChunkId) -> Option<ChunkView> {
        self.data.chunks.get(chunk).map(|record| self.view(chunk, record))
    }

    pub fn has_chunk(&self, chunk: ChunkId) -> bool {
        self.data.chunks.contains(chunk)
    }

    pub fn map(&self, file: FileId, first: u32, count: u32) -> Result<Vec<ChunkView>, Refusal> {
        let Body::File { chunks, .. } = &self.inode(file)?.body else {
            return refuse(Status::IsDirectory, format!("file {file} has no chunks"));
        };
        Ok(chunks.range(first, count).filter_map(|(_, chunk)| self.chunk(chunk)).collect())
    }

    pub fn missing_chunks(
        &self,
        client: ClientId,
        file: FileId,
        lease: LeaseId,
        first: u32,
        count: u32,
    ) -> Result<Vec<u32>, Refusal> {
        let Body::File { chunks, .. } = &self.inode(file)?.body else {
            return refuse(Status::IsDirectory, format!("file {file} has no chunks"));
        };
        // Then it may get its lease back.
        if !self.session_exists(client) {
            return refuse(Status::StaleHandle, format!("session {client} has ended"));
        }
        if !self.holds(client, file, lease) {
            return refuse(Status::LeaseLost, format!("lease {lease} of file {file}"));
        }
        if count > 1024 {
            return refuse(Status::InvalidArgument, "at most 1,024 chunks at once");
        }
        Ok((first..first.saturating_add(count)).filter(|index| !chunks.contains(*index)).collect())
    }

    pub(super) fn allocate(
        &mut self,
        client: ClientId,
        file: FileId,
        lease: LeaseId,
        first: u32,
        count: u32,
        placements: &[Placement],
        effects: &mut Vec<Effect>,
    ) -> Result<Vec<ChunkView>, Refusal> {
        let missing = self.missing_chunks(client, file, lease, first, count)?;
        let minimum = usize::from(self.inode(file)?.policy.minimum);
        // A server may have left the cluster since it was chosen. If too few remain, the client asks again.
        let stays = |cs: &CsId| self.data.small.cs.get(cs).is_none_or(|record| !record.dropped);
        let there = |p: &Placement| p.replicas.iter().copied().filter(stays).collect::<Vec<CsId>>();
        let is_enough = |p: &&Placement| p.replicas.iter().all(stays) || there(p).len() >= minimum;
        let placed: SortedMap<u32, Vec<CsId>> =
            placements.iter().filter(is_enough).map(|p| (p.index, there(p))).collect();
        if let Some(index) = missing.iter().find(|index| placed.get(index).is_none_or(|r| r.is_empty())) {
            // Or the file was truncated in between: the client asks again.
            return refuse(Status::Busy, format!("chunk {index} of file {file} vanished meanwhile"));
        }
        for index in missing {
            let chunk = ChunkId(self.data.counters.next_chunk);
            self.data.counters.next_chunk += 1;
            let replicas: Vec<(CsId, Role)> = placed[&index].iter().map(|&cs| (cs, Role::InSync)).collect();
            for (cs, _) in &replicas {
                self.on_cs.entry(*cs).or_default().insert(chunk.0);
            }
            let replicas = Replicas::new(&replicas);
            self.data.chunks.insert(chunk, ChunkRecord { file, index, epoch: Epoch(1), replicas });
            if let Body::File { chunks, .. } = &mut self.inode_mut(file)?.body {
                chunks.insert(index, chunk);
            }
        }
        self.begin_fork(file, first, effects);
        self.map(file, first, count)
    }

    /// Removes chunks from the map; every CS with a replica has to delete it.
    pub(super) fn delete_chunks(&mut self, chunks: &[ChunkId], effects: &mut Vec<Effect>) {
        let mut by_cs: SortedMap<CsId, Vec<ChunkId>> = SortedMap::new();
        for chunk in chunks {
            let Some(record) = self.data.chunks.remove(*chunk) else { continue };
            if record.replicas.is_waiting() {
                self.one_less_waits();
            }
            for (cs, _) in self.in_sync_until(*chunk) {
                self.forget_in_sync_until(*chunk, cs);
            }
            self.data.below_minimum_since.remove(chunk);
            self.data.had_in_sync.remove(chunk);
            self.data.families.remove(*chunk);
            self.release_base(*chunk, effects);
            let gone: Vec<u32> = self.gone_blocks(*chunk).map(|(first, _)| first).collect();
            gone.into_iter().for_each(|first| {
                self.data.gone.remove(&(*chunk, first));
            });
            for (cs, _) in record.replicas.iter() {
                self.forget_on(cs, *chunk);
                by_cs.entry(cs).or_default().push(*chunk);
            }
        }
        for (cs, chunks) in by_cs {
            self.must_delete(cs, chunks, effects);
        }
    }

    fn forget_on(&mut self, cs: CsId, chunk: ChunkId) {
        if let Some(there) = self.on_cs.get_mut(&cs) {
            there.remove(chunk.0);
        }
    }

    pub(super) fn must_delete(&mut self, cs: CsId, chunks: Vec<ChunkId>, effects: &mut Vec<Effect>) {
        if chunks.is_empty() || self.data.small.cs.get(&cs).is_none_or(|r| r.dropped) {
            return;
        }
        self.data.pending_deletes.extend(chunks.iter().map(|chunk| (cs, *chunk)));
        effects.push(Effect::DeleteChunks { cs, chunks });
    }

    pub(super) fn change_set(&mut self, change: &SetChange, effects: &mut Vec<Effect>) -> SetOutcome {
        let outcome = self.try_change(change, effects);
        if outcome == SetOutcome::Changed {
            // A primary activates a chunk when it is told its set, and leads move by the thousand. So it learns of these
            // from the writer's next request, and gets no work faster than it answers.
            if !matches!(change.action, SetAction::Lead { .. }) {
                effects.extend(self.chunk(change.chunk).map(|view| Effect::SetChanged { view }));
            }
            self.look_at_forks_of(change.chunk, effects);
        }
        outcome
    }

    fn try_change(&mut self, change: &SetChange, effects: &mut Vec<Effect>) -> SetOutcome {
        let Some(view) = self.chunk(change.chunk) else { return SetOutcome::Gone };
        if view.epoch != change.epoch && !on(Sabotage::StaleSetChanges) {
            return SetOutcome::OtherEpoch;
        }
        if view.primary().is_none() {
            return SetOutcome::NoneWouldRemain; // It waits after a recovery.
        }
        let mut replicas = view.replicas.clone();
        let mut left = Vec::new();
        let in_sync = |replicas: &[(CsId, Role)]| replicas.iter().filter(|r| r.1 == Role::InSync).count();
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
                let in_sync_lost = in_sync(&view.replicas) > in_sync(&replicas);
                if in_sync(&replicas) == 0 {
                    return SetOutcome::NoneWouldRemain;
                }
                let too_few = in_sync(&replicas) < usize::from(view.policy.minimum);
                if in_sync_lost && too_few && !force && !primary_lost {
                    return SetOutcome::BelowMinimum;
                }
            }
            SetAction::Damaged { cs, force } => {
                let Some(role) = view.role_of(*cs) else { return SetOutcome::WrongReplica };
                let left = in_sync(&view.replicas) - usize::from(role == Role::InSync);
                let too_few = left < usize::from(view.policy.minimum);
                if left == 0 {
                    return SetOutcome::NoneWouldRemain;
                }
                if role == Role::InSync && too_few && !force && view.primary() != Some(*cs) {
                    return SetOutcome::BelowMinimum;
                }
                self.forget_in_sync_until(change.chunk, *cs);
                if role == Role::Stale {
                    return SetOutcome::Unchanged;
                }
                replicas.iter_mut().filter(|r| r.0 == *cs).for_each(|r| r.1 = Role::Stale);
            }
            SetAction::AddLearner { cs } => {
                let pending = self.data.pending_deletes.contains(&(*cs, change.chunk));
                let known = self.data.small.cs.get(cs).is_some_and(|r| !r.dropped);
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
                    self.forget_in_sync_until(change.chunk, *cs);
                    replicas.iter_mut().filter(|r| r.0 == *cs).for_each(|r| r.1 = Role::InSync)
                }
                Some(Role::InSync) => return SetOutcome::Unchanged,
                _ => return SetOutcome::WrongReplica,
            },
            SetAction::Remove { cs, force } => {
                let Some(role) = view.role_of(*cs) else { return SetOutcome::WrongReplica };
                replicas.retain(|r| r.0 != *cs);
                if role == Role::InSync && in_sync(&replicas) == 0 {
                    return SetOutcome::NoneWouldRemain;
                }
                if role == Role::InSync && in_sync(&replicas) < usize::from(view.policy.minimum) && !force {
                    return SetOutcome::BelowMinimum;
                }
                self.forget_in_sync_until(change.chunk, *cs);
                self.forget_on(*cs, change.chunk);
                self.must_delete(*cs, vec![change.chunk], effects);
            }
            SetAction::Yield { cs } => {
                if view.primary() != Some(*cs) || in_sync(&replicas) < 2 {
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
        }
        for cs in left {
            self.data.in_sync_until.insert((change.chunk, cs), view.epoch);
        }
        // A stable sort: the primary stays in front while it is in sync.
        replicas.sort_by_key(|r| ORDER.iter().position(|o| *o == r.1));
        for (cs, _) in &replicas {
            self.on_cs.entry(*cs).or_default().insert(change.chunk.0);
        }
        let (had, has) = (in_sync(&view.replicas) as u8, in_sync(&replicas) as u8);
        let (is_below, epoch) = (has < view.policy.minimum, Epoch(view.epoch.0 + 1));
        // Writes may have been acknowledged if there were enough until now (the minimum can fall by itself).
        let had_enough = had >= view.policy.minimum;
        let begins_anew = had_enough || matches!(change.action, SetAction::Joined { .. });
        self.note_minimum(change.chunk, epoch, is_below, begins_anew);
        let most = had.max(self.had_in_sync(change.chunk));
        if has < most.min(view.policy.normal) {
            self.data.had_in_sync.insert(change.chunk, most);
        } else {
            self.data.had_in_sync.remove(&change.chunk);
        }
        let record = self.data.chunks.get_mut(change.chunk).expect("seen above");
        (record.replicas, record.epoch) = (Replicas::new(&replicas), epoch);
        SetOutcome::Changed
    }

    pub fn list_chunks(&self, after: ChunkId, limit: u32) -> Vec<ChunkView> {
        let behind = self.data.chunks.range(ChunkId(after.0.saturating_add(1)));
        behind.take(limit as usize).map(|(chunk, record)| self.view(chunk, record)).collect()
    }

    /// The chunks above `after`, in order.
    pub fn chunk_ids(&self, after: ChunkId) -> impl Iterator<Item = ChunkId> + '_ {
        self.data.chunks.range(ChunkId(after.0.saturating_add(1))).map(|(chunk, _)| chunk)
    }

    /// Chunks with a replica (of any role) on the CS, in order of id, above `after`.
    pub fn chunks_on(&self, cs: CsId, after: ChunkId) -> Box<dyn Iterator<Item = ChunkId> + '_> {
        Box::new(self.on_cs.get(&cs).into_iter().flat_map(move |chunks| chunks_behind(chunks, after)))
    }

    /// Whether a server has a replica of the chunk, of any role.
    pub fn is_on(&self, cs: CsId, chunk: ChunkId) -> bool {
        self.on_cs.get(&cs).is_some_and(|chunks| chunks.contains(chunk.0))
    }

    /// How many of these chunks have a replica on the server.
    pub fn count_on(&self, cs: CsId, chunks: &RoaringTreemap) -> u64 {
        self.on_cs.get(&cs).map_or(0, |there| there.intersection_len(chunks))
    }

    /// With the fragments of coded chunks.
    pub fn replica_count(&self, cs: CsId) -> u64 {
        self.on_cs.get(&cs).map_or(0, RoaringTreemap::len) + self.fragment_count(cs)
    }

    /// What repair should do next for a chunk.
    pub fn repair_step(&self, view: &ChunkView, live: &dyn Fn(CsId) -> Liveness) -> Option<RepairStep> {
        let chunk = view.chunk;
        let change = |action| Some(RepairStep::Change(SetChange { chunk, epoch: view.epoch, action }));
        let in_sync: Vec<CsId> = view.in_sync().collect();
        let normal = usize::from(view.policy.normal);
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
        // cancelled in its favour (repair.rs, `needless_learner`), and begun again.
        let is_leaving = |cs: &CsId| self.data.small.cs.get(cs).is_some_and(|record| record.draining);
        let needs_all = |cs: &CsId| view.in_sync_until.iter().all(|(known, _)| known != cs);
        let back = stale.iter().filter(|cs| live(**cs) == Liveness::Active);
        let missed_nothing = |cs: &CsId| self.missed_nothing(chunk, *cs);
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
        if in_sync.len() + awaited.len() < normal || in_sync.len() < usize::from(view.policy.minimum) {
            return Some(RepairStep::Place);
        }
        None
    }

    /// Records blocks that no replica holds any more. Returns whether they were unknown.
    pub(super) fn note_gone(&mut self, chunk: ChunkId, first_block: u32, blocks: u32) -> bool {
        if !self.data.chunks.contains(chunk) {
            return false;
        }
        let before = self.gone_blocks(chunk).take_while(|(first, _)| *first <= first_block).last();
        let known = before
            .is_some_and(|(first, count)| first.saturating_add(count) >= first_block.saturating_add(blocks));
        if !known && self.gone_blocks(chunk).count() < MAX_LOST_RANGES {
            let here = (chunk, first_block);
            let longest = self.data.gone.get(&here).map_or(blocks, |count| blocks.max(*count));
            self.data.gone.insert(here, longest);
        }
        !known
    }

    /// Returns whether the chunk had lost blocks, and has none any more.
    pub(super) fn replace_lost(&mut self, chunk: ChunkId, epoch: Epoch, lost: &[(u32, u32)]) -> bool {
        if self.data.chunks.get(chunk).is_none_or(|record| record.epoch != epoch) {
            return false;
        }
        let before: Vec<u32> = self.gone_blocks(chunk).map(|(first, _)| first).collect();
        before.iter().for_each(|first| _ = self.data.gone.remove(&(chunk, *first)));
        self.data
            .gone
            .extend(lost.iter().take(MAX_LOST_RANGES).map(|&(first, blocks)| ((chunk, first), blocks)));
        lost.is_empty() && !before.is_empty()
    }

    /// The first chunk from this one on that has lost blocks.
    pub fn lossy_chunk_from(&self, first: ChunkId) -> Option<ChunkId> {
        self.data.gone.get_next(&(first, 0)).map(|((chunk, _), _)| *chunk)
    }

    /// Ranges of blocks that were missing on all replicas when they were to be copied: first block and number.
    pub fn gone_blocks(&self, chunk: ChunkId) -> impl Iterator<Item = (u32, u32)> + '_ {
        let from = self.data.gone.range((chunk, 0)..);
        from.take_while(move |((of, _), _)| *of == chunk).map(|((_, first), count)| (*first, *count))
    }

    pub(super) fn runs_of(&self, file: FileId) -> Option<&Runs> {
        match &self.data.inodes.get(file)?.body {
            Body::File { chunks, .. } => Some(chunks),
            _ => None,
        }
    }

    /// Chunks of a file from number `first` on, in its order.
    pub fn chunks_of(&self, file: FileId, first: u32) -> impl Iterator<Item = ChunkView> + '_ {
        self.chunk_ids_of(file, first).filter_map(|(_, chunk)| self.chunk(chunk))
    }

    /// As [`State::chunks_of`], but only their indexes and ids.
    pub fn chunk_ids_of(&self, file: FileId, first: u32) -> impl Iterator<Item = (u32, ChunkId)> + '_ {
        self.runs_of(file).into_iter().flat_map(move |runs| runs.range(first, u32::MAX))
    }

    /// The indexes at which two files have different chunks, or only one has a chunk. An index may come twice.
    pub fn differing_indexes(&self, one: FileId, other: FileId) -> impl Iterator<Item = u32> {
        let both = self.runs_of(one).zip(self.runs_of(other)).filter(|(one, other)| one != other);
        both.into_iter().flat_map(|(one, other)| [(one, other), (other, one)]).flat_map(|(these, others)| {
            let differing =
                these.range(0, u32::MAX).filter(|own| others.range(own.0, 1).next() != Some(*own));
            differing.map(|(index, _)| index)
        })
    }

    /// The chunk sizes of all files and directories, the most common first.
    pub fn chunk_sizes(&self) -> Vec<u32> {
        let mut counts: SortedMap<u32, u64> = SortedMap::new();
        self.data.inodes.iter().for_each(|(_, inode)| *counts.entry(inode.chunk_bytes).or_default() += 1);
        let mut sizes: Vec<u32> = counts.keys().copied().collect();
        sizes.sort_by_key(|bytes| std::cmp::Reverse(counts[bytes]));
        sizes
    }

    pub fn chunk_count_of(&self, file: FileId) -> u64 {
        self.runs_of(file).map_or(0, Runs::len)
    }

    pub fn all_chunks(&self) -> impl Iterator<Item = ChunkView> + '_ {
        self.data.chunks.iter().map(|(chunk, record)| self.view(chunk, record))
    }

    /// Replicas that servers still have to delete.
    pub fn deleting(&self) -> u64 {
        self.data.pending_deletes.len() as u64
    }
}
