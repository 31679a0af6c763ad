//! How much memory a chunk server can use for its map pages, and how much of its journal's SSD for their copy
//! (store/pages/copy.rs). Both follow from its capacity.
//!
//! The copies are optional, and the journals are not. So journals get their space first, the copies of all servers share a
//! part of the SSD, and they give their space up for a new journal.

use crate::control::CsControl;
use crate::store::{EXTENT_BYTES, FILLED_MARK, MAP_PAGE_MEMORY, PAGE_EXTENTS};
use nix::fcntl::{FallocateFlags, Flock, fallocate, posix_fallocate};
use shards::text::none_if_missing;
use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;
use wire::BLOCK_BYTES;

/// The data that a map page describes.
const PAGE_BYTES: u64 = PAGE_EXTENTS as u64 * EXTENT_BYTES;
const MIN_COPY_BYTES: u64 = 512 << 20;
/// The copy takes at most this part of the free space of the SSD.
const SSD_SHARE: u64 = 4;
/// The copies of all servers together take at most this part of the SSD.
const ALL_COPIES_SHARE: u64 = 2;
/// The copies leave this part of the SSD free.
const FREE_SHARE: u64 = 8;
const LOCK_WITHIN: Duration = Duration::from_secs(10);
/// The least that an administrator may set.
pub const MIN_BYTES: u64 = 16 << 20;

/// The memory that holds all map pages of a server with this capacity.
pub fn memory_bytes(capacity_bytes: u64) -> u64 {
    capacity_bytes / PAGE_BYTES * MAP_PAGE_MEMORY
}

/// The size of a copy that holds all map pages of a server with this capacity.
pub fn copy_bytes(capacity_bytes: u64) -> u64 {
    (capacity_bytes / PAGE_BYTES * BLOCK_BYTES as u64).max(MIN_COPY_BYTES)
}

/// Before the shards of the server in `dir` start: creates their copies, or enlarges those that have become much too
/// small. The server runs without them if that fails.
pub(crate) fn make_copies(dir: &Path, control: &CsControl) {
    let Some(ssd) = &control.journal_dir else { return };
    if let Err(error) = try_make_copies(dir, ssd, control) {
        tracing::warn!(ssd = %ssd.display(), %error, "map_copy_not_made: cold reads take two requests of the disk");
    }
}

fn try_make_copies(dir: &Path, ssd: &Path, control: &CsControl) -> io::Result<()> {
    let is_new = !dir.join(CsControl::shard_dir(0)).join("store").exists();
    // Without its journal, the SSD is not mounted.
    let is_mounted = is_new || Path::new(&control.journal_path(0)).exists();
    if !is_mounted || fs::metadata(ssd)?.dev() == fs::metadata(dir)?.dev() {
        return Ok(());
    }
    if is_new {
        reserve_journals(control)?;
    }
    let _lock = lock(ssd)?;
    let paths = || (0..control.shards).filter_map(|shard| control.map_copy_path(shard)).map(PathBuf::from);
    let own: u64 = paths().map(|path| allocated_bytes(&path)).sum();
    let (total, free) = shards::host::space(ssd)?;
    let allowed = allowed_bytes(total, free + own, bytes_of_copies(ssd).saturating_sub(own));
    let all = copy_bytes(control.capacity_bytes).min(allowed);
    let each = all / u64::from(control.shards) / BLOCK_BYTES as u64 * BLOCK_BYTES as u64;
    // Half of the reserve may go before copies shrink, because a new size moves all pages, which must be copied again.
    let is_crowded = free < total / FREE_SHARE / 2;
    for (shard, path) in (0..).zip(paths()) {
        let len = path.metadata().map_or(0, |file| file.len());
        let has_given_way = allocated_bytes(&path) < len;
        if each > 2 * len || is_crowded && each < len || has_given_way {
            none_if_missing(fs::remove_file(dir.join(CsControl::shard_dir(shard)).join(FILLED_MARK)))?;
            allocate(&path, each)?;
        }
    }
    Ok(())
}

/// For the copies of one server. `free_bytes` includes those that it has.
fn allowed_bytes(total_bytes: u64, free_bytes: u64, other_copies_bytes: u64) -> u64 {
    (free_bytes / SSD_SHARE)
        .min(free_bytes.saturating_sub(total_bytes / FREE_SHARE))
        .min((total_bytes / ALL_COPIES_SHARE).saturating_sub(other_copies_bytes))
}

/// Allocates those journals on the SSD that do not exist. Only for journals that are about to be created: an empty file must
/// not stand in for a lost one.
pub fn reserve_journals(control: &CsControl) -> io::Result<()> {
    let Some(ssd) = &control.journal_dir else { return Ok(()) };
    let _lock = lock(ssd)?;
    let paths = (0..control.shards).map(|shard| PathBuf::from(control.journal_path(shard)));
    let missing: Vec<PathBuf> = paths.filter(|path| !path.exists()).collect();
    let each = control.journal_bytes / BLOCK_BYTES as u64 * BLOCK_BYTES as u64;
    if !missing.is_empty() {
        shed_copies(ssd, each * missing.len() as u64)?;
    }
    missing.iter().try_for_each(|path| allocate(path, each))
}

/// Frees copies until `bytes` fit beside the reserve. A running server then reads zeros, which fail its check of the page.
pub fn shed_copies(ssd: &Path, bytes: u64) -> io::Result<()> {
    for path in copies_in(ssd).filter(|path| allocated_bytes(path) > 0) {
        let (total, free) = shards::host::space(ssd)?;
        if free >= bytes + total / FREE_SHARE {
            break;
        }
        let file = OpenOptions::new().write(true).open(path)?;
        let punch = FallocateFlags::FALLOC_FL_PUNCH_HOLE | FallocateFlags::FALLOC_FL_KEEP_SIZE;
        fallocate(&file, punch, 0, file.metadata()?.len() as i64)?;
        file.sync_all()?;
    }
    Ok(())
}

/// The space that the copies of all servers take in this directory, and that journals can have.
pub fn bytes_of_copies(ssd: &Path) -> u64 {
    copies_in(ssd).map(|path| allocated_bytes(&path)).sum()
}

fn copies_in(ssd: &Path) -> impl Iterator<Item = PathBuf> {
    let is_copy = |name: &str| name.contains("-cs") && name.contains("-shard-") && name.ends_with(".maps");
    let entries = fs::read_dir(ssd).into_iter().flatten().flatten();
    entries.filter(move |entry| is_copy(&entry.file_name().to_string_lossy())).map(|entry| entry.path())
}

pub fn allocated_bytes(path: &Path) -> u64 {
    path.metadata().map_or(0, |file| file.blocks() * 512)
}

/// Servers that start together would all count on the same free space. The lock is on the top of the file system, as each
/// may have a directory of its own.
/// `None`: another program keeps it, which must not stop a server.
fn lock(ssd: &Path) -> io::Result<Option<Flock<File>>> {
    let device = ssd.metadata()?.dev();
    let inside = ssd.ancestors().take_while(|dir| dir.metadata().is_ok_and(|found| found.dev() == device));
    let top = File::open(inside.last().unwrap_or(ssd)).or_else(|_| File::open(ssd))?;
    Ok(shards::host::lock_within(top, LOCK_WITHIN))
}

/// Leaves a file of this size with all its space, or none.
fn allocate(path: &Path, bytes: u64) -> io::Result<()> {
    let file = OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(path)?;
    let allocated = if bytes > 0 { posix_fallocate(&file, 0, bytes as i64) } else { Ok(()) };
    if bytes == 0 || allocated.is_err() {
        fs::remove_file(path)?;
    }
    Ok(allocated?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_holds_all_pages() {
        assert_eq!([copy_bytes(1 << 30), copy_bytes(16 << 40)], [512 << 20, 32 << 30]);
    }
}
