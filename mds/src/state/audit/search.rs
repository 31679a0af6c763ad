//! Searches the audit log by path, and shows a reader only what concerns its own files.
//!
//! A record keeps the path that was true at its time. A search follows renames by the files that this path has led through.

use super::change::{MAX_LINEAGE, file_at};
use super::{AuditLog, PathRow, Record};
use crate::state::State;
use std::collections::BTreeSet;
use wire::mds_api::{AuditAuthor, AuditEntry, AuditPage, AuditQuery, MAX_AUDIT_ENTRIES, lies_below};
use wire::{FileId, ROOT};

/// The rows of the index, and the records, that one page looks at.
const MAX_CHECKS: usize = 4096;
/// For a path that has had more names, a search reads the whole log and not the index.
const MAX_NAMES: usize = 32;
/// A page ends with the record that brings it to this size.
const PAGE_BYTES: u64 = 1 << 20;

/// `root`: the directory that the reader sees as the root. `None` for an administrator.
pub fn search(state: &State, root: Option<FileId>, query: &AuditQuery) -> AuditPage {
    page(state.audit(), root, query, |directory, name| file_at(state, (directory, name)))
}

/// As [`search`]. `lookup` finds the file that has a name in a directory now.
pub(super) fn page(
    log: &AuditLog,
    root: Option<FileId>,
    query: &AuditQuery,
    lookup: impl Fn(FileId, &str) -> Option<FileId>,
) -> AuditPage {
    let path = normalized(&query.path);
    let wanted = Wanted::new(log, root, &path, lookup);
    let range = if query.is_backwards { 0..=query.first } else { query.first..=u64::MAX };
    let numbers: Box<dyn DoubleEndedIterator<Item = u64>> = match wanted.few_records(log) {
        Some(few) => Box::new(few.into_iter().filter(move |number| range.contains(number))),
        None => Box::new(log.records.range(range).map(|(number, _)| *number)),
    };
    let numbers = if query.is_backwards { Box::new(numbers.rev()) } else { numbers };
    let limit = query.limit.clamp(1, MAX_AUDIT_ENTRIES) as usize;
    let mut page = AuditPage { last: log.last(), ..AuditPage::default() };
    let mut bytes = 0;
    // Each record is compared once for each file on the path.
    let max_checks = MAX_CHECKS.min(8 * MAX_CHECKS / wanted.routes.len());
    for (checks, number) in numbers.enumerate() {
        if checks == max_checks || page.entries.len() == limit || bytes >= PAGE_BYTES {
            page.next = Some(number);
            break;
        }
        let record = &log.records[&number];
        if let Some(entry) = wanted.select(record) {
            bytes += record.bytes();
            page.entries.push(entry);
        }
    }
    page
}

/// The root is the empty path.
fn normalized(path: &str) -> String {
    let mut names = Vec::new();
    for name in path.split('/') {
        match name {
            "" | "." => {}
            ".." => _ = names.pop(),
            _ => names.push(name),
        }
    }
    names.iter().fold(String::new(), |path, name| path + "/" + name)
}

/// What a reader searches for.
struct Wanted<'a> {
    root: Option<FileId>,
    /// Each file on the wanted path, from the reader's root down, with the rest of that path.
    routes: Vec<(FileId, &'a str)>,
}

impl<'a> Wanted<'a> {
    /// A name that no file has stands for the last one that has had it, wherever that has gone.
    fn new(
        log: &AuditLog,
        root: Option<FileId>,
        path: &'a str,
        lookup: impl Fn(FileId, &str) -> Option<FileId>,
    ) -> Self {
        let top = root.unwrap_or(ROOT);
        let tops: Vec<&str> = paths_of(log, top).take(MAX_NAMES).collect();
        let mut routes = vec![(top, path)];
        let mut existing = Some(top);
        let mut end = 0;
        for name in path.split('/').skip(1).take(MAX_LINEAGE) {
            end += 1 + name.len();
            existing = existing.and_then(|directory| lookup(directory, name));
            let former =
                || tops.iter().filter_map(|top| last_file_at(log, &[*top, &path[..end]].concat())).max();
            let file = existing.or_else(|| former().map(|(_, file)| file));
            routes.extend(file.map(|file| (file, &path[end..])));
        }
        Wanted { root, routes }
    }

    /// The sorted numbers of the records at, below and above the path, under all its names. `None` if they are so many that
    /// reading the whole log finds them fast enough.
    fn few_records(&self, log: &AuditLog) -> Option<Vec<u64>> {
        let mut paths = BTreeSet::new();
        for (file, rest) in &self.routes {
            for (nth, path) in paths_of(log, *file).enumerate() {
                paths.insert([path, *rest].concat());
                if paths.len().max(nth) > MAX_NAMES {
                    return None;
                }
            }
        }
        if paths.contains("") {
            return None;
        }
        let rows = paths.iter().flat_map(|path| rows_about(log, path));
        let mut numbers: Vec<u64> = rows.take(MAX_CHECKS).map(|(.., number)| *number).collect();
        if numbers.len() == MAX_CHECKS {
            return None;
        }
        numbers.sort_unstable();
        numbers.dedup();
        Some(numbers)
    }

    /// The entry as the reader may see it, if it is wanted.
    fn select(&self, record: &Record) -> Option<AuditEntry> {
        let seen = [0, 1].map(|nth| record.path_below(nth, self.root.unwrap_or(ROOT)));
        let is_about = |nth: usize, &(file, rest): &(FileId, &str)| {
            let below = record.path_below(nth, file);
            below.is_some_and(|below| {
                lies_below(below, rest) || record.is_recursive && lies_below(rest, below)
            })
        };
        let is_wanted =
            |nth: usize| seen[nth].is_some() && self.routes.iter().any(|route| is_about(nth, route));
        let wants_all = self.root.is_none() && self.routes[0].1.is_empty();
        if !wants_all && !is_wanted(0) && !is_wanted(1) {
            return None;
        }
        let [path, target] =
            seen.map(|path| path.map(|path| if path.is_empty() { "/" } else { path }.to_string()));
        let author = match &record.entry.author {
            author if self.root.is_none() => author.clone(),
            _ if self.root != record.authors_root => AuditAuthor::default(),
            // The node and its address are those of the administrator's API server.
            &AuditAuthor { token: Some(token), .. } => {
                AuditAuthor { token: Some(token), ..Default::default() }
            }
            author => author.clone(),
        };
        Some(AuditEntry { author, path, target, ..record.entry.clone() })
    }
}

/// The paths that a file has in the records. One may come twice.
fn paths_of(log: &AuditLog, file: FileId) -> impl Iterator<Item = &str> {
    let first_from = move |hash: u64| log.by_file.get_next(&(file, hash, 0)).filter(|(of, ..)| *of == file);
    let rows = std::iter::successors(first_from(0), move |(_, hash, _)| first_from(hash.checked_add(1)?));
    let files =
        rows.flat_map(move |(.., number)| log.records[number].files(0).chain(log.records[number].files(1)));
    files.filter(move |(of, _)| *of == file).map(|(_, path)| path).chain((file == ROOT).then_some(""))
}

/// The number of the newest record at a path, and the file that had the path then.
fn last_file_at(log: &AuditLog, path: &str) -> Option<(u64, FileId)> {
    let newest = |is_recursive| {
        log.by_path.get_prev(&(path.into(), is_recursive, u64::MAX)).filter(|(of, ..)| of == path)
    };
    let number = [false, true].into_iter().filter_map(newest).map(|(.., number)| *number).max()?;
    log.records[&number].files(0).find(|(_, of)| *of == path).map(|(file, _)| (number, file))
}

/// The rows at and below a path, and those above it that affect it.
fn rows_about<'a>(log: &'a AuditLog, path: &'a str) -> impl Iterator<Item = &'a PathRow> {
    let first = |path: &str, is_recursive| -> PathRow { (path.into(), is_recursive, 0) };
    let last = |path: &str| -> PathRow { (path.into(), true, u64::MAX) };
    let above = path.match_indices('/').take(MAX_LINEAGE).map(move |(at, _)| &path[..at]);
    let above = above.flat_map(move |above| log.by_path.range(first(above, true)..=last(above)));
    let at = log.by_path.range(first(path, false)..=last(path));
    // '0' follows '/'.
    let below = log.by_path.range(first(&format!("{path}/"), false)..first(&format!("{path}0"), false));
    above.chain(at).chain(below)
}
