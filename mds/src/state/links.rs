//! Hard links (docs/internals/posix.md).
//!
//! Invariants:
//! - `Inode::parent` is a directory that has a name of the file, or 0 if the file has none;
//! - between commands, exactly the files with several names have rows in `Data::links`: one with the number of names in
//!   each directory, and one under [`ALL`] with their sum;
//! - a directory has one name.

use super::State;
use super::answer::{Effect, Refusal, refuse, refuse_name};
use wire::mds_api::{FileKind, MdsReply};
use wire::{ClientId, FileId, Status};

/// In place of a directory: all names of the file.
const ALL: FileId = FileId(0);
/// As in ext4.
const MAX_LINKS: u32 = 65_000;

impl State {
    /// The number of names of a file that has rows in the table.
    fn counted_names(&self, file: FileId) -> Option<u32> {
        self.data.links.get(&(file, ALL)).copied()
    }

    /// Whether a file has several names.
    pub fn is_linked(&self, file: FileId) -> bool {
        self.counted_names(file).is_some()
    }

    /// The number of names of a file.
    pub fn link_count(&self, file: FileId) -> u32 {
        let is_named = || self.data.inodes.get(file).is_some_and(|inode| inode.is_named(file));
        self.counted_names(file).unwrap_or_else(|| u32::from(is_named()))
    }

    /// The directories that have a name of the file.
    pub fn directories_of(&self, file: FileId) -> impl Iterator<Item = FileId> + '_ {
        let rows = self.data.links.range((file, FileId(1))..).take_while(move |((of, _), _)| *of == file);
        let parent = self.data.inodes.get(file).map(|inode| inode.parent);
        let only = parent.filter(|parent| *parent != FileId(0) && !self.is_linked(file));
        rows.map(|((_, directory), _)| *directory).chain(only)
    }

    /// A directory has gained or lost a name of the file.
    pub(super) fn count_name(&mut self, file: FileId, directory: FileId, is_added: bool) {
        if !self.is_linked(file) {
            return;
        }
        for key in [(file, ALL), (file, directory)] {
            let before = self.data.links.get(&key).copied().unwrap_or(0);
            assert!(is_added || before > 0, "file {file} loses a name in {directory} that was not counted");
            match if is_added { before + 1 } else { before - 1 } {
                0 if key.1 != ALL => self.data.links.remove(&key),
                names => self.data.links.insert(key, names),
            };
        }
    }

    /// A name of the file was removed for good. Returns a directory that still has one.
    pub(super) fn remaining_directory(&mut self, file: FileId) -> Option<FileId> {
        let names = self.counted_names(file)?;
        let directory = self.directories_of(file).next();
        if names <= 1 {
            self.data.links.remove(&(file, ALL));
            directory.inspect(|directory| _ = self.data.links.remove(&(file, *directory)));
        }
        directory
    }

    /// Gives a file that is no directory a name that is free. Returns the directory's ctime before.
    pub(super) fn link_into(&mut self, file: FileId, parent: FileId, name: &str, now: i64) -> i64 {
        let inode = self.data.inodes.get_mut(file).expect("the caller has looked at the file");
        assert!(inode.kind() != FileKind::Directory, "directory {file} gets a second name");
        let first = inode.parent;
        if first == FileId(0) {
            inode.parent = parent;
        } else if !self.is_linked(file) {
            self.data.links.insert((file, ALL), 1);
            self.data.links.insert((file, first), 1);
        }
        self.enter(parent, name, Some(file), false, now)
    }

    pub(super) fn link(
        &mut self,
        client: ClientId,
        file: FileId,
        (parent, name): (FileId, &str),
        now: i64,
        effects: &mut Vec<Effect>,
    ) -> Result<MdsReply, Refusal> {
        self.check_new_name(name)?;
        self.check_directory(parent)?;
        if self.entry(parent, name)?.is_some() {
            return refuse_name(Status::Exists, name);
        }
        if self.inode(file)?.kind() == FileKind::Directory {
            return refuse(Status::NotPermitted, "a directory can't have a second name");
        }
        match self.link_count(file) {
            0 if !self.writes(client, file) || self.is_in_trash(file) => {
                return refuse(Status::NotFound, "the file was removed");
            }
            MAX_LINKS.. => {
                return refuse(Status::TooManyLinks, format!("a file has at most {MAX_LINKS} names"));
            }
            _ => {}
        }
        let ctime_was_ns = self.link_into(file, parent, name, now);
        self.inode_mut(file)?.changed(now);
        // An unnamed file was within reach of all who had it open.
        self.confine_leases_of(file, effects);
        let directory = Some(self.changed_directory(parent, ctime_was_ns)?);
        Ok(MdsReply::Created { attr: self.attr(file)?, lease: None, first: None, directory })
    }
}
