//! Disk operations of a loop. One that is done only in part, or spans segments of its file, is submitted again.

use super::files::Target;
use super::read_batches::ReadBatches;
use super::world::{BlobDone, Happening, Operation, World};
use base::arena::Arena;
use base::node::{Durability, FileHandle, OpId};
use base::{BLOCK_BYTES, Buf, BufMut};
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

enum What {
    Read { buf: BufMut },
    Write { parts: Vec<Buf>, durable: bool },
    Sync,
    Fallocate { mode: i32 },
}

pub(super) struct DiskOp {
    file: FileHandle,
    op: OpId,
    offset: u64,
    /// Bytes to transfer, punch or preallocate, and those done so far. A sync counts the segments that are done.
    total: usize,
    done: usize,
    /// Bytes from the start of the last submission to the end of its segment.
    segment_left: usize,
    what: What,
    /// Points into `what`. Rebuilt before each submission.
    iovecs: Vec<libc::iovec>,
}

/// Completed operations whose memory is reused.
#[derive(Default)]
pub(super) struct Spares {
    #[allow(clippy::vec_box)] // The boxes themselves are reused.
    ops: Vec<Box<DiskOp>>,
    parts: Vec<Vec<Buf>>,
}

/// Maximum number of operations to keep.
const MOST_SPARES: usize = 256;

impl Spares {
    fn take_op(&mut self, op: DiskOp) -> Box<DiskOp> {
        let Some(mut spare) = self.ops.pop() else { return Box::new(op) };
        let iovecs = std::mem::take(&mut spare.iovecs);
        *spare = DiskOp { iovecs, ..op };
        spare
    }

    fn keep_op(&mut self, mut op: Box<DiskOp>) {
        if let What::Write { parts, .. } = &mut op.what {
            let mut parts = std::mem::take(parts);
            parts.clear();
            if self.parts.len() < MOST_SPARES {
                self.parts.push(parts);
            }
        }
        op.what = What::Sync;
        if self.ops.len() < MOST_SPARES {
            self.ops.push(op);
        }
    }

    pub fn take_parts(&mut self) -> Vec<Buf> {
        self.parts.pop().unwrap_or_default()
    }
}

impl DiskOp {
    fn new(file: FileHandle, op: OpId, offset: u64, total: usize, what: What) -> DiskOp {
        DiskOp { file, op, offset, total, done: 0, segment_left: 0, what, iovecs: Vec::new() }
    }

    pub fn read(file: FileHandle, offset: u64, len: usize, op: OpId) -> DiskOp {
        DiskOp::new(file, op, offset, len, What::Read { buf: BufMut::for_disk(len) })
    }

    pub fn write(file: FileHandle, offset: u64, parts: Vec<Buf>, durability: Durability, op: OpId) -> DiskOp {
        let total = parts.iter().map(|p| p.len()).sum();
        DiskOp::new(
            file,
            op,
            offset,
            total,
            What::Write { parts, durable: durability == Durability::Durable },
        )
    }

    pub fn sync(file: FileHandle, segments: usize, op: OpId) -> DiskOp {
        DiskOp::new(file, op, 0, segments, What::Sync)
    }

    pub fn punch(file: FileHandle, offset: u64, len: u64, op: OpId) -> DiskOp {
        let mode = libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE;
        DiskOp::new(file, op, offset, len as usize, What::Fallocate { mode })
    }

    pub fn preallocate(file: FileHandle, offset: u64, len: u64, op: OpId) -> DiskOp {
        DiskOp::new(file, op, offset, len as usize, What::Fallocate { mode: 0 })
    }

    fn large_read_bytes(&self) -> Option<usize> {
        (matches!(self.what, What::Read { .. }) && self.total > SMALL_READ_BYTES).then_some(self.total)
    }

    /// Builds the iovecs for the data that is still to be written.
    fn gather(&mut self) {
        self.iovecs.clear();
        let What::Write { parts, .. } = &self.what else { return };
        let (mut skip, mut left) = (self.done, self.segment_left);
        for part in parts {
            if skip >= part.len() {
                skip -= part.len();
                continue;
            }
            if self.iovecs.len() == MOST_PARTS || left == 0 {
                break;
            }
            let rest = &part[skip..][..left.min(part.len() - skip)];
            (skip, left) = (0, left - rest.len());
            self.iovecs.push(libc::iovec { iov_base: rest.as_ptr() as *mut _, iov_len: rest.len() });
        }
    }

    /// Bytes of a read or an fallocate that the last submission covers.
    fn step_bytes(&self) -> usize {
        self.segment_left.min(self.total - self.done)
    }

    fn entry(&mut self, target: Target, arena: Option<&Arena>) -> squeue::Entry {
        let flags = if target.registered { squeue::Flags::FIXED_FILE } else { squeue::Flags::empty() };
        self.operation(target, arena).flags(flags)
    }

    fn operation(&mut self, target: Target, arena: Option<&Arena>) -> squeue::Entry {
        let is_registered = |start: *const u8| arena.is_some_and(|a| a.contains(start));
        let (fd, at) = (types::Fd(target.fd), target.offset);
        self.segment_left = usize::try_from(target.bytes_left).unwrap_or(usize::MAX);
        let step_bytes = self.step_bytes();
        self.gather();
        match &mut self.what {
            What::Read { buf } => {
                let rest = &mut buf[self.done..][..step_bytes];
                if is_registered(rest.as_ptr()) {
                    return opcode::ReadFixed::new(fd, rest.as_mut_ptr(), rest.len() as u32, ARENA)
                        .offset(at)
                        .build();
                }
                opcode::Read::new(fd, rest.as_mut_ptr(), rest.len() as u32).offset(at).build()
            }
            What::Write { durable, .. } => {
                let flags = if *durable { libc::RWF_DSYNC } else { 0 };
                // With a single part, the common case of small writes, the kernel need not copy an array of iovecs.
                if let [only] = self.iovecs[..] {
                    if is_registered(only.iov_base.cast()) {
                        return opcode::WriteFixed::new(fd, only.iov_base.cast(), only.iov_len as u32, ARENA)
                            .offset(at)
                            .rw_flags(flags)
                            .build();
                    }
                    return opcode::Write::new(fd, only.iov_base.cast(), only.iov_len as u32)
                        .offset(at)
                        .rw_flags(flags)
                        .build();
                }
                opcode::Writev::new(fd, self.iovecs.as_ptr(), self.iovecs.len() as u32)
                    .offset(at)
                    .rw_flags(flags)
                    .build()
            }
            What::Sync => opcode::Fsync::new(fd).flags(types::FsyncFlags::DATASYNC).build(),
            What::Fallocate { mode } => {
                opcode::Fallocate::new(fd, step_bytes as u64).offset(at).mode(*mode).build()
            }
        }
    }
}

impl World {
    pub fn start_disk(&mut self, op: DiskOp) {
        if op.total == 0 && matches!(op.what, What::Read { .. } | What::Write { .. }) {
            self.happenings.push_back(Happening::Disk { op: op.op, result: Ok(Buf::empty()) });
            return;
        }
        let op = self.spares.take_op(op);
        let op = match op.large_read_bytes() {
            Some(bytes) => self.files.reads(op.file).admit(op, bytes),
            None => Some(op),
        };
        if let Some(op) = op {
            self.again(op);
        }
    }

    /// Submits the reads that were held back, if it is their turn after `event`. Returns whether there were any.
    pub fn start_batch(&mut self, event: impl Fn(&mut ReadBatches<Box<DiskOp>>)) -> bool {
        let mut any = false;
        for disk in 0..self.files.disks.len() {
            event(&mut self.files.disks[disk].reads);
            while let Some(op) = self.files.disks[disk].reads.next() {
                self.again(op);
                any = true;
            }
        }
        any
    }

    pub fn disk_done(&mut self, mut op: Box<DiskOp>, result: i32) {
        if result < 0 {
            if matches!(-result, libc::EINTR | libc::EAGAIN) {
                return self.again(op);
            }
            return self.disk_ended(op, Err(error_of(-result)));
        }
        let (result, step_end) = (result as usize, op.done + op.step_bytes());
        match &mut op.what {
            // At the end of a file, direct reads return whole sectors, so a partial block marks the end.
            What::Read { buf } if result == 0 || !result.is_multiple_of(BLOCK_BYTES) => {
                buf[op.done + result..step_end].fill(0);
                op.done = step_end;
            }
            What::Write { .. } if result == 0 => {
                let error = io::Error::new(io::ErrorKind::WriteZero, "the disk accepted no data");
                return self.disk_ended(op, Err(error));
            }
            What::Read { .. } | What::Write { .. } => op.done += result,
            What::Fallocate { .. } => op.done = step_end,
            What::Sync => op.done += 1,
        }
        if op.done < op.total {
            return self.again(op);
        }
        self.disk_ended(op, Ok(()));
    }

    fn disk_ended(&mut self, mut op: Box<DiskOp>, result: io::Result<()>) {
        if let Some(bytes) = op.large_read_bytes() {
            self.files.reads(op.file).ended(bytes);
        }
        let data = match &mut op.what {
            What::Read { buf } => std::mem::replace(buf, BufMut::scratch(0)).freeze(),
            _ => Buf::empty(),
        };
        self.happenings.push_back(Happening::Disk { op: op.op, result: result.map(|()| data) });
        self.spares.keep_op(op);
    }

    fn again(&mut self, mut op: Box<DiskOp>) {
        self.gathered += 1;
        let target = match op.what {
            What::Sync => self.files.segment(op.file, op.done),
            _ => self.files.target(op.file, op.offset + op.done as u64),
        };
        let entry = op.entry(target, self.arena.as_deref());
        self.submit(Operation::Disk(op), entry);
    }
}

/// A quota and a limit on the size of files mean what a full file system means: nothing is damaged, and the write may
/// succeed later.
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
