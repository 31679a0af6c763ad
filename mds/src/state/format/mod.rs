//! The whole state as blocks, for snapshots. They are made from a copy while the state goes on, a few thousand rows at
//! a time, and read block by block.

mod reader;
mod sections;
pub(super) mod stored;
mod writer;

#[cfg(test)]
pub(super) use reader::load_block;
pub(super) use reader::state_from_head;
pub use reader::{ReadError, StateReader};
pub(super) use sections::{FEW_ROWS, Layout, Order, ROWS, Sections, of_map, of_set, of_table, once};
pub use writer::StateWriter;

use crate::state::chunks::{AbandonedChunk, AncestryRows, ChunkRecord, CodedRows, Fork, Member};
use crate::state::cluster::{CsRecord, LevelRow, Maintenance, MdsRecord, Membership, RightsTable};
use crate::state::format::stored::As;
use crate::state::leases::{Answer, Holder, Migration, OwnerRecord, SessionRow, Suspension};
use crate::state::namespace::{Inode, Trashed};
use crate::state::recovery::RecoveriesRow;
use crate::state::snapshots::{FrozenRows, MergeRows};
use rkyv::{Archive, Deserialize, Serialize};
use smol_str::SmolStr;
use std::collections::BTreeMap;
use wire::license::SignedLicense;
use wire::{ChunkId, ClientId, CsId, Epoch, FileId, LeaseId, MdsId, ROOT, ShardIndex};

#[derive(Archive, Serialize, Deserialize)]
pub(in crate::state) enum Block {
    /// Always first.
    Head(Box<(Counters, Small)>),
    Inodes(Vec<(FileId, Inode)>),
    Names(Vec<(FileId, SmolStr, FileId)>),
    Chunks(Vec<(ChunkId, ChunkRecord)>),
    InSyncUntil(Vec<(ChunkId, CsId, Epoch)>),
    BelowMinimumSince(Vec<(ChunkId, Epoch)>),
    PendingDeletes(Vec<(CsId, ChunkId)>),
    Gone(Vec<(ChunkId, u32, u32)>),
    Sessions(Vec<SessionRow>),
    Revoking(Vec<(LeaseId, FileId)>),
    Events(Vec<stored::Event>),
    /// Always last.
    End {
        inodes: u64,
        chunks: u64,
    },
    Sharers(Vec<(ChunkId, FileId)>),
    Forks(Vec<(ChunkId, Fork)>),
    Journals(Vec<(CsId, ShardIndex, u64)>),
    Locks(Vec<(LeaseId, stored::LeaseMode)>),
    HadInSync(Vec<(ChunkId, u8)>),

    // Level 2.
    Level(Box<LevelRow>),

    // Level 3.
    Maintenance(Vec<Maintenance>),
    Recoveries(Box<RecoveriesRow>),
    ChangedFiles(Vec<(FileId, u8)>),
    Rights(Box<RightsTable>),

    // Level 4.
    Properties(Vec<(FileId, SmolStr, SmolStr)>),
    Frozen(Box<FrozenRows>),
    Holders(Vec<(FileId, Vec<Holder>)>),
    Trash(Vec<(FileId, Trashed)>),
    Families(Vec<(ChunkId, Member)>),
    FamiliesFrom(ChunkId),
    Links(Vec<(FileId, FileId, u32)>),
    Flags(Vec<(FileId, u8)>),

    // Level 5.
    Coded(Box<CodedRows>),

    // Level 7.
    Owners(Vec<(FileId, OwnerRecord)>),
    TenantSnapshots(Vec<FileId>),
    Rollback(Box<MergeRows>),
    Reclaiming(Vec<FileId>),
    Abandoned(Vec<(ChunkId, AbandonedChunk)>),
    Drives(Vec<(CsId, wire::drive::ServerDrives)>),
    /// The index of a log entry, the number of its request, and the answer.
    ToolAnswers(Vec<(u64, u64, Answer)>),
    // Level 8.
    Ancestry(Box<AncestryRows>),
    Fences(Vec<(String, crate::state::Fence)>),
    Attachments(Vec<(FileId, Vec<wire::mds_api::AttachmentRecord>)>),
    Migrations(Vec<(FileId, Migration)>),
    Suspensions(Vec<(FileId, Suspension)>),
    Successors(Vec<(FileId, FileId)>),
    // Level 9.
    Counts(Vec<(ChunkId, super::StoredCount)>),
    Spaces(Vec<(FileId, super::StoredSpace)>),
    Usage(Box<super::usage::UsageRows>),
    Seats(Vec<(CsId, super::RingPosition)>),
    Sites(Box<super::cluster::SiteRows>),
    Audit(Vec<super::audit::Record>),
    // Level 10.
    LackingDomains(Vec<ChunkId>),
    DefaultReplicas(u8),
    LogHash(Box<super::LogHash>),
    TokenPurposes(Vec<(wire::token::TokenId, stored::TokenPurpose)>),
    RunningTime(Box<super::RunningTime>),
}

#[derive(Clone, PartialEq, Debug, Archive, Serialize, Deserialize)]
pub(in crate::state) struct Counters {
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
            next_file: ROOT.0,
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
pub(in crate::state) struct Small {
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
