//! Requests of programs to a [`crate::ClientCore`]: one message per request, each with its completion.
//!
//! A completion runs on the core's thread and must not block: it hands the result on (a channel, a FUSE reply).

use crate::core::CacheCounts;
use crate::error::Result;
use ::metrics::Histogram;
use shards::Buf;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use wire::FileId;
use wire::mds_api::{AttrChange, ChunkMap, FileAttr, FileKind, LeaseMode, MdsReply, MdsRequest, RangeLock};

/// Called exactly once with the outcome.
pub type Done<T> = Box<dyn FnOnce(Result<T>) + Send>;

/// Where the chunks of a file lie.
#[derive(Clone, PartialEq, Debug)]
pub struct FileMap {
    pub attr: FileAttr,
    /// Existing chunks in order; holes are left out.
    pub chunks: Vec<ChunkMap>,
}

/// Stands for one `open` of a file. After the file was lost it is useless, even if others open the file again: what its
/// program knows of the data may be outdated.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Handle {
    pub file: FileId,
    /// How often the file had been lost when it was opened.
    pub losses: u32,
}

impl Handle {
    /// A request on the file by the program that has this handle.
    pub fn asks(self, call: Call) -> Call {
        Call::Through { handle: self, call: Box::new(call) }
    }
}

/// A file opened or created.
#[derive(Clone, PartialEq, Debug)]
pub struct OpenFile {
    pub attr: FileAttr,
    pub handle: Handle,
    /// Other hosts could change the file since this client last had it: attributes known from before may be outdated.
    pub may_have_changed: bool,
    /// The kernel's pages of the file still match it.
    pub keeps_pages: bool,
}

/// The attributes by which a caller has checked its permissions.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Permissions {
    pub file: FileId,
    mode: u32,
    uid: u32,
    gid: u32,
}

impl Permissions {
    pub fn of(attr: &FileAttr) -> Permissions {
        Permissions { file: attr.file, mode: attr.mode, uid: attr.uid, gid: attr.gid }
    }
}

/// A cached name: the file that it stood for in a directory.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Dentry {
    pub parent: FileId,
    pub name: Arc<str>,
    pub file: FileId,
}

/// How [`Call::Walk`] looks up a name.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Freshness {
    /// A file or directory may come from stat-ahead, which is up to 50 ms old.
    Cached,
    /// The answer is true at some moment during the call.
    Exact,
    /// Exact, and a file can be opened even if its name is replaced: until [`Call::Unpin`], the owner's next pin, or
    /// for two seconds.
    Pinned { owner: u64 },
}

/// The result of [`Call::Walk`].
#[derive(Clone, PartialEq, Debug)]
pub enum Walked {
    Found(FileAttr),
    Absent,
    /// The name is absent or a symbolic link, but the path does not lead to this directory any more.
    Stale,
}

/// The result of [`Call::Flock`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Flocked {
    Yes,
    /// Another program has the lock.
    Busy,
    /// [`Call::Interrupt`] came before the lock could be had.
    Interrupted,
}

/// Locks on ranges of bytes of open files, as `fcntl` has them. They hold among all hosts, and end when
/// the file is closed for the last time.
pub enum LockCall {
    /// Replaces what the lock's owner has in its range. `waits`: until the range is free, under this number
    /// ([`Call::Interrupt`]).
    Lock { file: FileId, lock: RangeLock, waits: Option<u64>, done: Done<Locked> },
    /// Done when other hosts can have the ranges, and would read what was written under an exclusive lock.
    Unlock { file: FileId, which: Unlock, done: Done<()> },
    /// Finds a lock that excludes this one. That of another host has no owner, handle and pid.
    Test { file: FileId, lock: RangeLock, done: Done<Option<RangeLock>> },
    /// From a caller that may hold changes back, as the kernel does with mapped pages.
    WritePagesBy(PageWriter),
    /// The answer to a [`PageWriter`], with the number that it was given.
    PagesWritten(u64),
    /// Finds the write lock of a QEMU on this host whose image would be shrunk to this size by another handle.
    AgainstShrink { file: FileId, handle: Option<u64>, size_bytes: u64, done: Done<Option<RangeLock>> },
}

/// Is called before other hosts learn that an exclusive lock of a file has ended. It must not block. True: it writes the
/// file's pages, and then sends [`LockCall::PagesWritten`].
pub type PageWriter = Box<dyn Fn(FileId, u64) -> bool + Send>;

impl LockCall {
    pub(crate) fn refuse(self, why: crate::ClientError) {
        match self {
            LockCall::Lock { done, .. } => done(Err(why)),
            LockCall::Unlock { done, .. } => done(Err(why)),
            LockCall::Test { done, .. } | LockCall::AgainstShrink { done, .. } => done(Err(why)),
            LockCall::WritePagesBy(_) | LockCall::PagesWritten(_) => {}
        }
    }
}

/// Which locks of a file end.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Unlock {
    /// What the owner has in the bytes `first..=last`.
    Range {
        owner: u64,
        first: u64,
        last: u64,
    },
    /// Those that were taken through this handle.
    Handle(u64),
    All,
}

/// The result of [`LockCall::Lock`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Locked {
    /// Later calls see all that other hosts have finished under their locks. A caller with caches of its own drops them
    /// unless it has done so since it was told this `epoch`, or a higher one.
    Yes {
        epoch: u64,
    },
    Busy,
    Interrupted,
    /// The owner would wait for one on this host that waits for it.
    Deadlock,
    /// This host has [`wire::mds_api::MAX_LOCKS`] in the file.
    TooMany,
}

/// Tells whether the program that opens a file has it open already. It is called only if another host waits.
pub type IsNested = Box<dyn FnOnce() -> bool + Send>;

/// Data or hole, for [`Call::Seek`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SeekFor {
    Data,
    Hole,
}

/// Counters since the start of the client.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Stats {
    pub reads: u64,
    pub writes: u64,
    pub read_bytes: u64,
    pub write_bytes: u64,
    /// Syncs of files and directories that programs asked for.
    pub fsyncs: u64,
    /// Requests that had to be sent again.
    pub retries: u64,
    /// Chunk maps requested again after a failure.
    pub refreshes: u64,
    pub checksum_errors: u64,
    pub connects: u64,
    pub mds_requests: u64,
    /// Times the session moved to another metadata server or was opened anew.
    pub mds_connects: u64,
    /// Reads of edge blocks for writes that do not cover whole blocks.
    pub edge_reads: u64,
    /// Longest time one read or write of a program took.
    pub longest_us: u64,
    /// Reads and writes of programs, and requests to metadata servers.
    pub read_times: Histogram,
    pub write_times: Histogram,
    pub mds_times: Histogram,
    /// Of the read cache, if there is one.
    pub cache: Option<CacheStats>,
}

impl Stats {
    /// Adds what a lane counts.
    pub(crate) fn add_lane(&mut self, lane: &Stats) {
        self.reads += lane.reads;
        self.writes += lane.writes;
        self.read_bytes += lane.read_bytes;
        self.write_bytes += lane.write_bytes;
        self.fsyncs += lane.fsyncs;
        self.connects += lane.connects;
        self.longest_us = self.longest_us.max(lane.longest_us);
        self.read_times.add(&lane.read_times);
        self.write_times.add(&lane.write_times);
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CacheState {
    Starting,
    Active,
    Ending,
    /// The cache file can't be used: the log says why.
    Off,
}

/// What is shown of a read cache. Counts begin with the mount.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CacheStats {
    pub state: CacheState,
    pub file_bytes: u64,
    pub block_bytes: u64,
    pub blocks: u64,
    pub used_blocks: u64,
    pub counts: CacheCounts,
    pub io_errors: u64,
}

/// A request. `client` fields inside `MdsRequest`s are filled in by the core.
pub enum Call {
    /// Made by [`Handle::asks`]: refused if the file was lost since.
    Through {
        handle: Handle,
        call: Box<Call>,
    },
    /// Completes when there is a session with the cluster, or fails with the reason why there can't be one. Returns
    /// after which silence its leases end.
    Ready {
        done: Done<Duration>,
    },
    /// Any request to the metadata service, as it is.
    Mds {
        request: MdsRequest,
        done: Done<MdsReply>,
    },

    Lookup {
        parent: FileId,
        name: String,
        done: Done<FileAttr>,
    },
    GetAttr {
        file: FileId,
        done: Done<FileAttr>,
    },
    /// Changes attributes, including the size of a file.
    SetAttr {
        file: FileId,
        change: AttrChange,
        done: Done<FileAttr>,
    },
    /// Entries of a directory after the name `after`, with sizes as this client knows them.
    ReadDir {
        directory: FileId,
        after: String,
        limit: u32,
        done: Done<(Vec<wire::mds_api::DirEntry>, bool)>,
    },

    Open {
        file: FileId,
        mode: LeaseMode,
        done: Done<OpenFile>,
    },
    /// Creates a file and opens it for writing. `may_wait`: its name becomes durable with the next `Sync` or
    /// `SyncNames`, or a moment later, and so does what was written before a `Flush`.
    Create {
        parent: FileId,
        name: String,
        mode: u32,
        uid: u32,
        gid: u32,
        exclusive: bool,
        may_wait: bool,
        done: Done<OpenFile>,
    },
    /// Creates a directory, a symlink, or a file without opening it.
    Make {
        parent: FileId,
        name: String,
        kind: FileKind,
        mode: u32,
        uid: u32,
        gid: u32,
        target: String,
        done: Done<FileAttr>,
    },
    /// One `Close` per `Open`/`Create`, with the same mode (`Create` opens for writing).
    Close {
        file: FileId,
        mode: LeaseMode,
        done: Done<()>,
    },

    /// At most `len` bytes; fewer at the end of the file.
    Read {
        file: FileId,
        offset: u64,
        len: usize,
        done: Done<Buf>,
    },
    /// Done when it would be read after a crash of this client, unless `how` asks for less or more.
    Write {
        file: FileId,
        offset: u64,
        data: Buf,
        how: WriteHow,
        done: Done<()>,
    },
    /// Writes at the end of the file, and returns where. `offset`: the end, as the caller believes; for files not open.
    Append {
        file: FileId,
        offset: u64,
        data: Buf,
        how: WriteHow,
        done: Done<u64>,
    },
    /// Removes a name that is not a directory's; durable with the next `SyncNames`, or a moment later.
    Unlink {
        parent: FileId,
        name: String,
        done: Done<()>,
    },
    /// The same for a caller that knows which file has the name.
    UnlinkFile {
        parent: FileId,
        name: String,
        file: FileId,
        done: Done<()>,
    },
    /// A program closes the file: everybody finds it complete from now on. Like `Sync`, except for new files.
    Flush {
        file: FileId,
        done: Done<()>,
    },
    /// All writes answered before, and those of killed programs, are durable and the size is recorded.
    Sync {
        file: FileId,
        done: Done<()>,
    },
    /// All names made and removed in a directory before are durable.
    SyncNames {
        directory: FileId,
        done: Done<()>,
    },
    /// `Sync` of all files, and `SyncNames` of all directories.
    SyncAll {
        done: Done<()>,
    },
    /// Zeroes a range, durably, and drops the chunks that this empties. `keep_size`: does not grow the file.
    Zero {
        file: FileId,
        offset: u64,
        len: u64,
        keep_size: bool,
        done: Done<()>,
    },
    /// Makes the file at least `offset + len` long (thin: takes no space).
    Reserve {
        file: FileId,
        offset: u64,
        len: u64,
        done: Done<()>,
    },
    /// Clears the set-uid and set-gid bits of an open file.
    DropPrivileges {
        file: FileId,
        done: Done<()>,
    },
    /// First position of data or of a hole within this range, whose end counts as a hole. `None`: there is none.
    Seek {
        file: FileId,
        within: Range<u64>,
        what: SeekFor,
        done: Done<Option<u64>>,
    },
    Map {
        file: FileId,
        done: Done<FileMap>,
    },
    Stats {
        done: Done<Stats>,
    },
    /// Locks an open file among the programs of all hosts: for reading, shared with other readers, or for writing;
    /// `None` unlocks. `owner`: which program of this host. `waits`: until the lock is free, under this number.
    Flock {
        file: FileId,
        owner: u64,
        lock: Option<LeaseMode>,
        waits: Option<u64>,
        done: Done<Flocked>,
    },
    /// Stops waiting for the lock under this number.
    Interrupt {
        waits: u64,
    },
    /// A lookup for callers that cache names. `path`: the cached names that led to `parent`, the deepest first.
    Walk {
        parent: FileId,
        name: String,
        path: Vec<Dentry>,
        freshness: Freshness,
        done: Done<Walked>,
    },
    /// Whether cached names, the deepest first, still lead to their files.
    Revalidate {
        path: Vec<Dentry>,
        /// The path also counts as outdated if its file no longer has these.
        permissions: Option<Permissions>,
        done: Done<bool>,
    },
    /// Ends a pin of [`Freshness::Pinned`].
    Unpin {
        owner: u64,
    },
    /// Later calls see all that other hosts have finished before; a granted `Flock` does the same. Returns the open
    /// files that other hosts may have written to.
    DropCaches {
        done: Done<Vec<FileId>>,
    },
    /// From a lane, or about one.
    Lane(crate::data::LaneCall),
    Locks(LockCall),
    /// `Open` for writing. If another host waits for the file, that one gets it first, unless `is_nested`.
    OpenInTurn {
        file: FileId,
        is_nested: IsNested,
        done: Done<OpenFile>,
    },
    /// The extents of an open file's chunk, and which of them it shares with another chunk.
    Extents {
        file: FileId,
        index: u32,
        relative: Option<wire::ChunkId>,
        done: Done<wire::extents::Listing>,
    },
    Posix(crate::posix::PosixCall),
    Takeover(Takeover),
    /// All requests that have not ended, the oldest first. These include the client's own, such as a write-back.
    Pending {
        done: Done<Vec<PendingRequest>>,
    },
    Handover(HandoverCall),
    Encrypts {
        done: Done<bool>,
    },
    ClusterInfo {
        done: Done<wire::ClusterInfo>,
    },
    /// Four bytes for each of these whole blocks of an open file: see [`crate::File::checksums`].
    Checksums {
        file: FileId,
        bytes: std::ops::Range<u64>,
        done: Done<Buf>,
    },
}

/// An item of [`Call::Pending`]. The words are for people, and may change.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct PendingRequest {
    pub kind: &'static str,
    /// The file that it is about, or the directory of its name.
    pub file: Option<FileId>,
    pub age: Duration,
    /// The waits of its steps, from the outermost to the server that has not answered.
    pub waits_for: String,
}

/// Files that two hosts have open for writing during a migration. One of them has the lease (docs/internals/ownership.md).
pub enum HandoverCall {
    /// `Open` for writing. If another host writes to the file, it succeeds without the lease, which its first change or
    /// write lock takes.
    Open { file: FileId, yields: Yields, done: Done<OpenFile> },
    /// `Open` for writing that waits for the lease, and keeps it ([`Yields::Never`]).
    OpenAlone { file: FileId, done: Done<OpenFile> },
    /// Holds until the last writer here has closed the file.
    Set { file: FileId, yields: Yields, done: Done<()> },
    /// Whether the writers here have the lease, in a generation that their changes keep.
    IsOwned { file: FileId, done: Done<bool> },
    /// As `Open`, but it stands by only if a migration to this host was announced.
    OpenIfAnnounced { file: FileId, yields: Yields, done: Done<OpenFile> },
    /// Stands by as the announced target of a migration that began in this generation, with [`Yields::ToTarget`].
    OpenAsTarget { file: FileId, since: wire::mds_api::Generation, done: Done<OpenFile> },
    /// For a guest that only reads: the file is lost if somebody changes it between two read leases.
    Pin { file: FileId, done: Done<()> },
}

/// When the writers of a file let another host take the lease.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Yields {
    Never,
    /// When no program has a write lock or an `flock` on the file, and none is writing. It does not replace `Never`.
    WhenUnused,
    /// As soon as the writes in progress have ended.
    AtOnce,
    /// As `WhenUnused`, but only to the announced target of a migration.
    ToTarget,
}

impl HandoverCall {
    pub(crate) fn refuse(self, why: crate::ClientError) {
        match self {
            HandoverCall::Open { done, .. }
            | HandoverCall::OpenAlone { done, .. }
            | HandoverCall::OpenIfAnnounced { done, .. }
            | HandoverCall::OpenAsTarget { done, .. } => done(Err(why)),
            HandoverCall::Set { done, .. } | HandoverCall::Pin { done, .. } => done(Err(why)),
            HandoverCall::IsOwned { done, .. } => done(Err(why)),
        }
    }
}

/// A step in replacing the process of a client that keeps a takeover log ([`crate::ClientCore::with_takeover_log`]).
pub enum Takeover {
    /// Continues the predecessor's session, with its open files and locks. Waits for the metadata servers without a limit.
    Adopt { done: Done<()> },
    /// All calls that the predecessor had not answered were made again. Later ones are new, even if they look the same.
    EndResends,
    /// Makes all that was acknowledged durable. The caller starts no change meanwhile.
    Save { within: Duration, done: Done<()> },
    /// Saves the read cache for the successor. No file may be changed afterwards.
    SaveCache { done: Done<()> },
}

/// By default a write is answered when its data is durable, and so are the file's name and a size that includes it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct WriteHow {
    /// The whole size of the file is durable too, with all that was written before (O_SYNC, O_DSYNC).
    pub sync: bool,
    /// Set-uid and set-gid bits are cleared first.
    pub drops_privileges: bool,
    /// It is answered at once, and becomes durable within half a second, or with the next `Sync` or the last `Close`,
    /// which report whether it failed.
    pub may_wait: bool,
}

impl std::fmt::Debug for Call {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let name = match self {
            Call::Through { .. } => "Through",
            Call::Ready { .. } => "Ready",
            Call::Mds { .. } => "Mds",
            Call::Lookup { .. } => "Lookup",
            Call::GetAttr { .. } => "GetAttr",
            Call::SetAttr { .. } => "SetAttr",
            Call::ReadDir { .. } => "ReadDir",
            Call::Open { .. } => "Open",
            Call::Create { .. } => "Create",
            Call::Make { .. } => "Make",
            Call::Close { .. } => "Close",
            Call::Read { .. } => "Read",
            Call::Write { .. } => "Write",
            Call::Append { .. } => "Append",
            Call::Unlink { .. } | Call::UnlinkFile { .. } => "Unlink",
            Call::Flush { .. } => "Flush",
            Call::Sync { .. } => "Sync",
            Call::SyncNames { .. } => "SyncNames",
            Call::SyncAll { .. } => "SyncAll",
            Call::Zero { .. } => "Zero",
            Call::Reserve { .. } => "Reserve",
            Call::DropPrivileges { .. } => "DropPrivileges",
            Call::Seek { .. } => "Seek",
            Call::Map { .. } => "Map",
            Call::Stats { .. } => "Stats",
            Call::Flock { .. } => "Flock",
            Call::Interrupt { .. } => "Interrupt",
            Call::Walk { .. } => "Walk",
            Call::Revalidate { .. } => "Revalidate",
            Call::Unpin { .. } => "Unpin",
            Call::DropCaches { .. } => "DropCaches",
            Call::Lane(_) => "Lane",
            Call::Locks(_) => "Locks",
            Call::OpenInTurn { .. } => "OpenInTurn",
            Call::Extents { .. } => "Extents",
            Call::Posix(_) => "Posix",
            Call::Takeover(_) => "Takeover",
            Call::Pending { .. } => "Pending",
            Call::Handover(_) => "Handover",
            Call::Encrypts { .. } => "Encrypts",
            Call::ClusterInfo { .. } => "ClusterInfo",
            Call::Checksums { .. } => "Checksums",
        };
        f.write_str(name)
    }
}
