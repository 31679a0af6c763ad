//! Reads and writes of `data` whose addresses are not neighbours in the file (remap.rs). Each becomes several requests, and
//! ends as one.

use super::disk::{Disk, File, Op};
use shards::{BLOCK_BYTES, Buf, BufMut, Durability, Io, OpId};
use std::io;
use std::ops::Range;

/// If at least this part of the blocks is at home, one request reads all their homes, and others the displaced blocks.
const HOME_SHARE: u64 = 4;

/// One request of a split operation.
pub(super) struct Part {
    split: usize,
    /// Its first address. `None`: it reads the homes of all.
    address: Option<u64>,
}

pub(super) struct Split {
    /// Of the operation as a whole, which the driver never sees.
    id: OpId,
    /// Of a read.
    addresses: Range<u64>,
    parts_left: u32,
    homes: Option<io::Result<Buf>>,
    pieces: Vec<(u64, Buf)>,
    failed: Option<io::Error>,
}

impl Disk {
    /// The offset in the file of a range of `data`, unless it is in pieces.
    pub(super) fn physical_offset(&self, offset: u64, bytes: usize) -> Option<u64> {
        let addresses = addresses_of(offset, bytes);
        let (run, first) = self.remap.runs(addresses.clone()).next()?;
        (run == addresses).then_some(first * BLOCK_BYTES as u64)
    }

    #[inline(never)]
    pub(super) fn read_split(&mut self, io: &mut dyn Io, offset: u64, bytes: usize, op: Op) {
        let key = self.add_split(op, addresses_of(offset, bytes));
        self.read_parts(io, key, true);
    }

    fn read_parts(&mut self, io: &mut dyn Io, split: usize, may_read_gaps: bool) {
        let addresses = self.splits[split].addresses.clone();
        let mut runs: Vec<_> =
            self.remap.runs(addresses.clone()).map(|(run, at)| (Some(run.start), run, at)).collect();
        let is_home = |(_, run, at): &(Option<u64>, Range<u64>, u64)| run.start == *at;
        let at_home: u64 =
            runs.iter().filter(|run| is_home(run)).map(|(_, run, _)| run.end - run.start).sum();
        if may_read_gaps && at_home * HOME_SHARE >= addresses.end - addresses.start {
            runs.retain(|run| !is_home(run));
            runs.insert(0, (None, addresses.clone(), addresses.start));
        }
        self.splits[split].parts_left = runs.len() as u32;
        for (address, run, at) in runs {
            let (offset, op) = (at * BLOCK_BYTES as u64, Op::Part(Part { split, address }));
            self.read(io, File::Physical, offset, bytes_of(&run), op);
        }
    }

    /// `blocks` has a buffer for each block.
    #[inline(never)]
    pub(super) fn write_split(
        &mut self,
        io: &mut dyn Io,
        offset: u64,
        blocks: Vec<Buf>,
        how: Durability,
        op: Op,
    ) {
        assert!(
            blocks.iter().all(|block| block.len() == BLOCK_BYTES),
            "a large write meets a displaced block"
        );
        let runs: Vec<_> = self.remap.runs(addresses_of(offset, blocks.len() * BLOCK_BYTES)).collect();
        let (split, mut blocks) = (self.add_split(op, 0..0), blocks.into_iter());
        self.splits[split].parts_left = runs.len() as u32;
        for (run, at) in runs {
            let mut buffers = io.parts();
            buffers.extend(blocks.by_ref().take((run.end - run.start) as usize));
            let op = Op::Part(Part { split, address: Some(run.start) });
            self.write(io, File::Physical, at * BLOCK_BYTES as u64, buffers, how, op);
        }
    }

    fn add_split(&mut self, op: Op, addresses: Range<u64>) -> usize {
        let id = self.expect(op);
        let split = |_| Split { id, addresses, parts_left: 0, homes: None, pieces: Vec::new(), failed: None };
        self.splits.insert_with(split).0
    }

    /// After the last part, returns the whole operation with its result.
    #[inline(never)]
    pub(super) fn part_done(
        &mut self,
        io: &mut dyn Io,
        part: Part,
        result: io::Result<Buf>,
    ) -> Option<(Op, io::Result<Buf>)> {
        let split = &mut self.splits[part.split];
        match (part.address, result) {
            (None, result) => split.homes = Some(result),
            (Some(address), Ok(bytes)) => {
                split.pieces.extend((!bytes.is_empty()).then_some((address, bytes)))
            }
            (Some(_), Err(error)) => split.failed = Some(error),
        }
        split.parts_left -= 1;
        if split.parts_left > 0 {
            return None;
        }
        let Ok(homes) = split.homes.take().transpose() else {
            // The unreadable block may be in a gap, which is no damage of these blocks.
            (split.pieces, split.failed) = (Vec::new(), None);
            self.read_parts(io, part.split, false);
            return None;
        };
        let Split { id, addresses, pieces, failed, .. } = self.splits.take(part.split);
        Some((self.completed(id), failed.map_or_else(|| Ok(assemble(&addresses, homes, pieces)), Err)))
    }
}

fn assemble(addresses: &Range<u64>, homes: Option<Buf>, pieces: Vec<(u64, Buf)>) -> Buf {
    let mut all = match homes {
        Some(homes) => homes.try_into_mut().unwrap_or_else(|shared| BufMut::from_slice(&shared)),
        None if addresses.is_empty() => return Buf::empty(),
        None => BufMut::for_disk(bytes_of(addresses)),
    };
    for (address, bytes) in pieces {
        all[bytes_of(&(addresses.start..address))..][..bytes.len()].copy_from_slice(&bytes);
    }
    all.freeze()
}

fn addresses_of(offset: u64, bytes: usize) -> Range<u64> {
    let first = offset / BLOCK_BYTES as u64;
    first..first + (bytes / BLOCK_BYTES) as u64
}

fn bytes_of(blocks: &Range<u64>) -> usize {
    (blocks.end - blocks.start) as usize * BLOCK_BYTES
}
