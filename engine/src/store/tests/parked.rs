//! Blocks that stay in the journal after their checkpoint. Random work and crashes are in clones.rs and cuts.rs.

use super::*;
use crate::store::parked::idle::IDLE_AFTER;

/// Overwrites the first eight blocks of chunk 1, and runs a checkpoint.
fn overwrite(b: &mut Bench, value: u8) {
    b.put(1, 0, &[value; 8], value.into());
    b.store.note_committed(ChunkId(1), Sequence(value.into()));
    b.apply();
}

/// Chunk 1 has an extent of ones. Its first eight blocks are threes, which only the journal has.
fn with_parked_blocks() -> Bench {
    let mut b = Bench::on_flash();
    b.put(1, 0, &[1; 16], 1);
    overwrite(&mut b, 2);
    overwrite(&mut b, 3);
    assert_eq!((b.store.disk.parked.count(), at_home(&mut b), b.store.journal_fill().0), (8, 2, 0));
    b
}

/// What `data` has in its first block.
fn at_home(b: &mut Bench) -> u8 {
    b.io.disk().peek("shard-000/data", 0, 1).unwrap()[0]
}

/// Fills the journal so many times with blocks of another chunk that are written once.
fn go_round(b: &mut Bench, laps: u64) {
    let end = b.store.disk.journal.end().0 + laps * b.store.disk.journal.total_bytes();
    while b.store.disk.journal.end().0 < end {
        b.put(9, b.next as u32 * 8, &[9; 8], b.next);
    }
    b.apply();
}

#[test]
fn a_block_that_is_written_again_and_again_goes_home_when_the_ring_comes_round() {
    let mut b = with_parked_blocks();
    (4..100).for_each(|value| overwrite(&mut b, value));
    assert!(b.store.disk.journal.end().0 > 3 * b.store.disk.journal.total_bytes());
    assert_eq!((at_home(&mut b), b.read(1, 7, 2).unwrap()), (2, vec![99, 1]));
    go_round(&mut b, 1);
    assert_eq!((at_home(&mut b), b.store.parked_bytes()), (99, 0));
    assert_eq!(b.crash(1).read(1, 7, 2).unwrap(), [99, 1]);
}

#[test]
fn parked_blocks_make_room_for_a_record_that_waits() {
    let mut b = with_parked_blocks();
    let limits = b.store.disk.parking.expect("blocks are parked");
    while b.store.disk.journal.occupied_bytes() + (64 << 10) < limits.window_bytes {
        b.put(9, b.next as u32 * 8, &[9; 8], b.next);
    }
    b.apply();
    assert_eq!(b.store.disk.parked.count(), 8);
    let tickets: Vec<_> = (0..40).map(|nth| b.write(8, nth * 16, &[8; 15], 1)).collect();
    assert!(b.store.writes.stalled() > 0);
    tickets.into_iter().for_each(|ticket| _ = b.ok(ticket));
    assert_eq!(at_home(&mut b), 3);
}

#[test]
fn a_start_reads_no_parked_block_and_keeps_all() {
    let mut b = with_parked_blocks().crash(1);
    assert_eq!((b.store.disk.parked.count(), b.store.chunks.backlog.generation), (8, 0));
    assert_eq!(b.read(1, 7, 2).unwrap(), [3, 1]);
    go_round(&mut b, 2);
    assert_eq!((at_home(&mut b), b.read(1, 7, 2).unwrap()), (3, vec![3, 1]));
}

#[test]
fn parked_blocks_outlive_the_generations_of_the_delta_log() {
    let config = StoreConfig { is_flash: Some(true), ..config() };
    let mut b = Bench::open(TestIo::new(1), &config);
    b.put(1, 0, &[1; 16], 1);
    (2..4).for_each(|value| overwrite(&mut b, value));
    for sequence in 1..40 {
        b.put(2, sequence, &[1], sequence.into());
        b.apply();
    }
    let mut b = b.crash(1);
    assert_eq!((at_home(&mut b), b.read(1, 7, 2).unwrap()), (2, vec![3, 1]));
}

#[test]
fn nothing_is_parked_on_a_hard_disk_in_a_small_journal_or_below_level_9() {
    let flash = Bench::on_flash().config;
    for (level, config) in [
        (FeatureLevel::NEWEST, StoreConfig { is_flash: Some(false), ..flash.clone() }),
        (FeatureLevel::NEWEST, StoreConfig { overlay_bytes: 512 << 10, ..flash.clone() }),
        (FeatureLevel::L8, flash),
    ] {
        let mut b = at_level(level, || Bench::open(TestIo::new(1), &config));
        (1..5).for_each(|value| overwrite(&mut b, value));
        assert_eq!(at_home(&mut b), 4);
    }
}

#[test]
fn parked_blocks_go_home_on_an_idle_disk_on_a_full_one_and_before_the_journal_moves() {
    let mut idle = with_parked_blocks();
    idle.rest(2 * IDLE_AFTER.as_secs() as u32 + 1);

    let mut full = with_parked_blocks();
    full.io.disk().set_capacity(DISK_RESERVE_BYTES);
    full.pass(LOOK_AT_DISK_EVERY);
    full.put(1, 9, &[1], 4);
    full.apply();

    let b = with_parked_blocks();
    let mut moved = Bench::start(TestIo::with_disk(b.io.crash(CrashKind::Power, 1), 1), &b.config);
    moved.store.drain_journal_first();
    moved.settle();

    for mut b in [idle, full, moved] {
        assert_eq!((at_home(&mut b), b.store.disk.journal.occupied_bytes()), (3, 0));
        // The log still has the records of the blocks, and they must not count when others are parked.
        b.io.disk().set_capacity(1 << 40);
        b.pass(LOOK_AT_DISK_EVERY);
        b.put(1, 0, &[5; 16], 5);
        (0..3).for_each(|value| {
            b.put(2, 0, &[value + 1], 1);
            b.apply();
        });
        b.put(3, 0, &[6; 16], 1);
        b.apply();
        let mut b = b.crash(2);
        assert_eq!((b.store.disk.parked.count(), b.read(3, 0, 16).unwrap()), (1, vec![6; 16]));
    }
}

#[test]
fn a_fork_shares_parked_blocks_and_copies_them_from_the_journal() {
    let mut b = with_parked_blocks();
    let ticket = b.clone_chunk(1, 2);
    b.ok(ticket);
    b.apply();
    assert_eq!((at_home(&mut b), b.list(2, 1).extents[0].same_as), (2, 1));
    // So few blocks would stay in the base that all are copied.
    b.put(2, 2, &[4; 14], 4);
    b.apply();
    let mut b = b.crash(1);
    assert_eq!([1, 2].map(|chunk| b.read(chunk, 1, 2).unwrap()), [[3, 3], [3, 4]]);
    b.check_extents(0);
}

#[test]
fn the_next_owner_of_an_extent_does_not_get_its_parked_blocks() {
    for crashes in [false, true] {
        let mut b = with_parked_blocks();
        b.put(1, 0, &[4; 16], 4);
        b.put(2, 0, &[5; 16], 1);
        assert_eq!(b.store.chunks[ChunkId(2)].extent(0), Some(0));
        let mut b = if crashes { b.crash(1) } else { b };
        go_round(&mut b, 1);
        assert_eq!(b.read(2, 0, 16).unwrap(), [5; 16]);
    }
}

#[test]
fn the_scrub_finds_a_damaged_parked_block_and_a_write_repairs_it() {
    let mut b = with_parked_blocks();
    let (_, offset) = b.store.disk.locate(5 * BLOCK_BYTES as u64);
    assert!(b.io.disk().flip_bit("shard-000/journal", offset + 9, 1));
    let mut b = b.crash(1);
    b.store.verify(&mut b.io, Ticket(0), ChunkId(1), 0, 16, Pass::Scrub);
    assert!(matches!(b.result_of(0), Err(StoreError::Checksum { block: 5, .. })));
    b.put(1, 5, &[3], 4);
    go_round(&mut b, 2);
    assert_eq!(b.read(1, 0, 8).unwrap(), [3; 8]);
}
