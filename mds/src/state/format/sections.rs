//! Cuts a copy of a table into blocks.

use super::Block;
use crate::state::table::{Id, Table};
use base::cow::{CowMap, CowSet};
use std::collections::VecDeque;
use std::ops::Bound::{Excluded, Unbounded};

/// Rows of a block: takes half a millisecond.
pub(in crate::state) const ROWS: usize = 4096;
/// The same for sessions and events, whose rows are long.
pub(in crate::state) const FEW_ROWS: usize = 64;
/// A block of files ends once their attributes and lists of chunks come to this size.
const LONG_BYTES: usize = 8 << 20;

/// Returns the next block of its kind until there is none.
pub(in crate::state) type Section = Box<dyn FnMut() -> Option<Block>>;

/// The order of the tables in a snapshot. Digests depend on it, and servers of two releases compare these.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::state) enum Order {
    Head,
    Level,
    Recoveries,
    ChangedFiles,
    Rights,
    TokenPurposes,
    Properties,
    Names,
    InSyncUntil,
    BelowMinimumSince,
    HadInSync,
    Gone,
    Sessions,
    Fences,
    Revoking,
    Locks,
    Holders,
    Owners,
    Trash,
    Events,
    Journals,
    Links,
    Flags,
    PendingDeletes,
    Frozen,
    Coded,
    TenantSnapshots,
    Reclaiming,
    Rollback,
    Abandoned,
    Drives,
    ToolAnswers,
    Sharers,
    Forks,
    Families,
    Ancestry,
    Guests,
    Inodes,
    Chunks,
    Maintenance,
    Space,
    Usage,
    RingPositions,
    Sites,
    Audit,
    End,
}

/// How to write the rows that each server enters at its own pace.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::state) enum Layout {
    AsHeld,
    /// The same bytes on every server, for which all of them are entered first.
    Canonical,
}

/// The tables that are still to be written, in their order.
#[derive(Default)]
pub(in crate::state) struct Sections(VecDeque<(Order, Section)>);

impl Sections {
    /// A section comes behind those with the same order.
    pub fn add(&mut self, order: Order, section: Section) {
        self.0.insert(self.0.partition_point(|(other, _)| *other <= order), (order, section));
    }

    pub fn next_block(&mut self) -> Option<Block> {
        while let Some((_, section)) = self.0.front_mut() {
            if let Some(block) = section() {
                return Some(block);
            }
            // Frees this section's part of the copy.
            self.0.pop_front();
        }
        None
    }
}

pub(in crate::state) fn once(block: Block) -> Section {
    let mut block = Some(block);
    Box::new(move || block.take())
}

pub(in crate::state) fn of_map<K: Ord + Clone + 'static, V: Clone + 'static, R: 'static>(
    map: CowMap<K, V>,
    limit: usize,
    row: fn(&K, &V) -> R,
    block: fn(Vec<R>) -> Block,
) -> Section {
    let mut last: Option<K> = None;
    Box::new(move || {
        let from = last.take().map_or(Unbounded, Excluded);
        let mut rows = Vec::new();
        for (key, value) in map.range((from, Unbounded)).take(limit) {
            rows.push(row(key, value));
            last = Some(key.clone());
        }
        last.as_ref()?;
        Some(block(rows))
    })
}

pub(in crate::state) fn of_set<K: Ord + Copy + 'static>(
    set: CowSet<K>,
    block: fn(Vec<K>) -> Block,
) -> Section {
    let mut last: Option<K> = None;
    Box::new(move || {
        let from = last.map_or(Unbounded, Excluded);
        let rows: Vec<_> = set.range((from, Unbounded)).take(ROWS).copied().collect();
        last = rows.last().copied().or(last);
        (!rows.is_empty()).then(|| block(rows))
    })
}

pub(in crate::state) fn of_table<K: Id + 'static, V: Clone + 'static>(
    mut table: Table<K, V>,
    long_bytes: fn(&V) -> usize,
    block: fn(Vec<(K, V)>) -> Block,
) -> Section {
    let mut next = 0;
    Box::new(move || {
        let mut before = 0;
        let rows = table.range(K::of(next)).take(ROWS).take_while(|(_, value)| {
            let has_room = before < LONG_BYTES;
            before += long_bytes(value);
            has_room
        });
        let rows: Vec<_> = rows.map(|(id, value)| (id, value.clone())).collect();
        next = rows.last()?.0.number() + 1;
        table.forget_before(K::of(next));
        Some(block(rows))
    })
}
