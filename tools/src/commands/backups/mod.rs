//! `backup`: backups of files and directories in a bucket or a directory. The crate [`backup`] has the repository.

mod create;
mod restore;

use crate::tables::{self, human};
use crate::transfer::progress_bar;
use crate::{Context, Outcome, Paths, confirm};
use backup::{Manifest, Repository, Retention, Verified};
use clap::{Args, Subcommand};
use client::keys::Keyring;
use serde_json::{Value, json};
use shards::input::{seconds, warn};
use shards::plural;
use std::path::PathBuf;

const CENTURY_S: u64 = 100 * 365 * 86_400;

#[derive(Subcommand)]
pub enum Action {
    /// Backs up a snapshot of a file or directory. It uploads only what has changed, and continues an interrupted run.
    /// The first backup creates the repository.
    ///
    /// Example: pstorage -c pcs1 backup create /vms --to s3://backups/pcs1 --key-file /root/backup.key
    Create(create::Arguments),
    /// Lists the backups of a repository. It needs no cluster.
    ///
    /// Example: pstorage backup list s3://backups/pcs1 --key-file /root/backup.key
    List(Place),
    /// Reads and authenticates all data of some or all backups. It needs no cluster.
    ///
    /// Example: pstorage backup verify s3://backups/pcs1 --key-file /root/backup.key
    Verify {
        #[command(flatten)]
        place: Place,
        /// The backups. [default: all]
        names: Vec<String>,
    },
    /// Deletes backups, and the data that no other one needs. Without names and rules it deletes only such data.
    ///
    /// Example: pstorage backup prune s3://backups/pcs1 --key-file /root/backup.key --keep-last 7 --keep-within 30d
    Prune(Prune),
    /// Restores a backup to a new path of a cluster, or without a cluster to a file or directory of this host.
    ///
    /// Example: pstorage -c pcs1 backup restore s3://backups/pcs1 --key-file /root/backup.key --to /vms-restored
    Restore(restore::Arguments),
    /// Shows all backups read-only in a directory, and fetches what is read. It needs no cluster, and runs until the
    /// directory is unmounted.
    ///
    /// Example: pstorage backup mount s3://backups/pcs1 /mnt/backups --key-file /root/backup.key
    Mount {
        #[command(flatten)]
        place: Place,
        /// An empty directory of this host.
        dir: PathBuf,
        /// Let other users, such as QEMU's, read the files as their modes allow.
        #[arg(long)]
        allow_other: bool,
    },
}

#[derive(Args)]
pub struct KeyFile {
    /// The key of the repository: random bytes, or a passphrase. Nothing can be restored without it.
    #[arg(long, value_name = "FILE", env = "PSTORAGE_BACKUP_KEY_FILE")]
    key_file: PathBuf,
}

#[derive(Args)]
pub struct Place {
    /// A directory, or s3://BUCKET/PREFIX with AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and perhaps AWS_ENDPOINT_URL.
    repository: String,
    #[command(flatten)]
    key: KeyFile,
}

#[derive(Args)]
pub struct Prune {
    #[command(flatten)]
    place: Place,
    /// Backups to delete, whatever the rules say.
    names: Vec<String>,
    /// Keep so many backups of each path.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    keep_last: Option<u32>,
    /// Keep the backups of each path that are at most this much older than its newest one.
    #[arg(long = "keep-within", value_name = "TIME", value_parser = crate::retention::flag("--keep-within", 1..=CENTURY_S))]
    keep_within_s: Option<u64>,
    /// Keep what a backup or restore without a sign of life needs for this long. Use 0 only while none runs.
    #[arg(long = "grace", value_name = "TIME", default_value = "2d", value_parser = seconds(0..=CENTURY_S))]
    grace_s: u64,
    /// Only show what would be deleted.
    #[arg(short = 'n', long)]
    dry_run: bool,
    /// Do not ask. Without a terminal nothing is asked either.
    #[arg(short = 'y', long)]
    yes: bool,
}

impl Place {
    fn open(&self) -> Outcome<Repository> {
        Ok(Repository::open(backup::store::open(&self.repository)?, &self.key.key_file)?)
    }
}

impl Action {
    pub fn paths(&mut self) -> Option<(&mut Paths, Vec<&mut String>)> {
        match self {
            Action::Create(arguments) => Some((&mut arguments.paths, vec![&mut arguments.path])),
            Action::Restore(arguments) => Some((&mut arguments.paths, arguments.to.iter_mut().collect())),
            _ => None,
        }
    }

    pub fn is_of_a_cluster(&self) -> bool {
        matches!(self, Action::Create(_) | Action::Restore(restore::Arguments { to_file: None, .. }))
    }
}

pub fn backup(context: &Context, action: Action) -> Outcome {
    match action {
        Action::Create(arguments) => create::create(context, &arguments),
        Action::List(place) => list(context, &place.open()?),
        Action::Verify { place, names } => verify(context, &place.open()?, names),
        Action::Prune(arguments) => prune(context, arguments),
        Action::Restore(arguments) => restore::restore(context, &arguments),
        Action::Mount { place, dir, allow_other } => {
            let (keys, sentence) = (context.clone(), format!("The backups are in {}.", dir.display()));
            let on_mounted =
                || context.announce(json!({ "dir": dir, "repository": place.repository }), &sentence);
            Ok(backup::mount::serve(
                &place.open()?,
                (&dir, allow_other),
                move |cluster| keyring(&keys, cluster),
                on_mounted,
            )?)
        }
    }
}

/// The keys of the cluster that was named, or else of the one that a backup was taken in.
fn keyring(context: &Context, backed_up: &str) -> Keyring {
    let own = Some(backed_up).filter(|name| wire::check_cluster_name(name).is_ok());
    Keyring::on_host(&context.etc, context.cluster().ok().or(own).unwrap_or_default())
}

/// What `list` shows of a backup.
#[derive(serde::Serialize)]
struct Summary {
    name: String,
    cluster: String,
    path: String,
    created_ms: u64,
    files: usize,
    size_bytes: u64,
    data_bytes: u64,
    uploaded_bytes: u64,
}

impl Summary {
    fn of(manifest: &Manifest) -> Summary {
        let Manifest { name, cluster, path, created_ms, uploaded_bytes, .. } = manifest;
        Summary {
            name: name.clone(),
            cluster: cluster.clone(),
            path: path.clone(),
            created_ms: *created_ms,
            files: manifest.files().count(),
            size_bytes: manifest.size_bytes(),
            data_bytes: manifest.data_bytes(),
            uploaded_bytes: *uploaded_bytes,
        }
    }
}

/// The oldest first, and the faults of those that can't be read.
fn summaries(repository: &Repository) -> Outcome<(Vec<Summary>, Vec<String>)> {
    let (mut all, mut faults) = (Vec::new(), Vec::new());
    for name in repository.names()? {
        match repository.find(&name) {
            Ok(manifest) => all.extend(manifest.as_ref().map(Summary::of)),
            Err(damaged @ backup::Error::Damaged { .. }) => faults.push(damaged.to_string()),
            Err(other) => return Err(other.into()),
        }
    }
    all.sort_by_key(|summary| summary.created_ms);
    Ok((all, faults))
}

fn list(context: &Context, repository: &Repository) -> Outcome {
    let (all, faults) = summaries(repository)?;
    let mut table = tables::table(&["NAME", "TAKEN", "CLUSTER", "PATH", "FILES", "SIZE", "DATA", "UPLOADED"]);
    for backup in &all {
        let texts = [
            backup.name.clone(),
            tables::time(backup.created_ms),
            backup.cluster.clone(),
            backup.path.clone(),
        ];
        let sizes = [backup.size_bytes, backup.data_bytes, backup.uploaded_bytes].map(human);
        table.add_row(texts.into_iter().chain([backup.files.to_string()]).chain(sizes));
    }
    let page = if all.is_empty() { "There are no backups.\n".into() } else { format!("{table}\n") };
    context.tell_page(json!({ "backups": all, "faults": faults }), &page)?;
    if faults.is_empty() { Ok(()) } else { Err(faults.join("; ")) }
}

fn verify(context: &Context, repository: &Repository, names: Vec<String>) -> Outcome {
    let names = if names.is_empty() { repository.names()? } else { names };
    let (mut verified, mut results, bar) = (Verified::default(), Vec::<Value>::new(), progress_bar(0));
    let mut bad: Vec<String> = Vec::new();
    for name in &names {
        let faults = match repository.manifest(name) {
            Ok(manifest) => {
                bar.inc_length(manifest.uploaded_bytes);
                backup::verify(repository, &manifest, &mut verified, &|bytes| bar.inc(bytes))?
            }
            Err(unreachable @ backup::Error::Store { .. }) => return Err(unreachable.into()),
            Err(fault) => vec![fault],
        };
        let faults: Vec<String> = faults.into_iter().map(String::from).collect();
        bar.suspend(|| {
            context.say(&format!("{name}: {}", if faults.is_empty() { "ok" } else { "DAMAGED" }));
            faults.iter().for_each(|fault| context.say(&format!("  {fault}")));
        });
        bad.extend(faults.first().cloned());
        results.push(json!({ "name": name, "ok": faults.is_empty(), "faults": faults }));
    }
    let sentence =
        format!("{} verified, {} read.", plural(names.len() as u64, "backup"), human(verified.read_bytes));
    context.tell(json!({ "backups": results, "read_bytes": verified.read_bytes }), &sentence)?;
    match bad.first() {
        None => Ok(()),
        Some(first) => Err(format!(
            "{} can't be restored whole: {first}. Delete a damaged pack, and the next backup uploads its data again",
            plural(bad.len() as u64, "backup")
        )),
    }
}

fn prune(
    context: &Context,
    Prune { place, names, keep_last, keep_within_s, grace_s, dry_run, yes }: Prune,
) -> Outcome {
    let (repository, keep_last) = (place.open()?, keep_last.map(|count| count as usize));
    let retention = Retention { keep_last, keep_within_s, names, grace_s };
    if !dry_run && !yes && std::io::IsTerminal::is_terminal(&std::io::stdin()) {
        let planned = backup::prune(&repository, &retention, true)?;
        confirm(
            planned.deleted.is_empty(),
            &format!("Delete {}, and keep {}?", planned.deleted.join(", "), planned.kept.len()),
        )?;
    }
    let backup::Pruned { deleted, kept, packs, freed_bytes, pinned_bytes } =
        backup::prune(&repository, &retention, dry_run)?;
    let verb = if dry_run { "Would delete" } else { "Deleted" };
    deleted.iter().for_each(|name| context.say(&format!("{verb} {name}")));
    if pinned_bytes > 0 {
        warn(&format!(
            "{} stay for a backup or restore that is running or was interrupted: see --grace",
            human(pinned_bytes)
        ));
    }
    let sentence = format!(
        "{verb} {} and {} of data; {} left.",
        plural(deleted.len() as u64, "backup"),
        human(freed_bytes),
        kept.len()
    );
    let facts = json!({
        "deleted": deleted, "kept": kept, "packs": packs, "freed_bytes": freed_bytes, "pinned_bytes": pinned_bytes,
        "dry_run": dry_run,
    });
    context.tell(facts, &sentence)
}
