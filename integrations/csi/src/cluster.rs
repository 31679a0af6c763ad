//! What the mount can't do, by the `pstorage` command. Paths are on the mount, from which the command knows the cluster.

use crate::catalog::{Item, Kind};
use crate::messages::Parameters;
use crate::request::KEY_PARAMETER;
use crate::{Outcome, at, internal, none_if_missing, tool};
use serde::Deserialize;
use std::fs::DirEntry;
use std::io::ErrorKind;
use std::path::Path;
use std::process::Command;
use tonic::Status;

/// Begins the name of a snapshot that exists only while a directory is cloned.
const TEMPORARY: &str = "csi-clone-";
/// The unlisted directory in which the mount shows snapshots. A real entry of this name hides it.
const SNAPSHOTS_VIEW: &str = ".snapshots";

fn pstorage(words: &[&str], path: &Path) -> Command {
    let mut command = Command::new("pstorage");
    command.arg("--json").args(words).arg(path);
    command
}

/// Sets attributes of a volume. They are on the directory above its data, out of the pods' reach, and its data inherits
/// them.
pub fn set_attributes(volume: &Item, attributes: &Parameters) -> Outcome {
    let (placement, limits): (Vec<_>, Vec<_>) = attributes.iter().partition(|(name, _)| {
        ["replicas", "tier", "failure-domain", "per-domain", "encoding", "parity-tier", "compression"]
            .contains(&name.as_str())
    });
    let set = |words: &[&str], attributes: &[(&String, &String)]| {
        let assignments = attributes.iter().map(|(name, value)| format!("{name}={value}"));
        if attributes.is_empty() {
            return Ok(());
        }
        tool::run(pstorage(words, volume.path()).args(assignments)).map(drop).map_err(|status| {
            match status.message().contains("Nothing was changed") {
                true => Status::invalid_argument(status.message()),
                false => status,
            }
        })
    };
    // A mistake in one value must change none.
    set(&["set-attr", "--dry-run"], &[&placement[..], &limits].concat())?;
    // Each file has its own placement, while limits apply from above.
    set(&["set-attr", "-R", "--yes"], &placement)?;
    set(&["set-attr"], &limits)
}

/// New files in the directory get this key.
pub fn set_key(dir: &Path, key: &str) -> Outcome {
    tool::run(pstorage(&["set-attr"], dir).arg(format!("{KEY_PARAMETER}={key}"))).map(drop)
}

pub fn set_quota(volume: &Item) -> Outcome {
    let quota = format!("quota={}K", volume.record.capacity_bytes >> 10);
    tool::run(pstorage(&["set-attr"], volume.path()).arg(quota)).map(drop)
}

/// Has the cluster protect a new image as a volume, if it has the size of one.
pub fn declare_volume(volume: &Item) -> Outcome {
    let bytes = volume.record.capacity_bytes;
    if !(1 << 20..=1 << 50).contains(&bytes) {
        return Ok(());
    }
    tool::run(pstorage(&["volume", "create"], &volume.data()).arg(format!("{}K", bytes >> 10))).map(drop)
}

/// Has the trash keep all files of a volume or snapshot that is about to be deleted, unless the administrator has set `trash`.
pub fn keep_in_trash(item: &Item) -> Outcome {
    let text = tool::run(&mut pstorage(&["get-attr"], item.path()))?;
    let attributes: serde_json::Value = serde_json::from_str(&text).map_err(internal)?;
    if attributes.get("trash").is_some() {
        return Ok(());
    }
    match tool::run(pstorage(&["set-attr"], item.path()).arg("trash=auto")) {
        // A cluster that is being upgraded may not know this value.
        Err(status) if !status.message().contains("trash: ") => Err(status),
        _ => Ok(()),
    }
}

/// Gives `to` the data that `from` has at one moment. Neither depends on the other afterwards.
pub fn clone(from: &Item, to: &Item) -> Outcome {
    to.sync()?;
    let data = from.data();
    if from.record.kind == Kind::Image {
        let new_key = to.record.key.iter().filter(|_| to.record.key != from.record.key);
        let options = new_key.map(|key| format!("--key={key}"));
        return tool::run(pstorage(&["clone"], &data).arg(to.data()).args(options)).map(drop);
    }
    if to.record.key != from.record.key {
        return Err(Status::invalid_argument("the clone of a directory keeps the key of its original"));
    }
    let name = snapshot_for(to.path());
    delete_snapshot_for(from, to.path())?;
    tool::run(pstorage(&["snapshot", "create"], &data).arg(&name))?;
    let frozen = data.with_file_name(format!("data@{name}"));
    let cloned = tool::run(pstorage(&["clone"], &frozen).arg(to.data()));
    cloned.and(delete_snapshot(&data, &name))
}

/// The name of the snapshot from which a draft is cloned.
fn snapshot_for(draft: &Path) -> String {
    let name = draft.file_name().expect("an item is a directory below the root");
    format!("{TEMPORARY}{}", name.display())
}

/// Deletes the snapshot that [`clone`] has taken for a draft, if that is still there.
pub fn delete_snapshot_for(original: &Item, draft: &Path) -> Outcome {
    let data = original.data();
    let name = snapshot_for(draft);
    if snapshots(&data)?.contains(&name) { delete_snapshot(&data, &name) } else { Ok(()) }
}

fn snapshots(path: &Path) -> Outcome<Vec<String>> {
    #[derive(Deserialize)]
    struct List {
        snapshots: Vec<Named>,
    }
    #[derive(Deserialize)]
    struct Named {
        name: String,
    }
    if !path.try_exists().map_err(at(path))? {
        return Ok(Vec::new());
    }
    let text = tool::run(&mut pstorage(&["snapshot", "list", "--no-space"], path))?;
    let list: List = serde_json::from_str(&text).map_err(internal)?;
    Ok(list.snapshots.into_iter().map(|snapshot| snapshot.name).collect())
}

/// Only for the driver's temporary snapshots, so nothing is kept.
fn delete_snapshot(path: &Path, name: &str) -> Outcome {
    tool::run(pstorage(&["snapshot", "delete", "-y", "--erase"], path).arg(name)).map(drop)
}

/// Deletes the snapshots that killed calls have left on an item. Those of an administrator keep it from being deleted.
pub fn prepare_deletion(item: &Path) -> Outcome {
    for path in [item, &item.join("data")] {
        for name in snapshots(path)? {
            if !name.starts_with(TEMPORARY) {
                return Err(has_snapshot(path, &name));
            }
            delete_snapshot(path, &name)?;
        }
    }
    check_no_snapshots_within(item)
}

/// Walks the tree, and asks the mount for the snapshots of each directory and of its files.
fn check_no_snapshots_within(top: &Path) -> Outcome {
    let mut directories = vec![top.to_path_buf()];
    while let Some(directory) = directories.pop() {
        let mut is_view_hidden = false;
        for entry in entries(&directory)? {
            let entry = entry?;
            is_view_hidden |= entry.file_name() == SNAPSHOTS_VIEW;
            if entry.file_type().map_err(at(&directory))?.is_dir() {
                directories.push(entry.path());
            }
        }
        if is_view_hidden {
            continue;
        }
        for entry in entries(&directory.join(SNAPSHOTS_VIEW))? {
            let name = entry?.file_name().to_string_lossy().into_owned();
            match name.rsplit_once('@') {
                Some((file, name)) => return Err(has_snapshot(&directory.join(file), name)),
                None if name.starts_with(TEMPORARY) => {}
                None => return Err(has_snapshot(&directory, &name)),
            }
        }
    }
    Ok(())
}

/// A missing directory has none. Nor has one whose path is too long, or a pod could keep its volume from being deleted.
fn entries(directory: &Path) -> Outcome<impl Iterator<Item = Outcome<DirEntry>>> {
    let listing = match std::fs::read_dir(directory) {
        Err(error) if error.kind() == ErrorKind::InvalidFilename => None,
        listing => none_if_missing(listing, directory)?,
    };
    Ok(listing.into_iter().flatten().map(move |entry| entry.map_err(at(directory))))
}

fn has_snapshot(path: &Path, name: &str) -> Status {
    let path = path.display();
    Status::failed_precondition(format!(
        "{path} has the snapshot {name}: delete it with 'pstorage snapshot delete'"
    ))
}

/// Returns when no host can write to the volume through a descriptor that is open now.
pub fn revoke(volume: &Item) -> Outcome {
    tool::run(&mut pstorage(&["revoke", "-R", "--force"], volume.path())).map(drop)
}
