//! Applies records to a tree in a staging directory, with many writes in flight. Nobody else uses that tree, and it
//! becomes visible only as a whole: as a snapshot, to which the receiving path is then rolled back.

use super::site::{OWN, Site, about, if_found, travels};
use super::stream::{Attributes, Node, Record};
use super::{MAX_BYTES, MAX_REQUESTS};
use crate::Outcome;
use client::{Call, ClientError, Done, File, Result};
use std::sync::mpsc::{Receiver, Sender, channel};
use wire::mds_api::{AttrChange, FileKind, LeaseMode, MdsRequest, PosixChange};
use wire::{FileId, Status};

/// A file that data is written to.
struct Writing {
    file: File,
    /// Each request reports its bytes and its result.
    results: (Sender<(u64, Result<()>)>, Receiver<(u64, Result<()>)>),
    requests: usize,
    bytes: u64,
}

impl Writing {
    /// Waits until there is room for a request, and returns its completion.
    fn admit(&mut self, bytes: u64) -> Result<Done<()>> {
        while self.requests >= MAX_REQUESTS || self.bytes >= MAX_BYTES {
            self.await_one()?;
        }
        (self.requests, self.bytes) = (self.requests + 1, self.bytes + bytes);
        let tell = self.results.0.clone();
        // After an error nobody listens any more.
        Ok(Box::new(move |result| drop(tell.send((bytes, result)))))
    }

    fn await_one(&mut self) -> Result<()> {
        let (bytes, result) = self.results.1.recv().expect("this holds a sender");
        (self.requests, self.bytes) = (self.requests - 1, self.bytes - bytes);
        result
    }

    fn drain(&mut self) -> Result<()> {
        (0..self.requests).try_for_each(|_| self.await_one())
    }
}

/// The regular file that was made last.
enum Current {
    None,
    /// It is opened only if it has to be.
    Closed(FileId),
    Open(Writing),
}

pub struct Applier<'a> {
    site: &'a Site,
    /// The tree is the entry `name` of the directory `staging`.
    staging: FileId,
    name: String,
    /// The root of the snapshot that the records refer to.
    base: Option<FileId>,
    /// The directory of the last record's path. No record removes that directory without replacing this.
    directory: Option<(String, FileId)>,
    current: Current,
    /// Of the last record that had one, for messages.
    path: String,
}

impl<'a> Applier<'a> {
    /// For a directory it creates the tree, with the contents of the snapshot's directory `start`.
    pub fn new(
        site: &'a Site,
        staging: FileId,
        is_directory: bool,
        base: Option<FileId>,
        start: Option<FileId>,
    ) -> Result<Applier<'a>> {
        let name = format!("tree-{}", shards::host::random_hex::<8>());
        if is_directory {
            let root = site.create(staging, &name, FileKind::Directory, "")?.file;
            start.map(|start| site.roll_back(root, start)).transpose()?;
        }
        Ok(Applier {
            site,
            staging,
            name,
            base,
            directory: None,
            current: Current::None,
            path: String::new(),
        })
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    /// Takes more data for a file that an earlier attempt has made.
    pub fn resume_file(&mut self, path: &str) -> Outcome {
        self.path = path.into();
        self.current = Current::Closed(self.find(path).map_err(about(path))?);
        Ok(())
    }

    pub fn apply(&mut self, record: Record) -> Outcome {
        if let Record::Remove { path } | Record::Make { path, .. } | Record::Attributes { path, .. } = &record
        {
            self.close_file().map_err(about(&self.path))?;
            self.path = path.clone();
        }
        self.perform(record).map_err(about(&self.path))
    }

    /// Returns when all records so far are durable.
    pub fn drain(&mut self) -> Outcome {
        if let Current::Open(writing) = &mut self.current {
            writing.drain().map_err(about(&self.path))
        } else {
            Ok(())
        }
    }

    /// Returns the root of the complete tree.
    pub fn finish(&mut self) -> Outcome<FileId> {
        self.close_file().and_then(|()| self.find("")).map_err(about(&self.path))
    }

    fn perform(&mut self, record: Record) -> Result<()> {
        let site = self.site;
        match record {
            Record::Remove { path } => self.clear(&path).map(drop),
            Record::Make { path, node } => self.make(&path, node),
            Record::Data { offset, data } => {
                let writing = self.writing()?;
                let done = writing.admit(data.len() as u64)?;
                Ok(writing.file.submit_write(offset, data, done))
            }
            Record::Hole { range } => {
                let writing = self.writing()?;
                let (done, handle) = (writing.admit(0)?, writing.file.handle());
                let (file, offset, len) = (handle.file, range.start, range.end - range.start);
                Ok(site.cluster.submit(handle.asks(Call::Zero { file, offset, len, keep_size: true, done })))
            }
            Record::Attributes { path, attributes } => {
                self.find(&path).and_then(|file| set(site, file, attributes))
            }
        }
    }

    /// The directory that holds a path, and the name in it.
    fn place(&mut self, path: &str) -> Result<(FileId, String)> {
        if path.is_empty() {
            return Ok((self.staging, self.name.clone()));
        }
        let (above, name) = path.rsplit_once('/').unwrap_or(("", path));
        let directory = match self.directory.take() {
            Some((known, directory)) if known == above => directory,
            _ => self.site.walk(self.site.lookup(self.staging, &self.name)?.file, above)?,
        };
        self.directory = Some((above.into(), directory));
        Ok((directory, name.into()))
    }

    fn find(&mut self, path: &str) -> Result<FileId> {
        let (directory, name) = self.place(path)?;
        Ok(self.site.lookup(directory, &name)?.file)
    }

    /// Removes what has the path, and returns its place.
    fn clear(&mut self, path: &str) -> Result<(FileId, String)> {
        let (directory, name) = self.place(path)?;
        if if_found(self.site.lookup(directory, &name))?.is_some() {
            self.site.discard(directory, &name)?;
        }
        Ok((directory, name))
    }

    fn make(&mut self, path: &str, node: Node) -> Result<()> {
        let site = self.site;
        let (parent, name) = self.clear(path)?;
        match node {
            Node::Directory => site.create(parent, &name, FileKind::Directory, "").map(drop),
            Node::Symlink { target } => site.create(parent, &name, FileKind::Symlink, &target).map(drop),
            Node::Special(special) => site.create(parent, &name, FileKind::Special(special), "").map(drop),
            Node::Link { to } => {
                let file = self.find(&to)?;
                site.cluster.mds(PosixChange::Link { file, parent, name }.request()).map(drop)
            }
            Node::File { size, from } => {
                let made = match from.zip(self.base) {
                    None => site.create(parent, &name, FileKind::File, "")?,
                    Some((from, base)) => site.attr(MdsRequest::Clone {
                        client: OWN,
                        file: site.walk(base, &from)?,
                        parent,
                        name,
                    })?,
                };
                if made.kind != FileKind::File {
                    return Err(ClientError::Refused { status: Status::IsDirectory, detail: String::new() });
                }
                self.current = Current::Closed(made.file);
                if made.size_bytes == size { Ok(()) } else { self.writing()?.file.truncate(size) }
            }
        }
    }

    fn writing(&mut self) -> Result<&mut Writing> {
        if let Current::Closed(file) = self.current {
            let file = self.site.cluster.open_id(file, LeaseMode::Write)?;
            self.current = Current::Open(Writing { file, results: channel(), requests: 0, bytes: 0 });
        }
        match &mut self.current {
            Current::Open(writing) => Ok(writing),
            _ => unreachable!("data follows only the record that makes a regular file"),
        }
    }

    fn close_file(&mut self) -> Result<()> {
        match std::mem::replace(&mut self.current, Current::None) {
            Current::Open(mut writing) => writing.drain().and_then(|()| writing.file.close()),
            _ => Ok(()),
        }
    }
}

/// The owner comes first, because a new one may clear bits of the mode and capabilities; the mode last, because an ACL
/// sets it too.
fn set(site: &Site, file: FileId, attributes: Attributes) -> Result<()> {
    let Attributes { mode, uid, gid, atime_ns, mtime_ns, xattrs } = attributes;
    // Through the client's own state: it keeps a closed file's lease for a moment, and then reports its mtime.
    let change = |change| site.cluster.call(|done| Call::SetAttr { file, change, done }).map(drop);
    let owner = AttrChange { uid: Some(uid), gid: Some(gid), ..AttrChange::default() };
    for name in site.xattr_names(file)? {
        if !xattrs.iter().any(|(kept, _)| *kept == name) {
            site.cluster.mds(MdsRequest::RemoveXattr { client: OWN, file, name })?;
        }
    }
    if !xattrs.is_empty() {
        change(owner.clone())?;
    }
    for (name, value) in xattrs.into_iter().filter(|(name, _)| travels(name)) {
        let (create_only, replace_only) = (false, false);
        site.cluster.mds(MdsRequest::SetXattr {
            client: OWN,
            file,
            name,
            value,
            create_only,
            replace_only,
        })?;
    }
    change(AttrChange { mode: Some(mode), atime_ns: Some(atime_ns), mtime_ns: Some(mtime_ns), ..owner })
}
