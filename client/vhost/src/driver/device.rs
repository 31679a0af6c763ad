//! The device's end of one queue, in the driver's own process and without the vhost-user protocol. A benchmark puts a
//! [`Storage`] of its own behind it.

pub use crate::queue::Storage;

use super::{QUEUE_SIZE, Queue, Ring};
use crate::blk::{Disk, SERIAL_BYTES};
use crate::virtqueue::Virtqueue;
use client::data::Budget;
use shards::faults::MemoryGuard;
use shards::shared_memory::{Mapping, anonymous_file};
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::Arc;

pub struct Device {
    queue: crate::queue::Queue,
    kick: File,
    call: File,
}

impl Device {
    /// A disk of `size_bytes`, and the driver's end of its queue.
    pub fn with_driver(size_bytes: u64, slots: u16, buffer_bytes: usize) -> io::Result<(Device, Queue)> {
        let bytes = Ring::bytes(slots, buffer_bytes) as u64;
        let mapping = Arc::new(Mapping::new(&anonymous_file("vhost-device", bytes)?, 0, bytes)?);
        let driver = Queue::new(Ring::new(mapping, 0, slots, buffer_bytes))?;
        let memory = driver.ring.guest_memory();
        let ring = Virtqueue::new(&memory, QUEUE_SIZE, driver.ring.addresses(false), 0, true, None);
        let disk =
            Disk { size_bytes: size_bytes.into(), read_only: false, serial: [0; SERIAL_BYTES], queues: 1 };
        let queue = crate::queue::Queue::new(
            Arc::new(disk),
            memory,
            None,
            ring.map_err(io::Error::other)?,
            None,
            &Budget::default(),
            MemoryGuard::new()?,
        );
        let [kick, call] = [&driver.kick, &driver.call].map(|eventfd| eventfd.as_fd().try_clone_to_owned());
        Ok((Device { queue, kick: kick?.into(), call: call?.into() }, driver))
    }

    /// The driver writes this eventfd if it has submitted a request after [`Device::may_sleep`].
    pub fn kick(&self) -> BorrowedFd<'_> {
        self.kick.as_fd()
    }

    /// Returns the results that `storage` has, and submits new requests to it.
    pub fn turn(&mut self, storage: &mut impl Storage) {
        self.queue.return_completions(storage);
        if self.queue.take_interrupt() {
            crate::worker::signal(&self.call);
        }
        self.queue.take_requests(storage);
    }

    /// Asks for a kick. False if a request has arrived already.
    pub fn may_sleep(&self) -> bool {
        self.queue.ring().enable_kicks();
        !self.queue.has_requests()
    }
}
