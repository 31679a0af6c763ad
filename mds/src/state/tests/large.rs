//! Files and servers with very many chunks.

use super::frozen::{DONE, ME, id_of};
use super::*;
use shards::sim::Rng;

const SERVERS: [CsId; 3] = [CsId(1), CsId(2), CsId(3)];

impl Bench {
    /// An open file with chunks at these places, which get their ids in this order.
    pub(super) fn large_file(&mut self, path: &str, indexes: &[u32]) -> FileId {
        let (parent, name) = self.parent_of(path);
        let (file, lease) = created(self.create(parent, name, FileKind::File));
        self.fill(file, indexes);
        let size_bytes = u64::from(indexes.iter().max().unwrap() + 1) * u64::from(wire::DEFAULT_CHUNK_BYTES);
        self.ask(ME, Op::Extend { file, lease, size_bytes, mtime_ns: 1 });
        file
    }

    fn fill(&mut self, file: FileId, indexes: &[u32]) {
        let lease = self.state.namespace().leases_of_file(file)[0].id;
        for &index in indexes {
            let placements = [Placement { index, replicas: SERVERS.to_vec() }];
            ops::allocate(
                &mut self.state.tables(&mut Vec::new()),
                ME,
                file,
                lease,
                (index, 1),
                &placements,
                &[],
            )
            .unwrap();
            // No two are a run.
            self.state.chunks.take_ids(1);
        }
    }

    pub(super) fn close(&mut self, file: FileId) {
        self.release(ME, file, self.state.namespace().leases_of_file(file)[0].id, None);
    }

    fn truncate(&mut self, file: FileId, size_bytes: u64) -> Reply {
        let change = AttrChange { size_bytes: Some(size_bytes), ..AttrChange::default() };
        self.ask(ME, Op::SetAttr { file, change })
    }

    fn begin_snapshot(&mut self, path: &str, name: &str) {
        let (owner, id, name) = (self.at(path), id_of(name), name.into());
        let new = NewSnapshot { owner, source: owner, name, id, created_ms: None, every_s: 0 };
        assert_eq!(self.frozen(FrozenOp::Begin(new)), DONE);
    }

    /// Prints the CPU time of the longest entry or tick, of those that `step` causes until it returns false.
    fn measure(&mut self, what: &str, mut step: impl FnMut(&mut Bench) -> bool) {
        let cpu_ms = || {
            std::thread::yield_now(); // The kernel updates the figure.
            let text = std::fs::read_to_string("/proc/thread-self/schedstat").unwrap();
            text.split(' ').next().unwrap().parse::<f64>().unwrap() / 1e6
        };
        let (mut times, mut goes_on) = (Vec::new(), true);
        while goes_on
            || queries::snapshots_need_step(&self.state)
            || self.state.chunks().deferred_sharers() > 0
        {
            let began = cpu_ms();
            match () {
                () if goes_on => goes_on = step(self),
                () if queries::snapshots_need_step(&self.state) => _ = self.frozen(FrozenOp::Step),
                () => self.state.advance_backlogs(),
            }
            times.push(cpu_ms() - began);
        }
        let (longest, sum) = (times.iter().copied().fold(0.0, f64::max), times.iter().sum::<f64>());
        println!("| {what} | {} | {longest:.0} | {sum:.0} |", times.len());
    }

    fn measure_once(&mut self, what: &str, mut begin: impl FnMut(&mut Bench)) {
        self.measure(what, |b| {
            begin(b);
            false
        });
    }
}

/// In ascending order but for 64 interleaved writers, so that neighbours in the file are far apart in the tables.
fn scattered(chunks: u32) -> Vec<u32> {
    (0..chunks).map(|n| n / 4096 * 4096 + n % 64 * 64 + n % 4096 / 64).collect()
}

/// Does something at random with one of a few files, or with their snapshots.
fn stir(b: &mut Bench, step: usize, rng: &mut Rng) {
    let [path, other] = [(); 2].map(|()| format!("/{}", rng.below(24)));
    let (kind, index) = (rng.below(8), rng.below(40) as u32);
    let Ok(FileAttr { file, .. }) = b.state.resolve(&path) else {
        let sources = [format!("{other}@s"), other, "/template".into()];
        let source = sources.iter().find_map(|path| b.state.resolve(path).ok()).unwrap().file;
        return drop(ops::clone_file(
            &mut b.state.namespace,
            &mut b.state.chunks,
            &b.state.leases,
            source,
            ROOT,
            &path[1..],
            5,
            &mut Vec::new(),
        ));
    };
    // Not through the log, which would work the backlog off.
    let (now, effects) = (step as u64, &mut Vec::new());
    let mut run = |b: &mut Bench, op: Op| b.state.run(ME, now, &op, effects).unwrap_or_else(Reply::from);
    let frozen = |op| Op::Frozen(Box::new(op));
    match (kind, b.state.resolve(&format!("{path}@s"))) {
        (0, _) => drop(run(b, Op::Unlink { parent: ROOT, name: path[1..].into(), directory: false })),
        (1 | 2, Err(_)) => {
            let (name, id) = ("s".into(), id_of("s"));
            let new = NewSnapshot { owner: file, source: file, name, id, created_ms: None, every_s: 0 };
            run(b, frozen(FrozenOp::Begin(new)));
        }
        (1, Ok(to)) => drop(run(b, frozen(FrozenOp::Rollback { file, to: to.file }))),
        (2, Ok(_)) => drop(run(b, frozen(FrozenOp::Delete { file, id: id_of("s") }))),
        _ => {
            let lease = opened(run(b, Op::Open { file, mode: LeaseMode::Write, reclaim: LeaseId(0) }));
            let size_bytes = Some(u64::from(index) * u64::from(wire::DEFAULT_CHUNK_BYTES));
            let op = match kind {
                3 => Op::SetAttr { file, change: AttrChange { size_bytes, ..AttrChange::default() } },
                _ => Op::Allocate { file, lease, first: index, count: 1, placements: Vec::new() },
            };
            run(b, op);
            for to in b.state.chunks().forks().ids().collect::<Vec<_>>() {
                SERVERS.into_iter().for_each(|cs| {
                    ops::forked(&mut b.state.tables(&mut Vec::new()), cs, to, Some(wire::Sequence(1)))
                });
            }
            run(b, Op::Release { leases: vec![ReleasedLease::unchanged(file, lease)] });
        }
    }
}

#[test]
fn servers_agree_however_many_sharers_each_has_deferred() {
    let mut most_deferred = 0;
    for seed in 0..20 {
        let mut servers = [u64::MAX, seed % 5 * 2].map(|pace| {
            let mut b = Bench::new();
            let template = b.large_file("/template", &Vec::from_iter(0..40));
            b.close(template);
            (b, Rng::new(seed), pace)
        });
        for step in 0..150 {
            for (b, rng, pace) in &mut servers {
                stir(b, step, rng);
                b.state.chunks.enter_sharers(*pace);
            }
            let [eager, lazy] = servers.each_ref().map(|(b, ..)| &b.state);
            assert_eq!(
                (eager.chunks().sharer_count(), eager.digest()),
                (lazy.chunks().sharer_count(), lazy.digest())
            );
            assert!(queries::all_chunks(eager).eq(queries::all_chunks(lazy)), "seed {seed}");
            assert!(
                eager
                    .chunks()
                    .ids_after(ChunkId(0))
                    .all(|chunk| eager.chunks().files_of(chunk) == lazy.chunks().files_of(chunk))
            );
            most_deferred = most_deferred.max(lazy.chunks().deferred_sharers());
        }
        assert_eq!(restored(&servers[1].0.state).digest(), servers[0].0.state.digest());
    }
    assert!(most_deferred > 20 * 40, "{most_deferred}");
}

#[test]
fn a_large_file_is_snapshotted_truncated_and_rolled_back_in_steps() {
    let mut b = Bench::new();
    let file = b.large_file("/disk", &scattered(3 * 4096));
    let before: Vec<ChunkId> = b.state.namespace().runs_of(file).unwrap().chunks().collect();
    b.close(file);
    b.begin_snapshot("/disk", "s");
    assert!(
        b.state.chunks().sharer_count() - b.state.chunks().deferred_sharers() <= 256
            && before.iter().all(|chunk| b.state.chunks().is_shared(*chunk))
    );

    b.open(ME, file, LeaseMode::Write);
    let mut counts = Vec::new();
    while let Some(size_bytes) = queries::truncation_step(&b.state, file, 1) {
        b.truncate(file, size_bytes);
        counts.push(b.state.namespace().chunk_count_of(file));
    }
    assert_eq!(counts, [2 * 4096, 4096]);
    b.truncate(file, 1);
    b.fill(file, &Vec::from_iter(1..10_000));
    b.truncate(file, 1 << 50);
    b.close(file);

    assert_eq!(b.begin_rollback("/disk", "/disk@s"), DONE);
    assert!(b.state.chunks().deletions().count() <= 3 * 4096);
    assert_eq!(b.finish_steps(), 3);
    assert!(b.state.namespace().runs_of(file).unwrap().chunks().eq(before.iter().copied()));
    assert_eq!((b.state.chunks().count(), b.state.chunks().sharer_count()), (3 * 4096, 3 * 4096));
}

impl Bench {
    /// Gives each chunk of a file a base of 2+1.
    fn encode(&mut self, file: FileId) {
        let sealed = Sealed {
            cell_blocks: 1,
            blocks: 1,
            data_blocks: 1,
            data_extents: 1,
            stored_extents: 3,
            digests: vec![0; 3],
        };
        for chunk in self.state.namespace().runs_of(file).unwrap().clone().chunks() {
            let (base, epoch) = (self.state.chunks().next_id(), Epoch(1));
            let step = ChunkStep::Seal { parity: 1, servers: SERVERS.to_vec() };
            let ops = [
                CodingOp::Chunk { chunk, epoch, step },
                CodingOp::Sealed { chunk, base, sealed: Some(sealed.clone()) },
            ];
            ops.iter().for_each(|op| ops::coding_op(&mut self.state.tables(&mut Vec::new()), 0, op));
        }
    }

    /// Returns whether the server had any.
    fn lose_fragments(&mut self, cs: CsId, most: usize) -> bool {
        let fragments: Vec<ChunkId> = self.state.chunks().coded().fragments_on(cs).take(most).collect();
        let has_any = !fragments.is_empty();
        self.apply(Command::internal(1, Internal::Coding(Box::new(CodingOp::Lose { cs, fragments }))));
        has_any
    }
}

#[test]
fn a_server_loses_only_the_fragments_that_their_bases_can_spare() {
    let mut b = Bench::new();
    let file = b.large_file("/disk", &[0, 1, 2]);
    b.encode(file);
    b.lose_fragments(CsId(1), 2);
    b.lose_fragments(CsId(2), 3);
    assert_eq!(SERVERS.map(|cs| b.state.chunks().coded().fragment_count(cs)), [1, 2, 3]);
    assert!(
        b.state
            .chunks()
            .coded()
            .bases(ChunkId(0))
            .all(|(_, base)| base.spare(|fragment| fragment.cs != NO_SERVER) == 0)
    );
}

#[test]
fn the_fragments_of_a_coded_file_count_towards_a_step() {
    let mut b = Bench::new();
    let file = b.large_file("/disk", &Vec::from_iter(0..3000));
    b.encode(file);
    b.close(file);
    b.remove_path("/disk");
    assert_eq!((b.finish_steps(), b.state.chunks().coded().fragment_count(CsId(1))), (2, 0));
}

#[test]
#[ignore = "prints figures"]
fn figures_of_long_operations() {
    let chunks = std::env::var("CHUNKS").map_or(1 << 20, |text| text.parse().unwrap());
    println!("| operation | steps | longest, ms | all, ms |\n|---|---|---|---|");
    let mut b = Bench::new();
    let file = b.large_file("/disk", &scattered(chunks));
    b.close(file);
    b.measure_once("clone", |b| drop(b.clone_file(file, "clone")));
    b.measure_once("deletion of the clone", |b| drop(b.remove_path("/clone")));
    b.measure_once("snapshot", |b| b.begin_snapshot("/disk", "s"));
    b.measure_once("set-attr", |b| b.set_policy("/disk", "replicas", "3"));
    b.measure_once("fork", |b| {
        b.open_to_write(file);
        (1..=3).for_each(|cs| b.forked(cs, b.only_fork(), Some(1)));
    });
    let truncate = |b: &mut Bench| {
        let step = queries::truncation_step(&b.state, file, 0);
        b.truncate(file, step.unwrap_or(0));
        step.is_some()
    };
    b.measure("truncation of shared chunks", truncate);
    b.fill(file, &scattered(chunks));
    b.truncate(file, u64::from(chunks) * u64::from(wire::DEFAULT_CHUNK_BYTES));
    b.close(file);
    b.measure_once("rollback of all chunks", |b| assert_eq!(b.begin_rollback("/disk", "/disk@s"), DONE));
    b.measure_once("deletion of the snapshot", |b| b.drop_snapshot("/disk", "s"));
    b.open(ME, file, LeaseMode::Write);
    b.measure("truncation", truncate);

    b.make_directory("/guests");
    for n in 0..chunks / 4096 {
        let file = b.large_file(&format!("/guests/{n}"), &scattered(4096));
        let lease = ReleasedLease::unchanged(file, b.state.namespace().leases_of_file(file)[0].id);
        b.ask(ME, Op::Settle { lease });
    }
    b.measure_once("snapshot of open disks of 256 GiB", |b| b.begin_snapshot("/guests", "s"));

    let file = b.large_file("/coded", &scattered(chunks));
    b.encode(file);
    b.measure("loss of a server's fragments", |b| b.lose_fragments(CsId(1), 2048));
    b.close(file);
    b.measure_once("deletion of a coded file", |b| drop(b.remove_path("/coded")));

    b.make_directory("/tree");
    (0..200_000).for_each(|n| b.put_file(&format!("/tree/{n}"), 1));
    let (file, name, value) = (b.at("/tree"), "replicas".to_string(), "2".to_string());
    let recursive = Op::SetPolicy { file, name, value, recursive: true };
    b.measure_once("SetPolicy of 200,000 files in one entry", |b| drop(b.ask(ME, recursive.clone())));
}
