//! What the files below each directory with a quota use (docs/internals/limits.md).
//!
//! All of it is derived: no snapshot has it, and no command's outcome depends on it. Only the master refuses anything
//! ([`crate::master::limits`]). The table of inodes notes which of them a command has touched, and those are charged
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

use super::State;
use super::data::{Body, Data, Inode};
use accounts::{Accounts, Charge, Sums};
use shards::sabotage::{Sabotage, on};
use snapshots::SnapshotUsage;
use walk::Walk;
use wire::property::QUOTA;
use wire::{BLOCK_BYTES, ChunkId, FileId};

/// Files and chunks of the backlog that are charged after each command, and at each tick: some ms of work.
const BACKLOG_PER_COMMAND: usize = 1024;
const BACKLOG_PER_TICK: usize = 16_384;

#[derive(Clone, Default)]
pub(super) struct Quotas {
    accounts: Accounts,
    snapshots: SnapshotUsage,
    /// What is to be charged anew.
    files: Walk,
    chunks: Vec<ChunkId>,
}

/// A quota that holds for some file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Quota {
    pub directory: FileId,
    pub quota_bytes: u64,
    pub used_bytes: u64,
    /// The part that is not in snapshots alone.
    pub live_bytes: u64,
}

/// What decides a file's charge.
#[derive(Clone, Copy, Default)]
pub struct Footprint {
    pub size_bytes: u64,
    /// The size of all its chunks.
    pub chunks_bytes: u64,
}

impl Footprint {
    fn of(inode: &Inode) -> Footprint {
        let Body::File { size_bytes, chunks } = &inode.body else { return Footprint::default() };
        Footprint { size_bytes: *size_bytes, chunks_bytes: chunks.len() * u64::from(inode.chunk_bytes) }
    }

    /// As `du` shows it for a file whose holes were not measured: a client reports those.
    pub fn bytes(self) -> u64 {
        self.size_bytes.min(self.chunks_bytes).next_multiple_of(BLOCK_BYTES as u64)
    }
}

impl State {
    pub fn has_quotas(&self) -> bool {
        self.quotas.accounts.is_any_open()
    }

    /// The quotas of a file or directory and of those above it, the nearest first.
    pub fn quotas_over(&self, file: FileId) -> impl Iterator<Item = Quota> {
        let accounts = &self.quotas.accounts;
        let above =
            accounts.account_within(file).into_iter().flat_map(|nearest| self.counted_upwards(nearest));
        above.filter_map(|directory| {
            let Sums { all: used_bytes, live: live_bytes } = accounts.total(directory)?;
            let quota_bytes = self.own_property(directory, QUOTA)?.parse().ok()?;
            Some(Quota { directory, quota_bytes, used_bytes, live_bytes })
        })
    }

    pub fn footprint(&self, file: FileId) -> Footprint {
        self.data.inodes.get(file).map(Footprint::of).unwrap_or_default()
    }

    /// Changes whenever a directory with a quota gets space back.
    pub fn quota_releases(&self) -> u64 {
        self.quotas.accounts.releases()
    }

    /// The directory of a file; for an entry of the trash, the one that it was removed from.
    pub(super) fn directory_of(&self, file: FileId) -> Option<FileId> {
        directory_of(&self.data, file)
    }

    pub(super) fn counted_upwards(&self, file: FileId) -> impl Iterator<Item = FileId> {
        upwards(&self.data, file)
    }

    /// A directory has a quota from now on, or none.
    pub(super) fn keep_account(&mut self, directory: FileId, has_quota: bool) {
        if !self.quotas.accounts.set_open(directory, has_quota) {
            return;
        }
        if has_quota {
            self.data.inodes.note_touches(true);
        } else {
            // Files that were removed while open are in no directory.
            let open = self.data.sessions.values().flat_map(|session| session.files.iter());
            self.quotas.files.add(open.chain(self.data.holders.keys()).copied());
        }
        self.quotas.files.descend(directory);
    }

    /// After a snapshot was read.
    pub(super) fn open_accounts(&mut self) {
        let directories: Vec<FileId> = self.files_with_property(QUOTA).map(|(file, _)| file).collect();
        directories.into_iter().for_each(|directory| self.keep_account(directory, true));
        for file in &self.data.frozen.of_tenants {
            if let Some(Inode { body: Body::File { chunks, .. }, .. }) = self.data.inodes.get(*file) {
                self.quotas.chunks.extend(chunks.chunks());
            }
        }
        self.charge(usize::MAX);
    }

    /// After each command.
    pub(super) fn update_accounts(&mut self) {
        self.charge(BACKLOG_PER_COMMAND);
    }

    /// At each tick.
    pub(super) fn advance_accounts(&mut self) {
        self.charge(BACKLOG_PER_TICK);
    }

    /// Charges what was touched, and so much of the backlog.
    fn charge(&mut self, backlog: usize) {
        let waiting = self.quotas.chunks.len();
        self.quotas.chunks.extend(self.data.chunks.take_touched());
        self.data.chunks.note_touches(!self.data.frozen.of_tenants.is_empty());
        let mut budget = backlog.saturating_add(self.quotas.chunks.len() - waiting);
        let mut changed = Vec::new();
        while budget > 0
            && let Some(chunk) = self.quotas.chunks.pop()
        {
            let (holder, work) = snapshots::holder_of(chunk, self);
            changed.extend(self.quotas.snapshots.assign(chunk, holder));
            budget = budget.saturating_sub(work);
        }
        self.quotas.chunks.shrink_to(1024.max(2 * self.quotas.chunks.len()));
        if !self.has_quotas() {
            if self.quotas.accounts.clear() {
                self.quotas.files = Walk::default();
                self.data.inodes.note_touches(false);
            }
            return;
        }
        changed.extend(self.data.inodes.take_touched());
        let mut budget = backlog.saturating_add(changed.len());
        self.quotas.files.add(changed);
        while budget > 0
            && let Some(file) = self.quotas.files.next(&self.data, true)
        {
            self.recharge(file);
            budget -= 1;
        }
        if budget == 0 {
            self.quotas.accounts.rearrange();
        }
        self.quotas.accounts.settle(budget > 0, &self.data);
    }

    fn recharge(&mut self, file: FileId) {
        if !self.data.inodes.contains(file) {
            self.keep_account(file, false);
        }
        let accounts = &self.quotas.accounts;
        let new = self.charged_bytes(file).and_then(|bytes| {
            let directory = match self.directory_of(file) {
                Some(parent) => accounts.account_within(parent)?,
                None => accounts.charged_to(file).filter(|directory| accounts.total(*directory).is_some())?,
            };
            Some(Charge { directory, bytes, is_live: !self.is_frozen(file) })
        });
        if self.quotas.accounts.set_charge(file, new, &self.data) {
            self.quotas.files.descend(file);
        }
    }

    /// What one inode counts; `None` if it and all below it are exempt.
    fn charged_bytes(&self, file: FileId) -> Option<u64> {
        let inode = self.data.inodes.get(file)?;
        match self.is_frozen(file) {
            true if on(Sabotage::SnapshotsAreFree) => None,
            true => self.is_tenants_snapshot(file).then(|| self.quotas.snapshots.held_by(file)),
            false if on(Sabotage::TrashIsFree) && self.is_in_trash(file) => None,
            false => Some(Footprint::of(inode).bytes()),
        }
    }
}

fn directory_of(data: &Data, file: FileId) -> Option<FileId> {
    let parent = Some(data.inodes.get(file)?.parent).filter(|parent| *parent != FileId(0));
    parent.or_else(|| Some(data.trash.records.get(&file)?.directory))
}

fn upwards(data: &Data, file: FileId) -> impl Iterator<Item = FileId> {
    std::iter::successors(Some(file), |at| directory_of(data, *at))
}
