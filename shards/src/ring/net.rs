//! Connections of a loop: accept, connect, framed [receive](super::receive), gathered [send](super::send).
//!
//! On an encrypted connection ([`crate::tls`]) everything is received into a separate buffer, and copied to its
//! destination after decryption; data to send is encrypted into one buffer. The first byte of an accepted connection
//! tells whether it is encrypted.
//!
//! Within a host, batches of blocks pass through shared memory ([`crate::shared_frames`]), which the accepting side
//! offers before its first frame.

use super::local::{self, Flavor};
use super::receive::{Inbox, ReceiveOp};
use super::send::SendOp;
use super::world::{Happening, LOW_WATER_TAG, Operation, World};
use super::zero_copy::{Account, is_refusal};
use crate::closer;
use crate::shared_frames::SharedFrames;
use crate::tls::{Channel, Tls};
use base::batch::Entry;
use base::node::{ConnId, HEAD_BYTES, RawFrame};
use io_uring::{cqueue, opcode, squeue, types};
use nix::sys::epoll::{Epoll, EpollCreateFlags, EpollEvent, EpollFlags};
use nix::sys::socket::{
    self, AddressFamily, Backlog, Shutdown, SockFlag, SockType, SockaddrLike, SockaddrStorage,
};
use std::collections::VecDeque;
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::os::fd::{AsRawFd, IntoRawFd, RawFd};
use std::time::{Duration, Instant};

/// A payload from this size on is worth a receive of its own, and the notification of a zero-copy send.
pub(super) const LARGE_PAYLOAD_BYTES: usize = 32 << 10;
/// While more than this is missing of a payload, its receive waits for all of it. TCP would otherwise wake the loop for
/// every few packets.
const AWAITED_PAYLOAD_BYTES: usize = 64 << 10;
/// Bytes to encrypt for one send, not counting the overhead of the records. All of them must be in memory at once.
const SEALED_SEND_BYTES: usize = 512 << 10;
/// Maximum number of bytes in one send. The answers to a [batch of reads](super::read_batches) fit with their headers.
const SEND_BYTES: usize = 4 << 20;
/// Sends up to this size complete immediately, unless the peer reads slowly.
const SMALL_SEND_BYTES: usize = 64 << 10;
/// The same for Unix sockets: a payload of 256 KiB with its header. Their buffer takes this much even with the system's
/// usual limit.
const SMALL_LOCAL_SEND_BYTES: usize = (256 << 10) + (4 << 10);
/// Sends up to this size are submitted before the iteration's disk operations. A write waits longest for its secondaries, so
/// they should have it first (docs/decisions/003-latency-at-depth-1.md).
const EARLY_SEND_BYTES: usize = 16 << 10;
/// Limit for frames of all peers that are not authenticated yet ([`crate::Io::trust`]). A peer may send its first
/// requests before it knows that its password was accepted.
const MOST_BYTES_OF_STRANGERS: usize = 64 << 20;
const CONNECT_TIMEOUT_S: u64 = 3;
/// Time limit for sending what was queued before a close.
const CLOSE_WITHIN: Duration = Duration::from_secs(10);
const LISTEN_AGAIN: Duration = Duration::from_millis(100);
/// How long a starting server waits for a port in use.
const PORT_TIMEOUT: Duration = Duration::from_secs(3);

pub(super) struct Listener {
    /// The ring waits for this, which does not keep the socket open. An operation on the socket itself would keep the
    /// address of a killed server in use until the kernel has closed the files of all dead rings before it.
    readiness: Epoll,
    fd: RawFd,
    /// For a Unix socket: the TCP address it belongs to.
    local: Option<(SocketAddr, Flavor)>,
}

impl Listener {
    pub fn close_descriptor(&self) {
        // Closing is not enough, as the companion may hold the socket a moment longer.
        shutdown(self.fd);
        close(self.fd);
    }
}

pub(super) struct Connection {
    fd: RawFd,
    /// Sends that have not started. New frames join the last.
    queue: VecDeque<Box<SendOp>>,
    loans: Account,
    pub unsent_bytes: usize,
    connected: bool,
    receiving: bool,
    sending: bool,
    /// A Unix socket.
    is_local: bool,
    /// `SO_RCVLOWAT`. While a receive is in flight, it is at most what the peer has still to send of its frame.
    low_water_bytes: usize,
    /// Close the connection once the queue is empty.
    closing: bool,
    /// Why nothing more can be sent. What has arrived is still received.
    send_error: Option<String>,
    /// `Closed` was delivered; only operations in flight still need the connection.
    dead: bool,
    queued_for_send: bool,
    /// For encrypted connections.
    tls: Option<Box<Tls>>,
    shared: Option<SharedFrames>,
    /// This side opened the connection.
    called: bool,
    /// Bytes of frames received while the peer is not authenticated; `None` afterwards.
    pub of_stranger_bytes: Option<usize>,
    /// TLS handshake data, to be sent before any frame.
    handshake: Vec<u8>,
}

impl Connection {
    fn new(fd: RawFd, connected: bool, is_local: bool) -> Self {
        Connection {
            fd,
            queue: VecDeque::new(),
            loans: Account::default(),
            unsent_bytes: 0,
            connected,
            receiving: false,
            sending: false,
            is_local,
            low_water_bytes: 1,
            closing: false,
            send_error: None,
            dead: false,
            queued_for_send: false,
            tls: None,
            shared: None,
            called: !connected,
            of_stranger_bytes: connected.then_some(0),
            handshake: Vec::new(),
        }
    }

    fn small_send_bytes(&self) -> usize {
        if self.is_local { SMALL_LOCAL_SEND_BYTES } else { SMALL_SEND_BYTES }
    }

    /// How much the next receive should wait for: the rest of a payload, or 1.
    fn awaited_bytes(&self, missing_bytes: usize) -> usize {
        // Unix sockets wake their reader anyway, TLS may hold a part of the payload already, and a stranger must not make
        // the socket's buffer grow.
        let awaits = missing_bytes > AWAITED_PAYLOAD_BYTES
            && !self.is_local
            && self.tls.is_none()
            && self.of_stranger_bytes.is_none();
        if awaits { missing_bytes } else { 1 }
    }

    /// Whether something can be sent now.
    #[inline]
    fn has_words(&self) -> bool {
        let sealable = self.tls.as_ref().is_none_or(|tls| tls.channel().is_some());
        self.connected && (!self.handshake.is_empty() || sealable && !self.queue.is_empty())
    }

    /// Enters the connection in `wants_send` if a send can start.
    #[inline]
    fn want_send(&mut self, conn: ConnId, wants_send: &mut Vec<ConnId>) {
        if !self.queued_for_send && !self.sending && !self.dead && self.has_words() {
            self.queued_for_send = true;
            wants_send.push(conn);
        }
    }

    /// Whether the end of the loop would lose no frame of it, and leak no lent memory.
    pub fn is_drained(&self) -> bool {
        self.dead || self.unsent_bytes == 0 && self.loans.is_settled()
    }

    pub fn tcp_counts(&self) -> Option<base::node::TcpCounts> {
        if self.is_local || !self.connected || self.dead {
            return None;
        }
        let info = tcp_info(self.fd).filter(|info| info.tcpi_retransmits < SILENT_AFTER_TIMEOUTS)?;
        Some(base::node::TcpCounts {
            peer: peer_address(self.fd)?.ip().to_canonical(),
            bytes: info.tcpi_bytes_acked,
            sent: info.tcpi_data_segs_out,
            lost: info.tcpi_total_retrans.wrapping_sub(info.tcpi_dsack_dups),
        })
    }

    pub fn channel(&self) -> Channel {
        match &self.tls {
            Some(tls) => tls.channel().unwrap_or_default(),
            None if self.is_local => Channel::Local,
            None => Channel::Plain,
        }
    }

    pub fn close_descriptor(&self) {
        // Closing is not enough, as the companion may hold the socket a moment longer.
        shutdown(self.fd);
        close(self.fd);
    }
}

pub(super) fn empty_message() -> libc::msghdr {
    // SAFETY: all-zero is a valid msghdr: no name, no parts, no control data.
    unsafe { std::mem::zeroed() }
}

pub(super) fn part(bytes: &[u8]) -> libc::iovec {
    libc::iovec { iov_base: bytes.as_ptr() as *mut _, iov_len: bytes.len() }
}

pub(super) fn close(fd: RawFd) {
    closer::release(fd);
    // SAFETY: closes a descriptor that this module owns. Callers make sure that this happens only once.
    unsafe { libc::close(fd) };
}

pub(super) fn shutdown(fd: RawFd) {
    // A failure means that the peer has closed the connection already.
    let _ = socket::shutdown(fd, Shutdown::Both);
}

const ACCEPTS_PER_ITERATION: usize = 64;

impl World {
    pub fn start_listening(&mut self, at: SocketAddr) -> io::Result<SocketAddr> {
        let (fd, bound) = when_free(|| listen(at))
            .map_err(|e| io::Error::new(e.kind(), format!("cannot listen on {at}: {e}")))?;
        self.listen_on(fd, None)?;
        for flavor in [Flavor::Plain, Flavor::Shared] {
            match when_free(|| Ok(local::listen(bound, flavor)?)) {
                Ok(fd) => self.listen_on(fd, Some((bound, flavor)))?,
                Err(error) => tracing::debug!(%bound, ?flavor, %error, "no_local_socket"),
            }
        }
        Ok(bound)
    }

    fn listen_on(&mut self, fd: RawFd, local: Option<(SocketAddr, Flavor)>) -> io::Result<()> {
        let readiness = watch_listener(fd).inspect_err(|_| close(fd))?;
        closer::hold(fd);
        self.listeners.push(Listener { fd, local, readiness });
        self.arm_accept(self.listeners.len() - 1);
        Ok(())
    }

    fn arm_accept(&mut self, listener: usize) {
        let readiness = types::Fd(self.listeners[listener].readiness.0.as_raw_fd());
        self.submit(
            Operation::Accept(listener),
            opcode::PollAdd::new(readiness, libc::POLLIN as u32).build(),
        );
    }

    #[cold]
    pub fn accept_waiting(&mut self, listener: usize) {
        for _ in 0..ACCEPTS_PER_ITERATION {
            match socket::accept4(self.listeners[listener].fd, SockFlag::SOCK_CLOEXEC) {
                Ok(fd) => self.accepted(listener, fd),
                Err(nix::errno::Errno::EAGAIN) => break,
                Err(error) => {
                    tracing::warn!(%error, "accept failed");
                    // Without free descriptors, it would fail again at once.
                    return self.deaf.push((Instant::now(), listener));
                }
            }
        }
        self.arm_accept(listener);
    }

    fn accepted(&mut self, listener: usize, fd: RawFd) {
        let local = self.listeners[listener].local;
        let peer = match local {
            Some((beside, _)) => {
                local::tune(fd);
                SocketAddr::new(beside.ip(), 0)
            }
            None => {
                tune(fd);
                peer_address(fd).unwrap_or_else(|| SocketAddr::from(([0, 0, 0, 0], 0)))
            }
        };
        let shared = matches!(local, Some((_, Flavor::Shared))).then(|| local::offer_memory(fd)).flatten();
        let conn = self.add_connection(Connection { shared, ..Connection::new(fd, true, local.is_some()) });
        self.happenings.push_back(Happening::Accepted { conn, peer });
        self.arm_receive(Box::new(ReceiveOp::new(conn)));
    }

    fn add_connection(&mut self, connection: Connection) -> ConnId {
        closer::hold(connection.fd);
        self.connections.insert(connection)
    }

    pub fn start_connecting(&mut self, to: SocketAddr) -> ConnId {
        let encrypts_locally = self.encrypts && self.encrypted_within_host.contains(&to);
        let local = local::connect(to, !encrypts_locally);
        let fd = match local.map_or_else(|| socket(to).inspect(|fd| tune(*fd)), |(fd, _)| Ok(fd)) {
            Ok(fd) => fd,
            Err(error) => {
                let conn = self.connections.new_id();
                self.happenings
                    .push_back(Happening::Closed { conn, why: format!("no socket for {to}: {error}") });
                return conn;
            }
        };
        let mut connection = Connection::new(fd, false, local.is_some());
        if encrypts_locally || self.encrypts && local.is_none() {
            let mut handshake = Vec::new();
            let tls = Tls::caller().and_then(|mut tls| {
                tls.receive(&mut [], &mut handshake, |_| Ok(()))?;
                Ok(tls)
            });
            match tls {
                Ok(tls) => (connection.tls, connection.handshake) = (Some(Box::new(tls)), handshake),
                Err(why) => {
                    let conn = self.add_connection(connection);
                    self.closed(conn, why);
                    return conn;
                }
            }
        }
        let conn = self.add_connection(connection);
        if let Some((_, flavor)) = local {
            // The connection is established already, but the node must learn of it in an event of its own.
            self.submit(Operation::Joined(conn, flavor), opcode::Nop::new().build());
            return conn;
        }
        let addr = Box::new(SockaddrStorage::from(to));
        let timeout = Box::new(types::Timespec::new().sec(CONNECT_TIMEOUT_S));
        let connect = opcode::Connect::new(types::Fd(fd), addr.as_ptr(), addr.len()).build();
        let limit = opcode::LinkTimeout::new(&*timeout).build();
        self.submit(
            Operation::Connect { conn, _addr: addr, _timeout: timeout },
            connect.flags(squeue::Flags::IO_LINK),
        );
        self.submit(Operation::Ignored, limit);
        conn
    }

    #[cold]
    pub fn connect_done(&mut self, conn: ConnId, flavor: Flavor, result: i32) {
        let Some(connection) = self.connections.get_mut(conn) else { return };
        if result < 0 {
            let why = match -result {
                libc::ECANCELED => "timed out".to_string(),
                errno => io::Error::from_raw_os_error(errno).to_string(),
            };
            return self.closed(conn, why);
        }
        connection.connected = true;
        if connection.closing && connection.queue.is_empty() {
            return self.closed(conn, "closed by this side".into());
        }
        let mut receive = Box::new(ReceiveOp::new(conn));
        if connection.tls.is_some() {
            receive.expect_sealed(0);
        } else if !connection.closing {
            self.happenings.push_back(Happening::Connected { conn });
        }
        connection.want_send(conn, &mut self.wants_send);
        if flavor == Flavor::Shared {
            connection.receiving = true;
            let entry = opcode::PollAdd::new(types::Fd(connection.fd), libc::POLLIN as u32).build();
            self.submit(Operation::Offer(receive), entry);
        } else {
            self.arm_receive(receive);
        }
    }

    /// The server's offer of shared memory has arrived, or the connection has ended.
    #[cold]
    pub fn offered(&mut self, receive: Box<ReceiveOp>, result: i32) {
        let conn = receive.conn;
        let Some(connection) = self.connections.get_mut(conn) else { return };
        connection.receiving = false;
        if connection.dead {
            return self.bury(conn);
        }
        if result < 0 {
            return self.closed(conn, io::Error::from_raw_os_error(-result).to_string());
        }
        connection.shared = local::accept_memory(connection.fd);
        self.arm_receive(receive);
    }

    fn arm_receive(&mut self, mut receive: Box<ReceiveOp>) {
        let Some(connection) = self.connections.get_mut(receive.conn) else { return };
        connection.receiving = true;
        let awaited_bytes = connection.awaited_bytes(receive.missing_bytes());
        receive.polls_first |= awaited_bytes > 1;
        if std::mem::replace(&mut connection.low_water_bytes, awaited_bytes) != awaited_bytes {
            if self.ring_sets_options {
                let entry = receive.low_water_entry(connection.fd, awaited_bytes);
                self.receives.push(entry.user_data(LOW_WATER_TAG | receive.conn.0));
            } else {
                set_low_water(connection.fd, awaited_bytes);
            }
        }
        let entry = receive.entry(connection.fd);
        let user_data = self.operations.insert(Operation::Receive(receive));
        self.receives.push(entry.user_data(user_data));
    }

    /// A ring can set the options of a socket from Linux 6.7 on.
    #[cold]
    pub fn low_water_refused(&mut self, conn: ConnId) {
        self.ring_sets_options = false;
        if let Some(connection) = self.connections.get(conn) {
            set_low_water(connection.fd, connection.low_water_bytes);
        }
    }

    pub fn received(&mut self, mut receive: Box<ReceiveOp>, result: i32, flags: u32) {
        let conn = receive.conn;
        receive.polls_first = !cqueue::sock_nonempty(flags);
        let Some(connection) = self.connections.get_mut(conn) else { return };
        connection.receiving = false;
        if connection.dead {
            return self.bury(conn);
        }
        let (closing, is_stranger) = (connection.closing, connection.of_stranger_bytes.is_some());
        if result > 0 && !connection.called && receive.begins_tls() {
            match Tls::listener() {
                Ok(tls) => connection.tls = Some(Box::new(tls)),
                Err(why) => return self.closed(conn, why),
            }
            receive.expect_sealed(result as usize);
        }
        match result {
            0 if closing => self.closed(conn, "closed by this side".into()),
            0 => self.closed(conn, "closed by the peer".into()),
            n if n == -libc::EINTR || n == -libc::EAGAIN => self.arm_receive(receive),
            n if n < 0 => self.closed(conn, io::Error::from_raw_os_error(-n).to_string()),
            n => {
                let mut inbox = Inbox {
                    conn,
                    framing: self.framing,
                    happenings: &mut self.happenings,
                    body_bytes: 0,
                    traffic: &self.traffic,
                };
                let earlier_happenings = inbox.happenings.len();
                let taken = match &mut connection.tls {
                    None => {
                        let count = receive.consume(connection.fd, n as usize);
                        receive.take(count, connection.shared.as_mut(), &mut inbox)
                    }
                    Some(tls) => {
                        let stood = tls.channel().is_some();
                        let words = &mut connection.handshake;
                        let taken = receive.take_sealed(n as usize, tls, words, &mut inbox);
                        if !stood && tls.channel().is_some() && connection.called {
                            inbox.happenings.push_back(Happening::Connected { conn });
                        }
                        connection.want_send(conn, &mut self.wants_send);
                        taken
                    }
                };
                if closing {
                    inbox.happenings.truncate(earlier_happenings);
                }
                if let Some(bytes) = &mut connection.of_stranger_bytes {
                    *bytes += inbox.body_bytes;
                    self.of_strangers_bytes += inbox.body_bytes;
                    self.make_room_for_strangers();
                }
                match taken {
                    Ok(()) => self.arm_receive(receive),
                    Err(why) => {
                        // Strangers could fill the disk of the log.
                        if !is_stranger {
                            tracing::warn!(conn = conn.0, %why, "closing connection: bad frame");
                        }
                        self.closed(conn, why);
                    }
                }
            }
        }
    }

    /// If unauthenticated peers have sent too much together, closes the oldest of their connections.
    #[cold]
    fn make_room_for_strangers(&mut self) {
        while self.of_strangers_bytes > MOST_BYTES_OF_STRANGERS {
            let has_sent = |c: &Connection| c.of_stranger_bytes.is_some_and(|bytes| bytes > 0);
            let Some(oldest) =
                self.connections.iter().filter(|(_, c)| has_sent(c)).map(|(conn, _)| conn).min()
            else {
                return;
            };
            self.closed(oldest, "it has sent too much without authentication".into());
        }
    }

    #[inline]
    pub fn queue_frame(&mut self, conn: ConnId, frame: RawFrame) {
        let bytes = frame.bytes();
        self.queue(conn, bytes, |send| {
            send.push(frame);
            bytes
        });
    }

    #[inline]
    pub fn queue_entry(&mut self, conn: ConnId, entry: &Entry) {
        self.queue(conn, HEAD_BYTES + entry.bytes(), |send| send.push_entry(entry));
    }

    /// Finds a send with room for `most_bytes`. `push` returns how many it has added.
    #[inline(always)]
    fn queue(&mut self, conn: ConnId, most_bytes: usize, push: impl FnOnce(&mut SendOp) -> usize) {
        let Some(c) = self.connections.get_mut(conn) else { return };
        if c.dead || c.closing || c.send_error.is_some() {
            return;
        }
        let max_bytes = if c.tls.is_some() { SEALED_SEND_BYTES } else { SEND_BYTES };
        let send = match c.queue.back_mut() {
            Some(last) if last.has_room(most_bytes, max_bytes) => last,
            _ => {
                c.queue.push_back(self.spare_sends.take(conn));
                c.want_send(conn, &mut self.wants_send);
                c.queue.back_mut().expect("just queued")
            }
        };
        c.unsent_bytes += push(send);
    }

    /// Starts one send for every connection with queued frames. Called once per iteration, so that all frames of an
    /// iteration are sent together. Returns how many of the sends will probably complete during submission, and need
    /// nothing done then.
    #[inline]
    pub fn start_sends(&mut self) -> usize {
        let mut small = 0;
        for index in 0..self.wants_send.len() {
            small += usize::from(self.start_send(self.wants_send[index]));
        }
        self.wants_send.clear();
        small
    }

    fn start_send(&mut self, conn: ConnId) -> bool {
        let Some(c) = self.connections.get_mut(conn) else { return false };
        c.queued_for_send = false;
        if c.dead || c.sending || !c.has_words() {
            return false;
        }
        let is_in_handshake = c.tls.as_ref().is_some_and(|tls| tls.channel().is_none());
        let queued = if is_in_handshake { None } else { c.queue.pop_front() };
        let mut send = queued.unwrap_or_else(|| self.spare_sends.take(conn));
        send.end_batch();
        if let Some(tls) = &mut c.tls {
            if let Err(why) = send.seal(tls, &mut c.handshake, &mut self.spare_sends) {
                self.closed(conn, why);
                return false;
            }
        } else if let Some(shared) = &mut c.shared {
            send.share(shared);
        } else if send.suits_zero_copy() && !c.is_local {
            send.loan = self.lender.lend(&mut c.loans, send.frame_bytes, &self.traffic);
        }
        if send.loan.is_none() {
            self.traffic.sent_copied.add(send.frame_bytes);
        }
        c.sending = true;
        let is_small = send.left_bytes <= c.small_send_bytes() && send.loan.is_none() && c.queue.is_empty();
        let list =
            if send.left_bytes <= EARLY_SEND_BYTES { &mut self.early_sends } else { &mut self.backlog };
        let entry = send.entry(c.fd);
        list.push(entry.user_data(self.operations.insert(Operation::Send(send))));
        is_small
    }

    /// Handles a result or a notification. The send keeps its `user_data` until it expects neither.
    pub fn sent(&mut self, mut send: Box<SendOp>, user_data: u64, result: i32, flags: u32) {
        match &mut send.loan {
            Some(loan) if cqueue::notif(flags) => loan.complete(result, flags),
            Some(loan) if loan.awaits_result() => {
                loan.complete(result, flags);
                self.continue_send(&mut send, user_data, if is_refusal(result) { 0 } else { result });
                self.traffic.sent_copied.add(send.left_bytes);
            }
            _ => self.continue_send(&mut send, user_data, result),
        }
        if let Some(loan) = send.loan.take_if(|loan| loan.is_over()) {
            let account = self.connections.get_mut(send.conn).map(|c| &mut c.loans);
            self.lender.settle(loan, account, &self.traffic);
        }
        if send.left_bytes > 0 || send.loan.is_some() {
            self.keep(user_data, Operation::Send(send));
        } else {
            self.spare_sends.keep(send);
        }
    }

    /// Submits the rest of a send, or frees its connection for the next.
    #[inline]
    fn continue_send(&mut self, send: &mut SendOp, user_data: u64, result: i32) {
        let c = self.connections.get_mut(send.conn).expect("a connection stays while it sends");
        let has_failed = result < 0 && !matches!(-result, libc::EINTR | libc::EAGAIN);
        send.advance(if c.dead || has_failed { send.left_bytes } else { result.max(0) as usize });
        if send.left_bytes > 0 {
            return self.backlog.push(send.entry(c.fd).user_data(user_data));
        }
        c.sending = false;
        c.unsent_bytes -= send.frame_bytes;
        if c.dead {
            self.bury(send.conn);
        } else if has_failed {
            // The peer may have sent more before it closed. The receive in flight gets that, and then the end.
            c.send_error = Some(io::Error::from_raw_os_error(-result).to_string());
            c.queue.clear();
            c.unsent_bytes = 0;
            shutdown(c.fd);
        } else if c.closing && c.queue.is_empty() {
            shutdown(c.fd);
        } else {
            c.want_send(send.conn, &mut self.wants_send);
        }
    }

    pub fn start_closing(&mut self, conn: ConnId) {
        self.happenings.retain(|next| match next {
            Happening::Connected { conn: of } | Happening::Frame { conn: of, .. } => *of != conn,
            _ => true,
        });
        let Some(c) = self.connections.get_mut(conn) else { return };
        if c.dead || std::mem::replace(&mut c.closing, true) {
            return;
        }
        if c.tls.as_ref().is_some_and(|tls| tls.channel().is_none()) {
            c.queue.clear(); // The handshake may never finish, and without it nothing can be encrypted.
        }
        if c.connected && c.queue.is_empty() && !c.sending {
            shutdown(c.fd);
        }
        self.closing.push_back((Instant::now(), conn));
    }

    /// Handles deadlines of connections and listeners. Called once per iteration.
    #[inline]
    pub fn look_after_connections(&mut self) {
        if !self.closing.is_empty() || !self.deaf.is_empty() {
            self.check_deadlines();
        }
    }

    #[cold]
    fn check_deadlines(&mut self) {
        while let Some((since, conn)) = self.closing.front().copied()
            && since.elapsed() >= CLOSE_WITHIN
        {
            self.closing.pop_front();
            if self.connections.get(conn).is_some_and(|c| !c.dead) {
                self.closed(conn, "closed by this side, before all was sent".into());
            }
        }
        while let Some((_, listener)) = self.deaf.pop_if(|(since, _)| since.elapsed() >= LISTEN_AGAIN) {
            self.arm_accept(listener);
        }
    }

    #[cold]
    fn closed(&mut self, conn: ConnId, why: String) {
        let Some(c) = self.connections.get_mut(conn).filter(|c| !c.dead) else { return };
        let why = c.send_error.take().unwrap_or(why);
        c.dead = true;
        self.of_strangers_bytes -= c.of_stranger_bytes.take().unwrap_or(0);
        c.queue.clear();
        shutdown(c.fd);
        self.happenings.push_back(Happening::Closed { conn, why });
        self.bury(conn);
    }

    /// Removes a dead connection once no operation uses it any more.
    #[cold]
    fn bury(&mut self, conn: ConnId) {
        if let Some(c) = self.connections.get(conn)
            && c.dead
            && !c.receiving
            && !c.sending
        {
            c.close_descriptor();
            self.connections.remove(conn);
        }
    }
}

fn socket(family_of: SocketAddr) -> io::Result<RawFd> {
    let family = if family_of.is_ipv4() { AddressFamily::Inet } else { AddressFamily::Inet6 };
    Ok(socket::socket(family, SockType::Stream, SockFlag::SOCK_CLOEXEC, None)?.into_raw_fd())
}

pub(super) fn set_option(fd: RawFd, level: i32, name: i32, value: i32) {
    // SAFETY: passes a live i32 with its size. If the option is refused, that only costs speed.
    unsafe { libc::setsockopt(fd, level, name, (&raw const value).cast(), size_of::<i32>() as u32) };
}

/// A peer that has let so many retransmissions in a row time out is gone, or cut off.
const SILENT_AFTER_TIMEOUTS: u8 = 2;

fn tcp_info(fd: RawFd) -> Option<libc::tcp_info> {
    // SAFETY: the struct consists of integers, for which zeros are valid.
    let mut info: libc::tcp_info = unsafe { std::mem::zeroed() };
    let mut len = size_of_val(&info) as libc::socklen_t;
    // SAFETY: passes a live struct with its size, and the kernel writes no more than that.
    let result = unsafe {
        libc::getsockopt(fd, libc::IPPROTO_TCP, libc::TCP_INFO, (&raw mut info).cast(), &raw mut len)
    };
    (result == 0).then_some(info)
}

/// Makes a TCP socket readable only when it has so many bytes, is full, or has ended.
pub fn set_low_water(fd: RawFd, bytes: usize) {
    set_option(fd, libc::SOL_SOCKET, libc::SO_RCVLOWAT, bytes as i32);
}

/// Sends small frames immediately, and detects a dead path by keep-alive even if nothing is sent.
fn tune(fd: RawFd) {
    set_option(fd, libc::IPPROTO_TCP, libc::TCP_NODELAY, 1);
    set_option(fd, libc::SOL_SOCKET, libc::SO_KEEPALIVE, 1);
    set_option(fd, libc::IPPROTO_TCP, libc::TCP_KEEPIDLE, 5);
    set_option(fd, libc::IPPROTO_TCP, libc::TCP_KEEPINTVL, 2);
    set_option(fd, libc::IPPROTO_TCP, libc::TCP_KEEPCNT, 3);
    set_option(fd, libc::IPPROTO_TCP, libc::TCP_USER_TIMEOUT, 10_000);
}

/// Makes a listening socket non-blocking, and returns a descriptor that is readable while connections wait there.
fn watch_listener(fd: RawFd) -> nix::Result<Epoll> {
    // SAFETY: the caller owns the socket, which stays open during this call.
    let listener = unsafe { std::os::fd::BorrowedFd::borrow_raw(fd) };
    nix::fcntl::fcntl(listener, nix::fcntl::FcntlArg::F_SETFL(nix::fcntl::OFlag::O_NONBLOCK))?;
    let readiness = Epoll::new(EpollCreateFlags::EPOLL_CLOEXEC)?;
    readiness.add(listener, EpollEvent::new(EpollFlags::EPOLLIN, 0))?;
    Ok(readiness)
}

/// Binds an address. The ports of a killed process become free a little after its locks, so one that is in use is tried
/// again for a while.
fn when_free<T>(mut bind: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    let began = Instant::now();
    loop {
        match bind() {
            Err(e) if e.kind() == io::ErrorKind::AddrInUse && began.elapsed() < PORT_TIMEOUT => {}
            result => return result,
        }
        std::thread::sleep(Duration::from_millis(20));
    }
}

fn listen(at: SocketAddr) -> io::Result<(RawFd, SocketAddr)> {
    let listener = TcpListener::bind(at)?;
    // The library lets only 128 connections wait.
    socket::listen(&listener, Backlog::new(1024)?)?;
    let bound = listener.local_addr()?;
    Ok((listener.into_raw_fd(), bound))
}

fn peer_address(fd: RawFd) -> Option<SocketAddr> {
    let peer: SockaddrStorage = socket::getpeername(fd).ok()?;
    let v4 = peer.as_sockaddr_in().map(|at| SocketAddr::from(*at));
    v4.or_else(|| peer.as_sockaddr_in6().map(|at| SocketAddr::from(*at)))
}
