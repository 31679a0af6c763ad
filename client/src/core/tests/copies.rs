//! Copies that share chunks.

use super::*;
use crate::core::requests::copy::{CopyRange, TrimTail};
use LeaseMode::{Read, Write};

const SOURCE: FileId = FileId(6);

/// A refusal of the zeroing would lose the file for its readers.
#[test]
fn the_tail_of_a_copy_is_trimmed_only_by_the_owner_of_the_write_lease() {
    let trims_after = |happens: fn(&mut Rig)| {
        let mut rig = Rig::with_open_file(Write, opened(1));
        rig.file().has_foreign_tail = true;
        happens(&mut rig);
        rig.set_size(4096, false);
        rig.request::<()>(TrimTail { file: FILE });
        !rig.parts().is_empty()
    };
    let ways: [fn(&mut Rig); 3] = [
        |_| (),
        |rig| rig.file().handover.begin_move(),
        |rig| {
            rig.revoke(1);
            rig.open(Read);
            rig.answer(opened(2));
        },
    ];
    assert_eq!(ways.map(trims_after), [true, false, false]);
}

#[test]
fn a_copy_shares_no_chunks_once_its_target_is_being_handed_over() {
    let outcome = |is_offered: bool| {
        let mut rig = Rig::with_open_file(Write, opened(1));
        let open = rig.call(|done| Call::Open { file: SOURCE, mode: Write, done });
        rig.answer(opened(2));
        rig.core.files[SOURCE].size.written(1 << 20, rig.io.now(), 1);
        let copy = rig.request::<u64>(CopyRange::new(open.value().handle, FILE, 0..1 << 20));
        assert_eq!(rig.asked_names(), ["extend"]);
        if is_offered {
            rig.file().handover.begin_move();
        }
        rig.answer(Ok(MdsReply::Done));
        (rig.asked().len(), copy.result().map(|copied| copied.unwrap_err().errno()))
    };
    assert_eq!([false, true].map(outcome), [(1, None), (0, Some(libc::EOPNOTSUPP))]);
}
