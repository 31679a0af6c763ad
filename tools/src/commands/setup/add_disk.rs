//! `add-disk`: formats and mounts devices, and runs a chunk server on each.

use super::device::{BlockDevice, FileSystem};
use super::disk::{Disk, Permission, Purpose};
use super::retire::{self, REPLACES_FILE};
use super::steps::wait_for;
use super::{Common, Setup};
use crate::commands::advise::{self, Proposal, SharedSsd};
use crate::commands::drives::{self, Known};
use crate::commands::{make, services};
use crate::tables::human;
use crate::{Context, Outcome};
use engine::control::CsControl;
use serde_json::{Value, json};
use shards::text::at;
use shards::{input, plural};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;
use wire::mds_api::{ClusterStat, CsInfo, CsStatus, MdsRequest};
use wire::{ClusterStamp, CsId};

const ACTIVE_TIMEOUT: Duration = Duration::from_secs(120);
/// On an SSD: the last value of `--journal-slots`.
const SLOTS_FILE: &str = "slots";

#[derive(clap::Args)]
pub struct Arguments {
    /// Disks, partitions or logical volumes, each for a chunk server of its own.
    #[arg(required = true, value_name = "DEVICE")]
    devices: Vec<PathBuf>,
    #[command(flatten)]
    options: Options,
}

#[derive(clap::Args)]
pub struct Options {
    /// An SSD for the journals and read caches of hard disks: a device, or a directory on a mounted one. Disks that are
    /// added later can share it.
    #[arg(short = 'j', long, value_name = "DEVICE")]
    pub(super) journal: Option<PathBuf>,
    /// How many disks the SSD will serve in the end, so that later ones get their share.
    #[arg(long, value_name = "N", requires = "journal", value_parser = clap::value_parser!(u16).range(1..=256))]
    journal_slots: Option<u16>,
    /// Destroy the file systems, partitions, and parts of LVM or RAID that the devices hold. Devices in use, and those of
    /// this cluster's servers, are never wiped.
    #[arg(long)]
    pub(super) wipe: bool,
    /// The file system to create. [default: xfs if xfsprogs is installed]
    #[arg(long, value_name = "TYPE")]
    fs: Option<FileSystem>,
    /// Storage tier, 0 to 3. [default: 0, or that of the replaced disk]
    #[arg(short = 't', long, value_parser = clap::value_parser!(u8).range(0..=3))]
    tier: Option<u8>,
    /// Shards (threads) of each server. [default: 1 for a hard disk; SSDs share the free cores]
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=256))]
    shards: Option<u16>,
    /// Address to listen on. [default: that of this host's other servers, or the one from which it reaches the cluster]
    #[arg(short = 'a', long, value_parser = input::own_ip)]
    address: Option<IpAddr>,
    #[command(flatten)]
    pub(super) common: Common,
}

pub fn add_disk(context: &Context, Arguments { devices, options }: &Arguments) -> Outcome {
    let setup = &Setup::begin(context, None, &options.common)?;
    let adder = Adder::new(setup, options)?;
    let devices = devices.iter().map(|path| BlockDevice::open(path)).collect::<Outcome<Vec<_>>>();
    let plan = devices.and_then(|devices| adder.plan(devices, options.journal.as_deref()));
    let added = adder.add(plan.map_err(|why| format!("{why}. Nothing was changed"))?, None)?;
    let mut lines: Vec<String> = added.iter().map(Added::sentence).collect();
    if !setup.steps.is_dry_run() {
        let stat = crate::commands::stat::ask(&setup.context)?;
        let unmet = health::why_unmet(&stat.default_policy, &stat.cs, &health::Facts::default());
        lines.extend(unmet.map(|why| format!("Add disks on more hosts: / has {why}.")));
    }
    setup.end(json!({ "disks": added.iter().map(Added::to_json).collect::<Vec<_>>() }), &lines)
}

/// The devices of one command, all accepted.
pub(super) struct Plan {
    pub disks: Vec<Disk>,
    ssd: Option<Ssd>,
}

enum Ssd {
    Device(Disk),
    Directory(PathBuf),
}

impl Ssd {
    fn dir(&self) -> &Path {
        match self {
            Ssd::Device(disk) => disk.dir(),
            Ssd::Directory(dir) => dir,
        }
    }
}

/// What a new server takes over from the one that it replaces.
pub(super) struct Predecessor {
    pub cs: CsId,
    pub tier: u8,
    pub location: Option<String>,
    /// Those that still count as this host's.
    pub shards: u16,
}

pub(super) struct Added {
    device: PathBuf,
    uuid: String,
    pub dir: PathBuf,
    /// `None` for a new one in a dry run.
    pub cs: Option<CsId>,
}

impl Added {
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

/// What a mounted data disk holds.
pub(super) enum Occupant {
    None,
    Member(CsControl),
    /// A server that was removed, or one of another cluster that this host does not run. With the reason.
    Obsolete(CsControl, String),
}

pub(super) struct Adder<'a> {
    setup: &'a Setup,
    options: &'a Options,
    /// With the servers that were removed.
    stat: Box<ClusterStat>,
    stamp: ClusterStamp,
    pub drives: Known,
}

impl<'a> Adder<'a> {
    pub fn new(setup: &'a Setup, options: &'a Options) -> Outcome<Adder<'a>> {
        options.address.map_or(Ok(()), make::check_ip)?;
        let mut link = setup.context.link()?;
        let stat = link.stat(&MdsRequest::ListServices)?;
        // Before anything is formatted.
        let own = crate::commands::roles::ask_list(&mut link, wire::mds_api::RightsRequest::Own)?;
        let rights = crate::commands::roles::of_node(own.as_deref(), link.node().unwrap_or_default()).rights;
        if !rights.has(wire::rights::Roles::CS) {
            return Err("this host may not run chunk servers: that needs the role cs (set-role)".into());
        }
        Ok(Adder { setup, options, stat, stamp: link.stamp(), drives: drives::ask(&mut link)? })
    }

    pub fn server(&self, cs: CsId) -> Option<&CsInfo> {
        self.stat.cs.iter().find(|info| info.cs == cs)
    }

    fn is_removed(&self, cs: CsId) -> bool {
        self.server(cs).is_some_and(|info| info.status == CsStatus::Dropped)
    }

    fn examine(&self, device: BlockDevice, purpose: Purpose) -> Outcome<Disk> {
        // A server that has not told its drive, as none does before `upgrade --finalize`, may have any of our disks.
        let is_any_unknown =
            self.stat.cs.iter().any(|info| !self.is_removed(info.cs) && !self.drives.contains_key(&info.cs));
        // By the name alone: on its last host the disk may have been mounted below another directory.
        let is_needed = |point: &Path| {
            let members = self.drives.iter().filter(|(cs, _)| !self.is_removed(**cs));
            let mut dirs = members.flat_map(|(_, drives)| drives.all()).map(|drive| Path::new(&drive.dir));
            is_any_unknown || dirs.any(|dir| dir.iter().any(|name| Some(name) == point.file_name()))
        };
        let may = Permission { wipe: self.options.wipe, file_system: self.options.fs, is_needed: &is_needed };
        let disk = Disk::examine(self.setup, device, purpose, &may)?;
        if purpose == Purpose::Data {
            self.occupant(&disk)?;
        }
        Ok(disk)
    }

    /// Refuses the devices unless all are fit. Changes nothing.
    pub fn plan(&self, devices: Vec<BlockDevice>, journal: Option<&Path>) -> Outcome<Plan> {
        let ssd_device = journal.filter(|path| !path.is_dir()).map(BlockDevice::open).transpose()?;
        let all: Vec<&BlockDevice> = devices.iter().chain(&ssd_device).collect();
        for (nth, device) in all.iter().enumerate() {
            if let Some(other) = all[..nth].iter().find(|other| other.overlaps(device)) {
                let (one, other) = (other.path.display(), device.path.display());
                return Err(format!("{one} and {other} are the same device, or one is a part of the other"));
            }
        }
        let ssd = match (ssd_device, journal) {
            (Some(device), _) => Some(Ssd::Device(self.examine(device, Purpose::Journals)?)),
            (None, Some(dir)) => {
                make::check_mounted(dir)?;
                Some(Ssd::Directory(dir.canonicalize().map_err(at(dir))?))
            }
            (None, None) => None,
        };
        let disks = devices.into_iter().map(|device| self.examine(device, Purpose::Data));
        let plan = Plan { disks: disks.collect::<Outcome<_>>()?, ssd };
        self.warn_of_shared_drives(&plan.disks)?;
        Ok(plan)
    }

    /// The same with a data disk whose contents may be destroyed.
    pub fn plan_to_format(&self, device: BlockDevice, journal: Option<&Path>) -> Outcome<Plan> {
        let disk = Disk::to_format(self.setup, device, Purpose::Data, self.options.fs)?;
        Ok(Plan { disks: vec![disk], ..self.plan(Vec::new(), journal)? })
    }

    fn warn_of_shared_drives(&self, disks: &[Disk]) -> Outcome {
        let servers =
            services::of_host(&self.setup.context)?.into_iter().filter(|server| server.service == "cs");
        let mut taken: Vec<_> =
            servers.flat_map(|server| engine::drives::sysfs::below(&server.path)).collect();
        for disk in disks.iter().filter(|disk| !disk.is_mounted()) {
            let below = disk.device.disks();
            if let Some(shared) = below.iter().find(|drive| taken.contains(drive)) {
                let (shown, name) = (disk.device.path.display(), &shared.name);
                input::warn(&format!(
                    "{shown} shares /dev/{name} with another chunk server: both will be slower"
                ));
            }
            taken.extend(below);
        }
        Ok(())
    }

    /// Fails if the disk is neither ours to use nor ours to wipe.
    pub fn occupant(&self, disk: &Disk) -> Outcome<Occupant> {
        let (dir, shown) = (disk.server_dir(), disk.device.path.display());
        if !disk.is_mounted() || !dir.join(shards::control::FILE).try_exists().map_err(at(&dir))? {
            return Ok(Occupant::None);
        }
        let control = engine::control::read(&dir)?;
        let (cs, cluster) = (control.id, &control.cluster);
        let why = if *cluster != self.setup.cluster || control.stamp().merge(self.stamp).is_none() {
            let why = format!("{shown} holds CS#{cs} of another cluster, '{cluster}'");
            if services::is_listed(&self.setup.context, &dir)? {
                return Err(format!("{why}, which is a server of this host"));
            }
            why
        } else if self.is_removed(cs) {
            format!("{shown} holds CS#{cs}, which was removed from the cluster")
        } else {
            return Ok(Occupant::Member(control));
        };
        if self.options.wipe {
            Ok(Occupant::Obsolete(control, why))
        } else {
            Err(format!("{why}. --wipe destroys it"))
        }
    }

    /// Carries a plan out.
    pub fn add(&self, Plan { disks, ssd }: Plan, predecessor: Option<&Predecessor>) -> Outcome<Vec<Added>> {
        let gains = |disk: &Disk| disk.device.is_rotating() != Some(false);
        let ssd = match ssd {
            Some(_) if !disks.iter().any(gains) => {
                self.setup
                    .steps
                    .skip("put journals on the SSD", "the disks are SSDs too, and would gain nothing");
                None
            }
            ssd => ssd,
        };
        if let Some(Ssd::Device(disk)) = &ssd {
            disk.prepare(self.setup)?;
        }
        let (mut added, mut empty) = (Vec::new(), Vec::new());
        // The servers that exist start first: only then have they taken their space on the SSD.
        for disk in disks {
            match self.prepare(disk)? {
                (disk, Some(control)) => added.push(self.resume(&disk, &control)?),
                (disk, None) => empty.push(disk),
            }
        }
        let proposals = self.propose(&empty, ssd.as_ref(), predecessor)?;
        for (disk, proposal) in empty.iter().zip(proposals) {
            let cs = self.create(disk, proposal, ssd.as_ref(), predecessor)?;
            added.push(self.start(disk, cs)?);
        }
        Ok(added)
    }

    /// Returns the mounted disk, and the server of this cluster that it holds.
    fn prepare(&self, disk: Disk) -> Outcome<(Disk, Option<CsControl>)> {
        let setup = self.setup;
        let was_listed = disk.is_listed(setup)?;
        disk.prepare(setup)?;
        match self.occupant(&disk) {
            Ok(Occupant::None) => Ok((disk, None)),
            Ok(Occupant::Member(control)) => Ok((disk, Some(control))),
            Ok(Occupant::Obsolete(control, why)) => {
                input::warn(&why);
                // The files on an SSD are named after cluster and number, which another cluster's server may have too.
                let is_ours = control.stamp().merge(self.stamp).is_some() && control.cluster == setup.cluster;
                let ssds = control.journal_dir.into_iter().chain(control.cache.map(|cache| cache.dir));
                retire::retire(
                    setup,
                    control.id,
                    &disk.server_dir(),
                    &ssds.filter(|_| is_ours).collect::<Vec<_>>(),
                )?;
                let disk = Disk::to_format(setup, disk.device, Purpose::Data, self.options.fs)?;
                disk.prepare(setup).map(|()| (disk, None))
            }
            Err(why) if was_listed => Err(why),
            Err(why) => retire::forget_mount(setup, disk.dir()).and(Err(why)),
        }
    }

    /// Starts a server that an earlier command has made, here or on another host.
    fn resume(&self, disk: &Disk, control: &CsControl) -> Outcome<Added> {
        let (cs, dir) = (control.id, disk.server_dir());
        if make::check_ip(control.ip).is_err() {
            return Err(format!(
                "CS#{cs} had the address {}, which this host lacks. Run 'pstorage configure-cs -r {} -a IP', and repeat \
                 the command",
                control.ip,
                dir.display()
            ));
        }
        if let Some(ssd) =
            control.journal_dir.as_ref().filter(|ssd| !ssd.is_dir() || make::check_mounted(ssd).is_err())
            && !self.setup.steps.is_dry_run()
        {
            return Err(format!(
                "the journals of CS#{cs} are in {}: name that SSD with --journal",
                ssd.display()
            ));
        }
        self.setup.steps.keep(&format!("create a chunk server in {}", dir.display()));
        self.start(disk, Some(cs))
    }

    fn propose(
        &self,
        disks: &[Disk],
        ssd: Option<&Ssd>,
        predecessor: Option<&Predecessor>,
    ) -> Outcome<Vec<Proposal>> {
        let shared = ssd.map(|ssd| self.measure(ssd)).transpose()?;
        let kinds: Vec<_> = disks.iter().map(|disk| (disk.device.bytes, disk.device.is_rotating())).collect();
        let freed_shards = predecessor.map_or(0, |old| old.shards);
        let proposals = advise::for_new_disks(&self.setup.context, &kinds, shared, freed_shards);
        let lacks_journal = |(disk, proposal): &(&Disk, &Proposal)| {
            disk.device.is_rotating() != Some(false) && proposal.journal_bytes == 0
        };
        match ssd.zip(disks.iter().zip(&proposals).find(lacks_journal)) {
            Some((ssd, (disk, _))) => Err(format!(
                "{} has no space for the journal of {}: name another SSD, or none, or shrink a read cache there \
                 (configure-cs)",
                ssd.dir().display(),
                disk.device.path.display()
            )),
            None => Ok(proposals),
        }
    }

    fn measure(&self, ssd: &Ssd) -> Outcome<SharedSsd> {
        let (dir, file) = (ssd.dir(), ssd.dir().join(SLOTS_FILE));
        let (total_bytes, free_bytes) = match ssd {
            Ssd::Device(disk) if !disk.is_mounted() => (disk.device.bytes, disk.device.bytes),
            _ => shards::host::space(dir).map_err(at(dir))?,
        };
        let slots = match self.options.journal_slots {
            Some(slots) if self.setup.steps.is_dry_run() => slots,
            Some(slots) => {
                shards::ring::replace_file(&file, format!("{slots}\n").as_bytes()).map_err(at(&file))?;
                slots
            }
            None => {
                shards::text::read_if_there(&file)?.and_then(|text| text.trim().parse().ok()).unwrap_or(0)
            }
        };
        let names = std::fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.file_name());
        let is_first_journal = |name: &str| name.contains("-shard-000-") && name.ends_with(".journal");
        let served = names.filter(|name| is_first_journal(&name.to_string_lossy())).count();
        Ok(SharedSsd { total_bytes, free_bytes, free_slots: usize::from(slots).saturating_sub(served) })
    }

    fn create(
        &self,
        disk: &Disk,
        proposal: Proposal,
        ssd: Option<&Ssd>,
        predecessor: Option<&Predecessor>,
    ) -> Outcome<Option<CsId>> {
        let (context, options) = (&self.setup.context, self.options);
        let on_ssd =
            |bytes: u64| ssd.filter(|_| bytes > 0).map(|ssd| (ssd.dir().to_path_buf(), bytes)).unzip();
        let ((journal_dir, journal_bytes), (cache_dir, cache_bytes)) =
            (on_ssd(proposal.journal_bytes), on_ssd(proposal.cache_bytes));
        let shards = options.shards.unwrap_or(proposal.shards);
        let cores = Some(proposal.cores).filter(|cores| !cores.0.is_empty() && shards == proposal.shards);
        let mut shape = vec![plural(shards, "shard")];
        shape.extend(cores.iter().map(|cores| format!("cores {cores}")));
        shape.extend(journal_bytes.map(|bytes| format!("a journal of {} on the SSD", human(bytes))));
        shape.extend(cache_bytes.map(|bytes| format!("a read cache of {}", human(bytes))));
        let new = make::NewCs {
            dir: disk.server_dir(),
            tier: options.tier.or(predecessor.map(|old| old.tier)).unwrap_or(0),
            location: predecessor.and_then(|old| old.location.clone()),
            journal_dir,
            journal_bytes,
            cache_dir,
            cache_bytes,
            map_cache_bytes: None,
            ip: options.address.or(self.address_of_host()?),
            shards: Some(shards),
            cores,
            capacity_bytes: None,
            most_capacity_bytes: None,
            // If the command is interrupted after the cluster has given a number, the next one gets the same.
            nonce: shards::text::unhex(&disk.uuid().replace('-', "")),
        };
        let what = format!("create a chunk server in {}: {}", new.dir.display(), shape.join(", "));
        self.setup.steps.run(&what, || {
            if let Some(old) = predecessor {
                let file = disk.dir().join(REPLACES_FILE);
                shards::ring::replace_file(&file, format!("{}\n", old.cs).as_bytes()).map_err(at(&file))?;
            }
            let cs = make::make_cs_quietly(context, &new)?;
            // An interrupted command may have left a read cache under another name.
            let kept: Vec<String> = make::cache_files(&engine::control::read(&new.dir)?).collect();
            let files =
                new.cache_dir.iter().flat_map(|dir| retire::files_on_ssd(&self.setup.cluster, cs, dir));
            let is_left_over = |file: &PathBuf| {
                file.extension().is_some_and(|end| end == "cache")
                    && kept.iter().all(|kept| Path::new(kept).file_name() != file.file_name())
            };
            files.filter(is_left_over).try_for_each(|file| std::fs::remove_file(&file).map_err(at(&file)))?;
            Ok(cs)
        })
    }

    fn address_of_host(&self) -> Outcome<Option<IpAddr>> {
        let ip = |server: &services::Service| match &*server.service {
            "mds" => mds::control::MdsControl::load(&server.path).ok().map(|control| control.addr.ip()),
            _ => engine::control::read(&server.path).ok().map(|control| control.ip),
        };
        Ok(services::of_host(&self.setup.context)?
            .iter()
            .filter_map(ip)
            .find(|ip| make::check_ip(*ip).is_ok()))
    }

    fn start(&self, disk: &Disk, cs: Option<CsId>) -> Outcome<Added> {
        let (Setup { context, system, steps, .. }, dir) = (self.setup, disk.server_dir());
        let is_active = |stat: &ClusterStat| {
            stat.cs.iter().any(|info| Some(info.cs) == cs && info.status == CsStatus::Active)
        };
        let is_started = system.is_server_started("cs", &dir);
        let name = cs.map_or("the chunk server".into(), |cs| format!("CS#{cs}"));
        let is_done = is_started && is_active(&self.stat) && services::is_listed(context, &dir)?;
        steps.ensure(is_done, &system.start_text(&name), || {
            services::register(context, &dir)?;
            if !is_started {
                system.start_server(context, "cs", &dir)?;
            }
            let mut link = context.link()?;
            wait_for(ACTIVE_TIMEOUT, || match is_active(&*link.stat(&MdsRequest::ClusterStat)?) {
                true => Ok(()),
                false => Err(format!(
                    "it has not reported to the cluster: see its log, and 'pstorage explain {name}'"
                )),
            })
        })?;
        Ok(Added { device: disk.device.path.clone(), uuid: disk.uuid().into(), dir, cs })
    }
}
