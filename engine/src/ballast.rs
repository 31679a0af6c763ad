//! Ballast: space that a chunk server gives up when another program has filled its file system.

use crate::store::DISK_RESERVE_BYTES;
use nix::fcntl::{FallocateFlags, fallocate};
use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

const PARTS_OF_CAPACITY: u64 = 1000;
const MIN_BYTES: u64 = 1 << 20;

pub struct Ballast {
    file: &'static str,
    release_below_bytes: u64,
}

/// A start writes some small files and a checkpoint, and only a running server can delete replicas.
pub const FOR_START: Ballast = Ballast { file: "ballast", release_below_bytes: DISK_RESERVE_BYTES };
/// The checkpoint of the last new data needs space, and overwrites wait for that checkpoint once the journal is full.
pub const FOR_CHECKPOINT: Ballast = Ballast { file: "ballast-checkpoint", release_below_bytes: MIN_BYTES };

impl Ballast {
    pub fn release_if_full(&self, dir: &Path) {
        if shards::host::space(dir).is_ok_and(|(_, free_bytes)| free_bytes < self.release_below_bytes) {
            let path = dir.join(self.file);
            // XFS frees the blocks of a removed file in the background, and those of a truncated one at once.
            let _ = File::options().write(true).truncate(true).open(&path).and_then(|file| file.sync_all());
            let _ = std::fs::remove_file(path); // It may have been released already.
        }
    }
}

/// Makes the files that are missing, if the file system can spare the space.
pub fn restore(dir: &Path, capacity_bytes: u64) -> io::Result<()> {
    let bytes = (capacity_bytes / PARTS_OF_CAPACITY).clamp(MIN_BYTES, DISK_RESERVE_BYTES);
    for ballast in [FOR_START, FOR_CHECKPOINT] {
        let path = dir.join(ballast.file);
        let is_there = path.metadata().is_ok_and(|file| file.blocks() * 512 >= MIN_BYTES);
        if !is_there && shards::host::space(dir)?.1 >= DISK_RESERVE_BYTES + 2 * bytes {
            // With a length of zero, copies of the directory don't carry it along.
            fallocate(File::create(path)?, FallocateFlags::FALLOC_FL_KEEP_SIZE, 0, bytes as i64)?;
        }
    }
    Ok(())
}
