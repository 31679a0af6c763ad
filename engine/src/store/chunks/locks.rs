//! The range locks of one chunk, by which requests on overlapping blocks take effect in the order of submission.

use crate::ranges::overlaps;
use crate::store::request::{Lock, Request};
use smallvec::SmallVec;
use std::collections::VecDeque;
use std::ops::Range;

#[derive(Default)]
pub struct Locks {
    /// Of requests in progress, with their ids, in no order. On a large disk a chunk rarely has two.
    held: SmallVec<[(u64, Lock); 1]>,
    /// How many of `held` are for writing.
    writers: u32,
    /// The lock on the first block is that of a write of no blocks.
    pub has_no_op: bool,
    /// `None` until a request has had to wait.
    queue: Option<Box<Queue>>,
}

/// Requests that wait for overlapping ones, in order.
type Queue = VecDeque<(Lock, Request)>;

impl Locks {
    #[inline]
    pub fn is_idle(&self) -> bool {
        self.held.is_empty() && !self.has_queue()
    }

    #[inline]
    pub fn has_queue(&self) -> bool {
        self.queue.as_ref().is_some_and(|queue| !queue.is_empty())
    }

    pub fn held(&self) -> impl Iterator<Item = &Lock> {
        self.held.iter().map(|(_, lock)| lock)
    }

    /// Whether this is true of a lock that is held or waited for.
    #[inline(never)]
    pub fn any(&self, is_meant: impl Fn(&Lock) -> bool) -> bool {
        self.held().any(&is_meant)
            || self.queue.as_ref().is_some_and(|queue| queue.iter().any(|(lock, _)| is_meant(lock)))
    }

    /// True if a write or discard of one of these blocks is in progress. One that only waits may count too.
    pub fn has_write(&self, blocks: &Range<u32>) -> bool {
        self.any(|lock| {
            lock.writes && overlaps(&lock.blocks, blocks) && !(self.has_no_op && lock.blocks == (0..1))
        })
    }

    /// False spares each read of a deep queue a look at all the others.
    fn may_have_writer(&self) -> bool {
        self.writers > 0 || self.has_queue()
    }

    #[inline]
    pub fn has_delete(&self) -> bool {
        self.may_have_writer() && self.any(Lock::deletes)
    }

    #[inline]
    pub fn must_wait(&self, lock: &Lock) -> bool {
        let may_conflict = if lock.writes { !self.is_idle() } else { self.may_have_writer() };
        may_conflict && self.any(|other| conflict(lock, other))
    }

    pub fn enqueue(&mut self, lock: Lock, request: Request) {
        self.queue.get_or_insert_default().push_back((lock, request));
    }

    #[inline]
    pub fn hold(&mut self, id: u64, lock: Lock) {
        shards::slow_assert!(
            !self.held().any(|other| conflict(&lock, other)),
            "overlapping requests run at once"
        );
        self.writers += u32::from(lock.writes);
        self.held.push((id, lock));
    }

    /// Makes later requests for any of these blocks wait for the lock that was just taken.
    pub fn widen_last(&mut self, blocks: Range<u32>) {
        self.held.last_mut().expect("a lock was just taken").1.blocks = blocks;
    }

    #[inline]
    pub fn release(&mut self, id: u64) {
        let at = self.held.iter().position(|(holder, _)| *holder == id);
        let (_, lock) = self.held.swap_remove(at.expect("a request holds its lock"));
        self.writers -= u32::from(lock.writes);
    }

    /// Takes the first queued request that conflicts with nothing in progress or ahead of it.
    pub fn next_startable(&mut self) -> Option<Request> {
        let queue = self.queue.as_mut()?;
        let at = (0..queue.len()).find(|&at| {
            let ahead = queue.range(..at).map(|(lock, _)| lock);
            !self.held.iter().map(|(_, lock)| lock).chain(ahead).any(|other| conflict(&queue[at].0, other))
        })?;
        queue.remove(at).map(|(_, request)| request)
    }

    pub fn shrink_to_fit(&mut self) {
        self.held.shrink_to_fit();
        self.queue.take_if(|queue| queue.is_empty());
    }
}

fn conflict(a: &Lock, b: &Lock) -> bool {
    (a.writes || b.writes) && overlaps(&a.blocks, &b.blocks)
}
