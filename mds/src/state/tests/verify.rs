//! The check of the tables: it finds each kind of fault, and outlives any rows.

use super::frozen::{DONE, ME};
use super::*;
use crate::state::chunks::{ChunkRecord, Fork, Member, Replicas};
use crate::state::leases::OwnerRecord;
use crate::state::snapshots::FrozenRows;
use shards::mutant::{Mutant, choose};
use shards::sim::Rng;
use wire::mds_api::{Generation, PosixChange};

const NO_FILE: FileId = FileId(900);
const NO_CHUNK: ChunkId = ChunkId(900);

/// Has a quota, a hard link, a snapshot, a fork, an entry of the trash and an open file.
fn busy_bench() -> Bench {
    let mut b = Bench::new();
    b.make_directory("/d");
    b.make_directory("/d/e");
    b.set_at("/d", "quota", "1000000000");
    b.set_at("/d", "trash", "60");
    ["/d/a", "/d/b", "/d/c", "/f"].into_iter().for_each(|path| b.put_file(path, 4096));
    b.ask(ME, Op::Posix(Box::new(PosixChange::Link { file: b.at("/d/b"), parent: ROOT, name: "b".into() })));
    assert_eq!(b.take("/d", "s"), DONE);
    b.remove_path("/d/c");
    b.open_to_write(b.at("/d/a"));
    b.forked(1, b.only_fork(), Some(1));
    b
}

fn rules(state: &State) -> Vec<&'static str> {
    state.verify().into_iter().map(|violation| violation.rule).collect()
}

#[test]
#[rustfmt::skip]
fn a_wrong_row_breaks_its_rule() {
    let b = busy_bench();
    let [directory, below, open, linked, plain] = ["/d", "/d/e", "/d/a", "/d/b", "/f"].map(|path| b.at(path));
    let chunk = b.chunk_of(plain).chunk;
    let changed = |file: FileId, change: &dyn Fn(&mut Inode)| {
        let mut inode = b.state.namespace().inode(file).unwrap().clone();
        change(&mut inode);
        Block::Inodes(vec![(file, inode)])
    };
    let set = |replicas: &[(CsId, Role)]| {
        Block::Chunks(vec![(chunk, ChunkRecord { file: plain, index: 0, epoch: Epoch(1), replicas: Replicas::new(replicas) })])
    };
    let reader = LeaseRecord { id: LeaseId(1), client: ClientId(2), mode: LeaseMode::Read, settled: false };
    let generation = OwnerRecord { first: Generation(1), current: Generation(900), reserved_by: None };
    let cases = [
        (Block::Names(vec![(ROOT, "x".into(), NO_FILE)]), "a name has its inode"),
        (Block::Names(vec![(ROOT, "x".into(), plain)]), "only a file with hard links has a second name"),
        (Block::Names(vec![(ROOT, "f".into(), linked)]), "an inode has a name, or something keeps it"),
        (Block::Names(vec![(plain, "x".into(), linked)]), "a name is in a directory"),
        (Block::Links(vec![(linked, ROOT, 2)]), "the counts of hard links follow from the names"),
        (changed(directory, &|inode| inode.parent = below), "no directory lies below itself"),
        (changed(plain, &|inode| inode.parent = below), "the parent of an inode has a name of it"),
        (Block::Flags(vec![(NO_FILE, 1)]), "a row is of a file that exists"),
        (Block::Reclaiming(vec![plain]), "a file in the trash or being deleted has no name"),
        (Block::Sharers(vec![(chunk, open)]), "a chunk is in each file that it names"),
        (changed(open, &|inode| inode.body = b.state.namespace().inode(plain).unwrap().body.clone()), "each chunk of a file exists, and names the file"),
        (set(&[(CsId(2), Role::InSync)]), "the index by server follows from the replica sets"),
        (set(&[(CsId(9), Role::InSync)]), "a replica is on a server of the cluster"),
        (set(&[(CsId(1), Role::InSync), (CsId(1), Role::Stale)]), "a server has one replica of a chunk"),
        (set(&[(CsId(1), Role::Stale)]), "a chunk has a replica in sync, or an open recovery counts it"),
        (Block::PendingDeletes(vec![(CsId(1), chunk)]), "no server is to delete what it has to hold"),
        (Block::InSyncUntil(vec![(chunk, CsId(1), Epoch(0))]), "a replica that has left the in-sync set is stale or a learner"),
        (Block::Gone(vec![(NO_CHUNK, 0, 1)]), "a row is of a chunk that exists"),
        (Block::Families(vec![(chunk, Member { family: chunk, before: chunk, after: chunk })]), "a family has a first chunk"),
        (Block::Forks(vec![(NO_CHUNK, Fork { file: plain, index: 0, from: chunk, asked: vec![], done: vec![] })]), "a fork is made for a file that shares its original"),
        (changed(open, &|inode| inode.change_extras(|extras| extras.leases.push(reader))), "a file has one writer or many readers"),
        (changed(open, &|inode| inode.extras = None), "a session lists the files on which it has a lease"),
        (Block::Revoking(vec![(LeaseId(1), plain)]), "a lease that is being revoked exists"),
        (Block::Owners(vec![(plain, generation)]), "an id is below the next one to be given"),
        (Block::Frozen(Box::new(FrozenRows::Origins(vec![(plain, open)]))), "an entry is in a snapshot exactly if its directory is"),
        (changed(b.at("/d@s"), &|inode| inode.parent = ROOT), "the root of a snapshot is frozen, and names its owner"),
        (Block::Journals(vec![(CsId(9), ShardIndex(0), 1)]), "a row is of a known server"),
        (Block::ChangedFiles(vec![(plain, 1)]), "only an open recovery lists changed files"),
        (changed(open, &|inode| inode.chunk_bytes = 0), "a file is charged to the nearest quota above it"),
        (Block::Properties(vec![(below, "quota".into(), "1".into())]), "a quota's account is the sum of the charges below it"),
    ];
    assert_eq!(b.state.verify(), []);
    for (block, rule) in cases {
        let mut state = b.state.clone();
        load(&mut state, [block]);
        assert!(rules(&state).contains(&rule), "{rule:?} is not among {:?}", rules(&state));
    }
}

#[test]
fn a_rule_that_every_row_breaks_is_reported_a_hundred_times() {
    let mut state = State::new();
    load(&mut state, [Block::Flags((2..1000).map(|file| (FileId(file), 1)).collect())]);
    assert_eq!(state.verify().len(), 100);
}

#[test]
fn a_mutant_in_each_part_is_found_there() {
    let b = busy_bench();
    let addr = SocketAddr::from(([127, 0, 0, 1], 2510));
    let rebirth = Rebirth {
        id: None,
        addr,
        raft_addr: addr,
        now_ms: 9,
        copy_time_ms: 9,
        least_level: FeatureLevel::OLDEST,
        cluster_id: wire::ClusterId([1; 16]),
        knows_deletions: false,
    };
    let mut recovered = State::new();
    recovered.recover(1, &rebirth, &State::new());
    let step = |step| Op::Admin(Box::new(Internal::Recovery(Box::new(step))));
    let unlink = Op::Unlink { parent: ROOT, name: "f".into(), directory: false };
    let lease = b.state.namespace().last_writer(b.at("/d/a"));
    let release = Op::Release { leases: vec![ReleasedLease::unchanged(b.at("/d/a"), lease)] };
    let delete = Op::Frozen(Box::new(FrozenOp::Delete { file: b.at("/d"), id: frozen::id_of("s") }));
    let steps = [RecoveryStep::Uncertain(vec![ROOT]), RecoveryStep::Serve, RecoveryStep::Finish];
    for (mutant, part, start, ops) in [
        (Mutant::RemovedNameStaysCounted, Part::Namespace, &b.state, vec![unlink.clone()]),
        (Mutant::DeletedChunkStaysIndexed, Part::Chunks, &b.state, vec![unlink]),
        (Mutant::ClosedFileStaysInSession, Part::Leases, &b.state, vec![release]),
        (Mutant::DeletedInodeStaysFrozen, Part::Snapshots, &b.state, vec![delete]),
        (Mutant::MdsNumberIsReused, Part::Cluster, &b.state, vec![Op::AddMds { addr, raft_addr: addr }]),
        (Mutant::FinishedRecoveryListsFiles, Part::Recovery, &recovered, steps.map(step).into()),
    ] {
        for chosen in [Some(mutant), None] {
            let mut state = start.clone();
            choose(chosen);
            for op in ops.clone() {
                state.apply(state.applied() + 1, &Command::Client { client: ME, request: 0, time_ms: 9, op });
            }
            let mut parts: Vec<Part> = state.verify().iter().map(|violation| violation.part).collect();
            parts.dedup();
            assert_eq!(parts, Vec::from_iter(chosen.map(|_| part)), "{mutant:?}");
        }
    }
}

/// A backup has checksums, so these rows stand for what a faulty server has written.
#[test]
fn garbled_rows_are_read_and_checked_without_a_panic_or_a_hang() {
    let blocks: Vec<Vec<u8>> = busy_bench().state.snapshot().collect();
    let mut broken = 0;
    for seed in 0..4000 {
        let mut rng = Rng::new(seed);
        let mut garbled = blocks.clone();
        for _ in 0..4 {
            let block = &mut garbled[rng.below(blocks.len() as u64) as usize];
            // Small numbers at the start of a word are the ids of other rows.
            let at = rng.below(block.len() as u64) as usize;
            match rng.one_in(4) {
                true => block[at] = rng.below(256) as u8,
                false => block[at / 8 * 8] = rng.below(12) as u8,
            }
        }
        let mut reader = StateReader::default();
        if let Ok(state) =
            garbled.iter().try_for_each(|block| reader.take(block)).and_then(|()| reader.finish())
        {
            broken += usize::from(!state.verify().is_empty());
        }
    }
    assert!(broken > 200, "only {broken} states were read and found broken");
}

#[test]
fn a_state_with_a_quota_in_a_cycle_is_read() {
    let mut b = busy_bench();
    let below = b.at("/d/e");
    let directory = b.at("/d");
    b.state.namespace.inode_mut(directory).unwrap().parent = below;
    assert!(rules(&restored(&b.state)).contains(&"no directory lies below itself"));
}
