//! The walk of a rollback over a live tree and a frozen one. It can stop after any name or chunk, and be stored.
//!
//! ```text
//! Pairing ──▶ for each pair of inodes, from the top down: Removing ──▶ Adding ──▶ the inode is restored
//! ```
//! Pairing changes nothing, so a rollback can still be refused at its end.
//!
//! Invariant: the order of the walk never changes. It decides the ids of new inodes, and so what a log entry does.

use super::NewRollback;
use crate::state::State;
use crate::state::answer::{Effect, Refusal, refuse};
use base::cow::CowMap;
use rkyv::{Archive, Deserialize, Serialize};
use smol_str::SmolStr;
use wire::mds_api::FileKind;
use wire::{ClientId, Feature, FileId, LeaseId, Status};

/// Rows of one record in a snapshot of the state.
const ROWS: usize = 4096;

/// A live inode, and the frozen one whose contents it gets.
type Pair = (FileId, FileId);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Progress {
    Unfinished,
    Done,
}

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
pub(super) struct Removal {
    /// Directory, name and inode, from the top of the tree down to where it is at.
    path: Vec<(FileId, SmolStr, FileId)>,
}

impl Removal {
    pub fn of(directory: FileId, name: SmolStr, file: FileId) -> Removal {
        Removal { path: vec![(directory, name, file)] }
    }

    /// Descends or removes a name. Returns the work done, or `None` if the tree is gone.
    pub fn step(&mut self, state: &mut State, now: i64, effects: &mut Vec<Effect>) -> Option<usize> {
        let &(_, _, file) = self.path.last()?;
        if let Some((name, child)) = state.last_entry(file) {
            self.path.push((file, name, child));
            return Some(1);
        }
        let (directory, name, file) = self.path.pop()?;
        let chunks = state.chunk_count_of(file) as usize;
        if state.data.names.get(&(directory, name.clone())) == Some(&file) {
            state.keep_in_trash(file, directory, &name, now);
            state.enter(directory, &name, None, state.is_directory(file), now);
            state.unlinked(file, now, effects);
        }
        Some(1 + chunks)
    }
}

impl Merge {
    pub(super) fn new(rollback: NewRollback, now: i64) -> Merge {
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
        let (kept, restored) = (CowMap::unit(pair.0, pair.1), CowMap::unit(pair.1, pair.0));
        Merge { cursor, kept, restored, stack: CowMap::new() }
    }

    pub(super) fn rollback(&self) -> &NewRollback {
        &self.cursor.rollback
    }

    pub(super) fn time_ms(&self) -> u64 {
        (self.cursor.now / 1_000_000) as u64
    }

    pub(super) fn request(&self) -> (ClientId, u64) {
        self.cursor.request
    }

    pub(super) fn set_request(&mut self, client: ClientId, request: u64) {
        self.cursor.request = (client, request);
    }

    pub(super) fn advance(
        &mut self,
        state: &mut State,
        mut budget: usize,
        effects: &mut Vec<Effect>,
    ) -> Result<Progress, Refusal> {
        while budget > 0 {
            let work = match self.cursor.phase {
                MergePhase::Pairing => self.pair_next(state)?,
                MergePhase::Removing => self.remove_next(state, effects),
                MergePhase::Adding => {
                    if self.add_next(state, effects) {
                        budget -= 1;
                        continue;
                    }
                    if state.restore_chunks(self.cursor.pair, budget, effects) {
                        break;
                    }
                    let work = self.restore_pair(state, effects);
                    let Some(next) = self.pop() else { return Ok(Progress::Done) };
                    let is_directory = state.is_directory(next.1);
                    self.enter(if is_directory { MergePhase::Removing } else { MergePhase::Adding }, next);
                    work
                }
            };
            budget = budget.saturating_sub(work);
        }
        Ok(Progress::Unfinished)
    }

    fn enter(&mut self, phase: MergePhase, pair: Pair) {
        (self.cursor.phase, self.cursor.pair, self.cursor.after) = (phase, pair, SmolStr::default());
    }

    fn push(&mut self, pair: Pair) {
        self.stack.insert(self.stack.len() as u64, pair);
    }

    fn pop(&mut self) -> Option<Pair> {
        self.stack.remove(&(self.stack.len() as u64).checked_sub(1)?)
    }

    fn next_entry(&mut self, directory: FileId, state: &State) -> Option<(SmolStr, FileId)> {
        let (name, file) = state.entries(directory, &self.cursor.after).next()?;
        self.cursor.after = name.clone();
        Some((name.clone(), file))
    }

    fn pair_next(&mut self, state: &mut State) -> Result<usize, Refusal> {
        let (live, frozen) = self.cursor.pair;
        if let Some((name, child)) = self.next_entry(live, state) {
            if let Ok(Some(like)) = state.entry(frozen, &name)
                && self.may_keep((child, like), state)
            {
                self.kept.insert(child, like);
                self.restored.insert(like, child);
                if state.is_directory(child) {
                    self.push((child, like));
                }
            }
        } else if let Some(next) = self.pop() {
            self.enter(MergePhase::Pairing, next);
        } else {
            self.check_keeps_snapshots(state)?;
            // As after a writer: caches are dropped, and one that was cut off can't continue.
            self.cursor.version = LeaseId(state.data.counters.next_lease);
            state.data.counters.next_lease += 1;
            self.enter(MergePhase::Removing, (self.rollback().file, self.rollback().to));
        }
        Ok(1)
    }

    fn may_keep(&self, (child, like): Pair, state: &State) -> bool {
        let (Ok(ours), Ok(theirs)) = (state.inode(child), state.inode(like)) else { return false };
        // Kernels cache the target of a symbolic link for as long as its inode lives.
        let is_other_link = ours.kind() == FileKind::Symlink && ours.body != theirs.body;
        // Its other names may lie outside the tree, and must not get the contents of another file.
        // No file of a mirror's copy is an original, and each round would put those with several names into the trash.
        let is_within_copy = || {
            self.rollback().mirror.is_some()
                && state.level().has(Feature::KeptLinks)
                && state.directories_of(child).all(|above| state.lies_in(above, self.rollback().file))
        };
        let is_other_file = state.is_linked(child)
            && state.data.frozen.origins.get(&like) != Some(&child)
            && !is_within_copy();
        let is_paired = self.kept.contains_key(&child) || self.restored.contains_key(&like);
        // Programs that have it open would decrypt the new contents with the old key.
        let has_same_key = crate::state::keys::salt_of(ours) == crate::state::keys::salt_of(theirs);
        ours.kind() == theirs.kind() && has_same_key && !is_other_link && !is_other_file && !is_paired
    }

    fn check_keeps_snapshots(&self, state: &State) -> Result<(), Refusal> {
        let top = self.rollback().file;
        let is_lost = |owner: &&FileId| !self.kept.contains_key(*owner) && state.is_live_within(**owner, top);
        let Some(owner) = state.data.frozen.taken.keys().find(is_lost) else { return Ok(()) };
        let why = format!(
            "the rollback would remove {}, which has snapshots of its own: delete these, or move it away",
            state.path_below(*owner, top)
        );
        refuse(Status::Denied, why)
    }

    fn remove_next(&mut self, state: &mut State, effects: &mut Vec<Effect>) -> usize {
        if let Some(work) = self.cursor.removal.step(state, self.cursor.now, effects) {
            return work;
        }
        let (live, frozen) = self.cursor.pair;
        match self.next_entry(live, state) {
            Some((name, child)) => {
                if self.kept.get(&child).is_none_or(|like| state.entry(frozen, &name) != Ok(Some(*like))) {
                    self.cursor.removal = Removal::of(live, name, child);
                }
            }
            None => self.enter(MergePhase::Adding, (live, frozen)),
        }
        1
    }

    /// Returns false if the frozen inode has no further entry.
    fn add_next(&mut self, state: &mut State, effects: &mut Vec<Effect>) -> bool {
        let ((live, frozen), now) = (self.cursor.pair, self.cursor.now);
        let entry = state.is_directory(live).then(|| self.next_entry(frozen, state));
        let Some((name, child)) = entry.flatten() else { return false };
        // A kept inode can lose its last name meanwhile, if that is a hard link outside the tree.
        let known = self.restored.get(&child).copied().filter(|file| state.inode(*file).is_ok());
        let file = known.unwrap_or_else(|| state.create_like(child, now));
        if state.entry(live, &name) == Ok(None) {
            state.give_name(file, live, &name, now);
        }
        if known.is_none() {
            self.restored.insert(child, file);
            if self.rollback().is_by_tenant {
                state.restrain_copy(file, child, effects);
            }
        }
        self.push((file, child));
        true
    }

    fn restore_pair(&self, state: &mut State, effects: &mut Vec<Effect>) -> usize {
        let Cursor { pair: (live, frozen), version, now, .. } = self.cursor;
        let chunks = state.chunk_count_of(live).max(state.chunk_count_of(frozen));
        // A step must not panic, whatever has got past the master: every server would, at each start.
        if state.inode(live).is_ok() && state.inode(frozen).is_ok() {
            state.restore(live, frozen, version, now, effects);
        }
        1 + chunks as usize
    }

    pub fn into_rows(self) -> impl Iterator<Item = MergeRows> {
        let stack = self.stack.into_iter().map(|(_, pair)| pair);
        std::iter::once(MergeRows::Cursor(self.cursor))
            .chain(pages(self.kept.into_iter()).map(MergeRows::Kept))
            .chain(pages(self.restored.into_iter()).map(MergeRows::Restored))
            .chain(pages(stack).map(MergeRows::Stack))
    }

    pub fn take_rows(merge: &mut Option<Merge>, rows: MergeRows) -> Result<(), String> {
        match (merge.as_mut(), rows) {
            (None, MergeRows::Cursor(cursor)) => {
                *merge =
                    Some(Merge { cursor, kept: CowMap::new(), restored: CowMap::new(), stack: CowMap::new() })
            }
            (Some(merge), MergeRows::Kept(rows)) => merge.kept.extend(rows),
            (Some(merge), MergeRows::Restored(rows)) => merge.restored.extend(rows),
            (Some(merge), MergeRows::Stack(rows)) => rows.into_iter().for_each(|pair| merge.push(pair)),
            _ => return Err("the records of a rollback are out of order".into()),
        }
        Ok(())
    }

    /// One for each phase, with rows of each kind.
    #[cfg(test)]
    pub fn samples() -> [Merge; 3] {
        [MergePhase::Pairing, MergePhase::Removing, MergePhase::Adding].map(|phase| {
            let mirror = Some((Some("a long old state".into()), Some("new".into())));
            let mut merge =
                Merge::new(NewRollback { file: FileId(1), to: FileId(2), mirror, is_by_tenant: true }, 3);
            merge.set_request(ClientId(4), 5);
            merge.enter(phase, (FileId(6), FileId(7)));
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
