//! Picks the rows of some files out of a list that the master pages by file, at a cost in proportion to those files.
//!
//! A page of the list serves many of them if their ids lie close together. If pages don't pay, each file is asked for.

use crate::Result;
use std::collections::HashMap;
use wire::{FileId, Status};

/// A page costs as much as the questions about so many single files.
const FILES_PER_PAGE: usize = 16;
/// Pages that don't pay may cost this part of what the questions about all single files would.
const WASTED_PART: usize = 8;

/// Rows with their files, and the last file that the page covers unless the list ends.
pub type Page<T> = (Vec<(FileId, T)>, Option<FileId>);

/// `files` are sorted, and lie at or below `top`. `ask(top, after)` gives a page.
pub fn rows_of<T>(
    top: FileId,
    files: &[FileId],
    mut ask: impl FnMut(FileId, FileId) -> Result<Page<T>>,
) -> Result<HashMap<FileId, Vec<T>>> {
    let mut found: HashMap<FileId, Vec<T>> = HashMap::new();
    let mut rest = files;
    let mut pages = 0;
    while let Some(first) = rest.first() {
        let pages_pay = pages * FILES_PER_PAGE <= files.len() - rest.len() + files.len() / WASTED_PART;
        let after = FileId(first.0.saturating_sub(1));
        let (rows, count) = match ask(if pages_pay { top } else { *first }, after) {
            Ok((rows, last)) if pages_pay => {
                pages += 1;
                (rows, rest.partition_point(|file| last.is_none_or(|last| *file <= last)).max(1))
            }
            Ok((rows, _)) => (rows, 1),
            // It was deleted meanwhile.
            Err(error) if !pages_pay && error.status() == Some(Status::NotFound) => (Vec::new(), 1),
            Err(error) => return Err(error),
        };
        let (served, later) = rest.split_at(count);
        for (file, row) in rows.into_iter().filter(|(file, _)| served.binary_search(file).is_ok()) {
            found.entry(file).or_default().push(row);
        }
        rest = later;
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;
    use wire::ROOT;

    /// The requests and rows that it takes to find these files among so many, of which each has a row.
    fn cost(all: u64, wanted: impl Iterator<Item = u64>) -> (usize, usize) {
        let id = |nth: u64| FileId(ROOT.0 + 1 + nth);
        let files: Vec<FileId> = wanted.map(id).collect();
        let mut cost = (0, 0);
        let ask = |top: FileId, after: FileId| {
            let behind = (after.0 + 1..id(all).0).map(FileId).take(if top == ROOT { 256 } else { 1 });
            let rows: Vec<_> = behind.map(|file| (file, file)).collect();
            let last = rows.get(255).map(|row| row.0);
            cost = (cost.0 + 1, cost.1 + rows.len());
            Ok((rows, last))
        };
        let found = rows_of(ROOT, &files, ask).unwrap();
        assert!(found.len() == files.len() && files.iter().all(|file| found[file] == [*file]));
        cost
    }

    #[test]
    fn the_cost_follows_the_files_and_not_the_list() {
        for all in [20_000, 200_000] {
            assert_eq!(cost(all, 5000..5100), (1, 256));
            let (requests, rows) = cost(all, (0..100).map(|nth| nth * all / 100));
            assert!(requests <= 100 && rows < 2000, "{requests} requests, {rows} rows");
        }
        assert_eq!(cost(20_000, 0..20_000), (79, 20_000));
        assert_eq!(cost(20_000, 0..0), (0, 0));
    }
}
