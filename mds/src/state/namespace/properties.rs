//! The table of properties ([`wire::property`]): values by file and name. A file's rows go with its inode.

use crate::state::format::{Block, Order, ROWS, Sections, of_map};
use crate::state::queries::STAGING;
use base::cow::{CowMap, CowSet};
use smol_str::SmolStr;
use wire::FileId;
use wire::property::{COMPRESSION, ENCODING, QUOTA};

/// The inherited properties that a [`crate::state::queries::BasePolicy`] depends on.
const OF_BASE_POLICIES: [&str; 3] = [ENCODING, COMPRESSION, STAGING];
/// Bounds the list of [`Properties::take_policy_changes`] while a long log is replayed.
const MAX_POLICY_CHANGES: usize = 1024;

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
    /// Derived: the keys of `rows`, by name.
    by_name: CowSet<(SmolStr, FileId)>,
    /// The files whose schedule was set or removed since the last [`Properties::take_schedule_changes`].
    schedule_changes: Vec<FileId>,
    /// The directories whose quota was set or removed since the accounts have last looked.
    quota_changes: Vec<FileId>,
    /// The files that have another value of [`OF_BASE_POLICIES`], or inherit from another directory, since the last tick.
    policy_changes: Vec<FileId>,
    /// The same since the last log entry.
    latest_policy_changes: Vec<FileId>,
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

    /// The files that have a value of their own, in order.
    pub fn files_with<'a>(&'a self, name: &'a str) -> impl Iterator<Item = (FileId, &'a str)> {
        self.files_from(name, FileId(0)).map(move |file| (file, self.own(file, name).expect("it is indexed")))
    }

    /// The same without the values, from this file on.
    pub fn files_from<'a>(&'a self, name: &'a str, first: FileId) -> impl Iterator<Item = FileId> {
        let rest = self.by_name.range((SmolStr::new(name), first)..);
        rest.take_while(move |(of, _)| of == name).map(|(_, file)| *file)
    }

    /// Name and file of the rows from these on, in the order of their names.
    pub(in crate::state) fn keys_from(
        &self,
        name: &str,
        first: FileId,
    ) -> impl Iterator<Item = (&str, FileId)> + use<'_> {
        self.by_name.range((SmolStr::new(name), first)..).map(|(name, file)| (name.as_str(), *file))
    }

    /// The names that begin like this and that some file has, in order.
    pub(in crate::state) fn names_with<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = &'a str> {
        let first_from = |key: (SmolStr, FileId)| self.by_name.get_next(&key).map(|(name, _)| name);
        let first = first_from((SmolStr::new(prefix), FileId(0)));
        std::iter::successors(first, move |name| first_from(((*name).clone(), FileId(u64::MAX))))
            .map(SmolStr::as_str)
            .take_while(move |name| name.starts_with(prefix))
    }

    /// The names and values that a file has itself.
    pub fn of(&self, file: FileId) -> impl Iterator<Item = (&str, &str)> {
        self.rows_from(file, "").take_while(move |(of, ..)| *of == file).map(|(_, name, value)| (name, value))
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
        if name == wire::schedule::SNAPSHOT_SCHEDULE {
            self.schedule_changes.push(file);
        }
        if OF_BASE_POLICIES.contains(&name) && self.own(file, name) != value {
            self.note_policy_change(file);
        }
        let key = (file, SmolStr::new(name));
        match value {
            Some(_) => self.by_name.insert((key.1.clone(), file)),
            None => self.by_name.remove(&(key.1.clone(), file)),
        };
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
            self.schedule_changes.extend((key.1 == wire::schedule::SNAPSHOT_SCHEDULE).then_some(file));
            if OF_BASE_POLICIES.contains(&key.1.as_str()) {
                self.note_policy_change(file);
            }
            self.by_name.remove(&(key.1, file));
        }
    }

    pub(in crate::state) fn take_schedule_changes(&mut self) -> Vec<FileId> {
        std::mem::take(&mut self.schedule_changes)
    }

    pub(in crate::state) fn take_latest_policy_changes(&mut self) -> Vec<FileId> {
        std::mem::take(&mut self.latest_policy_changes)
    }

    pub(in crate::state) fn take_quota_changes(&mut self) -> Vec<FileId> {
        std::mem::take(&mut self.quota_changes)
    }

    pub(super) fn note_policy_change(&mut self, file: FileId) {
        if self.latest_policy_changes.len() < MAX_POLICY_CHANGES {
            self.latest_policy_changes.push(file);
        }
        if self.policy_changes.len() < MAX_POLICY_CHANGES {
            self.policy_changes.push(file);
        }
    }

    /// The files at and below which base policies may have changed. `None` if there were too many to list.
    pub(in crate::state) fn take_policy_changes(&mut self) -> Option<Vec<FileId>> {
        Some(std::mem::take(&mut self.policy_changes)).filter(|files| files.len() < MAX_POLICY_CHANGES)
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
