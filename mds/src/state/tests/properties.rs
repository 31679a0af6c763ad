//! Inheritance of properties, and their end.

use super::*;
use wire::property::IOPS_LIMIT;

impl Bench {
    pub(super) fn put(&mut self, file: FileId, name: &str, value: Option<&str>, recursive: bool) -> Reply {
        let set = SetProperty { file, name: name.into(), value: value.map(String::from), recursive };
        self.ask(ClientId(0), Op::SetProperty(Box::new(set)))
    }

    pub(super) fn directory_in(&mut self, parent: FileId, name: &str) -> FileId {
        self.create(parent, name, FileKind::Directory);
        self.state.lookup(parent, name).unwrap().file
    }
}

#[test]
fn a_property_is_that_of_the_nearest_directory_and_ends_with_its_file() {
    let mut b = Bench::new();
    let top = b.directory_in(ROOT, "top");
    let low = b.directory_in(top, "low");
    let (file, lease) = created(b.create(low, "f", FileKind::File));
    let limit = |b: &Bench| restored(&b.state).namespace().property_number(file, IOPS_LIMIT);
    assert_eq!(limit(&b), None);
    for (at, value, recursive, expected) in [
        (top, Some("1"), false, Some(1)),
        (low, Some("2"), false, Some(2)),
        (top, Some("3"), false, Some(2)),
        (low, None, false, Some(3)),
        (file, Some("4"), false, Some(4)),
        (top, None, true, None),
        (file, Some("5"), false, Some(5)),
    ] {
        assert_eq!(b.put(at, IOPS_LIMIT, value, recursive), Reply::Wire(MdsReply::Done));
        assert_eq!(limit(&b), expected);
    }
    b.release(ClientId(1), file, lease, None);
    b.ask(ClientId(1), Op::Unlink { parent: low, name: "f".into(), directory: false });
    assert!(b.state.namespace().properties().is_empty());
}

#[test]
fn the_trash_counts_until_it_is_emptied() {
    let mut b = Bench::new();
    let top = b.directory_in(ROOT, "top");
    let low = b.directory_in(top, "low");
    for (file, name) in [(top, "quota"), (low, "quota"), (top, "trash")] {
        b.put(file, name, Some("8192"), false);
    }
    let (file, lease) = created(b.create(low, "f", FileKind::File));
    let placements = vec![Placement { index: 0, replicas: vec![CsId(1)] }];
    b.ask(ClientId(1), Op::Allocate { file, lease, first: 0, count: 1, placements });
    b.release(ClientId(1), file, lease, Some(1));
    b.ask(ClientId(1), Op::Unlink { parent: low, name: "f".into(), directory: false });
    b.ask(ClientId(1), Op::Unlink { parent: top, name: "low".into(), directory: true });
    let used =
        |b: &Bench| [&b.state, &restored(&b.state)].map(|s| s.quotas_over(top).next().unwrap().used_bytes);
    assert_eq!(used(&b), [4096; 2]);
    b.ask(ClientId(0), Op::Trash(Box::new(TrashOp::Expire { until_ms: u64::MAX })));
    assert_eq!(used(&b), [0; 2]);
}

#[test]
fn accounts_follow_random_changes_and_equal_those_of_a_restored_state() {
    use wire::property::QUOTA;
    for seed in 0..20 {
        let (mut b, mut rng) = (Bench::new(), shards::sim::Rng::new(seed));
        let mut directories = vec![ROOT];
        let mut largest = 0;
        for _ in 0..300 {
            let [here, there] = [(); 2].map(|()| directories[rng.below(directories.len() as u64) as usize]);
            let [name, other] = [(); 2].map(|()| rng.below(3).to_string());
            let found = b.state.lookup(here, &name).ok();
            match (rng.below(7), found) {
                (0, None) => directories.push(b.directory_in(here, &name)),
                (1 | 2, None) => {
                    let (file, lease) = created(b.create(here, &name, FileKind::File));
                    let placements = vec![Placement { index: 0, replicas: vec![CsId(1)] }];
                    b.ask(ClientId(1), Op::Allocate { file, lease, first: 0, count: 1, placements });
                    b.release(ClientId(1), file, lease, Some(1 + rng.below(1 << 27)));
                }
                (3, _) => drop(b.put(here, QUOTA, (!rng.one_in(3)).then_some("4096"), false)),
                (4, Some(attr)) => {
                    drop(b.ask(ClientId(1), Op::Clone { file: attr.file, parent: there, name: other }))
                }
                (5, Some(attr)) => {
                    let directory = attr.kind == FileKind::Directory;
                    b.ask(ClientId(1), Op::Unlink { parent: here, name, directory });
                }
                _ => {
                    let (from_parent, from_name, to_parent, to_name) = (here, name, there, other);
                    let (no_replace, exchange) = (false, rng.one_in(2));
                    b.ask(
                        ClientId(1),
                        Op::Rename { from_parent, from_name, to_parent, to_name, no_replace, exchange },
                    );
                }
            }
            directories.retain(|directory| b.state.attr(*directory).is_ok());
            for (directory, _) in b.state.namespace().properties().files_with(QUOTA) {
                let inside = b
                    .state
                    .namespace()
                    .inodes_from(ROOT)
                    .filter(|(file, _)| b.state.namespace().lies_in(*file, directory));
                let expected: u64 = inside.map(|(file, inode)| inode.attr(file).allocated_bytes).sum();
                assert_eq!(
                    b.state.quotas_over(directory).next().unwrap().used_bytes,
                    expected,
                    "seed {seed}"
                );
                largest = largest.max(expected);
            }
        }
        let again = restored(&b.state);
        assert!(
            largest > 0 && directories.iter().all(|at| again.quotas_over(*at).eq(b.state.quotas_over(*at)))
        );
    }
}
