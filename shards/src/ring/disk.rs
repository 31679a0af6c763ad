//! Disk operations of a loop. One that is done only in part, or spans segments of its file, is submitted again.

use super::files::Target;
use super::net::part;
use super::read_batches::ReadBatches;
use super::world::{BlobDone, DISK_TAG, Happening, World};
use base::arena::Arena;
use base::node::{Durability, FileHandle, OpId};
use base::{BLOCK_BYTES, Buf, BufMut, PushInPlace};
use host::replace::replace_file;
use io_uring::{opcode, squeue, types};
use std::io;
use std::path::PathBuf;
use std::sync::mpsc;

/// Index of the arena among the ring's registered buffers. It is the only one.
const ARENA: u16 = 0;
/// Maximum number of parts of one writev (UIO_MAXIOV).
const MOST_PARTS: usize = 1024;

/// Reads up to this size never wait for a batch.
const SMALL_READ_BYTES: usize = 64 << 10;

/// Maximum number of lists of parts to keep.
const MAX_SPARE_PARTS: usize = 256;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum What {
    Read,
    Write(Durability),
    Sync,
    Punch,
    Preallocate,
}

/// An index in [`DiskOps`].
#[derive(Clone, Copy)]
pub(super) struct DiskSlot(u32);

impl DiskSlot {
    #[inline]
    pub fn of(user_data: u64) -> Option<DiskSlot> {
        (user_data & DISK_TAG != 0).then_some(DiskSlot(user_data as u32))
    }
}

/// What a node has asked for.
#[derive(Clone, Copy)]
pub(super) struct Request {
    pub what: What,
    pub file: FileHandle,
    pub op: OpId,
    pub offset: u64,
    /// Bytes to transfer, punch or preallocate. A sync counts segments.
    pub total: usize,
}

impl Request {
    fn is_large_read(&self) -> bool {
        self.total > SMALL_READ_BYTES && self.what == What::Read
    }
}

/// The kernel gets only pointers to the heap, so the table of these may grow.
struct DiskOp {
    request: Request,
    /// How much of the request's total is done, and how much more the last submission covers at most.
    done: usize,
    step: usize,
    /// Of a read.
    buf: Option<BufMut>,
    /// Of a write. The iovecs point into the parts, and are rebuilt before each submission.
    parts: Vec<Buf>,
    iovecs: Vec<libc::iovec>,
}

/// The disk operations of a loop. Each stays in its slot until it ends.
#[derive(Default)]
pub(super) struct DiskOps {
    slots: Vec<DiskOp>,
    free: Vec<DiskSlot>,
    spare_parts: Vec<Vec<Buf>>,
    /// Some disk's [`ReadBatches`] may have something to do.
    has_large_reads: bool,
}

impl DiskOps {
    #[inline(always)]
    fn insert(&mut self, request: Request) -> (DiskSlot, &mut DiskOp) {
        let slot = self.free.pop().unwrap_or_else(|| self.grow(request));
        let op = &mut self.slots[slot.0 as usize];
        op.request = request;
        op.done = 0;
        (slot, op)
    }

    #[cold]
    fn grow(&mut self, request: Request) -> DiskSlot {
        self.slots.push(DiskOp {
            request,
            done: 0,
            step: 0,
            buf: None,
            parts: Vec::new(),
            iovecs: Vec::new(),
        });
        DiskSlot(self.slots.len() as u32 - 1)
    }

    /// Frees a slot. Returns its request, and the data if that is a read.
    #[inline(always)]
    fn remove(&mut self, slot: DiskSlot) -> (Request, Buf) {
        self.free.push(slot);
        let op = &mut self.slots[slot.0 as usize];
        if !op.parts.is_empty() {
            let mut parts = std::mem::take(&mut op.parts);
            parts.clear();
            if self.spare_parts.len() < MAX_SPARE_PARTS {
                self.spare_parts.push(parts);
            }
        }
        (op.request, op.buf.take().map_or_else(Buf::empty, BufMut::freeze))
    }

    pub fn is_empty(&self) -> bool {
        self.free.len() == self.slots.len()
    }

    pub fn take_parts(&mut self) -> Vec<Buf> {
        self.spare_parts.pop().unwrap_or_default()
    }
}

impl DiskOp {
    /// Builds the iovecs for the next step of a write.
    fn gather(&mut self) {
        self.iovecs.clear();
        let mut skip = self.done;
        let mut left = self.step;
        for buf in &self.parts {
            if skip >= buf.len() {
                skip -= buf.len();
                continue;
            }
            if self.iovecs.len() == MOST_PARTS || left == 0 {
                break;
            }
            let rest = &buf[skip..][..left.min(buf.len() - skip)];
            skip = 0;
            left -= rest.len();
            self.iovecs.push(part(rest));
        }
    }

    /// The entry for the next step, which ends with its segment at the latest.
    #[inline(always)]
    fn entry(&mut self, target: Target, arena: Option<&Arena>) -> squeue::Entry {
        let is_registered = |start: *const u8| arena.is_some_and(|arena| arena.contains(start));
        let fd = types::Fd(target.fd);
        let at = target.offset;
        self.step = target.bytes_left.min((self.request.total - self.done) as u64) as usize;
        match self.request.what {
            What::Read => {
                let buf = self.buf.as_mut().expect("a read has a buffer");
                let start = buf[self.done..][..self.step].as_mut_ptr();
                if is_registered(start) {
                    return opcode::ReadFixed::new(fd, start, self.step as u32, ARENA).offset(at).build();
                }
                opcode::Read::new(fd, start, self.step as u32).offset(at).build()
            }
            What::Write(durability) => {
                let flags = if durability == Durability::Durable { libc::RWF_DSYNC } else { 0 };
                // With a single part the kernel need not copy an array of iovecs.
                if let [only] = &self.parts[..] {
                    let start = only[self.done..][..self.step].as_ptr();
                    let len = self.step as u32;
                    if is_registered(start) {
                        return opcode::WriteFixed::new(fd, start, len, ARENA)
                            .offset(at)
                            .rw_flags(flags)
                            .build();
                    }
                    return opcode::Write::new(fd, start, len).offset(at).rw_flags(flags).build();
                }
                self.gather();
                let count = self.iovecs.len() as u32;
                opcode::Writev::new(fd, self.iovecs.as_ptr(), count).offset(at).rw_flags(flags).build()
            }
            What::Sync => opcode::Fsync::new(fd).flags(types::FsyncFlags::DATASYNC).build(),
            What::Punch => {
                let mode = libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE;
                opcode::Fallocate::new(fd, self.step as u64).offset(at).mode(mode).build()
            }
            What::Preallocate => opcode::Fallocate::new(fd, self.step as u64).offset(at).build(),
        }
    }

    /// Accounts for the result of a step.
    #[inline(always)]
    fn advance(&mut self, result: i32) -> io::Result<()> {
        let Ok(bytes) = usize::try_from(result) else {
            return if matches!(-result, libc::EINTR | libc::EAGAIN) {
                Ok(())
            } else {
                Err(error_of(-result))
            };
        };
        self.done += match self.request.what {
            // At the end of a file, direct reads return whole sectors, so a partial block marks the end.
            What::Read if bytes == 0 || !bytes.is_multiple_of(BLOCK_BYTES) => {
                self.buf.as_mut().expect("a read has a buffer")[self.done..][bytes..self.step].fill(0);
                self.step
            }
            What::Write(_) if bytes == 0 => {
                return Err(io::Error::new(io::ErrorKind::WriteZero, "the disk accepted no data"));
            }
            What::Read | What::Write(_) => bytes,
            What::Punch | What::Preallocate => self.step,
            What::Sync => 1,
        };
        Ok(())
    }
}

impl World {
    #[inline]
    pub fn start_read(&mut self, request: Request, buf: BufMut) {
        if request.total == 0 {
            return self.transfer_nothing(request.op);
        }
        let (slot, op) = self.disk_ops.insert(request);
        op.buf = Some(buf);
        if request.is_large_read() {
            self.disk_ops.has_large_reads = true;
            if self.files.reads(request.file).admit(slot, request.total).is_none() {
                return;
            }
        }
        self.submit_step(slot);
    }

    #[inline]
    pub fn start_write(&mut self, request: Request, parts: Vec<Buf>) {
        if request.total == 0 {
            return self.transfer_nothing(request.op);
        }
        let (slot, op) = self.disk_ops.insert(request);
        op.parts = parts;
        self.submit_step(slot);
    }

    pub fn start_without_data(&mut self, request: Request) {
        let (slot, _) = self.disk_ops.insert(request);
        self.submit_step(slot);
    }

    #[cold]
    fn transfer_nothing(&mut self, op: OpId) {
        self.happenings.push_back(Happening::Disk { op, result: Ok(Buf::empty()) });
    }

    /// Submits the reads that were held back, if it is their turn after `event`. Returns whether there were any.
    #[inline]
    pub fn start_batch(&mut self, event: impl Fn(&mut ReadBatches<DiskSlot>)) -> bool {
        if !self.disk_ops.has_large_reads {
            return false;
        }
        let mut any = false;
        for disk in 0..self.files.disks.len() {
            event(&mut self.files.disks[disk].reads);
            while let Some(slot) = self.files.disks[disk].reads.next() {
                self.submit_step(slot);
                any = true;
            }
        }
        self.disk_ops.has_large_reads = !self.files.disks.iter().all(|disk| disk.reads.is_idle());
        any
    }

    #[inline]
    pub fn disk_done(&mut self, slot: DiskSlot, result: i32) {
        let op = &mut self.disk_ops.slots[slot.0 as usize];
        let outcome = op.advance(result);
        if outcome.is_ok() && op.done < op.request.total {
            return self.submit_step(slot);
        }
        let (request, data) = self.disk_ops.remove(slot);
        if request.is_large_read() {
            self.files.reads(request.file).ended(request.total);
        }
        self.happenings.push_in_place(Happening::Disk { op: request.op, result: outcome.map(|()| data) });
    }

    fn submit_step(&mut self, slot: DiskSlot) {
        self.gathered += 1;
        let op = &mut self.disk_ops.slots[slot.0 as usize];
        let target = match op.request.what {
            What::Sync => self.files.segment(op.request.file, op.done),
            _ => self.files.target(op.request.file, op.request.offset + op.done as u64),
        };
        let flags = if target.registered { squeue::Flags::FIXED_FILE } else { squeue::Flags::empty() };
        let entry = op.entry(target, self.arena.as_deref());
        self.backlog.push(entry.flags(flags).user_data(DISK_TAG | u64::from(slot.0)));
    }
}

/// A quota and a limit on the size of files mean what a full file system means: nothing is damaged, and the write may
/// succeed later.
#[cold]
fn error_of(errno: i32) -> io::Error {
    let error = io::Error::from_raw_os_error(errno);
    match errno {
        libc::EDQUOT | libc::EFBIG => io::Error::new(io::ErrorKind::StorageFull, error),
        _ => error,
    }
}

/// Replaces small files atomically on a thread of its own. This takes several system calls that wait for the disk, and
/// must not delay the loop.
pub(super) struct BlobWriter {
    done: Option<BlobDone>,
    jobs: Option<mpsc::Sender<(PathBuf, Vec<u8>, OpId)>>,
}

impl BlobWriter {
    pub fn new(done: BlobDone) -> Self {
        BlobWriter { done: Some(done), jobs: None }
    }

    pub fn put(&mut self, path: PathBuf, bytes: Vec<u8>, op: OpId) {
        if let Some(done) = self.done.take() {
            let (sender, jobs) = mpsc::channel::<(PathBuf, Vec<u8>, OpId)>();
            std::thread::Builder::new()
                .name("blobs".into())
                .spawn(move || {
                    for (path, bytes, op) in jobs {
                        done(op, replace_file(&path, &bytes).map(|()| Buf::empty()));
                    }
                })
                .expect("a thread can be started");
            self.jobs = Some(sender);
        }
        let jobs = self.jobs.as_ref().expect("started above");
        jobs.send((path, bytes, op)).expect("the thread lives as long as its sender");
    }
}
