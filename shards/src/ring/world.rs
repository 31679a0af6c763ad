//! The state of a loop: operations in flight, connections, files, timers. Implements [`Io`].

use super::RingConfig;
use super::disk::{self, DiskOp};
use super::files::Files;
use super::local::Flavor;
use super::net::{Connection, Listener, SendOp};
use super::receive::ReceiveOp;
use super::scheduling::Scheduling;
use crate::Channel;
use base::Buf;
use base::Segments;
use base::arena::Arena;
use base::node::{ConnId, Durability, FileHandle, Framing, Io, OpId, OpenHow, RawFrame, TimerId, Timestamp};
use base::numbers::ByNumber;
use host::text::none_if_missing;
use io_uring::{opcode, squeue, types};
use nix::sys::socket::SockaddrStorage;
use std::cell::Cell;
use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};
use std::io;
use std::net::SocketAddr;
use std::os::fd::RawFd;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;

/// An event without the node's message type.
pub(super) enum Happening {
    Accepted { conn: ConnId, peer: SocketAddr },
    Connected { conn: ConnId },
    Frame { conn: ConnId, frame: RawFrame },
    Closed { conn: ConnId, why: String },
    Disk { op: OpId, result: io::Result<Buf> },
}

/// An operation in flight, with all memory that the kernel may access.
pub(super) enum Operation {
    Accept(usize),
    Connect {
        conn: ConnId,
        _addr: Box<SockaddrStorage>,
        _timeout: Box<types::Timespec>,
    },
    /// A connection that was established immediately.
    Joined(ConnId, Flavor),
    /// Waits for the server's offer of shared memory, which precedes the first receive.
    Offer(Box<ReceiveOp>),
    Receive(Box<ReceiveOp>),
    Send(Box<SendOp>),
    Disk(Box<DiskOp>),
    Mailbox {
        counter: Box<[u8; 8]>,
    },
    /// Waits until a guest's descriptor is readable.
    Guest(RawFd),
    Alarm {
        at: Timestamp,
        wait: Box<types::Timespec>,
    },
    /// A completion that nobody waits for (link timeouts).
    Ignored,
}

/// The operations in flight. An index in this table is the user data of the queue entry.
#[derive(Default)]
pub(super) struct Operations {
    slots: Vec<Option<Operation>>,
    free: Vec<usize>,
}

impl Operations {
    #[inline]
    pub fn insert(&mut self, operation: Operation) -> u64 {
        let index = self.free.pop().unwrap_or_else(|| {
            self.slots.push(None);
            self.slots.len() - 1
        });
        self.slots[index] = Some(operation);
        index as u64
    }

    pub fn any_of_disk(&self) -> bool {
        self.slots.iter().any(|slot| matches!(slot, Some(Operation::Disk(_))))
    }

    #[inline]
    pub fn take(&mut self, user_data: u64) -> Option<Operation> {
        let taken = self.slots.get_mut(user_data as usize)?.take();
        if taken.is_some() {
            self.free.push(user_data as usize);
        }
        taken
    }
}

pub(super) type BlobDone = Box<dyn Fn(OpId, io::Result<Buf>) + Send>;

pub(super) struct World {
    pub dir: PathBuf,
    pub framing: Framing,
    /// Bytes of frames from all unauthenticated peers.
    pub of_strangers_bytes: usize,
    pub started: Instant,
    /// The time of the current event or of the turn's beginning, once it was read ([`RingConfig::short_events`]).
    pub clock: Cell<Option<Timestamp>>,
    short_events: bool,
    /// Completed reads that the current pass may still deliver. There is no limit between passes.
    reads_left: usize,
    random: Vec<u64>,
    pub operations: Operations,
    pub backlog: VecDeque<squeue::Entry>,
    /// Receives and guests' polls, which are submitted last: the disk and the peers should not wait for them.
    pub receives: VecDeque<squeue::Entry>,
    /// Number of disk operations in the backlog.
    pub gathered: usize,
    pub happenings: VecDeque<Happening>,
    pub connections: ByNumber<ConnId, Connection>,
    pub listeners: Vec<Listener>,
    pub next_conn: u64,
    /// Encrypt connections that this node opens from now on.
    pub encrypts: bool,
    /// Connections with queued frames and no send in flight.
    pub wants_send: Vec<ConnId>,
    /// Connections that are being closed, with the time of the request.
    pub closing: VecDeque<(Instant, ConnId)>,
    /// Listeners that failed to accept, with the time of the failure.
    pub deaf: Vec<(Instant, usize)>,
    pub files: Files,
    /// Registered with the ring as its only buffer.
    pub arena: Option<Arc<Arena>>,
    pub spares: disk::Spares,
    #[allow(clippy::vec_box)] // The boxes themselves are reused.
    pub spare_sends: Vec<Box<SendOp>>,
    timers: BinaryHeap<Reverse<(Timestamp, u64, TimerId)>>,
    next_timer: u64,
    /// The earliest alarm in flight ([`World::wake_at`]).
    alarm: Option<Timestamp>,
    /// The memory of the last alarm that fired.
    spare_wait: Option<Box<types::Timespec>>,
    mailbox_fd: RawFd,
    /// Guests' descriptors that became readable.
    pub calls: Vec<RawFd>,
    pub scheduling: Scheduling,
    blobs: disk::BlobWriter,
    stop: Option<Result<(), String>>,
}

impl World {
    pub fn new(config: &RingConfig, blob_done: BlobDone) -> Self {
        World {
            dir: config.dir.clone(),
            framing: config.framing,
            of_strangers_bytes: 0,
            started: Instant::now(),
            clock: Cell::new(None),
            short_events: config.short_events,
            reads_left: usize::MAX,
            random: Vec::new(),
            operations: Operations::default(),
            backlog: VecDeque::new(),
            receives: VecDeque::new(),
            gathered: 0,
            happenings: VecDeque::new(),
            connections: ByNumber::default(),
            listeners: Vec::new(),
            next_conn: 1,
            encrypts: false,
            wants_send: Vec::new(),
            closing: VecDeque::new(),
            deaf: Vec::new(),
            files: Files::default(),
            arena: None,
            spares: disk::Spares::default(),
            spare_sends: Vec::new(),
            timers: BinaryHeap::new(),
            next_timer: 0,
            alarm: None,
            spare_wait: None,
            mailbox_fd: -1,
            calls: Vec::new(),
            scheduling: Scheduling::default(),
            blobs: disk::BlobWriter::new(blob_done),
            stop: None,
        }
    }

    /// Like [`Io::now`], but always reads the clock.
    pub fn look_at_clock(&self) -> Timestamp {
        self.clock.set(None);
        self.now()
    }

    #[inline]
    pub fn submit(&mut self, operation: Operation, entry: squeue::Entry) {
        let user_data = self.operations.insert(operation);
        self.backlog.push_back(entry.user_data(user_data));
    }

    pub fn watch_mailbox(&mut self, eventfd: RawFd) {
        self.mailbox_fd = eventfd;
        self.read_mailbox(Box::new([0; 8]));
    }

    fn read_mailbox(&mut self, mut counter: Box<[u8; 8]>) {
        let entry = opcode::Read::new(types::Fd(self.mailbox_fd), counter.as_mut_ptr(), 8).build();
        self.submit(Operation::Mailbox { counter }, entry);
    }

    pub fn watch_guest(&mut self, fd: RawFd) {
        let entry = opcode::PollAdd::new(types::Fd(fd), libc::POLLIN as u32).build();
        let user_data = self.operations.insert(Operation::Guest(fd));
        self.receives.push_back(entry.user_data(user_data));
    }

    /// The poll would keep the guest's file open, and call whoever gets its number next.
    pub fn unwatch_guest(&mut self, fd: RawFd) {
        let is_poll = |slot: &Option<Operation>| matches!(slot, Some(Operation::Guest(of)) if *of == fd);
        let Some(poll) = self.operations.slots.iter().position(is_poll) else { return };
        self.operations.slots[poll] = Some(Operation::Ignored);
        match self.receives.iter().position(|entry| entry.get_user_data() == poll as u64) {
            Some(unsubmitted) => {
                self.receives.remove(unsubmitted);
                self.operations.take(poll as u64);
            }
            None => self.submit(Operation::Ignored, opcode::PollRemove::new(poll as u64).build()),
        }
    }

    pub fn complete(&mut self, user_data: u64, result: i32, flags: u32) {
        let Some(operation) = self.operations.take(user_data) else { return };
        match operation {
            Operation::Accept(listener) => self.accepted(listener, user_data, result, flags),
            Operation::Connect { conn, .. } => self.connect_done(conn, Flavor::Plain, result),
            Operation::Joined(conn, flavor) => self.connect_done(conn, flavor, result),
            Operation::Offer(receive) => self.offered(receive, result),
            Operation::Receive(receive) => self.received(receive, result, flags),
            Operation::Send(send) => self.sent(send, result),
            Operation::Disk(op) => self.disk_done(op, result),
            Operation::Mailbox { counter } => self.read_mailbox(counter),
            Operation::Guest(fd) => self.calls.push(fd),
            Operation::Alarm { at, wait } => {
                self.spare_wait = Some(wait);
                self.alarm.take_if(|next| *next == at);
            }
            Operation::Ignored => {}
        }
    }

    /// Puts a multishot operation back under its number.
    pub fn keep(&mut self, user_data: u64, operation: Operation) {
        let index = user_data as usize;
        let position = self.operations.free.iter().rposition(|&f| f == index).expect("just taken");
        self.operations.free.swap_remove(position);
        self.operations.slots[index] = Some(operation);
    }

    /// Begins a pass over the happenings, which ends after so many completed reads at the latest.
    pub fn limit_reads(&mut self, reads: usize) {
        self.reads_left = reads;
    }

    /// `None` ends the pass.
    #[inline]
    pub fn next_happening(&mut self) -> Option<Happening> {
        if !self.more_follows() {
            self.reads_left = usize::MAX;
            return None;
        }
        let next = self.happenings.pop_front()?;
        if matches!(&next, Happening::Disk { result: Ok(data), .. } if !data.is_empty()) {
            self.reads_left -= 1;
        }
        Some(next)
    }

    pub fn has_happenings(&self) -> bool {
        !self.happenings.is_empty()
    }

    pub fn due_timer(&mut self, now: Timestamp) -> Option<TimerId> {
        match self.timers.peek() {
            Some(Reverse((at, _, _))) if *at <= now => self.timers.pop().map(|Reverse((_, _, id))| id),
            _ => None,
        }
    }

    pub fn next_timer(&self) -> Option<Timestamp> {
        self.timers.peek().map(|Reverse((at, _, _))| *at)
    }

    /// Makes sure that a sleep ends at this time. An alarm stays in flight until it is due, because a time limit for
    /// each sleep would make the kernel start and stop a timer every time. If an earlier alarm replaces a later one,
    /// the later one still fires, without effect.
    pub fn wake_at(&mut self, at: Timestamp) {
        if self.alarm.is_some_and(|next| next <= at) {
            return;
        }
        self.alarm = Some(at);
        let left = at.since(self.now());
        let mut wait = self.spare_wait.take().unwrap_or_default();
        *wait = types::Timespec::new().sec(left.as_secs()).nsec(left.subsec_nanos());
        let entry = opcode::Timeout::new(&*wait).build();
        self.submit(Operation::Alarm { at, wait }, entry);
    }

    pub fn take_stop(&mut self) -> Option<Result<(), String>> {
        self.stop.take()
    }

    /// Whether all queued frames have been sent.
    pub fn drained(&self) -> bool {
        self.connections.values().all(|c| c.unsent_bytes == 0 || c.dead)
    }

    pub fn close_descriptors(&mut self) {
        for connection in self.connections.values() {
            connection.close_descriptor();
        }
        for listener in &self.listeners {
            listener.close_descriptor();
        }
    }
}

impl Io for World {
    fn now(&self) -> Timestamp {
        if let Some(now) = self.clock.get() {
            return now;
        }
        let now = Timestamp(self.started.elapsed().as_nanos() as u64);
        self.clock.set(self.short_events.then_some(now));
        now
    }

    fn wall_ms(&self) -> u64 {
        host::machine::unix_ms()
    }

    fn random(&mut self) -> u64 {
        // From the kernel, many at a time. They must be unpredictable, because secrets are made of them too.
        self.random.pop().unwrap_or_else(|| {
            let bytes: [u8; 512] = host::machine::random_bytes();
            self.random.extend(bytes.as_chunks().0.iter().map(|word| u64::from_le_bytes(*word)));
            self.random.pop().expect("just filled")
        })
    }

    fn listen(&mut self, at: SocketAddr) -> io::Result<SocketAddr> {
        self.start_listening(at)
    }

    fn connect(&mut self, to: SocketAddr) -> ConnId {
        self.start_connecting(to)
    }

    fn send(&mut self, conn: ConnId, frame: RawFrame) {
        self.queue_frame(conn, frame);
    }

    fn unsent_bytes(&self, conn: ConnId) -> usize {
        self.connections.get(&conn).map_or(0, |c| c.unsent_bytes)
    }

    fn is_local(&self, ip: std::net::IpAddr) -> bool {
        super::local::is_of_this_host(ip)
    }

    fn close(&mut self, conn: ConnId) {
        self.start_closing(conn);
    }

    fn trust(&mut self, conn: ConnId) {
        if let Some(connection) = self.connections.get_mut(&conn) {
            self.of_strangers_bytes -= connection.of_stranger_bytes.take().unwrap_or(0);
        }
    }

    fn encrypt(&mut self, on: bool) {
        self.encrypts = on;
    }

    fn channel(&self, conn: ConnId) -> Channel {
        self.connections.get(&conn).map_or(Channel::Plain, Connection::channel)
    }

    fn open(&mut self, path: &str, how: OpenHow) -> io::Result<FileHandle> {
        self.files.open(&self.dir, path, how, Segments::ONE)
    }

    fn open_segmented(&mut self, path: &str, how: OpenHow, segments: Segments) -> io::Result<FileHandle> {
        self.files.open(&self.dir, path, how, segments)
    }

    fn lock(&mut self, file: FileHandle) -> io::Result<()> {
        self.files.lock(file)
    }

    fn file_len(&mut self, file: FileHandle) -> io::Result<u64> {
        self.files.len(file)
    }

    fn next_data(&mut self, file: FileHandle, from: u64) -> io::Result<u64> {
        self.files.next_data(file, from)
    }

    fn read(&mut self, file: FileHandle, offset: u64, len: usize, op: OpId) {
        self.start_disk(DiskOp::read(file, offset, len, op));
    }

    fn parts(&mut self) -> Vec<Buf> {
        self.spares.take_parts()
    }

    fn write(&mut self, file: FileHandle, offset: u64, parts: Vec<Buf>, durability: Durability, op: OpId) {
        self.start_disk(DiskOp::write(file, offset, parts, durability, op));
    }

    fn sync(&mut self, file: FileHandle, op: OpId) {
        self.start_disk(DiskOp::sync(file, self.files.segment_count(file), op));
    }

    fn punch(&mut self, file: FileHandle, offset: u64, len: u64, op: OpId) {
        self.start_disk(DiskOp::punch(file, offset, len, op));
    }

    fn preallocate(&mut self, file: FileHandle, offset: u64, len: u64, op: OpId) -> bool {
        self.start_disk(DiskOp::preallocate(file, offset, len, op));
        true
    }

    fn put_blob(&mut self, path: &str, bytes: Vec<u8>, op: OpId) {
        self.blobs.put(self.dir.join(path), bytes, op);
    }

    fn get_blob(&mut self, path: &str) -> io::Result<Option<Vec<u8>>> {
        none_if_missing(std::fs::read(self.dir.join(path)))
    }

    fn disk_space(&mut self) -> io::Result<(u64, u64)> {
        host::machine::space(&self.dir)
    }

    fn set_timer(&mut self, at: Timestamp, id: TimerId) {
        self.next_timer += 1;
        self.timers.push(Reverse((at, self.next_timer, id)));
    }

    fn more_follows(&self) -> bool {
        // Under a steady load of reads the queue may never be empty, and writes must not wait for that.
        self.reads_left > 0 && self.has_happenings()
    }

    fn set_cooperative(&mut self, on: bool) {
        self.scheduling.set_cooperative(on);
    }

    fn stop(&mut self, outcome: Result<(), String>) {
        self.stop.get_or_insert(outcome);
    }
}
