//! Tells from the reports of shards which chunks are due for a job, and when a shard is to remind the master of one
//! (docs/internals/space.md, "Reminders").
//!
//! Invariant: a chunk is confirmed only if the log has a measurement from after its last trim, and no job is due for it, now
//! or by age alone.

use super::super::cost::{self, Verdict, min_blocks};
use super::super::{Notice, retry_after_s};
use super::{Converter, Order, base_of_related_clones, encode_after, has_lost_blocks, is_unfit};
use crate::master::servers::Servers;
use crate::server::Context;
use crate::state::{ChunkView, Link, Stage, State, Wish, queries};
use shards::Timestamp;
use std::time::Duration;
use wire::ChunkId;
use wire::coding::EXTENT_BLOCKS;
use wire::space::Reminder;

/// A chunk that only has to grow older is checked so often in `mds.encode.after`, within these limits.
const CHECKS_PER_AGE: u64 = 16;
const WAIT_S: std::ops::RangeInclusive<u64> = 1..=3600;
const RESUMED_PER_TICK: usize = 128;
const RESUME_EVERY: Duration = Duration::from_secs(10);

/// When a chunk needs its next job, unless it changes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Due {
    Now,
    WhenOlder,
    Never,
}

/// How far the master has come through the conversions that have begun.
#[derive(Default)]
pub(super) struct Resumed {
    after: ChunkId,
    again_at: Timestamp,
}

/// Whether the last count differs so much from the last measurement that a new one would be logged.
fn is_outdated(chunk: ChunkId, link: Link, state: &State) -> bool {
    let (chunks, measured) = (state.chunks(), link.usage.extents);
    let sealed = chunks.coded().base(link.base).and_then(|record| record.sealed.as_ref());
    chunks.count_of(chunk).zip(sealed).is_some_and(|(stored, sealed)| {
        let counted = u32::from(stored.count().held).saturating_sub(1); // The header takes an extent.
        counted.abs_diff(measured) > sealed.data_extents / 64 || measured == 0 && counted > 0
    })
}

impl Converter {
    /// `None` confirms the chunk.
    pub fn on_notice(&mut self, notice: Notice, servers: Servers<'_>, cx: &Context<'_>) -> Option<Reminder> {
        let (state, chunk) = (cx.state, notice.chunk());
        let view = state.chunk(chunk)?;
        let link = state.chunks().coded().base_link(chunk).filter(|link| link.stage != Stage::Sealing);
        let wait_s =
            (encode_after(state).as_secs() / CHECKS_PER_AGE).clamp(*WAIT_S.start(), *WAIT_S.end()) as u32;
        let needs_check = match (notice, link) {
            (Notice::Counted { is_trimmed, .. }, Some(link)) => {
                let is_needed = is_trimmed || link.stage == Stage::Coded && is_outdated(chunk, link, state);
                if is_needed {
                    self.unsettle(chunk);
                }
                is_needed
            }
            (Notice::Reminded(reminder), Some(_)) => reminder.needs_check && self.awaits_measurement(&view),
            // Its last seal has found too little data. A seal for each write would fill the log.
            (Notice::Counted { is_new: true, .. }, None) if self.is_settled(chunk) => {
                return Some(Reminder { chunk, after_s: wait_s, needs_check: true });
            }
            (Notice::Reminded(Reminder { needs_check: true, .. }), None) => {
                self.seen.entry(chunk).and_modify(|seen| seen.is_settled = false);
                false
            }
            (_, None) => false,
        };
        let after_s = match if needs_check { Due::Now } else { self.due(&view, servers, cx) } {
            Due::Now => {
                self.add(chunk);
                retry_after_s(notice)
            }
            Due::WhenOlder => wait_s,
            Due::Never => return None,
        };
        Some(Reminder { chunk, after_s, needs_check })
    }

    /// Whether a chunk will need a job of which this master's lists know nothing.
    pub fn has_unlisted_work(&self, chunk: ChunkId, servers: Servers<'_>, cx: &Context<'_>) -> bool {
        !self.is_listed(chunk)
            && cx.state.chunk(chunk).is_some_and(|view| self.due(&view, servers, cx) != Due::Never)
    }

    /// Takes up the conversions that an earlier master has begun, or that have had to wait.
    pub fn resume(&mut self, state: &State, now: Timestamp) {
        if now < self.resumed.again_at {
            return;
        }
        let next = Vec::from_iter(
            state.chunks().coded().converting_after(self.resumed.after).take(RESUMED_PER_TICK),
        );
        self.resumed = match next.get(RESUMED_PER_TICK - 1) {
            Some(last) => Resumed { after: *last, again_at: now },
            None => Resumed { after: ChunkId(0), again_at: now.after(RESUME_EVERY) },
        };
        next.into_iter().for_each(|chunk| self.add(chunk));
    }

    /// A chunk stays in its list until the result of its job is applied.
    fn is_listed(&self, chunk: ChunkId) -> bool {
        self.todo.chunks.contains(&chunk) || self.begun.chunks.contains(&chunk)
    }

    pub(super) fn is_settled(&self, chunk: ChunkId) -> bool {
        self.seen.get(&chunk).is_some_and(|seen| seen.is_settled)
    }

    fn unsettle(&mut self, chunk: ChunkId) {
        let seen = self.seen.entry(chunk).or_default();
        (seen.is_settled, seen.measured_at) = (false, None);
    }

    /// Asks for the measurement again if it was lost: with a master, with a session, or as an entry for an old epoch.
    fn awaits_measurement(&mut self, view: &ChunkView) -> bool {
        let chunk = view.chunk;
        if self.is_listed(chunk) {
            return true;
        }
        let is_lost = self.seen.get(&chunk).is_none_or(|seen| seen.measured_at != Some(view.epoch));
        if is_lost {
            self.unsettle(chunk);
        }
        is_lost
    }

    fn due(&self, view: &ChunkView, servers: Servers<'_>, cx: &Context<'_>) -> Due {
        let (state, chunk) = (cx.state, view.chunk);
        let wish = queries::wish_of_chunk(state, chunk);
        let is_small = || {
            let counted = state.chunks().count_of(chunk).map(|stored| u32::from(stored.count().held));
            counted.is_some_and(|extents| extents * EXTENT_BLOCKS < min_blocks(state))
                || self.is_settled(chunk)
                || is_unfit(view, state)
        };
        match state.chunks().coded().base_link(chunk) {
            Some(link) if Order::of(chunk, link, state) != Order::Measure => Due::Now,
            Some(link) if cost::verdict(view, link, wish, false, state) == Verdict::Keep => Due::Never,
            Some(link) if self.verdict(view, link, wish, cx) == Verdict::Keep => Due::WhenOlder,
            Some(_) => Due::Now,
            None if !matches!(wish, Wish::Coded(_)) || is_small() || has_lost_blocks(chunk, state) => {
                Due::Never
            }
            None if self.is_due(view, cx) || base_of_related_clones(chunk, servers).is_some() => Due::Now,
            None => Due::WhenOlder,
        }
    }
}
