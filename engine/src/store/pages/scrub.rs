//! The metadata scrub: verifies what is otherwise only read at a start, which is the pages of `index`, `checksums`
//! and the other tables, the delta log, and the journal's superblocks. A start may refuse if any is damaged, but while the server
//! runs, memory has all of this data.
//!
//! The next checkpoint writes a damaged page to its other place, and the one after it to the damaged place, because a
//! start reads both at once and fails if either is unreadable. A crash before the first of these checkpoints is
//! committed changes nothing. Superblocks are rewritten in place with the same contents. A damaged block of
//! the delta log is compacted.
//!
//! The rest of the journal needs no check: a checkpoint trims its records within seconds, and a start can do without
//! unreadable blocks behind them.

use super::checksums::{MAX_PARTS, Part};
use super::deltas::Shape;
use super::deltas::format::{BlockId, GROUP_BYTES};
use super::{CheckpointId, PAIR_BYTES, PAIRS_AT_ONCE, PageKind, Written, body, check, offset};
use crate::store::Parts;
use crate::store::disk::{File, Op};
use crate::store::writeback::Writeback;
use shards::{Buf, BufMut};
use std::collections::VecDeque;
use std::io;
use std::ops::Range;
use wire::ChunkId;

#[derive(Clone, Copy)]
enum Target {
    /// They have two places like a page.
    Superblocks,
    Pages(PageKind),
    /// This part of each of the index pages.
    Checksums(usize),
    /// The group of the delta log that begins with this block.
    Deltas(BlockId),
}

impl Target {
    fn file(self) -> File {
        match self {
            Target::Superblocks => File::Journal,
            Target::Pages(kind) => kind.into(),
            Target::Checksums(_) => PageKind::Checksums.into(),
            Target::Deltas(_) => PageKind::Deltas.into(),
        }
    }
}

#[derive(Default)]
pub struct MetadataScrub {
    /// Ranges of pages still to be read.
    to_read: VecDeque<(Target, Range<u64>)>,
    /// Set while the first range is being read: the last checkpoint at that time.
    since: Option<CheckpointId>,
    /// Damaged pages that the next checkpoint writes. The one after it must write them once more.
    again: Vec<(PageKind, u64)>,
}

impl MetadataScrub {
    /// Starts a pass, unless one is running.
    pub fn start(&mut self, index_checksum_pages: &[u8], page_counts: [(PageKind, usize); 7], deltas: Shape) {
        if !self.to_read.is_empty() {
            return;
        }
        let ranges = |count: usize| {
            let firsts = (0..count as u64).step_by(PAIRS_AT_ONCE as usize);
            firsts.map(move |first| first..(count as u64).min(first + PAIRS_AT_ONCE))
        };
        self.to_read.push_back((Target::Superblocks, 0..1));
        for (kind, count) in page_counts {
            self.to_read.extend(ranges(count).map(|pages| (Target::Pages(kind), pages)));
        }
        for pages in ranges(index_checksum_pages.len()) {
            let counts = &index_checksum_pages[pages.start as usize..pages.end as usize];
            let used = (0..MAX_PARTS).filter(|part| counts.iter().any(|count| usize::from(*count) > *part));
            self.to_read.extend(used.map(|part| (Target::Checksums(part), pages.clone())));
        }
        for (group, _) in deltas.groups() {
            let first = group.offset(0) / PAIR_BYTES as u64;
            self.to_read.push_back((Target::Deltas(group), first..first + (GROUP_BYTES / PAIR_BYTES) as u64));
        }
    }

    /// Reads the next range, unless a checkpoint is changing the files. Returns whether a read is in flight.
    pub fn step(&mut self, parts: &mut Parts, writeback: &Writeback) -> bool {
        if !writeback.is_running()
            && self.since.is_none()
            && let Some((target, pages)) = self.to_read.front()
        {
            let first = match *target {
                Target::Checksums(part) => Part { index_page: pages.start, part }.number(),
                _ => pages.start,
            };
            self.since = Some(writeback.last());
            parts.disk.read(parts.io, target.file(), offset(first, 0), bytes_of(pages), Op::Scrub);
        }
        self.since.is_some()
    }

    /// Returns the path of the file if it was damaged.
    pub fn on_read(
        &mut self,
        parts: &mut Parts,
        writeback: &mut Writeback,
        result: io::Result<Buf>,
    ) -> Option<String> {
        let since = self.since.take().expect("a range was being read");
        if writeback.is_running() || since != writeback.last() {
            return None; // A checkpoint has changed the files meanwhile, so this range is read again.
        }
        let (target, pages) = self.to_read.pop_front().expect("it was being read");
        // Unreadable data counts as damaged.
        let read = result.unwrap_or_else(|_| BufMut::zeroed(bytes_of(&pages)).freeze());
        let kind = match target {
            Target::Superblocks => {
                let is_damaged = parts.disk.journal.repair_superblocks(parts.io, &read);
                return is_damaged.then(|| parts.disk.path(File::Journal));
            }
            Target::Deltas(group) => {
                if parts.chunks.deltas.verify(group, &read) {
                    return None;
                }
                writeback.mark_dirty(parts.io);
                return Some(parts.disk.path(target.file()));
            }
            Target::Pages(kind) => kind,
            // These are written with their index page.
            Target::Checksums(_) => PageKind::Index,
        };
        let mut is_damaged = false;
        for (number, pair) in pages.zip(read.chunks_exact(PAIR_BYTES)) {
            let Written { place, checkpoint } = parts.page_set(kind).written[number as usize];
            let is_intact = match target {
                Target::Checksums(part) => {
                    usize::from(parts.chunks.index.checksum_pages[number as usize]) <= part
                        || Part { index_page: number, part }.is_in(body(pair, place), checkpoint)
                }
                _ => {
                    checkpoint == CheckpointId(0)
                        || check(body(pair, place), kind, number, ChunkId(0), checkpoint) == Ok(checkpoint)
                }
            };
            if !is_intact {
                is_damaged = true;
                parts.rewrite(kind, number);
                self.again.push((kind, number));
                writeback.mark_dirty(parts.io);
            }
        }
        is_damaged.then(|| parts.disk.path(target.file()))
    }

    /// Makes the next checkpoint write the repaired pages to their other places, and go on compacting a damaged log.
    pub fn checkpoint_committed(&mut self, parts: &mut Parts, writeback: &mut Writeback) {
        for (kind, number) in std::mem::take(&mut self.again) {
            parts.rewrite(kind, number);
            writeback.mark_dirty(parts.io);
        }
        if parts.chunks.deltas.is_damaged() {
            writeback.mark_dirty(parts.io);
        }
    }
}

fn bytes_of(pages: &Range<u64>) -> usize {
    (pages.end - pages.start) as usize * PAIR_BYTES
}
