//! A queue between a driver and a disk in memory, and a hostile guest for it. The property tests and the fuzz target
//! share it.

pub(crate) mod frontend;

pub use crate::transcript::damaged_transcript;
pub use frontend::hostile_frontend;

use crate::blk::*;
use crate::driver::{Descriptor, GUEST_BASE, QUEUE_SIZE, Ring, Used};
use crate::inflight::{BYTES_PER_QUEUE, Inflight};
use crate::memory::DirtyLog;
use crate::queue::{Queue, Storage};
use crate::virtqueue::Virtqueue;
use client::data::Budget;
use shards::Buf;
use shards::faults::MemoryGuard;
use shards::shared_memory::{Mapping, anonymous_file};
use std::sync::Arc;

pub(crate) const DISK_BYTES: usize = 1 << 20;
pub(crate) const SLOTS: u16 = 16;
pub(crate) const BUFFER_BYTES: usize = 8192;

pub(crate) fn mapping(bytes: usize) -> Arc<Mapping> {
    let file = anonymous_file("test", bytes as u64).expect("there is memory");
    Arc::new(Mapping::new(&file, 0, bytes as u64).expect("it can be mapped"))
}

pub(crate) enum Submitted {
    Read { offset: u64, len: usize },
    Write { offset: u64, data: Buf },
    Zero { offset: u64, len: u64 },
}

/// Carries a request out when the test says so. Panics if it is outside the disk.
pub(crate) struct MemoryDisk {
    pub bytes: Vec<u8>,
    pub submitted: Vec<(u16, Submitted)>,
    pub completed: Vec<(u16, client::Result<Buf>)>,
}

impl MemoryDisk {
    pub fn complete(&mut self, index: usize) {
        let (head, request) = self.submitted.remove(index);
        let mut result = Buf::empty();
        match request {
            Submitted::Read { offset, len } => {
                result = Buf::from_slice(&self.bytes[offset as usize..][..len])
            }
            Submitted::Write { offset, data } => {
                self.bytes[offset as usize..][..data.len()].copy_from_slice(&data)
            }
            Submitted::Zero { offset, len } => self.bytes[offset as usize..][..len as usize].fill(0),
        }
        self.completed.insert(0, (head, Ok(result)));
    }
}

impl Storage for MemoryDisk {
    fn read(&mut self, head: u16, offset: u64, len: usize) {
        self.submitted.push((head, Submitted::Read { offset, len }));
    }

    fn write(&mut self, head: u16, offset: u64, data: Buf) {
        self.submitted.push((head, Submitted::Write { offset, data }));
    }

    fn zero(&mut self, head: u16, offset: u64, len: u64) {
        self.submitted.push((head, Submitted::Zero { offset, len }));
    }

    fn next_completion(&mut self) -> Option<(u16, client::Result<Buf>)> {
        self.completed.pop()
    }
}

pub(crate) struct Rig {
    pub inflight: Arc<Mapping>,
    pub budget: Budget,
    pub ring: Ring,
    pub storage: MemoryDisk,
}

impl Rig {
    pub fn new() -> Rig {
        Rig::with_sizes(DISK_BYTES, BUFFER_BYTES)
    }

    pub(crate) fn with_sizes(disk_bytes: usize, buffer_bytes: usize) -> Rig {
        let memory = mapping(Ring::bytes(SLOTS, buffer_bytes));
        let storage = MemoryDisk { bytes: vec![0; disk_bytes], submitted: Vec::new(), completed: Vec::new() };
        let ring = Ring::new(memory, 0, SLOTS, buffer_bytes);
        Rig { inflight: mapping(BYTES_PER_QUEUE), budget: Budget::default(), ring, storage }
    }

    /// A new server's queue. What the last one had submitted is lost.
    pub fn start(&mut self, read_only: bool, log: Option<Arc<DirtyLog>>) -> Queue {
        self.storage.submitted.clear();
        self.storage.completed.clear();
        let memory = self.ring.guest_memory();
        let (addresses, base) = (self.ring.addresses(log.is_some()), self.ring.used_index());
        let ring =
            Virtqueue::new(&memory, QUEUE_SIZE, addresses, base, true, log.clone()).expect("a good ring");
        let inflight = Inflight::new(self.inflight.clone(), 0, QUEUE_SIZE).expect("a good record");
        Queue::new(
            self.disk(read_only),
            memory,
            log,
            ring,
            Some(inflight),
            &self.budget,
            MemoryGuard::new().expect("an eventfd"),
        )
    }

    fn disk(&self, read_only: bool) -> Arc<Disk> {
        Arc::new(Disk {
            size_bytes: (self.storage.bytes.len() as u64).into(),
            read_only,
            serial: [b's'; SERIAL_BYTES],
            queues: 1,
        })
    }

    /// Lets the queue serve all that was submitted.
    pub fn serve(&mut self, queue: &mut Queue) -> Vec<Used> {
        self.ring.publish();
        while queue.has_requests() || !queue.is_drained() {
            queue.take_requests(&mut self.storage);
            (0..self.storage.submitted.len()).for_each(|_| self.storage.complete(0));
            queue.return_completions(&mut self.storage);
        }
        std::iter::from_fn(|| self.ring.next_used()).collect()
    }
}

pub(crate) struct Choices<'a>(pub &'a [u8]);

impl Choices<'_> {
    fn byte(&mut self) -> u8 {
        self.0.split_off_first().copied().unwrap_or(0)
    }

    /// Mostly a number that is nearly right, or at a limit.
    fn near(&mut self, right: u64) -> u64 {
        let small = u64::from(self.byte());
        match self.byte() % 6 {
            0 => small,
            1 => right.wrapping_add(small),
            2 => right.wrapping_sub(small),
            3 => right.wrapping_add(small * 512),
            4 => u64::MAX - small,
            _ => small << (self.byte() % 64),
        }
    }
}

/// Submits damaged requests, as `input` chooses. Panics unless each is returned once, a refused one leaves the disk as
/// it was, and the queue still serves a good request afterwards.
pub fn hostile_guest(input: &[u8]) {
    let (mut rig, mut choices) = (Rig::new(), Choices(input));
    let read_only = choices.byte() % 8 == 1;
    let mut queue = rig.start(read_only, None);
    // A guest that lets the device write into its rings can't expect anything of them.
    let mut rings_are_intact = true;
    while !choices.0.is_empty() {
        let kinds = [T_IN, T_OUT, T_FLUSH, T_GET_ID, T_DISCARD, T_WRITE_ZEROES, choices.byte().into()];
        let kind = kinds[usize::from(choices.byte()) % kinds.len()];
        let range = u128::from(choices.near(8)) | u128::from(choices.near(8)) << 64;
        rig.ring.fill(0, &range.to_le_bytes());
        let offset = if choices.byte() % 4 == 0 { choices.near(DISK_BYTES as u64) } else { 512 };
        let len = if matches!(kind, T_DISCARD | T_WRITE_ZEROES) { RANGE_BYTES } else { 1024 };
        let mut chain = rig.ring.chain(0, kind, offset, len);
        for _ in 0..choices.byte() % 3 {
            damage(&mut chain[usize::from(choices.byte() % 3)], &mut choices);
        }
        let rings = GUEST_BASE..GUEST_BASE + Ring::bytes(0, 0) as u64;
        let before = rig.storage.bytes.clone();
        let mut head = 0;
        if choices.byte() % 2 == 0 {
            rig.ring.submit(0, &chain);
        } else {
            (0..).zip(chain).for_each(|(index, descriptor)| rig.ring.set_descriptor(index, descriptor));
            head = if choices.byte() % 8 == 0 { choices.near(0) as u16 } else { 0 };
            rig.ring.submit_head(head);
        }
        rings_are_intact &= chain.iter().all(|descriptor| {
            descriptor.address >= rings.end || descriptor.address + u64::from(descriptor.len) <= rings.start
        });
        if !rings_are_intact {
            rig.ring.publish();
            queue.take_requests(&mut rig.storage);
            (0..rig.storage.submitted.len()).for_each(|_| rig.storage.complete(0));
            queue.return_completions(&mut rig.storage);
            assert!(queue.is_drained());
            continue;
        }
        let used = rig.serve(&mut queue);
        assert_eq!(used.iter().map(|used| used.slot).collect::<Vec<_>>(), [head]);
        if read_only
            || matches!(used[0].status, S_IOERR | S_UNSUPP) && head == 0 && used[0].written_bytes == 1
        {
            assert!(rig.storage.bytes == before, "a refused request has changed the disk");
        }
    }
    if rings_are_intact {
        rig.ring.read(1, 512, 1024);
        assert_eq!(rig.serve(&mut queue), [Used { slot: 1, status: S_OK, written_bytes: 1025 }]);
        assert_eq!(rig.ring.data(1, 1024), rig.storage.bytes[512..1536]);
    }
}

fn damage(descriptor: &mut Descriptor, choices: &mut Choices) {
    match choices.byte() % 4 {
        0 => descriptor.address = choices.near(descriptor.address),
        1 => descriptor.len = choices.near(descriptor.len.into()) as u32,
        2 => descriptor.flags ^= 1 << (choices.byte() % 4),
        _ => descriptor.next = choices.near(0) as u16 >> (choices.byte() % 16),
    }
}
