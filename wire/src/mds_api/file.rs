//! Parts of requests about files: attributes, replica policy, chunk maps, leases.

use crate::{ChunkId, Epoch, FileId, Grant};
use rkyv::{Archive, Deserialize, Serialize};

#[derive(Clone, Copy, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub enum FileKind {
    File,
    Directory,
    Symlink,
    Special(Special),
}

/// The cluster only stores names and attributes of these; the kernel of each host implements them.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub enum Special {
    Fifo,
    Socket,
    /// `device`: major and minor number as the kernel packs them into 32 bits.
    CharacterDevice {
        device: u32,
    },
    BlockDevice {
        device: u32,
    },
}

/// Attributes as `stat` shows them. Times are nanoseconds since 1970.
#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct FileAttr {
    pub file: FileId,
    pub kind: FileKind,
    /// With [`mode_bits`](super::mode_bits) for ACLs and the immutable flag.
    pub mode: u32,
    pub size_bytes: u64,
    /// The size of the existing chunks, less the holes that a writer has measured in them. 0 only without any data.
    pub allocated_bytes: u64,
    /// Time of creation, or as set explicitly. Reading does not change it.
    pub atime_ns: i64,
    pub mtime_ns: i64,
    pub ctime_ns: i64,
    /// Directories: number of subdirectories + 2; others: the number of names, 0 once unlinked and still open.
    pub links: u32,
    pub chunk_bytes: u32,
    pub replicas: ReplicaPolicy,
    pub uid: u32,
    pub gid: u32,
}

impl FileAttr {
    /// Placeholder attributes for a file of which nothing else is known.
    pub fn unknown(file: FileId, kind: FileKind) -> FileAttr {
        FileAttr {
            file,
            kind,
            mode: 0,
            size_bytes: 0,
            allocated_bytes: 0,
            atime_ns: 0,
            mtime_ns: 0,
            ctime_ns: 0,
            links: 1,
            chunk_bytes: crate::DEFAULT_CHUNK_BYTES,
            replicas: ReplicaPolicy { normal: 1, minimum: 1, tier: 0, domain: FailureDomain::Host },
            uid: 0,
            gid: 0,
        }
    }
}

impl Default for FileAttr {
    fn default() -> FileAttr {
        FileAttr::unknown(FileId(0), FileKind::File)
    }
}

#[derive(
    Clone, Copy, PartialEq, Eq, Debug, Archive, Serialize, Deserialize, serde::Serialize, serde::Deserialize,
)]
pub struct ReplicaPolicy {
    pub normal: u8,
    pub minimum: u8,
    pub tier: u8,
    pub domain: FailureDomain,
}

#[derive(
    Clone,
    Copy,
    PartialEq,
    Eq,
    Debug,
    PartialOrd,
    Ord,
    Archive,
    Serialize,
    Deserialize,
    serde::Serialize,
    serde::Deserialize,
    strum::Display,
    strum::EnumString,
)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub enum FailureDomain {
    Disk,
    Host,
    Rack,
    Row,
    Room,
}

/// Fields to change; `None` leaves a field as it is. A smaller `size_bytes` deletes the chunks behind it; the client
/// has already zeroed the rest of the last block.
#[derive(Clone, PartialEq, Eq, Debug, Default, Archive, Serialize, Deserialize)]
pub struct AttrChange {
    pub mode: Option<u32>,
    pub uid: Option<u32>,
    pub gid: Option<u32>,
    pub size_bytes: Option<u64>,
    /// Clears the set-uid and set-gid bits (unless `mode` sets them) and file capabilities. Not for directories.
    pub drops_privileges: bool,
    pub atime_ns: Option<i64>,
    pub mtime_ns: Option<i64>,
}

/// A bit of the mode in a [`DirEntry`]: the file has no extended attributes.
pub const NO_XATTRS: u32 = 1 << 31;

#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct DirEntry {
    pub name: String,
    pub attr: FileAttr,
}

/// Location of one chunk of a file.
#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct ChunkMap {
    /// Position of the chunk in the file, in chunks.
    pub index: u32,
    pub chunk: ChunkId,
    pub epoch: Epoch,
    pub grant: Grant,
    /// The file that owns the chunk.
    pub file: FileId,
    /// Clones use the chunk too: before writing, a client asks for a chunk of its own (Allocate).
    pub is_shared: bool,
}

impl ChunkMap {
    /// Whether the holder of the file's lease may write to the chunk, because no other file uses it.
    pub fn belongs_to(&self, file: FileId) -> bool {
        self.file == file && !self.is_shared
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub enum LeaseMode {
    Read,
    Write,
    /// Only for opening: a read lease, or none while another client writes to the file.
    Look,
}

impl LeaseMode {
    /// Whether a lease of this mode also permits everything that `other` permits.
    pub fn includes(self, other: LeaseMode) -> bool {
        self == other || self == LeaseMode::Write || other == LeaseMode::Look
    }
}
