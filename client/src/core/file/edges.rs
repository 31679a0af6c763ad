//! Blocks of a file that are kept in memory, so that a write of a part of one need not read it first.
//!
//! A writer that appends in small pieces begins each write in the block in which its last one has ended, and then moves
//! on to blocks that can be read before it gets there. A guest has several such writers on one disk.
//!
//! Invariant: a kept block equals the stored one. [`super::changes::Changes`] sees to that: it claims each block against
//! lanes, and drops it before the control node changes it.

use super::locks::Blocks;
use crate::core::requests::RequestId;
use shards::Buf;
use std::collections::BTreeMap;
use wire::FileId;

/// Enough for three writers with the blocks that are read ahead of them. Each block takes a claim.
const MAX_OF_FILE: usize = 32;
/// 32 MiB, or two writers on each of 400 disks.
const MAX_OF_CLIENT: usize = 8192;

pub enum Edge {
    /// The plaintext of the whole block.
    Known(Buf),
    /// This request reads the block. Its answer counts only if the entry is still there.
    Awaited(RequestId),
}

#[derive(Default)]
pub struct Edges {
    /// With the numbers of their blocks, the oldest first.
    kept: Vec<(u64, Edge)>,
}

impl Edges {
    pub fn count(&self) -> usize {
        self.kept.len()
    }

    pub fn blocks(&self) -> impl Iterator<Item = u64> {
        self.kept.iter().map(|(block, _)| *block)
    }

    pub fn contains(&self, block: u64) -> bool {
        self.blocks().any(|kept| kept == block)
    }

    pub fn get(&self, block: u64) -> Option<&Buf> {
        match self.kept.iter().find(|(kept, _)| *kept == block)? {
            (_, Edge::Known(data)) => Some(data),
            (_, Edge::Awaited(_)) => None,
        }
    }

    /// Returns the block that has made room.
    pub fn insert(&mut self, block: u64, edge: Edge) -> Option<u64> {
        debug_assert!(!self.contains(block), "block {block} is kept once");
        let oldest = (self.kept.len() == MAX_OF_FILE).then(|| self.kept.remove(0).0);
        self.kept.push((block, edge));
        oldest
    }

    /// Takes the contents of a block, if it still awaits them from `reader`.
    pub fn fill(&mut self, block: u64, reader: RequestId, data: &[u8]) {
        let awaits = |edge: &Edge| matches!(edge, Edge::Awaited(request) if *request == reader);
        if let Some((_, edge)) = self.kept.iter_mut().find(|(kept, edge)| *kept == block && awaits(edge)) {
            *edge = Edge::Known(Buf::from_slice(data)); // A view would keep all the memory of the read.
        }
    }

    /// Returns the blocks that were kept among these.
    pub fn remove(&mut self, blocks: &Blocks) -> impl Iterator<Item = u64> {
        self.kept.extract_if(.., |(block, _)| blocks.contains(block)).map(|(block, _)| block)
    }
}

/// Shares [`MAX_OF_CLIENT`] among the files. The file that has added no block for the longest time loses all of its own.
#[derive(Default)]
pub struct EdgeBudget {
    /// Each file's key in `by_age`, and how many blocks it had when it last added one.
    charges: BTreeMap<FileId, (u64, usize)>,
    by_age: BTreeMap<u64, FileId>,
    charged: usize,
}

impl EdgeBudget {
    /// The file has added a block, and has `count` now.
    pub fn charge(&mut self, file: FileId, count: usize) {
        self.release(file);
        let age = self.by_age.last_key_value().map_or(0, |(newest, _)| newest + 1);
        self.by_age.insert(age, file);
        self.charges.insert(file, (age, count));
        self.charged += count;
    }

    pub fn release(&mut self, file: FileId) {
        if let Some((age, count)) = self.charges.remove(&file) {
            self.by_age.remove(&age);
            self.charged -= count;
        }
    }

    /// The next file that has to drop its blocks, while there are too many.
    pub fn evict(&mut self) -> Option<FileId> {
        let oldest = *self.by_age.values().next().filter(|_| self.charged > MAX_OF_CLIENT)?;
        self.release(oldest);
        Some(oldest)
    }
}
