//! The original of each fork, and so its *ancestors*: the chunks that hold older versions of its data. A server that was
//! down during a fork has only these, and salvage and block repair read them (docs/internals/clones.md, "Ancestors").
//!
//! Invariants:
//! - an original is older than its forks, and exists or is *retired*: deleted, but not yet by all its servers;
//! - the forks of an original that is gone descend from the original of that one;
//! - an original that a file could write to after a fork is listed as writable. It may hold the data of another disk;
//! - a descent from before a recovery of the metadata serves only to count space;
//! - nothing is recorded below feature level 8.

use super::deletions::Deletions;
use super::record::ChunkRecord;
use crate::state::format::{Block, Order, ROWS, Sections, of_map};
use crate::state::namespace::Namespace;
use crate::state::table::Table;
use crate::state::verify::{ROW_HAS_CHUNK, Report, require};
use base::cow::{CowMap, CowSet};
use rkyv::{Archive, Deserialize, Serialize};
use shards::mutant::{Mutant, on};
use std::collections::BTreeSet;
use wire::{ChunkId, CsId, Epoch, FileId, LeaseId, Sequence};

#[derive(Clone, Copy, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub(in crate::state) struct Descent {
    pub original: ChunkId,
    /// The last write of the original that the fork has.
    pub sequence: Sequence,
}

/// In the place of a descent's sequence: nobody knows what the original has been through.
const UNPROVEN: Sequence = Sequence(u64::MAX);

/// The only file that could write to an original, with the version that it had when nobody had it open for writing.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub(in crate::state) struct IdleFile {
    pub file: FileId,
    pub last_writer: LeaseId,
}

/// An original that was deleted, and the servers that still have a whole replica of it.
#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub(in crate::state) struct Retired {
    pub epoch: Epoch,
    pub servers: Vec<CsId>,
}

#[derive(Archive, Serialize, Deserialize)]
pub(in crate::state) enum AncestryRows {
    Descents(Vec<(ChunkId, Descent)>),
    Writable(Vec<(ChunkId, Option<IdleFile>)>),
    Retired(Vec<(ChunkId, Retired)>),
}

#[derive(Clone, Default)]
pub struct Ancestry {
    descents: CowMap<ChunkId, Descent>,
    /// Derived: original and fork.
    forks: CowSet<(ChunkId, ChunkId)>,
    /// The original is unchanged as long as its idle file has the same version, as a template has.
    writable: CowMap<ChunkId, Option<IdleFile>>,
    retired: CowMap<ChunkId, Retired>,
}

impl Ancestry {
    /// The nearest first. One that may have been written since comes with the last sequence that is of this chunk's past.
    pub(in crate::state) fn ancestors_of(
        &self,
        namespace: &Namespace,
        chunk: ChunkId,
    ) -> impl Iterator<Item = (ChunkId, Option<Sequence>)> {
        let line =
            std::iter::successors(self.descents.get(&chunk), |descent| self.descents.get(&descent.original));
        line.take_while(|descent| descent.sequence != UNPROVEN).map(|descent| {
            let is_unchanged =
                self.is_unchanged(namespace, descent.original) || on(Mutant::TrustRewrittenAncestor);
            (descent.original, (!is_unchanged).then_some(descent.sequence))
        })
    }

    /// Whether no file can have written to an original since its forks were made.
    pub(in crate::state) fn is_unchanged(&self, namespace: &Namespace, original: ChunkId) -> bool {
        let is_still_idle = |idle: IdleFile| {
            namespace.get(idle.file).is_some_and(|inode| inode.last_writer == idle.last_writer)
        };
        self.writable.get(&original).is_none_or(|idle| idle.is_some_and(is_still_idle))
    }

    /// The nearest ancestor that is not deleted.
    pub fn original_of(&self, chunk: ChunkId) -> Option<ChunkId> {
        let original = |chunk: &ChunkId| self.descents.get(chunk).map(|descent| descent.original);
        std::iter::successors(original(&chunk), original)
            .find(|ancestor| !self.retired.contains_key(ancestor))
    }

    /// The forks of a chunk, their forks, and so on.
    pub fn descendants_of(&self, chunk: ChunkId) -> impl Iterator<Item = ChunkId> {
        let mut rest = vec![self.forks_of(chunk)];
        std::iter::from_fn(move || {
            loop {
                match rest.last_mut()?.next() {
                    Some(fork) => {
                        rest.push(self.forks_of(fork));
                        return Some(fork);
                    }
                    None => _ = rest.pop(),
                }
            }
        })
    }

    pub fn forks_of(&self, original: ChunkId) -> impl Iterator<Item = ChunkId> {
        self.forks.range((original, ChunkId(0))..=(original, ChunkId(u64::MAX))).map(|(_, fork)| *fork)
    }

    pub(super) fn is_original(&self, chunk: ChunkId) -> bool {
        self.forks_of(chunk).next().is_some()
    }

    pub(in crate::state) fn retired(&self, chunk: ChunkId) -> Option<&Retired> {
        self.retired.get(&chunk)
    }

    pub fn is_retired_on(&self, cs: CsId, chunk: ChunkId) -> bool {
        self.retired(chunk).is_some_and(|retired| retired.servers.contains(&cs))
    }

    pub(super) fn add(&mut self, fork: ChunkId, descent: Descent) {
        self.descents.insert(fork, descent);
        self.forks.insert((descent.original, fork));
    }

    /// The chunk has a single file from now on, which is no snapshot.
    pub(super) fn note_writable(&mut self, chunk: ChunkId, idle: Option<IdleFile>) {
        if self.is_original(chunk) {
            let is_same = self.writable.get(&chunk).is_none_or(|earlier| *earlier == idle);
            self.writable.insert(chunk, idle.filter(|_| is_same));
            self.retired.remove(&chunk); // An abandoned chunk returns in `/lost+found`.
        }
    }

    /// An original was deleted. It is forgotten if no server is left.
    pub(super) fn retire(&mut self, chunk: ChunkId, retired: Retired) {
        match retired.servers.is_empty() {
            true => self.remove(chunk),
            false => _ = self.retired.insert(chunk, retired),
        }
    }

    /// The server no longer has to delete its replica.
    pub(super) fn end_deletion(&mut self, cs: CsId, chunk: ChunkId) {
        if let Some(mut retired) = self.retired.get(&chunk).cloned() {
            retired.servers.retain(|other| *other != cs);
            self.retire(chunk, retired);
        }
    }

    /// Forgets a chunk that is gone, and the retired ancestors that only it has needed.
    pub(super) fn remove(&mut self, mut chunk: ChunkId) {
        loop {
            let own = self.descents.remove(&chunk);
            self.writable.remove(&chunk);
            self.retired.remove(&chunk);
            for fork in self.forks_of(chunk).collect::<Vec<ChunkId>>() {
                self.forks.remove(&(chunk, fork));
                match own {
                    Some(descent) => self.add(fork, descent),
                    None => _ = self.descents.remove(&fork),
                }
            }
            let Some(Descent { original, .. }) = own else { return };
            self.forks.remove(&(original, chunk));
            if self.is_original(original) {
                return;
            }
            self.writable.remove(&original);
            if !self.retired.contains_key(&original) {
                return;
            }
            chunk = original;
        }
    }

    /// A copy of the metadata does not know which originals were written since, so none may stand in for its forks.
    pub(super) fn distrust_all(&mut self) {
        for (fork, descent) in &std::mem::take(self).without_retired() {
            self.add(*fork, Descent { sequence: UNPROVEN, ..*descent });
        }
    }

    fn without_retired(mut self) -> CowMap<ChunkId, Descent> {
        self.retired.clone().keys().for_each(|chunk| self.remove(*chunk));
        self.descents
    }

    pub(super) fn load(&mut self, rows: AncestryRows) {
        match rows {
            AncestryRows::Descents(rows) => {
                rows.into_iter().for_each(|(fork, descent)| self.add(fork, descent))
            }
            AncestryRows::Writable(rows) => self.writable.extend(rows),
            AncestryRows::Retired(rows) => self.retired.extend(rows),
        }
    }

    pub(super) fn write(&self, sections: &mut Sections) {
        fn block(rows: AncestryRows) -> Block {
            Block::Ancestry(Box::new(rows))
        }
        let Ancestry { descents, forks: _, writable, retired } = self.clone();
        let descents =
            of_map(descents, ROWS, |fork, row| (*fork, *row), |rows| block(AncestryRows::Descents(rows)));
        let writable =
            of_map(writable, ROWS, |id, idle| (*id, *idle), |rows| block(AncestryRows::Writable(rows)));
        let retired =
            of_map(retired, ROWS, |id, row| (*id, row.clone()), |rows| block(AncestryRows::Retired(rows)));
        sections.add(Order::Ancestry, descents);
        sections.add(Order::Ancestry, writable);
        sections.add(Order::Ancestry, retired);
    }

    /// `is_exclusive`: whether a chunk has a single file, which is no snapshot.
    pub(super) fn verify(
        &self,
        records: &Table<ChunkId, ChunkRecord>,
        deletions: &Deletions,
        is_exclusive: impl Fn(ChunkId) -> bool,
        report: &mut Report,
    ) {
        let is_known = |chunk: ChunkId| records.contains(chunk) != self.retired.contains_key(&chunk);
        let mut forks = BTreeSet::new();
        for (&fork, &Descent { original, sequence }) in &self.descents {
            forks.insert((original, fork));
            let row = format_args!("fork {fork} of chunk {original}");
            require!(report, is_known(fork) && is_known(original), ROW_HAS_CHUNK, "{row}");
            require!(report, original < fork, "an original is older than its forks", "{row}");
            let is_listed =
                sequence == UNPROVEN || !is_exclusive(original) || self.writable.contains_key(&original);
            require!(
                report,
                is_listed,
                "an original that a file can write to is listed as writable",
                "{row}"
            );
        }
        report.compare("the index of forks follows from their originals", &self.forks, &forks);
        for chunk in self.writable.keys().chain(self.retired.keys()) {
            require!(report, self.is_original(*chunk), "an original has a fork", "chunk {chunk}");
        }
        for (&chunk, Retired { servers, .. }) in &self.retired {
            let is_pending = !servers.is_empty() && servers.iter().all(|cs| deletions.contains(*cs, chunk));
            require!(
                report,
                is_pending,
                "the servers of a retired chunk have yet to delete it",
                "chunk {chunk}"
            );
        }
    }
}
