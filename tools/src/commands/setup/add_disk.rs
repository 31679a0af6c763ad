//! `add-disk`: formats and mounts devices, and runs a chunk server on each.

use super::disk::Disk;
use super::membership::Membership;
use super::network::NetworkCheck;
use super::plan::{Kept, Plan, Planner};
use super::refusal::{Refusal, unchanged};
use super::retire::REPLACES_FILE;
use super::sizing::Sizing;
use super::{Common, Setup, chunk_server};
use crate::commands::cores::ALL_CORES_FILE;
use crate::{Context, Outcome};
use serde_json::{Value, json};
use shards::input;
use shards::text::at;
use std::net::IpAddr;
use std::path::PathBuf;
use system::device::{BlockDevice, FileSystem};
use wire::CsId;
use wire::mds_api::ClusterStat;

#[derive(clap::Args)]
pub struct Arguments {
    /// Disks, partitions or logical volumes, each for a chunk server of its own.
    #[arg(required = true, value_name = "DEVICE")]
    devices: Vec<PathBuf>,
    #[command(flatten)]
    options: Options,
}

#[derive(clap::Args, Default)]
pub struct Options {
    /// An SSD for the journals and read caches of hard disks: a device, or a directory on a mounted one. Disks that are
    /// added later can share it.
    #[arg(short = 'j', long, value_name = "DEVICE")]
    pub(super) journal: Option<PathBuf>,
    /// How many disks the SSD will serve in the end, so that later ones get their share.
    #[arg(long, value_name = "N", requires = "journal", value_parser = clap::value_parser!(u16).range(1..=256))]
    pub(super) journal_slots: Option<u16>,
    /// Destroy the file systems, partitions, and parts of LVM or RAID that the devices hold. Devices in use, and those of
    /// this cluster's servers, are never wiped.
    #[arg(long)]
    pub(super) wipe: bool,
    /// The file system to create. [default: xfs if xfsprogs is installed]
    #[arg(long, value_name = "TYPE")]
    pub(super) fs: Option<FileSystem>,
    /// Storage tier, 0 to 3. [default: 0, or that of the replaced disk]
    #[arg(short = 't', long, value_parser = clap::value_parser!(u8).range(0..=3))]
    pub(super) tier: Option<u8>,
    /// Shards (threads) of each server. [default: 1 for a hard disk; 4 for an SSD, or up to 16 with --all-cores]
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=256))]
    pub(super) shards: Option<u16>,
    /// This host runs no guests: its chunk servers may take all its threads, not only half of them. The host remembers this.
    #[arg(long)]
    pub(super) all_cores: bool,
    /// Address to listen on. [default: that of this host's other servers, or the one from which it reaches the cluster]
    #[arg(short = 'a', long, value_parser = input::own_ip)]
    pub(super) address: Option<IpAddr>,
    #[command(flatten)]
    pub(super) network: NetworkCheck,
    #[command(flatten)]
    pub(super) common: Common,
}

pub fn add_disk(context: &Context, Arguments { devices, options }: &Arguments) -> Outcome {
    let setup = &Setup::begin(context, None, &options.common)?;
    let membership = &Membership::ask(setup)?;
    let plan = plan(&Planner::new(setup, membership, options), devices).map_err(unchanged)?;
    let added = run(setup, membership, &plan)?;
    let mut lines: Vec<String> = added.iter().map(Added::sentence).collect();
    lines.extend(advice_on_hosts(setup, &*crate::commands::stat::ask(&setup.context)?));
    let sizing = Some(&plan.sizing).filter(|_| !plan.new.is_empty());
    sizing.into_iter().flat_map(Sizing::lines).for_each(|line| setup.context.say(&line));
    setup.end(
        json!({ "disks": added.iter().map(Added::to_json).collect::<Vec<_>>(), "sizing": sizing }),
        &lines,
    )
}

fn plan(planner: &Planner, devices: &[PathBuf]) -> Outcome<Plan> {
    let disks = devices.iter().map(|path| planner.examine(BlockDevice::open(path)?));
    planner.plan(disks.collect::<Outcome<_>>()?, None).and_then(with_all_ssds)
}

/// Refuses a plan with a server that can't start.
pub(super) fn with_all_ssds(plan: Plan) -> Outcome<Plan> {
    match plan.kept.iter().find_map(|kept| Some((kept.cs, kept.missing_ssd.clone()?))) {
        Some((cs, dir)) => Err(Refusal::SsdIsMissing(cs, dir).into()),
        None => Ok(plan),
    }
}

pub(super) fn advice_on_hosts(setup: &Setup, stat: &ClusterStat) -> Option<String> {
    let policy = admin::properties::root_policy(&mut setup.context.link().ok()?, stat);
    let unmet = health::why_unmet(&policy, &stat.cs, &health::Facts::default());
    unmet.map(|why| format!("Add disks on more hosts: / has {why}."))
}

/// Carries a plan out.
pub(super) fn run(setup: &Setup, membership: &Membership, plan: &Plan) -> Outcome<Vec<Added>> {
    if plan.all_cores {
        let file = setup.context.etc.join(ALL_CORES_FILE);
        let what = format!("note in {} that this host runs no guests", file.display());
        setup
            .steps
            .ensure(file.exists(), &what, || shards::ring::replace_file(&file, b"").map_err(at(&file)))?;
    }
    if let Some(ssd) = &plan.ssd {
        ssd.prepare(setup, plan.slots)?;
    }
    plan.found_ssds.iter().try_for_each(|ssd| ssd.prepare(setup))?;
    let mut servers = Vec::new();
    for Kept { disk, cs, missing_ssd } in &plan.kept {
        disk.prepare(setup)?;
        chunk_server::adopt(setup, membership, &disk.server_dir(), *cs, plan.ip)?;
        servers.extend(missing_ssd.is_none().then(|| Added::new(disk, Some(*cs))));
    }
    plan.new.iter().try_for_each(|(disk, _)| disk.prepare(setup))?;
    for (disk, new) in &plan.new {
        if plan.ssd.is_some() && new.journal_dir.is_none() {
            let what = format!("put the journal of {} on the SSD", disk.device.path.display());
            setup.steps.skip(&what, "it is an SSD too, and would gain nothing");
        }
        if let Some(old) = plan.replaces.filter(|_| !setup.steps.is_dry_run()) {
            let file = disk.dir().join(REPLACES_FILE);
            shards::ring::replace_file(&file, format!("{old}\n").as_bytes()).map_err(at(&file))?;
        }
        servers.push(Added::new(disk, chunk_server::create(setup, new)?));
    }
    // Only now, because a server that starts takes a part of the SSD's free space for the copy of its map pages. One that
    // fails does not keep the others down.
    let started: Vec<Outcome> =
        servers.iter().map(|added| chunk_server::start(setup, &added.dir, added.cs)).collect();
    started.into_iter().collect::<Outcome>().map(|()| servers)
}

pub(super) struct Added {
    device: PathBuf,
    uuid: String,
    pub dir: PathBuf,
    /// `None` for a new one in a dry run.
    pub cs: Option<CsId>,
}

impl Added {
    fn new(disk: &Disk, cs: Option<CsId>) -> Added {
        Added { device: disk.device.path.clone(), uuid: disk.uuid().into(), dir: disk.server_dir(), cs }
    }

    pub fn sentence(&self) -> String {
        format!(
            "CS#{} serves {} in {}.",
            self.cs.unwrap_or_default(),
            self.device.display(),
            self.dir.display()
        )
    }

    pub fn to_json(&self) -> Value {
        let (device, dir) = (self.device.to_string_lossy(), self.dir.to_string_lossy());
        json!({ "cs": self.cs, "device": device, "uuid": self.uuid, "dir": dir })
    }
}
