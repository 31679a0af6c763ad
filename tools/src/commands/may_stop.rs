//! `may-stop`: whether the cluster can spare servers of this host. The package asks before it restarts one, and
//! `pstorage-shutdown.service` before the host goes down (docs/internals/hosts.md).

use super::health::ask_with_stat;
use super::services;
use crate::mds_link::MdsLink;
use crate::{Context, Outcome};
use health::Code;
use serde_json::json;
use shards::plural;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::{Duration, Instant};
use wire::mds_api::{
    ClientInfo, ClusterStat, CsStatus, Health, HostReply, HostRequest, MdsReply, MdsRequest,
};
use wire::{CsId, Feature, MdsId};

const POLL_EVERY: Duration = Duration::from_millis(500);
/// Clients without open files get this long to unmount, for which they need a master.
const IDLE_CLIENTS_GET: Duration = Duration::from_secs(10);

#[derive(clap::Args)]
pub struct Arguments {
    /// Directories of servers. [default: all that run on this host]
    dirs: Vec<PathBuf>,
    /// All servers of this room, in their place.
    #[arg(long, conflicts_with_all = ["dirs", "or_unused"])]
    room: Option<String>,
    /// Ask again for this long.
    #[arg(long = "wait", value_name = "DURATION", default_value = "0",
          value_parser = shards::input::seconds(0..=24 * 3600))]
    wait_s: u64,
    /// They may also stop when no other host uses the cluster, or it has no master: for a shutdown of all hosts.
    #[arg(long)]
    or_unused: bool,
}

/// Servers of one cluster.
#[derive(Default)]
pub(super) struct Servers {
    pub cs: Vec<CsId>,
    pub mds: Vec<MdsId>,
}

impl std::fmt::Display for Servers {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let names =
            self.cs.iter().map(|cs| format!("CS#{cs}")).chain(self.mds.iter().map(|id| format!("MDS#{id}")));
        f.write_str(&names.collect::<Vec<_>>().join(", "))
    }
}

pub fn may_stop(context: &Context, arguments: &Arguments) -> Outcome {
    let until = Instant::now() + Duration::from_secs(arguments.wait_s);
    let (mut facts, mut lines) = (Vec::new(), Vec::new());
    let found = match &arguments.room {
        Some(room) => find_room(context, room)?,
        None => find_servers(context, &arguments.dirs)?,
    };
    for (cluster, servers) in found {
        let of = Context { cluster: Some(cluster.clone()), ..context.clone() };
        let reason = await_leave(&of, &servers, arguments.or_unused, until)
            .map_err(|why| format!("cluster '{cluster}' can't spare {servers}: {why}"))?;
        lines.push(format!("{servers} of cluster '{cluster}' may stop: {reason}."));
        facts.push(json!({ "cluster": cluster, "cs": servers.cs, "mds": servers.mds, "reason": reason }));
    }
    let text = if lines.is_empty() { "No server runs on this host.".into() } else { lines.join("\n") };
    context.tell_page(json!({ "clusters": facts }), &text)
}

fn find_room(context: &Context, room: &str) -> Outcome<BTreeMap<String, Servers>> {
    let mut link = context.link()?;
    let stat = link.stat(&MdsRequest::ClusterStat)?;
    let is_there = |location: &str| !room.is_empty() && mds::state::room_of(location) == room;
    let cs = || stat.cs.iter().filter(|cs| cs.status != CsStatus::Dropped && is_there(&cs.location));
    let places = admin::sites::ask(&mut link, false).map(|sites| sites.mds).unwrap_or_default();
    let mds = stat.mds.iter().filter(|mds| {
        cs().flat_map(|cs| &cs.shard_addrs).any(|addr| addr.ip() == mds.addr.ip())
            || places.iter().any(|place| place.mds == mds.mds && is_there(&place.room))
    });
    let servers = Servers { cs: cs().map(|cs| cs.cs).collect(), mds: mds.map(|mds| mds.mds).collect() };
    if servers.cs.is_empty() && servers.mds.is_empty() {
        return Err(format!(
            "no server is in room '{}': 'pstorage stat' lists their locations",
            shards::input::excerpt(room)
        ));
    }
    Ok(BTreeMap::from([(stat.cluster.clone(), servers)]))
}

fn find_servers(context: &Context, dirs: &[PathBuf]) -> Outcome<BTreeMap<String, Servers>> {
    let dirs = match dirs {
        [] => services::of_host(context)?
            .into_iter()
            .filter(|s| s.status == "running")
            .map(|s| s.path)
            .collect(),
        named => named.to_vec(),
    };
    let mut found = BTreeMap::<String, Servers>::new();
    for dir in dirs {
        let card = shards::control::peek(&dir).unwrap_or_default();
        let no_server =
            || format!("{} is not the directory of a server: see 'pstorage list-services'", dir.display());
        let (cluster, id) = card["cluster"].as_str().zip(card["id"].as_u64()).ok_or_else(no_server)?;
        if context.cluster.as_ref().is_some_and(|named| named != cluster) {
            return Err(format!("{} is a server of cluster '{cluster}'", dir.display()));
        }
        let servers = found.entry(cluster.into()).or_default();
        match card["service"].as_str() {
            Some("mds") => servers.mds.push(MdsId(id)),
            Some("cs") => servers.cs.push(CsId(u32::try_from(id).map_err(|_| no_server())?)),
            _ => return Err(no_server()),
        }
    }
    Ok(found)
}

/// Returns why the servers may stop, or else why they may not.
fn await_leave(
    context: &Context,
    servers: &Servers,
    or_unused: bool,
    until: Instant,
) -> Outcome<&'static str> {
    let (mut link, host) = (context.link()?, shards::host::host_name());
    let (mut used_at, mut told) = (Instant::now(), String::new());
    loop {
        // An error comes only after the time of several elections.
        let looked = link
            .stat(&MdsRequest::ClusterStat)
            .and_then(|stat| Ok((risks(&mut link, &host, servers)?, stat)));
        let why = match looked {
            Ok((risks, _)) if risks.is_empty() => return Ok("it can spare them"),
            Ok((risks, stat)) if or_unused => {
                let others = || stat.clients.iter().filter(|client| client.host != host);
                let users = hosts_of(others().filter(|client| client.leases > 0));
                if !users.is_empty() {
                    used_at = Instant::now();
                } else if others().next().is_none() || used_at.elapsed() >= IDLE_CLIENTS_GET {
                    return Ok("no other host uses it");
                }
                let users = if users.is_empty() { hosts_of(others()) } else { users };
                format!("{}; it is in use on {users}", risks.join("; "))
            }
            Ok((risks, _)) => risks.join("; "),
            Err(_) if or_unused && !link.has_master() => return Ok("it has no master"),
            Err(why) if why.is_denied() => return Err(why.into()),
            Err(why) => why.to_string(),
        };
        if Instant::now() >= until {
            return Err(why);
        }
        // Counts change all the time.
        let gist: String = why.chars().filter(|c| !c.is_ascii_digit()).collect();
        if gist != told && !context.json {
            println!("Waiting to stop {servers}: {why}.");
            told = gist;
        }
        std::thread::sleep(POLL_EVERY);
    }
}

fn hosts_of<'a>(clients: impl Iterator<Item = &'a ClientInfo>) -> String {
    let hosts: BTreeSet<&str> = clients.map(|client| &*client.host).collect();
    hosts.into_iter().take(health::MAX_NAMED).collect::<Vec<_>>().join(", ")
}

pub(super) fn risks(link: &mut MdsLink, host: &str, servers: &Servers) -> admin::Result<Vec<String>> {
    if !link.cluster_info().level.has(Feature::HostServices) {
        let (stat, health) = ask_with_stat(link)?;
        return Ok(risks_by_counts(&stat, &health, servers));
    }
    let request =
        HostRequest::MayStop { host: host.into(), cs: servers.cs.clone(), mds: servers.mds.clone() };
    match link.ask(&request.into())? {
        MdsReply::Hosts(reply) => match *reply {
            HostReply::Risks(risks) => Ok(risks),
            _ => Err(admin::Error::UnexpectedReply),
        },
        _ => Err(admin::Error::UnexpectedReply),
    }
}

/// Before `upgrade --finalize` only the totals of `stat` are known, so any chunk that lacks a replica counts.
fn risks_by_counts(stat: &ClusterStat, health: &Health, servers: &Servers) -> Vec<String> {
    let mut risks = Vec::new();
    let voters = || stat.mds.iter().filter(|mds| mds.voter);
    let left = voters().filter(|mds| mds.available && !servers.mds.contains(&mds.mds)).count();
    if 2 * left <= voters().count() {
        risks.push(format!(
            "the metadata servers would have no quorum ({left} of {} remain)",
            voters().count()
        ));
    }
    let holders = || stat.cs.iter().filter(|cs| cs.replicas > 0);
    if holders().all(|cs| !servers.cs.contains(&cs.cs)) {
        return risks;
    }
    let (chunks, policy) = (&stat.chunks, &stat.default_policy);
    if stat.status == "unknown" || health.conditions.iter().any(|c| c.code == Code::HealthUnknown.name()) {
        risks.push("the master is still counting the chunks".into());
    } else if let Some(down) = holders().find(|cs| cs.status == CsStatus::Inactive) {
        risks.push(format!("CS#{} is down", down.cs));
    } else if chunks.healthy < chunks.total {
        risks.push(format!(
            "{} would be at risk, as not healthy",
            plural(chunks.total - chunks.healthy, "chunk")
        ));
    } else if chunks.unique > 0 {
        risks.push(format!("{} may have no other replica", plural(chunks.unique, "chunk")));
    } else if policy.normal <= policy.minimum {
        risks.push(format!("writes would stop with replicas={}:{}", policy.normal, policy.minimum));
    }
    risks
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cluster_that_is_not_finalized_spares_a_server_only_if_nothing_else_is_missing() {
        let risks = |change: fn(&mut ClusterStat), cs: &[u32], mds: &[u64]| {
            let mut stat = crate::sample::cluster(3);
            (stat.default_policy.normal, stat.default_policy.minimum) = (3, 2);
            stat.chunks = wire::mds_api::ChunkCounts { total: 9, healthy: 9, ..Default::default() };
            stat.cs.iter_mut().for_each(|cs| (cs.status, cs.replicas) = (CsStatus::Active, 9));
            stat.mds.iter_mut().for_each(|mds| (mds.available, mds.voter) = (true, true));
            change(&mut stat);
            let servers = Servers {
                cs: cs.iter().copied().map(CsId).collect(),
                mds: mds.iter().copied().map(MdsId).collect(),
            };
            let health = Health { status: stat.status.clone(), conditions: Vec::new() };
            risks_by_counts(&stat, &health, &servers).join("; ")
        };
        assert_eq!(risks(|_| {}, &[1], &[1]), "");
        assert!(risks(|stat| stat.mds[2].available = false, &[], &[1]).contains("1 of 3 remain"));
        assert_eq!(risks(|stat| stat.mds[2].available = false, &[1], &[]), "");
        assert_eq!(risks(|stat| stat.cs[2].status = CsStatus::Inactive, &[1], &[]), "CS#3 is down");
        assert_eq!(risks(|stat| stat.cs[2].status = CsStatus::Inactive, &[], &[1]), "");
        assert!(risks(|stat| stat.chunks.healthy = 7, &[1], &[]).starts_with("2 chunks"));
        assert!(risks(|stat| stat.chunks.unique = 1, &[1], &[]).contains("no other replica"));
        assert!(risks(|stat| stat.default_policy.minimum = 3, &[1], &[]).contains("3:3"));
        assert_eq!(risks(|stat| (stat.chunks.unique, stat.cs[0].replicas) = (1, 0), &[1], &[]), "");
    }
}
