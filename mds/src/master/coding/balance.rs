//! Moves fragments from full servers to empty ones of the same tier, while their used shares differ by more than
//! `mds.balance.margin`.
//!
//! Invariant: a move brings two servers closer even if all moves before it are complete, which their reports may not show
//! yet. So moves come to an end.

use crate::master::placement::{CsView, Deviation};
use crate::master::servers::Servers;
use crate::state::config;
use shards::Timestamp;
use shards::sorted::SortedMap;
use std::time::Duration;
use wire::CsId;
use wire::mds_api::ReplicaPolicy;

/// A finished move still counts for this long, until the reports of both servers include it.
const SETTLE: Duration = Duration::from_secs(5);
/// One that is not heard of again counts for this long.
const MOVE_TIMEOUT: Duration = Duration::from_secs(120);

struct Move {
    from: CsId,
    to: CsId,
    bytes: u64,
    has_ended: bool,
    counts_until: Timestamp,
}

#[derive(Default)]
pub(super) struct Balance {
    margin: f64,
    /// The servers that are fuller than another by more than the margin.
    too_full: Vec<CsId>,
    moves: Vec<Move>,
}

impl Balance {
    /// The used share of a server's space, after its moves.
    fn level(&self, view: &CsView) -> f64 {
        let sum = |is_its: &dyn Fn(&Move) -> bool| {
            self.moves.iter().filter(|m| is_its(m)).map(|m| m.bytes as f64).sum::<f64>()
        };
        let used = view.total_bytes.saturating_sub(view.free_bytes) as f64;
        (used + sum(&|m| m.to == view.cs) - sum(&|m| m.from == view.cs)) / view.total_bytes.max(1) as f64
    }

    /// `is_calm`: nothing else has to move.
    pub fn measure(&mut self, views: &SortedMap<CsId, CsView>, is_calm: bool, servers: Servers<'_>) {
        self.moves.retain(|m| servers.now < m.counts_until);
        self.margin = servers.state.config_number(config::BALANCE_MARGIN_PERCENT) as f64 / 100.0;
        self.too_full.clear();
        if !is_calm || self.margin == 0.0 {
            return;
        }
        let mut lowest: SortedMap<u8, f64> = SortedMap::new();
        for view in views.values().filter(|view| servers.may_take_more(view)) {
            let lowest = lowest.entry(view.tier).or_insert(f64::INFINITY);
            *lowest = lowest.min(self.level(view));
        }
        let is_too_full =
            |view: &&CsView| lowest.get(&view.tier).is_some_and(|low| self.level(view) - low > self.margin);
        self.too_full = views.values().filter(is_too_full).map(|view| view.cs).collect();
    }

    pub fn is_too_full(&self, cs: CsId) -> bool {
        self.too_full.binary_search(&cs).is_ok()
    }

    /// The best move of a fragment of this size, as (from, to). It counts as begun.
    pub fn next_move(
        &mut self,
        set: &[&CsView],
        targets: &[&CsView],
        policy: &ReplicaPolicy,
        bytes: u64,
        now: Timestamp,
    ) -> Option<(CsId, CsId)> {
        let mut best: Option<(f64, CsId, CsId)> = None;
        for from in set.iter().filter(|view| self.is_too_full(view.cs)) {
            for to in targets.iter().filter(|view| view.tier == from.tier) {
                let difference = self.level(from) - self.level(to);
                let pays = difference
                    > self
                        .margin
                        .max(2.0 * bytes as f64 / from.total_bytes.min(to.total_bytes).max(1) as f64);
                let moved =
                    || set.iter().copied().filter(|view| view.cs != from.cs).chain([*to]).collect::<Vec<_>>();
                if pays
                    && best.is_none_or(|best| difference > best.0)
                    && Deviation::of(&moved(), policy) <= Deviation::of(set, policy)
                {
                    best = Some((difference, from.cs, to.cs));
                }
            }
        }
        let (_, from, to) = best?;
        self.moves.push(Move { from, to, bytes, has_ended: false, counts_until: now.after(MOVE_TIMEOUT) });
        Some((from, to))
    }

    pub fn move_ended(&mut self, to: CsId, now: Timestamp) {
        if let Some(ended) = self.moves.iter_mut().find(|m| m.to == to && !m.has_ended) {
            (ended.has_ended, ended.counts_until) = (true, now.after(SETTLE));
        }
    }
}
