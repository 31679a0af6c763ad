//! One queue of a device, with a ring of its own. Only the thread that first calls [`Queue::submit`] may use it from then on.
//!
//! Invariant: each tag is with the kernel (its command waits for a request), with the server, or has ended. So the ring
//! has room for a command of each.

use crate::{SECTOR_BYTES, opcode};
use io_uring::{IoUring, opcode::UringCmd16, types};
use memmap2::{MmapOptions, MmapRaw};
use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::fs::FileExt;
use std::sync::Arc;

pub(crate) const DEPTH: u16 = 128;
const FETCH_REQ: u32 = opcode(0x20, 16, true);
const COMMIT_AND_FETCH_REQ: u32 = opcode(0x21, 16, true);
/// The descriptors of each queue begin where they would with the largest depth.
const MAX_DEPTH: usize = 4096;
/// The data of a request is at this offset of the character device, plus its queue and its tag, shifted.
const DATA_OFFSET: u64 = 0x8000_0000;
const TAG_SHIFT: u32 = 25;
const QUEUE_SHIFT: u32 = 41;

/// `struct ublksrv_io_desc`
#[repr(C)]
#[derive(Clone, Copy)]
struct Descriptor {
    operation_and_flags: u32,
    sectors: u32,
    first_sector: u64,
    _address: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Operation {
    Read,
    Write,
    Flush,
    /// Discard, or write zeroes that may unmap.
    Zero,
    /// Write zeroes, whose range has to stay allocated.
    WriteZeroes,
    Other,
}

#[derive(Clone, Copy, Debug)]
pub struct Request {
    pub tag: u16,
    pub operation: Operation,
    pub offset: u64,
    pub len: u64,
}

pub struct Queue {
    ring: IoUring,
    descriptors: MmapRaw,
    file: Arc<File>,
    number: u16,
    depth: u16,
    ended_tags: u16,
    unsubmitted: usize,
}

impl Queue {
    pub(crate) fn new(file: Arc<File>, number: u16, depth: u16) -> io::Result<Queue> {
        // SAFETY: it takes no pointer.
        let page_bytes = unsafe { libc::sysconf(libc::_SC_PAGESIZE) } as usize;
        let bytes = |depth: usize| (depth * size_of::<Descriptor>()).next_multiple_of(page_bytes);
        let offset = (usize::from(number) * bytes(MAX_DEPTH)) as u64;
        let descriptors =
            MmapOptions::new().offset(offset).len(bytes(depth.into())).map_raw_read_only(&*file)?;
        let ring = IoUring::new(depth.into())?;
        let mut queue = Queue { ring, descriptors, file, number, depth, ended_tags: 0, unsubmitted: 0 };
        (0..depth).for_each(|tag| queue.push(FETCH_REQ, tag, -1));
        Ok(queue)
    }

    /// Readable while [`Queue::next_request`] has something.
    pub fn descriptor(&self) -> RawFd {
        self.ring.as_raw_fd()
    }

    /// Tags are below this.
    pub fn depth(&self) -> u16 {
        self.depth
    }

    fn push(&mut self, opcode: u32, tag: u16, result: i32) {
        // `struct ublksrv_io_cmd`, without a buffer.
        let mut bytes = [0; 16];
        bytes[..2].copy_from_slice(&self.number.to_ne_bytes());
        bytes[2..4].copy_from_slice(&tag.to_ne_bytes());
        bytes[4..8].copy_from_slice(&result.to_ne_bytes());
        let entry = UringCmd16::new(types::Fd(self.file.as_raw_fd()), opcode)
            .cmd(bytes)
            .build()
            .user_data(tag.into());
        // SAFETY: the command points to no memory.
        unsafe { self.ring.submission().push(&entry) }.expect("the ring has room for each tag");
        self.unsubmitted += 1;
    }

    fn request(&self, tag: u16) -> Request {
        assert!(tag < self.depth, "tag {tag}");
        // SAFETY: the mapping has a descriptor for each tag, and any bytes are a valid one.
        let found = unsafe { self.descriptors.as_ptr().cast::<Descriptor>().add(tag.into()).read_volatile() };
        let operation = match found.operation_and_flags & 0xff {
            0 => Operation::Read,
            1 => Operation::Write,
            2 => Operation::Flush,
            // `UBLK_IO_F_NOUNMAP`
            5 if found.operation_and_flags & 1 << 15 != 0 => Operation::WriteZeroes,
            3 | 5 => Operation::Zero,
            _ => Operation::Other,
        };
        let (offset, len) =
            (found.first_sector.wrapping_mul(SECTOR_BYTES), u64::from(found.sectors) * SECTOR_BYTES);
        Request { tag, operation, offset, len }
    }

    /// [`Queue::complete`] must follow for each.
    pub fn next_request(&mut self) -> Option<Request> {
        loop {
            let completion = self.ring.completion().next()?;
            match completion.result() {
                0 => return Some(self.request(completion.user_data() as u16)),
                _ => self.ended_tags += 1,
            }
        }
    }

    fn data_offset(&self, tag: u16) -> u64 {
        DATA_OFFSET + (u64::from(self.number) << QUEUE_SHIFT | u64::from(tag) << TAG_SHIFT)
    }

    /// Copies the data of a write.
    pub fn read_data(&self, tag: u16, into: &mut [u8]) -> io::Result<()> {
        self.file.read_exact_at(into, self.data_offset(tag))
    }

    /// Gives a read its data.
    pub fn write_data(&self, tag: u16, data: &[u8]) -> io::Result<()> {
        self.file.write_all_at(data, self.data_offset(tag))
    }

    /// The error is an errno. The kernel learns the result at the next [`Queue::submit`].
    pub fn complete(&mut self, tag: u16, result: Result<(), i32>) {
        let Request { operation, len, .. } = self.request(tag);
        let bytes = if matches!(operation, Operation::Read | Operation::Write) { len as i32 } else { 0 };
        self.push(COMMIT_AND_FETCH_REQ, tag, result.map_or_else(|errno| -errno, |()| bytes));
    }

    pub fn submit(&mut self) {
        if self.has_unsubmitted() {
            // What the kernel does not take now, for lack of memory, stays for the next call.
            self.unsubmitted -= self.ring.submit().unwrap_or(0);
        }
    }

    pub fn has_unsubmitted(&self) -> bool {
        self.unsubmitted > 0
    }

    /// Whether the device has stopped.
    pub fn has_ended(&self) -> bool {
        self.ended_tags == self.depth
    }
}
