//! `backup restore`: chooses the backup and its part, and tells what has come back and what has not.

use super::{Place, describe_left_out, into_cluster, keyring};
use crate::commands::explain_at_termination;
use crate::commands::host_paths::TO_FILE;
use crate::tables::human;
use crate::{Context, Outcome, Paths};
use backup::restore::{Losses, Restore};
use backup::{Catalog, Manifest, Pin, Repository};
use clap::Args;
use serde_json::json;
use shards::input::{seconds, warn};
use shards::plural;
use std::path::PathBuf;
use std::time::Duration;
use transfer::progress_bar;
use transfer::site::{Site, plain_path};
use transfer::tree::join;

/// The least time for which a request waits during an outage of the cluster.
const CLUSTER_OUTAGE: Duration = Duration::from_secs(600);

#[derive(Args)]
pub struct Arguments {
    #[command(flatten)]
    pub paths: Paths,
    #[command(flatten)]
    place: Place,
    /// A name from 'backup list', or the path that was backed up for its newest backup. [default: the newest]
    name: Option<String>,
    /// The new file or directory: on a mount, or its path inside the cluster. [default: the path that it had]
    #[arg(long, value_name = "PATH")]
    pub to: Option<String>,
    /// Write a sparse file or a directory of this host, without any cluster.
    #[arg(long, value_name = "OUT", conflicts_with_all = ["to", "placement"])]
    pub to_file: Option<PathBuf>,
    /// Restore only this file or directory of the backup, such as web1/disk.raw.
    #[arg(long, value_name = "PATH")]
    only: Option<String>,
    /// Also restore replicas, tier and failure domain. Otherwise they are those of the new place.
    #[arg(long)]
    placement: bool,
    /// With --to-file: replace a file that exists.
    #[arg(long, requires = "to_file")]
    force: bool,
    /// Wait this long during an outage of the repository.
    #[arg(long = "timeout", value_name = "TIME", default_value = "1h", value_parser = seconds(1..=604_800))]
    timeout_s: u64,
    /// Treat packs that the store refuses, or has archived, as lost.
    #[arg(long)]
    skip_unreadable: bool,
    /// Restore nothing, and remove what an interrupted run of this command has left.
    #[arg(long)]
    discard: bool,
}

pub fn restore(context: &Context, arguments: &Arguments) -> Outcome {
    // One that leads onto a mount is absolute by now.
    let is_local = |to: &&String| !arguments.paths.inside && (to.starts_with("./") || to.starts_with("../"));
    if let Some(to) = arguments.to.as_ref().filter(is_local) {
        return Err(format!(
            "{to} is on no mount of the cluster. {TO_FILE}; with -p it is a path inside the cluster"
        ));
    }
    explain_at_termination(
        "what is restored stays in .restore-… beside the target: the same command goes on, and with --discard removes it",
    );
    let timeout = Duration::from_secs(arguments.timeout_s);
    let repository = arguments.place.open(timeout)?;
    let mut manifest = choose(&repository, arguments.name.as_deref())?;
    if let Some(only) = &arguments.only {
        manifest = part_of(&manifest, only)?;
    }
    let place = match &arguments.to_file {
        Some(out) => std::path::absolute(out).map_err(shards::text::at(out))?.display().to_string(),
        None => plain_path(arguments.to.as_deref().unwrap_or(&manifest.path))?,
    };
    let _pin = Pin::for_reading(&repository, &manifest, &place);
    let connect = || -> Outcome<Site> {
        Ok(Site::connect(&context.access()?, "backup restore", timeout.max(CLUSTER_OUTAGE))?)
    };
    if arguments.discard {
        match &arguments.to_file {
            Some(out) => backup::to_file::discard(out)?,
            None => into_cluster::discard(&connect()?, &place)?,
        }
        return context.tell(
            json!({ "path": place, "discarded": true }),
            &format!("No unfinished restore to {place} is left."),
        );
    }
    let bar = progress_bar(manifest.data_bytes());
    let restore = Restore {
        repository: &repository,
        manifest: &manifest,
        skips_unreadable: arguments.skip_unreadable,
        progress: &|bytes| bar.inc(bytes),
    };
    let (place, losses) = match &arguments.to_file {
        Some(out) => {
            backup::to_file::restore(&restore, &keyring(context, &manifest.cluster), out, arguments.force)
                .map(|(out, losses)| (out.display().to_string(), losses))?
        }
        None => {
            let site = connect()?;
            let losses = into_cluster::restore(&site, &restore, &place, arguments.placement)?;
            if arguments.only.is_none() && place == manifest.path {
                super::health::note_restored(&site, &manifest).unwrap_or_else(|why| {
                    warn(&format!("{place} has not got the time of its backup: {why}"))
                });
            }
            (place, losses)
        }
    };
    bar.finish_and_clear();
    tell(context, &manifest, &place, &losses)
}

/// `only` begins at the root of the backup, or at that of its cluster.
fn part_of(manifest: &Manifest, only: &str) -> Outcome<Manifest> {
    let whole = plain_path(only)?;
    let inner = format!("{}/", manifest.path.trim_end_matches('/'));
    let readings = || [&whole[1..]].into_iter().chain(whole.strip_prefix(&inner));
    readings().find_map(|top| manifest.subtree(top)).ok_or_else(|| {
        match manifest.left_out.iter().find(|file| readings().any(|top| top == file.path)) {
            Some(file) => format!("backup {}: {}", manifest.name, describe_left_out(&manifest.path, file)),
            None => format!("backup {} has no file or directory '{only}'", manifest.name),
        }
    })
}

fn tell(context: &Context, manifest: &Manifest, place: &str, losses: &Losses) -> Outcome {
    let Manifest { name, left_out, .. } = manifest;
    let mut lost = Vec::new();
    for (entry, loss) in losses {
        let path = join(place, &manifest.entries[*entry].path);
        let ranges: Vec<[u64; 2]> = loss.ranges.iter().map(|range| [range.start, range.end]).collect();
        ranges.iter().for_each(|[start, end]| {
            context.say(&format!("{path}: bytes {start} to {end} are lost (zeros)"))
        });
        lost.push(json!({ "path": path, "ranges": ranges, "faults": loss.faults }));
    }
    left_out.iter().for_each(|file| warn(&describe_left_out(place, file)));
    let lost_bytes: u64 = losses.values().map(|loss| loss.bytes()).sum();
    let facts = json!({ "name": name, "path": place, "data_bytes": manifest.data_bytes(), "lost": lost, "left_out": left_out });
    let restored = human(manifest.data_bytes().saturating_sub(lost_bytes));
    context.tell(facts, &format!("{place} holds backup {name}: {restored} restored."))?;
    match losses.values().find_map(|loss| loss.faults.first()) {
        Some(fault) => Err(format!(
            "{} of {} could not be restored: {fault}",
            human(lost_bytes),
            plural(losses.len(), "file")
        )),
        None if left_out.is_empty() => Ok(()),
        None => Err(format!(
            "the backup has left out {}; all others are restored",
            plural(left_out.len(), "file")
        )),
    }
}

fn choose(repository: &Repository, name: Option<&str>) -> Outcome<Manifest> {
    let path = match name {
        Some(name) if !name.starts_with('/') => {
            let found = if backup::manifest::is_name(name) { repository.find(name)? } else { None };
            return found.ok_or_else(|| format!("there is no backup '{name}': see 'backup list'"));
        }
        path => path.map(plain_path).transpose()?,
    };
    let catalog = Catalog::read(repository, path.as_deref())?;
    let mut all = catalog.all();
    all.retain(|backup| path.as_ref().is_none_or(|path| backup.path == *path));
    let newest = all.last().ok_or("there is no such backup that can be read: see 'backup list'")?;
    if let Some(fault) = catalog.doubt_about(newest) {
        return Err(format!(
            "{fault}. It may be the newest backup: name the one to restore, such as {}",
            newest.name
        ));
    }
    if all.iter().any(|other| (&other.cluster, &other.path) != (&newest.cluster, &newest.path)) {
        return Err(
            "the repository has backups of several paths or clusters: name one from 'backup list'".into()
        );
    }
    let is_ahead = newest.created_ms > shards::host::unix_ms() + 3_600_000;
    if newest.number.is_none() && is_ahead {
        warn(&format!("{} is dated in the future and has no number: it may not be the newest", newest.name));
    }
    Ok(repository.manifest(&newest.name)?)
}
