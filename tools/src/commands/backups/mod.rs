//! `backup`: backups of files and directories in a bucket or a directory. The crate [`backup`] has the repository.

mod create;
mod health;
mod inspect;
mod into_cluster;
mod restore;
mod upload;

use crate::tables::human;
use crate::{Context, Outcome, Paths, confirm};
use backup::manifest::LeftOut;
use backup::{Catalog, Inventory, Key, Repository, Retention};
use clap::{Args, Subcommand};
use client::keys::Keyring;
use serde_json::json;
use shards::input::{seconds, warn};
use shards::plural;
use std::path::PathBuf;
use std::time::Duration;
use transfer::tree::join;

const CENTURY_S: u64 = 100 * 365 * 86_400;
/// How long an outage of the repository may last while somebody waits for the answer, and during a long job.
pub(super) const SHORT_OUTAGE: Duration = Duration::from_secs(30);
const LONG_OUTAGE: Duration = Duration::from_secs(600);

#[derive(Subcommand)]
pub enum Action {
    /// Backs up a snapshot of a file or directory. It uploads only what has changed, and continues an interrupted run.
    /// A path's first backup creates the repository. A file that can't be read is left out, and the exit status is then 1.
    ///
    /// Example: pstorage -c pcs1 backup create /vms --to s3://backups/pcs1 --key-file /root/backup.key
    Create(create::Arguments),
    /// Lists the backups of a repository. It needs no cluster.
    ///
    /// Example: pstorage backup list s3://backups/pcs1 --key-file /root/backup.key
    List(Place),
    /// Reads and authenticates the data of some or all backups, and sets damaged packs aside. It needs no cluster; one
    /// that is named shows the result in its health.
    ///
    /// Example: pstorage backup verify s3://backups/pcs1 --key-file /root/backup.key
    Verify {
        #[command(flatten)]
        place: Place,
        /// The backups. [default: all]
        names: Vec<String>,
        /// Read only this share of the packs, such as 5%. Each run goes on where the last one has ended.
        #[arg(long, value_name = "PERCENT", default_value = "100%", value_parser = inspect::parse_percent)]
        part: u8,
    },
    /// Deletes backups, and the data that no other one needs. Without names and rules it deletes only such data.
    ///
    /// Example: pstorage backup prune s3://backups/pcs1 --key-file /root/backup.key --keep-last 7 --keep-within 30d
    Prune(Prune),
    /// Restores a backup to a new path of a cluster, or without a cluster to a file or directory of this host. It
    /// continues an interrupted run. Of a damaged backup it restores all that is left, lists the rest, and exits with 1.
    ///
    /// Example: pstorage -c pcs1 backup restore s3://backups/pcs1 --key-file /root/backup.key --to /vms-restored
    Restore(restore::Arguments),
    /// Gives a repository a new key file. No data is rewritten, so after a theft of the old key use a new repository instead.
    ///
    /// Example: pstorage backup change-key s3://backups/pcs1 --key-file /root/backup.key --new-key-file /root/new.key
    ChangeKey {
        #[command(flatten)]
        place: Place,
        /// The new key. Store a copy outside the cluster first.
        #[arg(long, value_name = "FILE")]
        new_key_file: PathBuf,
    },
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
    /// Also delete the damaged packs that no backup needs.
    #[arg(long)]
    delete_damaged: bool,
    /// Only show what would be deleted.
    #[arg(short = 'n', long)]
    dry_run: bool,
    /// Do not ask. Without a terminal nothing is asked either.
    #[arg(short = 'y', long)]
    yes: bool,
}

impl Place {
    fn open(&self, timeout: Duration) -> Outcome<Repository> {
        Ok(Repository::open(
            backup::store::open(&self.repository, timeout)?,
            &Key::read(&self.key.key_file)?,
        )?)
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
        Action::List(place) => inspect::list(context, &place.open(SHORT_OUTAGE)?),
        Action::Verify { place, names, part } => {
            inspect::verify(context, &place.open(LONG_OUTAGE)?, &names, part)
        }
        Action::Prune(arguments) => prune(context, arguments),
        Action::Restore(arguments) => restore::restore(context, &arguments),
        Action::ChangeKey { place, new_key_file } => {
            let new = Key::read(&new_key_file)?;
            // The command may be repeated after it has succeeded.
            let with_new = || Repository::open(backup::store::open(&place.repository, SHORT_OUTAGE)?, &new);
            place.open(SHORT_OUTAGE).or_else(|why| with_new().map_err(|_| why))?.change_key(&new)?;
            let sentence = format!(
                "{} now opens with {}. Give that key to each job, and renew your copy outside the cluster.",
                place.repository,
                new_key_file.display()
            );
            context.tell(json!({ "repository": place.repository, "key_file": new_key_file }), &sentence)
        }
        Action::Mount { place, dir, allow_other } => {
            let (keys, sentence) = (context.clone(), format!("The backups are in {}.", dir.display()));
            let on_mounted =
                || context.announce(json!({ "dir": dir, "repository": place.repository }), &sentence);
            Ok(backup::mount::serve(
                &place.open(SHORT_OUTAGE)?,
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

fn describe_left_out(top: &str, LeftOut { path, why, as_in }: &LeftOut) -> String {
    let instead = as_in.as_ref().map_or("is missing".into(), |name| format!("is as in backup {name}"));
    format!("{} was left out, and {instead}: {why}", join(top.trim_end_matches('/'), path))
}

fn prune(
    context: &Context,
    Prune { place, names, keep_last, keep_within_s, grace_s, delete_damaged, dry_run, yes }: Prune,
) -> Outcome {
    let (repository, keep_last) = (place.open(LONG_OUTAGE)?, keep_last.map(|count| count as usize));
    let mut retention = Retention {
        keep_last,
        keep_within_s,
        names,
        grace_s,
        deletes_damaged: delete_damaged,
        confirmed: None,
    };
    if !dry_run && crate::is_asking(yes) {
        let planned = backup::prune(&repository, &retention, true)?;
        confirm(
            planned.deleted.is_empty(),
            &format!("Delete {}, and keep {}?", planned.deleted.join(", "), planned.kept.len()),
        )?;
        retention.confirmed = Some(planned.deleted);
    }
    let backup::Pruned { deleted, kept, packs, freed_bytes, pinned_bytes, damaged_bytes, spared } =
        backup::prune(&repository, &retention, dry_run)?;
    let verb = if dry_run { "Would delete" } else { "Deleted" };
    deleted.iter().for_each(|name| context.say(&format!("{verb} {name}")));
    spared.iter().for_each(|(name, why)| context.say(&format!("Kept {name}: {why}. Name it to delete it")));
    if damaged_bytes > 0 {
        context.say(&format!(
            "Kept {} of damaged packs that no backup needs: see --delete-damaged",
            human(damaged_bytes)
        ));
    }
    if context.cluster.is_some() && !dry_run && !deleted.is_empty() {
        health::report(
            context,
            &repository,
            &Catalog::read(&repository, None)?,
            &Inventory::read(&repository)?,
            true,
        );
    }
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
        "dry_run": dry_run, "damaged_bytes": damaged_bytes,
    });
    context.tell(facts, &sentence)
}
