//! Fills a new copy of the map pages (copy.rs) in the background, with one read of `maps` for each chunk.
//!
//! A marker in the shard's directory says that this is done. Whoever creates the copy removes it.

use super::checksums::PageCrc;
use super::{PAIR_BYTES, PageKind, map_number, offset};
use crate::store::disk::Op;
use crate::store::{COPY_FILL_TIMER, Parts, bits};
use shards::{BLOCK_BYTES, Buf};
use std::io;
use std::time::Duration;
use wire::ChunkId;

pub const FILLED_MARK: &str = "map-copy-filled";
/// Each read is followed by a pause of so many requests of the disk.
const PAUSE_REQUESTS: u32 = 5;

#[derive(Default)]
pub struct CopyFill {
    /// The chunks from here on are still to be copied.
    next: ChunkId,
}

impl CopyFill {
    /// When the store becomes ready.
    pub fn start(&mut self, parts: &mut Parts) {
        let mark = mark_path(parts);
        if parts.disk.map_copy.is_some() && matches!(parts.io.get_blob(&mark), Ok(None)) {
            self.step(parts);
        }
    }

    /// Reads the map pages of the next chunk.
    pub fn step(&mut self, parts: &mut Parts) {
        let next = parts.chunks.starting_at(self.next).find(|(_, chunk)| chunk.exists != 0);
        let Some((id, chunk)) = next else {
            let (path, op) = (mark_path(parts), parts.disk.expect(Op::CopyFilled));
            return parts.io.put_blob(&path, Vec::new(), op);
        };
        self.next = id;
        let len = (u128::BITS - chunk.exists.leading_zeros()) as usize * PAIR_BYTES;
        parts.disk.read(parts.io, PageKind::Map, offset(map_number(chunk.slot, 0), 0), len, Op::CopyFill);
    }

    /// Pages that are unreadable or have changed meanwhile are copied when they are next loaded or written.
    pub fn on_read(&mut self, parts: &mut Parts, result: io::Result<Buf>, request_time: Duration) {
        if let (Some(chunk), Ok(pairs)) = (parts.chunks.get(self.next), result) {
            for number in bits(chunk.exists).filter(|number| (*number as usize) < pairs.len() / PAIR_BYTES) {
                let at = offset(number.into(), (chunk.places >> number & 1) as u8) as usize;
                let page = pairs.slice(at..at + BLOCK_BYTES);
                if PageCrc::of(&page) == chunk.map_crcs.get(number) {
                    parts.disk.copy_map_page(parts.io, map_number(chunk.slot, number), page);
                }
            }
        }
        self.next = ChunkId(self.next.0.saturating_add(1));
        parts.io.set_timer(parts.io.now().after(request_time * PAUSE_REQUESTS), COPY_FILL_TIMER);
    }
}

fn mark_path(parts: &Parts) -> String {
    format!("{}/{FILLED_MARK}", parts.disk.config.dir)
}
