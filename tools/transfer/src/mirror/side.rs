//! One side of a mirror, and the snapshots that the mirror takes there.

use super::MirrorError;
use crate::Result;
use crate::site::{OWN, Site, about, plain_path};
use crate::stream::Identity;
use admin::Access;
use shards::host::{random_bytes, unix_ms};
use shards::text::Civil;
use std::path::Path;
use wire::ask;
use wire::mds_api::{Mirror, MirrorConflict, SnapshotInfo};
use wire::{Feature, FileId, Status};

/// The snapshot of a round.
pub const ROUND: &str = "mirror-";
/// What only a side held when it was replaced.
pub const DIVERGED: &str = "diverged-";
/// A snapshot that the sender does not have, of a file or directory that a round has removed.
pub const REMOVED: &str = "removed-";
/// A snapshot on its way to the new name of its file or directory.
pub const MOVING: &str = "moving-";

pub struct Side<'a> {
    pub site: &'a Site,
    /// `CLUSTER:PATH`, for messages.
    pub path: &'a str,
    pub directory: FileId,
}

/// Where the other side is. What is `None` is taken from this side.
pub struct OtherSide<'a> {
    pub cluster: Option<&'a str>,
    pub path: Option<&'a str>,
    pub etc: Option<&'a Path>,
}

impl OtherSide<'_> {
    /// Its cluster and path. `ours`: the state of this side, which is at `path`.
    pub(super) fn locate(&self, access: &Access, path: &str, ours: &Mirror) -> Result<(Access, String)> {
        let (peer, peer_path) =
            ours.peer.split_once(":/").ok_or_else(|| MirrorError::NoPeer { path: path.into() })?;
        let other = Access {
            cluster: self.cluster.unwrap_or(peer).into(),
            etc: self.etc.unwrap_or(&access.etc).into(),
        };
        wire::check_cluster_name(&other.cluster).map_err(|reason| MirrorError::PeerName { reason })?;
        Ok((other, plain_path(self.path.unwrap_or(peer_path))?))
    }
}

pub fn named_by_time(prefix: &str) -> Identity {
    let now_ms = unix_ms();
    let Civil { year, month, day, hour, minute, second } = Civil::from_unix_s(now_ms / 1000);
    let name =
        format!("{prefix}{year}{month:02}{day:02}-{hour:02}{minute:02}{second:02}.{:03}", now_ms % 1000);
    Identity { id: random_bytes(), name }
}

pub fn is_named_by_time(snapshot: &SnapshotInfo, prefix: &str) -> bool {
    has_time_after(&snapshot.name, prefix)
}

pub fn has_time_after(name: &str, prefix: &str) -> bool {
    let shape = name.strip_prefix(prefix).map(|time| time.replace(|c: char| c.is_ascii_digit(), "0"));
    shape.as_deref() == Some("00000000-000000.000")
}

/// Whether a round has taken the snapshot, and may delete it.
pub fn is_of_round(snapshot: &SnapshotInfo) -> bool {
    is_named_by_time(snapshot, ROUND)
}

/// The newest snapshot that both sides have, as each lists it. Those of rounds come first: users' snapshots arrive later,
/// but are older.
pub fn common<'a>(ours: &'a [SnapshotInfo], theirs: &'a [SnapshotInfo]) -> Option<[&'a SnapshotInfo; 2]> {
    let both = || ours.iter().filter_map(|our| Some([our, theirs.iter().find(|their| their.id == our.id)?]));
    both().rfind(|[our, _]| is_of_round(our)).or_else(|| both().max_by_key(|[our, _]| our.created_ms))
}

/// The snapshots of rounds, the oldest first, without the newest `keep` and those that are needed.
pub fn surplus(
    all: &[SnapshotInfo],
    is_needed: impl Fn(&SnapshotInfo) -> bool,
    keep: usize,
) -> impl Iterator<Item = &SnapshotInfo> {
    let rounds = || all.iter().filter(|snapshot| is_of_round(snapshot));
    rounds().take(rounds().count().saturating_sub(keep)).filter(move |snapshot| !is_needed(snapshot))
}

impl Side<'_> {
    pub fn snapshots(&self) -> Result<Vec<SnapshotInfo>> {
        self.site.snapshots(self.directory).map_err(about(self.path))
    }

    /// Deletes the snapshots of rounds, except the newest `keep`, those that are needed, and those that are being sent.
    pub fn prune(&self, is_needed: impl Fn(&SnapshotInfo) -> bool, keep: usize) -> Result<()> {
        let all = self.snapshots()?;
        surplus(&all, is_needed, keep)
            .try_for_each(|snapshot| self.delete_unless_held(self.directory, snapshot))
    }

    pub fn delete_unless_held(&self, owner: FileId, snapshot: &SnapshotInfo) -> Result<()> {
        match self.site.delete_snapshot(owner, snapshot.id) {
            Err(error) if error.status() == Some(Status::FileBusy) => Ok(()),
            done => done.map_err(about(self.path)),
        }
    }

    /// Does nothing in a cluster that can't note a conflict yet.
    pub fn set_conflict(&self, conflict: Option<MirrorConflict>) -> Result<()> {
        if !self.has_guards()? {
            return Ok(());
        }
        let set = ask::SetMirrorConflict { client: OWN, directory: self.directory, conflict };
        self.site.ask(set).map_err(about(self.path))
    }

    pub fn has_guards(&self) -> Result<bool> {
        Ok(self.site.cluster.cluster_info().map_err(about(self.path))?.level.has(Feature::MirrorGuards))
    }

    /// Tells the failure of one file from that of the cluster or the link.
    pub fn check_reachable(&self) -> Result<()> {
        self.site.ask(ask::GetAttr { file: self.directory }).map(drop).map_err(about(self.path))
    }
}
