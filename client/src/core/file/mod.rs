//! What this client knows of an open file.
//!
//! | file | subject |
//! |---|---|
//! | [`lease`] | opening and closing files: their leases |
//! | [`size`] | when data is durable and the MDS knows the size |
//! | [`io`] | read, write, zero, truncate on bytes; edges of blocks |
//! | [`growth`] | order between concurrent writes that extend a file |
//! | [`writeback`] | writes that programs do not wait for |
//! | [`locks`] | order between overlapping changes |
//! | [`lending`] | whether lanes may use the file by themselves |
//! | [`flocks`] | locks of programs (flock), among all hosts |
//! | [`turns`] | hosts take turns to write |
//! | [`ranges`], [`usage`] | copies that share chunks; the space that a thin file takes |
//! | [`quiesce`] | pausing changes while the file is cloned |
//! | [`shared`] | chunks of clones: their extents, and forks ahead of the writer |

pub(super) mod flocks;
pub(super) mod growth;
pub(super) mod io;
pub(super) mod lease;
pub(super) mod lending;
pub(super) mod locks;
pub(super) mod quiesce;
pub(super) mod ranges;
pub(super) mod shared;
pub(super) mod size;
pub(super) mod turns;
pub(super) mod usage;
pub(super) mod writeback;

use self::flocks::Flocks;
use self::growth::Growth;
use self::lease::LOOK_AGAIN;
use self::lending::Lending;
use self::locks::RangeLocks;
use self::writeback::Gathered;
use super::Then;
use super::maps::Slot;
use super::namespace::PRIVILEGES;
use super::namespace::recent::LIFE;
use crate::call::{Flocked, OpenFile};
use crate::error::ClientError;
use shards::Timestamp;
use shards::sorted::{SortedMap, SortedSet};
use wire::mds_api::{FileAttr, LeaseMode, ReleasedLease};
use wire::{FileId, LeaseId};

/// Marks data not sent yet; larger than any change id.
pub(super) const NOT_BEGUN: u64 = u64::MAX;
/// The id of the change that stands for all writes of lanes under recalled permits; smaller than any other.
pub(super) const LANE_WRITES: u64 = 0;

#[derive(Default)]
pub(super) struct File {
    pub attr: FileAttr,
    /// Changed only by [`File::set_lease`].
    pub lease: Option<(LeaseId, LeaseMode)>,
    pub lost: Option<String>,
    pub losses: u32,
    /// Another host may have written to it before the lease was granted, and no `open` here has been told yet.
    pub may_have_changed: bool,
    pub lookers: u32,
    pub readers: u32,
    pub writers: u32,
    pub asking: bool,
    /// What is known of the file includes all that was written before this time.
    pub looked: Timestamp,
    pub releasing: bool,
    /// The request that blocks all changes while a clone is made.
    pub settling: Option<u64>,
    /// Listed in `ClientCore::unused`.
    pub kept_unused: bool,
    /// The delegated directory of a new file that the MDS does not know yet ([`super::namespace::delegations`]).
    pub enters: Option<FileId>,
    pub is_entering: bool,
    /// A program was told that the file is closed before its changes were durable: the id of the last change (or
    /// [`NOT_BEGUN`]), and the size after all of them.
    pub flushed: Option<(u64, u64)>,
    /// The lease held when the session was lost: the next session asks for it again.
    pub recover: Option<LeaseId>,
    /// Calls of `open` that wait for a lease: the mode, and when they were made.
    pub opening: Vec<(LeaseMode, Timestamp, Then<OpenFile>)>,
    /// Callers that wait for Release to end.
    pub on_closed: Vec<Then<()>>,
    /// Parts that wait until the lease is there again.
    pub waiting_lease: Vec<u64>,

    pub size: u64,
    pub mtime_ns: i64,
    pub unrecorded_since: Option<Timestamp>,
    /// While the size is unrecorded: the MDS has committed at least this size.
    committed_size: u64,
    pub growth: Growth<Then<()>>,
    pub mtime_unrecorded: bool,
    /// A program has flushed writes whose time the MDS does not know.
    pub is_time_flushed: bool,
    /// When the MDS was last told the time for its own sake.
    pub told_time: Timestamp,
    pub recording: bool,
    /// Callers that wait until the MDS knows a size, with this size.
    pub after_record: Vec<(u64, Then<()>)>,
    /// All bytes behind the size are known to be zero.
    pub tail_clean: bool,
    pub usage: usage::Usage,

    /// The write lease under which the data was last changed.
    pub version: LeaseId,
    pub pages: Pages,

    pub locks: RangeLocks<Then<()>>,
    pub lending: Lending,
    pub written: crate::data::bases::WrittenChunks,
    pub fork_ahead: shared::ForkAhead,
    /// Locks of programs (flock).
    pub flocks: Flocks<Then<Flocked>>,
    /// An alarm is set to let other hosts read it ([`self::flocks`]).
    pub shares_soon: bool,
    /// Until then another host is taken to wait for the write lease.
    pub wanted_until: Timestamp,
    /// When a lease was last refused because its holder was down. Another host may get the file first when that
    /// holder's session ends, and has the whole time to give it up.
    pub holder_down_at: Timestamp,
    /// Requests of programs under way.
    pub active: u32,
    /// Ids of the changes under way, the oldest first; `sync` waits for them if programs may not wait for some.
    pub changes: SortedSet<u64>,
    /// Changes up to this one may be those of killed programs, which go on without them.
    pub orphans_until: u64,
    pub syncs: Vec<(u64, Then<()>)>,

    pub slots: SortedMap<u32, Slot>,
    /// Grows when cached maps are dropped, so that answers to older requests are dropped too.
    pub maps_version: u64,
    /// Where the last write ended: sequential writers get their next chunks ahead.
    pub last_write_end: u64,
    /// Where the last append under way will end.
    pub append_end: u64,
    /// Acknowledged data that has not been sent yet.
    pub gathered: Option<Gathered>,
    /// How many bytes were last gathered before they were sent.
    pub last_gathered: usize,
    /// Acknowledged writes in progress.
    pub behind: usize,
    /// Why an acknowledged write failed.
    pub write_failed: Option<ClientError>,
    /// A truncation was not answered, and may yet delete chunks.
    pub may_be_cut: bool,
    /// Number and contents of the block that the last write filled only in part.
    pub edge: Option<(u64, shards::Buf)>,
    pub kept: super::adoption::Kept,
}

/// State of the pages that the kernel has cached of a file.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum Pages {
    /// They may be of another version: dropped at the next `open`.
    #[default]
    Unknown,
    /// There are none, or they equal the file.
    Good,
    /// They may differ from the file: it was changed without the kernel's cache, or a write failed.
    PassedBy,
}

impl File {
    pub fn new(attr: FileAttr) -> Self {
        File { size: attr.size_bytes, mtime_ns: attr.mtime_ns, attr, ..File::default() }
    }

    /// Ends all permits of lanes. Their writes in progress count as one change from now on, so that whatever waits for
    /// changes waits for them too.
    pub fn recall_lanes(&mut self) {
        if self.lending.close() {
            self.active += 1;
            self.changes.insert(LANE_WRITES);
        }
    }

    /// Returns the lease that was held.
    pub fn set_lease(&mut self, lease: Option<(LeaseId, LeaseMode)>) -> Option<(LeaseId, LeaseMode)> {
        self.recall_lanes();
        std::mem::replace(&mut self.lease, lease)
    }

    /// The changes in progress, up to the one with this id, may be those of a killed program.
    pub fn may_have_orphans(&mut self, last_id: u64) {
        self.orphans_until = last_id;
        self.recall_lanes();
        self.lending.note_orphans();
    }

    /// A write to this chunk is reported as failed, and a shard may still get it.
    pub fn write_in_doubt(&mut self, index: u32, now: Timestamp) {
        self.lending.doubt(index, now);
        self.recall_lanes();
    }

    pub fn is_open(&self) -> bool {
        self.lookers + self.readers + self.writers > 0
    }

    /// Whether another host may write to it.
    pub fn is_looking(&self) -> bool {
        matches!(self.lease, Some((_, LeaseMode::Look)))
    }

    /// Whether the size and the holes known here are too old for a read: another host may have written since.
    pub fn is_outdated(&self, now: Timestamp) -> bool {
        match self.lease {
            Some((_, mode)) => mode == LeaseMode::Look && now.since(self.looked) >= LOOK_AGAIN * 2,
            // The session is being renewed.
            None => self.writers == 0 && self.lost.is_none(),
        }
    }

    pub fn is_unused(&self) -> bool {
        !self.is_open()
            && self.opening.is_empty()
            && self.active == 0
            && self.locks.is_idle()
            && self.gathered.is_none()
            && !(self.asking || self.releasing || self.recording)
    }

    /// Whether it was lost and requests from before are still in progress.
    pub fn is_ending(&self) -> bool {
        self.lost.is_some() && (self.active > 0 || self.recording)
    }

    pub fn unrecorded(&self) -> bool {
        self.unrecorded_since.is_some()
    }

    /// Whether the file would have its name, and at least this size, if this client died now.
    pub fn is_committed_to(&self, end: u64) -> bool {
        self.enters.is_none() && end <= self.committed_size()
    }

    pub fn committed_size(&self) -> u64 {
        if self.unrecorded() { self.committed_size } else { self.size }
    }

    /// The MDS has to be told the size. Call this before the size grows.
    fn begin_unrecorded(&mut self, now: Timestamp) {
        if !self.unrecorded() {
            (self.unrecorded_since, self.committed_size) = (Some(now), self.size);
        }
    }

    /// The MDS has committed this size, or a larger one.
    pub fn size_committed(&mut self, size: u64) {
        self.committed_size = self.committed_size.max(size);
        if self.size <= size {
            self.unrecorded_since = None;
        }
    }

    pub fn chunk_bytes(&self) -> u64 {
        u64::from(self.attr.chunk_bytes.max(shards::BLOCK_BYTES as u32))
    }

    pub fn is_settling(&self) -> bool {
        self.settling.is_some()
    }

    /// What the MDS is told when the lease ends, or pauses for a clone.
    pub fn handed_in(&self, file: FileId, lease: LeaseId) -> ReleasedLease {
        ReleasedLease {
            file,
            lease,
            size_bytes: self.unrecorded().then_some(self.size),
            mtime_ns: self.mtime_unrecorded.then_some(self.mtime_ns),
        }
    }

    /// What the MDS is told together with the file's name, and whether that ends the lease. `None`: not yet.
    pub fn begin_entering(&mut self, file: FileId, may_be_open: bool) -> Option<(ReleasedLease, bool)> {
        let (lease, _) = self.lease?;
        let closed = self.is_unused();
        let is_whole = self.changes.is_empty() && self.gathered.is_none() && self.behind == 0;
        let ended = |last: u64| self.changes.first().is_none_or(|oldest| *oldest > last);
        let is_flushed = self.flushed.is_none_or(|(last, _)| last != NOT_BEGUN && ended(last));
        // A change of the size (`recording`) waits until the file is entered, so this must not wait for it.
        let may = closed || may_be_open && (self.recording || (self.is_open() || is_whole) && is_flushed);
        if !may || self.is_entering {
            return None;
        }
        let size = match self.flushed {
            _ if is_whole => Some(self.size),
            Some((_, size)) if is_flushed => Some(size),
            _ => None,
        };
        let size_bytes = size.filter(|_| self.write_failed.is_none());
        (self.is_entering, self.releasing) = (true, closed);
        Some((ReleasedLease { file, lease, size_bytes, mtime_ns: Some(self.mtime_ns) }, closed))
    }

    /// The write lease, if the file is open for reading only.
    pub fn unwritten_lease(&self) -> Option<LeaseId> {
        let only_read = self.is_open() && self.writers == 0 && self.lost.is_none();
        self.lease.filter(|(_, mode)| only_read && *mode == LeaseMode::Write).map(|(lease, _)| lease)
    }

    /// Gives up the lease if the file is open only to look at it. Returns what the MDS has to be told.
    pub fn let_go(&mut self, file: FileId, now: Timestamp) -> Option<ReleasedLease> {
        let does = self.lookers > 0 && self.readers + self.writers == 0 && self.lost.is_none();
        // A read lease even while a program here waits to write: if one on another host does too, one of them must win.
        let may = |mode: LeaseMode| mode == LeaseMode::Read || mode == LeaseMode::Write && self.is_quiet();
        let (lease, _) = self.lease.filter(|(_, mode)| does && may(*mode))?;
        let told = self.handed_in(file, lease);
        self.size_set(self.size, self.mtime_ns);
        self.set_lease(Some((LeaseId(0), LeaseMode::Look)));
        self.looked = now;
        Some(told)
    }

    /// Whether nothing is in progress that needs a write lease.
    pub fn is_quiet(&self) -> bool {
        let is_written = self.changes.is_empty() && self.gathered.is_none() && self.behind == 0;
        let is_told = self.enters.is_none() && self.opening.is_empty() && !self.is_settling();
        is_written && is_told && !(self.asking || self.releasing || self.recording)
    }

    /// Whether the MDS lacks the size or the time of the last write; the time is then recorded together with the size.
    pub fn tell_mtime(&mut self, now: Timestamp) -> bool {
        if std::mem::take(&mut self.mtime_unrecorded) {
            self.begin_unrecorded(now);
        }
        self.unrecorded()
    }

    pub fn end_releasing(&mut self) {
        self.releasing = false;
    }

    /// Attributes of a file that the MDS does not know yet.
    pub fn attr_here(&self) -> FileAttr {
        let attr = self.current_attr();
        FileAttr { allocated_bytes: attr.size_bytes.next_multiple_of(shards::BLOCK_BYTES as u64), ..attr }
    }

    /// Whether the lease is enough for an `open` in this mode that was made at `since`.
    pub fn covers(&self, mode: LeaseMode, since: Timestamp) -> bool {
        // An `open` must find everything that another host had written before.
        let is_known = !self.is_looking() || since <= self.looked;
        self.lost.is_none() && is_known && self.lease.is_some_and(|(_, held)| held.includes(mode))
    }

    pub fn add(&mut self, mode: LeaseMode) {
        match mode {
            LeaseMode::Look => self.lookers += 1,
            LeaseMode::Read => self.readers += 1,
            LeaseMode::Write => self.writers += 1,
        }
    }

    /// Attributes, including what only this client knows.
    pub fn current_attr(&self) -> FileAttr {
        let ctime_ns =
            if self.mtime_unrecorded { self.attr.ctime_ns.max(self.mtime_ns) } else { self.attr.ctime_ns };
        // If the MDS knows of no data yet: GNU tar takes a file without any blocks for a hole, and does not read it.
        let least_bytes = if self.unrecorded() { shards::BLOCK_BYTES as u64 } else { 0 };
        let allocated_bytes = self.attr.allocated_bytes.max(least_bytes);
        let (size_bytes, mtime_ns) = (self.size, self.mtime_ns);
        FileAttr { size_bytes, allocated_bytes, mtime_ns, ctime_ns, ..self.attr.clone() }
    }

    /// The attributes that came with the lease, if that was a moment ago and this client has changed none since.
    /// `touched`: when it last changed attributes of any file.
    pub fn fresh_attr(&self, touched: Timestamp, now: Timestamp) -> Option<FileAttr> {
        let is_held = self.lease.is_some() && !self.is_looking();
        let is_written = self.mtime_unrecorded || self.unrecorded();
        let is_fresh = self.looked > touched && now.since(self.looked) < LIFE;
        (is_held && !is_written && is_fresh).then(|| self.current_attr())
    }

    /// Takes over fresh attributes of the MDS, but keeps what the MDS has not been told yet.
    pub fn refresh_attr(&mut self, mut attr: FileAttr) {
        self.usage.note_attr(&attr);
        if self.lease.is_some_and(|(_, m)| m == LeaseMode::Write) || self.unrecorded() || self.recording {
            attr.size_bytes = self.size;
        } else if self.is_looking() && attr.size_bytes != self.size {
            self.forget_maps(0); // Another host may have written where there was a hole.
        }
        if self.mtime_unrecorded {
            attr.mtime_ns = self.mtime_ns;
        }
        if attr.size_bytes < self.size || (attr.mode ^ self.attr.mode) & PRIVILEGES != 0 {
            self.recall_lanes();
        }
        self.size = attr.size_bytes;
        self.mtime_ns = attr.mtime_ns;
        self.attr = attr;
    }

    /// A write has ended at `end`.
    pub fn grown_to(&mut self, end: u64, now: Timestamp, wall_ms: u64) {
        self.mtime_ns = (wall_ms as i64).saturating_mul(1_000_000);
        self.mtime_unrecorded = true;
        if end > self.size {
            self.begin_unrecorded(now);
            self.size = end;
        }
    }

    /// A program has set the time itself: it stays until the next write.
    pub fn mtime_given(&mut self, mtime_ns: i64) {
        self.mtime_ns = mtime_ns;
        self.mtime_unrecorded = false;
    }

    /// It is not known which size the MDS has: it has to be told again.
    pub fn size_unsure(&mut self, now: Timestamp) {
        self.begin_unrecorded(now);
        self.committed_size = 0;
        self.tail_clean = false;
    }

    /// Forgets the maps of the chunks that lie behind this size.
    pub fn forget_maps_behind(&mut self, size: u64) {
        self.forget_maps(u32::try_from(size.div_ceil(self.chunk_bytes())).unwrap_or(u32::MAX));
    }

    /// The MDS was told the size by other means.
    pub fn size_set(&mut self, size: u64, mtime_ns: i64) {
        self.size = size;
        self.unrecorded_since = None;
        self.mtime_ns = mtime_ns;
        self.mtime_unrecorded = false;
    }
}
