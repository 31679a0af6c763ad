//! The payload of a read that has several sources. Each disk read fills its own window of one buffer, so that what comes
//! from a disk reaches the socket without a copy.

use shards::{BLOCK_BYTES, Buf, BufMut};
use smallvec::SmallVec;
use std::iter::Peekable;
use std::ops::Range;

/// Parts of a payload that do not overlap, each with its first block.
pub(super) type Pieces = SmallVec<[(u32, Buf); 1]>;

/// A buffer that is handed out from its start to its end.
pub(super) struct Payload {
    rest: BufMut,
    /// The first block of `rest`.
    next: u32,
    /// The pieces that are in memory already, in order.
    known: Peekable<<Pieces as IntoIterator>::IntoIter>,
}

impl Payload {
    pub fn new(blocks: Range<u32>, known: Pieces) -> Payload {
        Payload {
            rest: BufMut::for_disk(blocks.len() * BLOCK_BYTES),
            next: blocks.start,
            known: known.into_iter().peekable(),
        }
    }

    /// The buffer for a disk read. What lies before it is completed, and added to `done`.
    pub fn window(&mut self, blocks: Range<u32>, done: &mut Pieces) -> BufMut {
        self.fill_up_to(blocks.start, done);
        self.next = blocks.end;
        self.rest.split_to(blocks.len() * BLOCK_BYTES)
    }

    /// Completes the blocks before `end` with the known pieces, and with zeros between these.
    pub fn fill_up_to(&mut self, end: u32, done: &mut Pieces) {
        assert!(self.next <= end, "the windows of a payload are out of order");
        let start = std::mem::replace(&mut self.next, end);
        if start == end {
            return;
        }
        let mut gap = self.rest.split_to((end - start) as usize * BLOCK_BYTES);
        let mut filled = 0;
        while let Some((first, piece)) = self.known.next_if(|(first, _)| *first < end) {
            let at = (first - start) as usize * BLOCK_BYTES;
            gap[filled..at].fill(0);
            filled = at + piece.len();
            gap[at..filled].copy_from_slice(&piece);
        }
        gap[filled..].fill(0);
        done.push((start, gap.freeze()));
    }
}

/// Makes one buffer of the pieces of `count` blocks from `first` on. What they leave out is zeros.
#[inline]
pub(super) fn join(pieces: &mut Pieces, first: u32, count: usize) -> Buf {
    match &mut pieces[..] {
        [(_, whole)] if whole.len() == count * BLOCK_BYTES => std::mem::take(whole),
        _ => join_several(std::mem::take(pieces), first..first + count as u32),
    }
}

/// Copies only if the pieces are not the windows of one buffer, as when a disk read was repeated.
#[inline(never)]
fn join_several(mut pieces: Pieces, blocks: Range<u32>) -> Buf {
    pieces.sort_unstable_by_key(|(first, _)| *first);
    if let [(_, front), later @ ..] = &pieces[..] {
        let mut whole = front.clone();
        if later.iter().all(|(_, piece)| whole.try_append(piece)) && whole.len() == blocks.len() * BLOCK_BYTES
        {
            return whole;
        }
    }
    let mut done = Pieces::new();
    Payload::new(blocks.clone(), pieces).fill_up_to(blocks.end, &mut done);
    done.pop().map_or_else(Buf::empty, |(_, whole)| whole)
}

#[cfg(test)]
mod tests {
    use super::*;
    use smallvec::smallvec;

    /// Blocks 10 to 17, of which 12 is in memory and two runs are read. Returns them, and whether they were copied.
    fn read(is_repeated: bool) -> (Vec<u8>, bool) {
        let mut payload = Payload::new(10..17, smallvec![(12, Buf::from_slice(&[7; BLOCK_BYTES]))]);
        let mut done = Pieces::new();
        let mut front = payload.window(10..11, &mut done);
        let mut back = payload.window(14..16, &mut done);
        payload.fill_up_to(17, &mut done);
        if is_repeated {
            back = BufMut::scratch(back.len());
        }
        front.fill(1);
        back.fill(2);
        let start = front.as_ptr();
        done.extend([(14, back.freeze()), (10, front.freeze())]);
        let whole = join(&mut done, 10, 7);
        (whole.chunks(BLOCK_BYTES).map(|block| block[BLOCK_BYTES - 1]).collect(), whole.as_ptr() != start)
    }

    #[test]
    fn what_the_disk_has_read_is_copied_only_after_a_second_attempt() {
        assert_eq!(read(false), (vec![1, 0, 7, 0, 2, 2, 0], false));
        assert_eq!(read(true), (vec![1, 0, 7, 0, 2, 2, 0], true));
    }
}
