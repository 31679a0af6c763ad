//! Connections of a metadata server: handshakes, who the peers are, and lines (its own connections to other servers).
//!
//! Invariants:
//! - until a peer has proved which node it is, only its handshake is read; a peer that has only proved that it knows
//!   the password may ask for a certificate and for nothing else;
//! - a node that was taken out of the cluster has no connection;
//! - a peer is what its rights allow, sends only the frames that they allow, and ends no connection of another node
//!   unless it is an administrator; shards are told the [`RightsUpdate`] whenever it changes;
//! - no peer is too old for the cluster's feature level, and clients and shards are told when that rises;
//! - a peer has one connection: one of a newer generation ends the older ones before its first frame is handled, except
//!   that of a registered shard ([`Net::serves_shard`]);
//! - each server sends raft messages on connections it opened itself and receives on those it accepted, so two servers
//!   that connect to each other at the same time don't compete. The exception is a server that was added while this one
//!   was away, and may be the master by now: it is answered on its own connection. Otherwise this server would never
//!   get the log entries with the new one's address;
//! - while the cluster encrypts, plain connections from the network carry nothing but refusals; in a cluster with a password lines
//!   between metadata servers always use TLS, as the log holds the cluster's secrets;
//! - from one address [`MOST_TRIES`] passwords can be tried per minute;
//! - a connection that a follower relays has the address and the channel of its caller, who shakes hands like any other
//!   peer. It ends when the follower's node loses its rights.

mod relays;
mod withheld;

use self::relays::Relays;
use self::withheld::Withheld;
use crate::master::cluster::access::{Caller, Sender};
use shards::{Buf, Channel, ConnId, Io, RawFrame, Timestamp};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::ops::Range;
use std::time::Duration;
use wire::auth::{Credentials, Member, PasswordDigest};
use wire::cs_api::CsCommand;
use wire::dialer::{self, Callee, Dialed, Dialer};
use wire::hello::{
    Acceptor, Agreed, GREETING_TIMEOUT, HandshakeFailed, Peer, Rules, Step, check_claim, check_protocol,
};
use wire::join::{Gate, GateStep};
use wire::master_route::{PeerHeard, RelayToMaster, RelayedFrom};
use wire::mds_api::AuditCaller;
use wire::mds_api::MdsLoad;
use wire::rights::{Rights, RightsUpdate};
use wire::token::{TokenDigest, TokenId};
use wire::tries::{MOST_TRIES, TRIES_WITHIN, Tries};
use wire::{ClientId, Frame, Head, Kind, MdsId, NodeId, Status};

/// Wait between two attempts to reach another server.
const RECONNECT: Duration = Duration::from_millis(200);
/// A line with more unsent bytes counts as stuck.
const MAX_UNSENT_BYTES: usize = 64 << 20;
/// Lines are pinged this often, and closed after [`LINE_DEAD`] without an answer: after a partition TCP alone could
/// stay silent for minutes.
const LINE_PING: Duration = Duration::from_secs(1);
const LINE_DEAD: Duration = Duration::from_secs(3);
/// A line that works is never silent for longer: a ping's interval, a tick and a round trip.
pub const LINE_ANSWERS_WITHIN: Duration = Duration::from_millis(1300);
/// The search for connections that hang reads all, so it skips a tick for each so many of them.
const CONNS_PER_TICK: usize = 1000;
const MAX_TICKS_WITHOUT_SWEEP: usize = 9;
/// A client or tool that was silent for this long is considered gone.
const IDLE_TIMEOUT: Duration = Duration::from_secs(300);
/// Most connections in the handshake: after a fail-over all shards and mounts of a large cluster come at once.
const MAX_GREETING: usize = 4096;
/// For this long a peer is sent its certificate with new rights. It does not say when it has stored it.
const OFFER_CERTIFICATE_FOR: Duration = Duration::from_secs(30);

/// What the replicated state says about the rights of peers.
#[derive(Default, PartialEq, Debug)]
pub struct Roll {
    pub rights_update: RightsUpdate,
    pub tokens: Vec<(TokenId, TokenDigest)>,
    /// The nodes to which metadata servers belong, where that is known.
    pub mds: Vec<(MdsId, NodeId)>,
}

enum Role {
    Greeting(Box<Acceptor>),
    /// It wants to join the cluster by the password.
    AtTheGate(Box<Gate>),
    /// It knew the password, or this token.
    CameIn(Option<TokenId>),
    Peer(Peer),
    /// Our own connection to another server.
    Line(MdsId, Dialer),
}

struct Conn {
    role: Role,
    /// The node that has proved to be at the other end.
    member: Option<Member>,
    /// None until the handshake has finished.
    rights: Rights,
    rights_since: Timestamp,
    /// The peer acts for the holder of this token, and has its rights instead.
    token: Option<(TokenId, Rights)>,
    /// What the peer has said of itself, for the audit log.
    caller: Option<Box<AuditCaller>>,
    addr: Option<SocketAddr>,
    since: Timestamp,
    heard: Timestamp,
    /// Known once the handshake has finished.
    agreed: Option<Agreed>,
    /// A shard has registered on it.
    is_registered: bool,
    /// The request id of the last command to a shard.
    last_command: u64,
}

impl Conn {
    fn new(role: Role, addr: SocketAddr, now: Timestamp) -> Conn {
        Conn {
            role,
            member: None,
            rights: Rights::NONE,
            rights_since: now,
            token: None,
            caller: None,
            addr: Some(addr),
            since: now,
            heard: now,
            agreed: None,
            is_registered: false,
            last_command: 0,
        }
    }

    /// Whether it is told of a new cluster info. Other metadata servers have it in their logs.
    fn follows_cluster_info(&self) -> bool {
        matches!(self.role, Role::Peer(Peer::Client { .. } | Peer::CsShard { .. } | Peer::Tool))
    }
}

/// The follower that relays an accepted connection.
struct Via {
    from: RelayedFrom,
    member: Option<Member>,
}

struct Line {
    addr: SocketAddr,
    conn: Option<ConnId>,
    /// Who answered, once the handshake is over.
    peer: Option<Peer>,
    /// The node on which the server ran when it last answered.
    node: Option<NodeId>,
    retry_at: Timestamp,
    pinged_at: Timestamp,
    /// When the last handshake ended, and when the server last answered after one.
    opened_at: Timestamp,
    heard_at: Timestamp,
    /// Why the last attempt failed, so that it is logged once and not five times a second.
    failed: Option<String>,
}

/// What the node has to handle.
#[derive(Debug)]
pub enum NetEvent {
    Frame {
        conn: ConnId,
        peer: Peer,
        frame: Frame,
    },
    /// From a node that knew the password.
    Newcomer {
        conn: ConnId,
        frame: Frame,
    },
    /// A wrong password was tried. `last`: further ones from there are refused for a while.
    WrongPassword {
        from: SocketAddr,
        last: bool,
    },
    /// An authenticated connection is gone.
    Gone {
        conn: ConnId,
        peer: Peer,
        why: String,
    },
    /// Our line to this server is lost.
    LineDown {
        mds: MdsId,
    },
    /// Another server and this one don't trust each other's certificates: one of them may have missed a change of keys.
    Distrust,
    /// Another server has proved that the cluster was recovered without this one.
    Superseded,
}

#[derive(Default)]
pub struct Net {
    cluster: String,
    credentials: Credentials,
    me: MdsId,
    generation: u64,
    conns: BTreeMap<ConnId, Conn>,
    /// Accepted connections whose other end still has to prove who it is, the oldest first.
    strangers: BTreeSet<(Timestamp, ConnId)>,
    lines: BTreeMap<MdsId, Line>,
    /// What this server relays to the master, and those of `conns` that others relay to this one.
    relays: Relays,
    relayed: BTreeMap<ConnId, Via>,
    withheld: Withheld,
    /// When a line, or an attempt to open one, last failed.
    line_lost_at: Timestamp,
    rules: Rules,
    roll: Roll,
    /// Nodes that have connected or shown newer keys since [`Net::take_shown`].
    shown: BTreeMap<NodeId, Member>,
    /// Another server encrypts already: its log is ahead of this one's.
    others_encrypt: bool,
    /// The password with which nodes join.
    password: Option<PasswordDigest>,
    /// Where the master is, for nodes that want to join.
    master: Option<SocketAddr>,
    is_master: bool,
    tries: Tries,
    ticks_since_sweep: usize,
    next_request: u64,
}

impl Net {
    /// `generation` must grow with each start of the server.
    pub fn new(cluster: &str, credentials: Credentials, me: MdsId, generation: u64) -> Net {
        Net { cluster: cluster.to_string(), credentials, me, generation, next_request: 1, ..Net::default() }
    }

    /// Whether a command is at the other end, and not a client with a session.
    pub fn is_tool(&self, conn: ConnId) -> bool {
        self.conns.get(&conn).is_some_and(|c| matches!(c.role, Role::Peer(Peer::Tool)))
    }

    fn identity(&self) -> Peer {
        Peer::Mds { mds: self.me, generation: self.generation }
    }

    pub fn accepted(&mut self, conn: ConnId, addr: SocketAddr, io: &mut dyn Io) {
        // As `wire::hello::makes_room` says.
        if self.strangers.len() >= MAX_GREETING
            && let Some((_, oldest)) = self.strangers.pop_first()
        {
            self.conns.remove(&oldest);
            self.relayed.remove(&oldest);
            io.close(oldest);
        }
        let acceptor = Acceptor::new(self.credentials.clone(), &self.cluster, self.identity(), io.nonce());
        let now = io.now();
        let role = Role::Greeting(Box::new(acceptor));
        self.strangers.insert((now, conn));
        self.conns.insert(conn, Conn::new(role, addr, now));
    }

    /// Sets the other servers and their addresses. Lines to servers that are no longer listed are closed, except for
    /// those that are `leaving`.
    pub fn set_members(
        &mut self,
        members: &BTreeMap<MdsId, SocketAddr>,
        leaving: &BTreeSet<MdsId>,
        io: &mut dyn Io,
    ) {
        let wanted = |id: &MdsId, line: &Line| members.get(id) == Some(&line.addr) || leaving.contains(id);
        let gone: Vec<MdsId> =
            self.lines.iter().filter(|(id, l)| !wanted(id, l)).map(|(id, _)| *id).collect();
        for id in gone {
            if let Some(conn) = self.lines.remove(&id).and_then(|l| l.conn) {
                self.conns.remove(&conn);
                io.close(conn);
            }
        }
        for (&id, &addr) in members.iter().filter(|(id, _)| **id != self.me) {
            let now = io.now();
            self.lines.entry(id).or_insert_with(|| Line {
                addr,
                conn: None,
                peer: None,
                node: None,
                retry_at: now,
                pinged_at: now,
                opened_at: Timestamp(0),
                heard_at: Timestamp(0),
                failed: None,
            });
        }
    }

    /// Applies new rules, and closes connections that break them.
    pub fn set_rules(&mut self, rules: Rules, io: &mut dyn Io) -> Vec<NetEvent> {
        if self.rules == rules {
            return Vec::new();
        }
        if self.rules.encrypts != rules.encrypts {
            tracing::info!(on = rules.encrypts, "encryption");
            self.others_encrypt = false;
        }
        // Local peers learn of it from their next handshake.
        let ends_local = rules.encrypts && !self.rules.encrypts;
        let is_new_cluster_info = self.rules.cluster_info != rules.cluster_info;
        self.rules = rules;
        let mut broken = Vec::new();
        for (&conn, entry) in &self.conns {
            if is_new_cluster_info && entry.follows_cluster_info() {
                io.send(conn, self.rules.cluster_info.frame().into_raw());
            }
            let channel = self.channel(conn, io);
            if self.rules.encrypts && channel == Channel::Plain || ends_local && channel == Channel::Local {
                broken.push((conn, "the cluster encrypts from now on".to_string()));
            } else if let Err(refused) = self.admit(entry.member.as_ref(), entry.agreed.as_ref()) {
                broken.push((conn, refused.reason));
            }
        }
        broken.extend(self.untrusted_relays());
        broken.into_iter().flat_map(|(conn, why)| self.drop_conn(conn, &why, io)).collect()
    }

    /// Applies new rights, to open connections too.
    pub fn set_roll(&mut self, roll: Roll, io: &mut dyn Io) -> Vec<NetEvent> {
        if self.roll == roll {
            return Vec::new();
        }
        let old = std::mem::replace(&mut self.roll, roll);
        if old.rights_update != self.roll.rights_update {
            let frame = self.rights_frame();
            self.cs_conns().into_iter().for_each(|conn| io.send(conn, frame.encode()));
        }
        let mut broken = Vec::new();
        for (&conn, entry) in &mut self.conns {
            let peer = match entry.role {
                Role::Peer(peer) => peer,
                Role::Line(mds, _) if entry.member.is_some() => Peer::Mds { mds, generation: 0 },
                _ => continue,
            };
            match self.roll.rights_as(&peer, entry.member.as_ref()) {
                Ok(rights) if rights == entry.rights => {}
                Ok(rights) => (entry.rights, entry.rights_since) = (rights, io.now()),
                Err(refused) => broken.push((conn, refused.reason)),
            }
        }
        broken.extend(self.untrusted_relays());
        broken.into_iter().flat_map(|(conn, why)| self.drop_conn(conn, &why, io)).collect()
    }

    /// Whether the peer's release can decode a message. A connection that is gone gets nothing anyway.
    pub fn understands(&self, conn: ConnId, message: &impl wire::level::Leveled) -> bool {
        self.agreed(conn).is_none_or(|agreed| message.min_level().protocol() <= agreed.version)
    }

    fn rights_frame(&mut self) -> Frame {
        let command = CsCommand::Rights(self.roll.rights_update.clone());
        Frame::new(self.unasked(Kind::CsCommand), &wire::encode!(&command), Buf::empty())
    }

    fn admit(&self, member: Option<&Member>, agreed: Option<&Agreed>) -> Result<(), HandshakeFailed> {
        self.rules.admit(member)?;
        agreed.map_or(Ok(()), |agreed| check_protocol(self.rules.cluster_info.level, agreed.version))
    }

    /// Uses other keys from now on. Peers that these don't trust must connect again, and so must those in the
    /// handshake, which began with the old ones, and the lines to other servers, to show the new certificate.
    pub fn set_credentials(&mut self, credentials: Credentials, io: &mut dyn Io) -> Vec<NetEvent> {
        self.credentials = credentials;
        let is_over = |entry: &Conn| {
            matches!(entry.role, Role::Line(..) | Role::Greeting(_))
                || entry.member.as_ref().is_some_and(|m| !self.credentials.trusts(m))
        };
        self.conns_that(is_over)
            .into_iter()
            .chain(self.untrusted_relays().into_iter().map(|(conn, _)| conn))
            .flat_map(|conn| self.drop_conn(conn, "the cluster's keys have changed", io))
            .collect()
    }

    /// Sets what nodes need to join: the password, and the address of the master, which may be this server. Nodes that
    /// are joining by another password must begin anew.
    pub fn set_gate(
        &mut self,
        password: Option<&PasswordDigest>,
        master: Option<SocketAddr>,
        is_master: bool,
        io: &mut dyn Io,
    ) {
        (self.master, self.is_master) = (master, is_master);
        if self.password.as_ref() == password {
            return;
        }
        self.password = password.cloned();
        for conn in self.conns_that(|c| matches!(c.role, Role::AtTheGate(_) | Role::CameIn(_))) {
            self.drop_conn(conn, "the password has changed", io);
        }
    }

    /// Opens missing lines and closes connections that hang. Tells the others the `load` of this server, and whether its
    /// journal fills up.
    pub fn tick(&mut self, load: &MdsLoad, is_stuck: bool, io: &mut dyn Io) -> Vec<NetEvent> {
        let now = io.now();
        let mut events = Vec::new();
        self.tries.forget_old(now);
        self.relays.tick(io);
        let overdue = |c: &Conn| match c.role {
            Role::Greeting(_) | Role::AtTheGate(_) | Role::CameIn(_) => now.since(c.since) > GREETING_TIMEOUT,
            Role::Line(..) => now.since(c.heard) > LINE_DEAD,
            Role::Peer(Peer::Client { .. } | Peer::Tool) => now.since(c.heard) > IDLE_TIMEOUT,
            Role::Peer(_) => false,
        };
        self.ticks_since_sweep += 1;
        if self.ticks_since_sweep > (self.conns.len() / CONNS_PER_TICK).min(MAX_TICKS_WITHOUT_SWEEP) {
            self.ticks_since_sweep = 0;
            for conn in self.conns_that(overdue) {
                events.extend(self.drop_conn(conn, "timed out", io));
            }
        }
        let due: Vec<MdsId> = self
            .lines
            .iter()
            .filter(|(_, l)| l.conn.is_none() && l.retry_at <= now)
            .map(|(id, _)| *id)
            .collect();
        for id in due {
            self.connect(id, io);
        }
        self.ping_lines(load, is_stuck, io);
        events
    }

    fn ping_lines(&mut self, load: &MdsLoad, is_stuck: bool, io: &mut dyn Io) {
        let now = io.now();
        let status = if is_stuck { Status::NoSpace } else { Status::Ok };
        let head = Head { status, ..Head::new(Kind::Ping, 0) };
        for line in
            self.lines.values_mut().filter(|l| l.peer.is_some() && now.since(l.pinged_at) >= LINE_PING)
        {
            line.pinged_at = now;
            if let Some(conn) = line.conn {
                let ping = Frame::new(head, &wire::encode!(load), Buf::empty());
                io.send(conn, ping.encode());
            }
        }
    }

    fn encrypts_lines(&self) -> bool {
        self.rules.encrypts || self.others_encrypt || !self.credentials.is_open()
    }

    fn connect(&mut self, id: MdsId, io: &mut dyn Io) {
        io.encrypt(self.encrypts_lines());
        self.generation += 1;
        let peer = self.identity();
        let caller = dialer::Caller {
            credentials: &self.credentials,
            cluster: &self.cluster,
            cluster_info: self.rules.cluster_info,
            peer,
        };
        let line = self.lines.get_mut(&id).expect("only known servers are connected to");
        io.encrypt_within_host(line.addr);
        let dialer = Dialer::dial(io, line.addr, caller, Callee::Mds);
        (line.conn, line.peer) = (Some(dialer.conn()), None);
        self.conns.insert(dialer.conn(), Conn::new(Role::Line(id, dialer), line.addr, io.now()));
    }

    /// Handles a frame; returns what the node has to handle.
    pub fn on_frame(&mut self, conn: ConnId, raw: RawFrame, io: &mut dyn Io) -> Vec<NetEvent> {
        let Some(entry) = self.conns.get_mut(&conn) else {
            self.relays.on_frame(conn, raw, &self.rules, io);
            return Vec::new();
        };
        entry.heard = io.now();
        let frame = match Frame::decode(raw) {
            Ok(frame) => frame,
            Err(error) => return self.drop_conn(conn, &format!("bad frame: {error}"), io),
        };
        match &mut entry.role {
            Role::Greeting(_) if frame.head.kind == Kind::PasswordSalt => {
                match gate(&self.cluster, &self.credentials, self.password.as_ref()) {
                    Ok(gate) => entry.role = Role::AtTheGate(Box::new(gate)),
                    Err(failed) => return self.refused(conn, failed, io),
                }
                self.at_the_gate(conn, &frame, io)
            }
            // Without a key this server would admit every node, as in a cluster without a password. It makes itself one as
            // soon as its state has what signs it (`Server::renew_own`).
            Role::Greeting(_) if self.password.is_some() && self.credentials.is_open() => {
                let detail = "this server has lost its key: run auth-node on its host and restart it";
                let failed = HandshakeFailed::new(Status::WrongPassword, detail.into());
                self.refused(conn, failed, io)
            }
            Role::Greeting(acceptor) => {
                let step = acceptor.on_frame(&frame, channel(&self.relayed, conn, io), &self.rules);
                self.greeted(conn, step, io)
            }
            Role::AtTheGate(_) => self.at_the_gate(conn, &frame, io),
            Role::CameIn(_) => vec![NetEvent::Newcomer { conn, frame }],
            Role::Line(id, dialer) => {
                let (id, dialed) = (*id, dialer.on_frame(io, frame, &self.rules));
                self.line_frame(conn, id, dialed, io)
            }
            Role::Peer(peer) => match frame.head.kind {
                kind if !entry.rights.has(kind.senders()) => {
                    let why = format!("{kind:?} from {peer:?}, which has the role '{}'", entry.rights.roles);
                    tracing::warn!(why, "bad_request");
                    self.drop_conn(conn, &why, io)
                }
                // As large as the ping, which so tests the path in both directions.
                Kind::Ping if *peer == Peer::Tool => {
                    let pong = Frame::bare(frame.head.reply(Kind::Pong, Status::Ok));
                    io.send(conn, Frame { meta: frame.meta, ..pong }.into_raw());
                    Vec::new()
                }
                Kind::RelayToMaster | Kind::RelayedFrom
                    if *peer == Peer::Tool && !self.relayed.contains_key(&conn) =>
                {
                    let begun = match frame.head.kind {
                        Kind::RelayToMaster => self.relay_to_master(conn, &frame, io),
                        _ => self.accept_relayed(conn, &frame, io),
                    };
                    match begun {
                        Ok(()) => vec![NetEvent::Gone { conn, peer: Peer::Tool, why: "relayed".into() }],
                        Err(why) => self.refused(conn, HandshakeFailed::new(Status::NotMaster, why), io),
                    }
                }
                Kind::Ping => {
                    io.send(conn, Frame::bare(frame.head.reply(Kind::Pong, Status::Ok)).encode());
                    match peer {
                        Peer::Mds { .. } => vec![NetEvent::Frame { conn, peer: *peer, frame }],
                        _ => Vec::new(),
                    }
                }
                // Shards confirm the cluster info that they have recorded.
                Kind::Pong | Kind::ClusterInfo => Vec::new(),
                Kind::Identify => {
                    io.send(conn, wire::identity::answer(&frame, io.wall_ms()).encode());
                    Vec::new()
                }
                _ => vec![NetEvent::Frame { conn, peer: *peer, frame }],
            },
        }
    }

    /// Sets the master to which this server relays, or `None` if it must not.
    pub fn set_relay_target(&mut self, master: Option<(MdsId, SocketAddr)>, io: &mut dyn Io) {
        self.relays.lead_to(master, io);
    }

    /// The driver says that a connection is gone, which may be one that this server relays.
    pub fn end_relay(&mut self, conn: ConnId, io: &mut dyn Io) {
        self.relays.close(conn, io);
    }

    fn relay_to_master(&mut self, conn: ConnId, frame: &Frame, io: &mut dyn Io) -> Result<(), String> {
        let RelayToMaster { master } = wire::decode!(RelayToMaster, &frame.meta)?;
        let mds = self.relays.admit(master)?;
        if self.line(mds).is_none() || io.now().since(self.heard_at(mds)) > LINE_ANSWERS_WITHIN {
            return Err(format!("this server can't reach MDS#{mds} at {master} either"));
        }
        let addr = self.conns.remove(&conn).and_then(|entry| entry.addr).expect("it was accepted");
        let from = RelayedFrom::new(self.me, addr, io.channel(conn));
        io.encrypt(self.encrypts_lines() || from.certificate.is_some());
        io.encrypt_within_host(master);
        let (credentials, cluster) = (&self.credentials, &self.cluster);
        // Under this server's name, the connection would replace its line.
        let me =
            dialer::Caller { credentials, cluster, cluster_info: self.rules.cluster_info, peer: Peer::Tool };
        self.relays.open(conn, from, me, io);
        Ok(())
    }

    /// From now on a follower's connection is that of its caller, who has yet to prove who it is.
    fn accept_relayed(&mut self, conn: ConnId, frame: &Frame, io: &mut dyn Io) -> Result<(), String> {
        let from = wire::decode!(RelayedFrom, &frame.meta)?;
        let entry = &self.conns[&conn];
        let via = Via { from, member: entry.member };
        self.check_relay(&via)?;
        if io.channel(conn).certificate().is_none()
            && (from.certificate.is_some() || !self.credentials.is_open())
        {
            return Err("the relay needs TLS".into());
        }
        // Such a caller is on the follower's host, not on this one.
        let addr = entry.addr.filter(|_| from.addr.ip().is_loopback()).unwrap_or(from.addr);
        self.accepted(conn, addr, io);
        self.relayed.insert(conn, via);
        io.send(conn, Frame::bare(frame.head.reply(Kind::Relayed, Status::Ok)).into_raw());
        Ok(())
    }

    /// Only a node that may be this metadata server is trusted to relay: it could speak for its callers.
    fn check_relay(&self, via: &Via) -> Result<(), String> {
        let follower = Peer::Mds { mds: via.from.follower, generation: 0 };
        if via.member.as_ref().is_some_and(|member| !self.credentials.trusts(member)) {
            return Err("the cluster's keys have changed".into());
        }
        let admitted = self.rules.admit(via.member.as_ref());
        let rights = admitted.and_then(|()| self.roll.rights_as(&follower, via.member.as_ref()));
        rights.map(drop).map_err(|refused| refused.reason)
    }

    fn untrusted_relays(&self) -> Vec<(ConnId, String)> {
        self.relayed.iter().filter_map(|(conn, via)| Some((*conn, self.check_relay(via).err()?))).collect()
    }

    /// How the peer's frames travel. A relay is at least as safe on its way to this server.
    pub fn channel(&self, conn: ConnId, io: &dyn Io) -> Channel {
        channel(&self.relayed, conn, io)
    }

    /// The peers whose connections others relay, with their addresses and since when.
    pub fn relayed_peers(&self) -> impl Iterator<Item = (Peer, SocketAddr, Timestamp)> {
        self.relayed.keys().filter_map(|conn| match self.conns.get(conn)? {
            &Conn { role: Role::Peer(peer), addr: Some(addr), since, .. } => Some((peer, addr, since)),
            _ => None,
        })
    }

    /// When another server last answered on the line to it.
    pub fn heard_at(&self, mds: MdsId) -> Timestamp {
        self.lines.get(&mds).map_or(Timestamp(0), |line| line.heard_at)
    }

    /// The servers that answer this one. A server that has just started is left out: the master may not have dialled it yet.
    pub fn peers_heard(&self, now: Timestamp) -> Vec<PeerHeard> {
        let is_settled = |line: &Line| line.peer.is_some() && now.since(line.opened_at) >= LINE_DEAD;
        let heard = |(mds, line): (&MdsId, &Line)| PeerHeard {
            mds: *mds,
            ago_ms: now.since(line.heard_at).as_millis() as u32,
        };
        self.lines.iter().filter(|(_, line)| is_settled(line)).map(heard).collect()
    }

    fn greeted(
        &mut self,
        conn: ConnId,
        step: Result<Step, HandshakeFailed>,
        io: &mut dyn Io,
    ) -> Vec<NetEvent> {
        match step {
            Ok(Step::Send(frame)) => {
                io.send(conn, frame.encode());
                Vec::new()
            }
            Ok(Step::Finished { peer: Peer::Mds { .. }, .. })
                if !self.credentials.is_open() && self.channel(conn, io).certificate().is_none() =>
            {
                let detail = "metadata servers of a cluster with a password connect through TLS";
                self.refused(conn, HandshakeFailed::new(Status::NotEncrypted, detail.into()), io)
            }
            Ok(Step::Finished { send, peer, member, .. }) => {
                let rights = match self.roll.rights_as(&peer, member.as_ref()) {
                    Ok(rights) => rights,
                    Err(failed) => return self.refused(conn, failed, io),
                };
                let only_of = member.filter(|_| !rights.is_admin()).map(|member| member.node);
                let events = self.end_older(conn, &peer, only_of, io);
                if let Some(frame) = send {
                    io.send(conn, frame.encode());
                }
                if matches!(peer, Peer::CsShard { .. }) && self.roll.rights_update != RightsUpdate::default()
                {
                    io.send(conn, self.rights_frame().into_raw());
                }
                if let Some(entry) = self.conns.get_mut(&conn) {
                    if let Role::Greeting(acceptor) = std::mem::replace(&mut entry.role, Role::Peer(peer)) {
                        entry.agreed = acceptor.agreed().cloned();
                        if entry.follows_cluster_info()
                            && acceptor.shown_cluster_info() != Some(self.rules.cluster_info)
                        {
                            io.send(conn, self.rules.cluster_info.frame().into_raw());
                        }
                    }
                    (entry.member, entry.rights) = (member, rights);
                    self.strangers.remove(&(entry.since, conn));
                }
                io.trust(conn);
                self.shown.extend(member.map(|m| (m.node, m)));
                tracing::debug!(?peer, node = ?member.map(|m| m.node), "peer_authenticated");
                events
            }
            Err(failed) => self.refused(conn, failed, io),
        }
    }

    fn line_frame(&mut self, conn: ConnId, id: MdsId, dialed: Dialed, io: &mut dyn Io) -> Vec<NetEvent> {
        if let Some(line) = self.lines.get_mut(&id).filter(|line| line.peer.is_some()) {
            line.heard_at = io.now();
        }
        match dialed {
            Dialed::Nothing | Dialed::Proved => Vec::new(),
            Dialed::Frame(frame) => match (self.lines.get(&id).and_then(|line| line.peer), frame.head.kind) {
                // The other end does not know this server's address, and answers here.
                (Some(peer), Kind::Raft | Kind::RaftSnapshotTaken) => {
                    vec![NetEvent::Frame { conn, peer, frame }]
                }
                (_, kind) => self.drop_conn(conn, &format!("unexpected {kind:?}"), io),
            },
            Dialed::Open(peer @ Peer::Mds { mds, .. }) if mds == id => {
                let Role::Line(_, dialer) = &self.conns[&conn].role else { unreachable!("it was dialled") };
                let (member, agreed) = (dialer.member().copied(), dialer.agreed().cloned());
                let admitted = self.admit(member.as_ref(), agreed.as_ref());
                let rights = match admitted.and_then(|()| self.roll.rights_as(&peer, member.as_ref())) {
                    Ok(rights) => rights,
                    Err(failed) => return self.refused(conn, failed, io),
                };
                if let Some(entry) = self.conns.get_mut(&conn) {
                    (entry.member, entry.agreed, entry.rights) = (member, agreed, rights);
                }
                self.shown.extend(member.map(|m| (m.node, m)));
                let Some(line) = self.lines.get_mut(&id).filter(|l| l.conn == Some(conn)) else {
                    return Vec::new();
                };
                line.peer = Some(peer);
                line.node = member.map(|m| m.node);
                line.failed = None;
                line.opened_at = io.now();
                line.heard_at = io.now();
                tracing::info!(mds = id.0, addr = %line.addr, "mds_reached");
                Vec::new()
            }
            Dialed::Open(peer) => self.drop_conn(conn, &format!("{peer:?} answered instead of MDS#{id}"), io),
            Dialed::Failed(failed) => {
                self.others_encrypt |= failed.status == Status::NotEncrypted;
                let mut events = self.drop_conn(conn, &failed.reason, io);
                if failed.status == Status::WrongPassword {
                    events.push(NetEvent::Distrust);
                }
                events
            }
        }
    }

    /// A frame of a node that wants to join.
    fn at_the_gate(&mut self, conn: ConnId, frame: &Frame, io: &mut dyn Io) -> Vec<NetEvent> {
        let Some((Role::AtTheGate(gate), Some(addr))) =
            self.conns.get_mut(&conn).map(|entry| (&mut entry.role, entry.addr))
        else {
            return Vec::new();
        };
        let (now, channel) = (io.now(), channel(&self.relayed, conn, io));
        // Only the master counts the tries, and it knows the current password.
        let is_try = matches!(frame.head.kind, Kind::Try | Kind::TokenTry);
        if is_try && !self.is_master {
            let detail = "this server is not the master";
            return self.refused(conn, HandshakeFailed::new(Status::NotMaster, detail.into()), io);
        }
        if is_try && !self.tries.begin(addr.ip(), now) {
            let detail = format!(
                "{MOST_TRIES} wrong passwords within {} s from {}: wait that long before you try again",
                TRIES_WITHIN.as_secs(),
                addr.ip()
            );
            return self.refused(conn, HandshakeFailed::new(Status::TooManyTries, detail), io);
        }
        match gate.on_frame_with(&self.roll.tokens, frame, channel, self.master, &mut || io.random()) {
            Ok(GateStep::Send(reply)) => {
                io.send(conn, reply.encode());
                Vec::new()
            }
            Ok(GateStep::Open(reply)) => {
                let token = gate.token();
                self.tries.was_right(addr.ip());
                if let Some(entry) = self.conns.get_mut(&conn) {
                    entry.role = Role::CameIn(token);
                }
                io.send(conn, reply.encode());
                Vec::new()
            }
            Err(failed) => {
                let is_wrong = failed.status == Status::WrongPassword;
                let last = self.tries.are_used_up(addr.ip());
                let mut events = self.refused(conn, failed, io);
                if is_wrong {
                    events.push(NetEvent::WrongPassword { from: addr, last });
                }
                events
            }
        }
    }

    fn refused(&mut self, conn: ConnId, failed: HandshakeFailed, io: &mut dyn Io) -> Vec<NetEvent> {
        if let Some(reply) = &failed.reply {
            io.send(conn, reply.encode());
        }
        let mut events = self.drop_conn(conn, &failed.reason, io);
        // Without a reply it is only what the other side says, and that may not have proved who it is.
        if failed.status == Status::Superseded && failed.reply.is_some() {
            events.push(NetEvent::Superseded);
        }
        events
    }

    /// A session was opened on this connection, whose handshake could not name it yet. From now on the client's next
    /// connection replaces it: otherwise a request that it has repeated there could arrive here late, and be done again.
    pub fn serves_session(&mut self, conn: ConnId, client: ClientId) {
        if let Some(Role::Peer(peer)) = self.conns.get_mut(&conn).map(|c| &mut c.role) {
            *peer = Peer::Client { client, generation: 0 };
        }
    }

    /// A shard has registered on this connection. Only a registration can replace it: a clone of the server may have the
    /// newer generation.
    pub fn serves_shard(&mut self, conn: ConnId) {
        if let Some(entry) = self.conns.get_mut(&conn) {
            entry.is_registered = true;
        }
    }

    /// Ends older connections of the same peer: those of one node, or all.
    fn end_older(
        &mut self,
        conn: ConnId,
        peer: &Peer,
        only_of: Option<NodeId>,
        io: &mut dyn Io,
    ) -> Vec<NetEvent> {
        let is_older = |c: &Conn| {
            !c.is_registered
                && matches!(&c.role, Role::Peer(old) if peer.replaces(old))
                && only_of.is_none_or(|node| c.member.is_some_and(|member| member.node == node))
        };
        let older: Vec<ConnId> =
            self.conns.iter().filter(|(id, c)| **id != conn && is_older(c)).map(|(id, _)| *id).collect();
        older.into_iter().flat_map(|id| self.drop_conn(id, "replaced by a newer connection", io)).collect()
    }

    /// Closes a connection and forgets it.
    pub fn drop_conn(&mut self, conn: ConnId, why: &str, io: &mut dyn Io) -> Vec<NetEvent> {
        io.close(conn);
        self.forget(conn, why, io.now())
    }

    /// The driver says that the connection is gone.
    pub fn on_closed(&mut self, conn: ConnId, why: &str, now: Timestamp) -> Vec<NetEvent> {
        self.forget(conn, why, now)
    }

    fn forget(&mut self, conn: ConnId, why: &str, now: Timestamp) -> Vec<NetEvent> {
        let Some(entry) = self.conns.remove(&conn) else { return Vec::new() };
        self.strangers.remove(&(entry.since, conn));
        self.relayed.remove(&conn);
        match entry.role {
            Role::Greeting(_) | Role::AtTheGate(_) | Role::CameIn(_) => {
                tracing::debug!(from = ?entry.addr, why, "handshake_ended");
                Vec::new()
            }
            Role::Peer(peer) => vec![NetEvent::Gone { conn, peer, why: why.to_string() }],
            Role::Line(mds, _) => self.line_lost(mds, conn, why, now),
        }
    }

    fn line_lost(&mut self, mds: MdsId, conn: ConnId, why: &str, now: Timestamp) -> Vec<NetEvent> {
        let Some(line) = self.lines.get_mut(&mds).filter(|l| l.conn == Some(conn)) else { return Vec::new() };
        if line.failed.as_deref() != Some(why) {
            tracing::info!(mds = mds.0, addr = %line.addr, why, "mds_unreachable");
            line.failed = Some(why.to_string());
        }
        line.conn = None;
        self.line_lost_at = now;
        line.retry_at = now.after(RECONNECT);
        let was_ready = line.peer.take().is_some();
        if was_ready { vec![NetEvent::LineDown { mds }] } else { Vec::new() }
    }

    pub fn send(&self, conn: ConnId, frame: &Frame, io: &mut dyn Io) {
        io.send(conn, frame.encode());
    }

    /// Sends an answer or a note to a client or tool, as soon as [`Net::withhold`] allows.
    pub fn send_to_client(&mut self, conn: ConnId, frame: Frame, io: &mut dyn Io) {
        self.withheld.send(conn, frame.into_raw(), io);
    }

    /// Lets clients and tools hear nothing that has followed one of these entries, which end with the last applied one.
    /// With `None` they hear everything.
    pub fn withhold(&mut self, entries: Option<Range<u64>>, io: &mut dyn Io) {
        self.withheld.set(entries, io);
    }

    /// Since when a client or tool waits for that.
    pub fn withheld_since(&self) -> Option<Timestamp> {
        self.withheld.since()
    }

    pub fn send_command(&mut self, conn: ConnId, frame: &Frame, io: &mut dyn Io) {
        if let Some(entry) = self.conns.get_mut(&conn) {
            entry.last_command = frame.head.request;
        }
        self.send(conn, frame, io);
    }

    /// The generation of a shard's connection, and the request id of the last command on it.
    pub fn shard_session(&self, conn: ConnId) -> Option<(u64, u64)> {
        let entry = self.conns.get(&conn)?;
        let Role::Peer(Peer::CsShard { generation, .. }) = entry.role else { return None };
        Some((generation, entry.last_command))
    }

    /// Sends to another server; false when there is no way to it.
    pub fn send_to(&mut self, mds: MdsId, frame: &Frame, io: &mut dyn Io) -> bool {
        let Some(conn) = self.way_to(mds) else { return false };
        if io.unsent_bytes(conn) > MAX_UNSENT_BYTES {
            return false;
        }
        io.send(conn, frame.encode());
        true
    }

    /// Our connection to another server, if its handshake is over.
    pub fn line(&self, mds: MdsId) -> Option<ConnId> {
        self.lines.get(&mds).filter(|l| l.peer.is_some()).and_then(|l| l.conn)
    }

    /// The connection for messages to another server: our own, or else the one that it opened. A server that has just
    /// learnt the other's address from a snapshot, or has restarted since the other was removed, has none of its own.
    pub fn way_to(&self, mds: MdsId) -> Option<ConnId> {
        let is_his = |c: &Conn| matches!(c.role, Role::Peer(Peer::Mds { mds: peer, .. }) if peer == mds);
        let opened_by_it = || self.conns.iter().find(|(_, c)| is_his(c)).map(|(conn, _)| *conn);
        self.line(mds).or_else(opened_by_it)
    }

    pub fn line_lost_at(&self) -> Timestamp {
        self.line_lost_at
    }

    pub fn addr_of(&self, conn: ConnId) -> Option<SocketAddr> {
        self.conns.get(&conn).and_then(|c| c.addr)
    }

    /// The node at the other end of a connection.
    pub fn member_of(&self, conn: ConnId) -> Option<&Member> {
        self.conns.get(&conn).and_then(|c| c.member.as_ref())
    }

    /// Whose request came on this connection, which may have ended since.
    pub fn sender(&self, conn: ConnId) -> Sender {
        if self.credentials.is_open() && self.password.is_none() {
            return Sender::Anybody;
        }
        match self.conns.get(&conn) {
            Some(Conn { role: Role::CameIn(token), .. }) => Sender::Newcomer(*token),
            Some(&Conn { member: Some(Member { node, .. }), rights, token, .. }) => {
                let is_valid = |id| self.roll.tokens.iter().any(|(valid, _)| *valid == id);
                let rights = match token {
                    None => rights,
                    Some((id, granted)) if rights.is_admin() && is_valid(id) => granted,
                    Some(_) => Rights::NONE,
                };
                Sender::Node(Caller { node, rights })
            }
            _ => Sender::Gone,
        }
    }

    pub fn use_token(&mut self, conn: ConnId, id: TokenId, rights: Rights) {
        if let Some(entry) = self.conns.get_mut(&conn) {
            entry.token = Some((id, rights));
        }
    }

    pub fn token_of(&self, conn: ConnId) -> Option<TokenId> {
        self.conns.get(&conn)?.token.map(|(id, _)| id)
    }

    pub fn session_of(&self, conn: ConnId) -> Option<ClientId> {
        match self.conns.get(&conn)?.role {
            Role::Peer(Peer::Client { client, .. }) => Some(client),
            _ => None,
        }
    }

    pub fn caller_of(&self, conn: ConnId) -> Option<&AuditCaller> {
        self.conns.get(&conn)?.caller.as_deref()
    }

    pub fn set_caller(&mut self, conn: ConnId, caller: AuditCaller) {
        if let Some(entry) = self.conns.get_mut(&conn) {
            entry.caller = Some(Box::new(caller));
        }
    }

    /// Whether the peer should be sent its certificate, as the one that it has shown names other rights than it has.
    pub fn has_outdated_rights(&self, conn: ConnId) -> bool {
        self.conns.get(&conn).is_some_and(|c| {
            c.member.is_some_and(|member| member.rights != c.rights)
                && c.heard.since(c.rights_since) < OFFER_CERTIFICATE_FOR
        })
    }

    /// The protocol of a connection, and what its other end runs.
    pub fn agreed(&self, conn: ConnId) -> Option<&Agreed> {
        self.conns.get(&conn).and_then(|c| c.agreed.as_ref())
    }

    /// The peer says that it knows this generation of the cluster's keys.
    pub fn shows(&mut self, conn: ConnId, generation: u32) {
        let member = self.conns.get_mut(&conn).and_then(|c| c.member.as_mut());
        if let Some(member) = member.filter(|m| m.generation < generation) {
            member.generation = generation;
            self.shown.insert(member.node, *member);
        }
    }

    /// Nodes that have connected, or shown newer keys, since the last call.
    pub fn take_shown(&mut self) -> Vec<Member> {
        std::mem::take(&mut self.shown).into_values().collect()
    }

    /// The nodes on which metadata servers run. `None`: it has not answered since this server started.
    pub fn mds_nodes(&self) -> impl Iterator<Item = (MdsId, Option<NodeId>)> {
        let others = self.lines.iter().map(|(mds, line)| (*mds, line.node));
        others.chain([(self.me, self.credentials.node_id())])
    }

    /// The number of connections of each node, and the oldest generation of keys that one of them knows.
    pub fn connections(&self) -> BTreeMap<NodeId, (u32, u32)> {
        let mut nodes = BTreeMap::new();
        for member in self.conns.values().filter_map(|c| c.member) {
            let (count, oldest) = nodes.entry(member.node).or_insert((0, member.generation));
            (*count, *oldest) = (*count + 1, member.generation.min(*oldest));
        }
        nodes
    }

    /// Authenticated connections of chunk servers' shards.
    pub fn cs_conns(&self) -> Vec<ConnId> {
        self.conns_that(|c| matches!(c.role, Role::Peer(Peer::CsShard { .. })))
    }

    fn conns_that(&self, are_so: impl Fn(&Conn) -> bool) -> Vec<ConnId> {
        self.conns.iter().filter(|(_, c)| are_so(c)).map(|(conn, _)| *conn).collect()
    }

    /// Header of a message that is not an answer.
    pub fn unasked(&mut self, kind: Kind) -> Head {
        let mut head = Head::new(kind, self.next_request);
        head.flags = wire::flags::ONE_WAY;
        self.next_request += 1;
        head
    }
}

impl Roll {
    /// The rights of a node that calls itself `peer`, if it may.
    fn rights_as(&self, peer: &Peer, member: Option<&Member>) -> Result<Rights, HandshakeFailed> {
        let rights = self.rights_update.rights_of(member);
        check_claim(&rights, peer)?;
        if let (Peer::Mds { mds, .. }, Some(Member { node, .. })) = (peer, member)
            && !rights.is_admin()
            && self.mds.iter().any(|(known, owner)| known == mds && owner != node)
        {
            let remedy =
                format!("if it runs there, run 'set-role {node} --role {} --mds {mds}'", rights.roles);
            let why = format!("MDS#{mds} does not belong to node {node}: {remedy}");
            return Err(HandshakeFailed::new(Status::Denied, why));
        }
        Ok(rights)
    }
}

fn channel(relayed: &BTreeMap<ConnId, Via>, conn: ConnId, io: &dyn Io) -> Channel {
    relayed.get(&conn).map_or_else(|| io.channel(conn), |via| via.from.channel())
}

fn gate(
    cluster: &str,
    credentials: &Credentials,
    password: Option<&PasswordDigest>,
) -> Result<Gate, HandshakeFailed> {
    match password {
        Some(digest) => Ok(Gate::new(cluster, digest.clone())),
        None if credentials.is_open() => Err(HandshakeFailed::new(
            Status::NotSupported,
            format!("cluster '{cluster}' has no password: its nodes need no authentication"),
        )),
        None => Err(HandshakeFailed::new(
            Status::NotReady,
            "this server has not loaded the password yet: try again shortly".into(),
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use shards::sim::{NetAsk, TestIo};
    use wire::auth::PasswordSalt;

    fn greet(net: &mut Net, key: Credentials, io: &mut TestIo) -> (ConnId, Frame) {
        greet_as(Peer::Tool, net, key, io)
    }

    /// A peer connects. Returns its connection, and the proof that it would send next.
    fn greet_as(peer: Peer, net: &mut Net, key: Credentials, io: &mut TestIo) -> (ConnId, Frame) {
        let conn = io.new_conn();
        net.accepted(conn, SocketAddr::from(([10, 0, 0, 1], 2510)), io);
        let (mut caller, hello) = wire::hello::Initiator::new(key, "c", peer, io.nonce());
        net.on_frame(conn, hello.encode(), io);
        let Some(NetAsk::Send(_, challenge)) = io.net.pop() else { panic!("no challenge") };
        let challenge = Frame::decode(challenge).expect("a frame");
        let Ok(Step::Send(proof)) = caller.on_frame(&challenge, Channel::Plain) else { panic!("no proof") };
        (conn, proof)
    }

    #[test]
    fn the_connection_on_which_a_session_began_ends_with_the_next_one_of_its_client() {
        let (mut io, mut net) = (TestIo::new(1), Net::new("c", Credentials::Open, MdsId(1), 1));
        let client = ClientId(7);
        let (first, proof) = greet(&mut net, Credentials::Open, &mut io);
        net.on_frame(first, proof.encode(), &mut io);
        net.serves_session(first, client);
        let (next, proof) =
            greet_as(Peer::Client { client, generation: 1 }, &mut net, Credentials::Open, &mut io);
        net.on_frame(next, proof.encode(), &mut io);
        assert_eq!(net.conns.keys().collect::<Vec<_>>(), [&next]);
    }

    /// Node 2 connects, and says that it relays for a caller with a plain connection from this address.
    fn relay_for(caller: SocketAddr, net: &mut Net, io: &mut TestIo) -> ConnId {
        let conn = io.new_conn();
        net.accepted(conn, SocketAddr::from(([10, 0, 0, 2], 1)), io);
        shake_hands(conn, 2, io.channel(conn), net, io);
        net.on_frame(conn, RelayedFrom::new(MdsId(2), caller, Channel::Plain).frame().into_raw(), io);
        conn
    }

    fn shake_hands(conn: ConnId, node: u32, channel: Channel, net: &mut Net, io: &mut TestIo) {
        let key = Credentials::for_test(1, node);
        let (mut caller, hello) = wire::hello::Initiator::new(key, "c", Peer::Tool, io.nonce());
        net.on_frame(conn, hello.encode(), io);
        let Some(NetAsk::Send(_, challenge)) = io.net.pop() else { panic!("no challenge") };
        let challenge = Frame::decode(challenge).expect("a frame");
        let Ok(Step::Send(proof)) = caller.on_frame(&challenge, channel) else { panic!("no proof") };
        net.on_frame(conn, proof.encode(), io);
    }

    #[test]
    fn a_relayed_peer_has_its_own_node_address_and_channel_and_ends_with_the_rights_of_its_relay() {
        let (mut io, mut net) = (TestIo::new(1), Net::new("c", Credentials::for_test(1, 1), MdsId(1), 1));
        let caller = SocketAddr::from(([10, 0, 0, 3], 7));
        let in_plain = relay_for(caller, &mut net, &mut io);
        assert_eq!(net.addr_of(in_plain), None);
        io.encrypt(true);
        let conn = relay_for(caller, &mut net, &mut io);
        assert!(matches!(net.sender(conn), Sender::Gone), "it has the rights of the follower");
        shake_hands(conn, 3, Channel::Plain, &mut net, &mut io);
        assert_eq!(net.member_of(conn).map(|member| member.node), Some(NodeId(3)));
        assert_eq!((net.addr_of(conn), net.channel(conn, &io)), (Some(caller), Channel::Plain));
        net.set_rules(Rules { taken_out: [NodeId(2)].into(), ..Rules::default() }, &mut io);
        assert!(net.conns.is_empty() && net.relayed.is_empty());
    }

    #[test]
    fn of_too_many_strangers_the_oldest_makes_room_and_no_peer() {
        let (mut io, mut net) = (TestIo::new(1), Net::new("c", Credentials::Open, MdsId(1), 1));
        let (peer, proof) = greet(&mut net, Credentials::Open, &mut io);
        net.on_frame(peer, proof.encode(), &mut io);
        let addr = SocketAddr::from(([10, 0, 0, 1], 2510));
        let strangers: Vec<ConnId> = (0..MAX_GREETING + 2).map(|_| io.new_conn()).collect();
        for conn in &strangers {
            net.accepted(*conn, addr, &mut io);
            if *conn == strangers[1] {
                net.on_closed(*conn, "it left", io.now());
            }
        }
        let closed = io.net.iter().filter_map(|ask| match ask {
            NetAsk::Close(conn) => Some(*conn),
            _ => None,
        });
        assert_eq!(closed.collect::<Vec<_>>(), [strangers[0]]);
    }

    #[test]
    fn who_was_accepted_before_the_keys_changed_does_not_get_in_by_the_old_one() {
        let (mut io, mut net) = (TestIo::new(1), Net::new("c", Credentials::for_test(1, 1), MdsId(1), 1));
        let (thief, proof) = greet(&mut net, Credentials::for_test(1, 2), &mut io);
        net.set_credentials(Credentials::for_test(2, 1), &mut io);
        net.on_frame(thief, proof.encode(), &mut io);
        assert!(net.conns.is_empty());
    }

    #[test]
    fn who_is_joining_while_the_password_changes_must_begin_anew() {
        let (mut io, mut net) = (TestIo::new(1), Net::new("c", Credentials::for_test(1, 1), MdsId(1), 1));
        let salt = PasswordSalt { salt: [3; 16], memory_kib: 8 << 10, passes: 1, lanes: 1 };
        let [old, new] =
            ["old", "new"].map(|password| PasswordDigest::new(password, salt).expect("a digest"));
        io.encrypt(true);
        net.set_gate(Some(&old), None, true, &mut io);
        let conn = io.new_conn();
        net.accepted(conn, SocketAddr::from(([10, 0, 0, 1], 2510)), &mut io);
        net.on_frame(conn, wire::join::ask_salt("c").encode(), &mut io);
        assert_eq!(net.conns.len(), 1);
        net.set_gate(Some(&new), None, true, &mut io);
        assert!(net.conns.is_empty());
    }
}
