//! What lanes leave to the control node, and what that costs it.

use super::*;
use crate::data::{LaneHost, Queue, Request as LaneRequest};
use wire::data::block_crcs;
use wire::{DataMeta, Head, Kind};

const CHUNK_BYTES: u32 = 1 << 20;

fn map_of(index: u32, chunk: u64, is_shared: bool) -> ChunkMap {
    ChunkMap { index, chunk: ChunkId(chunk), epoch: Epoch(2), is_shared, ..first_chunk() }
}

/// A disk just after a snapshot: all its maps are known, and all its chunks shared.
fn with_shared_chunks(count: u32) -> Rig {
    let mut rig = Rig::with_open_file(LeaseMode::Write, opened(1));
    rig.file().attr.chunk_bytes = CHUNK_BYTES;
    rig.set_size(u64::from(count) * u64::from(CHUNK_BYTES), true);
    for index in 0..count {
        let claim = rig.file().maps.peek(index, 1);
        rig.file().maps.learn_unknown(claim, &[map_of(index, 1000 + u64::from(index), true)]);
    }
    rig
}

impl Rig {
    /// Submits a request to the lane. Plays the servers for the control node, and leaves the lane's own flights unanswered.
    fn forwards(&mut self, index: u32, is_write: bool) -> bool {
        let Rig { core, io } = self;
        let (port, handle) = (core.lane().open_port(), core.files.handle_of(FILE));
        let offset = u64::from(index) * u64::from(CHUNK_BYTES);
        let (request, answer) = if is_write {
            let answer = Frame::bare(Head::new(Kind::Write, 0).reply(Kind::WriteDone, Status::Ok));
            (LaneRequest::Write { offset, data: block() }, answer)
        } else {
            let meta = DataMeta { crcs: block_crcs(&block()).collect(), ..DataMeta::default() };
            let answer =
                Frame::data(Head::new(Kind::Read, 0).reply(Kind::ReadDone, Status::Ok), &meta, block());
            (LaneRequest::Read { offset, len: 4096 }, answer)
        };
        Queue::new(core, io, port).submit_to_file(handle, 0, request, WriteHow::default());
        if self.parts().is_empty() {
            return false;
        }
        if self.asked_names() == ["allocate"] {
            self.answer(Ok(MdsReply::Maps {
                chunks: vec![map_of(index, 1_000_000 + u64::from(index), false)],
            }));
        }
        self.answer_attempt(answer);
        true
    }
}

#[test]
fn a_fork_costs_a_lane_only_the_map_of_its_chunk() {
    const CHUNKS: u32 = 1024;
    let mut rig = with_shared_chunks(CHUNKS);
    assert!(rig.forwards(0, true) && rig.forwards(0, true));
    assert_eq!((0..CHUNKS).filter(|index| rig.forwards(*index, false)).count(), 63, "one for 16 chunks");
    let mut forwarded = 0;
    for index in (2..CHUNKS).step_by(2) {
        assert!(rig.forwards(index, true), "chunk {index} is shared");
        forwarded += (1..=8).filter(|n| rig.forwards((index * 37 + n * 101) % CHUNKS, false)).count();
    }
    assert_eq!(forwarded, 0);
}

#[test]
fn the_control_node_sees_the_first_write_to_a_chunk_that_was_forked_ahead() {
    let mut rig = with_shared_chunks(16);
    rig.file().forks.add([5]);
    rig.with(|cx| requests::fork::fork_ahead(cx, FILE));
    rig.answer(Ok(MdsReply::Maps { chunks: vec![map_of(5, 7, false)] }));
    rig.answer_attempt(Frame::bare(Head::new(Kind::Read, 0).reply(Kind::ReadDone, Status::Ok)));
    assert!(rig.parts().is_empty() && rig.forwards(0, true) && rig.forwards(0, true));
    assert_eq!([false, true, true].map(|is_write| rig.forwards(5, is_write)), [false, true, false]);
}
