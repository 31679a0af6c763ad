//! The completions that wait for each front end of a lane.

use super::request::{Completion, Outcome};
use super::slots::Slots;
use crate::error::Result;
use std::collections::VecDeque;
use std::time::Duration;

/// Where one front end takes its completions.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Port(u64);

/// Who gets the completion of a request.
#[derive(Clone, Copy)]
pub(super) struct Caller {
    port: Port,
    tag: u64,
}

#[derive(Default)]
struct Completions {
    ready: VecDeque<Completion>,
    submitted: u64,
    taken: u64,
    /// Its requests are withdrawn at this age.
    withdraws_at: Option<Duration>,
}

#[derive(Default)]
pub(super) struct Ports(Slots<Completions>);

impl Ports {
    pub fn open(&mut self) -> Port {
        Port(self.0.insert(Completions::default))
    }

    pub fn close(&mut self, port: Port) {
        self.0.take(port.0);
    }

    /// Counts a new request of an open port.
    #[inline]
    pub fn enter(&mut self, port: Port, tag: u64) -> Caller {
        self.0.get_mut(port.0).expect("a queue's port is open").submitted += 1;
        Caller { port, tag }
    }

    #[inline(always)]
    pub fn complete(&mut self, Caller { port, tag }: Caller, result: Result<Outcome>) {
        if let Some(completions) = self.0.get_mut(port.0) {
            completions.ready.push_back(Completion { tag, result });
        }
    }

    #[inline]
    pub fn completion(&mut self, port: Port) -> Option<Completion> {
        let completions = self.0.get_mut(port.0)?;
        let completion = completions.ready.pop_front()?;
        completions.taken += 1;
        Some(completion)
    }

    #[inline]
    pub(crate) fn has_completions(&self, port: Port) -> bool {
        self.0.get(port.0).is_some_and(|completions| !completions.ready.is_empty())
    }

    /// Requests that were submitted, and whose completions were not taken yet.
    pub fn pending(&self, port: Port) -> usize {
        self.0.get(port.0).map_or(0, |completions| (completions.submitted - completions.taken) as usize)
    }

    pub fn withdraw(&mut self, port: Port, min_age: Duration) {
        self.0[port.0].withdraws_at = Some(min_age);
    }

    /// The age at which the caller's request is withdrawn, if it is.
    pub(crate) fn withdraws_at(&self, caller: Caller) -> Option<Duration> {
        self.0.get(caller.port.0)?.withdraws_at
    }

    pub fn submitted(&self, port: Port) -> u64 {
        self.0.get(port.0).map_or(0, |completions| completions.submitted)
    }
}
