//! Clones of chunks: the space they need, isolation between them, and random work on them with crashes.

use super::*;
use shards::sim::Rng;

/// Number of extents in use.
fn used(b: &Bench) -> u64 {
    b.store.used_bytes() / EXTENT_BYTES
}

#[test]
fn a_clone_costs_nothing_until_it_differs_and_then_an_extent() {
    let mut b = Bench::new();
    let values: Vec<u8> = (0..700).map(|i| (i % 250) as u8 + 1).collect();
    for (first, values) in [(0, &values[..]), (3, &[251, 252])] {
        b.put(1, first, values, 1 + u64::from(first));
    }
    b.apply();
    let (before, original) = (used(&b), b.read(1, 0, 800).unwrap());
    let ticket = b.clone_chunk(1, 2);
    b.ok(ticket);
    assert_eq!((used(&b), b.read(2, 0, 800).unwrap()), (before, original.clone()));
    assert_eq!(b.store.bytes_of_all_chunks(), 2 * before * EXTENT_BYTES);
    assert_eq!(b.store.chunk(ChunkId(2)), b.store.chunk(ChunkId(1)));

    // Both chunks are changed: a block, a whole extent, and holes.
    let small = b.write(2, 20, &[9], 10);
    let large = b.write(1, 32, &[8; 16], 10);
    let hole = b.discard(2, 64, 16, 11);
    for ticket in [small, large, hole] {
        b.ok(ticket);
    }
    b.apply();
    let (mut one, mut two) = (original.clone(), original);
    two[20] = 9;
    one[32..48].fill(8);
    two[64..80].fill(0);
    let expected = |b: &mut Bench| {
        assert_eq!(b.read(1, 0, 800).unwrap(), one);
        assert_eq!(b.read(2, 0, 800).unwrap(), two);
        assert_eq!(used(b), before + 2, "a moved extent and a large write's");
    };
    expected(&mut b);
    b.check_extents(0);
    let mut b = b.crash(1);
    assert_eq!(b.broken, None);
    expected(&mut b);

    // Extents that only one chunk still names are overwritten in place, and freed when they are discarded.
    b.put(1, 64, &[7], 12);
    b.apply();
    assert_eq!(used(&b), before + 2);
    b.next += 1;
    b.store.delete(&mut b.io, Ticket(b.next), ChunkId(1));
    b.ok(b.next);
    b.rest(5);
    assert_eq!(b.read(2, 0, 800).unwrap(), two);
    assert_eq!(used(&b), before - 1, "without the hole");
    assert_eq!(b.store.shared_bytes(), 0);
    b.check_extents(0);
}

#[test]
fn blocks_that_move_together_are_read_together() {
    let mut b = Bench::new();
    let values: Vec<u8> = (1..=16).collect();
    b.write(1, 0, &values, 1);
    b.settle();
    let ticket = b.clone_chunk(1, 2);
    b.ok(ticket);
    // Too few blocks are left for a partial extent.
    b.write(2, 2, &[99; 14], 2);
    b.settle();
    b.io.fault(FaultRule::next(FaultOn::Read, "shard-000/data", FaultEffect::Eio));
    b.pass(CHECKPOINT_AFTER * 2);
    while b.next_slice() {}
    assert_eq!(b.io.pending().len(), 1, "one read, which fails, has both other blocks");
    b.settle();
    assert_eq!(b.read(2, 0, 16).unwrap(), [&values[..2], &[99; 14]].concat());
    assert_eq!(b.read(1, 0, 16).unwrap(), values);
}

#[test]
fn a_clone_is_read_from_what_is_cached_of_its_original() {
    let mut b = with_cached_data();
    let ticket = b.clone_chunk(1, 2);
    b.ok(ticket);
    let before = b.store.cache_stat().hits;
    for chunk in [2, 1, 2] {
        assert_eq!(b.read(chunk, 16, 16).unwrap(), [5; 16]);
    }
    assert_eq!(b.store.cache_stat().hits, before + 3);
    // When one chunk is written, the other does not change.
    for (chunk, value) in [(2, 6), (1, 7)] {
        b.put(chunk, 16, &[value], 2);
        b.apply();
    }
    for _ in 0..3 {
        assert_eq!((b.read(1, 16, 2).unwrap(), b.read(2, 16, 2).unwrap()), (vec![7, 5], vec![6, 5]));
    }
    assert_eq!(b.store.cache_stat().damaged, 0);
}

#[test]
fn a_write_to_a_clone_is_new_data_for_a_full_server() {
    let mut b = Bench::new();
    b.put(1, 0, &[1; 256], 1);
    let ticket = b.clone_chunk(1, 2);
    b.ok(ticket);
    fill_up(&mut b, 3);
    let (on_clone, over) = (b.write(2, 5, &[2], 2), b.write(3, 5, &[2], 2));
    b.ok(over);
    assert!(matches!(b.finished[..], [(ticket, Err(StoreError::NoSpace))] if ticket == on_clone));
}

#[test]
fn overwrites_elsewhere_take_no_room_for_clones() {
    // Large enough for all writes here without a checkpoint.
    let config = StoreConfig {
        journal_bytes: 64 << 20,
        capacity_bytes: 512 << 20,
        overlay_bytes: 64 << 20,
        ..config()
    };
    let mut b = Bench::open(TestIo::new(1), &config);
    let extents = 240;
    for (chunk, extents) in [(1, extents), (2, 1)] {
        b.put(chunk, 0, &vec![1; extents * EXTENT_BLOCKS as usize], 1);
    }
    let ticket = b.clone_chunk(2, 3);
    b.ok(ticket);
    b.apply();
    // Its map pages are only on disk, so memory does not show that no clone shares its extents.
    let mut b = b.crash(1);
    let used = b.io.disk().used_bytes();
    b.io.disk().set_capacity(used + (280 << 20));
    for extent in 0..extents as u32 {
        b.put(1, extent * EXTENT_BLOCKS + 1, &[2; 14], 2);
    }
    b.put(4, 0, &[1; 16], 1);
}

#[test]
fn what_cannot_be_cloned_is_refused() {
    let mut b = Bench::new();
    let refusal = |b: &mut Bench, from, to| {
        let ticket = b.clone_chunk(from, to);
        b.settle();
        let at = b.finished.iter().position(|f| f.0 == ticket).expect("it ended");
        b.finished.remove(at).1.unwrap_err().to_string()
    };
    assert_eq!(refusal(&mut b, 1, 2), "chunk 1 is not here");
    for chunk in [1, 2] {
        b.put(chunk, 0, &[1], 1);
    }
    assert_eq!(refusal(&mut b, 1, 2), "bad request: chunk 2 is here already");
    b.put(1, 0, &[2], 2);
}

#[test]
fn a_read_that_began_before_its_extent_moved_is_whole() {
    let mut b = Bench::new();
    b.put(1, 0, &[5; 16], 1);
    let ticket = b.clone_chunk(1, 2);
    b.ok(ticket);
    b.put(2, 3, &[6], 2);
    // Delays a read while the blocks move, until their old extent would normally be overwritten.
    let (slow, held) = b.begin_read(2, 8, 4);
    b.apply_without(&held);
    b.write(1, 9, &[7], 2);
    b.apply_without(&held);
    assert_eq!(b.result_of(slow).unwrap(), [5; 4]);
    assert_eq!(b.read(1, 8, 3).unwrap(), [5, 7, 5]);
    b.apply();
    b.apply();
    b.check_extents(0);
}

#[test]
fn random_work_on_clones_with_crashes_keeps_every_acknowledged_block() {
    let made: u64 = on_all_cores(seeds(), |seed| Work::run_with(seed, Bench::new).0).into_iter().sum();
    assert!(made > seeds(), "{made} clones in {} runs", seeds());
}

#[test]
fn random_work_with_crashes_and_checkpoints_that_leave_most_records_keeps_every_acknowledged_block() {
    let stats = on_all_cores(seeds(), |seed| {
        writeback::with_budget(1 + seed % 8, || Work::run_with(seed, Bench::with_cache).1)
    });
    assert!(stats.iter().all(|s| s.damaged == 0), "stale blocks were met");
}

#[test]
fn random_work_with_crashes_and_a_cache_returns_nothing_stale() {
    // Nothing damages the cache here, so the versions alone must reveal outdated data, never the checksums.
    let stats = on_all_cores(seeds(), |seed| Work::run_with(seed, Bench::with_cache).1);
    assert!(stats.iter().all(|s| s.damaged == 0), "stale blocks were met");
    assert!(stats.iter().filter(|s| s.hits > 0).count() > stats.len() / 4, "the cache was hardly used");
}

/// Number of random runs. To run more by hand: STORE_SEEDS=5000 cargo test -p engine --lib random_work
fn seeds() -> u64 {
    std::env::var("STORE_SEEDS").map_or(150, |n| n.parse().expect("STORE_SEEDS is a number"))
}

/// Blocks of a chunk with their possible values.
type Content = BTreeMap<u32, BTreeSet<u8>>;

/// Random work on a store, and what its chunks may contain.
struct Work {
    b: Bench,
    random: Rng,
    seed: u64,
    sequence: u64,
    chunks: Vec<u64>,
    next_chunk: u64,
    /// The possible values of each block: the last acknowledged one, and all unacknowledged ones since.
    model: BTreeMap<(u64, u32), BTreeSet<u8>>,
    /// Operations in flight by ticket: chunk, first block, values (0 = discard).
    under_way: BTreeMap<u64, (u64, u32, Vec<u8>)>,
    /// Clones in flight by ticket.
    cloning: BTreeMap<u64, (u64, Content)>,
    /// Offers in flight by ticket: the chunk that may take the extents, and their contents.
    sharing: BTreeMap<u64, (u64, Content)>,
    clones_made: u64,
}

impl Work {
    fn new(seed: u64, b: Bench) -> Work {
        Work {
            b,
            random: Rng::new(seed),
            seed,
            sequence: 0,
            chunks: vec![0, 1, 2],
            next_chunk: 10,
            model: BTreeMap::new(),
            under_way: BTreeMap::new(),
            cloning: BTreeMap::new(),
            sharing: BTreeMap::new(),
            clones_made: 0,
        }
    }

    fn run_with(seed: u64, open: fn() -> Bench) -> (u64, CacheStat) {
        Work::new(seed, open()).run()
    }

    /// Returns how many clones were made, and what the cache did.
    fn run(mut self) -> (u64, CacheStat) {
        let (seed, mut totals) = (self.seed, CacheStat::default());
        for life in 0..4 {
            self.b.io.preallocated = Some(Vec::new());
            self.b.store.start_reading_back();
            for _ in 0..self.random.below(150) {
                self.b.store.read_back(&mut self.b.io);
                self.do_something();
                self.acknowledge();
            }
            if life == 3 {
                self.b.settle();
                self.acknowledge();
                assert!(
                    self.under_way.is_empty() && self.cloning.is_empty() && self.sharing.is_empty(),
                    "seed {seed}: something never ended"
                );
            }
            assert!(self.b.repaired.is_empty(), "seed {seed}: nothing was damaged in {:?}", self.b.repaired);
            let stat = self.b.store.cache_stat();
            totals.hits += stat.hits;
            totals.damaged += stat.damaged;
            self.b = self.b.crash(seed * 7 + life);
            assert_eq!(self.b.broken, None, "seed {seed}");
            // The checks would end the write-back of the replayed journal, which the next life should meet too.
            let works_at_once = life < 3 && self.b.store.writeback.is_behind() && self.random.one_in(2);
            if !works_at_once {
                self.b.check_extents(seed);
            }
            self.under_way.clear();
            self.sharing.clear();
            // An unacknowledged clone exists completely or not at all.
            for (clone, content) in std::mem::take(&mut self.cloning).into_values() {
                if self.b.store.chunk(ChunkId(clone)).is_some() {
                    self.add_clone(clone, content);
                }
            }
            if !works_at_once {
                self.check();
            }
        }
        (self.clones_made, totals)
    }

    fn do_something(&mut self) {
        // The newest chunk may still be pending.
        let from = if self.random.one_in(4) { self.chunks.len() - 1 } else { 0 };
        let chunk = *self.random.pick(&self.chunks[from..]);
        let is_quiet = self.under_way.values().all(|(c, ..)| *c != chunk)
            && self.sharing.values().all(|(c, _)| *c != chunk);
        match self.random.below(14) {
            12 | 13 if is_quiet && self.b.store.chunk(ChunkId(chunk)).is_some() => self.share_from(chunk),
            0..5 => self.change(chunk),
            5 | 6 if is_quiet && self.b.store.chunk(ChunkId(chunk)).is_some() => {
                let of_it = self.model.range((chunk, 0)..(chunk + 1, 0));
                let content = of_it.map(|((_, block), values)| (*block, values.clone())).collect();
                // Most clones are pending ones.
                if !self.random.one_in(4) {
                    self.b.store.note_committed(ChunkId(chunk), Sequence(self.sequence));
                }
                let ticket = self.b.clone_chunk(chunk, self.next_chunk);
                self.cloning.insert(ticket, (self.next_chunk, content));
                self.next_chunk += 1;
            }
            7 if is_quiet && self.cloning.is_empty() && self.chunks.len() > 5 => self.delete(chunk),
            8 => self.b.pass(Duration::from_millis(700)),
            9 if self.b.store.disk.cache.is_some()
                || self.b.store.chunks.pending.contains(ChunkId(chunk)) =>
            {
                self.read_often(chunk)
            }
            10 => _ = self.b.next_slice(),
            _ => {
                for _ in 0..self.random.below(8) {
                    self.b.step(true);
                }
            }
        }
    }

    /// Starts a write or a discard, small or large, near one of the places where map pages meet.
    fn change(&mut self, chunk: u64) {
        let random = &mut self.random;
        let first = random.below(3) as u32 * (PAGE_BLOCKS - 30) + random.below(60) as u32;
        let count = if random.one_in(3) { 1 + random.below(80) } else { 1 + random.below(4) };
        let mut values: Vec<u8> = (0..count).map(|_| 1 + random.below(250) as u8).collect();
        self.sequence += 1;
        let ticket = if random.one_in(6) {
            values.fill(0);
            self.b.discard(chunk, first, count as u32, self.sequence)
        } else {
            self.b.write(chunk, first, &values, self.sequence)
        };
        for (block, &v) in (first..).zip(&values) {
            self.model.entry((chunk, block)).or_insert([0].into()).insert(v);
        }
        self.under_way.insert(ticket, (chunk, first, values));
    }

    /// Offers the extents of a quiet chunk to another one, which may be busy.
    fn share_from(&mut self, source: u64) {
        let chunk = *self.random.pick(&self.chunks);
        let is_born = self.b.store.chunks.get(ChunkId(chunk)).is_some_and(|chunk| chunk.born);
        if chunk == source || !is_born || self.sharing.values().any(|(c, _)| *c == chunk) {
            return;
        }
        self.sequence += 2;
        self.b.store.note_committed(ChunkId(source), Sequence(self.sequence - 1));
        let offer = self.b.offer_of(source);
        let offered = (0..).zip(&offer.extents).filter(|(_, extent)| extent.same_as != 0);
        let blocks = offered.flat_map(|(nth, _)| nth * EXTENT_BLOCKS..(nth + 1) * EXTENT_BLOCKS);
        let content: Content = blocks
            .map(|block| (block, self.model.get(&(source, block)).cloned().unwrap_or([0].into())))
            .collect();
        for (block, values) in &content {
            self.model.entry((chunk, *block)).or_insert([0].into()).extend(values.iter().copied());
        }
        let ticket = self.b.share(chunk, offer, self.sequence);
        self.sharing.insert(ticket, (chunk, content));
    }

    /// Blocks have got these values. Operations that are still in flight may change them; earlier ones may not.
    fn have_got(&mut self, chunk: u64, block: u32, mut possible: BTreeSet<u8>) {
        for (c, f, vs) in self.under_way.values() {
            if *c == chunk && (*f..*f + vs.len() as u32).contains(&block) {
                possible.insert(vs[(block - f) as usize]);
            }
        }
        for (_, content) in self.sharing.values().filter(|(c, _)| *c == chunk) {
            possible.extend(content.get(&block).into_iter().flatten().copied());
        }
        self.model.insert((chunk, block), possible);
    }

    fn delete(&mut self, chunk: u64) {
        self.b.next += 1;
        let ticket = self.b.next;
        self.b.store.delete(&mut self.b.io, Ticket(ticket), ChunkId(chunk));
        self.b.gather();
        // Whatever else is in flight may stay so.
        while self.b.finished.iter().all(|f| f.0 != ticket) && self.b.step(false) {}
        self.b.ok_now(ticket);
        self.model.retain(|(c, _), _| *c != chunk);
        self.chunks.retain(|c| *c != chunk);
    }

    /// Reads blocks that are also written, until they come from the cache.
    fn read_often(&mut self, chunk: u64) {
        self.b.settle();
        self.acknowledge();
        let first = self.random.below(3) as u32 * (PAGE_BLOCKS - 30);
        for part in [0..16, 0..48, 4..5, 0..64] {
            let got = match self.b.read(chunk, first + part.start, part.end - part.start) {
                Ok(got) => got,
                Err(StoreError::UnknownChunk(_)) => return,
                Err(other) => panic!("seed {} chunk {chunk}: {other}", self.seed),
            };
            for (block, value) in (first + part.start..).zip(got) {
                let possible = self.model.get(&(chunk, block));
                assert!(
                    possible.map_or(value == 0, |p| p.contains(&value)),
                    "seed {} chunk {chunk} block {block}: {value} is none of {possible:?}",
                    self.seed
                );
            }
        }
    }

    fn add_clone(&mut self, clone: u64, content: Content) {
        self.model.extend(content.into_iter().map(|(block, values)| ((clone, block), values)));
        self.chunks.push(clone);
    }

    fn acknowledge(&mut self) {
        assert_eq!(self.b.broken, None, "seed {}", self.seed);
        for (ticket, result) in std::mem::take(&mut self.b.finished) {
            assert!(result.is_ok(), "seed {}: {result:?}", self.seed);
            if let Some((clone, content)) = self.cloning.remove(&ticket) {
                self.add_clone(clone, content);
                self.clones_made += 1;
                continue;
            }
            if let Some((chunk, content)) = self.sharing.remove(&ticket) {
                let Ok(Done::Extents(listing)) = result else { panic!("no listing") };
                let is_taken = |block: &u32| listing.extents[(block / EXTENT_BLOCKS) as usize].same_as != 0;
                for (block, values) in content.into_iter().filter(|(block, _)| is_taken(block)) {
                    self.have_got(chunk, block, values);
                }
                continue;
            }
            let (chunk, first, values) = self.under_way.remove(&ticket).expect("asked for");
            for (block, v) in (first..).zip(values) {
                self.have_got(chunk, block, [v].into());
            }
        }
    }

    fn check(&mut self) {
        for ((chunk, block), possible) in &mut self.model {
            let got = match self.b.read(*chunk, *block, 1) {
                Ok(values) => values[0],
                Err(StoreError::UnknownChunk(_)) => 0,
                Err(other) => panic!("seed {} chunk {chunk} block {block}: {other}", self.seed),
            };
            assert!(
                possible.contains(&got),
                "seed {} chunk {chunk} block {block}: {got} is none of {possible:?}",
                self.seed
            );
            *possible = [got].into();
        }
    }
}
