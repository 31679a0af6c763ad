//! The open files of a running node: its handles, and the checks that the kernel would make.

use super::disk::{DiskOp, VirtualDisk, check_direct};
use super::faults::einval;
use base::numbers::ByNumber;
use base::{Buf, BufMut, Durability, FileHandle, OpId, OpenHow};
use std::io;

/// The result of requesting a disk operation: submitted to the disk, or refused by the checks.
pub(super) enum Asked {
    /// `at`: the open file and the offset, if it concerns one.
    Ticket {
        ticket: u64,
        extra: std::time::Duration,
        bytes: u64,
        at: Option<(FileHandle, u64)>,
    },
    Refused(io::Error),
}

#[derive(Debug, Default)]
pub(super) struct OpenFiles {
    /// Indexed by handle: the file's number on the disk, how it was opened, and its path.
    files: Vec<(usize, OpenHow, String)>,
    /// The buffers that the node has given to reads in flight.
    destinations: ByNumber<OpId, BufMut>,
}

impl OpenFiles {
    pub fn open(&mut self, disk: &mut VirtualDisk, path: &str, how: OpenHow) -> io::Result<FileHandle> {
        if path.starts_with('/') || path.split('/').any(|part| part == "..") {
            return Err(einval(format!("{path}: paths are relative to the node's directory")));
        }
        let file = disk.open(path, how)?;
        self.files.push((file, how, path.to_string()));
        Ok(FileHandle(self.files.len() as u32 - 1))
    }

    fn get(&self, file: FileHandle) -> &(usize, OpenHow, String) {
        self.files.get(file.0 as usize).expect("a handle given by open")
    }

    pub fn path(&self, file: FileHandle) -> &str {
        &self.get(file).2
    }

    pub fn len(&self, disk: &VirtualDisk, file: FileHandle) -> u64 {
        disk.file_len(self.get(file).0)
    }

    pub fn next_data(&self, disk: &VirtualDisk, file: FileHandle, from: u64) -> u64 {
        disk.next_data(self.get(file).0, from)
    }

    pub fn read(&self, disk: &mut VirtualDisk, file: FileHandle, offset: u64, len: usize) -> Asked {
        let at = Some((file, offset));
        let (file, how, path) = self.get(file);
        match check_direct(*how, offset, len, None, path) {
            Ok(()) => submit(disk, DiskOp::Read { file: *file, offset, len }, len as u64, at),
            Err(e) => Asked::Refused(e),
        }
    }

    pub fn set_destination(&mut self, op: OpId, buffer: BufMut) {
        self.destinations.insert(op, buffer);
    }

    /// The result of an operation as the node gets it: in the node's own buffer, if that has given one.
    pub fn deliver(&mut self, op: OpId, result: io::Result<Buf>) -> io::Result<Buf> {
        let Some(mut buffer) = self.destinations.remove(&op) else { return result };
        buffer.copy_from_slice(&result?);
        Ok(buffer.freeze())
    }

    pub fn write(
        &self,
        disk: &mut VirtualDisk,
        file: FileHandle,
        offset: u64,
        parts: Vec<Buf>,
        durability: Durability,
    ) -> Asked {
        let at = Some((file, offset));
        let (file, how, path) = self.get(file);
        let len: usize = parts.iter().map(|p| p.len()).sum();
        if how.read_only {
            return Asked::Refused(io::Error::from_raw_os_error(libc::EBADF));
        }
        match check_direct(*how, offset, len, Some(&parts), path) {
            Ok(()) => submit(disk, DiskOp::Write { file: *file, offset, parts, durability }, len as u64, at),
            Err(e) => Asked::Refused(e),
        }
    }

    pub fn sync(&self, disk: &mut VirtualDisk, file: FileHandle) -> Asked {
        submit(disk, DiskOp::Sync { file: self.get(file).0 }, 0, Some((file, 0)))
    }

    pub fn punch(&self, disk: &mut VirtualDisk, file: FileHandle, offset: u64, len: u64) -> Asked {
        submit(disk, DiskOp::Punch { file: self.get(file).0, offset, len }, 0, Some((file, offset)))
    }
}

pub(super) fn submit(disk: &mut VirtualDisk, op: DiskOp, bytes: u64, at: Option<(FileHandle, u64)>) -> Asked {
    let (ticket, extra) = disk.submit(op);
    Asked::Ticket { ticket, extra, bytes, at }
}
