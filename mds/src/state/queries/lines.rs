//! The chunks that go to a new base together (docs/internals/erasure-coding.md, "Rebases").
//!
//! A fork begins with the overlay of its original. So if a base is sealed from an original that was not written since, its forks
//! hold every block in which that base differs from their present one. They need no copies, and go on sharing their extents.

use crate::state::chunks::{Chunks, Stage};
use crate::state::namespace::Namespace;
use wire::ChunkId;

/// The most chunks that are looked at for one line. One log entry raises the epochs of all its members.
const MAX_VISITS: usize = 256;

/// A coded chunk, its *head*, and those of its descendants that follow it.
pub struct Line {
    /// The head comes first, and an original before its forks.
    pub members: Vec<ChunkId>,
    /// False if a descendant on the same base is left out, because it is being converted or there are too many.
    pub is_complete: bool,
}

/// Log entries use it too.
pub fn line_of(namespace: &Namespace, chunks: &Chunks, head: ChunkId) -> Line {
    let (coded, ancestry) = (chunks.coded(), chunks.ancestry());
    let mut line = Line { members: vec![head], is_complete: true };
    let Some(base) = coded.base_link(head).map(|link| link.base) else { return line };
    let mut originals = vec![head];
    let mut visits = 0;
    while let Some(original) = originals.pop() {
        if !ancestry.is_unchanged(namespace, original) || coded.precedes_base(original, base) {
            continue;
        }
        for fork in ancestry.forks_of(original) {
            visits += 1;
            if visits > MAX_VISITS {
                return Line { is_complete: false, ..line };
            }
            match coded.base_link(fork).filter(|link| link.base == base) {
                Some(link) if link.stage == Stage::Coded && coded.rebase_of(fork).is_none() => {
                    line.members.push(fork);
                    originals.push(fork);
                }
                Some(_) => line.is_complete = false,
                None if ancestry.retired(fork).is_some() => originals.push(fork),
                None => {}
            }
        }
    }
    line
}
