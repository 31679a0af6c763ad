//! Faults of the network between hosts that run, and the words for them.

use crate::Facts;
use crate::policy::domain_of;
use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;
use wire::CsId;
use wire::mds_api::{ClusterStat, FailureDomain};

/// What the probes of one chunk server find on its way to another one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LinkFault {
    Cut,
    /// Some connections work and others do not, as when one cable of a bond is dead.
    SomeConnections,
    LargePackets,
    Slow {
        round_trip_us: u32,
    },
}

impl LinkFault {
    pub(crate) fn describe(self, from: &str, to: &str) -> String {
        match self {
            LinkFault::Cut => format!("{from} can't reach {to}"),
            LinkFault::SomeConnections => format!("only some connections from {from} to {to} work (a bond?)"),
            LinkFault::LargePackets => format!("large packets from {from} to {to} are lost (MTU)"),
            LinkFault::Slow { round_trip_us } => {
                format!("a ping from {from} to {to} takes {} ms", round_trip_us / 1000)
            }
        }
    }
}

/// The link between the hosts of two chunk servers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct BadLink {
    pub from: CsId,
    pub to: CsId,
    pub fault: LinkFault,
}

/// The words that name two rooms if all bad links lie between them, as their common link is then the likely cause.
pub(crate) fn common_rooms(stat: &ClusterStat, facts: &Facts) -> String {
    if facts.cs_paths.is_empty() {
        return String::new();
    }
    let placed = stat.cs.iter().filter(|cs| !cs.location.is_empty());
    let rooms: HashMap<CsId, String> =
        placed.map(|cs| (cs.cs, domain_of(cs, FailureDomain::Room, facts))).collect();
    let ends = |link: &BadLink| {
        let mut ends = [link.from, link.to].map(|cs| rooms.get(&cs));
        ends.sort_unstable();
        ends
    };
    match Vec::from_iter(BTreeSet::from_iter(facts.cs_paths.iter().map(ends)))[..] {
        [[Some(one), Some(other)]] if one != other => format!("between the rooms {one} and {other}: "),
        _ => String::new(),
    }
}

/// Where packets are lost: at the port with this address, or on its link to `other`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PacketLoss {
    pub at: IpAddr,
    pub other: Option<IpAddr>,
    pub per_mille: u64,
}

impl PacketLoss {
    pub(crate) fn describe(self, host: impl Fn(IpAddr) -> String) -> String {
        let place = match self.other {
            Some(other) => format!("the link between {} and {}", host(self.at), host(other)),
            None => format!("the network port of {}", host(self.at)),
        };
        format!("{place} loses {}.{} % of its packets", self.per_mille / 10, self.per_mille % 10)
    }
}
