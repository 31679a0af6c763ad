//! The master's jobs after changes to a cluster. `simulator --background` runs more seeds.

use pstorage_tests::simulator::{Options, all_cores, campaign};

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
