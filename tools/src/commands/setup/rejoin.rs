//! The part of `join` for a host that the cluster knows, as after a reinstallation: it finds and starts its chunk servers.

use super::add_disk::{self, Options};
use super::contents::mount_point_in;
use super::membership::{self, Membership, is_this_host};
use super::plan::{Plan, Planner};
use super::{Setup, chunk_server, member};
use crate::Outcome;
use crate::commands::{make, services};
use shards::text::{at, none_if_missing};
use std::path::{Path, PathBuf};
use system::device;
use wire::CsId;
use wire::mds_api::{CsInfo, CsStatus};

/// An empty file in the cluster's directory, for a fact that `join` can no longer see when it is repeated.
#[derive(Clone, Copy)]
pub enum Mark {
    /// This host had a metadata server, so it gets one however many the cluster has.
    LostMds,
    Reinstalled,
}

impl Mark {
    fn path(self, setup: &Setup) -> Outcome<PathBuf> {
        Ok(setup.context.cluster_dir()?.join(match self {
            Mark::LostMds => "lost-mds",
            Mark::Reinstalled => "reinstalled",
        }))
    }

    pub fn is_set(self, setup: &Setup) -> Outcome<bool> {
        Ok(self.path(setup)?.exists())
    }

    pub fn set(self, setup: &Setup) -> Outcome {
        let path = self.path(setup)?;
        if setup.steps.is_dry_run() {
            Ok(())
        } else {
            shards::ring::replace_file(&path, b"").map_err(at(&path))
        }
    }

    pub fn clear(self, setup: &Setup) -> Outcome {
        let path = self.path(setup)?;
        if setup.steps.is_dry_run() {
            Ok(())
        } else {
            none_if_missing(std::fs::remove_file(&path)).map(drop).map_err(at(&path))
        }
    }
}

pub struct Rejoin {
    disks: Plan,
    /// Servers that were made by hand, and whose disks are mounted.
    dirs: Vec<(PathBuf, CsId)>,
    missing: Vec<(PathBuf, CsId)>,
    /// A server was found of which this system knows nothing.
    pub is_new_system: bool,
}

impl Rejoin {
    /// `None` if the cluster misses no server of a host of this name. Changes nothing, and plans no formatting.
    pub fn plan(
        setup: &Setup,
        membership: &Membership,
        options: &Options,
        device_dir: &Path,
    ) -> Outcome<Option<Rejoin>> {
        let runs_elsewhere = |info: &CsInfo| {
            info.status == CsStatus::Active
                && info.shard_addrs.iter().any(|addr| make::check_ip(addr.ip()).is_err())
        };
        let own = membership.members().filter(|info| is_this_host(&info.host) && !runs_elsewhere(info));
        let own = own.filter_map(|info| Some((membership.data_dir(info.cs)?, info.cs)));
        let stopped: Vec<(PathBuf, CsId)> = own.filter(|(dir, _)| services::pid_of(dir).is_none()).collect();
        if stopped.is_empty() {
            return Ok(None);
        }
        let planner = Planner { setup, membership, options, device_dir };
        let fstab = setup.system.fstab.entries()?;
        let mut devices: Vec<_> = device::all_in(device_dir).collect();
        let mut disks = Vec::new();
        let mut dirs = Vec::new();
        let mut missing = Vec::new();
        for (dir, cs) in stopped {
            let control = engine::control::read(&dir).ok();
            let is_there = control.is_some_and(|found| {
                found.id == cs && membership.is_ours(&found.cluster, found.cluster_info())
            });
            if is_there
                && !services::is_listed(&setup.context, &dir)?
                && !fstab.iter().any(|entry| dir.starts_with(&entry.dir))
            {
                continue; // It belongs to another --etc on this machine.
            }
            match devices.iter().position(|device| mount_point_in(&dir, device, &setup.cluster).is_some()) {
                Some(nth) => disks.push(planner.examine(devices.swap_remove(nth))?),
                None if is_there => dirs.push((dir, cs)),
                None => missing.push((dir, cs)),
            }
        }
        let disks = planner.plan(disks, None)?;
        assert!(disks.new.is_empty(), "each of these disks is named after a member");
        let listed = services::noted(&setup.context)?;
        let is_new_system =
            disks.kept.iter().any(|kept| fstab.iter().all(|entry| entry.dir != kept.disk.dir()))
                || dirs.iter().any(|(dir, _)| !listed.contains(dir));
        Ok(Some(Rejoin { disks, dirs, missing, is_new_system }))
    }

    /// The servers that were found. They prove that this is the host which the cluster knows by its name.
    pub fn found(&self) -> Vec<CsId> {
        self.disks.kept.iter().map(|kept| kept.cs).chain(self.dirs.iter().map(|(_, cs)| *cs)).collect()
    }

    /// Returns lines for the administrator.
    pub fn run(&self, setup: &Setup, membership: &Membership) -> Outcome<Vec<String>> {
        let mut lines: Vec<String> =
            add_disk::run(setup, membership, &self.disks)?.iter().map(add_disk::Added::sentence).collect();
        for (dir, cs) in &self.dirs {
            chunk_server::adopt(setup, membership, dir, *cs, self.disks.ip)?;
            chunk_server::start(setup, dir, Some(*cs))?;
        }
        let without_ssd: Vec<CsId> =
            self.disks.kept.iter().filter(|kept| kept.missing_ssd.is_some()).map(|kept| kept.cs).collect();
        for cs in &without_ssd {
            lines.push(format!(
                "The SSD of CS#{cs} was not found. If it is dead: pstorage replace-ssd {cs} DEVICE"
            ));
        }
        for (dir, cs) in &self.missing {
            lines.push(format!(
                "The disk of CS#{cs} ({}) was not found. Mount it through fstab and repeat this; if it is dead: pstorage \
                 replace-disk {cs} DEVICE",
                dir.display()
            ));
        }
        Ok(lines)
    }
}

/// After a reinstallation: ends the host's maintenance, and revokes the key of the old system. Returns advice.
pub fn finish(setup: &Setup) -> Outcome<Vec<String>> {
    if !Mark::Reinstalled.is_set(setup)? {
        return Ok(Vec::new());
    }
    let host = shards::host::host_name();
    // An interrupted command may have started them a moment ago.
    for (dir, control) in chunk_server::of_host(setup)? {
        if services::pid_of(&dir).is_some() && !Membership::ask(setup)?.is_active(control.id) {
            chunk_server::start(setup, &dir, Some(control.id))?;
        }
    }
    let link = &mut setup.context.link()?;
    let membership = Membership::through(link)?;
    let mut others = Vec::new();
    if membership.rights.is_admin() {
        if membership.members().all(|info| !is_this_host(&info.host) || info.status == CsStatus::Active) {
            member::end_maintenance(setup, &host)?;
        }
        others = membership::nodes_of(link, &host)?;
        others.retain(|node| !node.taken_out && Some(node.node) < link.node());
    }
    // With several such keys, or one in use, another host may have this name too.
    if let [lost] = &others[..]
        && lost.connections == 0
        && member::revoke(setup, lost).is_ok()
    {
        others.clear();
    }
    Mark::Reinstalled.clear(setup)?;
    let advice = |node| {
        format!("Node {node} has this host's name too. If its key is lost: pstorage deauth-node {node}")
    };
    Ok(others.iter().map(|node| advice(node.node)).collect())
}
