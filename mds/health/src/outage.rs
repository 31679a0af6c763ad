//! One statement for servers that are down: "host3 is down; all data is readable; the rebuild starts in 4 minutes".

use crate::rules::{listed, rounded};
use crate::{Code, Facts};
use base::plural;
use host::output::one_line;
use std::net::IpAddr;
use std::time::Duration;
use wire::mds_api::{ClusterStat, CsInfo, CsStatus, Health, HostStat, Outage, Overview};

/// Adds the hosts and the outage to the `health` that was judged from the same `stat`.
pub fn overview(stat: &ClusterStat, facts: &Facts, health: Health) -> Overview {
    let hosts = crate::hosts::hosts(stat, facts);
    let affected =
        hosts.iter().filter(|host| !host.cs_down.is_empty() || !host.mds_down.is_empty()).collect();
    let outage = Situation { stat, facts, health: &health, affected }.outage();
    Overview { health, outage, hosts }
}

struct Situation<'a> {
    stat: &'a ClusterStat,
    facts: &'a Facts,
    health: &'a Health,
    /// The hosts on which a server is down.
    affected: Vec<&'a HostStat>,
}

impl Situation<'_> {
    fn outage(&self) -> Option<Outage> {
        use Code::*;
        if self.affected.is_empty() || self.health.status == "unknown" {
            return None;
        }
        let mut parts = vec![self.what_is_down(), self.data()];
        // Conditions that stop requests are not among these: they keep their own remedies.
        let mut codes = vec![QuorumAtRisk, MdsDown];
        if self.affected.iter().any(|host| !host.cs_down.is_empty()) {
            parts.extend(self.rebuild());
            codes.extend([CsOffline, CsInactive, ChunksDegraded]);
            codes.extend(self.has(CsOffline).then_some(FailureDomainShared));
        }
        Some(Outage {
            summary: one_line(&parts.join("; ")).into(),
            remedy: one_line(&self.remedy()).into(),
            codes: codes.into_iter().filter(|code| self.has(*code)).map(|code| code.name().into()).collect(),
        })
    }

    fn has(&self, code: Code) -> bool {
        self.health.conditions.iter().any(|condition| condition.code == code.name())
    }

    fn is_planned(&self) -> bool {
        self.affected.iter().all(|host| host.is_in_maintenance)
    }

    fn what_is_down(&self) -> String {
        let mut names = Vec::new();
        let mut count = 0;
        for host in &self.affected {
            if is_named_whole(host) {
                names.push(host.name.clone());
                count += 1;
            } else {
                let mds = host.mds_down.iter().map(|id| format!("MDS#{id}"));
                let servers: Vec<String> =
                    mds.chain(host.cs_down.iter().map(|id| format!("CS#{id}"))).collect();
                count += servers.len();
                names.push(format!("{} on {}", enumerated(servers), host.name));
            }
        }
        let verb = if count == 1 { "is" } else { "are" };
        format!(
            "{} {verb} down{}",
            enumerated(names),
            if self.is_planned() { " for maintenance" } else { "" }
        )
    }

    fn data(&self) -> String {
        if self.has(Code::HealthUnknown)
            || self.has(Code::RecoveryWaiting)
            || self.has(Code::MetadataUnchecked)
        {
            return "the state of the data is not known yet".into();
        }
        let chunks = &self.stat.chunks;
        let some = |count: u64| format!("{count} of {}", plural(chunks.total, "chunk"));
        let harms = [
            (chunks.offline > 0).then(|| format!("{} can't be read or written", some(chunks.offline))),
            (chunks.blocked > 0).then(|| format!("writes to {} wait, and reads may", some(chunks.blocked))),
            (chunks.lossy > 0).then(|| format!("blocks of {} can't be read", some(chunks.lossy))),
        ];
        let harms: Vec<String> = harms.into_iter().flatten().collect();
        if harms.is_empty() { "all data is readable".into() } else { harms.join("; ") }
    }

    fn rebuild(&self) -> Option<String> {
        let ClusterStat { chunks, repair, .. } = self.stat;
        if self.has(Code::RebuildPaused) || self.has(Code::MetadataOutdated) {
            return Some("the rebuild is paused".into());
        }
        if self.has(Code::HealthUnknown) {
            return None;
        }
        if chunks.standby + chunks.degraded + chunks.urgent + chunks.blocked == 0 {
            return (chunks.offline == 0).then(|| "no replica is missing".into());
        }
        if self.is_planned() {
            return Some("nothing is rebuilt until the maintenance ends".into());
        }
        if self.has(Code::SiteDown) && self.facts.per_domain > 0 && repair.waiting + repair.copying == 0 {
            return Some("the replicas of the site catch up when it is back".into());
        }
        // The copies of rebalancing count too, so they mean a rebuild only once one is due.
        let is_due = self.has(Code::CsOffline) || chunks.blocked > 0;
        let left = repair.waiting + repair.copying;
        if is_due && left > 0 {
            return Some(match repair.seconds_left {
                Some(seconds) => {
                    format!("the rebuild ends in about {}", at_least_a_second(Duration::from_secs(seconds)))
                }
                None => format!("the rebuild has {} left", plural(left, "chunk")),
            });
        }
        let is_target = |cs: &&CsInfo| cs.status == CsStatus::Active && !cs.draining;
        let lacks_servers =
            self.stat.cs.iter().filter(is_target).count() < self.stat.default_policy.normal.into();
        let start = match self.facts.rebuild_in {
            _ if is_due && (lacks_servers || repair.without_place > 0) => {
                return Some("the rebuild waits for another host or more space".into());
            }
            Some(time) if chunks.blocked == 0 => format!("in {}", at_least_a_second(time)),
            _ if is_due => "now".into(),
            _ => "after mds.wd.offline_tout".into(),
        };
        Some(format!(
            "the rebuild starts {start}{}",
            if lacks_servers { ", but needs another host" } else { "" }
        ))
    }

    fn remedy(&self) -> String {
        if self.is_planned() {
            return "start the servers when the work is done".into();
        }
        let mut remedy = match self.affected[..] {
            [host] if is_named_whole(host) => format!("start {}", host.name),
            _ => "start what is down".into(),
        };
        if self.has(Code::QuorumAtRisk) {
            remedy += " before any other work: the cluster can't spare another metadata server";
        }
        // These servers may hold the last replicas, so nobody is told to remove them.
        if self.stat.chunks.offline > 0
            || self.has(Code::SiteDown)
            || self.has(Code::HealthUnknown)
            || self.has(Code::RecoveryWaiting)
            || self.has(Code::MetadataUnchecked)
        {
            return remedy;
        }
        let failed = || self.affected.iter().filter(|host| !host.is_in_maintenance);
        let whole: Vec<_> = failed().filter(|host| is_named_whole(host)).collect();
        match whole[..] {
            [] => {}
            [host] => remedy += &format!(". If the host is lost: 'pstorage host remove {}'", host.name),
            _ => remedy += ". If a host is lost: 'pstorage host remove HOST'",
        }
        // A host whose servers all have their journals on a dead SSD, or that has one disk, looks the same as a dead one.
        let may_run = failed().filter(|host| !host.is_down || host.mds.is_empty());
        let disks: Vec<_> = may_run.flat_map(|host| &host.cs_down).collect();
        if let [first, more @ ..] = &disks[..] {
            let cs = if more.is_empty() { first.to_string() } else { "CS".into() };
            remedy += &format!(
                ". If a disk is dead: 'pstorage replace-disk {cs} DEVICE' or 'remove-disk {cs}' on its host"
            );
            if self.facts.drives.iter().any(|(of, drives)| drives.journal.is_some() && disks.contains(&of)) {
                remedy += &format!(". If the SSD of its journal is: 'pstorage replace-ssd {cs} DEVICE'");
            }
        }
        if failed().any(|host| !is_named_whole(host) && !host.mds_down.is_empty()) {
            remedy += ". If a metadata server is lost: rm-mds, then add-mds";
        }
        remedy
    }
}

/// A metadata server that is known only by its address may belong to a host that is up.
fn is_named_whole(host: &HostStat) -> bool {
    host.is_down && host.name.parse::<IpAddr>().is_err()
}

fn at_least_a_second(time: Duration) -> String {
    rounded(time.max(Duration::from_secs(1)))
}

/// "a, b and c".
fn enumerated(names: Vec<String>) -> String {
    match &names[..] {
        [first @ .., last] if (1..crate::MAX_NAMED).contains(&first.len()) => {
            format!("{} and {last}", first.join(", "))
        }
        _ => listed(names),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rules::tests::{Change, drives, healthy};
    use wire::{CsId, MdsId};

    /// Of four hosts, the first three have a metadata server, and host3 has just gone down.
    fn after(change: Change) -> Option<Outage> {
        let (mut stat, mut facts) = healthy();
        stat.mds.truncate(3);
        for (mds, cs) in stat.mds.iter_mut().zip(&stat.cs) {
            mds.addr.set_ip(cs.shard_addrs[0].ip());
        }
        stat.mds[2].available = false;
        stat.cs[2].status = CsStatus::Inactive;
        stat.chunks.standby = 9;
        facts.rebuild_in = Some(Duration::from_secs(290));
        change(&mut stat, &mut facts);
        overview(&stat, &facts, crate::judge(&stat, &facts)).outage
    }

    #[test]
    fn one_statement_stands_for_the_conditions_of_a_host_that_is_down() {
        let outage = after(|_, _| {}).unwrap();
        assert_eq!(outage.summary, "host3 is down; all data is readable; the rebuild starts in 4 minutes");
        assert_eq!(outage.codes, ["QUORUM_AT_RISK", "MDS_DOWN", "CS_INACTIVE", "CHUNKS_DEGRADED"]);
        assert!(outage.remedy.ends_with("'pstorage host remove host3'"), "{outage:?}");
        let under_new_master = after(|s, f| {
            s.cs[2].shard_addrs.clear();
            f.mds_nodes = vec![(MdsId(3), "Host3".into())];
        });
        assert_eq!(under_new_master.as_ref(), Some(&outage));
        let without_keys = after(|s, f| {
            s.cs[2].shard_addrs.clear();
            let (host, room) = ("host3".into(), String::new());
            f.mds_places = vec![wire::mds_api::MdsSite { mds: MdsId(3), host, room, witness: false }];
        });
        assert_eq!(without_keys, Some(outage));
        assert_eq!(after(|s, _| s.status = "unknown".into()), None);
        assert_eq!(after(|s, _| *s = healthy().0), None);
    }

    #[test]
    fn the_statement_promises_only_what_holds() {
        let cases: &[(&str, Change)] = &[
            ("CS#3 on host3 is down; all", |s, _| s.mds[2].available = true),
            ("MDS#3 on host3 is down; all data is readable.", |s, _| s.cs[2].status = CsStatus::Active),
            ("MDS#3 and CS#3 on host3 are down", |s, _| s.cs[3].host = "host3".into()),
            ("host3 and host4 are down", |s, _| s.cs[3].status = CsStatus::Inactive),
            ("MDS#3 on 10.0.1.3 and host3 are down", |s, _| s.cs[2].shard_addrs.clear()),
            ("for maintenance; all data is readable; nothing is rebuilt", |_, f| {
                f.cs_in_maintenance = vec![CsId(3)]
            }),
            ("down; 2 of 13 chunks can't be read or written; the", |s, _| s.chunks.offline = 2),
            ("down; writes to 2 of 13 chunks wait, and reads may; the rebuild starts now", |s, _| {
                s.chunks.blocked = 2
            }),
            ("down; blocks of 1 of 13 chunks can't be read; the", |s, _| s.chunks.lossy = 1),
            ("down; the state of the data is not known yet.", |_, f| f.is_counting = true),
            ("in 4 minutes, but needs another host", |s, _| s.cs.truncate(3)),
            ("starts in 4 minutes.", |s, _| s.repair.copying = 1),
            ("starts after mds.wd.offline_tout", |_, f| *f = Facts::default()),
            ("is paused", |s, _| s.status = "failure".into()),
            ("no replica is missing", |s, _| s.chunks.standby = 0),
            ("ends in about 3 hours", |s, _| {
                s.cs[2].status = CsStatus::Offline;
                s.repair.waiting = 9;
                s.repair.seconds_left = Some(11_000);
            }),
            ("waits for another host or more space", |s, _| {
                s.cs[2].status = CsStatus::Offline;
                s.repair.without_place = 9;
            }),
        ];
        for (expected, change) in cases {
            let summary = after(*change).unwrap().summary + ".";
            assert!(summary.contains(expected), "{expected}: {summary}");
        }
    }

    #[test]
    fn the_remedy_names_the_ssd_and_never_removes_the_last_replicas() {
        let of_disk = after(|s, f| {
            s.mds[2].available = true;
            f.drives = vec![(CsId(3), drives(&[]))];
        });
        assert!(of_disk.unwrap().remedy.contains("replace-ssd 3 DEVICE"));
        assert!(!after(|s, _| s.chunks.offline = 1).unwrap().remedy.contains("remove"));
    }
}
