//! Nothing stale is believed: after any one lost or misdirected write, and with any one file zeroed, truncated or old,
//! the store refuses to open, or each read returns what was acknowledged or reports damage.
//!
//! The workload confirms its writes by later ones. A start can't tell the loss of the very last ones from a crash that
//! has cut them off (flips.rs); other replicas can.

use super::*;
use shards::fields::{crc_without, u64_at};

/// The last two are empty below feature level 9, and `checksums` has only the witness from then on.
const FILES: [&str; 11] =
    ["checksums", "data", "index", "maps", "units", "shares", "bases", "deltas", "journal", "links", "pairs"];
const PHASES: u8 = 3;
/// The first blocks of the ranges of [`SPAN`] blocks that the workload uses in each chunk.
const SPOTS: [u32; 2] = [0, PAGE_BLOCKS];
const SPAN: u32 = 48;

fn small() -> StoreConfig {
    StoreConfig { journal_bytes: 1 << 20, capacity_bytes: 16 << 20, ..config() }
}

fn files() -> &'static [&'static str] {
    if LEVEL.get().has(Feature::SharedMapPages) { &FILES } else { &FILES[..9] }
}

fn path(file: &str) -> String {
    format!("shard-000/{file}")
}

fn open(disk: VirtualDisk) -> Bench {
    Bench::open(TestIo::with_disk(disk, 1), &small())
}

/// The acknowledged blocks of each chunk.
type Model = SortedMap<u64, SortedMap<u32, u8>>;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Fate {
    Refused,
    Damage,
    Harmless,
}

struct Work {
    b: Bench,
    model: Model,
    sequence: u64,
}

impl Work {
    fn new() -> Work {
        Work { b: open(VirtualDisk::default()), model: Model::new(), sequence: 0 }
    }

    fn put(&mut self, chunk: u64, first: u32, count: u32, value: u8) {
        self.b.committed = Sequence(self.sequence);
        self.sequence += 1;
        self.b.put(chunk, first, &vec![value; count as usize], self.sequence);
        self.model.entry(chunk).or_default().extend((first..first + count).map(|block| (block, value)));
    }

    /// Fills holes, overwrites, discards, clones and deletes. The last writes are only in the journal afterwards.
    fn phase(&mut self, phase: u8) {
        let (n, clone) = (u32::from(phase), 10 + u64::from(phase));
        self.put(1, 16, 16, 10 + phase);
        self.put(1, SPOTS[1] + 17 * n, 2, 20 + phase);
        let ticket = self.b.clone_chunk(1, clone);
        self.b.ok(ticket);
        self.model.insert(clone, self.model[&1].clone());
        self.put(clone, 20, 1, 30 + phase);
        self.put(2, 16 * n, 16, 40 + phase);
        if phase == 1 {
            self.sequence += 1;
            let ticket = self.b.discard(2, 0, 16, self.sequence);
            self.b.ok(ticket);
            self.model.entry(2).or_default().extend((0..16).map(|block| (block, 0)));
        } else if phase == 2 {
            self.b.store.delete(&mut self.b.io, Ticket(0), ChunkId(10));
            self.b.ok(0);
            self.model.remove(&10);
        }
        self.put(2, SPOTS[1] + n, 1, 50 + phase);
        // Nothing confirms this batch, so the model leaves it out.
        self.b.put(99, 0, &[1], self.sequence);
    }

    fn checkpoint(&mut self) {
        if !LEVEL.get().has(Feature::SharedMapPages) {
            return self.b.apply();
        }
        // So little work would hardly leave the delta log. The last clone keeps a source of chunk 1 and its own deltas.
        self.b.write_tables();
        let loaded = self.b.store.chunks[ChunkId(1)].pages.mask();
        bits(loaded).for_each(|number| self.b.store.chunks.change(ChunkId(1)).0.rewrite_page(number));
        self.b.store.writeback.mark_dirty(&mut self.b.io);
        self.b.apply();
    }

    fn crashed(&self) -> VirtualDisk {
        self.b.io.crash_copy(CrashKind::Power, 1)
    }
}

/// Opens a store and reads all of it. Panics on a wrong byte.
fn judge(disk: VirtualDisk, model: &Model, name: &str) -> Fate {
    let mut b = open(disk);
    if let Some(why) = &b.broken {
        assert!(why.contains("shard-000/") && why.contains("corrupt"), "{name}: {why}");
        return Fate::Refused;
    }
    read_all(&mut b, model, name)
}

fn read_all(b: &mut Bench, model: &Model, name: &str) -> Fate {
    let chunks: Vec<u64> = b.store.chunks().map(|id| id.0).filter(|id| *id != 99).collect();
    assert!(chunks.iter().eq(model.keys()), "{name}: the store has the chunks {chunks:?}");
    let mut fate = Fate::Harmless;
    for (&chunk, blocks) in model {
        for first in SPOTS.into_iter().flat_map(|spot| (spot..spot + SPAN).step_by(16)) {
            let right: Vec<u8> = (first..first + 16).map(|n| blocks.get(&n).copied().unwrap_or(0)).collect();
            match b.read(chunk, first, 16) {
                Ok(read) => assert_eq!(read, right, "{name}: chunk {chunk}, block {first}"),
                Err(error) => {
                    assert!(error.is_damage(), "{name}: {error}");
                    fate = Fate::Damage;
                }
            }
        }
    }
    fate
}

/// The number of writes to a file that the workload has made at each of its stops.
fn writes_to(file: &str) -> Vec<u32> {
    const FAR: u32 = 200;
    let mut work = Work::new();
    work.b.io.fault(FaultRule::next(FaultOn::Write, &path(file), FaultEffect::NoSpace).skipping(FAR));
    // What is left of the rule tells.
    let so_far = |work: &Work| {
        let mut io = TestIo::with_disk(work.crashed(), 1);
        let file = io.open(&path(file), shards::OpenHow::default()).unwrap();
        let passes = |_: &u32| {
            io.write(file, 0, vec![Buf::from_slice(&[0])], Durability::Durable, OpId(1));
            io.complete_next().unwrap().1.is_ok()
        };
        FAR - (0..FAR).take_while(passes).count() as u32
    };
    let mut counts = Vec::new();
    for phase in 0..PHASES {
        work.phase(phase);
        counts.push(so_far(&work));
        work.checkpoint();
        counts.push(so_far(&work));
    }
    counts
}

#[test]
fn no_lost_or_misdirected_write_leads_to_a_wrong_byte() {
    [FeatureLevel::L8, FeatureLevel::NEWEST].into_iter().for_each(|level| at_level(level, lose_each_write));
}

fn lose_each_write() {
    let block = BLOCK_BYTES as u64;
    let effects = [FaultEffect::Lost, FaultEffect::Misdirected(block), FaultEffect::Misdirected(2 * block)];
    let mut cases = Vec::new();
    for &file in files() {
        let counts = writes_to(file);
        let all = *counts.last().unwrap();
        assert!(all >= PHASES.into(), "{file}: {counts:?}");
        let stop_after = |write: u32| counts.iter().position(|count| write < *count).unwrap();
        cases.extend(
            (0..all).flat_map(|write| effects.map(|effect| (file, write, effect, stop_after(write)))),
        );
    }
    let fates = on_all_cores(cases.len() as u64, |case| {
        let (file, write, effect, first_stop) = cases[case as usize];
        let mut work = Work::new();
        work.b.io.fault(FaultRule::next(FaultOn::Write, &path(file), effect).skipping(write));
        let mut fates = Vec::new();
        // Crashes with records in the journal and without take turns.
        for stop in 0..(first_stop + 2).min(2 * usize::from(PHASES)) {
            if stop % 2 == 0 {
                work.phase(stop as u8 / 2)
            } else {
                work.checkpoint()
            }
            if stop >= first_stop {
                let name = format!("write {write} to {file} {effect:?}, stop {stop}");
                fates.push((file, judge(work.crashed(), &work.model, &name)));
            }
        }
        read_all(&mut work.b, &work.model, &format!("write {write} to {file} {effect:?}, no crash"));
        fates
    });
    let seen: SortedSet<(&str, Fate)> = fates.into_iter().flatten().collect();
    assert!(["data", "maps"].into_iter().all(|file| seen.contains(&(file, Fate::Damage))), "{seen:?}");
    let refuses = |file| seen.contains(&(file, Fate::Refused));
    assert!(["index", "units", "shares", "journal"].into_iter().all(refuses), "{seen:?}");
    assert!(!["data", "maps", "checksums"].into_iter().any(refuses), "{seen:?}");
}

fn contents(disk: &VirtualDisk, file: &str) -> Vec<u8> {
    disk.peek(&path(file), 0, disk.len_of(&path(file)).unwrap() as usize).unwrap()
}

fn replace(disk: &VirtualDisk, file: &str, bytes: &[u8]) -> VirtualDisk {
    let mut disk = disk.clone();
    let number = disk.open(&path(file), shards::OpenHow::default()).unwrap();
    disk.set_len(number, 0);
    if !bytes.is_empty() {
        disk.poke(&path(file), 0, bytes);
    }
    disk
}

#[test]
fn no_zeroed_truncated_or_old_file_leads_to_a_wrong_byte() {
    [FeatureLevel::L8, FeatureLevel::NEWEST].into_iter().for_each(|level| at_level(level, spoil_each_file));
}

fn spoil_each_file() {
    let mut work = Work::new();
    let mut stops = vec![(work.crashed(), Model::new())];
    for phase in 0..PHASES {
        work.phase(phase);
        stops.push((work.crashed(), work.model.clone()));
        work.checkpoint();
        stops.push((work.crashed(), work.model.clone()));
    }
    // The last two stops: with records in the journal, and without.
    let fates = on_all_cores(2 * files().len() as u64, |case| {
        let (file, now) = (FILES[case as usize / 2], stops.len() - 1 - case as usize % 2);
        let (disk, model) = &stops[now];
        let whole = contents(disk, file);
        let mut spoiled = vec![("zeroed".to_string(), vec![0; whole.len()])];
        for len in [0, 100, BLOCK_BYTES, 3 * BLOCK_BYTES, whole.len() / 2, whole.len().saturating_sub(1)] {
            spoiled.push((format!("cut to {len}"), whole[..len.min(whole.len())].to_vec()));
        }
        spoiled.extend((0..now).map(|stop| (format!("of stop {stop}"), contents(&stops[stop].0, file))));
        let fate = |(how, bytes): (String, Vec<u8>)| {
            (file, judge(replace(disk, file, &bytes), model, &format!("{file} {how} at stop {now}")))
        };
        spoiled.into_iter().map(fate).collect::<Vec<_>>()
    });
    let seen: SortedSet<(&str, Fate)> = fates.into_iter().flatten().collect();
    let of = |file| seen.iter().filter(|(f, _)| *f == file).map(|(_, fate)| *fate).collect::<Vec<_>>();
    assert_eq!((of("checksums"), of("journal")), (vec![Fate::Harmless], vec![Fate::Refused]));
    assert!(of("data")[0] == Fate::Damage && of("maps")[0] == Fate::Damage, "{seen:?}");
}

#[test]
fn old_checksums_do_not_vouch_for_old_maps() {
    LEVEL.set(FeatureLevel::L8);
    let mut work = Work::new();
    work.phase(0);
    work.checkpoint();
    let old = work.crashed();
    work.phase(1);
    work.checkpoint();
    let disk = replace(&work.crashed(), "checksums", &contents(&old, "checksums"));
    assert_eq!(open(disk.clone()).repaired, [path("checksums")]);
    let both = replace(&disk, "maps", &contents(&old, "maps"));
    assert_eq!(judge(both, &work.model, "both are old"), Fate::Refused);
}

#[test]
fn a_write_lost_just_before_a_clean_stop_is_not_taken_for_a_torn_one() {
    for (file, blocks) in [("journal", 1), ("data", 16)] {
        let mut b = open(VirtualDisk::default());
        b.io.fault(FaultRule::next(FaultOn::Write, &path(file), FaultEffect::Lost));
        b.put(1, 0, &vec![7; blocks], 1);
        while !b.store.flush(&mut b.io) {
            assert!(b.step(false));
        }
        match b.crash(1).read(1, 0, 1) {
            Ok(read) => assert_eq!((file, read), ("journal", vec![7])),
            Err(error) => assert!(file == "data" && error.is_damage(), "{file}: {error}"),
        }
    }
}

/// Changes the pages of a file for which `change` returns true, and gives them a right CRC.
fn forge(disk: &mut VirtualDisk, file: &str, change: impl Fn(&mut [u8]) -> bool) {
    for number in disk.pages_of(&path(file)) {
        let at = number * BLOCK_BYTES as u64;
        let mut page = disk.peek(&path(file), at, BLOCK_BYTES).unwrap();
        if change(&mut page) {
            let crc = crc_without(&page, 8);
            page[8..12].copy_from_slice(&crc.to_le_bytes());
            disk.poke(&path(file), at, &page);
        }
    }
}

/// Makes the index look as if release 0.1 had written all checkpoints after `since`.
fn written_by_0_1(disk: &mut VirtualDisk, since: u64) {
    forge(disk, "index", |page| {
        page[40..64].fill(0);
        u64_at(page, 16) > since
    });
}

fn store_of_0_1(work: &Work) -> VirtualDisk {
    let mut disk = work.crashed();
    written_by_0_1(&mut disk, 0);
    disk.remove(&path("checksums"));
    disk
}

/// Lets time pass until the store has read all map pages without a CRC and has written their CRCs.
fn migrate(b: &mut Bench, mut each_step: impl FnMut(&mut Bench)) {
    for _ in 0..8 {
        while b.step(false) {
            each_step(b);
        }
        b.pass(Duration::from_secs(1));
    }
}

#[test]
fn a_store_of_0_1_gets_its_checksums_in_place_wherever_that_is_cut() {
    LEVEL.set(FeatureLevel::L8);
    let mut work = Work::new();
    work.phase(0);
    work.checkpoint();
    let old_maps = contents(&work.crashed(), "maps");
    work.phase(1);
    work.checkpoint();
    work.phase(2);
    let is_protected = |b: &Bench| {
        let disk = replace(&b.io.crash_copy(CrashKind::Power, 1), "maps", &old_maps);
        assert_eq!(judge(disk, &work.model, "old maps"), Fate::Damage);
        let b = open(b.io.crash_copy(CrashKind::Power, 1));
        let has_crcs = |c: &Chunk| bits(c.exists).all(|n| c.map_crcs.get(n) != checksums::PageCrc::UNKNOWN);
        assert!(b.store.chunks.iter().map(|(_, chunk)| chunk).all(has_crcs) && b.io.pending().is_empty());
    };
    let mut b = Bench::start(TestIo::with_disk(store_of_0_1(&work), 1), &small());
    let mut cuts = 0;
    migrate(&mut b, |b| {
        if b.io.disk().take_changed() {
            cuts += 1;
            let mut again = open(b.io.crash_copy(CrashKind::Power, cuts));
            assert_eq!((&again.broken, &again.repaired), (&None, &Vec::new()), "cut {cuts}");
            migrate(&mut again, |_| {});
            is_protected(&again);
            assert_eq!(read_all(&mut again, &work.model, &format!("cut {cuts}")), Fate::Harmless);
        }
    });
    assert!(cuts > 20, "{cuts} cuts");
    is_protected(&b);
}

/// A store of 0.1 whose replay reads only one of its map pages.
fn store_of_0_1_with_one_record() -> (VirtualDisk, Model) {
    let mut work = Work::new();
    work.phase(0);
    work.checkpoint();
    work.put(1, 16, 1, 7);
    (store_of_0_1(&work), work.model)
}

#[test]
fn the_migration_waits_for_space_in_the_file_system() {
    LEVEL.set(FeatureLevel::L8);
    // Reads give CRCs to all map pages, which leaves nothing for the background pass to read.
    for is_read in [true, false] {
        let (mut disk, model) = store_of_0_1_with_one_record();
        disk.set_capacity(disk.used_bytes() + DISK_RESERVE_BYTES);
        let mut b = open(disk);
        if is_read {
            assert_eq!(read_all(&mut b, &model, "down to the reserve"), Fate::Harmless);
        }
        migrate(&mut b, |_| {});
        assert_eq!(b.io.disk().pages_of(&path("checksums")).len(), 1, "only the witness");
        b.io.disk().set_capacity(1 << 40);
        migrate(&mut b, |_| {});
        assert_eq!(b.io.disk().pages_of(&path("checksums")).len(), 3, "both places of the part");

        // An index page that vouches goes on to do so, however little space there is.
        b.io.disk().set_capacity(DISK_RESERVE_BYTES);
        b.pass(LOOK_AT_DISK_EVERY);
        b.put(1, 16, &[8], 100);
        b.apply();
        assert_eq!(open(b.io.crash_copy(CrashKind::Power, 1)).store.chunks.index.checksum_pages, [1]);
    }
}

#[test]
fn checksums_may_be_lost_during_the_migration() {
    LEVEL.set(FeatureLevel::L8);
    let (disk, model) = store_of_0_1_with_one_record();
    let mut disk = open(disk).io.crash_copy(CrashKind::Power, 1);
    disk.remove(&path("checksums"));
    assert_eq!(judge(disk, &model, "no checksums"), Fate::Harmless);
}

#[test]
fn what_0_1_has_written_meanwhile_is_not_taken_for_damage() {
    LEVEL.set(FeatureLevel::L8);
    let mut work = Work::new();
    work.phase(0);
    work.checkpoint();
    let (checksums, since) = (contents(&work.crashed(), "checksums"), work.b.store.durable_checkpoint().0[0]);
    work.phase(1);
    work.checkpoint();
    work.phase(2);
    let mut disk = replace(&work.crashed(), "checksums", &checksums);
    written_by_0_1(&mut disk, since);
    let mut b = open(disk);
    assert_eq!((read_all(&mut b, &work.model, "back from 0.1"), b.repaired), (Fate::Harmless, Vec::new()));
}

#[test]
fn the_checksums_of_many_map_pages_are_loaded_scrubbed_and_rebuilt() {
    LEVEL.set(FeatureLevel::L8);
    let config = StoreConfig { capacity_bytes: 128 << 20, overlay_bytes: 8 << 20, ..config() };
    let mut b = Bench::open(TestIo::new(1), &config);
    // Two pages of `index`; the first has two of `checksums`.
    for chunk in 1..=40 {
        for number in 0..if chunk <= 8 { MAX_PAGES } else { 1 } {
            b.write(chunk, number * PAGE_BLOCKS, &[chunk as u8], 1);
        }
        b.settle();
    }
    b.apply();
    assert!(b.read_back().is_empty());
    let crcs = |b: &Bench| -> Vec<_> {
        b.store
            .chunks
            .iter()
            .map(|(_, chunk)| chunk)
            .flat_map(|c| bits(c.exists).map(|n| c.map_crcs.get(n)))
            .collect()
    };
    let restarted = |disk| Bench::open(TestIo::with_disk(disk, 1), &config);
    let second = pages::offset(checksums::Part { index_page: 0, part: 1 }.number(), 0);
    b.io.disk().poke(&path("checksums"), second, &[0; pages::PAIR_BYTES]);
    let rebuilt = restarted(b.io.crash_copy(CrashKind::Power, 1));
    assert_eq!((crcs(&rebuilt), &rebuilt.repaired), (crcs(&b), &vec![path("checksums")]));
    assert_eq!(b.read_back(), [path("checksums")]);
    b.apply();
    for repaired in [rebuilt, b] {
        let again = restarted(repaired.io.crash_copy(CrashKind::Power, 1));
        assert_eq!((crcs(&again), again.repaired), (crcs(&repaired), Vec::new()));
    }
}

#[test]
fn intact_pages_with_any_contents_cause_no_panic() {
    LEVEL.set(FeatureLevel::L8);
    let mut work = Work::new();
    work.phase(0);
    work.checkpoint();
    let old_maps = contents(&work.crashed(), "maps");
    work.phase(1);
    work.checkpoint();
    work.phase(2);
    // Without CRCs in the index, nothing tells that a map page was changed.
    let disk = store_of_0_1(&work);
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

#[test]
fn intact_links_and_pairs_with_any_contents_cause_no_panic() {
    let mut work = Work::new();
    for phase in 0..PHASES {
        work.phase(phase);
        work.checkpoint();
    }
    work.b.write_tables();
    let disk = work.crashed();
    let opened = on_all_cores(200, |seed| {
        let mut random = shards::sim::Rng::new(seed);
        let mut disk = disk.clone();
        let (file, word) = match seed % 2 {
            0 => ("links", random.below(6) * 32 + random.below(3)),
            _ => ("pairs", random.below(48)),
        };
        let value =
            [random.below(12) as u32, u32::MAX, random.below(1 << 20) as u32][random.below(3) as usize];
        forge(&mut disk, file, |page| {
            page[pages::BODY_AT + 4 * word as usize..][..4].copy_from_slice(&value.to_le_bytes());
            true
        });
        use_up(open(disk))
    });
    assert!(opened.contains(&true) && opened.contains(&false));
}

/// Reads, writes and deletes all chunks. Returns whether the store had opened.
fn use_up(mut b: Bench) -> bool {
    let opened = b.broken.is_none();
    let chunks: Vec<ChunkId> = b.store.chunks().collect();
    for chunk in chunks.iter().filter(|_| opened) {
        b.store.copy(&mut b.io, Ticket(0), *chunk, 0..SPAN, true);
        b.write(chunk.0, 15, &[1; 18], 100);
        b.apply();
    }
    for chunk in chunks.iter().filter(|_| opened) {
        b.store.delete(&mut b.io, Ticket(0), *chunk);
    }
    b.apply();
    opened
}

#[test]
fn records_that_no_store_writes_are_refused() {
    let write = record::Kind::Write { crcs: [BlockCrc(1)][..].into() };
    let large =
        |place| record::Kind::LargeWrite { crcs: [BlockCrc(1); 16][..].into(), places: [place][..].into() };
    let far = MAX_BLOCKS;
    for (kind, blocks) in
        [(write, 0..1), (large(0), 1..17), (large(0), far..far + 16), (large(u32::MAX), 0..16)]
    {
        let mut b = open(VirtualDisk::default());
        b.forge(record::Record::new(ChunkId(1), Stamp::default(), blocks, kind));
        assert!(b.crash(1).broken.is_some_and(|why| why.contains("expected a chunk store record")));
    }
}

#[test]
fn space_freed_at_the_end_of_the_data_file_goes_back_after_a_restart() {
    let mut b = Bench::new();
    b.put(1, 0, &[1; 256], 1);
    b.store.delete(&mut b.io, Ticket(0), ChunkId(1));
    b.apply();
    let mut b = b.crash(1);
    assert_eq!(b.io.disk().allocated(DATA), 1 << 20);
    for _ in 0..20 {
        b.pass(Duration::from_secs(1));
        b.settle();
    }
    assert_eq!(b.io.disk().allocated(DATA), 0);
}

#[test]
fn a_leak_scan_that_a_restart_has_cut_off_is_repeated() {
    let mut b = Bench::new();
    for chunk in 1..=2 {
        b.put(chunk, 0, &[1; 160], 1);
    }
    b.apply();
    let mut b = b.crash(1);
    let pair = b.pair_of(1);
    damage_map(b.io.disk(), pair);
    b.begin_read(1, 0, 1);
    while b.damaged.is_empty() {
        assert!(b.step(false));
    }
    // The scan waits for the map page of the other chunk, while a checkpoint replaces the lost one.
    let scan = b.io.pending();
    b.pass(CHECKPOINT_AFTER * 2);
    b.settle_without(&scan);
    let mut b = b.crash(2);
    b.apply();
    b.check_extents(0);
    assert_eq!(b.store.used_bytes(), 10 * EXTENT_BYTES);
}
