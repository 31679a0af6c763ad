//! Chunk maps, and the attempts of parts.

use super::*;
use crate::call::SeekFor;
use LeaseMode::{Read, Write};
use wire::data::block_crcs;
use wire::{DataMeta, Head, Kind};

/// A client with a file of one block, whose chunk is known.
fn with_block(mode: LeaseMode) -> Rig {
    let mut rig = Rig::with_open_file(mode, opened_with_chunk(1));
    rig.set_size(4096, true);
    rig
}

/// Connections to chunk servers, and refreshes of maps.
fn connects_and_refreshes(rig: &mut Rig) -> (u64, u64) {
    let stats = rig.call(|done| Call::Stats { done }).value();
    (stats.connects, stats.refreshes)
}

#[test]
fn a_request_waits_for_a_silent_chunk_server_once_and_asks_for_another_from_then_on() {
    let mut rig = with_block(Read);
    rig.read(4096);
    rig.io.advance(rig.core.config.silence);
    rig.with(|cx| cx.lanes.own().links.tick(cx.io));
    assert_eq!(connects_and_refreshes(&mut rig).1, 1);
    // The metadata servers have not noticed yet, and their new master has never seen the server. It is tried again
    // meanwhile.
    let mut map = first_chunk();
    map.grant.replicas[0].addr.set_port(0);
    rig.answer(Ok(MdsReply::Maps { chunks: vec![map] }));
    rig.pass(SECOND);
    assert_eq!(connects_and_refreshes(&mut rig), (2, 2));
}

/// The file shared it when its map was asked for.
#[test]
fn a_chunk_that_two_other_files_share_by_now_is_not_read() {
    let mut rig = with_block(Read);
    rig.read(4096);
    rig.answer_attempt(Frame::bare(Head::new(Kind::Read, 0).reply(Kind::ReadDone, Status::OldEpoch)));
    let theirs = ChunkMap { epoch: Epoch(2), file: FileId(6), is_shared: true, ..first_chunk() };
    rig.answer(Ok(MdsReply::Maps { chunks: vec![theirs] }));
    assert_eq!(rig.asked_names(), ["map"]);
}

#[test]
fn a_write_that_is_refused_because_its_session_has_ended_goes_on_in_the_next_one() {
    let mut rig = with_block(Write);
    rig.write(0, block(), false);
    rig.io.advance(1000 * SECOND);
    rig.answer_attempt(Frame::bare(Head::new(Kind::Write, 0).reply(Kind::WriteDone, Status::LeaseLost)));
    rig.renew_session();
    rig.answer(opened_with_chunk(2));
    assert!(rig.core.transfers.any_under(FILE, LeaseId(2)));
}

#[test]
fn a_new_session_has_new_connections_to_chunk_servers() {
    let mut rig = with_block(Write);
    rig.read(4096);
    rig.renew_session();
    rig.answer(opened_with_chunk(2));
    assert_eq!(connects_and_refreshes(&mut rig), (2, 0));
}

#[test]
fn reads_and_discards_do_not_fail_with_a_write_that_gets_no_chunk() {
    let outcomes = |status: Status| {
        let mut rig = Rig::with_open_file(Write, opened(1));
        rig.set_size(8192, true);
        let claim = rig.file().maps.peek(0, 1);
        rig.file().maps.learn_unknown(claim, &[]);
        let (write, read) = (rig.write(0, block(), false), rig.read(4096));
        let discard =
            rig.call(|done| Call::Zero { file: FILE, offset: 4096, len: 4096, keep_size: true, done });
        rig.pass(10 * SECOND);
        rig.answer(refusal(status));
        rig.pass(SECOND);
        [write.succeeded(), read.succeeded(), discard.succeeded()]
    };
    assert_eq!(outcomes(Status::NoSpace), [Some(false), Some(true), Some(true)]);
    assert_eq!(outcomes(Status::TooFewServers), [None, Some(true), Some(true)], "the write waits");
    assert_eq!(outcomes(Status::Busy), [None, Some(true), Some(true)], "the write asks again");
}

/// Answers the oldest request, which asks for maps, until none is left, and checks that the client takes little memory.
fn all_are_holes(rig: &mut Rig) {
    while let Some(&number) = rig.core.session.numbers().first() {
        assert!(rig.parts().len() <= 256 && rig.file().maps.indexes().len() <= 512);
        rig.answer_to(number, Ok(MdsReply::Maps { chunks: Vec::new() }));
    }
}

#[test]
fn a_vast_hole_is_punched_in_little_memory() {
    let mut rig = Rig::with_open_file(Write, opened(1));
    let chunk_bytes = rig.file().chunk_bytes();
    rig.set_size(10_000 * chunk_bytes, true);
    let len = chunk_bytes << 31;
    let zero = rig.call(|done| Call::Zero { file: FILE, offset: 0, len, keep_size: false, done });
    all_are_holes(&mut rig);
    assert_eq!((zero.succeeded(), rig.file().size.bytes()), (Some(true), len));
}

#[test]
fn data_is_sought_up_to_the_end_of_the_largest_file_in_little_memory() {
    let mut rig = Rig::with_open_file(Read, opened(1));
    let size = rig.file().max_bytes();
    rig.set_size(size, false);
    let from = size - 10_001 * rig.file().chunk_bytes();
    let seek = rig.call(|done| Call::Seek { file: FILE, within: from..u64::MAX, what: SeekFor::Data, done });
    all_are_holes(&mut rig);
    assert_eq!(seek.value(), None);
}

#[test]
fn a_read_is_not_answered_once_another_host_may_have_the_file() {
    let is_answered_after = |seconds: u32| {
        let mut rig = with_block(Read);
        let read = rig.read(4096);
        rig.io.advance(seconds * SECOND);
        let meta = DataMeta { crcs: block_crcs(&block()).collect(), ..DataMeta::default() };
        rig.answer_attempt(Frame::data(
            Head::new(Kind::Read, 0).reply(Kind::ReadDone, Status::Ok),
            &meta,
            block(),
        ));
        read.succeeded()
    };
    assert_eq!([1, 1000].map(is_answered_after), [Some(true), None]);
}

#[test]
fn a_read_that_others_append_to_meanwhile_does_not_end_at_the_old_size() {
    let mut rig = Rig::with_open_file(Read, opened(1));
    rig.set_size(10, false);
    let read = rig.read(4096);
    rig.set_size(20, false);
    rig.answer(Ok(MdsReply::Maps { chunks: Vec::new() }));
    assert_eq!((read.value().len(), rig.core.counters.stats.reads), (20, 1));
}

#[test]
fn a_file_with_many_writes_that_wait_for_each_other_can_be_lost() {
    let mut rig = Rig::with_open_file(Write, opened(1));
    rig.set_size(4096, false);
    let first = rig.begin_change();
    let writes: Vec<_> = (0..10_000).map(|_| rig.write(0, Buf::from_slice(&[1]), false)).collect();
    rig.revoke(1);
    rig.end_change(first);
    assert!(writes.iter().all(|write| write.succeeded() == Some(false)));
}

#[test]
fn writes_that_wait_for_each_other_end_within_two_timeouts() {
    let mut rig = Rig::with_open_file(Write, opened(1));
    rig.set_size(4096, false);
    let writes = [(); 4].map(|()| (rig.write(0, block(), false), rig.io.advance(SECOND)).0);
    let timeout = rig.core.config.io_timeout;
    let failed = [timeout - 4 * SECOND, timeout].map(|pause| {
        rig.tick_transfers(pause);
        writes.iter().filter(|write| write.succeeded() == Some(false)).count()
    });
    assert_eq!(failed, [1, 3]);
}

#[test]
fn who_syncs_a_log_that_can_not_be_written_waits_no_longer_than_two_timeouts() {
    let mut rig = with_block(Write);
    for line in 0..10 {
        assert_eq!(rig.write(line, Buf::from_slice(b"\n"), true).succeeded(), Some(true));
        rig.with(|cx| requests::write::write_gathered(cx, FILE));
    }
    let sync = rig.sync();
    (0..2).for_each(|_| rig.tick_transfers(rig.core.config.io_timeout));
    assert_eq!(sync.succeeded(), Some(false));
}

#[test]
fn a_writer_that_goes_from_hole_to_hole_gets_several_chunks_at_once() {
    let mut rig = Rig::with_open_file(Write, opened(1));
    let chunk_bytes = rig.file().chunk_bytes();
    let mut count_at = |index: u64| {
        let range = index * chunk_bytes..index * chunk_bytes + 4096;
        rig.with(|cx| crate::core::transfers::start(cx, RequestId(index), FILE, range, Job::Write(block())));
        let Some(&&MdsRequest::Allocate { count, .. }) = rig.asked().last() else { panic!("no allocation") };
        u64::from(count)
    };
    let (mut index, mut counts) = (100, Vec::new());
    while index < 145 {
        counts.push(count_at(index));
        index += counts[counts.len() - 1];
    }
    assert_eq!(counts, [&[1; 16][..], &[2; 4], &[3; 3], &[4; 3]].concat());
    assert_eq!([count_at(200), count_at(201)], [1, 1]);
}
