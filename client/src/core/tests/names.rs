//! Delegated directories, and listings.

use super::*;
use crate::call::Dentry;
use crate::core::requests::{delegate, release, sync};
use wire::mds_api::{ChangedDirectory, Delegated, DirEntry, NO_XATTRS};

/// A client that has made a directory with the file `a`, and holds it now, with `FILE` as a spare one. `meanwhile`: what an
/// administrator has done to it before that.
fn with_delegated(meanwhile: fn(&mut FileAttr)) -> Rig {
    let mut rig = Rig::in_session(100);
    let at = |ctime_ns| FileAttr {
        ctime_ns,
        chunk_bytes: 1 << 20,
        ..FileAttr::unknown(DIRECTORY, FileKind::Directory)
    };
    let root = FileAttr::unknown(wire::ROOT, FileKind::Directory);
    let file = FileAttr::unknown(FileId(8), FileKind::File);
    for (above, ctime_was_ns, attr) in [(root, 0, at(5)), (at(6), 5, file)] {
        let (parent, kind, name, target) = (above.file, attr.kind, "a".into(), String::new());
        rig.call(|done| Call::Make { parent, name, kind, mode: 0, uid: 0, gid: 0, target, done });
        let directory = Some(Box::new(ChangedDirectory { attr: above, ctime_was_ns }));
        rig.answer(Ok(MdsReply::Created { attr, lease: None, first: None, directory }));
    }
    rig.with(|cx| (0..4).for_each(|_| delegate::changed_in(cx, DIRECTORY)));
    let (mut directory, chunks) = (at(6), vec![first_chunk()]);
    meanwhile(&mut directory);
    let held = Delegated {
        directory,
        lease: LeaseId(9),
        first_file: FILE,
        first_lease: LeaseId(10),
        files: 1,
        chunks,
    };
    rig.answer(Ok(MdsReply::Delegated(Box::new(held))));
    rig
}

/// Makes `FILE` in the delegated directory, without the MDS.
fn make_there(rig: &mut Rig) -> OpenFile {
    let (parent, name) = (DIRECTORY, "b".into());
    rig.call(|done| Call::Create {
        parent,
        name,
        mode: 0o644,
        uid: 0,
        gid: 0,
        exclusive: true,
        may_wait: true,
        done,
    })
    .value()
}

fn sync_names(rig: &mut Rig) -> Heard<()> {
    rig.call(|done| Call::SyncNames { directory: DIRECTORY, done })
}

/// Answers the last request, which enters names, and returns how many it has.
fn enter_all(rig: &mut Rig) -> usize {
    let Some(MdsRequest::Enter { changes, .. }) = rig.asked().pop() else { panic!("{:?}", rig.asked()) };
    let (names, attr) = (changes.len(), FileAttr::unknown(DIRECTORY, FileKind::Directory));
    rig.answer(Ok(MdsReply::Entered {
        directory: Box::new(ChangedDirectory { attr, ctime_was_ns: 6 }),
        refused: Vec::new(),
    }));
    names
}

#[test]
fn a_request_that_needs_all_directories_back_stops_delegation_for_a_moment_only() {
    let stops_for_long = |happens: fn(&mut Rig)| {
        let mut rig = with_delegated(|_| ());
        happens(&mut rig);
        assert!(!rig.core.delegations.holds(DIRECTORY));
        !rig.core.delegations.may_ask_for(DIRECTORY, rig.io.now().after(Duration::from_millis(200)))
    };
    assert!(!stops_for_long(|rig| drop(rig.ask(MdsRequest::Resolve { path: String::new() }))));
    assert!(stops_for_long(|rig| rig.with(|cx| delegate::recalled(cx, DIRECTORY, LeaseId(9)))));
}

#[test]
fn who_looks_up_a_name_that_was_just_removed_here_does_not_wait() {
    let mut rig = with_delegated(|_| ());
    rig.call(|done| Call::Unlink { parent: DIRECTORY, name: "a".into(), done });
    let lookup = rig.call(|done| Call::Lookup { parent: DIRECTORY, name: "a".into(), done });
    assert_eq!((lookup.succeeded(), rig.mds_requests()), (Some(false), 3));
}

#[test]
fn the_mds_decides_on_the_removal_of_a_file_that_is_being_written() {
    let mut rig = with_delegated(|_| ());
    let file = make_there(&mut rig).attr.file;
    let removal = rig.call(|done| Call::UnlinkFile { parent: DIRECTORY, name: "a".into(), file, done });
    assert_eq!(removal.succeeded(), None);
}

#[test]
fn a_path_that_does_not_reach_the_root_is_checked_by_one_request() {
    let dentry = |(parent, name): (u64, &str)| Dentry {
        parent: FileId(parent),
        name: name.into(),
        file: FileId(parent + 1),
    };
    for (found, is_valid) in [(33, true), (34, false)] {
        let mut rig = Rig::in_session(100);
        let path = [(32, "c"), (31, "b"), (30, "a")].map(dentry).to_vec();
        let check = rig.call(|done| Call::Revalidate { path, permissions: None, done });
        assert_eq!(rig.asked(), [&MdsRequest::ResolveFrom { directory: FileId(30), path: "/a/b/c".into() }]);
        rig.answer(Ok(MdsReply::Attr(FileAttr::unknown(FileId(found), FileKind::File))));
        assert_eq!(check.value(), is_valid);
    }
}

#[test]
fn the_path_of_a_delegated_directory_is_checked_once() {
    let above = FileId(3);
    let dentry = |(parent, name, file): (FileId, &str, FileId)| Dentry { parent, name: name.into(), file };
    let path = [(above, "d", DIRECTORY), (wire::ROOT, "above", above)].map(dentry);
    let mut rig = with_delegated(|_| ());
    let needs_request = |rig: &mut Rig| {
        let check = rig.call(|done| Call::Revalidate { path: path.to_vec(), permissions: None, done });
        let asks = !rig.asked().is_empty();
        if asks {
            rig.answer(Ok(MdsReply::Attr(FileAttr::unknown(above, FileKind::Directory))));
        }
        assert!(check.value());
        asks
    };
    assert!(needs_request(&mut rig) && !needs_request(&mut rig));
    rig.pass(crate::core::ATTRIBUTES_KEPT);
    assert!(!needs_request(&mut rig));
    rig.with(|cx| delegate::recalled(cx, DIRECTORY, LeaseId(9)));
    let before = rig.mds_requests();
    rig.call(|done| Call::Revalidate { path: path.to_vec(), permissions: None, done });
    assert_eq!(rig.mds_requests(), before + 1, "the directory was given back");
}

#[test]
fn a_file_in_a_delegated_directory_gets_the_chunk_size_that_was_set_last() {
    let mut rig = with_delegated(|directory| directory.chunk_bytes = 4 << 20);
    assert_eq!(make_there(&mut rig).attr.chunk_bytes, 4 << 20);
}

#[test]
fn a_closed_file_that_could_not_be_written_does_not_appear_though_it_is_read_and_all_who_sync_hear_of_it() {
    let mut rig = with_delegated(|_| ());
    make_there(&mut rig);
    rig.open(LeaseMode::Look);
    rig.close(LeaseMode::Write);
    rig.file().writeback.fail(ClientError::refused(Status::NoSpace, ""));
    let first = sync_names(&mut rig);
    let names = enter_all(&mut rig);
    assert_eq!((names, first.succeeded(), sync_names(&mut rig).succeeded()), (0, Some(false), Some(false)));
    rig.pass(30 * SECOND);
    assert_eq!([(); 2].map(|()| sync_names(&mut rig).succeeded()), [Some(false), Some(true)]);
}

#[test]
fn a_closed_file_whose_size_waits_for_its_name_is_entered() {
    let mut rig = with_delegated(|_| ());
    make_there(&mut rig);
    // A write of a program that was killed, which has to tell the size first.
    rig.begin_change();
    rig.file().size.begin_commit();
    rig.close(LeaseMode::Write);
    sync_names(&mut rig);
    assert_eq!(enter_all(&mut rig), 1);
}

/// As `link` and `setxattr` do.
#[test]
fn who_waits_for_the_size_of_a_closed_new_file_goes_on_when_it_is_entered() {
    let mut rig = with_delegated(|_| ());
    make_there(&mut rig);
    rig.grow_to(2);
    rig.close(LeaseMode::Write);
    let told = rig.request::<()>(sync::TellWritten { file: FILE });
    enter_all(&mut rig);
    assert_eq!(told.succeeded(), Some(true));
    rig.with(release::lingering);
    assert_eq!(rig.given_back(), [LeaseId(10)]);
}

fn list(rig: &mut Rig, after: &str) -> Heard<(Vec<DirEntry>, bool)> {
    rig.call(|done| Call::ReadDir { directory: wire::ROOT, after: after.into(), limit: 25, done })
}

#[test]
fn programs_see_no_mark_in_the_modes_of_a_listing() {
    let mut rig = Rig::new();
    let listed = list(&mut rig, "");
    let entries =
        vec![DirEntry { name: "a".into(), attr: FileAttr { mode: 0o644 | NO_XATTRS, ..unknown() } }];
    rig.answer(Ok(MdsReply::Entries { entries, more: false }));
    assert_eq!(listed.value().0[0].attr.mode, 0o644);
}

#[test]
fn one_answer_serves_a_kernel_that_has_room_for_few_entries() {
    let mut rig = Rig::new();
    let answer = |rig: &mut Rig| {
        let entries = (0..60).map(|n| DirEntry { name: format!("{n:02}"), attr: unknown() }).collect();
        rig.answer(Ok(MdsReply::Entries { entries, more: false }));
    };
    let first = list(&mut rig, "");
    answer(&mut rig);
    // There was no room for the last one of each answer.
    let told = [first, list(&mut rig, "23"), list(&mut rig, "47")].map(|listed| {
        let (entries, more) = listed.value();
        format!("{} {} {more}", entries[0].name, entries.len())
    });
    assert_eq!(told, ["00 25 true", "24 25 true", "48 12 false"]);
    assert_eq!(rig.mds_requests(), 1);
    // Of a file that is opened meanwhile, the kernel may know a newer size.
    list(&mut rig, "");
    answer(&mut rig);
    rig.open(LeaseMode::Read);
    rig.answer(opened(1));
    list(&mut rig, "23");
    assert_eq!(rig.mds_requests(), 4);
}
