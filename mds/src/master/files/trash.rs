//! Expiry of the trash. No wrong clock shortens the time for which an entry is kept (`server/clocks.rs`). Only a lack of
//! space does: the trash is the lowest of the claims on it.

use super::kept_snapshots::{SpaceSearch, delete_early};
use crate::master::chunks::placement::{Availability, Claim, CsView, Pool, domain_of};
use crate::master::chunks::repair::Repair;
use crate::master::clients::sessions::Sessions;
use crate::server::{Context, MAX_SKEW_MS, Waiter};
use crate::state::queries::KeptSnapshot;
use crate::state::{ChunkView, Command, Op, State, TrashOp, config, queries};
use shards::mutant::{Mutant, on};
use shards::{Timestamp, plural};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use wire::mds_api::{AttrChange, FailureDomain, MAX_TRASH_BATCH, Severity};
use wire::{ChunkId, ClientId, CsId, FileId};

/// One log entry expires about so much.
const EXPIRED_BYTES: u64 = 1 << 40;
/// Within this time a server has returned the space of a deleted replica to its file system, and has reported that.
const FREED_WITHIN: Duration = Duration::from_secs(12);
/// One step reads so many entries and chunks, and deletes about this part of the cluster's space.
const CHECKS_PER_STEP: usize = 4096;
const PARTS_PER_STEP: u64 = 200;

/// Deletes some of the entries whose time is over.
pub fn expire(budget: usize, cx: &mut Context<'_>) {
    let early_ms = if on(Mutant::TrashExpiresEarly) { 60_000 } else { 0 };
    let is_over = |removed_ms, expires_ms: u64| cx.is_over(removed_ms, expires_ms.saturating_sub(early_ms));
    let files = expired(cx.state, cx.earliest_ms() + early_ms, budget, is_over);
    if !files.is_empty() {
        purge(files, cx);
    }
}

/// The next entries to delete, of those that are due at this time. `is_over` judges the times of a removal and an expiry.
pub fn expired(state: &State, now_ms: u64, budget: usize, is_over: impl Fn(u64, u64) -> bool) -> Vec<FileId> {
    let trash = state.namespace().trash();
    let (mut files, mut bytes) = (Vec::new(), 0u64);
    for (file, removed_ms, expires_ms) in trash.due_at(now_ms).take(budget) {
        if files.len() == MAX_TRASH_BATCH || bytes >= EXPIRED_BYTES {
            break;
        }
        // A directory stays as long as its entries, which an outage may have delayed more.
        if !trash.has_entries_from(file) && is_over(removed_ms, expires_ms) {
            bytes = bytes.saturating_add(trash.used_bytes_of(file));
            files.push(file);
        }
    }
    files
}

/// Deletes entries before their time, and tells why in the event log.
pub(super) fn purge_early(files: Vec<FileId>, why: &str, severity: Severity, cx: &mut Context<'_>) {
    let path = files.first().and_then(|first| queries::path_in_trash(cx.state, *first)).unwrap_or_default();
    let count = plural(files.len(), "file");
    cx.log_event("MDS", severity, format!("{why}: deleting {count} of the trash early, first {path}"));
    purge(files, cx);
}

fn purge(files: Vec<FileId>, cx: &mut Context<'_>) {
    let op = Op::Trash(Box::new(TrashOp::Purge(files)));
    let command = Command::Client { client: ClientId(0), request: 0, time_ms: cx.wall_ms(), op };
    let _ = cx.propose(&command, Waiter::Nobody); // The next call proposes it again.
}

/// Whether the trash, or a mirror's kept snapshots, have data that a lack of space may delete.
pub fn may_yield(state: &State) -> bool {
    let namespace = state.namespace();
    let has_entries = namespace.trash().totals().used_bytes > 0
        && (yields_set_times(state) || namespace.may_keep_by_default());
    (has_entries || queries::kept_snapshots(state, Default::default()).next().is_some())
        && state.recovery().is_none()
}

/// Whether a lack of space also shortens a time that somebody has set with `trash`.
fn yields_set_times(state: &State) -> bool {
    state.cluster().config_number(config::TRASH_YIELDS) != 0
}

/// Whether a file is an entry that a lack of space may delete.
pub fn entry_yields(state: &State, file: FileId) -> bool {
    let namespace = state.namespace();
    namespace.trash().contains(file) && (namespace.is_kept_by_default(file) || yields_set_times(state))
}

/// Deletes the entries that would expire first, a few at a time, while too few failure domains have room for repair.
#[derive(Default)]
pub struct EarlyExpiry {
    /// Where the search goes on.
    next: (u64, FileId),
    /// A whole search has found nothing to delete, or deletions are held up.
    is_exhausted: bool,
    /// A replica of the last deleted file. The next ones wait until its server's report can show that it is gone.
    awaited: Option<(CsId, ChunkId)>,
    deleted_at: Timestamp,
    paused_until: Timestamp,
    /// Kept snapshots go first: they also hold the chunks of the files that their mirror has put into the trash.
    snapshots: SpaceSearch,
}

impl EarlyExpiry {
    pub fn may_free(&self, state: &State) -> bool {
        !self.is_exhausted && (self.awaited.is_some() || may_yield(state))
    }

    pub fn step(&mut self, pool: &Pool, repair: &Repair, sessions: &Sessions, cx: &mut Context<'_>) {
        let now = cx.now();
        let is_deleting = |(cs, chunk)| {
            pool.availability(cs) == Availability::Open && cx.state.chunks().deletions().contains(cs, chunk)
        };
        if self.awaited.is_some_and(is_deleting) {
            self.paused_until = now.after(FREED_WITHIN);
            self.is_exhausted = now.since(self.deleted_at) > 4 * FREED_WITHIN;
        }
        if now < self.paused_until {
            return;
        }
        self.awaited = None;
        // Duplicates go first, because they can be made again.
        let is_full = |view: &CsView| view.is_full_for(Claim::Repair) && !repair.frees(view.cs);
        if !may_yield(cx.state) || !pool.servers().values().any(is_full) {
            *self = EarlyExpiry::default();
            return;
        }
        let mut shortage = Shortage { pool, is_full: &is_full, domains: BTreeMap::new() };
        let total_bytes = pool.servers().values().map(|view| view.total_bytes).sum();
        let (snapshots, files) =
            self.choose(|view| shortage.full_server_of(view), total_bytes, sessions, cx.state);
        if !(snapshots.is_empty() && files.is_empty()) {
            (self.is_exhausted, self.deleted_at, self.paused_until) = (false, now, now.after(FREED_WITHIN));
        }
        for kept in &snapshots {
            delete_early(kept, "The cluster", cx);
        }
        if !files.is_empty() {
            purge_early(files, "The cluster is nearly full", Severity::Warn, cx);
        }
    }

    /// The next snapshots to delete, or else the next files. `full_server_of` says where a chunk's space is needed.
    pub fn choose<'a>(
        &mut self,
        mut full_server_of: impl FnMut(&ChunkView) -> Option<CsId>,
        total_bytes: u64,
        sessions: &Sessions,
        state: &'a State,
    ) -> (Vec<KeptSnapshot<'a>>, Vec<FileId>) {
        // A search of the trash that is under way ends first.
        if self.next == Default::default() {
            let snapshots;
            (snapshots, self.awaited) = self.snapshots.step(&mut full_server_of, sessions, state);
            if !snapshots.is_empty() {
                return (snapshots, Vec::new());
            }
        }
        // The search of the snapshots can take hours, so guests must not wait for its end while the trash could help.
        let was_exhausted = self.is_exhausted;
        let files = self.search(full_server_of, total_bytes, state);
        if self.snapshots.is_under_way() {
            self.is_exhausted = was_exhausted;
        }
        (Vec::new(), files)
    }

    fn search(
        &mut self,
        mut full_server_of: impl FnMut(&ChunkView) -> Option<CsId>,
        total_bytes: u64,
        state: &State,
    ) -> Vec<FileId> {
        let trash = state.namespace().trash();
        let mut files = Vec::new();
        let mut bytes = 0;
        let mut checks = 0;
        for (expires_ms, file) in trash.expiring_from(std::mem::take(&mut self.next)) {
            if checks >= CHECKS_PER_STEP
                || files.len() == MAX_TRASH_BATCH
                || bytes > total_bytes / PARTS_PER_STEP
            {
                self.next = (expires_ms, file);
                return files;
            }
            checks += 1;
            // An open file keeps its space.
            if !entry_yields(state, file) || !state.namespace().leases_of_file(file).is_empty() {
                continue;
            }
            let freed = queries::chunks_of(state, file, 0).take(CHECKS_PER_STEP).find_map(|view| {
                checks += state.chunks().weight_of(view.chunk);
                let cs = full_server_of(&view)?;
                let is_only_trash =
                    state.chunks().each_file_of(view.chunk).all(|file| entry_yields(state, file));
                is_only_trash.then_some((cs, view.chunk))
            });
            if freed.is_some() {
                self.awaited = freed;
                bytes += trash.used_bytes_of(file);
                files.push(file);
            }
        }
        self.is_exhausted = true;
        files
    }
}

struct Shortage<'a> {
    pool: &'a Pool,
    is_full: &'a dyn Fn(&CsView) -> bool,
    /// For each kind of failure domain: how many there are, and how many have room.
    domains: BTreeMap<FailureDomain, (usize, usize)>,
}

impl Shortage<'_> {
    /// A full server that holds the chunk, unless enough others have room for chunks like it.
    fn full_server_of(&mut self, view: &ChunkView) -> Option<CsId> {
        let pool = self.pool;
        let mut servers = view.in_sync().filter_map(|cs| pool.servers().get(&cs));
        let full = servers.find(|server| pool.is_well(server) && (self.is_full)(server))?;
        let (all, with_room) = match self.count(view.policy.domain) {
            (1, _) => self.count(FailureDomain::Disk),
            counts => counts,
        };
        (with_room < all.min(view.policy.domains_for(view.policy.normal.into()))).then_some(full.cs)
    }

    fn count(&mut self, kind: FailureDomain) -> (usize, usize) {
        *self.domains.entry(kind).or_insert_with(|| {
            let stays =
                |view: &&CsView| !view.leaving && self.pool.availability(view.cs) != Availability::Gone;
            let domains = |counts: &dyn Fn(&CsView) -> bool| {
                let servers = self.pool.servers().values().filter(stays).filter(|view| counts(view));
                servers.map(|view| domain_of(view, kind)).collect::<BTreeSet<_>>().len()
            };
            (domains(&|_| true), domains(&|view| !(self.is_full)(view)))
        })
    }
}

/// A command that may put files into the trash while the master's clock may be behind, with the latest time that it may be.
pub fn with_safe_time(command: &Command, cx: &Context<'_>) -> Option<Command> {
    let Command::Client { client, request, time_ms, op } = command else { return None };
    let removes = matches!(
        op,
        Op::Unlink { .. }
            | Op::Rename { .. }
            | Op::Enter { .. }
            | Op::Posix(_)
            | Op::Tenant(_)
            | Op::Frozen(_)
            | Op::Mirror(_)
            | Op::SetAttr { change: AttrChange { size_bytes: Some(_), .. }, .. }
    );
    let latest_ms = cx.latest_ms();
    let is_behind = latest_ms > time_ms + MAX_SKEW_MS as u64;
    (removes && is_behind && queries::may_keep_in_trash(cx.state)).then(|| Command::Client {
        client: *client,
        request: *request,
        time_ms: latest_ms,
        op: op.clone(),
    })
}
