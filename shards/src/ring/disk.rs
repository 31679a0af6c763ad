//! Files and disk operations of a loop.

use super::is_off;
use super::read_batches::ReadBatches;
use super::world::{BlobDone, Happening, Operation, World};
use base::arena::Arena;
use base::node::{Durability, FileHandle, OpId, OpenHow};
use base::{BLOCK_BYTES, Buf, BufMut};
use host::replace::replace_file;
use io_uring::{Submitter, opcode, squeue, types};
use nix::errno::Errno;
use nix::sys::statfs::{TMPFS_MAGIC, statfs};
use nix::unistd::Whence;
use std::fs::{File, OpenOptions, TryLockError};
use std::io;
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::{Duration, Instant};

/// Index of the arena among the ring's registered buffers. It is the only one.
const ARENA: u16 = 0;
/// Maximum number of parts of one writev (UIO_MAXIOV).
const MOST_PARTS: usize = 1024;

/// Larger reads keep the disk busy on their own.
const SMALL_READ_BYTES: usize = 64 << 10;

/// Maximum number of files to register with the ring, so that the kernel need not look them up for every operation.
pub(super) const MOST_REGISTERED: u32 = 64;

/// How long to wait for a locked file. If a server was killed, its last write still has to end: on a busy disk that
/// takes many seconds.
const UNLOCKED_WITHIN: Duration = Duration::from_secs(if cfg!(test) { 2 } else { 30 });

#[derive(Default)]
pub(super) struct Files {
    /// Each with the index of its disk.
    open: Vec<(File, usize)>,
    disks: Vec<Disk>,
    /// Number of files, from the first on, that are registered with the ring, under the same numbers.
    registered: usize,
    /// The kernel refused to register files, so don't try again.
    refused: bool,
}

/// A file system, identified by the device number of its files.
struct Disk {
    device: u64,
    small_reads: ReadBatches<Box<DiskOp>>,
}

/// How operations refer to a file.
#[derive(Clone, Copy)]
pub(super) struct Target {
    fd: RawFd,
    registered: bool,
    disk: usize,
}

impl Files {
    pub fn open(&mut self, dir: &Path, path: &str, how: OpenHow) -> io::Result<FileHandle> {
        let full = dir.join(path);
        if how.create
            && let Some(parent) = full.parent()
        {
            std::fs::create_dir_all(parent)?;
        }
        let mut options = OpenOptions::new();
        options.read(true).write(!how.read_only).create(how.create && !how.read_only).truncate(false);
        // On tmpfs nothing blocks, but io_uring would hand every operation to a kernel thread without O_NONBLOCK.
        let system = statfs(full.parent().unwrap_or(dir));
        let is_in_memory = system.is_ok_and(|system| system.filesystem_type() == TMPFS_MAGIC);
        let direct = if how.direct { libc::O_DIRECT } else { 0 };
        options.custom_flags(direct | if is_in_memory { libc::O_NONBLOCK } else { 0 });
        options.mode(0o600); // The files contain user data.
        let is_new = how.create && !full.exists();
        let file = options.open(&full).map_err(|e| explain_open(e, &full, how.direct))?;
        if let Some(parent) = full.parent().filter(|_| is_new) {
            // Without its directory entry, data written durably to the file would be lost.
            File::open(parent)?.sync_all()?;
        }
        let device = file.metadata()?.dev();
        let disk = self.disks.iter().position(|disk| disk.device == device).unwrap_or_else(|| {
            let small_reads = ReadBatches::new(is_off("PSTORAGE_READ_ROUNDS"));
            self.disks.push(Disk { device, small_reads });
            self.disks.len() - 1
        });
        self.open.push((file, disk));
        Ok(FileHandle(self.open.len() as u32 - 1))
    }

    /// Registered files stay open, and so locked, until all operations of the ring have ended.
    pub fn lock(&self, file: FileHandle) -> io::Result<()> {
        let began = Instant::now();
        while let Err(error) = self.open[file.0 as usize].0.try_lock() {
            if let TryLockError::Error(error) = error {
                return Err(error);
            }
            if began.elapsed() > UNLOCKED_WITHIN {
                let why = "another process has locked it. Stop that process; if it was killed, its last writes are \
                           still under way, so try again later";
                return Err(io::Error::new(io::ErrorKind::ResourceBusy, why));
            }
            std::thread::sleep(Duration::from_millis(20));
        }
        Ok(())
    }

    pub fn len(&self, file: FileHandle) -> io::Result<u64> {
        Ok(self.open[file.0 as usize].0.metadata()?.len())
    }

    pub fn next_data(&self, file: FileHandle, from: u64) -> io::Result<u64> {
        match nix::unistd::lseek(&self.open[file.0 as usize].0, from as i64, Whence::SeekData) {
            Ok(at) => Ok(at as u64),
            Err(Errno::ENXIO) => Ok(u64::MAX),
            Err(e) => Err(e.into()),
        }
    }

    pub fn target(&self, file: FileHandle) -> Target {
        let number = file.0 as usize;
        let (file, disk) = &self.open[number];
        let registered = number < self.registered;
        Target { fd: if registered { number as RawFd } else { file.as_raw_fd() }, registered, disk: *disk }
    }

    /// Registers files that were opened since the last call. Files that the kernel refuses still work.
    pub fn register(&mut self, submitter: &Submitter) {
        while !self.refused && self.registered < self.open.len().min(MOST_REGISTERED as usize) {
            let fd = self.open[self.registered].0.as_raw_fd();
            self.refused = submitter.register_files_update(self.registered as u32, &[fd]).is_err();
            self.registered += usize::from(!self.refused);
        }
    }
}

fn explain_open(error: io::Error, path: &Path, direct: bool) -> io::Error {
    let hint = if direct && error.raw_os_error() == Some(libc::EINVAL) {
        ": its file system does not support direct I/O (O_DIRECT); use a directory on ext4, XFS or a block device"
    } else {
        ""
    };
    io::Error::new(error.kind(), format!("{}: {error}{hint}", path.display()))
}

enum What {
    Read { buf: BufMut },
    Write { parts: Vec<Buf>, durable: bool },
    Sync,
    Punch { len: u64 },
}

pub(super) struct DiskOp {
    file: Target,
    op: OpId,
    offset: u64,
    /// Bytes to transfer, and transferred so far.
    total: usize,
    done: usize,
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
    fn new(file: Target, op: OpId, offset: u64, total: usize, what: What) -> DiskOp {
        DiskOp { file, op, offset, total, done: 0, what, iovecs: Vec::new() }
    }

    pub fn read(file: Target, offset: u64, len: usize, op: OpId) -> DiskOp {
        DiskOp::new(file, op, offset, len, What::Read { buf: BufMut::for_disk(len) })
    }

    pub fn write(file: Target, offset: u64, parts: Vec<Buf>, durability: Durability, op: OpId) -> DiskOp {
        let total = parts.iter().map(|p| p.len()).sum();
        DiskOp::new(
            file,
            op,
            offset,
            total,
            What::Write { parts, durable: durability == Durability::Durable },
        )
    }

    pub fn sync(file: Target, op: OpId) -> DiskOp {
        DiskOp::new(file, op, 0, 0, What::Sync)
    }

    pub fn punch(file: Target, offset: u64, len: u64, op: OpId) -> DiskOp {
        DiskOp::new(file, op, offset, 0, What::Punch { len })
    }

    fn is_small_read(&self) -> bool {
        matches!(self.what, What::Read { .. }) && self.total <= SMALL_READ_BYTES
    }

    /// Builds the iovecs for the data that is still to be written.
    fn gather(&mut self) {
        self.iovecs.clear();
        let What::Write { parts, .. } = &self.what else { return };
        let mut skip = self.done;
        for part in parts {
            if skip >= part.len() {
                skip -= part.len();
                continue;
            }
            if self.iovecs.len() == MOST_PARTS {
                break;
            }
            let rest = &part[skip..];
            skip = 0;
            self.iovecs.push(libc::iovec { iov_base: rest.as_ptr() as *mut _, iov_len: rest.len() });
        }
    }

    fn entry(&mut self, arena: Option<&Arena>) -> squeue::Entry {
        let flags = if self.file.registered { squeue::Flags::FIXED_FILE } else { squeue::Flags::empty() };
        self.operation(arena).flags(flags)
    }

    fn operation(&mut self, arena: Option<&Arena>) -> squeue::Entry {
        let is_registered = |start: *const u8| arena.is_some_and(|a| a.contains(start));
        let fd = types::Fd(self.file.fd);
        let at = self.offset + self.done as u64;
        self.gather();
        match &mut self.what {
            What::Read { buf } => {
                let rest = &mut buf[self.done..];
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
            What::Punch { len } => opcode::Fallocate::new(fd, *len)
                .offset(at)
                .mode(libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE)
                .build(),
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
        let op = match op.is_small_read() {
            true => self.files.disks[op.file.disk].small_reads.admit(op),
            false => Some(op),
        };
        if let Some(op) = op {
            self.again(op);
        }
    }

    /// Submits the reads that were held back, if it is their turn. Call this when all completions have been taken.
    pub fn start_batch(&mut self) -> bool {
        let mut any = false;
        for disk in 0..self.files.disks.len() {
            self.files.disks[disk].small_reads.look();
            while let Some(op) = self.files.disks[disk].small_reads.next() {
                self.again(op);
                any = true;
            }
        }
        any
    }

    pub fn disk_done(&mut self, mut op: Box<DiskOp>, result: i32) {
        if result < 0 {
            let error = io::Error::from_raw_os_error(-result);
            if matches!(-result, libc::EINTR | libc::EAGAIN) {
                return self.again(op);
            }
            return self.disk_ended(op, Err(error));
        }
        op.done += result as usize;
        let ended = match &op.what {
            // At the end of the file, direct reads return whole sectors, so a partial block marks the end.
            What::Read { .. } => op.done >= op.total || result == 0 || !op.done.is_multiple_of(BLOCK_BYTES),
            What::Write { .. } if result == 0 => {
                let error = io::Error::new(io::ErrorKind::WriteZero, "the disk accepted no data");
                return self.disk_ended(op, Err(error));
            }
            What::Write { .. } => op.done >= op.total,
            _ => true,
        };
        if !ended {
            return self.again(op);
        }
        self.disk_ended(op, Ok(()));
    }

    fn disk_ended(&mut self, mut op: Box<DiskOp>, result: io::Result<()>) {
        if op.is_small_read() {
            self.files.disks[op.file.disk].small_reads.ended();
        }
        let done = op.done;
        let data = match &mut op.what {
            What::Read { buf } => {
                buf[done..].fill(0);
                std::mem::replace(buf, BufMut::scratch(0)).freeze()
            }
            _ => Buf::empty(),
        };
        self.happenings.push_back(Happening::Disk { op: op.op, result: result.map(|()| data) });
        self.spares.keep_op(op);
    }

    fn again(&mut self, mut op: Box<DiskOp>) {
        self.gathered += 1;
        let entry = op.entry(self.arena.as_deref());
        self.submit(Operation::Disk(op), entry);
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
