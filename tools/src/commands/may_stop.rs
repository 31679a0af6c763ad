//! `may-stop`: whether the cluster can spare servers of this host. The package asks before it restarts one, and
//! `pstorage-shutdown.service` before the host goes down (docs/internals/hosts.md).

use super::services;
use crate::{Context, Outcome};
use admin::mds_link::MdsLink;
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::{Duration, Instant};
use wire::ask;
use wire::mds_api::{ClientInfo, CsStatus};
use wire::{CsId, MdsId};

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
    let stat = link.ask(ask::GetClusterStat)?;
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
        let looked =
            link.ask(ask::GetClusterStat).and_then(|stat| Ok((risks(&mut link, &host, servers)?, stat)));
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
    link.ask(ask::MayStop { host: host.into(), cs: servers.cs.clone(), mds: servers.mds.clone() })
}
