//! Relays: a client that can't reach a shard sends its requests through this one ([`wire::relay`]). Each relay is a pair of
//! connections, and ends with either of them. No replica set changes, so a client's broken path harms nobody else.
//!
//! Invariants:
//! - nothing is passed on before the target has proved to be the chunk server that the client named;
//! - only requests that a client may send to a shard are passed on, and only as [`Peer::Client`];
//! - the number of relays, and the bytes that wait in each, are bounded.

use super::CsShardConfig;
use crate::replication::done_kind;
use shards::numbers::ByNumber;
use shards::{ConnId, Io, Timestamp};
use wire::auth::Member;
use wire::dialer::{Callee, Caller, Dialed, Dialer};
use wire::hello::{GREETING_TIMEOUT, Peer, Rules};
use wire::relay::Relay;
use wire::{CsId, Frame, Head, Kind, Status, decode};

const MAX_RELAYS: usize = 1024;
/// For one node, so that it leaves room for the others.
const MAX_RELAYS_OF_NODE: usize = 256;
/// While so much waits in one direction, requests are answered with Busy.
const MAX_UNSENT_BYTES: usize = 32 << 20;

enum Onward {
    Greeting { dialer: Dialer, cs: CsId, request: Head, since: Timestamp },
    Open { target: Option<Member> },
}

struct Pair {
    client: ConnId,
    /// The client's node.
    member: Option<Member>,
    onward: Onward,
}

#[derive(Default)]
pub(super) struct Relays {
    /// By the connection to the target.
    pairs: ByNumber<ConnId, Pair>,
    /// The connection to the target, by that of the client.
    onward_of: ByNumber<ConnId, ConnId>,
}

impl Relays {
    pub fn serves(&self, client: ConnId) -> bool {
        !self.onward_of.is_empty() && self.onward_of.contains_key(&client)
    }

    pub fn leads_to_target(&self, conn: ConnId) -> bool {
        !self.pairs.is_empty() && self.pairs.contains_key(&conn)
    }

    /// A client of the node `member` has sent [`Kind::Relay`].
    pub fn open(
        &mut self,
        client: ConnId,
        member: Option<Member>,
        frame: &Frame,
        config: &CsShardConfig,
        rules: &Rules,
        io: &mut dyn Io,
    ) {
        let node = member.map(|member| member.node);
        let of_node = self.pairs.values().filter(|pair| pair.member.map(|member| member.node) == node);
        let has_room = self.pairs.len() < MAX_RELAYS && of_node.count() < MAX_RELAYS_OF_NODE;
        let relay = match decode!(Relay, &frame.meta) {
            Ok(relay @ Relay { client: Peer::Client { .. }, .. }) if has_room => relay,
            refused => {
                tracing::warn!(?refused, has_room, "relay_refused");
                return io.close(client);
            }
        };
        tracing::info!(client = ?relay.client, cs = relay.cs.0, addr = %relay.addr, "relay_opened");
        let CsShardConfig { credentials, cluster, .. } = config;
        let caller = Caller { credentials, cluster, cluster_info: rules.cluster_info, peer: relay.client };
        let dialer = Dialer::dial(io, relay.addr, caller, Callee::AnyServer);
        let conn = dialer.conn();
        let onward = Onward::Greeting { dialer, cs: relay.cs, request: frame.head, since: io.now() };
        self.pairs.insert(conn, Pair { client, member, onward });
        self.onward_of.insert(client, conn);
    }

    pub fn on_client_frame(&mut self, client: ConnId, frame: Frame, io: &mut dyn Io) {
        let conn = self.onward_of[&client];
        let is_open = matches!(self.pairs[&conn].onward, Onward::Open { .. });
        let is_full = io.unsent_bytes(conn).max(io.unsent_bytes(client)) > MAX_UNSENT_BYTES;
        match frame.head.kind {
            kind @ (Kind::Write | Kind::Read | Kind::Discard) if is_open && is_full => {
                io.send(client, Frame::bare(frame.head.reply(done_kind(kind), Status::Busy)).into_raw());
            }
            Kind::Write | Kind::Read | Kind::Discard | Kind::Ping if is_open => {
                io.send(conn, frame.into_raw())
            }
            _ => self.end(conn, io),
        }
    }

    pub fn on_target_frame(&mut self, conn: ConnId, frame: Frame, rules: &Rules, io: &mut dyn Io) {
        let pair = self.pairs.get_mut(&conn).expect("the connection leads to a target");
        let Onward::Greeting { dialer, cs, request, .. } = &mut pair.onward else {
            return match frame.head.kind {
                Kind::WriteDone | Kind::ReadDone | Kind::DiscardDone | Kind::Pong => {
                    io.send(pair.client, frame.into_raw())
                }
                _ => self.end(conn, io),
            };
        };
        match dialer.on_frame(io, frame, rules) {
            Dialed::Proved => {}
            Dialed::Open(Peer::CsShard { cs: found, .. }) if found == *cs => {
                io.send(pair.client, Frame::bare(request.reply(Kind::Relayed, Status::Ok)).into_raw());
                pair.onward = Onward::Open { target: dialer.member().copied() };
            }
            _ => self.end(conn, io),
        }
    }

    /// Any connection of the shard has ended.
    pub fn closed(&mut self, conn: ConnId, io: &mut dyn Io) {
        self.end(self.onward_of.get(&conn).copied().unwrap_or(conn), io);
    }

    /// Ends relays whose handshake takes too long, and those to nodes that are no longer admitted.
    pub fn watch(&mut self, is_admitted: impl Fn(Option<&Member>) -> bool, io: &mut dyn Io) {
        let now = io.now();
        let is_over = |pair: &Pair| match &pair.onward {
            Onward::Greeting { since, .. } => now.since(*since) > GREETING_TIMEOUT,
            Onward::Open { target } => !is_admitted(target.as_ref()),
        };
        while let Some(conn) =
            self.pairs.iter().filter(|(_, pair)| is_over(pair)).map(|(conn, _)| *conn).min()
        {
            self.end(conn, io);
        }
    }

    fn end(&mut self, onward: ConnId, io: &mut dyn Io) {
        if let Some(pair) = self.pairs.remove(&onward) {
            self.onward_of.remove(&pair.client);
            io.close(onward);
            io.close(pair.client);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use shards::Channel;
    use shards::sim::{NetAsk, TestIo};
    use wire::auth::Credentials;
    use wire::hello::{Acceptor, Step};
    use wire::{ClientId, ShardIndex};

    const CLIENT: ConnId = ConnId(1000);
    const WHO: Peer = Peer::Client { client: ClientId(4), generation: 9 };
    const TARGET: Peer = Peer::CsShard { cs: CsId(2), shard: ShardIndex(0), generation: 1 };

    fn ask(relays: &mut Relays, io: &mut TestIo, conn: ConnId, client: Peer) {
        let relay = Relay { cs: CsId(2), addr: ([127, 0, 0, 1], 20_000).into(), client };
        relays.open(
            conn,
            None,
            &relay.frame(wire::ChunkId(8)),
            &CsShardConfig::for_test(),
            &Rules::default(),
            io,
        );
    }

    fn last_sent(io: &mut TestIo) -> (ConnId, Frame) {
        let Some(NetAsk::Send(conn, frame)) = io.net.pop() else { panic!("nothing was sent") };
        (conn, Frame::decode(frame).expect("a frame"))
    }

    /// A relay to a server that calls itself `target`, and the connection there.
    fn relay_to(target: Peer) -> (Relays, TestIo, ConnId) {
        let (mut relays, mut io) = (Relays::default(), TestIo::new(1));
        ask(&mut relays, &mut io, CLIENT, WHO);
        let mut acceptor = Acceptor::new(Credentials::Open, "test", target, [1; 32]);
        loop {
            let (conn, frame) = last_sent(&mut io);
            match acceptor.on_frame(&frame, Channel::Plain, &Rules::default()).expect("a handshake") {
                Step::Send(challenge) => relays.on_target_frame(conn, challenge, &Rules::default(), &mut io),
                Step::Finished { send, peer, .. } => {
                    assert_eq!(peer, WHO, "the target closes the client's older connections");
                    relays.on_target_frame(conn, send.expect("a welcome"), &Rules::default(), &mut io);
                    return (relays, io, conn);
                }
            }
        }
    }

    fn has_closed_client(relays: &Relays, io: &TestIo) -> bool {
        !relays.serves(CLIENT) && matches!(io.net.last(), Some(NetAsk::Close(CLIENT)))
    }

    #[test]
    fn requests_and_answers_pass_until_either_side_is_lost() {
        for loses_client in [false, true] {
            let (mut relays, mut io, onward) = relay_to(TARGET);
            assert_eq!(last_sent(&mut io).1.head.kind, Kind::Relayed);
            let [write, done] = [Kind::Write, Kind::WriteDone].map(|kind| Frame::bare(Head::new(kind, 7)));
            relays.on_client_frame(CLIENT, write.clone(), &mut io);
            assert_eq!(last_sent(&mut io), (onward, write));
            relays.on_target_frame(onward, done.clone(), &Rules::default(), &mut io);
            assert_eq!(last_sent(&mut io), (CLIENT, done));
            relays.closed(if loses_client { CLIENT } else { onward }, &mut io);
            assert!(has_closed_client(&relays, &io) && !relays.leads_to_target(onward));
        }
    }

    #[test]
    fn a_relay_serves_only_clients_requests_to_the_named_chunk_server() {
        let (relays, io, _) = relay_to(Peer::CsShard { cs: CsId(3), shard: ShardIndex(0), generation: 1 });
        assert!(has_closed_client(&relays, &io), "another server has the address");
        let (mut relays, mut io, _) = relay_to(TARGET);
        relays.on_client_frame(CLIENT, Frame::bare(Head::new(Kind::Forward, 1)), &mut io);
        assert!(has_closed_client(&relays, &io), "only a primary forwards");
        ask(&mut relays, &mut io, CLIENT, TARGET);
        assert!(has_closed_client(&relays, &io), "a client is no shard");
        let (mut relays, mut io, _) = relay_to(TARGET);
        relays.watch(|_| false, &mut io);
        assert!(has_closed_client(&relays, &io), "the target was revoked");
    }

    #[test]
    fn relays_are_limited_in_number_and_time() {
        let (mut relays, mut io) = (Relays::default(), TestIo::new(1));
        (0..MAX_RELAYS_OF_NODE as u64).for_each(|n| ask(&mut relays, &mut io, ConnId(2000 + n), WHO));
        ask(&mut relays, &mut io, CLIENT, WHO);
        assert!(has_closed_client(&relays, &io));
        io.advance(GREETING_TIMEOUT * 2);
        relays.watch(|_| true, &mut io);
        assert!(relays.pairs.is_empty() && relays.onward_of.is_empty());
    }
}
