//! The steps that turn one tree into another. No data is read for them.
//!
//! A file that differs in any way is made anew, as a clone of a file in the base or of one that an earlier step has made:
//! so no step depends on what an earlier one has left of the old tree, and steps can be repeated. Which file is cloned
//! decides only how much is sent: the changed ranges are right for any two files.

use super::related_clones::{RelatedClones, age, closeness};
use super::site::{Site, about};
use super::stream::{Node, Record};
use super::tree::{Contents, Entry, Tree, parent_of};
use crate::Error;
use client::changes::Change;
use client::{ClientError, Result};
use std::collections::{HashMap, HashSet};
use std::ops::Range;
use wire::FileId;
use wire::mds_api::{ChunkLineage, FileKind, LeaseMode};

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// Each file is compared with its own earlier version.
    Diff,
    /// Clones stay clones.
    Stream,
    /// Clones stay clones, and a file that can't be compared gets a step that says why.
    Mirror,
}

/// Where the data of a regular file is read, and which.
pub struct Data<'a> {
    pub file: &'a Entry,
    /// Its further names, which later steps make.
    pub links: &'a [String],
    /// The file of the base that is taken for its earlier version.
    pub version: Option<&'a Entry>,
    pub changes: Result<Vec<Change>>,
}

pub struct Step<'a> {
    pub record: Record,
    /// For the record that makes a regular file.
    pub data: Option<Data<'a>>,
    /// The old tree has the record's path too.
    pub existed: bool,
}

pub struct Plan<'a> {
    pub steps: Vec<Step<'a>>,
}

/// The file that a new one begins as.
#[derive(Clone, Copy)]
enum Start<'a> {
    Empty,
    Base(&'a Entry),
    Made(&'a Entry),
}

impl<'a> Start<'a> {
    fn of_version(version: Option<&'a Entry>) -> Start<'a> {
        version.filter(|version| version.contents.is_some()).map_or(Start::Empty, Start::Base)
    }

    fn entry(self) -> Option<&'a Entry> {
        if let Start::Base(entry) | Start::Made(entry) = self { Some(entry) } else { None }
    }

    fn node(self, file: &Entry) -> Node {
        let size = file.attr.size_bytes;
        match (self, file.key()) {
            (Start::Empty, Some(key)) => Node::Encrypted { size, key },
            (Start::Made(entry), _) => Node::Clone { size, of: entry.path.clone() },
            _ => Node::File { size, from: self.entry().map(|base| base.path.clone()) },
        }
    }
}

fn contents(entry: &Entry) -> &Contents {
    entry.contents.as_ref().expect("the sender has the data of this file")
}

fn chunks(entry: &Entry) -> &[ChunkLineage] {
    entry.contents.as_ref().map_or(&[], |contents| &contents.chunks)
}

fn has_same_chunks(new: &Entry, old: &Entry) -> bool {
    let shape = |entry: &Entry| entry.contents.as_ref().map(|of| (of.attr.size_bytes, of.attr.chunk_bytes));
    let id = |chunk: &ChunkLineage| (chunk.index, chunk.chunk);
    shape(new) == shape(old) && chunks(new).iter().map(id).eq(chunks(old).iter().map(id))
}

fn changes(site: &Site, new: &Entry, start: Start) -> Result<Vec<Change>> {
    new.refusal.clone().map_or(Ok(()), Err)?;
    let (size, old) = (new.attr.size_bytes, start.entry());
    let mut changes = Vec::new();
    // Most files have not changed, and opening them would cost four log entries.
    if size != 0 && !old.is_some_and(|old| has_same_chunks(new, old)) {
        let open = |entry: &Entry| site.cluster.open_id(contents(entry).attr.file, LeaseMode::Read);
        let (new, old) = (open(new)?, old.map(open).transpose()?);
        changes = new.changes(old.as_ref())?;
        old.into_iter().chain([new]).try_for_each(client::File::close)?;
    }
    let mut changes = with_ranges(changes, old.map_or(&[], |old| &old.differs), size);
    // A part of a block can't be decrypted.
    if let Some(last) = changes.last_mut().filter(|_| new.key().is_some() && site.moves_ciphertext) {
        last.range.end = last.range.end.next_multiple_of(wire::BLOCK_BYTES as u64);
    }
    Ok(changes)
}

/// Adds ranges of data, which are in order, to the changes of a file of this size.
fn with_ranges(changes: Vec<Change>, ranges: &[Range<u64>], size: u64) -> Vec<Change> {
    let data = |range: &Range<u64>| Change { range: range.start..range.end.min(size), is_hole: false };
    let mut all: Vec<Change> = ranges.iter().map(data).collect();
    for Change { range, is_hole } in changes {
        let (mut at, first) = (range.start, ranges.partition_point(|other| other.end <= range.start));
        for other in ranges[first..].iter().take_while(|other| other.start < range.end) {
            all.push(Change { range: at..other.start, is_hole });
            at = other.end;
        }
        all.push(Change { range: at..range.end, is_hole });
    }
    all.retain(|change| !change.range.is_empty());
    all.sort_by_key(|change| change.range.start);
    all
}

fn data_bytes_from(changes: &[Change], offset: u64) -> u64 {
    let with_data = changes.iter().filter(|change| !change.is_hole);
    with_data.map(|change| change.range.end.saturating_sub(change.range.start.max(offset))).sum()
}

struct Planner<'a> {
    site: &'a Site,
    old: &'a Tree,
    /// What the receiver's tree has before the first step.
    present: Option<&'a Tree>,
    new: &'a Tree,
    purpose: Purpose,
    by_origin: HashMap<FileId, &'a Entry>,
}

impl<'a> Planner<'a> {
    /// The regular file that `new` most likely stems from, also across a rename.
    fn version_of(&self, new: &Entry) -> Option<&'a Entry> {
        let same_name = self.old.get(&new.path);
        let related =
            same_name.filter(|old| old.origin == new.origin).or(self.by_origin.get(&new.origin).copied());
        related.or(same_name).filter(|old| old.is_file() && old.refusal.is_none() && old.has_data_key_of(new))
    }

    /// Whether the old tree has the same at this path, apart from the data.
    fn looks_the_same(&self, entry: &Entry) -> bool {
        self.present.and_then(|present| present.get(&entry.path)).is_some_and(|was| {
            was.has_shape_of(entry)
                && was.attributes == entry.attributes
                && self.old.links_of(was) == self.new.links_of(entry)
        })
    }

    /// Whether a file needs no step. A root that is a file gets its steps even if nothing differs, as a stream needs them.
    fn stays(&self, entry: &Entry, start: Start) -> bool {
        matches!(start, Start::Base(base) if base.path == entry.path)
            && self.looks_the_same(entry)
            && !entry.path.is_empty()
    }

    /// The steps that make regular files under their first names, each after that of the file that it is a clone of.
    fn files(&self) -> crate::Result<Vec<Step<'a>>> {
        let is_first_name = |entry: &&Entry| entry.is_file() && self.new.links_of(entry)[0] == entry.path;
        let is_untouched = |entry: &Entry| {
            entry.refusal.is_none()
                && self.old.get(&entry.path).is_some_and(|was| {
                    was.differs.is_empty()
                        && has_same_chunks(entry, was)
                        && self.stays(entry, Start::Base(was))
                })
        };
        let mut files: Vec<&Entry> =
            self.new.entries().iter().filter(is_first_name).filter(|entry| !is_untouched(entry)).collect();
        files.sort_by_cached_key(|entry| age(chunks(entry)));
        let mut related_clones = RelatedClones::default();
        if self.purpose != Purpose::Diff && !files.is_empty() {
            let mut old: Vec<&Entry> = self.old.entries().iter().collect();
            old.sort_by_cached_key(|entry| age(chunks(entry)));
            old.into_iter().for_each(|entry| related_clones.add(Start::Base(entry), chunks(entry)));
        }
        let clones_made_files = matches!(self.purpose, Purpose::Mirror | Purpose::Stream);
        let mut steps = Vec::new();
        for file in files {
            let version = self.version_of(file);
            let (start, changes) = self.best_start(file, version, &related_clones);
            match &changes {
                Ok(changes) if changes.is_empty() && self.stays(file, start) => continue,
                Ok(_) if clones_made_files => related_clones.add(Start::Made(file), chunks(file)),
                Err(error)
                    if self.purpose != Purpose::Mirror
                        || matches!(error, ClientError::MdsUnreachable { .. }) =>
                {
                    return Err(about(&file.path)(error.clone()));
                }
                _ => {}
            }
            let record = Record::Make { path: file.path.clone(), node: start.node(file) };
            let existed = self.old.get(&file.path).is_some();
            steps.push(Step {
                record,
                data: Some(Data { file, links: &self.new.links_of(file)[1..], version, changes }),
                existed,
            });
        }
        Ok(steps)
    }

    fn best_start(
        &self,
        file: &Entry,
        version: Option<&'a Entry>,
        related_clones: &RelatedClones<'a, Start<'a>>,
    ) -> (Start<'a>, Result<Vec<Change>>) {
        let own = Start::of_version(version);
        let of_version = own.entry().map_or(0, |version| closeness(chunks(file), chunks(version)));
        let nearer = related_clones.nearest(chunks(file)).filter(|(start, closeness)| {
            *closeness > of_version && start.entry().is_some_and(|clone| clone.has_data_key_of(file))
        });
        // A related clone that can't be read must not keep this file back.
        let other = nearer.and_then(|(start, _)| Some((start, changes(self.site, file, start).ok()?)));
        let Some((start, of_other)) = other else { return (own, changes(self.site, file, own)) };
        match (of_version > 0).then(|| changes(self.site, file, own)) {
            Some(Ok(of_own)) if data_bytes_from(&of_own, 0) <= data_bytes_from(&of_other, 0) => {
                (own, Ok(of_own))
            }
            _ => (start, Ok(of_other)),
        }
    }

    /// The step for a file is followed by its attributes.
    fn steps(&self) -> crate::Result<Vec<Step<'a>>> {
        let empty = Tree::default();
        let (old, new) = (self.present.unwrap_or(&empty), self.new);
        let step = |record, path: &str| Step { record, data: None, existed: old.get(path).is_some() };
        let make = |path: &str, node| step(Record::Make { path: path.into(), node }, path);
        let attributes = |Entry { path, attributes, .. }: &Entry| {
            step(Record::Attributes { path: path.clone(), attributes: attributes.clone() }, path)
        };
        let removed = old.entries().iter().map(|entry| &*entry.path);
        let removed = removed.filter(|path| new.get(path).is_none() && new.has_directory(parent_of(path)));
        let mut steps: Vec<Step> =
            removed.map(|path| step(Record::Remove { path: path.into() }, path)).collect();

        // Clones of files that this plan makes come after all of these. The others go by their names.
        let (clones, files): (Vec<Step>, Vec<Step>) =
            self.files()?.into_iter().partition(|step| step.clones().is_some());
        let entry_of = |step: &Step<'a>| step.data.as_ref().expect("it makes a file").file;
        let mut files: HashMap<&str, Step> =
            files.into_iter().map(|step| (&*entry_of(&step).path, step)).collect();
        let mut made: HashSet<FileId> = HashSet::new();
        for entry in new.entries() {
            let (path, first) = (&*entry.path, &new.links_of(entry)[0]);
            let node = match entry.attr.kind {
                FileKind::Directory if path.is_empty() || old.has_directory(path) => continue,
                FileKind::Directory => Node::Directory,
                _ if first != path && !made.contains(&entry.attr.file) => continue,
                _ if first != path => Node::Link { to: first.clone() },
                FileKind::File => {
                    if let Some(step) = files.remove(path) {
                        made.insert(entry.attr.file);
                        steps.extend([step, attributes(entry)]);
                    }
                    continue;
                }
                _ if self.looks_the_same(entry) => continue,
                FileKind::Symlink => Node::Symlink { target: entry.target.clone() },
                FileKind::Special(special) => Node::Special(special),
            };
            let is_first_name = !matches!(node, Node::Directory | Node::Link { .. });
            steps.push(make(path, node));
            if is_first_name {
                made.insert(entry.attr.file);
                steps.push(attributes(entry));
            }
        }
        for step in clones {
            let entry = entry_of(&step);
            steps.extend([step, attributes(entry)]);
            let links = new.links_of(entry)[1..].iter();
            steps.extend(links.map(|path| make(path, Node::Link { to: entry.path.clone() })));
        }

        // Their times change with their entries, so their attributes come last.
        let touched: HashSet<&str> = steps.iter().map(|step| parent_of(step.path())).collect();
        let is_same = |entry: &Entry| self.looks_the_same(entry) && !touched.contains(&*entry.path);
        let directories = new.entries().iter().filter(|entry| entry.is_directory() && !is_same(entry));
        let last: Vec<Step> = directories.map(attributes).collect();
        steps.extend(last);
        Ok(steps)
    }
}

pub fn list(site: &Site, root: FileId) -> crate::Result<Tree> {
    Tree::read(site, root).map_err(Error::Listing)
}

impl<'a> Plan<'a> {
    /// With an empty `old`, all of `new`. Both roots are regular files, or both directories.
    ///
    /// A base with a doubtful file can't be rolled back to, so a mirror's plan for it begins with an empty directory.
    pub fn between(
        site: &'a Site,
        old: &'a Tree,
        new: &'a Tree,
        purpose: Purpose,
    ) -> crate::Result<Plan<'a>> {
        let mut by_origin = HashMap::new();
        old.entries().iter().for_each(|entry| _ = by_origin.entry(entry.origin).or_insert(entry));
        if let Some(refusal) = new.refusal().or(old.refusal()).filter(|_| purpose != Purpose::Mirror) {
            return Err(refusal.clone().into());
        }
        let present = Some(old).filter(|old| old.refusal().is_none());
        Ok(Plan { steps: Planner { site, old, present, new, purpose, by_origin }.steps()? })
    }

    /// Whether the two trees may differ.
    pub fn differ(site: &Site, old: FileId, new: FileId) -> crate::Result<bool> {
        let (old, new) = (list(site, old)?, list(site, new)?);
        let plan = Plan::between(site, &old, &new, Purpose::Diff)?;
        Ok(match (old.get(""), new.get("").filter(|root| root.is_file())) {
            (Some(was), Some(file)) => {
                !was.has_shape_of(file)
                    || was.attributes != file.attributes
                    || !plan.steps[0].changes().is_empty()
            }
            _ => !plan.steps.is_empty(),
        })
    }

    pub fn data_bytes(&self) -> u64 {
        self.steps.iter().map(|step| step.data_bytes_from(0)).sum()
    }
}

impl<'a> Step<'a> {
    pub fn path(&self) -> &str {
        match &self.record {
            Record::Remove { path } | Record::Make { path, .. } | Record::Attributes { path, .. } => path,
            Record::Data { .. } | Record::Hole { .. } => unreachable!("data is no step"),
        }
    }

    /// The path of the file that an earlier step has made, and that this one clones.
    pub fn clones(&self) -> Option<&str> {
        if let Record::Make { node: Node::Clone { of, .. }, .. } = &self.record { Some(of) } else { None }
    }

    /// The step for the same regular file that needs no other file than its earlier version.
    pub fn on_its_own(&self, site: &Site) -> Step<'a> {
        let Data { file, links, version, .. } = *self.data.as_ref().expect("it makes a file");
        let start = Start::of_version(version);
        let record = Record::Make { path: file.path.clone(), node: start.node(file) };
        let data = Some(Data { file, links, version, changes: changes(site, file, start) });
        Step { record, data, existed: self.existed }
    }

    pub fn changes(&self) -> &[Change] {
        self.data.as_ref().and_then(|data| data.changes.as_deref().ok()).unwrap_or_default()
    }

    pub fn data_bytes_from(&self, offset: u64) -> u64 {
        data_bytes_from(self.changes(), offset)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_that_differ_in_the_base_are_sent_as_data_within_the_file() {
        let change = |range, is_hole| Change { range, is_hole };
        let all =
            with_ranges(vec![change(0..10, true), change(20..30, false)], &[2..4, 8..22, 38..50, 60..70], 40);
        let data = |range| change(range, false);
        assert_eq!(
            all,
            [change(0..2, true), data(2..4), change(4..8, true), data(8..22), data(22..30), data(38..40)]
        );
    }
}
