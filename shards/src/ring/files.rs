//! The open files of a loop, and their segments ([`Segments`]).

use super::disk::DiskSlot;
use super::is_off;
use super::locks::{self, LateWrites};
use super::read_batches::ReadBatches;
use base::{BLOCK_BYTES, FileHandle, OpenHow, Segments};
use io_uring::Submitter;
use nix::errno::Errno;
use nix::fcntl::{FcntlArg, OFlag, fcntl};
use nix::sys::statfs::{TMPFS_MAGIC, statfs};
use nix::unistd::Whence;
use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

/// Maximum number of files to register with the ring, so that the kernel need not look them up for every operation.
pub(super) const MOST_REGISTERED: u32 = 64;

#[derive(Default)]
pub(super) struct Files {
    /// The segments of a file follow each other. A handle is the index of the first.
    open: Vec<Segment>,
    pub disks: Vec<Disk>,
    /// Number of files, from the first on, that are registered with the ring, under the same numbers.
    registered: usize,
    /// The kernel refused to register files, so don't try again.
    refused: bool,
    /// Descriptors that only hold a lock.
    locks: Vec<File>,
}

impl Drop for Files {
    fn drop(&mut self) {
        if !self.locks.is_empty() {
            locks::release_after_thread(std::mem::take(&mut self.locks));
        }
    }
}

struct Segment {
    file: File,
    path: PathBuf,
    has_direct_writes: bool,
    /// Index in [`Files::disks`].
    disk: usize,
    of: Segments,
}

/// A file system, identified by the device number of its files.
pub(super) struct Disk {
    device: u64,
    pub reads: ReadBatches<DiskSlot>,
}

/// How an operation refers to a position in a file.
#[derive(Clone, Copy)]
pub(super) struct Target {
    pub fd: RawFd,
    pub registered: bool,
    /// The position within the segment, and the bytes from there to the segment's end.
    pub offset: u64,
    pub bytes_left: u64,
}

impl Files {
    pub fn open(&mut self, dir: &Path, path: &str, how: OpenHow, of: Segments) -> io::Result<FileHandle> {
        assert!(
            of.count == 1 || of.count > 1 && of.bytes > 0 && of.bytes % BLOCK_BYTES as u64 == 0,
            "{of:?}"
        );
        let mut segments = Vec::new();
        for segment in 0..of.count {
            segments.push(self.open_segment(dir, &Segments::path(path, segment), how, of)?);
        }
        let handle = FileHandle(self.open.len() as u32);
        self.open.append(&mut segments);
        Ok(handle)
    }

    fn open_segment(&mut self, dir: &Path, path: &str, how: OpenHow, of: Segments) -> io::Result<Segment> {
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
        skip_access_times(&file);
        let device = file.metadata()?.dev();
        let disk = self.disks.iter().position(|disk| disk.device == device).unwrap_or_else(|| {
            let reads = ReadBatches::new(is_off("PSTORAGE_READ_ROUNDS"));
            self.disks.push(Disk { device, reads });
            self.disks.len() - 1
        });
        let has_direct_writes = how.direct && !how.read_only;
        if has_direct_writes && !is_new && !self.locks.is_empty() {
            locks::await_writes(&file, &full)?;
        }
        Ok(Segment { file, path: full, has_direct_writes, disk, of })
    }

    /// The lock of one file guards all files of the loop.
    pub fn lock(&mut self, file: FileHandle) -> io::Result<()> {
        let Segment { file, path, .. } = &self.open[file.0 as usize];
        let written = || self.open.iter().filter(|segment| segment.has_direct_writes);
        if written().any(|segment| LateWrites::of(&segment.file) == LateWrites::Unknown) {
            // Registered files stay open, and so locked, until all operations of the ring have ended.
            return locks::lock(file, path);
        }
        let unregistered = File::open(path)?;
        locks::lock(&unregistered, path)?;
        self.locks.push(unregistered);
        written().try_for_each(|segment| locks::await_writes(&segment.file, &segment.path))
    }

    pub fn segment_count(&self, file: FileHandle) -> usize {
        self.open[file.0 as usize].of.count.into()
    }

    /// Each with the offset at which it begins.
    fn segments(&self, file: FileHandle) -> impl Iterator<Item = (u64, &File)> {
        let segments = &self.open[file.0 as usize..][..self.segment_count(file)];
        (0..).zip(segments).map(|(number, segment)| (number * segment.of.bytes, &segment.file))
    }

    pub fn len(&self, file: FileHandle) -> io::Result<u64> {
        let mut end = 0;
        for (start, segment) in self.segments(file) {
            let len = segment.metadata()?.len();
            end = if len > 0 { start + len } else { end };
        }
        Ok(end)
    }

    pub fn next_data(&self, file: FileHandle, from: u64) -> io::Result<u64> {
        for (start, segment) in self.segments(file) {
            match nix::unistd::lseek(segment, from.saturating_sub(start) as i64, Whence::SeekData) {
                Ok(at) => return Ok(start + at as u64),
                Err(Errno::ENXIO) => {}
                Err(e) => return Err(e.into()),
            }
        }
        Ok(u64::MAX)
    }

    /// The last segment has no end.
    #[inline]
    pub fn target(&self, file: FileHandle, offset: u64) -> Target {
        let Segments { bytes, count } = self.open[file.0 as usize].of;
        let last = u64::from(count) - 1;
        if last == 0 {
            return Target { offset, ..self.segment(file, 0) };
        }
        let segment = last.min(offset / bytes);
        let offset = offset - segment * bytes;
        let bytes_left = if segment == last { u64::MAX } else { bytes - offset };
        Target { offset, bytes_left, ..self.segment(file, segment as usize) }
    }

    /// The whole of a segment.
    #[inline]
    pub fn segment(&self, file: FileHandle, segment: usize) -> Target {
        let number = file.0 as usize + segment;
        let registered = number < self.registered;
        let fd = if registered { number as RawFd } else { self.open[number].file.as_raw_fd() };
        Target { fd, registered, offset: 0, bytes_left: u64::MAX }
    }

    pub fn reads(&mut self, file: FileHandle) -> &mut ReadBatches<DiskSlot> {
        &mut self.disks[self.open[file.0 as usize].disk].reads
    }

    /// Registers files that were opened since the last call. Files that the kernel refuses still work.
    #[inline]
    pub fn register(&mut self, submitter: &Submitter) {
        while !self.refused && self.registered < self.open.len().min(MOST_REGISTERED as usize) {
            let fd = self.open[self.registered].file.as_raw_fd();
            self.refused = submitter.register_files_update(self.registered as u32, &[fd]).is_err();
            self.registered += usize::from(!self.refused);
        }
    }

    /// Lets the files' locks end with the loop: a closed ring frees its registered files only in a kernel worker, which a
    /// busy machine delays. No disk operation may be in flight, because one file's lock also guards the others.
    pub fn unregister(&mut self, submitter: &Submitter) {
        let none = vec![-1; std::mem::take(&mut self.registered)];
        let _ = submitter.register_files_update(0, &none); // The end of the ring frees them too.
        self.locks.clear();
    }
}

/// Otherwise the first read after each write changes the inode. The kernel refuses this for another user's file, which
/// costs only that time.
fn skip_access_times(file: &File) {
    let _ = fcntl(file, FcntlArg::F_GETFL)
        .and_then(|flags| fcntl(file, FcntlArg::F_SETFL(OFlag::from_bits_retain(flags) | OFlag::O_NOATIME)));
}

fn explain_open(error: io::Error, path: &Path, direct: bool) -> io::Error {
    let hint = if direct && error.raw_os_error() == Some(libc::EINVAL) {
        ": its file system does not support direct I/O (O_DIRECT); use a directory on ext4, XFS or a block device"
    } else {
        ""
    };
    io::Error::new(error.kind(), format!("{}: {error}{hint}", path.display()))
}
