//! Fills a new copy of the map pages (copy.rs) in the background, with one read of `maps` for 32 pairs.
//!
//! A marker in the shard's directory says that this is done. Whoever creates the copy removes it.

use super::cache::Stored;
use super::checksums::PageCrc;
use super::{PAIR_BYTES, PageKind, offset};
use crate::store::disk::Op;
use crate::store::{COPY_FILL_TIMER, Parts};
use shards::{BLOCK_BYTES, Buf};
use std::io;
use std::time::Duration;

pub const FILLED_MARK: &str = "map-copy-filled";
/// Each read is followed by a pause of so many requests of the disk.
const PAUSE_REQUESTS: u32 = 5;
/// Those of a chunk of the default size, if its pages are in its slot.
const PAIRS_AT_ONCE: u64 = 32;

#[derive(Default)]
pub struct CopyFill {
    /// The pairs of `maps` from here on are still to be copied.
    next: u64,
}

impl CopyFill {
    /// When the store becomes ready.
    pub fn start(&mut self, parts: &mut Parts) {
        let mark = mark_path(parts);
        if parts.disk.map_copy.is_some() && matches!(parts.io.get_blob(&mark), Ok(None)) {
            self.step(parts);
        }
    }

    /// Reads the next pairs that are in use.
    pub fn step(&mut self, parts: &mut Parts) {
        let Some(first) = parts.chunks.pool.next_taken(self.next) else {
            let (path, op) = (mark_path(parts), parts.disk.expect(Op::CopyFilled));
            return parts.io.put_blob(&path, Vec::new(), op);
        };
        self.next = first;
        let len = PAIRS_AT_ONCE as usize * PAIR_BYTES;
        parts.disk.read(parts.io, PageKind::Map, offset(first, 0), len, Op::CopyFill);
    }

    /// Pages that are unreadable or have changed meanwhile are copied when they are next loaded or written.
    pub fn on_read(&mut self, parts: &mut Parts, result: io::Result<Buf>, request_time: Duration) {
        for pair in self.next..self.next + PAIRS_AT_ONCE {
            let stored = parts.chunks.holder_of(pair).map(|page| Stored::of(parts.chunks, page));
            if let (Some(Stored { offset: Some(at), crc, .. }), Ok(pairs)) = (stored, &result)
                && at / PAIR_BYTES as u64 == pair
            {
                let at = (at - offset(self.next, 0)) as usize;
                let page = pairs.slice(at..at + BLOCK_BYTES);
                if PageCrc::of(&page) == crc {
                    parts.disk.copy_map_page(parts.io, pair, page);
                }
            }
        }
        self.next += PAIRS_AT_ONCE;
        parts.io.set_timer(parts.io.now().after(request_time * PAUSE_REQUESTS), COPY_FILL_TIMER);
    }
}

fn mark_path(parts: &Parts) -> String {
    format!("{}/{FILLED_MARK}", parts.disk.config.dir)
}
