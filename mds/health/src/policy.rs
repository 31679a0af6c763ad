//! Whether the chunk servers of a cluster can meet a replica policy, once all of them are up.

use crate::Facts;
use base::plural;
use std::collections::{HashMap, HashSet};
use wire::attribute::Policy;
use wire::coding::Encoding;
use wire::mds_api::{CsInfo, CsStatus, FailureDomain};

/// The attributes as `set-attr` takes them.
pub(crate) fn attributes(policy: &Policy) -> String {
    let tier = if policy.tier == 0 { String::new() } else { format!(" tier={}", policy.tier) };
    let most =
        if policy.per_domain == 0 { String::new() } else { format!(" per-domain={}", policy.per_domain) };
    format!("replicas={}:{} failure-domain={}{most}{tier}", policy.normal, policy.minimum, policy.domain)
}

/// Why the servers can't meet the policy, if they can't.
pub fn why_unmet(policy: &Policy, servers: &[CsInfo], facts: &Facts) -> Option<String> {
    let staying: Vec<&CsInfo> = servers.iter().filter(stays).collect();
    let of_tier: Vec<&CsInfo> = staying.iter().copied().filter(|cs| cs.tier == policy.tier).collect();
    let domains = |of: &[&CsInfo]| {
        of.iter().map(|cs| domain_of(cs, policy.domain, facts)).collect::<HashSet<String>>().len()
    };
    let places = |of: &[&CsInfo]| {
        let sizes = domain_sizes(of.iter().copied(), policy.domain, facts);
        sizes.into_iter().map(|size| policy.most_per_domain().min(size)).sum::<usize>()
    };
    let for_only = |of: &[&CsInfo]| match policy.most_per_domain() {
        1 => String::new(),
        _ => format!(", with places for {}", plural(places(of), "replica")),
    };
    let (normal, kind) = (usize::from(policy.normal), policy.domain.to_string());
    let has = match () {
        () if staying.len() < normal => format!("the cluster has {}", plural(staying.len(), "chunk server")),
        () if places(&staying) < normal => {
            format!(
                "the chunk servers are in {} ({kind}){}",
                plural(domains(&staying), "failure domain"),
                for_only(&staying)
            )
        }
        // Tier 0 is the default: without servers it stands for any.
        () if of_tier.is_empty() && policy.tier == 0 => return None,
        () if places(&of_tier) < normal => format!(
            "the chunk servers of tier {} are in {} ({kind}){}",
            policy.tier,
            plural(domains(&of_tier), "failure domain"),
            for_only(&of_tier)
        ),
        () => return None,
    };
    Some(format!("{}, but {has}", attributes(policy)))
}

/// What to do about an encoding whose fragments have too few places.
pub const FOR_MORE_PLACES: &str =
    "add chunk servers, or choose a narrower encoding, a smaller failure-domain or a larger per-domain";

fn stays(cs: &&CsInfo) -> bool {
    cs.status != CsStatus::Dropped && !cs.draining
}

/// How many of these servers each failure domain has, without those that leave.
pub fn domain_sizes<'a>(
    servers: impl IntoIterator<Item = &'a CsInfo>,
    domain: FailureDomain,
    facts: &Facts,
) -> Vec<usize> {
    let mut sizes = HashMap::<String, usize>::new();
    servers
        .into_iter()
        .filter(stays)
        .for_each(|cs| *sizes.entry(domain_of(cs, domain, facts)).or_default() += 1);
    sizes.into_values().collect()
}

/// Why the servers can't take the fragments of a base, if they can't.
pub fn why_uncodable(
    encoding: Encoding,
    policy: &Policy,
    servers: &[CsInfo],
    facts: &Facts,
) -> Option<String> {
    let domain = policy.domain;
    let most = policy.for_fragments(encoding.parity).most_per_domain();
    let needed = encoding.fragments();
    let found: usize = domain_sizes(servers, domain, facts).into_iter().map(|size| most.min(size)).sum();
    (found < needed).then(|| match most {
        1 => format!("encoding={encoding} needs {needed} failure domains ({domain}), and the cluster has {found}"),
        _ => format!(
            "encoding={encoding} needs {needed} chunk servers, at most {most} in a failure domain ({domain}), and the \
             cluster has {found}"
        ),
    })
}

/// Why parity can't be on this tier, if it can't.
pub fn why_no_parity_tier(tier: u8, servers: &[CsInfo]) -> Option<String> {
    let is_empty = servers.iter().filter(stays).all(|cs| cs.tier != tier);
    is_empty
        .then(|| format!("parity-tier={tier} has no chunk server, so parity stays on the tier of the data"))
}

/// The refusal of `encoding=auto`.
pub fn why_no_auto(domain: FailureDomain) -> String {
    format!(
        "no encoding survives the loss of a failure domain ({domain}) and a disk. That takes four domains, or three with \
         two chunk servers each and per-domain=2: add chunk servers, or name an encoding"
    )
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
