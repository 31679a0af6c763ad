//! Finds extents that no map page names. When a damaged map page is replaced (its blocks are lost), the extents it
//! named are unknown. They stay taken until a scan of all map pages has shown that no other page names them.
//!
//! The scan starts with all referenced extents as suspects. An extent is cleared when a page that names it is visited,
//! or when its references change meanwhile. Extents that are still suspects after all pages were visited are named by
//! none. If a page can't be read, the scan ends without a result. After a restart, an unfinished scan is repeated
//! (checksums.rs, `Witness`).
//!
//! The extents found are reused only after a checkpoint has recorded that they are free. For extents freed by a journal
//! record, a later record may reuse them at once; but no record tells what a scan has found. So after a crash, replay
//! could meet a record that uses an extent which still belongs to somebody else according to the bitmap.

use crate::store::pages::cache::{PageId, Waiter};
use crate::store::writeback::Writeback;
use crate::store::{Parts, StoreError, bits};
use wire::ChunkId;

#[derive(Default)]
pub struct LeakScan {
    /// While a scan runs: all map pages before this one were visited.
    next: Option<PageId>,
    /// Another page was lost meanwhile, so the scan must be repeated.
    again: bool,
}

impl LeakScan {
    pub fn is_running(&self) -> bool {
        self.next.is_some()
    }

    pub fn start(&mut self, parts: &mut Parts, writeback: &mut Writeback) {
        self.again = self.is_running();
        if !self.again {
            parts.space.extents.suspect_all();
            self.scan_from((ChunkId(0), 0), parts, writeback);
        }
    }

    pub fn page_done(&mut self, parts: &mut Parts, writeback: &mut Writeback, failed: Option<StoreError>) {
        let next = self.next.take().expect("the scan waits for a page");
        let Some(error) = failed else { return self.scan_from(next, parts, writeback) };
        tracing::warn!(%error, "leak_scan_aborted: another map page is unreadable");
        parts.space.extents.clear_all();
    }

    /// Visits pages until one must be read from disk.
    fn scan_from(&mut self, from: PageId, parts: &mut Parts, writeback: &mut Writeback) {
        let mut unloaded = None;
        'chunks: for (id, chunk) in parts.chunks.starting_at(from.0) {
            for number in bits(chunk.exists).filter(|number| (id, *number) >= from) {
                let Some(page) = chunk.pages.get(number) else {
                    unloaded = Some((id, number));
                    break 'chunks;
                };
                page.extents().for_each(|extent| parts.space.extents.clear(extent));
            }
        }
        self.next = unloaded;
        if let Some((id, number)) = unloaded {
            return parts.read_page(id, number, Waiter::LeakScan);
        }
        let leaked = parts.space.extents.clear_all();
        // The page that was lost may have been shared with a fork that got it after the scan had passed.
        if self.again {
            return self.start(parts, writeback);
        }
        tracing::info!(extents = leaked.len(), "leak_scan_done: extents without an owner are freed");
        leaked.into_iter().for_each(|extent| parts.space.found_leak(parts.disk, extent, writeback.last()));
        writeback.mark_dirty(parts.io);
    }
}
