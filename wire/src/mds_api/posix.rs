//! Hard links, unnamed files, whiteouts, immutable files and shared ranges (docs/internals/posix.md).

use super::MdsRequest;
use crate::{ClientId, FileId, LeaseId};
use rkyv::{Archive, Deserialize, Serialize};

/// Bits of a mode above the kind of file. The MDS stores none of them.
pub mod mode_bits {
    /// In attributes: the file has an access ACL.
    pub const ACCESS_ACL: u32 = 1 << 30;
    /// In attributes: the directory has a default ACL.
    pub const DEFAULT_ACL: u32 = 1 << 29;
    /// In attributes: `chattr +i`.
    pub const IMMUTABLE: u32 = 1 << 28;
    /// In attributes: the file has a [key record](crate::encryption).
    pub const ENCRYPTED: u32 = 1 << 27;
    /// In the answer to a truncation: the trash has kept the former contents, and shares the chunks that are left.
    pub const KEPT_IN_TRASH: u32 = 1 << 26;
    /// What is stored of a mode.
    pub const STORED: u32 = 0xffff;
    const UMASK_SHIFT: u32 = 16;

    /// The mode in a request for a new file. The umask applies unless the directory has a default ACL, and only the MDS
    /// knows that for certain.
    pub fn with_umask(mode: u32, umask: u32) -> u32 {
        mode & STORED | (umask & 0o777) << UMASK_SHIFT
    }

    /// The mode of a new file in a directory without a default ACL.
    pub fn apply_umask(mode: u32) -> u32 {
        mode & STORED & !(mode >> UMASK_SHIFT & 0o777)
    }
}

/// The extended attributes that hold ACLs, in the format of Linux.
pub const ACCESS_ACL_XATTR: &str = "system.posix_acl_access";
pub const DEFAULT_ACL_XATTR: &str = "system.posix_acl_default";

pub fn is_acl(xattr: &str) -> bool {
    xattr == ACCESS_ACL_XATTR || xattr == DEFAULT_ACL_XATTR
}

/// The value of [`PosixChange::SetFill`] for chunks without holes.
pub const FULL: u32 = 1 << 30;
/// The chunks that one [`PosixChange::ShareChunks`] may span.
pub const MAX_SHARED_CHUNKS: u64 = 1024;

#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct PosixRequest {
    pub client: ClientId,
    pub change: PosixChange,
}

#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub enum PosixChange {
    /// A further name for a file, or the first one for an unnamed file that the client has open for writing. Answered
    /// by Created.
    Link { file: FileId, parent: FileId, name: String },
    /// A file without a name that inherits from `parent`, with a write lease. Answered by Created.
    CreateUnnamed { parent: FileId, mode: u32, uid: u32, gid: u32 },
    /// A rename that leaves the character device 0:0 with this owner under the old name. Answered as Rename is.
    RenameWhiteout {
        from_parent: FileId,
        from_name: String,
        to_parent: FileId,
        to_name: String,
        no_replace: bool,
        uid: u32,
        gid: u32,
    },
    /// Refused with FileBusy while another client has the file open for writing. Answered by Attr.
    SetImmutable { file: FileId, is_immutable: bool },
    /// The writer tells which part of the file holds data, in parts of [`FULL`]: of its size, or below feature level 10 of its
    /// chunks. Answered by Attr.
    SetFill { file: FileId, lease: LeaseId, fill: u32 },
    /// Gives `to`, which is `size_bytes` long and stays so, the chunks and holes that `from` has where the bytes
    /// `offset..end` lie. Refused with NotSupported if that would change a byte of `to` outside the range, and like Clone
    /// while `from` is written. Answered by Done if `to` has them already. Otherwise by Attr, and `lease` is settled.
    ShareChunks { from: FileId, to: FileId, lease: LeaseId, size_bytes: u64, offset: u64, end: u64 },
}

impl PosixChange {
    /// The request, for a client that fills in its session.
    pub fn request(self) -> MdsRequest {
        MdsRequest::Posix(Box::new(PosixRequest { client: ClientId(0), change: self }))
    }

    /// Whether it changes names, or what may be done to them.
    pub fn is_about_names(&self) -> bool {
        matches!(self, Self::Link { .. } | Self::RenameWhiteout { .. } | Self::SetImmutable { .. })
    }

    /// The rename that is part of the change.
    pub fn as_rename(&self, client: ClientId) -> Option<MdsRequest> {
        let Self::RenameWhiteout { from_parent, from_name, to_parent, to_name, no_replace, .. } =
            self.clone()
        else {
            return None;
        };
        Some(MdsRequest::Rename {
            client,
            from_parent,
            from_name,
            to_parent,
            to_name,
            no_replace,
            exchange: false,
        })
    }
}
