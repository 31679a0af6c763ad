//! Which requests of a queue were taken and not yet returned. The record lies in memory that the frontend keeps when
//! the server exits, and the next server repeats those requests. Requests complete out of order, so the indices of the
//! rings can't tell.
//!
//! The next server may be a newer release: a change of the layout needs a new `VERSION`, and must read the old one.
//!
//! | offset | type | content |
//! |---|---|---|
//! | 0 | u16 | `VERSION`; 0 in a new record |
//! | 2 | u16 | the used index up to which the marks of returned requests are cleared |
//! | 8 | u64 | in queue 0: the guest's generation ([`GuestRecord`]); 0: none; all ones: it is fenced |
//! | 64 + 8 × head | u64 | the request's number in order of arrival; 0: not in flight |
//!
//! Each step is one store, so a kill between any two leaves a record that [`Inflight::recover`] understands.

use crate::error::Error;
use crate::virtqueue::Virtqueue;
use client::owner::{Generation, OwnershipState};
use shards::faults::MemoryGuard;
use shards::shared_memory::Mapping;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Acquire, Ordering::Release};

const VERSION: u16 = 1;
const USED_INDEX: usize = 2;
const GENERATION: usize = 8;
const FENCED: u64 = u64::MAX;
const MARKS: usize = 64;
/// QEMU's largest queue. A guest may choose a larger size than the frontend has announced.
const MAX_QUEUE_SIZE: usize = 1024;
pub const BYTES_PER_QUEUE: usize = MARKS + 8 * MAX_QUEUE_SIZE;

/// What a server leaves to the next one about the guest's right to the disk.
pub struct GuestRecord(Arc<Mapping>);

impl GuestRecord {
    /// `None` if the region is too small for a queue.
    pub fn new(mapping: Arc<Mapping>) -> Option<GuestRecord> {
        (mapping.bytes() >= BYTES_PER_QUEUE && mapping.is_aligned(GENERATION, 8))
            .then_some(GuestRecord(mapping))
    }

    pub fn load(&self) -> Option<OwnershipState> {
        match self.0.u64(GENERATION).load(Acquire) {
            0 => None,
            FENCED => Some(OwnershipState::Fenced),
            generation => Some(OwnershipState::Owner(Generation(generation))),
        }
    }

    pub fn store(&self, ownership: OwnershipState) {
        let word = match ownership.generation() {
            Some(Generation(generation)) => generation,
            None if ownership == OwnershipState::Fenced => FENCED,
            None => return,
        };
        self.0.u64(GENERATION).store(word, Release);
    }
}

pub struct Inflight {
    mapping: Arc<Mapping>,
    offset: usize,
    last_number: u64,
}

impl Inflight {
    pub fn new(mapping: Arc<Mapping>, queue: usize, size: u16) -> Result<Inflight, Error> {
        let offset = queue * BYTES_PER_QUEUE;
        let fits = offset + BYTES_PER_QUEUE <= mapping.bytes() && usize::from(size) <= MAX_QUEUE_SIZE;
        if !fits || !mapping.is_aligned(offset, 8) {
            return Err(Error::InflightSize);
        }
        match mapping.u16(offset).load(Acquire) {
            0 | VERSION => Ok(Inflight { mapping, offset, last_number: 0 }),
            version => Err(Error::InflightVersion(version)),
        }
    }

    fn mark(&self, head: u16) -> &AtomicU64 {
        self.mapping.u64(self.offset + MARKS + 8 * usize::from(head))
    }

    pub fn has_marks(&self) -> bool {
        (0..MAX_QUEUE_SIZE as u16).any(|head| self.mark(head).load(Acquire) != 0)
    }

    /// Moves `ring` behind all requests that earlier servers took. Returns the heads to repeat, the oldest last.
    pub fn recover(&mut self, ring: &mut Virtqueue, guard: &MemoryGuard) -> Vec<u16> {
        if self.mapping.u16(self.offset).load(Acquire) == 0 && !guard.is_tripped() {
            self.returned(&[], ring.published());
            self.mapping.u16(self.offset).store(VERSION, Release);
            return Vec::new();
        }
        // The last server may have published a batch without clearing its marks.
        let cleared = self.mapping.u16(self.offset + USED_INDEX).load(Acquire);
        let batch = 0..ring.published().wrapping_sub(cleared).min(ring.size());
        let batch = batch.map(|n| ring.used_head(cleared.wrapping_add(n))).filter(|head| *head < ring.size());
        let batch: Vec<u16> = batch.collect();
        if guard.is_tripped() {
            return Vec::new();
        }
        self.returned(&batch, ring.published());

        let mut heads: Vec<u16> = Vec::new();
        for head in 0..ring.size() {
            let number = self.mark(head).load(Acquire);
            if number != 0 {
                heads.insert(heads.partition_point(|other| self.mark(*other).load(Acquire) > number), head);
                self.last_number = self.last_number.max(number);
            }
        }
        // Each request that was taken is either returned or marked.
        ring.next_available = ring.published().wrapping_add(heads.len() as u16);
        heads
    }

    pub fn taken(&mut self, head: u16) {
        self.last_number = self.last_number.saturating_add(1);
        self.mark(head).store(self.last_number, Release);
    }

    /// Call this after `used_index` was published, and before another request is taken.
    pub fn returned(&self, heads: &[u16], used_index: u16) {
        heads.iter().for_each(|head| self.mark(*head).store(0, Release));
        self.mapping.u16(self.offset + USED_INDEX).store(used_index, Release);
    }
}
