//! The pass that moves map pages from their slots to the pool, in the background.
//!
//! The pool needs the version of a page and the counts of its extents, so the pass reads each page once. It keeps no
//! position on disk: each start begins a pass over the pages that are left. One that is unreadable waits for that, or
//! for a write.

use crate::store::pages::cache::{PageId, Waiter};
use crate::store::{MIGRATION_TIMER, Parts, bits, has_bit};
use std::time::Duration;

/// At most 400 pages a second, which describe 800 MiB.
const STEP_EVERY: Duration = Duration::from_millis(20);
const PAGES_AT_ONCE: usize = 8;
/// A step looks at no more chunks.
const CHUNKS_AT_ONCE: usize = 256;
/// While requests need the disk, and while the file system is nearly full.
const BUSY_STEP_EVERY: Duration = Duration::from_millis(200);
/// The tables of the pool cost as much for each slot with an adopted page as for 32 pages with neighbouring pairs. So the
/// pages of a chunk with fewer than these get new pairs, which take 8 KiB each.
const MIN_ADOPTED_PAGES: u32 = 4;

#[derive(Default)]
pub struct Migration {
    /// The pass goes on at this page.
    next: Option<PageId>,
    in_flight: usize,
}

impl Migration {
    pub fn start(&mut self, parts: &mut Parts) {
        self.next = parts.chunks.iter().find(|(_, chunk)| chunk.in_slot != 0).map(|(id, _)| (id, 0));
        self.set_timer(parts, STEP_EVERY);
    }

    /// Moves or reads the next few pages, if the file system `has_space` for the pool's tables. Returns whether a
    /// checkpoint must follow.
    pub fn step(&mut self, parts: &mut Parts, has_space: bool, is_busy: bool) -> bool {
        let mut has_moved = false;
        if has_space && self.in_flight == 0 {
            for (id, number) in self.take_pages(parts) {
                if parts.chunks[id].is_on_disk_only(number) {
                    self.in_flight += 1;
                    parts.read_page(id, number, Waiter::Migration);
                } else {
                    has_moved |= move_page(parts, (id, number));
                }
            }
        }
        self.set_timer(parts, if has_space && !is_busy { STEP_EVERY } else { BUSY_STEP_EVERY });
        has_moved
    }

    /// The read of a page has ended. Returns whether a checkpoint must follow.
    pub fn page_done(&mut self, parts: &mut Parts, page: PageId) -> bool {
        self.in_flight -= 1;
        // The cache should drop it before the pages that requests use.
        parts
            .chunks
            .get_mut(page.0)
            .and_then(|chunk| chunk.pages.get_mut(page.1))
            .into_iter()
            .for_each(|page| page.used = false);
        move_page(parts, page)
    }

    fn take_pages(&mut self, parts: &Parts) -> Vec<PageId> {
        let mut pages = Vec::new();
        let Some(first) = self.next.take() else { return pages };
        for (nth, (id, chunk)) in parts.chunks.starting_at(first.0).enumerate() {
            if nth == CHUNKS_AT_ONCE {
                self.next = Some((id, 0));
                break;
            }
            pages.extend(bits(chunk.in_slot).map(|number| (id, number)).filter(|page| *page >= first));
            if pages.len() > PAGES_AT_ONCE {
                self.next = pages.drain(PAGES_AT_ONCE..).next();
                break;
            }
        }
        pages
    }

    fn set_timer(&self, parts: &mut Parts, after: Duration) {
        if self.next.is_some() {
            parts.io.set_timer(parts.io.now().after(after), MIGRATION_TIMER);
        }
    }
}

/// Returns false if the page is unreadable, is gone, or has changes with which a checkpoint will adopt it.
fn move_page(parts: &mut Parts, (id, number): PageId) -> bool {
    let chunk = parts
        .chunks
        .get(id)
        .filter(|chunk| has_bit(chunk.in_slot & chunk.pages.mask() & !chunk.dirty, number));
    let Some(chunk) = chunk else { return false };
    let handle = chunk.handle();
    match chunk.exists.count_ones() < MIN_ADOPTED_PAGES {
        true => super::renew(parts.chunks, handle, number),
        false => super::adopt(parts.chunks, handle, 1 << number),
    }
    true
}
