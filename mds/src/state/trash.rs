//! The trash (docs/admin-guide/trash.md). An entry is an inode without a name, like a file that was removed while open,
//! which a record here keeps in existence. The record names the directory that it was removed from, so its path follows
//! renames, and the rights of that directory cover it.
//!
//! Invariants:
//! - each record has its inode;
//! - a removed directory stays longer than all that was removed from it, whatever its own property says;
//! - `by_expiry`, `by_directory` and `used_bytes` follow from `records`.

use super::State;
use super::answer::{Effect, Refusal, refuse};
use base::cow::{CowMap, CowSet};
use rkyv::{Archive, Deserialize, Serialize};
use shards::numbers::ByNumber;
use wire::mds_api::{
    FileKind, LOST_DIRECTORY, MAX_TRASH_BATCH, MdsReply, TrashEntry, TrashPage, TrashRequest, TrashTotals,
    lies_below,
};
use wire::property::TRASH;
use wire::{FileId, ROOT, Status};

/// Records that one log entry expires or one page looks at, and the bytes at which either ends sooner.
const AT_ONCE: usize = 2048;
const EXPIRED_BYTES: u64 = 1 << 40;
const PAGE_BYTES: usize = 1 << 20;

#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub enum TrashOp {
    /// Each entry with its new directory and name.
    Restore(Vec<(FileId, FileId, String)>),
    Purge(Vec<FileId>),
    /// Deletes some of the entries that expire up to this time, the earliest first.
    Expire {
        until_ms: u64,
    },
}

impl TrashOp {
    pub(super) fn from_request(request: TrashRequest) -> Option<TrashOp> {
        match request {
            TrashRequest::Restore(entries) => {
                Some(TrashOp::Restore(entries.into_iter().map(|e| (e.file, e.directory, e.name)).collect()))
            }
            TrashRequest::Purge(files) => Some(TrashOp::Purge(files)),
            TrashRequest::Totals | TrashRequest::List { .. } => None,
        }
    }
}

#[derive(Clone, PartialEq, Debug, Archive, Serialize, Deserialize)]
pub(super) struct Trashed {
    pub directory: FileId,
    pub name: String,
    pub removed_ms: u64,
    pub expires_ms: u64,
    pub used_bytes: u64,
}

#[derive(Clone, Default)]
pub(super) struct Trash {
    pub records: CowMap<FileId, Trashed>,
    by_expiry: CowSet<(u64, FileId)>,
    /// By the number of the directory.
    by_directory: CowSet<(u64, FileId)>,
    used_bytes: u64,
}

impl Trash {
    pub fn insert(&mut self, file: FileId, record: Trashed) {
        self.remove(file);
        self.by_expiry.insert((record.expires_ms, file));
        self.by_directory.insert((record.directory.0, file));
        self.used_bytes = self.used_bytes.wrapping_add(record.used_bytes);
        self.records.insert(file, record);
    }

    fn remove(&mut self, file: FileId) -> Option<Trashed> {
        let record = self.records.remove(&file)?;
        self.by_expiry.remove(&(record.expires_ms, file));
        self.by_directory.remove(&(record.directory.0, file));
        self.used_bytes = self.used_bytes.wrapping_sub(record.used_bytes);
        Some(record)
    }

    /// Those with ids above `after`, in order.
    pub fn files_removed_from(&self, directory: FileId, after: FileId) -> impl Iterator<Item = FileId> {
        let rows =
            self.by_directory.range((directory.0, FileId(after.0 + 1))..=(directory.0, FileId(u64::MAX)));
        rows.map(|(_, file)| *file)
    }

    fn removed_from(&self, directory: FileId) -> impl Iterator<Item = &Trashed> {
        let rows = self.by_directory.range((directory.0, FileId(0))..=(directory.0, FileId(u64::MAX)));
        rows.map(|(_, file)| &self.records[file])
    }
}

impl State {
    /// A name is about to be removed or replaced: keeps its file if that is the last name, and the trash is on there.
    pub(super) fn keep_in_trash(&mut self, file: FileId, directory: FileId, name: &str, now_ns: i64) {
        let removed_ms = u64::try_from(now_ns / 1_000_000).unwrap_or(0);
        let kept_s = self.property_number(file, TRASH).filter(|seconds| *seconds > 0);
        let own = kept_s.map(|seconds| removed_ms.saturating_add(seconds.saturating_mul(1000)));
        let below =
            self.data.trash.removed_from(file).map(|record| record.expires_ms.saturating_add(1)).max();
        let Some(expires_ms) = own.max(below) else { return };
        if let Ok(attr) = self.attr(file)
            && (attr.links <= 1 || attr.kind == FileKind::Directory)
        {
            let (name, used_bytes) = (name.to_string(), attr.allocated_bytes);
            self.data.trash.insert(file, Trashed { directory, name, removed_ms, expires_ms, used_bytes });
        }
    }

    pub(super) fn is_in_trash(&self, file: FileId) -> bool {
        self.data.trash.records.contains_key(&file)
    }

    /// For an entry of the trash: the nearest directory above it that is not.
    pub(super) fn trash_anchor(&self, file: FileId) -> Option<FileId> {
        let above = |at: &FileId| self.data.trash.records.get(at).map(|record| record.directory);
        std::iter::successors(above(&file), above).last()
    }

    /// Whether [`TrashOp::Expire`] has something to do.
    pub fn has_expired_trash(&self, now_ms: u64) -> bool {
        self.data.trash.by_expiry.get_min().is_some_and(|(expires_ms, _)| *expires_ms <= now_ms)
    }

    pub(super) fn trash_op(
        &mut self,
        now_ms: u64,
        op: &TrashOp,
        effects: &mut Vec<Effect>,
    ) -> Result<MdsReply, Refusal> {
        let too_many =
            || refuse(Status::InvalidArgument, format!("at most {MAX_TRASH_BATCH} entries at once"));
        match op {
            TrashOp::Restore(entries) if entries.len() > MAX_TRASH_BATCH => return too_many(),
            TrashOp::Purge(files) if files.len() > MAX_TRASH_BATCH => return too_many(),
            TrashOp::Restore(entries) => {
                let now = (now_ms as i64).saturating_mul(1_000_000);
                for (file, directory, name) in entries {
                    self.restore_entry(*file, *directory, name, now, effects)?;
                }
            }
            TrashOp::Purge(files) => {
                for file in files {
                    if self.data.trash.removed_from(*file).next().is_none() {
                        self.purge(*file, effects);
                    }
                }
            }
            TrashOp::Expire { until_ms } => {
                let (mut count, mut bytes) = (0, 0u64);
                while let Some(&(expires_ms, file)) = self.data.trash.by_expiry.get_min()
                    && expires_ms <= *until_ms
                    && count < AT_ONCE
                    && bytes < EXPIRED_BYTES
                {
                    (count, bytes) = (count + 1, bytes.saturating_add(self.purge(file, effects)));
                }
            }
        }
        Ok(MdsReply::Done)
    }

    /// Returns the bytes that the entry has used.
    fn purge(&mut self, file: FileId, effects: &mut Vec<Effect>) -> u64 {
        let Some(record) = self.data.trash.remove(file) else { return 0 };
        self.drop_if_unused(file, effects);
        record.used_bytes
    }

    fn restore_entry(
        &mut self,
        file: FileId,
        directory: FileId,
        name: &str,
        now: i64,
        effects: &mut Vec<Effect>,
    ) -> Result<(), Refusal> {
        self.check_new_name(name)?;
        self.check_not_immutable(directory)?;
        match self.entry(directory, name)? {
            // Commands have no session that would remember the answer to a repeated request.
            Some(there) if there == file => return Ok(()),
            Some(_) => return refuse(Status::Exists, format!("'{name}' exists by now")),
            None => self.check_directory(directory)?,
        }
        if !self.is_in_trash(file) || self.inode(file)?.is_named(file) {
            return refuse(Status::NotFound, format!("'{name}' is no longer in the trash"));
        }
        self.data.trash.remove(file);
        let is_directory = self.inode(file)?.kind() == FileKind::Directory;
        self.enter(directory, name, Some(file), is_directory, now);
        let inode = self.inode_mut(file)?;
        inode.parent = directory;
        inode.changed(now);
        // Without a name the file was within reach of all who had it open.
        self.confine_leases_of(file, effects);
        Ok(())
    }

    /// Answers the requests that change nothing.
    pub(super) fn trash_query(&self, request: &TrashRequest) -> Result<MdsReply, Refusal> {
        let Trash { records, used_bytes, .. } = &self.data.trash;
        let mut page = TrashPage::default();
        match request {
            TrashRequest::Totals => {
                page.totals = TrashTotals { files: records.len() as u64, used_bytes: *used_bytes };
            }
            TrashRequest::List { root, path: top, after } => {
                let (mut paths, mut bytes) = (ByNumber::default(), 0);
                paths.insert(*root, Some(String::new()));
                for (count, (file, record)) in records.range(FileId(after.0.saturating_add(1))..).enumerate()
                {
                    if count == AT_ONCE || bytes > PAGE_BYTES {
                        page.next = Some(FileId(file.0 - 1));
                        break;
                    }
                    let Some(above) = self.trash_path(record.directory, *root, &mut paths) else { continue };
                    let path = format!("{above}/{}", record.name);
                    if lies_below(&path, top) || lies_below(top, &path) {
                        bytes += path.len();
                        let (attr, &Trashed { directory, removed_ms, expires_ms, used_bytes, .. }) =
                            (self.attr(*file)?, record);
                        page.entries.push(TrashEntry {
                            file: *file,
                            directory,
                            path,
                            kind: attr.kind,
                            size_bytes: attr.size_bytes,
                            used_bytes,
                            removed_ms,
                            expires_ms,
                        });
                    }
                }
            }
            TrashRequest::Restore(_) | TrashRequest::Purge(_) => {
                return refuse(Status::BadRequest, "not a query");
            }
        }
        Ok(MdsReply::Trash(Box::new(page)))
    }

    /// The path from `root` of a directory that may be in the trash; `None` if it lies elsewhere. `known` has the results
    /// so far, since finding a name takes a search of its directory.
    fn trash_path(
        &self,
        directory: FileId,
        root: FileId,
        known: &mut ByNumber<FileId, Option<String>>,
    ) -> Option<String> {
        let (mut at, mut below) = (directory, Vec::new());
        let mut path = loop {
            if let Some(path) = known.get(&at) {
                break path.clone();
            }
            let parent =
                self.data.inodes.get(at).map(|inode| inode.parent).filter(|parent| *parent != FileId(0));
            let Some(parent) = parent.or_else(|| self.data.trash.records.get(&at).map(|r| r.directory))
            else {
                // A rollback takes directories away without regard to the trash.
                break (root == ROOT).then(|| LOST_DIRECTORY.to_string());
            };
            below.push((at, parent));
            at = parent;
        };
        for (at, parent) in below.into_iter().rev() {
            path = path.map(|above| {
                let removed = self.data.trash.records.get(&at).map(|record| record.name.as_str());
                let entry =
                    || self.entries(parent, "").find(|(_, child)| *child == at).map(|(name, _)| &**name);
                // An answer must fit into a frame, however deep a tree is.
                let above = if above.len() > PAGE_BYTES / 16 { LOST_DIRECTORY } else { &above };
                format!("{above}/{}", removed.or_else(entry).unwrap_or("?"))
            });
            known.insert(at, path.clone());
        }
        path
    }
}
