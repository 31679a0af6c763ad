//! Checks that a chunk survives as many failures as each of its files asks for.
//!
//! It compares the servers that hold the chunk with the attributes of each file. It does not use the chunk's own policy
//! or encoding, so it also finds a chunk for which those are wrong.

use crate::master::chunks::placement::{CsView, domain_of};
use crate::state::queries::{BasePolicies, BasePolicy};
use crate::state::{ChunkView, Stage, State, queries};
use std::collections::BTreeMap;
use wire::attribute::Policy;
use wire::mds_api::FailureDomain;
use wire::{ChunkId, CsId, FileId};

/// A file that asks for more than its chunk survives.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Shortfall {
    pub file: FileId,
    pub domain: FailureDomain,
    pub wanted: u8,
    pub survived: u8,
}

pub struct ProtectionCheck<'a> {
    state: &'a State,
    servers: &'a BTreeMap<CsId, CsView>,
    base_policies: BasePolicies<'a>,
}

impl<'a> ProtectionCheck<'a> {
    pub fn new(state: &'a State, servers: &'a BTreeMap<CsId, CsView>) -> ProtectionCheck<'a> {
        ProtectionCheck { state, servers, base_policies: BasePolicies::new(state) }
    }

    /// Some files of a chunk, among which each policy and least parity occurs.
    fn asked_of(&mut self, chunk: ChunkId, has_base: bool) -> Vec<(FileId, Policy, u8)> {
        let state = self.state;
        let sample = state.chunks().sample_of_files(chunk);
        if !has_base {
            let policy_of = |file| queries::placement_policy(state.namespace(), state.snapshots(), file);
            return sample.map(|file| (file, policy_of(file), 0)).collect();
        }
        let base_policies =
            self.base_policies.of_chunk(chunk).unwrap_or_else(|| self.base_policies.of_files(sample));
        base_policies
            .into_iter()
            .map(|(file, BasePolicy { policy, min_parity, .. })| (file, policy, min_parity))
            .collect()
    }

    /// For a chunk that has all its replicas and fragments.
    pub fn shortfall(&mut self, view: &ChunkView) -> Option<Shortfall> {
        let (state, servers) = (self.state, self.servers);
        let link = state.chunks().coded().base_link(view.chunk).filter(|link| link.stage != Stage::Sealing);
        let base = link.and_then(|link| state.chunks().coded().base(link.base));
        if !view.is_shared && base.is_none() {
            return None;
        }
        let mut checked: Vec<(Policy, u8)> = Vec::new();
        for (file, policy, min_parity) in self.asked_of(view.chunk, base.is_some()) {
            if checked.contains(&(policy, min_parity)) {
                continue;
            }
            checked.push((policy, min_parity));
            let domain = policy.domain;
            let spare_domains = policy.domains_for(policy.normal.into()).saturating_sub(1) as u8;
            let of_replicas = (domain, spare_domains, survived(view.in_sync(), 1, domain, servers));
            let of_base = base.into_iter().flat_map(|base| {
                let holders = base.fragments.iter().map(|fragment| fragment.cs);
                let domains = survived(holders, base.encoding().data.into(), domain, servers);
                [
                    (domain, policy.domains_survived(min_parity), domains),
                    (FailureDomain::Disk, min_parity, base.parity),
                ]
            });
            let mut all = of_base.chain([of_replicas]);
            if let Some((domain, wanted, survived)) = all.find(|(_, wanted, survived)| survived < wanted) {
                return Some(Shortfall { file, domain, wanted, survived });
            }
        }
        None
    }
}

/// How many failure domains may be lost, whichever they are, so that `needed` of the holders remain.
fn survived(
    holders: impl Iterator<Item = CsId>,
    needed: usize,
    domain: FailureDomain,
    servers: &BTreeMap<CsId, CsView>,
) -> u8 {
    let mut domains: Vec<_> = holders.filter_map(|cs| Some(domain_of(servers.get(&cs)?, domain))).collect();
    domains.sort_unstable();
    let mut sizes: Vec<usize> = domains.chunk_by(|a, b| a == b).map(<[_]>::len).collect();
    sizes.sort_unstable();
    let mut left = domains.len();
    let is_survived = |size: &&usize| {
        left -= **size;
        left >= needed
    };
    sizes.iter().rev().take_while(is_survived).count() as u8
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_largest_domains_fail_first() {
        for (hosts, needed, expected) in [
            (&[1, 2, 3][..], 1, 2),
            (&[1, 1, 2], 1, 1),
            (&[1, 2, 3], 2, 1),
            (&[1, 2, 3, 4, 5, 6], 4, 2),
            (&[1, 2, 3, 4, 5, 5], 4, 1),
            (&[1, 1, 1, 2, 3, 4], 4, 0),
        ] {
            let view =
                |(cs, host): (u32, &u8)| CsView { cs: CsId(cs), host_id: [*host; 16], ..CsView::default() };
            let servers: BTreeMap<_, _> = (1..).zip(hosts).map(view).map(|view| (view.cs, view)).collect();
            let found = survived(servers.keys().copied(), needed, FailureDomain::Host, &servers);
            assert_eq!(found, expected, "{hosts:?}");
        }
    }
}
