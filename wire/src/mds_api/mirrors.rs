//! Mirrored directories, and the staging directories in which snapshots are received (docs/internals/transfer.md). The metadata servers keep the state and enforce it; `pstorage mirror` decides on it.

use super::{MdsRequest, SnapshotId};
use crate::{ClientId, FileId};
use rkyv::{Archive, Deserialize, Serialize};

/// The longest [`Mirror::peer`].
pub const MAX_PEER_BYTES: usize = 4096;
/// A file in the staging directory of an import or a restore. The command holds its write lease, and changes it as it goes on.
pub const STAGING_CHECKPOINT: &str = "checkpoint";

#[derive(Clone, Copy, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub enum MirrorRole {
    /// Writable, and sent to the other cluster.
    Primary,
    /// Read-only, with what was written while it was the primary.
    Demoted,
    /// Read-only, with the last snapshot that was received.
    Copy,
}

impl MirrorRole {
    pub const ALL: [MirrorRole; 3] = [MirrorRole::Primary, MirrorRole::Demoted, MirrorRole::Copy];

    /// The metadata stores these words.
    pub fn name(self) -> &'static str {
        match self {
            MirrorRole::Primary => "primary",
            MirrorRole::Demoted => "demoted",
            MirrorRole::Copy => "copy",
        }
    }
}

/// Both sides of a mirror are primaries. It says which of them a side is.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub enum MirrorConflict {
    /// The other side was promoted later, so nothing new is opened for writing on this one.
    Older,
    Newer,
}

/// One side of a mirror.
#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct Mirror {
    pub role: MirrorRole,
    /// Random, and the same on both sides.
    pub pair: u64,
    /// Counts the promotions that the contents have gone through, from 1. 0: any primary may replace them.
    pub epoch: u64,
    pub has_synced: bool,
    /// When the last snapshot that has arrived was taken; until then, when the mirror was set up.
    pub synced_ms: u64,
    /// A longer lag is a health condition. 0: none is.
    pub max_lag_s: u64,
    /// `CLUSTER:PATH` of the other side.
    pub peer: String,
}

impl Mirror {
    pub fn lag_s(&self, now_ms: u64) -> u64 {
        now_ms.saturating_sub(self.synced_ms) / 1000
    }

    /// As log entries and the state hold it, so it never changes.
    pub fn to_text(&self) -> String {
        let Mirror { role, pair, epoch, has_synced, synced_ms, max_lag_s, peer } = self;
        format!("{} {pair} {epoch} {} {synced_ms} {max_lag_s} {peer}", role.name(), u8::from(*has_synced))
    }

    pub fn from_text(text: &str) -> Option<Mirror> {
        let mut words = text.splitn(7, ' ');
        let first = words.next()?;
        let role = MirrorRole::ALL.into_iter().find(|role| role.name() == first)?;
        let mut number = || words.next()?.parse::<u64>().ok();
        let (pair, epoch, has_synced, synced_ms, max_lag_s) =
            (number()?, number()?, number()? != 0, number()?, number()?);
        Some(Mirror { role, pair, epoch, has_synced, synced_ms, max_lag_s, peer: words.next()?.into() })
    }
}

#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub enum MirrorRequest {
    /// The mirrors at and below a directory. Answered by Mirrors.
    List { directory: FileId },
    /// Changes a directory's state if it is still `expected`, and else fails with Exists. With `contents`, a directory
    /// in a snapshot, the same entry rolls the directory back to that. Making it read-only fails with FileBusy while a
    /// file in it is open for writing. Answered by Done.
    Set {
        client: ClientId,
        directory: FileId,
        expected: Option<Mirror>,
        new: Option<Mirror>,
        contents: Option<FileId>,
    },
    /// Creates a staging directory with the placement attributes of `like`. Unless `is_kept`, it is removed with all
    /// that it holds when the session ends. Answered by Created, or by Attr if a kept one exists.
    Stage { client: ClientId, parent: FileId, name: String, like: FileId, is_kept: bool },
    /// Removes a staging directory or a name in one, with all below it and their snapshots. Answered by Done.
    Discard { client: ClientId, parent: FileId, name: String },
    /// Keeps other sessions and schedules from deleting the snapshot with this root while the session is
    /// connected, or ends that. Answered by Done.
    Hold { client: ClientId, root: FileId, is_held: bool },
    /// Renames a snapshot of `file`. The master deletes it after `keep_s`, or when its space is needed. Answered by Done.
    Keep { client: ClientId, file: FileId, id: SnapshotId, name: String, keep_s: u64 },
    /// Notes or clears a conflict. Only a primary can have one, and it ends with that role. Answered by Done.
    SetConflict { client: ClientId, directory: FileId, conflict: Option<MirrorConflict> },
}

impl From<MirrorRequest> for MdsRequest {
    fn from(request: MirrorRequest) -> MdsRequest {
        MdsRequest::Mirror(Box::new(request))
    }
}

impl MirrorRequest {
    /// The session of a request that changes something.
    pub fn client_mut(&mut self) -> Option<&mut ClientId> {
        match self {
            Self::List { .. } => None,
            Self::Set { client, .. }
            | Self::Stage { client, .. }
            | Self::Discard { client, .. }
            | Self::Hold { client, .. }
            | Self::Keep { client, .. }
            | Self::SetConflict { client, .. } => Some(client),
        }
    }
}

#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct MirrorInfo {
    /// Below the directory that was asked about, without a leading slash; empty for that directory.
    pub path: String,
    pub mirror: Mirror,
    /// By the master's clock.
    pub lag_s: u64,
}
