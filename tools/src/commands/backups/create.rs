//! `backup create`. The snapshot of the last backup stays in the cluster, and the next one uploads what differs from it.
//!
//! That snapshot's name says which repository and which backup it belongs to, so the command keeps no other state.

use super::health::{self, set_property};
use super::upload::{Uploaded, upload};
use super::{CENTURY_S, KeyFile, LONG_OUTAGE, describe_left_out};
use crate::tables::human;
use crate::{Context, Outcome, Paths};
use backup::{Catalog, Key, Manifest, Repository, Summary};
use clap::Args;
use shards::input::warn;
use shards::plural;
use shards::text::{hex, unhex};
use std::time::{Duration, Instant};
use transfer::site::{Site, about, plain_path};
use transfer::stream::Identity;
use wire::FileId;
use wire::ask;
use wire::mds_api::{FileKind, SnapshotInfo};
use wire::property::{self, BACKUP_MAX_AGE, LAST_BACKUP};

#[derive(Args)]
pub struct Arguments {
    #[command(flatten)]
    pub paths: Paths,
    /// The file or directory: on a mount, or its path inside the cluster.
    pub path: String,
    /// A directory, or s3://BUCKET/PREFIX with AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and perhaps AWS_ENDPOINT_URL.
    #[arg(long = "to", value_name = "REPOSITORY")]
    repository: String,
    #[command(flatten)]
    key: KeyFile,
    /// Upload at most this much data in a second, such as 50MB/s.
    #[arg(long, value_name = "SIZE", value_parser = crate::commands::mirror::parse_limit, allow_hyphen_values = true)]
    limit: Option<u64>,
    /// From now on 'health' warns if the last backup of the path is older; 0: never. [default: as it was]
    #[arg(long = "max-age", value_name = "TIME", value_parser = shards::input::seconds(0..=CENTURY_S / 10))]
    max_age_s: Option<u64>,
    /// Create the repository although the path has backups in another one.
    #[arg(long)]
    new_repository: bool,
    /// Leave out a file whose data can't be read for this long.
    #[arg(long = "timeout", value_name = "TIME", default_value = "60s", value_parser = shards::input::seconds(1..=86_400))]
    timeout_s: u64,
}

pub fn create(context: &Context, arguments: &Arguments) -> Outcome {
    let key = Key::read(&arguments.key.key_file).map_err(String::from);
    loop {
        let site = Site::connect(&context.access()?, "backup", Duration::from_secs(arguments.timeout_s))?;
        let why = match back_up(context, &site, &key, arguments) {
            Err(why) if site.identity().is_err() => why,
            ended => return ended,
        };
        warn(&format!("{why}. The backup waits for the cluster"));
        let began = Instant::now();
        while site.identity().is_err() {
            if began.elapsed() > LONG_OUTAGE {
                return Err(why);
            }
            std::thread::sleep(Duration::from_secs(1));
        }
    }
}

/// `has_backups`: the cluster knows of a backup of the path, so a missing repository is more likely an accident.
fn open(context: &Context, arguments: &Arguments, key: &Key, has_backups: bool) -> Outcome<Repository> {
    let store = backup::store::open(&arguments.repository, LONG_OUTAGE)?;
    match Repository::open_and_repair(store.clone(), key) {
        Err(missing @ backup::Error::NoRepository { .. }) if has_backups && !arguments.new_repository => {
            Err(format!(
                "{missing}, but {} has been backed up before. Check the name, and that its file system is mounted; \
             --new-repository creates another one",
                arguments.path
            ))
        }
        Err(backup::Error::NoRepository { .. }) => {
            let repository = Repository::create(store, key)?;
            context.say(&format!(
                "Created the repository {}. Keep a copy of its key outside the cluster.",
                arguments.repository
            ));
            Ok(repository)
        }
        opened => Ok(opened?),
    }
}

fn is_of_a_backup(snapshot: &SnapshotInfo) -> bool {
    let repository = snapshot.name.strip_prefix("backup-").and_then(|rest| unhex::<[u8; 4]>(rest.get(..8)?));
    repository.is_some() && snapshot.name.ends_with(&hex(&snapshot.id.0[..3]))
}

fn back_up(context: &Context, site: &Site, key: &Outcome<Key>, arguments: &Arguments) -> Outcome {
    let path = plain_path(&arguments.path)?;
    let at = about(&path);
    let top = site.resolve(&path).map_err(at)?;
    if !matches!(top.kind, FileKind::File | FileKind::Directory) {
        return Err(format!("{path} is neither a regular file nor a directory"));
    }
    // First, so that backups that always fail are noticed too.
    if let Some(seconds) = arguments.max_age_s {
        set_property(site, top.file, BACKUP_MAX_AGE, (seconds > 0).then_some(seconds)).map_err(at)?;
    }
    let mut earlier = site.snapshots(top.file).map_err(at)?;
    let properties = site.ask(ask::GetProperties { file: top.file }).map_err(at)?;
    let has_backups =
        earlier.iter().any(is_of_a_backup) || properties.iter().any(|one| one.name == LAST_BACKUP);
    let repository = open(context, arguments, key.as_ref()?, has_backups)?;
    let mut catalog = Catalog::read(&repository, Some(&path))?;
    health::warn_of_vanished(site, top.file, &repository, &catalog).map_err(at)?;
    let prefix = health::snapshot_prefix(&repository);
    earlier.retain(|old| old.name.starts_with(&prefix));
    let base = find_base(&repository, &earlier, &prefix)?;
    let base_held = base.as_ref().map(|(snapshot, _)| site.hold(snapshot)).transpose().map_err(at)?;
    let is_base = |other: &&SnapshotInfo| base.as_ref().is_some_and(|(snapshot, _)| snapshot.id == other.id);
    earlier.iter().filter(|other| !is_base(other)).for_each(|other| delete_snapshot(site, top.file, other));

    let id = shards::host::random_bytes();
    let now_s = shards::host::unix_ms() / 1000;
    let name = backup::manifest::name_of(&path, now_s, &id);
    let freeze = || site.freeze(top.file, top.file, &Identity { id, name: format!("{prefix}{name}") }, None);
    let snapshot = client::absent_writer::retry(
        freeze,
        client::ClientError::status,
        crate::commands::snapshot::tell_of_wait,
    )
    .map_err(at)?;
    let _held = site.hold(&snapshot).map_err(at)?;
    let mut head = Manifest::new(name, site.name.clone(), path.clone(), snapshot.created_ms, id);
    catalog.number(&mut head);
    let inherited =
        properties.into_iter().filter(|one| one.inherited && property::known(&one.name).is_some());
    head.inherited = inherited.map(|one| (one.name, one.value)).collect();
    let Uploaded { manifest, inventory, read_bytes } =
        upload(site, &repository, head, &snapshot, base.as_ref(), arguments.limit)?;

    let summary = Summary::of(manifest, now_s);
    catalog.push(summary.clone());
    let faults = health::faults(&repository, &catalog, &inventory, &site.name, &path);
    health::record(site, top.file, faults).map_err(at)?;
    if summary.left_out.is_empty() {
        set_property(site, top.file, LAST_BACKUP, Some(snapshot.created_ms / 1000)).map_err(at)?;
    }
    drop(base_held);
    base.iter().for_each(|(old, _)| delete_snapshot(site, top.file, old));
    if faults.damaged > 0 {
        warn(&format!(
            "objects are damaged or missing in {} of {path}: see 'backup list'",
            plural(faults.damaged, "backup")
        ));
    }
    if let count @ 1.. = inventory.archived(&summary).len() {
        warn(&format!("a restore of this backup needs {} from an archive class", plural(count, "pack")));
    }
    tell(context, &summary, read_bytes)
}

fn tell(context: &Context, summary: &Summary, read_bytes: u64) -> Outcome {
    let Summary { name, path, data_bytes, uploaded_bytes, left_out, .. } = summary;
    let mut facts = serde_json::json!(summary);
    facts["read_bytes"] = read_bytes.into();
    let sentence = format!(
        "Backup {name} holds {path}: {} of data, {} uploaded.",
        human(*data_bytes),
        human(*uploaded_bytes)
    );
    context.tell(facts, &sentence)?;
    left_out.iter().for_each(|file| warn(&describe_left_out(path, file)));
    match left_out.len() {
        0 => Ok(()),
        count => Err(format!("the backup has left out {}, and has all others", plural(count, "file"))),
    }
}

/// The newest of these snapshots that has a backup.
fn find_base(
    repository: &Repository,
    earlier: &[SnapshotInfo],
    prefix: &str,
) -> Outcome<Option<(SnapshotInfo, Manifest)>> {
    for snapshot in earlier.iter().rev() {
        match repository.find(&snapshot.name[prefix.len()..]) {
            Ok(Some(manifest)) if manifest.snapshot == snapshot.id.0 => {
                return Ok(Some((snapshot.clone(), manifest)));
            }
            Ok(_) => {}
            Err(damaged) if damaged.is_of_one_object() => {
                warn(&format!("{damaged}. This backup does not build on it"))
            }
            Err(other) => return Err(other.into()),
        }
    }
    Ok(None)
}

/// Another run may hold the snapshot. The next backup tries again.
fn delete_snapshot(site: &Site, file: FileId, snapshot: &SnapshotInfo) {
    if let Err(why) = site.delete_snapshot(file, snapshot.id) {
        warn(&format!("the snapshot '{}' stays: {why}", snapshot.name));
    }
}
