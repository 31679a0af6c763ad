//! The feature level that added each log entry and snapshot record, and each variant of the enums within them.
//!
//! The first byte of an entry is its level, so no row ever changes, and none depends on the levels of messages.
//!
//! A new variant goes into a row above [`FeatureLevel::RELEASED`]. The master proposes no entry above the cluster's level. A
//! record must be written only for state that an entry of its level has created.

use crate::state::chunks::{AncestryRows, CodedRows, Replicas, Stage};
use crate::state::cluster::{ServerId, SiteOp};
use crate::state::command::{Command, Internal, Op, SetAction, SetChange};
use crate::state::format::Block;
use crate::state::format::stored::Reply;
use crate::state::leases::Answer;
use crate::state::namespace::{Body, Runs};
use crate::state::ops::{
    ChunkStep, CodingOp, FenceOp, FragmentStep, FrozenOp, LockOp, MirrorOp, OwnerOp, RecoveryStep, RightsOp,
    SalvageOp, TenantOp, TrashOp,
};
use crate::state::snapshots::{FrozenRows, MergePhase, MergeRows};
use crate::state::usage::UsageRows;
use crate::state::{SpaceOp, config};
use wire::FeatureLevel;
use wire::mds_api::{
    FileKind, Holding, KeyStep, LeaseMode, LockKind, NameChange, OwnerAction, OwnerClaim, PosixChange,
    RightsChange, Severity, Special,
};

/// A value that is stored in log entries or snapshots.
pub(in crate::state) trait StoredLevel {
    /// The lowest feature level whose servers decode it.
    fn stored_level(&self) -> FeatureLevel;
}

impl<T: StoredLevel> StoredLevel for Box<T> {
    fn stored_level(&self) -> FeatureLevel {
        T::stored_level(self)
    }
}

impl<T: StoredLevel> StoredLevel for Option<T> {
    fn stored_level(&self) -> FeatureLevel {
        self.as_ref().map_or(FeatureLevel::L1, T::stored_level)
    }
}

impl<T: StoredLevel> StoredLevel for Vec<T> {
    fn stored_level(&self) -> FeatureLevel {
        self.iter().map(T::stored_level).max().unwrap_or(FeatureLevel::L1)
    }
}

impl StoredLevel for SetChange {
    fn stored_level(&self) -> FeatureLevel {
        self.action.stored_level()
    }
}

impl StoredLevel for OwnerOp {
    fn stored_level(&self) -> FeatureLevel {
        self.action.stored_level()
    }
}

/// The level of the entry `SetConfig` for a setting of a release, or for a name that none knows.
pub(in crate::state) fn level_of_setting(name: &str) -> FeatureLevel {
    match name {
        config::BACKUP_MAX_AGE_HOURS => FeatureLevel::L3,
        config::ENCODE_AFTER_S | config::ENCODE_MIN_SIZE_MB => FeatureLevel::L5,
        config::MAX_FORKS | config::MAX_PARTNERS | config::ARCHIVE_COPIES => FeatureLevel::L7,
        config::LEAD_RATE | config::COPY_SHARE_PERCENT | config::TRASH_YIELDS => FeatureLevel::L8,
        config::ENCODE_DAILY_WRITES_PERCENT
        | config::ENCODE_RESERVE_PERCENT
        | config::USAGE_KEEP_DAYS
        | config::AUDIT_SIZE_MB
        | config::METRICS_PORT => FeatureLevel::L9,
        _ => FeatureLevel::L1,
    }
}

/// Implements [`StoredLevel`] from rows such as `L4: Plain, Tuple(inner), Struct { field };`. A variant without a row does not
/// compile, and a field that a row names can raise the level.
macro_rules! stored_levels {
    ($($enum:ident {
        $($level:ident: $($variant:ident $(($inner:ident))? $({ $field:ident })?),+;)+
    })+) => {
        $(impl StoredLevel for $enum {
            fn stored_level(&self) -> FeatureLevel {
                match self {$($(
                    Self::$variant { $(0: $inner,)? $($field,)? .. } => FeatureLevel::$level
                        $(.max($inner.stored_level()))?
                        $(.max($field.stored_level()))?,
                )+)+}
            }
        })+

        #[cfg(test)]
        const VARIANT_LEVELS: &[FeatureLevel] = &[$($($({ _ = stringify!($variant); FeatureLevel::$level },)+)+)+];
    };
}

stored_levels! {
    // Log entries.
    Command { L1: Client { op }, Internal { op }; }
    Op {
        L1: OpenSession, CloseSession, SetAttr, Create { kind }, Unlink, Rename, SetXattr, RemoveXattr, Open { mode },
            Release, Extend, Allocate, NewCs, SetPolicy, AddMds, RemoveMds, Revoke, SetConfig, AddNode, SetPassword,
            ChangeKey(inner), TakeOut, LoadLicense, Clone, Settle, Delegate, Enter { changes }, Share { lock },
            SetPolicyBelow;
        L3: Rights(inner);
        L4: SetProperty, Frozen(inner), Locks(inner), Trash(inner), Posix(inner), Adopt, Mirror(inner);
        L7: Owner(inner), Tenant(inner), Admin(inner), Rewrap;
        L8: ReturnChunks, Attachment;
        L9: Account;
        L10: AllocateBeside;
    }
    Internal {
        L1: Noop, RegisterCs, DropCs, ChangeSets { changes }, Deleted, DeleteStrays, ExpireClients,
            Event { severity }, SetMds, DrainCs, BlocksGone, EndRevoked, Found, Renewed, Forked, JournalsAt,
            BelievedTimeout;
        L2: RaiseLevel, Stamped;
        L3: StartMaintenance, EndMaintenance, Recovery(inner);
        L5: Coding(inner);
        L7: Salvage(inner), StillLost, SetDrives, SetExports;
        L8: Fence(inner);
        L9: Space(inner), SetSeats, Sites(inner);
        L10: Ran;
    }
    SpaceOp { L9: Counts, Sums, Record, Close, Expire; }
    SiteOp { L9: Place, SetWitness, Prefer, Split, Rejoin; }
    FenceOp { L8: Begin, Complete, End; }
    SalvageOp { L7: Replace, Reclaim; }
    SetAction { L1: Drop, AddLearner, Joined, Remove, Damaged, Yield; L8: Lead; L10: AcceptDomains; }
    RightsOp { L3: OpenSession, NewCs, AddNode, Change(inner), Owners; }
    ServerId { L3: Cs, Mds; }
    RecoveryStep { L3: Servers, Bind, Resolve, Uncertain, Serve, Finish, BackedUp; L7: Mark, Adopt; }
    FrozenOp {
        L4: Create, Step, Rollback, Delete;
        L5: Begin;
        L7: BeginForTenant, BeginRollback;
        L10: Trash;
    }
    TenantOp { L7: Clone, Rename, SetProperty, ShareChunks; }
    LockOp { L4: Set { holding }, Drop; }
    MirrorOp { L4: Set, Stage, Discard; L7: Hold; L10: Keep, SetConflict; }
    TrashOp { L4: Restore, Purge, Expire; }
    CodingOp { L5: Chunk { step }, Sealed, Fragment { step }; L7: Lose; L9: Birth; }
    ChunkStep { L5: Seal, Share, Measured, Thaw, Thawed, Confirm; L9: Counted, Reseal, GiveUpRebase, Rebased;
        L10: Follow, ThawLine, GiveUpThaw; }
    FragmentStep { L5: Move, Rebuilt, Found; }

    // The types of messages within entries and records.
    FileKind { L1: File, Directory, Symlink, Special(inner); }
    Special { L1: Fifo, Socket, CharacterDevice, BlockDevice; }
    LeaseMode { L1: Read, Write, Look; }
    KeyStep { L1: Begin, Finish, Cancel; }
    NameChange { L1: Add, Remove; }
    Severity { L1: Info, Warn, Err; }
    RightsChange { L3: MakeToken, RevokeToken, SetNode, SetPassword; L10: IssueToken, FinishJoin; }
    Holding { L4: Locks, Delegation(inner); }
    LockKind { L4: Shared, Exclusive; }
    PosixChange { L4: Link, CreateUnnamed, RenameWhiteout, SetImmutable, SetFill, ShareChunks; }
    OwnerAction {
        L7: Get, Join, Take(inner), Confirm, Offer, Withdraw;
        L8: StandBy, StandByAsTarget, Arrive, Inherit, Unchanged;
    }
    OwnerClaim { L7: Successor, Owner, Restarted; }

    // Snapshot records.
    Block {
        L1: Head, Inodes, Names, Chunks, InSyncUntil, BelowMinimumSince, PendingDeletes, Gone, Sessions, Revoking,
            Events, End, Sharers, Forks, Journals, Locks, HadInSync;
        L2: Level;
        L3: Maintenance, Recoveries, ChangedFiles, Rights;
        L4: Properties, Frozen(inner), Holders, Trash, Families, FamiliesFrom, Links, Flags;
        L5: Coded(inner);
        L7: Owners, TenantSnapshots, Rollback(inner), Reclaiming, Abandoned, Drives, ToolAnswers;
        L8: Ancestry(inner), Fences, Attachments, Migrations, Suspensions, Successors;
        L9: Counts, Spaces, Usage(inner), Seats, Sites, Audit;
        L10: LackingDomains, DefaultReplicas, LogHash, TokenPurposes, RunningTime;
    }
    Body { L1: File { chunks }, Directory, Symlink, Special(inner); }
    Runs { L1: None, One, Many; }
    Replicas { L1: Few, Many; }
    Answer { L1: Wire(inner), Maps; }
    Reply {
        L1: Done, Failed, Session, Attr, Created, Opened, NewCs, Mds, Revoking, Admitted, Removed, Renamed, Delegated,
            Entered, SetBelow, Unused3, Unused7, Unused8, Unused9, Unused10, Unused11, Unused12, Unused14, Unused15,
            Unused17, Unused18, Unused19, Unused20, Unused23, Unused24;
        L7: Ownership;
    }
    FrozenRows { L4: Origins, Taken, Copies, Work; }
    MergeRows { L7: Cursor, Kept, Restored, Stack; }
    MergePhase { L7: Pairing, Removing, Adding; }
    UsageRows { L9: Head, Open, Parts, Bytes; }
    AncestryRows { L8: Descents, Writable, Retired; }
    CodedRows { L5: Bases, Links, Outgrown; L9: Rebases, Sources, DataExtents, Thaws, Births; L10: Disks, Successors; }
    Stage { L5: Sealing, Attaching, Coded, Thawing, Unconfirmed; }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn released_levels_gain_no_variant() {
        let added_at = |level| VARIANT_LEVELS.iter().filter(|of| of.0 == level).count();
        assert_eq!(
            (1..=FeatureLevel::RELEASED.0).map(added_at).collect::<Vec<_>>(),
            [131, 3, 26, 41, 23, 0, 44, 21, 34]
        );
    }
}
