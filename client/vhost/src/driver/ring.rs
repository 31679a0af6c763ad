//! The driver's side of a split virtqueue. As in Linux, each request is one indirect descriptor: slot `n` has head `n`,
//! and its own table, header, status byte and data buffer.

use crate::blk::{HEADER_BYTES, RANGE_BYTES, SECTOR_BYTES, SERIAL_BYTES, T_FLUSH, T_GET_ID, T_IN, T_OUT};
use crate::virtqueue::*;
use shards::shared_memory::Mapping;
use std::sync::Arc;
use std::sync::atomic::{Ordering, fence};

/// QEMU's default.
pub const QUEUE_SIZE: u16 = 128;
/// The address of the shared memory for the guest, and for the frontend. They differ, as in a real machine.
pub const GUEST_BASE: u64 = 0x10_0000;
pub const USER_BASE: u64 = 0x7f00_0000_0000;
/// What a status byte holds until the server writes it.
pub const NO_STATUS: u8 = 0xff;

/// A queue has a page each for its table and its two rings, then the slots: a page, and the buffer.
const PAGE: usize = 4096;
const AVAILABLE: usize = PAGE;
const USED: usize = 2 * PAGE;
const SLOTS: usize = 3 * PAGE;
/// Within the first page of a slot, behind its indirect table.
const HEADER: usize = PAGE - 64;
const STATUS: usize = PAGE - 1;

/// A request that the server has returned.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Used {
    pub slot: u16,
    pub status: u8,
    pub written_bytes: u32,
}

pub struct Ring {
    memory: Arc<Mapping>,
    offset: usize,
    slots: u16,
    buffer_bytes: usize,
    next_available: u16,
    published: u16,
    next_used: u16,
}

impl Ring {
    /// The memory that a queue needs.
    pub fn bytes(slots: u16, buffer_bytes: usize) -> usize {
        SLOTS + usize::from(slots) * (PAGE + buffer_bytes.next_multiple_of(PAGE))
    }

    pub(crate) fn new(memory: Arc<Mapping>, offset: usize, slots: u16, buffer_bytes: usize) -> Ring {
        assert!(slots <= QUEUE_SIZE, "a queue has at most {QUEUE_SIZE} slots");
        Ring { memory, offset, slots, buffer_bytes, next_available: 0, published: 0, next_used: 0 }
    }

    pub(crate) fn addresses(&self, is_logged: bool) -> Addresses {
        let user = |part: usize| USER_BASE + (self.offset + part) as u64;
        let log = is_logged.then(|| self.used_address());
        Addresses { descriptors: user(0), available: user(AVAILABLE), used: user(USED), log }
    }

    fn slot(&self, slot: u16) -> usize {
        assert!(slot < self.slots, "there is no slot {slot}");
        self.offset + Ring::bytes(slot, self.buffer_bytes)
    }

    /// The ring's mapping as a device sees it.
    #[cfg(any(test, feature = "fuzz"))]
    pub(crate) fn guest_memory(&self) -> crate::memory::GuestMemory {
        use crate::memory::{GuestMemory, Region};
        let mut memory = GuestMemory::default();
        let region =
            Region { guest_address: GUEST_BASE, user_address: USER_BASE, mapping: self.memory.clone() };
        memory.add(region).expect("it is the only one");
        memory
    }

    pub fn used_address(&self) -> u64 {
        GUEST_BASE + (self.offset + USED) as u64
    }

    pub fn buffer_address(&self, slot: u16) -> u64 {
        GUEST_BASE + (self.slot(slot) + PAGE) as u64
    }

    pub fn fill(&self, slot: u16, data: &[u8]) {
        assert!(data.len() <= self.buffer_bytes);
        self.memory.write(self.slot(slot) + PAGE, data);
    }

    pub fn data(&self, slot: u16, len: usize) -> Vec<u8> {
        let mut data = vec![0; len];
        self.memory.read(self.slot(slot) + PAGE, &mut data);
        data
    }

    /// Prepares header and status of a request with `len` bytes of data, and returns its chain for [`Self::submit`].
    pub fn chain(&self, slot: u16, kind: u32, offset: u64, len: usize) -> [Descriptor; 3] {
        let at = self.slot(slot);
        let header = u128::from(kind) | u128::from(offset / SECTOR_BYTES) << 64;
        self.memory.write(at + HEADER, &header.to_le_bytes());
        self.memory.write(at + STATUS, &[NO_STATUS]);
        let part = |offset: usize, len: usize, flags, next| Descriptor {
            address: GUEST_BASE + (at + offset) as u64,
            len: len as u32,
            flags,
            next,
        };
        let direction = if matches!(kind, T_IN | T_GET_ID) { F_WRITE } else { 0 };
        [
            part(HEADER, HEADER_BYTES, F_NEXT, if len == 0 { 2 } else { 1 }),
            part(PAGE, len, F_NEXT | direction, 2),
            part(STATUS, 1, F_WRITE, 0),
        ]
    }

    /// Adds a request with any indirect table. The server sees it after the next kick.
    pub fn submit(&mut self, slot: u16, table: &[Descriptor]) {
        let at = self.slot(slot);
        assert!(table.len() * DESCRIPTOR_BYTES <= HEADER);
        for (index, descriptor) in table.iter().enumerate() {
            self.memory.write(at + index * DESCRIPTOR_BYTES, &descriptor.to_bytes());
        }
        let len = (table.len() * DESCRIPTOR_BYTES) as u32;
        self.set_descriptor(
            slot,
            Descriptor { address: GUEST_BASE + at as u64, len, flags: F_INDIRECT, next: 0 },
        );
        self.submit_head(slot);
    }

    pub fn set_descriptor(&self, index: u16, descriptor: Descriptor) {
        self.memory
            .write(self.offset + usize::from(index % QUEUE_SIZE) * DESCRIPTOR_BYTES, &descriptor.to_bytes());
    }

    pub fn submit_head(&mut self, head: u16) {
        self.store(ENTRIES + AVAILABLE_ENTRY_BYTES * usize::from(self.next_available % QUEUE_SIZE), head);
        self.next_available = self.next_available.wrapping_add(1);
    }

    pub fn read(&mut self, slot: u16, offset: u64, len: usize) {
        self.submit(slot, &self.chain(slot, T_IN, offset, len));
    }

    /// Writes the first `len` bytes of the slot's buffer.
    pub fn write(&mut self, slot: u16, offset: u64, len: usize) {
        self.submit(slot, &self.chain(slot, T_OUT, offset, len));
    }

    /// `kind` is discard or write zeroes.
    pub fn zero(&mut self, slot: u16, kind: u32, offset: u64, len: u64) {
        self.fill(
            slot,
            &(u128::from(offset / SECTOR_BYTES) | u128::from(len / SECTOR_BYTES) << 64).to_le_bytes(),
        );
        self.submit(slot, &self.chain(slot, kind, 0, RANGE_BYTES));
    }

    pub fn flush(&mut self, slot: u16) {
        self.submit(slot, &self.chain(slot, T_FLUSH, 0, 0));
    }

    pub fn get_id(&mut self, slot: u16) {
        self.submit(slot, &self.chain(slot, T_GET_ID, 0, SERIAL_BYTES));
    }

    /// Shows the submitted requests to the server. Returns whether it needs a kick.
    pub(crate) fn publish(&mut self) -> bool {
        let old = std::mem::replace(&mut self.published, self.next_available);
        self.store(INDEX, self.published);
        fence(Ordering::SeqCst);
        has_passed(self.load(ENTRIES + USED_ENTRY_BYTES * usize::from(QUEUE_SIZE)), old, self.published)
    }

    /// Asks for an interrupt with the next result. Returns whether there is one already.
    pub(crate) fn enable_interrupt(&self) -> bool {
        self.store(ENTRIES + AVAILABLE_ENTRY_BYTES * usize::from(QUEUE_SIZE), self.next_used);
        fence(Ordering::SeqCst);
        self.used_index() != self.next_used
    }

    pub(crate) fn used_index(&self) -> u16 {
        self.load(INDEX)
    }

    pub fn next_used(&mut self) -> Option<Used> {
        if self.used_index() == self.next_used {
            return None;
        }
        let entry = ENTRIES + USED_ENTRY_BYTES * usize::from(self.next_used % QUEUE_SIZE);
        self.next_used = self.next_used.wrapping_add(1);
        let (slot, mut status) = (self.load(entry), [NO_STATUS]);
        if slot < self.slots {
            self.memory.read(self.slot(slot) + STATUS, &mut status);
        }
        let written_bytes = u32::from(self.load(entry + 4)) | u32::from(self.load(entry + 6)) << 16;
        Some(Used { slot, status: status[0], written_bytes })
    }

    fn store(&self, in_available: usize, value: u16) {
        self.memory.u16(self.offset + AVAILABLE + in_available).store(value.to_le(), Ordering::Release);
    }

    fn load(&self, in_used: usize) -> u16 {
        u16::from_le(self.memory.u16(self.offset + USED + in_used).load(Ordering::Acquire))
    }
}
