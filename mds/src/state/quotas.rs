//! What the files below each directory with a quota use (docs/internals/limits.md).
//!
//! All of it is derived: no snapshot has it, and no command's outcome depends on it. Only the master refuses anything
//! ([`crate::master::limits`]). The table of inodes notes which of them a command has touched, and those are charged
//! anew after it, so no command needs to know of quotas.
//!
//! Invariants, between commands:
//! - each inode below a directory with a quota has a charge, unless it is in a snapshot. The charge names the nearest such directory above it;
//! - an account's `own` is the sum of the charges that name it; its `total` adds the accounts below it.

use super::State;
use super::data::{Body, Inode};
use super::table::Table;
use shards::numbers::ByNumber;
use wire::property::QUOTA;
use wire::{BLOCK_BYTES, FileId};

#[derive(Clone, Default)]
pub(super) struct Quotas {
    accounts: ByNumber<FileId, Account>,
    charges: Table<FileId, Charge>,
    /// Inodes to charge anew, besides the touched ones.
    outdated: Vec<FileId>,
    /// Accounts have come, gone or moved, so the totals are wrong.
    are_rearranged: bool,
    /// Grows whenever a directory gets space back.
    releases: u64,
}

#[derive(Clone, Copy, Default)]
struct Account {
    own: u64,
    total: u64,
}

#[derive(Clone, Copy, PartialEq, Eq)]
struct Charge {
    directory: FileId,
    bytes: u64,
}

/// A quota that holds for some file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Quota {
    pub directory: FileId,
    pub quota_bytes: u64,
    pub used_bytes: u64,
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
    /// The quotas of a file or directory and of those above it, the nearest first.
    pub fn quotas_over(&self, file: FileId) -> impl Iterator<Item = Quota> {
        let Quotas { accounts, charges, .. } = &self.quotas;
        let nearest =
            if accounts.contains_key(&file) { Some(file) } else { charges.get(file).map(|c| c.directory) };
        nearest.into_iter().flat_map(|nearest| self.counted_upwards(nearest)).filter_map(|directory| {
            let used_bytes = accounts.get(&directory)?.total;
            let quota_bytes = self.own_property(directory, QUOTA)?.parse().ok()?;
            Some(Quota { directory, quota_bytes, used_bytes })
        })
    }

    pub fn footprint(&self, file: FileId) -> Footprint {
        self.data.inodes.get(file).map(Footprint::of).unwrap_or_default()
    }

    /// What a file, or all in a directory, counts towards a quota. It visits every file that has no account above it.
    pub fn bytes_below(&self, top: FileId) -> u64 {
        let (mut left, mut bytes) = (vec![top], 0u64);
        while let Some(file) = left.pop() {
            let known = self.quotas.accounts.get(&file).map(|account| account.total);
            bytes = bytes.saturating_add(known.unwrap_or_else(|| self.footprint(file).bytes()));
            if known.is_none() {
                self.push_children(file, &mut left);
            }
        }
        bytes
    }

    /// Changes whenever a directory with a quota gets space back.
    pub fn quota_releases(&self) -> u64 {
        self.quotas.releases
    }

    /// The directory of a file; for an entry of the trash, the one that it was removed from.
    fn counted_in(&self, file: FileId) -> Option<FileId> {
        let parent = Some(self.data.inodes.get(file)?.parent).filter(|parent| *parent != FileId(0));
        parent.or_else(|| Some(self.data.trash.records.get(&file)?.directory))
    }

    pub(super) fn counted_upwards(&self, file: FileId) -> impl Iterator<Item = FileId> {
        std::iter::successors(Some(file), |at| self.counted_in(*at))
    }

    fn push_children(&self, file: FileId, list: &mut Vec<FileId>) {
        if self.data.inodes.get(file).is_some_and(|inode| matches!(inode.body, Body::Directory { .. })) {
            list.extend(self.entries(file, "").map(|(_, child)| child));
            list.extend(self.data.trash.files_removed_from(file));
        }
    }

    /// A directory has a quota from now on, or none.
    pub(super) fn keep_account(&mut self, directory: FileId, has_quota: bool) {
        if self.quotas.accounts.contains_key(&directory) == has_quota {
            return;
        }
        let mut outdated = std::mem::take(&mut self.quotas.outdated);
        if has_quota {
            self.quotas.accounts.insert(directory, Account::default());
            self.data.inodes.note_touches(true);
        } else {
            self.quotas.accounts.remove(&directory);
            // Files that were removed while open are in no directory.
            outdated.extend(self.data.sessions.values().flat_map(|session| session.files.iter().copied()));
            outdated.extend(self.data.holders.keys().copied());
        }
        self.push_children(directory, &mut outdated);
        (self.quotas.outdated, self.quotas.are_rearranged) = (outdated, true);
    }

    /// After a snapshot was read.
    pub(super) fn open_accounts(&mut self) {
        let directories: Vec<FileId> = self.files_with_property(QUOTA).map(|(file, _)| file).collect();
        directories.into_iter().for_each(|directory| self.keep_account(directory, true));
        self.update_accounts();
    }

    /// After each command.
    pub(super) fn update_accounts(&mut self) {
        if self.quotas.accounts.is_empty() {
            if self.quotas.are_rearranged {
                self.quotas = Quotas { releases: self.quotas.releases + 1, ..Quotas::default() };
                self.data.inodes.note_touches(false);
            }
            return;
        }
        self.quotas.outdated.extend(self.data.inodes.take_touched());
        while let Some(file) = self.quotas.outdated.pop() {
            self.recharge(file);
        }
        self.quotas.outdated.shrink_to(1024);
        if std::mem::take(&mut self.quotas.are_rearranged) {
            self.add_up_accounts();
        }
    }

    fn recharge(&mut self, file: FileId) {
        let Quotas { accounts, charges, .. } = &self.quotas;
        let (old, inode) = (charges.get(file).copied(), self.data.inodes.get(file));
        let new = inode.filter(|_| !self.is_frozen(file)).and_then(|inode| {
            let directory = match self.counted_in(file) {
                None => old?.directory,
                Some(parent) if accounts.contains_key(&parent) => parent,
                Some(parent) => charges.get(parent)?.directory,
            };
            accounts
                .contains_key(&directory)
                .then(|| Charge { directory, bytes: Footprint::of(inode).bytes() })
        });
        if inode.is_none() {
            self.keep_account(file, false);
        }
        if old == new {
            return;
        }
        match new {
            Some(new) => self.quotas.charges.insert(file, new),
            None => self.quotas.charges.remove(file),
        };
        let has_moved = old.map(|old| old.directory) != new.map(|new| new.directory);
        if has_moved && self.quotas.accounts.contains_key(&file) {
            self.quotas.are_rearranged = true;
        } else if has_moved {
            let mut outdated = std::mem::take(&mut self.quotas.outdated);
            self.push_children(file, &mut outdated);
            self.quotas.outdated = outdated;
        }
        let [old_bytes, new_bytes] = [old, new].map(|charge| charge.map_or(0, |charge| charge.bytes));
        self.quotas.releases += u64::from(old_bytes > if has_moved { 0 } else { new_bytes });
        for (charge, change) in [(old, old_bytes.wrapping_neg()), (new, new_bytes)] {
            if let Some(Charge { directory, .. }) = charge.filter(|_| change != 0)
                && let Some(account) = self.quotas.accounts.get_mut(&directory)
            {
                account.own = account.own.wrapping_add(change);
                self.add_to_totals(directory, change);
            }
        }
    }

    /// `change` is in two's complement.
    fn add_to_totals(&mut self, directory: FileId, change: u64) {
        let mut accounts = std::mem::take(&mut self.quotas.accounts);
        for above in self.counted_upwards(directory) {
            accounts.entry(above).and_modify(|account| account.total = account.total.wrapping_add(change));
        }
        self.quotas.accounts = accounts;
    }

    fn add_up_accounts(&mut self) {
        self.quotas.releases += 1;
        let own: Vec<(FileId, u64)> =
            self.quotas.accounts.iter().map(|(at, account)| (*at, account.own)).collect();
        self.quotas.accounts.values_mut().for_each(|account| account.total = 0);
        own.into_iter().for_each(|(directory, bytes)| self.add_to_totals(directory, bytes));
    }
}
