//! Expiry of the trash. No wrong clock shortens the time for which an entry is kept (`server/clocks.rs`). Only a lack of
//! space does: the trash is the lowest of the claims on it.

use super::kept_snapshots::SpaceSearch;
use crate::master::chunks::placement::{Availability, Claim, CsView, Pool, domain_of};
use crate::master::chunks::repair::Repair;
use crate::master::clients::sessions::Sessions;
use crate::server::{Context, MAX_SKEW_MS, Waiter};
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
    let (trash, early_ms) =
        (cx.state.namespace().trash(), if on(Mutant::TrashExpiresEarly) { 60_000 } else { 0 });
    let (mut files, mut bytes) = (Vec::new(), 0u64);
    for (file, removed_ms, expires_ms) in trash.due_at(cx.earliest_ms() + early_ms).take(budget) {
        if files.len() == MAX_TRASH_BATCH || bytes >= EXPIRED_BYTES {
            break;
        }
        // A directory stays as long as its entries, which an outage may have delayed more.
        if !trash.has_entries_from(file) && cx.is_over(removed_ms, expires_ms.saturating_sub(early_ms)) {
            bytes = bytes.saturating_add(trash.used_bytes_of(file));
            files.push(file);
        }
    }
    if !files.is_empty() {
        propose(TrashOp::Purge(files), cx);
    }
}

pub(super) fn propose(op: TrashOp, cx: &mut Context<'_>) {
    let op = Op::Trash(Box::new(op));
    let command = Command::Client { client: ClientId(0), request: 0, time_ms: cx.wall_ms(), op };
    let _ = cx.propose(&command, Waiter::Nobody); // The next call proposes it again.
}

/// Whether the trash, or a mirror's kept snapshots, have data that a lack of space may delete.
pub fn may_yield(state: &State) -> bool {
    (state.namespace().trash().totals().used_bytes > 0
        || queries::kept_snapshots(state, Default::default()).next().is_some())
        && state.cluster().config_number(config::TRASH_YIELDS) != 0
        && state.recovery().is_none()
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
        // A search of the trash that is under way ends first.
        if self.next == Default::default() {
            self.awaited = self.snapshots.step(|view| shortage.full_server_of(view), sessions, cx);
            if self.awaited.is_some() {
                (self.is_exhausted, self.deleted_at, self.paused_until) =
                    (false, now, now.after(FREED_WITHIN));
                return;
            }
        }
        // The search of the snapshots can take hours, so guests must not wait for its end while the trash could help.
        let was_exhausted = self.is_exhausted;
        let files = self.search(shortage, cx.state);
        if self.snapshots.is_under_way() {
            self.is_exhausted = was_exhausted;
        }
        if let Some(first) = files.first() {
            self.is_exhausted = false;
            self.deleted_at = now;
            self.paused_until = now.after(FREED_WITHIN);
            let path = queries::path_in_trash(cx.state, *first).unwrap_or_default();
            let count = plural(files.len(), "file");
            let message =
                format!("The cluster is nearly full: deleting {count} of the trash early, first {path}");
            cx.log_event("MDS", Severity::Warn, message);
            propose(TrashOp::Purge(files), cx);
        }
    }

    /// The next files to delete.
    fn search(&mut self, mut shortage: Shortage<'_>, state: &State) -> Vec<FileId> {
        let trash = state.namespace().trash();
        let total_bytes: u64 = shortage.pool.servers().values().map(|view| view.total_bytes).sum();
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
            if !state.namespace().leases_of_file(file).is_empty() {
                continue; // An open file keeps its space.
            }
            let freed = queries::chunks_of(state, file, 0).take(CHECKS_PER_STEP).find_map(|view| {
                checks += state.chunks().weight_of(view.chunk);
                let cs = shortage.full_server_of(&view)?;
                let is_only_trash = state.chunks().each_file_of(view.chunk).all(|file| trash.contains(file));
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
            | Op::SetAttr { change: AttrChange { size_bytes: Some(0), .. }, .. }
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
