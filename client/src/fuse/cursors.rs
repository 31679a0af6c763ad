//! Open directories, and the names around the offsets that were given out lately. With these a listing continues without
//! a search, and also if all names near its offset have been removed ([`super::offsets`]).

use super::offsets::{self, Cursor, DOTS, Position};
use super::reconnect::unlisted_name;
use crate::takeover_log::{Kind, TakeoverLog};
use shards::numbers::ByNumber;
use std::collections::VecDeque;
use std::sync::Arc;
use wire::FileId;

/// In all recent pages together: a few megabytes.
const MAX_RECENT_NAMES: usize = 1 << 16;
/// The takeover log keeps the last pages of so many closed handles, under the keys below this number. An NFS server opens the
/// directory anew for each part of a listing.
const MAX_CLOSED: u64 = 64;
/// Each process leaves a gap after its predecessor's handles: the kernel may send the release of a closed one again.
const HANDLE_GAP: u64 = 1 << 32;

#[derive(Default)]
pub struct Cursors {
    last_handle: u64,
    closes: u64,
    /// The last page of each handle that has not reached the end.
    open: ByNumber<u64, Arc<Page>>,
    /// The oldest first.
    recent: VecDeque<Arc<Page>>,
    recent_names: usize,
    takeover_log: Option<Arc<TakeoverLog>>,
}

/// The names of one answer, and the one that follows them.
struct Page {
    directory: FileId,
    names: Vec<String>,
    /// `offsets[n]` lies behind `names[n]`.
    offsets: Vec<u64>,
}

impl Page {
    fn new(directory: FileId, names: Vec<String>) -> Page {
        let offsets = names.windows(2).map(|pair| offsets::between(&pair[0], &pair[1])).collect();
        Page { directory, names, offsets }
    }

    fn cursor(&self, offset: u64) -> Option<Cursor> {
        let at = self.offsets.iter().position(|given| *given == offset)?;
        Some(Cursor::between(&self.names[at], &self.names[at + 1]))
    }
}

impl Cursors {
    /// Takes over the pages of a predecessor, and records pages from now on.
    pub fn keep_in(&mut self, takeover_log: Arc<TakeoverLog>) {
        for record in takeover_log.records(Kind::Listing) {
            let names: Vec<_> =
                String::from_utf8_lossy(record.bytes_after(2)).split('/').map(String::from).collect();
            let page = Arc::new(Page::new(FileId(record.word(0)), names));
            if record.key >= MAX_CLOSED {
                self.open.insert(record.key, page.clone());
            }
            self.remember(page);
            self.last_handle = self.last_handle.max(record.key);
        }
        self.last_handle += HANDLE_GAP;
        self.takeover_log = Some(takeover_log);
    }

    pub fn open(&mut self) -> u64 {
        self.last_handle += 1;
        self.last_handle
    }

    pub fn close(&mut self, handle: u64) {
        if let Some(page) = self.take(handle) {
            self.closes += 1;
            self.record(self.closes % MAX_CLOSED, &page);
        }
    }

    /// Where a handle continues that reads from `offset`.
    pub fn seek(&mut self, directory: FileId, handle: u64, offset: u64) -> Position {
        let position = Position::of(offset);
        if offset <= DOTS || position == Position::End {
            self.take(handle);
            return position;
        }
        let pages = self.open.get(&handle).into_iter().chain(self.recent.iter().rev());
        let known = pages.filter(|page| page.directory == directory).find_map(|page| page.cursor(offset));
        known.map_or(position, Position::At)
    }

    /// A handle gets an answer. `names`: those in it, and the next one if there is any.
    pub fn note(&mut self, directory: FileId, handle: u64, names: Vec<String>) {
        // A handle that stands for a node must not become the base of a successor's numbers.
        if names.len() > 1 && unlisted_name(handle).is_none() {
            let page = Arc::new(Page::new(directory, names));
            self.record(handle, &page);
            self.open.insert(handle, page.clone());
            self.remember(page);
        }
    }

    fn take(&mut self, handle: u64) -> Option<Arc<Page>> {
        let page = self.open.remove(&handle)?;
        self.takeover_log.iter().for_each(|takeover_log| takeover_log.remove(Kind::Listing, handle));
        Some(page)
    }

    fn record(&self, key: u64, page: &Page) {
        if let Some(takeover_log) = &self.takeover_log {
            takeover_log.put(Kind::Listing, key, &[page.directory.0, 0], page.names.join("/").as_bytes());
        }
    }

    fn remember(&mut self, page: Arc<Page>) {
        self.recent_names += page.names.len();
        self.recent.push_back(page);
        while self.recent_names > MAX_RECENT_NAMES {
            self.recent_names -= self.recent.pop_front().expect("names are counted in pages").names.len();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DIRECTORY: FileId = FileId(7);

    fn pair(n: u64) -> Vec<String> {
        vec![format!("long-name-{n}-a"), format!("long-name-{n}-b")]
    }

    fn knows(cursors: &mut Cursors, directory: FileId, handle: u64, names: &[String]) -> bool {
        cursors.seek(directory, handle, offsets::between(&names[0], &names[1]))
            == Position::At(Cursor::between(&names[0], &names[1]))
    }

    #[test]
    fn an_open_handle_keeps_its_place_when_the_recent_pages_overflow() {
        let mut cursors = Cursors::default();
        let [first, second] = [cursors.open(), cursors.open()];
        cursors.note(DIRECTORY, first, pair(1));
        assert!(
            knows(&mut cursors, DIRECTORY, second, &pair(1))
                && !knows(&mut cursors, FileId(8), second, &pair(1))
        );
        cursors.note(FileId(8), second, vec!["n".into(); MAX_RECENT_NAMES]);
        assert!(
            knows(&mut cursors, DIRECTORY, first, &pair(1))
                && !knows(&mut cursors, DIRECTORY, second, &pair(1))
        );
    }

    #[test]
    fn a_successor_knows_the_last_closed_handles() {
        let (takeover_log, mut old, mut new) =
            (Arc::new(TakeoverLog::new().unwrap()), Cursors::default(), Cursors::default());
        old.keep_in(takeover_log.clone());
        for n in 0..=MAX_CLOSED {
            let handle = old.open();
            old.note(DIRECTORY, handle, pair(n));
            old.close(handle);
        }
        new.keep_in(takeover_log);
        let handle = new.open();
        assert_eq!(
            [0, 1, MAX_CLOSED].map(|n| knows(&mut new, DIRECTORY, handle, &pair(n))),
            [false, true, true]
        );
    }
}
