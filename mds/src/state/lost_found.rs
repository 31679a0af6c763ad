//! `/lost+found`: files for the chunks that have none, after a recovery or a salvage. Only root may read them.

use super::State;
use super::data::{Body, Inode};
use super::runs::Runs;
use rkyv::{Archive, Deserialize, Serialize};
use wire::mds_api::ReplicaPolicy;
use wire::{ChunkId, FileId, ROOT};

const NAME: &str = "lost+found";

/// A new file. It is stored in log entries.
#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct LostFile {
    /// It gets a number at its end if it is taken.
    pub name: String,
    pub size_bytes: u64,
    pub chunk_bytes: u32,
    /// As its chunks have them, so that no replica is deleted or moved for the root's attributes.
    pub replicas: u8,
    pub tier: u8,
    /// By ascending index.
    pub chunks: Vec<(u32, ChunkId)>,
}

impl State {
    /// `name`, `name.1`, `name.2` and so on, each with its entry in a directory.
    fn numbered<'a>(
        &'a self,
        directory: FileId,
        name: &'a str,
    ) -> impl Iterator<Item = (String, Option<FileId>)> {
        let names = (0u64..).map(move |n| if n == 0 { name.into() } else { format!("{name}.{n}") });
        names.map(move |name: String| {
            let entry = self.entry(directory, &name).ok().flatten();
            (name, entry)
        })
    }

    /// Its name, and the directory if it exists. An entry of that name to which others than root have access is not it.
    fn lost_found(&self) -> (String, Option<FileId>) {
        let is_private = |file| {
            self.is_directory(file) && self.inode(file).is_ok_and(|i| i.uid == 0 && i.mode & 0o077 == 0)
        };
        self.numbered(ROOT, NAME)
            .find(|(_, entry)| entry.is_none_or(is_private))
            .expect("names do not run out")
    }

    /// Neither a client with a delegation nor the walk of a snapshot or rollback expects names that others add.
    pub fn may_add_lost_files(&self) -> bool {
        !self.is_walking_tree() && self.delegate_of(self.lost_found().1.unwrap_or(ROOT)).is_none()
    }

    /// The chunks of the files there that were made since the last recovery.
    pub fn lost_chunk_count(&self) -> u64 {
        let files = self.lost_found().1.into_iter().flat_map(|directory| self.entries(directory, ""));
        let new = files.filter(|(_, file)| file.0 >= self.first_id_since_recovery());
        new.map(|(_, file)| self.chunk_count_of(file)).sum()
    }

    /// The caller adds the records of the chunks.
    pub(super) fn add_lost_file(&mut self, lost: &LostFile, now_ms: u64) -> FileId {
        assert!(self.may_add_lost_files(), "a name is added behind somebody's back");
        let (now, root) = ((now_ms as i64).saturating_mul(1_000_000), self.root_policy());
        let (name, directory) = self.lost_found();
        let directory = directory.unwrap_or_else(|| {
            let body = Body::Directory { entries: 0, subdirectories: 0 };
            let inode = Inode { mode: 0o700, ..Inode::new(body, root, wire::DEFAULT_CHUNK_BYTES, ROOT) };
            self.add_inode(&name, inode, now)
        });
        let mut chunks = Runs::default();
        lost.chunks.iter().for_each(|(index, chunk)| chunks.insert(*index, *chunk));
        let policy = ReplicaPolicy { normal: root.normal.max(lost.replicas), tier: lost.tier, ..root };
        let body = Body::File { size_bytes: lost.size_bytes, chunks };
        let free = self.numbered(directory, &lost.name).find(|(_, entry)| entry.is_none());
        let inode = Inode { mode: 0o600, ..Inode::new(body, policy, lost.chunk_bytes, directory) };
        self.add_inode(&free.expect("names do not run out").0, inode, now)
    }

    fn add_inode(&mut self, name: &str, inode: Inode, now: i64) -> FileId {
        let (file, parent) = (FileId(self.data.counters.next_file), inode.parent);
        let is_directory = matches!(inode.body, Body::Directory { .. });
        self.data.counters.next_file += 1;
        self.data.inodes.insert(file, Inode { atime_ns: now, mtime_ns: now, ctime_ns: now, ..inode });
        self.enter(parent, name, Some(file), is_directory, now);
        file
    }
}
