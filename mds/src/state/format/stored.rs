//! The types in which log entries and snapshots hold what the state has in types of `wire`.
//!
//! The definitions here are the disk format: a change of a message does not change them. Where it adds a field or a
//! variant, the conversion stops compiling, and the author has to decide how the log holds it. A field of a command or
//! of a record names its stored type with `#[rkyv(with = As<…>)]`. Identifiers are plain numbers and need none.

use rkyv::rancor::Fallible;
use rkyv::with::{ArchiveWith, DeserializeWith, SerializeWith};
use rkyv::{Archive, Deserialize, Place, Serialize};
use std::marker::PhantomData;
use std::net::SocketAddr;
use wire::mds_api::{self as api, Generation, MdsReply};
use wire::rights::Roles;
use wire::token::{TokenDigest, TokenId};
use wire::{ChunkId, ClientId, CsId, Epoch, FileId, LeaseId, MdsId, NodeId, auth, license};

/// The stored form of `Live`.
pub trait Stored: Sized {
    type Live;
    fn store(live: &Self::Live) -> Self;
    fn load(self) -> Self::Live;
}

/// Makes rkyv encode a field as `S`.
pub struct As<S>(PhantomData<S>);

impl<L, S: Stored<Live = L> + Archive> ArchiveWith<L> for As<S> {
    type Archived = S::Archived;
    type Resolver = (S, S::Resolver);

    fn resolve_with(_: &L, (stored, resolver): Self::Resolver, out: Place<S::Archived>) {
        stored.resolve(resolver, out);
    }
}

impl<L, S: Stored<Live = L> + Serialize<W>, W: Fallible + ?Sized> SerializeWith<L, W> for As<S> {
    fn serialize_with(live: &L, writer: &mut W) -> Result<Self::Resolver, W::Error> {
        let stored = S::store(live);
        let resolver = stored.serialize(writer)?;
        Ok((stored, resolver))
    }
}

impl<L, S, R> DeserializeWith<S::Archived, L, R> for As<S>
where
    S: Stored<Live = L> + Archive,
    S::Archived: Deserialize<S, R>,
    R: Fallible + ?Sized,
{
    fn deserialize_with(archived: &S::Archived, reader: &mut R) -> Result<L, R::Error> {
        archived.deserialize(reader).map(S::load)
    }
}

impl<S: Stored> Stored for Option<S> {
    type Live = Option<S::Live>;
    fn store(live: &Self::Live) -> Self {
        live.as_ref().map(S::store)
    }
    fn load(self) -> Self::Live {
        self.map(S::load)
    }
}

impl<S: Stored> Stored for Vec<S> {
    type Live = Vec<S::Live>;
    fn store(live: &Self::Live) -> Self {
        live.iter().map(S::store).collect()
    }
    fn load(self) -> Self::Live {
        self.into_iter().map(S::load).collect()
    }
}

impl<S: Stored> Stored for Box<S> {
    type Live = Box<S::Live>;
    fn store(live: &Self::Live) -> Self {
        Box::new(S::store(live))
    }
    fn load(self) -> Self::Live {
        Box::new((*self).load())
    }
}

/// Types that are stored as they are.
macro_rules! plain {
    ($($type:ty),+) => {$(
        impl Stored for $type {
            type Live = $type;
            fn store(live: &$type) -> $type {
                Clone::clone(live)
            }
            fn load(self) -> $type {
                self
            }
        }
    )+};
}

plain!(bool, u8, u32, u64, i64, [u8; 16], [u8; 32], [u8; 64], String, SocketAddr);
plain!(ChunkId, ClientId, CsId, Epoch, FileId, LeaseId, MdsId, NodeId, Roles, TokenId, TokenDigest);
plain!(Generation);

/// Defines stored types, each with the live type that has fields or variants of the same names.
macro_rules! stored {
    () => {};
    (struct $name:ident = $live:ty { $($field:ident: $type:ty),+ $(,)? } $($rest:tt)*) => {
        #[derive(Clone, PartialEq, Archive, Serialize, Deserialize)]
        pub struct $name { $($field: $type),+ }

        impl Stored for $name {
            type Live = $live;
            fn store(live: &$live) -> $name {
                type Live = $live;
                let Live { $($field),+ } = live;
                $name { $($field: Stored::store($field)),+ }
            }
            fn load(self) -> $live {
                type Live = $live;
                Live { $($field: self.$field.load()),+ }
            }
        }
        stored!($($rest)*);
    };
    (enum $name:ident = $live:ty {
        $($variant:ident $(($only:ident: $of:ty))? $({ $($field:ident: $type:ty),+ })?),+ $(,)?
    } $($rest:tt)*) => {
        #[derive(Clone, PartialEq, Archive, Serialize, Deserialize)]
        pub enum $name { $($variant $(($of))? $({ $($field: $type),+ })?),+ }

        impl Stored for $name {
            type Live = $live;
            fn store(live: &$live) -> $name {
                type Live = $live;
                match live {$(
                    Live::$variant $(($only))? $({ $($field),+ })? =>
                        $name::$variant $((Stored::store($only)))? $({ $($field: Stored::store($field)),+ })?
                ),+}
            }
            fn load(self) -> $live {
                type Live = $live;
                match self {$(
                    $name::$variant $(($only))? $({ $($field),+ })? =>
                        Live::$variant $(($only.load()))? $({ $($field: $field.load()),+ })?
                ),+}
            }
        }
        stored!($($rest)*);
    };
}

stored! {
    enum FileKind = api::FileKind { File, Directory, Symlink, Special(special: Special) }
    enum Special = api::Special { Fifo, Socket, CharacterDevice { device: u32 }, BlockDevice { device: u32 } }
    enum FailureDomain = api::FailureDomain { Disk, Host, Rack, Row, Room }
    enum LeaseMode = api::LeaseMode { Read, Write, Look }
    enum Severity = api::Severity { Info, Warn, Err }
    enum Role = wire::Role { InSync, Learner, Stale }
    enum NameChange = api::NameChange { Add(name: Box<NewName>), Remove { name: String } }
    enum KeyStep = api::KeyStep { Begin(authority: Box<Authority>), Finish { force: bool }, Cancel }

    struct ReplicaPolicy = api::ReplicaPolicy { normal: u8, minimum: u8, tier: u8, domain: FailureDomain }
    struct AttrChange = api::AttrChange {
        mode: Option<u32>, uid: Option<u32>, gid: Option<u32>, size_bytes: Option<u64>, drops_privileges: bool,
        atime_ns: Option<i64>, mtime_ns: Option<i64>,
    }
    struct ReleasedLease = api::ReleasedLease {
        file: FileId, lease: LeaseId, size_bytes: Option<u64>, mtime_ns: Option<i64>,
    }
    struct NewName = api::NewName {
        name: String, mode: u32, uid: u32, gid: u32, atime_ns: i64, ctime_ns: i64, lease: ReleasedLease, closed: bool,
    }
    struct Event = api::Event { number: u64, time_ms: u64, system: String, severity: Severity, message: String }

    struct NewNode = api::NewNode { name: String, public_key: [u8; 32] }
    struct PasswordSalt = auth::PasswordSalt { salt: [u8; 16], memory_kib: u32, passes: u32, lanes: u32 }
    struct Voucher = auth::Voucher { authority: [u8; 32], signature: [u8; 64] }
    struct Certificate = auth::Certificate {
        node: NodeId, name: String, public_key: [u8; 32], generation: u32, vouchers: Vec<Voucher>,
    }
    struct Foundation = auth::Foundation {
        cluster: String, authority: Authority, password: PasswordDigest, founder: Certificate,
    }
    struct License = license::License {
        key_number: String, product: String, owner: String, cluster: String, capacity_bytes: u64,
        grace_capacity_bytes: u64, issued_s: u64, expires_s: u64, grace_s: u64,
    }
    struct Rights = wire::rights::Rights { roles: Roles, root: FileId, read_only: bool }
    enum RightsChange = api::RightsChange {
        MakeToken { id: TokenId, digest: TokenDigest, rights: Rights, lifetime_s: u64, max_nodes: u32 },
        RevokeToken { id: TokenId },
        SetNode { node: NodeId, rights: Rights, cs: Vec<CsId>, mds: Vec<MdsId> },
        SetPassword { rights: Rights },
        IssueToken { id: TokenId, digest: TokenDigest, rights: Rights, lifetime_s: u32, purpose: TokenPurpose },
        FinishJoin { node: NodeId },
    }
    enum TokenPurpose = api::TokenPurpose { Api, Hosts { uses: u32 }, Init { uses: u32 } }
    enum LockKind = api::LockKind { Shared, Exclusive }
    struct RangeLock = api::RangeLock { first: u64, last: u64, kind: LockKind, owner: u64, handle: u64, pid: u32 }
    enum Holding = api::Holding { Locks(locks: Vec<RangeLock>), Delegation(kind: LockKind) }

    enum PosixChange = api::PosixChange {
        Link { file: FileId, parent: FileId, name: String },
        CreateUnnamed { parent: FileId, mode: u32, uid: u32, gid: u32 },
        RenameWhiteout {
            from_parent: FileId, from_name: String, to_parent: FileId, to_name: String, no_replace: bool, uid: u32, gid: u32
        },
        SetImmutable { file: FileId, is_immutable: bool },
        SetFill { file: FileId, lease: LeaseId, fill: u32 },
        ShareChunks { from: FileId, to: FileId, lease: LeaseId, size_bytes: u64, offset: u64, end: u64 },
    }

    // Parts of remembered replies.
    struct FileAttr = api::FileAttr {
        file: FileId, kind: FileKind, mode: u32, size_bytes: u64, allocated_bytes: u64, atime_ns: i64, mtime_ns: i64,
        ctime_ns: i64, links: u32, chunk_bytes: u32, replicas: ReplicaPolicy, uid: u32, gid: u32,
    }
    struct ChangedDirectory = api::ChangedDirectory { attr: FileAttr, ctime_was_ns: i64 }
    struct Replica = wire::Replica { cs: CsId, addr: SocketAddr, role: Role }
    struct Grant = wire::Grant { replicas: Vec<Replica>, min_replicas: u8 }
    struct ChunkMap = api::ChunkMap {
        index: u32, chunk: ChunkId, epoch: Epoch, grant: Grant, file: FileId, is_shared: bool,
    }
    struct Delegated = api::Delegated {
        directory: FileAttr, lease: LeaseId, first_file: FileId, first_lease: LeaseId, files: u32,
        chunks: Vec<ChunkMap>,
    }
    struct RefusedName = api::RefusedName { name: String, status: Status }

    enum OwnerClaim = api::OwnerClaim {
        Successor(generation: Generation), Owner(generation: Generation), Restarted(generation: Generation),
    }
    enum OwnerAction = api::OwnerAction {
        Get, Join, Take(claim: OwnerClaim), Confirm { advance: bool }, Offer, Withdraw, StandBy(claim: OwnerClaim),
        StandByAsTarget(generation: Generation), Arrive, Inherit(generation: Generation), Unchanged(lease: LeaseId),
    }
    struct Ownership = api::Ownership { first: Generation, current: Generation, written_by: LeaseId }
}

/// The policy of an inode. From level 9 on, the upper four bits of its tier hold `per-domain`.
#[derive(Clone, PartialEq, Archive, Serialize, Deserialize)]
pub struct Policy(ReplicaPolicy);

impl Stored for Policy {
    type Live = wire::attribute::Policy;
    fn store(live: &Self::Live) -> Policy {
        assert!(live.tier < 16 && live.per_domain < 16, "{live:?}");
        Policy(ReplicaPolicy { tier: live.per_domain << 4 | live.tier, ..Stored::store(&live.replicas()) })
    }
    fn load(self) -> Self::Live {
        let both = self.0.tier;
        wire::attribute::Policy { tier: both & 15, per_domain: both >> 4, ..self.0.load().into() }
    }
}

#[derive(Clone, PartialEq, Archive, Serialize, Deserialize)]
pub struct Authority([u8; 32]);

impl Stored for Authority {
    type Live = auth::Authority;
    fn store(live: &auth::Authority) -> Authority {
        Authority(live.secret())
    }
    fn load(self) -> auth::Authority {
        auth::Authority::new(self.0)
    }
}

#[derive(Clone, PartialEq, Archive, Serialize, Deserialize)]
pub struct PasswordDigest {
    salt: PasswordSalt,
    digest: [u8; 32],
}

impl Stored for PasswordDigest {
    type Live = auth::PasswordDigest;
    fn store(live: &auth::PasswordDigest) -> PasswordDigest {
        PasswordDigest { salt: Stored::store(&live.salt), digest: live.secret() }
    }
    fn load(self) -> auth::PasswordDigest {
        auth::PasswordDigest::from_parts(self.salt.load(), self.digest)
    }
}

#[derive(Clone, PartialEq, Archive, Serialize, Deserialize)]
pub struct SignedLicense {
    license: License,
    maker: [u8; 32],
    text: String,
}

impl Stored for SignedLicense {
    type Live = license::SignedLicense;
    fn store(live: &license::SignedLicense) -> SignedLicense {
        SignedLicense { license: Stored::store(&live.license), maker: live.maker, text: live.text().into() }
    }
    fn load(self) -> license::SignedLicense {
        license::SignedLicense::from_parts(self.license.load(), self.maker, self.text)
    }
}

/// The number of a [`wire::Status`], which never changes.
#[derive(Clone, PartialEq, Archive, Serialize, Deserialize)]
pub struct Status(u8);

impl Stored for Status {
    type Live = wire::Status;
    fn store(live: &wire::Status) -> Status {
        Status(u8::try_from(*live as u16).expect("statuses are below 256"))
    }
    /// A status is stored only with a refusal, so one that this program does not know is a refusal too.
    fn load(self) -> wire::Status {
        wire::Status::from_repr(self.0.into()).unwrap_or(wire::Status::NotSupported)
    }
}

/// A reply that a session remembers. Release 0.1 stored whole messages, so the variants have the positions that they
/// have there, and those of replies that no command gives are unused.
#[derive(Clone, PartialEq, Archive, Serialize, Deserialize)]
#[rustfmt::skip]
pub enum Reply {
    Done,
    Failed { status: Status, detail: String, master: Option<SocketAddr> },
    Session { client: ClientId, lease_timeout_ms: u32, taken_out: Vec<NodeId> },
    /// As long as the longest message was: every variant takes the room of the longest.
    Unused3([u8; REPLY_BYTES - 1]),
    Attr(FileAttr),
    Created { attr: FileAttr, lease: Option<LeaseId>, first: Option<Box<ChunkMap>>, directory: Option<Box<ChangedDirectory>> },
    Opened { attr: FileAttr, lease: LeaseId, written_by: LeaseId, first: Option<Box<ChunkMap>> },
    Unused7, Unused8, Unused9, Unused10, Unused11, Unused12,
    NewCs { cs: CsId },
    Unused14, Unused15,
    Mds { id: MdsId },
    Unused17, Unused18, Unused19, Unused20,
    Revoking { leases: Vec<LeaseId> },
    Admitted(Box<Certificate>),
    Unused23, Unused24,
    Removed(Box<ChangedDirectory>),
    Renamed { from: Box<ChangedDirectory>, to: Option<Box<ChangedDirectory>> },
    Delegated(Box<Delegated>),
    Entered { directory: Box<ChangedDirectory>, refused: Vec<RefusedName> },
    SetBelow { changed: u64, directories: Vec<FileId>, after: String },
    Ownership(Ownership),
}

const REPLY_BYTES: usize = 121;
const _: () = assert!(size_of::<ArchivedReply>() == REPLY_BYTES);

macro_rules! remembered {
    ($($variant:ident $(($only:ident))? $({ $($field:ident),+ })?),+ $(,)?) => {
        impl Stored for Reply {
            type Live = MdsReply;
            fn store(live: &MdsReply) -> Reply {
                match live {
                    $(MdsReply::$variant $(($only))? $({ $($field),+ })? =>
                        Reply::$variant $((Stored::store($only)))? $({ $($field: Stored::store($field)),+ })?,)+
                    other => panic!("a command has answered {other:?}: add it to stored::Reply, at the end"),
                }
            }
            fn load(self) -> MdsReply {
                match self {
                    $(Reply::$variant $(($only))? $({ $($field),+ })? =>
                        MdsReply::$variant $(($only.load()))? $({ $($field: $field.load()),+ })?,)+
                    _ => {
                        let detail = "the first answer to this request can't be read".into();
                        MdsReply::Failed { status: wire::Status::IoError, detail, master: None }
                    }
                }
            }
        }
    };
}

remembered! {
    Done, Failed { status, detail, master }, Session { client, lease_timeout_ms, taken_out }, Attr(attr),
    Created { attr, lease, first, directory }, Opened { attr, lease, written_by, first }, NewCs { cs }, Mds { id },
    Revoking { leases }, Admitted(certificate), Removed(directory), Renamed { from, to }, Delegated(delegated),
    Entered { directory, refused }, SetBelow { changed, directories, after }, Ownership(ownership),
}
