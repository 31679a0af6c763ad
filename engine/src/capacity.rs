//! Fits a chunk server to its file system: the capacity grows with the file system, and `data` is spread over
//! several files if one can't hold it (on ext4 a file ends at 16 TiB).
//!
//! Invariants:
//! - the capacity, the limit of a shard and the number of segments only grow, and the size of a segment never changes;
//! - the capacity is never raised above what the files can hold, because small writes are acknowledged before they are
//!   written there;
//! - a segment exists before `control.json` names it, so a missing one is an error, and is never read as a hole.

use crate::control::CsControl;
use crate::store::EXTENT_BYTES;
use shards::text::at;
use std::fs::{File, OpenOptions};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use wire::BLOCK_BYTES;

/// The part of a file system's space that a chunk server takes by default.
pub const DEFAULT_PERCENT: u64 = 95;
/// Each segment is an open file of each shard. A shard has at most 256 TiB.
const MAX_SEGMENTS: u16 = 256;
/// A shard may hold twice its share of the capacity, or this much more than it. Its bitmaps grow with that limit.
const MIN_SHARD_HEADROOM_BYTES: u64 = 128 << 30;

/// Updates `control` and its file. The caller holds the directory's lock.
pub fn fit(dir: &Path, control: &mut CsControl) -> Result<(), String> {
    let (total_bytes, _) = shards::host::space(dir).map_err(at(&dir))?;
    let mut fitted = grown(control, total_bytes);
    let limit = shards::host::max_file_bytes(&dir.join("lock")).map_err(at(&dir))?;
    let longest = (0..control.shards).flat_map(|shard| control.data_files(shard).next());
    let longest = longest.filter_map(|file| dir.join(file).metadata().ok()).map(|file| file.len()).max();
    match segments(&fitted, limit, longest.unwrap_or(0)) {
        Ok(segments) => fitted.data_segments = segments,
        Err(why) => {
            tracing::warn!(limit_bytes = limit, why, "capacity_exceeds_largest_file");
            let wanted = std::mem::replace(&mut fitted.capacity_bytes, control.capacity_bytes);
            raise(&mut fitted, wanted, limit);
        }
    }
    fitted.max_shard_bytes = max_shard_bytes(&fitted, limit).max(control.max_shard_bytes);
    if fitted == *control {
        return Ok(());
    }
    // A full or read-only file system must not keep the server from serving what it has.
    let made = create_segments(dir, &fitted, control.segments().count);
    match made.and_then(|()| shards::control::write(dir, &fitted)) {
        Ok(()) => {
            tracing::info!(fitted.capacity_bytes, segments = fitted.segments().count, "capacity_fitted")
        }
        Err(why) => tracing::warn!(why, "capacity_not_fitted"),
    }
    // After a failure the file may have either contents.
    *control = crate::control::load(dir)?;
    Ok(())
}

/// For a running server: `control` with the capacity that a grown file system adds, or `None` if it has not grown. What
/// needs further files is left to the next start.
pub fn growth(dir: &Path, control: &CsControl) -> std::io::Result<Option<CsControl>> {
    let (total_bytes, _) = shards::host::space(dir)?;
    if control.file_system_bytes.is_none_or(|known| total_bytes <= known) {
        return Ok(None);
    }
    let limit = shards::host::max_file_bytes(&dir.join("lock"))?;
    let mut larger = grown(control, total_bytes);
    let wanted = std::mem::replace(&mut larger.capacity_bytes, control.capacity_bytes);
    raise(&mut larger, wanted, limit);
    // Shards that have started without a common budget must keep to their shares.
    if control.max_shard_bytes.is_some() {
        larger.max_shard_bytes = max_shard_bytes(&larger, limit).max(control.max_shard_bytes);
    }
    Ok(Some(larger))
}

/// Raises the capacity towards `wanted`, as far as the present files hold it if each ends at `limit` bytes. The rest is
/// left to the next start.
pub fn raise(control: &mut CsControl, wanted: u64, limit: u64) {
    let held = held_by_files(control, limit).saturating_mul(control.shards.into());
    control.capacity_bytes = control.capacity_bytes.max(wanted.min(held));
    control.pending_capacity_bytes = (wanted > control.capacity_bytes).then_some(wanted);
}

/// What the files of one shard can hold, if each ends at `limit` bytes.
fn held_by_files(control: &CsControl, limit: u64) -> u64 {
    let bytes = control.data_segments.map_or(limit, |(bytes, count)| bytes * u64::from(count));
    bytes - bytes % EXTENT_BYTES
}

/// The most that one shard may hold; `None` if each keeps to its share.
fn max_shard_bytes(control: &CsControl, limit: u64) -> Option<u64> {
    let share = control.capacity_bytes / u64::from(control.shards);
    let wanted = share.saturating_add(share.max(MIN_SHARD_HEADROOM_BYTES)).min(control.capacity_bytes);
    let bytes = wanted.min(held_by_files(control, limit));
    (bytes > share).then_some(bytes)
}

/// `control` with all the capacity that it should have.
fn grown(control: &CsControl, total_bytes: u64) -> CsControl {
    let growth = control.file_system_bytes.map_or(0, |known| total_bytes.saturating_sub(known));
    CsControl {
        capacity_bytes: control.wanted_capacity_bytes().saturating_add(growth / 100 * DEFAULT_PERCENT),
        pending_capacity_bytes: None,
        file_system_bytes: control.file_system_bytes.map(|known| known + growth),
        ..control.clone()
    }
}

/// The segments that hold the capacity if files end at `limit` bytes. `longest`: the longest first segment so far.
fn segments(control: &CsControl, limit: u64, longest: u64) -> Result<Option<(u64, u16)>, &'static str> {
    let needed = control.capacity_bytes / u64::from(control.shards);
    let whole_blocks = limit - limit % BLOCK_BYTES as u64;
    let (bytes, count) = match control.data_segments {
        Some(segments) => segments,
        None if needed <= limit => return Ok(None),
        None if longest > whole_blocks || whole_blocks == 0 => return Err("raise the limit (ulimit -f)"),
        None => (whole_blocks, 1),
    };
    match u16::try_from(needed.div_ceil(bytes)) {
        Ok(needed @ ..=MAX_SEGMENTS) => Ok(Some((bytes, count.max(needed)))),
        _ => Err("that would take too many files: raise the limit (ulimit -f)"),
    }
}

/// Creates the segments from number `first` on. Those of an interrupted attempt are empty, and stay.
fn create_segments(dir: &Path, control: &CsControl, first: u16) -> Result<(), String> {
    for shard in 0..control.shards {
        let shard_dir = dir.join(CsControl::shard_dir(shard));
        // A shard that has never run creates all its files itself.
        if !shard_dir.exists() {
            continue;
        }
        for file in control.data_files(shard).skip(first.into()) {
            let path = dir.join(file);
            OpenOptions::new().append(true).create(true).mode(0o600).open(&path).map_err(at(&path))?;
        }
        File::open(&shard_dir).and_then(|dir| dir.sync_all()).map_err(at(&shard_dir))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use wire::FeatureLevel;

    const TIB: u64 = 1 << 40;
    const EXT4: u64 = 16 * TIB - 4096;

    fn control(capacity_bytes: u64) -> CsControl {
        CsControl {
            format: crate::control::format_at(FeatureLevel::NEWEST),
            service: "cs".into(),
            cluster: "c".into(),
            feature_level: FeatureLevel::NEWEST,
            cluster_id: None,
            id: wire::CsId(1),
            host_id: [0; 16],
            tier: 0,
            location: None,
            shards: 2,
            ip: [127, 0, 0, 1].into(),
            capacity_bytes,
            pending_capacity_bytes: None,
            file_system_bytes: None,
            max_shard_bytes: None,
            cores: Vec::new(),
            data_segments: None,
            journal_dir: None,
            journal_bytes: 4 << 20,
            journal_tag: None,
            map_cache_bytes: None,
            needs_key: false,
            cache: None,
        }
    }

    #[test]
    fn only_a_default_capacity_grows_and_it_grows_once() {
        let given = control(900);
        assert_eq!(grown(&given, 3000), given);
        let larger = grown(&CsControl { file_system_bytes: Some(1000), ..given }, 3000);
        assert_eq!(larger.capacity_bytes, 2800);
        // The size of a ZFS dataset changes with the others in its pool.
        assert_eq!(grown(&grown(&larger, 2000), 3000), larger);
    }

    #[test]
    fn a_capacity_waits_for_the_files_that_hold_it() {
        let mut new = control(0);
        raise(&mut new, TIB, EXT4);
        assert_eq!((new.capacity_bytes, new.pending_capacity_bytes), (TIB, None));
        raise(&mut new, 48 * TIB, EXT4);
        assert_eq!(new.capacity_bytes, 2 * (16 * TIB - EXTENT_BYTES));
        assert_eq!(grown(&new, 0), control(48 * TIB));
        new.data_segments = Some((EXT4, 2));
        raise(&mut new, 48 * TIB, EXT4);
        assert_eq!((new.capacity_bytes, new.pending_capacity_bytes), (48 * TIB, None));
    }

    #[test]
    fn a_shard_may_exceed_its_share_as_far_as_its_files_allow() {
        let most = |shards, bytes| max_shard_bytes(&CsControl { shards, ..control(bytes) }, EXT4);
        assert_eq!(most(16, 1 << 30), Some(1 << 30));
        assert_eq!(most(8, 8 * TIB), Some(2 * TIB));
        assert_eq!(most(2, 30 * TIB), Some(16 * TIB - EXTENT_BYTES));
        assert_eq!(most(1, TIB), None);
    }

    #[test]
    fn segments_cover_the_capacity_and_keep_their_size() {
        let large = control(48 * TIB);
        assert_eq!(segments(&large, u64::MAX >> 1, 20 * TIB), Ok(None));
        assert_eq!(segments(&control(30 * TIB), EXT4, 0), Ok(None));
        assert_eq!(segments(&large, EXT4 + 4095, EXT4), Ok(Some((EXT4, 2))));
        let split = CsControl { data_segments: Some((EXT4, 2)), capacity_bytes: 100 * TIB, ..large.clone() };
        assert_eq!(segments(&split, u64::MAX >> 1, 0), Ok(Some((EXT4, 4))));
        // Data behind the limit would be cut off.
        assert!(segments(&large, EXT4, 20 * TIB).is_err() && segments(&large, 1 << 20, 0).is_err());
    }
}
