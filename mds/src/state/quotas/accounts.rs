//! The charge of each inode, and the sums for the directories with a quota.

use crate::state::namespace::Namespace;
use crate::state::table::Table;
use crate::state::verify::{ROW_HAS_FILE, Report, require};
use shards::numbers::ByNumber;
use std::collections::BTreeMap;
use wire::FileId;
use wire::property::QUOTA;

#[derive(Clone, Default)]
pub(super) struct Accounts {
    accounts: ByNumber<FileId, Account>,
    open: usize,
    charges: Table<FileId, Charge>,
    /// Accounts have come, gone or moved, so the totals are wrong.
    are_rearranged: bool,
    /// Grows whenever a directory gets space back.
    releases: u64,
}

impl Accounts {
    pub fn is_any_open(&self) -> bool {
        self.open > 0
    }

    pub fn releases(&self) -> u64 {
        self.releases
    }

    /// `None` unless the directory has a quota.
    pub fn total(&self, directory: FileId) -> Option<Sums> {
        self.accounts.get(&directory).filter(|account| account.is_open).map(|account| account.total)
    }

    pub fn charge_of(&self, file: FileId) -> Option<Charge> {
        self.charges.get(file).copied()
    }

    pub fn verify(&self, namespace: &Namespace, report: &mut Report) {
        let mut rebuilt = Accounts::default();
        for (directory, _) in namespace.properties().files_with(QUOTA) {
            rebuilt.set_open(directory, true);
        }
        for (file, charge) in self.charges.iter() {
            require!(report, namespace.contains(file), ROW_HAS_FILE, "file {file} in the charges");
            rebuilt.set_charge(file, Some(*charge), namespace);
        }
        report.compare(
            "a quota's account is the sum of the charges below it",
            self.totals(),
            rebuilt.totals(),
        );
    }

    fn totals(&self) -> BTreeMap<FileId, Sums> {
        self.accounts.keys().filter_map(|directory| Some((*directory, self.total(*directory)?))).collect()
    }

    pub fn charged_to(&self, file: FileId) -> Option<FileId> {
        self.charges.get(file).map(|charge| charge.directory)
    }

    /// The account for what lies in a directory, or for the data and the snapshots of a file.
    pub fn account_within(&self, file: FileId) -> Option<FileId> {
        self.total(file).map(|_| file).or_else(|| self.charged_to(file))
    }

    /// Returns whether that is a change.
    pub fn set_open(&mut self, directory: FileId, is_open: bool) -> bool {
        if self.total(directory).is_some() == is_open {
            return false;
        }
        self.accounts.entry(directory).or_default().is_open = is_open;
        self.open = if is_open { self.open + 1 } else { self.open - 1 };
        self.are_rearranged = true;
        true
    }

    /// Forgets all charges once the last quota is gone. Returns whether there was anything to forget.
    pub fn clear(&mut self) -> bool {
        assert_eq!(self.open, 0, "accounts are cleared while one is open");
        let had_accounts = !self.accounts.is_empty();
        if had_accounts {
            *self = Accounts { releases: self.releases + 1, ..Accounts::default() };
        }
        had_accounts
    }

    /// Returns whether what lies below the file belongs to another account now.
    pub fn set_charge(&mut self, file: FileId, new: Option<Charge>, namespace: &Namespace) -> bool {
        let old = self.charges.get(file).copied();
        if old == new {
            return false;
        }
        match new {
            Some(new) => self.charges.insert(file, new),
            None => self.charges.remove(file),
        };
        let has_moved = old.map(|old| old.directory) != new.map(|new| new.directory);
        let [old_sums, new_sums] = [old, new].map(|charge| charge.map(Charge::sums).unwrap_or_default());
        self.releases += u64::from(old_sums.all > if has_moved { 0 } else { new_sums.all });
        for (charge, change) in [(old, old_sums.negated()), (new, new_sums)] {
            if let Some(Charge { directory, .. }) = charge.filter(|_| change.all != 0)
                && let Some(account) = self.accounts.get_mut(&directory)
            {
                account.own.add(change);
                self.add_to_totals(directory, change, namespace);
            }
        }
        // Charges in the backlog may name a closed account, which moves with its directory too.
        self.are_rearranged |= has_moved && self.accounts.contains_key(&file);
        has_moved && self.total(file).is_none()
    }

    /// Makes the totals right. `is_complete`: there is no backlog.
    pub fn settle(&mut self, is_complete: bool, namespace: &Namespace) {
        if is_complete && self.accounts.len() > self.open {
            self.accounts.retain(|_, account| account.is_open);
            self.are_rearranged = true;
        }
        if std::mem::take(&mut self.are_rearranged) {
            self.releases += 1;
            let own: Vec<(FileId, Sums)> =
                self.accounts.iter().map(|(at, account)| (*at, account.own)).collect();
            self.accounts.values_mut().for_each(|account| account.total = Sums::default());
            own.into_iter().for_each(|(directory, bytes)| self.add_to_totals(directory, bytes, namespace));
        }
    }

    fn add_to_totals(&mut self, directory: FileId, change: Sums, namespace: &Namespace) {
        for above in namespace.counted_upwards(directory) {
            self.accounts.entry(above).and_modify(|account| account.total.add(change));
        }
    }

    /// A directory above an account may have moved while the backlog has not come to that account yet.
    pub fn rearrange(&mut self) {
        self.are_rearranged = true;
    }
}

#[derive(Clone, Copy, Default)]
struct Account {
    /// False once its quota is gone. It stays while charges in the backlog name it, as the quota may come back.
    is_open: bool,
    own: Sums,
    total: Sums,
}

/// Bytes, or a change of them in two's complement.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Sums {
    pub all: u64,
    /// Without what only snapshots hold.
    pub live: u64,
}

impl Sums {
    fn add(&mut self, change: Sums) {
        *self = Sums { all: self.all.wrapping_add(change.all), live: self.live.wrapping_add(change.live) };
    }

    fn negated(self) -> Sums {
        Sums { all: self.all.wrapping_neg(), live: self.live.wrapping_neg() }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Charge {
    pub directory: FileId,
    pub bytes: u64,
    pub is_live: bool,
}

impl Charge {
    fn sums(self) -> Sums {
        Sums { all: self.bytes, live: if self.is_live { self.bytes } else { 0 } }
    }
}
