//! The lanes of a client agree with each other, and with its control node.

use pstorage_tests::simulator::{permits_are_recalled, sector_meets_block, write_arrives_late};

fn holds(scenario: fn(u64) -> Result<(), String>) {
    (1..=2).for_each(|seed| scenario(seed).unwrap_or_else(|why| panic!("seed {seed}: {why}")));
}

#[test]
fn a_write_of_a_sector_does_not_undo_a_write_of_its_block() {
    holds(sector_meets_block);
}

#[test]
fn no_lane_goes_on_after_a_truncation_or_a_revoked_lease() {
    holds(permits_are_recalled);
}

#[test]
fn a_write_that_a_lane_has_given_up_does_not_land_on_newer_data() {
    holds(write_arrives_late);
}
