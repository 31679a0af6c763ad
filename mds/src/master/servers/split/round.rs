//! One round of probes across two sites: a few servers of each ping those of the other, and one of their own.

use crate::master::servers::Servers;
use crate::master::servers::registry::CsRegistry;
use crate::server::Context;
use crate::state::{Site, TwoSites};
use shards::mutant::{Mutant, on};
use shards::{ConnId, Timestamp};
use wire::cs_api::CsCommand;
use wire::progress::{PathState, Probe, ProbeReport};
use wire::{CsId, ShardIndex};

const SERVERS_PER_SITE: usize = 3;
/// In silence timeouts. A path that loses only the largest ping needs the longest.
const ENDS_WITHIN: u32 = 4;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Finding {
    /// At least one path between the sites works.
    Connected,
    /// None does, as both sites say. `is_broken`: the hosts of that site do not reach each other either.
    Split {
        is_broken: [bool; 2],
    },
    /// None does, as one site says. The other may be dead.
    OneSided,
    Unclear,
}

struct Prober {
    cs: CsId,
    conn: ConnId,
    site: Site,
    /// So many of its paths lead to the other site. One more leads to another host of its own, if there is one.
    across: usize,
    paths: Option<Vec<PathState>>,
}

pub(super) struct Round {
    id: u64,
    pub began: Timestamp,
    probers: Vec<Prober>,
}

fn host_of(cs: CsId, servers: Servers<'_>) -> Option<[u8; 16]> {
    servers.state.cluster().cs(cs).map(|record| record.host_id)
}

/// Servers that the master hears, on as many hosts as possible; they take turns. If it hears none, any will do as targets.
fn choose(site: Site, turn: u64, sites: &TwoSites, servers: Servers<'_>) -> Vec<CsId> {
    let mut all = Vec::from_iter(sites.servers(site).filter(|cs| servers.fitness(*cs).answers_master()));
    if all.is_empty() {
        all.extend(sites.servers(site));
    }
    all.retain(|cs| servers.registry.shard_addr(*cs, ShardIndex(0)).is_some());
    let first = turn as usize % all.len().max(1);
    all.rotate_left(first);
    let mut chosen: Vec<CsId> = Vec::new();
    for needs_new_host in [true, false] {
        for &cs in &all {
            let is_like = |other: &CsId| {
                *other == cs || needs_new_host && host_of(*other, servers) == host_of(cs, servers)
            };
            if chosen.len() < SERVERS_PER_SITE && !chosen.iter().any(is_like) {
                chosen.push(cs);
            }
        }
    }
    chosen
}

impl Round {
    pub fn begin(sites: &TwoSites, registry: &CsRegistry, cx: &mut Context<'_>) -> Round {
        let id = cx.io.random();
        let servers = registry.servers(cx);
        let chosen = Site::BOTH.map(|site| choose(site, id, sites, servers));
        let mut probers = Vec::new();
        for site in Site::BOTH {
            let own = &chosen[site.index()];
            let others = &chosen[site.other().index()];
            for &cs in own.iter().filter(|cs| servers.fitness(**cs).answers_master()) {
                let Some(conn) = registry.shard_conn(cs, ShardIndex(0)) else { continue };
                let neighbour = own.iter().find(|other| host_of(**other, servers) != host_of(cs, servers));
                let targets =
                    others.iter().chain(neighbour).filter_map(|cs| registry.shard_addr(*cs, ShardIndex(0)));
                let probe = Probe { id, targets: targets.collect(), writes: false };
                cx.command_cs(conn, &CsCommand::Probe(Box::new(probe)));
                probers.push(Prober { cs, conn, site, across: others.len(), paths: None });
            }
        }
        Round { id, began: servers.now, probers }
    }

    pub fn answered(&mut self, conn: ConnId, report: &ProbeReport) {
        if let Some(prober) =
            self.probers.iter_mut().find(|prober| prober.conn == conn && report.id == self.id)
        {
            prober.paths = Some(report.paths.clone());
        }
    }

    /// `None` while answers are awaited that could change it.
    pub fn finding(&self, servers: Servers<'_>) -> Option<Finding> {
        let finding = judge(&self.probers);
        let is_awaited =
            |prober: &Prober| prober.paths.is_none() && servers.fitness(prober.cs).answers_master();
        let is_over = servers.now.since(self.began) >= servers.registry.silence_timeout * ENDS_WITHIN;
        let is_certain = finding == Finding::Connected && !on(Mutant::OneLinkSplits);
        (is_certain || is_over || !self.probers.iter().any(is_awaited)).then_some(finding)
    }
}

fn judge(probers: &[Prober]) -> Finding {
    let paths = |site: Site, is_across: bool| -> Vec<PathState> {
        let answers = probers.iter().filter(|prober| prober.site == site);
        let parts = answers.filter_map(|prober| prober.paths.as_ref()?.split_at_checked(prober.across));
        parts.flat_map(|(across, own)| if is_across { across } else { own }).copied().collect()
    };
    let fails = |path: &PathState| matches!(path, PathState::Unreachable | PathState::Loses { .. });
    let all_fail = |paths: &[PathState]| !paths.is_empty() && paths.iter().all(fails);
    let across = Site::BOTH.map(|site| paths(site, true));
    if on(Mutant::OneLinkSplits) && across.iter().flatten().any(fails) {
        return Finding::Split { is_broken: [false; 2] };
    }
    if across.iter().flatten().any(|path| matches!(path, PathState::Works { .. })) {
        return Finding::Connected;
    }
    match across.map(|paths| all_fail(&paths)) {
        [true, true] => Finding::Split { is_broken: Site::BOTH.map(|site| all_fail(&paths(site, false))) },
        [false, false] => Finding::Unclear,
        _ => Finding::OneSided,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use PathState::{Unknown, Unreachable};

    #[test]
    fn only_the_word_of_both_sites_on_all_paths_proves_a_split() {
        const WORKS: PathState = PathState::Works { round_trip_us: 5000 };
        let of = |first: &[PathState], second: &[PathState]| {
            let prober = |site, paths: &[PathState]| Prober {
                cs: CsId(1),
                conn: ConnId(1),
                site,
                across: 2,
                paths: Some(paths.into()),
            };
            judge(&[prober(Site::First, first), prober(Site::Second, second)])
        };
        let cut = [Unreachable, Unreachable, WORKS];
        assert_eq!(of(&cut, &cut), Finding::Split { is_broken: [false, false] });
        assert_eq!(of(&cut, &[Unreachable; 3]), Finding::Split { is_broken: [false, true] });
        assert_eq!(of(&cut, &[Unreachable, WORKS, WORKS]), Finding::Connected);
        assert_eq!(of(&cut, &[Unknown; 3]), Finding::OneSided, "a paused server");
        assert_eq!(of(&[Unreachable], &[]), Finding::Unclear, "malformed reports");
    }
}
