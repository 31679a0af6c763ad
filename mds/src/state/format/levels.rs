//! The feature level that added each log entry and snapshot record, and each variant of the enums within them.
//!
//! A new variant goes into a row above [`FeatureLevel::RELEASED`]. The master proposes no entry above the cluster's level. A
//! record must be written only for state that an entry of its level has created.

use super::Block;
use crate::state::SpaceOp;
use crate::state::chunks::{AncestryRows, CodedRows, Replicas, Stage};
use crate::state::cluster::{ServerId, SiteOp};
use crate::state::command::{Command, Internal, Op, SetAction, SetChange};
use crate::state::format::stored::Reply;
use crate::state::leases::Answer;
use crate::state::namespace::{Body, Runs};
use crate::state::ops::{
    ChunkStep, CodingOp, FenceOp, FragmentStep, FrozenOp, LockOp, MirrorOp, OwnerOp, RecoveryStep, RightsOp,
    SalvageOp, TenantOp, TrashOp,
};
use crate::state::snapshots::{FrozenRows, MergePhase, MergeRows};
use crate::state::usage::UsageRows;
use wire::FeatureLevel;
use wire::level::Leveled;

impl Leveled for SetChange {
    fn min_level(&self) -> FeatureLevel {
        self.action.min_level()
    }
}

impl Leveled for OwnerOp {
    fn min_level(&self) -> FeatureLevel {
        self.action.min_level()
    }
}

wire::variant_levels! {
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
    }
    SpaceOp { L9: Counts, Sums, Record, Close, Expire; }
    SiteOp { L9: Place, SetWitness, Prefer, Split, Rejoin; }
    FenceOp { L8: Begin, Complete, End; }
    SalvageOp { L7: Replace, Reclaim; }
    SetAction { L1: Drop, AddLearner, Joined, Remove, Damaged, Yield; L8: Lead; }
    RightsOp { L3: OpenSession, NewCs, AddNode, Change(inner), Owners; }
    ServerId { L3: Cs, Mds; }
    RecoveryStep { L3: Servers, Bind, Resolve, Uncertain, Serve, Finish, BackedUp; L7: Mark, Adopt; }
    FrozenOp {
        L4: Create, Step, Rollback, Delete;
        L5: Begin;
        L7: BeginForTenant, BeginRollback;
    }
    TenantOp { L7: Clone, Rename, SetProperty, ShareChunks; }
    LockOp { L4: Set { holding }, Drop; }
    MirrorOp { L4: Set, Stage, Discard; L7: Hold; }
    TrashOp { L4: Restore, Purge, Expire; }
    CodingOp { L5: Chunk { step }, Sealed, Fragment { step }; L7: Lose; L9: Birth; }
    ChunkStep { L5: Seal, Share, Measured, Thaw, Thawed, Confirm; L9: Counted, Reseal, GiveUpRebase, Rebased; }
    FragmentStep { L5: Move, Rebuilt, Found; }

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
    CodedRows { L5: Bases, Links, Outgrown; L9: Rebases, Sources, DataExtents, Thaws, Births; }
    Stage { L5: Sealing, Attaching, Coded, Thawing, Unconfirmed; }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn released_levels_gain_no_variant() {
        let added_at = |level| VARIANT_LEVELS.iter().filter(|(.., of)| of.0 == level).count();
        assert_eq!(
            (1..=FeatureLevel::RELEASED.0).map(added_at).collect::<Vec<_>>(),
            [112, 3, 22, 31, 23, 0, 35, 16, 34]
        );
    }
}
