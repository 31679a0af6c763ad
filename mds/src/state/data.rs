//! The data of the state. A copy of [`Data`] costs next to nothing, whatever its size: snapshots are written from a
//! copy while the state goes on (`snapshot`).
//!
//! Everything that is iterated has the same order on every server. What there may be millions of is packed: 32 bytes
//! for a chunk of up to three replicas, 104 for a file, 40 for a name of up to 23 bytes (`mds-state` of `perf` measures
//! the total).

use super::nodes::Membership;
use super::runs::Runs;
use super::stored::{self, As, Stored};
use super::table::Table;
use super::{CsRecord, MdsRecord};
use base::cow::{CowMap, CowSet};
use rkyv::{Archive, Deserialize, Serialize};
use smol_str::SmolStr;
use std::collections::BTreeMap;
use wire::data::MAX_REPLICAS;
use wire::license::SignedLicense;
use wire::mds_api::{Event, FileAttr, FileKind, LeaseMode, MdsReply, ReplicaPolicy, Special};
use wire::{ChunkId, ClientId, CsId, Epoch, FileId, LeaseId, MdsId, ROOT, Role, Sequence, ShardIndex};

/// Maps of imbl: B-trees whose copies share their nodes.
#[derive(Clone, Default)]
pub(super) struct Data {
    pub counters: Counters,
    pub inodes: Table<FileId, Inode>,
    /// The entries of directories.
    pub names: CowMap<(FileId, SmolStr), FileId>,
    pub chunks: Table<ChunkId, ChunkRecord>,
    /// For replicas that left the in-sync set and may return: the last epoch at which they were in sync.
    pub in_sync_until: CowMap<(ChunkId, CsId), Epoch>,
    /// For chunks that have lost replicas and have fewer in sync than their minimum: the epoch since which that is so
    /// and no replica has joined. Nothing was acknowledged at it or later (docs/internals/catch-up.md, "Nothing was missed").
    pub below_minimum_since: CowMap<ChunkId, Epoch>,
    /// For chunks that have lost replicas, until as many are in sync again or as their policy wants: how many were.
    pub had_in_sync: CowMap<ChunkId, u8>,
    pub pending_deletes: CowSet<(CsId, ChunkId)>,
    /// Chunks that other files than their own share, at the same index (clones.rs).
    pub sharers: super::sharers::Sharers,
    /// Forks of such chunks that are being made, by their future ids.
    pub forks: CowMap<ChunkId, Fork>,
    pub families: super::families::Families,
    /// Blocks that were missing on all replicas when they were to be copied: chunk and first block, number of blocks.
    /// They may have been written since.
    pub gone: CowMap<(ChunkId, u32), u32>,
    pub sessions: CowMap<ClientId, Session>,
    pub tool_answers: super::tool_answers::ToolAnswers,
    /// Revoked leases that their holders may still take for valid: they exclude others like valid ones.
    pub revoking: CowMap<LeaseId, FileId>,
    /// Files that programs have locked (flock), by the lease of their host: `Write` stands for exclusive locks.
    pub locks: CowMap<LeaseId, LeaseMode>,
    /// The sessions that have locked ranges of a file, or keep it open without a lease.
    pub holders: CowMap<FileId, Vec<super::locks::Holder>>,
    /// Derived from `holders`.
    pub held_files: CowSet<(ClientId, FileId)>,
    /// The files that have a writer generation.
    pub owners: CowMap<FileId, super::owners::OwnerRecord>,
    pub trash: super::trash::Trash,
    /// Deleted files that still have chunks (reclaim.rs).
    pub reclaiming: CowSet<FileId>,
    pub events: CowMap<u64, Event>,
    /// Journal positions of chunk servers: batches on stable storage, as last recorded.
    pub journals: CowMap<(CsId, ShardIndex), u64>,
    /// For files with several names: how many of them each directory has (links.rs).
    pub links: CowMap<(FileId, FileId), u32>,
    /// Flags of `chattr` (immutable.rs).
    pub flags: CowMap<FileId, u8>,
    pub small: Small,
    pub level: super::level::Level,
    pub maintenance: Vec<super::Maintenance>,
    pub recoveries: super::recovery::Recoveries,
    /// Files that an open recovery lists, with bits of [`wire::recovery::change`].
    pub changed_files: CowMap<FileId, u8>,
    pub marks: super::marks::Marks,
    pub abandoned: CowMap<ChunkId, super::AbandonedChunk>,
    pub drives: super::drives::Drives,
    pub rights: super::rights::RightsTable,
    pub properties: CowMap<(FileId, SmolStr), SmolStr>,
    pub frozen: super::frozen::Frozen,
    pub coded: super::coding::Coded,
}

#[derive(Clone, PartialEq, Debug, Archive, Serialize, Deserialize)]
pub(super) struct Counters {
    pub applied: u64,
    pub next_file: u64,
    pub next_chunk: u64,
    pub next_client: u64,
    pub next_lease: u64,
    pub next_cs: u32,
    pub next_mds: u64,
    pub next_event: u64,
}

impl Default for Counters {
    fn default() -> Counters {
        Counters {
            applied: 0,
            next_file: ROOT.0 + 1,
            next_chunk: 1,
            next_client: 1,
            next_lease: 1,
            next_cs: 1,
            next_mds: 1,
            next_event: 1,
        }
    }
}

/// Data with at most some thousands of entries.
#[derive(Clone, Default, PartialEq, Debug, Archive, Serialize, Deserialize)]
pub(super) struct Small {
    /// The newest revoked leases, oldest first.
    pub revoked: Vec<(LeaseId, ClientId)>,
    pub cs: BTreeMap<CsId, CsRecord>,
    pub mds: BTreeMap<MdsId, MdsRecord>,
    pub config: BTreeMap<String, String>,
    /// The longest `mds.lease.timeout` that clients may still go by; the present one if that is longer.
    pub believed_timeout_ms: u64,
    /// Only in clusters with a password.
    pub membership: Option<Membership>,
    #[rkyv(with = As<Option<stored::SignedLicense>>)]
    pub license: Option<SignedLicense>,
}

#[derive(Clone, PartialEq, Debug, Archive, Serialize, Deserialize)]
pub(super) struct Inode {
    pub body: Body,
    pub mode: u32,
    pub uid: u32,
    pub gid: u32,
    #[rkyv(with = As<stored::ReplicaPolicy>)]
    pub policy: ReplicaPolicy,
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

#[derive(Clone, PartialEq, Debug, Archive, Serialize, Deserialize)]
pub(super) enum Body {
    File { size_bytes: u64, chunks: Runs },
    Directory { entries: u32, subdirectories: u32 },
    Symlink { target: Box<str> },
    Special(#[rkyv(with = As<stored::Special>)] Special),
}

/// Data that few files have.
#[derive(Clone, Default, PartialEq, Debug, Archive, Serialize, Deserialize)]
pub(super) struct Extras {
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
    /// Its holder has stopped writing until it opens the file again ([`super::Op::Settle`]).
    pub settled: bool,
}

#[derive(Clone, PartialEq, Debug, Archive, Serialize, Deserialize)]
pub(super) struct ChunkRecord {
    pub file: FileId,
    pub index: u32,
    pub epoch: Epoch,
    pub replicas: Replicas,
}

/// A chunk that is being made for one file from a chunk that it shares.
#[derive(Clone, PartialEq, Debug, Archive, Serialize, Deserialize)]
pub(super) struct Fork {
    pub file: FileId,
    pub index: u32,
    pub from: ChunkId,
    /// Servers asked to make their parts, and those that have: with everything up to this sequence.
    pub asked: Vec<CsId>,
    pub done: Vec<(CsId, Sequence)>,
}

/// Replicas of a chunk: in-sync ones first, then learners, then stale ones. Packed: the role in the upper two bits, the
/// CS in the others. After a recovery, the role [`UNCONFIRMED`] is that of a replica that was in sync in the copy.
#[derive(Clone, PartialEq, Debug, Archive, Serialize, Deserialize)]
pub(super) enum Replicas {
    Few { count: u8, packed: [u32; FEW] },
    Many { count: u8, packed: Box<[u32; MAX_REPLICAS]> },
}

/// The extended attribute in which Linux keeps a file's capabilities.
const CAPABILITIES: &str = "security.capability";
const FEW: usize = 3;
const CS_BITS: u32 = 30;
/// Counts as stale.
const UNCONFIRMED: u32 = 3;
/// All ids of chunk servers are below this.
pub(super) const MOST_CS: u32 = 1 << CS_BITS;

const _: () = assert!(size_of::<ChunkRecord>() == 32 && size_of::<Inode>() == 104);

impl Replicas {
    pub fn new(replicas: &[(CsId, Role)]) -> Replicas {
        let packed = replicas.iter().map(|(cs, role)| {
            assert!(cs.0 < MOST_CS, "CS#{cs} has too large a number");
            (*role as u32) << CS_BITS | cs.0
        });
        let count = replicas.len() as u8;
        if replicas.len() > FEW {
            assert!(replicas.len() <= MAX_REPLICAS, "{count} replicas");
            let mut many = Box::new([0; MAX_REPLICAS]);
            many.iter_mut().zip(packed).for_each(|(to, from)| *to = from);
            return Replicas::Many { count, packed: many };
        }
        let mut few = [0; FEW];
        few.iter_mut().zip(packed).for_each(|(to, from)| *to = from);
        Replicas::Few { count, packed: few }
    }

    pub fn iter(&self) -> impl Iterator<Item = (CsId, Role)> + '_ {
        self.unpack(Role::Stale)
    }

    /// The replicas of a waiting chunk, with the roles that they had in the copy.
    pub fn as_copied(&self) -> impl Iterator<Item = (CsId, Role)> + '_ {
        self.unpack(Role::InSync)
    }

    fn unpack(&self, unconfirmed: Role) -> impl Iterator<Item = (CsId, Role)> + '_ {
        let (packed, count) = match self {
            Replicas::Few { count, packed } => (&packed[..], *count),
            Replicas::Many { count, packed } => (&packed[..], *count),
        };
        packed.iter().take(usize::from(count)).map(move |one| {
            let role = match one >> CS_BITS {
                0 => Role::InSync,
                1 => Role::Learner,
                UNCONFIRMED => unconfirmed,
                _ => Role::Stale,
            };
            (CsId(one & (MOST_CS - 1)), role)
        })
    }

    /// The same replicas, of which none is known to be in sync any more.
    pub fn unconfirmed(&self) -> Replicas {
        let mut replicas = self.clone();
        let packed = match &mut replicas {
            Replicas::Few { count, packed } => packed.iter_mut().take(usize::from(*count)),
            Replicas::Many { count, packed } => packed.iter_mut().take(usize::from(*count)),
        };
        packed.filter(|one| **one >> CS_BITS == 0).for_each(|one| *one |= UNCONFIRMED << CS_BITS);
        replicas
    }

    /// Whether none is in sync, which is so only after a recovery.
    pub fn is_waiting(&self) -> bool {
        self.iter().next().is_none_or(|(_, role)| role != Role::InSync)
    }
}

#[derive(Clone)]
pub(super) struct Session {
    pub host: String,
    pub mount_point: String,
    pub nonce: u64,
    /// Files this client has leases on.
    pub files: CowSet<FileId>,
    /// Answers to its last mutations, by request.
    pub answers: CowMap<u64, Answer>,
}

/// A remembered answer.
#[derive(Clone, Archive, Serialize, Deserialize)]
pub(super) enum Answer {
    Wire(stored::Reply),
    /// Maps of chunks. A repeated request gets those that the file has by then.
    Maps,
}

impl Answer {
    pub fn of(reply: &MdsReply) -> Answer {
        Answer::Wire(stored::Reply::store(reply))
    }
}

impl LeaseRecord {
    /// Whether this lease keeps another client from opening the file in this mode.
    pub fn excludes(&self, client: ClientId, mode: LeaseMode) -> bool {
        self.client != client && (mode == LeaseMode::Write || self.mode == LeaseMode::Write)
    }
}

impl Inode {
    pub fn new(body: Body, policy: ReplicaPolicy, chunk_bytes: u32, parent: FileId) -> Inode {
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
            replicas: self.policy,
            uid: self.uid,
            gid: self.gid,
        }
    }
}
