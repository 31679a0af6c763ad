//! Takes the stretches of a template apart. It was written like any disk, but now all its clones read from those servers.
//!
//! Invariant: no move takes a server above the limit of its window, and the windows are fixed. So moves end.

use super::{ABOVE_MEAN, Branch, Layout, MEMBERS_PER_CHECK};
use crate::master::chunks::repair::planner::Planner;
use crate::master::chunks::scheduler::Priority;
use crate::master::chunks::stretches::Stretch;
use crate::state::{ChunkView, queries};
use shards::Timestamp;
use std::collections::BTreeMap;
use std::time::Duration;
use wire::{CsId, FileId};

/// The chunks of a file are judged so many at a time.
const WINDOW: u32 = 32;
/// Any server may have so many of them. Chance alone rarely gives it more.
const MIN_LIMIT: usize = 4;
/// Each family of a template asks for it, and asks again while its forks move.
const PAUSE: Duration = Duration::from_secs(60);

#[derive(Default)]
pub struct Templates {
    /// With the index at which each goes on.
    due: BTreeMap<FileId, u32>,
    done_at: BTreeMap<FileId, Timestamp>,
}

impl Templates {
    /// The file has a chunk that many disks have forked.
    pub fn request(&mut self, file: FileId) {
        if !self.done_at.contains_key(&file) {
            self.due.entry(file).or_default();
        }
    }

    pub fn plan(&mut self, planner: &mut Planner<'_, '_>) {
        let (state, now) = (planner.world.state, planner.world.now);
        self.done_at.retain(|_, at| now.since(*at) < PAUSE);
        while planner.checks > 0
            && let Some((file, from)) = self.due.pop_first()
        {
            planner.checks = planner.checks.saturating_sub(WINDOW as usize / MEMBERS_PER_CHECK);
            let first =
                queries::chunk_ids_of(state, file, from).next().map(|(index, _)| index - index % WINDOW);
            if first.is_some_and(|first| !spread_window(file, first, planner)) {
                self.due.insert(file, from);
                return;
            }
            match first.and_then(|first| first.checked_add(WINDOW)) {
                Some(next) => _ = self.due.insert(file, next),
                None => _ = self.done_at.insert(file, now),
            }
        }
    }
}

/// False if some moves have to be planned later.
fn spread_window(file: FileId, first: u32, planner: &mut Planner<'_, '_>) -> bool {
    let (world, state) = (planner.world, planner.world.state);
    let is_of_template = |view: &ChunkView| {
        let set = Vec::from_iter(view.in_sync());
        view.is_shared
            && Stretch::at(file, view.index, &set, &view.policy, world.pool, state).is_some()
            && !queries::is_own_chunk(state, file, view.chunk)
    };
    let chunks = queries::chunk_ids_of(state, file, first).take_while(|(index, _)| index - first < WINDOW);
    let views = chunks.filter_map(|(_, chunk)| state.chunk(chunk)).filter(is_of_template);
    let branches: Vec<Branch> = views.filter_map(|view| Branch::of(vec![view.chunk], planner)).collect();
    let mut counts = BTreeMap::<CsId, usize>::new();
    branches.iter().flat_map(|branch| &branch.set).for_each(|cs| *counts.entry(*cs).or_default() += 1);
    let Some(server) = counts.keys().next().and_then(|cs| world.servers.get(cs)) else { return true };
    let mean = counts.values().sum::<usize>() as f64 / world.pool.servers_of(server.tier).max(1) as f64;
    let mut layout = Layout { branches, counts, limit: MIN_LIMIT.max((ABOVE_MEAN * mean).ceil() as usize) };
    for at in 0..layout.branches.len() {
        let mut leavers = layout.branches[at].set.clone();
        leavers.retain(|cs| layout.count(*cs) > layout.limit);
        if leavers.is_empty() || !layout.branches[at].is_free {
            continue;
        }
        if !planner.moves.takes_more(Priority::Rebalance) || planner.look().is_none() {
            return false;
        }
        // The others have the same servers, and would find none either.
        if layout.relocate(&[at], &leavers, &|_| true, planner).is_none() {
            break;
        }
    }
    true
}
