//! Whether the metadata servers are spread as widely as the data. If one failure domain has half of the votes, its loss stops
//! the cluster although every chunk has a replica elsewhere.

use crate::hosts::{chunk_server_beside, host_of};
use crate::policy::domain_of;
use crate::{Code, Facts};
use host::output::one_line;
use std::collections::{BTreeMap, BTreeSet};
use wire::mds_api::{ClusterStat, CsStatus, FailureDomain, HealthCondition, MdsInfo};

/// The widest first.
const KINDS: [FailureDomain; 4] =
    [FailureDomain::Room, FailureDomain::Row, FailureDomain::Rack, FailureDomain::Host];

/// The widest kind of domain whose loss some data is meant to survive.
fn widest_survived(stat: &ClusterStat, facts: &Facts) -> Option<FailureDomain> {
    let policies = facts.policies.iter().map(|(policy, _)| *policy).chain([facts.root_policy(stat)]);
    let redundant = policies.filter(|policy| usize::from(policy.normal) > policy.most_per_domain());
    redundant.map(|policy| policy.domain).chain(facts.sites.as_ref().map(|sites| sites.domain)).max()
}

/// What tells the domain of a metadata server from others. `None` if its place is unknown.
fn domain_of_mds(mds: &MdsInfo, kind: FailureDomain, stat: &ClusterStat, facts: &Facts) -> Option<String> {
    let beside = chunk_server_beside(mds, stat, facts).map(|cs| domain_of(cs, kind, facts));
    let place = facts.place_of(mds.mds);
    let own = match kind {
        FailureDomain::Room => place.map(|place| place.room.clone()),
        FailureDomain::Host => {
            // Hosts that were cloned from one image share their name.
            let is_unique = |name: &String| !name.is_empty() && stat.cs.iter().all(|cs| cs.host != *name);
            Some(
                place
                    .map(|place| place.host.clone())
                    .filter(is_unique)
                    .unwrap_or_else(|| mds.addr.ip().to_string()),
            )
        }
        _ => None,
    };
    beside.into_iter().chain(own).find(|name| !name.is_empty())
}

pub(crate) fn condition(stat: &ClusterStat, facts: &Facts) -> Option<HealthCondition> {
    // Servers that use loopback are all on one machine, whatever their locations say.
    if !facts.checks_quorum_layout || stat.mds.iter().all(|mds| mds.addr.ip().is_loopback()) {
        return None;
    }
    let (widest, voters) =
        (widest_survived(stat, facts)?, Vec::from_iter(stat.mds.iter().filter(|mds| mds.voter)));
    // With a single metadata server, nobody expects the cluster to outlast that host.
    let is_expected = |kind| kind != FailureDomain::Host || voters.len() > 1 || facts.sites.is_some();
    let has_several = |kind| {
        let members =
            stat.cs.iter().filter(|cs| cs.status != CsStatus::Dropped && cs.total_bytes + cs.replicas > 0);
        BTreeSet::from_iter(members.map(|cs| domain_of(cs, kind, facts))).len() > 1
    };
    let mut kinds = KINDS.into_iter().filter(|kind| *kind <= widest && is_expected(*kind));
    let causes = kinds.find_map(|kind| {
        let mut domains = BTreeMap::<String, Vec<&MdsInfo>>::new();
        for mds in &voters {
            if let Some(domain) = domain_of_mds(mds, kind, stat, facts) {
                domains.entry(domain).or_default().push(mds);
            }
        }
        domains.retain(|_, there| 2 * there.len() >= voters.len());
        let describe = |(domain, there): (&String, &Vec<&MdsInfo>)| {
            let name =
                if kind == FailureDomain::Host { host_of(there[0], stat, facts) } else { domain.clone() };
            format!("{kind} {name} has {} of {}", there.len(), voters.len())
        };
        (!domains.is_empty() && has_several(kind)).then(|| Vec::from_iter(domains.iter().map(describe)))
    })?;
    let cause = format!(
        "the loss of one failure domain would take the quorum of the metadata servers, and stop all guests: {}",
        causes.join(", ")
    );
    Some(Code::QuorumLayout.raised(one_line(&cause).into()))
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::rules::tests::{Change, healthy};
    use crate::sites::tests::in_two_rooms;
    use wire::MdsId;
    use wire::mds_api::MdsSite;

    /// One metadata server for each pair of a host and a room.
    pub fn place(stat: &mut ClusterStat, facts: &mut Facts, places: &[(&str, &str)]) {
        stat.mds = healthy().0.mds[..places.len()].to_vec();
        let of = |(id, (host, room)): (u64, &(&str, &str))| MdsSite {
            mds: MdsId(id),
            host: host.to_string(),
            room: room.to_string(),
            witness: false,
        };
        (facts.mds_places, facts.checks_quorum_layout) = ((1..).zip(places).map(of).collect(), true);
    }

    fn in_racks(stat: &mut ClusterStat) {
        stat.default_policy.domain = FailureDomain::Rack;
        stat.cs.iter_mut().zip([1, 1, 2, 3]).for_each(|(cs, rack)| cs.location = format!("a.b.{rack}"));
    }

    fn cause(places: &[(&str, &str)], change: Change) -> Option<String> {
        let (mut stat, mut facts) = healthy();
        change(&mut stat, &mut facts);
        place(&mut stat, &mut facts, places);
        condition(&stat, &facts).map(|raised| raised.cause.rsplit(": ").next().unwrap().into())
    }

    #[test]
    fn a_domain_with_half_of_the_votes_is_named() {
        let [one, two, three, four, witness] =
            ["host1", "host2", "host3", "host4", "far"].map(|host| (host, ""));
        let without_witness: Change = |s, f| {
            in_two_rooms(s, f);
            f.sites = None;
        };
        let cases: &[(&[(&str, &str)], Change, &str)] = &[
            (&[one, two, three, witness], in_two_rooms, "room east has 2 of 4"),
            (&[one, witness], in_two_rooms, "room east has 1 of 2"),
            (&[one, three, ("far", "west")], in_two_rooms, "room west has 2 of 3"),
            (&[one, ("far", "north"), ("farther", "north")], in_two_rooms, "room north has 2 of 3"),
            (&[one, three], without_witness, "room east has 1 of 2, room west has 1 of 2"),
            (&[one], without_witness, "room east has 1 of 1"),
            (&[one, two, three], |s, _| in_racks(s), "rack a.b.1 has 2 of 3"),
            (&[one, one, two], |_, _| {}, "host host1 has 2 of 3"),
            (&[witness, witness, four], |_, _| {}, "host far has 2 of 3"),
        ];
        for (places, change, expected) in cases {
            assert_eq!(cause(places, *change).as_deref(), Some(*expected));
        }
    }

    #[test]
    fn a_layout_is_sound_if_the_quorum_outlasts_what_the_data_outlasts() {
        let [one, two, three, four, witness] =
            ["host1", "host2", "host3", "host4", "far"].map(|host| (host, ""));
        let cases: &[(&[(&str, &str)], Change)] = &[
            (&[one, three, witness], in_two_rooms),
            (&[one, two, three, four, witness], in_two_rooms),
            (&[one, three, four], |s, _| in_racks(s)),
            (&[one, two, three], |s, _| s.cs.iter_mut().for_each(|cs| cs.location = "a.b.c".into())),
            (&[one], |_, _| {}),
            (&[one, one, two], |s, _| s.default_policy.domain = FailureDomain::Disk),
            (&[one, one, two], |s, _| s.default_policy.normal = 1),
            (&[one, one, one], |s, _| s.cs.truncate(1)),
            (&[one, one, one], |s, _| s.cs.iter_mut().for_each(|cs| cs.host = "host1".into())),
        ];
        for (nth, (places, change)) in cases.iter().enumerate() {
            assert_eq!(cause(places, *change), None, "case {nth}");
        }
    }
}
