//! The simulator's checks can fail: it finds the mutants that need only a few runs. `cargo xtask mutants` looks for all.

use pstorage_tests::simulator::{all_cores, mutants};

#[test]
#[cfg_attr(not(debug_assertions), ignore = "a release build has no mutants")]
fn the_quick_mutants_are_found() {
    for mutant in mutants::quick() {
        let found = mutants::search(mutant, mutants::QUICK_BUDGET, all_cores());
        println!("{mutant:?}: {}", found.unwrap_or_else(|why| panic!("{mutant:?}: {why}")));
    }
}
