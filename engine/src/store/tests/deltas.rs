//! The delta log: what it saves, how long it gets, and its damage. Random work and crashes are in clones.rs and cuts.rs.

use super::*;
use crate::store::pages::deltas::format::BlockId;
use shards::sim::Rng;

const CHUNKS: u64 = 40;
const PAGES: u32 = 8;

/// One block in each map page of many chunks.
fn scattered(map_cache_bytes: u64) -> Bench {
    let config = StoreConfig { map_cache_bytes, overlay_bytes: 8 << 20, ..config() };
    let mut b = Bench::open(TestIo::new(1), &config);
    (0..CHUNKS).for_each(|chunk| (0..PAGES).for_each(|page| b.put(chunk, page * PAGE_BLOCKS, &[1], 1)));
    b.apply();
    b
}

/// Overwrites random ones of these blocks, 50 for each checkpoint. Returns the values, and the writes of checkpoints.
fn overwrite(b: &mut Bench, checkpoints: u64) -> (BTreeMap<(u64, u32), u8>, usize) {
    let (mut random, mut values, mut requests) = (Rng::new(checkpoints), BTreeMap::new(), 0);
    for sequence in 2..2 + 50 * checkpoints {
        let (chunk, block) = (random.below(CHUNKS), random.below(PAGES.into()) as u32 * PAGE_BLOCKS);
        b.committed = Sequence(sequence - 1);
        b.put(chunk, block, &[sequence as u8], sequence);
        values.insert((chunk, block), sequence as u8);
        if sequence % 50 == 1 {
            b.pass(CHECKPOINT_AFTER);
            requests += std::iter::from_fn(|| b.step(false).then_some(())).count();
        }
    }
    (values, requests)
}

fn assert_has(b: &mut Bench, values: &BTreeMap<(u64, u32), u8>) {
    assert_eq!(b.broken, None);
    values.iter().for_each(|(&(chunk, block), value)| assert_eq!(b.read(chunk, block, 1).unwrap(), [*value]));
}

#[test]
fn a_scattered_overwrite_costs_little_more_than_its_own_request() {
    let requests = overwrite(&mut scattered(1 << 20), 100).1 as f64 / 5000.0;
    assert!(requests < 1.3, "{requests} requests");
}

#[test]
fn the_log_stays_short_and_a_start_finds_the_pages_and_the_index_in_it() {
    for map_cache_bytes in [4 * MAP_PAGE_MEMORY, 400 << 10] {
        let mut b = scattered(map_cache_bytes);
        let (values, _) = overwrite(&mut b, 200);
        let shape = b.store.chunks.deltas.shape();
        assert!((1..60).contains(&(shape.old_blocks + shape.current_blocks)), "{shape:?}");
        let infos = |b: &Bench| (0..CHUNKS).map(|id| b.store.chunk(ChunkId(id)).cloned()).collect::<Vec<_>>();
        let before = infos(&b);
        let mut b = b.crash(1);
        assert_eq!(infos(&b), before);
        assert_has(&mut b, &values);
        b.check_extents(0);
    }
}

#[test]
fn deltas_do_not_apply_to_a_later_version_of_their_page_or_to_the_next_chunk_in_the_slot() {
    let mut b = Bench::new();
    for (chunk, first, values) in [(1, 0, &[1; 16][..]), (2, 0, &[1; 16]), (1, 3, &[2]), (2, 3, &[2])] {
        b.put(chunk, first, values, 1);
        b.apply();
    }
    b.put(1, 0, &[3; 256], 2);
    b.store.delete(&mut b.io, Ticket(0), ChunkId(2));
    b.apply();
    b.put(3, 0, &[4; 16], 1);
    b.apply();
    let mut b = b.crash(1);
    assert_eq!(b.store.chunks[ChunkId(3)].slot, 1);
    assert_eq!([1, 3].map(|chunk| b.read(chunk, 2, 3).unwrap()), [[3; 3], [4; 3]]);
}

#[test]
fn a_block_with_one_good_copy_is_compacted_and_one_with_none_stops_the_start() {
    let first = BlockId { half: 0, number: 0 };
    let unreadable = |copy| {
        let rule = FaultRule::next(FaultOn::Read, "shard-000/deltas", FaultEffect::Eio).times(u32::MAX);
        rule.at(first.offset(copy)..first.offset(copy) + 1)
    };
    for (copy, is_unreadable, is_found_by_scrub) in [(0, false, false), (1, true, false), (1, false, true)] {
        let mut b = scattered(1 << 20);
        let (values, _) = overwrite(&mut b, 3);
        match is_unreadable {
            true => b.io.fault(unreadable(copy)),
            false => assert!(b.io.disk().flip_bit("shard-000/deltas", first.offset(copy) + 70, 1)),
        }
        let mut worse = b.io.crash_copy(CrashKind::Power, 1);
        worse.flip_bit("shard-000/deltas", first.offset(1 - copy) + 70, 1);
        let refusal =
            Bench::open(TestIo::with_disk(worse, 1), &b.config).broken.expect("both copies are bad");
        assert!(refusal.contains("shard-000/deltas is corrupt"), "{refusal}");

        let mut b = if is_found_by_scrub { b } else { b.crash(1) };
        let repaired = if is_found_by_scrub { b.read_back() } else { b.repaired.clone() };
        assert_eq!(repaired, ["shard-000/deltas"]);
        (0..8).for_each(|_| b.apply());
        assert!(!b.store.chunks.deltas.is_damaged());
        assert_eq!(b.store.chunks.deltas.shape().groups().find(|(group, _)| *group == first), None);
        assert_has(&mut b.crash(2), &values);
    }
}
