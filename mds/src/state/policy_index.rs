//! The files that share a chunk with many others, as a template's clones do, by their [`BasePolicy`].
//!
//! A base policy is inherited, so one change of a directory can alter thousands. The files below a small change are read again
//! at the next tick. After a larger one the index goes round all its files, some at each tick, until it has read each since
//! that change. New files go first.
//!
//! Each server keeps the index at its own pace. No log entry reads it.

use super::State;
use super::chunks::first_in_both;
use super::queries::{BasePolicies, BasePolicy};
use roaring::RoaringTreemap;
use std::cell::LazyCell;
use std::collections::{BTreeSet, VecDeque};
use wire::FileId;

/// A round takes 16 s for 20,000 clones with seven snapshots each.
const FILES_PER_TICK: usize = 500;

#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Position {
    round: u64,
    next_file: u64,
}

#[derive(Default)]
pub(in crate::state) struct PolicyIndex {
    by_base_policy: Vec<(BasePolicy, RoaringTreemap)>,
    /// The files that are new, gone, or may have another base policy.
    changed: RoaringTreemap,
    position: Position,
    /// The last log entries of the ticks with large changes, oldest first, each with the position at which all files are read since.
    goals: VecDeque<(u64, Position)>,
    /// The changes up to this entry are read, or in `changed`. `None` until the first round has ended.
    as_of: Option<u64>,
}

/// A copy of the state is written or checked, and needs no index.
impl Clone for PolicyIndex {
    fn clone(&self) -> PolicyIndex {
        PolicyIndex::default()
    }
}

impl PolicyIndex {
    /// Whether it had all files at the last tick.
    pub fn is_complete(&self) -> bool {
        self.as_of.is_some() && self.changed.is_empty()
    }

    /// Whether it has all changes up to this log entry.
    pub fn has_read(&self, applied: u64) -> bool {
        self.is_complete() && self.as_of >= Some(applied)
    }

    pub fn base_policy_of(&self, file: FileId) -> Option<BasePolicy> {
        self.by_base_policy
            .iter()
            .find(|(_, files)| files.contains(file.0))
            .map(|(base_policy, _)| *base_policy)
    }

    /// The base policies that occur among the files of a widely shared chunk, each with its first file there.
    pub fn base_policies_among(
        &self,
        wide_sharers: &RoaringTreemap,
    ) -> impl Iterator<Item = (FileId, BasePolicy)> {
        self.by_base_policy
            .iter()
            .filter_map(|(base_policy, files)| Some((first_in_both(wide_sharers, files)?, *base_policy)))
    }

    /// The index after the work of one tick. `members`: see [`super::Chunks::take_changed_members`]. `trees`: the files at
    /// and below which base policies may have changed, if they are known.
    pub fn advanced(
        mut self,
        members: RoaringTreemap,
        trees: Option<Vec<FileId>>,
        state: &State,
    ) -> PolicyIndex {
        // The first round reads all files anyway.
        let has_begun = self.as_of.is_some() || !self.goals.is_empty();
        if has_begun {
            self.changed |= members;
        }
        if let Some(successors) = trees.filter(|_| has_begun).and_then(|trees| with_successors(trees, state))
        {
            for (_, files) in &self.by_base_policy {
                self.changed |= &successors & files;
            }
        } else {
            let goal = Position { round: self.position.round + 1, ..self.position };
            self.goals.push_back((state.applied(), goal));
        }
        let mut next: Vec<u64> = self.changed.iter().take(FILES_PER_TICK).collect();
        if !self.goals.is_empty() {
            next.extend(self.go_on(FILES_PER_TICK - next.len(), state));
        }
        let mut base_policies = BasePolicies::new(state);
        for file in next.into_iter().map(FileId) {
            self.changed.remove(file.0);
            self.enter(file, state.namespace().contains(file).then(|| base_policies.of_file(file)));
        }
        self.by_base_policy.retain(|(_, files)| !files.is_empty());
        while let Some(&(applied, _)) = self.goals.front().filter(|(_, goal)| *goal <= self.position) {
            self.as_of = Some(applied);
            self.goals.pop_front();
        }
        if self.goals.is_empty() {
            self.as_of = Some(state.applied());
        }
        self
    }

    /// The next files of the round.
    fn go_on(&mut self, most: usize, state: &State) -> Vec<u64> {
        let members = state.chunks().wide_sharers_of_all();
        let mut rest = members.iter();
        rest.advance_to(self.position.next_file);
        let next = rest.by_ref().take(most).collect();
        self.position = match rest.next() {
            Some(next_file) => Position { next_file, ..self.position },
            None => Position { round: self.position.round + 1, next_file: 0 },
        };
        next
    }

    /// `None`: the file is gone.
    fn enter(&mut self, file: FileId, base_policy: Option<BasePolicy>) {
        for (_, files) in self.by_base_policy.iter_mut().filter(|(known, _)| Some(*known) != base_policy) {
            files.remove(file.0);
        }
        let Some(base_policy) = base_policy else { return };
        match self.by_base_policy.iter_mut().find(|(known, _)| *known == base_policy) {
            Some((_, files)) => _ = files.insert(file.0),
            None => self.by_base_policy.push((base_policy, RoaringTreemap::from([file.0]))),
        }
    }
}

/// These files and all whose base policies follow theirs. `None` if they are more than a tick can read.
fn with_successors(mut unvisited: Vec<FileId>, state: &State) -> Option<RoaringTreemap> {
    let (namespace, snapshots) = (state.namespace(), state.snapshots());
    // A directory that is being deleted has no name, but its files still inherit through it.
    let unnamed = LazyCell::new(|| {
        let with_parent = |file| Some((namespace.directory_of(file)?, file));
        BTreeSet::from_iter(snapshots.unnamed_in_progress().filter_map(with_parent))
    });
    let mut found: RoaringTreemap = unvisited.iter().map(|file| file.0).collect();
    while let Some(file) = unvisited.pop() {
        let named = namespace.entries(file, "").map(|(_, entry)| entry);
        let in_progress = unnamed.range((file, FileId(0))..).take_while(|(parent, _)| *parent == file);
        let removed = namespace.trash().files_removed_from(file, FileId(0));
        let frozen = snapshots.roots_of(file).chain(snapshots.frozen_of(file));
        let successors =
            named.chain(in_progress.map(|(_, successor)| *successor)).chain(removed).chain(frozen);
        unvisited.extend(successors.filter(|successor| found.insert(successor.0)).take(FILES_PER_TICK));
        if found.len() > FILES_PER_TICK as u64 {
            return None;
        }
    }
    Some(found)
}
