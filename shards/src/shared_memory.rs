//! Memory that another process maps too, and may change at any moment.
//!
//! No reference to its plain bytes is ever handed out: they are copied, or accessed as atomics. So the other process can
//! make a value wrong, but can't make it change after it was checked. If it may truncate the file, use
//! [`Mapping::guarded`].

use crate::faults::{MemoryGuard, Registration};
use memmap2::{Advice, MmapOptions, MmapRaw};
use nix::fcntl::{FcntlArg, SealFlag, fcntl};
use nix::sys::memfd::{MFdFlags, memfd_create};
use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, AtomicU16, AtomicU64, Ordering, compiler_fence};

/// A range of a file, mapped for reading and writing. Accesses outside it, and misaligned atomics, panic.
pub struct Mapping {
    /// Declared before `pages`, so that it is dropped first.
    _registration: Option<Registration>,
    pages: MmapRaw,
    /// Where the range begins in `pages`.
    start: usize,
    len: usize,
}

/// A zeroed file in memory, without a name in any directory.
pub fn anonymous_file(name: &str, bytes: u64) -> io::Result<File> {
    memory_file(name, bytes, MFdFlags::empty())
}

/// An [`anonymous_file`] of a fixed size. A peer could otherwise truncate it, which kills a process that has it mapped.
pub(crate) fn sealed_file(name: &str, bytes: u64) -> io::Result<File> {
    let file = memory_file(name, bytes, MFdFlags::MFD_ALLOW_SEALING)?;
    let seals = SealFlag::F_SEAL_SHRINK | SealFlag::F_SEAL_GROW | SealFlag::F_SEAL_SEAL;
    fcntl(&file, FcntlArg::F_ADD_SEALS(seals))?;
    Ok(file)
}

fn memory_file(name: &str, bytes: u64, flags: MFdFlags) -> io::Result<File> {
    let file = File::from(memfd_create(name, flags | MFdFlags::MFD_CLOEXEC)?);
    file.set_len(bytes)?;
    Ok(file)
}

impl Mapping {
    pub fn new(file: &File, offset: u64, len: u64) -> io::Result<Mapping> {
        Mapping::map(file, offset, len, None)
    }

    /// A mapping in which a missing page trips `guard`, and does not kill the process.
    pub fn guarded(file: &File, offset: u64, len: u64, guard: &Arc<MemoryGuard>) -> io::Result<Mapping> {
        Mapping::map(file, offset, len, Some(guard.clone()))
    }

    fn map(file: &File, offset: u64, len: u64, guard: Option<Arc<MemoryGuard>>) -> io::Result<Mapping> {
        let metadata = file.metadata()?;
        // Touching a page behind the end of a file raises SIGBUS. Devices (DAX) report no size.
        let limit = if metadata.is_file() { metadata.len() } else { i64::MAX as u64 };
        let Some(end) = offset.checked_add(len).filter(|end| len > 0 && *end <= limit) else {
            let why = format!("{len} bytes at {offset} are not within a file of {} bytes", metadata.len());
            return Err(io::Error::new(io::ErrorKind::InvalidInput, why));
        };
        // hugetlbfs maps whole huge pages only, and reports their size as its block size.
        let page = metadata.blksize().max(1);
        let from = offset - offset % page;
        let bytes = usize::try_from(end.next_multiple_of(page) - from).map_err(io::Error::other)?;
        let pages = MmapOptions::new().offset(from).len(bytes).map_raw(file)?;
        // A core dump would hold the other process's secrets, and writing it would allocate its unused pages.
        pages.advise(Advice::DontDump)?;
        let _registration =
            guard.map(|guard| Registration::new(pages.as_ptr().addr(), bytes, page as usize, guard));
        Ok(Mapping { _registration, pages, start: (offset - from) as usize, len: len as usize })
    }

    #[inline]
    pub fn bytes(&self) -> usize {
        self.len
    }

    pub fn is_aligned(&self, offset: usize, alignment: usize) -> bool {
        (self.pages.as_ptr().addr() + self.start + offset) % alignment == 0
    }

    #[inline]
    fn pointer(&self, offset: usize, len: usize) -> *mut u8 {
        assert!(offset <= self.len && len <= self.len - offset, "access outside a mapping");
        self.pages.as_mut_ptr().wrapping_add(self.start + offset)
    }

    #[inline]
    fn aligned<T>(&self, offset: usize) -> *mut T {
        let pointer = self.pointer(offset, size_of::<T>()).cast::<T>();
        assert!(pointer.is_aligned(), "misaligned access to a mapping");
        pointer
    }

    #[inline]
    pub fn read(&self, offset: usize, into: &mut [u8]) {
        // SAFETY: `pointer` has checked the range, and no slice refers to the mapping, so `into` can't overlap it.
        unsafe { into.as_mut_ptr().copy_from_nonoverlapping(self.pointer(offset, into.len()), into.len()) };
        // Keeps the compiler from reading the shared bytes again in place of the copy.
        compiler_fence(Ordering::SeqCst);
    }

    #[inline]
    pub fn prefetch(&self, offset: usize) {
        base::prefetch(self.pointer(offset, 0));
    }

    #[inline]
    pub fn write(&self, offset: usize, from: &[u8]) {
        // SAFETY: as in `read`.
        unsafe { self.pointer(offset, from.len()).copy_from_nonoverlapping(from.as_ptr(), from.len()) };
    }

    #[inline]
    pub fn u8(&self, offset: usize) -> &AtomicU8 {
        // SAFETY: `aligned` has checked range and alignment, and the memory stays mapped as long as `self` is borrowed.
        unsafe { AtomicU8::from_ptr(self.aligned(offset)) }
    }

    #[inline]
    pub fn u16(&self, offset: usize) -> &AtomicU16 {
        // SAFETY: as in `u8`.
        unsafe { AtomicU16::from_ptr(self.aligned(offset)) }
    }

    #[inline]
    pub fn u64(&self, offset: usize) -> &AtomicU64 {
        // SAFETY: as in `u8`.
        unsafe { AtomicU64::from_ptr(self.aligned(offset)) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_mappings_share_their_bytes_and_stay_within_the_file() {
        let file = anonymous_file("test", 3 * 4096).unwrap();
        let (whole, part) =
            (Mapping::new(&file, 0, 3 * 4096).unwrap(), Mapping::new(&file, 4098, 6).unwrap());
        whole.write(4098, b"shared");
        let mut read = [0; 6];
        part.read(0, &mut read);
        assert_eq!(&read, b"shared");
        assert!(part.is_aligned(0, 2) && !part.is_aligned(0, 4));
        assert!(std::panic::catch_unwind(|| part.write(1, b"shared")).is_err());
        for (offset, len) in [(0, 0), (4096, 2 * 4096 + 1), (u64::MAX, 2)] {
            assert!(Mapping::new(&file, offset, len).is_err());
        }
    }
}
