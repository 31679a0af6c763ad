//! The snapshots of a whole tree, a page at a time. A page is a stretch of a walk through the names.

use super::name_walk::NameWalk;
use super::snapshots::describe_snapshot;
use crate::state::State;
use crate::state::answer::Refusal;
use crate::state::snapshots::Taken;
use std::collections::BTreeSet;
use wire::FileId;
use wire::mds_api::{FileKind, ListedSnapshot, SnapshotPage, SnapshotPosition};

/// The work for one page, in names that are visited: about 10 ms.
const WORK_PER_PAGE: usize = 20_000;
const WORK_PER_SNAPSHOT: usize = 4;
/// A snapshot is not split between pages, so the removed files of a larger one are not looked for.
const MAX_NAMES_PER_SNAPSHOT: usize = 4096;
/// So that a page fits into a frame, whatever the names.
const MAX_TEXT_BYTES: usize = 512 << 10;

pub(super) fn page(state: &State, top: FileId, after: &SnapshotPosition) -> Result<SnapshotPage, Refusal> {
    state.namespace().inode(top)?;
    let mut lister = Lister { state, snapshots: Vec::new(), work: 0, text_bytes: 0 };
    let mut next =
        file_at(state, top, &after.path).and_then(|owner| lister.list(owner, &after.path, after.root));
    let mut walk = NameWalk::new(state, top, &after.path);
    while next.is_none()
        && let Some(file) = walk.next()
    {
        lister.work += 1;
        if !state.snapshots().of(file).is_empty() {
            next = lister.list(file, &walk.path(), FileId(0));
        } else if lister.is_full() {
            next = Some(SnapshotPosition { path: walk.path(), root: FileId(0) });
        }
    }
    Ok(SnapshotPage { snapshots: lister.snapshots, next })
}

fn file_at(state: &State, top: FileId, path: &str) -> Option<FileId> {
    let mut names = path.split('/').filter(|name| !name.is_empty());
    names.try_fold(top, |directory, name| state.namespace().entry(directory, name).ok().flatten())
}

struct Lister<'a> {
    state: &'a State,
    snapshots: Vec<ListedSnapshot>,
    work: usize,
    text_bytes: usize,
}

impl Lister<'_> {
    fn is_full(&self) -> bool {
        self.work >= WORK_PER_PAGE || self.text_bytes >= MAX_TEXT_BYTES
    }

    /// Adds an owner's snapshots behind the root `after`. Returns where to go on if they fill the page.
    fn list(&mut self, owner: FileId, path: &str, after: FileId) -> Option<SnapshotPosition> {
        let state = self.state;
        let all = state.snapshots().of(owner);
        // Ids grow, and a snapshot's root gets its id when the snapshot is taken.
        for taken in &all[all.partition_point(|taken| taken.root <= after)..] {
            let removed_bytes = self.removed_bytes(owner, taken);
            let info = describe_snapshot(state, taken);
            self.snapshots.push(ListedSnapshot { owner, path: path.into(), info, removed_bytes });
            self.work += WORK_PER_SNAPSHOT;
            self.text_bytes += path.len() + taken.name.len();
            if self.is_full() {
                return Some(SnapshotPosition { path: path.into(), root: taken.root });
            }
        }
        None
    }

    fn removed_bytes(&mut self, owner: FileId, taken: &Taken) -> Option<u64> {
        if taken.files > MAX_NAMES_PER_SNAPSHOT as u64 {
            return None;
        }
        let state = self.state;
        let mut walk = NameWalk::new(state, taken.root, "");
        // A file with several names counts once.
        let mut removed = BTreeSet::new();
        // A snapshot from another cluster was taken of temporary files, so only their names tell which ones exist here.
        let is_received = state.snapshots().origin_of(taken.root) != Some(owner);
        for _ in 0..=MAX_NAMES_PER_SNAPSHOT {
            let Some(frozen) = walk.next() else {
                let files = removed.iter().filter_map(|file| state.attr(*file).ok());
                let files = files.filter(|attr| attr.kind == FileKind::File);
                return Some(files.map(|attr| attr.allocated_bytes).fold(0, u64::saturating_add));
            };
            self.work += 1;
            // A file in the trash counts as removed: the snapshot goes on holding its data when it expires.
            let is_named = |file| state.namespace().link_count(file) > 0;
            if state.snapshots().counterpart_of(frozen).is_some_and(is_named) {
                continue;
            }
            let path = walk.path();
            self.work += 1 + path.matches('/').count();
            if !is_received || file_at(state, owner, &path).is_none() {
                removed.insert(frozen);
            }
        }
        None
    }
}
