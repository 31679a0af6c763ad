//! What this client knows of an open file. Each part has private state, and returns the requests that may go on.
//!
//! | part | subject |
//! |---|---|
//! | [`lease`], [`users`] | the lease; who has the file open, or waits to |
//! | [`size`], [`growth`] | the size, and how much of it the MDS knows; order between writes that extend the file |
//! | [`changes`], [`locks`], [`lane_delegation`] | operations in progress; their order; cached leases of lanes |
//! | [`edges`] | blocks that are kept for writes of parts of them |
//! | [`writeback`] | acknowledged data that is not durable |
//! | [`maps`], [`forks`] | the cache of chunk maps; forks ahead of the writer |
//! | [`coherence`] | how recent the kernel's pages are |
//! | [`key`] | how its blocks are encrypted |
//! | [`name`] | whether the MDS knows the name |
//! | [`flocks`] | locks of programs (flock) |
//! | [`handover`] | whether its writers stand by while another host has the lease |
//! | [`discards`] | chunks that discards may have emptied |
//! | [`estimate`] | how much data it has, until that is counted |
//! | [`record`], [`table`] | the file in the takeover log; all open files |

mod changes;
mod coherence;
mod discards;
mod edges;
mod estimate;
mod flocks;
mod forks;
mod growth;
mod handover;
mod key;
mod lane_delegation;
mod lease;
mod locks;
mod maps;
mod name;
mod record;
mod size;
mod spares;
mod table;
mod users;
mod writeback;

pub use changes::{ALL_BLOCKS, Op};
pub use coherence::{Pages, SHARED_READ_LIFE};
pub use flocks::Lock;
pub use forks::AfterWrite;
pub use handover::{HandoverState, Need};
pub use key::{FileKey, is_encrypted};
pub use lease::{Grant, Lease};
pub use locks::Blocks;
pub use maps::{Access, Claim, Route};
pub use name::Name;
pub(crate) use record::leased_files;
pub use record::lost_in_crash;
pub use spares::RUN_TIMEOUT;
pub use table::{Files, NOT_OPEN, OnLeaseLost};
pub use users::Opener;

use super::namespace::{LIFE, PRIVILEGES};
use super::requests::RequestId;
use crate::data::cached_lease::DelegatedMap;
use shards::{BLOCK_BYTES, Timestamp};
use std::ops::Range;
use wire::mds_api::{FileAttr, LeaseMode, ReleasedLease};
use wire::{FileId, LeaseId};

#[derive(Default)]
pub struct File {
    /// As the MDS has last sent them. [`File::current_attr`] adds what only this client knows.
    pub attr: FileAttr,
    /// Private, because each change of it must recall lanes.
    lease: Lease,
    /// Private, because the takeover log and the lanes must follow it.
    key: FileKey,
    pub users: users::Users,
    pub size: size::Size,
    pub changes: changes::Changes,
    pub writeback: writeback::Writeback,
    pub maps: maps::Maps,
    pub forks: forks::ForkAhead,
    pub coherence: coherence::Coherence,
    pub name: Name,
    pub flocks: flocks::Flocks<RequestId>,
    pub handover: handover::Handover,
    pub discards: discards::Discards,
    pub estimate: estimate::Estimate,
    /// The last chunk came from another file, and may hold its data behind the end of this one.
    pub has_foreign_tail: bool,
    pub record: record::FileRecord,
    entry: table::Entry,
}

impl File {
    fn new(attr: FileAttr) -> Self {
        File { size: size::Size::new(attr.size_bytes, attr.mtime_ns), attr, ..File::default() }
    }

    pub fn lease(&self) -> &Lease {
        &self.lease
    }

    pub fn write_lease(&self) -> Option<LeaseId> {
        self.lease.grant().filter(|grant| grant.mode == LeaseMode::Write).map(|grant| grant.id)
    }

    pub fn key(&self) -> &FileKey {
        &self.key
    }

    pub fn cipher(&self) -> crate::error::Result<Option<&std::sync::Arc<crate::keys::Cipher>>> {
        self.key.cipher(&self.attr)
    }

    pub fn change_lease(&mut self) -> &mut Lease {
        self.changes.forget_contents();
        &mut self.lease
    }

    pub fn enter_handover_state(&mut self, state: HandoverState) {
        self.handover.enter(state);
        self.follow_owner_state();
    }

    /// Writers that stand by count as readers without a lease, and no lane may write for them.
    pub fn follow_owner_state(&mut self) {
        self.users.set_standby(self.handover.claim().is_some());
        if self.handover.state() != HandoverState::Owned {
            self.changes.recall_lanes();
        }
    }

    pub fn chunk_bytes(&self) -> u64 {
        u64::from(self.attr.chunk_bytes.max(BLOCK_BYTES as u32))
    }

    pub fn chunk_at(&self, offset: u64) -> u32 {
        u32::try_from(offset / self.chunk_bytes()).unwrap_or(u32::MAX)
    }

    /// The bytes of a run of chunks.
    pub fn bytes_of(&self, indexes: &Range<u32>) -> Range<u64> {
        u64::from(indexes.start) * self.chunk_bytes()..u64::from(indexes.end) * self.chunk_bytes()
    }

    pub fn max_bytes(&self) -> u64 {
        self.chunk_bytes() * u64::from(u32::MAX)
    }

    /// A change has ended at `end`.
    pub fn written(&mut self, end: u64, now: Timestamp, wall_ns: i64) {
        if end > self.size.bytes() {
            self.estimate.note_growth(now);
        }
        self.size.written(end, now, wall_ns);
    }

    /// Forgets the maps of the chunks from `first` on.
    pub fn forget_maps(&mut self, first: u32) {
        self.changes.forget_contents();
        self.maps.forget_from(first);
    }

    pub fn forget_maps_behind(&mut self, size: u64) {
        self.forget_maps(u32::try_from(size.div_ceil(self.chunk_bytes())).unwrap_or(u32::MAX));
    }

    /// Whether the size and the holes known here are too old for a read: another host may have written since.
    pub fn is_outdated(&self, now: Timestamp) -> bool {
        match self.lease.mode() {
            Some(mode) => {
                mode == LeaseMode::Look && now.since(self.coherence.checked_at()) >= SHARED_READ_LIFE * 2
            }
            // The session is being renewed.
            None => !self.users.has_writers() && !self.lease.is_lost(),
        }
    }

    pub fn is_unused(&self) -> bool {
        let has_users = self.users.is_open() || self.handover.is_moving() || !self.users.openers().is_empty();
        let has_data = !self.changes.is_idle() || !self.writeback.is_empty();
        !(has_users
            || has_data
            || self.lease.is_changing()
            || self.size.is_committing()
            || self.size.is_awaited())
    }

    /// Whether it was lost and requests from before are still in progress. None may go on under the next lease.
    pub fn is_draining_after_loss(&self) -> bool {
        self.lease.is_lost() && (!self.changes.is_idle() || self.size.is_committing())
    }

    /// Whether no change is in progress or buffered.
    pub fn is_written(&self) -> bool {
        !self.changes.any_in_progress() && self.writeback.is_empty()
    }

    /// Whether nothing is in progress that needs a write lease.
    pub fn is_quiet(&self) -> bool {
        let is_told = self.name.is_entered() && self.users.openers().is_empty() && !self.changes.is_paused();
        let is_asking = self.lease.is_changing() || self.size.is_committing() || self.maps.spares.is_asking;
        self.is_written() && is_told && !is_asking && !self.discards.is_checking()
    }

    /// Whether the file would have its name, and at least this size, if this client died now.
    pub fn is_committed_to(&self, end: u64) -> bool {
        self.name.is_entered() && end <= self.size.committed()
    }

    /// Whether another host waits for the write lease of this one.
    pub fn is_wanted(&self, now: Timestamp) -> bool {
        self.users.is_wanted_elsewhere(now) && self.lease.is_write() && !self.lease.is_releasing()
    }

    /// Whether lanes may use the file without the control node. Whatever ends one of these conditions recalls them.
    pub fn may_be_delegated(&self) -> bool {
        let is_durable = self.writeback.is_empty() && self.name.is_entered();
        self.lease.excludes_writers() && is_durable && self.users.is_open() && !self.changes.may_shrink()
    }

    /// Whether time alone can make something due, so that each tick has to look at the file.
    fn awaits_tick(&self) -> bool {
        let is_untold = self.size.is_dirty() || self.size.dirty_mtime().is_some();
        let is_without_lease = self.lease.is_shared_read() || self.handover.claim().is_some();
        let has_waiting = !self.writeback.is_empty() || !self.users.openers().is_empty();
        is_untold || is_without_lease || has_waiting || self.estimate.is_in_use()
    }

    /// Which `open`s the lease is enough for.
    pub fn covers(&self) -> impl Fn(&Opener) -> bool + use<> {
        let (held, checked_at) = (self.lease.mode(), self.coherence.checked_at());
        // An `open` must find everything that another host had written before.
        move |opener| {
            held.is_some_and(|held| {
                held.includes(opener.mode) && (held != LeaseMode::Look || opener.since <= checked_at)
            })
        }
    }

    /// What the MDS is told when the lease ends, or pauses for a clone.
    pub fn handed_in(&self, lease: LeaseId) -> ReleasedLease {
        let size_bytes = self.size.is_dirty().then_some(self.size.bytes());
        ReleasedLease { file: self.attr.file, lease, size_bytes, mtime_ns: self.size.dirty_mtime() }
    }

    /// What the MDS is told together with the file's name, and whether that ends the lease. `None`: not yet.
    pub fn begin_entering(&mut self, may_be_open: bool) -> Option<(ReleasedLease, bool)> {
        let lease = self.lease.id().filter(|_| self.name.is_local())?;
        let (is_closed, is_whole) = (self.is_unused(), self.is_written());
        let flushed_size = self.name.flushed_size(&self.changes);
        let is_flushed = !self.name.was_flushed() || flushed_size.is_some();
        // A change of the size waits until the file is entered, so this must not wait for it.
        let may_go_open = self.size.is_committing() || (self.users.is_open() || is_whole) && is_flushed;
        if !(is_closed || may_be_open && may_go_open) {
            return None;
        }
        let size = if is_whole { Some(self.size.bytes()) } else { flushed_size };
        let size_bytes = size.filter(|_| self.writeback.failure().is_none());
        self.name.begin_entering();
        if is_closed {
            self.change_lease().begin_release();
        }
        Some((
            ReleasedLease { size_bytes, mtime_ns: Some(self.size.mtime_ns()), ..self.handed_in(lease) },
            is_closed,
        ))
    }

    /// The write lease, if the file is open for reading only.
    pub fn unused_write_lease(&self) -> Option<LeaseId> {
        self.lease.id().filter(|_| self.lease.is_write() && self.users.is_open() && !self.users.has_writers())
    }

    /// Whether the file has a lease, but is open only for shared reads, and has no `flock`.
    pub fn could_do_without_lease(&self) -> bool {
        self.users.has_only_shared_readers()
            && self.lease.excludes_writers()
            && !self.flocks.is_held()
            && !self.flocks.has_waiters()
    }

    /// Goes on without a lease if it can. Returns what the MDS has to be told.
    pub fn stop_leasing(&mut self, now: Timestamp) -> Option<ReleasedLease> {
        // A read lease even while a program here waits to write: if one on another host does too, one of them must win.
        let may = self.could_do_without_lease() && (!self.lease.is_write() || self.is_quiet());
        let told = self.handed_in(self.lease.id().filter(|_| may)?);
        self.size.discard_uncommitted();
        self.change_lease().downgrade(Grant::SHARED_READ);
        self.coherence.set_checked_at(now);
        Some(told)
    }

    /// What a lane gets of a chunk, unless a request may be about to change its map, or a failed write may still arrive.
    pub fn map_for_lane(&mut self, index: u32) -> Option<DelegatedMap> {
        let (map, written) =
            self.maps.for_lane(index).filter(|_| !self.changes.delegation().is_doubtful(index))?;
        let may_write = map.belongs_to(self.attr.file) && !self.forks.expects_write(index);
        Some(DelegatedMap { index, map, written, may_write })
    }

    /// Attributes, including what only this client knows.
    pub fn current_attr(&self) -> FileAttr {
        let ctime_ns =
            self.size.dirty_mtime().map_or(self.attr.ctime_ns, |mtime| self.attr.ctime_ns.max(mtime));
        // If the MDS knows of no data yet: GNU tar takes a file without any blocks for a hole, and does not read it.
        // A writer's only data may be in mapped pages, of which this client knows nothing either.
        let may_have_data = self.size.is_dirty() || self.users.has_writers() && self.size.bytes() > 0;
        let least_bytes = if may_have_data { BLOCK_BYTES as u64 } else { 0 };
        let allocated_bytes = self.within_estimate(self.attr.allocated_bytes).max(least_bytes);
        let (size_bytes, mtime_ns) = (self.size.bytes(), self.size.mtime_ns());
        FileAttr { size_bytes, allocated_bytes, mtime_ns, ctime_ns, ..self.attr.clone() }
    }

    /// Attributes of a file that the MDS does not know yet.
    pub fn local_attr(&self) -> FileAttr {
        let attr = self.current_attr();
        let allocated_bytes = self.within_estimate(attr.size_bytes.next_multiple_of(BLOCK_BYTES as u64));
        FileAttr { allocated_bytes, ..attr }
    }

    fn within_estimate(&self, allocated_bytes: u64) -> u64 {
        let estimate = self.estimate.data_bytes(self.size.bytes());
        estimate.map_or(allocated_bytes, |bytes| allocated_bytes.min(bytes.max(BLOCK_BYTES as u64)))
    }

    /// The attributes that came with the lease, if that was a moment ago and this client has changed none since.
    /// `touched`: when it last changed attributes of any file.
    pub fn fresh_attr(&self, touched: Timestamp, now: Timestamp) -> Option<FileAttr> {
        let is_written = self.size.dirty_mtime().is_some() || self.size.is_dirty();
        let is_fresh = self.coherence.checked_at() > touched && now.since(self.coherence.checked_at()) < LIFE;
        (self.lease.excludes_writers() && !is_written && is_fresh).then(|| self.current_attr())
    }

    /// Takes over fresh attributes of the MDS, but keeps what the MDS has not been told yet.
    pub fn refresh_attr(&mut self, attr: FileAttr) {
        let knows_better = self.lease.is_write() || self.size.is_dirty() || self.size.is_committing();
        let size = if knows_better { self.size.bytes() } else { attr.size_bytes };
        if self.lease.is_shared_read() && size != self.size.bytes() {
            self.forget_maps(0); // Another host may have written where there was a hole.
        }
        self.take_attr(attr, size);
    }

    /// Takes over a lease, and the attributes that came with it.
    pub fn take_grant(&mut self, grant: Grant, attr: FileAttr) {
        if self.lease.is_lost() {
            drop(self.writeback.take_failure()); // Handles from before the loss fail anyway.
        }
        if grant.mode != LeaseMode::Write {
            self.size.set_mtime(attr.mtime_ns); // Another host may have written since.
        }
        let uncommitted =
            if self.size.is_dirty() || self.size.is_committing() { self.size.bytes() } else { 0 };
        let size = attr.size_bytes.max(uncommitted);
        self.take_attr(attr, size);
        self.users.clear_wanted_elsewhere();
        self.change_lease().granted(grant);
    }

    fn take_attr(&mut self, attr: FileAttr, size: u64) {
        if size < self.size.bytes() || (attr.mode ^ self.attr.mode) & PRIVILEGES != 0 {
            self.changes.recall_lanes();
        }
        self.size.learn(size);
        if !self.lease.is_write() {
            self.estimate = Default::default(); // Another host may have written since.
        }
        // The MDS knows nothing of writes in progress.
        if self.is_written() {
            self.estimate.learn(attr.allocated_bytes);
        }
        if self.size.dirty_mtime().is_none() {
            self.size.set_mtime(attr.mtime_ns);
        }
        self.attr = FileAttr { file: self.attr.file, ..attr };
    }
}

/// Whether only zeros can lie behind the end of a file with these attributes. The `allocated_bytes` of an empty file leave
/// out what a client wrote that died before it reported the size.
pub fn has_no_data(attr: &FileAttr) -> bool {
    attr.allocated_bytes == 0 && attr.size_bytes > 0
}

/// The attributes of a file that is being opened.
pub fn unknown_attr(file: FileId) -> FileAttr {
    FileAttr::unknown(file, wire::mds_api::FileKind::File)
}
