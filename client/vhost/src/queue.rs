//! A running queue: takes the guest's requests, submits them to the storage, and returns their results. It makes no
//! system call and takes no lock, and it allocates only until its lists have grown.
//!
//! Invariant: each head that is taken from the available ring is returned in the used ring exactly once, also across
//! restarts of the server if there is an [`Inflight`] record.
//!
//! Once the [`MemoryGuard`] has tripped, the queue leaves everything as a killed server would: what it has read since may
//! be zeros, and what it has written may be lost. So it checks the guard before it changes the disk, the used index or
//! the record.

use crate::blk::{Disk, Request, S_IOERR, S_OK, Transfer};
use crate::inflight::Inflight;
use crate::memory::{DirtyLog, GuestMemory};
use crate::virtqueue::{Chain, Virtqueue};
use client::data::{Budget, BudgetShare};
use shards::Buf;
use shards::faults::MemoryGuard;
use std::sync::Arc;

/// The most requests that are taken in one turn: the lane has other disks too.
const MAX_REQUESTS_PER_TURN: u16 = 128;

/// Where requests go. Each is answered once, under its head.
pub trait Storage {
    fn read(&mut self, head: u16, offset: u64, len: usize);
    fn write(&mut self, head: u16, offset: u64, data: Buf);
    fn zero(&mut self, head: u16, offset: u64, len: u64);
    /// Zeroes a range that has to stay allocated.
    fn write_zeroes(&mut self, head: u16, offset: u64, len: u64) {
        self.zero(head, offset, len);
    }
    fn next_completion(&mut self) -> Option<(u16, client::Result<Buf>)>;
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum State {
    #[default]
    Free,
    /// The current part of a read or write counts towards the disk's budget. `None`: the request zeroes a range.
    Submitted(Option<Transfer>),
    /// In the used ring, but not yet published.
    Returned,
}

/// The request whose chain begins at one descriptor.
#[derive(Default)]
struct Slot {
    state: State,
    /// Without the status byte.
    chain: Chain,
    status_address: Option<u64>,
    /// How much of the chain's writable buffers has been filled.
    written_bytes: u32,
}

pub struct Queue {
    disk: Arc<Disk>,
    memory: GuestMemory,
    log: Option<Arc<DirtyLog>>,
    ring: Virtqueue,
    inflight: Option<Inflight>,
    slots: Vec<Slot>,
    /// Heads that an earlier server took, the oldest last.
    replays: Vec<u16>,
    /// Heads in the state [`State::Returned`].
    batch: Vec<u16>,
    /// Counts the requests in the state [`State::Submitted`].
    budget: BudgetShare,
    guard: Arc<MemoryGuard>,
    wants_interrupt: bool,
    refusals: Occurrences,
    failures: Occurrences,
}

impl Queue {
    pub fn new(
        disk: Arc<Disk>,
        memory: GuestMemory,
        log: Option<Arc<DirtyLog>>,
        mut ring: Virtqueue,
        mut inflight: Option<Inflight>,
        budget: &Budget,
        guard: Arc<MemoryGuard>,
    ) -> Queue {
        Queue {
            replays: inflight.as_mut().map_or_else(Vec::new, |inflight| inflight.recover(&mut ring, &guard)),
            slots: (0..ring.size()).map(|_| Slot::default()).collect(),
            batch: Vec::with_capacity(ring.size().into()),
            disk,
            memory,
            log,
            ring,
            inflight,
            budget: budget.share(),
            guard,
            // A killed server may have published results without an interrupt.
            wants_interrupt: true,
            refusals: Occurrences::default(),
            failures: Occurrences::default(),
        }
    }

    pub fn ring(&self) -> &Virtqueue {
        &self.ring
    }

    /// Whether all requests that were taken have been returned.
    pub fn is_drained(&self) -> bool {
        self.budget.bytes() == 0 && self.replays.is_empty()
    }

    /// Whether [`Self::take_requests`] would find something to do.
    #[inline]
    pub fn has_requests(&self) -> bool {
        self.has_backlog() && self.has_space() && !self.is_abandoned()
    }

    /// Whether requests wait to be taken, perhaps for the disk's budget.
    #[inline]
    pub fn has_backlog(&self) -> bool {
        !self.replays.is_empty() || self.ring.pending().is_some_and(|count| count > 0)
    }

    /// Whether its connection has ended, or must end. No request is returned any more.
    #[inline(always)]
    pub fn is_abandoned(&self) -> bool {
        self.guard.is_tripped()
    }

    fn has_space(&self) -> bool {
        self.budget.has_room()
    }

    /// Whether the guest needs an interrupt for what was returned since the last call.
    pub fn take_interrupt(&mut self) -> bool {
        std::mem::take(&mut self.wants_interrupt)
    }

    /// Submits the requests that an earlier server left. A queue that stops does this too.
    pub fn replay(&mut self, storage: &mut impl Storage) {
        while !self.replays.is_empty()
            && self.has_space()
            && let Some(head) = self.replays.pop()
        {
            self.begin(head, storage);
        }
        self.publish();
    }

    pub fn take_requests(&mut self, storage: &mut impl Storage) {
        self.replay(storage);
        let pending = self.ring.pending().unwrap_or_else(|| {
            self.refused("the available index is beyond the ring");
            0
        });
        if pending > 1 && self.has_space() {
            self.ring.prefetch(&self.memory, pending);
        }
        for _ in 0..pending.min(MAX_REQUESTS_PER_TURN) {
            if !self.has_space() {
                break;
            }
            let head = self.ring.pop();
            if self.is_abandoned() {
                break;
            }
            if self.slots.get(usize::from(head)).is_some_and(|slot| slot.state == State::Free) {
                if let Some(inflight) = &mut self.inflight {
                    inflight.taken(head);
                }
                self.begin(head, storage);
            } else {
                // Such a head can't be marked as in flight, so it is returned before the next one is taken.
                self.refused("a head is outside the table, or in use");
                self.ring.push(head, 0);
                self.publish_batch();
            }
        }
        self.publish();
    }

    #[inline(always)]
    fn begin(&mut self, head: u16, storage: &mut impl Storage) {
        let slot = &mut self.slots[usize::from(head)];
        let walked = self.ring.walk(&self.memory, head, &mut slot.chain);
        slot.written_bytes = 0;
        slot.status_address = slot.chain.take_last_byte();
        let request = match (walked, slot.status_address) {
            (Err(why), _) => Err((S_IOERR, why)),
            (Ok(()), None) => Err((S_IOERR, "there is no buffer for the status")),
            (Ok(()), Some(_)) => self.disk.request(&self.memory, &slot.chain),
        };
        match request {
            Ok(Request::Transfer(transfer)) => self.submit_part(head, transfer, storage),
            Ok(Request::Zero { .. }) if self.guard.is_tripped() => {}
            Ok(Request::Zero { offset, len, may_unmap }) => {
                match may_unmap {
                    true => storage.zero(head, offset, len),
                    false => storage.write_zeroes(head, offset, len),
                }
                slot.state = State::Submitted(None);
                self.budget.charge(Budget::REQUEST_BYTES);
            }
            Ok(Request::GetId) => {
                self.scatter(head, &{ self.disk.serial });
                self.finish(head, S_OK);
            }
            Ok(Request::Nothing) => self.finish(head, S_OK),
            Err((status, why)) => {
                // A chain that is a loop has grown to the longest length.
                slot.chain = Chain::default();
                self.refused(why);
                self.finish(head, status);
            }
        }
    }

    #[inline(always)]
    fn submit_part(&mut self, head: u16, transfer: Transfer, storage: &mut impl Storage) {
        let (slot, (offset, len)) = (&mut self.slots[usize::from(head)], transfer.part());
        if transfer.is_read {
            storage.read(head, offset, len);
        } else if let Some(data) = transfer.payload(&self.memory, &slot.chain.readable) {
            if self.guard.is_tripped() {
                return;
            }
            storage.write(head, offset, data);
        } else {
            return self.fail(head, &"the data is unreadable");
        }
        slot.state = State::Submitted(Some(transfer));
        self.budget.charge(Budget::REQUEST_BYTES + len);
    }

    /// Returns the results that the storage has, as one batch. False if there were none.
    pub fn return_completions(&mut self, storage: &mut impl Storage) -> bool {
        while let Some((head, result)) = storage.next_completion() {
            let State::Submitted(transfer) = self.slots[usize::from(head)].state else {
                panic!("request {head} was completed but not submitted");
            };
            let (is_read, bytes) =
                transfer.map_or((false, 0), |transfer| (transfer.is_read, transfer.part().1));
            self.budget.refund(Budget::REQUEST_BYTES + bytes);
            match result {
                Ok(data) if is_read && data.len() != bytes => {
                    self.fail(head, &"the file is shorter than the disk")
                }
                Ok(data) => {
                    if is_read {
                        self.scatter(head, &data);
                    }
                    match transfer.and_then(Transfer::advance) {
                        Some(rest) => self.submit_part(head, rest, storage),
                        None => self.finish(head, S_OK),
                    }
                }
                Err(error) if error.is_interruption() => self.guard.trip(),
                Err(error) => self.fail(head, &error),
            }
        }
        let has_returned = !self.batch.is_empty();
        self.publish();
        has_returned
    }

    #[cold]
    fn fail(&mut self, head: u16, error: &dyn std::fmt::Display) {
        if let Some(count) = self.failures.count() {
            tracing::warn!(%error, count, "vhost_request_failed");
        }
        self.finish(head, S_IOERR);
    }

    #[cold]
    fn refused(&mut self, why: &'static str) {
        if let Some(count) = self.refusals.count() {
            tracing::warn!(why, count, "vhost_request_refused");
        }
    }

    /// Appends `data` to what the request's writable buffers hold.
    #[inline(always)]
    fn scatter(&mut self, head: u16, mut data: &[u8]) {
        let slot = &self.slots[usize::from(head)];
        let (mut skip, mut written_bytes) = (slot.written_bytes, slot.written_bytes);
        for segment in &slot.chain.writable {
            let skipped = skip.min(segment.len);
            let (part, rest) = data.split_at(data.len().min((segment.len - skipped) as usize));
            written_bytes += self.write_to_guest(segment.address + u64::from(skipped), part);
            (skip, data) = (skip - skipped, rest);
        }
        self.slots[usize::from(head)].written_bytes = written_bytes;
    }

    #[inline(always)]
    fn finish(&mut self, head: u16, status: u8) {
        let slot = &self.slots[usize::from(head)];
        let status_bytes = slot.status_address.map_or(0, |address| self.write_to_guest(address, &[status]));
        self.ring.push(head, slot.written_bytes + status_bytes);
        self.slots[usize::from(head)].state = State::Returned;
        self.batch.push(head);
    }

    /// Returns the number of bytes written. Only the status of a refused request can be outside the guest's memory.
    #[inline(always)]
    fn write_to_guest(&self, address: u64, bytes: &[u8]) -> u32 {
        if bytes.is_empty() || self.memory.write(address, bytes).is_none() {
            return 0;
        }
        if let Some(log) = &self.log {
            log.mark(address, bytes.len());
        }
        bytes.len() as u32
    }

    fn publish(&mut self) {
        if !self.batch.is_empty() {
            self.publish_batch();
        }
    }

    fn publish_batch(&mut self) {
        if self.is_abandoned() {
            return;
        }
        self.wants_interrupt |= self.ring.publish();
        if let Some(inflight) = &self.inflight
            && !self.is_abandoned()
        {
            inflight.returned(&self.batch, self.ring.published());
        }
        self.batch.drain(..).for_each(|head| self.slots[usize::from(head)].state = State::Free);
    }
}

/// Keeps a guest from filling the log.
#[derive(Default)]
struct Occurrences(u64);

impl Occurrences {
    /// Counts one. Returns the total for the first eight, and then for each power of two.
    fn count(&mut self) -> Option<u64> {
        self.0 += 1;
        (self.0 <= 8 || self.0.is_power_of_two()).then_some(self.0)
    }
}

#[cfg(test)]
mod tests;
