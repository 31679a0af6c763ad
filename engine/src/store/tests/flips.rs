//! Flips bits in all files of a store: each flip is detected or harmless, and wrong data is never returned.
//!
//! The store has had several checkpoints, so every page has an intact older version in its other place, and its journal
//! contains acknowledged records that were not written back yet. A flipped bit counts as
//! - *refused*: the store does not open, and reports what is damaged;
//! - *found*: reading the block, or the map page that describes it, is an error that names the place;
//! - *harmless*: all data is intact and no extent has leaked, also after more work and a restart;
//! - *cut off*: the bit is in the last batch of the journal, or in the extents of a large write whose record still
//!   exists, and nothing later proves that these were once intact. This can't be distinguished from a write that a
//!   crash interrupted: it is not replayed, and the previous data is intact. (Such a write was made within two seconds
//!   before the crash, and the chunk's other replicas have it.)

use super::*;
use shards::sim::VirtualDisk;

const FILES: [&str; 8] = ["data", "index", "maps", "units", "links", "pairs", "deltas", "journal"];
const RING_START: u64 = 2 * BLOCK_BYTES as u64;

fn small() -> StoreConfig {
    StoreConfig { journal_bytes: 1 << 20, capacity_bytes: 16 << 20, ..config() }
}

/// A crashed store and its expected contents.
struct Base {
    disk: VirtualDisk,
    blocks: BTreeMap<(u64, u32), u8>,
    unconfirmed: Vec<Unconfirmed>,
    /// For each file, the blocks that contain data, and its length.
    used: BTreeMap<&'static str, (Vec<u64>, u64)>,
}

/// A write that may be mistaken for an interrupted one: its place, and the previous contents of its blocks.
struct Unconfirmed {
    file: &'static str,
    at: Range<u64>,
    before: BTreeMap<(u64, u32), u8>,
}

impl Base {
    fn new() -> Base {
        let mut b = Bench::open(TestIo::new(3), &small());
        let mut blocks = BTreeMap::new();
        let mut sequence = 0;
        let mut write = |b: &mut Bench, chunk: u64, first: u32, values: &[u8]| {
            sequence += 1;
            b.put(chunk, first, values, sequence);
            blocks.extend((first..).zip(values).map(|(block, &v)| ((chunk, block), v)));
            sequence
        };
        for checkpoint in 1..=4u8 {
            for chunk in 1..=5u64 {
                write(&mut b, chunk, 16, &[checkpoint * 40 + chunk as u8; 48]);
                write(&mut b, chunk, PAGE_BLOCKS + 3, &[checkpoint * 40 + 10 + chunk as u8; 5]);
            }
            b.write_tables();
        }
        // From here on, nothing is written back. A large write that a later one of its chunk reports as committed:
        let large = write(&mut b, 2, 10, &[7; 40]);
        b.committed = Sequence(large);
        write(&mut b, 2, 5, &[6]);
        b.committed = Sequence(0);
        write(&mut b, 6, 3, &[8; 3]);
        // A large write that nothing confirms:
        write(&mut b, 4, 32, &[10; 16]);
        let extent = u64::from(b.store.chunks[ChunkId(4)].extent(2).expect("just written")) * EXTENT_BYTES;
        write(&mut b, 3, PAGE_BLOCKS + 4, &[9; 2]);
        // The last batch of the journal:
        write(&mut b, 1, 20, &[11]);
        let place = |position: u64| RING_START + position % b.store.disk.journal.total_bytes();
        let last = place(b.store.writes.durable_before().0 - 1)..place(b.store.disk.journal.end().0);
        let older = |chunk: u64, blocks: Range<u32>| {
            blocks.map(|block| ((chunk, block), 160 + chunk as u8)).collect::<BTreeMap<_, _>>()
        };
        let unconfirmed = vec![
            Unconfirmed { file: "data", at: extent..extent + EXTENT_BYTES, before: older(4, 32..48) },
            Unconfirmed { file: "journal", at: last, before: older(1, 20..21) },
        ];
        let disk = b.io.crash(CrashKind::Power, 9);
        let used = FILES.map(|file| (file, used_blocks(&disk, file))).into();
        Base { disk, blocks, unconfirmed, used }
    }
}

fn path(file: &str) -> String {
    format!("shard-000/{file}")
}

fn used_blocks(disk: &VirtualDisk, file: &str) -> (Vec<u64>, u64) {
    let len = disk.len_of(&path(file)).expect("it is there");
    let holds = |block: &u64| {
        let bytes = disk.peek(&path(file), block * BLOCK_BYTES as u64, BLOCK_BYTES).expect("it is there");
        bytes.iter().any(|&b| b != 0)
    };
    ((0..len / BLOCK_BYTES as u64).filter(holds).collect(), len)
}

/// What a flipped bit counts as.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Fate {
    Refused,
    Found,
    Harmless,
    CutOff,
}

#[test]
fn ten_thousand_flipped_bits_in_every_file_are_found_or_harmless() {
    let most: u64 =
        std::env::var("STORE_FLIPS").map_or(10_000, |n| n.parse().expect("STORE_FLIPS is a number"));
    let base = Base::new();
    let seen = on_all_cores(most, |seed| {
        let file = FILES[(seed % FILES.len() as u64) as usize];
        (file, flip(&base, file, seed))
    });
    let mut all: BTreeMap<(&str, Fate), u64> = BTreeMap::new();
    seen.into_iter().for_each(|fate| *all.entry(fate).or_default() += 1);
    println!("{all:?}");
    let any = |file: &'static str, fate: Fate| all.contains_key(&(file, fate));
    assert!(["data", "maps"].into_iter().all(|file| any(file, Fate::Found)), "{all:?}");
    assert!(["index", "units", "journal"].into_iter().all(|file| any(file, Fate::Refused)), "{all:?}");
    assert!(!["index", "maps", "units"].into_iter().any(|file| any(file, Fate::CutOff)), "{all:?}");
}

fn flip(base: &Base, file: &str, seed: u64) -> Fate {
    let mut random = shards::sim::Rng::new(seed);
    let (used, len) = &base.used[file];
    let block = if random.one_in(20) {
        random.below(len / BLOCK_BYTES as u64)
    } else {
        used[random.below(used.len() as u64) as usize]
    };
    let offset = block * BLOCK_BYTES as u64 + random.below(BLOCK_BYTES as u64);
    let mut disk = base.disk.clone();
    assert!(disk.flip_bit(&path(file), offset, random.below(8) as u8));
    let name = format!("{file} offset {offset} (seed {seed})");
    let unconfirmed = base.unconfirmed.iter().find(|u| u.file == file && u.at.contains(&offset));
    let before = unconfirmed.map(|u| &u.before);

    let mut b = Bench::open(TestIo::with_disk(disk, seed), &small());
    if let Some(why) = &b.broken {
        assert!(why.contains("shard-000/") && why.contains("corrupt"), "{name}: {why}");
        return Fate::Refused;
    }
    let mut found = read_all(&mut b, base, before, &name);
    if found == 0 {
        // Nothing was noticed, so there must be no consequences either.
        b.check_extents(seed);
        for chunk in 1..=6 {
            b.put(chunk, 400, &[1; 20], 1000);
        }
        b.apply();
        b = Bench::open(TestIo::with_disk(b.io.crash(CrashKind::Power, seed), seed), &small());
        assert_eq!(b.broken, None, "{name}: after more work");
        found = read_all(&mut b, base, before, &name);
        b.check_extents(seed);
    }
    match (found, before.is_some()) {
        (0, false) => Fate::Harmless,
        (0, true) => Fate::CutOff,
        _ => Fate::Found,
    }
}

/// Reads all blocks. Each must be correct, have its previous value if unconfirmed, or fail; returns the failures.
fn read_all(b: &mut Bench, base: &Base, before: Option<&BTreeMap<(u64, u32), u8>>, name: &str) -> u32 {
    let mut found = 0;
    for (at, &value) in &base.blocks {
        let older = before.and_then(|b| b.get(at));
        match b.read(at.0, at.1, 1) {
            Ok(got) => assert!(got[0] == value || Some(&got[0]) == older, "{name}: {at:?} has {got:?}"),
            Err(error) => {
                assert!(error.is_damage(), "{name}: {error}");
                found += 1;
            }
        }
    }
    found
}

#[test]
fn what_only_a_start_reads_is_repaired_while_the_store_runs() {
    let mut b = Bench::open(TestIo::new(3), &small());
    for value in 1..=3u8 {
        // More chunks than one page of `index` can describe.
        for chunk in 1..=40 {
            b.put(chunk, 0, &[value; 3], value.into());
        }
        b.apply();
    }
    let ticket = b.clone_chunk(1, 41);
    b.ok(ticket);
    b.put(41, 0, &[3], 4);
    b.write_tables();
    assert!(b.read_back().is_empty());
    // This write is only in the journal while bits are flipped in all of its blocks, and in both places of all pages.
    b.put(2, 1, &[9], 4);
    for file in ["journal", "index", "units", "shares", "links", "pairs"] {
        for block in used_blocks(b.io.disk(), file).0 {
            assert!(b.io.disk().flip_bit(&path(file), block * BLOCK_BYTES as u64 + 100, 3));
        }
    }
    let disk = b.io.crash_copy(CrashKind::Power, 1);
    assert!(Bench::open(TestIo::with_disk(disk, 1), &small()).broken.is_some());

    assert_eq!(b.read_back(), ["journal", "index", "units", "shares", "links", "pairs"].map(path));
    b.apply();
    b.apply();
    assert!(b.read_back().is_empty());
    for kind in [PageKind::Index, PageKind::Units, PageKind::Shares, PageKind::Links, PageKind::Pairs] {
        let pair = b.io.disk().peek(&path(kind.file()), 0, pages::PAIR_BYTES).expect("it is there");
        for place in [0, 1] {
            let found =
                pages::check(pages::body(&pair, place), kind, 0, ChunkId(0), b.store.writeback.committed());
            assert!(found.is_ok(), "{kind:?}: a start reads both places");
        }
    }
    let mut b = b.crash(1);
    assert_eq!(b.broken, None);
    for chunk in 1..=41 {
        assert_eq!(b.read(chunk, 0, 3).unwrap(), [3, if chunk == 2 { 9 } else { 3 }, 3]);
    }
    b.check_extents(1);
    // Unreadable data is rewritten as well.
    b.io.fault(FaultRule::next(FaultOn::Read, "shard-000/units", FaultEffect::Eio));
    b.io.fault(FaultRule::next(FaultOn::Read, "shard-000/journal", FaultEffect::Eio));
    assert_eq!(b.read_back(), ["journal", "units"].map(path));
    // An intact superblock is not rewritten, because a crash during the write could damage it.
    assert!(b.io.disk().flip_bit(&path("journal"), 100, 3));
    let torn = FaultRule::next(FaultOn::Write, "shard-000/journal", FaultEffect::Eio);
    b.io.fault(torn.at(BLOCK_BYTES as u64..RING_START));
    assert_eq!(b.read_back(), [path("journal")]);
    assert_eq!(b.broken, None);
}
