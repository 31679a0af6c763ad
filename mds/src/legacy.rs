//! The directories of releases before the last one, for `pstorage upgrade --offline`.
//!
//! A migration replaces only `control.json`. The log and the snapshots stay: every server replays them at their own level
//! (`state::legacy`), and the first master raises the state to the directory's level before it serves.

use crate::control::{self, MdsControl};
use crate::raft::log_file::JOURNAL;
use crate::recovery::Reader;
use shards::ring::{self, RingConfig};
use shards::text::at;
use std::path::Path;
use wire::{ClusterId, ClusterInfo, FeatureLevel};

/// Of a `control.json` that names no level.
pub(crate) fn first_level() -> FeatureLevel {
    FeatureLevel::L1
}

/// The identity that a recovery gives to metadata without one. Migrated chunk servers have the same.
pub(crate) fn identity_of(control: &MdsControl) -> ClusterId {
    control.cluster_id.unwrap_or_else(|| ClusterId::of_first_release(&control.cluster))
}

/// The name of the cluster, and what `control.json` says of it. It reads a directory of any release, and changes nothing.
pub fn recorded(dir: &Path) -> Result<(String, ClusterInfo), String> {
    let control = MdsControl::load(dir)?;
    let cluster_info = control.cluster_info();
    Ok((control.cluster, cluster_info))
}

/// Raises the directory of a stopped server to [`FeatureLevel::OLDEST`], unless it is there. `id` counts only if neither
/// `control.json` nor the log has an identity. It has one atomic step, so it can be killed and repeated.
pub fn migrate(dir: &Path, id: ClusterId) -> Result<(), String> {
    let is_old = |control: &MdsControl| control.feature_level < FeatureLevel::OLDEST;
    if !is_old(&MdsControl::load(dir)?) {
        return Ok(());
    }
    let _lock = control::lock(dir)?.ok_or_else(|| {
        format!("pstorage-mdsd is running in {}: stop it first. Nothing was changed", dir.display())
    })?;
    // The last holder of the lock may have replaced the file.
    let control = MdsControl::load(dir)?;
    if !is_old(&control) {
        return Ok(());
    }
    let id = match control.cluster_id {
        Some(own) => own,
        None => identity_in_log(dir, &control)?.unwrap_or(id),
    };
    shards::control::write(
        dir,
        &control.with_cluster_info(ClusterInfo { level: FeatureLevel::OLDEST, id: Some(id) }),
    )
}

/// A server records the identity in `control.json` only after it has applied the entry that brings it.
fn identity_in_log(dir: &Path, control: &MdsControl) -> Result<Option<ClusterId>, String> {
    if !dir.join(JOURNAL).try_exists().map_err(at(dir))? {
        return Ok(None); // It has never run.
    }
    let (found, id) = std::sync::mpsc::channel();
    let control = control.clone();
    let reader =
        move || Reader::new(control, Box::new(move |copy| _ = found.send(copy.state.cluster_info().id)));
    let reader = ring::spawn(RingConfig::new("migrate-mds", dir, wire::framing), reader).map_err(at(dir))?;
    reader.join().map_err(|why| format!("{}: {why}. Nothing was changed", dir.display()))?;
    Ok(id.recv().expect("a reader that ends without an error has delivered"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::snapshot::{self, SnapshotMeta};
    use crate::raft::snapshot_store::FILES;
    use crate::state::{Command, Internal, State};

    const GIVEN: ClusterId = ClusterId([3; 16]);
    const OWN: ClusterId = ClusterId([5; 16]);

    /// `more`: the keys that release 0.1 lacks.
    fn directory(format: u32, more: &str) -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        let me = r#""id": 1, "addr": "127.0.0.1:2510", "raft_addr": "127.0.0.1:2511""#;
        let text = format!(
            r#"{{"format": {format}, "service": "mds", "cluster": "c", {more} {me}, "uuid": "00", "bootstrap": true,
                "peers": [{{{me}}}], "journal_bytes": 1048576}}"#
        );
        std::fs::write(dir.path().join(shards::control::FILE), text).unwrap();
        dir
    }

    fn migrated(id: ClusterId) -> Result<(String, ClusterInfo), String> {
        Ok(("c".into(), ClusterInfo { level: FeatureLevel::OLDEST, id: Some(id) }))
    }

    #[test]
    fn a_directory_of_the_first_release_is_refused_until_it_is_migrated_once() {
        let dir = directory(2, "");
        let dir = dir.path();
        assert_eq!(recorded(dir), Ok(("c".into(), ClusterInfo { level: FeatureLevel::L1, id: None })));
        let before = MdsControl::load(dir).unwrap();
        let why = before.check_level(dir).unwrap_err();
        assert_eq!(why, format!("{}: {}", dir.display(), wire::legacy::too_old(FeatureLevel::L1, "c")));
        assert_eq!(std::fs::read_dir(dir).unwrap().count(), 1);
        for id in [GIVEN, OWN] {
            migrate(dir, id).unwrap();
            assert_eq!(recorded(dir), migrated(GIVEN));
        }
        let after = MdsControl::load(dir).unwrap();
        assert_eq!((after.format, after.check_level(dir)), (10, Ok(())));
        assert_eq!(after.with_cluster_info(before.cluster_info()), before);
    }

    #[test]
    fn a_directory_keeps_its_identity_and_is_not_migrated_under_a_server() {
        let dir = directory(9, &format!(r#""feature_level": 8, "cluster_id": "{OWN}","#));
        let server = control::lock(dir.path()).unwrap().unwrap();
        assert!(migrate(dir.path(), GIVEN).unwrap_err().contains("stop it first"));
        assert_eq!(recorded(dir.path()).unwrap().1.level, FeatureLevel::L8);
        drop(server);
        migrate(dir.path(), GIVEN).unwrap();
        assert_eq!(recorded(dir.path()), migrated(OWN));
    }

    #[test]
    fn the_identity_in_a_snapshot_counts_if_the_control_file_lags() {
        let dir = directory(2, "");
        let mut state = State::new();
        state.apply(2, &Command::internal(1, Internal::RaiseLevel { level: 2, id: OWN.0 }));
        let meta = SnapshotMeta { index: 2, level: state.level(), ..SnapshotMeta::first_quorum(vec![1]) };
        let snapshot = snapshot::whole_file(&meta, state.snapshot());
        for (name, bytes) in [(FILES[0], &*snapshot), (JOURNAL, b""), ("starts", b"0\n")] {
            std::fs::write(dir.path().join(name), bytes).unwrap();
        }
        migrate(dir.path(), GIVEN).unwrap();
        assert_eq!(recorded(dir.path()), migrated(OWN));
    }
}
