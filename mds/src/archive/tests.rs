//! The archive without a network: a master's state and log, and holders that keep their slots in memory.

use super::format::{Records, Segment};
use super::keys::Key;
use super::{ArchiveError, Archiver, Comparison, Keyring, LogHashes, Replay, Source, is_newer};
use crate::master::chunks::placement::CsView;
use crate::raft::Entry;
use crate::raft::log::{self, RaftStore};
use crate::raft::snapshot::SnapshotMeta;
use crate::recovery::MetadataCopy;
use crate::state::tests::create;
use crate::state::{Command, Internal, Op, RightsOp, State};
use proptest::prelude::*;
use shards::sim::TestIo;
use shards::{ConnId, Io};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use wire::archive::{ArchiveCommand, ArchiveReply, GenerationHead, SLOTS, SlotContents};
use wire::auth::{Authority, Credentials, Foundation, PasswordDigest, PasswordSalt};
use wire::mds_api::{FileKind, KeyStep, NewNode, RightsChange};
use wire::rights::{Rights, Roles};
use wire::{ClientId, ClusterId, CsId, FeatureLevel, NodeId, ROOT, Status};

const HISTORY: ClusterId = ClusterId([2; 16]);
const MASTERS_HOST: u8 = 1;
const TICK: Duration = Duration::from_millis(50);

#[derive(Default)]
struct Server {
    slots: [(SlotContents, Vec<u8>); SLOTS],
    refuses: Option<Status>,
    /// It takes commands, and does nothing.
    hangs: bool,
    snapshots: usize,
}

impl Server {
    fn carry_out(&mut self, command: ArchiveCommand) -> ArchiveReply {
        match (command, self.refuses) {
            (ArchiveCommand::Write { .. }, Some(status)) => {
                return ArchiveReply::Failed { status, detail: String::new() };
            }
            (ArchiveCommand::Write { slot, offset, bytes, head }, None) => {
                let (contents, stored) = &mut self.slots[usize::from(slot)];
                assert!(
                    offset >= contents.head().map_or(0, |head| head.bytes) && offset <= stored.len() as u64
                );
                self.snapshots += usize::from(offset == 0);
                stored.truncate(offset as usize);
                stored.extend(bytes);
                *contents =
                    head.or(contents.head().copied()).map_or(SlotContents::Partial, SlotContents::Complete);
            }
            (ArchiveCommand::Clear { slot }, _) => self.slots[usize::from(slot)] = Default::default(),
            _ => {}
        }
        ArchiveReply::Slots {
            slots: self.slots.iter().map(|(contents, _)| *contents).collect(),
            membership: None,
        }
    }

    fn generations(&self) -> Vec<(GenerationHead, Vec<u8>)> {
        self.slots.iter().filter_map(|(contents, bytes)| Some((*contents.head()?, bytes.clone()))).collect()
    }
}

struct Site {
    io: TestIo,
    state: State,
    log: RaftStore,
    hashes: LogHashes,
    term: u64,
    archiver: Archiver,
    views: BTreeMap<CsId, CsView>,
    servers: BTreeMap<CsId, Server>,
}

fn digest_of(password: &str) -> PasswordDigest {
    PasswordDigest::new(password, PasswordSalt::for_random_password([password.len() as u8; 16])).unwrap()
}

fn with_password(password: &str) -> Keyring {
    let mut keyring = Keyring::default();
    keyring.passwords.push(password.into());
    keyring
}

fn replay(
    (head, bytes): &(GenerationHead, Vec<u8>),
    keyring: &Keyring,
    base: Option<MetadataCopy>,
) -> (Option<MetadataCopy>, Result<(), ArchiveError>) {
    let mut replay = Replay::new(*head, keyring, base.as_ref());
    let outcome =
        bytes.chunks(5000).try_for_each(|piece| replay.take(piece)).and_then(|()| replay.check_end());
    (replay.into_copy(base).0, outcome)
}

impl Site {
    /// One chunk server on each of these hosts; the tens are the rack.
    fn new(hosts: &[u8]) -> Site {
        let log = log::Replay::default().finish(&SnapshotMeta::first_quorum(vec![1])).unwrap();
        let (views, servers) = Default::default();
        let (io, state, archiver) = (TestIo::new(1), State::new(), Archiver::default());
        let mut site =
            Site { io, hashes: LogHashes::new(&state), state, log, term: 1, archiver, views, servers };
        site.commit(Command::internal(
            1,
            Internal::RaiseLevel { level: FeatureLevel::NEWEST.0, id: HISTORY.0 },
        ));
        hosts.iter().for_each(|host| site.add_server(*host));
        site
    }

    fn with_password(hosts: &[u8]) -> Site {
        let mut site = Site::new(hosts);
        let (authority, password) = (Authority::new([1; 32]), digest_of("first"));
        let founder = Credentials::for_test(1, 1).certificate().unwrap().clone();
        let foundation = Foundation { cluster: "pcs1".into(), authority, password, founder };
        site.commit(Command::internal(1, Internal::Found(Box::new(foundation))));
        site
    }

    fn add_server(&mut self, host: u8) {
        let cs = CsId(self.views.len() as u32 + 1);
        let location = format!("room.row.{}", host / 10);
        self.views.insert(cs, CsView { cs, host_id: [host; 16], location, ..CsView::default() });
        self.servers.insert(cs, Server::default());
        self.archiver.registered(
            cs,
            ConnId(cs.0.into()),
            [10, 0, 0, host].into(),
            host != MASTERS_HOST,
            self.io.now(),
        );
    }

    fn commit(&mut self, command: Command) {
        let (index, term) = (self.log.last() + 1, self.term);
        self.log.append(&[Entry { index, term, data: command.encode().into(), ..Entry::default() }]);
        self.state.apply(index, &command);
        self.hashes.applied(&command.encode(), &mut self.state);
    }

    fn admin(&mut self, op: Op) {
        self.commit(Command::Client { client: ClientId(0), request: 0, time_ms: 1, op });
    }

    fn make_directories(&mut self, count: usize) {
        for _ in 0..count {
            self.admin(create(ROOT, &format!("secret-name-{}", self.log.last()), FileKind::Directory));
        }
    }

    fn elect(&mut self) {
        (self.term, self.archiver) = (self.term + 1, Archiver::default());
        for view in self.views.values() {
            let (conn, ip) = (ConnId(view.cs.0.into()), [10, 0, 0, view.host_id[0]].into());
            self.archiver.registered(view.cs, conn, ip, view.host_id[0] != MASTERS_HOST, self.io.now());
        }
    }

    /// A new master's first entry is raft's own.
    fn begin_term(&mut self) {
        self.elect();
        self.log.append(&[Entry { index: self.log.last() + 1, term: self.term, ..Entry::default() }]);
    }

    fn tick(&mut self, ticks: usize) {
        let removed = BTreeSet::new();
        let source = Source {
            state: &self.state,
            log: &self.log,
            hashes: &self.hashes,
            removed: &removed,
            history: HISTORY,
        };
        for _ in 0..ticks {
            self.io.advance(TICK);
            for (conn, command) in self.archiver.tick(&self.views, false, source, &mut self.io) {
                let (cs, mut next) = (CsId(conn.0 as u32), Some(command));
                let server = self.servers.get_mut(&cs).unwrap();
                while let Some(command) = next.take().filter(|_| !server.hangs) {
                    let reply = server.carry_out(command);
                    next = self
                        .archiver
                        .on_reply((cs, conn), reply, &self.views, source, &mut self.io)
                        .pop()
                        .map(|it| it.1);
                }
            }
        }
    }

    fn run(&mut self, seconds: usize) {
        self.tick(seconds * 20);
    }

    fn holders(&self) -> Vec<u32> {
        self.servers
            .iter()
            .filter(|(_, server)| !server.generations().is_empty())
            .map(|(cs, _)| cs.0)
            .collect()
    }

    fn server(&mut self, cs: u32) -> &mut Server {
        self.servers.get_mut(&CsId(cs)).unwrap()
    }

    fn generation(&self, cs: u32) -> (GenerationHead, Vec<u8>) {
        let [only] = self.servers[&CsId(cs)].generations().try_into().expect("one generation");
        only
    }

    fn compare(&self, head: &GenerationHead) -> Comparison {
        let (Site { state, log, hashes, .. }, removed) = (self, &BTreeSet::new());
        Source { state, log, hashes, removed, history: HISTORY }.compare(head)
    }

    /// What `recover-mds` reads in the directory of the master.
    fn directory(&self) -> MetadataCopy {
        let meta = SnapshotMeta::first_quorum(vec![1]);
        MetadataCopy::of_snapshot(meta, State::new(), None, 1).with_log(&self.log).unwrap()
    }

    fn is_archived(&self) -> bool {
        self.archiver.allows_deletions_of(self.state.applied())
    }

    fn backup(&self) -> MetadataCopy {
        let meta = SnapshotMeta { index: self.state.applied(), term: self.term, ..SnapshotMeta::default() };
        MetadataCopy::of_snapshot(meta, self.state.clone(), None, 1)
    }

    /// Whether a server's generation gives exactly the master's state.
    fn restores(&self, cs: u32, keyring: &Keyring, base: Option<MetadataCopy>) -> Result<(), ArchiveError> {
        let (copy, outcome) = replay(&self.generation(cs), keyring, base);
        outcome.map(|()| assert_eq!(copy.unwrap().state.digest(), self.state.digest()))
    }
}

#[test]
fn the_archive_follows_the_log_and_stays_within_its_bound() {
    let mut site = Site::new(&[1]);
    let old_backup = site.backup();
    site.make_directories(20_000);
    site.run(1);
    let snapshot_bytes = site.generation(1).0.snapshot_bytes;
    assert!(snapshot_bytes > 1 << 20, "it takes several writes");
    // Each round appends one block.
    for _ in 0..snapshot_bytes * 5 / 2 / 4096 {
        (0..20).for_each(|_| site.commit(Command::internal(1, Internal::Noop)));
        site.tick(4);
        let stored: usize = site.server(1).slots.iter().map(|(_, bytes)| bytes.len()).sum();
        assert!(stored as u64 <= 2 * snapshot_bytes + (64 << 10), "{stored} for {snapshot_bytes}");
    }
    assert_eq!(site.server(1).snapshots, 3);
    let recent_backup = site.backup();
    site.make_directories(10_000);
    site.run(1);
    for base in [None, Some(old_backup), Some(recent_backup)] {
        site.restores(1, &Keyring::default(), base).unwrap();
    }
}

#[test]
fn copies_spread_over_racks_and_hosts_and_leave_a_server_that_is_removed() {
    let mut site = Site::new(&[11, 11, 11, 11]);
    site.run(2);
    assert_eq!(site.holders(), [1, 2, 3]);
    [12, 13, 21].into_iter().for_each(|host| site.add_server(host));
    site.run(3);
    assert_eq!(site.holders(), [1, 5, 7]);
    site.views.get_mut(&CsId(5)).unwrap().leaving = true;
    site.run(3);
    assert_eq!(site.holders(), [1, 6, 7]);
    site.add_server(22);
    site.admin(Op::AddMds { addr: ([10, 0, 0, 21], 2510).into(), raft_addr: ([10, 0, 0, 21], 2511).into() });
    site.run(3);
    assert_eq!(site.holders(), [1, 6, 8], "away from the metadata server");
    site.admin(Op::SetConfig { key: "mds.archive.copies".into(), value: "0".into() });
    site.run(2);
    assert!(site.holders().is_empty());
}

#[test]
fn an_entry_is_archived_when_two_hosts_have_it() {
    let mut site = Site::new(&[1, 1, 2]);
    site.run(2);
    site.server(3).hangs = true;
    site.make_directories(1);
    site.run(5);
    let stat = site.archiver.stat(3, site.io.now());
    assert!(!site.is_archived() && stat.lag_ms > 4000, "{stat:?}");
    // Only one host is left.
    site.run(7);
    let stat = site.archiver.stat(3, site.io.now());
    assert!(site.is_archived() && stat.lag_ms == 0 && stat.failing == [CsId(3)], "{stat:?}");
    assert_eq!(stat.holders, [CsId(1), CsId(2)]);
    assert_eq!(site.archiver.needs_log_behind(site.io.now()), Some(site.state.applied()));
}

#[test]
fn only_a_working_holder_on_another_host_keeps_an_entry_safe_from_the_loss_of_the_masters() {
    let mut site = Site::new(&[MASTERS_HOST; 3]);
    let stored = |site: &Site| site.archiver.stored_remotely(site.io.now());
    site.run(2);
    assert_eq!(stored(&site), None);
    site.add_server(2);
    site.run(2);
    let before = site.state.applied();
    site.server(4).hangs = true;
    site.make_directories(1);
    site.run(1);
    assert_eq!(stored(&site), Some(before));
    site.run(10);
    assert_eq!(stored(&site), None);
}

#[test]
fn deletions_pass_a_failing_archive_only_if_all_servers_are_full() {
    let mut site = Site::new(&[1, 2]);
    site.run(2);
    (site.server(1).refuses, site.server(2).refuses) = (Some(Status::NoSpace), Some(Status::IoError));
    site.make_directories(1);
    for _ in 0..100 {
        site.tick(1);
        assert!(!site.is_archived());
    }
    site.server(2).refuses = Some(Status::NoSpace);
    site.run(4);
    assert!(site.is_archived());
    (site.server(1).refuses, site.server(2).refuses) = (None, None);
    site.run(20);
    assert_eq!(site.archiver.stat(3, site.io.now()).failing, []);
    site.restores(2, &Keyring::default(), None).unwrap();
}

#[test]
fn a_new_master_continues_a_generation_and_a_deposed_one_leaves_it_alone() {
    let mut site = Site::new(&[1]);
    site.run(1);
    let deposed = site.state.clone();
    site.make_directories(3);
    site.elect();
    site.make_directories(3);
    site.run(1);
    assert_eq!(site.server(1).snapshots, 1);
    site.restores(1, &Keyring::default(), None).unwrap();

    let (ahead, newest) = (site.generation(1), std::mem::replace(&mut site.state, deposed));
    site.elect();
    site.run(3);
    assert!(site.server(1).generations().contains(&ahead));
    site.state = newest;
    site.elect();
    site.run(1);
    site.restores(1, &Keyring::default(), None).unwrap();
}

#[test]
fn a_log_that_is_old_or_has_branched_off_is_noticed_and_a_recovery_prefers_the_archive() {
    let (mut site, mut old) = (Site::with_password(&[1]), Site::with_password(&[]));
    let backup = old.backup();
    site.run(1);
    let common = site.generation(1).0;
    site.make_directories(3);
    site.run(1);
    let head = site.generation(1).0;
    assert_eq!([old.compare(&common), old.compare(&head)], [Comparison::Contained, Comparison::Ahead]);
    // Neither a higher term helps it, nor a longer log.
    let later_term = SnapshotMeta { index: backup.index, term: 9, ..SnapshotMeta::default() };
    let later_term = MetadataCopy::of_snapshot(later_term, backup.state, None, 1);
    site.restores(1, &Keyring::default(), Some(later_term)).unwrap();
    for entries in 1..=5 {
        old.commit(Command::internal(2, Internal::Noop));
        assert_eq!(old.compare(&head), if entries < 3 { Comparison::Ahead } else { Comparison::Branched });
        site.restores(1, &Keyring::default(), Some(old.directory())).unwrap();
    }
    site.make_directories(1);
    assert_eq!([site.compare(&common), site.compare(&head)], [Comparison::Contained; 2]);
    assert!(!is_newer(&head, Some(&site.directory())), "the directory has one entry more");
}

#[test]
fn a_branch_is_noticed_when_the_log_is_compacted_beyond_the_end_of_the_archive() {
    let (mut site, mut old) = (Site::with_password(&[1]), Site::with_password(&[]));
    site.run(1);
    let common = site.generation(1).0;
    site.begin_term();
    site.make_directories(3);
    site.run(1);
    let head = site.generation(1).0;
    old.begin_term();
    (0..5).for_each(|_| old.commit(Command::internal(2, Internal::Noop)));
    site.restores(1, &Keyring::default(), Some(old.backup())).unwrap();

    site.make_directories(1);
    site.begin_term();
    site.make_directories(1);
    for restarted in [&mut site, &mut old] {
        restarted.log.compact(restarted.state.applied(), restarted.state.applied());
        restarted.hashes = LogHashes::new(&restarted.state);
    }
    assert_eq!([old.compare(&common), old.compare(&head)], [Comparison::Contained, Comparison::Branched]);
    assert_eq!([site.compare(&common), site.compare(&head)], [Comparison::Contained; 2]);
    assert!(!is_newer(&head, Some(&site.backup())));
}

#[test]
fn an_outdated_directory_does_not_give_way_to_the_beginning_of_its_own_log() {
    let mut site = Site::new(&[1]);
    site.run(1);
    let of_former_holder = site.generation(1).0;
    site.make_directories(2);
    for mut copy in [site.directory(), site.backup()] {
        copy.is_outdated = true;
        assert!(!is_newer(&of_former_holder, Some(&copy)));
        let without_hash = GenerationHead { log_hash: None, ..of_former_holder };
        assert!(is_newer(&without_hash, Some(&copy)), "it may be of the log that the directory lacks");
    }
}

#[test]
fn a_head_that_a_chunk_server_has_made_up_proves_nothing() {
    let mut site = Site::with_password(&[1]);
    site.run(1);
    let head = site.generation(1).0;
    let other_hash = head.log_hash.map(|real| wire::archive::LogHash { hash: !real.hash, ..real });
    for forged in [
        GenerationHead { last_index: 99, ..head },
        GenerationHead { last_index: 99, log_hash: None, ..head },
        GenerationHead { last_term: 99, ..head },
        GenerationHead { log_hash: other_hash, ..head },
    ] {
        assert_eq!(site.compare(&forged), Comparison::Unproven);
    }
}

#[test]
fn a_generation_that_the_log_no_longer_reaches_stays_until_it_is_replaced() {
    let mut site = Site::new(&[1]);
    site.run(1);
    site.make_directories(2);
    site.log.compact(site.state.applied(), site.state.applied());
    site.elect();
    site.server(1).refuses = Some(Status::NoSpace);
    site.run(3);
    assert_eq!(site.generation(1).0.last_index, 2);
    site.server(1).refuses = None;
    site.run(10);
    site.restores(1, &Keyring::default(), None).unwrap();
}

#[test]
fn only_those_who_could_get_the_authority_open_the_archive() {
    let mut site = Site::with_password(&[1]);
    let node = |number| Keyring::new(Credentials::for_test(1, number));
    for number in 2..=4 {
        let public_key = Credentials::for_test(1, number).certificate().unwrap().public_key;
        site.admin(Op::AddNode(Box::new(NewNode { name: "test".into(), public_key })));
    }
    site.make_directories(1);
    site.run(2);
    let backup = site.backup();
    for keyring in [node(2), node(3), with_password("first")] {
        site.restores(1, &keyring, None).unwrap();
    }
    let (_, bytes) = site.generation(1);
    for secret in [&b"secret-name"[..], &[1; 32], &digest_of("first").secret()] {
        assert!(!bytes.windows(secret.len()).any(|window| window == secret));
    }

    let rights = Rights { roles: Roles::CS, ..Rights::ALL };
    let change = RightsChange::SetNode { node: NodeId(2), rights, cs: Vec::new(), mds: Vec::new() };
    site.admin(Op::Rights(Box::new(RightsOp::Change(change))));
    site.admin(Op::TakeOut { node: NodeId(3) });
    site.admin(Op::SetPassword(Box::new(digest_of("the second"))));
    site.run(2);
    for keyring in [Keyring::default(), node(2), node(3), node(9), with_password("first")] {
        assert_eq!(site.restores(1, &keyring, None), Err(ArchiveError::Locked));
    }
    site.restores(1, &with_password("the second"), None).unwrap();
    site.restores(1, &Keyring::default(), Some(backup.clone())).unwrap();

    site.admin(Op::Rights(Box::new(RightsOp::Change(RightsChange::SetPassword { rights }))));
    site.run(2);
    assert_eq!(site.restores(1, &with_password("the second"), None), Err(ArchiveError::Locked));

    // The old generation does not get the entry with the new authority, however long its replacement takes.
    let before = site.generation(1);
    site.admin(Op::ChangeKey(KeyStep::Begin(Box::new(Authority::new([7; 32])))));
    let removed = BTreeSet::new();
    assert!(
        !Source {
            state: &site.state,
            log: &site.log,
            hashes: &site.hashes,
            removed: &removed,
            history: HISTORY
        }
        .continues(&before.0)
    );
    site.run(2);
    assert_eq!(site.restores(1, &Keyring::default(), Some(backup)), Err(ArchiveError::Locked));
    site.restores(1, &node(4), None).unwrap();
}

#[test]
fn an_archive_that_a_chunk_server_has_made_up_is_not_believed() {
    let victim = Keyring::new(Credentials::for_test(2, 1));
    let mut with_own_authority = Site::with_password(&[1]);
    let public_key = victim.credentials.certificate().unwrap().public_key;
    with_own_authority.admin(Op::AddNode(Box::new(NewNode { name: "test".into(), public_key })));
    with_own_authority.run(1);
    assert_eq!(with_own_authority.restores(1, &victim, None), Err(ArchiveError::Forged));
    let mut without_password = Site::new(&[1]);
    without_password.run(1);
    assert_eq!(without_password.restores(1, &victim, None), Err(ArchiveError::Locked));
}

#[test]
fn a_generation_has_these_bytes() {
    let key = Key::of(Some(&Authority::new([1; 32])), &[3; 32]);
    let segment = Segment {
        snapshot: vec![4],
        ends_snapshot: true,
        entries: vec![vec![5], Vec::new()],
        last_index: 6,
        last_term: 7,
        time_ms: 8,
    };
    let record = segment.to_record(&key, HISTORY, 4096, [9; 12]);
    let end = record.iter().rposition(|byte| *byte != 0).unwrap() + 1;
    let golden = [
        "57000000090909090909090909090909125dfac8f485710dc0de0157d64312cec7f5949390f9af909fb601e36f5e",
        "433866a8c14745d65130290c7d5185a261eef39aadd35bad2a654c21c62e857f19b604ada4febc85bfa07d836b",
    ];
    assert_eq!((record.len(), shards::text::hex(&record[..end])), (4096, golden.concat()));
    let mut records = Records::default();
    records.push(&record);
    let (_, body) = records.next().ok().flatten().unwrap();
    assert_eq!(Segment::from_record(&mut body.to_vec(), &key, HISTORY, 8192), None);
    assert_eq!(Segment::from_record(body, &key, HISTORY, 4096), Some(segment));

    let site = Site::with_password(&[]);
    let envelope = super::keys::Recipients::of(&site.state).envelope(&key, &[3; 32], [10; 32]).to_record();
    assert_eq!(
        (&*shards::text::hex(&key.check()), wire::crc(&envelope)),
        ("cafc523b6579162cea97f394b621ef18", 1_513_506_963)
    );
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, rng_seed: proptest::test_runner::RngSeed::Fixed(1), ..ProptestConfig::default() })]

    /// The intact part gives a state that the master has had, and another copy continues it.
    #[test]
    fn damage_never_gives_a_wrong_state(block in 0..8usize, at in 0..300usize, bit in 0..8u8, is_cut: bool) {
        let mut site = Site::new(&[1, 2]);
        let mut digests = Vec::new();
        for _ in 0..5 {
            site.make_directories(2);
            site.run(1);
            digests.push(site.state.digest());
        }
        let (head, mut bytes) = site.generation(1);
        let at = (block * 4096 + at) % bytes.len();
        if is_cut { bytes.truncate(at) } else { bytes[at] ^= 1 << bit }
        let (copy, outcome) = replay(&(head, bytes), &Keyring::default(), None);
        let found = copy.as_ref().map(|copy| copy.state.digest());
        prop_assert!(found.is_none_or(|found| digests.contains(&found)));
        prop_assert_eq!(outcome.is_ok(), found == digests.last().copied());
        site.restores(2, &Keyring::default(), copy).unwrap();
    }
}
