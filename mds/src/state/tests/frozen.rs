//! Snapshots of files and directories.

use super::*;
use wire::mds_api::{SnapshotReply, SnapshotRequest};

pub(super) const ME: ClientId = ClientId(1);

pub(super) fn golden_ops() -> Vec<Op> {
    let (file, to, name) = (FileId(4), FileId(5), "a name that is long".to_string());
    let new = NewSnapshot { owner: file, source: to, name, id: [6; 16], created_ms: Some(7), every_s: 8 };
    let ops = [
        FrozenOp::Create(new.clone()),
        FrozenOp::Step,
        FrozenOp::Rollback { file, to },
        FrozenOp::Delete { file, id: [6; 16] },
        FrozenOp::Begin(new.clone()),
        FrozenOp::BeginForTenant(Box::new(new)),
        FrozenOp::BeginRollback(Box::new(NewRollback {
            mirror: Some((Some("a long old state".into()), Some("new".into()))),
            is_by_tenant: true,
            ..NewRollback::plain(file, to)
        })),
        FrozenOp::Trash { file, id: [6; 16] },
    ];
    ops.map(|op| Op::Frozen(Box::new(op))).to_vec()
}

pub(super) fn id_of(name: &str) -> [u8; 16] {
    std::array::from_fn(|at| name.as_bytes().get(at).copied().unwrap_or(0))
}

impl Bench {
    pub(super) fn at(&self, path: &str) -> FileId {
        self.state.resolve(path).unwrap_or_else(|why| panic!("{path}: {why}")).file
    }

    pub(super) fn parent_of<'a>(&self, path: &'a str) -> (FileId, &'a str) {
        let (directory, name) = path.rsplit_once('/').expect("an absolute path");
        (self.at(directory), name)
    }

    pub(super) fn make_directory(&mut self, path: &str) {
        let (parent, name) = self.parent_of(path);
        self.create(parent, name, FileKind::Directory);
    }

    /// Creates a file with one chunk, and leaves it open.
    pub(super) fn begin_file(&mut self, path: &str) -> (FileId, LeaseId) {
        let (parent, name) = self.parent_of(path);
        let (file, lease) = created(self.create(parent, name, FileKind::File));
        let placements = vec![Placement { index: 0, replicas: vec![CsId(1)] }];
        self.ask(ME, Op::Allocate { file, lease, first: 0, count: 1, placements });
        (file, lease)
    }

    pub(super) fn put_file(&mut self, path: &str, size: u64) {
        let (file, lease) = self.begin_file(path);
        self.release(ME, file, lease, Some(size));
    }

    pub(super) fn remove_path(&mut self, path: &str) -> Reply {
        let (parent, name) = self.parent_of(path);
        let directory = self.state.namespace().directory(self.at(path)).is_ok();
        self.ask(ME, Op::Unlink { parent, name: name.into(), directory })
    }

    pub(super) fn move_path(&mut self, from: &str, to: &str) -> Reply {
        let ((from_parent, from_name), (to_parent, to_name)) = (self.parent_of(from), self.parent_of(to));
        let (from_name, to_name) = (from_name.into(), to_name.into());
        self.ask(
            ME,
            Op::Rename { from_parent, from_name, to_parent, to_name, no_replace: false, exchange: false },
        )
    }

    pub(super) fn frozen(&mut self, op: FrozenOp) -> Reply {
        self.ask(ClientId(0), Op::Frozen(Box::new(op)))
    }

    pub(super) fn take(&mut self, path: &str, name: &str) -> Reply {
        self.take_of(self.at(path), name)
    }

    pub(super) fn take_of(&mut self, owner: FileId, name: &str) -> Reply {
        self.frozen(FrozenOp::Create(NewSnapshot {
            owner,
            source: owner,
            name: name.into(),
            id: id_of(name),
            created_ms: None,
            every_s: 0,
        }))
    }

    pub(super) fn roll(&mut self, path: &str, to: &str) -> Reply {
        self.frozen(FrozenOp::Rollback { file: self.at(path), to: self.at(to) })
    }

    pub(super) fn drop_snapshot(&mut self, path: &str, name: &str) {
        assert_eq!(self.frozen(FrozenOp::Delete { file: self.at(path), id: id_of(name) }), DONE);
    }

    /// Takes the remaining steps, each in a state that was stored and read again. Returns their number.
    pub(super) fn finish_steps(&mut self) -> usize {
        let mut steps = 0;
        while queries::snapshots_need_step(&self.state) {
            self.state = restored(&self.state);
            self.frozen(FrozenOp::Step);
            steps += 1;
        }
        steps
    }

    /// Every name below a path, with kind, mode, links, size and chunks.
    pub(super) fn tree(&self, path: &str) -> Vec<String> {
        let (mut lines, mut left) = (Vec::new(), vec![(String::new(), self.at(path))]);
        while let Some((path, file)) = left.pop() {
            let FileAttr { kind, mode, links, size_bytes, mtime_ns, .. } = self.state.attr(file).unwrap();
            let chunks: Vec<ChunkId> = self.state.chunks_of(file, 0).map(|view| view.chunk).collect();
            lines.push(format!("{path} {kind:?} {mode:o} {links} {size_bytes} {mtime_ns} {chunks:?}"));
            left.extend(
                self.state
                    .namespace()
                    .entries(file, "")
                    .map(|(name, child)| (format!("{path}/{name}"), child)),
            );
        }
        lines
    }

    fn listing(&self, path: &str) -> Vec<String> {
        let request = MdsRequest::ReadDir { directory: self.at(path), after: String::new(), limit: 100 };
        match self.state.query(&request) {
            Some(Reply::Wire(MdsReply::Entries { entries, .. })) => {
                entries.into_iter().map(|e| e.name).collect()
            }
            other => panic!("{other:?}"),
        }
    }
}

pub(super) const DONE: Reply = Reply::Wire(MdsReply::Done);

fn with_tree() -> Bench {
    let mut b = Bench::new();
    ["/d", "/d/sub", "/d/empty"].into_iter().for_each(|path| b.make_directory(path));
    b.put_file("/d/a", 10);
    b.put_file("/d/sub/b", 20);
    b.create(b.at("/d"), "link", FileKind::Symlink);
    b
}

impl Bench {
    /// Each snapshot below a path with its removed bytes, and the number of pages. `between` runs after each page.
    fn list_below(
        &mut self,
        path: &str,
        mut between: impl FnMut(&mut Bench),
    ) -> (Vec<(String, Option<u64>)>, usize) {
        let top = self.at(path);
        let mut all = Vec::new();
        let mut pages = 0;
        let mut next = Some(Default::default());
        while let Some(after) = next {
            let reply = queries::query_snapshots(&self.state, &SnapshotRequest::ListBelow { top, after });
            let Ok(MdsReply::Snapshot(reply)) = reply else { panic!("{reply:?}") };
            let SnapshotReply::Page(page) = *reply else { panic!("{reply:?}") };
            all.extend(
                page.snapshots
                    .iter()
                    .map(|its| (format!("{}@{}", its.path, its.info.name), its.removed_bytes)),
            );
            next = page.next;
            pages += 1;
            between(self);
        }
        (all, pages)
    }
}

#[test]
fn the_list_of_a_tree_tells_the_data_of_removed_files_and_not_that_of_renamed_ones() {
    let mut b = with_tree();
    for path in ["/d", "/d/sub", "/d/empty"] {
        b.take(path, "s");
    }
    let bytes = b.state.attr(b.at("/d/sub/b")).unwrap().allocated_bytes;
    assert!(bytes > 0);
    b.move_path("/d/a", "/moved");
    b.remove_path("/d/sub/b");
    let expected =
        [("@s", bytes), ("empty@s", 0), ("sub@s", bytes)].map(|(name, bytes)| (name.into(), Some(bytes)));
    assert_eq!(b.list_below("/d", |_| ()), (expected.to_vec(), 1));
    assert_eq!(b.list_below("/moved", |_| ()), (Vec::new(), 1));
    // A guest that is installed anew gets another disk under the same name.
    b.put_file("/d/sub/b", 10);
    assert_eq!(b.list_below("/d", |_| ()), (expected.to_vec(), 1));
}

#[test]
fn pages_have_thousands_of_snapshots_and_miss_none_while_the_tree_changes() {
    let mut b = Bench::new();
    let mut expected = Vec::new();
    for guest in 0..1000 {
        let path = format!("/{guest:04}");
        b.make_directory(&path);
        b.put_file(&format!("{path}/disk"), 10);
        for night in 0..7 {
            b.take(&path, &night.to_string());
            expected.push((format!("{guest:04}@{night}"), Some(0)));
        }
    }
    assert_eq!(b.list_below("/", |_| ()), (expected.clone(), 2));
    // The first page ends among the snapshots of this guest.
    let mut oldest = vec!["1", "0"];
    let delete = |b: &mut Bench| b.drop_snapshot("/0540", oldest.pop().unwrap());
    assert_eq!(b.list_below("/", delete).0, expected);
}

#[test]
fn a_rollback_undoes_every_change_and_deletion_frees_all() {
    let mut b = with_tree();
    let (before, files, sub) = (b.tree("/d"), b.state.namespace().file_count(), b.at("/d/sub"));
    assert_eq!(b.take("/d", "s"), DONE);
    assert_eq!(b.tree("/d@s"), before);
    b.remove_path("/d/a");
    b.make_directory("/d/a");
    b.put_file("/d/a/new", 1);
    b.remove_path("/d/empty");
    b.move_path("/d/sub/b", "/d/empty");
    b.put_file("/d/sub/b", 30);
    let (later, b_file) = (b.tree("/d"), b.at("/d/sub/b"));
    assert_eq!(b.take("/d", "t"), DONE);

    let version = b.state.namespace().last_writer(b_file);
    assert_eq!(b.roll("/d", "/d@s"), DONE);
    assert_eq!(
        (b.tree("/d"), b.tree("/d@s"), b.tree("/d@t")),
        (before.clone(), before.clone(), later.clone())
    );
    assert_eq!((b.at("/d/sub"), b.at("/d/sub/b")), (sub, b_file));
    let reclaim = Op::Open { file: b_file, mode: LeaseMode::Write, reclaim: version };
    assert_eq!(status(&b.ask(ME, reclaim)), Status::LeaseLost);
    assert_eq!(b.roll("/d", "/d@t"), DONE);
    assert_eq!(b.tree("/d"), later);
    assert_eq!(b.roll("/d", "/d@s"), DONE);

    let unshared =
        |b: &Bench, path| queries::unshared_chunks(&b.state, b.at(path), (FileId(0), 0)).unwrap().0.len();
    assert_eq!((unshared(&b, "/d@s"), unshared(&b, "/d@t")), (0, 2));
    b.drop_snapshot("/d", "s");
    b.drop_snapshot("/d", "t");
    assert_eq!(
        (b.tree("/d"), b.state.namespace().file_count(), b.state.chunks().count()),
        (before, files, 2)
    );
    assert!(b.state.chunks().sharer_count() == 0 && !b.state.snapshots().has_frozen_files());
}

#[test]
fn a_large_tree_is_copied_and_deleted_in_steps_and_its_writer_resumes_after_the_first() {
    let mut b = with_tree();
    for n in 0..3000 {
        b.create(b.at("/d/sub"), &n.to_string(), FileKind::Symlink);
    }
    let (file, lease) = b.begin_file("/d/sub/written");
    assert_eq!(status(&b.take("/d", "s")), Status::FileBusy);
    b.ask(
        ME,
        Op::Settle { lease: ReleasedLease { size_bytes: Some(5), ..ReleasedLease::unchanged(file, lease) } },
    );
    let (before, files) = (b.tree("/d"), b.state.namespace().file_count());
    assert_eq!(b.take("/d", "s"), DONE);
    assert!(b.state.resolve("/d@s").is_err(), "it is not whole yet");
    let (lease, chunk) = b.open_to_write(file);
    assert!(chunk.is_shared);
    b.release(ME, file, lease, Some(99));
    assert!(b.finish_steps() > 0);
    assert_eq!(b.tree("/d@s"), before);

    let sub = b.at("/d@s/sub");
    b.drop_snapshot("/d", "s");
    let listed = b.state.query(&MdsRequest::ReadDir { directory: sub, after: String::new(), limit: 9 });
    assert_eq!(status(&listed.unwrap()), Status::NotFound, "a part of it must not pass for the whole");
    assert!(b.finish_steps() > 0);
    assert_eq!(b.state.namespace().file_count(), files);
}

#[test]
fn snapshots_outlast_removal_replacement_and_the_rollback_of_a_directory_above() {
    let mut b = with_tree();
    b.take("/d", "s");
    b.take("/d/empty", "s");
    b.take("/d/a", "s");
    assert_eq!(status(&b.take("/d/a", "s")), Status::Exists);
    assert_eq!(status(&b.take("/d/a", "a/b")), Status::InvalidArgument);
    assert_eq!(status(&b.take("/d/link", "s")), Status::InvalidArgument);
    assert_eq!(status(&b.take("/d@s", "t")), Status::InvalidArgument);
    assert_eq!(status(&b.roll("/d/a", "/d/sub/b")), Status::InvalidArgument);
    assert_eq!(status(&b.roll("/d/a", "/d@s")), Status::NotDirectory);
    assert_eq!(status(&b.remove_path("/d/a")), Status::Denied);
    assert_eq!(status(&b.move_path("/d/sub/b", "/d/a")), Status::Denied);
    assert_eq!(status(&b.remove_path("/d/empty")), Status::NotEmptyDirectory);
    assert_eq!(status(&b.move_path("/d/sub", "/d/empty")), Status::NotEmptyDirectory);
    b.move_path("/d/a", "/d/sub/moved");
    assert_eq!(b.listing("/d/sub/.snapshots"), ["moved@s"]);
    assert_eq!(status(&b.roll("/d", "/d@s")), Status::Denied);

    // A reader keeps the file of a deleted snapshot, and it stays read-only.
    let frozen = b.at("/d/sub/moved@s");
    let lease = opened(b.open(ME, frozen, LeaseMode::Read));
    b.drop_snapshot("/d/sub/moved", "s");
    assert!(b.state.snapshots().is_frozen(frozen) && b.state.namespace().chunk_count_of(frozen) == 1);
    b.release(ME, frozen, lease, None);
    assert!(b.state.namespace().was_deleted(frozen) && !b.state.snapshots().is_frozen(frozen));

    let file = b.at("/d/sub/b");
    let lease = opened(b.open(ME, file, LeaseMode::Write));
    assert_eq!(status(&b.roll("/d", "/d@s")), Status::FileBusy);
    b.release(ME, file, lease, None);
    assert_eq!(b.roll("/d", "/d@s"), DONE);
}

#[test]
fn real_names_win_over_those_of_snapshots() {
    let mut b = with_tree();
    assert!(b.state.resolve("/d/.snapshots").is_err());
    ["/", "/d", "/d/a", "/d/sub"].into_iter().for_each(|path| assert_eq!(b.take(path, "s"), DONE));
    assert_eq!(b.listing("/d/.snapshots"), ["a@s", "s"]);
    assert_eq!(b.listing("/d"), ["a", "empty", "link", "sub"]);
    for (one, other) in [
        ("/d@s/sub/b", "/d/.snapshots/s/sub/b"),
        ("/d/a@s", "/d/.snapshots/a@s"),
        ("/@s/d", "/.snapshots/s/d"),
        ("/d@s/..", "/d/.snapshots"),
        ("/d/a@s/../..", "/d"),
    ] {
        assert_eq!(b.at(one), b.at(other), "{one}");
    }
    let (root, frozen) = (b.at("/d@s"), b.at("/d@s/sub/b"));
    assert_eq!(b.at(&b.state.path_of(frozen)), frozen);
    let origins = queries::query_snapshots(&b.state, &SnapshotRequest::Origins { files: vec![frozen, ROOT] });
    assert_eq!(
        origins,
        Ok(MdsReply::Snapshot(Box::new(SnapshotReply::Origins(vec![Some(b.at("/d/sub/b")), None]))))
    );
    assert!(b.state.lookup(ROOT, "d@s").is_err(), "a mount can create this name");
    b.put_file("/d@s", 1);
    b.put_file("/d/.snapshots", 1);
    assert!(
        !b.state.snapshots().is_frozen(b.at("/d@s"))
            && b.state.namespace().directory(b.at("/d/.snapshots")).is_err()
    );
    assert_eq!(b.at("/d/@s"), root);
    // A node that is confined to a directory sees its snapshots, and none of the directories above.
    let sees = |file| queries::is_visible(&b.state, file, wire::NodeId(9), b.at("/d/sub"));
    assert_eq!([b.at("/d/sub@s/b"), b.at("/d/sub/.snapshots"), frozen].map(sees), [true, true, false]);
}

#[test]
fn chunks_that_only_a_snapshot_has_follow_the_placement_of_its_original() {
    let mut b = with_tree();
    b.take("/d", "s");
    let (file, _) = (b.at("/d/a"), b.open(ME, b.at("/d/a"), LeaseMode::Write));
    b.ask(ME, Op::SetAttr { file, change: AttrChange { size_bytes: Some(0), ..AttrChange::default() } });
    b.ask(ME, Op::SetPolicy { file, name: "replicas".into(), value: "3:2".into(), recursive: false });
    let chunk = b.chunk_of(b.at("/d@s/a"));
    assert_eq!((chunk.is_shared, chunk.policy.normal), (false, 3));
}
