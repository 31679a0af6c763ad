//! Uses a vhost-user-blk server as QEMU and a guest's driver together would, for `pcs-bench` and the tests: shared
//! memory, event index, kicks and interrupts. It can reconnect to a new server, and migrate to another.

mod ring;

pub use crate::virtqueue::{Descriptor, F_INDIRECT, F_NEXT, F_WRITE};
pub use ring::{GUEST_BASE, NO_STATUS, QUEUE_SIZE, Ring, USER_BASE, Used};

use crate::blk::{F_EVENT_IDX, F_RO, SECTOR_BYTES};
use crate::inflight::GuestRecord;
use crate::memory::LOG_PAGE_BYTES;
use crate::message::{self, *};
use nix::errno::Errno;
use nix::sys::epoll::{Epoll, EpollCreateFlags, EpollEvent, EpollFlags, EpollTimeout};
use nix::sys::eventfd::{EfdFlags, EventFd};
use shards::shared_memory::{Mapping, anonymous_file};
use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// The longest wait for the server.
const TIMEOUT: Duration = Duration::from_secs(90);
const CONFIG_BYTES: u32 = 60;
/// Epoll's names for the call eventfd and for the server's socket.
const INTERRUPT: u64 = 0;
const HANGUP: u64 = 1;

/// The shape of the shared memory.
#[derive(Clone, Copy, Debug)]
pub struct Layout {
    pub queues: u16,
    /// Requests that each queue can have in flight, at most [`QUEUE_SIZE`].
    pub slots: u16,
    pub buffer_bytes: usize,
}

/// One queue. Each can be used by a thread of its own.
pub struct Queue {
    pub ring: Ring,
    kick: EventFd,
    call: EventFd,
    epoll: Epoll,
}

impl Queue {
    fn new(ring: Ring) -> io::Result<Queue> {
        let eventfd = || EventFd::from_flags(EfdFlags::EFD_CLOEXEC | EfdFlags::EFD_NONBLOCK);
        let (kick, call, epoll) = (eventfd()?, eventfd()?, Epoll::new(EpollCreateFlags::EPOLL_CLOEXEC)?);
        // Edge-triggered, like an interrupt: the counter is never read.
        epoll.add(&call, EpollEvent::new(EpollFlags::EPOLLIN | EpollFlags::EPOLLET, INTERRUPT))?;
        Ok(Queue { ring, kick, call, epoll })
    }

    /// Shows the submitted requests to the server, and wakes it if it sleeps.
    pub fn kick(&mut self) {
        if self.ring.publish() {
            let _ = self.kick.write(1); // This fails only if the counter is full, and so readable.
        }
    }

    /// Kicks, and waits for the next result.
    pub fn wait(&mut self) -> io::Result<Used> {
        self.kick();
        loop {
            if let Some(used) = self.ring.next_used() {
                return Ok(used);
            }
            if self.ring.enable_interrupt() {
                continue;
            }
            let mut event = [EpollEvent::empty()];
            match self.epoll.wait(&mut event, EpollTimeout::try_from(TIMEOUT).expect("it is short enough")) {
                Ok(0) => return Err(io::Error::new(io::ErrorKind::TimedOut, "the server does not answer")),
                Ok(_) if event[0].data() == HANGUP => return self.ring.next_used().ok_or_else(closed),
                Ok(_) | Err(Errno::EINTR) => {}
                Err(error) => return Err(error.into()),
            }
        }
    }
}

fn closed() -> io::Error {
    io::Error::new(io::ErrorKind::ConnectionAborted, "the server has closed the connection")
}

struct Connection {
    socket: UnixStream,
    backend_channel: Option<UnixStream>,
    features: u64,
    protocol_features: u64,
}

impl Connection {
    fn open(path: &Path) -> io::Result<Connection> {
        let socket = UnixStream::connect(path)?;
        socket.set_read_timeout(Some(TIMEOUT))?;
        let mut connection = Connection { socket, backend_channel: None, features: 0, protocol_features: 0 };
        connection.features = connection.number(GET_FEATURES)?;
        if connection.features & F_PROTOCOL_FEATURES != 0 {
            connection.protocol_features = connection.number(GET_PROTOCOL_FEATURES)? & PROTOCOL_FEATURES;
        }
        if !connection.has(P_REPLY_ACK | P_CONFIG | P_CONFIGURE_MEM_SLOTS)
            || connection.features & F_EVENT_IDX == 0
        {
            return Err(io::Error::other(
                "the server lacks REPLY_ACK, CONFIG, CONFIGURE_MEM_SLOTS or EVENT_IDX",
            ));
        }
        message::send(
            &connection.socket,
            SET_PROTOCOL_FEATURES,
            0,
            &connection.protocol_features.to_ne_bytes(),
            &[],
        )?;
        connection.set(SET_OWNER, &[], &[])?;
        if connection.has(P_BACKEND_REQ) {
            let (ours, theirs) = UnixStream::pair()?;
            ours.set_read_timeout(Some(TIMEOUT))?;
            connection.set(SET_BACKEND_REQ_FD, &[], &[theirs.as_raw_fd()])?;
            connection.backend_channel = Some(ours);
        }
        Ok(connection)
    }

    fn has(&self, protocol_features: u64) -> bool {
        self.protocol_features & protocol_features == protocol_features
    }

    fn ask(&self, request: u32, flags: u32, payload: &[u8], files: &[RawFd]) -> io::Result<Message> {
        message::send(&self.socket, request, flags, payload, files)?;
        Message::receive(&self.socket)?.filter(|reply| reply.request == request).ok_or_else(closed)
    }

    fn number(&self, request: u32) -> io::Result<u64> {
        self.ask(request, 0, &[], &[])?.u64(0).map_err(io::Error::other)
    }

    fn set(&self, request: u32, payload: &[u8], files: &[RawFd]) -> io::Result<()> {
        match self.ask(request, NEED_REPLY, payload, files)?.u64(0) {
            Ok(0) => Ok(()),
            _ => Err(io::Error::other(format!("the server has refused request {request}"))),
        }
    }
}

pub struct Driver {
    pub queues: Vec<Queue>,
    connection: Connection,
    memory: File,
    /// The payload and the file of `SET_INFLIGHT_FD`.
    inflight: Option<(Vec<u8>, File)>,
    log: Option<Mapping>,
}

fn numbers(values: &[u64]) -> Vec<u8> {
    values.iter().flat_map(|value| value.to_ne_bytes()).collect()
}

impl Driver {
    /// Connects, and starts the queues.
    pub fn connect(socket: &Path, layout: Layout) -> io::Result<Driver> {
        let queue_bytes = Ring::bytes(layout.slots, layout.buffer_bytes);
        let bytes = (queue_bytes * usize::from(layout.queues)) as u64;
        let memory = anonymous_file("vhost-driver", bytes)?;
        let mapping = Arc::new(Mapping::new(&memory, 0, bytes)?);
        let ring = |index| Ring::new(mapping.clone(), index * queue_bytes, layout.slots, layout.buffer_bytes);
        let queues = (0..usize::from(layout.queues)).map(ring).map(Queue::new).collect::<io::Result<_>>()?;
        let mut driver =
            Driver { queues, connection: Connection::open(socket)?, memory, inflight: None, log: None };
        driver.start(None)?;
        Ok(driver)
    }

    /// Continues with a new server after the last one has exited. As QEMU does, it names the used index as the base.
    pub fn reconnect(&mut self, socket: &Path) -> io::Result<()> {
        self.replace_connection(socket)?;
        self.start(None)
    }

    /// Stops the queues and starts them on another server, without the inflight record. Returns the connection to the
    /// first server, which QEMU keeps too. Unless [`Driver::start_log`] came before, that one keeps the disk while it is open.
    pub fn migrate(&mut self, socket: &Path) -> io::Result<UnixStream> {
        let bases = self.stop()?;
        let source = self.move_to(socket)?;
        self.start_at(&bases)?;
        Ok(source)
    }

    /// The middle of [`Driver::migrate`]: the machine has reached the other server, and is paused there.
    pub fn move_to(&mut self, socket: &Path) -> io::Result<UnixStream> {
        self.inflight = None;
        self.replace_connection(socket)
    }

    /// Starts the queues for the first time after [`Driver::move_to`].
    pub fn start_at(&mut self, bases: &[u16]) -> io::Result<()> {
        self.start(Some(bases))
    }

    fn replace_connection(&mut self, socket: &Path) -> io::Result<UnixStream> {
        // A thread of a server that was just killed can still accept the connection. QEMU then connects again.
        let connection = Connection::open(socket).or_else(|_| Connection::open(socket))?;
        let old = std::mem::replace(&mut self.connection, connection).socket;
        self.log = None;
        // This fails if the queues have not run on that connection.
        self.queues.iter().for_each(|queue| _ = queue.epoll.delete(&old));
        Ok(old)
    }

    /// Stops the queues. Returns the next index of each available ring.
    pub fn stop(&mut self) -> io::Result<Vec<u16>> {
        let stop = |index| {
            let reply = self.connection.ask(GET_VRING_BASE, 0, &pair(index, 0), &[])?;
            reply.u32(4).map(|base| base as u16).map_err(io::Error::other)
        };
        (0..self.queues.len() as u32).map(stop).collect()
    }

    /// Starts the queues again after [`Driver::stop`], as when a paused guest continues.
    pub fn resume(&mut self, bases: &[u16]) -> io::Result<()> {
        for ((index, queue), base) in (0..).zip(&self.queues).zip(bases) {
            self.connection.set(SET_VRING_BASE, &pair(index, (*base).into()), &[])?;
            self.connection.set(SET_VRING_CALL, &numbers(&[index.into()]), &[queue.call.as_raw_fd()])?;
            self.connection.set(SET_VRING_KICK, &numbers(&[index.into()]), &[queue.kick.as_raw_fd()])?;
            self.connection.set(SET_VRING_ENABLE, &pair(index, 1), &[])?;
        }
        Ok(())
    }

    fn start(&mut self, bases: Option<&[u16]>) -> io::Result<()> {
        let (connection, count) = (&self.connection, self.queues.len() as u16);
        let offered = if connection.has(P_MQ) { connection.number(GET_QUEUE_NUM)? } else { 1 };
        if offered < count.into() {
            return Err(io::Error::other(format!("the server has {offered} queues, not {count}")));
        }
        self.set_features()?;
        if connection.has(P_INFLIGHT_SHMFD) {
            if self.inflight.is_none() {
                let shape = [count, QUEUE_SIZE, 0, 0].map(u16::to_ne_bytes);
                let mut reply =
                    connection.ask(GET_INFLIGHT_FD, 0, &[&[0; 16], shape.as_flattened()].concat(), &[])?;
                let file = reply.take_file().map_err(io::Error::other)?;
                self.inflight = Some((reply.payload, file));
            }
            let (payload, file) = self.inflight.as_ref().expect("it was just set");
            connection.set(SET_INFLIGHT_FD, payload, &[file.as_raw_fd()])?;
        }
        let region = numbers(&[0, GUEST_BASE, self.memory.metadata()?.len(), USER_BASE, 0]);
        connection.set(ADD_MEM_REG, &region, &[self.memory.as_raw_fd()])?;
        for (index, queue) in (0..).zip(&self.queues) {
            let base = bases.map_or_else(|| queue.ring.used_index(), |bases| bases[index as usize]);
            connection.set(SET_VRING_NUM, &pair(index, QUEUE_SIZE.into()), &[])?;
            connection.set(SET_VRING_BASE, &pair(index, base.into()), &[])?;
            self.set_addresses(index)?;
            connection.set(SET_VRING_CALL, &numbers(&[index.into()]), &[queue.call.as_raw_fd()])?;
            connection.set(SET_VRING_KICK, &numbers(&[index.into()]), &[queue.kick.as_raw_fd()])?;
            connection.set(SET_VRING_ENABLE, &pair(index, 1), &[])?;
            queue.epoll.add(&connection.socket, EpollEvent::new(EpollFlags::EPOLLRDHUP, HANGUP))?;
        }
        Ok(())
    }

    fn set_features(&self) -> io::Result<()> {
        // Bit 34 is the packed ring, which another server may offer.
        let unwanted = 1 << 34 | if self.log.is_some() { 0 } else { F_LOG_ALL };
        self.connection.set(SET_FEATURES, &numbers(&[self.connection.features & !unwanted]), &[])
    }

    fn set_addresses(&self, index: u32) -> io::Result<()> {
        let at = self.queues[index as usize].ring.addresses(self.log.is_some());
        let addresses = numbers(&[at.descriptors, at.used, at.available, at.log.unwrap_or(0)]);
        self.connection.set(SET_VRING_ADDR, &[pair(index, at.log.is_some().into()), addresses].concat(), &[])
    }

    /// The guest's writer generation, if a server has stored one in the inflight region.
    pub fn generation(&self) -> Option<u64> {
        let (_, region) = self.inflight.as_ref()?;
        let mapping = Mapping::new(region, 0, region.metadata().ok()?.len()).ok()?;
        GuestRecord::new(Arc::new(mapping))?.load()?.generation().map(|generation| generation.0)
    }

    /// The files of the guest's memory and of the inflight region.
    pub fn files(&self) -> (&File, Option<&File>) {
        (&self.memory, self.inflight.as_ref().map(|(_, file)| file))
    }

    pub fn is_read_only(&self) -> bool {
        self.connection.features & F_RO != 0
    }

    /// Reads from the configuration space. The result is empty if the server refuses.
    pub fn config(&self, offset: u32, len: u32) -> io::Result<Vec<u8>> {
        let payload = [pair(offset, len), vec![0; 4 + len as usize]].concat();
        let reply = self.connection.ask(GET_CONFIG, 0, &payload, &[])?;
        Ok(reply.payload.get(CONFIG_HEADER_BYTES..).unwrap_or_default().to_vec())
    }

    pub fn capacity_bytes(&self) -> io::Result<u64> {
        let config = self.config(0, CONFIG_BYTES)?;
        let sectors = config.first_chunk().ok_or_else(|| io::Error::other("the server tells no capacity"))?;
        Ok(u64::from_le_bytes(*sectors).saturating_mul(SECTOR_BYTES))
    }

    /// Waits until the server says that the capacity should be read again.
    pub fn wait_for_config_change(&self) -> io::Result<()> {
        let channel = self.connection.backend_channel.as_ref().ok_or_else(closed)?;
        Message::receive(channel)?
            .filter(|message| message.request == BACKEND_CONFIG_CHANGE)
            .map(drop)
            .ok_or_else(closed)
    }

    /// Turns the dirty log on, as at the start of a live migration.
    pub fn start_log(&mut self) -> io::Result<()> {
        let bytes = (GUEST_BASE + self.memory.metadata()?.len()).div_ceil(8 * LOG_PAGE_BYTES);
        let file = anonymous_file("vhost-log", bytes)?;
        self.log = Some(Mapping::new(&file, 0, bytes)?);
        self.connection.ask(SET_LOG_BASE, 0, &numbers(&[bytes, 0]), &[file.as_raw_fd()])?;
        self.set_features()?;
        (0..self.queues.len() as u32).try_for_each(|index| self.set_addresses(index))
    }

    /// Clears the log's bit for the page of a guest address, and returns whether it was set.
    pub fn take_dirty(&self, address: u64) -> bool {
        let (byte, bit) = (address / LOG_PAGE_BYTES / 8, 1 << (address / LOG_PAGE_BYTES % 8));
        self.log
            .as_ref()
            .is_some_and(|log| log.u8(byte as usize).fetch_and(!bit, Ordering::SeqCst) & bit != 0)
    }
}
