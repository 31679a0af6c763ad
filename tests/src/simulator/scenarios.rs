//! The scenarios by name. A scenario is a short run that arranges one interleaving, where a plan leaves that to chance.

use super::campaign::catch_panic;
use super::{disasters, fences, hosts, lane_races, late_writes, locks, mds_disks, stale_copies};
use shards::sabotage::{Sabotage, choose};

pub type Scenario = fn(u64) -> Result<(), String>;

/// So many seeds from 1 on cover the variants of every scenario.
pub const VARIANTS: u64 = 12;

/// So many scenarios at the head of [`ALL`] have tests of their own.
pub const TESTED_ELSEWHERE: usize = 7;

pub const ALL: &[(&str, Scenario)] = &[
    ("outdated-metadata", disasters::outdated_copy),
    ("permits-are-recalled", lane_races::permits_are_recalled),
    ("sector-meets-block", lane_races::sector_meets_block),
    ("lane-write-arrives-late", lane_races::write_arrives_late),
    ("extends-and-crashes", hosts::extends_and_crashes),
    ("share-names", hosts::share_names),
    ("removed-mds-is-needed", |_| mds_disks::removed_one_is_needed()),
    ("primary-fails-amid-a-write", late_writes::primary_fails_amid_a_write),
    ("read-meets-an-uncommitted-write", late_writes::read_meets_an_uncommitted_write),
    ("chain-delivers-late", late_writes::chain_delivers_late),
    ("backfill-meets-writes", late_writes::backfill_meets_writes),
    ("backfill-is-reported-late", late_writes::backfill_is_reported_late),
    ("power-fails-amid-journal-writes", late_writes::power_fails_amid_journal_writes),
    ("writer-is-heard-late", late_writes::writer_is_heard_late),
    ("fenced-with-its-primary", fences::fenced_with_its_primary),
    ("deposed-master-wakes-up", fences::deposed_master_wakes_up),
    ("fenced-host-returns", fences::fenced_host_returns),
    ("reader-outlives-its-lease", late_writes::reader_outlives_its_lease),
    ("client-dies-after-a-sync", late_writes::client_dies_after_a_sync),
    ("client-dies-after-a-sync-of-names", late_writes::client_dies_after_a_sync_of_names),
    ("forks-replace-maps", lane_races::forks_replace_maps),
    ("appends-meet-other-changes", lane_races::appends_meet_other_changes),
    ("encrypted-writes-are-repeated", lane_races::encrypted_writes_are_repeated),
    ("snapshots-meet-writers", super::snapshots::snapshots_meet_writers),
    ("rollback-meets-a-lost-writer", super::snapshots::rollback_meets_a_lost_writer),
    ("rollback-meets-a-reader", super::snapshots::rollback_meets_a_reader),
    ("clone-meets-an-encoding", super::redundancy::clone_meets_an_encoding),
    ("quota-meets-the-trash", super::housekeeping::quota_meets_the_trash),
    ("trash-expires", super::housekeeping::trash_expires),
    ("clocks-are-wrong", super::housekeeping::clocks_are_wrong),
    ("tenant-hoards-snapshots", super::housekeeping::tenant_hoards_snapshots),
    ("host-is-in-maintenance", super::maintenance::host_is_in_maintenance),
    ("host-in-maintenance-is-needed", super::maintenance::host_in_maintenance_is_needed),
    ("hosts-take-turns-to-stop", super::maintenance::hosts_take_turns_to_stop),
    ("large-server-is-dropped", super::maintenance::large_server_is_dropped),
    ("predecessor-is-heard-late", super::takeover::predecessor_is_heard_late),
    ("predecessor-is-heard-after-a-reader", super::takeover::predecessor_is_heard_after_a_reader),
    ("requests-are-sent-again", super::takeover::requests_are_sent_again),
    ("successor-keeps-promises", super::takeover::successor_keeps_promises),
    ("servers-return-after-a-salvage", super::salvage::servers_return_after_a_salvage),
    ("backup-lacks-newer-data", super::salvage::backup_lacks_newer_data),
    ("directory-is-old", stale_copies::directory_is_old),
    ("all-replicas-are-damaged", stale_copies::all_replicas_are_damaged),
    ("repair-meets-old-donor", stale_copies::repair_meets_old_donor),
    ("repair-meets-writes", stale_copies::repair_meets_writes),
    ("last-write-is-forgotten", stale_copies::last_write_is_forgotten),
    ("map-pages-are-old", stale_copies::map_pages_are_old),
    ("copy-has-a-gap", stale_copies::copy_has_a_gap),
    ("write-above-a-gap-is-forgotten", stale_copies::write_above_a_gap_is_forgotten),
    ("journal-loses-its-end", stale_copies::journal_loses_its_end),
    ("quorum-is-destroyed", super::archive::quorum_is_destroyed),
    ("deletions-wait-for-the-archive", super::archive::deletions_wait_for_the_archive),
    ("shard-hangs", super::heartbeats::shard_hangs),
    ("session-of-a-shard-stalls", super::heartbeats::session_of_a_shard_stalls),
    ("guest-waits", super::outages::guest_waits),
    ("guest-waits-for-hung-disks", super::outages::guest_waits_for_hung_disks),
    ("host-of-master-dies", super::outages::host_of_master_dies),
    ("guests-keep-their-disks", super::keepers::guests_keep_their_disks),
    ("guests-migrate-on-mounts", super::guests::guests_migrate_on_mounts),
    ("hosts-lock-ranges", locks::hosts_lock_ranges),
    ("delegate-is-cut-off", locks::delegate_is_cut_off),
    ("locks-order-data", locks::locks_order_data),
    ("lock-outlasts-its-session", locks::lock_outlasts_its_session),
    ("locks-meet-the-upgrade", locks::locks_meet_the_upgrade),
    ("reader-keeps-a-removed-file", locks::reader_keeps_a_removed_file),
    ("clones-are-repaired", super::relatives::clones_are_repaired),
    ("fork-is-repaired-from-its-original", super::relatives::fork_is_repaired_from_its_original),
    ("original-is-rewritten", super::relatives::original_is_rewritten),
    ("lender-is-written", super::relatives::lender_is_written),
    ("chunks-are-forked-ahead", super::relatives::chunks_are_forked_ahead),
    ("runs-are-forked-ahead", super::relatives::runs_are_forked_ahead),
    ("fork-passes-checkpoint", super::relatives::fork_passes_checkpoint),
    ("fork-is-late", super::relatives::fork_is_late),
    ("clones-are-trimmed", super::placement::clones_are_trimmed),
    ("clones-spread", |seed| super::placement::clones_spread(seed, 12, 40)),
    ("clones-fill-the-cluster", |seed| super::placement::clones_fill_the_cluster(seed, 6, 32)),
    ("rack-of-a-full-cluster-is-lost", super::full_cluster::rack_of_a_full_cluster_is_lost),
    ("trash-yields-to-new-data", super::full_cluster::trash_yields_to_new_data),
    ("forks-share-entries", super::first_writes::forks_share_entries),
    ("discard-follows-fork", super::first_writes::discard_follows_fork),
    ("forks-amid-faults", super::first_writes::forks_amid_faults),
    ("spares-are-returned", super::first_writes::spares_are_returned),
    ("write-meets-returned-spare", super::first_writes::write_meets_returned_spare),
    ("forks-share-map-pages", super::shared_pages::forks_share_map_pages),
    ("lead-follows-writer", super::leads::lead_follows_writer),
    ("lead-moves-amid-faults", super::leads::lead_moves_amid_faults),
    ("lead-rests-between-writers", super::leads::lead_rests_between_writers),
    ("guest-floods-hard-disks", super::hard_disks::guest_floods_hard_disks),
    ("flooded-disk-fails", super::hard_disks::flooded_disk_fails),
    ("clones-beside-a-flood", super::hard_disks::clones_beside_a_flood),
    ("disk-hangs", super::progress::disk_hangs),
    ("mds-change-addresses", super::addresses::mds_change_addresses),
    ("two-disks-hang", super::progress::two_disks_hang),
    ("rebuild-keeps-its-share", super::rebuild_share::rebuild_keeps_its_share),
    ("server-is-slow", super::progress::server_is_slow),
    ("port-loses-packets", super::progress::port_loses_packets),
    ("port-is-closed", super::progress::port_is_closed),
    ("port-flaps", super::progress::port_flaps),
    ("one-link-is-bad", super::progress::one_link_is_bad),
    ("all-stall-alike", super::progress::all_stall_alike),
];

/// Runs a scenario, with or without a mutant. A panic of the product is a failure like others.
pub fn run(scenario: Scenario, seed: u64, mutant: Option<Sabotage>) -> Result<(), String> {
    choose(mutant);
    let outcome = catch_panic(|| scenario(seed));
    choose(None);
    outcome?
}
