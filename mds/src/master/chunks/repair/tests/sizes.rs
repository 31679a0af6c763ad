//! Chunks and servers of very different sizes.

use super::*;
use crate::master::chunks::removal::Removals;
use crate::master::chunks::sizes::{Cost, Sizes};
use crate::server::Pace;
use crate::state::{ChunkStep, CodingOp, Sealed, Usage};
use shards::sim::Rng;

const MB: u64 = 1 << 20;

impl Bench {
    /// A server of this size for each (host, bytes).
    fn of_disks(disks: &[(u8, u64)], replicas: &str) -> (Bench, Vec<CsId>) {
        let mut b = Bench::new();
        b.set(ROOT, "replicas", replicas);
        (b.replica_bytes, b.fill_iterations) = (Some(0), 1);
        let cs = disks.iter().map(|(host, bytes)| b.disk(*host, *bytes)).collect();
        (b, cs)
    }

    fn disk(&mut self, host: u8, bytes: u64) -> CsId {
        let cs = self.server(host, "");
        self.total_bytes.insert(cs, bytes);
        self.connect(cs);
        cs
    }

    /// Adds a file with a chunk of this size in each place.
    fn fill(&mut self, chunks: &[(u64, Vec<CsId>)]) -> Vec<ChunkId> {
        let places: Vec<Vec<CsId>> = chunks.iter().map(|(_, place)| place.clone()).collect();
        let file = self.file(&self.request.to_string(), &places);
        let ids: Vec<ChunkId> = self.state.chunks_of(file, 0).map(|view| view.chunk).collect();
        self.chunk_bytes.extend(ids.iter().copied().zip(chunks.iter().map(|(bytes, _)| *bytes)));
        self.report();
        ids
    }

    fn report(&mut self) {
        self.count();
        let all: Vec<CsId> = self.state.cluster().cs_list().map(|(cs, _)| cs).collect();
        all.into_iter().for_each(|cs| self.connect(cs));
    }

    fn imbalance(&self) -> f64 {
        let spaces = self.state.cluster().cs_list().map(|(cs, _)| self.space(cs));
        spaces.map(|space| (space.used_bytes() as f64).powi(2) / space.total_bytes as f64).sum()
    }

    fn why_no_drain(&mut self, of: &[CsId]) -> Option<String> {
        self.check_drain(&mut Removals::default(), of).0
    }

    /// The refusal, and the ticks that it took.
    fn check_drain(&self, removals: &mut Removals, of: &[CsId]) -> (Option<String>, usize) {
        let verdict = |ticks| Some((removals.drains_fit(of, self.at_present(), Pace::FULL)?, ticks));
        let (verdict, ticks) = (1..).find_map(verdict).unwrap();
        (verdict.err().map(|refusal| refusal.detail), ticks)
    }

    /// Gives a chunk a base of 2+1 with fragments of 1 GB, and an empty overlay.
    fn seal(&mut self, chunk: ChunkId, servers: &[CsId]) {
        let base = ChunkId(self.state.chunks().newest().0 + 1);
        self.coding_step(chunk, ChunkStep::Seal { parity: 1, servers: servers.to_vec() });
        let (blocks, data_extents) = (1 << 19, 1 << 15);
        let sealed = Some(Sealed {
            cell_blocks: 256,
            blocks,
            data_blocks: blocks,
            data_extents,
            stored_extents: 3 << 14,
            digests: vec![0; 3],
        });
        self.apply(Command::internal(
            1,
            Internal::Coding(Box::new(CodingOp::Sealed { chunk, base, sealed })),
        ));
        self.coding_step(chunk, ChunkStep::Measured(Usage { extents: 0, base_blocks: blocks }));
        self.chunk_bytes.insert(chunk, 0);
        assert_eq!(self.state.chunks().coded().base_link(chunk).unwrap().stage, crate::state::Stage::Coded);
    }

    fn coding_step(&mut self, chunk: ChunkId, step: ChunkStep) {
        let epoch = self.state.chunk(chunk).unwrap().epoch;
        self.apply(Command::internal(1, Internal::Coding(Box::new(CodingOp::Chunk { chunk, epoch, step }))));
    }

    /// A closed disk of one chunk, which fills the first three of six servers to a tenth.
    fn with_a_disk_to_move() -> (Bench, Vec<CsId>, FileId) {
        let (mut b, cs) = Bench::of_disks(
            &[1, 2, 3, 4, 5, 6].map(|host| (host, if host < 4 { 20 } else { 100 } * GB)),
            "3:2",
        );
        let disk = b.file("disk", &[cs[..3].to_vec()]);
        b.close(disk);
        b.chunk_bytes.insert(b.views()[0].chunk, 2 * GB);
        (b, cs, disk)
    }

    fn homes(&self, file: FileId) -> BTreeSet<CsId> {
        self.state.chunks_of(file, 0).next().unwrap().in_sync().collect()
    }
}

#[test]
fn a_chunk_that_is_larger_than_the_difference_stays() {
    let (mut b, cs) = Bench::of_disks(&[1, 2, 3, 4].map(|host| (host, 10 * GB)), "3:2");
    let mut chunks = vec![(2 * GB, cs[..3].to_vec())];
    chunks.extend(in_turn(&cs, 3, 40).into_iter().map(|place| (MB, place)));
    let large = b.fill(&chunks)[0];
    b.settle();
    assert!(b.state.chunk(large).unwrap().role_of(cs[3]).is_none());
    assert!(b.copies() <= 10, "{}: the fourth server lacks only ten of the small ones", b.copies());
}

#[test]
fn a_few_large_chunks_among_many_empty_ones_are_found() {
    let (mut b, cs) = Bench::of_disks(&[(1, 100 * GB), (2, 100 * GB)], "1:1");
    let size = |nth| if nth % 50 == 0 { 2 * GB } else { 0 };
    b.fill(&Vec::from_iter((0..1000).map(|nth| (size(nth), vec![cs[0]]))));
    b.settle();
    assert_eq!((b.copies(), b.levels().1 - b.levels().0), (10, 0.0));
}

#[test]
fn disks_of_unequal_size_fill_to_the_margin() {
    // A small full disk among large ones hardly changes the mean.
    let (mut b, cs) =
        Bench::of_disks(&Vec::from_iter((0..9).map(|n| (n, if n == 0 { 20 } else { 400 } * GB))), "1:1");
    b.fill(&vec![(GB, vec![cs[0]]); 8]);
    cs[1..].iter().for_each(|cs| _ = b.fill(&vec![(GB, vec![*cs]); 100]));
    b.settle();
    assert!(b.levels().1 - b.levels().0 <= 0.05 + 1e-9, "{:?}", b.levels());

    // The disks of the host with the most space are all below the mean.
    let (mut b, cs) = Bench::of_disks(&[1, 2, 3].map(|host| (host, 100 * GB)), "3:2");
    b.fill(&vec![(GB / 2, cs.clone()); 120]);
    let new = b.disk(1, 200 * GB);
    b.settle();
    let share = |cs| b.space(cs).used_bytes() as f64 / b.space(cs).total_bytes as f64;
    assert!((share(cs[0]) - share(new)).abs() <= 0.05, "{} and {}", share(cs[0]), share(new));
    assert_eq!(b.copies(), b.state.chunks().replica_count(new));
}

#[test]
fn moves_end_whatever_the_sizes_and_the_delays() {
    for seed in 0..40 {
        let mut rng = Rng::new(seed);
        let servers = [3, 4, 6, 9, 16][rng.below(5) as usize];
        let disks = Vec::from_iter((0..servers).map(|host| (host, (25 * GB) << rng.below(3))));
        let width = 1 + rng.below(2) as usize;
        let (mut b, cs) = Bench::of_disks(&disks, &format!("{width}:1"));
        b.pool.set_max_partners(12 * rng.below(2) as usize);
        b.fill_iterations = 1 + rng.below(20) as u32;
        b.report_iterations = cs.iter().map(|cs| (*cs, 5 * rng.below(10))).collect();
        let (mut used, mut chunks) = (vec![0; cs.len()], Vec::new());
        for _ in 0..8 * cs.len() {
            // The first servers get most.
            let (bytes, first) =
                ((3 * GB) >> rng.below(3).pow(3), rng.below(cs.len() as u64).pow(2) as usize / cs.len());
            let place = Vec::from_iter((first..first + width).map(|nth| nth % cs.len()));
            if place.iter().all(|nth| used[*nth] + bytes <= disks[*nth].1) {
                place.iter().for_each(|nth| used[*nth] += bytes);
                chunks.push((bytes, place.iter().map(|nth| cs[*nth]).collect()));
            }
        }
        b.fill(&chunks);
        let before = b.imbalance();
        println!("seed {seed}");
        b.settle();
        println!("{} copies of {} replicas, levels {:?}", b.copies(), chunks.len() * width, b.levels());
        assert!(b.copies() as usize <= 3 * chunks.len() * width, "seed {seed}");
        assert!(b.imbalance() <= before, "seed {seed}");
        // The largest chunk is an eighth of the smallest disk. With two replicas, a large disk may have one of each chunk.
        assert!(width > 1 || b.levels().1 - b.levels().0 <= 0.16, "seed {seed}");
    }
}

#[test]
fn chunks_that_no_server_has_counted_do_not_move_to_and_fro() {
    let (mut b, cs) = Bench::of_disks(&[1, 2, 3, 4].map(|host| (host, 2 * GB)), "3:2");
    b.set(ROOT, "chunk-size", "256M");
    b.are_counted = false;
    let mut chunks = vec![(200 * MB, cs[..3].to_vec())];
    chunks.extend(in_turn(&cs, 3, 40).into_iter().map(|place| (MB, place)));
    b.fill(&chunks);
    b.settle();
    assert_eq!(b.copies(), 0);
    // They do move if any size would do.
    b.fill(&vec![(100 * MB, cs[..3].to_vec()); 10]);
    b.settle();
    assert!(b.levels().1 - b.levels().0 < 0.2 && b.copies() <= 21, "{:?}, {}", b.levels(), b.copies());
}

#[test]
fn a_part_of_a_family_frees_its_own_bytes_and_takes_the_common_ones_too() {
    let (mut b, cs) = Bench::of_today(4, 1);
    (b.common_bytes, b.replica_bytes) = (40 * MB, Some(48 * MB));
    let template = b.template(1);
    (0..9).for_each(|_| _ = b.guest(template));
    b.report();
    let first = b.state.chunks_of(template, 0).next().unwrap();
    let [_, forks] = b.state.chunks().families().related_clones(first.chunk);
    let family = Vec::from_iter([first.chunk].into_iter().chain(forks));
    let (from, to) = (first.primary().unwrap(), *cs.iter().find(|cs| first.role_of(**cs).is_none()).unwrap());
    let cost = |b: &Bench, chunks: &[ChunkId]| {
        let Cost { freed, taken } = Sizes::on(from, b.at_present(), b.pool.visits()).cost(chunks, Some(to));
        (freed as u64 / MB, taken as u64 / MB)
    };
    assert_eq!(cost(&b, &family), (120, 120));
    assert_eq!(cost(&b, &family[5..]), (40, 80));
    assert_eq!(cost(&b, &family[..1]).1, 48);
    assert!(cost(&b, &family[..1]).0 <= 8, "its forks keep what they have inherited");
    for action in [SetAction::AddLearner { cs: to }, SetAction::Joined { cs: to }] {
        let epoch = b.state.chunk(family[1]).unwrap().epoch;
        b.change(vec![SetChange { chunk: family[1], epoch, action }]);
    }
    assert_eq!(cost(&b, &family[5..]), (40, 40), "the target has an extent source");
}

#[test]
fn forks_take_what_they_have_inherited_from_an_original_that_is_coded_since() {
    let (mut b, cs) = Bench::of_today(4, 1);
    (b.common_bytes, b.replica_bytes) = (40 * MB, Some(48 * MB));
    let template = b.template(1);
    (0..2).for_each(|_| _ = b.guest(template));
    let first = b.state.chunks_of(template, 0).next().unwrap();
    b.seal(first.chunk, &cs[..3]);
    b.report();
    let [_, forks] = b.state.chunks().families().related_clones(first.chunk);
    let family = Vec::from_iter([first.chunk].into_iter().chain(forks));
    let sizes = Sizes::on(first.primary().unwrap(), b.at_present(), b.pool.visits());
    assert_eq!(sizes.taken(&family, None), [0, 48 * MB, 8 * MB]);
}

#[test]
fn a_chunk_that_is_larger_than_its_count_does_not_move_to_and_fro() {
    let (mut b, cs) = Bench::of_disks(&[(1, 10 * GB), (2, 10 * GB)], "1:1");
    let chunk = b.fill(&[(GB / 4, vec![cs[0]])])[0];
    b.chunk_bytes.insert(chunk, 2 * GB);
    b.report();
    b.settle();
    assert_eq!(b.copies(), 1);
}

#[test]
fn a_drain_needs_room_in_the_failure_domains_that_its_chunks_allow() {
    let disks = [(1, 100 * GB), (1, 40 * GB), (2, 400 * GB), (3, 400 * GB)];
    let (mut b, cs) = Bench::of_disks(&disks, "3:2");
    b.fill(&vec![(GB, vec![cs[0], cs[2], cs[3]]); 30]);
    assert_eq!(b.why_no_drain(&cs[..1]), None);
    b.fill(&vec![(GB, vec![cs[0], cs[2], cs[3]]); 10]);
    // Repair leaves 3 of the second disk's 40 GB free.
    let why = b.why_no_drain(&cs[..1]).expect("the other hosts have a replica of each");
    assert!(
        why.contains("40960 MB") && why.contains("lack 3072 MB") && why.contains("failure-domain=host"),
        "{why}"
    );
    b.disk(4, 10 * GB);
    assert_eq!(b.why_no_drain(&cs[..1]), None);
}

#[test]
fn drains_that_fit_one_by_one_may_not_fit_together() {
    let (mut b, cs) = Bench::of_disks(&[1, 2, 3].map(|host| (host, 100 * GB)), "1:1");
    cs[..2].iter().for_each(|cs| _ = b.fill(&vec![(GB, vec![*cs]); 50]));
    assert_eq!((b.why_no_drain(&cs[..1]), b.why_no_drain(&cs[1..2])), (None, None));
    assert!(b.why_no_drain(&cs[..2]).is_some_and(|why| why.contains("lack 7680 MB")));
    b.drain(cs[0], true);
    assert!(b.why_no_drain(&cs[1..2]).is_some(), "the first drain has taken the room");
}

#[test]
fn two_replicas_or_fragments_of_a_chunk_do_not_get_the_same_place() {
    for is_coded in [false, true] {
        // Only one of the two servers that could take them has room.
        let disks = [(1, 100 * GB), (2, 100 * GB), (3, 100 * GB), (4, 100 * GB), (5, GB / 2)];
        let (mut b, cs) = Bench::of_disks(&disks, "3:2");
        let chunk = b.fill(&[(GB, cs[if is_coded { 2..5 } else { 0..3 }].to_vec())])[0];
        if is_coded {
            b.seal(chunk, &cs[..3]);
            b.report();
        }
        assert_eq!(b.why_no_drain(&cs[..1]), None);
        assert!(b.why_no_drain(&cs[..2]).is_some_and(|why| why.contains("move 2048 MB")), "{is_coded}");
        b.drain(cs[1], true);
        assert!(b.why_no_drain(&cs[..1]).is_some(), "{is_coded}");
        b.disk(6, 100 * GB);
        assert_eq!(b.why_no_drain(&cs[..1]), None);
    }
}

#[test]
fn a_replica_does_not_fit_in_parts() {
    let (mut b, cs) = Bench::of_disks(&[(1, 100 * GB), (2, GB), (3, GB), (4, GB)], "1:1");
    b.fill(&[(2 * GB, vec![cs[0]])]);
    assert!(b.why_no_drain(&cs[..1]).is_some());
}

#[test]
fn the_only_target_of_a_drain_is_not_drained() {
    let (mut b, cs) = Bench::of_disks(&[(1, 100 * GB), (2, 100 * GB), (3, 10 * GB)], "1:1");
    b.fill(&vec![(GB, vec![cs[0]]); 50]);
    b.drain(cs[0], true);
    assert_eq!(b.why_no_drain(&cs[2..]), None);
    assert!(b.why_no_drain(&cs[1..2]).is_some_and(|why| why.contains("draining CS#1, CS#2")));
}

#[test]
fn a_drain_that_has_stalled_does_not_block_one_that_fits() {
    let disks = [(1, 100 * GB), (1, 20 * GB), (2, 100 * GB), (2, 100 * GB), (3, 100 * GB)];
    let (mut b, cs) = Bench::of_disks(&disks, "3:2");
    b.fill(&vec![(GB, vec![cs[0], cs[2], cs[4]]); 30]);
    b.drain(cs[0], true);
    assert!(b.why_no_drain(&cs[..1]).is_some(), "its host has no room");
    assert_eq!(b.why_no_drain(&cs[2..3]), None);
}

/// Two servers with 50 GB in so many chunks that a check takes several ticks, and a third one of this size.
fn two_to_drain(third_bytes: u64) -> (Bench, Vec<CsId>) {
    let (mut b, cs) = Bench::of_disks(&[(1, 100 * GB), (2, 100 * GB), (3, third_bytes)], "1:1");
    cs[..2].iter().for_each(|cs| _ = b.fill(&vec![(5 * MB, vec![*cs]); 10 << 10]));
    (b, cs)
}

#[test]
fn a_check_sees_a_drain_that_begins_meanwhile() {
    let ((mut b, cs), mut removals) = (two_to_drain(100 * GB), Removals::default());
    assert!(removals.drains_fit(&cs[1..2], b.at_present(), Pace::FULL).is_none());
    assert_eq!(b.check_drain(&mut removals, &cs[..1]).0, None);
    b.drain(cs[0], true);
    assert!(b.check_drain(&mut removals, &cs[1..2]).0.is_some());
}

#[test]
fn servers_that_were_checked_together_are_read_again_only_if_room_has_gone() {
    let ((mut b, cs), mut removals) = (two_to_drain(120 * GB), Removals::default());
    assert_eq!(b.check_drain(&mut removals, &cs[..2]), (None, 3));
    assert_eq!(b.check_drain(&mut removals, &cs[..1]), (None, 1));
    b.drain(cs[0], true);
    assert_eq!(b.check_drain(&mut removals, &cs[1..2]), (None, 1));
    // The third server has 11 GB to spare.
    b.fill(&[(3 * GB, vec![cs[1]]), (3 * GB, vec![cs[2]])]);
    assert_eq!(b.check_drain(&mut removals, &cs[1..2]), (None, 1));
    b.fill(&[(3 * GB, vec![cs[1]]), (3 * GB, vec![cs[2]])]);
    assert!(b.check_drain(&mut removals, &cs[1..2]).0.is_some());
}

#[test]
fn a_fork_that_is_made_during_a_move_ends_beside_its_original() {
    let is_filled: fn(&ChunkView) -> bool = |view| view.with_role(Role::Learner).next().is_some();
    for moment in [is_filled, has_surplus] {
        let (mut b, _, disk) = Bench::with_a_disk_to_move();
        b.report();
        b.fill_iterations = 5;
        b.run_until(2000, |b| moment(&b.views()[0]));
        let clone = b.guest(disk);
        // No later move hides what this one has left.
        b.replica_bytes = None;
        b.chunk_bytes.clear();
        b.total_bytes.clear();
        b.report();
        b.settle();
        assert_eq!(b.homes(clone), b.homes(disk));
    }
}

#[test]
fn a_chunk_that_is_thawed_first_does_not_move_without_its_coded_forks() {
    let (mut b, cs, disk) = Bench::with_a_disk_to_move();
    let clone = b.guest(disk);
    let fork = b.state.chunks_of(clone, 0).next().unwrap().chunk;
    b.seal(fork, &cs[3..]);
    b.coding_step(fork, ChunkStep::Thaw { is_outgrown: true });
    b.report();
    b.settle();
    assert!(b.copies() > 0);
    assert_eq!(b.homes(clone), b.homes(disk));
}

#[test]
fn the_forks_that_a_size_has_visited_count_as_looks() {
    let (mut b, _) = Bench::of_today(4, 1);
    let template = b.template(1);
    (0..200).for_each(|_| _ = b.guest(template));
    let view = b.state.chunks_of(template, 0).next().unwrap();
    b.with_world(|_, world, _| {
        world.looks_for(view.chunk);
        world.sizes_on(view.primary().unwrap()).freed(&[view.chunk]);
        assert_eq!([(); 2].map(|()| world.looks_for(view.chunk)), [3, 1]);
    });
}
