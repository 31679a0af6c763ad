//! The conditions of a cluster with two sites (docs/internals/sites.md).

use crate::policy::{attributes, domain_of};
use crate::rules::{listed, rounded};
use crate::{Code, Facts};
use base::plural;
use host::output::one_line;
use std::collections::BTreeSet;
use std::time::Duration;
use wire::CsId;
use wire::attribute::Policy;
use wire::mds_api::{ClusterStat, CsInfo, CsStatus, FailureDomain, HealthCondition};

#[derive(Clone, Debug)]
pub struct TwoSites {
    pub both: [SiteFacts; 2],
    /// `Room`, or `Host` in a cluster without rooms.
    pub domain: FailureDomain,
}

#[derive(Clone, Default, Debug)]
pub struct SiteFacts {
    pub name: String,
    /// In order.
    pub servers: Vec<CsId>,
    pub has_lost_split: bool,
    /// Chunks without an in-sync replica there.
    pub missing_chunks: u64,
}

impl SiteFacts {
    fn infos<'a>(&self, stat: &'a ClusterStat) -> impl Iterator<Item = &'a CsInfo> {
        stat.cs.iter().filter(|cs| self.servers.binary_search(&cs.cs).is_ok())
    }

    fn is_out(&self, stat: &ClusterStat) -> bool {
        self.has_lost_split || self.infos(stat).all(|cs| cs.status != CsStatus::Active)
    }
}

impl TwoSites {
    /// Whether the server is avoided only because its site has lost a split.
    pub(crate) fn has_lost(&self, cs: CsId) -> bool {
        self.both.iter().any(|site| site.has_lost_split && site.servers.binary_search(&cs).is_ok())
    }

    /// Whether each site gets a part of the replicas with which it can go on alone.
    fn is_served_by(&self, policy: &Policy) -> bool {
        policy.domain == self.domain
            && policy.is_capped()
            && policy.normal <= 2 * policy.per_domain
            && policy.normal >= policy.per_domain + policy.minimum.max(1)
    }

    fn usual_attributes(&self, stat: &ClusterStat, facts: &Facts) -> String {
        let hosts = |site: &SiteFacts| {
            BTreeSet::from_iter(site.infos(stat).map(|cs| domain_of(cs, FailureDomain::Host, facts))).len()
        };
        let each = if self.both.iter().all(|site| hosts(site) > 1) { 2 } else { 1 };
        attributes(&Policy {
            normal: 2 * each,
            minimum: each,
            tier: 0,
            domain: self.domain,
            per_domain: each,
        })
    }
}

/// What the chunk servers are in, if a witness suggests two sites that the cluster does not have.
fn wrong_layout(stat: &ClusterStat, facts: &Facts) -> Option<HealthCondition> {
    if facts.witnesses.is_empty() {
        return None;
    }
    let members = || stat.cs.iter().filter(|cs| cs.status != CsStatus::Dropped && !cs.shard_addrs.is_empty());
    let rooms = BTreeSet::from_iter(members().map(|cs| domain_of(cs, FailureDomain::Room, facts)));
    let hosts = BTreeSet::from_iter(members().map(|cs| &cs.host));
    let roomless =
        BTreeSet::from_iter(members().filter(|cs| cs.location.is_empty()).map(|cs| cs.host.clone()));
    let layout = match rooms.len() {
        0 => return None,
        1 => format!("the chunk servers are on {} in one room", plural(hosts.len(), "host")),
        _ if !roomless.is_empty() => {
            format!("these hosts have no room: {}", listed(Vec::from_iter(roomless)))
        }
        _ => format!("the chunk servers are in the rooms {}", listed(Vec::from_iter(rooms))),
    };
    Some(
        Code::SiteLayout.raised(one_line(&format!("there is a witness, but not two sites: {layout}")).into()),
    )
}

pub(crate) fn conditions(stat: &ClusterStat, facts: &Facts) -> Vec<HealthCondition> {
    let Some(sites) = &facts.sites else { return Vec::from_iter(wrong_layout(stat, facts)) };
    let mut raised = Vec::new();
    let mut raise = |code: Code, cause: String| raised.push(code.raised(one_line(&cause).into()));
    let [first, second] = &sites.both;
    let pairs = [(first, second), (second, first)];
    let one_out = pairs.iter().find(|(site, other)| site.is_out(stat) && !other.is_out(stat));
    if let Some((site, other)) = one_out {
        if site.has_lost_split {
            raise(
                Code::SiteDown,
                format!(
                    "the link between the sites has failed: {} goes on, and {} waits",
                    other.name, site.name
                ),
            );
        } else if !site.servers.iter().all(|cs| facts.cs_in_maintenance.contains(cs)) {
            raise(Code::SiteDown, format!("all chunk servers of {} are down or cut off", site.name));
        }
    }
    let alone = |(site, other): &(&SiteFacts, &SiteFacts)| {
        let end = match stat.repair.seconds_left {
            _ if site.is_out(stat) => format!("until {} is back", site.name),
            Some(seconds) => format!("for about {}", rounded(Duration::from_secs(seconds.max(1)))),
            None => format!("until {} has caught up", site.name),
        };
        let chunks = plural(stat.chunks.total.max(site.missing_chunks), "chunk");
        (site.missing_chunks > 0)
            .then(|| format!("{} of {chunks} in sync only in {}, {end}", site.missing_chunks, other.name))
    };
    let lacks: Vec<String> = pairs.iter().filter_map(alone).collect();
    if !lacks.is_empty() && !facts.recovery_waits {
        raise(Code::OneSiteOnly, lacks.join("; "));
    }
    let root = facts.root_policy(stat);
    // A site that is out still has the only copy of what the other one lacks.
    let lacking =
        pairs.iter().filter(|(site, _)| site.missing_chunks > 0).max_by_key(|(site, _)| site.missing_chunks);
    let needy = lacking.or(one_out);
    if let Some((_, other)) = needy.filter(|_| (root.normal, root.minimum) == (2, 1) && stat.chunks.total > 0)
    {
        raise(
            Code::SingleCopy,
            format!("{} has the only current copy of data: a bad block or disk there loses it", other.name),
        );
    }
    let others =
        facts.policies.iter().filter(|(policy, _)| *policy != root).map(|(policy, path)| (policy, &**path));
    let unfit = Vec::from_iter(
        [(&root, "/")].into_iter().chain(others).filter(|(policy, _)| !sites.is_served_by(policy)),
    );
    if let Some((_, example)) = unfit.first() {
        let named = unfit.iter().map(|(policy, path)| format!("{path} ({})", attributes(policy)));
        let cause = format!(
            "these attributes do not keep the data writable in each site alone: {}",
            listed(named.collect())
        );
        let path = if example.starts_with('/') { *example } else { "PATH" };
        let path = if path.contains(|c: char| !c.is_ascii_alphanumeric() && !"/._-".contains(c)) {
            "PATH"
        } else {
            path
        };
        let remedy = format!("run 'pstorage set-attr -R {path} {}'", sites.usual_attributes(stat, facts));
        raised.push(HealthCondition { remedy, ..Code::SitePolicy.raised(one_line(&cause).into()) });
    }
    raised
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::rules::tests::{Change, healthy};

    /// Hosts 1 and 2 are in `east`, and 3 and 4 in `west`. The third metadata server is the witness.
    pub fn in_two_rooms(stat: &mut ClusterStat, facts: &mut Facts) {
        let site = |name: &str, servers: [u32; 2]| SiteFacts {
            name: name.into(),
            servers: servers.map(CsId).to_vec(),
            ..SiteFacts::default()
        };
        facts.sites = Some(TwoSites {
            both: [site("east", [1, 2]), site("west", [3, 4])],
            domain: FailureDomain::Room,
        });
        stat.cs
            .iter_mut()
            .for_each(|cs| cs.location = if cs.cs.0 < 3 { "east.1.1" } else { "west.1.1" }.into());
        (stat.default_policy.normal, stat.default_policy.domain, facts.per_domain) =
            (4, FailureDomain::Room, 2);
        stat.mds.truncate(3);
        facts.witnesses = vec![wire::MdsId(3)];
    }

    pub fn west(facts: &mut Facts) -> &mut SiteFacts {
        &mut facts.sites.as_mut().unwrap().both[1]
    }

    fn after(change: Change) -> String {
        let (mut stat, mut facts) = healthy();
        in_two_rooms(&mut stat, &mut facts);
        change(&mut stat, &mut facts);
        let health = crate::judge(&stat, &facts);
        health.conditions.iter().map(|c| format!("{}: {}: {}\n", c.code, c.cause, c.remedy)).collect()
    }

    #[test]
    fn two_sound_sites_are_healthy_and_each_fault_has_its_words() {
        assert_eq!(after(|_, _| {}), "");
        let cases: &[(&str, Change)] = &[
            ("SITE_DOWN: all chunk servers of west", |s, _| {
                s.cs[2..].iter_mut().for_each(|cs| cs.status = CsStatus::Inactive)
            }),
            ("5 of 13 chunks in sync only in east, for about 3 minutes", |s, f| {
                (west(f).missing_chunks, s.repair.seconds_left) = (5, Some(200))
            }),
            ("set-attr -R / replicas=4:2 failure-domain=room per-domain=2'", |_, f| f.per_domain = 0),
            ("SITE_POLICY", |s, _| s.default_policy.normal = 2),
            ("SITE_POLICY", |s, _| s.default_policy.minimum = 3),
            ("QUORUM_AT_RISK", |s, _| s.mds[1].available = false),
            ("SINGLE_COPY: east has", |s, f| {
                (s.default_policy.normal, s.default_policy.minimum, f.per_domain) = (2, 1, 1);
                s.cs[..2].iter_mut().for_each(|cs| cs.status = CsStatus::Inactive);
                west(f).missing_chunks = 5
            }),
            ("these hosts have no room: host4", |s, f| (s.cs[3].location, f.sites) = ("".into(), None)),
            ("in the rooms east, north", |s, f| (s.cs[3].location, f.sites) = ("north".into(), None)),
            ("between the rooms east and west: CS#1", |_, f| {
                f.cs_paths = vec![crate::BadLink { from: CsId(1), to: CsId(3), fault: crate::LinkFault::Cut }]
            }),
        ];
        for (expected, change) in cases {
            assert!(after(*change).contains(expected), "{expected}: {}", after(*change));
        }
        assert!(!after(|_, f| (west(f).has_lost_split, f.slow) = (true, vec![CsId(3)])).contains("CS_SLOW"));
    }
}
