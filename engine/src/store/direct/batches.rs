//! Writes the blocks of a loop iteration's direct writes, with one request for each run of neighbours.

use crate::records::Records;
use crate::store::disk::{Disk, File, Op};
use crate::store::write::{DataOp, WriteKey};
use shards::{BLOCK_BYTES, Buf, Durability, Io};

const MAX_RUN_BLOCKS: u64 = 256;

pub type BatchKey = usize;

pub struct Batch {
    pub writes: Vec<WriteKey>,
    pub found_no_space: bool,
    runs_left: u32,
}

#[derive(Default)]
pub struct Batches {
    /// Of the next batch: its physical blocks with their data, and its writes.
    blocks: Vec<(u64, Buf)>,
    writes: Vec<WriteKey>,
    running: Records<Batch>,
    /// Empty; kept to reuse their memory.
    spare: Vec<Vec<WriteKey>>,
}

impl Batches {
    #[inline]
    pub fn add_block(&mut self, physical: u64, bytes: Buf) {
        self.blocks.push((physical, bytes));
    }

    #[inline]
    pub fn add_write(&mut self, write: WriteKey) {
        self.writes.push(write);
    }

    #[inline]
    pub fn has_next(&self) -> bool {
        !self.writes.is_empty()
    }

    pub fn start_next(&mut self, io: &mut dyn Io, disk: &mut Disk) {
        let writes = std::mem::replace(&mut self.writes, self.spare.pop().unwrap_or_default());
        let (key, batch) =
            self.running.insert_with(|_| Batch { writes, found_no_space: false, runs_left: 0 });
        let mut blocks = self.blocks.drain(..).peekable();
        while let Some((first, bytes)) = blocks.next() {
            let (mut run, mut last, mut end) = (io.parts(), bytes, first + 1);
            while end - first < MAX_RUN_BLOCKS
                && let Some((_, bytes)) = blocks.next_if(|(block, _)| *block == end)
            {
                end += 1;
                if !last.try_append(&bytes) {
                    run.push(std::mem::replace(&mut last, bytes));
                }
            }
            run.push(last);
            batch.runs_left += 1;
            let op = Op::Write(DataOp::Direct(key));
            disk.write(io, File::Physical, first * BLOCK_BYTES as u64, run, Durability::Durable, op);
        }
    }

    /// Returns the batch after its last run. [`Batches::recycle`] should follow.
    pub fn run_done(&mut self, key: BatchKey, found_no_space: bool) -> Option<Batch> {
        let batch = &mut self.running[key];
        batch.found_no_space |= found_no_space;
        batch.runs_left -= 1;
        (batch.runs_left == 0).then(|| self.running.take(key))
    }

    pub fn recycle(&mut self, mut batch: Batch) {
        batch.writes.clear();
        self.spare.push(batch.writes);
    }
}
