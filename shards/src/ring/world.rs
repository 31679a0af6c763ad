//! The state of a loop: operations in flight, connections, files, timers. Implements [`Io`].

use super::RingConfig;
use super::conn_table::ConnTable;
use super::disk::{self, DiskOps, DiskSlot, Request, What};
use super::files::Files;
use super::local::Flavor;
use super::net::{Connection, Listener};
use super::receive::ReceiveOp;
use super::scheduling::Scheduling;
use super::send::{self, SendOp};
use super::traffic::Traffic;
use super::zero_copy::Lender;
use crate::Channel;
use base::Buf;
use base::Segments;
use base::arena::Arena;
use base::node::{
    ConnId, Durability, Event, FileHandle, Framing, Io, OpId, OpenHow, RawFrame, TimerId, Timestamp,
};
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

/// Marks the user data of a disk operation. The other bits are its [`DiskSlot`].
pub(super) const DISK_TAG: u64 = 1 << 63;
/// Marks the user data of a change of `SO_RCVLOWAT`. The other bits are its connection.
pub(super) const LOW_WATER_TAG: u64 = 1 << 62;

/// An event without the node's message type.
pub(super) enum Happening {
    Accepted { conn: ConnId, peer: SocketAddr },
    Connected { conn: ConnId },
    Frame { conn: ConnId, frame: RawFrame },
    Closed { conn: ConnId, why: String },
    Disk { op: OpId, result: io::Result<Buf> },
}

/// An operation in flight that is not for a disk, with all memory that the kernel may access.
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
    /// Frees an operation of a loop that ends, if this was its last completion.
    pub fn end(&mut self, user_data: u64, flags: u32) {
        if !io_uring::cqueue::more(flags) {
            self.take(user_data);
        }
    }

    /// Frees the table, but not what the kernel may still use.
    pub fn leak(self) {
        self.slots.into_iter().flatten().for_each(std::mem::forget);
    }

    #[inline]
    pub fn insert(&mut self, operation: Operation) -> u64 {
        let index = self.free.pop().unwrap_or_else(|| {
            self.slots.push(None);
            self.slots.len() - 1
        });
        assert!(self.slots[index].is_none(), "two operations have one slot");
        self.slots[index] = Some(operation);
        index as u64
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

/// The clock of [`Instant`], whose arithmetic takes more instructions than the reading.
pub(super) fn monotonic_ns() -> u64 {
    let now = nix::time::ClockId::CLOCK_MONOTONIC.now().expect("Linux has this clock");
    now.tv_sec() as u64 * 1_000_000_000 + now.tv_nsec() as u64
}

pub(super) type BlobDone = Box<dyn Fn(OpId, io::Result<Buf>) + Send>;

pub(super) struct World {
    pub dir: PathBuf,
    pub framing: Framing,
    /// Bytes of frames from all unauthenticated peers.
    pub of_strangers_bytes: usize,
    pub started_ns: u64,
    /// The last reading of the clock, while it serves as the time ([`RingConfig::short_events`]).
    pub clock: Cell<Option<Timestamp>>,
    short_events: bool,
    /// Completed reads that the current pass may still deliver. There is no limit between passes.
    reads_left: usize,
    random: Vec<u64>,
    pub operations: Operations,
    /// Short sends, which are submitted first.
    pub early_sends: Vec<squeue::Entry>,
    pub backlog: Vec<squeue::Entry>,
    /// Receives and guests' polls, which are submitted last: the disk and the peers should not wait for them.
    pub receives: Vec<squeue::Entry>,
    /// Number of disk operations in the backlog.
    pub gathered: usize,
    pub happenings: VecDeque<Happening>,
    pub connections: ConnTable<Connection>,
    pub listeners: Vec<Listener>,
    /// Until the kernel refuses that.
    pub ring_sets_options: bool,
    pub lender: Lender,
    pub traffic: Arc<Traffic>,
    /// Encrypt connections that this node opens from now on.
    pub encrypts: bool,
    /// The servers that get TLS even through a Unix socket.
    pub encrypted_within_host: std::collections::BTreeSet<SocketAddr>,
    /// Connections with queued frames and no send in flight.
    pub wants_send: Vec<ConnId>,
    /// Connections that are being closed, with the time of the request.
    pub closing: VecDeque<(Instant, ConnId)>,
    /// Listeners that failed to accept, with the time of the failure.
    pub deaf: Vec<(Instant, usize)>,
    pub files: Files,
    /// Registered with the ring as its only buffer.
    pub arena: Option<Arc<Arena>>,
    pub disk_ops: DiskOps,
    pub spare_sends: send::Spares,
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
    /// Set when the node has stopped.
    pub stop: Option<Result<(), String>>,
}

impl World {
    pub fn new(config: &RingConfig, blob_done: BlobDone) -> Self {
        World {
            dir: config.dir.clone(),
            framing: config.framing,
            of_strangers_bytes: 0,
            started_ns: 0,
            clock: Cell::new(None),
            short_events: config.short_events,
            reads_left: usize::MAX,
            random: Vec::new(),
            operations: Operations::default(),
            early_sends: Vec::new(),
            backlog: Vec::new(),
            receives: Vec::new(),
            gathered: 0,
            happenings: VecDeque::new(),
            connections: ConnTable::new(),
            listeners: Vec::new(),
            ring_sets_options: true,
            lender: Lender::new(),
            traffic: Traffic::for_new_loop(),
            encrypts: false,
            encrypted_within_host: Default::default(),
            wants_send: Vec::new(),
            closing: VecDeque::new(),
            deaf: Vec::new(),
            files: Files::default(),
            arena: None,
            disk_ops: DiskOps::default(),
            spare_sends: send::Spares::default(),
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
    #[inline(never)]
    pub fn read_clock(&self) -> Timestamp {
        let now = Timestamp(monotonic_ns() - self.started_ns);
        self.clock.set(self.short_events.then_some(now));
        now
    }

    #[inline]
    pub fn submit(&mut self, operation: Operation, entry: squeue::Entry) {
        let user_data = self.operations.insert(operation);
        self.backlog.push(entry.user_data(user_data));
    }

    pub fn watch_mailbox(&mut self, eventfd: RawFd) {
        self.mailbox_fd = eventfd;
        self.read_mailbox(Box::new([0; 8]));
    }

    fn read_mailbox(&mut self, mut counter: Box<[u8; 8]>) {
        let entry = opcode::Read::new(types::Fd(self.mailbox_fd), counter.as_mut_ptr(), 8).build();
        self.submit(Operation::Mailbox { counter }, entry);
    }

    pub fn watch_guest(&mut self, fd: RawFd, takes_turns: bool) {
        let events = libc::EPOLLIN | if takes_turns { libc::EPOLLEXCLUSIVE } else { 0 };
        let entry = opcode::PollAdd::new(types::Fd(fd), events as u32).build();
        let user_data = self.operations.insert(Operation::Guest(fd));
        self.receives.push(entry.user_data(user_data));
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

    #[inline]
    pub fn complete(&mut self, user_data: u64, result: i32, flags: u32) {
        if let Some(slot) = DiskSlot::of(user_data) {
            self.disk_done(slot, result);
        } else if user_data & LOW_WATER_TAG != 0 {
            self.low_water_refused(ConnId(user_data & !LOW_WATER_TAG));
        } else {
            self.complete_operation(user_data, result, flags);
        }
    }

    #[inline(never)]
    fn complete_operation(&mut self, user_data: u64, result: i32, flags: u32) {
        let Some(operation) = self.operations.take(user_data) else { return };
        match operation {
            Operation::Accept(listener) => self.accept_waiting(listener),
            Operation::Connect { conn, .. } => self.connect_done(conn, Flavor::Plain, result),
            Operation::Joined(conn, flavor) => self.connect_done(conn, flavor, result),
            Operation::Offer(receive) => self.offered(receive, result),
            Operation::Receive(receive) => self.received(receive, result, flags),
            Operation::Send(send) => self.sent(send, user_data, result, flags),
            Operation::Mailbox { counter } => self.read_mailbox(counter),
            Operation::Guest(fd) => self.calls.push(fd),
            Operation::Alarm { at, wait } => {
                self.spare_wait = Some(wait);
                self.alarm.take_if(|next| *next == at);
            }
            Operation::Ignored => {}
        }
    }

    /// Puts an operation that will complete again back under its number.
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
    pub fn next_event<M>(&mut self) -> Option<Event<M>> {
        if !self.more_follows() {
            self.reads_left = usize::MAX;
            return None;
        }
        Some(match self.happenings.pop_front()? {
            Happening::Accepted { conn, peer } => Event::Accepted { conn, peer },
            Happening::Connected { conn } => Event::Connected { conn },
            Happening::Frame { conn, frame } => Event::Frame { conn, frame },
            Happening::Closed { conn, why } => Event::Closed { conn, why },
            Happening::Disk { op, result } => {
                self.reads_left -= usize::from(result.as_ref().is_ok_and(|data| !data.is_empty()));
                Event::Disk { op, result }
            }
        })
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

    /// Whether all queued frames have been sent.
    pub fn drained(&self) -> bool {
        self.connections.iter().all(|(_, connection)| connection.is_drained())
    }

    pub fn close_descriptors(&mut self) {
        for (_, connection) in self.connections.iter() {
            connection.close_descriptor();
        }
        for listener in &self.listeners {
            listener.close_descriptor();
        }
    }
}

impl Io for World {
    fn now(&self) -> Timestamp {
        self.clock.get().unwrap_or_else(|| self.read_clock())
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

    fn send_in_batch(&mut self, conn: ConnId, entry: &base::batch::Entry) {
        self.queue_entry(conn, entry);
    }

    fn unsent_bytes(&self, conn: ConnId) -> usize {
        self.connections.get(conn).map_or(0, |c| c.unsent_bytes)
    }

    fn tcp_counts(&self, conn: ConnId) -> Option<base::node::TcpCounts> {
        self.connections.get(conn)?.tcp_counts()
    }

    fn is_local(&self, ip: std::net::IpAddr) -> bool {
        super::local::is_of_this_host(ip)
    }

    fn close(&mut self, conn: ConnId) {
        self.start_closing(conn);
    }

    fn trust(&mut self, conn: ConnId) {
        if let Some(connection) = self.connections.get_mut(conn) {
            self.of_strangers_bytes -= connection.of_stranger_bytes.take().unwrap_or(0);
        }
    }

    fn encrypt(&mut self, on: bool) {
        self.encrypts = on;
    }

    fn encrypt_within_host(&mut self, to: SocketAddr) {
        self.encrypted_within_host.insert(to);
    }

    fn channel(&self, conn: ConnId) -> Channel {
        self.connections.get(conn).map_or(Channel::Plain, Connection::channel)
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
        self.read_into(file, offset, base::BufMut::for_disk(len), op);
    }

    fn read_into(&mut self, file: FileHandle, offset: u64, buffer: base::BufMut, op: OpId) {
        self.start_read(Request { what: What::Read, file, op, offset, total: buffer.len() }, buffer);
    }

    fn parts(&mut self) -> Vec<Buf> {
        self.disk_ops.take_parts()
    }

    fn write(&mut self, file: FileHandle, offset: u64, parts: Vec<Buf>, durability: Durability, op: OpId) {
        let total = parts.iter().map(|part| part.len()).sum();
        self.start_write(Request { what: What::Write(durability), file, op, offset, total }, parts);
    }

    fn sync(&mut self, file: FileHandle, op: OpId) {
        let total = self.files.segment_count(file);
        self.start_without_data(Request { what: What::Sync, file, op, offset: 0, total });
    }

    fn punch(&mut self, file: FileHandle, offset: u64, len: u64, op: OpId) {
        self.start_without_data(Request { what: What::Punch, file, op, offset, total: len as usize });
    }

    fn preallocate(&mut self, file: FileHandle, offset: u64, len: u64, op: OpId) -> bool {
        self.start_without_data(Request { what: What::Preallocate, file, op, offset, total: len as usize });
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
