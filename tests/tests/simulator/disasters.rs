//! The loss of the metadata quorum. `PSTORAGE_DISASTER_SEEDS=500` runs more seeds.

use pstorage_tests::simulator::{forced_quorum, outdated_copy};

fn hold(scenario: fn(u64) -> Result<(), String>, usual: u64) {
    let seeds =
        std::env::var("PSTORAGE_DISASTER_SEEDS").map_or(usual, |text| text.parse().expect("a number"));
    let failure = |seed| scenario(seed).err().map(|why| format!("seed {seed}: {why}"));
    let failures: Vec<String> = (1..=seeds).filter_map(failure).collect();
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
fn a_forced_quorum_of_the_newest_server_loses_nothing() {
    hold(forced_quorum, 6);
}

#[test]
fn an_outdated_copy_of_the_metadata_brings_back_all_acknowledged_data() {
    hold(outdated_copy, 12);
}
