//! A world of many nodes with virtual time: the deterministic driver for [`base::node`].
//!
//! All future events are in one queue, ordered by time. [`World::step`] takes the first one, hands it to its node, and
//! queues the node's requests with a delay drawn from the seed. Nothing else advances time. The trace is a hash of
//! everything that was delivered, and must be the same in two runs with the same seed.

use super::disk::{CrashKind, DiskOp, VirtualDisk};
use super::files::{Asked, OpenFiles, submit};
use super::hard_disk::HardDisk;
use super::net::{Connection, End, Net, Packet, Side, Weather, Wire};
use super::queue::Queue;
use super::rng::Rng;
use base::batch::{Batch, Entry};
use base::{
    Buf, Channel, ConnId, Durability, Event, FileHandle, Io, Node, OpId, OpenHow, RawFrame, TimerId,
    Timestamp,
};
use std::any::Any;
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

/// A place where nodes run: an address and a disk, which remain when nodes stop and start.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct HostId(pub usize);

/// Counts the nodes that ran on a host. Events for an earlier node are dropped.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub(super) struct Life(u64);

/// Delays and speeds of the network and the disks.
#[derive(Clone, Debug)]
pub struct Speeds {
    pub net_delay: (Duration, Duration),
    /// One frame in this many is up to [`Speeds::net_spike`] late.
    pub net_spike_one_in: u64,
    pub net_spike: Duration,
    pub net_bytes_per_us: u64,
    pub disk_delay: (Duration, Duration),
    pub disk_spike_one_in: u64,
    pub disk_spike: Duration,
    pub disk_bytes_per_us: u64,
    /// TCP's timeout for a silent peer.
    pub tcp_patience: (Duration, Duration),
    /// How long it takes until an unanswered connection attempt fails.
    pub connect_timeout: Duration,
}

impl Default for Speeds {
    fn default() -> Self {
        let us = Duration::from_micros;
        Speeds {
            net_delay: (us(20), us(200)),
            net_spike_one_in: 200,
            net_spike: us(20_000),
            net_bytes_per_us: 1000,
            disk_delay: (us(20), us(150)),
            disk_spike_one_in: 200,
            disk_spike: us(30_000),
            disk_bytes_per_us: 500,
            tcp_patience: (Duration::from_secs(8), Duration::from_secs(12)),
            connect_timeout: Duration::from_secs(3),
        }
    }
}

/// A node whose message type is erased.
trait AnyNode: Any {
    fn handle_any(&mut self, event: AnyEvent, io: &mut dyn Io);
}

/// An event whose message type is erased.
type AnyEvent = Event<Box<dyn Any>>;

impl<N: Node + 'static> AnyNode for N {
    fn handle_any(&mut self, event: AnyEvent, io: &mut dyn Io) {
        let event = match event {
            Event::Start => Event::Start,
            Event::Accepted { conn, peer } => Event::Accepted { conn, peer },
            Event::Connected { conn } => Event::Connected { conn },
            Event::Frame { conn, frame } => Event::Frame { conn, frame },
            Event::Closed { conn, why } => Event::Closed { conn, why },
            Event::Disk { op, result } => Event::Disk { op, result },
            Event::Timer { id } => Event::Timer { id },
            Event::Shutdown => Event::Shutdown,
            Event::Message(m) => Event::Message(*m.downcast().expect("a message of this node's type")),
        };
        self.handle(event, io);
    }
}

/// Small, so that the queue stays in the processor's cache.
enum Due {
    Event(HostId, Life, Box<AnyEvent>),
    Disk(HostId, Life, OpId, u64),
    /// A connection request reaches the listening host.
    Call(Wire),
    /// The caller learns that its connection is established.
    Answer(Wire),
    /// The next packet reaches this end, unless the link is cut.
    Packet(Wire, Side),
    /// This end learns that the connection is gone.
    Gone(Wire, Side, &'static str),
    /// Like `Gone`, but only if the link is still cut by the same cut.
    GoneIfCut(Wire, Side, u64),
}

struct Host {
    name: String,
    ip: IpAddr,
    disk: VirtualDisk,
    files: OpenFiles,
    node: Option<Box<dyn AnyNode>>,
    life: Life,
    /// They end with the iteration of its loop.
    batches: BTreeMap<ConnId, Batch>,
    /// What its node last passed to [`Io::encrypt`].
    encrypts: bool,
    next_conn: u64,
    paused_until: Timestamp,
    /// Factor by which disk operations are slower.
    slowness: u32,
    disk_hangs_until: Timestamp,
    hard_disk: Option<HardDisk>,
    stopped: Option<Result<(), String>>,
    wall_offset_ms: i64,
    clock: Clock,
}

/// A monotonic clock that differs from the world's time.
#[derive(Clone, Copy, Debug, Default)]
struct Clock {
    /// How much too fast it runs, in parts per million.
    fast_ppm: i64,
    /// Its reading when the world's time was 0.
    begin_ns: u64,
}

impl Clock {
    fn shows(self, world: Timestamp) -> Timestamp {
        if self.fast_ppm == 0 {
            return Timestamp(world.0 + self.begin_ns);
        }
        // In two parts, so that no product overflows.
        let (ms, ns) = ((world.0 / 1_000_000) as i64, (world.0 % 1_000_000) as i64);
        let gained = ms * self.fast_ppm + ns * self.fast_ppm / 1_000_000;
        Timestamp(world.0.saturating_add_signed(gained) + self.begin_ns)
    }

    /// The world's time at which the clock reaches `at`.
    fn world_time_of(self, at: Timestamp) -> Timestamp {
        let elapsed = i128::from(at.0.saturating_sub(self.begin_ns));
        Timestamp((elapsed * 1_000_000 / i128::from(1_000_000 + self.fast_ppm)) as u64 + 1)
    }
}

/// What a checker can see from outside the nodes.
pub enum Observation<'a> {
    /// It arrives at a node.
    Frame(&'a RawFrame),
    /// A fault of the processes, the disks or the links at this address may begin or end.
    Fault(IpAddr),
}

type Observer = Box<dyn FnMut(Observation<'_>)>;

/// See the module documentation.
pub struct World {
    now: Timestamp,
    rng: Rng,
    queue: Queue<Due>,
    next_seq: u64,
    hosts: Vec<Host>,
    net: Net,
    pub speeds: Speeds,
    trace: u64,
    events: u64,
    /// Hosts whose nodes have stopped by themselves since [`World::take_stops`].
    new_stops: Vec<HostId>,
    /// If set, notes and events are printed, with this description of frames.
    describe: Option<fn(&RawFrame) -> String>,
    observer: Option<Observer>,
}

/// TCP retransmits a packet after this time, then after two, four, … times as long.
const RETRANSMIT_AFTER: Duration = Duration::from_millis(200);
const RETRANSMIT_MOST: Duration = Duration::from_secs(2);
/// What a node has to do within the same slot of this length counts as one iteration ([`Io::more_follows`]).
const ITERATION_NS: u64 = 20_000;

impl World {
    pub fn new(seed: u64) -> Self {
        World {
            now: Timestamp(1_000_000_000),
            rng: Rng::new(seed),
            queue: Queue::new(),
            next_seq: 0,
            hosts: Vec::new(),
            net: Net::new(),
            speeds: Speeds::default(),
            trace: 0xcbf2_9ce4_8422_2325,
            events: 0,
            new_stops: Vec::new(),
            describe: None,
            observer: None,
        }
    }

    /// Adds a host without a node. Hosts may share an address, like the shards of a server.
    pub fn add_host(&mut self, name: &str, ip: IpAddr) -> HostId {
        self.hosts.push(Host {
            name: name.to_string(),
            ip,
            disk: VirtualDisk::default(),
            files: OpenFiles::default(),
            node: None,
            life: Life(0),
            batches: BTreeMap::new(),
            encrypts: false,
            next_conn: 1,
            paused_until: Timestamp(0),
            slowness: 1,
            disk_hangs_until: Timestamp(0),
            hard_disk: None,
            stopped: None,
            wall_offset_ms: 0,
            clock: Clock::default(),
        });
        HostId(self.hosts.len() - 1)
    }

    pub fn hosts(&self) -> impl Iterator<Item = HostId> + use<> {
        (0..self.hosts.len()).map(HostId)
    }

    /// Starts a node on a host without a running one.
    pub fn start<N: Node + 'static>(&mut self, host: HostId, node: N) {
        self.report_fault(&[self.ip_of(host)]);
        let h = &mut self.hosts[host.0];
        assert!(h.node.is_none(), "{} runs already", h.name);
        h.life.0 += 1;
        h.encrypts = false;
        h.node = Some(Box::new(node));
        h.files = OpenFiles::default();
        h.stopped = None;
        let life = h.life;
        self.push(Duration::ZERO, Due::Event(host, life, Box::new(Event::Start)));
    }

    /// Ends the node immediately, like kill -9 or a power loss, with the corresponding effect on its disk.
    pub fn crash(&mut self, host: HostId, kind: CrashKind) {
        if self.hosts[host.0].node.take().is_none() {
            return;
        }
        self.note(|w| format!("{} crashes ({kind:?})", w.hosts[host.0].name));
        self.leave(host, kind);
        let mut rng = self.rng.fork();
        self.hosts[host.0].disk.crash(kind, &mut rng);
    }

    fn leave(&mut self, host: HostId, kind: CrashKind) {
        self.report_fault(&[self.ip_of(host)]);
        let h = &mut self.hosts[host.0];
        // Events queued for the old node are now dropped.
        h.life.0 += 1;
        h.batches.clear();
        h.paused_until = Timestamp(0);
        self.net.listeners.retain(|_, (at, _)| *at != host);
        for (wire, side) in self.net.wires_of(host) {
            let wait = match kind {
                CrashKind::Process => self.net_delay(0),
                CrashKind::Power => self.rng_between(self.speeds.tcp_patience),
            };
            let Some(connection) = self.net.connections.get_mut(&wire) else { continue };
            let Some(end) = connection.end(side) else { continue };
            end.open = false;
            end.coming.clear();
            if let Some(other) = connection.end(side.other())
                && kind == CrashKind::Power
            {
                // Packets that had already left the host may arrive, the others never do.
                let keep = self.rng.below(other.coming.len() as u64 + 1) as usize;
                other.coming.truncate(keep);
            }
            match kind {
                CrashKind::Process if connection.listener.is_some() => {
                    if let Some(other) = connection.end(side.other()) {
                        other.coming.push_back(Packet::Fin);
                    }
                    self.push(wait, Due::Packet(wire, side.other()));
                }
                _ => self.push(wait, Due::Gone(wire, side.other(), "timed out")),
            }
        }
        self.net.ends.retain(|(at, _), _| *at != host);
    }

    /// Sends a message to the node, like another thread of its process.
    pub fn message<N: Node + 'static>(&mut self, host: HostId, message: N::Message) {
        let life = self.hosts[host.0].life;
        self.push(Duration::ZERO, Due::Event(host, life, Box::new(Event::Message(Box::new(message)))));
    }

    /// Asks the node to end, like SIGTERM.
    pub fn shutdown(&mut self, host: HostId) {
        let life = self.hosts[host.0].life;
        self.push(Duration::ZERO, Due::Event(host, life, Box::new(Event::Shutdown)));
    }

    /// Delays all events for the node, as if its process were stopped for this time.
    pub fn pause(&mut self, host: HostId, wait: Duration) {
        self.report_fault(&[self.ip_of(host)]);
        let until = self.now.after(wait);
        let before = std::mem::replace(&mut self.hosts[host.0].paused_until, until);
        // Events that are already waiting stay ahead of new ones.
        self.queue.reschedule(before, until, |due| matches!(due, Due::Event(at, ..) if *at == host));
    }

    /// Makes the disk of a host slower by this factor.
    pub fn set_slowness(&mut self, host: HostId, factor: u32) {
        self.report_fault(&[self.ip_of(host)]);
        self.hosts[host.0].slowness = factor.max(1);
    }

    /// Operations that begin on the disk of a host within this time wait for its end.
    pub fn hang_disk(&mut self, host: HostId, time: Duration) {
        self.report_fault(&[self.ip_of(host)]);
        self.hosts[host.0].disk_hangs_until = self.now.after(time);
    }

    /// Adds the times of a hard disk to the operations on the files that it holds.
    pub fn set_hard_disk(&mut self, host: HostId, disk: HardDisk) {
        self.hosts[host.0].hard_disk = Some(disk);
    }

    /// Moves the wall clock of a host.
    pub fn set_wall_offset_ms(&mut self, host: HostId, offset_ms: i64) {
        self.hosts[host.0].wall_offset_ms = offset_ms;
    }

    /// Gives a host a monotonic clock that runs too fast by `fast_ppm` and starts at `begin`. Call this before the
    /// first node starts there.
    pub fn set_clock(&mut self, host: HostId, fast_ppm: i64, begin: Duration) {
        self.hosts[host.0].clock = Clock { fast_ppm, begin_ns: begin.as_nanos() as u64 };
    }

    /// Cuts the link between two addresses in both directions.
    pub fn cut(&mut self, a: IpAddr, b: IpAddr) {
        self.cut_one_way(a, b);
        self.cut_one_way(b, a);
    }

    /// Cuts the link in one direction only.
    pub fn cut_one_way(&mut self, from: IpAddr, to: IpAddr) {
        if from == to || !self.net.cut(from, to) {
            return;
        }
        self.note(|_| format!("link {from} -> {to} is cut"));
        self.report_fault(&[from, to]);
        let generation = self.net.generation;
        for wire in self.net.wires_between(from, to) {
            for side in [Side::Caller, Side::Listener] {
                let wait = self.rng_between(self.speeds.tcp_patience);
                self.push(wait, Due::GoneIfCut(wire, side, generation));
            }
        }
    }

    /// Resets all connections between two addresses, like a restarted firewall. Packets in flight are lost.
    pub fn reset_links(&mut self, a: IpAddr, b: IpAddr) {
        self.report_fault(&[a, b]);
        for wire in self.net.wires_between(a, b) {
            for side in [Side::Caller, Side::Listener] {
                self.push(Duration::ZERO, Due::Gone(wire, side, "reset by the peer"));
            }
        }
    }

    /// The connections that a host has opened to an address lose all packets, as on a broken link of a bond. New ones work.
    pub fn stall_connections(&mut self, host: HostId, to: IpAddr) {
        self.report_fault(&[self.ip_of(host), to]);
        let of_host = self.net.connections.values_mut().filter(|c| c.caller.host == host && c.ips.1 == to);
        of_host.for_each(|connection| connection.is_stalled = true);
    }

    /// Larger frames are lost in this direction. TCP sends them again in vain, so their connections stall.
    pub fn set_mtu(&mut self, from: IpAddr, to: IpAddr, bytes: usize) {
        self.report_fault(&[from, to]);
        self.net.mtus.insert((from, to), bytes);
    }

    /// One packet in this many is lost in this direction, and arrives when TCP has sent it again.
    pub fn set_loss(&mut self, from: IpAddr, to: IpAddr, one_in: u64) {
        self.report_fault(&[from, to]);
        self.net.losses.insert((from, to), one_in);
    }

    /// A packet between two sites takes the larger of their distances. An address without a site is near to all.
    pub fn set_site(&mut self, ip: IpAddr, site: usize, distance: Duration) {
        self.net.sites.insert(ip, (site, distance));
    }

    /// Sets the network problems of a host.
    pub fn set_weather(&mut self, ip: IpAddr, weather: Weather) {
        self.report_fault(&[ip]);
        if weather == Weather::default() {
            self.net.weather.remove(&ip);
        } else {
            self.net.weather.insert(ip, weather);
        }
        self.net.card_free_at.remove(&ip);
    }

    pub fn heal(&mut self, a: IpAddr, b: IpAddr) {
        if !self.net.heal(a, b) {
            return;
        }
        self.note(|_| format!("link {a} - {b} is whole"));
        self.report_fault(&[a, b]);
        for wire in self.net.wires_between(a, b) {
            for side in [Side::Caller, Side::Listener] {
                let Some(connection) = self.net.connections.get_mut(&wire) else { continue };
                let other_gone = connection.end(side.other()).is_some_and(|e| !e.open);
                let coming = connection.end(side).map(|e| &e.coming);
                let is_told = coming.is_some_and(|packets| matches!(packets.back(), Some(Packet::Fin)));
                let waiting = coming.map_or(0, VecDeque::len);
                let pause = if waiting > 0 { self.until_retransmission(wire, side) } else { Duration::ZERO };
                for _ in 0..waiting {
                    let wait = pause + self.net_delay(0);
                    self.push(wait, Due::Packet(wire, side));
                }
                if other_gone && !is_told {
                    let wait = pause + self.net_delay(0);
                    self.push(wait, Due::Gone(wire, side, "reset by the peer"));
                }
            }
        }
    }

    /// Holds a connection up after a cut: its TCP has backed off, so that a newer connection may overtake it.
    fn until_retransmission(&mut self, wire: Wire, to: Side) -> Duration {
        let most = if self.rng.one_in(2) { RETRANSMIT_MOST } else { Duration::ZERO };
        let pause = self.rng_between((Duration::ZERO, most));
        if let Some(end) = self.net.connections.get_mut(&wire).and_then(|c| c.end(to)) {
            end.last_due = end.last_due.max(self.now.after(pause));
        }
        pause
    }

    pub fn heal_all(&mut self) {
        self.net.mtus.clear();
        self.net.losses.clear();
        for (a, b) in self.net.cut_pairs() {
            self.heal(a, b);
        }
    }

    #[inline]
    pub fn is_up(&self, host: HostId) -> bool {
        self.hosts[host.0].node.is_some()
    }

    /// How the node of a host has stopped by itself, if it did.
    pub fn stopped(&self, host: HostId) -> Option<&Result<(), String>> {
        self.hosts[host.0].stopped.as_ref()
    }

    /// Hosts whose nodes have stopped by themselves since the last call.
    #[inline]
    pub fn take_stops(&mut self) -> Vec<HostId> {
        std::mem::take(&mut self.new_stops)
    }

    pub fn ip_of(&self, host: HostId) -> IpAddr {
        self.hosts[host.0].ip
    }

    pub fn name(&self, host: HostId) -> &str {
        &self.hosts[host.0].name
    }

    pub fn disk(&mut self, host: HostId) -> &mut VirtualDisk {
        self.report_fault(&[self.ip_of(host)]);
        &mut self.hosts[host.0].disk
    }

    /// The node that runs on a host, if it is an `N`.
    pub fn node<N: Node + 'static>(&self, host: HostId) -> Option<&N> {
        let node: &dyn Any = self.hosts[host.0].node.as_deref()?;
        node.downcast_ref()
    }

    #[inline]
    pub fn now(&self) -> Timestamp {
        self.now
    }

    /// Hash of everything that happened.
    pub fn trace(&self) -> u64 {
        self.trace
    }

    #[inline]
    pub fn events(&self) -> u64 {
        self.events
    }

    /// Number of connections, including those being established.
    pub fn connections(&self) -> usize {
        self.net.connections.len()
    }

    /// Number of queued events.
    pub fn queued(&self) -> usize {
        self.queue.len()
    }

    /// Random numbers for the scenario, from the same seed.
    pub fn rng(&mut self) -> &mut Rng {
        &mut self.rng
    }

    /// From now on prints every note and every event. `describe` describes frames.
    pub fn print_events(&mut self, describe: fn(&RawFrame) -> String) {
        self.describe = Some(describe);
    }

    /// From now on tells `observer` of every frame and every fault.
    pub fn observe(&mut self, observer: impl FnMut(Observation<'_>) + 'static) {
        self.observer = Some(Box::new(observer));
    }

    fn report_fault(&mut self, at: &[IpAddr]) {
        if let Some(observer) = &mut self.observer {
            at.iter().for_each(|ip| observer(Observation::Fault(*ip)));
        }
    }

    /// Prints a line if events are printed.
    pub fn note(&mut self, line: impl FnOnce(&World) -> String) {
        if self.describe.is_some() {
            println!("{:>12.6} {}", (self.now.0 - 1_000_000_000) as f64 / 1e9, line(self));
        }
    }

    fn print_event(&mut self, host: HostId, event: &AnyEvent) {
        let Some(describe) = self.describe else { return };
        let text = match event {
            Event::Start => "start".into(),
            Event::Accepted { conn, peer } => format!("accepted {peer} as connection {}", conn.0),
            Event::Connected { conn } => format!("connection {} stands", conn.0),
            Event::Frame { conn, frame } => format!("connection {}: {}", conn.0, describe(frame)),
            Event::Closed { conn, why } => format!("connection {} is gone: {why}", conn.0),
            Event::Disk { op, result: Ok(data) } => format!("disk {:x} done, {} bytes", op.0, data.len()),
            Event::Disk { op, result: Err(error) } => format!("disk {:x} failed: {error}", op.0),
            Event::Timer { .. } => return,
            Event::Message(_) => "message".into(),
            Event::Shutdown => "shutdown".into(),
        };
        self.note(|w| format!("{}: {text}", w.name(host)));
    }

    /// Runs the world for this time.
    pub fn run_for(&mut self, wait: Duration) {
        let until = self.now.after(wait);
        while self.next_at().is_some_and(|at| at <= until) {
            self.step();
        }
        self.now = until;
    }

    /// Time of the next event.
    #[inline]
    pub fn next_at(&self) -> Option<Timestamp> {
        self.queue.next_at()
    }

    /// Advances the clock to `to`, before which nothing may be due.
    pub fn wait_until(&mut self, to: Timestamp) {
        assert!(self.next_at().is_none_or(|at| at >= to), "something happens before");
        self.now = self.now.max(to);
    }

    /// Handles the next event. `false` if there is none.
    pub fn step(&mut self) -> bool {
        let Some(((at, seq), due)) = self.queue.pop() else { return false };
        self.now = self.now.max(at);
        match due {
            Due::Event(host, life, event) => {
                if self.awake(host, life) {
                    self.deliver(host, *event);
                } else if self.hosts[host.0].life == life {
                    let until = self.hosts[host.0].paused_until;
                    self.queue.push((until, seq), Due::Event(host, life, event));
                }
            }
            Due::Disk(host, life, op, ticket) => {
                if self.hosts[host.0].life == life {
                    let result = self.hosts[host.0].disk.complete(ticket);
                    let result = self.hosts[host.0].files.deliver(op, result);
                    self.deliver_or_wait(host, life, Event::Disk { op, result });
                }
            }
            Due::Call(wire) => self.call_arrives(wire),
            Due::Answer(wire) => self.call_answered(wire),
            Due::Packet(wire, side) => self.packet_arrives(wire, side),
            Due::Gone(wire, side, why) => self.end_gone(wire, side, why),
            Due::GoneIfCut(wire, side, generation) => {
                let connection = self.net.connections.get(&wire);
                if connection.is_some_and(|c| self.net.is_cut_by(c.ips, generation)) {
                    self.end_gone(wire, side, "timed out");
                }
            }
        }
        true
    }

    fn awake(&self, host: HostId, life: Life) -> bool {
        let h = &self.hosts[host.0];
        h.life == life && h.paused_until <= self.now
    }

    fn deliver_or_wait(&mut self, host: HostId, life: Life, event: AnyEvent) {
        if self.awake(host, life) {
            self.deliver(host, event);
        } else if self.hosts[host.0].life == life {
            let wait = self.hosts[host.0].paused_until.since(self.now);
            self.push(wait, Due::Event(host, life, Box::new(event)));
        }
    }

    fn deliver(&mut self, host: HostId, event: AnyEvent) {
        let Some(mut node) = self.hosts[host.0].node.take() else { return };
        self.events += 1;
        if self.describe.is_some() {
            self.print_event(host, &event);
        }
        if let (Some(observer), Event::Frame { frame, .. }) = (&mut self.observer, &event) {
            observer(Observation::Frame(frame));
        }
        let mark = mark_of(&event);
        for word in [self.now.0, host.0 as u64, mark.0, mark.1] {
            self.trace = (self.trace ^ word).wrapping_mul(0x0000_0100_0000_01b3).rotate_left(29);
        }
        let io = &mut NodeIo { world: self, host };
        node.handle_any(event, io);
        if !io.host().batches.is_empty() && (io.host().stopped.is_some() || !io.more_follows()) {
            while let Some((conn, mut batch)) = io.host().batches.pop_first() {
                io.send(conn, batch.end_as_frame());
            }
        }
        if self.hosts[host.0].stopped.is_some() {
            self.note(|w| format!("{} stops: {:?}", w.hosts[host.0].name, w.hosts[host.0].stopped));
            self.new_stops.push(host);
            self.leave(host, CrashKind::Process);
            let mut rng = self.rng.fork();
            self.hosts[host.0].disk.crash(CrashKind::Process, &mut rng);
        } else {
            self.hosts[host.0].node = Some(node);
        }
    }

    fn push(&mut self, wait: Duration, due: Due) {
        self.next_seq += 1;
        self.queue.push((self.now.after(wait), self.next_seq), due);
    }

    fn rng_between(&mut self, (low, high): (Duration, Duration)) -> Duration {
        Duration::from_nanos(self.rng.between(low.as_nanos() as u64, high.as_nanos() as u64))
    }

    fn net_delay(&mut self, bytes: usize) -> Duration {
        let mut wait = self.rng_between(self.speeds.net_delay);
        if self.rng.one_in(self.speeds.net_spike_one_in) {
            wait += self.rng_between((Duration::ZERO, self.speeds.net_spike));
        }
        wait + Duration::from_micros(bytes as u64 / self.speeds.net_bytes_per_us)
    }

    /// The time that a packet loses in retransmissions, which are added to `lost`.
    fn loss_delay(&mut self, one_in: u64, lost: &mut u32) -> Duration {
        let mut again = RETRANSMIT_AFTER;
        while one_in > 0 && self.rng.one_in(one_in) && again < RETRANSMIT_MOST {
            *lost += 1;
            again *= 2;
        }
        again - RETRANSMIT_AFTER
    }

    /// Additional delay of a packet due to the network problems of its link, and at both of its ends.
    fn weather_delay(&mut self, (from, to): (IpAddr, IpAddr), bytes: usize, lost: &mut u32) -> Duration {
        let mut wait = self.loss_delay(self.net.losses.get(&(from, to)).copied().unwrap_or(0), lost);
        if let [Some(one), Some(other)] = [from, to].map(|ip| self.net.sites.get(&ip))
            && one.0 != other.0
        {
            wait += one.1.max(other.1);
        }
        for ip in [from, to] {
            let Some(&weather) = self.net.weather.get(&ip) else { continue };
            wait += weather.delay + self.loss_delay(weather.loses_one_in, lost);
            if let Some(send_us) = (bytes as u64).checked_div(weather.bytes_per_us) {
                let begin = self.net.card_free_at.get(&ip).map_or(self.now, |at| self.now.max(*at));
                let end = begin.after(Duration::from_micros(send_us));
                self.net.card_free_at.insert(ip, end);
                wait += end.since(self.now);
            }
        }
        wait
    }

    fn disk_delay(&mut self, host: HostId, bytes: u64) -> Duration {
        let mut wait = self.rng_between(self.speeds.disk_delay);
        if self.rng.one_in(self.speeds.disk_spike_one_in) {
            wait += self.rng_between((Duration::ZERO, self.speeds.disk_spike));
        }
        (wait + Duration::from_micros(bytes / self.speeds.disk_bytes_per_us)) * self.hosts[host.0].slowness
    }

    // Connections and packets.

    fn call_arrives(&mut self, wire: Wire) {
        let Some(connection) = self.net.connections.get(&wire) else { return };
        let (to, ips, from_port) = (connection.to, connection.ips, (30_000 + wire.0 % 30_000) as u16);
        if self.net.is_cut_either_way(ips) {
            return self.push(self.speeds.connect_timeout, Due::Gone(wire, Side::Caller, "timed out"));
        }
        let wait = self.net_delay(0);
        let Some(&(host, life)) = self.net.listeners.get(&to) else {
            // A host without power would not answer at all, but for a caller that retries this makes no difference.
            return self.push(wait, Due::Gone(wire, Side::Caller, "connection refused"));
        };
        let conn = self.new_conn(host);
        let connection = self.net.connections.get_mut(&wire).expect("looked at above");
        connection.listener = Some(End::new(host, life, conn));
        self.net.ends.insert((host, conn), (wire, Side::Listener));
        self.push(wait, Due::Answer(wire));
        self.deliver_or_wait(host, life, Event::Accepted { conn, peer: SocketAddr::new(ips.0, from_port) });
    }

    fn call_answered(&mut self, wire: Wire) {
        let Some(connection) = self.net.connections.get_mut(&wire) else { return };
        let early = std::mem::take(&mut connection.early);
        let caller = &connection.caller;
        if !caller.open {
            return;
        }
        let (host, life, conn, closing) = (caller.host, caller.life, caller.conn, caller.closing);
        for packet in early {
            self.send_packet(wire, Side::Listener, packet);
        }
        if !closing {
            self.deliver_or_wait(host, life, Event::Connected { conn });
        }
    }

    fn send_packet(&mut self, wire: Wire, to: Side, packet: Packet) {
        let bytes = match &packet {
            Packet::Frame(frame) => frame.head.len() + frame.meta.len() + frame.payload.len(),
            Packet::Fin => 0,
        };
        let Some(way) = self.net.connections.get(&wire).map(|c| c.way_to(to)) else { return };
        let mut lost = 0;
        let wait = self.net_delay(bytes) + self.weather_delay(way, bytes, &mut lost);
        let at = self.now.after(wait);
        let Some(connection) = self.net.connections.get_mut(&wire) else { return };
        connection.is_stalled |= self.net.mtus.get(&way).is_some_and(|mtu| bytes > *mtu);
        let Some(end) = connection.end(to) else {
            connection.early.push(packet);
            return;
        };
        if !end.open {
            // If another process runs on the host now, the kernel answers with a reset.
            let (host, life) = (end.host, end.life);
            if self.hosts[host.0].node.is_some() && self.hosts[host.0].life != life {
                self.push(wait, Due::Gone(wire, to.other(), "reset by the peer"));
            }
            return;
        }
        end.bytes += bytes as u64;
        end.packets += 1 + lost;
        end.lost += lost;
        end.last_due = end.last_due.max(at);
        let wait = end.last_due.since(self.now);
        end.coming.push_back(packet);
        self.push(wait, Due::Packet(wire, to));
    }

    fn packet_arrives(&mut self, wire: Wire, to: Side) {
        let Some((from, here)) = self.net.connections.get(&wire).map(|c| c.way_to(to)) else { return };
        if self.net.is_cut(from, here) {
            return;
        }
        let connection = self.net.connections.get_mut(&wire).expect("looked at above");
        let is_stalled = connection.is_stalled;
        let Some(end) = connection.end(to) else { return };
        if !end.open || is_stalled {
            return;
        }
        let (host, life, conn, closing) = (end.host, end.life, end.conn, end.closing);
        match end.coming.pop_front() {
            None => {}
            Some(Packet::Frame(_)) if closing => {}
            Some(Packet::Frame(frame)) => self.deliver_or_wait(host, life, Event::Frame { conn, frame }),
            Some(Packet::Fin) => {
                let why = if closing { "closed by this side" } else { "closed by the peer" };
                self.end_gone(wire, to, why);
                self.send_packet(wire, to.other(), Packet::Fin);
            }
        }
    }

    fn end_gone(&mut self, wire: Wire, side: Side, why: &'static str) {
        let Some(connection) = self.net.connections.get_mut(&wire) else { return };
        if let Some(end) = connection.end(side)
            && end.open
        {
            end.open = false;
            end.coming.clear();
            let (host, life, conn) = (end.host, end.life, end.conn);
            self.net.ends.remove(&(host, conn));
            if connection.listener.is_none() {
                self.net.connections.remove(&wire);
            }
            self.deliver_or_wait(host, life, Event::Closed { conn, why: why.to_string() });
        }
        self.net.sweep(wire);
    }

    fn new_conn(&mut self, host: HostId) -> ConnId {
        let h = &mut self.hosts[host.0];
        h.next_conn += 1;
        ConnId(h.next_conn)
    }

    fn disk_asked(&mut self, host: HostId, op: OpId, asked: Asked) {
        let life = self.hosts[host.0].life;
        match asked {
            Asked::Ticket { ticket, extra, bytes, at } => {
                let mut wait = self.disk_delay(host, bytes)
                    + extra
                    + self.hosts[host.0].disk_hangs_until.since(self.now);
                if let (Host { hard_disk: Some(disk), files, .. }, Some(at)) = (&mut self.hosts[host.0], at)
                    && disk.holds(files.path(at.0))
                {
                    wait += disk.serve(self.now, at, bytes);
                }
                self.push(wait, Due::Disk(host, life, op, ticket));
            }
            Asked::Refused(e) => {
                self.push(
                    Duration::ZERO,
                    Due::Event(host, life, Box::new(Event::Disk { op, result: Err(e) })),
                );
            }
        }
    }
}

/// What the trace contains of an event: its kind and number, and its contents.
fn mark_of(event: &AnyEvent) -> (u64, u64) {
    match event {
        Event::Start => (1, 0),
        Event::Accepted { conn, .. } => (2, conn.0),
        Event::Connected { conn } => (3, conn.0),
        Event::Frame { conn, frame } => {
            let mut crc = crc32fast::Hasher::new();
            crc.update(&frame.head);
            crc.update(&frame.meta);
            (4 | (conn.0 << 8), u64::from(crc.finalize()) << 32 | frame.payload.len() as u64)
        }
        Event::Closed { conn, why } => (5 | (conn.0 << 8), why.len() as u64),
        Event::Disk { op, result } => (6 | u64::from(result.is_ok()) << 8, op.0),
        Event::Timer { id } => (7, id.0),
        Event::Message(_) => (8, 0),
        Event::Shutdown => (9, 0),
    }
}

/// Replaces the certificate of a server. There is no man in the middle here.
fn certificate_of(server: SocketAddr) -> [u8; 32] {
    let mut bytes = [0; 32];
    bytes[..2].copy_from_slice(&server.port().to_le_bytes());
    bytes
}

/// The [`Io`] of one node.
struct NodeIo<'a> {
    world: &'a mut World,
    host: HostId,
}

impl NodeIo<'_> {
    fn host(&mut self) -> &mut Host {
        &mut self.world.hosts[self.host.0]
    }

    fn end_batch(&mut self, conn: ConnId) {
        if let Some(mut batch) = self.host().batches.remove(&conn) {
            self.send(conn, batch.end_as_frame());
        }
    }
}

impl Io for NodeIo<'_> {
    fn now(&self) -> Timestamp {
        self.world.hosts[self.host.0].clock.shows(self.world.now)
    }
    fn wall_ms(&self) -> u64 {
        let offset = self.world.hosts[self.host.0].wall_offset_ms;
        (1_700_000_000_000 + self.world.now.0 / 1_000_000).saturating_add_signed(offset)
    }
    fn random(&mut self) -> u64 {
        self.world.rng.next_u64()
    }
    fn listen(&mut self, at: SocketAddr) -> io::Result<SocketAddr> {
        let mut at = at;
        let net = &mut self.world.net;
        if at.port() == 0 {
            net.next_port += 1;
            at.set_port(net.next_port);
        }
        if net.listeners.contains_key(&at) {
            let text = format!("cannot listen on {at}: Address already in use");
            return Err(io::Error::new(io::ErrorKind::AddrInUse, text));
        }
        let life = self.world.hosts[self.host.0].life;
        self.world.net.listeners.insert(at, (self.host, life));
        Ok(at)
    }
    /// Addresses that end in the same byte count as one machine, so that clients read from secondaries too.
    fn is_local(&self, ip: IpAddr) -> bool {
        match (ip, self.world.hosts[self.host.0].ip) {
            (IpAddr::V4(other), IpAddr::V4(own)) => other.octets()[3] == own.octets()[3],
            (other, own) => other == own,
        }
    }
    fn connect(&mut self, to: SocketAddr) -> ConnId {
        let host = self.host;
        let conn = self.world.new_conn(host);
        let (ip, life) = (self.host().ip, self.host().life);
        self.world.net.next_wire += 1;
        let wire = Wire(self.world.net.next_wire);
        let channel = match self.host().encrypts {
            true => Channel::Encrypted { certificate: certificate_of(to) },
            false => Channel::Plain,
        };
        let caller = End::new(host, life, conn);
        let connection = Connection {
            to,
            channel,
            ips: (ip, to.ip()),
            caller,
            listener: None,
            early: Vec::new(),
            is_stalled: false,
        };
        self.world.net.connections.insert(wire, connection);
        self.world.net.ends.insert((host, conn), (wire, Side::Caller));
        let wait = self.world.net_delay(0);
        self.world.push(wait, Due::Call(wire));
        conn
    }
    fn send_in_batch(&mut self, conn: ConnId, entry: &Entry) {
        if self.host().batches.get(&conn).is_some_and(|batch| !batch.continues_with(entry)) {
            self.end_batch(conn);
        }
        self.host().batches.entry(conn).or_default().push(entry);
    }
    fn send(&mut self, conn: ConnId, frame: RawFrame) {
        self.end_batch(conn);
        let Some(&(wire, side)) = self.world.net.ends.get(&(self.host, conn)) else { return };
        let connection = self.world.net.connections.get_mut(&wire).expect("an end of a connection");
        if connection.end(side).is_none_or(|e| !e.open || e.closing) {
            return;
        }
        if side == Side::Caller && (connection.listener.is_none() || !connection.early.is_empty()) {
            connection.early.push(Packet::Frame(frame));
            return;
        }
        self.world.send_packet(wire, side.other(), Packet::Frame(frame));
    }
    fn tcp_counts(&self, conn: ConnId) -> Option<base::node::TcpCounts> {
        let net = &self.world.net;
        let (wire, side) = net.ends.get(&(self.host, conn))?;
        let connection =
            net.connections.get(wire).filter(|c| !c.is_stalled && !net.is_cut_either_way(c.ips))?;
        let far = if *side == Side::Caller { connection.listener.as_ref()? } else { &connection.caller };
        let (_, peer) = connection.way_to(side.other());
        Some(base::node::TcpCounts { peer, bytes: far.bytes, sent: far.packets, lost: far.lost })
    }
    fn unsent_bytes(&self, conn: ConnId) -> usize {
        let net = &self.world.net;
        let Some(&(wire, side)) = net.ends.get(&(self.host, conn)) else { return 0 };
        let connection = &net.connections[&wire];
        let waiting = |packets: &mut dyn Iterator<Item = &Packet>| {
            packets
                .map(|p| if let Packet::Frame(f) = p { 64 + f.meta.len() + f.payload.len() } else { 0 })
                .sum()
        };
        match (side, &connection.listener) {
            (Side::Caller, None) => waiting(&mut connection.early.iter()),
            // If the link works, nothing stays in the sender for long.
            _ if !net.is_cut_either_way(connection.ips) => 0,
            (Side::Caller, Some(listener)) => waiting(&mut listener.coming.iter()),
            (Side::Listener, _) => waiting(&mut connection.caller.coming.iter()),
        }
    }
    fn close(&mut self, conn: ConnId) {
        self.end_batch(conn);
        let Some(&(wire, side)) = self.world.net.ends.get(&(self.host, conn)) else { return };
        let connection = self.world.net.connections.get_mut(&wire).expect("an end of a connection");
        let Some(end) = connection.end(side) else { return };
        if !end.open || std::mem::replace(&mut end.closing, true) {
            return;
        }
        if connection.end(side.other()).is_some_and(|e| !e.open) {
            return self.world.push(Duration::ZERO, Due::Gone(wire, side, "closed by this side"));
        }
        if side == Side::Caller && (connection.listener.is_none() || !connection.early.is_empty()) {
            connection.early.push(Packet::Fin);
            return;
        }
        self.world.send_packet(wire, side.other(), Packet::Fin);
    }
    fn encrypt(&mut self, on: bool) {
        self.host().encrypts = on;
    }
    fn channel(&self, conn: ConnId) -> Channel {
        let net = &self.world.net;
        net.ends.get(&(self.host, conn)).map_or(Channel::Plain, |(wire, _)| net.connections[wire].channel)
    }
    fn open(&mut self, path: &str, how: OpenHow) -> io::Result<FileHandle> {
        let host = self.host();
        host.files.open(&mut host.disk, path, how)
    }
    fn file_len(&mut self, file: FileHandle) -> io::Result<u64> {
        let host = self.host();
        Ok(host.files.len(&host.disk, file))
    }
    fn next_data(&mut self, file: FileHandle, from: u64) -> io::Result<u64> {
        let host = self.host();
        Ok(host.files.next_data(&host.disk, file, from))
    }
    fn read(&mut self, file: FileHandle, offset: u64, len: usize, op: OpId) {
        let host = self.host();
        let asked = host.files.read(&mut host.disk, file, offset, len);
        self.world.disk_asked(self.host, op, asked);
    }
    fn read_into(&mut self, file: FileHandle, offset: u64, buffer: base::BufMut, op: OpId) {
        self.read(file, offset, buffer.len(), op);
        self.host().files.set_destination(op, buffer);
    }
    fn write(&mut self, file: FileHandle, offset: u64, parts: Vec<Buf>, durability: Durability, op: OpId) {
        let host = self.host();
        let asked = host.files.write(&mut host.disk, file, offset, parts, durability);
        self.world.disk_asked(self.host, op, asked);
    }
    fn sync(&mut self, file: FileHandle, op: OpId) {
        let host = self.host();
        let asked = host.files.sync(&mut host.disk, file);
        self.world.disk_asked(self.host, op, asked);
    }
    fn punch(&mut self, file: FileHandle, offset: u64, len: u64, op: OpId) {
        let host = self.host();
        let asked = host.files.punch(&mut host.disk, file, offset, len);
        self.world.disk_asked(self.host, op, asked);
    }
    fn put_blob(&mut self, path: &str, bytes: Vec<u8>, op: OpId) {
        let len = bytes.len() as u64;
        let asked = submit(&mut self.host().disk, DiskOp::PutBlob { path: path.into(), bytes }, len, None);
        self.world.disk_asked(self.host, op, asked);
    }
    fn get_blob(&mut self, path: &str) -> io::Result<Option<Vec<u8>>> {
        Ok(self.host().disk.get_blob(path))
    }
    fn disk_space(&mut self) -> io::Result<(u64, u64)> {
        Ok(self.host().disk.space())
    }
    fn set_timer(&mut self, at: Timestamp, id: TimerId) {
        let (host, life) = (self.host, self.host().life);
        let wait = self.host().clock.world_time_of(at).since(self.world.now);
        self.world.push(wait, Due::Event(host, life, Box::new(Event::Timer { id })));
    }
    fn more_follows(&self) -> bool {
        let iteration_ends = Timestamp((self.world.now.0 / ITERATION_NS + 1) * ITERATION_NS);
        let me = (self.host, self.world.hosts[self.host.0].life);
        // Packets do not count: they may never arrive.
        self.world.queue.any_before(iteration_ends, |due| match due {
            Due::Event(host, life, _) | Due::Disk(host, life, ..) => (*host, *life) == me,
            _ => false,
        })
    }
    fn stop(&mut self, outcome: Result<(), String>) {
        self.host().stopped = Some(outcome);
    }
}

#[cfg(test)]
mod tests;
