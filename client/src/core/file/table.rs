//! The files that this client has open, and what it remembers of closed ones.
//!
//! Invariants:
//! - a file leaves the table only when it is unused, so a request that holds a file can index the table;
//! - a file is *active* if it was borrowed mutably since the last tick, or [awaits one](File::awaits_tick). A tick visits no
//!   other.

use super::edges::EdgeBudget;
use super::{ALL_BLOCKS, File, Pages, record};
use crate::call::Handle;
use crate::error::{ClientError, Result};
use crate::takeover_log::TakeoverLog;
use shards::Timestamp;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Index, IndexMut};
use std::sync::Arc;
use wire::mds_api::FileAttr;
use wire::{FileId, LeaseId};

pub const NOT_OPEN: ClientError = ClientError::Closed("the file is not open");
/// Acknowledged bytes of all files that may wait to become durable.
pub(super) const MAX_BUFFERED_BYTES: usize = 64 << 20;
/// Most closed files for which the version that the kernel has cached is remembered.
const MAX_SEEN: usize = 100_000;

/// Called with a file whose data may have changed without local caches noticing.
pub type OnLeaseLost = Box<dyn FnMut(FileId) + Send>;

/// What is remembered of a closed file of which the kernel may have pages.
pub struct Seen {
    version: LeaseId,
    /// Its size, if only zeros lie behind that.
    pub clean_from: Option<u64>,
}

/// What the table knows of each of its files.
#[derive(Default)]
pub(super) struct Entry {
    is_active: bool,
    /// Its part of [`Files::map_count`].
    map_count: usize,
}

fn activate<'a>(touched: &mut BTreeSet<FileId>, file: FileId, f: &'a mut File) -> &'a mut File {
    if !std::mem::replace(&mut f.entry.is_active, true) {
        touched.insert(file);
    }
    f
}

#[derive(Default)]
pub struct Files {
    open: BTreeMap<FileId, File>,
    /// The active files, and those that were removed since the last tick.
    touched: BTreeSet<FileId>,
    map_count: usize,
    seen: BTreeMap<FileId, Seen>,
    /// Files that have become unused. Their leases are given back in a moment, together.
    lingering: Vec<FileId>,
    /// New files that were closed. Their data is written in a moment, together.
    unwritten: Vec<FileId>,
    buffered_bytes: usize,
    edge_budget: EdgeBudget,
    /// When the MDS was last told the times of all writes.
    mtimes_told_at: Timestamp,
    takeover_log: Option<Arc<TakeoverLog>>,
    on_lease_lost: Option<OnLeaseLost>,
}

impl Index<FileId> for Files {
    type Output = File;

    #[track_caller]
    fn index(&self, file: FileId) -> &File {
        self.open.get(&file).expect("a file stays while it is in use")
    }
}

impl IndexMut<FileId> for Files {
    #[track_caller]
    fn index_mut(&mut self, file: FileId) -> &mut File {
        self.get_mut(file).expect("a file stays while it is in use")
    }
}

impl Files {
    pub fn get(&self, file: FileId) -> Option<&File> {
        self.open.get(&file)
    }

    pub fn get_mut(&mut self, file: FileId) -> Option<&mut File> {
        self.open.get_mut(&file).map(|f| activate(&mut self.touched, file, f))
    }

    /// Whether the file is in the table, and this holds for it.
    pub fn is(&self, file: FileId, holds: impl FnOnce(&File) -> bool) -> bool {
        self.get(file).is_some_and(holds)
    }

    /// The file, if a request may begin on it.
    pub fn usable(&mut self, file: FileId) -> Result<&mut File> {
        let f = self.get_mut(file).ok_or(NOT_OPEN)?;
        f.lease.check_not_lost()?;
        if f.lease.is_releasing() { Err(NOT_OPEN) } else { Ok(f) }
    }

    pub fn iter(&self) -> impl ExactSizeIterator<Item = (FileId, &File)> {
        self.open.iter().map(|(file, f)| (*file, f))
    }

    pub fn iter_mut(&mut self) -> impl Iterator<Item = (FileId, &mut File)> {
        self.open.iter_mut().map(|(file, f)| (*file, activate(&mut self.touched, *file, f)))
    }

    pub fn ids(&self, holds: impl Fn(&File) -> bool) -> Vec<FileId> {
        self.iter().filter(|(_, f)| holds(f)).map(|(file, _)| file).collect()
    }

    /// The active files, and those that were removed since the last tick.
    pub fn touched(&self) -> impl Iterator<Item = FileId> {
        self.touched.iter().copied()
    }

    pub fn active(&self) -> impl Iterator<Item = (FileId, &File)> {
        self.touched().filter_map(|file| Some((file, self.get(file)?)))
    }

    /// As [`Files::ids`], for a condition that holds only of files that [await a tick](File::awaits_tick).
    pub fn active_ids(&self, holds: impl Fn(&File) -> bool) -> Vec<FileId> {
        self.active().filter(|(_, f)| holds(f)).map(|(file, _)| file).collect()
    }

    /// Brings the records of the active files up to date, and lets those rest that have nothing due.
    pub fn end_tick(&mut self) {
        self.touched.retain(|file| {
            let Some(f) = self.open.get_mut(file) else { return false };
            self.takeover_log.iter().for_each(|takeover_log| record::update(takeover_log, *file, f));
            let map_count = f.maps.indexes().len();
            self.map_count = self.map_count - f.entry.map_count + map_count;
            f.entry = Entry { is_active: f.awaits_tick(), map_count };
            f.entry.is_active
        });
    }

    /// Of how many chunks of all files something was known at the last tick.
    pub fn map_count(&self) -> usize {
        self.map_count
    }

    /// 0 if the file is not open.
    pub fn size_of(&self, file: FileId) -> u64 {
        self.get(file).map_or(0, |f| f.size.bytes())
    }

    pub fn get_or_insert(&mut self, file: FileId, attr: impl FnOnce() -> FileAttr) -> &mut File {
        activate(&mut self.touched, file, self.open.entry(file).or_insert_with(|| File::new(attr())))
    }

    pub fn remove(&mut self, file: FileId) -> File {
        let f = self.open.remove(&file).expect("a file is removed once");
        assert!(f.is_unused(), "file {file} is in use");
        self.touched.insert(file);
        self.map_count -= f.entry.map_count;
        self.edge_budget.release(file);
        self.takeover_log.iter().for_each(|takeover_log| record::remove(takeover_log, file, &f));
        f
    }

    /// The handle for a program that opens the file now.
    pub fn handle_of(&self, file: FileId) -> Handle {
        Handle { file, losses: self.get(file).map_or(0, |f| f.lease.losses()) }
    }

    /// Refuses a handle from before the last loss of the file, even if the file was opened again since.
    pub fn check_handle(&self, handle: Handle) -> Result<()> {
        let Some(f) = self.get(handle.file).filter(|f| f.lease.losses() != handle.losses) else {
            return Ok(());
        };
        let detail = f.lease.loss().unwrap_or("another program has opened it since").into();
        Err(ClientError::LeaseLost { detail })
    }

    /// The kernel's pages of the file lack what is written now.
    pub fn bypass_pages(&mut self, file: FileId) {
        self.get_mut(file).into_iter().for_each(|f| f.coherence.set_pages(Pages::PassedBy));
    }

    /// The file's lease has ended in good order.
    pub fn remember(&mut self, file: FileId) {
        let f = &self[file];
        if f.coherence.pages() == Pages::Good && !f.lease.is_lost() {
            let clean_from = f.size.is_tail_clean().then_some(f.size.bytes());
            let seen = Seen { version: f.coherence.version(), clean_from };
            if self.seen.len() >= MAX_SEEN {
                self.seen.clear();
            }
            self.seen.insert(file, seen);
        }
    }

    /// What is remembered of the file, if it still has this version.
    pub fn take_seen(&mut self, file: FileId, version: LeaseId) -> Option<Seen> {
        self.seen.remove(&file).filter(|seen| seen.version == version)
    }

    pub fn lingering(&self) -> &[FileId] {
        &self.lingering
    }

    pub fn add_lingering(&mut self, file: FileId) {
        self.lingering.push(file);
    }

    pub fn take_lingering(&mut self) -> Vec<FileId> {
        std::mem::take(&mut self.lingering)
    }

    pub fn unwritten(&self) -> &[FileId] {
        &self.unwritten
    }

    pub fn add_unwritten(&mut self, file: FileId) {
        if !self.unwritten.contains(&file) {
            self.unwritten.push(file);
        }
    }

    pub fn take_unwritten(&mut self) -> Vec<FileId> {
        std::mem::take(&mut self.unwritten)
    }

    pub fn has_buffered_bytes(&self) -> bool {
        self.buffered_bytes > 0
    }

    pub fn may_buffer(&self, bytes: usize) -> bool {
        self.buffered_bytes + bytes <= MAX_BUFFERED_BYTES
    }

    pub fn add_buffered(&mut self, bytes: usize) {
        self.buffered_bytes += bytes;
    }

    pub fn remove_buffered(&mut self, bytes: usize) {
        self.buffered_bytes = self.buffered_bytes.checked_sub(bytes).expect("buffered bytes are counted");
    }

    /// The file has begun to keep further blocks. Other files lose theirs if the client has too many.
    pub fn charge_edges(&mut self, file: FileId) {
        let count = self[file].changes.edges().count();
        self.edge_budget.charge(file, count);
        while let Some(oldest) = self.edge_budget.evict() {
            self[oldest].changes.forget_edges(&ALL_BLOCKS);
        }
    }

    /// True once in each period after which the MDS is told the times of all writes.
    pub fn are_all_mtimes_due(&mut self, now: Timestamp) -> bool {
        let are_due = now.since(self.mtimes_told_at) >= crate::config::TELL_TIMES_EVERY;
        if are_due {
            self.mtimes_told_at = now;
        }
        are_due
    }

    pub fn set_on_lease_lost(&mut self, notify: OnLeaseLost) {
        self.on_lease_lost = Some(notify);
    }

    /// Tells the front end that another host may have changed the file.
    pub fn invalidate_pages(&mut self, file: FileId) {
        self.on_lease_lost.iter_mut().for_each(|notify| notify(file));
    }

    /// `is_successor`: the files that the takeover log shows are open.
    pub fn keep_in(&mut self, takeover_log: Arc<TakeoverLog>, is_successor: bool) {
        if is_successor {
            self.open = record::restore(&takeover_log);
            self.open.iter_mut().for_each(|(file, f)| _ = activate(&mut self.touched, *file, f));
        }
        self.takeover_log = Some(takeover_log);
    }

    pub fn set_key(&mut self, file: FileId, key: super::FileKey) {
        let f = self.open.get_mut(&file).expect("its lease is being asked for");
        if let Some(takeover_log) = &self.takeover_log {
            record::replace_key(takeover_log, file, &f.key, &key);
        }
        f.changes.forget_contents();
        f.key = key;
    }

    pub fn update_record(&mut self, file: FileId) {
        if let (Some(takeover_log), Some(f)) = (&self.takeover_log, self.open.get_mut(&file)) {
            record::update(takeover_log, file, f);
        }
    }

    pub fn update_all_records(&mut self) {
        if let Some(takeover_log) = &self.takeover_log {
            self.open.iter_mut().for_each(|(file, f)| record::update(takeover_log, *file, f));
        }
    }

    /// A write is about to be acknowledged before it is durable.
    pub fn record_unsynced(&mut self, file: FileId) {
        if let (Some(takeover_log), Some(f)) = (&self.takeover_log, self.open.get_mut(&file)) {
            record::mark_unsynced(takeover_log, file, f);
        }
    }
}
