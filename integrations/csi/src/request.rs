//! Checks the fields of requests, and says what they ask for.

use crate::catalog::Kind;
use crate::messages::{CapacityRange, Parameters, VolumeCapability, mode};
use crate::{Outcome, mounts};
use serde::{Deserialize, Serialize};
use std::path::{Component, Path};
use tonic::Status;

/// The `fs_type` of a directory volume.
const DIRECTORY_FS: &str = "pstorage";
/// A parameter of a StorageClass. It can't change afterwards.
pub const KEY_PARAMETER: &str = "encryption-key";
const DEFAULT_BYTES: i64 = 1 << 30;
const BLOCK_BYTES: i64 = 4096;
/// The largest file, with chunks of the default size.
const MAX_BYTES: i64 = 1 << 58;
/// mkfs.xfs refuses less.
const MIN_XFS_BYTES: i64 = 300 << 20;
/// Parameters of a StorageClass or VolumeAttributesClass. Each is the attribute of `set-attr` with that name.
const ATTRIBUTES: [&str; 11] = [
    "replicas",
    "tier",
    "failure-domain",
    "per-domain",
    "encoding",
    "parity-tier",
    "compression",
    "iops-limit",
    "iops-burst",
    "bandwidth-limit",
    "bandwidth-burst",
];

pub fn required<'a>(field: &str, value: &'a str) -> Outcome<&'a str> {
    if value.is_empty() { Err(missing(field)) } else { Ok(value) }
}

pub fn missing(field: &str) -> Status {
    Status::invalid_argument(format!("{field} is missing"))
}

pub fn absolute<'a>(field: &str, value: &'a str) -> Outcome<&'a Path> {
    let path = Path::new(required(field, value)?);
    match path.is_absolute()
        && path.parent().is_some()
        && !path.components().any(|part| part == Component::ParentDir)
    {
        true => Ok(path),
        false => {
            Err(Status::invalid_argument(format!("{field} must be an absolute path without '..': {value}")))
        }
    }
}

/// How a volume is to be used.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Access {
    pub mode: i32,
    /// `None`: as a block device. Empty: any file system.
    pub fs_type: Option<String>,
    pub mount_flags: Vec<String>,
}

impl Access {
    pub fn of(capability: Option<&VolumeCapability>) -> Outcome<Access> {
        let capability = capability.ok_or_else(|| missing("volume_capability"))?;
        let mode = capability.access_mode.as_ref().map_or(0, |access| access.mode);
        if !(mode::SINGLE_NODE_WRITER..=mode::SINGLE_NODE_MULTI_WRITER).contains(&mode) {
            return Err(Status::invalid_argument("the access mode is missing or unknown"));
        }
        match (&capability.block, &capability.mount) {
            (Some(_), None) => Ok(Access { mode, fs_type: None, mount_flags: Vec::new() }),
            (None, Some(mount)) => {
                let flags = mount.mount_flags.iter().flat_map(|flags| flags.split(',')).map(String::from);
                Ok(Access { mode, fs_type: Some(mount.fs_type.clone()), mount_flags: flags.collect() })
            }
            _ => Err(Status::invalid_argument("the access type must be either block or mount")),
        }
    }

    pub fn all_of(capabilities: &[VolumeCapability]) -> Outcome<Vec<Access>> {
        if capabilities.is_empty() {
            return Err(missing("volume_capabilities"));
        }
        capabilities.iter().map(|capability| Access::of(Some(capability))).collect()
    }

    pub fn is_read_only(&self) -> bool {
        matches!(self.mode, mode::SINGLE_NODE_READER_ONLY | mode::MULTI_NODE_READER_ONLY)
    }

    /// The last of the options `ro` and `rw` counts, as for `mount`.
    pub fn has_read_only_option(&self) -> bool {
        self.mount_flags.iter().rfind(|flag| *flag == "ro" || *flag == "rw").is_some_and(|flag| flag == "ro")
    }

    pub fn is_multi_node(&self) -> bool {
        (mode::MULTI_NODE_READER_ONLY..=mode::MULTI_NODE_MULTI_WRITER).contains(&self.mode)
    }

    pub fn allows_several_targets(&self) -> bool {
        self.is_multi_node() || self.mode == mode::SINGLE_NODE_MULTI_WRITER
    }

    fn has_several_writers(&self) -> bool {
        self.is_multi_node() && !self.is_read_only()
    }

    pub fn needs_directory(&self) -> bool {
        self.fs_type.as_deref().is_some_and(|fs_type| fs_type == DIRECTORY_FS || self.has_several_writers())
    }

    /// A block device of several nodes, whose lease moves to the node that writes.
    pub fn needs_handover(&self) -> bool {
        self.fs_type.is_none() && self.has_several_writers()
    }

    /// The error says why a volume of this kind can't be used so.
    pub fn check(&self, kind: Kind) -> Result<(), String> {
        match (kind, self.fs_type.as_deref()) {
            (Kind::Image, _) if self.needs_directory() => {
                Err("this volume is an image, whose file system only one node can write, and not a directory"
                    .into())
            }
            (Kind::Image, None | Some("" | "ext4" | "xfs")) => Ok(()),
            (Kind::Directory, Some("" | DIRECTORY_FS)) => {
                mounts::bind_flags(&self.mount_flags).map(drop).map_err(|status| status.message().into())
            }
            (Kind::Image, Some(other)) => {
                Err(format!("the file system must be ext4, xfs or pstorage, not {other}"))
            }
            (Kind::Directory, _) => Err(format!(
                "a file system that several nodes write is a directory: it can't be a block device, and its type is \
                 {DIRECTORY_FS}"
            )),
        }
    }

    pub fn min_bytes(&self) -> i64 {
        if self.fs_type.as_deref() == Some("xfs") { MIN_XFS_BYTES } else { 0 }
    }
}

pub fn is_within(range: &CapacityRange, bytes: i64) -> bool {
    bytes >= range.required_bytes && (range.limit_bytes == 0 || bytes <= range.limit_bytes)
}

/// The smallest size in whole blocks that is within `range` and at least `min_bytes`.
pub fn size(range: &CapacityRange, min_bytes: i64) -> Outcome<i64> {
    let CapacityRange { required_bytes, limit_bytes } = *range;
    if required_bytes < 0 || limit_bytes < 0 {
        return Err(Status::invalid_argument("a capacity must not be negative"));
    }
    let limit = if limit_bytes == 0 { MAX_BYTES } else { limit_bytes.min(MAX_BYTES) };
    let wanted = match required_bytes.max(min_bytes) {
        0 => DEFAULT_BYTES.min(limit / BLOCK_BYTES * BLOCK_BYTES).max(1),
        bytes => bytes,
    };
    let rounded = wanted.saturating_add(BLOCK_BYTES - 1) / BLOCK_BYTES * BLOCK_BYTES;
    match rounded <= limit {
        true => Ok(rounded),
        false => {
            Err(Status::out_of_range(format!("the volume needs {rounded} bytes, and may have only {limit}")))
        }
    }
}

/// The least that a claim with this capacity may have asked for. Whole mebibytes are taken to be exact.
pub fn before_rounding(capacity_bytes: i64) -> i64 {
    let may_be_rounded = capacity_bytes % BLOCK_BYTES == 0 && capacity_bytes % (1 << 20) != 0;
    if may_be_rounded { capacity_bytes - BLOCK_BYTES + 1 } else { capacity_bytes }
}

/// The parameters that are for this driver, and not for its sidecars.
pub fn own(mut parameters: Parameters) -> Parameters {
    parameters.retain(|name, _| !name.starts_with("csi.storage.k8s.io/"));
    parameters
}

pub fn attributes(parameters: Parameters) -> Outcome<Parameters> {
    let parameters = own(parameters);
    match parameters.keys().find(|name| !ATTRIBUTES.contains(&name.as_str())) {
        Some(name) => Err(Status::invalid_argument(format!(
            "unknown parameter '{name}'; known are {}, and in a StorageClass {KEY_PARAMETER}",
            ATTRIBUTES.join(", ")
        ))),
        None => Ok(parameters),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tonic::Code;

    #[test]
    fn a_claim_that_was_not_recorded_restores_its_own_snapshot() {
        let capacity = |required_bytes| size(&CapacityRange { required_bytes, limit_bytes: 0 }, 0).unwrap();
        for claim in [1, 500_000_000, 1_000_000_000, 8_000_000_000, 1 << 30] {
            let least = before_rounding(capacity(claim));
            assert!(least <= claim && capacity(least) == capacity(claim), "{claim}: {least}");
        }
        assert_eq!([0, 1 << 30].map(before_rounding), [0, 1 << 30]);
    }

    #[test]
    fn a_size_is_whole_blocks_within_the_range() {
        for (required_bytes, limit_bytes, min_bytes, expected) in [
            (0, 0, 0, Ok(1 << 30)),
            (1, 0, 0, Ok(4096)),
            (0, 10_000, 0, Ok(8192)),
            (0, 100, 0, Err(Code::OutOfRange)),
            (5000, 5000, 0, Err(Code::OutOfRange)),
            (4096, 0, 8192, Ok(8192)),
            (4096, 4096, 8192, Err(Code::OutOfRange)),
            (i64::MAX, 0, 0, Err(Code::OutOfRange)),
            (-1, 0, 0, Err(Code::InvalidArgument)),
        ] {
            let range = CapacityRange { required_bytes, limit_bytes };
            assert_eq!(size(&range, min_bytes).map_err(|status| status.code()), expected, "{range:?}");
        }
    }
}
