//! The files that share a chunk with many others, as a template's clones do, by their [`Demand`].
//!
//! A demand is inherited, so one change of a directory can alter thousands. The index does not follow such changes. It
//! reads all its files again in rounds, some at each tick, after any log entry that may have changed one. New files go first.
//!
//! Each server keeps the index at its own pace, and only while the cluster uses erasure coding. No log entry reads it.

use super::chunks::first_in_both;
use super::queries::{self, Demand, Demands};
use super::{Command, Internal, Op, State};
use roaring::RoaringTreemap;
use wire::FileId;

/// A round takes 16 s for 20,000 clones with seven snapshots each.
const FILES_PER_TICK: usize = 500;

#[derive(Default)]
pub(in crate::state) struct DemandIndex {
    files: Vec<(Demand, RoaringTreemap)>,
    /// The files that are new, gone, or have another policy.
    changed: RoaringTreemap,
    /// The files that this round has yet to read.
    unread: RoaringTreemap,
    /// The applied index when this round began, and when the last complete one did.
    round_began_at: u64,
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
        if self.as_of.is_some() || !self.unread.is_empty() {
            self.changed |= changed;
        }
        if self.unread.is_empty() && !self.has_read(state.applied()) {
            self.unread = state.chunks().members_of_crowds();
            self.round_began_at = state.applied();
        }
        let mut demands = Demands::new(state);
        let next: Vec<u64> = self.changed.iter().chain(&self.unread).take(FILES_PER_TICK).collect();
        for file in next.into_iter().map(FileId) {
            self.changed.remove(file.0);
            self.unread.remove(file.0);
            self.enter(file, state.namespace().contains(file).then(|| demands.of_file(file)));
        }
        self.files.retain(|(_, files)| !files.is_empty());
        if self.unread.is_empty() {
            self.as_of = Some(self.round_began_at);
        }
        self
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

/// The frequent entries that change no attribute, name or snapshot. One that is missing here only costs a round.
fn keeps_demands(command: &Command) -> bool {
    use {Internal as I, Op as O};
    match command {
        Command::Client { op, .. } => matches!(
            op,
            O::OpenSession { .. }
                | O::SetAttr { .. }
                | O::Open { .. }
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
