//! The file `ballast`: space that a chunk server gives up to start on a full file system. A start writes some small files
//! and a checkpoint, and only a running server can delete replicas.

use crate::store::DISK_RESERVE_BYTES;
use nix::fcntl::{FallocateFlags, fallocate};
use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

const FILE: &str = "ballast";
const PARTS_OF_CAPACITY: u64 = 1000;
const MIN_BYTES: u64 = 1 << 20;

/// Removes the file if the file system is down to its reserve.
pub fn release_if_full(dir: &Path) {
    if shards::host::space(dir).is_ok_and(|(_, free_bytes)| free_bytes < DISK_RESERVE_BYTES) {
        // XFS frees the blocks of a removed file in the background, and those of a truncated one at once.
        let _ =
            File::options().write(true).truncate(true).open(dir.join(FILE)).and_then(|file| file.sync_all());
        let _ = std::fs::remove_file(dir.join(FILE)); // An earlier start may have used it.
    }
}

/// Makes the file if it is missing, and the file system can spare the space.
pub fn restore(dir: &Path, capacity_bytes: u64) -> io::Result<()> {
    let bytes = (capacity_bytes / PARTS_OF_CAPACITY).clamp(MIN_BYTES, DISK_RESERVE_BYTES);
    let path = dir.join(FILE);
    let is_there = path.metadata().is_ok_and(|file| file.blocks() * 512 >= MIN_BYTES);
    if !is_there && shards::host::space(dir)?.1 >= DISK_RESERVE_BYTES + 2 * bytes {
        // With a length of zero, copies of the directory don't carry it along.
        fallocate(File::create(path)?, FallocateFlags::FALLOC_FL_KEEP_SIZE, 0, bytes as i64)?;
    }
    Ok(())
}
