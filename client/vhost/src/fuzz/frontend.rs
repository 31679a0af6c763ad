//! A frontend with hostile memory tables, rings and files, beside a neighbour on the same thread.

use super::{BUFFER_BYTES, Choices, Rig, SLOTS, Submitted};
use crate::blk::S_OK;
use crate::driver::{GUEST_BASE, QUEUE_SIZE, Ring, USER_BASE, Used};
use crate::inflight::{BYTES_PER_QUEUE, Inflight};
use crate::memory::{DirtyLog, GuestMemory};
use crate::message::{self, Message};
use crate::queue::Queue;
use crate::virtqueue::Virtqueue;
use shards::faults::MemoryGuard;
use shards::shared_memory::{Mapping, anonymous_file};
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

const LOG_BYTES: u64 = 64;

/// A machine whose files the server maps as a session does.
pub(crate) struct Machine {
    pub rig: Rig,
    /// The guest's memory, the inflight region and the dirty log.
    pub files: [File; 3],
}

impl Choices<'_> {
    fn mostly(&mut self, right: u64) -> u64 {
        if self.byte() % 16 == 1 { self.near(right) } else { right }
    }
}

fn message_with(file: &File, words: &[u64]) -> Message {
    let payload = words.iter().flat_map(|word| word.to_ne_bytes()).collect();
    Message { request: 0, flags: 0, payload, files: vec![file.try_clone().expect("a descriptor")] }
}

impl Machine {
    pub fn file_sizes() -> [u64; 3] {
        [Ring::bytes(SLOTS, BUFFER_BYTES) as u64, BYTES_PER_QUEUE as u64, LOG_BYTES]
    }

    pub fn new() -> Machine {
        let files =
            Machine::file_sizes().map(|bytes| anonymous_file("test", bytes).expect("there is memory"));
        let memory = Mapping::new(&files[0], 0, Machine::file_sizes()[0]).expect("it can be mapped");
        Machine {
            rig: Rig { ring: Ring::new(Arc::new(memory), 0, SLOTS, BUFFER_BYTES), ..Rig::new() },
            files,
        }
    }

    pub fn restore_sizes(&self) {
        for (file, bytes) in self.files.iter().zip(Machine::file_sizes()) {
            file.set_len(bytes).expect("it can grow");
        }
    }

    /// Without `choices`, all that it tells the server is right. `None`: the server has refused.
    pub fn connect(&mut self, choices: &mut Choices) -> Option<Queue> {
        self.rig.storage.submitted.clear();
        self.rig.storage.completed.clear();
        let guard = MemoryGuard::new().expect("an eventfd");
        let sizes = Machine::file_sizes();
        // The rings and the buffers are in different regions, so that one can fail without the other.
        let border = Ring::bytes(1, 0) as u64;
        let mut memory = GuestMemory::default();
        for (at, len) in [(0, border), (border, sizes[0] - border)] {
            let words = [0, GUEST_BASE + at, len, USER_BASE + at, at].map(|word| choices.mostly(word));
            memory.add(message::region(&mut message_with(&self.files[0], &words), 0, &guard).ok()?).ok()?;
        }
        let [record, log] = [1, 2].map(|index| {
            let words = [sizes[index], 0].map(|word| choices.mostly(word));
            message::sized_mapping(&mut message_with(&self.files[index], &words), &guard).ok()
        });
        let log = log.map(|log| Arc::new(DirtyLog(log)));
        let mut at = self.rig.ring.addresses(true);
        for address in [&mut at.descriptors, &mut at.available, &mut at.used].into_iter().chain(&mut at.log) {
            *address = choices.mostly(*address);
        }
        let [size, base] =
            [QUEUE_SIZE, self.rig.ring.used_index()].map(|right| choices.mostly(right.into()) as u16);
        let ring = Virtqueue::new(&memory, size, at, base, true, log.clone()).ok()?;
        let inflight = Inflight::new(Arc::new(record?), 0, size).ok()?;
        Some(Queue::new(self.rig.disk(false), memory, log, ring, Some(inflight), &self.rig.budget, guard))
    }

    pub fn turn(&mut self, queue: &mut Queue) {
        let storage = &mut self.rig.storage;
        queue.return_completions(storage);
        let was_abandoned = queue.is_abandoned();
        queue.take_requests(storage);
        let only_reads =
            storage.submitted.iter().all(|(_, request)| matches!(request, Submitted::Read { .. }));
        assert!(!was_abandoned || only_reads, "an abandoned queue has changed the disk");
        (0..storage.submitted.len()).for_each(|_| storage.complete(0));
        queue.ring().enable_kicks();
    }
}

/// Panics unless the process survives what `input` chooses, and the neighbour is served after each step.
pub fn hostile_frontend(input: &[u8]) {
    let mut choices = Choices(input);
    let [mut hostile, mut neighbour] = [(); 2].map(|()| Machine::new());
    let mut served = neighbour.connect(&mut Choices(&[])).expect("a good frontend");
    let mut queue = None;
    while !choices.0.is_empty() {
        let slot = u16::from(choices.byte()) % SLOTS;
        match choices.byte() % 2 {
            0 => hostile.rig.ring.read(slot, choices.mostly(512), BUFFER_BYTES),
            _ => hostile.rig.ring.write(slot, choices.mostly(512), BUFFER_BYTES),
        }
        hostile.rig.ring.publish();
        if queue.is_none() || choices.byte() % 4 == 0 {
            queue = hostile.connect(&mut choices);
        }
        let file = &hostile.files[usize::from(choices.byte() % 3)];
        let at = 4096 * u64::from(choices.byte() % 8) + u64::from(choices.byte() % 80);
        match choices.byte() % 4 {
            0 => file.set_len(at / 4096 * 4096).expect("it can be truncated"),
            1 => file.write_all_at(&choices.near(0).to_le_bytes(), at).expect("there is memory"),
            _ => {}
        }
        if let Some(queue) = &mut queue {
            hostile.turn(queue);
        }
        hostile.restore_sizes();

        let data = [choices.0.len() as u8; 512];
        neighbour.rig.ring.fill(0, &data);
        neighbour.rig.ring.write(0, 0, data.len());
        assert_eq!(neighbour.rig.serve(&mut served), [Used { slot: 0, status: S_OK, written_bytes: 1 }]);
        assert_eq!(neighbour.rig.storage.bytes[..512], data);
    }
}
