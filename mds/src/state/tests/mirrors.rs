//! The guards of a mirror that commands can't be timed to reach, and the samples of its log entries.

use super::*;

fn op(op: MirrorOp) -> Op {
    Op::Mirror(Box::new(op))
}

fn state(role: &str) -> Option<String> {
    Some(format!("{role} 7 1 1 5 0 pcs1:/a b"))
}

pub(super) fn golden_ops() -> Vec<Op> {
    let (parent, name) = (FileId(3), || "a name".to_string());
    vec![
        op(MirrorOp::Set {
            directory: parent,
            expected: state("demoted"),
            new: state("copy"),
            contents: Some(FileId(4)),
        }),
        op(MirrorOp::Stage { parent, name: name(), like: FileId(4), is_kept: true }),
        op(MirrorOp::Discard { parent, name: name() }),
        op(MirrorOp::Hold { root: FileId(4), is_held: true }),
        op(MirrorOp::Keep { file: parent, id: Box::new([4; 16]), name: name(), keep_s: 5 }),
        op(MirrorOp::SetConflict { directory: parent, is_older: Some(true) }),
    ]
}

fn refusal(reply: Reply) -> Option<Status> {
    if let Reply::Wire(MdsReply::Failed { status, .. }) = reply { Some(status) } else { None }
}

#[test]
fn what_was_on_its_way_changes_neither_a_promoted_nor_a_demoted_directory() {
    let mut b = Bench::new();
    let directory = b.directory_in(ROOT, "vms");
    let (file, lease) = created(b.create(directory, "f", FileKind::File));
    let set = |b: &mut Bench, expected, new| {
        refusal(b.ask(ClientId(1), op(MirrorOp::Set { directory, expected, new, contents: None })))
    };
    let open = Op::Open { file, mode: wire::mds_api::LeaseMode::Write, reclaim: LeaseId(0) };
    assert_eq!(set(&mut b, None, state("copy")), Some(Status::FileBusy));
    b.release(ClientId(1), file, lease, None);
    assert_eq!(set(&mut b, None, state("copy")), None);
    assert_eq!(refusal(b.ask(ClientId(1), open.clone())), Some(Status::ReadOnly));
    for is_immutable in [false, true] {
        let mut chattr = wire::mds_api::PosixChange::SetImmutable { file, is_immutable }.request();
        assert_eq!(queries::check_mirrors(&b.state, &mut chattr).is_err(), is_immutable);
    }
    assert_eq!(queries::mirrors(&restored(&b.state))[0].1.peer, "pcs1:/a b");
    assert_eq!(set(&mut b, state("copy"), state("primary")), None);
    assert_eq!(set(&mut b, state("copy"), state("copy")), Some(Status::Exists));
    assert_eq!(refusal(b.ask(ClientId(1), open)), None);
}

#[test]
fn a_guest_on_the_older_of_two_primaries_can_migrate_but_no_other_starts() {
    use wire::mds_api::OwnerAction;
    let mut b = Bench::new();
    let (client, directory) = (ClientId(1), b.directory_in(ROOT, "vms"));
    b.ask(client, op(MirrorOp::Set { directory, expected: None, new: state("primary"), contents: None }));
    let (file, lease) = created(b.create(directory, "f", FileKind::File));
    b.ask(client, op(MirrorOp::SetConflict { directory, is_older: Some(true) }));
    for action in [OwnerAction::Confirm { advance: false }, OwnerAction::Offer] {
        assert_eq!(refusal(b.ask(client, Op::Owner(Box::new(OwnerOp { file, action })))), None);
    }
    b.release(client, file, lease, None);
    let opens = |client| {
        let mut open = MdsRequest::Open { client, file, mode: LeaseMode::Write, reclaim: LeaseId(0) };
        queries::check_mirrors(&b.state, &mut open).is_ok()
    };
    assert_eq!([opens(client), opens(ClientId(2))], [true, false]);
}

#[test]
fn only_staging_directories_are_discarded_and_only_kept_ones_outlive_their_session() {
    let mut b = Bench::new();
    b.directory_in(ROOT, "other");
    let stage =
        |name: &str, is_kept| op(MirrorOp::Stage { parent: ROOT, name: name.into(), like: ROOT, is_kept });
    assert_eq!(refusal(b.ask(ClientId(1), stage("other", true))), Some(Status::Exists));
    let discard = op(MirrorOp::Discard { parent: ROOT, name: "other".into() });
    assert_eq!(refusal(b.ask(ClientId(1), discard)), Some(Status::Denied));
    b.ask(ClientId(1), stage("kept", true));
    let files = b.state.namespace().file_count();
    b.ask(ClientId(1), stage("own", false));
    let own = b.state.lookup(ROOT, "own").unwrap().file;
    b.create(own, "f", FileKind::File);
    b.ask(ClientId(1), Op::CloseSession);
    assert!(b.state.lookup(ROOT, "own").is_err() && b.state.lookup(ROOT, "kept").is_ok());
    assert_eq!(b.state.namespace().file_count(), files);
}

#[test]
fn a_hold_survives_a_restart_and_ends_with_its_session() {
    let mut b = Bench::new();
    b.put_file("/disk", 1);
    b.take("/disk", "s");
    let (disk, root) = (b.at("/disk"), b.at("/disk@s"));
    let holders = |state: &State| {
        queries::holders_of_snapshot(state.namespace(), state.leases(), root).collect::<Vec<_>>()
    };
    let hold =
        |b: &mut Bench, root, is_held| refusal(b.ask(ClientId(1), op(MirrorOp::Hold { root, is_held })));
    assert_eq!(hold(&mut b, disk, true), Some(Status::NotFound));
    for is_held in [true, false, true, true] {
        assert_eq!(hold(&mut b, root, is_held), None);
        assert_eq!(holders(&restored(&b.state)).len(), usize::from(is_held));
    }
    b.ask(ClientId(1), Op::CloseSession);
    assert_eq!(holders(&b.state), []);
}
