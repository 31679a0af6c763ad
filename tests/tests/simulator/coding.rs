//! Erasure coding under faults. `simulator --coding` runs more seeds.

use pstorage_tests::simulator::coding::{
    LINE_SEEDS, REBASE_SEEDS, clones_are_recoded, line_is_thawed, snapshots_are_rebased,
};
use pstorage_tests::simulator::{Options, all_cores, campaign, run};

const SEEDS: u64 = 60;

#[test]
fn coding_seeds_hold() {
    let options = Options { coding: true, ..Options::default() };
    let totals = campaign(1..SEEDS + 1, &options, all_cores(), |totals| totals.failures.is_empty());
    println!("simulator: {totals}");
    if let Some(failure) = totals.failures.first() {
        panic!("{failure}");
    }
    #[rustfmt::skip]
    let expected = [
        "seals", "attaches", "rebases", "thaws", "rebuilds", "decoded blocks", "direct reads", "clones", "snapshots", "servers lost",
        "fragments that lose blocks", "runs with a shared base", "runs that thaw by overwriting", "recoveries",
        "forced quorums", "reads refused beyond M losses", "unpacked blocks", "offers of extents",
        "runs that change a code",
    ];
    for what in expected {
        assert!(totals.sum.coding.get(what).is_some_and(|count| *count > 0), "no {what}: {totals}");
    }
    assert!(totals.sum.struck.len() >= 15, "faults hit the steps of jobs: {totals}");
}

#[test]
fn a_coding_seed_is_one_run() {
    let options = Options { coding: true, ..Options::default() };
    for seed in 1..=3 {
        let [first, again] =
            [(); 2].map(|()| run(seed, &options).unwrap_or_else(|failure| panic!("{failure}")));
        assert_eq!((first.trace, first.events), (again.trace, again.events), "seed {seed}");
    }
}

#[test]
fn faults_strike_the_thaw_of_a_line_and_the_new_code_of_clones() {
    for seed in 1..=LINE_SEEDS {
        line_is_thawed(seed)
            .and_then(|()| clones_are_recoded(seed))
            .unwrap_or_else(|why| panic!("seed {seed}: {why}"));
    }
}

#[test]
fn servers_are_lost_at_each_step_of_a_rebase() {
    for seed in 1..=REBASE_SEEDS {
        snapshots_are_rebased(seed).unwrap_or_else(|why| panic!("seed {seed}: {why}"));
    }
}
