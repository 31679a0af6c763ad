//! Aligned buffers, which serve sockets and direct I/O alike and are shared without a copy.
//!
//! Invariants:
//! - the memory starts at a 4 KiB boundary and its capacity is a multiple of 4 KiB, so that any prefix
//!   can be used for O_DIRECT once its length is rounded up;
//! - a [`BufMut`] is the only handle to its bytes; a [`Buf`] is read-only and may be shared (cloned,
//!   sliced, sent to other threads) without a copy;
//! - memory is zeroed when it is first allocated, never handed out uninitialised;
//! - freed memory goes to a list of the freeing thread, by size, so that a busy shard needs no allocations. What is too
//!   much for that list goes to one shared by all threads, which serves threads that create buffers for others to free.
//!
//! Buffers for disk transfers come from the thread's arena ([`crate::arena`]) while it has room, and single blocks from
//! a second one.
//!
//! Short buffers for metadata are an exception: they are only aligned to cache lines. So is a [`Buf`] made from
//! [`Bytes`]: it counts as unaligned, and never becomes writable.

use crate::arena::{Arena, Piece};
use crate::numbers::ByNumber;
use bytes::Bytes;
use std::alloc::{Layout, alloc_zeroed, dealloc, handle_alloc_error};
use std::cell::RefCell;
use std::ops::{Deref, DerefMut};
use std::sync::atomic::{Ordering, fence};
use std::sync::{Arc, LazyLock, Mutex, MutexGuard};

/// Alignment and granularity of buffers, bytes: the block size of the whole system.
pub const BLOCK_BYTES: usize = 4096;

/// Whether all bytes are zero. Checks 64 bytes at a time, which is fast.
pub fn is_zero(bytes: &[u8]) -> bool {
    let (groups, rest) = bytes.as_chunks::<64>();
    groups.iter().all(|group| group.iter().fold(0, |all, byte| all | byte) == 0)
        && rest.iter().all(|b| *b == 0)
}

struct Slab {
    start: *mut u8,
    capacity_bytes: usize,
    origin: Origin,
}

enum Origin {
    Allocated,
    Arena(Arc<Arena>),
    /// Keeps a program's memory alive, which is never written to.
    Foreign {
        /// Boxed, so that the other slabs fit into a cache line with their counts.
        _owner: Box<Bytes>,
    },
}

// SAFETY: a Slab is plain memory; exclusive access is enforced by BufMut (unique) and Buf (read-only).
unsafe impl Send for Slab {}
// SAFETY: as above; shared access is read-only.
unsafe impl Sync for Slab {}

/// Capacity of buffers for metadata. Message headers are many and small; in block-aligned buffers they would all
/// compete for the same lines of the processor's cache.
const SMALL_BYTES: usize = 512;
const SMALL_ALIGNMENT: usize = 64;

impl Slab {
    fn layout(capacity_bytes: usize) -> Layout {
        let alignment = if capacity_bytes == SMALL_BYTES { SMALL_ALIGNMENT } else { BLOCK_BYTES };
        Layout::from_size_align(capacity_bytes, alignment).expect("buffer size fits a layout")
    }

    fn is_foreign(&self) -> bool {
        matches!(self.origin, Origin::Foreign { .. })
    }

    fn new(capacity_bytes: usize) -> Self {
        let layout = Self::layout(capacity_bytes);
        // SAFETY: the layout has a non-zero size (capacity is at least that of a small buffer).
        let start = unsafe { alloc_zeroed(layout) };
        if start.is_null() {
            handle_alloc_error(layout);
        }
        Slab { start, capacity_bytes, origin: Origin::Allocated }
    }
}

impl Drop for Slab {
    fn drop(&mut self) {
        match &self.origin {
            Origin::Foreign { .. } => {}
            Origin::Arena(arena) => arena.give_back(Piece { start: self.start, bytes: self.capacity_bytes }),
            // SAFETY: allocated in `new` with this same layout and freed only here.
            Origin::Allocated => unsafe { dealloc(self.start, Self::layout(self.capacity_bytes)) },
        }
    }
}

/// Maximum number of bytes that each thread keeps for reuse, and that all share. Beyond that, memory is freed.
const KEEP_BYTES: usize = 64 << 20;
/// Capacities up to this many blocks have a list of their own.
const LISTED_BLOCKS: usize = 16;
const MAX_SMALL: usize = 1024;

/// Free memory of a thread, with old contents. The pool is its only owner.
#[derive(Default)]
struct Pool {
    /// Up to [`MAX_SMALL`] buffers for metadata. Nearly every frame takes one, so they bypass the accounts of `free`.
    small: Vec<Arc<Slab>>,
    free: Free,
    for_disk: Option<Pieces>,
    blocks: Option<Pieces>,
}

/// An arena and its free parts.
struct Pieces {
    arena: Arc<Arena>,
    free: ByCapacity,
}

#[derive(Default)]
struct Free {
    by_capacity: ByCapacity,
    kept_bytes: usize,
}

impl Free {
    #[inline]
    fn take(&mut self, capacity_bytes: usize) -> Option<Arc<Slab>> {
        let slab = self.by_capacity.list(capacity_bytes).pop()?;
        self.kept_bytes -= capacity_bytes;
        Some(slab)
    }

    fn take_large(&mut self) -> ByNumber<usize, Vec<Arc<Slab>>> {
        let large = std::mem::take(&mut self.by_capacity.others);
        self.kept_bytes -=
            large.iter().map(|(capacity_bytes, list)| capacity_bytes * list.len()).sum::<usize>();
        large
    }

    /// Gives what is too much to `surplus`: slabs of the size that has the most memory. What an earlier load has left
    /// makes room for the sizes that are needed now.
    fn keep(&mut self, slab: Arc<Slab>, surplus: impl FnMut(Arc<Slab>)) {
        self.kept_bytes += slab.capacity_bytes;
        self.by_capacity.list(slab.capacity_bytes).push(slab);
        if self.kept_bytes > KEEP_BYTES {
            self.shrink(surplus);
        }
    }

    #[cold]
    fn shrink(&mut self, mut surplus: impl FnMut(Arc<Slab>)) {
        while self.kept_bytes > KEEP_BYTES
            && let Some(slab) = self.by_capacity.largest().and_then(Vec::pop)
        {
            self.kept_bytes -= slab.capacity_bytes;
            surplus(slab);
        }
    }
}

#[derive(Default)]
struct ByCapacity {
    /// Small buffers first, then those of 1, 2, … blocks.
    listed: [Vec<Arc<Slab>>; LISTED_BLOCKS + 1],
    others: ByNumber<usize, Vec<Arc<Slab>>>,
}

impl ByCapacity {
    #[inline]
    fn list(&mut self, capacity_bytes: usize) -> &mut Vec<Arc<Slab>> {
        let blocks = capacity_bytes / BLOCK_BYTES;
        if blocks <= LISTED_BLOCKS { &mut self.listed[blocks] } else { self.other_list(capacity_bytes) }
    }

    /// Inlined, the hash map's code would keep [`ByCapacity::list`] from being inlined.
    #[inline(never)]
    fn other_list(&mut self, capacity_bytes: usize) -> &mut Vec<Arc<Slab>> {
        self.others.entry(capacity_bytes).or_default()
    }

    /// The list with the most memory.
    fn largest(&mut self) -> Option<&mut Vec<Arc<Slab>>> {
        let listed = self.listed.iter_mut().enumerate();
        let listed = listed.map(|(blocks, list)| ((blocks * BLOCK_BYTES).max(SMALL_BYTES), list));
        let others = self.others.iter_mut().map(|(capacity_bytes, list)| (*capacity_bytes, list));
        let all = listed.chain(others).map(|(capacity_bytes, list)| (capacity_bytes * list.len(), list));
        all.max_by_key(|(bytes, _)| *bytes).map(|(_, list)| list)
    }
}

impl Pieces {
    fn new(arena: Arc<Arena>) -> Pieces {
        Pieces { arena, free: ByCapacity::default() }
    }

    /// A part of the arena for a buffer of `len` bytes.
    #[inline]
    fn take(&mut self, len: usize) -> Option<Arc<Slab>> {
        let size = Arena::size_for(len)?;
        self.free.list(size).pop().or_else(|| self.cut(size))
    }

    /// A part that was not used yet, or that another thread has freed.
    #[cold]
    fn cut(&mut self, size: usize) -> Option<Arc<Slab>> {
        let arena = &self.arena;
        let slab = |p: Piece| {
            Arc::new(Slab { start: p.start, capacity_bytes: p.bytes, origin: Origin::Arena(arena.clone()) })
        };
        if let Some(piece) = arena.cut(size) {
            return Some(slab(piece));
        }
        for back in arena.take_returned() {
            let bytes = back.bytes;
            self.free.list(bytes).push(slab(back));
        }
        self.free.list(size).pop()
    }
}

impl Pool {
    #[inline]
    fn take(&mut self, capacity_bytes: usize) -> Option<Arc<Slab>> {
        let preferred = match (capacity_bytes, &mut self.blocks) {
            (SMALL_BYTES, _) => self.small.pop(),
            (BLOCK_BYTES, Some(blocks)) => blocks.take(BLOCK_BYTES),
            _ => None,
        };
        preferred.or_else(|| self.free.take(capacity_bytes))
    }

    #[inline]
    fn keep(&mut self, slab: Arc<Slab>) {
        match slab.capacity_bytes == SMALL_BYTES && self.small.len() < MAX_SMALL {
            true => self.small.push(slab),
            false => self.keep_by_origin(slab),
        }
    }

    /// Memory that is not kept returns to its owner when it is dropped.
    #[inline(never)]
    fn keep_by_origin(&mut self, slab: Arc<Slab>) {
        match (&slab.origin, &mut self.blocks, &mut self.for_disk) {
            (Origin::Arena(arena), Some(pieces), _) | (Origin::Arena(arena), _, Some(pieces))
                if Arc::ptr_eq(&pieces.arena, arena) =>
            {
                pieces.free.list(slab.capacity_bytes).push(slab)
            }
            (Origin::Allocated, ..) => self.free.keep(slab, |slab| spare().keep(slab, drop)),
            _ => {}
        }
    }
}

/// Sets the arena for this thread's disk transfers; `None`: ordinary memory.
pub fn use_arena(arena: Option<Arc<Arena>>) {
    POOL.with(|pool| pool.borrow_mut().for_disk = arena.map(Pieces::new));
}

/// Sets the arena for this thread's buffers of one block. A chunk server holds tens of thousands between checkpoints, and
/// the system's allocator needs two pages and two page faults for each.
pub fn use_arena_for_blocks(arena: Option<Arc<Arena>>) {
    POOL.with(|pool| pool.borrow_mut().blocks = arena.map(Pieces::new));
}

thread_local! {
    static POOL: RefCell<Pool> = RefCell::default();
}

/// Moves this thread's free buffers of up to 64 KiB to the shared list. A thread that frees what another has allocated
/// would otherwise collect them up to its limit, while the other allocates new ones.
///
/// It frees the larger ones, also those of the shared list: they come in hundreds of sizes, so what one user has left
/// rarely serves the next.
pub fn share_free_buffers() {
    let shared = spare().take_large();
    drop(shared); // Outside the lock.
    POOL.with_borrow_mut(|Pool { free, .. }| {
        drop(free.take_large());
        let mut spare = spare();
        for slab in free.by_capacity.listed.iter_mut().flat_map(|list| list.drain(..)) {
            free.kept_bytes -= slab.capacity_bytes;
            spare.keep(slab, drop);
        }
    });
}

/// Free memory shared by all threads.
fn spare() -> MutexGuard<'static, Free> {
    static SPARE: LazyLock<Mutex<Free>> = LazyLock::new(Mutex::default);
    SPARE.lock().expect("no panic under this lock")
}

#[inline]
fn obtain(capacity_bytes: usize) -> Arc<Slab> {
    let own = POOL.try_with(|pool| pool.borrow_mut().take(capacity_bytes)).ok().flatten();
    own.unwrap_or_else(|| obtain_elsewhere(capacity_bytes))
}

#[cold]
fn obtain_elsewhere(capacity_bytes: usize) -> Arc<Slab> {
    let spare = spare().take(capacity_bytes);
    spare.unwrap_or_else(|| Arc::new(Slab::new(capacity_bytes)))
}

/// Whether this is the only reference. If so, everything that other owners did with the memory is visible. (Like
/// `Arc::get_mut`, but without the check for weak references, which do not exist here.)
#[inline]
fn is_sole(slab: &Arc<Slab>) -> bool {
    let is_sole = Arc::strong_count(slab) == 1;
    fence(Ordering::Acquire);
    is_sole
}

/// Drops a reference. The last one puts the memory into this thread's pool, unless that is full or the thread is
/// ending. (If two threads drop the last two references at the same moment, neither sees itself as the last, and the
/// memory is freed. That is harmless.)
#[inline(never)]
fn give_back(slab: Arc<Slab>) {
    // The owner of foreign memory may hold buffers itself, and must find the pool free when it is dropped.
    if is_sole(&slab) && !slab.is_foreign() {
        keep_in_pool(slab);
    }
}

#[inline(never)]
fn keep_in_pool(slab: Arc<Slab>) {
    let _ = POOL.try_with(|pool| {
        if let Ok(mut pool) = pool.try_borrow_mut() {
            pool.keep(slab);
        }
    });
}

/// Payloads from this size on are received into memory for disk transfers.
const ARENA_PAYLOAD_BYTES: usize = 64 << 10;

/// A writable aligned buffer with a single owner.
pub struct BufMut {
    /// No other view has any of the `capacity` bytes from its start on.
    view: Buf,
    capacity: usize,
}

impl BufMut {
    /// The caller has the only reference to `slab`.
    #[inline]
    fn new(slab: Arc<Slab>, len: usize) -> Self {
        debug_assert!(len <= slab.capacity_bytes);
        BufMut { capacity: slab.capacity_bytes, view: Buf { start: slab.start, len, slab: Some(slab) } }
    }

    /// A zeroed buffer of `len` bytes; capacity is rounded up to whole blocks.
    pub fn zeroed(len: usize) -> Self {
        let mut buf = Self::scratch(len);
        buf.fill(0);
        buf
    }

    /// A buffer with arbitrary old content, for callers that overwrite all of it before anybody reads it.
    #[inline]
    pub fn scratch(len: usize) -> Self {
        match len {
            0 => BufMut { view: Buf::empty(), capacity: 0 },
            _ => BufMut::new(obtain(len.next_multiple_of(BLOCK_BYTES)), len),
        }
    }

    /// Like [`BufMut::scratch`], for disk transfers.
    pub fn for_disk(len: usize) -> Self {
        let pooled = POOL.try_with(|pool| pool.borrow_mut().for_disk.as_mut()?.take(len)).ok().flatten();
        match pooled {
            Some(slab) => BufMut::new(slab, len),
            None => Self::scratch(len),
        }
    }

    /// Like [`BufMut::scratch`], for a frame's payload. Small ones wait in memory and are written back together with
    /// others. The arena is for those that go straight to the disk. Batches come in all lengths, and a buffer for each
    /// length would crowd the processor's cache.
    #[inline]
    pub fn for_payload(len: usize) -> Self {
        match len {
            ..=BLOCK_BYTES => Self::scratch(len),
            ARENA_PAYLOAD_BYTES.. => Self::for_disk(len),
            _ => BufMut::new(obtain(len.next_power_of_two()), len),
        }
    }

    /// Like [`BufMut::scratch`], for metadata: short buffers are not block-aligned.
    #[inline]
    pub fn metadata(len: usize) -> Self {
        if len == 0 || len > SMALL_BYTES {
            return Self::scratch(len);
        }
        BufMut::new(obtain(SMALL_BYTES), len)
    }

    pub fn from_slice(bytes: &[u8]) -> Self {
        let mut buf = Self::scratch(bytes.len());
        buf.copy_from_slice(bytes);
        buf
    }

    pub fn capacity(&self) -> usize {
        self.capacity
    }

    /// Changes the length within the capacity. Panics beyond it.
    pub fn set_len(&mut self, len: usize) {
        assert!(len <= self.capacity(), "length {len} beyond capacity {}", self.capacity());
        self.view.len = len;
    }

    /// Takes the first `len` bytes, which are whole blocks, as a buffer of their own, so that several disk reads can fill
    /// one payload. [`Buf::try_append`] joins the parts again.
    pub fn split_to(&mut self, len: usize) -> BufMut {
        assert!(len.is_multiple_of(BLOCK_BYTES), "a buffer is split within a block");
        let front = BufMut { view: self.view.slice(0..len), capacity: len };
        self.view.start = self.view.start.wrapping_add(len);
        self.view.len -= len;
        self.capacity -= len;
        front
    }

    /// Makes the buffer read-only and shareable. No copy.
    #[inline]
    pub fn freeze(self) -> Buf {
        self.view
    }
}

impl Deref for BufMut {
    type Target = [u8];
    #[inline]
    fn deref(&self) -> &[u8] {
        &self.view
    }
}

impl DerefMut for BufMut {
    #[inline]
    fn deref_mut(&mut self) -> &mut [u8] {
        // SAFETY: the bytes are valid as for a `Buf` and not foreign, no other view has them, and `&mut self` makes the
        // access exclusive.
        unsafe { std::slice::from_raw_parts_mut(self.view.start, self.view.len) }
    }
}

impl std::fmt::Debug for BufMut {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "BufMut({} bytes)", self.view.len)
    }
}

/// A read-only view of an aligned buffer; cloning and slicing share the memory.
#[derive(Clone)]
pub struct Buf {
    /// Keeps the bytes alive. `None` only if there are none.
    slab: Option<Arc<Slab>>,
    start: *mut u8,
    len: usize,
}

// SAFETY: `start` points into the slab, which is `Send` and `Sync`, and a `Buf` only reads there.
unsafe impl Send for Buf {}
// SAFETY: as above.
unsafe impl Sync for Buf {}

impl Default for Buf {
    #[inline]
    fn default() -> Buf {
        Buf::empty()
    }
}

impl Buf {
    pub const fn empty() -> Self {
        Buf { slab: None, start: std::ptr::dangling_mut(), len: 0 }
    }

    /// Copies `bytes` into a new aligned buffer.
    pub fn from_slice(bytes: &[u8]) -> Self {
        BufMut::from_slice(bytes).freeze()
    }

    /// Copies metadata into a buffer that need not be block-aligned.
    pub fn metadata(bytes: &[u8]) -> Self {
        let mut buf = BufMut::metadata(bytes.len());
        buf.copy_from_slice(bytes);
        buf.freeze()
    }

    /// The bytes `from..to` of this view, sharing the memory. Panics when out of range.
    #[inline]
    pub fn slice(&self, range: std::ops::Range<usize>) -> Buf {
        assert!(range.start <= range.end && range.end <= self.len, "slice {range:?} of {} bytes", self.len);
        Buf { slab: self.slab.clone(), start: self.start.wrapping_add(range.start), len: range.len() }
    }

    /// Extends this view by `next` if that follows it in the same memory, and returns whether it does.
    pub fn try_append(&mut self, next: &Buf) -> bool {
        let follows = matches!((&self.slab, &next.slab), (Some(ours), Some(theirs)) if Arc::ptr_eq(ours, theirs))
            && self.start.wrapping_add(self.len) == next.start;
        if follows {
            self.len += next.len;
        }
        follows
    }

    /// For a view that is kept long: a copy if it would keep much more memory than its own alive, such as that of a batch.
    #[inline]
    pub fn detached(self) -> Buf {
        let is_sliver = |slab: &Arc<Slab>| slab.capacity_bytes >= 2 * self.len.next_multiple_of(BLOCK_BYTES);
        if self.slab.as_ref().is_some_and(is_sliver) { Buf::from_slice(&self) } else { self }
    }

    /// Whether the view starts at a block boundary, as O_DIRECT requires.
    #[inline]
    pub fn is_aligned(&self) -> bool {
        self.slab.as_ref().is_none_or(|slab| {
            self.start.addr().is_multiple_of(BLOCK_BYTES)
                && slab.capacity_bytes != SMALL_BYTES
                && !slab.is_foreign()
        })
    }

    /// Makes the memory writable again if this is its only view.
    pub fn try_into_mut(mut self) -> Result<BufMut, Buf> {
        match self.slab.take() {
            Some(slab) if self.start == slab.start && !slab.is_foreign() && is_sole(&slab) => {
                Ok(BufMut::new(slab, self.len))
            }
            slab => {
                self.slab = slab;
                Err(self)
            }
        }
    }
}

impl Deref for Buf {
    type Target = [u8];
    #[inline]
    fn deref(&self) -> &[u8] {
        // SAFETY: the bytes lie within the initialised capacity of the slab (checked by `slice` and `set_len`), or there
        // are none. A `BufMut` of them exists only if this is its own view.
        unsafe { std::slice::from_raw_parts(self.start, self.len) }
    }
}

/// No copy.
impl From<Bytes> for Buf {
    fn from(bytes: Bytes) -> Buf {
        let (start, len) = (bytes.as_ptr().cast_mut(), bytes.len());
        let slab = Slab { start, capacity_bytes: len, origin: Origin::Foreign { _owner: Box::new(bytes) } };
        Buf { slab: Some(Arc::new(slab)), start, len }
    }
}

/// No copy: the memory returns to its pool when the last view of it is dropped.
impl From<Buf> for Bytes {
    fn from(buf: Buf) -> Bytes {
        struct Owner(Buf);
        impl AsRef<[u8]> for Owner {
            fn as_ref(&self) -> &[u8] {
                &self.0
            }
        }
        Bytes::from_owner(Owner(buf))
    }
}

impl Drop for Buf {
    #[inline]
    fn drop(&mut self) {
        if let Some(slab) = self.slab.take() {
            give_back(slab);
        }
    }
}

impl std::fmt::Debug for Buf {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Buf({} bytes)", self.len)
    }
}

impl PartialEq for Buf {
    fn eq(&self, other: &Self) -> bool {
        **self == **other
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_byte_anywhere_is_seen() {
        let mut bytes = [0; 200];
        assert!(is_zero(&bytes) && is_zero(&[]));
        for at in 0..bytes.len() {
            bytes[at] = 1;
            assert!(!is_zero(&bytes), "byte {at}");
            bytes[at] = 0;
        }
    }

    #[test]
    fn buffers_are_aligned_zeroed_and_shared() {
        let mut buf = BufMut::zeroed(5000);
        assert_eq!(buf.as_ptr() as usize % BLOCK_BYTES, 0);
        assert_eq!(buf.capacity(), 8192);
        assert!(buf.iter().all(|&b| b == 0));
        buf[4999] = 7;
        let whole = buf.freeze();
        let tail = whole.slice(4096..5000);
        assert!(tail.is_aligned());
        assert_eq!(tail[903], 7);
        assert!(whole.try_into_mut().is_err(), "a second view exists");
        assert!(tail.slice(1..2).len() == 1 && !tail.slice(1..2).is_aligned());
    }

    #[test]
    fn the_parts_of_a_split_buffer_are_filled_apart_and_joined_without_a_copy() {
        let mut back = BufMut::scratch(3 * BLOCK_BYTES);
        let start = back.as_ptr();
        let mut front = back.split_to(BLOCK_BYTES);
        assert_eq!((front.capacity(), back.capacity()), (BLOCK_BYTES, 2 * BLOCK_BYTES));
        front.fill(1);
        back.fill(2);
        let mut whole = front.freeze().try_into_mut().expect_err("the other part is still in use");
        let back = back.freeze();
        assert!(!whole.try_append(&back.slice(1..9)) && !whole.try_append(&Buf::from_slice(&back)));
        assert!(whole.try_append(&back) && back.is_aligned());
        assert_eq!((whole.as_ptr(), whole.len()), (start, 3 * BLOCK_BYTES));
        assert_eq!(whole[BLOCK_BYTES - 1..][..2], [1, 2]);
    }

    #[test]
    fn bytes_become_buffers_and_back_without_a_copy_and_are_never_written_to() {
        let bytes = Bytes::from(vec![7; 2 * BLOCK_BYTES]);
        let buf = Buf::from(bytes.clone()).try_into_mut().expect_err("the memory is the program's");
        assert!(buf.as_ptr() == bytes.as_ptr() && !buf.is_aligned());
        let back = Bytes::from(buf.slice(5..9));
        assert_eq!((back.as_ptr(), &back[..]), (bytes[5..].as_ptr(), &[7; 4][..]));
        drop((buf, back));
        assert!(bytes.is_unique(), "no pool has kept it");
        assert!(Bytes::from(Buf::from(Bytes::new())).is_empty());
    }

    #[test]
    fn what_one_thread_frees_beyond_its_own_need_another_gets() {
        let len = (1 << 20) + 3 * BLOCK_BYTES; // No other test uses this size.
        let made: Vec<BufMut> = (0..KEEP_BYTES / len + 2).map(|_| BufMut::scratch(len)).collect();
        let at: Vec<usize> = made.iter().map(|b| b.as_ptr() as usize).collect();
        std::thread::spawn(move || drop(made)).join().unwrap();
        assert!(at.contains(&(BufMut::scratch(len).as_ptr() as usize)));
    }

    #[test]
    fn sizes_that_are_no_longer_needed_make_room() {
        let mut free = Free::default();
        let mut free_one = |capacity_bytes| {
            let mut surplus = Vec::new();
            free.keep(Arc::new(Slab::new(capacity_bytes)), |slab| surplus.push(slab.capacity_bytes));
            surplus
        };
        assert!((0..KEEP_BYTES >> 20).all(|_| free_one(1 << 20).is_empty()));
        assert_eq!(free_one(8192), [1 << 20]);
        assert!(free_one(SMALL_BYTES).is_empty(), "there is room again");
        assert_eq!(free_one(2 << 20), [1 << 20, 1 << 20]);
        assert!(free.take(8192).is_some() && free.take(2 << 20).is_some());
    }

    #[test]
    fn single_blocks_lie_side_by_side_in_their_arena_until_it_is_full() {
        let memory = Slab::new(3 * BLOCK_BYTES);
        let start = memory.start.addr();
        // SAFETY: a slab is zeroed and aligned, and the arena becomes its only owner.
        let arena = unsafe { Arena::over(memory.start, 3 * BLOCK_BYTES, Box::new(memory)) };
        use_arena_for_blocks(Some(Arc::new(arena)));
        let place =
            |buf: &BufMut| Some(buf.as_ptr().addr().checked_sub(start)? / BLOCK_BYTES).filter(|n| *n < 3);
        let mut made =
            Vec::from([2 * BLOCK_BYTES, 100, BLOCK_BYTES, BLOCK_BYTES, BLOCK_BYTES].map(BufMut::scratch));
        assert_eq!(Vec::from_iter(made.iter().map(place)), [None, Some(0), Some(1), Some(2), None]);
        made.remove(2);
        assert_eq!(place(&BufMut::scratch(BLOCK_BYTES)), Some(1), "it came back");
        use_arena_for_blocks(None);
    }

    #[test]
    fn an_arena_serves_its_thread_until_it_is_full_and_gets_back_what_ended_elsewhere() {
        let memory = Slab::new(2 << 20);
        // SAFETY: a slab is zeroed and aligned, and the arena becomes its only owner.
        let arena = Arc::new(unsafe { Arena::over(memory.start, 2 << 20, Box::new(memory)) });
        let range = arena.memory();
        let inside = move |b: &[u8]| {
            let (start, at) = (range.addr(), b.as_ptr() as usize);
            (start..start + range.len()).contains(&at)
        };
        use_arena(Some(arena.clone()));
        let large = BufMut::for_disk(1 << 20);
        let small = BufMut::for_disk(4096);
        assert!(inside(&large) && inside(&small) && !inside(&BufMut::scratch(4096)));
        assert!(!inside(&BufMut::for_disk(1 << 20)), "it is full");
        assert!(!inside(&BufMut::for_disk(4 << 20)), "too large for it");
        let at = large.as_ptr() as usize;
        std::thread::spawn(move || drop(large.freeze())).join().unwrap();
        assert_eq!(BufMut::for_disk(700_000).as_ptr() as usize, at, "it came back");
        use_arena(None);
        assert!(!inside(&BufMut::for_disk(4096)));
        drop(small);
        assert_eq!(Arc::strong_count(&arena), 1, "nobody else holds it");
    }
}
