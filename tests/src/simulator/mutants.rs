//! The search for mutants (shards/base/src/mutant.rs): the checks must fail with each, in a run that passes without it.
//!
//! The faults of a seed outlast changes of the product, but their timing does not. So the recorded seed is only where the
//! search begins.

use super::background::scenarios as jobs;
use super::late_writes::*;
use super::stale_copies::*;
use super::{Options, disasters, hosts, lane_races, locks, mds_disks, near, run_caught, scenarios};
use shards::mutant::{Mutant, Mutant::*};
use std::fmt;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

/// Runs for each mutant, at most.
pub const BUDGET: u64 = 5000;
pub const QUICK_BUDGET: u64 = 100;

/// The runs in which a mutant is looked for.
#[derive(Clone, Copy, Debug)]
enum Runs {
    Usual,
    Harsh,
    BadReplicas,
    Coding,
    /// The three kinds of plans in turn.
    Any,
    Scenario(scenarios::Scenario),
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Speed {
    /// At least one run in ten finds it, so CI looks for it.
    Quick,
    Slow,
}

use Runs::*;
use Speed::*;

/// Where each mutant was found. One that has no line here is looked for in all kinds of plans, from seed 1 on.
const RECORDED: &[(Mutant, Speed, Runs, u64)] = &[
    (AckBeforeSecondaries, Quick, Usual, 1),
    (AckBeforeDurable, Quick, Usual, 1),
    (KeepEndedRequests, Quick, Usual, 1),
    (KeepStaleCache, Quick, Usual, 1),
    (CacheIgnoresWrites, Quick, Usual, 1),
    (WriteToShared, Quick, Usual, 4),
    (KeepSharedUnits, Quick, Usual, 4),
    (FillSurvivingRoom, Quick, Scenario(super::rooms::room_is_not_filled), 1),
    (IncompleteSetStays, Quick, Scenario(super::rooms::last_room_is_repaired), 1),
    (FragmentsBeyondParity, Quick, Scenario(super::small_clusters::racks_hold_two_fragments), 1),
    (ReadAcrossRooms, Quick, Scenario(super::rooms::guest_stays_in_its_room), 1),
    (LeadIgnoresRoom, Quick, Scenario(super::rooms::guest_stays_in_its_room), 1),
    (RepairFillsCluster, Quick, Scenario(super::full_cluster::rack_of_a_full_cluster_is_lost), 1),
    (KeepDuplicates, Quick, Scenario(super::full_cluster::rack_of_a_full_cluster_is_lost), 1),
    (MinimumCountsReplicas, Quick, Scenario(super::domains::small_hosts_fill_up), 1),
    (LostDomainStopsNoWrite, Quick, Scenario(super::domains::one_host_is_left), 1),
    (UnboundedCheckpoints, Quick, Scenario(super::hard_disks::guest_floods_hard_disks), 1),
    (ForksWaitForBacklog, Quick, Scenario(super::hard_disks::clones_beside_a_flood), 1),
    (KeepBaseBlocks, Quick, Scenario(super::hard_disks::clones_beside_a_flood), 1),
    (TrustDirectWrites, Quick, Scenario(super::direct_writes::power_fails_in_a_batch), 1),
    (ReuseBlocksEarly, Quick, Scenario(super::direct_writes::power_fails_in_a_batch), 1),
    (TemplateStaysTogether, Quick, Scenario(super::stretches::template_leaves_its_stretch), 1),
    (IgnoreDeltas, Quick, Usual, 1),
    (CopyLacksDeltas, Quick, Scenario(super::shared_pages::forks_share_map_pages), 1),
    (CopyCountsNothing, Quick, Scenario(super::shared_pages::forks_share_map_pages), 1),
    (ReuseSourcePages, Quick, Scenario(super::shared_pages::forks_share_map_pages), 1),
    (StartForgetsChanges, Quick, Scenario(super::space::space_equals_the_model), 3),
    (TrimsGoUnreported, Quick, Scenario(super::coding::trims_reach_a_new_master), 1),
    (ForgetReminders, Quick, Scenario(super::coding::trims_reach_a_new_master), 2),
    (EncodingWaitsForScan, Quick, Scenario(super::coding::conversions_need_no_scan), 1),
    (CountIgnoresOriginal, Quick, Scenario(super::space::space_equals_the_model), 3),
    (SharesAreWhole, Quick, Scenario(super::limits::limits_are_shared), 1),
    (UsageStaysMissing, Quick, Scenario(super::space::usage_counts_once), 1),
    (NeverThrottle, Quick, Scenario(super::hard_disks::guest_floods_hard_disks), 1),
    (ThrottleAllAlike, Quick, Scenario(super::hard_disks::guest_floods_hard_disks), 1),
    (ExcuseFailingDisk, Quick, Scenario(super::hard_disks::flooded_disk_fails), 1),
    (BlameThrottling, Quick, Scenario(super::hard_disks::guest_floods_hard_disks), 1),
    (CloneIgnoresOriginal, Quick, Scenario(super::related_clones::fork_passes_checkpoint), 1),
    (AckBeforeSize, Quick, Scenario(hosts::extends_and_crashes), 1),
    (LaneIgnoresLimits, Quick, Scenario(super::limits_are_held), 1),
    (NeverWaitForServers, Quick, Scenario(super::outages::guest_waits), 1),
    (NeverWaitForSpace, Quick, Scenario(super::outages::guest_waits), 1),
    (NeverMakeRoom, Quick, Scenario(|seed| super::placement::clones_fill_the_cluster(seed, 6, 32)), 1),
    (LeadFlaps, Quick, Scenario(super::leads::lead_rests_between_writers), 1),
    (LeadOfSharedMoves, Quick, Scenario(super::leads::lead_follows_writer), 1),
    (FollowersCutBatches, Quick, Scenario(super::first_writes::forks_share_entries), 1),
    (DiscardOverOriginal, Quick, Scenario(super::first_writes::discard_follows_fork), 1),
    (WriteToReturnedChunk, Quick, Scenario(super::first_writes::write_meets_returned_spare), 1),
    (IgnoreMovedLeads, Quick, Scenario(super::leads::lead_follows_writer), 1),
    (HideHungDisk, Quick, Scenario(super::progress::disk_hangs), 1),
    (KeepOverdueRequests, Quick, Scenario(super::progress::disk_hangs), 1),
    (IgnoreUnreached, Quick, Scenario(super::progress::port_is_closed), 1),
    (StalledServerIsUp, Quick, Scenario(super::progress::disk_hangs), 1),
    (TrustSmallPings, Quick, Scenario(super::progress::port_loses_packets), 1),
    (ReplaceUnreachable, Quick, Scenario(super::progress::links::rooms_are_cut), 1),
    (LinkStaysBroken, Quick, Scenario(super::progress::links::rooms_are_cut), 1),
    (WaitBehindLink, Quick, Scenario(super::progress::links::needed_link_is_cut), 1),
    (LeaveRoomOneByOne, Slow, Scenario(super::sites::scenarios::room_is_lost), 6),
    (TrustOwnOutage, Quick, Scenario(super::progress::links::rack_returns), 1),
    (HideLostPackets, Quick, Scenario(super::progress::links::packets_are_lost), 1),
    (BlameBurstOfLosses, Quick, Scenario(super::progress::links::packets_are_lost), 3),
    (CopyIgnoresShare, Quick, Scenario(super::rebuild_share::rebuild_keeps_its_share), 1),
    (AssumeCopyRates, Quick, Scenario(super::rebuild_time::rebuild_times_come_true), 1),
    (CopyTakesOnlyShare, Quick, Scenario(super::rebuild_share::rebuild_takes_idle_time), 1),
    (AwaitedChunkQueues, Quick, Scenario(super::rebuild_order::write_overtakes_rebuild), 1),
    (PauseBlocksWrites, Quick, Scenario(super::rebuild_order::write_overtakes_rebuild), 1),
    (FollowersRelayNothing, Quick, Scenario(super::host_links::host_is_cut_from_master), 1),
    (StayOnRelay, Quick, Scenario(super::host_links::host_is_cut_from_master), 1),
    (IgnorePeersHeard, Quick, Scenario(super::host_links::host_is_cut_from_master), 1),
    (IgnoreReachedServers, Quick, Scenario(super::host_links::host_reaches_no_mds), 1),
    (KeepPeerAddress, Quick, Scenario(super::addresses::mds_change_addresses), 1),
    (BlameCommonStall, Quick, Scenario(super::progress::all_stall_alike), 1),
    (HoleIsDecrypted, Quick, Scenario(super::lane_races::encrypted_writes_are_repeated), 1),
    (RetryEncryptsTwice, Quick, Scenario(super::lane_races::encrypted_writes_are_repeated), 1),
    (ClonesFollowTemplate, Quick, Scenario(super::stretches::clones_begin_their_own_stretches), 1),
    (DiscardSkipsShared, Quick, Scenario(super::placement::clones_are_trimmed), 1),
    (WriterKeepsGeneration, Quick, Scenario(super::keepers::guests_keep_their_disks), 1),
    (RollbackKeepsGeneration, Quick, Scenario(super::keepers::guests_keep_their_disks), 1),
    (HandoverKeepsGeneration, Quick, Scenario(super::guests::guests_migrate_on_mounts), 1),
    (StandbyIsUnprotected, Quick, Scenario(super::keepers::guests_keep_their_disks), 2),
    (WriterDeniesChange, Quick, Scenario(super::keepers::guests_keep_their_disks), 1),
    (KeeperForgetsGeneration, Quick, Scenario(super::keepers::guests_keep_their_disks), 1),
    (ResumeTokenIsIgnored, Quick, Scenario(super::keepers::guests_keep_their_disks), 2),
    (ResumeTokenStaysValid, Quick, Scenario(super::keepers::guests_keep_their_disks), 6),
    (TakeFromPausedGuest, Quick, Scenario(super::guests::guests_migrate_on_mounts), 1),
    (TrustAbsentNames, Quick, Scenario(hosts::share_names), 68),
    (TrustCachedPaths, Quick, Scenario(hosts::share_names), 1),
    (TrustOldMapPages, Quick, Scenario(map_pages_are_old), 1),
    (OldestTailWins, Quick, Scenario(last_write_is_forgotten), 1),
    (RepairIgnoresAncestors, Quick, Scenario(super::related_clones::fork_is_repaired_from_its_original), 1),
    (TrustRewrittenAncestor, Quick, Scenario(super::related_clones::original_is_rewritten), 1),
    (RepairFromAnybody, Quick, Scenario(repair_meets_old_donor), 2),
    (RepairOverNewer, Quick, Scenario(repair_meets_writes), 1),
    (IgnoreVersions, Quick, Scenario(directory_is_old), 1),
    (TrustDisk, Quick, Scenario(all_replicas_are_damaged), 1),
    (EmptyBeforeBackfill, Quick, Scenario(all_replicas_are_damaged), 1),
    (LostBlocksAreHoles, Quick, Scenario(map_pages_are_old), 10),
    (LeaveAtOnce, Quick, Scenario(|_| mds_disks::removed_one_is_needed()), 1),
    (SkipEpochCheck, Quick, Scenario(primary_fails_amid_a_write), 4),
    (ForgetReconciliation, Quick, Scenario(primary_fails_amid_a_write), 1),
    (ForgetOthersTails, Quick, Scenario(primary_fails_amid_a_write), 1),
    (EarlyWatermark, Quick, Scenario(primary_fails_amid_a_write), 1),
    (CatchUpIgnoresTail, Quick, Scenario(primary_fails_amid_a_write), 3),
    (CatchUpForgetsUnit, Quick, Scenario(primary_fails_amid_a_write), 1),
    (JoinUnfilled, Quick, Scenario(primary_fails_amid_a_write), 1),
    (DirtyReads, Quick, Scenario(read_meets_an_uncommitted_write), 1),
    (TakeLatePasses, Quick, Scenario(chain_delivers_late), 4),
    (FillWithoutLock, Quick, Scenario(backfill_meets_writes), 1),
    (StaleSetChanges, Quick, Scenario(backfill_is_reported_late), 3),
    (ReplayTornRecords, Quick, Scenario(power_fails_amid_journal_writes), 1),
    (VouchWithoutCommands, Quick, Scenario(super::heartbeats::session_of_a_shard_stalls), 1),
    (FenceIgnoresSilentServers, Quick, Scenario(super::fences::fenced_with_its_primary), 1),
    (ExpiryIgnoresSilentServers, Quick, Scenario(super::fences::lease_expires_unknown_to_primary), 2),
    (RepetitionsWait, Quick, Scenario(super::late_writes::repetition_meets_a_delegation), 1),
    (ChangesOutrunAnswers, Quick, Scenario(super::late_writes::answers_to_many_changes_are_lost), 1),
    (PausedMasterAnswersServers, Quick, Scenario(super::fences::deposed_master_wakes_up), 6),
    (FencedHostOpensSessions, Quick, Scenario(super::fences::fenced_host_returns), 1),
    (IgnoreRevocation, Quick, Scenario(writer_is_heard_late), 1),
    (KeepSilentLeases, Quick, Scenario(writer_is_heard_late), 1),
    (ReclaimAnyway, Quick, Scenario(writer_is_heard_late), 2),
    (TrustOldLeases, Quick, Scenario(reader_outlives_its_lease), 1),
    (SyncLeavesGathered, Quick, Scenario(client_dies_after_a_sync), 1),
    (SyncNamesAtOnce, Quick, Scenario(client_dies_after_a_sync_of_names), 1),
    (PredecessorIsNotFenced, Quick, Scenario(super::takeover::predecessor_is_heard_after_a_reader), 1),
    (ForgetFirstAnswers, Quick, Scenario(super::takeover::requests_are_sent_again), 1),
    (IgnoreGaps, Quick, Scenario(copy_has_a_gap), 1),
    (KeepOlderBlocks, Quick, Scenario(write_above_a_gap_is_forgotten), 6),
    (TrustJournalEnd, Quick, Scenario(journal_loses_its_end), 1),
    (SnapshotAwaitsOneWriter, Quick, Scenario(super::snapshots::snapshots_meet_writers), 3),
    (SnapshotSharesNothing, Quick, Scenario(super::snapshots::snapshots_meet_writers), 3),
    (ChangesPassSnapshot, Quick, Scenario(super::snapshots::snapshots_meet_writers), 1),
    (RollbackKeepsVersion, Quick, Scenario(super::snapshots::rollback_meets_a_lost_writer), 1),
    (ReadsPassRollback, Quick, Scenario(super::snapshots::rollback_meets_a_reader), 1),
    (SlowLogEndsRound, Quick, Scenario(super::snapshots::snapshot_meets_a_slow_log), 1),
    (HideLostGroups, Quick, Scenario(super::coding::compression::compressed_base_is_read), 1),
    (CodeForAnyFile, Quick, Scenario(super::redundancy::clone_meets_an_encoding), 1),
    (RemovedNameStaysCounted, Quick, Scenario(super::housekeeping::trash_expires), 1),
    (DeletedChunkStaysIndexed, Quick, Scenario(super::housekeeping::trash_expires), 1),
    (ClosedFileStaysInSession, Quick, Scenario(super::housekeeping::trash_expires), 1),
    (DeletedInodeStaysFrozen, Quick, Scenario(super::housekeeping::tenant_hoards_snapshots), 1),
    (MdsNumberIsReused, Quick, Scenario(super::housekeeping::trash_expires), 1),
    (FinishedRecoveryListsFiles, Quick, Scenario(super::salvage::backup_lacks_newer_data), 1),
    (TrashIsFree, Quick, Scenario(super::housekeeping::quota_meets_the_trash), 1),
    (TrashExpiresEarly, Quick, Scenario(super::housekeeping::trash_expires), 1),
    (RunningTimeIsIgnored, Quick, Scenario(super::housekeeping::clocks_are_ahead_at_a_start), 1),
    (TrustOneClock, Quick, Scenario(super::housekeeping::clocks_are_wrong), 1),
    (SnapshotsAreFree, Quick, Scenario(super::housekeeping::tenant_hoards_snapshots), 1),
    (FollowersDropAuthors, Quick, Scenario(super::audit::changes_are_recorded_once), 1),
    (RepeatsAreRecorded, Quick, Scenario(super::audit::changes_are_recorded_once), 1),
    (UserIsDeclaredOnce, Quick, Scenario(super::audit::changes_are_recorded_once), 1),
    (RebuildInMaintenance, Quick, Scenario(super::maintenance::host_is_in_maintenance), 1),
    (ForgetStopGrants, Quick, Scenario(super::maintenance::hosts_take_turns_to_stop), 1),
    (TrustEqualChecksums, Quick, Scenario(super::related_clones::chunks_are_forked_ahead), 1),
    (ShareOnlyFromIdleSource, Quick, Scenario(super::placement::written_clones_keep_sharing), 1),
    (ShareFromAnyVersion, Quick, Scenario(super::related_clones::extent_source_is_written), 1),
    (KeepMapsOfClone, Slow, Harsh, 4),
    (TrustRestoredSets, Quick, Scenario(disasters::outdated_copy), 19),
    (ForgetBindings, Quick, Scenario(disasters::outdated_copy), 1),
    (DeleteOrphans, Quick, Scenario(super::salvage::backup_lacks_newer_data), 1),
    (TrustRestoredSizes, Quick, Scenario(super::salvage::backup_lacks_newer_data), 1),
    (DeleteAbandoned, Quick, Scenario(super::salvage::servers_return_after_a_salvage), 1),
    (ObeyLostQuorum, Quick, Scenario(disasters::outdated_copy), 1),
    (DeleteBeforeArchived, Quick, Scenario(super::archive::deletions_wait_for_the_archive), 1),
    (AnswerBeforeArchived, Quick, Scenario(super::archive::only_mds_is_destroyed), 1),
    (ArchiveSkipsEntries, Quick, Usual, 1),
    (ServeBeforeLogCheck, Quick, Scenario(super::archive::old_copies::mds_are_reverted), 4),
    (IgnoreLogHash, Quick, Scenario(super::archive::old_copies::log_branches_off), 1),
    (LaneIgnoresRecall, Quick, Scenario(lane_races::permits_are_recalled), 1),
    (LaneIgnoresClaims, Quick, Scenario(lane_races::sector_meets_block), 1),
    (LaneIsNotFenced, Quick, Scenario(lane_races::write_arrives_late), 1),
    (LaneKeepsReplacedMap, Quick, Scenario(lane_races::forks_replace_maps), 1),
    (EdgeIsNotClaimed, Quick, Scenario(lane_races::appends_meet_other_changes), 1),
    (EdgeOutlastsWrite, Quick, Scenario(lane_races::appends_meet_other_changes), 1),
    (EdgeOutlastsLease, Quick, Scenario(lane_races::appends_meet_other_changes), 1),
    (BatchSkipsPermits, Quick, Scenario(super::file_leaves_subtree), 1),
    (KeepOldPermits, Quick, Scenario(super::file_leaves_subtree), 1),
    (DirtySecondaryReads, Quick, Scenario(near::a_write_reaches_one_secondary), 1),
    (TrustAnySecondary, Quick, Scenario(near::a_secondary_is_an_old_copy), 1),
    (AckAcrossEpochs, Quick, Scenario(near::a_secondary_is_dropped_during_a_write), 1),
    (IgnoreLockDelegations, Quick, Scenario(locks::hosts_lock_ranges), 1),
    (TrustOldLockDelegations, Quick, Scenario(locks::delegate_is_cut_off), 1),
    (UnlockBeforeSync, Quick, Scenario(locks::locks_order_data), 1),
    (ReclaimLocksAnyway, Quick, Scenario(locks::lock_outlasts_its_session), 1),
    (DropFilesOfReaders, Quick, Scenario(locks::reader_keeps_a_removed_file), 1),
    (DiscardUncoversBase, Quick, Coding, 2),
    (ConvertOverWrites, Quick, Coding, 119),
    (TrimUnequal, Quick, Coding, 4),
    (NameBaseBeforeCopy, Quick, Scenario(super::coding::snapshots_are_rebased), 1),
    (BalanceByMeanSize, Quick, Scenario(jobs::thin_disks_come_to_rest), 1),
    (RecodeByThaw, Quick, Scenario(jobs::encoding_changes_beside_a_guest), 1),
    (ThawSharesNothing, Quick, Scenario(jobs::snapshots_are_thawed), 1),
    (JobsReserveNothing, Quick, Scenario(jobs::thaws_do_not_fit), 1),
    (RebaseLacksReserve, Quick, Scenario(jobs::overlays_fill_the_cluster), 1),
    (JobsTrustLostPages, Quick, Scenario(super::coding::thaw_meets_a_lost_map_page), 4),
    (ThawTrustsAllReplicas, Quick, Scenario(super::coding::replica_lacks_the_source), 1),
    (RebasesOnlyTrickle, Quick, Scenario(super::coding::overdue_rebase_gets_a_share), 1),
    (FreeOldBaseEarly, Quick, Scenario(super::coding::snapshots_are_rebased), 1),
    (TrustAnyFragment, Quick, Coding, 3),
    (SecondaryReturnsHoles, Quick, Coding, 1),
    (ReadBaseAfterWrite, Quick, Coding, 5),
    (DropChunkWithData, Quick, Usual, 1),
    (SplitByChunk, Quick, Scenario(super::sites::scenarios::rooms_split), 4),
    (SplitStaysUndecided, Quick, Scenario(super::sites::scenarios::rooms_split), 1),
    (StaleSiteWins, Quick, Scenario(super::sites::scenarios::rooms_split_again), 1),
    (StaleSiteTakesOver, Quick, Scenario(super::sites::scenarios::survivor_is_lost), 1),
    (OneLinkSplits, Quick, Scenario(super::sites::scenarios::one_link_between_rooms), 1),
    (WitnessLeads, Quick, Scenario(super::sites::scenarios::lead_stays_in_a_room), 1),
    (DistanceIsSlow, Quick, Scenario(super::sites::scenarios::lead_stays_in_a_room), 1),
];

pub fn named(name: &str) -> Result<Mutant, String> {
    let all = || Mutant::ALL.iter().copied();
    all().find(|mutant| <&str>::from(*mutant) == name).ok_or_else(|| {
        format!(
            "there is no mutant {name}; there are: {}",
            all().map(<&str>::from).collect::<Vec<_>>().join(", ")
        )
    })
}

/// The mutants that CI looks for.
pub fn quick() -> impl Iterator<Item = Mutant> {
    RECORDED.iter().filter(|(_, speed, ..)| *speed == Quick).map(|(mutant, ..)| *mutant)
}

/// A run that fails because of a mutant.
#[derive(Debug)]
pub struct Found {
    runs: Runs,
    seed: u64,
    /// Runs that the search has made, this one included.
    tries: u64,
    why: String,
}

impl fmt::Display for Found {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Found { runs, seed, tries, why } = self;
        let kind = if let Scenario(_) = runs { "Scenario".into() } else { format!("{runs:?}") };
        write!(f, "found in run {tries}, by {kind} seed {seed}: {}", why.lines().next().unwrap_or(""))
    }
}

/// Searches on `jobs` threads, in at most `budget` runs.
pub fn search(mutant: Mutant, budget: u64, jobs: usize) -> Result<Found, String> {
    let recorded = RECORDED.iter().find(|(of, ..)| *of == mutant);
    let (runs, first) = recorded.map_or((Any, 1), |(_, _, runs, seed)| (*runs, *seed));
    search_from(runs, first, mutant, budget, jobs)
}

fn search_from(runs: Runs, first: u64, mutant: Mutant, budget: u64, jobs: usize) -> Result<Found, String> {
    let (next, found) = (AtomicU64::new(0), OnceLock::new());
    let try_next = || {
        let n = Some(next.fetch_add(1, Ordering::Relaxed)).filter(|n| *n < budget)?;
        let (runs, seed) = match runs {
            // Two of seven usual and harsh plans have bad replicas as well.
            Any => ([Usual, Harsh, Usual, Harsh, BadReplicas][n as usize % 5], first + n),
            _ => (runs, first + n),
        };
        if let Err(why) = run_with(runs, seed, Some(mutant))
            && run_with(runs, seed, None).is_ok()
        {
            found.get_or_init(|| Found { runs, seed, tries: n + 1, why });
        }
        found.get().is_none().then_some(())
    };
    // The recorded seed runs alone, as it mostly suffices.
    if try_next().is_some() {
        std::thread::scope(|scope| (0..jobs).for_each(|_| _ = scope.spawn(|| while try_next().is_some() {})));
    }
    found.into_inner().ok_or_else(|| format!("NOT found in {budget} runs"))
}

/// A panic of the product is a failure like others.
fn run_with(runs: Runs, seed: u64, mutant: Option<Mutant>) -> Result<(), String> {
    if let Scenario(scenario) = runs {
        return scenarios::run(scenario, seed, mutant);
    }
    let (harsh, bad_replicas) = (matches!(runs, Harsh), matches!(runs, BadReplicas));
    let options =
        Options { harsh, bad_replicas, coding: matches!(runs, Coding), mutant, ..Options::default() };
    run_caught(seed, &options).map(drop).map_err(|failure| failure.why)
}

#[cfg(test)]
mod tests {
    use super::*;
    use shards::mutant::on;

    #[test]
    fn only_a_run_that_fails_because_of_the_mutant_finds_it() {
        let search = |scenario| search_from(Scenario(scenario), 3, DirtyReads, 10, 2).map(|found| found.seed);
        assert_eq!(
            search(|seed| if on(DirtyReads) && seed == 7 { Err("lost".into()) } else { Ok(()) }),
            Ok(7)
        );
        assert_eq!(search(|seed| Ok(assert!(!on(DirtyReads) || seed != 3))), Ok(3), "a panic counts");
        assert!(search(|_| Ok(())).is_err());
        assert!(search(|_| Err("it fails anyway".into())).is_err());
        assert_eq!(named("dirty-reads"), Ok(DirtyReads));
        assert!(named("dirty").is_err_and(|why| why.contains("dirty-reads")));
    }
}
