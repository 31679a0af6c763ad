//! Which files are protected as volumes, and what the trash keeps of them.

use super::frozen::{DONE, ME, id_of};
use super::*;
use crate::master::files::kept_volumes::QuotaExpiry;
use crate::master::files::tenants::check;
use crate::master::files::trash::{EarlyExpiry, entry_yields, expired, may_yield};
use wire::ask::{self, Request};
use wire::mds_api::{Holding, LockKind, LockRequest, RangeLock, Restored, mode_bits};
use wire::property::{IOPS_LIMIT, QUOTA, TRASH};

const MIB: u64 = 1 << 20;
const DAY_MS: u64 = 86_400_000;

impl Bench {
    pub(super) fn declare(&mut self, path: &str) {
        let (_, op) = Op::from_request(&ask::declare_volume(self.at(path)).into_message()).unwrap();
        assert_eq!(self.ask(ME, op), DONE);
    }

    fn put_volume(&mut self, path: &str, size: u64) -> FileId {
        self.put_file(path, size);
        self.declare(path);
        self.at(path)
    }

    pub(super) fn empty(&mut self, path: &str) {
        self.cut(path, 0);
    }

    /// Returns whether the writer is told that its chunks are shared now.
    fn cut(&mut self, path: &str, size: u64) -> bool {
        let file = self.at(path);
        let lease = opened(self.open(ME, file, LeaseMode::Write));
        let reply = self.ask(
            ME,
            Op::SetAttr { file, change: AttrChange { size_bytes: Some(size), ..Default::default() } },
        );
        self.release(ME, file, lease, None);
        let Reply::Wire(MdsReply::Attr(attr)) = reply else { panic!("{reply:?}") };
        attr.mode & mode_bits::KEPT_IN_TRASH != 0
    }

    pub(super) fn trash_snapshot(&mut self, path: &str, name: &str) {
        assert_eq!(self.frozen(FrozenOp::Trash { file: self.at(path), id: id_of(name) }), DONE);
    }

    /// Gives a file a new chunk at each of these indexes, and ends it behind the last.
    fn extend_by(&mut self, path: &str, indexes: std::ops::Range<u32>) {
        let file = self.at(path);
        let lease = opened(self.open(ME, file, LeaseMode::Write));
        for first in indexes.clone().step_by(1024) {
            let end = indexes.end.min(first + 1024);
            let placements = (first..end).map(|index| Placement { index, replicas: vec![CsId(1)] }).collect();
            let allocated = self.ask(ME, Op::Allocate { file, lease, first, count: end - first, placements });
            assert!(matches!(allocated, Reply::Maps(_)), "{allocated:?}");
        }
        let chunk_bytes = u64::from(self.state.attr(file).unwrap().chunk_bytes);
        self.release(ME, file, lease, Some(u64::from(indexes.end) * chunk_bytes));
    }

    fn lock(&mut self, file: FileId, first: u64, last: u64, kind: LockKind) {
        let holding = Holding::Locks(vec![RangeLock { first, last, kind, owner: 1, handle: 1, pid: 1 }]);
        assert_eq!(self.ask(ME, Op::Locks(Box::new(LockOp::Set { file, holding }))), DONE);
    }

    pub(super) fn entries(&self) -> Vec<FileId> {
        self.state.namespace().trash().after(FileId(0)).map(|(file, _)| *file).collect()
    }

    fn entry_paths(&self) -> Vec<String> {
        self.entries().into_iter().map(|file| queries::path_in_trash(&self.state, file).unwrap()).collect()
    }

    fn ids_of_chunks(&self, file: FileId) -> Vec<ChunkId> {
        self.state.namespace().chunk_ids_of(file).collect()
    }
}

#[test]
fn only_volumes_are_kept_unasked_and_only_from_level_10_on() {
    for level in [FeatureLevel::L9, FeatureLevel::L10] {
        let mut b = Bench::at_level(level);
        for directory in ["/d", "/off", "/auto"] {
            b.make_directory(directory);
        }
        b.set_at("/off", TRASH, "0");
        b.set_at("/auto", TRASH, "auto");
        for path in ["/d/removed", "/d/truncated", "/d/replaced", "/off/removed", "/off/truncated"] {
            b.put_volume(path, MIB);
        }
        for path in ["/d/plain.raw", "/d/new", "/auto/plain"] {
            b.put_file(path, MIB);
        }
        b.move_path("/d/new", "/d/replaced");
        ["/d/truncated", "/off/truncated", "/d/plain.raw"].into_iter().for_each(|path| b.empty(path));
        for path in
            ["/d/removed", "/d/truncated", "/d/replaced", "/d/plain.raw", "/d", "/off/removed", "/auto/plain"]
        {
            b.remove_path(path);
        }
        let kept = ["/d", "/d/removed", "/d/replaced", "/auto/plain", "/d/truncated"];
        assert_eq!(b.entry_paths(), kept[..if level == FeatureLevel::L9 { 0 } else { 5 }]);

        b.state = restored(&b.state);
        assert!(!b.state.namespace().trash().has_expired(DAY_MS));
        b.ask(ClientId(0), Op::Trash(Box::new(TrashOp::Expire { until_ms: DAY_MS + 10 })));
        assert_eq!((b.entries(), b.state.chunks().count()), (vec![], 0));
    }
}

#[test]
fn a_file_from_before_the_upgrade_is_kept_if_it_looks_like_a_volume() {
    let mut b = Bench::at_level(FeatureLevel::L9);
    for (path, size) in [("/old", MIB), ("/odd", MIB + 1), ("/old.iso", MIB)] {
        b.put_file(path, size);
    }
    raise_level(&mut b.state, FeatureLevel::L10);
    b.put_file("/new", MIB);
    for path in ["/old", "/odd", "/old.iso", "/new"] {
        b.remove_path(path);
    }
    assert_eq!(b.entry_paths(), ["/old"]);
}

#[test]
fn only_qemus_write_lock_declares_a_volume_and_its_writer_keeps_it_in_place() {
    use LockKind::{Exclusive, Shared};
    for (level, (first, last, kind), is_volume) in [
        (FeatureLevel::L10, (100, 101, Shared), true),
        (FeatureLevel::L10, (100, 100, Shared), false),
        (FeatureLevel::L10, (100, 101, Exclusive), false),
        (FeatureLevel::L10, (0, 4095, Shared), false),
        (FeatureLevel::L9, (100, 101, Shared), false),
    ] {
        let mut b = Bench::at_level(level);
        b.put_file("/other", 1);
        let (file, lease) = b.begin_file("/disk");
        b.lock(file, first, last, kind);
        b.ask(ME, Op::Locks(Box::new(LockOp::Drop { file })));
        let removal = b.remove_path("/disk");
        if !is_volume {
            assert!(matches!(removal, Reply::Wire(MdsReply::Removed(_))), "{removal:?}");
            continue;
        }
        assert_eq!([status(&removal), status(&b.move_path("/other", "/disk"))], [Status::FileBusy; 2]);
        b.move_path("/disk", "/renamed");
        b.release(ME, file, lease, Some(MIB));
        b.remove_path("/renamed");
        assert_eq!(b.entries(), [file]);
    }
}

#[test]
fn a_tenant_is_not_told_to_copy_a_volume_that_has_a_writer() {
    let mut b = Bench::new();
    for directory in ["/slow", "/slow/vm", "/fast"] {
        b.make_directory(directory);
    }
    b.set_at("/slow", IOPS_LIMIT, "5");
    let (file, lease) = b.begin_file("/slow/vm/disk");
    let verdicts = |b: &Bench| {
        ["/slow/vm", "/slow/vm/disk"].map(|path| {
            let (from_parent, name) = b.parent_of(path);
            let (from_name, to_parent, to_name) = (name.into(), b.at("/fast"), name.into());
            let (client, no_replace, exchange) = (ME, false, false);
            let rename = MdsRequest::Rename {
                client,
                from_parent,
                from_name,
                to_parent,
                to_name,
                no_replace,
                exchange,
            };
            let verdict = check(&rename, &b.state);
            let instead = queries::written_volume_copied_after(&b.state, &rename, &verdict);
            instead.map_or(verdict.unwrap_err(), |(_, refusal)| refusal).status
        })
    };
    assert_eq!(verdicts(&b), [Status::CrossDevice; 2]);
    b.declare("/slow/vm/disk");
    assert_eq!(verdicts(&b), [Status::FileBusy; 2]);
    b.release(ME, file, lease, Some(MIB));
    assert_eq!(verdicts(&b), [Status::CrossDevice; 2]);
}

#[test]
fn a_large_volume_is_kept_once_and_whole_when_it_is_rolled_back_or_truncated() {
    let mut b = Bench::new();
    b.make_directory("/d");
    let file = b.put_volume("/d/disk", MIB);
    b.put_volume("/d/unchanged", MIB);
    b.take("/d", "s");
    b.extend_by("/d/disk", 1..9000);
    let chunks = b.ids_of_chunks(file);
    b.begin_rollback("/d", "/d@s");
    assert!(b.finish_steps() > 1);
    assert_eq!((b.entry_paths(), b.ids_of_chunks(file).len()), (vec!["/d/disk".into()], 1));
    assert_eq!(b.ids_of_chunks(b.entries()[0]), chunks);

    b.extend_by("/d/disk", 1..9000);
    let chunks = b.ids_of_chunks(file);
    for size in [0, 1] {
        assert_eq!(queries::truncation_step(&b.state, file, size), None, "a step would delete chunks");
    }
    b.set_at("/d/disk", TRASH, "0");
    assert!(queries::truncation_step(&b.state, file, 1).is_some());
    b.set_at("/d/disk", TRASH, "auto");
    b.empty("/d/disk");
    assert_eq!((b.ids_of_chunks(b.entries()[1]), b.ids_of_chunks(file)), (chunks, vec![]));

    b.set_at("/", QUOTA, "4096");
    b.ask(ClientId(0), Op::Trash(Box::new(TrashOp::Purge(b.entries()))));
    assert_eq!(b.used("/"), MIB / 4096, "what is being deleted does not return to the quota");
    b.finish_steps();
    assert_eq!((b.state.verify(), b.state.chunks().count()), (vec![], 2));
}

#[test]
fn kept_volumes_use_no_quota_but_are_bounded_by_it_and_must_fit_to_return() {
    let mut b = Bench::new();
    b.make_directory("/t");
    b.make_directory("/t/vm");
    b.set_at("/t", QUOTA, &(2 * MIB).to_string());
    let mut expiry = QuotaExpiry::default();
    let mut files = Vec::new();
    for displaced in [0, 0, 0, 1, 2] {
        files.push(b.put_volume("/t/vm/disk", MIB));
        b.remove_path("/t/vm/disk");
        assert_eq!((b.used("/t"), expiry.search(&b.state)), (0, files[..displaced].to_vec()));
    }
    b.ask(ClientId(0), Op::Trash(Box::new(TrashOp::Purge(files.drain(..2).collect()))));
    assert!(QuotaExpiry::default().search(&b.state).is_empty());

    assert_eq!(status(&b.open(ME, files[0], LeaseMode::Write)), Status::NotFound);
    opened(b.open(ME, files[0], LeaseMode::Read));
    let lease = opened(b.open(ME, files[0], LeaseMode::Write));
    assert_eq!(b.used("/t"), MIB / 4096, "an entry that can grow counts");
    b.release(ME, files[0], lease, None);

    let mut restore = |files: &[FileId]| {
        let entry = |&file: &FileId| Restored { file, directory: b.at("/t/vm"), name: file.to_string() };
        let entries = files.iter().map(entry).collect();
        b.tenant(ask::RestoreFromTrash { entries }.into_message())
    };
    assert_eq!([restore(&files), restore(&files[1..])], [Some(Status::QuotaExceeded), None]);
    assert_eq!(b.used("/t"), 2 * MIB / 4096);
}

#[test]
fn former_contents_have_the_limits_of_their_volume() {
    let mut b = Bench::new();
    b.put_volume("/disk", MIB);
    b.set_at("/disk", IOPS_LIMIT, "5");
    b.empty("/disk");
    assert_eq!(b.state.namespace().property_number(b.entries()[0], IOPS_LIMIT), Some(5));
}

#[test]
fn a_kept_volume_gives_way_only_to_those_that_were_deleted_after_it() {
    let mut b = Bench::new();
    b.make_directory("/t");
    b.set_at("/t", QUOTA, &(20 * 4096).to_string());
    for blocks in [18, 6, 1] {
        b.put_volume("/t/disk", blocks * 4096);
        b.remove_path("/t/disk");
    }
    let kept = b.entries().into_iter().filter_map(|file| b.state.quotas().kept_bytes_of(file));
    assert_eq!(kept.sum::<u64>(), 25 * 4096);
    assert_eq!(QuotaExpiry::default().search(&b.state), []);
}

#[test]
fn a_tenant_can_only_prolong_the_administrators_automatic_trash() {
    let mut b = Bench::new();
    b.make_directory("/t");
    b.make_directory("/t/vm");
    b.set_at("/t", TRASH, "auto");
    let denied = Some(Status::Denied);
    for (value, refusal) in [("0", denied), ("3600", denied), ("86400", None), ("auto", None)] {
        assert_eq!(b.tenant_sets("/t/vm", TRASH, Some(value), false), refusal, "{value}");
    }
}

#[test]
fn a_shrunk_volume_is_kept_whole_if_it_loses_data() {
    for level in [FeatureLevel::L9, FeatureLevel::L10] {
        let mut b = Bench::at_level(level);
        let file = b.put_volume("/disk", MIB);
        b.put_file("/plain", MIB);
        b.extend_by("/disk", 1..3);
        let (chunks, size) = (b.ids_of_chunks(file), b.state.attr(file).unwrap().size_bytes);
        assert_eq!(
            [2 * size, 2 * size, size].map(|size| b.cut("/disk", size)),
            [false; 3],
            "nothing is lost"
        );
        assert!(!b.cut("/plain", 1));
        assert_eq!(b.cut("/disk", size / 2), level == FeatureLevel::L10);
        let kept = b
            .entries()
            .into_iter()
            .map(|entry| (b.ids_of_chunks(entry), b.state.attr(entry).unwrap().size_bytes));
        assert_eq!(
            kept.collect::<Vec<_>>(),
            Vec::from_iter((level == FeatureLevel::L10).then(|| (chunks.clone(), size)))
        );
        assert_eq!(b.ids_of_chunks(file), chunks[..2]);
    }
}

#[test]
fn the_volumes_of_a_deleted_snapshot_are_kept_where_they_were() {
    let mut b = Bench::new();
    for directory in ["/d", "/d/stays", "/d/removed", "/d/moved", "/d/off"] {
        b.make_directory(directory);
        b.put_volume(&format!("{directory}/disk"), MIB);
    }
    b.put_file("/d/plain", MIB);
    b.put_file("/d/late", MIB);
    b.set_at("/d/off", TRASH, "0");
    b.set_at("/d/disk", IOPS_LIMIT, "5");
    let chunks = b.ids_of_chunks(b.at("/d/disk"));
    for (path, name) in [("/d", "tree"), ("/d", "erased"), ("/d/disk", "own")] {
        b.take(path, name);
    }
    b.declare("/d/late");
    b.move_path("/d/moved", "/elsewhere");
    b.remove_path("/d/removed/disk");
    b.remove_path("/d/removed");
    b.ask(ClientId(0), Op::Trash(Box::new(TrashOp::Purge(b.entries()[1..].to_vec()))));
    b.drop_snapshot("/d", "erased");
    b.trash_snapshot("/d/disk", "own");
    b.trash_snapshot("/d", "tree");
    b.finish_steps();
    let kept = [
        "/d/removed",
        "/d/disk@own",
        "/d/disk@tree",
        "/d/late@tree",
        "/d/disk@tree",
        "/d/removed/disk@tree",
        "/d/stays/disk@tree",
    ];
    assert_eq!(b.entry_paths(), kept);
    let own = b.entries()[1];
    assert_eq!(
        (b.ids_of_chunks(own), b.state.namespace().property_number(own, IOPS_LIMIT)),
        (chunks, Some(5))
    );
    assert!(!b.state.snapshots().has_frozen_files());
    assert_eq!((expired(&b.state, DAY_MS, 100, |_, _| true), restored(&b.state).verify()), (vec![], vec![]));
}

#[test]
fn the_volumes_of_a_large_snapshot_enter_the_trash_in_steps() {
    let mut b = Bench::new();
    b.make_directory("/d");
    for number in 0..5 {
        b.put_volume(&format!("/d/{number}"), MIB);
        b.extend_by(&format!("/d/{number}"), 1..1500);
    }
    b.take("/d", "s");
    b.finish_steps();
    b.trash_snapshot("/d", "s");
    assert_eq!(b.entries().len(), 2);
    b.finish_steps();
    assert_eq!((b.entries().len(), b.state.verify()), (5, vec![]));
}

#[test]
fn the_volumes_of_a_deleted_snapshot_have_the_time_of_their_removed_directory() {
    let mut b = Bench::new();
    b.make_directory("/d");
    b.set_at("/d", TRASH, "259200");
    let directories = ["/d/inherits", "/d/purged", "/d/purged/below"];
    for directory in directories {
        b.make_directory(directory);
        b.put_volume(&format!("{directory}/disk"), MIB);
    }
    b.set_at("/d/purged", TRASH, "604800");
    b.take("/d", "s");
    for directory in directories.into_iter().rev() {
        b.remove_path(&format!("{directory}/disk"));
        b.remove_path(directory);
    }
    let all_but_first = b.entries().into_iter().skip(1).rev().collect();
    b.ask(ClientId(0), Op::Trash(Box::new(TrashOp::Purge(all_but_first))));
    b.trash_snapshot("/d", "s");
    b.finish_steps();
    assert_eq!(b.entry_paths(), ["/d/inherits", "/d/inherits/disk@s", "/d/disk@s", "/d/disk@s"]);
    let days = |entry: &FileId| {
        let record = b.state.namespace().trash().get(*entry).unwrap();
        (record.expires_ms - record.removed_ms) / DAY_MS
    };
    assert_eq!(Vec::from_iter(b.entries()[1..].iter().map(days)), [3, 7, 7]);
}

#[test]
fn a_directory_stays_until_the_volumes_of_its_deleted_snapshot_are_in_the_trash() {
    let mut b = Bench::new();
    b.make_directory("/t");
    b.make_directory("/t/d");
    let directories = vec![b.at("/t/d"), b.at("/t")];
    let paths = ["/t/d/0", "/t/d/1", "/t/d/2"];
    for path in paths {
        b.put_volume(path, MIB);
        b.extend_by(path, 1..1500);
    }
    b.take("/t/d", "s");
    b.finish_steps();
    paths.into_iter().for_each(|path| _ = b.remove_path(path));
    b.trash_snapshot("/t/d", "s");
    b.ask(ClientId(0), Op::Trash(Box::new(TrashOp::Purge(b.entries()))));
    ["/t/d", "/t"].into_iter().for_each(|path| _ = b.remove_path(path));
    b.ask(ClientId(0), Op::Trash(Box::new(TrashOp::Purge(directories))));
    b.finish_steps();
    assert_eq!(b.entry_paths(), ["/t", "/t/d", "/t/d/2@s"]);

    let above = [ROOT].into_iter().chain(b.entries());
    let way = b.entries().into_iter().zip(above).map(|(file, directory)| (file, directory, "x".into()));
    assert_eq!(b.ask(ClientId(0), Op::Trash(Box::new(TrashOp::Restore(way.collect())))), DONE);
    assert_eq!((b.ids_of_chunks(b.at("/x/x/x")).len(), b.state.verify()), (1500, vec![]));
}

#[test]
fn deleted_snapshots_use_no_quota_and_displace_only_each_other() {
    let mut b = Bench::new();
    b.make_directory("/t");
    b.set_at("/t", QUOTA, &MIB.to_string());
    b.put_volume("/t/deleted", MIB);
    b.remove_path("/t/deleted");
    b.put_volume("/t/disk", MIB);
    for name in ["1", "2", "3"] {
        b.take("/t/disk", name);
        b.trash_snapshot("/t/disk", name);
    }
    assert_eq!((b.used("/t"), QuotaExpiry::default().search(&b.state)), (MIB / 4096, vec![b.entries()[1]]));
}

#[test]
fn only_a_time_that_was_set_can_withstand_a_lack_of_space() {
    let mut b = Bench::new();
    b.make_directory("/timed");
    b.set_at("/timed", TRASH, "3600");
    let mut destroy = |directory: &str| {
        let path = format!("{directory}/disk");
        b.put_volume(&path, MIB);
        b.take(&path, "s");
        b.trash_snapshot(&path, "s");
        b.cut(&path, 1);
        b.remove_path(&path);
    };
    ["/timed", ""].into_iter().for_each(&mut destroy);
    let yielding =
        |b: &Bench| Vec::from_iter(b.entries().into_iter().map(|entry| entry_yields(&b.state, entry)));
    assert_eq!(yielding(&b), [true; 6]);
    assert_eq!(
        b.ask(ClientId(0), Op::SetConfig { key: config::TRASH_YIELDS.into(), value: "0".into() }),
        DONE
    );
    assert_eq!((yielding(&b), may_yield(&b.state)), (vec![false, false, false, true, true, true], true));
}

#[test]
fn a_directory_does_not_expire_before_its_entries() {
    let mut b = Bench::new();
    b.make_directory("/d");
    let (directory, file) = (b.at("/d"), b.put_volume("/d/disk", MIB));
    b.remove_path("/d/disk");
    b.remove_path("/d");
    // An outage has delayed the file, which expires a moment before its directory.
    let is_over = |removed_ms: u64, expires_ms: u64| expires_ms - removed_ms > DAY_MS;
    assert_eq!(expired(&b.state, 2 * DAY_MS, 100, is_over), []);
    b.ask(ClientId(0), Op::Trash(Box::new(TrashOp::Purge(vec![file]))));
    assert_eq!(expired(&b.state, 2 * DAY_MS, 100, is_over), [directory]);
}

#[test]
fn qemu_finds_its_write_lock_in_a_volume_that_a_front_end_serves() {
    let mut b = Bench::new();
    let file = b.put_volume("/disk", MIB);
    let is_locked = |b: &Bench, byte| {
        let lock =
            RangeLock { first: byte, last: byte, kind: LockKind::Exclusive, owner: 1, handle: 1, pid: 1 };
        let test = MdsRequest::Locks(Box::new(LockRequest::Test { client: ME, file, lock }));
        b.state.query(&test).unwrap() != Reply::Wire(MdsReply::Locks(Vec::new()))
    };
    b.ask(
        ClientId(0),
        Op::OpenSession { host: "h".into(), mount_point: "pstorage-volumed".into(), nonce: 9 },
    );
    for (writer, is_front_end) in [(ClientId(2), false), (ClientId(3), true)] {
        let lease = opened(b.open(writer, file, LeaseMode::Write));
        assert_eq!([100, 101].map(|byte| is_locked(&b, byte)), [false, is_front_end]);
        b.release(writer, file, lease, None);
        assert!(!is_locked(&b, 101));
    }
}

#[test]
fn a_long_search_of_kept_snapshots_does_not_hold_up_the_trash() {
    let mut b = Bench::new();
    b.put_file("/copy", MIB);
    b.extend_by("/copy", 1..9000);
    b.take("/copy", "s");
    let keep =
        MirrorOp::Keep { file: b.at("/copy"), id: Box::new(id_of("s")), name: "kept".into(), keep_s: 5 };
    assert_eq!(b.ask(ME, Op::Mirror(Box::new(keep))), DONE);
    let deleted = b.put_volume("/disk", MIB);
    b.remove_path("/disk");
    let (snapshots, files) =
        EarlyExpiry::default().choose(|_| Some(CsId(1)), 1 << 40, &Default::default(), &b.state);
    assert_eq!((snapshots.len(), files), (0, vec![deleted]));
}
