//! Mutants: deliberate defects, to prove that the simulator's checks can fail. Only builds with debug assertions have
//! them, and only the simulator selects one. In a release build [`on`] is always false and compiles to nothing.

/// A defect. Each breaks a guarantee that docs/internals/ describes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, strum::IntoStaticStr, strum::VariantArray)]
#[strum(serialize_all = "kebab-case")]
pub enum Mutant {
    /// A primary acknowledges a write before the secondaries have it.
    AckBeforeSecondaries,
    /// Journals report writes as done before they are durable.
    AckBeforeDurable,
    /// A secondary accepts Forwards of an older epoch than it knows.
    SkipEpochCheck,
    /// A new primary serves requests at once, without levelling the tails.
    ForgetReconciliation,
    /// While a range is copied to a learner, client writes to it are not held back.
    FillWithoutLock,
    /// A returned replica does not get the last range that was written while it was away.
    CatchUpForgetsUnit,
    /// A returned replica keeps uncommitted data from before.
    CatchUpIgnoresTail,
    /// Primaries accept writes under revoked and superseded leases.
    IgnoreRevocation,
    /// A write fails at once when too few chunk servers are up for its new chunk.
    NeverWaitForServers,
    /// A write fails at once for lack of space, although its front end can't tell the guest why.
    NeverWaitForSpace,
    /// The master lets a write to a full chunk server fail, although other servers could take its chunk.
    NeverMakeRoom,
    /// The master takes each replica for one of its server's mean size.
    BalanceByMeanSize,
    /// The lead follows each of two hosts that write a file in turns.
    LeadFlaps,
    /// While a room is down, the other one gets more replicas than `per-domain` allows.
    FillSurvivingRoom,
    /// While a room is down, replicas that share a host in the other one stay there.
    IncompleteSetStays,
    /// A failure domain gets as many fragments as `per-domain` allows, even if the base can't lose that many.
    FragmentsBeyondParity,
    /// A client reads from the other room as readily as from its own.
    ReadAcrossRooms,
    /// The lead stays in the other room if the writer's host has no replica.
    LeadIgnoresRoom,
    /// The lead of a chunk that clones share follows the writer of each.
    LeadOfSharedMoves,
    /// A client ignores the maps that the master sends when leads have moved.
    IgnoreMovedLeads,
    /// A chunk server does not say that its disk hangs.
    HideHungDisk,
    /// A server that answers small pings counts as well.
    TrustSmallPings,
    /// A server to which no request can be sent is not probed.
    IgnoreUnreached,
    /// The data on a stalled server counts as available.
    StalledServerIsUp,
    /// A chunk that a write waits for has no precedence in a rebuild.
    AwaitedChunkQueues,
    /// The pause of rebuilds also holds up chunks that are below their minimum.
    PauseBlocksWrites,
    /// A disk is blamed for a stall that those of the witnesses have too.
    BlameCommonStall,
    /// A copy takes all of the time of disks that clients use.
    CopyIgnoresShare,
    /// A copy leaves the time beyond its share unused while a disk has any client.
    CopyTakesOnlyShare,
    /// `what-if` assumes the rates of disks that were measured.
    AssumeCopyRates,
    /// A metadata server keeps the address that it has known of a peer at its own start.
    KeepPeerAddress,
    /// An overdue request stays with its server, although its map is outdated.
    KeepOverdueRequests,
    /// Only the master applies the commands of a log entry that follow the first.
    FollowersCutBatches,
    /// A client writes to a spare chunk while it gives that back.
    WriteToReturnedChunk,
    /// A discard in a pending fork does not wait although the original has data there.
    DiscardOverOriginal,
    /// A discard takes all blocks of a shared chunk for holes.
    DiscardSkipsShared,
    /// A client decrypts the holes of an encrypted file.
    HoleIsDecrypted,
    /// The control node encrypts a lane's write again when it repeats it.
    RetryEncryptsTwice,
    /// Clients trust their leases forever.
    TrustOldLeases,
    /// A client may continue a lost lease even if somebody else has written since.
    ReclaimAnyway,
    /// A client's background requests stay in its table when they have ended.
    KeepEndedRequests,
    /// A client keeps cached blocks of a file that others may have changed.
    KeepStaleCache,
    /// A client's own writes leave its cached blocks as they are.
    CacheIgnoresWrites,
    /// A chunk server trusts whatever its disk returns, and computes new checksums for it.
    TrustDisk,
    /// Journals replay records whose payload does not match its checksum.
    ReplayTornRecords,
    /// Writes count as committed as soon as they start.
    EarlyWatermark,
    /// A new primary levels its own tail but not those of the other replicas.
    ForgetOthersTails,
    /// A learner joins although nothing was copied to it.
    JoinUnfilled,
    /// Reads see writes that not all replicas have.
    DirtyReads,
    /// The leases of a silent session are not revoked.
    KeepSilentLeases,
    /// Replica sets are changed although the epoch has changed since the request.
    StaleSetChanges,
    /// Blocks whose map page was lost are read as holes.
    LostBlocksAreHoles,
    /// Any intact version of a map page is believed, also after a lost write.
    TrustOldMapPages,
    /// A removed metadata server stops although its vote may still be needed.
    LeaveAtOnce,
    /// `fsync` and `close` return before gathered writes were sent.
    SyncLeavesGathered,
    /// A write that extends a file is acknowledged before the metadata servers know the size.
    AckBeforeSize,
    /// A client takes a name for absent because it was a moment ago.
    TrustAbsentNames,
    /// A client does not check the cached path of a file that is opened.
    TrustCachedPaths,
    /// A client writes to chunks that it shares with clones.
    WriteToShared,
    /// A client that paused for a clone continues with its old chunk maps.
    KeepMapsOfClone,
    /// A chunk server overwrites units that other chunks share.
    KeepSharedUnits,
    /// A checkpoint writes all waiting blocks, however long that takes.
    UnboundedCheckpoints,
    /// A fork waits until the journal is trimmed beyond its record.
    ForksWaitForBacklog,
    /// A map page is loaded without the changes that the delta log has.
    IgnoreDeltas,
    /// A partial extent goes on reading a block from its base after the block was written.
    KeepBaseBlocks,
    /// A replay does not verify the blocks of direct writes, so it accepts a torn batch.
    TrustDirectWrites,
    /// A block that a direct write has replaced is free at once, although the journal still names it.
    ReuseBlocksEarly,
    /// The requests of a confined client need no permit if they come in a batch.
    BatchSkipsPermits,
    /// The copy of a shared map page lacks the changes that the delta log has of that page.
    CopyLacksDeltas,
    /// The copy of a shared map page does not count as a reference to its extents.
    CopyCountsNothing,
    /// The place of a map page is given out again while copies of the page still read their contents there.
    ReuseSourcePages,
    /// A chunk server that starts does not report the chunks whose counts the master lacks.
    StartForgetsChanges,
    /// A chunk server does not report that a discard has hidden blocks of a base.
    TrimsGoUnreported,
    /// A chunk server takes a change for confirmed although the master has work left for it.
    ForgetReminders,
    /// The master leaves the chunks of a file with a new encoding to its scan.
    EncodingWaitsForScan,
    /// The master goes on with the count of a fork although its original has been deleted.
    CountIgnoresOriginal,
    /// Each client gets the whole limit of a directory.
    SharesAreWhole,
    /// A metadata server does not fetch the usage records that it has missed.
    UsageStaysMissing,
    /// Small writes go at full speed until the journal is full.
    NeverThrottle,
    /// The writes of all files wait in one queue while write-back is behind.
    ThrottleAllAlike,
    /// A replica that throttles writes is reported as slow.
    BlameThrottling,
    /// Back-pressure excuses a disk, however little it completes.
    ExcuseFailingDisk,
    /// A pending clone reads holes in the place of the blocks of its original.
    CloneIgnoresOriginal,
    /// A payload that arrives late through a chain is stored, even over newer data.
    TakeLatePasses,
    /// `fsync` of a directory returns before the metadata servers know its names.
    SyncNamesAtOnce,
    /// A replica that is below the watermark of another one leads, or stays in sync.
    IgnoreVersions,
    /// A restarted primary reconciles from its own data although another replica has later writes.
    OldestTailWins,
    /// Block repair accepts a donor's block whatever its checksum and version.
    RepairFromAnybody,
    /// Block repair does not ask the servers that have only the original of a fork.
    RepairIgnoresAncestors,
    /// The original of a fork stands in for it although another file has written to it since.
    TrustRewrittenAncestor,
    /// Block repair replaces blocks that were written since it read them.
    RepairOverNewer,
    /// A damaged replica is emptied before it is backfilled, and is no donor of blocks.
    EmptyBeforeBackfill,
    /// A secondary answers reads with writes that not all replicas have.
    DirtySecondaryReads,
    /// A secondary answers reads although its version was not compared since it started.
    TrustAnySecondary,
    /// A client that reads from secondaries does not learn that its write was acknowledged without one of them.
    AckAcrossEpochs,
    /// A shard keeps a confined client's permit for a chunk although the master has not renewed it.
    KeepOldPermits,
    /// A lane goes on with a file after the control node has recalled its permit.
    LaneIgnoresRecall,
    /// A lane writes to blocks that another lane, or the control node, is changing.
    LaneIgnoresClaims,
    /// The control node repeats a lane's write while the first copy may still arrive.
    LaneIsNotFenced,
    /// Lanes write to a block that the control node keeps for writes of parts of it.
    EdgeIsNotClaimed,
    /// The control node goes on keeping a block that it overwrites or discards.
    EdgeOutlastsWrite,
    /// The control node goes on keeping blocks when a file's lease or its chunks change.
    EdgeOutlastsLease,
    /// A lane goes on using a chunk map that the control node has replaced.
    LaneKeepsReplacedMap,
    /// A journal may end before a batch that was durable at the last checkpoint.
    TrustJournalEnd,
    /// A replica is taken to have all writes below its highest sequence.
    IgnoreGaps,
    /// A restarted primary fetches no blocks that are newer on other replicas.
    KeepOlderBlocks,
    /// Chunk servers and clients obey a quorum of metadata servers that a recovery has replaced.
    ObeyLostQuorum,
    /// A recovered master takes the replicas that its copy of the metadata names for current.
    TrustRestoredSets,
    /// A recovered master leaves chunks out of their files that these got after the copy was made.
    ForgetBindings,
    /// A recovery puts no chunk into `/lost+found`.
    DeleteOrphans,
    /// A recovered master takes the sizes in its copy of the metadata for current.
    TrustRestoredSizes,
    /// A salvage has the old chunk deleted on the servers that are down too.
    DeleteAbandoned,
    /// A snapshot is taken while files other than the first are still being written.
    SnapshotAwaitsOneWriter,
    /// The master lets a tree change while its snapshot is being copied.
    ChangesPassSnapshot,
    /// A rollback leaves caches valid, and lets a writer that was cut off continue.
    RollbackKeepsVersion,
    /// A snapshot does not count as a user of its chunks.
    SnapshotSharesNothing,
    /// The MDS grants a lock although another host has a delegation for it.
    IgnoreLockDelegations,
    /// A client grants locks under a delegation although its session may have ended.
    TrustOldLockDelegations,
    /// A client tells the MDS that an exclusive lock has ended while data that was written under it is still buffered.
    UnlockBeforeSync,
    /// A client takes its locks into a new session although another host has written to the file.
    ReclaimLocksAnyway,
    /// A client that reads a file without a lease does not keep it from being deleted.
    DropFilesOfReaders,
    /// A lane takes nothing from the token buckets of a limited file.
    LaneIgnoresLimits,
    /// Extents of two chunks count as the same if the checksums of their blocks are.
    TrustEqualChecksums,
    /// A learner takes extents from a related chunk whatever its version.
    ShareFromAnyVersion,
    /// A learner takes no extents of a related clone that is being written.
    ShareOnlyFromIdleSource,
    /// A process that adopts a session goes on under the write leases of its predecessor.
    PredecessorIsNotFenced,
    /// It carries out again what its predecessor had asked of the metadata servers.
    ForgetFirstAnswers,
    /// A discard in a coded chunk leaves the base's blocks visible.
    DiscardUncoversBase,
    /// Attaching and thawing change blocks that a client has written since they were looked at.
    ConvertOverWrites,
    /// Attaching discards blocks of the overlay without comparing them with the base.
    TrimUnequal,
    /// A job of erasure coding takes the blocks of a lost map page for data.
    JobsTrustLostPages,
    /// A rebase names the new base in the header before it has copied the blocks that differ there.
    NameBaseBeforeCopy,
    /// The old base is freed when the first chunk has left it, although its snapshots have not.
    FreeOldBaseEarly,
    /// An overdue rebase gets no share of the disks' time.
    RebasesOnlyTrickle,
    /// A chunk whose encoding has changed is thawed, and sealed again.
    RecodeByThaw,
    /// Each chunk of a line gets its own copy of the base when it is thawed.
    ThawSharesNothing,
    /// A replica that could not take the extents of a related clone gets no copy of them.
    ThawTrustsAllReplicas,
    /// Seals, rebases and thaws begin whatever space they will need.
    JobsReserveNothing,
    /// No rebase may use the reserve of a full chunk server.
    RebaseLacksReserve,
    /// Blocks of a fragment are not compared with the table of the base.
    TrustAnyFragment,
    /// The blocks of a compressed group that can't be unpacked are returned as zeros.
    HideLostGroups,
    /// The master has chunks deleted before the entry that frees them is archived.
    DeleteBeforeArchived,
    /// The only metadata server answers a change before another host has it.
    AnswerBeforeArchived,
    /// The archive lacks some entries of the log.
    ArchiveSkipsEntries,
    /// After a cold start, the master serves before it has compared its log with the archive.
    ServeBeforeLogCheck,
    /// A log counts as the archive's if it has the same terms and indexes.
    IgnoreLogHash,
    /// A secondary answers a read of an overlay's holes with zeros.
    SecondaryReturnsHoles,
    /// A client reads blocks from the base that it has written since.
    ReadBaseAfterWrite,
    /// The master vouches for a shard that lacks some of its commands.
    VouchWithoutCommands,
    /// A shared chunk is coded as any of its files asks, although another one has to survive more failures.
    CodeForAnyFile,
    /// The master answers reads in a tree that is partly rolled back.
    ReadsPassRollback,
    /// A snapshot that pauses nobody is called off when the log is slow.
    SlowLogEndsRound,
    /// A tenant's snapshots do not count towards its quota.
    SnapshotsAreFree,
    /// The entries of the trash do not count towards a quota.
    TrashIsFree,
    /// A directory goes on counting a name that was removed.
    RemovedNameStaysCounted,
    /// A deleted chunk stays in the index of its servers.
    DeletedChunkStaysIndexed,
    /// A session goes on listing a file whose lease has ended.
    ClosedFileStaysInSession,
    /// A deleted inode of a snapshot stays in the table of frozen inodes.
    DeletedInodeStaysFrozen,
    /// The number of a metadata server is given again.
    MdsNumberIsReused,
    /// A recovery that is finished goes on listing the files that it has changed.
    FinishedRecoveryListsFiles,
    /// The master deletes entries of the trash before their time.
    TrashExpiresEarly,
    /// Repair takes free space as new chunks do, also for a second replica in one failure domain, and gives none back.
    RepairFillsCluster,
    /// A second replica in one failure domain stays on a server that is short of space.
    KeepDuplicates,
    /// The minimum of replicas may lie in one failure domain.
    MinimumCountsReplicas,
    /// A chunk that has lost a failure domain takes writes as long as it has enough replicas.
    LostDomainStopsNoWrite,
    /// The master deletes by its own clock alone.
    TrustOneClock,
    /// A retention ends by the wall clocks alone.
    RunningTimeIsIgnored,
    /// The servers of a host in maintenance go offline like others, and their replicas are rebuilt.
    RebuildInMaintenance,
    /// The master lets a host stop without regard to the hosts that it has let stop already.
    ForgetStopGrants,
    /// A fence is complete although a chunk server that is cut off still accepts writes.
    FenceIgnoresSilentServers,
    /// A file whose lease has expired is opened although a chunk server that is cut off still accepts the old writes.
    ExpiryIgnoresSilentServers,
    /// A client sends and repeats changes without regard to how many answers the master remembers.
    ChangesOutrunAnswers,
    /// The master lets a repetition wait like a new change, although it has carried that out.
    RepetitionsWait,
    /// A fenced host gets new sessions.
    FencedHostOpensSessions,
    /// A master that was suspended answers chunk servers before the quorum has confirmed it.
    PausedMasterAnswersServers,
    /// A file keeps its writer generation when another writer opens it.
    WriterKeepsGeneration,
    /// A file keeps its writer generation when it is rolled back.
    RollbackKeepsGeneration,
    /// The target of a migration writes under the generation of the source.
    HandoverKeepsGeneration,
    /// Others may change the disk of a guest that stands by.
    StandbyIsUnprotected,
    /// A client that has written says that it has changed nothing.
    WriterDeniesChange,
    /// A server takes a disk for the guest of its predecessor as for a new one.
    KeeperForgetsGeneration,
    /// A guest that arrives running is not asked for the generation in which it has stopped.
    ResumeTokenIsIgnored,
    /// A guest runs on in the generation in which it has stopped, so an older copy of its memory can continue too.
    ResumeTokenStaysValid,
    /// A mount hands a file over although a guest has its write lock.
    TakeFromPausedGuest,
    /// A client takes each chunk that a discard has touched for empty.
    DropChunkWithData,
    /// Repair does not wait for a replica that its primary can't reach.
    ReplaceUnreachable,
    /// A set that can't spare a replica behind a broken link stays as it is.
    WaitBehindLink,
    /// The replicas of a lost room leave their set one after the other.
    LeaveRoomOneByOne,
    /// A link stays broken although its probes pass.
    LinkStaysBroken,
    /// What a primary has measured during its own outage gets another server excluded.
    TrustOwnOutage,
    /// Shards do not report lost packets.
    HideLostPackets,
    /// Packets that were lost in one short burst make a port lossy.
    BlameBurstOfLosses,
    /// A primary drops the replicas of the other site at once, so that each chunk has a winner of its own.
    SplitByChunk,
    /// No site ever loses a split.
    SplitStaysUndecided,
    /// A site that lacks chunks can win a split.
    StaleSiteWins,
    /// Stale replicas take over when all that are in sync are down.
    StaleSiteTakesOver,
    /// One link that fails makes a site lose.
    OneLinkSplits,
    /// A witness stays the master.
    WitnessLeads,
    /// A primary takes a replica for slow after any delay.
    DistanceIsSlow,
    /// A follower relays no session to the master.
    FollowersRelayNothing,
    /// A relayed session never returns to the direct path.
    StayOnRelay,
    /// The master calls a metadata server down that the others still hear.
    IgnorePeersHeard,
    /// The master calls a chunk server down that the others still reach.
    IgnoreReachedServers,
    /// Only the master enters changes into the audit log.
    FollowersDropAuthors,
    /// A request that is sent again enters the audit log again.
    RepeatsAreRecorded,
    /// A client names its user only to its first master.
    UserIsDeclaredOnce,
    /// The new chunks of a clone go to the servers of its template.
    ClonesFollowTemplate,
    /// The chunks of a template keep their stretches, however many clones read them.
    TemplateStaysTogether,
}

impl Mutant {
    pub const ALL: &'static [Mutant] = <Mutant as strum::VariantArray>::VARIANTS;
}

#[cfg(debug_assertions)]
mod chosen {
    use super::Mutant;
    use std::cell::Cell;

    thread_local! {
        static CHOSEN: Cell<Option<Mutant>> = const { Cell::new(None) };
    }

    /// Selects the defect for this thread, on which a simulated world runs.
    pub fn choose(defect: Option<Mutant>) {
        CHOSEN.set(defect);
    }

    /// Whether this defect is active.
    #[inline]
    pub fn on(defect: Mutant) -> bool {
        CHOSEN.get() == Some(defect)
    }
}

#[cfg(debug_assertions)]
pub use chosen::{choose, on};

/// Whether this defect is active.
#[cfg(not(debug_assertions))]
#[inline(always)]
pub const fn on(_: Mutant) -> bool {
    false
}

/// Panics if a defect is asked for: a search that finds none would look like a weak check.
#[cfg(not(debug_assertions))]
pub fn choose(defect: Option<Mutant>) {
    assert!(defect.is_none(), "a release build has no mutants");
}
