//! `volume delete`.

use crate::{Context, Outcome, Paths, confirm, is_asking, tables};
use admin::mds_link::MdsLink;
use admin::operations::deletion::Deletion;
use admin::operations::listing::Volume;
use admin::operations::snapshots::Snapshot;
use admin::operations::volumes;
use serde_json::json;
use shards::{plural, plural_as};

#[derive(clap::Args)]
pub struct Delete {
    #[command(flatten)]
    pub paths: Paths,
    /// The volume: on a mount, or its path inside the cluster.
    pub path: String,
    /// Also delete its snapshots and its snapshot-schedule, and those snapshots of its directory that hold no other file.
    #[arg(long)]
    with_snapshots: bool,
    /// Erase it and these snapshots at once. Otherwise the trash keeps them, by default for a day.
    #[arg(long)]
    erase: bool,
    /// Do not ask. Without a terminal nothing is asked either.
    #[arg(short = 'y', long)]
    yes: bool,
}

pub fn delete(context: &Context, Delete { path, with_snapshots, erase, yes, .. }: &Delete) -> Outcome {
    let mut link = context.link()?;
    let (volume, deleted) = match with_snapshots {
        true => delete_with_snapshots(&mut link, path, *erase, *yes)?,
        false => (delete_alone(&mut link, path, *yes)?, Vec::new()),
    };
    let mut sentence = match deleted.len() {
        0 => format!("{path} was deleted."),
        count => format!("{path} was deleted, with {}.", plural(count, "snapshot")),
    };
    if *erase {
        volumes::erase(&mut link, &volume)
            .map_err(|error| format!("{path} was deleted, but is still in the trash: {error}"))?;
    }
    let kept = volumes::in_trash(&mut link, &volume)?;
    if let Some(entry) = &kept {
        let until = tables::iso_time(entry.expires_ms);
        sentence += &format!(
            " The trash keeps it until {until}, or until its space is needed: 'pstorage trash restore {}' brings it back.",
            entry.path
        );
    }
    let of_directory = deleted.iter().filter(|snapshot| snapshot.path != volume.path).count();
    let left = (volume.directory_snapshots as usize).saturating_sub(of_directory);
    if left > 0 {
        let keep = plural_as(
            left,
            "snapshot of a directory above it keeps",
            "snapshots of directories above it keep",
        );
        sentence += &format!(" {keep} its data: see 'pstorage snapshot list'.");
    }
    let trash = kept.map(|entry| json!({ "id": entry.file.0, "expires_ms": entry.expires_ms }));
    let facts =
        json!({ "path": path, "deleted_snapshots": deleted, "directory_snapshots": left, "trash": trash });
    context.tell(facts, &sentence)
}

fn delete_alone(link: &mut MdsLink, path: &str, yes: bool) -> Outcome<Volume> {
    confirm(yes, &format!("Delete {path} with all its data?"))?;
    volumes::delete(link, path).map_err(|error| match error {
        admin::Error::HasSnapshots { .. } => format!("{error}, or add --with-snapshots"),
        error => error.into(),
    })
}

fn delete_with_snapshots(
    link: &mut MdsLink,
    path: &str,
    erase: bool,
    yes: bool,
) -> Outcome<(Volume, Vec<Snapshot>)> {
    let mut deletion = Deletion::check(link, path)?;
    if is_asking(yes) {
        let snapshots = plural(deletion.snapshot_count(), "snapshot");
        confirm(yes, &format!("Delete {path} with all its data, and {snapshots}?"))?;
        // The answer may have taken long enough for a guest to start.
        deletion = deletion.check_again(link)?;
    }
    let deleted = deletion.run(link, erase)?;
    Ok((deletion.volume, deleted))
}
