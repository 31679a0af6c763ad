//! Hard links, unnamed and immutable files, and shared ranges: [`Call::Posix`](crate::Call::Posix).

use crate::call::{Done, Handle, OpenFile};
use crate::error::ClientError;
use wire::FileId;
use wire::mds_api::FileAttr;

#[non_exhaustive]
pub enum PosixCall {
    /// A further name for a file, or the first one for an unnamed file.
    Link { file: FileId, parent: FileId, name: String, done: Done<FileAttr> },
    /// Creates a file without a name and opens it for writing. Unless it is linked, its last `Close` deletes it.
    CreateUnnamed { parent: FileId, mode: u32, uid: u32, gid: u32, done: Done<OpenFile> },
    /// Refused with `FileBusy` if a program on any host keeps the file open for writing.
    SetImmutable { file: FileId, is_immutable: bool, done: Done<FileAttr> },
    /// Copies at most `len` bytes at `offset` to the same offset of a file that is open for writing, by sharing chunks.
    /// Returns how many, once they are durable. `NotSupported`: the caller has to read and write them.
    Share { from: Handle, to: FileId, offset: u64, len: u64, done: Done<u64> },
    /// Whether a program has the file open for writing through this client.
    IsWritten { file: FileId, done: Done<bool> },
    /// As [`Call::Zero`](crate::Call::Zero), but the chunks stay, so no quota refuses a later write to them.
    WriteZeroes { file: FileId, offset: u64, len: u64, keep_size: bool, done: Done<()> },
}

impl PosixCall {
    pub(crate) fn refuse(self, why: ClientError) {
        match self {
            PosixCall::Link { done, .. } | PosixCall::SetImmutable { done, .. } => done(Err(why)),
            PosixCall::CreateUnnamed { done, .. } => done(Err(why)),
            PosixCall::Share { done, .. } => done(Err(why)),
            PosixCall::WriteZeroes { done, .. } => done(Err(why)),
            PosixCall::IsWritten { done, .. } => done(Err(why)),
        }
    }
}
