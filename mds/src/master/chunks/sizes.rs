//! The space that replicas take, and what moving them frees and takes (docs/internals/placement.md, "Sizes").
//!
//! The state has the primary's last count of each chunk (docs/internals/space.md), so a size costs a few lookups. Where a count
//! leaves doubt, a move is taken to free little and to take much: then no move looks better than it is.

use super::scan_budget::Visits;
use crate::master::servers::Servers;
use crate::state::{BaseRecord, Stage, State, queries};
use shards::mutant::{Mutant, on};
use std::collections::{BTreeMap, BTreeSet};
use wire::extents::EXTENT_BYTES;
use wire::space::CountQuery;
use wire::{ChunkId, CsId};

/// The forks of a chunk, and the related clones on each side of it, that are looked at.
const REACH: usize = 128;

/// Of one replica. That of a coded chunk is its overlay.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Size {
    /// What it takes on a server without related clones.
    pub held_bytes: u64,
    /// The part that it has not inherited from its original. All, if its primary could not compare the two.
    pub own_bytes: u64,
    /// Otherwise both are guesses.
    is_counted: bool,
}

impl Size {
    /// `None` until a server has counted the chunk. None counts a file below 1 MiB.
    pub fn of(chunk: ChunkId, state: &State) -> Option<Size> {
        let chunks = state.chunks();
        let Some(stored) = chunks.count_of(chunk) else {
            let link = chunks.coded().base_link(chunk).filter(|link| link.stage == Stage::Coded)?;
            let bytes = u64::from(link.usage.extents) * EXTENT_BYTES;
            return Some(Size { held_bytes: bytes, own_bytes: bytes, is_counted: true });
        };
        let (count, original) = (stored.count(), chunks.ancestry().original_of(chunk));
        let is_compared =
            original.is_some() && stored.has_original_of(CountQuery { chunk, original, shared: None });
        let [held_bytes, own_bytes] = [count.held, if is_compared { count.written } else { count.held }]
            .map(|extents| u64::from(extents) * EXTENT_BYTES);
        Some(Size { held_bytes, own_bytes, is_counted: true })
    }

    fn guessed(bytes: u64) -> Size {
        Size { held_bytes: bytes, own_bytes: bytes, is_counted: false }
    }

    fn inherited_bytes(self) -> u64 {
        self.held_bytes - self.own_bytes
    }
}

pub fn fragment_bytes(record: &BaseRecord) -> u64 {
    let extents = record.sealed.as_ref().map_or(0, |sealed| sealed.stored_extents);
    u64::from(extents).div_ceil(record.fragments.len() as u64) * EXTENT_BYTES
}

/// The most that a chunk can hold. The stored size of a file lags behind its writer.
fn largest_bytes(chunk: ChunkId, state: &State) -> u64 {
    let Some(file) = state.chunks().each_file_of(chunk).next() else { return 0 };
    let chunk_bytes = queries::chunk_bytes_of(state, file).into();
    match queries::is_written(state.namespace(), file) {
        true => chunk_bytes,
        false => {
            let size_bytes = queries::footprint(state.namespace(), file).size_bytes;
            size_bytes.max(1).next_multiple_of(EXTENT_BYTES).min(chunk_bytes)
        }
    }
}

/// What some chunks free on the server that they leave, and take on another one. Bytes.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Cost {
    pub freed: f64,
    pub taken: f64,
}

impl Cost {
    pub fn unshared(bytes: f64) -> Cost {
        Cost { freed: bytes, taken: bytes }
    }
}

/// The sizes of the replicas on one server.
#[derive(Clone, Copy)]
pub struct Sizes<'a> {
    state: &'a State,
    /// Counts the related clones that are looked at.
    visits: &'a Visits,
    cs: CsId,
    used_bytes: u64,
    /// What its replicas would take if they shared nothing.
    held_bytes: u64,
    replicas: u64,
    /// A chunk without a count is taken for at most this large.
    uncounted_bytes: u64,
}

impl<'a> Sizes<'a> {
    /// A chunk without a count is as large as it can be. For moves that can wait, and must not be undone.
    pub fn on(cs: CsId, servers: Servers<'a>, visits: &'a Visits) -> Sizes<'a> {
        let (state, space) = (servers.state, servers.registry.space(cs));
        let (used_bytes, held_bytes) = (space.used_bytes(), space.used_bytes() + space.shared_bytes);
        // A dead server does not report that it holds less and less.
        let replicas = state.chunks().replica_count(cs).max(space.chunks).max(1);
        Sizes { state, visits, cs, used_bytes, held_bytes, replicas, uncounted_bytes: used_bytes }
    }

    /// A chunk without a count has the server's mean size. For copies that have to be made.
    pub fn expected(self) -> Sizes<'a> {
        Sizes { uncounted_bytes: self.held_bytes / self.replicas, ..self }
    }

    pub fn of(&self, chunk: ChunkId) -> Size {
        if on(Mutant::BalanceByMeanSize) {
            return Size::guessed(self.used_bytes / self.replicas);
        }
        let uncounted = || Size::guessed(largest_bytes(chunk, self.state).min(self.uncounted_bytes));
        Size::of(chunk, self.state).unwrap_or_else(uncounted)
    }

    /// What a chunk adds to a server that has, or gets, the related clones that are here.
    pub fn beside_related_clones(&self, chunk: ChunkId) -> u64 {
        let size = self.of(chunk);
        // The nearest related clone before it brings what they have in common.
        match self.is_compared_here(chunk, size) || self.related_clones(chunk, Side::Before).next().is_some()
        {
            true => self.unshared_part(chunk, size),
            false => size.held_bytes,
        }
    }

    /// The cost of moving these chunks, in the order of their family, to a server. Without one: to any that lacks their family.
    pub fn cost(&self, chunks: &[ChunkId], to: Option<CsId>) -> Cost {
        Cost { freed: self.freed(chunks) as f64, taken: self.all_taken(chunks, to) as f64 }
    }

    pub fn all_taken(&self, chunks: &[ChunkId], to: Option<CsId>) -> u64 {
        self.taken(chunks, to).iter().sum()
    }

    /// What each chunk adds to the target, after those before it.
    pub fn taken(&self, chunks: &[ChunkId], to: Option<CsId>) -> Vec<u64> {
        let (all, moved) = (self.state.chunks(), BTreeSet::from_iter(chunks));
        let is_on_both = |chunk: &ChunkId| to.is_some_and(|to| all.is_on(to, *chunk)) && self.holds(*chunk);
        // How much of each original the target has from the forks of that one.
        let mut brought = BTreeMap::<ChunkId, u64>::new();
        // The copy shares what this server shares, so it is no larger than everything here.
        let mut left = self.used_bytes;
        let take = |&chunk: &ChunkId| {
            let size = self.of(chunk);
            let shared = match all.ancestry().original_of(chunk) {
                None => 0,
                Some(original)
                    if (moved.contains(&original) || is_on_both(&original))
                        && self.lends(original, chunk) =>
                {
                    size.held_bytes
                }
                Some(original) => {
                    let there = brought.entry(original).or_insert_with(|| {
                        let siblings = to.into_iter().flat_map(|_| self.forks(original)).filter(is_on_both);
                        siblings.map(|sibling| self.of(sibling).inherited_bytes()).max().unwrap_or(0)
                    });
                    std::mem::replace(there, size.inherited_bytes().max(*there))
                }
            };
            let bytes = (size.held_bytes - shared.min(size.inherited_bytes())).min(left);
            left -= bytes;
            bytes
        };
        chunks.iter().map(take).collect()
    }

    /// What no chunk that stays here needs.
    pub fn freed(&self, chunks: &[ChunkId]) -> u64 {
        let moved = BTreeSet::from_iter(chunks.iter().copied());
        let (Some(&first), Some(&last)) = (chunks.first(), chunks.last()) else { return 0 };
        let mut near =
            self.related_clones(first, Side::Before).chain(self.related_clones(first, Side::After));
        let leaves_some = !queries::knows_related_clones(self.state, first)
            || near.any(|other| !moved.contains(&other))
            || self.related_clones(last, Side::After).any(|other| !moved.contains(&other));
        if !leaves_some {
            return self.all_taken(chunks, None);
        }
        // How much of each moved chunk its forks keep here. A fork is younger than its original.
        let mut kept = BTreeMap::<ChunkId, u64>::new();
        let mut freed = 0;
        for &chunk in moved.iter().rev() {
            let keeps = |fork: ChunkId| {
                self.of(fork).inherited_bytes().min(kept.get(&fork).copied().unwrap_or(u64::MAX))
            };
            let stays = self.forks(chunk).filter(|fork| self.holds(*fork)).map(keeps).max().unwrap_or(0);
            freed += self.unshared_part(chunk, self.of(chunk)).saturating_sub(stays);
            kept.insert(chunk, stays);
        }
        freed.min(self.used_bytes)
    }

    /// The bytes that a chunk has not inherited. If its count can't tell, it shares as much as this server's chunks do.
    fn unshared_part(&self, chunk: ChunkId, size: Size) -> u64 {
        if size.inherited_bytes() > 0 || self.is_compared_here(chunk, size) {
            return size.own_bytes;
        }
        (size.held_bytes as f64 * self.used_bytes as f64 / self.held_bytes.max(1) as f64) as u64
    }

    /// Whether a chunk is counted and beside its original. Its count then tells what they share, even if that is nothing.
    fn is_compared_here(&self, chunk: ChunkId, size: Size) -> bool {
        let original = self.state.chunks().ancestry().original_of(chunk);
        size.is_counted && original.is_some_and(|original| self.holds(original))
    }

    /// A fork keeps its count when its original is coded, but the original's replicas lose what the fork has inherited.
    fn lends(&self, original: ChunkId, fork: ChunkId) -> bool {
        let base_of = |chunk| {
            let link = self.state.chunks().coded().base_link(chunk);
            link.filter(|link| link.stage != Stage::Sealing).map(|link| link.base)
        };
        base_of(original) == base_of(fork)
    }

    fn holds(&self, chunk: ChunkId) -> bool {
        self.state.chunks().is_on(self.cs, chunk)
    }

    fn forks(&self, original: ChunkId) -> impl Iterator<Item = ChunkId> {
        self.visits.count(self.state.chunks().ancestry().forks_of(original).take(REACH))
    }

    /// Those on this server, the nearest first.
    fn related_clones(&self, chunk: ChunkId, side: Side) -> impl Iterator<Item = ChunkId> {
        let [before, after] = self.state.chunks().families().related_clones(chunk);
        let others = match side {
            Side::Before => before,
            Side::After => after,
        };
        self.visits.count(others.take(REACH)).filter(|other| self.holds(*other))
    }
}

/// Of a chunk in the list of its family.
#[derive(Clone, Copy)]
enum Side {
    Before,
    After,
}
