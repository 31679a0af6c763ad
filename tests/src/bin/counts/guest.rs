//! The load: 4 KiB requests at depth 32 by vhost-user-blk, to some places of a disk.

use pstorage_tests::processes::pattern;
use shards::BLOCK_BYTES;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::path::Path;
use vhost::blk::S_OK;
use vhost::driver::{Driver, Layout};
use wire::Work;

/// So many consecutive blocks, at the beginning of each stride of a disk.
#[derive(Clone, Copy)]
pub struct Places {
    pub disk_bytes: u64,
    stride_bytes: u64,
    blocks: u64,
}

impl Places {
    pub const THIN: Places = Places { disk_bytes: 100 << 30, stride_bytes: 4 << 20, blocks: 1 };
    /// All of a small disk, and one in 32 of its extents: an overlay of that size stays as it is.
    pub const FULL: Places = Places { disk_bytes: 128 << 20, stride_bytes: BLOCK_BYTES as u64, blocks: 1 };
    pub const HOT: Places = Places { stride_bytes: 2 << 20, blocks: 16, ..Places::FULL };

    pub const fn count(self) -> u64 {
        self.disk_bytes / self.stride_bytes * self.blocks
    }

    fn offset(self, place: u64) -> u64 {
        place / self.blocks * self.stride_bytes + place % self.blocks * BLOCK_BYTES as u64
    }
}

const DEPTH: u16 = 32;

pub struct Guest {
    driver: Driver,
    pub places: Places,
    /// The contents of each place, behind its number.
    block: Vec<u8>,
    scattered: u64,
}

impl Guest {
    pub fn connect(socket: &Path, places: Places) -> Guest {
        let layout = Layout { queues: 1, slots: DEPTH, buffer_bytes: BLOCK_BYTES };
        let driver = Driver::connect(socket, layout).expect("the daemon serves the disk");
        Guest { driver, places, block: pattern(1, 1), scattered: 0 }
    }

    /// Writes every place, which also activates the chunks and loads their maps.
    pub fn fill(&mut self) {
        self.run(Work::Write, 0..self.places.count());
    }

    /// The places are random, and the same in each run of the program.
    pub fn scatter(&mut self, work: Work, requests: u64) {
        let numbers = self.scattered..self.scattered + requests;
        self.scattered = numbers.end;
        let places = self.places.count();
        self.run(work, numbers.map(|n| BuildHasherDefault::<DefaultHasher>::new().hash_one(n) % places));
    }

    fn run(&mut self, work: Work, mut places: impl Iterator<Item = u64>) {
        let queue = &mut self.driver.queues[0];
        let mut free: Vec<u16> = (0..DEPTH).collect();
        let mut asked = [0; DEPTH as usize];
        loop {
            if let Some(&slot) = free.last()
                && let Some(place) = places.next()
            {
                free.pop();
                asked[usize::from(slot)] = place;
                if work == Work::Write {
                    queue.ring.fill(slot, contents(&mut self.block, place));
                    queue.ring.write(slot, self.places.offset(place), BLOCK_BYTES);
                } else {
                    queue.ring.read(slot, self.places.offset(place), BLOCK_BYTES);
                }
            } else if free.len() < DEPTH.into() {
                // Like a guest's driver, it takes all results of an interrupt before it kicks again.
                let used =
                    queue.ring.next_used().unwrap_or_else(|| queue.wait().expect("the daemon answers"));
                let place = asked[usize::from(used.slot)];
                assert_eq!(used.status, S_OK, "{work:?} of place {place}");
                let is_right = queue.ring.data(used.slot, BLOCK_BYTES) == contents(&mut self.block, place);
                assert!(is_right, "place {place} has wrong data");
                free.push(used.slot);
            } else {
                return;
            }
        }
    }
}

fn contents(block: &mut [u8], place: u64) -> &[u8] {
    block[..8].copy_from_slice(&place.to_le_bytes());
    block
}
