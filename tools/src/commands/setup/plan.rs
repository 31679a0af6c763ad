//! Decides what becomes of each device of `add-disk`, `replace-disk` and `join`, or refuses them all. Changes nothing.

use super::add_disk::Options;
use super::disk::{Disk, Permission, Purpose};
use super::membership::{Membership, is_this_host};
use super::refusal::Refusal;
use super::sizing::Sizing;
use super::ssd::{self, Space, Ssd};
use super::{Setup, address, chunk_server};
use crate::Outcome;
use crate::commands::advise::{self, Advice};
use crate::commands::cores::{self, Placement};
use crate::commands::make::{self, NewCs};
use crate::commands::services;
use engine::control::CsControl;
use engine::drives::sysfs;
use shards::{input, plural};
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use system::device::{self, BlockDevice};
use wire::CsId;
use wire::rights::Roles;

pub struct Plan {
    /// The one that was named.
    pub ssd: Option<Ssd>,
    pub slots: Option<u16>,
    /// Those that the kept servers need, and that were found unmounted.
    pub found_ssds: Vec<Disk>,
    pub kept: Vec<Kept>,
    pub new: Vec<(Disk, NewCs)>,
    pub replaces: Option<CsId>,
    pub ip: IpAddr,
    /// The host is to be marked as one without guests.
    pub all_cores: bool,
    pub sizing: Sizing,
}

/// A disk with a member of the cluster.
pub struct Kept {
    pub disk: Disk,
    pub cs: CsId,
    /// The directory of its journals, if their SSD was not found.
    pub missing_ssd: Option<PathBuf>,
}

/// What a new server takes over from the one that it replaces.
pub struct Predecessor {
    pub cs: CsId,
    pub tier: u8,
    pub location: Option<String>,
    /// Unless the new server is to have another SSD, or none.
    pub journal_dir: Option<PathBuf>,
    pub old_journal_dir: Option<PathBuf>,
    /// It leaves before the new server is made, which can have its space on the SSD.
    pub leaves_first: bool,
}

pub struct Planner<'a> {
    pub setup: &'a Setup,
    pub membership: &'a Membership,
    pub options: &'a Options,
    /// Where the SSDs of kept servers are looked for.
    pub device_dir: &'a Path,
}

impl<'a> Planner<'a> {
    pub fn new(setup: &'a Setup, membership: &'a Membership, options: &'a Options) -> Planner<'a> {
        Planner { setup, membership, options, device_dir: Path::new(device::DIR) }
    }

    fn permission(&self) -> Permission<'_> {
        Permission { wipe: self.options.wipe, file_system: self.options.fs, membership: self.membership }
    }

    pub fn examine(&self, device: BlockDevice) -> Outcome<Disk> {
        Disk::examine(self.setup, device, Purpose::Data, &self.permission())
    }

    pub fn plan(&self, disks: Vec<Disk>, predecessor: Option<&Predecessor>) -> Outcome<Plan> {
        let Planner { setup, membership, options, .. } = *self;
        if !membership.rights.has(Roles::CS) {
            return Err(Refusal::NeedsCsRole.into());
        }
        let inherited = predecessor.and_then(|old| old.journal_dir.as_deref());
        let journal = options.journal.as_deref().or(inherited.filter(|_| disks.iter().any(Disk::may_rotate)));
        let ssd = journal.map(|path| Ssd::examine(setup, path, &self.permission())).transpose()?;
        check_distinct(&disks, ssd.as_ref())?;
        // Beside hard disks, SSDs keep their journals. Without any, --journal can only be meant for them.
        let has_hard_disks = disks.iter().any(Disk::may_rotate);
        let uses_ssd = |disk: &Disk| ssd.is_some() && (disk.may_rotate() || !has_hard_disks);
        let ip = address::for_servers(setup, membership, options.address)?;
        let mut kept = Vec::new();
        let mut found_ssds = Vec::new();
        let mut empty = Vec::new();
        for disk in disks {
            let Some(cs) = disk.contents.member() else {
                empty.push(disk);
                continue;
            };
            let asked_ssd = ssd.as_ref().filter(|_| options.journal.is_some() && uses_ssd(&disk));
            self.compare(&disk, cs, asked_ssd)?;
            let missing_ssd = self.find_ssds(&disk, cs, ssd.as_ref(), &mut found_ssds)?;
            kept.push(Kept { disk, cs, missing_ssd });
        }
        self.warn_of_shared_drives(&empty)?;
        let leaving = self.leaving_ssd(&empty, predecessor)?;
        let slots = match (&ssd, predecessor) {
            (Some(ssd), Some(old)) if options.journal_slots.is_none() && !empty.is_empty() => {
                self.slots_for_successors(ssd, old, &leaving)?
            }
            _ => options.journal_slots,
        };
        let shared = ssd.as_ref().map(|ssd| ssd.share(setup, slots, &leaving)).transpose()?;
        let kind = |disk: &Disk| {
            // A disk of unknown kind gets the shards of an SSD, and a journal.
            let rotates = disk.device.is_rotating().filter(|rotates| *rotates || !uses_ssd(disk));
            (disk.device.bytes, rotates)
        };
        let shares = advise::for_new_disks(&empty.iter().map(kind).collect::<Vec<_>>(), shared);
        let (staying, replaced) = self.staying(&empty, predecessor);
        let mut host = cores::Host::with(&setup.context, staying.iter());
        host.has_all_cores |= options.all_cores;
        let new_disk = |disk: &Disk| cores::NewDisk {
            rotates: disk.device.is_rotating() == Some(true),
            node: sysfs::numa_node(&disk.device.disks()),
            shards: options.shards,
        };
        let placements = host.place(&empty.iter().map(new_disk).collect::<Vec<_>>());
        let mut new = Vec::new();
        for (disk, proposal) in empty.into_iter().zip(shares.into_iter().zip(placements)) {
            let server =
                self.shape(&disk, proposal, ssd.as_ref().filter(|_| uses_ssd(&disk)), predecessor, ip)?;
            new.push((disk, server));
        }
        if !new.is_empty() || kept.iter().any(|kept| !kept.disk.is_mounted()) {
            options.network.for_chunk_servers(setup, membership, ip)?;
        }
        let replaces = predecessor.map(|old| old.cs);
        let sizing = Sizing::of(&setup.context, &host, &staying, &new, replaced);
        Ok(Plan { ssd, slots, found_ssds, kept, new, replaces, ip, all_cores: options.all_cores, sizing })
    }

    fn journal_dir(&self, disk: &Disk, cs: CsId) -> Option<PathBuf> {
        match &disk.contents.control {
            Some(control) => control.journal_dir.clone(),
            None => self.membership.journal_dir(cs),
        }
    }

    /// Refuses the options that an existing server does not meet.
    fn compare(&self, disk: &Disk, cs: CsId, ssd: Option<&Ssd>) -> Result<(), Refusal> {
        let device = &disk.device.path;
        if let Ok(info) = self.membership.server(cs)
            && self.membership.is_active(cs)
            && !is_this_host(&info.host)
            && !disk.is_mounted()
        {
            return Err(Refusal::RunsElsewhere(device.clone(), cs, info.host.clone()));
        }
        let differs = |option, found: String, remedy: String| {
            Err(Refusal::Differs {
                subject: format!("CS#{cs} on {}", device.display()),
                found,
                option,
                remedy,
            })
        };
        let configure = |option: &str| {
            format!("stop it, and run 'pstorage configure-cs -r {} {option}'", disk.server_dir().display())
        };
        match (ssd, self.journal_dir(disk, cs)) {
            (Some(ssd), Some(dir)) if !ssd.contains(&dir) => {
                let remedy = format!("run 'pstorage replace-ssd {cs} {}'", ssd.name().display());
                return differs("--journal", format!("its journal in {}", dir.display()), remedy);
            }
            (Some(_), None) => {
                return differs(
                    "--journal",
                    "its journal on its own disk".into(),
                    configure("--journal DIR"),
                );
            }
            _ => {}
        }
        let anew = || format!("run 'pstorage replace-disk {cs} {} --wipe' with it", device.display());
        if self.options.fs.is_some_and(|kind| kind.name() != disk.file_system()) {
            return differs("--fs", disk.file_system().into(), anew());
        }
        let Some(CsControl { tier, shards, ip, .. }) = disk.contents.control else { return Ok(()) };
        if let Some(asked) = self.options.tier.filter(|asked| *asked != tier) {
            return differs("--tier", format!("tier {tier}"), configure(&format!("-t {asked}")));
        }
        if self.options.shards.is_some_and(|asked| asked != shards) {
            return differs("--shards", plural(shards, "shard"), anew());
        }
        // A server whose address this host lacks gets the new one when it is started.
        if let Some(asked) = self.options.address.filter(|asked| *asked != ip && make::check_ip(ip).is_ok()) {
            return differs(
                "-a",
                format!("the address {ip}"),
                format!("run 'pstorage host set-address {asked}'"),
            );
        }
        Ok(())
    }

    /// Adds the unmounted SSDs of a kept server to `found`. Returns the directory of its journals if that stays missing.
    fn find_ssds(
        &self,
        disk: &Disk,
        cs: CsId,
        named: Option<&Ssd>,
        found: &mut Vec<Disk>,
    ) -> Outcome<Option<PathBuf>> {
        let Some(dir) = self.journal_dir(disk, cs) else { return Ok(None) };
        let has_files =
            ssd::is_usable(&dir) && !super::retire::files_on_ssd(&self.setup.cluster, cs, &dir).is_empty();
        if has_files
            || named.is_some_and(|ssd| ssd.contains(&dir))
            || found.iter().any(|ssd| dir.starts_with(services::real_name(ssd.dir())))
        {
            return Ok(None);
        }
        let has_named_dir = |device: &BlockDevice| {
            super::contents::mount_point_in(&dir, device, &self.setup.cluster).is_some()
        };
        let Some(device) = device::all_in(self.device_dir).find(has_named_dir) else {
            return Ok(Some(dir));
        };
        let keep = Permission { wipe: false, ..self.permission() };
        found.push(Disk::examine(self.setup, device, Purpose::Journals, &keep)?);
        Ok(None)
    }

    fn warn_of_shared_drives(&self, disks: &[Disk]) -> Outcome {
        let is_replaced = |dir: &Path| {
            disks.iter().filter_map(|disk| disk.device.mount_point()).any(|point| dir.starts_with(point))
        };
        let servers = services::of_host(&self.setup.context)?.into_iter();
        let staying = servers.filter(|server| server.service == "cs" && !is_replaced(&server.path));
        let mut taken: Vec<_> = staying.flat_map(|server| sysfs::below(&server.path)).collect();
        for disk in disks {
            let below = disk.device.disks();
            if let Some(shared) = below.iter().find(|drive| taken.contains(drive)) {
                let shown = disk.device.path.display();
                let name = &shared.name;
                input::warn(&format!(
                    "{shown} shares /dev/{name} with another chunk server: both will be slower"
                ));
            }
            taken.extend(below);
        }
        Ok(())
    }

    /// The servers whose space on the SSD the new ones can have.
    fn leaving_ssd(&self, disks: &[Disk], predecessor: Option<&Predecessor>) -> Outcome<Vec<CsId>> {
        let obsolete = || disks.iter().filter_map(|disk| disk.obsolete.as_ref());
        let mut leaving: Vec<CsId> =
            obsolete().filter(|old| !old.ssds.is_empty()).map(|old| old.cs).collect();
        leaving.extend(
            predecessor.filter(|old| old.leaves_first && !leaving.contains(&old.cs)).map(|old| old.cs),
        );
        // A command that was interrupted before it wrote the control file has left the files of a server that never ran.
        let unborn = self.membership.members().filter(|info| is_this_host(&info.host));
        let listed = services::of_host(&self.setup.context)?;
        let is_listed =
            |cs: &CsId| listed.iter().any(|server| server.service == "cs" && server.id == u64::from(cs.0));
        if disks.iter().any(Disk::is_mounted) {
            leaving.extend(
                unborn
                    .map(|info| info.cs)
                    .filter(|cs| !is_listed(cs) && self.membership.data_dir(*cs).is_none()),
            );
        }
        Ok(leaving)
    }

    /// A server that is replaced with its journal on another SSD leaves shares there for the other servers of its old one.
    /// `None`: the SSD needs no more slots than it has.
    fn slots_for_successors(&self, ssd: &Ssd, old: &Predecessor, leaving: &[CsId]) -> Outcome<Option<u16>> {
        let Planner { setup, membership, .. } = *self;
        let Some(old_dir) = old.old_journal_dir.as_ref().filter(|dir| !ssd.contains(dir)) else {
            return Ok(None);
        };
        let local = chunk_server::of_host(setup)?;
        let journal_dir = |cs: CsId| match local.iter().find(|(_, control)| control.id == cs) {
            Some((_, control)) => control.journal_dir.clone(),
            None => membership.journal_dir(cs),
        };
        // Servers that were made by hand may each have a directory of their own on it.
        let drive = |cs: CsId| {
            let drive =
                membership.drives.get(&cs)?.journal.as_ref().filter(|drive| !drive.device.is_empty())?;
            Some((&drive.device, &drive.serial))
        };
        let is_on_old_drive = |cs: CsId| drive(cs).is_some() && drive(cs) == drive(old.cs);
        let follows = |cs: &CsId| {
            journal_dir(*cs)
                .is_some_and(|dir| !ssd.contains(&dir) && (dir == *old_dir || is_on_old_drive(*cs)))
        };
        let others = membership.members().filter(|info| info.cs != old.cs && is_this_host(&info.host));
        let coming = 1 + others.map(|info| info.cs).filter(follows).count();
        let shared = ssd.share(setup, None, leaving)?;
        let is_unused = shared.served == 0 && shared.free_slots == 0;
        let inherited = Space::of(old_dir).ok().and_then(|space| space.slots).filter(|_| is_unused);
        let slots = ((shared.served + coming) as u16).max(inherited.unwrap_or(0));
        Ok(Some(slots).filter(|slots| *slots > 1 && coming > shared.free_slots))
    }

    /// The servers of this host that stay, and the number of those that are replaced, whose cores the new ones can have.
    fn staying(&self, disks: &[Disk], predecessor: Option<&Predecessor>) -> (Vec<CsControl>, usize) {
        let Setup { context, cluster, .. } = self.setup;
        let obsolete = disks.iter().filter_map(|disk| disk.obsolete.as_ref()).filter(|old| old.is_listed);
        let leaving: BTreeSet<CsId> =
            obsolete.map(|old| old.cs).chain(predecessor.map(|old| old.cs)).collect();
        let mut staying: Vec<CsControl> =
            services::chunk_servers(context).into_iter().map(|(_, cs)| cs).collect();
        staying.retain(|control| control.cluster != *cluster || !leaving.contains(&control.id));
        (staying, leaving.len())
    }

    fn shape(
        &self,
        disk: &Disk,
        (proposal, Placement { shards, cores }): (Advice, Placement),
        ssd: Option<&Ssd>,
        predecessor: Option<&Predecessor>,
        ip: IpAddr,
    ) -> Result<NewCs, Refusal> {
        let device = disk.device.path.clone();
        match ssd {
            Some(ssd) if make::shard_journal_bytes(proposal.journal_bytes, shards).is_err() => {
                return Err(Refusal::SsdIsFull(ssd.name().into(), device));
            }
            None if disk.space().free_bytes < make::min_disk_bytes(shards) => {
                return Err(Refusal::TooManyShards(device, shards));
            }
            _ => {}
        }
        let on_ssd =
            |bytes: u64| ssd.filter(|_| bytes > 0).map(|ssd| (ssd.dir().to_path_buf(), bytes)).unzip();
        let (journal_dir, journal_bytes) = on_ssd(proposal.journal_bytes);
        let (cache_dir, cache_bytes) = on_ssd(proposal.cache_bytes);
        Ok(NewCs {
            dir: disk.server_dir(),
            tier: self.options.tier.or(predecessor.map(|old| old.tier)).unwrap_or(0),
            location: predecessor.and_then(|old| old.location.clone()),
            journal_dir,
            journal_bytes,
            cache_dir,
            cache_bytes,
            map_cache_bytes: None,
            ip: Some(ip),
            shards: Some(shards),
            cores: Some(cores).filter(|cores| !cores.0.is_empty()),
            capacity_bytes: None,
            most_capacity_bytes: None,
            // If the command is interrupted after the cluster has given a number, the next one gets the same.
            nonce: shards::text::unhex(&disk.uuid().replace('-', "")),
        })
    }
}

fn check_distinct(disks: &[Disk], ssd: Option<&Ssd>) -> Result<(), Refusal> {
    let mut all: Vec<&Disk> = disks.iter().collect();
    if let Some(Ssd::Device(disk)) = ssd {
        all.push(disk);
    }
    for (nth, disk) in all.iter().enumerate() {
        for other in &all[..nth] {
            let refusal = match other.device.overlaps(&disk.device) {
                true => Refusal::Overlap,
                false if other.uuid() == disk.uuid() => Refusal::SameFileSystem,
                false => continue,
            };
            return Err(refusal(other.device.path.clone(), disk.device.path.clone()));
        }
    }
    Ok(())
}
