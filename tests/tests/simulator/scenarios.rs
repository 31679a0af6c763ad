//! Every scenario holds. `simulator --scenarios` runs more seeds of each.

use pstorage_tests::simulator::scenarios;

/// Three seeds hit each of the three chunk servers.
#[test]
fn the_scenarios_hold() {
    for (name, scenario) in &scenarios::ALL[scenarios::TESTED_ELSEWHERE..] {
        for seed in 1..=3 {
            scenarios::run(*scenario, seed, None).unwrap_or_else(|why| panic!("{name}, seed {seed}: {why}"));
        }
    }
}
