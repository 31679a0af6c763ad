//! Crash cuts: a random workload, with a power loss at every single disk write.
//!
//! At each cut, power fails while that write (and whatever else is in flight) is in progress: synced data survives, the
//! rest is lost or torn by sectors. The store then opens with what is left, and every block must have its last
//! acknowledged value, or one from an unacknowledged operation. The recovery is itself cut at one of its writes, after
//! which the store opens once more. At every third cut only the process dies, and power fails during or after the
//! recovery.
//!
//! To run more by hand, `STORE_CUT_RUNS=40 cargo test --release -p engine --lib crash_cuts` runs 40 workloads;
//! `STORE_CUT_ALL=1` cuts each recovery at all of its writes instead of one.

use super::*;
use shards::sim::{Rng, VirtualDisk};
use wire::TailEntry;

const CHUNKS: u64 = 4;
/// Operations per workload.
const OPERATIONS: u32 = 480;
/// Areas of a chunk that are used: blocks around the ends of three map pages.
const SPOTS: u64 = 3;
const HALF_EXTENT: u32 = EXTENT_BLOCKS / 2;

/// A small capacity, so that the workload fills it, and the smallest journal, so that it wraps often.
fn tight() -> StoreConfig {
    StoreConfig { journal_bytes: 1 << 20, capacity_bytes: 14 << 20, ..config() }
}

enum Op {
    /// Values for blocks; 0 is a hole.
    Blocks {
        first: u32,
        values: Vec<u8>,
        sequence: u64,
    },
    Epoch(u32),
    Delete,
}

/// The possible contents of a chunk.
#[derive(Default)]
struct Known {
    blocks: BTreeMap<u32, BTreeSet<u8>>,
    /// Sequence and blocks of all writes that were acknowledged since the chunk was last deleted.
    acked: Vec<(u64, Range<u32>)>,
    /// The first write that failed after it had started. Its effect is undecided, so nothing from it on is committed.
    failed: Option<u64>,
    acked_epoch: u32,
    asked_epoch: u32,
}

#[derive(Default, Debug)]
struct Counts {
    cuts: u64,
    second_cuts: u64,
    acked: u64,
    refused: u64,
    deletes: u64,
    room_faults: u64,
    direct_blocks: u64,
    /// Cuts after which the journal had a torn write.
    torn: u64,
}

impl Counts {
    fn plus(self, other: Counts) -> Counts {
        Counts {
            cuts: self.cuts + other.cuts,
            second_cuts: self.second_cuts + other.second_cuts,
            acked: self.acked + other.acked,
            refused: self.refused + other.refused,
            deletes: self.deletes + other.deletes,
            room_faults: self.room_faults + other.room_faults,
            direct_blocks: self.direct_blocks + other.direct_blocks,
            torn: self.torn + other.torn,
        }
    }
}

struct Work {
    b: Bench,
    random: Rng,
    chunks: BTreeMap<u64, Known>,
    under_way: BTreeMap<u64, (u64, Op)>,
    sequence: u64,
    all_second_cuts: bool,
    /// Works on halves of a few extents. So these are often emptied and reused, by operations that end out of order.
    is_dense: bool,
    /// Whether to cut at every write. Otherwise the disk returns errors.
    cuts: bool,
    counts: Counts,
    seed: u64,
}

#[test]
fn crash_cuts_at_every_disk_write_keep_every_acknowledged_block() {
    let runs = runs();
    let counts = on_all_cores(runs, |seed| Work::new(seed + 1).run());
    let all = counts.into_iter().fold(Counts::default(), Counts::plus);
    println!("{all:?}");
    assert!(all.cuts > 600 * runs && all.second_cuts > all.cuts / 2, "{all:?}");
    assert!(
        all.acked > 150 * runs && all.deletes > runs && all.refused > runs && all.room_faults > 0,
        "{all:?}"
    );
}

#[test]
fn crash_cuts_while_few_extents_are_emptied_and_reused_keep_every_acknowledged_block() {
    on_all_cores(runs(), |seed| Work { is_dense: true, ..Work::new(seed + 1) }.run());
}

#[test]
fn crash_cuts_in_checkpoints_that_leave_most_records_keep_every_acknowledged_block() {
    on_all_cores(runs(), |seed| {
        writeback::with_budget(2 + seed % 7, || Work { is_dense: seed % 2 == 1, ..Work::new(seed + 1) }.run())
    });
}

#[test]
fn crash_cuts_among_direct_writes_keep_every_acknowledged_block() {
    let counts = on_all_cores(runs(), |seed| {
        let work = || Work { is_dense: seed % 4 == 3, ..Work::on_flash(seed + 1) }.run();
        if seed % 2 == 0 { work() } else { writeback::with_budget(2 + seed % 7, work) }
    });
    let all = counts.into_iter().fold(Counts::default(), Counts::plus);
    assert!(all.direct_blocks > 100 * runs() && all.torn > 10 * runs(), "{all:?}");
}

fn runs() -> u64 {
    std::env::var("STORE_CUT_RUNS").map_or(4, |n| n.parse().expect("STORE_CUT_RUNS is a number"))
}

#[test]
fn one_error_of_the_disk_loses_nothing_acknowledged() {
    let runs = std::env::var("STORE_ERROR_RUNS").map_or(150, |n| n.parse().expect("a number"));
    let broken = (0..runs).filter(|seed| Work::new(1000 + seed).run_with_an_error()).count() as u64;
    println!("{broken} of {runs} runs ended with a broken store");
    assert!(broken > runs / 10 && broken < runs, "{broken} of {runs}");
}

#[test]
fn chunks_that_come_in_while_a_checkpoint_is_written_need_no_page_that_it_did_not_write() {
    for steps in 0..40 {
        let mut b = Bench::new();
        for chunk in 0..u64::from(pages::INDEX_ENTRIES) {
            b.write(chunk, 0, &[1], 1);
        }
        b.settle();
        b.pass(CHECKPOINT_AFTER * 2);
        for _ in 0..steps {
            b.step(false);
        }
        b.write(99, 0, &[2], 1);
        loop {
            let disk = b.io.crash_copy(CrashKind::Power, steps);
            let again = Bench::open(TestIo::with_disk(disk, steps), &config());
            assert_eq!(again.broken, None, "{steps} steps into the checkpoint");
            if !b.step(false) {
                break;
            }
        }
    }
}

impl Work {
    fn new(seed: u64) -> Work {
        Work {
            b: Bench::open(TestIo::new(seed), &tight()),
            random: Rng::new(seed),
            chunks: (0..CHUNKS).map(|c| (c, Known::default())).collect(),
            under_way: BTreeMap::new(),
            sequence: 0,
            all_second_cuts: std::env::var_os("STORE_CUT_ALL").is_some(),
            is_dense: false,
            cuts: true,
            counts: Counts::default(),
            seed,
        }
    }

    /// Its small writes come in bursts, and large reads ask for sorting.
    fn on_flash(seed: u64) -> Work {
        let mut b = Bench::open(
            TestIo::new(seed),
            &StoreConfig { is_flash: Some(true), map_cache_bytes: 16 * MAP_PAGE_MEMORY, ..tight() },
        );
        b.allow_direct_writes();
        Work { b, ..Work::new(seed) }
    }

    fn run(mut self) -> Counts {
        self.work();
        self.b.io.disk().clear_faults();
        for _ in 0..10 {
            self.b.pass(Duration::from_millis(700));
            while self.step() {}
        }
        assert!(self.under_way.is_empty(), "seed {}: operations never ended", self.seed);
        self.b.apply();
        self.b.check_extents(self.seed);
        self.counts.direct_blocks = self.b.store.direct_stat().written_blocks;
        let (end, ring) = (self.b.store.disk.journal.end().0, self.b.store.disk.journal.total_bytes());
        let checkpoints = self.b.store.writeback.committed().0;
        println!(
            "seed {}: {:?}, {checkpoints} checkpoints, {:.1} laps",
            self.seed,
            self.counts,
            end as f64 / ring as f64
        );
        // The run must have covered this, or it proves nothing.
        assert!(checkpoints > 10 && end > 3 * ring, "{checkpoints} checkpoints, {end} bytes of journal");
        self.counts
    }

    /// A run with a single disk error at a random place; true if it broke the store.
    fn run_with_an_error(mut self) -> bool {
        self.cuts = false;
        let on = [FaultOn::Read, FaultOn::Write, FaultOn::Sync][self.random.below(3) as usize];
        let file = *self.random.pick(&["data", "index", "maps", "units", "links", "deltas", "journal"]);
        let rule = FaultRule::next(on, &format!("shard-000/{file}"), FaultEffect::Eio);
        let most = if file == "data" || file == "journal" { 200 } else { 12 };
        let rule = rule.skipping(self.random.below(most) as u32);
        self.b.io.fault(rule);
        self.work();
        let broke = self.b.broken.is_some();
        let mut disk = self.b.io.crash_copy(CrashKind::Power, self.seed);
        disk.clear_faults();
        self.recover_and_check(disk, self.seed);
        broke
    }

    fn work(&mut self) {
        for _ in 0..OPERATIONS {
            if self.b.broken.is_some() {
                return;
            }
            match self.random.below(24) {
                0..3 if self.b.ends_events => self.start_burst(),
                23 if self.b.ends_events => self.ask_for_sorting(),
                0..15 if self.is_dense => self.start_on_halves(),
                21 | 22 if self.is_dense => {
                    self.b.pass(CHECKPOINT_AFTER * 2);
                    while self.step() {}
                }
                0..13 => self.start_write(),
                13 | 14 => self.start_discard(),
                15 => self.start_epoch(),
                16 if self.random.below(3) == 0 => self.start_delete(),
                17 => self.note_committed(),
                18 if self.random.below(4) == 0 => self.run_out_of_room(),
                19 | 20 => self.b.pass(Duration::from_millis(700)),
                _ => {}
            }
            for _ in 0..self.random.below(5) {
                self.step();
            }
        }
    }

    // ---- the workload ----

    fn spot(&mut self) -> (u64, u32) {
        let first = self.random.below(SPOTS) as u32 * (PAGE_BLOCKS - 30) + self.random.below(60) as u32;
        (self.random.below(CHUNKS), first)
    }

    fn start_write(&mut self) {
        let (chunk, first) = self.spot();
        let count = match self.random.below(3) {
            0 => 16 + self.random.below(80),
            _ => 1 + self.random.below(5),
        };
        let mut values: Vec<u8> = (0..count).map(|_| 1 + self.random.below(250) as u8).collect();
        if self.random.below(4) == 0 {
            values[self.random.below(count) as usize..].fill(0);
        }
        self.write(chunk, first, values);
    }

    fn start_burst(&mut self) {
        // The test's clock leaps while the disk works, which would make it a slow disk.
        self.b.store.writeback.forget_speed();
        self.b.is_iteration_open = true;
        for _ in 0..8 {
            let (chunk, first) = match self.is_dense {
                true => (self.random.below(2), self.random.below(u64::from(6 * HALF_EXTENT)) as u32),
                false => self.spot(),
            };
            let values = (0..1 + self.random.below(2)).map(|_| self.random.below(250) as u8).collect();
            self.write(chunk, first, values);
        }
        self.b.is_iteration_open = false;
        self.b.gather();
    }

    fn ask_for_sorting(&mut self) {
        let id = ChunkId(self.random.below(CHUNKS));
        let Store { disk, chunks, space, pages, defrag, .. } = &mut self.b.store;
        if chunks.get(id).is_some() {
            defrag.note_large_read(
                &mut Parts { io: &mut self.b.io, disk, chunks, space, pages },
                id,
                &(0..3 * PAGE_BLOCKS),
            );
        }
    }

    /// A write, a discard, or both side by side.
    fn start_on_halves(&mut self) {
        let (chunk, first) = (self.random.below(2), self.random.below(4) as u32 * HALF_EXTENT);
        let discarded = self.random.below(2) as u32 * HALF_EXTENT;
        let mut half = || [(self.random.below(250) as u8).saturating_sub(80); HALF_EXTENT as usize];
        let halves = [half(), half(), half()];
        let values = halves[..[0, 1, 2, 3, 3, 3][self.random.below(6) as usize]].concat();
        if !values.is_empty() {
            self.write(chunk, first + discarded, values);
        }
        if discarded > 0 {
            self.discard(chunk, first, discarded);
        }
        // The journal is on a faster disk.
        if self.random.below(2) == 0 {
            self.b.settle_journal();
            self.acknowledge();
        }
    }

    fn write(&mut self, chunk: u64, first: u32, values: Vec<u8>) {
        self.sequence += 1;
        let ticket = self.b.write_with_holes(chunk, first, &values, self.sequence);
        self.began(ticket, chunk, Op::Blocks { first, values, sequence: self.sequence });
    }

    fn start_discard(&mut self) {
        let (chunk, first) = self.spot();
        let count = 1 + self.random.below(120) as u32;
        self.discard(chunk, first, count);
    }

    fn discard(&mut self, chunk: u64, first: u32, count: u32) {
        self.sequence += 1;
        let ticket = self.b.discard(chunk, first, count, self.sequence);
        self.began(
            ticket,
            chunk,
            Op::Blocks { first, values: vec![0; count as usize], sequence: self.sequence },
        );
    }

    fn start_epoch(&mut self) {
        let chunk = self.random.below(CHUNKS);
        let known = self.chunks.get_mut(&chunk).expect("all are known");
        known.asked_epoch = known.asked_epoch.max(1) + 1;
        let epoch = known.asked_epoch;
        self.b.next += 1;
        let ticket = self.b.next;
        self.b.store.set_epoch(&mut self.b.io, Ticket(ticket), ChunkId(chunk), Epoch(epoch));
        self.b.gather();
        self.began(ticket, chunk, Op::Epoch(epoch));
    }

    fn start_delete(&mut self) {
        let chunk = self.random.below(CHUNKS);
        self.b.next += 1;
        let ticket = self.b.next;
        self.b.store.delete(&mut self.b.io, Ticket(ticket), ChunkId(chunk));
        self.b.gather();
        self.began(ticket, chunk, Op::Delete);
    }

    /// Marks acknowledged writes up to some sequence as committed, but never a failed one or anything after it.
    fn note_committed(&mut self) {
        let chunk = self.random.below(CHUNKS);
        let open = self.under_way.values().filter_map(|(c, op)| match op {
            Op::Blocks { sequence, .. } if *c == chunk => Some(*sequence),
            _ => None,
        });
        let known = &self.chunks[&chunk];
        let below = open.chain(known.failed).min().unwrap_or(u64::MAX);
        if let Some(&(sequence, _)) = known.acked.iter().rev().find(|(s, _)| *s < below) {
            self.b.store.note_committed(ChunkId(chunk), Sequence(sequence));
        }
    }

    fn run_out_of_room(&mut self) {
        let times = 1 + self.random.below(3) as u32;
        self.b.io.fault(FaultRule::next(FaultOn::Write, "shard-000/data", FaultEffect::NoSpace).times(times));
        self.counts.room_faults += 1;
    }

    fn began(&mut self, ticket: u64, chunk: u64, op: Op) {
        let refused = |f: &(u64, Result<Done, StoreError>)| f.0 == ticket && f.1.is_err();
        if let Some(at) = self.b.finished.iter().position(refused) {
            // Refused immediately, so it must have no effect.
            assert!(matches!(self.b.finished.remove(at).1, Err(StoreError::NoSpace | StoreError::Io { .. })));
            self.counts.refused += 1;
            return;
        }
        let known = self.chunks.get_mut(&chunk).expect("all are known");
        match &op {
            Op::Blocks { first, values, .. } => {
                for (block, &v) in (*first..).zip(values) {
                    known.blocks.entry(block).or_insert([0].into()).insert(v);
                }
            }
            Op::Delete => known.blocks.values_mut().for_each(|v| {
                v.insert(0);
            }),
            Op::Epoch(_) => {}
        }
        self.under_way.insert(ticket, (chunk, op));
        self.acknowledge();
    }

    /// Cuts if needed, then completes one disk operation.
    fn step(&mut self) -> bool {
        self.cut_if_new();
        let stepped = self.b.step(true);
        self.acknowledge();
        stepped
    }

    fn acknowledge(&mut self) {
        assert!(self.b.broken.is_none() || !self.cuts, "seed {}: {:?}", self.seed, self.b.broken);
        for (ticket, result) in std::mem::take(&mut self.b.finished) {
            let (chunk, op) = self.under_way.remove(&ticket).expect("asked for");
            match result {
                Ok(_) => self.acked(chunk, op),
                Err(StoreError::NoSpace) => self.failed(chunk, op),
                Err(StoreError::Io { .. }) if !self.cuts => self.failed(chunk, op),
                Err(other) => panic!("seed {}: {other}", self.seed),
            }
        }
    }

    /// Each of its blocks may have the old or the new value.
    fn failed(&mut self, chunk: u64, op: Op) {
        self.counts.refused += 1;
        let Op::Blocks { sequence, .. } = op else {
            return assert!(!self.cuts, "only writes need room");
        };
        let known = self.chunks.get_mut(&chunk).expect("all are known");
        known.failed = Some(known.failed.map_or(sequence, |f| f.min(sequence)));
    }

    fn acked(&mut self, chunk: u64, op: Op) {
        self.counts.acked += 1;
        let under_way = &self.under_way;
        // Values that later, unacknowledged operations may have given to the block.
        let later = move |block: u32| {
            under_way.values().filter(move |(c, _)| *c == chunk).filter_map(move |(_, op)| match op {
                Op::Blocks { first, values, .. } => {
                    block.checked_sub(*first).and_then(|i| values.get(i as usize).copied())
                }
                Op::Delete => Some(0),
                Op::Epoch(_) => None,
            })
        };
        let known = self.chunks.get_mut(&chunk).expect("all are known");
        match op {
            Op::Blocks { first, values, sequence } => {
                for (block, &v) in (first..).zip(&values) {
                    let possible = std::iter::once(v).chain(later(block)).collect();
                    known.blocks.insert(block, possible);
                }
                known.acked.push((sequence, first..first + values.len() as u32));
            }
            Op::Epoch(epoch) => known.acked_epoch = known.acked_epoch.max(epoch),
            Op::Delete => {
                self.counts.deletes += 1;
                for (&block, possible) in &mut known.blocks {
                    *possible = std::iter::once(0).chain(later(block)).collect();
                }
                known.acked.clear();
                known.failed = None;
                known.acked_epoch = 0;
            }
        }
    }

    // ---- the cuts ----

    /// Cuts once for every write that starts or completes, and for every sync.
    fn cut_if_new(&mut self) {
        if self.cuts && self.b.io.disk().take_changed() {
            self.counts.cuts += 1;
            let seed = self.seed << 32 | self.counts.cuts;
            let kind = if self.counts.cuts % 3 == 0 { CrashKind::Process } else { CrashKind::Power };
            let mut disk = self.b.io.crash_copy(kind, seed);
            disk.clear_faults();
            self.recover_and_check(disk, seed);
        }
    }

    fn recover_and_check(&mut self, disk: VirtualDisk, seed: u64) {
        let at = self.random.below(12);
        let (mut recovered, again) =
            recover(disk, seed, |n| self.all_second_cuts || n == at || n == AT_THE_END);
        self.counts.torn +=
            u64::from((0..CHUNKS).any(|id| !recovered.store.holdings(ChunkId(id)).torn.is_empty()));
        self.check(&mut recovered, "a cut");
        for (n, disk) in again.into_iter().enumerate() {
            self.counts.second_cuts += 1;
            let (mut recovered, _) = recover(disk, seed + n as u64, |_| false);
            self.check(&mut recovered, "a cut in the recovery");
        }
    }

    fn check(&self, b: &mut Bench, after: &str) {
        let name = format!("seed {} after {after} at {:?}", self.seed, self.counts);
        assert_eq!(b.broken, None, "{name}");
        b.check_extents(self.seed);
        for (&chunk, known) in &self.chunks {
            self.check_blocks(b, chunk, known, &name);
            self.check_info(b, chunk, known, &name);
        }
    }

    fn check_blocks(&self, b: &mut Bench, chunk: u64, known: &Known, name: &str) {
        let here = b.store.chunk(ChunkId(chunk)).is_some();
        let (spots, count) = if self.is_dense { (1, 7 * HALF_EXTENT) } else { (SPOTS as u32, 180) };
        for spot in 0..spots {
            let first = spot * (PAGE_BLOCKS - 30);
            let got = if here { b.read(chunk, first, count).expect(name) } else { vec![0; count as usize] };
            let mut written = known.blocks.range(first..first + count).peekable();
            for (block, value) in (first..).zip(got) {
                let possible = written.next_if(|(number, _)| **number == block).map(|(_, values)| values);
                let fits = possible.map_or(value == 0, |p| p.contains(&value));
                assert!(fits, "{name}: chunk {chunk} block {block} has {value}, not one of {possible:?}");
            }
        }
    }

    /// Replication relies on this: the tail covers all acknowledged writes, and epochs are not forgotten.
    fn check_info(&self, b: &mut Bench, chunk: u64, known: &Known, name: &str) {
        let deleting = self.under_way.values().any(|(c, op)| *c == chunk && matches!(op, Op::Delete));
        let Some(info) = b.store.chunk(ChunkId(chunk)) else {
            assert!(known.acked.is_empty() || deleting, "{name}: chunk {chunk} is gone");
            return;
        };
        if deleting {
            return;
        }
        assert!(info.epoch.0 >= known.acked_epoch, "{name}: chunk {chunk} has forgotten its epoch");
        for (sequence, blocks) in known.acked.iter().filter(|(s, _)| *s > info.committed.0) {
            let newer = |t: &&TailEntry| t.sequence.0 >= *sequence;
            let covered = |block: u32| {
                info.tail
                    .iter()
                    .filter(newer)
                    .any(|t| (t.first_block..t.first_block + t.block_count).contains(&block))
            };
            assert!(info.last_sequence.0 >= *sequence, "{name}: chunk {chunk} {info:?} lacks {sequence}");
            assert!(
                blocks.clone().all(covered),
                "{name}: chunk {chunk} {info:?} lacks {sequence} {blocks:?}"
            );
        }
    }
}

/// A cut of a recovery that has ended without another one.
const AT_THE_END: u64 = u64::MAX;

/// Opens the store after a crash, and also cuts the recovery where `cut` says; returns the disks after those cuts.
fn recover(disk: VirtualDisk, seed: u64, cut: impl Fn(u64) -> bool) -> (Bench, Vec<VirtualDisk>) {
    let mut io = TestIo::with_disk(disk, seed);
    io.disk().take_changed();
    let mut b = Bench::start(io, &tight());
    let (mut changes, mut again) = (0, Vec::new());
    while !b.store.is_ready() && b.broken.is_none() {
        if b.io.disk().take_changed() {
            if cut(changes) {
                again.push(b.io.crash_copy(CrashKind::Power, seed ^ changes));
            }
            changes += 1;
        }
        if !b.step(true) {
            break;
        }
    }
    if again.is_empty() && cut(AT_THE_END) {
        again.push(b.io.crash_copy(CrashKind::Power, seed));
    }
    (b, again)
}
