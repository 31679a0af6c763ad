//! Clones that are durable by a record of the journal. Random work on them is in clones.rs.

use super::*;

const BLOCKS: u32 = 600;

/// Chunk 1 with extents, a small write and a large one that no checkpoint has. Returns its contents too.
fn with_original() -> (Bench, Vec<u8>) {
    let mut b = Bench::open(TestIo::new(1), &StoreConfig { overlay_bytes: 2 << 20, ..config() });
    b.put(1, 0, &[1; 544], 1);
    b.apply();
    b.put(1, 3, &[2], 2);
    b.put(1, 32, &[3; 16], 3);
    b.store.note_committed(ChunkId(1), Sequence(3));
    let contents = b.read(1, 0, BLOCKS).unwrap();
    (b, contents)
}

/// Clones chunk 1 to chunk 2, and writes to that, while no checkpoint advances. Returns the clone's contents.
fn clone_and_write(b: &mut Bench, original: &[u8]) -> Vec<u8> {
    let tickets = [b.clone_chunk(1, 2), b.write(2, 20, &[4], 4), b.write(2, 512, &[5; 64], 5)];
    b.settle_journal();
    tickets.into_iter().for_each(|ticket| b.ok_now(ticket));
    let mut contents = original.to_vec();
    contents[20] = 4;
    contents[512..576].fill(5);
    contents
}

#[test]
fn a_clone_is_written_and_read_before_any_checkpoint() {
    let (mut b, original) = with_original();
    let (checkpoint, used) = (b.store.writeback.last(), b.store.used_bytes());
    let clone = clone_and_write(&mut b, &original);
    for blocks in [0..BLOCKS, 20..21, 3..4, 19..22, 570..BLOCKS] {
        let expected = &clone[blocks.start as usize..blocks.end as usize];
        assert_eq!(b.read(2, blocks.start, blocks.len() as u32).unwrap(), expected);
    }
    let (crcs, ranges) = (b.store.chunks.crcs(ChunkId(2), 0..BLOCKS), b.store.allocated_ranges(ChunkId(2)));
    assert_eq!(b.store.writeback.last(), checkpoint);
    b.pass(MAP_CLONES_AFTER);
    b.settle();
    assert!(b.store.chunks.pending.is_empty());
    assert_eq!([1, 2].map(|chunk| b.read(chunk, 0, BLOCKS).unwrap()), [original, clone]);
    assert_eq!(
        (b.store.chunks.crcs(ChunkId(2), 0..BLOCKS), b.store.allocated_ranges(ChunkId(2))),
        (crcs, ranges)
    );
    assert_eq!(b.store.used_bytes() - used, 5 * EXTENT_BYTES, "what had waited in the original is shared");
    b.check_extents(0);
}

#[test]
fn a_clone_survives_a_crash_at_each_step_of_its_checkpoint_and_of_the_one_before() {
    for change in 0..4 {
        let (mut b, original) = with_original();
        b.pass(CHECKPOINT_AFTER);
        assert!(b.store.writeback.is_running());
        let clone = clone_and_write(&mut b, &original);
        // None of these may show in the clone.
        let ticket = match change {
            0 => b.write(1, 5, &[9], 6),
            1 => b.write(1, 32, &[9; 16], 6),
            2 => b.discard(1, 0, 64, 6),
            _ => {
                b.store.delete(&mut b.io, Ticket(0), ChunkId(1));
                0
            }
        };
        for seed in 0.. {
            let disk = b.io.crash_copy(CrashKind::Power, seed);
            let mut recovered = Bench::open(TestIo::with_disk(disk, seed), &b.config);
            assert_eq!(recovered.broken, None, "change {change}, step {seed}");
            assert_eq!(recovered.read(2, 0, BLOCKS).unwrap(), clone, "change {change}, step {seed}");
            recovered.check_extents(seed);
            if !b.step(true) {
                break;
            }
        }
        b.ok_now(ticket);
    }
}

#[test]
fn damage_in_a_large_write_of_the_original_does_not_give_the_clone_older_data() {
    let (mut b, original) = with_original();
    clone_and_write(&mut b, &original);
    let extent = b.store.chunks[ChunkId(1)].extent(2).unwrap();
    b.io.disk().flip_bit("shard-000/data", offset_in_data(extent, 32), 0);
    let mut b = b.crash(1);
    assert!(matches!(b.read(2, 32, 1), Err(StoreError::Checksum { .. })));
    assert_eq!(b.read(2, 33, 15).unwrap(), [3; 15]);
}

#[test]
fn records_that_contradict_a_pending_clone_are_refused() {
    use record::Kind::{Clone, Delete, Discard};
    let from = |id| Clone { from: ChunkId(id) };
    for (chunk, kind) in [(1, Delete), (2, Discard), (2, from(1)), (3, from(2)), (3, from(3))] {
        let (mut b, original) = with_original();
        clone_and_write(&mut b, &original);
        let blocks = 0..u32::from(kind == Discard);
        b.forge(record::Record::new(ChunkId(chunk), WriteVersion::default(), blocks, kind));
        assert!(b.crash(1).broken.is_some_and(|why| why.contains("a pending clone rules out")));
    }
}

#[test]
fn a_delete_gives_room_to_a_checkpoint_with_a_clone() {
    for file in ["shard-000/data", "shard-000/deltas"] {
        let (mut b, original) = with_original();
        b.put(3, 0, &[1; 256], 1);
        let mut clone = clone_and_write(&mut b, &original);
        b.io.fault(full(FaultOn::Write, file));
        b.apply();
        assert!(b.store.writeback.lacks_space());
        b.pass(CHECK_DISK_EVERY);
        b.space();
        // The checkpoint has reserved no extent for this block.
        b.put(2, 100, &[6], 6);
        clone[100] = 6;
        let before = b.store.space.extents.free();
        b.store.delete(&mut b.io, Ticket(0), ChunkId(3));
        b.ok(0);
        assert_eq!(b.store.space.extents.free() - before, 16, "{file}: only free extents are punched");
        b.io.disk().clear_faults();
        b.apply();
        let mut b = b.crash(1);
        assert_eq!([1, 2].map(|chunk| b.read(chunk, 0, BLOCKS).unwrap()), [original, clone]);
        b.check_extents(0);
    }
}

#[test]
fn the_copies_that_the_first_clone_will_need_count_in_the_file_system() {
    let (mut b, original) = with_original();
    clone_and_write(&mut b, &original);
    (0..32).for_each(|nth| b.put(2, nth * EXTENT_BLOCKS, &[6], 6 + u64::from(nth)));
    let (total, free) = b.io.disk().space();
    b.io.disk().set_capacity(total - free + DISK_RESERVE_BYTES + (1 << 20));
    b.pass(CHECK_DISK_EVERY);
    assert!(b.store.is_full_for(&mut b.io, ChunkId(3), &(0..1)));
}

#[test]
fn a_write_to_a_clone_waits_for_no_checkpoint_once_the_file_system_has_space_again() {
    let (mut b, original) = with_original();
    clone_and_write(&mut b, &original);
    b.store.admission.disk_is_full(b.io.now());
    b.pass(CHECK_DISK_EVERY);
    b.put(2, 100, &[6], 6);
    assert!(b.store.chunks.pending.contains(ChunkId(2)));
}

#[test]
fn a_block_that_is_gone_in_the_clone_is_no_block_of_zeros() {
    let (mut b, original) = with_original();
    clone_and_write(&mut b, &original);
    let (crcs, payload) = ([BlockCrc::GONE][..].into(), Buf::from_slice(&[0; BLOCK_BYTES]));
    let version = WriteVersion { sequence: Sequence(6), ..WriteVersion::default() };
    let op = WriteOp {
        chunk: ChunkId(2).into(),
        version,
        offset_bytes: 0,
        crcs,
        payload,
        is_owed: true,
        is_last: false,
    };
    b.store.write(&mut b.io, Ticket(0), op);
    b.ok(0);
    assert!(matches!(b.read(2, 0, 2), Err(StoreError::Gone { block: 0, .. })));
}

#[test]
fn damage_below_a_block_of_the_clone_is_not_the_clones() {
    let (mut b, original) = with_original();
    let clone = clone_and_write(&mut b, &original);
    let extent = b.store.chunks[ChunkId(1)].extent(1).unwrap();
    b.io.disk().flip_bit("shard-000/data", offset_in_data(extent, 20), 0);
    assert_eq!(b.read(2, 0, BLOCKS).unwrap(), clone);
    assert!(b.read(1, 20, 1).is_err());
}

#[test]
fn the_scrub_does_not_skip_a_clone() {
    let (mut b, original) = with_original();
    clone_and_write(&mut b, &original);
    assert_eq!(b.store.allocated_from(ChunkId(2), 0), Some(0..PAGE_BLOCKS));
}

#[test]
fn a_discard_waits_for_a_checkpoint_only_where_the_original_has_data() {
    for (first, waits) in [(544, false), (540, true)] {
        let (mut b, original) = with_original();
        let mut clone = clone_and_write(&mut b, &original);
        let checkpoint = b.store.writeback.last();
        let ticket = b.discard(2, first, 20, 6);
        b.ok(ticket);
        assert_eq!(b.store.writeback.last() > checkpoint, waits, " block {first}");
        clone[first as usize..][..20].fill(0);
        assert_eq!(b.read(2, 0, BLOCKS).unwrap(), clone);
        assert_eq!(b.crash(1).read(2, 0, BLOCKS).unwrap(), clone);
    }
}

#[test]
fn a_discard_at_each_step_of_the_checkpoint_survives_a_crash_at_each_later_one() {
    for steps in 0.. {
        let (mut b, original) = with_original();
        let mut clone = clone_and_write(&mut b, &original);
        b.pass(MAP_CLONES_AFTER);
        if !(0..steps).all(|_| b.step(true)) {
            return assert!(steps > 5);
        }
        let checkpoint = b.io.pending();
        let ticket = b.discard(2, 544, 20, 6);
        b.settle_without(&checkpoint);
        b.ok_now(ticket);
        clone[544..564].fill(0);
        // This write takes the discarded extent if that is free while the checkpoint still writes to it.
        let other = b.write(3, 0, &[7; 16], 1);
        for seed in 0.. {
            let disk = b.io.crash_copy(CrashKind::Power, seed);
            let mut recovered = Bench::open(TestIo::with_disk(disk, seed), &b.config);
            assert_eq!(recovered.read(2, 0, BLOCKS).unwrap(), clone, "steps {steps} and {seed}");
            recovered.check_extents(seed);
            if !b.step(true) {
                break;
            }
        }
        b.ok_now(other);
        b.apply();
        assert_eq!(b.read(2, 0, BLOCKS).unwrap(), clone);
        assert_eq!(b.read(3, 0, 16).unwrap(), [7; 16]);
        b.check_extents(steps);
    }
}

#[test]
fn clones_that_come_during_a_checkpoint_share_a_later_one() {
    let (mut b, original) = with_original();
    clone_and_write(&mut b, &original);
    b.pass(MAP_CLONES_AFTER);
    let running = b.store.writeback.last();
    for id in 3..20 {
        let ticket = b.clone_chunk(1, id);
        b.settle();
        b.ok_now(ticket);
    }
    assert_eq!(b.store.writeback.last(), running);
    b.pass(MAP_CLONES_AFTER);
    b.settle();
    assert!(b.store.chunks.pending.is_empty());
}
