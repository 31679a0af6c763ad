//! Reads at secondaries, hedged reads and relays.

use pstorage_tests::simulator::near;

fn holds(scenario: fn(u64) -> Result<(), String>) {
    (1..=3).for_each(|seed| scenario(seed).unwrap_or_else(|why| panic!("seed {seed}: {why}")));
}

#[test]
fn reads_go_to_this_host_and_avoid_a_slow_server() {
    holds(near::reads_go_to_the_nearest_replica);
}

#[test]
fn a_client_that_is_cut_from_the_primary_goes_on_through_a_relay() {
    holds(near::a_client_is_cut_from_the_primary);
}

#[test]
fn an_old_copy_answers_no_read() {
    holds(near::a_secondary_is_an_old_copy);
}

#[test]
fn a_read_never_returns_older_data_than_an_earlier_one() {
    holds(near::a_write_reaches_one_secondary);
}

#[test]
fn a_dropped_secondary_hides_no_write() {
    holds(near::a_secondary_is_dropped_during_a_write);
}
