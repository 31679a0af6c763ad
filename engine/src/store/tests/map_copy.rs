//! The copy of the map pages on the SSD.

use super::*;

const COPY: &str = "ssd/shard-000.maps";
const PAGES: u32 = 40;

/// After a restart: chunk 1 has a block in each of many map pages, some of which have deltas.
fn restarted(has_copy_at_first: bool) -> Bench {
    let mut io = TestIo::new(1);
    io.disk().touch(COPY);
    io.disk().poke(COPY, 0, &[0; 1 << 20]);
    let with_copy = StoreConfig { map_copy_path: Some(COPY.into()), ..config() };
    let mut b = Bench::open(io, &if has_copy_at_first { with_copy.clone() } else { config() });
    for (step, value) in [(1, 9), (2, 1), (1, 1)] {
        (0..PAGES).step_by(step).for_each(|page| b.put(1, page * PAGE_BLOCKS, &[value], 1));
        if value == 9 {
            b.apply();
            b.compact(1);
        }
        b.apply();
    }
    Bench::open(TestIo::with_disk(b.io.crash(CrashKind::Process, 1), 1), &with_copy)
}

/// Returns how many pages were read from `maps`.
fn read_all(b: &mut Bench) -> u32 {
    let before = b.store.map_stat();
    (0..PAGES).for_each(|page| assert_eq!(b.read(1, page * PAGE_BLOCKS, 1).unwrap(), [1]));
    let (after, from_maps) = (b.store.map_stat(), |stat: MapStat| stat.misses - stat.copy_hits);
    (from_maps(after) - from_maps(before)) as u32
}

#[test]
fn a_cold_read_does_not_read_maps() {
    let mut b = restarted(true);
    b.io.fault(FaultRule::next(FaultOn::Read, "shard-000/maps", FaultEffect::Eio).times(u32::MAX));
    assert_eq!(read_all(&mut b), 0);
}

#[test]
fn a_new_copy_is_filled_once_in_the_background_and_again_by_misses() {
    let mut b = restarted(false);
    b.rest(4);
    assert_eq!(read_all(&mut b), 0);
    b.io.disk().poke(COPY, 0, &[0; 1 << 20]);
    let mut b = b.crash(1);
    b.rest(4);
    assert_eq!([read_all(&mut b), read_all(&mut b)], [PAGES, 0]);
}

#[test]
fn an_old_or_failing_copy_costs_only_its_hits() {
    let mut b = restarted(true);
    b.io.fault(FaultRule::next(FaultOn::Write, COPY, FaultEffect::NoSpace).times(u32::MAX));
    b.put(1, 0, &[2; 256], 2);
    b.apply();
    let mut b = b.crash(1);
    assert_eq!((b.read(1, 0, 256).unwrap(), b.store.map_stat().copy_hits), (vec![2; 256], 0));
    b.io.fault(FaultRule::next(FaultOn::Read, COPY, FaultEffect::Eio).times(u32::MAX));
    assert_eq!((b.read(1, PAGE_BLOCKS, 1).unwrap(), b.broken, b.damaged), (vec![1], None, Vec::new()));
}

#[test]
fn the_scrub_finds_damage_in_maps_and_repairs_it_from_the_copy() {
    let mut b = restarted(true);
    let pair = b.pair_of(1);
    damage_map(b.io.disk(), pair);
    b.store.sums(&mut b.io, Ticket(0), ChunkId(1), 0, 1, true);
    b.ok(0);
    b.apply();
    let mut without_copy = Bench::open(TestIo::with_disk(b.io.crash(CrashKind::Power, 1), 1), &config());
    assert_eq!((without_copy.read(1, 0, 1).unwrap(), b.damaged), (vec![1], Vec::new()));
}
