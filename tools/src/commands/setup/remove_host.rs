//! `host remove`: removes the chunk servers, the metadata server and the keys of another host, which may be dead.

use super::member::{self, LocalMds, USUAL_MDS_COUNT};
use super::membership::{self, Membership, is_this_host};
use super::network::NetworkCheck;
use super::refusal::{Refusal, unchanged};
use super::removal::Removal;
use super::sites::{Layout, Room};
use super::{Common, Setup, address, chunk_server, erase, idempotent, leave};
use crate::commands::{maintenance, make_mds, volume};
use crate::{Context, Outcome, parse_id};
use admin::mds_link::MdsLink;
use admin::operations::volumes;
use serde_json::json;
use std::net::SocketAddr;
use wire::ask;
use wire::mds_api::{CsInfo, CsStatus, MdsInfo, NodeInfo};
use wire::{CsId, MdsId, Status};

#[derive(clap::Args)]
pub struct Arguments {
    /// Name of the host, as in 'host list'.
    host: String,
    /// A metadata server of that host that the cluster does not recognise as such.
    #[arg(long, value_name = "ID", value_parser = |s: &str| parse_id("MDS", s))]
    mds: Vec<u32>,
    /// Create no metadata server on this host, although fewer than three remain.
    #[arg(long)]
    no_mds: bool,
    /// Remove it although it has files in use, or the other hosts can't take its replicas. The last good replica of a chunk
    /// is never dropped.
    #[arg(short = 'f', long)]
    force: bool,
    /// Do not ask before servers that are down are dropped. Without a terminal nothing is asked either.
    #[arg(short = 'y', long)]
    yes: bool,
    /// On the removed host: erase the drives of these chunk servers. The removal has named those that it has drained.
    #[arg(long, value_name = "CS", value_delimiter = ',', value_parser = |s: &str| parse_id("CS", s))]
    erase: Vec<u32>,
    #[command(flatten)]
    network: NetworkCheck,
    #[command(flatten)]
    common: Common,
}

/// What the cluster has of a host, with what was removed already.
struct Parts {
    cs: Vec<CsInfo>,
    mds: Vec<MdsInfo>,
    nodes: Vec<NodeInfo>,
}

struct Plan {
    parts: Parts,
    removal: Removal,
    /// The address of a metadata server on this host that takes the place of the removed one.
    successor: Option<SocketAddr>,
}

pub fn remove_host(context: &Context, arguments: &Arguments) -> Outcome {
    let host = &arguments.host;
    let setup = &Setup::begin(context, None, &arguments.common)?;
    if is_this_host(host) {
        let drained: Vec<CsId> = arguments.erase.iter().copied().map(CsId).collect();
        return leave::leave(setup, host, &drained);
    }
    if !arguments.erase.is_empty() {
        return Err(format!("--erase works only on {host} itself, once it is removed. Nothing was changed"));
    }
    let membership = &Membership::ask(setup)?;
    let Plan { parts, mut removal, successor } = plan(setup, membership, arguments).map_err(unchanged)?;
    // Only now does the master add up the space that all these servers need.
    removal.begin_drains(setup).map_err(unchanged)?;
    // The metadata server goes before the chunk servers, which may be all that tells its host.
    if let Some(addr) = successor {
        let dir = match LocalMds::find(setup)? {
            Some(own) => own.dir,
            None => member::add_mds(setup, membership, addr, None, false)?.expect("there is no limit"),
        };
        member::start_mds(setup, &dir)?;
        member::await_vote(setup, &dir)?;
        member::enable_backups(setup, true)?;
    }
    for mds in &parts.mds {
        member::remove_mds(setup, membership, mds, &format!("remove MDS#{} at {}", mds.mds, mds.addr))?;
    }
    // The replicas of a host in maintenance are not rebuilt.
    member::end_maintenance(setup, host)?;
    let mut drained = removal.to_drain();
    removal.run(setup)?;
    parts.nodes.iter().try_for_each(|node| member::revoke(setup, node))?;
    forget_clients(setup, host, !parts.nodes.is_empty())?;
    let cs: Vec<_> = parts.cs.iter().map(|info| info.cs).collect();
    let mds: Vec<_> = parts.mds.iter().map(|info| info.mds).collect();
    let nodes: Vec<_> = parts.nodes.iter().map(|info| info.node).collect();
    if !drained.is_empty() && !setup.steps.is_dry_run() && erase::check_needless(setup).is_err() {
        drained.clear();
    }
    let facts = json!({ "host": host, "cs": cs, "mds": mds, "nodes": nodes, "drained": drained });
    setup.end(facts, &advice(setup, host, &parts, &drained)?)
}

fn plan(setup: &Setup, membership: &Membership, arguments: &Arguments) -> Outcome<Plan> {
    if !membership.rights.is_admin() {
        return Err(Refusal::NeedsAdmin("removing a host").into());
    }
    let host = &arguments.host;
    let link = &mut setup.context.link()?;
    let parts = find_parts(link, membership, arguments)?;
    let check = ask::CheckMaintenance { host: host.clone(), mds: Vec::new() };
    if link.ask(check).is_err_and(|why| why.status() == Some(Status::InvalidArgument)) {
        return Err(Refusal::AmbiguousHost(host.clone()).into());
    }
    let services = link.ask(ask::HostServices { host: host.clone(), mds: Vec::new() })?.services;
    let is_up = parts.nodes.is_empty() || parts.nodes.iter().any(|node| node.connections > 0);
    let uses: Vec<String> = services
        .iter()
        .filter(|service| maintenance::is_needed(service))
        .map(maintenance::describe_use)
        .collect();
    if is_up && !uses.is_empty() && !arguments.force {
        return Err(Refusal::HostInUse(host.clone(), uses.join("; ")).into());
    }
    let successor = plan_successor(setup, membership, &parts, arguments)?;
    for mds in parts.mds.iter().filter(|_| successor.is_none()) {
        idempotent::may_remove_mds(link, mds.mds)?;
    }
    let removal = Removal::of(&parts.cs).checked(setup, membership, arguments.force)?;
    removal.confirm(setup, arguments.yes, |_| true)?;
    Ok(Plan { parts, removal, successor })
}

fn find_parts(link: &mut MdsLink, membership: &Membership, arguments: &Arguments) -> Outcome<Parts> {
    let host = &arguments.host;
    let nodes = membership::nodes_of(link, host)?;
    if nodes.iter().any(|node| Some(node.node) == link.node()) {
        return Err(Refusal::OwnHost(host.clone()).into());
    }
    if nodes.iter().filter(|node| node.connections > 0).count() > 1 {
        return Err(Refusal::AmbiguousHost(host.clone()).into());
    }
    let cs: Vec<CsInfo> =
        membership.stat.cs.iter().filter(|info| info.host.eq_ignore_ascii_case(host)).cloned().collect();
    let mut ids = membership::mds_on(link, &nodes)?;
    // A host without a key of its own may still run a metadata server, such as a witness.
    if nodes.is_empty() && cs.is_empty() {
        let places = admin::sites::ask(link, false)?.mds;
        ids.extend(
            places.iter().filter(|place| place.host.eq_ignore_ascii_case(host)).map(|place| place.mds),
        );
        if ids.len() > 1 {
            return Err(Refusal::AmbiguousHost(host.clone()).into());
        }
    }
    for id in arguments.mds.iter().map(|id| MdsId((*id).into())) {
        // The cluster forgets removed servers, so a repeated command may name any earlier one.
        if membership.stat.mds.iter().all(|info| info.mds.0 + 1 < id.0) {
            return Err(Refusal::NoSuchMds(id).into());
        }
        ids.push(id);
    }
    // Another host may have been given the address of a dead one.
    let shares_address = |mds: &MdsInfo| {
        let mut peers = cs.iter().filter(|info| {
            info.status == CsStatus::Active || info.status != CsStatus::Dropped && !mds.available
        });
        peers.any(|info| info.shard_addrs.iter().any(|addr| addr.ip() == mds.addr.ip()))
    };
    let mds: Vec<MdsInfo> = membership
        .stat
        .mds
        .iter()
        .filter(|mds| ids.contains(&mds.mds) || shares_address(mds))
        .cloned()
        .collect();
    if cs.is_empty() && nodes.is_empty() && ids.is_empty() {
        return Err(Refusal::NoSuchHost(host.clone()).into());
    }
    Ok(Parts { cs, mds, nodes })
}

/// Only a host with chunk servers gets one: any other may be the administrator's desktop.
fn plan_successor(
    setup: &Setup,
    membership: &Membership,
    parts: &Parts,
    arguments: &Arguments,
) -> Outcome<Option<SocketAddr>> {
    let staying = || membership.stat.mds.iter().filter(|mds| parts.mds.iter().all(|old| old.mds != mds.mds));
    if parts.mds.is_empty() || arguments.no_mds {
        return Ok(None);
    }
    if let Some(own) = LocalMds::find(setup)? {
        // An interrupted command may have made it.
        let is_unfinished = |mds: &MdsInfo| {
            !mds.voter
                || parts.mds.iter().all(|old| old.mds < mds.mds)
                    && membership.stat.mds.len() > USUAL_MDS_COUNT
        };
        return Ok(staying().find(|mds| mds.mds == own.control.id && is_unfinished(mds)).map(|mds| mds.addr));
    }
    if staying().filter(|mds| mds.voter).count() >= USUAL_MDS_COUNT
        || chunk_server::of_host(setup)?.is_empty()
    {
        return Ok(None);
    }
    // Of two sites, a server elsewhere would give one of them the majority.
    let layout = Layout::ask(&mut setup.context.link()?, membership)?;
    let room = Room::plan(setup, None)?;
    if layout.is_some_and(|layout| !parts.mds.iter().all(|old| layout.is_in_own_site(old.mds, &room))) {
        return Ok(None);
    }
    let addr = SocketAddr::new(address::for_servers(setup, membership, None)?, mds::control::DEFAULT_PORT);
    make_mds::check_added_mds(addr, &LocalMds::usual_dir(setup))?;
    arguments.network.for_metadata_server(setup, membership, addr)?;
    Ok(Some(addr))
}

/// `health` would wait for the host's disk daemon for ever, and show its fence.
fn forget_clients(setup: &Setup, host: &str, is_revoked: bool) -> Outcome {
    let link = &mut setup.context.link()?;
    for recorded in volumes::records(link, wire::ROOT, host)? {
        let what = format!("detach {} from {host}", recorded.path);
        setup.steps.run(&what, || volume::forget_attachments(link, recorded.file, host))?;
    }
    // Without a key to revoke, only the fence keeps the host out.
    if is_revoked && crate::commands::host::await_fence(link, host)?.fence.is_some() {
        let request = ask::Unfence { host: host.into(), by: shards::host::host_name() };
        setup.steps.run(&format!("remove the fence of {host}"), || Ok(link.ask(request)?))?;
    }
    Ok(())
}

fn advice(setup: &Setup, host: &str, parts: &Parts, drained: &[CsId]) -> Outcome<Vec<String>> {
    let mut link = setup.context.link()?;
    let stat = link.ask(ask::GetClusterStat)?;
    let mut lines = vec![format!(
        "{host} is removed. If its system stays in use, the same command there removes its units and mounts."
    )];
    if !drained.is_empty() {
        let ids = drained.iter().map(CsId::to_string).collect::<Vec<_>>().join(",");
        lines.push(format!(
            "To erase its drained drives too, run there instead: pstorage host remove {host} --erase {ids}"
        ));
    }
    let is_undrained = |info: &&CsInfo| !drained.contains(&info.cs);
    lines.extend(parts.cs.iter().filter(is_undrained).map(|info| erase::advice(info.cs)));
    if parts.nodes.is_empty() && link.node().is_some() {
        lines.push(format!("No key has the name {host}: see list-nodes, and use deauth-node."));
    }
    if let Some(layout) = Layout::with_this_host(&mut link, false) {
        lines.extend(layout.advice());
    } else if !parts.mds.is_empty() && (stat.mds.len() < USUAL_MDS_COUNT || stat.mds.len() % 2 == 0) {
        let left = shards::plural(stat.mds.len(), "metadata server");
        lines.push(format!("The cluster has {left}: run 'pstorage join --mds' on a host without one."));
    }
    for mds in stat.mds.iter().filter(|mds| !mds.available) {
        lines.push(format!(
            "MDS#{0} at {1} is down. If it was on {host}, repeat this with --mds {0}.",
            mds.mds, mds.addr
        ));
    }
    lines.extend(super::add_disk::advice_on_hosts(setup, &stat));
    Ok(lines)
}
