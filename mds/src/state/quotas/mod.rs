//! What the files below each directory with a quota use (docs/internals/limits.md).
//!
//! All of it is derived: no snapshot has it, and no command's outcome depends on it. Only the master refuses anything
//! ([`crate::master::files::limits`]). The table of inodes notes which of them a command has touched, and those are charged
//! anew after it, so no command needs to know of quotas.
//!
//! A command that puts a large tree under another quota leaves a backlog, which later commands and ticks work off. The
//! invariants hold while there is none:
//! - each inode below a directory with a quota has a charge, unless it is in a snapshot of the administrator's. The
//!   charge names the nearest such directory above it;
//! - an account's `own` is the sum of the charges that name it; its `total` adds the accounts below it.
//!
//! | part | owns |
//! |---|---|
//! | `accounts` | the charges and their sums |
//! | `snapshots` | the chunks that only tenants' snapshots keep |
//! | `walk` | the position in a tree that is visited a little at a time |

mod accounts;
mod snapshots;
mod walk;

pub use walk::{Tree, TreeSize};

use crate::state::chunks::Chunks;
use crate::state::leases::Leases;
use crate::state::namespace::{Footprint, Namespace};
use crate::state::snapshots::Snapshots;
use crate::state::verify::{Report, require};
use accounts::{Accounts, Charge, ChargeKind, Sums};
use shards::mutant::{Mutant, on};
use snapshots::{SnapshotUsage, holder_of};
use walk::Walk;
use wire::mds_api::LeaseMode;
use wire::property::QUOTA;
use wire::{ChunkId, FileId};

/// Files and chunks of the backlog that are charged after each command, and at each tick: some ms of work.
const BACKLOG_PER_COMMAND: usize = 1024;
const BACKLOG_PER_TICK: usize = 16_384;

/// A quota that holds for some file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Quota {
    pub directory: FileId,
    pub quota_bytes: u64,
    pub used_bytes: u64,
    /// The part that is not in snapshots alone.
    pub live_bytes: u64,
    /// What the trash keeps below the directory outside the quota. It is no part of `used_bytes`.
    pub kept_bytes: u64,
    /// The same for the volumes from deleted snapshots, which are no part of `kept_bytes`.
    pub kept_of_snapshots_bytes: u64,
}

#[derive(Clone, Default)]
pub struct Quotas {
    accounts: Accounts,
    snapshots: SnapshotUsage,
    /// What is to be charged anew.
    files: Walk,
    chunks: Vec<ChunkId>,
}

impl Quotas {
    pub fn is_any_set(&self) -> bool {
        self.accounts.is_any_open()
    }

    /// The quotas of a file or directory and of those above it, the nearest first.
    pub fn over(&self, namespace: &Namespace, file: FileId) -> impl Iterator<Item = Quota> {
        let accounts = &self.accounts;
        let above =
            accounts.account_within(file).into_iter().flat_map(|nearest| namespace.counted_upwards(nearest));
        above.filter_map(|directory| {
            let Sums { all: used_bytes, live: live_bytes, kept: kept_bytes, kept_of_snapshots } =
                accounts.total(directory)?;
            let quota_bytes = namespace.properties().own(directory, QUOTA)?.parse().ok()?;
            Some(Quota {
                directory,
                quota_bytes,
                used_bytes,
                live_bytes,
                kept_bytes,
                kept_of_snapshots_bytes: kept_of_snapshots,
            })
        })
    }

    /// Changes whenever a directory with a quota gets space back.
    pub fn releases(&self) -> u64 {
        self.accounts.releases()
    }

    /// Changes whenever the [`Quota::kept_bytes`] or [`Quota::kept_of_snapshots_bytes`] of a directory grow.
    pub fn kept_additions(&self) -> u64 {
        self.accounts.kept_additions()
    }

    /// What a file adds to one of these two.
    pub fn kept_bytes_of(&self, file: FileId) -> Option<u64> {
        self.accounts
            .charge_of(file)
            .filter(|charge| matches!(charge.kind, ChargeKind::Kept | ChargeKind::KeptOfSnapshot))
            .map(|charge| charge.bytes)
    }

    /// Whether that is [`Quota::kept_of_snapshots_bytes`].
    pub fn is_kept_of_snapshot(&self, file: FileId) -> bool {
        self.accounts.charge_of(file).is_some_and(|charge| charge.kind == ChargeKind::KeptOfSnapshot)
    }

    /// A directory has a quota from now on, or none.
    fn keep_account(
        &mut self,
        namespace: &mut Namespace,
        leases: &Leases,
        directory: FileId,
        has_quota: bool,
    ) {
        if !self.accounts.set_open(directory, has_quota, namespace) {
            return;
        }
        if has_quota {
            namespace.note_touches(true);
        } else if self.accounts.is_named(directory) {
            // Files that were removed while open are in no directory.
            self.files.add(leases.leased().map(|(_, file)| file));
            self.files.add(leases.holdings().iter(None).map(|(file, _)| file));
        }
        self.files.descend(directory);
    }

    /// After a snapshot was read.
    pub(in crate::state) fn open_accounts(
        &mut self,
        namespace: &mut Namespace,
        chunks: &mut Chunks,
        leases: &Leases,
        snapshots: &Snapshots,
    ) {
        for runs in snapshots.frozen_for_tenants().filter_map(|file| namespace.runs_of(file)) {
            self.chunks.extend(runs.chunks());
        }
        self.charge(namespace, chunks, leases, snapshots, usize::MAX);
    }

    /// After each command.
    pub(in crate::state) fn update(
        &mut self,
        namespace: &mut Namespace,
        chunks: &mut Chunks,
        leases: &Leases,
        snapshots: &Snapshots,
    ) {
        self.charge(namespace, chunks, leases, snapshots, BACKLOG_PER_COMMAND);
    }

    /// At each tick.
    pub(in crate::state) fn advance(
        &mut self,
        namespace: &mut Namespace,
        chunks: &mut Chunks,
        leases: &Leases,
        snapshots: &Snapshots,
    ) {
        self.charge(namespace, chunks, leases, snapshots, BACKLOG_PER_TICK);
    }

    /// Charges what was touched, and so much of the backlog.
    fn charge(
        &mut self,
        namespace: &mut Namespace,
        chunks: &mut Chunks,
        leases: &Leases,
        snapshots: &Snapshots,
        backlog: usize,
    ) {
        for directory in namespace.properties_mut().take_quota_changes() {
            let has_quota = namespace.properties().own(directory, QUOTA).is_some();
            self.keep_account(namespace, leases, directory, has_quota);
        }
        let waiting = self.chunks.len();
        self.chunks.extend(chunks.take_touched());
        chunks.note_touches(snapshots.frozen_for_tenants().len() > 0);
        let mut budget = backlog.saturating_add(self.chunks.len() - waiting);
        let mut changed = Vec::new();
        while budget > 0
            && let Some(chunk) = self.chunks.pop()
        {
            let (holder, work) = holder_of(namespace, chunks, snapshots, chunk);
            changed.extend(self.snapshots.assign(chunk, holder));
            budget = budget.saturating_sub(work);
        }
        self.chunks.shrink_to(1024.max(2 * self.chunks.len()));
        if !self.is_any_set() {
            if self.accounts.clear() {
                self.files = Walk::default();
                namespace.note_touches(false);
            }
            return;
        }
        changed.extend(namespace.take_touched());
        let mut budget = backlog.saturating_add(changed.len());
        self.files.add(changed);
        while budget > 0
            && let Some(file) = self.files.next(namespace, snapshots, true)
        {
            self.recharge(namespace, leases, snapshots, file);
            budget -= 1;
        }
        if budget == 0 {
            self.accounts.rearrange();
        }
        self.accounts.settle(budget > 0, namespace);
    }

    fn recharge(&mut self, namespace: &mut Namespace, leases: &Leases, snapshots: &Snapshots, file: FileId) {
        if !namespace.contains(file) {
            self.keep_account(namespace, leases, file, false);
        }
        let new = self.due_charge(namespace, snapshots, file);
        if self.accounts.set_charge(file, new, namespace) {
            self.files.descend(file);
        }
    }

    fn due_charge(&self, namespace: &Namespace, snapshots: &Snapshots, file: FileId) -> Option<Charge> {
        let accounts = &self.accounts;
        self.charged_bytes(namespace, snapshots, file).and_then(|bytes| {
            let directory = match namespace.directory_of(file) {
                Some(parent) => accounts.account_within(parent)?,
                None => accounts.charged_to(file).filter(|directory| accounts.total(*directory).is_some())?,
            };
            let kind = match snapshots.is_frozen(file) {
                true => ChargeKind::Frozen,
                false if !is_kept(namespace, file) => ChargeKind::Live,
                false if namespace.outside_quota(file)?.is_of_snapshot => ChargeKind::KeptOfSnapshot,
                false => ChargeKind::Kept,
            };
            Some(Charge { directory, bytes, kind })
        })
    }

    /// What one inode counts; `None` if it and all below it are exempt.
    fn charged_bytes(&self, namespace: &Namespace, snapshots: &Snapshots, file: FileId) -> Option<u64> {
        let inode = namespace.get(file)?;
        match snapshots.is_frozen(file) {
            true if on(Mutant::SnapshotsAreFree) => None,
            true => snapshots.is_tenants_snapshot(file).then(|| self.snapshots.held_by(file)),
            false if on(Mutant::TrashIsFree) && namespace.trash().contains(file) => None,
            false if namespace.is_being_reclaimed(file) && namespace.is_outside_quota(file) => None,
            false => Some(Footprint::of(inode).bytes()),
        }
    }

    /// It is left out while there is a backlog, as the invariants don't hold then.
    pub(super) fn verify(
        &self,
        namespace: &Namespace,
        chunks: &Chunks,
        snapshots: &Snapshots,
        report: &mut Report,
    ) {
        if !self.files.is_done() || !self.chunks.is_empty() || chunks.deferred_sharers() > 0 {
            return;
        }
        let holders = chunks
            .ids_after(ChunkId(0))
            .filter_map(|chunk| Some((chunk, holder_of(namespace, chunks, snapshots, chunk).0?)));
        self.snapshots.verify(holders, report);
        for (file, _) in namespace.inodes_from(FileId(0)) {
            let is_right = self.accounts.charge_of(file) == self.due_charge(namespace, snapshots, file);
            require!(report, is_right, "a file is charged to the nearest quota above it", "file {file}");
        }
        self.accounts.verify(namespace, report);
    }
}

/// Whether the trash has a file outside the quota. One that is open for writing counts, or it could grow without bound.
fn is_kept(namespace: &Namespace, file: FileId) -> bool {
    namespace.trash().contains(file)
        && namespace.is_outside_quota(file)
        && namespace.leases_of_file(file).iter().all(|lease| lease.mode != LeaseMode::Write)
}
