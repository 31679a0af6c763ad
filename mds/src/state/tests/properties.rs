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
    let limit = |b: &Bench| restored(&b.state).property_number(file, IOPS_LIMIT);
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
    assert!(b.state.data.properties.is_empty());
}
