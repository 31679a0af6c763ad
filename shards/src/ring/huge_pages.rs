//! The memory of a loop's [`Arena`]: huge pages where possible, so that a large transfer has few segments instead of
//! one per page.

use base::arena::Arena;
use std::ptr::null_mut;

const HUGE_PAGE_BYTES: usize = 2 << 20;

struct Mapping {
    start: *mut libc::c_void,
    bytes: usize,
}

// SAFETY: a mapping belongs to the process, so any thread may unmap it.
unsafe impl Send for Mapping {}

impl Drop for Mapping {
    fn drop(&mut self) {
        // SAFETY: mapped in `arena` with this length. The arena that used the memory is being dropped.
        unsafe { libc::munmap(self.start, self.bytes) };
    }
}

/// An arena of at least `bytes`; `None` if `bytes` is 0 or the memory can't be mapped.
pub(super) fn arena(bytes: usize) -> Option<Arena> {
    if bytes == 0 {
        return None;
    }
    let bytes = bytes.next_multiple_of(HUGE_PAGE_BYTES);
    // Mapped instead of allocated: no page has been touched before the advice, so the first access (the registration)
    // gets huge pages.
    let mapped_bytes = bytes + HUGE_PAGE_BYTES;
    let (rights, kind) = (libc::PROT_READ | libc::PROT_WRITE, libc::MAP_PRIVATE | libc::MAP_ANONYMOUS);
    // SAFETY: a new private mapping; its result is checked.
    let mapped = unsafe { libc::mmap(null_mut(), mapped_bytes, rights, kind, -1, 0) };
    if mapped == libc::MAP_FAILED {
        return None;
    }
    let mapping = Mapping { start: mapped, bytes: mapped_bytes };
    let start = mapped.cast::<u8>();
    let start = start.wrapping_add(start.align_offset(HUGE_PAGE_BYTES));
    // SAFETY: the aligned range lies within the mapping, which is longer by one huge page. This is only advice: if it
    // fails, the pages are small.
    unsafe { libc::madvise(start.cast(), bytes, libc::MADV_HUGEPAGE) };
    // SAFETY: the range is aligned, zeroed by the kernel, and lies within `mapping`, which nothing else knows.
    Some(unsafe { Arena::over(start, bytes, Box::new(mapping)) })
}
