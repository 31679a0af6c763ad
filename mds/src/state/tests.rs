//! Names, leases, sets, exactly-once, snapshots.

mod ancestry;
mod bases;
mod domains;
mod frozen;
mod golden;
mod large;
mod locks;
mod mirrors;
mod owners;
mod posix;
mod properties;
mod recorded;
mod redundancy;
mod rollback;
mod saved_attributes;
mod tenants;
mod trash;
mod verify;
mod volumes;

use super::format::{Block, load_block};
use super::*;
use shards::text::hex;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use wire::license::License;
use wire::license::SignedLicense;
use wire::mds_api::{
    AttrChange, ChangedDirectory, ClientNote, Event, FailureDomain, FileKind, LeaseMode, MdsReply, NO_XATTRS,
    NameChange, NewName, ReleasedLease, ReplicaPolicy,
};
use wire::{ClientId, CsId, LeaseId, MdsId, Status};
use wire::{Epoch, Role, ShardIndex};

fn restored(state: &State) -> State {
    let mut reader = StateReader::default();
    state.snapshot().for_each(|block| reader.take(&block).unwrap());
    let again = reader.finish().unwrap();
    assert_eq!(again.verify(), state.verify());
    again
}

/// Enters rows as a snapshot has them, whatever the rules say.
fn load(state: &mut State, blocks: impl IntoIterator<Item = Block>) {
    blocks.into_iter().for_each(|block| load_block(state, block).unwrap());
}

fn raise_level(state: &mut State, level: wire::FeatureLevel) {
    let State { namespace, chunks, cluster, .. } = state;
    ops::raise_level(namespace, chunks, cluster, 9, level, wire::ClusterId([5; 16]), &mut Vec::new());
}

struct Bench {
    state: State,
    index: u64,
    request: u64,
}

impl Bench {
    /// Three CS and one session, client 1.
    fn new() -> Bench {
        Bench::at_level(FeatureLevel::NEWEST)
    }

    /// For what the entries of an old level mean.
    fn at_level(level: FeatureLevel) -> Bench {
        let mut b = Bench { state: State::new(), index: 0, request: 0 };
        raise_level(&mut b.state, level);
        for n in 1..=3 {
            b.ask(ClientId(0), Op::NewCs { nonce: [n; 16], host: "h".into() });
        }
        for nonce in 0..2 {
            b.ask(ClientId(0), Op::OpenSession { host: "h".into(), mount_point: "/m".into(), nonce });
        }
        b
    }

    fn apply(&mut self, command: Command) -> Outcome {
        self.index += 1;
        let bytes = command.encode();
        let outcome = self.state.apply(self.index, &Command::decode(&bytes).unwrap());
        // A large state is checked less often, as each check reads all of it.
        let rows = self.state.namespace().file_count() + self.state.chunks().count();
        if self.index % (1 + rows / 64) == 0 {
            assert_eq!(self.state.verify(), [], "after {command:?}");
        }
        outcome
    }

    fn ask(&mut self, client: ClientId, op: Op) -> Reply {
        self.request += 1;
        self.apply(Command::Client { client, request: self.request, time_ms: 5, op }).reply
    }

    fn create(&mut self, parent: FileId, name: &str, kind: FileKind) -> Reply {
        self.ask(ClientId(1), create(parent, name, kind))
    }

    fn file(&mut self, name: &str) -> (FileId, LeaseId) {
        created(self.create(ROOT, name, FileKind::File))
    }

    fn open(&mut self, client: ClientId, file: FileId, mode: LeaseMode) -> Reply {
        self.ask(client, Op::Open { file, mode, reclaim: LeaseId(0) })
    }

    fn release(&mut self, client: ClientId, file: FileId, lease: LeaseId, size_bytes: Option<u64>) {
        let lease = ReleasedLease { size_bytes, ..ReleasedLease::unchanged(file, lease) };
        self.ask(client, Op::Release { leases: vec![lease] });
    }

    fn set(&mut self, chunk: ChunkId, epoch: u32, action: SetAction) -> SetOutcome {
        let change = SetChange { chunk, epoch: Epoch(epoch), action };
        match self.apply(Command::change_sets(1, vec![change])).reply {
            Reply::Sets(outcomes) => outcomes[0],
            other => panic!("{other:?}"),
        }
    }

    fn chunk(&mut self) -> (FileId, ChunkId) {
        self.ask(
            ClientId(0),
            Op::SetPolicy { file: ROOT, name: "replicas".into(), value: "3:2".into(), recursive: false },
        );
        let (file, lease) = self.file("disk");
        let placements = vec![Placement { index: 0, replicas: vec![CsId(1), CsId(2), CsId(3)] }];
        match self.ask(ClientId(1), Op::Allocate { file, lease, first: 0, count: 1, placements }) {
            Reply::Maps(views) => (file, views[0].chunk),
            other => panic!("{other:?}"),
        }
    }
}

impl Bench {
    fn clone_file(&mut self, file: FileId, name: &str) -> Reply {
        self.ask(ClientId(0), Op::Clone { file, parent: ROOT, name: name.into() })
    }

    /// Opens a file for writing and allocates its first chunk. Returns the lease and the map.
    fn open_to_write(&mut self, file: FileId) -> (LeaseId, ChunkView) {
        let lease = opened(self.open(ClientId(1), file, LeaseMode::Write));
        let placements = Vec::new();
        match self.ask(ClientId(1), Op::Allocate { file, lease, first: 0, count: 1, placements }) {
            Reply::Maps(views) => (lease, views[0].clone()),
            other => panic!("{other:?}"),
        }
    }

    /// A chunk server has made its part of a fork.
    fn forked(&mut self, cs: u32, to: ChunkId, sequence: Option<u64>) {
        let sequence = sequence.map(wire::Sequence);
        self.apply(Command::internal(1, Internal::Forked { cs: CsId(cs), to, sequence }));
    }

    fn chunk_of(&self, file: FileId) -> ChunkView {
        self.state.chunks_of(file, 0).next().expect("it has one")
    }

    fn only_fork(&self) -> ChunkId {
        let forks: Vec<ChunkId> = self.state.chunks().forks().ids().collect();
        assert_eq!(forks.len(), 1);
        forks[0]
    }
}

/// A new file is opened by who makes it.
pub fn create(parent: FileId, name: &str, kind: FileKind) -> Op {
    Op::Create {
        parent,
        name: name.into(),
        kind,
        mode: 0o644,
        uid: 0,
        gid: 0,
        symlink_target: String::new(),
        exclusive: true,
        open: kind == FileKind::File,
        first: Vec::new(),
    }
}

fn exchange(one: &str, other: &str) -> Op {
    let (from_name, to_name) = (one.into(), other.into());
    Op::Rename { from_parent: ROOT, from_name, to_parent: ROOT, to_name, no_replace: false, exchange: true }
}

/// A state that has only bases of 2+1, with their fragments on these servers.
pub fn state_with_bases(holders: impl Iterator<Item = [CsId; 3]>) -> State {
    let mut state = State::new();
    for (base, servers) in (1..).step_by(3).map(ChunkId).zip(holders) {
        state.chunks.coded_mut().put_base(base, Some(BaseRecord::new(1, &servers, None)));
    }
    state
}

/// A state with one directory for each of these lists of attributes.
pub fn state_with_attributes<'a>(lists: impl Iterator<Item = [(&'a str, &'a str); 2]>) -> State {
    let mut b = Bench::new();
    for (nth, list) in lists.enumerate() {
        let path = format!("/{nth}");
        b.make_directory(&path);
        list.into_iter().for_each(|(name, value)| b.set_at(&path, name, value));
    }
    b.state
}

pub fn created(reply: Reply) -> (FileId, LeaseId) {
    match reply {
        Reply::Wire(MdsReply::Created { attr, lease, .. }) => (attr.file, lease.unwrap()),
        other => panic!("{other:?}"),
    }
}

fn opened(reply: Reply) -> LeaseId {
    match reply {
        Reply::Wire(MdsReply::Opened { lease, .. }) => lease,
        other => panic!("{other:?}"),
    }
}

fn status(reply: &Reply) -> Status {
    match reply {
        Reply::Wire(MdsReply::Failed { status, .. }) => *status,
        other => panic!("{other:?} is no refusal"),
    }
}

#[test]
fn names_follow_posix() {
    let mut b = Bench::new();
    let Reply::Wire(MdsReply::Created { attr: dir, .. }) = b.create(ROOT, "d", FileKind::Directory) else {
        panic!()
    };
    let (file, _) = b.file("f");
    assert_eq!(status(&b.create(ROOT, "f", FileKind::File)), Status::Exists);
    assert_eq!(status(&b.create(file, "x", FileKind::File)), Status::NotDirectory);
    assert_eq!(b.state.attr(ROOT).unwrap().links, 3);
    let unlink = |name: &str, directory| Op::Unlink { parent: ROOT, name: name.into(), directory };
    assert_eq!(status(&b.ask(ClientId(1), unlink("d", false))), Status::IsDirectory);
    assert_eq!(status(&b.ask(ClientId(1), unlink("f", true))), Status::NotDirectory);
    let rename = |from: (FileId, &str), to: (FileId, &str)| Op::Rename {
        from_parent: from.0,
        from_name: from.1.into(),
        to_parent: to.0,
        to_name: to.1.into(),
        no_replace: false,
        exchange: false,
    };
    let moved = b.ask(ClientId(1), rename((ROOT, "f"), (dir.file, "g")));
    assert!(matches!(moved, Reply::Wire(MdsReply::Renamed { .. })), "{moved:?}");
    assert_eq!(b.state.path_of(file), "/d/g");
    assert_eq!(status(&b.ask(ClientId(1), unlink("d", true))), Status::NotEmptyDirectory);
    b.create(ROOT, "e", FileKind::Directory);
    assert_eq!(status(&b.ask(ClientId(1), rename((ROOT, "e"), (ROOT, "d")))), Status::NotEmptyDirectory);
    assert_eq!(status(&b.ask(ClientId(1), rename((ROOT, "d"), (dir.file, "in")))), Status::InvalidArgument);
    assert_eq!(b.state.resolve("/d/g").unwrap().file, file);
    assert_eq!(status(&b.create(ROOT, "a/b", FileKind::File)), Status::InvalidArgument);
}

#[test]
fn times_are_those_of_who_writes_and_special_files_have_a_name_and_a_kind() {
    use wire::mds_api::Special;
    let mut b = Bench::new();
    let (file, lease) = b.file("f");
    let times = |b: &Bench| {
        let attr = b.state.attr(file).unwrap();
        (attr.atime_ns, attr.mtime_ns)
    };
    b.ask(ClientId(1), Op::Extend { file, lease, size_bytes: 10, mtime_ns: 77 });
    assert_eq!(times(&b).1, 77);
    let change =
        AttrChange { atime_ns: Some(-5), mtime_ns: Some(9_000_000_000_000_000_001), ..Default::default() };
    b.ask(ClientId(1), Op::SetAttr { file, change });
    assert_eq!(times(&b), (-5, 9_000_000_000_000_000_001));
    b.release(ClientId(1), file, lease, Some(12));
    assert_eq!(times(&b), (-5, 9_000_000_000_000_000_001), "as it was set");
    let lease = opened(b.open(ClientId(1), file, LeaseMode::Write));
    let written = ReleasedLease { mtime_ns: Some(78), ..ReleasedLease::unchanged(file, lease) };
    b.ask(ClientId(1), Op::Release { leases: vec![written] });
    let attr = b.state.attr(file).unwrap();
    assert_eq!((times(&b).1, attr.size_bytes), (78, 12), "written, and no longer than before");

    // Privileges go when the file changes.
    let mode = |b: &Bench| b.state.attr(file).unwrap().mode;
    let set = |mode| AttrChange { mode: Some(mode), ..AttrChange::default() };
    let drops = AttrChange { drops_privileges: true, ..AttrChange::default() };
    for (before, after) in [(0o6755, 0o755), (0o6745, 0o2745), (0o4000, 0)] {
        b.ask(ClientId(1), Op::SetAttr { file, change: set(before) });
        b.ask(ClientId(1), Op::SetAttr { file, change: drops.clone() });
        assert_eq!(mode(&b), after, "{before:o}");
    }
    let change = AttrChange { mode: Some(0o4755), ..drops };
    b.ask(ClientId(1), Op::SetAttr { file, change });
    assert_eq!(mode(&b), 0o4755);

    let device = FileKind::Special(Special::CharacterDevice { device: 0x103 });
    for (name, kind) in [("fifo", FileKind::Special(Special::Fifo)), ("null", device)] {
        let Reply::Wire(MdsReply::Created { attr, lease: None, .. }) = b.create(ROOT, name, kind) else {
            panic!()
        };
        assert_eq!((attr.kind, attr.links, attr.size_bytes), (kind, 1, 0));
        assert_eq!(status(&b.open(ClientId(1), attr.file, LeaseMode::Read)), Status::InvalidArgument);
        assert_eq!(restored(&b.state).attr(attr.file).unwrap(), attr);
        b.ask(ClientId(1), Op::Unlink { parent: ROOT, name: name.into(), directory: false });
        assert!(b.state.attr(attr.file).is_err());
    }
}

#[test]
fn a_directory_has_the_time_of_its_last_change_though_the_clock_was_ahead_before() {
    let mut b = Bench::new();
    b.file("a");
    b.file("b");
    let mut remove = |name: &str, time_ms| {
        b.request += 1;
        let op = Op::Unlink { parent: ROOT, name: name.into(), directory: false };
        b.apply(Command::Client { client: ClientId(1), request: b.request, time_ms, op });
        let attr = b.state.attr(ROOT).unwrap();
        (attr.mtime_ns, attr.ctime_ns)
    };
    let (_, ahead) = remove("a", 9000);
    assert_eq!(remove("b", 10), (10_000_000, ahead + 1));
}

#[test]
fn a_file_keeps_the_time_that_programs_have_seen_when_its_size_is_told() {
    let mut b = Bench::new();
    let (file, lease) = b.file("f");
    let ctime_after = |b: &mut Bench, size_bytes, mtime_ns| {
        b.ask(ClientId(1), Op::Extend { file, lease, size_bytes, mtime_ns });
        b.state.attr(file).unwrap().ctime_ns
    };
    assert_eq!(ctime_after(&mut b, 1, 7_000_000), 7_000_000);
    let change = AttrChange { mtime_ns: Some(9_000_000), ..AttrChange::default() };
    b.ask(ClientId(1), Op::SetAttr { file, change });
    assert_eq!(ctime_after(&mut b, 2, 9_000_000), 7_000_001, "a program has set the time");
    let change = AttrChange { size_bytes: Some(0), mtime_ns: Some(8_000_000), ..AttrChange::default() };
    b.ask(ClientId(1), Op::SetAttr { file, change });
    assert_eq!(ctime_after(&mut b, 3, 8_000_000), 8_000_000, "written right after it was truncated");
}

#[test]
fn an_open_file_outlives_its_name_and_its_chunks_are_deleted_with_it() {
    let mut b = Bench::new();
    let (file, chunk) = b.chunk();
    b.ask(ClientId(1), Op::Unlink { parent: ROOT, name: "disk".into(), directory: false });
    assert_eq!(b.state.attr(file).unwrap().links, 0);
    assert!(b.state.chunk(chunk).is_some());
    let lease = b.state.namespace().leases_of_file(file)[0].id;
    b.release(ClientId(1), file, lease, None);
    assert!(b.state.chunk(chunk).is_none() && b.state.attr(file).is_err());
    assert_eq!(b.state.chunks().deletions().on_server(CsId(2)).collect::<Vec<_>>(), [chunk]);
    b.apply(Command::internal(1, Internal::Deleted { cs: CsId(2), chunks: vec![chunk] }));
    assert_eq!(b.state.chunks().deletions().on_server(CsId(2)).count(), 0);
    assert_eq!(
        b.state.chunks().strays(CsId(2), &[wire::cs_api::ChunkReport { chunk, epoch: Epoch(1) }]),
        [chunk]
    );
}

#[test]
fn a_replica_that_is_newer_than_the_state_shows_that_it_is_an_old_copy() {
    let mut b = Bench::new();
    let (_, chunk) = b.chunk();
    let is_behind =
        |chunk, epoch| b.state.chunks().is_behind(&wire::cs_api::ChunkReport { chunk, epoch: Epoch(epoch) });
    assert!(
        !is_behind(chunk, 1) && is_behind(chunk, 2) && is_behind(ChunkId(b.state.chunks().newest().0 + 1), 1)
    );
}

#[test]
fn a_file_is_created_with_its_first_chunk_and_does_not_keep_one_that_stays_empty() {
    let mut b = Bench::new();
    let make = |b: &mut Bench, name: &str| {
        let mut op = create(ROOT, name, FileKind::File);
        if let Op::Create { exclusive, first, .. } = &mut op {
            (*exclusive, *first) = (false, vec![CsId(2)]);
        }
        created(b.ask(ClientId(1), op))
    };
    for (size, chunks) in [(Some(0), 0), (None, 0), (Some(5), 1)] {
        let (file, lease) = make(&mut b, &format!("{size:?}"));
        assert_eq!(b.state.map(file, 0, 9).unwrap().len(), 1);
        b.release(ClientId(1), file, lease, size);
        assert_eq!(b.state.map(file, 0, 9).unwrap().len(), chunks, "{size:?}");
    }
    assert_eq!(b.state.chunks().deletions().on_server(CsId(2)).count(), 2);
    // An existing file is opened as it is.
    let (file, _) = make(&mut b, "Some(5)");
    assert_eq!(b.state.map(file, 0, 9).unwrap().len(), 1);
}

#[test]
fn chunks_allocated_ahead_are_deleted_when_the_writer_closes_the_file() {
    const L1: wire::FeatureLevel = wire::FeatureLevel::L1;
    const L2: wire::FeatureLevel = wire::FeatureLevel::L2;
    const CHUNK: u64 = 64 << 20;
    for (level, is_revoked, size, kept) in [
        (L2, false, 2 * CHUNK, 2),
        (L2, false, 2 * CHUNK + 1, 3),
        (L2, false, 1, 1),
        (L2, false, u64::MAX >> 1, 4),
        (L2, true, 2 * CHUNK, 4),
        (L1, false, 2 * CHUNK, 4),
    ] {
        let mut b = Bench::at_level(level);
        let (file, lease) = b.file("f");
        let placements = (0..4).map(|index| Placement { index, replicas: vec![CsId(1)] }).collect();
        b.ask(ClientId(1), Op::Allocate { file, lease, first: 0, count: 4, placements });
        ops::note_written(&mut b.state.namespace, file, 1, None).unwrap();
        if is_revoked {
            b.ask(ClientId(0), Op::Revoke { file });
        }
        b.release(ClientId(1), file, lease, Some(size));
        let left: Vec<u32> = b.state.map(file, 0, 9).unwrap().iter().map(|view| view.index).collect();
        assert_eq!(left, Vec::from_iter(0..kept), "{level} {is_revoked} {size}");
        assert_eq!(b.state.chunks().deletions().on_server(CsId(1)).count(), 4 - left.len());
    }
}

#[test]
fn one_writer_or_many_readers() {
    let mut b = Bench::new();
    let (file, lease) = b.file("f");
    assert_eq!(status(&b.open(ClientId(2), file, LeaseMode::Read)), Status::FileBusy);
    b.release(ClientId(1), file, lease, Some(10));
    assert_eq!(b.state.attr(file).unwrap().size_bytes, 10);
    for client in [1, 2] {
        opened(b.open(ClientId(client), file, LeaseMode::Read));
    }
    assert_eq!(status(&b.open(ClientId(1), file, LeaseMode::Write)), Status::FileBusy);
    let outcome = b.apply(Command::internal(1, Internal::ExpireClients { clients: vec![ClientId(2)] }));
    assert!(outcome.effects.iter().any(|e| matches!(e, Effect::RevokeLeases { .. })));
    assert!(opened(b.open(ClientId(1), file, LeaseMode::Write)) > lease);
    assert_eq!(status(&b.open(ClientId(2), file, LeaseMode::Read)), Status::StaleHandle);
}

#[test]
fn a_file_is_given_back_when_its_last_lease_ends() {
    let mut b = Bench::new();
    let (file, lease) = b.file("f");
    let gives_back = |b: &mut Bench, client, lease| {
        let op = Op::Release { leases: vec![ReleasedLease::unchanged(file, lease)] };
        b.request += 1;
        let release = Command::Client { client, request: b.request, time_ms: 5, op };
        b.apply(release).effects.contains(&Effect::GivenBack { file })
    };
    assert!(gives_back(&mut b, ClientId(1), lease));
    let readers = [ClientId(1), ClientId(2)].map(|of| (of, opened(b.open(of, file, LeaseMode::Read))));
    assert_eq!(readers.map(|(client, lease)| gives_back(&mut b, client, lease)), [false, true]);
}

#[test]
fn the_end_of_a_session_revokes_all_its_leases_at_once() {
    let mut b = Bench::new();
    let leases = ["a", "b", "c"].map(|name| (b.file(name).1, ClientId(1)));
    let outcome = b.apply(Command::internal(1, Internal::ExpireClients { clients: vec![ClientId(1)] }));
    let revokes = |e: &&Effect| matches!(e, Effect::RevokeLeases { .. });
    let revoked: Vec<&Effect> = outcome.effects.iter().filter(revokes).collect();
    assert_eq!(revoked, [&Effect::RevokeLeases { leases: leases.to_vec() }]);
}

#[test]
fn who_wants_a_chunk_after_its_session_has_ended_is_told_of_that() {
    let mut b = Bench::new();
    let (file, lease) = b.file("f");
    let missing = |b: &Bench| {
        queries::missing_chunks(b.state.namespace(), b.state.leases(), ClientId(1), file, lease, 0, 1)
            .map_err(|e| e.status)
    };
    assert_eq!(missing(&b), Ok(vec![0]));
    b.apply(Command::internal(1, Internal::ExpireClients { clients: vec![ClientId(1)] }));
    assert_eq!(missing(&b), Err(Status::StaleHandle));
}

#[test]
fn who_looks_at_a_file_while_another_writes_to_it_gets_no_lease() {
    let mut b = Bench::new();
    let (file, lease) = b.file("f");
    let open = MdsRequest::Open { client: ClientId(2), file, mode: LeaseMode::Read, reclaim: LeaseId(0) };
    let Some(Reply::Wire(MdsReply::Opened { lease: none, written_by, .. })) = b.state.query(&open) else {
        panic!()
    };
    assert_eq!((none, written_by), (LeaseId(0), lease));
    assert_eq!(b.state.namespace().leases_of_file(file).len(), 1);
}

#[test]
fn a_new_session_goes_on_only_where_nobody_wrote_since() {
    let mut b = Bench::new();
    let (file, lease) = b.file("f");
    b.apply(Command::internal(1, Internal::ExpireClients { clients: vec![ClientId(1)] }));
    let reclaim = |reclaim| Op::Open { file, mode: LeaseMode::Write, reclaim };
    let reading = opened(b.open(ClientId(2), file, LeaseMode::Read));
    b.release(ClientId(2), file, reading, None);
    // A reader between does no harm.
    let again = opened(b.ask(ClientId(2), reclaim(lease)));
    assert!(again > lease);
    b.release(ClientId(2), file, again, None);
    assert_eq!(status(&b.ask(ClientId(2), reclaim(lease))), Status::LeaseLost);
    opened(b.ask(ClientId(2), reclaim(again)));
}

#[test]
fn each_change_of_a_directory_follows_the_one_before() {
    let mut b = Bench::new();
    let mut last = b.state.attr(ROOT).unwrap().ctime_ns;
    let mut follows = |b: &Bench, directory: Option<Box<ChangedDirectory>>, names: u64| {
        let ChangedDirectory { attr, ctime_was_ns } = *directory.expect("it has changed");
        assert_eq!((ctime_was_ns, attr.size_bytes), (last, names));
        assert!(attr.ctime_ns > last, "within the same millisecond too");
        last = b.state.attr(ROOT).unwrap().ctime_ns;
        assert_eq!(last, attr.ctime_ns);
    };
    for (name, kind, names) in [("a", FileKind::File, 1), ("b", FileKind::Directory, 2)] {
        let Reply::Wire(MdsReply::Created { directory, .. }) = b.create(ROOT, name, kind) else { panic!() };
        follows(&b, directory, names);
    }
    let op = Op::Unlink { parent: ROOT, name: "a".into(), directory: false };
    let Reply::Wire(MdsReply::Removed(directory)) = b.ask(ClientId(1), op) else { panic!() };
    follows(&b, Some(directory), 1);

    // Other changes of the directory don't set its ctime back.
    let change = AttrChange { mtime_ns: Some(1), ..AttrChange::default() };
    b.ask(ClientId(1), Op::SetAttr { file: ROOT, change });
    assert!(b.state.attr(ROOT).unwrap().ctime_ns > last);
    let named = b.state.attr(ROOT).unwrap().ctime_ns;
    let op = Op::Rename {
        from_parent: ROOT,
        from_name: "b".into(),
        to_parent: ROOT,
        to_name: "c".into(),
        no_replace: false,
        exchange: false,
    };
    let Reply::Wire(MdsReply::Renamed { from, to: None }) = b.ask(ClientId(1), op) else { panic!() };
    assert_eq!((from.ctime_was_ns, from.attr), (named, b.state.attr(ROOT).unwrap()));
    assert!(b.state.attr(ROOT).unwrap().ctime_ns > named);

    // From one directory to another: the answer has both.
    let Reply::Wire(MdsReply::Created { attr: to, .. }) = b.create(ROOT, "to", FileKind::Directory) else {
        panic!()
    };
    let was_ns = (b.state.attr(ROOT).unwrap().ctime_ns, to.ctime_ns);
    let op = Op::Rename {
        from_parent: ROOT,
        from_name: "c".into(),
        to_parent: to.file,
        to_name: "d".into(),
        no_replace: false,
        exchange: false,
    };
    let reply = b.ask(ClientId(1), op);
    let Reply::Wire(MdsReply::Renamed { from, to: Some(into) }) = reply else { panic!("{reply:?}") };
    assert_eq!((from.ctime_was_ns, into.ctime_was_ns), was_ns);
    assert_eq!((from.attr.file, into.attr.file), (ROOT, to.file));
    assert_eq!((from.attr.size_bytes, into.attr.size_bytes), (1, 1));
}

#[test]
fn several_leases_are_given_back_at_once() {
    let mut b = Bench::new();
    let (first, first_lease) = b.file("first");
    let (second, second_lease) = b.file("second");
    let leases = vec![
        ReleasedLease { file: first, lease: first_lease, size_bytes: Some(7), mtime_ns: Some(70) },
        ReleasedLease { file: first, lease: LeaseId(999), size_bytes: Some(99), mtime_ns: None },
        ReleasedLease::unchanged(FileId(999), LeaseId(1)),
        ReleasedLease::unchanged(second, second_lease),
    ];
    let before = b.state.attr(second).unwrap();
    assert_eq!(b.ask(ClientId(1), Op::Release { leases }), Reply::Wire(MdsReply::Done));
    assert!(
        b.state.namespace().leases_of_file(first).is_empty()
            && b.state.namespace().leases_of_file(second).is_empty()
    );
    let attr = b.state.attr(first).unwrap();
    assert_eq!((attr.size_bytes, attr.mtime_ns), (7, 70), "only its holder's word counts");
    assert_eq!(b.state.attr(second).unwrap(), before);
}

#[test]
fn repeated_requests_get_the_first_answer() {
    let mut b = Bench::new();
    let op = Op::Unlink { parent: ROOT, name: "f".into(), directory: false };
    b.file("f");
    let command = Command::Client { client: ClientId(1), request: 900, time_ms: 1, op };
    let first = b.apply(command.clone()).reply;
    let Reply::Wire(MdsReply::Removed(directory)) = &first else { panic!("{first:?}") };
    assert_eq!((directory.attr.file, directory.attr.size_bytes), (ROOT, 0), "as it is without the name");
    b.file("f");
    assert_eq!(b.apply(command).reply, first, "not executed again");
    assert!(b.state.lookup(ROOT, "f").is_ok());
    assert_eq!([900, 901].map(|request| b.state.leases().was_answered(ClientId(1), request)), [true, false]);
}

#[test]
fn replica_sets_change_by_the_rules() {
    let mut b = Bench::new();
    let (_, chunk) = b.chunk();
    let drop = |cs: u32| SetAction::Drop { cs: vec![CsId(cs)], force: false };
    assert_eq!(b.set(chunk, 1, drop(1)), SetOutcome::Changed);
    assert_eq!(b.state.chunk(chunk).unwrap().primary(), Some(CsId(2)));
    assert_eq!(b.set(chunk, 1, drop(2)), SetOutcome::OtherEpoch);
    assert_eq!(b.set(chunk, 2, drop(3)), SetOutcome::BelowMinimum);
    assert_eq!(b.set(chunk, 2, drop(2)), SetOutcome::Changed, "a lost primary must be replaced");
    assert_eq!(b.set(chunk, 3, drop(3)), SetOutcome::NoneWouldRemain);
    let next =
        |b: &Bench| queries::repair_step(&b.state, &b.state.chunk(chunk).unwrap(), &|_| Liveness::Active);
    assert!(
        matches!(next(&b), Some(RepairStep::Change(c)) if c.action == SetAction::AddLearner { cs: CsId(2) } || c.action == SetAction::AddLearner { cs: CsId(1) })
    );
    assert_eq!(b.set(chunk, 3, SetAction::AddLearner { cs: CsId(1) }), SetOutcome::Changed);
    assert_eq!(next(&b), Some(RepairStep::Filling));
    assert_eq!(b.set(chunk, 4, SetAction::Joined { cs: CsId(1) }), SetOutcome::Changed);
    let view = b.state.chunk(chunk).unwrap();
    assert_eq!(
        (view.primary(), view.role_of(CsId(1)), view.role_of(CsId(2))),
        (Some(CsId(3)), Some(Role::InSync), Some(Role::Stale))
    );
}

#[test]
fn only_a_replica_in_sync_is_given_the_lead() {
    let mut b = Bench::new();
    let (_, chunk) = b.chunk();
    let leads = |cs: u32| SetAction::Lead { cs: CsId(cs) };
    b.set(chunk, 1, SetAction::Drop { cs: vec![CsId(2)], force: true });
    assert_eq!(b.set(chunk, 2, leads(2)), SetOutcome::WrongReplica);
    assert_eq!(b.set(chunk, 2, leads(9)), SetOutcome::WrongReplica);
    assert_eq!(b.set(chunk, 2, leads(1)), SetOutcome::Unchanged);
    assert_eq!(b.set(chunk, 2, leads(3)), SetOutcome::Changed);
    assert!(b.state.chunk(chunk).unwrap().in_sync().eq([CsId(3), CsId(1)]));
}

#[test]
fn a_primary_that_lets_another_one_lead_stays_in_sync() {
    let mut b = Bench::new();
    let (_, chunk) = b.chunk();
    let drop = |cs: u32| SetAction::Drop { cs: vec![CsId(cs)], force: true };
    let yields = |cs: u32| SetAction::Yield { cs: CsId(cs) };
    b.set(chunk, 1, drop(2));
    assert_eq!(b.set(chunk, 2, yields(3)), SetOutcome::Unchanged, "it does not lead");
    assert_eq!(b.set(chunk, 2, yields(1)), SetOutcome::Changed);
    assert_eq!(
        b.state.chunk(chunk).unwrap().replicas,
        [(CsId(3), Role::InSync), (CsId(1), Role::InSync), (CsId(2), Role::Stale)]
    );
    b.set(chunk, 3, drop(1));
    assert_eq!(b.set(chunk, 4, yields(3)), SetOutcome::Unchanged, "nobody else could lead");
}

#[test]
fn the_last_epoch_in_sync_is_remembered_while_a_replica_may_return() {
    let mut b = Bench::new();
    let (_, chunk) = b.chunk();
    let drop = |cs: u32| SetAction::Drop { cs: vec![CsId(cs)], force: true };
    let learn = |cs: u32| SetAction::AddLearner { cs: CsId(cs) };
    let damaged = |cs: u32| SetAction::Damaged { cs: CsId(cs), force: false };
    let mut until = |epoch, action| {
        b.set(chunk, epoch, action);
        b.state.chunk(chunk).unwrap().in_sync_until
    };
    assert_eq!(until(1, drop(1)), [(CsId(1), Epoch(1))]);
    assert_eq!(until(2, drop(2)), [(CsId(1), Epoch(1)), (CsId(2), Epoch(2))]);
    assert_eq!(until(3, learn(1)), [(CsId(1), Epoch(1)), (CsId(2), Epoch(2))]);
    assert_eq!(
        until(4, drop(1)),
        [(CsId(1), Epoch(1)), (CsId(2), Epoch(2))],
        "as a learner it was not in sync"
    );
    assert_eq!(until(5, learn(1)).len(), 2);
    assert_eq!(until(6, SetAction::Joined { cs: CsId(1) }), [(CsId(2), Epoch(2))]);
    assert_eq!(until(7, damaged(2)), [], "a stale copy found damaged");
    assert_eq!(until(7, damaged(1)), [], "the minimum is two: refused");
    assert_eq!(until(7, learn(2)), []);
    assert_eq!(until(8, SetAction::Joined { cs: CsId(2) }), []);
    assert_eq!(until(9, damaged(2)), [], "a damaged copy is as good as none");
    assert_eq!(until(10, drop(3)), [(CsId(3), Epoch(10))]);
    assert_eq!(until(11, SetAction::Remove { cs: CsId(3), force: true }), []);
    assert_eq!(restored(&b.state).digest(), b.state.digest());
}

#[test]
fn who_left_a_set_below_its_minimum_missed_nothing() {
    let mut b = Bench::new();
    let (file, chunk) = b.chunk();
    let drop = |cs: u32| SetAction::Drop { cs: vec![CsId(cs)], force: true };
    let learn = |cs: u32| SetAction::AddLearner { cs: CsId(cs) };
    let joined = |cs: u32| SetAction::Joined { cs: CsId(cs) };
    let whole = |b: &Bench| {
        (1u32..=4)
            .filter(|cs| b.state.chunks().history().missed_nothing(chunk, CsId(*cs)))
            .collect::<Vec<_>>()
    };
    let give_up = |b: &Bench, epoch, liveness| {
        queries::may_give_up(&b.state, CsId(3), chunk, Epoch(epoch), &|_| liveness)
    };
    b.set(chunk, 1, drop(1));
    assert_eq!(
        (whole(&b), b.state.chunks().history().below_minimum_since(chunk)),
        (vec![], None),
        "two of 3:2 are left"
    );
    b.set(chunk, 2, drop(2));
    assert_eq!((whole(&b), b.state.chunks().history().below_minimum_since(chunk)), (vec![2], Some(Epoch(3))));
    assert!(give_up(&b, 3, Liveness::Offline).unwrap_err().to_string().starts_with("CS#2 has all"));
    assert!(give_up(&b, 2, Liveness::Offline).unwrap_err().to_string().contains("another epoch"));
    b.set(chunk, 3, learn(1));
    b.set(chunk, 4, drop(1));
    assert_eq!(
        (whole(&b), b.state.chunks().history().below_minimum_since(chunk)),
        (vec![2], Some(Epoch(3))),
        "still"
    );
    let again = restored(&b.state);
    assert!(again.chunks().history().missed_nothing(chunk, CsId(2)) && again.digest() == b.state.digest());

    // The minimum changes and changes back: writes may have gone on in between.
    let policy = |value: &str| {
        let (name, value) = ("replicas".to_string(), value.to_string());
        Command::Client {
            client: ClientId(0),
            request: 0,
            time_ms: 1,
            op: Op::SetPolicy { file, name, value, recursive: false },
        }
    };
    b.apply(policy("3:1"));
    b.apply(policy("3:2"));
    assert_eq!(whole(&b), [0; 0], "{:?}", b.state.chunk(chunk));
    assert_eq!(give_up(&b, 6, Liveness::Offline), Ok(()));
    assert!(give_up(&b, 6, Liveness::Inactive).unwrap_err().to_string().contains("may come back"));

    // A replica that joins ends it.
    b.set(chunk, 6, learn(2));
    b.set(chunk, 7, joined(2));
    assert_eq!(b.state.chunks().history().below_minimum_since(chunk), None);
    b.set(chunk, 8, drop(2));
    assert_eq!(whole(&b), [2]);
    b.set(chunk, 9, SetAction::Damaged { cs: CsId(2), force: true });
    assert_eq!(whole(&b), [0; 0], "a damaged copy is no help");
}

#[test]
fn a_revoked_lease_keeps_others_away_until_its_holder_has_stopped() {
    let revoking = |leases: &[LeaseId]| Reply::Wire(MdsReply::Revoking { leases: leases.to_vec() });
    // The three ways a revoked lease ends: its holder releases it, its session ends, its time is over.
    for way in 0..3 {
        let mut b = Bench::new();
        let (file, lease) = b.file("f");
        assert_eq!(b.ask(ClientId(0), Op::Revoke { file }), revoking(&[lease]));
        assert_eq!(b.state.leases().revoked(), [lease]);
        assert_eq!(b.ask(ClientId(0), Op::Revoke { file }), revoking(&[lease]), "once is enough");
        assert_eq!(b.state.leases().revoked().len(), 1);
        assert_eq!(status(&b.open(ClientId(2), file, LeaseMode::Read)), Status::HolderAway);
        let extend = Op::Extend { file, lease, size_bytes: 9, mtime_ns: 1 };
        assert_eq!(status(&b.ask(ClientId(1), extend)), Status::LeaseLost);
        assert_eq!(restored(&b.state).leases().revoking().collect::<Vec<_>>(), [lease]);
        match way {
            0 => {
                b.release(ClientId(1), file, lease, Some(7));
                assert_eq!(b.state.attr(file).unwrap().size_bytes, 0, "it has no say any more");
            }
            1 => {
                b.apply(Command::internal(1, Internal::ExpireClients { clients: vec![ClientId(1)] }));
            }
            _ => {
                b.apply(Command::internal(1, Internal::EndRevoked { leases: vec![lease] }));
            }
        }
        assert_eq!(b.state.leases().revoking().count(), 0);
        assert_eq!(b.state.leases().revoke_stat(file, &[lease]), MdsReply::Done);
        assert!(opened(b.open(ClientId(2), file, LeaseMode::Write)) > lease);
        b.apply(Command::internal(1, Internal::EndRevoked { leases: vec![lease] }));
        assert_eq!(b.state.namespace().leases_of_file(file).len(), 1, "the new one stays");
    }
}

#[test]
fn who_was_deprived_of_a_lease_may_open_the_file_again() {
    let mut b = Bench::new();
    let (file, lease) = b.file("f");
    b.ask(ClientId(0), Op::Revoke { file });
    assert!(opened(b.open(ClientId(1), file, LeaseMode::Write)) > lease);
    assert_eq!((b.state.leases().revoking().count(), b.state.namespace().leases_of_file(file).len()), (0, 1));
}

#[test]
fn gone_blocks_are_told_once_and_forgotten_with_the_chunk() {
    let mut b = Bench::new();
    let (file, chunk) = b.chunk();
    let mut told = |first_block, blocks| {
        let op = Internal::BlocksGone { cs: CsId(1), chunk, first_block, blocks };
        b.apply(Command::internal(1, op)).effects.len()
    };
    assert_eq!((told(5, 2), told(5, 2), told(6, 1), told(5, 3), told(100, 1)), (1, 0, 0, 1, 1));
    assert_eq!(b.state.chunks().losses().of(chunk).collect::<Vec<_>>(), [(5, 3), (100, 1)]);
    let (events, _) = b.state.cluster().events().after(0, 100);
    let first = events.iter().find(|e| e.message.contains("gone")).expect("an event");
    assert!(first.message.contains("(/disk, bytes 20480 to 28672)"), "{}", first.message);
    let change = AttrChange { size_bytes: Some(0), ..AttrChange::default() };
    b.ask(ClientId(1), Op::SetAttr { file, change });
    assert_eq!(b.state.chunks().losses().of(chunk).count(), 0);
}

#[test]
fn lost_blocks_are_forgotten_only_by_an_answer_of_the_present_epoch() {
    let mut b = Bench::new();
    let (_, chunk) = b.chunk();
    b.apply(Command::internal(1, Internal::BlocksGone { cs: CsId(1), chunk, first_block: 5, blocks: 3 }));
    let epoch = b.state.chunk(chunk).unwrap().epoch;
    let mut told = |epoch, lost: &[(u32, u32)]| {
        b.apply(Command::internal(1, Internal::StillLost { chunk, epoch, lost: lost.to_vec() }));
        (
            b.state.chunks().losses().of(chunk).collect::<Vec<_>>(),
            b.state.chunks().losses().lossy_chunk_from(ChunkId(0)),
        )
    };
    assert_eq!(told(Epoch(epoch.0 - 1), &[]), (vec![(5, 3)], Some(chunk)));
    assert_eq!(told(epoch, &[(5, 1), (7, 1)]), (vec![(5, 1), (7, 1)], Some(chunk)));
    assert_eq!(told(epoch, &[]), (vec![], None));
}

#[test]
fn truncating_drops_chunks_and_settings_are_checked() {
    let mut b = Bench::new();
    let (file, chunk) = b.chunk();
    let change = AttrChange { size_bytes: Some(0), ..AttrChange::default() };
    b.ask(ClientId(1), Op::SetAttr { file, change });
    assert!(b.state.chunk(chunk).is_none());
    let (key, value) = ("mds.wd.offline_timeout".into(), "1".into());
    let wrong = b.ask(ClientId(0), Op::SetConfig { key, value });
    assert!(
        matches!(wrong, Reply::Wire(MdsReply::Failed { detail, .. }) if detail.contains("there is no setting"))
    );
    for (name, value) in
        [("replicas", "0"), ("replicas", "2:3"), ("tier", "4"), ("chunk-size", "3M"), ("x", "1")]
    {
        let op = Op::SetPolicy { file: ROOT, name: name.into(), value: value.into(), recursive: false };
        assert_eq!(status(&b.ask(ClientId(0), op)), Status::InvalidArgument, "{name}={value}");
    }
}

#[test]
fn a_snapshot_is_the_whole_state() {
    let mut b = Bench::new();
    b.chunk();
    b.create(ROOT, "d", FileKind::Directory);
    let mut again = restored(&b.state);
    assert_eq!(again.digest(), b.state.digest());
    let next = Command::Client {
        client: ClientId(1),
        request: 7000,
        time_ms: 9,
        op: Op::Unlink { parent: ROOT, name: "disk".into(), directory: false },
    };
    b.state.apply(100, &next);
    again.apply(100, &next);
    assert_eq!(again.digest(), b.state.digest());

    // Blocks missing, repeated, or in another order.
    let blocks: Vec<Vec<u8>> = b.state.snapshot().collect();
    let read = |order: &[usize]| {
        let mut reader = StateReader::default();
        order.iter().try_for_each(|at| reader.take(&blocks[*at]))?;
        reader.finish().map(|state| state.digest())
    };
    let all: Vec<usize> = (0..blocks.len()).collect();
    assert_eq!(read(&all), Ok(b.state.digest()));
    assert!(read(&all[1..]).is_err() && read(&all[..all.len() - 1]).is_err() && read(&[]).is_err());
    assert!(read(&[&all[..], &all[..1]].concat()).is_err() && read(&[&all[..1], &all[..]].concat()).is_err());
}

#[test]
fn a_snapshot_is_of_the_moment_it_was_begun() {
    let mut b = Bench::new();
    let (_, chunk) = b.chunk();
    let dir = match b.create(ROOT, "d", FileKind::Directory) {
        Reply::Wire(MdsReply::Created { attr, .. }) => attr.file,
        other => panic!("{other:?}"),
    };
    (0..100)
        .for_each(|i| drop(b.create(dir, &format!("a name longer than fits in place {i}"), FileKind::File)));
    let (digest, writer) = (b.state.digest(), b.state.snapshot());
    // Everything changes while it is written.
    b.set(chunk, 1, SetAction::Drop { cs: vec![CsId(1)], force: true });
    for i in 0..100 {
        let name = format!("a name longer than fits in place {i}");
        b.ask(ClientId(1), Op::Unlink { parent: dir, name, directory: false });
    }
    b.ask(ClientId(2), Op::CloseSession);
    assert_ne!(b.state.digest(), digest);
    let mut reader = StateReader::default();
    writer.for_each(|block| reader.take(&block).unwrap());
    assert_eq!(reader.finish().unwrap().digest(), digest);
}

#[test]
fn a_lease_says_who_could_write_before_it() {
    let mut b = Bench::new();
    let (file, first) = b.file("shared");
    let mut open = |client, mode, release| {
        let Reply::Wire(MdsReply::Opened { lease, written_by, .. }) = b.open(ClientId(client), file, mode)
        else {
            panic!("refused")
        };
        if release {
            b.release(ClientId(client), file, lease, None);
        }
        (lease, written_by)
    };
    assert_eq!(open(1, LeaseMode::Write, true), (first, first), "held already: the same lease");
    assert_eq!(open(2, LeaseMode::Read, true).1, first);
    assert_eq!(open(1, LeaseMode::Read, false).1, first, "readers change nothing");
    let (second, before) = open(1, LeaseMode::Write, true);
    assert!(before == first && second > first, "the reader became a writer");
    assert_eq!(open(2, LeaseMode::Read, true).1, second);
    let (third, before) = open(2, LeaseMode::Write, true);
    assert_eq!(before, second);
    assert_eq!(open(1, LeaseMode::Read, true).1, third);
}

fn admitted(reply: Reply) -> wire::auth::Certificate {
    match reply {
        Reply::Wire(MdsReply::Admitted(admission)) => *admission,
        other => panic!("{other:?}"),
    }
}

fn refused(reply: &Reply, status: Status) -> bool {
    matches!(reply, Reply::Wire(MdsReply::Failed { status: found, .. }) if *found == status)
}

#[test]
fn the_authority_changes_in_steps_and_members_alone_get_certificates() {
    use wire::NodeId;
    use wire::auth::{Authority, Credentials, Foundation, PasswordDigest, PasswordSalt, public_key};
    use wire::mds_api::{KeyStep, NewNode};
    let salt = PasswordSalt { salt: [3; 16], memory_kib: 8 << 10, passes: 1, lanes: 1 };
    let (old, new) = (Authority::new([9; 32]), Authority::new([10; 32]));
    let mut b = Bench::new();
    let step = |b: &mut Bench, step| b.ask(ClientId(0), Op::ChangeKey(step));
    let begin = |authority: &Authority| KeyStep::Begin(Box::new(authority.clone()));
    assert!(refused(&step(&mut b, begin(&new)), Status::NotSupported), "a cluster without a password");
    b.apply(Command::internal(
        7,
        Internal::Found(Box::new(Foundation {
            cluster: "pcs1".into(),
            authority: old.clone(),
            password: PasswordDigest::new("secret", salt).unwrap(),
            founder: old.certify("pcs1", NodeId(1), "first", public_key(&[1; 32])),
        })),
    ));
    let second = NewNode { name: "second".into(), public_key: public_key(&[2; 32]) };
    let second = admitted(b.ask(ClientId(0), Op::AddNode(Box::new(second))));
    let mut node = Credentials::node("pcs1", second, [2; 32]);

    let finish = KeyStep::Finish { force: false };
    for early in [KeyStep::Cancel, finish.clone(), begin(&old)] {
        assert!(refused(&step(&mut b, early.clone()), Status::InvalidArgument), "{early:?}");
    }
    assert_eq!(
        (b.state.cluster().nodes().key_generation(), b.state.cluster().nodes().is_renewed(NodeId(2))),
        (1, true)
    );
    let by = |b: &Bench, node: u32| {
        let given = b.state.cluster().certificate_of(NodeId(node), &public_key(&[node as u8; 32]))?;
        Some(given.vouchers.iter().map(|v| v.authority).collect::<Vec<_>>())
    };
    let (old_key, new_key) = (old.public_key(), new.public_key());
    for (todo, generation, expected) in [
        (begin(&new), 2, vec![old_key, new_key]),
        (KeyStep::Cancel, 3, vec![old_key]),
        (begin(&new), 4, vec![old_key, new_key]),
        (finish, 5, vec![new_key]),
    ] {
        assert_eq!(step(&mut b, todo.clone()), Reply::Wire(MdsReply::Done), "{todo:?}");
        assert_eq!(
            (b.state.cluster().nodes().key_generation(), b.state.cluster().nodes().is_renewed(NodeId(2))),
            (generation, false)
        );
        let is_between = expected.len() == 2;
        assert_eq!(by(&b, 2), Some(expected));
        if is_between {
            assert!(refused(&step(&mut b, begin(&Authority::new([11; 32]))), Status::Busy));
        }
        assert_eq!(
            node.renew(&b.state.cluster().certificate_of(NodeId(2), &public_key(&[2; 32])).unwrap()),
            Ok(true)
        );
        let renewed = |generation| Internal::Renewed { generation, nodes: vec![NodeId(2)] };
        b.apply(Command::internal(7, renewed(generation - 1)));
        assert!(!b.state.cluster().nodes().is_renewed(NodeId(2)), "of the generation before");
        b.apply(Command::internal(7, renewed(generation)));
        assert!(b.state.cluster().nodes().is_renewed(NodeId(2)));
    }
    // Nodes and keys that don't belong together get nothing. The old authority's holder could certify such a pair.
    assert_eq!(by(&b, 3), None);
    assert_eq!(b.state.cluster().certificate_of(NodeId(2), &public_key(&[7; 32])), None);
    b.ask(ClientId(0), Op::TakeOut { node: NodeId(2) });
    assert_eq!(by(&b, 2), None);
    let again = restored(&b.state);
    assert_eq!((again.digest(), again.cluster().nodes().key_generation()), (b.state.digest(), 5));
}

#[test]
fn nodes_come_in_once_go_and_get_another_number() {
    use wire::NodeId;
    use wire::auth::{Authority, Credentials, Foundation, PasswordDigest, PasswordSalt, public_key};
    use wire::mds_api::NewNode;
    let salt = PasswordSalt { salt: [3; 16], memory_kib: 8 << 10, passes: 1, lanes: 1 };
    let digest = |password: &str| PasswordDigest::new(password, salt).unwrap();
    let new = |name: &str, secret: u8| {
        Op::AddNode(Box::new(NewNode { name: name.into(), public_key: public_key(&[secret; 32]) }))
    };
    let nobody = ClientId(0);
    let mut b = Bench::new();
    assert!(refused(&b.ask(nobody, new("a", 1)), Status::NotSupported), "a cluster without a password");
    let authority = Authority::new([9; 32]);
    let found = |b: &mut Bench, password: &str| {
        let founder = authority.certify("pcs1", NodeId(1), "first", public_key(&[1; 32]));
        let (cluster, password) = ("pcs1".to_string(), digest(password));
        let foundation = Foundation { cluster, authority: authority.clone(), password, founder };
        b.apply(Command::internal(7, Internal::Found(Box::new(foundation))));
    };
    found(&mut b, "secret");
    found(&mut b, "another");
    assert_eq!(b.state.cluster().nodes().password(), Some(&digest("secret")), "a cluster is founded once");

    let second = admitted(b.ask(nobody, new("second", 2)));
    assert_eq!(second.node, NodeId(2));
    assert_eq!(admitted(b.ask(nobody, new("second", 2))), second, "asked again: the same");
    // With its certificate it can prove itself to others.
    let credentials = Credentials::node("pcs1", second, [2; 32]);
    let proof = credentials.prove("x", &[]);
    assert_eq!(credentials.believe("x", &[], proof.as_ref()).unwrap().map(|m| m.node), Some(NodeId(2)));
    for bad in ["", " ", "a\nsecret=", &"x".repeat(256)] {
        assert!(refused(&b.ask(nobody, new(bad, 4)), Status::InvalidArgument), "{bad:?}");
    }

    assert!(refused(&b.ask(nobody, Op::TakeOut { node: NodeId(9) }), Status::NotFound));
    for _ in 0..2 {
        assert_eq!(b.ask(nobody, Op::TakeOut { node: NodeId(2) }), Reply::Wire(MdsReply::Done));
    }
    assert_eq!(b.state.cluster().nodes().taken_out(), [NodeId(2)].into());
    assert_eq!(admitted(b.ask(nobody, new("second", 2))).node, NodeId(3), "not the old number");
    b.ask(nobody, Op::SetPassword(Box::new(digest("new"))));
    let again = restored(&b.state);
    assert_eq!(
        (again.digest(), again.cluster().nodes().password()),
        (b.state.digest(), Some(&digest("new")))
    );
    let names: Vec<_> =
        again.cluster().nodes().iter().map(|(node, record)| (node.0, record.name.clone())).collect();
    assert_eq!(names, [(1, "first".to_string()), (2, "second".into()), (3, "second".into())]);
    let told: Vec<String> = again.cluster().events().after(0, 100).0.into_iter().map(|e| e.message).collect();
    let expected = [
        "Node 2 (second) joined the cluster",
        "Node 2 (second) was taken out of the cluster",
        "Node 3 (second) joined the cluster",
        "The cluster's password was changed",
    ];
    assert_eq!(told, expected);
}

#[test]
fn only_who_has_a_file_open_for_writing_cuts_it() {
    let mut b = Bench::new();
    let (file, lease) = b.file("f");
    let change = AttrChange { size_bytes: Some(0), ..AttrChange::default() };
    let cut = |b: &mut Bench, client| {
        let op = Op::SetAttr { file, change: change.clone() };
        let reply = b.ask(ClientId(client), op);
        if matches!(reply, Reply::Wire(MdsReply::Attr(_))) { Status::Ok } else { status(&reply) }
    };
    let outcomes = [1, 2, 0].map(|client| cut(&mut b, client));
    assert_eq!(outcomes, [Status::Ok, Status::LeaseLost, Status::LeaseLost]);
    b.ask(ClientId(0), Op::Revoke { file });
    assert_eq!(cut(&mut b, 1), Status::LeaseLost);
    b.release(ClientId(1), file, lease, None);
    b.open(ClientId(2), file, LeaseMode::Read);
    assert_eq!(cut(&mut b, 2), Status::LeaseLost, "it only reads");
}

#[test]
fn attributes_of_a_file_are_limited_and_so_are_blocks_of_snapshots() {
    let mut b = Bench::new();
    let done = Reply::Wire(MdsReply::Done);
    for file in 0..12 {
        let (file, _) = b.file(&format!("f{file}"));
        let mut set = |n: u32, kib: usize| {
            let (name, value) = (format!("user.{n}"), vec![7; kib << 10]);
            let (create_only, replace_only) = (false, false);
            b.ask(ClientId(1), Op::SetXattr { file, name, value, create_only, replace_only })
        };
        assert!((0..17).all(|n| set(n, 60) == done));
        assert_eq!(status(&set(17, 60)), Status::NoSpace);
        assert_eq!(set(16, 60), done, "another value");
    }
    assert!(b.state.snapshot().all(|block| block.len() < 10 << 20));
    assert_eq!(restored(&b.state).namespace().file_count(), b.state.namespace().file_count());
}

#[test]
fn a_listing_tells_which_files_have_no_attributes() {
    let mut b = Bench::new();
    let (file, _) = b.file("a");
    b.file("b");
    let (name, value, create_only, replace_only) = ("user.a".into(), vec![7], false, false);
    b.ask(ClientId(1), Op::SetXattr { file, name, value, create_only, replace_only });
    let change = AttrChange { mode: Some(0o644 | NO_XATTRS), ..AttrChange::default() };
    b.ask(ClientId(1), Op::SetAttr { file, change });
    let (entries, _) = queries::read_dir(&b.state, ROOT, "", 2).unwrap();
    assert_eq!(entries.iter().map(|e| e.attr.mode & NO_XATTRS != 0).collect::<Vec<_>>(), [false, true]);
}

#[test]
fn of_a_very_long_path_messages_have_the_end() {
    let mut b = Bench::new();
    let mut at = ROOT;
    for _ in 0..20 {
        let Reply::Wire(MdsReply::Created { attr, .. }) = b.create(at, &"n".repeat(250), FileKind::Directory)
        else {
            panic!()
        };
        at = attr.file;
    }
    let path = b.state.path_of(at);
    assert!(path.starts_with("/…/n") && (4096..4500).contains(&path.len()), "{path}");
}

#[test]
fn messages_have_no_control_characters_of_names() {
    let mut b = Bench::new();
    let (file, _) = b.file("a\n\u{1b}[2Jé\u{9b}");
    assert_eq!(b.state.path_of(file), "/a??[2Jé?");
}

#[test]
fn writes_go_on_when_the_minimum_is_lowered() {
    let mut b = Bench::new();
    let (file, chunk) = b.chunk();
    b.set(chunk, 1, SetAction::Drop { cs: vec![CsId(1), CsId(2)], force: true });
    let mut set = |value: &str| {
        let (name, value, recursive) = ("replicas".into(), value.into(), false);
        let op = Op::SetPolicy { file, name, value, recursive };
        let effects = b.apply(Command::Client { client: ClientId(0), request: 0, time_ms: 1, op }).effects;
        let told = effects.into_iter().find_map(|effect| match effect {
            Effect::SetChanged { view } => Some((view.policy.minimum, view.epoch)),
            _ => None,
        });
        (told.expect("who leads it hears of it"), b.state.chunks().history().below_minimum_since(chunk))
    };
    assert_eq!(set("3:3"), ((3, Epoch(2)), Some(Epoch(2))));
    assert_eq!(set("3:1"), ((1, Epoch(3)), None));
    assert_eq!(set("3:2"), ((2, Epoch(3)), None), "they wait again");
}

#[test]
fn a_raised_minimum_holds_for_a_chunk_that_has_had_as_many_replicas() {
    let mut b = Bench::new();
    let (file, lease) = b.file("f");
    let placements = vec![Placement { index: 0, replicas: vec![CsId(1)] }];
    b.ask(ClientId(1), Op::Allocate { file, lease, first: 0, count: 1, placements });
    let (name, value) = ("replicas".into(), "3:2".into());
    b.ask(ClientId(0), Op::SetPolicy { file, name, value, recursive: false });
    let minimum = |b: &Bench, file| b.chunk_of(file).policy.minimum;
    assert_eq!(minimum(&b, file), 1, "writes go on");
    let chunk = b.chunk_of(file).chunk;
    b.set(chunk, 1, SetAction::AddLearner { cs: CsId(2) });
    assert_eq!(minimum(&b, file), 1, "while it is copied too");
    b.set(chunk, 2, SetAction::Joined { cs: CsId(2) });
    assert_eq!(minimum(&b, file), 2);
    b.set(chunk, 3, SetAction::Damaged { cs: CsId(2), force: true });
    assert_eq!(minimum(&b, file), 2, "one was lost: writes wait");

    b.release(ClientId(1), file, lease, Some(9));
    let Reply::Wire(MdsReply::Attr(clone)) = b.clone_file(file, "clone") else { panic!() };
    b.open_to_write(clone.file);
    let fork = b.only_fork();
    b.forked(1, fork, Some(7));
    assert_eq!((b.chunk_of(clone.file).chunk, minimum(&b, clone.file)), (fork, 2), "as for the original");
}

#[test]
fn a_raised_minimum_counts_replicas_that_a_chunk_has_lost() {
    let mut b = Bench::new();
    let (file, chunk) = b.chunk();
    let drop = |cs: u32| SetAction::Drop { cs: vec![CsId(cs)], force: true };
    let minimum = |b: &mut Bench, file, value: &str| {
        let (name, value) = ("replicas".into(), value.into());
        b.ask(ClientId(0), Op::SetPolicy { file, name, value, recursive: false });
        b.chunk_of(file).policy.minimum
    };
    b.set(chunk, 1, drop(1));
    assert_eq!(minimum(&mut b, file, "3:3"), 3, "it has had three");
    b.set(chunk, 2, drop(2));
    assert_eq!(["3:1", "3:2"].map(|value| minimum(&mut b, file, value)), [1, 2], "writes wait again");
    assert_eq!(restored(&b.state).digest(), b.state.digest());
    assert_eq!(["1:1", "3:2"].map(|value| minimum(&mut b, file, value)), [1, 1], "it had all");

    // One that has never had three waits only until its second is back.
    let (file, lease) = b.file("two");
    let placements = vec![Placement { index: 0, replicas: vec![CsId(1), CsId(2)] }];
    b.ask(ClientId(1), Op::Allocate { file, lease, first: 0, count: 1, placements });
    assert_eq!(minimum(&mut b, file, "3:3"), 2);
    let chunk = b.chunk_of(file).chunk;
    b.set(chunk, 1, drop(2));
    b.set(chunk, 2, SetAction::AddLearner { cs: CsId(2) });
    b.set(chunk, 3, SetAction::Joined { cs: CsId(2) });
    assert_eq!(
        (b.chunk_of(file).policy.minimum, b.state.chunks().history().below_minimum_since(chunk)),
        (2, None)
    );
}

#[test]
fn an_attribute_of_all_below_a_directory_is_changed_in_short_commands() {
    let mut b = Bench::new();
    let make = |b: &mut Bench, parent, name: &str, kind| match b.create(parent, name, kind) {
        Reply::Wire(MdsReply::Created { attr, .. }) => attr.file,
        other => panic!("{other:?}"),
    };
    let top = make(&mut b, ROOT, "top", FileKind::Directory);
    let below = make(&mut b, top, "below", FileKind::Directory);
    for n in 0..1500 {
        make(&mut b, below, &format!("f{n}"), FileKind::File);
    }
    let (mut directories, mut after, mut counts) = (vec![top], String::new(), Vec::new());
    while !directories.is_empty() {
        let (name, value) = ("replicas".into(), "2:1".into());
        let op = Op::SetPolicyBelow { name, value, directories, after };
        let Reply::Wire(MdsReply::SetBelow { changed, directories: left, after: last }) =
            b.ask(ClientId(0), op)
        else {
            panic!()
        };
        (directories, after) = (left, last);
        counts.push(changed);
        make(&mut b, below, &format!("a{}", counts.len()), FileKind::File);
    }
    assert_eq!(counts, [1024, 477], "what was made meanwhile had it");
    let (entries, _) = queries::read_dir(&b.state, below, "", 10_000).unwrap();
    assert_eq!(entries.iter().filter(|entry| entry.attr.replicas.normal == 2).count(), 1502);
    assert_eq!(b.state.attr(top).unwrap().replicas.normal, 1, "of the directory itself it is set before");
}

#[test]
fn a_longer_lease_timeout_is_remembered_while_clients_may_go_by_it() {
    let mut b = Bench::new();
    let mut set = |seconds: u32| {
        let (key, value) = (config::LEASE_TIMEOUT_MS.into(), format!("{seconds}000"));
        b.ask(ClientId(0), Op::SetConfig { key, value });
        restored(&b.state).cluster().believed_timeout().as_secs()
    };
    assert_eq!([60, 20, 10].map(&mut set), [60; 3]);
    b.apply(Command::internal(1, Internal::BelievedTimeout { timeout_ms: 10_000 }));
    assert_eq!(b.state.cluster().believed_timeout().as_secs(), 10);
}

#[test]
fn a_chunk_server_that_is_asked_for_again_is_the_same() {
    let mut b = Bench::new();
    let mut make = |nonce| match b.ask(ClientId(0), Op::NewCs { nonce: [nonce; 16], host: "h".into() }) {
        Reply::Wire(MdsReply::NewCs { cs }) => cs.0,
        other => panic!("{other:?}"),
    };
    assert_eq!([make(7), make(7), make(8), make(7)], [4, 4, 5, 4]);
}

#[test]
fn an_exchange_of_names_changes_both_files() {
    let mut b = Bench::new();
    let files = [b.file("a").0, b.file("b").0];
    let before = files.map(|file| b.state.attr(file).unwrap().ctime_ns);
    b.ask(ClientId(1), exchange("a", "b"));
    let now = ["b", "a"].map(|name| b.state.lookup(ROOT, name).unwrap());
    assert_eq!([now[0].file, now[1].file], files);
    assert!(now[0].ctime_ns > before[0] && now[1].ctime_ns > before[1]);
}

#[test]
fn a_delegated_file_may_lack_its_first_chunk() {
    let mut b = Bench::new();
    b.apply(Command::internal(1, Internal::DropCs { cs: CsId(1), force: true }));
    let replicas = vec![vec![CsId(1)], vec![CsId(2)]];
    let reply = b.ask(ClientId(1), Op::Delegate { directory: ROOT, replicas });
    assert!(matches!(reply, Reply::Wire(MdsReply::Delegated(_))), "{reply:?}");
    assert_eq!(b.state.chunks().count(), 1);
}

#[test]
fn golden_command() {
    let bytes = Command::internal(1, Internal::Noop).encode();
    assert_eq!(bytes[0], 1);
    // Every entry is as long as the longest variant: with a longer one older entries would be unreadable.
    assert_eq!(bytes.len(), 1 + 80);
    assert!(Command::decode(&[99, 1, 2]).unwrap_err().to_string().contains("version 99"));
    assert!(Command::decode(&[]).is_err());
}

/// Commands as release 0.1 writes them to its log, and blocks of its snapshots: later releases must read them. Like
/// `wire/tests/golden.rs`.
#[test]
fn commands_and_snapshots_are_those_of_the_release() {
    let client = |op| Command::Client { client: ClientId(1), request: 2, time_ms: 3, op };
    let internal = |op| Command::internal(3, op);
    let text = |text: &str| text.to_string();
    let addr = "10.1.2.3:2510".parse().unwrap();
    let change = SetChange {
        chunk: ChunkId(4),
        epoch: Epoch(5),
        action: SetAction::Drop { cs: vec![CsId(6)], force: true },
    };
    let samples = [
        ("first", client(Op::OpenSession { host: text("h"), mount_point: text("/m"), nonce: 4 })),
        ("set-attr", client(Op::SetAttr { file: ROOT, change: AttrChange::default() })),
        ("unlink", client(Op::Unlink { parent: ROOT, name: text("n"), directory: true })),
        (
            "allocate",
            client(Op::Allocate {
                file: FileId(2),
                lease: LeaseId(3),
                first: 4,
                count: 1,
                placements: vec![Placement { index: 4, replicas: vec![CsId(5), CsId(6)] }],
            }),
        ),
        ("add-mds", client(Op::AddMds { addr, raft_addr: addr })),
        ("take-out", client(Op::TakeOut { node: wire::NodeId(7) })),
        (
            "last",
            client(Op::LoadLicense { license: Box::new(license().sign(&[7; 32]).unwrap()), renew: true }),
        ),
        ("internal first", internal(Internal::Noop)),
        ("internal sets", Command::change_sets(3, vec![change])),
        ("internal deleted", internal(Internal::Deleted { cs: CsId(1), chunks: vec![ChunkId(2)] })),
        ("internal revoked", internal(Internal::EndRevoked { leases: vec![LeaseId(1)] })),
        ("internal mds", internal(Internal::SetMds { id: MdsId(1), addr, raft_addr: addr })),
        ("internal journals", internal(Internal::JournalsAt { journals: vec![(CsId(1), ShardIndex(0), 2)] })),
    ];
    let line = |(name, command): &(&str, Command)| {
        assert_eq!(Command::decode(&command.encode()).as_ref(), Ok(command), "{name}");
        format!("{name}: {}\n", hex(&command.encode()))
    };
    let mut now: String = samples.iter().map(line).collect();
    let state = state_with_all();
    now.extend(state.snapshot().enumerate().map(|(n, block)| format!("snapshot {n}: {}\n", hex(&block))));
    let all = golden::lines_of_level(FeatureLevel::L1);
    // The other lines are those of `golden`.
    let is_ours = |line: &String| !line.starts_with("entry ") && !line.starts_with("record ");
    let golden = all.into_iter().filter(is_ours).collect::<Vec<_>>().join("\n");
    for (now, golden) in now.lines().zip(golden.lines()) {
        assert_eq!(now, golden, "what the release before this one wrote could not be read");
    }
    assert_eq!(now.lines().count(), golden.lines().count());
}

/// Something of each kind.
fn state_with_all() -> State {
    let mut b = Bench::at_level(FeatureLevel::L1);
    let (file, chunk) = b.chunk();
    b.create(ROOT, "d", FileKind::Directory);
    b.create(ROOT, "l", FileKind::Symlink);
    let (name, value) = ("user.a".to_string(), vec![1, 2]);
    let (create_only, replace_only) = (false, false);
    b.ask(ClientId(1), Op::SetXattr { file, name, value, create_only, replace_only });
    let (key, value) = ("net.encrypt".into(), "off".into());
    b.ask(ClientId(0), Op::SetConfig { key, value });
    b.ask(ClientId(0), Op::Revoke { file });
    b.set(chunk, 1, SetAction::Drop { cs: vec![CsId(1), CsId(2)], force: true });
    b.set(chunk, 2, SetAction::Remove { cs: CsId(1), force: true });
    b.apply(Command::internal(9, Internal::BlocksGone { cs: CsId(3), chunk, first_block: 4, blocks: 5 }));
    let license = Box::new(license().sign(&[7; 32]).unwrap());
    b.ask(ClientId(0), Op::LoadLicense { license, renew: false });
    let (original, lease) = b.file("original");
    let placements = vec![Placement { index: 0, replicas: vec![CsId(1)] }];
    b.ask(ClientId(1), Op::Allocate { file: original, lease, first: 0, count: 1, placements });
    b.release(ClientId(1), original, lease, Some(5));
    b.clone_file(original, "clone");
    b.open_to_write(original);
    b.apply(Command::internal(9, Internal::JournalsAt { journals: vec![(CsId(1), ShardIndex(2), 3)] }));
    let kinds = b.state.snapshot().count();
    assert_eq!(kinds, 16, "a block of each kind");
    b.state
}

fn license() -> License {
    License {
        key_number: "PS.1".into(),
        product: "pstorage".into(),
        owner: "Example Hosting".into(),
        cluster: String::new(),
        capacity_bytes: 0,
        grace_capacity_bytes: 0,
        issued_s: 10,
        expires_s: 0,
        grace_s: 0,
    }
}

#[test]
fn a_licence_is_renewed_by_a_newer_one_of_its_number() {
    let mut b = Bench::new();
    let mut load = |number: &str, issued_s, renew| {
        let license = License { key_number: number.into(), issued_s, ..license() };
        let license = Box::new(license.sign(&[7; 32]).unwrap());
        match b.ask(ClientId(0), Op::LoadLicense { license, renew }) {
            Reply::Wire(MdsReply::Done) => Ok(b.state.cluster().license().unwrap().license.issued_s),
            Reply::Wire(MdsReply::Failed { status, .. }) => Err(status),
            other => panic!("{other:?}"),
        }
    };
    assert_eq!(load("A", 10, true), Err(Status::NotFound));
    assert_eq!(load("A", 10, false), Ok(10));
    assert_eq!(load("A", 10, true), Err(Status::InvalidArgument));
    assert_eq!(load("B", 11, true), Err(Status::InvalidArgument));
    assert_eq!(load("A", 11, true), Ok(11));
    assert_eq!(load("A", 5, false), Ok(5), "whoever says so may go back");
    let again = restored(&b.state);
    assert_eq!((again.cluster().license(), again.digest()), (b.state.cluster().license(), b.state.digest()));
}

/// A file with one chunk that nobody has open, and a clone of it.
fn cloned() -> (Bench, FileId, FileId, ChunkId) {
    let mut b = Bench::new();
    let (file, chunk) = b.chunk();
    assert_eq!(status(&b.clone_file(file, "early")), Status::FileBusy);
    let lease = b.state.namespace().leases_of_file(file)[0].id;
    b.release(ClientId(1), file, lease, Some(9));
    let Reply::Wire(MdsReply::Attr(clone)) = b.clone_file(file, "clone") else { panic!() };
    assert_eq!((clone.size_bytes, clone.replicas.normal), (9, 3));
    assert_eq!(status(&b.clone_file(file, "clone")), Status::Exists);
    assert_eq!(status(&b.clone_file(ROOT, "root")), Status::InvalidArgument);
    (b, file, clone.file, chunk)
}

#[test]
fn a_clone_shares_chunks_until_one_is_written_to() {
    let (mut b, file, clone, chunk) = cloned();
    assert_eq!((b.chunk_of(clone).chunk, b.chunk_of(file).is_shared), (chunk, true));
    let (lease, now) = b.open_to_write(clone);
    assert_eq!((now.chunk, now.is_shared), (chunk, true), "until the fork is there");
    let to = b.only_fork();
    b.ask(ClientId(1), Op::Allocate { file: clone, lease, first: 0, count: 1, placements: Vec::new() });
    assert_eq!(b.only_fork(), to, "it is begun once");
    assert_eq!(b.state.chunks().forks().progress(to), Some((chunk, vec![CsId(1), CsId(2), CsId(3)])));
    b.forked(1, to, Some(7));
    b.forked(3, to, Some(7));
    assert_eq!(b.state.chunks().forks().progress(to), Some((chunk, vec![CsId(2)])));
    assert!(
        b.state
            .chunks()
            .strays(CsId(1), &[wire::cs_api::ChunkReport { chunk: to, epoch: Epoch(1) }])
            .is_empty()
    );
    b.forked(2, to, Some(7));
    let own = b.chunk_of(clone);
    assert_eq!((own.chunk, own.epoch, own.is_shared), (to, Epoch(2), false));
    assert_eq!(own.in_sync().collect::<Vec<_>>(), [CsId(1), CsId(2), CsId(3)]);
    let original = b.chunk_of(file);
    assert_eq!((original.chunk, original.is_shared), (chunk, false));
    assert_eq!(original.epoch, Epoch(2), "who has the map from before must not see what is written now");
    assert_eq!((b.state.chunks().forks().ids().count(), b.state.chunks().replica_count(CsId(1))), (0, 2));
    assert_eq!(restored(&b.state).digest(), b.state.digest());
}

#[test]
fn a_repeated_request_gets_the_chunk_that_the_file_has_by_now() {
    let (mut b, file, clone, _) = cloned();
    let (lease, _) = b.open_to_write(clone);
    let op = Op::Allocate { file: clone, lease, first: 0, count: 1, placements: Vec::new() };
    let again = Command::Client { client: ClientId(1), request: b.request, time_ms: 5, op };
    let to = b.only_fork();
    (1..=3).for_each(|cs| b.forked(cs, to, Some(7)));
    b.clone_file(file, "third");
    assert_eq!(b.apply(again).reply, Reply::Maps(vec![b.chunk_of(clone)]));
}

#[test]
fn a_file_that_is_written_to_is_cloned_once_its_writer_has_settled() {
    let mut b = Bench::new();
    let (file, lease) = b.file("f");
    let clone = |b: &mut Bench, name: &str| {
        let op = Op::Clone { file, parent: ROOT, name: name.into() };
        b.request += 1;
        b.apply(Command::Client { client: ClientId(0), request: b.request, time_ms: 5, op })
    };
    let told = |note| [Effect::TellClient { client: ClientId(1), note }];
    let settle =
        |lease| Op::Settle { lease: ReleasedLease { file, lease, size_bytes: Some(7), mtime_ns: Some(70) } };

    let refused = clone(&mut b, "early");
    assert_eq!(status(&refused.reply), Status::FileBusy);
    assert_eq!(refused.effects, told(ClientNote::Settle { file }));
    let Reply::Wire(MdsReply::Failed { detail, .. }) = &refused.reply else { panic!() };
    assert!(
        ["the original is open for writing on h", "check that host"].iter().all(|part| detail.contains(part))
    );
    assert_eq!(status(&b.ask(ClientId(2), settle(lease))), Status::LeaseLost, "of another client");
    assert_eq!(b.ask(ClientId(1), settle(lease)), Reply::Wire(MdsReply::Done));
    for mode in [LeaseMode::Read, LeaseMode::Write] {
        assert_eq!(status(&b.open(ClientId(2), file, mode)), Status::FileBusy, "it stays its writer's");
    }
    assert_eq!(restored(&b.state).digest(), b.state.digest());
    let made = clone(&mut b, "one");
    let Reply::Wire(MdsReply::Attr(attr)) = made.reply else { panic!("{:?}", made.reply) };
    assert_eq!((attr.size_bytes, made.effects.as_slice()), (7, told(ClientNote::GoOn { file }).as_slice()));

    // Under its new lease the client has to settle again; the old lease is worth nothing.
    let next = opened(b.open(ClientId(1), file, LeaseMode::Write));
    assert!(next > lease && b.state.namespace().leases_of_file(file).len() == 1);
    assert_eq!(status(&clone(&mut b, "two").reply), Status::FileBusy);
    assert_eq!(status(&b.ask(ClientId(1), settle(lease))), Status::LeaseLost);
    assert_eq!(status(&clone(&mut b, "two").reply), Status::FileBusy);
}

#[test]
fn a_shared_chunk_lives_as_long_as_any_of_its_files() {
    let (mut b, file, clone, chunk) = cloned();
    b.ask(
        ClientId(0),
        Op::SetPolicy { file: clone, name: "replicas".into(), value: "4:3".into(), recursive: false },
    );
    let policy = b.chunk_of(file).policy;
    assert_eq!((policy.normal, policy.minimum), (4, 3), "that of the most careful");
    let Reply::Wire(MdsReply::Attr(second)) = b.clone_file(clone, "second") else { panic!() };
    assert_eq!(b.state.chunks().files_of(chunk), [file, clone, second.file]);
    for (name, left, epoch) in [("disk", vec![clone, second.file], 1), ("second", vec![clone], 2)] {
        b.ask(ClientId(1), Op::Unlink { parent: ROOT, name: name.into(), directory: false });
        assert_eq!((b.state.chunks().files_of(chunk), b.chunk_of(clone).epoch), (left, Epoch(epoch)));
        assert_eq!(b.state.chunks().deletions().on_server(CsId(1)).count(), 0);
    }
    assert!(!b.chunk_of(clone).is_shared);
    b.open_to_write(clone);
    let change = AttrChange { size_bytes: Some(0), ..AttrChange::default() };
    b.ask(ClientId(1), Op::SetAttr { file: clone, change });
    assert!(b.state.chunk(chunk).is_none());
    assert_eq!(b.state.chunks().deletions().on_server(CsId(1)).collect::<Vec<_>>(), [chunk]);
}

#[test]
fn what_is_gone_from_a_shared_chunk_is_told_for_all_its_files() {
    let (mut b, _, _, chunk) = cloned();
    let op = Internal::BlocksGone { cs: CsId(1), chunk, first_block: 5, blocks: 2 };
    b.apply(Command::internal(1, op));
    let (events, _) = b.state.cluster().events().after(0, 100);
    assert!(events.iter().any(|e| e.message.contains("names all 2 files")), "{events:?}");
}

#[test]
fn writes_go_on_without_a_clone_that_needs_more_replicas() {
    let (mut b, file, clone, chunk) = cloned();
    let (name, value) = ("replicas".into(), "3:3".into());
    b.ask(ClientId(0), Op::SetPolicy { file: clone, name, value, recursive: false });
    b.set(chunk, 1, SetAction::Drop { cs: vec![CsId(1)], force: true });
    assert!(b.state.chunks().history().missed_nothing(chunk, CsId(1)));
    b.ask(ClientId(1), Op::Unlink { parent: ROOT, name: "clone".into(), directory: false });
    assert_eq!(b.chunk_of(file).epoch, Epoch(4), "who leads it hears of it");
    assert!(!b.state.chunks().history().missed_nothing(chunk, CsId(1)));
}

#[test]
fn who_has_a_chunk_alone_again_writes_to_it_and_gets_no_fork() {
    let (mut b, _, clone, chunk) = cloned();
    b.open_to_write(clone);
    let to = b.only_fork();
    b.forked(1, to, Some(7));
    b.ask(ClientId(1), Op::Unlink { parent: ROOT, name: "disk".into(), directory: false });
    assert_eq!(b.state.chunks().forks().ids().count(), 0, "what is written now would be missing in it");
    let own = b.chunk_of(clone);
    assert_eq!((own.chunk, own.file, own.is_shared), (chunk, clone, false));
    b.forked(2, to, Some(7));
    assert!(b.state.chunks().deletions().on_server(CsId(2)).any(|deleted| deleted == to));
}

#[test]
fn a_fork_waits_for_no_server_that_left_and_begins_anew_when_replicas_differ() {
    let (mut b, file, clone, chunk) = cloned();
    b.open_to_write(clone);
    let first = b.only_fork();
    b.forked(1, first, Some(7));
    b.forked(2, first, Some(7));
    b.forked(3, first, Some(8));
    assert_eq!((b.state.chunks().forks().ids().count(), b.chunk_of(clone).chunk), (0, chunk));
    assert_eq!(b.state.chunks().deletions().on_server(CsId(2)).collect::<Vec<_>>(), [first]);
    // Late or repeated reports change nothing.
    b.forked(2, first, Some(7));
    b.open_to_write(clone);
    let second = b.only_fork();
    b.forked(2, second, Some(8));
    b.forked(3, second, Some(8));
    b.set(chunk, 1, SetAction::Drop { cs: vec![CsId(1)], force: true });
    let own = b.chunk_of(clone);
    assert_eq!((own.chunk, own.epoch), (second, Epoch(3)));
    assert_eq!(own.replicas, [(CsId(2), Role::InSync), (CsId(3), Role::InSync)]);
    assert_eq!(b.state.chunks().deletions().on_server(CsId(1)).collect::<Vec<_>>(), [first, second]);
    b.forked(1, second, Some(8));
    assert_eq!(b.chunk_of(clone).replicas.len(), 2);

    // A fork that can't be made, and one whose file is removed.
    let Reply::Wire(MdsReply::Attr(third)) = b.clone_file(file, "third") else { panic!() };
    b.open_to_write(third.file);
    let to = b.only_fork();
    b.forked(2, to, None);
    assert_eq!(b.state.chunks().forks().ids().count(), 0);
    let (lease, _) = b.open_to_write(third.file);
    let to = b.only_fork();
    b.ask(ClientId(1), Op::Unlink { parent: ROOT, name: "third".into(), directory: false });
    b.release(ClientId(1), third.file, lease, None);
    assert_eq!(b.state.chunks().forks().ids().count(), 0);
    assert!(b.state.chunks().deletions().on_server(CsId(3)).any(|chunk| chunk == to));
    assert!(b.state.chunk(chunk).is_some(), "the original has it");
}

#[test]
fn a_fork_does_not_count_on_a_server_that_has_left_the_set_and_come_back() {
    let (mut b, _, clone, chunk) = cloned();
    b.open_to_write(clone);
    let to = b.only_fork();
    b.set(chunk, 1, SetAction::Drop { cs: vec![CsId(1)], force: true });
    b.forked(1, to, Some(7));
    b.set(chunk, 2, SetAction::AddLearner { cs: CsId(1) });
    b.set(chunk, 3, SetAction::Joined { cs: CsId(1) });
    b.forked(2, to, Some(7));
    b.forked(3, to, Some(7));
    assert_eq!(b.chunk_of(clone).in_sync().collect::<Vec<_>>(), [CsId(2), CsId(3)]);
    assert!(b.state.chunks().deletions().on_server(CsId(1)).eq([to]));
}

#[test]
fn no_fork_is_made_without_a_replica_that_is_waited_for() {
    let (mut b, _, clone, chunk) = cloned();
    b.open_to_write(clone);
    let to = b.only_fork();
    b.set(chunk, 1, SetAction::Drop { cs: vec![CsId(1), CsId(2)], force: true });
    b.forked(3, to, Some(7));
    b.open_to_write(clone);
    assert_eq!((b.state.chunks().forks().ids().count(), b.chunk_of(clone).chunk), (0, chunk));
    b.set(chunk, 2, SetAction::AddLearner { cs: CsId(2) });
    b.open_to_write(clone);
    assert_eq!(b.state.chunks().forks().ids().count(), 0, "it is not in sync yet");
    let (name, value) = ("replicas".into(), "3:1".into());
    b.ask(ClientId(0), Op::SetPolicy { file: clone, name, value, recursive: false });
    b.open_to_write(clone);
    assert_eq!(b.state.chunks().forks().ids().count(), 1, "this file is to go on with one replica");
}

#[test]
fn a_client_makes_files_in_a_directory_in_its_hands() {
    let mut b = Bench::new();
    let Reply::Wire(MdsReply::Created { attr: above, .. }) = b.create(ROOT, "d", FileKind::Directory) else {
        panic!()
    };
    let (directory, mine) = (above.file, ClientId(1));
    let replicas = vec![vec![CsId(1)], vec![CsId(2)], vec![CsId(3)]];
    let delegate = Op::Delegate { directory, replicas };
    let Reply::Wire(MdsReply::Delegated(told)) = b.ask(mine, delegate.clone()) else { panic!() };
    assert_eq!((told.files, &told.directory), (3, &b.state.attr(directory).unwrap()));
    assert_eq!(queries::delegate_of(b.state.namespace(), directory), Some((mine, told.lease)));
    assert_eq!(queries::delegate_of(b.state.namespace(), told.first_file), None, "a file");
    assert_eq!(status(&b.ask(ClientId(2), delegate)), Status::FileBusy);

    let file = |n: u64| (FileId(told.first_file.0 + n), LeaseId(told.first_lease.0 + n));
    let add = |n, name: &str, size_bytes, closed| {
        let (file, lease) = file(n);
        NameChange::Add(Box::new(NewName {
            name: name.into(),
            mode: 0o600,
            uid: 7,
            gid: 8,
            atime_ns: 9,
            ctime_ns: 10,
            lease: ReleasedLease { file, lease, size_bytes, mtime_ns: Some(11) },
            closed,
        }))
    };
    let changes = vec![
        add(0, "whole", Some(5), true),
        add(1, "open", None, false),
        add(2, "whole", None, true),
        NameChange::Remove { name: "absent".into() },
    ];
    let times_ns = Some((20, told.directory.ctime_ns + 30));
    let enter = |changes| Op::Enter { directory, changes, times_ns };
    let Reply::Wire(MdsReply::Entered { directory: after, refused }) = b.ask(mine, enter(changes.clone()))
    else {
        panic!()
    };
    let refused: Vec<_> = refused.iter().map(|r| (r.name.as_str(), r.status)).collect();
    assert_eq!(refused, [("whole", Status::Exists)]);
    assert_eq!((after.ctime_was_ns, after.attr.size_bytes), (told.directory.ctime_ns, 2));
    assert_eq!(Some((after.attr.mtime_ns, after.attr.ctime_ns)), times_ns, "as programs have seen them");
    let whole = b.state.lookup(directory, "whole").unwrap();
    assert_eq!((whole.file, whole.size_bytes, whole.mode, whole.uid, whole.gid), (file(0).0, 5, 0o600, 7, 8));
    assert_eq!((whole.atime_ns, whole.mtime_ns, whole.ctime_ns, whole.links), (9, 11, 10, 1));
    opened(b.open(ClientId(2), whole.file, LeaseMode::Read)); // Its lease has ended.
    assert_eq!(b.state.namespace().leases_of_file(file(1).0)[0].id, file(1).1);
    let Reply::Wire(MdsReply::Entered { refused, .. }) = b.ask(mine, enter(changes[..1].to_vec())) else {
        panic!()
    };
    assert_eq!(refused[0].status, Status::LeaseLost, "it has a name");
    b.ask(mine, Op::Enter { directory, changes: Vec::new(), times_ns: Some((19, 1)) });
    assert_eq!(b.state.attr(directory).unwrap().mtime_ns, 20, "it has changed since then");

    // Files without a name are deleted with their leases, all others stay.
    let release = Op::Release { leases: vec![ReleasedLease::unchanged(directory, told.lease)] };
    let given_back = Command::Client { client: mine, request: 1000, time_ms: 5, op: release };
    assert!(b.apply(given_back).effects.contains(&Effect::GivenBack { file: directory }));
    assert_eq!(queries::delegate_of(b.state.namespace(), directory), None);
    b.ask(mine, Op::CloseSession);
    assert!(b.state.attr(file(1).0).is_ok() && b.state.attr(file(2).0).is_err());
    assert_eq!((b.state.chunks().count(), b.state.chunks().deletions().count()), (2, 1));
}

#[test]
fn only_a_new_file_gets_a_name_by_entering_and_only_from_who_has_the_directory() {
    let mut b = Bench::new();
    let delegate = Op::Delegate { directory: ROOT, replicas: vec![vec![CsId(1)]] };
    let Reply::Wire(MdsReply::Delegated(told)) = b.ask(ClientId(1), delegate) else { panic!() };
    let enter = |file, lease| {
        let lease = ReleasedLease::unchanged(file, lease);
        let (name, mode, uid, gid, atime_ns, ctime_ns, closed) = ("a".into(), 0o600, 0, 0, 1, 1, false);
        let new = NewName { name, mode, uid, gid, atime_ns, ctime_ns, lease, closed };
        Op::Enter { directory: ROOT, changes: vec![NameChange::Add(Box::new(new))], times_ns: None }
    };
    let Reply::Wire(MdsReply::Entered { refused, .. }) = b.ask(ClientId(1), enter(ROOT, told.lease)) else {
        panic!()
    };
    assert_eq!(refused[0].status, Status::InvalidArgument, "a directory within itself");
    let others = b.ask(ClientId(2), enter(told.first_file, told.first_lease));
    assert_eq!(status(&others), Status::LeaseLost);
    b.release(ClientId(1), ROOT, told.lease, None);
    assert_eq!(status(&b.ask(ClientId(1), enter(told.first_file, told.first_lease))), Status::LeaseLost);
}

/// The service was told no size by the lost writer, which may come back.
#[test]
fn who_only_reads_an_empty_file_leaves_a_lost_writer_his_chunk() {
    let mut b = Bench::new();
    let (file, chunk) = b.chunk();
    b.apply(Command::internal(1, Internal::ExpireClients { clients: vec![ClientId(1)] }));
    let read_it = |b: &mut Bench, mode| {
        let lease = opened(b.open(ClientId(2), file, mode));
        b.release(ClientId(2), file, lease, None);
    };
    read_it(&mut b, LeaseMode::Read);
    assert!(b.state.chunk(chunk).is_some());
    read_it(&mut b, LeaseMode::Write);
    assert!(b.state.chunk(chunk).is_none(), "now he can't");
}

#[test]
fn a_lease_of_an_ended_session_that_is_given_back_late_leaves_the_writer_his_chunk() {
    let mut b = Bench::new();
    let (file, chunk) = b.chunk();
    let lease = b.state.namespace().leases_of_file(file)[0].id;
    b.apply(Command::internal(1, Internal::ExpireClients { clients: vec![ClientId(1)] }));
    b.release(ClientId(2), file, lease, Some(4096));
    assert!(b.state.chunk(chunk).is_some(), "he will reclaim the file, and tell its size again");
}

#[test]
fn a_writer_who_never_heard_that_he_has_reclaimed_a_file_can_do_it_again() {
    let mut b = Bench::new();
    let (file, lease) = b.file("f");
    let mut nonce = 10;
    let mut in_next_session = |b: &mut Bench, reclaim| {
        let clients = b.state.leases().clients().iter().map(|known| known.client).collect();
        b.apply(Command::internal(1, Internal::ExpireClients { clients }));
        b.state = restored(&b.state);
        nonce += 1;
        b.ask(ClientId(0), Op::OpenSession { host: "h".into(), mount_point: "/m".into(), nonce });
        let client = b.state.leases().clients()[0].client;
        match b.ask(client, Op::Open { file, mode: LeaseMode::Write, reclaim }) {
            Reply::Wire(MdsReply::Opened { .. }) => Status::Ok,
            refused => status(&refused),
        }
    };
    assert_eq!([lease; 3].map(|lease| in_next_session(&mut b, lease)), [Status::Ok; 3]);
    assert_eq!(in_next_session(&mut b, LeaseId(0)), Status::Ok, "another host writes");
    assert_eq!(in_next_session(&mut b, lease), Status::LeaseLost);
}

#[test]
fn requests_without_effect_and_absurd_sizes_leave_a_file_whole() {
    let mut b = Bench::new();
    let (file, lease) = b.file("a");
    let before = b.state.attr(file).unwrap();
    let removed = b.ask(ClientId(1), Op::RemoveXattr { file, name: "user.none".into() });
    assert_eq!(status(&removed), Status::NoAttribute);
    b.ask(ClientId(1), exchange("a", "a"));
    assert_eq!(b.state.lookup(ROOT, "a").unwrap(), before);
    b.release(ClientId(1), file, lease, Some(u64::MAX));
    assert_eq!(b.state.attr(file).unwrap().allocated_bytes, 0);
}

#[test]
fn an_open_file_keeps_its_chunk_size_and_new_chunks_avoid_servers_that_left() {
    let mut b = Bench::new();
    let (file, lease) = b.file("f");
    let size = |file| {
        let (name, value) = ("chunk-size".to_string(), "1M".to_string());
        Op::SetPolicy { file, name, value, recursive: false }
    };
    assert_eq!(status(&b.ask(ClientId(0), size(file))), Status::InvalidArgument);
    b.apply(Command::internal(1, Internal::DropCs { cs: CsId(1), force: true }));
    let mut allocate = |minimum: u8, replicas: Vec<CsId>| {
        let (name, value) = ("replicas".into(), format!("2:{minimum}"));
        b.ask(ClientId(0), Op::SetPolicy { file, name, value, recursive: false });
        let placements = vec![Placement { index: 0, replicas }];
        b.ask(ClientId(1), Op::Allocate { file, lease, first: 0, count: 1, placements })
    };
    assert_eq!(status(&allocate(1, vec![CsId(1)])), Status::Busy);
    assert_eq!(status(&allocate(2, vec![CsId(1), CsId(2)])), Status::Busy, "fewer than the minimum");
    let Reply::Maps(views) = allocate(1, vec![CsId(1), CsId(2)]) else { panic!() };
    assert_eq!(views[0].replicas, [(CsId(2), Role::InSync)]);
}
