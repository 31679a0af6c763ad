//! Placement at the sizes of a hosting company. The scenarios run smaller forms with more seeds.

use pstorage_tests::simulator::placement;

#[test]
fn of_200_clones_on_24_servers_none_takes_twice_the_mean() {
    for seed in [3, 5, 9, 13] {
        placement::clones_spread(seed, 24, 200).unwrap_or_else(|why| panic!("seed {seed}: {why}"));
    }
}

#[test]
fn on_24_servers_200_clones_fill_the_cluster_before_any_write_fails() {
    placement::clones_fill_the_cluster(1, 24, 200).unwrap();
}

#[test]
fn of_40_servers_few_triples_are_fatal_and_many_servers_rebuild_one() {
    placement::replicas_keep_to_copysets(1).unwrap();
}

#[test]
fn fragments_converge_on_copysets_and_new_ones_begin_there() {
    placement::fragments_keep_to_copysets(1).unwrap();
}
