//! The budgets of requests to the metadata servers for small files.

use pstorage_tests::simulator::Unpacker;

const SEEDS: u64 = 3;

/// The budget must hold with write-back, and be one that a client without delegated directories misses.
fn check(budget: u64, requests: fn(Unpacker) -> Result<u64, String>) {
    for seed in 1..=SEEDS {
        let [with, without] =
            [true, false].map(|may_wait| Unpacker::new(seed, may_wait).and_then(requests).unwrap());
        println!("seed {seed}: {with} requests, and {without} without write-back");
        assert!(with < budget && without >= budget);
    }
}

#[test]
fn a_hundred_files_in_a_row_need_fewer_than_25_requests() {
    check(25, |mut unpacker| {
        let directory = unpacker.make_directory()?;
        unpacker.make_files(directory, 100)?;
        unpacker.count(|unpacker| unpacker.make_files(directory, 100))
    });
}

/// As `tar` does it: each directory gets its mode after its files.
#[test]
fn a_directory_of_five_files_needs_fewer_than_8_requests() {
    const DIRECTORIES: u64 = 20;
    fn make_tree(unpacker: &mut Unpacker) -> Result<(), String> {
        (0..DIRECTORIES).try_for_each(|_| {
            let directory = unpacker.make_directory()?;
            unpacker.make_files(directory, 5)?;
            unpacker.set_mode(directory)
        })
    }
    check(8 * DIRECTORIES, |mut unpacker| {
        make_tree(&mut unpacker)?;
        unpacker.count(make_tree)
    });
}
