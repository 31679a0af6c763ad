//! The list of volumes (docs/admin-guide/virtual-machines.md).

use super::{ChunkState, MirrorRole};
use crate::FileId;
use crate::usage::{FileCounts, Limits};
use rkyv::{Archive, Deserialize, Serialize};

pub const VOLUME_SECTOR_BYTES: u64 = 512;
pub const MIN_VOLUME_BYTES: u64 = 1 << 20;

/// With this extended attribute a file is a volume whatever its name and size, and the cluster protects it as one. Clones,
/// mirrors and backups copy it.
pub const VOLUME_XATTR: &str = "user.pstorage.volume";
/// A clone of the HTTP API has the numbers of its original and of itself here, as text.
pub const CLONE_ORIGIN_XATTR: &str = "pstorage.clone-of";

/// Whether a regular file is a volume. Most need no attribute, so images that QEMU, Proxmox VE or the CSI driver have made
/// count too.
pub fn is_volume(name: &str, size_bytes: u64, has_xattr: impl Fn(&str) -> bool) -> bool {
    let is_raw = is_volume_size(size_bytes) && is_volume_name(name);
    // A qcow2 file ends wherever its last table does.
    let is_qcow2 = size_bytes > 0 && has_extension(name, "qcow2");
    // The clones that the API of release 0.7 has made have only their origin.
    is_raw || is_qcow2 || has_xattr(VOLUME_XATTR) || has_xattr(CLONE_ORIGIN_XATTR)
}

fn has_extension(name: &str, extension: &str) -> bool {
    name.rsplit_once('.').is_some_and(|(_, found)| found.eq_ignore_ascii_case(extension))
}

/// Whether a raw volume can have this size.
pub fn is_volume_size(size_bytes: u64) -> bool {
    size_bytes >= MIN_VOLUME_BYTES && size_bytes.is_multiple_of(VOLUME_SECTOR_BYTES)
}

/// False for the files that often have such a size and are no disks: ISO images, and the reservations of an iSCSI LUN.
pub fn is_volume_name(name: &str) -> bool {
    !has_extension(name, "iso")
        && name.strip_prefix("reservations").is_none_or(|lun| lun.parse::<u16>().is_err())
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Archive, Serialize, Deserialize)]
pub struct VolumePage {
    /// Depth first, in the order of names. It may be empty although more follow.
    pub volumes: Vec<VolumeInfo>,
    /// The `after` of the next request; `None` at the end.
    pub next: Option<String>,
}

#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct VolumeInfo {
    pub file: FileId,
    /// Below the directory that was asked about, without a leading slash; empty if this file was asked about.
    pub path: String,
    pub size_bytes: u64,
    /// As `du` shows it.
    pub used_bytes: u64,
    /// The worst state of its chunks; `None` while the master does not know it.
    pub state: Option<ChunkState>,
    /// It has lost blocks, or a recovery has marked it.
    pub is_damaged: bool,
    /// The hosts that have it open or reserved.
    pub hosts: Vec<String>,
    /// Known only for the busiest files of each client.
    pub per_s: Option<FileCounts>,
    pub limits: Limits,
    pub snapshots: u32,
    /// Those of the directories above it that were taken since it was created.
    pub directory_snapshots: u32,
    pub mirror: Option<VolumeMirror>,
    /// It has a hard link outside the sender's subtree. Such a file is listed whatever its size.
    pub is_linked_outside: bool,
    pub backup: VolumeBackup,
}

/// The backups of a volume, and of the directories above it.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct VolumeBackup {
    /// Of the newest one.
    pub age_s: Option<u64>,
    /// One of them is older than its `backup-max-age`.
    pub is_overdue: bool,
}

impl VolumeInfo {
    /// The state of its worst chunk, `damaged` or `unknown`.
    pub fn health(&self) -> &'static str {
        match self.state {
            Some(ChunkState::Offline) => "offline",
            _ if self.is_damaged => "damaged",
            Some(ChunkState::Blocked) => "blocked",
            Some(ChunkState::Urgent) => "urgent",
            Some(ChunkState::Degraded) => "degraded",
            Some(ChunkState::Standby) => "standby",
            Some(ChunkState::Healthy) => "healthy",
            None => "unknown",
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct VolumeMirror {
    pub role: MirrorRole,
    pub lag_s: u64,
}
