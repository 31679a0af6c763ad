//! Finding the master, and requests across the end of a session.

use super::*;
use crate::config::TICK;
use shards::sim::NetAsk;
use wire::mds_api::MOST_ANSWERS;
use wire::{Head, Kind, encode};

fn break_connection(rig: &mut Rig) {
    let conn = rig.core.session.conn().expect("there is one");
    rig.core.handle(Event::Closed { conn, why: String::new() }, &mut rig.io);
}

fn receive(rig: &mut Rig, frame: Frame) {
    rig.with(|cx| {
        let (session, mut env) = cx.session_with_env();
        session.on_frame(&mut env, frame);
    });
}

fn tick(rig: &mut Rig) {
    rig.with(|cx| {
        let (session, mut env) = cx.session_with_env();
        session.tick(&mut env);
    });
}

#[test]
fn what_may_have_been_done_before_a_session_ended_is_not_done_again_in_the_next_one() {
    let mut rig = Rig::in_session(10);
    let (client, directory) = (ClientId(1), false);
    let unlink = |name: &str| MdsRequest::Unlink { client, parent: FILE, name: name.into(), directory };
    let a = rig.ask(unlink("a"));
    let enter = rig.ask(MdsRequest::Enter { client, directory: FILE, changes: Vec::new(), times_ns: None });
    let stat = rig.ask(MdsRequest::StatFs);
    break_connection(&mut rig);
    let b = rig.ask(unlink("b"));
    rig.renew_session();
    assert_eq!([a, enter, stat, b].map(|heard| heard.succeeded()), [Some(false), Some(false), None, None]);
    assert!(matches!(rig.asked()[..], [MdsRequest::StatFs, MdsRequest::Unlink { name, .. }] if name == "b"));
}

#[test]
fn a_name_that_may_have_been_made_in_the_last_session_is_not_taken_for_that_of_another_program() {
    let mut rig = Rig::in_session(10);
    let make = |rig: &mut Rig| {
        let (kind, name, target) = (FileKind::Directory, "lock".into(), String::new());
        rig.call(|done| Call::Make { parent: wire::ROOT, name, kind, mode: 0, uid: 0, gid: 0, target, done })
    };
    let sent = make(&mut rig);
    break_connection(&mut rig);
    let never_sent = make(&mut rig);
    rig.renew_session();
    (0..2).for_each(|_| rig.answer(refusal(Status::Exists)));
    assert_eq!(
        [sent, never_sent].map(|heard| heard.result().unwrap().unwrap_err().errno()),
        [libc::EIO, libc::EEXIST]
    );
}

#[test]
fn a_note_of_a_later_version_is_passed_over() {
    let mut rig = Rig::in_session(10);
    receive(&mut rig, Frame::new(Head::new(Kind::ClientNote, 0), &[0xff; 16], Buf::empty()));
    assert_eq!(rig.core.session.master(), Some(MASTER));
}

#[test]
fn a_master_that_vanishes_is_left_for_another_server_and_one_that_lets_wait_is_not() {
    let other = SocketAddr::from(([10, 0, 0, 2], 2510));
    let core = ClientCore::new(ClientConfig::new("c", Credentials::Open, vec![MASTER, other]));
    let mut rig = Rig { core, io: TestIo::new(1) };
    rig.open_session(1, 10);
    rig.core.session.begin_after_for_test(1); // The master's turn would be next.
    rig.ask(MdsRequest::StatFs);
    let mut server_after = |ticks: u32, lives: bool| {
        for _ in 0..ticks {
            rig.io.advance(TICK);
            tick(&mut rig);
            let is_asked = rig.io.net.drain(..).any(|ask| matches!(ask, NetAsk::Send(..)));
            if is_asked && lives {
                receive(&mut rig, Frame::bare(Head::new(Kind::Pong, 0)));
            }
        }
        rig.core.session.server()
    };
    assert_eq!(server_after(50, true), Some(MASTER));
    assert_eq!(server_after(16, false), Some(other));
}

#[test]
fn a_long_search_for_the_master_pauses_unless_a_request_waits() {
    let mut rig = Rig::in_session(10);
    break_connection(&mut rig);
    rig.with(|cx| {
        let (session, mut env) = cx.session_with_env();
        session.connect(&mut env);
    });
    rig.io.advance(TICK * 100);
    break_connection(&mut rig);
    let ticks_until_dial = |rig: &mut Rig| {
        (1..20).find(|_| {
            rig.io.advance(TICK);
            rig.with(events::tick);
            rig.core.session.conn().is_some()
        })
    };
    assert_eq!(ticks_until_dial(&mut rig), Some(10));
    break_connection(&mut rig);
    rig.ask(MdsRequest::StatFs);
    assert_eq!(ticks_until_dial(&mut rig), Some(1));
}

#[test]
fn a_host_that_has_slept_does_not_trust_its_session_before_it_has_asked_again() {
    let mut rig = Rig::in_session(10);
    rig.with(|cx| {
        let (session, mut env) = cx.session_with_env();
        session.probe_for_test(&mut env);
    });
    let before = rig.core.session.probe_number();
    tick(&mut rig);
    assert!(rig.core.session.is_sure(rig.io.now()));
    rig.io.slept_ms = 600_000;
    tick(&mut rig);
    let is_sure = [before, rig.core.session.probe_number()].map(|probe| {
        let (revoked, mds, taken_out) = Default::default();
        let alive = MdsReply::Alive { revoked, mds, certificate: None, silence_timeout_ms: 3000, taken_out };
        receive(
            &mut rig,
            Frame::new(Head::new(Kind::MdsReply, probe.unwrap()), &encode!(&alive), Buf::empty()),
        );
        rig.core.session.is_sure(rig.io.now())
    });
    assert_eq!(is_sure, [false, true]);
}

#[test]
fn a_client_that_stood_still_gives_nothing_up_before_it_has_read_the_answers() {
    let mut rig = Rig::in_session(10);
    rig.open(LeaseMode::Read);
    rig.answer(opened_with_chunk(1));
    rig.set_size(4096, false);
    rig.read(4096);
    rig.ask(MdsRequest::StatFs);
    rig.with(events::tick);
    rig.io.advance(rig.core.config.io_timeout * 2);
    rig.with(events::tick);
    let closes = rig.io.net.iter().any(|ask| matches!(ask, NetAsk::Close(_)));
    assert_eq!((rig.parts().len(), rig.asked().len(), closes), (1, 1, false));
    assert!(!rig.core.session.is_sure(rig.io.now()));
}

fn unlink(rig: &mut Rig) -> Heard<MdsReply> {
    rig.ask(MdsRequest::Unlink { client: ClientId(1), parent: FILE, name: "a".into(), directory: false })
}

fn confirm(rig: &mut Rig, number: u64) {
    receive(rig, Frame::new(Head::new(Kind::MdsReply, number), &encode!(&MdsReply::Done), Buf::empty()));
}

fn unsent(rig: &Rig) -> usize {
    rig.core.session.calls().filter(|call| call.sent().is_none()).count()
}

/// So many changes are sent at once, and succeed.
fn overtake(rig: &mut Rig, changes: usize) {
    for _ in 0..changes {
        unlink(rig);
        assert_eq!(unsent(rig), 0);
        let number = rig.last_request();
        confirm(rig, number);
    }
}

#[test]
fn a_change_waits_while_its_answer_would_displace_one_that_has_not_arrived() {
    let mut rig = Rig::in_session(10);
    let _changes: Vec<_> = (0..MOST_ANSWERS + 2).map(|_| unlink(&mut rig)).collect();
    rig.ask(MdsRequest::StatFs);
    assert_eq!(unsent(&rig), 2);
    break_connection(&mut rig);
    rig.open_session(1, 10);
    let numbers = rig.core.session.numbers();
    assert_eq!(unsent(&rig), 2, "the last master may have carried out the first ones");
    confirm(&mut rig, numbers[0]);
    assert_eq!(unsent(&rig), 1);
    confirm(&mut rig, numbers[2]);
    assert_eq!(unsent(&rig), 0, "the master delays the second one, so it has not carried that out");
}

#[test]
fn a_create_that_opens_an_existing_file_too_is_repeated_when_its_answer_is_forgotten() {
    for (exclusive, outcome) in [(false, None), (true, Some(false))] {
        let mut rig = Rig::in_session(10);
        let delayed = rig.ask(MdsRequest::Create {
            client: ClientId(1),
            parent: FILE,
            name: "a".into(),
            kind: FileKind::File,
            mode: 0,
            uid: 0,
            gid: 0,
            symlink_target: String::new(),
            exclusive,
            open: true,
        });
        overtake(&mut rig, MOST_ANSWERS);
        break_connection(&mut rig);
        rig.open_session(1, 10);
        assert_eq!((delayed.succeeded(), unsent(&rig)), (outcome, 0));
    }
}

#[test]
fn a_change_that_the_master_delays_stops_no_others_and_is_repeated_only_while_it_would_be_remembered() {
    for (later, outcome) in [(MOST_ANSWERS - 1, None), (MOST_ANSWERS, Some(false))] {
        let mut rig = Rig::in_session(10);
        let delayed = unlink(&mut rig);
        overtake(&mut rig, later);
        break_connection(&mut rig);
        rig.open_session(1, 10);
        assert_eq!((delayed.succeeded(), unsent(&rig)), (outcome, 0));
    }
}
