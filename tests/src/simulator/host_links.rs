//! Links between whole hosts are cut, in one direction or in both. Each of five hosts has a chunk server, three have a
//! metadata server, and one has the guest. No request waits long, the master stays, no replica moves, nobody is called down,
//! and `health` names a link to the master for as long as it is broken.

use super::plan::{DiskKind, Place};
use super::timed_guest::{Guest, MAX_WAIT, SECOND};
use mds::MdsNode;
use shards::sim::CrashKind;
use std::collections::BTreeSet;
use std::net::IpAddr;
use wire::CsId;
use wire::mds_api::{HealthCondition, MdsReply, MdsRequest, Overview};

const MDS: usize = 3;

struct Hosts {
    guest: Guest,
    /// The host of the master, and that of the guest.
    master: usize,
    home: usize,
}

impl Hosts {
    fn new(seed: u64) -> Result<Hosts, String> {
        let guest = Guest::with_servers(seed, DiskKind::Ssd, 5..6)?;
        let cluster = &guest.cluster;
        let leads =
            |n: &usize| cluster.world.node::<MdsNode>(cluster.mds[*n]).is_some_and(MdsNode::is_master);
        let master = (0..MDS).find(leads).ok_or("there is no master")?;
        Ok(Hosts { guest, master, home: 0 })
    }

    fn followers(&self) -> [usize; 2] {
        [1, 2].map(|n| (self.master + n) % MDS)
    }

    fn put_guest_on(&mut self, host: usize) -> Result<(), String> {
        self.home = host;
        self.guest.moves_to(IpAddr::from([10, 0, 9, host as u8 + 1]))
    }

    fn addresses(&self, host: usize) -> Vec<IpAddr> {
        let cluster = &self.guest.cluster;
        let mds = (host < MDS).then(|| cluster.ip(Place::Mds(host)));
        let guest = (host == self.home).then(|| cluster.world.ip_of(cluster.clients[0]));
        [cluster.ip(Place::Cs(host))].into_iter().chain(mds).chain(guest).collect()
    }

    /// The seed chooses the directions.
    fn cut(&mut self, one: usize, other: usize, seed: u64) {
        let directions = [0..1, 1..2, 0..2][seed as usize % 3].clone();
        for &(from, to) in &[(one, other), (other, one)][directions] {
            for from in self.addresses(from) {
                for to in self.addresses(to) {
                    self.guest.cluster.world.cut_one_way(from, to);
                }
            }
        }
    }

    fn holders(&mut self) -> Result<Vec<BTreeSet<CsId>>, String> {
        Ok(self.guest.maps()?.iter().map(|map| map.grant.replicas.iter().map(|r| r.cs).collect()).collect())
    }

    fn elections(&mut self) -> Result<usize, String> {
        Ok(self.guest.cluster.events()?.iter().filter(|event| event.ends_with("became master")).count())
    }

    /// Returns what `health` says of links to the master.
    fn nobody_is_down(&mut self) -> Result<Option<HealthCondition>, String> {
        let MdsReply::Overview(overview) = self.guest.cluster.ask(MdsRequest::Overview)? else {
            return Err("no overview".into());
        };
        let Overview { health, outage, .. } = *overview;
        match outage {
            Some(outage) => Err(format!("all hosts run, and health says: {}", outage.summary)),
            None => Ok(health.conditions.into_iter().find(|raised| raised.code == "MASTER_PATH_BROKEN")),
        }
    }

    /// With `restarts`, the guest and the chunk server of its host begin anew behind the cut.
    fn survive(mut self, links: &[(usize, usize)], restarts: bool, seed: u64) -> Result<(), String> {
        let (holders, elections) = (self.holders()?, self.elections()?);
        // A request can meet one link after the other.
        self.guest.max_wait = MAX_WAIT * links.len().min(2) as u32;
        self.guest.max_later_wait = self.guest.max_wait;
        links.iter().for_each(|&(one, other)| self.cut(one, other, seed));
        if restarts {
            self.guest.cluster.crash(Place::Cs(self.home), CrashKind::Process);
            self.guest.cluster.start(Place::Cs(self.home));
            self.guest.works_for(MAX_WAIT)?;
            self.guest.restarts()?;
        }
        // Longer than a session lasts without the master.
        self.guest.works_for(if restarts { MAX_WAIT } else { 15 * SECOND })?;
        let cause = self.nobody_is_down()?.map(|raised| raised.cause).unwrap_or_default();
        for host in 0..self.guest.cluster.cs.len() {
            if cause.contains(&format!("host{} (", host + 1)) != links.contains(&(self.master, host)) {
                return Err(format!("the links {links:?} are cut, and health says '{cause}'"));
            }
        }
        self.guest.cluster.world.heal_all();
        self.guest.works_for(8 * SECOND)?;
        if let Some(raised) = self.nobody_is_down()? {
            return Err(format!("all links work, and health says '{}'", raised.cause));
        }
        self.guest.recovers()?;
        for (before, after) in holders.iter().zip(self.holders()?) {
            let holds = |host: usize| before.contains(&self.guest.cluster.cs[host].id);
            // With two links cut among its replicas, a chunk may need another one for its minimum.
            if *before != after
                && links.iter().filter(|(one, other)| holds(*one) && holds(*other)).count() < 2
            {
                return Err(format!("a chunk has moved from {before:?} to {after:?}"));
            }
        }
        if self.elections()? == elections { Ok(()) } else { Err("the master was deposed".into()) }
    }
}

pub fn host_is_cut_from_master(seed: u64) -> Result<(), String> {
    let mut hosts = Hosts::new(seed)?;
    let (master, [follower, other_follower]) = (hosts.master, hosts.followers());
    let (home, links) = match seed % 4 {
        1 => (follower, vec![(master, follower)]),
        2 => (3, vec![(master, 3)]),
        3 => (master, vec![(master, follower)]),
        // No server could lead that all hosts reach.
        _ => (3, vec![(master, 3), (follower, 3), (other_follower, 4)]),
    };
    hosts.put_guest_on(home)?;
    hosts.survive(&links, matches!(seed % 12, 5 | 6), seed)
}

pub fn hosts_are_cut_from_each_other(seed: u64) -> Result<(), String> {
    let mut hosts = Hosts::new(seed)?;
    let [follower, other_follower] = hosts.followers();
    let link = [(follower, other_follower), (follower, 3), (3, follower), (3, 4)][seed as usize % 4];
    hosts.put_guest_on(link.0)?;
    hosts.survive(&[link], false, seed)
}

/// The host's chunk server has no session, but it is not called down until it is.
pub fn host_reaches_no_mds(seed: u64) -> Result<(), String> {
    let mut hosts = Hosts::new(seed)?;
    let stranded = Place::Cs(3);
    for mds in (0..MDS).map(Place::Mds) {
        let cluster = &mut hosts.guest.cluster;
        cluster.world.cut(cluster.ip(stranded), cluster.ip(mds));
    }
    hosts.guest.cluster.run_for(12 * SECOND)?;
    let cause = hosts.nobody_is_down()?.map(|raised| raised.cause).unwrap_or_default();
    if !cause.contains("relays for host4:") {
        return Err(format!("host4 reaches no metadata server, and health says '{cause}'"));
    }
    hosts.guest.cluster.crash(stranded, CrashKind::Power);
    hosts.guest.cluster.run_for(8 * SECOND)?;
    match hosts.nobody_is_down() {
        Err(why) if why.contains("host4 is down") => Ok(()),
        other => Err(format!("host4 has lost its power: {other:?}")),
    }
}
