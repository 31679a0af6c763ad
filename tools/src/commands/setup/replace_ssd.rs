//! `replace-ssd`: moves all journals and read caches of an SSD to another one. A server whose journal is lost is created
//! anew in its directory, and the cluster rebuilds its replicas.

mod note;
mod plan;

use super::membership::Membership;
use super::refusal::{Refusal, unchanged};
use super::removal::Removal;
use super::restarts::Restarts;
use super::{Common, Setup, Target, chunk_server, retire, ssd};
use crate::commands::configure::Changes;
use crate::commands::may_stop::Servers;
use crate::commands::services;
use crate::{Context, Outcome};
use note::User;
use plan::Plan;
use serde_json::json;
use shards::text::at;
use std::fs;
use std::path::{Path, PathBuf};
use system::device::FileSystem;
use wire::CsId;

#[derive(clap::Args)]
pub struct Arguments {
    /// The old SSD: the number of any chunk server that uses it, or its device or mount point.
    #[arg(value_name = "CS|OLD", value_parser = Target::parse)]
    old: Target,
    /// The new SSD: a device, or a directory on a mounted one.
    #[arg(required_unless_present = "no_journal")]
    new: Option<PathBuf>,
    /// Go on without an SSD: each server keeps its journal on its own disk.
    #[arg(long, conflicts_with_all = ["new", "wipe", "fs", "journal_slots"])]
    no_journal: bool,
    /// How many disks the new SSD will serve in the end. [default: as the old one]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=256))]
    journal_slots: Option<u16>,
    /// Destroy what the new device holds, unless it is in use or belongs to a server of this cluster.
    #[arg(long)]
    wipe: bool,
    /// The file system to create. [default: xfs if xfsprogs is installed]
    #[arg(long, value_name = "TYPE")]
    fs: Option<FileSystem>,
    /// Give up the journals of the servers that are down, although the old SSD can be read.
    #[arg(long)]
    lost: bool,
    /// Do not ask before servers whose journals are lost are created anew. Without a terminal nothing is asked either.
    #[arg(short = 'y', long)]
    yes: bool,
    /// Where to look for the old SSD if it is not mounted.
    #[arg(long, value_name = "DIR", default_value = system::device::DIR)]
    device_dir: PathBuf,
    #[command(flatten)]
    restarts: Restarts,
    #[command(flatten)]
    common: Common,
}

pub fn replace_ssd(context: &Context, arguments: &Arguments) -> Outcome {
    let setup = &Setup::begin(context, None, &arguments.common)?;
    let membership = &Membership::ask(setup)?;
    if let Target::Server(cs) = arguments.old
        && arguments.no_journal
        && note::Note::of_server(setup, cs)?.is_none()
        && chunk_server::LocalCs::find(setup, membership, cs)?.ssds().is_empty()
    {
        let facts = json!({ "moved": [], "replaced": [], "old_drive": null, "dir": null });
        return setup.end(facts, &[format!("CS#{cs} uses no SSD.")]);
    }
    let plan = plan::make(setup, membership, arguments).map_err(unchanged)?;
    let old = &plan.note.ssd;
    plan.note.store(setup)?;
    if let Some(new) = &plan.new {
        new.prepare(setup, plan.slots)?;
    }
    for (dir, cs) in &plan.done {
        setup.steps.keep(&move_text(*cs, &plan));
        chunk_server::start(setup, dir, Some(*cs))?;
    }
    let replaced = recreate(setup, &plan)?;
    for (user, changes) in &plan.moves {
        move_files(setup, user, &move_text(user.control.id, &plan), changes, arguments.restarts)?;
    }
    let moved: Vec<CsId> = plan.moves.iter().map(|(user, _)| user.control.id).collect();
    let mut lines: Vec<String> = Vec::new();
    for (old, new) in &replaced {
        let new = new.unwrap_or_default();
        lines.push(format!(
            "CS#{new} replaces CS#{old}, whose journal is lost; 'pstorage stat' shows the rebuild."
        ));
    }
    let users: Vec<CsId> = plan.note.users.iter().map(|user| user.control.id).collect();
    let journals = users.iter().filter_map(|cs| membership.drives.get(cs)?.journal.as_ref());
    let drive = { journals }.find(|drive| Path::new(&drive.dir).starts_with(old));
    if plan.is_in_place {
        lines.push(format!("The journals are in {}.", old.display()));
    } else {
        // `recreate` has deleted the files of the others.
        for cs in users.iter().filter(|cs| replaced.iter().all(|(lost, _)| lost != *cs)) {
            retire::clear_ssds(setup, *cs, std::slice::from_ref(old));
        }
        let shown = drive.map_or_else(|| old.display().to_string(), ToString::to_string);
        lines.push(match ssd::forget_if_unused(setup, old, &users)? {
            true => format!("The old SSD can be pulled: {shown}"),
            // The drive of a mere directory holds other things, often the system.
            false
                if setup.base_dir.starts_with(old)
                    || shards::host::mounts().iter().all(|mount| mount.dir != *old) =>
            {
                format!("No journal or cache of this cluster is in {} any more.", old.display())
            }
            false => format!(
                "No chunk server of this cluster uses {shown} any more. Unmount it before you pull it."
            ),
        });
    }
    plan.note.delete(setup)?;
    let replaced: Vec<_> = replaced.iter().map(|(old, new)| json!({ "old": old, "new": new })).collect();
    let dir = plan.new.as_ref().map(|new| new.dir().to_string_lossy());
    setup.end(json!({ "moved": moved, "replaced": replaced, "old_drive": drive, "dir": dir }), &lines)
}

fn move_text(cs: CsId, plan: &Plan) -> String {
    let to = plan.new.as_ref().map_or("its own disk".into(), |new| new.dir().to_string_lossy());
    format!("move what CS#{cs} has on the old SSD to {to}")
}

fn move_files(setup: &Setup, user: &User, what: &str, changes: &Changes, restarts: Restarts) -> Outcome {
    let cs = user.control.id;
    let was_running = services::pid_of(&user.dir).is_some();
    if was_running {
        restarts.await_turn(setup, &Servers { cs: vec![cs], mds: Vec::new() })?;
    }
    if let Err(why) = chunk_server::reconfigure(setup, &user.dir, what, changes) {
        // The server is unchanged, and works again if the fault is in the new SSD.
        if was_running && let Err(why) = setup.system.start_server(&setup.context, "cs", &user.dir) {
            shards::input::warn(&why);
        }
        return Err(Refusal::NotMoved(why).into());
    }
    chunk_server::start(setup, &user.dir, Some(cs).filter(|_| !setup.steps.is_dry_run()))
}

/// Returns the old and the new numbers. No directory is emptied before the cluster has let all these servers go.
fn recreate(setup: &Setup, plan: &Plan) -> Outcome<Vec<(CsId, Option<CsId>)>> {
    for (User { dir, control, .. }, _) in &plan.lost {
        let what = format!("stop CS#{}, whose journal is lost", control.id);
        setup.steps.run(&what, || chunk_server::stop(setup, dir, control.id))?;
    }
    // An idle server may have run until now, and counted as a replica of the others.
    let membership = Membership::ask(setup)?;
    let infos = plan.lost.iter().filter_map(|(user, _)| membership.server(user.control.id).ok());
    Removal::of(infos).checked(setup, &membership, true)?.run(setup)?;
    for (User { dir, control, .. }, _) in &plan.lost {
        retire::clear_ssds(setup, control.id, &ssd::dirs_of(control));
        setup
            .steps
            .run(&format!("delete the data of CS#{} in {}", control.id, dir.display()), || empty(dir))?;
    }
    let mut replaced = Vec::new();
    for (user, new) in &plan.lost {
        let cs = chunk_server::create(setup, new)?;
        chunk_server::start(setup, &user.dir, cs)?;
        replaced.push((user.control.id, cs));
    }
    Ok(replaced)
}

fn empty(dir: &Path) -> Outcome {
    for entry in dir.read_dir().map_err(at(dir))? {
        let entry = entry.map_err(at(dir))?;
        let path = entry.path();
        match entry.file_type().map_err(at(&path))?.is_dir() {
            true if path.ends_with("lost+found") => {}
            true => empty(&path).and_then(|()| fs::remove_dir(&path).map_err(at(&path)))?,
            false => retire::delete_file(&path).map_err(at(&path))?,
        }
    }
    // The new server's capacity follows from the free space, which counts only when its release is durable.
    fs::File::open(dir).and_then(|dir| Ok(nix::unistd::syncfs(dir)?)).map_err(at(dir))
}
