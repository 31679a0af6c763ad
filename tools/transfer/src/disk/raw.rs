//! A raw file or a block device of this host as a [`Disk`].

use super::error::at;
use super::{Disk, DiskError, Map, Result};
use nix::errno::Errno;
use nix::fcntl::{FcntlArg, PosixFadviseAdvice, fcntl, posix_fadvise};
use nix::libc;
use nix::unistd::{Whence, lseek};
use shards::{Buf, BufMut};
use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::{FileExt, FileTypeExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

const RANGES_IN_MAP: usize = 1024;
/// QEMU locks this byte of an image that it may write to.
const QEMU_WRITE_LOCK: i64 = 101;

pub struct Raw {
    file: File,
    size: u64,
    path: PathBuf,
}

/// Fails for all but these two kinds, before an `open` can wait for the writer of a FIFO.
pub fn is_device(path: &Path) -> Result<bool> {
    match path.metadata().map_err(at(path))?.file_type() {
        kind if kind.is_file() || kind.is_block_device() => Ok(kind.is_block_device()),
        _ => Err(DiskError::NotDisk { path: path.into() }),
    }
}

impl Raw {
    /// Refuses a device that is mounted, and an image that a guest of this host writes to.
    pub fn open(path: &Path, writes: bool) -> Result<Raw> {
        let flags = if is_device(path)? { libc::O_EXCL } else { 0 };
        let file = match File::options().read(true).write(writes).custom_flags(flags).open(path) {
            Err(error) if error.raw_os_error() == Some(libc::EBUSY) => None,
            opened => Some(opened.map_err(at(path))?).filter(|file| !has_writing_guest(file)),
        };
        let file = file.ok_or_else(|| DiskError::InUse { path: path.into() })?;
        let size = lseek(&file, 0, Whence::SeekEnd).map_err(at(path))? as u64;
        Ok(Raw { file, size, path: path.into() })
    }

    /// Terabytes must not displace what the host has cached, and a comparison must read the disk, not the cache.
    fn forget(&self, start: u64, length: u64) {
        // It is only advice.
        let _ =
            posix_fadvise(&self.file, start as i64, length as i64, PosixFadviseAdvice::POSIX_FADV_DONTNEED);
    }
}

/// False on a file system without locks.
fn has_writing_guest(file: &File) -> bool {
    let mut lock = libc::flock {
        l_type: libc::F_WRLCK as i16,
        l_whence: libc::SEEK_SET as i16,
        l_start: QEMU_WRITE_LOCK,
        l_len: 1,
        l_pid: 0,
    };
    fcntl(file, FcntlArg::F_OFD_GETLK(&mut lock)).is_ok() && lock.l_type != libc::F_UNLCK as i16
}

impl Disk for Raw {
    fn size(&self) -> u64 {
        self.size
    }

    /// A hole of a file reads as zeros, unlike one of NBD.
    fn map(&mut self, from: u64) -> Result<Map> {
        let seek = |offset: u64, whence| lseek(&self.file, offset as i64, whence).map(|found| found as u64);
        let mut map = Map { data: Vec::new(), end: from };
        while map.end < self.size && map.data.len() < RANGES_IN_MAP {
            let data = match seek(map.end, Whence::SeekData) {
                Ok(start) => start..seek(start, Whence::SeekHole).map_err(at(&self.path))?.max(start + 1),
                Err(Errno::ENXIO) => self.size..self.size,
                // A device does not know its holes.
                Err(Errno::EINVAL) => map.end..self.size,
                Err(errno) => return Err(at(&self.path)(errno)),
            };
            map.end = data.end;
            map.data.extend(Some(data).filter(|data| !data.is_empty()));
        }
        Ok(map)
    }

    fn read(&mut self, pieces: &[Range<u64>]) -> Result<Vec<Buf>> {
        let read = |piece: &Range<u64>| {
            let mut data = BufMut::scratch((piece.end - piece.start) as usize);
            self.file.read_exact_at(&mut data, piece.start).map_err(at(&self.path))?;
            Ok(data.freeze())
        };
        let all = pieces.iter().map(read).collect();
        if let Some((first, last)) = pieces.first().zip(pieces.last()) {
            self.forget(first.start, last.end - first.start);
        }
        all
    }

    fn write(&mut self, offset: u64, data: Buf) -> Result {
        self.file.write_all_at(&data, offset).map_err(at(&self.path))
    }

    fn zero(&mut self, piece: Range<u64>) -> Result {
        crate::to_file::punch(&self.file, piece).map_err(at(&self.path))
    }

    fn flush(&mut self) -> Result {
        self.file.sync_all().map_err(at(&self.path))?;
        Ok(self.forget(0, self.size))
    }

    fn close(self: Box<Self>) -> Result {
        Ok(())
    }
}
