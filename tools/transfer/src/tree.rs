//! The listing of a tree: all that a stream says of each name, and the chunks of its files.

use super::site::{Site, travels};
use super::stream::Attributes;
use client::{ClientError, Result};
use std::collections::HashMap;
use std::ops::Range;
use std::rc::Rc;
use wire::ask;
use wire::encryption::{KEY_XATTR, KeyRecord};
use wire::mds_api::{ChunkLineage, FileAttr, FileKind, NO_XATTRS};
use wire::{FileId, Status};

/// A regular file whose data can be read and compared.
pub struct Contents {
    pub attr: FileAttr,
    pub chunks: Vec<ChunkLineage>,
}

#[derive(Clone)]
pub struct Entry {
    pub path: String,
    pub attr: FileAttr,
    pub attributes: Attributes,
    /// Of a symbolic link.
    pub target: String,
    /// The live file that a file of a snapshot was taken of, or else the file itself.
    pub origin: FileId,
    /// Of a regular file. In a mirror's base, which is listed at the receiver, the sender's file with the same bytes, if it
    /// has one.
    pub contents: Option<Rc<Contents>>,
    /// Where the bytes are not those of `contents`, in order.
    pub differs: Vec<Range<u64>>,
    /// Why its cluster refuses it as a source: it is marked as doubtful.
    pub refusal: Option<ClientError>,
}

impl Entry {
    pub fn is_directory(&self) -> bool {
        self.attr.kind == FileKind::Directory
    }

    pub fn is_file(&self) -> bool {
        self.attr.kind == FileKind::File
    }

    pub fn key(&self) -> Option<KeyRecord> {
        self.attributes.key()
    }

    /// Whether the same stored bytes mean the same in both files.
    pub fn has_data_key_of(&self, other: &Entry) -> bool {
        self.key().and_then(|key| key.salt) == other.key().and_then(|key| key.salt)
    }

    /// Whether kind, size and the target of a link agree.
    pub fn has_shape_of(&self, other: &Entry) -> bool {
        (self.attr.kind, &self.target) == (other.attr.kind, &other.target)
            && (!self.is_file() || self.attr.size_bytes == other.attr.size_bytes)
    }
}

pub fn parent_of(path: &str) -> &str {
    path.rsplit_once('/').map_or("", |(parent, _)| parent)
}

/// The path of `rest` below `top`.
pub fn join(top: &str, rest: &str) -> String {
    if top.is_empty() || rest.is_empty() { format!("{top}{rest}") } else { format!("{top}/{rest}") }
}

/// The path from `top`, if it is at or below that.
fn below<'a>(path: &'a str, top: &str) -> Option<&'a str> {
    match path.strip_prefix(top)? {
        rest if rest.is_empty() || top.is_empty() => Some(rest),
        rest => rest.strip_prefix('/'),
    }
}

/// The root first, and each directory before what it holds. The order depends on nothing but the names.
pub fn names(site: &Site, root: FileId) -> Result<Vec<(String, FileAttr)>> {
    let mut all = vec![(String::new(), site.ask(ask::GetAttr { file: root })?)];
    let mut level = 0..1;
    while !level.is_empty() {
        let directories: Vec<usize> =
            level.clone().filter(|at| all[*at].1.kind == FileKind::Directory).collect();
        let lists = site.entries_of_all(&directories.iter().map(|at| all[*at].1.file).collect::<Vec<_>>())?;
        for (at, entries) in directories.into_iter().zip(lists) {
            let above = all[at].0.clone();
            all.extend(entries.into_iter().map(|child| (join(&above, &child.name), child.attr)));
        }
        level = level.end..all.len();
    }
    Ok(all)
}

#[derive(Default)]
pub struct Tree {
    /// In the order of [`names`].
    entries: Vec<Entry>,
    by_path: HashMap<String, usize>,
    /// The hard links of each file.
    links: HashMap<FileId, Vec<String>>,
}

impl Tree {
    pub fn of(entries: Vec<Entry>) -> Tree {
        let mut tree = Tree::default();
        for (at, entry) in entries.iter().enumerate() {
            tree.by_path.insert(entry.path.clone(), at);
            tree.links.entry(entry.attr.file).or_default().push(entry.path.clone());
        }
        Tree { entries, ..tree }
    }

    pub fn read(site: &Site, root: FileId) -> Result<Tree> {
        let entry = |(path, attr): (String, FileAttr)| {
            let FileAttr { file, mode, uid, gid, atime_ns, mtime_ns, .. } = attr;
            let attributes =
                Attributes { mode: mode & 0o7777, uid, gid, atime_ns, mtime_ns, xattrs: Vec::new() };
            let (target, contents, differs) = Default::default();
            Entry { path, attr, attributes, target, origin: file, contents, differs, refusal: None }
        };
        let mut all: Vec<Entry> = names(site, root)?.into_iter().map(entry).collect();
        read_xattrs(site, &mut all)?;
        // A copy elsewhere encrypts its new files like the original, whichever directory gives that its key.
        if let Some(inherited) = site.key_of(root)?.filter(|_| all[0].key().is_none()) {
            all[0].attributes.xattrs.push((KEY_XATTR.into(), inherited.encode()));
            all[0].attributes.xattrs.sort();
        }
        let symlinks: Vec<_> = all.iter_mut().filter(|entry| entry.attr.kind == FileKind::Symlink).collect();
        let targets = site.all(symlinks.iter().map(|entry| ask::ReadLink { file: entry.attr.file }));
        for (entry, reply) in symlinks.into_iter().zip(targets?) {
            entry.target = reply?;
        }
        let files: Vec<_> = all.iter_mut().filter(|entry| entry.is_file()).collect();
        let chunks = site.chunks(&files.iter().map(|entry| &entry.attr).collect::<Vec<_>>())?;
        for (entry, chunks) in files.into_iter().zip(chunks) {
            entry.contents = Some(Rc::new(Contents { attr: entry.attr.clone(), chunks }));
        }
        read_origins(site, &mut all)?;
        Ok(Tree::of(all))
    }

    pub fn entries(&self) -> &[Entry] {
        &self.entries
    }

    pub fn get(&self, path: &str) -> Option<&Entry> {
        self.by_path.get(path).map(|at| &self.entries[*at])
    }

    pub fn is_encrypted(&self) -> bool {
        self.get("").is_some_and(|root| root.key().is_some())
    }

    pub fn has_keys(&self) -> bool {
        self.entries.iter().any(|entry| entry.key().is_some())
    }

    /// That of its first doubtful file.
    pub fn refusal(&self) -> Option<&ClientError> {
        self.entries.iter().find_map(|entry| entry.refusal.as_ref())
    }

    pub fn has_directory(&self, path: &str) -> bool {
        self.get(path).is_some_and(Entry::is_directory)
    }

    /// All paths of an entry's file.
    pub fn links_of(&self, entry: &Entry) -> &[String] {
        &self.links[&entry.attr.file]
    }

    pub fn subtree(&self, top: &str) -> Tree {
        let within = |entry: &Entry| {
            let path = below(&entry.path, top)?.into();
            Some(Entry { path, ..entry.clone() })
        };
        match self.get(top) {
            Some(file) if !file.is_directory() => Tree::of(within(file).into_iter().collect()),
            _ => Tree::of(self.entries.iter().filter_map(within).collect()),
        }
    }
}

fn read_xattrs(site: &Site, all: &mut [Entry]) -> Result<()> {
    // Only the entries of a directory say that they have none.
    let asked: Vec<usize> =
        (0..all.len()).filter(|at| *at == 0 || all[*at].attr.mode & NO_XATTRS == 0).collect();
    let lists = site.all(asked.iter().map(|at| ask::ListXattr { file: all[*at].attr.file }))?;
    let mut wanted = Vec::new();
    for (at, reply) in asked.into_iter().zip(lists) {
        wanted.extend(reply?.into_iter().filter(|name| travels(name)).map(|name| (at, name)));
    }
    let get = |(at, name): &(usize, String)| ask::GetXattr { file: all[*at].attr.file, name: name.clone() };
    let values = site.all(wanted.iter().map(get))?;
    for ((at, name), reply) in wanted.into_iter().zip(values) {
        all[at].attributes.xattrs.push((name, reply?));
    }
    Ok(())
}

fn read_origins(site: &Site, all: &mut [Entry]) -> Result<()> {
    let ids: Vec<FileId> = all.iter().map(|entry| entry.attr.file).collect();
    match site.cluster.snapshot_origins(&ids) {
        Ok(origins) => all
            .iter_mut()
            .zip(origins)
            .for_each(|(entry, origin)| entry.origin = origin.unwrap_or(entry.origin)),
        // The master refuses the question for the sake of one file. A mirror goes on with the others.
        Err(error) if error.status() == Some(Status::NotPermitted) => {
            let origin = |file| ask::SnapshotOrigins { files: vec![file] };
            for (entry, reply) in all.iter_mut().zip(site.all(ids.into_iter().map(origin))?) {
                match reply {
                    Ok(one) => entry.origin = one.into_iter().flatten().next().unwrap_or(entry.origin),
                    Err(error) if error.status() == Some(Status::NotPermitted) => entry.refusal = Some(error),
                    Err(error) => return Err(error),
                }
            }
        }
        Err(error) => return Err(error),
    }
    Ok(())
}
