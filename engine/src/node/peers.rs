//! Connections to other shards: opened when there is something to send, and monitored while an answer is awaited.

use super::{CsShard, RETRY_EVERY};
use shards::{Channel, Io, Timestamp};
use std::net::SocketAddr;
use std::time::Duration;
use wire::cs_api::ChunkSet;
use wire::hello::Step;
use wire::{Frame, Head, Kind, Role, Status};

/// A silent peer is tried in the background for this long: the most that `mds.wd.offline_tout` may be, after which others
/// have its replicas.
const TRY_SILENT_FOR: Duration = Duration::from_secs(24 * 3600);

impl CsShard {
    pub(super) fn send_peer(&mut self, io: &mut dyn Io, addr: SocketAddr, frame: Frame) {
        let link = self.links.entry(addr).or_default();
        match link.conn {
            Some(conn) if link.ready => io.send(conn, frame.into_raw()),
            // A CommitNote is not worth opening a connection for.
            _ if frame.head.kind == Kind::CommitNote => {}
            // The metadata service drops it from the set, if the others are enough.
            _ if io.now() < link.silent_until => self.peer_down(io, addr, "silent, and tried again"),
            Some(_) => link.waiting.push(frame),
            None => {
                link.waiting.push(frame);
                if io.now() >= link.retry_at {
                    self.dial(io, addr);
                } else {
                    // The last attempt failed a moment ago: report the same without trying again.
                    self.link_lost(io, addr, "not reachable");
                }
            }
        }
    }

    /// Opens a connection, in place of the one that there may be.
    fn dial(&mut self, io: &mut dyn Io, addr: SocketAddr) {
        let conn = io.connect(addr);
        let greeting = self.greet(io, conn);
        let link = self.links.entry(addr).or_default();
        if let Some(old) = link.conn.replace(conn) {
            self.link_of.remove(&old);
            io.close(old);
        }
        link.member = None;
        link.greeting = Some(greeting);
        link.ready = false;
        link.last_heard = io.now();
        self.link_of.insert(conn, addr);
    }

    /// The rules of this side or of the other no longer allow the connection. That is no failure, unless a new one is
    /// not allowed either.
    pub(super) fn reconnect(&mut self, io: &mut dyn Io, addr: SocketAddr) {
        self.dial(io, addr);
        if let Some(store) = self.store.as_mut() {
            self.replication.peer_reconnects(addr, store, io);
        }
        self.act(io);
    }

    pub(super) fn link_frame(&mut self, io: &mut dyn Io, addr: SocketAddr, frame: Frame) {
        let Some(link) = self.links.get_mut(&addr) else { return };
        let Some(conn) = link.conn else { return };
        link.last_heard = io.now();
        if let Some(greeting) = link.greeting.as_mut() {
            match greeting.on_frame(&frame, io.channel(conn)) {
                Ok(Step::Send(proof)) => io.send(conn, proof.encode()),
                // The keys may have changed since it was dialled.
                Ok(Step::Finished { member, .. }) if !self.is_admitted(member.as_ref()) => {
                    tracing::warn!(%addr, ?member, "the chunk server's node was revoked, or has an old key");
                    io.close(conn);
                }
                Ok(Step::Finished { member, .. }) => {
                    let link = self.links.get_mut(&addr).expect("just seen");
                    link.member = member;
                    link.greeting = None;
                    link.ready = true;
                    link.was_down = false;
                    link.silent_until = io.now();
                    for frame in std::mem::take(&mut link.waiting) {
                        io.send(conn, frame.into_raw());
                    }
                    if let Some(store) = self.store.as_mut() {
                        self.replication.peer_up(addr, store, io);
                    }
                    self.act(io);
                }
                Err(failed)
                    if failed.status == Status::NotEncrypted && io.channel(conn) == Channel::Plain =>
                {
                    // The peer already requires encryption: reconnect with TLS.
                    io.encrypt(true);
                    self.dial(io, addr);
                }
                Err(failed) => {
                    tracing::warn!(%addr, reason = %failed.reason, "a chunk server refused us");
                    io.close(conn);
                }
            }
            return;
        }
        match (frame.head.kind, self.store.as_mut()) {
            (Kind::Refused, _) => self.reconnect(io, addr),
            (Kind::SumsDone, _) => self.checksums_told(io, &frame),
            // The scrub reads only to have a chunk reconciled.
            (Kind::Pong | Kind::ReadDone, _) | (_, None) => {}
            (_, Some(store)) => {
                self.replication.on_peer(addr, frame, store, io);
                self.act(io);
            }
        }
    }

    pub(super) fn link_lost(&mut self, io: &mut dyn Io, addr: SocketAddr, why: &str) {
        let Some(link) = self.links.get_mut(&addr) else { return };
        if let Some(conn) = link.conn.take() {
            self.link_of.remove(&conn);
            link.retry_at = io.now().after(RETRY_EVERY);
        }
        link.ready = false;
        link.greeting = None;
        link.waiting.clear();
        link.was_down = true;
        self.peer_down(io, addr, why);
    }

    fn peer_down(&mut self, io: &mut dyn Io, addr: SocketAddr, why: &str) {
        if let Some(store) = self.store.as_mut() {
            self.replication.peer_down(addr, why, store, io);
        }
        self.act(io);
    }

    /// The metadata service hears these learners: they are dialled anew, and waited for.
    pub(super) fn expect_learners(&mut self, io: &mut dyn Io, set: &ChunkSet) {
        let now = io.now();
        for replica in set.grant.replicas.iter().filter(|r| r.role == Role::Learner) {
            let link = self.links.get_mut(&replica.addr);
            let Some(link) = link.filter(|l| !l.ready && now < l.silent_until) else { continue };
            (link.silent_until, link.retry_at) = (now, now);
            if let Some(conn) = link.conn.take() {
                self.link_of.remove(&conn);
                io.close(conn);
            }
        }
    }

    /// What arrived while this shard stood still has not been read yet, so nobody was silent.
    pub(super) fn stood_still(&mut self, pause: Duration, now: Timestamp) {
        let peers = self.links.values_mut().map(|link| &mut link.last_heard);
        for heard in peers.chain([&mut self.session.last_heard]) {
            *heard = heard.after(pause).min(now);
        }
        self.replication.stood_still(pause, now);
    }

    pub(super) fn watch_links(&mut self, io: &mut dyn Io) {
        let (now, limit) = (io.now(), self.silence_timeout);
        let awaited = self.replication.awaited_peers();
        let mut silent = Vec::new();
        for (&addr, link) in &mut self.links {
            let Some(conn) = link.conn else { continue };
            if !awaited.contains(&addr) && link.ready {
                link.last_heard = now;
                continue;
            }
            if now.since(link.last_heard) > limit {
                // Attempts in the background don't make it longer.
                if now >= link.silent_until && (link.ready || !link.waiting.is_empty()) {
                    link.silent_until = now.after(TRY_SILENT_FOR);
                }
                silent.push((addr, conn));
            } else if link.ready && now.since(link.last_heard.max(link.last_ping)) > limit / 4 {
                link.last_ping = now;
                io.send(conn, Frame::bare(Head::new(Kind::Ping, 0)).encode());
            }
        }
        for (addr, conn) in silent {
            io.close(conn);
            self.link_lost(io, addr, "silent for too long");
        }
        let wanted = self.replication.wanted_peers();
        let lost = self.links.iter().filter(|(_, l)| l.conn.is_none() && l.was_down && now >= l.retry_at);
        // Also one that fell silent: if it came back unnoticed, it would leave the sets that are used next.
        let again = lost.filter(|(addr, l)| now < l.silent_until || wanted.contains(*addr));
        let again: Vec<SocketAddr> = again.map(|(addr, _)| *addr).collect();
        again.into_iter().for_each(|addr| self.dial(io, addr));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::CsShardConfig;
    use shards::sim::{NetAsk, TestIo};
    use wire::auth::Credentials;
    use wire::hello::{Acceptor, Peer, Rules};

    #[test]
    fn nothing_waits_for_a_silent_peer_and_all_for_one_that_restarts() {
        let (mut io, mut shard) = (TestIo::new(1), CsShard::new(CsShardConfig::for_test()));
        let [silent, restarts] = [1, 2].map(|n| SocketAddr::from(([10, 0, 0, n], 20_000)));
        let waiting = |shard: &mut CsShard, io: &mut TestIo, addr| {
            shard.send_peer(io, addr, Frame::bare(Head::new(Kind::Prepare, 1)));
            shard.links[&addr].waiting.len()
        };
        assert_eq!(waiting(&mut shard, &mut io, silent), 1, "nothing is known of it");
        io.advance(wire::SILENCE_TIMEOUT * 2);
        shard.watch_links(&mut io);
        assert_eq!(waiting(&mut shard, &mut io, restarts), 1);
        shard.link_lost(&mut io, restarts, "closed");
        io.advance(RETRY_EVERY);
        shard.watch_links(&mut io);
        assert!(shard.links[&silent].conn.is_some(), "it is tried again");
        assert_eq!([silent, restarts].map(|addr| waiting(&mut shard, &mut io, addr)), [0, 1]);
    }

    #[test]
    fn who_was_dialled_before_the_keys_changed_does_not_get_in_by_the_old_one() {
        let config = CsShardConfig { credentials: Credentials::for_test(1, 1), ..CsShardConfig::for_test() };
        let (mut io, mut shard) = (TestIo::new(1), CsShard::new(config));
        let addr = SocketAddr::from(([10, 0, 0, 1], 20_000));
        let mut thief = Acceptor::new(Credentials::for_test(1, 2), "test", Peer::Tool, [1; 32]);
        shard.send_peer(&mut io, addr, Frame::bare(Head::new(Kind::Prepare, 1)));
        shard.config.credentials = Credentials::for_test(2, 1);
        for _ in ["hello", "proof"] {
            let Some(NetAsk::Send(_, sent)) = io.net.pop() else { panic!("nothing sent") };
            let sent = Frame::decode(sent).expect("a frame");
            let answer = match thief.on_frame(&sent, Channel::Plain, &Rules::default()) {
                Ok(Step::Send(frame) | Step::Finished { send: Some(frame), .. }) => frame,
                other => panic!("{other:?}"),
            };
            shard.link_frame(&mut io, addr, answer);
        }
        assert!(!shard.links[&addr].ready);
    }
}
