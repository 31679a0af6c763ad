//! Whether the chunk servers of a cluster can meet a replica policy, once all of them are up.

use crate::Facts;
use base::plural;
use std::collections::HashSet;
use wire::coding::Encoding;
use wire::mds_api::{CsInfo, CsStatus, FailureDomain, ReplicaPolicy};

/// The attributes as `set-attr` takes them.
pub(crate) fn attributes(policy: &ReplicaPolicy) -> String {
    let tier = if policy.tier == 0 { String::new() } else { format!(" tier={}", policy.tier) };
    format!("replicas={}:{} failure-domain={}{tier}", policy.normal, policy.minimum, policy.domain)
}

/// Why the servers can't meet the policy, if they can't.
pub fn why_unmet(policy: &ReplicaPolicy, servers: &[CsInfo], facts: &Facts) -> Option<String> {
    let staying: Vec<&CsInfo> =
        servers.iter().filter(|cs| cs.status != CsStatus::Dropped && !cs.draining).collect();
    let of_tier: Vec<&CsInfo> = staying.iter().copied().filter(|cs| cs.tier == policy.tier).collect();
    let domains = |of: &[&CsInfo]| {
        of.iter().map(|cs| domain_of(cs, policy.domain, facts)).collect::<HashSet<String>>().len()
    };
    let (normal, kind) = (usize::from(policy.normal), policy.domain.to_string());
    let has = match () {
        () if staying.len() < normal => format!("the cluster has {}", plural(staying.len(), "chunk server")),
        () if domains(&staying) < normal => {
            format!("the chunk servers are in {} ({kind})", plural(domains(&staying), "failure domain"))
        }
        // Tier 0 is the default: without servers it stands for any.
        () if of_tier.is_empty() && policy.tier == 0 => return None,
        () if domains(&of_tier) < normal => format!(
            "the chunk servers of tier {} are in {} ({kind})",
            policy.tier,
            plural(domains(&of_tier), "failure domain")
        ),
        () => return None,
    };
    Some(format!("{}, but {has}", attributes(policy)))
}

/// Why the servers can't keep each fragment in a failure domain of its own, if they can't.
pub fn why_uncodable(
    encoding: Encoding,
    domain: FailureDomain,
    servers: &[CsInfo],
    facts: &Facts,
) -> Option<String> {
    let staying = servers.iter().filter(|cs| cs.status != CsStatus::Dropped && !cs.draining);
    let domains = staying.map(|cs| domain_of(cs, domain, facts)).collect::<HashSet<String>>().len();
    (domains < encoding.fragments()).then(|| {
        format!(
            "encoding={encoding} needs {} failure domains ({domain}), and the cluster has {domains}",
            encoding.fragments()
        )
    })
}

/// Servers without a location count as standing together. Without their identities, hosts count as different unless both
/// name and address are the same.
pub(crate) fn domain_of(cs: &CsInfo, domain: FailureDomain, facts: &Facts) -> String {
    let names = match (domain, facts.placed(cs.cs)) {
        (FailureDomain::Disk, _) => return cs.cs.to_string(),
        (FailureDomain::Host, Some(placed)) => return u128::from_le_bytes(placed.host_id).to_string(),
        (FailureDomain::Host, None) => {
            return format!("{} {:?}", cs.host, cs.shard_addrs.first().map(|addr| addr.ip()));
        }
        (FailureDomain::Rack, _) => 3,
        (FailureDomain::Row, _) => 2,
        (FailureDomain::Room, _) => 1,
    };
    cs.location.split('.').take(names).collect::<Vec<_>>().join(".")
}
