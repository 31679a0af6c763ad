//! Recovery without a network: verdicts, surveys of a state, and the file of a backup.

use super::verdict::{Evidence, Testimony, Verdict, judge};
use super::{Backups, Survey, backup};
use crate::control::{MdsControl, MdsPeer};
use crate::raft::snapshot::FileReader;
use crate::state::tests::create;
use crate::state::{
    Command, FrozenOp, Internal, NewSnapshot, Op, Placement, Rebirth, RecoveryStep, Reply, State, queries,
};
use proptest::prelude::*;
use shards::{ConnId, Timestamp};
use std::time::Duration;
use wire::cs_api::ChunkReport;
use wire::mds_api::{FileKind, LeaseMode, MdsReply, ReleasedLease};
use wire::recovery::{Binding, CsMembership, HeldReplica, InventoryPage, ShardRecords, change};
use wire::{
    ChunkId, ClientId, ClusterId, CsId, Epoch, FeatureLevel, FileId, LeaseId, MdsId, ROOT, Role, Sequence,
    ShardIndex,
};

const NOW_MS: u64 = 1_800_000_000_000;
const CHUNK: ChunkId = ChunkId(1);
const FILE: FileId = FileId(2);

fn held(epoch: u32, last_sequence: u64, watermark: u64) -> HeldReplica {
    let (last_sequence, watermark) = (Sequence(last_sequence), Sequence(watermark));
    HeldReplica { chunk: CHUNK, epoch: Epoch(epoch), last_sequence, watermark, ..HeldReplica::default() }
}

fn in_sync(servers: &[u32]) -> Vec<(CsId, Role)> {
    servers.iter().map(|cs| (CsId(*cs), Role::InSync)).collect()
}

/// The verdict on a chunk that the copy has on servers 1 and 2 at epoch 1. Servers that are not named lack it.
fn verdict(holders: &[(u32, HeldReplica)], others: &[(u32, Testimony)], minimum: usize) -> Option<Verdict> {
    let holders: Vec<(CsId, &HeldReplica)> = holders.iter().map(|(cs, held)| (CsId(*cs), held)).collect();
    let testimony = |cs: CsId| match others.iter().find(|(other, _)| *other == cs.0) {
        Some((_, testimony)) => *testimony,
        None if holders.iter().any(|(holder, _)| *holder == cs) => Testimony::Holds,
        None => Testimony::Lacks,
    };
    let count = |wanted| others.iter().filter(|(_, testimony)| *testimony == wanted).count();
    let (missing, lost) = (count(Testimony::Missing), count(Testimony::Lost));
    judge(&Evidence {
        epoch: Epoch(1),
        set: &in_sync(&[1, 2]),
        holders: &holders,
        testimony: &testimony,
        minimum,
        missing,
        lost,
        retired: count(Testimony::Lacks),
    })
}

fn current(holders: &[(u32, HeldReplica)], others: &[(u32, Testimony)], minimum: usize) -> Option<Vec<u32>> {
    verdict(holders, others, minimum).map(|verdict| verdict.current.iter().map(|cs| cs.0).collect())
}

#[test]
fn neither_a_stale_replica_nor_a_learner_is_believed() {
    let (stale, primary) = ((1, held(1, 12, 7)), (2, held(3, 10, 9)));
    let learner = |watermark, is_emptied| (3, HeldReplica { is_emptied, ..held(3, 40, watermark) });
    for learner in [learner(0, true), learner(7, false)] {
        assert_eq!(current(&[stale.clone(), primary.clone(), learner], &[], 1), Some(vec![2]));
    }
    // The primary has lost power before it recorded a watermark, and the learner has only adopted the epoch.
    assert_eq!(current(&[(2, held(2, 1, 0)), (3, held(3, 0, 0))], &[], 1), Some(vec![2]));
    // Or the learner's catch-up has begun, and only the versions tell that it lacks a write.
    let versioned =
        |last_sequence, version| HeldReplica { version: Sequence(version), ..held(3, last_sequence, 7) };
    assert_eq!(current(&[(2, versioned(8, 8)), (3, versioned(12, 7))], &[], 1), Some(vec![2, 3]));
    // A remembered set decides, also for a member whose watermark lags.
    let set = [in_sync(&[2, 4]), vec![(CsId(3), Role::Learner)]].concat();
    let holders = [stale, (2, HeldReplica { set, ..primary.1 }), learner(7, false), (4, held(3, 10, 8))];
    let verdict = verdict(&holders, &[], 1).unwrap();
    assert_eq!((verdict.current, verdict.stale), (vec![CsId(2), CsId(4)], vec![CsId(1), CsId(3)]));
    // The disk of the only member has lost writes.
    assert_eq!(current(&[(2, held(1, 3, 3)), (3, held(1, 9, 9))], &[], 1), Some(vec![3]));
}

#[test]
fn a_missing_server_is_waited_for_only_if_it_alone_may_have_acknowledged_writes() {
    use Testimony::*;
    let (one, two) = ((1, held(1, 5, 5)), (2, held(1, 5, 5)));
    assert_eq!(current(std::slice::from_ref(&one), &[(2, Missing)], 1), None);
    assert_eq!(current(std::slice::from_ref(&one), &[(2, Missing)], 2), Some(vec![1]));
    assert_eq!(
        current(std::slice::from_ref(&one), &[(2, Missing), (3, Lacks)], 2),
        None,
        "server 3 was removed"
    );
    assert_eq!(current(std::slice::from_ref(&one), &[(2, Missing), (3, Missing)], 2), None);
    assert_eq!(
        current(std::slice::from_ref(&one), &[(3, Missing)], 1),
        None,
        "server 2 has deleted it, so it has moved"
    );
    assert_eq!(current(&[one.clone(), two], &[(3, Missing)], 1), Some(vec![1, 2]));
    assert_eq!(current(&[], &[(1, NeverHeld), (2, NeverHeld), (3, Missing)], 1), Some(vec![]));
    assert!(verdict(&[one], &[(2, Lost)], 1).unwrap().is_uncertain);
    assert_eq!(current(&[(3, held(0, 2, 2))], &[(1, Lost), (2, Lost)], 1), None, "reads fail");
    assert_eq!(current(&[(3, held(0, 2, 2))], &[], 1), Some(vec![]), "it was deleted");
}

fn apply(state: &mut State, op: Internal) -> Reply {
    state.apply(state.applied() + 1, &Command::internal(NOW_MS, op)).reply
}

fn ask(state: &mut State, client: u64, op: Op) -> Reply {
    state
        .apply(
            state.applied() + 1,
            &Command::Client { client: ClientId(client), request: 0, time_ms: NOW_MS, op },
        )
        .reply
}

fn register(state: &mut State, cs: u32) {
    let (host, location) = (String::new(), String::new());
    apply(
        state,
        Internal::RegisterCs { cs: CsId(cs), host_id: [cs as u8; 16], host, location, tier: 0, shards: 1 },
    );
}

/// Two chunk servers, and an open file whose only chunk is on the first.
fn cluster() -> State {
    let mut state = State::new();
    apply(&mut state, Internal::RaiseLevel { level: FeatureLevel::NEWEST.0, id: [6; 16] });
    for cs in 1..=2 {
        ask(&mut state, 0, Op::NewCs { nonce: [cs as u8; 16], host: String::new() });
        register(&mut state, cs);
    }
    ask(&mut state, 0, Op::OpenSession { host: "h".into(), mount_point: "/m".into(), nonce: 1 });
    ask(&mut state, 1, create(ROOT, "disk", FileKind::File));
    let placements = vec![Placement { index: 0, replicas: vec![CsId(1)] }];
    ask(&mut state, 1, Op::Allocate { file: FILE, lease: LeaseId(1), first: 0, count: 1, placements });
    assert!(state.chunks().contains(CHUNK));
    state
}

fn backup_of(state: &State) -> Vec<u8> {
    let mut backups = Backups::default();
    backups.begin(7, state, (state.applied(), 1), NOW_MS, Timestamp(0));
    let mut piece = |number| backups.piece(7, number, Timestamp(0));
    let pieces = [0, 1].map(|number| piece(number).unwrap());
    assert!(piece(1).is_some_and(|again| again.bytes.is_empty()) && piece(0).is_none() && piece(3).is_none());
    backup::encode("pcs1", pieces.into())
}

fn restored(file: &[u8], now_ms: u64) -> State {
    let me = MdsPeer::at(MdsId(1), "127.0.0.1:2510".parse().unwrap()).unwrap();
    let control = MdsControl::joining("pcs1", String::new(), me, &[]);
    let mut reader = FileReader::default();
    reader.take(&backup::decode(file).unwrap().1.recover(control, true, now_ms).snapshot.1).unwrap();
    reader.finish().unwrap().1
}

#[derive(Default)]
struct Master {
    survey: Survey,
    now: Timestamp,
    /// Other chunks have no data.
    ends: Vec<(ChunkId, u32)>,
}

impl Master {
    fn hear(&mut self, cs: u32, replicas: Vec<HeldReplica>, servers: &[u32], bindings: Vec<Binding>) {
        let membership =
            CsMembership { servers: servers.iter().copied().map(CsId).collect(), removed: Vec::new() };
        let page = InventoryPage {
            replicas,
            records: Some(ShardRecords { membership, bindings }),
            highest_deleted: ChunkId(9),
        };
        self.survey.take_page(CsId(cs), ShardIndex(0), page, self.now);
    }

    /// Ten seconds.
    fn work(&mut self, state: &mut State) {
        for _ in 0..200 {
            self.now = self.now.after(Duration::from_millis(50));
            for (conn, chunks) in self.survey.questions(&|cs, _| Some(ConnId(cs.0.into()))) {
                for chunk in chunks {
                    let end_bytes = self.ends.iter().find(|(of, _)| *of == chunk).map_or(0, |(_, end)| *end);
                    self.survey.take_data_end(CsId(conn.0 as u32), chunk, end_bytes, self.now);
                }
            }
            if let Some(step) = self.survey.step(state, self.now) {
                apply(state, Internal::Recovery(Box::new(step)));
            }
        }
    }
}

#[test]
fn a_chunk_waits_for_a_server_that_only_the_rosters_know_and_nothing_is_deleted() {
    let (mut state, mut master) = (restored(&backup_of(&cluster()), NOW_MS), Master::default());
    master.work(&mut state);
    assert!(!state.recovery().unwrap().is_serving, "nobody has answered");
    let (bound, unknown) = (ChunkId(5), ChunkId(6));
    master.ends = vec![(unknown, 1)];
    let binding = Binding { chunk: bound, file: FILE, index: 3 };
    master.hear(1, vec![held(2, 4, 4)], &[1, 2, 3], vec![binding]);
    master.hear(2, vec![HeldReplica { chunk: unknown, ..held(1, 1, 1) }], &[1, 2], Vec::new());
    master.work(&mut state);
    let stat = master.survey.stat(&state, FileId(0)).unwrap();
    assert_eq!(
        (stat.is_serving, stat.missing, stat.waiting_chunks, stat.unknown_chunks),
        (true, vec![CsId(3)], 2, 1)
    );
    assert_eq!(stat.files[0].changes, change::WAITING | change::REBOUND | change::WRITTEN);
    assert!(state.chunks_of(FILE, 0).all(|view| view.primary().is_none()));
    let finish = || Internal::Recovery(Box::new(RecoveryStep::Finish));
    assert!(matches!(apply(&mut state, finish()), Reply::Wire(MdsReply::Failed { .. })));

    register(&mut state, 3);
    master.hear(
        3,
        vec![held(4, 9, 9), HeldReplica { chunk: bound, ..held(1, 1, 1) }],
        &[1, 2, 3],
        Vec::new(),
    );
    master.work(&mut state);
    let sets: Vec<_> =
        state.chunks_of(FILE, 0).map(|view| (view.index, view.epoch > Epoch(4), view.replicas)).collect();
    let (current, stale) = ((CsId(3), Role::InSync), (CsId(1), Role::Stale));
    assert_eq!(sets, [(0, true, vec![current, stale]), (3, true, vec![current])]);
    let report = [ChunkReport { chunk: unknown, epoch: Epoch(1) }];
    assert!(
        state.chunks().strays(CsId(2), &report).is_empty()
            && !state.chunks().is_behind(&report[0])
            && state.chunks().deletions().count() == 0
    );
    assert_eq!(apply(&mut state, finish()), Reply::Wire(MdsReply::Done));
    assert!(
        state.chunks().strays(CsId(2), &report).is_empty() && state.resolve("/lost+found/chunk-6").is_ok()
    );
}

fn rebirth() -> Rebirth {
    let addr = "127.0.0.1:2510".parse().unwrap();
    Rebirth {
        id: None,
        addr,
        raft_addr: addr,
        now_ms: NOW_MS,
        copy_time_ms: NOW_MS,
        least_level: FeatureLevel::OLDEST,
        cluster_id: ClusterId([0; 16]),
        knows_deletions: false,
    }
}

#[test]
fn the_data_of_an_uncommitted_chunk_is_an_orphan_unless_a_binding_confirms_a_committed_file() {
    let (chunk, new) = (ChunkId(2), FileId(3));
    for (file, is_bound, stays) in
        [(new, false, false), (new, true, false), (FILE, false, false), (FILE, true, true)]
    {
        let committed = cluster();
        let mut state = committed.clone();
        ask(&mut state, 1, create(ROOT, "new", FileKind::File));
        let (lease, placements) =
            (LeaseId(file.0 - 1), vec![Placement { index: 1, replicas: vec![CsId(1)] }]);
        ask(&mut state, 1, Op::Allocate { file, lease, first: 1, count: 1, placements });
        assert!(state.chunks().contains(chunk));
        state.recover(100, &rebirth(), &committed);

        let mut master = Master { ends: vec![(chunk, 1)], ..Master::default() };
        let bindings = Vec::from_iter(is_bound.then_some(Binding { chunk, file, index: 1 }));
        master.hear(1, vec![held(1, 1, 1), HeldReplica { chunk, ..held(1, 1, 1) }], &[1, 2], bindings);
        master.hear(2, Vec::new(), &[1, 2], Vec::new());
        master.work(&mut state);
        let path = state.path_of(state.chunk(chunk).expect("its data is kept").file);
        assert!(
            if stays { path == "/disk" } else { path.starts_with("/lost+found/") },
            "{file} {is_bound}: {path}"
        );
        assert!(stays || queries::marked_files(&state).any(|marked| marked == file));
        assert!(state.recovery().unwrap().is_serving && state.chunks().deletions().count() == 0);
    }
}

#[test]
fn a_chunk_that_an_uncommitted_entry_gave_to_another_place_goes_to_its_own_and_outlives_a_close() {
    let committed = cluster();
    let mut state = committed.clone();
    let chunk = ChunkId(2);
    let placements = vec![Placement { index: 1, replicas: vec![CsId(1)] }];
    ask(&mut state, 1, Op::Allocate { file: FILE, lease: LeaseId(1), first: 1, count: 1, placements });
    let places = |state: &State| {
        super::newest_bindings(state, CsId(1)).map(|b| (b.chunk, b.index)).collect::<Vec<_>>()
    };
    assert_eq!(places(&state), [(CHUNK, 0), (chunk, 1)]);
    let rebirth = rebirth();
    state.recover(100, &rebirth, &committed);
    let first = state.recovery().cloned().unwrap();
    state.recover(101, &rebirth, &state.clone());
    let again = state.recovery().unwrap();
    assert_eq!(
        (again.first_lost_file, again.first_lost_lease),
        (first.first_lost_file, first.first_lost_lease)
    );

    let (mut master, replicas) =
        (Master::default(), vec![held(1, 1, 1), HeldReplica { chunk, ..held(1, 1, 1) }]);
    master.hear(1, replicas, &[1, 2], vec![Binding { chunk, file: FILE, index: 7 }]);
    master.hear(2, Vec::new(), &[1, 2], Vec::new());
    master.work(&mut state);
    let session = Op::OpenSession { host: "h".into(), mount_point: "/m".into(), nonce: 2 };
    let Reply::Wire(MdsReply::Session { client, .. }) = ask(&mut state, 0, session) else { panic!() };
    let open = Op::Open { file: FILE, mode: LeaseMode::Write, reclaim: LeaseId(0) };
    let Reply::Wire(MdsReply::Opened { lease, .. }) = ask(&mut state, client.0, open) else { panic!() };
    ask(&mut state, client.0, Op::Release { leases: vec![ReleasedLease::unchanged(FILE, lease)] });
    assert_eq!(
        state.chunks_of(FILE, 0).map(|view| (view.chunk, view.index)).collect::<Vec<_>>(),
        [(CHUNK, 0), (chunk, 7)]
    );
    assert_eq!(state.chunks().deletions().count(), 0);
}

#[test]
fn a_fork_in_progress_is_bound_and_a_later_one_that_was_rolled_back_is_not() {
    let mut state = cluster();
    let release = |file, lease| Op::Release {
        leases: vec![ReleasedLease { size_bytes: Some(1), ..ReleasedLease::unchanged(file, lease) }],
    };
    ask(&mut state, 1, release(FILE, LeaseId(1)));
    let (name, id) = ("s".to_string(), [1; 16]);
    let snapshot = NewSnapshot { owner: FILE, source: FILE, name, id, created_ms: None, every_s: 0 };
    ask(&mut state, 0, Op::Frozen(Box::new(FrozenOp::Create(snapshot))));
    ask(&mut state, 1, Op::Clone { file: FILE, parent: ROOT, name: "clone".into() });
    let [clone, snapshot] = ["/clone", "/disk@s"].map(|path| state.resolve(path).unwrap().file);
    let mut begin_fork = |file| {
        let open = Op::Open { file, mode: LeaseMode::Write, reclaim: LeaseId(0) };
        let Reply::Wire(MdsReply::Opened { lease, .. }) = ask(&mut state, 1, open) else { panic!() };
        ask(&mut state, 1, Op::Allocate { file, lease, first: 0, count: 1, placements: Vec::new() });
        (state.chunks().forks().ids().last().unwrap(), lease)
    };
    let ((in_progress, _), (undone, lease)) = (begin_fork(clone), begin_fork(FILE));
    apply(&mut state, Internal::Forked { cs: CsId(1), to: undone, sequence: Some(Sequence(4)) });
    ask(&mut state, 1, release(FILE, lease));
    let chunk_of = |state: &State, file| state.chunks_of(file, 0).next().map(|view| view.chunk);
    assert_eq!(chunk_of(&state, FILE), Some(undone));
    ask(&mut state, 0, Op::Frozen(Box::new(FrozenOp::Rollback { file: FILE, to: snapshot })));

    let backup = backup_of(&state);
    let bindings =
        [(in_progress, clone), (undone, FILE)].map(|(chunk, file)| Binding { chunk, file, index: 0 });
    let recovered = |replicas, servers: &[u32]| {
        let (mut state, mut master) = (restored(&backup, NOW_MS), Master::default());
        master.hear(1, replicas, servers, bindings.to_vec());
        master.hear(2, Vec::new(), servers, Vec::new());
        master.work(&mut state);
        assert!(state.recovery().unwrap().is_serving);
        state
    };
    let state = recovered(vec![held(1, 4, 4), HeldReplica { chunk: in_progress, ..held(2, 5, 5) }], &[1, 2]);
    assert_eq!([chunk_of(&state, clone), chunk_of(&state, FILE)], [Some(in_progress), Some(CHUNK)]);
    assert_eq!(
        [clone, FILE].map(|file| state.recoveries().changes_of(file) & change::UNCERTAIN != 0),
        [false, true]
    );
    // The fork may have moved to the server that is missing.
    let state = recovered(vec![held(1, 4, 4)], &[1, 2, 3]);
    assert!(chunk_of(&state, clone) == Some(in_progress) && state.chunks().is_waiting(in_progress));
}

#[test]
fn a_snapshot_whose_chunk_was_moving_is_marked_only_if_a_write_may_have_left_no_trace() {
    for (knows_deletions, largest_lease, is_marked) in [(true, 0, false), (true, 50, true), (false, 0, true)]
    {
        let mut state = cluster();
        let closed = ReleasedLease { size_bytes: Some(1), ..ReleasedLease::unchanged(FILE, LeaseId(1)) };
        ask(&mut state, 1, Op::Release { leases: vec![closed] });
        let snapshot = NewSnapshot {
            owner: FILE,
            source: FILE,
            name: "s".into(),
            id: [1; 16],
            created_ms: None,
            every_s: 0,
        };
        ask(&mut state, 0, Op::Frozen(Box::new(FrozenOp::Create(snapshot))));
        let committed = state.clone();
        let rebirth = Rebirth { knows_deletions, ..rebirth() };
        state.recover(100, &rebirth, &committed);

        let mut master = Master::default();
        master.hear(
            1,
            vec![HeldReplica { largest_lease: LeaseId(largest_lease), ..held(9, 4, 4) }],
            &[1, 2],
            Vec::new(),
        );
        master.hear(2, Vec::new(), &[1, 2], Vec::new());
        master.work(&mut state);
        let snapshot = state.resolve("/disk@s").unwrap().file;
        assert_eq!(
            state.namespace().marks().contains(snapshot),
            is_marked,
            "{knows_deletions} {largest_lease}"
        );
    }
}

#[test]
fn no_data_is_cut_off_or_deleted() {
    let orphan = ChunkId(6);
    let mut state = restored(&backup_of(&cluster()), NOW_MS);
    let mut master = Master { ends: vec![(CHUNK, 5000), (orphan, 1)], ..Master::default() };
    let written = HeldReplica { largest_lease: LeaseId(1), ..held(1, 4, 4) };
    master.hear(1, vec![written, HeldReplica { chunk: orphan, ..held(1, 1, 1) }], &[1, 2], Vec::new());
    master.work(&mut state);
    assert!(state.resolve("/lost+found").is_err(), "the server that is missing may know its place");
    assert!(!master.survey.is_complete(&state));
    master.hear(2, Vec::new(), &[1, 2], Vec::new());
    master.work(&mut state);
    assert!(master.survey.is_complete(&state));
    apply(&mut state, Internal::Recovery(Box::new(RecoveryStep::Finish)));
    assert_eq!(
        ["/disk", "/lost+found/chunk-6"].map(|path| state.resolve(path).unwrap().size_bytes),
        [8192, 4096]
    );
    assert!(state.chunks().strays(CsId(1), &[ChunkReport { chunk: orphan, epoch: Epoch(1) }]).is_empty());

    let name = crate::state::MARK_XATTR.to_string();
    let stored = state.query(&wire::mds_api::MdsRequest::GetXattr { file: FILE, name });
    assert_eq!(stored, Some(Reply::Wire(MdsReply::Xattr { value: vec![8, 0, 0, 0, 0, 0, 0, 0, 0] })));
    let again = backup::decode(&backup_of(&state)).unwrap().1.state;
    assert_eq!(queries::marked_files(&again).collect::<Vec<_>>(), [FILE]);
}

#[test]
fn a_chunk_that_nobody_holds_was_never_written_if_the_archive_knows_all_deletions() {
    let mut before = cluster();
    ask(&mut before, 1, Op::Extend { file: FILE, lease: LeaseId(1), size_bytes: 4096, mtime_ns: 0 });
    let addr = "127.0.0.1:2510".parse().unwrap();
    for (recoveries, is_marked) in
        [(&[true][..], false), (&[false], true), (&[false, true], true), (&[true, false], true)]
    {
        let mut state = before.clone();
        let mut master = Master::default();
        for &knows_deletions in recoveries {
            let rebirth = Rebirth {
                id: None,
                addr,
                raft_addr: addr,
                now_ms: NOW_MS,
                copy_time_ms: NOW_MS,
                least_level: FeatureLevel::OLDEST,
                cluster_id: ClusterId([0; 16]),
                knows_deletions,
            };
            state.recover(100, &rebirth, &state.clone());
        }
        (1..=2).for_each(|cs| master.hear(cs, Vec::new(), &[1, 2], Vec::new()));
        master.work(&mut state);
        assert_eq!(
            (state.chunks().contains(CHUNK), state.namespace().marks().contains(FILE)),
            (false, is_marked),
            "{recoveries:?}"
        );
    }
}

#[test]
fn an_old_copy_is_recovered_at_the_oldest_level_with_the_identity_of_its_migrated_chunk_servers() {
    let me = MdsPeer::at(MdsId(1), "127.0.0.1:2510".parse().unwrap()).unwrap();
    let (own, of_directory) = (ClusterId([6; 16]), ClusterId([7; 16]));
    for (level, cluster_id, expected) in [
        (1, None, ClusterId::of_first_release("pcs1")),
        (1, Some(of_directory), of_directory),
        (2, None, own),
        (8, None, own),
    ] {
        let mut state = State::new();
        apply(&mut state, Internal::RaiseLevel { level, id: own.0 });
        let control = MdsControl { cluster_id, ..MdsControl::joining("pcs1", String::new(), me, &[]) };
        let recovered = backup::decode(&backup_of(&state)).unwrap().1.recover(control, true, NOW_MS).control;
        assert_eq!(recovered.feature_level, FeatureLevel::OLDEST);
        assert_eq!(
            recovered.cluster_id.unwrap().compare(expected),
            Some(std::cmp::Ordering::Greater),
            "level {level}"
        );
    }
}

#[test]
fn a_second_restore_of_the_same_backup_gives_later_ids_than_the_first() {
    let file = backup_of(&cluster());
    let ids = |now_ms| {
        let mut state = restored(&file, now_ms);
        let session = Op::OpenSession { host: "h".into(), mount_point: "/m".into(), nonce: 1 };
        let Reply::Wire(MdsReply::Session { client, .. }) = ask(&mut state, 0, session) else { panic!() };
        let created = ask(&mut state, client.0, create(ROOT, "new", FileKind::File));
        let Reply::Wire(MdsReply::Created { attr, lease: Some(lease), .. }) = created else { panic!() };
        let Reply::Wire(MdsReply::NewCs { cs }) =
            ask(&mut state, 0, Op::NewCs { nonce: [9; 16], host: String::new() })
        else {
            panic!()
        };
        let mds = state.cluster().mds_list().next().unwrap().0;
        (
            [client.0, attr.file.0, lease.0, state.chunks().newest().0, cs.0.into(), mds.0],
            state.cluster_info(),
        )
    };
    let ((first, first_info), (second, second_info)) = (ids(NOW_MS), ids(NOW_MS + 600_000));
    assert!(
        first
            .iter()
            .zip(second)
            .all(|(first, second)| *first > 1000 && second >= first + 10 && second < 1 << 53)
    );
    assert!(
        cluster().cluster_info().is_superseded_by(first_info) && first_info.is_superseded_by(second_info)
    );
}

#[test]
fn the_header_of_a_backup_is_pinned() {
    let file = backup_of(&cluster());
    assert_eq!(
        (&file[..12], &file[32..37], &file[96..104]),
        (&b"PSMDSBAK\x01\0\0\0"[..], &b"pcs1\0"[..], &b"PSMDSNAP"[..])
    );
    assert_eq!(
        file[12..32],
        [
            &wire::crc(&file[16..]).to_le_bytes()[..],
            &(file.len() as u64).to_le_bytes(),
            &NOW_MS.to_le_bytes()
        ]
        .concat()
    );
    assert_eq!(
        backup::decode(&file).map(|(name, copy)| (name, copy.state.digest())),
        Ok(("pcs1".into(), cluster().digest()))
    );
}

proptest! {
    #[test]
    fn a_backup_that_is_cut_longer_or_damaged_is_refused(at in prop_oneof![0..200usize, any::<usize>()], flip in 1..=255u8) {
        let mut file = backup_of(&cluster());
        let at = at % file.len();
        prop_assert!(backup::decode(&file[..at]).is_err());
        prop_assert!(backup::decode(&[&file[..], &[flip]].concat()).is_err());
        file[at] ^= flip;
        prop_assert!(backup::decode(&file).is_err());
    }
}
