//! The way to the master: direct, or through a follower while the direct path is broken (docs/internals/failures.md,
//! "A host is cut from the master").
//!
//! ```text
//! caller                        follower                         master
//!   handshake as a Tool    ↔
//!   RelayToMaster          →      handshake as a Tool       ↔
//!                                 RelayedFrom               →
//!                          ←      Relayed                   ←    Relayed
//!   handshake as itself    ↔      (frames pass unchanged)   ↔
//! ```
//!
//! The master authenticates the caller itself. It takes the follower's word only for the caller's address and channel.
//!
//! The owner of a [`MasterRoute`] chooses the servers to try, and tells how each connection ends. The route decides
//! whether a follower is asked to relay, and probes the direct path meanwhile.
//!
//! Invariants:
//! - a follower is asked to relay only to a master that this node has just failed to reach;
//! - a relayed connection stays open until the direct one has replaced it, so the master never misses the session;
//! - each relapse doubles the number of probes that must pass, so a path that flaps stays unused.

use crate::dialer::{Callee, Caller, Dialed, Dialer};
use crate::hello::{Peer, Rules, message};
use crate::{Frame, Kind, MdsId, Status};
use base::mutant::{Mutant, on};
use base::{Channel, ConnId, Io, Timestamp};
use rkyv::{Archive, Deserialize, Serialize};
use std::net::SocketAddr;
use std::time::Duration;

/// How long a failure to reach a server counts: long enough to try all followers, even if they are silent too.
const UNREACHED_FOR: Duration = Duration::from_secs(10);
const FIRST_PROBE_AFTER: Duration = Duration::from_secs(1);
/// Also the time that a probe has.
const PROBE_EVERY: Duration = Duration::from_secs(2);
/// A direct path that fails again within this time has relapsed.
const RELAPSE_WITHIN: Duration = Duration::from_secs(120);
const MOST_PASSES: u32 = 32;
/// The longest time that a relayed connection waits for the direct one to replace it.
const REPLACED_WITHIN: Duration = Duration::from_secs(3);
/// A search that lasts longer than this is no election and no restart.
const LONG_SEARCH: Duration = Duration::from_secs(10);

/// Metadata of [`Kind::RelayToMaster`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct RelayToMaster {
    /// The follower refuses if another server is the master by now: the caller may reach that one.
    pub master: SocketAddr,
}

impl RelayToMaster {
    pub fn frame(&self) -> Frame {
        message(Kind::RelayToMaster, Status::Ok, self)
    }
}

/// Metadata of [`Kind::RelayedFrom`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct RelayedFrom {
    pub follower: MdsId,
    /// Where the caller's connection comes from.
    pub addr: SocketAddr,
    /// What the follower has shown the caller, if that connection is encrypted.
    pub certificate: Option<[u8; 32]>,
}

impl RelayedFrom {
    pub fn new(follower: MdsId, addr: SocketAddr, channel: Channel) -> RelayedFrom {
        RelayedFrom { follower, addr, certificate: channel.certificate() }
    }

    /// The channel as the caller sees it, which its proofs cover.
    pub fn channel(&self) -> Channel {
        self.certificate.map_or(Channel::Plain, |certificate| Channel::Encrypted { certificate })
    }

    pub fn frame(&self) -> Frame {
        message(Kind::RelayedFrom, Status::Ok, self)
    }
}

/// An element of [`Kind::PeersHeard`]: when a metadata server last answered the sender.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct PeerHeard {
    pub mds: MdsId,
    pub ago_ms: u32,
}

#[derive(Default)]
pub struct MasterRoute {
    /// Servers that could not be reached, and when.
    unreached: Vec<(SocketAddr, Timestamp)>,
    /// The master that a follower has named last.
    named: Option<SocketAddr>,
    /// The follower that is to relay the next connection to `named`.
    follower: Option<SocketAddr>,
    /// The present connection, if it is relayed.
    relayed: Option<Relayed>,
    /// When the direct path was last taken again, and after how many probes.
    returned: Option<(Timestamp, u32)>,
    /// Connections that are of no more use, and when they are closed.
    retired: Vec<(ConnId, Timestamp)>,
    searching_since: Option<Timestamp>,
}

struct Relayed {
    master: SocketAddr,
    conn: ConnId,
    /// `None` until the session stands.
    probe_at: Option<Timestamp>,
    probe: Option<Dialer>,
    /// Probes that have passed in a row, and how many must.
    passes: u32,
    needed: u32,
}

impl MasterRoute {
    /// The server at `addr`, which `dialer` leads to, has named the master. True: the owner must dial that server again,
    /// which then relays.
    pub fn plan_relay(
        &mut self,
        dialer: &Dialer,
        addr: SocketAddr,
        master: Option<SocketAddr>,
        now: Timestamp,
    ) -> bool {
        let can_relay = self.relayed.is_none() && dialer.agreed().is_some();
        let is_needed = master.is_some_and(|master| self.was_unreached(master, UNREACHED_FOR, now));
        self.named = master;
        self.follower = Some(addr).filter(|_| can_relay && is_needed);
        self.follower.is_some()
    }

    /// The server to dial next, if one is to relay.
    pub fn planned_relay(&self) -> Option<SocketAddr> {
        self.follower
    }

    /// Whether this node has failed to reach a server within this time.
    pub fn was_unreached(&self, addr: SocketAddr, within: Duration, now: Timestamp) -> bool {
        self.unreached.iter().any(|(of, at)| *of == addr && now.since(*at) < within)
    }

    pub fn dial(&mut self, io: &mut dyn Io, addr: SocketAddr, caller: Caller<'_>) -> Dialer {
        let now = io.now();
        self.searching_since.get_or_insert(now);
        let Some(master) = self.follower.take().filter(|follower| *follower == addr).and(self.named) else {
            return Dialer::dial(io, addr, caller, Callee::Mds);
        };
        let dialer = Dialer::dial_through(io, addr, master, caller);
        let relapse = self.returned.filter(|(at, _)| now.since(*at) < RELAPSE_WITHIN);
        let needed = relapse.map_or(1, |(_, needed)| (2 * needed).min(MOST_PASSES));
        self.relayed =
            Some(Relayed { master, conn: dialer.conn(), probe_at: None, probe: None, passes: 0, needed });
        dialer
    }

    /// The master has accepted the session. Returns its address, once, if the connection is relayed.
    pub fn found_master(&mut self, now: Timestamp) -> Option<SocketAddr> {
        self.searching_since = None;
        let Some(relayed) = &mut self.relayed else {
            self.unreached.clear();
            return None;
        };
        let is_new = relayed.probe_at.is_none();
        relayed.probe_at.get_or_insert(now.after(FIRST_PROBE_AFTER));
        is_new.then_some(relayed.master)
    }

    /// The connection to `addr` has ended. `is_silent`: for lack of an answer.
    pub fn ended(&mut self, dialer: &Dialer, addr: SocketAddr, is_silent: bool, now: Timestamp) {
        let unreached = match self.relayed.take() {
            Some(relayed) => {
                self.retired.extend(relayed.probe.map(|probe| (probe.conn(), now)));
                (relayed.probe_at.is_some() && relayed.passes == 0).then_some(relayed.master)
            }
            // A closed port counts only if a follower hears the server: otherwise it is down, and may be back in a moment.
            None => (is_silent || !dialer.was_answered() && self.named == Some(addr)).then_some(addr),
        };
        if let Some(addr) = unreached {
            self.unreached.retain(|(of, at)| *of != addr && now.since(*at) < UNREACHED_FOR);
            self.unreached.push((addr, now));
            self.named = self.named.filter(|_| self.follower.is_some());
        }
    }

    /// Whether the master has been missing for so long that an idle node should dial less often.
    pub fn is_long_search(&self, now: Timestamp) -> bool {
        self.searching_since.is_some_and(|since| now.since(since) >= LONG_SEARCH)
    }

    /// Somebody waits for the master, so the search counts as new.
    pub fn restart_search(&mut self) {
        self.searching_since = None;
    }

    pub fn tick(&mut self, io: &mut dyn Io, caller: Caller<'_>) {
        let now = io.now();
        self.retired.extract_if(.., |(_, at)| *at <= now).for_each(|(conn, _)| io.close(conn));
        let Some(relayed) = &mut self.relayed else { return };
        if relayed.probe_at.is_none_or(|at| now < at) || on(Mutant::StayOnRelay) {
            return;
        }
        if let Some(failed) = relayed.probe.take() {
            io.close(failed.conn());
            relayed.passes = 0;
        }
        // Under this node's name, the probe would replace the relayed connection.
        let mut probe = Dialer::dial(io, relayed.master, Caller { peer: Peer::Tool, ..caller }, Callee::Mds);
        probe.test_large_packets();
        relayed.probe = Some(probe);
        relayed.probe_at = Some(now.after(PROBE_EVERY));
    }

    /// Whether the frames of this connection are for [`MasterRoute::on_probe_frame`].
    #[inline]
    pub fn is_probe(&self, conn: ConnId) -> bool {
        matches!(&self.relayed, Some(Relayed { probe: Some(probe), .. }) if probe.conn() == conn)
    }

    /// Returns the master if the direct path works again. The owner must then dial it, and forget its relayed connection
    /// without closing it.
    pub fn on_probe_frame(&mut self, io: &mut dyn Io, frame: Frame, rules: &Rules) -> Option<SocketAddr> {
        let relayed = self.relayed.as_mut()?;
        let probe = relayed.probe.as_mut()?;
        // A probe that has failed stays until the next one is due, which counts it.
        let Dialed::Open(_) = probe.on_frame(io, frame, rules) else { return None };
        io.close(probe.conn());
        relayed.probe = None;
        relayed.passes += 1;
        let Relayed { master, conn, needed, .. } =
            self.relayed.take_if(|relayed| relayed.passes >= relayed.needed)?;
        self.retired.push((conn, io.now().after(REPLACED_WITHIN)));
        self.returned = Some((io.now(), needed));
        self.named = Some(master);
        self.unreached.clear();
        Some(master)
    }
}
