//! Paths of this host, typed where a command would take them for paths inside the cluster.

use crate::operations::resolve;
use crate::{Context, Outcome};
use std::path::{Path, PathBuf};
use system::fstab::Fstab;
use wire::Status;

pub const TO_FILE: &str = "To write to a path of this host, use --to-file";

/// Refuses a new path below a mount point of the cluster that is not mounted. The mount point would become a part of the
/// path inside the cluster.
pub fn refuse_unmounted(context: &Context, path: &str) -> Outcome {
    let point = match listed_mount_point(context, path)? {
        Some(point) => Some(point),
        None => apparent_mount_point(context, path)?,
    };
    point.map_or(Ok(()), |point| {
        Err(format!(
            "{path}: the cluster is not mounted on {}. Mount it first, or specify the path inside the cluster; with -p this \
             very path is taken for one",
            point.display()
        ))
    })
}

fn listed_mount_point(context: &Context, path: &str) -> Outcome<Option<PathBuf>> {
    let Ok(full) = std::path::absolute(path) else { return Ok(None) };
    // What there is of it, as its name may be a link to the mount point.
    let real = full.ancestors().find_map(|above| above.canonicalize().ok()).unwrap_or_default();
    let cluster = context.cluster()?;
    let is_of_cluster = |source: &str| {
        source.strip_prefix("pstorage://").is_some_and(|rest| rest.split('/').next() == Some(cluster))
    };
    // With another directory of settings, 'init' and 'join' keep their lines there.
    let files = ["/etc/fstab".into(), context.etc.join("fstab")];
    let entries = files.into_iter().flat_map(|file| Fstab::at(file).entries().unwrap_or_default());
    let mut points = entries.filter(|entry| is_of_cluster(&entry.source)).map(|entry| entry.dir);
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
    let found = resolve(&mut context.link()?, &missing.to_string_lossy());
    match found {
        Err(error) if error.status().is_none() => Err(error.into()),
        found => Ok(found.is_err_and(|error| error.status() == Some(Status::NotFound)).then(|| point.into())),
    }
}
