//! Searches the audit log by path, and shows a reader only what concerns its own files.

use super::{AuditLog, Record};
use smol_str::SmolStr;
use wire::FileId;
use wire::mds_api::{AuditAuthor, AuditEntry, AuditPage, AuditQuery, MAX_AUDIT_ENTRIES, lies_below};

/// The rows of the index, and the records, that one page looks at.
const MAX_LOOKS: usize = 4096;
/// A page ends with the record that brings it to this size.
const PAGE_BYTES: u64 = 1 << 20;

/// Who searches.
pub struct Reader {
    /// The directory that it sees as the root. `None` for an administrator.
    pub root: Option<FileId>,
    /// The present path of that directory.
    pub root_path: String,
}

impl Reader {
    fn top(&self) -> &str {
        self.root_path.trim_end_matches('/')
    }

    /// A path of the reader as records have it.
    fn absolute(&self, path: &str) -> String {
        let mut names = Vec::new();
        for name in path.split('/') {
            match name {
                "" | "." => {}
                ".." => _ = names.pop(),
                _ => names.push(name),
            }
        }
        names.iter().fold(self.top().to_string(), |path, name| path + "/" + name)
    }

    /// The entry as the reader may see it, if it is about this absolute path.
    fn select(&self, record: &Record, wanted: &str) -> Option<AuditEntry> {
        let paths = record.paths();
        let seen = [0, 1].map(|nth| {
            let is_its_root = self.root.is_none_or(|root| record.lineages[nth].contains(&root));
            paths[nth].filter(|path| is_its_root && lies_below(path, self.top()))
        });
        let is_about =
            |path: &str| lies_below(path, wanted) || record.is_recursive && lies_below(wanted, path);
        let wants_all = self.root.is_none() && wanted.is_empty();
        if !wants_all && !seen.into_iter().flatten().any(is_about) {
            return None;
        }
        let [path, target] = seen.map(|path| match &path?[self.top().len()..] {
            "" => Some("/".to_string()),
            below => Some(below.to_string()),
        });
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

impl AuditLog {
    pub fn search(&self, reader: &Reader, query: &AuditQuery) -> AuditPage {
        let wanted = reader.absolute(&query.path);
        let range = if query.is_backwards { 0..=query.first } else { query.first..=u64::MAX };
        let numbers: Box<dyn DoubleEndedIterator<Item = u64>> = match self.few_about(&wanted) {
            Some(few) => Box::new(few.into_iter().filter(move |number| range.contains(number))),
            None => Box::new(self.records.range(range).map(|(number, _)| *number)),
        };
        let numbers = if query.is_backwards { Box::new(numbers.rev()) } else { numbers };
        let limit = query.limit.clamp(1, MAX_AUDIT_ENTRIES) as usize;
        let mut page = AuditPage { last: self.last(), ..AuditPage::default() };
        let mut bytes = 0;
        for (looks, number) in numbers.enumerate() {
            if looks == MAX_LOOKS || page.entries.len() == limit || bytes >= PAGE_BYTES {
                page.next = Some(number);
                break;
            }
            let record = &self.records[&number];
            if let Some(entry) = reader.select(record, &wanted) {
                bytes += record.bytes();
                page.entries.push(entry);
            }
        }
        page
    }

    /// The sorted numbers of the records at, below and above a path. `None` if they are so many that reading the whole log
    /// finds them fast enough.
    fn few_about(&self, path: &str) -> Option<Vec<u64>> {
        if path.is_empty() {
            return None;
        }
        let row = |path: &str, number| (SmolStr::new(path), number);
        let above = path.match_indices('/').map(|(at, _)| &path[..at]);
        let at = above.chain([path]).flat_map(|path| self.by_path.range(row(path, 0)..=row(path, u64::MAX)));
        // '0' follows '/'.
        let below = self.by_path.range(row(&format!("{path}/"), 0)..row(&format!("{path}0"), 0));
        let mut numbers: Vec<u64> = at.chain(below).take(MAX_LOOKS).map(|(_, number)| *number).collect();
        if numbers.len() == MAX_LOOKS {
            return None;
        }
        numbers.sort_unstable();
        numbers.dedup();
        Some(numbers)
    }
}
