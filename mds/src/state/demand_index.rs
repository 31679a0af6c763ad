//! The files that share a chunk with many others, as a template's clones do, by their [`Demand`].
//!
//! A demand is inherited, so one change of a directory can alter thousands. The index does not follow such changes. It
//! goes round its files, some at each tick, until it has read each since the last log entry that may have changed one.
//! New files go first.
//!
//! Each server keeps the index at its own pace, and only while the cluster uses erasure coding. No log entry reads it.

use super::chunks::first_in_both;
use super::queries::{self, Demand, Demands};
use super::{Command, Internal, Op, State};
use roaring::RoaringTreemap;
use std::collections::VecDeque;
use wire::FileId;

/// A round takes 16 s for 20,000 clones with seven snapshots each.
const FILES_PER_TICK: usize = 500;

#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Position {
    round: u64,
    next_file: u64,
}

#[derive(Default)]
pub(in crate::state) struct DemandIndex {
    files: Vec<(Demand, RoaringTreemap)>,
    /// The files that are new, gone, or have another policy.
    changed: RoaringTreemap,
    position: Position,
    /// Log entries that are not yet read, oldest first, each with the position at which all files are read since.
    goals: VecDeque<(u64, Position)>,
    /// The last of those entries that is read. `None` until the first round has ended.
    as_of: Option<u64>,
    /// The last entry that may have changed a demand.
    changed_at: u64,
}

/// A copy of the state is written or checked, and needs no index.
impl Clone for DemandIndex {
    fn clone(&self) -> DemandIndex {
        DemandIndex::default()
    }
}

impl DemandIndex {
    /// Whether it had all files at the last tick.
    pub fn is_complete(&self) -> bool {
        self.as_of.is_some() && self.changed.is_empty()
    }

    /// Whether a complete round has seen all changes up to this log entry.
    pub fn has_read(&self, applied: u64) -> bool {
        self.as_of >= Some(applied.min(self.changed_at))
    }

    pub fn note_entry(&mut self, applied: u64, command: &Command) {
        if !keeps_demands(command) {
            self.changed_at = applied;
        }
    }

    pub fn demand_of(&self, file: FileId) -> Option<Demand> {
        self.files.iter().find(|(_, files)| files.contains(file.0)).map(|(demand, _)| *demand)
    }

    /// The demands that occur in a crowd, each with its first file there.
    pub fn demands_among(&self, crowd: &RoaringTreemap) -> impl Iterator<Item = (FileId, Demand)> {
        self.files.iter().filter_map(|(demand, files)| Some((first_in_both(crowd, files)?, *demand)))
    }

    /// The index after the work of one tick. `changed`: see [`super::Chunks::take_changed_members`].
    pub fn advanced(mut self, changed: RoaringTreemap, state: &State) -> DemandIndex {
        if !queries::uses_coding(state) {
            return DemandIndex::default();
        }
        let last_goal = self.goals.back().map(|(applied, _)| *applied).or(self.as_of);
        // The first round reads all files anyway.
        if last_goal.is_some() {
            self.changed |= changed;
        }
        if last_goal < Some(self.changed_at) {
            let goal = Position { round: self.position.round + 1, ..self.position };
            self.goals.push_back((state.applied(), goal));
        }
        let mut next: Vec<u64> = self.changed.iter().take(FILES_PER_TICK).collect();
        if !self.goals.is_empty() {
            next.extend(self.go_on(FILES_PER_TICK - next.len(), state));
        }
        let mut demands = Demands::new(state);
        for file in next.into_iter().map(FileId) {
            self.changed.remove(file.0);
            self.enter(file, state.namespace().contains(file).then(|| demands.of_file(file)));
        }
        self.files.retain(|(_, files)| !files.is_empty());
        while let Some(&(applied, _)) = self.goals.front().filter(|(_, goal)| *goal <= self.position) {
            self.as_of = Some(applied);
            self.goals.pop_front();
        }
        self
    }

    /// The next files of the round.
    fn go_on(&mut self, most: usize, state: &State) -> Vec<u64> {
        let members = state.chunks().members_of_crowds();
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
    fn enter(&mut self, file: FileId, demand: Option<Demand>) {
        for (_, files) in self.files.iter_mut().filter(|(known, _)| Some(*known) != demand) {
            files.remove(file.0);
        }
        let Some(demand) = demand else { return };
        match self.files.iter_mut().find(|(known, _)| *known == demand) {
            Some((_, files)) => _ = files.insert(file.0),
            None => self.files.push((demand, RoaringTreemap::from([file.0]))),
        }
    }
}

/// The frequent entries that change the demand of no file but a new or deleted one. One that is missing here only costs a round.
fn keeps_demands(command: &Command) -> bool {
    use {Internal as I, Op as O};
    match command {
        Command::Client { op, .. } => matches!(
            op,
            O::OpenSession { .. }
                | O::SetAttr { .. }
                | O::Create { .. }
                | O::Clone { .. }
                | O::Open { .. }
                | O::Release { .. }
                | O::Extend { .. }
                | O::Allocate { .. }
                | O::ReturnChunks { .. }
                | O::Locks(_)
                | O::Attachment { .. }
                | O::Account(_)
        ),
        Command::Internal { op, .. } => matches!(
            op,
            I::ChangeSets { .. }
                | I::Deleted { .. }
                | I::Event { .. }
                | I::Forked { .. }
                | I::JournalsAt { .. }
                | I::Coding(_)
                | I::SetDrives { .. }
                | I::Space(_)
        ),
    }
}
