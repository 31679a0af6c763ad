//! `/lost+found`: files for the chunks that have none, after a recovery or a salvage. Only root may read them.

use super::nanoseconds;
use crate::state::chunks::LostFile;
use crate::state::namespace::{Body, Inode, Namespace, Runs};
use crate::state::queries::{lost_found, may_add_lost_files, numbered};
use crate::state::snapshots::Snapshots;
use wire::attribute::Policy;
use wire::{FileId, ROOT};

/// The caller adds the records of the chunks.
pub(super) fn add_lost_file(
    namespace: &mut Namespace,
    snapshots: &Snapshots,
    lost: &LostFile,
    now_ms: u64,
) -> FileId {
    assert!(may_add_lost_files(namespace, snapshots,), "a name is added behind somebody's back");
    let now = nanoseconds(now_ms);
    let root = namespace.get(ROOT).expect("a namespace has a root").policy;
    let (name, directory) = lost_found(namespace);
    let directory = directory.unwrap_or_else(|| {
        let body = Body::Directory { entries: 0, subdirectories: 0 };
        let inode = Inode { mode: 0o700, ..Inode::new(body, root, wire::DEFAULT_CHUNK_BYTES, ROOT) };
        add_inode(namespace, &name, inode, now)
    });
    let mut chunks = Runs::default();
    lost.chunks.iter().for_each(|(index, chunk)| chunks.insert(*index, *chunk));
    let usual = namespace.root_policy();
    let like = if lost.replicas > usual.normal { Policy { normal: lost.replicas, ..usual } } else { root };
    let policy = Policy { tier: lost.tier.min(3), ..like };
    let body = Body::File { size_bytes: lost.size_bytes, chunks };
    let free = numbered(namespace, directory, &lost.name).find(|(_, entry)| entry.is_none());
    let inode = Inode { mode: 0o600, ..Inode::new(body, policy, lost.chunk_bytes, directory) };
    add_inode(namespace, &free.expect("names do not run out").0, inode, now)
}

fn add_inode(namespace: &mut Namespace, name: &str, inode: Inode, now: i64) -> FileId {
    let parent = inode.parent;
    let file = namespace.create(Inode { atime_ns: now, mtime_ns: now, ctime_ns: now, ..inode });
    namespace.insert_name(parent, name, file, now);
    file
}
