//! What the stored data of old releases needs: the directory of a server below [`FeatureLevel::OLDEST`], and the first
//! format of the read cache. `store/legacy/` has what their chunk stores need.
//!
//! A migration changes only `control.json`. Each start fits the files of `data` and the limit of a shard to the capacity
//! (`capacity.rs`), and a store opens the files of every release.

use crate::control::{self, CLUSTER_INFO_FILE, CsControl, LoadError};
use shards::text::at;
use std::path::Path;
use std::time::Duration;
use wire::{ClusterId, ClusterInfo, FeatureLevel};

/// How long a server that was just stopped may keep its lock.
const STOPPED_WITHIN: Duration = Duration::from_secs(2);

/// Magic and version of the read cache's table pages at level 1. Nothing else differs, and a file may have both kinds.
pub(crate) const FIRST_CACHE_FORMAT: ([u8; 8], u32) = (wire::cache_file::SHARED_MAGIC, 1);

/// The level of a `control.json` that names none.
pub(crate) fn unnamed_level() -> FeatureLevel {
    FeatureLevel::L1
}

pub(crate) fn is_old(level: FeatureLevel) -> bool {
    (FeatureLevel::L1..FeatureLevel::OLDEST).contains(&level)
}

/// Whether the cluster may have run release 0.1, which has left backfilled replicas with versions above the others'.
pub(crate) fn may_have_raised_versions(cluster_info: ClusterInfo) -> bool {
    cluster_info.id.is_none_or(ClusterId::is_upgraded)
}

/// The name, level and identity of the cluster that a directory of any release records. Changes nothing.
pub fn recorded(dir: &Path) -> Result<(String, ClusterInfo), String> {
    let control = control::read(dir)?;
    let cluster_info = with_shards(dir, &control)?;
    Ok((control.cluster, cluster_info))
}

/// Raises the directory of a stopped server to [`FeatureLevel::OLDEST`], in one atomic write. It gets `id` only if it has
/// no identity. A directory that is not too old stays as it is.
pub fn migrate(dir: &Path, id: ClusterId) -> Result<(), String> {
    if !is_old(recorded(dir)?.1.level) {
        return Ok(());
    }
    let _lock = control::lock_any_level(dir, STOPPED_WITHIN)?;
    // The last holder of the lock may have changed the files.
    let control = control::read(dir)?;
    let found = with_shards(dir, &control)?;
    let raised = ClusterInfo { level: found.level.max(FeatureLevel::OLDEST), id: found.id.or(Some(id)) };
    shards::control::write(dir, &control.with_cluster_info(raised))
}

/// Refuses a directory that is too old. A server may have stopped before it copied the level from its shards to
/// `control.json`: the result then has theirs.
pub(crate) fn refuse_old(dir: &Path, control: CsControl) -> Result<CsControl, LoadError> {
    if !is_old(control.feature_level) {
        return Ok(control);
    }
    match with_shards(dir, &control).map_err(LoadError::Unreadable)? {
        ClusterInfo { level, .. } if is_old(level) => {
            Err(LoadError::TooOld { dir: dir.into(), level, cluster: control.cluster })
        }
        cluster_info => Ok(control.with_cluster_info(cluster_info)),
    }
}

/// Adds what the shards have recorded to what `control.json` says. A damaged record says nothing, as at a start.
fn with_shards(dir: &Path, control: &CsControl) -> Result<ClusterInfo, String> {
    (0..control.shards).try_fold(control.cluster_info(), |known, shard| {
        let path = dir.join(CsControl::shard_dir(shard)).join(CLUSTER_INFO_FILE);
        let text = shards::text::none_if_missing(std::fs::read(&path)).map_err(at(&path))?;
        control::add_shard_record(known, &path.to_string_lossy(), text.as_deref())
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;
    use std::path::PathBuf;

    const OWN: ClusterId = ClusterId([2; 16]);
    const GIVEN: ClusterId = ClusterId([5; 16]);

    /// A server of two shards. Level 1 is as release 0.1 has written it.
    fn directory(level: FeatureLevel) -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        let mut card = serde_json::json!({
            "format": control::format_at(level), "service": "cs", "cluster": "c", "id": 1025, "host_id": vec![0; 16],
            "tier": 0, "shards": 2, "ip": "127.0.0.1", "capacity_bytes": 1 << 30, "journal_dir": null,
            "journal_bytes": 4 << 20,
        });
        if level != FeatureLevel::L1 {
            (card["feature_level"], card["cluster_id"]) = (level.0.into(), OWN.to_string().into());
        }
        std::fs::write(dir.path().join("control.json"), card.to_string()).unwrap();
        dir
    }

    fn record_in_shard(dir: &Path, shard: u16, level: FeatureLevel, id: ClusterId) {
        let dir = dir.join(CsControl::shard_dir(shard));
        std::fs::create_dir_all(&dir).unwrap();
        let text = control::cluster_info_text(ClusterInfo { level, id: Some(id) });
        std::fs::write(dir.join(CLUSTER_INFO_FILE), text).unwrap();
    }

    fn files(dir: &Path) -> BTreeMap<PathBuf, Option<Vec<u8>>> {
        let paths = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
        paths.map(|path| (path.clone(), std::fs::read(path).ok())).collect()
    }

    #[test]
    fn an_old_directory_is_refused_untouched_until_it_is_migrated() {
        for (level, id) in
            [(FeatureLevel::L1, None), (FeatureLevel::L6, Some(OWN)), (FeatureLevel::L8, Some(OWN))]
        {
            let dir = directory(level);
            let (dir, before) = (dir.path(), files(dir.path()));
            assert_eq!(recorded(dir), Ok(("c".into(), ClusterInfo { level, id })));
            let why = format!("{}: {}", dir.display(), wire::legacy::too_old(level, "c"));
            assert_eq!(control::load(dir).unwrap_err().to_string(), why);
            assert_eq!(control::lock(dir, Duration::ZERO).unwrap_err().to_string(), why);
            let old = control::read(dir).unwrap();
            assert!(control::create(&dir.join("new"), &old).is_err());
            assert_eq!(files(dir), before);

            migrate(dir, GIVEN).unwrap();
            let raised = CsControl {
                format: 11,
                feature_level: FeatureLevel::L9,
                cluster_id: id.or(Some(GIVEN)),
                ..old
            };
            assert_eq!((control::read(dir).unwrap(), control::load(dir).unwrap()), (raised.clone(), raised));
            let migrated = files(dir);
            migrate(dir, ClusterId([7; 16])).unwrap();
            assert_eq!(files(dir), migrated);
        }
    }

    #[test]
    fn the_directory_of_a_running_server_is_not_migrated() {
        let dir = directory(FeatureLevel::L8);
        let _server = control::lock_any_level(dir.path(), Duration::ZERO).unwrap();
        assert!(migrate(dir.path(), GIVEN).unwrap_err().contains("stop it first"));
        assert_eq!(recorded(dir.path()).unwrap().1.level, FeatureLevel::L8);
    }

    #[test]
    fn what_only_a_shard_has_recorded_counts() {
        let dir = directory(FeatureLevel::L1);
        let dir = dir.path();
        record_in_shard(dir, 0, FeatureLevel::L8, OWN);
        assert_eq!(recorded(dir).unwrap().1, ClusterInfo { level: FeatureLevel::L8, id: Some(OWN) });
        record_in_shard(dir, 1, FeatureLevel::L8, ClusterId([4; 16]));
        assert!(migrate(dir, GIVEN).unwrap_err().contains("names another cluster"));

        record_in_shard(dir, 1, FeatureLevel::L9, OWN);
        let before = files(dir);
        assert_eq!(
            control::load(dir).unwrap().cluster_info(),
            ClusterInfo { level: FeatureLevel::L9, id: Some(OWN) }
        );
        migrate(dir, GIVEN).unwrap();
        assert_eq!(files(dir), before);

        record_in_shard(dir, 1, FeatureLevel::L8, OWN);
        migrate(dir, GIVEN).unwrap();
        assert_eq!(control::read(dir).unwrap().cluster_id, Some(OWN));
    }
}
