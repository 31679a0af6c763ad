//! Reads directories page by page. A FUSE offset is the number of entries before it; the handle remembers the names of
//! the last answer, and the last name of each one before, so that every page is requested anew: attributes handed to
//! the kernel are never older than a change made here (a stale size would truncate a file that is being written).

use super::convert;
use super::device::{Lifetime, Reply, Row};
use super::names::Names;
use crate::call::Call;
use crate::error::{ClientError, Result};
use crate::ledger::{Kind, Ledger};
use shards::BufMut;
use shards::ring::Mailbox;
use shards::sorted::SortedMap;
use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard};
use wire::FileId;
use wire::mds_api::{DirEntry, FileAttr, FileKind};

/// "." and "..".
const DOTS: u64 = 2;
/// Bytes of an entry in an answer, with a name of 16 bytes.
const PLAIN_BYTES: usize = 40;
const PLUS_BYTES: usize = 168;
/// Closed directories of which the positions are kept.
const MOST_LEFT: usize = 32;

/// Open directories, by handle.
#[derive(Clone, Default)]
pub struct OpenDirectories {
    all: Arc<Mutex<Handles>>,
}

#[derive(Default)]
struct Handles {
    last: u64,
    places: SortedMap<u64, Places>,
    /// Those closed before they had come to the end, the oldest first. An NFS server opens the directory anew for each
    /// answer, and clients remove files in between, so that counting would pass others over.
    left: VecDeque<u64>,
    /// It has the names of each open handle's last answer, and the one before them.
    ledger: Option<Arc<Ledger>>,
}

/// Known positions in a directory that is being read.
#[derive(Default)]
struct Places {
    directory: FileId,
    /// Entries were read, but not all up to the end.
    is_within: bool,
    /// The last name of each answer, by the offset behind it.
    names: SortedMap<u64, String>,
    /// The last answer, and how many entries are before it. A program with a small buffer goes on from within it, and
    /// may have removed files meanwhile, so that counting would lead elsewhere.
    last: (u64, Vec<DirEntry>),
    end: Option<u64>,
}

/// A page to read: entries behind the name `after`, `from` entries from the start; shown from `offset` on.
struct Page {
    dir: FileId,
    handle: u64,
    offset: u64,
    from: u64,
    after: String,
}

/// Entries for the kernel, and the reply to put them in.
pub struct Listing {
    reply: Reply,
    /// Its length grows with them.
    entries: BufMut,
    room_bytes: usize,
    /// Whether attributes are included.
    plus: bool,
    names: Names,
    directory: FileId,
    epoch: u64,
    /// The entries with attributes: the kernel counts each as a lookup.
    given: Vec<(Arc<str>, FileAttr, Lifetime)>,
}

impl Places {
    /// The name of the entry before `offset`, if it was in the last answer or at the end of an earlier one.
    fn name_before(&self, offset: u64) -> Option<&String> {
        let (before, last) = &self.last;
        let within = offset.checked_sub(before + 1).and_then(|at| last.get(at as usize));
        within.map(|entry| &entry.name).or_else(|| self.names.get(&offset))
    }
}

impl OpenDirectories {
    fn all(&self) -> MutexGuard<'_, Handles> {
        self.all.lock().expect("no panic under this lock")
    }

    /// Takes over the handles of a predecessor, and records all from now on.
    pub fn keep_in(&self, ledger: Arc<Ledger>) {
        let mut all = self.all();
        for listing in ledger.records(Kind::Listing) {
            let mut places = Places { directory: FileId(listing.word(0)), ..Places::default() };
            let names = (listing.word(1)..).zip(listing.bytes_after(2).split(|byte| *byte == b'/'));
            for (offset, name) in names.filter(|(_, name)| !name.is_empty()) {
                places.names.insert(offset, String::from_utf8_lossy(name).into_owned());
            }
            all.last = all.last.max(listing.key);
            all.places.insert(listing.key, places);
        }
        // The kernel may send the release of a handle again that the predecessor has closed.
        all.last += 1 << 32;
        all.ledger = Some(ledger);
    }

    pub fn open(&self) -> u64 {
        let mut all = self.all();
        all.last += 1;
        let handle = all.last;
        all.places.insert(handle, Places::default());
        all.ledger.iter().for_each(|ledger| ledger.put(Kind::Listing, handle, &[], &[]));
        handle
    }

    pub fn close(&self, handle: u64) {
        let mut all = self.all();
        all.ledger.iter().for_each(|ledger| ledger.remove(Kind::Listing, handle));
        if all.places.get(&handle).is_none_or(|places| !places.is_within) {
            all.places.remove(&handle);
            return;
        }
        all.left.push_back(handle);
        if all.left.len() > MOST_LEFT
            && let Some(oldest) = all.left.pop_front()
        {
            all.places.remove(&oldest);
        }
    }

    /// The nearest known position up to `offset`: how many entries are before it, and the last of them. `None`: the
    /// directory ends at `offset`.
    fn before(&self, directory: FileId, handle: u64, offset: u64) -> Option<(u64, String)> {
        let mut all = self.all();
        let Some(places) = all.places.get_mut(&handle) else { return Some((DOTS, String::new())) };
        if offset == 0 {
            *places = Places::default(); // rewinddir: begins anew.
        }
        places.directory = directory;
        if places.end == Some(offset) {
            places.is_within = false;
            return None;
        }
        let known = places.name_before(offset).map(|name| (&offset, name));
        if let Some((at, name)) = known.or_else(|| places.names.range(..=offset).next_back()) {
            return Some((*at, name.clone()));
        }
        // A handle that has read before counts for itself: others may have seen other names.
        if offset <= DOTS || !places.names.is_empty() {
            return Some((DOTS, String::new()));
        }
        // The newest first: another program may have read the directory before.
        let mut others = all.places.values().rev().filter(|places| places.directory == directory);
        let name = others.find_map(|places| places.name_before(offset));
        Some(name.map_or((DOTS, String::new()), |name| (offset, name.clone())))
    }

    fn note(&self, handle: u64, offset: u64, name: &str, is_end: bool, answer: (u64, Vec<DirEntry>)) {
        let Handles { places, ledger, .. } = &mut *self.all();
        if let Some(places) = places.get_mut(&handle) {
            if let Some(ledger) = ledger {
                let mut names = places.name_before(answer.0).cloned().unwrap_or_default();
                answer.1.iter().for_each(|entry| names.extend(["/", &entry.name]));
                ledger.put(Kind::Listing, handle, &[places.directory.0, answer.0], names.as_bytes());
            }
            places.is_within = true;
            places.names.insert(offset, name.to_string());
            places.last = answer;
            places.end = is_end.then_some(offset);
        }
    }

    pub fn read(&self, mailbox: &Mailbox<Call>, dir: FileId, handle: u64, offset: u64, listing: Listing) {
        if let Some(parent) = if offset < DOTS { listing.names.parent(dir) } else { Some(dir) } {
            return self.read_below(mailbox, (parent, dir), handle, offset, listing);
        }
        let (this, again) = (self.clone(), mailbox.clone());
        let done = Box::new(move |parent: Result<FileAttr>| match parent {
            Ok(parent) => this.read_below(&again, (parent.file, dir), handle, offset, listing),
            Err(error) => listing.reply.error(convert::errno(&error)),
        });
        mailbox.send(Call::Lookup { parent: dir, name: "..".into(), done });
    }

    fn read_below(
        &self,
        mailbox: &Mailbox<Call>,
        (parent, dir): (FileId, FileId),
        handle: u64,
        offset: u64,
        mut listing: Listing,
    ) {
        for at in offset..DOTS {
            // The kernel uses only the type and the number of these two.
            let (name, file) = if at == 0 { (".", dir) } else { ("..", parent) };
            if !listing.add(at + 1, name, &FileAttr::unknown(file, FileKind::Directory)) {
                return listing.end();
            }
        }
        match self.before(dir, handle, offset) {
            Some((from, after)) => self.page(mailbox, Page { dir, handle, offset, from, after }, listing),
            None => listing.end(),
        }
    }

    fn page(&self, mailbox: &Mailbox<Call>, page: Page, listing: Listing) {
        let (this, again) = (self.clone(), mailbox.clone());
        mailbox.send(Call::ReadDir {
            directory: page.dir,
            after: page.after.clone(),
            limit: listing.fits() as u32,
            done: Box::new(move |entries| this.answer(&again, page, entries, listing)),
        });
    }

    fn answer(
        &self,
        mailbox: &Mailbox<Call>,
        mut page: Page,
        entries: Result<(Vec<DirEntry>, bool)>,
        mut listing: Listing,
    ) {
        let (entries, more) = match entries {
            Ok(entries) => entries,
            Err(error) => return listing.reply.error(convert::errno(&error)),
        };
        let before = page.from;
        for entry in &entries {
            if page.from >= page.offset && !listing.add(page.from + 1, &entry.name, &entry.attr) {
                break;
            }
            page.from += 1;
        }
        let taken = (page.from - before) as usize;
        let is_whole = taken == entries.len();
        let is_end = !more && is_whole;
        if let Some(last) = taken.checked_sub(1).map(|last| &entries[last]) {
            page.after = last.name.clone();
        }
        self.note(page.handle, page.from, &page.after, is_end, (before, entries));
        // The offset came from another handle (seekdir, an NFS server): its position has to be found first. A page that
        // ends before it has nothing to show yet, and an empty answer would mean the directory's end.
        if !is_end && is_whole && taken > 0 && page.from <= page.offset {
            return self.page(mailbox, page, listing);
        }
        listing.end();
    }
}

impl Listing {
    pub fn new(reply: Reply, room_bytes: usize, plus: bool, directory: FileId, names: Names) -> Listing {
        let mut entries = BufMut::scratch(room_bytes);
        entries.set_len(0);
        let epoch = names.epoch();
        Listing { reply, entries, room_bytes, plus, names, directory, epoch, given: Vec::new() }
    }

    /// How many entries there may be room for.
    fn fits(&self) -> usize {
        let each = if self.plus { PLUS_BYTES } else { PLAIN_BYTES };
        self.room_bytes / each + 1
    }

    /// False if there is no room for it.
    fn add(&mut self, next: u64, name: &str, attr: &FileAttr) -> bool {
        let lifetime = self.names.lifetime(self.epoch, attr);
        let fits = self.add_as(next, name, &self.names.convert(attr), lifetime);
        if fits && self.plus && next > DOTS {
            self.given.push((name.into(), attr.clone(), lifetime));
        }
        fits
    }

    pub fn add_as(&mut self, next: u64, name: &str, attr: &convert::Attr, lifetime: Lifetime) -> bool {
        let (name, mut numbers) = (wire::name::to_bytes(name), Row::default());
        if self.plus {
            numbers.entry(attr, lifetime);
        }
        let kind = (attr.mode & libc::S_IFMT) >> 12;
        numbers.u64s(&[attr.inode, next]).u32s(&[name.len() as u32, kind]);
        let before = self.entries.len();
        let name_at = before + numbers.len();
        let name_end = name_at + name.len();
        let end = name_end.next_multiple_of(8);
        if end > self.room_bytes {
            return false;
        }
        self.entries.set_len(end);
        self.entries[before..name_at].copy_from_slice(&numbers);
        self.entries[name_at..name_end].copy_from_slice(&name);
        self.entries[name_end..].fill(0);
        true
    }

    pub fn end(self) {
        if self.reply.data(&self.entries) {
            for (name, attr, lifetime) in self.given {
                self.names.given(Some((self.directory, name)), &attr, lifetime);
            }
        }
    }
}

/// A name as the cluster stores it.
pub fn text(name: &std::ffi::OsStr) -> Result<String> {
    if name.len() > wire::name::MAX_BYTES {
        return Err(ClientError::refused(wire::Status::NameTooLong, ""));
    }
    Ok(wire::name::from_bytes(name.as_encoded_bytes()).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_program_goes_on_behind_the_name_it_has_read_last() {
        let open = OpenDirectories::default();
        let handle = open.open();
        let entry = |name: &str| DirEntry {
            name: name.to_string(),
            attr: FileAttr::unknown(FileId(5), FileKind::File),
        };
        open.note(handle, 5, "c", false, (DOTS, ["a", "b", "c"].map(entry).to_vec()));
        open.note(handle, 7, "e", false, (5, ["d", "e"].map(entry).to_vec()));
        let goes_on = |handle, offset| open.before(FileId(1), handle, offset).expect("not the end");
        for (offset, at, name) in [(2, 2, ""), (5, 5, "c"), (6, 6, "d"), (7, 7, "e"), (8, 7, "e")] {
            assert_eq!(goes_on(handle, offset), (at, name.to_string()));
        }
        // Another one has begun after "a" was removed, and seeks back.
        let later = open.open();
        open.before(FileId(1), later, 0);
        open.note(later, 8, "g", true, (7, vec![entry("g")]));
        assert_eq!(goes_on(later, 5), (DOTS, String::new()));
        open.before(FileId(1), later, 8);
        open.close(later);
        // An NFS server opens the directory anew each time.
        open.close(handle);
        for (offset, at, name) in [(6, 6, "d"), (5, 5, "c"), (9, 2, "")] {
            assert_eq!(goes_on(open.open(), offset), (at, name.to_string()));
        }
        for _ in 0..=MOST_LEFT {
            let handle = open.open();
            open.note(handle, 5, "c", true, (DOTS, Vec::new()));
            open.close(handle);
        }
        assert_eq!(open.all().left.len(), MOST_LEFT);
        let read = open.open();
        open.note(read, 5, "c", true, (DOTS, Vec::new()));
        assert_eq!(open.before(FileId(1), read, 5), None);
        open.close(read);
        assert!(!open.all().places.contains_key(&read));
    }
}
