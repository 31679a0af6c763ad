//! The audit log: the newest changes that somebody has asked for (docs/admin-guide/audit.md).
//!
//! The master puts an [`Author`] into the log entry of a request (`server/authors.rs`). Each server describes the entry's
//! [`changes`] before it applies it, and records those that have taken effect. So a change and its record are durable
//! together, and the old values are exact.
//!
//! The event log can't serve: its messages are released without an author or a path, and it drops the oldest whoever floods it.
//!
//! Invariants:
//! - what an entry records is part of its meaning, so the texts and the constants here never change after their release;
//! - the newest record is never dropped, so no number is given twice.

mod change;
mod changes;
mod search;
#[cfg(test)]
mod tests;

pub(super) use changes::changes_of;
pub use changes::may_be_recorded;
pub use search::search as search_audit;

use super::format::{Block, FEW_ROWS, Order, Sections, of_map};
use super::verify::{Report, require};
use base::cow::{CowMap, CowSet};
use change::{ATTACH, CREATE_SNAPSHOT, Change, DELETE, DELETE_SNAPSHOT, DETACH, PURGE, ROLLBACK};
use rkyv::{Archive, Deserialize, Serialize};
use smol_str::{SmolStr, format_smolstr};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;
use wire::mds_api::{AuditAuthor, AuditEntry};
use wire::{FileId, ROOT};

/// About the memory that a record and its rows in the indexes take without their texts.
const RECORD_BYTES: u64 = 960;
/// The same for each file of a lineage.
const LINEAGE_BYTES: u64 = 48;
/// A share that holds more than this part of the log loses its records first.
const FAIR_PARTS: u64 = 8;
/// The most records that a new one drops, so that a smaller `mds.audit.size` takes effect gradually.
const MAX_DROPPED: usize = 128;
/// The shares of a record: its author's in its third, second and first directory from the root, and in all.
const SHARE_DEPTHS: [u8; 4] = [3, 2, 1, 0];
/// These actions have shares of their own, so that other changes of their author do not displace them.
const LOSSES: [&str; 3] = [DELETE, PURGE, ROLLBACK];
/// So have these, which come with each night's backups and each start of a guest. Their widest share is that of all authors,
/// because many hosts can fill the log together.
const ROUTINE: [&str; 4] = [ATTACH, DETACH, CREATE_SNAPSHOT, DELETE_SNAPSHOT];

/// Who has asked for a log entry.
#[derive(Clone, PartialEq, Eq, Debug, Default, Archive, Serialize, Deserialize)]
pub struct Author {
    pub shown: AuditAuthor,
    /// The directory that it sees as the root. `None` for an administrator.
    pub root: Option<FileId>,
    /// As in [`wire::mds_api::AuditCaller`].
    pub is_mount: bool,
}

#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub(in crate::state) struct Record {
    pub entry: AuditEntry,
    /// As in [`Author`].
    pub authors_root: Option<FileId>,
    /// The files that the entry's path and target have led through, from the root down. A later directory of the same name is not among them.
    pub lineages: [Vec<FileId>; 2],
    /// The change affects what lies below its paths too.
    pub is_recursive: bool,
}

impl Record {
    /// The root is the empty path.
    fn paths(&self) -> [Option<&str>; 2] {
        [&self.entry.path, &self.entry.target].map(|path| Some(path.as_ref()?.trim_end_matches('/')))
    }

    /// Each file of a lineage with the path that it has had. `nth`: 0 for the entry's path, and 1 for its target.
    fn files(&self, nth: usize) -> impl Iterator<Item = (FileId, &str)> {
        let path = self.paths()[nth].unwrap_or_default();
        let ends = path.match_indices('/').map(|(at, _)| at).chain([path.len()]);
        self.lineages[nth].iter().zip(ends).map(move |(file, end)| (*file, &path[..end]))
    }

    /// What the entry's path or target goes on with after a file, if it has led through that.
    fn path_below(&self, nth: usize, file: FileId) -> Option<&str> {
        let path = self.paths()[nth]?;
        match file {
            ROOT => Some(path),
            _ => self.files(nth).find(|(of, _)| *of == file).map(|(_, above)| &path[above.len()..]),
        }
    }

    fn rows_by_path(&self) -> impl Iterator<Item = PathRow> {
        self.paths().into_iter().flatten().map(|path| (path.into(), self.is_recursive, self.entry.number))
    }

    fn rows_by_file(&self) -> impl Iterator<Item = FileRow> {
        let files = self.files(0).chain(self.files(1)).filter(|(file, _)| *file != ROOT);
        files.map(|(file, path)| {
            (file, BuildHasherDefault::<DefaultHasher>::new().hash_one(path), self.entry.number)
        })
    }

    fn bytes(&self) -> u64 {
        let AuditEntry { author, name, old, new, .. } = &self.entry;
        let texts =
            [name, old, new].into_iter().flatten().chain([&author.host, &author.user, &author.program]);
        // The index has each path once more.
        let paths: usize = self.paths().into_iter().flatten().map(|path| 2 * path.len()).sum();
        let files: usize = self.lineages.iter().map(Vec::len).sum();
        RECORD_BYTES + LINEAGE_BYTES * files as u64 + (texts.map(String::len).sum::<usize>() + paths) as u64
    }

    /// The shares of a tenant cover all its directories. Those of others are divided by directory, because a panel, a driver
    /// or a mount acts for many tenants.
    fn shares(&self) -> [Share; SHARE_DEPTHS.len()] {
        let action = self.entry.action.as_str();
        let is_routine = ROUTINE.contains(&action);
        let kind = if is_routine {
            "routine"
        } else if LOSSES.contains(&action) {
            "loss"
        } else {
            "other"
        };
        let tenant = self.authors_root.filter(|root| *root != ROOT);
        let who = match (tenant, &self.entry.author) {
            (Some(root), _) => format!("tenant {root}"),
            (_, AuditAuthor { token: Some(token), .. }) => format!("token {token}"),
            (_, AuditAuthor { node: Some(node), .. }) => format!("node {node}"),
            (_, AuditAuthor { address, .. }) => {
                address.map(|address| address.to_string()).unwrap_or_default()
            }
        };
        let [path, target] = self.paths();
        let directory = target.or(path).map_or("cluster", |path| path.rsplit_once('/').unwrap_or_default().0);
        let name = |depth: u8| match depth {
            0 if is_routine => kind.into(),
            _ if depth == 0 || tenant.is_some() => format_smolstr!("{kind} {who}"),
            _ => {
                let end =
                    directory.match_indices('/').nth(depth.into()).map_or(directory.len(), |(at, _)| at);
                format_smolstr!("{kind} {who} {}", &directory[..end])
            }
        };
        SHARE_DEPTHS.map(|depth| (depth, name(depth)))
    }
}

/// Its depth and its name.
type Share = (u8, SmolStr);
/// A path, whether the record affects what lies below that, and the record's number.
type PathRow = (SmolStr, bool, u64);
/// A file, a hash of the path that it has had, and the record's number. The hash keeps the rows of a deep path short.
type FileRow = (FileId, u64, u64);

#[derive(Clone, Default)]
pub struct AuditLog {
    records: CowMap<u64, Arc<Record>>,
    // The rest is derived.
    bytes: u64,
    by_path: CowSet<PathRow>,
    by_file: CowSet<FileRow>,
    by_share: CowSet<(Share, u64)>,
    bytes_of_share: CowMap<Share, u64>,
    /// The depth, bytes and name of each share.
    shares_by_bytes: CowSet<(u8, u64, SmolStr)>,
}

impl AuditLog {
    /// The number of the newest record; 0 without any.
    fn last(&self) -> u64 {
        self.records.get_max().map_or(0, |(number, _)| *number)
    }

    /// Whether a record is about this file, or about one below it.
    fn mentions(&self, file: FileId) -> bool {
        self.by_file.get_next(&(file, 0, 0)).is_some_and(|(of, ..)| *of == file)
    }

    pub(super) fn push(&mut self, time_ms: u64, author: &Author, change: Change, max_bytes: u64) {
        let number = self.last() + 1;
        self.insert(change.into_record(number, time_ms, author));
        for _ in 0..MAX_DROPPED {
            if self.bytes <= max_bytes {
                break;
            }
            let dropped = self.next_to_drop(max_bytes);
            assert!(dropped != number, "one record is larger than a share of {max_bytes} bytes");
            self.remove(dropped);
        }
    }

    /// The oldest record of the largest share, if that is more than fair; otherwise the oldest of all. Narrow shares come
    /// first, so that a flood in one directory spares what the same author has done elsewhere.
    fn next_to_drop(&self, max_bytes: u64) -> u64 {
        let of_flood = SHARE_DEPTHS.into_iter().find_map(|depth| {
            let (_, bytes, name) = self.shares_by_bytes.get_prev(&(depth, u64::MAX, SmolStr::default()))?;
            let (_, oldest) = self.by_share.get_next(&((depth, name.clone()), 0))?;
            (*bytes > max_bytes / FAIR_PARTS).then_some(*oldest)
        });
        of_flood.unwrap_or_else(|| self.records.get_min().expect("a log that is too large has records").0)
    }

    fn insert(&mut self, record: Record) {
        let number = record.entry.number;
        let bytes = record.bytes();
        self.by_path.extend(record.rows_by_path());
        self.by_file.extend(record.rows_by_file());
        for share in record.shares() {
            // The rows of a share have one copy of its name.
            let share = self.bytes_of_share.get_key_value(&share).map_or(share, |(known, _)| known.clone());
            self.resize_share(&share, |held| held + bytes);
            self.by_share.insert((share, number));
        }
        self.bytes += bytes;
        self.records.insert(number, Arc::new(record));
    }

    fn remove(&mut self, number: u64) {
        let record = self.records.remove(&number).expect("the indexes name only records that exist");
        let bytes = record.bytes();
        record.rows_by_path().for_each(|row| _ = self.by_path.remove(&row));
        record.rows_by_file().for_each(|row| _ = self.by_file.remove(&row));
        for share in record.shares() {
            self.resize_share(&share, |held| held - bytes);
            self.by_share.remove(&(share, number));
        }
        self.bytes -= bytes;
    }

    fn resize_share(&mut self, share: &Share, resize: impl Fn(u64) -> u64) {
        let (depth, name) = share;
        let held = self.bytes_of_share.remove(share).unwrap_or(0);
        self.shares_by_bytes.remove(&(*depth, held, name.clone()));
        let bytes = resize(held);
        if bytes > 0 {
            self.bytes_of_share.insert(share.clone(), bytes);
            self.shares_by_bytes.insert((*depth, bytes, name.clone()));
        }
    }

    pub(super) fn load(&mut self, records: Vec<Record>) {
        records.into_iter().for_each(|record| self.insert(record));
    }

    pub(super) fn write(&self, sections: &mut Sections) {
        let records = self.records.clone();
        sections
            .add(Order::Audit, of_map(records, FEW_ROWS, |_, record| Record::clone(record), Block::Audit));
    }

    pub(super) fn verify(&self, report: &mut Report) {
        let mut rebuilt = AuditLog::default();
        self.records.values().for_each(|record| rebuilt.insert(Record::clone(record)));
        let is_same = self.bytes == rebuilt.bytes
            && self.by_path == rebuilt.by_path
            && self.by_file == rebuilt.by_file
            && self.by_share == rebuilt.by_share
            && self.bytes_of_share == rebuilt.bytes_of_share
            && self.shares_by_bytes == rebuilt.shares_by_bytes;
        require!(
            report,
            is_same,
            "the indexes of the audit log follow from its records",
            "{} bytes",
            self.bytes
        );
    }
}
