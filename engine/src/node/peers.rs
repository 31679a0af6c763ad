//! Connections to other shards: opened when there is something to send, and monitored while an answer is awaited. The node
//! dials, and tells its other parts what a [`LinkEvent`] means for them.

use super::RETRY_EVERY;
use shards::numbers::ByNumber;
use shards::{ConnId, Io, Timestamp};
use std::net::SocketAddr;
use std::time::Duration;
use wire::auth::Member;
use wire::cs_api::ChunkSet;
use wire::dialer::{Dialed, Dialer};
use wire::hello::Rules;
use wire::progress::overdue_after;
use wire::{Frame, Kind, Role, Status};

/// A silent peer is tried in the background for this long: the most that `mds.wd.offline_tout` may be, after which others
/// have its replicas.
const TRY_SILENT_FOR: Duration = Duration::from_secs(24 * 3600);
/// A peer that closes a second connection within this time has failed, even if it takes a third.
const REDIAL_PAUSE: Duration = Duration::from_secs(10);

/// What the node has to do for a link.
pub(super) enum LinkEvent {
    /// Open a connection, and hand it to [`Links::attach`].
    Dial,
    /// The rules of this side or of the other no longer allow the connection, or the peer has closed it. That is no
    /// failure, unless a new one fails too.
    Reconnect,
    Up,
    /// The frames for the peer are lost, for this reason.
    Down(String),
}

/// A connection to another shard.
#[derive(Default)]
struct Link {
    dialer: Option<Dialer>,
    waiting: Vec<Frame>,
    retry_at: Timestamp,
    /// From this time on, a connection that the peer closes is replaced without a complaint.
    redial_at: Timestamp,
    was_down: bool,
    /// Its last connection fell silent, as one does that loses large packets.
    was_silent: bool,
    /// The last tick at which an answer was awaited.
    awaited_at: Option<Timestamp>,
    /// It fell silent. Until this time it is tried in the background, and nothing waits for it.
    silent_until: Timestamp,
}

impl Link {
    fn conn(&self) -> Option<ConnId> {
        self.dialer.as_ref().map(Dialer::conn)
    }

    fn is_open(&self) -> bool {
        self.dialer.as_ref().is_some_and(Dialer::is_open)
    }

    /// The node at the other end, as its handshake proved.
    fn member(&self) -> Option<&Member> {
        self.dialer.as_ref().filter(|dialer| dialer.is_open())?.member()
    }
}

#[derive(Default)]
pub(super) struct Links {
    by_addr: ByNumber<SocketAddr, Link>,
    addr_of: ByNumber<ConnId, SocketAddr>,
}

impl Links {
    #[inline(always)]
    pub fn addr_of(&self, conn: ConnId) -> Option<SocketAddr> {
        self.addr_of.get(&conn).copied()
    }

    /// The connection to a peer, if its handshake has ended.
    #[inline(always)]
    pub fn open(&self, addr: SocketAddr) -> Option<&Dialer> {
        self.by_addr.get(&addr)?.dialer.as_ref().filter(|dialer| dialer.is_open())
    }

    pub fn conns(&self) -> impl Iterator<Item = ConnId> {
        self.addr_of.keys().copied()
    }

    pub fn waiting_frames(&self) -> usize {
        self.by_addr.values().map(|link| link.waiting.len()).sum()
    }

    fn matching(&self, is_meant: impl Fn(SocketAddr, &Link) -> bool) -> Vec<SocketAddr> {
        self.by_addr.iter().filter(|(addr, link)| is_meant(**addr, link)).map(|(addr, _)| *addr).collect()
    }

    /// The peers that have a connection, open or not.
    pub fn dialled(&self) -> Vec<SocketAddr> {
        self.matching(|_, link| link.conn().is_some())
    }

    /// The peers to [`expel`](Links::expel).
    pub fn unadmitted(&self, is_admitted: impl Fn(Option<&Member>) -> bool) -> Vec<SocketAddr> {
        self.matching(|_, link| !is_admitted(link.member()))
    }

    /// The lost peers that are to be dialled again.
    pub fn due(&self, now: Timestamp, is_wanted: impl Fn(SocketAddr) -> bool) -> Vec<SocketAddr> {
        self.matching(|addr, link| {
            let is_lost = link.conn().is_none() && link.was_down && now >= link.retry_at;
            // Also one that fell silent: if it came back unnoticed, it would leave the sets that are used next.
            is_lost && (now < link.silent_until || is_wanted(addr))
        })
    }

    /// Keeps a frame for a peer that has no open connection.
    pub fn queue(&mut self, addr: SocketAddr, frame: Frame, now: Timestamp) -> Option<LinkEvent> {
        let link = self.by_addr.entry(addr).or_default();
        // A CommitNote is not worth opening a connection for.
        if matches!(frame.head.kind, Kind::CommitNote | Kind::CommitNotes) {
            return None;
        }
        // The metadata service drops the peer from the set, if the others are enough.
        if now < link.silent_until {
            return Some(LinkEvent::Down("silent, and tried again".into()));
        }
        link.waiting.push(frame);
        match link.conn() {
            Some(_) => None,
            None if now >= link.retry_at => Some(LinkEvent::Dial),
            // The last attempt failed a moment ago: report the same without trying again.
            None => self.lose(addr, "not reachable", now),
        }
    }

    /// Takes a new connection, in place of the one that there may be.
    pub fn attach(&mut self, io: &mut dyn Io, addr: SocketAddr, mut dialer: Dialer) {
        let link = self.by_addr.entry(addr).or_default();
        if link.was_silent {
            dialer.test_large_packets();
        }
        self.addr_of.insert(dialer.conn(), addr);
        if let Some(old) = link.dialer.replace(dialer) {
            self.addr_of.remove(&old.conn());
            io.close(old.conn());
        }
    }

    /// Notes that the peer has sent something. False if its handshake has not ended.
    #[inline]
    pub fn hears(&mut self, addr: SocketAddr, now: Timestamp) -> bool {
        let dialer = self.by_addr.get_mut(&addr).and_then(|link| link.dialer.as_mut());
        dialer.filter(|dialer| dialer.is_open()).map(|dialer| dialer.restart_silence(now)).is_some()
    }

    /// Any result but a [`Dialed::Frame`] is for [`Links::on_handshake`].
    #[inline(always)]
    pub fn on_frame(&mut self, io: &mut dyn Io, addr: SocketAddr, frame: Frame, rules: &Rules) -> Dialed {
        match self.by_addr.get_mut(&addr).and_then(|link| link.dialer.as_mut()) {
            Some(dialer) => dialer.on_frame(io, frame, rules),
            None => Dialed::Nothing,
        }
    }

    pub fn on_handshake(
        &mut self,
        io: &mut dyn Io,
        addr: SocketAddr,
        dialed: Dialed,
        is_admitted: impl Fn(Option<&Member>) -> bool,
    ) -> Option<LinkEvent> {
        let link = self.by_addr.get_mut(&addr)?;
        let conn = link.conn()?;
        match dialed {
            Dialed::Frame(_) | Dialed::Nothing | Dialed::Proved => None,
            // The keys may have changed since it was dialled.
            Dialed::Open(_) if !is_admitted(link.member()) => {
                tracing::warn!(%addr, member = ?link.member(), "the chunk server's node has an old key");
                io.close(conn);
                self.lose(addr, "its node has an old key", io.now())
            }
            Dialed::Open(_) => {
                (link.was_down, link.was_silent, link.silent_until) = (false, false, io.now());
                std::mem::take(&mut link.waiting)
                    .into_iter()
                    .for_each(|frame| io.send(conn, frame.into_raw()));
                Some(LinkEvent::Up)
            }
            Dialed::Failed(_) if link.is_open() => Some(LinkEvent::Reconnect),
            Dialed::Failed(failed)
                if failed.status == Status::NotEncrypted && io.channel(conn).certificate().is_none() =>
            {
                Some(LinkEvent::Dial)
            }
            Dialed::Failed(failed) => {
                tracing::warn!(%addr, reason = %failed.reason, "a chunk server refused us");
                io.close(conn);
                None
            }
        }
    }

    /// The peer has closed a connection. It may have lost power long ago and be well again: an idle connection shows that
    /// only at its next use. A peer that is dead refuses the new one at once.
    pub fn closed(&mut self, addr: SocketAddr, why: &str, now: Timestamp) -> Option<LinkEvent> {
        let link = self.by_addr.get_mut(&addr)?;
        if link.is_open() && now >= link.redial_at {
            link.redial_at = now.after(REDIAL_PAUSE);
            return Some(LinkEvent::Reconnect);
        }
        self.lose(addr, why, now)
    }

    pub fn lose(&mut self, addr: SocketAddr, why: &str, now: Timestamp) -> Option<LinkEvent> {
        let link = self.by_addr.get_mut(&addr)?;
        if let Some(dialer) = link.dialer.take() {
            self.addr_of.remove(&dialer.conn());
            link.retry_at = now.after(RETRY_EVERY);
        }
        link.waiting.clear();
        link.was_down = true;
        Some(LinkEvent::Down(why.into()))
    }

    /// Gives up a connection whose peer is not admitted any more.
    pub fn expel(&mut self, io: &mut dyn Io, addr: SocketAddr, rules: &Rules) -> Option<LinkEvent> {
        let dialer = self.by_addr.get(&addr)?.dialer.as_ref()?;
        if rules.admit(dialer.member()).is_ok() {
            return Some(LinkEvent::Reconnect); // It may have the new keys too.
        }
        io.close(dialer.conn());
        self.lose(addr, "its node was revoked", io.now())
    }

    /// The metadata service hears these learners: they are dialled anew, and waited for.
    pub fn expect_learners(&mut self, io: &mut dyn Io, set: &ChunkSet) {
        let now = io.now();
        for replica in set.grant.replicas.iter().filter(|r| r.role == Role::Learner) {
            let link = self.by_addr.get_mut(&replica.addr);
            let Some(link) = link.filter(|l| !l.is_open() && now < l.silent_until) else { continue };
            (link.silent_until, link.retry_at) = (now, now);
            if let Some(conn) = link.dialer.take().map(|dialer| dialer.conn()) {
                self.addr_of.remove(&conn);
                io.close(conn);
            }
        }
    }

    pub fn paused(&mut self, pause: Duration, now: Timestamp) {
        self.by_addr
            .values_mut()
            .flat_map(|link| &mut link.dialer)
            .for_each(|dialer| dialer.paused(pause, now));
    }

    /// Pings the `awaited` peers, names those that are overdue, and returns those that are silent for longer than `limit`.
    pub fn watch(
        &mut self,
        io: &mut dyn Io,
        limit: Duration,
        awaited: impl Iterator<Item = SocketAddr>,
        mut note_overdue: impl FnMut(SocketAddr),
    ) -> Vec<(SocketAddr, ConnId)> {
        let now = io.now();
        // Deep queues name the same peers again and again.
        let mut unmarked = self.by_addr.len();
        for addr in awaited {
            if let Some(link) = self.by_addr.get_mut(&addr) {
                unmarked -= usize::from(link.awaited_at.replace(now) != Some(now));
            }
            if unmarked == 0 {
                break;
            }
        }
        let mut silent = Vec::new();
        for (&addr, link) in &mut self.by_addr {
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
                    note_overdue(addr);
                }
            }
        }
        silent
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{CsShard, CsShardConfig};
    use shards::sim::{NetAsk, TestIo};
    use wire::Head;
    use wire::auth::Credentials;
    use wire::hello::{Acceptor, Peer, Step};

    #[test]
    fn nothing_waits_for_a_silent_peer_and_all_for_one_that_restarts() {
        let (mut io, mut shard) = (TestIo::new(1), CsShard::new(CsShardConfig::for_test()));
        let [silent, restarts] = [1, 2].map(|n| SocketAddr::from(([10, 0, 0, n], 20_000)));
        let waiting = |shard: &mut CsShard, io: &mut TestIo, addr| {
            shard.send_peer(io, addr, Frame::bare(Head::new(Kind::Prepare, 1)));
            shard.links.by_addr[&addr].waiting.len()
        };
        assert_eq!(waiting(&mut shard, &mut io, silent), 1, "nothing is known of it");
        io.advance(wire::SILENCE_TIMEOUT * 2);
        shard.watch_links(&mut io);
        assert_eq!(waiting(&mut shard, &mut io, restarts), 1);
        let conn = shard.links.by_addr[&restarts].conn().expect("it is dialled");
        shard.closed(&mut io, conn, "closed");
        io.advance(RETRY_EVERY);
        shard.watch_links(&mut io);
        assert!(shard.links.by_addr[&silent].conn().is_some(), "it is tried again");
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
            let answer = match thief.on_frame(&sent, shards::Channel::Plain, &Rules::default()) {
                Ok(Step::Send(frame) | Step::Finished { send: Some(frame), .. }) => frame,
                other => panic!("{other:?}"),
            };
            shard.link_frame(&mut io, addr, answer);
        }
        assert!(!shard.links.by_addr[&addr].is_open());
    }
}
