//! The interface between state machines and the outside world.
//!
//! Every server and the client core is a [`Node`]: synchronous code that handles one [`Event`] at a time and does all
//! I/O through [`Io`]. Two drivers run nodes: `shards::ring` (io_uring, one thread per core) in production, and the
//! deterministic `sim` in tests. A node has no clock, socket, file or thread of its own, so a seed reproduces a
//! run exactly.
//!
//! Guarantees of every driver:
//! - `handle` is called with one event at a time, on one thread, never re-entered;
//! - frames sent on one connection arrive whole and in order, or the connection closes;
//! - no event of a connection follows its `Closed`, and sends to it are silently dropped;
//! - every disk operation completes exactly once with `Event::Disk`, in any order;
//! - operations submitted inside one `handle` call are submitted as one batch after it returns.

use crate::batch::{Batch, Entry};
use crate::buf::Buf;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

/// A connection, unique for the life of the node.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Debug)]
pub struct ConnId(pub u64);

/// An open file of a node.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Debug)]
pub struct FileHandle(pub u32);

/// Chosen by the node, and returned with the completion.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Debug)]
pub struct OpId(pub u64);

/// Chosen by the node, and returned when the timer fires.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Debug)]
pub struct TimerId(pub u64);

/// Monotonic time in nanoseconds since an arbitrary start.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Debug, Default)]
pub struct Timestamp(pub u64);

impl Timestamp {
    pub fn after(self, wait: Duration) -> Timestamp {
        Timestamp(self.0.saturating_add(wait.as_nanos() as u64))
    }

    /// Time since `earlier`; zero if `earlier` is in the future.
    pub fn since(self, earlier: Timestamp) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }
}

/// First byte of every TLS stream (a handshake record). Frames must start differently.
pub const TLS_FIRST_BYTE: u8 = 0x16;
/// First byte of a marker, which stands for frames in shared memory. Frames must start differently.
pub const MARKER_FIRST_BYTE: u8 = 0;

/// How a connection carries its frames.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Channel {
    #[default]
    Plain,
    /// Without TLS, through a Unix socket or shared memory: the frames never leave the host.
    Local,
    /// SHA-256 of the accepting side's certificate. Both ends see the same one unless there is a man in the middle.
    Encrypted { certificate: [u8; 32] },
}

impl Channel {
    /// `None` without TLS.
    pub fn certificate(self) -> Option<[u8; 32]> {
        match self {
            Channel::Plain | Channel::Local => None,
            Channel::Encrypted { certificate } => Some(certificate),
        }
    }
}

/// What a TCP connection has sent since it began. The counts of segments wrap around.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TcpCounts {
    pub peer: IpAddr,
    pub bytes: u64,
    /// Segments with data.
    pub sent: u32,
    /// Those that were sent again, unless the peer has said that it had them already.
    pub lost: u32,
}

/// Bytes of the fixed header in front of every frame.
pub const HEAD_BYTES: usize = 64;

/// A message as the network sees it: header, small metadata, payload.
#[derive(Clone, Debug, PartialEq)]
pub struct RawFrame {
    pub head: [u8; HEAD_BYTES],
    /// Encoded metadata; not block-aligned.
    pub meta: Buf,
    /// Payload, received into an aligned buffer of its own so that O_DIRECT can write it as it is.
    pub payload: Buf,
}

impl RawFrame {
    /// Its length in a stream.
    #[inline]
    pub fn bytes(&self) -> usize {
        HEAD_BYTES + self.meta.len() + self.payload.len()
    }

    /// In the order in which they are sent.
    #[inline]
    pub fn parts(&self) -> [&[u8]; 3] {
        [&self.head, &self.meta, &self.payload]
    }
}

/// Lengths of the metadata and payload that follow a header.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct BodyLength {
    pub meta_bytes: usize,
    pub payload_bytes: usize,
}

/// Gets the body lengths from a header, or says why it is invalid. The wire crate provides this function, so that the
/// driver need not know the format.
pub type Framing = fn(&[u8; HEAD_BYTES]) -> Result<BodyLength, String>;

/// Whether a write completes when it is on stable storage (`Durable`, as with O_DSYNC) or needs a later `sync`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Durability {
    Durable,
    Buffered,
}

/// How a file is spread over several: segment `n` holds the `bytes` from `n * bytes` on.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Segments {
    /// A multiple of the block size.
    pub bytes: u64,
    pub count: u16,
}

impl Segments {
    /// An ordinary file.
    pub const ONE: Segments = Segments { bytes: u64::MAX, count: 1 };

    /// The first segment has the file's own name, so an ordinary file can gain further ones.
    pub fn path(file: &str, segment: u16) -> String {
        if segment == 0 { file.into() } else { format!("{file}.{segment}") }
    }
}

/// How to open a file of the node. Paths are relative to the node's directory.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct OpenHow {
    pub create: bool,
    /// O_DIRECT: offsets, lengths and buffers must be multiples of [`crate::BLOCK_BYTES`].
    pub direct: bool,
    pub read_only: bool,
}

#[derive(Debug)]
pub enum Event<M> {
    /// The first event of a node.
    Start,
    Accepted {
        conn: ConnId,
        peer: SocketAddr,
    },
    /// A connection requested with [`Io::connect`] is established. (Frames may be sent before this.)
    Connected {
        conn: ConnId,
    },
    Frame {
        conn: ConnId,
        frame: RawFrame,
    },
    /// The connection has ended or could not be established. `why` is for people.
    Closed {
        conn: ConnId,
        why: String,
    },
    /// A disk operation has ended. For a read, `Ok` holds the data in full length, with zeros beyond the end of the
    /// file; otherwise an empty buffer.
    Disk {
        op: OpId,
        result: io::Result<Buf>,
    },
    Timer {
        id: TimerId,
    },
    /// From another thread of this process.
    Message(M),
    /// The process was asked to end (SIGTERM). The node finishes its work and calls [`Io::stop`].
    Shutdown,
}

/// A state machine that a driver can run.
pub trait Node {
    type Message: Send + 'static;
    fn handle(&mut self, event: Event<Self::Message>, io: &mut dyn Io);
    /// The kind of message that the node has last worked on since this time, for the log of a long iteration.
    fn doing_since(&self, _: Timestamp) -> Option<&'static str> {
        None
    }

    /// The node, for other event loops on its thread that call it between events.
    fn as_any(&mut self) -> Option<&mut dyn std::any::Any> {
        None
    }
}

/// What a node can do in the outside world.
pub trait Io {
    /// Monotonic time. It may stand still while an event is handled, and does while the host sleeps.
    fn now(&self) -> Timestamp;
    /// Unix time in milliseconds. Only for file times and event logs, and to notice that the host has slept; never for
    /// protocol decisions.
    fn wall_ms(&self) -> u64;
    fn random(&mut self) -> u64;
    /// Random bytes that make a handshake unique.
    fn nonce(&mut self) -> [u8; 32] {
        let mut nonce = [0; 32];
        nonce.chunks_exact_mut(8).for_each(|part| part.copy_from_slice(&self.random().to_le_bytes()));
        nonce
    }

    /// Listens and returns the bound address; port 0 chooses any. Only while starting, because it blocks: for a while
    /// if the port is in use.
    fn listen(&mut self, at: SocketAddr) -> io::Result<SocketAddr>;
    /// Starts to connect; `Connected` or `Closed` follows.
    fn connect(&mut self, to: SocketAddr) -> ConnId;
    /// Whether the address is one of this host. It may take system calls, so callers remember the answer.
    fn is_local(&self, ip: IpAddr) -> bool {
        ip.is_loopback()
    }
    /// Queues a frame. Never blocks; order is kept.
    fn send(&mut self, conn: ConnId, frame: RawFrame);
    /// Like [`Io::send`], for a message that shares its frame with those queued right before and after it. It never waits for
    /// others: the batch ends when the driver would have sent a frame.
    fn send_in_batch(&mut self, conn: ConnId, entry: &Entry) {
        let mut alone = Batch::default();
        alone.push(entry);
        self.send(conn, alone.end_as_frame());
    }
    /// Bytes that are queued and not yet accepted by the kernel, for back-pressure.
    fn unsent_bytes(&self, conn: ConnId) -> usize;
    /// `None` unless the connection uses TCP, and its peer acknowledges at present. It takes system calls.
    fn tcp_counts(&self, _conn: ConnId) -> Option<TcpCounts> {
        None
    }
    /// Closes after the queued frames are sent. `Closed` follows, and no other event of the connection.
    fn close(&mut self, conn: ConnId);
    /// The peer is authenticated. Until then, the memory for its frames counts towards a limit of 64 MiB for all
    /// unauthenticated peers.
    fn trust(&mut self, conn: ConnId) {
        let _ = conn; // By default there is no such limit.
    }
    /// Whether to encrypt connections that this node makes to other hosts from now on (`shards::tls`). Existing ones do
    /// not change, and for accepted ones the other side decides.
    fn encrypt(&mut self, on: bool);
    /// From now on [`Io::encrypt`] also applies to this server, although it may be on this host.
    fn encrypt_within_host(&mut self, to: SocketAddr) {
        let _ = to; // By default no connection is local.
    }
    /// How a connection carries its frames. Known once the first frame has arrived.
    fn channel(&self, conn: ConnId) -> Channel;

    /// Opens a file. Only while starting, because it blocks.
    fn open(&mut self, path: &str, how: OpenHow) -> io::Result<FileHandle>;
    /// Opens a file that is stored in several, because it may outgrow the largest file of its file system. The handle
    /// behaves as one file. Only while starting, because it blocks.
    fn open_segmented(&mut self, path: &str, how: OpenHow, segments: Segments) -> io::Result<FileHandle> {
        let _ = segments; // By default files have no limit.
        self.open(path, how)
    }
    /// Locks an open file against other processes. On return, no write of an earlier holder to the node's files is in
    /// flight. Only while starting, because it blocks: for a killed holder as long as it takes.
    fn lock(&mut self, file: FileHandle) -> io::Result<()> {
        let _ = file; // By default there are no other processes.
        Ok(())
    }
    /// Length of an open file in bytes. Only while starting, because it blocks.
    fn file_len(&mut self, file: FileHandle) -> io::Result<u64>;
    /// Offset of the first data of an open file at or behind `from`, or `u64::MAX`. Only while starting, because it blocks.
    fn next_data(&mut self, file: FileHandle, from: u64) -> io::Result<u64>;
    fn read(&mut self, file: FileHandle, offset: u64, len: usize, op: OpId);
    /// Like [`Io::read`], into the caller's buffer. The completion returns that buffer, or another if the driver can't.
    fn read_into(&mut self, file: FileHandle, offset: u64, buffer: crate::BufMut, op: OpId) {
        self.read(file, offset, buffer.len(), op);
    }
    /// An empty list for the parts of a [`Io::write`], reused from a completed write if possible.
    fn parts(&mut self) -> Vec<Buf> {
        Vec::new()
    }
    /// Writes `parts` one after the other, starting at `offset`.
    fn write(&mut self, file: FileHandle, offset: u64, parts: Vec<Buf>, durability: Durability, op: OpId);
    /// Makes all completed `Buffered` writes of the file durable.
    fn sync(&mut self, file: FileHandle, op: OpId);
    /// Frees the space of a range, which then reads as zeros.
    fn punch(&mut self, file: FileHandle, offset: u64, len: u64, op: OpId);
    /// Gives the holes in a range their space, as contiguous as the file system can; they still read as zeros. Returns
    /// false, and no completion follows, if the driver has no such operation.
    fn preallocate(&mut self, file: FileHandle, offset: u64, len: u64, op: OpId) -> bool {
        let _ = (file, offset, len, op);
        false
    }

    /// Replaces a small file atomically and durably (temporary file, sync, rename).
    fn put_blob(&mut self, path: &str, bytes: Vec<u8>, op: OpId);
    /// Reads a small file; `None` if it does not exist. Only while starting, because it blocks.
    fn get_blob(&mut self, path: &str) -> io::Result<Option<Vec<u8>>>;
    /// Total and free bytes of the file system that contains the node's directory.
    fn disk_space(&mut self) -> io::Result<(u64, u64)>;

    /// Fires once, not before `at`. Timers can't be cancelled: the node ignores those it no longer needs.
    fn set_timer(&mut self, at: Timestamp, id: TimerId);

    /// Whether another event follows in this iteration. The node will handle it before the driver waits for anything.
    fn more_follows(&self) -> bool {
        false
    }

    /// Whether the node's thread gives up some of its rate, so that it and other threads wait less for a core.
    fn set_cooperative(&mut self, _on: bool) {}

    /// Ends the node once queued frames have been sent; the driver returns `outcome`.
    fn stop(&mut self, outcome: Result<(), String>);
}
