//! The audit log has each change that took effect exactly once and with its user, whatever happens to the master.

use super::cluster::Cluster;
use super::hosts::mkdir;
use super::mds_disks;
use super::plan::Place;
use shards::sim::CrashKind;
use std::time::Duration;
use wire::ClientId;
use wire::mds_api::{AuditCaller, AuditEntry, AuditQuery, AuditRequest, MdsReply, MdsRequest};
use wire::property::IOPS_LIMIT;

const USER: &str = "alice";
const ROUNDS: u64 = 3;

/// In each round the administrator clones a disk, and the master fails: before it has committed that, or after, and its
/// answer is lost. The administrator's client sends the request again.
pub fn changes_are_recorded_once(seed: u64) -> Result<(), String> {
    let mut cluster = mds_disks::at_rest_with(seed)?.0;
    let admin = cluster.admin;
    cluster.ask(AuditRequest::Declare(AuditCaller { user: USER.into(), ..AuditCaller::default() }).into())?;
    let parent = mkdir(&mut cluster, admin, "audited")?;
    let file = cluster.put_block(admin, parent, "template.qcow2")?;
    cluster.run_for(Duration::from_secs(3))?; // The writer returns its lease.
    let mut expected = vec!["create /audited/template.qcow2".to_string()];
    for round in 0..ROUNDS {
        let name = format!("disk{round}");
        let clone = MdsRequest::Clone { client: ClientId(0), file, parent, name: format!("{name}.qcow2") };
        let master = Place::Mds(cluster.master().ok_or("no master")?);
        cluster.world.cut_one_way(cluster.ip(master), cluster.admin_ip());
        cluster.order("clone", clone.clone());
        cluster.run_for(Duration::from_micros([50_000, 100, 1000][((seed + round) % 3) as usize]))?;
        cluster.crash(master, if seed.is_multiple_of(2) { CrashKind::Power } else { CrashKind::Process });
        cluster.run_for(Duration::from_secs(5))?;
        cluster.world.heal_all();
        cluster.start(master);
        cluster.run_for(Duration::from_secs(1))?;
        if cluster.ask(clone).is_ok() {
            return Err(format!("the first clone to {name} has not arrived"));
        }
        cluster.set_property(file, IOPS_LIMIT, &(1000 + round).to_string())?;
        let old = round.checked_sub(1).map_or("none".into(), |round| (1000 + round).to_string());
        expected.push(format!("clone /audited/template.qcow2 /audited/{name}.qcow2"));
        expected.push(format!("set-attr /audited/template.qcow2 {IOPS_LIMIT} {old} {}", 1000 + round));
    }
    let entries = entries(&mut cluster)?;
    let found: Vec<String> = entries.iter().map(words).collect();
    if found != expected {
        return Err(format!("the audit log has {found:?}, and not {expected:?}"));
    }
    if let Some(entry) = entries.iter().find(|entry| entry.author.user != USER) {
        return Err(format!("an entry of the audit log lacks its user: {entry:?}"));
    }
    cluster.same_state_everywhere()
}

fn entries(cluster: &mut Cluster) -> Result<Vec<AuditEntry>, String> {
    let query = AuditQuery { path: "/audited".into(), first: 0, is_backwards: false, limit: 100 };
    match cluster.ask(AuditRequest::List(query).into())? {
        MdsReply::Audit(page) => Ok(page.entries),
        other => Err(format!("no audit log: {other:?}")),
    }
}

fn words(AuditEntry { action, path, target, name, old, new, .. }: &AuditEntry) -> String {
    [path, target, name, old, new].into_iter().flatten().fold(action.clone(), |text, word| text + " " + word)
}
