//! `replace-disk`: puts a new chunk server on another device in the place of an old one.

use super::add_disk::{self, Added, Options};
use super::chunk_server::LocalCs;
use super::contents::{Contents, Held};
use super::disk::{self, Disk, Purpose};
use super::membership::Membership;
use super::plan::{Plan, Planner, Predecessor};
use super::refusal::{Refusal, unchanged};
use super::removal::Removal;
use super::retire::{self, REPLACES_FILE};
use super::system::mounted_at;
use super::{Setup, ssd};
use crate::tables::human;
use crate::{Context, Outcome, parse_id};
use serde_json::json;
use std::path::PathBuf;
use system::device::BlockDevice;
use wire::CsId;
use wire::mds_api::{CsInfo, CsStatus};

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
    /// Leave the data on a drive that was drained. Otherwise the drive is erased, which can take a day for a hard disk.
    #[arg(long)]
    no_erase: bool,
    #[command(flatten)]
    options: Options,
}

pub fn replace_disk(context: &Context, arguments: &Arguments) -> Outcome {
    let cs = CsId(arguments.id);
    let setup = &Setup::begin(context, None, &arguments.options.common)?;
    let membership = &Membership::ask(setup)?;
    let old = LocalCs::find(setup, membership, cs)?;
    let (plan, adds_first, is_same_disk) = plan(setup, membership, &old, arguments).map_err(unchanged)?;
    let remove_old = || Removal::of([&old.info]).run(setup);
    // A disk that works is drained onto its successor. A dead one first gives up its space on the SSD.
    if !adds_first {
        remove_old().and_then(|()| old.retire(setup))?;
    }
    let added = add_disk::run(setup, membership, &plan)?.pop().expect("one disk");
    let mut is_erased = false;
    if adds_first {
        remove_old()?;
        match arguments.no_erase {
            true => old.retire(setup)?,
            false => is_erased = super::erase::retire_drained(setup, &old)?,
        }
    }
    if let Some(dead) = old.journal_dir.as_ref().filter(|dir| !ssd::is_usable(dir)) {
        ssd::forget_if_unused(setup, dead, &[cs])?;
    }
    let rebuild = match old.info.status {
        CsStatus::Inactive | CsStatus::Offline => "; 'pstorage stat' shows the rebuild",
        CsStatus::Active | CsStatus::Dropped => "",
    };
    let mut lines = vec![format!("{} It replaces CS#{cs}{rebuild}.", added.sentence())];
    let drive = membership.drives.get(&cs).map(|drives| &drives.data);
    lines.extend(drive.filter(|_| adds_first).map(|drive| format!("The old drive can be pulled: {drive}")));
    if !is_erased && !is_same_disk {
        lines.push(super::erase::advice(cs));
    }
    lines.extend(cache_advice(&old, &added));
    setup.end(
        json!({ "replaced": cs, "old_drive": drive, "erased": is_erased, "disks": [added.to_json()] }),
        &lines,
    )
}

/// Returns the plan for the new disk, whether it is added before the old one is removed, and whether it is the old one.
fn plan(
    setup: &Setup,
    membership: &Membership,
    old: &LocalCs,
    arguments: &Arguments,
) -> Outcome<(Plan, bool, bool)> {
    let CsInfo { cs, status, tier, .. } = old.info;
    let options = &arguments.options;
    let planner = Planner::new(setup, membership, options);
    let device = BlockDevice::open(&arguments.device)?;
    let journal_dir = old.journal_dir.clone().filter(|_| options.journal.is_none() && !arguments.no_journal);
    if let Some(dir) = journal_dir.as_ref().filter(|dir| !ssd::is_usable(dir)) {
        return Err(Refusal::SsdIsGoneToo(cs, dir.clone()).into());
    }
    let is_same_disk = is_on(setup, old, &device)?;
    let disk = match is_same_disk {
        true if options.wipe => {
            let mut others = Contents::of(&device, membership);
            others.held.retain(|held| ![Held::Data(cs), Held::Journal(cs), Held::Perhaps(cs)].contains(held));
            disk::check_free(&device, &others)?;
            Disk::to_format(setup, device, Purpose::Data, options.fs)?
        }
        true => return Err(Refusal::OwnDisk(device.path, cs).into()),
        false => planner.examine(device)?,
    };
    // Unless this command has made it, such a server is more likely a typing error than a replacement.
    if let Some(member) = disk.contents.member()
        && status != CsStatus::Dropped
        && shards::text::read_if_there(&disk.dir().join(REPLACES_FILE))?.as_deref().map(str::trim)
            != Some(&cs.to_string())
    {
        return Err(Refusal::DiskOfMember(disk.device.path, member, cs).into());
    }
    let adds_first = status == CsStatus::Active && !is_same_disk;
    let location = match &old.control {
        Some(control) => control.location.clone(),
        None => own_location(setup, &old.info)?,
    };
    let predecessor = Predecessor {
        cs,
        tier,
        location,
        journal_dir,
        old_journal_dir: old.journal_dir.clone(),
        leaves_first: !adds_first,
    };
    let plan = add_disk::with_all_ssds(planner.plan(vec![disk], Some(&predecessor))?)?;
    // Whether the others have room is known only with the new disk. The role is known now.
    if !adds_first || !membership.rights.is_admin() {
        let removal = Removal::of([&old.info]).checked(setup, membership, false)?;
        removal.confirm(setup, arguments.yes, |_| old.control.is_some())?;
    }
    Ok((plan, adds_first, is_same_disk))
}

fn is_on(setup: &Setup, old: &LocalCs, device: &BlockDevice) -> Outcome<bool> {
    let Some(dir) = &old.dir else { return Ok(false) };
    Ok(retire::own_mount(setup, dir)?.is_some_and(|entry| match mounted_at(&entry.dir) {
        Some(mount) => device.is_device_of(&mount),
        None => device.is_source_of(&entry),
    }))
}

/// The location of a server, if it is not that of its host.
fn own_location(setup: &Setup, info: &CsInfo) -> Outcome<Option<String>> {
    let file = shards::input::TextFile::read_or_empty(&setup.context.etc.join("location"))?;
    let of_host = file.value(|text| Ok(text.to_string()))?;
    Ok(Some(info.location.clone())
        .filter(|location| !location.is_empty() && Some(location) != of_host.as_ref()))
}

/// While the old server ran, the SSD may have had no space for another read cache.
fn cache_advice(old: &LocalCs, added: &Added) -> Option<String> {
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
