//! Connections to chunk server shards: one per shard address, made on first use.
//!
//! Invariants:
//! - each connection to a shard has a larger generation than the one before, so the shard drops what still lies in an
//!   older socket before it handles repeated requests;
//! - no connection outlasts a session: a shard would not know that a newer one, under the next id, replaces it;
//! - a part is in at most one link: queued before the handshake, or in flight under a request id of its own;
//! - a link that breaks after it worked is made anew at once (the process may just have dropped us); one that can't be
//!   made is *down* for a while, in which parts for it ask the MDS for another primary;
//! - no part waits for a shard that is known to be silent: while it is tried again, parts ask for another primary.

use super::ClientCore;
use super::parts::Place;
use shards::numbers::ByNumber;
use shards::sorted::{SortedMap as BTreeMap, SortedSet as BTreeSet};
use shards::{ConnId, Io, Timestamp};
use std::net::SocketAddr;
use std::time::Duration;
use wire::auth::Member;
use wire::hello::{Initiator, Peer, Rules, Step};
use wire::{ChunkId, ClientId, CsId, Epoch, Frame, Head, Kind, NodeId, Status};

/// How long a shard that could not be reached is not tried again.
const DOWN_FOR: Duration = Duration::from_millis(300);
/// A connection that breaks sooner than this after its handshake counts as one that could not be made.
const STABLE_AFTER: Duration = Duration::from_millis(50);

/// A connection without work for this long is closed: in a large cluster a mount would keep thousands, with 32 KiB each.
const IDLE_FOR: Duration = Duration::from_secs(300);

const MOST_TOLD: usize = 1 << 16;

#[derive(Default)]
pub(super) struct Links {
    by_addr: BTreeMap<SocketAddr, Link>,
    by_conn: BTreeMap<ConnId, SocketAddr>,
    down: BTreeMap<SocketAddr, (Timestamp, String)>,
    /// Shards that fell silent and have not answered since.
    silent: BTreeSet<SocketAddr>,
    /// Which nodes were taken out of the cluster.
    pub rules: Rules,
    generation: u64,
    last_request: u64,
}

struct Link {
    conn: ConnId,
    cs: CsId,
    machine: Initiator,
    /// Requests may be sent: the other side has proved who it is.
    ready_since: Option<Timestamp>,
    welcomed: bool,
    queued: Vec<u64>,
    in_flight: BTreeMap<u64, u64>,
    /// Chunks whose replica set was sent to this shard on this connection.
    told: ByNumber<ChunkId, Epoch>,
    last_heard: Timestamp,
    pinged: bool,
}

impl Links {
    pub fn next_request(&mut self) -> u64 {
        self.last_request += 1;
        self.last_request
    }

    /// Since when each server is silent.
    pub fn waits_since(&mut self) -> impl Iterator<Item = &mut Timestamp> {
        self.by_addr.values_mut().map(|link| &mut link.last_heard)
    }

    fn remove(&mut self, conn: ConnId) -> Option<(SocketAddr, Link)> {
        self.by_addr.remove_entry(&self.by_conn.remove(&conn)?)
    }

    /// The part no longer waits for an answer.
    pub fn forget(&mut self, addr: SocketAddr, part: u64) {
        if let Some(link) = self.by_addr.get_mut(&addr) {
            link.queued.retain(|p| *p != part);
            link.in_flight.retain(|_, p| *p != part);
        }
    }
}

impl ClientCore {
    /// Sends the part to a shard, connecting first if need be.
    pub(super) fn link_send(&mut self, io: &mut dyn Io, addr: SocketAddr, cs: CsId, part: u64) {
        let now = io.now();
        if let Some((until, why)) = self.links.down.get(&addr) {
            if now < *until {
                let why = why.clone();
                return self.part_unreachable(io, part, cs, &why);
            }
            self.links.down.remove(&addr);
        }
        if !self.links.by_addr.contains_key(&addr) {
            self.link_connect(io, addr, cs);
        }
        let link = self.links.by_addr.get_mut(&addr).expect("connected above");
        if let Some(p) = self.parts.get_mut(&part) {
            p.place = Place::Link(addr);
        }
        if link.ready_since.is_some() {
            self.link_transmit(io, addr, part);
        } else if self.links.silent.contains(&addr) {
            self.part_unreachable(io, part, cs, "silent, and tried again");
        } else {
            link.queued.push(part);
        }
    }

    fn link_connect(&mut self, io: &mut dyn Io, addr: SocketAddr, cs: CsId) {
        self.links.generation += 1;
        self.stats.connects += 1;
        let client = self.mds.client().unwrap_or(ClientId(0));
        let me = Peer::Client { client, generation: self.links.generation };
        let (machine, hello) =
            Initiator::new(self.config.credentials.clone(), &self.config.cluster, me, io.nonce());
        let conn = io.connect(addr);
        io.send(conn, hello.encode());
        let link = Link {
            conn,
            cs,
            machine: machine.stamped(self.stamp()),
            ready_since: None,
            welcomed: false,
            queued: Vec::new(),
            in_flight: BTreeMap::new(),
            told: ByNumber::default(),
            last_heard: io.now(),
            pinged: false,
        };
        self.links.by_conn.insert(conn, addr);
        self.links.by_addr.insert(addr, link);
    }

    fn link_transmit(&mut self, io: &mut dyn Io, addr: SocketAddr, part: u64) {
        let request = self.links.next_request();
        let Some(link) = self.links.by_addr.get_mut(&addr) else { return };
        let is_told = self.parts.get_mut(&part).is_some_and(|p| {
            (p.sent, p.tries) = (Some(io.now()), p.tries + 1);
            link.told.get(&p.chunk) == Some(&p.epoch)
        });
        let Some((frame, chunk, epoch)) = self.part_frame(part, request, !is_told) else { return };
        let link = self.links.by_addr.get_mut(&addr).expect("looked up above");
        if link.in_flight.is_empty() {
            link.last_heard = io.now(); // Silence counts from the first unanswered request.
        }
        if !is_told {
            if link.told.len() >= MOST_TOLD {
                link.told.clear(); // The sets are sent again.
            }
            link.told.insert(chunk, epoch);
        }
        link.in_flight.insert(request, part);
        io.send(link.conn, frame.into_raw());
    }

    pub(super) fn link_frame(&mut self, io: &mut dyn Io, conn: ConnId, frame: Frame) {
        let Some(addr) = self.links.by_conn.get(&conn).copied() else { return };
        let now = io.now();
        let Some(link) = self.links.by_addr.get_mut(&addr) else { return };
        link.last_heard = now;
        link.pinged = false;
        if !link.welcomed {
            return self.link_handshake(io, conn, addr, frame);
        }
        match frame.head.kind {
            Kind::WriteDone | Kind::ReadDone | Kind::DiscardDone => {
                if let Some(part) = link.in_flight.remove(&frame.head.request) {
                    self.part_reply(io, part, frame);
                }
            }
            Kind::Ping => io.send(conn, Frame::bare(frame.head.reply(Kind::Pong, Status::Ok)).encode()),
            Kind::Pong => {}
            Kind::Refused => {
                let why = link
                    .machine
                    .on_frame(&frame, io.channel(conn))
                    .err()
                    .map_or_else(String::new, |f| f.reason);
                io.close(conn);
                self.link_closed(io, conn, format!("refused: {why}"));
            }
            other => {
                io.close(conn);
                self.link_closed(io, conn, format!("unexpected {other:?}"));
            }
        }
    }

    fn link_handshake(&mut self, io: &mut dyn Io, conn: ConnId, addr: SocketAddr, frame: Frame) {
        let Some(link) = self.links.by_addr.get_mut(&addr) else { return };
        let step = link.machine.on_frame(&frame, io.channel(conn));
        match step.and_then(|step| self.links.rules.admit(link.machine.member()).map(|()| step)) {
            Ok(Step::Send(reply)) => {
                io.send(conn, reply.encode());
                if link.machine.may_send() {
                    link.ready_since = Some(io.now());
                    self.links.silent.remove(&addr);
                    for part in std::mem::take(&mut link.queued) {
                        self.link_transmit(io, addr, part);
                    }
                }
            }
            Ok(Step::Finished { .. }) => link.welcomed = true,
            Err(failed) if failed.status == Status::NotEncrypted => {
                io.encrypt(true);
                self.link_anew(io, conn);
            }
            Err(failed) => {
                if let Some(reply) = failed.reply {
                    io.send(conn, reply.encode());
                }
                link.ready_since = None; // It never worked: no use in making it anew at once.
                io.close(conn);
                self.link_closed(io, conn, failed.reason);
            }
        }
    }

    /// Closes a link whose server is not to blame. Its parts begin again.
    fn link_anew(&mut self, io: &mut dyn Io, conn: ConnId) {
        let Some((_, link)) = self.links.remove(conn) else { return };
        io.close(conn);
        for part in link.in_flight.into_values().chain(link.queued) {
            self.part_run(io, part);
        }
    }

    /// A new session has begun. What is still on its way in the old connections has leases that it will replace.
    pub(super) fn links_renew(&mut self, io: &mut dyn Io) {
        for conn in self.links.by_conn.keys().copied().collect::<Vec<_>>() {
            self.link_anew(io, conn);
        }
    }

    /// The MDS says which nodes were taken out of the cluster.
    pub(super) fn keep_out(&mut self, io: &mut dyn Io, taken_out: Vec<NodeId>) {
        let known = self.links.rules.taken_out.len();
        self.links.rules.taken_out.extend(taken_out);
        if self.links.rules.taken_out.len() > known {
            self.links_part(io);
        }
    }

    /// Closes connections to servers on nodes that were taken out, and to those that were trusted because of a key that
    /// the cluster has given up.
    pub(super) fn links_part(&mut self, io: &mut dyn Io) {
        let stays = |m: &Member| self.config.credentials.trusts(m) && self.links.rules.admit(Some(m)).is_ok();
        let is_over = |link: &&Link| link.machine.member().is_some_and(|m| !stays(m));
        let over: Vec<ConnId> = self.links.by_addr.values().filter(is_over).map(|l| l.conn).collect();
        for conn in over {
            io.close(conn);
            let why = "its node was revoked, or the cluster's keys have changed";
            self.link_closed(io, conn, why.into());
        }
    }

    pub(super) fn link_closed(&mut self, io: &mut dyn Io, conn: ConnId, why: String) {
        let Some((addr, link)) = self.links.remove(conn) else { return };
        let now = io.now();
        let worked = link.welcomed && link.ready_since.is_some_and(|since| now.since(since) > STABLE_AFTER);
        let parts: Vec<u64> = link.in_flight.into_values().chain(link.queued).collect();
        tracing::info!(%addr, cs = %link.cs, why, parts = parts.len(), worked, "cs_connection_lost");
        if !worked {
            self.links.down.insert(addr, (now.after(DOWN_FOR), why.clone()));
        }
        for part in parts {
            if let Some(p) = self.parts.get_mut(&part) {
                p.place = Place::Waiting;
                p.last_error = format!("{addr}: {why}");
                self.stats.retries += 1;
            }
            if worked {
                self.part_run(io, part);
            } else {
                self.part_unreachable(io, part, link.cs, &why);
            }
        }
    }

    /// Pings silent shards, then gives them up. Closes connections without work.
    pub(super) fn links_tick(&mut self, io: &mut dyn Io) {
        let now = io.now();
        let limit = self.config.silence;
        let (mut dead, mut idle) = (Vec::new(), Vec::new());
        for link in self.links.by_addr.values_mut() {
            let owes = !link.in_flight.is_empty() || !link.welcomed;
            let silent = now.since(link.last_heard);
            if owes && silent >= limit {
                dead.push((link.conn, silent));
            } else if owes && silent >= limit / 3 && link.welcomed && !link.pinged {
                link.pinged = true;
                io.send(link.conn, Frame::bare(Head::new(Kind::Ping, 0)).encode());
            } else if !owes && silent >= IDLE_FOR {
                idle.push(link.conn);
            }
        }
        for conn in idle {
            io.close(conn);
            self.links.remove(conn);
        }
        for (conn, silent) in dead {
            io.close(conn);
            if let Some(addr) = self.links.by_conn.get(&conn)
                && let Some(link) = self.links.by_addr.get_mut(addr)
            {
                link.ready_since = None; // Silent is as good as unreachable.
                self.links.silent.insert(*addr);
            }
            self.link_closed(io, conn, format!("silent for {} ms", silent.as_millis()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::ClientConfig;
    use shards::Channel;
    use shards::sim::{NetAsk, TestIo};
    use wire::ShardIndex;
    use wire::auth::Credentials;
    use wire::hello::Acceptor;

    #[test]
    fn a_chunk_server_whose_node_was_taken_out_gets_no_requests() {
        let mut io = TestIo::new(1);
        let mut core = ClientCore::new(ClientConfig::new("pcs1", Credentials::for_test(7, 1), Vec::new()));
        let addr = SocketAddr::from(([10, 0, 0, 1], 20_000));
        let would_send = |core: &mut ClientCore, io: &mut TestIo| {
            core.link_send(io, addr, CsId(1), 5);
            let sent = io.net.drain(..).rev().find_map(|ask| match ask {
                NetAsk::Send(conn, hello) => Some((conn, Frame::decode(hello).unwrap())),
                _ => None,
            });
            let (conn, hello) = sent.unwrap();
            let server = Peer::CsShard { cs: CsId(1), shard: ShardIndex(0), generation: 1 };
            let mut acceptor = Acceptor::new(Credentials::for_test(7, 2), "pcs1", server, [2; 32]);
            let answer = acceptor.on_frame(&hello, Channel::Plain, &Rules::default());
            let Ok(Step::Send(challenge)) = answer else { panic!("challenge expected") };
            core.link_frame(io, conn, challenge);
            core.links.by_addr.get(&addr).is_some_and(|link| link.ready_since.is_some())
        };
        assert!(would_send(&mut core, &mut io));
        core.keep_out(&mut io, vec![NodeId(2)]);
        assert!(core.links.by_addr.is_empty(), "its connection ends");
        io.advance(DOWN_FOR);
        assert!(!would_send(&mut core, &mut io));
    }

    #[test]
    fn a_connection_without_work_is_closed_after_a_while() {
        let mut io = TestIo::new(1);
        let mut core = ClientCore::new(ClientConfig::new("pcs1", Credentials::Open, Vec::new()));
        let addr = SocketAddr::from(([10, 0, 0, 1], 20_000));
        core.link_connect(&mut io, addr, CsId(1));
        core.links.by_addr.get_mut(&addr).expect("just made").welcomed = true;
        io.advance(IDLE_FOR / 2);
        core.links_tick(&mut io);
        assert_eq!(core.links.by_conn.len(), 1);
        io.advance(IDLE_FOR / 2);
        core.links_tick(&mut io);
        assert!(core.links.by_conn.is_empty() && core.links.by_addr.is_empty());
        assert!(matches!(io.net.last(), Some(NetAsk::Close(_))));
    }
}
