//! Hard links, ACLs, immutable files and shared ranges.

use super::*;
use std::collections::BTreeMap;
use wire::FeatureLevel;
use wire::mds_api::{ACCESS_ACL_XATTR, DEFAULT_ACL_XATTR, FULL, PosixChange, mode_bits};

const MIB: u64 = 1 << 20;

fn posix(change: PosixChange) -> Op {
    Op::Posix(Box::new(change))
}

pub(super) fn golden_ops() -> Vec<Op> {
    let (file, parent, lease, name) = (FileId(4), FileId(5), LeaseId(6), || "caf\0e9".to_string());
    let (from_name, to_name) = (name(), "another name".into());
    let changes = [
        PosixChange::Link { file, parent, name: name() },
        PosixChange::CreateUnnamed { parent, mode: 7, uid: 8, gid: 9 },
        PosixChange::RenameWhiteout {
            from_parent: file,
            from_name,
            to_parent: parent,
            to_name,
            no_replace: true,
            uid: 8,
            gid: 9,
        },
        PosixChange::SetImmutable { file, is_immutable: true },
        PosixChange::SetFill { file, lease, fill: 7 },
        PosixChange::ShareChunks { from: file, to: parent, lease, size_bytes: 7, offset: 8, end: 9 },
    ];
    changes.map(posix).into()
}

pub(super) fn add_golden_records(state: &mut State) {
    load(
        state,
        [
            Block::Links(vec![(FileId(6), FileId(0), 2), (FileId(6), ROOT, 2)]),
            Block::Flags(vec![(FileId(6), 1)]),
        ],
    );
}

fn is_done(reply: &Reply) -> bool {
    !matches!(reply, Reply::Wire(MdsReply::Failed { .. }))
}

impl Bench {
    fn posix(&mut self, change: PosixChange) -> Reply {
        self.ask(ClientId(1), posix(change))
    }

    /// Makes something that nobody has open.
    fn make(&mut self, parent: FileId, name: &str, kind: FileKind, mode: u32) -> FileAttr {
        let (name, symlink_target, first) = (name.into(), String::new(), Vec::new());
        let op = Op::Create {
            parent,
            name,
            kind,
            mode,
            uid: 0,
            gid: 0,
            symlink_target,
            exclusive: true,
            open: false,
            first,
        };
        match self.ask(ClientId(1), op) {
            Reply::Wire(MdsReply::Created { attr, .. }) => attr,
            other => panic!("{other:?}"),
        }
    }

    fn set_acl(&mut self, file: FileId, name: &str, value: Vec<u8>) -> Reply {
        self.ask(
            ClientId(1),
            Op::SetXattr { file, name: name.into(), value, create_only: false, replace_only: false },
        )
    }

    /// An open file with chunks of 1 MiB at these indexes.
    fn image(&mut self, name: &str, indexes: &[u32], size_bytes: u64) -> (FileId, LeaseId) {
        let chunk_size =
            Op::SetPolicy { file: ROOT, name: "chunk-size".into(), value: "1M".into(), recursive: false };
        self.ask(ClientId(0), chunk_size);
        let (file, lease) = self.file(name);
        for &first in indexes {
            let placements = vec![Placement { index: first, replicas: vec![CsId(1)] }];
            self.ask(ClientId(1), Op::Allocate { file, lease, first, count: 1, placements });
        }
        self.ask(ClientId(1), Op::Extend { file, lease, size_bytes, mtime_ns: 1 });
        (file, lease)
    }

    fn chunk_ids(&self, file: FileId) -> Vec<(u32, ChunkId)> {
        self.state.map(file, 0, 99).unwrap().iter().map(|view| (view.index, view.chunk)).collect()
    }
}

#[test]
fn link_counts_paths_and_lifetimes_follow_any_changes_of_names() {
    let mut most = 0;
    for seed in 0..10 {
        let (mut b, mut rng) = (Bench::new(), shards::sim::Rng::new(seed));
        let directories = ["a", "b", "c"].map(|name| b.make(ROOT, name, FileKind::Directory, 0o755).file);
        let mut model: BTreeMap<(FileId, String), FileId> = BTreeMap::new();
        let mut files = Vec::new();
        for _ in 0..200 {
            let mut pick = || (directories[rng.below(3) as usize], rng.below(3).to_string());
            let (one, other) = (pick(), pick());
            let (had, other_had) = (model.get(&one).copied(), model.get(&other).copied());
            let ((from_parent, from_name), (to_parent, to_name)) = (one.clone(), other.clone());
            match (rng.below(6), had) {
                (_, None) => {
                    files.push(b.make(one.0, &one.1, FileKind::File, 0o644).file);
                    model.insert(one, files[files.len() - 1]);
                }
                (0..3, Some(file)) => {
                    let reply = b.posix(PosixChange::Link { file, parent: to_parent, name: to_name });
                    assert_eq!(is_done(&reply), other_had.is_none());
                    model.entry(other).or_insert(file);
                }
                (3, Some(_)) => {
                    assert!(is_done(
                        &b.ask(ClientId(1), Op::Unlink { parent: one.0, name: from_name, directory: false })
                    ));
                    model.remove(&one);
                }
                (kind, Some(file)) => {
                    let exchange = kind == 4 && other_had.is_some();
                    let op = Op::Rename {
                        from_parent,
                        from_name,
                        to_parent,
                        to_name,
                        no_replace: false,
                        exchange,
                    };
                    assert!(is_done(&b.ask(ClientId(1), op)));
                    if other_had != Some(file) {
                        model.remove(&one);
                        model.extend(other_had.filter(|_| exchange).map(|moved| (one, moved)));
                        model.insert(other, file);
                    }
                }
            }
            for file in &files {
                let names: Vec<_> =
                    model.iter().filter(|(_, of)| *of == file).map(|(name, _)| name).collect();
                assert_eq!(
                    b.state.attr(*file).map_or(0, |attr| attr.links as usize),
                    names.len(),
                    "seed {seed}"
                );
                assert_eq!(b.state.namespace().was_deleted(*file), names.is_empty());
                assert!(names.is_empty() || b.state.resolve(&b.state.path_of(*file)).unwrap().file == *file);
                let has = directories.map(|directory| names.iter().any(|name| name.0 == directory));
                assert_eq!(directories.map(|directory| b.state.namespace().lies_in(*file, directory)), has);
                most = most.max(names.len());
            }
            assert_eq!(b.state.verify(), []);
            if rng.below(40) == 0 {
                b.state = restored(&b.state);
            }
        }
    }
    assert!(most > 2, "the seeds show too little");
}

#[test]
fn an_unnamed_file_is_linked_only_by_its_writer_and_a_directory_never() {
    let mut b = Bench::new();
    let unnamed = || PosixChange::CreateUnnamed {
        parent: ROOT,
        mode: mode_bits::with_umask(0o666, 0o027),
        uid: 1,
        gid: 2,
    };
    let ((kept, lease), (lost, _)) = (created(b.posix(unnamed())), created(b.posix(unnamed())));
    let link = |file| PosixChange::Link { file, parent: ROOT, name: "name".into() };
    assert_eq!(b.state.attr(kept).map(|attr| (attr.links, attr.mode)), Ok((0, 0o640)));
    assert_eq!(status(&b.ask(ClientId(2), posix(link(kept)))), Status::NotFound);
    assert_eq!(status(&b.posix(link(ROOT))), Status::NotPermitted);
    assert!(is_done(&b.posix(link(kept))));
    b.release(ClientId(1), kept, lease, None);
    b.ask(ClientId(1), Op::CloseSession);
    assert!(b.state.namespace().was_deleted(lost) && b.state.resolve("name").unwrap().links == 1);
}

#[test]
fn below_level_4_escapes_acls_and_high_bits_mean_what_they_did() {
    let mut b = Bench::at_level(FeatureLevel::L3);
    assert_eq!(status(&b.create(ROOT, "caf\0e9", FileKind::File)), Status::InvalidArgument);
    let mode = mode_bits::with_umask(0o666, 0o022);
    let made = b.make(ROOT, "f", FileKind::File, mode);
    assert!(is_done(&b.set_acl(made.file, ACCESS_ACL_XATTR, b"anything".to_vec())));
    assert_eq!(b.state.attr(made.file).unwrap().mode, mode);

    let mut b = Bench::new();
    let (file, _) = b.file("caf\0e9");
    assert_eq!(b.state.path_of(file), "/caf\\xe9");
    assert_eq!(status(&b.create(ROOT, "caf\0c3\0a9", FileKind::File)), Status::InvalidArgument);
    assert_eq!(status(&b.set_acl(file, ACCESS_ACL_XATTR, b"anything".to_vec())), Status::InvalidArgument);
}

#[test]
fn a_clone_takes_an_escaped_name_from_level_4_on() {
    for (mut b, is_taken) in [(Bench::at_level(FeatureLevel::L3), false), (Bench::new(), true)] {
        let file = b.make(ROOT, "f", FileKind::File, 0o644).file;
        let cloned = b.ask(ClientId(1), Op::Clone { file, parent: ROOT, name: "caf\0e9".into() });
        assert_eq!(is_done(&cloned), is_taken);
    }
}

#[test]
fn acls_follow_the_mode_and_default_ones_replace_the_umask() {
    // Owner, user 33, owning group, mask, others.
    let acl = |permissions: [u8; 5]| -> Vec<u8> {
        let entries = [1, 2, 4, 0x10, 0x20].into_iter().zip(permissions);
        [2, 0, 0, 0].into_iter().chain(entries.flat_map(|(tag, p)| [tag, 0, p, 0, 33, 0, 0, 0])).collect()
    };
    let mut b = Bench::new();
    let of = |b: &Bench, file| {
        (
            b.state.attr(file).unwrap().mode,
            b.state.namespace().inode(file).unwrap().xattr(ACCESS_ACL_XATTR).cloned(),
        )
    };
    let top = b.make(ROOT, "d", FileKind::Directory, mode_bits::with_umask(0o777, 0o022)).file;
    assert!(is_done(&b.set_acl(top, DEFAULT_ACL_XATTR, acl([7, 7, 5, 7, 1]))));
    assert_eq!(of(&b, top), (0o755 | mode_bits::DEFAULT_ACL, None));
    let below = b.make(top, "d", FileKind::Directory, mode_bits::with_umask(0o777, 0o077)).file;
    let both = mode_bits::ACCESS_ACL | mode_bits::DEFAULT_ACL;
    assert_eq!(of(&b, below), (0o771 | both, Some(acl([7, 7, 5, 7, 1]))));
    let file = b.make(below, "f", FileKind::File, mode_bits::with_umask(0o666, 0o077)).file;
    assert_eq!(of(&b, file), (0o660 | mode_bits::ACCESS_ACL, Some(acl([6, 7, 5, 6, 0]))));
    assert_eq!(b.make(below, "l", FileKind::Symlink, 0o777).mode, 0o777);

    b.ask(
        ClientId(1),
        Op::SetAttr { file, change: AttrChange { mode: Some(0o4741 | both), ..Default::default() } },
    );
    assert_eq!(of(&b, file), (0o4741 | mode_bits::ACCESS_ACL, Some(acl([7, 7, 5, 4, 1]))));
    assert_eq!(status(&b.set_acl(file, DEFAULT_ACL_XATTR, acl([7; 5]))), Status::Denied);
    let whole = acl([6, 0, 4, 0, 2]);
    b.set_acl(file, ACCESS_ACL_XATTR, [&whole[..12], &whole[20..28], &whole[36..]].concat());
    assert_eq!(of(&b, file), (0o4642, None), "it says no more than a mode");
}

#[test]
fn nothing_changes_an_immutable_file_and_its_clone_is_free() {
    let mut b = Bench::new();
    let directory = b.make(ROOT, "d", FileKind::Directory, 0o755).file;
    let inside = b.make(directory, "inside", FileKind::File, 0o644).file;
    let (file, lease) = b.file("f");
    let set = |file, is_immutable| posix(PosixChange::SetImmutable { file, is_immutable });
    assert_eq!(status(&b.ask(ClientId(2), set(file, true))), Status::FileBusy);
    b.release(ClientId(1), file, lease, None);
    let ctime_ns = b.state.attr(ROOT).unwrap().ctime_ns;
    assert!([file, directory].iter().all(|file| is_done(&b.ask(ClientId(2), set(*file, true)))));
    assert!(
        b.state.attr(ROOT).unwrap().ctime_ns > ctime_ns,
        "no client may think that it knows the directory"
    );
    b.state = restored(&b.state);
    let Reply::Wire(MdsReply::Attr(clone)) = b.clone_file(file, "clone") else { panic!() };
    assert_eq!((clone.mode, b.state.attr(file).unwrap().mode), (0o644, 0o644 | mode_bits::IMMUTABLE));

    let rename = |from_parent, from: &str, to_parent, to: &str| {
        let (from_name, to_name) = (from.into(), to.into());
        Op::Rename { from_parent, from_name, to_parent, to_name, no_replace: false, exchange: false }
    };
    let (from_name, to_name) = ("f".into(), "g".into());
    let unlink = |parent, name: &str| Op::Unlink { parent, name: name.into(), directory: false };
    for op in [
        Op::Open { file, mode: LeaseMode::Write, reclaim: LeaseId(0) },
        Op::SetAttr { file, change: AttrChange { mode: Some(0), ..Default::default() } },
        Op::SetXattr {
            file,
            name: "user.a".into(),
            value: Vec::new(),
            create_only: false,
            replace_only: false,
        },
        Op::RemoveXattr { file, name: "user.a".into() },
        unlink(ROOT, "f"),
        unlink(directory, "inside"),
        rename(ROOT, "f", ROOT, "g"),
        rename(ROOT, "clone", ROOT, "f"),
        rename(ROOT, "clone", directory, "g"),
        rename(directory, "inside", ROOT, "g"),
        create(directory, "new", FileKind::File),
        Op::Clone { file, parent: directory, name: "new".into() },
        Op::Delegate { directory, replicas: Vec::new() },
        posix(PosixChange::Link { file, parent: ROOT, name: "g".into() }),
        posix(PosixChange::Link { file: inside, parent: directory, name: "g".into() }),
        posix(PosixChange::CreateUnnamed { parent: directory, mode: 0, uid: 0, gid: 0 }),
        posix(PosixChange::RenameWhiteout {
            from_parent: ROOT,
            from_name,
            to_parent: ROOT,
            to_name,
            no_replace: false,
            uid: 0,
            gid: 0,
        }),
    ] {
        assert_eq!(status(&b.ask(ClientId(1), op.clone())), Status::NotPermitted, "{op:?}");
    }
    assert!(
        is_done(&b.open(ClientId(1), inside, LeaseMode::Write))
            && is_done(&b.open(ClientId(1), file, LeaseMode::Read))
    );
    b.ask(ClientId(1), set(file, false));
    assert!(is_done(&b.ask(ClientId(1), unlink(ROOT, "f"))));
}

#[test]
fn a_range_is_shared_once_its_writer_has_paused_and_never_over_other_bytes() {
    let mut b = Bench::new();
    let (from, source_lease) = b.image("from", &[0, 1, 3], 4 * MIB - 5);
    let (to, lease) = b.image("to", &[0, 1, 2], 3 * MIB);
    let (theirs, ours) = (b.chunk_ids(from), b.chunk_ids(to));
    let share =
        |lease, offset, end| PosixChange::ShareChunks { from, to, lease, size_bytes: 3 * MIB, offset, end };
    for (offset, end) in [(1, 2 * MIB), (0, 2 * MIB - 1), (0, 4 * MIB), (MIB, MIB), (u64::MAX, 0)] {
        assert_eq!(status(&b.posix(share(lease, offset, end))), Status::NotSupported, "{offset}..{end}");
    }
    assert_eq!(status(&b.posix(share(lease, MIB, 4 * MIB - 5))), Status::FileBusy);
    assert_eq!(b.chunk_ids(to), ours);

    b.ask(ClientId(1), Op::Settle { lease: ReleasedLease::unchanged(from, source_lease) });
    assert!(
        matches!(b.posix(share(lease, MIB, 4 * MIB - 5)), Reply::Wire(MdsReply::Attr(a)) if a.size_bytes == 3 * MIB)
    );
    assert_eq!(b.chunk_ids(to), [ours[0], theirs[1], theirs[2]]);
    assert!(
        !b.state.chunks().contains(ours[1].1)
            && !b.state.chunks().contains(ours[2].1)
            && b.state.chunks().is_shared(theirs[1].1)
    );
    let renewed = opened(b.open(ClientId(1), to, LeaseMode::Write));
    assert!(renewed > lease && status(&b.posix(share(lease, 0, MIB))) == Status::LeaseLost);
    assert_eq!(b.posix(share(renewed, MIB + 1, MIB + 2)), Reply::Wire(MdsReply::Done), "it has these chunks");

    b.release(ClientId(1), from, source_lease, None);
    b.ask(ClientId(1), Op::Unlink { parent: ROOT, name: "from".into(), directory: false });
    assert!(!b.state.chunks().contains(theirs[0].1) && b.state.chunks().files_of(theirs[1].1) == [to]);
}

#[test]
fn an_estimate_stands_in_for_missing_counts_and_hides_none() {
    let mut b = Bench::new();
    let (file, lease) = b.image("f", &[0, 3, 7], 8 * MIB);
    let shown = |b: &Bench| b.state.attr(file).unwrap().allocated_bytes;
    let sum = |b: &mut Bench, used_bytes, chunks| {
        let sums = crate::state::StoredSpace { used_bytes, chunks, ..Default::default() };
        b.state.namespace.set_space(file, Some(sums));
        b.state.namespace.drop_estimate_if_counted(file);
    };
    for (fill, bytes) in [(0, 4096), (u32::MAX, 3 * MIB), (FULL / 64, MIB / 8)] {
        b.posix(PosixChange::SetFill { file, lease, fill });
        assert_eq!(shown(&b), bytes);
    }
    let small = b.image("small", &[0], MIB / 2);
    b.posix(PosixChange::SetFill { file: small.0, lease: small.1, fill: 0 });
    assert_eq!(b.state.attr(small.0).unwrap().allocated_bytes, MIB / 2, "no sums would correct it");
    sum(&mut b, MIB / 4, 2);
    assert_eq!(shown(&b), MIB / 4);
    sum(&mut b, MIB / 2, 3);
    b.posix(PosixChange::SetFill { file, lease, fill: 0 });
    assert_eq!(shown(&b), MIB / 2);
    assert_eq!(b.state.namespace().inode(file).unwrap().xattr_names().count(), 0);
}

#[test]
fn a_file_that_was_measured_before_level_10_shows_its_data_and_at_least_a_block() {
    let mut b = Bench::at_level(FeatureLevel::L9);
    let (file, lease) = b.image("f", &[0, 7], 7 * MIB + MIB / 2);
    let before = b.state.attr(file).unwrap();
    for (fill, bytes) in [(FULL / 3, MIB / 2), (0, 4096), (u32::MAX, 2 * MIB), (FULL / 2, 3 * MIB / 4)] {
        b.posix(PosixChange::SetFill { file, lease, fill });
        assert_eq!(b.state.attr(file), Ok(FileAttr { allocated_bytes: bytes, ..before.clone() }));
    }
    b.ask(
        ClientId(1),
        Op::SetAttr { file, change: AttrChange { size_bytes: Some(0), ..Default::default() } },
    );
    assert_eq!(b.state.namespace().inode(file).unwrap().xattr_names().count(), 0);
}
