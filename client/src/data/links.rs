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

use super::attempt::{End, Loss, Sent, Target};
use super::cached_lease::Shared;
use super::chunks::Chunks;
use super::detours::{Detours, relay_in_turn};
use super::flight::{Flight, Hedge};
use super::overdue::waiting_for;
use super::slots::Slots;
use super::table::Table;
use crate::config::ClientConfig;
use shards::mutant::{Mutant, on};
use shards::{ConnId, Io, Timestamp};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use wire::auth::{Credentials, Member};
use wire::data::{sequence_in, watermark_in};
use wire::dialer::{Callee, Caller, Dialed, Dialer};
use wire::hello::{FENCING_LANE, Peer, Rules};
use wire::mds_api::ChunkMap;
use wire::progress::{SLOW_FLOOR, overdue_after};
use wire::relay::Relay;
use wire::{ChunkId, ClientId, ClusterInfo, CsId, Frame, Kind, LeaseId, Replica, Sequence, Status};

/// How long a shard that could not be reached is not tried again.
const DOWN_FOR: Duration = Duration::from_millis(300);
/// A connection that breaks sooner than this after its handshake counts as one that could not be made.
const STABLE_AFTER: Duration = Duration::from_millis(50);
/// A connection without work for this long is closed: in a large cluster a mount would keep thousands, with 32 KiB each.
const IDLE_FOR: Duration = Duration::from_secs(300);

/// Who the client is to shards, and whom it trusts. The control node sends every change to all lanes.
#[derive(Clone)]
pub(crate) struct Identity {
    pub cluster: String,
    /// Of the newest session.
    pub client: ClientId,
    pub credentials: Credentials,
    pub cluster_info: ClusterInfo,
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
            cluster_info: ClusterInfo::default(),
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
    by_addr: Table<SocketAddr, ConnId>,
    by_conn: Table<ConnId, Link>,
    down: BTreeMap<SocketAddr, (Timestamp, String)>,
    /// Shards that fell silent and have not answered since.
    silent: BTreeSet<SocketAddr>,
    /// Shards that fell silent, and that no large packet has reached directly since.
    untested: BTreeSet<SocketAddr>,
    /// Shards that may still get a write which another lane has given up.
    unfenced: BTreeSet<SocketAddr>,
    detours: Detours,
    /// By the number of the request on the wire.
    pub(super) flights: Slots<Flight>,
    pub(super) chunks: Chunks,
    /// Flights that have ended without an answer, and that the lane has not taken yet.
    pub(super) unanswered: VecDeque<(u64, End)>,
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
    /// A read was given up here, and nothing has come since.
    is_doubted: bool,
    /// Since the last tick, a request was answered sooner than a slow port allows.
    was_prompt: bool,
    /// It only tests the path, and not under the lane's name, which would end a relay that works.
    is_test: bool,
}

impl Links {
    pub fn new(lane: u8, identity: Identity, shared: Arc<Shared>) -> Links {
        Links {
            lane,
            identity,
            shared,
            by_addr: Table::default(),
            by_conn: Table::default(),
            down: BTreeMap::new(),
            silent: BTreeSet::new(),
            untested: BTreeSet::new(),
            unfenced: BTreeSet::new(),
            flights: Slots::default(),
            chunks: Chunks::default(),
            unanswered: VecDeque::new(),
            detours: Detours::default(),
            unreachable: Vec::new(),
            connects: 0,
        }
    }

    pub fn owns(&self, conn: ConnId) -> bool {
        self.by_conn.get(&conn).is_some()
    }

    pub fn in_flight_at(&self, shard: SocketAddr) -> usize {
        self.by_addr.get(&shard).map_or(0, |conn| self.by_conn[conn].in_flight)
    }

    /// The servers that have answered a request promptly since the last call, once for each of their shards.
    pub(super) fn take_prompt(&mut self) -> impl Iterator<Item = CsId> {
        self.by_conn
            .iter_mut()
            .filter_map(|(_, link)| std::mem::take(&mut link.was_prompt).then_some(link.cs))
    }

    /// Sends a flight to its server.
    #[inline(always)]
    pub(super) fn send(&mut self, io: &mut dyn Io, id: u64, now: Timestamp) {
        let flight = &mut self.flights[id];
        let Some(server) = &flight.server else { return self.await_link(io, id) };
        let Some(&mut conn) = self.by_addr.get_mut(&server.addr) else { return self.await_link(io, id) };
        let link = self.by_conn.get_mut(&conn).expect("an address is listed with its link");
        // A shard with a ready link is neither down nor silent, and needs no further relay.
        let Some(ready) = link.ready else { return self.await_link(io, id) };
        assert!(flight.sent.is_none(), "a flight is sent to one server at a time");
        flight.conn = Some(conn);
        flight.sent = Some(Sent { at: now, ..ready });
        if link.in_flight == 0 && !link.is_doubted {
            link.dialer.restart_silence(now); // Silence counts from the first unanswered request.
        }
        link.in_flight += 1;
        let chunk = flight.chunk(&mut self.chunks);
        let attempt = &flight.attempt;
        let grant = Some((conn, attempt.map.epoch));
        // A secondary that does not know the replica set may not answer anyway.
        let with_grant = chunk.granted != grant
            && attempt.route.watermark == Sequence(0)
            && !attempt.route.is_to_fragment();
        if with_grant {
            chunk.granted = grant;
        }
        let frame = attempt.frame(id, with_grant, chunk.acknowledged);
        wire::batch::send(io, conn, frame, link.dialer.takes_batches());
    }

    /// Returns the flight that the frame answers, with its verified result.
    #[inline(always)]
    pub(super) fn on_frame(
        &mut self,
        io: &mut dyn Io,
        conn: ConnId,
        frame: &mut Frame,
        now: Timestamp,
    ) -> Option<(u64, End)> {
        let link = self.by_conn.get_mut(&conn)?;
        link.is_doubted = false;
        if !matches!(frame.head.kind, Kind::WriteDone | Kind::ReadDone | Kind::DiscardDone)
            || !link.dialer.is_open()
        {
            self.on_other_frame(io, conn, frame.clone());
            return None;
        }
        link.dialer.restart_silence(now);
        let id = frame.head.request;
        // A shard can only answer what it was asked.
        let flight = self.flights.get_mut(id).filter(|flight| flight.conn == Some(conn))?;
        let sent_at = flight.sent?.at;
        link.was_prompt |= now < sent_at.after(SLOW_FLOOR);
        flight.conn = None;
        link.in_flight -= 1;
        let chunk = flight.chunk(&mut self.chunks);
        if frame.head.kind != Kind::ReadDone {
            chunk.acknowledged = chunk.acknowledged.max(sequence_in(&frame.meta));
        }
        let attempt = &flight.attempt;
        let end = attempt.check(frame);
        // The mutant's lane knows as little as one that has not made the write.
        let is_ignored = on(Mutant::AckAcrossEpochs) && !attempt.job.is_read();
        if matches!(end, End::Done(_))
            && attempt.lease != LeaseId(0)
            && attempt.route.target != Target::BaseMap
            && !is_ignored
        {
            chunk.note_watermark(&attempt.map, watermark_in(&frame.meta));
        }
        Some((id, end))
    }

    /// Lets a flight wait for the handshake with its shard, or ends it if that can't be reached.
    #[cold]
    fn await_link(&mut self, io: &mut dyn Io, id: u64) {
        match self.reach_for(io, id) {
            Ok(conn) => self.flights[id].conn = Some(conn),
            Err(end) => self.unanswered.push_back((id, end)),
        }
    }

    /// False if the flight would end at once. Its shard is tried again as it would be for sending it.
    #[inline]
    pub fn is_reachable(&mut self, io: &mut dyn Io, id: u64) -> bool {
        self.down.is_empty() && self.silent.is_empty() || self.reach_for(io, id).is_ok()
    }

    #[cold]
    fn reach_for(&mut self, io: &mut dyn Io, id: u64) -> Result<ConnId, End> {
        let Flight { attempt, server, .. } = &self.flights[id];
        let server = server.ok_or(End::NoServer)?;
        if !attempt.route.is_to_fragment() {
            self.try_relay(io, &server, &attempt.map.clone());
        }
        self.reach(io, &server)
    }

    #[inline]
    pub fn is_relayed(&self, addr: SocketAddr) -> bool {
        !self.detours.is_empty() && self.detours.is_relayed(addr)
    }

    /// Removes a flight and its twin. `None` if it was reported already.
    pub fn cancel(&mut self, id: u64) -> Option<Flight> {
        if let Hedge::HasTwin(twin) = self.flights.get(id)?.hedge {
            self.cancel(twin);
        }
        self.detach(id);
        self.flights.take(id)
    }

    /// Ends a flight that waits for an answer.
    pub(super) fn end(&mut self, id: u64, end: End) {
        self.detach(id);
        self.unanswered.push_back((id, end));
    }

    /// One flight of a hedged read no longer waits for its answer. The shard must still show that it is there.
    pub(super) fn abandon(&mut self, id: u64) {
        if let Some(link) = self.detach(id) {
            link.is_doubted = true;
        }
    }

    fn detach(&mut self, id: u64) -> Option<&mut Link> {
        let flight = &mut self.flights[id];
        let link = self.by_conn.get_mut(&flight.conn.take()?).expect("attempts end with their link");
        link.in_flight -= usize::from(flight.sent.is_some());
        Some(link)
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
        if self.detours.is_empty() || server.addr.port() == 0 {
            return;
        }
        let Some(tries) = self.detours.relay_is_due(server.addr, io.now()) else { return };
        let proven = self.detours.take_proven_relay(server.addr);
        let replicas = map.grant.in_sync().map(|replica| (replica.cs, replica.addr));
        let connected =
            self.by_conn.values().filter(|link| link.dialer.is_open()).map(|link| (link.cs, link.addr));
        let may_relay =
            |&(cs, addr): &(CsId, SocketAddr)| cs != server.cs && addr.port() != 0 && !self.detours.has(addr);
        let candidates = replicas.chain(connected).filter(may_relay).map(|(_, addr)| addr);
        let is_apart = |addr: SocketAddr| addr.ip() != server.addr.ip() && !io.is_local(addr.ip());
        if let Some(via) = proven.or_else(|| relay_in_turn(candidates, is_apart, tries)) {
            let conn = self.open(io, server.cs, server.addr, Some((via, map.chunk)));
            self.detours.spare_began(server.addr, conn, Some(via));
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
        let Identity { cluster, client, credentials, cluster_info, .. } = &self.identity;
        let me = Peer::lane(*client, if fences.is_some() { FENCING_LANE } else { self.lane }, generation);
        let relay = via.map(|(_, chunk)| (Relay { cs, addr, client: me }, chunk));
        let is_test = via.is_none() && self.untested.contains(&addr);
        let me = if via.is_some() || is_test { Peer::Tool } else { me };
        let caller = Caller { credentials, cluster, cluster_info: *cluster_info, peer: me };
        let mut dialer = Dialer::dial(io, via.map_or(addr, |(via, _)| via), caller, Callee::AnyServer);
        if is_test {
            dialer.test_large_packets();
        }
        let conn = dialer.conn();
        let link = Link {
            addr,
            cs,
            relay,
            dialer,
            fences,
            ready: None,
            in_flight: 0,
            is_doubted: false,
            was_prompt: false,
            is_test,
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
        if conns[0].is_some() && conns.iter().flatten().all(fences) || on(Mutant::LaneIsNotFenced) {
            return;
        }
        self.unfenced.insert(addr);
        conns.into_iter().flatten().for_each(|conn| self.start_anew(io, conn));
    }

    /// Another lane has found the shard silent.
    pub fn suspect(&mut self, addr: SocketAddr) {
        if self.by_addr.get(&addr).is_none_or(|conn| self.by_conn[conn].ready.is_none()) {
            self.silent.insert(addr);
            self.untested.insert(addr);
            self.detours.failed(addr);
        }
    }

    #[cold]
    pub(super) fn on_bad_frame(&mut self, io: &mut dyn Io, conn: ConnId, error: String) {
        if self.owns(conn) {
            tracing::warn!(?conn, %error, "bad_frame");
            self.give_up(io, conn, format!("sent a bad frame: {error}"));
        }
    }

    /// Handles a frame that answers no attempt.
    #[cold]
    fn on_other_frame(&mut self, io: &mut dyn Io, conn: ConnId, frame: Frame) {
        let link = self.by_conn.get_mut(&conn).expect("the frame came through it");
        let frame = match link.dialer.on_frame(io, frame, &self.identity.rules) {
            Dialed::Frame(frame) => frame,
            Dialed::Proved if link.is_test => return,
            Dialed::Open(_) if link.is_test => return self.test_passed(io, conn),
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
            Kind::Relayed if link.relay.is_some() && link.ready.is_none() => {
                self.make_ready(io, conn);
                self.note_accepted(conn);
            }
            other => self.give_up(io, conn, format!("unexpected {other:?}")),
        }
    }

    /// Replaces the connection that has tested the direct path by one for requests.
    fn test_passed(&mut self, io: &mut dyn Io, conn: ConnId) {
        let Link { addr, cs, .. } = self.by_conn[&conn];
        let is_spare = self.detours.spare(addr) == Some(conn);
        self.untested.remove(&addr);
        self.start_anew(io, conn);
        let direct = self.open(io, cs, addr, None);
        if is_spare {
            self.detours.spare_began(addr, direct, None);
        } else {
            self.by_addr.insert(addr, direct);
        }
    }

    /// Closes the connections to a server that have overdue attempts. A write is never given up on an open connection,
    /// where it could arrive after its repetition.
    pub fn give_up_overdue(&mut self, io: &mut dyn Io, cs: CsId) {
        let now = io.now();
        let after = overdue_after(self.identity.silence);
        let is_overdue =
            |flight: &Flight| waiting_for(after, flight, now).is_some_and(|request| request.cs == cs);
        for id in self.flights.ids(is_overdue) {
            if let Some(conn) = self.flights[id].conn.filter(|_| !on(Mutant::KeepOverdueRequests)) {
                io.close(conn);
                self.remove(conn, now, &|| End::Outdated);
            }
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
        if link.relay.is_none() {
            self.untested.remove(&addr);
        }
        self.by_addr.insert(addr, conn);
        self.detours.reached(addr, link.relay.is_some(), io.now());
        self.silent.remove(&addr);
        self.down.remove(&addr);
        for id in self.flights.ids(|flight| flight.conn == Some(conn) && flight.sent.is_none()) {
            let now = io.now();
            self.send(io, id, now);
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
        let ids = self.flights.ids(|flight| flight.conn == Some(conn));
        for &id in &ids {
            self.flights[id].conn = None;
            self.unanswered.push_back((id, end()));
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
        self.detours.take_proven_relay(addr);
        let worked = loss == Loss::Dropped;
        tracing::info!(%addr, %cs, why, parts, worked, lane = self.lane, "cs_connection_lost");
        if loss == Loss::Silent {
            self.untested.insert(addr);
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
        for conn in self.by_conn.values().map(|link| link.dialer.conn()).collect::<Vec<_>>() {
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
        for (_, link) in self.by_conn.iter_mut() {
            link.dialer.paused(pause, now);
        }
    }

    /// Pings silent shards, then gives them up. Closes connections without work.
    pub fn tick(&mut self, io: &mut dyn Io) {
        self.flights.shrink();
        let (now, limit) = (io.now(), self.identity.silence);
        let (mut dead, mut idle) = (Vec::new(), Vec::new());
        for (conn, link) in self.by_conn.iter_mut() {
            let owes = link.in_flight > 0
                || !link.dialer.is_open()
                || link.is_doubted
                || link.relay.is_some() && link.ready.is_none();
            let silent = link.dialer.silent_for(now);
            let is_hasty = link.relay.is_some() && link.ready.is_none() && self.detours.is_hasty(link.addr);
            if owes && silent >= if is_hasty { limit / 5 } else { limit } {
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
            self.detours.spare_began(addr, conn, None);
        }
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
            links.on_frame(io, conn, &mut { challenge }, Timestamp(0));
            links.by_conn.get(&conn).is_some_and(|link| link.ready.is_some())
        };
        assert!(would_send(&mut links, &mut io));
        let mut identity = links.identity.clone();
        identity.rules.taken_out.extend([NodeId(2)]);
        links.set_identity(&mut io, identity);
        assert!(links.by_addr.values().count() == 0, "its connection ends");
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
        assert_eq!(links.by_conn.values().count(), 1);
        io.advance(IDLE_FOR / 2);
        links.tick(&mut io);
        assert!(links.by_conn.values().count() == 0 && links.by_addr.values().count() == 0);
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
