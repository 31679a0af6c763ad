//! The kernel's table of mounts, and bind mounts.

use crate::{Outcome, at, internal, none_if_missing};
use rustix::fs::StatVfsMountFlags;
use rustix::mount::{MountFlags, UnmountFlags};
use std::ffi::OsString;
use std::fs;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};
use tonic::Status;

const TABLE: &str = "/proc/self/mountinfo";

#[derive(PartialEq, Debug)]
struct Mount {
    /// The directory of its file system that is at `point`.
    root: PathBuf,
    point: PathBuf,
    fs_type: String,
    source: PathBuf,
    /// Of the file system, not of this mount of it.
    options: String,
}

/// In the order of mounting.
fn parse(table: &[u8]) -> Vec<Mount> {
    let of_line = |line: &[u8]| {
        let mut fields = line.split(|byte| *byte == b' ');
        let (root, point) = (unescape(fields.nth(3)?), unescape(fields.next()?));
        let mut rest = fields.skip_while(|field| *field != b"-");
        let text = |field| String::from_utf8_lossy(field).into();
        let (fs_type, source) = (text(rest.nth(1)?), unescape(rest.next()?));
        Some(Mount { root, point, fs_type, source, options: text(rest.next()?) })
    };
    table.split(|byte| *byte == b'\n').filter_map(of_line).collect()
}

/// The kernel writes blanks and backslashes as `\040`.
fn unescape(mut field: &[u8]) -> PathBuf {
    let mut bytes = Vec::new();
    while let Some((&first, rest)) = field.split_first() {
        let octal = || u8::from_str_radix(str::from_utf8(rest.get(..3)?).ok()?, 8).ok();
        let escaped = (first == b'\\').then(octal).flatten();
        bytes.push(escaped.unwrap_or(first));
        field = if escaped.is_some() { &rest[3..] } else { rest };
    }
    OsString::from_vec(bytes).into()
}

fn table() -> Outcome<Vec<Mount>> {
    Ok(parse(&fs::read(TABLE).map_err(at(TABLE.as_ref()))?))
}

fn mount_of(path: &Path) -> Outcome<Mount> {
    let real = path.canonicalize().map_err(at(path))?;
    let above = table()?.into_iter().filter(|mount| real.starts_with(&mount.point));
    let nearest = above.max_by_key(|mount| mount.point.as_os_str().len());
    nearest.ok_or_else(|| internal(format!("{} is on no mount", path.display())))
}

/// The type of the file system that has `path`.
pub fn fs_type_of(path: &Path) -> Outcome<String> {
    mount_of(path).map(|mount| mount.fs_type)
}

/// The cluster that is mounted at a directory, and the directory's path in it.
pub fn place_in_cluster(dir: &Path) -> Outcome<(String, PathBuf)> {
    let (mount, real) = (mount_of(dir)?, dir.canonicalize().map_err(at(dir))?);
    let place = || {
        let source = mount.source.to_str()?.strip_prefix("pstorage://")?;
        let (cluster, subdirectory) = source.split_once('/').unwrap_or((source, ""));
        let path = Path::new("/").join(subdirectory).join(mount.root.strip_prefix("/").ok()?);
        Some((cluster.into(), path.join(real.strip_prefix(&mount.point).ok()?)))
    };
    place().ok_or_else(|| internal(format!("{} is on no mount of a cluster", dir.display())))
}

pub fn options_of(path: &Path) -> Outcome<String> {
    mount_of(path).map(|mount| mount.options)
}

/// Does not touch `path` itself, whose file system may be dead.
pub fn is_mounted(path: &Path) -> Outcome<bool> {
    let Some((parent, name)) = path.parent().zip(path.file_name()) else { return Ok(false) };
    let Some(parent) = none_if_missing(parent.canonicalize(), parent)? else { return Ok(false) };
    let real = parent.join(name);
    Ok(table()?.iter().any(|mount| mount.point == real))
}

pub fn unmount(path: &Path) -> Outcome {
    while is_mounted(path)? {
        rustix::mount::unmount(path, UnmountFlags::NOFOLLOW).map_err(at(path))?;
    }
    Ok(())
}

/// Also in other mount namespaces, such as that of a monitoring pod, which keeps the copy that it got at its start. The
/// kernel ends those mounts when their mount point is removed.
pub fn unmount_everywhere(path: &Path) -> Outcome {
    unmount(path)?;
    // It fails if the directory is missing, or has files of the node.
    if fs::remove_dir(path).is_ok() { fs::create_dir(path).map_err(at(path)) } else { Ok(()) }
}

/// The options that a bind mount can have. [`crate::request::Access::has_read_only_option`] reads `ro` and `rw`.
pub fn bind_flags(options: &[String]) -> Outcome<MountFlags> {
    let of = |option: &String| match option.as_str() {
        "nosuid" => Ok(MountFlags::NOSUID),
        "nodev" => Ok(MountFlags::NODEV),
        "noexec" => Ok(MountFlags::NOEXEC),
        // Reads never update times in the cluster, and deleted data is always freed.
        "ro" | "rw" | "defaults" | "noatime" | "nodiratime" | "relatime" | "discard" | "nodiscard" => {
            Ok(MountFlags::empty())
        }
        _ => Err(Status::invalid_argument(
            "a directory takes only the options ro, nosuid, nodev, noexec, noatime and discard",
        )),
    };
    options.iter().map(of).collect()
}

/// Binds `source` at `target`, with `flags` besides its own.
///
/// A new bind mount gets flags only by a remount, which does not propagate out of the driver's container, and before
/// which the driver can be killed. So that is done at `scratch`, and `target` is a bind mount of the result.
pub fn bind(source: &Path, target: &Path, mut flags: MountFlags, scratch: &Path) -> Outcome {
    if flags.is_empty() {
        return rustix::mount::mount_bind(source, target).map_err(at(target));
    }
    let had = rustix::fs::statvfs(source).map_err(at(source))?.f_flag;
    for (there, flag) in [
        (StatVfsMountFlags::RDONLY, MountFlags::RDONLY),
        (StatVfsMountFlags::NOSUID, MountFlags::NOSUID),
        (StatVfsMountFlags::NODEV, MountFlags::NODEV),
        (StatVfsMountFlags::NOEXEC, MountFlags::NOEXEC),
    ] {
        flags.set(flag, flags.contains(flag) || had.contains(there));
    }
    unmount(scratch)?;
    fs::create_dir_all(scratch).map_err(at(scratch))?;
    rustix::mount::mount_bind(source, scratch).map_err(at(scratch))?;
    rustix::mount::mount_remount(scratch, flags | MountFlags::BIND, "").map_err(at(scratch))?;
    rustix::mount::mount_bind(scratch, target).map_err(at(target))?;
    remove(scratch)
}

/// Unmounts a mount point, and removes the file or empty directory below it.
pub fn remove(point: &Path) -> Outcome {
    unmount(point)?;
    match none_if_missing(fs::symlink_metadata(point), point)? {
        Some(found) if found.is_dir() => fs::remove_dir(point).map_err(at(point)),
        Some(found) if found.len() == 0 => fs::remove_file(point).map_err(at(point)),
        Some(_) => {
            Err(internal(format!("{} holds data, so it is not a mount point of a volume", point.display())))
        }
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_table_has_escapes_and_optional_fields() {
        let table = b"1 2 0:3 / /a\\040b\\134 rw shared:1 master:2 - fuse.pstorage pstorage://c rw\n\
                      4 5 7:0 / /c\\9 rw - ext4 /dev/loop0 rw\nshort\n";
        let mount = |point: &str, fs_type: &str, source: &str| Mount {
            root: "/".into(),
            point: point.into(),
            fs_type: fs_type.into(),
            source: source.into(),
            options: "rw".into(),
        };
        assert_eq!(
            parse(table),
            [mount("/a b\\", "fuse.pstorage", "pstorage://c"), mount("/c\\9", "ext4", "/dev/loop0")]
        );
    }
}
