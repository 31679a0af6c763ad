//! What `set-attr` and `what-if` find out about an encoding from the cluster's `stat`.

use super::properties;
use crate::Outcome;
use admin::mds_link::MdsLink;
use shards::plural_as;
use wire::FileId;
use wire::ask;
use wire::attribute::Policy;
use wire::coding::Encoding;
use wire::mds_api::{CsInfo, CsStatus, FailureDomain};
use wire::property::ENCODING;

/// With so many failure domains, one fragment in each is cheap enough.
const ENOUGH_DOMAINS: usize = 6;

/// What `encoding=auto` means on these servers: an encoding, and the `per-domain` that it needs. A maximum that is set stays.
pub(super) fn choose(policy: &Policy, servers: &[CsInfo]) -> Outcome<(Encoding, u8)> {
    let is_on_tier = |cs: &CsInfo| cs.tier == policy.tier && cs.status != CsStatus::Dropped && !cs.draining;
    let has_tier = servers.iter().any(is_on_tier);
    let counted = servers.iter().filter(|cs| is_on_tier(cs) || !has_tier);
    let sizes = health::domain_sizes(counted, policy.domain, &health::Facts::default());
    let may_stack =
        policy.per_domain == 0 && policy.domain != FailureDomain::Disk && sizes.len() < ENOUGH_DOMAINS;
    let as_set =
        Encoding::cheapest(&sizes, policy.most_per_domain()).map(|encoding| (encoding, policy.per_domain));
    let stacked = Encoding::cheapest(&sizes, 2).filter(|_| may_stack).map(|encoding| (encoding, 2));
    let cheapest = as_set.into_iter().chain(stacked).min_by(|a, b| a.0.compare_cost(&b.0));
    cheapest.ok_or_else(|| health::why_no_auto(policy.domain))
}

pub(super) fn encoding_of(link: &mut MdsLink, file: FileId) -> Outcome<Option<Encoding>> {
    let found = properties::of(link, file)?.into_iter().find(|property| property.name == ENCODING);
    Ok(found.and_then(|property| Encoding::parse(&property.value).ok()))
}

/// Refuses what the master would refuse, as far as that can be told before any attribute is set. An encoding that the file
/// has already is no reason to refuse other attributes: it gets a warning.
pub(super) fn check_encoding(
    link: &mut MdsLink,
    encoding: Encoding,
    (policy, chunk_bytes): (Policy, u32),
    is_new: bool,
) -> Outcome {
    let most = wire::coding::MAX_CODED_CHUNK_BYTES;
    let why = match link.ask(ask::GetClusterStat) {
        _ if chunk_bytes > most => {
            Some(format!("encoding={encoding} needs a chunk-size of at most {}M", most >> 20))
        }
        Ok(stat) => health::why_uncodable(encoding, &policy, &stat.cs, &health::Facts::default())
            .map(|why| format!("{why}: {}", health::FOR_MORE_PLACES)),
        Err(_) => None, // A client's node may not ask.
    };
    match why {
        Some(why) if is_new => return Err(why),
        Some(why) => eprintln!("pstorage: warning: no more chunks are coded: {why}"),
        None => {}
    }
    Ok(())
}

/// An overlay gets as many replicas as its base needs. A chunk without a base does not.
pub(super) fn note_hot_data(encoding: Option<Encoding>, policy: &Policy) {
    let Some(encoding) = encoding else { return };
    // The fragments in a failure domain are lost in one failure, and replicas keep to different domains.
    let most = policy.for_fragments(encoding.parity).most_per_domain() as u8;
    let failures = encoding.parity.div_ceil(most);
    if policy.normal <= failures {
        eprintln!(
            "pstorage: note: encoding={encoding} survives {}, but new and hot data has {} and survives {}. \
             replicas={} protects both alike",
            plural_as(failures, "failure", "failures"),
            plural_as(policy.normal, "replica", "replicas"),
            policy.normal - 1,
            failures + 1
        );
    }
}

/// It is no error: the servers may be added afterwards.
pub(super) fn warn_of_parity_tier(link: &mut MdsLink, tier: Option<u8>) {
    let why = tier.and_then(|tier| health::why_no_parity_tier(tier, &link.ask(ask::GetClusterStat).ok()?.cs));
    if let Some(why) = why {
        eprintln!("pstorage: warning: {why}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn auto_puts_two_fragments_on_a_host_only_where_that_pays_and_hosts_are_few() {
        for (hosts, disks, per_domain, expected) in [
            (2, 4, 0, None),
            (3, 1, 0, None),
            (3, 2, 0, Some(("3+3", 2))),
            (3, 2, 1, None),
            (4, 1, 0, Some(("2+2", 0))),
            (4, 2, 0, Some(("5+3", 2))),
            (4, 2, 1, Some(("2+2", 1))),
            (5, 2, 0, Some(("5+3", 2))),
            (6, 2, 0, Some(("4+2", 0))),
            (6, 2, 2, Some(("8+3", 2))),
            (10, 2, 0, Some(("8+2", 0))),
        ] {
            // The further hosts have only hard disks.
            let mut servers = crate::sample::cluster(hosts * disks + 9).cs;
            for (nth, cs) in (0..).zip(&mut servers) {
                cs.host = format!("host{}", nth / disks);
                cs.tier = u8::from(nth >= hosts * disks);
                (cs.status, cs.draining) = (CsStatus::Active, false);
                cs.shard_addrs.clear();
            }
            let policy = Policy { normal: 3, minimum: 2, tier: 0, domain: FailureDomain::Host, per_domain };
            let expected = expected.map(|(encoding, most)| (Encoding::parse(encoding).unwrap(), most));
            assert_eq!(choose(&policy, &servers).ok(), expected, "{hosts} hosts with {disks} disks");
        }
    }
}
