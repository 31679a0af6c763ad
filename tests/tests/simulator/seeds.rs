//! The simulator in `cargo test`: many seeds, and a check that a seed always gives the same run.

use pstorage_tests::simulator::{
    Fault, Options, Place, Plan, Totals, What, all_cores, begins_to_encrypt, campaign, disk_of_master_hangs,
    disk_of_master_is_slow, disks_are_full, in_turns, last_one_restarts, last_one_stalls,
    last_writes_are_lost, one_dies, removed_one_is_needed, run, run_plan, scrub_meets_old_copy,
    snapshot_arrives_twice, snapshots_decay,
};
use std::time::Duration;

/// As many as two slow cores run in a few minutes; `simulator --seeds` runs more.
const SEEDS: u64 = 200;

/// Seeds for [`Plan::harsh`].
const HARSH_SEEDS: u64 = 15;

/// Seeds for [`Plan::with_bad_replicas`].
const BAD_REPLICA_SEEDS: u64 = 4;

fn hold(seeds: u64, options: &Options) -> Totals {
    let totals = campaign(1..seeds + 1, options, all_cores(), |t| t.failures.is_empty());
    println!("simulator: {totals}");
    if let Some(failure) = totals.failures.first() {
        panic!("{failure}");
    }
    assert_eq!(totals.seeds, seeds);
    totals
}

#[test]
fn the_seeds_hold() {
    let totals = hold(SEEDS, &Options::default());
    let sum = &totals.sum;
    assert!(
        sum.done_ops > 500 * SEEDS && sum.faults.len() >= 9 && sum.small_files_seen > SEEDS / 4,
        "the simulator does its work: {totals}"
    );
    assert!(sum.snapshot_checks > SEEDS / 2, "snapshots are taken and compared: {totals}");
    assert!(sum.looks > SEEDS, "clients look at files: {totals}");
    assert!(sum.shared_names > 10 * SEEDS, "clients share names: {totals}");
    for fault in
        ["directory put back", "file put back", "lying disk and a crash", "damaged journal", "foreign server"]
    {
        assert!(sum.faults.contains_key(fault), "no {fault}: {totals}");
    }
    let filled = sum.filled;
    let rare = [sum.cache_hits, sum.taken_over, sum.slow_rests, filled.catch_ups, filled.full_copies];
    assert!(!rare.contains(&0), "cache hits, take-overs, rests, catch-ups and full copies occur: {totals}");
}

#[test]
fn harsh_seeds_hold() {
    hold(HARSH_SEEDS, &Options { harsh: true, ..Options::default() });
}

#[test]
fn seeds_with_confined_clients_hold() {
    let totals = hold(3, &Options { tenants: true, ..Options::default() });
    assert!(totals.sum.done_ops > 1000, "the tenants work: {totals}");
    (1..=2).for_each(|seed| pstorage_tests::simulator::file_leaves_subtree(seed).unwrap());
}

#[test]
fn seeds_with_bad_replicas_hold() {
    let totals = hold(BAD_REPLICA_SEEDS, &Options { bad_replicas: true, ..Options::default() });
    for fault in ["directory put back", "bit rot on all servers"] {
        assert!(totals.sum.faults.contains_key(fault), "no {fault}: {totals}");
    }
}

#[test]
fn without_faults_only_what_others_hold_is_refused() {
    let options = Options { faults: Some(Vec::new()), ..Options::default() };
    for seed in 1..=10 {
        let report = run(seed, &options).unwrap_or_else(|failure| panic!("{failure}"));
        let held = ["open: FileBusy", "open: HolderAway", "request: FileBusy"];
        let all_held = report.errors.keys().all(|error| held.contains(&error.as_str()));
        assert!(all_held, "seed {seed}: {:?}", report.errors);
    }
}

#[test]
fn a_file_that_grows_and_is_cut_and_zeroed_holds_what_was_written() {
    for seed in 1..=10 {
        in_turns(seed, 300).unwrap_or_else(|why| panic!("seed {seed}: {why}"));
    }
}

#[test]
fn one_seed_is_one_run() {
    for seed in [3, 104] {
        let run = || run(seed, &Options::default()).unwrap_or_else(|failure| panic!("{failure}"));
        let (first, again) = (run(), run());
        assert_eq!(
            (first.trace, first.events, first.done_ops),
            (again.trace, again.events, again.done_ops),
            "seed {seed}: two runs differ: something depends on more than the seed"
        );
    }
}

/// The vote of a removed server is needed until raft has completed the removal.
#[test]
fn metadata_servers_can_be_removed_down_to_one() {
    let options = Options::default();
    for (seed, apart_ms) in [(1, 20), (2, 400), (3, 4000)] {
        let mut plan = Plan::of_seed(seed, options.chaos);
        plan.shape.mds = 3;
        let remove = |n| Fault {
            at: Duration::from_millis(1000 + (2 - n) as u64 * apart_ms),
            lasts: Duration::ZERO,
            what: What::RemoveMds(n),
        };
        plan.faults = vec![remove(2), remove(1)];
        run_plan(&plan, &options).unwrap_or_else(|failure| panic!("{apart_ms} ms apart: {failure}"));
    }
}

#[test]
fn a_removed_metadata_server_votes_until_the_others_can_go_on_without_it() {
    removed_one_is_needed().unwrap_or_else(|why| panic!("{why}"));
    last_one_stalls().unwrap_or_else(|why| panic!("with a disk that stalls: {why}"));
}

#[test]
fn the_last_metadata_server_does_not_need_the_removed_ones_after_a_restart() {
    last_one_restarts().unwrap_or_else(|why| panic!("{why}"));
}

/// A server that was cut off while another one was added does not know the address of that one, but must answer it: the
/// new one is the master by then, as a removed master hands over to the newest server.
#[test]
fn a_metadata_server_that_missed_an_addition_follows_the_added_one() {
    let options = Options::default();
    for seed in 1..=4 {
        let mut plan = Plan::of_seed(seed, options.chaos);
        plan.shape.mds = 4;
        let fault = |at_ms, lasts_ms, what| {
            let (at, lasts) = (Duration::from_millis(at_ms), Duration::from_millis(lasts_ms));
            Fault { at, lasts, what }
        };
        plan.faults = vec![
            fault(1000, 8000, What::Isolation(Place::Mds(0))),
            fault(3000, 0, What::AddMds),
            fault(5000, 0, What::RemoveMds(1)),
            fault(6000, 0, What::RemoveMds(2)),
        ];
        run_plan(&plan, &options).unwrap_or_else(|failure| panic!("{failure}"));
    }
}

#[test]
fn a_master_whose_disk_hangs_makes_way_for_another() {
    let told = disk_of_master_hangs().unwrap_or_else(|why| panic!("{why}"));
    assert!(told.iter().any(|event| event.contains("became master")), "{told:?}");
    // It does not know yet what the others have.
    assert!(!told.iter().any(|event| event.contains("lags behind")), "{told:?}");
    assert!(!told.iter().any(|event| event.ends_with(" is active")), "no server was away: {told:?}");
}

#[test]
fn a_master_whose_disk_is_slow_makes_way_for_another() {
    disk_of_master_is_slow().unwrap_or_else(|why| panic!("{why}"));
}

#[test]
fn metadata_servers_without_room_still_delete() {
    for one_died in [false, true] {
        disks_are_full(one_died).unwrap_or_else(|why| panic!("one died: {one_died}: {why}"));
    }
}

#[test]
fn a_dead_metadata_server_is_told_once() {
    let told = one_dies().unwrap_or_else(|why| panic!("{why}"));
    let silent: Vec<_> = told.iter().filter(|event| event.ends_with("does not answer")).collect();
    assert_eq!(silent.len(), 1, "{told:?}");
}

/// The master looks at the chunk servers every 500 ms, and they need 400 ms to come back through TLS.
#[test]
fn a_cluster_that_begins_to_encrypt_does_not_look_as_if_servers_had_failed() {
    for rest_ms in [3000, 3250] {
        let told = begins_to_encrypt(Duration::from_millis(rest_ms)).unwrap_or_else(|why| panic!("{why}"));
        assert!(!told.iter().any(|event| event.contains("inactive")), "{told:?}");
    }
}

#[test]
fn no_replica_leaves_its_set_when_a_cluster_under_load_begins_to_encrypt() {
    let options = Options::default();
    for seed in 1..=8 {
        let mut plan = Plan::of_seed(seed, options.chaos);
        (plan.shape.cs, plan.shape.bad_disk) = (3, None);
        let what = What::Configure("net.encrypt", 1);
        plan.faults = vec![Fault { at: Duration::from_secs(2), lasts: Duration::ZERO, what }];
        let filled = run_plan(&plan, &options).unwrap_or_else(|failure| panic!("{failure}")).filled;
        // Chunks that are made while a server is on its way back to the master get a full copy there later.
        assert_eq!(filled.catch_ups, 0, "seed {seed}");
    }
}

/// Each leads some of the chunks.
#[test]
fn writes_that_a_disk_loses_before_its_server_dies_are_on_the_others() {
    for server in 0..3 {
        last_writes_are_lost(server).unwrap_or_else(|why| panic!("server {server}: {why}"));
    }
}

/// As the primary, and as each secondary.
#[test]
fn the_scrub_finds_an_old_copy_that_no_client_reads() {
    for server in 0..3 {
        scrub_meets_old_copy(server).unwrap_or_else(|why| panic!("server {server}: {why}"));
    }
}

#[test]
fn a_damaged_snapshot_is_not_sent_for_ever() {
    snapshots_decay().unwrap_or_else(|why| panic!("{why}"));
}

#[test]
fn a_snapshot_that_arrives_twice_is_stored_once() {
    snapshot_arrives_twice().unwrap_or_else(|why| panic!("{why}"));
}

#[test]
fn the_feature_level_rises_under_faults_and_foreign_servers_stay_out() {
    use pstorage_tests::simulator::upgrades;
    for seed in 1..=4 {
        upgrades(seed, false).unwrap_or_else(|why| panic!("seed {seed}: {why}"));
    }
    let why = upgrades(1, true).expect_err("an intruder with the cluster's identity does harm");
    assert!(why.contains("stopped by itself") || why.contains("has taken the cluster's identity"), "{why}");
}
