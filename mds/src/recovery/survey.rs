//! How a recovered master learns where the chunks are. It collects the inventories of all shards, and derives the log
//! entries that bring the state up to date. Each master of an open recovery starts a survey of its own.
//!
//! A *pass* enters the servers that joined or left, puts new chunks into their files, resolves the waiting chunks, and
//! lets clients in. It starts over whenever a server completes its inventory or is removed.
//!
//! Invariants:
//! - one step is in the log at a time, so each is derived from a state that has all earlier ones;
//! - only a server whose shards have all sent their inventories is believed.

use super::verdict::{Evidence, Testimony, judge, missing_may_matter};
use super::witness::WITNESSES;
use crate::state::{ChunkView, Recovery, RecoveryStep, Resolution, SKIPPED_EPOCHS, State};
use shards::sabotage::{Sabotage, on};
use shards::sorted::{SortedMap, SortedSet};
use shards::{ConnId, Timestamp};
use std::time::Duration;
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
    asked: SortedSet<ConnId>,
    /// The shards whose inventories are complete, each with the highest id that it has deleted.
    complete: SortedMap<(CsId, ShardIndex), ChunkId>,
    replicas: SortedMap<(ChunkId, CsId), HeldReplica>,
    /// The newest chunk of each place in a file.
    bindings: SortedMap<(FileId, u32), ChunkId>,
    /// Servers that a roster names or that have tried to register, and those that a roster names as removed.
    named: SortedSet<CsId>,
    removed: SortedSet<CsId>,
    /// Below feature level 3 nobody has recorded which servers there are.
    has_roster: bool,
    heard_at: Timestamp,
    /// The epochs that this master's resolutions were based on, and the files.
    resolved: SortedMap<ChunkId, (Epoch, FileId)>,
    /// Files of which a server has shown newer replicas than those, or a binding that was ignored.
    outdated: SortedSet<FileId>,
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
        let Some(ledger) = page.ledger else { return };
        self.has_roster |= !ledger.roster.servers.is_empty();
        self.named.extend(ledger.roster.servers);
        self.removed.extend(ledger.roster.removed);
        for binding in ledger.bindings {
            let newest = self.bindings.entry((binding.file, binding.index)).or_default();
            *newest = binding.chunk.max(*newest);
        }
        self.complete.insert((cs, shard), page.highest_deleted);
    }

    /// Raft has not taken the last step.
    pub fn step_refused(&mut self) {
        (self.pass, self.awaited_steps) = (Pass::Servers, 0);
    }

    /// The next log entry. To be called at each tick.
    pub fn step(&mut self, state: &State, now: Timestamp) -> Option<RecoveryStep> {
        let open = state.recovery().filter(|open| open.steps >= self.awaited_steps)?;
        if self.heard_at == Timestamp(0) {
            self.heard_at = now;
        }
        let basis = (self.complete.len(), state.cs_list().filter(|(_, record)| record.dropped).count());
        if std::mem::replace(&mut self.basis, basis) != basis {
            self.pass = Pass::Servers;
        }
        let step = match self.pass {
            Pass::Servers => self.enter_servers(state, open, now),
            Pass::Bind(from) => self.bind(from, state, open),
            Pass::Resolve(after) => self.resolve(after, state, open),
            Pass::Done if !open.is_serving => Some(RecoveryStep::Serve),
            Pass::Done => {
                let files: Vec<FileId> =
                    (0..CHUNKS_PER_STEP).map_while(|_| self.outdated.pop_first()).collect();
                (!files.is_empty()).then_some(RecoveryStep::Uncertain(files))
            }
        }?;
        self.awaited_steps = open.steps + 1;
        Some(step)
    }

    fn has_answered(&self, cs: CsId, state: &State) -> bool {
        let shards = state.cs(cs).filter(|record| !record.dropped).map_or(0, |record| record.shards);
        shards > 0 && (0..shards).all(|shard| self.complete.contains_key(&(cs, ShardIndex(shard))))
    }

    /// The servers that may hold data from before the recovery, and have not said which.
    pub fn missing(&self, state: &State) -> Vec<CsId> {
        let Some(open) = state.recovery() else { return Vec::new() };
        let expected = state.cs_list().filter(|(cs, record)| {
            !record.dropped && (*cs < open.first_new_cs && record.shards > 0 || open.added.contains(cs))
        });
        expected
            .map(|(cs, _)| cs)
            .filter(|cs| !open.retired.contains(cs) && !self.has_answered(*cs, state))
            .collect()
    }

    fn enter_servers(&mut self, state: &State, open: &Recovery, now: Timestamp) -> Option<RecoveryStep> {
        let is_unknown = |cs: &CsId| state.cs(*cs).is_none_or(|record| record.shards == 0 && !record.dropped);
        let is_new = |cs: &CsId| is_unknown(cs) && !open.added.contains(cs) && !self.removed.contains(cs);
        let added: Vec<CsId> = self.named.iter().copied().filter(is_new).collect();
        // A server that the administrator has removed since is on the rosters as removed, but it is lost.
        let stays =
            |cs: &CsId| state.cs(*cs).is_none_or(|record| !record.dropped) && !open.retired.contains(cs);
        let retired: Vec<CsId> = self.removed.iter().copied().filter(stays).collect();
        if !added.is_empty() || !retired.is_empty() {
            return Some(RecoveryStep::Servers { added, retired });
        }
        let missing = self.missing(state);
        let is_quiet = now.since(self.heard_at) >= QUIET;
        let may_begin = match missing.is_empty() {
            _ if open.is_serving => true,
            true => self.has_roster || is_quiet,
            false => is_quiet && self.knows_all_bindings(&missing, state),
        };
        if may_begin {
            self.pass = Pass::Bind((FileId(0), 0));
        }
        None
    }

    /// Whether a witness of each binding has answered. Otherwise a hole in a file may be none.
    fn knows_all_bindings(&self, missing: &[CsId], state: &State) -> bool {
        let host = |cs: CsId| state.cs(cs).filter(|record| record.shards > 0).map(|record| record.host_id);
        let first = host(missing[0]);
        let is_one_host = first.is_some() && missing.iter().all(|cs| host(*cs) == first);
        let mut answered = state.cs_list().map(|(cs, _)| cs).filter(|cs| self.has_answered(*cs, state));
        answered.any(|cs| missing.len() < WITNESSES || is_one_host && host(cs) != first)
    }

    fn holders(&self, chunk: ChunkId, state: &State, open: &Recovery) -> Vec<(CsId, &HeldReplica)> {
        let counts = |cs: CsId| {
            self.has_answered(cs, state) && !open.retired.contains(&cs) && !state.is_to_delete(cs, chunk)
        };
        let all = self.replicas.range((chunk, CsId(0))..=(chunk, CsId(u32::MAX)));
        all.map(|((_, cs), held)| (*cs, held)).filter(|(cs, _)| counts(*cs)).collect()
    }

    fn bind(&mut self, from: (FileId, u32), state: &State, open: &Recovery) -> Option<RecoveryStep> {
        let is_held = |chunk| !self.holders(chunk, state, open).is_empty();
        let mut places = self.bindings.range(from..).map(|((file, index), chunk)| (*chunk, *file, *index));
        let lacks = |(chunk, file, index): &(ChunkId, FileId, u32)| {
            (state.lacks_binding(*chunk, *file, *index) || state.contradicts_binding(*chunk, *file, *index))
                // An earlier pass has made a hole of a chunk that nobody holds.
                && (!open.is_serving || is_held(*chunk))
                && !on(Sabotage::ForgetBindings)
        };
        // An id that the copy has given is that of a fork in progress, or of a chunk that was deleted before the copy. The
        // latter must not replace what a rollback has put in its place. If nobody holds it, the two look alike.
        let (missing, lost) = (self.missing(state).len(), open.lost.len());
        let may_predate_copy = |(chunk, file, _): &(ChunkId, FileId, u32)| {
            let minimum = usize::from(state.policy(*file).map_or(1, |policy| policy.minimum));
            let may_exist =
                missing_may_matter(missing, lost + open.retired.len(), minimum) || lost >= minimum;
            *chunk < open.first_uncommitted_chunk && !is_held(*chunk) && !may_exist
        };
        let (ignored, bindings): (Vec<_>, Vec<_>) =
            places.by_ref().take(CHUNKS_PER_STEP).filter(lacks).partition(may_predate_copy);
        self.outdated.extend(ignored.into_iter().map(|(_, file, _)| file));
        self.pass =
            places.next().map_or(Pass::Resolve(ChunkId(0)), |(_, file, index)| Pass::Bind((file, index)));
        (!bindings.is_empty()).then_some(RecoveryStep::Bind(bindings))
    }

    fn resolve(&mut self, after: ChunkId, state: &State, open: &Recovery) -> Option<RecoveryStep> {
        let missing = self.missing(state);
        let mut resolutions = Vec::new();
        self.pass = Pass::Done;
        for (looked, chunk) in state.chunk_ids(after).enumerate().take_while(|_| open.waiting_chunks > 0) {
            if let Some(view) = state.is_waiting(chunk).then(|| state.chunk(chunk)).flatten()
                && let Some(resolution) = self.resolution(&view, state, open, &missing)
            {
                self.resolved.insert(chunk, (resolution.epoch, view.file));
                resolutions.push(resolution);
            }
            if looked == SCAN_PER_TICK || resolutions.len() == CHUNKS_PER_STEP {
                self.pass = Pass::Resolve(chunk);
                break;
            }
        }
        (!resolutions.is_empty()).then_some(RecoveryStep::Resolve(resolutions))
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
        let testimony = |cs: CsId| match state.cs(cs) {
            _ if holders.iter().any(|(holder, _)| *holder == cs) => Testimony::Holds,
            _ if open.lost.contains(&cs) => Testimony::Lost,
            Some(record) if record.dropped || open.retired.contains(&cs) => Testimony::Lacks,
            Some(record) if self.has_answered(cs, state) => {
                let highest_deleted = self.complete[&(cs, shard_of(chunk, record.shards))];
                if chunk > highest_deleted { Testimony::NeverHeld } else { Testimony::Lacks }
            }
            _ => Testimony::Missing,
        };
        let set = state.unconfirmed_set(chunk);
        // A minimum that was raised holds only once the chunk has had that many replicas.
        let in_sync = set.iter().filter(|(_, role)| *role == Role::InSync).count();
        let minimum = usize::from(state.policy(view.file).map_or(1, |policy| policy.minimum));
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
        let was_open = |file: &FileId| {
            state.changes_of(*file) & change::WRITTEN != 0 && state.last_writer(*file) == lease
        };
        // A backfill does not pass the lease on, so a chunk that has moved may have been written.
        let is_written = lease >= open.first_lost_lease
            || state.files_of(chunk).iter().any(was_open)
            || has_data && lease == LeaseId(0) && verdict.epoch > view.epoch;
        let flag = |is: bool, bit: u8| if is { bit } else { 0 };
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

    /// What the administrator sees, with the files above `after`.
    pub fn stat(&self, state: &State, after: FileId) -> Option<RecoveryStat> {
        let open = state.recovery()?;
        let mut files: SortedMap<FileId, u8> = state.changed_files(after).take(FILES_PER_PAGE + 1).collect();
        if open.is_serving && open.waiting_chunks > 0 {
            let waiting = state.chunk_ids(ChunkId(0)).filter(|chunk| state.is_waiting(*chunk));
            for file in waiting.flat_map(|chunk| state.files_of(chunk)).filter(|file| *file > after) {
                files.insert(file, state.changes_of(file) | change::WAITING);
            }
        }
        let mut waiting_chunks = open.waiting_chunks;
        for chunk in state.chunks_without_base().filter(|chunk| !state.is_waiting(*chunk)) {
            waiting_chunks += 1;
            for file in state.files_of(chunk).into_iter().filter(|file| *file > after) {
                files.insert(file, state.changes_of(file) | change::WAITING);
            }
        }
        let listed = |(file, changes): (&FileId, &u8)| ChangedFile {
            file: *file,
            path: state.unmasked_path_of(*file),
            changes: *changes,
        };
        let page: Vec<ChangedFile> = files.iter().take(FILES_PER_PAGE).map(listed).collect();
        let (mut unknown_chunks, mut last) = (0, ChunkId(0));
        for (chunk, cs) in self.replicas.keys().take_while(|_| after == FileId(0)) {
            if *chunk != last
                && state.is_kept(*chunk)
                && !state.has_chunk(*chunk)
                && state.base_with(*chunk).is_none()
                && !state.is_to_delete(*cs, *chunk)
            {
                (unknown_chunks, last) = (unknown_chunks + 1, *chunk);
            }
        }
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
