//! Map pages that forks share, and new pages that begin in the delta log. Random work and crashes are in clones.rs.

use super::*;

const PAGES: u32 = 32;

fn roomy() -> StoreConfig {
    StoreConfig {
        capacity_bytes: 4 << 30,
        journal_bytes: 64 << 20,
        overlay_bytes: 64 << 20,
        map_cache_bytes: 64 << 20,
        ..config()
    }
}

/// Chunk 1 has an extent of ones in each of its map pages.
fn in_use() -> Bench {
    let mut b = Bench::open(TestIo::new(1), &roomy());
    (0..PAGES).for_each(|page| b.put(1, page * PAGE_BLOCKS, &[1; 16], 1));
    b.store.note_committed(ChunkId(1), Sequence(1));
    b.apply();
    b
}

impl Bench {
    fn fork(&mut self, from: u64, to: u64) {
        let ticket = self.clone_chunk(from, to);
        self.ok(ticket);
    }

    /// The contents of a file, to see whether anything has written to it.
    fn contents(&mut self, file: &str) -> Vec<u8> {
        let path = format!("shard-000/{file}");
        let len = self.io.disk().len_of(&path).unwrap();
        self.io.disk().peek(&path, 0, len as usize).unwrap()
    }
}

fn assert_ones(b: &mut Bench, chunk: u64) {
    (0..PAGES).for_each(|page| assert_eq!(b.read(chunk, page * PAGE_BLOCKS + 15, 2).unwrap(), [1, 0]));
}

#[test]
fn a_new_chunk_its_fork_and_their_small_writes_write_no_map_page() {
    let mut b = in_use();
    b.fork(1, 2);
    (0..8).for_each(|page| b.put(2, page * PAGE_BLOCKS + 3, &[2], 2));
    b.apply();
    assert_eq!(b.contents("maps").len(), 0);
    let mut b = b.crash(1);
    assert_eq!([1, 2].map(|chunk| b.read(chunk, 2, 3).unwrap()), [[1, 1, 1], [1, 2, 1]]);
    assert_ones(&mut b, 2);
    b.check_extents(0);
}

#[test]
fn a_fork_reads_only_the_pages_that_it_needs_and_counts_only_those_that_it_changes() {
    let mut b = in_use();
    b.compact(1);
    let mut b = b.crash(1);
    let (maps, shares) = (b.contents("maps"), b.contents("shares"));
    b.fork(1, 2);
    b.put(2, 3, &[2], 2);
    assert_eq!(b.read(2, 5 * PAGE_BLOCKS, 1).unwrap(), [1]);
    assert!(b.store.chunks.pending.contains(ChunkId(2)), "the read has waited for no checkpoint");
    b.apply();
    assert_eq!((b.store.map_stat().misses, b.store.space.shares.total()), (2, 1));
    assert_eq!(b.store.shared_bytes(), u64::from(PAGES) * EXTENT_BYTES);
    assert!(b.contents("maps") == maps && b.contents("shares") == shares);
    let mut b = b.crash(2);
    assert_eq!([1, 2].map(|chunk| b.read(chunk, 2, 3).unwrap()), [[1, 1, 1], [1, 2, 1]]);
    b.check_extents(0);
}

#[test]
fn no_number_of_forks_makes_a_write_wait_for_a_checkpoint() {
    let mut b = in_use();
    let checkpoint = b.store.writeback.last();
    for fork in 2..3000 {
        // More writes would be throttled, because this disk does no write-back.
        let tickets = [Some(b.clone_chunk(1, fork)), (fork % 10 == 9).then(|| b.write(fork, 3, &[2], 2))];
        b.settle_journal();
        tickets.into_iter().flatten().for_each(|ticket| b.ok_now(ticket));
        assert!(b.store.chunks.pending.contains(ChunkId(fork)), "fork {fork}");
    }
    assert!(b.store.writeback.committed() <= checkpoint);
    let mut b = b.crash(1);
    b.apply();
    assert_eq!([2, 9, 2999].map(|chunk| b.read(chunk, 3, 1).unwrap()), [[1], [2], [2]]);
    b.check_extents(0);
}

#[test]
fn a_copy_keeps_its_source_when_the_shared_page_is_rewritten_changed_and_deleted() {
    let mut b = in_use();
    b.compact(1);
    b.fork(1, 2);
    b.put(2, 3, &[2], 2);
    b.apply();
    for value in 3..6 {
        b.put(1, 0, &[value; 64], value.into());
        b.apply();
    }
    b.store.delete(&mut b.io, Ticket(0), ChunkId(1));
    b.ok(0);
    for chunk in 3..6 {
        b.put(chunk, 0, &[9; 64], 1);
        b.apply();
    }
    let mut b = b.crash(1);
    assert_eq!(b.read(2, 2, 3).unwrap(), [1, 2, 1]);
    assert_ones(&mut b, 2);
    b.check_extents(0);
}

#[test]
fn a_shared_page_is_compacted_once_and_can_be_read_at_each_step_of_that() {
    for steps in 0.. {
        let mut b = in_use();
        (2..5).for_each(|fork| b.fork(1, fork));
        b.apply();
        let mut b = b.crash(1);
        b.read(1, 0, 1).unwrap();
        let (early, held) = b.begin_read(2, 0, 1);
        b.store.chunks.change(ChunkId(1)).0.rewrite_page(0);
        b.store.start_checkpoint(&mut b.io);
        let step = |b: &mut Bench| {
            let op = b.io.pending().into_iter().find(|op| !held.contains(op))?;
            let result = b.io.complete(op).unwrap();
            Some(b.store.on_disk(&mut b.io, op, result))
        };
        let is_cut_short = (0..steps).all(|_| step(&mut b).is_some());
        let checkpoint: Vec<_> = b.io.pending();
        let (late, _) = b.begin_read(3, 0, 1);
        b.settle_without(&checkpoint);
        assert_eq!([b.result_so_far(late).unwrap(), b.result_of(early).unwrap()], [[1], [1]], "step {steps}");
        assert_eq!((b.io.disk().pages_of("shard-000/maps").len(), &b.damaged[..]), (1, &[][..]));
        if !is_cut_short {
            break;
        }
    }
}

/// Chunks 1 to 4 share a page whose block in `maps` is damaged. Only chunk 1 may have it in memory.
fn with_damaged_shared_page(is_in_memory: bool) -> Bench {
    let mut b = in_use();
    b.compact(1);
    (2..5).for_each(|fork| b.fork(1, fork));
    b.apply();
    let mut b = b.crash(1);
    if is_in_memory {
        b.read(1, 0, 1).unwrap();
    }
    let pair = b.pair_of(1);
    damage_map(b.io.disk(), pair);
    b
}

#[test]
fn a_lost_page_is_reported_at_once_for_all_its_sharers() {
    let mut b = with_damaged_shared_page(false);
    b.begin_read(3, 0, 1);
    while b.damaged.is_empty() {
        assert!(b.step(false));
    }
    assert_eq!(b.damaged.iter().map(|id| id.0).collect::<BTreeSet<_>>(), [1, 2, 3, 4].into());
    b.apply();
    b.apply();
    assert!((1..5).all(|chunk| b.read(chunk, 0, 1).unwrap_err().is_damage()));
    assert_eq!(b.store.used_bytes(), u64::from(PAGES - 1) * EXTENT_BYTES);
    b.check_extents(0);
}

#[test]
fn a_damaged_page_is_restored_for_all_by_a_sharer_that_has_it_in_memory() {
    let mut b = with_damaged_shared_page(true);
    b.store.sums(&mut b.io, Ticket(0), ChunkId(3), 0, 1, true);
    b.ok(0);
    b.apply();
    assert_eq!(b.damaged, []);
    let mut b = b.crash(1);
    (1..5).for_each(|chunk| assert_ones(&mut b, chunk));
    b.check_extents(0);
}

#[test]
fn a_write_to_a_shared_page_that_is_in_memory_is_new_data_and_its_extents_are_listed_as_shared() {
    let mut b = in_use();
    b.fork(1, 2);
    b.apply();
    assert_ones(&mut b, 1);
    assert!([1, 2].into_iter().all(|chunk| b.store.needs_room(ChunkId(chunk), &(3..4))));
    assert_eq!(b.list(1, 9).exclusive_bytes(), 0);
    b.store.delete(&mut b.io, Ticket(0), ChunkId(2));
    b.ok(0);
    assert!(!b.store.needs_room(ChunkId(1), &(3..4)));
    assert_eq!(b.list(1, 9).exclusive_bytes(), u64::from(PAGES) * EXTENT_BYTES);
}

#[test]
fn the_counts_of_scattered_extents_cost_a_copy_no_page_of_their_own() {
    let mut b = Bench::open(TestIo::new(1), &StoreConfig { capacity_bytes: 8 << 30, ..roomy() });
    // Each extent is counted on another page of `shares`.
    let mut gaps = Vec::new();
    for nth in 0..PAGE_EXTENTS {
        b.put(1, nth * EXTENT_BLOCKS, &[1; 16], 1);
        gaps.extend(b.store.space.extents.take_run(2048));
    }
    gaps.into_iter()
        .flat_map(|(first, count)| first..first + count)
        .for_each(|at| b.store.space.extents.release(at));
    b.store.note_committed(ChunkId(1), Sequence(1));
    b.fork(1, 2);
    b.apply();
    b.put(2, 3, &[2], 2);
    b.pass(CHECKPOINT_AFTER);
    let requests = std::iter::from_fn(|| b.step(false).then_some(())).count();
    assert!(requests <= 8 && b.store.space.shares.total() == 32, "{requests} requests");
    b.crash(1).check_extents(0);
}

#[test]
fn a_page_in_the_log_has_its_space_in_maps() {
    let mut b = Bench::new();
    b.io.preallocated = Some(Vec::new());
    b.put(1, 0, &[1], 1);
    b.apply();
    assert_eq!(b.io.preallocated, Some(vec![(0, 32 * pages::PAIR_BYTES as u64)]));
}
