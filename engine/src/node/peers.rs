//! Connections to other shards: opened when there is something to send, and monitored while an answer is awaited.

use super::{CsShard, RETRY_EVERY};
use shards::{Channel, ConnId, Io, Timestamp};
use std::cell::LazyCell;
use std::net::SocketAddr;
use std::time::Duration;
use wire::cs_api::ChunkSet;
use wire::dialer::{Callee, Dialed};
use wire::progress::overdue_after;
use wire::{Frame, Kind, Role, Status};

/// A silent peer is tried in the background for this long: the most that `mds.wd.offline_tout` may be, after which others
/// have its replicas.
const TRY_SILENT_FOR: Duration = Duration::from_secs(24 * 3600);

impl CsShard {
    #[inline]
    pub(super) fn send_peer(&mut self, io: &mut dyn Io, addr: SocketAddr, frame: Frame) {
        match self.links.get(&addr).and_then(|link| link.dialer.as_ref()) {
            Some(dialer) if dialer.is_open() => io.send(dialer.conn(), frame.into_raw()),
            _ => self.send_when_connected(io, addr, frame),
        }
    }

    #[cold]
    fn send_when_connected(&mut self, io: &mut dyn Io, addr: SocketAddr, frame: Frame) {
        let link = self.links.entry(addr).or_default();
        match link.conn() {
            // A CommitNote is not worth opening a connection for.
            _ if matches!(frame.head.kind, Kind::CommitNote | Kind::CommitNotes) => {}
            // The metadata service drops it from the set, if the others are enough.
            _ if io.now() < link.silent_until => self.peer_down(io, addr, "silent, and tried again"),
            Some(_) => link.waiting.push(frame),
            None => {
                link.waiting.push(frame);
                if io.now() >= link.retry_at {
                    self.dial_peer(io, addr);
                } else {
                    // The last attempt failed a moment ago: report the same without trying again.
                    self.link_lost(io, addr, "not reachable");
                }
            }
        }
    }

    /// Opens a connection, in place of the one that there may be.
    fn dial_peer(&mut self, io: &mut dyn Io, addr: SocketAddr) {
        let mut dialer = self.dial(io, addr, Callee::AnyServer);
        if self.links.get(&addr).is_some_and(|link| link.was_silent) {
            dialer.test_large_packets();
        }
        self.link_of.insert(dialer.conn(), addr);
        if let Some(old) = self.links.entry(addr).or_default().dialer.replace(dialer) {
            self.link_of.remove(&old.conn());
            io.close(old.conn());
        }
    }

    /// The rules of this side or of the other no longer allow the connection. That is no failure, unless a new one is
    /// not allowed either.
    pub(super) fn reconnect(&mut self, io: &mut dyn Io, addr: SocketAddr) {
        self.dial_peer(io, addr);
        self.coding.peer_down(addr, io.now());
        if let Some(store) = self.store.as_mut() {
            self.replication.peer_reconnects(addr, store, io);
        }
        self.act(io);
    }

    pub(super) fn link_frame(&mut self, io: &mut dyn Io, addr: SocketAddr, frame: Frame) {
        let Some(dialer) = self.links.get_mut(&addr).and_then(|link| link.dialer.as_mut()) else { return };
        let conn = dialer.conn();
        let frame = match dialer.on_frame(io, frame, &self.rules) {
            Dialed::Frame(frame) => frame,
            Dialed::Nothing | Dialed::Proved => return,
            Dialed::Open(_) => return self.link_opened(io, addr, conn),
            Dialed::Failed(_) if dialer.is_open() => return self.reconnect(io, addr),
            Dialed::Failed(failed)
                if failed.status == Status::NotEncrypted && io.channel(conn) == Channel::Plain =>
            {
                return self.dial_peer(io, addr);
            }
            Dialed::Failed(failed) => {
                tracing::warn!(%addr, reason = %failed.reason, "a chunk server refused us");
                return io.close(conn);
            }
        };
        let Some(frame) = self.coding.on_answer(Some(addr), frame, io.now()) else { return self.act(io) };
        match (frame.head.kind, self.store.as_mut()) {
            (Kind::SumsDone, _) => self.checksums_told(io, &frame),
            // The scrub reads only to have a chunk reconciled.
            (Kind::ReadDone, _) | (_, None) => {}
            (_, Some(store)) => {
                self.replication.on_peer(addr, frame, store, io);
                self.act(io);
            }
        }
    }

    #[cold]
    fn link_opened(&mut self, io: &mut dyn Io, addr: SocketAddr, conn: ConnId) {
        // The keys may have changed since it was dialled.
        if !self.is_admitted(self.links[&addr].member()) {
            tracing::warn!(%addr, member = ?self.links[&addr].member(), "the chunk server's node has an old key");
            io.close(conn);
            return self.link_lost(io, addr, "its node has an old key");
        }
        let link = self.links.get_mut(&addr).expect("the frame came through it");
        (link.was_down, link.silent_until) = (false, io.now());
        link.was_silent = false;
        for frame in std::mem::take(&mut link.waiting) {
            io.send(conn, frame.into_raw());
        }
        if let Some(store) = self.store.as_mut() {
            self.replication.peer_up(addr, store, io);
        }
        self.act(io);
    }

    pub(super) fn link_lost(&mut self, io: &mut dyn Io, addr: SocketAddr, why: &str) {
        let Some(link) = self.links.get_mut(&addr) else { return };
        if let Some(conn) = link.dialer.take().map(|dialer| dialer.conn()) {
            self.link_of.remove(&conn);
            link.retry_at = io.now().after(RETRY_EVERY);
        }
        link.waiting.clear();
        link.was_down = true;
        self.peer_down(io, addr, why);
    }

    fn peer_down(&mut self, io: &mut dyn Io, addr: SocketAddr, why: &str) {
        self.coding.peer_down(addr, io.now());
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
            let Some(link) = link.filter(|l| !l.is_open() && now < l.silent_until) else { continue };
            (link.silent_until, link.retry_at) = (now, now);
            if let Some(conn) = link.dialer.take().map(|dialer| dialer.conn()) {
                self.link_of.remove(&conn);
                io.close(conn);
            }
        }
    }

    /// What arrived while this shard stood still has not been read yet, so nobody was silent.
    pub(super) fn stood_still(&mut self, pause: Duration, now: Timestamp) {
        let dialers = self.links.values_mut().map(|link| &mut link.dialer).chain([&mut self.session.dialer]);
        dialers.flatten().for_each(|dialer| dialer.paused(pause, now));
        self.replication.stood_still(pause, now);
    }

    pub(super) fn watch_links(&mut self, io: &mut dyn Io) {
        let (now, limit) = (io.now(), self.silence_timeout);
        // Deep queues name the same peers again and again.
        let mut unmarked = self.links.len();
        for addr in self.replication.awaited_peers().chain(self.coding.awaited_peers()) {
            if let Some(link) = self.links.get_mut(&addr) {
                unmarked -= usize::from(link.awaited_at.replace(now) != Some(now));
            }
            if unmarked == 0 {
                break;
            }
        }
        let mut silent = Vec::new();
        for (&addr, link) in &mut self.links {
            let Some(dialer) = &mut link.dialer else { continue };
            if link.awaited_at != Some(now) && dialer.is_open() {
                dialer.restart_silence(now);
            } else if dialer.silent_for(now) > limit {
                // Attempts in the background don't make it longer.
                if now >= link.silent_until && (dialer.is_open() || !link.waiting.is_empty()) {
                    link.silent_until = now.after(TRY_SILENT_FOR);
                }
                link.was_silent = true;
                silent.push((addr, dialer.conn()));
            } else {
                dialer.ping_if_silent(io, limit / 4);
                if link.awaited_at == Some(now) && dialer.silent_for(now) >= overdue_after(limit) {
                    self.progress.peer_is_overdue(addr);
                }
            }
        }
        for (addr, conn) in silent {
            io.close(conn);
            self.link_lost(io, addr, "silent for too long");
        }
        let wanted = LazyCell::new(|| self.replication.wanted_peers());
        let lost = self.links.iter().filter(|(_, l)| l.conn().is_none() && l.was_down && now >= l.retry_at);
        // Also one that fell silent: if it came back unnoticed, it would leave the sets that are used next.
        let again = lost.filter(|(addr, l)| now < l.silent_until || wanted.contains(*addr));
        let again: Vec<SocketAddr> = again.map(|(addr, _)| *addr).collect();
        again.into_iter().for_each(|addr| self.dial_peer(io, addr));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::CsShardConfig;
    use shards::sim::{NetAsk, TestIo};
    use wire::Head;
    use wire::auth::Credentials;
    use wire::hello::{Acceptor, Peer, Rules, Step};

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
        assert!(shard.links[&silent].conn().is_some(), "it is tried again");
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
        assert!(!shard.links[&addr].is_open());
    }
}
