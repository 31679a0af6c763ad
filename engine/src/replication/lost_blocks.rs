//! Tells the master which blocks of a lossy chunk are still lost. It reads the map of the chunk, and no data.

use super::outbox::{Outbox, Purpose};
use crate::ranges::{merged, overlaps};
use crate::store::{Done, LOST, MAX_CHUNK_BYTES, Store, StoreError};
use shards::Io;
use std::ops::Range;
use wire::cs_api::{CsRequest, MAX_LOST_RANGES};
use wire::{BLOCK_BYTES, BlockCrc, ChunkId, Epoch};

/// The most checksums that the store returns at once.
const WINDOW: u32 = 4096;
const BLOCKS: u32 = (MAX_CHUNK_BYTES / BLOCK_BYTES as u64) as u32;

pub(super) struct LostBlockScan {
    chunk: ChunkId,
    epoch: Epoch,
    /// What the master has recorded: first blocks and their numbers.
    known: Vec<(u32, u32)>,
    /// The first block of the window that is being read.
    at: u32,
    found: Vec<Range<u32>>,
}

impl LostBlockScan {
    pub fn new(chunk: ChunkId, epoch: Epoch, known: Vec<(u32, u32)>) -> Box<LostBlockScan> {
        Box::new(LostBlockScan { chunk, epoch, known, at: 0, found: Vec::new() })
    }

    pub fn read(self: Box<Self>, out: &mut Outbox, store: &mut Store, io: &mut dyn Io) {
        let (chunk, at) = (self.chunk, self.at);
        store.sums(io, out.ticket(Purpose::LostBlockScan(self)), chunk, at, WINDOW, false);
    }

    /// A scan that can't prove anything ends without an answer: the master asks again.
    pub fn was_read(
        mut self: Box<Self>,
        result: Result<Done, StoreError>,
        out: &mut Outbox,
        store: &mut Store,
        io: &mut dyn Io,
    ) {
        let (Ok(Done::Sums { crcs }), Some(info)) = (result, store.chunk(self.chunk)) else { return };
        // A write that only this replica has may still be undone.
        let mut known = self.known.iter().map(|&(first, blocks)| first..first.saturating_add(blocks));
        if crcs.contains(&LOST)
            || known.any(|lost| info.tail.iter().any(|write| overlaps(&write.blocks(), &lost)))
        {
            return;
        }
        let lost = (self.at..).zip(crcs).filter(|(_, crc)| *crc == BlockCrc::GONE);
        self.found.extend(merged(lost.map(|(block, _)| block..block + 1).collect()));
        self.at += WINDOW;
        if self.at < BLOCKS {
            return self.read(out, store, io);
        }
        let found = merged(self.found).into_iter().take(MAX_LOST_RANGES);
        let lost: Vec<(u32, u32)> = found.map(|range| (range.start, range.end - range.start)).collect();
        if lost != self.known {
            out.tell_mds(CsRequest::StillLost { chunk: self.chunk, epoch: self.epoch, lost });
        }
    }
}
