//! What the lanes of a mount share. Each reads its own clone of `/dev/fuse`, and the kernel gives a request to
//! whichever asks first.
//!
//! Invariant: requests other than reads and direct overwrites under a cached lease are handed on in the kernel's order. The
//! parts of a large write that extends a file depend on that, and so do an interrupt and the release of a killed
//! program's file.

use super::takeover::RESENT;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Mutex, MutexGuard};

/// The lane is taking a request from the kernel: its number is not known yet.
const READING: u64 = 0;
const IDLE: u64 = u64::MAX;

/// On a cache line of its own.
#[repr(align(64))]
struct Slot {
    /// The kernel's number of the request that the lane is handing on, or one of the values above.
    request: AtomicU64,
    has_interrupts: AtomicBool,
    interrupts: Mutex<Vec<u64>>,
}

/// One lane's view of all.
pub struct Peers {
    slots: Arc<[Slot]>,
    own: usize,
}

impl Slot {
    fn interrupts(&self) -> MutexGuard<'_, Vec<u64>> {
        self.interrupts.lock().expect("no panic under this lock")
    }
}

impl Peers {
    pub fn all(count: usize) -> impl Iterator<Item = Peers> {
        let slot = |_| Slot {
            request: AtomicU64::new(IDLE),
            has_interrupts: AtomicBool::new(false),
            interrupts: Mutex::default(),
        };
        let slots: Arc<[Slot]> = (0..count).map(slot).collect();
        (0..count).map(move |own| Peers { slots: slots.clone(), own })
    }

    fn show(&self, request: u64) {
        if self.slots.len() > 1 {
            self.slots[self.own].request.store(request, SeqCst);
        }
    }

    pub fn begin_reading(&self) {
        self.show(READING);
    }

    pub fn has_read(&self, unique: u64) {
        self.show(unique & !RESENT);
    }

    /// The request was handed on, or there was none.
    pub fn end(&self) {
        self.show(IDLE);
    }

    /// Waits until the other lanes have handed on all earlier requests, which takes them microseconds.
    pub fn wait_for_turn(&self, unique: u64) {
        for (_, slot) in self.slots.iter().enumerate().filter(|(lane, _)| *lane != self.own) {
            while slot.request.load(SeqCst) < unique & !RESENT {
                std::thread::yield_now();
            }
        }
    }

    /// Tells all lanes that the program behind a request got a signal: any of them may have that request.
    pub fn interrupt(&self, unique: u64) {
        for slot in self.slots.iter() {
            slot.interrupts().push(unique);
            slot.has_interrupts.store(true, SeqCst);
        }
    }

    pub fn take_interrupts(&self) -> Vec<u64> {
        let slot = &self.slots[self.own];
        if !slot.has_interrupts.load(SeqCst) {
            return Vec::new();
        }
        slot.has_interrupts.store(false, SeqCst);
        std::mem::take(&mut slot.interrupts())
    }
}

impl Drop for Peers {
    fn drop(&mut self) {
        self.end();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_are_handed_on_in_the_order_in_which_they_were_read() {
        let (next, order) = (AtomicU64::new(1), Mutex::new(Vec::new()));
        std::thread::scope(|threads| {
            for peers in Peers::all(3) {
                let (next, order) = (&next, &order);
                threads.spawn(move || {
                    for _ in 0..30 {
                        peers.begin_reading();
                        let unique = next.fetch_add(1, SeqCst);
                        std::thread::sleep(std::time::Duration::from_micros(unique % 3 * 300));
                        peers.has_read(unique);
                        peers.wait_for_turn(unique);
                        order.lock().unwrap().push(unique);
                        peers.end();
                    }
                });
            }
        });
        assert_eq!(order.into_inner().unwrap(), (1..=90).collect::<Vec<_>>());
    }
}
