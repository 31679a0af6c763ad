//! Gives a CRC to the map pages that release 0.1 has left without one (checksums.rs), in the background.
//!
//! Loading a page gives it its CRC (cache.rs), and a checkpoint stores the CRCs of an index page once it has them all
//! and the file system has space. So there is nothing to do but to read each such page once. After a crash or a
//! restart, the pass finds the pages that are left.

use super::cache::{PageId, Waiter};
use super::checksums::PageCrc;
use crate::store::{MIGRATION_TIMER, Parts, bits};
use std::time::Duration;
use wire::ChunkId;

/// At most 400 pages a second, which describe 800 MiB.
const STEP_EVERY: Duration = Duration::from_millis(20);
const PAGES_AT_ONCE: usize = 8;

pub struct Migration {
    /// Map pages from here on may lack a CRC.
    next: PageId,
    in_flight: usize,
}

impl Migration {
    pub fn new() -> Migration {
        Migration { next: (ChunkId(0), 0), in_flight: 0 }
    }

    /// Reads the next few pages, unless it `must_pause`. Sets a timer for the next step if there may be more.
    pub fn step(&mut self, parts: &mut Parts, must_pause: bool) {
        if self.in_flight == 0 && !must_pause {
            let pages = parts.chunks.starting_at(self.next.0).flat_map(|(id, chunk)| {
                let lacks_crc =
                    |n: &u32| chunk.map_crcs.get(*n) == PageCrc::UNKNOWN && chunk.is_on_disk_only(*n);
                bits(chunk.in_slot).filter(lacks_crc).map(move |n| (id, n))
            });
            let pages: Vec<_> = pages.filter(|page| *page >= self.next).take(PAGES_AT_ONCE).collect();
            let Some(&(id, number)) = pages.last() else { return };
            (self.next, self.in_flight) = ((id, number + 1), pages.len());
            pages.into_iter().for_each(|(id, number)| parts.read_page(id, number, Waiter::Migration));
        }
        parts.io.set_timer(parts.io.now().after(STEP_EVERY), MIGRATION_TIMER);
    }

    /// A page that was unreadable gets its CRC when it is next read.
    pub fn page_done(&mut self) {
        self.in_flight -= 1;
    }
}
