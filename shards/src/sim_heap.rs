//! An allocator for simulated runs. A run frees and allocates hundreds of megabytes, much of it aligned to blocks: the
//! system's allocator splits and merges for each of these, and returns the memory to the kernel after each run.
//!
//! A thread that holds a [`Lease`] allocates from a heap of its own, which has a free list for each size and never
//! shrinks. The heap outlasts the thread, and serves the next lease. All heaps lie in one region of huge pages, so an
//! address tells who has allocated it. Everything else goes to the system's allocator.

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;
use std::ptr::null_mut;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Mutex, MutexGuard, Once, PoisonError};

const PAGE_BYTES: usize = 4096;
/// A heap grows by this much, which is a huge page. No allocation from a heap is larger.
const GROW_BYTES: usize = 2 << 20;
/// Small allocations of one size are cut from a run of this length.
const RUN_BYTES: usize = 32 << 10;
/// Address space, which costs no memory until it is used.
const REGION_BYTES: usize = 1 << 40;
/// The start of a region that does not exist: no address of a program lies behind it.
const NO_REGION: usize = usize::MAX - REGION_BYTES;
const CLASSES: usize = 128;

static REGION: AtomicUsize = AtomicUsize::new(NO_REGION);
static REGION_USED: AtomicUsize = AtomicUsize::new(0);

thread_local! {
    /// Null without a lease. It has no destructor, so it can be read while a thread ends.
    static HEAP: Cell<*mut Heap> = const { Cell::new(null_mut()) };
}

/// The number and the size of the class that serves a layout. The size is a multiple of the alignment.
#[inline]
fn class_of(layout: Layout) -> Option<(usize, usize)> {
    let size = layout.pad_to_align().size();
    let (first, step) = match size {
        _ if layout.align() > PAGE_BYTES => return None,
        0..=1024 => return Some((size.div_ceil(16), size.next_multiple_of(16))),
        1025..=4096 => (64 - 4, 256),
        4097..=65_536 => (76 - 1, PAGE_BYTES),
        65_537..=262_144 => (91 - 4, 16 << 10),
        262_145..=1_048_576 => (103 - 4, 64 << 10),
        _ if size <= GROW_BYTES => (115 - 4, 256 << 10),
        _ => return None,
    };
    Some((first + size.div_ceil(step), size.next_multiple_of(step)))
}

#[inline]
fn is_in_region(memory: *mut u8) -> bool {
    memory.addr().wrapping_sub(REGION.load(Relaxed)) < REGION_BYTES
}

struct Heap {
    /// By class, the address of a free piece or 0. Each free piece begins with the address of the next.
    free: [usize; CLASSES],
    /// Memory that belongs to no class yet. It begins at a page.
    fresh: std::ops::Range<usize>,
}

impl Heap {
    fn new() -> Box<Heap> {
        Box::new(Heap { free: [0; CLASSES], fresh: 0..0 })
    }

    /// Null if the region is used up.
    #[inline]
    fn take(&mut self, class: usize, size: usize) -> *mut u8 {
        if self.free[class] == 0 && !self.refill(class, size) {
            return null_mut();
        }
        let piece = std::ptr::with_exposed_provenance_mut::<usize>(self.free[class]);
        // SAFETY: `put` has written an address there, and the piece has been ours since.
        self.free[class] = unsafe { *piece };
        piece.cast()
    }

    /// # Safety
    /// `piece` is the address of a piece of this class in the region, which nobody uses any more.
    #[inline]
    unsafe fn put(&mut self, class: usize, piece: usize) {
        // SAFETY: every piece has at least 16 bytes and is aligned to 16.
        unsafe { *std::ptr::with_exposed_provenance_mut(piece) = self.free[class] };
        self.free[class] = piece;
    }

    #[cold]
    fn refill(&mut self, class: usize, size: usize) -> bool {
        let bytes = if size < PAGE_BYTES { RUN_BYTES } else { size };
        if self.fresh.len() < bytes {
            let used = REGION_USED.fetch_add(GROW_BYTES, Relaxed);
            if used >= REGION_BYTES {
                return false;
            }
            let start = REGION.load(Relaxed) + used;
            let (pages, _) = class_of(Layout::new::<[u8; PAGE_BYTES]>()).expect("a page has a class");
            for page in std::mem::replace(&mut self.fresh, start..start + GROW_BYTES).step_by(PAGE_BYTES) {
                // SAFETY: fresh memory is in the region and unused.
                unsafe { self.put(pages, page) };
            }
        }
        for n in (0..bytes / size).rev() {
            // SAFETY: as above.
            unsafe { self.put(class, self.fresh.start + n * size) };
        }
        self.fresh.start += bytes;
        true
    }
}

/// The heaps that are not leased. Only threads without a lease come here, so the list is in the system's memory.
#[allow(clippy::vec_box)] // A leased heap must not move.
fn idle() -> MutexGuard<'static, Vec<Box<Heap>>> {
    static IDLE: Mutex<Vec<Box<Heap>>> = Mutex::new(Vec::new());
    IDLE.lock().unwrap_or_else(PoisonError::into_inner)
}

fn reserve_region() {
    let (protection, bytes) = (libc::PROT_READ | libc::PROT_WRITE, REGION_BYTES + GROW_BYTES);
    let flags = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_NORESERVE;
    // SAFETY: a new mapping, at an address that the kernel chooses.
    let start = unsafe { libc::mmap(null_mut(), bytes, protection, flags, -1, 0) };
    if start != libc::MAP_FAILED {
        // SAFETY: advice about that mapping. Without huge pages it is only slower.
        unsafe { libc::madvise(start, bytes, libc::MADV_HUGEPAGE) };
        REGION.store(start.expose_provenance().next_multiple_of(GROW_BYTES), Relaxed);
    }
}

/// While it lives, this thread allocates from a heap, if the program's allocator is [`SimAllocator`]. What was
/// allocated stays valid afterwards, and any thread may free it.
pub struct Lease(*mut Heap);

/// The lease has no effect if the thread holds one already, or if the kernel refuses the address space.
pub fn lease() -> Lease {
    static RESERVE: Once = Once::new();
    RESERVE.call_once(reserve_region);
    if REGION.load(Relaxed) == NO_REGION || !HEAP.get().is_null() {
        return Lease(null_mut());
    }
    HEAP.set(Box::into_raw(idle().pop().unwrap_or_else(Heap::new)));
    Lease(HEAP.get())
}

impl Drop for Lease {
    fn drop(&mut self) {
        if !self.0.is_null() {
            HEAP.set(null_mut());
            // SAFETY: it is the box of `lease`. A lease stays on its thread, which has just forgotten the heap.
            idle().push(unsafe { Box::from_raw(self.0) });
        }
    }
}

/// See the module documentation. A program sets it with `#[global_allocator]`.
pub struct SimAllocator;

// SAFETY: a piece is at least as large as its layout, and lies at a multiple of its size from the start of a page, so it
// is aligned. It is either handed out or on one free list, and one thread at a time uses a heap. Heaps don't allocate.
unsafe impl GlobalAlloc for SimAllocator {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: a leased heap is this thread's alone.
        if let Some(heap) = unsafe { HEAP.get().as_mut() }
            && let Some((class, size)) = class_of(layout)
        {
            let piece = heap.take(class, size);
            if !piece.is_null() {
                return piece;
            }
        }
        // SAFETY: the caller's promises are passed on.
        unsafe { System.alloc(layout) }
    }

    #[inline]
    unsafe fn dealloc(&self, memory: *mut u8, layout: Layout) {
        if !is_in_region(memory) {
            // SAFETY: it came from the system's allocator, with this layout.
            return unsafe { System.dealloc(memory, layout) };
        }
        let Some((class, _)) = class_of(layout) else { std::process::abort() };
        // The system's memory serves a new heap, as this thread has none.
        let _lease = HEAP.get().is_null().then(lease);
        // SAFETY: the region exists, so this thread has a heap now. The layout gives the class of the piece.
        unsafe { (*HEAP.get()).put(class, memory.addr()) };
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        if HEAP.get().is_null() || layout.size() > GROW_BYTES {
            // SAFETY: the caller's promises are passed on.
            return unsafe { System.alloc_zeroed(layout) };
        }
        // SAFETY: as above.
        let memory = unsafe { self.alloc(layout) };
        if !memory.is_null() {
            // SAFETY: these bytes were just allocated.
            unsafe { memory.write_bytes(0, layout.size()) };
        }
        memory
    }

    #[inline]
    unsafe fn realloc(&self, memory: *mut u8, layout: Layout, new_size: usize) -> *mut u8 {
        if !is_in_region(memory) {
            // SAFETY: it came from the system's allocator, and the caller's promises are passed on.
            return unsafe { System.realloc(memory, layout, new_size) };
        }
        let Ok(new_layout) = Layout::from_size_align(new_size, layout.align()) else { return null_mut() };
        if class_of(new_layout) == class_of(layout) {
            return memory;
        }
        // SAFETY: the caller promises a size above zero.
        let new = unsafe { self.alloc(new_layout) };
        if !new.is_null() {
            // SAFETY: two allocations of at least this length, and the caller gives the old one up.
            unsafe {
                new.copy_from_nonoverlapping(memory, layout.size().min(new_size));
                self.dealloc(memory, layout);
            }
        }
        new
    }
}
