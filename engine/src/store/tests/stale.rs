//! Nothing stale is believed: after any one lost or misdirected write, and with any one file zeroed, truncated or old,
//! the store refuses to open, or each read returns what was acknowledged or reports damage.
//!
//! The workload confirms its writes by later ones. A start can't tell the loss of the very last ones from a crash that
//! has cut them off (flips.rs); other replicas can.

use super::*;
use shards::fields::crc_without;

/// `checksums` has only the witness. legacy.rs has stores with more in it.
const FILES: [&str; 11] =
    ["checksums", "data", "index", "maps", "units", "shares", "bases", "deltas", "journal", "links", "pairs"];
const PHASES: u8 = 3;
/// The first blocks of the ranges of [`SPAN`] blocks that the workload uses in each chunk.
const SPOTS: [u32; 2] = [0, PAGE_BLOCKS];
const SPAN: u32 = 48;

pub(super) fn small() -> StoreConfig {
    StoreConfig { journal_bytes: 1 << 20, capacity_bytes: 16 << 20, ..config() }
}

pub(super) fn path(file: &str) -> String {
    format!("shard-000/{file}")
}

pub(super) fn open(disk: VirtualDisk) -> Bench {
    Bench::open(TestIo::with_disk(disk, 1), &small())
}

/// The acknowledged blocks of each chunk.
pub(super) type Model = BTreeMap<u64, BTreeMap<u32, u8>>;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Fate {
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
pub(super) fn judge(disk: VirtualDisk, model: &Model, name: &str) -> Fate {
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
    let block = BLOCK_BYTES as u64;
    let effects = [FaultEffect::Lost, FaultEffect::Misdirected(block), FaultEffect::Misdirected(2 * block)];
    let mut cases = Vec::new();
    for file in FILES {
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
    let seen: BTreeSet<(&str, Fate)> = fates.into_iter().flatten().collect();
    assert!(["data", "maps"].into_iter().all(|file| seen.contains(&(file, Fate::Damage))), "{seen:?}");
    let refuses = |file| seen.contains(&(file, Fate::Refused));
    assert!(["index", "units", "shares", "journal"].into_iter().all(refuses), "{seen:?}");
    assert!(!["data", "maps", "checksums"].into_iter().any(refuses), "{seen:?}");
}

pub(super) fn contents(disk: &VirtualDisk, file: &str) -> Vec<u8> {
    disk.peek(&path(file), 0, disk.len_of(&path(file)).unwrap() as usize).unwrap()
}

pub(super) fn replace(disk: &VirtualDisk, file: &str, bytes: &[u8]) -> VirtualDisk {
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
    let mut work = Work::new();
    let mut stops = vec![(work.crashed(), Model::new())];
    for phase in 0..PHASES {
        work.phase(phase);
        stops.push((work.crashed(), work.model.clone()));
        work.checkpoint();
        stops.push((work.crashed(), work.model.clone()));
    }
    // The last two stops: with records in the journal, and without.
    let fates = on_all_cores(2 * FILES.len() as u64, |case| {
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
    let seen: BTreeSet<(&str, Fate)> = fates.into_iter().flatten().collect();
    let of = |file| seen.iter().filter(|(f, _)| *f == file).map(|(_, fate)| *fate).collect::<Vec<_>>();
    assert_eq!((of("checksums"), of("journal")), (vec![Fate::Harmless], vec![Fate::Refused]));
    assert!(of("data")[0] == Fate::Damage && of("maps")[0] == Fate::Damage, "{seen:?}");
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
pub(super) fn forge(disk: &mut VirtualDisk, file: &str, change: impl Fn(&mut [u8]) -> bool) {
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
pub(super) fn use_up(mut b: Bench) -> bool {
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
        b.forge(record::Record::new(ChunkId(1), WriteVersion::default(), blocks, kind));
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
