//! Memory for disk transfers that is registered with the ring, so that the kernel need not pin pages for every
//! transfer, or memory for single blocks. The driver provides the memory.
//!
//! An arena belongs to the thread that created it. Its pieces are reused through that thread's pool (buf.rs); those
//! freed by another thread come back through `returned`. Each piece keeps its size, even if nobody needs that size any
//! more. When the arena is full, transfers use ordinary memory.

use crate::buf::BLOCK_BYTES;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

/// Registered memory gains too little for larger transfers to be worth the room.
const LARGEST_BYTES: usize = 2 << 20;

pub struct Arena {
    /// Releases the memory. Every slab holds a reference to the arena, so none is left by then.
    _owner: Box<dyn Send>,
    start: *mut u8,
    bytes: usize,
    /// Bytes cut off so far. Only the owning thread cuts.
    cut: AtomicUsize,
    returned: Mutex<Vec<Piece>>,
}

/// A part of an arena with a single owner.
pub(crate) struct Piece {
    pub start: *mut u8,
    pub bytes: usize,
}

// SAFETY: a piece is plain memory with a single owner.
unsafe impl Send for Piece {}
// SAFETY: the arena's memory is only accessed through pieces, each with a single owner; the rest of its state is atomic
// or behind a lock.
unsafe impl Send for Arena {}
// SAFETY: as above.
unsafe impl Sync for Arena {}

impl Arena {
    /// An arena in the `bytes` at `start`, which `owner` releases when it is dropped.
    ///
    /// # Safety
    /// The memory is initialised, aligned to [`BLOCK_BYTES`], valid while `owner` lives, and used by nothing else.
    pub unsafe fn over(start: *mut u8, bytes: usize, owner: Box<dyn Send>) -> Arena {
        assert_eq!(start.align_offset(BLOCK_BYTES), 0, "an arena is aligned to blocks");
        Arena { _owner: owner, start, bytes, cut: AtomicUsize::new(0), returned: Mutex::default() }
    }

    /// The memory to register with the ring.
    pub fn memory(&self) -> *mut [u8] {
        std::ptr::slice_from_raw_parts_mut(self.start, self.bytes)
    }

    /// Whether a buffer that starts here lies in the arena.
    #[inline]
    pub fn contains(&self, start: *const u8) -> bool {
        let first = self.start as usize;
        (first..first + self.bytes).contains(&(start as usize))
    }

    /// The size of the piece for a buffer of `bytes`; `None` for buffers that don't belong in the arena.
    #[inline]
    pub(crate) fn size_for(bytes: usize) -> Option<usize> {
        let size = match bytes {
            0..=0x10000 => bytes.next_multiple_of(BLOCK_BYTES),
            _ => bytes.next_power_of_two(),
        };
        (1..=LARGEST_BYTES).contains(&size).then_some(size)
    }

    /// A new piece, while there is room. `bytes` comes from [`Arena::size_for`].
    pub(crate) fn cut(&self, bytes: usize) -> Option<Piece> {
        let at = self.cut.load(Relaxed);
        if at + bytes > self.bytes {
            return None;
        }
        self.cut.store(at + bytes, Relaxed);
        // SAFETY: at + bytes lies within the allocation.
        Some(Piece { start: unsafe { self.start.add(at) }, bytes })
    }

    pub(crate) fn give_back(&self, piece: Piece) {
        self.returned.lock().expect("nobody panics here").push(piece);
    }

    pub(crate) fn take_returned(&self) -> Vec<Piece> {
        std::mem::take(&mut *self.returned.lock().expect("nobody panics here"))
    }
}
