//! The steps that turn one tree into another. No data is read for them.
//!
//! A file that differs in any way is made anew, from its version in the base: so no step depends on what an earlier one
//! has left of the old tree, and steps can be repeated. Which file of the base is taken for its version decides only how
//! much is sent: the changed ranges are right for any two files.

use super::site::{Site, about, unexpected};
use super::stream::{Attributes, Node, Record};
use crate::Outcome;
use client::Result;
use client::changes::Change;
use std::collections::{HashMap, HashSet};
use wire::mds_api::{FileAttr, FileKind, LeaseMode, MdsReply, MdsRequest, NO_XATTRS};
use wire::{ChunkId, FileId};

/// The most chunks that one request for a map returns.
const CHUNKS_AT_ONCE: u32 = 4096;

pub struct Step {
    pub record: Record,
    /// For the record that makes a regular file: where its data is read, and which.
    pub data: Option<(FileId, Vec<Change>)>,
    /// The old tree has the record's path too.
    pub existed: bool,
}

pub struct Plan {
    pub steps: Vec<Step>,
}

struct Entry {
    path: String,
    attr: FileAttr,
    attributes: Attributes,
    /// Of a symbolic link.
    target: String,
    /// The live file that a file of a snapshot was taken of, or else the file itself.
    origin: FileId,
}

impl Entry {
    fn read(site: &Site, path: String, attr: FileAttr, may_have_xattrs: bool) -> Result<Entry> {
        let FileAttr { file, mode, uid, gid, atime_ns, mtime_ns, .. } = attr;
        let mut attributes =
            Attributes { mode: mode & 0o7777, uid, gid, atime_ns, mtime_ns, xattrs: Vec::new() };
        for name in if may_have_xattrs { site.xattr_names(file)? } else { Vec::new() } {
            match site.cluster.mds(MdsRequest::GetXattr { file, name: name.clone() })? {
                MdsReply::Xattr { value } => attributes.xattrs.push((name, value)),
                other => return unexpected(other),
            }
        }
        let link = (attr.kind == FileKind::Symlink).then(|| site.cluster.mds(MdsRequest::ReadLink { file }));
        let target = match link.transpose()? {
            None => String::new(),
            Some(MdsReply::Link { target }) => target,
            Some(other) => return unexpected(other),
        };
        Ok(Entry { path, attr, attributes, target, origin: file })
    }

    fn is_directory(&self) -> bool {
        self.attr.kind == FileKind::Directory
    }
}

fn parent_of(path: &str) -> &str {
    path.rsplit_once('/').map_or("", |(parent, _)| parent)
}

/// The root first, and each directory before what it holds. The order depends on nothing but the names.
fn list(site: &Site, root: FileId) -> Result<Vec<Entry>> {
    let mut all =
        vec![Entry::read(site, String::new(), site.attr(MdsRequest::GetAttr { file: root })?, true)?];
    let mut next = 0;
    while let Some(entry) = all.get(next) {
        next += 1;
        if entry.is_directory() {
            let above = if entry.path.is_empty() { String::new() } else { format!("{}/", entry.path) };
            for child in site.entries(entry.attr.file)? {
                let may_have_xattrs = child.attr.mode & NO_XATTRS == 0;
                all.push(Entry::read(site, format!("{above}{}", child.name), child.attr, may_have_xattrs)?);
            }
        }
    }
    let origins =
        site.cluster.snapshot_origins(&all.iter().map(|entry| entry.attr.file).collect::<Vec<_>>())?;
    all.iter_mut().zip(origins).for_each(|(entry, origin)| entry.origin = origin.unwrap_or(entry.origin));
    Ok(all)
}

#[derive(Default)]
struct Tree<'a> {
    by_path: HashMap<&'a str, &'a Entry>,
    by_origin: HashMap<FileId, &'a Entry>,
    /// The hard links of each file.
    names: HashMap<FileId, Vec<&'a str>>,
}

impl<'a> Tree<'a> {
    fn of(entries: &'a [Entry]) -> Tree<'a> {
        let mut tree = Tree::default();
        for entry in entries {
            tree.by_path.insert(&entry.path, entry);
            tree.by_origin.entry(entry.origin).or_insert(entry);
            tree.names.entry(entry.attr.file).or_default().push(&entry.path);
        }
        tree
    }

    fn has_directory(&self, path: &str) -> bool {
        self.by_path.get(path).is_some_and(|entry| entry.is_directory())
    }

    /// The regular file that `new` most likely stems from, also across a rename.
    fn version_of(&self, new: &Entry) -> Option<&'a Entry> {
        let same_name = self.by_path.get(&*new.path).copied();
        let related =
            same_name.filter(|old| old.origin == new.origin).or(self.by_origin.get(&new.origin).copied());
        related.or(same_name).filter(|old| old.attr.kind == FileKind::File && new.attr.kind == FileKind::File)
    }
}

/// `None` if there are too many for one request.
fn chunks(site: &Site, attr: &FileAttr) -> Result<Option<Vec<(u32, ChunkId)>>> {
    if attr.size_bytes.div_ceil(attr.chunk_bytes.max(1).into()) > CHUNKS_AT_ONCE.into() {
        return Ok(None);
    }
    match site.cluster.mds(MdsRequest::Map { file: attr.file, first: 0, count: CHUNKS_AT_ONCE })? {
        MdsReply::Maps { chunks } => Ok(Some(chunks.iter().map(|map| (map.index, map.chunk)).collect())),
        other => unexpected(other),
    }
}

fn changes(site: &Site, new: &FileAttr, old: Option<&FileAttr>) -> Result<Vec<Change>> {
    if new.kind != FileKind::File || new.size_bytes == 0 {
        return Ok(Vec::new());
    }
    // Most files have not changed, and opening them would cost four log entries.
    if let Some(old) =
        old.filter(|old| (old.size_bytes, old.chunk_bytes) == (new.size_bytes, new.chunk_bytes))
        && let Some(same) = chunks(site, new)?
        && chunks(site, old)? == Some(same)
    {
        return Ok(Vec::new());
    }
    let open = |attr: &FileAttr| site.cluster.open_id(attr.file, LeaseMode::Read);
    let (new, old) = (open(new)?, old.map(open).transpose()?);
    let changes = new.changes(old.as_ref())?;
    old.into_iter().chain([new]).try_for_each(client::File::close)?;
    Ok(changes)
}

impl Plan {
    /// Without `old`, all of `new`. Both roots are regular files, or both directories. A root that is a file gets its
    /// steps even if nothing differs, as the stream needs them.
    pub fn between(site: &Site, old: Option<FileId>, new: FileId) -> Outcome<Plan> {
        Plan::compare(site, old, new, true)
    }

    /// Whether the two trees may differ.
    pub fn differ(site: &Site, old: FileId, new: FileId) -> Outcome<bool> {
        Ok(!Plan::compare(site, Some(old), new, false)?.steps.is_empty())
    }

    fn compare(site: &Site, old: Option<FileId>, new: FileId, makes_root: bool) -> Outcome<Plan> {
        let list = |root| list(site, root).map_err(|error| format!("listing the files: {error}"));
        let (old_entries, new_entries) = (old.map(list).transpose()?.unwrap_or_default(), list(new)?);
        let (old, new) = (Tree::of(&old_entries), Tree::of(&new_entries));
        let mut steps = Vec::new();
        // Their times change with their entries, so their attributes come last.
        let mut touched: HashSet<&str> = HashSet::new();
        for path in old_entries.iter().map(|entry| &*entry.path) {
            if !new.by_path.contains_key(path) && new.has_directory(parent_of(path)) {
                touched.insert(parent_of(path));
                steps.push(Step { record: Record::Remove { path: path.into() }, data: None, existed: true });
            }
        }
        let mut made: HashSet<FileId> = HashSet::new();
        for entry in &new_entries {
            let (path, was, names) =
                (&*entry.path, old.by_path.get(&*entry.path), &new.names[&entry.attr.file]);
            let base = old.version_of(entry);
            let node = match entry.attr.kind {
                FileKind::Directory if path.is_empty() || old.has_directory(path) => continue,
                FileKind::Directory => Node::Directory,
                _ if names[0] != path && !made.contains(&entry.attr.file) => continue,
                _ if names[0] != path => Node::Link { to: names[0].into() },
                FileKind::File => {
                    Node::File { size: entry.attr.size_bytes, from: base.map(|base| base.path.clone()) }
                }
                FileKind::Symlink => Node::Symlink { target: entry.target.clone() },
                FileKind::Special(special) => Node::Special(special),
            };
            let is_first_name = !matches!(node, Node::Directory | Node::Link { .. });
            let mut data = None;
            if is_first_name {
                let changes = changes(site, &entry.attr, base.map(|base| &base.attr)).map_err(about(path))?;
                let is_same = |was: &&Entry| {
                    (was.attr.kind, was.attr.size_bytes) == (entry.attr.kind, entry.attr.size_bytes)
                        && (&was.attributes, &was.target) == (&entry.attributes, &entry.target)
                        && old.names[&was.attr.file] == *names
                        && base.is_none_or(|base| base.path == path)
                };
                if changes.is_empty() && was.is_some_and(is_same) && !(makes_root && path.is_empty()) {
                    continue;
                }
                made.insert(entry.attr.file);
                data = (entry.attr.kind == FileKind::File).then_some((entry.attr.file, changes));
            }
            touched.insert(parent_of(path));
            steps.push(Step {
                record: Record::Make { path: path.into(), node },
                data,
                existed: was.is_some(),
            });
            if is_first_name {
                steps.push(Step::attributes(entry, was.is_some()));
            }
        }
        for entry in new_entries.iter().filter(|entry| entry.is_directory()) {
            let was = old.by_path.get(&*entry.path);
            let is_same = was.is_some_and(|was| was.is_directory() && was.attributes == entry.attributes);
            if !is_same || touched.contains(&*entry.path) {
                steps.push(Step::attributes(entry, was.is_some()));
            }
        }
        Ok(Plan { steps })
    }

    pub fn data_bytes(&self) -> u64 {
        self.steps.iter().map(|step| step.data_bytes_from(0)).sum()
    }
}

impl Step {
    fn attributes(entry: &Entry, existed: bool) -> Step {
        let record = Record::Attributes { path: entry.path.clone(), attributes: entry.attributes.clone() };
        Step { record, data: None, existed }
    }

    pub fn changes(&self) -> &[Change] {
        self.data.as_ref().map_or(&[], |(_, changes)| changes)
    }

    pub fn data_bytes_from(&self, offset: u64) -> u64 {
        let with_data = self.changes().iter().filter(|change| !change.is_hole);
        with_data.map(|change| change.range.end.saturating_sub(change.range.start.max(offset))).sum()
    }
}
