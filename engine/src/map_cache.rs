//! How much memory a chunk server takes for its map pages, and how much of its journal's SSD for their copy
//! (store/pages/copy.rs). Both follow from its capacity.

use crate::control::CsControl;
use crate::store::{EXTENT_BYTES, FILLED_MARK, MAP_PAGE_MEMORY, PAGE_EXTENTS};
use shards::text::none_if_missing;
use std::fs::{self, OpenOptions};
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;
use wire::BLOCK_BYTES;

/// The data that a map page describes.
const PAGE_BYTES: u64 = PAGE_EXTENTS as u64 * EXTENT_BYTES;
/// Thin images and clones have more map pages than their data suggests, so a small server gets this much.
const MIN_DEFAULT_BYTES: u64 = 192 << 20;
const MIN_COPY_BYTES: u64 = 512 << 20;
/// By default a server takes at most this part of the host's memory, which it shares with other servers and with guests.
const MEMORY_SHARE: u64 = 64;
/// The copy takes at most this part of the free space of the SSD.
const SSD_SHARE: u64 = 4;
/// The least that an administrator may set.
pub const MIN_BYTES: u64 = 16 << 20;

/// Memory of all shards together.
pub fn memory_bytes(control: &CsControl) -> u64 {
    let of_host = || nix::sys::sysinfo::sysinfo().map_or(0, |info| info.ram_total());
    control.map_cache_bytes.unwrap_or_else(|| default_memory_bytes(control.capacity_bytes, of_host()))
}

fn default_memory_bytes(capacity_bytes: u64, host_bytes: u64) -> u64 {
    (capacity_bytes / PAGE_BYTES * MAP_PAGE_MEMORY).min(host_bytes / MEMORY_SHARE).max(MIN_DEFAULT_BYTES)
}

/// The size of a copy that holds all map pages of a server with this capacity.
pub fn copy_bytes(capacity_bytes: u64) -> u64 {
    (capacity_bytes / PAGE_BYTES * BLOCK_BYTES as u64).max(MIN_COPY_BYTES)
}

/// Before the shards of the server in `dir` start: creates their copies, or enlarges those that have become much too
/// small. The server runs without them if that fails.
pub fn make_copies(dir: &Path, control: &CsControl) {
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
    let paths = || (0..control.shards).filter_map(|shard| control.map_copy_path(shard));
    let len_of = |path: &str| fs::metadata(path).map_or(0, |file| file.len());
    let journals = if is_new { control.journal_bytes * u64::from(control.shards) } else { 0 };
    let free =
        shards::host::space(ssd)?.1.saturating_sub(journals) + paths().map(|path| len_of(&path)).sum::<u64>();
    let all = copy_bytes(control.capacity_bytes).min(free / SSD_SHARE);
    let each = all / u64::from(control.shards) / BLOCK_BYTES as u64 * BLOCK_BYTES as u64;
    // A new size moves all pages, which must then be copied again.
    for (shard, path) in (0..).zip(paths()).filter(|(_, path)| each > 2 * len_of(path)) {
        none_if_missing(fs::remove_file(dir.join(CsControl::shard_dir(shard)).join(FILLED_MARK)))?;
        let file = OpenOptions::new().write(true).create(true).truncate(false).mode(0o600).open(path)?;
        nix::fcntl::posix_fallocate(&file, 0, each as i64)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_holds_all_pages_within_a_share_of_the_host() {
        let gib = |capacity: u64, host: u64| {
            default_memory_bytes(capacity << 30, host << 30) as f64 / f64::from(1 << 30)
        };
        assert_eq!(
            [gib(10, 256), gib(1024, 256), gib(16384, 256), gib(16384, 4)],
            [0.1875, 1.171875, 4.0, 0.1875]
        );
        assert_eq!([copy_bytes(1 << 30), copy_bytes(16 << 40)], [512 << 20, 32 << 30]);
    }
}
