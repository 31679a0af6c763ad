//! Reads directories page by page. Every page is requested anew: attributes handed to the kernel are never older than a
//! change made here (a stale size would truncate a file that is being written).

use super::check::{Action, check};
use super::convert;
use super::cursors::Cursors;
use super::device::{Body, Lifetime, Reply, Row, op};
use super::filesystem::Fs;
use super::kernel::FopenFlags;
use super::names::Names;
use super::offsets::DOTS;
use super::pager::Pager;
use super::reconnect::{Reconnects, unlisted_name};
use super::requests::{Completion, wait};
use crate::call::Call;
use crate::error::{ClientError, Result};
use shards::BufMut;
use std::sync::{Arc, Mutex, MutexGuard};
use wire::FileId;
use wire::mds_api::FileAttr;

/// Bytes of an entry in an answer, with a name of 16 bytes.
const PLAIN_BYTES: usize = 40;
const PLUS_BYTES: usize = 168;

#[derive(Default)]
pub struct OpenDirectories {
    cursors: Mutex<Cursors>,
    reconnects: Mutex<Reconnects>,
}

/// A `READDIR` or `READDIRPLUS`.
pub struct Read {
    handle: u64,
    offset: u64,
    room_bytes: usize,
    epoch: u64,
}

pub enum Step {
    /// For the entry "..".
    Parent(Read),
    Page {
        read: Read,
        parent: FileId,
        pager: Pager,
    },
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
}

pub fn open(fs: &Fs, reply: Reply) {
    let directory = reply.node();
    let unlisted = fs.directories.reconnects().take(reply.head().pid, directory);
    let handle = unlisted.unwrap_or_else(|| fs.directories.cursors().open());
    check(fs, reply, &[directory], Action::OpenDirectory { handle });
}

/// A handle has no state before its first read, so none is left if the program was killed.
pub fn opened(reply: Reply, handle: u64) {
    reply.opened(handle, FopenFlags::empty());
}

/// `None`: the request is too short.
pub fn read(fs: &Fs, reply: Reply, mut body: Body<'_>) -> Option<()> {
    let (handle, offset, room_bytes) = (body.u64()?, body.u64()?, body.u32()? as usize);
    let (directory, read) = (reply.node(), Read { handle, offset, room_bytes, epoch: fs.names.epoch() });
    if fs.is_info(directory.0) {
        fs.info.list(offset, Listing::new(fs, reply, &read));
    } else if let Some(parent) = if offset < DOTS { fs.names.parent(directory) } else { Some(directory) } {
        read.seek(fs, reply, parent);
    } else {
        fs.send(Call::Lookup {
            parent: directory,
            name: "..".into(),
            done: wait(fs, reply, Step::Parent(read)),
        });
    }
    Some(())
}

impl Step {
    pub fn resume(self, fs: &Fs, reply: Reply, completion: Completion) {
        match self {
            Step::Parent(read) => match completion.result::<FileAttr>() {
                Ok(parent) => read.seek(fs, reply, parent.file),
                Err(error) => reply.fail(&error),
            },
            Step::Page { read, parent, mut pager } => match completion.result() {
                Ok((entries, more)) => {
                    pager.advance(entries, more);
                    read.fetch(fs, reply, parent, pager);
                }
                Err(error) => reply.fail(&error),
            },
        }
    }
}

impl Read {
    fn seek(self, fs: &Fs, reply: Reply, parent: FileId) {
        let position = fs.directories.cursors().seek(reply.node(), self.handle, self.offset);
        let entry_bytes = if reply.head().op == op::READDIRPLUS { PLUS_BYTES } else { PLAIN_BYTES };
        let pager = Pager::new(position, (self.room_bytes / entry_bytes + 1) as u32);
        self.fetch(fs, reply, parent, pager);
    }

    fn fetch(self, fs: &Fs, reply: Reply, parent: FileId, pager: Pager) {
        let directory = reply.node();
        if let Some((after, limit)) = pager.wanted() {
            let done = wait(fs, reply, Step::Page { read: self, parent, pager });
            return fs.send(Call::ReadDir { directory, after, limit, done });
        }
        let mut listing = Listing::new(fs, reply, &self);
        let dots = [(1, ".", directory.0), (DOTS, "..", parent.0)];
        let unlisted = unlisted_name(self.handle).map(|name| (DOTS, name, self.handle));
        let mut first = dots.into_iter().chain(unlisted).filter(|(next, ..)| self.offset < *next);
        if first.all(|(next, name, node)| listing.add_directory(next, name, node)) {
            let count = pager
                .entries()
                .take_while(|(entry, next)| listing.add(*next, &entry.name, &entry.attr))
                .count();
            fs.directories.cursors().note(directory, self.handle, pager.into_names(count));
        }
        listing.end();
    }
}

impl Listing {
    fn new(fs: &Fs, reply: Reply, &Read { room_bytes, epoch, .. }: &Read) -> Listing {
        let mut entries = BufMut::scratch(room_bytes);
        entries.set_len(0);
        let (plus, directory, names) = (reply.head().op == op::READDIRPLUS, reply.node(), fs.names.clone());
        Listing { reply, entries, room_bytes, plus, names, directory, epoch, given: Vec::new() }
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
