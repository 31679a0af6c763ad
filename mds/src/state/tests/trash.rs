//! What the trash keeps, for how long, and for whom.

use super::*;
use crate::state::namespace::Trashed;
use wire::NodeId;
use wire::mds_api::{TrashPage, TrashRequest};
use wire::property::TRASH;

fn op(op: TrashOp) -> Op {
    Op::Trash(Box::new(op))
}

/// For the golden files.
pub(super) fn samples() -> [Op; 3] {
    let restore = TrashOp::Restore(vec![(FileId(6), FileId(7), "a name that is long".into()); 2]);
    [restore, TrashOp::Purge(vec![FileId(6), FileId(7)]), TrashOp::Expire { until_ms: 6 }].map(op)
}

pub(super) fn add_records(state: &mut State) {
    let (directory, name) = (FileId(7), "a name that is long".into());
    state
        .namespace
        .put_in_trash(FileId(6), Trashed { directory, name, removed_ms: 8, expires_ms: 9, used_bytes: 10 });
}

impl Bench {
    fn make_closed(&mut self, parent: FileId, name: &str, kind: FileKind) -> FileId {
        let Reply::Wire(MdsReply::Created { attr, lease, .. }) = self.create(parent, name, kind) else {
            panic!()
        };
        lease.into_iter().for_each(|lease| self.release(ClientId(1), attr.file, lease, None));
        attr.file
    }

    fn remove_name(&mut self, parent: FileId, name: &str, directory: bool) {
        let removed = self.ask(ClientId(1), Op::Unlink { parent, name: name.into(), directory });
        assert!(matches!(removed, Reply::Wire(MdsReply::Removed(_))), "{removed:?}");
    }

    fn trash_page(&self, root: FileId, path: &str, after: FileId) -> TrashPage {
        let list = TrashRequest::List { root, path: path.into(), after };
        match self.state.query(&MdsRequest::Trash(Box::new(list))) {
            Some(Reply::Wire(MdsReply::Trash(page))) => *page,
            other => panic!("{other:?}"),
        }
    }

    fn trash_paths(&self, root: FileId, path: &str) -> Vec<String> {
        self.trash_page(root, path, FileId(0)).entries.into_iter().map(|entry| entry.path).collect()
    }
}

#[test]
fn the_trash_keeps_what_is_removed_below_its_directory_with_the_way_there_until_it_expires() {
    let mut b = Bench::new();
    let top = b.make_closed(ROOT, "top", FileKind::Directory);
    let kept = b.make_closed(top, "kept", FileKind::Directory);
    let off = b.make_closed(kept, "off", FileKind::Directory);
    b.state.namespace.properties_mut().set(kept, TRASH, Some("10"));
    b.state.namespace.properties_mut().set(off, TRASH, Some("0"));
    let files = [top, kept, off].map(|directory| b.make_closed(directory, "f", FileKind::File));
    let new = b.make_closed(kept, "new", FileKind::File);
    let (from_name, to_name) = ("new".into(), "f".into());
    let (no_replace, exchange) = (false, false);
    b.ask(
        ClientId(1),
        Op::Rename { from_parent: kept, from_name, to_parent: kept, to_name, no_replace, exchange },
    );
    [top, kept, off].into_iter().for_each(|directory| b.remove_name(directory, "f", false));
    assert_eq!(b.trash_paths(kept, ""), ["/f", "/f"]);
    assert!(b.trash_paths(off, "").is_empty());
    let sees = |b: &Bench, root| queries::is_visible(&b.state, new, NodeId(1), root);
    assert_eq!([top, kept, off].map(|root| sees(&b, root)), [true, true, false]);

    for (parent, name) in [(kept, "off"), (top, "kept"), (ROOT, "top")] {
        b.remove_name(parent, name, true);
    }
    b.state = restored(&b.state);
    assert_eq!(b.trash_paths(ROOT, "/top/kept/f"), ["/top", "/top/kept", "/top/kept/f", "/top/kept/f"]);
    assert!(b.trash_paths(ROOT, "/to").is_empty());
    assert_eq!(files.map(|file| b.state.attr(file).is_ok()), [false, true, false]);

    let mut restore = |file, directory, name: &str| {
        b.ask(ClientId(0), op(TrashOp::Restore(vec![(file, directory, name.into())])))
    };
    assert_eq!(status(&restore(new, kept, "f")), Status::NotFound, "its directory comes first");
    assert_eq!(status(&restore(new, ROOT, "a/b")), Status::InvalidArgument);
    assert_eq!([(); 2].map(|()| restore(new, ROOT, "back")), [(); 2].map(|()| Reply::Wire(MdsReply::Done)));
    assert_eq!(status(&restore(files[1], ROOT, "back")), Status::Exists);
    assert_eq!(status(&restore(new, ROOT, "again")), Status::NotFound);

    b.ask(ClientId(0), op(TrashOp::Purge(vec![top, kept, new])));
    b.ask(ClientId(0), op(TrashOp::Expire { until_ms: 10_004 }));
    assert_eq!(
        (b.state.namespace().file_count(), b.state.namespace().trash().has_expired(10_004)),
        (5, false)
    );
    assert!(b.state.namespace().trash().has_expired(10_005));
    b.ask(ClientId(0), op(TrashOp::Expire { until_ms: 10_007 }));
    assert_eq!(
        (b.state.namespace().file_count(), b.state.resolve("/back").map(|attr| attr.links)),
        (2, Ok(1))
    );
}

#[test]
fn a_large_trash_is_listed_and_expired_in_steps() {
    let mut b = Bench::new();
    b.state.namespace.properties_mut().set(ROOT, TRASH, Some("1"));
    for _ in 0..2100 {
        b.make_closed(ROOT, "d", FileKind::Directory);
        b.remove_name(ROOT, "d", true);
    }
    let first = b.trash_page(ROOT, "", FileId(0));
    let second = b.trash_page(ROOT, "", first.next.expect("more"));
    assert_eq!((first.entries.len() + second.entries.len(), second.next), (2100, None));
    let left = [(); 2].map(|()| {
        b.ask(ClientId(0), op(TrashOp::Expire { until_ms: u64::MAX }));
        b.state.namespace().file_count() - 1
    });
    assert_eq!(left, [52, 0]);
}

#[test]
fn an_entry_is_named_by_its_former_path() {
    let mut b = Bench::new();
    b.make_directory("/d");
    b.set_at("/d", "trash", "60");
    b.put_file("/d/f", 1);
    let file = b.at("/d/f");
    assert_eq!(queries::path_in_trash(&b.state, file), None);
    b.remove_path("/d/f");
    b.remove_path("/d");
    assert_eq!(queries::path_in_trash(&b.state, file).as_deref(), Some("/d/f"));
}
