//! Chunks and servers of very different sizes.

use super::*;
use crate::master::chunks::removal::Removals;
use crate::master::chunks::sizes::{Cost, Sizes};
use crate::server::Pace;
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
        let mut removals = Removals::default();
        let verdict = std::iter::repeat_with(|| removals.drains_fit(of, self.at_present(), Pace::FULL))
            .flatten()
            .next();
        verdict?.err().map(|refusal| refusal.detail)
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
        let Cost { freed, taken } = Sizes::on(from, b.at_present()).cost(chunks, Some(to));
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
