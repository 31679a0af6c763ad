//! Sessions of clients: which are alive, as far as the master knows.
//!
//! A client without a connection is away: its files are not refused to others as busy, but others may wait for its end.
//!
//! The sessions themselves are in the replicated state; this is what clients report, and when each was last heard from,
//! by the master's monotonic clock. A new master waits a full timeout before it ends a session, so clocks of different
//! servers are never compared.
//!
//! A client counts its time from *sending* a KeepAlive that was answered, and the answer is given only after the quorum
//! has confirmed the master (a read), so a client never believes itself alive longer than the master does. A client
//! that was away when the timeout was lowered uses the old one until it is told the new one: on each new connection,
//! before it is told that it is alive. Until then the state remembers the old one, as another master may take over.

use crate::master::servers::topology::Topology;
use crate::server::Context;
use shards::{Buf, ConnId, Timestamp};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;
use wire::cs_api::LatencyStat;
use wire::mds_api::{ClientCounts, ClientLoad, ClientNote};
use wire::{ClientId, Frame, Kind};

/// A client that has said nothing for this long does not answer: it sends a KeepAlive at least every 2 s.
const ANSWERS_WITHIN: Duration = Duration::from_secs(3);

#[derive(Default)]
struct Alive {
    heard: Timestamp,
    /// The connection it was last heard on, while that exists.
    conn: Option<ConnId>,
    /// Whether this server has seen that connection end.
    left: bool,
    /// Whether its end was proposed already.
    ending: bool,
    /// Somebody has waited for it in vain since it was last heard from.
    is_silent: bool,
    /// The connection on which it was told the current timeout.
    told_on: Option<ConnId>,
    /// A longer timeout that it may still use; zero if it knows the current one.
    longer_timeout: Duration,
    /// What it last reported, and what it did since the report before.
    counts: Option<(Timestamp, ClientCounts)>,
    load: Option<ClientLoad>,
    /// The room that it has named; and on which connection it was last told its neighbours, with their version.
    room: Option<String>,
    neighbours_told: Option<(ConnId, u64)>,
    /// On which connection it was last told `net.metrics.port`, with the value; and where it serves its metrics since.
    metrics_told: Option<(ConnId, u16)>,
    metrics_address: Option<SocketAddr>,
}

impl Alive {
    fn new(heard: Timestamp, conn: Option<ConnId>) -> Alive {
        Alive { heard, conn, told_on: conn, ..Alive::default() }
    }
}

#[derive(Default)]
pub struct Sessions {
    alive: BTreeMap<ClientId, Alive>,
}

impl Sessions {
    /// For a new master: every client gets a full timeout, the longest that any of them may use.
    pub fn new(clients: impl Iterator<Item = ClientId>, now: Timestamp, longest: Duration) -> Sessions {
        let mut sessions = Sessions { alive: clients.map(|c| (c, Alive::new(now, None))).collect() };
        sessions.begin_anew(now, longest);
        sessions
    }

    pub fn opened(&mut self, client: ClientId, conn: Option<ConnId>, now: Timestamp) {
        self.alive.insert(client, Alive::new(now, conn));
    }

    pub fn heard(&mut self, client: ClientId, conn: ConnId, now: Timestamp) {
        if let Some(alive) = self.alive.get_mut(&client).filter(|a| !a.ending) {
            alive.heard = now;
            (alive.conn, alive.left, alive.is_silent) = (Some(conn), false, false);
        }
    }

    /// A client reports what it has done since its start.
    pub fn reported(&mut self, client: ClientId, counts: &ClientCounts, now: Timestamp) {
        let Some(alive) = self.alive.get_mut(&client) else { return };
        let before = alive.counts.replace((now, *counts));
        alive.load = before.map(|(at, before)| load_between(&before, counts, now.since(at)));
    }

    pub fn set_room(&mut self, client: ClientId, room: String) {
        if let Some(alive) = self.alive.get_mut(&client) {
            (alive.room, alive.neighbours_told) = (Some(room), None);
        }
    }

    pub fn named_room(&self, client: ClientId) -> Option<&str> {
        self.alive.get(&client)?.room.as_deref()
    }

    /// Tells a client the chunk servers of its room, unless it knows them. It is called for each KeepAlive, which spreads the
    /// change over that period.
    pub fn tell_neighbours(&mut self, client: ClientId, topology: &Topology, cx: &mut Context<'_>) {
        let Some(alive) = self.alive.get_mut(&client).filter(|_| topology.rooms_version() > 0) else {
            return;
        };
        let Some(conn) = alive.conn else { return };
        let present = (conn, topology.rooms_version());
        if alive.neighbours_told.replace(present) == Some(present) {
            return;
        }
        let room = topology.room_of(alive.room.as_deref(), cx.state.leases().host_of(client));
        let note = ClientNote::Neighbours { servers: topology.in_room(room).to_vec() };
        self.tell(client, &note, cx);
    }

    /// True once for each connection and value of the setting.
    pub fn must_hear_metrics_port(&mut self, client: ClientId, conn: ConnId, port: u16) -> bool {
        let Some(alive) = self.alive.get_mut(&client).filter(|alive| alive.conn == Some(conn)) else {
            return false;
        };
        let told = alive.metrics_told.replace((conn, port));
        if told.is_some_and(|(_, told)| told != port) {
            alive.metrics_address = None;
        }
        told != Some((conn, port))
    }

    pub fn set_metrics_address(&mut self, client: ClientId, addr: SocketAddr) {
        if let Some(alive) = self.alive.get_mut(&client) {
            alive.metrics_address = Some(addr);
        }
    }

    pub fn metrics_address(&self, client: ClientId) -> Option<SocketAddr> {
        self.alive.get(&client)?.metrics_address
    }

    /// What a client does. `None`: it is away, or has not reported twice yet.
    pub fn load(&self, client: ClientId) -> Option<ClientLoad> {
        self.alive.get(&client).filter(|alive| alive.conn.is_some())?.load
    }

    /// This process was suspended and heard nobody: the pause does not count.
    pub fn stood_still(&mut self, pause: Duration, now: Timestamp) {
        self.alive.values_mut().for_each(|alive| alive.heard = alive.heard.after(pause).min(now));
    }

    /// The timeout changed: every client gets a full one from now on, the longest that any of them may use.
    pub fn begin_anew(&mut self, now: Timestamp, longest: Duration) -> Vec<ClientId> {
        for alive in self.alive.values_mut() {
            (alive.heard, alive.told_on, alive.longer_timeout) = (now, None, longest);
        }
        self.alive.keys().copied().collect()
    }

    /// Whether a client must be told the timeout before the answer to its KeepAlive, because it may use a longer one.
    /// If it asks again over the same connection, it has had that answer and knows.
    pub fn must_hear_timeout(&mut self, client: ClientId, conn: ConnId, timeout: Duration) -> bool {
        let alive = self.alive.get_mut(&client).filter(|alive| alive.longer_timeout > timeout);
        let Some(alive) = alive else { return false };
        let knows = alive.told_on.replace(conn) == Some(conn);
        if knows {
            alive.longer_timeout = Duration::ZERO;
        }
        !knows
    }

    /// The longest timeout that any client may use; `timeout` is the current one.
    pub fn believed_timeout(&self, timeout: Duration) -> Duration {
        self.alive.values().map(|alive| alive.longer_timeout).fold(timeout, Duration::max)
    }

    /// A client did not answer in time.
    pub fn waited_in_vain(&mut self, client: ClientId) {
        if let Some(alive) = self.alive.get_mut(&client) {
            alive.is_silent = true;
        }
    }

    /// Whether it is useless to wait for an answer of this client.
    pub fn is_silent(&self, client: ClientId) -> bool {
        self.alive.get(&client).is_none_or(|alive| alive.is_silent)
    }

    pub fn disconnected(&mut self, conn: ConnId) {
        let of_conn = self.alive.values_mut().filter(|a| a.conn == Some(conn));
        of_conn.for_each(|a| (a.conn, a.left) = (None, true));
    }

    /// The connection of a client. (It may have opened it before it had a session.)
    pub fn conn_of(&self, client: ClientId) -> Option<ConnId> {
        self.alive.get(&client).and_then(|a| a.conn)
    }

    /// Sends a note to a client, if it is connected.
    pub fn tell(&self, client: ClientId, note: &ClientNote, cx: &mut Context<'_>) {
        if let Some(conn) = self.conn_of(client) {
            debug_assert!(cx.net.understands(conn, note), "{note:?} to an older peer");
            let head = cx.net.unasked(Kind::ClientNote);
            cx.net.send_to_client(conn, Frame::new(head, &wire::encode!(note), Buf::empty()), cx.io);
        }
    }

    /// Whether this client has no connection to this server.
    pub fn is_away(&self, client: ClientId) -> bool {
        self.conn_of(client).is_none()
    }

    /// Whether this client is away or does not answer. If its host has lost its power, its connection does not end.
    pub fn is_unheard(&self, client: ClientId, now: Timestamp) -> bool {
        let is_quiet = |alive: &Alive| now.since(alive.heard) > ANSWERS_WITHIN;
        self.is_away(client) || self.alive.get(&client).is_some_and(is_quiet)
    }

    /// Whether its last connection has ended. False if a new master has not heard from it yet.
    pub fn has_left(&self, client: ClientId) -> bool {
        self.alive.get(&client).is_none_or(|a| a.left)
    }

    pub fn ended(&mut self, client: ClientId) {
        self.alive.remove(&client);
    }

    /// Whether its end was proposed: what the state says about it may change at any moment.
    pub fn is_ending(&self, client: ClientId) -> bool {
        self.alive.get(&client).is_some_and(|alive| alive.ending)
    }

    /// Their end could not be proposed: they are returned again by `take_expired`.
    pub fn not_ended(&mut self, clients: &[ClientId]) {
        for client in clients {
            if let Some(alive) = self.alive.get_mut(client) {
                alive.ending = false;
            }
        }
    }

    /// Sessions silent for longer than `timeout`, each returned once.
    pub fn take_expired(&mut self, now: Timestamp, timeout: Duration) -> Vec<ClientId> {
        let mut expired = Vec::new();
        for (client, alive) in &mut self.alive {
            if !alive.ending && now.since(alive.heard) > timeout.max(alive.longer_timeout) {
                alive.ending = true;
                expired.push(*client);
            }
        }
        expired
    }
}

fn load_between(old: &ClientCounts, new: &ClientCounts, time: Duration) -> ClientLoad {
    let ms = (time.as_millis() as u64).max(1);
    let rate = |old: u64, new: u64| new.saturating_sub(old).saturating_mul(1000) / ms;
    let operations = new.ended.saturating_sub(old.ended);
    let mean_us = new.took_us.saturating_sub(old.took_us).checked_div(operations).unwrap_or(0);
    let [operations, mean_us, max_us] =
        [operations, mean_us, new.longest_us].map(|n| u32::try_from(n).unwrap_or(u32::MAX));
    ClientLoad {
        read_bytes_per_s: rate(old.read_bytes, new.read_bytes),
        write_bytes_per_s: rate(old.write_bytes, new.write_bytes),
        read_ops_per_s: rate(old.reads, new.reads),
        write_ops_per_s: rate(old.writes, new.writes),
        fsyncs_per_s: rate(old.fsyncs, new.fsyncs),
        io_latency: LatencyStat { operations, mean_us, max_us },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_load_of_a_client_is_what_it_did_between_its_last_two_reports() {
        let at = |ms: u64| Timestamp(ms * 1_000_000);
        let (client, mut s) = (ClientId(1), Sessions::default());
        s.opened(client, Some(ConnId(5)), at(0));
        let mut counts = ClientCounts { writes: 100, ended: 100, took_us: 7, ..ClientCounts::default() };
        s.reported(client, &counts, at(1000));
        assert_eq!(s.load(client), None, "it may have done that long ago");
        (counts.writes, counts.write_bytes, counts.fsyncs) = (140, 8192, 2);
        (counts.ended, counts.took_us, counts.longest_us) = (110, 5007, 900);
        s.reported(client, &counts, at(3000));
        let io_latency = LatencyStat { operations: 10, mean_us: 500, max_us: 900 };
        let busy = ClientLoad {
            write_ops_per_s: 20,
            write_bytes_per_s: 4096,
            fsyncs_per_s: 1,
            io_latency,
            ..ClientLoad::default()
        };
        assert_eq!(s.load(client), Some(busy));
        s.reported(client, &ClientCounts { longest_us: 0, ..counts }, at(5000));
        assert_eq!(s.load(client), Some(ClientLoad::default()));
        s.disconnected(ConnId(5));
        assert_eq!(s.load(client), None);
    }

    #[test]
    fn a_silent_session_expires_once_and_not_before_its_time() {
        let at = |s: u64| Timestamp(s * 1_000_000_000);
        let timeout = Duration::from_secs(10);
        let mut s = Sessions::new([ClientId(1), ClientId(2)].into_iter(), at(100), timeout);
        s.heard(ClientId(2), ConnId(5), at(109));
        assert!(s.take_expired(at(110), timeout).is_empty());
        assert_eq!(s.take_expired(at(111), timeout), [ClientId(1)]);
        assert!(s.take_expired(at(112), timeout).is_empty() && s.is_ending(ClientId(1)));
        s.not_ended(&[ClientId(1)]);
        assert_eq!(s.take_expired(at(112), timeout), [ClientId(1)], "again");
        s.ended(ClientId(1));
        s.opened(ClientId(3), None, at(112));
        assert_eq!(s.take_expired(at(120), timeout), [ClientId(2)]);
    }

    #[test]
    fn a_lowered_timeout_ends_the_session_of_a_client_only_when_that_knows_of_it() {
        let at = |s: u64| Timestamp(s * 1_000_000_000);
        let (long, short) = (Duration::from_secs(60), Duration::from_secs(10));
        let (there, away) = (ClientId(1), ClientId(2));
        let mut s = Sessions::default();
        s.opened(there, Some(ConnId(5)), at(0));
        s.opened(away, Some(ConnId(6)), at(0));
        assert!(!s.must_hear_timeout(there, ConnId(5), long), "it was told with its session");
        assert!(s.take_expired(at(1), long).is_empty());
        s.begin_anew(at(2), long);
        assert!(!s.must_hear_timeout(there, ConnId(5), long), "it goes by no longer one");
        assert_eq!([5, 5].map(|conn| s.must_hear_timeout(there, ConnId(conn), short)), [true, false]);
        assert_eq!(s.take_expired(at(13), short), [there]);
        assert_eq!(s.believed_timeout(short), long);
        assert!(s.take_expired(at(62), short).is_empty());
        assert_eq!(s.take_expired(at(63), short), [away]);

        // A new master has it from the state.
        let mut s = Sessions::new([there, away].into_iter(), at(20), long);
        assert_eq!([7, 7].map(|conn| s.must_hear_timeout(there, ConnId(conn), short)), [true, false]);
        assert_eq!(s.take_expired(at(31), short), [there]);
        assert!(s.take_expired(at(80), short).is_empty());
        assert_eq!(s.take_expired(at(81), short), [away]);
    }

    #[test]
    fn a_master_that_stands_still_again_and_again_ends_sessions_later() {
        let at = |s: u64| Timestamp(s * 1_000_000_000);
        let mut s = Sessions::default();
        s.opened(ClientId(1), None, at(0));
        let expired_after = |pauses: u64| {
            s.stood_still(Duration::from_secs(2), at(5 * pauses));
            s.take_expired(at(5 * pauses), Duration::from_secs(10)).len()
        };
        assert_eq!([1, 2, 3, 4].map(expired_after), [0, 0, 0, 1]);
    }

    #[test]
    fn who_has_no_connection_is_away() {
        let now = Timestamp(1);
        let mut s = Sessions::new([ClientId(1)].into_iter(), now, Duration::ZERO);
        assert!(s.is_away(ClientId(1)), "a new master has not heard of it");
        assert!(!s.has_left(ClientId(1)), "and does not know that it is gone");
        s.waited_in_vain(ClientId(1));
        assert!(s.is_silent(ClientId(1)));
        s.heard(ClientId(1), ConnId(5), now);
        assert!(!s.is_silent(ClientId(1)));
        s.heard(ClientId(1), ConnId(6), now);
        s.disconnected(ConnId(5));
        assert!(!s.is_away(ClientId(1)), "it is on another connection by now");
        assert!(!s.has_left(ClientId(1)));
        s.disconnected(ConnId(6));
        assert!(s.is_away(ClientId(1)) && s.has_left(ClientId(1)));
        s.heard(ClientId(1), ConnId(7), now);
        assert!(!s.has_left(ClientId(1)), "it is back");
        s.disconnected(ConnId(7));
        assert!(s.is_away(ClientId(9)), "ended");
    }

    #[test]
    fn who_vanishes_without_a_word_is_missed_soon() {
        let at = |ms: u64| Timestamp(ms * 1_000_000);
        let (client, mut s) = (ClientId(1), Sessions::default());
        s.opened(client, Some(ConnId(5)), at(0));
        assert_eq!([2500, 3500].map(|ms| s.is_unheard(client, at(ms))), [false, true]);
        s.heard(client, ConnId(5), at(4000));
        assert!(!s.is_unheard(client, at(6500)) && s.is_unheard(ClientId(2), at(0)));
    }
}
