//! `copy_file_range`, and `lseek` for data and holes.

use super::convert;
use super::device::{Body, Head, Reply, Row, op};
use super::filesystem::by;
use super::kernel::INodeNo;
use super::names::Names;
use super::pages::KernelPages;
use crate::call::{Call, Handle, SeekFor};
use crate::error::Result;
use crate::posix::PosixCall;
use wire::FileId;

/// While a hole is searched for, the kernel blocks all writers of the file: one search goes no further than this.
const MAX_SOUGHT_BYTES: u64 = 16 << 30;
/// So much of a hole is checked for mapped pages at once.
const PROBED_BYTES: u64 = 16 << 20;

/// Shares chunks. After `EOPNOTSUPP` the kernel reads and writes the range itself.
pub fn copy(names: &Names, pages: &KernelPages, head: Head, mut body: Body<'_>, reply: Reply) -> Option<()> {
    let (source, offset, to, target) = (body.u64()?, body.u64()?, FileId(body.u64()?), body.u64()?);
    let (to_offset, len, is_wide) = (body.u64()?, body.u64()?, head.op == op::COPY_FILE_RANGE_64);
    // A shared chunk has the same place in all its files.
    if offset != to_offset {
        reply.error(libc::EOPNOTSUPP);
        return Some(());
    }
    let pages = pages.clone();
    let done = Box::new(move |copied: Result<u64>| {
        let is_answered = match copied {
            Ok(bytes) if is_wide => reply.data(Row::default().u64s(&[bytes])),
            Ok(bytes) => reply.size(bytes as u32),
            Err(error) if error.errno() == libc::EOPNOTSUPP => return reply.error(libc::EOPNOTSUPP),
            Err(error) => {
                reply.error(convert::errno(&error));
                false
            }
        };
        // The kernel drops the old pages only after a success.
        if !is_answered {
            pages.forget(to);
        }
    });
    // The result of the older request has 32 bits.
    let len = if is_wide { len } else { len.min(u32::MAX.into()) };
    let (from, target) = (by(FileId(head.node), source), by(to, target));
    let call = target.asks(Call::Posix(PosixCall::Share { from, to, offset, len, done }));
    super::privileges::drop_before(names, head, target, call);
    Some(())
}

/// A search for data or a hole. The kernel asks without writing the pages that programs have changed through mappings. So
/// if the file is open for writing here, the kernel has to write its pages within a hole before the hole is reported.
pub struct Seek {
    names: Names,
    pages: KernelPages,
    handle: Handle,
    what: SeekFor,
    /// The end of the range that is searched. It is reported as a hole, and a program that continues there finds data.
    end: u64,
    reply: Reply,
}

impl Seek {
    pub fn begin(
        names: &Names,
        pages: &KernelPages,
        file: FileId,
        mut body: Body<'_>,
        reply: Reply,
    ) -> Option<()> {
        let (handle, offset, whence) = (by(file, body.u64()?), body.u64()?, body.u32()? as i32);
        let (what, end) = match whence {
            libc::SEEK_DATA => (SeekFor::Data, u64::MAX),
            libc::SEEK_HOLE => (SeekFor::Hole, offset.saturating_add(MAX_SOUGHT_BYTES)),
            _ => {
                reply.error(libc::EINVAL);
                return Some(());
            }
        };
        let seek = Seek { names: names.clone(), pages: pages.clone(), handle, what, end, reply };
        let done = Box::new(move |is_written: Result<bool>| {
            let flushed_to = if is_written == Ok(false) { u64::MAX } else { offset };
            seek.search(offset, flushed_to);
        });
        names.send(Call::Posix(PosixCall::IsWritten { file, done }));
        Some(())
    }

    /// The kernel has no changed pages from `offset` up to `flushed_to`.
    fn search(self, offset: u64, flushed_to: u64) {
        let (names, handle, within, what) = (self.names.clone(), self.handle, offset..self.end, self.what);
        let done = Box::new(move |found: Result<Option<u64>>| match (found, what) {
            (Err(error), _) => self.reply.error(convert::errno(&error)),
            (Ok(found), SeekFor::Data) if found.unwrap_or(u64::MAX) > flushed_to => {
                self.flush(offset, found.unwrap_or(u64::MAX), offset);
            }
            (Ok(Some(hole)), SeekFor::Hole) if hole >= flushed_to && hole < self.end => {
                // From before the hole, which may be the end of the file: nothing is found from there.
                self.flush(hole, hole + PROBED_BYTES, hole.saturating_sub(1).max(offset));
            }
            (Ok(Some(at)), _) => _ = self.reply.data(Row::default().u64s(&[at])),
            (Ok(None), _) => self.reply.error(libc::ENXIO),
        });
        names.send(handle.asks(Call::Seek { file: handle.file, within, what, done }));
    }

    /// Lets the kernel write and drop its pages of `from..to`, and searches again. Not on the client's thread, which has
    /// to take these writes. If no thread can be started, the reply is dropped, which means `EIO`.
    fn flush(self, from: u64, to: u64, offset: u64) {
        let _ = std::thread::Builder::new().spawn(move || {
            let len = i64::try_from(to).map_or(0, |to| to - from as i64); // 0: up to the end.
            let _ = self.pages.kernel.inval_inode(INodeNo(self.handle.file.0), from as i64, len);
            self.search(offset, to);
        });
    }
}
