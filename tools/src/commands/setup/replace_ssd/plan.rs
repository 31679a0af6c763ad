//! Finds the servers of the old SSD, decides which of them move and which are lost, and divides the new SSD. Changes nothing.

use super::Arguments;
use super::note::{Note, User};
use crate::Outcome;
use crate::commands::configure::{self, Changes};
use crate::commands::make::{self, NewCs};
use crate::commands::may_stop::Servers;
use crate::commands::setup::chunk_server::{self, LocalCs};
use crate::commands::setup::contents::{Contents, mount_point_in};
use crate::commands::setup::disk::Permission;
use crate::commands::setup::membership::{Membership, is_this_host};
use crate::commands::setup::refusal::Refusal;
use crate::commands::setup::ssd::{self, Space, Ssd};
use crate::commands::setup::{Setup, Target, idempotent};
use crate::commands::{advise, cores, services, topology};
use engine::control::CsControl;
use std::fs::File;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use system::device::{self, BlockDevice};
use wire::{BLOCK_BYTES, CsId};

pub struct Plan {
    pub note: Note,
    pub new: Option<Ssd>,
    pub slots: Option<u16>,
    /// The old SSD is the new one, as in a command that is repeated after its end.
    pub is_in_place: bool,
    /// Servers that only have to run.
    pub done: Vec<(PathBuf, CsId)>,
    pub moves: Vec<(User, Changes)>,
    pub lost: Vec<(User, NewCs)>,
}

enum State {
    Done(CsId),
    Movable,
    Lost,
}

/// What a server has on an SSD, for all shards together. 0: nothing.
#[derive(Clone, Copy)]
struct Sizes {
    journal_bytes: u64,
    cache_bytes: u64,
}

impl Sizes {
    fn on(ssd: &Path, control: &CsControl) -> Sizes {
        let shards = u64::from(control.shards);
        let journal = control.journal_dir.as_ref().filter(|dir| dir.starts_with(ssd));
        let cache = control.cache.as_ref().filter(|cache| cache.dir.starts_with(ssd));
        Sizes {
            journal_bytes: journal.map_or(0, |_| control.journal_bytes * shards),
            cache_bytes: cache.map_or(0, |cache| cache.bytes * shards),
        }
    }

    fn sum(self) -> u64 {
        self.journal_bytes + self.cache_bytes
    }
}

pub fn make(setup: &Setup, membership: &Membership, arguments: &Arguments) -> Outcome<Plan> {
    // A mistyped directory would make an SSD that is only unmounted look dead.
    arguments.device_dir.read_dir().map_err(shards::text::at(&arguments.device_dir))?;
    let may = Permission { wipe: arguments.wipe, file_system: arguments.fs, membership };
    let new = arguments.new.as_deref().map(|path| Ssd::examine(setup, path, &may)).transpose()?;
    let note = find_users(setup, membership, &arguments.old, new.as_ref())?;
    let old = note.ssd.clone();
    let is_in_place = new.as_ref().is_some_and(|new| services::real_name(new.dir()).starts_with(&old));
    if let Some(new) = new.as_ref().filter(|new| is_in_place && services::real_name(new.dir()) != old) {
        return Err(Refusal::BelowOldSsd(new.dir().into(), old).into());
    }
    let slots = arguments.journal_slots.or_else(|| Space::of(&old).ok()?.slots);
    let mut done = Vec::new();
    let mut open = Vec::new();
    for user in &note.users {
        match state_of(user, &old, membership, arguments.lost)? {
            State::Done(cs) => done.push((user.dir.clone(), cs)),
            State::Movable if is_in_place => done.push((user.dir.clone(), user.control.id)),
            state => open.push((user.clone(), state)),
        }
    }
    // Servers that are down come first: the cluster may need them to spare the others.
    open.sort_by_key(|(user, _)| membership.is_active(user.control.id));
    let users: Vec<&User> = open.iter().map(|(user, _)| user).collect();
    let sizes = divide(setup, &users, &old, new.as_ref(), slots)?;
    let mut plan = Plan { note, new, slots, is_in_place, done, moves: Vec::new(), lost: Vec::new() };
    for ((user, state), sizes) in open.into_iter().zip(sizes) {
        make::check_ip(user.control.ip).map_err(|_| Refusal::AddressIsGone(user.control.ip))?;
        let changes = changes_for(Sizes::on(&old, &user.control), sizes, plan.new.as_ref());
        match state {
            State::Lost => plan.lost.push((user.clone(), successor(&user, changes))),
            _ => plan.moves.push((user, changes)),
        }
    }
    check_moves(setup, membership, &plan, arguments)?;
    check_losses(setup, membership, &plan, arguments)?;
    Ok(plan)
}

fn find_users(setup: &Setup, membership: &Membership, old: &Target, new: Option<&Ssd>) -> Outcome<Note> {
    let notes = Note::load_all(setup)?;
    let local = chunk_server::of_host(setup)?;
    let used: Vec<PathBuf> = local.iter().flat_map(|(_, control)| ssd::dirs_of(control)).collect();
    let ssd = match old {
        Target::Server(cs) => match Note::of_server(setup, *cs)? {
            Some(note) => note.ssd,
            None => ssd_of_server(setup, membership, *cs, new)?,
        },
        Target::Path(path) => {
            let known = used.iter().chain(notes.iter().map(|note| &note.ssd));
            ssd_at(setup, path, known)?
        }
    };
    let listed = services::noted(&setup.context)?;
    let mut users = notes.into_iter().find(|note| note.ssd == ssd).map_or(Vec::new(), |note| note.users);
    users.retain(|user| listed.contains(&user.dir));
    for (dir, control) in local.iter().filter(|(_, control)| Sizes::on(&ssd, control).sum() > 0).cloned() {
        match users.iter_mut().find(|user| user.dir == dir) {
            Some(user) if user.control.id == control.id => user.control = control,
            Some(_) => {}
            None if membership.is_removed(control.id) && has_journals(&control) => {
                return Err(Refusal::NotRetired(control.id).into());
            }
            None => users.push(User { dir, control, nonce: shards::host::random_bytes() }),
        }
    }
    for cs in membership.members().filter(|info| is_this_host(&info.host)).map(|info| info.cs) {
        let is_user = membership.journal_dir(cs).is_some_and(|dir| dir.starts_with(&ssd));
        if is_user && local.iter().all(|(_, control)| control.id != cs) {
            return Err(Refusal::Unreadable(cs, "it has its journal on that SSD too".into()).into());
        }
    }
    // A command that is repeated after its end finds the new SSD in use. No other is formatted for nothing.
    if users.is_empty()
        && !new.map_or(used.is_empty() || matches!(old, Target::Server(_)), |new| {
            used.iter().any(|dir| new.contains(dir))
        })
    {
        return Err(Refusal::UnusedSsd(ssd.display().to_string()).into());
    }
    Ok(Note { ssd, users })
}

fn ssd_of_server(setup: &Setup, membership: &Membership, cs: CsId, new: Option<&Ssd>) -> Outcome<PathBuf> {
    let dir = LocalCs::find(setup, membership, cs)?.ssds().into_iter().next().ok_or(Refusal::HasNoSsd(cs))?;
    // Servers that were made by hand may each have a directory of their own on it.
    let in_fstab = setup.system.fstab.entries()?.into_iter().map(|entry| entry.dir);
    let points =
        in_fstab.chain(shards::host::mount_of(&dir).filter(|_| ssd::is_usable(&dir)).map(|mount| mount.dir));
    let top = points.filter(|point| dir.starts_with(point)).max();
    let is_only_ssd = |top: &PathBuf| {
        !setup.base_dir.starts_with(top)
            && new.is_none_or(|new| !services::real_name(new.dir()).starts_with(top))
    };
    Ok(top.filter(is_only_ssd).unwrap_or(dir))
}

fn ssd_at<'a>(setup: &Setup, path: &Path, mut known: impl Iterator<Item = &'a PathBuf>) -> Outcome<PathBuf> {
    let named = services::real_name(&std::path::absolute(path).map_err(shards::text::at(path))?);
    if let Some(point) = device::mount_point_of(&named) {
        return Ok(point);
    }
    let Some(device) = BlockDevice::open_if_device(path).map_err(Refusal::NeedsNumber)? else {
        return Ok(named);
    };
    let fstab = setup.system.fstab.entries()?;
    Ok((device.mount_point())
        .or_else(|| known.find_map(|dir| mount_point_in(dir, &device, &setup.cluster)))
        .or_else(|| fstab.into_iter().find(|entry| device.is_source_of(entry)).map(|entry| entry.dir))
        .unwrap_or(named))
}

fn state_of(user: &User, old: &Path, membership: &Membership, gives_up: bool) -> Result<State, Refusal> {
    let cs = user.control.id;
    let is_emptied = || ssd::is_usable(&user.dir) && !user.dir.join(shards::control::FILE).exists();
    let now = match engine::control::read(&user.dir) {
        Ok(now) => now,
        Err(_) if membership.is_removed(cs) && is_emptied() => return Ok(State::Lost),
        Err(why) => return Err(Refusal::Unreadable(cs, why)),
    };
    if readable_bytes(&user.dir.join(shards::control::FILE), 0) == 0 {
        return Err(Refusal::DiskIsDead(now.id));
    }
    let sizes = Sizes::on(old, &now);
    if now.id != cs || sizes.sum() == 0 {
        return if membership.is_removed(now.id) {
            Err(Refusal::NotRetired(now.id))
        } else {
            Ok(State::Done(now.id))
        };
    }
    let is_lost = sizes.journal_bytes > 0 && (!has_journals(&now) || gives_up && !membership.is_active(cs));
    Ok(if is_lost || membership.is_removed(cs) { State::Lost } else { State::Movable })
}

fn has_journals(control: &CsControl) -> bool {
    (0..control.shards).all(|shard| {
        let path = PathBuf::from(control.journal_path(shard));
        // Either superblock is enough.
        [0, BLOCK_BYTES as u64].into_iter().any(|offset| readable_bytes(&path, offset) == BLOCK_BYTES)
    })
}

/// Reads a block from the device, since the kernel's cache outlives it. A dead drive may return zeros in place of an error.
fn readable_bytes(path: &Path, offset: u64) -> usize {
    #[repr(align(4096))]
    struct Block([u8; BLOCK_BYTES]);
    let mut block = Block([0; BLOCK_BYTES]);
    let file = File::options().read(true).custom_flags(nix::libc::O_DIRECT).open(path);
    let bytes = file.and_then(|file| file.read_at(&mut block.0, offset)).unwrap_or(0);
    if block.0.iter().any(|byte| *byte != 0) { bytes } else { 0 }
}

/// The servers keep their sizes if the new SSD has the space.
fn divide(
    setup: &Setup,
    users: &[&User],
    old: &Path,
    new: Option<&Ssd>,
    slots: Option<u16>,
) -> Outcome<Vec<Sizes>> {
    let Some(new) = new else {
        let alone = |user: &&User| {
            let usual = make::default_journals_bytes(user.control.shards);
            Sizes { journal_bytes: Sizes::on(old, &user.control).journal_bytes.min(usual), cache_bytes: 0 }
        };
        return Ok(users.iter().map(alone).collect());
    };
    let ids: Vec<CsId> = users.iter().map(|user| user.control.id).collect();
    let shared = new.share(setup, slots, &ids)?;
    let had: Vec<Sizes> = users.iter().map(|user| Sizes::on(old, &user.control)).collect();
    let share_bytes =
        shared.free_bytes / 100 * advise::USED_PERCENT / shared.free_slots.max(users.len()).max(1) as u64;
    if had.iter().map(|sizes| sizes.sum()).sum::<u64>() <= share_bytes * users.len() as u64 {
        return Ok(had);
    }
    let kinds: Vec<_> = users.iter().map(|user| (user.control.capacity_bytes, Some(true))).collect();
    let proposals = advise::for_new_disks(&kinds, Some(shared));
    let mut all = Vec::new();
    for ((user, had), proposal) in users.iter().zip(had).zip(proposals) {
        let journal_bytes = had.journal_bytes.min(proposal.journal_bytes);
        if had.journal_bytes > 0 && make::shard_journal_bytes(journal_bytes, user.control.shards).is_err() {
            return Err(Refusal::SsdIsFull(new.name().into(), user.dir.clone()).into());
        }
        all.push(Sizes { journal_bytes, cache_bytes: had.cache_bytes.min(proposal.cache_bytes) });
    }
    Ok(all)
}

fn changes_for(had: Sizes, gets: Sizes, new: Option<&Ssd>) -> Changes {
    let dir_for = |bytes: u64| new.filter(|_| bytes > 0).map(|new| new.dir().to_path_buf());
    Changes {
        journal_dir: dir_for(gets.journal_bytes),
        no_journal: had.journal_bytes > 0 && new.is_none(),
        journal_bytes: Some(gets.journal_bytes).filter(|bytes| *bytes > 0),
        cache_dir: dir_for(gets.cache_bytes),
        cache_bytes: Some(gets.cache_bytes).filter(|bytes| *bytes > 0),
        no_cache: had.cache_bytes > 0 && gets.cache_bytes == 0,
        ..Changes::default()
    }
}

fn successor(user: &User, changes: Changes) -> NewCs {
    let old = &user.control;
    let cache = old.cache.as_ref().filter(|_| !changes.no_cache);
    let allowed = topology::available();
    let has_cores = !old.cores.is_empty() && old.cores.iter().all(|core| allowed.contains(core));
    NewCs {
        dir: user.dir.clone(),
        tier: old.tier,
        location: old.location.clone(),
        journal_dir: changes.journal_dir,
        journal_bytes: changes.journal_bytes,
        cache_dir: changes.cache_dir.or(cache.map(|cache| cache.dir.clone())),
        cache_bytes: changes.cache_bytes.or(cache.map(|cache| cache.bytes * u64::from(old.shards))),
        map_cache_bytes: old.map_cache_bytes,
        ip: Some(old.ip),
        shards: Some(old.shards),
        cores: has_cores.then(|| cores::List(old.cores.clone())),
        capacity_bytes: None,
        most_capacity_bytes: old.file_system_bytes.is_none().then(|| old.wanted_capacity_bytes()),
        nonce: Some(user.nonce),
    }
}

fn check_moves(setup: &Setup, membership: &Membership, plan: &Plan, arguments: &Arguments) -> Outcome {
    // Otherwise the answer depends on the servers that this command starts first.
    let mut ids =
        plan.moves.iter().map(|(user, _)| user.control.id).chain(plan.done.iter().map(|(_, cs)| *cs));
    let are_all_up = plan.lost.is_empty() && ids.all(|cs| membership.is_active(cs));
    for (user, changes) in &plan.moves {
        if plan.new.is_none() {
            configure::wanted(&setup.context, &user.dir, &user.control, changes)?;
        }
        if are_all_up {
            arguments.restarts.check(setup, &Servers { cs: vec![user.control.id], mds: Vec::new() })?;
        }
    }
    Ok(())
}

fn check_losses(setup: &Setup, membership: &Membership, plan: &Plan, arguments: &Arguments) -> Outcome {
    let old = &plan.note.ssd;
    let mounts = shards::host::mounts().into_iter().map(|mount| mount.dir);
    for other in services::noted(&setup.context)?.into_iter().chain(mounts) {
        if let Some((user, _)) =
            plan.lost.iter().find(|(user, _)| other != user.dir && other.starts_with(&user.dir))
        {
            return Err(Refusal::Nested(user.control.id, other).into());
        }
    }
    let lost: Vec<CsId> =
        plan.lost.iter().map(|(user, _)| user.control.id).filter(|cs| !membership.is_removed(*cs)).collect();
    if lost.is_empty() {
        return Ok(());
    }
    if !arguments.lost
        && let Some(device) = unmounted_device(setup, old, &arguments.device_dir)?
        && Contents::of(&device, membership).space.is_some()
    {
        return Err(Refusal::SsdIsUnmounted(old.clone(), device.path).into());
    }
    let mut link = setup.context.link()?;
    for &cs in &lost {
        idempotent::may_remove_cs(&mut link, cs, true)?;
    }
    let names = Servers { cs: lost, mds: Vec::new() }.to_string();
    let question = format!(
        "The journals of {names} are lost. Delete their data, and rebuild it from the other replicas?"
    );
    Ok(crate::confirm(arguments.yes || setup.steps.is_dry_run(), &question)
        .map_err(|_| Refusal::Declined(names))?)
}

fn unmounted_device(setup: &Setup, ssd: &Path, device_dir: &Path) -> Outcome<Option<BlockDevice>> {
    let entry = setup.system.fstab.entries()?.into_iter().find(|entry| entry.dir == ssd);
    let is_it = |device: &BlockDevice| {
        mount_point_in(ssd, device, &setup.cluster).is_some()
            || entry.as_ref().is_some_and(|entry| device.is_source_of(entry))
    };
    let named = entry.as_ref().and_then(|entry| BlockDevice::open(Path::new(&entry.source)).ok());
    let found = named.or_else(|| device::all_in(device_dir).find(is_it));
    Ok(found.filter(|device| device.mount_point().is_none_or(|point| point != ssd)))
}
