//! Chunks that discards have emptied, and the files that a tick visits.

use super::*;
use crate::core::transfers;
use crate::posix::PosixCall;
use LeaseMode::Write;

const SIZE: u64 = 8192;

/// The file ends within its only chunk.
fn rig_with_chunk() -> Rig {
    let attr = FileAttr { chunk_bytes: 1 << 20, ..unknown() };
    let mut rig = Rig::with_open_file(Write, opened_with_chunk(1));
    rig.file().attr = attr;
    rig.set_size(SIZE, true);
    rig
}

fn discard(rig: &mut Rig, offset: u64, len: u64) -> Heard<()> {
    rig.call(|done| Call::Zero { file: FILE, offset, len, keep_size: true, done })
}

fn end_part(rig: &mut Rig, answer: &[u8]) {
    let [part] = rig.parts()[..] else { panic!("parts {:?}", rig.parts()) };
    rig.with(|cx| transfers::end(cx, part, Ok(Buf::from_slice(answer))));
}

#[test]
fn a_chunk_that_is_discarded_whole_is_dropped_before_the_file_grows_in_it() {
    let mut rig = rig_with_chunk();
    let heard = discard(&mut rig, 0, SIZE);
    rig.write(SIZE, block(), false);
    assert_eq!((rig.asked_names(), rig.parts().len()), (vec!["return_chunks"], 0));
    rig.answer(Ok(MdsReply::Done));
    rig.answer(Ok(MdsReply::Maps { chunks: Vec::new() }));
    assert_eq!((heard.succeeded(), rig.asked_names()), (Some(true), vec!["allocate"]));
}

#[test]
fn a_chunk_that_the_master_has_left_in_the_file_is_zeroed() {
    let mut rig = rig_with_chunk();
    let heard = discard(&mut rig, 0, SIZE);
    rig.answer(Ok(MdsReply::Done));
    rig.answer(Ok(MdsReply::Maps { chunks: vec![first_chunk()] }));
    assert_eq!((heard.succeeded(), rig.parts().len()), (None, 1));
}

#[test]
fn a_drop_recalls_all_cached_leases() {
    let mut rig = rig_with_chunk();
    assert!((0..2).any(|_| rig.file().changes.delegate(true).is_some()));
    discard(&mut rig, 0, SIZE);
    assert!(!rig.file().changes.delegation().is_open() && rig.file().map_for_lane(0).is_none());
}

#[test]
fn a_chunk_whose_drop_was_not_answered_is_not_used_any_more() {
    let mut rig = rig_with_chunk();
    let heard = discard(&mut rig, 0, SIZE);
    rig.time_out();
    rig.write(0, block(), false);
    assert_eq!((heard.succeeded(), rig.asked_names()), (Some(false), vec!["extend"]));
}

#[test]
fn a_close_drops_a_partly_discarded_chunk_only_if_it_is_empty_under_the_lock() {
    let asked_after = |blocks: [u8; 256]| {
        let mut rig = rig_with_chunk();
        discard(&mut rig, 0, 4096);
        end_part(&mut rig, &[]);
        rig.close(Write);
        end_part(&mut rig, &[0; 256]);
        end_part(&mut rig, &blocks);
        rig.asked_names().contains(&"return_chunks")
    };
    assert_eq!([[0; 256], [1; 256]].map(asked_after), [true, false]);
}

#[test]
fn zeroing_keeps_a_chunk_also_after_a_discard_in_it() {
    let mut rig = rig_with_chunk();
    discard(&mut rig, 0, 4096);
    end_part(&mut rig, &[]);
    rig.call(|done| {
        Call::Posix(PosixCall::WriteZeroes { file: FILE, offset: 0, len: SIZE, keep_size: true, done })
    });
    end_part(&mut rig, &[]);
    rig.pass(10 * SECOND);
    assert_eq!((rig.asked().len(), rig.parts().len()), (0, 0));
}

#[test]
fn a_tick_visits_only_files_that_have_changed_or_have_something_due() {
    let mut rig = Rig::with_open_file(Write, opened(1));
    let active_after_tick = |rig: &mut Rig| {
        rig.core.files.end_tick();
        rig.core.files.touched().count()
    };
    assert_eq!(active_after_tick(&mut rig), 0);
    rig.grow_to(4096);
    assert_eq!(active_after_tick(&mut rig), 1);
    rig.sync();
    rig.answer(Ok(MdsReply::Done));
    assert_eq!(active_after_tick(&mut rig), 0);
}
