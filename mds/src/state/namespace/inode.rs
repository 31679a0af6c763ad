//! The record of a file, a directory, a symbolic link or a special file.

use super::runs::Runs;
use crate::state::format::stored;
use crate::state::format::stored::As;
use rkyv::{Archive, Deserialize, Serialize};
use std::collections::BTreeMap;
use wire::attribute::Policy;
use wire::mds_api::{FULL, FileAttr, FileKind, LeaseMode, Special};
use wire::{BLOCK_BYTES, ClientId, FileId, LeaseId, ROOT};

/// The extended attribute in which Linux keeps a file's capabilities.
const CAPABILITIES: &str = "security.capability";
/// The extended attribute with the last [`PosixChange::SetFill`]: an [`Estimate`], or from before level 10 the fill as a
/// u32. Clones inherit it, and mounts don't show it.
pub(in crate::state) const FILL_XATTR: &str = "pstorage.fill";
const _: () = assert!(size_of::<Inode>() == 104);

#[derive(Clone, PartialEq, Debug, Archive, Serialize, Deserialize)]
pub(in crate::state) enum Body {
    File { size_bytes: u64, chunks: Runs },
    Directory { entries: u32, subdirectories: u32 },
    Symlink { target: Box<str> },
    Special(#[rkyv(with = As<stored::Special>)] Special),
}

/// Data that few files have.
#[derive(Clone, Default, PartialEq, Debug, Archive, Serialize, Deserialize)]
pub(in crate::state) struct Extras {
    pub xattrs: BTreeMap<String, Vec<u8>>,
    pub leases: Vec<LeaseRecord>,
    /// The lease that the last writer has reclaimed, or 0. If he never got the answer, he names that one again.
    pub reclaimed: LeaseId,
}

/// A lease and its holder.
#[derive(Clone, Copy, PartialEq, Debug, Archive, Serialize, Deserialize)]
pub struct LeaseRecord {
    pub id: LeaseId,
    pub client: ClientId,
    #[rkyv(with = As<stored::LeaseMode>)]
    pub mode: LeaseMode,
    /// Its holder has stopped writing until it opens the file again ([`crate::state::Op::Settle`]).
    pub settled: bool,
}

impl LeaseRecord {
    /// Whether this lease keeps another client from opening the file in this mode.
    pub fn excludes(&self, client: ClientId, mode: LeaseMode) -> bool {
        self.client != client && (mode == LeaseMode::Write || self.mode == LeaseMode::Write)
    }
}

#[derive(Clone, PartialEq, Debug, Archive, Serialize, Deserialize)]
pub(in crate::state) struct Inode {
    pub body: Body,
    pub mode: u32,
    pub uid: u32,
    pub gid: u32,
    #[rkyv(with = As<stored::Policy>)]
    pub policy: Policy,
    pub chunk_bytes: u32,
    pub atime_ns: i64,
    pub mtime_ns: i64,
    pub ctime_ns: i64,
    /// A directory that has a name of it; 0 once unlinked.
    pub parent: FileId,
    /// The newest write lease ever granted.
    pub last_writer: LeaseId,
    pub extras: Option<Box<Extras>>,
}

impl Inode {
    pub fn new(body: Body, policy: Policy, chunk_bytes: u32, parent: FileId) -> Inode {
        Inode {
            body,
            mode: 0o755,
            uid: 0,
            gid: 0,
            policy,
            chunk_bytes,
            atime_ns: 0,
            mtime_ns: 0,
            ctime_ns: 0,
            parent,
            last_writer: LeaseId(0),
            extras: None,
        }
    }

    /// False for a file that was unlinked while open, or whose name a client has yet to enter.
    pub fn is_named(&self, file: FileId) -> bool {
        file == ROOT || self.parent != FileId(0)
    }

    pub fn leases(&self) -> &[LeaseRecord] {
        self.extras.as_ref().map_or(&[], |extras| &extras.leases)
    }

    pub fn xattr(&self, name: &str) -> Option<&Vec<u8>> {
        self.extras.as_ref().and_then(|extras| extras.xattrs.get(name))
    }

    pub fn xattr_names(&self) -> impl Iterator<Item = &String> {
        self.extras.iter().flat_map(|extras| extras.xattrs.keys())
    }

    /// Size of all extended attributes, with their names.
    pub fn xattr_bytes(&self) -> usize {
        let xattrs = self.extras.iter().flat_map(|extras| &extras.xattrs);
        xattrs.map(|(name, value)| name.len() + value.len()).sum()
    }

    /// Bytes beyond the fixed size of the record.
    pub fn long_bytes(&self) -> usize {
        let body = match &self.body {
            Body::File { chunks, .. } => chunks.long_bytes(),
            Body::Symlink { target } => target.len(),
            Body::Directory { .. } | Body::Special(_) => 0,
        };
        body + self.xattr_bytes()
    }

    pub fn change_extras<T>(&mut self, change: impl FnOnce(&mut Extras) -> T) -> T {
        let mut extras = self.extras.take().unwrap_or_default();
        let result = change(&mut extras);
        self.extras = Some(extras).filter(|extras| **extras != Extras::default());
        result
    }

    /// An inode with the same contents and attributes, which nobody has opened yet.
    pub fn copy_in(&self, parent: FileId) -> Inode {
        let xattrs = self.extras.as_ref().map(|extras| extras.xattrs.clone()).unwrap_or_default();
        let extras = (!xattrs.is_empty()).then(|| Box::new(Extras { xattrs, ..Extras::default() }));
        Inode { parent, last_writer: LeaseId(0), extras, ..self.clone() }
    }

    /// Clients drop what they have cached, and no earlier writer can reclaim its lease.
    pub fn set_version(&mut self, version: LeaseId) {
        self.last_writer = version;
        self.change_extras(|extras| extras.reclaimed = LeaseId(0));
    }

    /// Its ctime grows whatever the clock says: clients tell from it whether they know all changes.
    pub fn changed(&mut self, now: i64) {
        self.ctime_ns = now.max(self.ctime_ns.saturating_add(1));
    }

    /// Removes special rights when somebody changes the file: its capabilities and, unless the mode stays, the set-uid
    /// bit, and the set-gid bit where it does not stand for mandatory locks.
    pub fn drop_privileges(&mut self, mode_stays: bool) {
        if self.xattr(CAPABILITIES).is_some() {
            self.change_extras(|extras| extras.xattrs.remove(CAPABILITIES));
        }
        if !mode_stays {
            let group = if self.mode & 0o010 != 0 { 0o2000 } else { 0 };
            self.mode &= !(0o4000 | group);
        }
    }

    pub fn kind(&self) -> FileKind {
        match self.body {
            Body::File { .. } => FileKind::File,
            Body::Directory { .. } => FileKind::Directory,
            Body::Symlink { .. } => FileKind::Symlink,
            Body::Special(special) => FileKind::Special(special),
        }
    }

    pub fn attr(&self, file: FileId) -> FileAttr {
        let (size_bytes, allocated_bytes) = match &self.body {
            Body::File { size_bytes, chunks } => (
                *size_bytes,
                (chunks.len() * u64::from(self.chunk_bytes))
                    .min(size_bytes.div_ceil(4096).saturating_mul(4096)),
            ),
            Body::Directory { entries, .. } => (u64::from(*entries), 0),
            Body::Symlink { target } => (target.len() as u64, 0),
            Body::Special(_) => (0, 0),
        };
        let links = match &self.body {
            Body::Directory { subdirectories, .. } => 2 + subdirectories,
            _ => u32::from(self.parent != FileId(0)),
        };
        FileAttr {
            file,
            kind: self.kind(),
            mode: self.mode,
            size_bytes,
            allocated_bytes,
            atime_ns: self.atime_ns,
            mtime_ns: self.mtime_ns,
            ctime_ns: self.ctime_ns,
            links,
            chunk_bytes: self.chunk_bytes,
            replicas: self.policy.replicas(),
            uid: self.uid,
            gid: self.gid,
        }
    }
}

/// What decides a file's charge.
#[derive(Clone, Copy, Default)]
pub struct Footprint {
    pub size_bytes: u64,
    /// The size of all its chunks.
    pub chunks_bytes: u64,
}

impl Footprint {
    pub(in crate::state) fn of(inode: &Inode) -> Footprint {
        let Body::File { size_bytes, chunks } = &inode.body else { return Footprint::default() };
        Footprint { size_bytes: *size_bytes, chunks_bytes: chunks.len() * u64::from(inode.chunk_bytes) }
    }

    /// As `du` shows it for a file whose chunks are not counted yet.
    pub fn bytes(self) -> u64 {
        self.size_bytes.min(self.chunks_bytes).next_multiple_of(BLOCK_BYTES as u64)
    }
}

/// The sums of the counts of a file's chunks, as [`wire::space::FileSpace`] describes them. It is stored in log entries.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct StoredSpace {
    pub used_bytes: u64,
    pub own_bytes: u64,
    pub snapshots_bytes: u64,
    /// How many of the file's chunks are in these sums.
    pub chunks: u64,
}

impl StoredSpace {
    /// A chunk that is not counted yet is taken for full. The result is never 0 for a file with a chunk, as in [`used_bytes`].
    pub(super) fn allocated_bytes(&self, attr: &FileAttr, chunks: u64) -> u64 {
        let uncounted = chunks.saturating_sub(self.chunks) * u64::from(attr.chunk_bytes);
        self.used_bytes.saturating_add(uncounted).max(BLOCK_BYTES as u64).min(attr.allocated_bytes)
    }
}

/// What a writer has told of its file. It stands in for the counts of new chunks, until the sums have them all.
#[derive(Clone, Copy)]
pub(super) struct Estimate {
    pub data_bytes: u64,
    /// How many the file had.
    pub chunks: u64,
}

impl Estimate {
    pub fn of(inode: &Inode) -> Option<Estimate> {
        let ([data_bytes, chunks], []) = inode.xattr(FILL_XATTR)?.as_chunks() else { return None };
        Some(Estimate { data_bytes: u64::from_le_bytes(*data_bytes), chunks: u64::from_le_bytes(*chunks) })
    }

    pub fn encode(self) -> Vec<u8> {
        [self.data_bytes, self.chunks].map(u64::to_le_bytes).concat()
    }

    /// Later chunks are taken for full. A writer can't hide what is counted already, because that is billed.
    pub fn allocated_bytes(self, attr: &FileAttr, chunks: u64, sums: StoredSpace) -> u64 {
        let later = chunks.saturating_sub(self.chunks) * u64::from(attr.chunk_bytes);
        let least = sums.used_bytes.max(BLOCK_BYTES as u64);
        self.data_bytes.saturating_add(later).max(least).min(sums.allocated_bytes(attr, chunks))
    }
}

/// The space that a file's data takes, by the fraction that a client below feature level 9 has measured. Never 0 if it has a chunk: GNU tar does not read a file without blocks, and a
/// client takes it for one without data.
pub(super) fn used_bytes(attr: &FileAttr, chunks: &Runs, fill: u32) -> u64 {
    let (block, chunk_bytes) = (BLOCK_BYTES as u64, u64::from(attr.chunk_bytes));
    let in_last = attr.size_bytes % chunk_bytes;
    let has_last = u32::try_from(attr.size_bytes / chunk_bytes).is_ok_and(|last| chunks.contains(last));
    let behind_end = if has_last { chunk_bytes - in_last.next_multiple_of(block) } else { 0 };
    let blocks = (chunks.len() * chunk_bytes - behind_end) / block;
    let used = (u128::from(blocks) * u128::from(fill)).div_ceil(FULL.into()) as u64;
    used.max(1).saturating_mul(block).min(attr.allocated_bytes)
}
