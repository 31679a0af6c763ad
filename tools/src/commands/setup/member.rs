//! What `init` and `join` both set up: the metadata server, the backup timer, and the mount.

use super::Setup;
use super::fstab::Entry;
use super::steps::wait_for;
use super::system::{mounted_at, own_program, run};
use crate::Outcome;
use crate::commands::services;
use mds::control::MdsControl;
use std::path::{Path, PathBuf};
use std::time::Duration;
use wire::mds_api::MdsRequest;

/// Guests wait through any outage. Without `nofail`, they also wait for the mount at boot.
const MOUNT_OPTIONS: &str = "rw,nosuid,nodev,_netdev,timeout=forever";
/// A new server first loads a snapshot of all metadata.
const VOTE_TIMEOUT: Duration = Duration::from_secs(300);

#[derive(clap::Args)]
pub struct MountOptions {
    /// Where to mount the cluster. [default: /mnt/CLUSTER]
    #[arg(long, value_name = "DIR")]
    mount: Option<PathBuf>,
    /// Do not mount the cluster on this host.
    #[arg(long, conflicts_with = "mount")]
    no_mount: bool,
}

/// The metadata server of this host.
pub struct LocalMds {
    pub dir: PathBuf,
    pub control: MdsControl,
}

impl LocalMds {
    /// Where `init` and `join` create it.
    pub fn usual_dir(setup: &Setup) -> PathBuf {
        setup.base_dir.join(format!("{}-mds", setup.cluster))
    }

    /// Also finds one that was made by hand, or that an interrupted command has not listed.
    pub fn find(setup: &Setup) -> Outcome<Option<LocalMds>> {
        let listed = services::of_host(&setup.context)?.into_iter().filter(|server| server.service == "mds");
        let mut dirs = listed.rev().map(|server| server.path).chain([LocalMds::usual_dir(setup)]);
        let Some(dir) = dirs.find(|dir| dir.join(shards::control::FILE).exists()) else { return Ok(None) };
        let control = MdsControl::load(&dir)?;
        if control.cluster != setup.cluster {
            return Err(format!("{} belongs to cluster '{}'", dir.display(), control.cluster));
        }
        Ok(Some(LocalMds { dir, control }))
    }
}

pub fn create_text(dir: &Path, addr: std::net::SocketAddr) -> String {
    format!("create a metadata server at {addr} in {}", dir.display())
}

pub fn start_mds(setup: &Setup, dir: &Path) -> Outcome {
    let Setup { context, system, steps, .. } = setup;
    let is_started = services::is_listed(context, dir)? && system.is_server_started("mds", dir);
    steps.ensure(is_started, &system.start_text("the metadata server"), || {
        services::register(context, dir)?;
        match system.is_server_started("mds", dir) {
            true => Ok(()),
            false => system.start_server(context, "mds", dir),
        }
    })
}

/// Returns when the server counts for the quorum, and this host knows all others.
pub fn await_vote(setup: &Setup, dir: &Path) -> Outcome {
    let wait = || {
        let (id, mut link) = (MdsControl::load(dir)?.id, setup.context.link()?);
        let mut members = Vec::new();
        wait_for(VOTE_TIMEOUT, || {
            let stat = link.stat(&MdsRequest::ClusterStat);
            let is_hopeless = link.is_denied()
                || !setup.system.is_server_started("mds", dir) && services::pid_of(dir).is_none();
            members = match stat {
                Err(_) if is_hopeless => return Ok(()),
                stat => stat?.mds,
            };
            match members.iter().find(|member| member.mds == id) {
                Some(own) if !own.voter || !own.available => Err(format!(
                    "MDS#{id} has not caught up: check that the other hosts reach {} and the next port",
                    own.addr
                )),
                _ => Ok(()),
            }
        })?;
        if members.is_empty() {
            members = link.stat(&MdsRequest::ClusterStat)?.mds;
        }
        if members.iter().all(|member| member.mds != id) {
            return Err(format!(
                "MDS#{id} is no member of the cluster: stop it, and delete {}",
                dir.display()
            ));
        }
        setup.context.add_to_bs_list(&members.iter().map(|member| member.addr).collect::<Vec<_>>())
    };
    setup.steps.run("wait until it counts for the quorum", wait).map(drop)
}

/// A backup holds the cluster's keys, so only hosts that have them anyway take one.
pub fn enable_backups(setup: &Setup, is_admin: bool) -> Outcome {
    let (timer, what) =
        (format!("pstorage-backup@{}.timer", setup.cluster), "back up the metadata every hour");
    match (setup.system.has_units(), is_admin) {
        (false, _) => setup.steps.skip(what, "there are no units"),
        (_, false) => setup.steps.skip(what, "that needs the role admin"),
        _ => setup
            .steps
            .ensure(setup.system.is_unit_started(&timer), what, || setup.system.start_unit(&timer))?,
    }
    Ok(())
}

impl MountOptions {
    /// The line of fstab that mounts the cluster: the one that is there, or a new one. Changes nothing.
    pub fn entry(&self, setup: &Setup) -> Outcome<Option<Entry>> {
        if self.no_mount {
            return Ok(None);
        }
        let asked = self
            .mount
            .as_deref()
            .map(|dir| std::path::absolute(dir).map_err(shards::text::at(dir)))
            .transpose()?;
        let (source, fstab) = (format!("pstorage://{}", setup.cluster), setup.system.fstab.entries()?);
        let is_it =
            |entry: &&Entry| entry.source == source && asked.as_ref().is_none_or(|dir| entry.dir == *dir);
        if let Some(entry) = fstab.iter().find(is_it) {
            return Ok(Some(entry.clone()));
        }
        let dir = asked.unwrap_or_else(|| Path::new("/mnt").join(&setup.cluster));
        let is_taken = match mounted_at(&dir) {
            Some(mount) => mount.source != source,
            None => dir.exists() && !dir.read_dir().is_ok_and(|mut entries| entries.next().is_none()),
        };
        if is_taken || fstab.iter().any(|entry| entry.dir == dir) {
            return Err(format!(
                "{} is in use or not empty: specify --mount DIR, or --no-mount",
                dir.display()
            ));
        }
        Ok(Some(Entry { source, dir, kind: "fuse.pstorage".into(), options: MOUNT_OPTIONS.into() }))
    }
}

pub fn mount(setup: &Setup, entry: &Entry) -> Outcome {
    let Setup { context, cluster, system, steps, .. } = setup;
    let (fstab, dir) = (&system.fstab, entry.dir.display());
    let what = format!("add {dir} to {}", fstab.path().display());
    steps.ensure(fstab.entries()?.contains(entry), &what, || fstab.add(entry))?;
    let directly = || {
        let program = own_program("pstorage-mount")?;
        run(&program, &[&"-c", cluster, &"--etc", &context.etc, &"-o", &entry.options, &entry.dir]).map(drop)
    };
    let what = format!("mount the cluster on {dir}");
    steps.ensure(mounted_at(&entry.dir).is_some(), &what, || system.mount(entry, directly))
}
