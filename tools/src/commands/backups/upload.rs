//! Turns a snapshot into a backup. A file that is marked or can't be read is left out, and keeps its earlier version.
//!
//! Invariant: a file of the base's snapshot stands for its backup only if it still has the chunks that were backed up.

use crate::Outcome;
use backup::manifest::{Contents, Entry, LeftOut, Node, Xattr};
use backup::{Inventory, Manifest, Repository, Version, Writer};
use client::ClientError;
use indicatif::ProgressBar;
use std::collections::{HashMap, VecDeque};
use std::ops::Range;
use std::sync::mpsc::sync_channel;
use transfer::plan::{Plan, Purpose, list};
use transfer::progress_bar;
use transfer::site::{Site, about};
use transfer::stream::{self, Record};
use transfer::tree::{self, Tree, parent_of};
use wire::FileId;
use wire::ask;
use wire::mds_api::{FileKind, LeaseMode, ReplicaPolicy, SnapshotInfo, Special};
use wire::property::{self, BACKUP_FAULTS, BACKUP_MAX_AGE, LAST_BACKUP};

const READS_IN_FLIGHT: usize = 64;

pub struct Uploaded {
    pub manifest: Manifest,
    pub inventory: Inventory,
    /// From the cluster.
    pub read_bytes: u64,
}

/// The last backup and its snapshot. It is empty for the first one.
#[derive(Default)]
struct Base<'a> {
    /// A file that does not stand for its backup has no contents, so a plan compares nothing with it.
    tree: Tree,
    /// By each of their names.
    files: HashMap<&'a str, &'a Entry>,
}

impl<'a> Base<'a> {
    fn new(snapshot: &Tree, manifest: &'a Manifest, source_of: impl Fn(&tree::Entry) -> String) -> Base<'a> {
        let mut files: HashMap<&str, &Entry> =
            manifest.files().map(|(entry, _)| (&*entry.path, entry)).collect();
        for entry in &manifest.entries {
            if let Node::Link(to) = &entry.node {
                files.extend(files.get(&**to).map(|first| (&*entry.path, *first)));
            }
        }
        let judged = |entry: &tree::Entry| {
            let recorded = files.get(&*entry.path).and_then(|stored| stored.contents()?.source.clone());
            let is_same = entry.refusal.is_none() && recorded == Some(source_of(entry));
            tree::Entry {
                contents: entry.contents.clone().filter(|_| is_same),
                refusal: None,
                ..entry.clone()
            }
        };
        Base { tree: Tree::of(snapshot.entries().iter().map(judged).collect()), files }
    }

    fn contents(&self, path: &str) -> Option<&'a Contents> {
        self.files.get(path)?.contents()
    }

    /// The backup of the same file, also across a rename.
    fn earlier(&self, file: &tree::Entry) -> Option<&'a Entry> {
        let renamed = self.tree.entries().iter().find(|old| old.origin == file.origin);
        self.files.get(&*renamed.unwrap_or(file).path).copied()
    }
}

/// For the first name of each regular file, its contents, or why it is left out.
type Made<'a> = HashMap<&'a str, Result<Contents, ClientError>>;

pub fn upload(
    site: &Site,
    repository: &Repository,
    mut manifest: Manifest,
    snapshot: &SnapshotInfo,
    last: Option<&(SnapshotInfo, Manifest)>,
    limit: Option<u64>,
) -> Outcome<Uploaded> {
    let identity = site.identity()?;
    let source_of = |file: &tree::Entry| {
        let chunks = file.contents.iter().flat_map(|contents| &contents.chunks);
        let chunks: String = chunks.map(|chunk| format!(" {}:{}", chunk.index, chunk.chunk.0)).collect();
        repository.fingerprint(format!("source {identity} {}{chunks}", file.attr.size_bytes).as_bytes())
    };
    let new = without_restores(list(site, snapshot.root)?);
    let base = match last {
        Some((snapshot, manifest)) => {
            Base::new(&without_restores(list(site, snapshot.root)?), manifest, source_of)
        }
        None => Base::default(),
    };
    let last = last.map(|(_, manifest)| manifest);
    let top = manifest.path.clone();
    let plan =
        Plan::between(site, &base.tree, &new, Purpose::Mirror).map_err(|why| format!("{top}: {why}"))?;
    let series = format!("{} {top}", manifest.cluster);
    let mut writer = Writer::begin(repository, last, &series, plan.data_bytes(), limit)?;
    let bar = progress_bar(plan.data_bytes());
    let made = store_files(site, &mut writer, &base, (&new, &plan), &bar)?;
    if let Some(Err(why)) = made.get("") {
        return Err(format!("{top} is not backed up: {}", reason(why)));
    }

    for (file, settings) in new.entries().iter().zip(settings(site, &new).map_err(about(&top))?) {
        let first = &new.links_of(file)[0];
        let mut entry = match made.get(&**first) {
            None => entry_of(file),
            Some(Ok(contents)) => {
                let mut contents = contents.clone();
                contents.source = Some(source_of(file));
                Entry { node: Node::File(contents), ..entry_of(file) }
            }
            Some(Err(why)) => {
                let earlier = base.earlier(new.get(first).expect("it is listed"));
                let as_in = earlier.zip(last).and_then(|(earlier, last)| {
                    let again = last.left_out.iter().find(|left| left.path == earlier.path);
                    again.map_or(Some(last.name.clone()), |left| left.as_in.clone())
                });
                manifest.left_out.push(LeftOut { path: file.path.clone(), why: reason(why), as_in });
                let Some(mut earlier) = earlier.cloned() else { continue };
                if let Node::File(contents) = &mut earlier.node {
                    contents.source = None;
                }
                earlier
            }
        };
        if *first != file.path {
            entry.node = Node::Link(first.clone());
        }
        manifest.entries.push(Entry { path: file.path.clone(), settings, ..entry });
    }
    // A hold ends with its connection, and the chunks of a deleted snapshot would have read as holes.
    site.ask(ask::GetAttr { file: snapshot.root })
        .map_err(|_| format!("the snapshot '{}' was deleted", snapshot.name))?;
    // A salvage lets waiting reads go on with old data or zeros. The master refuses this question about a marked file.
    let read = new.entries().iter().filter(|file| matches!(made.get(&*file.path), Some(Ok(_))));
    let read: Vec<FileId> = read.map(|file| file.attr.file).collect();
    site.cluster.snapshot_origins(&read).map_err(|why| format!("{top}: run the backup again: {why}"))?;
    let (manifest, inventory) = writer.finish(manifest)?;
    Ok(Uploaded { manifest, inventory, read_bytes: bar.position() })
}

/// Leaves out the directories of restores that are running or were interrupted.
fn without_restores(tree: Tree) -> Tree {
    let is_staged = |entry: &tree::Entry| {
        let directories = if entry.is_directory() { &*entry.path } else { parent_of(&entry.path) };
        directories.split('/').any(backup::restore::is_staging_name)
    };
    if !tree.entries().iter().any(is_staged) {
        return tree;
    }
    Tree::of(tree.entries().iter().filter(|entry| !is_staged(entry)).cloned().collect())
}

/// The master's own words about a mark advise to accept the snapshot, which the next backup deletes anyway.
fn reason(error: &ClientError) -> String {
    match error.status() {
        Some(wire::Status::NotPermitted) => {
            "it is marked as doubtful: check it, and run 'pstorage accept' on it".into()
        }
        _ => error.to_string(),
    }
}

/// The outer error ends the backup, and the inner one leaves out a file.
fn sort_out<T>(result: backup::Result<T>) -> Outcome<Result<T, ClientError>> {
    match result {
        Err(backup::Error::Source(error)) if !matches!(error, ClientError::MdsUnreachable { .. }) => {
            Ok(Err(error))
        }
        other => Ok(Ok(other?)),
    }
}

fn store_files<'a>(
    site: &Site,
    writer: &mut Writer,
    base: &Base,
    (new, plan): (&'a Tree, &Plan<'a>),
    bar: &ProgressBar,
) -> Outcome<Made<'a>> {
    let reads = |file| Reads { site, file, open: None, bar };
    let stored = |path: &str| base.contents(path).expect("a plan builds only on files that are backed up");
    let empty = Contents::default();
    let mut made = Made::new();
    for step in &plan.steps {
        let alone = step.clones().filter(|original| made[original].is_err()).map(|_| step.on_its_own(site));
        let step = alone.as_ref().unwrap_or(step);
        let (Record::Make { node, .. }, Some(data)) = (&step.record, &step.data) else { continue };
        let start = match node {
            stream::Node::File { from: Some(from), .. } => stored(from),
            stream::Node::Clone { of, .. } => made[&**of].as_ref().expect("otherwise the step is on its own"),
            _ => &empty,
        };
        let similar =
            data.version.filter(|old| old.contents.is_none()).and_then(|old| base.contents(&old.path));
        let contents =
            data.changes.as_ref().map_err(|why| backup::Error::Source(why.clone())).and_then(|changes| {
                let version = Version { size: data.file.attr.size_bytes, start, changes, similar };
                writer.file(&entry_of(data.file), version, &mut reads(data.file))
            });
        made.insert(&data.file.path, sort_out(contents)?);
    }
    let files = || new.entries().iter().filter(|file| file.is_file() && new.links_of(file)[0] == file.path);
    for file in files() {
        if !made.contains_key(&*file.path) {
            let version = Version {
                size: file.attr.size_bytes,
                start: stored(&file.path),
                changes: &[],
                similar: None,
            };
            made.insert(&file.path, sort_out(writer.file(&entry_of(file), version, &mut reads(file)))?);
        }
    }
    for file in files() {
        if let Some(Ok(contents)) = made.get_mut(&*file.path)
            && let Err(why) = sort_out(writer.mend(&entry_of(file), contents, &mut reads(file)))?
        {
            made.insert(&file.path, Err(why));
        }
    }
    Ok(made)
}

/// Without contents and settings.
fn entry_of(entry: &tree::Entry) -> Entry {
    let node = match entry.attr.kind {
        FileKind::File => Node::File(Contents::default()),
        FileKind::Directory => Node::Directory,
        FileKind::Symlink => Node::Symlink(entry.target.clone()),
        FileKind::Special(Special::Fifo) => Node::Fifo,
        FileKind::Special(Special::Socket) => Node::Socket,
        FileKind::Special(Special::CharacterDevice { device }) => Node::CharacterDevice(device),
        FileKind::Special(Special::BlockDevice { device }) => Node::BlockDevice(device),
    };
    let stream::Attributes { mode, uid, gid, atime_ns, mtime_ns, xattrs } = entry.attributes.clone();
    let xattrs = xattrs.into_iter().map(|(name, value)| Xattr(name, value)).collect();
    Entry { path: entry.path.clone(), node, mode, uid, gid, atime_ns, mtime_ns, xattrs, settings: Vec::new() }
}

/// For each entry, the properties of its live file, and its placement where that is not its directory's.
fn settings(site: &Site, tree: &Tree) -> client::Result<Vec<Vec<(String, String)>>> {
    let replies = site.all(tree.entries().iter().map(|entry| ask::GetProperties { file: entry.origin }))?;
    let of_entry = |(entry, reply): (&tree::Entry, client::Result<Vec<property::Property>>)| {
        // The live file may have been removed since.
        let all = reply.unwrap_or_default();
        let is_kept = |name: &str| {
            property::known(name).is_some() && ![LAST_BACKUP, BACKUP_MAX_AGE, BACKUP_FAULTS].contains(&name)
        };
        let per_domain = all.iter().find(|property| property.name == wire::attribute::PER_DOMAIN).cloned();
        let own = all.into_iter().filter(|property| !property.inherited && is_kept(&property.name));
        let mut settings: Vec<_> = own.map(|property| (property.name, property.value)).collect();
        let above = tree.get(parent_of(&entry.path)).filter(|_| !entry.path.is_empty());
        if above.is_none_or(|above| above.attr.replicas != entry.attr.replicas) {
            let ReplicaPolicy { normal, minimum, tier, domain } = entry.attr.replicas;
            let placement = [
                ("replicas", format!("{normal}:{minimum}")),
                ("tier", tier.to_string()),
                ("failure-domain", domain.to_string()),
            ];
            settings.extend(placement.map(|(name, value)| (name.into(), value)));
            settings.extend(per_domain.map(|property| (property.name, property.value)));
        }
        settings
    };
    Ok(tree.entries().iter().zip(replies).map(of_entry).collect())
}

/// A file of the snapshot. It is opened only if some of it is read.
struct Reads<'a> {
    site: &'a Site,
    file: &'a tree::Entry,
    open: Option<client::File>,
    bar: &'a ProgressBar,
}

impl backup::Source for Reads<'_> {
    fn read(
        &mut self,
        ranges: &[Range<u64>],
        take: &mut dyn FnMut(&[u8]) -> backup::Result<()>,
    ) -> backup::Result<()> {
        let failed = backup::Error::Source;
        let file = match &mut self.open {
            Some(file) => file,
            none => {
                none.insert(self.site.cluster.open_id(self.file.attr.file, LeaseMode::Read).map_err(failed)?)
            }
        };
        let (mut ranges, mut reads) = (ranges.iter(), VecDeque::new());
        loop {
            for range in ranges.by_ref().take(READS_IN_FLIGHT - reads.len()) {
                let ((tell, hear), len) = (sync_channel(1), (range.end - range.start) as usize);
                // After an error nobody listens any more.
                file.submit_read(range.start, len, Box::new(move |read| drop(tell.send(read))));
                reads.push_back((len, hear));
            }
            let Some((len, read)) = reads.pop_front() else { return Ok(()) };
            let data =
                read.recv().unwrap_or(Err(ClientError::Closed("the client has stopped"))).map_err(failed)?;
            if data.len() != len {
                return Err(failed(ClientError::Io { detail: "the file ends too early".into() }));
            }
            take(&data)?;
            self.bar.inc(len as u64);
        }
    }
}
