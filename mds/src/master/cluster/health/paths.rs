//! Broken network paths: servers and clients report whom they fail to reach. A report counts only if the master itself
//! hears both ends, as a server that is down is unreachable for all.

use crate::master::servers::Servers;
use crate::server::Context;
use health::BadLink;
use shards::Timestamp;
use std::collections::BTreeMap;
use std::time::Duration;
use wire::{ClientId, CsId, MdsId};

/// A path counts as broken once failures have gone on for this long: a connection that was reset is back sooner.
const BROKEN_AFTER: Duration = Duration::from_secs(3);
/// Clients repeat their reports every five seconds, and metadata servers theirs every second.
const CLIENT_REPORT_LASTS: Duration = Duration::from_secs(15);
const MDS_REPORT_LASTS: Duration = Duration::from_secs(3);

/// The first and the last report of a fault.
#[derive(Clone, Copy)]
struct Seen {
    first: Timestamp,
    last: Timestamp,
}

impl Seen {
    fn at(now: Timestamp) -> Seen {
        Seen { first: now, last: now }
    }

    fn is_lasting(&self) -> bool {
        self.last.since(self.first) >= BROKEN_AFTER
    }
}

#[derive(Default)]
pub struct Paths {
    of_mds: BTreeMap<(MdsId, MdsId), Seen>,
    of_clients: BTreeMap<ClientId, (Timestamp, Vec<CsId>)>,
}

impl Paths {
    /// The whole list of metadata servers to which one of them has no connection.
    pub fn mds_report(&mut self, from: MdsId, mut to: Vec<MdsId>, cx: &Context<'_>) {
        let now = cx.now();
        // The time for which a server was down must not count against its paths when it returns.
        to.retain(|mds| cx.hears(*mds));
        self.of_mds.retain(|(of, other), _| *of != from || to.contains(other));
        for to in to {
            self.of_mds.entry((from, to)).or_insert(Seen::at(now)).last = now;
        }
    }

    /// The whole list of chunk servers that a client fails to reach.
    pub fn client_report(&mut self, client: ClientId, mut to: Vec<CsId>, servers: Servers<'_>) {
        to.retain(|cs| servers.registry.away(*cs, servers.now).is_none());
        match to.is_empty() || !servers.state.leases().session_exists(client) {
            true => self.of_clients.remove(&client),
            false => self.of_clients.insert(client, (servers.now, to)),
        };
    }

    pub(super) fn expire(&mut self, now: Timestamp) {
        self.of_mds.retain(|_, seen| now.since(seen.last) < MDS_REPORT_LASTS);
        self.of_clients.retain(|_, (at, _)| now.since(*at) < CLIENT_REPORT_LASTS);
    }

    pub fn between_cs(&self, servers: Servers<'_>) -> Vec<BadLink> {
        let is_up = |cs: CsId| servers.fitness(cs).answers_master();
        servers.registry.links.lasting().filter(|link| is_up(link.from) && is_up(link.to)).collect()
    }

    pub fn between_mds(&self, cx: &Context<'_>) -> Vec<(MdsId, MdsId)> {
        let broken = self
            .of_mds
            .iter()
            .filter(|((from, to), seen)| seen.is_lasting() && cx.hears(*from) && cx.hears(*to));
        broken.map(|(path, _)| *path).collect()
    }

    pub fn of_clients(&self, servers: Servers<'_>) -> Vec<(ClientId, CsId)> {
        let mut broken = Vec::new();
        for (client, (_, to)) in
            self.of_clients.iter().filter(|(c, _)| servers.state.leases().session_exists(**c))
        {
            broken.extend(
                to.iter().filter(|cs| servers.fitness(**cs).answers_master()).map(|cs| (*client, *cs)),
            );
        }
        broken
    }
}
