//! Many chunk servers without stores, and one client, as one node. They say to the master what real ones do when idle,
//! and confirm its forks, deletions, counts and conversions. The program `growth` has this file too.

use shards::numbers::ByNumber;
use shards::{Buf, ConnId, Event, Io, Node, TimerId, Timestamp};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::mpsc::Sender;
use std::time::Duration;
use wire::auth::Credentials;
use wire::coding::{
    Base, BlockSet, CodingCommand, CodingReport, Conversion, Geometry, JobEnd, Measurement, OverlayUsage,
};
use wire::cs_api::{CsCommand, CsReply, CsRequest, ShardHeartbeat, Space};
use wire::dialer::{Callee, Caller, Dialed, Dialer};
use wire::hello::{Peer, Rules};
use wire::mds_api::{MdsReply, MdsRequest};
use wire::space::{ChangeReport, ChunkCount, CountReport, Counted, MAX_COUNTS, MAX_REMINDERS, Reminder};
use wire::{ChunkId, ClusterInfo, CsId, Frame, Head, Kind, Sequence, ShardIndex, decode, encode};

pub const CLUSTER: &str = "scale";
const HEARTBEAT_EVERY: Duration = Duration::from_millis(500);
const HOSTS_OF_RACK: u32 = 10;
const SPACE: Space = Space { total_bytes: 1 << 40, free_bytes: 1 << 40, shared_bytes: 0, chunks: 0 };

const COUNT: ChunkCount = ChunkCount { held: 8, written: 1, released: 1 };

/// Of a chunk that is coded: it is full, and has so much in its overlay that a rebase pays.
const DATA_EXTENTS: u32 = 1024;
const OVERLAY_EXTENTS: u32 = 128;

pub enum Order {
    Ask(Box<MdsRequest>),
    Start(CsId),
    /// The master is about to end. The shards keep what they know.
    #[allow(dead_code, reason = "only `growth` restarts the master")]
    Leave,
    #[allow(dead_code, reason = "as above")]
    Return,
}

pub enum Answer {
    Connected,
    Reply(Box<MdsReply>),
    /// All shards of a server have their settings.
    Started,
}

struct Shard {
    dialer: Dialer,
    server: usize,
    heartbeat: ShardHeartbeat,
    is_vouched: bool,
    counts: Counts,
    /// What the headers of the coded chunks name.
    bases: ByNumber<ChunkId, Base>,
}

/// What a shard has to report of its chunks.
#[derive(Default)]
struct Counts {
    counted: Vec<Counted>,
    changed: Vec<ChunkId>,
    reminders: BTreeMap<(Timestamp, ChunkId), Reminder>,
    is_wanted: bool,
    is_under_way: bool,
}

impl Counts {
    fn take_report(&mut self, now: Timestamp) -> Option<CsRequest> {
        if self.is_under_way {
            return None;
        }
        let due = || Some(self.reminders.first_entry().filter(|first| first.key().0 <= now)?.remove());
        let reminders = Vec::from_iter(std::iter::from_fn(due).take(MAX_REMINDERS));
        if !self.is_wanted && self.counted.is_empty() && self.changed.is_empty() && reminders.is_empty() {
            return None;
        }
        (self.is_wanted, self.is_under_way) = (false, true);
        let changed = self.changed.drain(..self.changed.len().min(MAX_COUNTS)).collect();
        let counts =
            CountReport { counts: std::mem::take(&mut self.counted), changed, room: MAX_COUNTS as u32 };
        Some(CsRequest::Changes(Box::new(ChangeReport { counts, trimmed: Vec::new(), reminders })))
    }
}

impl Shard {
    fn answer(&mut self, command: CodingCommand) -> Option<CodingReport> {
        Some(match command {
            CodingCommand::Share { .. } => return None,
            CodingCommand::Survey(chunks) => {
                CodingReport::Surveyed(chunks.into_iter().map(|chunk| (chunk, Sequence(0))).collect())
            }
            CodingCommand::Convert { job, set, conversion } => {
                CodingReport::Ended { job, end: self.convert(set.chunk, conversion) }
            }
            CodingCommand::Rebuild { job, .. } => {
                CodingReport::Ended { job, end: JobEnd::Rebuilt { blocks: 0 } }
            }
        })
    }

    fn convert(&mut self, chunk: ChunkId, conversion: Conversion) -> JobEnd {
        let blocks = 16 * DATA_EXTENTS;
        let mut extents = OVERLAY_EXTENTS;
        match conversion {
            Conversion::SealAsOrdered(order) => {
                let (base, encoding) = (order.base, order.encoding);
                return JobEnd::Sealed(Base {
                    id: base,
                    geometry: Geometry::new(encoding, blocks),
                    data_blocks: blocks,
                    data_extents: DATA_EXTENTS,
                    stored_extents: DATA_EXTENTS * encoding.fragments() as u32 / u32::from(encoding.data),
                    digests: vec![0; encoding.fragments()],
                });
            }
            Conversion::Attach(placed) => {
                self.bases.insert(chunk, placed.base);
                self.counts.changed.push(chunk);
            }
            Conversion::Rebase(change) => {
                self.bases.insert(chunk, change.to.base);
                extents = 0;
            }
            Conversion::Measure => {}
            other => return JobEnd::Failed(format!("a stand-in can't do {other:?}")),
        }
        JobEnd::Counted(Box::new(Measurement {
            base: self.bases.get(&chunk).cloned(),
            usage: OverlayUsage { extents, base_blocks: blocks - extents },
            data_extents: DATA_EXTENTS,
            equal: BlockSet::default(),
        }))
    }

    fn obey(&mut self, command: CsCommand, io: &mut dyn Io) {
        let forks = match command {
            CsCommand::Fork { set, to } => vec![(set.chunk, to)],
            CsCommand::NewChunks(new) => new.forks.into_iter().map(|(set, to)| (set.chunk, to)).collect(),
            CsCommand::Delete { chunks } => {
                return tell(io, self.dialer.conn(), &CsRequest::Deleted { chunks });
            }
            CsCommand::Coding(command) => {
                let Some(report) = self.answer(*command) else { return };
                return tell(io, self.dialer.conn(), &CsRequest::Coding(Box::new(report)));
            }
            CsCommand::ReportCounts => return self.counts.is_wanted = true,
            _ => return,
        };
        for (from, to) in &forks {
            if let Some(base) = self.bases.get(from).cloned() {
                self.bases.insert(*to, base);
            }
        }
        if !forks.is_empty() {
            let made = forks.iter().map(|(_, to)| (*to, Some(Sequence::default()))).collect();
            tell(io, self.dialer.conn(), &CsRequest::ForksMade(made));
            self.counts.changed.extend(forks.into_iter().map(|(_, to)| to));
        }
    }
}

pub struct Fleet {
    master: SocketAddr,
    servers_of_host: u32,
    shards_each: u16,
    /// Otherwise each shard sends its own.
    shares_heartbeats: bool,
    client: Option<Dialer>,
    cluster_info: ClusterInfo,
    requests: u64,
    servers: Vec<(CsId, Vec<ConnId>)>,
    shards: ByNumber<ConnId, Shard>,
    has_left: bool,
    answers: Sender<Answer>,
}

impl Fleet {
    pub fn new(master: SocketAddr, servers_of_host: u32, shards_each: u16, answers: Sender<Answer>) -> Fleet {
        Fleet {
            master,
            servers_of_host,
            shards_each,
            shares_heartbeats: shards_each > 1,
            client: None,
            cluster_info: ClusterInfo::default(),
            requests: 0,
            servers: Vec::new(),
            shards: ByNumber::default(),
            has_left: false,
            answers,
        }
    }

    fn dial(&self, io: &mut dyn Io, peer: Peer) -> Dialer {
        let caller = Caller {
            credentials: &Credentials::Open,
            cluster: CLUSTER,
            cluster_info: self.cluster_info,
            peer,
        };
        Dialer::dial(io, self.master, caller, Callee::Mds)
    }

    fn start_server(&mut self, io: &mut dyn Io, cs: CsId) {
        let (server, mut conns) = (self.servers.len(), Vec::new());
        for shard in (0..self.shards_each).map(ShardIndex) {
            let dialer = self.dial(io, Peer::CsShard { cs, shard, generation: 1 });
            let heartbeat = ShardHeartbeat { shard, session: 1, space: SPACE, ..ShardHeartbeat::default() };
            conns.push(dialer.conn());
            self.shards.insert(
                dialer.conn(),
                Shard {
                    dialer,
                    server,
                    heartbeat,
                    is_vouched: false,
                    counts: Counts::default(),
                    bases: ByNumber::default(),
                },
            );
        }
        self.servers.push((cs, conns));
    }

    fn dial_again(&mut self, io: &mut dyn Io) {
        let mut known = std::mem::take(&mut self.shards);
        for (cs, conns) in std::mem::take(&mut self.servers) {
            self.start_server(io, cs);
            for (old, new) in conns.iter().zip(&self.servers.last().expect("it was just started").1) {
                let (old, new) = (
                    known.remove(old).expect("of this server"),
                    self.shards.get_mut(new).expect("it is new"),
                );
                new.bases = old.bases;
                // No reminder waits for more than an hour, so these are all that the first hour brings.
                let reminders = old.counts.reminders.into_values().map(|kept| ((io.now(), kept.chunk), kept));
                new.counts = Counts { is_under_way: false, reminders: reminders.collect(), ..old.counts };
            }
        }
        (self.has_left, self.client) = (false, None);
    }

    fn on_client_frame(&mut self, io: &mut dyn Io, frame: Frame) -> Result<(), String> {
        let dialer = self.client.as_mut().expect("the frame is its own");
        let answer = match dialer.on_frame(io, frame, &Rules::default()) {
            Dialed::Open(_) => {
                self.cluster_info = dialer.agreed().expect("it is open").cluster_info;
                Answer::Connected
            }
            Dialed::Frame(frame) if frame.head.kind == Kind::MdsReply => {
                Answer::Reply(Box::new(decode!(MdsReply, &frame.meta)?))
            }
            Dialed::Failed(failed) => return Err(failed.reason),
            _ => return Ok(()),
        };
        self.answers.send(answer).map_err(|error| error.to_string())
    }

    fn on_shard_frame(&mut self, io: &mut dyn Io, conn: ConnId, frame: Frame) -> Result<(), String> {
        let shard = self.shards.get_mut(&conn).expect("the fleet has dialled it");
        let (cs, conns) = &self.servers[shard.server];
        let frame = match shard.dialer.on_frame(io, frame, &Rules::default()) {
            Dialed::Open(_) => {
                let host = cs.0 / self.servers_of_host;
                return Ok(tell(io, conn, &registration(*cs, host, shard.heartbeat.shard, self.shards_each)));
            }
            Dialed::Failed(failed) => return Err(failed.reason),
            Dialed::Frame(frame) if frame.head.kind == Kind::CsReply => frame,
            Dialed::Frame(command) => {
                shard.heartbeat.last_command = command.head.request;
                if command.head.kind == Kind::CsCommand {
                    shard.obey(decode!(CsCommand, &command.meta)?, io);
                }
                return Ok(());
            }
            Dialed::Nothing | Dialed::Proved => return Ok(()),
        };
        match decode!(CsReply, &frame.meta)? {
            CsReply::Registered { .. } => {
                tell(io, conn, &CsRequest::Journal { batches: 0, accepts_loss: false });
                tell(io, conn, &own_heartbeat(shard));
            }
            CsReply::Settings { .. } => {
                let is_first =
                    std::mem::replace(&mut shard.heartbeat.settings_crc, wire::crc(&frame.meta)) == 0;
                shard.is_vouched = true;
                let timer = TimerId(shard.server as u64);
                if is_first && conns.iter().all(|conn| self.shards[conn].heartbeat.settings_crc != 0) {
                    // Real servers are not in step.
                    let phase = Duration::from_micros(io.random() % HEARTBEAT_EVERY.as_micros() as u64);
                    io.set_timer(io.now().after(phase), timer);
                    self.answers.send(Answer::Started).map_err(|error| error.to_string())?;
                }
            }
            CsReply::Vouched { shards, .. } => {
                for conn in conns {
                    let shard = self.shards.get_mut(conn).expect("of this server");
                    shard.is_vouched = shards.contains(&shard.heartbeat.shard);
                }
            }
            CsReply::Changes(changes) => {
                for reminder in changes.reminders {
                    let due_at = io.now().after(Duration::from_secs(reminder.after_s.into()));
                    shard.counts.reminders.insert((due_at, reminder.chunk), reminder);
                }
                let order = changes.counts;
                shard.counts.counted =
                    order.queries.iter().map(|&query| Counted { query, count: COUNT }).collect();
                shard.counts.is_wanted |= order.has_more;
                shard.counts.is_under_way = false;
            }
            CsReply::Failed { detail, .. } => return Err(detail),
            _ => {}
        }
        Ok(())
    }

    fn send_heartbeats(&self, io: &mut dyn Io, conns: &[ConnId]) {
        for conn in conns.iter().filter(|conn| !self.shares_heartbeats || !self.shards[conn].is_vouched) {
            tell(io, *conn, &own_heartbeat(&self.shards[conn]));
        }
        if self.shares_heartbeats {
            let shards = conns.iter().map(|conn| self.shards[conn].heartbeat).collect();
            tell(io, conns[0], &CsRequest::ServerHeartbeat { round: 1, shards });
        }
    }

    fn on_event(&mut self, event: Event<Order>, io: &mut dyn Io) -> Result<(), String> {
        let client = self.client.as_ref().map(Dialer::conn);
        match event {
            Event::Start => self.client = Some(self.dial(io, Peer::Tool)),
            Event::Message(Order::Start(cs)) => self.start_server(io, cs),
            Event::Message(Order::Leave) => self.has_left = true,
            Event::Message(Order::Return) => self.dial_again(io),
            // The timers are set again when the servers have their settings.
            Event::Frame { .. } | Event::Timer { .. } | Event::Closed { .. } if self.has_left => {}
            Event::Message(Order::Ask(request)) => {
                self.requests += 1;
                let frame =
                    Frame::new(Head::new(Kind::MdsRequest, self.requests), &encode!(&*request), Buf::empty());
                io.send(client.ok_or("the master has closed the connection for requests")?, frame.into_raw());
            }
            Event::Frame { conn, frame } => {
                let frame = Frame::decode(frame).map_err(|error| error.to_string())?;
                match client == Some(conn) {
                    true => self.on_client_frame(io, frame)?,
                    false => self.on_shard_frame(io, conn, frame)?,
                }
            }
            Event::Timer { id } => {
                io.set_timer(io.now().after(HEARTBEAT_EVERY), id);
                let conns = &self.servers[id.0 as usize].1;
                self.send_heartbeats(io, conns);
                for conn in conns {
                    let report =
                        self.shards.get_mut(conn).and_then(|shard| shard.counts.take_report(io.now()));
                    report.iter().for_each(|report| tell(io, *conn, report));
                }
            }
            // The master closes a tool's connection after five idle minutes, and running servers don't need it.
            Event::Closed { conn, .. } if client == Some(conn) && !self.servers.is_empty() => {
                self.client = None
            }
            Event::Closed { why, .. } => return Err(format!("a connection to the master has ended: {why}")),
            Event::Shutdown => io.stop(Ok(())),
            _ => {}
        }
        Ok(())
    }
}

impl Node for Fleet {
    type Message = Order;

    fn handle(&mut self, event: Event<Order>, io: &mut dyn Io) {
        if let Err(why) = self.on_event(event, io) {
            io.stop(Err(why));
        }
    }
}

/// Heartbeats have the number 0, by which a count can leave them out.
fn tell(io: &mut dyn Io, conn: ConnId, request: &CsRequest) {
    let is_heartbeat = matches!(request, CsRequest::Heartbeat { .. } | CsRequest::ServerHeartbeat { .. });
    io.send(
        conn,
        Frame::new(Head::new(Kind::CsRequest, u64::from(!is_heartbeat)), &encode!(request), Buf::empty())
            .into_raw(),
    );
}

fn own_heartbeat(shard: &Shard) -> CsRequest {
    CsRequest::Heartbeat { space: SPACE, load: shard.heartbeat.load, generation: 0 }
}

/// Nobody connects to the address.
fn registration(cs: CsId, host: u32, shard: ShardIndex, shards: u16) -> CsRequest {
    CsRequest::Register {
        cs,
        shard,
        shards,
        addr: ([127, 1, (cs.0 >> 8) as u8, cs.0 as u8], 20_000 + shard.0).into(),
        incarnation: 1,
        host_id: u128::from(host + 1).to_le_bytes(),
        host: format!("host{host}"),
        location: format!("room.row.rack{}", host / HOSTS_OF_RACK),
        tier: 0,
        space: SPACE,
        flags: "CD".into(),
    }
}
