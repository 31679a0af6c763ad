//! One connection of a frontend: answers its messages, and runs each queue that it has started on a lane.
//!
//! A running queue shares nothing that changes. To change its memory, log or eventfds, the session pauses it: the
//! worker drains and ends. A new worker begins when the frontend has been silent for a moment.

use crate::blk::{CONFIG_WRITEBACK, F_EVENT_IDX, config_offset};
use crate::drain::Drain;
use crate::error::Error;
use crate::guest::{Guest, Served};
use crate::inflight::{self, GuestRecord, Inflight};
use crate::memory::{DirtyLog, GuestMemory};
use crate::message::{self, *};
use crate::queue::Queue;
use crate::transcript::Transcript;
use crate::virtqueue::{Addresses, Virtqueue};
use crate::worker::{self, Notifiers, Running};
use client::LaneSet;
use nix::fcntl::{FcntlArg, OFlag, fcntl};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use shards::shared_memory::{Mapping, anonymous_file};
use std::fs::File;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// KVM's traditional limit. QEMU refuses to reconnect to a server with a lower one.
const MAX_REGIONS: usize = 509;
/// The silence after which queues resume, in ms.
const RESUME_AFTER_MS: u8 = 1;
/// QEMU replaces a region by removing it and adding others. In between, the guest's buffers would seem invalid.
const RESUME_AFTER_REMOVAL_MS: u8 = 100;
const VRING_F_LOG: u32 = 1;

/// What the frontend has said about a queue.
#[derive(Default)]
struct Vring {
    size: u16,
    addresses: Addresses,
    next_available: u16,
    /// A queue is started from `SET_VRING_KICK` until `GET_VRING_BASE`.
    kick: Option<Arc<File>>,
    call: Option<Arc<File>>,
    error: Option<File>,
    /// Queues begin enabled: QEMU before 7.2 never enables those of a disk.
    is_disabled: bool,
    running: Option<Running>,
}

impl Vring {
    fn pause(&mut self, drain: &Drain<'_>) -> Result<&mut Vring, Error> {
        if let Some(running) = self.running.take() {
            self.next_available = running.stop(drain).ok_or(Error::ClientStopped)?;
        }
        Ok(self)
    }
}

enum Reply {
    /// Only acknowledged, if the frontend asks for that.
    Done,
    Payload(Vec<u8>),
    WithFile(Vec<u8>, File),
}

impl Reply {
    fn payload(&self) -> &[u8] {
        match self {
            Reply::Done => &[],
            Reply::Payload(payload) | Reply::WithFile(payload, _) => payload,
        }
    }
}

fn number(value: u64) -> Reply {
    Reply::Payload(value.to_ne_bytes().to_vec())
}

pub struct Session<'a> {
    lanes: LaneSet,
    served: &'a Served,
    guest: Guest<'a>,
    socket: &'a UnixStream,
    drain: Drain<'a>,
    backend_channel: Option<UnixStream>,
    features: u64,
    memory: GuestMemory,
    log: Option<Arc<DirtyLog>>,
    inflight: Option<Arc<Mapping>>,
    vrings: Vec<Vring>,
    writeback: u8,
    /// The capacity that the frontend has read, or was told to read.
    announced_sectors: Option<u64>,
}

impl<'a> Session<'a> {
    pub fn new(lanes: LaneSet, served: &'a Served, socket: &'a UnixStream, drain: Drain<'a>) -> Session<'a> {
        Session {
            lanes,
            served,
            guest: Guest::new(&served.kept),
            socket,
            drain,
            backend_channel: None,
            features: 0,
            memory: GuestMemory::default(),
            log: None,
            inflight: None,
            vrings: (0..served.disk.queues).map(|_| Vring::default()).collect(),
            writeback: 0,
            announced_sectors: None,
        }
    }

    /// Serves until the connection ends. Then no request is in flight. Without a `first` message, it continues the session
    /// of the last server.
    pub fn run(mut self, first: Option<Message>, transcript: &mut Transcript) -> Result<(), Error> {
        let served = self.serve(first, transcript);
        let paused = self.pause_all();
        self.guest.check();
        self.served.lacks_memory.store(false, Ordering::Relaxed);
        served.and(paused)
    }

    fn serve(&mut self, mut next: Option<Message>, transcript: &mut Transcript) -> Result<(), Error> {
        loop {
            let is_removal = next.as_ref().is_some_and(|message| message.request == REM_MEM_REG);
            match next {
                Some(message) => self.answer(message, transcript)?,
                None => self.restore(transcript)?,
            }
            let silence_ms = if is_removal { RESUME_AFTER_REMOVAL_MS } else { RESUME_AFTER_MS };
            if !is_readable(self.socket, silence_ms.into()) {
                self.resume_until_message()?;
            }
            next = transcript.receive(self.socket)?;
            if next.is_none() {
                return Ok(());
            }
        }
    }

    fn restore(&mut self, transcript: &mut Transcript) -> Result<(), Error> {
        let replay = transcript.replay()?;
        for mut message in replay.messages {
            self.handle(&mut message)?;
        }
        self.announced_sectors = replay.announced_sectors;
        self.drain.is_repeatable = self.inflight.is_some();
        if self.is_stopped() {
            self.guest.was_stopped();
        } else if self.inflight.is_none() {
            return Err(Error::NoInflight);
        }
        // As at a reconnection, a started queue continues at its used index, and the inflight record has the rest.
        for index in 0..self.vrings.len() {
            if let Some(ring) = self.started_ring(index) {
                self.vrings[index].next_available = ring.published();
            }
        }
        Ok(())
    }

    fn is_stopped(&self) -> bool {
        self.vrings.iter().all(|vring| vring.kick.is_none())
    }

    fn resume_until_message(&mut self) -> Result<(), Error> {
        loop {
            let _ = self.served.pending_changes.read(); // It fails if there are none.
            self.drain.check()?;
            self.guest.store();
            self.resume()?;
            let mut all =
                [self.socket.as_fd(), self.served.pending_changes.as_fd(), self.drain.guard.as_fd()]
                    .map(|fd| PollFd::new(fd, PollFlags::POLLIN));
            if poll(&mut all, PollTimeout::NONE).is_ok() && all[0].any() != Some(false) {
                return Ok(());
            }
        }
    }

    fn answer(&mut self, mut message: Message, transcript: &mut Transcript) -> Result<(), Error> {
        let (request, wants_ack) = (message.request, message.flags & NEED_REPLY != 0);
        let has_reply = matches!(request, GET_VRING_BASE | GET_CONFIG | GET_INFLIGHT_FD | SET_LOG_BASE);
        let reply = |payload: &[u8], files: &[_]| message::send(self.socket, request, REPLY, payload, files);
        let entry = transcript.begin(&message);
        let handled = self.handle(&mut message);
        if let Some(entry) = entry {
            transcript.end(entry, handled.as_ref().ok().map(Reply::payload));
        }
        self.drain.check()?;
        self.drain.is_repeatable = self.inflight.is_some();
        let sent = match handled {
            Ok(Reply::Done) if wants_ack => reply(&0u64.to_ne_bytes(), &[]),
            Ok(Reply::Done) => Ok(()),
            Ok(Reply::Payload(payload)) => reply(&payload, &[]),
            Ok(Reply::WithFile(payload, file)) => reply(&payload, &[file.as_raw_fd()]),
            Err(why) if wants_ack && !has_reply => {
                tracing::warn!(request, why = why.to_string(), "vhost_message_refused");
                reply(&1u64.to_ne_bytes(), &[])
            }
            // Closing the connection is the only way to refuse this one.
            Err(why) => return Err(Error::Request(request, Box::new(why))),
        };
        sent?;
        Ok(transcript.answered(self.announced_sectors)?)
    }

    fn handle(&mut self, message: &mut Message) -> Result<Reply, Error> {
        let offered = self.served.disk.features() | F_LOG_ALL | F_PROTOCOL_FEATURES;
        match message.request {
            GET_FEATURES => return Ok(number(offered)),
            GET_PROTOCOL_FEATURES => return Ok(number(PROTOCOL_FEATURES)),
            GET_QUEUE_NUM => return Ok(number(self.vrings.len() as u64)),
            GET_MAX_MEM_SLOTS => return Ok(number(MAX_REGIONS as u64)),
            GET_CONFIG => return self.get_config(message),
            GET_VRING_BASE => return self.stop_queue(message.u32(0)?),
            GET_INFLIGHT_FD => return self.create_inflight(message),
            SET_OWNER | SET_PROTOCOL_FEATURES | SET_LOG_FD => {}
            RESET_OWNER => {
                self.pause_all()?;
                self.vrings.fill_with(Vring::default);
                self.inflight = None;
                self.guest.keep_in(None);
                self.guest.paused();
            }
            SET_FEATURES => {
                let features = message.u64(0)?;
                self.pause_all()?;
                if self.features & !features & F_LOG_ALL != 0 {
                    self.log = None;
                }
                self.features = features & offered;
            }
            SET_CONFIG => {
                match (config_offset(message.u32(0)?), message.payload.get(CONFIG_HEADER_BYTES..)) {
                    (CONFIG_WRITEBACK, Some(&[writeback])) => self.writeback = writeback,
                    _ => return Err(Error::ReadOnlyField),
                }
            }
            SET_BACKEND_REQ_FD => {
                let channel = UnixStream::from(OwnedFd::from(message.take_file()?));
                channel.set_nonblocking(true)?;
                self.backend_channel = Some(channel);
            }
            SET_MEM_TABLE => {
                let mut memory = GuestMemory::default();
                for index in 0..message.u32(0)? as usize {
                    memory.add(region(message, index, &self.drain.guard)?)?;
                }
                self.pause_all()?;
                self.memory = memory;
            }
            ADD_MEM_REG if self.memory.region_count() >= MAX_REGIONS => return Err(Error::TooManyRegions),
            ADD_MEM_REG => {
                self.pause_all()?;
                self.memory.add(region(message, 0, &self.drain.guard)?)?;
            }
            REM_MEM_REG => {
                self.pause_all()?;
                self.memory.remove(message.u64(8)?)?;
            }
            SET_LOG_BASE => {
                let log = if message.u64(0)? == 0 {
                    None
                } else {
                    Some(sized_mapping(message, &self.drain.guard)?)
                };
                self.pause_all()?;
                self.log = log.map(|mapping| Arc::new(DirtyLog(mapping)));
                return Ok(number(0));
            }
            SET_INFLIGHT_FD => {
                self.pause_all()?;
                let region = Arc::new(sized_mapping(message, &self.drain.guard)?);
                self.guest.keep_in(GuestRecord::new(region.clone()));
                self.inflight = Some(region);
            }
            SET_VRING_NUM | SET_VRING_ADDR | SET_VRING_BASE | SET_VRING_ENABLE => self.set_vring(message)?,
            SET_VRING_KICK | SET_VRING_CALL | SET_VRING_ERR => self.set_eventfd(message)?,
            _ => return Err(Error::Unsupported),
        }
        Ok(Reply::Done)
    }

    fn paused(&mut self, index: u32) -> Result<&mut Vring, Error> {
        self.vrings.get_mut(index as usize).ok_or(Error::NoQueue(index))?.pause(&self.drain)
    }

    fn pause_all(&mut self) -> Result<(), Error> {
        self.vrings.iter().flat_map(|vring| &vring.running).for_each(Running::begin_stop);
        let mut paused = Ok(());
        for vring in &mut self.vrings {
            paused = vring.pause(&self.drain).and(paused);
        }
        paused
    }

    fn set_vring(&mut self, message: &Message) -> Result<(), Error> {
        let (vring, value) = (self.paused(message.u32(0)?)?, message.u32(4)?);
        match message.request {
            SET_VRING_NUM => {
                let size = u16::try_from(value).ok().filter(|size| size.is_power_of_two());
                vring.size = size.ok_or(Error::QueueSize(value))?;
            }
            SET_VRING_ADDR => {
                vring.addresses = Addresses {
                    descriptors: message.u64(8)?,
                    used: message.u64(16)?,
                    available: message.u64(24)?,
                    log: Some(message.u64(32)?).filter(|_| value & VRING_F_LOG != 0),
                };
            }
            SET_VRING_BASE => vring.next_available = value as u16,
            _ => vring.is_disabled = value == 0,
        }
        Ok(())
    }

    fn set_eventfd(&mut self, message: &mut Message) -> Result<(), Error> {
        let value = message.u64(0)?;
        let file = if value & NO_FILE == 0 { Some(message.take_file()?) } else { None };
        if let Some(file) = &file {
            // A full pipe or counter must not block a lane.
            fcntl(file, FcntlArg::F_SETFL(OFlag::O_NONBLOCK)).map_err(std::io::Error::from)?;
        }
        let vring = self.paused((value & QUEUE_MASK) as u32)?;
        match message.request {
            SET_VRING_KICK => {
                let kick = file.ok_or(Error::NoKicks)?;
                vring.kick = Some(Arc::new(kick));
            }
            SET_VRING_CALL => vring.call = file.map(Arc::new),
            _ => vring.error = file,
        }
        Ok(())
    }

    fn get_config(&mut self, message: &Message) -> Result<Reply, Error> {
        if self.announced_sectors.is_none() {
            self.served.kept.refresh_size();
        }
        let (offset, len) = (config_offset(message.u32(0)?), message.u32(4)? as usize);
        let sectors = self.served.disk.sectors();
        let config = self.served.disk.config(sectors, self.writeback);
        let fits = CONFIG_HEADER_BYTES + len <= MAX_PAYLOAD_BYTES;
        let Some(header) = message.payload.get(..CONFIG_HEADER_BYTES).filter(|_| fits) else {
            return Ok(Reply::Payload(Vec::new())); // The protocol's way to refuse.
        };
        if offset == 0 {
            self.announced_sectors = Some(sectors);
        }
        // Fields of later versions of virtio read as zeros.
        let mut payload = [header, config.get(offset..).unwrap_or_default()].concat();
        payload.resize(CONFIG_HEADER_BYTES + len, 0);
        Ok(Reply::Payload(payload))
    }

    fn create_inflight(&self, message: &Message) -> Result<Reply, Error> {
        let bytes = u64::from(message.u16(16)?) * inflight::BYTES_PER_QUEUE as u64;
        let file = anonymous_file("vhost-inflight", bytes)?;
        Ok(Reply::WithFile([&bytes.to_ne_bytes(), &[0; 8], &message.payload[16..]].concat(), file))
    }

    fn inflight_of(&self, index: usize) -> Result<Option<Inflight>, Error> {
        self.inflight
            .clone()
            .map(|mapping| Inflight::new(mapping, index, self.vrings[index].size))
            .transpose()
    }

    fn active_log(&self) -> Option<Arc<DirtyLog>> {
        self.log.clone().filter(|_| self.features & F_LOG_ALL != 0)
    }

    fn ring(&self, index: usize) -> Result<Virtqueue, Error> {
        let Vring { size, addresses, next_available, .. } = self.vrings[index];
        let has_event_index = self.features & F_EVENT_IDX != 0;
        Virtqueue::new(&self.memory, size, addresses, next_available, has_event_index, self.active_log())
    }

    /// The memory of a queue that is not started is the guest's to use.
    fn started_ring(&self, index: usize) -> Option<Virtqueue> {
        self.vrings[index].kick.as_ref().and_then(|_| self.ring(index).ok())
    }

    /// Call this only with the lease, or to give up: until then an earlier server may still be draining the queue.
    fn build_queue(&self, index: usize, kick: Arc<File>) -> Result<(Queue, Notifiers), Error> {
        let ring = self.ring(index)?;
        ring.set_resume_token(None);
        let queue = Queue::new(
            self.served.disk.clone(),
            self.memory.clone(),
            self.active_log(),
            ring,
            self.inflight_of(index)?,
            self.served.kept.volume().budget(),
            self.drain.guard.clone(),
        );
        Ok((queue, Notifiers { kick, call: self.vrings[index].call.clone() }))
    }

    fn run_on_lane(&self, index: usize, queue: Queue, notifiers: Notifiers) -> Result<Running, Error> {
        let lane = self.lanes.lane(self.served.kept.volume().cluster(), index)?;
        Ok(Running::start(&lane, self.served.kept.volume().clone(), queue, notifiers))
    }

    /// Whether the guest has used a queue since it last reset the device.
    fn has_run(&self) -> bool {
        self.vrings.iter().any(|vring| vring.next_available != 0)
    }

    /// Runs each queue that is started and enabled, as soon as the lease is held.
    fn resume(&mut self) -> Result<(), Error> {
        let lacks_log = self.features & F_LOG_ALL != 0 && self.log.is_none();
        self.served
            .lacks_memory
            .store(!self.is_stopped() && self.memory.region_count() == 0, Ordering::Relaxed);
        if self.is_stopped() {
            return Ok(());
        }
        if !self.guest.is_running() {
            let token = (0..self.vrings.len()).find_map(|index| self.started_ring(index)?.resume_token());
            self.guest.starts(token);
        }
        if !self.guest.runs(self.has_run()) || lacks_log {
            return Ok(());
        }
        for index in 0..self.vrings.len() {
            let Vring { kick: Some(kick), is_disabled: false, running: None, error, .. } =
                &self.vrings[index]
            else {
                continue;
            };
            match self.build_queue(index, kick.clone()) {
                Ok((queue, notifiers)) => {
                    self.vrings[index].running = Some(self.run_on_lane(index, queue, notifiers)?)
                }
                // The guest chooses where its rings are, so this concerns only the one queue.
                Err(why) => {
                    tracing::warn!(queue = index, why = why.to_string(), "vhost_queue_not_started");
                    error.iter().for_each(worker::signal);
                }
            }
        }
        // QEMU does not read the capacity again after a reconnection or a migration, so that is announced too.
        let sectors = Some(self.served.disk.sectors());
        if self.announced_sectors != sectors
            && let Some(channel) = &self.backend_channel
            && message::send(channel, BACKEND_CONFIG_CHANGE, 0, &[], &[]).is_ok()
        {
            self.announced_sectors = sectors;
        }
        Ok(())
    }

    fn stop_queue(&mut self, index: u32) -> Result<Reply, Error> {
        let kick = self.paused(index)?.kick.take();
        let at = index as usize;
        let was_started = kick.is_some();
        // The inflight record does not migrate: what a killed server left in it must be returned before the reply.
        if let Some(kick) = kick
            && self.inflight_of(at).is_ok_and(|record| record.is_some_and(|record| record.has_marks()))
        {
            let is_held = self.guest.must_run();
            match self.build_queue(at, kick) {
                Ok((queue, notifiers)) if is_held => {
                    self.vrings[at].running = Some(self.run_on_lane(at, queue, notifiers)?);
                }
                Ok((queue, notifiers)) => {
                    self.vrings[at].next_available = worker::fail_replays(queue, &notifiers)
                }
                Err(why) => tracing::warn!(queue = index, why = why.to_string(), "vhost_queue_not_started"),
            }
        }
        let next_available = self.paused(index)?.next_available;
        if was_started && let Ok(ring) = self.ring(at) {
            self.guest.leave_resume_token(&ring);
        }
        if self.is_stopped() {
            // The frontend logs writes to the guest's memory only while it copies that.
            match self.features & F_LOG_ALL {
                0 => self.guest.paused(),
                _ => self.guest.migrates(self.has_run()),
            }
        }
        Ok(Reply::Payload(pair(index, next_available.into())))
    }
}

fn is_readable(socket: &UnixStream, timeout: PollTimeout) -> bool {
    poll(&mut [PollFd::new(socket.as_fd(), PollFlags::POLLIN)], timeout).is_ok_and(|count| count > 0)
}
