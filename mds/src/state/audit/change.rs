//! A change between its description and its record: what it says, and how to tell that it has taken effect.

use super::{Author, Record};
use crate::state::answer::Reply;
use crate::state::{State, queries};
use wire::FileId;
use wire::mds_api::{AuditEntry, MdsReply};

/// Names and values are cut to this length.
const MAX_TEXT_BYTES: usize = 1024;
/// A record has so many of the directories above its file, from the root down.
pub(super) const MAX_LINEAGE: usize = 64;

pub(super) const DELETE: &str = "delete";
pub(super) const RENAME: &str = "rename";
pub(super) const ROLLBACK: &str = "rollback";
pub(super) const PURGE: &str = "purge";
pub(super) const CLONE: &str = "clone";
pub(super) const ATTACH: &str = "attach";
pub(super) const DETACH: &str = "detach";
pub(super) const CREATE_SNAPSHOT: &str = "create-snapshot";
pub(super) const DELETE_SNAPSHOT: &str = "delete-snapshot";

/// A directory and a name in it.
pub(super) type Name<'a> = (FileId, &'a str);

pub(super) fn file_at(state: &State, (directory, name): Name) -> Option<FileId> {
    state.namespace().entry(directory, name).ok().flatten()
}

#[derive(Default)]
pub(super) struct Place {
    pub path: String,
    /// As in [`Record::lineages`].
    pub lineage: Vec<FileId>,
    /// It lies in a staging directory.
    pub is_staged: bool,
}

impl Place {
    pub fn of(state: &State, file: FileId) -> Place {
        let namespace = state.namespace();
        let mut lineage: Vec<FileId> = namespace.counted_upwards(file).collect();
        lineage.reverse();
        lineage.truncate(MAX_LINEAGE);
        let mut path =
            queries::path_in_trash(state, file).unwrap_or_else(|| namespace.unmasked_path_of(file));
        path.truncate(path.floor_char_boundary(8 * MAX_TEXT_BYTES));
        Place { path, lineage, is_staged: queries::is_staged(namespace, file) }
    }

    pub fn of_name(state: &State, name: Name) -> Place {
        Place::of_entry(state, name, file_at(state, name))
    }

    /// For a file that is about to get this name, or has had it.
    pub fn of_entry(state: &State, (directory, name): Name, file: Option<FileId>) -> Place {
        let mut place = Place::of(state, directory);
        let shown = name[..name.floor_char_boundary(MAX_TEXT_BYTES)].replace('\0', "\\x");
        place.path = format!("{}/{shown}", place.path.trim_end_matches('/'));
        file.into_iter().for_each(|file| place.end_at(file));
        place
    }

    /// Names the file that the path leads to.
    fn end_at(&mut self, file: FileId) {
        if self.lineage.len() < MAX_LINEAGE && self.lineage.last() != Some(&file) {
            self.lineage.push(file);
        }
    }
}

/// How to tell whether a change has taken effect.
#[derive(Default)]
pub(super) enum Proof {
    /// The command has not failed.
    #[default]
    Reply,
    /// Its reply also names the new file at the change's target, or else at its path.
    Created,
    /// Nor does its reply list this name as refused.
    Entered(String),
    /// A command that fails may have restored some of its files, and one that succeeds may have purged none.
    LeftTrash(FileId),
}

#[derive(Default)]
pub(in crate::state) struct Change {
    action: &'static str,
    path: Option<Place>,
    target: Option<Place>,
    name: Option<String>,
    old: Option<String>,
    new: Option<String>,
    is_recursive: bool,
    /// A file gets shorter.
    is_truncation: bool,
    proof: Proof,
    /// The file that loses its name, and may enter the trash.
    deleted: Option<FileId>,
}

impl Change {
    pub(super) fn of_cluster(action: &'static str) -> Change {
        Change { action, ..Change::default() }
    }

    pub(super) fn at(action: &'static str, place: Place) -> Change {
        Change { action, path: Some(place), ..Change::default() }
    }

    pub(super) fn on(state: &State, action: &'static str, file: FileId) -> Change {
        Change::at(action, Place::of(state, file))
    }

    pub(super) fn deletion(file: FileId, place: Place) -> Change {
        Change { deleted: Some(file), ..Change::at(DELETE, place) }
    }

    pub(super) fn to(self, target: Place) -> Change {
        Change { target: Some(target), ..self }
    }

    pub(super) fn named(self, name: impl ToString) -> Change {
        Change { name: Some(name.to_string()), ..self }
    }

    pub(super) fn was(self, old: impl ToString) -> Change {
        self.may_have_been(Some(old))
    }

    pub(super) fn may_have_been(self, old: Option<impl ToString>) -> Change {
        Change { old: old.map(|old| old.to_string()), ..self }
    }

    pub(super) fn becomes(self, new: impl ToString) -> Change {
        Change { new: Some(new.to_string()), ..self }
    }

    pub(super) fn recursive(self, is_recursive: bool) -> Change {
        Change { is_recursive, ..self }
    }

    pub(super) fn resize(place: Place, old: u64, new: u64) -> Change {
        Change { is_truncation: new < old, ..Change::at("resize", place).was(old).becomes(new) }
    }

    pub(super) fn proven_by(self, proof: Proof) -> Change {
        Change { proof, ..self }
    }

    /// Whether it only prepares a copy that nobody uses yet. Each round of a mirror does that for each changed disk.
    pub(super) fn is_staged(&self) -> bool {
        let [path, target] =
            [&self.path, &self.target].map(|place| place.as_ref().is_some_and(|place| place.is_staged));
        if self.action == CLONE { target } else { path }
    }

    /// The change as it has taken effect in the state after its command, if it has.
    pub(in crate::state) fn confirmed(mut self, reply: &Reply, state: &State) -> Option<Change> {
        let trash = state.namespace().trash();
        let is_done = match (&self.proof, reply) {
            (Proof::LeftTrash(file), _) => !trash.contains(*file),
            (_, Reply::Wire(MdsReply::Failed { .. })) => false,
            (Proof::Entered(name), Reply::Wire(MdsReply::Entered { refused, .. })) => {
                refused.iter().all(|refused| refused.name != *name)
            }
            (Proof::Created, Reply::Wire(MdsReply::Created { attr, .. } | MdsReply::Attr(attr))) => {
                self.target.as_mut().or(self.path.as_mut())?.end_at(attr.file);
                true
            }
            _ => true,
        };
        let is_kept = self.deleted.is_some_and(|file| trash.contains(file));
        is_done.then(|| if is_kept { self.becomes("trash") } else { self })
    }

    pub(super) fn into_record(self, number: u64, time_ms: u64, author: &Author) -> Record {
        let [name, old, new] = [self.name, self.old, self.new]
            .map(|text| text.map(|text| text[..text.floor_char_boundary(MAX_TEXT_BYTES)].to_string()));
        let [(path, lineage), (target, targets_lineage)] = [self.path, self.target]
            .map(|place| place.map_or((None, Vec::new()), |place| (Some(place.path), place.lineage)));
        let mut shown = author.shown.clone();
        // A mount declares its user only before these changes, so with others it would name the wrong one.
        if author.is_mount && !self.is_truncation && ![DELETE, RENAME].contains(&self.action) {
            shown.user.clear();
        }
        let action = self.action.into();
        Record {
            entry: AuditEntry { number, time_ms, author: shown, action, path, target, name, old, new },
            authors_root: author.root,
            lineages: [lineage, targets_lineage],
            is_recursive: self.is_recursive,
        }
    }
}
