//! `replace-disk`: puts a new chunk server on another device in the place of an old one.

use super::Setup;
use super::add_disk::{Added, Adder, Occupant, Options, Plan, Predecessor};
use super::device::BlockDevice;
use super::retire::{self, REPLACES_FILE};
use super::system::mounted_at;
use crate::commands::{make, remove, services};
use crate::tables::human;
use crate::{Context, Outcome, parse_id};
use engine::control::CsControl;
use serde_json::json;
use shards::plural;
use std::path::{Path, PathBuf};
use wire::CsId;
use wire::mds_api::{CsInfo, CsStatus, MdsRequest};

#[derive(clap::Args)]
pub struct Arguments {
    /// Number of the old chunk server, which must be on this host.
    #[arg(value_name = "CS", value_parser = |s: &str| parse_id("CS", s), allow_negative_numbers = true)]
    id: u32,
    /// The new disk; or the old one with --wipe, to format it again.
    device: PathBuf,
    /// Keep the new server's journal on its own disk. [default: on the old server's SSD]
    #[arg(long, conflicts_with = "journal")]
    no_journal: bool,
    /// Do not ask before a server is dropped that is stopped, but whose disk can be read. Without a terminal nothing is
    /// asked either.
    #[arg(short = 'y', long)]
    yes: bool,
    #[command(flatten)]
    options: Options,
}

/// The server that is replaced.
struct Old {
    info: CsInfo,
    /// `None` once this host no longer lists it, or if nothing says which directory it had.
    dir: Option<PathBuf>,
    /// `None` if its disk is dead.
    control: Option<CsControl>,
    journal_dir: Option<PathBuf>,
}

impl Old {
    fn find(setup: &Setup, adder: &Adder, cs: CsId) -> Outcome<Old> {
        let info = adder
            .server(cs)
            .ok_or_else(|| format!("there is no CS#{cs}: 'pstorage stat' lists them"))?
            .clone();
        let listed = services::noted(&setup.context)?;
        let is_it = |control: &CsControl| control.id == cs && control.cluster == setup.cluster;
        let readable =
            listed.iter().find_map(|dir| Some((dir.clone(), engine::control::read(dir).ok().filter(is_it)?)));
        if let Some((dir, control)) = readable {
            return Ok(Old {
                info,
                dir: Some(dir),
                journal_dir: control.journal_dir.clone(),
                control: Some(control),
            });
        }
        let drives = adder.drives.get(&cs);
        let dir = drives.map(|drives| PathBuf::from(&drives.data.dir));
        let dir = dir.filter(|dir| listed.contains(dir) && shards::control::peek(dir).is_none());
        // Hosts that were set up by hand often have the same directories.
        if info.host != shards::host::host_name() {
            return Err(format!("CS#{cs} is on {}: run this command there", info.host));
        }
        let journal_dir =
            drives.and_then(|drives| drives.journal.as_ref()).map(|drive| drive.dir.clone().into());
        Ok(Old { info, dir, control: None, journal_dir })
    }

    fn ssds(&self) -> Vec<PathBuf> {
        let cache =
            self.control.as_ref().and_then(|control| control.cache.as_ref()).map(|cache| cache.dir.clone());
        let mut dirs: Vec<PathBuf> = self.journal_dir.iter().cloned().chain(cache).collect();
        dirs.dedup();
        dirs
    }

    fn is_on(&self, setup: &Setup, device: &BlockDevice) -> Outcome<bool> {
        let Some(dir) = &self.dir else { return Ok(false) };
        Ok(retire::own_mount(setup, dir)?.is_some_and(|entry| match mounted_at(&entry.dir) {
            Some(mount) => device.is_device_of(&mount),
            None => device.is_source_of(&entry),
        }))
    }
}

pub fn replace_disk(context: &Context, arguments: &Arguments) -> Outcome {
    let (cs, options) = (CsId(arguments.id), &arguments.options);
    let setup = &Setup::begin(context, None, &options.common)?;
    let adder = Adder::new(setup, options)?;
    let old = Old::find(setup, &adder, cs)?;
    let (plan, adds_first) =
        check(setup, &adder, &old, arguments).map_err(|why| format!("{why}. Nothing was changed"))?;
    let predecessor = Predecessor {
        cs,
        tier: old.info.tier,
        location: match &old.control {
            Some(control) => control.location.clone(),
            None => own_location(setup, &old.info)?,
        },
        shards: old
            .control
            .as_ref()
            .filter(|_| adds_first || setup.steps.is_dry_run())
            .map_or(0, |old| old.shards),
    };
    // A disk that works is drained onto its successor. A dead one first gives up its space on the SSD.
    if !adds_first {
        remove_old(setup, &old)?;
    }
    let added = adder.add(plan, Some(&predecessor))?.pop().expect("one disk");
    if adds_first {
        remove_old(setup, &old)?;
    }
    forget_dead_ssd(setup, &old)?;
    let mut lines =
        vec![format!("{} It replaces CS#{cs}; 'pstorage stat' shows the rebuild.", added.sentence())];
    let drive = adder.drives.get(&cs).map(|drives| &drives.data);
    lines.extend(drive.filter(|_| adds_first).map(|drive| format!("The old drive can be pulled: {drive}")));
    lines.extend(cache_advice(&old, &added));
    setup.end(json!({ "replaced": cs, "old_drive": drive, "disks": [added.to_json()] }), &lines)
}

/// Returns the plan for the new disk, and whether it is added before the old one is removed.
fn check(setup: &Setup, adder: &Adder, old: &Old, arguments: &Arguments) -> Outcome<(Plan, bool)> {
    let (cs, status, options) = (old.info.cs, old.info.status, &arguments.options);
    let (device, shown) = (BlockDevice::open(&arguments.device)?, arguments.device.display());
    let journal = match (&options.journal, &old.journal_dir) {
        (None, Some(dir)) if !arguments.no_journal && !is_usable(dir) => {
            return Err(format!(
                "the journal of CS#{cs} was in {}, which is gone too: specify --journal DEVICE or --no-journal",
                dir.display()
            ));
        }
        (named, inherited) => named.as_deref().or(inherited.as_deref().filter(|_| !arguments.no_journal)),
    };
    let is_same_disk = old.is_on(setup, &device)?;
    let plan = match is_same_disk {
        true if options.wipe => adder.plan_to_format(device, journal)?,
        true => return Err(format!("{shown} is the disk of CS#{cs} itself: --wipe formats it again")),
        false => adder.plan(vec![device], journal)?,
    };
    // Unless this command has made it, such a server is more likely a typing error than a replacement.
    if let Occupant::Member(new) = adder.occupant(&plan.disks[0])?
        && status != CsStatus::Dropped
        && shards::text::read_if_there(&plan.disks[0].dir().join(REPLACES_FILE))?.as_deref().map(str::trim)
            != Some(&cs.to_string())
    {
        return Err(format!(
            "{shown} is the disk of CS#{}. To go on without a new one, first run 'rm-cs {cs}'",
            new.id
        ));
    }
    let adds_first = status == CsStatus::Active && !is_same_disk;
    let mut link = setup.context.link()?;
    if status != CsStatus::Dropped {
        // Whether the others have room is known only with the new disk. The role is known now.
        let asked = link.ask(&MdsRequest::MayRemoveCs { cs, force: status != CsStatus::Active });
        if !adds_first || link.is_denied() {
            asked?;
        }
    }
    if matches!(status, CsStatus::Inactive | CsStatus::Offline)
        && old.control.is_some()
        && !setup.steps.is_dry_run()
    {
        let replicas = plural(old.info.replicas, "replica");
        let question =
            format!("CS#{cs} is down, but its disk can be read. Drop its {replicas} without draining it?");
        crate::confirm(arguments.yes, &question)
            .map_err(|_| format!("start CS#{cs}, so that it is drained"))?;
    }
    Ok((plan, adds_first))
}

fn is_usable(dir: &Path) -> bool {
    make::check_mounted(dir).is_ok()
        && dir.read_dir().is_ok_and(|mut entries| entries.all(|entry| entry.is_ok()))
}

/// The location of a server, if it is not that of its host.
fn own_location(setup: &Setup, info: &CsInfo) -> Outcome<Option<String>> {
    let file = shards::input::TextFile::read_or_empty(&setup.context.etc.join("location"))?;
    let of_host = file.value(|text| Ok(text.to_string()))?;
    Ok(Some(info.location.clone())
        .filter(|location| !location.is_empty() && Some(location) != of_host.as_ref()))
}

fn remove_old(setup: &Setup, old: &Old) -> Outcome {
    let (cs, steps) = (old.info.cs, &setup.steps);
    // Its lines of JSON would precede the result.
    let context = &Context { json: false, ..setup.context.clone() };
    let remove = |force| {
        let mut link = context.link()?;
        link.ask(&MdsRequest::RemoveCs { cs, force })?;
        remove::wait(context, &mut link, cs)
    };
    let replicas = plural(old.info.replicas, "replica");
    match old.info.status {
        CsStatus::Dropped => steps.keep(&format!("remove CS#{cs} from the cluster")),
        CsStatus::Active => {
            _ = steps
                .run_without_spinner(&format!("drain CS#{cs}, which has {replicas}"), || remove(false))?
        }
        _ => {
            _ = steps.run(&format!("drop CS#{cs}, which is down; the cluster rebuilds {replicas}"), || {
                remove(true)
            })?
        }
    }
    match &old.dir {
        Some(dir) => retire::retire(setup, cs, dir, &old.ssds()),
        None if old.info.status == CsStatus::Dropped => Ok(()),
        None => {
            steps.skip(
                &format!("remove the unit and the mount of CS#{cs}"),
                "this host lists no directory of it",
            );
            Ok(())
        }
    }
}

/// Each boot would wait for an SSD that is gone.
fn forget_dead_ssd(setup: &Setup, old: &Old) -> Outcome {
    let Some(ssd) = old.journal_dir.as_ref().filter(|dir| !is_usable(dir)) else { return Ok(()) };
    let others =
        services::noted(&setup.context)?.into_iter().filter_map(|dir| engine::control::read(&dir).ok());
    let is_used = others.filter(|other| Some(other) != old.control.as_ref()).any(|other| {
        other.journal_dir.as_ref() == Some(ssd) || other.cache.is_some_and(|cache| cache.dir == *ssd)
    });
    let is_ours = ssd
        .file_name()
        .is_some_and(|name| name.to_string_lossy().starts_with(&format!("{}-ssd-", setup.cluster)));
    if is_ours && !is_used && setup.system.fstab.entries()?.iter().any(|entry| entry.dir == *ssd) {
        retire::forget_mount(setup, ssd)?;
    }
    Ok(())
}

/// While the old server ran, the SSD may have had no space for another read cache.
fn cache_advice(old: &Old, added: &Added) -> Option<String> {
    let (control, new) = (old.control.as_ref()?, engine::control::read(&added.dir).ok()?);
    let cache = control
        .cache
        .as_ref()
        .filter(|cache| new.cache.is_none() && new.journal_dir.as_ref() == Some(&cache.dir))?;
    let bytes = cache.bytes * u64::from(control.shards);
    Some(format!(
        "The old read cache of {} is free now. To use it, stop CS#{} and run: pstorage configure-cs -r {} --cache {} \
         --cache-size {}M",
        human(bytes),
        new.id,
        added.dir.display(),
        cache.dir.display(),
        bytes >> 20
    ))
}
