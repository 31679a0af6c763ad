//! The range locks of one chunk, by which requests on overlapping blocks take effect in the order of submission.

use crate::ranges::overlaps;
use crate::store::request::{Lock, Request};
use std::collections::VecDeque;

#[derive(Default)]
pub struct Locks {
    /// Of requests in progress, with their ids. Most end in the order in which they began.
    held: VecDeque<(u64, Lock)>,
    /// How many of `held` are for writing.
    writers: u32,
    /// Requests that wait for overlapping ones, in order.
    queued: VecDeque<(Lock, Request)>,
}

impl Locks {
    pub fn is_idle(&self) -> bool {
        self.held.is_empty() && self.queued.is_empty()
    }

    pub fn has_queue(&self) -> bool {
        !self.queued.is_empty()
    }

    pub fn held(&self) -> impl Iterator<Item = &Lock> {
        self.held.iter().map(|(_, lock)| lock)
    }

    /// The locks that are held, then those that are waited for.
    #[inline]
    pub fn all(&self) -> impl Iterator<Item = &Lock> {
        self.held().chain(self.queued.iter().map(|(lock, _)| lock))
    }

    /// False spares each read of a deep queue a look at all the others.
    fn may_have_writer(&self) -> bool {
        self.writers > 0 || self.has_queue()
    }

    pub fn has_delete(&self) -> bool {
        self.may_have_writer() && self.all().any(Lock::deletes)
    }

    pub fn must_wait(&self, lock: &Lock) -> bool {
        (lock.writes || self.may_have_writer()) && self.all().any(|other| conflict(lock, other))
    }

    pub fn enqueue(&mut self, lock: Lock, request: Request) {
        self.queued.push_back((lock, request));
    }

    pub fn hold(&mut self, id: u64, lock: Lock) {
        shards::slow_assert!(
            !self.held().any(|other| conflict(&lock, other)),
            "overlapping requests run at once"
        );
        self.writers += u32::from(lock.writes);
        self.held.push_back((id, lock));
    }

    #[inline]
    pub fn release(&mut self, id: u64) {
        let at = self.held.iter().position(|(holder, _)| *holder == id);
        let (_, lock) = at.and_then(|at| self.held.remove(at)).expect("a request holds its lock");
        self.writers -= u32::from(lock.writes);
    }

    /// Takes the first queued request that conflicts with nothing in progress or ahead of it.
    pub fn next_startable(&mut self) -> Option<Request> {
        let at = (0..self.queued.len()).find(|&at| {
            !self.all().take(self.held.len() + at).any(|other| conflict(&self.queued[at].0, other))
        })?;
        self.queued.remove(at).map(|(_, request)| request)
    }

    pub fn shrink_to_fit(&mut self) {
        self.held.shrink_to_fit();
        self.queued.shrink_to_fit();
    }
}

fn conflict(a: &Lock, b: &Lock) -> bool {
    (a.writes || b.writes) && overlaps(&a.blocks, &b.blocks)
}
