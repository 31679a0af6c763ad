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

/// Mount points with their types, in the order of mounting.
fn parse(table: &[u8]) -> Vec<(PathBuf, String)> {
    let of_line = |line: &[u8]| {
        let mut fields = line.split(|byte| *byte == b' ');
        let point = unescape(fields.nth(4)?);
        let fs_type = fields.skip_while(|field| *field != b"-").nth(1)?;
        Some((point, String::from_utf8_lossy(fs_type).into()))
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

fn table() -> Outcome<Vec<(PathBuf, String)>> {
    Ok(parse(&fs::read(TABLE).map_err(at(TABLE.as_ref()))?))
}

/// The type of the file system that has `path`.
pub fn fs_type_of(path: &Path) -> Outcome<String> {
    let real = path.canonicalize().map_err(at(path))?;
    let above = table()?.into_iter().filter(|(point, _)| real.starts_with(point));
    let nearest = above.max_by_key(|(point, _)| point.as_os_str().len());
    nearest.map(|(_, fs_type)| fs_type).ok_or_else(|| internal(format!("{} is on no mount", path.display())))
}

/// Does not touch `path` itself, whose file system may be dead.
pub fn is_mounted(path: &Path) -> Outcome<bool> {
    let Some((parent, name)) = path.parent().zip(path.file_name()) else { return Ok(false) };
    let Some(parent) = none_if_missing(parent.canonicalize(), parent)? else { return Ok(false) };
    let real = parent.join(name);
    Ok(table()?.iter().any(|(point, _)| *point == real))
}

pub fn unmount(path: &Path) -> Outcome {
    while is_mounted(path)? {
        rustix::mount::unmount(path, UnmountFlags::NOFOLLOW).map_err(at(path))?;
    }
    Ok(())
}

/// The options that a bind mount can have.
pub fn bind_flags(options: &[String]) -> Outcome<MountFlags> {
    let of = |option: &String| match option.as_str() {
        "ro" => Ok(MountFlags::RDONLY),
        "nosuid" => Ok(MountFlags::NOSUID),
        "nodev" => Ok(MountFlags::NODEV),
        "noexec" => Ok(MountFlags::NOEXEC),
        // Reads never update times in the cluster.
        "rw" | "defaults" | "noatime" | "nodiratime" | "relatime" => Ok(MountFlags::empty()),
        _ => Err(Status::invalid_argument(
            "a directory takes only the options ro, nosuid, nodev, noexec and noatime",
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
        assert_eq!(
            parse(table),
            [("/a b\\".into(), "fuse.pstorage".into()), ("/c\\9".into(), "ext4".into())]
        );
    }
}
