//! The table of requests that wait, and the queue of what may go on.
//!
//! Invariants:
//! - a request is in the table exactly while it waits, and ids are never used again;
//! - what is woken runs in the order of waking.

use super::task::Task;
use super::value::{Caller, Ended, Payload};
use super::{Request, RequestId};
use crate::core::actions::Action;
use crate::error::Result;
use shards::Timestamp;
use shards::numbers::ByNumber;
use std::collections::VecDeque;

/// Who gets a request's result.
pub enum Waiter {
    Caller(Caller),
    /// The request of which it is a step.
    Parent(RequestId),
    Nobody,
}

pub struct Row {
    pub task: Task,
    pub request: Request,
    pub waiter: Waiter,
}

pub enum Ready {
    Request(RequestId, Ended),
    Action(Action),
}

#[derive(Default)]
pub struct Requests {
    rows: ByNumber<RequestId, Row>,
    ready: VecDeque<Ready>,
    last_id: u64,
}

impl Requests {
    pub fn new_task(&mut self, now: Timestamp) -> Task {
        self.last_id += 1;
        Task::new(RequestId(self.last_id), now)
    }

    pub fn park(&mut self, row: Row) {
        let before = self.rows.insert(row.task.id(), row);
        assert!(before.is_none(), "a request has one row");
    }

    /// `None`: the request has ended, as one may that waits for several things.
    pub fn take(&mut self, id: RequestId) -> Option<Row> {
        self.rows.remove(&id)
    }

    pub fn rows(&self) -> impl Iterator<Item = &Row> {
        self.rows.values()
    }

    /// The request of which a waiting one is a step, or that one itself.
    pub fn root_of(&self, mut id: RequestId) -> RequestId {
        while let Some(Row { waiter: Waiter::Parent(parent), .. }) = self.rows.get(&id) {
            id = *parent;
        }
        id
    }

    /// Ends a request's wait. It goes on after those that were woken before.
    pub fn wake<T: Payload>(&mut self, id: RequestId, result: Result<T>) {
        self.wake_with(id, Ended::with(result));
    }

    pub fn wake_with(&mut self, id: RequestId, ended: Ended) {
        self.ready.push_back(Ready::Request(id, ended));
    }

    pub fn wake_all(&mut self, ids: impl IntoIterator<Item = RequestId>, result: Result<()>) {
        ids.into_iter().for_each(|id| self.wake(id, result.clone()));
    }

    /// Runs `action` after the requests that were woken before.
    pub fn soon(&mut self, action: Action) {
        self.ready.push_back(Ready::Action(action));
    }

    pub fn next_ready(&mut self) -> Option<Ready> {
        self.ready.pop_front()
    }
}
