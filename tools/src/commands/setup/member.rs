//! The steps for a host as a whole: its metadata server, backup timer, mount, disk daemon and key.

use super::membership::Membership;
use super::refusal::Refusal;
use super::system::{daemon, mounted_at};
use super::{Setup, idempotent};
use crate::Outcome;
use crate::commands::{auth, make_mds, services};
use mds::control::MdsControl;
use shards::text::at;
use std::net::SocketAddr;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use system::fstab::Entry;
use system::programs::{own_program, run};
use system::wait_for;
use wire::ask;
use wire::mds_api::{MdsInfo, NodeInfo};

/// They survive the loss of one. A fourth adds nothing to that.
pub const USUAL_MDS_COUNT: usize = 3;
/// A removed metadata server counts as running on its node until the quorum has let it go.
const REVOKE_TIMEOUT: Duration = Duration::from_secs(30);
const DAEMON_TIMEOUT: Duration = Duration::from_secs(60);
const LOG_DIR: &str = "/var/log/pstorage";
/// The first master of a cluster answers before it has entered the first quorum into the list of servers.
const LISTED_WITHIN: Duration = Duration::from_secs(10);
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
    /// Do not start the disk daemon, which 'volume attach' needs.
    #[arg(long)]
    no_volumed: bool,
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

pub fn create_text(dir: &Path, addr: SocketAddr) -> String {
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

/// Creates a metadata server, and returns its directory. `None`: the cluster has `max_count` servers without it.
pub fn add_mds(
    setup: &Setup,
    membership: &Membership,
    addr: SocketAddr,
    max_count: Option<usize>,
    is_witness: bool,
) -> Outcome<Option<PathBuf>> {
    // An interrupted command may have announced a server, and not created it.
    if let Some(unborn) = membership.stat.mds.iter().find(|mds| mds.addr == addr && !mds.voter) {
        remove_mds(setup, membership, unborn, &format!("remove MDS#{}, which has never joined", unborn.mds))?;
    }
    let dir = LocalMds::usual_dir(setup);
    let mut is_surplus = false;
    let created = setup.steps.run(&create_text(&dir, addr), || {
        shards::host::create_public_dir(&setup.base_dir)?;
        let id = make_mds::create_added_mds(&setup.context, addr, &dir, &[], max_count, is_witness)?;
        is_surplus = id.is_none();
        id.ok_or_else(String::new)
    });
    if is_surplus { Ok(None) } else { created.map(|_| Some(dir)) }
}

pub fn remove_mds(setup: &Setup, membership: &Membership, mds: &MdsInfo, what: &str) -> Outcome {
    let context = &setup.context;
    let others: Vec<SocketAddr> =
        membership.stat.mds.iter().map(|other| other.addr).filter(|addr| *addr != mds.addr).collect();
    let remove = || {
        context.add_to_bs_list(&others)?;
        idempotent::remove_mds(&mut context.link()?, mds.mds)?;
        context.remove_from_bs_list(mds.addr, &others)
    };
    setup.steps.run(what, remove).map(drop)
}

/// Returns when the server counts for the quorum, and this host knows all others.
pub fn await_vote(setup: &Setup, dir: &Path) -> Outcome {
    let wait = || {
        let MdsControl { id, addr, .. } = MdsControl::load(dir)?;
        let mut link = setup.context.link()?;
        let mut unlisted_since = None;
        // The inner result is final.
        let members = wait_for(VOTE_TIMEOUT, || -> Outcome<_> {
            let has_ended = || !setup.system.is_server_started("mds", dir) && services::pid_of(dir).is_none();
            let members = match link.ask(ask::GetClusterStat) {
                Err(why) if why.is_denied() || has_ended() => return Ok(Err(why.to_string())),
                stat => stat?.mds,
            };
            match members.iter().find(|member| member.mds == id) {
                Some(own) if own.voter && own.available => Ok(Ok(members)),
                None if !members.is_empty()
                    && unlisted_since.get_or_insert_with(Instant::now).elapsed() > LISTED_WITHIN =>
                {
                    Ok(Err(Refusal::NotListed(id, dir.into()).into()))
                }
                _ => Err(Refusal::NotVoting(id, addr).into()),
            }
        })??;
        setup.context.add_to_bs_list(&members.iter().map(|member| member.addr).collect::<Vec<_>>())
    };
    setup.steps.run("wait until it counts for the quorum", wait).map(drop)
}

pub fn revoke(setup: &Setup, node: &NodeInfo) -> Outcome {
    let what = format!("revoke the key of node {} ({})", node.node, node.name);
    setup.steps.ensure(node.taken_out, &what, || {
        wait_for(REVOKE_TIMEOUT, || auth::revoke_node(&setup.context, node.node))
    })
}

pub fn end_maintenance(setup: &Setup, host: &str) -> Outcome {
    let link = &mut setup.context.link()?;
    let stat = link.ask(ask::GetClusterStat)?;
    for found in link.ask(ask::ListMaintenance)? {
        // It may have been started for an address.
        let names = stat.cs.iter().filter(|info| found.cs.contains(&info.cs)).map(|info| &info.host);
        if names.chain([&found.host]).any(|name| name.eq_ignore_ascii_case(host)) {
            let stop = || Ok(idempotent::end_maintenance(link, &found.host)?);
            setup.steps.run(&format!("end the maintenance of {host}"), stop)?;
        }
    }
    Ok(())
}

/// Stops the units of this cluster that are no servers, for good.
pub fn stop_clients(setup: &Setup) -> Outcome {
    let Setup { cluster, system, steps, .. } = setup;
    let what = "stop the disk daemon, the gateways and the backups for good";
    if !system.has_units() {
        steps.skip(what, "there are no units");
        return Ok(());
    }
    let services =
        ["volumed", "iscsi", "api", "dashboard"].map(|name| format!("pstorage-{name}@{cluster}.service"));
    let mut units = services.into_iter().chain([format!("pstorage-backup@{cluster}.timer")]);
    steps.run(what, || units.try_for_each(|unit| system.disable_unit(&unit))).map(drop)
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
    pub fn start_disk_daemon(&self, setup: &Setup) -> Outcome {
        let Setup { context, cluster, system, steps, .. } = setup;
        if self.no_volumed || !system.is_usual {
            let why =
                if self.no_volumed { "--no-volumed" } else { "its directory belongs to the usual --etc" };
            steps.skip("start the disk daemon", why);
            return Ok(());
        }
        let what = system.start_text("the disk daemon");
        let dir = volumed::default_dir(cluster);
        let answers = || UnixStream::connect(dir.join("control")).is_ok();
        if system.has_units() {
            let unit = format!("pstorage-volumed@{cluster}.service");
            return steps
                .ensure(system.is_unit_started(&unit), &what, || system.enable_unit(&unit, answers()));
        }
        steps.ensure(answers(), &what, || {
            let log = Path::new(LOG_DIR).join(format!("volumed-{cluster}.log"));
            shards::host::create_public_dir(Path::new(LOG_DIR))?;
            let file = std::fs::File::options().create(true).append(true).open(&log).map_err(at(&log))?;
            let program = own_program(volumed::PROGRAM)?;
            daemon(&program, context, &dir)
                .args(["-c", cluster])
                .stderr(file)
                .spawn()
                .map_err(at(&program))?;
            wait_for(DAEMON_TIMEOUT, || {
                if answers() { Ok(()) } else { Err(Refusal::NoDiskDaemon(log.clone()).into()) }
            })
        })
    }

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
    steps.ensure(fstab.entries()?.contains(entry), &what, || Ok(fstab.add(entry)?))?;
    let directly = || {
        let program = own_program("pstorage-mount")?;
        run(&program, &[&"-c", cluster, &"--etc", &context.etc, &"-o", &entry.options, &entry.dir])?;
        Ok(())
    };
    let what = format!("mount the cluster on {dir}");
    steps.ensure(mounted_at(&entry.dir).is_some(), &what, || system.mount(entry, directly))
}
