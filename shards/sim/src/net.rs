//! The virtual network: connections that deliver whole frames in order, possibly late, or not at all.
//!
//! A cut link loses nothing at first: frames wait until TCP retransmits them, up to 2 s after the cut. If the cut lasts
//! longer than TCP's timeout, the two ends close independently. A host that has lost power is silent in the same way,
//! whereas a killed process closes its connections at once. If a link is cut in one direction only, frames in the other
//! direction arrive, but are not acknowledged: so the connection times out as well, and no new one can be made.
//!
//! Nodes see intact streams, as with TCP. So a lost packet is simulated as a late one that delays all packets behind
//! it, and packets that TCP received twice are invisible. Applications notice loss, reordering and duplication only
//! after a reset ([`super::World::reset_links`]): nobody knows what had arrived, so it is sent again on another
//! connection, while the old one may still deliver frames to a node that is paused.

use super::world::{HostId, Life};
use base::numbers::ByNumber;
use base::{Channel, ConnId, RawFrame, Timestamp};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

/// A connection, with both of its ends.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(super) struct Wire(pub u64);

/// The end that connected, or the end that listened.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Side {
    Caller,
    Listener,
}

impl Side {
    pub fn other(self) -> Side {
        if self == Side::Caller { Side::Listener } else { Side::Caller }
    }
}

#[derive(Debug)]
pub(super) enum Packet {
    Frame(RawFrame),
    Fin,
}

#[derive(Debug)]
pub(super) struct End {
    pub host: HostId,
    pub life: Life,
    pub conn: ConnId,
    /// The end is neither closed nor crashed.
    pub open: bool,
    /// The node has asked to close the connection, and will only see `Closed`.
    pub closing: bool,
    /// Packets on their way to this end.
    pub coming: VecDeque<Packet>,
    pub last_due: Timestamp,
    /// The packets that were sent to this end: their bytes, their number, and how many were lost and sent again.
    pub bytes: u64,
    pub packets: u32,
    pub lost: u32,
}

impl End {
    pub fn new(host: HostId, life: Life, conn: ConnId) -> End {
        End {
            host,
            life,
            conn,
            open: true,
            closing: false,
            coming: VecDeque::new(),
            last_due: Timestamp(0),
            bytes: 0,
            packets: 0,
            lost: 0,
        }
    }
}

#[derive(Debug)]
pub(super) struct Connection {
    pub to: SocketAddr,
    pub channel: Channel,
    /// Addresses of the caller and the listener.
    pub ips: (IpAddr, IpAddr),
    pub caller: End,
    /// `None` until the call has arrived.
    pub listener: Option<End>,
    /// Packets that the caller sent before it was connected.
    pub early: Vec<Packet>,
    /// Nothing arrives any more, and nobody is told.
    pub is_stalled: bool,
}

impl Connection {
    pub fn end(&mut self, side: Side) -> Option<&mut End> {
        match side {
            Side::Caller => Some(&mut self.caller),
            Side::Listener => self.listener.as_mut(),
        }
    }

    /// Source and destination of a packet to this end.
    pub fn way_to(&self, side: Side) -> (IpAddr, IpAddr) {
        match side {
            Side::Listener => self.ips,
            Side::Caller => (self.ips.1, self.ips.0),
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Net {
    pub connections: ByNumber<Wire, Connection>,
    pub ends: ByNumber<(HostId, ConnId), (Wire, Side)>,
    pub listeners: BTreeMap<SocketAddr, (HostId, Life)>,
    /// Cut links by source and destination, with the generation of the cut.
    cuts: BTreeMap<(IpAddr, IpAddr), u64>,
    pub weather: BTreeMap<IpAddr, Weather>,
    /// The site of an address, and its distance from the others.
    pub sites: BTreeMap<IpAddr, (usize, Duration)>,
    /// The largest frame that passes, by source and destination.
    pub mtus: BTreeMap<(IpAddr, IpAddr), usize>,
    /// One packet in this many is lost, by source and destination.
    pub losses: BTreeMap<(IpAddr, IpAddr), u64>,
    /// For hosts with limited bandwidth: when the network card will have sent everything.
    pub card_free_at: BTreeMap<IpAddr, Timestamp>,
    pub generation: u64,
    pub next_wire: u64,
    pub next_port: u16,
}

fn pair(a: IpAddr, b: IpAddr) -> (IpAddr, IpAddr) {
    if a < b { (a, b) } else { (b, a) }
}

/// Network problems of a host.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Weather {
    /// One packet in this many is lost and retransmitted. 0: none.
    pub loses_one_in: u64,
    /// Additional delay of every packet.
    pub delay: Duration,
    /// Bandwidth of the host's network card, for both directions together. 0: no special limit.
    pub bytes_per_us: u64,
}

impl Net {
    pub fn new() -> Self {
        Net { next_port: 20_000, ..Net::default() }
    }

    /// Cuts the link in one direction; returns whether it was open.
    pub fn cut(&mut self, from: IpAddr, to: IpAddr) -> bool {
        self.generation += 1;
        let generation = self.generation;
        let before = self.cuts.len();
        self.cuts.entry((from, to)).or_insert(generation);
        self.cuts.len() != before
    }

    /// Restores the link in both directions; returns whether it was cut.
    pub fn heal(&mut self, a: IpAddr, b: IpAddr) -> bool {
        let forth = self.cuts.remove(&(a, b)).is_some();
        self.cuts.remove(&(b, a)).is_some() || forth
    }

    pub fn cut_pairs(&self) -> BTreeSet<(IpAddr, IpAddr)> {
        self.cuts.keys().map(|&(a, b)| pair(a, b)).collect()
    }

    pub fn is_cut(&self, from: IpAddr, to: IpAddr) -> bool {
        !self.cuts.is_empty() && self.cuts.contains_key(&(from, to))
    }

    pub fn is_cut_either_way(&self, (a, b): (IpAddr, IpAddr)) -> bool {
        self.is_cut(a, b) || self.is_cut(b, a)
    }

    /// Whether the link is still cut by this very cut.
    pub fn is_cut_by(&self, (a, b): (IpAddr, IpAddr), generation: u64) -> bool {
        [(a, b), (b, a)].iter().any(|way| self.cuts.get(way) == Some(&generation))
    }

    /// In order, like all that draws random numbers.
    pub fn wires_between(&self, a: IpAddr, b: IpAddr) -> BTreeSet<Wire> {
        let between = self.connections.iter().filter(|(_, c)| pair(c.ips.0, c.ips.1) == pair(a, b));
        between.map(|(wire, _)| *wire).collect()
    }

    pub fn wires_of(&self, host: HostId) -> BTreeSet<(Wire, Side)> {
        self.ends.iter().filter(|((at, _), _)| *at == host).map(|(_, &end)| end).collect()
    }

    /// Removes a connection if both of its ends are closed.
    pub fn sweep(&mut self, wire: Wire) {
        let Some(connection) = self.connections.get(&wire) else { return };
        if !connection.caller.open && connection.listener.as_ref().is_none_or(|l| !l.open) {
            self.connections.remove(&wire);
        }
    }
}
