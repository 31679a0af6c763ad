//! Puts load on a vhost-user-blk server as a guest's driver would: one thread for each queue, which sleeps until an
//! interrupt and then submits as many requests as have completed.

use crate::drive::noise_blocks;
use crate::measure::{Case, Figures, Operation, Run};
use shards::{BLOCK_BYTES, Timestamp};
use std::io;
use std::path::Path;
use std::time::{Duration, Instant};
use vhost::blk::S_OK;
use vhost::driver::{Driver, Layout, Queue};

const MAX_DEPTH: u16 = 32;
const MAX_BLOCK_BYTES: usize = 1 << 20;
const FILL_DEPTH: u16 = 8;
/// Begins each block that is written, so that a later run knows the disk for one of test data.
const MARK: &[u8] = b"pcs-bench data\n";

pub struct VhostDisk {
    driver: Driver,
    /// The part from 0 to here is used.
    pub bytes: u64,
}

impl VhostDisk {
    /// Uses at most `bytes` of the disk.
    pub fn connect(socket: &Path, queues: u16, bytes: u64) -> Result<VhostDisk, String> {
        let at = shards::text::at(socket);
        let layout = Layout { queues, slots: MAX_DEPTH, buffer_bytes: MAX_BLOCK_BYTES };
        let driver = Driver::connect(socket, layout).map_err(at)?;
        let bytes = crate::drive::whole_blocks(driver.capacity_bytes().map_err(at)?.min(bytes));
        if bytes < MAX_BLOCK_BYTES as u64 {
            return Err(format!("{}: the disk and --size must have at least 1 MiB", socket.display()));
        }
        let disk = VhostDisk { driver, bytes };
        disk.prepare_buffers();
        Ok(disk)
    }

    pub fn is_read_only(&self) -> bool {
        self.driver.is_read_only()
    }

    fn prepare_buffers(&self) {
        for (slot, noise) in (0..).zip(noise_blocks(MAX_DEPTH.into(), MAX_BLOCK_BYTES)) {
            let mut data = noise.to_vec();
            data.chunks_mut(BLOCK_BYTES).for_each(|block| block[..MARK.len()].copy_from_slice(MARK));
            self.driver.queues.iter().for_each(|queue| queue.ring.fill(slot, &data));
        }
    }

    /// Whether the used part has anything but zeros and test data.
    pub fn holds_data(&mut self) -> Result<bool, String> {
        let queue = &mut self.driver.queues[0];
        let mut found = false;
        for offset in (0..self.bytes).step_by(MAX_BLOCK_BYTES) {
            let len = (self.bytes - offset).min(MAX_BLOCK_BYTES as u64) as usize;
            queue.ring.read(0, offset, len);
            completed(queue)?;
            let is_foreign = |block: &[u8]| !block.starts_with(MARK) && !shards::is_zero(block);
            found = queue.ring.data(0, len).chunks(BLOCK_BYTES).any(is_foreign);
            if found {
                break;
            }
        }
        self.prepare_buffers();
        Ok(found)
    }

    /// Writes every block once, so that later writes allocate nothing and reads find data.
    pub fn fill(&mut self, mut progress: impl FnMut(u64)) -> Result<(), String> {
        let queue = &mut self.driver.queues[0];
        let mut free: Vec<u16> = (0..FILL_DEPTH).collect();
        for offset in (0..self.bytes).step_by(MAX_BLOCK_BYTES) {
            let slot = free.pop().map_or_else(|| completed(queue), Ok)?;
            queue.ring.write(slot, offset, (self.bytes - offset).min(MAX_BLOCK_BYTES as u64) as usize);
            progress(offset);
        }
        (free.len()..FILL_DEPTH.into()).try_for_each(|_| completed(queue).map(drop))
    }

    /// The queues share the depth of the case. `waiting` is called every now and then.
    pub fn run(&mut self, case: Case, time: Duration, waiting: &mut dyn FnMut()) -> Result<Figures, String> {
        let (bytes, count) = (self.bytes, self.driver.queues.len().min(case.depth));
        let case = Case { depth: case.depth / count, ..case };
        std::thread::scope(|scope| {
            let queues = self.driver.queues.iter_mut().take(count);
            let threads: Vec<_> =
                queues.map(|queue| scope.spawn(move || load(queue, case, bytes, time))).collect();
            while !threads.iter().all(|thread| thread.is_finished()) {
                std::thread::sleep(Duration::from_millis(20));
                waiting();
            }
            let runs = threads.into_iter().map(|thread| thread.join().expect("no panic"));
            let mut runs = runs.collect::<Result<Vec<Figures>, String>>()?;
            Ok(if count == 1 { runs.remove(0) } else { crate::measure::together(runs) })
        })
    }
}

/// Waits for a request, and returns its slot.
pub(crate) fn completed(queue: &mut Queue) -> Result<u16, String> {
    let used = queue.wait().map_err(|error: io::Error| error.to_string())?;
    succeeded(used)
}

pub(crate) fn succeeded(used: vhost::driver::Used) -> Result<u16, String> {
    match used.status {
        S_OK => Ok(used.slot),
        status => Err(format!("a request has failed with status {status}: the server's log says why")),
    }
}

/// Keeps the case's depth of requests in one queue, on the first `bytes` of its disk.
fn load(queue: &mut Queue, case: Case, bytes: u64, time: Duration) -> Result<Figures, String> {
    let began = Instant::now();
    let now = || Timestamp(began.elapsed().as_nanos() as u64);
    let (mut run, mut offsets) = (Run::new(case, now(), time), crate::measure::Offsets::new(case, bytes));
    let mut start = |queue: &mut Queue, run: &mut Run, slot: u16| {
        if run.start(slot.into(), now()) {
            match case.operation {
                Operation::Write => queue.ring.write(slot, offsets.take(), case.block_bytes),
                _ => queue.ring.read(slot, offsets.take(), case.block_bytes),
            }
        }
    };
    (0..case.depth as u16).for_each(|slot| start(queue, &mut run, slot));
    while !run.is_over() {
        let slot = queue.ring.next_used().map_or_else(|| completed(queue), succeeded)?;
        run.complete(slot.into(), now());
        start(queue, &mut run, slot);
    }
    Ok(run.figures())
}
