//! The file system in an image: creates, mounts and grows it.

use crate::catalog::Item;
use crate::request::Access;
use crate::{Outcome, at, mounts, tool};
use rustix::fs::SeekFrom;
use rustix::io::Errno;
use std::fs::File;
use std::path::Path;
use std::process::Command;
use tonic::Status;

const DEFAULT_FS: &str = "ext4";

/// Never shrinks the image.
pub fn extend(image: &File, bytes: i64) -> std::io::Result<()> {
    if image.metadata()?.len() < bytes as u64 { image.set_len(bytes as u64) } else { Ok(()) }
}

fn probe(device: &Path) -> Outcome<Option<String>> {
    const NOTHING_FOUND: i32 = 2;
    let mut blkid = Command::new("blkid");
    let ended =
        tool::output(blkid.args(["--probe", "--match-tag", "TYPE", "--output", "value"]).arg(device))?;
    match ended.status.code() {
        Some(0 | NOTHING_FOUND) => {
            Ok(Some(String::from_utf8_lossy(&ended.stdout).trim().to_string())
                .filter(|name| !name.is_empty()))
        }
        _ => Err(tool::failure(&blkid, &ended)),
    }
}

/// Lets [`mount`] format an image that was never written. That blkid finds nothing is no proof of that: it says the same of
/// a damaged superblock, of a database's raw data, and after a read error.
pub fn mark_if_new(volume: &Item, image: &File) -> Outcome {
    match rustix::fs::seek(image, SeekFrom::Data(0)) {
        Ok(_) => Ok(()),
        Err(Errno::NXIO) => volume.set_formatting(true),
        Err(error) => Err(at(&volume.data())(error)),
    }
}

fn format(volume: &Item, device: &Path, fs_type: &str) -> Outcome {
    // Blocks of 4 KiB, as those of the chunk servers.
    let (program, options): (_, &[_]) = match fs_type {
        "xfs" => ("mkfs.xfs", &["-q", "-f", "-s", "size=4096"]),
        _ => ("mkfs.ext4", &["-q", "-F", "-b", "4096", "-m", "0"]),
    };
    tool::run(Command::new(program).args(options).arg(device))?;
    volume.set_formatting(false)
}

/// Mounts the file system on the volume's `device`; for writing, creates it first if need be.
pub fn mount(volume: &Item, device: &Path, access: &Access, point: &Path) -> Outcome {
    let wanted = access.fs_type.as_deref().filter(|name| !name.is_empty());
    if !access.is_read_only() && volume.is_formatting()? {
        format(volume, device, wanted.unwrap_or(DEFAULT_FS))?;
    }
    let refuse =
        |why: String| Status::failed_precondition(format!("{}: {why}; it was left as it is", volume.id));
    let found = match probe(device)? {
        Some(found) if wanted.map_or(found == "ext4" || found == "xfs", |wanted| wanted == found) => found,
        Some(found) => {
            return Err(refuse(format!("it holds {found}, not {}", wanted.unwrap_or("ext4 or xfs"))));
        }
        None => return Err(refuse("it holds no file system".into())),
    };
    // XFS is repaired only by hand.
    if found == "ext4" && !access.is_read_only() {
        e2fsck(device, &[]).map_err(|status| {
            let (id, why) = (&volume.id, status.message());
            Status::failed_precondition(format!("{id} must be repaired by hand with e2fsck: {why}"))
        })?;
    }
    let mut options: Vec<&str> = access.mount_flags.iter().map(String::as_str).collect();
    // A clone has the UUID of its original.
    options.extend((found == "xfs").then_some("nouuid"));
    options.push(if access.is_read_only() { "ro" } else { "rw" });
    tool::run(Command::new("mount").args(["-t", &found, "-o", &options.join(",")]).arg(device).arg(point))
        .map(drop)
}

/// Grows the file system at `point` to the size of its device. Growing it while it is mounted is journaled, and so
/// survives a kill.
pub fn grow(device: &Path, point: &Path) -> Outcome {
    match &*mounts::fs_type_of(point)? {
        "xfs" => tool::run(Command::new("xfs_growfs").arg("-d").arg(point)).map(drop),
        _ => tool::run(Command::new("resize2fs").arg(device)).map(drop),
    }
}

/// The clone of a mounted file system needs its journal replayed, which no node can do if the volume is read-only.
pub fn replay_journal(image: &Path) -> Outcome {
    if probe(image)?.as_deref() == Some("ext4") { e2fsck(image, &["-E", "journal_only"]) } else { Ok(()) }
}

/// Makes the repairs that are safe. A file system that has recorded no error only has its journal replayed.
fn e2fsck(device: &Path, options: &[&str]) -> Outcome {
    const CORRECTED: i32 = 1;
    let mut e2fsck = Command::new("e2fsck");
    let ended = tool::output(e2fsck.arg("-p").args(options).arg(device))?;
    match ended.status.code() {
        Some(0 | CORRECTED) => Ok(()),
        _ => Err(tool::failure(&e2fsck, &ended)),
    }
}

/// Fails if the file system at `point` has stopped after an error: XFS shuts down, and ext4 becomes read-only.
pub fn check_running(point: &Path, is_read_only: bool) -> Outcome {
    rustix::fs::stat(point).map_err(at(point))?;
    let has_stopped =
        |option| matches!(option, "shutdown" | "emergency_ro") || option == "ro" && !is_read_only;
    match mounts::options_of(point)?.split(',').any(has_stopped) {
        true => Err(crate::internal("its file system has stopped after an error")),
        false => Ok(()),
    }
}
