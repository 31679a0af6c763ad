//! Opening, closing and losing files.

use super::*;
use crate::call::Handle;
use crate::core::requests::{ASK_AGAIN, acquire, flock, quiesce, release};
use LeaseMode::{Look, Read, Write};

/// A client that has read a file under lease 1, and gives it back with its last request.
fn giving_back() -> Rig {
    let mut rig = Rig::with_open_file(Read, opened(1));
    rig.close(Read);
    rig.with(release::lingering);
    assert_eq!(rig.given_back(), [LeaseId(1)]);
    rig
}

fn make_way(rig: &mut Rig) {
    rig.with(|cx| flock::make_way(cx, FILE));
}

#[test]
fn a_file_that_was_closed_while_its_session_ended_is_given_back_in_the_next_one() {
    let mut rig = giving_back();
    let release = rig.last_request();
    rig.renew_session();
    rig.answer(opened(2));
    rig.answer_to(release, Ok(MdsReply::Done));
    rig.with(release::lingering);
    assert_eq!(rig.given_back(), [LeaseId(2)]);
}

#[test]
fn a_file_is_given_back_however_long_that_takes_and_who_waits_for_it_hears_of_it() {
    let mut rig = giving_back();
    let open = rig.open(Read);
    rig.time_out();
    assert_eq!((rig.given_back(), open.succeeded()), (vec![LeaseId(1)], Some(false)));
}

fn create(rig: &mut Rig) -> Heard<OpenFile> {
    let (parent, name) = (DIRECTORY, "b".into());
    rig.call(|done| Call::Create {
        parent,
        name,
        mode: 0o644,
        uid: 0,
        gid: 0,
        exclusive: false,
        may_wait: false,
        done,
    })
}

fn created() -> Result<MdsReply> {
    Ok(MdsReply::Created { attr: unknown(), lease: Some(LeaseId(3)), first: None, directory: None })
}

/// A client whose program has given up making a file.
fn with_abandoned_create() -> Rig {
    let mut rig = Rig::in_session(10);
    create(&mut rig);
    rig.time_out();
    rig
}

#[test]
fn a_file_that_is_made_at_the_second_try_keeps_the_lease_of_the_first() {
    let mut rig = with_abandoned_create();
    let first = rig.last_request();
    create(&mut rig);
    rig.answer_to(first, created());
    rig.answer(created());
    rig.pass(ASK_AGAIN);
    assert_eq!((rig.given_back(), rig.file().users.count()), (Vec::new(), 1));
}

#[test]
fn a_file_that_a_program_has_given_up_is_not_made_in_the_next_session() {
    let mut rig = with_abandoned_create();
    rig.renew_session();
    assert!(rig.asked().is_empty());
}

#[test]
fn leases_that_come_after_their_callers_have_given_up_are_given_back() {
    fn late<T>(ask: fn(&mut Rig) -> Heard<T>, answer: Result<MdsReply>) -> Vec<LeaseId> {
        let mut rig = Rig::in_session(10);
        let heard = ask(&mut rig);
        (0..2).for_each(|_| rig.time_out());
        assert_eq!(heard.succeeded(), Some(false));
        rig.answer(answer);
        rig.given_back()
    }
    assert_eq!(late(create, created()), [LeaseId(3)]);
    let delegate =
        |rig: &mut Rig| rig.ask(MdsRequest::Delegate { client: ClientId(1), directory: DIRECTORY, files: 2 });
    let (directory, chunks) = (FileAttr::unknown(DIRECTORY, FileKind::Directory), Vec::new());
    let (lease, first_lease) = (LeaseId(9), LeaseId(10));
    let held = wire::mds_api::Delegated { directory, lease, first_file: FILE, first_lease, files: 2, chunks };
    assert_eq!(late(delegate, Ok(MdsReply::Delegated(Box::new(held)))), [10, 11, 9].map(LeaseId));
}

/// The MDS has granted the lease that the file had, and has then got its release.
#[test]
fn a_file_that_is_created_again_while_it_is_given_back_gets_a_new_lease() {
    let mut rig = Rig::with_open_file(Write, opened(3));
    rig.close(Write);
    let heard = create(&mut rig);
    let request = rig.last_request();
    rig.with(release::lingering);
    rig.answer_to(request, created());
    rig.answer(Ok(MdsReply::Done));
    rig.answer(opened(4));
    assert_eq!((heard.succeeded(), rig.file().lease().id()), (Some(true), Some(LeaseId(4))));
}

#[test]
fn an_open_file_outlives_a_metadata_service_that_is_away_for_long_while_a_session_begins() {
    let mut rig = Rig::with_open_file(Write, opened(1));
    rig.renew_session();
    rig.time_out();
    rig.answer(opened(2));
    assert_eq!((rig.file().lease().id(), rig.file().lease().mode()), (Some(LeaseId(2)), Some(Write)));
}

fn flock(rig: &mut Rig) -> Heard<crate::call::Flocked> {
    rig.call(|done| Call::Flock { file: FILE, owner: 1, lock: Some(Write), waits: None, done })
}

#[test]
fn locks_do_not_wait_for_an_absent_metadata_service_for_ever() {
    let ways: [fn(&mut Rig); 2] = [|rig| drop(rig.io.advance(1000 * SECOND)), Rig::lose_session];
    for session_becomes_unsure in ways {
        let mut rig = Rig::with_open_file(Write, opened(1));
        session_becomes_unsure(&mut rig);
        let heard = flock(&mut rig);
        rig.time_out();
        assert_eq!(heard.succeeded(), Some(false));
    }
}

#[test]
fn who_had_locked_a_file_when_the_session_ended_has_lost_it() {
    let mut rig = Rig::with_open_file(Write, opened(1));
    assert_eq!(flock(&mut rig).succeeded(), Some(true));
    rig.renew_session();
    assert!(rig.file().lease().is_lost(), "another host may have locked it since");
}

#[test]
fn a_writer_that_returns_waits_for_readers_to_give_way() {
    let mut rig = Rig::with_open_file(Write, opened(1));
    rig.renew_session();
    rig.io.advance(rig.core.config.busy_wait);
    rig.answer(refusal(Status::FileBusy));
    assert_eq!(rig.file().lease().loss(), None);
}

#[test]
fn the_wait_for_a_dead_holder_does_not_use_up_that_for_the_next_one() {
    for mode in [Write, Read] {
        let mut rig = Rig::in_session(10);
        let (open, wait) = (rig.open(mode), rig.core.config.busy_wait);
        let mut is_failed_by = |status, after| {
            rig.pass(after);
            rig.answer(refusal(status));
            open.succeeded() == Some(false)
        };
        assert!(!is_failed_by(Status::HolderAway, 8 * wait), "{mode:?}");
        assert!(!is_failed_by(Status::FileBusy, wait / 2), "{mode:?}");
        assert!(is_failed_by(Status::FileBusy, wait / 2), "{mode:?}");
    }
}

#[test]
fn who_has_lost_a_file_does_not_get_it_back_when_others_open_it() {
    let can_read = |rig: &mut Rig, by: Handle| {
        rig.call(|done| by.asks(Call::Read { file: FILE, offset: 0, len: 1, done })).succeeded().unwrap()
    };
    let mut rig = Rig::in_session(10);
    let first = rig.open(Read);
    rig.answer(opened(1));
    let old = first.value().handle;
    assert!(can_read(&mut rig, old));
    let request = rig.begin_change();
    rig.revoke(1);
    let second = rig.open(Read);
    rig.answer(opened(2));
    assert_eq!(second.succeeded(), None, "an old request would go on");
    rig.end_change(request);
    rig.pass(ASK_AGAIN);
    rig.answer(opened(2));
    assert_eq!([old, second.value().handle].map(|by| can_read(&mut rig, by)), [false, true]);
}

#[test]
fn a_write_does_not_go_on_if_its_file_was_lost_while_it_waited_for_the_metadata_service() {
    let mut rig = Rig::with_open_file(Write, opened(1));
    rig.file().attr.mode = 0o6755;
    let how = WriteHow { drops_privileges: true, ..WriteHow::default() };
    let write =
        rig.call(|done| Call::Write { file: FILE, offset: 0, data: Buf::from_slice(&[1]), how, done });
    let dropping = rig.last_request();
    rig.revoke(1);
    rig.open(Write);
    rig.answer(opened(2));
    rig.answer_to(dropping, Ok(MdsReply::Attr(unknown())));
    assert_eq!(write.succeeded(), Some(false));
}

/// A file that is open without a lease must not vanish, so the master has to record that first.
#[track_caller]
fn confirm_kept(rig: &mut Rig) {
    assert_eq!(rig.asked_names().last(), Some(&"locks"));
    rig.answer(Ok(MdsReply::Done));
}

#[test]
fn a_shared_reader_goes_on_without_a_lease_while_another_host_writes() {
    let mut rig = Rig::new();
    let open = rig.open(Look);
    rig.answer(opened(0));
    assert_eq!(open.succeeded(), None, "its writer may be about to close it");
    rig.pass(SECOND);
    rig.answer(opened(0));
    confirm_kept(&mut rig);
    assert_eq!(open.succeeded(), Some(true));
    // A refused `open` for writing does not make its knowledge any newer.
    rig.pass(SECOND);
    rig.open(Write);
    rig.answer(refusal(Status::NoSpace));
    rig.with(acquire::tick);
    assert_eq!(rig.asked_names(), ["open"], "it looks again");
    rig.answer(opened(0));
    let stays_shared_read = |lease: u64| {
        rig.pass(SECOND);
        rig.with(acquire::tick);
        rig.answer(opened(lease));
        rig.file().lease().is_shared_read()
    };
    assert_eq!([0, 0, 2].map(stays_shared_read), [true, true, false]);
    make_way(&mut rig);
    assert_eq!((rig.given_back(), rig.file().lease().is_shared_read()), (vec![LeaseId(2)], true));
    // A file that is open for more than shared reads keeps its lease.
    rig.open(Read);
    rig.answer(opened(3));
    make_way(&mut rig);
    assert_eq!(rig.given_back(), [LeaseId(2)]);
}

#[test]
fn a_shared_reader_sees_no_old_pages_when_the_metadata_service_does_not_answer() {
    let (mut rig, (tell, hear)) = (Rig::new(), channel());
    rig.core = rig.core.on_lease_lost(Box::new(move |file| tell.send(file).unwrap()));
    rig.open(Look);
    rig.pass(Duration::from_millis(500));
    rig.answer(opened(0));
    confirm_kept(&mut rig);
    let dropped = [(); 4].map(|()| {
        rig.pass(Duration::from_millis(700));
        rig.with(acquire::tick);
        hear.try_iter().count()
    });
    assert_eq!(dropped, [0, 0, 1, 0], "after two seconds");
}

#[test]
fn attributes_that_came_with_a_lease_hold_for_a_moment_and_until_a_change() {
    let asks_after = |happens: fn(&mut Rig)| {
        let mut rig = Rig::with_open_file(Look, opened(1));
        happens(&mut rig);
        let before = rig.mds_requests();
        rig.call(|done| Call::GetAttr { file: FILE, done });
        rig.mds_requests() > before
    };
    assert!(!asks_after(|_| ()));
    let changes: [fn(&mut Rig); 5] = [
        |rig| rig.pass(Duration::from_millis(50)),
        Rig::lose_session,
        // Others may write to it.
        |rig| {
            make_way(rig);
            confirm_kept(rig);
        },
        |rig| rig.grow_to(0),
        |rig| {
            rig.call(|done| Call::Unlink { parent: wire::ROOT, name: "a".into(), done });
            rig.answer(Ok(MdsReply::Done));
        },
    ];
    for (n, change) in changes.into_iter().enumerate() {
        assert!(asks_after(change), "{n}");
    }
}

#[test]
fn a_shared_reader_does_not_rely_on_an_old_size() {
    let mut rig = Rig::new();
    rig.open(Look);
    rig.pass(SECOND);
    rig.answer(opened(0));
    confirm_kept(&mut rig);
    assert_eq!(rig.read(1).succeeded(), Some(true), "it is empty");
    rig.pass(SECOND);
    let read = rig.read(1);
    assert_eq!(read.succeeded(), None, "it may have grown");
    rig.answer(Ok(MdsReply::Attr(unknown())));
    assert_eq!(read.succeeded(), Some(true));
}

#[test]
fn a_reader_that_wants_to_write_makes_way_for_another_one() {
    let mut rig = Rig::with_open_file(Look, opened(1));
    rig.open(Write);
    make_way(&mut rig);
    confirm_kept(&mut rig);
    assert_eq!(rig.given_back(), [LeaseId(1)]);
}

#[test]
fn a_write_that_hangs_does_not_make_others_wait_for_a_clone_for_ever() {
    let mut rig = Rig::with_open_file(Write, opened(1));
    rig.set_size(8192, false);
    rig.begin_change();
    let pause = rig.request::<()>(quiesce::Quiesce { file: FILE });
    rig.write(4096, block(), false);
    assert!(rig.parts().is_empty());
    rig.pass(5 * SECOND);
    assert_eq!(
        (rig.parts().len(), rig.file().changes.is_paused(), pause.succeeded()),
        (1, false, Some(true))
    );
}

#[test]
fn the_kernel_keeps_the_pages_of_a_file_that_its_writer_has_truncated() {
    let pages_after = |is_open: bool| {
        let mut rig = Rig::new();
        if is_open {
            rig.open(Write);
        }
        rig.truncate_to_nothing();
        rig.answer(opened(1));
        rig.answer(Ok(MdsReply::Attr(unknown())));
        rig.file().coherence.pages()
    };
    assert_eq!([true, false].map(pages_after), [Pages::Good, Pages::PassedBy]);
}

#[test]
fn the_kernel_writes_mapped_pages_back_when_a_file_is_opened_to_be_read() {
    let mut rig = Rig::with_open_file(Write, opened(1));
    rig.file().coherence.set_pages(Pages::Good);
    assert_eq!([Look, Write].map(|mode| rig.open(mode).value().keeps_pages), [false, true]);
}

#[test]
fn a_lock_that_must_not_wait_is_refused_if_another_host_writes_to_the_file_in_the_next_session() {
    let mut rig = Rig::with_open_file(Look, opened(1));
    rig.lose_session();
    let heard = flock(&mut rig);
    rig.open_session(2, 1000);
    rig.answer(opened(0));
    confirm_kept(&mut rig);
    assert_eq!(heard.result(), Some(Ok(crate::call::Flocked::Busy)));
}
