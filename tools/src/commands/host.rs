//! `host`: fences hosts, so that their guests can be started elsewhere. `setup` removes them and changes their address.

use super::room;
use super::setup::{remove_host, set_address};
use crate::{Context, Outcome, tables};
use admin::mds_link::MdsLink;
use serde_json::json;
use shards::host::host_name;
use std::collections::HashSet;
use std::process::ExitCode;
use std::time::Duration;
use wire::ask;
use wire::mds_api::{CsStatus, KnownHost};

const POLL_EVERY: Duration = Duration::from_millis(50);

#[derive(clap::Subcommand)]
pub enum Action {
    /// Takes all files from a host, and returns when nothing there can change them. Its servers go on.
    ///
    /// Example: pstorage -c pcs1 host fence node3
    Fence {
        /// Name of the host, as in 'host list'.
        #[arg(required_unless_present = "room")]
        host: Option<String>,
        /// Of two sites: all hosts that have a server in this room.
        #[arg(long, conflicts_with = "host")]
        room: Option<String>,
        /// Fence it although the cluster knows no host of this name, or the room has won a split.
        #[arg(short = 'f', long)]
        force: bool,
        #[command(flatten)]
        consent: crate::Consent,
    },
    /// Lets a fenced host use the cluster again. Files that it had open must be opened anew. Refused on that host itself, and
    /// while guests that have lost their disks still run there.
    ///
    /// Example: pstorage -c pcs1 host unfence node3
    Unfence {
        /// Name of the host, as in 'host list'.
        #[arg(required_unless_present = "room")]
        host: Option<String>,
        /// Of two sites: all hosts that have a server in this room.
        #[arg(long, conflicts_with = "host")]
        room: Option<String>,
        /// Also on the fenced host itself, and although its old guests still run.
        #[arg(short = 'f', long)]
        force: bool,
    },
    /// Prints 'fenced', 'fencing' or 'unfenced'.
    ///
    /// Example: pstorage -c pcs1 host status node3
    Status {
        /// Name of the host, as in 'host list'.
        #[arg(required_unless_present = "room")]
        host: Option<String>,
        /// Of two sites: probe the link, and tell whether this room goes on. Exit status 0: 'up' or 'won'; 3: 'lost',
        /// 'behind' or 'undecided'; 1: no answer. [default: the room of this host]
        #[arg(long, conflicts_with = "host")]
        room: Option<Option<String>>,
    },
    /// Makes a metadata server the witness of two sites: it votes, and never stays the master while another one can be.
    ///
    /// Example: pstorage -c pcs1 host set-witness node3
    SetWitness {
        /// Name of its host, or its number as stat shows it.
        server: String,
        /// Make it an ordinary metadata server.
        #[arg(long)]
        clear: bool,
    },
    /// Lists the hosts that the cluster knows, whether they are up, and which of them are fenced. A host is up if a server, a
    /// mount or another program on it is connected to the master.
    ///
    /// Example: pstorage -c pcs1 host list
    List,
    /// Removes another host, which may be dead: drains or drops its chunk servers, removes its metadata server, and revokes
    /// its key. On the removed host it removes units and mounts. Repeat it to continue after a failure.
    ///
    /// Example: pstorage host remove node3
    Remove(remove_host::Arguments),
    /// Gives the servers of this host another address, and restarts them one at a time. Repeat it to continue after a failure.
    ///
    /// Example: pstorage host set-address 10.30.200.103
    SetAddress(set_address::Arguments),
}

pub fn host(context: &Context, action: Action) -> Outcome<ExitCode> {
    if let Action::Fence { host, room, consent, .. } = &action {
        let hosts = host
            .clone()
            .unwrap_or_else(|| format!("the hosts of room {}", room.as_deref().unwrap_or_default()));
        consent.ask(&format!(
            "Fence {hosts}? Guests that run there lose their disks until they are started anew."
        ))?;
    }
    let done = match action {
        Action::Status { host: None, room } => return room::status(context, room.flatten().as_deref()),
        Action::Fence { host: None, room, force, .. } => {
            room::fence(context, &room.unwrap_or_default(), force)
        }
        Action::Unfence { host: None, room, force } => {
            room::unfence(context, &room.unwrap_or_default(), force)
        }
        Action::SetWitness { server, clear } => room::set_witness(context, &server, !clear),
        Action::Remove(arguments) => remove_host::remove_host(context, &arguments),
        Action::SetAddress(arguments) => set_address::set_address(context, &arguments),
        Action::Fence { host: Some(host), force, .. } => {
            let mut link = context.link()?;
            link.ask(ask::Fence { host: host.clone(), by: host_name(), force })?;
            let known = await_fence(&mut link, &host)?;
            if known.fence.is_none() {
                return Err(format!("{host} was unfenced meanwhile: 'pstorage get-event' shows by whom"));
            }
            context.tell(facts(&known), &format!("{host} is fenced. Its guests can be started elsewhere."))
        }
        Action::Unfence { host: Some(host), force, .. } => {
            let (known, was_fenced) = unfence_one(&mut context.link()?, &host, force)?;
            let outcome = if was_fenced { "is unfenced" } else { "was not fenced" };
            context.tell(facts(&known), &format!("{host} {outcome}."))
        }
        Action::Status { host: Some(host), .. } => {
            let known = find(&mut context.link()?, &host)?;
            context.tell(facts(&known), state(&known))
        }
        Action::List => {
            let mut link = context.link()?;
            let hosts = list(&mut link)?;
            let up = are_up(&mut link, &hosts)?;
            let with_up = |(host, is_up): (&KnownHost, &Option<bool>)| {
                let mut facts = facts(host);
                facts["up"] = json!(is_up);
                facts
            };
            let all: Vec<_> = hosts.iter().zip(&up).map(with_up).collect();
            context.tell_page(json!({ "hosts": all }), &table(&hosts, &up))
        }
    };
    done.map(|()| ExitCode::SUCCESS)
}

/// Also returns whether the host was fenced.
pub(super) fn unfence_one(link: &mut MdsLink, host: &str, force: bool) -> Outcome<(KnownHost, bool)> {
    let known = await_fence(link, host)?;
    let by = host_name();
    if known.fence.is_some() && by.eq_ignore_ascii_case(host) && !force {
        return Err(format!(
            "{host} can't unfence itself, because its guests may run elsewhere by now: end its old guests, and then run \
             this command on another host, or add --force"
        ));
    }
    match force {
        false => link.ask(ask::UnfenceUnlessGuests { host: host.into(), by })?,
        true => link.ask(ask::Unfence { host: host.into(), by })?,
    }
    let was_fenced = known.fence.is_some();
    Ok((KnownHost { fence: None, ..known }, was_fenced))
}

pub(super) fn list(link: &mut MdsLink) -> Outcome<Vec<KnownHost>> {
    Ok(link.ask(ask::ListHosts)?)
}

/// `None` if this node may not ask, or a new master may yet hear from the host.
fn are_up(link: &mut MdsLink, hosts: &[KnownHost]) -> Outcome<Vec<Option<bool>>> {
    let stat = match link.ask(ask::GetClusterStat) {
        Err(error) if error.is_denied() => return Ok(vec![None; hosts.len()]),
        stat => stat?,
    };
    // Only an administrator may ask for the nodes. They tell of hosts that have neither a chunk server nor a client.
    let nodes = match link.ask(ask::ListNodes) {
        Ok(nodes) => nodes,
        Err(error) if error.status().is_none() => return Err(error.into()),
        Err(_) => Vec::new(),
    };
    let servers = stat.cs.iter().filter(|cs| cs.status == CsStatus::Active).map(|cs| &cs.host);
    let clients = stat.clients.iter().filter(|client| client.load.is_some()).map(|client| &client.host);
    let nodes = nodes.iter().filter(|node| node.connections > 0).map(|node| &node.name);
    let mut places = admin::sites::ask(link, false)?.mds;
    places.retain(|place| stat.mds.iter().any(|mds| mds.mds == place.mds && mds.available));
    let heard: HashSet<String> = servers
        .chain(places.iter().map(|place| &place.host))
        .chain(clients)
        .chain(nodes)
        .map(|host| host.to_ascii_lowercase())
        .collect();
    let is_up = |known: &KnownHost| {
        let is_heard = heard.contains(&known.host.to_ascii_lowercase());
        (is_heard || stat.status != "unknown").then_some(is_heard)
    };
    Ok(hosts.iter().map(is_up).collect())
}

/// Refuses a mistyped name. A node that may not list the hosts is believed.
pub(super) fn check_known(link: &mut MdsLink, host: &str) -> Outcome {
    match list(link) {
        Ok(hosts) if !hosts.iter().any(|known| known.host.eq_ignore_ascii_case(host)) => {
            Err(format!("the cluster knows no host '{host}': see 'pstorage host list'"))
        }
        _ => Ok(()),
    }
}

fn find(link: &mut MdsLink, host: &str) -> Outcome<KnownHost> {
    let known = list(link)?.into_iter().find(|known| known.host.eq_ignore_ascii_case(host));
    Ok(known.unwrap_or_else(|| KnownHost { host: host.into(), ..KnownHost::default() }))
}

/// Waits until the host's fence is complete, if it has one. A master needs no answer of anybody but the quorum for that.
pub(super) fn await_fence(link: &mut MdsLink, host: &str) -> Outcome<KnownHost> {
    loop {
        let known = find(link, host)?;
        if known.fence.as_ref().is_none_or(|fence| fence.is_complete) {
            return Ok(known);
        }
        std::thread::sleep(POLL_EVERY);
    }
}

fn state(host: &KnownHost) -> &'static str {
    match &host.fence {
        None => "unfenced",
        Some(fence) if fence.is_complete => "fenced",
        Some(_) => "fencing",
    }
}

pub(super) fn facts(host: &KnownHost) -> serde_json::Value {
    let fence = host.fence.as_ref();
    json!({
        "host": host.host, "state": state(host), "cs": host.cs, "clients": host.clients,
        "fenced_at_ms": fence.map(|fence| fence.since_ms), "fenced_by": fence.map(|fence| &fence.by),
    })
}

fn table(hosts: &[KnownHost], up: &[Option<bool>]) -> String {
    let mut table = tables::table(&["HOST", "CHUNK_SERVERS", "CLIENTS", "STATE", "FENCED_BY", "STATUS"]);
    for (host, is_up) in hosts.iter().zip(up) {
        let by = host.fence.as_ref().map_or("-", |fence| &fence.by);
        table.add_row([
            host.host.clone(),
            host.cs.len().to_string(),
            host.clients.to_string(),
            state(host).into(),
            by.into(),
            is_up.map_or("unknown", |is_up| if is_up { "up" } else { "down" }).into(),
        ]);
    }
    table.to_string()
}
