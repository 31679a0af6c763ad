//! Limits of files, in virtual time.

#[test]
fn limits_are_held_over_several_lanes_and_follow_changes() {
    pstorage_tests::simulator::limits_are_held(1).unwrap();
}
