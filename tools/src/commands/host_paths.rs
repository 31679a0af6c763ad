//! Paths of this host, typed where a command would take them for paths inside the cluster.

use crate::{Context, Outcome};
use admin::operations::resolve;
use std::path::{Path, PathBuf};
use system::fstab::Fstab;
use wire::Status;

pub const TO_FILE: &str = "To write to a path of this host, use --to-file";

/// Refuses a new path below a mount point of the cluster that is not mounted. The mount point would become a part of the
/// path inside the cluster. `has_to_file`: the command can also write to this host.
pub fn refuse_unmounted(context: &Context, path: &str, has_to_file: bool) -> Outcome {
    let point = match listed_mount_point(context, path)? {
        Some(point) => Some(point),
        None => apparent_mount_point(context, path)?,
    };
    point.map_or(Ok(()), |point| {
        let to_file = if has_to_file { format!(". {TO_FILE}") } else { String::new() };
        Err(format!(
            "{path}: the cluster is not mounted on {}. Mount it first, or specify the path inside the cluster; with -p this \
             very path is taken for one{to_file}",
            point.display()
        ))
    })
}

fn listed_mount_point(context: &Context, path: &str) -> Outcome<Option<PathBuf>> {
    let Ok(full) = std::path::absolute(path) else { return Ok(None) };
    // What there is of it, as its name may be a link to the mount point.
    let real = full.ancestors().find_map(|above| above.canonicalize().ok()).unwrap_or_default();
    let cluster = context.cluster()?;
    // If the directory /vms of the cluster is mounted on /vms, an absolute path means the same with and without the mount.
    let is_misleading = |source: &str, point: &Path| {
        let Some(rest) = source.strip_prefix("pstorage://") else { return false };
        let (name, directory) = rest.split_once('/').unwrap_or((rest, ""));
        name == cluster && !(Path::new("/").join(directory) == point && Path::new(path).starts_with(point))
    };
    // With another directory of settings, 'init' and 'join' keep their lines there.
    let files = ["/etc/fstab".into(), context.etc.join("fstab")];
    let entries = files.into_iter().flat_map(|file| Fstab::at(file).entries().unwrap_or_default());
    let mut points = entries.filter(|entry| is_misleading(&entry.source, &entry.dir)).map(|entry| entry.dir);
    Ok(points.find(|point| full.starts_with(point) || real.starts_with(point)))
}

/// A mount that was made by hand leaves an empty directory, such as /mnt/pcs1 while the cluster has no /mnt. One at the top,
/// such as /srv, counts only if it has the cluster's name.
fn apparent_mount_point(context: &Context, path: &str) -> Outcome<Option<PathBuf>> {
    let mut existing =
        Path::new(path).ancestors().skip(1).filter(|above| above.is_absolute() && above.is_dir());
    let Some(point) = existing.next() else { return Ok(None) };
    let Some(parent) = point.parent() else { return Ok(None) };
    if !std::fs::read_dir(point).is_ok_and(|mut entries| entries.next().is_none()) {
        return Ok(None);
    }
    let missing = match parent.parent() {
        Some(_) => parent,
        None if point.ends_with(context.cluster()?) => point,
        None => return Ok(None),
    };
    // An outage is left to the command, which may wait for its end.
    let found = resolve(&mut context.link()?, &missing.to_string_lossy());
    Ok(found.is_err_and(|error| error.status() == Some(Status::NotFound)).then(|| point.into()))
}
