//! Turns the steps of a plan into records, in order, with many reads in flight.

use super::plan::Step;
use super::site::Site;
use super::stream::{PIECE_BYTES, Record};
use super::{MAX_BYTES, MAX_REQUESTS};
use client::ClientError;
use client::changes::Change;
use shards::Buf;
use std::collections::VecDeque;
use std::ops::Range;
use std::sync::mpsc::{Receiver, sync_channel};
use wire::mds_api::LeaseMode;

/// The sender could not read a file from this offset on.
pub struct Unreadable {
    pub offset: u64,
    pub error: ClientError,
}

/// Gives `take` the records of a step, each with the offset up to which its file is complete then. Unless `offset` is 0,
/// the file is made already, and complete up to there.
pub fn send<E: From<Unreadable>>(
    site: &Site,
    step: &Step,
    offset: u64,
    take: &mut dyn FnMut(Record, u64) -> Result<(), E>,
) -> Result<(), E> {
    let at = |offset| move |error| Unreadable { offset, error };
    let changes = step.data.as_ref().map_or(Ok(&[][..]), |data| data.changes.as_deref());
    let changes = changes.map_err(|error| at(offset)(error.clone()))?;
    if offset == 0 {
        take(step.record.clone(), 0)?;
    }
    let Some(data) = step.data.as_ref().filter(|_| !changes.is_empty()) else { return Ok(()) };
    let file = site.cluster.open_id(data.file.attr.file, LeaseMode::Read).map_err(at(offset))?;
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
                file.submit_read(range.start, length as usize, Box::new(move |read| drop(tell.send(read))));
                hear
            });
            reads.push_back((range, read));
        }
        let Some((range, read)) = reads.pop_front() else { break };
        let Some(read) = read else {
            take(Record::Hole { range: range.clone() }, range.end)?;
            continue;
        };
        let stopped = Err(ClientError::Closed("the client has stopped"));
        let data = read.recv().unwrap_or(stopped).map_err(at(range.start))?;
        if data.len() as u64 != range.end - range.start {
            let detail = format!("the file ends before byte {}", range.end);
            return Err(at(range.start)(ClientError::Io { detail }).into());
        }
        in_flight -= data.len() as u64;
        take(Record::Data { offset: range.start, data }, range.end)?;
    }
    Ok(file.close().map_err(at(offset))?)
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
