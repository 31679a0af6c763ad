//! Restores the tree of a backup into a [`Target`]: all that is intact, with zeros for the rest.
//!
//! Invariants:
//! - each byte of a restored file is that of the backup, or lies in a [`Loss`];
//! - nothing counts as lost unless the store still answers for the backup's manifest;
//! - a [`Checkpoint`] is stored only after what it describes is durable.

mod clones;
mod joined;
mod steps;

use crate::inventory::put_note;
use crate::manifest::{Entry, Manifest, Node, Xattr};
use crate::repository::Repository;
use crate::{EXTENT_BYTES, Error, Result, fetch};
use joined::Joined;
use serde::{Deserialize, Serialize};
use shards::Buf;
use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::ops::Range;
use std::time::{Duration, Instant};
use steps::{Extent, Step, Task, steps};

/// The extended attribute that lists a restored file's lost ranges.
pub const LOST_XATTR: &str = "user.restore-lost";
/// So many fit into an extended attribute on each common file system.
const MAX_MARKED_RANGES: usize = 64;
/// The name of the directory in which a restore grows begins with this.
pub const STAGING_PREFIX: &str = ".restore-";
const CHECKPOINT_EVERY: Duration = Duration::from_secs(1);
/// What an extended attribute holds. A longer checkpoint is not stored, and the last one stays valid.
const MAX_CHECKPOINT_BYTES: usize = 60_000;

/// What has the path of an entry in a [`Target`].
pub struct Found {
    pub size: u64,
    pub mtime_ns: i64,
}

/// A tree that nobody else uses during a run. Data goes to the file that was made or reopened last.
pub trait Target {
    fn can_clone(&self) -> bool;

    fn find(&self, entry: &Entry) -> Result<Option<Found>>;

    /// Replaces what has the entry's path. A file gets its size, and the contents of `original` or zeros.
    fn make(&mut self, entry: &Entry, original: Option<&Entry>) -> Result<()>;

    fn reopen(&mut self, entry: &Entry) -> Result<()>;

    /// The bytes as they are stored.
    fn write(&mut self, at: u64, data: Buf) -> Result<()>;

    fn zero(&mut self, range: Range<u64>) -> Result<()>;

    fn set_attributes(&mut self, entry: &Entry) -> Result<()>;

    /// Makes all so far durable, and then stores these bytes for [`Checkpoint::decode`].
    fn save(&mut self, checkpoint: &[u8]) -> Result<()>;
}

#[derive(Default, Serialize, Deserialize)]
pub struct Checkpoint {
    backup: String,
    path: String,
    /// All entries before this one are complete, except for `damaged`.
    reached: Task,
    /// These are restored anew, since the repository may have been repaired, or somebody has changed them.
    damaged: BTreeSet<usize>,
    saved_ms: u64,
}

impl Checkpoint {
    /// `None` if the bytes are not of a restore of exactly this tree.
    pub fn decode(bytes: &[u8], manifest: &Manifest) -> Option<Checkpoint> {
        let found: Checkpoint = serde_json::from_slice(bytes).ok()?;
        let Task { entry, original, done, .. } = found.reached;
        let is_file = |entry: usize| manifest.entries.get(entry).and_then(Entry::contents).is_some();
        let fits = original.is_none_or(is_file) && (done.is_none() || is_file(entry));
        (fits && found.backup == manifest.name && found.path == manifest.path).then_some(found)
    }
}

/// What a file of the backup has lost.
#[derive(Default, Debug)]
pub struct Loss {
    /// In order.
    pub ranges: Vec<Range<u64>>,
    pub faults: BTreeSet<String>,
}

impl Loss {
    pub fn bytes(&self) -> u64 {
        self.ranges.iter().map(|range| range.end - range.start).sum()
    }

    fn add(&mut self, mut new: Range<u64>) {
        let touched = self.ranges.partition_point(|old| old.end < new.start)
            ..self.ranges.partition_point(|old| old.start <= new.end);
        for old in &self.ranges[touched.clone()] {
            new = old.start.min(new.start)..old.end.max(new.end);
        }
        self.ranges.splice(touched, [new]);
    }

    /// If there are too many ranges, the last one covers the rest.
    fn mark(&self) -> Xattr {
        let (single, rest) = self.ranges.split_at(self.ranges.len().min(MAX_MARKED_RANGES) - 1);
        let rest = rest[0].start..rest[rest.len() - 1].end;
        let all: Vec<String> =
            single.iter().chain([&rest]).map(|range| format!("{}-{}", range.start, range.end)).collect();
        Xattr(LOST_XATTR.into(), all.join(",").into())
    }
}

/// By the index of the entry.
pub type Losses = BTreeMap<usize, Loss>;

/// The same for each restore to this name, so that the next one finds it.
pub fn staging_name(name: &[u8]) -> String {
    format!(
        "{STAGING_PREFIX}{}",
        hex::encode(&ring::digest::digest(&ring::digest::SHA256, name).as_ref()[..8])
    )
}

pub fn is_staging_name(name: &str) -> bool {
    name.strip_prefix(STAGING_PREFIX).is_some_and(|id| hex::decode(id).is_ok_and(|bytes| bytes.len() == 8))
}

pub struct Restore<'a> {
    pub repository: &'a Repository,
    pub manifest: &'a Manifest,
    /// A pack that the store refuses, or has archived, counts as lost too.
    pub skips_unreadable: bool,
    /// It gets the bytes of each extent.
    pub progress: &'a dyn Fn(u64),
}

impl Restore<'_> {
    /// Without a checkpoint the target is empty.
    pub fn run(&self, target: &mut dyn Target, checkpoint: Option<Checkpoint>) -> Result<Losses> {
        let Manifest { name, path, entries, .. } = self.manifest;
        let mut checkpoint = checkpoint.unwrap_or(Checkpoint {
            backup: name.clone(),
            path: path.clone(),
            ..Checkpoint::default()
        });
        self.note_changed(&mut checkpoint, target)?;
        let mut tasks = self.tasks(&checkpoint, target.can_clone());
        let mut filling = Filling {
            restore: self,
            target: Joined::new(target),
            checkpoint,
            save_at: Instant::now() + CHECKPOINT_EVERY,
            losses: Losses::new(),
            faults: HashSet::new(),
        };
        while let Some(first) = filling.fill(&tasks)? {
            tasks.drain(..first);
            for task in &mut tasks {
                task.lost_in_original = filling.lost_in(task.original).to_vec();
            }
        }
        filling.checkpoint.reached = Task { entry: entries.len(), ..Task::default() };
        filling.save()?;
        let Filling { losses, .. } = filling;
        entries.iter().filter(|entry| is_link(entry)).try_for_each(|link| target.make(link, None))?;
        // A directory's times change with its entries, and its mode may close it.
        for (nth, entry) in entries.iter().enumerate().rev().filter(|(_, entry)| !is_link(entry)) {
            let mut entry = entry.clone();
            entry.xattrs.extend(losses.get(&nth).map(Loss::mark));
            target.set_attributes(&entry)?;
        }
        Ok(losses)
    }

    /// Between two runs, somebody may have moved an urgent disk out of the tree, or started a guest on it.
    fn note_changed(&self, checkpoint: &mut Checkpoint, target: &dyn Target) -> Result<()> {
        let Checkpoint { reached, damaged, saved_ms, .. } = checkpoint;
        let made = self.manifest.entries.iter().take(reached.entry + usize::from(reached.done.is_some()));
        for (nth, entry) in made.enumerate().filter(|(_, entry)| !is_link(entry)) {
            let is_unchanged = target.find(entry)?.is_some_and(|Found { size, mtime_ns }| {
                // The restore itself has gone on writing to the last file, and in the end gives each its own time.
                let is_own_time = mtime_ns / 1_000_000 <= *saved_ms as i64
                    || nth == reached.entry
                    || mtime_ns == entry.mtime_ns;
                entry.contents().is_none_or(|contents| contents.size == size && is_own_time)
            });
            if !is_unchanged {
                damaged.insert(nth);
            }
        }
        Ok(())
    }

    fn tasks(&self, Checkpoint { reached, damaged, .. }: &Checkpoint, can_clone: bool) -> Vec<Task> {
        let originals =
            if can_clone { clones::originals(self.repository, self.manifest) } else { Default::default() };
        let mut tasks = Vec::new();
        for (nth, entry) in self.manifest.entries.iter().enumerate().filter(|(_, entry)| !is_link(entry)) {
            if nth == reached.entry
                && reached.done.is_some()
                && !damaged.contains(&nth)
                && reached.lost_in_original.is_empty()
            {
                tasks.push(reached.clone());
            } else if nth >= reached.entry || damaged.contains(&nth) {
                tasks.push(Task { entry: nth, original: originals.get(&nth).copied(), ..Task::default() });
            } else {
                (self.progress)(entry.contents().map_or(0, |contents| contents.data_bytes()));
            }
        }
        tasks
    }
}

fn is_link(entry: &Entry) -> bool {
    matches!(entry.node, Node::Link(_))
}

/// A restore while it makes the entries and writes their data.
struct Filling<'a> {
    restore: &'a Restore<'a>,
    target: Joined<'a>,
    checkpoint: Checkpoint,
    save_at: Instant,
    losses: Losses,
    /// Those that are known to be losses.
    faults: HashSet<String>,
}

impl Filling<'_> {
    fn lost_in(&self, entry: Option<usize>) -> &[Range<u64>] {
        entry.and_then(|entry| self.losses.get(&entry)).map_or(&[], |loss| &loss.ranges)
    }

    /// Steps are planned ahead. If an original has lost data since, it returns the task from which to plan again.
    fn fill(&mut self, tasks: &[Task]) -> Result<Option<usize>> {
        let Restore { repository, manifest, .. } = *self.restore;
        let Some(mut task) = tasks.first() else { return Ok(None) };
        for (step, data) in fetch::blobs(repository, steps(repository, manifest, tasks)) {
            match step {
                Step::Begin(nth) if self.lost_in(tasks[nth].original) != tasks[nth].lost_in_original => {
                    return Ok(Some(nth));
                }
                Step::Begin(nth) => {
                    task = &tasks[nth];
                    self.begin(task)?;
                }
                Step::Write(extent) => self.write(task, extent, data.expect("it has a blob"))?,
                Step::Zero(range) => self.zero(task, range)?,
                Step::Lose(range, fault) => self.lose(task, range, fault)?,
            }
            if Instant::now() >= self.save_at {
                self.save()?;
            }
        }
        Ok(None)
    }

    fn begin(&mut self, task: &Task) -> Result<()> {
        let entries = &self.restore.manifest.entries;
        if task.entry >= self.checkpoint.reached.entry {
            self.checkpoint.reached = task.clone();
        }
        let target = self.target.flushed()?;
        match task.done {
            Some(_) => target.reopen(&entries[task.entry]),
            None => target.make(&entries[task.entry], task.original.map(|original| &entries[original])),
        }
    }

    fn write(&mut self, task: &Task, extent: Extent, data: Result<Vec<u8>>) -> Result<()> {
        let entry = &self.restore.manifest.entries[task.entry];
        let end = entry.contents().expect("it has extents").size.min(extent.at + EXTENT_BYTES);
        match data {
            Ok(mut data) => {
                // The blob is shorter if the file has grown since, and a clone has its original's bytes behind it.
                data.resize((entry.stored_end(end) - extent.at) as usize, 0);
                self.target.write(extent.at, data)?;
            }
            Err(fault) => {
                let is_news = !self.faults.contains(&fault.to_string());
                self.lose(task, extent.at..end, fault.clone())?;
                if is_news && matches!(fault, Error::Damaged { .. }) {
                    put_note(self.restore.repository, extent.pack, &fault);
                }
            }
        }
        (self.restore.progress)(end - extent.at);
        if task.entry == self.checkpoint.reached.entry {
            self.checkpoint.reached.done = Some(extent);
        }
        Ok(())
    }

    fn zero(&mut self, task: &Task, range: Range<u64>) -> Result<()> {
        // A file's last block is stored whole if it is encrypted, and only a write reaches behind the size.
        let whole = range.end - range.end % wire::BLOCK_BYTES as u64;
        if whole < range.end {
            let end = self.restore.manifest.entries[task.entry].stored_end(range.end);
            self.target.write(whole, vec![0; (end - whole) as usize])?;
        }
        if range.start < whole { self.target.flushed()?.zero(range.start..whole) } else { Ok(()) }
    }

    fn lose(&mut self, task: &Task, range: Range<u64>, fault: Error) -> Result<()> {
        if self.faults.insert(fault.to_string())
            && let Err(why) = self.confirm(&fault)
        {
            return self.save().and(Err(why));
        }
        self.checkpoint.damaged.insert(task.entry);
        let loss = self.losses.entry(task.entry).or_default();
        loss.add(range.clone());
        loss.faults.insert(fault.into());
        if task.original.is_some() { self.zero(task, range) } else { Ok(()) }
    }

    /// A file system that was unmounted, or a gateway without its backend, also says that packs are missing.
    fn confirm(&self, fault: &Error) -> Result<()> {
        let Restore { repository, manifest, skips_unreadable, .. } = *self.restore;
        match repository.has_manifest(&manifest.name) {
            Ok(true) if fault.is_loss() || skips_unreadable => Ok(()),
            Ok(true) => Err(Error::Unreadable(Box::new(fault.clone()))),
            Ok(false) => Err(Error::BackupGone(Box::new(fault.clone()))),
            Err(_) if !fault.is_loss() => Err(fault.clone()),
            Err(outage) => Err(outage),
        }
    }

    fn save(&mut self) -> Result<()> {
        let began = Instant::now();
        let target = self.target.flushed()?;
        self.checkpoint.saved_ms = shards::host::unix_ms();
        let bytes = serde_json::to_vec(&self.checkpoint).expect("it has no map");
        if bytes.len() <= MAX_CHECKPOINT_BYTES {
            target.save(&bytes)?;
        }
        // Waiting for a slow disk takes at most a tenth of the time.
        self.save_at = Instant::now() + CHECKPOINT_EVERY.max(10 * began.elapsed());
        Ok(())
    }
}
