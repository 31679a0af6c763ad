//! Joins neighbouring extents into large writes, which cost a cluster much less for each byte.

use super::Target;
use crate::Result;
use shards::BufMut;

/// A write ends at the next multiple of this, as those of a stream do.
const WRITE_BYTES: u64 = 1 << 20;

/// A target, and the data that it has not been given yet.
pub struct Joined<'a> {
    target: &'a mut dyn Target,
    /// They follow each other, from `start` to `end`.
    extents: Vec<Vec<u8>>,
    start: u64,
    end: u64,
}

impl<'a> Joined<'a> {
    pub fn new(target: &'a mut dyn Target) -> Joined<'a> {
        Joined { target, extents: Vec::new(), start: 0, end: 0 }
    }

    pub fn write(&mut self, at: u64, data: Vec<u8>) -> Result<()> {
        if at != self.end || at.is_multiple_of(WRITE_BYTES) {
            self.flushed()?;
            self.start = at;
        }
        self.end = at + data.len() as u64;
        Ok(self.extents.push(data))
    }

    /// The target, after it has got all data. There is no other way to it, so nothing overtakes a write.
    pub fn flushed(&mut self) -> Result<&mut dyn Target> {
        if !self.extents.is_empty() {
            let (mut joined, mut filled) = (BufMut::scratch((self.end - self.start) as usize), 0);
            for extent in self.extents.drain(..) {
                joined[filled..][..extent.len()].copy_from_slice(&extent);
                filled += extent.len();
            }
            assert_eq!(filled, joined.len(), "the extents follow each other");
            self.target.write(std::mem::replace(&mut self.start, self.end), joined.freeze())?;
        }
        Ok(self.target)
    }
}
