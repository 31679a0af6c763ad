//! Applies records to a tree in a staging directory, with many writes in flight. Nobody else uses that tree, and it
//! becomes visible only as a whole: as a snapshot, to which the receiving path is then rolled back.

use super::policy::Policies;
use super::site::{OWN, Site, if_found, travels};
use super::stream::{Attributes, Node, Record};
use super::tree::join;
use super::writing::Writing;
use admin::mds_link::BUSY_WAIT;
use client::{Call, ClientError, Result};
use std::time::{Duration, Instant};
use wire::ask;
use wire::encryption::{KEY_XATTR, KeyRecord};
use wire::mds_api::{AttrChange, FileAttr, FileKind, LeaseMode};
use wire::{FileId, Status};

/// The client gives back the lease of a closed file a moment later. Until then it can't be cloned, and keeps its space.
/// The pause is short, because a stream can meet it for each file.
const ASK_AGAIN: Duration = Duration::from_millis(5);

/// The regular file that was made last.
enum Current {
    None,
    /// It is opened only if it has to be.
    Closed(FileId),
    Open(Writing),
}

/// Where a staged tree is to go.
#[derive(Clone, Copy)]
pub struct Destination<'a> {
    pub site: &'a Site,
    pub policies: &'a Policies,
    /// The path of the tree's root among those of `policies`.
    pub top: &'a str,
}

pub struct Applier<'a> {
    site: &'a Site,
    destination: Destination<'a>,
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
        destination: Destination<'a>,
        staging: FileId,
        is_directory: bool,
        base: Option<FileId>,
        start: Option<FileId>,
    ) -> Result<Applier<'a>> {
        let Destination { site, policies, top } = destination;
        let name = format!("tree-{}", shards::host::random_hex::<8>());
        if is_directory {
            let root = site.create(staging, &name, FileKind::Directory, "")?.file;
            start.map(|start| site.roll_back(root, start)).transpose()?;
            policies.set_below(site, top, root)?;
        }
        Ok(Applier { base, ..Applier::of_tree(destination, staging, name) })
    }

    /// For a tree that an earlier attempt has begun, or that the first record makes.
    pub fn of_tree(destination: Destination<'a>, staging: FileId, name: String) -> Applier<'a> {
        let site = destination.site;
        Applier {
            site,
            destination,
            staging,
            name,
            base: None,
            directory: None,
            current: Current::None,
            path: String::new(),
        }
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    /// The path that the last error is about.
    pub fn path(&self) -> &str {
        &self.path
    }

    pub fn root(&self) -> Result<FileId> {
        Ok(self.site.lookup(self.staging, &self.name)?.file)
    }

    /// Takes more data for a file that an earlier attempt has made.
    pub fn resume_file(&mut self, path: &str) -> Result<()> {
        self.path = path.into();
        self.current = Current::Closed(self.find(path)?);
        Ok(())
    }

    pub fn apply(&mut self, record: Record) -> Result<()> {
        if let Record::Remove { path } | Record::Make { path, .. } | Record::Attributes { path, .. } = &record
        {
            self.close_file()?;
            self.path = path.clone();
        }
        self.perform(record)
    }

    /// Returns when all records so far are durable.
    pub fn drain(&mut self) -> Result<()> {
        if let Current::Open(writing) = &mut self.current { writing.drain() } else { Ok(()) }
    }

    /// Removes what has the path, if its directory exists. Returns when a quota has its space back.
    pub fn discard(&mut self, path: &str) -> Result<()> {
        let file = match self.find(path) {
            Err(error) if matches!(error.status(), Some(Status::NotFound | Status::NotDirectory)) => {
                return Ok(());
            }
            found => found?,
        };
        self.apply(Record::Remove { path: path.into() })?;
        let attr = || if_found(self.site.ask(ask::GetAttr { file }));
        let is_unnamed = |attr: &FileAttr| attr.kind == FileKind::File && attr.links == 0;
        repeat_while(attr, |found| matches!(found, Ok(Some(attr)) if is_unnamed(attr))).map(drop)
    }

    /// Returns the root of the complete tree.
    pub fn finish(&mut self) -> Result<FileId> {
        self.close_file().and_then(|()| self.root())
    }

    /// Gives the finished tree a name that is free.
    pub fn rename_to(&self, to_parent: FileId, to_name: &str) -> Result<()> {
        self.site.rename((self.staging, &self.name), (to_parent, to_name))
    }

    fn perform(&mut self, record: Record) -> Result<()> {
        let site = self.site;
        match record {
            Record::Remove { path } => self.clear(&path).map(drop),
            Record::Make { path, node } => self.make(&path, node),
            Record::Data { offset, data } => self.writing()?.write(offset, data),
            Record::Hole { range } => self.writing()?.zero(&site.cluster, range),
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
            _ => self.site.walk(self.root()?, above)?,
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
            Node::Directory => {
                let made = site.create(parent, &name, FileKind::Directory, "")?;
                self.destination.policies.set(site, &join(self.destination.top, path), &made)
            }
            Node::Symlink { target } => site.create(parent, &name, FileKind::Symlink, &target).map(drop),
            Node::Special(special) => site.create(parent, &name, FileKind::Special(special), "").map(drop),
            Node::Link { to } => {
                let file = self.find(&to)?;
                site.ask(ask::Link { client: OWN, file, parent, name }).map(drop)
            }
            Node::File { size, from } => {
                let original = from.zip(self.base).map(|(from, base)| site.walk(base, &from)).transpose()?;
                self.make_file(path, (parent, &name), size, original, None)
            }
            Node::Clone { size, of } => {
                let original = self.find(&of)?;
                self.make_file(path, (parent, &name), size, Some(original), None)
            }
            Node::Encrypted { size, key } => self.make_file(path, (parent, &name), size, None, Some(key)),
        }
    }

    fn make_file(
        &mut self,
        path: &str,
        (parent, name): (FileId, &str),
        size: u64,
        original: Option<FileId>,
        key: Option<KeyRecord>,
    ) -> Result<()> {
        let Destination { site, policies, top } = self.destination;
        let made = match original {
            None => site.create(parent, name, FileKind::File, "")?,
            Some(original) => repeat_while(
                || site.clone_file(original, parent, name),
                |made| made.as_ref().is_err_and(|error| error.status() == Some(Status::FileBusy)),
            )?,
        };
        if made.kind != FileKind::File {
            return Err(ClientError::Refused { status: Status::IsDirectory, detail: String::new() });
        }
        policies.set(site, &join(top, path), &made)?;
        key.map(|key| site.set_xattr(made.file, KEY_XATTR.into(), key.encode())).transpose()?;
        self.current = Current::Closed(made.file);
        if made.size_bytes == size { Ok(()) } else { self.writing()?.file.truncate(size) }
    }

    fn writing(&mut self) -> Result<&mut Writing> {
        if let Current::Closed(file) = self.current {
            let file = self.site.cluster.open_id(file, LeaseMode::Write)?;
            self.current = Current::Open(Writing::new(file));
        }
        match &mut self.current {
            Current::Open(writing) => Ok(writing),
            _ => unreachable!("data follows only the record that makes a regular file"),
        }
    }

    /// Returns when the file that was made last is durable, or has no write in flight any more.
    pub fn close_file(&mut self) -> Result<()> {
        match std::mem::replace(&mut self.current, Current::None) {
            Current::Open(mut writing) => writing.drain().and_then(|()| writing.file.close()),
            _ => Ok(()),
        }
    }
}

fn repeat_while<T>(ask: impl Fn() -> T, has_lease: impl Fn(&T) -> bool) -> T {
    let began = Instant::now();
    loop {
        match ask() {
            answer if has_lease(&answer) && began.elapsed() < BUSY_WAIT => std::thread::sleep(ASK_AGAIN),
            answer => return answer,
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
            site.ask(ask::RemoveXattr { client: OWN, file, name })?;
        }
    }
    if !xattrs.is_empty() {
        change(owner.clone())?;
    }
    for (name, value) in xattrs.into_iter().filter(|(name, _)| travels(name)) {
        site.set_xattr(file, name, value)?;
    }
    change(AttrChange { mode: Some(mode), atime_ns: Some(atime_ns), mtime_ns: Some(mtime_ns), ..owner })
}
