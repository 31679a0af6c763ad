//! The table of properties ([`wire::property`]): values by file and name. A file's rows go with its inode.

use crate::state::format::{Block, Order, ROWS, Sections, of_map};
use base::cow::CowMap;
use smol_str::SmolStr;
use wire::FileId;
use wire::property::QUOTA;

/// When an attribute of a live file was saved on a frozen inode. The row's name has a prefix, so that nothing acts on it.
#[derive(Clone, Copy)]
pub(in crate::state) enum Saved {
    AtSnapshot,
    AtDeletion,
}

impl Saved {
    fn prefix(self) -> &'static str {
        match self {
            Saved::AtSnapshot => "frozen:",
            Saved::AtDeletion => "deleted:",
        }
    }

    pub fn row(self, name: &str) -> String {
        [self.prefix(), name].concat()
    }

    pub fn is_row(name: &str) -> bool {
        [Saved::AtSnapshot, Saved::AtDeletion].iter().any(|saved| name.starts_with(saved.prefix()))
    }
}

#[derive(Clone, Default)]
pub struct Properties {
    rows: CowMap<(FileId, SmolStr), SmolStr>,
    /// The directories whose quota was set or removed since the accounts have last looked.
    quota_changes: Vec<FileId>,
}

impl Properties {
    pub fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    pub fn own(&self, file: FileId, name: &str) -> Option<&str> {
        self.rows.get(&(file, SmolStr::new(name))).map(SmolStr::as_str)
    }

    pub(in crate::state) fn has_any(&self, file: FileId) -> bool {
        self.rows_from(file, "").next().is_some_and(|(of, ..)| of == file)
    }

    /// The files that have a value of their own, in order. It reads the whole table.
    pub fn files_with<'a>(&'a self, name: &'a str) -> impl Iterator<Item = (FileId, &'a str)> {
        let rows = self.rows.iter().filter(move |((_, of), _)| of == name);
        rows.map(|((file, _), value)| (*file, value.as_str()))
    }

    /// File, name and value of the rows from this file and name on.
    pub(in crate::state) fn rows_from(
        &self,
        file: FileId,
        name: &str,
    ) -> impl Iterator<Item = (FileId, &str, &str)> + use<'_> {
        self.rows
            .range((file, SmolStr::new(name))..)
            .map(|((file, name), value)| (*file, name.as_str(), value.as_str()))
    }

    pub(in crate::state) fn set(&mut self, file: FileId, name: &str, value: Option<&str>) {
        if name == QUOTA {
            self.quota_changes.push(file);
        }
        let key = (file, SmolStr::new(name));
        match value {
            Some(value) => self.rows.insert(key, value.into()),
            None => self.rows.remove(&key),
        };
    }

    /// The file's inode is gone.
    pub(super) fn remove_all(&mut self, file: FileId) {
        let first = (file, SmolStr::default());
        while let Some((key, _)) = self.rows.get_next(&first).filter(|(key, _)| key.0 == file) {
            let key = key.clone();
            self.rows.remove(&key);
        }
    }

    pub(in crate::state) fn take_quota_changes(&mut self) -> Vec<FileId> {
        std::mem::take(&mut self.quota_changes)
    }

    pub(super) fn write(self, sections: &mut Sections) {
        sections.add(
            Order::Properties,
            of_map(
                self.rows,
                ROWS,
                |(file, name), value| (*file, name.clone(), value.clone()),
                Block::Properties,
            ),
        );
    }
}
