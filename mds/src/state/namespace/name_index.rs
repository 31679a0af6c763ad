//! Finds the name of a file in a large directory without reading all its entries. An inode does not store its name, and
//! an index of all names would take a fifth more memory. So a directory is indexed when a path through it is first asked for.
//!
//! Invariant: the index is a hint. Its answers are checked against the entries, so no result depends on what it holds.

use base::numbers::ByNumber;
use smol_str::SmolStr;
use std::sync::{Mutex, MutexGuard, PoisonError};
use wire::FileId;

/// Smaller directories are searched, and so are larger ones.
pub(super) const INDEXED_ENTRIES: std::ops::RangeInclusive<u32> = 64..=1 << 17;
/// The index is emptied when it would have more names.
const MAX_NAMES: usize = 1 << 19;

/// By directory, then by file.
type Names = ByNumber<FileId, ByNumber<FileId, SmolStr>>;

/// Queries fill it through a shared reference. Only one thread uses each copy of the state.
#[derive(Default)]
pub(super) struct NameIndex(Mutex<(Names, usize)>);

impl Clone for NameIndex {
    fn clone(&self) -> NameIndex {
        NameIndex::default()
    }
}

impl NameIndex {
    fn lock(&self) -> MutexGuard<'_, (Names, usize)> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn name_of<'a, I: Iterator<Item = (&'a SmolStr, FileId)>>(
        &self,
        directory: FileId,
        file: FileId,
        entries: impl FnOnce() -> I,
    ) -> Option<SmolStr> {
        let (all, count) = &mut *self.lock();
        if *count > MAX_NAMES {
            (*all, *count) = Default::default();
        }
        let names = all.entry(directory).or_insert_with(|| {
            let names: ByNumber<_, _> = entries().map(|(name, file)| (file, name.clone())).collect();
            *count += names.len();
            names
        });
        names.get(&file).cloned()
    }

    /// A file has got this name in a directory, or has lost one.
    pub fn update(&mut self, directory: FileId, file: FileId, name: Option<&str>) {
        let (all, count) = self.0.get_mut().unwrap_or_else(PoisonError::into_inner);
        let Some(names) = all.get_mut(&directory) else { return };
        *count -= names.len();
        match name {
            Some(name) => names.insert(file, name.into()),
            None => names.remove(&file),
        };
        *count += names.len();
        if names.is_empty() || names.len() > *INDEXED_ENTRIES.end() as usize {
            *count -= names.len();
            all.remove(&directory);
        }
    }
}
