//! Counts replicas by their failure domains (docs/internals/placement.md, "The minimum in failure domains").
//!
//! The *spread* of some servers is the number of their failure domains.

use crate::state::answer::ChunkView;
use crate::state::cluster::Cluster;
use crate::state::config;
use shards::mutant::{Mutant, on};
use wire::CsId;
use wire::attribute::Policy;
use wire::mds_api::FailureDomain;

/// What the servers of a failure domain have in common. Those without a location count as standing together.
pub fn domain_of<'a>(
    cs: CsId,
    host_id: &'a [u8; 16],
    location: &'a str,
    domain: FailureDomain,
) -> (CsId, &'a [u8]) {
    let up_to = |names: usize| {
        let end = location.match_indices('.').nth(names - 1).map_or(location.len(), |(at, _)| at);
        (CsId(0), &location.as_bytes()[..end])
    };
    match domain {
        FailureDomain::Disk => (cs, &[]),
        FailureDomain::Host => (CsId(0), host_id),
        FailureDomain::Rack => up_to(3),
        FailureDomain::Row => up_to(2),
        FailureDomain::Room => up_to(1),
    }
}

/// Reads no further than to a spread of `most`. A server that `what-if` has made up is a domain of its own.
fn spread_up_to(most: u8, cluster: &Cluster, policy: &Policy, servers: impl Iterator<Item = CsId>) -> usize {
    let mut counted = Vec::new();
    for cs in servers {
        if counted.len() == usize::from(most) {
            break;
        }
        let domain = match cluster.cs(cs) {
            Some(record) => domain_of(cs, &record.host_id, &record.location, policy.domain),
            None => (cs, &[][..]),
        };
        if !counted.contains(&domain) {
            counted.push(domain);
        }
    }
    counted.len()
}

/// The spread of these servers, as far as the minimum asks for it.
pub fn spread(cluster: &Cluster, policy: &Policy, servers: &[CsId]) -> usize {
    spread_up_to(policy.minimum, cluster, policy, servers.iter().copied())
}

/// Whether replicas on these servers take a chunk into a further failure domain that its minimum asks for.
pub fn gains_spread(cluster: &Cluster, view: &ChunkView, added: &[CsId]) -> bool {
    let with = |added: &[CsId]| {
        spread_up_to(view.policy.minimum, cluster, &view.policy, view.in_sync().chain(added.iter().copied()))
    };
    with(added) > with(&[])
}

/// The spread that a write needs: the minimum, or what the cluster has. A cluster with too few failure domains for the
/// normal number of replicas is meant to share them, so it also goes on while one domain has no server that `is_up`.
pub fn required_spread(cluster: &Cluster, policy: &Policy, is_up: &dyn Fn(CsId) -> bool) -> usize {
    let staying = || cluster.staying_cs().map(|(cs, _)| cs);
    let all = spread_up_to(policy.normal, cluster, policy, staying());
    if all == usize::from(policy.normal) {
        return policy.minimum.into();
    }
    let up = spread_up_to(policy.minimum, cluster, policy, staying().filter(|cs| is_up(*cs)));
    up.max(all.saturating_sub(1)).min(policy.minimum.into())
}

/// Whether the minimum counts failure domains, and not only replicas.
fn counts_domains(cluster: &Cluster) -> bool {
    cluster.rules().counts_domains() && cluster.config_number(config::STRICT_DOMAINS) == 1
}

/// Whether these servers share failure domains, and are in too few of them for a new chunk.
pub fn lack_domains(
    cluster: &Cluster,
    policy: &Policy,
    servers: &[CsId],
    is_up: &dyn Fn(CsId) -> bool,
) -> bool {
    let spread = spread(cluster, policy, servers);
    spread < servers.len().min(policy.minimum.into())
        && counts_domains(cluster)
        && spread < required_spread(cluster, policy, is_up)
        && !on(Mutant::MinimumCountsReplicas)
}

/// The same for the in-sync replicas of a chunk that exists. Under `per-domain`, a cluster with too few domains does not
/// have to know first that one is down: the site that wins a split goes on at once.
pub fn set_lacks_domains(
    cluster: &Cluster,
    policy: &Policy,
    in_sync: &[CsId],
    is_up: &dyn Fn(CsId) -> bool,
) -> bool {
    lack_domains(cluster, policy, in_sync, &|cs| !policy.is_capped() && is_up(cs))
}
