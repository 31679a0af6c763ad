//! The cluster as its master describes it: what is away, what may fail as a whole, is there space.

use crate::display::human;
use crate::finding::{Finding, Verdict};
use health::Code;
use shards::plural;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use wire::attribute::Policy;
use wire::auth::Credentials;
use wire::coding::EncodingInUse;
use wire::mds_api::{ClusterStat, CsInfo, CsStatus, FailureDomain, Health, HealthCondition, HealthSeverity};

/// Of the physical space. At this level the event log warns too.
const FILLED_PERCENT: u64 = 80;
const FULL_PERCENT: u64 = 95;
/// A disk is failing if it is so many times slower than the median one of its tier, and slow in itself.
const SLOWER_TIMES: u32 = 10;
const SLOW_US: u32 = 10_000;

/// Is there a failure domain in which to rebuild fragments? With too few for all of them, a health condition is raised.
pub fn spare_for_fragments(stat: &ClusterStat, in_use: &EncodingInUse, policy: &Policy) -> Option<Finding> {
    let &EncodingInUse { encoding, domain: kind, ref path } = in_use;
    let name = "encoding";
    let most = Policy { domain: kind, ..*policy }.for_fragments(encoding.parity).most_per_domain();
    let mut shares = BTreeMap::new();
    for cs in there(stat) {
        let share = shares.entry(domain_of(cs, kind)).or_insert(0);
        *share = most.min(*share + 1);
    }
    let found = format!("{} for encoding={encoding} in {path}", plural(shares.len(), &kind.to_string()));
    if shares.values().sum::<usize>().checked_sub(encoding.fragments())? >= *shares.values().max()? {
        return Some(Finding::ok(name, "", found));
    }
    let found = format!("{found}: if one fails, there is no spare on which to rebuild its fragments");
    Some(Finding::warning(
        name,
        "",
        found,
        format!("add chunk servers on one more {kind}, or set a narrower encoding"),
    ))
}

pub fn password(stat: &ClusterStat, credentials: &Credentials) -> Finding {
    let outside = stat.mds.iter().any(|m| !m.addr.ip().is_loopback());
    if credentials.is_open() && outside {
        let found = "no password: anyone who can reach the cluster can read, change and delete everything";
        return Finding::warning(
            "authentication",
            "",
            found,
            "a cluster gets its key only when it is created (init, or make-mds -I without --open)",
        );
    }
    Finding::ok(
        "authentication",
        "",
        if outside { "nodes must authenticate" } else { "only this host can reach the cluster" },
    )
}

/// How a cluster is judged that has as many failure domains as replicas.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum NoSpare {
    /// For a check-up, which is read once.
    Warn,
    /// For a display that is always on: three hosts are a sound cluster, and a lasting warning would hide new ones.
    Accept,
}

/// Findings from the master's description: the conditions of its health, then risks.
pub fn judge(stat: &ClusterStat, health: &Health, no_spare: NoSpare) -> Vec<Finding> {
    let active = there(stat).filter(|cs| cs.status == CsStatus::Active).count();
    let sound = [
        metadata_servers(stat),
        Finding::ok("chunk servers", "", format!("{active} of {} active", there(stat).count())),
        Finding::ok("chunks", "", format!("{} of {} healthy", stat.chunks.healthy, stat.chunks.total)),
        space(stat),
        Finding::ok("license", "", stat.license.as_str()),
    ];
    let is_too_early = health.conditions.iter().any(|c| c.code == Code::HealthUnknown.name());
    let mut findings = Vec::new();
    for sound in sound {
        let raised: Vec<&HealthCondition> =
            health.conditions.iter().filter(|c| check_of(c) == sound.check).collect();
        findings.push(match &raised[..] {
            [] if is_too_early && ["chunk servers", "chunks", "free space"].contains(&sound.check) => {
                Finding::unknown(sound.check, "", "not known yet", "try again in a few seconds")
            }
            [] => sound,
            raised => of_conditions(sound.check, raised),
        });
    }
    findings.extend(
        health.conditions.iter().filter(|c| check_of(c) == "health").map(|c| of_conditions("health", &[c])),
    );
    if health.status == "healthy" {
        findings.push(Finding::ok("health", "", "healthy"));
    }
    findings.extend(bad_disks(&stat.cs));
    findings.extend(one_host_of_mds(stat));
    findings.push(replicas(stat));
    findings.extend(domains(stat, health, no_spare));
    findings.extend(room_for_repair(stat, health));
    findings
}

/// The check under which a condition is shown.
fn check_of(condition: &HealthCondition) -> &'static str {
    use Code::*;
    match Code::named(&condition.code) {
        Some(MdsDown | QuorumAtRisk) => "metadata servers",
        Some(NoChunkServers | CsInactive | CsOffline | RebuildPaused) => "chunk servers",
        Some(
            ChunksOffline | ChunksBlocked | ChunksLossy | ChunksDegraded | FailureDomainShared
            | ChunksMisplaced | FragmentsLost,
        ) => "chunks",
        Some(NoRoomForRebuild) => "room for repair",
        Some(NoSpace | NoRoomForWrites) => "free space",
        Some(LicenseGrace | LicenseInvalid) => "license",
        _ => "health",
    }
}

/// One finding for some conditions, of which the first is the worst.
fn of_conditions(check: &'static str, conditions: &[&HealthCondition]) -> Finding {
    let verdict = match conditions[0].severity {
        _ if conditions[0].code == Code::HealthUnknown.name() => Verdict::Unknown,
        HealthSeverity::Warning => Verdict::Warning,
        HealthSeverity::Error => Verdict::Error,
    };
    let all = |part: fn(&HealthCondition) -> &str, between| {
        conditions.iter().map(|c| part(c)).collect::<Vec<_>>().join(between)
    };
    Finding::new(verdict, check, all(|c| &c.code, ", "), all(|c| &c.cause, "; "), all(|c| &c.remedy, "; "))
}

fn there(stat: &ClusterStat) -> impl Iterator<Item = &CsInfo> {
    stat.cs.iter().filter(|cs| cs.status != CsStatus::Dropped && !cs.draining)
}

fn metadata_servers(stat: &ClusterStat) -> Finding {
    let (all, up) = (stat.mds.len(), stat.mds.iter().filter(|m| m.available).count());
    let majority = all / 2 + 1;
    let spare = up.saturating_sub(majority);
    let found = format!("{up} of {all} up; the quorum survives the loss of {spare} more");
    let name = "metadata servers";

    if let Some(new) = stat.mds.iter().find(|m| !m.voter) {
        let found = format!("{found}; MDS#{} is still catching up", new.mds);
        return Finding::warning(name, "", found, "wait until stat shows it as avail");
    }
    match all {
        1 => Finding::warning(
            name,
            "",
            "there is only one metadata server: if it fails, the cluster stops; if its disk is lost, so is the cluster",
            "run three metadata servers (add-mds)",
        ),
        even if even % 2 == 0 => {
            let todo = format!(
                "add or remove a metadata server: {even} tolerate no more failures than {}",
                even - 1
            );
            Finding::warning(name, "", found, todo)
        }
        _ => Finding::ok(name, "", found),
    }
}

/// A host whose failure would stop the majority.
fn one_host_of_mds(stat: &ClusterStat) -> Option<Finding> {
    let mut by_ip: BTreeMap<IpAddr, usize> = BTreeMap::new();
    stat.mds.iter().for_each(|m| *by_ip.entry(m.addr.ip()).or_default() += 1);
    let (ip, count) = by_ip.into_iter().max_by_key(|(_, count)| *count)?;
    if count < 2 || stat.mds.len() - count > stat.mds.len() / 2 {
        return None;
    }
    let found = format!(
        "{count} of {} metadata servers are on {ip}: if that host fails, the cluster stops",
        stat.mds.len()
    );
    Some(Finding::warning(
        "single point of failure",
        ip.to_string(),
        found,
        "run one metadata server per host: add-mds on another one, then rm-mds",
    ))
}

fn count_hosts(stat: &ClusterStat) -> usize {
    there(stat).map(|cs| cs.host.as_str()).collect::<BTreeSet<_>>().len()
}

/// One replica is the default, and easily left so. That is told even if nobody has asked about the cluster.
pub fn forgotten_replicas(stat: &ClusterStat) -> Option<Finding> {
    let is_forgotten = stat.default_policy.normal == 1 && count_hosts(stat) >= 3;
    is_forgotten.then(|| Finding { subject: format!("of cluster '{}'", stat.cluster), ..replicas(stat) })
}

fn replicas(stat: &ClusterStat) -> Finding {
    let policy = &stat.default_policy;
    let found = format!("{}:{} for new files in /", policy.normal, policy.minimum);
    let todo = "pstorage set-attr -R / replicas=3:2";
    let hosts = count_hosts(stat);
    // A chunk that has lost replicas is not healthy.
    let single = stat.chunks.unique.saturating_sub(stat.chunks.total.saturating_sub(stat.chunks.healthy));
    match (policy.normal, policy.minimum) {
        (1, _) if hosts >= 3 => {
            let found = format!(
                "{found}: each chunk is on one disk only, and is lost with it, though there are {hosts} hosts"
            );
            Finding::warning("replicas", "", found, todo)
        }
        (1, _) => {
            let found = format!("{found}: each chunk is on one disk only, and is lost if that disk fails");
            Finding::warning("replicas", "", found, todo)
        }
        _ if single > 0 => {
            let found = format!(
                "{found}, but other files have one replica: {} on one disk only",
                plural(single, "chunk")
            );
            Finding::warning("replicas", "", found, todo)
        }
        (3.., 1) => {
            let found =
                format!("{found}: the newest data may be on one disk only, and is lost if that disk fails");
            Finding::warning("replicas", "", found, todo)
        }
        (normal, minimum) if normal == minimum => {
            let found = format!("{found}: writes stop as soon as one server is down");
            Finding::warning("replicas", "", found, todo)
        }
        _ => Finding::ok("replicas", "", found),
    }
}

/// The failure domain of a server. Servers without a location count as one domain.
fn domain_of(cs: &CsInfo, domain: FailureDomain) -> String {
    let parts = match domain {
        FailureDomain::Disk => return cs.cs.to_string(),
        FailureDomain::Host => return cs.host.clone(),
        FailureDomain::Rack => 3,
        FailureDomain::Row => 2,
        FailureDomain::Room => 1,
    };
    cs.location.split('.').take(parts).collect::<Vec<_>>().join(".")
}

/// `stat` does not tell `per-domain`. But nothing else lets the master accept fewer domains than replicas.
fn shares_domains_on_purpose(stat: &ClusterStat, health: &Health) -> bool {
    let policy = &stat.default_policy;
    let doubts = [Code::PolicyUnsatisfiable.name(), Code::HealthUnknown.name()];
    there(stat).map(|cs| domain_of(cs, policy.domain)).collect::<BTreeSet<_>>().len() < policy.normal.into()
        && policy.domain > FailureDomain::Host
        && health.conditions.iter().all(|condition| !doubts.contains(&&*condition.code))
}

/// Are there as many failure domains as replicas, and one more for repairs?
fn domains(stat: &ClusterStat, health: &Health, no_spare: NoSpare) -> Vec<Finding> {
    let policy = &stat.default_policy;
    let (kind, name) = (policy.domain, "failure domain");
    let mut findings = Vec::new();
    if kind > FailureDomain::Host {
        let lost: Vec<String> =
            there(stat).filter(|cs| cs.location.is_empty()).map(|cs| format!("CS#{}", cs.cs)).collect();
        if !lost.is_empty() {
            let found = format!("failure-domain={}, but no location is set for {}", kind, lost.join(", "));
            let todo = "write ROOM.ROW.RACK to /etc/pstorage/location on their hosts, and restart them";
            findings.push(Finding::error(name, "", found, todo));
        }
    }
    let places = there(stat).map(|cs| domain_of(cs, kind)).collect::<BTreeSet<_>>().len();
    let hosts = count_hosts(stat);
    let normal = usize::from(policy.normal);
    let found = format!("{} for {}", plural(places, &kind.to_string()), plural(normal, "replica"));
    if kind == FailureDomain::Disk {
        let (found, todo) = if hosts > 1 {
            ("replicas of a chunk may all be on one host", "pstorage set-attr -R / failure-domain=host")
        } else {
            (
                "all chunk servers are on one host",
                "spread chunk servers over as many hosts as there are replicas, and set failure-domain=host",
            )
        };
        findings.push(Finding::warning("single point of failure", "", found, todo));
    }
    if places == 0 {
        return findings;
    }
    findings.push(match places {
        _ if shares_domains_on_purpose(stat, health) => Finding::ok(name, "", found),
        n if n < normal => {
            let found = format!("{found}: some replicas share a {kind}, and may be lost together");
            // All that the master tells of a host is its name.
            let same = if kind == FailureDomain::Host {
                ". Hosts of the same name count as one: rename them (hostnamectl), and restart their servers"
            } else {
                ""
            };
            let todo = format!("add chunk servers on another {kind}, or lower the number of replicas{same}");
            Finding::error(name, "", found, todo)
        }
        n if n == normal && normal > 1 => {
            let found = format!("{found}: if one fails, there is no spare on which to rebuild its replicas");
            match no_spare {
                NoSpare::Warn => {
                    Finding::warning(name, "", found, format!("add chunk servers on one more {kind}"))
                }
                NoSpare::Accept => Finding::ok(name, "", found),
            }
        }
        _ => Finding::ok(name, "", found),
    });
    findings
}

fn space(stat: &ClusterStat) -> Finding {
    let fs = &stat.fs;
    let used = crate::display::used_percent(fs.total_bytes, fs.free_bytes);
    let found =
        format!("{used}% of {} used, {} allocatable", human(fs.total_bytes), human(fs.available_bytes));
    let todo = "start missing chunk servers, add more, or delete files; fstrim in virtual machines frees unused space";
    match used {
        _ if fs.total_bytes == 0 => {
            Finding::unknown("free space", "", "no chunk server has reported its space", "")
        }

        FULL_PERCENT.. => Finding::error("free space", "", found, todo),
        FILLED_PERCENT.. => Finding::warning("free space", "", found, todo),
        _ => Finding::ok("free space", "", found),
    }
}

/// Whether the other failure domains have space for the data of the largest one.
fn room_for_repair(stat: &ClusterStat, health: &Health) -> Option<Finding> {
    let code = Code::NoRoomForRebuild;
    if let Some(raised) = health.conditions.iter().find(|condition| condition.code == code.name()) {
        return Some(of_conditions("room for repair", &[raised]));
    }
    // The master does not judge the loss of a single disk.
    let policy = Some(&stat.default_policy).filter(|_| !shares_domains_on_purpose(stat, health))?;
    let loss = health::worst_loss(policy.domain, &(*policy).into(), stat, &health::Facts::default())?;
    Some(match loss.fits() {
        true => Finding::ok(
            "room for repair",
            "",
            format!("the data of any {} fits on the others", policy.domain),
        ),
        false => Finding::warning("room for repair", "", loss.to_string(), code.remedy()),
    })
}

/// Disks that return damaged data, or are far slower than the others of their tier.
fn bad_disks(all: &[CsInfo]) -> Vec<Finding> {
    let replace = "replace its disk: 'pstorage replace-disk CS DEVICE' on its host";
    let mut findings = Vec::new();
    for cs in all.iter().filter(|cs| cs.status != CsStatus::Dropped && cs.scrub_damaged > 0) {
        let errors = plural(cs.scrub_damaged, "checksum error");
        let found = format!("the scrub has found {errors} on its disk since the server started");
        findings.push(Finding::warning("damage", format!("CS#{} ({})", cs.cs, cs.host), found, replace));
    }
    let mut means: BTreeMap<u8, Vec<u32>> = BTreeMap::new();
    let busy = || all.iter().filter(|cs| cs.io_latency.operations > 0);
    busy().for_each(|cs| means.entry(cs.tier).or_default().push(cs.io_latency.mean_us));
    means.values_mut().for_each(|of_tier| of_tier.sort_unstable());
    for cs in busy() {
        let (of_tier, mean) = (&means[&cs.tier], cs.io_latency.mean_us);
        let middle = of_tier[of_tier.len() / 2];
        if of_tier.len() < 3 || mean <= SLOW_US.max(middle * SLOWER_TIMES) {
            continue;
        }
        let ms = |us: u32| f64::from(us) / 1e3;
        let found = format!(
            "an operation takes {:.1} ms on its disk, but {:.1} ms on others of tier {}",
            ms(mean),
            ms(middle),
            cs.tier
        );
        findings.push(Finding::warning("slow disk", format!("CS#{} ({})", cs.cs, cs.host), found, replace));
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sample::cluster;
    use wire::mds_api::{ChunkCounts, ReplicaPolicy};

    fn judge(stat: &ClusterStat) -> Vec<Finding> {
        super::judge(stat, &crate::sample::health(stat), NoSpare::Warn)
    }

    /// Three metadata servers, five chunk servers on hosts of their own, replicas 3:2.
    fn healthy() -> ClusterStat {
        let mut stat = *cluster(5);
        stat.mds.iter_mut().for_each(|m| m.available = true);
        stat.default_policy = ReplicaPolicy { normal: 3, minimum: 2, tier: 0, domain: FailureDomain::Host };
        stat.chunks = ChunkCounts { total: 100, healthy: 100, ..ChunkCounts::default() };
        stat.fs.total_bytes = 5 << 40;
        stat.fs.free_bytes = 4 << 40;
        stat.fs.available_bytes = 1 << 40;
        stat.license = "ACTIVE (free, without limits)".into();
        for cs in &mut stat.cs {
            cs.host = format!("host{}", cs.cs);
            cs.location = String::new();
            (cs.total_bytes, cs.free_bytes) = (1 << 40, 800 << 30);
            cs.io_latency = Default::default();
            cs.replicas = 10_000;
        }
        stat
    }

    #[test]
    fn each_weakness_of_a_cluster_is_found() {
        let all = judge(&healthy());
        assert!(all.iter().all(|f| f.verdict == Verdict::Ok), "{all:#?}");
        type Change = fn(&mut ClusterStat);
        let faults: [(&str, Verdict, Change); 26] = [
            ("metadata servers", Verdict::Warning, |s| s.mds.truncate(1)),
            ("metadata servers", Verdict::Warning, |s| s.mds.truncate(2)),
            ("metadata servers", Verdict::Error, |s| s.mds[1].available = false),
            ("metadata servers", Verdict::Warning, |s| s.mds[1].voter = false),
            ("single point of failure", Verdict::Warning, |s| s.mds[1].addr = s.mds[0].addr),
            ("chunk servers", Verdict::Error, |s| (s.cs, s.status) = (Vec::new(), "unknown".into())),
            ("chunk servers", Verdict::Error, |s| s.cs[4].status = CsStatus::Offline),
            ("chunk servers", Verdict::Warning, |s| s.cs[4].status = CsStatus::Inactive),
            ("chunks", Verdict::Error, |s| s.chunks.blocked = 1),
            ("chunks", Verdict::Error, |s| s.chunks.lossy = 1),
            ("chunks", Verdict::Unknown, |s| (s.chunks.offline, s.status) = (1, "unknown".into())),
            ("chunks", Verdict::Warning, |s| s.chunks.urgent = 1),
            ("replicas", Verdict::Warning, |s| (s.default_policy.normal, s.default_policy.minimum) = (1, 1)),
            ("replicas", Verdict::Warning, |s| s.chunks.unique = 5),
            ("replicas", Verdict::Warning, |s| s.default_policy.minimum = 3),
            ("replicas", Verdict::Warning, |s| s.default_policy.minimum = 1),
            ("failure domain", Verdict::Error, |s| s.cs.iter_mut().for_each(|cs| cs.host = "one".into())),
            ("failure domain", Verdict::Warning, |s| s.cs.truncate(3)),
            ("failure domain", Verdict::Error, |s| s.default_policy.domain = FailureDomain::Rack),
            ("single point of failure", Verdict::Warning, |s| s.default_policy.domain = FailureDomain::Disk),
            ("free space", Verdict::Warning, |s| s.fs.free_bytes = 800 << 30),
            ("free space", Verdict::Error, |s| s.fs.available_bytes = 0),
            ("room for repair", Verdict::Warning, |s| {
                s.cs.iter_mut().for_each(|cs| cs.free_bytes = 100 << 30)
            }),
            ("damage", Verdict::Warning, |s| s.cs[0].scrub_damaged = 2),
            ("license", Verdict::Warning, |s| s.license = "GRACED (…)".into()),
            ("license", Verdict::Error, |s| s.license = "EXPIRED (…)".into()),
        ];
        for (n, (check, verdict, change)) in faults.into_iter().enumerate() {
            let mut stat = healthy();
            change(&mut stat);
            let all = judge(&stat);
            let found = all.iter().filter(|f| f.check == check).max_by_key(|f| f.verdict);
            let found = found.unwrap_or_else(|| panic!("fault {n}: no '{check}' in {all:#?}"));
            assert_eq!(found.verdict, verdict, "fault {n}: {found}");
            assert!(!found.todo.is_empty(), "fault {n}: {found}");
        }
    }

    #[test]
    fn a_display_accepts_three_hosts_for_three_replicas_but_not_two() {
        let worst = |hosts| {
            let mut stat = healthy();
            stat.cs.truncate(hosts);
            let all = super::judge(&stat, &crate::sample::health(&stat), NoSpare::Accept);
            all.iter().map(|finding| finding.verdict).max()
        };
        assert_eq!([worst(3), worst(2)], [Some(Verdict::Ok), Some(Verdict::Error)]);
    }

    #[test]
    fn one_replica_is_told_unasked_from_three_hosts_on() {
        let mut stat = healthy();
        assert_eq!(forgotten_replicas(&stat), None);
        (stat.default_policy.normal, stat.default_policy.minimum) = (1, 1);
        stat.cs.truncate(3);
        assert!(forgotten_replicas(&stat).unwrap().found.ends_with("though there are 3 hosts"));
        stat.cs.truncate(2);
        assert_eq!(forgotten_replicas(&stat), None);
    }

    #[test]
    fn a_disk_far_slower_than_the_others_is_named() {
        let mut stat = healthy();
        for (cs, mean_us) in stat.cs.iter_mut().zip([400, 500, 450, 600, 30_000]) {
            cs.io_latency = wire::cs_api::LatencyStat { operations: 9, mean_us, max_us: 2 * mean_us };
        }
        let found = bad_disks(&stat.cs);
        assert_eq!(found.len(), 1, "{found:?}");
        assert!(found[0].subject.starts_with("CS#5"), "{}", found[0]);
        // Hard disks beside SSDs.
        let disks = [(1, 90), (1, 80), (1, 95), (0, 12_000), (0, 15_000)];
        for (cs, disk) in stat.cs.iter_mut().zip(disks) {
            (cs.tier, cs.io_latency.mean_us) = disk;
        }
        assert!(bad_disks(&stat.cs).is_empty());
    }

    #[test]
    fn racks_count_by_their_whole_name() {
        let mut stat = healthy();
        stat.default_policy.domain = FailureDomain::Rack;
        let places = ["a.1.1", "a.1.2", "a.2.1", "b.1.1", "b.1.1"];
        stat.cs.iter_mut().zip(places).for_each(|(cs, place)| cs.location = place.into());
        let found = domains(&stat, &crate::sample::health(&stat), NoSpare::Warn);
        assert_eq!(found[0].verdict, Verdict::Ok, "{}", found[0]);
        assert!(found[0].found.starts_with("4 racks for 3 replicas"), "{}", found[0]);
    }
}
