//! The connecting side of a connection between nodes: it connects, shakes hands, answers pings and measures silence.
//! The owner decides whom to dial, how long to wait, and when to dial again.
//!
//! Invariants:
//! - nothing but the handshake is sent before the other side has proved to be a node that the [`Rules`] admit;
//! - the owner gets no frame before the other side has accepted this one.

use crate::auth::{Credentials, Member};
use crate::hello::{Agreed, HandshakeFailed, Initiator, Peer, Rules, Step};
use crate::master_route::RelayToMaster;
use crate::progress::LARGE_PING_BYTES;
use crate::{ClusterInfo, Frame, Head, Kind, Status};
use base::{BufMut, Channel, ConnId, Io, Timestamp};
use std::net::SocketAddr;
use std::time::Duration;

/// What a node shows of itself in a handshake.
#[derive(Clone, Copy)]
pub struct Caller<'a> {
    pub credentials: &'a Credentials,
    pub cluster: &'a str,
    pub cluster_info: ClusterInfo,
    pub peer: Peer,
}

/// The role that the other side must have.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Callee {
    Mds,
    AnyServer,
}

/// What a frame means to the owner of a [`Dialer`].
#[derive(Debug)]
pub enum Dialed {
    Nothing,
    /// The other side has proved who it is. Requests may follow this side's proof, which is sent.
    Proved,
    /// The other side, which is this peer, has accepted the proof.
    Open(Peer),
    Frame(Frame),
    /// The owner must close the connection. After [`Status::NotEncrypted`] the node's next connections use TLS.
    Failed(HandshakeFailed),
}

/// See [`Dialer::test_large_packets`].
#[derive(Clone, Copy, Debug)]
enum PacketTest {
    None,
    Wanted,
    SentTo(Peer),
}

/// What follows the handshake with a follower that is to relay: see [`Dialer::dial_through`].
#[derive(Debug)]
struct Relay {
    master: SocketAddr,
    initiator: Initiator,
    hello: Frame,
    is_asked: bool,
}

#[derive(Debug)]
pub struct Dialer {
    conn: ConnId,
    addr: SocketAddr,
    initiator: Box<Initiator>,
    /// The handshake is that with the master, behind a follower.
    is_relayed: bool,
    demands_tls: bool,
    is_open: bool,
    was_answered: bool,
    test: PacketTest,
    relay: Option<Box<Relay>>,
    /// Silence counts from here.
    heard: Timestamp,
    pinged: Timestamp,
}

impl Dialer {
    pub fn dial(io: &mut dyn Io, addr: SocketAddr, caller: Caller<'_>, callee: Callee) -> Dialer {
        let (initiator, hello) =
            Initiator::new(caller.credentials.clone(), caller.cluster, caller.peer, io.nonce());
        let initiator = if callee == Callee::Mds { initiator.expecting_mds() } else { initiator };
        let (conn, now) = (io.connect(addr), io.now());
        io.send(conn, hello.into_raw());
        Dialer {
            conn,
            addr,
            is_relayed: false,
            demands_tls: false,
            initiator: Box::new(initiator.with_cluster_info(caller.cluster_info)),
            is_open: false,
            was_answered: false,
            test: PacketTest::None,
            relay: None,
            heard: now,
            pinged: now,
        }
    }

    /// Dials the master through a follower ([`crate::master_route`]). The owner hears only of the handshake with the
    /// master, or of a refusal: [`Status::NotMaster`] if the follower does not relay.
    pub fn dial_through(
        io: &mut dyn Io,
        follower: SocketAddr,
        master: SocketAddr,
        caller: Caller<'_>,
    ) -> Dialer {
        let (initiator, hello) =
            Initiator::new(caller.credentials.clone(), caller.cluster, caller.peer, io.nonce());
        let initiator = initiator.expecting_mds().with_cluster_info(caller.cluster_info);
        let relay = Some(Box::new(Relay { master, initiator, hello, is_asked: false }));
        Dialer { relay, ..Dialer::dial(io, follower, Caller { peer: Peer::Tool, ..caller }, Callee::Mds) }
    }

    /// A connection that counts as open without a handshake, for tests of its owner.
    #[doc(hidden)]
    pub fn open_for_test(io: &mut dyn Io, addr: SocketAddr) -> Dialer {
        let (initiator, _) = Initiator::new(Credentials::Open, "test", Peer::Tool, [0; 32]);
        let (conn, now) = (io.connect(addr), io.now());
        Dialer {
            conn,
            addr,
            is_relayed: false,
            demands_tls: false,
            initiator: Box::new(initiator),
            is_open: true,
            was_answered: true,
            test: PacketTest::None,
            relay: None,
            heard: now,
            pinged: now,
        }
    }

    /// The connection counts as open only when a large ping is answered: a handshake also passes a wrong MTU.
    pub fn test_large_packets(&mut self) {
        self.test = PacketTest::Wanted;
    }

    /// Sends a ping of this size with its header. A chunk server's answer is as large.
    pub fn ping_with(&self, io: &mut dyn Io, bytes: u32) {
        let meta = BufMut::zeroed(bytes as usize).freeze().slice(base::HEAD_BYTES..bytes as usize);
        io.send(self.conn, Frame { meta, ..Frame::bare(Head::new(Kind::Ping, 0)) }.into_raw());
    }

    pub fn conn(&self) -> ConnId {
        self.conn
    }

    pub fn is_open(&self) -> bool {
        self.is_open
    }

    /// Whether the other side has said that the cluster encrypts, by a refusal or when it accepted a local connection.
    pub fn demands_tls(&self) -> bool {
        self.demands_tls
    }

    /// Whether anything has arrived, if only a refusal.
    pub fn was_answered(&self) -> bool {
        self.was_answered
    }

    /// The node at the other end, from [`Dialed::Proved`] on. `None` without a password.
    pub fn member(&self) -> Option<&Member> {
        self.initiator.member()
    }

    /// Known from [`Dialed::Proved`] on.
    pub fn agreed(&self) -> Option<&Agreed> {
        self.initiator.agreed()
    }

    /// Whether the other side knows [batches](crate::batch).
    #[inline]
    pub fn takes_batches(&self) -> bool {
        self.agreed().is_some_and(|agreed| agreed.version >= Kind::Batch.protocol())
    }

    /// Whether the other side has proved to belong to another cluster of the same name.
    pub fn met_foreign(&self) -> bool {
        self.initiator.met_foreign()
    }

    #[inline(always)]
    pub fn on_frame(&mut self, io: &mut dyn Io, frame: Frame, rules: &Rules) -> Dialed {
        self.heard = io.now();
        match frame.head.kind {
            Kind::Ping if self.is_open => {
                io.send(self.conn, Frame::bare(frame.head.reply(Kind::Pong, Status::Ok)).into_raw());
                Dialed::Nothing
            }
            Kind::Pong if self.is_open => Dialed::Nothing,
            kind if self.is_open && kind != Kind::Refused => Dialed::Frame(frame),
            _ => self.shake_hands(io, &frame, rules),
        }
    }

    #[cold]
    fn shake_hands(&mut self, io: &mut dyn Io, frame: &Frame, rules: &Rules) -> Dialed {
        self.was_answered = true;
        if let Some(relay) = self.relay.take_if(|relay| relay.is_asked && frame.head.kind == Kind::Relayed) {
            (*self.initiator, self.is_relayed) = (relay.initiator, true);
            io.send(self.conn, relay.hello.into_raw());
            return Dialed::Nothing;
        }
        // A metadata server may send its cluster info right behind its Welcome.
        let is_welcomed =
            matches!(self.test, PacketTest::SentTo(_)) || self.relay.as_ref().is_some_and(|r| r.is_asked);
        if is_welcomed && frame.head.kind == Kind::ClusterInfo {
            return Dialed::Nothing;
        }
        if let (PacketTest::SentTo(peer), Kind::Pong) = (self.test, frame.head.kind) {
            self.is_open = true;
            return Dialed::Open(peer);
        }
        let channel = io.channel(self.conn);
        if frame.head.status == Status::NotEncrypted {
            self.demands_tls = true;
            io.encrypt(true);
            if frame.head.kind == Kind::Refused && channel == Channel::Local {
                io.encrypt_within_host(self.addr);
            }
        }
        // A relayed connection goes on through the network.
        let is_plain = self.is_relayed && channel == Channel::Local;
        let step = self.initiator.on_frame(frame, if is_plain { Channel::Plain } else { channel });
        match step.and_then(|step| rules.admit(self.member()).map(|()| step)) {
            Ok(Step::Send(proof)) => {
                io.send(self.conn, proof.into_raw());
                if self.relay.is_some() { Dialed::Nothing } else { Dialed::Proved }
            }
            Ok(Step::Finished { .. }) if self.relay.is_some() => {
                let relay = self.relay.as_mut().expect("the guard has seen it");
                relay.is_asked = true;
                io.send(self.conn, RelayToMaster { master: relay.master }.frame().into_raw());
                Dialed::Nothing
            }
            Ok(Step::Finished { peer, .. }) if matches!(self.test, PacketTest::Wanted) => {
                self.test = PacketTest::SentTo(peer);
                self.ping_with(io, LARGE_PING_BYTES);
                Dialed::Nothing
            }
            Ok(Step::Finished { peer, .. }) => {
                self.is_open = true;
                Dialed::Open(peer)
            }
            Err(failed) => {
                if let Some(reply) = &failed.reply {
                    io.send(self.conn, reply.encode());
                }
                Dialed::Failed(failed)
            }
        }
    }

    pub fn silent_for(&self, now: Timestamp) -> Duration {
        now.since(self.heard)
    }

    /// The other side has owed no answer until now, so it has not been silent.
    pub fn restart_silence(&mut self, now: Timestamp) {
        self.heard = now;
    }

    /// This process was paused. What arrived meanwhile has not been read yet, so the pause is no silence.
    pub fn paused(&mut self, pause: Duration, now: Timestamp) {
        self.heard = self.heard.after(pause).min(now);
    }

    /// Asks an open connection for a sign of life after each `interval` of silence.
    pub fn ping_if_silent(&mut self, io: &mut dyn Io, interval: Duration) {
        let now = io.now();
        if self.is_open && now.since(self.heard.max(self.pinged)) >= interval {
            self.pinged = now;
            io.send(self.conn, Frame::bare(Head::new(Kind::Ping, 0)).into_raw());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::NodeId;
    use crate::hello::Acceptor;
    use sim::{NetAsk, TestIo};

    fn sent(io: &mut TestIo) -> Vec<Frame> {
        let frame = |ask| if let NetAsk::Send(_, raw) = ask { Frame::decode(raw).ok() } else { None };
        io.net.drain(..).filter_map(frame).collect()
    }

    /// Dials node 2, and passes frames until neither side sends any. Returns what the dialer said of each.
    fn shake_hands(io: &mut TestIo, rules: &Rules) -> (Dialer, Vec<Dialed>) {
        let (credentials, cluster_info) = (&Credentials::for_test(7, 1), ClusterInfo::default());
        let caller = Caller { credentials, cluster: "c", cluster_info, peer: Peer::Tool };
        let mut dialer = Dialer::dial(io, ([10, 0, 0, 1], 2510).into(), caller, Callee::AnyServer);
        let mut acceptor = Acceptor::new(Credentials::for_test(7, 2), "c", Peer::Tool, [2; 32]);
        let mut said = Vec::new();
        while let Some(frame) = sent(io).pop()
            && let Ok(Step::Send(answer) | Step::Finished { send: Some(answer), .. }) =
                acceptor.on_frame(&frame, Channel::Plain, &Rules::default())
        {
            said.push(dialer.on_frame(io, answer, rules));
        }
        (dialer, said)
    }

    #[test]
    fn a_revoked_node_gets_no_proof() {
        let rules = Rules { taken_out: [NodeId(2)].into(), ..Rules::default() };
        let (dialer, said) = shake_hands(&mut TestIo::new(1), &rules);
        assert!(matches!(&said[..], [Dialed::Failed(why)] if why.status == Status::TakenOut), "{said:?}");
        assert!(!dialer.is_open());
    }

    #[test]
    fn an_open_connection_answers_pings_and_is_pinged_after_each_silence() {
        let (mut io, rules, interval) = (TestIo::new(1), Rules::default(), Duration::from_secs(1));
        let (mut dialer, said) = shake_hands(&mut io, &rules);
        assert!(matches!(said[..], [Dialed::Proved, Dialed::Open(Peer::Tool)]), "{said:?}");
        let frame = |kind| Frame::bare(Head::new(kind, 5));
        assert!(matches!(dialer.on_frame(&mut io, frame(Kind::Ping), &rules), Dialed::Nothing));
        assert_eq!(sent(&mut io), [frame(Kind::Pong)]);
        assert!(matches!(dialer.on_frame(&mut io, frame(Kind::ReadDone), &rules), Dialed::Frame(_)));
        let pings = [(); 4].map(|()| {
            io.advance(interval / 2);
            dialer.ping_if_silent(&mut io, interval);
            sent(&mut io).len()
        });
        assert_eq!(pings, [0, 1, 0, 1]);
        dialer.paused(interval / 2, io.now());
        assert_eq!(dialer.silent_for(io.now()), interval * 3 / 2);
    }
}
