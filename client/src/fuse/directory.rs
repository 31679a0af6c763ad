//! Reads directories page by page. Every page is requested anew: attributes handed to the kernel are never older than a
//! change made here (a stale size would truncate a file that is being written).

use super::convert;
use super::cursors::Cursors;
use super::device::{Lifetime, Reply, Row};
use super::names::Names;
use super::offsets::DOTS;
use super::pager::Pager;
use super::reconnect::{Reconnects, unlisted_name};
use crate::call::Call;
use crate::error::{ClientError, Result};
use shards::BufMut;
use std::sync::{Arc, Mutex, MutexGuard};
use wire::FileId;
use wire::mds_api::FileAttr;

/// Bytes of an entry in an answer, with a name of 16 bytes.
const PLAIN_BYTES: usize = 40;
const PLUS_BYTES: usize = 168;

#[derive(Clone, Default)]
pub struct OpenDirectories {
    cursors: Arc<Mutex<Cursors>>,
    reconnects: Arc<Mutex<Reconnects>>,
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

impl OpenDirectories {
    pub fn cursors(&self) -> MutexGuard<'_, Cursors> {
        self.cursors.lock().expect("no panic under this lock")
    }

    pub fn reconnects(&self) -> MutexGuard<'_, Reconnects> {
        self.reconnects.lock().expect("no panic under this lock")
    }

    pub fn read(&self, handle: u64, offset: u64, listing: Listing) {
        let (names, dir) = (listing.names.clone(), listing.directory);
        if let Some(parent) = if offset < DOTS { names.parent(dir) } else { Some(dir) } {
            return self.read_below(parent, handle, offset, listing);
        }
        let this = self.clone();
        let done = Box::new(move |parent: Result<FileAttr>| match parent {
            Ok(parent) => this.read_below(parent.file, handle, offset, listing),
            Err(error) => listing.reply.error(convert::errno(&error)),
        });
        names.send(Call::Lookup { parent: dir, name: "..".into(), done });
    }

    fn read_below(&self, parent: FileId, handle: u64, offset: u64, mut listing: Listing) {
        let dots = [(1, ".", listing.directory.0), (DOTS, "..", parent.0)];
        let unlisted = unlisted_name(handle).map(|name| (DOTS, name, handle));
        let mut first = dots.into_iter().chain(unlisted).filter(|(next, ..)| offset < *next);
        if !first.all(|(next, name, node)| listing.add_directory(next, name, node)) {
            return listing.end();
        }
        let position = self.cursors().seek(listing.directory, handle, offset);
        self.page(handle, Pager::new(position, listing.fits() as u32), listing);
    }

    fn page(&self, handle: u64, mut pager: Pager, mut listing: Listing) {
        let directory = listing.directory;
        let Some((after, limit)) = pager.wanted() else {
            let count = pager
                .entries()
                .take_while(|(entry, next)| listing.add(*next, &entry.name, &entry.attr))
                .count();
            self.cursors().note(directory, handle, pager.into_names(count));
            return listing.end();
        };
        let (this, names) = (self.clone(), listing.names.clone());
        let done = Box::new(move |read| match read {
            Ok((entries, more)) => {
                pager.advance(entries, more);
                this.page(handle, pager, listing);
            }
            Err(error) => listing.reply.error(convert::errno(&error)),
        });
        names.send(Call::ReadDir { directory, after, limit, done });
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
        if fits && self.plus {
            self.given.push((name.into(), attr.clone(), lifetime));
        }
        fits
    }

    /// Adds an entry without attributes, which the kernel does not count as a lookup.
    fn add_directory(&mut self, next: u64, name: &str, inode: u64) -> bool {
        self.push(next, name, &convert::Attr { inode, mode: libc::S_IFDIR, ..Default::default() }, None)
    }

    pub fn add_as(&mut self, next: u64, name: &str, attr: &convert::Attr, lifetime: Lifetime) -> bool {
        self.push(next, name, attr, Some(lifetime))
    }

    fn push(&mut self, next: u64, name: &str, attr: &convert::Attr, lifetime: Option<Lifetime>) -> bool {
        let (name, mut numbers) = (wire::name::to_bytes(name), Row::default());
        match lifetime {
            _ if !self.plus => {}
            Some(lifetime) => _ = numbers.entry(attr, lifetime),
            None => _ = numbers.entry(&convert::Attr::default(), Lifetime::FULL),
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
