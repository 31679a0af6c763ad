//! An outdated copy of a block neither replaces nor hides the current one.

use pstorage_tests::simulator::{
    last_write_is_forgotten, map_pages_are_old, repair_meets_old_donor, repair_meets_writes,
};

/// Three seeds hit each of the three chunk servers.
fn holds(scenario: fn(u64) -> Result<(), String>) {
    (1..=3).for_each(|seed| scenario(seed).unwrap_or_else(|why| panic!("seed {seed}: {why}")));
}

#[test]
fn repair_takes_no_block_from_an_old_copy() {
    holds(repair_meets_old_donor);
}

#[test]
fn repair_overwrites_no_newer_write() {
    holds(repair_meets_writes);
}

#[test]
fn a_write_above_all_watermarks_outlasts_a_server_that_forgets_it() {
    holds(last_write_is_forgotten);
}

#[test]
fn old_map_pages_hide_no_write() {
    holds(map_pages_are_old);
}
