//! What the client does when the metadata service answers, refuses or is silent: sessions, leases, sizes, locks, names.

use super::*;
use crate::call::{Call, Handle, OpenFile, SeekFor, WriteHow};
use crate::config::{ClientConfig, TICK};
use crate::core::file::Pages;
use crate::core::file::io::Durable;
use crate::core::namespace::{NewFile, NewName};
use crate::core::parts::Job;
use crate::data::LaneHost;
use shards::sim::{NetAsk, TestIo};
use shards::{Event, Node};
use std::sync::mpsc::{Receiver, channel};
use wire::auth::Credentials;
use wire::data::block_crcs;
use wire::mds_api::{
    AttrChange, ChangedDirectory, ChunkMap, Delegated, DirEntry, FileAttr, FileKind, LeaseMode,
};
use wire::{ChunkId, CsId, DataMeta, Epoch, Grant, LeaseId, Replica, Role};

const FILE: FileId = FileId(5);
const DIRECTORY: FileId = FileId(7);

fn opened(lease: u64) -> crate::Result<MdsReply> {
    let attr = FileAttr::unknown(FILE, FileKind::File);
    Ok(MdsReply::Opened { attr, lease: LeaseId(lease), written_by: LeaseId(0), first: None })
}

/// The same with the first chunk of the file, which is on one server.
fn opened_with_chunk(lease: u64) -> crate::Result<MdsReply> {
    let attr = FileAttr::unknown(FILE, FileKind::File);
    let first = Some(Box::new(first_chunk()));
    Ok(MdsReply::Opened { attr, lease: LeaseId(lease), written_by: LeaseId(0), first })
}

fn first_chunk() -> ChunkMap {
    let addr = SocketAddr::from(([10, 0, 0, 1], 20_000));
    let replica = Replica { cs: CsId(1), addr, role: Role::InSync };
    let grant = Grant { replicas: vec![replica], min_replicas: 1 };
    ChunkMap { index: 0, chunk: ChunkId(1), epoch: Epoch(1), grant, file: FILE, is_shared: false }
}

/// A shard answers the part's attempt.
fn answer_part(core: &mut ClientCore, io: &mut TestIo, part: u64, answer: Frame) {
    let id = core.parts[&part].attempt.unwrap();
    let flight = core.lanes.own.links.cancel(id).unwrap();
    let end = flight.attempt.check(answer);
    core.part_attempted(io, flight.report(id, end));
}

/// What a caller hears: whether its request has succeeded.
fn heard<T: 'static>() -> (Then<T>, Receiver<bool>) {
    let (tell, hear) = channel();
    let told: Then<T> = Box::new(move |_, _, result| tell.send(result.is_ok()).unwrap());
    (told, hear)
}

/// A client that has opened the file, and got this answer.
fn with_open_file(io: &mut TestIo, mode: LeaseMode, answer: crate::Result<MdsReply>) -> ClientCore {
    let mut core = ClientCore::new(ClientConfig::new("c", Credentials::Open, Vec::new()));
    core.open(io, FILE, mode, Box::new(|_, _, _| ()));
    core.mds_finish(io, core.mds.last_request, answer);
    core
}

/// A client in a session with the master, and the master's address.
fn with_master(io: &mut TestIo) -> (ClientCore, SocketAddr) {
    let master = SocketAddr::from(([10, 0, 0, 1], 2510));
    let mut core = ClientCore::new(ClientConfig::new("c", Credentials::Open, vec![master]));
    core.mds.link =
        Some(Link { dialer: Dialer::open_for_test(io, master), addr: master, phase: Phase::Ready });
    core.mds.version = wire::frame::VERSION;
    (core.mds.client, core.mds.lease_timeout) = (Some(ClientId(1)), Duration::from_secs(10));
    core.update_lanes(io);
    (core, master)
}

/// A client that has read a file under lease 1, and gives it back with its last request.
fn giving_back(io: &mut TestIo) -> ClientCore {
    let mut core = with_open_file(io, LeaseMode::Read, opened(1));
    core.close(io, FILE, LeaseMode::Read, Box::new(|_, _, _| ()));
    core.release_unused(io);
    assert_eq!(given_back(&core), [LeaseId(1)]);
    core
}

/// Leases that are being given back to the metadata service.
fn given_back(core: &ClientCore) -> Vec<LeaseId> {
    let mut given_back = Vec::new();
    for pending in core.mds.pending.values() {
        if let MdsRequest::Release { leases, .. } = &pending.request {
            given_back.extend(leases.iter().map(|released| released.lease));
        }
    }
    given_back
}

#[test]
fn a_file_that_was_closed_while_its_session_ended_is_given_back_in_the_next_one() {
    let mut io = TestIo::new(1);
    let mut core = giving_back(&mut io);
    let release = core.mds.last_request;
    core.leases_lost_with_session();
    core.leases_recover(&mut io);
    core.mds_finish(&mut io, core.mds.last_request, opened(2));
    core.mds_finish(&mut io, release, Ok(MdsReply::Done));
    core.release_unused(&mut io);
    assert_eq!(given_back(&core), [LeaseId(2)]);
}

#[test]
fn a_file_is_given_back_however_long_that_takes_and_who_waits_for_it_hears_of_it() {
    let mut io = TestIo::new(1);
    let mut core = giving_back(&mut io);
    let (told, hear) = heard();
    core.open(&mut io, FILE, LeaseMode::Read, told);
    io.advance(core.config.io_timeout);
    let now = io.now();
    core.mds_expire(&mut io, now);
    assert_eq!((given_back(&core), hear.try_recv()), (vec![LeaseId(1)], Ok(false)));
}

fn create(core: &mut ClientCore, io: &mut TestIo, told: Then<OpenFile>) {
    let (parent, name) = (DIRECTORY, "b".into());
    let new = NewFile { parent, name, mode: 0o644, uid: 0, gid: 0, exclusive: false, may_wait: false };
    core.create(io, new, told);
}

fn created() -> MdsReply {
    let attr = FileAttr::unknown(FILE, FileKind::File);
    MdsReply::Created { attr, lease: Some(LeaseId(3)), first: None, directory: None }
}

/// A client whose program has given up making a file, and the number of that request.
fn with_abandoned_create(io: &mut TestIo) -> (ClientCore, u64) {
    let (mut core, _) = with_master(io);
    create(&mut core, io, Box::new(|_, _, _| ()));
    io.advance(core.config.io_timeout);
    let (now, request) = (io.now(), core.mds.last_request);
    core.mds_expire(io, now);
    (core, request)
}

#[test]
fn a_file_that_is_made_at_the_second_try_keeps_the_lease_of_the_first() {
    let mut io = TestIo::new(1);
    let (mut core, first) = with_abandoned_create(&mut io);
    create(&mut core, &mut io, Box::new(|_, _, _| ()));
    for request in [first, core.mds.last_request] {
        core.mds_finish(&mut io, request, Ok(created()));
    }
    io.advance(ASK_AGAIN).into_iter().for_each(|timer| core.on_timer(&mut io, timer));
    assert_eq!((given_back(&core), core.files[&FILE].writers), (Vec::new(), 1));
}

#[test]
fn a_file_that_a_program_has_given_up_is_not_made_in_the_next_session() {
    let mut io = TestIo::new(1);
    let (mut core, _) = with_abandoned_create(&mut io);
    core.mds_end_late(&mut io);
    assert!(core.mds.pending.is_empty());
}

#[test]
fn leases_that_come_after_their_callers_have_given_up_are_given_back() {
    let late = |ask: fn(&mut ClientCore, &mut TestIo, Then<OpenFile>), answer: MdsReply| {
        let mut io = TestIo::new(1);
        let (mut core, _) = with_master(&mut io);
        let (told, hear) = heard();
        ask(&mut core, &mut io, told);
        let request = core.mds.last_request;
        for _ in 0..2 {
            io.advance(core.config.io_timeout);
            let now = io.now();
            core.mds_expire(&mut io, now);
        }
        assert_eq!(hear.try_iter().collect::<Vec<_>>(), [false]);
        core.mds_finish(&mut io, request, Ok(answer));
        given_back(&core)
    };
    assert_eq!(late(create, created()), [LeaseId(3)]);
    let delegate = |core: &mut ClientCore, io: &mut TestIo, told: Then<OpenFile>| {
        let request = MdsRequest::Delegate { client: ClientId(1), directory: DIRECTORY, files: 2 };
        core.mds_ask(io, request, Box::new(|core, io, reply| told(core, io, Err(reply.unwrap_err()))));
    };
    let (directory, chunks) = (FileAttr::unknown(DIRECTORY, FileKind::Directory), Vec::new());
    let (lease, first_lease) = (LeaseId(9), LeaseId(10));
    let held = Delegated { directory, lease, first_file: FILE, first_lease, files: 2, chunks };
    assert_eq!(late(delegate, MdsReply::Delegated(Box::new(held))), [10, 11, 9].map(LeaseId));
}

#[test]
fn an_open_file_outlives_a_metadata_service_that_is_away_for_long_while_a_session_begins() {
    let mut io = TestIo::new(1);
    let mut core = with_open_file(&mut io, LeaseMode::Write, opened(1));
    core.leases_lost_with_session();
    core.leases_recover(&mut io);
    io.advance(core.config.io_timeout);
    let now = io.now();
    core.mds_expire(&mut io, now);
    core.mds_finish(&mut io, core.mds.last_request, opened(2));
    assert_eq!(core.files[&FILE].lease, Some((LeaseId(2), LeaseMode::Write)));
}

#[test]
fn locks_do_not_wait_for_an_absent_metadata_service_for_ever() {
    let fails_after = |happens: fn(&mut ClientCore, &mut TestIo)| {
        let mut io = TestIo::new(1);
        let mut core = with_open_file(&mut io, LeaseMode::Write, opened(1));
        happens(&mut core, &mut io);
        let (told, hear) = heard();
        core.flock(&mut io, FILE, 1, Some(LeaseMode::Write), None, told);
        io.advance(core.config.io_timeout);
        let now = io.now();
        core.mds_expire(&mut io, now);
        hear.try_recv() == Ok(false)
    };
    assert!(fails_after(|_, _| ()));
    assert!(fails_after(|core, io| {
        core.mds.lost_at = Some(io.now());
        core.leases_lost_with_session();
    }));
}

#[test]
fn who_had_locked_a_file_when_the_session_ended_has_lost_it() {
    let mut io = TestIo::new(1);
    let mut core = with_open_file(&mut io, LeaseMode::Write, opened(1));
    (core.mds.client, core.mds.lease_timeout) = (Some(ClientId(1)), Duration::from_secs(10));
    core.flock(&mut io, FILE, 1, Some(LeaseMode::Write), None, Box::new(|_, _, _| ()));
    core.leases_lost_with_session();
    core.leases_recover(&mut io);
    assert!(core.files[&FILE].lost.is_some(), "another host may have locked it since");
}

#[test]
fn a_writer_that_returns_waits_for_readers_to_give_way() {
    let mut io = TestIo::new(1);
    let mut core = with_open_file(&mut io, LeaseMode::Write, opened(1));
    core.leases_lost_with_session();
    core.leases_recover(&mut io);
    io.advance(core.config.busy_wait);
    let busy = Err(ClientError::refused(Status::FileBusy, ""));
    core.mds_finish(&mut io, core.mds.last_request, busy);
    assert_eq!(core.files[&FILE].lost, None);
}

#[test]
fn the_wait_for_a_dead_holder_does_not_use_up_that_for_the_next_one() {
    for mode in [LeaseMode::Write, LeaseMode::Read] {
        let mut io = TestIo::new(1);
        let (mut core, _) = with_master(&mut io);
        let ((then, outcome), wait) = (heard(), core.config.busy_wait);
        let until = io.now().after(wait);
        core.open(&mut io, FILE, mode, then);
        let mut is_failed_by = |status, after| {
            io.advance(after);
            core.ask_lease(&mut io, FILE, mode, LeaseId(0), until);
            core.mds_finish(&mut io, core.mds.last_request, Err(ClientError::refused(status, "")));
            outcome.try_recv() == Ok(false)
        };
        assert!(!is_failed_by(Status::HolderAway, 8 * wait), "{mode:?}");
        assert!(!is_failed_by(Status::FileBusy, wait / 2), "{mode:?}");
        assert!(is_failed_by(Status::FileBusy, wait / 2), "{mode:?}");
    }
}

#[test]
fn what_may_have_been_done_before_a_session_ended_is_not_done_again_in_the_next_one() {
    let mut io = TestIo::new(1);
    let (mut core, master) = with_master(&mut io);
    core.mds.had_session = true;
    let (tell, hear) = channel();
    let ask = |core: &mut ClientCore, io: &mut TestIo, request: MdsRequest| {
        let tell = tell.clone();
        core.mds_ask(io, request, Box::new(move |_, _, reply| tell.send(reply.is_err()).unwrap()));
    };
    let (client, directory) = (ClientId(1), false);
    let unlink = |name: &str| MdsRequest::Unlink { client, parent: FILE, name: name.into(), directory };
    ask(&mut core, &mut io, unlink("a"));
    let (changes, times_ns) = (Vec::new(), None);
    ask(&mut core, &mut io, MdsRequest::Enter { client, directory: FILE, changes, times_ns });
    ask(&mut core, &mut io, MdsRequest::StatFs);
    core.mds_lost(&mut io, String::new());
    ask(&mut core, &mut io, unlink("b"));
    core.mds.link =
        Some(Link { dialer: Dialer::open_for_test(&mut io, master), addr: master, phase: Phase::Probing });
    let (client, taken_out) = (ClientId(2), Vec::new());
    core.mds_probed(&mut io, MdsReply::Session { client, lease_timeout_ms: 10_000, taken_out });
    assert_eq!(hear.try_iter().collect::<Vec<_>>(), [true], "whether a is gone is not known");
    let sent: Vec<&MdsRequest> = core.mds.pending.values().map(|pending| &pending.request).collect();
    assert!(matches!(sent[..], [MdsRequest::StatFs, MdsRequest::Unlink { name, .. }] if name == "b"));
}

#[test]
fn a_request_waits_for_a_silent_chunk_server_once_and_asks_for_another_from_then_on() {
    let mut io = TestIo::new(1);
    let mut core = with_open_file(&mut io, LeaseMode::Read, opened_with_chunk(1));
    core.transfer(&mut io, FILE, 0, 4096, Job::Read, Box::new(|_, _, _| ()));
    io.advance(core.config.silence);
    core.lanes.own.links.tick(&mut io);
    core.deliver(&mut io);
    assert_eq!(core.stats.refreshes, 1);
    // The metadata servers have not noticed yet, and their new master has never seen the server. It is tried again
    // meanwhile.
    let mut map = first_chunk();
    map.grant.replicas[0].addr.set_port(0);
    core.mds_finish(&mut io, core.mds.last_request, Ok(MdsReply::Maps { chunks: vec![map] }));
    for timer in io.advance(Duration::from_secs(1)) {
        core.handle(Event::Timer { id: timer }, &mut io);
    }
    core.count_own_lane();
    assert_eq!((core.stats.connects, core.stats.refreshes), (2, 2));
}

/// The file shared it when its map was asked for.
#[test]
fn a_chunk_that_two_other_files_share_by_now_is_not_read() {
    let mut io = TestIo::new(1);
    let mut core = with_open_file(&mut io, LeaseMode::Read, opened_with_chunk(1));
    core.transfer(&mut io, FILE, 0, 4096, Job::Read, Box::new(|_, _, _| ()));
    let part = *core.parts.keys().next().unwrap();
    let refused = Head::new(Kind::Read, 0).reply(Kind::ReadDone, Status::OldEpoch);
    answer_part(&mut core, &mut io, part, Frame::bare(refused));
    let theirs = ChunkMap { epoch: Epoch(2), file: FileId(6), is_shared: true, ..first_chunk() };
    core.mds_finish(&mut io, core.mds.last_request, Ok(MdsReply::Maps { chunks: vec![theirs] }));
    let asked = &core.mds.pending[&core.mds.last_request].request;
    assert!(matches!(asked, MdsRequest::Map { .. }), "{asked:?}");
}

#[test]
fn a_write_that_is_refused_because_its_session_has_ended_goes_on_in_the_next_one() {
    let mut io = TestIo::new(1);
    let mut core = with_open_file(&mut io, LeaseMode::Write, opened_with_chunk(1));
    let data = shards::Buf::from_slice(&[1; 4096]);
    core.transfer(&mut io, FILE, 0, 4096, Job::Write(data), Box::new(|_, _, _| ()));
    let part = *core.parts.keys().next().unwrap();
    let refused = Head::new(Kind::Write, 0).reply(Kind::WriteDone, Status::LeaseLost);
    answer_part(&mut core, &mut io, part, Frame::bare(refused));
    core.leases_lost_with_session();
    core.mds_ready(&mut io);
    core.leases_recover(&mut io);
    core.mds_finish(&mut io, core.mds.last_request, opened_with_chunk(2));
    assert_eq!(core.parts[&part].lease, LeaseId(2));
}

#[test]
fn a_new_session_has_new_connections_to_chunk_servers() {
    let mut io = TestIo::new(1);
    let mut core = with_open_file(&mut io, LeaseMode::Write, opened_with_chunk(1));
    core.transfer(&mut io, FILE, 0, 4096, Job::Read, Box::new(|_, _, _| ()));
    core.mds.had_session = true;
    core.leases_lost_with_session();
    let (client, taken_out) = (ClientId(2), Vec::new());
    core.mds_probed(&mut io, MdsReply::Session { client, lease_timeout_ms: 10_000, taken_out });
    core.mds_finish(&mut io, core.mds.last_request, opened_with_chunk(2));
    core.deliver(&mut io);
    core.count_own_lane();
    assert_eq!((core.stats.connects, core.stats.refreshes), (2, 0));
}

#[test]
fn reads_and_discards_do_not_fail_with_a_write_that_gets_no_chunk() {
    let outcomes = |refusal: Status| {
        let mut io = TestIo::new(1);
        let mut core = with_open_file(&mut io, LeaseMode::Write, opened(1));
        (core.mds.client, core.mds.lease_timeout) = (Some(ClientId(1)), Duration::from_secs(100));
        core.files.get_mut(&FILE).unwrap().slots.entry(0).or_default().known = true;
        let heard = [Job::Write(shards::Buf::from_slice(&[1; 4096])), Job::Read, Job::Zero].map(|job| {
            let (told, hear) = heard();
            core.transfer(&mut io, FILE, 0, 4096, job, told);
            hear
        });
        io.advance(Duration::from_secs(10));
        core.mds_finish(&mut io, core.mds.last_request, Err(ClientError::refused(refusal, "")));
        for timer in io.advance(Duration::from_secs(1)) {
            core.on_timer(&mut io, timer);
        }
        heard.map(|hear| hear.try_recv().ok())
    };
    assert_eq!(outcomes(Status::NoSpace), [Some(false), Some(true), Some(true)]);
    assert_eq!(outcomes(Status::TooFewServers), [None, Some(true), Some(true)], "the write waits");
    assert_eq!(outcomes(Status::Busy), [None, Some(true), Some(true)], "the write asks again");
}

#[test]
fn a_vast_hole_is_punched_in_little_memory() {
    let mut io = TestIo::new(1);
    let mut core = with_open_file(&mut io, LeaseMode::Write, opened(1));
    let f = core.files.get_mut(&FILE).unwrap();
    (f.size, f.tail_clean) = (10_000 * f.chunk_bytes(), true);
    let (told, hear) = heard();
    let len = f.chunk_bytes() << 31;
    core.zero(&mut io, FILE, 0, len, false, told);
    for _ in 0..1000 {
        assert!(core.parts.len() <= 256 && core.files[&FILE].slots.len() <= 512);
        all_are_holes(&mut core, &mut io);
    }
    assert_eq!((hear.try_recv(), core.files[&FILE].size), (Ok(true), len));
}

#[test]
fn data_is_sought_up_to_the_end_of_the_largest_file_in_little_memory() {
    let mut io = TestIo::new(1);
    let mut core = with_open_file(&mut io, LeaseMode::Read, opened(1));
    let f = core.files.get_mut(&FILE).unwrap();
    f.size = f.max_bytes();
    let (told, hear) = heard();
    let from = f.size - 10_001 * f.chunk_bytes();
    core.seek(&mut io, FILE, from..u64::MAX, SeekFor::Data, told);
    for _ in 0..1000 {
        assert!(core.files[&FILE].slots.len() <= 512);
        all_are_holes(&mut core, &mut io);
    }
    assert_eq!(hear.try_recv(), Ok(true));
}

/// Answers all requests, which ask for maps, and lets the client go on.
fn all_are_holes(core: &mut ClientCore, io: &mut TestIo) {
    for request in core.mds.requests(|_| true) {
        core.mds_finish(io, request, Ok(MdsReply::Maps { chunks: Vec::new() }));
    }
    for timer in io.advance(Duration::ZERO) {
        core.on_timer(io, timer);
    }
}

#[test]
fn a_read_is_not_answered_once_another_host_may_have_the_file() {
    let is_answered_after = |pause: Duration| {
        let mut io = TestIo::new(1);
        let mut core = with_open_file(&mut io, LeaseMode::Read, opened_with_chunk(1));
        (core.mds.client, core.mds.lease_timeout) = (Some(ClientId(1)), Duration::from_secs(10));
        let (told, hear) = heard();
        core.transfer(&mut io, FILE, 0, 4096, Job::Read, told);
        let part = *core.parts.keys().next().unwrap();
        io.advance(pause);
        let data = shards::Buf::from_slice(&[1; 4096]);
        let meta = DataMeta { crcs: block_crcs(&data).collect(), ..DataMeta::default() };
        let head = Head::new(Kind::Read, 0).reply(Kind::ReadDone, Status::Ok);
        answer_part(&mut core, &mut io, part, Frame::data(head, &meta, data));
        hear.try_recv() == Ok(true)
    };
    assert_eq!([1, 10].map(|s| is_answered_after(Duration::from_secs(s))), [true, false]);
}

#[test]
fn who_has_lost_a_file_does_not_get_it_back_when_others_open_it() {
    let mut io = TestIo::new(1);
    let mut core = ClientCore::new(ClientConfig::new("c", Credentials::Open, Vec::new()));
    let (tell, hear) = channel();
    let open = |core: &mut ClientCore, io: &mut TestIo| {
        let tell = tell.clone();
        let then: Then<OpenFile> = Box::new(move |_, _, opened| tell.send(opened.unwrap().handle).unwrap());
        core.open(io, FILE, LeaseMode::Read, then);
    };
    let granted = |core: &mut ClientCore, io: &mut TestIo, lease: u64| {
        core.mds_finish(io, core.mds.last_request, opened(lease));
        hear.try_recv().ok()
    };
    let can_read = |core: &mut ClientCore, io: &mut TestIo, by: Handle| {
        let (tell, hear) = channel();
        let done = Box::new(move |data: crate::Result<shards::Buf>| tell.send(data.is_ok()).unwrap());
        core.on_call(io, by.asks(Call::Read { file: FILE, offset: 0, len: 1, done }));
        hear.try_recv().unwrap()
    };
    open(&mut core, &mut io);
    let old = granted(&mut core, &mut io, 1).unwrap();
    assert!(can_read(&mut core, &mut io, old));
    let request = core.op_begin(FILE, false).unwrap();
    core.leases_revoked(&mut io, &[LeaseId(1)]);
    open(&mut core, &mut io);
    assert_eq!(granted(&mut core, &mut io, 2), None, "an old request would go on");
    core.op_end(&mut io, FILE, request);
    let (_, again) = core.alarms.pop_last().unwrap();
    again(&mut core, &mut io);
    let new = granted(&mut core, &mut io, 2).unwrap();
    assert_eq!([old, new].map(|by| can_read(&mut core, &mut io, by)), [false, true]);
}

#[test]
fn a_write_does_not_go_on_if_its_file_was_lost_while_it_waited_for_the_metadata_service() {
    let mut io = TestIo::new(1);
    let mut core = with_open_file(&mut io, LeaseMode::Write, opened(1));
    core.files.get_mut(&FILE).unwrap().attr.mode = 0o6755;
    let (tell, hear) = channel();
    let done = Box::new(move |written: crate::Result<()>| tell.send(written.is_ok()).unwrap());
    let how = WriteHow { drops_privileges: true, ..WriteHow::default() };
    let data = shards::Buf::from_slice(&[1]);
    core.on_call(&mut io, Call::Write { file: FILE, offset: 0, data, how, done });
    let dropping = core.mds.last_request;
    core.leases_revoked(&mut io, &[LeaseId(1)]);
    core.open(&mut io, FILE, LeaseMode::Write, Box::new(|_, _, _| ()));
    core.mds_finish(&mut io, core.mds.last_request, opened(2));
    let attr = FileAttr::unknown(FILE, FileKind::File);
    core.mds_finish(&mut io, dropping, Ok(MdsReply::Attr(attr)));
    assert_eq!(hear.try_recv(), Ok(false));
}

#[test]
fn who_only_looks_goes_on_without_a_lease_while_another_host_writes() {
    let mut io = TestIo::new(1);
    let mut core = ClientCore::new(ClientConfig::new("c", Credentials::Open, Vec::new()));
    let (told, hear) = heard();
    core.open(&mut io, FILE, LeaseMode::Look, told);
    core.mds_finish(&mut io, core.mds.last_request, opened(0));
    assert!(hear.try_recv().is_err(), "its writer may be about to close it");
    io.advance(Duration::from_secs(1));
    let (_, again) = core.alarms.pop_last().unwrap();
    again(&mut core, &mut io);
    core.mds_finish(&mut io, core.mds.last_request, opened(0));
    assert_eq!(hear.try_recv(), Ok(true));
    // A refused `open` for writing does not make its knowledge any newer.
    io.advance(Duration::from_secs(1));
    core.open(&mut io, FILE, LeaseMode::Write, Box::new(|_, _, _| ()));
    let refused = core.mds.last_request;
    core.mds_finish(&mut io, refused, Err(ClientError::refused(Status::NoSpace, "")));
    core.leases_tick(&mut io);
    assert!(core.mds.last_request > refused, "it looks again");
    core.mds_finish(&mut io, core.mds.last_request, opened(0));
    let mut looks_on = |core: &mut ClientCore, lease: u64| {
        io.advance(Duration::from_secs(1));
        core.leases_tick(&mut io);
        core.mds_finish(&mut io, core.mds.last_request, opened(lease));
        core.files[&FILE].is_looking()
    };
    assert_eq!([0, 0, 2].map(|lease| looks_on(&mut core, lease)), [true, true, false]);
    core.make_way(&mut io, FILE);
    assert_eq!((given_back(&core), core.files[&FILE].is_looking()), (vec![LeaseId(2)], true));
    // A file that is open for more than looking keeps its lease.
    core.open(&mut io, FILE, LeaseMode::Read, Box::new(|_, _, _| ()));
    core.mds_finish(&mut io, core.mds.last_request, opened(3));
    core.make_way(&mut io, FILE);
    assert_eq!(given_back(&core), [LeaseId(2)]);
}

#[test]
fn who_only_looks_sees_no_old_pages_when_the_metadata_service_does_not_answer() {
    let mut io = TestIo::new(1);
    let (tell, hear) = channel();
    let core = ClientCore::new(ClientConfig::new("c", Credentials::Open, Vec::new()));
    let mut core = core.on_lease_lost(Box::new(move |file| tell.send(file).unwrap()));
    core.open(&mut io, FILE, LeaseMode::Look, Box::new(|_, _, _| ()));
    io.advance(Duration::from_millis(500));
    core.mds_finish(&mut io, core.mds.last_request, opened(0));
    let dropped = [(); 4].map(|()| {
        io.advance(Duration::from_millis(700));
        core.leases_tick(&mut io);
        hear.try_iter().count()
    });
    assert_eq!(dropped, [0, 0, 1, 0], "after two seconds");
}

#[test]
fn attributes_that_came_with_a_lease_hold_for_a_moment_and_until_a_change() {
    let asks_after = |happens: fn(&mut ClientCore, &mut TestIo)| {
        let mut io = TestIo::new(1);
        let mut core = ClientCore::new(ClientConfig::new("c", Credentials::Open, Vec::new()));
        (core.mds.client, core.mds.lease_timeout) = (Some(ClientId(1)), Duration::from_secs(10));
        core.open(&mut io, FILE, LeaseMode::Look, Box::new(|_, _, _| ()));
        core.mds_finish(&mut io, core.mds.last_request, opened(1));
        happens(&mut core, &mut io);
        let last = core.mds.last_request;
        core.get_attr(&mut io, FILE, Box::new(|_, _, _| ()));
        core.mds.last_request > last
    };
    assert!(!asks_after(|_, _| ()));
    let changes: [fn(&mut ClientCore, &mut TestIo); 5] = [
        |_, io| drop(io.advance(Duration::from_millis(50))),
        |core, _| core.mds.client = None,
        |core, io| core.make_way(io, FILE), // Others may write to it.
        |core, io| core.files.get_mut(&FILE).unwrap().grown_to(0, io.now(), 7),
        |core, io| {
            let (client, parent, name) = (ClientId(1), wire::ROOT, "a".to_string());
            let unlink = MdsRequest::Unlink { client, parent, name, directory: false };
            core.mds_ask(io, unlink, Box::new(|_, _, _| ()));
            core.mds_finish(io, core.mds.last_request, Ok(MdsReply::Done));
        },
    ];
    for (n, change) in changes.into_iter().enumerate() {
        assert!(asks_after(change), "{n}");
    }
}

#[test]
fn who_only_looks_does_not_rely_on_an_old_size() {
    let mut io = TestIo::new(1);
    let mut core = ClientCore::new(ClientConfig::new("c", Credentials::Open, Vec::new()));
    core.open(&mut io, FILE, LeaseMode::Look, Box::new(|_, _, _| ()));
    io.advance(Duration::from_secs(1));
    core.mds_finish(&mut io, core.mds.last_request, opened(0));
    let read = |core: &mut ClientCore, io: &mut TestIo| {
        let (told, hear) = heard();
        core.read(io, FILE, 0, 1, told);
        hear
    };
    assert_eq!(read(&mut core, &mut io).try_recv(), Ok(true), "it is empty");
    io.advance(Duration::from_secs(1));
    let hear = read(&mut core, &mut io);
    assert!(hear.try_recv().is_err(), "it may have grown");
    let attr = FileAttr::unknown(FILE, FileKind::File);
    core.mds_finish(&mut io, core.mds.last_request, Ok(MdsReply::Attr(attr)));
    assert_eq!(hear.try_recv(), Ok(true));
}

#[test]
fn a_reader_that_wants_to_write_makes_way_for_another_one() {
    let mut io = TestIo::new(1);
    let mut core = with_open_file(&mut io, LeaseMode::Look, opened(1));
    core.open(&mut io, FILE, LeaseMode::Write, Box::new(|_, _, _| ()));
    core.make_way(&mut io, FILE);
    assert_eq!(given_back(&core), [LeaseId(1)]);
}

#[test]
fn others_hear_of_no_size_before_it_is_durable() {
    let told = |core: &ClientCore| {
        core.mds.pending.values().find_map(|pending| match pending.request {
            MdsRequest::Extend { size_bytes, .. } => Some(size_bytes),
            _ => None,
        })
    };
    let ways: [fn(&mut ClientCore, &mut TestIo); 3] = [
        |core, io| core.leases_tick(io),
        |core, io| core.sync(io, FILE, Box::new(|_, _, _| ())),
        |core, io| core.record_size(io, FILE, Box::new(|_, _, _| ())),
    ];
    for tell in ways {
        let mut io = TestIo::new(1);
        let mut core = with_open_file(&mut io, LeaseMode::Write, opened(1));
        // A write that was answered before it is durable.
        let write = core.op_begin(FILE, true).unwrap();
        let f = core.files.get_mut(&FILE).unwrap();
        f.behind = 1;
        f.grown_to(10, io.now(), 0);
        io.advance(Duration::from_secs(1));
        tell(&mut core, &mut io);
        core.files.get_mut(&FILE).unwrap().grown_to(20, io.now(), 0);
        assert_eq!(told(&core), None);
        core.op_end(&mut io, FILE, write);
        assert_eq!(told(&core), Some(10));
    }
}

#[test]
fn extending_writes_wait_for_their_size_and_share_it_and_overwrites_do_not_wait() {
    let mut io = TestIo::new(1);
    let (mut core, _) = with_master(&mut io);
    core.open(&mut io, FILE, LeaseMode::Write, Box::new(|_, _, _| ()));
    core.mds_finish(&mut io, core.mds.last_request, opened_with_chunk(1));
    core.files.get_mut(&FILE).unwrap().tail_clean = true;
    let write = |core: &mut ClientCore, io: &mut TestIo, block: u64| {
        let (told, hear) = heard();
        core.write_as(io, FILE, block * 4096, shards::Buf::from_slice(&[1; 4096]), WriteHow::default(), told);
        (*core.parts.keys().max().unwrap(), hear)
    };
    let store = |core: &mut ClientCore, io: &mut TestIo, part: u64| {
        core.part_end(io, part, Ok(shards::Buf::empty()));
    };
    let sizes = |core: &ClientCore| -> Vec<u64> {
        let size = |pending: &Pending| match pending.request {
            MdsRequest::Extend { size_bytes, .. } => size_bytes,
            _ => panic!("only sizes are sent"),
        };
        core.mds.pending.values().map(size).collect()
    };
    let writes = [0, 1, 2].map(|block| write(&mut core, &mut io, block));
    store(&mut core, &mut io, writes[2].0);
    store(&mut core, &mut io, writes[1].0);
    assert!(sizes(&core).is_empty(), "other hosts would read zeros in the first block");
    store(&mut core, &mut io, writes[0].0);
    assert_eq!(sizes(&core), [3 * 4096]);
    assert!(writes.iter().all(|(_, hear)| hear.try_recv().is_err()));
    core.mds_finish(&mut io, core.mds.last_request, Ok(MdsReply::Done));
    assert!(writes.iter().all(|(_, hear)| hear.try_recv() == Ok(true)));

    // While the next size is on its way, only the write within the committed size is answered.
    let writes = [3, 1, 3].map(|block| {
        let (part, hear) = write(&mut core, &mut io, block);
        store(&mut core, &mut io, part);
        hear
    });
    assert_eq!(writes.each_ref().map(|hear| hear.try_recv().ok()), [None, Some(true), None]);
    assert_eq!(sizes(&core), [4 * 4096]);
    core.mds_finish(&mut io, core.mds.last_request, Err(ClientError::refused(Status::NoSpace, "")));
    assert_eq!([0, 2].map(|n| writes[n].try_recv()), [Ok(false); 2], "without its size a write has failed");
}

#[test]
fn a_flush_does_not_wait_for_writes_that_were_not_answered() {
    let mut io = TestIo::new(1);
    let mut core = with_open_file(&mut io, LeaseMode::Write, opened(1));
    let is_synced = |core: &mut ClientCore, io: &mut TestIo| {
        let (told, hear) = heard();
        core.sync(io, FILE, told);
        hear.try_recv() == Ok(true)
    };
    core.op_begin(FILE, true).unwrap();
    assert!(is_synced(&mut core, &mut io));
    core.files.get_mut(&FILE).unwrap().behind = 1;
    assert!(!is_synced(&mut core, &mut io));
    // Other hosts do not hear of a size with a write below it that is still on its way.
    let f = core.files.get_mut(&FILE).unwrap();
    (f.behind, f.syncs) = (0, Vec::new());
    f.grown_to(10, io.now(), 0);
    io.advance(Duration::from_secs(1));
    let before = core.mds.last_request;
    core.leases_tick(&mut io);
    assert_eq!(core.mds.last_request, before);
}

#[test]
fn who_recovers_a_file_waits_for_the_writes_of_a_killed_program() {
    let happens: [fn(&mut ClientCore, &mut TestIo); 2] = [
        |core, io| core.open(io, FILE, LeaseMode::Write, Box::new(|_, _, _| ())),
        |core, io| core.close(io, FILE, LeaseMode::Write, Box::new(|_, _, _| ())),
    ];
    for happens in happens {
        let mut io = TestIo::new(1);
        let mut core = with_open_file(&mut io, LeaseMode::Write, opened(1));
        core.open(&mut io, FILE, LeaseMode::Write, Box::new(|_, _, _| ()));
        core.files.get_mut(&FILE).unwrap().size = 4096;
        let write = core.op_begin(FILE, true).unwrap();
        core.lock(&mut io, FILE, write, 0..1, Box::new(|_, _, _| ()));
        happens(&mut core, &mut io);
        let (told, hear) = heard();
        core.sync(&mut io, FILE, told);
        core.read(&mut io, FILE, 0, 1, Box::new(|_, _, _| ()));
        assert!(hear.try_recv().is_err() && core.parts.is_empty());
        core.unlock(&mut io, FILE, write);
        core.op_end(&mut io, FILE, write);
        assert_eq!((hear.try_recv(), core.parts.len()), (Ok(true), 1));
    }
}

#[test]
fn a_file_with_data_that_the_metadata_service_has_not_heard_of_is_no_hole() {
    let mut io = TestIo::new(1);
    let mut core = with_open_file(&mut io, LeaseMode::Write, opened(1));
    let f = core.files.get_mut(&FILE).unwrap();
    f.grown_to(10, io.now(), 0);
    f.refresh_attr(FileAttr::unknown(FILE, FileKind::File));
    let attr = f.current_attr();
    assert!(attr.size_bytes == 10 && attr.allocated_bytes > 0);
}

#[test]
fn others_hear_of_the_time_of_the_last_write_to_a_file_that_does_not_grow() {
    let mut io = TestIo::new(1);
    let mut core = with_open_file(&mut io, LeaseMode::Write, opened(1));
    core.files.get_mut(&FILE).unwrap().grown_to(0, io.now(), 7);
    core.leases_lost_with_session();
    core.leases_recover(&mut io);
    core.mds_finish(&mut io, core.mds.last_request, opened(2));
    io.advance(Duration::from_secs(60));
    core.leases_tick(&mut io);
    let told = core.mds.pending.values().find_map(|pending| match pending.request {
        MdsRequest::Extend { mtime_ns, .. } => Some(mtime_ns),
        _ => None,
    });
    assert_eq!(told, Some(7_000_000));
    core.sync(&mut io, FILE, Box::new(|_, _, synced| assert!(synced.is_ok())));
    assert_eq!(core.files[&FILE].active, 0, "no `fsync` waits for that");
}

#[test]
fn who_wrote_last_to_a_file_knows_what_is_behind_its_end() {
    let is_clean = |version: u64, size_bytes: u64| {
        let mut io = TestIo::new(1);
        let mut core = ClientCore::new(ClientConfig::new("c", Credentials::Open, Vec::new()));
        let mut open = |core: &mut ClientCore, lease: u64, written_by: u64, size_bytes: u64| {
            let unknown = FileAttr::unknown(FILE, FileKind::File);
            let attr = FileAttr { size_bytes, allocated_bytes: 1, ..unknown };
            let (lease, written_by) = (LeaseId(lease), LeaseId(written_by));
            core.open(&mut io, FILE, LeaseMode::Write, Box::new(|_, _, _| ()));
            let reply = MdsReply::Opened { attr, lease, written_by, first: None };
            core.mds_finish(&mut io, core.mds.last_request, Ok(reply));
            let was_clean = std::mem::replace(&mut core.files.get_mut(&FILE).unwrap().tail_clean, true);
            core.close(&mut io, FILE, LeaseMode::Write, Box::new(|_, _, _| ()));
            core.release_unused(&mut io);
            core.mds_finish(&mut io, core.mds.last_request, Ok(MdsReply::Done));
            was_clean
        };
        assert!(!open(&mut core, 2, 1, 10));
        open(&mut core, 9, version, size_bytes)
    };
    assert_eq!([is_clean(2, 10), is_clean(3, 10), is_clean(2, 9)], [true, false, false]);
}

#[test]
fn a_file_that_grows_over_an_old_tail_tells_no_size_before_it_is_durable() {
    let tells = |core: &ClientCore| {
        core.mds.pending.values().any(|pending| matches!(pending.request, MdsRequest::SetAttr { .. }))
    };
    let mut io = TestIo::new(1);
    let mut core = with_open_file(&mut io, LeaseMode::Write, opened(1));
    // A write that was answered before it is durable.
    let write = core.op_begin(FILE, true).unwrap();
    core.lock(&mut io, FILE, write, 0..1, Box::new(|_, _, _| ()));
    let f = core.files.get_mut(&FILE).unwrap();
    f.behind = 1;
    let end = f.chunk_bytes();
    f.grown_to(end, io.now(), 0);
    core.write(&mut io, FILE, end, shards::Buf::from_slice(&[1]), Durable::Data, Box::new(|_, _, _| ()));
    assert!(!tells(&core));
    core.unlock(&mut io, FILE, write);
    assert!(tells(&core));
}

#[test]
fn a_file_with_many_writes_that_wait_for_each_other_can_be_lost() {
    let mut io = TestIo::new(1);
    let mut core = with_open_file(&mut io, LeaseMode::Write, opened(1));
    core.files.get_mut(&FILE).unwrap().size = 4096;
    let first = core.op_begin(FILE, true).unwrap();
    core.lock(&mut io, FILE, first, 0..1, Box::new(|_, _, _| ()));
    let (tell, hear) = channel();
    let data = shards::Buf::from_slice(&[1]);
    for _ in 0..10_000 {
        let tell = tell.clone();
        let told: Then<()> = Box::new(move |_, _, written| tell.send(written.is_err()).unwrap());
        core.write_noted(&mut io, FILE, 0, data.clone(), told);
    }
    core.leases_revoked(&mut io, &[LeaseId(1)]);
    core.unlock(&mut io, FILE, first);
    assert_eq!(hear.try_iter().filter(|failed| *failed).count(), 10_000);
}

#[test]
fn writes_that_wait_for_each_other_end_within_two_timeouts() {
    let mut io = TestIo::new(1);
    let mut core = with_open_file(&mut io, LeaseMode::Write, opened(1));
    core.files.get_mut(&FILE).unwrap().size = 4096;
    let (tell, hear) = channel();
    let second = Duration::from_secs(1);
    for _ in 0..4 {
        let tell = tell.clone();
        let told: Then<()> = Box::new(move |_, _, written| tell.send(written.is_err()).unwrap());
        core.write(&mut io, FILE, 0, shards::Buf::from_slice(&[1; 4096]), Durable::Data, told);
        io.advance(second);
    }
    let timeout = core.config.io_timeout;
    let failed = [timeout - 4 * second, timeout].map(|pause| {
        io.advance(pause);
        core.ticked_at = io.now();
        core.parts_tick(&mut io);
        for _ in 0..2 {
            for timer in io.advance(Duration::ZERO) {
                core.on_timer(&mut io, timer);
            }
        }
        hear.try_iter().filter(|failed| *failed).count()
    });
    assert_eq!(failed, [1, 3]);
}

#[test]
fn who_syncs_a_log_that_can_not_be_written_waits_no_longer_than_two_timeouts() {
    let mut io = TestIo::new(1);
    let mut core = with_open_file(&mut io, LeaseMode::Write, opened_with_chunk(1));
    (core.mds.client, core.mds.lease_timeout) = (Some(ClientId(1)), Duration::from_secs(1000));
    core.files.get_mut(&FILE).unwrap().size = 4096;
    for line in 0..10 {
        core.write_soon(&mut io, FILE, line, shards::Buf::from_slice(b"\n"), Box::new(|_, _, _| ()));
        core.write_gathered(&mut io, FILE);
    }
    assert_eq!(core.files[&FILE].behind, 10);
    let (told, hear) = heard();
    core.sync(&mut io, FILE, told);
    for _ in 0..2 {
        io.advance(core.config.io_timeout);
        core.ticked_at = io.now();
        core.parts_tick(&mut io);
        for _ in 0..10 {
            io.advance(Duration::ZERO).into_iter().for_each(|timer| core.on_timer(&mut io, timer));
        }
    }
    assert_eq!(hear.try_recv(), Ok(false));
}

#[test]
fn a_write_that_hangs_does_not_make_others_wait_for_a_clone_for_ever() {
    let mut io = TestIo::new(1);
    let mut core = with_open_file(&mut io, LeaseMode::Write, opened(1));
    core.files.get_mut(&FILE).unwrap().size = 8192;
    let hangs = core.op_begin(FILE, true).unwrap();
    core.lock(&mut io, FILE, hangs, 0..1, Box::new(|_, _, _| ()));
    core.settle(&mut io, FILE);
    let data = shards::Buf::from_slice(&[1; 4096]);
    core.write(&mut io, FILE, 4096, data, Durable::Data, Box::new(|_, _, _| ()));
    assert!(core.parts.is_empty());
    for timer in io.advance(Duration::from_secs(5)) {
        core.on_timer(&mut io, timer);
    }
    assert_eq!((core.parts.len(), core.files[&FILE].is_settling()), (1, false));
}

#[test]
fn a_write_during_a_truncation_is_not_answered_before_it() {
    let mut io = TestIo::new(1);
    let mut core = with_open_file(&mut io, LeaseMode::Write, opened_with_chunk(1));
    let f = core.files.get_mut(&FILE).unwrap();
    (f.size, f.tail_clean) = (10, true);
    let is_answered = |core: &mut ClientCore, io: &mut TestIo| {
        let (told, hear) = heard();
        core.write_soon(io, FILE, 10, shards::Buf::from_slice(&[1]), told);
        hear.try_recv() == Ok(true)
    };
    assert!(is_answered(&mut core, &mut io));
    // Its program is killed while this waits for the metadata service, and others go on.
    let to_nothing = AttrChange { size_bytes: Some(0), ..AttrChange::default() };
    core.truncate(&mut io, FILE, to_nothing, Box::new(|_, _, _| ()));
    assert!(!is_answered(&mut core, &mut io));
}

#[test]
fn a_truncation_is_not_repeated_once_its_file_is_lost() {
    let mut io = TestIo::new(1);
    let mut core = with_open_file(&mut io, LeaseMode::Write, opened(1));
    let (told, hear) = heard();
    core.truncate(&mut io, FILE, AttrChange { size_bytes: Some(0), ..AttrChange::default() }, told);
    let truncation = core.mds.last_request;
    core.leases_lost_with_session();
    core.leases_recover(&mut io);
    let reclaim = core.mds.last_request;
    for request in [truncation, reclaim] {
        core.mds_finish(&mut io, request, Err(ClientError::refused(Status::LeaseLost, "")));
    }
    for timer in io.advance(Duration::from_secs(1)) {
        core.on_timer(&mut io, timer);
    }
    assert_eq!((hear.try_recv(), core.mds.last_request), (Ok(false), reclaim));
}

#[test]
fn a_chunk_that_an_unanswered_truncation_may_delete_is_not_used_any_more() {
    after_an_unanswered_truncation(4096, Job::Read, "map");
    after_an_unanswered_truncation(0, Job::Write(shards::Buf::from_slice(&[1; 4096])), "allocate");
}

fn after_an_unanswered_truncation(size_bytes: u64, job: Job, its_request: &str) {
    let mut io = TestIo::new(1);
    let mut core = with_open_file(&mut io, LeaseMode::Write, opened_with_chunk(1));
    (core.mds.client, core.mds.lease_timeout) = (Some(ClientId(1)), Duration::from_secs(1000));
    core.files.get_mut(&FILE).unwrap().size = size_bytes;
    core.files.get_mut(&FILE).unwrap().tail_clean = true;
    let to_nothing = AttrChange { size_bytes: Some(0), ..AttrChange::default() };
    core.truncate(&mut io, FILE, to_nothing, Box::new(|_, _, _| ()));
    io.advance(core.config.io_timeout);
    let now = io.now();
    core.mds_expire(&mut io, now);
    core.transfer(&mut io, FILE, 0, 4096, job, Box::new(|_, _, _| ()));
    let asked = |core: &ClientCore| -> Vec<&'static str> {
        core.mds.pending.values().map(|pending| (&pending.request).into()).collect()
    };
    // The answer to a change shows that the truncation is done, or never will be. The map alone could overtake it.
    assert_eq!(asked(&core), ["extend"]);
    let attr = FileAttr { size_bytes, ..FileAttr::unknown(FILE, FileKind::File) };
    core.mds_finish(&mut io, core.mds.last_request, Ok(MdsReply::Attr(attr)));
    assert_eq!(asked(&core), [its_request]);
}

#[test]
fn a_truncated_file_has_the_time_of_the_host_that_did_it() {
    let mut io = TestIo::new(1);
    let mut core = with_open_file(&mut io, LeaseMode::Write, opened(1));
    let to_nothing = AttrChange { size_bytes: Some(0), ..AttrChange::default() };
    core.truncate(&mut io, FILE, to_nothing, Box::new(|_, _, _| ()));
    let told = core.mds.pending.values().find_map(|pending| match &pending.request {
        MdsRequest::SetAttr { change, .. } => change.mtime_ns,
        _ => None,
    });
    assert_eq!(told, Some(io.wall_ms() as i64 * 1_000_000));
}

#[test]
fn the_kernel_keeps_the_pages_of_a_file_that_its_writer_has_truncated() {
    let pages_after = |is_open: bool| {
        let mut io = TestIo::new(1);
        let mut core = ClientCore::new(ClientConfig::new("c", Credentials::Open, Vec::new()));
        if is_open {
            core.open(&mut io, FILE, LeaseMode::Write, Box::new(|_, _, _| ()));
        }
        let to_nothing = AttrChange { size_bytes: Some(0), ..AttrChange::default() };
        core.truncate(&mut io, FILE, to_nothing, Box::new(|_, _, _| ()));
        core.mds_finish(&mut io, core.mds.last_request, opened(1));
        let attr = FileAttr::unknown(FILE, FileKind::File);
        core.mds_finish(&mut io, core.mds.last_request, Ok(MdsReply::Attr(attr)));
        core.files[&FILE].pages
    };
    assert!([true, false].map(pages_after) == [Pages::Good, Pages::PassedBy]);
}

#[test]
fn the_kernel_writes_mapped_pages_back_when_a_file_is_opened_to_be_read() {
    let mut io = TestIo::new(1);
    let mut core = with_open_file(&mut io, LeaseMode::Write, opened(1));
    core.files.get_mut(&FILE).unwrap().pages = Pages::Good;
    let (tell, hear) = channel();
    for mode in [LeaseMode::Look, LeaseMode::Write] {
        let tell = tell.clone();
        let told: Then<OpenFile> =
            Box::new(move |_, _, opened| tell.send(opened.unwrap().keeps_pages).unwrap());
        core.open(&mut io, FILE, mode, told);
    }
    assert_eq!(hear.try_iter().collect::<Vec<_>>(), [false, true]);
}

#[test]
fn a_read_that_others_append_to_meanwhile_does_not_end_at_the_old_size() {
    let mut io = TestIo::new(1);
    let mut core = ClientCore::new(ClientConfig::new("c", Credentials::Open, Vec::new()));
    (core.mds.client, core.mds.lease_timeout) = (Some(ClientId(1)), Duration::from_secs(10));
    core.open(&mut io, FILE, LeaseMode::Read, Box::new(|_, _, _| ()));
    core.mds_finish(&mut io, core.mds.last_request, opened(1));
    core.files.get_mut(&FILE).unwrap().size = 10;
    let (tell, hear) = channel();
    let told: Then<shards::Buf> = Box::new(move |_, _, data| tell.send(data.unwrap().len()).unwrap());
    core.read(&mut io, FILE, 0, 4096, told);
    core.files.get_mut(&FILE).unwrap().size = 20;
    core.mds_finish(&mut io, core.mds.last_request, Ok(MdsReply::Maps { chunks: Vec::new() }));
    assert_eq!((hear.try_recv(), core.stats.reads), (Ok(20), 1));
}

/// A client that has made a directory with the file `a`, and holds it now, with `FILE` as a spare one. `meanwhile`: what an
/// administrator has done to it before that.
fn with_delegated(io: &mut TestIo, meanwhile: fn(&mut FileAttr)) -> ClientCore {
    let mut core = ClientCore::new(ClientConfig::new("c", Credentials::Open, Vec::new()));
    (core.mds.client, core.mds.lease_timeout) = (Some(ClientId(1)), Duration::from_secs(100));
    let at = |ctime_ns| FileAttr {
        ctime_ns,
        chunk_bytes: 1 << 20,
        ..FileAttr::unknown(DIRECTORY, FileKind::Directory)
    };
    let root = FileAttr::unknown(wire::ROOT, FileKind::Directory);
    let file = FileAttr::unknown(FileId(8), FileKind::File);
    for (above, ctime_was_ns, attr) in [(root, 0, at(5)), (at(6), 5, file)] {
        let (parent, kind, name, target) = (above.file, attr.kind, "a".into(), String::new());
        let new = NewName { parent, name, kind, mode: 0, uid: 0, gid: 0, target };
        core.make(io, new, Box::new(|_, _, _| ()));
        let directory = Some(Box::new(ChangedDirectory { attr: above, ctime_was_ns }));
        let made = MdsReply::Created { attr, lease: None, first: None, directory };
        core.mds_finish(io, core.mds.last_request, Ok(made));
    }
    (0..4).for_each(|_| core.changed_in(io, DIRECTORY));
    let (mut directory, chunks) = (at(6), vec![first_chunk()]);
    meanwhile(&mut directory);
    let (lease, first_lease) = (LeaseId(9), LeaseId(10));
    let held = Delegated { directory, lease, first_file: FILE, first_lease, files: 1, chunks };
    core.mds_finish(io, core.mds.last_request, Ok(MdsReply::Delegated(Box::new(held))));
    core
}

/// Makes `FILE` in the delegated directory.
fn make_there(core: &mut ClientCore, io: &mut TestIo) -> OpenFile {
    let (parent, name) = (DIRECTORY, "b".into());
    let new = NewFile { parent, name, mode: 0o644, uid: 0, gid: 0, exclusive: true, may_wait: true };
    core.create_here(io, &new).expect("made without the metadata service")
}

/// The request that enters names: its number, and how many it has.
fn entering(core: &ClientCore) -> Option<(u64, usize)> {
    core.mds.pending.iter().find_map(|(id, pending)| match &pending.request {
        MdsRequest::Enter { changes, .. } => Some((*id, changes.len())),
        _ => None,
    })
}

fn all_entered() -> MdsReply {
    let attr = FileAttr::unknown(DIRECTORY, FileKind::Directory);
    MdsReply::Entered { directory: Box::new(ChangedDirectory { attr, ctime_was_ns: 6 }), refused: Vec::new() }
}

#[test]
fn who_looks_up_a_name_that_was_just_removed_here_does_not_wait() {
    let mut io = TestIo::new(1);
    let mut core = with_delegated(&mut io, |_| ());
    core.unlink(&mut io, DIRECTORY, "a".into(), Box::new(|_, _, _| ()));
    let (told, hear) = heard();
    core.lookup(&mut io, DIRECTORY, "a".into(), told);
    assert_eq!((hear.try_recv(), core.stats.mds_requests), (Ok(false), 3));
}

#[test]
fn the_path_of_a_delegated_directory_is_checked_once_and_at_level_1_again_and_again() {
    use crate::call::Dentry;
    use wire::FeatureLevel;
    let above = FileId(3);
    let path = [(above, "d", DIRECTORY), (wire::ROOT, "above", above)].map(|(parent, name, file)| Dentry {
        parent,
        name: name.into(),
        file,
    });
    for (level, found) in [(FeatureLevel::L1, DIRECTORY), (FeatureLevel::L2, above)] {
        let mut io = TestIo::new(1);
        let mut core = with_delegated(&mut io, |_| ());
        core.level = level;
        // Whether the check needs a request.
        let asks = |core: &mut ClientCore, io: &mut TestIo| {
            let ((tell, hear), before) = (channel(), core.stats.mds_requests);
            let done = Box::new(move |valid: crate::Result<bool>| tell.send(valid.unwrap()).unwrap());
            core.on_call(io, Call::Revalidate { path: path.to_vec(), done });
            let attr = FileAttr::unknown(found, FileKind::Directory);
            core.mds_finish(io, core.mds.last_request, Ok(MdsReply::Attr(attr)));
            assert_eq!(hear.try_recv(), Ok(true));
            core.stats.mds_requests > before
        };
        assert!(asks(&mut core, &mut io) && !asks(&mut core, &mut io));
        io.advance(crate::core::ATTRIBUTES_KEPT);
        assert_eq!(asks(&mut core, &mut io), level == FeatureLevel::L1);
        core.recalled(&mut io, DIRECTORY, LeaseId(9));
        let before = core.stats.mds_requests;
        core.revalidate(&mut io, path.to_vec(), Box::new(|_, _, _| ()));
        assert_eq!(core.stats.mds_requests, before + 1, "the directory was given back");
    }
}

#[test]
fn a_file_in_a_delegated_directory_gets_the_chunk_size_that_was_set_last() {
    let mut io = TestIo::new(1);
    let mut core = with_delegated(&mut io, |directory| directory.chunk_bytes = 4 << 20);
    assert_eq!(make_there(&mut core, &mut io).attr.chunk_bytes, 4 << 20);
}

#[test]
fn a_closed_file_that_could_not_be_written_does_not_appear_though_it_is_read_and_all_who_sync_hear_of_it() {
    let mut io = TestIo::new(1);
    let mut core = with_delegated(&mut io, |_| ());
    make_there(&mut core, &mut io);
    core.open(&mut io, FILE, LeaseMode::Look, Box::new(|_, _, _| ()));
    core.close(&mut io, FILE, LeaseMode::Write, Box::new(|_, _, _| ()));
    core.files.get_mut(&FILE).unwrap().write_failed = Some(ClientError::refused(Status::NoSpace, ""));
    let sync = |core: &mut ClientCore, io: &mut TestIo| {
        let (told, hear) = heard();
        core.sync_names(io, DIRECTORY, told);
        hear
    };
    let first = sync(&mut core, &mut io);
    let (request, names) = entering(&core).unwrap();
    core.mds_finish(&mut io, request, Ok(all_entered()));
    assert_eq!((names, first.try_recv(), sync(&mut core, &mut io).try_recv()), (0, Ok(false), Ok(false)));
    io.advance(Duration::from_secs(30));
    assert_eq!([(); 2].map(|()| sync(&mut core, &mut io).try_recv()), [Ok(false), Ok(true)]);
}

#[test]
fn a_closed_file_whose_size_waits_for_its_name_is_entered() {
    let mut io = TestIo::new(1);
    let mut core = with_delegated(&mut io, |_| ());
    make_there(&mut core, &mut io);
    // A write of a program that was killed, which has to tell the size first.
    core.op_begin(FILE, true).unwrap();
    core.files.get_mut(&FILE).unwrap().recording = true;
    core.close(&mut io, FILE, LeaseMode::Write, Box::new(|_, _, _| ()));
    core.when_entered(&mut io, DIRECTORY, Box::new(|_, _, _| ()));
    assert_eq!(entering(&core).map(|(_, names)| names), Some(1));
}

/// As `link` and `setxattr` do.
#[test]
fn who_waits_for_the_size_of_a_closed_new_file_goes_on_when_it_is_entered() {
    let mut io = TestIo::new(1);
    let mut core = with_delegated(&mut io, |_| ());
    make_there(&mut core, &mut io);
    core.files.get_mut(&FILE).unwrap().grown_to(2, io.now(), 1);
    core.close(&mut io, FILE, LeaseMode::Write, Box::new(|_, _, _| ()));
    let (told, hear) = heard();
    core.tell_written(&mut io, FILE, told);
    let (request, _) = entering(&core).unwrap();
    core.mds_finish(&mut io, request, Ok(all_entered()));
    assert_eq!(hear.try_recv(), Ok(true));
    core.release_unused(&mut io);
    assert_eq!(given_back(&core), [LeaseId(10)]);
}

#[test]
fn a_name_that_may_have_been_made_in_the_last_session_is_not_taken_for_that_of_another_program() {
    let mut io = TestIo::new(1);
    let (mut core, _) = with_master(&mut io);
    let (tell, hear) = channel();
    let mut make = |core: &mut ClientCore| {
        let (kind, name, target, tell) = (FileKind::Directory, "lock".into(), String::new(), tell.clone());
        let new = NewName { parent: wire::ROOT, name, kind, mode: 0, uid: 0, gid: 0, target };
        core.make(&mut io, new, Box::new(move |_, _, made| tell.send(made.unwrap_err().errno()).unwrap()));
        core.mds_lost(&mut io, String::new());
        core.mds.last_request
    };
    let requests = [make(&mut core), make(&mut core)];
    core.mds_end_late(&mut io);
    for request in requests {
        core.mds_finish(&mut io, request, Err(ClientError::refused(Status::Exists, "")));
    }
    assert_eq!(hear.try_iter().collect::<Vec<_>>(), [libc::EIO, libc::EEXIST], "the second was never sent");
}

#[test]
fn programs_see_no_mark_in_the_modes_of_a_listing() {
    let mut io = TestIo::new(1);
    let mut core = ClientCore::new(ClientConfig::new("c", Credentials::Open, Vec::new()));
    let (tell, hear) = channel();
    let told: Then<(Vec<DirEntry>, bool)> =
        Box::new(move |_, _, listed| tell.send(listed.unwrap().0[0].attr.mode).unwrap());
    core.read_dir(&mut io, wire::ROOT, String::new(), 1, told);
    let attr = FileAttr { mode: 0o644 | NO_XATTRS, ..FileAttr::unknown(FILE, FileKind::File) };
    let entries = vec![DirEntry { name: "a".into(), attr }];
    core.mds_finish(&mut io, core.mds.last_request, Ok(MdsReply::Entries { entries, more: false }));
    assert_eq!(hear.try_recv(), Ok(0o644));
}

#[test]
fn one_answer_serves_a_kernel_that_has_room_for_few_entries() {
    let mut io = TestIo::new(1);
    let mut core = ClientCore::new(ClientConfig::new("c", Credentials::Open, Vec::new()));
    let (tell, hear) = channel();
    let list = |core: &mut ClientCore, io: &mut TestIo, after: &str| {
        let tell = tell.clone();
        let told: Then<(Vec<DirEntry>, bool)> = Box::new(move |_, _, listed| {
            let (entries, more) = listed.unwrap();
            tell.send(format!("{} {} {more}", entries[0].name, entries.len())).unwrap();
        });
        core.read_dir(io, wire::ROOT, after.into(), 25, told);
    };
    let answer = |core: &mut ClientCore, io: &mut TestIo| {
        let attr = FileAttr::unknown(FILE, FileKind::File);
        let entry = |n: usize| DirEntry { name: format!("{n:02}"), attr: attr.clone() };
        let entries = (0..60).map(entry).collect();
        core.mds_finish(io, core.mds.last_request, Ok(MdsReply::Entries { entries, more: false }));
    };
    list(&mut core, &mut io, "");
    answer(&mut core, &mut io);
    // There was no room for the last one of each answer.
    list(&mut core, &mut io, "23");
    list(&mut core, &mut io, "47");
    let told: Vec<String> = hear.try_iter().collect();
    assert_eq!(told, ["00 25 true", "24 25 true", "48 12 false"]);
    assert_eq!(core.stats.mds_requests, 1);
    // Of a file that is opened meanwhile, the kernel may know a newer size.
    list(&mut core, &mut io, "");
    answer(&mut core, &mut io);
    core.open(&mut io, FILE, LeaseMode::Read, Box::new(|_, _, _| ()));
    core.mds_finish(&mut io, core.mds.last_request, opened(1));
    list(&mut core, &mut io, "23");
    assert_eq!(core.stats.mds_requests, 4);
}

#[test]
fn a_note_of_a_later_version_is_passed_over() {
    let mut io = TestIo::new(1);
    let (mut core, master) = with_master(&mut io);
    let note = Frame::new(Head::new(Kind::ClientNote, 0), &[0xff; 16], shards::Buf::empty());
    core.mds_frame(&mut io, note);
    assert_eq!(core.mds.addr(), Some(master));
}

#[test]
fn a_master_that_vanishes_is_left_for_another_server_and_one_that_lets_wait_is_not() {
    let mut io = TestIo::new(1);
    let [master, other] = [1, 2].map(|n: u8| SocketAddr::from(([10, 0, 0, n], 2510)));
    let mut core = ClientCore::new(ClientConfig::new("c", Credentials::Open, vec![master, other]));
    core.mds.link =
        Some(Link { dialer: Dialer::open_for_test(&mut io, master), addr: master, phase: Phase::Ready });
    core.mds.version = wire::frame::VERSION;
    (core.mds.client, core.mds.lease_timeout) = (Some(ClientId(1)), Duration::from_secs(10));
    core.mds.next = 1; // The master's turn would be next.
    core.mds_ask(&mut io, MdsRequest::StatFs, Box::new(|_, _, _| ()));
    let mut server_after = |ticks: u32, lives: bool| {
        for _ in 0..ticks {
            io.advance(TICK);
            core.mds_tick(&mut io);
            let is_asked = io.net.drain(..).any(|ask| matches!(ask, NetAsk::Send(..)));
            if is_asked && lives {
                core.mds_frame(&mut io, Frame::bare(Head::new(Kind::Pong, 0)));
            }
        }
        core.mds.addr()
    };
    assert_eq!(server_after(50, true), Some(master));
    assert_eq!(server_after(16, false), Some(other));
}

#[test]
fn a_node_that_most_servers_refuse_does_not_wait_for_the_others() {
    let addrs = [1, 2, 3].map(|n: u8| SocketAddr::from(([10, 0, 0, n], 2510)));
    let mut mds = Mds::new(&addrs);
    let mut fails = |n: usize, fatal| {
        mds.failures.insert(addrs[n], Failure { why: String::new(), fatal });
        mds.refused_for_good()
    };
    assert_eq!(fails(0, None), None);
    assert_eq!(fails(1, Some(Status::WrongPassword)), None);
    assert_eq!(fails(2, Some(Status::Version)), None, "the first may still let it in");
    assert_eq!(fails(2, Some(Status::TakenOut)), Some(Status::WrongPassword));
}

#[test]
fn a_host_that_has_slept_does_not_trust_its_session_before_it_has_asked_again() {
    let mut io = TestIo::new(1);
    let (mut core, _) = with_master(&mut io);
    core.mds_probe(&mut io);
    let before = core.mds.probe;
    core.mds_tick(&mut io);
    assert!(core.mds.session_is_sure(io.now()));
    io.slept_ms = 600_000;
    core.mds_tick(&mut io);
    let is_sure = [before, core.mds.probe].map(|request| {
        let alive = MdsReply::Alive {
            revoked: Vec::new(),
            mds: Vec::new(),
            certificate: None,
            silence_timeout_ms: 3000,
            taken_out: Vec::new(),
        };
        let head = Head::new(Kind::MdsReply, request);
        core.mds_frame(&mut io, Frame::new(head, &encode!(&alive), shards::Buf::empty()));
        core.mds.session_is_sure(io.now())
    });
    assert_eq!(is_sure, [false, true]);
}

#[test]
fn a_client_that_stood_still_gives_nothing_up_before_it_has_read_the_answers() {
    let mut io = TestIo::new(1);
    let (mut core, _) = with_master(&mut io);
    core.open(&mut io, FILE, LeaseMode::Read, Box::new(|_, _, _| ()));
    core.mds_finish(&mut io, core.mds.last_request, opened_with_chunk(1));
    core.transfer(&mut io, FILE, 0, 4096, Job::Read, Box::new(|_, _, _| ()));
    core.mds_ask(&mut io, MdsRequest::StatFs, Box::new(|_, _, _| ()));
    core.tick(&mut io);
    io.advance(core.config.io_timeout * 2);
    core.tick(&mut io);
    let closes = io.net.iter().any(|ask| matches!(ask, NetAsk::Close(_)));
    assert_eq!((core.parts.len(), core.mds.pending.len(), closes), (1, 1, false));
    assert!(!core.mds.session_is_sure(io.now()));
}

#[test]
fn a_slow_clock_does_not_trust_a_session_that_has_ended() {
    let mut mds = Mds::new(&[]);
    let sent = Timestamp(5_000_000_000);
    (mds.client, mds.confirmed, mds.lease_timeout) = (Some(ClientId(1)), sent, Duration::from_secs(10));
    // What this clock shows when the master's, which is 3 % faster, has counted the whole timeout.
    let ended_there = sent.after(Duration::from_secs(10) * 100 / 103);
    assert!(mds.session_is_sure(sent.after(Duration::from_secs(9))));
    assert!(!mds.session_is_sure(ended_there));
}
