//! What is done at each of libvirt's calls. libvirt holds the domain's lock meanwhile, so nothing here may call it or
//! take long.
//!
//! ```text
//!  [migrate | restore] ──▶ start ──▶ started ──▶ stopped ──▶ release
//! ```
//!
//! Invariants:
//! - a domain without volumes is never refused, and waits for no daemon and no cluster;
//! - only attachments that carry the domain's name are detached.

use super::disks::{Daemon, Wanted, Way, Written};
use super::domain::Domain;
use super::places::Places;
use super::saves::{self, Image, LastSave, Save, Verdict, VolumeState};
use super::{image, owners, reverts};
use crate::{Context, Outcome};
use admin::mds_link::MdsLink;
use clap::Args;
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::collections::BTreeMap;
use std::sync::mpsc::sync_channel;
use std::time::{Duration, SystemTime};
use volumed::control::Action;
use volumed::store::{Attachment, Options};

const CALL_WITHIN: Duration = Duration::from_secs(40);
/// How long one step waits for a master, or for the lease of a guest that has ended. 400 guests may be saved at once.
pub const CLUSTER_WITHIN: Duration = Duration::from_secs(30);
/// `start` follows `migrate` or `restore` within this time, unless libvirt has given up in between.
const ARRIVAL_LASTS: Duration = Duration::from_secs(30);

#[derive(Args)]
pub struct Hook {
    /// The name of the domain, whose XML is on standard input.
    #[arg(allow_hyphen_values = true)]
    domain: String,
    /// What libvirt does, such as start or release.
    operation: String,
    /// begin or end.
    #[arg(default_value = "-")]
    phase: String,
    /// At the release, why the domain has ended.
    #[arg(default_value = "-")]
    reason: String,
    #[command(flatten)]
    places: Places,
}

/// Where a domain is between two calls.
#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
enum Stage {
    #[default]
    Unknown,
    Migrates,
    Restores(Restore),
    /// Why it must not be restored.
    Refused(String),
    /// Its guest has not run yet.
    Starts(Option<Restore>),
    /// The same for a start that may be a revert, with why that must not go on.
    MayRevert(String),
    /// The same for the target of a migration.
    Arrives,
    Runs(Run),
}

#[derive(Default, Serialize, Deserialize)]
struct Run {
    /// The first generation of each disk on NBD or ublk, by [`key_of`]. It lasts for as long as the guest has the disk.
    generations: BTreeMap<String, u64>,
    started_at: Option<SystemTime>,
    stopped_at: Option<SystemTime>,
    has_arrived: bool,
    is_saved: bool,
}

#[derive(Default, Serialize, Deserialize)]
struct Restore {
    /// `None`: no disk had a note of it.
    save: Option<Save>,
    /// The disks that may have changed.
    allowed: Vec<String>,
    /// How the other raw disks were at the check, by [`key_of`]. Nothing keeps a writer from them until QEMU has them.
    checked: BTreeMap<String, VolumeState>,
}

fn key_of(cluster: &str, path: &str) -> String {
    format!("{cluster}:{path}")
}

/// For a domain that may have had no volume so far.
pub fn mark_running(places: &Places, name: &str) -> Outcome {
    let record = places.run(name);
    if record.exists() { Ok(()) } else { record.write(&Stage::Runs(Run::default())) }
}

pub fn hook(context: &Context, arguments: Hook) -> Outcome {
    let facts = json!({ "domain": arguments.domain, "operation": arguments.operation });
    let (tell, hear) = sync_channel(1);
    let of_thread = context.clone();
    std::thread::spawn(move || _ = tell.send(answer(of_thread, arguments)));
    let late = |_| format!("no answer within {} s: see 'pstorage health'", CALL_WITHIN.as_secs());
    hear.recv_timeout(CALL_WITHIN).map_err(late)??;
    // libvirt would take any other output for the domain's new XML.
    context.tell_json(facts)
}

fn answer(context: Context, Hook { operation, reason, places, .. }: Hook) -> Outcome {
    let xml = std::io::read_to_string(std::io::stdin()).unwrap_or_default();
    let domain = match Domain::parse(&xml) {
        Ok(domain) => domain,
        Err(why) if operation == "start" && xml.contains(&*places.sockets().to_string_lossy()) => {
            return Err(format!("the domain's XML: {why}"));
        }
        Err(_) => return Ok(()),
    };
    let wanted = match Wanted::of(&domain, &places) {
        Err(why) if operation == "start" => return Err(why),
        wanted => wanted.unwrap_or_default(),
    };
    let written = Written::of(&context, &domain, &places, &wanted);
    let call = Call { context, places, domain, wanted, written };
    match &*operation {
        // A disk that was unplugged is in no XML.
        "release" => call.release(&reason),
        _ if call.wanted.is_empty() && call.written.is_empty() => Ok(()),
        // libvirt refuses both for a domain that runs here.
        "migrate" | "restore" if call.places.is_active(&call.domain.name) => Ok(()),
        "migrate" => call.enter(&Stage::Migrates),
        "restore" => call.restore(),
        "start" => call.start(),
        "started" => {
            call.check_again()?;
            // libvirt would end the guest for an error.
            if let Err(why) = call.started() {
                eprintln!("pstorage: {why}");
            }
            Ok(())
        }
        "stopped" => call.stopped(),
        _ => Ok(()),
    }
}

struct Call {
    context: Context,
    places: Places,
    domain: Domain,
    wanted: Vec<Wanted>,
    written: Vec<Written>,
}

impl Call {
    fn stage(&self) -> Stage {
        self.places.run(&self.domain.name).read().unwrap_or_default()
    }

    fn enter(&self, stage: &Stage) -> Outcome {
        self.places.run(&self.domain.name).write(stage)
    }

    /// Leaves a refusal to `start`. libvirt 11.3 takes a failure of this call for a success, and deletes the managed save.
    fn restore(&self) -> Outcome {
        self.enter(&Stage::Refused(
            "the cluster has not said whether the saved guest's disks have changed".into(),
        ))?;
        self.enter(&self.check_save().map_or_else(Stage::Refused, Stage::Restores))
    }

    fn check_save(&self) -> Outcome<Restore> {
        let managed_at = self.places.managed_save_at(&self.domain.name);
        let written_at = image::written_at(&self.domain.uuid).or(managed_at);
        // `virsh restore` takes another file even if there is a managed save.
        let is_managed = managed_at.is_some() && written_at == managed_at;
        let seen = self.places.save(&self.domain.uuid);
        let mut restore = Restore::default();
        // A guest that was saved before the hook was installed has left no note.
        if !is_managed || seen.exists() {
            let last = seen.read::<LastSave>();
            let id = is_managed.then(|| last.as_ref().map_or(0, |last| last.save.id));
            let failure = last.and_then(|last| last.failure);
            let image = Image { id, written_at, failure };
            for disk in &self.written {
                match saves::check(disk, &self.domain, &image)? {
                    Verdict::Unchanged(save, state) => {
                        restore.save = Some(save);
                        restore
                            .checked
                            .extend(disk.is_raw.then(|| (key_of(disk.cluster(), &disk.path), state)));
                    }
                    Verdict::Allowed => restore.allowed.push(key_of(disk.cluster(), &disk.path)),
                }
            }
        }
        Ok(restore)
    }

    /// The stage that `migrate` or `restore` has left for this start.
    fn arrival(&self) -> Stage {
        let Some(at) = self.places.run(&self.domain.name).written_at() else { return Stage::Unknown };
        let age = at.elapsed().unwrap_or_default();
        // An offline migration calls `migrate` too, and then only defines the domain.
        let is_defined_since = self.places.defined_at(&self.domain.name).is_some_and(|defined| defined > at);
        match self.stage() {
            Stage::Migrates if is_defined_since => Stage::Unknown,
            // However late it is, this start may be that of the restore.
            refused @ Stage::Refused(_) => refused,
            stage if age < ARRIVAL_LASTS => stage,
            _ => Stage::Unknown,
        }
    }

    fn start(&self) -> Outcome {
        let arrival = self.arrival();
        let is_incoming = matches!(arrival, Stage::Migrates);
        let restore = match arrival {
            Stage::Refused(why) => return self.enter(&Stage::Starts(None)).and(Err(why)),
            Stage::Restores(restore) => Some(restore),
            _ => None,
        };
        let allowed = restore.as_ref().map(|restore| restore.allowed.clone()).unwrap_or_default();
        self.enter(&if is_incoming { Stage::Arrives } else { Stage::Starts(None) })?;
        if is_incoming {
            self.written.iter().try_for_each(owners::check_source)?;
            self.on_mounts().try_for_each(|disk| owners::announce_on_mount(disk, true))?;
        }
        for wanted in &self.wanted {
            let is_allowed = allowed.contains(&key_of(&wanted.entry.cluster, &wanted.entry.path));
            let action = match (is_incoming, is_allowed) {
                (true, _) => Action::AttachIncoming,
                (_, true) => Action::AttachRestored,
                _ => Action::Attach,
            };
            let mut link =
                Context { cluster: Some(wanted.entry.cluster.clone()), ..self.context.clone() }.link()?;
            link.resolve(&wanted.entry.path)?;
            owners::await_unfenced(&mut link)?;
            if !is_incoming {
                owners::await_free(&mut link, wanted)?;
            }
            wanted.attach(&self.places, action(self.options_for(wanted)?))?;
            if !is_incoming && !wanted.entry.read_only {
                owners::forget_lost_hosts(&mut link, wanted)?;
            }
        }
        for disk in self.written.iter().filter(|disk| allowed.contains(&key_of(disk.cluster(), &disk.path))) {
            disk.expect_restored_guest()?;
        }
        match restore {
            Some(restore) => self.enter(&Stage::Starts(Some(restore))),
            None if is_incoming => Ok(()),
            // Only `started` can tell a revert from a boot, but by then QEMU has ended an allowance by opening the disk.
            None => reverts::obstacle(&self.places, &self.domain, &self.written)
                .map_or(Ok(()), |why| self.enter(&Stage::MayRevert(why))),
        }
    }

    fn on_mounts(&self) -> impl Iterator<Item = &Written> {
        self.written.iter().filter(|disk| disk.way == Way::Mount)
    }

    /// Clears the socket of what an earlier call has left. An attachment that was made by hand is used as it is.
    fn options_for(&self, wanted: &Wanted) -> Outcome<Options> {
        let daemon = wanted.daemon(&self.places);
        let is_there = |one: &Attachment| one.options.endpoint.socket() == wanted.endpoint.socket();
        if let Some(present) = daemon.attachments().into_iter().find(is_there) {
            match &present.options.domain {
                None if present.options.endpoint == wanted.endpoint => return Ok(present.options),
                None => {}
                Some(other) if other.name != self.domain.name && !present.is_left_over() => {
                    return Err(format!(
                        "{} is in use by the guest {} on this host",
                        present.path, other.name
                    ));
                }
                Some(_) => daemon.detach(&present)?,
            }
        }
        Ok(wanted.options(Some(self.places.domain(&self.domain.name)), self.domain.user()))
    }

    /// Ends a restore if a disk was written between the check and QEMU's opening of it, and a revert that leaves out a
    /// disk. The guest has not run yet.
    fn check_again(&self) -> Outcome {
        let checked = match self.stage() {
            Stage::Starts(Some(restore)) => restore.checked,
            Stage::MayRevert(why) if self.places.is_being_reverted(&self.domain.name) => return Err(why),
            _ => return Ok(()),
        };
        for disk in &self.written {
            let Some(then) = checked.get(&key_of(disk.cluster(), &disk.path)) else { continue };
            let (mut link, file) = disk.find()?;
            if !then.is_unmodified_at(&VolumeState::at(&mut link, file, &disk.way)?) {
                let why = format!("has changed since {} was saved", self.domain.name);
                return Err(saves::refusal(disk, &self.domain, &why));
            }
        }
        Ok(())
    }

    fn started(&self) -> Outcome {
        let has_arrived = matches!(self.stage(), Stage::Arrives);
        let started_at = Some(SystemTime::now());
        let mut generations = BTreeMap::new();
        self.enter(&Stage::Runs(Run { started_at, has_arrived, ..Run::default() }))?;
        self.places.save(&self.domain.uuid).remove()?;
        for disk in self.written.iter().filter(|disk| matches!(disk.way, Way::Nbd | Way::Ublk(_))) {
            let (mut link, file) = disk.find()?;
            generations
                .insert(key_of(disk.cluster(), &disk.path), saves::ownership(&mut link, file)?.first.0);
        }
        self.enter(&Stage::Runs(Run { generations, started_at, has_arrived, ..Run::default() }))
    }

    fn stopped(&self) -> Outcome {
        let is_saved = self.places.is_being_saved(&self.domain.name);
        let stopped_at = Some(SystemTime::now());
        match self.stage() {
            Stage::Runs(run) => self.enter(&Stage::Runs(Run { is_saved, stopped_at, ..run })),
            // It has run since before the hook was installed.
            Stage::Unknown => self.enter(&Stage::Runs(Run { is_saved, stopped_at, ..Run::default() })),
            _ => Ok(()),
        }
    }

    /// Does all that it can, and returns the first error.
    fn release(&self, reason: &str) -> Outcome {
        let stage = self.stage();
        let is_announced = matches!(stage, Stage::Arrives | Stage::Runs(Run { has_arrived: true, .. }));
        let mut results = Vec::new();
        let (save, generations) = match stage {
            Stage::Runs(Run { generations, started_at, stopped_at, is_saved, .. })
                if is_saved || reason == "saved" =>
            {
                (Some(Save::new(&self.domain, started_at, stopped_at)), generations)
            }
            // The restore has failed. QEMU may have opened the disks, and the next attempt must not count that.
            Stage::Starts(Some(Restore { save, allowed, .. }))
                if allowed.is_empty() && self.check_again().is_ok() =>
            {
                (save, BTreeMap::new())
            }
            _ => (None, BTreeMap::new()),
        };
        results.push(self.places.run(&self.domain.name).remove());
        let remember = |save: &Save, failure| {
            self.places.save(&self.domain.uuid).write(&LastSave { save: save.clone(), failure })
        };
        let mut states = Vec::new();
        if let Some(save) = &save {
            results.push(remember(save, Some("the cluster has not answered in time".into())));
            states.extend(self.written.iter().map(|disk| (disk, last_state(disk, &generations))));
        }
        for daemon in Daemon::all(&self.context, &self.places, &self.wanted) {
            let is_own = |one: &Attachment| {
                one.options.domain.as_ref().is_some_and(|its| its.name == self.domain.name)
            };
            results.extend(daemon.attachments().into_iter().filter(is_own).map(|own| daemon.detach(&own)));
        }
        if is_announced {
            results.extend(self.on_mounts().map(|disk| owners::announce_on_mount(disk, false)));
        }
        if let Some(save) = &save {
            let mut noted = Ok(());
            for (disk, state) in states {
                noted =
                    noted.and(state.and_then(|(mut link, state)| saves::note(&mut link, disk, state, save)));
            }
            results.extend([noted.clone(), remember(save, noted.err())]);
        }
        results.into_iter().collect()
    }
}

/// Fails for a disk that the guest had lost: a restore must not give it back.
fn last_state(disk: &Written, generations: &BTreeMap<String, u64>) -> Outcome<(MdsLink, VolumeState)> {
    let (mut link, file) = disk.find()?;
    let state = VolumeState::at(&mut link, file, &disk.way)?;
    let first = saves::ownership(&mut link, file)?.first.0;
    match generations.get(&key_of(disk.cluster(), &disk.path)) {
        Some(own) if *own != 0 && *own != first => {
            Err(format!("the guest had lost {} when it was saved", disk.path))
        }
        _ => Ok((link, state)),
    }
}
