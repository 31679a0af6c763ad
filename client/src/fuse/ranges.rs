//! Requests about a range of a file that go through the control node: buffered writes, `fallocate`, `copy_file_range`, and
//! `lseek` for data and holes.

use super::device::{Body, Reply, Row, op};
use super::filesystem::{Fs, by};
use super::kernel::INodeNo;
use super::privileges;
use super::requests::{Completion, wait, wait_for_thread};
use crate::call::{Call, Handle, SeekFor, WriteHow};
use crate::error::Result;
use crate::posix::PosixCall;
use shards::Buf;
use wire::FileId;

/// While a hole is searched for, the kernel blocks all writers of the file: one search goes no further than this.
const MAX_SOUGHT_BYTES: u64 = 16 << 30;
/// So much of a hole is checked for mapped pages at once.
const PROBED_BYTES: u64 = 16 << 20;

pub enum Step {
    Write {
        len: u32,
    },
    /// `offset`: where the kernel believes the file to end.
    Append {
        offset: u64,
        len: u32,
    },
    Allocate,
    Share {
        to: FileId,
    },
    /// Whether the file is open for writing here.
    IsWritten(Seek),
    Search(Seek),
    FlushPages(Seek),
}

/// A change of data that is no write.
pub enum Change {
    Punch { offset: u64, len: u64 },
    Zero { offset: u64, len: u64, keep_size: bool },
    Reserve { offset: u64, len: u64 },
    Share { from: Handle, offset: u64, len: u64 },
}

/// A search for data or a hole. The kernel asks without writing the pages that programs have changed through mappings. So
/// if the file is open for writing here, the kernel has to write its pages within a hole before the hole is reported.
pub struct Seek {
    handle: Handle,
    what: SeekFor,
    offset: u64,
    /// The kernel has no changed pages from `offset` up to here.
    flushed_to: u64,
    /// The end of the range that is searched. It is reported as a hole, and a program that continues there finds data.
    end: u64,
}

/// A buffered write, or an append. One that the kernel sends in parts arrives in order.
pub fn write(fs: &Fs, reply: Reply, by: Handle, offset: u64, data: Buf, how: WriteHow, appends: bool) {
    let (file, len) = (by.file, data.len() as u32);
    fs.send(by.asks(match appends {
        true => Call::Append { file, offset, data, how, done: wait(fs, reply, Step::Append { offset, len }) },
        false => Call::Write { file, offset, data, how, done: wait(fs, reply, Step::Write { len }) },
    }));
}

pub fn allocate(fs: &Fs, reply: Reply, mut body: Body<'_>) -> Option<()> {
    let (handle, offset, len, mode) =
        (by(reply.node(), body.u64()?), body.u64()?, body.u64()?, body.u32()? as i32);
    let keep_size = mode & libc::FALLOC_FL_KEEP_SIZE != 0;
    let change = match mode & !libc::FALLOC_FL_KEEP_SIZE {
        libc::FALLOC_FL_PUNCH_HOLE => Change::Punch { offset, len },
        libc::FALLOC_FL_ZERO_RANGE => Change::Zero { offset, len, keep_size },
        // Files are thin: there is nothing to reserve within the size.
        0 if keep_size => Change::Reserve { offset: 0, len: 0 },
        0 => Change::Reserve { offset, len },
        _ => {
            reply.error(libc::EOPNOTSUPP);
            return Some(());
        }
    };
    privileges::drop_before(fs, reply, privileges::Change::Data(handle, change));
    Some(())
}

/// Shares chunks. After `EOPNOTSUPP` the kernel reads and writes the range itself.
pub fn copy(fs: &Fs, reply: Reply, mut body: Body<'_>) -> Option<()> {
    let (source, offset, to, target) = (body.u64()?, body.u64()?, FileId(body.u64()?), body.u64()?);
    let (to_offset, len, is_wide) = (body.u64()?, body.u64()?, reply.head().op == op::COPY_FILE_RANGE_64);
    // A shared chunk has the same place in all its files.
    if offset != to_offset {
        reply.error(libc::EOPNOTSUPP);
        return Some(());
    }
    // The result of the older request has 32 bits.
    let len = if is_wide { len } else { len.min(u32::MAX.into()) };
    let change = Change::Share { from: by(reply.node(), source), offset, len };
    privileges::drop_before(fs, reply, privileges::Change::Data(by(to, target), change));
    Some(())
}

pub fn seek(fs: &Fs, reply: Reply, mut body: Body<'_>) -> Option<()> {
    let file = reply.node();
    let (handle, offset, whence) = (by(file, body.u64()?), body.u64()?, body.u32()? as i32);
    let (what, end) = match whence {
        libc::SEEK_DATA => (SeekFor::Data, u64::MAX),
        libc::SEEK_HOLE => (SeekFor::Hole, offset.saturating_add(MAX_SOUGHT_BYTES)),
        _ => {
            reply.error(libc::EINVAL);
            return Some(());
        }
    };
    let seek = Seek { handle, what, offset, flushed_to: offset, end };
    fs.send(Call::Posix(PosixCall::IsWritten { file, done: wait(fs, reply, Step::IsWritten(seek)) }));
    Some(())
}

impl Change {
    pub fn send(self, fs: &Fs, reply: Reply, handle: Handle) {
        let file = handle.file;
        fs.send(handle.asks(match self {
            Change::Punch { offset, len } => {
                Call::Zero { file, offset, len, keep_size: true, done: wait(fs, reply, Step::Allocate) }
            }
            Change::Zero { offset, len, keep_size } => {
                let done = wait(fs, reply, Step::Allocate);
                Call::Posix(PosixCall::WriteZeroes { file, offset, len, keep_size, done })
            }
            Change::Reserve { offset, len } => {
                Call::Reserve { file, offset, len, done: wait(fs, reply, Step::Allocate) }
            }
            Change::Share { from, offset, len } => {
                let done = wait(fs, reply, Step::Share { to: file });
                Call::Posix(PosixCall::Share { from, to: file, offset, len, done })
            }
        }));
    }
}

impl Step {
    pub fn resume(self, fs: &Fs, reply: Reply, completion: Completion) {
        let file = reply.node();
        match self {
            Step::Write { len } => written(fs, reply, len, completion.status().map(|()| true)),
            Step::Append { offset, len } => {
                written(fs, reply, len, completion.result().map(|at: u64| at == offset))
            }
            Step::Allocate => match completion.status() {
                Ok(()) => {
                    // The program was killed, and the kernel keeps the old pages.
                    if !reply.data(&[]) {
                        fs.pages.forget(file);
                    }
                }
                Err(error) => reply.fail(&error),
            },
            Step::Share { to } => shared(fs, reply, to, completion.result()),
            Step::IsWritten(seek) => match completion.result() {
                Ok(false) => Seek { flushed_to: u64::MAX, ..seek }.search(fs, reply),
                _ => seek.search(fs, reply),
            },
            Step::Search(seek) => seek.found(fs, reply, completion.result()),
            Step::FlushPages(seek) => match completion.status() {
                Ok(()) => seek.search(fs, reply),
                Err(error) => reply.fail(&error),
            },
        }
    }
}

/// `result`: whether the data is where the kernel believes.
fn written(fs: &Fs, reply: Reply, len: u32, result: Result<bool>) {
    let file = reply.node();
    match result {
        Ok(is_in_place) => {
            // Also if the program was killed.
            if !reply.size(len) || !is_in_place {
                fs.pages.forget(file);
            }
        }
        Err(error) => reply.fail(&error),
    }
}

fn shared(fs: &Fs, reply: Reply, to: FileId, copied: Result<u64>) {
    let is_wide = reply.head().op == op::COPY_FILE_RANGE_64;
    let is_answered = match copied {
        Ok(bytes) if is_wide => reply.data(Row::default().u64s(&[bytes])),
        Ok(bytes) => reply.size(bytes as u32),
        Err(error) if error.errno() == libc::EOPNOTSUPP => return reply.error(libc::EOPNOTSUPP),
        Err(error) => {
            reply.fail(&error);
            false
        }
    };
    // The kernel drops the old pages only after a success.
    if !is_answered {
        fs.pages.forget(to);
    }
}

impl Seek {
    fn search(self, fs: &Fs, reply: Reply) {
        let (handle, within, what) = (self.handle, self.offset..self.end, self.what);
        let done = wait(fs, reply, Step::Search(self));
        fs.send(handle.asks(Call::Seek { file: handle.file, within, what, done }));
    }

    fn found(self, fs: &Fs, reply: Reply, found: Result<Option<u64>>) {
        match (found, self.what) {
            (Err(error), _) => reply.fail(&error),
            (Ok(found), SeekFor::Data) if found.unwrap_or(u64::MAX) > self.flushed_to => {
                Seek { flushed_to: found.unwrap_or(u64::MAX), ..self }.flush(fs, reply, self.offset);
            }
            (Ok(Some(hole)), SeekFor::Hole) if hole >= self.flushed_to && hole < self.end => {
                // From before the hole, which may be the end of the file: nothing is found from there.
                let offset = hole.saturating_sub(1).max(self.offset);
                Seek { offset, flushed_to: hole + PROBED_BYTES, ..self }.flush(fs, reply, hole);
            }
            (Ok(Some(at)), _) => _ = reply.data(Row::default().u64s(&[at])),
            (Ok(None), _) => reply.error(libc::ENXIO),
        }
    }

    /// Lets the kernel write and drop its pages of `from..flushed_to`, and searches again.
    fn flush(self, fs: &Fs, reply: Reply, from: u64) {
        let (node, from) = (INodeNo(self.handle.file.0), from as i64);
        let len = i64::try_from(self.flushed_to).map_or(0, |to| to - from); // 0: up to the end.
        wait_for_thread(fs, reply, Step::FlushPages(self), move |fs| {
            drop(fs.pages.kernel.inval_inode(node, from, len))
        });
    }
}
