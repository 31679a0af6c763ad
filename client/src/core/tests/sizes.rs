//! When the MDS hears of sizes and times; truncation.

use super::*;
use crate::core::requests::{release, spares, sync};
use LeaseMode::Write;

fn told_sizes(rig: &Rig) -> Vec<u64> {
    let size = |request: &MdsRequest| match request {
        MdsRequest::Extend { size_bytes, .. } => *size_bytes,
        other => panic!("only sizes are sent, not {other:?}"),
    };
    rig.asked().into_iter().map(size).collect()
}

/// A write that was answered before it is durable has made the file this long.
fn write_behind(rig: &mut Rig, end: u64) -> Op {
    rig.file().writeback.write_began();
    rig.grow_to(end);
    rig.begin_change()
}

#[test]
fn others_hear_of_no_size_before_it_is_durable() {
    let ways: [fn(&mut Rig); 3] = [
        |rig| rig.with(sync::tick),
        |rig| drop(rig.sync()),
        |rig| drop(rig.request::<()>(sync::TellWritten { file: FILE })),
    ];
    for tell in ways {
        let mut rig = Rig::with_open_file(Write, opened(1));
        let write = write_behind(&mut rig, 10);
        rig.pass(SECOND);
        tell(&mut rig);
        rig.grow_to(20);
        assert_eq!(told_sizes(&rig), [0u64; 0]);
        rig.end_change(write);
        assert_eq!(told_sizes(&rig), [10]);
    }
}

#[test]
fn extending_writes_wait_for_their_size_and_share_it_and_overwrites_do_not_wait() {
    let attr = FileAttr { chunk_bytes: 1 << 20, ..unknown() };
    let first = Some(Box::new(first_chunk()));
    let mut rig = Rig::with_open_file(
        Write,
        Ok(MdsReply::Opened { attr, lease: LeaseId(1), written_by: LeaseId(0), first }),
    );
    rig.set_size(0, true);
    let write = |rig: &mut Rig, at: u64| (rig.write(at * 4096, block(), false), *rig.parts().last().unwrap());
    let store =
        |rig: &mut Rig, part: u64| rig.with(|cx| crate::core::transfers::end(cx, part, Ok(Buf::empty())));
    let writes = [0, 1, 2].map(|at| write(&mut rig, at));
    store(&mut rig, writes[2].1);
    store(&mut rig, writes[1].1);
    assert_eq!(told_sizes(&rig), [0u64; 0], "other hosts would read zeros in the first block");
    store(&mut rig, writes[0].1);
    assert_eq!(told_sizes(&rig), [3 * 4096]);
    assert!(writes.iter().all(|(heard, _)| heard.succeeded().is_none()));
    rig.answer(Ok(MdsReply::Done));
    assert!(writes.iter().all(|(heard, _)| heard.succeeded() == Some(true)));

    // While the next size is on its way, only the write within the committed size is answered.
    let writes = [3, 1, 3].map(|at| {
        let (heard, part) = write(&mut rig, at);
        store(&mut rig, part);
        heard
    });
    assert_eq!(writes.each_ref().map(Heard::succeeded), [None, Some(true), None]);
    assert_eq!(told_sizes(&rig), [4 * 4096]);
    rig.answer(refusal(Status::NoSpace));
    assert_eq!(
        [0, 2].map(|n| writes[n].succeeded()),
        [Some(false); 2],
        "without its size a write has failed"
    );
}

#[test]
fn a_flush_does_not_wait_for_writes_that_were_not_answered() {
    let mut rig = Rig::with_open_file(Write, opened(1));
    rig.begin_change();
    assert_eq!(rig.sync().succeeded(), Some(true));
    rig.file().writeback.write_began();
    assert_eq!(rig.sync().succeeded(), None);
}

#[test]
fn others_do_not_hear_of_a_size_with_a_write_below_it_that_is_still_on_its_way() {
    let mut rig = Rig::with_open_file(Write, opened(1));
    let write = rig.begin_change();
    rig.grow_to(10);
    rig.pass(SECOND);
    rig.with(sync::tick);
    assert_eq!(told_sizes(&rig), [0u64; 0]);
    rig.end_change(write);
    assert_eq!(told_sizes(&rig), [10]);
}

#[test]
fn who_recovers_a_file_waits_for_the_writes_of_a_killed_program() {
    let ways: [fn(&mut Rig); 2] = [|rig| drop(rig.open(Write)), |rig| drop(rig.close(Write))];
    for happens in ways {
        let mut rig = Rig::with_open_file(Write, opened(1));
        rig.open(Write);
        rig.set_size(4096, false);
        let write = rig.begin_change();
        happens(&mut rig);
        let sync = rig.sync();
        rig.read(1);
        assert_eq!((sync.succeeded(), rig.parts().len()), (None, 0));
        rig.end_change(write);
        assert_eq!((sync.succeeded(), rig.parts().len()), (Some(true), 1));
    }
}

#[test]
fn a_file_with_data_that_the_metadata_service_has_not_heard_of_is_no_hole() {
    let mut rig = Rig::with_open_file(Write, opened(1));
    rig.grow_to(10);
    rig.file().refresh_attr(unknown());
    let attr = rig.file().current_attr();
    assert!(attr.size_bytes == 10 && attr.allocated_bytes > 0);
}

#[test]
fn others_hear_of_the_time_of_the_last_write_to_a_file_that_does_not_grow() {
    let mut rig = Rig::with_open_file(Write, opened(1));
    rig.grow_to(0);
    rig.renew_session();
    rig.answer(opened(2));
    rig.pass(60 * SECOND);
    rig.with(sync::tick);
    assert!(matches!(rig.asked()[..], [MdsRequest::Extend { mtime_ns: 7_000_000, .. }]));
    assert_eq!(rig.sync().succeeded(), Some(true), "no `fsync` waits for that");
}

#[test]
fn who_wrote_last_to_a_file_knows_what_is_behind_its_end() {
    let is_clean = |version: u64, size_bytes: u64| {
        let mut rig = Rig::new();
        let mut open = |lease: u64, written_by: u64, size_bytes: u64| {
            let attr = FileAttr { size_bytes, allocated_bytes: 1, ..unknown() };
            rig.open(Write);
            rig.answer(Ok(MdsReply::Opened {
                attr,
                lease: LeaseId(lease),
                written_by: LeaseId(written_by),
                first: None,
            }));
            let was_clean = rig.file().size.is_tail_clean();
            rig.file().size.set_tail_clean(true);
            rig.close(Write);
            rig.with(release::lingering);
            rig.answer(Ok(MdsReply::Done));
            was_clean
        };
        assert!(!open(2, 1, 10));
        open(9, version, size_bytes)
    };
    assert_eq!([is_clean(2, 10), is_clean(3, 10), is_clean(2, 9)], [true, false, false]);
}

#[test]
fn a_file_that_grows_over_an_old_tail_tells_no_size_before_it_is_durable() {
    let mut rig = Rig::with_open_file(Write, opened(1));
    let end = rig.file().chunk_bytes();
    let write = write_behind(&mut rig, end);
    rig.write(end, Buf::from_slice(&[1]), false);
    assert!(rig.asked().is_empty());
    rig.end_change(write);
    assert!(matches!(rig.asked()[..], [MdsRequest::SetAttr { .. }]));
}

#[test]
fn a_write_during_a_truncation_is_not_answered_before_it() {
    let attr = FileAttr { size_bytes: 10, ..unknown() };
    let first = Some(Box::new(first_chunk()));
    let mut rig = Rig::with_open_file(
        Write,
        Ok(MdsReply::Opened { attr, lease: LeaseId(1), written_by: LeaseId(0), first }),
    );
    let is_answered = |rig: &mut Rig| rig.write(10, Buf::from_slice(&[1]), true).succeeded();
    assert_eq!(is_answered(&mut rig), Some(true));
    // Its program is killed while this waits, and others go on.
    rig.truncate_to_nothing();
    assert_eq!(is_answered(&mut rig), None);
}

#[test]
fn a_truncation_is_not_repeated_once_its_file_is_lost() {
    let mut rig = Rig::with_open_file(Write, opened(1));
    let heard = rig.truncate_to_nothing();
    let truncation = rig.last_request();
    rig.renew_session();
    rig.answer_to(truncation, refusal(Status::LeaseLost));
    rig.answer(refusal(Status::LeaseLost));
    rig.pass(SECOND);
    assert_eq!((heard.succeeded(), rig.asked().len()), (Some(false), 0));
}

#[test]
fn a_chunk_that_an_unanswered_truncation_may_delete_is_not_used_any_more() {
    for (size_bytes, its_request) in [(4096, "map"), (0, "allocate")] {
        let mut rig = Rig::with_open_file(Write, opened_with_chunk(1));
        rig.set_size(size_bytes, true);
        rig.truncate_to_nothing();
        rig.time_out();
        let job = if size_bytes == 0 { Job::Write(block()) } else { Job::Read };
        rig.with(|cx| crate::core::transfers::start(cx, RequestId(0), FILE, 0..4096, job));
        // The answer to a change shows that the truncation is done, or never will be. The map alone could overtake it.
        assert_eq!(rig.asked_names(), ["extend"]);
        rig.answer(Ok(MdsReply::Attr(FileAttr { size_bytes, ..unknown() })));
        assert_eq!(rig.asked_names(), [its_request]);
    }
}

#[test]
fn a_spare_chunk_whose_return_was_not_answered_is_not_used_any_more() {
    let mut rig = Rig::with_open_file(Write, opened(1));
    rig.set_size(4096, true);
    let maps = &mut rig.file().maps;
    maps.learn_unknown(maps.peek(0, 1), &[]);
    let claim = maps.claim_spares(0..1).unwrap();
    maps.learn_spares(claim, vec![first_chunk()]);
    maps.free(0);
    assert!(rig.with(|cx| spares::give_back(cx, FILE)));
    assert_eq!(rig.asked_names(), ["return_chunks"]);
    rig.time_out();
    rig.with(|cx| crate::core::transfers::start(cx, RequestId(0), FILE, 0..4096, Job::Write(block())));
    assert_eq!(rig.asked_names(), ["extend"]);
    rig.answer(Ok(MdsReply::Attr(FileAttr { size_bytes: 4096, ..unknown() })));
    assert_eq!(rig.asked_names(), ["allocate"]);
}

#[test]
fn a_truncated_file_has_the_time_of_the_host_that_did_it() {
    let mut rig = Rig::with_open_file(Write, opened(1));
    rig.truncate_to_nothing();
    let [MdsRequest::SetAttr { change, .. }] = rig.asked()[..] else { panic!("{:?}", rig.asked()) };
    assert_eq!(change.mtime_ns, Some(rig.io.wall_ms() as i64 * 1_000_000));
}

/// Another host may have truncated the file since.
#[test]
fn a_size_from_before_a_loss_is_not_committed_under_the_next_lease() {
    let write_ends_late = |rig: &mut Rig| {
        rig.set_size(0, true);
        rig.write(0, block(), false);
        rig.revoke(1);
        rig.with(|cx| crate::core::transfers::end(cx, cx.transfers.part_ids(|_| true)[0], Ok(Buf::empty())));
    };
    let truncation_is_refused = |rig: &mut Rig| {
        rig.set_size(4096, true);
        rig.truncate_to_nothing();
        let truncation = rig.last_request();
        rig.revoke(1);
        rig.answer_to(truncation, refusal(Status::LeaseLost));
    };
    let ways: [fn(&mut Rig); 2] = [write_ends_late, truncation_is_refused];
    let sizes = ways.map(|happens| {
        let mut rig = Rig::with_open_file(Write, opened_with_chunk(1));
        happens(&mut rig);
        let open = rig.open(Write);
        rig.answer(opened(2));
        (open.value().attr.size_bytes, rig.file().size.is_dirty())
    });
    assert_eq!(sizes, [(0, false); 2]);
}

#[test]
fn a_sync_of_everything_waits_for_what_was_acknowledged_and_reports_a_failure() {
    for (answer, succeeds) in [(Ok(MdsReply::Done), true), (refusal(Status::NoSpace), false)] {
        let mut rig = Rig::with_open_file(LeaseMode::Write, opened(1));
        assert_eq!(rig.call(|done| Call::SyncAll { done }).succeeded(), Some(true));
        rig.grow_to(100);
        let synced = rig.call(|done| Call::SyncAll { done });
        assert_eq!((synced.succeeded(), rig.asked_names()), (None, vec!["extend"]));
        rig.answer(answer);
        assert_eq!(synced.succeeded(), Some(succeeds));
    }
}
