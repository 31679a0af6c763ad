//! Writes of parts of blocks, and the blocks that are kept for them.

use super::*;
use crate::data::{LaneHost, Queue, Request as LaneRequest};
use wire::data::block_crcs;
use wire::{DataMeta, Head, Kind};

const BLOCKS: usize = 256;
const CHUNK_BYTES: u32 = 1 << 20;

/// A file of one chunk that lanes may write, with the test as its chunk server.
struct Disk {
    rig: Rig,
    stored: Vec<u8>,
    expected: Vec<u8>,
    reads: usize,
}

impl Disk {
    fn new() -> Disk {
        let mut rig = Rig::with_open_file(LeaseMode::Write, opened_with_chunk(1));
        rig.file().attr.chunk_bytes = CHUNK_BYTES;
        rig.set_size(CHUNK_BYTES.into(), true);
        let stored: Vec<u8> = (0..BLOCKS * 4096).map(|at| (at % 251) as u8).collect();
        let mut disk = Disk { rig, expected: stored.clone(), stored, reads: 0 };
        while disk.rig.file().changes.delegation().claims().is_none() {
            assert!(disk.is_forwarded(BLOCKS - 1));
        }
        disk
    }

    /// Writes a block through the lane. Only the control node's attempts are answered.
    fn is_forwarded(&mut self, number: usize) -> bool {
        let Rig { core, io } = &mut self.rig;
        let (port, handle) = (core.lane().open_port(), core.files.handle_of(FILE));
        let request = LaneRequest::Write { offset: number as u64 * 4096, data: block() };
        Queue::new(core, io, port).submit_to_file(handle, 0, request, WriteHow::default());
        let is_forwarded = !self.rig.parts().is_empty();
        if is_forwarded {
            self.expected[number * 4096..][..4096].fill(1);
            self.round_trip();
        }
        is_forwarded
    }

    fn attempts(&self) -> Vec<u64> {
        self.rig.core.transfers.parts().filter_map(|part| part.attempt()).collect()
    }

    fn round_trip(&mut self) {
        self.attempts().into_iter().for_each(|id| self.answer(id, Status::Ok));
    }

    fn answer(&mut self, id: u64, status: Status) {
        let flight = self.rig.core.lanes.own().links.cancel(id).expect("the lane has it");
        let bytes = &mut self.stored[flight.attempt.offset as usize..][..flight.attempt.len as usize];
        let mut answer = if let Job::Write(data) = &flight.attempt.job {
            bytes.copy_from_slice(data);
            Frame::bare(Head::new(Kind::Write, 0).reply(Kind::WriteDone, status))
        } else {
            self.reads += 1;
            let meta = DataMeta { crcs: block_crcs(bytes).collect(), ..DataMeta::default() };
            Frame::data(Head::new(Kind::Read, 0).reply(Kind::ReadDone, status), &meta, Buf::from_slice(bytes))
        };
        let end = flight.attempt.check(&mut answer);
        self.rig.with(|cx| crate::core::transfers::attempted(cx, flight.report(id, end)));
    }

    fn begin_write(&mut self, offset: usize, len: usize) -> Heard<()> {
        let data = vec![(offset % 3) as u8 + 252; len];
        self.expected[offset..][..len].copy_from_slice(&data);
        self.rig.write(offset as u64, Buf::from_slice(&data), false)
    }

    /// Returns the round trips that the write has waited for.
    fn write(&mut self, offset: usize, len: usize) -> usize {
        let write = self.begin_write(offset, len);
        let has_ended = |_: &usize| {
            self.round_trip();
            write.succeeded() == Some(true)
        };
        let round_trips = (1..10).find(has_ended).expect("the write ends");
        assert!(self.stored == self.expected, "after {len} bytes at {offset}");
        round_trips
    }
}

#[test]
fn an_append_takes_one_round_trip() {
    for (start, len) in [(0, 512), (100, 512), (512, 4096), (512, 1536), (7, 12_000), (512, 65_536)] {
        let mut disk = Disk::new();
        let offsets = (start..200 * 4096).step_by(len).take(300);
        let round_trips: Vec<usize> = offsets.map(|offset| disk.write(offset, len)).collect();
        assert!(round_trips[2..].iter().all(|trips| *trips == 1), "{len} bytes: {round_trips:?}");
        if len <= 4096 {
            assert!(disk.reads <= 3 + round_trips.len() * len / (8 * 4096), "{len} bytes: {}", disk.reads);
        }
    }
}

#[test]
fn three_logs_on_one_disk_take_one_round_trip_each() {
    let mut disk = Disk::new();
    for sector in 0..300 {
        let round_trips = [0, 80, 160].map(|block| disk.write(block * 4096 + sector * 512, 512));
        assert_eq!(round_trips, [if sector == 0 { 2 } else { 1 }; 3], "sector {sector}");
    }
}

#[test]
fn a_scattered_misaligned_block_takes_two_round_trips_and_one_read() {
    let mut disk = Disk::new();
    assert_eq!([90, 10, 50].map(|block| disk.write(block * 4096 + 512, 4096)), [2; 3]);
    assert_eq!(disk.reads, 3);
}

#[test]
fn a_lane_forwards_a_write_only_to_a_kept_block() {
    let mut disk = Disk::new();
    assert_eq!([0, 512].map(|offset| disk.write(offset, 512)), [2, 1]);
    assert_eq!([0, 1, 100].map(|block| disk.is_forwarded(block)), [true, true, false]);
    assert_eq!([1024, 4096].map(|offset| disk.write(offset, 512)), [2, 2]);
}

#[test]
fn a_block_that_is_changed_while_it_is_read_ahead_is_not_kept() {
    let mut disk = Disk::new();
    disk.write(0, 512);
    disk.begin_write(512, 512);
    let [read, write] = disk.attempts()[..] else { panic!("a read runs beside the write") };
    disk.answer(write, Status::Ok);
    // The server answers the read before it gets the next write.
    disk.begin_write(4096, 4096);
    disk.answer(read, Status::Ok);
    disk.round_trip();
    assert_eq!([4096, 8192].map(|offset| disk.write(offset + 7, 512)), [2, 1]);
}

#[test]
fn a_block_that_a_lane_is_writing_is_not_read_ahead() {
    let mut disk = Disk::new();
    assert!(!disk.is_forwarded(3));
    assert_eq!([0, 512].map(|offset| disk.write(offset, 512)), [2, 1]);
    assert_eq!(disk.reads, 1);
}

#[test]
fn a_read_ahead_that_fails_delays_nothing_and_is_not_repeated() {
    let mut disk = Disk::new();
    disk.write(0, 512);
    disk.begin_write(512, 512);
    disk.answer(disk.attempts()[0], Status::IoError);
    disk.round_trip();
    assert_eq!((disk.write(1024, 512), disk.reads), (1, 2));
    assert!(disk.rig.parts().is_empty() && disk.rig.asked().is_empty());
}

#[test]
fn a_write_that_has_timed_out_may_have_changed_its_block() {
    let mut disk = Disk::new();
    disk.write(0, 512);
    let write = disk.begin_write(512, 512);
    disk.rig.tick_transfers(disk.rig.core.config.io_timeout);
    assert_eq!(write.succeeded(), Some(false));
    disk.stored = disk.expected.clone();
    assert_eq!(disk.write(1024, 512), 2);
}

#[test]
fn thirty_thousand_files_keep_32_mib_and_the_busy_ones_lose_nothing() {
    let mut files = crate::core::file::Files::default();
    let mut keep = |file: u64, number: u64| {
        files.get_or_insert(FileId(file), unknown).changes.keep_edge(number, Buf::empty());
        files.charge_edges(FileId(file));
    };
    for file in 400..30_000 {
        keep(file, 0);
        keep(file % 400, file / 400 % 16);
    }
    let count = |(_, f): (FileId, &File)| f.changes.edges().count();
    assert_eq!(files.iter().map(count).sum::<usize>() * 4096, 32 << 20);
    assert!(files.iter().take(400).map(count).all(|count| count == 16));
}
