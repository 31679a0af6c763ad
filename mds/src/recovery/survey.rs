//! How a recovered master learns where the chunks are. It collects the inventories of all shards, and derives the log
//! entries that bring the state up to date. Each master of an open recovery starts a survey of its own.
//!
//! A *pass* enters the servers that joined or left, puts new chunks into their files, resolves the waiting chunks, puts
//! those without a file into `/lost+found`, and lets clients in. It starts over whenever a server completes its inventory or is removed.
//!
//! Invariants:
//! - one step is in the log at a time, so each is derived from a state that has all earlier ones;
//! - a file is marked before the step that removes the reason from the state, so a new master misses no mark;
//! - only a server whose shards have all sent their inventories is believed.

use super::data_ends::DataEnds;
use super::doubts::{self, finding};
use super::orphans::{self, ChunkSizes, Orphan};
use super::verdict::{Evidence, Testimony, judge, missing_may_matter, newest_by_version};
use super::witness::WITNESSES;
use crate::state::{ChunkView, Finding, Recovery, RecoveryStep, Resolution, SKIPPED_EPOCHS, State, queries};
use shards::mutant::{Mutant, on};
use shards::{ConnId, Timestamp};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;
use wire::mds_api::doubt;
use wire::recovery::{ChangedFile, HeldReplica, InventoryPage, RecoveryStat, change};
use wire::{ChunkId, CsId, Epoch, FileId, LeaseId, Role, Sequence, ShardIndex, shard_of};

/// Unless all servers are known to have answered, a pass waits this long after the last one that did.
const QUIET: Duration = Duration::from_secs(4);
/// Chunks looked at in one tick, and resolved or bound by one log entry.
const SCAN_PER_TICK: usize = 50_000;
const CHUNKS_PER_STEP: usize = 2048;
/// Finding a path takes time in proportion to the size of its directory.
const FILES_PER_PAGE: usize = 200;

#[derive(Default)]
pub struct Survey {
    asked: BTreeSet<ConnId>,
    /// The shards whose inventories are complete, each with the highest id that it has deleted.
    complete: BTreeMap<(CsId, ShardIndex), ChunkId>,
    replicas: BTreeMap<(ChunkId, CsId), HeldReplica>,
    /// The newest chunk of each place in a file.
    bindings: BTreeMap<(FileId, u32), ChunkId>,
    /// The place of each chunk that recovery records have, or that a binding has displaced.
    places: BTreeMap<ChunkId, (FileId, u32)>,
    ends: DataEnds,
    /// Files that get new chunks in this pass, and may have been rolled back before.
    may_be_mixed: BTreeSet<FileId>,
    /// What this master has marked. A later pass must not undo that somebody has accepted it.
    marked: BTreeSet<Finding>,
    /// Steps that are decided, in their order.
    queue: VecDeque<RecoveryStep>,
    /// Servers that a membership names or that have tried to register, and those that a membership names as removed.
    named: BTreeSet<CsId>,
    removed: BTreeSet<CsId>,
    /// Servers that were migrated and have not had a master since may have recorded none.
    has_membership: bool,
    heard_at: Timestamp,
    /// The epochs that this master's resolutions were based on, and the files.
    resolved: BTreeMap<ChunkId, (Epoch, FileId)>,
    /// Files of which a server has shown newer replicas than those, or a binding that was ignored.
    outdated: BTreeSet<FileId>,
    /// The numbers of complete shards and of removed servers that the pass began with.
    basis: (usize, usize),
    pass: Pass,
    /// The count of steps in the state once the last proposed one is applied.
    awaited_steps: u64,
}

#[derive(Clone, Copy, Default)]
enum Pass {
    #[default]
    Servers,
    /// From this place on.
    Bind((FileId, u32)),
    /// Behind this chunk.
    Resolve(ChunkId),
    Orphans,
    /// Chunks stay as they are until it is known where their data ends.
    DataEnds,
    Done,
}

impl Survey {
    /// Whether the shard on this connection is to be asked for its inventory now.
    pub fn asks(&mut self, conn: ConnId, cs: CsId, shard: ShardIndex) -> bool {
        !self.complete.contains_key(&(cs, shard)) && self.asked.insert(conn)
    }

    /// A server of this cluster that the state does not know has tried to register.
    pub fn meet_unknown(&mut self, cs: CsId, now: Timestamp) {
        if self.named.insert(cs) {
            (self.pass, self.heard_at) = (Pass::Servers, now);
        }
    }

    pub fn take_page(&mut self, cs: CsId, shard: ShardIndex, page: InventoryPage, now: Timestamp) {
        self.heard_at = now;
        for held in page.replicas {
            if let Some((epoch, file)) = self.resolved.get(&held.chunk)
                && (1..SKIPPED_EPOCHS).contains(&held.epoch.0.saturating_sub(epoch.0))
                && held.last_sequence > Sequence(0)
            {
                self.outdated.insert(*file);
            }
            self.replicas.insert((held.chunk, cs), held);
        }
        let Some(records) = page.records else { return };
        self.has_membership |= !records.membership.servers.is_empty();
        self.named.extend(records.membership.servers);
        self.removed.extend(records.membership.removed);
        for binding in records.bindings {
            let newest = self.bindings.entry((binding.file, binding.index)).or_default();
            *newest = binding.chunk.max(*newest);
            let place = self.places.entry(binding.chunk).or_insert((binding.file, binding.index));
            *place = (*place).min((binding.file, binding.index));
        }
        self.complete.insert((cs, shard), page.highest_deleted);
    }

    /// The chunks to ask about where their data ends. To be called at each tick.
    pub fn questions(
        &mut self,
        reach: &dyn Fn(CsId, ChunkId) -> Option<ConnId>,
    ) -> BTreeMap<ConnId, Vec<ChunkId>> {
        self.ends.questions(reach)
    }

    pub fn take_data_end(&mut self, cs: CsId, chunk: ChunkId, end_bytes: u32, now: Timestamp) {
        self.heard_at = now;
        self.ends.told(cs, chunk, end_bytes);
    }

    /// Raft has not taken the last step.
    pub fn step_refused(&mut self) {
        (self.pass, self.awaited_steps) = (Pass::Servers, 0);
        self.queue.clear();
        self.marked.clear();
    }

    /// The next log entry. To be called at each tick.
    pub fn step(&mut self, state: &State, now: Timestamp) -> Option<RecoveryStep> {
        let open = state.recovery().filter(|open| open.steps >= self.awaited_steps)?;
        if self.heard_at == Timestamp(0) {
            self.heard_at = now;
        }
        let basis =
            (self.complete.len(), state.cluster().cs_list().filter(|(_, record)| record.dropped).count());
        if std::mem::replace(&mut self.basis, basis) != basis {
            self.pass = Pass::Servers;
        }
        if self.queue.is_empty() {
            let step = self.advance(state, open, now);
            self.queue.extend(step);
        }
        let step = self.queue.pop_front()?;
        self.awaited_steps = open.steps + 1;
        Some(step)
    }

    /// Returns a step that comes behind those that it has queued.
    fn advance(&mut self, state: &State, open: &Recovery, now: Timestamp) -> Option<RecoveryStep> {
        match self.pass {
            Pass::Servers => self.enter_servers(state, open, now),
            Pass::Bind(from) => self.bind(from, state, open),
            Pass::Resolve(after) => self.resolve(after, state, open),
            Pass::Orphans => {
                self.heard_at = now;
                self.adopt_orphans(state, open);
                None
            }
            Pass::DataEnds if self.ends.is_waiting() && now.since(self.heard_at) < QUIET => None,
            Pass::DataEnds if self.ends.take_pending_changes() || !self.ends.is_waiting() => {
                self.pass = Pass::Resolve(ChunkId(0));
                None
            }
            // The servers that could tell more have gone down.
            Pass::DataEnds | Pass::Done if !self.outdated.is_empty() => {
                let files: Vec<FileId> =
                    (0..CHUNKS_PER_STEP).map_while(|_| self.outdated.pop_first()).collect();
                self.mark(files.iter().map(|file| finding(*file, doubt::UNCERTAIN)).collect());
                Some(RecoveryStep::Uncertain(files))
            }
            Pass::DataEnds | Pass::Done => (!open.is_serving).then_some(RecoveryStep::Serve),
        }
    }

    fn mark(&mut self, mut findings: Vec<Finding>) {
        findings.retain(|finding| self.marked.insert(*finding));
        self.queue.extend(findings.chunks(CHUNKS_PER_STEP).map(|part| RecoveryStep::Mark(part.to_vec())));
    }

    /// Whether the end of the recovery would delete no data, and leave no file without its mark. Otherwise it goes on.
    pub fn is_complete(&mut self, state: &State) -> bool {
        let Some(open) = state.recovery() else { return true };
        let is_at_rest =
            self.queue.is_empty() && self.outdated.is_empty() && open.steps >= self.awaited_steps;
        if !is_at_rest || !matches!(self.pass, Pass::Done) {
            return false;
        }
        // A chunk that was waiting may have been deleted or salvaged since.
        if self.orphans(state).next().is_some() {
            self.pass = Pass::Orphans;
        }
        matches!(self.pass, Pass::Done)
    }

    fn has_answered(&self, cs: CsId, state: &State) -> bool {
        let shards =
            state.cluster().cs(cs).filter(|record| !record.dropped).map_or(0, |record| record.shards);
        shards > 0 && (0..shards).all(|shard| self.complete.contains_key(&(cs, ShardIndex(shard))))
    }

    /// The servers that may hold data from before the recovery, and have not said which.
    pub fn missing(&self, state: &State) -> Vec<CsId> {
        let Some(open) = state.recovery() else { return Vec::new() };
        let expected = state.cluster().cs_list().filter(|(cs, record)| {
            !record.dropped && (*cs < open.first_new_cs && record.shards > 0 || open.added.contains(cs))
        });
        expected
            .map(|(cs, _)| cs)
            .filter(|cs| !open.retired.contains(cs) && !self.has_answered(*cs, state))
            .collect()
    }

    fn enter_servers(&mut self, state: &State, open: &Recovery, now: Timestamp) -> Option<RecoveryStep> {
        let is_unknown =
            |cs: &CsId| state.cluster().cs(*cs).is_none_or(|record| record.shards == 0 && !record.dropped);
        let is_new = |cs: &CsId| is_unknown(cs) && !open.added.contains(cs) && !self.removed.contains(cs);
        let added: Vec<CsId> = self.named.iter().copied().filter(is_new).collect();
        // A server that the administrator has removed since is in the memberships as removed, but it is lost.
        let stays = |cs: &CsId| {
            state.cluster().cs(*cs).is_none_or(|record| !record.dropped) && !open.retired.contains(cs)
        };
        let retired: Vec<CsId> = self.removed.iter().copied().filter(stays).collect();
        if !added.is_empty() || !retired.is_empty() {
            return Some(RecoveryStep::Servers { added, retired });
        }
        let missing = self.missing(state);
        let is_quiet = now.since(self.heard_at) >= QUIET;
        let may_begin = match missing.is_empty() {
            _ if open.is_serving => true,
            true => self.has_membership || is_quiet,
            false => is_quiet && self.knows_all_bindings(&missing, state),
        };
        if may_begin {
            let mut bound: BTreeMap<FileId, BTreeSet<u32>> = BTreeMap::new();
            for (&(file, index), _) in self.bindings.iter().filter(|(at, chunk)| {
                queries::lacks_binding(
                    state.namespace(),
                    state.chunks(),
                    state.recoveries(),
                    **chunk,
                    at.0,
                    at.1,
                )
            }) {
                bound.entry(file).or_default().insert(index);
            }
            self.may_be_mixed = doubts::may_be_rolled_back(&bound, state);
            (self.pass, self.ends) = (Pass::Bind((FileId(0), 0)), DataEnds::default());
        }
        None
    }

    /// Whether a witness of each binding has answered. Otherwise a hole in a file may be none.
    fn knows_all_bindings(&self, missing: &[CsId], state: &State) -> bool {
        let host =
            |cs: CsId| state.cluster().cs(cs).filter(|record| record.shards > 0).map(|record| record.host_id);
        let first = host(missing[0]);
        let is_one_host = first.is_some() && missing.iter().all(|cs| host(*cs) == first);
        let mut answered =
            state.cluster().cs_list().map(|(cs, _)| cs).filter(|cs| self.has_answered(*cs, state));
        answered.any(|cs| missing.len() < WITNESSES || is_one_host && host(cs) != first)
    }

    fn counts(&self, cs: CsId, chunk: ChunkId, state: &State, open: &Recovery) -> bool {
        self.has_answered(cs, state)
            && !open.retired.contains(&cs)
            && !state.chunks().deletions().contains(cs, chunk)
    }

    fn holders(&self, chunk: ChunkId, state: &State, open: &Recovery) -> Vec<(CsId, &HeldReplica)> {
        let all = self.replicas.range((chunk, CsId(0))..=(chunk, CsId(u32::MAX)));
        all.map(|((_, cs), held)| (*cs, held))
            .filter(|(cs, _)| self.counts(*cs, chunk, state, open))
            .collect()
    }

    fn bind(&mut self, from: (FileId, u32), state: &State, open: &Recovery) -> Option<RecoveryStep> {
        let is_held = |chunk| !self.holders(chunk, state, open).is_empty();
        let mut places = self.bindings.range(from..).map(|((file, index), chunk)| (*chunk, *file, *index));
        let lacks = |(chunk, file, index): &(ChunkId, FileId, u32)| {
            (queries::lacks_binding(state.namespace(), state.chunks(), state.recoveries(), *chunk, *file, *index) || queries::contradicts_binding(state.chunks(), state.recoveries(), *chunk, *file, *index))
                // An earlier pass has made a hole of a chunk that nobody holds.
                && (!open.is_serving || is_held(*chunk))
                && !on(Mutant::ForgetBindings)
        };
        // An id that the copy has given is that of a fork in progress, or of a chunk that was deleted before the copy. The
        // latter must not replace what a rollback has put in its place. If nobody holds it, the two look alike.
        let (missing, lost) = (self.missing(state).len(), open.lost.len());
        let may_predate_copy = |(chunk, file, _): &(ChunkId, FileId, u32)| {
            let minimum = usize::from(state.namespace().policy(*file).map_or(1, |policy| policy.minimum));
            let may_exist =
                missing_may_matter(missing, lost + open.retired.len(), minimum) || lost >= minimum;
            *chunk < open.first_uncommitted_chunk && !is_held(*chunk) && !may_exist
        };
        let (ignored, bindings): (Vec<_>, Vec<_>) =
            places.by_ref().take(CHUNKS_PER_STEP).filter(lacks).partition(may_predate_copy);
        self.outdated.extend(ignored.into_iter().map(|(_, file, _)| file));
        self.pass =
            places.next().map_or(Pass::Resolve(ChunkId(0)), |(_, file, index)| Pass::Bind((file, index)));
        let findings =
            bindings.iter().flat_map(|binding| self.doubts_of_binding(*binding, state, open)).collect();
        self.mark(findings);
        for &(_, file, index) in &bindings {
            self.places.extend(
                state.map(file, index, 1).into_iter().flatten().map(|old| (old.chunk, (file, index))),
            );
        }
        (!bindings.is_empty()).then_some(RecoveryStep::Bind(bindings))
    }

    fn doubts_of_binding(
        &self,
        (chunk, file, index): (ChunkId, FileId, u32),
        state: &State,
        open: &Recovery,
    ) -> Vec<Finding> {
        let is_held = |chunk| !self.holders(chunk, state, open).is_empty();
        let mut findings = Vec::new();
        if queries::contradicts_binding(state.chunks(), state.recoveries(), chunk, file, index) {
            findings.extend(
                state.chunks().files_of(chunk).into_iter().map(|other| finding(other, doubt::UNCERTAIN)),
            );
        }
        if queries::is_used_since_recovery(state.namespace(), state.recoveries(), file) {
            findings.push(finding(file, doubt::UNCERTAIN));
        } else if self.may_be_mixed.contains(&file) {
            findings.push(finding(file, doubt::MIXED));
        }
        match state.map(file, index, 1).unwrap_or_default().pop() {
            Some(_) if !is_held(chunk) => findings.push(finding(file, doubt::HOLLOW)),
            Some(old) if !old.is_shared && is_held(old.chunk) => {
                findings.extend(doubts::of_unknown_history(file, state))
            }
            _ => {}
        }
        findings
    }

    fn resolve(&mut self, after: ChunkId, state: &State, open: &Recovery) -> Option<RecoveryStep> {
        let missing = self.missing(state);
        let (mut resolutions, mut findings) = (Vec::new(), Vec::new());
        self.pass = Pass::Orphans;
        for (looked, chunk) in
            state.chunks().ids_after(after).enumerate().take_while(|_| open.waiting_chunks > 0)
        {
            if let Some(view) = state.chunks().is_waiting(chunk).then(|| state.chunk(chunk)).flatten()
                && let Some(resolution) = self.resolution(&view, state, open, &missing)
                && let Some(found) = self.doubts_of_resolution(&view, &resolution, state)
            {
                findings.extend(found);
                self.resolved.insert(chunk, (resolution.epoch, view.file));
                resolutions.push(resolution);
            }
            if looked == SCAN_PER_TICK || resolutions.len() == CHUNKS_PER_STEP {
                self.pass = Pass::Resolve(chunk);
                break;
            }
        }
        self.mark(findings);
        (!resolutions.is_empty()).then_some(RecoveryStep::Resolve(resolutions))
    }

    /// `None` until it is known where the chunk's data ends, if that matters.
    fn doubts_of_resolution(
        &mut self,
        view: &ChunkView,
        resolution: &Resolution,
        state: &State,
    ) -> Option<Vec<Finding>> {
        let has = |bits: u8| resolution.changes & bits != 0;
        let mut findings = Vec::new();
        if has(change::UNCERTAIN) {
            findings.extend(
                state.chunks().files_of(view.chunk).into_iter().map(|file| finding(file, doubt::UNCERTAIN)),
            );
        }
        // A chunk that a binding has put into a hole has epoch 0, and leaves the file as the copy knew it.
        if has(change::CHUNK_GONE) && view.epoch > Epoch(0) && !queries::knows_deletions(state.namespace()) {
            findings.extend(doubts::of_gone(view, state));
        }
        if has(change::WRITTEN | change::SHARED) && !resolution.in_sync.is_empty() {
            // The epoch rises when a chunk that was shared becomes writable.
            if resolution.epoch > view.epoch {
                findings.extend(doubts::of_written(view, state));
            }
            if let Some(file) =
                doubts::may_have_grown(view, state).filter(|_| !on(Mutant::TrustRestoredSizes))
            {
                let end = self.ends.get_or_ask(view.chunk, &resolution.in_sync)?;
                findings.extend(doubts::of_growth(file, view.index, end, state));
            }
        }
        Some(findings)
    }

    /// The chunks from before the recovery that are in no file, and that may have data.
    fn orphans<'a>(&'a self, state: &'a State) -> impl Iterator<Item = ChunkId> + 'a {
        let mut last = None;
        let is_orphan = move |((chunk, cs), held): &(&(ChunkId, CsId), &HeldReplica)| {
            !state.chunks().contains(*chunk)
                && state.chunks().is_kept(*chunk)
                && !state.chunks().is_abandoned(*chunk)
                && !on(Mutant::DeleteOrphans)
                && held.epoch != Epoch::OF_FRAGMENTS
                && held.last_sequence > Sequence(0)
                && self.ends.get(*chunk) != Some(0)
                && state.recovery().is_some_and(|open| self.counts(*cs, *chunk, state, open))
                && last.replace(*chunk) != Some(*chunk)
        };
        self.replicas.iter().filter(is_orphan).map(|((chunk, _), _)| *chunk)
    }

    fn adopt_orphans(&mut self, state: &State, open: &Recovery) {
        let mut orphans = Vec::new();
        for chunk in self.orphans(state).collect::<Vec<_>>() {
            let holders = self.holders(chunk, state, open);
            let lease = holders.iter().map(|(_, held)| held.largest_lease).max().unwrap_or_default();
            let (servers, place) = (newest_by_version(&holders).0, self.places.get(&chunk).copied());
            let is_superseded = place.is_some_and(|(file, _)| state.namespace().chunk_count_of(file) > 0);
            let (replicas, tier) =
                (servers.len() as u8, state.cluster().cs(servers[0]).map_or(0, |record| record.tier));
            let end = self.ends.get_or_ask(chunk, &servers);
            orphans.extend(end.map(|end| Orphan { chunk, place, is_superseded, lease, end, replicas, tier }));
        }
        let earlier = orphans.iter().filter(|orphan| orphan.chunk >= open.first_lost_chunk);
        let of_files = earlier.filter_map(|orphan| doubts::of_unknown_history(orphan.place?.0, state));
        let lacks_files = orphans.iter().any(|orphan| !orphan.is_superseded);
        let of_mirrors = if lacks_files { doubts::of_missing_files(state) } else { Vec::new() };
        self.mark(of_files.chain(of_mirrors).collect());
        // A server that is missing may know where they belong. The end of the recovery waits for it, and looks again.
        let may_adopt = self.missing(state).is_empty()
            && queries::may_add_lost_files(state.namespace(), state.snapshots());
        self.pass = match () {
            () if self.ends.is_waiting() => Pass::DataEnds,
            // An answer has come during this round, perhaps for a chunk that the round had passed.
            () if self.ends.take_pending_changes() => Pass::Resolve(ChunkId(0)),
            () if orphans.is_empty() || !may_adopt => Pass::Done,
            () => {
                let of_file = &|file| Some(state.attr(file).ok()?.chunk_bytes);
                let mut files =
                    orphans::files(orphans, &ChunkSizes { of_file, in_use: &queries::chunk_sizes(state) });
                while !files.is_empty() {
                    let mut chunks = 0;
                    let has_room = |file: &&crate::state::LostFile| {
                        let before = chunks;
                        chunks += file.chunks.len();
                        before < CHUNKS_PER_STEP
                    };
                    let first = files.len() - files.iter().rev().take_while(has_room).count();
                    self.queue.push_back(RecoveryStep::Adopt(files.split_off(first)));
                }
                Pass::Resolve(ChunkId(0))
            }
        };
    }

    fn resolution(
        &self,
        view: &ChunkView,
        state: &State,
        open: &Recovery,
        missing: &[CsId],
    ) -> Option<Resolution> {
        let chunk = view.chunk;
        let holders = self.holders(chunk, state, open);
        let testimony = |cs: CsId| match state.cluster().cs(cs) {
            _ if holders.iter().any(|(holder, _)| *holder == cs) => Testimony::Holds,
            _ if open.lost.contains(&cs) => Testimony::Lost,
            Some(record) if record.dropped || open.retired.contains(&cs) => Testimony::Lacks,
            Some(record) if self.has_answered(cs, state) => {
                let highest_deleted = self.complete[&(cs, shard_of(chunk, record.shards))];
                if chunk > highest_deleted { Testimony::NeverHeld } else { Testimony::Lacks }
            }
            _ => Testimony::Missing,
        };
        let set = state.chunks().unconfirmed_set(chunk);
        // A minimum that was raised holds only once the chunk has had that many replicas.
        let in_sync = set.iter().filter(|(_, role)| *role == Role::InSync).count();
        let minimum = usize::from(state.namespace().policy(view.file).map_or(1, |policy| policy.minimum));
        let verdict = judge(&Evidence {
            epoch: view.epoch,
            set: &set,
            holders: &holders,
            testimony: &testimony,
            minimum: if set.is_empty() { minimum } else { minimum.min(in_sync) },
            missing: missing.len(),
            lost: open.lost.len(),
            retired: open.retired.len(),
        })?;
        let lease = holders.iter().map(|(_, held)| held.largest_lease).max().unwrap_or_default();
        let has_data = holders.iter().any(|(_, held)| held.last_sequence > Sequence(0));
        if has_data && self.may_be_of_another_file(view, open) {
            // It leaves its file, and returns as an orphan.
            let (in_sync, stale, changes) = (Vec::new(), Vec::new(), change::UNCERTAIN);
            return Some(Resolution { chunk, epoch: verdict.epoch, in_sync, stale, lease, changes });
        }
        let was_open = |file: &FileId| {
            state.recoveries().changes_of(*file) & change::WRITTEN != 0
                && state.namespace().last_writer(*file) == lease
        };
        // A backfill does not pass the lease on, so a chunk that has moved may have been written. But with the whole archive no
        // replica was deleted after the copy, so those that took such a write would have told their lease.
        let has_all_writers = queries::knows_deletions(state.namespace())
            && missing.is_empty()
            && open.lost.is_empty()
            && open.retired.is_empty();
        let is_written = lease >= open.first_lost_lease
            || state.chunks().files_of(chunk).iter().any(was_open)
            || has_data && lease == LeaseId(0) && verdict.epoch > view.epoch && !has_all_writers;
        let is_adopted = view.epoch == Epoch(0) && view.file.0 >= state.recoveries().first_new_id();
        let flag = |is: bool, bit: u8| if is && !is_adopted { bit } else { 0 };
        let changes = flag(is_written, if view.is_shared { change::SHARED } else { change::WRITTEN })
            | flag(verdict.current.is_empty() && !verdict.is_proven, change::CHUNK_GONE)
            | flag(verdict.is_uncertain, change::UNCERTAIN);
        Some(Resolution {
            chunk,
            epoch: verdict.epoch,
            in_sync: verdict.current,
            stale: verdict.stale,
            lease,
            changes,
        })
    }

    /// Whether the chunk is in its file only by an entry that may not have been committed. Another master may then have given
    /// the ids of both to others.
    fn may_be_of_another_file(&self, view: &ChunkView, open: &Recovery) -> bool {
        // A chunk that a recovery has placed has epoch 0, and one that it has resolved has skipped epochs.
        let is_from_log = (1..SKIPPED_EPOCHS).contains(&view.epoch.0);
        let is_bound = view.file < open.first_lost_file
            && self.places.get(&view.chunk) == Some(&(view.file, view.index));
        view.chunk >= open.first_uncommitted_chunk && is_from_log && !is_bound
    }

    /// What the administrator sees, with the files above `after`.
    pub fn stat(&self, state: &State, after: FileId) -> Option<RecoveryStat> {
        let open = state.recovery()?;
        let mut files: BTreeMap<FileId, u8> =
            state.recoveries().changed_files(state.namespace(), after).take(FILES_PER_PAGE + 1).collect();
        if open.is_serving && open.waiting_chunks > 0 {
            let waiting =
                state.chunks().ids_after(ChunkId(0)).filter(|chunk| state.chunks().is_waiting(*chunk));
            for file in waiting.flat_map(|chunk| state.chunks().files_of(chunk)).filter(|file| *file > after)
            {
                files.insert(file, state.recoveries().changes_of(file) | change::WAITING);
            }
        }
        let mut waiting_chunks = open.waiting_chunks;
        for chunk in
            state.chunks().coded().chunks_without_base().filter(|chunk| !state.chunks().is_waiting(*chunk))
        {
            waiting_chunks += 1;
            for file in state.chunks().files_of(chunk).into_iter().filter(|file| *file > after) {
                files.insert(file, state.recoveries().changes_of(file) | change::WAITING);
            }
        }
        let listed = |(file, changes): (&FileId, &u8)| ChangedFile {
            file: *file,
            path: state.namespace().unmasked_path_of(*file),
            changes: *changes,
        };
        let page: Vec<ChangedFile> = files.iter().take(FILES_PER_PAGE).map(listed).collect();
        let is_first_page = after == FileId(0);
        let unknown_chunks = if is_first_page {
            queries::lost_chunk_count(state) + self.orphans(state).count() as u64
        } else {
            0
        };
        Some(RecoveryStat {
            copy_time_ms: open.copy_time_ms,
            is_serving: open.is_serving,
            missing: self.missing(state),
            waiting_chunks,
            unknown_chunks,
            next: page.last().map(|last| last.file).filter(|_| files.len() > FILES_PER_PAGE),
            files: page,
        })
    }
}
