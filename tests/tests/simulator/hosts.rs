//! What hosts are promised about each other's work, in the simulator.

use pstorage_tests::simulator::{extends_and_crashes, share_names};

const SEEDS: u64 = 3;

#[test]
fn acknowledged_extending_writes_outlive_their_client() {
    (1..=SEEDS).for_each(|seed| extends_and_crashes(seed).unwrap_or_else(|why| panic!("seed {seed}: {why}")));
}

#[test]
fn names_that_several_clients_change_and_open_are_linearizable() {
    (1..=SEEDS).for_each(|seed| share_names(seed).unwrap_or_else(|why| panic!("seed {seed}: {why}")));
}
