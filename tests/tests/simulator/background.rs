//! The master's jobs after changes to a cluster. `simulator --background` runs more seeds.

use pstorage_tests::simulator::{Options, all_cores, campaign, mutants, scenarios};

const SEEDS: u64 = 40;

#[test]
fn background_seeds_hold() {
    let options = Options { background: true, ..Options::default() };
    let totals = campaign(1..SEEDS + 1, &options, all_cores(), |totals| totals.failures.is_empty());
    println!("simulator: {totals}");
    if let Some(failure) = totals.failures.first() {
        panic!("{failure}");
    }
    assert!(totals.sum.faults.len() >= 10, "all kinds of changes occur: {totals}");
    assert!(totals.sum.filled.full_copies > SEEDS, "replicas move: {totals}");
    for what in ["seals", "rebases", "thaws", "rebuilds"] {
        assert!(totals.sum.coding.get(what).is_some_and(|count| *count > 0), "no {what}: {totals}");
    }
}

#[test]
fn background_seeds_with_nearly_full_servers_hold() {
    let options = Options { background: true, ..Options::default() };
    for seed in [73, 112, 211, 241, 322, 335, 376, 491, 588, 675, 905] {
        let totals = campaign(seed..seed + 1, &options, 1, |_| true);
        assert!(totals.failures.is_empty(), "{}", totals.failures[0]);
    }
}

#[test]
#[cfg_attr(not(debug_assertions), ignore = "a release build has no mutants")]
fn each_check_of_the_jobs_can_fail() {
    for (mutant, name, expected) in [
        ("balance-by-mean-size", "thin-disks-come-to-rest", "do not come to rest"),
        ("recode-by-thaw", "encoding-changes-beside-a-guest", "copy more than is needed"),
        ("thaw-shares-nothing", "snapshots-are-thawed", "take more space than is needed"),
        ("jobs-reserve-nothing", "thaws-do-not-fit", "because jobs had filled"),
    ] {
        let (_, scenario) = scenarios::ALL.iter().find(|(of, _)| *of == name).expect(name);
        // Each seed must find the mutant. Which check does so first depends on the space that its last write leaves.
        let why =
            |seed| scenarios::run(*scenario, seed, Some(mutants::named(mutant).unwrap())).expect_err(mutant);
        assert!((1..=12).any(|seed| why(seed).contains(expected)), "{mutant}: {}", why(1));
    }
}
