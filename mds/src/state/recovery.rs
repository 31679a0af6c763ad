//! The state after a disaster: [`State::recover`], and the commands that reconcile it with the chunk servers
//! (docs/internals/recovery.md).
//!
//! A recovery is *open* until the administrator finishes it. A chunk is *waiting* while none of its replicas is known to be
//! current. It has no in-sync replica then, so nobody reads, writes, repairs or forks it.
//!
//! Invariants:
//! - every id that is given after a recovery is above all that the lost servers can have given;
//! - the epoch and the set of a waiting chunk stay as they were in the copy: they are evidence;
//! - while a recovery is open, no replica from before it is deleted for being unknown.

use super::answer::{Effect, Refusal, refuse};
use super::data::{Body, ChunkRecord, MOST_CS, Replicas};
use super::{CsRecord, LostFile, MdsRecord, State};
use rkyv::{Archive, Deserialize, Serialize};
use shards::plural;
use std::net::SocketAddr;
use wire::data::MAX_REPLICAS;
use wire::mds_api::{LeaseMode, Severity, doubt};
use wire::recovery::change;
use wire::{ChunkId, ClientId, ClusterId, CsId, Epoch, FeatureLevel, FileId, LeaseId, MdsId, Role, Status};

/// Ids of files, chunks, sessions and leases continue at the time of the recovery in ms, times this. No cluster gives a
/// million of them a second, so they are above those of any earlier recovery too. They stay below 2^53, for JSON.
const IDS_PER_MS: u64 = 1 << 10;
/// Numbers of servers and nodes are typed by people. They skip so many, and one more for each minute that the copy is old.
const SKIPPED_NUMBERS: u64 = 1000;
/// The lost servers may have given epochs that no replica has adopted yet.
pub const SKIPPED_EPOCHS: u32 = 1 << 16;

/// A property of the root while a recovery is open for which [`Rebirth::knows_deletions`] holds.
const KNOWS_DELETIONS: &str = "recovery-knows-deletions";

/// What the state knows of backups and recoveries.
#[derive(Clone, Default, PartialEq, Debug, Archive, Serialize, Deserialize)]
pub(super) struct Recoveries {
    last_backup_ms: Option<u64>,
    /// The time of the last recovery, or 0. It only grows, and the cluster's identity with it.
    generation_ms: u64,
    /// The metadata servers that recoveries have left behind: their raft addresses, and when.
    lost_mds: Vec<(MdsId, SocketAddr, u64)>,
    open: Option<Recovery>,
}

#[cfg(test)]
impl Recoveries {
    /// Each field has another value.
    pub fn sample() -> Recoveries {
        let open = Recovery {
            copy_time_ms: 1,
            is_serving: true,
            waiting_chunks: 2,
            steps: 3,
            first_lost_file: FileId(4),
            first_lost_chunk: ChunkId(5),
            first_lost_lease: LeaseId(6),
            first_uncommitted_chunk: ChunkId(15),
            first_new_cs: CsId(7),
            added: vec![CsId(8)],
            retired: vec![CsId(9)],
            lost: vec![CsId(10)],
        };
        let lost_mds = vec![(MdsId(11), SocketAddr::from(([10, 1, 2, 3], 2511)), 12); 2];
        Recoveries { last_backup_ms: Some(13), generation_ms: 14, lost_mds, open: Some(open) }
    }
}

/// An open recovery.
#[derive(Clone, Default, PartialEq, Debug, Archive, Serialize, Deserialize)]
pub struct Recovery {
    /// The time of the metadata that the cluster was recovered from.
    pub copy_time_ms: u64,
    /// Clients get sessions.
    pub is_serving: bool,
    pub waiting_chunks: u64,
    /// How many [`RecoveryStep`]s were applied.
    pub steps: u64,
    /// The first ids that the copy does not know for certain.
    pub first_lost_file: FileId,
    pub first_lost_chunk: ChunkId,
    pub first_lost_lease: LeaseId,
    /// Chunks from this one on stem from log entries that may not have been committed.
    pub first_uncommitted_chunk: ChunkId,
    /// Chunk servers from this number on were created after the recovery.
    pub first_new_cs: CsId,
    /// Chunk servers that joined after the copy was made.
    pub added: Vec<CsId>,
    /// Chunk servers that were removed before the disaster, and so hold nothing that is needed.
    pub retired: Vec<CsId>,
    /// Chunk servers that the administrator has removed while chunks were waiting.
    pub lost: Vec<CsId>,
}

/// The server that a recovery leaves as the whole quorum, and when that is.
#[derive(Clone, Copy, Debug)]
pub struct Rebirth {
    /// `None`: the server is new, and gets a new number.
    pub id: Option<MdsId>,
    pub addr: SocketAddr,
    pub raft_addr: SocketAddr,
    pub now_ms: u64,
    pub copy_time_ms: u64,
    /// Becomes the identity of a cluster that has none.
    pub random: [u8; 16],
    /// No replica was deleted for an entry that the copy lacks: it has all of the archive.
    pub knows_deletions: bool,
}

/// A log entry about a recovery or a backup.
#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub enum RecoveryStep {
    /// Chunk servers that joined or left the cluster after the copy was made.
    Servers {
        added: Vec<CsId>,
        retired: Vec<CsId>,
    },
    /// These chunks became part of these files, at these indexes, after the copy was made. They begin as waiting.
    Bind(Vec<(ChunkId, FileId, u32)>),
    Resolve(Vec<Resolution>),
    /// A server that came late holds newer data of these files than the cluster uses.
    Uncertain(Vec<FileId>),
    /// Enough is known to serve clients.
    Serve,
    /// The administrator closes the recovery: chunks that are still unknown are deleted from now on.
    Finish,
    /// A backup of the metadata as of this time is complete.
    BackedUp {
        time_ms: u64,
    },

    // Level 7, but see [`super::Command::fits`].
    Mark(Vec<Finding>),
    /// Files of `/lost+found` for chunks that have none. These begin as waiting.
    Adopt(Vec<LostFile>),
}

/// A reason to mark a file.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Archive, Serialize, Deserialize)]
pub struct Finding {
    pub file: FileId,
    /// Bits of [`doubt`].
    pub doubts: u8,
    /// The file has data up to here.
    pub size_bytes: u64,
}

/// Where a waiting chunk is.
#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct Resolution {
    pub chunk: ChunkId,
    /// The highest that is known to have existed.
    pub epoch: Epoch,
    /// The primary first. Empty: no server holds the chunk, and its files get a hole.
    pub in_sync: Vec<CsId>,
    pub stale: Vec<CsId>,
    /// The newest lease that has written the chunk.
    pub lease: LeaseId,
    /// Bits of [`change`], for its files.
    pub changes: u8,
}

impl State {
    /// Turns a copy of the state into that of a cluster with one metadata server, whose chunks all wait. `committed`: the
    /// state before the log entries that are not known to be committed. Returns the server's number.
    pub fn recover(&mut self, index: u64, rebirth: &Rebirth, committed: &State) -> MdsId {
        let Rebirth { addr, raft_addr, now_ms, copy_time_ms, .. } = *rebirth;
        let effects = &mut Vec::new();
        self.data.counters.applied = index;
        self.complete_snapshot(now_ms);
        self.raise_level(now_ms, FeatureLevel::L3, ClusterId::of_upgraded_cluster(rebirth.random), effects);
        let before = self.data.recoveries.generation_ms;
        let generation_ms = now_ms.max(before + 1);
        self.data.recoveries.generation_ms = generation_ms;
        self.data.level.stamp.id = self.stamp().id.map(|id| id.advanced(generation_ms - before));

        let knows_deletions =
            rebirth.knows_deletions && (self.recovery().is_none() || self.knows_deletions());
        self.put_property(wire::ROOT, KNOWS_DELETIONS, knows_deletions.then_some(""));
        let earlier = self.data.recoveries.open.take();
        let known = &committed.data.counters;
        // A fork that was in progress may have been completed.
        let lost_chunks = self.forks().chain(earlier.as_ref().map(|open| open.first_lost_chunk));
        // A recovery that is repeated before it has served anybody knows no more than the first.
        let repeated = earlier.as_ref().filter(|open| !open.is_serving);
        let mut open = Recovery {
            first_uncommitted_chunk: repeated
                .map_or(ChunkId(known.next_chunk), |open| open.first_uncommitted_chunk),
            copy_time_ms: earlier.as_ref().map_or(copy_time_ms, |open| open.copy_time_ms),
            first_lost_file: repeated.map_or(FileId(known.next_file), |open| open.first_lost_file),
            first_lost_chunk: lost_chunks.fold(ChunkId(known.next_chunk), ChunkId::min),
            first_lost_lease: earlier
                .as_ref()
                .map_or(LeaseId(known.next_lease), |open| open.first_lost_lease),
            is_serving: false,
            ..earlier.unwrap_or_default()
        };
        self.forget_bases();
        self.unconfirm_chunks(committed);
        self.end_all_sessions();
        self.data.maintenance.clear();
        self.data.abandoned.clear(); // The survey finds them, and knows their epochs.
        self.data.owners.clear(); // The copy may not know the last owners.
        open.waiting_chunks = self.chunk_count();

        let skipped = SKIPPED_NUMBERS + now_ms.saturating_sub(copy_time_ms) / 60_000;
        let counters = &mut self.data.counters;
        for next in [
            &mut counters.next_file,
            &mut counters.next_chunk,
            &mut counters.next_client,
            &mut counters.next_lease,
        ] {
            *next = (*next).max(generation_ms * IDS_PER_MS);
        }
        counters.next_cs = (u64::from(counters.next_cs) + skipped).min(MOST_CS.into()) as u32;
        counters.next_mds += skipped;
        let me = rebirth.id.unwrap_or(MdsId(counters.next_mds));
        counters.next_mds = counters.next_mds.max(me.0 + 1);
        open.first_new_cs = CsId(counters.next_cs);
        self.skip_node_numbers(skipped as u32);

        let others = std::mem::take(&mut self.data.small.mds).into_iter().filter(|(id, _)| *id != me);
        self.data.recoveries.lost_mds.extend(others.map(|(id, record)| (id, record.raft_addr, now_ms)));
        self.data.small.mds.insert(me, MdsRecord { addr, raft_addr });
        self.data.recoveries.open = Some(open);
        let message = format!(
            "The metadata was recovered from a copy, and MDS#{me} at {addr} is the only metadata server: see \
             'pstorage recovery'"
        );
        self.log(now_ms, "MDS", Severity::Warn, message, effects);
        me
    }

    /// Makes every chunk wait, and forgets all that was concluded from the history of its set.
    fn unconfirm_chunks(&mut self, committed: &State) {
        let data = &mut self.data;
        for (chunk, record) in data.chunks.clone().iter() {
            // Another master may have given the epoch of an uncommitted change to another set.
            let certain = committed.data.chunks.get(chunk).filter(|before| before.epoch != record.epoch);
            let (epoch, replicas) =
                certain.map_or((record.epoch, &record.replicas), |c| (c.epoch, &c.replicas));
            let replicas = replicas.unconfirmed();
            if certain.is_some() {
                move_replicas(&mut self.on_cs, chunk, &record.replicas, &replicas);
            }
            data.chunks.insert(chunk, ChunkRecord { epoch, replicas, ..record.clone() });
        }
        // Repair may have put a chunk back on a server that was to delete it.
        let is_gone = |(_, chunk): &(CsId, ChunkId)| !data.chunks.contains(*chunk);
        data.pending_deletes = data.pending_deletes.iter().copied().filter(is_gone).collect();
        data.forks.clear();
        data.in_sync_until.clear();
        data.below_minimum_since.clear();
    }

    fn end_all_sessions(&mut self) {
        let deletes = self.data.pending_deletes.clone();
        let clients: Vec<ClientId> = self.data.sessions.keys().copied().collect();
        for client in clients {
            for file in self.data.sessions[&client].files.clone() {
                let is_written = self.leases_of_file(file).iter().any(|lease| lease.mode == LeaseMode::Write);
                if is_written && self.inode(file).is_ok_and(|inode| matches!(inode.body, Body::File { .. })) {
                    self.note_change(file, change::WRITTEN);
                }
            }
            self.end_session(client, true, &mut Vec::new());
        }
        // A file without a name ends with its session, but it may have got one since: its chunks stay as unknown ones.
        self.data.pending_deletes = deletes;
    }

    fn note_change(&mut self, file: FileId, changes: u8) {
        if changes != 0 {
            *self.data.changed_files.entry(file).or_default() |= changes;
        }
    }

    pub(super) fn recovery_step(
        &mut self,
        now: u64,
        step: &RecoveryStep,
        effects: &mut Vec<Effect>,
    ) -> Result<(), Refusal> {
        let lacks_bases = *step == RecoveryStep::Finish && self.chunks_without_base().next().is_some();
        let recoveries = &mut self.data.recoveries;
        if let RecoveryStep::BackedUp { time_ms } = step {
            recoveries.last_backup_ms = recoveries.last_backup_ms.max(Some(now.min(*time_ms)));
            return Ok(());
        }
        let Some(open) = &mut recoveries.open else {
            return refuse(Status::NotFound, "no recovery is in progress");
        };
        open.steps += 1;
        match step {
            RecoveryStep::Servers { added, retired } => {
                open.added.extend(added);
                open.retired.extend(retired);
                self.enter_servers(now, added, retired, effects);
            }
            RecoveryStep::Bind(bindings) => self.bind(bindings, effects),
            RecoveryStep::Resolve(resolutions) => {
                resolutions.iter().for_each(|r| self.resolve_chunk(now, r, effects))
            }
            RecoveryStep::Mark(findings) => findings.iter().for_each(|finding| self.note_finding(finding)),
            RecoveryStep::Adopt(files) => self.adopt_orphans(now, files, effects),
            RecoveryStep::Uncertain(files) => {
                files.iter().for_each(|file| self.note_change(*file, change::UNCERTAIN));
                let message = format!(
                    "A chunk server that came late holds newer data of {}: see 'pstorage recovery'",
                    plural(files.len(), "file")
                );
                self.log(now, "MDS", Severity::Err, message, effects);
            }
            RecoveryStep::Serve => {
                open.is_serving = true;
                let message = match open.waiting_chunks {
                    0 => "The recovered cluster serves clients".into(),
                    n => format!(
                        "The recovered cluster serves clients; waiting for servers: {}",
                        plural(n, "chunk")
                    ),
                };
                self.log(now, "MDS", Severity::Info, message, effects);
            }
            RecoveryStep::Finish if open.waiting_chunks > 0 || lacks_bases || !open.is_serving => {
                let why = "chunks wait for their servers: start these, or delete the files that 'recovery' lists as \
                           waiting";
                return refuse(Status::Busy, why);
            }
            RecoveryStep::Finish => {
                recoveries.open = None;
                self.data.changed_files.clear();
                self.put_property(wire::ROOT, KNOWS_DELETIONS, None);
                effects.push(Effect::RecoveryFinished);
                let message = "The recovery is finished: chunks that no file has are deleted".into();
                self.log(now, "MDS", Severity::Info, message, effects);
            }
            RecoveryStep::BackedUp { .. } => {}
        }
        Ok(())
    }

    fn note_finding(&mut self, &Finding { file, mut doubts, size_bytes: end }: &Finding) {
        let is_in_use = self.is_used_since_recovery(file);
        let Ok(inode) = self.inode_mut(file) else { return };
        let mut former_bytes = None;
        match &mut inode.body {
            // A server has come late, and a client has relied on the size.
            Body::File { size_bytes, .. } if *size_bytes < end && is_in_use => doubts = doubt::UNCERTAIN,
            Body::File { size_bytes, .. } if *size_bytes < end => {
                former_bytes = Some(std::mem::replace(size_bytes, end))
            }
            _ => {}
        }
        self.mark(file, doubts, former_bytes);
        if doubts & (doubt::MIXED | doubt::UNCERTAIN | doubt::INCOMPLETE) != 0 {
            self.note_change(file, change::UNCERTAIN);
        }
    }

    /// Whether a client has the file open, or has opened it for writing since the recovery.
    pub fn is_used_since_recovery(&self, file: FileId) -> bool {
        !self.leases_of_file(file).is_empty() || !self.predates_recovery(self.last_writer(file).0)
    }

    fn adopt_orphans(&mut self, now: u64, files: &[LostFile], effects: &mut Vec<Effect>) {
        let mut adopted = 0;
        for lost in files {
            // Otherwise the master looks again.
            if self.may_add_lost_files() && lost.chunks.iter().all(|(_, chunk)| !self.has_chunk(*chunk)) {
                let file = self.add_lost_file(lost, now);
                lost.chunks.iter().for_each(|(index, chunk)| self.add_waiting(*chunk, file, *index));
                adopted += lost.chunks.len();
            }
        }
        if adopted > 0 {
            let message =
                format!("The recovery has put {} without a file into /lost+found", plural(adopted, "chunk"));
            self.log(now, "MDS", Severity::Warn, message, effects);
        }
    }

    fn add_waiting(&mut self, chunk: ChunkId, file: FileId, index: u32) {
        self.data
            .chunks
            .insert(chunk, ChunkRecord { file, index, epoch: Epoch(0), replicas: Replicas::new(&[]) });
        self.data.recoveries.open.iter_mut().for_each(|open| open.waiting_chunks += 1);
    }

    fn enter_servers(&mut self, now: u64, added: &[CsId], retired: &[CsId], effects: &mut Vec<Effect>) {
        for cs in added.iter().chain(retired).filter(|cs| cs.0 < MOST_CS - 1) {
            let unknown = CsRecord {
                host_id: [0; 16],
                host: String::new(),
                location: String::new(),
                tier: 0,
                shards: 0,
                dropped: false,
                draining: false,
            };
            self.data.small.cs.entry(*cs).or_insert(unknown);
            self.data.counters.next_cs = self.data.counters.next_cs.max(cs.0 + 1);
        }
        for cs in retired {
            self.drop_cs(now, *cs, true, effects);
        }
    }

    /// Whether the file has a hole at this index, or an older chunk than this one, which the state does not know.
    pub fn lacks_binding(&self, chunk: ChunkId, file: FileId, index: u32) -> bool {
        let (Some(open), Ok(inode)) = (self.recovery(), self.inode(file)) else { return false };
        let Body::File { chunks, .. } = &inode.body else { return false };
        let is_lost =
            chunk >= open.first_lost_chunk && self.predates_recovery(chunk.0) && !self.has_chunk(chunk);
        let is_newer = chunks.range(index, 1).all(|(_, has)| has < chunk || !self.predates_recovery(has.0));
        is_lost && is_newer && file < open.first_lost_file && index < u32::MAX
    }

    /// Whether an entry that was never committed has given this chunk's id to another place.
    pub fn contradicts_binding(&self, chunk: ChunkId, file: FileId, index: u32) -> bool {
        let is_uncommitted = self.recovery().is_some_and(|open| chunk >= open.first_uncommitted_chunk);
        // A chunk that a binding has put in its place has epoch 0.
        let is_elsewhere = |r: &ChunkRecord| r.epoch > Epoch(0) && (r.file, r.index) != (file, index);
        is_uncommitted && self.is_waiting(chunk) && self.data.chunks.get(chunk).is_some_and(is_elsewhere)
    }

    /// Makes a hole of a chunk in all its files.
    fn unbind(&mut self, chunk: ChunkId, changes: u8) {
        let Some(index) = self.data.chunks.get(chunk).map(|record| record.index) else { return };
        for file in self.files_of(chunk) {
            if let Ok(Body::File { chunks, .. }) = self.inode_mut(file).map(|inode| &mut inode.body) {
                chunks.remove(index);
            }
            self.data.sharers.remove((chunk, file), &self.data.chunks);
            self.note_change(file, changes);
        }
        self.forget_chunk(chunk);
    }

    fn bind(&mut self, bindings: &[(ChunkId, FileId, u32)], effects: &mut Vec<Effect>) {
        let mut bound = Vec::new();
        for &(chunk, file, index) in bindings {
            if self.contradicts_binding(chunk, file, index) {
                self.unbind(chunk, change::UNCERTAIN);
            }
            if !self.lacks_binding(chunk, file, index) {
                continue;
            }
            // A server has come late, and a client has relied on what the file holds.
            if self.is_used_since_recovery(file) {
                self.note_change(file, change::UNCERTAIN);
                continue;
            }
            if let Some(old) = self.map(file, index, 1).unwrap_or_default().pop()
                && !self.leave_chunk(file, old.chunk, effects)
            {
                self.forget_chunk(old.chunk); // A clone that the copy does not know has it, or it was deleted.
            }
            if let Ok(Body::File { chunks, .. }) = self.inode_mut(file).map(|inode| &mut inode.body) {
                chunks.replace(index, chunk);
            }
            self.add_waiting(chunk, file, index);
            self.note_change(file, change::REBOUND);
            bound.push(file);
        }
        // Clients may have cached the holes: the files get another version.
        if self.recovery().is_some_and(|open| open.is_serving) {
            let version = LeaseId(self.data.counters.next_lease);
            self.data.counters.next_lease += 1;
            for file in bound {
                self.data.inodes.get_mut(file).into_iter().for_each(|inode| inode.last_writer = version);
                self.end_generation(file);
            }
        }
    }

    /// Removes a chunk from the state, and from no server.
    fn forget_chunk(&mut self, chunk: ChunkId) {
        let deletes = self.data.pending_deletes.clone();
        self.delete_chunks(&[chunk], &mut Vec::new());
        self.data.pending_deletes = deletes;
    }

    fn resolve_chunk(&mut self, now: u64, resolution: &Resolution, effects: &mut Vec<Effect>) {
        let Resolution { chunk, epoch, lease, changes, .. } = *resolution;
        let Some(record) = self.data.chunks.get(chunk).filter(|r| r.replicas.is_waiting()).cloned() else {
            return;
        };
        let members = |servers: &[CsId], role| -> Vec<(CsId, Role)> {
            let exists = |cs: &&CsId| self.cs(**cs).is_some_and(|record| !record.dropped);
            servers.iter().filter(exists).map(|cs| (*cs, role)).collect()
        };
        let mut set = members(&resolution.in_sync, Role::InSync);
        let in_sync = set.len();
        if in_sync < resolution.in_sync.len() {
            return; // A server was removed meanwhile, so the master decides again.
        }
        set.extend(members(&resolution.stale, Role::Stale));
        set.truncate(MAX_REPLICAS);
        let files = self.files_of(chunk);
        files.iter().for_each(|file| self.note_change(*file, changes));
        if in_sync == 0 {
            return self.unbind(chunk, 0);
        }
        // Of two clients that both held a lease once, only the later one may repeat its writes.
        if let ([file], true) = (&files[..], self.predates_recovery(lease.0))
            && let Some(inode) = self.data.inodes.get_mut(*file)
        {
            inode.last_writer = inode.last_writer.max(lease);
        }
        let epoch = Epoch(epoch.max(record.epoch).0.saturating_add(SKIPPED_EPOCHS));
        let policy = self.chunk_policy(chunk, record.file);
        let had = self.data.had_in_sync.remove(&chunk).unwrap_or(0);
        let had = had.max(set.len().max(record.replicas.iter().count()) as u8).min(policy.normal);
        if in_sync < usize::from(had) {
            self.data.had_in_sync.insert(chunk, had);
        }
        if in_sync < usize::from(had.min(policy.minimum)) {
            self.data.below_minimum_since.insert(chunk, epoch);
        }
        let replicas = Replicas::new(&set);
        move_replicas(&mut self.on_cs, chunk, &record.replicas, &replicas);
        self.data.chunks.insert(chunk, ChunkRecord { epoch, replicas, ..record });
        self.one_less_waits();
        if epoch.may_have_base() {
            // The copy may be older than the cluster's level.
            let id = self.stamp().id.expect("a recovered cluster has an identity");
            self.raise_level(now, FeatureLevel::L5, id, effects);
            self.doubt_base(chunk);
        }
        if in_sync < usize::from(policy.normal) || in_sync < set.len() {
            effects.extend(self.chunk(chunk).map(|view| Effect::SetChanged { view }));
        }
    }

    /// A chunk server was removed.
    pub(super) fn note_lost(&mut self, cs: CsId) {
        let open = self.data.recoveries.open.as_mut();
        if let Some(open) = open.filter(|open| open.waiting_chunks > 0 && !open.retired.contains(&cs)) {
            open.lost.push(cs);
        }
    }

    pub(super) fn one_less_waits(&mut self) {
        self.data.recoveries.open.iter_mut().for_each(|open| open.waiting_chunks -= 1);
    }

    /// The recovery that the administrator has not finished yet.
    pub fn recovery(&self) -> Option<&Recovery> {
        self.data.recoveries.open.as_ref()
    }

    /// Whether a chunk of the copy that no server holds was never written.
    pub fn knows_deletions(&self) -> bool {
        self.own_property(wire::ROOT, KNOWS_DELETIONS).is_some()
    }

    /// The time of the newest backup of the metadata. Recorded from feature level 3 on.
    pub fn last_backup_ms(&self) -> Option<u64> {
        self.data.recoveries.last_backup_ms
    }

    /// The first id of a file, chunk, session or lease that was given after the last recovery; 0 without one.
    pub fn first_id_since_recovery(&self) -> u64 {
        self.data.recoveries.generation_ms * IDS_PER_MS
    }

    fn predates_recovery(&self, id: u64) -> bool {
        id < self.first_id_since_recovery()
    }

    /// The version of a file's data, for the caches of clients. A recovery changes that of every file, as the copy may
    /// not know the last writer.
    pub(super) fn data_version(&self, last_writer: LeaseId) -> LeaseId {
        last_writer.max(LeaseId(self.first_id_since_recovery().saturating_sub(1)))
    }

    /// The metadata servers that recoveries have left behind: their raft addresses, and when.
    pub fn lost_mds(&self) -> &[(MdsId, SocketAddr, u64)] {
        &self.data.recoveries.lost_mds
    }

    pub fn is_waiting(&self, chunk: ChunkId) -> bool {
        self.recovery().is_some() && self.data.chunks.get(chunk).is_some_and(|r| r.replicas.is_waiting())
    }

    /// Whether replicas of this chunk stay, also where the state has none.
    pub fn is_kept(&self, chunk: ChunkId) -> bool {
        self.recovery().is_some() && self.predates_recovery(chunk.0) || self.is_abandoned(chunk)
    }

    /// The set of a waiting chunk as it was in the copy; empty if the copy did not have the chunk.
    pub fn unconfirmed_set(&self, chunk: ChunkId) -> Vec<(CsId, Role)> {
        self.data.chunks.get(chunk).map_or_else(Vec::new, |record| record.replicas.as_copied().collect())
    }

    /// The newest write lease of a file.
    pub fn last_writer(&self, file: FileId) -> LeaseId {
        self.inode(file).map_or(LeaseId(0), |inode| inode.last_writer)
    }

    pub fn is_to_delete(&self, cs: CsId, chunk: ChunkId) -> bool {
        self.data.pending_deletes.contains(&(cs, chunk))
    }

    /// The files above `after` that may have changed, with bits of [`change`].
    pub fn changed_files(&self, after: FileId) -> impl Iterator<Item = (FileId, u8)> + '_ {
        let behind = self.data.changed_files.range(FileId(after.0.saturating_add(1))..);
        behind.filter(|(file, _)| self.data.inodes.contains(**file)).map(|(file, changes)| (*file, *changes))
    }

    pub fn changes_of(&self, file: FileId) -> u8 {
        self.data.changed_files.get(&file).copied().unwrap_or(0)
    }

    /// Another state with the same contents, at next to no cost for its files and chunks.
    pub fn duplicate(&self) -> State {
        State { data: self.data.clone(), on_cs: self.on_cs.clone(), quotas: self.quotas.clone() }
    }
}

fn move_replicas(
    on_cs: &mut shards::sorted::SortedMap<CsId, roaring::RoaringTreemap>,
    chunk: ChunkId,
    from: &Replicas,
    to: &Replicas,
) {
    for (cs, _) in from.iter() {
        on_cs.entry(cs).or_default().remove(chunk.0);
    }
    for (cs, _) in to.iter() {
        on_cs.entry(cs).or_default().insert(chunk.0);
    }
}
