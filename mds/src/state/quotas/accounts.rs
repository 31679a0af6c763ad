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
    /// Accounts that were closed since the last backlog ended.
    closed: Vec<FileId>,
    /// Counts the calls of [`Accounts::settle`].
    round: u64,
    charges: Table<FileId, Charge>,
    /// Accounts have come, gone or moved, so the totals are wrong.
    are_rearranged: bool,
    /// Grows whenever a directory gets space back.
    releases: u64,
    /// Grows whenever an account gets a charge of [`ChargeKind::Kept`] or [`ChargeKind::KeptOfSnapshot`].
    kept_additions: u64,
}

impl Accounts {
    pub fn is_any_open(&self) -> bool {
        self.open > 0
    }

    pub fn releases(&self) -> u64 {
        self.releases
    }

    pub fn kept_additions(&self) -> u64 {
        self.kept_additions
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
            rebuilt.set_open(directory, true, namespace);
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
    pub fn set_open(&mut self, directory: FileId, is_open: bool, namespace: &Namespace) -> bool {
        if self.total(directory).is_some() == is_open {
            return false;
        }
        self.accounts.entry(directory).or_default().is_open = is_open;
        self.open = if is_open { self.open + 1 } else { self.open - 1 };
        match is_open {
            // The new total lacks the accounts below it, of which a guest's directory has none.
            true => self.are_rearranged |= may_have_directories(namespace, directory),
            false => self.closed.push(directory),
        }
        self.releases += 1;
        true
    }

    /// Whether a charge names the account.
    pub fn is_named(&self, directory: FileId) -> bool {
        self.accounts.get(&directory).is_some_and(|account| account.charges > 0)
    }

    /// Forgets all charges once the last quota is gone. Returns whether there was anything to forget.
    pub fn clear(&mut self) -> bool {
        assert_eq!(self.open, 0, "accounts are cleared while one is open");
        let had_accounts = !self.accounts.is_empty();
        if had_accounts {
            let (releases, kept_additions) = (self.releases + 1, self.kept_additions);
            *self = Accounts { releases, kept_additions, ..Accounts::default() };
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
        for (charge, change) in [(old, -1), (new, 1)] {
            if let Some(account) = charge.and_then(|charge| self.accounts.get_mut(&charge.directory)) {
                account.charges = account.charges.saturating_add_signed(change);
            }
        }
        let [old_sums, new_sums] = [old, new].map(|charge| charge.map(Charge::sums).unwrap_or_default());
        self.releases += u64::from(old_sums.all > if has_moved { 0 } else { new_sums.all });
        self.kept_additions += u64::from(new_sums.kept > 0 || new_sums.kept_of_snapshots > 0);
        for (charge, change) in [(old, old_sums.negated()), (new, new_sums)] {
            if let Some(Charge { directory, .. }) = charge.filter(|_| !change.is_zero())
                && let Some(account) = self.accounts.get_mut(&directory)
            {
                account.own.add(change);
                self.add_to_totals(directory, change, namespace);
            }
        }
        // Charges in the backlog may name a closed account, which moves with its directory too.
        // An account that was empty before this command leaves no wrong total behind.
        let has_bytes =
            |account: &Account| !account.total.is_zero() || account.changed_in == Some(self.round);
        self.are_rearranged |= has_moved && self.accounts.get(&file).is_some_and(has_bytes);
        has_moved && self.total(file).is_none()
    }

    /// Makes the totals right. `is_complete`: there is no backlog.
    pub fn settle(&mut self, is_complete: bool, namespace: &Namespace) {
        while is_complete && let Some(directory) = self.closed.pop() {
            if self.total(directory).is_none() {
                self.are_rearranged |=
                    self.accounts.remove(&directory).is_some_and(|gone| !gone.own.is_zero());
            }
        }
        if std::mem::take(&mut self.are_rearranged) {
            self.releases += 1;
            let own: Vec<(FileId, Sums)> =
                self.accounts.iter().map(|(at, account)| (*at, account.own)).collect();
            self.accounts.values_mut().for_each(|account| account.total = Sums::default());
            own.into_iter().for_each(|(directory, bytes)| self.add_to_totals(directory, bytes, namespace));
        }
        self.round += 1;
    }

    fn add_to_totals(&mut self, directory: FileId, change: Sums, namespace: &Namespace) {
        for above in namespace.counted_upwards(directory) {
            if let Some(account) = self.accounts.get_mut(&above) {
                account.total.add(change);
                account.changed_in = Some(self.round);
            }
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
    /// How many charges name it.
    charges: u64,
    /// The last round in which `total` has changed.
    changed_in: Option<u64>,
}

fn may_have_directories(namespace: &Namespace, directory: FileId) -> bool {
    namespace.attr(directory).is_ok_and(|attr| attr.links > 2)
        || namespace.trash().files_removed_from(directory, FileId(0)).next().is_some()
}

/// Bytes, or a change of them in two's complement.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Sums {
    pub all: u64,
    /// Without what only snapshots hold.
    pub live: u64,
    /// What the trash keeps outside the quota. It is no part of `all`.
    pub kept: u64,
    /// The same for the volumes from deleted snapshots. It is no part of `kept` either.
    pub kept_of_snapshots: u64,
}

impl Sums {
    fn is_zero(self) -> bool {
        self == Sums::default()
    }

    fn add(&mut self, change: Sums) {
        *self = Sums {
            all: self.all.wrapping_add(change.all),
            live: self.live.wrapping_add(change.live),
            kept: self.kept.wrapping_add(change.kept),
            kept_of_snapshots: self.kept_of_snapshots.wrapping_add(change.kept_of_snapshots),
        };
    }

    fn negated(self) -> Sums {
        Sums {
            all: self.all.wrapping_neg(),
            live: self.live.wrapping_neg(),
            kept: self.kept.wrapping_neg(),
            kept_of_snapshots: self.kept_of_snapshots.wrapping_neg(),
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Charge {
    pub directory: FileId,
    pub bytes: u64,
    pub kind: ChargeKind,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ChargeKind {
    Live,
    Frozen,
    Kept,
    KeptOfSnapshot,
}

impl Charge {
    fn sums(self) -> Sums {
        match self.kind {
            ChargeKind::Live => Sums { all: self.bytes, live: self.bytes, ..Sums::default() },
            ChargeKind::Frozen => Sums { all: self.bytes, ..Sums::default() },
            ChargeKind::Kept => Sums { kept: self.bytes, ..Sums::default() },
            ChargeKind::KeptOfSnapshot => Sums { kept_of_snapshots: self.bytes, ..Sums::default() },
        }
    }
}
