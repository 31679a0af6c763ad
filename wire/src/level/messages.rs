//! The feature level that added each message, and each variant of the enums within messages.
//!
//! A new variant goes into a row above [`FeatureLevel::RELEASED`]; a test holds the other rows to the golden files. A request
//! is checked against its level before it is sent, and again by the master. The sender of any other message asks for
//! its [`Feature`](super::Feature) first.

use super::{FeatureLevel, Leveled};
use crate::archive::{ArchiveCommand, ArchiveReply, SlotContents};
use crate::coding::*;
use crate::cs_api::{CsCommand, CsReply, CsRequest};
use crate::hello::Peer;
use crate::license::LicenseStatus;
use crate::mds_api::*;
use crate::progress::PathState;
use crate::property::PropertyRequest;
use crate::usage::{UsageReply, UsageRequest};
use crate::{Kind, Role, Status, Work};

impl Kind {
    /// The oldest protocol version that has this kind of message. Frames carry it, not their sender's newest version.
    #[rustfmt::skip]
    pub const fn protocol(self) -> u16 {
        use Kind::*;
        match self {
            Hello | Challenge | Proof | Welcome | Refused | Ping | Pong | PasswordSalt | PasswordSaltReply | Try
            | TryReply | JoinProof | Right | Identify | Identity | Write | WriteDone | Read | ReadDone | Discard
            | DiscardDone | Sums | SumsDone | Traces | TracesDone | Forward | Stored | Prepare | Prepared | CommitNote
            | ForwardDiscard | Pass | MdsRequest | MdsReply | CsRequest | CsReply | CsCommand | ClientNote | Raft
            | RaftSnapshot | RaftSnapshotDone | RaftSnapshotTaken => 2,
            Stamp | Fetch | Fetched | Repair | RepairStarted | Challenge3 | Proof3 | ClusterInfo => 3,
            Relay | Relayed | TokenTry | PeersDown => 4,
            Share | Shared => 5,
            PutFragment => 6,
            Clock => 8,
            CommitNotes => 9,
            UsagePart | Site => 10,
            RelayToMaster | RelayedFrom | PeersHeard => 10,
        }
    }
}

impl Leveled for PosixRequest {
    fn min_level(&self) -> FeatureLevel {
        self.change.min_level()
    }
}

impl Leveled for OwnerRequest {
    fn min_level(&self) -> FeatureLevel {
        self.action.min_level()
    }
}

crate::variant_levels! {
    MdsRequest {
        L1: OpenSession, KeepAlive, CloseSession, Lookup, GetAttr, SetAttr, Create { kind }, Unlink, Rename, ReadDir,
            ReadLink, GetXattr, SetXattr, ListXattr, RemoveXattr, Open { mode }, Release, Extend, Map, Allocate,
            Refresh, StatFs, NewCs, SetPolicy, Resolve, ClusterStat, Events, ListChunks, ReportBadReplica, AddMds,
            RemoveMds, Revoke, ListServices, GetConfig, SetConfig, RemoveCs, CancelRemoval, RemovalStat, FileChunks,
            Explain { target }, RevokeStat, AddNode, SetPassword, ChangeKey(inner), Renew, ListNodes, TakeOut,
            LoadLicense, GetLicense, Clone, MayRemoveCs, MayRemoveMds, Settle, EndAway, Delegate, Enter { changes },
            Share { lock }, SetPolicyBelow, NewAuthority;
        L2: Versions, Finalize;
        L3: Maintenance(inner), ResolveFrom, Rights(inner), Health, Unreachable, Backup, BackedUp, Recovery,
            FinishRecovery;
        L4: Properties(inner), Snapshot(inner), Locks(inner), Trash(inner), Usage(inner), Posix(inner), Adopt,
            Mirror(inner);
        L5: Coding(inner);
        L7: Waiting, Owner(inner), WhatIf(inner), MakeRoom, ArchiveStat, Marks(inner), Salvage(inner), Drives,
            Hosts(inner), Volumes(inner), ListVolumes, UseToken, Keys(inner);
        L8: Writing, ReturnChunks, Fences(inner), Overdue, Overview;
        L9: InRoom, Audit(inner);
    }
    MdsReply {
        L1: Done, Failed { status }, Session, Alive, Attr, Created, Opened, Entries, Link, Xattr, XattrNames, Maps,
            Fs, NewCs, Stat, Events, Mds, Config, Removal, Chunks, Explained(inner), Revoking, Admitted, Nodes,
            License, Removed, Renamed, Delegated, Entered, SetBelow;
        L2: Versions;
        L3: Maintenance, Rights, Health, BackupPiece, Recovery;
        L4: Properties, Snapshot(inner), Locks, Trash, Usage(inner), Mirrors;
        L5: Coding(inner);
        L7: Ownership, WhatIf(inner), ArchiveStat, Marks, Unreadable, Drives, Hosts(inner), Volumes(inner),
            VolumePage, KeyUsers;
        L8: Ancestors, KnownHosts, Overview;
        L9: Audit;
    }
    WaitReason {
        L7: TooFewServers, NoSpace, Quota, Replicas, Metadata;
    }
    ClientNote {
        L1: Revoked, Settle, GoOn, Recall, LeaseTimeout, Wanted;
        L3: Evacuated;
        L4: LookAgain, RecallLocks, Limits;
        L7: HandOver;
        L8: LeadsMoved, HostFenced, Outdated, HandOverToTarget, Suspended;
        L9: AllLimits, Share, Neighbours, ServeMetrics;
    }
    CsRequest {
        L1: Register, Report, Heartbeat, Suspect, Damaged, Joined, AskSet, Deleted, Slow, Event { severity }, Gone,
            Forked, MayGiveUp, Journal;
        L3: ScrubOverdue, Inventory, Permits;
        L5: Coding(inner);
        L7: ServerHeartbeat, Archive(inner), DataEnd, StillLost, Drives;
        L8: ForksMade, FenceKnown, Overdue, Probed;
        L9: Counts, Losses, MetricsPort, ReplicaWrites;
    }
    CsReply {
        L1: Done, Settings, Failed { status }, Registered, Sets;
        L3: Permits;
        L5: Base;
        L7: Vouched, PartialSets;
        L9: Count;
    }
    CsCommand {
        L1: Repair, Delete, Revoke, Fork, Expelled, SilenceTimeout;
        L3: CsMembership, Bindings, TakeInventory, ReportAll, Rights;
        L4: Relatives;
        L5: Coding(inner);
        L7: Archive(inner), FindDataEnds, Fence, ListLost;
        L8: Ancestors, NewChunks, RevokeFenced, Probe, CopyShare;
        L9: ReportCounts, ServeMetrics, ReportReplicaWrites;
    }
    Status {
        L1: Ok, OldEpoch, NotPrimary, Busy, LeaseLost, Checksum, BadRequest, NoSpace, IoError, UnknownChunk, NotEmpty,
            ShuttingDown, Damaged, NotMaster, NotFound, Exists, NotDirectory, IsDirectory, NotEmptyDirectory,
            FileBusy, InvalidArgument, TooFewServers, NoAttribute, NotSupported, NameTooLong, StaleHandle, ReadOnly,
            HolderAway, WrongPassword, WrongCluster, Version, NotReady, NotEncrypted, TakenOut, TooManyTries;
        L3: Denied, Superseded;
        L4: NotPermitted, TooManyLinks, QuotaExceeded;
        L7: CrossDevice, NoKey;
        L8: HostFenced;
    }

    // Parts of messages.
    ArchiveCommand { L7: List, ListWithMembership, Write, Clear, Read; }
    ArchiveReply { L7: Slots, Data, Failed { status }; }
    AuditRequest { L9: Declare, List; }
    ChunkState { L1: Healthy, Standby, Degraded, Urgent, Blocked, Offline; }
    CodingCommand { L5: Survey, Convert { conversion }, Rebuild; L9: Share; }
    CodingReply { L5: Progress, Stat, Chunks, Unshared; L8: Failures, Encodings; L9: Cost, AtRest; }
    CodingReport { L5: Surveyed, Ended { end }, Suspect, Locate; L9: LocateBase; }
    CodingRequest { L5: Encode, Progress, Stat, Chunks, Verify, Unshared; L8: Failures, Encodings; L9: Cost, AtRest; }
    CodingStage { L5: Sealing, Attaching, Coded, Thawing, Unconfirmed; L9: Rebasing; }
    Compression { L9: Lz4; }
    Conversion { L5: Seal, Attach, Thaw, Measure; L9: SealCompressed { compression }, Rebase; }
    CsStatus { L1: Active, Inactive, Offline, Dropped; }
    DelayCause { L7: ChunkServer, Retry, Limit, Metadata, NoSpace, Quota, TooFewServers, OtherRequests; }
    ExplainTarget { L1: File, Chunk, Cs; }
    Explanation { L1: File, Chunk, Cs; }
    FailureDomain { L1: Disk, Host, Rack, Row, Room; }
    Fate { L7: WritesWait, WritesStall, Unavailable, Lost; }
    FenceRequest { L8: Fence, Unfence, List, Declare; L9: UnfenceUnlessGuests; }
    FileKind { L1: File, Directory, Symlink, Special(inner); }
    FragmentState { L5: Ok, Writing, Damaged, Down, Lost; }
    Freshness { L7: Current, Stale, Partial; }
    HealthSeverity { L3: Warning, Error; }
    Holding { L4: Locks, Delegation(inner); }
    HostReply { L7: Risks, Services, Unserved; L8: MdsNodes; L9: Sites, ReplicaWrites; }
    HostRequest {
        L7: MayStop, Services, SetExport, Unserved;
        L8: ConnectBack, SetMdsAddress, MdsNodes;
        L9: Sites, SetWitness, MetricsPort, ReplicaWrites;
    }
    JobEnd { L5: Sealed, TooSmall, Measured, Rebuilt, Incomplete, Failed; L9: Counted; }
    KeyStep { L1: Begin, Finish, Cancel; }
    LeaseMode { L1: Read, Write, Look; }
    LicenseStatus { L1: Free, Active, Graced, Expired, Exceeded; }
    LockKind { L4: Shared, Exclusive; }
    LockRequest { L4: Set { holding }, Drop, Test; }
    MaintenanceRequest { L3: List, Check, Start, Stop; }
    KeyRequest { L7: Get, Users, Rewrap; }
    MarkRequest { L7: List, Accept; L8: SetSalvaged; }
    MirrorRequest { L4: List, Set, Stage, Discard; L7: Hold; }
    MirrorRole { L4: Primary, Demoted, Copy; }
    NameChange { L1: Add, Remove; }
    OwnerAction {
        L7: Get, Join, Take(inner), Confirm, Offer, Withdraw;
        L8: StandBy, StandByAsTarget, Arrive, Inherit, Unchanged;
    }
    OwnerClaim { L7: Successor, Owner, Restarted; }
    PathState { L8: Works, Loses, Unreachable, Unknown; }
    Peer { L1: Client, CsShard, Mds, Tool; }
    PosixChange { L4: Link, CreateUnnamed, RenameWhiteout, SetImmutable, SetFill, ShareChunks; }
    ProgramRole { L2: Mds, Cs, Client; }
    PropertyRequest { L4: Get, Set; }
    RightsChange { L3: MakeToken, RevokeToken, SetNode, SetPassword; }
    RightsRequest { L3: Own, List, Change(inner); }
    Role { L1: InSync, Learner, Stale; }
    SalvageRequest { L7: List, Get, Replace; L8: Ancestors; }
    Severity { L1: Info, Warn, Err; }
    SiteState { L9: Up, Won, Lost, Behind, Undecided; }
    SlotContents { L7: Empty, Partial, Complete; }
    SnapshotReply { L4: List, Origins, Unshared; L7: Lineage; L9: Page; }
    SnapshotRequest { L4: Create, List, Rollback, Delete, Origins, Unshared; L7: Lineage; L9: ListBelow; }
    Special { L1: Fifo, Socket, CharacterDevice, BlockDevice; }
    TrashRequest { L4: Totals, List, Restore, Purge; }
    UsageReply { L4: BusiestFiles, Quota; L9: Records, Spaces; }
    UsageRequest { L4: Report, BusiestFiles, Space; L9: Account, Records, Spaces; }
    VolumeFrontend { L7: VhostUser, Nbd, Ublk; }
    VolumeReply { L7: Resizes, Attached, Growing, Grown, NotAttached; L8: Records; L9: GuestsNoted, LostOn; }
    VolumeRequest { L7: Report, List, Grow; L8: Quarantined, Change, Records; L9: Guests, LostOn; }
    AttachmentChange { L8: Put, Remove, Announce, CancelAnnouncement; }
    AttachmentState { L8: Attached, Owned, Incoming, Fenced, TakenOver; }
    WhatIfReply { L7: Page, Paths; L9: Rates, Saving; }
    WhatIfRequest { L7: Plan, Paths; L9: Rates, Saving; }
    Work { L1: Read, Write, Discard, Store; }
}
