//! A lane's connections to chunk server shards, and the attempts on them: one connection per shard address, made on
//! first use.
//!
//! Invariants:
//! - each connection to a shard has a larger generation than the one before, so the shard drops what still lies in an
//!   older socket of this lane before it handles repeated requests. A *fencing* connection does that to all lanes;
//! - no connection outlasts a session: a shard would not know that a newer one, under the next id, replaces it;
//! - every attempt is reported once, unless it is cancelled;
//! - a shard that can't be reached is *down* for a while, in which attempts for it end at once;
//! - no attempt waits for a shard that is known to be silent, even while the shard is tried again;
//! - attempts use one connection to a shard. When a spare one is ready first, it takes that place and the other is closed,
//!   so the connection that carries requests is always the newest that the shard has accepted.

use super::acknowledged::Acknowledged;
use super::attempt::{Attempt, End, Flight, Loss, Report, Sent};
use super::detours::Detours;
use super::permit::Shared;
use crate::config::ClientConfig;
use shards::numbers::ByNumber;
use shards::sabotage::{Sabotage, on};
use shards::sorted::{SortedMap, SortedSet};
use shards::{ConnId, Io, RawFrame, Timestamp};
use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use wire::auth::{Credentials, Member};
use wire::data::watermark_in;
use wire::dialer::{Callee, Caller, Dialed, Dialer};
use wire::hello::{FENCING_LANE, Peer, Rules};
use wire::mds_api::ChunkMap;
use wire::relay::Relay;
use wire::{
    ChunkId, ClientId, ClusterStamp, CsId, DataMeta, Epoch, Feature, Frame, Kind, Replica, Sequence, Status,
};

/// How long a shard that could not be reached is not tried again.
const DOWN_FOR: Duration = Duration::from_millis(300);
/// A connection that breaks sooner than this after its handshake counts as one that could not be made.
const STABLE_AFTER: Duration = Duration::from_millis(50);
/// A connection without work for this long is closed: in a large cluster a mount would keep thousands, with 32 KiB each.
const IDLE_FOR: Duration = Duration::from_secs(300);
const MAX_TOLD: usize = 1 << 16;
/// Set in the id of the second flight of a hedged read, which is otherwise that of the first.
pub(super) const TWIN: u64 = 1 << 63;

/// Who the client is to shards, and whom it trusts. The control node sends every change to all lanes.
#[derive(Clone)]
pub(crate) struct Identity {
    pub cluster: String,
    /// Of the newest session.
    pub client: ClientId,
    pub credentials: Credentials,
    pub stamp: ClusterStamp,
    /// Which nodes were revoked.
    pub rules: Rules,
    /// The cluster requires encryption.
    pub encrypts: bool,
    /// A shard that owes answers and is silent this long counts as unreachable.
    pub silence: Duration,
}

impl Identity {
    /// Before the first session.
    pub fn of(config: &ClientConfig) -> Identity {
        Identity {
            cluster: config.cluster.clone(),
            client: ClientId(0),
            credentials: config.credentials.clone(),
            stamp: ClusterStamp::default(),
            rules: Rules::default(),
            encrypts: false,
            silence: config.silence,
        }
    }
}

pub(crate) struct Links {
    lane: u8,
    pub identity: Identity,
    shared: Arc<Shared>,
    by_addr: SortedMap<SocketAddr, ConnId>,
    by_conn: SortedMap<ConnId, Link>,
    down: SortedMap<SocketAddr, (Timestamp, String)>,
    /// Shards that fell silent and have not answered since.
    silent: SortedSet<SocketAddr>,
    /// Shards that may still get a write which another lane has given up.
    unfenced: SortedSet<SocketAddr>,
    detours: Detours,
    /// By the number of the request on the wire.
    flights: ByNumber<u64, Flight>,
    last_id: u64,
    meta: DataMeta,
    acknowledged: Acknowledged,
    pub reports: VecDeque<Report>,
    /// Servers that a relay reaches, and that a direct connection has just failed to.
    pub unreachable: Vec<CsId>,
    pub connects: u64,
}

struct Link {
    addr: SocketAddr,
    cs: CsId,
    dialer: Dialer,
    /// Set if the connection leads to another shard, which is asked to relay it for the sake of this chunk.
    relay: Option<(Relay, ChunkId)>,
    /// The generation of a fencing connection.
    fences: Option<u64>,
    /// Requests may be sent: the other side has proved who it is.
    ready: Option<Sent>,
    /// Attempts that were sent and not answered.
    in_flight: usize,
    /// Chunks whose replica set was sent to this shard on this connection.
    told: ByNumber<ChunkId, Epoch>,
    /// A read was given up here, and nothing has come since.
    is_doubted: bool,
}

impl Links {
    pub fn new(lane: u8, identity: Identity, shared: Arc<Shared>) -> Links {
        Links {
            lane,
            identity,
            shared,
            by_addr: SortedMap::default(),
            by_conn: SortedMap::default(),
            down: SortedMap::new(),
            silent: SortedSet::new(),
            unfenced: SortedSet::new(),
            flights: ByNumber::default(),
            last_id: 0,
            meta: DataMeta::default(),
            acknowledged: Acknowledged::default(),
            reports: VecDeque::new(),
            detours: Detours::default(),
            unreachable: Vec::new(),
            connects: 0,
        }
    }

    pub fn owns(&self, conn: ConnId) -> bool {
        self.by_conn.contains_key(&conn)
    }

    pub fn flight(&self, id: u64) -> Option<&Flight> {
        self.flights.get(&id)
    }

    pub fn in_flight(&self) -> usize {
        self.flights.len()
    }

    pub fn in_flight_at(&self, shard: SocketAddr) -> usize {
        self.by_addr.get(&shard).map_or(0, |conn| self.by_conn[conn].in_flight)
    }

    pub fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    /// Sends an attempt to a shard, connecting first if need be. Its report will have this id.
    pub fn start(&mut self, io: &mut dyn Io, id: u64, attempt: Attempt, server: Option<Replica>) {
        if let Some(server) = server.as_ref().filter(|_| !attempt.route.is_to_fragment()) {
            self.try_relay(io, server, &attempt.map);
        }
        let reached = server.ok_or(End::NoServer).and_then(|server| Ok((server, self.reach(io, &server)?)));
        match reached {
            Ok((server, conn)) => {
                let mut flight = Flight { attempt, server, conn, sent: None };
                let link = self.by_conn.get_mut(&conn).expect("just reached");
                link.transmit(io, id, &mut flight, &mut self.meta, &self.acknowledged);
                self.flights.insert(id, flight);
            }
            Err(end) => self.reports.push_back(Report {
                id,
                attempt,
                server,
                sent: None,
                end,
                watermark: Sequence(0),
            }),
        }
    }

    /// False if an attempt would end at once. The shard is tried again as it would be for that attempt.
    pub fn is_reachable(&mut self, io: &mut dyn Io, server: &Replica, map: &ChunkMap) -> bool {
        if self.down.is_empty() && self.silent.is_empty() {
            return true;
        }
        self.try_relay(io, server, map);
        self.reach(io, server).is_ok()
    }

    pub fn is_relayed(&self, addr: SocketAddr) -> bool {
        self.detours.is_relayed(addr)
    }

    /// Adds the reads whose time for a hedge has come to `late`, each only once. Returns the time of the next one.
    pub fn take_late_reads(&mut self, now: Timestamp, late: &mut Vec<u64>) -> Option<Timestamp> {
        for (id, flight) in &mut self.flights {
            late.extend(flight.attempt.route.hedge_at.take_if(|at| *at <= now).map(|_| *id));
        }
        late.sort_unstable();
        self.flights.values().filter_map(|flight| flight.attempt.route.hedge_at).min()
    }

    /// The attempt no longer waits for an answer. `None` if it has ended.
    pub fn cancel(&mut self, id: u64) -> Option<Flight> {
        self.take_flight(id | TWIN);
        self.take_flight(id)
    }

    /// Cancels one flight of a hedged read. The shard must still show that it is there.
    pub fn abandon(&mut self, id: u64) -> Option<Flight> {
        let flight = self.take_flight(id)?;
        self.by_conn.get_mut(&flight.conn).expect("attempts end with their link").is_doubted = true;
        Some(flight)
    }

    fn take_flight(&mut self, id: u64) -> Option<Flight> {
        let flight = self.flights.remove(&id)?;
        let link = self.by_conn.get_mut(&flight.conn).expect("attempts end with their link");
        link.in_flight -= usize::from(flight.sent.is_some());
        Some(flight)
    }

    fn reach(&mut self, io: &mut dyn Io, server: &Replica) -> Result<ConnId, End> {
        if let Some((until, why)) = self.down.get(&server.addr) {
            if io.now() < *until {
                return Err(End::Down(why.clone()));
            }
            self.down.remove(&server.addr);
        }
        let conn = self.by_addr.get(&server.addr).copied().unwrap_or_else(|| self.connect(io, server));
        match self.silent.contains(&server.addr) {
            true => Err(End::Down("silent, and tried again".into())),
            false => Ok(conn),
        }
    }

    /// If the shard was not reached directly, tries to reach it through another replica of the chunk, or any other server.
    fn try_relay(&mut self, io: &mut dyn Io, server: &Replica, map: &ChunkMap) {
        if self.detours.is_empty()
            || !self.identity.stamp.level.has(Feature::Relays)
            || server.addr.port() == 0
        {
            return;
        }
        let Some(tries) = self.detours.relay_is_due(server.addr, io.now()) else { return };
        let replicas = map.grant.in_sync().map(|replica| (replica.cs, replica.addr));
        let connected =
            self.by_conn.values().filter(|link| link.dialer.is_open()).map(|link| (link.cs, link.addr));
        let may_relay =
            |&(cs, addr): &(CsId, SocketAddr)| cs != server.cs && addr.port() != 0 && !self.detours.has(addr);
        let candidates: Vec<_> = replicas.chain(connected).filter(may_relay).collect();
        if let Some(&(_, via)) = candidates.get(tries % candidates.len().max(1)) {
            let conn = self.open(io, server.cs, server.addr, Some((via, map.chunk)));
            self.detours.spare_began(server.addr, conn);
        }
    }

    fn connect(&mut self, io: &mut dyn Io, server: &Replica) -> ConnId {
        let conn = self.open(io, server.cs, server.addr, None);
        self.by_addr.insert(server.addr, conn);
        conn
    }

    fn open(
        &mut self,
        io: &mut dyn Io,
        cs: CsId,
        addr: SocketAddr,
        via: Option<(SocketAddr, ChunkId)>,
    ) -> ConnId {
        self.connects += 1;
        let generation = self.shared.next_generation();
        let fences = self.unfenced.contains(&addr).then_some(generation);
        let Identity { cluster, client, credentials, stamp, .. } = &self.identity;
        let me = Peer::lane(*client, if fences.is_some() { FENCING_LANE } else { self.lane }, generation);
        let relay = via.map(|(_, chunk)| (Relay { cs, addr, client: me }, chunk));
        let me = if via.is_some() { Peer::Tool } else { me };
        let caller = Caller { credentials, cluster, stamp: *stamp, peer: me };
        let dialer = Dialer::dial(io, via.map_or(addr, |(via, _)| via), caller, Callee::AnyServer);
        let conn = dialer.conn();
        let link = Link {
            addr,
            cs,
            relay,
            dialer,
            fences,
            ready: None,
            in_flight: 0,
            told: ByNumber::default(),
            is_doubted: false,
        };
        self.by_conn.insert(conn, link);
        conn
    }

    /// Another lane has `sent` a write to this shard and given it up. From now on the shard handles nothing from this
    /// lane before it has dropped that lane's connection.
    pub fn fence(&mut self, io: &mut dyn Io, addr: SocketAddr, sent: Sent) {
        let conns = [self.by_addr.get(&addr).copied(), self.detours.spare(addr)];
        let fences =
            |conn: &ConnId| self.by_conn[conn].fences.is_some_and(|generation| generation > sent.known_by);
        if conns[0].is_some() && conns.iter().flatten().all(fences) || on(Sabotage::LaneIsNotFenced) {
            return;
        }
        self.unfenced.insert(addr);
        conns.into_iter().flatten().for_each(|conn| self.start_anew(io, conn));
    }

    /// Another lane has found the shard silent.
    pub fn suspect(&mut self, addr: SocketAddr) {
        if self.by_addr.get(&addr).is_none_or(|conn| self.by_conn[conn].ready.is_none()) {
            self.silent.insert(addr);
            self.detours.failed(addr);
        }
    }

    pub fn on_frame(&mut self, io: &mut dyn Io, conn: ConnId, raw: RawFrame) {
        let Some(link) = self.by_conn.get_mut(&conn) else { return };
        let frame = match Frame::decode(raw) {
            Ok(frame) => frame,
            Err(error) => {
                tracing::warn!(?conn, %error, "bad_frame");
                return self.give_up(io, conn, format!("sent a bad frame: {error}"));
            }
        };
        link.is_doubted = false;
        let frame = match link.dialer.on_frame(io, frame, &self.identity.rules) {
            Dialed::Frame(frame) => frame,
            Dialed::Proved => {
                return match link.relay {
                    Some((relay, chunk)) => io.send(conn, relay.frame(chunk).into_raw()),
                    None => self.make_ready(io, conn),
                };
            }
            Dialed::Open(_) if link.relay.is_none() => return self.note_accepted(conn),
            Dialed::Open(_) | Dialed::Nothing => return,
            Dialed::Failed(failed) if link.dialer.is_open() => {
                return self.give_up(io, conn, format!("refused: {}", failed.reason));
            }
            Dialed::Failed(failed) if failed.status == Status::NotEncrypted => {
                return self.start_anew(io, conn);
            }
            Dialed::Failed(failed) => return self.give_up(io, conn, failed.reason),
        };
        match frame.head.kind {
            Kind::WriteDone | Kind::ReadDone | Kind::DiscardDone => {
                let id = frame.head.request;
                // A shard can only answer what it was asked.
                if self.flights.get(&id).is_some_and(|flight| flight.conn == conn)
                    && let Some(flight) = self.take_flight(id)
                {
                    let watermark = watermark_in(&frame.meta);
                    if frame.head.kind != Kind::ReadDone {
                        let sequence = wire::data::sequence_in(&frame.meta);
                        self.acknowledged.note(flight.attempt.map.chunk, flight.attempt.lease, sequence);
                    }
                    let end = flight.attempt.check(frame);
                    self.reports.push_back(Report { watermark, ..flight.report(id, end) });
                }
            }
            Kind::Relayed if link.relay.is_some() && link.ready.is_none() => {
                self.make_ready(io, conn);
                self.note_accepted(conn);
            }
            other => self.give_up(io, conn, format!("unexpected {other:?}")),
        }
    }

    /// Requests may be sent: from now on this is the only connection to its shard.
    fn make_ready(&mut self, io: &mut dyn Io, conn: ConnId) {
        let addr = self.by_conn[&conn].addr;
        let others = [self.by_addr.get(&addr).copied(), self.detours.spare(addr)];
        others
            .into_iter()
            .flatten()
            .filter(|other| *other != conn)
            .for_each(|other| self.start_anew(io, other));
        let link = self.by_conn.get_mut(&conn).expect("the frame came through it");
        link.ready = Some(Sent { at: io.now(), known_by: self.shared.generation() });
        self.by_addr.insert(addr, conn);
        self.detours.reached(addr, link.relay.is_some(), io.now());
        self.silent.remove(&addr);
        self.down.remove(&addr);
        for id in flights_of(&self.flights, conn) {
            let flight = self.flights.get_mut(&id).expect("just listed");
            link.transmit(io, id, flight, &mut self.meta, &self.acknowledged);
        }
    }

    /// The shard has closed the connections that this one replaces.
    fn note_accepted(&mut self, conn: ConnId) {
        let link = &self.by_conn[&conn];
        if link.fences.is_some() {
            self.unfenced.remove(&link.addr);
        }
    }

    /// Removes a link, and reports its attempts in the order in which they began.
    fn remove(&mut self, conn: ConnId, now: Timestamp, end: &dyn Fn() -> End) -> usize {
        let Some(link) = self.by_conn.remove(&conn) else { return 0 };
        if self.detours.spare(link.addr) == Some(conn) {
            self.detours.spare_ended(link.addr, now);
            return 0;
        }
        self.by_addr.remove(&link.addr);
        if link.relay.is_some() {
            // The direct path has not worked since, so no attempt waits for it.
            self.silent.insert(link.addr);
            self.detours.failed(link.addr);
        }
        let ids = flights_of(&self.flights, conn);
        for &id in &ids {
            let flight = self.flights.remove(&id).expect("just listed");
            self.reports.push_back(flight.report(id, end()));
        }
        ids.len()
    }

    /// Closes a link whose server is not to blame.
    fn start_anew(&mut self, io: &mut dyn Io, conn: ConnId) {
        io.close(conn);
        self.remove(conn, io.now(), &|| End::Again);
    }

    fn give_up(&mut self, io: &mut dyn Io, conn: ConnId, why: String) {
        io.close(conn);
        self.on_closed(io, conn, why);
    }

    pub fn on_closed(&mut self, io: &mut dyn Io, conn: ConnId, why: String) {
        let Some(link) = self.by_conn.get(&conn) else { return };
        let is_stable = link.ready.is_some_and(|ready| io.now().since(ready.at) > STABLE_AFTER);
        self.lose(
            io,
            conn,
            why,
            if link.dialer.is_open() && is_stable { Loss::Dropped } else { Loss::NeverWorked },
        );
    }

    fn lose(&mut self, io: &mut dyn Io, conn: ConnId, why: String, loss: Loss) {
        let Link { addr, cs, .. } = self.by_conn[&conn];
        if self.detours.spare(addr) == Some(conn) {
            tracing::debug!(%addr, %cs, why, lane = self.lane, "spare_connection_lost");
            self.unreachable.extend(self.detours.is_relayed(addr).then_some(cs));
            self.remove(conn, io.now(), &|| End::Again);
            return;
        }
        let parts = self.remove(conn, io.now(), &|| End::Lost { why: why.clone(), link: loss });
        let worked = loss == Loss::Dropped;
        tracing::info!(%addr, %cs, why, parts, worked, lane = self.lane, "cs_connection_lost");
        if loss == Loss::Silent {
            self.silent.insert(addr);
        }
        if !worked {
            self.detours.failed(addr);
            self.down.insert(addr, (io.now().after(DOWN_FOR), why));
        }
    }

    /// Closes the connections of an earlier session, those to revoked nodes, and those to servers that were trusted
    /// because of a key that the cluster has given up.
    pub fn set_identity(&mut self, io: &mut dyn Io, identity: Identity) {
        let is_new_session = identity.client != self.identity.client;
        if identity.encrypts {
            io.encrypt(true);
        }
        self.identity = identity;
        for conn in self.by_conn.keys().copied().collect::<Vec<_>>() {
            let Identity { credentials, rules, .. } = &self.identity;
            let stays = |member: &Member| credentials.trusts(member) && rules.admit(Some(member)).is_ok();
            if !self.by_conn[&conn].dialer.member().is_none_or(stays) {
                self.give_up(io, conn, "its node was revoked, or the cluster's keys have changed".into());
            } else if is_new_session {
                self.start_anew(io, conn);
            }
        }
    }

    /// This process was paused: what arrived meanwhile has not been read yet, so no shard was silent.
    pub fn paused(&mut self, pause: Duration, now: Timestamp) {
        for link in self.by_conn.values_mut() {
            link.dialer.paused(pause, now);
        }
    }

    /// Pings silent shards, then gives them up. Closes connections without work.
    pub fn tick(&mut self, io: &mut dyn Io) {
        let (now, limit) = (io.now(), self.identity.silence);
        let (mut dead, mut idle) = (Vec::new(), Vec::new());
        for (&conn, link) in self.by_conn.iter_mut() {
            let owes = link.in_flight > 0
                || !link.dialer.is_open()
                || link.is_doubted
                || link.relay.is_some() && link.ready.is_none();
            let silent = link.dialer.silent_for(now);
            if owes && silent >= limit {
                dead.push((conn, silent));
            } else if owes && link.ready.is_some() {
                link.dialer.ping_if_silent(io, limit / 3);
            } else if !owes && silent >= IDLE_FOR {
                idle.push(conn);
            }
        }
        for conn in idle {
            self.start_anew(io, conn);
        }
        for (conn, silent) in dead {
            io.close(conn);
            self.lose(io, conn, format!("silent for {} ms", silent.as_millis()), Loss::Silent);
        }
        while let Some(addr) = self.detours.direct_is_due(now) {
            let conn = self.open(io, self.by_conn[&self.by_addr[&addr]].cs, addr, None);
            self.detours.spare_began(addr, conn);
        }
    }
}

/// The attempts on a connection, the oldest first.
fn flights_of(flights: &ByNumber<u64, Flight>, conn: ConnId) -> Vec<u64> {
    let mut ids: Vec<u64> = flights.iter().filter(|(_, f)| f.conn == conn).map(|(id, _)| *id).collect();
    ids.sort_unstable();
    ids
}

impl Link {
    /// Sends an attempt, unless it is sent already or must wait for the handshake.
    fn transmit(
        &mut self,
        io: &mut dyn Io,
        id: u64,
        flight: &mut Flight,
        meta: &mut DataMeta,
        acknowledged: &Acknowledged,
    ) {
        let Some(ready) = self.ready.filter(|_| flight.sent.is_none()) else { return };
        let now = io.now();
        flight.sent = Some(Sent { at: now, ..ready });
        if self.in_flight == 0 && !self.is_doubted {
            self.dialer.restart_silence(now); // Silence counts from the first unanswered request.
        }
        self.in_flight += 1;
        let map = &flight.attempt.map;
        // A secondary that does not know the replica set may not answer anyway.
        let is_told = flight.attempt.route.is_to_fragment()
            || flight.attempt.route.watermark > Sequence(0)
            || self.told.get(&map.chunk) == Some(&map.epoch);
        if !is_told {
            if self.told.len() >= MAX_TOLD {
                self.told.clear(); // The replica sets are sent again.
            }
            self.told.insert(map.chunk, map.epoch);
        }
        meta.sequence = acknowledged.last(map.chunk, flight.attempt.lease);
        io.send(flight.conn, flight.attempt.frame(id, !is_told, meta).into_raw());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use shards::Channel;
    use shards::sim::{NetAsk, TestIo};
    use wire::hello::{Acceptor, Step};
    use wire::{NodeId, Role, ShardIndex};

    fn server() -> Replica {
        Replica { cs: CsId(1), addr: SocketAddr::from(([10, 0, 0, 1], 20_000)), role: Role::InSync }
    }

    fn links(credentials: Credentials) -> Links {
        Links::new(0, Identity::of(&ClientConfig::new("pcs1", credentials, Vec::new())), Arc::default())
    }

    #[test]
    fn a_chunk_server_whose_node_was_taken_out_gets_no_requests() {
        let mut io = TestIo::new(1);
        let mut links = links(Credentials::for_test(7, 1));
        let would_send = |links: &mut Links, io: &mut TestIo| {
            assert!(links.reach(io, &server()).is_ok());
            let sent = io.net.drain(..).rev().find_map(|ask| match ask {
                NetAsk::Send(conn, hello) => Some((conn, Frame::decode(hello).unwrap())),
                _ => None,
            });
            let (conn, hello) = sent.unwrap();
            let server = Peer::CsShard { cs: CsId(1), shard: ShardIndex(0), generation: 1 };
            let mut acceptor = Acceptor::new(Credentials::for_test(7, 2), "pcs1", server, [2; 32]);
            let answer = acceptor.on_frame(&hello, Channel::Plain, &Rules::default());
            let Ok(Step::Send(challenge)) = answer else { panic!("challenge expected") };
            links.on_frame(io, conn, challenge.into_raw());
            links.by_conn.get(&conn).is_some_and(|link| link.ready.is_some())
        };
        assert!(would_send(&mut links, &mut io));
        let mut identity = links.identity.clone();
        identity.rules.taken_out.extend([NodeId(2)]);
        links.set_identity(&mut io, identity);
        assert!(links.by_addr.is_empty(), "its connection ends");
        io.advance(DOWN_FOR);
        assert!(!would_send(&mut links, &mut io));
    }

    #[test]
    fn a_connection_without_work_is_closed_after_a_while() {
        let mut io = TestIo::new(1);
        let mut links = links(Credentials::Open);
        let conn = links.connect(&mut io, &server());
        links.by_conn.get_mut(&conn).expect("just made").dialer =
            Dialer::open_for_test(&mut io, server().addr);
        io.advance(IDLE_FOR / 2);
        links.tick(&mut io);
        assert_eq!(links.by_conn.len(), 1);
        io.advance(IDLE_FOR / 2);
        links.tick(&mut io);
        assert!(links.by_conn.is_empty() && links.by_addr.is_empty());
        assert!(matches!(io.net.last(), Some(NetAsk::Close(_))));
    }

    #[test]
    fn one_fencing_connection_serves_for_all_that_the_shard_knew_before() {
        let mut io = TestIo::new(1);
        let mut links = links(Credentials::Open);
        let mut fenced = |known_by| {
            links.fence(&mut io, server().addr, Sent { at: Timestamp(0), known_by });
            let conn = links.reach(&mut io, &server()).ok().unwrap();
            links.by_conn[&conn].fences
        };
        assert_eq!([0, 0, 1, 1].map(&mut fenced), [1, 1, 2, 2].map(Some));
    }
}
