//! `remove-disk`: removes chunk servers of this host from the cluster, and their units and mounts from the host.

use super::chunk_server::{self, LocalCs};
use super::contents::mount_point_in;
use super::membership::Membership;
use super::refusal::{Refusal, unchanged};
use super::removal::Removal;
use super::{Common, Setup, Target, erase, ssd};
use crate::commands::services;
use crate::{Context, Outcome};
use serde_json::json;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use system::device::{self, BlockDevice};
use wire::CsId;

#[derive(clap::Args)]
pub struct Arguments {
    /// Chunk servers of this host, by their numbers, devices or directories.
    #[arg(required = true, value_name = "CS|DEVICE", value_parser = Target::parse)]
    disks: Vec<Target>,
    /// Drop the servers if the others can't take their replicas. The last good replica of a chunk is never dropped.
    #[arg(short = 'f', long)]
    force: bool,
    /// Do not ask before a server is dropped that is stopped, but whose disk can be read. Without a terminal nothing is
    /// asked either.
    #[arg(short = 'y', long)]
    yes: bool,
    /// Leave the data on a drive that was drained. Otherwise the drive is erased, which can take a day for a hard disk.
    #[arg(long)]
    no_erase: bool,
    #[command(flatten)]
    common: Common,
}

pub fn remove_disk(context: &Context, arguments: &Arguments) -> Outcome {
    let setup = &Setup::begin(context, None, &arguments.common)?;
    let membership = &Membership::ask(setup)?;
    let (servers, removal) = plan(setup, membership, arguments).map_err(unchanged)?;
    let drained = removal.to_drain();
    removal.run(setup)?;
    let mut erased = BTreeSet::new();
    for server in &servers {
        if arguments.no_erase || !drained.contains(&server.info.cs) {
            server.retire(setup)?;
        } else if erase::retire_drained(setup, server)? {
            erased.insert(server.info.cs);
        }
    }
    let ids: Vec<CsId> = servers.iter().map(|server| server.info.cs).collect();
    let drive = |cs: &CsId| membership.drives.get(cs).map(|drives| &drives.data);
    let is_unmounted =
        |cs: &CsId| membership.data_dir(*cs).is_some_and(|dir| shards::control::peek(&dir).is_none());
    let sentence = |cs: &CsId| match drive(cs).filter(|_| is_unmounted(cs)) {
        Some(drive) => format!("CS#{cs} is removed. Its drive can be pulled: {drive}"),
        None => format!("CS#{cs} is removed."),
    };
    let mut lines: Vec<String> = ids.iter().map(sentence).collect();
    lines.extend(ids.iter().copied().filter(|cs| !erased.contains(cs)).map(erase::advice));
    for dir in servers.iter().flat_map(LocalCs::ssds).collect::<BTreeSet<PathBuf>>() {
        if ssd::forget_if_unused(setup, &dir, &ids)? {
            lines.push(format!("No server uses the SSD of {} any more.", dir.display()));
        }
    }
    let removed: Vec<_> =
        ids.iter().map(|cs| json!({ "cs": cs, "drive": drive(cs), "erased": erased.contains(cs) })).collect();
    setup.end(json!({ "removed": removed }), &lines)
}

fn plan(setup: &Setup, membership: &Membership, arguments: &Arguments) -> Outcome<(Vec<LocalCs>, Removal)> {
    let mut ids = BTreeSet::new();
    for target in &arguments.disks {
        match target {
            Target::Server(cs) => ids.extend([*cs]),
            Target::Path(path) => ids.extend(servers_on(setup, membership, path)?),
        }
    }
    let servers =
        ids.into_iter().map(|cs| LocalCs::find(setup, membership, cs)).collect::<Outcome<Vec<_>>>()?;
    let removal =
        Removal::of(servers.iter().map(|server| &server.info)).checked(setup, membership, arguments.force)?;
    let is_readable = |cs| servers.iter().any(|server| server.info.cs == cs && server.control.is_some());
    removal.confirm(setup, arguments.yes, |info| is_readable(info.cs))?;
    Ok((servers, removal))
}

/// Never goes by the device's name in the cluster's list, which another drive may have by now.
fn servers_on(setup: &Setup, membership: &Membership, path: &Path) -> Outcome<Vec<CsId>> {
    let named = services::real_name(&std::path::absolute(path).map_err(shards::text::at(path))?);
    let mount_point = device::mount_point_of(&named);
    let device = match BlockDevice::open_if_device(path) {
        Err(_) if mount_point.is_some() => None,
        opened => opened.map_err(Refusal::NeedsNumber)?,
    };
    let named = mount_point.unwrap_or(named);
    let is_named = |dir: &Path| match &device {
        Some(device) => mount_point_in(dir, device, &setup.cluster).is_some(),
        None => dir == named || dir == named.join("cs"),
    };
    let is_there = |dir: &Path| is_named(dir) || device.as_ref().is_some_and(|device| device.holds(dir));
    let local = chunk_server::of_host(setup)?;
    let mut found: Vec<CsId> =
        local.iter().filter(|(dir, _)| is_there(dir)).map(|(_, control)| control.id).collect();
    if found.is_empty() {
        let own = membership
            .stat
            .cs
            .iter()
            .filter(|info| device.is_some() || super::membership::is_this_host(&info.host));
        found.extend(
            own.map(|info| info.cs)
                .filter(|cs| membership.data_dir(*cs).is_some_and(|dir| is_named(&dir)))
                .max(),
        );
    }
    if found.is_empty() { Err(Refusal::NoServerOn(path.into()).into()) } else { Ok(found) }
}
