//! The library for programs: a [`ClientCore`] on a thread of its own, with blocking calls, and [`Cluster::submit`] for
//! requests that complete with a closure. Payload is passed on, never copied: [`Buf`] or [`Bytes`], in and out.

use crate::call::{Call, Done, FileMap, Freshness, Handle, Stats, Walked, WriteHow};
use crate::config::ClientConfig;
use crate::core::{ClientCore, MAX_OPEN_RACES};
use crate::data::request::ToControl;
use crate::data::{LaneCall, LaneHandle, LaneMailbox, LaneMessage, LaneNode};
use crate::error::{ClientError, Result, reply_to};
use shards::ring::{Mailbox, RingConfig, RunningShard};
use shards::{Buf, Bytes};
use std::cell::Cell;
use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use wire::mds_api::{AttrChange, DirEntry, FileAttr, FileKind, FsStat, LeaseMode, MdsReply, MdsRequest};
use wire::{FileId, ROOT, Status, ask};

/// A client of one cluster. Cheap to clone; dropping the last clone ends the session.
#[derive(Clone)]
pub struct Cluster {
    inner: Arc<Inner>,
}

struct Inner {
    mailbox: Mailbox<Call>,
    shard: Mutex<Option<RunningShard<Call>>>,
    /// Lane 1 comes first.
    lanes: Mutex<Vec<RunningShard<LaneMessage>>>,
    /// Held while lanes are added.
    adding: Mutex<()>,
}

thread_local! {
    /// This thread runs a lane, so it can't wait for a client to end.
    static IS_LANE: Cell<bool> = const { Cell::new(false) };
}

fn ring_config(name: String) -> RingConfig {
    RingConfig { short_events: true, ..RingConfig::new(name, "/", wire::framing) }
}

fn io_error(error: impl ToString) -> ClientError {
    ClientError::Io { detail: error.to_string() }
}

/// Lanes end last: the control node waits for their writes.
fn stop(shard: RunningShard<Call>, lanes: Vec<RunningShard<LaneMessage>>) -> Result<()> {
    shard.shutdown();
    let ended = shard.join();
    lanes.iter().for_each(RunningShard::shutdown);
    lanes.into_iter().map(RunningShard::join).fold(ended, std::result::Result::and).map_err(io_error)
}

impl Inner {
    fn finished(&self) -> bool {
        self.shard.lock().expect("no panic under this lock").as_ref().is_none_or(|s| s.is_finished())
    }

    fn end(&self) -> Result<()> {
        // Held until the end: a second caller also returns only when everything is done.
        let mut held = self.shard.lock().expect("no panic under this lock");
        let Some(shard) = held.take() else { return Ok(()) };
        let lanes = std::mem::take(&mut *self.lanes.lock().expect("no panic under this lock"));
        if IS_LANE.get() {
            // A front end has dropped the last handle.
            return std::thread::Builder::new().spawn(move || stop(shard, lanes)).map(drop).map_err(io_error);
        }
        stop(shard, lanes)
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        if let Err(error) = self.end() {
            tracing::warn!(%error, "client_ended_badly");
        }
    }
}

impl Cluster {
    /// Starts a client and waits until it has a session, or returns the reason why it can't have one.
    pub fn connect(config: ClientConfig) -> Result<Cluster> {
        Self::connect_with(config, |core| core)
    }

    /// The same with a core that `prepare` has configured, for example with a callback for lost leases.
    pub fn connect_with(
        config: ClientConfig,
        prepare: impl FnOnce(ClientCore) -> ClientCore + Send + 'static,
    ) -> Result<Cluster> {
        if config.mds.is_empty() {
            return Err(ClientError::Invalid("no metadata server is configured"));
        }
        let room = crate::setup::room_of_host(&crate::setup::default_etc());
        let make = move || {
            IS_LANE.set(true);
            prepare(ClientCore::new(config).in_room(&room))
        };
        let shard = shards::ring::spawn(ring_config("client".into()), make).map_err(io_error)?;
        let (mailbox, shard) = (shard.mailbox(), Mutex::new(Some(shard)));
        let cluster = Cluster {
            inner: Arc::new(Inner { mailbox, shard, lanes: Mutex::default(), adding: Mutex::default() }),
        };
        match cluster.call(|done| Call::Ready { done }) {
            Ok(_) => Ok(cluster),
            Err(ClientError::Closed(_)) => Err(cluster.inner.end().err().unwrap_or(STOPPED)),
            Err(why) => Err(why),
        }
    }

    /// The first `count` lanes, at most [`crate::MAX_LANES`]; starts those that are missing. Lane 0 runs on the thread
    /// of the control node, and every other one on a thread of its own.
    pub fn lanes(&self, count: usize) -> Result<Vec<LaneHandle>> {
        if !(1..=crate::MAX_LANES).contains(&count) {
            return Err(ClientError::Invalid("a client has 1 to 16 lanes"));
        }
        let _in_turn = self.inner.adding.lock().expect("no panic under this lock");
        let lanes = || self.inner.lanes.lock().expect("no panic under this lock");
        while lanes().len() + 1 < count {
            let lane = self.call(|done| Call::Lane(LaneCall(ToControl::NewLane { done })))?;
            let (config, control) = (ring_config(format!("lane-{}", lane.number())), self.mailbox());
            let make = move || {
                IS_LANE.set(true);
                LaneNode::new(lane, Box::new(move |call| control.send(call)))
            };
            let shard = shards::ring::spawn_beside(&self.inner.mailbox, config, make).map_err(io_error)?;
            // Its ring may be refused, for example for lack of memory.
            while shard.pulse().iterations == 0 {
                if shard.is_finished() {
                    return Err(shard.join().err().map_or(STOPPED, io_error));
                }
                std::thread::sleep(Duration::from_micros(200));
            }
            let mailbox = shard.mailbox();
            let post = Box::new(move |message| mailbox.send(message));
            self.submit(Call::Lane(LaneCall(ToControl::Started { post })));
            lanes().push(shard);
        }
        let others: Vec<_> = lanes().iter().map(|lane| LaneMailbox::Own(lane.mailbox())).collect();
        let all = std::iter::once(LaneMailbox::Control(self.mailbox())).chain(others);
        Ok(all.take(count).map(LaneHandle).collect())
    }

    /// Submits a request; its completion runs on the client's thread and must not block.
    pub fn submit(&self, call: Call) {
        self.inner.mailbox.send(call);
    }

    pub fn mailbox(&self) -> Mailbox<Call> {
        self.inner.mailbox.clone()
    }

    /// Submits a request and waits for its result.
    pub fn call<T: Send + 'static>(&self, make: impl FnOnce(Done<T>) -> Call) -> Result<T> {
        let (tell, hear) = sync_channel(1);
        self.submit(make(Box::new(move |result| {
            let _ = tell.send(result); // Nobody waits any more.
        })));
        loop {
            match hear.recv_timeout(Duration::from_secs(1)) {
                Ok(result) => return result,
                Err(RecvTimeoutError::Timeout) if !self.inner.finished() => {}
                Err(_) => return Err(STOPPED),
            }
        }
    }

    /// Writes what is unsaved, gives all leases back and ends the session.
    pub fn close(self) -> Result<()> {
        self.inner.end()
    }

    /// Sends a request to the master, and returns the contents of its reply. `client` fields are filled in.
    pub fn mds<R: ask::Request>(&self, request: R) -> Result<R::Reply> {
        reply_to::<R>(self.mds_message(request.into_message()))
    }

    /// Like [`Cluster::mds`], without waiting; `done` runs on the client's thread and must not block.
    pub fn submit_mds<R: ask::Request>(
        &self,
        request: R,
        done: impl FnOnce(Result<R::Reply>) + Send + 'static,
    ) {
        let done = Box::new(move |answer| done(reply_to::<R>(answer)));
        self.submit(Call::Mds { request: request.into_message(), done });
    }

    /// Like [`Cluster::mds`], for a caller that has the message itself.
    pub fn mds_message(&self, request: MdsRequest) -> Result<MdsReply> {
        self.call(|done| Call::Mds { request, done })
    }

    /// Names the user of this process in the audit log, for the changes that this client makes from now on.
    pub fn declare_user(&self) {
        self.submit_mds(ask::DeclareCaller { caller: wire::mds_api::AuditCaller::of_process() }, drop);
    }

    /// The cluster's feature level and identity, as last heard.
    pub fn cluster_info(&self) -> Result<wire::ClusterInfo> {
        self.call(|done| Call::ClusterInfo { done })
    }

    /// Whether the cluster has asked this client to encrypt its traffic.
    pub fn encrypts(&self) -> Result<bool> {
        self.call(|done| Call::Encrypts { done })
    }

    pub fn stats(&self) -> Result<Stats> {
        self.call(|done| Call::Stats { done })
    }

    // Names. Paths start at the root of the cluster, with or without a leading slash.

    /// If names are asked for in their order, changes by other hosts are seen up to 50 ms late. All other calls act on
    /// what the path is now.
    pub fn stat(&self, path: &str) -> Result<FileAttr> {
        let mut parts = parts(path);
        let Some(name) = parts.pop() else { return self.attr(ROOT) };
        let parent = self.directory(&parts)?;
        match self.call(|done| Call::Lookup { parent, name: name.to_string(), done }) {
            Err(error) if error.status() == Some(Status::NotFound) && name.contains('@') => {
                self.lookup_snapshot(parent, name)
            }
            found => found,
        }
    }

    pub fn attr(&self, file: FileId) -> Result<FileAttr> {
        self.call(|done| Call::GetAttr { file, done })
    }

    fn directory(&self, parts: &[&str]) -> Result<FileId> {
        parts.iter().try_fold(ROOT, |at, name| Ok(self.lookup(at, name)?.file))
    }

    fn lookup(&self, parent: FileId, name: &str) -> Result<FileAttr> {
        let (path, freshness) = (Vec::new(), Freshness::Exact);
        match self.call(|done| Call::Walk { parent, name: name.to_string(), path, freshness, done })? {
            Walked::Found(attr) => Ok(attr),
            Walked::Absent | Walked::Stale => self.lookup_snapshot(parent, name),
        }
    }

    /// Like [`Cluster::stat`], without stat-ahead.
    pub(crate) fn resolve(&self, path: &str) -> Result<FileAttr> {
        let mut parts = parts(path);
        let Some(name) = parts.pop() else { return self.attr(ROOT) };
        self.lookup(self.directory(&parts)?, name)
    }

    fn parent<'a>(&self, path: &'a str) -> Result<(FileId, &'a str)> {
        let mut parts = parts(path);
        let name = parts.pop().ok_or(ClientError::Invalid("the root has no name"))?;
        Ok((self.directory(&parts)?, name))
    }

    pub fn open(&self, path: &str, mode: LeaseMode) -> Result<File> {
        for _ in 0..MAX_OPEN_RACES {
            match self.open_id(self.regular_file(path)?.file, mode) {
                // Another host has replaced the file since the lookup.
                Err(error) if error.status() == Some(Status::NotFound) => {}
                opened => return opened,
            }
        }
        Err(ClientError::refused(Status::Busy, "it is replaced faster than it can be opened"))
    }

    pub(crate) fn regular_file(&self, path: &str) -> Result<FileAttr> {
        let attr = self.resolve(path)?;
        match attr.kind {
            FileKind::File => Ok(attr),
            FileKind::Directory => Err(ClientError::refused(Status::IsDirectory, "")),
            FileKind::Symlink => Err(ClientError::refused(Status::InvalidArgument, "is a symbolic link")),
            FileKind::Special(_) => {
                Err(ClientError::refused(Status::InvalidArgument, "is a device, FIFO or socket"))
            }
        }
    }

    pub fn open_id(&self, file: FileId, mode: LeaseMode) -> Result<File> {
        let opened = self.call(|done| Call::Open { file, mode, done })?;
        Ok(File { cluster: self.clone(), handle: opened.handle, mode, open: true })
    }

    /// Creates a file and opens it for writing; an existing one is opened unless `exclusive`.
    pub fn create(&self, path: &str, mode: u32, exclusive: bool) -> Result<File> {
        let (parent, name) = self.parent(path)?;
        let name = name.to_string();
        let (uid, gid, may_wait) = (0, 0, false);
        let opened =
            self.call(|done| Call::Create { parent, name, mode, uid, gid, exclusive, may_wait, done })?;
        Ok(File { cluster: self.clone(), handle: opened.handle, mode: LeaseMode::Write, open: true })
    }

    pub fn mkdir(&self, path: &str, mode: u32) -> Result<FileAttr> {
        self.make(path, FileKind::Directory, mode, "")
    }

    pub fn symlink(&self, path: &str, target: &str) -> Result<FileAttr> {
        self.make(path, FileKind::Symlink, 0o777, target)
    }

    fn make(&self, path: &str, kind: FileKind, mode: u32, target: &str) -> Result<FileAttr> {
        let (parent, name) = self.parent(path)?;
        let (name, target) = (name.to_string(), target.to_string());
        self.call(|done| Call::Make { parent, name, kind, mode, uid: 0, gid: 0, target, done })
    }

    pub fn read_link(&self, path: &str) -> Result<String> {
        let file = self.resolve(path)?.file;
        self.mds(ask::ReadLink { file })
    }

    pub fn unlink(&self, path: &str) -> Result<()> {
        self.remove(path, false)
    }

    pub fn rmdir(&self, path: &str) -> Result<()> {
        self.remove(path, true)
    }

    fn remove(&self, path: &str, directory: bool) -> Result<()> {
        let (parent, name) = self.parent(path)?;
        let request = ask::Unlink { client: Default::default(), parent, name: name.to_string(), directory };
        self.mds(request).map(|_| ())
    }

    /// Renames, replacing what has the new name.
    pub fn rename(&self, from: &str, to: &str) -> Result<()> {
        let (from_parent, from_name) = self.parent(from)?;
        let (to_parent, to_name) = self.parent(to)?;
        self.mds(ask::Rename {
            client: Default::default(),
            from_parent,
            from_name: from_name.to_string(),
            to_parent,
            to_name: to_name.to_string(),
            no_replace: false,
            exchange: false,
        })
        .map(|_| ())
    }

    pub fn list(&self, path: &str) -> Result<Vec<DirEntry>> {
        let directory = self.resolve(path)?.file;
        let mut entries: Vec<DirEntry> = Vec::new();
        loop {
            let after = entries.last().map_or_else(String::new, |e| e.name.clone());
            let (page, more) = self.call(|done| Call::ReadDir { directory, after, limit: 256, done })?;
            let empty = page.is_empty();
            entries.extend(page);
            if !more || empty {
                return Ok(entries);
            }
        }
    }

    pub fn set_attr(&self, path: &str, change: AttrChange) -> Result<FileAttr> {
        let file = self.resolve(path)?.file;
        self.call(|done| Call::SetAttr { file, change, done })
    }

    /// Sets an attribute of the cluster by the name the guide gives it: replicas, tier, failure-domain, chunk-size.
    pub fn set_policy(&self, path: &str, name: &str, value: &str, recursive: bool) -> Result<()> {
        const MAX_DIRECTORIES: usize = 256;
        let FileAttr { file, kind, .. } = self.resolve(path)?;
        self.mds(ask::SetPolicy { file, name: name.into(), value: value.into(), recursive: false })?;
        // In parts, because one request for a large tree would hold the master up.
        let mut left = Vec::from_iter((recursive && kind == FileKind::Directory).then_some(file));
        let mut after = String::new();
        while !left.is_empty() {
            let directories = left.split_off(left.len().saturating_sub(MAX_DIRECTORIES));
            let request = ask::SetPolicyBelow { name: name.into(), value: value.into(), directories, after };
            let ask::SetBelow { directories, after: last, .. } = self.mds(request)?;
            left.extend(directories);
            after = last;
        }
        Ok(())
    }

    /// Where the chunks of a file lie.
    pub fn map(&self, path: &str) -> Result<FileMap> {
        let file = self.resolve(path)?.file;
        self.call(|done| Call::Map { file, done })
    }

    pub fn statfs(&self) -> Result<FsStat> {
        self.mds(ask::StatFs)
    }
}

const STOPPED: ClientError = ClientError::Closed("the client has stopped");

fn parts(path: &str) -> Vec<&str> {
    path.split('/').filter(|p| !p.is_empty() && *p != ".").collect()
}

/// An open file. Dropping it closes it without waiting; [`File::close`] says whether all was recorded.
pub struct File {
    pub(crate) cluster: Cluster,
    handle: Handle,
    mode: LeaseMode,
    open: bool,
}

impl File {
    pub(crate) fn mode(&self) -> LeaseMode {
        self.mode
    }

    pub(crate) fn opened(cluster: &Cluster, handle: Handle, mode: LeaseMode) -> File {
        File { cluster: cluster.clone(), handle, mode, open: true }
    }

    /// For requests submitted with [`Cluster::submit`].
    pub fn handle(&self) -> Handle {
        self.handle
    }

    fn call<T: Send + 'static>(&self, make: impl FnOnce(FileId, Done<T>) -> Call) -> Result<T> {
        self.cluster.call(|done| self.handle.asks(make(self.handle.file, done)))
    }

    pub fn attr(&self) -> Result<FileAttr> {
        self.cluster.attr(self.handle.file)
    }

    /// At most `len` bytes at `offset`; fewer at the end of the file.
    pub fn read_at(&self, offset: u64, len: usize) -> Result<Buf> {
        self.call(|file, done| Call::Read { file, offset, len, done })
    }

    /// Done when durable on all in-sync replicas. If the file grows, so is its size: that takes a request to the metadata
    /// servers, which concurrent writes share.
    pub fn write_at(&self, offset: u64, data: Buf) -> Result<()> {
        self.call(|file, done| Call::Write { file, offset, data, how: WriteHow::default(), done })
    }

    /// [`File::read_at`] as [`Bytes`], without a copy.
    pub fn read_bytes(&self, offset: u64, len: usize) -> Result<Bytes> {
        self.read_at(offset, len).map(Bytes::from)
    }

    /// [`File::write_at`] from [`Bytes`]; whole blocks are sent without a copy. Elsewhere `into()` makes a [`Buf`] of them.
    pub fn write_bytes(&self, offset: u64, data: Bytes) -> Result<()> {
        self.write_at(offset, data.into())
    }

    /// Like [`File::read_at`]; `done` runs on the client's thread.
    pub fn submit_read(&self, offset: u64, len: usize, done: Done<Buf>) {
        self.cluster.submit(self.handle.asks(Call::Read { file: self.handle.file, offset, len, done }));
    }

    /// Like [`File::write_at`]; `done` runs on the client's thread.
    pub fn submit_write(&self, offset: u64, data: Buf, done: Done<()>) {
        let (file, how) = (self.handle.file, WriteHow::default());
        self.cluster.submit(self.handle.asks(Call::Write { file, offset, data, how, done }));
    }

    pub fn fsync(&self) -> Result<()> {
        self.call(|file, done| Call::Sync { file, done })
    }

    pub fn truncate(&self, size: u64) -> Result<()> {
        let change = AttrChange { size_bytes: Some(size), ..AttrChange::default() };
        self.call(|file, done| Call::SetAttr { file, change, done }).map(|_| ())
    }

    /// Zeroes a range and frees its space.
    pub fn zero(&self, offset: u64, len: u64, keep_size: bool) -> Result<()> {
        self.call(|file, done| Call::Zero { file, offset, len, keep_size, done })
    }

    pub fn map(&self) -> Result<FileMap> {
        self.call(|file, done| Call::Map { file, done })
    }

    /// Closes; the last close of a file records its size and gives the lease back.
    pub fn close(mut self) -> Result<()> {
        self.open = false;
        let (file, mode) = (self.handle.file, self.mode);
        self.cluster.call(|done| Call::Close { file, mode, done })
    }
}

impl Drop for File {
    fn drop(&mut self) {
        if self.open {
            let (file, mode) = (self.handle.file, self.mode);
            let done: Done<()> = Box::new(move |result| {
                if let Err(error) = result {
                    tracing::warn!(%file, %error, "close_failed");
                }
            });
            self.cluster.submit(Call::Close { file, mode, done });
        }
    }
}
