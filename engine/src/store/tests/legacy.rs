//! Stores of old releases (images/README.md): they open whole, and their map pages move to the pool.

use super::stale::{Fate, Model, contents, forge, judge, open, path, replace, small, use_up};
use super::*;
use shards::fields::u64_at;
use std::io::Read;

const IMAGES: [&str; 5] = ["level-1", "level-6", "level-8", "level-8-uncommitted", "level-8-then-9"];

fn image(name: &str) -> (VirtualDisk, Model) {
    let file = format!("{}/src/store/tests/images/{name}.gz", env!("CARGO_MANIFEST_DIR"));
    let mut bytes = Vec::new();
    flate2::read::GzDecoder::new(std::fs::File::open(file).unwrap()).read_to_end(&mut bytes).unwrap();
    let number = |rest: &mut &[u8]| u64_at(rest.split_off(..8).unwrap(), 0);
    let (rest, mut disk, mut model) = (&mut &bytes[..], VirtualDisk::default(), Model::new());
    for _ in 0..number(rest) {
        model.entry(number(rest)).or_default().insert(number(rest) as u32, number(rest) as u8);
    }
    while !rest.is_empty() {
        let len = number(rest) as usize;
        let path = std::str::from_utf8(rest.split_off(..len).unwrap()).unwrap();
        let file_len = number(rest);
        disk.touch(path);
        for _ in 0..number(rest) {
            let at = number(rest) * BLOCK_BYTES as u64;
            disk.poke(path, at, rest.split_off(..BLOCK_BYTES).unwrap());
        }
        let file = disk.open(path, shards::OpenHow::default()).unwrap();
        disk.set_len(file, file_len);
    }
    (disk, model)
}

fn many_pages() -> StoreConfig {
    StoreConfig { capacity_bytes: 128 << 20, ..small() }
}

impl Bench {
    fn in_slots(&self) -> u32 {
        self.store.chunks.iter().map(|(_, chunk)| chunk.in_slot.count_ones()).sum()
    }

    /// Lets time pass until the store has nothing more to do for the move.
    fn migrate(&mut self, mut each_step: impl FnMut(&mut Bench)) {
        for _ in 0..1000 {
            while self.step(true) {
                each_step(self);
            }
            if !self.store.writeback.is_active()
                && self.io.timers().iter().all(|(_, id)| *id != MIGRATION_TIMER)
            {
                return;
            }
            self.pass(Duration::from_secs(1));
        }
        panic!("the pass does not end");
    }

    /// The first map page of a chunk.
    fn make_unreadable(&mut self, chunk: u64) {
        let offset = Stored::of(&self.store.chunks, (ChunkId(chunk), 0)).offset.unwrap();
        self.io.fault(
            FaultRule::next(FaultOn::Read, &path("maps"), FaultEffect::Eio)
                .times(u32::MAX)
                .at(offset..offset + 1),
        );
    }

    /// No time passes, so the pass does not advance.
    fn checkpoint_now(&mut self) {
        self.store.start_checkpoint(&mut self.io);
        self.settle();
    }

    /// Reads each extent that has a block of the model.
    fn assert_has(&mut self, model: &Model, name: &str) {
        assert_eq!((&self.broken, &self.damaged), (&None, &Vec::new()), "{name}");
        assert!(
            self.store.chunks().map(|id| id.0).filter(|id| *id != 99).eq(model.keys().copied()),
            "{name}"
        );
        for (&chunk, blocks) in model {
            for nth in blocks.keys().map(|block| block / EXTENT_BLOCKS).collect::<BTreeSet<_>>() {
                let right: Vec<u8> =
                    chunks::blocks_of(nth).map(|n| blocks.get(&n).copied().unwrap_or(0)).collect();
                let read =
                    self.read(chunk, nth * EXTENT_BLOCKS, EXTENT_BLOCKS).map_err(|error| error.to_string());
                assert_eq!(read, Ok(right), "{name}: chunk {chunk}, extent {nth}");
            }
        }
    }

    /// If the disk has changed: what a power loss leaves has all of the model, and its pass ends.
    fn assert_survives(&mut self, model: &Model, name: &str, cuts: &mut u64) {
        if self.io.disk().take_changed() {
            *cuts += 1;
            let mut again = open(self.io.crash_copy(CrashKind::Power, *cuts));
            again.migrate(|_| {});
            assert_eq!((again.in_slots(), &again.repaired), (0, &Vec::new()), "{name}, cut {cuts}");
            again.assert_has(model, &format!("{name}, cut {cuts}"));
            again.check_extents(*cuts);
        }
    }
}

#[test]
fn each_store_reads_back_whole_before_and_after_its_pages_have_moved() {
    for name in IMAGES {
        let (disk, model) = image(name);
        let mut b = open(disk);
        b.assert_has(&model, name);
        assert!(b.in_slots() > 2, "{name}");
        b.migrate(|_| {});
        let mut b = b.crash(1);
        assert_eq!((b.in_slots(), &b.store.chunks.index.checksum_pages[..]), (0, &[0][..]), "{name}");
        assert!(b.io.timers().iter().all(|(_, id)| *id != MIGRATION_TIMER));
        b.assert_has(&model, name);
        b.check_extents(0);
        assert!(b.read_back().is_empty());
    }
}

#[test]
fn a_crash_at_each_operation_of_the_start_and_the_move_loses_nothing() {
    on_all_cores(IMAGES.len() as u64, |case| {
        let (name, mut cuts) = (IMAGES[case as usize], 0);
        let (disk, model) = image(name);
        let mut b = Bench::start(TestIo::with_disk(disk, case), &small());
        b.migrate(|b| b.assert_survives(&model, name, &mut cuts));
        assert!(cuts > 20 && b.in_slots() == 0, "{name}: {cuts} cuts");
    });
}

#[test]
fn writes_forks_and_deletes_before_the_pass_survive_a_crash_at_each_operation() {
    on_all_cores(IMAGES.len() as u64, |case| {
        let (name, mut cuts) = (IMAGES[case as usize], 0);
        let (disk, mut model) = image(name);
        let mut b = open(disk);
        // Changes for the delta log, and for pages that are written whole.
        for (sequence, (chunk, first, count)) in (100..).zip([
            (3, 2 * PAGE_BLOCKS + 9, 1),
            (3, 5 * PAGE_BLOCKS, 64),
            (4, 2 * PAGE_BLOCKS, 2),
            (7, 0, 64),
        ]) {
            b.put(chunk, first, &vec![sequence as u8; count as usize], sequence);
            model
                .entry(chunk)
                .or_default()
                .extend((first..first + count).map(|block| (block, sequence as u8)));
        }
        // The first pair of `maps` becomes free, and a new page that is written whole must not get it too early.
        let ticket = b.discard(3, 0, PAGE_BLOCKS, 104);
        b.ok(ticket);
        model.entry(3).or_default().extend((0..16).map(|block| (block, 0)));
        b.put(7, PAGE_BLOCKS, &[7; 64], 105);
        model.entry(7).or_default().extend((PAGE_BLOCKS..PAGE_BLOCKS + 64).map(|block| (block, 7)));
        b.store.note_committed(ChunkId(4), Sequence(102));
        let ticket = b.clone_chunk(4, 20);
        b.ok(ticket);
        model.insert(20, model[&4].clone());
        b.store.delete(&mut b.io, Ticket(0), ChunkId(11));
        b.ok(0);
        model.remove(&11);
        b.store.start_checkpoint(&mut b.io);
        while b.step(true) {
            b.assert_survives(&model, name, &mut cuts);
        }
        assert_eq!([4, 7].map(|chunk| b.store.chunks[ChunkId(chunk)].in_slot), [0, 0], "{name}");
        assert!(cuts > 5 && b.in_slots() > 0, "{name}: {cuts} cuts");
    });
}

#[test]
fn the_pass_may_come_at_each_step_of_a_checkpoint() {
    let (disk, mut model) = image("level-8");
    model.entry(3).or_default().insert(2 * PAGE_BLOCKS, 9);
    for steps in 0.. {
        let mut b = open(disk.clone());
        b.put(3, 2 * PAGE_BLOCKS, &[9], 100);
        b.store.start_checkpoint(&mut b.io);
        if !(0..steps).all(|_| b.step(false)) {
            return assert!(steps > 5);
        }
        let checkpoint = b.io.pending();
        for _ in 0..4 {
            b.store.on_timer(&mut b.io, MIGRATION_TIMER);
            b.settle_without(&checkpoint);
        }
        b.settle();
        b.assert_survives(&model, "the running checkpoint", &mut { steps });
        b.migrate(|_| {});
        b.assert_survives(&model, "the next checkpoint", &mut { steps });
    }
}

#[test]
fn the_pass_takes_few_pages_at_a_time_and_writes_none_of_a_large_chunk() {
    let (disk, model) = image("level-8-many-pages");
    let mut b = Bench::open(TestIo::with_disk(disk, 1), &many_pages());
    let places = |b: &Bench| {
        (1..=8)
            .flat_map(|id| (0..MAX_PAGES).map(move |n| (ChunkId(id), n)))
            .map(|page| Stored::of(&b.store.chunks, page).offset)
            .collect::<Vec<_>>()
    };
    let (before, used) = (places(&b), b.io.disk().used_bytes());
    b.pass(Duration::from_secs(1));
    b.settle();
    assert_eq!(b.in_slots(), 1056 - 8);
    b.migrate(|_| {});
    assert_eq!((b.in_slots(), b.store.map_stat().misses), (0, 0));
    assert!(places(&b) == before && b.io.disk().used_bytes() < used + (1 << 20));
    let mut b = b.crash(1);
    model.iter().for_each(|(chunk, blocks)| {
        blocks.iter().for_each(|(block, value)| assert_eq!(b.read(*chunk, *block, 1).unwrap(), [*value]))
    });
    b.check_extents(0);
}

#[test]
fn on_a_nearly_full_file_system_the_pass_waits_and_an_overwrite_takes_no_new_pair() {
    for name in ["level-1", "level-8"] {
        let (disk, mut model) = image(name);
        let mut b = open(disk);
        b.io.disk().set_capacity(DISK_RESERVE_BYTES);
        b.pass(CHECK_DISK_EVERY);
        b.apply();
        b.apply();
        let (in_slots, pages) = (b.in_slots(), b.io.disk().pages_of(&path("maps")));
        for value in 1..4 {
            b.put(7, 1, &[value], 100 + u64::from(value));
            model.entry(7).or_default().insert(1, value);
            b.apply();
        }
        assert_eq!((b.in_slots(), b.io.disk().pages_of(&path("maps"))), (in_slots - 1, pages), "{name}");
        b.io.disk().set_capacity(1 << 40);
        b.migrate(|_| {});
        assert_eq!(b.in_slots(), 0);
        b.crash(1).assert_has(&model, name);
    }
}

#[test]
fn the_read_cache_stays_valid_while_pages_move() {
    let (mut disk, mut model) = image("level-8");
    disk.touch(CACHE);
    let mut b =
        Bench::open(TestIo::with_disk(disk, 1), &StoreConfig { cache: config_with_cache().cache, ..small() });
    // The first page is adopted, and the second is saved anew.
    let spots = [(3, 5 * PAGE_BLOCKS), (7, 0)];
    let is_cached = |b: &mut Bench, (chunk, block): (u64, u32)| {
        b.read(chunk, block, 1).unwrap();
        b.io.disk().fault(FaultRule::next(FaultOn::Read, &path("data"), FaultEffect::Eio).times(u32::MAX));
        let read = b.read(chunk, block, 1);
        b.io.disk().clear_faults();
        read.is_ok()
    };
    (0..3).for_each(|_| spots.into_iter().for_each(|(chunk, block)| drop(b.read(chunk, block, 1))));
    let fills = b.store.cache_stat().cached_bytes;
    b.migrate(|_| {});
    while !b.store.save_cache(&mut b.io) {
        b.settle();
    }
    let mut b = b.crash(1);
    assert!(
        spots.into_iter().all(|spot| is_cached(&mut b, spot)) && b.store.cache_stat().cached_bytes == fills
    );
    for (chunk, block) in spots {
        b.put(chunk, block, &[9], 100);
        model.entry(chunk).or_default().insert(block, 9);
    }
    b.apply();
    b.crash(2).assert_has(&model, "overwritten");
}

#[test]
fn the_pass_reports_a_damaged_page_and_frees_its_extents() {
    let mut b = open(image("level-8").0).crash(1);
    let offset = Stored::of(&b.store.chunks, (ChunkId(6), 0)).offset.unwrap();
    b.io.disk().flip_bit(&path("maps"), offset + 100, 1);
    b.migrate(|_| {});
    assert_eq!((&b.broken, &b.damaged[..]), (&None, &[ChunkId(6)][..]));
    let mut b = b.crash(2);
    assert!(b.in_slots() == 0 && b.read(6, 0, 1).unwrap_err().is_damage());
    b.check_extents(0);
}

#[test]
fn the_pass_leaves_an_unreadable_page_to_the_next_start() {
    let (disk, model) = image("level-8");
    let mut b = open(disk).crash(1);
    b.make_unreadable(6);
    b.migrate(|_| {});
    assert_eq!((&b.broken, b.in_slots()), (&None, 1));
    b.io.disk().clear_faults();
    let mut b = b.crash(2);
    b.migrate(|_| {});
    assert_eq!(b.in_slots(), 0);
    b.assert_has(&model, "readable again");
}

#[test]
fn a_page_that_is_unreadable_in_its_slot_fails_a_fork_unless_the_replica_is_the_last() {
    let mut b = open(image("level-8").0).crash(1);
    b.make_unreadable(6);
    for is_last in [false, true] {
        b.store.clone_chunk(&mut b.io, Ticket(0), ChunkId(6), ChunkId(20), Epoch(0), is_last);
        b.settle();
        assert_eq!(b.finished.pop().unwrap().1.is_ok(), is_last);
    }
    assert!(b.read(20, 0, 1).unwrap_err().is_damage());
}

#[test]
fn a_page_of_release_0_1_is_trusted_until_it_has_moved() {
    let mut b = open(image("level-1").0);
    let believes_another_version = |b: &Bench| {
        let mut disk = b.io.crash_copy(CrashKind::Power, 1);
        forge(&mut disk, "maps", |page| {
            page[BLOCK_BYTES - 1] ^= 1;
            true
        });
        open(disk).read(3, 5 * PAGE_BLOCKS, 1).is_ok()
    };
    assert!(believes_another_version(&b));
    b.migrate(|_| {});
    assert!(!believes_another_version(&b));
}

#[test]
fn old_checksums_do_not_vouch_for_old_maps() {
    let ((old, _), (new, model)) = (image("level-6-earlier"), image("level-6-later"));
    assert_eq!(judge(replace(&new, "maps", &contents(&old, "maps")), &model, "old maps"), Fate::Damage);
    let disk = replace(&new, "checksums", &contents(&old, "checksums"));
    assert_eq!(open(disk.clone()).repaired, [path("checksums")]);
    let both = replace(&disk, "maps", &contents(&old, "maps"));
    assert_eq!(judge(both, &model, "both are old"), Fate::Refused);
}

#[test]
fn no_zeroed_or_truncated_file_leads_to_a_wrong_byte() {
    let (disk, model) = image("level-8");
    for file in ["checksums", "data", "index", "maps", "units", "shares", "bases", "deltas", "journal"] {
        let whole = contents(&disk, file);
        let spoiled = [&vec![0; whole.len()][..], &[], &whole[..whole.len() / 2]];
        let fates = spoiled.map(|bytes| judge(replace(&disk, file, bytes), &model, file));
        assert!(file != "checksums" || fates == [Fate::Harmless; 3], "{fates:?}");
    }
}

#[test]
fn what_0_1_has_written_meanwhile_is_not_taken_for_damage() {
    let ((old, _), (new, model)) = (image("level-6-earlier"), image("level-6-later"));
    let index = contents(&old, "index");
    let since = index.chunks(BLOCK_BYTES).map(|page| u64_at(page, 16)).max().unwrap();
    let mut disk = replace(&new, "checksums", &contents(&old, "checksums"));
    forge(&mut disk, "index", |page| {
        page[40..64].fill(0);
        u64_at(page, 16) > since
    });
    let mut b = open(disk);
    b.assert_has(&model, "back from 0.1");
    assert!(b.repaired.is_empty());
}

#[test]
fn the_checksums_of_many_map_pages_are_loaded_scrubbed_and_rebuilt() {
    let restarted = |disk| Bench::open(TestIo::with_disk(disk, 1), &many_pages());
    // Two pages of `index`; the first has two of `checksums`.
    let mut b = restarted(image("level-8-many-pages").0);
    assert!(b.read_back().is_empty());
    let crcs = |b: &Bench| -> Vec<_> {
        b.store.chunks.iter().flat_map(|(_, c)| bits(c.in_slot).map(|n| c.map_crcs.get(n))).collect()
    };
    let second = pages::offset(checksums::Part { index_page: 0, part: 1 }.number(), 0);
    b.io.disk().poke(&path("checksums"), second, &[0; pages::PAIR_BYTES]);
    let rebuilt = restarted(b.io.crash_copy(CrashKind::Power, 1));
    assert_eq!((crcs(&rebuilt), &rebuilt.repaired), (crcs(&b), &vec![path("checksums")]));
    assert_eq!(b.read_back(), [path("checksums")]);
    b.checkpoint_now();
    for repaired in [rebuilt, b] {
        let again = restarted(repaired.io.crash_copy(CrashKind::Power, 1));
        assert_eq!((crcs(&again), again.repaired), (crcs(&repaired), Vec::new()));
    }
}

#[test]
fn intact_pages_with_any_contents_cause_no_panic() {
    // Without CRCs in the index, nothing tells that a map page was changed.
    let (disk, old_maps) = (image("level-1").0, contents(&image("level-6-earlier").0, "maps"));
    let opened = on_all_cores(160, |seed| {
        let mut random = shards::sim::Rng::new(seed);
        let mut disk = if seed % 8 == 0 { replace(&disk, "maps", &old_maps) } else { disk.clone() };
        let (file, words) = [("index", 128), ("maps", 4), ("units", 1), ("shares", 4)][seed as usize / 2 % 4];
        let at = pages::BODY_AT + 4 * random.below(words) as usize;
        let word = [random.below(12) as u32, u32::MAX, random.next_u64() as u32][random.below(3) as usize];
        forge(&mut disk, file, |page| {
            page[at..at + 4].copy_from_slice(&word.to_le_bytes());
            true
        });
        use_up(open(disk))
    });
    assert!(opened.contains(&true) && opened.contains(&false));
}
