//! Turns a plan into records, in order, with many reads in flight.

use super::plan::Plan;
use super::site::{Site, about};
use super::stream::{PIECE_BYTES, Record};
use super::{MAX_BYTES, MAX_REQUESTS};
use crate::Outcome;
use client::changes::Change;
use shards::Buf;
use std::collections::VecDeque;
use std::ops::Range;
use std::sync::mpsc::{Receiver, sync_channel};
use wire::mds_api::LeaseMode;

/// All steps before `step` are done. Unless `offset` is 0, that step's file is made, and complete up to there.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, serde::Serialize, serde::Deserialize)]
pub struct Position {
    pub step: usize,
    pub offset: u64,
}

/// Gives `take` the records behind `from`, each with the position that it leads to.
pub fn send(
    site: &Site,
    plan: &Plan,
    from: Position,
    take: &mut dyn FnMut(Record, Position) -> Outcome,
) -> Outcome {
    for (index, step) in plan.steps.iter().enumerate().skip(from.step) {
        let offset = if index == from.step { from.offset } else { 0 };
        if offset == 0 {
            let is_done = step.changes().is_empty();
            take(step.record.clone(), Position { step: index + usize::from(is_done), offset })?;
        }
        let (Some((file, changes)), Record::Make { path, .. }) = (&step.data, &step.record) else { continue };
        if changes.is_empty() {
            continue;
        }
        let file = site.cluster.open_id(*file, LeaseMode::Read).map_err(about(path))?;
        let mut pieces = changes.iter().flat_map(|change| pieces(change, offset));
        let mut reads: VecDeque<(Range<u64>, Option<Receiver<client::Result<Buf>>>)> = VecDeque::new();
        let mut in_flight = 0;
        loop {
            while reads.len() < MAX_REQUESTS
                && in_flight < MAX_BYTES
                && let Some(Change { range, is_hole }) = pieces.next()
            {
                let read = (!is_hole).then(|| {
                    let ((tell, hear), length) = (sync_channel(1), range.end - range.start);
                    in_flight += length;
                    // After an error nobody listens any more.
                    file.submit_read(
                        range.start,
                        length as usize,
                        Box::new(move |read| drop(tell.send(read))),
                    );
                    hear
                });
                reads.push_back((range, read));
            }
            let Some((range, read)) = reads.pop_front() else { break };
            let behind = Position { step: index, offset: range.end };
            let Some(read) = read else {
                take(Record::Hole { range }, behind)?;
                continue;
            };
            let data = read.recv().map_err(|_| "the client has stopped")?.map_err(about(path))?;
            if data.len() as u64 != range.end - range.start {
                return Err(format!("{path}: the file ends before byte {}", range.end));
            }
            in_flight -= data.len() as u64;
            take(Record::Data { offset: range.start, data }, behind)?;
        }
        file.close().map_err(about(path))?;
    }
    Ok(())
}

/// The part of a change from `offset` on. Its data is cut at the multiples of [`PIECE_BYTES`].
fn pieces(change: &Change, offset: u64) -> impl Iterator<Item = Change> {
    let (mut at, end, is_hole) = (change.range.start.max(offset), change.range.end, change.is_hole);
    std::iter::from_fn(move || {
        let range = at..if is_hole { end } else { end.min((at / PIECE_BYTES + 1) * PIECE_BYTES) };
        at = at.max(range.end);
        (!range.is_empty()).then_some(Change { range, is_hole })
    })
}
