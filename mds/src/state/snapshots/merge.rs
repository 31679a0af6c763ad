//! How far the walk of a rollback over a live tree and a frozen one has come. It can stop after any name or chunk, and be
//! stored.
//!
//! ```text
//! Pairing ──▶ for each pair of inodes, from the top down: Removing ──▶ Adding ──▶ the inode is restored
//! ```
//! Pairing changes nothing, so a rollback can still be refused at its end.

use super::NewRollback;
use crate::state::format::ROWS;
use crate::state::namespace::Namespace;
use base::cow::CowMap;
use rkyv::{Archive, Deserialize, Serialize};
use smol_str::SmolStr;
use wire::{ClientId, FileId, LeaseId};

/// A live inode, and the frozen one whose contents it gets.
pub(in crate::state) type Pair = (FileId, FileId);

#[derive(Clone, Copy, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub(in crate::state) enum MergePhase {
    /// Finds the inodes that stay.
    Pairing,
    /// Removes the entries of the live directory that do not stay.
    Removing,
    /// Adds those that only the frozen directory has.
    Adding,
}

#[derive(Clone, Archive, Serialize, Deserialize)]
pub(in crate::state) struct Cursor {
    rollback: NewRollback,
    request: (ClientId, u64),
    /// The time of the first entry, which all changes get.
    now: i64,
    /// The new version of all files.
    version: LeaseId,
    phase: MergePhase,
    pair: Pair,
    /// The last name in the pair that this phase has dealt with.
    after: SmolStr,
    removal: Removal,
}

/// A [`Merge`] in a snapshot of the state. The cursor comes first.
#[derive(Archive, Serialize, Deserialize)]
pub(in crate::state) enum MergeRows {
    Cursor(Cursor),
    Kept(Vec<Pair>),
    Restored(Vec<Pair>),
    Stack(Vec<Pair>),
}

/// Removes a tree from the bottom up, the last name of each directory first.
#[derive(Clone, Default, Archive, Serialize, Deserialize)]
pub(in crate::state) struct Removal {
    /// Directory, name and inode, from the top of the tree down to where it is at.
    path: Vec<(FileId, SmolStr, FileId)>,
}

impl Removal {
    pub fn of(directory: FileId, name: SmolStr, file: FileId) -> Removal {
        Removal { path: vec![(directory, name, file)] }
    }

    /// `None` if the tree is gone.
    pub fn step(&mut self, namespace: &Namespace) -> Option<RemovalStep> {
        let &(_, _, file) = self.path.last()?;
        if let Some((name, child)) = namespace.last_entry(file) {
            self.path.push((file, name, child));
            return Some(RemovalStep::Descended);
        }
        self.path.pop().map(|(directory, name, file)| RemovalStep::Leaf(directory, name, file))
    }
}

pub(in crate::state) enum RemovalStep {
    Descended,
    /// Nothing is left below this name, with its directory and its inode.
    Leaf(FileId, SmolStr, FileId),
}

#[derive(Clone)]
pub(in crate::state) struct Merge {
    cursor: Cursor,
    /// The frozen inode for each live one that stays.
    kept: CowMap<FileId, FileId>,
    /// The live inode for each frozen one, also if it is new.
    restored: CowMap<FileId, FileId>,
    /// The pairs that are still to be visited: a stack, by position, which is as cheap to copy as the rest of the state.
    stack: CowMap<u64, Pair>,
}

impl Merge {
    pub fn new(rollback: NewRollback, now: i64) -> Merge {
        let pair = (rollback.file, rollback.to);
        let cursor = Cursor {
            rollback,
            request: (ClientId(0), 0),
            now,
            version: LeaseId(0),
            phase: MergePhase::Pairing,
            pair,
            after: SmolStr::default(),
            removal: Removal::default(),
        };
        Merge {
            cursor,
            kept: CowMap::unit(pair.0, pair.1),
            restored: CowMap::unit(pair.1, pair.0),
            stack: CowMap::new(),
        }
    }

    pub fn rollback(&self) -> &NewRollback {
        &self.cursor.rollback
    }

    pub fn time_ms(&self) -> u64 {
        (self.cursor.now / 1_000_000) as u64
    }

    pub fn request(&self) -> (ClientId, u64) {
        self.cursor.request
    }

    pub fn set_request(&mut self, client: ClientId, request: u64) {
        self.cursor.request = (client, request);
    }

    pub fn now(&self) -> i64 {
        self.cursor.now
    }

    pub fn version(&self) -> LeaseId {
        self.cursor.version
    }

    pub fn phase(&self) -> MergePhase {
        self.cursor.phase
    }

    pub fn pair(&self) -> Pair {
        self.cursor.pair
    }

    pub fn kept_as(&self, live: FileId) -> Option<FileId> {
        self.kept.get(&live).copied()
    }

    pub fn restored_as(&self, frozen: FileId) -> Option<FileId> {
        self.restored.get(&frozen).copied()
    }

    pub fn note_kept(&mut self, (live, frozen): Pair) {
        self.kept.insert(live, frozen);
        self.note_restored((live, frozen));
    }

    pub fn note_restored(&mut self, (live, frozen): Pair) {
        self.restored.insert(frozen, live);
    }

    pub fn removal_mut(&mut self) -> &mut Removal {
        &mut self.cursor.removal
    }

    /// From now on the rollback changes files, and gives them this version.
    pub fn end_pairing(&mut self, version: LeaseId) {
        self.cursor.version = version;
        self.enter(MergePhase::Removing, (self.rollback().file, self.rollback().to));
    }

    pub fn enter(&mut self, phase: MergePhase, pair: Pair) {
        use MergePhase::*;
        let old = std::mem::replace(&mut self.cursor.phase, phase);
        let is_allowed = matches!(
            (old, phase),
            (Pairing, Pairing | Removing) | (Removing, Adding) | (Adding, Removing | Adding)
        );
        assert!(is_allowed, "a rollback goes from {old:?} to {phase:?}");
        self.cursor.pair = pair;
        self.cursor.after = SmolStr::default();
    }

    pub fn push(&mut self, pair: Pair) {
        self.stack.insert(self.stack.len() as u64, pair);
    }

    pub fn pop(&mut self) -> Option<Pair> {
        self.stack.remove(&(self.stack.len() as u64).checked_sub(1)?)
    }

    pub fn next_entry(&mut self, directory: FileId, namespace: &Namespace) -> Option<(SmolStr, FileId)> {
        let (name, file) = namespace.entries(directory, &self.cursor.after).next()?;
        self.cursor.after = name.clone();
        Some((name.clone(), file))
    }

    pub fn into_rows(self) -> impl Iterator<Item = MergeRows> {
        let stack = self.stack.into_iter().map(|(_, pair)| pair);
        std::iter::once(MergeRows::Cursor(self.cursor))
            .chain(pages(self.kept.into_iter()).map(MergeRows::Kept))
            .chain(pages(self.restored.into_iter()).map(MergeRows::Restored))
            .chain(pages(stack).map(MergeRows::Stack))
    }

    /// Adds stored rows to those that were read so far. `None` if they are out of order.
    pub fn with_rows(merge: Option<Merge>, rows: MergeRows) -> Option<Merge> {
        let Some(mut merge) = merge else {
            let MergeRows::Cursor(cursor) = rows else { return None };
            return Some(Merge {
                cursor,
                kept: CowMap::new(),
                restored: CowMap::new(),
                stack: CowMap::new(),
            });
        };
        match rows {
            MergeRows::Cursor(_) => return None,
            MergeRows::Kept(rows) => merge.kept.extend(rows),
            MergeRows::Restored(rows) => merge.restored.extend(rows),
            MergeRows::Stack(rows) => rows.into_iter().for_each(|pair| merge.push(pair)),
        }
        Some(merge)
    }

    /// One for each phase, with rows of each kind.
    #[cfg(test)]
    pub fn samples() -> [Merge; 3] {
        [MergePhase::Pairing, MergePhase::Removing, MergePhase::Adding].map(|phase| {
            let mirror = Some((Some("a long old state".into()), Some("new".into())));
            let mut merge =
                Merge::new(NewRollback { file: FileId(1), to: FileId(2), mirror, is_by_tenant: true }, 3);
            merge.set_request(ClientId(4), 5);
            merge.cursor = Cursor { phase, pair: (FileId(6), FileId(7)), ..merge.cursor };
            merge.push((FileId(8), FileId(9)));
            merge.cursor.removal = Removal::of(FileId(10), "a name".into(), FileId(11));
            (merge.cursor.version, merge.cursor.after) = (LeaseId(12), "a".into());
            merge
        })
    }
}

fn pages(mut rows: impl Iterator<Item = Pair>) -> impl Iterator<Item = Vec<Pair>> {
    std::iter::from_fn(move || {
        Some(rows.by_ref().take(ROWS).collect::<Vec<_>>()).filter(|page| !page.is_empty())
    })
}
