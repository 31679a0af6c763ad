//! Ends the requests of a front end whose guest has gone ([`crate::Queue::withdraw`]).
//!
//! Invariant: a change that a chunk server may still carry out goes on, so that the next guest can't read its blocks
//! before it lands. The lane asks again at each tick, and so the control node remembers nothing.

use super::{Request, RequestId};
use crate::core::context::Context;
use crate::core::transfers;
use crate::error::WITHDRAWN;
use std::collections::BTreeSet;
use std::time::Duration;

/// `tickets` are those of `lane`. Requests that are younger than `min_age` go on.
pub fn withdraw(cx: &mut Context, lane: usize, tickets: &BTreeSet<u64>, min_age: Duration) {
    let now = cx.io.now();
    let mut roots = BTreeSet::new();
    let mut files = BTreeSet::new();
    let mut ended = BTreeSet::new();
    let mut reads = BTreeSet::new();
    for row in cx.requests.rows() {
        let ticket = match &row.request {
            Request::Perform(perform, _) => perform.ticket,
            Request::Retry(retry, _) => Some(retry.ticket),
            Request::Gate(gate, _) => gate.ticket(),
            Request::Read(..) => {
                reads.insert(row.task.id());
                None
            }
            _ => None,
        };
        if ticket.is_some_and(|ticket| ticket.lane == lane && tickets.contains(&ticket.request))
            && now.since(row.task.began()) >= min_age
        {
            roots.insert(row.task.id());
            files.extend(row.request.file());
            if matches!(row.request, Request::Gate(..)) {
                ended.insert(row.task.id());
            }
        }
    }
    let is_withdrawn = |id: &RequestId| roots.contains(&cx.requests.root_of(*id));
    let parts =
        cx.transfers.part_ids(|part| part.may_be_dropped() && is_withdrawn(&cx.transfers.waiter_of(part)));
    let mut granted = Vec::new();
    for file in files {
        // A change that waits for a limit is done already. If it left the queue, reconnecting would evade the limit.
        ended.extend(cx.throttles.remove(file, |id| reads.contains(id) && is_withdrawn(id)));
        if let Some(f) = cx.files.get_mut(file) {
            let cancelled = f.changes.cancel_lock_waiters(is_withdrawn);
            ended.extend(cancelled.removed);
            granted.extend(cancelled.granted);
        }
    }
    cx.requests.wake_all(ended, Err(WITHDRAWN));
    cx.requests.wake_all(granted, Ok(()));
    for part in parts {
        transfers::end(cx, part, Err(WITHDRAWN));
    }
}
