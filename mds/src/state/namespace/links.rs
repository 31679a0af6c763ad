//! Hard links (docs/internals/posix.md).
//!
//! Invariant: between log entries, exactly the files with several names have rows: one with the number of names in each
//! directory, and one under [`ALL`] with their sum.

use crate::state::format::{Block, Order, ROWS, Sections, of_map};
use crate::state::verify::Report;
use base::cow::CowMap;
use std::collections::BTreeMap;
use wire::FileId;

/// In place of a directory: all names of the file.
const ALL: FileId = FileId(0);

/// By file and directory.
#[derive(Clone, Default)]
pub(in crate::state) struct Links(CowMap<(FileId, FileId), u32>);

impl Links {
    /// The number of names of a file that has rows.
    pub fn names_of(&self, file: FileId) -> Option<u32> {
        self.0.get(&(file, ALL)).copied()
    }

    pub fn directories_of(&self, file: FileId) -> impl Iterator<Item = FileId> {
        self.0.range((file, FileId(1))..=(file, FileId(u64::MAX))).map(|((_, directory), _)| *directory)
    }

    /// A file with a name in this directory is about to get another one.
    pub fn start_counting(&mut self, file: FileId, directory: FileId) {
        if self.names_of(file).is_none() {
            self.0.insert((file, ALL), 1);
            self.0.insert((file, directory), 1);
        }
    }

    /// A directory has gained or lost a name of the file.
    pub fn count(&mut self, file: FileId, directory: FileId, change: i32) {
        if self.names_of(file).is_none() {
            return;
        }
        for key in [(file, ALL), (file, directory)] {
            match self.0.get(&key).unwrap_or(&0).checked_add_signed(change) {
                None => panic!("file {file} loses a name in {directory} that was not counted"),
                Some(0) if key.1 != ALL => self.0.remove(&key),
                Some(names) => self.0.insert(key, names),
            };
        }
    }

    /// A name of the file was removed for good. Returns a directory that still has one.
    pub fn remaining_directory(&mut self, file: FileId) -> Option<FileId> {
        let names = self.names_of(file)?;
        let directory = self.directories_of(file).next();
        if names <= 1 {
            self.0.remove(&(file, ALL));
            self.0.remove(&(file, directory?));
        }
        directory
    }

    pub fn load(&mut self, rows: Vec<(FileId, FileId, u32)>) {
        self.0.extend(rows.into_iter().map(|(file, directory, names)| ((file, directory), names)));
    }

    pub fn write(self, sections: &mut Sections) {
        sections.add(
            Order::Links,
            of_map(self.0, ROWS, |(file, directory), names| (*file, *directory, *names), Block::Links),
        );
    }

    /// `names`: the file and the directory of every name.
    pub fn verify(&self, names: impl Iterator<Item = (FileId, FileId)>, report: &mut Report) {
        let mut counted = BTreeMap::<(FileId, FileId), u32>::new();
        for (file, directory) in names.filter(|(file, _)| self.names_of(*file).is_some_and(|names| names > 1))
        {
            *counted.entry((file, ALL)).or_default() += 1;
            *counted.entry((file, directory)).or_default() += 1;
        }
        report.compare("the counts of hard links follow from the names", &self.0, &counted);
    }
}
