//! A follower's relays: it passes the frames of a connection on to the master, for a node that can't reach the master
//! itself ([`wire::master_route`]). It reads none of them.
//!
//! Invariants:
//! - each relay has a connection of its own to the master, and the end of either connection ends the other;
//! - that connection is encrypted if the caller's is;
//! - all relays end when the master changes.

use shards::mutant::{Mutant, on};
use shards::{ConnId, Io, RawFrame, Timestamp};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;
use wire::dialer::{Callee, Caller, Dialed, Dialer};
use wire::hello::{Peer, Rules, refusal};
use wire::master_route::RelayedFrom;
use wire::{Frame, Kind, MdsId, Status};

/// Less than a caller waits.
const OPEN_WITHIN: Duration = Duration::from_secs(1);
/// All shards of some hosts. If more come at once, the master is overloaded, and relays would add to its work.
const MOST_OPENING: usize = 256;
/// The shards and clients of a third of a large cluster.
const MOST_RELAYS: usize = 4096;

#[derive(Default)]
pub struct Relays {
    master: Option<(MdsId, SocketAddr)>,
    /// Has both connections of each relay.
    other_end: BTreeMap<ConnId, ConnId>,
    /// Connections to the master that don't carry the caller's frames yet.
    opening: BTreeMap<ConnId, Opening>,
}

struct Opening {
    dialer: Dialer,
    from: RelayedFrom,
    since: Timestamp,
}

impl Relays {
    /// Sets the master, or `None` if this server must not relay.
    pub fn lead_to(&mut self, master: Option<(MdsId, SocketAddr)>, io: &mut dyn Io) {
        if std::mem::replace(&mut self.master, master) != master {
            self.opening.clear();
            std::mem::take(&mut self.other_end).into_keys().for_each(|conn| io.close(conn));
        }
    }

    /// The master at this address, if there is room for another relay to it.
    pub fn admit(&self, addr: SocketAddr) -> Result<MdsId, String> {
        match self.master.filter(|(_, at)| *at == addr && !on(Mutant::FollowersRelayNothing)) {
            None => Err(format!("this server does not relay to {addr}")),
            Some(_) if self.opening.len() >= MOST_OPENING || self.other_end.len() >= 2 * MOST_RELAYS => {
                Err("this server relays too many connections to the master".into())
            }
            Some((mds, _)) => Ok(mds),
        }
    }

    /// Takes over the connection of a caller that was admitted.
    pub fn open(&mut self, conn: ConnId, from: RelayedFrom, me: Caller<'_>, io: &mut dyn Io) {
        let (_, master) = self.master.expect("the caller was admitted");
        let dialer = Dialer::dial(io, master, me, Callee::Mds);
        self.other_end.extend([(conn, dialer.conn()), (dialer.conn(), conn)]);
        self.opening.insert(dialer.conn(), Opening { dialer, from, since: io.now() });
    }

    pub fn on_frame(&mut self, conn: ConnId, raw: RawFrame, rules: &Rules, io: &mut dyn Io) {
        let Some(&other) = self.other_end.get(&conn) else { return };
        if self.opening.contains_key(&conn) {
            if let Err(why) = self.shake_hands(conn, other, raw, rules, io) {
                self.give_up(conn, &why, io);
            }
        } else if self.opening.contains_key(&other) || io.unsent_bytes(other) > super::MAX_UNSENT_BYTES {
            self.close(conn, io);
        } else {
            io.send(other, raw);
        }
    }

    fn shake_hands(
        &mut self,
        conn: ConnId,
        caller: ConnId,
        raw: RawFrame,
        rules: &Rules,
        io: &mut dyn Io,
    ) -> Result<(), String> {
        let frame = Frame::decode(raw).map_err(|error| error.to_string())?;
        let opening = self.opening.get_mut(&conn).expect("the relay is being opened");
        match opening.dialer.on_frame(io, frame, rules) {
            Dialed::Open(Peer::Mds { mds, .. }) if self.master.is_some_and(|(id, _)| id == mds) => {
                io.send(conn, opening.from.frame().into_raw());
            }
            Dialed::Open(peer) => return Err(format!("{peer:?} answered")),
            Dialed::Frame(frame) if frame.head.kind == Kind::Relayed => {
                self.opening.remove(&conn);
                io.send(caller, frame.into_raw());
            }
            Dialed::Nothing | Dialed::Proved | Dialed::Frame(_) => {}
            Dialed::Failed(failed) => return Err(failed.reason),
        }
        Ok(())
    }

    fn give_up(&mut self, to_master: ConnId, why: &str, io: &mut dyn Io) {
        let refusal = refusal(Status::NotMaster, format!("this server can't relay to the master: {why}"));
        io.send(self.other_end[&to_master], refusal.into_raw());
        self.close(to_master, io);
    }

    /// Ends the relay to which a connection belongs, if any.
    pub fn close(&mut self, conn: ConnId, io: &mut dyn Io) {
        let Some(other) = self.other_end.remove(&conn) else { return };
        self.other_end.remove(&other);
        for conn in [conn, other] {
            self.opening.remove(&conn);
            io.close(conn);
        }
    }

    pub fn tick(&mut self, io: &mut dyn Io) {
        let now = io.now();
        let late = self.opening.iter().filter(|(_, opening)| now.since(opening.since) > OPEN_WITHIN);
        for conn in late.map(|(conn, _)| *conn).collect::<Vec<_>>() {
            self.give_up(conn, "no answer", io);
        }
    }
}
