//! `host set-address`: gives all servers of this host another address. They keep their numbers and their data.

use super::member::{self, LocalMds};
use super::membership::Membership;
use super::network::NetworkCheck;
use super::refusal::{Refusal, unchanged};
use super::restarts::Restarts;
use super::{Common, Setup, address, chunk_server};
use crate::commands::configure::Changes;
use crate::commands::may_stop::Servers;
use crate::commands::{make, make_mds, services};
use crate::{Context, Outcome};
use engine::control::CsControl;
use mds::control::MdsControl;
use serde_json::json;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;
use system::wait_for;
use wire::ask;
use wire::auth::Credentials;

/// The restarted server reads its log, and there may be an election.
const MASTER_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(clap::Args)]
pub struct Arguments {
    /// The new address, which this host must have. The old one may be gone.
    #[arg(value_name = "IP", value_parser = shards::input::own_ip)]
    ip: IpAddr,
    #[command(flatten)]
    restarts: Restarts,
    #[command(flatten)]
    network: NetworkCheck,
    #[command(flatten)]
    common: Common,
}

pub fn set_address(context: &Context, arguments: &Arguments) -> Outcome {
    let setup = &Setup::begin(context, None, &arguments.common)?;
    let ip = arguments.ip;
    let mut mds = LocalMds::find(setup)?;
    let mut servers = chunk_server::of_host(setup)?;
    plan(setup, &mut mds, &mut servers, arguments).map_err(unchanged)?;
    address::remember(setup, ip)?;
    let mut lines = vec![format!("The servers of this host listen at {ip}.")];
    if let Some(mds) = &mds {
        if needs_turn(&mds.dir, mds.control.addr.ip(), ip) {
            arguments.restarts.await_turn(setup, &Servers { cs: Vec::new(), mds: vec![mds.control.id] })?;
        }
        move_mds(setup, mds, ip)?;
        member::await_vote(setup, &mds.dir)?;
        lines.push(advice(setup, ip)?);
    }
    for (dir, control) in &servers {
        let what = chunk_server::address_text(control.id, ip);
        if needs_turn(dir, control.ip, ip) {
            arguments.restarts.await_turn(setup, &Servers { cs: vec![control.id], mds: Vec::new() })?;
        }
        match control.ip == ip {
            true => setup.steps.keep(&what),
            false => {
                chunk_server::reconfigure(setup, dir, &what, &Changes { ip: Some(ip), ..Changes::default() })?
            }
        }
        chunk_server::start(
            setup,
            dir,
            Some(control.id).filter(|_| control.ip == ip || !setup.steps.is_dry_run()),
        )?;
    }
    let cs: Vec<_> = servers.iter().map(|(_, control)| control.id).collect();
    setup.end(json!({ "address": ip, "mds": mds.map(|mds| mds.control.id), "cs": cs }), &lines)
}

fn advice(setup: &Setup, ip: IpAddr) -> Outcome<String> {
    let is_alone = !setup.steps.is_dry_run() && setup.context.link()?.members()?.len() == 1;
    Ok(match is_alone {
        true => format!(
            "The only metadata server has moved: put {ip} into DNS or the bs.list of other hosts, and restart all \
             mounts, disk daemons, and the chunk servers of other hosts."
        ),
        false => "Running hosts follow by themselves. Change DNS records that name the old address.".into(),
    })
}

/// A server that is stopped, or has lost its address, serves nobody.
fn needs_turn(dir: &Path, old: IpAddr, new: IpAddr) -> bool {
    old != new && make::check_ip(old).is_ok() && services::pid_of(dir).is_some()
}

/// Leaves out the servers that were removed from the cluster.
fn plan(
    setup: &Setup,
    mds: &mut Option<LocalMds>,
    servers: &mut Vec<(PathBuf, CsControl)>,
    arguments: &Arguments,
) -> Outcome {
    let ip = arguments.ip;
    make::check_own_ip(ip).map_err(|why| why.to_string())?;
    let mut link = setup.context.link()?;
    let membership = match (Membership::through(&mut link), mds.as_ref()) {
        (Ok(membership), _) => membership,
        // The quorum may need this host's server, which needs its new address.
        (Err(why), Some(mds)) if !why.is_denied() => return check_mds(setup, mds, ip, None),
        (Err(why), _) => return Err(why.into()),
    };
    mds.take_if(|mds| membership.stat.mds.iter().all(|info| info.mds != mds.control.id));
    servers.retain(|(_, control)| !membership.is_removed(control.id));
    servers.sort_by_key(|(dir, control)| needs_turn(dir, control.ip, ip));
    if let Some(mds) = mds.as_ref().filter(|mds| mds.control.addr.ip() != ip) {
        check_mds(setup, mds, ip, Some(&membership))?;
        arguments.network.for_metadata_server(
            setup,
            &membership,
            SocketAddr::new(ip, mds.control.addr.port()),
        )?;
        if needs_turn(&mds.dir, mds.control.addr.ip(), ip) {
            arguments.restarts.check(setup, &Servers { cs: Vec::new(), mds: vec![mds.control.id] })?;
        }
    }
    if servers.iter().any(|(_, control)| control.ip != ip) {
        arguments.network.for_chunk_servers(setup, &membership, ip)?;
    }
    // Otherwise the answer depends on the servers that this command starts first.
    let is_untouched = mds.as_ref().is_none_or(|mds| needs_turn(&mds.dir, mds.control.addr.ip(), ip))
        && servers.iter().all(|(dir, control)| needs_turn(dir, control.ip, ip));
    for (_, control) in servers.iter().filter(|_| is_untouched) {
        arguments.restarts.check(setup, &Servers { cs: vec![control.id], mds: Vec::new() })?;
    }
    Ok(())
}

/// `membership` is `None` without a master.
pub(super) fn check_mds(
    setup: &Setup,
    mds: &LocalMds,
    ip: IpAddr,
    membership: Option<&Membership>,
) -> Outcome {
    let old = mds.control.addr;
    let new = SocketAddr::new(ip, old.port());
    if new == old {
        return Ok(());
    }
    if let Some(addr) = make_mds::first_in_use([new, mds::control::raft_addr_of(new)?]) {
        return Err(Refusal::PortInUse(addr).into());
    }
    let mut others = match membership {
        Some(membership) => membership.stat.mds.iter().map(|info| info.addr).collect(),
        None => [setup.context.bs_list()?, setup.context.mds().unwrap_or_default()].concat(),
    };
    others.retain(|addr| ![old, new].contains(addr));
    if others.is_empty() {
        return Ok(()); // A master records its own address.
    }
    let key = Credentials::load(&setup.context.etc, &setup.cluster)?;
    let rights = membership
        .map(|membership| membership.rights)
        .or(key.certificate().map(|certificate| certificate.rights()));
    if rights.is_some_and(|rights| !rights.is_admin()) {
        return Err(Refusal::NeedsAdmin("changing the address of a metadata server").into());
    }
    let link = setup.context.link()?;
    if membership.is_none() && others.iter().all(|addr| link.release_at(*addr).is_none()) {
        return Err(Refusal::NoPeers.into());
    }
    Ok(())
}

/// The server connects to the others from its new address, and they answer on these connections. So it has its vote again
/// before the cluster has recorded the address.
pub(super) fn move_mds(setup: &Setup, LocalMds { dir, control }: &LocalMds, ip: IpAddr) -> Outcome {
    let Setup { context, system, steps, .. } = setup;
    let id = control.id;
    let addr = SocketAddr::new(ip, control.addr.port());
    steps.ensure(control.addr == addr, &format!("give MDS#{id} the address {addr}"), || {
        // The first host may know only its own server.
        let members = context.link()?.hasty().members().unwrap_or_default();
        context
            .add_to_bs_list(&members.iter().map(|member| member.addr).chain([addr]).collect::<Vec<_>>())?;
        control.check_level(dir)?;
        system.stop_server("mds", dir)?;
        context.remove_from_bs_list(control.addr, &[addr])?;
        let raft_addr = mds::control::raft_addr_of(addr)?;
        let mut moved = MdsControl { addr, raft_addr, ..MdsControl::load(dir)? };
        if let Some(own) = moved.peers.iter_mut().find(|peer| peer.id == id) {
            *own = mds::control::MdsPeer { id, addr, raft_addr };
        }
        shards::control::write(dir, &moved)
    })?;
    member::start_mds(setup, dir)?;
    let record = || {
        let mut link = context.link()?;
        if link.members()?.iter().any(|member| member.id == id && member.addr == addr) {
            return Ok(());
        }
        Ok(link.ask(ask::SetMdsAddress { mds: id, addr: Box::new(addr) })?)
    };
    steps
        .run("wait until the cluster has recorded that address", || wait_for(MASTER_TIMEOUT, record))
        .map(drop)
}
