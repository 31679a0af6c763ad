//! `trash`: lists, restores and deletes former volumes, and what was removed below directories with the attribute `trash`.

use crate::{Context, Outcome, Paths, confirm, retention, tables};
use admin::mds_link::MdsLink;
use admin::operations::{resolve_file, snapshots};
use serde_json::{Value, json};
use shards::plural;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::time::{SystemTime, UNIX_EPOCH};
use wire::ask;
use wire::mds_api::{
    FileKind, LOST_DIRECTORY, MAX_TRASH_BATCH, Restored, SNAPSHOT_SEPARATOR, SnapshotId, SnapshotInfo,
    TrashEntry, TrashTotals, lies_below, shown_in_trash,
};
use wire::{FileId, ROOT};

/// Ages are compared in milliseconds.
const AGES_S: RangeInclusive<u64> = 0..=u64::MAX / 1000;

#[derive(clap::Subcommand)]
pub enum Action {
    /// Lists what was removed at a path or below it.
    ///
    /// Example: pstorage -c pcs1 trash list /vm --since 2h
    List {
        #[command(flatten)]
        paths: Paths,
        /// A file or directory, which need not exist any more.
        path: Option<String>,
        /// Only what was removed within this time, such as 2h.
        #[arg(long, value_name = "DURATION", value_parser = retention::flag("--since", AGES_S))]
        since: Option<u64>,
    },
    /// Brings back a file, a directory with all that was removed from it, or a volume's snapshot as PATH@NAME. Replaces nothing
    /// without --replace.
    ///
    /// Example: pstorage -c pcs1 trash restore /vm/web1.raw
    Restore {
        #[command(flatten)]
        paths: Paths,
        /// Where it was. If that is a directory that exists, what is missing in it comes back.
        path: String,
        /// Restore it under this path.
        #[arg(long, value_name = "PATH")]
        to: Option<String>,
        /// Give the file that is there now these contents, as after a rollback or truncation. The trash keeps those that a
        /// volume has now.
        #[arg(long, conflicts_with = "to")]
        replace: bool,
        /// This version, by its ID in the list, in place of the last one.
        #[arg(long)]
        id: Option<u64>,
        /// Only what was removed within this time, such as 2h.
        #[arg(long, value_name = "DURATION", value_parser = retention::flag("--since", AGES_S))]
        since: Option<u64>,
    },
    /// Deletes what was removed at a path or below it, for good.
    ///
    /// Example: pstorage -c pcs1 trash empty /vm --older-than 1d
    Empty {
        #[command(flatten)]
        paths: Paths,
        /// A file or directory, which need not exist any more.
        path: Option<String>,
        /// Only what was removed at least this long ago, such as 7d.
        #[arg(long, value_name = "DURATION", value_parser = retention::flag("--older-than", AGES_S))]
        older_than: Option<u64>,
        /// Don't ask.
        #[arg(short = 'y', long)]
        yes: bool,
    },
}

impl Action {
    /// The names that may be paths on a mount.
    pub fn paths(&mut self) -> (&mut Paths, Vec<&mut String>) {
        match self {
            Action::List { paths, path, .. } | Action::Empty { paths, path, .. } => {
                (paths, path.iter_mut().collect())
            }
            Action::Restore { paths, path, to, .. } => (paths, std::iter::once(path).chain(to).collect()),
        }
    }
}

pub fn trash(context: &Context, action: Action) -> Outcome {
    let mut link = context.link()?;
    match action {
        Action::List { path, since, .. } => {
            let top = in_trash(&mut link, &path.unwrap_or_default())?;
            let from_ms = since.map_or(0, ago_ms);
            let mut entries = entries_around(&mut link, &top)?;
            entries.retain(|entry| lies_below(&entry.path, &top) && entry.removed_ms >= from_ms);
            let TrashTotals { files, used_bytes } = totals_of(&entries);
            let listed: Vec<Value> = entries.iter().map(facts).collect();
            context.tell_page(
                json!({ "entries": listed, "files": files, "used_bytes": used_bytes }),
                &table(&entries),
            )
        }
        Action::Restore { path, replace: true, id, since, .. } => {
            let path = in_trash(&mut link, &path)?;
            replace(context, &mut link, &path, id.map(FileId), since.map_or(0, ago_ms))
        }
        Action::Restore { path, to, id, since, .. } => {
            let to = to.as_deref().map(plain).transpose()?;
            let (path, id, from_ms) = (in_trash(&mut link, &path)?, id.map(FileId), since.map_or(0, ago_ms));
            match path.rsplit_once(SNAPSHOT_SEPARATOR) {
                Some((volume, name)) if to.is_none() => {
                    let entries = entries_around(&mut link, &path)?;
                    let entry =
                        version(&entries, &path, id, from_ms).ok_or_else(|| no_such_version(&path, id))?;
                    restore_snapshot(context, &mut link, entry, volume, name)
                }
                _ => restore(context, &mut link, &path, to, id, from_ms),
            }
        }
        Action::Empty { path, older_than, yes, .. } => {
            let top = in_trash(&mut link, &path.unwrap_or_default())?;
            empty(context, &mut link, &top, older_than, yes)
        }
    }
}

/// For `stat`: what the trash holds, unless that is nothing.
pub fn totals(link: &mut MdsLink) -> Option<TrashTotals> {
    let page = link.has_master().then(|| link.ask(ask::GetTrashTotals).ok()).flatten()?;
    Some(page.totals).filter(|totals| totals.files > 0)
}

/// Each entry counts with all its data, although former contents and snapshots share most of it with their volume.
pub fn describe(totals: TrashTotals) -> String {
    let note = if totals.used_bytes > 0 { " (with shared data, which deleting does not free)" } else { "" };
    format!("{}, {}{note}", plural(totals.files, "file"), tables::human(totals.used_bytes))
}

fn ago_ms(seconds: u64) -> u64 {
    let now_ms = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64);
    now_ms.saturating_sub(seconds * 1000)
}

/// `/a/b`, and empty for the root.
fn plain(path: &str) -> Outcome<String> {
    let names = path.split('/').filter(|name| !matches!(*name, "" | "."));
    match names.clone().any(|name| name == "..") {
        true => Err(format!("{path}: give the path without '..'")),
        false => Ok(names.flat_map(|name| ["/", name]).collect()),
    }
}

/// A typed path as the entries have it. `VOLUME@NAME` means a deleted snapshot if the trash has one of that name.
fn in_trash(link: &mut MdsLink, typed: &str) -> Outcome<String> {
    let path = plain(typed)?;
    let Some((volume, name)) = path.rsplit_once('@') else { return Ok(path) };
    let of_snapshot = format!("{volume}{SNAPSHOT_SEPARATOR}{name}");
    let is_snapshot = entries_around(link, &of_snapshot)?.iter().any(|entry| entry.path == of_snapshot);
    Ok(if is_snapshot { of_snapshot } else { path })
}

fn shown(path: &str) -> String {
    if path.is_empty() { "/".into() } else { shown_in_trash(path) }
}

/// The entries below a path and on the way to it, by their paths, and the oldest of one path first.
fn entries_around(link: &mut MdsLink, path: &str) -> Outcome<Vec<TrashEntry>> {
    let (mut entries, mut next) = (Vec::new(), Some(FileId(0)));
    while let Some(after) = next {
        let page = link.ask(ask::ListTrash { root: ROOT, path: path.into(), after })?;
        entries.extend(page.entries);
        next = page.next;
    }
    entries.sort_by(|a, b| (&a.path, a.removed_ms, a.file).cmp(&(&b.path, b.removed_ms, b.file)));
    Ok(entries)
}

fn totals_of(entries: &[TrashEntry]) -> TrashTotals {
    TrashTotals {
        files: entries.len() as u64,
        used_bytes: entries.iter().map(|entry| entry.used_bytes).sum(),
    }
}

fn facts(entry: &TrashEntry) -> Value {
    let kind = match entry.kind {
        FileKind::File if entry.snapshot().is_some() => "snapshot",
        FileKind::File => "file",
        FileKind::Directory => "directory",
        FileKind::Symlink => "symlink",
        FileKind::Special(_) => "special",
    };
    json!({
        "id": entry.file.0, "path": shown_in_trash(&entry.path), "kind": kind, "size_bytes": entry.size_bytes,
        "used_bytes": entry.used_bytes, "removed_ms": entry.removed_ms, "expires_ms": entry.expires_ms,
    })
}

fn table(entries: &[TrashEntry]) -> String {
    if entries.is_empty() {
        return "The trash has nothing there.".into();
    }
    let (mut table, now_ms) = (tables::table(&["ID", "REMOVED", "EXPIRES_IN", "SIZE", "PATH"]), ago_ms(0));
    for entry in entries {
        let (size, slash) = match entry.kind {
            FileKind::Directory => ("-".into(), "/"),
            _ => (tables::human(entry.size_bytes), ""),
        };
        let left = tables::duration(entry.expires_ms.saturating_sub(now_ms) / 1000);
        table.add_row([
            entry.file.0.to_string(),
            tables::iso_time(entry.removed_ms),
            left,
            size,
            shown(&entry.path) + slash,
        ]);
    }
    format!("{table}\n{}", describe(totals_of(entries)))
}

fn empty(context: &Context, link: &mut MdsLink, top: &str, older_than_s: Option<u64>, yes: bool) -> Outcome {
    let mut entries = entries_around(link, top)?;
    // Either clock may be ahead.
    let until_ms = match older_than_s {
        Some(seconds) => ago_ms(seconds).min(link.master_time_ms()?.saturating_sub(seconds * 1000)),
        None => u64::MAX,
    };
    // What was in a directory comes before it. The directory stays as long as any of that.
    entries.reverse();
    let mut needed = BTreeSet::new();
    entries.retain(|entry| {
        let goes =
            lies_below(&entry.path, top) && entry.removed_ms <= until_ms && !needed.contains(&entry.file);
        if !goes {
            needed.insert(entry.directory);
        }
        goes
    });
    let totals = totals_of(&entries);
    if !entries.is_empty() {
        confirm(yes, &format!("Delete {} from the trash of {} for good?", describe(totals), shown(top)))?;
    }
    for batch in entries.chunks(MAX_TRASH_BATCH) {
        link.ask(ask::PurgeTrash { files: batch.iter().map(|entry| entry.file).collect() })?;
    }
    context.tell(json!(totals), &format!("Deleted from the trash: {}.", describe(totals)))
}

/// The version of a path that has this id, or else the last one since that time.
fn version<'a>(
    entries: &'a [TrashEntry],
    path: &str,
    id: Option<FileId>,
    from_ms: u64,
) -> Option<&'a TrashEntry> {
    entries
        .iter()
        .rfind(|entry| entry.path == path && id.map_or(entry.removed_ms >= from_ms, |id| entry.file == id))
}

fn no_such_version(path: &str, id: Option<FileId>) -> String {
    let with_id = id.map_or(String::new(), |id| format!(" with the ID {id}"));
    format!("the trash has no {}{with_id}: 'trash list' shows what it has", shown(path))
}

/// The file keeps its snapshots, attributes and other names, because it is rolled back to a snapshot of the entry.
fn replace(context: &Context, link: &mut MdsLink, path: &str, id: Option<FileId>, from_ms: u64) -> Outcome {
    let entries = entries_around(link, path)?;
    let entry = version(&entries, path, id, from_ms).ok_or_else(|| no_such_version(path, id))?;
    if entry.kind != FileKind::File {
        return Err(format!("{}: only a regular file can replace another", shown(path)));
    }
    let path = entry.snapshot().map_or(path, |(volume, _)| volume);
    let file = resolve_file(link, path)?.file;
    let snapshot = snapshot_of(link, entry, file, format!("trash-{}", entry.file))?;
    let rolled_back = snapshots::rollback(link, file, &snapshot.name);
    let deleted = snapshots::delete_listed(link, file, &snapshot, true);
    rolled_back.and(deleted).map_err(|error| format!("{path}: {error}"))?;
    purge_restored(link, entry)?;
    let text = match entry.snapshot() {
        Some((_, name)) => format!("{path} has the contents of its deleted snapshot '{name}'."),
        None => format!("{path} has the contents that it had until {}.", tables::iso_time(entry.removed_ms)),
    };
    context.tell(json!({ "path": path, "restored": 1, "skipped": [] }), &text)
}

/// Makes the contents of an entry a snapshot of a file.
fn snapshot_of(link: &mut MdsLink, entry: &TrashEntry, file: FileId, name: String) -> Outcome<SnapshotInfo> {
    // The id lets a repeated command go on with the snapshot of an interrupted one.
    let id = SnapshotId((u128::from(file.0) << 64 | u128::from(entry.file.0)).to_be_bytes());
    match snapshots::list(link, file)?.into_iter().find(|snapshot| snapshot.id == id) {
        Some(snapshot) => Ok(snapshot),
        None => Ok(link.ask(ask::CreateSnapshot { file, source: entry.file, name, id, created_ms: None })?),
    }
}

fn purge_restored(link: &mut MdsLink, entry: &TrashEntry) -> Outcome {
    match link.ask(ask::PurgeTrash { files: vec![entry.file] }) {
        // Newer entries may have displaced it, and then a tenant no longer sees it.
        Err(error) if error.status().is_none() => Err(error.into()),
        _ => Ok(()),
    }
}

fn restore_snapshot(
    context: &Context,
    link: &mut MdsLink,
    entry: &TrashEntry,
    volume: &str,
    name: &str,
) -> Outcome {
    let path = shown(&entry.path);
    let file = resolve_file(link, volume)
        .map_err(|error| format!("{error}: restore the volume first, or make {path} a file with --to"))?
        .file;
    snapshot_of(link, entry, file, name.into())
        .map_err(|why| format!("{path}: {why}. --to restores it as a file instead"))?;
    purge_restored(link, entry)?;
    context.tell(json!({ "path": path, "restored": 1, "skipped": [] }), &format!("Restored snapshot {path}."))
}

fn restore(
    context: &Context,
    link: &mut MdsLink,
    path: &str,
    to: Option<String>,
    id: Option<FileId>,
    from_ms: u64,
) -> Outcome {
    let mut entries = entries_around(link, path)?;
    // A deleted snapshot comes back only by its own name.
    entries.retain(|entry| entry.snapshot().is_none() || entry.path == path);
    let mut plan = Plan::new(link, &entries, from_ms);
    let chosen = version(&entries, path, id, from_ms);
    // What is missing in directories that exist comes first: it was removed after any earlier directory of their paths.
    if to.is_none() && id.is_none() {
        let below = entries.iter().rev().filter(|entry| entry.path != path && lies_below(&entry.path, path));
        for entry in
            below.filter(|entry| entry.removed_ms >= from_ms && !entry.path.starts_with(LOST_DIRECTORY))
        {
            if !plan.by_id.contains_key(&entry.directory) {
                plan.add_tree(entry, entry.directory, name_of(&entry.path))?;
            }
        }
    }
    match chosen {
        Some(entry) => {
            let target = to.as_deref().unwrap_or(path);
            let directory = match to.as_deref().map(|to| to.rsplit_once('/')) {
                Some(None) => return Err("--to needs the new path with its last name".into()),
                Some(Some((above, _))) => plan.link.resolve(&format!("{above}/"))?.file,
                None if path.starts_with(LOST_DIRECTORY) => return Err(format!("{}: use --to", shown(path))),
                None => plan.add_way_to(entry)?,
            };
            if !plan.add_tree(entry, directory, name_of(target))? && plan.restored.is_empty() {
                return Err(format!(
                    "{} exists: restore it under another path with --to, or add --replace",
                    shown(target)
                ));
            }
        }
        None if plan.restored.is_empty() && plan.skipped.is_empty() => {
            return Err(no_such_version(path, id));
        }
        None => {}
    }
    let Plan { link, restored, skipped, .. } = plan;
    for (number, batch) in restored.chunks(MAX_TRASH_BATCH).enumerate() {
        link.ask(ask::RestoreFromTrash { entries: batch.to_vec() }).map_err(|why| {
            match number == 0 && batch.len() == 1 {
                true => why.to_string(),
                false => format!("{why}. Some files may be back: run the command again for the others"),
            }
        })?;
    }
    let target = to.as_deref().unwrap_or(path);
    let mut text = format!("Restored {} at {}.", plural(restored.len() as u64, "file"), shown(target));
    if !skipped.is_empty() {
        text += &format!(
            " Left in the trash, as their names are taken: {}.",
            plural(skipped.len() as u64, "file")
        );
    }
    let skipped: Vec<Value> = skipped.into_iter().map(facts).collect();
    let target = if target.is_empty() { "/" } else { target };
    context.tell(json!({ "path": target, "restored": restored.len(), "skipped": skipped }), &text)
}

fn name_of(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or(path)
}

/// The names of a directory, and for those of directories, their ids.
type Names = BTreeMap<String, Option<FileId>>;

/// Decides what gets which name. Of several entries for one name the last removed one wins, and a directory whose name
/// another directory has is merged into that.
struct Plan<'a> {
    link: &'a mut MdsLink,
    by_id: BTreeMap<FileId, &'a TrashEntry>,
    /// What was removed from each directory since the time that was asked for, the last of a name first.
    by_directory: BTreeMap<FileId, Vec<&'a TrashEntry>>,
    /// As they will be.
    names: BTreeMap<FileId, Names>,
    /// Directories come before what they hold.
    restored: Vec<Restored>,
    skipped: Vec<&'a TrashEntry>,
}

impl<'a> Plan<'a> {
    fn new(link: &'a mut MdsLink, entries: &'a [TrashEntry], from_ms: u64) -> Plan<'a> {
        let mut by_directory: BTreeMap<FileId, Vec<&TrashEntry>> = BTreeMap::new();
        for entry in entries.iter().rev().filter(|entry| entry.removed_ms >= from_ms) {
            by_directory.entry(entry.directory).or_default().push(entry);
        }
        let by_id = entries.iter().map(|entry| (entry.file, entry)).collect();
        Plan { link, by_id, by_directory, names: BTreeMap::new(), restored: Vec::new(), skipped: Vec::new() }
    }

    fn names_in(&mut self, directory: FileId) -> Outcome<&mut Names> {
        let is_known = self.names.contains_key(&directory) || self.by_id.contains_key(&directory);
        let names = self.names.entry(directory).or_default();
        let mut next = (!is_known).then(String::new);
        while let Some(after) = next {
            let (entries, more) = self.link.ask(ask::ReadDir { directory, after, limit: 1000 })?;
            next = entries.last().filter(|_| more).map(|last| last.name.clone());
            names.extend(
                entries
                    .into_iter()
                    .map(|e| (e.name, (e.attr.kind == FileKind::Directory).then_some(e.attr.file))),
            );
        }
        Ok(names)
    }

    /// Gives one entry a name. Returns what stands for it from then on, unless the name is taken.
    fn add(&mut self, entry: &'a TrashEntry, directory: FileId, name: &str) -> Outcome<Option<FileId>> {
        let (file, is_directory) = (entry.file, entry.kind == FileKind::Directory);
        let names = self.names_in(directory)?;
        if let Some(there) = names.get(name) {
            return Ok(there.filter(|_| is_directory));
        }
        names.insert(name.into(), is_directory.then_some(file));
        self.restored.push(Restored { file, directory, name: name.into() });
        Ok(Some(file))
    }

    /// The same with all that was removed from it. False if its own name is taken.
    fn add_tree(&mut self, top: &'a TrashEntry, directory: FileId, name: &str) -> Outcome<bool> {
        let mut left = vec![(top, directory, name)];
        while let Some((entry, directory, name)) = left.pop() {
            match self.add(entry, directory, name)? {
                // Not into a later directory of the same path that this plan restores: that one never had these files.
                Some(place) if place == entry.file || !self.by_id.contains_key(&place) => {
                    let below = self.by_directory.get(&entry.file).into_iter().flatten().rev();
                    left.extend(below.map(|below| (*below, place, name_of(&below.path))));
                }
                _ => {
                    self.skipped.push(entry);
                    if entry.file == top.file {
                        return Ok(false);
                    }
                }
            }
        }
        Ok(true)
    }

    /// Restores the removed directories above an entry, empty. Returns the one that it belongs into.
    fn add_way_to(&mut self, entry: &'a TrashEntry) -> Outcome<FileId> {
        let way: Vec<&TrashEntry> =
            std::iter::successors(Some(entry), |below| self.by_id.get(&below.directory).copied()).collect();
        let mut directory = way[way.len() - 1].directory;
        for above in way.into_iter().skip(1).rev() {
            let taken =
                || format!("{} is a file by now: restore to another path with --to", shown(&above.path));
            directory = self.add(above, directory, name_of(&above.path))?.ok_or_else(taken)?;
        }
        Ok(directory)
    }
}
